//! The record of the contents that a storage host may mount.
//!
//! A crafted file system could attack the kernel of the host that mounts it. Contents are therefore *trusted* only if
//! nothing but the server of a share has written them since they were empty, or since an administrator of the cluster
//! has confirmed them. Each branch records the generation from which that holds. The record is written when the branch
//! gets its contents, because rollbacks and consolidations later rewrite the links between branches.
//!
//! | Event | Record |
//! | --- | --- |
//! | A share is created or confirmed, or exists when the level rises | Begins with the head |
//! | A clone, a rollback or a restore gives a branch the contents of a trusted view | Begins with the head |
//! | Anything but a share's server or the cold tier opens or changes the branch | Ends, for all its generations |
//!
//! [`needs_server`](super::needs_server) asks [`may_mount`], so no way of changing a share's contents needs its own
//! check. Level 14 cannot store the record, and the leader refuses such changes there.

use super::{is_share, share};
use crate::core::hooks::Fact;
use crate::state::MetaState;
use crate::stored::TrustedContents;
use errors::{ErrorCode, Failure};
use proto::compat::FeatureLevel;
use proto::{BranchId, Generation, VolumeId};
use schema::refusal::AdminRefusal;
use schema::rows::CatalogEntry;
use schema::v1::HoldKind;
use std::collections::BTreeSet;

/// Why a host does not mount a share or a volume.
pub(super) const UNTRUSTED: &str = "no record shows that only the server of a share has written its contents";

/// Returns whether the cluster's feature level has the record.
pub(super) fn is_recorded(state: &MetaState) -> bool {
    state.level() >= FeatureLevel::V0_4
}

fn is_view_trusted(state: &MetaState, (branch, generation): (BranchId, Generation)) -> bool {
    state.features.shares.trusted.get(&branch).is_some_and(|row| row.since <= generation)
}

/// Returns whether the present contents of a volume, which may be in the trash, have the record.
pub(super) fn is_trusted(state: &MetaState, volume: VolumeId) -> bool {
    state.any_volume(volume).is_some_and(|row| state.features.shares.trusted.contains_key(&row.branch))
}

/// Returns whether a host may mount the volume of a share.
pub(super) fn may_mount(state: &MetaState, volume: VolumeId) -> bool {
    !is_recorded(state) || is_trusted(state, volume)
}

/// Returns the remedy for a share that no host may mount.
pub(super) fn advice(name: &str) -> String {
    format!(
        "if an administrator of the cluster trusts its file system, run `blockctl share start {name} --trust`"
    )
}

/// Returns a warning if the volume is a share that no host may mount.
pub(crate) fn mount_warning(state: &MetaState, volume: VolumeId) -> Option<String> {
    if !is_share(state, volume) || may_mount(state, volume) {
        return None;
    }
    let name = &state.any_volume(volume)?.name;
    Some(format!("Share {name} will not be served, because {UNTRUSTED}; {}", advice(name)))
}

/// Records that the present contents of an unused volume are trusted. Its earlier snapshots do not become so.
pub(super) fn trust(state: &mut MetaState, volume: VolumeId) {
    if let Some(branch) = state.any_volume(volume).map(|row| row.branch) {
        trust_head(state, branch);
    }
}

fn trust_head(state: &mut MetaState, branch: BranchId) {
    if is_recorded(state) && !state.features.shares.trusted.contains_key(&branch) {
        let row = &state.branches()[&branch];
        let record = TrustedContents { volume: row.volume, since: row.generation };
        state.features.shares.trusted.insert(branch, record);
    }
}

/// Passes the record of a backup's snapshot to the volume that was restored from it, and that no guest has opened yet.
/// `source` is the volume of this cluster from which the backup was made.
pub(crate) fn note_restored(
    state: &mut MetaState,
    volume: VolumeId,
    source: VolumeId,
    backup: &CatalogEntry,
) {
    let Some(position) = backup.position else { return };
    let branch = BranchId(position.branch);
    let is_of_source = state.features.shares.trusted.get(&branch).is_some_and(|row| row.volume == source);
    if is_of_source && is_view_trusted(state, (branch, Generation(position.generation))) {
        trust(state, volume);
    }
}

/// Refuses to give a share other contents while the feature level cannot record whether a host may mount them.
pub(crate) fn check_may_rewrite(state: &MetaState, volume: VolumeId) -> Result<(), AdminRefusal> {
    if is_recorded(state) || !is_share(state, volume) {
        return Ok(());
    }
    let name = state.any_volume(volume).map_or("", |row| &row.name);
    let message = format!("Cannot replace the contents of share {name} before the upgrade is finished");
    let failure = Failure::new(ErrorCode::FEATURE_LEVEL_TOO_LOW, message)
        .cause(format!("feature level {} does not record which contents a host may mount", state.level()));
    Err(failure.fix("finish the upgrade, or restore a copy and share that with --existing").into())
}

/// Keeps the record true.
pub(super) fn follow(state: &mut MetaState, fact: Fact) {
    match fact {
        Fact::LevelRaised { from, .. } if from < FeatureLevel::V0_4 => trust_existing_shares(state),
        Fact::BranchAdded(branch) if has_trusted_source(state, branch) => trust_head(state, branch),
        Fact::GuestAttached(branch) if !admits_only_trusted_writers(state, branch) => distrust(state, branch),
        // A shrink changes the contents without a guest. A share cannot shrink, and fences its servers in this way.
        Fact::GuestsInvalidated(branch) if !is_share(state, state.branches()[&branch].volume) => {
            distrust(state, branch);
        }
        Fact::HoldPlaced { volume, kind: HoldKind::Cold, .. } => check_cold_snapshots(state, volume),
        Fact::MetadataRestored => distrust_plain_volumes(state),
        Fact::VolumeErased(_) => forget_unneeded(state),
        _ => {}
    }
}

fn distrust(state: &mut MetaState, branch: BranchId) {
    state.features.shares.trusted.remove(&branch);
}

/// Lets the shares of level 14 keep serving. A held one is not served, and its holder may be writing anything.
fn trust_existing_shares(state: &mut MetaState) {
    for volume in Vec::from_iter(state.features.shares.shares.keys().copied()) {
        if state.hold(volume).is_none() {
            trust(state, volume);
        }
    }
}

/// Returns whether a new branch begins with trusted contents. Only now is its parent known to equal it.
fn has_trusted_source(state: &MetaState, branch: BranchId) -> bool {
    let row = &state.branches()[&branch];
    let Some(parent) = row.parent else { return false };
    let source = state.branches()[&parent.branch].volume;
    // The record of a volume that is not a share also says that it has a file system.
    let lacks_file_system = source != row.volume && share(state, source).is_some_and(|row| !row.is_formatted);
    !lacks_file_system && is_view_trusted(state, (parent.branch, parent.generation))
}

/// Returns whether a guest of the branch can only be a share's server, or the cold tier with the share's own data.
fn admits_only_trusted_writers(state: &MetaState, branch: BranchId) -> bool {
    let volume = state.branches()[&branch].volume;
    is_share(state, volume) && state.hold(volume).is_none_or(|hold| hold.kind() == HoldKind::Cold)
}

/// A recall writes each snapshot into the head and seals it again, which would give an untrusted one the head's record.
fn check_cold_snapshots(state: &mut MetaState, volume: VolumeId) {
    let Some(branch) = state.any_volume(volume).map(|row| row.branch) else { return };
    if is_trusted(state, volume) && !state.snapshots_of(volume).all(|(view, _)| is_view_trusted(state, view))
    {
        distrust(state, branch);
    }
}

/// Guests may have opened any volume but a share since the metadata was backed up.
fn distrust_plain_volumes(state: &mut MetaState) {
    let is_plain = |volume| state.any_volume(volume).is_some() && !is_share(state, volume);
    let rows = state.features.shares.trusted.iter().filter(|(_, row)| is_plain(row.volume));
    for branch in Vec::from_iter(rows.map(|(branch, _)| *branch)) {
        distrust(state, branch);
    }
}

/// Removes the records of erased volumes, unless a share has replaced them and can still return to their backups.
fn forget_unneeded(state: &mut MetaState) {
    let tables = &state.features.shares;
    let replaced = BTreeSet::from_iter(tables.shares.values().flat_map(|row| &row.predecessors));
    let is_needed = |volume| state.any_volume(volume).is_some() || replaced.contains(&volume);
    let rows = tables.trusted.iter().filter(|(_, row)| !is_needed(row.volume));
    for branch in Vec::from_iter(rows.map(|(branch, _)| *branch)) {
        distrust(state, branch);
    }
}
