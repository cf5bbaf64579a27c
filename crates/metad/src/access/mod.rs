//! Authentication and authorization. `docs/guides/security.md` describes the result.
//!
//! 1. [`port`] accepts TCP connections, performs the TLS handshake, and limits unknown clients.
//! 2. [`gate`] checks each request against the [`roster`], so a revocation also affects open connections.
//! 3. [`upstream`] is this metad as a client of the leader: it forwards local requests and renews the certificate.

pub mod gate;
pub mod port;
pub mod roster;
pub mod upstream;

use errors::{ErrorCode, Failure};
use tonic::Status;

/// Builds a refusal from its error code, and its message, cause and remedy.
pub fn refuse(code: ErrorCode, [message, cause, fix]: [&str; 3]) -> Status {
    grpc::error::refusal(Failure::new(code, message).cause(cause).fix(fix))
}
