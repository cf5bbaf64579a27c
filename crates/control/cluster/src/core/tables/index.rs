//! Secondary indexes over the rows, so that lookups need no full scan.
//!
//! The rows are those of the replicated state. A *branch* holds the data of a volume, in *chunks* that have replicas on
//! several drives. A snapshot names one *generation* of a branch, and a *fork*, such as a clone, reads from one. A
//! *rewind point* is a hidden snapshot that the cluster takes each minute.
//!
//! The index is never stored. Command handlers update it together with the rows, and
//! `MetaState::rebuild_index` derives it from scratch. `MetaState::check` verifies that both agree.
//!
//! The snapshots of an erased branch stay indexed until later commands have *swept* their rows, although their
//! table no longer returns them.

use crate::core::branches::layouts::{LayoutRuns, Layouts, count_replicas};
use crate::core::commands::log_allowances::LogAllowances;
use crate::stored::Snapshot;
use crate::stored::move_job::MoveKind;
use proto::work::ViewMap;
use proto::{BranchId, Configuration, DriveId, Generation, Generations, JobId, NodeId, RequestId, VolumeId};
use schema::snapshots::Keeper;
use std::collections::{BTreeMap, BTreeSet};

/// The snapshots of one branch by kind, so that a lookup of one kind does not visit thousands of another.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct BranchSnapshots {
    pub(crate) all: Generations,
    /// The rewind points, including one that is being sealed.
    pub(crate) points: BTreeSet<Generation>,
    /// The snapshots that administrators see.
    pub(crate) visible: BTreeSet<Generation>,
    /// The visible snapshots that blockd does not keep for its own use. Deleting them with their volume needs consent.
    pub(crate) wanted: BTreeSet<Generation>,
    /// The visible snapshots that were given a protection, by the date at which it ends.
    pub(crate) protected_by_date: BTreeSet<(u64, Generation)>,
    /// The same snapshots, by the uptime at which their protection ends.
    pub(crate) protected_by_uptime: BTreeSet<(u64, Generation)>,
}

/// The lookup tables of a [`MetaState`](crate::state::MetaState).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Index {
    /// The volumes that are not in the trash, by name.
    pub volume_names: BTreeMap<String, VolumeId>,
    pub(crate) node_names: BTreeMap<String, NodeId>,
    /// The request IDs of cached responses, by the caller's project and in order of arrival. No inner map is empty.
    pub(crate) responses: BTreeMap<Option<String>, BTreeMap<u64, RequestId>>,
    pub(crate) events: LogAllowances,
    /// Replica counts by drive and branch, including replicas whose records do not exist yet.
    pub uses: BTreeMap<DriveId, BTreeMap<BranchId, u32>>,
    /// Replica counts by drive.
    pub replicas: BTreeMap<DriveId, u64>,
    /// Chunk counts by layout and branch.
    pub layouts: Layouts,
    /// Branches with an unhealthy chunk. Chunks whose records do not exist yet count as unhealthy.
    pub unhealthy: BTreeSet<BranchId>,
    /// The branches for which each node is assigned to run a maintenance session.
    pub assigned: BTreeMap<NodeId, BTreeSet<BranchId>>,
    /// The branches that have a session on each node.
    pub sessions: BTreeMap<NodeId, BTreeSet<BranchId>>,
    /// Snapshots by volume and name.
    pub snapshots: ViewMap<(VolumeId, String), (BranchId, Generation)>,
    /// The snapshots of each branch that has any.
    pub(crate) by_branch: BTreeMap<BranchId, BranchSnapshots>,
    /// The snapshots that policies have created, by their slot in Unix milliseconds.
    pub scheduled: BTreeSet<(u64, BranchId, Generation)>,
    /// For each generation of a branch, the branches that have it as their parent.
    pub forks: BTreeMap<(BranchId, Generation), BTreeSet<BranchId>>,
    /// Branches with a seal in progress.
    pub sealing: BTreeSet<BranchId>,
    /// All branches of each volume: the current one, and those that rollbacks replaced.
    pub branches: BTreeSet<(VolumeId, BranchId)>,
    /// Hidden snapshots, which wait to become fork points.
    pub hidden: BTreeSet<(BranchId, Generation)>,
    /// Branches that a rollback replaced and that have not been closed cleanly since. The space of their last
    /// head is not freed until they are.
    pub unclosed: BTreeSet<BranchId>,
    /// The running flatten, consolidation or shrink job of each branch.
    pub jobs: BTreeMap<BranchId, JobId>,
    /// Running drain and balance jobs.
    pub moves: BTreeMap<JobId, MoveKind>,
}

impl Index {
    /// Indexes a snapshot, and returns false if its name was taken. The names of rewind points are not indexed.
    pub(crate) fn add_snapshot(&mut self, key: (BranchId, Generation), row: &Snapshot) -> bool {
        let (branch, generation) = key;
        let of_branch = self.by_branch.entry(branch).or_default();
        of_branch.all.insert(generation);
        if row.rewind.is_some() {
            of_branch.points.insert(generation);
            return true;
        }
        if row.is_hidden() {
            self.hidden.insert(key);
        } else {
            of_branch.visible.insert(generation);
            if row.purpose().keeper() != Keeper::System {
                of_branch.wanted.insert(generation);
            }
            if row.protect_until_ms > 0 || row.protect_until_uptime_ms > 0 {
                of_branch.protected_by_date.insert((row.protect_until_ms, generation));
                of_branch.protected_by_uptime.insert((row.protect_until_uptime_ms, generation));
            }
        }
        if let Some(run) = row.policy {
            self.scheduled.insert((run.slot_ms, branch, generation));
        }
        self.snapshots.insert((row.volume, row.name.clone()), key).is_none()
    }

    /// Reverses `add_snapshot`.
    pub(crate) fn remove_snapshot(&mut self, key: (BranchId, Generation), row: &Snapshot) {
        let (branch, generation) = key;
        let of_branch = self.by_branch.get_mut(&branch).expect("the snapshot was indexed");
        of_branch.all.remove(generation);
        of_branch.points.remove(&generation);
        of_branch.visible.remove(&generation);
        of_branch.wanted.remove(&generation);
        of_branch.protected_by_date.remove(&(row.protect_until_ms, generation));
        of_branch.protected_by_uptime.remove(&(row.protect_until_uptime_ms, generation));
        if of_branch.all.is_empty() {
            self.by_branch.remove(&branch);
        }
        if let Some(run) = row.policy {
            self.scheduled.remove(&(run.slot_ms, branch, generation));
        }
        self.hidden.remove(&key);
        self.snapshots.remove(&(row.volume, row.name.clone()));
    }

    /// Counts the replicas of one chunk.
    pub(crate) fn add_replicas(&mut self, branch: BranchId, config: &Configuration) {
        for member in &config.members {
            *self.uses.entry(member.location.drive).or_default().entry(branch).or_default() += 1;
            *self.replicas.entry(member.location.drive).or_default() += 1;
        }
    }

    /// Counts new chunks by their layouts, and their replicas.
    pub(crate) fn add_chunks(&mut self, branch: BranchId, layouts: LayoutRuns) {
        for (drive, count) in layouts.replicas() {
            *self.uses.entry(drive).or_default().entry(branch).or_default() += count;
            *self.replicas.entry(drive).or_default() += u64::from(count);
        }
        self.layouts.add(branch, layouts);
    }

    /// Reverses `add_chunks` for all chunks of the branch.
    pub(crate) fn remove_chunks(&mut self, branch: BranchId) {
        for (drive, count) in count_replicas(self.layouts.of(branch)) {
            self.remove_from_drive(branch, drive, count);
        }
        self.layouts.remove_branch(branch);
    }

    /// Reverses `add_replicas`.
    pub(crate) fn remove_replicas(&mut self, branch: BranchId, config: &Configuration) {
        for member in &config.members {
            self.remove_from_drive(branch, member.location.drive, 1);
        }
    }

    /// Subtracts replicas of the branch from the drive's counts. Entries that reach zero are removed.
    fn remove_from_drive(&mut self, branch: BranchId, drive: DriveId, count: u32) {
        let uses = self.uses.get_mut(&drive).expect("counted before");
        let of_branch = uses.get_mut(&branch).expect("counted before");
        *of_branch -= count;
        if *of_branch == 0 {
            uses.remove(&branch);
        }
        if uses.is_empty() {
            self.uses.remove(&drive);
        }

        let total = self.replicas.get_mut(&drive).expect("counted before");
        *total -= u64::from(count);
        if *total == 0 {
            self.replicas.remove(&drive);
        }
    }
}

/// Adds a branch to a node's set.
pub(crate) fn put(map: &mut BTreeMap<NodeId, BTreeSet<BranchId>>, node: NodeId, branch: BranchId) {
    map.entry(node).or_default().insert(branch);
}

/// Removes a branch from a node's set, and removes the set if it becomes empty.
pub fn remove(map: &mut BTreeMap<NodeId, BTreeSet<BranchId>>, node: NodeId, branch: BranchId) {
    if let Some(set) = map.get_mut(&node) {
        set.remove(&branch);
        if set.is_empty() {
            map.remove(&node);
        }
    }
}
