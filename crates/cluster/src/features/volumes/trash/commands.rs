//! The trash, from which deleted volumes can be restored with their snapshots and policies.
//!
//! A volume in the trash gives up its name, which another volume may take. It cannot be attached or cloned,
//! and its snapshots cannot be opened. Existing clones keep reading from it, and its replicas are healed as
//! usual.
//!
//! The leader purges the volume when its retention expires (`features/volumes/trash/mod.rs`), and an administrator can
//! do so earlier. A volume with clones is never purged. Neither deleting nor purging waits for any node.

use crate::core::branches::rows::{Trashed, Volume};
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::dispatch::Decision;
use crate::core::jobs::rows::JobState;
use crate::core::tables::Key;
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use proto::{BranchId, DriveId, LogIndex, VolumeId};
use schema::event::EventKind;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::v1;
use std::collections::{BTreeMap, BTreeSet};

impl MetaState {
    pub(crate) fn apply_volume_trash(
        &mut self,
        at: u64,
        id: VolumeId,
        force: Option<&String>,
        with_snapshots: bool,
        allow_clones: bool,
    ) -> Decision {
        let branch = self.check_delete(at, id, force, with_snapshots, allow_clones)?;
        Ok(self.move_to_trash(at, id, branch, force, self.settings.trash_ms))
    }

    /// Moves a volume that has passed [`MetaState::check_delete`] to the trash.
    pub(crate) fn move_to_trash(
        &mut self,
        at: u64,
        id: VolumeId,
        branch: BranchId,
        force: Option<&String>,
        retention_ms: u64,
    ) -> AdminResponse {
        self.end_job(at, branch, JobState::Aborted);
        if self.branches[&branch].guest().is_some() {
            self.end_session(branch);
        }
        let volume = self.volumes.remove(&id).expect("checked above");
        self.index.volume_names.remove(&volume.name);
        self.set_usage(id, None);
        self.mark_dirty(Key::Volume(id));
        self.mark_dirty(Key::Trash(id));
        let until_ms = at.saturating_add(retention_ms);
        let kind = EventKind::VolumeTrashed { name: volume.name.clone(), until_ms, forced: force.cloned() };
        let until_uptime_ms = self.uptime_ms().saturating_add(retention_ms);
        let trashed_index = self.applied();
        self.trash.insert(id, Trashed { volume, trashed_ms: at, trashed_index, until_ms, until_uptime_ms });
        self.record_change(Change::Branch(branch));
        self.label_changed(id, branch);
        self.log_event(at, kind);
        AdminResponse::Trashed { until_ms }
    }

    /// Restores a volume under `name`, which must be unused.
    pub(crate) fn apply_volume_restore(&mut self, at: u64, id: VolumeId, name: &str) -> Decision {
        self.check_volume_name(name)?;
        let row = self.trash.get(&id).ok_or_else(|| not_trashed(id.to_string()))?;
        if self.index.volume_names.contains_key(name) {
            return Err(AdminRefusal::RestoreNameTaken { name: name.to_owned(), volume: id });
        }
        let was = row.volume.name.clone();
        let branch = row.volume.branch;
        let mut volume = self.trash.remove(&id).expect("looked up above").volume;
        name.clone_into(&mut volume.name);
        self.volumes.insert(id, volume);
        self.index.volume_names.insert(name.to_owned(), id);
        self.mark_dirty(Key::Trash(id));
        self.mark_dirty(Key::Volume(id));
        self.record_change(Change::Branch(branch));
        self.label_changed(id, branch);
        self.catalog_restored(id);
        self.restart_age(id);
        self.log_event(at, EventKind::VolumeRestored { name: name.to_owned(), was });
        Ok(AdminResponse::VolumeCreated { volume: id })
    }

    /// Erases a volume from the trash. `early` means that an administrator asked for it, regardless of its
    /// retention.
    pub(crate) fn apply_volume_purge(&mut self, at: u64, id: VolumeId, early: bool) -> Decision {
        let row = self.trash.get(&id).ok_or_else(|| not_trashed(id.to_string()))?;
        let name = row.volume.name.clone();
        if !early && (row.until_uptime_ms > self.uptime_ms() || self.has_frozen(id)) {
            return Err(AdminRefusal::Changed { name });
        }
        self.check_inventory_complete(id)?;
        let clones = self.clones_of_volume(id);
        if !clones.is_empty() {
            return Err(AdminRefusal::TrashedHasClones { name, clones });
        }
        let branch = row.volume.branch;
        self.trash.remove(&id);
        self.mark_dirty(Key::Trash(id));
        self.erase_volume(at, id, branch, &name);
        self.log_event(at, EventKind::VolumeDeleted { name, forced: None });
        Ok(AdminResponse::Done)
    }

    /// Erases a volume from the trash in favour of a guest. Returns false if it may no longer be erased.
    pub(crate) fn apply_trash_evict(
        &mut self,
        at: u64,
        id: VolumeId,
        trashed: LogIndex,
        drive: DriveId,
    ) -> bool {
        if !self.evictable_trash(at, drive).contains(&(trashed, id)) {
            return false;
        }
        let Volume { name, branch, .. } = self.trash.remove(&id).expect("listed above").volume;
        self.mark_dirty(Key::Trash(id));
        self.erase_volume(at, id, branch, &name);
        let reason =
            format!("it was in the trash, and a guest needed its space on drive {}", self.whole_drive(drive));
        self.log_event(at, EventKind::VolumeDeleted { name, forced: Some(reason) });
        true
    }

    /// Returns the volumes in the trash that have replicas on the drive and may give way to a guest at the date `at`.
    /// Each has the log index of its deletion, and the oldest comes first.
    pub fn evictable_trash(&self, at: u64, drive: DriveId) -> BTreeSet<(LogIndex, VolumeId)> {
        let Some(stored) = self.branches_on(drive) else { return BTreeSet::new() };
        let may_go = |id: VolumeId| {
            self.branches_of(id).any(|branch| stored.contains_key(&branch)) && self.gives_way(at, id)
        };
        self.trash.iter().filter(|(id, _)| may_go(**id)).map(|(id, row)| (row.trashed_index, *id)).collect()
    }

    /// Returns whether a volume in the trash may be erased for a guest's write at the date `at`.
    pub fn gives_way(&self, at: u64, id: VolumeId) -> bool {
        self.settings.trash_gives_way
            && !self.is_paused()
            && !self.has_frozen(id)
            && self.check_inventory_complete(id).is_ok()
            && self.clones_of_volume(id).is_empty()
            && self.snapshots_of(id).all(|(_, s)| s.protected_until(at, self.uptime_ms()).is_none())
    }

    /// Erases the snapshots, policy bindings, unreferenced branches and key of the volume `name`, whose row has
    /// been removed.
    pub(crate) fn erase_volume(&mut self, at: u64, id: VolumeId, branch: BranchId, name: &str) {
        let key = self.key_of_volume(id);
        // A snapshot group is atomic, so the seals of the other members are aborted too.
        if let Some(seal) = self.branches[&branch].sealing {
            self.apply_seal_abort(at, branch, seal.generation);
        }
        self.forget_policies(id);
        self.forget_use(id);
        self.forget_grants(id);
        self.catalog_erased(id);
        self.forget_placement(at, id);
        self.set_usage(id, None);
        // Newest first, because a fork must be erased before its parent.
        let branches: Vec<BranchId> = self.branches_of(id).rev().collect();
        for b in &branches {
            self.forget_snapshots(*b);
            if self.frozen.remove(b).is_some() {
                self.mark_dirty(Key::Frozen(*b));
            }
        }
        self.remove_branch(branch);
        for b in branches {
            self.erase_if_unreferenced(b);
        }
        self.log_key_destroyed(at, key, name);
    }

    /// Returns the names of the other volumes that depend on this one.
    pub fn clones_of_volume(&self, id: VolumeId) -> Vec<String> {
        let found = self.branches_of(id).flat_map(|b| self.found_clones(b, None));
        let all: BTreeSet<String> =
            self.fork_points(id).flat_map(|key| self.clones_of(key)).chain(found).collect();
        all.into_iter().collect()
    }

    /// Looks up a volume, whether it is live or in the trash.
    pub fn any_volume(&self, id: VolumeId) -> Option<&Volume> {
        self.volumes.get(&id).or_else(|| self.trash.get(&id).map(|t| &t.volume))
    }

    /// Returns whether a volume that is not in the trash points at the branch.
    pub fn is_live(&self, branch: BranchId) -> bool {
        let volume = self.branches.get(&branch).and_then(|b| self.volumes.get(&b.volume));
        volume.is_some_and(|v| v.branch == branch)
    }

    /// Returns the volumes in the trash.
    pub fn trash(&self) -> &BTreeMap<VolumeId, Trashed> {
        &self.trash
    }

    /// Looks up a volume in the trash by name or by ID (`v12`). Among volumes with the same name, the most
    /// recently deleted one is chosen. `@v12` always denotes an ID.
    pub fn find_trashed(&self, word: &str) -> Result<VolumeId, AdminRefusal> {
        let of_id = |id: &str| self.trash.keys().copied().find(|v| v.to_string() == id);
        if let Some(id) = word.strip_prefix('@') {
            return of_id(id).ok_or_else(|| not_trashed(word.to_owned()));
        }
        let named = self.trash.iter().filter(|(_, t)| t.volume.name == word);
        let newest = named.max_by_key(|(_, t)| t.trashed_index).map(|(id, _)| *id);
        match (newest, of_id(word)) {
            (Some(named), Some(other)) if named != other => Err(AdminRefusal::AmbiguousTrashed {
                word: word.to_owned(),
                other: self.trash[&other].volume.name.clone(),
            }),
            (named, other) => named.or(other).ok_or_else(|| not_trashed(word.to_owned())),
        }
    }

    /// Lists the trash, most recently deleted first.
    pub fn trash_views(&self) -> Vec<v1::TrashedVolume> {
        let view = |(id, t): (&VolumeId, &Trashed)| {
            let row = &self.branches[&t.volume.branch];
            let snapshots = self.snapshot_count(*id);
            v1::TrashedVolume {
                id: id.0,
                name: t.volume.name.clone(),
                claim: self
                    .catalog_entry(*id)
                    .and_then(|entry| schema::claim::of(&entry.labels))
                    .unwrap_or_default(),
                size: row.geometry.size,
                snapshots: u32::try_from(snapshots).unwrap_or(u32::MAX),
                trashed_ms: t.trashed_ms,
                until_ms: self.header.clock.date_of(t.until_uptime_ms, t.until_ms),
                clones: self.clones_of_volume(*id),
            }
        };
        let mut all: Vec<v1::TrashedVolume> = self.trash.iter().map(view).collect();
        all.sort_by_key(|t| std::cmp::Reverse(self.trash[&VolumeId(t.id)].trashed_index));
        all
    }
}

fn not_trashed(name: String) -> AdminRefusal {
    AdminRefusal::NotFound { noun: ObjectKind::Trashed, name }
}
