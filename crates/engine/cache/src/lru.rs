//! A store of byte strings with limits on their total size, their number and their age.
//!
//! The eviction order is a segmented LRU. A new entry is on *probation*, and becomes *protected* when a second reader
//! uses it. Entries on probation are evicted first, so a backup or a copy of a volume, which reads much data once, does
//! not displace the entries that guests share.
//!
//! No call takes long, because the caller may be an event loop that serves guests. Entries that are expired, cleared
//! or beyond a lowered limit are therefore freed in small steps by [`Lru::trim`]. The indexes are trees for the same
//! reason: a hash table would move millions of entries at once when it grows.

use bytes::Bytes;
use proto::{Span, Time};
use std::collections::BTreeMap;

/// The bytes that are charged to each entry for its key and the indexes.
const ENTRY_OVERHEAD: u64 = 512;
/// Protected entries may take this many fifths of each limit. The rest is left for new entries.
const PROTECTED_FIFTHS: u64 = 4;
/// Shorter values are never compressed.
const COMPRESS_MIN: usize = 4096;
/// The most entries that one call evicts or demotes.
const STEP: usize = 256;

/// The indexes in [`Lru::segments`], in the order of eviction.
const PROBATION: usize = 0;
const PROTECTED: usize = 1;

/// Stands for the readers of an entry that has lost its protection. Any further use protects it again.
const DEMOTED: Reader = Reader(u64::MAX);

/// The limits of an [`Lru`]. With the default, it stores nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Limits {
    /// The limit on the memory in bytes, including an estimate for the indexes.
    pub max_bytes: u64,
    /// The limit on the number of entries.
    pub max_entries: u64,
    /// How long an entry is used after it was first inserted.
    pub ttl: Span,
    /// Whether values are compressed with LZ4, if that saves at least an eighth.
    pub compress: bool,
}

/// Identifies a user of the cache, such as a session. It affects only the eviction order.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Reader(pub u64);

struct Entry {
    value: Bytes,
    /// The original length of `value`, if that is compressed.
    uncompressed: Option<usize>,
    inserted_at: Time,
    /// Its key in [`Lru::by_age`].
    inserted: u64,
    /// Its key in its segment.
    used: u64,
    /// The only reader so far, or `None` if the entry is protected.
    sole_reader: Option<Reader>,
}

impl Entry {
    fn segment(&self) -> usize {
        if self.sole_reader.is_some() { PROBATION } else { PROTECTED }
    }

    fn bytes(&self) -> u64 {
        self.value.len() as u64 + ENTRY_OVERHEAD
    }
}

/// The entries on probation, or the protected ones.
struct Segment<K> {
    /// Least recently used first.
    by_use: BTreeMap<u64, K>,
    bytes: u64,
}

/// A cache of immutable values. See the [crate documentation](crate).
pub struct Lru<K> {
    limits: Limits,
    entries: BTreeMap<K, Entry>,
    /// Oldest first.
    by_age: BTreeMap<u64, K>,
    segments: [Segment<K>; 2],
    /// Numbers the insertions and uses.
    clock: u64,
    /// Entries that were inserted up to this value of `clock` have been cleared.
    cleared: u64,
    evictions: u64,
}

impl<K> Default for Lru<K> {
    fn default() -> Lru<K> {
        Lru {
            limits: Limits::default(),
            entries: BTreeMap::new(),
            by_age: BTreeMap::new(),
            segments: std::array::from_fn(|_| Segment { by_use: BTreeMap::new(), bytes: 0 }),
            clock: 0,
            cleared: 0,
            evictions: 0,
        }
    }
}

impl<K: Ord + Clone> Lru<K> {
    /// Changes the limits. [`trim`](Lru::trim) frees the entries that exceed them.
    pub fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
    }

    /// Makes all entries unavailable. [`trim`](Lru::trim) frees them.
    pub fn clear(&mut self) {
        self.cleared = self.clock;
    }

    /// Returns the memory in use, in bytes.
    pub fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Returns the number of entries that take memory.
    pub fn entries(&self) -> u64 {
        self.entries.len() as u64
    }

    /// Returns the number of entries that were dropped because of a limit.
    pub fn evictions(&self) -> u64 {
        self.evictions
    }

    /// Returns whether there is a value for `key`, without counting that as a use.
    pub fn contains(&self, now: Time, key: &K) -> bool {
        self.entries.get(key).is_some_and(|entry| self.is_current(now, entry))
    }

    /// Returns the value for `key`, and records its use.
    pub fn get(&mut self, now: Time, key: &K, reader: Reader) -> Option<Bytes> {
        if !self.contains(now, key) {
            return None;
        }
        self.touch(key, reader);
        let entry = self.entries.get(key)?;
        match entry.uncompressed {
            None => Some(entry.value.clone()),
            Some(length) => lz4_flex::block::decompress(&entry.value, length).ok().map(Bytes::from),
        }
    }

    /// Records a use of the entry by a reader that has received its value in another way.
    pub fn touch(&mut self, key: &K, reader: Reader) {
        let Some(sole_reader) = self.entries.get(key).map(|entry| entry.sole_reader) else { return };
        // A use by a second reader protects the entry.
        let stays_on_probation = sole_reader == Some(reader);
        self.requeue(key, if stays_on_probation { sole_reader } else { None });
        self.demote_excess();
    }

    /// Puts the least recently used protected entries back on probation, until their segment is within its limits.
    fn demote_excess(&mut self) {
        for _ in 0..STEP {
            let Segment { by_use, bytes } = &self.segments[PROTECTED];
            let fits = |amount: u64, limit: u64| amount <= limit / 5 * PROTECTED_FIFTHS;
            if fits(*bytes, self.limits.max_bytes) && fits(by_use.len() as u64, self.limits.max_entries) {
                break;
            }
            let Some(oldest) = by_use.values().next().cloned() else { break };
            self.requeue(&oldest, Some(DEMOTED));
        }
    }

    /// Makes an entry the most recently used one of the segment that `sole_reader` selects.
    fn requeue(&mut self, key: &K, sole_reader: Option<Reader>) {
        let Some(entry) = self.entries.get_mut(key) else { return };
        let from = &mut self.segments[entry.segment()];
        let key = from.by_use.remove(&entry.used).expect("every entry is in its segment");
        from.bytes -= entry.bytes();

        self.clock += 1;
        entry.used = self.clock;
        entry.sole_reader = sole_reader;

        let to = &mut self.segments[entry.segment()];
        to.by_use.insert(entry.used, key);
        to.bytes += entry.bytes();
    }

    /// Stores a value, unless room cannot be made for it. A value that replaces another keeps its age and protection.
    ///
    /// Only the length of the value is charged, so it should not be part of a much larger buffer.
    pub fn insert(&mut self, now: Time, key: K, value: impl Into<Bytes>, reader: Reader) {
        let value: Bytes = value.into();
        let previous = self.take(&key).filter(|previous| self.is_current(now, previous));
        let compressed = self.compress(&value);

        self.clock += 1;
        let entry = Entry {
            uncompressed: compressed.as_ref().map(|_| value.len()),
            // The compressor's buffer has the size of the worst case. Shrinking it would fragment the heap.
            value: compressed.map_or(value, |buffer| Bytes::copy_from_slice(&buffer)),
            inserted_at: previous.as_ref().map_or(now, |previous| previous.inserted_at),
            inserted: previous.as_ref().map_or(self.clock, |previous| previous.inserted),
            used: self.clock,
            sole_reader: previous.map_or(Some(reader), |previous| previous.sole_reader),
        };

        // Evicting other entries would not help a value that exceeds the whole limit.
        if entry.bytes() > self.limits.max_bytes {
            return;
        }
        let has_room = self.make_room(now, entry.bytes(), 1);
        if !has_room {
            return;
        }

        let segment = &mut self.segments[entry.segment()];
        segment.by_use.insert(entry.used, key.clone());
        segment.bytes += entry.bytes();
        self.by_age.insert(entry.inserted, key.clone());
        self.entries.insert(key, entry);
    }

    /// Returns the compressed form of `value`, if compression is on and saves at least an eighth.
    fn compress(&self, value: &[u8]) -> Option<Vec<u8>> {
        if !self.limits.compress || value.len() < COMPRESS_MIN {
            return None;
        }
        let compressed = lz4_flex::block::compress(value);
        (compressed.len() <= value.len() / 8 * 7).then_some(compressed)
    }

    /// Drops the entry for `key`, if there is one.
    pub fn remove(&mut self, key: &K) {
        self.take(key);
    }

    /// Frees some of the entries that are expired, cleared or beyond the limits. Returns whether any are left.
    pub fn trim(&mut self, now: Time) -> bool {
        let is_within_limits = self.make_room(now, 0, 0);
        !is_within_limits || self.oldest_if_obsolete(now).is_some()
    }

    /// Drops obsolete entries, and then others until the given amounts fit. Returns whether they fit.
    fn make_room(&mut self, now: Time, bytes: u64, entries: u64) -> bool {
        let fits = |lru: &Lru<K>| {
            lru.bytes() + bytes <= lru.limits.max_bytes && lru.entries() + entries <= lru.limits.max_entries
        };
        for _ in 0..STEP {
            let victim = match self.oldest_if_obsolete(now) {
                Some(key) => Some(key),
                None if fits(self) => None,
                None => self.segments.iter().find_map(|segment| segment.by_use.values().next()),
            };
            let Some(key) = victim.cloned() else { break };
            let Some(entry) = self.take(&key) else { break };

            // An entry that was cleared does not count as evicted.
            if entry.inserted > self.cleared {
                self.evictions += 1;
            }
        }
        fits(self)
    }

    fn oldest_if_obsolete(&self, now: Time) -> Option<&K> {
        self.by_age.values().next().filter(|key| !self.contains(now, key))
    }

    fn is_current(&self, now: Time, entry: &Entry) -> bool {
        entry.inserted > self.cleared && now.since(entry.inserted_at) < self.limits.ttl
    }

    fn take(&mut self, key: &K) -> Option<Entry> {
        let entry = self.entries.remove(key)?;
        let segment = &mut self.segments[entry.segment()];
        segment.by_use.remove(&entry.used);
        segment.bytes -= entry.bytes();
        self.by_age.remove(&entry.inserted);
        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T0: Time = Time(1);
    const LIMITS: Limits =
        Limits { max_bytes: 1 << 30, max_entries: 10, ttl: Span::secs(60), compress: false };
    const GUEST: Reader = Reader(1);

    fn filled(limits: Limits, count: u32) -> Lru<u32> {
        let mut lru = Lru::default();
        lru.set_limits(limits);
        (0..count).for_each(|key| lru.insert(T0, key, vec![7; 8192], GUEST));
        lru
    }

    fn keys(lru: &Lru<u32>) -> Vec<u32> {
        lru.entries.keys().copied().collect()
    }

    #[test]
    fn each_limit_evicts_the_least_recently_used_entry() {
        let by_size = Limits { max_bytes: 3 * (8192 + ENTRY_OVERHEAD), ..LIMITS };
        for limits in [by_size, Limits { max_entries: 3, ..LIMITS }] {
            let mut lru = filled(limits, 3);
            assert!(lru.get(T0, &0, GUEST).is_some());
            lru.insert(T0, 3, vec![1], GUEST);
            assert_eq!((keys(&lru), lru.evictions()), (vec![0, 2, 3], 1));
        }
        let mut lru = filled(by_size, 3);
        lru.insert(T0, 9, vec![0; 1 << 20], GUEST);
        assert_eq!(keys(&lru), [0, 1, 2], "a value that can never fit evicts nothing");
    }

    #[test]
    fn a_scan_does_not_displace_shared_entries() {
        let mut lru = filled(LIMITS, 10);
        (0..10).for_each(|key| lru.touch(&key, Reader(2)));
        for key in 100..1000 {
            lru.insert(T0, key, vec![1], Reader(3));
            assert!(lru.get(T0, &key, Reader(3)).is_some());
        }
        assert_eq!(keys(&lru), [2, 3, 4, 5, 6, 7, 8, 9, 998, 999]);
    }

    #[test]
    fn an_entry_expires_even_if_it_is_used_or_replaced() {
        let mut lru = filled(LIMITS, 2);
        let late = T0 + Span::secs(59);
        let end = T0 + Span::secs(60);
        lru.insert(late, 0, vec![1], GUEST);
        lru.insert(late, 2, vec![2], GUEST);
        assert!(lru.get(late, &1, GUEST).is_some());
        assert!(lru.get(end, &0, GUEST).is_none() && lru.get(end, &1, GUEST).is_none());
        assert!(!lru.trim(end));
        assert_eq!((keys(&lru), lru.bytes()), (vec![2], 1 + ENTRY_OVERHEAD));
    }

    #[test]
    fn clearing_and_lowering_a_limit_free_memory_in_steps() {
        let limits = Limits { max_entries: 1000, ..LIMITS };
        let mut lru = filled(limits, 1000);
        lru.set_limits(Limits { max_entries: 600, ..limits });
        assert!(lru.trim(T0) && !lru.trim(T0));
        assert_eq!((lru.entries(), lru.evictions()), (600, 400));
        lru.clear();
        assert!(!lru.contains(T0, &999));
        lru.insert(T0, 999, vec![1], GUEST);
        while lru.trim(T0) {}
        assert_eq!((keys(&lru), lru.evictions()), (vec![999], 400));
    }

    #[test]
    fn only_values_that_shrink_are_compressed() {
        let mut lru = filled(Limits { compress: true, ..LIMITS }, 1);
        assert!(lru.bytes() < 1000);
        assert_eq!(*lru.get(T0, &0, GUEST).unwrap(), [7; 8192]);
        let noise = Vec::from_iter((0..1024).flat_map(|seed| proto::checksum::xxh3(seed, &[]).to_le_bytes()));
        lru.insert(T0, 1, noise.clone(), GUEST);
        assert!(lru.entries[&1].uncompressed.is_none() && lru.get(T0, &1, GUEST).unwrap() == noise);
    }
}
