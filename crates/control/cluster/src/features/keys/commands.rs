//! The commands for data keys, and the keys that each branch needs.

use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::state::MetaState;
use crate::stored::{KeyErase, KeysImport, KeysRewrap};
use errors::health_codes;
use proto::keys::{BranchKeys, DataKeyId, WrappedKey};
use proto::text::{abbreviate, count as counted};
use proto::{BranchId, VolumeId};
use schema::event::{EventKind, KeyEvent};
use schema::refusal::KeyRefusal;
use schema::v1::{self, Health, HealthCheck};
use std::collections::{BTreeMap, BTreeSet};

/// Returns all stored keys.
pub fn wrapped_keys(state: &MetaState) -> &BTreeMap<DataKeyId, WrappedKey> {
    &state.features.keys.wrapped
}

/// Returns the key with which the branch's own blocks are encrypted.
pub fn key_of(state: &MetaState, branch: BranchId) -> Option<DataKeyId> {
    state.features.keys.branches.get(&branch).copied()
}

/// Returns the key with which the volume's new writes are encrypted.
pub fn key_of_volume(state: &MetaState, volume: VolumeId) -> Option<DataKeyId> {
    state.branches_of(volume).rev().find_map(|branch| key_of(state, branch))
}

/// Returns whether the volume is encrypted, and still reads blocks from an unencrypted parent.
pub fn inherits_plaintext(state: &MetaState, volume: VolumeId) -> bool {
    let branch =
        state.any_volume(volume).map(|row| row.branch).filter(|branch| key_of(state, *branch).is_some());
    branch.is_some_and(|branch| {
        state.levels_below(branch).iter().any(|level| key_of(state, level.branch).is_none())
    })
}

/// Returns the keys that reading the branch takes, or `None` if it takes none.
pub fn keys_to_read(state: &MetaState, branch: BranchId) -> Option<BranchKeys> {
    let own = key_of(state, branch)?;
    let parents = state.levels_below(branch).into_iter();
    let parents = parents.filter_map(|level| Some((level.branch, key_of(state, level.branch)?)));
    Some(parents.chain([(branch, own)]).collect())
}

/// Marks a new or recovered branch as encrypted with `key`, if that is set.
pub(crate) fn bind_key(state: &mut MetaState, branch: BranchId, key: Option<DataKeyId>) {
    if let Some(key) = key {
        state.features.keys.bind(branch, key);
    }
}

pub(crate) fn store_key(state: &mut MetaState, key: &WrappedKey) {
    state.features.keys.wrapped.insert(key.id, key.clone());
}

/// Forgets the key of an erased branch, and destroys it unless another branch uses it.
pub(super) fn release_key(state: &mut MetaState, branch: BranchId) {
    let Some(key) = state.features.keys.branches.remove(&branch) else { return };
    state.features.keys.users.remove(&(key, branch));
    if state.features.keys.users(key).chain(found_users(state, key)).next().is_none() {
        state.features.keys.wrapped.remove(&key);
    }
}

/// Logs the destruction of `key`, which the erased volume `name` has used, unless something still needs it.
pub(crate) fn log_key_destroyed(state: &mut MetaState, at: u64, key: Option<DataKeyId>, name: &str) {
    if let Some(key) = key.filter(|key| !state.features.keys.wrapped.contains_key(key)) {
        state.log_event(at, EventKind::Keys(KeyEvent::Destroyed { key, volume: Some(name.into()) }));
    }
}

/// Returns the branches with this key that drives have reported after a restore, and that are not adopted yet.
fn found_users(state: &MetaState, key: DataKeyId) -> impl Iterator<Item = BranchId> + '_ {
    let using = state.found_branches().iter().filter(move |(_, found)| found.label.key == Some(key));
    using.map(|((branch, _), _)| *branch).filter(|branch| !state.branches().contains_key(branch))
}

/// Names the volumes that need a key: its owner, and the clones that inherit blocks from the owner.
pub fn needing(state: &MetaState, key: DataKeyId) -> Vec<String> {
    let mut branches = Vec::from_iter(state.features.keys.users(key));
    let mut names =
        BTreeSet::from_iter(found_users(state, key).map(|branch| format!("{branch} (not adopted)")));
    while let Some(branch) = branches.pop() {
        let volume = state.any_volume(state.branches()[&branch].volume);
        names.extend(volume.map(|volume| state.branch_name(volume.branch)));
        let points = (branch, proto::Generation(0))..=(branch, proto::Generation(u32::MAX));
        let forks = state.index().forks.range(points).flat_map(|(_, forks)| forks);
        branches.extend(forks.filter(|fork| key_of(state, **fork) != Some(key)));
    }
    names.into_iter().collect()
}

/// Lists the stored keys and the missing ones, by ID.
pub fn key_views(state: &MetaState) -> Vec<v1::DataKey> {
    let ids: BTreeSet<_> =
        state.features.keys.wrapped.keys().chain(state.features.keys.branches.values()).collect();
    let view = |&id: &DataKeyId| v1::DataKey {
        id: id.to_string(),
        wrapping_key: state
            .features
            .keys
            .wrapped
            .get(&id)
            .map(|key| key.wrapping_key.clone())
            .unwrap_or_default(),
        needed_by: needing(state, id),
    };
    ids.into_iter().map(view).collect()
}

/// Returns the health check for volumes whose key is missing.
pub fn missing_keys_check(state: &MetaState) -> Option<HealthCheck> {
    let missing =
        state.features.keys.branches.values().filter(|key| !state.features.keys.wrapped.contains_key(key));
    let names: BTreeSet<String> = missing.flat_map(|key| needing(state, *key)).collect();
    let names = Vec::from_iter(names);
    (!names.is_empty()).then(|| HealthCheck {
        health: Health::Err.into(),
        code: health_codes::KEY_MISSING.into(),
        text: format!("A key is missing for {}: {}", counted(names.len(), "volume"), abbreviate(&names)),
        since_ms: state.recovery().map(|recovery| recovery.restored_ms),
        action: "they cannot be attached until you run blockctl key import FILE with an export of their keys"
            .into(),
        ..Default::default()
    })
}

impl Apply for KeysRewrap {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let kept = Vec::from_iter(self.keys.iter().filter(|key| wrapped_keys(state).contains_key(&key.id)));
        for key in &kept {
            store_key(state, key);
        }
        if let Some(first) = kept.first() {
            let event =
                KeyEvent::Rewrapped { count: kept.len() as u64, wrapping_key: first.wrapping_key.clone() };
            state.log_event(at, EventKind::Keys(event));
        }
        Ok(AdminResponse::Done)
    }

    fn audit_text(&self) -> (String, String) {
        (String::new(), format!("keys={}", self.keys.len()))
    }
}

impl Apply for KeysImport {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        for key in &self.keys {
            store_key(state, key);
        }
        state.log_event(at, EventKind::Keys(KeyEvent::Imported { count: self.keys.len() as u64 }));
        Ok(AdminResponse::Done)
    }

    fn audit_text(&self) -> (String, String) {
        (String::new(), format!("keys={}", self.keys.len()))
    }
}

impl Apply for KeyErase {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        erase_key(state, self.key)?;
        state.log_event(at, EventKind::Keys(KeyEvent::Destroyed { key: self.key, volume: None }));
        Ok(AdminResponse::Done)
    }

    fn audit_text(&self) -> (String, String) {
        (self.key.to_string(), String::new())
    }
}

fn erase_key(state: &mut MetaState, key: DataKeyId) -> Result<(), KeyRefusal> {
    let needed_by = needing(state, key);
    if !needed_by.is_empty() {
        return Err(KeyRefusal::InUse { key, needed_by: abbreviate(&needed_by) });
    }
    if !state.features.keys.wrapped.contains_key(&key) {
        return Err(KeyRefusal::NotFound { key });
    }
    if !state.unreported_drives().is_empty() {
        return Err(KeyRefusal::InUse {
            key,
            needed_by: "any volume on a drive that has not reported yet".into(),
        });
    }
    state.features.keys.wrapped.remove(&key);
    Ok(())
}
