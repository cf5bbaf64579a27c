//! The replicated state machine.
//!
//! [`MetaState::apply`] is deterministic: it reads no clock, uses no randomness, and iterates only in key
//! order. Every metad that applies the same log therefore has the same state. No command handler
//! depends on the leader's logic.
//!
//! The state is a set of [tables](schema::table) plus an index derived from them. The core's tables are declared here,
//! and each feature declares its own. [`crate::core::commands::op`] has the rules for the commands that change them.
//! A feature may read the core's tables, but changes them only through the core's methods.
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
use crate::features::protection::{backups, plans, rewind};
use crate::features::{access, keys, projects, publications, volumes};
use crate::stored::{
    Acceptance, AuditHead, Branch, CachedResponse, Damage, Demotion, Drive, DriveHistory, DrivePlacement,
    FoundDrop, FoundPage, Frozen, GarbagePage, Header, Hold, Node, PageCursor, Pool, Publication, Recovery,
    RemovedDrive, RewindPoint, ScheduleRun, Settings, StalenessPage, Trashed, UnnamedSnapshots, Unswept,
    Volume, VolumePlacement,
};
use proto::access::AccessList;
use proto::control::MetaResponse;
use proto::control::clients::ClientReport;
use proto::inventory::BranchInventory;
use proto::keys::{BranchKeys, DataKeyId};
use proto::qos::Limits;
use proto::work::ItemMap;
use proto::{
    BranchId, ChunkIndex, CommitIndex, Configuration, DriveId, Generation, JobId, LogIndex, NodeId,
    RequestId, ScheduleId, Span, VolumeId,
};
use schema::backups::state::BackupTables;
use schema::catalog::Layers;
use schema::guests::GuestKey;
use schema::properties::Properties;
use schema::rows::{Definition, JobRow, ScheduleRow, Timeline};
use schema::table::{KeyChange, Single, Table};
use schema::v1;
use std::collections::{BTreeMap, BTreeSet};

/// A table that counts the rows which its readers visit, for the tests of costs.
type ItemTable<K, V> = Table<K, V, ItemMap<K, V>>;

schema::tables! {
    /// All cluster metadata, as of one Raft log index.
    pub struct MetaState in "core" {
        pub(crate) header: Single<Header>,
        pub(crate) settings: Single<Settings>,
        pub(crate) timeline: Single<Timeline>,
        pub(crate) nodes: Table<NodeId, Node>,
        pub(crate) drives: Table<DriveId, Drive>,
        pub(crate) removed: Table<DriveId, RemovedDrive>,
        pub(crate) pools: Table<String, Pool>,
        pub(crate) drive_placements: Table<DriveId, DrivePlacement>,
        pub(crate) volume_placements: Table<VolumeId, VolumePlacement>,
        pub(crate) volumes: Table<VolumeId, Volume>,
        pub(crate) trash: Table<VolumeId, Trashed>,
        pub(crate) holds: Table<VolumeId, Hold>,
        /// The volumes and snapshots that the clients of each node have open.
        pub(crate) clients: Table<NodeId, ClientReport>,
        pub(crate) branches: Table<BranchId, Branch>,
        pub(crate) snapshots: SnapshotTable,
        /// Retention lists that drives have not acknowledged, with the index at which each list last changed.
        pub(crate) pending_lists: ItemTable<(DriveId, BranchId), CommitIndex>,
        pub(crate) damage: Table<BranchId, Damage>,
        pub(crate) drive_histories: Table<DriveId, DriveHistory>,
        /// Since when each stale replica has been stale, by branch and page of chunks.
        pub(crate) staleness: Table<(BranchId, u32), StalenessPage>,
        pub(crate) acceptances: Table<VolumeId, Acceptance>,
        /// Replicas that drives still have to erase, by drive, branch and page of chunks.
        pub(crate) garbage: ItemTable<(DriveId, BranchId, u32), GarbagePage>,
        /// The removed drives that may still have pages in `garbage`.
        pub(crate) garbage_drops: Table<DriveId, RemovedDrive>,
        pub(crate) unswept: Table<BranchId, Unswept>,
        /// The branches whose configurations may still name the previous node of a moved drive.
        pub(crate) readdressing: Table<BranchId, PageCursor>,
        /// The rolled-back drives whose replicas have yet to be marked as stale.
        pub(crate) demotions: Table<DriveId, Demotion>,
        pub(crate) jobs: Table<JobId, JobRow>,
        pub(crate) schedules: Table<ScheduleId, ScheduleRow>,
        pub(crate) schedule_runs: Table<(VolumeId, ScheduleId), ScheduleRun>,
        /// Has its row once the metadata has been restored.
        pub(crate) recovery: Table<(), Recovery>,
        pub(crate) frozen: Table<BranchId, Frozen>,
        /// The branches that drives reported after a restore. Their `replicas` are empty, and are in `found_pages`.
        pub(crate) found: Table<(BranchId, DriveId), BranchInventory>,
        /// The reported replicas that have not been recognized as members of a configuration, by page of chunks.
        pub(crate) found_pages: ItemTable<(BranchId, DriveId, u32), FoundPage>,
        /// The `found_pages` that no longer count, and have yet to be removed.
        pub(crate) found_drops: Table<(BranchId, DriveId), FoundDrop>,
        /// The branches that recovery has to examine. The cursor is for pruning those that are already installed.
        pub(crate) unexamined: Table<BranchId, PageCursor>,
        /// The progress of each of the `drafts`.
        pub(crate) drafted: Table<BranchId, PageCursor>,
        pub(crate) unnamed: Table<BranchId, UnnamedSnapshots>,
        pub(crate) responses: Table<RequestId, CachedResponse>,
        pub(crate) events: Table<u64, v1::Event>,
        pub(crate) audit_head: Single<AuditHead>,
        pub(crate) audit_records: Table<u64, v1::AuditRecord>,
        pub(crate) features: features::Tables,
    } and {
        /// The chunk configurations of each branch. Their pages are stored in the encoding that they have in memory.
        pub(crate) chunks: BTreeMap<BranchId, Chunks>,
        /// The remaining chunks of the `unswept` branches.
        pub(crate) unswept_chunks: BTreeMap<BranchId, Chunks>,
        /// The pages of both that the current command has written or removed.
        pub(crate) changed_pages: BTreeSet<(BranchId, u32)>,
        /// The reconstructed chunks of frozen and found branches. They are derived from the rows.
        pub(crate) drafts: BTreeMap<BranchId, Draft>,
        pub(crate) index: Index,
        pub(crate) changelog: ChangeLog,
    }
}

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
            self.announce(Fact::CommandEnded { at: command.at_ms });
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

    /// Returns the cluster settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }
    /// Returns the running jobs and the most recently finished ones.
    pub fn jobs(&self) -> &BTreeMap<JobId, JobRow> {
        &self.jobs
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

// The core's requests that exactly one feature serves. A fact that concerns any number of features goes through
// `core/hooks.rs` instead.
impl MetaState {
    /// Returns the cluster's authorities and the holders of its certificates.
    pub fn access(&self) -> &access::Tables {
        &self.features.access
    }

    /// Grants a new volume to the provisioner that has created it.
    pub(crate) fn grant_to_creator(&mut self, command: &Command, response: &Response) {
        access::grant_to_creator(self, command, response);
    }

    /// Returns the nodes and users whose connections a node accepts.
    pub fn access_list(&self) -> AccessList {
        access::access_list(self)
    }

    /// Returns the rows of backups, standbys, tiers and the read cache.
    pub fn backups(&self) -> &BackupTables {
        backups::backups(self)
    }

    /// Notes that a guest has attached the volume, or with `is_attach` false that one has detached.
    pub(crate) fn note_activity(&mut self, volume: VolumeId, is_attach: bool) {
        backups::note_activity(self, volume, is_attach);
    }

    /// Restarts the age of a volume that enters service, so that no rule removes it before its guest has started.
    pub(crate) fn restart_age(&mut self, volume: VolumeId) {
        backups::restart_age(self, volume);
    }

    /// Returns the key with which the branch's own blocks are encrypted.
    pub fn key_of(&self, branch: BranchId) -> Option<DataKeyId> {
        keys::key_of(self, branch)
    }

    /// Returns the keys that reading the branch takes, or `None` if it takes none.
    pub fn keys_to_read(&self, branch: BranchId) -> Option<BranchKeys> {
        keys::keys_to_read(self, branch)
    }

    /// Marks a new or recovered branch as encrypted with `key`, if that is set.
    pub(crate) fn bind_key(&mut self, branch: BranchId, key: Option<DataKeyId>) {
        keys::bind_key(self, branch, key);
    }

    /// Looks up a project by name.
    pub fn project(&self, name: &str) -> Option<&Definition> {
        projects::project(self, name)
    }

    /// Returns the layers of a volume that has this name and these own properties.
    pub(crate) fn layers<'a>(&'a self, name: &'a str, local: Option<&'a Properties>) -> Layers<'a> {
        projects::layers(self, name, local)
    }

    /// Returns the layers from which the volume takes its properties.
    pub(crate) fn layers_of(&self, volume: VolumeId) -> Layers<'_> {
        projects::layers_of(self, volume)
    }

    /// Returns the limits on the volume's I/O.
    pub fn limits(&self, volume: VolumeId) -> Limits {
        projects::limits(self, volume)
    }

    /// Returns the node of the volume's guest and the value of `follow_after`, if the volume has both.
    pub fn followed_guest(&self, volume: VolumeId) -> Option<(NodeId, Span)> {
        projects::followed_guest(self, volume)
    }

    /// Returns the volume's `follow_after`, unless that is off.
    pub fn follow_after(&self, volume: VolumeId) -> Option<Span> {
        projects::follow_after(self, volume)
    }

    /// Returns the projects and classes that name the pool, as `project NAME` or `class NAME`.
    pub fn pool_users(&self, pool: &str) -> Vec<String> {
        projects::pool_users(self, pool)
    }

    /// Returns the hosts that may use the volume, if any.
    pub fn publication(&self, volume: VolumeId) -> Option<Publication> {
        publications::publication(self, volume)
    }

    /// Returns the branch that `NAME:TICKET` denotes, if that ticket is current.
    pub(crate) fn resolve_ticket(&self, export: &str) -> Option<BranchId> {
        publications::resolve_ticket(self, export)
    }

    /// Returns the response for a migration's target that has only read, or `None` if `export` is the writer's.
    pub(crate) fn admit_target(
        &mut self,
        at: u64,
        branch: BranchId,
        export: &str,
        node: NodeId,
        writes: bool,
    ) -> Option<MetaResponse> {
        publications::admit_target(self, at, branch, export, node, writes)
    }

    /// Returns a host to which the volume is published, which keeps other guests out.
    pub(crate) fn excluding_host(&self, volume: VolumeId) -> Option<String> {
        publications::excluding_host(self, volume)
    }

    /// Returns whether only the server of a share may open the volume.
    pub(crate) fn is_share(&self, volume: VolumeId) -> bool {
        crate::features::shares::is_share(self, volume)
    }

    /// Ends the volume's publication or retirement.
    pub(crate) fn forget_usage(&mut self, volume: VolumeId) {
        publications::forget_usage(self, volume);
    }

    /// Returns the sealed points of a volume, including those from before a rollback, oldest first.
    pub fn history(
        &self,
        volume: VolumeId,
    ) -> impl DoubleEndedIterator<Item = ((BranchId, Generation), RewindPoint)> + '_ {
        rewind::history(self, volume)
    }

    /// Returns the volume's guest. A schedule runs on all disks of a guest together.
    pub(crate) fn guest_of(&self, volume: VolumeId) -> Option<GuestKey> {
        plans::guest_of(self, volume)
    }

    /// Removes sealed points.
    pub(crate) fn drop_points(&mut self, views: &[(BranchId, Generation)]) {
        rewind::drop_points(self, views);
    }

    /// Returns the volumes in the trash that have replicas on the drive and may give way to a guest at the date `at`.
    pub fn evictable_trash(&self, at: u64, drive: DriveId) -> BTreeSet<(LogIndex, VolumeId)> {
        volumes::evictable_trash(self, at, drive)
    }

    /// Returns the volumes that pending restores read. The cluster must not erase them from the trash by itself.
    pub(crate) fn restore_sources(&self) -> BTreeSet<VolumeId> {
        features::protection::restore::sources_in_use(self)
    }
}
