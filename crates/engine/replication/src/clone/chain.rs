//! Reads a snapshot and its ancestors, without a session.
//!
//! A clone's session uses a [`Chain`] to read its parents, and a snapshot reader uses one for everything.
//! Like its owner, the chain does no I/O: it takes responses and the time, and queues [`Output`]s.
//!
//! Each *level* of the chain is a *view*: a snapshot of one branch, which no longer changes. A block that is
//! *absent* in one level is looked up in the next, and reads as zeroes if it is absent in the last. A lookup
//! is a [`Search`]. It is divided into [`Segment`]s as its blocks turn out to be in different levels, or to
//! be *bad* (corrupt) on a replica.
//!
//! Replicas serve requests under `READER_EPOCH` only from views that they retain completely. So any replica's
//! data is correct, even a stale one's, and no lease is needed. In one *round*, the local replica is tried
//! first, then the in-sync ones, then the rest. When all have failed, the chain requests their locations from
//! metad again and starts another round.
//!
//! The exception is an *uncompared* replica, whose drive has crashed and may have lost flushed writes. It
//! refuses the first request. It is asked again only if no other replica is left, under the rules of
//! [`uncompared`](super::uncompared).
//!
//! Invariant: a block that no replica could be queried for is never taken for zeroes. Its lookup waits.

use super::gaps::{Gapped, join, without_gaps};
use super::uncompared::{Candidate, UncomparedChoice, agree};
use crate::index::{Arena, LookupId, SearchId};
use crate::io::parts::{Part, ReadData, covers, push_merged, to_parts};
use crate::rpc::Token;
use proto::control::{MetaRequest, MetaResponse};
use proto::limits::{BLOCK, READER_EPOCH, RESPONSE_TIMEOUT};
use proto::message::{BlockState, Reply, Request, RequestFrame, Run, Scope, View};
use proto::{
    BlockRange, ChunkIndex, ConfigNumber, Configuration, Epoch, Generation, Level, NodeId, Payload, Refusal,
    ReplicaLocation, Set, Span, Time,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The delay between two rounds over the replicas.
const ROUND_INTERVAL: Span = Span::millis(200);
/// The longest timeout of a request to a replica.
const TIMEOUT_MAX: Span = Span::secs(16);
/// A request to metad is repeated if it has no response after this long.
const METAD_TIMEOUT: Span = Span::secs(3);
/// How long metad's response that the view does not exist is trusted. It may exist under another name.
const DELETED_LIFETIME: Span = Span::secs(2);
/// The most chunks in one request to metad.
const BATCH: usize = 1024;
/// Set in all tokens of the chain, to distinguish them from those of its owner.
const CHAIN_TOKEN_BIT: u64 = 1 << 47;

pub(crate) fn is_chain_token(token: Token) -> bool {
    token.0 & CHAIN_TOKEN_BIT != 0
}

/// The information that a lookup asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Want {
    Data,
    /// Only the block status.
    States,
    /// The block status of the starting level alone, without descending.
    LevelStates,
    /// The blocks of the starting level that changed after this generation.
    Changes(Generation),
}

impl Want {
    /// Whether absent blocks are looked up in the next level.
    fn descends(self) -> bool {
        matches!(self, Want::Data | Want::States)
    }
}

/// A message for the owner to send, or a result for it.
#[derive(Clone, Debug)]
pub(crate) enum Output {
    Send {
        node: NodeId,
        frame: RequestFrame,
    },
    Meta {
        token: Token,
        request: MetaRequest,
    },
    /// A lookup has ended. `parts` are in order. They are `None` if the view has been deleted, or if the
    /// lookup was for a single level that [`Chain::relink`] has replaced.
    Done {
        id: LookupId,
        parts: Option<Vec<Part>>,
    },
    /// A replica or metad does not know the view, and no reachable replica has served it. The owner should
    /// ask metad whether the levels have changed.
    ViewUnknown,
}

/// A level, and the locations of its replicas as far as they are known.
#[derive(Clone, Debug)]
struct LevelState {
    level: Level,
    chunks: BTreeMap<ChunkIndex, Configuration>,
    /// The replicas that were not in-sync when their chunk was first located, and that have not been read
    /// since. `recovery accept-stale` can make such a replica serve a view that it has only in part.
    unproven: Set<(ChunkIndex, ReplicaLocation)>,
    /// The chunks whose replica locations are to be requested.
    wanted: BTreeSet<ChunkIndex>,
    /// The chunks that are requested after those, so that later reads do not depend on metad.
    to_prefetch: std::ops::Range<u32>,
    /// The outstanding request to metad: its token, its chunks and its start.
    request: Option<(Token, BTreeSet<ChunkIndex>, Time)>,
    request_after: Time,
}

impl LevelState {
    fn is_in_sync(&self, chunk: ChunkIndex, location: ReplicaLocation) -> bool {
        let Some(configuration) = self.chunks.get(&chunk) else { return false };
        configuration.in_sync().any(|member| member.location == location)
    }

    fn needs_locations(&self) -> bool {
        !self.wanted.is_empty() || !self.to_prefetch.is_empty()
    }

    /// Records the replicas of a chunk. One that was stale at first, or has appeared since, is `unproven`.
    fn locate(&mut self, chunk: ChunkIndex, configuration: &Configuration) {
        proto::work::Unit::Chunk.count(1);
        let previous = self.chunks.insert(chunk, configuration.clone());
        let unproven = configuration.members.iter().filter(|member| match &previous {
            Some(previous) => previous.members.iter().all(|known| known.location != member.location),
            None => !member.in_sync(),
        });
        self.unproven.extend(unproven.map(|member| (chunk, member.location)));
    }
}

/// The initial states of the levels. A level hides everything beyond its own size in the levels below it,
/// because the volume was that small when the level was sealed.
fn level_states(levels: &[Level], chunk_shift: u8, now: Time) -> impl Iterator<Item = LevelState> {
    let mut smallest = u64::MAX;
    levels.iter().map(move |level| {
        smallest = smallest.min(level.size);
        let chunks = u32::try_from(smallest.div_ceil(1 << chunk_shift)).expect("at most 2^20 chunks");
        LevelState {
            level: Level { size: smallest, ..*level },
            chunks: BTreeMap::new(),
            unproven: Set::default(),
            wanted: BTreeSet::new(),
            to_prefetch: 0..chunks,
            request: None,
            request_after: now,
        }
    })
}

/// A lookup in progress.
#[derive(Clone, Debug)]
struct Search {
    id: LookupId,
    want: Want,
    chunk: ChunkIndex,
    parts: Vec<Part>,
    /// The number of segments without a result.
    outstanding: u32,
    failed: bool,
}

/// A range of a search that is looked up in one level.
#[derive(Clone, Debug)]
struct Segment {
    search: SearchId,
    level: usize,
    pub(crate) range: BlockRange,
    /// The blocks of `range` that are read in passing, and that the search gets elsewhere.
    gaps: Vec<BlockRange>,
    /// The replicas that failed to deliver the range in this round. `unknown` counts those that do not know
    /// the view, and `bad` the in-sync ones on which the blocks are corrupt.
    tried: Vec<ReplicaLocation>,
    unknown: usize,
    bad: usize,
    /// The tried replicas that are uncompared, and that serve the range if no other one does.
    uncompared: Vec<Candidate>,
    /// The responses of such replicas in this round, no two of which agree.
    unconfirmed: Vec<(ReplicaLocation, Vec<Part>)>,
    /// The blocks were corrupt on all in-sync replicas in the previous round.
    was_bad: bool,
}

impl Segment {
    fn new(search: SearchId, level: usize, Gapped { range, gaps }: Gapped) -> Segment {
        Segment {
            search,
            level,
            range,
            gaps,
            tried: vec![],
            unknown: 0,
            bad: 0,
            uncompared: vec![],
            unconfirmed: vec![],
            was_bad: false,
        }
    }

    /// Forgets the replicas' responses, so that all of them are tried again.
    fn begin_round(&mut self) {
        self.tried = vec![];
        self.uncompared = vec![];
        self.unconfirmed = vec![];
        self.unknown = 0;
        self.bad = 0;
    }
}

#[derive(Clone, Debug)]
struct InFlight {
    segment: Segment,
    location: ReplicaLocation,
    since: Time,
}

/// The levels, and the lookups in progress.
#[derive(Clone, Debug)]
pub(crate) struct Chain {
    now: Time,
    /// The seed of the block checksums.
    cluster: proto::ClusterId,
    local_node: NodeId,
    chunk_shift: u8,
    levels: Vec<LevelState>,
    connected: Set<NodeId>,
    searches: Arena<SearchId, Search>,
    pending: BTreeMap<Token, InFlight>,
    /// The timeout of those requests. It grows while whole rounds end in timeouts, because requests to busy
    /// replicas would otherwise be repeated faster than they are served.
    timeout: Span,
    /// Segments with the time of their next try. It is `Time::NEVER` while the replica locations are unknown.
    waiting: Vec<(Time, Segment)>,
    next_token: u64,
    output: VecDeque<Output>,
    /// When metad reported that the view no longer exists.
    deleted: Option<Time>,
    uncompared: UncomparedChoice,
    has_read_unproven: bool,
    /// A seeded bug: read the head of each level.
    read_heads: bool,
}

impl Chain {
    /// Creates a chain of `levels`, nearest first.
    pub fn new(
        cluster: proto::ClusterId,
        local_node: NodeId,
        chunk_shift: u8,
        levels: &[Level],
        now: Time,
    ) -> Chain {
        let mut chain = Chain {
            now,
            cluster,
            local_node,
            chunk_shift,
            levels: level_states(levels, chunk_shift, now).collect(),
            connected: Set::default(),
            searches: Arena::default(),
            pending: BTreeMap::new(),
            timeout: RESPONSE_TIMEOUT,
            waiting: Vec::new(),
            next_token: 0,
            output: VecDeque::new(),
            deleted: None,
            uncompared: UncomparedChoice::default(),
            has_read_unproven: false,
            read_heads: false,
        };
        chain.connected.insert(local_node);
        chain.advance(now);
        chain
    }

    /// Replaces the levels after one of them was flattened or consolidated. Lookups that have descended to a
    /// replaced level continue in its successor, which has the same contents for them.
    pub fn relink(&mut self, now: Time, levels: &[Level]) {
        self.now = self.now.max(now);
        let new: Vec<LevelState> = level_states(levels, self.chunk_shift, self.now).collect();
        let same = self.levels.iter().zip(&new).take_while(|(old, new)| old.level == new.level).count();
        self.levels.truncate(same);
        self.levels.extend(new.into_iter().skip(same));

        let pending = self.pending.extract_if(.., |_, pending| pending.segment.level >= same);
        let mut displaced: Vec<Segment> = pending.map(|(_, pending)| pending.segment).collect();
        let waiting = self.waiting.extract_if(.., |(_, segment)| segment.level >= same);
        displaced.extend(waiting.map(|(_, segment)| segment));

        for segment in displaced {
            if self.searches[segment.search].want.descends() {
                let blocks = Gapped { range: segment.range, gaps: segment.gaps };
                self.start_segment(Segment::new(segment.search, same, blocks));
            } else {
                self.fail(&segment);
            }
        }
    }

    pub fn poll(&mut self) -> Option<Output> {
        self.output.pop_front()
    }

    /// Records metad's response on whether the view still exists.
    pub fn set_deleted(&mut self, now: Time, deleted: bool) {
        self.deleted = deleted.then_some(now);
        if deleted {
            // The locations of a deleted view may never arrive, so the segments that wait for them must fail
            // now.
            for (at, _) in &mut self.waiting {
                *at = now;
            }
        }
    }

    /// Returns whether a replica that may have been accepted as stale has delivered its first blocks since
    /// the last call.
    pub fn take_unproven_read(&mut self) -> bool {
        std::mem::take(&mut self.has_read_unproven)
    }

    fn is_deleted(&self) -> bool {
        self.deleted.is_some_and(|since| self.now.since(since) < DELETED_LIFETIME)
    }

    /// Enables the seeded bug that reads the head of each level.
    pub fn read_heads(&mut self) {
        self.read_heads = true;
    }

    pub fn is_idle(&self) -> bool {
        self.searches.is_empty()
    }

    /// Whether [`poll`](Self::poll) has anything to return.
    pub fn has_output(&self) -> bool {
        !self.output.is_empty()
    }

    pub fn next_wake(&self) -> Time {
        let timeout = self.pending.values().next().map(|pending| pending.since + self.timeout);
        let waits = self.waiting.iter().map(|(at, _)| *at);
        let requests = self.levels.iter().map(|state| match &state.request {
            Some((_, _, since)) => *since + METAD_TIMEOUT,
            None if !state.needs_locations() => Time::NEVER,
            None => state.request_after,
        });
        waits.chain(requests).chain(timeout).min().unwrap_or(Time::NEVER)
    }

    /// Starts a lookup at `level`. It ends with an [`Output::Done`] for `id`.
    pub fn look_up(
        &mut self,
        now: Time,
        id: LookupId,
        level: usize,
        (chunk, blocks): (ChunkIndex, impl Into<Gapped>),
        want: Want,
    ) {
        self.now = self.now.max(now);
        let search = self.searches.insert(Search {
            id,
            want,
            chunk,
            parts: Vec::new(),
            outstanding: 1,
            failed: false,
        });
        self.start_segment(Segment::new(search, level, blocks.into()));
    }

    pub fn connected(&mut self, now: Time, node: NodeId) {
        self.now = self.now.max(now);
        self.connected.insert(node);
        // The waiting segments have a new replica to try.
        for (at, segment) in &mut self.waiting {
            if *at != Time::NEVER {
                *at = now;
                segment.begin_round();
            }
        }
        self.advance(now);
    }

    pub fn disconnected(&mut self, now: Time, node: NodeId) {
        self.now = self.now.max(now);
        self.connected.remove(&node);
        let lost: Vec<_> = self.pending.extract_if(.., |_, pending| pending.location.node == node).collect();
        for (_, pending) in lost {
            self.start_segment(pending.segment);
        }
    }

    /// Handles a replica's response. Unless it delivers the segment, the next replica is tried.
    pub fn node_replied(&mut self, now: Time, node: NodeId, token: Token, reply: Reply) {
        self.now = self.now.max(now);
        if self.pending.get(&token).is_some_and(|pending| pending.location.node != node) {
            return;
        }
        if matches!(reply, Reply::Queued) {
            if let Some(pending) = self.pending.get_mut(&token) {
                pending.since = now;
            }
            return;
        }

        let Some(InFlight { segment, location, since }) = self.pending.remove(&token) else { return };
        if self.now.since(since) < RESPONSE_TIMEOUT {
            self.timeout = RESPONSE_TIMEOUT;
        }

        let wants_data = self.searches[segment.search].want == Want::Data;
        let range = segment.range;
        match reply {
            Reply::ReadDone { runs, checksums, payload } if wants_data => {
                let data = ReadData { runs, checksums, payload };
                if data.is_valid(self.cluster, range, location.node == self.local_node) {
                    self.received(segment, location, &data.runs, Some(&data.payload));
                } else {
                    self.try_next_replica(segment, location);
                }
            }
            Reply::Map { runs } if !wants_data && covers(&runs, range) => {
                self.received(segment, location, &runs, None)
            }
            Reply::Refused { refusal, .. } => self.refused(segment, location, refusal),
            _ => self.try_next_replica(segment, location),
        }
    }

    /// Notes why a replica has refused a segment, and tries the next one unless that is pointless.
    fn refused(&mut self, mut segment: Segment, location: ReplicaLocation, refusal: Refusal) {
        let chunk = self.searches[segment.search].chunk;
        match refusal {
            Refusal::BaseViewDeleted => {
                self.fail(&segment);
                return;
            }
            Refusal::UnknownView => segment.unknown += 1,
            Refusal::UnknownReplica => {
                segment.unknown += 1;
                // The replica may have moved.
                self.refresh_locations(segment.level, chunk);
            }
            Refusal::Uncompared | Refusal::InDoubt if !segment.tried.contains(&location) => {
                segment.uncompared.push(Candidate { location, in_doubt: refusal == Refusal::InDoubt });
            }
            // A replica will refuse the same request again, so its blocks are as unreadable as corrupt ones.
            Refusal::Invalid if self.levels[segment.level].is_in_sync(chunk, location) => segment.bad += 1,
            _ => {}
        }
        self.try_next_replica(segment, location);
    }

    /// Handles metad's response. A token that is not the chain's is ignored.
    pub fn metad_responded(&mut self, now: Time, token: Token, response: &MetaResponse) {
        self.now = self.now.max(now);
        let is_requester =
            |state: &LevelState| state.request.as_ref().is_some_and(|(sent, ..)| *sent == token);
        let Some(level) = self.levels.iter().position(is_requester) else { return };

        let state = &mut self.levels[level];
        let (_, mut missing, _) = state.request.take().expect("found above");
        match response {
            MetaResponse::Configurations { chunks, .. } => {
                // Chunks of a growth that are not created yet are requested again.
                for (chunk, configuration) in chunks.iter().filter(|(_, new)| new.number.0 > 0) {
                    missing.remove(chunk);
                    let newer =
                        state.chunks.get(chunk).is_none_or(|known| known.number <= configuration.number);
                    if newer {
                        state.locate(*chunk, configuration);
                    }
                }
            }
            MetaResponse::Refused(_) => self.output.push_back(Output::ViewUnknown),
            _ => {}
        }

        let state = &mut self.levels[level];
        if !missing.is_empty() {
            state.wanted.extend(missing);
            state.request_after = now + ROUND_INTERVAL;
        }

        for (at, segment) in &mut self.waiting {
            let located = state.chunks.contains_key(&self.searches[segment.search].chunk);
            if *at == Time::NEVER && located && segment.level == level {
                *at = now;
            }
        }
        self.advance(now);
    }

    /// Handles timeouts, starts the rounds that are due, and requests replica locations.
    pub fn advance(&mut self, now: Time) {
        self.now = self.now.max(now);
        while let Some(oldest) = self.pending.first_entry()
            && self.now.since(oldest.get().since) >= self.timeout
        {
            let InFlight { segment, location, .. } = oldest.remove();
            let waiting = self.waiting.len();
            self.try_next_replica(segment, location);
            let has_round_ended = self.waiting.len() > waiting;
            if has_round_ended {
                self.timeout = Span(2 * self.timeout.0).min(TIMEOUT_MAX);
            }
        }

        let due: Vec<(Time, Segment)> = self.waiting.extract_if(.., |(at, _)| *at <= now).collect();
        for (_, segment) in due {
            self.start_segment(segment);
        }
        for level in 0..self.levels.len() {
            self.request_locations(level);
        }
    }

    /// Asks metad for the next batch of the level's replica locations, unless a request is outstanding.
    fn request_locations(&mut self, level: usize) {
        let state = &mut self.levels[level];
        if let Some((_, _, since)) = &state.request {
            if self.now.since(*since) < METAD_TIMEOUT {
                return;
            }
            let (_, chunks, _) = state.request.take().expect("found above");
            state.wanted.extend(chunks);
        }

        if !state.needs_locations() || self.now < state.request_after {
            return;
        }

        let wanted = std::iter::from_fn(|| state.wanted.pop_first());
        let batch = BTreeSet::from_iter(wanted.chain(state.to_prefetch.by_ref().map(ChunkIndex)).take(BATCH));
        let chunks = Vec::from_iter(batch.iter().copied());
        self.next_token += 1;
        let token = Token(CHAIN_TOKEN_BIT | self.next_token);
        state.request = Some((token, batch, self.now));
        let request = MetaRequest::Chunks { branch: state.level.branch, epoch: READER_EPOCH, chunks };
        self.output.push_back(Output::Meta { token, request });
    }

    fn refresh_locations(&mut self, level: usize, chunk: ChunkIndex) {
        let state = &mut self.levels[level];
        if state.request.as_ref().is_none_or(|(_, chunks, _)| !chunks.contains(&chunk)) {
            state.wanted.insert(chunk);
        }
        self.request_locations(level);
    }

    /// The number of the chunk's blocks that lie within the level's size. It is 0 below the last level.
    fn blocks(&self, level: usize, chunk: ChunkIndex) -> u32 {
        let start = u64::from(chunk.0) << self.chunk_shift;
        let size = self.levels.get(level).map_or(0, |state| state.level.size);
        let bytes = size.saturating_sub(start).min(1 << self.chunk_shift);
        u32::try_from(bytes.div_ceil(BLOCK as u64)).expect("a chunk has at most 2^20 blocks")
    }

    /// Starts to look up a segment. Blocks beyond the level's end are absent there and in all levels below.
    fn start_segment(&mut self, mut segment: Segment) {
        let within_level = self.blocks(segment.level, self.searches[segment.search].chunk);
        if segment.range.first >= within_level {
            self.resolve(&segment, BlockState::Absent);
            return;
        }

        if segment.range.end() > within_level {
            self.searches[segment.search].outstanding += 1;
            let beyond = BlockRange::new(within_level, segment.range.end() - within_level);
            let beyond = Gapped { range: beyond, gaps: segment.gaps.clone() };
            self.resolve(&Segment::new(segment.search, segment.level, beyond), BlockState::Absent);
            segment.range = BlockRange::new(segment.range.first, within_level - segment.range.first);
        }
        self.request_segment(segment);
    }

    /// Sends the segment to the next replica of its level, or ends its round if none is left.
    fn request_segment(&mut self, mut segment: Segment) {
        let chunk = self.searches[segment.search].chunk;
        let Some(configuration) = self.levels[segment.level].chunks.get(&chunk) else {
            self.await_locations(segment, chunk);
            return;
        };
        let number = configuration.number;
        segment.uncompared.retain(|candidate| self.connected.contains(&candidate.location.node));

        let untried = configuration.members.iter().filter(|member| !segment.tried.contains(&member.location));
        let best = untried
            .filter(|member| self.connected.contains(&member.location.node))
            .min_by_key(|member| (member.location.node != self.local_node, !member.in_sync()));
        if let Some(member) = best {
            self.send(segment, member.location, number);
            return;
        }

        if let Some(location) = self.uncompared.choose(self.now, configuration, &mut segment.uncompared) {
            debug_assert!(segment.tried.contains(&location), "the replica would refuse the request again");
            self.send(segment, location, number);
            return;
        }

        let in_sync = configuration.in_sync_count();
        self.end_round(segment, in_sync);
    }

    /// Sets a segment aside until metad has named its chunk's replicas.
    fn await_locations(&mut self, segment: Segment, chunk: ChunkIndex) {
        if self.is_deleted() {
            self.fail(&segment);
            return;
        }
        self.refresh_locations(segment.level, chunk);
        self.waiting.push((Time::NEVER, segment));
    }

    /// Requests the segment from one replica. `configuration` is the number of the list in which that replica
    /// was found.
    fn send(&mut self, segment: Segment, location: ReplicaLocation, configuration: ConfigNumber) {
        let Search { want, chunk, .. } = self.searches[segment.search];
        let level = &self.levels[segment.level].level;
        let range = segment.range;
        let view = if self.read_heads { View::Head } else { View::At(level.generation) };
        let request = match want {
            Want::Data => Request::Read { view, range, bypass_cache: false, source_process: None },
            Want::States | Want::LevelStates => Request::Map { view, range },
            Want::Changes(after) => Request::Changes { view, after, range },
        };
        let scope = Scope {
            drive: location.drive,
            branch: level.branch,
            chunk,
            epoch: if self.read_heads { Epoch(u32::MAX) } else { READER_EPOCH },
            incarnation: location.incarnation,
            configuration,
            // Only an uncompared replica is asked twice in a round.
            accept_uncompared: segment.tried.contains(&location),
            ..Scope::default()
        };

        self.next_token += 1;
        let token = Token(CHAIN_TOKEN_BIT | self.next_token);
        self.pending.insert(token, InFlight { segment, location, since: self.now });
        let frame = RequestFrame { token: token.0, scope, request };
        self.output.push_back(Output::Send { node: location.node, frame });
    }

    /// Resolves a segment for which no untried replica is reachable, or schedules its next round.
    fn end_round(&mut self, mut segment: Segment, in_sync: usize) {
        let chunk = self.searches[segment.search].chunk;

        // Blocks count as bad only after two rounds, because a replica may be repaired in between.
        let all_bad = segment.bad > 0 && segment.bad >= in_sync;
        if all_bad && segment.was_bad {
            self.resolve(&segment, BlockState::Bad);
            return;
        }
        segment.was_bad = all_bad;

        // One replica that does not know the view is enough to suspect a deletion, because the others may
        // never return. It proves nothing, however: the replica may merely lag.
        if segment.unknown > 0 {
            if self.is_deleted() {
                self.fail(&segment);
                return;
            }
            self.output.push_back(Output::ViewUnknown);
        }

        // Start another round later, with refreshed locations.
        self.refresh_locations(segment.level, chunk);
        segment.begin_round();
        self.waiting.push((self.now + ROUND_INTERVAL, segment));
    }

    /// Tries another replica after this one has failed to deliver the segment.
    fn try_next_replica(&mut self, mut segment: Segment, location: ReplicaLocation) {
        segment.tried.push(location);
        self.request_segment(segment);
    }

    /// Returns whether the response of an uncompared replica may be used: another one agrees, or none is left
    /// to ask.
    fn confirm(&self, segment: &mut Segment, location: ReplicaLocation, parts: Vec<Part>) -> bool {
        let search = &self.searches[segment.search];
        let Some(configuration) = self.levels[segment.level].chunks.get(&search.chunk) else { return false };
        let is_in_sync =
            |wanted: ReplicaLocation| configuration.in_sync().any(|member| member.location == wanted);
        let has_peer = segment.uncompared.iter().any(|other| !other.in_doubt && is_in_sync(other.location));
        if segment.unconfirmed.is_empty() && !has_peer {
            return true;
        }

        // Without a parent, correct replicas may differ in whether they record a discard.
        let absent_is_zero = search.want.descends() && segment.level + 1 == self.levels.len();
        if is_in_sync(location)
            && segment.unconfirmed.iter().any(|(_, other)| agree(other, &parts, absent_is_zero))
        {
            // The earlier replicas are needed again for the blocks that are bad on this one.
            let earlier =
                segment.unconfirmed.drain(..).map(|(location, _)| Candidate { location, in_doubt: false });
            segment.uncompared.extend(earlier);
            return true;
        }
        segment.unconfirmed.push((location, parts));
        false
    }

    /// Takes the blocks that a replica has delivered, and continues with the absent and the corrupt ones.
    fn received(
        &mut self,
        mut segment: Segment,
        location: ReplicaLocation,
        runs: &[Run],
        payload: Option<&Payload>,
    ) {
        let parts = without_gaps(to_parts(segment.range, runs, payload), &segment.gaps);

        // Only an uncompared replica is asked twice in a round.
        if segment.tried.contains(&location) {
            let is_confirmed = self.confirm(&mut segment, location, parts.clone());
            if !is_confirmed {
                self.request_segment(segment);
                return;
            }
        }

        let search = &mut self.searches[segment.search];
        self.has_read_unproven |= self.levels[segment.level].unproven.remove(&(search.chunk, location));
        let (mut absent, mut corrupt) = (vec![], vec![]);
        for part in parts {
            match (part.state, search.want) {
                (BlockState::Absent, Want::Data | Want::States) => push_merged(&mut absent, part.range),
                (BlockState::Bad, Want::Data) => push_merged(&mut corrupt, part.range),
                _ => search.parts.push(Part { level: Some(self.levels[segment.level].level.branch), ..part }),
            }
        }

        let descend = |blocks| Segment::new(segment.search, segment.level + 1, blocks);
        let mut follow_ups = Vec::from_iter(join(&absent).into_iter().map(descend));
        for range in corrupt {
            let tried = segment.tried.iter().copied().chain([location]).collect();
            let bad =
                segment.bad + usize::from(self.levels[segment.level].is_in_sync(search.chunk, location));
            let uncompared = segment.uncompared.clone();
            follow_ups.push(Segment {
                range,
                gaps: vec![],
                tried,
                bad,
                uncompared,
                unconfirmed: vec![],
                ..segment
            });
        }

        // The new segments are counted first, because one of them may end at once.
        search.outstanding += u32::try_from(follow_ups.len()).expect("a segment has fewer than 2^32 runs");
        for next in follow_ups {
            self.start_segment(next);
        }
        self.count_result(segment.search);
    }

    /// Ends a segment whose blocks all have this state.
    fn resolve(&mut self, segment: &Segment, state: BlockState) {
        let parts = without_gaps([Part::without_data(segment.range, state)], &segment.gaps);
        self.searches[segment.search].parts.extend(parts);
        self.count_result(segment.search);
    }

    /// Ends a segment without a result, which fails its whole search.
    fn fail(&mut self, segment: &Segment) {
        self.searches[segment.search].failed = true;
        self.count_result(segment.search);
    }

    /// Counts a segment as ended, and ends the search after its last one.
    fn count_result(&mut self, search: SearchId) {
        self.searches[search].outstanding -= 1;
        if self.searches[search].outstanding > 0 {
            return;
        }

        let mut ended = self.searches.remove(search);
        ended.parts.sort_by_key(|part| part.range.first);
        let parts = if ended.failed { None } else { Some(ended.parts) };
        self.output.push_back(Output::Done { id: ended.id, parts });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::record::Checksum;
    use proto::{BranchId, ClusterId, DriveId, Incarnation, Member, MemberState, Version};

    /// Reads a block of which each replica has one of `fills`, and which no session compares. 0 is a bad
    /// block.
    fn read_uncompared(fills: &[u8]) -> Option<u8> {
        let level = Level { branch: BranchId(1), generation: Generation::FIRST, size: 1 << 24 };
        let mut chain = Chain::new(ClusterId(1), NodeId(1), 24, &[level], Time::ZERO);
        let mut configuration = Configuration::default();
        for node in (1..).map(NodeId).take(fills.len()) {
            let location =
                ReplicaLocation { node, drive: DriveId(node.0.into()), incarnation: Incarnation::default() };
            configuration.members.push(Member { location, state: MemberState::InSync });
            chain.connected(Time::ZERO, node);
        }
        chain.levels[0].locate(ChunkIndex(0), &configuration);
        chain.look_up(Time::ZERO, LookupId::default(), 0, (ChunkIndex(0), BlockRange::new(0, 1)), Want::Data);
        for now in (0..30).map(|secs| Time::ZERO + Span::secs(secs)) {
            chain.advance(now);
            while let Some(output) = chain.poll() {
                match output {
                    Output::Send { node, frame } => {
                        let reply = respond(&frame.scope, fills[node.0 as usize - 1]);
                        chain.node_replied(now, node, Token(frame.token), reply);
                    }
                    Output::Done { parts, .. } => {
                        return Some(parts.unwrap().remove(0).payload.map_or(0, |data| data.bytes()[0]));
                    }
                    Output::Meta { .. } | Output::ViewUnknown => {}
                }
            }
        }
        None
    }

    fn respond(scope: &Scope, fill: u8) -> Reply {
        if !scope.accept_uncompared {
            return Reply::Refused { refusal: Refusal::Uncompared, version: Version::ZERO };
        }
        let run =
            Run { count: 1, state: BlockState::Bad, version: Version::ZERO, generation: Generation::FIRST };
        if fill == 0 {
            return Reply::ReadDone { runs: vec![run], checksums: vec![], payload: Payload::empty() };
        }
        let payload = Payload::copy_of(&[fill; BLOCK]);
        let checksums = vec![Checksum::of(ClusterId(1), payload.block(0))];
        Reply::ReadDone { runs: vec![Run { state: BlockState::Data, ..run }], checksums, payload }
    }

    #[test]
    fn uncompared_replicas_are_read_only_where_two_agree() {
        for fills in [[1, 2, 2], [2, 1, 2], [2, 2, 1], [2, 0, 0], [0, 0, 2]] {
            assert_eq!(read_uncompared(&fills), Some(2), "{fills:?}");
        }
        assert_eq!(read_uncompared(&[1, 2]), None);
        assert_eq!(read_uncompared(&[0, 0, 0]), Some(0));
    }
}
