//! All data-plane connections of a node: dialling, handshakes, keepalives and timeouts.
//!
//! Every peer in metad's node table is dialled, and redialled with a backoff of 50 ms to 1 s. Sessions and
//! resyncs therefore find a connection ready, and heartbeats can tell metad which peers are reachable. This
//! module assigns connection numbers, and divides the node's send window among the busy links. The handshake and
//! flow control are specified in `docs/internals/protocol.md`.
//!
//! # Invariants
//!
//! - At most one link per peer and direction is up, and it is the newest. Otherwise a write delayed on an old
//!   connection could overwrite one sent later on the new connection.
//! - Once a link has been removed, any further input that the I/O layer reports for it is ignored.

use super::link::{Link, Phase, Role};
use super::window;
use crate::bugs::SeededBugs;
use crate::event::{Effect, LinkId};
use proto::compat::{FeatureLevel, SUPPORTED};
use proto::control::NodeSummary;
use proto::deframer::Message;
use proto::frame::{self, FrameError};
use proto::handshake::{Identity, Negotiated};
use proto::message::{DriveHello, ReplyFrame, Request, RequestFrame, Scope};
use proto::{BranchId, ConnectionNumber, DriveId, Map, NodeId, ProcessNumber, Refusal, Span, Time};
use std::collections::{BTreeMap, VecDeque};
use store::Source;

/// The shortest and longest delay before redialling a peer.
const BACKOFF_MIN: Span = Span::millis(50);
const BACKOFF_MAX: Span = Span::secs(1);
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
    dialled: Option<LinkId>,
    accepted: Option<LinkId>,
    /// The process and connection number of the newest valid `Hello` from this peer.
    newest: (ProcessNumber, ConnectionNumber),
    backoff: Span,
    dial_at: Time,
}

/// Describes an established link that has closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ClosedLink {
    pub peer: NodeId,
    /// Whether this node had dialled the link.
    pub dialled: bool,
    /// The link's identity at the local stores, if it was an incoming link.
    pub source: Option<Source>,
}

/// The meaning of a message received on a link.
#[expect(clippy::large_enum_variant, reason = "boxing a request would allocate for every I/O")]
pub(crate) enum Incoming {
    /// A request on an incoming link.
    Request { source: Source, peer: NodeId, frame: RequestFrame },
    /// A reply on an outgoing link.
    Reply { peer: NodeId, frame: ReplyFrame },
    /// A receipt on an outgoing link. The caller must call `send_queued_request`. `delay` is set if the link's
    /// requests take long to arrive.
    Receipt { peer: NodeId, delay: Option<Span> },
    /// The link has dealt with the message, or holds it until `release_read` returns it.
    Handled,
    #[cfg(feature = "next-version")]
    NextVersion { node: Option<NodeId> },
    /// A valid `Hello` on an incoming link, which is now a pending handshake.
    Hello,
    /// An outgoing link has come up.
    Connected(Negotiated),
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
    bugs: SeededBugs,
    peers: BTreeMap<NodeId, Peer>,
    links: Map<LinkId, Link>,
    next_link: u64,
    next_connection: u64,
    /// Empty output buffers, kept for reuse.
    spare: Vec<Vec<u8>>,
    /// Links with output to send at the end of this event loop iteration.
    dirty: Vec<LinkId>,
    /// The number of links that share the node's window.
    busy: usize,
}

impl Links {
    pub fn new(me: Identity, bugs: SeededBugs) -> Links {
        Links {
            me,
            level: SUPPORTED.min,
            bugs,
            peers: BTreeMap::new(),
            links: Map::default(),
            next_link: 1,
            next_connection: 1,
            spare: Vec::new(),
            dirty: Vec::new(),
            busy: 0,
        }
    }
    #[cfg(feature = "bugs")]
    pub fn set_bugs(&mut self, bugs: SeededBugs) {
        self.bugs = bugs;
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
    /// Applies metad's node table. A peer whose address has changed is redialled without backoff.
    pub fn set_nodes(&mut self, now: Time, nodes: &[NodeSummary]) {
        for peer in self.peers.values_mut() {
            peer.listed = false;
        }
        let me = self.me.node;
        for n in nodes.iter().filter(|n| n.node != me) {
            let peer = self.peer(n.node);
            if peer.address != n.address {
                peer.address.clone_from(&n.address);
                (peer.backoff, peer.dial_at) = (BACKOFF_MIN, now);
            }
            peer.listed = true;
        }
    }
    fn peer(&mut self, node: NodeId) -> &mut Peer {
        self.peers.entry(node).or_insert(Peer {
            address: String::new(),
            listed: false,
            dialled: None,
            accepted: None,
            newest: (ProcessNumber(0), ConnectionNumber(0)),
            backoff: BACKOFF_MIN,
            dial_at: Time::ZERO,
        })
    }
    /// Records that bytes have arrived on a link, which resets its timeouts.
    pub fn on_bytes_received(&mut self, now: Time, id: LinkId) {
        if let Some(link) = self.links.get_mut(&id) {
            link.on_bytes_received(now);
        }
    }
    /// Decodes the next message from `input` and advances the handshake if the message belongs to it.
    ///
    /// Returns `None` when `input` is used up or the link has closed. While `stopping`, new connections are
    /// refused.
    pub fn decode(&mut self, now: Time, id: LinkId, input: &mut &[u8], stopping: bool) -> Option<Incoming> {
        let link = self.links.get_mut(&id)?;
        let (node, was_up, awaits_hello) = (link.peer(), link.is_up(), link.phase == Phase::AwaitingHello);
        let message = match link.deframer.next(input) {
            Ok(message) => message?,
            Err(error) => return Some(Incoming::BadFrame { node, error }),
        };
        let failed = |node, refusal, notify_peer| Incoming::Refused { node, refusal, notify_peer, was_up };
        Some(match (message, link.role) {
            (Message::Request(frame), Role::Acceptor { .. }) if was_up => {
                let (source, peer) = link.source.zip(node).expect("an admitted link has a source and a peer");
                match frame.request {
                    Request::Read { .. } if link.reads.is_flooded() => failed(node, Refusal::Invalid, true),
                    Request::Read { .. } => link
                        .reads
                        .admit(now, frame)
                        .map_or(Incoming::Handled, |frame| Incoming::Request { source, peer, frame }),
                    _ => Incoming::Request { source, peer, frame },
                }
            }
            (Message::Mark, _) if was_up => {
                self.update(id, |link, _| frame::encode_receipt(link.output_buffer()));
                Incoming::Handled
            }
            #[cfg(feature = "next-version")]
            (Message::NextVersion, _) if was_up => Incoming::NextVersion { node },
            (Message::Receipt, role) if was_up => {
                let delay = self.update(id, |link, share| link.on_receipt(now, share)).flatten();
                match role {
                    Role::Dialler { to, .. } => Incoming::Receipt { peer: to, delay },
                    Role::Acceptor { .. } => Incoming::Handled,
                }
            }
            (Message::Reply(frame), Role::Dialler { to, .. }) if was_up => {
                Incoming::Reply { peer: to, frame }
            }
            (Message::Hello(hello), Role::Acceptor { from }) if awaits_hello => {
                let result = match self.me.accept(&hello) {
                    Ok(_) if hello.from != from => Err(Refusal::WrongIdentity),
                    Ok(_) if stopping => Err(Refusal::ShuttingDown),
                    result => result.and_then(|agreed| self.on_hello(now, id, agreed)),
                };
                result.map_or_else(|refusal| failed(Some(from), refusal, true), |()| Incoming::Hello)
            }
            (Message::Hello(hello), Role::Dialler { to, connection }) if awaits_hello => {
                match self.me.finish(to, connection, &hello) {
                    Ok(agreed) => {
                        self.on_hello_response(now, id, agreed.clone());
                        Incoming::Connected(agreed)
                    }
                    Err(refusal) => failed(node, refusal, false),
                }
            }
            (Message::Refuse(refusal), _) => failed(node, refusal, false),
            // The message is not valid for this role or phase.
            _ => failed(node, Refusal::Invalid, true),
        })
    }
    /// Returns the link that carries requests to `node`, if it is up.
    fn outgoing_to(&mut self, node: NodeId) -> Option<&mut Link> {
        let id = self.peers.get(&node)?.dialled?;
        self.links.get_mut(&id).filter(|link| link.is_up())
    }
    fn negotiated_with(&self, node: NodeId) -> Option<&Negotiated> {
        match &self.links.get(&self.peers.get(&node)?.dialled?)?.phase {
            Phase::Up(agreed) => Some(agreed),
            _ => None,
        }
    }
    /// Updates the drive list from a peer's handshake, so that sessions started later see the drive's current
    /// state.
    pub fn on_peer_drive_state(&mut self, node: NodeId, drive: DriveId, failed: bool, in_doubt: &[BranchId]) {
        if let Some(Phase::Up(agreed)) = self.outgoing_to(node).map(|link| &mut link.phase)
            && let Some(d) = agreed.drives.iter_mut().find(|d| d.drive == drive)
        {
            (d.failed, d.serving) = (failed, !failed);
            d.in_doubt = in_doubt.to_vec();
        }
    }
    /// Returns the peers with an established link in either direction.
    pub fn reachable_peers(&self) -> Vec<NodeId> {
        let up = |id: Option<LinkId>| id.and_then(|id| self.links.get(&id)).is_some_and(Link::is_up);
        self.peers.iter().filter(|(_, peer)| up(peer.dialled) || up(peer.accepted)).map(|(n, _)| *n).collect()
    }
    /// Returns the handshake results of all established outgoing links.
    pub fn outgoing_handshakes(&self) -> Vec<Negotiated> {
        self.peers.keys().filter_map(|n| self.negotiated_with(*n).cloned()).collect()
    }

    /// Queues a request to `node`. Returns `false`, and drops the request, if there is no established link.
    pub fn request(&mut self, now: Time, node: NodeId, frame: RequestFrame) -> bool {
        let Some(id) = self.outgoing_to(node).map(|link| link.id) else { return false };
        self.update(id, |link, share| link.request(now, share, frame));
        true
    }

    /// Returns whether the session of `branch` may start another write to `node`. A node without a link does not
    /// hold writes back.
    pub fn accepts_write(&self, node: NodeId, branch: BranchId) -> bool {
        let link = self.peers.get(&node).and_then(|peer| self.links.get(&peer.dialled?));
        link.is_none_or(|link| link.accepts_write(branch))
    }

    /// Sends the oldest request that waits for the link's window, if there is room now. Returns its branch.
    pub fn send_queued_request(&mut self, now: Time, id: LinkId) -> Option<BranchId> {
        self.update(id, |link, share| link.send_queued_request(now, share))?
    }

    /// Takes a read that was held back and may be served now, with its source and its sender.
    pub fn release_read(&mut self, now: Time) -> Option<(Source, NodeId, RequestFrame)> {
        self.links.values_mut().find_map(|link| Some((link.source?, link.peer()?, link.reads.release(now)?)))
    }
    /// Queues a reply, or drops it if the link has closed.
    pub fn reply(&mut self, now: Time, id: LinkId, frame: ReplyFrame) {
        self.update(id, |link, share| link.reply(now, share, frame));
    }

    /// Calls `action` with a link and its share of the node's window, and then updates `dirty` and `busy`.
    fn update<T>(&mut self, id: LinkId, action: impl FnOnce(&mut Link, usize) -> T) -> Option<T> {
        let link = self.links.get_mut(&id)?;
        let (had_output, others_busy) = (link.has_output(), self.busy - usize::from(link.is_busy()));
        let result = action(link, window::share(others_busy + 1));
        self.busy = others_busy + usize::from(link.is_busy());
        if link.has_output() && !had_output {
            self.dirty.push(id);
        }
        Some(result)
    }
    /// Keeps a sent buffer for reuse, unless it is very large or enough are kept already.
    pub fn recycle(&mut self, mut buffer: Vec<u8>) {
        const SPARE_BUFFERS_MAX: usize = 16;
        const SPARE_CAPACITY_MAX: usize = 4 << 20;
        if self.spare.len() < SPARE_BUFFERS_MAX && buffer.capacity() <= SPARE_CAPACITY_MAX {
            buffer.clear();
            self.spare.push(buffer);
        }
    }
    /// Emits one `Effect::Send` for each link with queued output.
    pub fn send_all(&mut self, out: &mut VecDeque<Effect>) {
        for id in std::mem::take(&mut self.dirty) {
            self.send(id, out);
        }
    }
    fn send(&mut self, id: LinkId, out: &mut VecDeque<Effect>) {
        if let Some(link) = self.links.get_mut(&id).filter(|link| link.has_output()) {
            let bytes = link.take_output(self.spare.pop().unwrap_or_default());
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
        let needs_ping = |link: &Link, after: Span| link.ping_at(after) <= now;
        let ping_due = self.links.values().any(|link| needs_ping(link, PING_INTERVAL));
        for &id in &ids {
            #[cfg(feature = "next-version")]
            if self.level >= frame::Kind::NextVersion.level() {
                self.update(id, |link, _| link.send_next_version());
            }
            self.update(id, |link, share| {
                link.notify_waiting_reads(now, share);
                if ping_due && needs_ping(link, PING_COALESCE_AFTER) {
                    let ping = RequestFrame { token: 0, scope: Scope::default(), request: Request::Ping };
                    link.request(now, share, ping);
                }
            });
        }
        ids.retain(|id| Links::deadline(&self.links[id]) <= now);
        ids
    }
    /// Returns the time at which the link times out unless it receives something.
    fn deadline(link: &Link) -> Time {
        match (&link.phase, link.role) {
            (Phase::Up(_), Role::Dialler { .. }) => {
                link.awaiting_since.map_or(Time::NEVER, |t| t + RESPONSE_TIMEOUT)
            }
            (Phase::Up(_), Role::Acceptor { .. }) => link.last_received + IDLE_TIMEOUT,
            // The delay is on this side, so wait longer than the dialler, which has its own timeout.
            (Phase::AwaitingDrives(_), _) => link.since + IDLE_TIMEOUT,
            _ => link.since + HANDSHAKE_TIMEOUT,
        }
    }

    /// Returns the listed peers that have no outgoing link.
    fn undialled(&self) -> impl Iterator<Item = (&NodeId, &Peer)> {
        self.peers.iter().filter(|(_, peer)| peer.listed && peer.dialled.is_none())
    }
    /// Returns the time of the next dial, ping, notification or timeout.
    pub fn next_wake(&self) -> Time {
        let dials = self.undialled().map(|(_, peer)| peer.dial_at);
        let links = self
            .links
            .values()
            .map(|link| link.ping_at(PING_INTERVAL).min(link.reads.notify_at()).min(Links::deadline(link)));
        dials.chain(links).min().unwrap_or(Time::NEVER)
    }

    fn dial(&mut self, now: Time, node: NodeId, out: &mut VecDeque<Effect>) {
        let link = LinkId(self.next_link);
        self.next_link += 1;
        let connection = self.next_connection();
        let peer = self.peer(node);
        peer.dialled = Some(link);
        let address = peer.address.clone();
        let role = Role::Dialler { to: node, connection };
        self.links.insert(link, Link::new(link, role, Phase::Dialling, now));
        out.push_back(Effect::Dial { link, to: node, address });
    }
    /// Sends the `Hello` on an outgoing link whose TCP connection has been established.
    pub fn on_dialled(&mut self, now: Time, id: LinkId, out: &mut VecDeque<Effect>) {
        let Some(link) = self.links.get_mut(&id).filter(|link| link.phase == Phase::Dialling) else { return };
        let Role::Dialler { to, connection } = link.role else { return };
        (link.phase, link.since) = (Phase::AwaitingHello, now);
        frame::encode_hello(link.output_buffer(), &self.me.initiate(to, connection));
        self.send(id, out);
    }
    pub fn on_accepted(&mut self, now: Time, id: LinkId, from: NodeId) {
        self.links.insert(id, Link::new(id, Role::Acceptor { from }, Phase::AwaitingHello, now));
    }

    /// Records a valid `Hello` on an incoming link, which then waits for `admit`. Fails if a `Hello` with the
    /// same or a newer connection number has been seen.
    fn on_hello(&mut self, now: Time, id: LinkId, agreed: Negotiated) -> Result<(), Refusal> {
        let (node, number) = (agreed.peer, (agreed.process, agreed.connection));
        let newest = self.peer(node).newest;
        if number <= newest && !self.bugs.has(|b| b.old_connection) {
            return Err(Refusal::OldConnection);
        }
        self.peer(node).newest = number.max(newest);
        if agreed.process > newest.0 {
            // The peer has restarted, so the failures that caused the backoff are over.
            let peer = self.peer(node);
            (peer.backoff, peer.dial_at) = (BACKOFF_MIN, now);
        }
        if let Some(link) = self.links.get_mut(&id) {
            (link.phase, link.since) = (Phase::AwaitingDrives(Box::new(agreed)), now);
        }
        Ok(())
    }
    /// Returns the incoming links whose `Hello` has not been answered yet.
    pub fn pending_handshakes(&self) -> Vec<LinkId> {
        self.matching(|link| matches!(link.phase, Phase::AwaitingDrives(_)))
    }
    /// Returns `false` if the same peer has since sent a `Hello` on a newer connection.
    pub fn is_newest(&self, id: LinkId) -> bool {
        let Some(Link { phase: Phase::AwaitingDrives(a) | Phase::Up(a), .. }) = self.links.get(&id) else {
            return false;
        };
        let newest = self.peers.get(&a.peer).is_none_or(|peer| peer.newest == (a.process, a.connection));
        newest || self.bugs.has(|b| b.old_connection)
    }
    /// Answers the `Hello` of a pending link and makes it the peer's incoming link. The caller must first
    /// close the link returned by `superseded_by`.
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
        (link.phase, link.since, link.source) = (Phase::Up(agreed.clone()), now, Some(source));
        link.on_bytes_received(now);
        self.send(id, out);
        self.peer(agreed.peer).accepted = Some(id);
        *agreed
    }
    /// Returns the peer's current incoming link, if admitting `id` would replace it.
    pub fn superseded_by(&self, id: LinkId) -> Option<LinkId> {
        let peer = self.links.get(&id)?.peer()?;
        let older = self.peers.get(&peer)?.accepted?;
        (older != id && !self.bugs.has(|b| b.old_connection)).then_some(older)
    }
    /// Marks an outgoing link as up after a valid response to its `Hello`.
    fn on_hello_response(&mut self, now: Time, id: LinkId, agreed: Negotiated) {
        self.peer(agreed.peer).backoff = BACKOFF_MIN;
        if let Some(link) = self.links.get_mut(&id) {
            link.deframer.end_handshake(agreed.protocol, self.me.cluster);
            (link.phase, link.since) = (Phase::Up(Box::new(agreed)), now);
            link.on_bytes_received(now);
            link.last_sent = now;
        }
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
        self.on_closed(now, id)
    }
    /// Removes a closed link and, if it was outgoing, schedules the redial. Returns its description if it was
    /// up.
    pub fn on_closed(&mut self, now: Time, id: LinkId) -> Option<ClosedLink> {
        let link = self.links.remove(&id)?;
        self.busy -= usize::from(link.is_busy());
        let node = link.peer()?;
        let was_up = link.is_up();
        let peer = self.peer(node);
        let dialled = peer.dialled == Some(id);
        if dialled {
            peer.dialled = None;
            // Redial quickly after a working connection, and back off exponentially after failed attempts.
            peer.backoff = if was_up { BACKOFF_MIN } else { Span((peer.backoff.0 * 2).min(BACKOFF_MAX.0)) };
            peer.dial_at = now + peer.backoff;
        } else if peer.accepted == Some(id) {
            peer.accepted = None;
        }
        was_up.then_some(ClosedLink { peer: node, dialled, source: link.source })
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
    /// Returns the link that carries requests from `node`.
    pub fn incoming_from(&self, node: NodeId) -> Option<LinkId> {
        self.peers.get(&node)?.accepted
    }
}

#[cfg(test)]
mod tests;
