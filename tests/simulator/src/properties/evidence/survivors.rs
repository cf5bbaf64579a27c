//! Checks the drop of a replica that is absent after a power failure. The others must be a majority of the hosts, and
//! must have the same flushed data.

use crate::cluster::net::index_of;
use crate::counts::Property;
use crate::workload::layout::locate_block;
use crate::world::World;
use proto::control::ChunkChange;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::View;
use proto::{BranchId, ChunkIndex, Epoch, ReplicaLocation};
use std::collections::BTreeSet;
use store::view::BlockView;

impl World {
    pub(super) fn check_survivors(&mut self, branch: BranchId, epoch: Epoch, change: &ChunkChange) {
        let chunk = change.chunk;
        // metad refuses a proposal with an old epoch or configuration.
        let is_current = self.metad.session_of(branch).is_some_and(|(current, _)| current == epoch);
        let old =
            self.metad.configuration(branch, chunk).filter(|old| is_current && old.number == change.from);
        let Some(old) = old else { return };
        let staying = Vec::from_iter(change.members.iter().filter(|m| m.in_sync()).map(|m| m.location));
        let Some(dropped) = old.in_sync().map(|m| m.location).find(|at| !staying.contains(at)) else {
            return;
        };

        self.counts.checked(Property::Survivors, 1);
        let subject = format!("{branch} {chunk}: epoch {epoch} drops the absent {}", dropped.drive);
        let hosts = BTreeSet::from_iter(staying.iter().map(|location| location.node)).len();
        if hosts < 2 || !change.only_if_down.contains(&dropped.drive) {
            self.fail("EVIDENCE", format!("{subject} without a majority or without Raft's verdict"));
        } else if let Some(block) = self.differing_flushed_extent(branch, chunk, &staying) {
            self.fail("EVIDENCE", format!("{subject}, but the others differ in the extent at block {block}"));
        }
        self.absent_drop_proposed(branch, index_of(dropped.node));
    }

    /// Returns the first block of an extent in which two survivors have different data below the durable watermark.
    fn differing_flushed_extent(
        &self,
        branch: BranchId,
        chunk: ChunkIndex,
        survivors: &[ReplicaLocation],
    ) -> Option<u32> {
        // The head of a branch without a volume cannot be read, and each drive frees it at its own pace.
        let views = self.metad.state.views(branch)?;
        let mut readable = views.retained.iter().map(View::At).chain(views.has_volume.then_some(View::Head));
        readable.find_map(|view| self.differing_extent_of_view(branch, chunk, survivors, view))
    }

    fn differing_extent_of_view(
        &self,
        branch: BranchId,
        chunk: ChunkIndex,
        survivors: &[ReplicaLocation],
        view: View,
    ) -> Option<u32> {
        // Of more replicas, the session may not have reached all.
        let &[left, right] = survivors else { return None };
        // Unlike the other properties, this one also looks at a drive that has lost flushed writes.
        let read = |location: ReplicaLocation, first: u32| {
            let mut stores =
                self.hosts[index_of(location.node)].shards().iter().flat_map(|node| node.stores());
            let (drive, store) = stores.find(|(drive, _)| *drive == location.drive)?;
            let blocks =
                store.blocks(branch, chunk, first..first + BLOCKS_PER_EXTENT, view, self.medium(drive))?;
            Some((store.branch(branch)?.watermarks.durable, Vec::from_iter(blocks)))
        };

        let layout = self.volumes[self.volume_of_branch(branch)?].layout;
        let region = (layout.first..layout.first + layout.blocks).map(locate_block);
        for (_, first) in region.filter(|(of, block)| *of == chunk && block.is_multiple_of(BLOCKS_PER_EXTENT))
        {
            let (left_durable, left_blocks) = read(left, first)?;
            let (right_durable, right_blocks) = read(right, first)?;
            let durable = left_durable.max(right_durable);
            let is_flushed = left_blocks.iter().chain(&right_blocks).all(|(_, version)| *version <= durable);
            let mut pairs = left_blocks.iter().zip(&right_blocks).map(|(left, right)| (left.0, right.0));
            if is_flushed
                && pairs.any(|pair| matches!(pair, (BlockView::Data(a), BlockView::Data(b)) if a != b))
            {
                return Some(first);
            }
        }
        None
    }
}
