//! Decides what a recovery kit contains, and whether one is outdated. metad adds the secrets of its key file, and
//! encrypts the result. See `docs/design/protection.md#the-recovery-kit`.

use super::context::BackupContext;
use super::repositories::access_of;
use super::transaction::Transaction;
use crate::core::calls::call::Result;
use crate::features::keys::wrapped_keys;
use crate::state::MetaState;
use prost::Message;
use schema::rows::{MetadataKey, RepositoryConfig, SavedKit};
use schema::v1::{self, EventKind};
use std::collections::{BTreeMap, BTreeSet};

/// A digest of each part of a kit, by the part's description.
type Parts = BTreeMap<String, String>;

fn digest(bytes: &[u8]) -> String {
    format!("{:016x}", proto::checksum::xxh3(0, bytes))
}

/// Returns the contents of a kit with these wrapping keys, without their secrets and without a date.
pub fn contents(state: &MetaState, wrapping_keys: Vec<String>) -> v1::KitContents {
    let tables = state.backups();
    let mut kit = v1::KitContents { wrapping_keys, ..Default::default() };
    if let Some(cluster) = &state.header().cluster {
        kit.cluster = format!("{:032x}", cluster.id.0);
        kit.cluster_name.clone_from(&cluster.name);
    }
    for (name, config) in tables.named::<RepositoryConfig>().filter(|(_, config)| config.connected) {
        let mut access = access_of(config.clone(), tables.value(name).unwrap_or_default());
        // The file itself carries the mark, so that no client can forget to set it.
        if !config.is_read_only() {
            access.recovered_from = Some(kit.cluster.clone());
        }
        let repository =
            v1::KitRepository { name: name.into(), access: Some(access), lock_ms: config.lock_ms };
        kit.parts.insert(format!("repository {name}"), digest(&repository.encode_to_vec()));
        kit.repositories.push(repository);
    }
    kit.metadata_key = tables.value::<MetadataKey>("").unwrap_or_default().key;
    if !kit.repositories.is_empty() {
        kit.parts.insert("the key of the metadata".into(), digest(kit.metadata_key.as_bytes()));
    }
    for name in &kit.wrapping_keys {
        // The name already identifies the secret.
        kit.parts.insert(format!("wrapping key {name}"), String::new());
    }
    kit
}

/// Describes the parts that a recovery needs now, and that a kit with `parts` lacks.
pub fn lacking(state: &MetaState, parts: &Parts) -> Vec<String> {
    let in_use = BTreeSet::from_iter(wrapped_keys(state).values().map(|key| &key.wrapping_key));
    // A name is `KIND:KEY`. Vault appends `:VERSION`, but keeps its versions itself.
    let names = in_use.into_iter().map(|name| Vec::from_iter(name.split(':').take(2)).join(":"));
    let mut needed = BTreeMap::from_iter(contents(state, names.collect()).parts);
    needed.retain(|part, digest| parts.get(part) != Some(&*digest));
    needed.into_keys().collect()
}

/// Returns the state of the kit that was saved last.
pub(super) fn status(state: &MetaState) -> v1::KitStatus {
    let saved: SavedKit = state.backups().value("").unwrap_or_default();
    v1::KitStatus { saved_ms: saved.saved_ms, lacking: lacking(state, &saved.parts) }
}

pub(super) fn compare_kit(cx: &BackupContext, request: v1::CompareKitRequest) -> Result<v1::KitStatus> {
    Ok(v1::KitStatus { lacking: lacking(cx.state, &Parts::from_iter(request.parts)), ..status(cx.state) })
}

/// Records the parts that the file has, because a repository may have changed since the file was made.
pub(super) fn confirm_kit<'a>(
    cx: &'a BackupContext,
    request: v1::ConfirmKitRequest,
) -> Result<Transaction<'a>> {
    Ok(Transaction::new(cx)
        .put("", &SavedKit { saved_ms: cx.now_ms, parts: BTreeMap::from_iter(request.parts) })
        .report(EventKind::RepositoryChanged, "Saved a recovery kit".into()))
}
