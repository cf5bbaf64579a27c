//! The replicated state machine.
//!
//! [`MetaState::apply`] is deterministic: it reads no clock, uses no randomness, and iterates only in key
//! order. Every metad that applies the same log therefore has the same state. No command handler
//! depends on the leader's logic.
//!
//! The state is a set of [tables](schema::table) plus an index derived from them. The core's tables are declared here,
//! and each feature declares its own. [`crate::core::commands::op`] has the rules for the commands that change them.
//! A feature reads the core's tables through accessors, and changes them only through the core's methods. The core
//! reaches the features through `core/hooks.rs` and the methods in `features/forwarding.rs`.
//!
//! # Invariants
//!
//! - The changes that `apply` returns are enough for [`MetaState::load`] to rebuild an identical state.
//! - A refused command changes nothing except the applied index, the clock, the response cache and the audit log.

use crate::core::branches::chunks::Chunks;
use crate::core::branches::snapshot_table::SnapshotTable;
use crate::core::commands::answer::{Outcome, Response};
use crate::core::commands::command::Command;
use crate::core::hooks::Fact;
use crate::core::recovery::Draft;
use crate::core::tables::changelog::{Change, ChangeLog};
use crate::core::tables::index::Index;
use crate::features;
use crate::stored::{
    Acceptance, AuditHead, Branch, CachedResponse, Damage, Demotion, Drive, DriveHistory, DrivePlacement,
    FoundDrop, FoundPage, Frozen, GarbagePage, Header, Hold, Node, PageCursor, Pool, ProvenLoss, Recovery,
    RemovedDrive, RescueBlock, ScheduleRun, Settings, StalenessPage, Trashed, UnexaminedPage,
    UnnamedSnapshots, Unswept, Volume, VolumePlacement,
};
use proto::control::clients::ClientReport;
use proto::inventory::BranchInventory;
use proto::work::ItemMap;
use proto::{
    BranchId, ChunkIndex, CommitIndex, Configuration, DriveId, JobId, LogIndex, NodeId, RequestId,
    ScheduleId, VolumeId,
};
use schema::rows::{JobRow, ScheduleRow, Timeline};
use schema::table::{KeyChange, Single, Table};
use schema::v1;
use std::collections::{BTreeMap, BTreeSet};

/// A table that counts the rows which its readers visit, for the tests of costs.
type ItemTable<K, V> = Table<K, V, ItemMap<K, V>>;

/// Declares the state, and gives the core's tables the visibility `$core`.
macro_rules! declare_state {
    ($core:vis) => {
        schema::tables! {
            /// All cluster metadata, as of one Raft log index.
            pub struct MetaState in "core" {
                $core header: Single<Header>,
                $core settings: Single<Settings>,
                $core timeline: Single<Timeline>,
                $core nodes: Table<NodeId, Node>,
                $core drives: Table<DriveId, Drive>,
                $core removed: Table<DriveId, RemovedDrive>,
                $core pools: Table<String, Pool>,
                $core drive_placements: Table<DriveId, DrivePlacement>,
                $core volume_placements: Table<VolumeId, VolumePlacement>,
                $core volumes: Table<VolumeId, Volume>,
                $core trash: Table<VolumeId, Trashed>,
                $core holds: Table<VolumeId, Hold>,
                /// The volumes and snapshots that the clients of each node have open.
                $core clients: Table<NodeId, ClientReport>,
                $core branches: Table<BranchId, Branch>,
                $core snapshots: SnapshotTable,
                /// Retention lists that drives have not acknowledged, with the index at which each list last changed.
                $core pending_lists: ItemTable<(DriveId, BranchId), CommitIndex>,
                $core damage: Table<BranchId, Damage>,
                $core drive_histories: Table<DriveId, DriveHistory>,
                /// Since when each stale replica has been stale, by branch and page of chunks.
                $core staleness: Table<(BranchId, u32), StalenessPage>,
                /// The replicas that were left behind after a power failure, by drive, branch and page of chunks.
                $core unexamined_replicas: Table<(DriveId, BranchId, u32), UnexaminedPage>,
                $core proven_losses: Table<(DriveId, BranchId), ProvenLoss>,
                /// The branches that a rescue has begun to change.
                $core rescues: Table<BranchId, RescueBlock>,
                $core acceptances: Table<VolumeId, Acceptance>,
                /// Replicas that drives still have to erase, by drive, branch and page of chunks.
                $core garbage: ItemTable<(DriveId, BranchId, u32), GarbagePage>,
                /// The removed drives that may still have pages in `garbage`.
                $core garbage_drops: Table<DriveId, RemovedDrive>,
                $core unswept: Table<BranchId, Unswept>,
                /// The branches whose configurations may still name the previous node of a moved drive.
                $core readdressing: Table<BranchId, PageCursor>,
                /// The rolled-back drives whose replicas have yet to be marked as stale.
                $core demotions: Table<DriveId, Demotion>,
                $core jobs: Table<JobId, JobRow>,
                $core schedules: Table<ScheduleId, ScheduleRow>,
                $core schedule_runs: Table<(VolumeId, ScheduleId), ScheduleRun>,
                /// Has its row once the metadata has been restored.
                $core recovery: Table<(), Recovery>,
                $core frozen: Table<BranchId, Frozen>,
                /// The branches that drives reported after a restore. Their `replicas` are empty, and are in
                /// `found_pages`.
                $core found: Table<(BranchId, DriveId), BranchInventory>,
                /// The reported replicas that have not been recognized as members of a configuration, by page of chunks.
                $core found_pages: ItemTable<(BranchId, DriveId, u32), FoundPage>,
                /// The `found_pages` that no longer count, and have yet to be removed.
                $core found_drops: Table<(BranchId, DriveId), FoundDrop>,
                /// The branches that recovery has to examine. The cursor is for pruning those that are already installed.
                $core unexamined: Table<BranchId, PageCursor>,
                /// The progress of each of the `drafts`.
                $core drafted: Table<BranchId, PageCursor>,
                $core unnamed: Table<BranchId, UnnamedSnapshots>,
                $core responses: Table<RequestId, CachedResponse>,
                $core events: Table<u64, v1::Event>,
                $core audit_head: Single<AuditHead>,
                $core audit_records: Table<u64, v1::AuditRecord>,
                pub(crate) features: features::Tables,
            } and {
                /// The chunk configurations of each branch. Their pages are stored in the encoding that they have in
                /// memory.
                $core chunks: BTreeMap<BranchId, Chunks>,
                /// The remaining chunks of the `unswept` branches.
                $core unswept_chunks: BTreeMap<BranchId, Chunks>,
                /// The pages of both that the current command has written or removed.
                $core changed_pages: BTreeSet<(BranchId, u32)>,
                /// The reconstructed chunks of frozen and found branches. They are derived from the rows.
                $core drafts: BTreeMap<BranchId, Draft>,
                $core index: Index,
                $core changelog: ChangeLog,
            }
        }
    };
}

// The core keeps its rows, its index and its change log consistent, so features get only the accessors.
#[cfg(not(test))]
declare_state!(pub(in crate::core));
// Tests build and damage states directly.
#[cfg(test)]
declare_state!(pub(crate));

impl MetaState {
    /// Returns the empty state, before any log entry.
    pub fn new() -> MetaState {
        MetaState::default()
    }

    /// Applies one committed command. A command whose request ID is cached only returns the cached response.
    ///
    /// # Panics
    ///
    /// Panics if `index` is not greater than the last applied index.
    pub fn apply(&mut self, index: LogIndex, command: &Command) -> Outcome {
        assert!(index > self.header.applied, "log entries must be applied once and in order");
        self.header.applied = index;
        self.advance_clock(command.at_ms, command.uptime_ms);
        let cached = command.request.and_then(|r| self.cached_response(r));
        let response = cached.unwrap_or_else(|| {
            let last_event = self.header.last_event;
            let project = self.project_behind(command).unwrap_or_default();
            let basis = self.recovery_basis();
            let was_dropping = !self.found_drops.is_empty();
            let response = match self.check_hold(command) {
                Ok(()) => command.op.apply(self, command.at_ms),
                Err(refusal) => Response::Admin(Err(refusal)),
            };
            if self.recovery_basis() != basis {
                self.restart_examination(command.at_ms);
            } else if !was_dropping && !self.found_drops.is_empty() {
                // A command may drop the found replicas of many branches, and takes one step for all of them.
                self.work_on_backlog(command.at_ms);
            }
            self.announce(Fact::CommandEnded { at: command.at_ms, caller: command.caller.as_ref() });
            self.audit_command(command, &response, last_event, &project);
            self.grant_to_creator(command, &response);
            self.attribute_events(command, &response, last_event, &project);
            self.trim_events();
            self.cache_response(command, &response);
            response
        });
        Outcome { response, changes: self.take_changes() }
    }

    /// Advances past a log entry that has no command, such as an election or a Raft membership change.
    ///
    /// # Panics
    ///
    /// Panics if `index` is not greater than the last applied index.
    pub fn skip_entry(&mut self, index: LogIndex) -> Vec<KeyChange> {
        assert!(index > self.header.applied, "log entries must be applied once and in order");
        self.header.applied = index;
        self.take_changes()
    }

    /// Completes the seals that are in progress on these branches. A dry run calls this on its copy of the state.
    pub fn assume_sealed(&mut self, at_ms: u64, branches: impl Iterator<Item = BranchId>) {
        let sealing = branches.filter(|branch| self.index.sealing.contains(branch)).collect();
        self.finish_seal(at_ms, &sealing);
    }

    // Read-only accessors.

    /// Returns the lookup tables that are derived from the rows.
    pub fn index(&self) -> &Index {
        &self.index
    }

    /// Returns the branches of which drives have reported replicas that no configuration is known to contain.
    pub fn found_branches(&self) -> &BTreeMap<(BranchId, DriveId), BranchInventory> {
        &self.found
    }

    /// Returns the retention lists that drives have not acknowledged, with the index at which each last changed.
    pub fn pending_lists(&self) -> &ItemMap<(DriveId, BranchId), CommitIndex> {
        &self.pending_lists
    }

    /// Returns the recent changes of which nodes must be notified.
    pub fn changelog(&self) -> &ChangeLog {
        &self.changelog
    }

    /// Returns the branches that wait for drive inventories after a restore.
    pub fn frozen(&self) -> &BTreeMap<BranchId, Frozen> {
        &self.frozen
    }

    /// Returns the advice on how to make the absent copies reachable again.
    pub(crate) fn bring_back_advice(&self) -> &'static str {
        let are_hosts_up = self.nodes.values().all(|node| node.down.is_none());
        if are_hosts_up && self.drives.values().any(|drive| drive.down.is_some()) {
            "reconnect the drives that have failed"
        } else {
            // The leader cannot tell a host that is off from one that is cut off.
            "start or reconnect the hosts that are down"
        }
    }

    /// Returns the cluster settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }
    /// Returns the running jobs and the most recently finished ones.
    pub fn jobs(&self) -> &BTreeMap<JobId, JobRow> {
        &self.jobs
    }
    /// Returns the schedules of all features.
    pub fn schedules(&self) -> &BTreeMap<ScheduleId, ScheduleRow> {
        &self.schedules
    }
    /// Returns the progress of each schedule on each volume to which it is attached.
    pub fn schedule_runs(&self) -> &BTreeMap<(VolumeId, ScheduleId), ScheduleRun> {
        &self.schedule_runs
    }
    /// Returns the cluster identity and the ID counters.
    pub fn header(&self) -> &Header {
        &self.header
    }
    /// Returns all nodes.
    pub fn nodes(&self) -> &BTreeMap<NodeId, Node> {
        &self.nodes
    }
    /// Returns all drives.
    pub fn drives(&self) -> &BTreeMap<DriveId, Drive> {
        &self.drives
    }
    /// Returns the volumes that are not in the trash.
    pub fn volumes(&self) -> &BTreeMap<VolumeId, Volume> {
        &self.volumes
    }
    /// Returns all branches, including those of volumes in the trash.
    pub fn branches(&self) -> &BTreeMap<BranchId, Branch> {
        &self.branches
    }
    /// Returns the chunk configurations of a branch.
    pub fn chunks(&self, branch: BranchId) -> Option<&Chunks> {
        self.chunks.get(&branch)
    }
    /// Returns the event log, keyed by sequence number.
    pub fn events(&self) -> &BTreeMap<u64, v1::Event> {
        &self.events
    }
    /// Returns the configuration of one chunk.
    pub fn configuration(&self, branch: BranchId, chunk: ChunkIndex) -> Option<Configuration> {
        self.chunks.get(&branch)?.get(chunk)
    }
    /// Looks up a volume by name. Volumes in the trash are not found.
    pub fn volume_named(&self, name: &str) -> Option<(VolumeId, &Volume)> {
        let id = *self.index.volume_names.get(name)?;
        Some((id, &self.volumes[&id]))
    }
    /// Looks up a node by name.
    pub fn node_named(&self, name: &str) -> Option<NodeId> {
        self.index.node_names.get(name).copied()
    }
    /// Returns the number of replicas on a drive, including those whose records do not exist yet.
    pub fn replicas_on(&self, drive: DriveId) -> u64 {
        self.index.replicas.get(&drive).copied().unwrap_or(0)
    }
    /// Returns the number of replicas of each branch on a drive, counted as in [`MetaState::replicas_on`].
    pub fn branches_on(&self, drive: DriveId) -> Option<&BTreeMap<BranchId, u32>> {
        self.index.uses.get(&drive)
    }
    /// Returns whether the node is marked down or unknown.
    pub fn node_down(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_none_or(|n| n.down.is_some())
    }
    /// Returns whether the drive is marked down, rolled back, unknown, or on a node that is down.
    pub fn drive_down(&self, drive: DriveId) -> bool {
        self.drives.get(&drive).is_none_or(|d| d.down.is_some() || d.rolled_back || self.node_down(d.node))
    }
    /// Returns all drives for which [`MetaState::drive_down`] is true.
    pub fn drives_down(&self) -> Vec<DriveId> {
        self.drives.keys().copied().filter(|d| self.drive_down(*d)).collect()
    }
    /// Returns the node's name for messages, or its ID if the node is unknown.
    pub fn node_name(&self, node: NodeId) -> String {
        self.nodes.get(&node).map_or_else(|| node.to_string(), |n| n.name.clone())
    }

    pub(crate) fn record_change(&mut self, record_change: Change) {
        let index = self.header.applied;
        self.changelog.push(index, record_change);
    }

    /// Returns the changes after index `seen`, or `None` if some of them have been evicted.
    pub fn changes_after(&self, seen: LogIndex) -> Option<impl Iterator<Item = &Change>> {
        let complete = seen >= self.changelog.complete_after;
        let first = self.changelog.ring.partition_point(|(index, _)| *index <= seen);
        complete.then(|| self.changelog.ring.range(first..).map(|(_, change)| change))
    }
}
