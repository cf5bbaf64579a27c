//! A blocking NBD client for Unix sockets, TCP and TLS.
//!
//! [`Client`] can be used in two ways. [`Client::read`], [`Client::write`], [`Client::flush`] and
//! [`Client::block_status`] wait for their own completion. To keep many requests in flight, queue them with
//! [`Client::submit`], transmit them with [`Client::send`], and collect the completions with
//! [`Client::next_completion`].
//!
//! This module owns the socket and its buffers. The protocol is implemented by the state machine in
//! [`nbd::client`]. After any error other than [`Error::Request`], the connection is unusable.

use crate::nbd_tls::Session;
use crate::uri::{Address, Uri};
use nbd::client::{Command, Event, Extent, Goal, Negotiated, Options, Outcome, ProtocolError};
use nbd::{Errno, Mode};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

/// The size of the receive buffer in bytes.
const RECEIVE_BUFFER: usize = 256 << 10;
/// When a socket write blocks for this long, the client reads replies before it tries again. Otherwise both
/// sides could block on full socket buffers.
const WRITE_STALL_TIMEOUT: Duration = Duration::from_millis(5);
/// The largest request that `read` and `write` send, in bytes. Longer ranges are split.
const REQUEST_MAX: usize = 8 << 20;

/// A failure of a connection or of one request.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A socket operation failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The server closed the connection.
    #[error("the server closed the connection")]
    Closed,
    /// The server did not respond within the timeout in [`Settings`].
    #[error("the server did not respond in time")]
    Timeout,
    /// The server refused to open the export.
    #[error("the server refused the export: {message} (NBD reply {code:#x})")]
    Refused {
        /// The NBD option reply type, one of the `NBD_REP_ERR_*` values.
        code: u32,
        /// The server's explanation.
        message: String,
    },
    /// The server violated the NBD protocol.
    #[error("the server violated the NBD protocol: {0}")]
    Protocol(ProtocolError),
    /// One request failed. The connection remains usable.
    #[error("the request failed: {0}")]
    Request(Errno),
}

/// A completed request: the cookie that [`Client::submit`] returned, and the result.
pub type Completion = (u64, Result<Outcome, Errno>);

enum Stream {
    Unix(UnixStream),
    Tcp(TcpStream, Option<Box<Session>>),
}

impl Stream {
    fn connect(address: &Address, timeout: Duration) -> io::Result<Stream> {
        match address {
            Address::Unix(path) => Ok(Stream::Unix(UnixStream::connect(path)?)),
            Address::Tcp(host) | Address::Tls { host, .. } => {
                let mut last = io::Error::new(io::ErrorKind::NotFound, "the host has no address");
                for address in host.to_socket_addrs()? {
                    match TcpStream::connect_timeout(&address, timeout) {
                        Ok(s) => {
                            s.set_nodelay(true)?;
                            return Ok(Stream::Tcp(s, None));
                        }
                        Err(e) => last = e,
                    }
                }
                Err(last)
            }
        }
    }
    fn set_read_timeout(&self, t: Option<Duration>) -> io::Result<()> {
        match self {
            Stream::Unix(s) => s.set_read_timeout(t),
            Stream::Tcp(s, _) => s.set_read_timeout(t),
        }
    }
    fn set_write_timeout(&self, t: Option<Duration>) -> io::Result<()> {
        match self {
            Stream::Unix(s) => s.set_write_timeout(t),
            Stream::Tcp(s, _) => s.set_write_timeout(t),
        }
    }
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Unix(s) => s.read(buffer),
            Stream::Tcp(s, None) => s.read(buffer),
            Stream::Tcp(s, Some(tls)) => tls.read(s, buffer),
        }
    }
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Stream::Unix(s) => s.write(bytes),
            Stream::Tcp(s, None) => s.write(bytes),
            Stream::Tcp(s, Some(tls)) => tls.write(s, bytes),
        }
    }
    fn has_unsent(&self) -> bool {
        matches!(self, Stream::Tcp(_, Some(tls)) if tls.has_unsent())
    }
}

/// The options of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The timeout for connecting, and again for the handshake. The server may delay the handshake while a
    /// previous client's session closes. The default is 15 seconds.
    pub handshake_timeout: Duration,
    /// The timeout for each request that [`Client::call`] and its wrappers send. The default is 60 seconds.
    pub request_timeout: Duration,
    /// The most capable reply format to negotiate. The default is [`Mode::Extended`].
    pub mode: Mode,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            handshake_timeout: Duration::from_secs(15),
            request_timeout: Duration::from_secs(60),
            mode: Mode::Extended,
        }
    }
}

/// A connection to one export.
pub struct Client {
    stream: Stream,
    protocol: nbd::client::Client,
    negotiated: Negotiated,
    settings: Settings,
    /// Encoded requests. The first `sent` bytes have been written to the socket.
    outgoing: Vec<u8>,
    sent: usize,
    incoming: Vec<u8>,
    /// The socket's current read timeout, cached because setting it costs a system call.
    read_timeout: Option<Duration>,
    /// Completions that arrived while `call` was waiting for a different request.
    buffered: BTreeMap<u64, Result<Outcome, Errno>>,
}

impl Client {
    /// Connects to the server and opens the export.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Refused`] if the server refused the export, for example because the volume is
    /// attached on another node, and a connection error otherwise.
    pub fn connect(uri: &Uri, settings: Settings) -> Result<Client, Error> {
        Client::with_context(uri, settings, nbd::wire::allocation::NAME)
    }

    /// Like [`Client::connect`], but requests the metadata context `context` in place of `base:allocation`.
    ///
    /// [`Client::negotiated`] shows whether the server granted the context. If so, [`Client::block_status`] reports
    /// its flags.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::connect`].
    pub fn with_context(uri: &Uri, settings: Settings, context: &str) -> Result<Client, Error> {
        Client::negotiate(uri, settings, Goal::Go, Some(context))
    }

    /// Returns the size of the export in bytes without opening it, so that a volume is not attached.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Refused`] if there is no such export, and a connection error otherwise.
    pub fn query(uri: &Uri, settings: Settings) -> Result<u64, Error> {
        Ok(Client::negotiate(uri, settings, Goal::Info, None)?.size())
    }

    /// Opens `export` over a Unix socket that the caller has connected, without a metadata context.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::connect`].
    pub fn over(socket: UnixStream, export: &str, settings: Settings) -> Result<Client, Error> {
        Client::negotiate_on(Stream::Unix(socket), &Uri::unix("", export), settings, Goal::Go, None)
    }

    /// Ends this client without disconnecting, so that another one, such as the kernel's, can continue on a duplicate
    /// of the socket. No request may be in flight.
    ///
    /// # Errors
    ///
    /// Fails if the socket's timeouts cannot be removed.
    pub fn hand_over(self) -> io::Result<()> {
        self.stream.set_read_timeout(None)?;
        self.stream.set_write_timeout(None)
    }

    fn negotiate(uri: &Uri, settings: Settings, goal: Goal, context: Option<&str>) -> Result<Client, Error> {
        let stream = Stream::connect(&uri.address, settings.handshake_timeout)?;
        Client::negotiate_on(stream, uri, settings, goal, context)
    }

    fn negotiate_on(
        stream: Stream,
        uri: &Uri,
        settings: Settings,
        goal: Goal,
        context: Option<&str>,
    ) -> Result<Client, Error> {
        stream.set_write_timeout(Some(WRITE_STALL_TIMEOUT))?;
        let options = Options {
            export: uri.export.clone(),
            goal,
            mode: settings.mode,
            context: context.map(Into::into),
        };
        let negotiated = Negotiated {
            mode: Mode::Simple,
            size: 0,
            flags: 0,
            blocks: None,
            description: None,
            context: None,
        };
        let mut client = Client {
            stream,
            protocol: match uri.address {
                Address::Tls { .. } => nbd::client::Client::with_tls(options),
                Address::Unix(_) | Address::Tcp(_) => nbd::client::Client::new(options),
            },
            negotiated,
            settings,
            outgoing: Vec::new(),
            sent: 0,
            incoming: vec![0; RECEIVE_BUFFER],
            read_timeout: None,
            buffered: BTreeMap::new(),
        };
        client.handshake(&uri.address)?;
        Ok(client)
    }

    fn handshake(&mut self, address: &Address) -> Result<(), Error> {
        let deadline = Instant::now() + self.settings.handshake_timeout;
        loop {
            match self.protocol.poll() {
                Some(Event::StartTls) => {
                    let (Stream::Tcp(socket, tls), Address::Tls { certificates, .. }) =
                        (&mut self.stream, address)
                    else {
                        unreachable!("TLS is requested only for a TLS address")
                    };
                    *tls = Some(Box::new(Session::connect(
                        socket,
                        certificates,
                        self.settings.handshake_timeout,
                    )?));
                    self.read_timeout = None;
                }
                Some(Event::Ready(negotiated) | Event::Info(negotiated)) => {
                    self.negotiated = negotiated;
                    return Ok(());
                }
                Some(Event::Refused { code, message }) => return Err(Error::Refused { code, message }),
                Some(Event::ProtocolError(b)) => return Err(Error::Protocol(b)),
                Some(other) => unreachable!("unexpected event during the handshake: {other:?}"),
                None => {
                    self.send()?;
                    if !self.receive(deadline)? {
                        return Err(Error::Timeout);
                    }
                }
            }
        }
    }

    /// Returns the result of the handshake.
    #[must_use]
    pub fn negotiated(&self) -> &Negotiated {
        &self.negotiated
    }
    /// Returns the size of the export in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.negotiated.size
    }

    /// Reads from the socket once. Returns `false` if the deadline passed without any data. `true` only means
    /// that the caller should poll and call again.
    fn receive(&mut self, deadline: Instant) -> Result<bool, Error> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Ok(false);
        }
        // Wait in steps of one second, so that the socket's timeout rarely has to change.
        let step = if remaining > Duration::from_secs(1) { Duration::from_secs(1) } else { remaining };
        if self.read_timeout != Some(step) {
            self.stream.set_read_timeout(Some(step))?;
            self.read_timeout = Some(step);
        }
        loop {
            match self.stream.read(&mut self.incoming) {
                Ok(0) => return Err(Error::Closed),
                Ok(n) => {
                    self.protocol.receive(&self.incoming[..n]);
                    return Ok(true);
                }
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) if is_timeout(&e) => return Ok(Instant::now() < deadline),
                Err(e) => return Err(e.into()),
            }
        }
    }

    /// Queues a request and returns its cookie. Nothing is transmitted until [`Client::send`].
    pub fn submit(&mut self, command: Command<'_>) -> u64 {
        self.protocol.submit(command)
    }

    /// Returns the number of submitted requests that have not completed.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.protocol.in_flight()
    }

    /// Transmits all queued requests. While the socket is full, it buffers incoming replies to avoid a
    /// deadlock.
    ///
    /// # Errors
    ///
    /// Fails if the connection is lost.
    pub fn send(&mut self) -> Result<(), Error> {
        self.protocol.write_output(&mut self.outgoing);
        while self.sent < self.outgoing.len() || self.stream.has_unsent() {
            match self.stream.write(&self.outgoing[self.sent..]) {
                Ok(0) if self.sent < self.outgoing.len() => return Err(Error::Closed),
                Ok(n) => self.sent += n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) if is_timeout(&e) => {
                    // The server resumes reading once it has written its replies, so drain them.
                    while self.receive(Instant::now() + Duration::from_millis(2))? {}
                }
                Err(e) => return Err(e.into()),
            }
        }
        self.outgoing.clear();
        self.sent = 0;
        Ok(())
    }

    /// Waits for the next completion. Returns `None` if `deadline` passes first.
    ///
    /// # Errors
    ///
    /// Fails if the connection is lost or the server violates the protocol. A failed request is not an error
    /// here: its [`Completion`] holds the error number.
    pub fn next_completion(&mut self, deadline: Instant) -> Result<Option<Completion>, Error> {
        loop {
            if let Some(completion) = self.poll_completion()? {
                return Ok(Some(completion));
            }
            if !self.receive(deadline)? {
                return Ok(None);
            }
        }
    }

    /// Returns a completion that has already been received, without reading from the socket.
    ///
    /// # Errors
    ///
    /// Fails if the server violated the protocol.
    pub fn poll_completion(&mut self) -> Result<Option<Completion>, Error> {
        if let Some(first) = self.buffered.pop_first() {
            return Ok(Some(first));
        }
        self.poll_protocol()
    }

    fn poll_protocol(&mut self) -> Result<Option<Completion>, Error> {
        match self.protocol.poll() {
            Some(Event::Completed { cookie, result }) => Ok(Some((cookie, result))),
            Some(Event::ProtocolError(b)) => Err(Error::Protocol(b)),
            Some(other) => unreachable!("unexpected event after the handshake: {other:?}"),
            None => Ok(None),
        }
    }

    /// Sends one request and waits for its completion. Other completions are kept for [`Client::next_completion`].
    ///
    /// # Errors
    ///
    /// Returns [`Error::Request`] if the request fails, [`Error::Timeout`] if it takes too long, and a
    /// connection error otherwise.
    pub fn call(&mut self, command: Command<'_>) -> Result<Outcome, Error> {
        let cookie = self.submit(command);
        self.send()?;
        let deadline = Instant::now() + self.settings.request_timeout;
        loop {
            while let Some((c, result)) = self.poll_protocol()? {
                if c == cookie {
                    return result.map_err(Error::Request);
                }
                self.buffered.insert(c, result);
            }
            if !self.receive(deadline)? {
                return Err(Error::Timeout);
            }
        }
    }

    /// Reads `len` bytes at byte `offset`. Both must be multiples of 512.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::call`].
    pub fn read(&mut self, offset: u64, len: usize) -> Result<Vec<u8>, Error> {
        let mut data = Vec::with_capacity(len);
        while data.len() < len {
            let n = u32::try_from((len - data.len()).min(REQUEST_MAX)).expect("REQUEST_MAX fits in 32 bits");
            let at = offset + data.len() as u64;
            match self.call(Command::Read { offset: at, len: n, dont_fragment: false })? {
                Outcome::Read(part) if data.is_empty() => data = part,
                Outcome::Read(part) => data.extend_from_slice(&part),
                other => unreachable!("a read returns data: {other:?}"),
            }
        }
        Ok(data)
    }

    /// Writes `data` at byte `offset`. The offset and length must be multiples of 512. The data is only
    /// guaranteed to survive a power failure after [`Client::flush`].
    ///
    /// # Errors
    ///
    /// Fails like [`Client::call`]. The range may then be partly written.
    pub fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), Error> {
        let mut at = offset;
        for part in data.chunks(REQUEST_MAX) {
            self.call(Command::Write { offset: at, data: part, fua: false })?;
            at += part.len() as u64;
        }
        Ok(())
    }

    /// Makes all completed writes durable.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::call`].
    pub fn flush(&mut self) -> Result<(), Error> {
        self.call(Command::Flush).map(|_| ())
    }

    /// Returns the block status of `len` bytes at byte `offset`, as consecutive extents. Adjacent extents
    /// with equal flags are merged. By default, the flags mark holes and zeroes (see
    /// [`nbd::wire::allocation`]).
    ///
    /// # Errors
    ///
    /// Fails like [`Client::call`], or if the server reports far more extents than the range has sectors.
    pub fn block_status(&mut self, offset: u64, len: u64) -> Result<Vec<Extent>, Error> {
        // Only extended headers have a 64-bit length field.
        let len_max = if self.negotiated.mode == Mode::Extended { u64::MAX } else { 1 << 31 };
        let mut at = offset;
        let end = offset + len;
        // A server chooses the lengths, and extents of one byte would need 16 GiB of memory for each GiB.
        let extents_max = len / 512 + (1 << 16);
        let mut merged: Vec<Extent> = Vec::new();
        while at < end {
            let query_len = (end - at).min(len_max);
            let Outcome::Status(extents) =
                self.call(Command::Status { offset: at, len: query_len, only_first: false })?
            else {
                unreachable!("a block status request returns extents")
            };
            for e in extents {
                let len = e.len.min(end - at);
                at += len;
                match merged.last_mut() {
                    Some(last) if last.flags == e.flags => last.len += len,
                    _ if len > 0 => merged.push(Extent { len, ..e }),
                    _ => {}
                }
            }
            if merged.len() as u64 > extents_max {
                return Err(io::Error::other("the server reports more extents than sectors").into());
            }
        }
        Ok(merged)
    }

    /// Sends a disconnect request and closes the socket. Errors are ignored.
    pub fn disconnect(mut self) {
        self.protocol.disconnect();
        let _sent = self.send();
    }
}

/// Returns whether `e` means that the socket's timeout expired.
fn is_timeout(e: &io::Error) -> bool {
    matches!(e.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)
}
