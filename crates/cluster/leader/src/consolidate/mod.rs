//! Starts consolidations (`state/apply/jobs/consolidate.rs`), and limits the resources that they use.
//!
//! These jobs start automatically, so they must not get in the way. Only a few work at a time, and together they
//! take at most half of a drive's remaining capacity. A job that has to wait is *parked*: it counts towards
//! neither limit, and gives up its maintenance session.

mod driver;

use proto::control::JobBlocker;
use proto::{JobId, LogIndex, Time};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(crate) struct Consolidations {
    /// The log index of the last search.
    seen: LogIndex,
    next_scan: Time,
    /// Whether another search is needed at `next_scan`.
    pending: bool,

    /// The parked jobs, with the obstacle that their session last reported and the time of that report.
    parked: BTreeMap<JobId, (JobBlocker, Time)>,
}

impl Consolidations {
    pub(crate) fn next_wake(&self) -> Time {
        if self.pending { self.next_scan } else { Time::NEVER }
    }

    /// Notes that the job can continue.
    pub(crate) fn unpark(&mut self, job: JobId) {
        self.parked.remove(&job);
    }

    /// Returns what the job waits for, if it is parked.
    pub(crate) fn parked(&self, job: JobId) -> Option<JobBlocker> {
        self.parked.get(&job).map(|(blocker, _)| *blocker)
    }
}
