//! Deleting backups and freeing the space that no backup uses.
//!
//! A prune publishes a *garbage list* of objects that seem unused. Backups that begin later avoid those objects.
//! Once the backups that began earlier have ended, any prune may delete the listed objects that no manifest refers
//! to. It announces each *batch* of deletions, and only that prune withdraws the announcement, so a deletion that
//! is delayed for any length of time never hits an object that has come back into use.
//!
//! A pack is listed when enough of it is unused. Before it is deleted, each chunk that a manifest refers to is read
//! from a pack that is not condemned, or copied to a new one.

use std::collections::HashSet;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};

use crate::error::split_damage;
use crate::format::index::{Counted, Ref};
use crate::format::lists::{Condemned, List};
use crate::format::pack::{NewPack, Pack, Packs};
use crate::format::patch::PageEntry;
use crate::format::spares::spare_name;
use crate::format::{
    BATCHES, DAMAGED, DATA, DELETIONS, GARBAGE, HEARTBEATS, MANIFESTS, PACKS, RUNS, WAITS, path, unique,
};
use crate::storage::Entry;
use crate::{CONCURRENCY, Control, Error, Repository, Result};

/// The objects in one garbage list, which then has 4 MB.
const LIST_LENGTH: usize = 100_000;
/// The objects in one batch. S3 deletes this many in one request.
const BATCH_LENGTH: usize = 1000;
/// A pack is rewritten when at least this percentage of it is unused.
const WASTE_PERCENT: u64 = 20;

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
    /// Their size, less that of the packs that replace them.
    pub freed_bytes: u64,
    /// The size of the unused objects that a later prune will delete, once `waiting_for` have ended.
    pub deferred_bytes: u64,
    /// The running backups that may still use those objects.
    pub waiting_for: Vec<String>,
    /// The unused bytes in packs that could not be rewritten, because the storage is full or a chunk is damaged.
    pub stranded_bytes: u64,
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
        let repository = self.without_cached_tables();
        let mut prune = Prune {
            repository: &repository,
            written_bytes: 0,
            deferred: Condemned::default(),
            control,
            report: PruneReport::default(),
            marked_manifests: HashSet::new(),
            marked_pages: HashSet::new(),
            live: HashSet::new(),
        };
        Box::pin(prune.run(options)).await?;
        prune.report.freed_bytes = prune.report.freed_bytes.saturating_sub(prune.written_bytes);
        prune.report.waiting_for.sort();
        prune.report.waiting_for.dedup();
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
    /// The objects in the garbage lists that must wait.
    deferred: Condemned,
    /// The size of the new packs.
    written_bytes: u64,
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
        // On full storage, an interrupted backup can neither resume nor end, and would hold the space for an hour.
        let stale_after = if self.is_full().await? { Duration::ZERO } else { options.stale_after };
        self.report.fenced = repository.fence_stale(stale_after).await?;
        repository.erase_uncommitted("").await?;
        // Earlier lists come first, so that their objects are not listed twice.
        for nonce in repository.list_names(GARBAGE).await? {
            if let Some(list) = repository.load_list(GARBAGE, &nonce).await? {
                self.collect(&list).await?;
            }
        }
        // The packs that could not be rewritten are listed again.
        self.report.stranded_bytes = 0;
        let garbage = self.find_garbage().await?;
        let mut rest = &garbage[..];
        while !rest.is_empty() {
            let list = repository.put_list(GARBAGE, &rest[..rest.len().min(LIST_LENGTH)]).await?;
            rest = &rest[list.entries.len()..];
            self.collect(&list).await?;
        }
        self.tidy().await?;
        repository.delete_unused_summaries().await?;
        repository.fill_reserve(repository.tables.latest().size()).await
    }

    /// Whether the storage refuses even a tiny object.
    async fn is_full(&self) -> Result<bool> {
        let probe = path(HEARTBEATS, &unique());
        match self.repository.put_marker(&probe).await {
            Ok(()) => self.repository.storage.delete(&probe).await.map(|()| false),
            Err(error) if error.is_full() => Ok(true),
            Err(error) => Err(error),
        }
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
        let repository = self.repository;
        let control = self.control;
        let Some(manifest) = repository.load_manifest(id).await? else { return Ok(()) };
        let root = repository.load_root(&manifest, control).await?;
        self.live.insert(manifest.root_ref()?.fingerprint());
        let mut pages: Vec<Ref> = root.into_iter().map(|page| page.object).collect();
        pages.retain(|page| !page.is_zero() && !self.marked_pages.contains(page));
        let load =
            |page: Ref| async move { repository.load_page(page, control).await.map(|chunks| (page, chunks)) };
        let mut pages = stream::iter(pages).map(load).buffer_unordered(CONCURRENCY);
        while let Some((page, chunks)) = pages.try_next().await? {
            self.live.extend(chunks.iter().flat_map(PageEntry::objects).map(Ref::fingerprint));
            self.live.insert(page.fingerprint());
            self.marked_pages.insert(page);
        }
        Ok(())
    }

    fn is_live(&self, object: Ref) -> bool {
        self.live.contains(&object.fingerprint())
    }

    /// The size of the chunks in a pack that are in use and have no newer copy.
    fn needed_bytes(&self, packs: &Packs, pack: &Pack) -> u64 {
        pack.chunks()
            .filter(|(chunk, place)| self.is_live(*chunk) && packs.places(*chunk).first() == Some(place))
            .map(|(_, place)| place.range.end - place.range.start)
            .sum()
    }

    fn is_wasteful(&self, packs: &Packs, pack: &Pack) -> bool {
        self.needed_bytes(packs, pack) * 100 <= pack.payload() * (100 - WASTE_PERCENT)
    }

    /// The objects that are worth deleting and not listed yet. Those that free most at the least cost come first.
    async fn find_garbage(&mut self) -> Result<Vec<Counted>> {
        let repository = self.repository;
        self.mark().await?;
        let mut unused = Vec::new();
        let visit = |entry: Entry| {
            if let Some(object) = Ref::parse(&entry.name)
                && !object.is_pack()
                && !self.is_live(object)
            {
                unused.push((sized(object, entry.size), entry.modified_ms, 0));
            }
        };
        self.control.run(repository.storage.scan(DATA, visit)).await?;
        let packs = self.control.run(repository.list_packs()).await?;
        // Listing the uploads of a running backup would be safe, but its successor would upload them again.
        let cutoff = repository.oldest_run_ms().await?.unwrap_or(i64::MAX);
        self.mark().await?;
        for pack in packs.all.iter().filter(|pack| self.is_wasteful(&packs, pack)) {
            unused.push((sized(pack.object, pack.size), pack.modified_ms, self.needed_bytes(&packs, pack)));
        }
        unused.retain(|(entry, modified_ms, _)| {
            *modified_ms < cutoff && !self.is_live(entry.object) && !self.deferred.contains(entry.object)
        });
        unused.sort_by_key(|(entry, _, needed)| (*needed, std::cmp::Reverse(entry.count)));
        Ok(unused.into_iter().map(|(entry, ..)| entry).collect())
    }

    /// Deletes the unused objects of a garbage list and then the list, unless it must wait for running backups.
    async fn collect(&mut self, list: &List) -> Result<()> {
        let repository = self.repository;
        let waiting_for = self.waiting_for(list).await?;
        self.mark().await?;
        let mut unused = list.entries.clone();
        unused.retain(|entry| !entry.object.is_pack() && !self.is_live(entry.object));
        let listed: HashSet<Ref> =
            list.entries.iter().map(|entry| entry.object).filter(|object| object.is_pack()).collect();
        let packs = if listed.is_empty() {
            Default::default()
        } else {
            self.control.run(repository.list_packs()).await?
        };
        let mut partly_used = Vec::new();
        for pack in packs.all.iter().filter(|pack| listed.contains(&pack.object)) {
            if !pack.chunks().any(|(chunk, _)| self.is_live(chunk)) {
                unused.push(sized(pack.object, pack.size));
            } else if self.is_wasteful(&packs, pack) {
                partly_used.push((pack, self.needed_bytes(&packs, pack)));
            }
        }
        if waiting_for.is_empty() || (unused.is_empty() && partly_used.is_empty()) {
            self.sweep(list, &unused).await?;
            self.repack(list, &packs, partly_used).await?;
            return repository.delete_list(list).await;
        }
        self.deferred.extend(&list.entries);
        self.report.deferred_bytes += total_size(&unused) + waste(&partly_used);
        self.report.waiting_for.extend(waiting_for);
        Ok(())
    }

    /// Replaces packs of a garbage list, each given with its needed bytes. The old packs are deleted after each new
    /// one, so the storage needs room for only one.
    async fn repack(&mut self, list: &List, packs: &Packs, mut old: Vec<(&Pack, u64)>) -> Result<()> {
        if old.is_empty() {
            return Ok(());
        }
        let repository = self.repository;
        // Two prunes must not each rely on a copy that the other deletes. Each has published its list before this.
        let mut condemned = repository.condemned().await?;
        condemned.extend(&list.entries);
        // The writer of a copy may have died before it synced the folder.
        repository.storage.sync_folder(PACKS).await?;
        old.sort_by_key(|(_, needed)| std::cmp::Reverse(*needed));
        // The first new pack is as small as possible, and the later ones grow with the room that was made.
        let mut room = self.report.freed_bytes.saturating_sub(self.written_bytes);
        let mut copied = HashSet::new();
        while !old.is_empty() {
            let mut new = NewPack::default();
            new.reserve(repository.geometry.pack_capacity());
            let limit = room.min(repository.geometry.pack_size());
            let mut replaced = Vec::new();
            while let Some((pack, needed)) =
                old.pop_if(|(_, needed)| new.size() == 0 || new.size() + *needed <= limit)
            {
                let rescue = self.rescue(packs, pack, &condemned, &mut new, &mut copied);
                if self.control.run(rescue).await? {
                    replaced.push((pack, needed));
                } else {
                    self.report.stranded_bytes += waste(&[(pack, needed)]);
                }
            }
            if !self.put_pack(new).await? {
                self.report.stranded_bytes += waste(&replaced) + waste(&old);
                break;
            }
            let entries = Vec::from_iter(replaced.iter().map(|(pack, _)| sized(pack.object, pack.size)));
            self.sweep(list, &entries).await?;
            room += waste(&replaced);
        }
        Ok(())
    }

    /// Adds to `new` the live chunks of `pack` that are neither in `copied` nor intact in a pack that stays. Returns
    /// false if one of them is unreadable. The pack must then stay, because the fault may be temporary.
    async fn rescue(
        &self,
        packs: &Packs,
        pack: &Pack,
        condemned: &Condemned,
        new: &mut NewPack,
        copied: &mut HashSet<u128>,
    ) -> Result<bool> {
        let repository = self.repository;
        let mut live = Vec::from_iter(pack.chunks().map(|(chunk, _)| chunk));
        live.retain(|&chunk| self.is_live(chunk) && !copied.contains(&chunk.short_name()));
        let places = |chunk: Ref, is_reliable: bool| {
            let mut places = packs.places(chunk);
            places.retain(|place| condemned.spares(place) == is_reliable);
            (chunk, places)
        };
        let mut is_complete = true;
        for group in live.chunks(repository.group_length(self.control)) {
            let staying = Vec::from_iter(group.iter().map(|&chunk| places(chunk, true)));
            let found = repository.load_copies(&staying, self.control).await?;
            let moving = Vec::from_iter(
                group
                    .iter()
                    .zip(found)
                    .filter(|(_, found)| found.is_err())
                    .map(|(&chunk, _)| places(chunk, false)),
            );
            for ((chunk, _), found) in moving.iter().zip(repository.load_copies(&moving, self.control).await?)
            {
                is_complete &= found.is_ok();
                if let Ok(found) = found {
                    self.control.throttle(found.sealed.len()).await;
                    new.push(*chunk, &found.sealed);
                    copied.insert(chunk.short_name());
                }
            }
        }
        Ok(is_complete)
    }

    /// Returns false if the storage has no room for the pack.
    async fn put_pack(&mut self, pack: NewPack) -> Result<bool> {
        if pack.size() > 0 {
            match self.repository.put_pack(pack, None, true, self.control).await {
                Err(error) if error.is_full() => return Ok(false),
                result => self.written_bytes += result?,
            }
        }
        Ok(true)
    }

    /// The runs that are still registered and may have begun before a garbage list was published.
    async fn waiting_for(&self, list: &List) -> Result<Vec<String>> {
        let repository = self.repository;
        let name = list.name.replacen(GARBAGE, WAITS, 1);
        let earlier: Option<Vec<String>> = split_damage(repository.get_json(&name).await)?.ok().flatten();
        let mut running = repository.ids(RUNS, "").await?;
        match earlier {
            Some(earlier) => running.retain(|run| earlier.contains(run)),
            None if running.is_empty() => {}
            None => match repository.put_json(&name, &running).await {
                // Without the record, the next prune waits for the runs that it finds.
                Err(error) if error.is_full() => {}
                result => result?,
            },
        }
        Ok(running)
    }

    /// Deletes objects of the garbage list `list`, for as long as that list exists.
    async fn sweep(&mut self, list: &List, mut entries: &[Counted]) -> Result<()> {
        let repository = self.repository;
        self.control.update(|progress| progress.total += entries.len() as u64);
        while !entries.is_empty() {
            self.control.check()?;
            let batch = repository.put_list(BATCHES, &entries[..entries.len().min(BATCH_LENGTH)]).await?;
            entries = &entries[batch.entries.len()..];
            if !repository.storage.exists(&list.name).await? {
                return repository.delete_list(&batch).await;
            }
            // After an error the batch stays, because the request may still take effect.
            let names = batch.entries.iter().map(|entry| entry.object.name()).collect();
            repository.storage.delete_all(names).await?;
            repository.delete_list(&batch).await?;
            self.report.freed_objects += batch.entries.len() as u64;
            self.report.freed_bytes += total_size(&batch.entries);
            self.control.update(|progress| progress.done += batch.entries.len() as u64);
        }
        Ok(())
    }

    /// Removes small objects whose subject is gone. Each is listed before its subject is looked up.
    async fn tidy(&self) -> Result<()> {
        let storage = &self.repository.storage;
        for (folder, subjects) in [(WAITS, GARBAGE), (DELETIONS, MANIFESTS)] {
            for entry in storage.list(folder).await? {
                let subject = path(subjects, entry.name.split('.').next().unwrap_or_default());
                if !self.repository.is_recent_receipt(&entry) && !storage.exists(&subject).await? {
                    storage.delete(&path(folder, &entry.name)).await?;
                }
            }
        }

        // A running backup may lose its spares here, until the next scrub writes them again.
        let mut spares = self.repository.list_spares().await?;
        spares.retain(|object| !self.is_live(*object));
        if spares.iter().any(|object| object.is_pack()) {
            let keep = |entry: Entry| {
                if let Some(pack) = Ref::parse(&entry.name) {
                    spares.remove(&pack);
                }
            };
            storage.scan(PACKS, keep).await?;
        }
        storage.delete_all(spares.into_iter().map(spare_name).collect()).await?;

        for name in storage.names(DAMAGED, "").await? {
            if let Some(object) = Ref::parse(&name).filter(|&object| !self.is_live(object))
                && self.repository.tables.latest().places(object).is_empty()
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

fn sized(object: Ref, size: u64) -> Counted {
    Counted { object, count: u32::try_from(size).unwrap_or(u32::MAX) }
}

/// The unused bytes of packs, each given with its needed bytes.
fn waste(packs: &[(&Pack, u64)]) -> u64 {
    packs.iter().map(|(pack, needed)| pack.size.saturating_sub(*needed)).sum()
}
