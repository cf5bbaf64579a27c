//! The context that the session lends to each of its parts.
//!
//! It holds the facts that every part reads (time, identity, phase, membership) and is the only way to
//! produce effects. Effects leave in the order in which they were produced.
//!
//! The context also owns the watermarks, because every frame carries them. They never decrease. All required
//! replicas have acknowledged the writes up to the *committed* watermark, and have flushed those up to the
//! *durable* one. The drives store both, and the next session reconciles only the writes above them.
//!
//! # Terms
//!
//! - A *branch* is the replicated object behind a volume's name. The *epoch* is the number of its session.
//! - A *generation* holds the writes between two snapshots. The *head* is the newest, and a *seal* ends it.
//! - A *slot* identifies a replica within its chunk. The chunk's `intersection` has the replicas that are
//!   in-sync however an undecided change of membership ends.
//! - A replica is *in doubt* if its drive may have lost unflushed writes, *uncompared* if it has not been
//!   checked against its peers since a crash, and *deficient* if it is known to lack data. A *leaving* one is
//!   being replaced.
//! - A *lease* is a node's promise not to accept a newer session for a few seconds.

use crate::event::{Effect, Leases, Notice};
use crate::index::{DriveIx, Slot, SlotSet, Table};
use crate::keyring::Keyring;
use crate::membership::Membership;
use crate::membership::chunk::Replica;
use crate::membership::peers::Peers;
use crate::membership::unexamined::Unexamined;
use crate::request::{GuestError, GuestReply};
use crate::rpc::{MetaPurpose, Purpose, Rpc, Token};
use crate::rules::membership::{self as rules, Stage, Standing};
use crate::steps::Steps;
use proto::control::{Attached, MetaRequest, SessionKind};
use proto::limits::WATERMARK_INTERVAL;
use proto::message::{Request, RequestFrame, Scope, View};
use proto::{
    BlockRange, BranchId, ChunkIndex, ClusterId, ConfigNumber, ConnectionNumber, Epoch, Generation, Geometry,
    Level, MemberState, NodeId, Relink, Span, Ticket, Time, Version, Watermarks,
};
use std::collections::VecDeque;

/// The interval at which timeouts are checked, as long as any is running.
pub(crate) const TICK: Span = Span::millis(50);

/// The stages in the life of a session, in order. A failure during recovery leads back to `Fencing`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Phase {
    /// The replica records of a new volume are being created.
    Creating,
    /// Waiting for every in-sync replica to respond to the fence.
    Fencing,
    /// Extents on which the replicas may differ are being rewritten.
    Reconciling,
    /// The rewritten extents are being flushed.
    Flushing,
    /// The drives' in-doubt flags are being cleared.
    EndingDoubt,
    Serving,
    /// A close was requested. Requests in progress complete, and new ones are refused.
    Draining,
    /// Everything is flushed. Waiting for metad to confirm the detach.
    Detaching,
    Closed,
}

/// The watermarks that a drive was sent last, and when the periodic update last considered the drive.
#[derive(Clone, Debug, Default)]
struct SentWatermarks {
    watermarks: Watermarks,
    checked: Time,
}

/// The state that all parts of a session borrow.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    pub now: Time,
    /// The seed of the block checksums.
    pub cluster: ClusterId,
    pub local_node: NodeId,
    pub branch: BranchId,
    pub epoch: Epoch,
    /// metad's response to the attach. Later responses update its views, settings, placement and
    /// accepted loss.
    pub attached: Attached,
    /// The generation that new writes belong to.
    pub generation: Generation,
    /// The volume's geometry as the guest sees it.
    pub geometry: Geometry,
    pub keys: Keyring,
    pub phase: Phase,
    /// Set when something other than ordinary guest I/O has changed. The session then advances all its parts
    /// before it returns from the current event.
    pub dirty: bool,
    /// Like `dirty`, but only the flushes need to be advanced.
    pub flush_dirty: bool,
    /// Until this time, the session's thread counts as shared with small requests.
    pub shared_until: Time,
    pub peers: Peers,
    pub members: Membership,
    pub unexamined: Unexamined,
    pub rpc: Rpc,
    pub steps: Steps,
    watermarks: Watermarks,
    sent: Table<DriveIx, SentWatermarks>,
    effects: VecDeque<Effect>,
}

impl Context {
    pub fn new(mut attached: Attached, cluster: ClusterId, local_node: NodeId, now: Time) -> Context {
        let mut peers = Peers::default();
        peers.set_down(now, &attached.down);
        Context {
            now,
            cluster,
            local_node,
            branch: attached.branch,
            epoch: attached.epoch,
            generation: attached.views.head,
            geometry: attached.geometry,
            keys: Keyring::new(attached.keys.as_ref()),
            phase: if attached.placement.is_some() { Phase::Creating } else { Phase::Fencing },
            dirty: true,
            flush_dirty: false,
            shared_until: Time::ZERO,
            peers,
            members: Membership::default(),
            unexamined: Unexamined::new(attached.unexamined.take()),
            rpc: Rpc::default(),
            steps: Steps::default(),
            watermarks: Watermarks::default(),
            sent: Table::default(),
            effects: VecDeque::new(),
            attached,
        }
    }

    pub fn enter(&mut self, phase: Phase) {
        self.phase = phase;
        self.dirty = true;
    }

    /// Whether guest I/O can be in progress: from the end of recovery to the end of the drain.
    pub fn is_serving(&self) -> bool {
        matches!(self.phase, Phase::Serving | Phase::Draining)
    }

    pub fn is_recovering(&self) -> bool {
        self.phase < Phase::Serving
    }

    /// The phase, as far as the rules for dropping a replica depend on it.
    pub fn stage(&self) -> Stage {
        if self.is_recovering() {
            Stage::Recovering { loss_accepted: self.attached.loss_accepted }
        } else {
            Stage::Serving
        }
    }

    pub fn is_maintenance(&self) -> bool {
        self.attached.kind == SessionKind::Maintenance
    }

    /// The generation that metad expects writes in: the one being sealed until it is drained, else the head.
    pub fn expected_generation(&self) -> Generation {
        let views = &self.attached.views;
        views.sealing.map_or(views.head, |sealing| sealing.generation)
    }

    /// The note for the drives that all current views read their absent blocks from `parent`.
    pub fn relink_to(&self, parent: Option<Level>) -> Relink {
        let oldest = self.attached.views.retained.iter().next();
        Relink { from: oldest.map_or(self.generation, |oldest| oldest.min(self.generation)), parent }
    }

    /// Whether these replicas of the chunk lie on at least `min_in_sync` nodes.
    pub fn meets_minimum(&self, chunk: ChunkIndex, slots: SlotSet) -> bool {
        self.members[chunk].node_count(slots) >= u32::from(self.attached.settings.min_in_sync)
    }

    /// Whether fewer than `min_in_sync` copies of the chunk are certain to be in sync.
    pub fn is_below_minimum(&self, chunk: ChunkIndex) -> bool {
        !self.meets_minimum(chunk, self.members[chunk].intersection)
    }

    /// Whether the chunk can do without its leaving replicas: `copies` nodes hold a replica that stays,
    /// responds, satisfies `is_alive` and is neither in doubt nor uncompared. Otherwise a leaving replica may
    /// be the only good copy.
    pub fn can_remove_leaving(&self, chunk: ChunkIndex, is_alive: impl Fn(DriveIx) -> bool) -> bool {
        let chunk = &self.members[chunk];
        let sound = chunk.select(chunk.in_sync, |replica| {
            replica.state == MemberState::InSync
                && self.peers.standing(replica).is_complete()
                && is_alive(replica.drive)
        });
        chunk.node_count(sound) >= u32::from(self.attached.settings.copies)
    }

    /// The replicas that are certainly in sync, and neither in doubt nor known to be missing data.
    pub fn sound_replicas(&self, chunk: ChunkIndex) -> SlotSet {
        let chunk = &self.members[chunk];
        chunk.select(chunk.intersection, |replica| self.peers.standing(replica).is_sound())
    }

    /// The states of the replicas that are certainly in sync.
    pub fn standings(&self, chunk: ChunkIndex) -> impl Iterator<Item = Standing> + Clone {
        let chunk = &self.members[chunk];
        chunk.replicas(chunk.intersection).map(|replica| self.peers.standing(replica))
    }

    /// Whether a sound replica of the chunk is uncompared, and has a peer to be compared with.
    pub fn awaits_comparison(&self, chunk: ChunkIndex) -> bool {
        rules::awaits_comparison(self.standings(chunk))
    }

    /// Whether the chunk awaits neither a comparison nor the drop of a replica that differs.
    pub fn is_settled(&self, chunk: ChunkIndex) -> bool {
        let members = &self.members[chunk];
        let in_sync = members.replicas(members.in_sync).map(|replica| self.peers.standing(replica));
        rules::is_settled(self.standings(chunk), in_sync)
    }

    /// Whether the replica is reachable and not in doubt. An uncompared one must also be the last one left.
    pub fn is_readable(&self, chunk: ChunkIndex, replica: &Replica) -> bool {
        // An overdue drive is still read if there is no other. A drive is read only once all its doubt has ended.
        let standing =
            Standing { is_responsive: self.peers.is_trusted(replica.drive), ..self.peers.standing(replica) };
        rules::is_readable(standing, self.standings(chunk))
    }

    /// Chooses the replica to read from, among the readable ones that are certainly in sync.
    /// Prefers a drive that is not overdue, then the local node, then the drive with the fewest reads.
    pub fn choose_readable(&self, index: ChunkIndex, excluded: SlotSet) -> Option<Slot> {
        let chunk = &self.members[index];
        let usable = chunk.replicas(chunk.intersection - excluded).filter(|r| self.is_readable(index, r));
        let best = usable.min_by_key(|replica| {
            let drive = &self.peers[replica.drive];
            (drive.overdue, self.peers[drive.node].id != self.local_node, drive.reads.in_flight())
        });
        best.map(|replica| replica.slot)
    }

    /// Like [`choose_readable`](Self::choose_readable), but avoids a drive with a queue if another is clearly
    /// faster. The read is `blocks` long.
    pub fn choose_for_data(&self, index: ChunkIndex, excluded: SlotSet, blocks: u32) -> Option<Slot> {
        let chunk = &self.members[index];
        let preferred = self.choose_readable(index, excluded)?;

        // A scan of all replicas would fill the links on which the small requests get their responses.
        if blocks >= proto::limits::BLOCKS_PER_EXTENT && self.now < self.shared_until {
            return Some(preferred);
        }
        let Some(to_beat) = self.peers[chunk[preferred].drive].reads.latency_to_beat(self.now) else {
            return Some(preferred);
        };

        let usable = chunk.replicas(chunk.intersection - excluded).filter(|r| self.is_readable(index, r));
        let expected = usable.filter(|replica| !self.peers[replica.drive].overdue).filter_map(|replica| {
            Some((self.peers[replica.drive].reads.expected_latency(self.now)?, replica.slot))
        });
        let faster = expected.filter(|(latency, _)| *latency < to_beat).min_by_key(|(latency, _)| *latency);
        Some(faster.map_or(preferred, |(_, slot)| slot))
    }

    /// Whether the chunk's membership is decided and all these replicas are reachable and not in doubt.
    pub fn can_query_all(&self, chunk: ChunkIndex, slots: SlotSet) -> bool {
        let chunk = &self.members[chunk];
        chunk.proposal.is_none() && chunk.replicas(slots).all(|replica| self.peers.is_trusted(replica.drive))
    }

    /// The expiry of the lease that covers the drive. A node's lease covers only the drives that the node has
    /// open, because it does not know the epochs stored on the others.
    pub fn lease_until(&self, drive: DriveIx, leases: &dyn Leases) -> Time {
        let drive = &self.peers[drive];
        if drive.open { leases.until(self.peers[drive.node].id, drive.id, self.branch) } else { Time::ZERO }
    }

    pub fn holds_lease(&self, drive: DriveIx, leases: &dyn Leases) -> bool {
        self.lease_until(drive, leases) > self.now
    }

    /// Records that a replica is missing data, so that the failure detector drops it.
    pub fn mark_deficient(&mut self, chunk: ChunkIndex, slot: Slot) {
        self.members.mark_deficient(chunk, slot);
        self.dirty = true;
    }

    pub fn poll(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    pub fn emit(&mut self, effect: Effect) {
        self.effects.push_back(effect);
    }

    pub fn notice(&mut self, notice: Notice) {
        self.emit(Effect::Notice(notice));
    }

    pub fn complete(&mut self, ticket: Ticket, result: Result<GuestReply, GuestError>) {
        self.emit(Effect::Complete { ticket, result });
    }

    /// Sends a request about the whole branch to a drive.
    pub fn call_drive(&mut self, drive: DriveIx, purpose: Purpose, request: Request) -> Token {
        let token = self.rpc.begin(self.now, drive, purpose);
        self.send(drive, token, Scope::default(), request);
        token
    }

    /// Sends a request to one replica of a chunk.
    pub fn call_replica(&mut self, chunk: ChunkIndex, slot: Slot, purpose: Purpose, request: Request) {
        let token = self.rpc.begin(self.now, self.members[chunk][slot].drive, purpose);
        self.send_scoped(chunk, slot, token, request);
    }

    /// Requests the block status of a range of the head from a readable replica. Returns false if there is
    /// none.
    pub fn call_map(&mut self, chunk: ChunkIndex, range: BlockRange, purpose: Purpose) -> bool {
        let Some(slot) = self.choose_readable(chunk, SlotSet::EMPTY) else { return false };
        self.call_replica(chunk, slot, purpose, Request::Map { view: View::Head, range });
        true
    }

    /// Sends a message without a token to one replica of a chunk.
    pub fn send_to_replica(&mut self, chunk: ChunkIndex, slot: Slot, request: Request) {
        self.send_scoped(chunk, slot, Token::default(), request);
    }

    /// Sends a message to one replica of a chunk, without entering it in the table of calls.
    pub fn send_scoped(&mut self, chunk: ChunkIndex, slot: Slot, token: Token, request: Request) {
        let configuration = self.members[chunk].number;
        let replica = &self.members[chunk][slot];
        let incarnation = replica.location.incarnation;
        let scope = Scope { chunk, incarnation, configuration, ..Scope::default() };
        self.send(replica.drive, token, scope, request);
    }

    /// Completes the scope and emits the frame. The frame is dropped if the drive's node is not connected.
    fn send(&mut self, drive: DriveIx, token: Token, scope: Scope, request: Request) {
        let node = self.peers.node_of(drive);
        if node.connection.is_none() {
            return;
        }

        let mut watermarks = self.watermarks;
        let standing = Standing {
            // An overdue drive has lost nothing, and still receives the frame.
            is_responsive: self.peers.is_reachable(drive),
            in_doubt: self.members.census().has_in_doubt(&self.peers, drive),
            uncompared: self.peers[drive].watermark_withheld,
            ..Standing::default()
        };
        if !rules::receives_durable_watermark(standing) {
            watermarks.durable = Version::ZERO;
        }
        // The examination of a replica that was left behind needs the watermark from before the power failure.
        if self.unexamined.has_drive(self.peers[drive].id) {
            watermarks.durable = Version::ZERO;
        }
        self.sent[drive].watermarks = watermarks;

        let scope = Scope {
            drive: self.peers[drive].id,
            branch: self.branch,
            epoch: self.epoch,
            watermarks,
            ..scope
        };
        let frame = RequestFrame { token: token.0, scope, request };
        self.emit(Effect::Send { node: node.id, frame: frame.into() });
    }

    pub fn call_metad(&mut self, purpose: MetaPurpose, request: MetaRequest) -> Token {
        let token = self.rpc.begin_metad(self.now, purpose);
        self.emit(Effect::Meta { token: token.0, request: Box::new(request) });
        token
    }

    /// Requests the current configurations of these chunks from metad.
    pub fn look_up_chunks(&mut self, chunks: Vec<ChunkIndex>) {
        let request = MetaRequest::Chunks { branch: self.branch, epoch: self.epoch, chunks: chunks.clone() };
        self.call_metad(MetaPurpose::Chunks(chunks), request);
    }

    /// Sends a changed configuration to the in-sync replicas now, because the next write may never come. If
    /// metad's data is lost, the replicas' copies are the only record of which replica was dropped.
    pub fn announce_configuration(&mut self, chunk: ChunkIndex) {
        // The first configuration is already part of the replica records.
        if !self.is_serving() || self.members[chunk].number <= ConfigNumber(1) {
            return;
        }
        for slot in self.members[chunk].in_sync.iter() {
            let replica = &self.members[chunk][slot];
            if !replica.deficient && self.peers.is_reachable(replica.drive) {
                self.send_configuration(chunk, slot);
            }
        }
    }

    /// Announces the next batch of the configurations that the session has inherited.
    pub fn announce_inherited(&mut self) {
        for chunk in self.members.take_announcements() {
            self.announce_configuration(chunk);
        }
    }

    /// Sends the chunk's configuration to a replica, unless it was already sent on the current connection.
    pub fn send_configuration(&mut self, chunk: ChunkIndex, slot: Slot) {
        let connection = self.peers.node_of(self.members[chunk][slot].drive).connection;
        if let Some(configuration) =
            self.members.take_unsent(chunk, slot, connection.unwrap_or(ConnectionNumber(0)))
        {
            self.send_to_replica(chunk, slot, Request::Configure { configuration: Box::new(configuration) });
        }
    }

    pub fn watermarks(&self) -> Watermarks {
        self.watermarks
    }

    pub fn raise_watermarks(&mut self, to: Watermarks) {
        self.watermarks.raise(to);
    }

    pub fn send_watermarks(&mut self, drive: DriveIx) {
        self.send(drive, Token::default(), Scope::default(), Request::Watermarks);
    }

    /// Sends the watermarks about once a second to each required drive that has not got them with other
    /// frames.
    pub fn send_changed_watermarks(&mut self) {
        for drive in self.peers.drives() {
            let is_due = self.now.since(self.sent[drive].checked) >= WATERMARK_INTERVAL;
            if !self.receives_watermarks(drive) || !is_due {
                continue;
            }

            if self.sent[drive].watermarks != self.watermarks {
                self.send_watermarks(drive);
            }
            self.sent[drive].checked = self.now;
        }
    }

    pub fn has_unsent_watermarks(&self) -> bool {
        let behind =
            |drive| self.receives_watermarks(drive) && self.sent[drive].watermarks != self.watermarks;
        self.peers.drives().any(behind)
    }

    /// Assumes that the drive has not received any watermarks, because frames to it may have been lost.
    pub fn forget_sent_watermarks(&mut self, drive: DriveIx) {
        self.sent[drive].watermarks = Watermarks::default();
    }

    fn receives_watermarks(&self, drive: DriveIx) -> bool {
        self.is_serving() && self.members.is_required(drive) && self.peers.is_reachable(drive)
    }
}
