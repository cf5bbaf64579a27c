//! The TLS 1.3 record layer of an established connection (RFC 8446, section 5).
//!
//! Each encrypted link between nodes and each remote NBD connection has one [`Records`]. To *seal* is to encrypt and
//! authenticate a record, and to *open* is to check and decrypt one.
//!
//! rustls performs the handshake and derives all keys. This module encrypts from the caller's memory and decrypts in
//! place, which saves the copies and allocations of rustls's own record layer (`docs/design/event-loop.md#tls`).
//!
//! # Invariants
//!
//! - A nonce is used once: each direction counts its records, and only a new key restarts the count.
//! - The sending key is replaced before it has protected as many records as its cipher allows.
//! - After an invalid record or an alert, no more plaintext is returned.

use aws_lc_rs::aead::{self, Aad, LessSafeKey, UnboundKey};
use grpc::pki::rustls::client::ClientConnectionData;
use grpc::pki::rustls::crypto::cipher::{Iv, Nonce, make_tls13_aad};
use grpc::pki::rustls::kernel::KernelConnection;
use grpc::pki::rustls::server::ServerConnectionData;
use grpc::pki::rustls::{AlertDescription, ConnectionTrafficSecrets, Error, ExtractedSecrets};
use std::io;
use std::ops::Range;

/// The size of a record's header in bytes. Its last two bytes are the length of the rest.
pub const HEADER_LEN: usize = 5;
/// The most plaintext bytes in one record.
pub const PLAINTEXT_MAX: usize = 16 << 10;
/// The most bytes that may follow a record's header.
const CIPHERTEXT_MAX: usize = PLAINTEXT_MAX + 256;
/// The size in bytes of the authentication tag, which is the same for all ciphers.
const TAG_LEN: usize = 16;

/// The content types.
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const APPLICATION_DATA: u8 = 23;
/// The alert levels.
const WARNING: u8 = 1;
const FATAL: u8 = 2;
/// The `KeyUpdate` message, without and with the request that the peer update its own key (section 4.6.3).
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];
const KEY_UPDATE_REQUEST: [u8; 5] = [24, 0, 0, 1, 1];
/// The most consecutive records without application data. They cost CPU time, and no other limit counts them.
const IDLE_RECORDS_MAX: u32 = 32;

/// The part of a rustls connection that derives further keys.
pub enum KeySchedule {
    /// The side that has connected.
    Client(KernelConnection<ClientConnectionData>),
    /// The side that has accepted the connection.
    Server(KernelConnection<ServerConnectionData>),
}

/// The key and the position of one direction.
struct Direction {
    key: LessSafeKey,
    iv: Iv,
    sequence: u64,
}

impl Direction {
    fn new(secrets: Result<(u64, ConnectionTrafficSecrets), Error>) -> io::Result<Direction> {
        let (sequence, secrets) = secrets.map_err(io::Error::other)?;
        let (algorithm, key, iv) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&aead::AES_128_GCM, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&aead::AES_256_GCM, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (&aead::CHACHA20_POLY1305, key, iv),
            _ => return Err(io::Error::other("the negotiated cipher is not supported")),
        };
        let key = UnboundKey::new(algorithm, key.as_ref()).map_err(io::Error::other)?;
        Ok(Direction { key: LessSafeKey::new(key), iv, sequence })
    }

    fn next_nonce(&mut self) -> aead::Nonce {
        let nonce = Nonce::new(&self.iv, self.sequence);
        self.sequence = self.sequence.checked_add(1).expect("2^64 records take centuries");
        aead::Nonce::assume_unique_for_key(nonce.0)
    }

    /// Appends one record to `out`.
    fn seal(&mut self, content_type: u8, content: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        let header = make_tls13_aad(content.len() + 1 + TAG_LEN);
        let nonce = self.next_nonce();
        out.extend_from_slice(&header);
        let sealed =
            self.key.seal_out_of_place_append(nonce, Aad::from(header), content, &[content_type], out);
        sealed.map_err(io::Error::other)
    }
}

/// Encrypts and decrypts the records of one connection.
pub struct Records {
    schedule: KeySchedule,
    sending: Direction,
    receiving: Direction,
    /// The most records that one sending key may protect.
    records_per_key: u64,
    /// Whether the peer has asked for a new sending key.
    update_requested: bool,
    /// The number of records since the last one with application data.
    idle_records: u32,
    /// Set once the input has ended or failed, to the alert with which this side closes.
    ended: Option<AlertDescription>,
}

/// Returns the length of the record at the start of `input`, or `None` if more of it must arrive first. A header that
/// announces too much counts as a whole record, which [`Records::open`] rejects.
pub fn record_len(input: &[u8]) -> Option<usize> {
    let [.., high, low] = *input.first_chunk::<HEADER_LEN>()?;
    match usize::from(u16::from_be_bytes([high, low])) {
        len if len > CIPHERTEXT_MAX => Some(HEADER_LEN),
        len => Some(HEADER_LEN + len).filter(|len| *len <= input.len()),
    }
}

impl Records {
    /// Continues a connection whose handshake has just ended.
    ///
    /// # Errors
    /// Fails unless the connection uses TLS 1.3 with AES-GCM or ChaCha20-Poly1305.
    pub fn new(secrets: ExtractedSecrets, schedule: KeySchedule) -> io::Result<Records> {
        let suite = match &schedule {
            KeySchedule::Client(keys) => keys.negotiated_cipher_suite(),
            KeySchedule::Server(keys) => keys.negotiated_cipher_suite(),
        };
        let suite = suite.tls13().ok_or_else(|| io::Error::other("the connection does not use TLS 1.3"))?;
        Ok(Records {
            schedule,
            sending: Direction::new(Ok(secrets.tx))?,
            receiving: Direction::new(Ok(secrets.rx))?,
            records_per_key: suite.common.confidentiality_limit,
            update_requested: false,
            idle_records: 0,
            ended: None,
        })
    }

    /// Appends the records for `plaintext` to `out`.
    ///
    /// # Errors
    /// Fails if the cryptographic library does. The connection is then unusable.
    pub fn seal(&mut self, plaintext: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        for content in plaintext.chunks(PLAINTEXT_MAX) {
            // The key must have one record left for the update, or for the final alert.
            let is_key_used_up = self.sending.sequence + 1 >= self.records_per_key;
            if self.update_requested || is_key_used_up {
                self.update_sending_key(out)?;
            }
            self.sending.seal(APPLICATION_DATA, content, out)?;
        }
        Ok(())
    }

    /// Announces a new key in a last record under the old one, and switches to it.
    fn update_sending_key(&mut self, out: &mut Vec<u8>) -> io::Result<()> {
        self.update_requested = false;
        self.sending.seal(HANDSHAKE, &KEY_UPDATE, out)?;
        self.sending = Direction::new(match &mut self.schedule {
            KeySchedule::Client(keys) => keys.update_tx_secret(),
            KeySchedule::Server(keys) => keys.update_tx_secret(),
        })?;
        Ok(())
    }

    /// Switches to the key that the peer has announced. A failure ends the connection.
    fn update_receiving_key(&mut self) -> io::Result<()> {
        let next = Direction::new(match &mut self.schedule {
            KeySchedule::Client(keys) => keys.update_rx_secret(),
            KeySchedule::Server(keys) => keys.update_rx_secret(),
        });
        if next.is_err() {
            self.ended = Some(AlertDescription::InternalError);
        }
        self.receiving = next?;
        Ok(())
    }

    /// Returns the alert that ends the connection. GnuTLS clients report an error if it is missing.
    pub fn close(&mut self) -> Vec<u8> {
        let alert = self.ended.unwrap_or(AlertDescription::CloseNotify);
        let level = if alert == AlertDescription::CloseNotify { WARNING } else { FATAL };
        let mut record = Vec::new();
        self.sending.seal(ALERT, &[level, alert.into()], &mut record).map_or(Vec::new(), |()| record)
    }

    /// Decrypts one whole record in place, and returns the position of its application data, which may be empty.
    ///
    /// # Errors
    /// Fails with `InvalidData` if the record is not authentic or not allowed, or with `UnexpectedEof` if the peer has
    /// ended the session.
    pub fn open(&mut self, record: &mut [u8]) -> io::Result<Range<usize>> {
        if self.ended.is_some() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let (content_type, content) = self.decrypt(record).map_err(|alert| self.reject(alert))?;
        if content_type == APPLICATION_DATA && !content.is_empty() {
            self.idle_records = 0;
            return Ok(HEADER_LEN..HEADER_LEN + content.len());
        }

        self.idle_records += 1;
        match (content_type, content) {
            _ if self.idle_records > IDLE_RECORDS_MAX => {
                return Err(self.reject(AlertDescription::UnexpectedMessage));
            }
            (APPLICATION_DATA, _) => {}
            (ALERT, &[_, description]) => self.on_alert(description.into())?,
            // No other handshake message can follow, because session tickets and late authentication are off.
            (HANDSHAKE, message) if message == KEY_UPDATE || message == KEY_UPDATE_REQUEST => {
                self.update_requested |= message == KEY_UPDATE_REQUEST;
                self.update_receiving_key()?;
            }
            _ => return Err(self.reject(AlertDescription::UnexpectedMessage)),
        }
        Ok(0..0)
    }

    /// Returns a record's content type and its content, without the padding.
    fn decrypt<'a>(&mut self, record: &'a mut [u8]) -> Result<(u8, &'a [u8]), AlertDescription> {
        let (header, body) =
            record.split_first_chunk_mut::<HEADER_LEN>().ok_or(AlertDescription::DecodeError)?;
        if header[0] != APPLICATION_DATA {
            return Err(AlertDescription::UnexpectedMessage);
        }
        if usize::from(u16::from_be_bytes([header[3], header[4]])) > CIPHERTEXT_MAX {
            return Err(AlertDescription::RecordOverflow);
        }

        let nonce = self.receiving.next_nonce();
        let opened = self.receiving.key.open_in_place(nonce, Aad::from(*header), body);
        let padded = opened.map_err(|_| AlertDescription::BadRecordMac)?;
        if padded.len() > PLAINTEXT_MAX + 1 {
            return Err(AlertDescription::RecordOverflow);
        }

        // The content is followed by its type, which is never zero, and then by any number of zeroes.
        let end = padded.iter().rposition(|byte| *byte != 0).ok_or(AlertDescription::UnexpectedMessage)?;
        Ok((padded[end], &padded[..end]))
    }

    fn on_alert(&mut self, alert: AlertDescription) -> io::Result<()> {
        let error = match alert {
            // The only alert that does not end the connection. A `CloseNotify` follows it (section 6.1).
            AlertDescription::UserCanceled => return Ok(()),
            AlertDescription::CloseNotify => io::ErrorKind::UnexpectedEof.into(),
            _ => io::Error::other(Error::AlertReceived(alert)),
        };
        self.ended = Some(AlertDescription::CloseNotify);
        Err(error)
    }

    /// Ends the input for good, and returns the error for the caller.
    fn reject(&mut self, alert: AlertDescription) -> io::Error {
        self.ended = Some(alert);
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!("the peer has sent an invalid TLS record: {alert:?}"),
        )
    }
}

#[cfg(test)]
mod tests;
