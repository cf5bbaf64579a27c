//! The index of one replica, which finds its entries by extent, by generation and by version.
//!
//! For each 64 KiB extent, a replica has a *chain* with one entry per *generation* (the writes between two
//! snapshots) that wrote there. Reads and writes look up the start of a chain. The garbage collector asks for
//! the *levels*, the pairs of generation and extent that have an entry. A new session's *fence* asks for the
//! entries above some *version* of the writes. Upper bounds per generation and per *leaf* of 64 extents let
//! that search skip almost everything.

use super::directory::Directory;
use super::levels::LevelSet;
use crate::ids::{BranchIndex, LayerId};
use proto::work::Unit;
use proto::{Generation, Map, Version};
use std::ops::RangeInclusive;

/// The logical extents of one leaf.
const LEAF: u32 = 64;
/// The generations whose versions are bounded separately. A snapshot flushes, so older ones have no
/// recent writes.
const RECENT_GENERATIONS: usize = 3;

struct Leaf {
    /// The newest entry of each chain.
    chains: [LayerId; LEAF as usize],
    /// An upper bound for the versions in these chains.
    newest: Version,
}

/// An upper bound for the versions of one generation.
#[derive(Clone, Copy, Default)]
struct Bound {
    generation: Generation,
    version: Version,
}

/// The chains of one replica. Only [`super::chain`] changes them.
pub struct ExtentIndex {
    pub(super) branch: BranchIndex,
    /// Two levels, so that a sparse chunk needs little memory.
    leaves: Vec<Option<Box<Leaf>>>,
    /// The directories of the long chains, by logical extent.
    pub(super) directories: Map<u32, Box<Directory>>,
    pub(super) levels: LevelSet,
    pub(super) entry_count: usize,
    /// The newest generations in descending order, each with an upper bound for its versions.
    recent: [Bound; RECENT_GENERATIONS],
    /// An upper bound for the versions of all older generations.
    earlier: Version,
}

impl ExtentIndex {
    pub fn new(branch: BranchIndex) -> ExtentIndex {
        ExtentIndex {
            branch,
            leaves: Vec::new(),
            directories: Map::default(),
            levels: LevelSet::default(),
            entry_count: 0,
            recent: Default::default(),
            earlier: Version::ZERO,
        }
    }

    /// Returns the total length of the chains.
    pub fn entry_count(&self) -> usize {
        self.entry_count
    }

    /// Returns the number of leaves that a search of the whole replica examines.
    pub fn leaf_count(&self) -> usize {
        self.leaves.len()
    }

    /// Returns the generation and logical extent of all entries.
    pub fn levels(&self) -> &LevelSet {
        &self.levels
    }

    /// Returns the generations in `range` that have an entry, in ascending order.
    pub fn generations(&self, range: RangeInclusive<Generation>) -> impl Iterator<Item = Generation> {
        self.levels.generations(*range.start()).take_while(move |generation| generation <= range.end())
    }

    /// Returns the newest entry of the extent's chain, or [`LayerId::NONE`].
    pub fn get(&self, extent: u32) -> LayerId {
        Unit::Layer.count(1);
        self.leaf(extent).map_or(LayerId::NONE, |leaf| leaf.chains[(extent % LEAF) as usize])
    }

    pub(super) fn set(&mut self, extent: u32, layer: LayerId) {
        self.leaf_mut(extent).chains[(extent % LEAF) as usize] = layer;
    }

    fn leaf(&self, extent: u32) -> Option<&Leaf> {
        self.leaves.get((extent / LEAF) as usize)?.as_deref()
    }

    fn leaf_mut(&mut self, extent: u32) -> &mut Leaf {
        let number = (extent / LEAF) as usize;
        if number >= self.leaves.len() {
            self.leaves.resize_with(number + 1, || None);
        }
        self.leaves[number].get_or_insert_with(|| {
            Box::new(Leaf { chains: [LayerId::NONE; LEAF as usize], newest: Version::ZERO })
        })
    }

    /// Returns each logical extent in `from..to` that has a chain, with the chain's newest entry, in
    /// ascending order.
    pub fn range(&self, from: u32, to: u32) -> impl Iterator<Item = (u32, LayerId)> + '_ {
        self.select(from, to, |_| true)
    }

    /// Like [`ExtentIndex::range`], for the chains that may have a version above `version`.
    pub fn changed_after(&self, version: Version, from: u32) -> impl Iterator<Item = (u32, LayerId)> + '_ {
        self.select(from, u32::MAX, move |leaf| leaf.newest > version)
    }

    /// Like [`ExtentIndex::range`], but skips the leaves that are not wanted. Each visited leaf and chain
    /// counts as work.
    fn select(
        &self,
        from: u32,
        to: u32,
        is_wanted: impl Fn(&Leaf) -> bool,
    ) -> impl Iterator<Item = (u32, LayerId)> {
        let leaves = (from / LEAF..to.div_ceil(LEAF)).zip(self.leaves.iter().skip((from / LEAF) as usize));
        leaves
            .filter_map(|(number, leaf)| Some((number * LEAF, leaf.as_deref()?)))
            .inspect(|_| Unit::Layer.count(1))
            .filter(move |(_, leaf)| is_wanted(leaf))
            .flat_map(move |(first, leaf)| {
                (first.max(from)..to.min(first + LEAF))
                    .map(|extent| (extent, leaf.chains[(extent % LEAF) as usize]))
            })
            .filter(|(_, layer)| layer.is_some())
            .inspect(|_| Unit::Layer.count(1))
    }

    /// Returns the newest generation that has had an entry since the mount, or 0.
    pub fn newest_generation(&self) -> Generation {
        self.recent[0].generation
    }

    /// Returns a generation below which no entry has a version above `version`.
    pub fn first_generation_after(&self, version: Version) -> Generation {
        if self.earlier > version {
            return Generation(0);
        }
        let oldest = self.recent.iter().rfind(|recent| recent.version > version);
        oldest.map_or(Generation(u32::MAX), |recent| recent.generation)
    }

    /// Raises the upper bounds to include an entry's version.
    pub fn note_version(&mut self, extent: u32, generation: Generation, version: Version) {
        let leaf = self.leaf_mut(extent);
        leaf.newest = leaf.newest.max(version);

        // This inserts into a sorted list. Whatever falls off its end joins the bound of the older
        // generations.
        let mut displaced = Bound { generation, version };
        for recent in &mut self.recent {
            if recent.generation == displaced.generation {
                recent.version = recent.version.max(displaced.version);
                return;
            }
            if recent.generation < displaced.generation {
                std::mem::swap(recent, &mut displaced);
            }
        }
        self.earlier = self.earlier.max(displaced.version);
    }

    /// Returns true if the upper bounds include an entry's version.
    pub(super) fn bounds(&self, extent: u32, generation: Generation, version: Version) -> bool {
        let recent = self.recent.iter().find(|recent| recent.generation == generation);
        version <= recent.map_or(self.earlier, |recent| recent.version)
            && self.leaf(extent).is_some_and(|leaf| version <= leaf.newest)
    }
}
