//! Reads the manifests of many backups with a constant number of requests.
//!
//! A *summary* holds copies of the manifests whose IDs have one prefix. It is only a cache: listings decide which
//! backups exist, and a copy counts only while its manifest has the size and the date that it had when it was read.

use std::collections::BTreeMap;

use futures_util::{StreamExt, TryStreamExt, stream};

use crate::error::split_damage;
use crate::format::manifest::{Copied, PREFIX_LENGTH, Summary, is_id};
use crate::format::{COMMITS, MANIFESTS, SUMMARIES, path};
use crate::storage::Entry;
use crate::{CONCURRENCY, Damage, Manifest, Repository, Result, lock};

/// Fewer manifests than this are read one by one.
const SUMMARY_MIN: usize = 2;

type Outcomes = Vec<(String, Result<Manifest, Damage>)>;

fn copy_of<'a>(summary: &'a Summary, entry: &Entry) -> Option<&'a Copied> {
    summary.get(&entry.name).filter(|copy| (copy.size, copy.modified_ms) == (entry.size, entry.modified_ms))
}

impl Repository {
    /// The manifests of the backups whose IDs start with `prefix`.
    pub(crate) async fn committed_manifests(&self, prefix: &str) -> Result<Outcomes> {
        let commits = self.storage.list_starting_with(COMMITS, prefix).await?;
        let mut groups = BTreeMap::<String, Vec<Entry>>::new();
        if !commits.is_empty() {
            for entry in self.storage.list_starting_with(MANIFESTS, prefix).await? {
                if is_id(&entry.name)
                    && commits.binary_search_by(|commit| commit.name.cmp(&entry.name)).is_ok()
                {
                    groups.entry(entry.name[..PREFIX_LENGTH].into()).or_default().push(entry);
                }
            }
        }
        let load = |(prefix, entries): (String, Vec<Entry>)| self.load_group(prefix, entries);
        stream::iter(groups).map(load).buffered(4).try_concat().await
    }

    async fn load_group(&self, prefix: String, entries: Vec<Entry>) -> Result<Outcomes> {
        let mut known = lock(&self.seen).summaries.get(&prefix).cloned().unwrap_or_default();
        if entries.iter().filter(|entry| copy_of(&known, entry).is_none()).count() >= SUMMARY_MIN {
            let stored = split_damage(self.get_json::<Summary>(&path(SUMMARIES, &prefix)).await)?;
            known.extend(stored.ok().flatten().unwrap_or_default());
        }
        let known = &known;
        let load = |entry: Entry| async move {
            match copy_of(known, &entry) {
                Some(copy) => Ok((entry, Ok(Some(copy.manifest.clone())))),
                None => split_damage(self.load_manifest(&entry.name).await).map(|found| (entry, found)),
            }
        };
        let loaded: Vec<_> = stream::iter(entries).map(load).buffered(CONCURRENCY).try_collect().await?;
        let mut summary = Summary::new();
        let mut outcomes = Vec::new();
        for (Entry { name, size, modified_ms }, found) in loaded {
            if let Ok(Some(manifest)) = &found {
                summary.insert(name.clone(), Copied { size, modified_ms, manifest: manifest.clone() });
            }
            outcomes.extend(found.transpose().map(|found| (name, found)));
        }
        lock(&self.seen).summaries.insert(prefix, summary);
        Ok(outcomes)
    }

    /// Stores what the latest listing of a volume's backups has read.
    pub(crate) async fn save_summary(&self, volume: &str) -> Result<()> {
        let prefix = self.id_prefix(volume);
        let summary = lock(&self.seen).summaries.get(&prefix).cloned().unwrap_or_default();
        if summary.len() < SUMMARY_MIN {
            return Ok(());
        }
        self.put_json(&path(SUMMARIES, &prefix), &summary).await
    }

    /// Deletes the summaries of the volumes that have no backup left.
    pub(crate) async fn delete_unused_summaries(&self) -> Result<()> {
        let mut prefixes = self.storage.names(SUMMARIES, "").await?;
        if !prefixes.is_empty() {
            let ids = self.ids(COMMITS, "").await?;
            prefixes.retain(|prefix| !ids.iter().any(|id| id.starts_with(prefix)));
        }
        self.delete_each(SUMMARIES, prefixes).await
    }
}
