//! The periodic verification, which reads a part of the data in each run.
//!
//! A *scrub* reads the packs that have gone unread for the longest, and then checks that every object of every backup
//! exists. The repository records when each pack was last read, so an interrupted scrub resumes, and clusters that share
//! the repository share the work. That record is sealed. The storage can only make it older, which costs reads.

use std::collections::{HashMap, HashSet};
use std::sync::Mutex;

use bytes::Bytes;

use crate::error::split_damage;
use crate::format::index::Ref;
use crate::format::pack::{NewPack, Pack, Packs, Place};
use crate::format::seal::Domain;
use crate::format::{DAMAGED, READ_TIMES, config};
use crate::{Control, Damage, Error, Problem, Repository, Result, VerifyReport, blocking, lock, to_usize};

/// The size of an entry in [`READ_TIMES`]: an object's fingerprint, and a time in milliseconds since 1970.
const ENTRY_SIZE: usize = 16;
/// The number of chunks whose space one request reads.
const SPAN_CHUNKS: u64 = 8;
/// How often a running scrub saves its progress.
const SAVE_INTERVAL_MS: u64 = 10 * 60 * 1000;

/// How much of the data one scrub reads. New packs come first, while the volumes still have their data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrubOptions {
    /// Data that has not been read for this many milliseconds, or never, is read in any case.
    pub due_after_ms: Option<u64>,
    /// Beyond that, the scrub reads one part in this many, so that the data does not fall due all at once.
    pub parts: u64,
}

/// The result of a scrub.
#[derive(Debug, Clone, Default)]
pub struct ScrubReport {
    /// The state of all backups.
    pub backups: VerifyReport,
    /// The size of all packs in bytes.
    pub stored_bytes: u64,
    /// The bytes that the check of the indexes has downloaded.
    pub index_bytes: u64,
}

/// The state of a scrub that the check of the backups shares.
pub(crate) struct Scrub {
    options: ScrubOptions,
    now_ms: u64,
    /// When each pack, loose chunk and spare of an index object was last read intact, by [`Ref::fingerprint`].
    read_ms: Mutex<HashMap<u64, u64>>,
    /// The objects that have a spare.
    pub spares: HashSet<Ref>,
    /// The chunks that were found corrupt. Their marks may be missing, because the storage is full.
    pub corrupt: HashSet<Ref>,
}

impl Scrub {
    /// When an object was last read, or 0. A time in the future comes from a wrong clock, and must not delay a read.
    fn read_ms(&self, object: Ref) -> u64 {
        let time_ms = lock(&self.read_ms).get(&object.fingerprint()).copied().unwrap_or(0);
        if time_ms <= self.now_ms { time_ms } else { 0 }
    }

    /// When the newest copy of a chunk was last read, or 0.
    pub fn chunk_read_ms(&self, packs: &Packs, chunk: Ref) -> u64 {
        if chunk.is_packed() {
            packs.places(chunk).first().map_or(0, |place| self.read_ms(place.pack))
        } else {
            self.read_ms(chunk)
        }
    }

    pub fn note_read(&self, object: Ref) {
        lock(&self.read_ms).insert(object.fingerprint(), self.now_ms);
    }

    fn is_overdue(&self, object: Ref) -> bool {
        let read_ms = self.read_ms(object);
        self.options.due_after_ms.is_some_and(|after_ms| read_ms == 0 || self.now_ms - read_ms >= after_ms)
    }

    /// Whether the check of the backups must read a chunk of format 1, or the spare of an index object.
    pub fn must_read(&self, chunk: Ref) -> bool {
        let is_sampled =
            || chunk.fingerprint().wrapping_add(self.now_ms).is_multiple_of(self.options.parts.max(1));
        !chunk.is_packed() && (self.is_overdue(chunk) || is_sampled())
    }

    /// The packs to read, in that order. `marked` are the names of the damage markers.
    fn choose<'a>(&self, packs: &'a Packs, marked: &[String]) -> Vec<&'a Pack> {
        // A pack with known damage never counts as read. It comes last, or it would use up every sample.
        let places = marked.iter().filter_map(|name| Ref::parse(name)).flat_map(|chunk| packs.places(chunk));
        let damaged = HashSet::<Ref>::from_iter(places.map(|place| place.pack));
        let mut chosen = Vec::from_iter(&packs.all);
        chosen.sort_by_cached_key(|pack| {
            (!pack.is_truncated, damaged.contains(&pack.object), self.read_ms(pack.object), pack.object)
        });

        let mut budget = packs.size().div_ceil(self.options.parts.max(1));
        chosen.retain(|pack| {
            // New packs do not use up the budget, or the old ones would all fall due at the end of the period.
            let is_new = self.options.due_after_ms.is_some() && self.read_ms(pack.object) == 0;
            if pack.is_truncated || is_new {
                return true;
            }
            let is_chosen = budget > 0 || self.is_overdue(pack.object);
            budget = budget.saturating_sub(pack.size);
            is_chosen
        });
        chosen
    }
}

impl Repository {
    /// Reads a part of the data, and checks that all backups are complete. Like [`Repository::verify`], it marks the
    /// damaged objects. It also replaces missing or corrupt spares and a damaged copy of the configuration, and copies the
    /// chunks out of packs that have lost their table.
    ///
    /// # Errors
    ///
    /// [`Error::Cancelled`], among others. Damage is not an error.
    pub async fn scrub(&self, options: ScrubOptions, control: &Control) -> Result<ScrubReport> {
        control.run(Box::pin(self.run_scrub(options, control))).await
    }

    async fn run_scrub(&self, options: ScrubOptions, control: &Control) -> Result<ScrubReport> {
        let mut scrub = Scrub {
            options,
            now_ms: self.now_ms(),
            read_ms: Mutex::new(self.load_read_times().await?),
            spares: self.list_spares().await?,
            corrupt: HashSet::new(),
        };
        let packs = self.list_packs().await?;
        for pack in packs.all.iter().filter(|pack| !pack.is_truncated && !scrub.spares.contains(&pack.object))
        {
            self.renew_spare(pack.object, pack.table.clone(), false, control).await?;
        }

        let chosen = scrub.choose(&packs, &self.storage.names(DAMAGED, "").await?);
        control.start(chosen.iter().map(|pack| pack.size).sum());
        let mut saved_ms = scrub.now_ms;
        for pack in chosen {
            let result = self.scrub_pack(&mut scrub, &packs, pack, control).await;
            if result.is_err() || self.now_ms() - saved_ms >= SAVE_INTERVAL_MS {
                self.save_read_times(&scrub).await;
                saved_ms = self.now_ms();
            }
            result?;
            control.update(|progress| progress.done += pack.size);
        }
        self.save_read_times(&scrub).await;
        let data_bytes = control.progress().transferred;

        let (mut backups, loose) = self.verify_for_scrub(&scrub, control).await?;
        self.repair_config(&mut backups.config).await?;
        let index_bytes = backups.bytes_read;
        backups.bytes_read += data_bytes;

        let existing = HashSet::<u64>::from_iter(packs.all.iter().map(|pack| pack.object.fingerprint()));
        lock(&scrub.read_ms).retain(|object, _| existing.contains(object) || loose.contains(object));
        self.save_read_times(&scrub).await;
        Ok(ScrubReport { backups, stored_bytes: packs.size(), index_bytes })
    }

    async fn scrub_pack(
        &self,
        scrub: &mut Scrub,
        packs: &Packs,
        pack: &Pack,
        control: &Control,
    ) -> Result<()> {
        // A prune keeps the newest copy of each chunk, so an older one is not worth a mark or another copy.
        let is_needed = |chunk: Ref, place: &Place| packs.places(chunk).first() == Some(place);
        let needs_copy = pack.is_truncated || !self.has_own_table(pack).await?;
        if scrub.spares.contains(&pack.object) {
            self.renew_spare(pack.object, pack.table.clone(), true, control).await?;
        }
        let mut copy = NewPack::default();
        let mut is_intact = !needs_copy;

        let mut rest = &Vec::from_iter(pack.chunks().filter(|(_, place)| place.range.end <= pack.size))[..];
        while let Some((_, first)) = rest.first() {
            let end = first.range.start + SPAN_CHUNKS * self.geometry.chunk_size;
            let (span, later) = rest.split_at(rest.partition_point(|(_, place)| place.range.start < end));
            rest = later;
            // If the pack is gone, the check of the backups shows whether a prune has moved its chunks.
            let Some(found) = self.read_span(span, control).await? else { return Ok(()) };

            for ((chunk, place), sealed) in span.iter().zip(found) {
                match sealed {
                    _ if !is_needed(*chunk, place) => {}
                    Some(sealed) if needs_copy => copy.push(*chunk, &sealed),
                    Some(_) => {}
                    None => {
                        is_intact = false;
                        scrub.corrupt.insert(*chunk);
                        self.record_damage(&Damage { object: chunk.name(), problem: Problem::Corrupt }).await;
                    }
                }
            }
        }

        if copy.size() > 0 {
            control.throttle(to_usize(copy.size())).await;
            match self.put_pack(copy, None, false, control).await {
                Err(error) if error.is_full() => {}
                result => drop(result?),
            }
        }
        if is_intact {
            scrub.note_read(pack.object);
        } else {
            // The pack stays due, so the damage is found again even if the storage loses its mark.
            lock(&scrub.read_ms).remove(&pack.object.fingerprint());
        }
        Ok(())
    }

    /// Reads adjacent chunks with one request, and returns each sealed if it has the content that its ID names. Only one
    /// is decompressed at a time, because a span may hold thousands.
    async fn read_span(
        &self,
        span: &[(Ref, Place)],
        control: &Control,
    ) -> Result<Option<Vec<Option<Bytes>>>> {
        let (_, first) = &span[0];
        let start = first.range.start;
        let end = span[span.len() - 1].1.range.end;
        let Some(bytes) = self.storage.get_range(&first.pack.name(), 0, start..end).await? else {
            return Ok(None);
        };
        control.transfer(bytes.len()).await;

        let keys = self.keys.clone();
        let max = self.content_max(Domain::Chunk);
        let span = span.to_vec();
        let check = move |(chunk, place): (Ref, Place)| {
            let position = |offset: u64| to_usize(offset - start).min(bytes.len());
            let sealed = bytes.slice(position(place.range.start)..position(place.range.end));
            let content = keys.unseal_at_most(&chunk.name(), sealed.clone(), max)?;
            (keys.hash(Domain::Chunk, &content) == chunk.id).then_some(sealed)
        };
        blocking(move || Ok(Some(span.into_iter().map(check).collect()))).await
    }

    /// Replaces a damaged copy of the configuration with the other one, and then removes it from `damaged`.
    async fn repair_config(&self, damaged: &mut Vec<Damage>) -> Result<()> {
        let [damage] = &damaged[..] else { return Ok(()) };
        // A later version may have written a format that only seems corrupt to this one.
        if !matches!(config::read_one(&self.storage, &damage.object).await, Err(Error::Damaged(_))) {
            return Ok(());
        }
        let intact = config::read(&self.storage).await?;
        if intact.id == self.id && self.storage.put(&damage.object, intact.to_json()).await.is_ok() {
            tracing::warn!(%damage, "a copy of the repository's configuration was replaced with the other");
            damaged.clear();
        }
        Ok(())
    }

    async fn load_read_times(&self) -> Result<HashMap<u64, u64>> {
        let content = split_damage(self.get_sealed(READ_TIMES).await)?.ok().flatten().unwrap_or_default();
        let decode = |entry: &[u8; ENTRY_SIZE]| {
            Some((u64::from_le_bytes(*entry.first_chunk()?), u64::from_le_bytes(*entry.last_chunk()?)))
        };
        Ok(content.as_chunks::<ENTRY_SIZE>().0.iter().filter_map(decode).collect())
    }

    async fn save_read_times(&self, scrub: &Scrub) {
        let mut content = Vec::new();
        for (object, time_ms) in lock(&scrub.read_ms).iter() {
            content.extend_from_slice(&object.to_le_bytes());
            content.extend_from_slice(&time_ms.to_le_bytes());
        }
        if let Err(error) = self.put_sealed(READ_TIMES, content.into()).await {
            tracing::warn!(%error, "cannot record which packs were read; the next scrub reads them again");
        }
    }
}
