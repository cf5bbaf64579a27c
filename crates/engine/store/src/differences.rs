//! Compares the manifests of a resync's source and target, and lists the fetches that make them equal. The
//! target's node calls these functions for one *page* of both manifests at a time.
//!
//! A *resync* copies an in-sync replica (the *source*) onto a stale or new one (the *target*). A *view* is a
//! snapshot or the live *head*. A *manifest* has an entry with a hash and a version for each 64 KiB extent
//! and each view in which that extent was written. Views up to the *base* are known to be equal, and have
//! only one entry per extent.
//!
//! Both manifests are taken before anything is fetched, but a fetch also changes all later views of its
//! extent. From the first view that differs, the fetches therefore cover every view in which either replica
//! has written the extent. The other views equal their predecessors on both replicas.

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

/// Returns the fetches for each extent that differs above `base` in two pages that cover the same extents.
/// Each fetch must be applied before the next one of its extent.
pub fn fetches(
    source: &[ViewEntry],
    target: &[ViewEntry],
    base: Generation,
) -> BTreeMap<u32, VecDeque<Fetch>> {
    Unit::Item.count(source.len() + target.len());
    let place = |entry: &&ViewEntry| (entry.extent, newest_generation(entry.view));
    let is_above_base = |entry: &&ViewEntry| entry.view != View::At(base);
    let mut source = source.iter().filter(is_above_base).peekable();
    let mut target = target.iter().filter(is_above_base).peekable();
    let mut fetches: BTreeMap<u32, VecDeque<Fetch>> = BTreeMap::new();

    // The latest entry of each replica. It also describes the later views of its extent.
    let mut latest_on_source = None;
    let mut latest_on_target = None;

    // Both pages are sorted by extent and view, so they are merged in that order.
    while let Some(next) = source.peek().into_iter().chain(target.peek()).copied().min_by_key(place) {
        let ViewEntry { extent, view, .. } = *next;
        let on_source = source.next_if(|entry| place(entry) == place(&next));
        let on_target = target.next_if(|entry| place(entry) == place(&next));
        latest_on_source = on_source.or(latest_on_source);
        latest_on_target = on_target.or(latest_on_target);

        let wanted = latest_on_source.filter(|entry| entry.extent == extent);
        let stored = latest_on_target.filter(|entry| entry.extent == extent);
        let follows_a_fetch = fetches.contains_key(&extent);
        if follows_a_fetch || !are_equal(wanted, stored) {
            let blocks = blocks_to_fetch(on_source, on_target);
            fetches.entry(extent).or_default().push_back(Fetch { extent, view, blocks });
        }
    }
    fetches
}

/// Returns true if an extent needs no fetch in a view. A replica without an entry has never written it.
fn are_equal(source: Option<&ViewEntry>, target: Option<&ViewEntry>) -> bool {
    let summary =
        |entry: Option<&ViewEntry>| entry.map_or((0, Version::ZERO), |entry| (entry.hash, entry.version));
    let (source_hash, source_version) = summary(source);
    let (target_hash, target_version) = summary(target);

    // After a discard or an unacknowledged write, equal versions can have different blocks, so the hash is
    // needed. The hash is built from 32-bit checksums and can collide, so the versions must be equal too.
    (source_hash == target_hash && source_version == target_version)
        || Bug::EqualVersions.fires_if(|| source_version == target_version)
        || Bug::KeepAbsent.fires_if(|| source_hash == 0)
}

/// Returns the blocks to fetch in one view, given each replica's entry for exactly that view.
fn blocks_to_fetch(on_source: Option<&ViewEntry>, on_target: Option<&ViewEntry>) -> u16 {
    let Some(on_source) = on_source else { return u16::MAX };

    // The target may get changes in the head before the fetch, so the head is always fetched whole.
    if on_source.view == View::Head || on_source.blocks == 0 {
        return u16::MAX;
    }

    // The target has changes of its own to undo, such as blocks that the source has discarded.
    if on_target.is_some() && !Bug::FetchOnlyChanged.fires() {
        return u16::MAX;
    }

    // The previous view is equal by the time of the fetch, so the source's changes suffice.
    on_source.blocks
}
