//! Reading chunks and patches, wherever they are stored. Neighbours in a pack are read with one request.

use bytes::Bytes;
use futures_util::future::try_join_all;

use super::index::Ref;
use super::pack::Place;
use super::patch::PageEntry;
use super::seal::Domain;
use crate::error::split_damage;
use crate::{Control, Damage, Error, Problem, Repository, Result, blocking, to_usize};

/// The most chunks that are read together.
const GROUP_MAX: u64 = 8;
/// The number of such groups that one operation has in flight.
pub const GROUP_CONCURRENCY: usize = 4;
/// How often a reader looks for a chunk in a later listing. The first may have begun before a prune moved the chunk,
/// and a listing that overlaps the move can miss both packs.
const LISTINGS: usize = 3;

/// A chunk or a patch that was authenticated.
pub struct Chunk {
    pub sealed: Bytes,
    pub data: Bytes,
}

/// The outcome of reading one chunk.
pub type Found = Result<Chunk, Damage>;

fn missing(chunk: Ref) -> Found {
    Err(Damage { object: chunk.name(), problem: Problem::Missing })
}

impl Repository {
    /// How many chunks to read together. Under a bandwidth limit, the groups in flight take about a second.
    pub(crate) fn group_length(&self, control: &Control) -> usize {
        let bytes = control.limit().unwrap_or(u64::MAX) / GROUP_CONCURRENCY as u64;
        to_usize((bytes / self.geometry.chunk_size).clamp(1, GROUP_MAX))
    }

    pub(crate) async fn load_chunk(&self, chunk: Ref, control: &Control) -> Result<Chunk> {
        self.load_chunks(&[chunk], control).await?.remove(0).map_err(Error::Damaged)
    }

    /// Calls [`PageEntry::assemble`] off the async threads, if there is a patch to apply.
    pub(crate) async fn assemble(&self, entry: PageEntry, parts: Vec<Bytes>) -> Result<Bytes> {
        let keys = self.keys.clone();
        let geometry = self.geometry;
        let has_patch = entry.patch.is_some();
        let work = move || entry.assemble(&keys, geometry, parts);
        if has_patch { blocking(work).await } else { work() }
    }

    /// Reads a group of chunks, and returns the outcomes in the same order.
    pub(crate) async fn load_chunks(&self, chunks: &[Ref], control: &Control) -> Result<Vec<Found>> {
        let mut found = try_join_all(chunks.iter().map(|&chunk| self.load_loose(chunk, control))).await?;
        let mut packs = self.tables.latest();
        for listing in 0..=LISTINGS {
            let open =
                Vec::from_iter((0..chunks.len()).filter(|&i| chunks[i].is_packed() && found[i].is_err()));
            if open.is_empty() {
                break;
            }
            if listing > 0 {
                packs = self.packs_after(&packs).await?;
            }
            let wanted = Vec::from_iter(open.iter().map(|&i| (chunks[i], packs.places(chunks[i]))));
            for (index, outcome) in open.into_iter().zip(self.load_copies(&wanted, control).await?) {
                found[index] = outcome;
            }
        }
        Ok(found)
    }

    async fn load_loose(&self, chunk: Ref, control: &Control) -> Result<Found> {
        if chunk.is_packed() {
            return Ok(missing(chunk));
        }
        let result = self.download(chunk, Domain::Chunk, control).await;
        split_damage(result.map(|(sealed, data)| Chunk { sealed, data }))
    }

    async fn authenticate(&self, chunk: Ref, sealed: Bytes) -> Result<Found> {
        split_damage(self.unseal_chunk(chunk, sealed.clone()).await.map(|data| Chunk { sealed, data }))
    }

    /// Reads each chunk from the first of its places at which it is intact.
    pub(crate) async fn load_copies(
        &self,
        wanted: &[(Ref, Vec<Place>)],
        control: &Control,
    ) -> Result<Vec<Found>> {
        let mut found = Vec::from_iter(wanted.iter().map(|(chunk, _)| missing(*chunk)));
        let copies = wanted.iter().map(|(_, places)| places.len()).max().unwrap_or(0);
        for copy in 0..copies {
            let mut reads = Vec::new();
            for (index, (chunk, places)) in wanted.iter().enumerate() {
                if let Some(place) = places.get(copy).filter(|_| found[index].is_err()) {
                    reads.push(Read { index, chunk: *chunk, place: place.clone() });
                }
            }
            reads.sort_by_key(|read| (read.place.pack, read.place.range.start));
            let spans =
                Vec::from_iter(reads.chunk_by(Read::adjoins).map(|span| self.load_span(span, control)));
            for (index, outcome) in try_join_all(spans).await?.into_iter().flatten() {
                found[index] = outcome;
            }
        }
        Ok(found)
    }

    /// Returns nothing if the pack is gone.
    async fn load_span(&self, span: &[Read], control: &Control) -> Result<Vec<(usize, Found)>> {
        let mut found = self.load_span_from(span, 0, control).await?;
        for version in self.storage.versions(&span[0].place.pack.name()).skip(1) {
            if !found.is_empty() && found.iter().all(|(_, outcome)| outcome.is_ok()) {
                break;
            }
            let other = self.load_span_from(span, version, control).await?;
            if found.is_empty() {
                found = other;
                continue;
            }
            for (old, new) in found.iter_mut().zip(other) {
                if old.1.is_err() {
                    *old = new;
                }
            }
        }
        Ok(found)
    }

    async fn load_span_from(
        &self,
        span: &[Read],
        version: usize,
        control: &Control,
    ) -> Result<Vec<(usize, Found)>> {
        let Place { pack, range, .. } = &span[0].place;
        let range = range.start..span[span.len() - 1].place.range.end;
        let Some(bytes) = self.storage.get_range(&pack.name(), version, range.clone()).await? else {
            return Ok(Vec::new());
        };
        control.transfer(bytes.len()).await;
        let position = |offset: u64| to_usize(offset - range.start).min(bytes.len());
        let mut found = Vec::new();
        for read in span {
            let sealed = bytes.slice(position(read.place.range.start)..position(read.place.range.end));
            found.push((read.index, self.authenticate(read.chunk, sealed).await?));
        }
        Ok(found)
    }
}

struct Read {
    /// The position of the chunk in the caller's list.
    index: usize,
    chunk: Ref,
    place: Place,
}

impl Read {
    fn adjoins(&self, next: &Self) -> bool {
        self.place.pack == next.place.pack && next.place.range.start <= self.place.range.end
    }
}
