//! Tests of the record layer against rustls's own.

use super::*;
use crate::net::tls::Session;
use grpc::pki::rustls::crypto::CryptoProvider;
use grpc::pki::rustls::crypto::aws_lc_rs::{ALL_CIPHER_SUITES, default_provider};
use grpc::pki::rustls::pki_types::pem::PemObject;
use grpc::pki::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use grpc::pki::rustls::{ClientConfig, ClientConnection, RootCertStore, SupportedCipherSuite};
use grpc::pki::{Authority, Credential, Identity, Key, Subject, Tls};
use proto::{ClusterId, NodeId};
use std::io::{Read, Write};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Returns a server's record layer, and the rustls client that has connected to it with `suite`.
fn connect(suite: SupportedCipherSuite) -> (Records, ClientConnection) {
    let authority = Authority::create(ClusterId(1)).unwrap();
    let key = Key::generate().unwrap();
    let identity = Identity { cluster: ClusterId(1), subject: Subject::Node(NodeId(1)) };
    let expires = SystemTime::now() + Duration::from_secs(3600);
    let certificate = authority.issue(&identity, &key.public_key(), &["host".into()], expires).unwrap();
    let der = |pem: String| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(der(authority.certificate.pem())).unwrap();
    let provider = CryptoProvider { cipher_suites: vec![suite], ..default_provider() };
    let config = ClientConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(
            vec![der(certificate.pem())],
            PrivateKeyDer::from_pem_slice(key.pem().as_bytes()).unwrap(),
        )
        .unwrap();
    let tls =
        Tls::new(Credential::new(key, certificate, vec![authority.certificate.clone()]).unwrap()).unwrap();
    let mut client = ClientConnection::new(Arc::new(config), "host".try_into().unwrap()).unwrap();
    client.set_buffer_limit(None);
    let (mut near, far) = std::os::unix::net::UnixStream::pair().unwrap();
    far.set_nonblocking(true).unwrap();
    let server = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
        runtime.block_on(async {
            let mut socket = tokio::net::UnixStream::from_std(far).unwrap();
            Session::accept(&tls, &mut socket, &[]).await.unwrap().0.into_records()
        })
    });
    client.complete_io(&mut near).unwrap();
    (*server.join().unwrap(), client)
}

fn suites() -> Vec<SupportedCipherSuite> {
    let suites: Vec<_> = ALL_CIPHER_SUITES.iter().copied().filter(|suite| suite.tls13().is_some()).collect();
    assert_eq!(suites.len(), 3);
    suites
}

fn sent_by(client: &mut ClientConnection, plaintext: &[u8]) -> Vec<u8> {
    let mut wire = Vec::new();
    client.writer().write_all(plaintext).unwrap();
    while client.wants_write() {
        client.write_tls(&mut wire).unwrap();
    }
    wire
}

/// Returns the plaintext that the client gets from `wire`.
fn received_by(client: &mut ClientConnection, mut wire: &[u8]) -> Result<Vec<u8>, Error> {
    let mut plaintext = Vec::new();
    while !wire.is_empty() {
        client.read_tls(&mut wire).unwrap();
        client.process_new_packets()?;
        // This ends with `WouldBlock` while the connection is open.
        let _ = client.reader().read_to_end(&mut plaintext);
    }
    Ok(plaintext)
}

fn open_all(records: &mut Records, mut wire: Vec<u8>) -> io::Result<Vec<u8>> {
    let mut plaintext = Vec::new();
    while let Some(len) = record_len(&wire) {
        let mut record: Vec<u8> = wire.drain(..len).collect();
        let data = records.open(&mut record)?;
        plaintext.extend_from_slice(&record[data]);
    }
    assert!(wire.is_empty());
    Ok(plaintext)
}

#[test]
fn data_and_key_updates_pass_in_both_directions_with_every_cipher() {
    for suite in suites() {
        let (mut records, mut client) = connect(suite);
        records.records_per_key = 4;
        for len in [1, PLAINTEXT_MAX, PLAINTEXT_MAX + 1, 10 * PLAINTEXT_MAX] {
            // Trailing zeroes must not be taken for padding.
            let mut data: Vec<u8> = (0..=250).cycle().take(len).collect();
            data[len - 1] = 0;
            let mut wire = Vec::new();
            records.seal(&data, &mut wire).unwrap();
            assert!(records.sending.sequence < 4, "the key was replaced in time");
            assert!(received_by(&mut client, &wire).unwrap() == data);
            assert!(open_all(&mut records, sent_by(&mut client, &data)).unwrap() == data);
        }

        records.records_per_key = u64::MAX;
        client.refresh_traffic_keys().unwrap();
        assert_eq!(open_all(&mut records, sent_by(&mut client, b"ping")).unwrap(), b"ping");
        let mut wire = Vec::new();
        records.seal(b"pong", &mut wire).unwrap();
        assert_eq!((records.receiving.sequence, records.sending.sequence), (1, 1), "both keys are new");
        assert_eq!(received_by(&mut client, &wire).unwrap(), b"pong");

        client.send_close_notify();
        let end = open_all(&mut records, sent_by(&mut client, &[])).unwrap_err();
        assert_eq!(end.kind(), io::ErrorKind::UnexpectedEof);
        received_by(&mut client, &records.close()).unwrap();
        assert_eq!(client.reader().read(&mut [0]).unwrap(), 0, "the client sees a clean end");
    }
}

#[test]
fn modified_replayed_dropped_and_oversized_records_end_the_connection() {
    type Attack = fn(Vec<u8>, Vec<u8>) -> Vec<u8>;
    fn flip(mut record: Vec<u8>, at: usize) -> Vec<u8> {
        record[at] ^= 1;
        record
    }
    let attacks: [(Attack, AlertDescription); 7] = [
        (|first, _| flip(first, 0), AlertDescription::UnexpectedMessage),
        (|first, _| flip(first, 2), AlertDescription::BadRecordMac),
        (|first, _| flip(first, HEADER_LEN), AlertDescription::BadRecordMac),
        (|first, _| first.repeat(2), AlertDescription::BadRecordMac),
        (|_, second| second, AlertDescription::BadRecordMac),
        (|_, _| vec![23, 3, 3, 0, 0], AlertDescription::BadRecordMac),
        (|_, _| vec![23, 3, 3, 0xff, 0xff], AlertDescription::RecordOverflow),
    ];
    for (attack, alert) in attacks {
        let (mut records, mut client) = connect(suites()[0]);
        let first = sent_by(&mut client, b"first");
        let second = sent_by(&mut client, b"second");
        assert!(open_all(&mut records, attack(first.clone(), second.clone())).is_err());
        assert!([first, second].into_iter().all(|genuine| open_all(&mut records, genuine).is_err()));
        assert_eq!(received_by(&mut client, &records.close()), Err(Error::AlertReceived(alert)));
    }
}

#[test]
fn padding_is_removed_and_unexpected_or_endless_messages_are_rejected() {
    // The last byte that is not zero is the content type.
    let receive = |contents: &[&[u8]]| {
        let (mut records, _) = connect(suites()[0]);
        let direction = || {
            let key = LessSafeKey::new(UnboundKey::new(&aead::AES_128_GCM, &[7; 16]).unwrap());
            Direction { key, iv: [9; 12].into(), sequence: 0 }
        };
        let mut peer = direction();
        let mut wire = Vec::new();
        records.receiving = direction();
        for (last, content) in contents.iter().filter_map(|content| content.split_last()) {
            peer.seal(*last, content, &mut wire).unwrap();
        }
        open_all(&mut records, wire).ok()
    };
    assert_eq!(receive(&[&[5, 0, 23, 0, 0], &[23], &[1, 90, 21], &[6, 23]]), Some(vec![5, 0, 6]));
    assert_eq!(receive(&[&[23][..]; 32]), Some(vec![]));
    assert_eq!(receive(&[&[23][..]; 33]), None);
    let too_long = [23; PLAINTEXT_MAX + 2];
    for content in [&[0, 0][..], &[1, 20], &[24, 0, 0, 1, 2, 22], &[4, 0, 0, 0, 22], &[2, 40, 21], &too_long]
    {
        assert_eq!(receive(&[content]), None);
    }
}
