//! Buffering and encryption for one connected socket.

use super::tls::Session;
use crate::ring::{Errno, Fd, Outgoing, Ring, Sent};
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;

/// The first size of the receive buffer in bytes, which is all that an idle connection costs.
const RECEIVE_BYTES_MIN: usize = 4 << 10;
/// The size to which the receive buffer grows when it fills. It is large so that one operation receives many frames.
const RECEIVE_BYTES_MAX: usize = 256 << 10;
/// The largest buffer for TLS records that is kept between sends, in bytes.
const RECORDS_KEPT_MAX: usize = 2 << 20;

/// A connected socket that is ready for the shard.
pub struct Socket {
    pub(super) fd: OwnedFd,
    /// The TLS session, if the connection is encrypted.
    pub(super) tls: Option<Box<Session>>,
    pub(super) key: Option<u128>,
}

impl Socket {
    /// Wraps a Unix socket, which needs no encryption.
    #[must_use]
    pub fn local(fd: OwnedFd) -> Socket {
        Socket { fd, tls: None, key: None }
    }

    /// Returns the id of the key with which the peer has authenticated itself, or `None` for a Unix socket.
    #[must_use]
    pub fn key(&self) -> Option<u128> {
        self.key
    }

    /// Returns the descriptor.
    #[must_use]
    pub fn fd(&self) -> &OwnedFd {
        &self.fd
    }
}

/// A connected socket with at most one receive and one send in flight. Output that is queued during a send is
/// batched into the next one. Callers see only plaintext.
pub struct Stream {
    fd: Fd,
    key: Option<u128>,
    tls: Option<Box<Session>>,
    /// The receive buffer. It is empty while a receive is in flight.
    buf: Vec<u8>,
    /// The part of `buf` that has not been consumed.
    unread: Range<usize>,
    out: Outgoing,
    /// The size of the send in flight in bytes, or 0.
    sending: usize,
    /// The buffer for the TLS records of the next send.
    records: Vec<u8>,
}

impl Stream {
    /// Adds the socket to the ring.
    pub fn new<T>(ring: &mut Ring<T>, socket: Socket) -> Stream {
        Stream {
            fd: ring.add(socket.fd),
            key: socket.key,
            tls: socket.tls,
            buf: vec![0; RECEIVE_BYTES_MIN],
            unread: 0..0,
            out: Outgoing::default(),
            sending: 0,
            records: Vec::new(),
        }
    }

    /// Returns the socket's descriptor in the ring.
    #[must_use]
    pub fn fd(&self) -> Fd {
        self.fd
    }

    /// See [`Socket::key`].
    #[must_use]
    pub fn key(&self) -> Option<u128> {
        self.key
    }

    /// Returns whether the stream uses TLS.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.tls.is_some()
    }

    /// Starts a receive, unless one is in flight or received bytes are still unread.
    pub fn receive<T>(&mut self, ring: &mut Ring<T>, tag: T) {
        if self.is_receiving() || !self.unread.is_empty() {
            return;
        }
        if self.unread.end == self.buf.len() && self.buf.len() < RECEIVE_BYTES_MAX {
            self.buf = vec![0; RECEIVE_BYTES_MAX];
        }
        self.unread = 0..0;
        ring.recv(self.fd, std::mem::take(&mut self.buf), tag);
    }

    /// Returns whether a receive is in flight.
    #[must_use]
    pub fn is_receiving(&self) -> bool {
        self.buf.is_empty()
    }

    /// Completes the receive with the first `len` bytes of `buf`.
    ///
    /// # Panics
    /// Panics if no receive is in flight.
    pub fn received(&mut self, buf: Vec<u8>, len: usize) {
        assert!(self.is_receiving(), "no receive is in flight");
        (self.buf, self.unread) = (buf, 0..len);
    }

    /// Returns whether there is input for [`Stream::read`].
    #[must_use]
    pub fn has_input(&self) -> bool {
        !self.unread.is_empty() || self.tls.as_ref().is_some_and(|tls| tls.has_plaintext())
    }

    /// Passes the next part of the input to `sink`, which returns how many bytes it has taken. Returns that number,
    /// or 0 if there is no input.
    ///
    /// # Errors
    /// Fails if the input is not authentic, or if the peer has ended the TLS session.
    pub fn read(&mut self, sink: impl FnOnce(&[u8]) -> usize) -> io::Result<usize> {
        let mut input = &self.buf[self.unread.clone()];
        let taken = match &mut self.tls {
            Some(tls) => tls.read(&mut input, sink)?,
            None if input.is_empty() => 0,
            None => {
                let taken = sink(input);
                input = &input[taken..];
                taken
            }
        };
        self.unread.start = self.unread.end - input.len();
        Ok(taken)
    }

    /// Returns the queue to which output is appended.
    pub fn out(&mut self) -> &mut Outgoing {
        &mut self.out
    }

    /// Returns whether a send is in flight.
    #[must_use]
    pub fn is_sending(&self) -> bool {
        self.sending > 0
    }

    /// Returns the number of bytes that are queued or being sent.
    #[must_use]
    pub fn unsent(&self) -> usize {
        self.out.len() + self.sending
    }

    /// Sends all queued output unless a send is in flight. Returns the result if the send finished immediately.
    /// `recycle` gets the output buffers that are no longer needed.
    pub fn flush<T>(
        &mut self,
        ring: &mut Ring<T>,
        tag: T,
        mut recycle: impl FnMut(Vec<u8>),
    ) -> Option<Result<(), Errno>> {
        if self.is_sending() || self.out.is_empty() {
            return None;
        }
        let mut out = std::mem::take(&mut self.out);
        if let Some(tls) = &mut self.tls {
            let mut records = std::mem::take(&mut self.records);
            // Each record of 16 KiB adds 22 bytes.
            records.reserve(out.len() + out.len() / 256 + 256);
            if out.slices().try_for_each(|plaintext| tls.encrypt(plaintext, &mut records)).is_err() {
                return Some(Err(libc::EPIPE));
            }
            std::mem::take(&mut out).into_buffers().for_each(&mut recycle);
            out.push(records);
        }
        self.sending = out.len();
        let Sent::Finished(result, out) = ring.send(self.fd, out, tag) else { return None };
        self.sent(out, recycle);
        Some(result)
    }

    /// Completes the send of `out`. `recycle` gets the output buffers that are no longer needed.
    ///
    /// # Panics
    /// Panics if no send is in flight.
    pub fn sent(&mut self, out: Outgoing, recycle: impl FnMut(Vec<u8>)) {
        assert!(self.is_sending(), "no send is in flight");
        self.sending = 0;
        if self.tls.is_none() {
            out.into_buffers().for_each(recycle);
        } else if let Some(records) = out.into_buffers().find(|b| b.capacity() <= RECORDS_KEPT_MAX) {
            self.records = records;
            self.records.clear();
        }
    }

    /// Closes the socket. Output that it does not take immediately is lost. `tag` is that of a send.
    pub fn close<T: Copy>(mut self, ring: &mut Ring<T>, tag: T) {
        // The last output of a link may be the reason for refusing it.
        let _ = self.flush(ring, tag, drop);
        if let Some(tls) = self.tls.as_mut().filter(|_| self.sending == 0) {
            let mut last = Outgoing::default();
            last.push(tls.close());
            if !last.is_empty() {
                let _ = ring.send(self.fd, last, tag);
            }
        }
        ring.close(self.fd);
    }
}
