//! The operations of `blockctl proxmox`, which act on all nodes of a Proxmox VE cluster.
//!
//! They run as root on one node, and reach the others through the SSH keys that Proxmox has already distributed. Start
//! reading at [`nodes`].
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod adopt;
pub mod doctor;
pub mod firewall;
mod membership;
mod network;
pub mod nodes;
mod queues;
pub mod setup;

/// The result of an operation.
pub type Result<T, E = errors::Failure> = std::result::Result<T, E>;
