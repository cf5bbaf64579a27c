//! Random access to a backup, for instant restores.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::format::chunks::Chunk;
use crate::format::index::{Counted, Ref, page_at};
use crate::format::patch::PageEntry;
use crate::{BoxFuture, CONCURRENCY, Control, Error, Manifest, Repository, Result, lock, to_usize};

/// The number of index pages that a reader keeps: 12 MiB without patches, which cover 256 GiB by default.
const CACHED_PAGES: usize = 256;

type Page = Arc<Vec<PageEntry>>;

/// Caches the chunks that a [`Reader`] fetches. A key is printable ASCII, is unique across repositories, reveals
/// nothing about the data, and always stands for the same plaintext.
pub trait ChunkCache: Send + Sync {
    /// Looks up the plaintext of a chunk. The result is trusted, so it must come from this process's memory.
    fn get_decoded(&self, key: &str) -> Option<Bytes>;

    /// Offers the plaintext of a chunk.
    fn put_decoded(&self, key: &str, chunk: Bytes);

    /// Looks up the encrypted object after `get_decoded` missed. The result is authenticated, and a wrong one is
    /// treated as a miss, so it may come from a shared server. Return `None` if that server fails.
    fn get_sealed<'a>(&'a self, _key: &'a str) -> BoxFuture<'a, Option<Bytes>> {
        Box::pin(async { None })
    }

    /// Offers an encrypted object that was downloaded and authenticated. The read waits for this call.
    fn put_sealed<'a>(&'a self, _key: &'a str, _object: Bytes) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }
}

/// A range of a backup that is either stored or known to be zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// Where the range begins, in bytes.
    pub offset: u64,
    /// Its length in bytes.
    pub length: u64,
    /// False if the range reads as zeros and is not stored.
    pub allocated: bool,
}

/// Reads any part of a backup. Calls may run concurrently. Pin the backup if a prune could delete it meanwhile.
pub struct Reader {
    repository: Repository,
    manifest: Manifest,
    root: Vec<Counted>,
    cache: Option<Arc<dyn ChunkCache>>,
    control: Control,
    /// The least recently used page is at the front.
    pages: Mutex<VecDeque<(Ref, Page)>>,
    /// One lock for each first byte of an ID, so that concurrent reads of one object download it once.
    fetching: Vec<tokio::sync::Mutex<()>>,
}

impl Repository {
    /// Opens a backup for random access, with three requests. Without a cache, each read downloads whole chunks.
    pub async fn reader(&self, id: &str, cache: Option<Arc<dyn ChunkCache>>) -> Result<Reader> {
        let manifest = self.manifest(id).await?;
        let control = Control::default();
        let root = self.attribute(id, self.load_root(&manifest, &control).await).await?;
        let fetching = (0..=u8::MAX).map(|_| tokio::sync::Mutex::new(())).collect();
        let repository = self.clone();
        Ok(Reader { repository, manifest, root, cache, control, pages: Mutex::default(), fetching })
    }
}

impl Reader {
    /// The backup's manifest.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The size of the image in bytes.
    pub fn size(&self) -> u64 {
        self.manifest.size
    }

    /// The size of a chunk in bytes, which is the unit of caching and of block status.
    pub fn chunk_size(&self) -> u64 {
        self.repository.geometry.chunk_size
    }

    /// The bytes that this reader has downloaded from the repository.
    pub fn downloaded(&self) -> u64 {
        self.control.progress().transferred
    }

    /// Reads exactly `length` bytes.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if the range exceeds the image, and [`Error::DamagedBackup`], among others.
    pub async fn read_at(&self, offset: u64, length: usize) -> Result<Bytes> {
        let range = self.range(offset, length as u64)?;
        let size = self.chunk_size();
        let end = range.end;
        let read = |index: u64| self.piece(offset.max(index * size)..end.min((index + 1) * size));
        let indexes = offset / size..end.div_ceil(size);
        match indexes.end - indexes.start {
            _ if length == 0 => Ok(Bytes::new()),
            1 => read(indexes.start).await,
            _ => {
                let mut pieces = stream::iter(indexes).map(read).buffered(CONCURRENCY);
                let mut data = Vec::with_capacity(length);
                while let Some(piece) = pieces.try_next().await? {
                    data.extend_from_slice(&piece);
                }
                Ok(data.into())
            }
        }
    }

    /// Loads the chunk at `offset` into the cache, for read-ahead. An offset beyond the end is ignored.
    pub async fn prefetch(&self, offset: u64) -> Result<()> {
        if offset < self.size() { self.piece(offset..offset + 1).await.map(drop) } else { Ok(()) }
    }

    /// Divides a range into stored and zero extents, which cover it exactly. It reads only the index.
    pub async fn block_status(&self, offset: u64, length: u64) -> Result<Vec<Extent>> {
        let range = self.range(offset, length)?;
        let geometry = self.repository.geometry;
        let mut extents: Vec<Extent> = Vec::new();
        let mut offset = range.start;
        while offset < range.end {
            let stored = u64::from(page_at(&self.root, offset / geometry.page_span()).count);
            let (allocated, unit) = if stored == 0 || stored == geometry.page_entries {
                (stored > 0, geometry.page_span())
            } else {
                let chunk = self.repository.attribute(&self.manifest.id, self.locate(offset).await).await?;
                (!chunk.is_zero(), geometry.chunk_size)
            };
            let length = (unit - offset % unit).min(range.end - offset);
            match extents.last_mut() {
                Some(last) if last.allocated == allocated => last.length += length,
                _ => extents.push(Extent { offset, length, allocated }),
            }
            offset += length;
        }
        Ok(extents)
    }

    fn range(&self, offset: u64, length: u64) -> Result<Range<u64>> {
        let Manifest { id, size, .. } = &self.manifest;
        offset.checked_add(length).filter(|end| end <= size).map(|end| offset..end).ok_or_else(|| {
            Error::Invalid(format!(
                "cannot read {length} bytes at offset {offset}: backup {id} has {size} bytes"
            ))
        })
    }

    /// Reads a range within one chunk.
    async fn piece(&self, range: Range<u64>) -> Result<Bytes> {
        let start = to_usize(range.start % self.chunk_size());
        let length = to_usize(range.end - range.start);
        let read = async {
            match self.locate(range.start).await? {
                entry if entry.is_zero() => Ok(vec![0; length].into()),
                entry => Ok(self.content(entry).await?.slice(start..start + length)),
            }
        };
        self.repository.attribute(&self.manifest.id, read.await).await
    }

    /// The chunk that contains `offset`.
    async fn locate(&self, offset: u64) -> Result<PageEntry> {
        let geometry = self.repository.geometry;
        let page = page_at(&self.root, offset / geometry.page_span()).object;
        let slot = to_usize(offset / geometry.chunk_size % geometry.page_entries);
        if page.is_zero() {
            return Ok(PageEntry::ZERO);
        }
        if let Some(entries) = self.cached_page(page) {
            return Ok(entries[slot].clone());
        }
        let _fetching = self.fetching[usize::from(page.id[0])].lock().await;
        if let Some(entries) = self.cached_page(page) {
            return Ok(entries[slot].clone());
        }
        let entries = Arc::new(self.repository.load_page(page, &self.control).await?);
        let mut pages = lock(&self.pages);
        if pages.len() == CACHED_PAGES {
            pages.pop_front();
        }
        pages.push_back((page, entries.clone()));
        Ok(entries[slot].clone())
    }

    fn cached_page(&self, page: Ref) -> Option<Page> {
        let mut pages = lock(&self.pages);
        let position = pages.iter().rposition(|(cached, _)| *cached == page)?;
        let (_, entries) = pages.remove(position)?;
        pages.push_back((page, entries.clone()));
        Some(entries)
    }

    fn cache_key(&self, object: Ref) -> String {
        format!("{}/{}", self.repository.id, object.file_name())
    }

    async fn content(&self, entry: PageEntry) -> Result<Bytes> {
        let Some(cache) = &self.cache else { return self.fetch(entry).await };
        let key = self.cache_key(entry.identity());
        let _fetching = self.fetching[usize::from(entry.identity().id[0])].lock().await;
        if let Some(data) = cache.get_decoded(&key).filter(|data| data.len() as u64 == self.chunk_size()) {
            return Ok(data);
        }
        let data = self.fetch(entry).await?;
        cache.put_decoded(&key, data.clone());
        Ok(data)
    }

    async fn fetch(&self, entry: PageEntry) -> Result<Bytes> {
        let parts = try_join_all(entry.objects().map(|object| self.fetch_object(object))).await?;
        self.repository.assemble(entry, parts).await
    }

    /// Gets a chunk or a patch from the shared cache, or else from the repository.
    async fn fetch_object(&self, object: Ref) -> Result<Bytes> {
        let key = self.cache_key(object);
        if let Some(cache) = &self.cache
            && let Some(sealed) = cache.get_sealed(&key).await
            && let Ok(data) = self.repository.unseal_chunk(object, sealed).await
        {
            return Ok(data);
        }
        let Chunk { sealed, data } = self.repository.load_chunk(object, &self.control).await?;
        if let Some(cache) = &self.cache {
            cache.put_sealed(&key, sealed).await;
        }
        Ok(data)
    }
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Reader({})", self.manifest.id)
    }
}
