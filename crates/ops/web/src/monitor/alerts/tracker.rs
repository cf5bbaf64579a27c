//! Decides which changes of the cluster's health this metad must announce. It uses no I/O and no clock.
//!
//! The leader announces all problems but one: each voter announces by itself that it cannot reach a leader.

use api::v1::{ClusterStatus, Finding, Grade, HealthCheck};
use errors::health_codes;
use proto::text::format_date;
use schema::rows::Problem;
use std::time::{Duration, Instant};

/// A problem must last this long before it is announced. Restarts and elections cause shorter ones.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// A problem must be gone for this long before its end is announced, so that one which comes and goes is announced once.
/// A new leader waits as long, because it finds many problems only when the nodes have reported to it.
const CLEAR_TIME: Duration = Duration::from_secs(60);

/// Returns whether the problem is that this metad cannot reach a leader.
#[must_use]
pub fn is_outage(problem: &Problem) -> bool {
    problem.code == health_codes::METAD_NO_QUORUM
}

/// Describes the failure of this metad to reach a leader.
#[must_use]
pub fn outage(check: HealthCheck) -> Problem {
    let HealthCheck { code, text, action, details, .. } = check;
    let details = vec![format!("Details: {details}")];
    Problem { key: code.clone(), code, is_error: true, text, action, details, ..Problem::default() }
}

fn problem(finding: &Finding) -> Problem {
    let since = finding.since_ms.map(format_date).unwrap_or_default();
    let run = finding.next_host.as_ref().map_or_else(|| "Run".to_owned(), |host| format!("Run on {host}"));
    let lines = [
        ("Since", &since),
        ("Cause", &finding.cause),
        ("Plan", &finding.plan),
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
    }
}

/// Returns the problems of the diagnosis. Each cause is followed by its consequences.
#[must_use]
pub fn problems(status: &ClusterStatus) -> Vec<Problem> {
    status.problems.iter().map(problem).collect()
}

/// The news for one target.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Change {
    /// The problems that have begun, or have turned from a warning into an error.
    pub new: Vec<Problem>,
    /// The problems that have ended.
    pub resolved: Vec<Problem>,
    /// All problems that the target knows of once it has the news.
    pub open: Vec<Problem>,
}

/// Follows how long each problem has been present or absent.
pub struct Tracker {
    started: Instant,
    /// Since when this metad has been the leader and has had current samples.
    leading_since: Option<Instant>,
    /// The current problems, and when each appeared.
    present: Vec<(Problem, Instant)>,
    /// The problems that disappeared less than [`CLEAR_TIME`] ago, and when they did.
    gone: Vec<(Problem, Instant)>,
}

fn find<'a>(list: &'a [(Problem, Instant)], problem: &Problem) -> Option<&'a (Problem, Instant)> {
    list.iter().find(|(other, _)| other.is_same(problem))
}

impl Tracker {
    /// Creates a tracker that has seen nothing.
    #[must_use]
    pub fn new(now: Instant) -> Tracker {
        Tracker { started: now, leading_since: None, present: Vec::new(), gone: Vec::new() }
    }

    /// Takes the result of a poll: the cluster's problems, or the outage if the poll has failed.
    pub fn observe(&mut self, current: Vec<Problem>, is_leader: bool, now: Instant) {
        let is_informed = is_leader && !current.iter().any(is_outage);
        self.leading_since = self.leading_since.or(Some(now)).filter(|_| is_informed);
        let previous = std::mem::take(&mut self.present);
        for problem in current {
            // A consequence often outlasts its cause for a moment, which must not make it news.
            let old = find(&previous, &problem)
                .filter(|(old, _)| problem.is_error || old.is_consequence == problem.is_consequence);
            let since = old.map_or(now, |(_, since)| *since);
            self.present.push((problem, since));
        }
        self.gone.extend(previous.into_iter().map(|(problem, _)| (problem, now)));
        self.gone.retain(|(problem, at)| find(&self.present, problem).is_none() && now < *at + CLEAR_TIME);
    }

    /// Returns the news for a target that has been notified of the `known` problems, if there is any.
    #[must_use]
    pub fn due(&self, known: &[Problem], now: Instant) -> Option<Change> {
        let is_responsible = |problem: &Problem, time: Duration| {
            let since = if is_outage(problem) { Some(self.started) } else { self.leading_since };
            since.is_some_and(|since| now >= since + time)
        };
        let mut change = Change::default();
        let mut is_due = false;
        for (problem, since) in &self.present {
            let old = known.iter().find(|old| old.is_same(problem));
            let is_news = old.is_none_or(|old| problem.is_error && !old.is_error);
            // The warnings that follow from one fault appear one by one. They join a message, but never cause one.
            let is_minor = problem.is_consequence && !problem.is_error;
            let has_settled = now >= *since + SETTLE_TIME;
            if is_news && (is_minor || has_settled) && is_responsible(problem, SETTLE_TIME) {
                is_due |= !is_minor;
                change.new.push(problem.clone());
                change.open.push(problem.clone());
            } else if let Some(old) = old {
                change.open.push(if is_news { old.clone() } else { problem.clone() });
            }
        }
        for old in known.iter().filter(|old| find(&self.present, old).is_none()) {
            if find(&self.gone, old).is_none() && is_responsible(old, CLEAR_TIME) {
                change.resolved.push(old.clone());
            } else {
                change.open.push(old.clone());
            }
        }
        (is_due || !change.resolved.is_empty()).then_some(change)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTAGE: &str = health_codes::METAD_NO_QUORUM;

    /// A metad, and a target that receives all its messages.
    struct Scene {
        tracker: Tracker,
        now: Instant,
        known: Vec<Problem>,
        is_leader: bool,
    }

    impl Scene {
        fn new() -> Scene {
            let now = Instant::now();
            Scene { tracker: Tracker::new(now), now, known: Vec::new(), is_leader: true }
        }

        /// Polls once a second, and returns the news. A code that ends in `!` is an error, and one that
        /// starts with `>` is a consequence.
        fn run(&mut self, secs: u32, codes: &str) -> String {
            let mut news = Vec::new();
            for second in 0..secs {
                let problem = |code: &str| Problem {
                    code: code.trim_matches(['>', '!']).into(),
                    key: code.trim_matches(['>', '!']).into(),
                    is_consequence: code.starts_with('>'),
                    is_error: code.ends_with('!'),
                    text: format!("for {second} s"),
                    ..Problem::default()
                };
                self.tracker.observe(
                    codes.split_whitespace().map(problem).collect(),
                    self.is_leader,
                    self.now,
                );
                if let Some(change) = self.tracker.due(&self.known, self.now) {
                    news.extend(change.new.iter().map(|problem| format!("+{}", problem.code)));
                    news.extend(change.resolved.iter().map(|problem| format!("-{}", problem.code)));
                    self.known = change.open;
                }
                self.now += Duration::from_secs(1);
            }
            news.join(" ")
        }
    }

    #[test]
    fn a_lasting_problem_is_announced_once_although_it_comes_and_goes() {
        let mut scene = Scene::new();
        assert_eq!(scene.run(10, "a brief"), "");
        assert_eq!(scene.run(100, "a"), "+a");
        assert_eq!(scene.run(50, ""), "");
        assert_eq!(scene.run(20, "a"), "");
        assert_eq!(scene.run(60, ""), "");
        assert_eq!(scene.run(100, ""), "-a");
    }

    #[test]
    fn a_warning_that_becomes_an_error_is_announced_again() {
        let mut scene = Scene::new();
        assert_eq!(["a", "a!", "a", "a!"].map(|codes| scene.run(20, codes)), ["+a", "+a", "", ""]);
    }

    #[test]
    fn a_consequence_causes_a_message_only_if_it_is_an_error_or_outlasts_its_cause() {
        let mut scene = Scene::new();
        assert_eq!(scene.run(8, "a"), "");
        assert_eq!(scene.run(3, "a >b"), "+a +b");
        assert_eq!(scene.run(20, "a >b >c!"), "+c");
        assert_eq!(scene.run(20, "a >d"), "");
        assert_eq!(scene.run(10, "d"), "");
        assert_eq!(scene.run(1, "d"), "+d");
    }

    #[test]
    fn a_new_leader_announces_only_what_its_predecessor_has_not() {
        let mut first = Scene::new();
        assert_eq!(first.run(20, "a b"), "+a +b");
        let mut second = Scene { known: first.known, is_leader: false, ..Scene::new() };
        assert_eq!(second.run(100, "c"), "");
        second.is_leader = true;
        assert_eq!(second.run(30, "c"), "+c");
        assert_eq!(second.run(100, "a c"), "-b");
    }

    #[test]
    fn any_voter_announces_an_outage_which_resolves_no_other_problem() {
        for is_leader in [false, true] {
            let mut scene = Scene::new();
            assert_eq!(scene.run(20, "a"), "+a");
            scene.is_leader = is_leader;
            assert_eq!(scene.run(100, OUTAGE), format!("+{OUTAGE}"));
            assert_eq!(scene.run(100, "a"), format!("-{OUTAGE}"));
        }
    }
}
