//! The verdict of a run: violations that the checker finds in the history, and anomalies from other sources.

use crate::history::Line;
use history_checker::checker::Counts;
use history_checker::{Checker, Violation};
use serde::Serialize;

/// The maximum number of anomalies that are reported individually.
const LISTED_MAX: usize = 20;
/// The start of the checker's message when its search is too large to finish.
const UNDECIDED: &str = "too many overlapping zeroings";

#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Finding {
    pub us: u64,
    pub description: String,
}

#[derive(Clone, Debug, Default)]
pub struct Verdict {
    pub counts: Counts,
    /// The number of anomalies, including those that are not listed.
    pub found: usize,
    pub findings: Vec<Finding>,
    pub undecided: u64,
}

impl Verdict {
    pub fn valid(&self) -> bool {
        // The checker stops following a register that it could not decide, so that also invalidates the run.
        self.found == 0 && self.undecided == 0
    }

    pub fn add(&mut self, us: u64, description: String) {
        self.found += 1;
        if self.findings.len() < LISTED_MAX {
            self.findings.push(Finding { us, description });
        }
    }

    fn violation(&mut self, us: u64, v: &Violation, names: &[&str]) {
        if v.detail.starts_with(UNDECIDED) {
            self.undecided += 1;
            return;
        }
        let name = usize::try_from(v.volume.0).ok().and_then(|i| names.get(i)).unwrap_or(&"?");
        self.add(us, format!("{name}: {v}"));
    }
}

/// Checks a history. `names` holds the volume names, indexed by volume number.
pub fn check_history(lines: &[Line], names: &[&str]) -> Verdict {
    let mut checker = Checker::default();
    let mut verdict = Verdict::default();
    for line in lines {
        if let Err(v) = checker.record(line.entry.clone()) {
            verdict.violation(line.us, &v, names);
        }
    }
    verdict.counts = checker.counts;
    verdict
}

#[cfg(test)]
mod tests {
    use super::*;
    use history_checker::history::Span;
    use history_checker::{Entry, OpId, OpKind, Outcome, VolumeNumber};

    fn lines(entries: Vec<Entry>) -> Vec<Line> {
        (0..).zip(entries).map(|(us, entry)| Line { us, entry }).collect()
    }

    #[test]
    fn lost_write_is_reported_with_its_volume_name() {
        let volume = VolumeNumber(1);
        let span = Span { first: 5, count: 1 };
        let ask = |op, kind| Entry::Invoke { op: OpId(op), volume, client: 1, kind };
        let answer = |op, outcome| Entry::Complete { op: OpId(op), outcome };
        let history = |read| {
            lines(vec![
                ask(1, OpKind::Write { span, value: 1, fua: false }),
                answer(1, Outcome::Done),
                ask(2, OpKind::Read { span }),
                answer(2, Outcome::Read(vec![read])),
            ])
        };
        let good = check_history(&history(1), &["a", "b"]);
        assert!(good.valid() && good.counts.linearizable == 2, "{good:?}");
        let bad = check_history(&history(0), &["a", "b"]);
        assert_eq!((bad.found, bad.findings[0].us), (1, 3));
        assert!(bad.findings[0].description.starts_with("b: Linearizable: volume 1 register 5"), "{bad:?}");
    }
}
