//! blockd's TLS record layer, against a peer that has the keys and may break every rule.
//!
//! Random bytes would never pass the authentication. The input is therefore a script for the peer, which encrypts and
//! decrypts with rustls's ciphers. A model of RFC 8446 predicts the result of each record.

use crate::input::split_prefix;
use event_loop::net::records::{HEADER_LEN, KeySchedule, PLAINTEXT_MAX, Records, record_len};
use grpc::pki::rustls::client::{ClientConnectionData, UnbufferedClientConnection};
use grpc::pki::rustls::crypto::CryptoProvider;
use grpc::pki::rustls::crypto::aws_lc_rs::{cipher_suite::TLS13_AES_256_GCM_SHA384, default_provider};
use grpc::pki::rustls::crypto::cipher::{AeadKey, InboundOpaqueMessage, Iv, OutboundPlainMessage};
use grpc::pki::rustls::kernel::KernelConnection;
use grpc::pki::rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use grpc::pki::rustls::server::UnbufferedServerConnection;
use grpc::pki::rustls::unbuffered::{ConnectionState, UnbufferedStatus};
use grpc::pki::rustls::{
    ClientConfig, ConnectionTrafficSecrets, ContentType, ProtocolVersion, ServerConfig, Tls13CipherSuite,
};
use grpc::pki::{Authority, Credential, Identity, Key, Subject, Tls};
use proto::{ClusterId, NodeId};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

/// The content types (RFC 8446, section 5.1).
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const APPLICATION_DATA: u8 = 23;
/// The alert `user_canceled`, which is the only one that does not end a connection (section 6.1).
const USER_CANCELED: u8 = 90;
/// The number of consecutive records without data that blockd tolerates.
const IDLE_RECORDS_MAX: u32 = 32;

/// The configurations of both sides. They use AES-256, because rustls makes only keys of that size from bytes.
static CONFIGS: LazyLock<(Arc<ClientConfig>, Arc<ServerConfig>)> = LazyLock::new(|| {
    let authority = Authority::create(ClusterId(1)).unwrap();
    let key = Key::generate().unwrap();
    let identity = Identity { cluster: ClusterId(1), subject: Subject::Node(NodeId(1)) };
    let expires = SystemTime::now() + Duration::from_secs(30 * 86_400);
    let certificate = authority.issue(&identity, &key.public_key(), &[], expires).unwrap();
    let provider = CryptoProvider { cipher_suites: vec![TLS13_AES_256_GCM_SHA384], ..default_provider() };
    let mut server = ServerConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            vec![CertificateDer::from_pem_slice(certificate.pem().as_bytes()).unwrap()],
            PrivateKeyDer::from_pem_slice(key.pem().as_bytes()).unwrap(),
        )
        .unwrap();
    server.send_tls13_tickets = 0;
    server.enable_secret_extraction = true;
    let credential = Credential::new(key, certificate, vec![authority.certificate.clone()]).unwrap();
    let mut client = Arc::unwrap_or_clone(Tls::new(credential).unwrap().client());
    client.enable_secret_extraction = true;
    (client.into(), server.into())
});

/// Runs the script in `data`. Each step is a kind, a length and that many bytes.
pub fn records(mut data: &[u8]) {
    let (mut records, mut peer) = connect();
    let mut previous = Vec::new();
    while !data.is_empty() {
        let ([kind, len], rest) = split_prefix(data);
        let bytes;
        (bytes, data) = rest.split_at(usize::from(len).min(rest.len()));
        match kind % 6 {
            // Any content, content type and padding.
            0 => previous = peer.send(&mut records, bytes),
            // The same after data that makes the record about as long as is allowed.
            1 => previous = peer.send(&mut records, &[&[1; PLAINTEXT_MAX - 8][..], bytes].concat()),
            // An authentic record with one wrong bit.
            2 => {
                let ([high, low, bit], content) = split_prefix(bytes);
                let mut record = peer.encrypt(APPLICATION_DATA, content);
                let at = usize::from(u16::from_be_bytes([high, low])) % record.len();
                record[at] ^= 1 << (bit % 8);
                peer.forge(&mut records, record);
            }
            3 => peer.forge(&mut records, previous.clone()),
            4 => peer.forge(&mut records, bytes.to_vec()),
            _ => peer.receive(&mut records, &bytes.repeat(usize::from(kind))),
        }
    }
    let alert = peer.decrypt(&mut records.close());
    assert_eq!((alert.0, alert.1.len()), (ALERT, 2));
}

/// The key of one direction, and the number of records that it has protected.
struct Direction {
    key: [u8; 32],
    iv: [u8; 12],
    sequence: u64,
}

impl Direction {
    fn new((sequence, secrets): (u64, ConnectionTrafficSecrets)) -> Direction {
        let ConnectionTrafficSecrets::Aes256Gcm { key, iv } = secrets else {
            panic!("the server offers only AES-256-GCM");
        };
        Direction { key: key.as_ref().try_into().unwrap(), iv: iv.as_ref().try_into().unwrap(), sequence }
    }

    fn secrets(&self) -> (AeadKey, Iv) {
        (self.key.into(), self.iv.into())
    }
}

/// The client, together with the model of the server's state.
struct Peer {
    schedule: KernelConnection<ClientConnectionData>,
    sending: Direction,
    receiving: Direction,
    /// Whether the server must refuse all further records.
    ended: bool,
    idle_records: u32,
    /// Whether the server must replace its key before it sends more data.
    update_requested: bool,
}

impl Peer {
    /// Sends an authentic record. The last byte of `inner` that is not zero is its content type. Returns the record.
    fn send(&mut self, records: &mut Records, inner: &[u8]) -> Vec<u8> {
        let (last, rest) = inner.split_last().unwrap_or((&0, &[]));
        let record = self.encrypt(*last, rest);
        assert_eq!(record_len(&record[..HEADER_LEN - 1]), None);
        if inner.len() <= PLAINTEXT_MAX + 1 {
            assert_eq!(record_len(&record[..record.len() - 1]), None);
            assert_eq!(record_len(&record), Some(record.len()));
        }
        let expected = self.predict(inner);
        self.ended = expected.is_none();
        let mut opened = record.clone();
        assert_eq!(records.open(&mut opened).ok().map(|range| &opened[range]), expected);
        record
    }

    /// Returns the data that the server must get from an authentic record, or `None` if it must stop reading.
    fn predict<'a>(&mut self, inner: &'a [u8]) -> Option<&'a [u8]> {
        if self.ended || inner.len() > PLAINTEXT_MAX + 1 {
            return None;
        }
        let end = inner.iter().rposition(|byte| *byte != 0)?;
        match (inner[end], &inner[..end]) {
            (APPLICATION_DATA, content @ [_, ..]) => {
                self.idle_records = 0;
                return Some(content);
            }
            (APPLICATION_DATA, []) | (ALERT, [_, USER_CANCELED]) => {}
            (HANDSHAKE, [24, 0, 0, 1, request @ (0 | 1)]) => {
                self.update_requested |= *request == 1;
                self.sending = Direction::new(self.schedule.update_tx_secret().unwrap());
            }
            _ => return None,
        }
        self.idle_records += 1;
        (self.idle_records <= IDLE_RECORDS_MAX).then_some(&[])
    }

    /// Delivers bytes that are not the next authentic record, followed by as many zeroes as their header announces.
    fn forge(&mut self, records: &mut Records, mut bytes: Vec<u8>) {
        bytes.resize(HEADER_LEN + usize::from(u16::MAX), 0);
        let len = record_len(&bytes).unwrap();
        assert!(records.open(&mut bytes[..len]).is_err(), "a forged record was accepted");
        self.ended = true;
    }

    /// Has the server send `data`, and checks what arrives.
    fn receive(&mut self, records: &mut Records, data: &[u8]) {
        let mut wire = Vec::new();
        records.seal(data, &mut wire).unwrap();
        let mut received = Vec::new();
        while let Some(len) = record_len(&wire) {
            match self.decrypt(&mut Vec::from_iter(wire.drain(..len))) {
                (HANDSHAKE, message) => {
                    assert_eq!(message, [24, 0, 0, 1, 0], "expected a KeyUpdate");
                    self.update_requested = false;
                    self.receiving = Direction::new(self.schedule.update_rx_secret().unwrap());
                }
                (content_type, content) => {
                    assert_eq!(content_type, APPLICATION_DATA);
                    assert!(self.ended || !self.update_requested, "the request for a new key was ignored");
                    received.extend(content);
                }
            }
        }
        assert!(wire.is_empty() && received == data);
    }

    fn suite(&self) -> &'static Tls13CipherSuite {
        self.schedule.negotiated_cipher_suite().tls13().unwrap()
    }

    fn encrypt(&mut self, content_type: u8, content: &[u8]) -> Vec<u8> {
        let message = OutboundPlainMessage {
            typ: content_type.into(),
            version: ProtocolVersion::TLSv1_2,
            payload: content.into(),
        };
        let (key, iv) = self.sending.secrets();
        let record =
            self.suite().aead_alg.encrypter(key, iv).encrypt(message, self.sending.sequence).unwrap();
        self.sending.sequence += 1;
        record.encode()
    }

    /// Returns the content type and the content of a record from the server.
    fn decrypt(&mut self, record: &mut [u8]) -> (u8, Vec<u8>) {
        let (header, body) = record.split_at_mut(HEADER_LEN);
        assert_eq!(header[..3], [APPLICATION_DATA, 3, 3]);
        let message = InboundOpaqueMessage::new(ContentType::ApplicationData, ProtocolVersion::TLSv1_2, body);
        let (key, iv) = self.receiving.secrets();
        let plain =
            self.suite().aead_alg.decrypter(key, iv).decrypt(message, self.receiving.sequence).unwrap();
        self.receiving.sequence += 1;
        (plain.typ.into(), plain.payload.to_vec())
    }
}

/// Performs a handshake in memory, and returns the server's record layer and its peer.
fn connect() -> (Records, Peer) {
    let mut client = UnbufferedClientConnection::new(CONFIGS.0.clone(), grpc::pki::server_name()).unwrap();
    let mut server = UnbufferedServerConnection::new(CONFIGS.1.clone()).unwrap();
    let mut to_server = Vec::new();
    let mut to_client = Vec::new();
    while client.is_handshaking() || server.is_handshaking() {
        let mut busy = true;
        while busy {
            let used;
            (used, busy) = advance(client.process_tls_records(&mut to_client), &mut to_server);
            to_client.drain(..used);
        }
        busy = true;
        while busy {
            let used;
            (used, busy) = advance(server.process_tls_records(&mut to_server), &mut to_client);
            to_server.drain(..used);
        }
    }
    let (secrets, schedule) = server.dangerous_into_kernel_connection().unwrap();
    let records = Records::new(secrets, KeySchedule::Server(schedule)).unwrap();
    let (secrets, schedule) = client.dangerous_into_kernel_connection().unwrap();
    let sending = Direction::new(secrets.tx);
    let receiving = Direction::new(secrets.rx);
    (records, Peer { schedule, sending, receiving, ended: false, idle_records: 0, update_requested: false })
}

/// Takes one step of a handshake. Returns the number of input bytes that it has used, and whether another step can
/// follow without more input.
fn advance<Data>(status: UnbufferedStatus<Data>, output: &mut Vec<u8>) -> (usize, bool) {
    match status.state.unwrap() {
        ConnectionState::EncodeTlsData(mut data) => {
            let mut buffer = [0; 8 << 10];
            let len = data.encode(&mut buffer).unwrap();
            output.extend_from_slice(&buffer[..len]);
        }
        ConnectionState::TransmitTlsData(data) => data.done(),
        _ => return (status.discard, false),
    }
    (status.discard, true)
}
