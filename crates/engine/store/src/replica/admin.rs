//! The requests that change the records of branches and replicas. The admission of requests passes them here.
//!
//! A *branch* is the history of one volume. Its *session* is the one process that may write it, and each new
//! session has a higher *epoch*. A replica holds one chunk of a branch, and its *incarnation* distinguishes
//! it from earlier replicas of that chunk.
//!
//! | Request | Effect |
//! | --- | --- |
//! | `Fence` | Refuses older sessions from now on, and reports the recent writes to the new one |
//! | `Create` | Adds replicas, and deletes their older incarnations |
//! | `ResyncBegin`, `ResyncEnd` | Start and end an *attempt* to copy another replica onto this one |
//! | `Survey` | Reports which replicas are empty, so that they need no copy |
//! | `Configure` | Stores the members of a chunk, and whether each is in-sync or stale |
//! | `ClearDoubt` | Ends the *doubt*: the mark that a power loss may have undone acknowledged writes |
//! | `MarkCompared` | Records that the replicas have agreed with their peers after an unclean mount |
//!
//! Each change is made in memory at admission, so that all later requests see it. Its journal entry waits in
//! the [backlog](crate::write::backlog), which keeps bulk changes from delaying the guests. The response is
//! sent once that entry is flushed, except for a configuration update, which is confirmed when it is written.

use crate::context::{Context, Phase};
use crate::event::{Effect, Source};
use crate::format::slot::{BranchRecord, ReplicaRecord, RetentionRecord};
use crate::ids::ReplicaIndex;
use crate::replica::records::{AttemptState, BlockSet, Branch, Replica};
use crate::replica::report::FenceReports;
use crate::replica::retention::abandon_review;
use crate::state::Disk;
use crate::store::Store;
use crate::write::intake::BlockedRequest;
use crate::write::op::{Completion, Deferred, Op, ReplyTo};
use proto::bugs::Bug;
use proto::control::StoredReplica;
use proto::limits::{CHUNK_SHIFT_MAX, CHUNK_SHIFT_MIN, NAME_MAX};
use proto::message::{BranchInfo, ChunkRecord, Occupancy, Reply, Request, ResyncAttempt, Scope};
use proto::{
    BranchId, ChunkIndex, Configuration, Generation, Incarnation, LogIndex, NodeId, Refusal, Relink,
};
use std::collections::BTreeSet;

/// Maximum deleted incarnations remembered.
const MAX_TOMBSTONES: usize = 65_536;

/// Remembers metad's delete orders, so that a delayed `Create` cannot bring a deleted replica back. The
/// tombstones are kept only in memory.
#[derive(Default)]
pub(crate) struct Tombstones {
    /// The log index of the newest order.
    newest_order: LogIndex,
    /// The newest incarnations that orders named, whether or not they existed on this drive.
    incarnations: BTreeSet<Incarnation>,
}

impl Tombstones {
    /// Records a delete order. Returns false if it is older than one already seen and must be ignored.
    fn record(&mut self, replicas: &[StoredReplica], index: LogIndex) -> bool {
        if index < self.newest_order {
            return false;
        }
        self.newest_order = index;
        self.incarnations.extend(replicas.iter().map(|replica| replica.incarnation));
        while self.incarnations.len() > MAX_TOMBSTONES {
            self.incarnations.pop_first();
        }
        true
    }

    fn contains(&self, incarnation: Incarnation) -> bool {
        self.incarnations.contains(&incarnation)
    }
}

fn branch_mut(cx: &mut Context, id: BranchId) -> Result<&mut Branch, Refusal> {
    cx.disk_mut().records.branch_mut(id).ok_or(Refusal::UnknownReplica)
}

impl Store {
    /// Handles a request that changes records. Most of them end by journaling the branch's record.
    pub(crate) fn on_record_request(
        &mut self,
        to: ReplyTo,
        scope: &Scope,
        request: Request,
    ) -> Result<(), Refusal> {
        let is_fence = matches!(request, Request::Fence { .. });
        let response = match request {
            Request::Fence { number, holder, size } => {
                self.fence(scope, holder, size)?;
                Deferred::Report { to, fence: number }
            }
            Request::Create { info, chunks } => {
                self.create(scope, &info, &chunks)?;
                Deferred::Done(to)
            }
            Request::ResyncBegin { attempt } => {
                self.begin_attempt(to.source, scope, &attempt)?;
                Deferred::Done(to)
            }
            Request::Survey { size, replicas } => {
                self.begin_survey(scope, size, &replicas)?;
                Deferred::Surveyed { to, replicas }
            }
            Request::ClearDoubt => {
                end_doubt(&mut self.cx, scope)?;
                Deferred::DoubtEnded(to)
            }
            Request::MarkCompared => {
                mark_compared(&mut self.cx, scope)?;
                Deferred::Done(to)
            }
            Request::Configure { configuration } => {
                return configure(&mut self.cx, to, scope, *configuration);
            }
            Request::ResyncEnd { number } => {
                let target = self.cx.disk().check_replica(scope)?;
                self.end_attempts(|replica, attempt| {
                    (replica, attempt.number, attempt.source) == (target, number, to.source)
                });
                return Ok(());
            }
            _ => return Err(Refusal::Invalid),
        };

        // If a fence were answered before its flush, a power loss could make the drive accept the old session
        // again.
        self.cx.respond_after_records(scope.branch, response);
        if is_fence && Bug::CheckBeforeQueue.fires_if(|| self.cx.intake.queued().nth(1).is_some()) {
            self.cx.intake.overtake_queue();
        }
        Ok(())
    }

    /// Accepts the request's epoch unless it is outdated. A newer epoch cancels the previous session's large
    /// writes, blocked fetches, resync attempts, credits and reservations.
    fn adopt_epoch(&mut self, scope: &Scope) -> Result<(), Refusal> {
        let branch = branch_mut(&mut self.cx, scope.branch)?;
        if scope.epoch < branch.record.epoch {
            return Err(Refusal::OldEpoch);
        }

        branch.record.watermarks.raise(scope.watermarks);
        if scope.epoch == branch.record.epoch {
            return Ok(());
        }

        branch.record.epoch = scope.epoch;
        branch.record.holder = NodeId(0);
        self.allocator.revoke_branch_credits(branch);
        self.allocator
            .cancel_reservations(|replica| self.cx.disk().records.belongs_to(replica, scope.branch));

        // The new session's writes wait until the epoch has its place in the journal.
        self.cx.backlog.of(scope.branch).has_new_epoch = true;

        // An old session's waiting write would be missing from the fence report, and then land on this
        // replica alone.
        self.cx.cancel_large(|large| {
            large.epoch < scope.epoch && large.op.branch() == scope.branch && !Bug::ReportUndrained.fires()
        });

        let targets = self.cx.disk().records.attempt_targets(scope.branch);
        self.end_attempts(|replica, _| targets.contains(&replica));
        self.cx.cancel_blocked(|blocked| {
            matches!(blocked.request, BlockedRequest::Fetch(_)) && blocked.branch() == scope.branch
        });
        Ok(())
    }

    /// Fences a branch. Small writes admitted earlier precede the fence in the journal, so its report covers
    /// them. See `docs/internals/consistency.md#session-recovery`.
    fn fence(&mut self, scope: &Scope, holder: NodeId, size: u64) -> Result<(), Refusal> {
        self.adopt_epoch(scope)?;
        let branch = branch_mut(&mut self.cx, scope.branch)?;
        branch.record.holder = holder;
        branch.record.geometry.size = size;
        self.allocator.revoke_branch_credits(branch);
        self.allocator
            .cancel_reservations(|replica| self.cx.disk().records.belongs_to(replica, scope.branch));
        cancel_unordered(&mut self.cx, |branch, _| branch == scope.branch);
        self.reporter.on_fence(&mut self.cx, scope.branch);
        Ok(())
    }

    /// Creates or updates a branch and some of its replicas. An older incarnation of a replica is deleted.
    fn create(&mut self, scope: &Scope, info: &BranchInfo, chunks: &[ChunkRecord]) -> Result<(), Refusal> {
        let valid = info.branch == scope.branch
            && info.label.name.len() <= NAME_MAX
            && (CHUNK_SHIFT_MIN..=CHUNK_SHIFT_MAX).contains(&info.geometry.chunk_shift);
        if !valid {
            return Err(Refusal::Invalid);
        }

        let exists = self.cx.disk().records.branch(info.branch).is_some();
        if exists {
            self.adopt_epoch(scope)?;
        }
        if !chunks.is_empty() {
            self.check_new_replicas(info.branch, chunks, exists)?;
        } else if !exists {
            return Err(Refusal::UnknownReplica);
        }

        // Nothing below can be refused, so an old replica is never deleted without its replacement being
        // created.
        self.delete_older_incarnations(info.branch, chunks);
        upsert_branch(&mut self.cx, scope, info);
        for chunk in chunks {
            upsert_replica(&mut self.cx, info.branch, chunk);
        }
        Ok(())
    }

    /// Deletes the replicas that `chunks` replace. A drive holds only one replica of a chunk.
    fn delete_older_incarnations(&mut self, branch: BranchId, chunks: &[ChunkRecord]) {
        for chunk in chunks {
            let records = &self.cx.disk().records;
            let Some(old) = records.replica_index(branch, chunk.chunk) else { continue };

            // A repeated request has the same incarnation, and must keep the data that was written since.
            if records.replica(old).record.incarnation < chunk.incarnation {
                self.delete_replica(old);
            }
        }
    }

    /// Refuses replicas that were deleted or superseded, or for which there are not enough record slots.
    fn check_new_replicas(
        &self,
        branch: BranchId,
        chunks: &[ChunkRecord],
        branch_exists: bool,
    ) -> Result<(), Refusal> {
        let records = &self.cx.disk().records;
        let mut slots = usize::from(!branch_exists);
        let mut replaced = 0;
        for chunk in chunks {
            let stored = records
                .replica_index(branch, chunk.chunk)
                .map(|index| records.replica(index).record.incarnation);

            // A delayed request must not bring back a replica that metad has deleted.
            if self.tombstones.contains(chunk.incarnation) {
                return Err(Refusal::UnknownReplica);
            }
            match stored {
                None => slots += 1,
                // metad has placed a newer replica since the request was sent.
                Some(stored) if stored > chunk.incarnation => return Err(Refusal::UnknownReplica),
                Some(stored) if stored < chunk.incarnation => replaced += 1,
                Some(_) => {}
            }
        }

        // A replaced replica keeps its slot only until it is purged, so its successor may borrow a spare one.
        let needed = slots + if slots > 0 { records.spare_slots().max(replaced) } else { replaced };
        if needed > records.free_slots() { Err(Refusal::NoSpace) } else { Ok(()) }
    }

    /// Makes a replica the target of a resync attempt. Leftovers of earlier attempts and sessions are
    /// cancelled, so every later write is newer than the data to be fetched. See
    /// `docs/internals/consistency.md#resync`.
    fn begin_attempt(
        &mut self,
        source: Source,
        scope: &Scope,
        attempt: &ResyncAttempt,
    ) -> Result<(), Refusal> {
        let replica = self.cx.disk().check_replica(scope)?;
        if (attempt.chunk, attempt.target.incarnation, attempt.target.drive)
            != (scope.chunk, scope.incarnation, self.cx.drive())
        {
            return Err(Refusal::Invalid);
        }

        self.adopt_epoch(scope)?;
        let cx = &mut self.cx;
        cancel_unordered(cx, |_, other| other == replica);

        let ResyncAttempt { number, generation, size, .. } = *attempt;
        let records = &mut cx.disk_mut().records;
        records.begin_attempt(
            replica,
            AttemptState { number, source, generation, written: BlockSet::default() },
        );
        records.branch_of_mut(replica).record.geometry.size = size;
        Ok(())
    }

    /// Prepares replicas for a promotion without an attempt. A write that an earlier attempt has left behind
    /// must not land after the replica was reported as empty.
    fn begin_survey(
        &mut self,
        scope: &Scope,
        size: u64,
        replicas: &[(ChunkIndex, Incarnation)],
    ) -> Result<(), Refusal> {
        self.adopt_epoch(scope)?;
        branch_mut(&mut self.cx, scope.branch)?.record.geometry.size = size;
        let records = &self.cx.disk().records;
        let present: BTreeSet<ReplicaIndex> = replicas
            .iter()
            .filter_map(|&(chunk, incarnation)| records.find_replica(scope.branch, chunk, incarnation))
            .collect();
        self.cx.cancel_large(|large| present.contains(&large.op.replica));
        self.cx.cancel_blocked(|blocked| present.contains(&blocked.range.replica));
        Ok(())
    }

    /// Carries out metad's order to delete exactly these incarnations.
    pub(crate) fn on_delete(&mut self, replicas: Vec<StoredReplica>, index: LogIndex) {
        if self.cx.phase != Phase::Running {
            return;
        }

        let is_current = self.tombstones.record(&replicas, index);
        if is_current {
            self.deleter.add_order(self.cx.now, replicas);
        }
    }

    /// Hides a replica from requests immediately. Its layers are freed after its slot entry is flushed.
    pub(super) fn delete_replica(&mut self, replica: ReplicaIndex) {
        let cx = &mut self.cx;
        cx.cancel_large(|large| large.op.replica == replica);
        cx.cancel_blocked(|blocked| blocked.range.replica == replica);
        self.allocator.cancel_reservations(|other| other == replica);

        let Replica { slot: own_slot, record: ReplicaRecord { branch, chunk, .. }, .. } =
            *cx.disk().records.replica(replica);

        // The branch is deleted with its last replica, and must not take its outstanding responses with it.
        if cx.disk().records.branch_of(replica).replicas.len() == 1 {
            abandon_review(cx, replica);
            cx.queue_whole_backlog(branch);
            self.allocator.revoke_branch_credits(cx.disk_mut().records.branch_of_mut(replica));
        }
        cx.backlog.remove(branch, chunk);

        // The slots are emptied in reverse, so that the replica's own slot precedes those of its zero
        // markers. Otherwise a crash could keep the replica without the markers, and discarded data would
        // return.
        for slot in cx.disk_mut().records.delete_replica(replica).into_iter().rev() {
            let mut op = cx.slot_op(branch, slot);
            if slot == own_slot {
                op.replica = replica;
                self.deleter.on_queued(cx, replica);
            }
            cx.intake.push(op);
        }
    }
}

/// Cancels the matching replicas' operations that have no position in the journal yet: waiting large writes,
/// and blocked requests.
fn cancel_unordered(cx: &mut Context, matches: impl Fn(BranchId, ReplicaIndex) -> bool) {
    cx.cancel_large(|large| matches(large.op.branch(), large.op.replica) && !Bug::ReportUndrained.fires());
    cx.cancel_blocked(|blocked| matches(blocked.branch(), blocked.range.replica));
}

/// Updates a branch's record to say that its doubt has ended. The in-memory flag follows after the flush.
fn end_doubt(cx: &mut Context, scope: &Scope) -> Result<(), Refusal> {
    cx.disk().check_epoch(scope)?;
    let seq = cx.disk().journal.next_seq();
    let branch = branch_mut(cx, scope.branch)?;
    branch.record.clear_seq = seq;
    Ok(())
}

/// Records that the branch's replicas agree with their peers. A crash before the flush marks them again.
fn mark_compared(cx: &mut Context, scope: &Scope) -> Result<(), Refusal> {
    cx.disk().check_epoch(scope)?;
    let seq = cx.disk().journal.next_seq();
    let branch = branch_mut(cx, scope.branch)?;
    branch.record.compared_seq = seq;
    branch.record.unsealed_at_crash = proto::Generation(0);
    branch.uncompared = false;
    Ok(())
}

/// Updates a branch's record or creates it. A new record is journaled now, because it must precede the
/// records of its replicas.
fn upsert_branch(cx: &mut Context, scope: &Scope, info: &BranchInfo) {
    let Disk { records, journal, .. } = cx.disk_mut();
    if let Some(Branch { record, .. }) = records.branch_mut(info.branch) {
        record.geometry = info.geometry;
        record.generation = record.generation.max(info.generation);
        record.relink = Relink::furthest(record.relink.into_iter().chain(info.relink));
        cx.disk_mut().update_label(info.branch, &info.label);
        return;
    }

    let slot = records.add_branch(BranchRecord {
        branch: info.branch,
        epoch: scope.epoch,
        holder: NodeId(0),
        watermarks: scope.watermarks,
        clear_seq: journal.next_seq(),
        compared_seq: journal.next_seq(),
        unsealed_at_crash: proto::Generation(0),
        generation: info.generation,
        parent: info.parent,
        relink: info.relink,
        geometry: info.geometry,
        label: info.label.clone(),
        retention: RetentionRecord::default(),
    });
    cx.queue_slot(info.branch, slot, Completion::None);
}

/// Updates a replica's configuration or creates the replica, and journals its record if that has changed.
fn upsert_replica(cx: &mut Context, branch: BranchId, chunk: &ChunkRecord) {
    let records = &mut cx.disk_mut().records;
    if let Some(replica) = records.replica_index(branch, chunk.chunk) {
        let has_changed = records.replica_mut(replica).update_configuration(&chunk.configuration);
        if !has_changed {
            return;
        }
    } else {
        records.add_replica(ReplicaRecord {
            branch,
            chunk: chunk.chunk,
            incarnation: chunk.incarnation,
            configuration: chunk.configuration.clone(),
            complete_through: Generation(0),
            is_complete: false,
        });
    }
    cx.backlog.of(branch).chunks.insert(chunk.chunk);
}

/// Stores a chunk configuration if it is newer. A request with token 0 gets no response.
fn configure(
    cx: &mut Context,
    to: ReplyTo,
    scope: &Scope,
    configuration: Configuration,
) -> Result<(), Refusal> {
    cx.disk().check_epoch(scope)?;
    let replica = cx.disk().check_replica(scope)?;

    let stored = cx.disk_mut().records.replica_mut(replica);
    let was_stale = stored.is_stale();
    let has_changed = stored.update_configuration(&configuration);
    let is_promoted = was_stale && !stored.is_stale();

    if to.token != 0 {
        let op = cx.slot_op(scope.branch, cx.disk().records.replica(replica).slot);
        cx.intake.push(Op { completion: Completion::Done { token: to.token }, source: to.source, ..op });
    } else if has_changed {
        cx.backlog.of(scope.branch).chunks.insert(scope.chunk);
        cx.advance_backlog();
    }

    // A replica whose own record says "stale" loses any comparison after a crash, even against a drive that
    // has lost flushed writes. So its promotion to in-sync is flushed at once.
    if is_promoted {
        cx.respond_after_records(scope.branch, Deferred::Promoted);
    }
    Ok(())
}

/// Sends a response whose journal entry has been flushed.
pub(crate) fn respond(cx: &mut Context, reports: &mut FenceReports, response: Deferred) {
    match response {
        Deferred::Done(to) => cx.reply(to, Reply::Done),
        Deferred::Promoted => {}
        Deferred::RetentionApplied { branch, index } => {
            // Replacing its only replica before the flush has recreated the branch without the list.
            if let Ok(branch) = branch_mut(cx, branch)
                && index <= branch.record.retention.index
            {
                branch.flushed_list = branch.flushed_list.max(index);
            }
            cx.emit(Effect::RetentionApplied { branch, index });
        }
        Deferred::Surveyed { to, replicas } => {
            let findings =
                replicas.into_iter().map(|replica| occupancy(cx.disk(), to.branch, replica)).collect();
            cx.reply(to, Reply::Surveyed(findings));
        }
        Deferred::DoubtEnded(to) => {
            if let Ok(branch) = branch_mut(cx, to.branch) {
                branch.in_doubt = false;
            }
            cx.reply(to, Reply::Done);
        }
        Deferred::Report { to, fence } => reports.begin(cx, to, fence),
    }
}

/// Returns whether a replica exists, and whether it has any data or zeroes in any generation.
fn occupancy(disk: &Disk, branch: BranchId, (chunk, incarnation): (ChunkIndex, Incarnation)) -> Occupancy {
    let Some(index) = disk.records.find_replica(branch, chunk, incarnation) else {
        return Occupancy::Missing;
    };
    let replica = disk.records.replica(index);
    let is_empty = replica.index.entry_count() == 0 && replica.markers.is_empty();
    if is_empty { Occupancy::Empty } else { Occupancy::Occupied }
}
