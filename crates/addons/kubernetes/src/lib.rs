//! The Container Storage Interface (CSI) driver, which provides blockd volumes to Kubernetes.
//!
//! One program has two roles. The *controller* turns calls into requests to metad. The *node plugin* runs on every host,
//! asks the host's mapping service for block devices, and formats and mounts them. For a ReadWriteMany claim with a file
//! system, the controller creates a *share*, and the node plugin mounts it over NFS. No data passes through either.
//!
//! The driver keeps no state. Each call compares its request with what metad, the mapping service and the mount table
//! report, and does what is missing. It can therefore be repeated after the driver was killed at any point. See
//! `docs/design/kubernetes.md#the-driver`.
//!
//! | module | purpose |
//! | --- | --- |
//! | `server`, `identity` | the command line, the sockets and the health checks |
//! | `calls` | runs one call per object at a time, and counts calls |
//! | `controller` | the Controller, GroupController and SnapshotMetadata services |
//! | `node` | the Node service |
//! | `failover` | moves the pods of dead nodes, through the Kubernetes API |
//! | `names`, `access`, `credential` | identifiers, access modes and the mounted Secret, which both roles need |
#![deny(unsafe_code)]
#![warn(missing_docs)]

mod access;
mod calls;
mod condition;
mod controller;
mod credential;
mod failover;
mod identity;
mod names;
mod node;
mod server;

pub use server::{Arguments, run};

/// The messages, servers and clients generated from `csi.proto`.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::restriction, reason = "generated code")]
pub mod v1 {
    include!("../generated/csi.v1.rs");
}

/// The result of a call, or of a step whose error is the call's.
type Result<T, E = tonic::Status> = std::result::Result<T, E>;

/// Converts a size or a count to the signed type that CSI uses.
fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// Returns the value of a mandatory string field.
fn required<'a>(field: &str, value: &'a str) -> Result<&'a str> {
    if value.is_empty() { Err(missing(field)) } else { Ok(value) }
}

fn missing(field: &str) -> tonic::Status {
    tonic::Status::invalid_argument(format!("the request lacks the field {field}"))
}
