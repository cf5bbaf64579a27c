//! Operations on existing snapshots: lookup, rename, protection, labels and deletion. `core/branches/seal/commands.rs`
//! creates snapshots.
//!
//! Deleting a snapshot removes its row and queues new retention lists (`core/branches/retention.rs`). The drives free
//! the space later; the command never waits for them.

use crate::core::branches::rows::{Snapshot, SnapshotState};
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::dispatch::Decision;
use crate::core::commands::validate::{check_labels, check_name};
use crate::core::sessions::in_use::Part;
use crate::core::tables::Key;
use crate::state::MetaState;
use proto::control::{MetaRefusal, MetaResponse, SnapshotInfo};
use proto::work::{Unit, ViewMap};
use proto::{BranchId, Generation, Geometry, Level, VolumeId};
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

impl MetaState {
    /// Returns the snapshot if it is visible, sealed, and still has the expected name.
    pub(crate) fn sealed_snapshot(&self, key: SnapshotKey, name: &str) -> Result<&Snapshot, AdminRefusal> {
        let not_found = || AdminRefusal::NotFound { noun: ObjectKind::Snapshot, name: name.to_owned() };
        let live = |s: &&Snapshot| !s.hidden && self.volumes.contains_key(&s.volume);
        let row = self.snapshots.get(&key).filter(live).ok_or_else(not_found)?;
        let full_name = self.snapshot_name(key.0, key.1);
        if row.name != name {
            return Err(AdminRefusal::SnapshotChanged { name: full_name });
        }
        if row.state == SnapshotState::Sealing {
            return Err(AdminRefusal::NotSealed { name: full_name });
        }
        Ok(row)
    }

    /// Deletes a snapshot. With `allow_clones`, their parent links keep its data until the last of them is gone.
    pub(crate) fn apply_snapshot_delete(
        &mut self,
        at: u64,
        key: SnapshotKey,
        name: &str,
        allow_clones: bool,
    ) -> Decision {
        let row = self.sealed_snapshot(key, name)?;
        let full_name = self.snapshot_name(key.0, key.1);
        if let Some(until_ms) = row.protected_until(at, self.uptime_ms()) {
            return Err(AdminRefusal::Protected { name: full_name, until_ms });
        }
        let volume = row.volume;
        self.check_inventory_complete(volume)?;
        let clones = self.clones_of(key);
        if !clones.is_empty() && !allow_clones {
            return Err(AdminRefusal::HasClones { name: full_name, clones });
        }
        self.check_unused(volume, Part::Snapshot(key))?;
        self.remove_snapshot(key.0, key.1);
        self.queue_retention_lists(key.0);
        self.views_changed(key.0);
        self.log_event(at, EventKind::SnapshotDeleted { name: full_name });
        self.erase_if_unreferenced(key.0);
        self.finish_retirement(at, volume);
        Ok(AdminResponse::Done)
    }

    pub(crate) fn apply_snapshot_rename(
        &mut self,
        at: u64,
        key: SnapshotKey,
        from: &str,
        to: &str,
    ) -> Decision {
        check_name(to)?;
        let volume = self.sealed_snapshot(key, from)?.volume;
        let old = self.snapshot_name(key.0, key.1);
        if self.index.snapshots.contains_key(&(volume, to.to_owned())) {
            let name = format!("{}@{to}", self.volumes[&volume].name);
            return Err(AdminRefusal::Exists { noun: ObjectKind::Snapshot, name });
        }
        self.index.snapshots.remove(&(volume, from.to_owned()));
        self.index.snapshots.insert((volume, to.to_owned()), key);
        to.clone_into(&mut self.snapshots.get_mut(&key).expect("looked up above").name);
        self.mark_dirty(Key::Snapshot(key.0, key.1));
        let new = self.snapshot_name(key.0, key.1);
        self.log_event(at, EventKind::SnapshotRenamed { from: old, to: new });
        Ok(AdminResponse::Done)
    }

    /// Sets the protection. Shortening a protection that is in force requires `force`.
    pub(crate) fn apply_snapshot_protect(
        &mut self,
        at: u64,
        key: SnapshotKey,
        name: &str,
        until_ms: u64,
        force: Option<&String>,
    ) -> Decision {
        check_protection(at, until_ms)?;
        let old = self.sealed_snapshot(key, name)?.protected_until(at, self.uptime_ms()).unwrap_or(0);
        let full_name = self.snapshot_name(key.0, key.1);
        let shorter = until_ms < old;
        if shorter && force.is_none() {
            return Err(AdminRefusal::ProtectionShortened { name: full_name, until_ms: old });
        }
        let until_uptime_ms = self.protection_uptime(at, until_ms);
        let row = self.snapshots.get_mut(&key).expect("looked up above");
        let at_least = if shorter { 0 } else { row.protect_until_uptime_ms };
        row.protect_until_ms = until_ms;
        row.protect_until_uptime_ms = until_uptime_ms.max(at_least);
        self.mark_dirty(Key::Snapshot(key.0, key.1));
        let forced = force.filter(|_| shorter).cloned();
        self.log_event(at, EventKind::SnapshotProtected { name: full_name, until_ms, forced });
        Ok(AdminResponse::Done)
    }

    /// Returns the uptime at which a protection until the date `until_ms` ends, or 0 for no protection.
    pub(crate) fn protection_uptime(&self, at: u64, until_ms: u64) -> u64 {
        until_ms.checked_sub(at).map_or(0, |left| self.uptime_ms().saturating_add(left))
    }

    pub(crate) fn apply_snapshot_label(
        &mut self,
        key: SnapshotKey,
        name: &str,
        set: &BTreeMap<String, String>,
        remove: &BTreeSet<String>,
    ) -> Decision {
        let mut labels = self.sealed_snapshot(key, name)?.labels.clone();
        labels.retain(|k, _| !remove.contains(k));
        labels.extend(set.iter().map(|(k, v)| (k.clone(), v.clone())));
        check_labels(&labels)?;
        if self.snapshots[&key].labels != labels {
            self.snapshots.get_mut(&key).expect("looked up above").labels = labels;
            self.mark_dirty(Key::Snapshot(key.0, key.1));
        }
        Ok(AdminResponse::Done)
    }

    // Deleting a volume with snapshots.

    /// Refuses the deletion of a volume that has a protected snapshot, or has clones or snapshots that the
    /// flags do not allow.
    pub(crate) fn check_snapshots_allow_delete(
        &self,
        at: u64,
        volume: VolumeId,
        with_snapshots: bool,
        allow_clones: bool,
    ) -> Result<(), AdminRefusal> {
        let name = || self.volumes[&volume].name.clone();
        let mut all = self.snapshots_of(volume);
        if let Some((s, until_ms)) =
            all.find_map(|(_, s)| Some((s, s.protected_until(at, self.uptime_ms())?)))
        {
            let full_name = format!("{}@{}", name(), s.name);
            return Err(AdminRefusal::Protected { name: full_name, until_ms });
        }
        // This includes clones whose fork point has no snapshot.
        let clones = if allow_clones { vec![] } else { self.clones_of_volume(volume) };
        if !clones.is_empty() {
            return Err(AdminRefusal::HasClones { name: name(), clones });
        }
        let wanted =
            || self.snapshots_of(volume).filter(|(_, s)| !s.labels.contains_key(schema::marks::POLICY));
        let count = wanted().count() as u64;
        if count > 0 && !with_snapshots {
            let snapshots = wanted().take(NAMES_SHOWN_MAX).map(|(_, s)| s.name.clone()).collect();
            return Err(AdminRefusal::HasSnapshots { name: name(), count, snapshots });
        }
        Ok(())
    }

    /// Removes all snapshots of a branch that is being erased, and any seal in progress. The branch's sweep removes
    /// their stored rows.
    pub(crate) fn forget_snapshots(&mut self, branch: BranchId) {
        let rows = self.snapshots.range((branch, Generation(0))..=(branch, Generation(u32::MAX)));
        for key in Vec::from_iter(rows.map(|(key, _)| *key)) {
            let row = self.snapshots.remove(&key).expect("listed above");
            self.index.remove_snapshot(key, &row);
            self.unswept_snapshots.insert(key, row);
        }
        self.branches.get_mut(&branch).expect("the caller looked it up").sealing = None;
        self.index.sealing.remove(&branch);
        self.mark_dirty(Key::Branch(branch));
    }

    pub(crate) fn remove_snapshot(&mut self, branch: BranchId, generation: Generation) {
        if let Some(s) = self.snapshots.remove(&(branch, generation)) {
            self.index.remove_snapshot((branch, generation), &s);
            self.mark_dirty(Key::Snapshot(branch, generation));
        }
    }

    /// Returns the names of the other volumes that are cloned from this generation.
    ///
    /// A volume that was rolled back to its own snapshot is not listed. Its parent link retains the
    /// generation, so the snapshot may be deleted.
    pub fn clones_of(&self, key: SnapshotKey) -> Vec<String> {
        let own = self.branches.get(&key.0).map(|b| b.volume);
        let forks = self.index.forks.get(&key).into_iter().flatten();
        let others = forks.filter(|b| self.branches.get(b).map(|b| b.volume) != own);
        let known = others.map(|b| self.branch_name(*b));
        known.chain(self.found_clones(key.0, Some(key.1))).collect()
    }

    // Read-only accessors.

    /// Returns all snapshots, including hidden ones and those being sealed.
    pub fn snapshots(&self) -> &ViewMap<(BranchId, Generation), Snapshot> {
        &self.snapshots
    }

    /// Returns the visible snapshots of a volume, oldest first.
    pub fn snapshots_of(&self, volume: VolumeId) -> impl Iterator<Item = (SnapshotKey, &Snapshot)> {
        let keys = self.branches_of(volume).flat_map(|branch| {
            let visible = self.index.by_branch.get(&branch).into_iter().flat_map(|sets| &sets.visible);
            visible.map(move |generation| (branch, *generation))
        });
        keys.inspect(|_| Unit::View.count(1)).map(|key| (key, &self.snapshots[&key]))
    }

    /// Returns the number of visible snapshots of a volume.
    pub(crate) fn snapshot_count(&self, volume: VolumeId) -> usize {
        let sets = self.branches_of(volume).filter_map(|branch| self.index.by_branch.get(&branch));
        sets.map(|sets| sets.visible.len()).sum()
    }

    /// Looks up a snapshot of a volume by name. Hidden snapshots are found too.
    pub fn snapshot_named(&self, volume: VolumeId, name: &str) -> Option<(SnapshotKey, &Snapshot)> {
        let key = *self.index.snapshots.get(&(volume, name.to_owned()))?;
        Some((key, &self.snapshots[&key]))
    }

    /// Returns `volume@snapshot`, or `branch@generation` if there is no such snapshot.
    pub fn snapshot_name(&self, branch: BranchId, generation: Generation) -> String {
        let Some(s) = self.snapshots.get(&(branch, generation)) else {
            return format!("{branch}@{generation}");
        };
        let volume = self.any_volume(s.volume).map_or_else(|| s.volume.to_string(), |v| v.name.clone());
        format!("{volume}@{}", s.name)
    }

    /// Returns `volume@snapshot`, or only the volume's name if the generation has no visible snapshot.
    pub fn point_name(&self, branch: BranchId, generation: Generation) -> String {
        match self.snapshots.get(&(branch, generation)) {
            Some(s) if !s.is_fork_point() => self.snapshot_name(branch, generation),
            _ => self.branch_name(branch),
        }
    }

    /// Returns the geometry and the chain of levels that a node needs to read a snapshot.
    /// If the names denote no snapshot, the one with this `view` is returned, whatever its name is by now.
    pub fn find_snapshot(
        &self,
        volume: &str,
        snapshot: &str,
        view: Option<(BranchId, Generation)>,
    ) -> MetaResponse {
        let by_name = self.find_named_snapshot(volume, snapshot);
        if !matches!(by_name, MetaResponse::Snapshot(_))
            && let Some(row) = view.and_then(|key| self.snapshots.get(&key))
            && let Some(owner) = self.volumes.get(&row.volume)
        {
            return self.find_named_snapshot(&owner.name, &row.name);
        }
        by_name
    }

    fn find_named_snapshot(&self, volume: &str, snapshot: &str) -> MetaResponse {
        let Some((id, _)) = self.volume_named(volume) else {
            return MetaResponse::Refused(MetaRefusal::NoSuchVolume);
        };
        if self.is_frozen(self.volumes[&id].branch) {
            return MetaResponse::Refused(MetaRefusal::Frozen);
        }
        let readable = |s: &Snapshot| s.state == SnapshotState::Sealed && !s.hidden;
        let found = self.snapshot_named(id, snapshot).filter(|(_, s)| readable(s));
        let Some(((branch, generation), s)) = found else {
            return MetaResponse::Refused(MetaRefusal::NoSuchSnapshot);
        };
        let chunk_shift = self.branches[&branch].geometry.chunk_shift;
        MetaResponse::Snapshot(Box::new(SnapshotInfo {
            volume: id,
            geometry: Geometry { size: s.size, chunk_shift },
            levels: [Level { branch, generation, size: s.size }]
                .into_iter()
                .chain(self.levels_below(branch))
                .collect(),
            keys: self.keys_to_read(branch),
            id: s.id,
        }))
    }
}
