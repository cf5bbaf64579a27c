//! The wrapped data keys of encrypted volumes, and which branch uses which key.
//!
//! The state never holds an unwrapped key: metad's I/O layer wraps a key before it proposes it, and unwraps it for a
//! node. See `docs/decisions/0040-encryption.md`.
//!
//! # Invariants
//!
//! - A branch is encrypted from its creation or never, and its key never changes.
//! - A fork of an encrypted branch is encrypted. A rollback keeps the volume's key, and a clone gets a new one.
//! - A key is destroyed together with the last branch that uses it.
//! - A branch's key may be missing after a recovery from the drives, until an administrator imports it.

mod commands;
#[cfg(test)]
mod tests;

pub(crate) use commands::{bind_key, dispatch_keys, log_key_destroyed, store_key};
pub use commands::{
    inherits_plaintext, key_of, key_of_volume, key_views, keys_to_read, missing_keys_check, needing,
    wrapped_keys,
};
pub use schema::event::KeyEvent;
pub use schema::refusal::KeyRefusal;

use crate::core::hooks::{Fact, Hooks};
use crate::registry::{Feature, Registry};
use crate::state::MetaState;
use proto::BranchId;
use proto::keys::{BranchKeys, DataKeyId, WrappedKey};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The keys' part of the replicated state.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Keys {
    pub(crate) wrapped: BTreeMap<DataKeyId, WrappedKey>,
    branches: BranchKeys,
    /// The inverse of `branches`.
    users: BTreeSet<(DataKeyId, BranchId)>,
}

impl Keys {
    pub(crate) fn branches(&self) -> &BranchKeys {
        &self.branches
    }

    pub(crate) fn bind(&mut self, branch: BranchId, key: DataKeyId) {
        self.branches.insert(branch, key);
        self.users.insert((key, branch));
    }

    fn users(&self, key: DataKeyId) -> impl Iterator<Item = BranchId> + '_ {
        self.users.range((key, BranchId(0))..=(key, BranchId(u64::MAX))).map(|(_, branch)| *branch)
    }
}

/// A change of the stored keys. The proposer has checked that each wrapped key can be unwrapped.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum KeyOp {
    /// Replaces the wrapped form of existing keys. It ignores keys that have been destroyed meanwhile.
    Rewrap(Vec<WrappedKey>),
    /// Adds keys, or replaces their wrapped form.
    Import(Vec<WrappedKey>),
    /// Destroys a key that nothing uses.
    Erase(DataKeyId),
}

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
        if let Fact::BranchRemoved(branch) = fact {
            commands::release_key(state, branch);
        }
    }
}
