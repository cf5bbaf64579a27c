//! Sockets of the data path: listeners, buffered streams, and the links between nodes.

mod links;
pub mod listener;
mod stream;

pub use links::Links;
pub use stream::Stream;

/// The kind of a socket operation, which is part of its completion tag.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SocketOp {
    /// An outgoing connection attempt.
    Connect,
    /// A receive, or a poll for hang-up.
    Receive,
    /// A send.
    Send,
}
