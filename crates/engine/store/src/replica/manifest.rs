//! Computes *manifests*, by which a resync finds the differences between two replicas without reading their
//! data.
//!
//! A *generation* is a volume's writes between two snapshots, and a *layer* is its blocks in one 64 KiB
//! extent. The layers of an extent form a *chain*. A *view*, a snapshot or the live head, reads each block
//! from the newest layer that it includes. A manifest lists each extent once for every view in which it was
//! written.
//!
//! The hashes are built from the block checksums. A layer's *home* on the drive has a *row* of 16 checksums,
//! which may have to be loaded. If all blocks are in one home, the row's *digest* in memory is already the
//! hash.
//!
//! An entry's hash covers the 16 blocks as the view *sees* them, regardless of how they are stored. Its
//! version is the highest among the layers that contribute a block. Replicas with the same content therefore
//! compare equal even if they have freed or merged different layers.
//!
//! A manifest may have a *base*: a view that both replicas hold. The blocks of the base then count as absent,
//! so the work follows the layers above it.

use crate::format::checksums::{data_word, mix};
use crate::format::states::{Presence, blocks_in};
use crate::ids::LayerId;
use crate::replica::waiting::Collected;
use crate::state::Disk;
use crate::table::TableEntry;
use proto::message::{View, ViewEntry};
use proto::{Generation, Generations, Version};

/// The effort of hashing an extent, where visiting a layer takes 1.
const HASH_EFFORT: usize = 4;
/// The word that stands for a zero block in the hash of its extent, if the block hides a parent or a base.
const ZERO_WORD: u64 = 2 << 32;

/// Returns the newest generation that a view includes.
pub(crate) fn newest_generation(view: View) -> Generation {
    match view {
        View::Head => Generation(u32::MAX),
        View::At(generation) => generation,
    }
}

impl Disk {
    /// Returns the mask of the data and zero blocks of one layer.
    pub(crate) fn present_mask(&self, layer: LayerId) -> u16 {
        self.table.get(layer).states.present_mask()
    }

    /// Returns true if any block of the layer holds data.
    pub(crate) fn has_data(&self, layer: LayerId) -> bool {
        self.table.get(layer).states.any_data()
    }
}

/// The blocks of an extent as a view sees them, built up from the oldest layer to the newest.
#[derive(Default)]
struct SeenBlocks<'a> {
    /// True if a zero differs from an absent block, because it hides a parent or the base.
    zeroes_hide: bool,
    /// The layer from which the view reads each block.
    providers: [Option<&'a (LayerId, TableEntry)>; 16],
    /// The word of each block in the hash, except for the `unknown` ones.
    words: [u64; 16],
    /// The data blocks whose checksums have not been looked up. That may take a read, so it is left until
    /// they count.
    unknown: u16,
    data: u16,
}

impl<'a> SeenBlocks<'a> {
    /// Lays a newer layer over the blocks so far.
    fn add(&mut self, layer: &'a (LayerId, TableEntry)) {
        let (_, TableEntry { states, .. }) = *layer;
        for block in blocks_in(states.present_mask()) {
            let hides = self.zeroes_hide && states.get(block) == Presence::Zero;
            self.providers[block as usize] = Some(layer);
            self.words[block as usize] = if hides { ZERO_WORD } else { 0 };
        }
        self.unknown = self.unknown & !states.present_mask() | states.data_mask();
        self.data = self.data & !states.present_mask() | states.data_mask();
    }

    fn hash(&mut self, disk: &Disk, rows: &mut Collected) -> u64 {
        let mut row_of = LayerId::NONE;
        let mut row = [0; 16];
        for block in blocks_in(self.unknown).map(|block| block as usize) {
            let &(layer, _) = self.providers[block].expect("a data block has a layer");
            if row_of != layer {
                row_of = layer;
                row = rows.checksums(disk, layer);
            }
            self.words[block] = data_word(row[block]);
        }
        self.unknown = 0;

        // An extent that only reads as zeroes must equal one that was never written, which has no entry.
        if self.words == [0; 16] { 0 } else { self.words.into_iter().fold(0, mix) }
    }

    fn version(&self) -> Version {
        if self.data == 0 {
            return Version::ZERO;
        }
        // A zero marker's version is only an upper bound, and any block above the marker is newer.
        let layers = self.providers.iter().flatten().filter(|(layer, _)| !layer.is_marker());
        layers.map(|(_, entry)| entry.version).max().unwrap_or_default()
    }
}

/// Lists the extents of one replica, in one pass over each chain.
pub(crate) struct Lister<'a> {
    pub disk: &'a Disk,
    /// The entries are valid only if no row is missing afterwards.
    pub rows: &'a mut Collected,
    pub base: Generation,
    pub views: &'a Generations,
    pub include_head: bool,
    pub has_parent: bool,
    /// The layers above the base of the extent that was listed last, newest first.
    pub layers: Vec<(LayerId, TableEntry)>,
}

impl Lister<'_> {
    /// Appends the entries of the extent whose chain starts at `newest`, and returns the effort.
    pub fn list(&mut self, extent: u32, newest: LayerId, entries: &mut Vec<ViewEntry>) -> usize {
        // Each visited layer costs one unit of effort.
        let mut effort = 0;
        let mut chain = self.disk.table.walk(newest).inspect(|_| effort += 1).peekable();
        self.layers.clear();
        while let Some(layer) = chain.next_if(|(_, entry)| entry.generation > self.base) {
            self.layers.push(layer);
        }

        // The rest of the chain is the base. Its version lets the resync check that both replicas have the
        // same one.
        if let Some(version) = version_of_data(chain) {
            entries.push(ViewEntry { extent, view: View::At(self.base), blocks: 0, hash: 0, version });
        }

        let head = self.include_head.then_some(View::Head);
        let zeroes_hide = self.has_parent || self.base > Generation(0);
        let mut seen = SeenBlocks { zeroes_hide, ..SeenBlocks::default() };
        let mut layers =
            self.layers.iter().rev().filter(|(_, entry)| entry.states.present_mask() != 0).peekable();

        // The blocks that have changed since the previous entry.
        let mut blocks = 0;
        while let Some(layer @ (_, entry)) = layers.next() {
            let Some(view) = self.views.at_or_above(entry.generation).map(View::At).or(head) else { break };
            seen.add(layer);
            blocks |= entry.states.present_mask();

            // A view gets one entry, after the last of its layers.
            if layers.peek().is_some_and(|(_, next)| next.generation <= newest_generation(view)) {
                continue;
            }

            // The digest of a full home is the hash of its extent, which saves loading the row.
            let (hash, version) = if entry.states.data_mask() == u16::MAX && entry.loose == 0 {
                (entry.digest, entry.version)
            } else {
                effort += HASH_EFFORT;
                (seen.hash(self.disk, self.rows), seen.version())
            };
            entries.push(ViewEntry { extent, view, blocks: std::mem::take(&mut blocks), hash, version });
        }
        effort
    }
}

/// Returns the version of the last write in a chain, or `None` if no data is visible. Replicas free zeroes at
/// different times, so an extent without data has no version on which they agree.
fn version_of_data(chain: impl Iterator<Item = (LayerId, TableEntry)>) -> Option<Version> {
    let mut version = Version::ZERO;
    let mut hidden = 0;
    for (_, entry) in chain.filter(|(_, entry)| entry.states.present_mask() != 0) {
        version = version.max(entry.version);
        if entry.states.data_mask() & !hidden != 0 {
            return Some(version);
        }
        hidden |= entry.states.present_mask();
        if hidden == u16::MAX {
            break;
        }
    }
    None
}
