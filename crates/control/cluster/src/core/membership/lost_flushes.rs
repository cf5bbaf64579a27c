//! Remembers the drives that have lost data which they had reported as flushed
//! (`docs/internals/consistency.md#lost-flushed-writes`).
//!
//! Ignoring flushes is a property of a drive, so it will lose data again in the next power failure. The record therefore
//! lasts until the drive is removed. Health names the drive, and no volume goes on from such drives alone.

use crate::core::commands::op::{Apply, HoldRule};
use crate::state::MetaState;
use crate::stored::FlushesLost;
use errors::health_codes;
use proto::DriveId;
use proto::compat::FeatureLevel;
use schema::rows::NewEvent;
use schema::v1::{self, HealthCheck, ProblemSubject};

impl MetaState {
    /// Returns whether the whole drive to which `drive` belongs has ever been found to have lost flushed data.
    pub fn has_lost_flushes(&self, drive: DriveId) -> bool {
        let history = self.drive_histories.get(&self.whole_drive(drive));
        history.is_some_and(|history| history.lost_flushes_ms.is_some())
    }

    /// Records that the drive has lost flushed data. Feature level 14 has no such record, so nothing happens there.
    pub(crate) fn record_lost_flushes(&mut self, at: u64, drive: DriveId) {
        if self.level() < FeatureLevel::V0_4
            || !self.drives.contains_key(&drive)
            || self.has_lost_flushes(drive)
        {
            return;
        }

        let drive = self.whole_drive(drive);
        self.drive_histories.entry(drive).or_default().lost_flushes_ms = Some(at);
        let text = self.describe_lost_flushes(drive);
        self.log_event(at, NewEvent::warning(v1::EventKind::ReplicaDiffers, &text));
    }

    fn describe_lost_flushes(&self, drive: DriveId) -> String {
        let host = self.node_name(self.drives[&drive].node);
        format!("Drive {drive} on host {host} has lost data that it had reported as flushed")
    }

    /// Adds a warning for each drive that has lost flushed data.
    pub(crate) fn lost_flushes_checks(&self, checks: &mut Vec<HealthCheck>) {
        let histories = self.drive_histories.iter();
        for (&drive, _) in histories.filter(|(_, history)| history.lost_flushes_ms.is_some()) {
            let action = format!(
                "it can lose data again in any power failure; replace it with a drive that has power-loss protection: \
                 blockctl drive replace {drive} DEVICE"
            );
            let check = HealthCheck::warning(
                health_codes::DRIVE_IGNORES_FLUSHES,
                self.describe_lost_flushes(drive),
                action,
            );
            checks.push(check.about(ProblemSubject::of_drive(drive)));
        }
    }
}

impl Apply for FlushesLost {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn level(&self) -> FeatureLevel {
        FeatureLevel::V0_4
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let is_new = !state.has_lost_flushes(self.drive);
        state.record_lost_flushes(at, self.drive);
        is_new
    }
}
