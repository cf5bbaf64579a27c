//! Checks the drop of a replica that is absent after a power failure. One survivor suffices, but nothing may indicate
//! that the survivors have lost flushed data.

use crate::cluster::net::index_of;
use crate::counts::Property;
use crate::faults::corruption::ChunkKey;
use crate::workload::layout::locate_block;
use crate::world::World;
use proto::control::ChunkChange;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::View;
use proto::{BranchId, ChunkIndex, Configuration, Epoch, ReplicaLocation};
use store::view::BlockView;

impl World {
    /// Returns the configuration that a proposal changes, with its survivors and the in-sync replicas that it drops.
    /// Returns `None` if metad will refuse the proposal for its epoch or configuration.
    fn parties_of(
        &self,
        branch: BranchId,
        epoch: Epoch,
        change: &ChunkChange,
    ) -> Option<(Configuration, Vec<ReplicaLocation>, Vec<ReplicaLocation>)> {
        self.metad.session_of(branch).filter(|(current, _)| *current == epoch)?;
        let old = self.metad.configuration(branch, change.chunk).filter(|old| old.number == change.from)?;
        let staying = Vec::from_iter(change.members.iter().filter(|m| m.in_sync()).map(|m| m.location));
        let dropped = old.in_sync().map(|m| m.location).filter(|at| !staying.contains(at)).collect();
        Some((old, staying, dropped))
    }

    /// Lets KEPT follow the replicas that are dropped on the operator's word.
    pub(super) fn watch_accepted_drop(&mut self, branch: BranchId, epoch: Epoch, change: &ChunkChange) {
        let Some((_, staying, dropped)) = self.parties_of(branch, epoch, change) else { return };
        if staying.iter().all(|at| self.reports_doubt(*at, branch)) {
            for at in dropped.into_iter().filter(|at| change.only_if_down.contains(&at.drive)) {
                self.watch_dropped_copy(((branch, change.chunk), change.from, epoch), at, &staying);
            }
        }
    }

    pub(super) fn check_survivors(&mut self, branch: BranchId, epoch: Epoch, change: &ChunkChange) {
        let chunk = change.chunk;
        let Some((old, staying, dropped)) = self.parties_of(branch, epoch, change) else { return };
        for at in dropped {
            // An undecided proposal is repeated, whatever has happened since.
            if !self.properties.evidence.checked.insert((branch, epoch, chunk, change.from, at.drive)) {
                continue;
            }
            self.counts.checked(Property::Survivors, 1);
            let objection = if change.only_if_down.contains(&at.drive) {
                self.objection_to((branch, chunk), epoch, &old, &staying)
            } else {
                Some("Raft has given no verdict".into())
            };
            if let Some(objection) = objection {
                let subject = format!("{branch} {chunk}: epoch {epoch} drops the absent {}", at.drive);
                self.fail("EVIDENCE", format!("{subject}, but {objection}"));
            }
            self.watch_dropped_copy(((branch, chunk), change.from, epoch), at, &staying);
            self.absent_drop_proposed(branch, index_of(at.node));
        }
    }

    /// Describes what should have kept the session from going on with these survivors, if anything.
    fn objection_to(
        &self,
        key: ChunkKey,
        epoch: Epoch,
        old: &Configuration,
        survivors: &[ReplicaLocation],
    ) -> Option<String> {
        if self.metad.state.branches().get(&key.0)?.loss_accepted {
            return None;
        }

        // If two replicas are absent, one of them stays in-sync for now, but the session cannot have compared it.
        let is_fenced = |at: &ReplicaLocation| self.stored_epoch(*at, key.0) == Some(epoch);
        let fenced = Vec::from_iter(survivors.iter().copied().filter(is_fenced));
        if let Some(block) = self.differing_flushed_extent(key.0, key.1, &fenced) {
            return Some(format!("the others differ in the extent at block {block}"));
        }
        if survivors.iter().all(|at| self.is_known_liar(at.drive)) {
            return Some("each survivor's drive is known to lose flushes".into());
        }

        // Any fault could have kept the session from reaching a stale replica.
        let newest = self.newest_version(survivors, key)?;
        let is_reachable =
            |at: &ReplicaLocation| self.net.cuts().is_empty() && self.is_undisturbed(index_of(at.node));
        let stale = old.members.iter().filter(|member| !member.in_sync()).map(|member| member.location);
        let witness =
            stale.filter(is_reachable).find(|at| self.flushed_write_above(*at, key, newest).is_some())?;
        Some(format!("the stale {} has a flushed write that the survivors lack", witness.drive))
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
        let read = |location: ReplicaLocation, first: u32| {
            let drive = location.drive;
            let store = self.store(index_of(location.node), drive)?;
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
