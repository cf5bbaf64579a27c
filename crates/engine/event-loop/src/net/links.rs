//! TCP connections between nodes. This module moves bytes and enforces membership. The [`Handshaker`] authenticates
//! the peers, and the state machine handles framing.
//!
//! Each shard (event loop thread) has one [`Links`]. Its state machine asks it to dial, send and close, and the event
//! loop passes it the completed receives and sends. A *member* is a node that metad lists, together with the id of its
//! key.
//!
//! The state machine assigns the ids of outgoing links. Incoming links get ids with the top bit set, so the
//! two ranges cannot collide.
//!
//! # Invariants
//!
//! - The peer of every link has proved its identity, was a member when it connected, and has not been removed since.

use super::{Handshaker, Socket, SocketOp, Stream, Target};
use crate::ring::tag::Tag;
use crate::ring::{Errno, Outgoing, Ring};
use crate::status::PeerTraffic;
use crate::sys;
use node::event::Notice;
use node::{Event, LinkId};
use proto::access::AccessList;
use proto::frame::FrameError;
use proto::{Map, NodeId};
use std::collections::{BTreeMap, VecDeque};
use tokio::task::AbortHandle;

/// Maximum unsent bytes per link, beyond which the link is closed. Flow control keeps a busy link far below this,
/// so only a faulty peer that sends requests without reading the replies can reach it.
const UNSENT_MAX: usize = 256 << 20;
/// The bit that marks the id of an incoming link.
const INCOMING_BIT: u64 = 1 << 63;

struct Link {
    stream: Stream,
    peer: NodeId,
    /// Whether the link is in the list of links to flush.
    dirty: bool,
    traffic: PeerTraffic,
    /// The kernel's counters when `traffic` was last updated.
    counted: sys::TcpInfo,
}

impl Link {
    /// Updates `traffic` from the kernel's statistics.
    fn measure(&mut self, ring: &Ring<Tag>) {
        let Ok(info) = sys::tcp_info(&ring.descriptor(self.stream.fd())) else { return };
        let before = std::mem::replace(&mut self.counted, info);
        self.traffic.round_trip = info.round_trip;
        self.traffic.smoothed_round_trip = Some(info.smoothed_round_trip);
        self.traffic.packets += u64::from(info.sent.wrapping_sub(before.sent));
        self.traffic.retransmitted += u64::from(info.retransmitted.wrapping_sub(before.retransmitted));
        self.traffic.duplicates += u64::from(info.duplicates.wrapping_sub(before.duplicates));
    }
}

/// All links of a shard. Methods return the event, if any, that the caller must deliver to the state machine.
#[derive(Default)]
pub struct Links {
    links: Map<LinkId, Link>,
    /// The outgoing links that the handshaker is establishing.
    dialling: Map<LinkId, (NodeId, AbortHandle)>,
    /// The nodes of the cluster, with the ids of their keys.
    members: BTreeMap<NodeId, u128>,
    /// The traffic on the links that have been closed.
    closed: BTreeMap<NodeId, PeerTraffic>,
    dirty: Vec<LinkId>,
    /// Number of incoming links so far.
    accepted: u64,
    /// Buffers that have been sent, which the shard returns to the state machine for reuse.
    pub sent_buffers: Vec<Vec<u8>>,
    /// Total bytes received.
    pub bytes_in: u64,
    /// Total bytes queued for sending.
    pub bytes_out: u64,
    /// Number of authenticated connections that were refused because the peer is not a member.
    pub refused: u64,
}

impl Links {
    /// Sets the nodes that may connect, and closes the links of those that were removed or have another key now. Their
    /// events are appended to `events`.
    ///
    /// The links of nodes that a restored metad does not know yet stay open, so that guests continue meanwhile.
    pub fn set_members(&mut self, ring: &mut Ring<Tag>, list: &AccessList, events: &mut VecDeque<Event>) {
        let removed = self.links.iter().filter(|(_, Link { peer, stream, .. })| {
            let is_replaced = list.nodes.get(peer).is_some_and(|key| Some(*key) != stream.key());
            list.removed.contains(peer) || is_replaced
        });
        for (link, node) in removed.map(|(link, entry)| (*link, entry.peer)).collect::<Vec<_>>() {
            tracing::info!(%node, "closing a peer connection: the host was removed or replaced");
            events.extend(self.lost(ring, link));
        }

        self.members.clone_from(&list.nodes);
        self.closed.retain(|node, _| list.nodes.contains_key(node));
    }

    /// Takes over an incoming connection from `peer`, or closes it if that is not a member.
    pub fn accept(&mut self, ring: &mut Ring<Tag>, peer: NodeId, socket: Socket) -> Option<Event> {
        let link = LinkId(INCOMING_BIT | self.accepted);
        self.accepted += 1;
        if !self.admit(peer, &socket) {
            return None;
        }
        self.add(ring, link, peer, socket);
        Some(Event::Accepted { link, peer })
    }

    /// Returns whether `peer` is a member and has authenticated itself with its current key. A refusal is counted.
    ///
    /// The handshake has checked only the certificate, which a removed or replaced host still has.
    fn admit(&mut self, peer: NodeId, socket: &Socket) -> bool {
        let is_member = socket.key().is_some_and(|key| self.members.get(&peer) == Some(&key));
        if !is_member {
            self.refused += 1;
            tracing::debug!(node = %peer, "refusing a peer connection: the host is not a member");
        }
        is_member
    }

    /// Starts to serve the connection of a peer that was admitted.
    fn add(&mut self, ring: &mut Ring<Tag>, link: LinkId, peer: NodeId, socket: Socket) {
        let mut stream = Stream::new(ring, socket);
        stream.receive(ring, Tag::Link(link, SocketOp::Receive));
        self.links.insert(
            link,
            Link {
                stream,
                peer,
                dirty: false,
                traffic: PeerTraffic::default(),
                counted: sys::TcpInfo::default(),
            },
        );
    }

    /// Starts an outgoing connection to another node. `from` is the index of this shard.
    ///
    /// # Panics
    /// Panics if the top bit of `link` is set.
    pub fn dial(&mut self, handshaker: &Handshaker, from: u8, link: LinkId, target: Target) {
        assert_eq!(link.0 & INCOMING_BIT, 0, "the top bit is reserved for incoming links");
        self.dialling.insert(link, (target.node, handshaker.dial(from, link, target)));
    }

    /// Handles the result of [`Links::dial`], which is `None` after a failure.
    pub fn dialled(&mut self, ring: &mut Ring<Tag>, link: LinkId, socket: Option<Socket>) -> Option<Event> {
        let (node, _) = self.dialling.remove(&link)?;
        let Some(socket) = socket else { return Some(Event::LinkClosed { link }) };
        if !self.admit(node, &socket) {
            return Some(Event::LinkClosed { link });
        }
        self.add(ring, link, node, socket);
        Some(Event::Dialled { link })
    }

    /// Handles a completed receive of `len` bytes. The caller must then call [`Links::read`] until it returns false.
    pub fn received(&mut self, link: LinkId, buf: Vec<u8>, len: usize) {
        if let Some(entry) = self.links.get_mut(&link) {
            entry.stream.received(buf, len);
            entry.traffic.received += len as u64;
            self.bytes_in += len as u64;
        }
    }

    /// Passes the next part of the link's input to `deliver` and returns true, or else starts the next receive.
    ///
    /// # Errors
    /// Fails if the input is not authentic or has ended. The caller must then call [`Links::lost`].
    pub fn read(
        &mut self,
        ring: &mut Ring<Tag>,
        link: LinkId,
        deliver: impl FnOnce(&[u8]),
    ) -> std::io::Result<bool> {
        let Some(entry) = self.links.get_mut(&link) else { return Ok(false) };
        let result = entry.stream.read(|bytes| {
            deliver(bytes);
            bytes.len()
        });
        if result.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::InvalidData) {
            entry.traffic.corrupt += 1;
        }

        let taken = result?;
        if taken == 0 {
            entry.stream.receive(ring, Tag::Link(link, SocketOp::Receive));
        }
        Ok(taken > 0)
    }

    /// Counts a corrupt frame. On a link without encryption, only the state machine can find one.
    pub fn on_notice(&mut self, notice: &Notice) {
        if let Notice::BadFrame { node: Some(peer), error } = notice
            && matches!(
                error,
                FrameError::HeaderChecksum | FrameError::BodyChecksum | FrameError::PayloadChecksum
            )
        {
            self.closed.entry(*peer).or_default().corrupt += 1;
        }
    }

    /// Queues bytes for the next flush. Closes the link if too much is unsent.
    pub fn send(&mut self, ring: &mut Ring<Tag>, link: LinkId, bytes: proto::Frames) -> Option<Event> {
        let entry = self.links.get_mut(&link)?;
        entry.traffic.sent += bytes.len() as u64;
        self.bytes_out += bytes.len() as u64;
        entry.stream.out().push_frames(bytes);
        if entry.stream.out().len() > UNSENT_MAX {
            tracing::warn!(
                link = link.0,
                unsent_bytes = UNSENT_MAX,
                "closing a peer connection: the peer is not reading"
            );
            return self.lost(ring, link);
        }
        if !entry.dirty {
            entry.dirty = true;
            self.dirty.push(link);
        }
        None
    }

    /// Handles a completed send, and sends the output that was queued in the meantime.
    pub fn sent(
        &mut self,
        ring: &mut Ring<Tag>,
        link: LinkId,
        result: Result<(), Errno>,
        out: Outgoing,
    ) -> Option<Event> {
        let entry = self.links.get_mut(&link)?;
        entry.stream.sent(out, |buffer| self.sent_buffers.push(buffer));
        if result.is_err() {
            return self.lost(ring, link);
        }
        self.push(ring, link)
    }

    /// Starts one send on every link that has output and no send in flight. Failures are appended to
    /// `events`.
    pub fn flush(&mut self, ring: &mut Ring<Tag>, events: &mut VecDeque<Event>) {
        while let Some(link) = self.dirty.pop() {
            if let Some(entry) = self.links.get_mut(&link) {
                entry.dirty = false;
                events.extend(self.push(ring, link));
            }
        }
    }

    /// Sends a link's output, and closes the link if that fails at once.
    fn push(&mut self, ring: &mut Ring<Tag>, link: LinkId) -> Option<Event> {
        let entry = self.links.get_mut(&link)?;
        let recycle = |buffer| self.sent_buffers.push(buffer);
        let result = entry.stream.flush(ring, Tag::Link(link, SocketOp::Send), recycle)?;
        if result.is_err() { self.lost(ring, link) } else { None }
    }

    /// Closes a failed link. Returns the event only the first time.
    pub fn lost(&mut self, ring: &mut Ring<Tag>, link: LinkId) -> Option<Event> {
        let is_open = self.links.contains_key(&link) || self.dialling.contains_key(&link);
        if !is_open {
            return None;
        }
        self.close(ring, link);
        Some(Event::LinkClosed { link })
    }

    /// Closes a link without producing an event. It may be closed already.
    pub fn close(&mut self, ring: &mut Ring<Tag>, link: LinkId) {
        if let Some((_, task)) = self.dialling.remove(&link) {
            task.abort();
        }
        if let Some(entry) = self.links.remove(&link) {
            let totals = PeerTraffic { round_trip: None, smoothed_round_trip: None, ..entry.traffic };
            self.closed.entry(entry.peer).or_default().merge(&totals);
            entry.stream.close(ring, Tag::Link(link, SocketOp::Send));
        }
    }

    /// Returns the traffic with each node. This makes one system call per link.
    #[must_use]
    pub fn traffic(&mut self, ring: &Ring<Tag>) -> BTreeMap<NodeId, PeerTraffic> {
        let mut peers = self.closed.clone();
        for link in self.links.values_mut() {
            link.measure(ring);
            peers.entry(link.peer).or_default().merge(&link.traffic);
        }
        peers
    }

    /// Returns the number of links to other nodes, including outgoing ones that are still connecting.
    #[must_use]
    pub fn count(&self) -> usize {
        self.links.len() + self.dialling.len()
    }

    /// Returns the number of links to other nodes that are not encrypted.
    #[must_use]
    pub fn unencrypted(&self) -> usize {
        self.links.values().filter(|entry| !entry.stream.is_encrypted()).count()
    }
}
