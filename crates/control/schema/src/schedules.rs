//! The row of a schedule, as the cluster and its clients both use it.

use crate::Any;
use crate::rows::ScheduleRow;
use schedule::{Retention, Schedule, Zone};

impl ScheduleRow {
    /// Returns a schedule that has no jitter, and keeps all results.
    pub fn new(name: &str, times: Vec<Schedule>, action: &impl prost::Name, created_ms: u64) -> ScheduleRow {
        ScheduleRow {
            name: name.to_owned(),
            times,
            jitter_ms: 0,
            keep: Retention::default(),
            action: Any::of(action),
            created_ms,
        }
    }

    /// Returns the time zone in which `keep` counts.
    #[must_use]
    pub fn zone(&self) -> Zone {
        self.times.first().map_or(Zone::UTC, Schedule::zone)
    }

    /// Returns the first slot strictly after `unix_ms`, without the jitter.
    #[must_use]
    pub fn next_slot_after(&self, unix_ms: u64) -> Option<u64> {
        self.times.iter().filter_map(|times| times.next_after(unix_ms)).min()
    }
}
