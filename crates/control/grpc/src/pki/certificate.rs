//! Parsed X.509 certificates and their fingerprints.

use crate::pki::{Error, Identity, invalid};
use aws_lc_rs::digest::{SHA256, digest};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};
use x509_parser::extensions::GeneralName;

/// A SHA-256 digest. It is displayed as 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Fingerprint(pub [u8; 32]);

impl Fingerprint {
    /// Hashes `bytes`.
    pub fn of(bytes: &[u8]) -> Fingerprint {
        Fingerprint(digest(&SHA256, bytes).as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// A well-formed certificate. Parsing does not verify its signature.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Certificate {
    pub(crate) der: CertificateDer<'static>,
    identity: Option<Identity>,
    public_key: Vec<u8>,
    expires: SystemTime,
    hosts: BTreeSet<String>,
    /// The encoded names of the holder and of the issuer.
    names: (Vec<u8>, Vec<u8>),
}

impl Certificate {
    /// Parses the first certificate of a chain in PEM encoding.
    ///
    /// # Errors
    /// Fails if there is none, or if its encoding is invalid.
    pub fn from_pem(chain: &[u8]) -> Result<Certificate, Error> {
        Certificate::from_der(&CertificateDer::from_pem_slice(chain).map_err(invalid("certificate"))?)
    }

    /// Parses a certificate in DER encoding.
    ///
    /// # Errors
    /// Fails if the encoding is invalid.
    pub fn from_der(der: &[u8]) -> Result<Certificate, Error> {
        let (_, parsed) = x509_parser::parse_x509_certificate(der).map_err(invalid("certificate"))?;
        let names = parsed.subject_alternative_name().map_err(invalid("certificate"))?;
        let identity =
            names.iter().flat_map(|names| &names.value.general_names).find_map(|name| match name {
                GeneralName::URI(uri) => uri.parse().ok(),
                _ => None,
            });
        let hosts = names.iter().flat_map(|names| &names.value.general_names).filter_map(host).collect();
        let seconds = u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or(0);
        Ok(Certificate {
            der: der.to_vec().into(),
            identity,
            public_key: parsed.public_key().raw.to_vec(),
            expires: SystemTime::UNIX_EPOCH + Duration::from_secs(seconds),
            hosts,
            names: (parsed.subject().as_raw().to_vec(), parsed.issuer().as_raw().to_vec()),
        })
    }

    /// Returns the DER encoding.
    pub fn der(&self) -> &[u8] {
        &self.der
    }

    /// Returns the PEM encoding.
    pub fn pem(&self) -> String {
        let unix = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
        pem::encode_config(&pem::Pem::new("CERTIFICATE", self.der()), unix)
    }

    /// Returns the holder, or `None` for the certificate of an authority.
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// Returns the holder's public key, as a `SubjectPublicKeyInfo` in DER encoding.
    pub fn public_key(&self) -> &[u8] {
        &self.public_key
    }

    /// Returns the digest of the public key that metad keeps on record for the holder. It is never 0.
    pub fn key_id(&self) -> u128 {
        key_id(&self.public_key)
    }

    /// Returns the holder's host names and IP addresses.
    pub fn hosts(&self) -> &BTreeSet<String> {
        &self.hosts
    }

    /// Returns whether the certificate names `authority` as its issuer. This does not verify the signature.
    pub fn names_issuer(&self, authority: &Certificate) -> bool {
        self.names.1 == authority.names.0
    }

    /// Returns the end of the validity period.
    pub fn expires(&self) -> SystemTime {
        self.expires
    }

    /// Returns the same as [`Certificate::expires`], in Unix milliseconds.
    pub fn expires_ms(&self) -> u64 {
        self.expires
            .duration_since(SystemTime::UNIX_EPOCH)
            .map_or(0, |since| since.as_secs().saturating_mul(1000))
    }

    /// Returns the digest of the whole certificate, as `openssl x509 -fingerprint -sha256` computes it.
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.der)
    }
}

/// Returns the [key ID](Certificate::key_id) of a `SubjectPublicKeyInfo` in DER encoding.
pub fn key_id(public_key: &[u8]) -> u128 {
    Fingerprint::of(public_key).0[..16].iter().fold(0, |id, byte| id << 8 | u128::from(*byte)).max(1)
}

fn host(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(name.into()),
        GeneralName::IPAddress(bytes) => {
            let ip = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            Some(ip.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()?.to_string())
        }
        _ => None,
    }
}
