//! Moves data out of a cluster and into one, as snapshot streams or as disk images.
//!
//! A transfer looks up snapshots in metad and moves their data through one node's NBD socket. It finds changed
//! ranges with the NBD metadata context `blockd:changed:SNAPSHOT`. [`stream`] implements the stream format.
//!
//! The NBD client blocks, so this crate is synchronous and runs each control-plane request to completion.
//!
//! NBD opens a snapshot by name, and a name can be deleted and reused at any time. Each transfer therefore
//! checks the snapshots' IDs again after it has connected.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod cluster;
mod compare;
mod hold;
mod image;
mod image_chain;
mod image_export;
mod image_formats;
mod image_import;
mod input;
pub mod interrupt;
mod omissions;
mod ranges;
mod raw_disk;
mod reservation;
mod sandbox;
mod staging;
pub mod stream;
mod stream_export;
mod stream_import;
mod truncation;

pub use cluster::{Cluster, Observer};
pub use compare::diff;
pub use image::Copied;
pub use image_export::ImageExport;
pub use image_formats::Format;
pub use image_import::{ImageImport, Located};
pub use input::ValidatedStream;
pub use ranges::Ranges;
pub use stream_export::{check_creatable, directory_of, export};
pub use stream_import::import;

/// The result of an operation.
pub type Result<T, E = errors::Failure> = std::result::Result<T, E>;
