//! Private keys, and the authority that issues certificates.

use crate::pki::{Certificate, Error, Fingerprint, Identity, Subject, invalid};
use proto::ClusterId;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PublicKeyData, SanType, SubjectPublicKeyInfo,
};
use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

/// An ECDSA P-256 private key, which every supported version of GnuTLS and OpenSSL accepts.
#[derive(Clone)]
pub struct Key(pub(crate) Arc<KeyPair>);

impl Key {
    /// Generates a key.
    ///
    /// # Errors
    /// Fails if the system has no source of randomness.
    pub fn generate() -> Result<Key, Error> {
        Ok(Key(Arc::new(KeyPair::generate()?)))
    }

    /// Parses a key in PKCS #8 DER encoding.
    ///
    /// # Errors
    /// Fails if the encoding is invalid.
    pub fn from_der(der: &[u8]) -> Result<Key, Error> {
        Ok(Key(Arc::new(KeyPair::try_from(der).map_err(invalid("private key"))?)))
    }

    /// Returns the PKCS #8 DER encoding, which is secret.
    pub fn der(&self) -> &[u8] {
        self.0.serialized_der()
    }

    /// Returns the PKCS #8 PEM encoding, which is secret.
    pub fn pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// Returns the public half, as a `SubjectPublicKeyInfo` in DER encoding.
    pub fn public_key(&self) -> Vec<u8> {
        self.0.subject_public_key_info()
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", Fingerprint::of(&self.public_key()))
    }
}

/// A cluster's certificate authority.
#[derive(Clone, Debug)]
pub struct Authority {
    /// The signing key.
    pub key: Key,
    /// The self-signed certificate that members trust. It does not expire, but it can be rotated.
    pub certificate: Certificate,
}

impl Authority {
    /// Creates an authority with a new key.
    ///
    /// # Errors
    /// Fails if the system has no source of randomness.
    pub fn create(cluster: ClusterId) -> Result<Authority, Error> {
        let key = Key::generate()?;
        // Two authorities are trusted during a rotation, and clients find the issuer by its name.
        let serial = Fingerprint::of(&key.public_key()).to_string();
        let mut params = params_for(&format!("blockd {:032x} CA {}", cluster.0, &serial[..8]));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = Certificate::from_der(params.self_signed(&*key.0)?.der())?;
        Ok(Authority { key, certificate })
    }

    /// Issues a certificate for `public_key`, a `SubjectPublicKeyInfo` in DER encoding.
    ///
    /// `hosts` are the holder's host names and IP addresses, without ports. Only NBD and HTTPS clients check them.
    ///
    /// # Errors
    /// Fails if the public key is invalid, or if a name is not ASCII.
    pub fn issue(
        &self,
        identity: &Identity,
        public_key: &[u8],
        hosts: &[String],
        expires: SystemTime,
    ) -> Result<Certificate, Error> {
        let public_key = SubjectPublicKeyInfo::from_der(public_key).map_err(invalid("public key"))?;
        let mut params = params_for(&identity.subject.to_string());
        params.subject_alt_names = CertificateParams::new(hosts)?.subject_alt_names;
        params.subject_alt_names.push(SanType::URI(identity.to_string().try_into()?));
        params.not_after = time::OffsetDateTime::from(expires);
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !matches!(identity.subject, Subject::User(_)) {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let issuer = Issuer::from_ca_cert_der(&self.certificate.der, &*self.key.0)?;
        Certificate::from_der(params.signed_by(&public_key, &issuer)?.der())
    }
}

/// Returns parameters that are valid from 1975 to 4096. The early start suits a host whose clock was reset.
fn params_for(common_name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}
