//! Serves guest reads of a snapshot (`volume@snapshot`) on any node, without a session.
//!
//! The reader owns the guest's requests, and gets the blocks from a [`Chain`], which reads the snapshot and
//! its ancestors (the *levels*) from their replicas. It never writes. If the replicas do not know the
//! snapshot, the reader *checks* with metad whether it still exists. Reads of a deleted snapshot fail, and
//! never return zeroes.
//!
//! Only `recovery accept-stale` changes a snapshot's contents: an operator declares a replica that has missed
//! writes to be the valid one. The snapshot then gets a new ID. A running backup must not store the outdated
//! blocks under the old one. When a replica that was not in-sync delivers its first blocks, the reader
//! therefore *withholds* its results and checks the ID. If metad is unavailable, the reads complete
//! nevertheless, and the check is repeated. Once metad has reported an unfinished acceptance, however, they
//! wait for its outcome.

use super::chain::{Chain, Output, Want, is_chain_token};
use crate::index::{Arena, LookupId, RequestId};
use crate::io::parts::{Part, to_read_pieces};
use crate::io::requests::push_empty;
use crate::io::split::{Piece, PieceKind, Splitter};
use crate::keyring::Keyring;
use crate::request::{GuestError, GuestOp, GuestReply, GuestRequest, ReadPiece};
use crate::rpc::Token;
use proto::control::{MetaRefusal, MetaRequest, MetaResponse, SnapshotInfo};
use proto::message::{ReplyFrame, RequestFrame, Run};
use proto::{Generation, Geometry, NodeId, Span, Ticket, Time};
use std::collections::VecDeque;

/// The most pieces of one request in progress.
const MAX_PIECES: u32 = 16;
/// The interval between two checks whether the snapshot still exists.
const CHECK_INTERVAL: Span = Span::millis(200);

/// An input to a [`SnapshotReader`].
#[derive(Clone, Debug)]
pub enum ReaderEvent {
    /// A request from a guest. It is completed exactly once, by [`ReaderEffect::Complete`].
    Guest(GuestRequest),
    /// A connection to a node has been established. The local node always counts as connected.
    Connected {
        /// The node at the other end.
        node: NodeId,
    },
    /// The connection to a node has ended, so its outstanding responses will not arrive.
    Disconnected {
        /// The node at the other end.
        node: NodeId,
    },
    /// The response to a [`ReaderEffect::Send`].
    Reply {
        /// The sender.
        node: NodeId,
        /// The message.
        frame: ReplyFrame,
    },
    /// The response to a [`ReaderEffect::Meta`].
    Meta {
        /// The token of the request.
        token: u64,
        /// metad's response.
        response: MetaResponse,
    },
    /// The time returned by [`SnapshotReader::next_wake`] has come.
    Wake,
}

/// An output of a [`SnapshotReader`], for the caller to carry out.
#[derive(Clone, Debug)]
pub enum ReaderEffect {
    /// Sends a request to a node, which may be the local one.
    Send {
        /// The receiver.
        node: NodeId,
        /// The request.
        frame: Box<RequestFrame>,
    },
    /// Completes a guest request.
    Complete {
        /// The ticket of the request.
        ticket: Ticket,
        /// The outcome to return to the guest.
        result: Result<GuestReply, GuestError>,
    },
    /// Sends a request to metad.
    Meta {
        /// Identifies the response.
        token: u64,
        /// The request.
        request: MetaRequest,
    },
    /// A read has failed because the snapshot was deleted, or the snapshot has lost data. This is reported
    /// once.
    SnapshotDeleted,
}

type Completion = (Ticket, Result<GuestReply, GuestError>);

#[derive(Debug)]
struct Request {
    ticket: Ticket,
    splitter: Splitter,
    /// One entry per piece.
    response: Response,
    outstanding: u32,
    error: Option<GuestError>,
}

#[derive(Debug)]
enum Response {
    Read(Vec<Vec<ReadPiece>>),
    Map(Vec<Vec<Run>>),
}

/// A piece of a request that the chain is reading, with its position in the response.
#[derive(Debug)]
struct Lookup {
    request: RequestId,
    position: usize,
    piece: Piece,
}

/// The state machine that serves a read-only export of a snapshot. It is driven like a
/// [`Session`](crate::Session).
#[derive(Debug)]
pub struct SnapshotReader {
    /// metad's description of the snapshot when it was opened. Only the levels are updated.
    found: SnapshotInfo,
    keys: Keyring,
    chain: Chain,
    requests: Arena<RequestId, Request>,
    lookups: Arena<LookupId, Lookup>,
    effects: VecDeque<ReaderEffect>,
    /// The outstanding check whether the snapshot still exists.
    check_token: Option<u64>,
    check_wanted: bool,
    /// A read has failed because the snapshot was deleted, and whether that has been reported.
    deleted: bool,
    deletion_reported: bool,
    /// The results that wait for the check in progress.
    withheld: Option<Vec<Completion>>,
    /// metad has reported an unfinished `recovery accept-stale`, and no check has had a result since.
    awaits_acceptance: bool,
    /// The snapshot has another ID by now, so all requests fail.
    changed: bool,
    check_after: Time,
    next_token: u64,
}

impl SnapshotReader {
    /// Creates a reader on the local `node` for the snapshot that metad has found. If the
    /// snapshot is encrypted, its reads fail until [`unlock`](Self::unlock) has supplied the keys.
    pub fn new(found: SnapshotInfo, cluster: proto::ClusterId, node: NodeId, now: Time) -> SnapshotReader {
        let chain = Chain::new(cluster, node, found.geometry.chunk_shift, &found.levels, now);
        let mut reader = SnapshotReader {
            keys: Keyring::new(found.keys.as_ref()),
            found,
            chain,
            requests: Arena::default(),
            lookups: Arena::default(),
            effects: VecDeque::new(),
            check_token: None,
            check_wanted: false,
            deleted: false,
            deletion_reported: false,
            withheld: None,
            awaits_acceptance: false,
            changed: false,
            check_after: now,
            next_token: 0,
        };
        reader.process_chain_output(now);
        reader
    }

    /// Takes the keys that the reader needs from `keys`.
    pub fn unlock(&mut self, keys: &Keyring) {
        self.keys = keys.for_branches(self.found.keys.as_ref());
    }

    /// The size and chunk size of the snapshot.
    pub fn geometry(&self) -> Geometry {
        self.found.geometry
    }

    /// The branch that the snapshot belongs to.
    pub fn branch(&self) -> proto::BranchId {
        self.found.levels.first().map_or(proto::BranchId(0), |level| level.branch)
    }

    fn generation(&self) -> Generation {
        self.found.levels.first().map_or(Generation(0), |level| level.generation)
    }

    /// Returns the next effect. Effects must be carried out in this order.
    pub fn poll(&mut self) -> Option<ReaderEffect> {
        self.effects.pop_front()
    }

    /// The time at which the reader needs [`ReaderEvent::Wake`], or `Time::NEVER` if no timer is running.
    pub fn next_wake(&self) -> Time {
        let next_check =
            if self.check_wanted && self.check_token.is_none() { self.check_after } else { Time::NEVER };
        self.chain.next_wake().min(next_check)
    }

    /// Processes one event. The caller must drain the effects with [`poll`](Self::poll) afterwards.
    pub fn handle(&mut self, now: Time, event: ReaderEvent) {
        match event {
            ReaderEvent::Guest(request) => self.accept(now, request),
            ReaderEvent::Connected { node } => self.chain.connected(now, node),
            ReaderEvent::Disconnected { node } => self.chain.disconnected(now, node),
            ReaderEvent::Reply { node, frame } => {
                self.chain.node_replied(now, node, Token(frame.token), frame.reply)
            }
            ReaderEvent::Meta { token, response } => {
                self.chain.metad_responded(now, Token(token), &response);
                if self.check_token == Some(token) {
                    self.check_ended(now, response);
                }
            }
            ReaderEvent::Wake => self.chain.advance(now),
        }
        self.process_chain_output(now);
        #[cfg(debug_assertions)]
        proto::work::uncounted(|| self.check());
    }

    /// Ends the check, and releases the withheld results unless an acceptance is unfinished.
    fn check_ended(&mut self, now: Time, response: MetaResponse) {
        self.check_token = None;
        self.check_after = now + CHECK_INTERVAL;
        self.check_responded(now, response);

        let has_result = !self.check_wanted;
        if has_result {
            self.awaits_acceptance = false;
        }
        if !self.awaits_acceptance {
            for (ticket, result) in self.withheld.take().unwrap_or_default() {
                self.complete(ticket, result);
            }
        }
    }

    /// Handles metad's response on whether the snapshot still exists.
    fn check_responded(&mut self, now: Time, response: MetaResponse) {
        match response {
            MetaResponse::Snapshot(current) => {
                self.check_wanted = false;
                // Only the first level identifies the snapshot, because its ancestors may have been flattened
                // or consolidated.
                let deleted = current.levels.first() != self.found.levels.first();
                self.changed |= !deleted && current.id != self.found.id;
                self.deleted |= self.changed;
                self.chain.set_deleted(now, deleted);
                if !deleted && current.levels != self.found.levels {
                    self.chain.relink(now, &current.levels);
                    self.found.levels = current.levels;
                }
            }
            MetaResponse::Refused(MetaRefusal::NoSuchSnapshot | MetaRefusal::NoSuchVolume) => {
                self.check_wanted = false;
                self.chain.set_deleted(now, true);
            }
            MetaResponse::Refused(MetaRefusal::NotReady) => self.awaits_acceptance = true,
            // Any other response proves nothing, so the check is repeated.
            _ => {}
        }
    }

    /// Turns the chain's output into effects and results, and begins a check if one is due.
    fn process_chain_output(&mut self, now: Time) {
        let has_read_unproven = self.chain.take_unproven_read();
        if has_read_unproven {
            self.withheld.get_or_insert_default();
            // A check that is already in progress may describe the time before this read.
            self.check_token = None;
            self.check_wanted = true;
            self.check_after = now;
        }

        while let Some(output) = self.chain.poll() {
            match output {
                Output::Send { node, frame } => {
                    self.effects.push_back(ReaderEffect::Send { node, frame: frame.into() })
                }
                Output::Meta { token, request } => {
                    self.effects.push_back(ReaderEffect::Meta { token: token.0, request })
                }
                Output::Done { id, parts } => self.lookup_ended(now, id, parts),
                Output::ViewUnknown => self.check_wanted = true,
            }
        }

        if self.deleted && !self.deletion_reported {
            self.deletion_reported = true;
            self.effects.push_back(ReaderEffect::SnapshotDeleted);
        }

        if self.check_wanted && self.check_token.is_none() && now >= self.check_after {
            self.begin_check();
        }
    }

    /// Asks metad for the snapshot's current ID and levels.
    fn begin_check(&mut self) {
        self.next_token += 1;
        assert!(!is_chain_token(Token(self.next_token)), "a token collides with those of the chain");
        self.check_token = Some(self.next_token);

        // The names are left out, because they may have passed to another snapshot.
        let view = Some((self.branch(), self.generation()));
        let request = MetaRequest::Snapshot { volume: String::new(), snapshot: String::new(), view };
        self.effects.push_back(ReaderEffect::Meta { token: self.next_token, request });
    }

    fn accept(&mut self, now: Time, GuestRequest { ticket, op }: GuestRequest) {
        // A snapshot has nothing to flush.
        if matches!(op, GuestOp::Flush) {
            self.complete(ticket, Ok(GuestReply::Done));
            return;
        }

        match self.validate(ticket, &op) {
            Ok(request) => {
                let id = self.requests.insert(request);
                self.split(now, id);
            }
            Err(error) => self.complete(ticket, Err(error)),
        }
    }

    /// Validates a request other than a flush.
    fn validate(&self, ticket: Ticket, op: &GuestOp) -> Result<Request, GuestError> {
        let (kind, offset, len, response) = match *op {
            GuestOp::Read { .. } if self.keys.is_locked() => return Err(GuestError::Io),
            GuestOp::Read { offset, len } => {
                (PieceKind::Read, offset, len.into(), Response::Read(Vec::new()))
            }
            GuestOp::Map { offset, len } => (PieceKind::Map, offset, len, Response::Map(vec![])),
            // Changes are known only relative to an older generation.
            GuestOp::Changes { offset, len, since } if since < self.generation() => {
                (PieceKind::Changes(since), offset, len, Response::Map(vec![]))
            }
            GuestOp::Write { .. }
            | GuestOp::Discard { .. }
            | GuestOp::WriteZeroes { .. }
            | GuestOp::MarkLost { .. } => {
                return Err(GuestError::ReadOnly);
            }
            GuestOp::Changes { .. } | GuestOp::Verify { .. } => return Err(GuestError::Invalid),
            GuestOp::Flush => unreachable!("a flush has no pieces"),
        };
        if len == 0 || offset.checked_add(len).is_none_or(|end| end > self.found.geometry.size) {
            return Err(GuestError::Invalid);
        }

        let splitter = Splitter::new(kind, offset, len);
        Ok(Request { ticket, splitter, response, outstanding: 0, error: None })
    }

    /// Completes a request, or withholds its result. It fails if the snapshot's contents have changed.
    fn complete(&mut self, ticket: Ticket, result: Result<GuestReply, GuestError>) {
        let result = if self.changed { Err(GuestError::Io) } else { result };
        match &mut self.withheld {
            Some(withheld) => withheld.push((ticket, result)),
            None => self.effects.push_back(ReaderEffect::Complete { ticket, result }),
        }
    }

    /// Starts as many pieces of a request as may be in progress.
    fn split(&mut self, now: Time, id: RequestId) {
        let geometry = self.found.geometry;
        while self.requests[id].outstanding < MAX_PIECES && self.requests[id].error.is_none() {
            let request = &mut self.requests[id];
            let Some(piece) = request.splitter.next(geometry) else { return };
            request.outstanding += 1;
            let (position, want) = match (&mut request.response, piece.kind) {
                (Response::Read(results), _) => (push_empty(results), Want::Data),
                (Response::Map(results), PieceKind::Changes(since)) => {
                    (push_empty(results), Want::Changes(since))
                }
                (Response::Map(results), _) => (push_empty(results), Want::States),
            };
            let lookup = self.lookups.insert(Lookup { request: id, position, piece });
            self.chain.look_up(now, lookup, 0, (piece.chunk, piece.range), want);
        }
    }

    /// Records the result of a piece, and completes its request after the last one.
    fn lookup_ended(&mut self, now: Time, lookup: LookupId, parts: Option<Vec<Part>>) {
        let Lookup { request: id, position, piece } = self.lookups.remove(lookup);
        // A query for changes also fails if only the older generation was deleted.
        self.deleted |= parts.is_none() && !matches!(piece.kind, PieceKind::Changes(_));

        let branch = self.branch();
        let request = &mut self.requests[id];
        request.outstanding -= 1;
        match (parts, &mut request.response) {
            (Some(mut parts), Response::Read(results)) if !parts.iter().any(Part::is_bad) => {
                self.keys.decrypt_parts(branch, self.found.geometry, piece.chunk, &mut parts);
                results[position] = to_read_pieces(parts, &piece);
            }
            (Some(parts), Response::Map(results)) => results[position] = parts.iter().map(to_run).collect(),
            _ => request.error = Some(GuestError::Io),
        }

        self.split(now, id);
        if self.requests[id].outstanding > 0 {
            return;
        }

        let request = self.requests.remove(id);
        let result = match (request.error, request.response) {
            (Some(error), _) => Err(error),
            (None, Response::Read(results)) => Ok(GuestReply::Read(results.into_iter().flatten().collect())),
            (None, Response::Map(results)) => Ok(GuestReply::Map(results.into_iter().flatten().collect())),
        };
        self.complete(request.ticket, result);
    }

    /// Checks the invariants. Debug builds do this after every event.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is broken, which is always a bug in this crate.
    pub fn check(&self) {
        let all_active = self.requests.values().all(|request| request.outstanding > 0);
        assert!(all_active, "a request without pieces in progress was not completed");
        let idle = self.chain.is_idle();
        assert_eq!(self.lookups.is_empty(), idle, "a lookup is unknown to the chain or its owner");
    }
}

fn to_run(part: &Part) -> Run {
    Run { count: part.range.count, state: part.state, version: part.version, generation: Generation(0) }
}
