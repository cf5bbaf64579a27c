//! The gRPC API of the control plane: code generated from `proto/blockd/*.proto`, and the shared error
//! format.
//!
//! Start with the `.proto` files, which document every call:
//!
//! | File | Caller and server | Purpose |
//! | --- | --- | --- |
//! | `cluster.proto` | blockctl to metad | Cluster, node, drive, volume and snapshot management |
//! | `catalog.proto` | blockctl to metad | The messages for projects, classes and properties |
//! | `provisioning.proto` | The CSI driver to metad | The messages that publish and retire volumes |
//! | `access.proto` | blockctl and daemons to metad | Creating or joining a cluster, and renewing certificates |
//! | `admin.proto` | blockctl to blockd | Status, drives and shutdown of one node |
//! | `devices.proto` | blockctl and blockd-map to blockd | vhost-user-blk sockets and kernel block devices |
//! | `node.proto` | blockd to metad | Registration, and `proto::control` messages as opaque bytes |
//! | `telemetry.proto` | blockd to metad | Measurements and examinations, see [`telemetry`] |
//! | `audit.proto` | blockctl and daemons to metad | The records of the audit log, see [`audit`](mod@crate::audit) |
//! | `raft.proto` | metad to metad | openraft's messages as opaque bytes |
//! | `error.proto` | all | Structured errors, see [`error`] |
//!
//! [`tls`] connects to metad, [`enroll`] obtains a certificate, and [`listener`] protects a server from hostile
//! connections. [`https`] and [`tokens`] are the server and the authentication of the dashboard and the metrics pages.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod audit;
pub mod dry_run;
pub mod enroll;
pub mod error;
pub mod https;
pub mod listener;
pub mod telemetry;
pub mod tls;
pub mod tokens;

/// Generated messages, clients and servers of the `blockd.v1` package.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::restriction, reason = "generated code")]
pub mod v1 {
    include!("../generated/blockd.v1.rs");
}

/// Maximum size of a control-plane message, in bytes.
///
/// The largest message is the response to an attach, which lists every chunk of a volume: up to a million
/// chunks (16 TiB in 16 MiB chunks), each with up to 6 members of about 17 bytes.
pub const MESSAGE_MAX: usize = 256 << 20;

/// Returns how many of this many metads are voters. Four would tolerate no more failures than three.
#[must_use]
pub fn voters_for(metads: usize) -> usize {
    if metads >= 5 { 5 } else { metads.min(3) }
}
