//! The operations through which features add, rename, resize and remove volumes.
//!
//! A volume is a name that points at a *branch*, which holds the data. A rollback points it at a new branch, and the
//! old one stays while a snapshot or a clone reads it. A deleted volume may first go to the *trash*, where it keeps its
//! data but gives up its name. The other volumes are *live*.
//!
//! The operations keep the rows, the index of names and the labels on the drives consistent. A *label* is a drive's
//! record of a volume's name, from which lost metadata can be rebuilt. The calling command checks its rules beforehand,
//! above all that the volume is not in use, and logs the event.

use crate::core::hooks::Fact;
use crate::core::placement::new_chunks::Plan;
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use crate::stored::{Class, Phase, Trashed, Volume};
use proto::{BranchId, Generation, Geometry, Level, VolumeId};
use schema::refusal::AdminRefusal;
use schema::v1::JobState;

impl MetaState {
    /// Adds a volume under a name that is free, together with its first branch.
    pub(crate) fn add_volume(
        &mut self,
        at: u64,
        name: &str,
        geometry: Geometry,
        class: Class,
        parent: Option<Level>,
        plan: &Plan,
    ) -> (VolumeId, BranchId) {
        self.header.last_volume += 1;
        let id = VolumeId(self.header.last_volume);
        let branch = self.add_branch(at, id, geometry, class, parent, plan);
        self.insert_volume(id, Volume { name: name.into(), branch, created_ms: at });
        (id, branch)
    }

    fn insert_volume(&mut self, id: VolumeId, volume: Volume) {
        let owner = self.index.volume_names.insert(volume.name.clone(), id);
        assert!(owner.is_none(), "the caller has checked that the name is free");
        self.volumes.insert(id, volume);
        self.announce(Fact::VolumeChanged(id));
    }

    /// Removes the row of a volume, whether it is live or in the trash. Its branches remain.
    pub(crate) fn remove_volume(&mut self, id: VolumeId) -> Volume {
        if let Some(volume) = self.volumes.remove(&id) {
            self.index.volume_names.remove(&volume.name);
            self.announce(Fact::VolumeChanged(id));
            return volume;
        }
        self.trash.remove(&id).expect("the caller looked it up").volume
    }

    /// Gives a live volume a name that is free.
    pub(crate) fn rename_volume(&mut self, id: VolumeId, name: &str) {
        let branch = self.volumes[&id].branch;
        let volume = self.remove_volume(id);
        self.insert_volume(id, Volume { name: name.into(), ..volume });
        self.label_changed(id, branch);
    }

    /// Moves a live volume without a guest to the trash, and returns the date at which its retention ends.
    pub(crate) fn trash_volume(&mut self, at: u64, id: VolumeId, retention_ms: u64) -> u64 {
        let branch = self.volumes[&id].branch;
        let volume = self.remove_volume(id);
        self.forget_usage(id);
        // The end is also recorded as an uptime, so that a jump of the wall clock cannot purge the volume early.
        let until_ms = at.saturating_add(retention_ms);
        let until_uptime_ms = self.uptime_ms().saturating_add(retention_ms);
        let trashed_index = self.applied();
        self.trash.insert(id, Trashed { volume, trashed_ms: at, trashed_index, until_ms, until_uptime_ms });
        self.record_change(Change::Branch(branch));
        self.label_changed(id, branch);
        until_ms
    }

    /// Takes a volume out of the trash, under a name that is free.
    pub(crate) fn undelete_volume(&mut self, id: VolumeId, name: &str) {
        let volume = self.trash.remove(&id).expect("the caller looked it up").volume;
        let branch = volume.branch;
        self.insert_volume(id, Volume { name: name.into(), ..volume });
        self.record_change(Change::Branch(branch));
        self.label_changed(id, branch);
    }

    /// Undoes [`MetaState::undelete_volume`] within the same command. `row` is the one that the trash had.
    pub(crate) fn return_to_trash(&mut self, id: VolumeId, row: Trashed) {
        let branch = self.remove_volume(id).branch;
        self.trash.insert(id, row);
        self.label_changed(id, branch);
    }

    /// Removes the rows that belong to a removed volume, except for its snapshots and branches.
    pub(crate) fn forget_volume(&mut self, at: u64, id: VolumeId) {
        self.forget_runs(id);
        self.holds.remove(&id);
        self.announce(Fact::VolumeErased(id));
        self.forget_placement(at, id);
        self.forget_usage(id);
    }

    /// Erases the snapshots and branches of a removed volume. `head` is the branch that it pointed at.
    pub(crate) fn erase_branches(&mut self, id: VolumeId, head: BranchId) {
        // Newest first, because a fork must be erased before its parent.
        let branches = Vec::from_iter(self.branches_of(id).rev());

        // Snapshots and an unfinished recovery would keep the branches alive.
        for branch in &branches {
            self.forget_snapshots(*branch);
            self.frozen.remove(branch);
        }

        self.remove_branch(head);
        for branch in branches {
            self.erase_if_unreferenced(branch);
        }
    }

    /// Points a live volume at the branch `new`. No guest writes the previous branch again, and its last head is not
    /// retained.
    pub(crate) fn replace_branch(&mut self, at: u64, id: VolumeId, new: BranchId) {
        let volume = self.volumes.get_mut(&id).expect("the caller looked it up");
        let old = std::mem::replace(&mut volume.branch, new);
        self.set_compression(id, self.branches[&old].compression());

        self.end_job(at, old, JobState::Aborted);
        self.end_session(old);
        self.set_assigned(old, None);

        // The last head becomes an older generation without a snapshot, so the drives will free it.
        let row = self.branches.get_mut(&old).expect("every volume has a branch");
        row.generation = Generation(row.generation.0 + 1);
        if row.is_cleanly_detached() {
            row.unsealed = row.generation;
        } else {
            // Replicas may differ in the last head until a maintenance session has closed the branch cleanly.
            self.index.unclosed.insert(old);
        }

        self.queue_retention_lists(old);
        self.views_changed(old);
        self.erase_if_unreferenced(old);
    }

    /// Raises the size of a branch to `size` bytes. `plan` places the chunks that the branch lacks for that size.
    pub(crate) fn grow_branch(&mut self, at: u64, branch: BranchId, size: u64, plan: &Plan) {
        let row = self.branches.get_mut(&branch).expect("the caller looked it up");
        row.geometry.size = size;
        if plan.chunks.is_empty() {
            // A session stores the size too, but only the index of a list reveals a rollback of the metadata.
            self.queue_retention_lists(branch);
        } else {
            row.set_phase(Phase::Growing);
            row.placement += 1;
            self.append_chunks(at, branch, plan);
        }
        self.record_change(Change::Resized(branch));
    }

    /// Lowers the size of a branch from `from` to `to` bytes, and ends its shrink job.
    pub(crate) fn shrink_branch(&mut self, at: u64, branch: BranchId, from: u64, to: u64) {
        let row = self.branches.get_mut(&branch).expect("the caller looked it up");
        assert_eq!(row.geometry.size, from, "the size cannot change while a shrink job runs");
        row.geometry.size = to;
        // A guest that was cut off from its session must not return to a disk that lacks its data.
        self.invalidate_earlier_guests(branch);
        self.end_job(at, branch, JobState::Done);
        self.record_change(Change::Resized(branch));
    }

    /// Checks the items of a command in turn, and leaves the state unchanged. Each check returns a branch and the size
    /// in bytes that its item would give it. The later checks see that size.
    pub(crate) fn check_with_sizes<T>(
        &mut self,
        items: &[T],
        mut check: impl FnMut(&MetaState, &T) -> Result<(BranchId, u64), AdminRefusal>,
    ) -> Result<(), AdminRefusal> {
        let mut actual_sizes = Vec::new();
        let mut checked = Ok(());
        for item in items {
            match check(self, item) {
                Ok((branch, size)) => {
                    let row = self.branches.get_mut(&branch).expect("the check looked it up");
                    actual_sizes.push((branch, row.geometry.size));
                    row.geometry.size = size;
                }
                Err(refusal) => {
                    checked = Err(refusal);
                    break;
                }
            }
        }

        // In reverse, because several items may name the same branch.
        for (branch, size) in actual_sizes.into_iter().rev() {
            self.branches.get_mut(&branch).expect("changed above").geometry.size = size;
        }
        checked
    }
}
