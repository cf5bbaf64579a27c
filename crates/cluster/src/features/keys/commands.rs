//! The handlers of [`KeyOp`], and the keys that each branch needs.

use crate::core::commands::answer::AdminResponse;
use crate::core::commands::dispatch::Decision;
use crate::core::tables::Key;
use crate::features::keys::KeyOp;
use crate::state::MetaState;
use errors::health_codes;
use proto::keys::{BranchKeys, DataKeyId, WrappedKey};
use proto::text::{abbreviate, count as counted};
use proto::{BranchId, VolumeId};
use schema::event::{EventKind, KeyEvent};
use schema::refusal::KeyRefusal;
use schema::v1::{self, Health, HealthCheck};
use std::collections::{BTreeMap, BTreeSet};

impl MetaState {
    /// Returns all stored keys.
    pub fn wrapped_keys(&self) -> &BTreeMap<DataKeyId, WrappedKey> {
        &self.keys.wrapped
    }

    /// Returns the key with which the branch's own blocks are encrypted.
    pub fn key_of(&self, branch: BranchId) -> Option<DataKeyId> {
        self.keys.branches.get(&branch).copied()
    }

    /// Returns the key with which the volume's new writes are encrypted.
    pub fn key_of_volume(&self, volume: VolumeId) -> Option<DataKeyId> {
        self.branches_of(volume).rev().find_map(|branch| self.key_of(branch))
    }

    /// Returns whether the volume is encrypted, and still reads blocks from an unencrypted parent.
    pub fn inherits_plaintext(&self, volume: VolumeId) -> bool {
        let branch =
            self.any_volume(volume).map(|row| row.branch).filter(|branch| self.key_of(*branch).is_some());
        branch.is_some_and(|branch| {
            self.levels_below(branch).iter().any(|level| self.key_of(level.branch).is_none())
        })
    }

    /// Returns the keys that reading the branch takes, or `None` if it takes none.
    pub fn keys_to_read(&self, branch: BranchId) -> Option<BranchKeys> {
        let own = self.key_of(branch)?;
        let parents = self.levels_below(branch).into_iter();
        let parents = parents.filter_map(|level| Some((level.branch, self.key_of(level.branch)?)));
        Some(parents.chain([(branch, own)]).collect())
    }

    /// Marks a new or recovered branch as encrypted with `key`, if that is set.
    pub(crate) fn bind_key(&mut self, branch: BranchId, key: Option<DataKeyId>) {
        if let Some(key) = key {
            self.keys.bind(branch, key);
            self.mark_dirty(Key::BranchKey(branch));
        }
    }

    pub(crate) fn store_key(&mut self, key: &WrappedKey) {
        self.keys.wrapped.insert(key.id, key.clone());
        self.mark_dirty(Key::DataKey(key.id));
    }

    /// Forgets the key of an erased branch, and destroys it unless another branch uses it.
    pub(crate) fn release_key(&mut self, branch: BranchId) {
        let Some(key) = self.keys.branches.remove(&branch) else { return };
        self.keys.users.remove(&(key, branch));
        self.mark_dirty(Key::BranchKey(branch));
        if self.keys.users(key).chain(self.found_users(key)).next().is_none() {
            self.keys.wrapped.remove(&key);
            self.mark_dirty(Key::DataKey(key));
        }
    }

    /// Logs the destruction of `key`, which the erased volume `name` has used, unless something still needs it.
    pub(crate) fn log_key_destroyed(&mut self, at: u64, key: Option<DataKeyId>, name: &str) {
        if let Some(key) = key.filter(|key| !self.keys.wrapped.contains_key(key)) {
            self.log_event(at, EventKind::Keys(KeyEvent::Destroyed { key, volume: Some(name.into()) }));
        }
    }

    /// Returns the branches with this key that drives have reported after a restore, and that are not adopted yet.
    fn found_users(&self, key: DataKeyId) -> impl Iterator<Item = BranchId> + '_ {
        let using = self.found.iter().filter(move |(_, found)| found.label.key == Some(key));
        using.map(|((branch, _), _)| *branch).filter(|branch| !self.branches.contains_key(branch))
    }

    /// Names the volumes that need a key: its owner, and the clones that inherit blocks from the owner.
    pub fn needing(&self, key: DataKeyId) -> Vec<String> {
        let mut branches = Vec::from_iter(self.keys.users(key));
        let mut names =
            BTreeSet::from_iter(self.found_users(key).map(|branch| format!("{branch} (not adopted)")));
        while let Some(branch) = branches.pop() {
            let volume = self.any_volume(self.branches[&branch].volume);
            names.extend(volume.map(|volume| self.branch_name(volume.branch)));
            let points = (branch, proto::Generation(0))..=(branch, proto::Generation(u32::MAX));
            let forks = self.index.forks.range(points).flat_map(|(_, forks)| forks);
            branches.extend(forks.filter(|fork| self.key_of(**fork) != Some(key)));
        }
        names.into_iter().collect()
    }

    /// Lists the stored keys and the missing ones, by ID.
    pub fn key_views(&self) -> Vec<v1::DataKey> {
        let ids: BTreeSet<_> = self.keys.wrapped.keys().chain(self.keys.branches.values()).collect();
        let view = |&id: &DataKeyId| v1::DataKey {
            id: id.to_string(),
            wrapping_key: self.keys.wrapped.get(&id).map(|key| key.wrapping_key.clone()).unwrap_or_default(),
            needed_by: self.needing(id),
        };
        ids.into_iter().map(view).collect()
    }

    /// Returns the health check for volumes whose key is missing.
    pub fn missing_keys_check(&self) -> Option<HealthCheck> {
        let missing = self.keys.branches.values().filter(|key| !self.keys.wrapped.contains_key(key));
        let names: BTreeSet<String> = missing.flat_map(|key| self.needing(*key)).collect();
        let names = Vec::from_iter(names);
        (!names.is_empty()).then(|| HealthCheck {
            health: Health::Err.into(),
            code: health_codes::KEY_MISSING.into(),
            text: format!("A key is missing for {}: {}", counted(names.len(), "volume"), abbreviate(&names)),
            since_ms: self.recovery.as_ref().map(|recovery| recovery.restored_ms),
            action: "they cannot be attached until you run blockctl key import with an export of their keys"
                .into(),
        })
    }

    pub(crate) fn dispatch_keys(&mut self, at: u64, op: &KeyOp) -> Decision {
        let event = match op {
            KeyOp::Rewrap(keys) => {
                let kept = Vec::from_iter(keys.iter().filter(|key| self.keys.wrapped.contains_key(&key.id)));
                kept.iter().for_each(|key| self.store_key(key));
                let describe = |key: &&WrappedKey| key.wrapping_key.clone();
                kept.first()
                    .map(describe)
                    .map(|wrapping_key| KeyEvent::Rewrapped { count: kept.len() as u64, wrapping_key })
            }
            KeyOp::Import(keys) => {
                keys.iter().for_each(|key| self.store_key(key));
                Some(KeyEvent::Imported { count: keys.len() as u64 })
            }
            &KeyOp::Erase(key) => {
                self.erase_key(key)?;
                Some(KeyEvent::Destroyed { key, volume: None })
            }
        };
        event.into_iter().for_each(|event| self.log_event(at, EventKind::Keys(event)));
        Ok(AdminResponse::Done)
    }

    fn erase_key(&mut self, key: DataKeyId) -> Result<(), KeyRefusal> {
        let needed_by = self.needing(key);
        if !needed_by.is_empty() {
            return Err(KeyRefusal::InUse { key, needed_by: abbreviate(&needed_by) });
        }
        if !self.keys.wrapped.contains_key(&key) {
            return Err(KeyRefusal::NotFound { key });
        }
        if !self.unreported_drives().is_empty() {
            return Err(KeyRefusal::InUse {
                key,
                needed_by: "any volume on a drive that has not reported yet".into(),
            });
        }
        self.keys.wrapped.remove(&key);
        self.mark_dirty(Key::DataKey(key));
        Ok(())
    }
}
