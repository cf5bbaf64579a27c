//! The compact storage of the table's entries: 32 bytes each, in *segments* that exist only while they are in
//! use.
//!
//! An entry describes a *layer*, the blocks that one generation (the writes between two snapshots) has in one
//! 64 KiB extent of a replica. Its data is in its *home* on the drive, which is *plain* or *packed*
//! (compressed), except for *loose* blocks in single pages. A *sparse* layer has only loose blocks.
//!
//! Callers see an unpacked [`TableEntry`]. In memory, the fields that many layers have in common are replaced
//! by the key of an *owner*. Each segment also counts its matches for every [`Filter`], so that background
//! work can skip the segments that have none.

use crate::bitmap::Bitmap;
use crate::format::states::States;
use crate::ids::{Kind, LayerId, ReplicaIndex};
use proto::work::Unit;
use proto::{Epoch, Generation, Version};
use slab::Slab;
use std::collections::{BTreeMap, VecDeque};

/// Entries per segment. A segment of homes covers 64 MiB of the drive.
const SEGMENT: u32 = 1024;
/// The memory of one entry in bytes.
pub const ENTRY_BYTES: u64 = size_of::<Stored>() as u64;
/// The memory of one owner in bytes, with its portion of the search tree.
pub const OWNER_BYTES: u64 = 64;

/// A layer with this many data blocks takes less than 1.5 times their size in a plain home.
pub const DENSE_BLOCKS: u8 = 11;

/// How long a layer has been unchanged, as far as the packer knows. It is not stored on the drive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Age {
    Fresh,
    /// It has not changed since the last lap.
    Quiet,
    /// The packer is to examine it.
    Due,
    /// Packing has failed, and is not tried again before the layer changes.
    Incompressible,
}

/// The allocation state of a layer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Allocation {
    Free,
    /// Set aside for a write that has not been applied yet. The table log shows it as free.
    Reserved,
    Owned,
    /// A home that awaits its release. Only its digest is still valid, for the last checkpoint and for reads
    /// in flight.
    Freed,
    /// The entry is a zero marker.
    Marker,
}

/// A layer or a zero marker.
#[derive(Clone, Copy, Debug)]
pub struct TableEntry {
    pub states: States,
    pub replica: ReplicaIndex,
    pub generation: Generation,
    /// The version of the newest applied write.
    pub version: Version,
    /// The next entry in the chain, which belongs to an older generation or is this generation's zero marker.
    pub older: LayerId,
    /// Index of the logical extent within the chunk. It is 0 for a zero marker, which may belong to several.
    pub extent: u16,
    pub allocation: Allocation,
    /// The digest of the home's row of checksums.
    pub digest: u64,
    /// The number of loose blocks.
    pub loose: u8,
    /// Their list in the block map.
    pub(super) list: u32,
    pub age: Age,
    /// True if a long read of a guest (a *scan*) has found the blocks scattered, and the cleaner has not
    /// examined the layer since.
    pub is_scanned: bool,
}

impl TableEntry {
    pub const FREE: TableEntry = TableEntry {
        states: States(0),
        replica: ReplicaIndex::NONE,
        generation: Generation(0),
        version: Version::ZERO,
        older: LayerId::NONE,
        extent: 0,
        allocation: Allocation::Free,
        digest: 0,
        loose: 0,
        list: super::map::END,
        age: Age::Fresh,
        is_scanned: false,
    };

    /// Converts the index of a block within this extent to its index within the chunk.
    pub fn chunk_block(&self, block: u32) -> u32 {
        u32::from(self.extent) * proto::limits::BLOCKS_PER_EXTENT + block
    }
}

/// The fields that many layers have in common. The last is the upper half of the version's sequence number.
type Owner = (ReplicaIndex, Generation, Epoch, u32);

#[derive(Clone, Copy)]
struct Stored {
    digest: u64,
    owner: u32,
    seq: u32,
    states: States,
    older: LayerId,
    list: u32,
    extent: u16,
    /// The number of loose blocks in the low five bits, then `is_scanned`, and the age in the top two.
    bits: u8,
    allocation: Allocation,
}

impl Stored {
    fn loose(&self) -> u8 {
        self.bits & 0x1f
    }

    fn is_scanned(&self) -> bool {
        self.bits & 0x20 != 0
    }

    fn age(&self) -> Age {
        [Age::Fresh, Age::Quiet, Age::Due, Age::Incompressible][usize::from(self.bits >> 6)]
    }
}

const _: () = assert!(size_of::<Option<Stored>>() == 32);

/// The layers that a search visits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Filter {
    Any,
    /// The homes with a loose block, and the sparse layers with at least [`DENSE_BLOCKS`].
    Loose,
    /// The layers whose 16 blocks are all loose, and those that a scan has found fragmented.
    Fragmented,
    /// The layers that the packer is to examine.
    Due,
}

impl Filter {
    /// Returns one bit for each filter that a layer matches, in the order of their declaration.
    fn matched_by(layer: LayerId, entry: &Option<Stored>) -> u8 {
        let Some(entry) = entry else { return 0 };
        let is_loose = entry.loose() >= if layer.has_home() { 1 } else { DENSE_BLOCKS };
        let bit = |filter: Filter, matches: bool| u8::from(matches) << filter as u8;
        bit(Filter::Any, true)
            | bit(Filter::Loose, is_loose || entry.is_scanned())
            | bit(Filter::Fragmented, entry.loose() == 16 || entry.is_scanned())
            | bit(Filter::Due, entry.age() == Age::Due)
    }

    fn matches(self, layer: LayerId, entry: &Option<Stored>) -> bool {
        Filter::matched_by(layer, entry) >> self as u8 & 1 == 1
    }
}

#[derive(Default)]
struct Segment {
    /// Empty if all entries are free.
    entries: Box<[Option<Stored>]>,
    /// The number of entries that match each filter.
    counts: [u16; 4],
}

/// The layers of one [`Kind`].
#[derive(Default)]
struct Part {
    segments: Vec<Segment>,
    /// The segments that have a match for each filter.
    matching: [Bitmap; 4],
    dirty: Bitmap,
}

/// All layers of a drive, and the queue of those that have changed since they were last logged.
#[derive(Default)]
pub struct Entries {
    parts: [Part; 3],
    /// Each owner with the number of its layers.
    owners: Slab<(Owner, u32)>,
    owner_keys: BTreeMap<Owner, u32>,
    last_owner: u32,
    dirty: VecDeque<LayerId>,
}

/// Returns the part of a layer, and its index there.
fn locate(layer: LayerId) -> (usize, u32) {
    (layer.kind() as usize, layer.0 - layer.kind().first().0)
}

impl Entries {
    fn stored(&self, layer: LayerId) -> &Option<Stored> {
        let (part, index) = locate(layer);
        let segment = self.parts[part].segments.get((index / SEGMENT) as usize);
        segment.and_then(|segment| segment.entries.get((index % SEGMENT) as usize)).unwrap_or(&None)
    }

    #[inline]
    pub fn get(&self, layer: LayerId) -> TableEntry {
        let Some(stored @ Stored { digest, owner, seq, states, older, list, extent, allocation, .. }) =
            *self.stored(layer)
        else {
            return TableEntry::FREE;
        };
        let ((replica, generation, epoch, high), _) = self.owners[owner as usize];
        let version = Version::new(epoch, u64::from(high) << 32 | u64::from(seq));
        TableEntry {
            states,
            replica,
            generation,
            version,
            older,
            extent,
            allocation,
            digest,
            loose: stored.loose(),
            list,
            age: stored.age(),
            is_scanned: stored.is_scanned(),
        }
    }

    pub fn set(&mut self, layer: LayerId, entry: &TableEntry) {
        let old = *self.stored(layer);
        let new = if entry.allocation == Allocation::Free {
            None
        } else {
            Some(self.pack(entry, old.map(|old| old.owner)))
        };

        // The old owner is released last, so that an unchanged one is not removed and added again.
        match old {
            Some(old) => self.remove_from_owner(old.owner),
            None if new.is_none() => return,
            None => {}
        }
        self.store(layer, old, new);
    }

    /// Converts an entry to its stored form, and counts it for its owner, which is probably `previous_owner`.
    fn pack(&mut self, entry: &TableEntry, previous_owner: Option<u32>) -> Stored {
        let TableEntry { replica, generation, version, .. } = *entry;
        let owner = (replica, generation, version.epoch, (version.seq >> 32) as u32);
        Stored {
            digest: entry.digest,
            owner: self.add_to_owner(owner, previous_owner),
            seq: (version.seq & 0xffff_ffff) as u32,
            states: entry.states,
            older: entry.older,
            list: entry.list,
            extent: entry.extent,
            bits: entry.loose | u8::from(entry.is_scanned) << 5 | (entry.age as u8) << 6,
            allocation: entry.allocation,
        }
    }

    /// Replaces `old` with `new` in the layer's segment, and updates the counts of the filters.
    fn store(&mut self, layer: LayerId, old: Option<Stored>, new: Option<Stored>) {
        let (part, index) = locate(layer);
        let Part { segments, matching, .. } = &mut self.parts[part];
        let number = index / SEGMENT;
        segments.resize_with(segments.len().max(number as usize + 1), Segment::default);
        let segment = &mut segments[number as usize];
        if segment.entries.is_empty() {
            segment.entries = vec![None; SEGMENT as usize].into();
        }
        segment.entries[(index % SEGMENT) as usize] = new;

        // Most changes affect no filter.
        let before = Filter::matched_by(layer, &old);
        let after = Filter::matched_by(layer, &new);
        if before == after {
            return;
        }
        for (filter, (count, matching)) in segment.counts.iter_mut().zip(matching).enumerate() {
            *count = *count + u16::from(after >> filter & 1) - u16::from(before >> filter & 1);
            if *count == 0 {
                matching.remove(number);
            } else if *count == 1 {
                matching.insert(number);
            }
        }

        if segment.counts[Filter::Any as usize] == 0 {
            *segment = Segment::default();
        }
    }

    /// Counts one more layer for an owner, and returns the owner's key.
    fn add_to_owner(&mut self, owner: Owner, previous: Option<u32>) -> u32 {
        // The layer's previous owner and the one that was used last mostly save the search.
        let is_its_key = |key: u32| self.owners.get(key as usize).is_some_and(|(known, _)| *known == owner);
        let key = match previous {
            Some(key) if is_its_key(key) => key,
            _ if is_its_key(self.last_owner) => self.last_owner,
            _ => {
                let insert =
                    || u32::try_from(self.owners.insert((owner, 0))).expect("fewer owners than layers");
                *self.owner_keys.entry(owner).or_insert_with(insert)
            }
        };

        let (_, layers) = &mut self.owners[key as usize];
        *layers += 1;
        self.last_owner = key;
        key
    }

    fn remove_from_owner(&mut self, key: u32) {
        let (_, layers) = &mut self.owners[key as usize];
        *layers -= 1;
        if *layers == 0 {
            let (owner, _) = self.owners.remove(key as usize);
            self.owner_keys.remove(&owner);
        }
    }

    pub fn owner_count(&self) -> usize {
        self.owners.len()
    }

    /// Returns the first matching layer from `from` on. It examines at most two segments.
    pub fn next(&self, mut from: LayerId, filter: Filter) -> Option<LayerId> {
        loop {
            let (part, index) = locate(from);
            let Some(number) = self.parts[part].matching[filter as usize].next(index / SEGMENT) else {
                from = Kind::ALL.get(part + 1)?.first();
                continue;
            };

            let first = from.0 - index + number * SEGMENT;
            let mut layers = (first.max(from.0)..first + SEGMENT).map(LayerId);
            let found = layers.find(|layer| filter.matches(*layer, self.stored(*layer)));

            // Skipping 32 adjacent entries takes about as long as visiting a random one.
            let skipped = found.map_or(first + SEGMENT, |layer| layer.0) - first.max(from.0);
            Unit::Layer.count(1 + skipped as usize / 32);
            match found {
                None => from = LayerId(first + SEGMENT),
                found => return found,
            }
        }
    }

    pub fn any(&self, filter: Filter) -> bool {
        self.parts.iter().any(|part| !part.matching[filter as usize].is_empty())
    }

    /// Returns the memory that the layers with a plain home take, in bytes.
    pub fn home_bytes(&self) -> u64 {
        u64::from(self.parts[Kind::Plain as usize].matching[Filter::Any as usize].len())
            * u64::from(SEGMENT)
            * ENTRY_BYTES
    }

    pub fn mark_dirty(&mut self, layer: LayerId) {
        let (part, index) = locate(layer);
        if self.parts[part].dirty.insert(index) {
            self.dirty.push_back(layer);
        }
    }

    pub fn dirty_count(&self) -> usize {
        self.dirty.len()
    }

    pub fn take_dirty(&mut self) -> Option<LayerId> {
        let layer = self.dirty.pop_front()?;
        let (part, index) = locate(layer);
        self.parts[part].dirty.remove(index);
        Some(layer)
    }
}
