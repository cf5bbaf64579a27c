//! SPACE: after recovery, each drive stores exactly the extents that its views need, and correctly reports
//! how many each view references in total and exclusively.
//!
//! The store computes usage from the range of generations in which each extent is visible. This module
//! recomputes it independently by examining every block of every view.

use crate::cluster::net::index_of;
use crate::counts::Property;
use crate::world::World;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::{Usage, View, ViewUsage};
use proto::{BranchId, BranchViews, ChunkIndex, DriveId, Generation, Incarnation};
use std::collections::{BTreeMap, BTreeSet};
use store::{Store, UsageCounter};

/// One generation's version of an extent, as (extent index, generation).
type ExtentVersion = (u32, Generation);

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
                let (counted, seen) = (counted(store, of, &views), recomputed_usage(store, of, &views));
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

fn recomputed_usage(
    store: &Store,
    (branch, chunk, _): (BranchId, ChunkIndex, Incarnation),
    views: &BranchViews,
) -> Option<Usage> {
    let versions: BTreeSet<ExtentVersion> = store.extents(branch, chunk).into_iter().collect();
    let extents: BTreeSet<u32> = versions.iter().map(|h| h.0).collect();
    let seen_by = |view: View| -> Option<BTreeSet<ExtentVersion>> {
        let blocks =
            extents.iter().flat_map(|e| (0..BLOCKS_PER_EXTENT).map(move |b| (*e, e * BLOCKS_PER_EXTENT + b)));
        let versions = blocks.map(|(e, block)| Some((e, store.generation(branch, chunk, block, view)?)));
        // Absent blocks and unallocated zeroes use no space.
        versions.filter(|h| h.is_none_or(|h| h.1 > Generation(0))).collect()
    };
    let mut all: Vec<(Option<Generation>, BTreeSet<ExtentVersion>)> = Vec::new();
    for g in views.retained.iter() {
        all.push((Some(g), seen_by(View::At(g))?));
    }
    if views.has_volume {
        all.push((None, seen_by(View::Head)?));
    }
    let mut references: BTreeMap<ExtentVersion, u32> = BTreeMap::new();
    all.iter().flat_map(|(_, versions)| versions).for_each(|h| *references.entry(*h).or_default() += 1);
    let mut usage = Usage { total: versions.len() as u64, ..Usage::default() };
    usage.unreferenced = versions.iter().filter(|h| !references.contains_key(h)).count() as u64;
    for (generation, versions) in &all {
        let exclusive = versions.iter().filter(|h| references[h] == 1).count() as u64;
        let view = ViewUsage {
            generation: generation.unwrap_or_default(),
            referenced: versions.len() as u64,
            exclusive,
        };
        match generation {
            Some(_) => usage.views.push(view),
            None => usage.head = view,
        }
    }
    Some(usage)
}
