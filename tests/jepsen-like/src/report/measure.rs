//! Derives the report's measurements from a history: request latencies, and pauses in which no request
//! succeeded.

use crate::history::Line;
use history_checker::{Entry, Outcome, VolumeNumber};
use std::collections::BTreeMap;

/// One request. Times are in microseconds, relative to the start of the run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Op {
    pub volume: VolumeNumber,
    pub issued: u64,
    /// The latency, or `None` if the request did not succeed.
    pub latency: Option<u64>,
}

pub fn ops(lines: &[Line]) -> Vec<Op> {
    let mut waiting = BTreeMap::new();
    let mut all = Vec::new();
    for line in lines {
        match &line.entry {
            Entry::Invoke { op, volume, .. } => {
                waiting.insert(*op, (*volume, line.us));
            }
            Entry::Complete { op, outcome } => {
                let Some((volume, issued)) = waiting.remove(op) else { continue };
                let good = matches!(outcome, Outcome::Done | Outcome::Read(_));
                all.push(Op { volume, issued, latency: good.then_some(line.us - issued) });
            }
            _ => {}
        }
    }
    all.extend(waiting.into_values().map(|(volume, issued)| Op { volume, issued, latency: None }));
    all
}

/// The sorted completion times of a volume's successful requests.
pub struct Completions(Vec<u64>);

impl Completions {
    pub fn of(ops: &[Op], volume: VolumeNumber) -> Completions {
        let mine = ops.iter().filter(|o| o.volume == volume);
        let mut all: Vec<u64> = mine.filter_map(|o| o.latency.map(|t| o.issued + t)).collect();
        all.sort_unstable();
        Completions(all)
    }

    /// Returns the longest gap between completions that overlaps `from..=to`.
    pub fn longest_pause(&self, from: u64, to: u64) -> u64 {
        let pauses = self.0.windows(2).filter(|w| w[1] >= from && w[0] <= to);
        pauses.map(|w| w[1] - w[0]).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use history_checker::{OpId, OpKind};

    const V: VolumeNumber = VolumeNumber(0);

    #[test]
    fn unsuccessful_request_has_no_latency() {
        let ask = |us, op| Line {
            us,
            entry: Entry::Invoke { op: OpId(op), volume: V, client: 1, kind: OpKind::Flush },
        };
        let answer = |us, op, outcome| Line { us, entry: Entry::Complete { op: OpId(op), outcome } };
        let lines = [
            ask(10, 1),
            ask(11, 2),
            ask(12, 3),
            answer(30, 1, Outcome::Done),
            answer(40, 2, Outcome::Unknown),
        ];
        let latency: Vec<_> = ops(&lines).iter().map(|o| (o.issued, o.latency)).collect();
        assert_eq!(latency, [(10, Some(20)), (11, None), (12, None)]);
    }

    #[test]
    fn a_pause_counts_for_every_fault_that_it_touches() {
        let ops: Vec<Op> = [0, 10, 200, 210].map(|issued| Op { volume: V, issued, latency: Some(1) }).into();
        let completions = Completions::of(&ops, V);
        assert_eq!((completions.longest_pause(50, 60), completions.longest_pause(0, 5)), (190, 10));
        assert_eq!(Completions::of(&ops, VolumeNumber(1)).longest_pause(0, 300), 0);
    }
}
