//! Everything that one party needs for mutual TLS, and the file that stores it.

use crate::pki::{Certificate, Error, Identity, Key, invalid};
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

/// A private key, its certificate, and the authorities to trust.
#[derive(Clone, Debug)]
pub struct Credential {
    key: Key,
    certificate: Certificate,
    identity: Identity,
    authorities: Vec<Certificate>,
}

impl Credential {
    /// Combines the parts. There are two `authorities` during a rotation, and otherwise one.
    ///
    /// # Errors
    /// Fails if the certificate is for another key or has no identity, or if there is no authority.
    pub fn new(
        key: Key,
        certificate: Certificate,
        authorities: Vec<Certificate>,
    ) -> Result<Credential, Error> {
        let refuse = invalid("credential");
        let identity = certificate.identity().ok_or_else(|| refuse("the certificate is not from blockd"))?;
        if certificate.public_key() != key.public_key() {
            return Err(refuse("the certificate belongs to another key"));
        }
        if authorities.is_empty() {
            return Err(refuse("the certificate of the cluster's authority is missing"));
        }
        Ok(Credential { key, identity: identity.clone(), certificate, authorities })
    }

    /// Returns the private key.
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// Returns the holder's certificate.
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Returns the holder.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the certificates of the trusted authorities.
    pub fn authorities(&self) -> &[Certificate] {
        &self.authorities
    }

    /// Encodes the key, the certificate and the authorities as PEM sections, in that order.
    pub fn pem(&self) -> String {
        let certificates = std::iter::once(&self.certificate).chain(&self.authorities);
        certificates.fold(self.key.pem(), |text, certificate| text + &certificate.pem())
    }

    /// Parses the output of [`Credential::pem`].
    ///
    /// # Errors
    /// Fails if a section is missing or invalid, or as [`Credential::new`] does.
    pub fn from_pem(text: &str) -> Result<Credential, Error> {
        let sections = pem::parse_many(text).map_err(invalid("credential"))?;
        let [key, certificate, authorities @ ..] = &sections[..] else {
            return Err(invalid("credential")("expected a private key followed by certificates"));
        };
        let parse = |section: &pem::Pem| Certificate::from_der(section.contents());
        let authorities = authorities.iter().map(parse).collect::<Result<_, _>>()?;
        Credential::new(Key::from_der(key.contents())?, parse(certificate)?, authorities)
    }

    /// Reads the file at `path`, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails on any other I/O error, or if the contents are invalid.
    pub fn load(path: &Path) -> Result<Option<Credential>, Error> {
        let failed = |source| Error::File { path: path.into(), source };
        match std::fs::read_to_string(path) {
            Ok(text) => Credential::from_pem(&text).map(Some).map_err(|e| failed(io::Error::other(e))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed(error)),
        }
    }

    /// Atomically and durably replaces the file at `path`. Only its owner can read it.
    ///
    /// # Errors
    /// Fails on an I/O error. The file then has either its old or its new contents.
    pub fn save(&self, path: &Path) -> Result<(), Error> {
        save_private(path, &self.pem())
    }

    /// Combines three PEM texts, as QEMU and libnbd keep them in separate files.
    ///
    /// # Errors
    /// Fails as [`Credential::from_pem`] does.
    pub fn from_parts(key: &str, certificate: &str, authorities: &str) -> Result<Credential, Error> {
        Credential::from_pem(&[key, certificate, authorities].join("\n"))
    }
}

impl Key {
    /// Reads the key in the file at `path`. If there is none, generates one and stores it durably.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the contents are invalid.
    pub fn load_or_create(path: &Path) -> Result<Key, Error> {
        match std::fs::read(path) {
            Ok(text) => Key::from_der(pem::parse(text).map_err(invalid("private key"))?.contents()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let key = Key::generate()?;
                save_private(path, &key.pem()).map(|()| key)
            }
            Err(source) => Err(Error::File { path: path.into(), source }),
        }
    }
}

fn save_private(path: &Path, text: &str) -> Result<(), Error> {
    let write = || {
        let absolute = std::path::absolute(path)?;
        let dir = absolute.parent().unwrap_or(Path::new("/"));
        // Only its owner can read a temporary file.
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        File::open(dir)?.sync_all()
    };
    write().map_err(|source| Error::File { path: path.into(), source })
}
