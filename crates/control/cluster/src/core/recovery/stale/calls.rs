//! The leader's check before `blockctl recovery accept-stale`, which makes an outdated (*stale*) replica the
//! valid one after all up-to-date replicas of its chunk are lost. The command itself is in `accept.rs`.
//!
//! A drive that is marked down may still be running, for example behind a failed control network. The
//! volume's old *session* (its only writer) would then keep writing to those replicas, while a new session
//! wrote to the accepted one. The leader therefore also requires that no heartbeat shows a trace of the
//! drive.

use crate::core::calls::lookup::find_volume;
use crate::core::leader::Core;
use crate::state::MetaState;
use errors::{ErrorCode, Failure};
use proto::{DriveId, VolumeId};
use schema::refusal::AdminRefusal;

impl Core {
    /// Looks up a volume, which may be in the trash, and checks that none of its lost replicas may be reachable.
    pub(crate) fn volume_with_lost_replicas(
        &self,
        state: &MetaState,
        name: String,
    ) -> Result<VolumeId, AdminRefusal> {
        let volume =
            find_volume(state, &name).or_else(|error| state.find_trashed(&name).map_err(|_| error))?;
        match state.lost_drives(volume).into_iter().find(|drive| self.may_be_reachable(state, *drive)) {
            Some(drive) => {
                let node = state.node_name(state.drives()[&drive].node);
                let message =
                    format!("An in-sync copy of volume {name} may still be reachable on host {node}");
                let cause = format!(
                    "drive {drive} is marked down, but its host reports it, other hosts reach that host, or the \
                     cluster leader has only just started listening"
                );
                let fix = format!(
                    "wait for the drive to come up; if it is lost for good, power off host {node} and retry"
                );
                let failure =
                    Failure::new(ErrorCode::REPLICA_MAY_BE_REACHABLE, message).cause(cause).fix(fix);
                Err(failure.into())
            }
            None => Ok(volume),
        }
    }

    /// Returns whether an old session might still reach a drive that is marked down.
    pub(crate) fn may_be_reachable(&self, state: &MetaState, drive: DriveId) -> bool {
        let Some(row) = state.drives().get(&drive) else { return false };
        // The mount of a drive that was restored from an older image is refused, so it serves nothing.
        if row.rolled_back {
            return false;
        }
        match self.liveness.current(self.now, state.settings().node_dead(), row.node) {
            Some(heartbeat) => heartbeat.drives.iter().any(|status| status.drive == drive && !status.failed),
            // The node sends no heartbeats, but other nodes may still reach it over the data network.
            None => !self.is_unreached(state, row.node),
        }
    }
}
