//! Remembers the nodes that were refused because their certificates have expired.
//!
//! Such a node cannot send anything to the cluster, so its failed handshake is the only evidence of why it is down. The
//! handshake ends before the peer has proved that it holds the key. The record must therefore explain, and never decide.

use crate::pki::{Certificate, Identity, Subject};
use proto::NodeId;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, SignatureScheme};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How long a refusal counts. A node tries again every few seconds.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);

/// For each node, the expiry of its certificate in Unix milliseconds, and the time of its latest refusal.
///
/// Only the cluster's authority can add a key, so an attacker cannot make the map grow.
#[derive(Debug, Default)]
pub(super) struct ExpiredNodes(Mutex<BTreeMap<NodeId, (u64, Instant)>>);

impl ExpiredNodes {
    pub fn expiry_of(&self, node: NodeId) -> Option<u64> {
        let (expires_ms, refused) = *self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&node)?;
        (refused.elapsed() < REMEMBERED_FOR).then_some(expires_ms)
    }

    fn record(&self, node: NodeId, expires_ms: u64) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(node, (expires_ms, Instant::now()));
    }
}

/// Decides exactly as `inner` does, and records the nodes that it refuses only because of an expiry.
#[derive(Debug)]
pub(super) struct RecordingVerifier {
    pub inner: Arc<dyn ClientCertVerifier>,
    pub expired: Arc<ExpiredNodes>,
}

impl RecordingVerifier {
    fn examine_refused(&self, der: &CertificateDer<'_>, chain: &[CertificateDer<'_>], now: UnixTime) {
        let Ok(certificate) = Certificate::from_der(der) else { return };
        let Some(Identity { subject: Subject::Node(node), .. }) = certificate.identity() else { return };

        // An expiry is detected before a false signature, so the certificate is verified again as of its last second.
        let end = UnixTime::since_unix_epoch(Duration::from_millis(certificate.expires_ms()));
        if end < now && self.inner.verify_client_cert(der, chain, end).is_ok() {
            self.expired.record(*node, certificate.expires_ms());
        }
    }
}

impl ClientCertVerifier for RecordingVerifier {
    fn offer_client_auth(&self) -> bool {
        self.inner.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verdict = self.inner.verify_client_cert(certificate, chain, now);
        if verdict.is_err() {
            self.examine_refused(certificate, chain, now);
        }
        verdict
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
