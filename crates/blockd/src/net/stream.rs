//! Buffering for one connected socket.

use crate::ring::{Errno, Fd, Outgoing, Ring, Sent};

/// Size of the receive buffer in bytes. It is large so that one operation receives many frames.
const RECEIVE_BYTES: usize = 256 << 10;

/// A connected socket with at most one receive and one send in flight. Output that is queued during a send is
/// batched into the next one.
pub struct Stream {
    fd: Fd,
    /// The receive buffer, while no receive is in flight.
    buf: Option<Vec<u8>>,
    receiving: bool,
    out: Outgoing,
    sending: bool,
}

impl Stream {
    /// Wraps a socket that was added to the ring.
    #[must_use]
    pub fn new(fd: Fd) -> Stream {
        Stream { fd, buf: None, receiving: false, out: Outgoing::default(), sending: false }
    }

    /// Returns the socket's descriptor in the ring.
    #[must_use]
    pub fn fd(&self) -> Fd {
        self.fd
    }

    /// Starts a receive unless one is in flight.
    pub fn receive<T>(&mut self, ring: &mut Ring<T>, tag: T) {
        if !self.receiving {
            self.receiving = true;
            let buf = self.buf.take().unwrap_or_else(|| vec![0; RECEIVE_BYTES]);
            ring.recv(self.fd, buf, tag);
        }
    }

    /// Returns whether a receive is in flight.
    #[must_use]
    pub fn is_receiving(&self) -> bool {
        self.receiving
    }

    /// Marks the receive as complete. Return its buffer with [`Stream::reuse`].
    ///
    /// # Panics
    /// Panics if no receive is in flight.
    pub fn received(&mut self) {
        assert!(self.receiving, "no receive is in flight");
        self.receiving = false;
    }

    /// Keeps `buf` for the next receive.
    pub fn reuse(&mut self, buf: Vec<u8>) {
        self.buf = Some(buf);
    }

    /// Returns the queue to which output is appended.
    pub fn out(&mut self) -> &mut Outgoing {
        &mut self.out
    }

    /// Returns whether a send is in flight.
    #[must_use]
    pub fn is_sending(&self) -> bool {
        self.sending
    }

    /// Sends all queued output unless a send is in flight. Returns the result and the buffers if the send
    /// finished immediately.
    pub fn flush<T>(&mut self, ring: &mut Ring<T>, tag: T) -> Option<(Result<(), Errno>, Outgoing)> {
        if self.sending || self.out.is_empty() {
            return None;
        }
        match ring.send(self.fd, std::mem::take(&mut self.out), tag) {
            Sent::Finished(result, out) => Some((result, out)),
            Sent::InFlight => {
                self.sending = true;
                None
            }
        }
    }

    /// Marks the send as complete.
    ///
    /// # Panics
    /// Panics if no send is in flight.
    pub fn sent(&mut self) {
        assert!(self.sending, "no send is in flight");
        self.sending = false;
    }
}
