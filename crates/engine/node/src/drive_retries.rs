//! Decides whether and when a failed drive is mounted again (`docs/design/drives.md#retrying-a-failed-drive`).
//!
//! Many failures pass, such as a loose cable or a controller's reset. A drive is therefore retried several times, after
//! growing delays, and then waits for an administrator. A drive may be divided into *slices*, which different *shards*
//! (threads) serve.
//!
//! A process has one [`DriveRetries`] for all its shards, because the slices of a drive fail and are mounted together.
//! All IDs are those of whole drives. The I/O layer finds the device, checks its identity, and stores the
//! [records](DriveRetries::records). The shard that gets the drive mounts it as after a power loss.
//!
//! Invariant: no retry begins while the failed mount can still write, after a removal, or beyond the limit.

use proto::bugs::Bug;
use proto::{DriveId, Span, Time};
use std::collections::{BTreeMap, BTreeSet};
use store::event::Failure;

/// The number of failures after which a drive is still retried.
pub const RETRIES_MAX: u8 = 6;
/// The delay after the first failure. Each further failure multiplies it by `DELAY_FACTOR`.
const FIRST_DELAY: Span = Span::secs(1);
const DELAY_FACTOR: u64 = 4;
/// The interval between two searches for a device doubles up to this.
const SEARCH_INTERVAL_MAX: Span = Span::secs(30);
/// How often a retry that is due checks whether the I/O of the failed mount has ended.
const BUSY_INTERVAL: Span = Span::secs(1);
/// The failures of a drive are forgotten after this many hours without another one.
const FORGET_AFTER_HOURS: u8 = 24;
const HOUR: Span = Span::secs(3600);

/// The part of a drive's state that survives restarts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RetryRecord {
    /// The number of mounts that have ended in a failure.
    pub failures: u8,
    /// The full hours for which blockd has run since the last retry. A date would depend on the wall clock.
    pub sound_hours: u8,
}

/// The state of a drive that has failed recently.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RetryStatus {
    /// The retry with this number, counted from 1, has yet to begin its mount.
    Pending(u8),
    /// The drive is back in use after this number of failures.
    Retried(u8),
    /// The drive has failed too often, and waits for an administrator.
    GivenUp,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Waiting {
        until: Time,
    },
    /// The I/O layer is looking for the device.
    Searching,
    InUse {
        hour_ends: Time,
    },
    GivenUp,
    /// The entry stays, so that neither a late failure nor a search in progress brings the drive back.
    Removed,
}

#[derive(Debug)]
struct Entry {
    record: RetryRecord,
    phase: Phase,
    search_interval: Span,
}

/// The drives of one process that have failed recently.
#[derive(Debug, Default)]
pub struct DriveRetries {
    drives: BTreeMap<DriveId, Entry>,
    /// The drives whose last mount has ended because they had lost flushed metadata.
    damaged: BTreeSet<DriveId>,
    /// The latest rescue, and the drives that have been scheduled for it.
    rescue: (u64, BTreeSet<DriveId>),
    /// When to mount each of those that has no retry of its own.
    rescue_mounts: BTreeMap<DriveId, Time>,
}

impl DriveRetries {
    /// Continues from the records of the previous process. The caller mounts each drive that it
    /// [may mount](Self::may_mount), as at any start.
    pub fn new(now: Time, records: BTreeMap<DriveId, RetryRecord>) -> DriveRetries {
        let mut retries = DriveRetries::default();
        for (drive, record) in records {
            let phase = if record.failures > RETRIES_MAX {
                Phase::GivenUp
            } else {
                Phase::InUse { hour_ends: now + HOUR }
            };
            retries.insert(drive, record, phase);
        }
        retries
    }

    fn insert(&mut self, drive: DriveId, record: RetryRecord, phase: Phase) {
        self.drives.insert(drive, Entry { record, phase, search_interval: FIRST_DELAY });
    }

    /// Handles the failure that has ended a mount. Call it once per mount, however many slices the drive has.
    pub fn on_failed(&mut self, now: Time, drive: DriveId, failure: &Failure) {
        if *failure == Failure::Removed {
            self.on_removed(drive);
            return;
        }

        if failure.is_loss() {
            self.damaged.insert(drive);
        }

        let earlier = self.drives.get(&drive).map_or(0, |entry| entry.record.failures);
        // Only a failure that may pass is retried. Lost metadata normally does not pass, but the store also reports
        // metadata as lost if it merely cannot read it. That happens to the checksums of a serving drive, and to any page
        // if a fault continues during a retry.
        let may_pass =
            failure.is_device_fault() || matches!(failure, Failure::ChecksumsLost(_)) || earlier > 0;
        if !may_pass || !self.may_mount(drive) {
            return;
        }

        let phase = if earlier < RETRIES_MAX {
            Phase::Waiting { until: now + Span(FIRST_DELAY.0 * DELAY_FACTOR.pow(earlier.into())) }
        } else {
            Phase::GivenUp
        };
        self.insert(drive, RetryRecord { failures: earlier + 1, sound_hours: 0 }, phase);
    }

    /// Ends the retries of a drive that was removed from the cluster, or that another node has adopted.
    pub fn on_removed(&mut self, drive: DriveId) {
        self.forget_damage(drive);
        self.insert(drive, RetryRecord { failures: 0, sound_hours: 0 }, Phase::Removed);
    }

    /// Forgets the failures of a drive that an administrator has added.
    pub fn on_added(&mut self, drive: DriveId) {
        self.forget_damage(drive);
        self.drives.remove(&drive);
    }

    /// Schedules one mount for the rescue `id` of each drive that has lost flushed metadata. The shards must already know
    /// of the rescue, or they would refuse the drive again.
    pub fn on_rescue(&mut self, now: Time, id: u64) {
        if self.rescue.0 != id {
            self.rescue = (id, BTreeSet::new());
        }
        for &drive in &self.damaged {
            if !self.rescue.1.insert(drive) {
                continue;
            }
            match self.drives.get_mut(&drive).map(|entry| &mut entry.phase) {
                // An administrator has asked for this mount, so the limit does not apply.
                Some(phase @ (Phase::Waiting { .. } | Phase::GivenUp)) => {
                    *phase = Phase::Waiting { until: now }
                }
                Some(Phase::Searching | Phase::Removed) => {}
                Some(Phase::InUse { .. }) | None => drop(self.rescue_mounts.insert(drive, now)),
            }
        }
    }

    fn forget_damage(&mut self, drive: DriveId) {
        self.damaged.remove(&drive);
        self.rescue_mounts.remove(&drive);
    }

    /// Forgets the failures of a drive whose errors an administrator has cleared, unless it still needs a mount.
    pub fn on_cleared(&mut self, drive: DriveId) {
        if matches!(self.status(drive), Some(RetryStatus::Retried(_))) {
            self.drives.remove(&drive);
        }
    }

    /// Returns whether the drive may be mounted without an administrator's request.
    pub fn may_mount(&self, drive: DriveId) -> bool {
        self.drives.get(&drive).is_none_or(|entry| !matches!(entry.phase, Phase::GivenUp | Phase::Removed))
    }

    /// Notes that the drive is about to be handed to its shards.
    pub fn on_mounting(&mut self, now: Time, drive: DriveId) {
        self.forget_damage(drive);
        if let Some(entry) = self.drives.get_mut(&drive)
            && matches!(entry.phase, Phase::Waiting { .. } | Phase::Searching)
        {
            entry.phase = Phase::InUse { hour_ends: now + HOUR };
        }
    }

    /// Schedules another search, unless this one has led to a mount. A search writes nothing and disturbs no guest,
    /// so it does not count towards the limit.
    pub fn on_search_ended(&mut self, now: Time, drive: DriveId) {
        if let Some(entry) = self.drives.get_mut(&drive).filter(|entry| entry.phase == Phase::Searching) {
            entry.phase = Phase::Waiting { until: now + entry.search_interval };
            entry.search_interval = Span(2 * entry.search_interval.0).min(SEARCH_INTERVAL_MAX);
        }
    }

    /// Returns the drives to search for and mount now. [`on_search_ended`](Self::on_search_ended) must follow for each.
    ///
    /// `is_busy` tells whether a slice of the drive is still open, or has a write in flight.
    pub fn poll(&mut self, now: Time, is_busy: impl Fn(DriveId) -> bool) -> Vec<DriveId> {
        let mut due = Vec::new();
        for (&drive, entry) in &mut self.drives {
            match entry.phase {
                Phase::Waiting { until } if until <= now => {
                    // A late write would land on pages that the new mount has given to other data.
                    if is_busy(drive) && !Bug::RetryWithIoInFlight.fires() {
                        entry.phase = Phase::Waiting { until: now + BUSY_INTERVAL };
                    } else {
                        entry.phase = Phase::Searching;
                        due.push(drive);
                    }
                }
                Phase::InUse { hour_ends } if hour_ends <= now => {
                    entry.record.sound_hours = entry.record.sound_hours.saturating_add(1);
                    entry.phase = Phase::InUse { hour_ends: now + HOUR };
                }
                _ => {}
            }
        }
        for (&drive, time) in self.rescue_mounts.iter_mut().filter(|(_, time)| **time <= now) {
            if is_busy(drive) {
                *time = now + BUSY_INTERVAL;
            } else {
                due.push(drive);
            }
        }
        self.rescue_mounts.retain(|_, time| *time > now);

        self.drives.retain(|_, entry| entry.record.sound_hours < FORGET_AFTER_HOURS);
        due
    }

    /// Returns when [`poll`](Self::poll) must be called next.
    pub fn next_wake(&self) -> Time {
        let wake = |entry: &Entry| match entry.phase {
            Phase::Waiting { until } => until,
            Phase::InUse { hour_ends } => hour_ends,
            Phase::Searching | Phase::GivenUp | Phase::Removed => Time::NEVER,
        };
        self.drives
            .values()
            .map(wake)
            .chain(self.rescue_mounts.values().copied())
            .min()
            .unwrap_or(Time::NEVER)
    }

    /// Returns the state that the next process needs.
    pub fn records(&self) -> BTreeMap<DriveId, RetryRecord> {
        let kept = self.drives.iter().filter(|(_, entry)| entry.phase != Phase::Removed);
        kept.map(|(drive, entry)| (*drive, entry.record)).collect()
    }

    /// Returns the state of a drive, or `None` if it has not failed recently or was removed.
    pub fn status(&self, drive: DriveId) -> Option<RetryStatus> {
        let entry = self.drives.get(&drive)?;
        match entry.phase {
            Phase::Waiting { .. } | Phase::Searching => Some(RetryStatus::Pending(entry.record.failures)),
            Phase::InUse { .. } => Some(RetryStatus::Retried(entry.record.failures)),
            Phase::GivenUp => Some(RetryStatus::GivenUp),
            Phase::Removed => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DRIVE: DriveId = DriveId(7);
    const EIO: Failure = Failure::Flush { errno: 5 };

    fn failed_once() -> DriveRetries {
        let mut retries = DriveRetries::default();
        retries.on_failed(Time::ZERO, DRIVE, &EIO);
        retries
    }

    /// Begins the next search, and returns its time.
    fn search(retries: &mut DriveRetries) -> Time {
        let now = retries.next_wake();
        assert!(retries.poll(now - Span(1), |_| false).is_empty());
        assert_eq!(retries.poll(now, |_| false), [DRIVE]);
        now
    }

    fn restarted(retries: &DriveRetries) -> DriveRetries {
        DriveRetries::new(Time::ZERO, retries.records())
    }

    #[test]
    fn delay_grows_up_to_a_limit_that_survives_restarts() {
        let mut retries = failed_once();
        for seconds in [1, 4, 16, 64, 256, 1024] {
            assert_eq!(search(&mut retries), Time::ZERO + Span::secs(seconds));
            retries = restarted(&retries);
            assert!(retries.may_mount(DRIVE));
            retries.on_failed(Time::ZERO, DRIVE, &EIO);
        }
        for mut retries in [restarted(&retries), retries] {
            assert_eq!(retries.status(DRIVE), Some(RetryStatus::GivenUp));
            assert!(!retries.may_mount(DRIVE) && retries.next_wake() == Time::NEVER);
            retries.on_added(DRIVE);
            assert!(retries.may_mount(DRIVE) && retries.records().is_empty());
        }
    }

    #[test]
    fn absent_device_is_searched_without_using_up_the_retries() {
        let mut retries = failed_once();
        for seconds in [1, 2, 4, 8, 16, 30, 30, 30] {
            let now = search(&mut retries);
            retries.on_search_ended(now, DRIVE);
            assert_eq!(retries.next_wake(), now + Span::secs(seconds));
        }
        let now = search(&mut retries);
        retries.on_mounting(now, DRIVE);
        retries.on_search_ended(now, DRIVE);
        assert_eq!(retries.status(DRIVE), Some(RetryStatus::Retried(1)));
    }

    #[test]
    fn retry_waits_for_the_io_of_the_failed_mount() {
        let mut retries = failed_once();
        assert!(retries.poll(Time::ZERO + HOUR, |_| true).is_empty());
        assert_eq!(search(&mut retries), Time::ZERO + HOUR + BUSY_INTERVAL);
    }

    #[test]
    fn clearing_the_errors_resets_the_count_but_cancels_no_retry() {
        let mut retries = failed_once();
        retries.on_cleared(DRIVE);
        let now = search(&mut retries);
        retries.on_mounting(now, DRIVE);
        retries.on_cleared(DRIVE);
        assert_eq!(retries.status(DRIVE), None);
    }

    #[test]
    fn removal_during_a_search_is_final() {
        let mut retries = failed_once();
        let now = search(&mut retries);
        retries.on_failed(now, DRIVE, &Failure::Removed);
        retries.on_mounting(now, DRIVE);
        retries.on_failed(now, DRIVE, &EIO);
        retries.on_search_ended(now, DRIVE);
        assert!(!retries.may_mount(DRIVE) && retries.records().is_empty());
        assert_eq!(retries.next_wake(), Time::NEVER);
    }

    #[test]
    fn lost_metadata_is_retried_only_after_a_fault_of_the_device() {
        let mut retries = DriveRetries::default();
        retries.on_failed(Time::ZERO, DRIVE, &Failure::JournalLost);
        assert_eq!(retries.status(DRIVE), None);
        let mut retries = failed_once();
        retries.on_failed(Time::ZERO, DRIVE, &Failure::JournalLost);
        assert_eq!(retries.status(DRIVE), Some(RetryStatus::Pending(2)));
    }

    #[test]
    fn failures_are_forgotten_after_a_day_even_across_restarts() {
        let mut retries = failed_once();
        for _ in 0..24 {
            retries = restarted(&retries);
            assert_eq!(retries.status(DRIVE), Some(RetryStatus::Retried(1)));
            assert!(retries.poll(Time::ZERO + HOUR, |_| true).is_empty());
        }
        assert_eq!(retries.status(DRIVE), None);
    }
}
