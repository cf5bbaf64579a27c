//! The handshake of one TLS connection. No other module of blockd uses rustls's connection API.
//!
//! The handshake threads use a [`Session`] for the links between nodes, for remote NBD clients and for network probes.
//! Both sides present a certificate. The *shard* is the event loop thread that does the connection's I/O afterwards.
//!
//! The handshake is asynchronous and reads whole records only. When it ends, the socket is therefore at a record
//! boundary and nothing is buffered, so that the connection can move to the shard, or continue without encryption.

use super::records::{HEADER_LEN, KeySchedule, Records};
use grpc::pki::rustls::client::{ClientConnectionData, UnbufferedClientConnection};
use grpc::pki::rustls::server::{ServerConnectionData, UnbufferedServerConnection};
use grpc::pki::rustls::unbuffered::{ConnectionState, EncodeError, EncodeTlsData, UnbufferedStatus};
use grpc::pki::rustls::{CommonState, Error, ExtractedSecrets};
use grpc::pki::{Certificate, Tls};
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The valid values of the header's first byte.
const CONTENT_TYPES: std::ops::RangeInclusive<u8> = 20..=23;
/// The most bytes that a peer may send during the handshake. An honest one needs about 4 KiB.
const HANDSHAKE_BYTES: usize = 12 << 10;

/// A connected socket.
pub trait Transport: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Transport for T {}

/// The state of an established TLS connection, without its socket.
pub struct Session {
    records: Box<Records>,
    protocol: Option<Vec<u8>>,
    /// Decrypted bytes that [`Session::receive`] has not returned yet.
    plaintext: Vec<u8>,
    /// The bytes that the asynchronous methods may still receive.
    allowance: usize,
}

impl Session {
    /// Performs the server's side of the handshake, and returns the client's verified certificate. The client
    /// may ask for one of the application `protocols`.
    pub async fn accept(
        tls: &Tls,
        socket: &mut impl Transport,
        protocols: &[Vec<u8>],
    ) -> io::Result<(Box<Session>, Certificate)> {
        // A client does not cost the memory of a session before it has sent something.
        let mut allowance = HANDSHAKE_BYTES;
        let record = read_record(socket, &mut allowance).await?;
        let mut config = Arc::unwrap_or_clone(tls.server());
        config.alpn_protocols.extend_from_slice(protocols);
        config.enable_secret_extraction = true;
        let connection = UnbufferedServerConnection::new(config.into()).map_err(io::Error::other)?;
        Session::handshake(Box::new(connection), socket, record, allowance).await
    }

    /// Performs the client's side of the handshake, and returns the server's verified certificate. The server may
    /// still reject this side's certificate, and ignore the request for the application `protocol`.
    pub async fn connect(
        tls: &Tls,
        socket: &mut impl Transport,
        protocol: Option<&[u8]>,
    ) -> io::Result<(Box<Session>, Certificate)> {
        let mut config = Arc::unwrap_or_clone(tls.client());
        config.alpn_protocols.extend(protocol.map(Vec::from));
        config.enable_secret_extraction = true;
        let connection = UnbufferedClientConnection::new(config.into(), grpc::pki::server_name());
        let connection = Box::new(connection.map_err(io::Error::other)?);
        Session::handshake(connection, socket, Vec::new(), HANDSHAKE_BYTES).await
    }

    async fn handshake(
        mut connection: Box<impl Side>,
        socket: &mut impl Transport,
        mut input: Vec<u8>,
        mut allowance: usize,
    ) -> io::Result<(Box<Session>, Certificate)> {
        loop {
            let mut output = Vec::new();
            let advanced = advance(&mut *connection, &mut input, &mut output);
            // The output is sent even after an error, because it then holds the alert for the peer.
            let written = socket.write_all(&output).await;
            advanced?;
            written?;
            if !connection.state().is_handshaking() {
                break;
            }
            input.extend(read_record(socket, &mut allowance).await?);
        }

        let peer = grpc::pki::peer(connection.state());
        let peer = peer.ok_or_else(|| io::Error::other("the peer has no certificate"))?;
        let protocol = connection.state().alpn_protocol().map(Vec::from);
        let (secrets, schedule) = connection.finish().map_err(io::Error::other)?;
        let records = Box::new(Records::new(secrets, schedule)?);
        Ok((Box::new(Session { records, protocol, plaintext: Vec::new(), allowance }), peer))
    }

    /// Returns the application protocol on which the handshake has agreed.
    pub fn protocol(&self) -> Option<&[u8]> {
        self.protocol.as_deref()
    }

    /// Lets [`Session::receive`] read up to `bytes` from the socket from now on.
    pub fn allow(&mut self, bytes: usize) {
        self.allowance = bytes;
    }

    /// Sends one encrypted byte after the handshake, and returns the one that the peer sends.
    pub async fn exchange(&mut self, socket: &mut impl Transport, mut byte: [u8; 1]) -> io::Result<[u8; 1]> {
        self.send(socket, &byte).await?;
        self.receive(socket, &mut byte).await?;
        if !self.plaintext.is_empty() {
            return Err(io::Error::other("the peer has sent data before the end of the negotiation"));
        }
        Ok(byte)
    }

    /// Fills `plaintext`, reading no more records than that needs.
    pub async fn receive(&mut self, socket: &mut impl Transport, plaintext: &mut [u8]) -> io::Result<()> {
        while self.plaintext.len() < plaintext.len() {
            let mut record = read_record(socket, &mut self.allowance).await?;
            let data = self.records.open(&mut record)?;
            self.plaintext.extend_from_slice(&record[data]);
        }
        plaintext.copy_from_slice(self.plaintext.drain(..plaintext.len()).as_slice());
        Ok(())
    }

    /// Sends `plaintext`.
    pub async fn send(&mut self, socket: &mut impl Transport, plaintext: &[u8]) -> io::Result<()> {
        let mut records = Vec::new();
        self.records.seal(plaintext, &mut records)?;
        socket.write_all(&records).await
    }

    /// Returns the record layer, with which a [`Stream`](super::Stream) continues the connection.
    pub fn into_records(self) -> Box<Records> {
        self.records
    }
}

/// The client's or the server's side of a handshake, which rustls implements with separate types.
trait Side {
    type Data;
    fn process<'c, 'i>(&'c mut self, input: &'i mut [u8]) -> UnbufferedStatus<'c, 'i, Self::Data>;
    fn state(&self) -> &CommonState;
    fn finish(self) -> Result<(ExtractedSecrets, KeySchedule), Error>;
}

impl Side for UnbufferedClientConnection {
    type Data = ClientConnectionData;
    fn process<'c, 'i>(&'c mut self, input: &'i mut [u8]) -> UnbufferedStatus<'c, 'i, Self::Data> {
        self.process_tls_records(input)
    }
    fn state(&self) -> &CommonState {
        self
    }
    fn finish(self) -> Result<(ExtractedSecrets, KeySchedule), Error> {
        self.dangerous_into_kernel_connection().map(|(secrets, keys)| (secrets, KeySchedule::Client(keys)))
    }
}

impl Side for UnbufferedServerConnection {
    type Data = ServerConnectionData;
    fn process<'c, 'i>(&'c mut self, input: &'i mut [u8]) -> UnbufferedStatus<'c, 'i, Self::Data> {
        self.process_tls_records(input)
    }
    fn state(&self) -> &CommonState {
        self
    }
    fn finish(self) -> Result<(ExtractedSecrets, KeySchedule), Error> {
        self.dangerous_into_kernel_connection().map(|(secrets, keys)| (secrets, KeySchedule::Server(keys)))
    }
}

/// Processes `input`, and appends the response to `output`. After an error, the response is an alert.
fn advance(connection: &mut impl Side, input: &mut Vec<u8>, output: &mut Vec<u8>) -> io::Result<()> {
    let mut result = Ok(());
    // rustls returns its pending output before it looks at the input again.
    while result.is_ok() || connection.state().wants_write() {
        let UnbufferedStatus { discard, state } = connection.process(input);
        let mut needs_input = false;
        match state {
            Ok(ConnectionState::EncodeTlsData(data)) => encode(data, output)?,
            Ok(ConnectionState::TransmitTlsData(data)) => data.done(),
            Ok(ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_)) => needs_input = true,
            Ok(_) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Err(error) => result = result.and(Err(io::Error::other(error))),
        }
        input.drain(..discard);
        if needs_input {
            break;
        }
    }
    result
}

fn encode<Data>(mut data: EncodeTlsData<Data>, output: &mut Vec<u8>) -> io::Result<()> {
    let start = output.len();
    // Encoding into an empty buffer is how rustls reports the size that it needs.
    if let Err(EncodeError::InsufficientSize(needed)) = data.encode(&mut []) {
        output.resize(start + needed.required_size, 0);
        data.encode(&mut output[start..]).map_err(io::Error::other)?;
    }
    Ok(())
}

/// Reads exactly one record, and deducts its size from `allowance`.
async fn read_record(socket: &mut impl Transport, allowance: &mut usize) -> io::Result<Vec<u8>> {
    let mut record = vec![0; HEADER_LEN];
    socket.read_exact(&mut record).await?;
    let len = HEADER_LEN + usize::from(u16::from_be_bytes([record[3], record[4]]));
    if !CONTENT_TYPES.contains(&record[0]) || len > *allowance {
        return Err(io::Error::other("the peer does not use TLS, or its handshake is too long"));
    }
    *allowance -= len;

    record.resize(len, 0);
    socket.read_exact(&mut record[HEADER_LEN..]).await?;
    Ok(record)
}
