//! The findings, and the choice of the one that is the verdict.

use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The parts of the cluster that the report has a line for, in the order of the lines.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Area {
    Quorum,
    Nodes,
    Versions,
    Clocks,
    Certificates,
    Links,
    Drives,
    Capacity,
    Attachments,
    Volumes,
}

impl Area {
    pub const ALL: [Area; 10] = [
        Area::Quorum,
        Area::Nodes,
        Area::Versions,
        Area::Clocks,
        Area::Certificates,
        Area::Links,
        Area::Drives,
        Area::Capacity,
        Area::Attachments,
        Area::Volumes,
    ];
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Severity {
    Warning,
    Error,
}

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
    /// A consequence, such as a degraded volume. It is the verdict only if no cause was found.
    Symptom,
    /// A problem that explains no symptom, such as a certificate that expires next week.
    Independent,
}

/// The object of a finding. It decides whether the finding concerns a given volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Scope {
    AllVolumes,
    /// The problem affects no volume's I/O yet, or it is a total over several volumes.
    Cluster,
    Node(u32),
    /// The links between one node and some others.
    Links(u32, Vec<u32>),
    Drive(u64),
    Volume(String),
}

/// The next command to run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Next {
    pub command: String,
    /// The host on which to run it, if that matters.
    pub host: Option<String>,
}

/// One problem.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// A code that `blockctl explain` knows.
    pub code: String,
    pub area: Area,
    pub severity: Severity,
    pub rank: Rank,
    pub scope: Scope,
    /// The problem and its object, in one sentence without a full stop.
    pub summary: String,
    /// The observations that lead to the summary. May be empty.
    pub cause: String,
    pub remedy: String,
    pub next: Next,
}

impl Finding {
    /// Returns an independent warning about the cluster, whose next command explains the code.
    pub fn new(area: Area, code: &str, summary: String) -> Finding {
        Finding {
            code: code.into(),
            area,
            severity: Severity::Warning,
            rank: Rank::Independent,
            scope: Scope::Cluster,
            summary,
            cause: String::new(),
            remedy: String::new(),
            next: Next { command: format!("blockctl explain {code}"), host: None },
        }
    }

    pub fn error(self) -> Finding {
        Finding { severity: Severity::Error, ..self }
    }

    pub fn about(self, rank: Rank, scope: Scope) -> Finding {
        Finding { rank, scope, ..self }
    }

    pub fn cause(self, cause: impl Into<String>) -> Finding {
        Finding { cause: cause.into(), ..self }
    }

    pub fn remedy(self, remedy: impl Into<String>) -> Finding {
        Finding { remedy: remedy.into(), ..self }
    }

    pub fn next(self, command: impl Into<String>) -> Finding {
        Finding { next: Next { command: command.into(), host: None }, ..self }
    }

    pub fn next_on(self, host: impl Into<String>, command: impl Into<String>) -> Finding {
        Finding { next: Next { command: command.into(), host: Some(host.into()) }, ..self }
    }
}

/// The replicas of a volume on one drive. Latencies are in seconds.
#[derive(Clone, PartialEq, Debug)]
pub struct Replica {
    pub node: String,
    pub drive: u64,
    /// `in-sync`, or the reason why some of the replicas are not.
    pub state: String,
    /// The round trip from the guest's node. It is `None` for that node itself.
    pub round_trip: Option<f64>,
    pub test_read: Option<f64>,
}

/// One part of a request's latency.
#[derive(Clone, PartialEq, Debug)]
pub struct Stage {
    pub name: &'static str,
    pub seconds: f64,
    /// The node, link or drive that determines it.
    pub place: String,
}

/// The mean latency of a volume's recent requests of one kind, and an estimate of its parts.
#[derive(Clone, PartialEq, Debug)]
pub struct Latency {
    /// `reads`, `writes` or `flushes`.
    pub operation: &'static str,
    pub requests: u64,
    pub total_seconds: f64,
    pub stages: Vec<Stage>,
}

impl Latency {
    pub fn dominant(&self) -> Option<&Stage> {
        self.stages.iter().max_by(|a, b| a.seconds.total_cmp(&b.seconds))
    }
}

/// The way from a volume's guest to its drives.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct VolumePath {
    pub name: String,
    /// The state from `volume show`. It is `None` without a leader.
    pub state: Option<String>,
    pub attached_on: Option<String>,
    pub replicas: Vec<Replica>,
    pub latency: Option<Latency>,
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
    pub volume: Option<VolumePath>,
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

    /// Orders the findings so that the root cause of the worst problem is first.
    ///
    /// A possible cause counts as being as serious as the worst symptom. A slow drive is only a warning, for example,
    /// but it comes before the stalled I/O that it explains.
    pub fn sort(&mut self) {
        let symptoms = self.findings.iter().filter(|finding| finding.rank == Rank::Symptom);
        let worst_symptom = symptoms.map(|finding| finding.severity).max();
        self.findings.sort_by_key(|finding| {
            let inherited = worst_symptom.filter(|_| finding.rank < Rank::Symptom);
            (
                Reverse(inherited.max(Some(finding.severity))),
                finding.rank,
                Reverse(finding.severity),
                finding.area,
            )
        });
    }

    /// Returns the root cause, once the findings are sorted.
    pub fn verdict(&self) -> Option<&Finding> {
        self.findings.first()
    }
}
