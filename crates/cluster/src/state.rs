//! The replicated state machine.
//!
//! [`MetaState::apply`] is deterministic: it reads no clock, uses no randomness, and iterates only in key
//! order. Every metad that applies the same log therefore has the same state. No command handler
//! depends on the leader's logic.
//!
//! The state is a set of [tables](crate::core::tables) plus an index derived from them. `core/commands/dispatch.rs`
//! routes each command to its handler, and [`crate::core::recovery`] recovers from a metadata restore.
//!
//! # Invariants
//!
//! - Every row change goes through `mark_dirty`, so the changes that `apply` returns are enough for
//!   [`MetaState::load`] to rebuild an identical state.
//! - A refused command changes nothing except the applied index, the clock, the response cache and the audit log.

use crate::core::branches::chunks::Chunks;
use crate::core::branches::garbage::Unswept;
use crate::core::branches::rows::{
    Branch, GarbageKey, GarbagePage, PolicyId, RewindPoint, Snapshot, Trashed, Volume,
};
use crate::core::commands::answer::{Outcome, Response};
use crate::core::commands::command::{Command, Op};
use crate::core::commands::dedup::CachedResponse;
use crate::core::commands::event::EventRecord;
use crate::core::jobs::rows::Job;
use crate::core::membership::rows::{Drive, Node};
use crate::core::membership::settings::Settings;
use crate::core::placement::pools::Pools;
use crate::core::recovery::Recovery;
use crate::core::recovery::damage::commands::Damage;
use crate::core::recovery::stale::StalenessPage;
use crate::core::tables::changelog::{Change, ChangeLog};
use crate::core::tables::index::Index;
use crate::core::tables::rows::Header;
use crate::core::tables::{Key, KeyChange};
use crate::features::access::Access;
use crate::features::access::web::Web;
use crate::features::backups::records::Records;
use crate::features::keys::Keys;
use crate::features::projects::Catalog;
use crate::features::publications::Usage;
use crate::features::snapshots::rows::{Policy, PolicyBinding, Quota};
use crate::features::{access, backups, keys, projects, publications, rewind, volumes};
use proto::access::AccessList;
use proto::control::MetaResponse;
use proto::inventory::BranchInventory;
use proto::keys::{BranchKeys, DataKeyId};
use proto::qos::Limits;
use proto::work::{ItemMap, Unit, ViewMap};
use proto::{
    BranchId, ChunkIndex, CommitIndex, Configuration, DriveId, Generation, JobId, LogIndex, NodeId,
    RequestId, Span, VolumeId,
};
use schema::catalog::{Definition, Layers};
use schema::properties::Properties;
use schema::publication::Publication;
use schema::refusal::AdminRefusal;
use std::collections::{BTreeMap, BTreeSet};

/// All cluster metadata, as of one Raft log index.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct MetaState {
    pub(crate) header: Header,
    pub(crate) settings: Settings,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    pub(crate) drives: BTreeMap<DriveId, Drive>,
    pub(crate) volumes: BTreeMap<VolumeId, Volume>,
    pub(crate) trash: BTreeMap<VolumeId, Trashed>,
    pub(crate) policies: BTreeMap<PolicyId, Policy>,
    pub(crate) policy_bindings: BTreeMap<(VolumeId, PolicyId), PolicyBinding>,
    pub(crate) quotas: BTreeMap<VolumeId, Quota>,
    pub(crate) branches: BTreeMap<BranchId, Branch>,
    pub(crate) damage: BTreeMap<BranchId, Damage>,
    /// The chunk configurations of each branch.
    pub(crate) chunks: BTreeMap<BranchId, Chunks>,
    /// Since when each stale replica has been stale, by branch and page of chunks.
    pub(crate) staleness: BTreeMap<(BranchId, u32), StalenessPage>,
    /// Replicas that drives still have to erase.
    pub(crate) garbage: ItemMap<GarbageKey, GarbagePage>,
    /// Erased branches whose replicas are not all in `garbage` yet, or whose snapshots still have rows.
    pub(crate) unswept: BTreeMap<BranchId, Unswept>,
    /// The snapshot rows of the `unswept` branches that are still stored. No lookup finds them.
    pub(crate) unswept_snapshots: ViewMap<(BranchId, Generation), Snapshot>,
    /// Cached responses, for deduplicating requests.
    pub(crate) responses: BTreeMap<RequestId, CachedResponse>,
    pub(crate) events: BTreeMap<u64, EventRecord>,
    pub(crate) snapshots: ViewMap<(BranchId, Generation), Snapshot>,
    /// Retention lists that drives have not acknowledged, with the index at which each list last changed.
    pub(crate) pending_lists: ItemMap<(DriveId, BranchId), CommitIndex>,
    pub(crate) jobs: BTreeMap<JobId, Job>,
    /// Set once the metadata has been restored.
    pub(crate) recovery: Option<Recovery>,
    /// Branches that wait for drive inventories after a restore, and since when (Unix ms).
    pub(crate) frozen: BTreeMap<BranchId, u64>,
    /// Replicas that drives reported after a restore and that no configuration contains yet.
    pub(crate) found: BTreeMap<(BranchId, DriveId), BranchInventory>,
    /// Removed drives and the time of removal (Unix ms). They cannot rejoin without being reformatted.
    pub(crate) removed: BTreeMap<DriveId, u64>,
    pub(crate) access: Access,
    pub(crate) web: Web,
    pub(crate) audit: schema::audit::AuditLog,
    pub(crate) catalog: Catalog,
    pub(crate) usages: BTreeMap<VolumeId, Usage>,
    pub(crate) pools: Pools,
    pub(crate) keys: Keys,
    pub(crate) records: Records,
    pub(crate) index: Index,
    /// The rows changed by the command being applied.
    pub(crate) dirty: BTreeSet<Key>,
    pub(crate) changelog: ChangeLog,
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
            let inner = command.unwrapped();
            let response = match self.check_hold(command) {
                Ok(()) => self.dispatch_op(command.at_ms, &inner.op),
                Err(refusal) => Response::Admin(Err(refusal)),
            };
            self.audit_command(command, &response, last_event);
            self.grant_to_creator(command, &response);
            self.attribute_events(&inner, &response, last_event);
            if let Some(request) = command.request {
                self.cache_response(request, &response);
            }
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

    /// Records that the current command has written or removed a row.
    pub(crate) fn mark_dirty(&mut self, key: Key) {
        self.dirty.insert(key);
    }

    /// Forgets the changed rows. For use when the caller stores the complete state.
    pub(crate) fn clear_dirty(&mut self) {
        self.dirty.clear();
    }

    fn take_changes(&mut self) -> Vec<KeyChange> {
        self.dirty.insert(Key::Head);
        let dirty = std::mem::take(&mut self.dirty);
        Unit::Item.count(dirty.len());
        dirty
            .into_iter()
            .map(|k| KeyChange { table: k.table(), key: k.bytes(), value: self.row(k) })
            .collect()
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

    /// Returns the replicas that drives reported after a restore and that no configuration contains yet.
    pub fn found_replicas(&self) -> &BTreeMap<(BranchId, DriveId), BranchInventory> {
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

    /// Returns the branches that wait for drive inventories after a restore, and since when (Unix ms).
    pub fn frozen(&self) -> &BTreeMap<BranchId, u64> {
        &self.frozen
    }

    /// Returns the cluster settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }
    /// Returns the running jobs and the most recently finished ones.
    pub fn jobs(&self) -> &BTreeMap<JobId, Job> {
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
    pub fn events(&self) -> &BTreeMap<u64, EventRecord> {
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
    pub fn access(&self) -> &Access {
        access::access(self)
    }

    /// Names the command's caller in the events after number `last`.
    pub(crate) fn attribute_events(&mut self, command: &Command, response: &Response, last: u64) {
        access::attribute_events(self, command, response, last);
    }

    /// Grants a new volume to the provisioner that has created it.
    pub(crate) fn grant_to_creator(&mut self, command: &Command, response: &Response) {
        access::grant_to_creator(self, command, response);
    }

    /// Returns the nodes and users whose connections a node accepts.
    pub fn access_list(&self) -> AccessList {
        access::access_list(self)
    }

    /// Returns the state of backups, standbys, tiers and the read cache.
    pub fn backups(&self) -> &schema::backups::Records {
        backups::backups(self)
    }

    /// Writes a record on metad's own behalf.
    pub(crate) fn put_record<T: schema::backups::Record>(&mut self, name: &str, value: &T) {
        backups::put_record(self, name, value);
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

    /// Stores or removes the record of an orchestrator's use of the volume.
    pub(crate) fn set_usage(&mut self, volume: VolumeId, usage: Option<Usage>) {
        publications::set_usage(self, volume, usage);
    }

    /// Returns the sealed points of a volume, including those from before a rollback, oldest first.
    pub fn history(
        &self,
        volume: VolumeId,
    ) -> impl DoubleEndedIterator<Item = ((BranchId, Generation), RewindPoint)> + '_ {
        rewind::history(self, volume)
    }

    /// Removes sealed points.
    pub(crate) fn drop_points(&mut self, views: &[(BranchId, Generation)]) {
        rewind::drop_points(self, views);
    }

    /// Refuses a command whose effect its sender cannot have foreseen.
    pub fn check_proposal(&self, op: &Op) -> Result<(), AdminRefusal> {
        rewind::check_proposal(self, op)
    }

    /// Returns the volumes in the trash that have replicas on the drive and may give way to a guest at the date `at`.
    pub fn evictable_trash(&self, at: u64, drive: DriveId) -> BTreeSet<(LogIndex, VolumeId)> {
        volumes::evictable_trash(self, at, drive)
    }
}
