//! Pushes state changes to nodes. Each node keeps a *watch stream* open to the leader for that.
//!
//! Updates cover who may connect, the node table, drives that are down, settings, limits, and everything that concerns
//! a *session*, which is the only writer of a volume's *branch*. They are derived from the state's change log after
//! each event. A node that opens its stream first receives the full state.
//!
//! Two kinds of update make a drive free data:
//!
//! - A *delete request* names replicas to erase. It has only those that `Core::erasable` has cleared.
//! - A *retention list* names the generations of a branch that snapshots and clones still read. The drive frees the
//!   others. A long list is built in several steps, and is not sent before it is finished.
//!
//! Safety never depends on the delivery of an update; a lost update only causes a delay. Deletions and retention lists
//! are repeated until they are acknowledged.

use crate::core::branches::chunks::is_healthy;
use crate::core::branches::retention::ListDraft;
use crate::core::calls::ids::ProposalKey;
use crate::core::leader::Core;
use crate::core::sessions::limits::SentLimits;
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use crate::stored::{AckedList, Node, RetentionListsAcked};
use proto::access::AccessList;
use proto::control::{NodeSummary, WatchUpdate};
use proto::{
    BranchId, ChunkIndex, CommitIndex, DriveId, Epoch, Generation, LogIndex, NodeId, ProcessNumber,
    RetentionList, Span, Time,
};
use std::collections::{BTreeMap, BTreeSet};

/// How long an acknowledgement of a retention list waits for others, with which it shares a command.
const ACK_DELAY: Span = Span::millis(100);

/// The open watch streams, and what has been sent on them.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    watchers: BTreeMap<NodeId, ProcessNumber>,
    /// Watchers that have not received the full state yet.
    needs_full_state: BTreeSet<NodeId>,
    /// The log index up to which changes have been sent.
    seen: LogIndex,
    /// The node table as last sent.
    nodes: Vec<NodeSummary>,
    /// The access list as last sent.
    access: AccessList,
    limits: SentLimits,
    /// The drives that are down, as last sent.
    down: Vec<DriveId>,
    /// The history limit of each node, as last sent.
    history_limits: BTreeMap<NodeId, WatchUpdate>,
    /// The drives that have replicas to erase.
    deletes: BTreeMap<DriveId, DeleteSchedule>,
    lists: ListSchedule,
    /// The acknowledgements of lists that are not proposed yet. If they are lost, the lists are sent again.
    acks: BTreeMap<(DriveId, BranchId), CommitIndex>,
    /// When `acks` are proposed. `None` while there are none.
    acks_due: Option<Time>,
}

/// The send times of unacknowledged retention lists, indexed both by key and by time.
#[derive(Debug, Default)]
struct ListSchedule {
    due: BTreeMap<(DriveId, BranchId), Time>,
    queue: BTreeSet<(Time, DriveId, BranchId)>,
    /// The earliest time to which a change can advance each list.
    earliest: BTreeMap<(DriveId, BranchId), Time>,
    /// The list that the previous step has left unfinished. A new leader begins it again, because it is still pending.
    draft: Option<ListDraft>,
}

impl ListSchedule {
    /// Keeps the next list back until `earliest`, even if a change has already made it due.
    fn pace(&mut self, drive: DriveId, branch: BranchId, earliest: Time) {
        self.earliest.insert((drive, branch), earliest);
        if self.due.get(&(drive, branch)).is_some_and(|due| *due < earliest) {
            self.set(drive, branch, earliest);
        }
    }

    fn set(&mut self, drive: DriveId, branch: BranchId, due: Time) {
        if let Some(old) = self.due.insert((drive, branch), due) {
            self.queue.remove(&(old, drive, branch));
        }
        self.queue.insert((due, drive, branch));
    }

    fn forget(&mut self, drive: DriveId, branch: BranchId) {
        self.earliest.remove(&(drive, branch));
        if let Some(old) = self.due.remove(&(drive, branch)) {
            self.queue.remove(&(old, drive, branch));
        }
    }

    /// Makes all lists of a drive due immediately.
    fn make_due(&mut self, drive: DriveId) {
        let range = (drive, BranchId(0))..=(drive, BranchId(u64::MAX));
        let all: Vec<BranchId> = self.due.range(range).map(|((_, b), _)| *b).collect();
        for branch in all {
            self.set(drive, branch, Time::ZERO);
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct DeleteSchedule {
    /// When the next delete request is sent.
    due: Time,
    /// The earliest time to which new garbage can advance `due`.
    earliest: Time,
}

impl Watch {
    /// Notes that a node's blockd process has opened its stream.
    pub(crate) fn open(&mut self, node: NodeId, process: ProcessNumber) {
        self.watchers.insert(node, process);
        self.needs_full_state.insert(node);
    }

    pub(crate) fn close(&mut self, node: NodeId) {
        self.watchers.remove(&node);
        self.needs_full_state.remove(&node);
    }

    pub(crate) fn is_watched(&self, node: NodeId) -> bool {
        self.watchers.contains_key(&node)
    }

    /// Returns the nodes whose streams are open.
    fn watching_nodes(&self) -> Vec<NodeId> {
        self.watchers.keys().copied().collect()
    }

    /// Returns the process that has the node's stream open.
    pub(crate) fn watcher(&self, node: NodeId) -> Option<ProcessNumber> {
        self.watchers.get(&node).copied()
    }

    /// Makes the drive's next delete request due as soon as the pace allows.
    pub(crate) fn hasten_delete(&mut self, drive: DriveId) {
        let schedule = self.deletes.entry(drive).or_default();
        schedule.due = schedule.earliest;
    }

    /// Notes that a drive has stored the retention list with this index.
    pub(crate) fn list_stored(&mut self, now: Time, drive: DriveId, branch: BranchId, index: CommitIndex) {
        self.acks.insert((drive, branch), index);
        self.acks_due.get_or_insert(now + ACK_DELAY);
    }

    /// Starts over with the full state, after a leader change or when the change log has overflowed.
    pub(crate) fn reset(&mut self, state: &MetaState) {
        self.needs_full_state = self.watchers.keys().copied().collect();
        self.seen = state.applied();
        self.nodes = summaries(state);
        self.down = state.drives_down();
        self.access = state.access_list();
        self.limits.refresh(state);
        self.deletes = state.garbage_drives().into_iter().map(|d| (d, DeleteSchedule::default())).collect();
        self.lists = ListSchedule::default();
        for (drive, branch, _) in state.pending_retention_lists() {
            self.lists.set(drive, branch, Time::ZERO);
        }
    }

    pub(crate) fn next_wake(&self) -> Time {
        if self.lists.draft.is_some() {
            return Time::ZERO;
        }
        let list = self.lists.queue.first().map(|(due, ..)| *due);
        self.deletes.values().map(|t| t.due).chain(list).chain(self.acks_due).min().unwrap_or(Time::NEVER)
    }
}

fn summaries(state: &MetaState) -> Vec<NodeSummary> {
    let summary = |(id, n): (&NodeId, &Node)| NodeSummary {
        node: *id,
        name: n.name.clone(),
        address: n.address.clone(),
        up: n.down.is_none(),
    };
    state.nodes().iter().map(summary).collect()
}

/// The maximum number of replicas in one delete request. The command that confirms it has 10 to 20 bytes for each.
const DELETE_BATCH: usize = 2048;

/// The minimum interval between delete requests for one drive.
const DELETE_PACE: Span = Span::millis(500);

/// The delay before an unacknowledged delete request is repeated.
const DELETE_RETRY: Span = Span::secs(10);

/// The maximum number of retention lists in one update.
const LIST_BATCH: usize = 64;

/// The ranges of views, runs of chunks and incomplete replicas that one step visits for retention lists.
const LIST_ENTRIES_PER_STEP: usize = 4096;

/// The next list for a drive and branch waits this long for each 1,024 incomplete replicas in the previous one. Each
/// batch of promotions changes the list, so a resync would otherwise cost the square of the volume's size.
const LIST_PACE: Span = Span::millis(50);

/// The maximum number of acknowledgements of retention lists in one command.
const ACK_BATCH: usize = 2048;

/// The delay before an unacknowledged retention list is sent again.
const LIST_RETRY: Span = Span::secs(10);

/// The maximum number of chunks in one update.
const CHUNKS_BATCH: usize = 4096;

/// Change log entries, merged so that each update is sent once.
#[derive(Default)]
struct ChangeSet {
    nodes: bool,
    settings: bool,
    limits: bool,
    assigned: BTreeSet<NodeId>,
    opened: Vec<(BranchId, Epoch)>,
    chunks: BTreeMap<BranchId, BTreeSet<ChunkIndex>>,
    resized: BTreeSet<BranchId>,
    fenced: Vec<(NodeId, BranchId, Epoch)>,
    cleared: Vec<(NodeId, DriveId)>,
    garbage: BTreeSet<DriveId>,
    views: BTreeSet<BranchId>,
    lists: BTreeSet<(DriveId, BranchId)>,
    jobs: BTreeSet<BranchId>,
}

impl Core {
    /// Sends all updates that are due. The leader calls this after each event.
    pub(crate) fn maintain_watch(&mut self, state: &MetaState) {
        if self.watch.seen < state.applied() {
            self.send_access(state);
            match gather(state, self.watch.seen) {
                Some(changed) => self.send_changes(state, &changed),
                None => self.watch.reset(state),
            }
            self.watch.seen = state.applied();
        }
        for node in std::mem::take(&mut self.watch.needs_full_state) {
            self.send_full_state(state, node);
        }
        self.send_deletes(state);
        self.send_retention_lists(state);
        self.propose_list_acks();
    }

    /// Commits the drives' acknowledgements of retention lists in batches.
    fn propose_list_acks(&mut self) {
        if self.watch.acks_due.is_none_or(|due| self.now < due) {
            return;
        }
        if !self.is_in_flight(ProposalKey::ListsAcked) {
            let mut lists = Vec::new();
            while lists.len() < ACK_BATCH
                && let Some(((drive, branch), index)) = self.watch.acks.pop_first()
            {
                lists.push(AckedList { drive, branch, index });
            }
            self.propose_internal(ProposalKey::ListsAcked, RetentionListsAcked { lists }.into());
        }
        self.watch.acks_due = (!self.watch.acks.is_empty()).then_some(self.now + ACK_DELAY);
    }

    fn send_changes(&mut self, state: &MetaState, changed: &ChangeSet) {
        self.send_cluster_changes(state, changed);
        self.send_session_changes(state, changed);
        if changed.settings {
            for node in self.watch.watching_nodes() {
                self.send_drive_settings(state, node);
            }
        }

        // Deletions and retention lists are only scheduled here, because they are paced and repeated.
        for drive in &changed.garbage {
            self.watch.hasten_delete(*drive);
        }
        for &(drive, branch) in &changed.lists {
            let earliest = self.watch.lists.earliest.get(&(drive, branch)).copied();
            self.watch.lists.set(drive, branch, earliest.unwrap_or(Time::ZERO));
        }
    }

    /// Sends the changes of the node table, the settings and the limits.
    fn send_cluster_changes(&mut self, state: &MetaState, changed: &ChangeSet) {
        if changed.nodes {
            self.send_nodes(state);
        }
        if changed.nodes || changed.settings {
            self.send_history_limits(state);
        }
        if changed.settings {
            for node in self.watch.watching_nodes() {
                self.notify(node, WatchUpdate::FullThreshold { percent: state.settings().full() });
                self.send_level(state, node);
            }
        }
        if changed.limits
            && let Some(update) = self.watch.limits.refresh(state)
        {
            self.notify_all(&update);
        }
    }

    /// Sends the changes that concern the sessions or the drives of a single node.
    fn send_session_changes(&mut self, state: &MetaState, changed: &ChangeSet) {
        // Send opened sessions before assignments. A node that sees an assignment without a session requests
        // a new one.
        for (branch, epoch) in &changed.opened {
            self.send_opened(state, *branch, *epoch);
        }
        for node in &changed.assigned {
            self.notify(*node, WatchUpdate::Assigned(state.assigned_to(*node)));
        }
        for (node, branch, epoch) in &changed.fenced {
            self.notify(*node, WatchUpdate::Fenced { branch: *branch, epoch: *epoch });
        }
        for (node, drive) in &changed.cleared {
            self.notify(*node, WatchUpdate::DriveCleared(*drive));
        }
        for (branch, chunks) in &changed.chunks {
            let chunks: Vec<ChunkIndex> = chunks.iter().copied().collect();
            self.send_chunks(state, *branch, &chunks);
        }
        for branch in &changed.resized {
            self.send_size(state, *branch);
        }
        for branch in &changed.views {
            self.send_views(state, *branch);
        }
        for branch in &changed.jobs {
            self.send_job(state, *branch);
        }
    }

    /// Delivers the session that was opened when its branch was created. It is sent only once; if it is lost,
    /// the node attaches by itself.
    fn send_opened(&mut self, state: &MetaState, branch: BranchId, epoch: Epoch) {
        let row = state.branches().get(&branch).filter(|row| row.epoch == epoch);
        let Some(session) = row.and_then(|row| row.session) else { return };
        // Only the process that owns the session may receive it. A node without the node table attaches later
        // instead.
        let watching = self.watch.watchers.get(&session.node) == Some(&session.process)
            && !self.watch.needs_full_state.contains(&session.node);
        // A new branch has had no session that could have left writes unfinished.
        let clean = true;
        let Some(attached) = state.attached(branch, clean) else { return };
        if watching {
            self.notify(session.node, WatchUpdate::SessionCreated(Box::new(attached)));
        }
    }

    fn send_level(&mut self, state: &MetaState, node: NodeId) {
        if let Some(level) = state.header().level {
            self.notify(node, WatchUpdate::FeatureLevel(level));
        }
    }

    /// Sends the branch's geometry and pending placement to its session.
    pub(crate) fn send_size(&mut self, state: &MetaState, branch: BranchId) {
        let Some(row) = state.branches().get(&branch) else { return };
        if let Some(session) = row.session {
            let geometry = row.geometry;
            let placement = row.pending_placement();
            let index = state.list_index();
            self.notify(session.node, WatchUpdate::Resized { branch, index, geometry, placement });
        }
    }

    /// Sends the branch's running job, or the absence of one, to its session.
    pub(crate) fn send_job(&mut self, state: &MetaState, branch: BranchId) {
        if let Some(session) = state.branches().get(&branch).and_then(|b| b.session) {
            let index = state.list_index();
            let job = state.job_order(branch);
            self.notify(session.node, WatchUpdate::Job { branch, index, job });
        }
    }

    /// Sends the branch's generations to its session.
    pub(crate) fn send_views(&mut self, state: &MetaState, branch: BranchId) {
        let session = state.branches().get(&branch).and_then(|b| b.session);
        if let (Some(session), Some(views)) = (session, state.views(branch)) {
            self.notify(session.node, WatchUpdate::Views { branch, views });
        }
    }

    /// Sends the retention lists that are due, batched by drive. Lists for a node that is not watching wait
    /// until it opens its stream.
    fn send_retention_lists(&mut self, state: &MetaState) {
        let mut lists: BTreeMap<DriveId, Vec<RetentionList>> = BTreeMap::new();
        let mut budget = LIST_ENTRIES_PER_STEP;
        // The lists that are left stay due, and follow in the next step.
        while budget > 0 {
            let Some(mut draft) = self.next_list(state, &mut budget) else { break };
            // An unfinished list lacks some incomplete replicas, which readers of snapshots would then trust.
            let is_finished = draft.advance(state, &mut budget);
            if !is_finished {
                self.watch.lists.draft = Some(draft);
                break;
            }
            let pause = Span(LIST_PACE.0 * (draft.list.incomplete.len() / 1024) as u64);
            self.watch.lists.pace(draft.drive, draft.list.branch, self.now + pause);
            lists.entry(draft.drive).or_default().push(draft.list);
        }

        for (drive, lists) in lists {
            let node = state.drives()[&drive].node;
            let mut rest = lists.into_iter();
            while !rest.as_slice().is_empty() {
                let lists = rest.by_ref().take(LIST_BATCH).collect();
                self.notify(node, WatchUpdate::Retention { drive, lists });
            }
        }
    }

    /// Returns the unfinished list, or else begins one that is due.
    fn next_list(&mut self, state: &MetaState, budget: &mut usize) -> Option<ListDraft> {
        if let Some(draft) = self.watch.lists.draft.take() {
            if !draft.is_outdated(state) {
                return Some(draft);
            }
            self.watch.lists.set(draft.drive, draft.list.branch, Time::ZERO);
        }

        while let Some((due, drive, branch)) = self.watch.lists.queue.first().copied() {
            if due > self.now {
                break;
            }

            // The list was acknowledged, or its drive or branch is gone.
            let is_pending = state.pending_lists().contains_key(&(drive, branch));
            let node = match state.drives().get(&drive) {
                Some(row) if is_pending => row.node,
                _ => {
                    self.watch.lists.forget(drive, branch);
                    continue;
                }
            };

            // The list becomes due again when the node opens its stream.
            if !self.watch.is_watched(node) {
                self.watch.lists.set(drive, branch, Time::NEVER);
                continue;
            }
            self.watch.lists.set(drive, branch, self.now + LIST_RETRY);

            // After a restore, the list depends on the drive's inventory, which reveals its leftover replicas.
            if state.awaits_inventory(drive) {
                continue;
            }
            if let Some(draft) = state.begin_list(branch, drive, budget) {
                return Some(draft);
            }
        }
        None
    }

    /// Sends the access list if it has changed. It is compared, and not derived from the change log, because many
    /// operations affect it and none may be missed.
    fn send_access(&mut self, state: &MetaState) {
        let access = state.access_list();
        if access != self.watch.access {
            self.notify_all(&WatchUpdate::Access(access.clone()));
            self.watch.access = access;
        }
    }

    /// Sends the node table and the drives that are down, as far as they have changed.
    fn send_nodes(&mut self, state: &MetaState) {
        let nodes = summaries(state);
        if nodes != self.watch.nodes {
            self.watch.nodes.clone_from(&nodes);
            self.notify_all(&WatchUpdate::Nodes(nodes));
        }

        let down = state.drives_down();
        if down != self.watch.down {
            self.watch.down.clone_from(&down);
            self.notify_all(&WatchUpdate::Down(down));
        }
    }

    /// Sends everything that a node may have missed before it opened its stream.
    fn send_full_state(&mut self, state: &MetaState, node: NodeId) {
        // The node must accept its peers before it dials them.
        self.notify(node, WatchUpdate::Access(state.access_list()));
        // The limits must be in force before the node can reach any replica.
        self.notify(node, self.watch.limits.complete());
        self.notify(node, WatchUpdate::Nodes(summaries(state)));
        self.notify(node, WatchUpdate::Down(state.drives_down()));
        self.send_level(state, node);
        self.notify(node, WatchUpdate::Assigned(state.assigned_to(node)));
        self.send_drive_settings(state, node);
        self.watch.history_limits.remove(&node);
        self.send_history_limits(state);

        for branch in state.sessions_on(node) {
            let chunks = degraded_chunks(state, branch);
            self.send_chunks(state, branch, &chunks);
            if state.branches()[&branch].generation > Generation::FIRST {
                self.send_views(state, branch);
            }
            if state.running_job(branch).is_some() {
                self.send_job(state, branch);
            }
        }
        self.notify(node, WatchUpdate::FullThreshold { percent: state.settings().full() });
        for (drive, row) in state.drives() {
            if row.node != node {
                continue;
            }
            // Earlier retention lists and delete requests may not have reached the node.
            self.watch.lists.make_due(*drive);
            if let Some(schedule) = self.watch.deletes.get_mut(drive) {
                schedule.due = Time::ZERO;
            }
        }
    }

    fn send_drive_settings(&mut self, state: &MetaState, node: NodeId) {
        let period = Span::millis(state.settings().scrub_ms);
        self.notify(node, WatchUpdate::Scrub { period });
        let settle_time = Span::millis(state.settings().settle_time_ms());
        self.notify(node, WatchUpdate::StoreSettings { map_bytes: state.settings().block_map, settle_time });
    }

    /// Sends the limit on the memory that drives may use for snapshots, to each node for which it has changed.
    fn send_history_limits(&mut self, state: &MetaState) {
        let nodes = BTreeSet::from_iter(state.drives().values().map(|row| row.node));
        self.watch.history_limits.retain(|node, _| nodes.contains(node));
        for node in nodes {
            self.send_history_limit(state, node);
        }
    }

    /// Sends a node that limit and the weights of its drives, if they have changed.
    pub(super) fn send_history_limit(&mut self, state: &MetaState, node: NodeId) {
        let mut weights = Vec::new();
        for (&drive, _) in state.drives().iter().filter(|(_, row)| row.node == node) {
            // A guess could lower the limit of a slice below what it uses. The node keeps its limits meanwhile.
            let Some(weight) = self.history_weight(state, drive) else { return };
            weights.push((drive, weight));
        }
        if weights.is_empty() {
            return;
        }

        let update =
            WatchUpdate::HistoryLimit { bytes: state.settings().history_memory, capacities: weights };
        if self.watch.history_limits.get(&node) != Some(&update) {
            self.watch.history_limits.insert(node, update.clone());
            self.notify(node, update);
        }
    }

    /// Tells the branch's session to fetch the configurations of these chunks.
    pub(crate) fn send_chunks(&mut self, state: &MetaState, branch: BranchId, chunks: &[ChunkIndex]) {
        let Some(session) = state.branches().get(&branch).and_then(|b| b.session) else { return };
        for batch in chunks.chunks(CHUNKS_BATCH) {
            self.notify(session.node, WatchUpdate::ChunksChanged { branch, chunks: batch.to_vec() });
        }
    }

    /// Orders the drives whose turn has come to erase replicas.
    fn send_deletes(&mut self, state: &MetaState) {
        let due: Vec<DriveId> = self
            .watch
            .deletes
            .iter()
            .filter(|(_, schedule)| schedule.due <= self.now)
            .map(|(drive, _)| *drive)
            .collect();
        for drive in due {
            let row = match state.drives().get(&drive) {
                Some(row) if !state.garbage(drive, 1).is_empty() => row,
                // The drive was removed, or has erased everything.
                _ => {
                    self.watch.deletes.remove(&drive);
                    continue;
                }
            };

            // The drive stays scheduled while its replicas wait, because many commands can end that wait.
            let now = self.now;
            let schedule = DeleteSchedule { due: now + DELETE_RETRY, earliest: now + DELETE_PACE };
            self.watch.deletes.insert(drive, schedule);

            // Being queued is not enough. A removed replica may have the only intact version of a block.
            let replicas = self.erasable(state, drive, DELETE_BATCH);
            if !replicas.is_empty() {
                self.notify(row.node, WatchUpdate::Delete { drive, replicas, index: state.applied() });
            }
        }
    }

    /// Sends an update to every node whose watch stream is open.
    pub(crate) fn notify_all(&mut self, update: &WatchUpdate) {
        for node in self.watch.watching_nodes() {
            self.push(node, update.clone());
        }
    }

    /// Sends an update to a node if its watch stream is open.
    pub(crate) fn notify(&mut self, node: NodeId, update: WatchUpdate) {
        if self.watch.watchers.contains_key(&node) {
            self.push(node, update);
        }
    }
}

/// Returns the chunks that are created but unhealthy, without decoding each of them.
fn degraded_chunks(state: &MetaState, branch: BranchId) -> Vec<ChunkIndex> {
    let Some(chunks) = state.chunks(branch).filter(|chunks| chunks.unhealthy() > 0) else {
        return Vec::new();
    };
    let copies = state.branches()[&branch].class.copies();
    let degraded =
        chunks.indexed_runs().filter(|(_, run)| run.first.number.0 > 0 && !is_healthy(&run.first, copies));
    degraded.flat_map(|(first, run)| first..first + run.chunks).map(ChunkIndex).collect()
}

/// Merges the changes after index `seen`. Returns `None` if the change log no longer has all of them.
fn gather(state: &MetaState, seen: LogIndex) -> Option<ChangeSet> {
    let mut set = ChangeSet::default();
    for change in state.changes_after(seen)? {
        match change {
            Change::Nodes => set.nodes = true,
            Change::Assigned(node) => {
                set.assigned.insert(*node);
            }
            Change::Opened(branch, epoch) => set.opened.push((*branch, *epoch)),
            Change::Chunks(branch, chunks) => set.chunks.entry(*branch).or_default().extend(chunks),
            Change::Resized(branch) => {
                set.resized.insert(*branch);
            }
            Change::Fenced(node, branch, epoch) => set.fenced.push((*node, *branch, *epoch)),
            Change::Cleared(node, drive) => set.cleared.push((*node, *drive)),
            Change::Garbage(drive) => {
                set.garbage.insert(*drive);
            }
            Change::Views(branch) => {
                set.views.insert(*branch);
            }
            Change::RetentionList(drive, branch) => {
                set.lists.insert((*drive, *branch));
            }
            Change::Job(branch) => {
                set.jobs.insert(*branch);
            }
            Change::Settings => set.settings = true,
            Change::Limits => set.limits = true,
            Change::Branch(_) | Change::Schedules => {}
        }
    }
    Some(set)
}
