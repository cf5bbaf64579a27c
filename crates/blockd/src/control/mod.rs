//! The control plane of a node.
//!
//! One thread ([`thread`]) runs the metad client, the admin API and the metrics page, so none of them can
//! delay guest I/O. The shards send it `ToControl` messages over a channel, and it sends `ToShard`
//! messages to their mailboxes. Neither side touches the other's state. metad and operators see one node, so this thread
//! combines the shards' heartbeats and status.

pub mod admin;
mod adoption;
pub(crate) mod cache;
mod change_bases;
mod devices;
pub mod enrollment;
pub(crate) mod growth;
pub(crate) mod health;
mod mappings;
pub mod member;
pub mod metad_client;
pub mod mount;
pub mod nbd_port;
pub mod pools;
mod refusal;
pub mod retry;
pub mod search;
pub mod sockets;
pub mod thread;
mod upkeep;
