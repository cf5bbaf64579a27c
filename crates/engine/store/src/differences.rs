//! Compares the manifests of a resync's source and target, and plans the fetches that make them equal.
//!
//! Both manifests are taken before anything is fetched, but a fetch also changes all later views of its extent. From the
//! first view that differs, the plan therefore has every view in which either replica has written the extent. The
//! other views equal their predecessors on both replicas.

use crate::format::checksums::mix;
use crate::replica::manifest::newest_generation;
use proto::bugs::Bug;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::{View, ViewEntry};
use proto::work::Unit;
use proto::{BlockRange, Generation, Version};
use std::collections::{BTreeMap, VecDeque};

/// Some blocks of one extent in one view, which the target must copy from the source.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fetch {
    /// The extent's index within the chunk.
    pub extent: u32,
    /// The view to read.
    pub view: View,
    /// The blocks to store, as one bit each. At least one is set.
    pub blocks: u16,
}

impl Fetch {
    /// Returns the range to read, which reaches from the first of the blocks to the last.
    pub fn range(self) -> BlockRange {
        let first = self.blocks.trailing_zeros();
        let end = BLOCKS_PER_EXTENT - self.blocks.leading_zeros();
        BlockRange::new(self.extent * BLOCKS_PER_EXTENT + first, end - first)
    }
}

/// Returns a non-cryptographic hash of a page. Pages with the same digest need no fetch.
pub fn digest(entries: &[ViewEntry]) -> u64 {
    entries.iter().fold(0, |digest, &ViewEntry { extent, view, hash, version, .. }| {
        let place = u64::from(extent) << 32 | u64::from(newest_generation(view).0);
        [place, hash, version.epoch.0.into(), version.seq].into_iter().fold(digest, mix)
    })
}

/// Returns whether the last write to each extent up to the view `base` is the same in two pages.
pub fn have_same_base(source: &[ViewEntry], target: &[ViewEntry], base: Generation) -> bool {
    let in_base = |entry: &&ViewEntry| entry.view == View::At(base);
    source.iter().filter(in_base).eq(target.iter().filter(in_base))
}

/// Returns the fetches for each extent that differs above `base` in two pages that cover the same extents. Each
/// fetch must be applied before the next one of its extent.
pub fn fetches(
    source: &[ViewEntry],
    target: &[ViewEntry],
    base: Generation,
) -> BTreeMap<u32, VecDeque<Fetch>> {
    Unit::Item.count(source.len() + target.len());
    let place = |entry: &&ViewEntry| (entry.extent, newest_generation(entry.view));
    let [mut source, mut target] =
        [source, target].map(|page| page.iter().filter(|entry| entry.view != View::At(base)).peekable());
    let mut fetches: BTreeMap<u32, VecDeque<Fetch>> = BTreeMap::new();
    // The latest entry of each replica. It also describes the later views of its extent.
    let mut latest: [Option<&ViewEntry>; 2] = [None; 2];
    while let Some(next) = source.peek().into_iter().chain(target.peek()).copied().min_by_key(place) {
        let ViewEntry { extent, view, .. } = *next;
        let on_source = source.next_if(|entry| place(entry) == place(&next));
        let on_target = target.next_if(|entry| place(entry) == place(&next));
        latest = [on_source.or(latest[0]), on_target.or(latest[1])];
        let [wanted, stored] = latest.map(|entry| entry.filter(|entry| entry.extent == extent));
        if fetches.contains_key(&extent) || !are_equal(wanted, stored) {
            let blocks = blocks_to_fetch(on_source, on_target.is_some());
            fetches.entry(extent).or_default().push_back(Fetch { extent, view, blocks });
        }
    }
    fetches
}

/// Equal versions do not imply equal data, so the hash is needed. The hash is built from 32-bit checksums and can
/// collide, so extents with different versions are always fetched.
fn are_equal(source: Option<&ViewEntry>, target: Option<&ViewEntry>) -> bool {
    let [source, target] =
        [source, target].map(|entry| entry.map_or((0, Version::ZERO), |entry| (entry.hash, entry.version)));
    source == target
        || Bug::EqualVersions.fires_if(|| source.1 == target.1)
        || Bug::KeepAbsent.fires_if(|| source.0 == 0)
}

/// The previous view is equal by the time of the fetch. The source's changes therefore suffice, unless the target has
/// changes of its own to undo. In the head, it may have them by then.
fn blocks_to_fetch(on_source: Option<&ViewEntry>, target_has_changes: bool) -> u16 {
    match on_source.filter(|entry| entry.view != View::Head && entry.blocks != 0) {
        Some(entry) if !target_has_changes || Bug::FetchOnlyChanged.fires() => entry.blocks,
        _ => u16::MAX,
    }
}
