//! The commands of the Raft log, their responses, and the events and audit records that they leave.
//!
//! Applying a [`command::Command`] yields an [`answer::Response`], which may be a [`schema::refusal::AdminRefusal`]. The
//! messages exchanged with nodes are defined in [`proto::control`].

pub mod answer;
pub mod audit;
pub mod command;
pub(crate) mod dedup;
pub mod event;
pub(crate) mod log_allowances;
pub mod op;
pub mod validate;

use crate::registry::Registry;
use crate::stored::{AuditAppend, EventLog};

pub(super) fn register(registry: &mut Registry<()>) {
    registry.command::<AuditAppend>();
    registry.command::<EventLog>();
}

/// Sums byte counts with saturation, because values reported by nodes must not cause an overflow.
pub fn total(bytes: impl Iterator<Item = u64>) -> u64 {
    bytes.fold(0, u64::saturating_add)
}
