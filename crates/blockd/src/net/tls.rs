//! One TLS connection. No other module of blockd uses rustls's connection API.
//!
//! The handshake is asynchronous and reads whole records only. When it ends, the socket is therefore at a record
//! boundary and nothing is buffered, so that the connection can move to the shard, or continue without encryption.

use pki::rustls::{ClientConnection, Connection, ServerConnection};
use pki::{Certificate, Tls};
use std::io::{self, BufRead, Read, Write};
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The size of a record's header in bytes. Its last two bytes are the length of the rest (RFC 8446, section 5.1).
const HEADER_LEN: usize = 5;
/// The valid values of the header's first byte.
const CONTENT_TYPES: std::ops::RangeInclusive<u8> = 20..=23;
/// The most bytes that a peer may send during the handshake. An honest one needs about 4 KiB.
const HANDSHAKE_BYTES: usize = 12 << 10;

/// A connected socket.
pub trait Transport: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Transport for T {}

/// The state of a TLS connection, without its socket.
pub struct Session {
    connection: Connection,
    /// The bytes that the asynchronous methods may still receive.
    allowance: usize,
}

impl Session {
    /// Performs the server's side of the handshake, and returns the client's verified certificate. The client
    /// may ask for the application `protocol`.
    pub async fn accept(
        tls: &Tls,
        socket: &mut impl Transport,
        protocol: Option<&[u8]>,
    ) -> io::Result<(Box<Session>, Certificate)> {
        // A client does not cost the memory of a session before it has sent something.
        let mut allowance = HANDSHAKE_BYTES;
        let record = read_record(socket, &mut allowance).await?;
        let mut config = tls.server();
        if let Some(protocol) = protocol {
            Arc::make_mut(&mut config).alpn_protocols = vec![protocol.into()];
        }
        let connection = ServerConnection::new(config).map_err(io::Error::other)?.into();
        let mut session = Box::new(Session { connection, allowance });
        session.process(socket, record).await?;
        session.handshake(socket).await
    }

    /// Performs the client's side of the handshake, and returns the server's verified certificate. The server may
    /// still reject this side's certificate, and ignore the request for the application `protocol`.
    pub async fn connect(
        tls: &Tls,
        socket: &mut impl Transport,
        protocol: Option<&[u8]>,
    ) -> io::Result<(Box<Session>, Certificate)> {
        let mut config = tls.client();
        if let Some(protocol) = protocol {
            Arc::make_mut(&mut config).alpn_protocols = vec![protocol.into()];
        }
        let connection = ClientConnection::new(config, pki::server_name()).map_err(io::Error::other)?.into();
        let mut session = Box::new(Session { connection, allowance: HANDSHAKE_BYTES });
        session.send(socket, &[]).await?;
        session.handshake(socket).await
    }

    async fn handshake(
        mut self: Box<Self>,
        socket: &mut impl Transport,
    ) -> io::Result<(Box<Session>, Certificate)> {
        while self.connection.is_handshaking() {
            self.receive_record(socket).await?;
        }
        let peer =
            pki::peer(&self.connection).ok_or_else(|| io::Error::other("the peer has no certificate"))?;
        Ok((self, peer))
    }

    /// Returns the application protocol on which the handshake has agreed.
    pub fn protocol(&self) -> Option<&[u8]> {
        self.connection.alpn_protocol()
    }

    /// Lets [`Session::receive`] read up to `bytes` from the socket from now on.
    pub fn allow(&mut self, bytes: usize) {
        self.allowance = bytes;
    }

    /// Sends one encrypted byte after the handshake, and returns the one that the peer sends.
    pub async fn exchange(&mut self, socket: &mut impl Transport, mut byte: [u8; 1]) -> io::Result<[u8; 1]> {
        self.send(socket, &byte).await?;
        self.receive(socket, &mut byte).await?;
        Ok(byte)
    }

    /// Fills `plaintext`, reading no more records than that needs.
    pub async fn receive(&mut self, socket: &mut impl Transport, mut plaintext: &mut [u8]) -> io::Result<()> {
        while !plaintext.is_empty() {
            while !self.has_plaintext() {
                self.receive_record(socket).await?;
            }
            match self.connection.reader().read(plaintext)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                len => plaintext = &mut plaintext[len..],
            }
        }
        Ok(())
    }

    /// Sends `plaintext`, after any records that the protocol itself has queued.
    pub async fn send(&mut self, socket: &mut impl Transport, plaintext: &[u8]) -> io::Result<()> {
        let mut records = Vec::new();
        self.encrypt(plaintext, &mut records)?;
        socket.write_all(&records).await
    }

    async fn receive_record(&mut self, socket: &mut impl Transport) -> io::Result<()> {
        let record = read_record(socket, &mut self.allowance).await?;
        self.process(socket, record).await
    }

    /// Processes one record and sends any response, which after an error is an alert.
    async fn process(&mut self, socket: &mut impl Transport, record: Vec<u8>) -> io::Result<()> {
        let processed = self.decrypt(&mut &record[..]);
        let sent = self.send(socket, &[]).await;
        processed.and(sent)
    }

    /// Returns whether [`Session::read`] has a result without further ciphertext.
    pub fn has_plaintext(&self) -> bool {
        !self.connection.wants_read()
    }

    /// Consumes `ciphertext` until there is plaintext.
    fn decrypt(&mut self, ciphertext: &mut &[u8]) -> io::Result<()> {
        while !ciphertext.is_empty() && !self.has_plaintext() {
            if self.connection.read_tls(ciphertext)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.connection.process_new_packets().map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Passes the next part of the plaintext to `sink`, which returns how many bytes it has taken. Returns that
    /// number, or 0 if `ciphertext` is used up.
    ///
    /// # Errors
    /// Fails if a record is not authentic, or if the peer has ended the session.
    pub fn read(&mut self, ciphertext: &mut &[u8], sink: impl FnOnce(&[u8]) -> usize) -> io::Result<usize> {
        self.decrypt(ciphertext)?;
        if !self.has_plaintext() {
            return Ok(0);
        }
        let mut reader = self.connection.reader();
        let taken = match reader.fill_buf()? {
            [] => return Err(io::ErrorKind::UnexpectedEof.into()),
            plaintext => sink(plaintext),
        };
        reader.consume(taken);
        Ok(taken)
    }

    /// Appends the records for `plaintext` to `records`, after any that the protocol itself has queued.
    ///
    /// rustls allocates once per record of up to 16 KiB. It takes 64 KiB at a time, which stay in the CPU's cache.
    ///
    /// # Errors
    /// Fails if the session accepts no more data.
    pub fn encrypt(&mut self, mut plaintext: &[u8], records: &mut Vec<u8>) -> io::Result<()> {
        loop {
            while self.connection.wants_write() {
                self.connection.write_tls(records)?;
            }
            if plaintext.is_empty() {
                return Ok(());
            }
            match self.connection.writer().write(plaintext)? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                taken => plaintext = &plaintext[taken..],
            }
        }
    }

    /// Returns the record that ends the session. GnuTLS clients report an error if it is missing.
    pub fn close(&mut self) -> Vec<u8> {
        self.connection.send_close_notify();
        let mut records = Vec::new();
        self.encrypt(&[], &mut records).map_or(Vec::new(), |()| records)
    }
}

/// Reads exactly one record, and deducts its size from `allowance`.
async fn read_record(socket: &mut impl Transport, allowance: &mut usize) -> io::Result<Vec<u8>> {
    let mut record = vec![0; HEADER_LEN];
    socket.read_exact(&mut record).await?;
    let len = HEADER_LEN + usize::from(u16::from_be_bytes([record[3], record[4]]));
    let left = allowance.checked_sub(len).filter(|_| CONTENT_TYPES.contains(&record[0]));
    *allowance =
        left.ok_or_else(|| io::Error::other("the peer does not use TLS, or its handshake is too long"))?;
    record.resize(len, 0);
    socket.read_exact(&mut record[HEADER_LEN..]).await?;
    Ok(record)
}
