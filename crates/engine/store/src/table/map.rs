//! The block map: the location and checksum of each loose block, in one sorted list per layer.

use crate::format::layout::Page;
use crate::format::log::LooseBlock;
use crate::ids::Round;

/// The end of a list.
pub const END: u32 = u32::MAX;
/// The memory of one loose block in bytes.
pub const BLOCK_BYTES: u64 = size_of::<Node>() as u64;
/// Nodes per allocation. One large vector would stall the guests whenever it moves.
const SEGMENT: usize = 4096;
/// Stands for a block without a page.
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
        let mut previous = None;
        let mut next = *list;
        while let Some(node) = self.node(next).filter(|node| node.block < block) {
            previous = Some(std::mem::replace(&mut next, node.next));
        }
        let old = self.node(next).filter(|node| node.block == block).copied();
        if let Some(old) = old {
            self.node_mut(next).next = self.unused.replace(next).unwrap_or(END);
            next = old.next;
        }
        if let Some((LooseBlock { checksum, page, .. }, round)) = new {
            let Page { physical, index } = page.unwrap_or(Page { physical: 0, index: NO_PAGE });
            next = self.create(Node { next, checksum, physical, index, block, round });
        }
        *previous.map_or(list, |key| &mut self.node_mut(key).next) = next;
        old.as_ref().map(Node::unpack)
    }

    fn create(&mut self, node: Node) -> u32 {
        if let Some(key) = self.unused {
            self.unused = Some(std::mem::replace(self.node_mut(key), node).next).filter(|next| *next != END);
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
