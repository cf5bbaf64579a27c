//! Limits the work of bulk reads that can stand before a small request.
//!
//! A scan may have 32 MiB of requests in the store. Started together, they would fill the drive's queue with thousands
//! of I/Os, and their completions would hold the event loop for milliseconds. They wait here instead, where the branches
//! take turns. See `docs/design/write-path.md#bulk-reads`.

use proto::flow::Lanes;
use proto::limits::RESPONSE_TIMEOUT;
use proto::work::step_size;
use proto::{BranchId, Span, Time};

/// An I/O counts like this many bytes, which take about the same CPU time.
const IO_COST: usize = 16 << 10;
/// The cost in flight below which another read starts. That is 1 ms of a fast NVMe drive.
const LIMIT: usize = 4 << 20;
/// The same beside small requests. It admits two reads of 1 MiB, so that the drive works while the first is verified.
const LIMIT_WHEN_SHARED: usize = 3 << 19;
/// How long a small request counts as recent. A database that is nearly idle should not lose the protection.
const SHARED_FOR: Span = Span::secs(1);
/// A read that has waited for this long starts in any case. The wait must not make a slow drive seem dead.
pub(super) const WAIT_MAX: Span = Span(RESPONSE_TIMEOUT.0 / 8);

/// Returns the cost of a read that returns `bytes`, and needs `ios` I/Os.
pub(super) fn cost(bytes: usize, ios: usize) -> usize {
    bytes + ios * IO_COST
}

struct Waiting {
    job: usize,
    cost: usize,
    since: Time,
}

/// The bulk reads that wait, by the keys of their jobs, and the cost of those that have started.
#[derive(Default)]
pub(super) struct Budget {
    waiting: Lanes<BranchId, Waiting>,
    in_flight: usize,
    shared_until: Time,
}

impl Budget {
    pub fn on_small_request(&mut self, now: Time) {
        self.shared_until = now + SHARED_FOR;
    }

    pub fn push(&mut self, now: Time, branch: BranchId, job: usize, cost: usize) {
        self.waiting.push(branch, Waiting { job, cost, since: now }, cost);
    }

    /// Takes the next job that may start. The caller must pass its cost to [`finish`](Self::finish) in the end.
    pub fn pop(&mut self, now: Time) -> Option<usize> {
        let limit = step_size(if now < self.shared_until { LIMIT_WHEN_SHARED } else { LIMIT });
        if self.in_flight >= limit && now < self.deadline() {
            return None;
        }
        let Waiting { job, cost, .. } = self.waiting.pop()?;
        self.in_flight += cost;
        Some(job)
    }

    pub fn finish(&mut self, cost: usize) {
        self.in_flight -= cost;
    }

    /// Returns when the next job starts even if no other one finishes.
    pub fn deadline(&self) -> Time {
        self.waiting.first().map_or(Time::NEVER, |(_, waiting)| waiting.since + WAIT_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T0: Time = Time(1_000_000_000);

    /// Returns a budget with the jobs 0 to 15 of a scan, each of which reads 1 MiB in `ios` I/Os.
    fn scan(ios: usize) -> Budget {
        let mut budget = Budget::default();
        for job in 0..16 {
            budget.push(T0, BranchId(1), job, cost(1 << 20, ios));
        }
        budget
    }

    fn started(budget: &mut Budget, now: Time) -> Vec<usize> {
        std::iter::from_fn(|| budget.pop(now)).collect()
    }

    #[test]
    fn fewer_reads_start_beside_small_requests_and_if_they_are_fragmented() {
        assert_eq!(started(&mut scan(1), T0), [0, 1, 2, 3]);
        for (ios, expected) in [(1, 2), (100, 1)] {
            let mut budget = scan(ios);
            budget.on_small_request(T0);
            assert_eq!(started(&mut budget, T0).len(), expected);
        }
    }

    #[test]
    fn another_branch_does_not_wait_for_the_whole_scan() {
        let mut budget = scan(1);
        started(&mut budget, T0);
        budget.push(T0, BranchId(2), 99, cost(64 << 10, 1));
        budget.finish(cost(1 << 20, 1));
        assert_eq!(budget.pop(T0), Some(99));
    }

    #[test]
    fn reads_that_hang_do_not_hold_the_others_back_for_long() {
        let mut budget = scan(1);
        started(&mut budget, T0);
        assert_eq!(budget.deadline(), T0 + WAIT_MAX);
        assert_eq!(started(&mut budget, T0 + WAIT_MAX).len(), 12);
        assert_eq!(budget.deadline(), Time::NEVER);
    }
}
