//! The table of outstanding requests to drives and to metad.
//!
//! Every request that expects a response carries a token, and the table remembers the purpose of each token.
//! A request to a drive is a *call*. `session/responses.rs` uses the purpose to route the response, and the
//! failure detector searches the table for timeouts. Writes are not listed here: they are acknowledged by
//! version (see [`crate::io::window`]).
//!
//! Invariants: tokens are never reused and grow with time, so comparing two tokens shows which request was
//! sent first. A call leaves the table when its response arrives or can no longer arrive, so a late or
//! duplicate response finds no entry and is ignored.

use crate::clone::presence::SectionId;
use crate::index::{DriveIx, FetchId, OpId, Slot, SlotSet};
use proto::limits::BLOCKS_PER_EXTENT;
use proto::work::Unit;
use proto::{BlockRange, ChunkIndex, Generation, JobId, Span, Time};
use std::collections::{BTreeMap, VecDeque};

/// A request to metad that has no response after this long is treated as failed.
const METAD_TIMEOUT: Span = Span::secs(3);

/// Matches a response to its request. The default token marks a message that expects no response.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(crate) struct Token(pub u64);

/// An outstanding request to a drive.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call {
    pub drive: DriveIx,
    pub since: Time,
    pub purpose: Purpose,
    /// The drive refused the request. It is handled as lost at the next tick.
    pub refused: bool,
}

/// Why a request was sent to a drive, with the information needed to route the response.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose {
    /// Read blocks for a fetch.
    Fetch(Segment, Slot),
    Flush,
    /// Make the drive refuse older sessions, and get its report of recent writes.
    Fence,
    /// Create the replica records of a new placement.
    Create,
    /// Record this volume size, in bytes.
    Size(u64),
    /// Clear the drive's in-doubt flag for this branch.
    EndDoubt,
    /// Check that the drive still runs the process that sent its fence report.
    ConfirmReport,
    /// Get the fingerprint of one replica.
    Compare(RoundId, Slot),
    /// Check a stale replica of this chunk for flushed writes that the survivors of a power failure lack.
    Examine(ChunkIndex),
    /// Clear the drive's mark that its replicas of this branch are uncompared.
    MarkCompared,
    /// Find the empty replicas in a batch, and record this volume size, in bytes.
    Survey(u64),
    /// Create the replica records that a survey has found to be missing.
    CreateTargets,
    /// Begin a resync attempt on its target.
    BeginResync(AttemptId),
    /// Create the missing replica record on a resync target.
    CreateTarget(AttemptId),
    /// Let a resync target list its source and copy the differences.
    Copy(AttemptId),
    /// Refill the stock of credits.
    Credits,
    /// Check whether the drive has space for this operation.
    Probe(OpId),
    /// Get the block status for an operation.
    Map(OpId, ChunkIndex),
    /// Find the extents that a clone has itself.
    Presence(SectionId),
    /// Hash the extents of one replica.
    Verify(OpId, ChunkIndex, Slot),
    /// Overwrite a bad block of one replica.
    Repair(OpId, ChunkIndex, Slot),
    /// Flatten: find the absent blocks of a range.
    FindAbsent(ChunkIndex, BlockRange),
    /// Flatten: check whether a view has any absent block. Holds the number of the round of checks.
    CheckAbsence(u64),
    /// Flatten: record the branch's new parent. Holds the number of the round.
    Relink(u64),
    /// Shrink: find the written blocks of a range.
    FindWritten(ChunkIndex, BlockRange),
    /// Read an extent for reconciliation.
    Reconcile(ExtentKey, Slot),
    /// Check whether a drive serves again.
    Ping,
    /// A request that timed out and was repeated on another drive. The response is no longer needed, but the
    /// drive stays overdue until it arrives.
    Abandoned,
}

/// Why a request was sent to metad.
#[derive(Clone, Debug)]
pub(crate) enum MetaPurpose {
    /// Change the membership of these chunks.
    Proposal(Vec<ChunkIndex>),
    /// Look up the configurations of these chunks.
    Chunks(Vec<ChunkIndex>),
    /// Commit a placement whose replica records have been created.
    Created,
    /// End the session.
    Detach,
    /// Get the branch's views, and optionally report a generation as drained and flushed.
    Views(Option<Generation>),
    /// Request the space for a flatten or a consolidation. Holds the number of the job's round.
    Space(u64),
    /// Ask whether a write should wait for space on these drives.
    NeedSpace(Vec<proto::DriveId>),
    /// Detach a flattened clone from its parent, which completes this job.
    DetachParent(JobId),
    /// Report whether the volume still equals a rewind point.
    IdleReport,
    /// Report the outcome of a shrink.
    Shrunk,
    /// Report that unflushed writes may have been lost.
    DataLoss,
    /// Ask whether recovery may go on without the absent replicas.
    AbsentReplicas,
    /// Report that the replicas of a chunk differ, and that none wins.
    ComparisonUndecided,
}

/// The outstanding requests of one session. Drives and metad draw their tokens from one sequence.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rpc {
    /// Sorted by token. A B-tree would keep allocating nodes, because the tokens only rise.
    drives: VecDeque<(Token, Call)>,
    metad: BTreeMap<Token, (Time, MetaPurpose)>,
    last: Token,
}

impl Rpc {
    /// The token of the most recent request.
    pub fn last_token(&self) -> Token {
        self.last
    }

    /// Enters a call, and returns the token to send with it.
    pub fn begin(&mut self, now: Time, drive: DriveIx, purpose: Purpose) -> Token {
        let token = self.new_token();
        self.drives.push_back((token, Call { drive, since: now, purpose, refused: false }));
        token
    }

    /// Returns a token that no other request has.
    pub fn new_token(&mut self) -> Token {
        self.last.0 += 1;
        self.last
    }

    /// Returns the drive to which an outstanding request was sent.
    pub fn drive_of(&self, token: Token) -> Option<DriveIx> {
        self.position(token).map(|at| self.drives[at].1.drive)
    }

    fn position(&self, token: Token) -> Option<usize> {
        self.drives.binary_search_by_key(&token, |(token, _)| *token).ok()
    }

    /// Removes a call. Returns `None` if it has already ended.
    pub fn take(&mut self, token: Token) -> Option<Call> {
        self.drives.remove(self.position(token)?).map(|(_, call)| call)
    }

    /// Puts a call that was taken back into the table, because it is not finished yet.
    pub fn restore(&mut self, token: Token, call: Call) {
        self.drives.insert(self.drives.partition_point(|(other, _)| *other < token), (token, call));
    }

    /// Restarts the timeout of a call, if it is still outstanding.
    pub fn restart_timeout(&mut self, now: Time, token: Token) {
        if let Some(at) = self.position(token) {
            self.drives[at].1.since = now;
        }
    }

    /// Iterates over the outstanding requests to drives, oldest first.
    pub fn calls(&self) -> impl Iterator<Item = (Token, &Call)> {
        self.drives.iter().map(|(token, call)| (*token, call)).inspect(|_| Unit::Item.count(1))
    }

    pub fn tokens(&self, matches: impl Fn(&Call) -> bool) -> Vec<Token> {
        self.calls().filter(|(_, call)| matches(call)).map(|(token, _)| token).collect()
    }

    /// Whether the drive has an outstanding call with a matching purpose.
    pub fn is_pending(&self, drive: DriveIx, matches: impl Fn(Purpose) -> bool) -> bool {
        self.calls().any(|(_, call)| call.drive == drive && matches(call.purpose))
    }

    /// Forgets the matching calls, so that their responses are ignored.
    pub fn cancel(&mut self, matches: impl Fn(&Call) -> bool) {
        Unit::Item.count(self.drives.len());
        self.drives.retain(|(_, call)| !matches(call));
    }

    pub fn begin_metad(&mut self, now: Time, purpose: MetaPurpose) -> Token {
        self.last.0 += 1;
        self.metad.insert(self.last, (now, purpose));
        self.last
    }

    pub fn take_metad(&mut self, token: Token) -> Option<MetaPurpose> {
        self.metad.remove(&token).map(|(_, purpose)| purpose)
    }

    pub fn metad_calls(&self) -> impl Iterator<Item = &MetaPurpose> {
        self.metad.values().map(|(_, purpose)| purpose)
    }

    /// Forgets all requests. Tokens continue from where they were.
    pub fn clear(&mut self) {
        *self = Rpc { last: self.last, ..Rpc::default() };
    }

    pub fn timed_out_metad(&self, now: Time) -> Vec<Token> {
        let timed_out = self.metad.iter().filter(|(_, (since, _))| now.since(*since) > METAD_TIMEOUT);
        timed_out.map(|(token, _)| *token).collect()
    }
}

/// The delay before a request to metad is repeated: it doubles with each try, from 50 ms up to 1 s.
pub(crate) fn backoff(tries: u32) -> Span {
    Span::millis((50 << tries.min(5)).min(1000))
}

/// A range of a fetch that is requested from one replica at a time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Segment {
    pub(crate) fetch: FetchId,
    pub chunk: ChunkIndex,
    pub(crate) range: BlockRange,
    /// The replicas that failed to deliver the range in this pass.
    pub tried: SlotSet,
    /// All in-sync replicas have already been tried once.
    pub(crate) second_pass: bool,
    /// The number of reads in flight on the replica's drive when the segment was sent, including itself.
    pub depth: u32,
}

/// One comparison of a chunk's replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RoundId {
    pub chunk: ChunkIndex,
    /// Unique within the session.
    pub(crate) number: u64,
}

/// An extent in one generation. Extents are rewritten in the order of this key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct ExtentKey {
    pub(crate) generation: Generation,
    pub chunk: ChunkIndex,
    pub(crate) extent: u32,
}

impl ExtentKey {
    pub(crate) fn range(self) -> BlockRange {
        BlockRange::new(self.extent * BLOCKS_PER_EXTENT, BLOCKS_PER_EXTENT)
    }
}

/// One attempt to resync a replica of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct AttemptId {
    pub chunk: ChunkIndex,
    /// Unique within the session.
    pub number: u64,
}
