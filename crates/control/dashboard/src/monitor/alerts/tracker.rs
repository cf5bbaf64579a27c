//! Measures how long each problem has been present or absent. It uses no I/O and no clock.

use super::planned::{Expected, PlannedWork, RESYNC_TIME};
use grpc::v1::{ClusterStatus, Finding, Grade, HealthCheck};
use proto::text::format_date;
use schema::rows::Problem;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A problem must be gone for this long before its end is announced, so that one which comes and goes is announced once.
/// A new leader waits as long, because it finds many problems only when the nodes have reported to it.
const CLEAR_TIME: Duration = Duration::from_secs(60);

/// Describes the failure of this metad to reach a leader.
#[must_use]
pub fn outage(check: HealthCheck) -> Problem {
    let HealthCheck { code, text, action, details, .. } = check;
    let details = vec![format!("Details: {details}")];
    Problem {
        key: code.clone(),
        code,
        is_error: true,
        is_present: true,
        text,
        action,
        details,
        ..Problem::default()
    }
}

fn problem(finding: &Finding) -> Problem {
    let since = finding.since_ms.map(format_date).unwrap_or_default();
    let run = finding.next_host.as_ref().map_or_else(|| "Run".to_owned(), |host| format!("Run on {host}"));
    let lines = [
        ("Since", &since),
        ("Cause", &finding.cause),
        ("Meanwhile", &finding.plan),
        (run.as_str(), &finding.next_command),
    ];
    let lines = lines.into_iter().filter(|(_, text)| !text.is_empty());
    Problem {
        code: finding.code.clone(),
        key: finding.key.clone(),
        is_consequence: finding.caused_by.is_some(),
        is_error: finding.severity() == Grade::Error,
        text: finding.summary.clone(),
        action: finding.remedy.clone(),
        details: lines.map(|(label, text)| format!("{label}: {text}")).collect(),
        node: finding.repair.as_ref().map(|repair| repair.node.clone()).unwrap_or_default(),
        is_present: true,
        ..Problem::default()
    }
}

/// Returns the problems of the diagnosis. Each cause is followed by its consequences.
#[must_use]
pub fn problems(status: &ClusterStatus) -> Vec<Problem> {
    status.problems.iter().map(problem).collect()
}

/// A problem that was present less than [`CLEAR_TIME`] ago.
struct Seen {
    /// The latest poll that found it.
    at: Instant,
    /// The sum of the times for which it was present, so that a problem which comes and goes is announced too.
    lasted: Duration,
    /// The part of that time that planned work explains.
    allowance: Duration,
    is_resync: bool,
    is_consequence: bool,
}

/// Follows the problems from poll to poll.
pub struct Tracker {
    polled: Instant,
    /// Since when this metad has been the one that announces these problems.
    responsible_since: Option<Instant>,
    present: Vec<Problem>,
    /// By the problems' keys.
    seen: BTreeMap<String, Seen>,
    /// The nodes that were down less than [`CLEAR_TIME`] ago, and the latest poll that found them so.
    away: BTreeMap<String, Instant>,
}

impl Tracker {
    /// Creates a tracker that has seen nothing.
    #[must_use]
    pub fn new(now: Instant) -> Tracker {
        Tracker {
            polled: now,
            responsible_since: None,
            present: Vec::new(),
            seen: BTreeMap::new(),
            away: BTreeMap::new(),
        }
    }

    /// Takes the result of a poll, in which each cause is followed by its consequences.
    pub fn observe(&mut self, current: Vec<Problem>, work: &PlannedWork, is_responsible: bool, now: Instant) {
        self.responsible_since = if is_responsible { self.responsible_since.or(Some(now)) } else { None };
        self.seen.retain(|_, seen| now < seen.at + CLEAR_TIME);
        self.away.retain(|_, at| now < *at + CLEAR_TIME);
        for problem in &current {
            let new = Seen {
                at: now,
                lasted: Duration::ZERO,
                allowance: Duration::ZERO,
                is_resync: false,
                is_consequence: false,
            };
            let seen = self.seen.entry(problem.key.clone()).or_insert(new);
            if seen.at == self.polled {
                seen.lasted += now - seen.at;
            }
            // A consequence often outlasts its cause for a moment, which must not make it news.
            let has_lost_cause = seen.is_consequence && !problem.is_consequence && !problem.is_error;
            let expected = work.expects(problem);
            if has_lost_cause || matches!(expected, Expected::DuringWork | Expected::UntilResynced) {
                seen.lasted = Duration::ZERO;
            }
            seen.is_resync |= expected == Expected::UntilResynced;
            seen.allowance = match expected {
                Expected::For(time) => time,
                _ if seen.is_resync && !problem.is_error => RESYNC_TIME,
                _ => Duration::ZERO,
            };
            seen.is_consequence = problem.is_consequence;
            seen.at = now;
        }
        self.present = current;
        self.polled = now;
    }

    /// Notes that the latest poll has found a node down. It cannot report its problems, so none of them counts as ended.
    pub fn note_down(&mut self, node: &str) {
        self.away.insert(node.into(), self.polled);
    }

    pub(super) fn present(&self) -> &[Problem] {
        &self.present
    }

    /// Returns for how long a problem has been present without being expected.
    #[must_use]
    pub fn age(&self, problem: &Problem) -> Duration {
        self.seen.get(&problem.key).map_or(Duration::ZERO, |seen| seen.lasted.saturating_sub(seen.allowance))
    }

    pub(super) fn is_over(&self, problem: &Problem) -> bool {
        self.responsible_since.is_some_and(|since| self.polled >= since + CLEAR_TIME)
            && !self.seen.contains_key(&problem.key)
            && !self.away.contains_key(&problem.node)
    }
}
