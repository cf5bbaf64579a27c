//! Deleting backups and freeing the space that no backup uses.
//!
//! A prune publishes a *garbage list* of objects that seem unused. Backups that begin later avoid those objects.
//! Once the backups that began earlier have ended, any prune may delete the listed objects that no manifest refers
//! to. It announces each *batch* of deletions, and only that prune withdraws the announcement, so a deletion that
//! is delayed for any length of time never hits an object that has come back into use.

use std::collections::HashSet;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};

use crate::error::split_damage;
use crate::format::index::{Counted, Ref, encode_counted};
use crate::format::{
    BATCHES, DAMAGED, DATA, DELETIONS, GARBAGE, MANIFESTS, RUNS, WAITS, is_hex, path, unique,
};
use crate::storage::Entry;
use crate::{CONCURRENCY, Control, Error, Repository, Result};

/// The objects in one garbage list, which then has 4 MB.
const LIST_LENGTH: usize = 100_000;
/// The objects in one batch. S3 deletes this many in one request.
const BATCH_LENGTH: usize = 1000;

/// The options of a prune.
#[derive(Debug, Clone)]
pub struct PruneOptions {
    /// The IDs of the backups to delete. Pinned backups are kept, and unknown IDs are ignored.
    pub delete: Vec<String>,
    /// A running backup that has shown no sign of life for this long is fenced. Backups write a heartbeat every
    /// minute. The default is one hour. Every value is safe.
    pub stale_after: Duration,
}

impl Default for PruneOptions {
    fn default() -> Self {
        Self { delete: Vec::new(), stale_after: Duration::from_secs(3600) }
    }
}

/// The result of a prune.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PruneReport {
    /// The backups that were deleted.
    pub deleted: Vec<String>,
    /// The backups that were kept because they are pinned.
    pub pinned: Vec<String>,
    /// The stale runs that were fenced.
    pub fenced: Vec<String>,
    /// The number of objects that were deleted.
    pub freed_objects: u64,
    /// Their size.
    pub freed_bytes: u64,
    /// The size of the unused objects that a later prune will delete, once `waiting_for` have ended.
    pub deferred_bytes: u64,
    /// The running backups that may still use those objects.
    pub waiting_for: Vec<String>,
}

impl Repository {
    /// Deletes the given backups, and frees the space that no backup uses. It does not wait for running backups:
    /// the space that they might use is freed by the first prune after they have ended.
    ///
    /// # Errors
    ///
    /// [`Error::PruneBlocked`] if the manifest or the index of a remaining backup is damaged, among others.
    pub async fn prune(&self, options: &PruneOptions, control: &Control) -> Result<PruneReport> {
        control.start(0);
        let mut prune = Prune {
            repository: self,
            control,
            report: PruneReport::default(),
            marked_manifests: HashSet::new(),
            marked_pages: HashSet::new(),
            live: HashSet::new(),
        };
        Box::pin(prune.run(options)).await?;
        Ok(prune.report)
    }
}

struct Prune<'a> {
    repository: &'a Repository,
    control: &'a Control,
    report: PruneReport,
    marked_manifests: HashSet<String>,
    /// The pages whose chunks are all in `live`.
    marked_pages: HashSet<Ref>,
    /// The fingerprints of the objects that a manifest was seen to refer to.
    live: HashSet<u64>,
}

impl Prune<'_> {
    async fn run(&mut self, options: &PruneOptions) -> Result<()> {
        let repository = self.repository;
        for id in &options.delete {
            self.control.check()?;
            match repository.delete(id).await {
                Ok(()) => self.report.deleted.push(id.clone()),
                Err(Error::Pinned { .. }) => self.report.pinned.push(id.clone()),
                Err(Error::NoSuchBackup { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        self.report.fenced = repository.fence_stale(options.stale_after).await?;
        repository.erase_uncommitted("").await?;
        // Earlier lists come first, so that their objects are not listed twice.
        let deferred = self.collect().await?;
        if self.condemn(&deferred).await? {
            self.collect().await?;
        }
        self.tidy().await
    }

    /// Adds the objects of all manifests, committed or not, to `live`.
    async fn mark(&mut self) -> Result<()> {
        for id in self.repository.ids(MANIFESTS, "").await? {
            if self.marked_manifests.contains(&id) {
                continue;
            }
            match split_damage(self.control.run(self.mark_manifest(&id)).await)? {
                Ok(()) => drop(self.marked_manifests.insert(id)),
                Err(damage) if self.repository.is_committed(&id).await? => {
                    self.repository.record_damage(&damage).await;
                    return Err(Error::PruneBlocked { backup: id, damage });
                }
                // The backup was deleted meanwhile, or a fenced run wrote the manifest and cannot commit it.
                Err(_) => {}
            }
        }
        Ok(())
    }

    async fn mark_manifest(&mut self, id: &str) -> Result<()> {
        let (repository, control) = (self.repository, self.control);
        let Some(manifest) = repository.load_manifest(id).await? else { return Ok(()) };
        let root = repository.load_root(&manifest, control).await?;
        self.live.insert(manifest.root_ref()?.fingerprint());
        let mut pages: Vec<Ref> = root.into_iter().map(|page| page.object).collect();
        pages.retain(|page| !page.is_zero() && !self.marked_pages.contains(page));
        let load =
            |page: Ref| async move { repository.load_page(page, control).await.map(|chunks| (page, chunks)) };
        let mut pages = stream::iter(pages).map(load).buffer_unordered(CONCURRENCY);
        while let Some((page, chunks)) = pages.try_next().await? {
            self.live.extend(chunks.into_iter().map(Ref::fingerprint));
            self.live.insert(page.fingerprint());
            self.marked_pages.insert(page);
        }
        Ok(())
    }

    fn is_live(&self, object: Ref) -> bool {
        self.live.contains(&object.fingerprint())
    }

    /// Publishes garbage lists for the unused objects that are not in `listed`. Returns whether there were any.
    async fn condemn(&mut self, listed: &HashSet<u64>) -> Result<bool> {
        let repository = self.repository;
        self.mark().await?;
        let mut unused = Vec::new();
        let visit = |entry: Entry| {
            if let Some(object) = Ref::parse(&entry.name)
                && !self.is_live(object)
                && !listed.contains(&object.fingerprint())
            {
                let count = u32::try_from(entry.size).unwrap_or(u32::MAX);
                unused.push((Counted { object, count }, entry.modified_ms));
            }
        };
        self.control.run(repository.storage.scan(DATA, visit)).await?;
        if unused.is_empty() {
            return Ok(false);
        }
        // Listing the uploads of a running backup would be safe, but its successor would upload them again.
        let cutoff = repository.oldest_run_ms().await?.unwrap_or(i64::MAX);
        self.mark().await?;
        unused.retain(|(entry, modified_ms)| *modified_ms < cutoff && !self.is_live(entry.object));
        for list in unused.chunks(LIST_LENGTH) {
            let entries: Vec<Counted> = list.iter().map(|(entry, _)| *entry).collect();
            repository.put_sealed(&path(GARBAGE, &unique()), encode_counted(&entries)).await?;
        }
        Ok(!unused.is_empty())
    }

    /// Processes all garbage lists. Returns the fingerprints of the objects in those that must wait.
    async fn collect(&mut self) -> Result<HashSet<u64>> {
        let repository = self.repository;
        let mut deferred = HashSet::new();
        self.report.deferred_bytes = 0;
        self.report.waiting_for.clear();
        for list in repository.storage.names(GARBAGE, "").await? {
            if !is_hex(&list, 32) {
                continue;
            }
            let name = path(GARBAGE, &list);
            // A corrupt list is simply removed. Its objects are then listed again.
            let mut entries =
                split_damage(repository.load_list(&name).await)?.ok().flatten().unwrap_or_default();
            let waiting_for = self.waiting_for(&list).await?;
            self.mark().await?;
            entries.retain(|entry| !self.is_live(entry.object));
            if waiting_for.is_empty() || entries.is_empty() {
                self.sweep(&name, &entries).await?;
                repository.storage.delete(&name).await?;
            } else {
                deferred.extend(entries.iter().map(|entry| entry.object.fingerprint()));
                self.report.deferred_bytes += total_size(&entries);
                self.report.waiting_for.extend(waiting_for);
            }
        }
        self.report.waiting_for.sort();
        self.report.waiting_for.dedup();
        Ok(deferred)
    }

    /// The runs that are still registered and may have begun before a garbage list was published.
    async fn waiting_for(&self, list: &str) -> Result<Vec<String>> {
        let (repository, name) = (self.repository, path(WAITS, list));
        let earlier: Option<Vec<String>> = split_damage(repository.get_json(&name).await)?.ok().flatten();
        let mut running = repository.ids(RUNS, "").await?;
        match earlier {
            Some(earlier) => running.retain(|run| earlier.contains(run)),
            None if running.is_empty() => {}
            None => repository.put_json(&name, &running).await?,
        }
        Ok(running)
    }

    /// Deletes objects of the garbage list `list`, for as long as that list exists.
    async fn sweep(&mut self, list: &str, entries: &[Counted]) -> Result<()> {
        let storage = &self.repository.storage;
        self.control.update(|progress| progress.total += entries.len() as u64);
        for batch in entries.chunks(BATCH_LENGTH) {
            self.control.check()?;
            let announcement = path(BATCHES, &unique());
            self.repository.put_sealed(&announcement, encode_counted(batch)).await?;
            if !storage.exists(list).await? {
                return storage.delete(&announcement).await;
            }
            // After an error the announcement stays, because the request may still take effect.
            let names = batch.iter().map(|entry| entry.object.name()).collect();
            storage.delete_all(names).await?;
            storage.delete(&announcement).await?;
            self.report.freed_objects += batch.len() as u64;
            self.report.freed_bytes += total_size(batch);
            self.control.update(|progress| progress.done += batch.len() as u64);
        }
        Ok(())
    }

    /// Removes small objects whose subject is gone. Each is listed before its subject is looked up.
    async fn tidy(&self) -> Result<()> {
        let storage = &self.repository.storage;
        for (folder, subjects) in [(WAITS, GARBAGE), (DELETIONS, MANIFESTS)] {
            for name in storage.names(folder, "").await? {
                let subject = path(subjects, name.split('.').next().unwrap_or_default());
                if !storage.exists(&subject).await? {
                    storage.delete(&path(folder, &name)).await?;
                }
            }
        }
        for name in storage.names(DAMAGED, "").await? {
            if let Some(object) = Ref::parse(&name).filter(|&object| !self.is_live(object))
                && !storage.exists(&object.name()).await?
            {
                storage.delete(&path(DAMAGED, &name)).await?;
            }
        }
        Ok(())
    }
}

fn total_size(entries: &[Counted]) -> u64 {
    entries.iter().map(|entry| u64::from(entry.count)).sum()
}
