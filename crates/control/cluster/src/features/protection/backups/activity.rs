//! Tracks when guests have used each volume, for the lifecycle rules.

use crate::state::MetaState;
use crate::stored::Activity;
use proto::VolumeId;

const ATTACHES_KEPT: usize = 32;

/// A tool that opens a volume several times in a row accesses it once.
const ATTACH_MERGE_MS: u64 = 60_000;

/// Returns when guests have used the volume, unless none has.
pub fn activity(state: &MetaState, volume: VolumeId) -> Option<&Activity> {
    state.features.backups.activities.get(&volume)
}

/// Notes that a guest has attached the volume, or with `is_attach` false that one has detached.
pub(crate) fn note_activity(state: &mut MetaState, volume: VolumeId, is_attach: bool) {
    if state.hold(volume).is_some() || state.any_volume(volume).is_none() {
        return;
    }
    let now = state.header().clock.wall_ms();
    let Activity { last_used_ms, attaches_ms } = state.features.backups.activities.entry(volume).or_default();
    *last_used_ms = now;
    if is_attach && attaches_ms.last().is_none_or(|last| last.abs_diff(now) >= ATTACH_MERGE_MS) {
        attaches_ms.push(now);
        attaches_ms.drain(..attaches_ms.len().saturating_sub(ATTACHES_KEPT));
    }
}

/// Restarts the age of a volume that enters service, so that no rule removes it before its guest has started.
pub(crate) fn restart_age(state: &mut MetaState, volume: VolumeId) {
    if state.any_volume(volume).is_some() {
        state.features.backups.activities.entry(volume).or_default().last_used_ms =
            state.header().clock.wall_ms();
    }
}

/// Removes the activity of an erased volume.
pub(super) fn forget_use(state: &mut MetaState, volume: VolumeId) {
    state.features.backups.activities.remove(&volume);
}
