//! Extent merging, which lets deleted snapshots release partly overwritten extents.
//!
//! If no retained view lies between two neighboring generations of a chain, the blocks that only the older
//! one has are copied into the newer one. The older physical extent is then unreferenced, and the garbage
//! collector frees it. A merge locks the logical extent, reads and verifies the blocks, and journals them as
//! a fetch entry for the newer physical extent.
//!
//! The target may belong to the head, so a snapshot that is created and deleted again leaves nothing behind.
//!
//! # Invariants
//!
//! - No view changes.
//! - The source generation is sealed, so no write to it can follow.
//! - The target generation is at most the retention list's `head`, so any snapshot that the drive does not
//!   know yet is newer than both.
//! - A merge that finds a bad block moves nothing.

use crate::context::Context;
use crate::event::Source;
use crate::format::entry::{self, FetchMasks};
use crate::ids::{LockId, PhysicalExtent, ReplicaIndex};
use crate::read::{Purpose, ReadJob, ResolvedBlock};
use crate::space::allocator::Allocator;
use crate::space::table::Allocation;
use crate::state::Disk;
use crate::write::intake::ExtentRange;
use crate::write::op::{Completion, Op};
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::BlockState;
use proto::record::Checksum;
use proto::{Generation, Incarnation, Version};

/// A merge that is possible in one chain.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MergePlan {
    replica: ReplicaIndex,
    extent: u32,
    source: Layer,
    target: Layer,
    /// The blocks to copy. If there are none, the source's zero marker moves to the target instead.
    blocks: u16,
    target_is_writable: bool,
}

/// The entries of one generation in a chain.
#[derive(Clone, Copy, Debug)]
struct Layer {
    generation: Generation,
    /// [`PhysicalExtent::NONE`] if the generation has only a marker.
    physical: PhysicalExtent,
    has_marker: bool,
}

/// A merge whose blocks are being read.
pub(crate) struct Merge {
    plan: MergePlan,
    /// Detects that the replica was deleted and its index reused during the read.
    incarnation: Incarnation,
    source_version: Version,
    lock: LockId,
}

/// Groups the entries of a chain by generation, leaving out `garbage` and everything above `newest`.
fn layers(
    disk: &Disk,
    chain: &[PhysicalExtent],
    newest: Generation,
    garbage: &[PhysicalExtent],
) -> Vec<Layer> {
    let mut layers: Vec<Layer> = Vec::new();
    for &physical in chain {
        let generation = disk.table.get(physical).generation;
        if generation > newest || garbage.contains(&physical) {
            continue;
        }
        if layers.last().is_none_or(|layer| layer.generation != generation) {
            layers.push(Layer { generation, physical: PhysicalExtent::NONE, has_marker: false });
        }
        let layer = layers.last_mut().expect("a layer was just added");
        if physical.is_marker() {
            layer.has_marker = true;
        } else {
            layer.physical = physical;
        }
    }
    layers
}

impl MergePlan {
    /// Finds the oldest pair of neighbors in an extent's chain that can be merged, ignoring `garbage`.
    pub fn find(
        cx: &Context,
        allocator: &Allocator,
        replica: ReplicaIndex,
        extent: u32,
        garbage: &[PhysicalExtent],
    ) -> Option<MergePlan> {
        let disk = cx.disk();
        let branch = disk.records.branch_of(replica);
        let list = branch.has_list().then_some(branch.record.retention)?;
        // The head is no target if the branch is unnamed, because then it is not a view. It is no target
        // during a resync either, because fetched blocks must stay distinguishable from the previous content.
        let into_head = list.has_volume && disk.records.replica(replica).attempt.is_none();
        let newest = if into_head { list.head } else { Generation(list.first_unsealed.0 - 1) };
        let chain = disk.chain(disk.newest(replica, extent));
        // Unflushed extents do not count as hiding anything, because a power loss may still drop them.
        let visible = |physical: PhysicalExtent, view: Generation| {
            let newer = chain.iter().copied().skip_while(|entry| *entry != physical).skip(1);
            let durable = newer.filter(|entry| disk.table.get(*entry).allocation != Allocation::Unflushed);
            disk.visible_mask(&std::iter::once(physical).chain(durable).collect::<Vec<_>>(), view)
        };
        layers(disk, &chain, newest, garbage).windows(2).find_map(|pair| {
            let (source, target) = (pair[0], pair[1]);
            // A target with a marker already hides the whole source.
            if branch.has_view_between(source.generation, target.generation)
                || source.generation >= list.first_unsealed
                || target.has_marker
                || target.physical.is_none()
            {
                return None;
            }
            // Skip the blocks that even newer generations hide. Such a block may be corrupt, and the other
            // replicas may have freed it, so it could never be repaired.
            let wanted = match branch.retained.at_or_above(source.generation).or(into_head.then_some(newest))
            {
                _ if source.physical.is_none() => 0,
                Some(view) => visible(source.physical, view),
                None => disk.present_mask(source.physical),
            };
            let missing = !disk.present_mask(target.physical);
            let (blocks, target_is_writable) = (missing & wanted, target.generation >= list.first_unsealed);
            // A marker moves only after the blocks, which it would otherwise hide. It occupies no extent, so
            // it may stay below a writable generation.
            let marker_can_move = || {
                source.has_marker
                    && missing != 0
                    && !target_is_writable
                    && allocator.can_add_markers(cx, replica, target.generation, &[extent])
            };
            (blocks != 0 || marker_can_move()).then_some(MergePlan {
                replica,
                extent,
                source,
                target,
                blocks,
                target_is_writable,
            })
        })
    }

    /// Returns true if the target generation is not sealed, so that guest writes may wait for the merge.
    pub fn target_is_writable(&self) -> bool {
        self.target_is_writable
    }

    pub fn moves_marker(&self) -> bool {
        self.blocks == 0
    }

    /// Returns true if the extent is locked, or if a write to the source or target is pending.
    pub fn is_busy(&self, cx: &Context) -> bool {
        let is_stable = |physical: PhysicalExtent| {
            matches!(cx.disk().table.get(physical).allocation, Allocation::Owned | Allocation::Unflushed)
                && !cx.intake.has_pending_write(physical)
        };
        let stable = is_stable(self.target.physical)
            && (self.source.physical.is_none() || is_stable(self.source.physical));
        !stable || cx.intake.conflicts(&ExtentRange::single(self.replica, self.extent))
    }

    /// Gives the target generation a marker, which turns the source's marker into garbage. Returns false if
    /// the replica has pending marker changes.
    pub fn move_marker(&self, cx: &mut Context) -> bool {
        let disk = cx.disk();
        let stable = disk.records.replica(self.replica).pending_marker_changes == 0;
        let Some(marker) =
            disk.find_marker(self.replica, self.extent, self.source.generation).filter(|_| stable)
        else {
            return false;
        };
        let version = disk.table.get(marker).version();
        cx.set_markers(self.replica, self.target.generation, &[self.extent], version, true);
        true
    }

    /// Locks the extent, and returns the job that reads the blocks to copy.
    pub fn lock_and_prepare_read(self, cx: &mut Context) -> ReadJob {
        let lock = cx.intake.lock(ExtentRange::single(self.replica, self.extent));
        let disk = cx.disk();
        let blocks = (0..BLOCKS_PER_EXTENT).map(|block| match self.blocks >> block & 1 {
            1 => disk.lookup_in(self.source.physical, block).expect("the source has the block"),
            _ => ResolvedBlock::ABSENT,
        });
        let incarnation = disk.records.replica(self.replica).record.incarnation;
        let merge =
            Merge { plan: self, incarnation, source_version: disk.version(self.source.physical), lock };
        ReadJob::new(Purpose::Merge(Box::new(merge)), 0, blocks.collect())
    }
}

impl Merge {
    /// Queues the entry that adds the blocks read by `job` to the target. If a block is bad or the replica
    /// is gone, unlocks the extent and returns false instead.
    pub fn queue_entry(&self, cx: &mut Context, job: &ReadJob) -> bool {
        let MergePlan { replica, extent, target, .. } = self.plan;
        let disk = cx.disk();
        let live = disk.records.is_live(replica)
            && disk.records.replica(replica).record.incarnation == self.incarnation;
        if !live || !cx.phase.is_mounted() || job.blocks().iter().any(|block| block.state == BlockState::Bad)
        {
            cx.intake.unlock(Some(self.lock));
            return false;
        }
        let mut masks = FetchMasks::default();
        let mut checksums = [Checksum(0); 16];
        for (index, block) in job.blocks().iter().enumerate() {
            match block.state {
                BlockState::Data => {
                    masks.data |= 1 << index;
                    checksums[index] = block.checksum;
                }
                BlockState::Zero => masks.zero |= 1 << index,
                _ => {}
            }
        }
        let key = disk.extent_key(replica, extent, disk.table.get(target.physical).generation);
        let raw =
            entry::fetch(&key, self.source_version.max(disk.version(target.physical)), masks, &checksums);
        let payload = (masks.data != 0).then(|| job.payload(masks.data.count_ones() as usize));
        let op = cx.data_op(Source(0), raw, payload, replica, target.physical);
        cx.queue_data(Op { completion: Completion::Merged, lock: Some(self.lock), ..op });
        true
    }
}
