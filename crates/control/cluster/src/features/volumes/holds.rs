//! Places and releases the *hold* with which a job, such as a restore or an import, reserves a volume for itself.

use crate::features::projects;
use crate::state::MetaState;
use crate::stored::Hold;
use proto::VolumeId;

/// Places, replaces or releases the hold of an existing volume that is neither frozen nor published.
pub(crate) fn set_hold(state: &mut MetaState, at: u64, volume: VolumeId, hold: Option<Hold>) {
    state.replace_hold(at, volume, hold);
    if state.hold(volume).is_none() {
        state.restart_age(volume);
        projects::end_unintended_expiry(state, volume);
    }
}
