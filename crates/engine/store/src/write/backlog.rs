//! The backlog: changes to records that have taken effect in memory, but have no place in the journal yet.
//!
//! A drive has a *record* for each *branch* (the history of one volume) and for each of its replicas. A
//! branch's record has the *epoch* of its newest session and its newest *retention list*, in which metad
//! names the existing snapshots. The *review* of a list marks the replicas that lack some of those snapshots.
//!
//! One request can change the records of thousands of replicas. If their entries were queued at once, the
//! writes and flushes of all guests would wait behind them. The backlog only remembers which records have
//! changed, and queues a few whenever the *intake*, the queue for the next journal batch, has room. Branches
//! take turns, and a record that changes again meanwhile needs no second entry.
//!
//! # Invariants
//!
//! - A replica's record precedes the replica's later writes and zero markers in the journal.
//! - A new epoch precedes all later entries with new content.
//! - An update of a branch's record follows all earlier changes to its replicas' records. Each response that
//!   waits for a flush belongs to such an update, so it never reports a replica or confirms a list that a
//!   crash can take back.

use crate::context::{Context, Phase};
use crate::format::slot::ReplicaRecord;
use crate::ids::ReplicaIndex;
use crate::replica::retention::Review;
use crate::write::op::{Completion, Deferred};
use proto::message::Reply;
use proto::{BranchId, ChunkIndex, Span, Time};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// Bulk work queues records only up to this number, which leaves room for writes in the same batch.
const QUEUED_RECORDS_MAX: usize = 24;
/// The interval between two [`Reply::Queued`] for a request that waits for the backlog.
const NOTICE_INTERVAL: Span = Span::millis(500);

/// The outstanding work for the records of one branch.
#[derive(Default)]
pub(crate) struct Pending {
    /// The chunks whose replicas' records have changed.
    pub chunks: BTreeSet<ChunkIndex>,
    /// The part of the newest retention list that has yet to be applied.
    pub review: Option<Review>,
    pub has_new_epoch: bool,
    /// The responses that wait for the branch's own record.
    responses: Vec<Deferred>,
}

/// The outstanding work of all branches.
#[derive(Default)]
pub(crate) struct Backlog {
    branches: BTreeMap<BranchId, Pending>,
    last_turn: Option<BranchId>,
    /// The time of the next progress report to the waiting requests. The first turn of a backlog sets it.
    next_notice: Option<Time>,
}

impl Backlog {
    pub fn is_empty(&self) -> bool {
        self.branches.is_empty()
    }

    /// Returns true if the journal may lack changes to the records of a branch.
    pub fn contains(&self, branch: BranchId) -> bool {
        self.branches.contains_key(&branch)
    }

    /// Returns true if the branch's epoch has no place in the journal yet. Its writes and fetches are blocked
    /// meanwhile.
    ///
    /// Repairs and background work proceed. They restore, move or free content that is in the journal
    /// already, and could as well have run before the epoch arrived.
    pub fn has_new_epoch(&self, branch: BranchId) -> bool {
        self.branches.get(&branch).is_some_and(|pending| pending.has_new_epoch)
    }

    /// Returns the work of an existing branch, to which the caller can add.
    pub fn of(&mut self, branch: BranchId) -> &mut Pending {
        self.branches.entry(branch).or_default()
    }

    /// Takes a replica's record out of the backlog. Returns false if it was not there.
    pub fn remove(&mut self, branch: BranchId, chunk: ChunkIndex) -> bool {
        let Some(pending) = self.branches.get_mut(&branch) else { return false };
        pending.chunks.remove(&chunk)
    }

    fn next_turn(&mut self) -> Option<BranchId> {
        let after = self.last_turn.map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.branches.range((after, Bound::Unbounded)).next().or(self.branches.first_key_value());
        self.last_turn = next.map(|(branch, _)| *branch);
        self.last_turn
    }
}

impl Context {
    /// Returns the number of records that bulk work may queue now.
    pub fn room_for_records(&self) -> usize {
        // Bulk work leaves the rest of the ring and of the round to the guests. A shutdown has no guests, and
        // runs a checkpoint only when the journal stalls.
        if self.phase == Phase::Running && self.disk().is_checkpoint_overdue() {
            return 0;
        }
        QUEUED_RECORDS_MAX.saturating_sub(self.intake.queued_records())
    }

    /// Journals a branch's record after the changed records of its replicas, and responds once it is flushed.
    pub fn respond_after_records(&mut self, branch: BranchId, response: Deferred) {
        self.backlog.of(branch).responses.push(response);
        // The higher limit lets a small request pass while the bulk work of other branches keeps the intake
        // filled.
        self.queue_backlog(branch, (2 * QUEUED_RECORDS_MAX).saturating_sub(self.intake.queued_records()));
    }

    /// Returns true if [`Context::advance_backlog`] would make progress.
    pub fn is_backlog_due(&self) -> bool {
        !self.backlog.is_empty() && self.room_for_records() > 0
    }

    /// Gives the next branch its turn.
    pub fn advance_backlog(&mut self) {
        if self.is_backlog_due()
            && let Some(branch) = self.backlog.next_turn()
        {
            self.queue_backlog(branch, self.room_for_records());
            self.report_progress();
        }
    }

    /// Keeps the waiting requests from timing out. A drive that hangs takes no turns, and so sends nothing.
    fn report_progress(&mut self) {
        if self.backlog.is_empty() {
            self.backlog.next_notice = None;
            return;
        }

        let due = *self.backlog.next_notice.get_or_insert(self.now + NOTICE_INTERVAL);
        if self.now < due {
            return;
        }

        self.backlog.next_notice = Some(self.now + NOTICE_INTERVAL);
        let responses = self.backlog.branches.values().flat_map(|pending| &pending.responses);
        let waiting = Vec::from_iter(responses.filter_map(Deferred::requester));
        for to in waiting {
            // A request with token 0 expects no response.
            if to.token != 0 {
                self.reply(to, Reply::Queued);
            }
        }
    }

    /// Queues a replica's record, if it has changed, ahead of a change to the replica's blocks.
    pub fn queue_record_before_data(&mut self, replica: ReplicaIndex) {
        if self.backlog.is_empty() {
            return;
        }
        let ReplicaRecord { branch, chunk, .. } = self.disk().records.replica(replica).record;
        if self.backlog.remove(branch, chunk) {
            self.queue_slot(branch, self.disk().records.replica(replica).slot, Completion::None);
        }
    }

    /// Empties the backlog of a branch. This is short only if the branch has few replicas.
    pub fn queue_whole_backlog(&mut self, branch: BranchId) {
        while self.backlog.contains(branch) {
            self.queue_backlog(branch, usize::MAX);
        }
    }

    /// Queues up to `limit` records of a branch's replicas, and then the branch's own record if none is left.
    fn queue_backlog(&mut self, branch: BranchId, limit: usize) {
        let mut pending = self.backlog.branches.remove(&branch).expect("the branch has a backlog");
        if let Some(review) = &mut pending.review {
            let is_finished = review.advance(self.disk_mut(), branch, &mut pending.chunks);
            if is_finished {
                pending.review = None;
            }
        }

        for _ in 0..limit {
            let Some(chunk) = pending.chunks.pop_first() else { break };
            let records = &self.disk().records;
            let replica = records.replica_index(branch, chunk).expect("a deleted replica leaves the backlog");
            self.queue_slot(branch, records.replica(replica).slot, Completion::None);
        }

        // The branch's record comes last. If a crash keeps its new epoch or retention list, it has therefore
        // kept the matching records of all replicas too.
        if !pending.chunks.is_empty() || pending.review.is_some() {
            self.backlog.branches.insert(branch, pending);
        } else if pending.has_new_epoch || !pending.responses.is_empty() {
            let slot = self.disk().records.branch(branch).expect("a deleted branch leaves the backlog").slot;
            self.queue_slot(branch, slot, Completion::AfterFlush(pending.responses));
            if pending.has_new_epoch {
                self.intake.end_epoch_wait(branch);
            }
        }
    }

    /// Asserts that the backlog names only branches and replicas that exist, and has lost no review.
    pub fn check_backlog(&self) {
        for branch in self.disk().records.branches().filter(|branch| branch.review_limit.is_some()) {
            let pending = self.backlog.branches.get(&branch.record.branch);
            assert!(pending.is_some_and(|pending| pending.review.is_some()), "no review will lift the limit");
        }
        for (id, pending) in &self.backlog.branches {
            let branch = self.disk().records.branch(*id).expect("the backlog has no deleted branch");
            assert!(
                pending.chunks.iter().all(|chunk| branch.replicas.contains_key(chunk)),
                "the backlog has a deleted replica"
            );
        }
    }
}
