//! SPACE: after recovery, each drive stores exactly the layers that its views need, and correctly reports
//! how much space each view references in total and exclusively.
//!
//! The store computes usage from the range of generations in which each extent is visible. This module
//! recomputes it independently by examining every block of every view. The frames of a packed layer share their pages, so
//! the figures of a view have a tolerance in the extents where it reads only some of them. The totals are always exact.

use crate::cluster::net::index_of;
use crate::counts::Property;
use crate::world::World;
use fake_drive::Medium;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::{Usage, View, ViewUsage};
use proto::{BranchId, BranchViews, ChunkIndex, DriveId, Generation, Incarnation};
use std::ops::Range;
use store::view::BlockView;
use store::{Store, UsageCounter};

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

        // A merge waits for the repair of a bad block. REPAIR requires that repair unless the block is lost.
        let has_bad_block = |extent| {
            let blocks = self.unreadable_blocks(drive, (branch, chunk));
            blocks.iter().any(|(block, _)| block / BLOCKS_PER_EXTENT == extent)
        };
        let versions = store.extents(branch, chunk);
        let two = versions.windows(2).find(|two| {
            let [(extent, old), (next, new)] = [two[0], two[1]];
            let is_due = extent == next
                && old < open
                && views.retained.at_or_above(old).is_none_or(|view| view >= new);
            is_due && !has_bad_block(extent)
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
                let all = views.retained.iter().map(View::At).chain(views.has_volume.then_some(View::Head));
                let medium = self.medium(location.drive);
                let replica = Replica { store, medium, branch, chunk, views: all.collect() };
                let pages = replica.pages();
                let seen = pages.usage(&replica.views);
                self.counts.checked(Property::Space, 1);
                self.counts.checked(Property::PackedSpace, pages.packed_layers);
                if !counted.as_ref().is_some_and(|counted| agrees(counted, &seen, pages.estimated)) {
                    let text = format!(
                        "{} of {branch} {chunk}: reported usage {counted:?}, actual usage {seen:?} and {} shared pages",
                        location.drive, pages.estimated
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

/// The pages of a replica.
#[derive(Default)]
struct Pages {
    /// For each page, the views that need it.
    needed_by: Vec<Vec<View>>,
    /// The pages of the extents in which views share a packed layer unevenly. The store can only estimate their shares.
    estimated: u64,
    /// The pages that packing has saved.
    saved: u64,
    packed_layers: u64,
}

/// One replica, and the views in Raft.
struct Replica<'a> {
    store: &'a Store,
    medium: &'a Medium,
    branch: BranchId,
    chunk: ChunkIndex,
    views: Vec<View>,
}

impl Replica<'_> {
    fn provides(&self, generation: Generation, block: u32, view: View) -> bool {
        self.store.generation(self.branch, self.chunk, block, view) == Some(generation)
    }

    /// Returns the views that read any of the blocks from this generation.
    fn readers(&self, generation: Generation, blocks: Range<u32>) -> Vec<View> {
        let reads = |view: &View| blocks.clone().any(|block| self.provides(generation, block, *view));
        self.views.iter().copied().filter(reads).collect()
    }

    fn has_data(&self, generation: Generation, block: u32) -> bool {
        let own = View::At(generation);
        let state = || self.store.block(self.branch, self.chunk, block, own, self.medium);
        self.provides(generation, block, own) && matches!(state(), Some((BlockView::Data(_), _)))
    }

    fn pages(&self) -> Pages {
        let mut pages = Pages::default();
        for chain in self.store.extents(self.branch, self.chunk).chunk_by(|a, b| a.0 == b.0) {
            self.add_chain(chain, &mut pages);
        }
        pages
    }

    /// Adds the layers of one extent, which are ordered from the oldest to the newest.
    fn add_chain(&self, chain: &[(u32, Generation)], pages: &mut Pages) {
        let Replica { store, branch, chunk, .. } = *self;
        let mut needed_by = Vec::new();
        let mut is_exact = true;
        let mut older_home = None;
        for &(extent, generation) in chain {
            let blocks = extent * BLOCKS_PER_EXTENT..(extent + 1) * BLOCKS_PER_EXTENT;
            let data = Vec::from_iter(blocks.clone().filter(|block| self.has_data(generation, *block)));
            let of_block = |block: u32| self.readers(generation, block..block + 1);
            let of_layer = || self.readers(generation, blocks.clone());
            if let Some(taken) = store.packed_pages(branch, chunk, extent, generation) {
                let readers = of_layer();
                is_exact &= chain.len() == 1 && data.iter().all(|block| of_block(*block) == readers);
                needed_by.extend(vec![readers; taken.into()]);
                pages.saved += (data.len() as u64).saturating_sub(taken.into());
                pages.packed_layers += 1;
            } else if store.has_home(branch, chunk, extent, generation) {
                // An unused page is needed by the views that keep this home apart from an older one, if there is one.
                let unused = older_home.replace(generation).map_or_else(of_layer, |older| {
                    let separates =
                        |view: &View| matches!(view, View::At(at) if (older..generation).contains(at));
                    self.views.iter().copied().filter(separates).collect()
                });
                needed_by.extend(blocks.clone().map(|block| {
                    if self.provides(generation, block, View::At(generation)) {
                        of_block(block)
                    } else {
                        unused.clone()
                    }
                }));
            } else {
                needed_by.extend(data.into_iter().map(of_block));
            }
        }
        if is_exact {
            pages.needed_by.append(&mut needed_by);
        } else {
            pages.estimated += needed_by.len() as u64;
        }
    }
}

impl Pages {
    /// Returns the usage of the views without the estimated pages. Those count only towards the total.
    fn usage(&self, views: &[View]) -> Usage {
        let count = |counts: &dyn Fn(&[View]) -> bool| {
            self.needed_by.iter().filter(|readers| counts(readers)).count() as u64
        };
        let mut usage = Usage {
            total: count(&|_| true) + self.estimated,
            unreferenced: count(&|readers| readers.is_empty()),
            saved: self.saved,
            ..Usage::default()
        };
        for &view in views {
            let referenced = count(&|readers| readers.contains(&view));
            let exclusive = count(&|readers| readers == [view]);
            match view {
                View::At(generation) => usage.views.push(ViewUsage { generation, referenced, exclusive }),
                View::Head => usage.head = ViewUsage { generation: Generation(0), referenced, exclusive },
            }
        }
        usage
    }
}

/// Returns whether the reported usage differs from `least` only in how it distributes `estimated` pages.
fn agrees(reported: &Usage, least: &Usage, estimated: u64) -> bool {
    let views = |usage: &Usage| Vec::from_iter(usage.views.iter().chain([&usage.head]).cloned());
    let unshared =
        |usage: &Usage| usage.unreferenced + views(usage).iter().map(|view| view.exclusive).sum::<u64>();
    let is_near = |reported: u64, least: u64| (least..=least + estimated).contains(&reported);
    (reported.total, reported.saved, reported.views.len()) == (least.total, least.saved, least.views.len())
        && is_near(reported.unreferenced, least.unreferenced)
        && is_near(unshared(reported), unshared(least))
        && views(reported).iter().zip(views(least)).all(|(reported, least)| {
            reported.generation == least.generation
                && is_near(reported.referenced, least.referenced)
                && is_near(reported.exclusive, least.exclusive)
        })
}
