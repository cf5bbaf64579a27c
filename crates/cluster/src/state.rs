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
use crate::core::branches::rows::{Branch, GarbageKey, GarbagePage, PolicyId, Snapshot, Trashed, Volume};
use crate::core::commands::answer::{Outcome, Response};
use crate::core::commands::command::Command;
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
use proto::inventory::BranchInventory;
use proto::work::{ItemMap, Unit, ViewMap};
use proto::{
    BranchId, ChunkIndex, CommitIndex, Configuration, DriveId, Generation, JobId, LogIndex, NodeId,
    RequestId, VolumeId,
};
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
}

impl MetaState {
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
