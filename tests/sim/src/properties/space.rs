//! SPACE: after recovery, each drive stores exactly the layers that its views need, and correctly reports
//! how much space each view references in total and exclusively.
//!
//! The store computes usage from the range of generations in which each extent is visible. This module
//! recomputes it independently by examining every block of every view.

use crate::cluster::net::index_of;
use crate::counts::Property;
use crate::world::World;
use medium::Medium;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::{Usage, View, ViewUsage};
use proto::{BranchId, BranchViews, ChunkIndex, DriveId, Generation, Incarnation};
use std::ops::Range;
use store::view::BlockView;
use store::{Store, UsageCounter};

/// A page of a layer, as the blocks whose readers need it. For an unused page of a home, those are all 16.
type Allocation = (Range<u32>, Generation);

impl World {
    /// Describes two versions of an extent that no view distinguishes and that have yet to be merged, if any.
    pub(super) fn pending_merge(
        &self,
        drive: DriveId,
        store: &Store,
        branch: BranchId,
        chunk: ChunkIndex,
    ) -> Option<String> {
        let views = self.metad.state.views(branch)?;
        // Generations left unsealed by an aborted seal cannot be merged until the next session drains them.
        let detached = self.metad.state.branches()[&branch].session.is_none();
        let open = if detached { views.unsealed } else { views.head };
        let versions = store.extents(branch, chunk);
        let two = versions.windows(2).find(|two| {
            let [(extent, old), (next, new)] = [two[0], two[1]];
            extent == next && old < open && views.retained.at_or_above(old).is_none_or(|view| view >= new)
        })?;
        Some(format!(
            "{drive}: extents {two:?} of {branch} {chunk} have not been merged; {views:?}, the drive has {:?}",
            store.retention(branch)
        ))
    }

    /// Compares the reported and recomputed usage on one in-sync replica of each chunk, for the views in
    /// Raft.
    pub fn check_space(&mut self) {
        let branches: Vec<BranchId> = self.metad.state.branches().keys().copied().collect();
        for branch in branches {
            let Some(views) = self.metad.state.views(branch) else { continue };
            for (chunk, config) in self.metad.configurations(branch) {
                let Some(location) = config.in_sync().next().map(|m| m.location) else { continue };
                let Some(store) = self.store(index_of(location.node), location.drive) else { continue };
                let of = (branch, chunk, location.incarnation);
                let counted = counted(store, of, &views);
                let seen =
                    Some(recomputed_usage(store, self.medium(location.drive), (branch, chunk), &views));
                self.counts.checked(Property::Space, 1);
                if counted != seen {
                    let text = format!(
                        "{} of {branch} {chunk}: reported usage {counted:?}, actual usage {seen:?}",
                        location.drive
                    );
                    return self.fail("SPACE", text);
                }
            }
        }
    }
}

fn counted(store: &Store, of: (BranchId, ChunkIndex, Incarnation), views: &BranchViews) -> Option<Usage> {
    let mut tally = UsageCounter::new(&views.retained, views.has_volume);
    store.count_usage(of, 0, &mut usize::MAX.clone(), &mut tally).ok()?;
    Some(tally.usage())
}

fn allocations(store: &Store, medium: &Medium, (branch, chunk): (BranchId, ChunkIndex)) -> Vec<Allocation> {
    let mut all = Vec::new();
    for (extent, generation) in store.extents(branch, chunk) {
        let blocks = extent * BLOCKS_PER_EXTENT..(extent + 1) * BLOCKS_PER_EXTENT;
        let own = View::At(generation);
        let has_data = |block: &u32| {
            store.generation(branch, chunk, *block, own) == Some(generation)
                && matches!(store.block(branch, chunk, *block, own, medium), Some((BlockView::Data(_), _)))
        };
        if store.has_home(branch, chunk, extent, generation) {
            let is_present = |block| store.generation(branch, chunk, block, own) == Some(generation);
            all.extend(blocks.clone().map(|block| {
                (if is_present(block) { block..block + 1 } else { blocks.clone() }, generation)
            }));
        } else {
            all.extend(blocks.filter(has_data).map(|block| (block..block + 1, generation)));
        }
    }
    all
}

fn recomputed_usage(
    store: &Store,
    medium: &Medium,
    (branch, chunk): (BranchId, ChunkIndex),
    views: &BranchViews,
) -> Usage {
    let views =
        Vec::from_iter(views.retained.iter().map(View::At).chain(views.has_volume.then_some(View::Head)));
    // For each page, the views that need it.
    let mut pages: Vec<Vec<View>> = Vec::new();
    for (blocks, generation) in allocations(store, medium, (branch, chunk)) {
        let reads = |view: &View| {
            blocks.clone().any(|block| store.generation(branch, chunk, block, *view) == Some(generation))
        };
        pages.push(views.iter().copied().filter(reads).collect());
    }
    let count =
        |counts: &dyn Fn(&[View]) -> bool| pages.iter().filter(|readers| counts(readers)).count() as u64;
    let mut usage = Usage {
        total: count(&|_| true),
        unreferenced: count(&|readers| readers.is_empty()),
        ..Usage::default()
    };
    for view in views {
        let referenced = count(&|readers| readers.contains(&view));
        let exclusive = count(&|readers| readers == [view]);
        match view {
            View::At(generation) => usage.views.push(ViewUsage { generation, referenced, exclusive }),
            View::Head => usage.head = ViewUsage { generation: Generation(0), referenced, exclusive },
        }
    }
    usage
}
