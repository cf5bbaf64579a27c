//! An operation: the unit of work on the data path. It covers one range of blocks within one chunk.
//!
//! Guest requests, repairs and jobs all create operations, which [`Requests`](super::requests::Requests) owns
//! and orders. The part that currently works on an operation keeps its progress in [`Op::kind`] or
//! [`Op::space`].
//!
//! Replicas store whole blocks of 4 KiB, but guests write sectors. The first and the last block of a write
//! are its *edges* if it covers them only in part. [`Op::merge_edge`] completes them with their old contents
//! before the write is sent.

use super::credits::Reservation;
use super::relay::Staged;
use super::split::{Piece, PieceKind};
use super::verify::{Compared, Verification};
use crate::index::{OpId, RequestId};
use crate::io::parts::{Edge, Part};
use crate::recovery::repair::Repair;
use crate::request::{GuestError, ReadPiece};
use proto::limits::BLOCK;
use proto::message::Run;
use proto::{PageBuf, Payload};

/// The receiver of an operation's result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Owner {
    /// A guest request, and the position of this operation among those of the request.
    Guest(RequestId, usize),
    Repair,
    Flatten,
    /// A fill operation. This operation writes a part of its range, under the fill's lock.
    Fill(OpId),
    Shrink,
}

/// The task of an operation, with the data that it has gathered so far.
#[derive(Clone, Debug)]
pub(crate) enum OpKind {
    Write(Payload),
    Zero,
    MarkLost,
    /// Asks the drives whether a write of all these blocks would fit. It takes no lock.
    Trial,
    /// A zero write that is not sent, because its blocks read as zeroes as of the write with this sequence
    /// number.
    AlreadyZero(u64),
    /// A read, with the blocks once they have arrived.
    Read(Vec<Part>),
    /// A block status query, with the status once it has arrived.
    Map(Vec<Run>),
    Verify(Verification),
    Repair(Repair),
    /// Copies the parents' blocks into a clone, wherever the clone has none.
    Fill {
        inherited: Vec<Part>,
        /// The error of a failed write. `NoSpace` takes precedence over other errors.
        error: Option<GuestError>,
    },
}

pub(crate) type OpResult = Result<Output, GuestError>;

/// The result of a successful operation.
#[derive(Debug)]
pub(crate) enum Output {
    /// The sequence number of the write that a flush must cover, or 0 if there is none.
    Written(u64),
    /// A discard was skipped for lack of space.
    Skipped,
    Read(Vec<ReadPiece>),
    Map(Vec<Run>),
    Verified(Compared),
}

/// An operation in progress.
#[derive(Clone, Debug)]
pub(crate) struct Op {
    pub owner: Owner,
    pub piece: Piece,
    pub kind: OpKind,
    pub space: Reservation,
    /// The data of a write whose staging has ended.
    pub staged: Option<Box<Staged>>,
    /// The operation belongs to a discard, and is skipped if it finds no space.
    pub is_discard: bool,
    /// The guest cancelled the request.
    pub cancelled: bool,
    /// The number of edge reads of a write, or of writes of a fill, that are in progress.
    pub outstanding: usize,
    /// The old contents of the first and the last block of an unaligned write.
    edges: Vec<Option<Part>>,
    pub(super) lock: LockState,
}

/// An operation's position in the order that the range lock imposes.
#[derive(Clone, Debug, Default)]
pub(super) struct LockState {
    /// The operation has requested an exclusive lock, and must release it.
    pub exclusive: bool,
    /// The number of extents on which the lock is not granted yet.
    pub waiting_extents: u32,
    /// The reads that may not complete before this operation.
    pub dependents: Vec<OpId>,
    /// For a read: the number of operations that list it as a dependent.
    pub blockers: usize,
}

impl Op {
    pub fn new(owner: Owner, piece: Piece, kind: OpKind) -> Op {
        Op {
            owner,
            piece,
            kind,
            space: Reservation::default(),
            staged: None,
            is_discard: false,
            cancelled: false,
            outstanding: 0,
            edges: Vec::new(),
            lock: LockState::default(),
        }
    }

    /// The guest request that the operation belongs to, if any.
    pub fn request(&self) -> Option<RequestId> {
        if let Owner::Guest(request, _) = self.owner { Some(request) } else { None }
    }

    pub fn writes(&self) -> bool {
        matches!(
            self.kind,
            OpKind::Write(_) | OpKind::Zero | OpKind::MarkLost | OpKind::AlreadyZero(_) | OpKind::Fill { .. }
        )
    }

    pub fn needs_exclusive_lock(&self) -> bool {
        self.writes() || self.piece.kind == PieceKind::Verify
    }

    /// Whether a clean close must wait for the operation. A repair changes nothing that a guest can see, and
    /// a fill that has no lock yet only reads from the parents.
    pub fn delays_close(&self) -> bool {
        self.owner != Owner::Repair && (self.owner != Owner::Flatten || self.lock.exclusive)
    }

    /// Returns the blocks that the operation covers only in part.
    pub fn partial_blocks(&self) -> [Option<(Edge, u32)>; 2] {
        let head = self.piece.head();
        let tail = self.piece.tail();
        let range = self.piece.range;
        let first = (head != 0 || (tail != 0 && range.count == 1)).then_some((Edge::First, range.first));
        let last = (tail != 0 && range.count > 1).then_some((Edge::Last, range.end() - 1));
        [first, last]
    }

    /// Returns the [partial blocks](Self::partial_blocks) of this write, and expects
    /// [`merge_edge`](Self::merge_edge) for each. Replicas store whole blocks, so such a write is a
    /// read-modify-write under the range lock.
    pub fn begin_merge(&mut self) -> [Option<(Edge, u32)>; 2] {
        let blocks = self.partial_blocks();
        self.outstanding = blocks.iter().flatten().count();
        blocks
    }

    /// Stores the old contents of an edge block, and completes the payload once all edges have arrived.
    /// Returns `None` until then, and an error if an edge block is bad.
    pub fn merge_edge(&mut self, edge: Edge, old: Option<Part>) -> Option<Result<(), GuestError>> {
        self.edges.resize_with(2, || None);
        self.edges[edge as usize] = old;
        self.outstanding -= 1;
        if self.outstanding > 0 {
            return None;
        }

        // Any guess at the old contents would be stored under a valid checksum.
        let edges = std::mem::take(&mut self.edges);
        if edges.iter().flatten().any(Part::is_bad) {
            return Some(Err(GuestError::Io));
        }

        // A write within one block has both its ends in the first edge.
        let first = edges[Edge::First as usize].as_ref();
        let last = if self.piece.range.count > 1 { edges[Edge::Last as usize].as_ref() } else { first };

        let OpKind::Write(payload) = &mut self.kind else { unreachable!("only writes have edges") };
        let mut merged = PageBuf::copy_of(payload.bytes());
        let head = self.piece.head();
        let tail = self.piece.tail();
        let end = merged.bytes().len();
        restore(first, 0, &mut merged.bytes_mut()[..head]);
        restore(last, BLOCK - tail, &mut merged.bytes_mut()[end - tail..]);
        *payload = merged.freeze();
        Some(Ok(()))
    }
}

/// Fills `into` with the bytes of the `old` block from offset `from` on. A block without data reads as
/// zeroes.
fn restore(old: Option<&Part>, from: usize, into: &mut [u8]) {
    match old.and_then(|part| part.payload.as_ref()) {
        Some(payload) => into.copy_from_slice(&payload.bytes()[from..from + into.len()]),
        None => into.fill(0),
    }
}
