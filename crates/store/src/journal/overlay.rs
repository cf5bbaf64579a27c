//! The overlay: the blocks whose newest version is in the journal and not yet durable in the data zone.
//!
//! The overlay holds no data, only journal positions. Guest reads and writeback both read the bytes from the
//! ring (`docs/decisions/0008-journal-data-not-cached.md`). A block leaves the overlay when its writeback is
//! flushed or a newer write replaces it, so the overlay never holds more data blocks than the journal.
//!
//! A lookup touches three memory locations: an array indexed by physical extent, the extent's
//! [`DirtyExtent`], and the [`Block`]. The last two live in preallocated slabs, so steady operation does not
//! allocate.

use crate::space::table::Px;
use proto::Version;
use slab::Slab;

/// Marks a block of a [`DirtyExtent`] that is not in the overlay.
const NOTHING: u32 = u32::MAX;
const SLOTS: usize = proto::limits::BLOCKS_PER_EXTENT as usize;

/// The content of an overlay block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum What {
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
pub enum Way {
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
    pub what: What,
    pub way: Way,
    /// The batch that contains the block's entry.
    pub seq: u64,
    pub sum: u32,
    pub version: Version,
    /// The journal position of the block's bytes, in pages since the format.
    pub position: u64,
}

/// The overlay blocks of one physical extent.
#[derive(Clone, Debug)]
pub struct Dirty {
    px: Px,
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
    places: Vec<u32>,
    extents: Slab<Dirty>,
    blocks: Slab<Block>,
}

impl Overlay {
    /// Creates the overlay for a drive with `extents` physical extents and a journal of `blocks` pages.
    ///
    /// Capacity is reserved up front so that no guest write has to wait for a reallocation. A single discard
    /// of many blocks can still exceed it.
    #[must_use]
    pub fn new(extents: u32, blocks: u64) -> Overlay {
        let room = usize::try_from(blocks).expect("a journal is small");
        Overlay {
            places: vec![0; extents as usize],
            extents: Slab::with_capacity(room.min(extents as usize)),
            blocks: Slab::with_capacity(room),
        }
    }
    /// Returns the number of blocks in the overlay.
    #[must_use]
    pub fn len(&self) -> usize {
        self.blocks.len()
    }
    /// Returns the extent's key in `extents`. A zero marker is outside the array and never has overlay
    /// blocks.
    fn place(&self, px: Px) -> Option<usize> {
        (self.places.get(px as usize).copied().unwrap_or(0) as usize).checked_sub(1)
    }
    #[must_use]
    pub fn extent(&self, px: Px) -> Option<&Dirty> {
        self.extents.get(self.place(px)?)
    }
    fn extent_mut(&mut self, px: Px) -> Option<&mut Dirty> {
        let place = self.place(px)?;
        self.extents.get_mut(place)
    }
    /// Returns the extent's overlay state, creating it with the version from the table if necessary.
    pub fn enter(&mut self, px: Px, home: Version) -> &mut Dirty {
        let place = self.place(px).unwrap_or_else(|| {
            let made = self.extents.insert(Dirty { px, slots: [NOTHING; SLOTS], count: 0, version: home });
            self.places[px as usize] = u32::try_from(made + 1).expect("no more than the drive's extents");
            made
        });
        &mut self.extents[place]
    }
    fn leave(&mut self, px: Px) -> Option<Dirty> {
        let place = self.place(px)?;
        self.places[px as usize] = 0;
        Some(self.extents.remove(place))
    }
    #[must_use]
    pub fn get(&self, px: Px, block: u32) -> Option<&Block> {
        self.at(self.extent(px)?.slots[block as usize])
    }
    fn at(&self, slot: u32) -> Option<&Block> {
        if slot == NOTHING { None } else { self.blocks.get(slot as usize) }
    }
    /// Returns the extent's overlay blocks in ascending order.
    pub fn of(&self, px: Px) -> impl Iterator<Item = &Block> {
        let slots = self.extent(px).map_or([NOTHING; SLOTS], |d| d.slots);
        slots.into_iter().filter_map(|slot| self.at(slot))
    }
    pub fn find_mut(&mut self, px: Px, block: u32) -> Option<&mut Block> {
        let slot = self.extent(px)?.slots[block as usize];
        if slot == NOTHING { None } else { self.blocks.get_mut(slot as usize) }
    }
    /// Inserts a block, and returns the batch of the block that it replaces. [`Overlay::get_or_insert`] must
    /// have been called for the extent.
    pub fn put(&mut self, px: Px, new: Block) -> Option<u64> {
        let place = self.place(px).expect("entered before");
        let d = &mut self.extents[place];
        let slot = &mut d.slots[usize::from(new.block)];
        if *slot != NOTHING {
            return Some(std::mem::replace(&mut self.blocks[*slot as usize], new).seq);
        }
        *slot = u32::try_from(self.blocks.insert(new)).expect("no more blocks than the journal holds");
        d.count += 1;
        None
    }
    /// Removes a block. Removing the last block also removes the extent, whose version is then returned.
    pub fn remove(&mut self, px: Px, block: u32) -> (Block, Option<Version>) {
        let d = self.extent_mut(px).expect("the extent is here");
        let slot = std::mem::replace(&mut d.slots[block as usize], NOTHING);
        assert_ne!(slot, NOTHING, "the block is here");
        d.count -= 1;
        let version = (d.count == 0).then_some(d.version);
        if version.is_some() {
            self.leave(px);
        }
        (self.blocks.remove(slot as usize), version)
    }
    /// Removes all blocks of an extent, and returns the batch of each.
    pub fn clear(&mut self, px: Px) -> Vec<u64> {
        let Some(d) = self.leave(px) else { return Vec::new() };
        let held = d.slots.into_iter().filter(|slot| *slot != NOTHING);
        held.map(|slot| self.blocks.remove(slot as usize).seq).collect()
    }
    /// Returns all extents that have overlay state.
    pub fn iter(&self) -> impl Iterator<Item = (Px, &Dirty)> {
        self.extents.iter().map(|(_, d)| (d.px, d))
    }
}

impl Block {
    #[must_use]
    pub fn new(block: u32, what: What, seq: u64, version: Version) -> Block {
        Block {
            block: u8::try_from(block).expect("16 blocks"),
            what,
            way: Way::Pending,
            seq,
            sum: 0,
            version,
            position: 0,
        }
    }
}
