//! Sessions and fencing: which node may write a volume, and which replicas are in-sync.
//!
//! `session.rs` has the rules on which consistency depends.

mod held;
mod holds;
pub mod in_use;
mod limits;
mod migration;
mod requests;
mod session;
pub(crate) mod status;
#[cfg(test)]
mod tests;
pub(crate) mod watch;
