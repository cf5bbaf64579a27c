//! Authentication and authorization. `docs/guides/security.md` describes the result.
//!
//! 1. [`port`] accepts TCP connections, performs the TLS handshake, and limits unknown clients.
//! 2. [`gate`] checks each request against the [`roster`], so a revocation also affects open connections.
//! 3. [`issuer`] is the certificate authority, which runs on the leader.
//! 4. [`upstream`] is this metad as a client of the leader: it forwards local requests and renews the certificate.

pub mod gate;
pub mod issuer;
pub mod port;
pub mod roster;
pub mod upstream;

use api::v1::ErrorDetail;
use tonic::{Code, Status};

/// Builds a refusal from its error code, its exit code, and its message, cause and remedy.
pub fn refuse(code: u32, exit: u8, [message, cause, fix]: [&str; 3]) -> Status {
    let status =
        if exit == proto::exit::PERMISSION { Code::PermissionDenied } else { Code::FailedPrecondition };
    let (message, cause, fix) = (message.into(), cause.into(), fix.into());
    api::error::status(
        status,
        &ErrorDetail { code, message, cause, fix, leader: None, exit_code: exit.into() },
    )
}
