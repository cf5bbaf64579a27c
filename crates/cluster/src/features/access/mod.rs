//! The commands that change who has access to the cluster. [`schema::access`] has the state and its rules.
//!
//! The leader has no handlers for the calls about access. They need cryptography or must wait for other daemons, so
//! metad serves them and submits their commands.

mod commands;
mod grants;
#[cfg(test)]
mod tests;

pub use commands::{access, found, may_rejoin, web};
pub(crate) use commands::{attribute_events, dispatch_access, revoke_project_members};
pub use grants::{access_list, grants_for};
pub(crate) use grants::{forget_grants, grant_to_creator};
pub use schema::access::*;

use crate::core::hooks::{Fact, Hooks};
use crate::registry::{Feature, Registry};
use crate::state::MetaState;

/// The key ID on record for a revoked node. Finding a key with this digest is infeasible.
const REVOKED_KEY: u128 = u128::MAX;

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        registry.hooks(&Reactions);
    }
}

struct Reactions;

impl Hooks for Reactions {
    fn on(&self, state: &mut MetaState, fact: Fact) {
        if let Fact::NodeRemoved(node) = fact {
            commands::revoke_node(state, node);
        }
    }
}
