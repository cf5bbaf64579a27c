//! Reads blocks from the replicas.
//!
//! A *fetch* reads one range for a guest's read, an unaligned write, a repair or a flatten. It starts as one
//! *segment*, which goes to the best readable replica. Blocks that are *bad* (corrupt) there become new
//! segments for the next replica. Blocks that are *absent* in a clone are looked up in its parents. A segment
//! that no replica can serve at present *stalls*, and the session retries it after the next change.
//!
//! Invariants: a fetch ends exactly once, with parts that cover its range. A block is reported as bad only
//! after every in-sync replica has been tried twice, because the first one may be repaired while the others
//! are tried (`docs/internals/consistency.md#corruption-and-repair`).
//!
//! [`Requests`](super::requests::Requests) decides when the data may be returned to the guest.

use super::split::ChunkRange;
use super::window::WriteWindow;
use crate::clone::parents::Parents;
use crate::context::Context;
use crate::event::Notice;
use crate::index::{Arena, FetchId, OpId, Slot, SlotSet};
use crate::io::parts::{FetchKind, Part, ReadData, push_merged, to_parts};
use crate::rpc::{Purpose, Segment};
use proto::bugs::Bug;
use proto::message::{BlockState, Request, View};
use proto::{BlockRange, ChunkIndex};

/// A read of one range, in progress or ended.
#[derive(Clone, Debug)]
pub(crate) struct Fetch {
    pub op: OpId,
    pub kind: FetchKind,
    /// The blocks read so far. They are in order once the fetch has ended.
    pub parts: Vec<Part>,
    pub chunk: ChunkIndex,
    /// The number of segments and parent lookups without a result.
    outstanding: u32,
    /// A replica that may have a good copy refused the read.
    refused: bool,
}

impl Segment {
    fn without(self, slot: Slot) -> Segment {
        Segment { tried: self.tried | SlotSet::of(slot), ..self }
    }
}

/// The fetches in progress. Each method that can end a fetch returns it, for the session to deliver.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reads {
    fetches: Arena<FetchId, Fetch>,
    /// Segments that no replica can serve at present.
    stalled: Vec<Segment>,
}

impl Reads {
    pub fn contains(&self, id: FetchId) -> bool {
        self.fetches.contains(id)
    }

    /// Begins a fetch for the operation `op`. It ends at once if no replica needs to be asked.
    #[must_use]
    pub fn start(
        &mut self,
        cx: &mut Context,
        window: &WriteWindow,
        parents: Option<&mut Parents>,
        op: OpId,
        kind: FetchKind,
        (chunk, range): ChunkRange,
    ) -> Option<Fetch> {
        let id =
            self.fetches.insert(Fetch { op, kind, parts: Vec::new(), chunk, outstanding: 0, refused: false });
        let (excluded, _) = self.source(id);
        let segment = Segment { fetch: id, chunk, range, tried: excluded, second_pass: false, depth: 0 };

        match (kind, parents) {
            (FetchKind::Fill, parents) => {
                self.request_inherited(cx, parents.expect("only clones are filled"), id, &[range])
            }
            (FetchKind::Repair(..), _) | (_, None) => self.request(cx, segment),
            (_, Some(parents)) => {
                for (range, present) in parents.split_by_presence(cx, window, chunk, range) {
                    if present {
                        self.request(cx, Segment { range, ..segment });
                    } else {
                        self.request_inherited(cx, parents, id, &[range]);
                    }
                }
            }
        }
        self.take_if_complete(cx, id)
    }

    /// The replicas that the fetch never reads from, and the view that it reads.
    fn source(&self, id: FetchId) -> (SlotSet, View) {
        match self.fetches[id].kind {
            FetchKind::Repair(slot, view) => (SlotSet::of(slot), view),
            _ => (SlotSet::EMPTY, View::Head),
        }
    }

    /// Sends a segment to the next replica, stalls it, or records it as bad.
    fn request(&mut self, cx: &mut Context, segment: Segment) {
        let Segment { fetch, chunk, range, tried, second_pass, .. } = segment;
        let (excluded, view) = self.source(fetch);

        if let Some(slot) = cx.choose_for_data(chunk, tried, range.count) {
            let depth = cx.peers.reads_mut(cx.members[chunk][slot].drive).begin();
            let request = Request::Read { view, range, bypass_cache: false, source_process: None };
            cx.call_replica(chunk, slot, Purpose::Fetch(Segment { depth, ..segment }, slot), request);
            self.fetches[fetch].outstanding += 1;
            return;
        }

        // A replica that cannot be read at present may have a good copy. So may a resync target that is required, and
        // that Raft may already list as in-sync. A repair does not wait for that, because it is tried again anyway.
        let members = &cx.members[chunk];
        let candidates =
            if excluded.is_empty() { members.in_sync | members.required } else { members.in_sync };
        if !tried.is_superset(candidates) {
            self.stall(cx, segment);
            self.fetches[fetch].outstanding += 1;
            return;
        }

        if second_pass {
            self.fetches[fetch].parts.push(Part::without_data(range, BlockState::Bad));
        } else {
            // A replica that was tried first may have been repaired since.
            self.request(cx, Segment { tried: excluded, second_pass: true, ..segment });
        }
    }

    fn request_inherited(&mut self, cx: &Context, parents: &mut Parents, id: FetchId, ranges: &[BlockRange]) {
        self.fetches[id].outstanding += parents.read(cx, id, &mut self.fetches[id], ranges);
    }

    /// Sets a segment aside until [`take_stalled`](Self::take_stalled).
    pub fn stall(&mut self, cx: &mut Context, segment: Segment) {
        self.stalled.push(segment);
        cx.dirty = true;
    }

    pub fn stalled_chunks(&self) -> impl Iterator<Item = ChunkIndex> {
        self.stalled.iter().map(|segment| segment.chunk)
    }

    /// Takes the stalled segments. The caller must pass each to [`retry`](Self::retry).
    pub fn take_stalled(&mut self) -> Vec<Segment> {
        std::mem::take(&mut self.stalled)
    }

    /// Lets the chunk's stalled segments try all replicas again, because slots have been reassigned.
    pub fn forget_tried(&mut self, chunk: ChunkIndex) {
        for segment in self.stalled.iter_mut().filter(|segment| segment.chunk == chunk) {
            segment.tried = SlotSet::EMPTY;
        }
    }

    /// Requests a segment again, which replaces its earlier request.
    #[must_use]
    pub fn retry(&mut self, cx: &mut Context, segment: Segment) -> Option<Fetch> {
        self.request(cx, segment);
        self.count_result(cx, segment.fetch)
    }

    /// Tries another replica after this one has refused the read although it is otherwise healthy.
    #[must_use]
    pub fn refused(&mut self, cx: &mut Context, segment: Segment, slot: Slot) -> Option<Fetch> {
        self.fetches[segment.fetch].refused = true;
        self.retry(cx, segment.without(slot))
    }

    /// Handles a replica's data for a segment.
    #[must_use]
    pub fn received(
        &mut self,
        cx: &mut Context,
        parents: Option<&mut Parents>,
        segment: Segment,
        slot: Slot,
        data: &ReadData,
    ) -> Option<Fetch> {
        let id = segment.fetch;
        let local = cx.peers.node_of(cx.members[segment.chunk][slot].drive).id == cx.local_node;
        if !data.is_valid(cx.cluster, segment.range, local) {
            return self.retry(cx, segment.without(slot));
        }

        // A repair must copy the clone's own block, and not one that it inherits.
        let is_repair = matches!(self.fetches[id].kind, FetchKind::Repair(..));
        let parents = if is_repair { None } else { parents };

        let mut absent = vec![];
        for part in to_parts(segment.range, &data.runs, Some(&data.payload)) {
            match part.state {
                BlockState::Absent if parents.is_some() => push_merged(&mut absent, part.range),
                BlockState::Bad => self.request(cx, Segment { range: part.range, ..segment.without(slot) }),
                _ => self.fetches[id].parts.push(part),
            }
        }
        if let Some(parents) = parents {
            self.request_inherited(cx, parents, id, &absent);
        }
        self.count_result(cx, id)
    }

    /// Handles the result of a lookup in the parents.
    #[must_use]
    pub fn inherited(&mut self, cx: &mut Context, id: FetchId, parts: Vec<Part>) -> Option<Fetch> {
        self.fetches[id].parts.extend(parts);
        self.count_result(cx, id)
    }

    fn count_result(&mut self, cx: &mut Context, id: FetchId) -> Option<Fetch> {
        self.fetches[id].outstanding -= 1;
        self.take_if_complete(cx, id)
    }

    /// Ends the fetch if nothing is outstanding, and returns it with its parts in order and decrypted.
    fn take_if_complete(&mut self, cx: &mut Context, id: FetchId) -> Option<Fetch> {
        if self.fetches[id].outstanding > 0 {
            return None;
        }

        let mut fetch = self.fetches.remove(id);
        fetch.parts.sort_by_key(|part| part.range.first);
        if Bug::OwnKeyForParent.fires_if(|| fetch.parts.iter().any(|part| part.level.is_some())) {
            for part in &mut fetch.parts {
                part.level = None;
            }
        }

        // A repair copies the block as it is stored.
        if !matches!(fetch.kind, FetchKind::Repair(..)) {
            cx.keys.decrypt_parts(cx.branch, cx.geometry, fetch.chunk, &mut fetch.parts);
        }

        // After a refusal, it is unknown whether the block is bad on that replica.
        if !fetch.refused {
            for part in fetch.parts.iter().filter(|part| part.is_bad()) {
                cx.notice(Notice::BadOnAllReplicas { chunk: fetch.chunk, block: part.range.first });
            }
        }
        Some(fetch)
    }
}
