//! Lets a container orchestrator delete volumes, snapshots and clones in any order.
//!
//! A volume that is deleted while it has manual snapshots is *retired*: it stays under another name, so that the
//! snapshots remain usable, and goes to the trash with the last of them. `features/publications/` has the row that
//! marks such a volume, and refuses to publish it.

use super::Leader;
use super::calls::require_erase_if_safety;
use super::commands::apply_snapshot_delete;
use super::policy::commands::forget_policies;
use crate::core::calls::call::{Call, Reply, Result};
use crate::core::calls::finish;
use crate::core::calls::lookup::find_volume;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::sessions::in_use::Part;
use crate::features::publications::{self, retired_name};
use crate::features::{projects, volumes};
use crate::registry::{Context, Registry};
use crate::state::MetaState;
use crate::stored::{SnapshotRelease, VolumeRename, VolumeRetire};
use proto::VolumeId;
use proto::limits::NAME_MAX;
use schema::properties::{Property, Value};
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::{rpc, v1};

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.command::<VolumeRetire>();
    registry.command::<SnapshotRelease>();
    registry.change(rpc::RetireVolume, retire, finish::done);
    registry.change(rpc::ReleaseSnapshot, release_snapshot, finish::done);
}

fn retire(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::RetireVolumeRequest,
) -> Result<Reply<v1::Done>> {
    let volume = find_volume(cx.state, &request.name)?;
    if let Some(until) = cx.core.wait_for_guests(cx.state, call, &[volume], Part::Whole) {
        return Ok(Reply::Wait(until));
    }
    Ok(Reply::propose(VolumeRetire { volume }))
}

fn release_snapshot(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::ReleaseSnapshotRequest,
) -> Result<Reply<v1::Done>> {
    require_erase_if_safety(cx.state, call, &request.volume, &request.snapshot)?;
    let volume = find_volume(cx.state, &request.volume)?;
    if let Some((key, _)) = cx.state.snapshot_named(volume, &request.snapshot)
        && let Some(until) = cx.core.wait_for_guests(cx.state, call, &[volume], Part::Snapshot(key))
    {
        return Ok(Reply::Wait(until));
    }
    Ok(Reply::propose(SnapshotRelease { volume, name: request.snapshot }))
}

impl Apply for SnapshotRelease {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Never(self.volume)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let full_name = format!("{}@{}", state.live_name(self.volume)?, self.name);
        let Some((key, _)) = state.snapshot_named(self.volume, &self.name) else {
            return Err(AdminRefusal::NotFound { noun: ObjectKind::Snapshot, name: full_name });
        };
        apply_snapshot_delete(state, at, key, &self.name, true)?;
        Ok(AdminResponse::Done)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }
}

impl Apply for VolumeRetire {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::BetweenJobs(self.volume)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let volume = self.volume;
        let name = state.live_name(volume)?;
        state.check_unused_by_features(volume)?;
        if !has_manual_snapshots(state, volume) {
            trash_retired(state, at, volume)?;
            return Ok(AdminResponse::Done);
        }
        if retired_name(state, volume).is_some() {
            return Ok(AdminResponse::Done);
        }
        let suffix = format!(".deleted-{volume}");
        let (project, own) = name.split_at(name.find('/').map_or(0, |slash| slash + 1));
        // A project's name must stay whole. If it leaves no room, the rename refuses the result as too long.
        let kept = NAME_MAX.saturating_sub(project.len() + suffix.len()).max(1);
        let to = format!("{project}{}{suffix}", &own[..own.len().min(kept)]);
        VolumeRename { volume, from: name.clone(), to: to.clone() }.apply(state, at)?;
        forget_policies(state, volume);
        publications::mark_retired(state, at, volume, name, to);
        Ok(AdminResponse::Done)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }
}

/// Even with `claim_trash=off`, the volume passes through the trash, which keeps it for as long as it has clones.
fn trash_retired(state: &mut MetaState, at: u64, volume: VolumeId) -> Result<()> {
    let branch = volumes::check_delete(state, at, volume, None, true, true)?;
    let choice =
        projects::catalog_entry(state, volume).and_then(|entry| entry.local.get(&Property::ClaimTrash));
    let retention_ms = if choice == Some(&Value::switch(false)) { 0 } else { state.settings().trash_ms };
    volumes::move_to_trash(state, at, volume, branch, None, retention_ms);
    Ok(())
}

fn has_manual_snapshots(state: &MetaState, volume: VolumeId) -> bool {
    let has_cold = state.backups().cold_snapshots(volume).is_none_or(|cold| !cold.is_empty());
    has_cold || state.snapshots_of(volume).any(|(_, snapshot)| snapshot.purpose().is_permanent())
}

/// Moves a retired volume to the trash if it has lost its last snapshot.
pub(super) fn finish_retirement(state: &mut MetaState, at: u64, volume: VolumeId) {
    if retired_name(state, volume).is_some() && !has_manual_snapshots(state, volume) {
        // A reader only postpones this. If an administrator has attached the volume, or has protected a snapshot of
        // its former policy, the volume stays until that administrator deletes it.
        let _ = trash_retired(state, at, volume);
    }
}
