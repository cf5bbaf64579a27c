//! Sockets of the data path: listeners, authentication, buffered streams, and the links between nodes.
//!
//! A *link* carries replication traffic between two nodes. A *shard* is one event loop thread, which does the I/O of
//! its links and its NBD clients through a [`Stream`] each.
//!
//! The shard never sees a TCP connection before its peer is authenticated. The [`Handshaker`] accepts and dials on a
//! thread of its own, and hands over each connection as a [`Socket`].

pub mod accept;
mod handshaker;
mod links;
pub mod listener;
pub mod probe;
pub mod records;
mod stream;
mod tls;

pub use crate::net::stream::NbdClient;
pub use crate::status::PeerTraffic;
pub use handshaker::{Handshaker, Target};
pub use links::Links;
pub use stream::{Socket, Stream};

/// The kind of a socket operation, which is part of its completion tag.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SocketOp {
    /// A receive, or a poll for hang-up.
    Receive,
    /// A send.
    Send,
}
