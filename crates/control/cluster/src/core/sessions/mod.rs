//! Sessions and fencing: which node may write a volume, and which replicas are in-sync.
//!
//! `session.rs` has the rules on which consistency depends.

pub(crate) mod holds;
pub mod in_use;
mod limits;
mod migration;
mod requests;
mod session;
pub(crate) mod status;
#[cfg(test)]
mod tests;
pub(crate) mod watch;

use crate::registry::Registry;
use crate::stored::{
    Attach, Clients, Created, Detach, HandOver, LossAcceptanceExpired, Migrate, Propose, Release,
    UnflushedLost,
};

pub(super) fn register(registry: &mut Registry<()>) {
    registry.command::<Attach>();
    registry.command::<Detach>();
    registry.command::<Release>();
    registry.command::<Propose>();
    registry.command::<Created>();
    registry.command::<UnflushedLost>();
    registry.command::<LossAcceptanceExpired>();
    registry.command::<Clients>();
    registry.command::<Migrate>();
    registry.command::<HandOver>();
}
