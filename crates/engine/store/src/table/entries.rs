//! The packed storage of the layers: 32 bytes each, in segments that exist only while they are in use.

use crate::bitmap::Bitmap;
use crate::format::states::States;
use crate::ids::{LayerId, ReplicaIndex};
use proto::work::Unit;
use proto::{Epoch, Generation, Version};
use slab::Slab;
use std::collections::{BTreeMap, VecDeque};

/// Entries per segment. A segment of homes covers 64 MiB of the drive.
const SEGMENT: u32 = 1024;
/// The memory of one entry in bytes.
pub const ENTRY_BYTES: u64 = size_of::<Packed>() as u64;
/// The memory of one owner in bytes, with its share of the search tree.
pub const OWNER_BYTES: u64 = 64;

/// The allocation state of a layer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Allocation {
    Free,
    /// Set aside for a write that has not been applied yet. The table log shows it as free.
    Reserved,
    Owned,
    /// A home that awaits its release. Only its digest is still valid, for the last checkpoint and for reads in flight.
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
    };

    /// Converts the index of a block within this extent to its index within the chunk.
    pub fn chunk_block(&self, block: u32) -> u32 {
        u32::from(self.extent) * proto::limits::BLOCKS_PER_EXTENT + block
    }
}

/// The fields that many layers have in common. The last is the upper half of the version's sequence number.
type Owner = (ReplicaIndex, Generation, Epoch, u32);

#[derive(Clone, Copy)]
struct Packed {
    digest: u64,
    owner: u32,
    seq: u32,
    states: States,
    older: LayerId,
    list: u32,
    extent: u16,
    loose: u8,
    allocation: Allocation,
}

const _: () = assert!(size_of::<Option<Packed>>() == 32);

/// The layers that a search visits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Filter {
    Any,
    /// The layers that take memory of the map: sparse ones, and those with a loose block.
    Mapped,
    /// The layers whose 16 blocks are all loose.
    Dense,
}

impl Filter {
    const ALL: [Filter; 3] = [Filter::Any, Filter::Mapped, Filter::Dense];

    fn matches(self, layer: LayerId, entry: &Option<Packed>) -> bool {
        entry.as_ref().is_some_and(|entry| match self {
            Filter::Any => true,
            Filter::Mapped => entry.loose > 0 || !layer.has_home(),
            Filter::Dense => entry.loose == 16,
        })
    }
}

#[derive(Default)]
struct Segment {
    /// Empty if all entries are free.
    entries: Box<[Option<Packed>]>,
    /// The number of entries that match each filter.
    counts: [u16; 3],
}

/// Either the layers with a home or the sparse ones.
#[derive(Default)]
struct Half {
    segments: Vec<Segment>,
    /// The segments that have a match for each filter.
    matching: [Bitmap; 3],
    dirty: Bitmap,
}

/// All layers of a drive, and the queue of those that have changed since they were last logged.
#[derive(Default)]
pub struct Entries {
    halves: [Half; 2],
    /// Each owner with the number of its layers.
    owners: Slab<(Owner, u32)>,
    owner_keys: BTreeMap<Owner, u32>,
    last_owner: u32,
    dirty: VecDeque<LayerId>,
}

/// Returns the half of a layer, and its index there.
fn locate(layer: LayerId) -> (usize, u32) {
    (usize::from(!layer.has_home()), layer.0 % LayerId::FIRST_SPARSE.0)
}

impl Entries {
    fn packed(&self, layer: LayerId) -> &Option<Packed> {
        let (half, index) = locate(layer);
        let segment = self.halves[half].segments.get((index / SEGMENT) as usize);
        segment.and_then(|segment| segment.entries.get((index % SEGMENT) as usize)).unwrap_or(&None)
    }

    #[inline]
    pub fn get(&self, layer: LayerId) -> TableEntry {
        let Some(Packed { digest, owner, seq, states, older, list, extent, loose, allocation }) =
            *self.packed(layer)
        else {
            return TableEntry::FREE;
        };
        let ((replica, generation, epoch, high), _) = self.owners[owner as usize];
        let version = Version::new(epoch, u64::from(high) << 32 | u64::from(seq));
        TableEntry { states, replica, generation, version, older, extent, allocation, digest, loose, list }
    }

    pub fn set(&mut self, layer: LayerId, entry: &TableEntry) {
        let TableEntry {
            states,
            replica,
            generation,
            version,
            older,
            extent,
            allocation,
            digest,
            loose,
            list,
        } = *entry;
        let old = *self.packed(layer);
        let new = (allocation != Allocation::Free).then(|| {
            let owner = self.add_to_owner(
                (replica, generation, version.epoch, (version.seq >> 32) as u32),
                old.map(|old| old.owner),
            );
            Packed {
                digest,
                owner,
                seq: (version.seq & 0xffff_ffff) as u32,
                states,
                older,
                list,
                extent,
                loose,
                allocation,
            }
        });
        match old {
            Some(old) => self.remove_from_owner(old.owner),
            None if new.is_none() => return,
            None => {}
        }

        let (half, index) = locate(layer);
        let Half { segments, matching, .. } = &mut self.halves[half];
        let number = index / SEGMENT;
        segments.resize_with(segments.len().max(number as usize + 1), Segment::default);
        let segment = &mut segments[number as usize];
        if segment.entries.is_empty() {
            segment.entries = vec![None; SEGMENT as usize].into();
        }
        segment.entries[(index % SEGMENT) as usize] = new;
        for ((filter, count), matching) in Filter::ALL.into_iter().zip(&mut segment.counts).zip(matching) {
            *count = *count + u16::from(filter.matches(layer, &new)) - u16::from(filter.matches(layer, &old));
            match *count {
                0 => _ = matching.remove(number),
                1 => _ = matching.insert(number),
                _ => {}
            }
        }
        if segment.counts[0] == 0 {
            *segment = Segment::default();
        }
    }

    fn add_to_owner(&mut self, owner: Owner, previous: Option<u32>) -> u32 {
        let is_it = |key: &u32| self.owners.get(*key as usize).is_some_and(|(known, _)| *known == owner);
        let key = previous.filter(is_it).or(Some(self.last_owner).filter(is_it)).unwrap_or_else(|| {
            let insert = || u32::try_from(self.owners.insert((owner, 0))).expect("fewer owners than layers");
            *self.owner_keys.entry(owner).or_insert_with(insert)
        });
        self.owners[key as usize].1 += 1;
        self.last_owner = key;
        key
    }

    fn remove_from_owner(&mut self, key: u32) {
        self.owners[key as usize].1 -= 1;
        if self.owners[key as usize].1 == 0 {
            self.owner_keys.remove(&self.owners.remove(key as usize).0);
        }
    }

    pub fn owner_count(&self) -> usize {
        self.owners.len()
    }

    /// Returns the first matching layer from `from` on. It examines at most two segments.
    pub fn next(&self, mut from: LayerId, filter: Filter) -> Option<LayerId> {
        loop {
            let (half, index) = locate(from);
            let Some(number) = self.halves[half].matching[filter as usize].next(index / SEGMENT) else {
                from = from.has_home().then_some(LayerId::FIRST_SPARSE)?;
                continue;
            };
            let first = from.0 - index + number * SEGMENT;
            let mut layers = (first.max(from.0)..first + SEGMENT).map(LayerId);
            let found = layers.find(|layer| filter.matches(*layer, self.packed(*layer)));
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
        self.halves.iter().any(|half| !half.matching[filter as usize].is_empty())
    }

    /// Returns the memory that the layers with a home take, in bytes.
    pub fn home_bytes(&self) -> u64 {
        u64::from(self.halves[0].matching[0].len()) * u64::from(SEGMENT) * ENTRY_BYTES
    }

    pub fn mark_dirty(&mut self, layer: LayerId) {
        let (half, index) = locate(layer);
        if self.halves[half].dirty.insert(index) {
            self.dirty.push_back(layer);
        }
    }

    pub fn dirty_count(&self) -> usize {
        self.dirty.len()
    }

    pub fn take_dirty(&mut self) -> Option<LayerId> {
        let layer = self.dirty.pop_front()?;
        let (half, index) = locate(layer);
        self.halves[half].dirty.remove(index);
        Some(layer)
    }
}
