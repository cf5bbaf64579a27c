//! Writing a backup.
//!
//! A backup never refers to an object that was condemned when it began, not even through its base. It stores the
//! same content under the next generation, or in a new pack, instead.
//!
//! Nor does it refer to an object that it has not seen with its full length, even where the volume has not changed.
//! Otherwise every later backup would inherit the loss of one pack.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::Semaphore;

use crate::error::split_damage;
use crate::format::index::{Counted, Ref, encode_counted, encode_page, page_at};
use crate::format::lists::Condemned;
use crate::format::pack::{PackTag, Packs};
use crate::format::patch::{Mask, PageEntry};
use crate::format::seal::Domain;
use crate::format::{DAMAGED, DATA, PACKS, path};
use crate::object_lock::{NewIndex, expiry_ms};
use crate::packer::Packer;
use crate::presence::Presence;
use crate::run::Run;
use crate::{
    BoxFuture, CONCURRENCY, Control, Error, Format, Kind, Manifest, Repository, Result, blocking, lock,
    to_usize,
};

/// The number of index pages in progress. It hides the latency of the storage when the changes are scattered.
const PAGE_CONCURRENCY: usize = 8;
/// A backup with this many new packs saves their tables, so that a restore need not read them one by one.
const MANY_PACKS: usize = 64;

/// An image that does not change while it is backed up. Calls run concurrently and stay within its size.
pub trait Source: Send + Sync {
    /// Reads exactly `length` bytes, at most one chunk.
    fn read(&self, offset: u64, length: usize) -> BoxFuture<'_, io::Result<Bytes>>;

    /// The parts of `range` that may hold data, in any order. **Everything else is backed up as zeros**, so this
    /// must include data that a clone inherits. The result may be too large, and may extend beyond `range`.
    fn allocated(&self, range: Range<u64>) -> BoxFuture<'_, io::Result<Vec<Range<u64>>>>;

    /// The parts of `range` that may differ from [`BackupRequest::base`], including discarded parts. It is called
    /// only if the base is usable. The result may be too large, and may extend beyond `range`.
    fn changed(&self, range: Range<u64>) -> BoxFuture<'_, io::Result<Vec<Range<u64>>>>;
}

/// What to back up. Most fields are copied to the [`Manifest`].
#[derive(Debug, Clone, Default)]
pub struct BackupRequest {
    /// The name of the volume or the blob.
    pub volume: String,
    /// The size of the image in bytes. It is ignored for a blob.
    pub size: u64,
    /// The moment that the backup represents, in seconds since 1970. 0 means now.
    pub time: u64,
    /// The name of the snapshot.
    pub snapshot: String,
    /// Identifies the calling cluster, which must own the name or be the first to use it.
    pub cluster: String,
    /// The policy that asks for the backup.
    pub policy: Option<String>,
    /// Shared by backups that are taken together.
    pub group: Option<String>,
    /// The caller's own data.
    pub properties: BTreeMap<String, String>,
    /// The backup that [`Source::changed`] compares with. It may have another size or volume name. If it is gone
    /// or unreadable, all allocated data is read instead.
    pub base: Option<String>,
    /// The same for all attempts at one backup, such as the ID of a task. A new attempt fences the earlier ones,
    /// and prunes leave their uploads alone meanwhile. Stored chunks are not uploaded again in any case.
    pub resume: Option<String>,
    /// Whether the image is known to be an outdated state of the volume. See [`Manifest::is_historical`].
    pub historical: bool,
    /// The backup's [`Manifest::sequence()`] will exceed this one, such as that of a backup under an earlier name.
    pub after: u64,
    /// The project whose members will see the backup's size and duration. The backup then reuses only the data of its own
    /// volume, and the packs of its earlier attempts. Otherwise a member could test whether another project stores a given
    /// chunk. Even the project's own packs would tell, because the references of other projects decide which of them a
    /// prune keeps. A later prune removes the second copies.
    pub project: Option<String>,
}

impl Repository {
    /// Backs up an image. When this returns, the backup is durable and listed.
    ///
    /// # Errors
    ///
    /// [`Error::NotOwner`], [`Error::Fenced`] and [`Error::Cancelled`], among others. After an error in the last
    /// step, a complete backup may be listed nevertheless.
    pub async fn backup(
        &self,
        request: &BackupRequest,
        source: &dyn Source,
        control: &Control,
    ) -> Result<Manifest> {
        Box::pin(self.backup_as(Kind::Volume, request, source, control)).await
    }

    /// Backs up a small file under the name `request.volume`. It is listed, pruned and verified like any backup.
    pub async fn backup_blob(&self, request: &BackupRequest, content: Bytes) -> Result<Manifest> {
        let request = BackupRequest { size: content.len() as u64, base: None, ..request.clone() };
        Box::pin(self.backup_as(Kind::Blob, &request, &Blob(content), &Control::default())).await
    }

    async fn backup_as(
        &self,
        kind: Kind,
        request: &BackupRequest,
        source: &dyn Source,
        control: &Control,
    ) -> Result<Manifest> {
        if request.volume.is_empty() || request.cluster.is_empty() {
            return Err(Error::Invalid("a backup needs the names of its volume and its cluster".into()));
        }
        control.check()?;
        control.start(request.size);
        let run = Run::register(self, request).await?;
        let upload = async { Upload::prepare(self, request, source, control).await?.image(&run, kind).await };
        let result = tokio::select! {
            result = control.run(upload) => result,
            error = run.heartbeat() => Err(error),
        };
        let result = match result {
            Ok(manifest) => run.commit(&manifest).await.map(|()| manifest),
            Err(error) => Err(error),
        };
        // The registration of a failed attempt protects its uploads until the next attempt. If the storage is
        // full, it would also keep a prune from making room.
        let retry = request.resume.is_some()
            && result.as_ref().is_err_and(|error| error.is_transient() && !error.is_full());
        if !retry {
            run.end().await;
        }
        result
    }
}

struct Blob(Bytes);

impl Source for Blob {
    fn read(&self, offset: u64, length: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        Box::pin(async move { Ok(self.0.slice(to_usize(offset)..to_usize(offset) + length)) })
    }

    fn allocated(&self, range: Range<u64>) -> BoxFuture<'_, io::Result<Vec<Range<u64>>>> {
        Box::pin(async move { Ok(vec![range]) })
    }

    fn changed(&self, range: Range<u64>) -> BoxFuture<'_, io::Result<Vec<Range<u64>>>> {
        self.allocated(range)
    }
}

struct Base {
    id: String,
    size: u64,
    root_ref: Ref,
    root: Vec<Counted>,
    locked_until_ms: Option<u64>,
}

/// The state of one backup between its registration and its commit.
struct Upload<'a> {
    repository: &'a Repository,
    request: &'a BackupRequest,
    source: &'a dyn Source,
    control: &'a Control,
    started_ms: u64,
    base: Option<Base>,
    /// Without a base, the root of the volume's newest backup, or empty. The hash of a patched chunk is in no pack,
    /// so only an index shows that the repository has that content. See [`Upload::may_reuse_patch`].
    newest_root: Vec<Counted>,
    /// The highest [`Manifest::sequence()`] that the backup must exceed.
    after: u64,
    /// The highest term among this cluster's backups of the volume. The storage may have lost the record of that term,
    /// and the new backup must still sort after them.
    term_min: u64,
    condemned: Condemned,
    /// Its listings are made after `condemned` was read.
    presence: Presence<'a>,
    packer: Packer<'a>,
    /// See [`BackupRequest::project`].
    tag: Option<PackTag>,
    /// Whether a chunk was added to a pack. The index is then new too, so it is not looked for.
    has_new_chunks: AtomicBool,
    /// See [`Manifest::bytes_omitted`].
    bytes_omitted: AtomicU64,
    /// The damaged chunks that were added to a pack.
    repaired: Mutex<Vec<Ref>>,
    /// Objects that must be written again although they may exist.
    damaged: Mutex<HashSet<Ref>>,
    /// The folders in which an object was found. Its writer may have died before it synced the folder.
    unsynced: Mutex<HashSet<String>>,
    /// Bounds the chunks in memory across all pages.
    buffers: Semaphore,
}

impl<'a> Upload<'a> {
    async fn prepare(
        repository: &'a Repository,
        request: &'a BackupRequest,
        source: &'a dyn Source,
        control: &'a Control,
    ) -> Result<Self> {
        let started_ms = repository.now_ms();
        let condemned = repository.condemned().await?;
        let damaged = repository.storage.names(DAMAGED, "").await?;
        let earlier = repository.list(Some(&request.volume)).await?.backups;
        repository.save_summary(&request.volume).await?;
        let tag = request.project.as_deref().map(|project| {
            let attempts = request.resume.clone().unwrap_or_else(crate::format::unique);
            repository.pack_tag(&format!("{project}/{attempts}"))
        });
        let own = earlier.iter().filter(|backup| backup.cluster == request.cluster);
        let mut upload = Self {
            repository,
            request,
            source,
            control,
            started_ms,
            base: None,
            newest_root: Vec::new(),
            after: earlier.iter().map(Manifest::sequence).fold(request.after, u64::max),
            term_min: own.map(|backup| backup.term).max().unwrap_or(0),
            condemned,
            presence: Presence::new(repository),
            packer: Packer::new(repository, control, tag),
            tag,
            has_new_chunks: AtomicBool::new(false),
            bytes_omitted: AtomicU64::new(0),
            repaired: Mutex::default(),
            damaged: Mutex::new(damaged.iter().filter_map(|name| Ref::parse(name)).collect()),
            unsynced: Mutex::default(),
            buffers: Semaphore::new(CONCURRENCY),
        };
        // The base must be seen to exist after the condemned objects were read.
        upload.base = upload.load_base().await?;
        if upload.base.is_none()
            && repository.format >= Format::Patched
            && let Some(newest) = earlier.last()
        {
            upload.newest_root = upload.load_root(newest).await?.unwrap_or_default();
        }
        Ok(upload)
    }

    async fn load_base(&self) -> Result<Option<Base>> {
        let Some(id) = &self.request.base else { return Ok(None) };
        let Some(manifest) = self.repository.usable_manifest(id).await? else { return Ok(None) };
        let root = self.load_root(&manifest).await?;
        let root_ref = manifest.root_ref()?;
        Ok(root.map(|root| Base {
            id: manifest.id,
            size: manifest.size,
            root_ref,
            root,
            locked_until_ms: manifest.locked_until_ms,
        }))
    }

    /// Returns `None` if the root is missing or corrupt.
    async fn load_root(&self, manifest: &Manifest) -> Result<Option<Vec<Counted>>> {
        let root = split_damage(self.repository.load_root(manifest, &Control::default()).await)?;
        if root.is_err() {
            self.note_loss(manifest.root_ref()?);
        }
        Ok(root.ok())
    }

    async fn image(&self, run: &Run<'_>, kind: Kind) -> Result<Manifest> {
        let request = self.request.clone();
        let geometry = self.repository.geometry;
        let time = if request.time == 0 { self.started_ms / 1000 } else { request.time };
        // The date is only a lower bound, which keeps the order among backups that store no sequence.
        let sequence = time.saturating_mul(1000).max(self.after.saturating_add(1));
        let mut root = vec![Counted::ZERO; to_usize(geometry.pages(request.size))];
        let store = |number: u64| async move { self.page(number).await.map(|page| (number, page)) };
        let mut pages = stream::iter(0..root.len() as u64).map(store).buffer_unordered(PAGE_CONCURRENCY);
        while let Some((number, page)) = pages.try_next().await? {
            root[to_usize(number)] = page;
        }
        self.finish_packs().await?;
        let old_root = self.base.as_ref().map_or(Ref::ZERO, |base| base.root_ref);
        let root_ref = self.store(Domain::Root, encode_counted(&root), old_root).await?;
        let unsynced = std::mem::take(&mut *lock(&self.unsynced));
        for folder in unsynced {
            self.repository.storage.sync_folder(&folder).await?;
        }
        self.repository.storage.sync_folder(DATA).await?;
        let locked_until_ms = self.lock_objects(run, root_ref, &root).await?;
        let chunks: u64 = root.iter().map(|page| u64::from(page.count)).sum();
        let progress = self.control.progress();
        Ok(Manifest {
            id: run.id.clone(),
            kind,
            volume: request.volume,
            size: request.size,
            time,
            started_ms: self.started_ms,
            finished_ms: self.repository.now_ms(),
            snapshot: request.snapshot,
            cluster: request.cluster,
            term: if request.historical { 0 } else { run.term.max(self.term_min) },
            policy: request.policy,
            group: request.group,
            base: self.base.as_ref().map(|base| base.id.clone()),
            data_bytes: (chunks * geometry.chunk_size).min(request.size),
            bytes_read: progress.processed,
            bytes_omitted: self.bytes_omitted.load(Ordering::Relaxed),
            bytes_uploaded: progress.transferred,
            properties: request.properties,
            root: root_ref.file_name(),
            sequence: Some(sequence),
            locked_until_ms,
        })
    }

    async fn finish_packs(&self) -> Result<()> {
        if self.packer.finish().await? >= MANY_PACKS {
            self.repository.list_packs().await?;
        }
        // The storage may run full before the next prune has enlarged the reserve.
        if let Some(packs) = self.presence.listed_packs() {
            let packed = packs.size() + self.control.progress().transferred;
            if self.repository.is_large(packed) {
                self.repository.fill_reserve(packed).await?;
            }
        }
        let markers = lock(&self.repaired).iter().map(|chunk| path(DAMAGED, &chunk.file_name())).collect();
        self.repository.storage.delete_all(markers).await?;
        self.repository.storage.sync_folder(PACKS).await
    }

    /// Applies S3 Object Lock if the location asks for it, and returns when the lock expires.
    async fn lock_objects(&self, run: &Run<'_>, root: Ref, pages: &[Counted]) -> Result<Option<u64>> {
        let Some(duration_ms) = self.repository.storage.lock_ms() else { return Ok(None) };
        let until_ms = expiry_ms(run.storage_time_ms().await?, duration_ms);
        // A repair stores a new copy under a reference that the base has too.
        let is_intact = lock(&self.damaged).is_empty();
        let base = self.base.as_ref().filter(|base| is_intact && base.locked_until_ms >= Some(until_ms));
        let index =
            NewIndex { root, pages, locked: base.map(|base| &base.root[..]), condemned: &self.condemned };
        let result = self.repository.lock_data(index, until_ms).await;
        if let Err(Error::Damaged(damage)) = &result {
            self.repository.record_damage(damage).await;
        }
        result.map(|()| Some(until_ms))
    }

    async fn packs(&self) -> Result<&Arc<Packs>> {
        self.presence.packs().await
    }

    fn has_safe_copy(&self, packs: &Packs, chunk: Ref) -> bool {
        packs.places(chunk).iter().any(|place| self.condemned.spares(place))
    }

    /// Whether the backup may rely on a copy of a chunk that is new to its volume.
    fn has_reusable_copy(&self, packs: &Packs, chunk: Ref) -> bool {
        let is_visible = |pack: Ref| self.tag.is_none_or(|tag| self.repository.has_tag(pack, tag));
        packs.places(chunk).iter().any(|place| self.condemned.spares(place) && is_visible(place.pack))
    }

    /// Has an object stored again, if the volume still has its content. That also repairs the earlier backups.
    fn note_loss(&self, object: Ref) {
        if lock(&self.damaged).insert(object) {
            self.control.update(|progress| progress.lost_objects += 1);
        }
    }

    /// Whether the backup may refer to an object of a page that [`Upload::page`] has loaded and checked.
    fn can_inherit(&self, object: Ref) -> bool {
        let is_safe = if object.is_packed() {
            self.presence.listed_packs().is_some_and(|packs| self.has_safe_copy(packs, object))
        } else {
            !self.condemned.contains(object)
        };
        object.is_zero() || (is_safe && !self.is_damaged(object))
    }

    fn can_inherit_entry(&self, entry: &PageEntry) -> bool {
        entry.objects().all(|object| self.can_inherit(object))
    }

    /// Stores one index page and its chunks.
    async fn page(&self, number: u64) -> Result<Counted> {
        let geometry = self.repository.geometry;
        let start = number * geometry.page_span();
        let range = start..(start + geometry.page_span()).min(self.request.size);
        let old = self.base.as_ref().map_or(Counted::ZERO, |base| page_at(&base.root, number));
        let changes = self.changes(range.clone()).await?;
        if old.object.is_zero() && changes.is_empty() {
            self.control.update(|progress| progress.done += range.end - range.start);
            return Ok(old);
        }
        let mut changed = Mask::of_chunks(geometry, &range, &changes);
        let mut entries = vec![PageEntry::ZERO; to_usize(geometry.page_entries)];
        // Without a base, every block counts as changed, so no entry of the newest backup is kept unchecked.
        let earlier = if self.base.is_some() { old } else { page_at(&self.newest_root, number) };
        match split_damage(self.repository.load_page(earlier.object, &Control::default()).await)? {
            Ok(inherited) => entries[..changed.len()].clone_from_slice(&inherited[..changed.len()]),
            Err(_) => {
                self.note_loss(earlier.object);
                changed.fill(Mask::ALL);
            }
        }
        if self.base.is_some() {
            for (object, _) in self.presence.lost(&entries, &Control::default()).await? {
                self.note_loss(object);
            }
        }
        self.refresh(range, &changed, &mut entries).await?;
        match entries.iter().filter(|entry| !entry.is_zero()).count() {
            0 => Ok(Counted::ZERO),
            count => {
                let object = self.store(Domain::Page, encode_page(&entries), old.object).await?;
                Ok(Counted { object, count: u32::try_from(count).expect("the geometry bounds a page") })
            }
        }
    }

    /// The parts of `range` that cannot be taken from the base.
    async fn changes(&self, range: Range<u64>) -> Result<Vec<Range<u64>>> {
        let Some(base) = &self.base else { return Ok(vec![range]) };
        let mut changes = self.source.changed(range.clone()).await.map_err(source_error(range.start))?;
        if base.size != self.request.size {
            // After a resize, the last common chunk has another end, and everything beyond it is new.
            let chunk_size = self.repository.geometry.chunk_size;
            let last_common = base.size.min(self.request.size).saturating_sub(1) / chunk_size;
            changes.push(last_common * chunk_size..u64::MAX);
        }
        changes.retain(|part| part.start < range.end && range.start < part.end);
        Ok(changes)
    }

    /// Reads those entries of a page from the source that have `changed` blocks, or that cannot be inherited.
    async fn refresh(&self, range: Range<u64>, changed: &[Mask], entries: &mut [PageEntry]) -> Result<()> {
        let geometry = self.repository.geometry;
        let mut stale = Vec::from_iter(0..changed.len());
        stale.retain(|&slot| !changed[slot].is_empty() || !self.can_inherit_entry(&entries[slot]));
        let mut allocated = Vec::new();
        if !stale.is_empty() {
            let parts = self.source.allocated(range.clone()).await.map_err(source_error(range.start))?;
            allocated = Mask::of_chunks(geometry, &range, &parts);
        }
        let mut reads = Vec::new();
        let mut skipped = range.end - range.start;
        for slot in stale {
            let old = std::mem::replace(&mut entries[slot], PageEntry::ZERO);
            if !allocated[slot].is_empty() {
                let offset = range.start + slot as u64 * geometry.chunk_size;
                let length = geometry.chunk_size.min(range.end - offset);
                skipped -= length;
                reads.push((slot, offset, length, old));
            }
        }
        self.control.update(|progress| progress.done += skipped);
        let store = |(slot, offset, length, old): (usize, u64, u64, PageEntry)| async move {
            self.chunk(offset, length, old, changed[slot]).await.map(|entry| (slot, entry))
        };
        let mut chunks = stream::iter(reads).map(store).buffer_unordered(CONCURRENCY);
        while let Some((slot, entry)) = chunks.try_next().await? {
            entries[slot] = entry;
        }
        Ok(())
    }

    async fn chunk(&self, offset: u64, length: u64, old: PageEntry, changed: Mask) -> Result<PageEntry> {
        let _buffer = self.buffers.acquire().await.map_err(|_| Error::Cancelled)?;
        if self.repository.format < Format::Packed {
            let chunk = self.store(Domain::Chunk, self.read(offset, length).await?, old.chunk).await?;
            self.control.update(|progress| progress.done += length);
            return Ok(PageEntry::whole(chunk));
        }

        // Queuing before the read keeps the chunks in the order of the image, so that a restore reads long ranges.
        let turn = async { Ok(self.packer.turn().await) };
        let mut sealed = Vec::new();
        let prepare =
            async { self.prepare_entry(self.read(offset, length).await?, old, changed, &mut sealed).await };
        let (turn, entry) = futures_util::future::try_join(turn, prepare).await?;
        self.packer.add(turn, sealed, length).await?;
        Ok(entry)
    }

    /// Reads a chunk from the source, and pads it.
    async fn read(&self, offset: u64, length: u64) -> Result<Bytes> {
        let mut data = self.source.read(offset, to_usize(length)).await.map_err(source_error(offset))?;
        if data.len() as u64 != length {
            return Err(Error::Source {
                offset,
                kind: io::ErrorKind::UnexpectedEof,
                reason: format!("got {} bytes instead of {length}", data.len()),
            });
        }
        self.control.update(|progress| progress.processed += length);
        if length < self.repository.geometry.chunk_size {
            let mut padded = vec![0; to_usize(self.repository.geometry.chunk_size)];
            padded[..data.len()].copy_from_slice(&data);
            data = padded.into();
        }
        Ok(data)
    }

    /// Returns `None` for a chunk of zeros.
    async fn identify(&self, domain: Domain, content: Bytes) -> Result<Option<[u8; 32]>> {
        let keys = self.repository.keys.clone();
        blocking(move || {
            Ok((domain != Domain::Chunk || !is_zero(&content)).then(|| keys.hash(domain, &content)))
        })
        .await
    }

    /// Whether a backup without a base may compare the chunk with the hash `id` to `entry` of the newest backup.
    async fn may_reuse_patch(&self, id: [u8; 32], entry: &PageEntry) -> Result<bool> {
        if entry.patch.is_none() || !entry.chunk.is_packed() {
            return Ok(false);
        }
        let packs = self.packs().await?;
        // The objects are looked up, because the newest backup may have been pruned or may have lost a pack.
        // A damaged object is never inherited, but the comparison can repair it.
        let is_known = |object: Ref| self.has_safe_copy(packs, object) || self.is_damaged(object);
        // A whole chunk is better if the repository has it already, or if it repairs other backups.
        let whole = Ref::packed(id);
        let prefers_whole = self.has_reusable_copy(packs, whole)
            || self.is_damaged(whole)
            || self.is_damaged(Ref { id, generation: 0 });
        Ok(!prefers_whole && entry.objects().all(is_known))
    }

    /// Returns the entry for a chunk. The objects that must be added to a pack are appended to `sealed`.
    async fn prepare_entry(
        &self,
        data: Bytes,
        mut old: PageEntry,
        changed: Mask,
        sealed: &mut Vec<(Ref, Bytes)>,
    ) -> Result<PageEntry> {
        let keys = &self.repository.keys;
        let Some(id) = self.identify(Domain::Chunk, data.clone()).await? else { return Ok(PageEntry::ZERO) };
        let whole = Ref::packed(id);
        // The volume's own newest backup has this chunk here, so reusing it reveals nothing about other projects.
        if old.chunk == whole && !self.is_damaged(whole) && self.has_safe_copy(self.packs().await?, whole) {
            return Ok(PageEntry::whole(whole));
        }
        if self.base.is_none() && !self.may_reuse_patch(id, &old).await? {
            old = PageEntry::ZERO;
        }
        if id == old.chunk.id && self.can_inherit(old.chunk) {
            return Ok(PageEntry::whole(old.chunk));
        }
        let mut may_patch = self.repository.format >= Format::Patched && self.can_inherit(old.chunk);
        if let Some(patch) = &old.patch {
            let same = patch.recreate(keys, id, &data);
            if same.is_some() && self.can_inherit_entry(&old) {
                return Ok(old);
            }
            if self.is_damaged(patch.object) {
                // The patch may lack a changed block, and its successor would lack that too.
                may_patch = false;
                if let Some(content) = same {
                    // Only the older backups need this copy.
                    sealed.extend(self.seal_unless_stored(patch.object, content).await?);
                }
            }
        }
        let loose =
            if id == old.chunk.id && !old.chunk.is_packed() { old.chunk } else { Ref { id, generation: 0 } };
        if self.is_damaged(loose) {
            // Only an object of its own repairs the backups from before the upgrade of the format.
            return self.store(Domain::Chunk, data, loose).await.map(PageEntry::whole);
        }
        // A whole chunk is better if the repository has it already, or if it repairs other backups.
        if may_patch
            && !self.is_damaged(whole)
            && !self.has_reusable_copy(self.packs().await?, whole)
            && let Some((entry, content)) = old.patched(keys, id, &data, changed)
        {
            self.bytes_omitted.fetch_add((data.len() - content.len()) as u64, Ordering::Relaxed);
            sealed.extend(self.seal_unless_stored(entry.identity(), content).await?);
            return Ok(entry);
        }
        sealed.extend(self.seal_unless_stored(whole, data).await?);
        Ok(PageEntry::whole(whole))
    }

    fn is_damaged(&self, object: Ref) -> bool {
        lock(&self.damaged).contains(&object)
    }

    /// Seals a chunk or a patch for a new pack, unless the backup may rely on an existing copy.
    async fn seal_unless_stored(&self, object: Ref, content: Bytes) -> Result<Option<(Ref, Bytes)>> {
        if self.is_damaged(object) {
            lock(&self.repaired).push(object);
        } else if self.has_reusable_copy(self.packs().await?, object) {
            return Ok(None);
        }
        self.has_new_chunks.store(true, Ordering::Relaxed);
        Ok(Some((object, self.repository.seal(&object.name(), content).await?)))
    }

    /// Whether the backup may rely on an existing object, whose sealed size is `size` bytes.
    async fn is_stored(&self, domain: Domain, name: &str, size: u64) -> Result<bool> {
        let repository = self.repository;
        // An object of another length may be truncated. If it was only compressed differently, replacing it is harmless.
        if domain == Domain::Chunk {
            return Ok(repository.storage.head(name).await?.is_some_and(|found| found.size == size));
        }

        // No scrub reads a page or a root that only deleted backups have used. They are small, so they are read here.
        let Some(sealed) = repository.storage.get_at_most(name, 0, size + 1).await? else { return Ok(false) };
        let content = repository.unseal_at_most(name, sealed, repository.content_max(domain)).await;
        Ok(split_damage(content)?.is_ok())
    }

    /// Makes sure that the repository holds `content`. `old` is the base's object in the same position.
    async fn store(&self, domain: Domain, content: Bytes, old: Ref) -> Result<Ref> {
        let repository = self.repository;
        let Some(id) = self.identify(domain, content.clone()).await? else { return Ok(Ref::ZERO) };
        if id == old.id && self.can_inherit(old) {
            return Ok(old);
        }
        // A damaged object is overwritten under its own name, which also repairs the older backups.
        let mut object = if id == old.id && !old.is_packed() { old } else { Ref { id, generation: 0 } };
        while self.condemned.contains(object) {
            object.generation += 1;
        }
        let name = object.name();
        let damaged = self.is_damaged(object);
        let sealed = repository.seal(&name, content).await?;
        if !damaged
            && self.tag.is_none()
            && !self.has_new_chunks.load(Ordering::Relaxed)
            && self.is_stored(domain, &name, sealed.len() as u64).await?
        {
            lock(&self.unsynced).insert(object.folder());
            return Ok(object);
        }
        self.control.throttle(sealed.len()).await;
        repository.storage.put(&name, sealed.clone()).await?;
        self.control.count_transfer(sealed.len() as u64);
        // The spare of a changed page would double a small backup, so the next scrub writes that one.
        if domain == Domain::Root || (domain == Domain::Page && old.is_zero()) {
            self.control.transfer(sealed.len()).await;
            repository.put_spare(object, sealed).await?;
        }
        if damaged {
            repository.storage.delete(&path(DAMAGED, &object.file_name())).await?;
        }
        Ok(object)
    }
}

fn source_error(offset: u64) -> impl FnOnce(io::Error) -> Error {
    move |error| Error::Source { offset, kind: error.kind(), reason: error.to_string() }
}

/// Compares slices, which uses `memcmp` and is fast at every optimization level.
pub(crate) fn is_zero(data: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    data.chunks(ZEROS.len()).all(|block| block == &ZEROS[..block.len()])
}
