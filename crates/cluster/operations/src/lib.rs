//! The records and rules with which the leader looks after a cluster's hosts. The crate performs no I/O.
//!
//! - A [`procedure`] takes the steps of a reboot, a shutdown, a fire drill or a drive's replacement in order.
//! - [`alerts`] records where alerts go, and which problems have been announced.
//! - [`Hardware`] identifies the disk behind a drive.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod alerts;
mod hardware;
pub mod procedure;

pub use hardware::Hardware;
