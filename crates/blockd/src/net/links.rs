//! TCP connections between nodes. This module only moves bytes, and the state machine handles framing and
//! handshakes.
//!
//! The state machine assigns the ids of outgoing links. Incoming links get ids with the top bit set, so the
//! two ranges cannot collide.

use super::{SocketOp, Stream};
use crate::ring::{Address, Errno, Ring};
use crate::shard::Tag;
use crate::sys;
use node::{Event, LinkId};
use proto::Map;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

/// Maximum unsent bytes per link, beyond which the link is closed. Flow control keeps a busy link far below this,
/// so only a faulty peer that sends requests without reading the replies can reach it.
const UNSENT_MAX: usize = 256 << 20;
/// The bit that marks the id of an incoming link.
const INCOMING_BIT: u64 = 1 << 63;

struct Link {
    stream: Stream,
    /// Whether the connection is established.
    up: bool,
    /// Whether the link is in the list of links to flush.
    dirty: bool,
}

/// All links of a shard. Methods return the event, if any, that the caller must deliver to the state machine.
#[derive(Default)]
pub struct Links {
    links: Map<LinkId, Link>,
    dirty: Vec<LinkId>,
    /// Number of incoming links so far.
    accepted: u64,
    /// Buffers that have been sent, which the shard returns to the state machine for reuse.
    pub sent_buffers: Vec<Vec<u8>>,
    /// Total bytes received.
    pub bytes_in: u64,
    /// Total bytes queued for sending.
    pub bytes_out: u64,
}

impl Links {
    /// Takes over an incoming connection.
    pub fn accept(&mut self, ring: &mut Ring<Tag>, socket: OwnedFd) -> Event {
        set_socket_options(&socket);
        let link = LinkId(INCOMING_BIT | self.accepted);
        self.accepted += 1;
        let mut stream = Stream::new(ring.add(socket));
        stream.receive(ring, Tag::Link(link, SocketOp::Receive));
        self.links.insert(link, Link { stream, up: true, dirty: false });
        Event::Accepted { link }
    }

    /// Starts an outgoing connection. Returns an event if it fails immediately.
    ///
    /// # Panics
    /// Panics if the top bit of `link` is set.
    pub fn dial(&mut self, ring: &mut Ring<Tag>, link: LinkId, address: SocketAddr) -> Option<Event> {
        assert_eq!(link.0 & INCOMING_BIT, 0, "the top bit is reserved for incoming links");
        let socket = match sys::tcp_socket(address) {
            Ok(s) => s,
            Err(error) => {
                tracing::warn!(%address, %error, "cannot create a socket for a peer connection");
                return Some(Event::LinkClosed { link });
            }
        };
        set_socket_options(&socket);
        let fd = ring.add(socket);
        ring.connect(fd, Address::of(address), Tag::Link(link, SocketOp::Connect));
        self.links.insert(link, Link { stream: Stream::new(fd), up: false, dirty: false });
        None
    }

    /// Handles the completion of a connect.
    pub fn connected(
        &mut self,
        ring: &mut Ring<Tag>,
        link: LinkId,
        result: Result<(), Errno>,
    ) -> Option<Event> {
        let entry = self.links.get_mut(&link)?;
        if let Err(errno) = result {
            tracing::debug!(link = link.0, error = %std::io::Error::from_raw_os_error(errno), "cannot connect to a peer");
            return self.lost(ring, link);
        }
        entry.up = true;
        entry.stream.receive(ring, Tag::Link(link, SocketOp::Receive));
        Some(Event::Dialled { link })
    }

    /// Handles a completed receive of `len` bytes. Returns true if the link still exists, in which case the
    /// caller must deliver the bytes and then call [`Links::receive_next`].
    pub fn received(&mut self, link: LinkId, len: usize) -> bool {
        let Some(entry) = self.links.get_mut(&link) else { return false };
        entry.stream.received();
        self.bytes_in += len as u64;
        true
    }

    /// Starts the next receive, reusing `buf`.
    pub fn receive_next(&mut self, ring: &mut Ring<Tag>, link: LinkId, buf: Vec<u8>) {
        if let Some(entry) = self.links.get_mut(&link) {
            entry.stream.reuse(buf);
            entry.stream.receive(ring, Tag::Link(link, SocketOp::Receive));
        }
    }

    /// Queues bytes for the next flush. Closes the link if too much is unsent.
    pub fn send(&mut self, ring: &mut Ring<Tag>, link: LinkId, bytes: Vec<u8>) -> Option<Event> {
        let entry = self.links.get_mut(&link)?;
        self.bytes_out += bytes.len() as u64;
        entry.stream.out().push(bytes);
        if entry.stream.out().len() > UNSENT_MAX {
            tracing::warn!(
                link = link.0,
                unsent_bytes = UNSENT_MAX,
                "closing a peer connection: the peer is not reading"
            );
            return self.lost(ring, link);
        }
        if !std::mem::replace(&mut entry.dirty, true) {
            self.dirty.push(link);
        }
        None
    }

    /// Handles a completed send, and sends the output that was queued in the meantime.
    pub fn sent(&mut self, ring: &mut Ring<Tag>, link: LinkId, result: Result<(), Errno>) -> Option<Event> {
        let entry = self.links.get_mut(&link)?;
        entry.stream.sent();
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
                if entry.up {
                    events.extend(self.push(ring, link));
                }
            }
        }
    }
    fn push(&mut self, ring: &mut Ring<Tag>, link: LinkId) -> Option<Event> {
        let entry = self.links.get_mut(&link)?;
        let (result, out) = entry.stream.flush(ring, Tag::Link(link, SocketOp::Send))?;
        self.sent_buffers.extend(out.into_buffers());
        if result.is_err() { self.lost(ring, link) } else { None }
    }

    /// Closes a failed link. Returns the event only the first time.
    pub fn lost(&mut self, ring: &mut Ring<Tag>, link: LinkId) -> Option<Event> {
        self.close(ring, link).then_some(Event::LinkClosed { link })
    }

    /// Closes a link without producing an event. Returns false if it was already closed.
    pub fn close(&mut self, ring: &mut Ring<Tag>, link: LinkId) -> bool {
        match self.links.remove(&link) {
            Some(entry) => {
                ring.close(entry.stream.fd());
                true
            }
            None => false,
        }
    }

    /// Returns the number of links, including those that are still connecting.
    #[must_use]
    pub fn count(&self) -> usize {
        self.links.len()
    }
}

/// Sets socket options. A failure only costs performance, so it is merely logged.
fn set_socket_options(socket: &OwnedFd) {
    if let Err(error) = sys::no_delay(socket) {
        tracing::debug!(%error, "cannot set TCP_NODELAY");
    }
}
