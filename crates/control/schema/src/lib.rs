//! The administrative API as data: its messages, its calls with their roles and HTTP routes, and its JSON.
//!
//! The files in `proto/blockd/` define and document all of that once. Start with `cluster.proto`, and with
//! `options.proto` for the annotations. This crate performs no I/O; the crate `grpc` has the gRPC clients and servers.
//!
//! | File | Caller and server | Purpose |
//! | --- | --- | --- |
//! | `cluster.proto` | Clients to metad | The metads, settings and events. Each feature has a file with its own service, such as `volumes.proto` |
//! | `monitor.proto` | HTTP clients to metad | The overview, the history and searches |
//! | `access.proto` | blockctl and daemons to metad | Creating or joining a cluster, and renewing certificates. Also the messages for users and logins |
//! | `admin.proto` | blockctl to blockd | Status, drives and shutdown of one node |
//! | `devices.proto` | blockctl and blockd-map to blockd | vhost-user-blk sockets and kernel block devices |
//! | `backup_daemons.proto` | blockd-backup to metad | Reading its work, and storing its progress |
//! | `files.proto` | Clients and blockd-files to metad | Reading single files from points, and relaying that work |
//! | `node.proto` | blockd to metad | Registration, measurements, and `proto::control` messages as opaque bytes |
//! | `raft.proto` | metad to metad | openraft's messages as opaque bytes |
//! | `error.proto` | all | Structured errors |
//!
//! The files in `proto/rows/` define the [`rows`] of the metadata that programs other than metad read. Rules that
//! several programs must agree on are here too, such as the [`roles`] and the [`properties`]. Those of backups and
//! tiers are in the crate `protection-rules`.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

// The generated code names types by the same paths in every crate.
extern crate self as schema;

pub mod access;
mod any;
pub mod audit;
pub mod backups;
pub mod calls;
pub mod catalog;
pub mod claim;
pub mod clock;
pub mod event;
pub mod guests;
mod health;
mod job;
pub mod json;
mod layout;
mod methods;
pub mod placement;
pub mod properties;
pub mod read_cache;
pub mod reflect;
pub mod refusal;
mod relative;
pub mod request;
pub mod roles;
mod schedules;
pub mod selector;
pub mod snapshots;
pub mod strict;
pub mod table;
pub mod telemetry;
mod tiers;
mod values;

pub use any::Any;
pub use methods::as_sentence;

/// Implements `Display` and `FromStr` for a generated enum, with the words that JSON uses.
macro_rules! words {
    ($name:ident) => {
        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(
                    crate::reflect::word(stringify!($name), self.as_str_name())
                        .as_deref()
                        .unwrap_or("unknown"),
                )
            }
        }

        impl std::str::FromStr for $name {
            type Err = String;

            fn from_str(word: &str) -> Result<$name, String> {
                let number = crate::layout::parse_word(concat!("blockd.v1.", stringify!($name)), word)?;
                Ok($name::try_from(number).unwrap_or_default())
            }
        }
    };
}

/// Implements `Debug` for a generated message that has a secret field.
macro_rules! redacted {
    ($name:ident) => {
        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                write!(f, "{}({})", stringify!($name), crate::request::without_secrets(self))
            }
        }
    };
}

/// Defines the marker of an administrative call.
macro_rules! method {
    ($name:ident, $request:ident, $response:ident) => {
        #[doc = concat!("The call `", stringify!($name), "`.")]
        #[derive(Clone, Copy, Debug)]
        pub struct $name;

        impl crate::calls::Method for $name {
            type Request = crate::v1::$request;
            type Response = crate::v1::$response;
            const NAME: &'static str = stringify!($name);
        }
    };
}

/// A [marker](calls::Method) for each administrative call.
pub mod rpc {
    include!("../generated/rpc.rs");
}

/// The generated messages and enums of the package `blockd.v1`.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::restriction, reason = "generated code")]
pub mod v1 {
    include!("../generated/blockd.v1.rs");
}

/// The generated messages and enums of the package `blockd.rows`.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::restriction, reason = "generated code")]
pub mod rows {
    include!("../generated/blockd.rows.rs");
}
