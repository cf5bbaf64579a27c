//! The block map: the location and checksum of each loose block, in one sorted list per layer.
//!
//! A small write goes to any free page instead of overwriting older data. Its block is then *loose*, and only
//! this map can find it. A *layer* has at most 16 blocks, so its list is short. The layer's table entry has
//! the key of the first node.
//!
//! Each node also has the *round* in which it was added, the period between two checkpoints. The cleaner may
//! overwrite the block's older data only after that round is durable.

use crate::format::layout::Page;
use crate::format::log::LooseBlock;
use crate::ids::Round;

/// The end of a list.
pub const END: u32 = u32::MAX;
/// The memory of one loose block in bytes.
pub const BLOCK_BYTES: u64 = size_of::<Node>() as u64;
/// Nodes per allocation. One large vector would stall the guests whenever it moves.
const SEGMENT: usize = 4096;
/// Stands for a block without a page, which the source of a resync had lost.
const NO_PAGE: u8 = u8::MAX;

#[derive(Clone, Copy)]
struct Node {
    next: u32,
    checksum: u32,
    physical: u32,
    index: u8,
    block: u8,
    round: Round,
}

const _: () = assert!(BLOCK_BYTES == 16);

impl Node {
    fn unpack(&self) -> LooseBlock {
        let page = (self.index != NO_PAGE).then_some(Page { physical: self.physical, index: self.index });
        LooseBlock { block: self.block.into(), checksum: self.checksum, page }
    }
}

/// The nodes of all lists.
#[derive(Default)]
pub struct BlockMap {
    segments: Vec<Vec<Node>>,
    /// The list of unused nodes.
    unused: Option<u32>,
    created: u32,
}

impl BlockMap {
    fn node(&self, key: u32) -> Option<&Node> {
        (key != END).then(|| &self.segments[key as usize / SEGMENT][key as usize % SEGMENT])
    }

    fn node_mut(&mut self, key: u32) -> &mut Node {
        &mut self.segments[key as usize / SEGMENT][key as usize % SEGMENT]
    }

    /// Returns the blocks of a list in ascending order, each with the round in which it was inserted.
    pub fn iter(&self, list: u32) -> impl Iterator<Item = (LooseBlock, Round)> {
        std::iter::successors(self.node(list), |node| self.node(node.next))
            .map(|node| (node.unpack(), node.round))
    }

    /// Inserts, replaces or removes block number `block` of a list, and returns the previous one.
    pub fn set(
        &mut self,
        list: &mut u32,
        block: u32,
        new: Option<(LooseBlock, Round)>,
    ) -> Option<LooseBlock> {
        let block = u8::try_from(block).expect("an extent has 16 blocks");

        // Find the block's place: behind `previous`, and at `next`.
        let mut previous = None;
        let mut next = *list;
        while let Some(node) = self.node(next)
            && node.block < block
        {
            previous = Some(next);
            next = node.next;
        }

        let old = self.node(next).filter(|node| node.block == block).copied();
        if let Some(old) = old {
            self.recycle(next);
            next = old.next;
        }
        if let Some((LooseBlock { checksum, page, .. }, round)) = new {
            let Page { physical, index } = page.unwrap_or(Page { physical: 0, index: NO_PAGE });
            next = self.create(Node { next, checksum, physical, index, block, round });
        }

        match previous {
            Some(previous) => self.node_mut(previous).next = next,
            None => *list = next,
        }
        old.as_ref().map(Node::unpack)
    }

    /// Puts a node at the front of the list of unused ones.
    fn recycle(&mut self, key: u32) {
        self.node_mut(key).next = self.unused.unwrap_or(END);
        self.unused = Some(key);
    }

    /// Stores a node in an unused place or a new one, and returns its key.
    fn create(&mut self, node: Node) -> u32 {
        if let Some(key) = self.unused {
            let next_unused = std::mem::replace(self.node_mut(key), node).next;
            self.unused = if next_unused == END { None } else { Some(next_unused) };
            return key;
        }

        if (self.created as usize).is_multiple_of(SEGMENT) {
            self.segments.push(Vec::with_capacity(SEGMENT));
        }
        self.segments[self.created as usize / SEGMENT].push(node);
        self.created += 1;
        self.created - 1
    }
}
