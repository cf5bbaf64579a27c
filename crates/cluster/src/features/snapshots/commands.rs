//! Operations on existing snapshots: rename, protection, labels and deletion. `core/branches/seal/commands.rs`
//! creates snapshots.
//!
//! Deleting a snapshot removes its row and queues new retention lists (`core/branches/retention.rs`). The drives free
//! the space later; the command never waits for them.

use crate::core::commands::answer::AdminResponse;
use crate::core::commands::dispatch::Decision;
use crate::core::commands::validate::{check_labels, check_name};
use crate::core::sessions::in_use::Part;
use crate::core::tables::Key;
use crate::features::publications;
use crate::state::MetaState;
use proto::{BranchId, Generation, VolumeId};
use schema::event::EventKind;
use schema::refusal::{AdminRefusal, ObjectKind};
use std::collections::{BTreeMap, BTreeSet};

type SnapshotKey = (BranchId, Generation);

/// The maximum number of names listed in a refusal.
const NAMES_SHOWN_MAX: usize = 10;

/// Refuses a protection that has already ended. 0 stands for no protection.
pub(crate) fn check_protection(at: u64, until_ms: u64) -> Result<(), AdminRefusal> {
    if (1..=at).contains(&until_ms) {
        return Err(AdminRefusal::ProtectionInPast { until_ms, now_ms: at });
    }
    Ok(())
}

/// Deletes a snapshot. With `allow_clones`, their parent links keep its data until the last of them is gone.
pub(crate) fn apply_snapshot_delete(
    state: &mut MetaState,
    at: u64,
    key: SnapshotKey,
    name: &str,
    allow_clones: bool,
) -> Decision {
    let row = state.sealed_snapshot(key, name)?;
    let full_name = state.snapshot_name(key.0, key.1);
    if let Some(until_ms) = row.protected_until(at, state.uptime_ms()) {
        return Err(AdminRefusal::Protected { name: full_name, until_ms });
    }
    let volume = row.volume;
    state.check_inventory_complete(volume)?;
    let clones = state.clones_of(key);
    if !clones.is_empty() && !allow_clones {
        return Err(AdminRefusal::HasClones { name: full_name, clones });
    }
    state.check_unused(volume, Part::Snapshot(key))?;
    state.remove_snapshot(key.0, key.1);
    state.queue_retention_lists(key.0);
    state.views_changed(key.0);
    state.log_event(at, EventKind::SnapshotDeleted { name: full_name });
    state.erase_if_unreferenced(key.0);
    publications::finish_retirement(state, at, volume);
    Ok(AdminResponse::Done)
}

pub(crate) fn apply_snapshot_rename(
    state: &mut MetaState,
    at: u64,
    key: SnapshotKey,
    from: &str,
    to: &str,
) -> Decision {
    check_name(to)?;
    let volume = state.sealed_snapshot(key, from)?.volume;
    let old = state.snapshot_name(key.0, key.1);
    if state.index.snapshots.contains_key(&(volume, to.to_owned())) {
        let name = format!("{}@{to}", state.volumes[&volume].name);
        return Err(AdminRefusal::Exists { noun: ObjectKind::Snapshot, name });
    }
    state.index.snapshots.remove(&(volume, from.to_owned()));
    state.index.snapshots.insert((volume, to.to_owned()), key);
    to.clone_into(&mut state.snapshots.get_mut(&key).expect("looked up above").name);
    state.mark_dirty(Key::Snapshot(key.0, key.1));
    let new = state.snapshot_name(key.0, key.1);
    state.log_event(at, EventKind::SnapshotRenamed { from: old, to: new });
    Ok(AdminResponse::Done)
}

/// Sets the protection. Shortening a protection that is in force requires `force`.
pub(crate) fn apply_snapshot_protect(
    state: &mut MetaState,
    at: u64,
    key: SnapshotKey,
    name: &str,
    until_ms: u64,
    force: Option<&String>,
) -> Decision {
    check_protection(at, until_ms)?;
    let old = state.sealed_snapshot(key, name)?.protected_until(at, state.uptime_ms()).unwrap_or(0);
    let full_name = state.snapshot_name(key.0, key.1);
    let shorter = until_ms < old;
    if shorter && force.is_none() {
        return Err(AdminRefusal::ProtectionShortened { name: full_name, until_ms: old });
    }
    let until_uptime_ms = state.protection_uptime(at, until_ms);
    let row = state.snapshots.get_mut(&key).expect("looked up above");
    let at_least = if shorter { 0 } else { row.protect_until_uptime_ms };
    row.protect_until_ms = until_ms;
    row.protect_until_uptime_ms = until_uptime_ms.max(at_least);
    state.mark_dirty(Key::Snapshot(key.0, key.1));
    let forced = force.filter(|_| shorter).cloned();
    state.log_event(at, EventKind::SnapshotProtected { name: full_name, until_ms, forced });
    Ok(AdminResponse::Done)
}

pub(crate) fn apply_snapshot_label(
    state: &mut MetaState,
    key: SnapshotKey,
    name: &str,
    set: &BTreeMap<String, String>,
    remove: &BTreeSet<String>,
) -> Decision {
    let mut labels = state.sealed_snapshot(key, name)?.labels.clone();
    labels.retain(|k, _| !remove.contains(k));
    labels.extend(set.iter().map(|(k, v)| (k.clone(), v.clone())));
    check_labels(&labels)?;
    if state.snapshots[&key].labels != labels {
        state.snapshots.get_mut(&key).expect("looked up above").labels = labels;
        state.mark_dirty(Key::Snapshot(key.0, key.1));
    }
    Ok(AdminResponse::Done)
}

// Deleting a volume with snapshots.

/// Refuses the deletion of a volume that has a protected snapshot, or has clones or snapshots that the
/// flags do not allow.
pub(crate) fn check_snapshots_allow_delete(
    state: &MetaState,
    at: u64,
    volume: VolumeId,
    with_snapshots: bool,
    allow_clones: bool,
) -> Result<(), AdminRefusal> {
    let name = || state.volumes[&volume].name.clone();
    let mut all = state.snapshots_of(volume);
    if let Some((s, until_ms)) = all.find_map(|(_, s)| Some((s, s.protected_until(at, state.uptime_ms())?))) {
        let full_name = format!("{}@{}", name(), s.name);
        return Err(AdminRefusal::Protected { name: full_name, until_ms });
    }
    // This includes clones whose fork point has no snapshot.
    let clones = if allow_clones { vec![] } else { state.clones_of_volume(volume) };
    if !clones.is_empty() {
        return Err(AdminRefusal::HasClones { name: name(), clones });
    }
    let wanted = || state.snapshots_of(volume).filter(|(_, s)| !s.labels.contains_key(schema::marks::POLICY));
    let count = wanted().count() as u64;
    if count > 0 && !with_snapshots {
        let snapshots = wanted().take(NAMES_SHOWN_MAX).map(|(_, s)| s.name.clone()).collect();
        return Err(AdminRefusal::HasSnapshots { name: name(), count, snapshots });
    }
    Ok(())
}

/// Removes all snapshots of a branch that is being erased, and any seal in progress. The branch's sweep removes
/// their stored rows.
pub(crate) fn forget_snapshots(state: &mut MetaState, branch: BranchId) {
    let rows = state.snapshots.range((branch, Generation(0))..=(branch, Generation(u32::MAX)));
    for key in Vec::from_iter(rows.map(|(key, _)| *key)) {
        let row = state.snapshots.remove(&key).expect("listed above");
        state.index.remove_snapshot(key, &row);
        state.unswept_snapshots.insert(key, row);
    }
    state.branches.get_mut(&branch).expect("the caller looked it up").sealing = None;
    state.index.sealing.remove(&branch);
    state.mark_dirty(Key::Branch(branch));
}
