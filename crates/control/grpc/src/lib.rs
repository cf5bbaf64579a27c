//! The gRPC clients and servers of the control plane. The crate [`schema`] defines their calls and messages.
//!
//! [`tls`] and [`unix`] connect to metad, [`enroll`] obtains a certificate, and [`listener`] protects a server from hostile
//! connections. [`https`] and [`tokens`] are the server and the authentication of the dashboard and the metrics pages.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod allowances;
mod coalesce;
pub mod codec;
pub mod dry_run;
pub mod enroll;
pub mod error;
pub mod https;
pub mod listener;
pub mod loopback;
pub mod pki;
pub mod tls;
pub mod tokens;
pub mod unary;
pub mod unix;

pub use schema::{audit, telemetry};

/// Generated messages, clients and servers of the `blockd.v1` package.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::restriction, reason = "generated code")]
pub mod v1 {
    pub use schema::v1::*;
    include!("../generated/blockd.v1.rs");
}

/// Maximum size of a control-plane message, in bytes.
///
/// The largest message is the response to an attach, which lists every chunk of a volume: up to a million
/// chunks (16 TiB in 16 MiB chunks), each with up to 6 members of about 17 bytes.
pub const MESSAGE_MAX: usize = 256 << 20;

/// The bytes that a client lets a server send ahead on one HTTP/2 connection. The window of each stream, 2 MiB, bounds the
/// memory. With the default of 5 MiB, three downloads with slow readers would stall all other calls on their connection.
const CONNECTION_WINDOW: u32 = 1 << 30;

/// Returns how many of this many metads are voters. Four would tolerate no more failures than three.
#[must_use]
pub fn voters_for(metads: usize) -> usize {
    if metads >= 5 { 5 } else { metads.min(3) }
}
