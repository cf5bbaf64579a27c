//! Keeps each drive's errors until an administrator clears them (`docs/design/drives.md#error-counts`).
//!
//! Heartbeats carry totals that start from zero with each process. The drive's row remembers the totals that it has
//! counted, and adds only their growth. A repeated heartbeat, a new leader and a cleared row therefore count nothing twice.
//!
//! The leader calls [`Core::note_drive_health`] for each heartbeat. The same row, a [`DriveHistory`], has the
//! result of the last *scrub* (a pass that reads all data to find bad blocks), and whether the drive has
//! failed since its host booted. A large drive has several *slices*, each with a row of its own.

use crate::core::calls::ids::ProposalKey;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::leader::Core;
use crate::core::tables::changelog::Change;
use crate::registry::Registry;
use crate::state::MetaState;
use crate::stored::{DriveCounted, DriveErrorsClear, DriveFailed, DriveHistory, DriveTotals, FlushesLost};
use proto::control::DriveStatus;
use proto::control::drive_health::DriveHealth;
use proto::{DriveId, NodeId};
use schema::v1::{DriveErrors, ScrubResult};

/// The number of processes whose totals a row remembers, to recognize their delayed reports.
const PROCESSES_MAX: usize = 4;
/// The shortest time between the records of two clean passes, so that a short scrub period does not keep Raft busy.
const CLEAN_PASS_INTERVAL_MS: u64 = 60_000;

pub(super) fn register(registry: &mut Registry<()>) {
    registry.command::<DriveCounted>();
    registry.command::<DriveFailed>();
    registry.command::<DriveErrorsClear>();
    registry.command::<FlushesLost>();
}

impl DriveTotals {
    fn of(health: &DriveHealth) -> DriveTotals {
        DriveTotals {
            since: health.since,
            read_errors: health.counts.read_errors,
            write_errors: health.counts.write_errors,
            checksum_errors: health.counts.checksum_errors,
            repaired_blocks: health.counts.repaired_blocks,
            scrub_passes: health.counts.scrub_passes,
            scrub_findings: health.counts.scrub_findings,
        }
    }

    /// Returns the amounts that `history` has not counted yet. All are zero for an outdated report.
    fn beyond(&self, history: Option<&DriveHistory>) -> DriveTotals {
        // `since` is the mount at which the totals began from zero.
        let Some(history) = history else { return *self };
        let Some(known) = history.counted.iter().find(|known| known.since == self.since) else {
            return *self;
        };
        DriveTotals {
            since: self.since,
            read_errors: self.read_errors.saturating_sub(known.read_errors),
            write_errors: self.write_errors.saturating_sub(known.write_errors),
            checksum_errors: self.checksum_errors.saturating_sub(known.checksum_errors),
            repaired_blocks: self.repaired_blocks.saturating_sub(known.repaired_blocks),
            scrub_passes: self.scrub_passes.saturating_sub(known.scrub_passes),
            scrub_findings: self.scrub_findings.saturating_sub(known.scrub_findings),
        }
    }

    fn has_errors(&self) -> bool {
        self.read_errors > 0 || self.write_errors > 0 || self.checksum_errors > 0
    }

    fn is_clean(&self) -> bool {
        !self.has_errors() && self.repaired_blocks == 0 && self.scrub_findings == 0
    }
}

fn sum(left: DriveErrors, right: DriveErrors) -> DriveErrors {
    DriveErrors {
        read: left.read.saturating_add(right.read),
        write: left.write.saturating_add(right.write),
        checksum: left.checksum.saturating_add(right.checksum),
        repaired_blocks: left.repaired_blocks.saturating_add(right.repaired_blocks),
        first_ms: left.first_ms.min(right.first_ms),
        last_ms: left.last_ms.max(right.last_ms),
    }
}

impl MetaState {
    /// Returns the errors of the whole drive to which `id` belongs, unless it has had none since they were cleared.
    pub fn drive_errors(&self, id: DriveId) -> Option<DriveErrors> {
        self.slices_of(id).filter_map(|slice| self.drive_histories.get(&slice)?.errors).reduce(sum)
    }

    /// Returns whether a failure of the drive has been recorded since its host booted.
    pub(crate) fn has_failed_since_boot(&self, status: &DriveStatus) -> bool {
        let history = self.drive_histories.get(&status.drive);
        history.and_then(|history| history.failed_in_boot.as_deref()) == Some(&status.health.boot_id[..])
    }
}

impl Core {
    /// Records the errors and scrubs of a heartbeat. If a proposal is skipped or fails, the next heartbeat repeats it.
    pub(crate) fn note_drive_health(&mut self, state: &MetaState, node: NodeId, drives: &[DriveStatus]) {
        for status in drives.iter().filter(|status| state.drives().contains_key(&status.drive)) {
            let drive = status.drive;
            let history = state.drive_histories.get(&drive);
            let totals = DriveTotals::of(&status.health);
            let new = totals.beyond(history);
            let may_wait = history.is_some_and(|history| self.has_recent_clean_pass(history));

            if (status.failed || status.health.is_remounted) && !state.has_failed_since_boot(status) {
                let failed = DriveFailed { drive, boot_id: status.health.boot_id.to_vec() };
                self.propose_internal(ProposalKey::DriveHistory(drive), failed.into());
            }

            // The end of a scrub job precedes the counts, because a drive with constant errors would otherwise starve it.
            self.follow_scrub(state, node, status, totals);
            if !new.is_clean() || (new.scrub_passes > 0 && !may_wait) {
                self.propose_internal(
                    ProposalKey::DriveHistory(drive),
                    DriveCounted { drive, totals }.into(),
                );
            }
        }
    }

    fn has_recent_clean_pass(&self, history: &DriveHistory) -> bool {
        let Some(last) = history.last_scrub else { return false };
        let is_recent = self.stamp_ms().abs_diff(last.ended_ms) < CLEAN_PASS_INTERVAL_MS;
        is_recent && last.bad_blocks == 0 && history.scrub_findings == 0
    }
}

impl Apply for DriveCounted {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let new = self.totals.beyond(state.drive_histories.get(&self.drive));
        if !state.drives.contains_key(&self.drive) || (new.is_clean() && new.scrub_passes == 0) {
            return false;
        }

        let history = state.drive_histories.entry(self.drive).or_default();
        history.counted.retain(|known| known.since != new.since);
        history.counted.push(self.totals);
        if history.counted.len() > PROCESSES_MAX {
            history.counted.remove(0);
        }

        if new.has_errors() {
            let errors = DriveErrors {
                read: new.read_errors,
                write: new.write_errors,
                checksum: new.checksum_errors,
                repaired_blocks: 0,
                first_ms: at,
                last_ms: at,
            };
            history.errors = Some(history.errors.map_or(errors, |earlier| sum(earlier, errors)));
        }
        // The repair of a block whose error was cleared must not raise the warning again.
        if let Some(errors) = &mut history.errors {
            errors.repaired_blocks = errors.repaired_blocks.saturating_add(new.repaired_blocks);
        }

        // A pass takes weeks, so its findings are summed here, where they survive restarts of the node.
        history.scrub_findings = history.scrub_findings.saturating_add(new.scrub_findings);
        if new.scrub_passes > 0 {
            let bad_blocks = std::mem::take(&mut history.scrub_findings);
            history.last_scrub = Some(ScrubResult { ended_ms: at, bad_blocks });
        }
        true
    }
}

impl Apply for DriveFailed {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, _: u64) -> bool {
        if !state.drives.contains_key(&self.drive) {
            return false;
        }
        state.drive_histories.entry(self.drive).or_default().failed_in_boot = Some(self.boot_id.clone());
        true
    }
}

impl Apply for DriveErrorsClear {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, _: u64) -> Decision {
        for slice in state.known_slices(self.drive)? {
            if let Some(history) = state.drive_histories.get_mut(&slice) {
                history.errors = None;
            }
        }
        let cleared = Change::Cleared(state.drives[&self.drive].node, state.whole_drive(self.drive));
        state.record_change(cleared);
        Ok(AdminResponse::Done)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        Some(format!("a reset of the error counts of drive {}", self.drive))
    }
}
