//! The cluster's certificate authority, identities, join tokens and TLS configuration.
//!
//! Each cluster has its own [`Authority`]. A daemon creates a [`Key`] and sends the public half to metad, which
//! returns a [`Certificate`] that names the daemon's [`Identity`]. The key, the certificate and the trusted
//! authorities form a [`Credential`], and [`Tls`] turns that into rustls configurations.
//!
//! Peers are authenticated by identity and not by host name, because addresses change. A completed handshake
//! proves only that the peer belongs to the cluster. The caller must check the identity that [`peer`] returns.

mod authority;
mod certificate;
mod credential;
mod expired;
mod identity;
#[cfg(test)]
mod tests;
mod tls;
mod token;

pub use authority::{Authority, Key};
pub use certificate::{Certificate, Fingerprint, key_id};
pub use credential::Credential;
pub use identity::{Identity, Subject};
pub use rustls;
pub use tls::{Tls, peer, pinned_client, server_name, web_server_from_pem};
pub use token::{Secret, Token, api_token_hash, generate_api_token};

/// The reason why a key, certificate, credential or token cannot be created or used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The input is not what it claims to be.
    #[error("invalid {what}: {detail}")]
    Invalid {
        /// The kind of input, such as "certificate".
        what: &'static str,
        /// The problem.
        detail: String,
    },
    /// A key or certificate could not be generated.
    #[error("cannot create a key or certificate: {0}")]
    Generate(#[from] rcgen::Error),
    /// A credential file could not be read or written.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: std::path::PathBuf,
        /// The cause.
        source: std::io::Error,
    },
}

/// Returns a function that wraps a parser's error in [`Error::Invalid`].
fn invalid<E: std::fmt::Display>(what: &'static str) -> impl Fn(E) -> Error {
    move |error| Error::Invalid { what, detail: error.to_string() }
}
