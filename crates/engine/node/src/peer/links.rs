//! All data-plane connections of a node: dialling, handshakes, keepalives and timeouts.
//!
//! A *link* is one TCP connection between two *shards*, which are the threads of a node. The side that dials sends
//! requests, and the other side replies. `Node` passes the I/O layer's events and bytes to [`Links`], and acts on each
//! [`Incoming`] message. The requests come mostly from *sessions*, each the writer of one *branch* (a volume's data).
//! metad is the cluster's metadata service.
//!
//! Every peer in metad's node table is dialled, and redialled with a backoff of 20 ms to 1 s. Sessions and
//! resyncs therefore find a connection ready, and heartbeats can tell metad which peers are reachable. This
//! module assigns connection numbers, and divides the node's send window among the busy links. The handshake and
//! flow control are specified in `docs/internals/protocol.md`.
//!
//! The outgoing links to the shards of one node form a [`Bundle`]. If this process has several shards, its own node is
//! a peer too. Links to these *siblings* cannot be cut, so they have neither pings nor timeouts once they are up.
//!
//! # Invariants
//!
//! - At most one link per shard of a peer and direction is up, and it is the newest. Otherwise a write delayed on an
//!   old connection could overwrite one sent later on the new connection.
//! - Once a link has been removed, any further input that the I/O layer reports for it is ignored.

use super::bundle::Bundle;
use super::link::{Link, Phase, Role};
use super::probe::Probe;
use super::window;
use crate::deadline::EarliestDeadline;
use crate::event::{Effect, LinkId};
use proto::bugs::Bug;
use proto::compat::{FeatureLevel, SUPPORTED};
use proto::control::NodeSummary;
use proto::deframer::Message;
use proto::frame::{self, FrameError};
use proto::handshake::{Identity, Negotiated};
use proto::limits::RECONNECT_GRACE;
use proto::message::{DriveHello, Reply, ReplyFrame, Request, RequestFrame, Scope};
use proto::{BranchId, ConnectionNumber, DriveId, Map, NodeId, ProcessNumber, Refusal, Span, Time};
use std::collections::{BTreeMap, VecDeque};
use store::Source;

/// The delay before redialling a peer after a working connection. If its process has died, guests wait this long.
const FIRST_REDIAL: Span = Span::millis(20);
/// The range of the backoff, which doubles with each failed attempt and then delays the next one.
const BACKOFF_MIN: Span = Span::millis(50);
const BACKOFF_MAX: Span = Span::secs(1);
/// The delay before redialling the siblings. Every mount replaces these links, while guests wait for them.
const SIBLING_REDIAL: Span = Span::millis(1);
/// A link is closed if connecting, or waiting for the peer's `Hello`, takes this long.
const HANDSHAKE_TIMEOUT: Span = Span::secs(2);
/// An outgoing link is closed if no bytes arrive for this long after a request.
const RESPONSE_TIMEOUT: Span = Span::secs(2);
/// The dialler sends a ping when it has sent nothing for this long.
const PING_INTERVAL: Span = Span::secs(1);
/// When one link is due for a ping, all links idle for this long are pinged too, so that an idle node wakes
/// once for all of them.
const PING_COALESCE_AFTER: Span = Span::millis(750);
/// An incoming link is closed if no bytes arrive for this long: four ping intervals.
const IDLE_TIMEOUT: Span = Span::secs(4);

/// The connection state of one other node.
struct Peer {
    address: String,
    /// Whether the peer is in metad's node table. Unlisted peers are not dialled.
    listed: bool,
    outgoing: Bundle,
    /// The incoming link from each of the peer's shards.
    accepted: BTreeMap<u8, LinkId>,
    /// The newest process that has sent a valid `Hello`, and the newest connection number from each of its shards.
    process: ProcessNumber,
    newest: BTreeMap<u8, ConnectionNumber>,
    backoff: Span,
    dial_at: Time,
}

impl Peer {
    fn new(outgoing: Bundle) -> Peer {
        Peer {
            address: String::new(),
            listed: false,
            outgoing,
            accepted: BTreeMap::new(),
            process: ProcessNumber(0),
            newest: BTreeMap::new(),
            backoff: BACKOFF_MIN,
            dial_at: Time::ZERO,
        }
    }
}

/// Describes an established incoming link or outgoing bundle that has closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ClosedLink {
    pub peer: NodeId,
    /// Whether this node had dialled the link.
    pub dialled: bool,
    /// The link's identity at the local stores, if it was an incoming link.
    pub source: Option<Source>,
}

/// The meaning of a message received on a link.
pub(crate) enum Incoming {
    /// A request on an incoming link.
    Request { source: Source, peer: NodeId, frame: Box<RequestFrame> },
    /// A reply on an outgoing link.
    Reply { peer: NodeId, frame: ReplyFrame },
    /// A receipt on an outgoing link. The caller must call `send_queued_request`. `delay` is set if the link's
    /// requests take long to arrive.
    Receipt { peer: NodeId, delay: Option<Span> },
    /// The link has dealt with the message, or holds it until `release_read` returns it.
    Handled,
    /// A valid `Hello` on an incoming link, which is now a pending handshake.
    Hello,
    /// An outgoing link has come up, but its bundle has not. Further links may be due for dialling.
    Connecting,
    /// All outgoing links to this node have come up.
    Connected(NodeId),
    /// One side has refused the connection. The caller must close the link, after sending `refusal` if
    /// `notify_peer` is set.
    Refused { node: Option<NodeId>, refusal: Refusal, notify_peer: bool, was_up: bool },
    /// The input is not a valid frame. The caller must close the link.
    BadFrame { node: Option<NodeId>, error: FrameError },
}

/// The set of links. Methods that return several links sort them by id, so that the order of effects is
/// deterministic.
pub(crate) struct Links {
    me: Identity,
    /// The cluster's feature level. Until metad reports it, only the oldest formats are safe.
    level: FeatureLevel,
    peers: BTreeMap<NodeId, Peer>,
    links: Map<LinkId, Link>,
    next_link: u64,
    next_connection: u64,
    /// Empty output buffers, kept for reuse.
    spare: Vec<Vec<u8>>,
    /// Their total capacity in bytes.
    spare_bytes: usize,
    /// Links with output to send at the end of this event loop iteration.
    dirty: Vec<LinkId>,
    /// The number of links among which the node's window is divided.
    busy: usize,
    /// The number of links on which requests wait for the window.
    backlogged: usize,
    /// The incoming links that may hold back reads.
    holding: Vec<LinkId>,
    /// The network counts as busy until this time, because a receipt or the response to a probe was late.
    congested_until: Time,
    /// The shard's mean wait for a CPU.
    cpu_wait: Span,
    earliest: EarliestDeadline,
}

impl Links {
    pub fn new(me: Identity) -> Links {
        let mut peers = BTreeMap::new();
        if me.shard.count > 1 {
            peers.insert(me.node, Peer { listed: true, ..Peer::new(Bundle::new(Some(me.shard))) });
        }

        Links {
            me,
            level: SUPPORTED.min,
            peers,
            links: Map::default(),
            next_link: 1,
            next_connection: 1,
            spare: Vec::new(),
            spare_bytes: 0,
            dirty: Vec::new(),
            busy: 0,
            backlogged: 0,
            holding: Vec::new(),
            congested_until: Time::ZERO,
            cpu_wait: Span(0),
            earliest: EarliestDeadline::default(),
        }
    }

    /// Allocates a connection number. Numbers increase across all connections of the process, including those
    /// of a session to its own node.
    pub fn next_connection(&mut self) -> ConnectionNumber {
        self.next_connection += 1;
        ConnectionNumber(self.next_connection - 1)
    }

    pub fn level(&self) -> FeatureLevel {
        self.level
    }

    pub fn set_level(&mut self, level: FeatureLevel) {
        self.level = level;
    }

    pub fn set_cpu_wait(&mut self, wait: Span) {
        self.cpu_wait = wait;
    }

    /// Applies metad's node table. A peer whose address has changed is redialled without backoff.
    pub fn set_nodes(&mut self, now: Time, nodes: &[NodeSummary]) {
        let me = self.me.node;
        for (node, peer) in &mut self.peers {
            if *node != me {
                peer.listed = false;
            }
        }

        for summary in nodes.iter().filter(|summary| summary.node != me) {
            let peer = self.peer(summary.node);
            if peer.address != summary.address {
                peer.address.clone_from(&summary.address);
                peer.backoff = BACKOFF_MIN;
                peer.dial_at = now;
            }
            peer.listed = true;
        }
    }

    /// Returns the state of a peer, and creates it if necessary. Every step of dialling, handshaking and closing passes
    /// through here, so this also discards the cached deadline.
    fn peer(&mut self, node: NodeId) -> &mut Peer {
        self.earliest.reset();
        self.peers.entry(node).or_insert_with(|| Peer::new(Bundle::new(None)))
    }

    /// Records that bytes have arrived on a link, which resets its timeouts. Returns the peer if it had missed a probe.
    pub fn on_bytes_received(&mut self, now: Time, id: LinkId) -> Option<NodeId> {
        let link = self.links.get_mut(&id)?;
        let probe = link.probe;
        link.on_bytes_received(now);
        if probe.is_late(now) {
            self.congested_until = now + RESPONSE_TIMEOUT;
        }
        if probe == Probe::Missed { link.peer() } else { None }
    }

    /// Decodes the next message from `input` and advances the handshake if the message belongs to it.
    ///
    /// Returns `None` when `input` is used up or the link has closed. While `stopping`, new connections are
    /// refused.
    pub fn decode(&mut self, now: Time, id: LinkId, input: &mut &[u8], stopping: bool) -> Option<Incoming> {
        let link = self.links.get_mut(&id)?;
        let node = link.peer();
        let was_up = link.is_up();
        let awaits_hello = link.phase == Phase::AwaitingHello;
        let message = match link.deframer.next(input) {
            Ok(message) => message?,
            Err(error) => return Some(Incoming::BadFrame { node, error }),
        };

        let refuse = |node, refusal| Incoming::Refused { node, refusal, notify_peer: true, was_up };
        let close = |refusal| Incoming::Refused { node, refusal, notify_peer: false, was_up };
        let incoming = match (message, link.role) {
            (Message::Request(frame), Role::Acceptor { .. }) if was_up => {
                let (source, peer) = link.source.zip(node).expect("an admitted link has a source and a peer");
                match frame.request {
                    Request::Read { .. } if link.reads.is_flooded() => refuse(node, Refusal::Invalid),
                    Request::Read { .. } => match link.reads.admit(now, frame) {
                        Some(frame) => Incoming::Request { source, peer, frame },
                        None => self.on_read_held(id),
                    },
                    _ => Incoming::Request { source, peer, frame },
                }
            }
            (Message::Reply(frame), Role::Dialler { to, .. }) if was_up => {
                if let Reply::DriveState { drive, failed, in_doubt } = &frame.reply {
                    link.on_drive_state(*drive, *failed, in_doubt);
                }
                // Sessions receive nothing from a node before they learn that it is connected.
                if self.bundle(to).is_some() {
                    Incoming::Reply { peer: to, frame }
                } else {
                    Incoming::Handled
                }
            }

            // Flow control: the peer learns from the receipt that all bytes before its mark have arrived.
            (Message::Mark, _) if was_up => {
                self.update(id, |link, _| frame::encode_receipt(link.output_buffer()));
                Incoming::Handled
            }
            (Message::Receipt, role) if was_up => self.on_receipt(now, id, role),

            // The handshake.
            (Message::Hello(hello), Role::Acceptor { from }) if awaits_hello => {
                let result = match self.me.accept(&hello) {
                    // The peer claims to be another node than the one as which it has authenticated itself.
                    Ok(_) if hello.from != from => Err(Refusal::WrongIdentity),
                    Ok(_) if stopping => Err(Refusal::ShuttingDown),
                    Ok(agreed) => self.on_hello(now, id, agreed),
                    Err(refusal) => Err(refusal),
                };
                match result {
                    Ok(()) => Incoming::Hello,
                    Err(refusal) => refuse(Some(from), refusal),
                }
            }
            (Message::Hello(hello), Role::Dialler { to, shard, connection }) if awaits_hello => {
                let agreed = self.me.finish(to, connection, &hello);
                let result = agreed.and_then(|agreed| self.on_hello_response(now, id, shard, agreed));
                result.unwrap_or_else(close)
            }
            (Message::Refuse(refusal), _) => close(refusal),

            // The message is not valid for this role or phase.
            _ => refuse(node, Refusal::Invalid),
        };
        Some(incoming)
    }

    fn on_receipt(&mut self, now: Time, id: LinkId, role: Role) -> Incoming {
        let cpu_wait = self.cpu_wait;
        let delay = self.update(id, |link, allowance| link.on_receipt(now, allowance, cpu_wait)).flatten();
        if delay.is_some() {
            self.congested_until = now + RESPONSE_TIMEOUT;
        }
        match role {
            Role::Dialler { to, .. } => Incoming::Receipt { peer: to, delay },
            Role::Acceptor { .. } => Incoming::Handled,
        }
    }

    fn on_read_held(&mut self, id: LinkId) -> Incoming {
        if !self.holding.contains(&id) {
            self.holding.push(id);
        }
        self.earliest.lower(self.links[&id].reads.notify_at());
        Incoming::Handled
    }

    /// Returns the outgoing links to `node`, if all of them are up.
    fn bundle(&self, node: NodeId) -> Option<&Bundle> {
        self.peers.get(&node).map(|peer| &peer.outgoing).filter(|bundle| bundle.is_up())
    }

    /// Returns the other nodes with an established connection in either direction.
    pub fn reachable_peers(&self) -> Vec<NodeId> {
        let reachable =
            self.peers.iter().filter(|(_, peer)| peer.outgoing.is_up() || !peer.accepted.is_empty());
        reachable.map(|(node, _)| *node).filter(|node| *node != self.me.node).collect()
    }

    /// Returns the result of the handshakes with `node`, with the drives of all its shards, if it is connected. For this
    /// node, these are the drives of the siblings.
    pub fn handshake_with(&self, node: NodeId) -> Option<Negotiated> {
        let handshakes =
            self.bundle(node)?.links().filter_map(|id| self.links.get(&id)?.negotiated().cloned());
        handshakes.reduce(|mut merged, next| {
            merged.drives.extend(next.drives);
            Negotiated { connection: merged.connection.max(next.connection), ..merged }
        })
    }

    /// Returns the results of the handshakes with all other nodes that are connected.
    pub fn outgoing_handshakes(&self) -> Vec<Negotiated> {
        let others = self.peers.keys().filter(|node| **node != self.me.node);
        others.filter_map(|node| self.handshake_with(*node)).collect()
    }

    /// Returns the shard of each drive of `node`, if it is connected.
    pub fn drive_shards(&self, node: NodeId) -> BTreeMap<DriveId, u8> {
        self.bundle(node).into_iter().flat_map(Bundle::drives).collect()
    }

    /// Returns whether another shard of this process has listed `drive`, even if it is not connected at present.
    pub fn is_on_sibling(&self, drive: DriveId) -> bool {
        self.me.shard.count > 1 && self.peers[&self.me.node].outgoing.shard_of(drive).is_some()
    }

    /// Returns whether the links to the siblings are up.
    pub fn reaches_siblings(&self) -> bool {
        self.bundle(self.me.node).is_some()
    }

    /// Returns a link whose closing disconnects this shard from all its siblings, if it has dialled any.
    pub fn link_to_siblings(&self) -> Option<LinkId> {
        self.peers.get(&self.me.node)?.outgoing.links().next()
    }

    /// Returns whether a sibling has a link to this shard.
    pub fn serves_siblings(&self) -> bool {
        self.peers.get(&self.me.node).is_some_and(|peer| !peer.accepted.is_empty())
    }

    /// Stops dialling the siblings. The caller must then close [`link_to_siblings`](Self::link_to_siblings).
    pub fn leave_siblings(&mut self) {
        if let Some(peer) = self.peers.get_mut(&self.me.node) {
            peer.listed = false;
        }
    }

    /// Queues a request to the shard of `node` that handles it. Returns `false`, and drops the request, if the node is
    /// not connected.
    pub fn request(&mut self, now: Time, node: NodeId, frame: Box<RequestFrame>) -> bool {
        let Some(id) = self.bundle(node).and_then(|bundle| bundle.link_for(&frame)) else { return false };
        self.update(id, |link, allowance| link.request(now, allowance, frame));
        true
    }

    /// Queues a request to one shard of `node`, or drops it if the node is not connected.
    pub fn request_shard(&mut self, now: Time, node: NodeId, shard: u8, frame: Box<RequestFrame>) {
        if let Some(id) = self.bundle(node).and_then(|bundle| bundle.link_to(shard)) {
            self.update(id, |link, allowance| link.request(now, allowance, frame));
        }
    }

    /// Queues a request to every shard of `node`, or drops it if the node is not connected.
    pub fn request_all_shards(&mut self, now: Time, node: NodeId, frame: &RequestFrame) {
        for id in Vec::from_iter(self.bundle(node).into_iter().flat_map(Bundle::links)) {
            self.update(id, |link, allowance| link.request(now, allowance, frame.clone().into()));
        }
    }

    /// Returns whether the session of `branch` may start another write to `node`. A node that is not connected does not
    /// hold writes back.
    pub fn accepts_write(&self, node: NodeId, branch: BranchId) -> bool {
        let accepts = |id| self.links.get(&id).is_none_or(|link| link.accepts_write(branch));
        self.backlogged == 0 || self.bundle(node).is_none_or(|bundle| bundle.links().all(accepts))
    }

    /// Sends the oldest request that waits for the link's window, if there is room now. Returns its branch.
    pub fn send_queued_request(&mut self, now: Time, id: LinkId) -> Option<BranchId> {
        self.update(id, |link, allowance| link.send_queued_request(now, allowance))?
    }

    /// Takes a read that was held back and may be served now, with its source and its sender.
    pub fn release_read(&mut self, now: Time) -> Option<(Source, NodeId, Box<RequestFrame>)> {
        self.holding.retain(|id| self.links.get(id).is_some_and(|link| link.reads.has_held()));
        self.holding.iter().find_map(|id| {
            let link = self.links.get_mut(id)?;
            Some((link.source?, link.peer()?, link.reads.release(now)?))
        })
    }

    /// Queues a reply, or drops it if the link has closed.
    pub fn reply(&mut self, now: Time, id: LinkId, frame: ReplyFrame) {
        self.update(id, |link, allowance| link.reply(now, allowance, frame));
    }

    /// Calls `action` with a link and its allowance from the node's window, and then updates `dirty` and the counts.
    fn update<T>(&mut self, id: LinkId, action: impl FnOnce(&mut Link, usize) -> T) -> Option<T> {
        let link = self.links.get_mut(&id)?;
        let had_output = link.has_output();
        let others_busy = self.busy - usize::from(link.is_busy());
        self.backlogged -= usize::from(link.is_backlogged());

        let result = action(link, window::allowance(others_busy + 1));

        self.backlogged += usize::from(link.is_backlogged());
        self.busy = others_busy + usize::from(link.is_busy());
        if link.has_output() && !had_output {
            self.dirty.push(id);
        }
        self.earliest.lower(Links::timer(self.me.node, link));
        Some(result)
    }

    /// Keeps a sent buffer for reuse, unless it is very large or enough are kept already.
    pub fn recycle(&mut self, mut buffer: Vec<u8>) {
        // A sibling returns buffers only with its replies, so each request in flight may need its own.
        const SPARE_BYTES_MAX: usize = 32 << 20;
        const SPARE_CAPACITY_MAX: usize = 4 << 20;
        if self.spare_bytes < SPARE_BYTES_MAX && (1..=SPARE_CAPACITY_MAX).contains(&buffer.capacity()) {
            self.spare_bytes += buffer.capacity();
            buffer.clear();
            self.spare.push(buffer);
        }
    }

    /// Frees the buffers that are kept for reuse, including the empty one that each idle link holds.
    pub fn release_spare_buffers(&mut self) {
        self.spare = Vec::new();
        self.spare_bytes = 0;
        for link in self.links.values_mut().filter(|link| !link.has_output()) {
            link.output_buffer().shrink_to_fit();
        }
    }

    /// Emits one `Effect::Send` for each link with queued output.
    pub fn send_all(&mut self, out: &mut VecDeque<Effect>) {
        let mut dirty = std::mem::take(&mut self.dirty);
        for id in dirty.drain(..) {
            self.send(id, out);
        }
        self.dirty = dirty;
    }

    fn send(&mut self, id: LinkId, out: &mut VecDeque<Effect>) {
        if let Some(link) = self.links.get_mut(&id).filter(|link| link.has_output()) {
            let spare = self.spare.pop().unwrap_or_default();
            self.spare_bytes -= spare.capacity();
            let bytes = link.take_output(spare);
            out.push_back(Effect::Send { link: id, bytes });
        }
    }

    /// Returns whether any link has queued output.
    pub fn has_output(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Dials the peers whose backoff has expired and pings idle links. Returns the links that have timed out,
    /// which the caller must close.
    pub fn maintain(&mut self, now: Time, out: &mut VecDeque<Effect>) -> Vec<LinkId> {
        let due = self.undialled().filter(|(_, peer)| peer.dial_at <= now);
        for node in due.map(|(node, _)| *node).collect::<Vec<_>>() {
            self.dial(now, node, out);
        }

        let mut ids = self.all();
        let me = self.me.node;
        let needs_ping = |link: &Link, after: Span| link.ping_at(after) <= now && link.peer() != Some(me);
        let ping_due = self.links.values().any(|link| needs_ping(link, PING_INTERVAL));
        for &id in &ids {
            self.update(id, |link, allowance| {
                link.notify_waiting_reads(now, allowance);
                let probes = link.peer() != Some(me) && link.probe.start(now);
                if probes || (ping_due && needs_ping(link, PING_COALESCE_AFTER)) {
                    let ping = RequestFrame { token: 0, scope: Scope::default(), request: Request::Ping };
                    link.request(now, allowance, ping.into());
                }
            });
        }
        self.earliest.reset();

        ids.retain(|id| Links::deadline(me, &self.links[id]) <= now);
        ids
    }

    /// Returns the node that has just missed a probe, and has sent nothing on any other link either.
    ///
    /// No node is reported while the network is busy or a second node is late, because the fault may then be on this
    /// side. The ordinary timeouts decide in those cases.
    pub fn take_vanished(&mut self, now: Time) -> Option<NodeId> {
        let mut missed = Vec::new();
        for link in self.links.values_mut() {
            if let Some(sent_at) = link.probe.expire(now)
                && let Some(node) = link.peer()
            {
                missed.push((sent_at, node));
            }
        }
        self.earliest.reset();

        let is_excused = |sent_at: Time, node: NodeId| {
            now < self.congested_until
                || self.links.values().any(|link| {
                    if link.peer() == Some(node) {
                        link.last_received > sent_at
                    } else {
                        link.probe.is_late(now)
                    }
                })
        };
        // Two nodes would excuse each other, so all remaining entries name the same node.
        missed.into_iter().find(|&(sent_at, node)| !is_excused(sent_at, node)).map(|(_, node)| node)
    }

    /// Returns the other node that the link is dialling, unless so many attempts have failed that no session still
    /// waits for the outcome.
    pub fn awaited_dial(&self, id: LinkId) -> Option<NodeId> {
        let node = self.links.get(&id).filter(|link| link.phase == Phase::Dialling)?.peer()?;
        (node != self.me.node && self.peers.get(&node)?.backoff < RECONNECT_GRACE).then_some(node)
    }

    /// Returns the time at which the link times out unless it receives something.
    fn deadline(me: NodeId, link: &Link) -> Time {
        match (&link.phase, link.role) {
            (Phase::Up(agreed), _) if agreed.peer == me => Time::NEVER,
            (Phase::Up(_), Role::Dialler { .. }) => {
                link.awaiting_since.map_or(Time::NEVER, |since| since + RESPONSE_TIMEOUT)
            }
            (Phase::Up(_), Role::Acceptor { .. }) => link.last_received + IDLE_TIMEOUT,
            // The delay is on this side, so wait longer than the dialler, which has its own timeout.
            (Phase::AwaitingDrives(_), _) => link.since + IDLE_TIMEOUT,
            _ => link.since + HANDSHAKE_TIMEOUT,
        }
    }

    /// Returns the listed peers that lack an outgoing link.
    fn undialled(&self) -> impl Iterator<Item = (&NodeId, &Peer)> {
        self.peers.iter().filter(|(_, peer)| peer.listed && peer.outgoing.next_undialled().is_some())
    }

    /// Returns the time of the next dial, ping, notification or timeout.
    pub fn next_wake(&self) -> Time {
        let dials = self.undialled().map(|(_, peer)| peer.dial_at);
        let links = self.links.values().map(|link| Links::timer(self.me.node, link));
        dials.chain(links).min().unwrap_or(Time::NEVER)
    }

    /// Like [`next_wake`](Self::next_wake), but cheap. The result may be too early until the next `maintain`.
    pub fn earliest_wake(&self) -> Time {
        let earliest = self.earliest.get(|| self.next_wake());
        debug_assert!(earliest <= self.next_wake(), "a link's timer would be missed");
        earliest
    }

    fn timer(me: NodeId, link: &Link) -> Time {
        let ping_at = if link.peer() == Some(me) {
            Time::NEVER
        } else {
            link.ping_at(PING_INTERVAL).min(link.probe.deadline())
        };
        ping_at.min(link.reads.notify_at()).min(Links::deadline(me, link))
    }

    /// Dials the known shards of `node` that have no link.
    fn dial(&mut self, now: Time, node: NodeId, out: &mut VecDeque<Effect>) {
        while let Some(shard) = self.peer(node).outgoing.next_undialled() {
            let link = LinkId(self.next_link);
            self.next_link += 1;
            let role = Role::Dialler { to: node, shard, connection: self.next_connection() };
            self.links.insert(link, Link::new(link, role, Phase::Dialling, now));
            let peer = self.peer(node);
            peer.outgoing.on_dial(shard, link);
            out.push_back(Effect::Dial { link, to: node, shard, address: peer.address.clone() });
        }
    }

    /// Sends the `Hello` on an outgoing link whose TCP connection has been established.
    pub fn on_dialled(&mut self, now: Time, id: LinkId, out: &mut VecDeque<Effect>) {
        let Some(link) = self.links.get_mut(&id).filter(|link| link.phase == Phase::Dialling) else { return };
        let Role::Dialler { to, connection, .. } = link.role else { return };
        link.phase = Phase::AwaitingHello;
        link.since = now;
        frame::encode_hello(link.output_buffer(), &self.me.initiate(to, connection));
        self.send(id, out);
    }

    pub fn on_accepted(&mut self, now: Time, id: LinkId, from: NodeId) {
        self.earliest.reset();
        self.links.insert(id, Link::new(id, Role::Acceptor { from }, Phase::AwaitingHello, now));
    }

    /// Records a valid `Hello` on an incoming link, which then waits for `admit`. Fails if a newer process of the peer
    /// has sent a `Hello`, or the same shard one with the same or a newer connection number.
    fn on_hello(&mut self, now: Time, id: LinkId, agreed: Negotiated) -> Result<(), Refusal> {
        let peer = self.peer(agreed.peer);
        if agreed.process > peer.process {
            peer.process = agreed.process;
            peer.newest = BTreeMap::new();
            // The peer has restarted, so the failures that caused the backoff are over.
            peer.backoff = BACKOFF_MIN;
            peer.dial_at = now;
        }

        let newest = peer.newest.entry(agreed.shard.index).or_default();
        if agreed.process == peer.process && agreed.connection > *newest {
            *newest = agreed.connection;
        } else if !Bug::OldConnection.fires() {
            return Err(Refusal::OldConnection);
        }

        if let Some(link) = self.links.get_mut(&id) {
            link.phase = Phase::AwaitingDrives(Box::new(agreed));
            link.since = now;
        }
        Ok(())
    }

    /// Returns the incoming links whose `Hello` has not been answered yet.
    pub fn pending_handshakes(&self) -> Vec<LinkId> {
        self.matching(|link| matches!(link.phase, Phase::AwaitingDrives(_)))
    }

    /// Returns `false` if the same shard, or a newer process, has since sent a `Hello` on a newer connection.
    pub fn is_newest(&self, id: LinkId) -> bool {
        let Some(agreed) = self.links.get(&id).and_then(Link::negotiated) else { return false };
        let newest = self.peers.get(&agreed.peer).is_none_or(|peer| {
            peer.process == agreed.process && peer.newest.get(&agreed.shard.index) == Some(&agreed.connection)
        });
        newest || Bug::OldConnection.fires()
    }

    /// Answers the `Hello` of a pending link and makes it the incoming link of the peer's shard. The caller must
    /// first close the links returned by `superseded_by`.
    pub fn admit(
        &mut self,
        now: Time,
        id: LinkId,
        source: Source,
        drives: Vec<DriveHello>,
        out: &mut VecDeque<Effect>,
    ) -> Negotiated {
        let me = self.me;
        let link = self.links.get_mut(&id).expect("only pending handshakes are admitted");
        let Phase::AwaitingDrives(agreed) = link.phase.clone() else {
            unreachable!("only pending handshakes are admitted")
        };
        frame::encode_hello(link.output_buffer(), &me.respond(&agreed, drives));
        link.deframer.end_handshake(agreed.protocol, self.me.cluster);
        link.phase = Phase::Up(agreed.clone());
        link.since = now;
        link.source = Some(source);
        link.on_bytes_received(now);
        self.send(id, out);
        self.peer(agreed.peer).accepted.insert(agreed.shard.index, id);
        *agreed
    }

    /// Returns the incoming links that admitting `id` would replace: that of the same shard, and all those of an older
    /// process, which may have divided the branches among its shards differently.
    pub fn superseded_by(&self, id: LinkId) -> Vec<LinkId> {
        let Some(new) = self.links.get(&id).and_then(Link::negotiated) else { return Vec::new() };
        let is_replaced = |old: &Negotiated| old.process < new.process || old.shard.index == new.shard.index;
        let accepted = self.peers.get(&new.peer).into_iter().flat_map(|peer| peer.accepted.values().copied());

        let mut superseded = Vec::new();
        for old in accepted {
            if old != id
                && self.links[&old].negotiated().is_some_and(is_replaced)
                && !Bug::OldConnection.fires()
            {
                superseded.push(old);
            }
        }
        superseded
    }

    /// Marks an outgoing link as up after a valid response to its `Hello`. Fails if the response does not fit the
    /// other links of the bundle.
    fn on_hello_response(
        &mut self,
        now: Time,
        id: LinkId,
        shard: u8,
        agreed: Negotiated,
    ) -> Result<Incoming, Refusal> {
        let node = agreed.peer;
        self.peer(node).outgoing.on_response(shard, id, &agreed)?;
        if let Some(link) = self.links.get_mut(&id) {
            link.deframer.end_handshake(agreed.protocol, self.me.cluster);
            link.phase = Phase::Up(Box::new(agreed));
            link.since = now;
            link.on_bytes_received(now);
            link.last_sent = now;
        }
        Ok(if self.bundle(node).is_some() { Incoming::Connected(node) } else { Incoming::Connecting })
    }

    /// Sends the reason for refusing the handshake, then closes the link.
    pub fn refuse(
        &mut self,
        now: Time,
        id: LinkId,
        refusal: Refusal,
        out: &mut VecDeque<Effect>,
    ) -> Option<ClosedLink> {
        if let Some(link) = self.links.get_mut(&id) {
            frame::encode_refuse(link.output_buffer(), refusal);
            self.send(id, out);
        }
        self.close(now, id, out)
    }

    /// Closes a link from this side. Returns its description if it was up.
    pub fn close(&mut self, now: Time, id: LinkId, out: &mut VecDeque<Effect>) -> Option<ClosedLink> {
        if self.links.contains_key(&id) {
            out.push_back(Effect::CloseLink { link: id });
        }
        self.on_closed(now, id, out)
    }

    /// Removes a closed link. If it was outgoing, closes the rest of its bundle and schedules the redial. Returns a
    /// description if the incoming link or the bundle was up.
    pub fn on_closed(&mut self, now: Time, id: LinkId, out: &mut VecDeque<Effect>) -> Option<ClosedLink> {
        let link = self.remove(id)?;
        let node = link.peer()?;
        let is_sibling = node == self.me.node;
        let peer = self.peer(node);
        if let Role::Acceptor { .. } = link.role {
            peer.accepted.retain(|_, accepted| *accepted != id);
            return link.is_up().then_some(ClosedLink { peer: node, dialled: false, source: link.source });
        }

        // Redial quickly after a working connection, and back off exponentially after failed attempts.
        peer.backoff = if link.is_up() { BACKOFF_MIN } else { Span((peer.backoff.0 * 2).min(BACKOFF_MAX.0)) };
        let first_delay = if is_sibling { SIBLING_REDIAL } else { FIRST_REDIAL };
        peer.dial_at = now + if link.is_up() { first_delay } else { peer.backoff };

        let was_up = peer.outgoing.is_up();
        for other in peer.outgoing.close() {
            let was_open = self.remove(other).is_some();
            if was_open {
                out.push_back(Effect::CloseLink { link: other });
            }
        }
        was_up.then_some(ClosedLink { peer: node, dialled: true, source: None })
    }

    fn remove(&mut self, id: LinkId) -> Option<Link> {
        let link = self.links.remove(&id)?;
        self.busy -= usize::from(link.is_busy());
        self.backlogged -= usize::from(link.is_backlogged());
        Some(link)
    }

    /// Returns the ids of all links.
    pub fn all(&self) -> Vec<LinkId> {
        self.matching(|_| true)
    }

    /// Returns the ids of the established incoming links.
    pub fn incoming(&self) -> Vec<LinkId> {
        self.matching(|link| link.is_up() && link.source.is_some())
    }

    fn matching(&self, filter: impl Fn(&Link) -> bool) -> Vec<LinkId> {
        let mut ids: Vec<LinkId> =
            self.links.values().filter(|link| filter(link)).map(|link| link.id).collect();
        ids.sort_unstable();
        ids
    }

    /// Returns the link from the shard of `node` that holds the leases of `branch`.
    pub fn incoming_from(&self, node: NodeId, branch: BranchId) -> Option<LinkId> {
        let owns = |id: &LinkId| self.links[id].negotiated().is_some_and(|agreed| agreed.shard.owns(branch));
        self.peers.get(&node)?.accepted.values().copied().find(owns)
    }
}

#[cfg(test)]
mod tests;
