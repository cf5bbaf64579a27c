//! Client library for blockd: administer a cluster, and read and write its volumes.
//!
//! A cluster has two interfaces, and this crate has a client for each:
//!
//! - The **control plane** is the gRPC API of the metadata daemon, metad. It manages volumes, snapshots,
//!   nodes and drives. [`control::Control`] is an async client for Tokio that finds the metad leader and
//!   retries across leader changes. The request and response messages are in [`v1`]. [`discovery`] finds
//!   the cluster and the credential as `blockctl` does.
//! - The **data plane** is NBD. Every node exports every volume, and every snapshot as `VOLUME@SNAPSHOT`.
//!   [`nbd_client::Client`] is a blocking client, and [`uri::Uri`] names an export. Any other NBD client,
//!   such as QEMU or libnbd, works as well.
//!
//! [`memory_server`] serves an in-memory disk over NBD, so that a program can be tested without a cluster.
//!
//! # Example
//!
//! This program creates a volume, writes and reads a block, and takes a snapshot:
//!
//! ```no_run
#![doc = include_str!("../examples/quick_start.rs")]
//! ```
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod control;
pub mod discovery;
pub mod memory_server;
pub mod nbd_client;
mod nbd_tls;
pub mod selector;
mod survey;
pub mod uri;

pub use api::v1;
