//! Packs, which hold many chunks in one object, and the map from a chunk to its copies.
//!
//! A pack never changes, and its name is never used again. Its table may therefore be cached anywhere and for any
//! time. Only a listing or a read shows that the pack still exists, and has its full length.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::index::Ref;
use super::seal::{Domain, TRAILER, random};
use super::{PACKS, TABLES};
use crate::error::split_damage;
use crate::storage::Entry;
use crate::{CONCURRENCY, Geometry, Repository, Result, blocking, lock, to_usize};

/// A row of a table: the ID of a chunk, and the offset at which the chunk ends.
const ROW_SIZE: usize = 36;
/// The number of objects in `tables/`, among which the copies of the tables are divided.
const SHARDS: usize = 16;
/// Fewer tables than this are not worth reading or writing a shard.
const SHARD_MIN: usize = 4;
/// Larger tables are read one at a time, because the storage can list many packs that claim to have one.
const TABLE_SIZE_USUAL: u64 = 1 << 20;
/// The bytes of a pack's ID that are random, and those that hold its tag.
const NONCE_BYTES: Range<usize> = 0..20;
const TAG_BYTES: Range<usize> = 20..28;

/// Identifies the project whose backup has uploaded a pack. Only a holder of the key can recognize it in the pack's ID.
#[derive(Clone, Copy)]
pub struct PackTag([u8; 32]);

fn to_u32(value: usize) -> u32 {
    u32::try_from(value).expect("the geometry bounds a pack")
}

/// The last four bytes of a row or of an ID, as a number.
fn last_word(bytes: &[u8]) -> u32 {
    u32::from_le_bytes(*bytes.last_chunk().expect("rows and IDs are longer"))
}

/// A pack that is being filled.
#[derive(Default)]
pub struct NewPack {
    chunks: Vec<u8>,
    table: Vec<u8>,
}

impl NewPack {
    /// The size of its sealed chunks in bytes.
    pub fn size(&self) -> u64 {
        self.chunks.len() as u64
    }

    pub fn push(&mut self, chunk: Ref, sealed: &[u8]) {
        self.chunks.extend_from_slice(sealed);
        self.table.extend_from_slice(&chunk.id);
        self.table.extend_from_slice(&to_u32(self.chunks.len()).to_le_bytes());
    }

    /// A copy of its table, for [`NewPack::divide`].
    pub fn rows(&self) -> Vec<u8> {
        self.table.clone()
    }

    /// Divides a sealed pack with these `rows` into packs that are closed at `size` bytes.
    pub fn divide(rows: &[u8], sealed: &[u8], size: u64) -> Vec<Self> {
        let mut parts = Vec::<Self>::new();
        let mut start = 0;
        for row in rows.chunks(ROW_SIZE) {
            if parts.last().is_none_or(|part| part.size() >= size) {
                parts.push(Self::default());
            }
            let chunk = Ref::packed(*row.first_chunk().expect("a row begins with an ID"));
            let end = last_word(row) as usize;
            parts.last_mut().expect("one was just added").push(chunk, &sealed[start..end]);
            start = end;
        }
        parts
    }

    /// Allocates at once, because growing by doubling would take twice the memory.
    pub fn reserve(&mut self, total: u64) {
        self.chunks.reserve_exact(to_usize(total.saturating_sub(self.size())));
    }
}

/// Where one copy of a chunk is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    pub pack: Ref,
    pub range: Range<u64>,
    /// Whether the pack has lost its table. Only a cached table or a spare then leads to this copy, so nothing may rely on it.
    pub is_truncated: bool,
}

/// A pack whose table is known.
pub struct Pack {
    pub object: Ref,
    pub size: u64,
    pub modified_ms: i64,
    pub table: Bytes,
    /// See [`Place::is_truncated`].
    pub is_truncated: bool,
}

impl Pack {
    fn row(&self, row: usize) -> (Ref, Place) {
        let bytes = &self.table[row * ROW_SIZE..][..ROW_SIZE];
        let start = if row == 0 { 0 } else { last_word(&self.table[..row * ROW_SIZE]) };
        let chunk = Ref::packed(*bytes.first_chunk().expect("a row begins with an ID"));
        let range = start.into()..last_word(bytes).into();
        (chunk, Place { pack: self.object, range, is_truncated: self.is_truncated })
    }

    pub fn chunks(&self) -> impl Iterator<Item = (Ref, Place)> {
        (0..self.table.len() / ROW_SIZE).map(|row| self.row(row))
    }

    /// The size of all its chunks in bytes.
    pub fn payload(&self) -> u64 {
        last_word(&self.object.id).into()
    }
}

/// The packs that one listing has found. It takes 48 bytes of memory for each chunk.
#[derive(Default)]
pub struct Packs {
    /// The newest comes first, because a second copy of a chunk is written to replace the first. Truncated packs come last.
    pub all: Vec<Pack>,
    /// For each copy of a chunk: a part of its ID, its pack and its row. Sorted.
    rows: Vec<[u32; 3]>,
    /// For each shard, the number of tables by which it is known to be out of date.
    unsaved: [usize; SHARDS],
}

impl Packs {
    /// Takes over the sorted rows of `old`, because each backup lists the packs and finds only a few new ones.
    fn new(mut all: Vec<Pack>, unsaved: [usize; SHARDS], old: &Self) -> Self {
        all.sort_by_key(|pack| (pack.is_truncated, std::cmp::Reverse(pack.modified_ms), pack.object));
        // The versions of a pack share its name, so only the address shows that a table is the same.
        let key = |pack: &Pack| (pack.object, pack.size, pack.table.as_ptr());
        let mut added: HashMap<_, _> =
            all.iter().enumerate().map(|(index, pack)| (key(pack), index)).collect();
        let new_indexes = Vec::from_iter(old.all.iter().map(|pack| added.remove(&key(pack))));
        let mut rows = Vec::with_capacity(all.iter().map(|pack| pack.table.len() / ROW_SIZE).sum());
        for &[id, pack, row] in &old.rows {
            rows.extend(new_indexes[pack as usize].map(|index| [id, to_u32(index), row]));
        }
        for index in added.into_values() {
            let pack = &all[index];
            for (row, (chunk, place)) in pack.chunks().enumerate() {
                // A truncated pack has lost its last chunks.
                if place.range.end <= pack.size {
                    rows.push([last_word(&chunk.id), to_u32(index), to_u32(row)]);
                }
            }
        }
        // Unlike the unstable sort, this takes linear time for the part that is sorted already.
        rows.sort();
        Self { all, rows, unsaved }
    }

    /// The size of all packs in bytes.
    pub fn size(&self) -> u64 {
        self.all.iter().map(|pack| pack.size).sum()
    }

    /// The copies of a packed chunk, newest first.
    pub fn places(&self, chunk: Ref) -> Vec<Place> {
        let key = last_word(&chunk.id);
        let rows = self.rows[self.rows.partition_point(|row| row[0] < key)..].iter();
        rows.take_while(|row| row[0] == key)
            .map(|&[_, pack, row]| self.all[pack as usize].row(row as usize))
            .filter_map(|(found, place)| (found == chunk).then_some(place))
            .collect()
    }
}

/// Remembers which chunks the packs of one repository hold. Clones share their memory.
#[derive(Clone, Default)]
pub struct TableCache {
    packs: Arc<Mutex<Arc<Packs>>>,
    listing: Arc<tokio::sync::Mutex<()>>,
    large_table: Arc<tokio::sync::Mutex<()>>,
}

impl TableCache {
    /// The result of the latest listing, which may be out of date.
    pub(crate) fn latest(&self) -> Arc<Packs> {
        lock(&self.packs).clone()
    }
}

/// Whether the rows ascend, and none describes more bytes than a sealed chunk can have.
fn is_table(table: &[u8], geometry: Geometry) -> bool {
    let offsets = std::iter::once(0).chain(table.chunks(ROW_SIZE).map(last_word));
    let chunk_max = geometry.chunk_size + TRAILER as u64;
    table.len().is_multiple_of(ROW_SIZE)
        && offsets.is_sorted_by(|a, b| a < b && u64::from(b - a) <= chunk_max)
}

fn decode_shard(mut bytes: &[u8], geometry: Geometry) -> Option<HashMap<Ref, Bytes>> {
    let mut tables = HashMap::new();
    while !bytes.is_empty() {
        let (head, rest) = bytes.split_at_checked(ROW_SIZE)?;
        let (table, rest) = rest.split_at_checked(last_word(head) as usize)?;
        tables.insert(
            Ref::pack(*head.first_chunk()?),
            is_table(table, geometry).then(|| Bytes::copy_from_slice(table))?,
        );
        bytes = rest;
    }
    Some(tables)
}

fn encode_shard(packs: &[Pack]) -> Bytes {
    let mut out = Vec::new();
    for pack in packs {
        out.extend_from_slice(&pack.object.id);
        out.extend_from_slice(&to_u32(pack.table.len()).to_le_bytes());
        out.extend_from_slice(&pack.table);
    }
    out.into()
}

impl Repository {
    /// Returns the name and the bytes of a finished pack.
    pub(crate) async fn seal_pack(&self, pack: NewPack, tag: Option<PackTag>) -> Result<(Ref, Bytes)> {
        let NewPack { mut chunks, table } = pack;
        let mut id = random::<32>();
        if let Some(tag) = tag {
            let mark = self.mark_of(tag, id);
            id[TAG_BYTES].copy_from_slice(&mark[TAG_BYTES]);
        }
        id[28..].copy_from_slice(&to_u32(chunks.len()).to_le_bytes());
        let object = Ref::pack(id);
        chunks.extend_from_slice(&self.seal(&object.name(), table.into()).await?);
        Ok((object, chunks.into()))
    }

    pub(crate) fn pack_tag(&self, project: &str) -> PackTag {
        PackTag(self.keys.hash(Domain::Project, project.as_bytes()))
    }

    pub(crate) fn has_tag(&self, pack: Ref, tag: PackTag) -> bool {
        pack.id[TAG_BYTES] == self.mark_of(tag, pack.id)[TAG_BYTES]
    }

    fn mark_of(&self, tag: PackTag, pack: [u8; 32]) -> [u8; 32] {
        self.keys.hash(Domain::Project, &[&tag.0[..], &pack[NONCE_BYTES]].concat())
    }

    /// A handle that knows no tables, so that it finds only what a restore on a new host would find.
    pub(crate) fn without_cached_tables(&self) -> Self {
        Self { tables: TableCache::default(), ..self.clone() }
    }

    /// Lists the packs now, and updates the shards that are far out of date.
    pub(crate) async fn list_packs(&self) -> Result<Arc<Packs>> {
        let _listing = self.tables.listing.lock().await;
        self.load_packs(true).await
    }

    /// Returns a later listing than `seen`. It writes nothing, and concurrent readers share one listing.
    pub(crate) async fn packs_after(&self, seen: &Arc<Packs>) -> Result<Arc<Packs>> {
        let _listing = self.tables.listing.lock().await;
        let latest = self.tables.latest();
        if Arc::ptr_eq(&latest, seen) { self.load_packs(false).await } else { Ok(latest) }
    }

    async fn load_packs(&self, may_write: bool) -> Result<Arc<Packs>> {
        let mut shards = vec![Vec::new(); SHARDS];
        let visit = |entry: Entry| {
            if let Some(object) = Ref::parse(&entry.name).filter(|object| object.is_pack()) {
                shards[usize::from(object.id[0] >> 4)].push((object, entry));
            }
        };
        self.storage.scan(PACKS, visit).await?;
        let old = self.tables.latest();
        let mut known: HashMap<_, _> = old.all.iter().map(|pack| (pack.object, pack.table.clone())).collect();
        let examined: HashMap<_, _> =
            old.all.iter().map(|pack| ((pack.object, pack.size), pack.is_truncated)).collect();
        let mut unsaved = old.unsaved;
        let mut all = Vec::new();
        for (shard, listed) in shards.into_iter().enumerate() {
            let name = format!("{TABLES}/{shard:x}");
            let unknown = listed.iter().filter(|(object, _)| !known.contains_key(object)).count();
            unsaved[shard] += unknown;
            if unknown >= SHARD_MIN {
                let bytes = split_damage(self.get_sealed(&name).await)?.ok().flatten();
                let saved = bytes.and_then(|bytes| decode_shard(&bytes, self.geometry)).unwrap_or_default();
                let common = listed.iter().filter(|(object, _)| saved.contains_key(object)).count();
                unsaved[shard] = listed.len() - common + saved.len().saturating_sub(common);
                known.extend(saved);
            }
            let load = |(object, entry): (Ref, Entry)| {
                let was_truncated = examined.get(&(object, entry.size)).copied();
                self.load_pack(object, entry, known.remove(&object), was_truncated)
            };
            let packs: Vec<_> = stream::iter(listed).map(load).buffered(CONCURRENCY).try_collect().await?;
            let packs: Vec<Pack> = packs.into_iter().flatten().collect();
            if may_write && unsaved[shard] >= SHARD_MIN.max(packs.len() / 64) {
                match self.put_sealed(&name, encode_shard(&packs)).await {
                    Ok(()) => unsaved[shard] = 0,
                    Err(error) => tracing::warn!(%error, "cannot save the tables of the packs"),
                }
            }
            all.extend(packs);
        }
        let packs = Arc::new(blocking(move || Ok(Packs::new(all, unsaved, &old))).await?);
        *lock(&self.tables.packs) = packs.clone();
        Ok(packs)
    }

    /// Describes a listed pack. `table` is a cached copy of its table, and `was_truncated` is the result of an earlier
    /// call for the same size.
    async fn load_pack(
        &self,
        object: Ref,
        entry: Entry,
        table: Option<Bytes>,
        was_truncated: Option<bool>,
    ) -> Result<Vec<Pack>> {
        let has_one_version = self.storage.versions(&object.name()).len() == 1;
        let table = match table {
            Some(table) if has_one_version => table,
            _ => return self.read_tables_or_spare(object, &entry).await,
        };
        // A table consists mostly of hashes, so it is rarely compressed. Only then does its length take a request.
        let uncompressed_size = u64::from(last_word(&object.id)) + (table.len() + TRAILER) as u64;
        let is_truncated = match was_truncated {
            Some(is_truncated) => is_truncated,
            None if entry.size == uncompressed_size => false,
            None => self.read_tables(object, &entry).await?.is_empty(),
        };
        Ok(vec![Pack { object, size: entry.size, modified_ms: entry.modified_ms, table, is_truncated }])
    }

    /// Returns nothing if the table and its spare are unreadable. No backup then relies on the pack, and no prune
    /// deletes it.
    async fn read_tables_or_spare(&self, object: Ref, entry: &Entry) -> Result<Vec<Pack>> {
        let mut packs = self.read_tables(object, entry).await?;
        if packs.is_empty() {
            let _large = self.tables.large_table.lock().await;
            if let Some((_, table)) = self.load_spare(object, self.table_max()).await?
                && is_table(&table, self.geometry)
            {
                let Entry { size, modified_ms, .. } = *entry;
                packs.push(Pack { object, size, modified_ms, table, is_truncated: true });
            }
        }
        Ok(packs)
    }

    /// Whether the table at the end of a pack can be read now.
    pub(crate) async fn has_own_table(&self, pack: &Pack) -> Result<bool> {
        let entry = Entry { name: String::new(), size: pack.size, modified_ms: pack.modified_ms };
        Ok(!self.read_tables(pack.object, &entry).await?.is_empty())
    }

    /// The most bytes of a table. A row is shorter than the smallest sealed chunk.
    fn table_max(&self) -> u64 {
        self.geometry.pack_capacity()
    }

    /// Returns nothing if the table is unreadable.
    ///
    /// Each version with a readable table counts as a pack, because only reading the chunks shows which is genuine.
    async fn read_tables(&self, object: Ref, entry: &Entry) -> Result<Vec<Pack>> {
        let name = object.name();
        let versions = self.storage.versions(&name);
        let modified_ms = entry.modified_ms;
        let mut packs = Vec::new();
        for version in versions {
            let size = self.storage.past_version(&name, version).map_or(entry.size, |found| found.size);
            let start = u64::from(last_word(&object.id));
            let range = start..size.min(start + self.table_max() + TRAILER as u64);
            let is_large = range.end.saturating_sub(start) > TABLE_SIZE_USUAL;
            let _large = if is_large { Some(self.tables.large_table.lock().await) } else { None };
            let Some(sealed) = self.storage.get_range(&name, version, range).await? else { continue };
            match split_damage(self.unseal_at_most(&name, sealed, self.table_max()).await)? {
                Ok(table) if is_table(&table, self.geometry) => {
                    packs.push(Pack { object, size, modified_ms, table, is_truncated: false });
                }
                _ => tracing::warn!(pack = %name, "the table of a pack is corrupt"),
            }
        }
        Ok(packs)
    }
}
