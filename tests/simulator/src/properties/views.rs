//! VIEWS: a sealed view never changes, and is identical on every replica that would serve it, despite
//! crashes, resyncs, promotions, late retention lists and the deletion of other snapshots.
//!
//! RETENTION: after recovery, every in-sync replica serves exactly the views that snapshots and clones need.
//! All retention lists are acknowledged, and no unreferenced extent or replica remains.

use super::cut::Image;
use crate::cluster::disk::Block;
use crate::cluster::net::index_of;
use crate::counts::Property;
use crate::world::World;
use proto::message::View;
use proto::{BranchId, ChunkIndex, Generation, ReplicaLocation};

impl World {
    /// Occasionally checks one random view of each volume.
    pub fn check_some_views(&mut self) {
        if !self.rng.permille(350) {
            return;
        }
        for v in 0..self.volumes.len() {
            let of = self.properties.cuts.images.iter().filter(|(_, i)| i.volume == v);
            let keys: Vec<(BranchId, Generation)> = of.map(|(k, _)| *k).collect();
            if keys.is_empty() {
                continue;
            }
            let (branch, generation) = keys[self.rng.index(keys.len())];
            self.check_view(branch, generation);
        }
    }

    fn check_view(&mut self, branch: BranchId, generation: Generation) {
        let Some(image) = self.properties.cuts.images.remove(&(branch, generation)) else { return };
        if let Err(text) = self.compare_view(&image, branch, generation) {
            self.fail("VIEWS", text);
        }
        self.properties.cuts.images.insert((branch, generation), image);
    }

    fn compare_view(
        &mut self,
        image: &Image,
        branch: BranchId,
        generation: Generation,
    ) -> Result<(), String> {
        // Include replicas that are no longer members, because a reader may still use an old configuration.
        let stores: Vec<_> = (0..self.hosts.len()).flat_map(|h| self.stores(h)).collect();
        let mut checked = 0;
        for (chunk, _) in self.metad.used_configurations(branch) {
            if self.promise.breach((branch, chunk)).is_some() {
                continue;
            }
            for (d, store) in &stores {
                if !store.serves_snapshot(branch, chunk, generation)
                    || self.promise.is_outdated(*d, (branch, chunk))
                {
                    continue;
                }
                for ((_, block), kept) in image.own.range((chunk, 0)..=(chunk, u32::MAX)) {
                    let view = View::At(generation);
                    let Some(held) = store.block(branch, chunk, *block, view, self.medium(*d)) else {
                        continue;
                    };
                    let held = self.block_of(branch, held.0);
                    checked += 1;
                    if *kept != held {
                        let writer = |b: Block| self.properties.writer_of(image.volume, chunk, *block, b);
                        return Err(format!(
                            "{branch} {generation} {chunk} block {block}: was {kept:?} ({}), {d} has {held:?} ({})",
                            writer(*kept),
                            writer(held)
                        ));
                    }
                }
            }
        }
        self.counts.checked(Property::Views, checked);
        Ok(())
    }

    /// Returns whether the replica would serve this view to a reader.
    pub(super) fn serves_view(
        &self,
        location: ReplicaLocation,
        branch: BranchId,
        chunk: ChunkIndex,
        generation: Generation,
    ) -> bool {
        self.store(index_of(location.node), location.drive).is_some_and(|s| {
            s.serves_snapshot(branch, chunk, generation)
                && s.replica(branch, chunk).is_some_and(|r| r.0 == location.incarnation)
        })
    }

    /// Describes unfinished work on snapshots, retention or garbage collection, if there is any.
    pub fn pending_view_work(&mut self) -> Option<String> {
        if let Some(name) = self.volumes_with_history().first() {
            return Some(format!("{name} still records its history"));
        }
        let rows = self.snapshot_rows();
        if let Some(r) = rows.iter().find(|r| !r.sealed) {
            return Some(format!("{} of {} is not sealed", r.name, self.volumes[r.volume].name));
        }
        if let Some(list) = self.metad.unacknowledged_list() {
            return Some(format!("a retention list is unacknowledged: {list}"));
        }
        if let Some(r) = rows.iter().find(|r| r.hidden) {
            return Some(format!("a rewind point, or a fork point without a clone, remains: {r:?}"));
        }
        let state = &self.metad.state;
        if let Some(branch) = state.branches().keys().find(|b| state.due_consolidation(**b).is_some()) {
            return Some(format!("{branch} has a hidden layer, but no consolidation has started"));
        }
        if let Some((view, _)) = state.snapshots().iter().find(|(view, _)| !self.is_checked_view(**view)) {
            return Some(format!("the rewind point {view:?} remains"));
        }
        let branches: Vec<BranchId> = self.metad.state.branches().keys().copied().collect();
        branches.into_iter().find_map(|b| self.pending_branch_work(b)).or_else(|| self.pending_garbage())
    }

    /// Describes a chunk of the branch that is not fully in-sync or does not serve exactly the retained
    /// views.
    fn pending_branch_work(&mut self, branch: BranchId) -> Option<String> {
        let row = &self.metad.state.branches()[&branch];
        let kept = self.metad.state.retained(branch);
        let head = row.generation;
        let copies = usize::from(row.class.copies());
        if row.phase() != cluster::stored::Phase::Ready {
            return Some(format!("{branch} is not ready"));
        }
        let all = (Generation::FIRST.0..=head.0).map(Generation);
        let generations =
            Vec::from_iter(all.filter(|generation| self.is_checked_view((branch, *generation))));
        let configurations = self.metad.configurations(branch);
        for (chunk, config) in &configurations {
            let in_sync = config.in_sync_count();
            if in_sync != copies || config.members.iter().any(|m| !m.in_sync()) {
                return Some(format!("{branch} {chunk}: {in_sync} in-sync of {:?}", config.members));
            }
        }
        for (chunk, config) in configurations {
            for m in config.in_sync() {
                for &g in &generations {
                    self.counts.checked(Property::Retention, 1);
                    let serves_view = self.serves_view(m.location, branch, chunk, g);
                    if serves_view != kept.contains(g) {
                        let d = m.location.drive;
                        let does = if serves_view { "serves" } else { "does not serve" };
                        return Some(format!(
                            "{d} {does} {branch} {chunk} {g}, but the retained generations are {kept:?}"
                        ));
                    }
                }
            }
        }
        None
    }

    /// Describes a replica or extent that has yet to be deleted, freed or merged, if there is one.
    fn pending_garbage(&self) -> Option<String> {
        for h in 0..self.hosts.len() {
            for (drive, store) in self.stores(h) {
                if let Some(r) = self.metad.state.garbage(drive, 1).first() {
                    return Some(format!("{drive}: {r:?} has not been deleted yet"));
                }
                for r in store.replicas() {
                    let config = self.metad.configuration(r.branch, r.chunk);
                    let member = config.as_ref().and_then(|config| config.member(drive));
                    if member.is_none_or(|m| m.location.incarnation != r.incarnation) {
                        return Some(format!("{drive}: {r:?} belongs to no chunk configuration"));
                    }
                    let unseen = store.unreferenced_extents(r.branch, r.chunk);
                    if !unseen.is_empty() {
                        return Some(format!(
                            "{drive}: {} {} has unreferenced extents {unseen:?}",
                            r.branch, r.chunk
                        ));
                    }
                    if let Some(why) = self.pending_merge(drive, store, r.branch, r.chunk) {
                        return Some(why);
                    }
                }
            }
        }
        None
    }
}

impl World {
    /// Checks every view. Called once after recovery.
    pub fn check_all_views(&mut self) {
        let keys: Vec<_> = self.properties.cuts.images.keys().copied().collect();
        for (branch, generation) in keys {
            self.check_view(branch, generation);
        }
    }
}
