//! Trusts the certificates of a CA file, the system's authorities, or both.
//!
//! `openssl req -x509` marks a self-signed certificate as an authority, and rustls refuses an authority's certificate
//! from a server. Like curl, this module accepts it if the file contains exactly that certificate. Its name and its
//! dates must still be right, and the server must still prove that it has the private key.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use std::sync::Arc;

/// Decides whether a server's certificate is valid.
#[derive(Debug)]
pub struct Trust {
    given: Vec<CertificateDer<'static>>,
    authorities: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Trust {
    /// Trusts no server.
    #[must_use]
    pub fn none() -> Self {
        let algorithms = default_provider().signature_verification_algorithms;
        Self { given: Vec::new(), authorities: RootCertStore::empty(), algorithms }
    }

    /// Trusts the system's authorities.
    #[must_use]
    pub fn system() -> Self {
        let mut trust = Self::none();
        trust.authorities.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        trust
    }

    /// Also trusts the certificates in `pem`, each as an authority and as a server's own.
    ///
    /// # Errors
    /// Fails with a clause that describes the defect of `pem`.
    pub fn with_pem(mut self, pem: &str) -> Result<Self, String> {
        let given: Result<Vec<CertificateDer<'static>>, _> =
            CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        let given = given.unwrap_or_default();
        if given.is_empty() {
            return Err("the CA file contains no certificate in PEM format".into());
        }
        for certificate in given {
            self.authorities
                .add(certificate.clone())
                .map_err(|error| format!("the CA file contains an unusable certificate: {error}"))?;
            self.given.push(certificate);
        }
        Ok(self)
    }

    /// Verifies the chain that `host` has presented, in DER encoding, for a library that accepts no [`ClientConfig`].
    /// The library must have verified the signature of the handshake.
    ///
    /// # Errors
    /// Fails unless the first certificate is trusted for `host`.
    pub fn verify(&self, host: &str, chain: Vec<Vec<u8>>) -> Result<(), Error> {
        let chain = Vec::from_iter(chain.into_iter().map(CertificateDer::from));
        let (first, rest) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        self.verify_server_cert(first, rest, &server_name(host)?, &[], UnixTime::now()).map(drop)
    }

    /// Returns the configuration of a client that verifies servers in this way.
    #[must_use]
    pub fn into_config(self) -> ClientConfig {
        ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()
            .expect("the default provider supports the default versions")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self))
            .with_no_client_auth()
    }
}

/// Converts the host of a URL, in which an IPv6 address has brackets.
pub(crate) fn server_name(host: &str) -> Result<ServerName<'static>, Error> {
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(|_| Error::UnsupportedNameType)
}

fn check_name_and_dates(
    certificate: &CertificateDer<'_>,
    name: &ServerName<'_>,
    now: UnixTime,
) -> Result<(), Error> {
    let (_, parsed) =
        x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let now = now.as_secs().cast_signed();
    if now < parsed.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet.into());
    }
    if now > parsed.validity().not_after.timestamp() {
        return Err(CertificateError::Expired.into());
    }
    // RFC 2818 falls back to the common name, which is all that many appliances put into their certificates.
    let has_common_name = parsed
        .subject()
        .iter_common_name()
        .any(|own| own.as_str().is_ok_and(|own| own.eq_ignore_ascii_case(&name.to_str())));
    if has_common_name && matches!(parsed.subject_alternative_name(), Ok(None)) {
        return Ok(());
    }
    verify_server_name(&ParsedCertificate::try_from(certificate)?, name)
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.given.iter().any(|given| given[..] == certificate[..]) {
            check_name_and_dates(certificate, name, now)?;
        } else {
            let parsed = ParsedCertificate::try_from(certificate)?;
            let algorithms = self.algorithms.all;
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.authorities,
                intermediates,
                now,
                algorithms,
            )?;
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn self_signed() -> rcgen::Certificate {
        let mut params = rcgen::CertificateParams::new(["nas".to_owned()]).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(2030, 1, 1);
        params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap()
    }

    #[test]
    fn a_given_certificate_is_trusted_only_for_its_name_and_its_dates() {
        let given = self_signed();
        let trust = Trust::none().with_pem(&given.pem()).unwrap();
        let accepts = |certificate: &rcgen::Certificate, name: &str, year: u64| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * 86_400));
            trust
                .verify_server_cert(certificate.der(), &[], &ServerName::try_from(name).unwrap(), &[], now)
                .is_ok()
        };
        assert!(accepts(&given, "nas", 2027));
        assert!(!accepts(&given, "other", 2027));
        assert!(!accepts(&given, "nas", 2031));
        assert!(!accepts(&self_signed(), "nas", 2027));
    }

    #[test]
    fn a_certificate_of_a_given_authority_is_trusted_only_for_its_name() {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let trust = Trust::none().with_pem(&params.self_signed(&key).unwrap().pem()).unwrap();
        let server = rcgen::CertificateParams::new(["mail".to_owned()]).unwrap();
        let signed = server.signed_by(&rcgen::KeyPair::generate().unwrap(), &rcgen::Issuer::new(params, key));
        let chain = vec![signed.unwrap().der().to_vec()];
        trust.verify("mail", chain.clone()).unwrap();
        assert!(trust.verify("other", chain.clone()).is_err());
        assert!(Trust::none().verify("mail", chain).is_err());
    }
}
