//! Client library for blockd: administer a cluster, and read and write its volumes.
//!
//! A cluster has two interfaces, and this crate has a client for each:
//!
//! - The **control plane** is the gRPC API of the metadata daemon, metad. It manages volumes, snapshots,
//!   nodes and drives. Start with [`Cluster`], an async client for Tokio with methods for volumes, snapshots,
//!   projects, classes, backups, tiers and the read cache.
//!   Below it, [`control::Control`] sends any request of [`v1`] to the metad leader, and
//!   [`discovery`] finds the cluster and the credential as `blockctl` does.
//! - The **data plane** is NBD. Every node exports every volume, and every snapshot as `VOLUME@SNAPSHOT`.
//!   [`nbd_client::Client`] is a blocking client, and [`uri::Uri`] names an export. Any other NBD client,
//!   such as QEMU or libnbd, works as well.
//!
//! [`memory_server`] serves an in-memory disk over NBD, so that a program can be tested without a cluster.
//!
//! # Example
//!
//! This program creates a volume, writes a block, takes a snapshot and restores it:
//!
//! ```no_run
#![doc = include_str!("../examples/quick_start.rs")]
//! ```
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod backup_rows;
mod cluster;
pub mod control;
pub mod discovery;
mod failure;
pub mod follow;
mod known_metads;
pub mod memory_server;
pub mod metadata_backup;
pub mod nbd_client;
mod nbd_tls;
mod requests;
pub mod space;
mod survey;
pub mod uri;

pub use cluster::{
    Class, Cluster, Destination, Error, FailureDomain, JobId, Project, Result, Volume, VolumeMetrics, Watch,
};
pub use grpc::v1;
pub use protection_rules::backups;
pub use requests::READY_TIMEOUT;
pub use schema::rows;
pub use schema::selector;

/// The bytes in a megabyte, the usual unit of throughput.
pub const MB: u64 = 1_000_000;
/// The bytes in a mebibyte.
pub const MIB: u64 = 1 << 20;
/// The bytes in a gibibyte.
pub const GIB: u64 = 1 << 30;
/// The bytes in a tebibyte.
pub const TIB: u64 = 1 << 40;
