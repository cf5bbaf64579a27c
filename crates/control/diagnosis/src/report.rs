//! The findings, and the report that collects them.

use errors::health_codes;
use grpc::v1;
use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

pub use grpc::v1::{Area, Grade};

/// A problem's place in the chain of cause and effect. A problem can cause those of later ranks, up to `Symptom`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Rank {
    /// This client cannot talk to the cluster, which therefore looks dead.
    Access,
    Quorum,
    /// metad marks a node down when its links fail, so links come before nodes.
    Network,
    Node,
    Drive,
    /// A link or a host works, but badly. That may last for days, and must not hide an outage.
    Impairment,
    /// A consequence, such as a degraded volume. It is the verdict only if no cause was found.
    Symptom,
    /// A problem that explains no symptom, such as a certificate that expires next week.
    Independent,
    /// A weakness of the setup, such as too few metads. It may last for months, and must not hide a new fault.
    Advice,
}

/// The object of a finding. It decides whether the finding concerns a given volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Scope {
    AllVolumes,
    /// The problem affects no volume's I/O yet, or it is a total over several volumes.
    Cluster,
    Node(u32),
    Metad(u64),
    Repository(String),
    /// The links between one node and some others.
    Links(u32, Vec<u32>),
    Drive(u64),
    Volume(String),
}

/// One problem, with the facts that decide its place in the report.
#[derive(Clone, Debug)]
pub struct Finding {
    pub rank: Rank,
    pub scope: Scope,
    /// Tells findings with the same code apart where the scope does not, such as the name of a user.
    pub object: Option<String>,
    /// The leader's check from which the finding was made.
    pub check: Option<v1::HealthCheck>,
    /// The operation that a rule has chosen. Otherwise the code and the scope decide.
    pub operation: Option<v1::RepairKind>,
    /// For a host that is down: the machine still runs, so its guests are there and wait for their disks.
    pub strands_guests: bool,
    pub message: v1::Finding,
}

impl From<v1::Finding> for Finding {
    fn from(message: v1::Finding) -> Finding {
        Finding {
            rank: Rank::Independent,
            scope: Scope::Cluster,
            object: None,
            check: None,
            operation: None,
            strands_guests: false,
            message,
        }
    }
}

impl Deref for Finding {
    type Target = v1::Finding;

    fn deref(&self) -> &v1::Finding {
        &self.message
    }
}

impl DerefMut for Finding {
    fn deref_mut(&mut self) -> &mut v1::Finding {
        &mut self.message
    }
}

impl Finding {
    /// Returns an independent warning about the cluster, whose next command explains the code.
    pub fn new(area: Area, code: &str, summary: String) -> Finding {
        let message = v1::Finding { code: code.into(), area: area.into(), summary, ..Default::default() };
        Finding::from(message).graded(Grade::Warning).next(format!("blockctl explain {code}"))
    }

    pub fn graded(self, severity: Grade) -> Finding {
        Finding { message: v1::Finding { severity: severity.into(), ..self.message }, ..self }
    }

    pub fn error(self) -> Finding {
        self.graded(Grade::Error)
    }

    pub fn about(self, rank: Rank, scope: Scope) -> Finding {
        Finding { rank, scope, ..self }
    }

    pub fn object(self, object: impl Into<String>) -> Finding {
        Finding { object: Some(object.into()), ..self }
    }

    pub fn operation(self, kind: v1::RepairKind) -> Finding {
        Finding { operation: Some(kind), ..self }
    }

    /// Returns the objects that the leader's check names.
    pub fn subject(&self) -> Option<&v1::ProblemSubject> {
        self.check.as_ref()?.subject.as_ref()
    }

    /// Returns the guests that the leader's check names.
    pub fn guests(&self) -> &[String] {
        self.check.as_ref().map_or(&[], |check| &check.guests)
    }

    /// Returns whether metad has advised a rescue. A drive that may need one must not be replaced or drained.
    pub fn advises_rescue(&self) -> bool {
        self.check.as_ref().is_some_and(|check| check.action.contains(health_codes::RESCUE_COMMAND))
    }

    pub fn plan(self, plan: impl Into<String>) -> Finding {
        Finding { message: v1::Finding { plan: plan.into(), ..self.message }, ..self }
    }

    pub fn cause(self, cause: impl Into<String>) -> Finding {
        Finding { message: v1::Finding { cause: cause.into(), ..self.message }, ..self }
    }

    pub fn remedy(self, remedy: impl Into<String>) -> Finding {
        Finding { message: v1::Finding { remedy: remedy.into(), ..self.message }, ..self }
    }

    pub fn next(mut self, command: impl Into<String>) -> Finding {
        self.next_command = command.into();
        self.next_host = None;
        self
    }

    pub fn next_on(mut self, host: impl Into<String>, command: impl Into<String>) -> Finding {
        self.next_command = command.into();
        self.next_host = Some(host.into());
        self
    }
}

/// The result of all rules.
#[derive(Debug, Default)]
pub struct Report {
    /// A summary of each area that could be checked.
    pub areas: BTreeMap<Area, String>,
    /// The problems that the verdict is chosen from.
    pub findings: Vec<Finding>,
    /// The problems that do not concern `volume`.
    pub elsewhere: Vec<Finding>,
    /// One sentence for each check that could not be made.
    pub gaps: Vec<String>,
    pub volume: Option<v1::VolumePath>,
}

impl Report {
    pub fn has(&self, code: &str, scope: &Scope) -> bool {
        self.findings.iter().any(|finding| finding.code == code && finding.scope == *scope)
    }

    /// Replaces each finding that has one of the `codes` with a more specific one.
    pub fn refine(&mut self, codes: &[&str], refine: impl Fn(Finding) -> Finding) {
        for finding in self.findings.iter_mut().filter(|finding| codes.contains(&finding.code.as_str())) {
            *finding = refine(finding.clone());
        }
    }

    fn check(&self, area: Area) -> v1::AreaCheck {
        let worst =
            |all: &[Finding]| all.iter().filter(|one| one.area() == area).map(|one| one.severity()).max();
        let result = match worst(&self.findings) {
            Some(severity) => severity,
            None if worst(&self.elsewhere).is_some() => Grade::Elsewhere,
            None if self.areas.contains_key(&area) => Grade::Ok,
            None => Grade::Unknown,
        };
        v1::AreaCheck { area: area.into(), result: result.into(), details: self.areas.get(&area).cloned() }
    }

    /// Makes the first finding the verdict.
    pub fn finish(self) -> v1::Diagnosis {
        let areas = (1..).map_while(|number: i32| Area::try_from(number).ok());
        let messages = |all: Vec<Finding>| all.into_iter().map(|finding| finding.message).collect();
        v1::Diagnosis {
            ok: self.findings.is_empty(),
            verdict: self.findings.first().map(|finding| finding.message.clone()),
            checks: areas.map(|area| self.check(area)).collect(),
            findings: messages(self.findings),
            elsewhere: messages(self.elsewhere),
            not_checked: self.gaps,
            volume: self.volume,
        }
    }
}

/// Formats a latency with two or three significant digits.
pub fn milliseconds(seconds: f64) -> String {
    match seconds * 1000.0 {
        ms if ms < 0.01 => "<0.01 ms".into(),
        ms if ms < 1.0 => format!("{ms:.2} ms"),
        ms if ms < 10.0 => format!("{ms:.1} ms"),
        ms => format!("{ms:.0} ms"),
    }
}
