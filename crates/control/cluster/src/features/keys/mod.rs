//! The wrapped data keys of encrypted volumes, and which branch uses which key.
//!
//! This feature builds on no other.
//!
//! The state never holds an unwrapped key: metad's I/O layer wraps a key before it proposes it, and unwraps it for a
//! node. See `docs/design/security.md#encryption`.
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

pub(crate) use commands::{bind_key, log_key_destroyed, store_key};
pub use commands::{
    inherits_plaintext, key_of, key_of_volume, key_views, keys_to_read, missing_keys_check, needing,
    wrapped_keys,
};

use crate::core::hooks::{Fact, Hooks};
use crate::registry::{Feature, Registry};
use crate::state::MetaState;
use crate::stored::{KeyErase, KeysImport, KeysRewrap};
use proto::BranchId;
use proto::keys::{DataKeyId, WrappedKey};
use schema::table::Table;
use std::collections::BTreeSet;

schema::tables! {
    /// This feature's part of the replicated state.
    pub(crate) struct Tables in "keys" {
        wrapped: Table<DataKeyId, WrappedKey>,
        /// The key of each encrypted branch.
        branches: Table<BranchId, DataKeyId>,
    } and {
        /// The inverse of `branches`.
        users: BTreeSet<(DataKeyId, BranchId)>,
    }
}

impl Tables {
    fn bind(&mut self, branch: BranchId, key: DataKeyId) {
        self.branches.insert(branch, key);
        self.users.insert((key, branch));
    }

    fn users(&self, key: DataKeyId) -> impl Iterator<Item = BranchId> + '_ {
        self.users.range((key, BranchId(0))..=(key, BranchId(u64::MAX))).map(|(_, branch)| *branch)
    }
}

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        registry.command::<KeysRewrap>();
        registry.command::<KeysImport>();
        registry.command::<KeyErase>();
        registry.hooks(&Reactions);
    }
}

struct Reactions;

impl Hooks for Reactions {
    fn verify(&self, state: &MetaState) -> Result<(), &'static str> {
        let all_exist =
            state.features.keys.branches.keys().all(|branch| state.branches().contains_key(branch));
        if all_exist { Ok(()) } else { Err("an unknown branch has a data key") }
    }

    fn on(&self, state: &mut MetaState, fact: Fact) {
        match fact {
            Fact::Loaded => {
                let keys = &mut state.features.keys;
                keys.users = keys.branches.iter().map(|(branch, key)| (*key, *branch)).collect();
            }
            Fact::BranchRemoved(branch) => commands::release_key(state, branch),
            _ => {}
        }
    }
}
