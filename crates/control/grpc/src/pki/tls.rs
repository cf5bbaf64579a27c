//! rustls configurations for mutual TLS 1.3.
//!
//! Session resumption is off, so that every connection is checked against the current authorities.

use super::expired::{ExpiredNodes, RecordingVerifier};
use crate::pki::{Certificate, Credential, Error, Fingerprint, Identity, Subject, invalid};
use proto::NodeId;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::aws_lc_rs::{cipher_suite, default_provider};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, ClientConfig, CommonState, ConfigBuilder, DigitallySignedStruct, RootCertStore,
    ServerConfig, SignatureScheme,
};
use std::sync::{Arc, LazyLock, PoisonError, RwLock};

/// AES-128 comes first because it is the fastest cipher on server CPUs.
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let cipher_suites = vec![
        cipher_suite::TLS13_AES_128_GCM_SHA256,
        cipher_suite::TLS13_AES_256_GCM_SHA384,
        cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    ];
    Arc::new(CryptoProvider { cipher_suites, ..default_provider() })
});

/// A process's current credential. Clones share it, so a renewal takes effect for all new connections.
#[derive(Clone, Debug)]
pub struct Tls(Arc<RwLock<Arc<Configs>>>);

#[derive(Debug)]
struct Configs {
    credential: Credential,
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    open_server: Arc<ServerConfig>,
    web_server: Arc<ServerConfig>,
    expired: Arc<ExpiredNodes>,
}

impl Tls {
    /// Builds the configurations for `credential`.
    ///
    /// # Errors
    /// Fails if rustls does not accept the key or a certificate.
    pub fn new(credential: Credential) -> Result<Tls, Error> {
        Ok(Tls(Arc::new(RwLock::new(Configs::new(credential)?))))
    }

    /// Switches to another credential. Established connections are not affected.
    ///
    /// # Errors
    /// Fails as [`Tls::new`] does, and then keeps the old credential.
    pub fn replace(&self, credential: Credential) -> Result<(), Error> {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Configs::new(credential)?;
        Ok(())
    }

    /// Returns the current credential.
    pub fn credential(&self) -> Credential {
        self.current().credential.clone()
    }

    /// Returns the configuration for an outgoing connection. It accepts any node or metad of the cluster.
    pub fn client(&self) -> Arc<ClientConfig> {
        self.current().client.clone()
    }

    /// Returns the configuration for an incoming connection. It requires a certificate of the cluster.
    pub fn server(&self) -> Arc<ServerConfig> {
        self.current().server.clone()
    }

    /// Like [`Tls::server`], but also accepts a client without a certificate, as a joining host is.
    pub fn open_server(&self) -> Arc<ServerConfig> {
        self.current().open_server.clone()
    }

    /// Returns the configuration for an HTTPS server, which does not ask for a client certificate.
    pub fn web_server(&self) -> Arc<ServerConfig> {
        self.current().web_server.clone()
    }

    /// Returns when the certificate of `node` expired, in Unix milliseconds, if a server of this process has refused it
    /// for that reason in the last minute. Anyone with a copy of the certificate can cause that.
    pub fn refused_expiry(&self, node: NodeId) -> Option<u64> {
        self.current().expired.expiry_of(node)
    }

    fn current(&self) -> Arc<Configs> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Configs {
    fn new(credential: Credential) -> Result<Arc<Configs>, Error> {
        let roots = roots(credential.authorities().iter().map(|c| &c.der)).map_err(invalid("authority"))?;
        let roots = Arc::new(roots);
        let key = || PrivatePkcs8KeyDer::from(credential.key().der().to_vec()).into();
        // The chain includes the authorities, because a joining host knows only a fingerprint.
        let chain = std::iter::once(credential.certificate()).chain(credential.authorities());
        let chain: Vec<_> = chain.map(|certificate| certificate.der.clone()).collect();
        let expired = Arc::new(ExpiredNodes::default());
        let server = |anonymous: bool| {
            let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), PROVIDER.clone());
            let verifier = if anonymous { verifier.allow_unauthenticated() } else { verifier };
            let inner = verifier.build().map_err(invalid("authority"))?;
            let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
                .with_safe_default_protocol_versions()
                .expect("the provider supports TLS 1.3")
                .with_client_cert_verifier(Arc::new(RecordingVerifier { inner, expired: expired.clone() }))
                .with_single_cert(chain.clone(), key())
                .map_err(invalid("credential"))?;
            config.send_tls13_tickets = 0;
            config.session_storage = Arc::new(NoServerSessionStorage {});
            Ok::<_, Error>(Arc::new(config))
        };
        let (server, open_server) = (server(false)?, server(true)?);
        let web_server = web_server(chain.clone(), key())?;
        let client = client_builder(Trust::Authorities(roots)).with_client_auth_cert(chain, key());
        let mut client = client.map_err(invalid("credential"))?;
        client.resumption = Resumption::disabled();
        Ok(Arc::new(Configs {
            credential,
            client: Arc::new(client),
            server,
            open_server,
            web_server,
            expired,
        }))
    }
}

fn web_server(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<ServerConfig>, Error> {
    let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
        .with_safe_default_protocol_versions()
        .expect("the provider supports TLS 1.3")
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .map_err(invalid("certificate or key"))?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// Like [`Tls::web_server`], but for a certificate of any authority. `chain` starts with the server's certificate.
///
/// # Errors
/// Fails if either text is not valid PEM, or if the key does not belong to the certificate.
pub fn web_server_from_pem(chain: &[u8], key: &[u8]) -> Result<Arc<ServerConfig>, Error> {
    let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<_, _>>();
    let key = PrivateKeyDer::from_pem_slice(key).map_err(invalid("private key"))?;
    web_server(chain.map_err(invalid("certificate"))?, key)
}

/// Returns the configuration with which a joining host connects. It presents no certificate, and accepts only
/// a metad whose certificate was issued by the authority with this fingerprint.
pub fn pinned_client(authority: Fingerprint) -> Arc<ClientConfig> {
    Arc::new(client_builder(Trust::Pinned(authority)).with_no_client_auth())
}

/// Returns the server name to use with the client configurations. They do not check it.
pub fn server_name() -> ServerName<'static> {
    ServerName::try_from("blockd").expect("the name is a valid DNS name")
}

/// Returns the peer's certificate, or `None` if it presented none. The certificate is authenticated only once
/// the handshake is complete.
pub fn peer(connection: &CommonState) -> Option<Certificate> {
    Certificate::from_der(connection.peer_certificates()?.first()?).ok()
}

fn client_builder(trust: Trust) -> ConfigBuilder<ClientConfig, rustls::client::WantsClientCert> {
    ClientConfig::builder_with_provider(PROVIDER.clone())
        .with_safe_default_protocol_versions()
        .expect("the provider supports TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(trust))
}

fn roots<'a>(
    certificates: impl IntoIterator<Item = &'a CertificateDer<'a>>,
) -> Result<RootCertStore, rustls::Error> {
    let mut roots = RootCertStore::empty();
    certificates.into_iter().try_for_each(|certificate| roots.add(certificate.clone()))?;
    Ok(roots)
}

/// Verifies a server like rustls's own verifier, except that it ignores the host name.
#[derive(Debug)]
enum Trust {
    Authorities(Arc<RootCertStore>),
    Pinned(Fingerprint),
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        let algorithms = PROVIDER.signature_verification_algorithms.all;
        let verify = |roots| verify_server_cert_signed_by_trust_anchor(&parsed, roots, &[], now, algorithms);
        match self {
            Trust::Authorities(roots) => verify(roots)?,
            Trust::Pinned(pin) => {
                let roots = roots(chain.iter().filter(|der| Fingerprint::of(der) == *pin))?;
                verify(&roots)?;
                // A node must not learn the secret of a token by posing as a metad.
                let holder = Certificate::from_der(certificate).ok().and_then(|c| c.identity().cloned());
                if !matches!(holder, Some(Identity { subject: Subject::Metad(_), .. })) {
                    return Err(CertificateError::InvalidPurpose.into());
                }
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::Tls12NotOfferedOrEnabled.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &PROVIDER.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}
