//! Buffering and encryption for one connected socket.
//!
//! The links between nodes and the NBD connections each own a [`Stream`]. It queues receives and sends on the *ring*, the
//! event loop's io_uring, and its owner passes the completions back. To *seal* is to encrypt into TLS records.

use super::records::{PLAINTEXT_MAX, Records, record_len};
use crate::clients::ClientId;
use crate::ring::{Errno, Fd, Outgoing, Ring, Sent};
use nbd::StartTls;
use proto::PageBuf;
use std::cell::Cell;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;

/// The first size of the receive buffer in bytes, which is all that an idle connection costs.
const RECEIVE_BYTES_MIN: usize = 4 << 10;
/// The size to which the receive buffer grows when it fills. It is large so that one operation receives many frames.
const RECEIVE_BYTES_BUSY: usize = 256 << 10;
/// The bytes of a write of 1 MiB, with room for the headers of its frames and TLS records. They are encrypted and sent at
/// once. A receive buffer that fills again grows to this size, so that such a write also joins one batch on the drive.
const LARGE_WRITE_BYTES: usize = (1 << 20) + (64 << 10);
/// The buffer shrinks again after this many consecutive small receives, such as the pings on an idle link.
const SMALL_RECEIVES_MAX: u32 = 32;

thread_local! {
    /// The buffer for outgoing TLS records. Most sends finish at once, so all streams of a thread can share one.
    static SPARE_RECORDS: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A connected socket that is ready for the shard.
pub struct Socket {
    pub(super) fd: OwnedFd,
    /// The TLS session, if the connection is encrypted.
    pub(super) tls: Option<Box<Records>>,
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
    tls: Option<Box<Records>>,
    receiving: bool,
    /// The receive buffer. It is empty while the ring has it.
    buf: Vec<u8>,
    /// The plaintext in `buf` that has not been consumed.
    unread: Range<usize>,
    /// The TLS records in `buf` that have not been decrypted. The last one may be incomplete.
    encrypted: Range<usize>,
    /// The number of consecutive receives that would have fitted the smallest buffer.
    small_receives: u32,
    out: Outgoing,
    /// The size in bytes of the output that is being sent, or 0.
    sending: usize,
    /// Whether the ring has a send.
    in_flight: bool,
    /// With TLS, the output that is being sent, until all of it is encrypted.
    sealing: Outgoing,
    /// The number of bytes of `sealing` that have been encrypted.
    sealed: usize,
}

impl Stream {
    /// Adds the socket to the ring.
    pub fn new<T: Send>(ring: &mut Ring<T>, socket: Socket) -> Stream {
        Stream {
            fd: ring.add(socket.fd),
            key: socket.key,
            tls: socket.tls,
            receiving: false,
            buf: vec![0; RECEIVE_BYTES_MIN],
            unread: 0..0,
            encrypted: 0..0,
            small_receives: 0,
            out: Outgoing::default(),
            sending: 0,
            in_flight: false,
            sealing: Outgoing::default(),
            sealed: 0,
        }
    }

    /// Continues in another ring, with the `socket` that [`Ring::take`] has returned while no send or receive was in
    /// flight.
    pub fn move_to<T: Send>(&mut self, ring: &mut Ring<T>, socket: OwnedFd) {
        self.fd = ring.add(socket);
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
    pub fn receive<T: Send>(&mut self, ring: &mut Ring<T>, tag: T) {
        if self.receiving || self.has_input() {
            return;
        }

        // An incomplete TLS record moves to the front of the buffer, and the receive appends to it.
        let size = self.next_buffer_size();
        let mut buf = std::mem::take(&mut self.buf);
        let kept = self.encrypted.len();
        buf.copy_within(self.encrypted.clone(), 0);
        buf.resize(size, 0);
        buf.shrink_to_fit();

        self.receiving = true;
        self.unread = 0..0;
        self.encrypted = 0..kept;
        ring.recv_at(self.fd, buf, kept, tag);
    }

    /// Returns the size in bytes of the buffer for the next receive.
    fn next_buffer_size(&self) -> usize {
        let was_full = self.unread.end.max(self.encrypted.end) == self.buf.len();
        match self.small_receives {
            _ if was_full && self.buf.len() < RECEIVE_BYTES_BUSY => RECEIVE_BYTES_BUSY,
            _ if was_full => LARGE_WRITE_BYTES,
            SMALL_RECEIVES_MAX.. => RECEIVE_BYTES_MIN,
            _ => self.buf.len(),
        }
    }

    /// Returns whether [`Stream::receive_pages`] is possible now.
    #[must_use]
    pub fn can_receive_pages(&self) -> bool {
        self.tls.is_none() && !self.receiving && !self.has_input()
    }

    /// Starts a receive that fills `range` of the caller's buffer, which saves a copy.
    ///
    /// # Panics
    /// Panics unless [`Stream::can_receive_pages`] is true.
    pub fn receive_pages<T: Send>(
        &mut self,
        ring: &mut Ring<T>,
        pages: PageBuf,
        range: Range<usize>,
        tag: T,
    ) {
        assert!(self.can_receive_pages(), "the input would be out of order or encrypted");
        self.receiving = true;
        ring.recv_pages(self.fd, pages, range, tag);
    }

    /// Completes [`Stream::receive_pages`].
    pub fn received_pages(&mut self) {
        self.receiving = false;
    }

    /// Returns whether a receive is in flight.
    #[must_use]
    pub fn is_receiving(&self) -> bool {
        self.receiving
    }

    /// Completes [`Stream::receive`], which has added `len` bytes to `buf`.
    ///
    /// # Panics
    /// Panics if no receive is in flight.
    pub fn received(&mut self, buf: Vec<u8>, len: usize) {
        assert!(self.receiving, "no receive is in flight");
        self.receiving = false;
        self.buf = buf;
        let filled = if self.tls.is_some() { &mut self.encrypted } else { &mut self.unread };
        filled.end += len;
        let is_small = filled.end < RECEIVE_BYTES_MIN;
        self.small_receives = if is_small { self.small_receives.saturating_add(1) } else { 0 };
    }

    /// Returns whether there is input for [`Stream::read`].
    #[must_use]
    pub fn has_input(&self) -> bool {
        !self.unread.is_empty() || self.next_record().is_some()
    }

    /// Returns the position in `buf` of the next TLS record, if all of it has arrived.
    fn next_record(&self) -> Option<Range<usize>> {
        let len = record_len(self.buf.get(self.encrypted.clone())?)?;
        Some(self.encrypted.start..self.encrypted.start + len)
    }

    /// Passes the next part of the input to `sink`, which returns how many bytes it has taken. Returns that number,
    /// or 0 if there is no input.
    ///
    /// # Errors
    /// Fails if the input is not authentic, or if the peer has ended the TLS session.
    pub fn read(&mut self, sink: impl FnOnce(&[u8]) -> usize) -> io::Result<usize> {
        // A record may hold no application data, for example if it is a key update.
        while self.unread.is_empty() {
            let (Some(record), Some(tls)) = (self.next_record(), &mut self.tls) else { return Ok(0) };
            let data = tls.open(&mut self.buf[record.clone()])?;
            self.unread = record.start + data.start..record.start + data.end;
            self.encrypted.start = record.end;
        }
        let taken = sink(&self.buf[self.unread.clone()]);
        self.unread.start += taken;
        Ok(taken)
    }

    /// Returns the queue to which output is appended.
    pub fn out(&mut self) -> &mut Outgoing {
        &mut self.out
    }

    /// Returns whether output is being sent.
    #[must_use]
    pub fn is_sending(&self) -> bool {
        self.sending > 0
    }

    /// Returns the number of bytes that are queued or being sent.
    #[must_use]
    pub fn unsent(&self) -> usize {
        self.out.len() + self.sending
    }

    /// Continues with the output that is being sent, or else sends all queued output. Returns the result if that has
    /// finished without waiting. `recycle` gets the output buffers that are no longer needed.
    pub fn flush<T: Copy + Send>(
        &mut self,
        ring: &mut Ring<T>,
        tag: T,
        mut recycle: impl FnMut(Vec<u8>),
    ) -> Option<Result<(), Errno>> {
        if self.in_flight || self.unsent() == 0 {
            return None;
        }
        loop {
            let Ok(out) = self.next_send(&mut recycle) else { return Some(Err(libc::EPIPE)) };
            self.in_flight = true;
            let Sent::Finished(result, out) = ring.send(self.fd, out, tag) else { return None };
            self.sent(out, &mut recycle);
            if result.is_err() || self.unsent() == 0 {
                return Some(result);
            }
        }
    }

    /// Returns the next bytes for the socket.
    fn next_send(&mut self, recycle: impl FnMut(Vec<u8>)) -> io::Result<Outgoing> {
        if self.sending == 0 {
            self.sending = self.out.len();
            self.sealing = std::mem::take(&mut self.out);
            self.sealed = 0;
        }
        let Some(tls) = &mut self.tls else { return Ok(std::mem::take(&mut self.sealing)) };

        // Only about one large write is encrypted at a time, which bounds the memory for the records.
        let mut records = SPARE_RECORDS.take();
        for content in self.sealing.slices_from(self.sealed).flat_map(|slice| slice.chunks(PLAINTEXT_MAX)) {
            tls.seal(content, &mut records)?;
            self.sealed += content.len();
            if records.len() >= LARGE_WRITE_BYTES {
                break;
            }
        }
        if self.sealed == self.sealing.len() {
            recycle_buffers(std::mem::take(&mut self.sealing), recycle);
        }

        let mut out = Outgoing::default();
        out.push(records);
        Ok(out)
    }

    /// Completes the send of `out`, after which the caller must call [`Stream::flush`] or close the stream. `recycle`
    /// gets the output buffers that are no longer needed.
    ///
    /// # Panics
    /// Panics if no send is in flight.
    pub fn sent(&mut self, out: Outgoing, recycle: impl FnMut(Vec<u8>)) {
        assert!(self.in_flight, "no send is in flight");
        self.in_flight = false;
        if self.sealing.is_empty() {
            self.sending = 0;
        }
        if self.tls.is_none() {
            recycle_buffers(out, recycle);
        } else if let Some(mut records) = out.into_buffers().next() {
            records.clear();
            SPARE_RECORDS.set(records);
        }
    }

    /// Frees the current thread's buffer for outgoing TLS records, which grows to about 2 MiB.
    pub fn release_spare_records() {
        SPARE_RECORDS.set(Vec::new());
    }

    /// Closes the socket. Output that it does not take immediately is lost. `tag` is that of a send.
    pub fn close<T: Copy + Send>(mut self, ring: &mut Ring<T>, tag: T) {
        // The last output of a link may be the reason for refusing it.
        let _ = self.flush(ring, tag, drop);

        // TLS's closing alert can follow only if no send is unfinished. It could otherwise land inside a record.
        if self.sending == 0
            && let Some(tls) = &mut self.tls
        {
            let mut last = Outgoing::default();
            last.push(tls.close());
            if !last.is_empty() {
                let _ = ring.send(self.fd, last, tag);
            }
        }
        ring.close(self.fd);
    }
}

fn recycle_buffers(out: Outgoing, mut recycle: impl FnMut(Vec<u8>)) {
    for buffer in out.into_buffers() {
        recycle(buffer);
    }
}

/// An NBD client that has completed `NBD_OPT_STARTTLS` with a user's certificate.
pub struct NbdClient {
    /// The connection.
    pub socket: Socket,
    /// The user and its host.
    pub client: ClientId,
    /// The protocol's state before the TLS handshake.
    pub prelude: StartTls,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::Outcome;
    use std::io::Write;
    use std::os::unix::net::UnixStream;

    #[test]
    fn receive_buffer_grows_under_load_and_shrinks_when_the_connection_is_idle() {
        let mut ring = Ring::new().unwrap();
        let (near, mut far) = UnixStream::pair().unwrap();
        let mut stream = Stream::new(&mut ring, Socket::local(near.into()));
        let mut transfer = |len: usize| {
            let sent = Vec::from_iter((0..=250).cycle().take(len));
            let mut received = Vec::new();
            far.write_all(&sent).unwrap();
            while received.len() < len {
                stream.receive(&mut ring, ());
                ring.submit_and_wait(None).unwrap();
                if let Some(Outcome::Received(result, buf)) = ring.completion().map(|done| done.outcome) {
                    stream.received(buf, result.unwrap());
                    stream.read(|bytes| received.write(bytes).unwrap()).unwrap();
                }
            }
            assert!(received == sent);
            stream.buf.capacity()
        };
        assert_eq!(transfer(128), RECEIVE_BYTES_MIN);
        assert_eq!(transfer(32 << 10), RECEIVE_BYTES_BUSY);
        for _ in 0..SMALL_RECEIVES_MAX {
            assert_eq!(transfer(128), RECEIVE_BYTES_BUSY);
        }
        assert_eq!(transfer(128), RECEIVE_BYTES_MIN);
        assert_eq!(transfer(32 << 10), RECEIVE_BYTES_BUSY);
    }

    #[test]
    fn a_large_write_fits_one_receive_after_the_buffer_has_filled_twice() {
        let mut ring = Ring::<()>::new().unwrap();
        let (near, _far) = UnixStream::pair().unwrap();
        let mut stream = Stream::new(&mut ring, Socket::local(near.into()));
        let sizes = [(); 3].map(|()| {
            let size = stream.next_buffer_size();
            stream.buf.resize(size, 0);
            stream.unread = size..size;
            size
        });
        assert_eq!(sizes, [RECEIVE_BYTES_MIN, RECEIVE_BYTES_BUSY, LARGE_WRITE_BYTES]);
    }
}
