//! The overlay: the blocks whose newest version is in the journal and not yet durable in the data zone.
//!
//! The overlay holds no data, only journal positions. Guest reads and writeback both read the bytes from the
//! ring (`docs/decisions/0008-journal-data-not-cached.md`). A block leaves the overlay when its writeback is
//! flushed or a newer write replaces it, so the overlay never holds more data blocks than the journal.
//!
//! A lookup touches three memory locations: an array indexed by physical extent, the extent's
//! [`DirtyExtent`], and the [`Block`]. The last two live in preallocated slabs, so steady operation does not
//! allocate.

use crate::format::page::Presence;
use crate::ids::{BlockRef, PhysicalExtent};
use proto::Version;
use slab::Slab;

/// Marks a block of a [`DirtyExtent`] that is not in the overlay.
const NO_BLOCK: u32 = u32::MAX;
const SLOTS: usize = proto::limits::BLOCKS_PER_EXTENT as usize;

/// The content of an overlay block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Content {
    /// The block's bytes are in the journal.
    Data,
    /// The block reads as zeroes.
    Zero,
    /// The block was removed from its generation.
    Absent,
    /// The block holds data, but only its checksum is known: the journal's copy is corrupt, or the resync
    /// source had lost it.
    Bad,
}

/// The progress of a block's writeback to the data zone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Writeback {
    Pending,
    Writing,
    /// The write has completed with this write stamp and is waiting for a flush.
    Written(u64),
}

/// A block in the overlay.
#[derive(Clone, Debug)]
pub struct Block {
    /// Index of the block within its extent.
    pub block: u8,
    pub content: Content,
    pub writeback: Writeback,
    /// The batch that contains the block's entry.
    pub seq: u64,
    pub checksum: u32,
    pub version: Version,
    /// The journal position of the block's bytes, in pages since the format.
    pub position: u64,
}

/// The overlay blocks of one physical extent.
#[derive(Clone, Debug)]
pub struct DirtyExtent {
    physical: PhysicalExtent,
    /// The slab key of each block, or [`NO_BLOCK`].
    slots: [u32; SLOTS],
    /// The number of blocks present.
    pub count: u32,
    /// The extent's version, including all acknowledged writes.
    pub version: Version,
}

/// The overlay of one drive.
pub struct Overlay {
    /// For each physical extent, its key in `extents` plus one, or 0. Using 0 for "none" lets the operating
    /// system leave untouched parts of the array unbacked.
    keys: Vec<u32>,
    extents: Slab<DirtyExtent>,
    blocks: Slab<Block>,
}

impl Overlay {
    /// Creates the overlay for a drive with `extents` physical extents and a journal of `blocks` pages.
    ///
    /// Capacity is reserved up front so that no guest write has to wait for a reallocation. A single discard
    /// of many blocks can still exceed it.
    pub fn new(extents: u32, blocks: u64) -> Overlay {
        let capacity = usize::try_from(blocks).expect("the journal's page count fits in memory");
        Overlay {
            keys: vec![0; extents as usize],
            extents: Slab::with_capacity(capacity.min(extents as usize)),
            blocks: Slab::with_capacity(capacity),
        }
    }
    /// Returns the number of blocks in the overlay.
    pub fn len(&self) -> usize {
        self.blocks.len()
    }
    /// Returns the extent's key in `extents`. A zero marker is outside the array and never has overlay
    /// blocks.
    fn key(&self, physical: PhysicalExtent) -> Option<usize> {
        (self.keys.get(physical.index()).copied().unwrap_or(0) as usize).checked_sub(1)
    }
    pub fn extent(&self, physical: PhysicalExtent) -> Option<&DirtyExtent> {
        self.extents.get(self.key(physical)?)
    }
    fn extent_mut(&mut self, physical: PhysicalExtent) -> Option<&mut DirtyExtent> {
        let key = self.key(physical)?;
        self.extents.get_mut(key)
    }
    /// Returns the extent's overlay state, creating it with the version from the table if necessary.
    pub fn get_or_insert(&mut self, physical: PhysicalExtent, stored: Version) -> &mut DirtyExtent {
        let key = self.key(physical).unwrap_or_else(|| {
            let key = self.extents.insert(DirtyExtent {
                physical,
                slots: [NO_BLOCK; SLOTS],
                count: 0,
                version: stored,
            });
            self.keys[physical.index()] = u32::try_from(key + 1).expect("bounded by the extent count");
            key
        });
        &mut self.extents[key]
    }
    fn remove_extent(&mut self, physical: PhysicalExtent) -> Option<DirtyExtent> {
        let key = self.key(physical)?;
        self.keys[physical.index()] = 0;
        Some(self.extents.remove(key))
    }
    pub fn get(&self, physical: PhysicalExtent, block: u32) -> Option<&Block> {
        self.at(self.extent(physical)?.slots[block as usize])
    }
    fn at(&self, slot: u32) -> Option<&Block> {
        if slot == NO_BLOCK { None } else { self.blocks.get(slot as usize) }
    }
    /// Returns the extent's overlay blocks in ascending order.
    pub fn blocks_of(&self, physical: PhysicalExtent) -> impl Iterator<Item = &Block> {
        let slots = self.extent(physical).map_or([NO_BLOCK; SLOTS], |dirty| dirty.slots);
        slots.into_iter().filter_map(|slot| self.at(slot))
    }
    pub fn get_mut(&mut self, physical: PhysicalExtent, block: u32) -> Option<&mut Block> {
        let slot = self.extent(physical)?.slots[block as usize];
        if slot == NO_BLOCK { None } else { self.blocks.get_mut(slot as usize) }
    }
    /// Inserts a block, and returns the batch of the block that it replaces. [`Overlay::get_or_insert`] must
    /// have been called for the extent.
    pub fn insert(&mut self, physical: PhysicalExtent, new: Block) -> Option<u64> {
        let key = self.key(physical).expect("the extent is in the overlay");
        let dirty = &mut self.extents[key];
        let slot = &mut dirty.slots[usize::from(new.block)];
        if *slot != NO_BLOCK {
            return Some(std::mem::replace(&mut self.blocks[*slot as usize], new).seq);
        }
        *slot = u32::try_from(self.blocks.insert(new)).expect("the block count fits in 32 bits");
        dirty.count += 1;
        None
    }
    /// Removes a block. Removing the last block also removes the extent, whose version is then returned.
    pub fn remove(&mut self, physical: PhysicalExtent, block: u32) -> (Block, Option<Version>) {
        let dirty = self.extent_mut(physical).expect("the extent is in the overlay");
        let slot = std::mem::replace(&mut dirty.slots[block as usize], NO_BLOCK);
        assert_ne!(slot, NO_BLOCK, "the block is not in the overlay");
        dirty.count -= 1;
        let version = (dirty.count == 0).then_some(dirty.version);
        if version.is_some() {
            self.remove_extent(physical);
        }
        (self.blocks.remove(slot as usize), version)
    }
    /// Removes all blocks of an extent, and returns the batch of each.
    pub fn clear(&mut self, physical: PhysicalExtent) -> Vec<u64> {
        let Some(dirty) = self.remove_extent(physical) else { return Vec::new() };
        let held = dirty.slots.into_iter().filter(|slot| *slot != NO_BLOCK);
        held.map(|slot| self.blocks.remove(slot as usize).seq).collect()
    }
    /// Returns all extents that have overlay state.
    pub fn iter(&self) -> impl Iterator<Item = (PhysicalExtent, &DirtyExtent)> {
        self.extents.iter().map(|(_, dirty)| (dirty.physical, dirty))
    }
}

impl Content {
    /// Returns the state that the extent table stores for this content. A bad block is stored as data with its
    /// expected checksum, so reads keep detecting it.
    pub fn presence(self) -> Presence {
        match self {
            Content::Data | Content::Bad => Presence::Data,
            Content::Zero => Presence::Zero,
            Content::Absent => Presence::Absent,
        }
    }
}

impl Block {
    /// Returns true if the block has bytes in the journal whose writeback has not started.
    pub fn needs_writeback(&self) -> bool {
        self.content == Content::Data && self.writeback == Writeback::Pending
    }

    /// Returns a reference to this version of the block, which belongs to `physical`.
    pub fn reference(&self, physical: PhysicalExtent) -> BlockRef {
        BlockRef { seq: self.seq, physical, block: u32::from(self.block) }
    }

    pub fn new(block: u32, content: Content, seq: u64, version: Version) -> Block {
        Block {
            block: u8::try_from(block).expect("16 blocks"),
            content,
            writeback: Writeback::Pending,
            seq,
            checksum: 0,
            version,
            position: 0,
        }
    }
}
