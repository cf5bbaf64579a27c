//! Merging, which lets deleted snapshots release partly overwritten layers.
//!
//! If no retained view lies between two neighboring generations of a chain, the blocks that only the older
//! one has pass to the newer one. If one of the two layers is sparse, a merge entry does that in the map, and the
//! result has the other one's home. If both have a home, a *copying* merge locks the logical extent, reads and verifies
//! the blocks, and journals them as a fetch entry. The garbage collector then frees the older layer.
//!
//! The target may belong to the head, so a snapshot that is created and deleted again leaves nothing behind.
//!
//! # Invariants
//!
//! - No view changes.
//! - The source generation is sealed, so no write to it can follow.
//! - The target generation is at most the retention list's `head`, so any snapshot that the drive does not
//!   know yet is newer than both.
//! - A copying merge that finds a bad block moves nothing.

use crate::context::Context;
use crate::event::Source;
use crate::format::entry::{self, FetchMasks};
use crate::ids::{LayerId, LockId, ReplicaIndex};
use crate::read::{Purpose, ReadJob, ResolvedBlock};
use crate::space::allocator::Allocator;
use crate::state::Disk;
use crate::table::Allocation;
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
    source: Level,
    target: Level,
    /// The blocks to pass on. If there are none, the source's zero marker moves to the target instead.
    blocks: u16,
    target_is_writable: bool,
}

/// The entries of one generation in a chain.
#[derive(Clone, Copy, Debug)]
struct Level {
    generation: Generation,
    /// [`LayerId::NONE`] if the generation has only a marker.
    layer: LayerId,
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
fn levels(disk: &Disk, chain: &[LayerId], newest: Generation, garbage: &[LayerId]) -> Vec<Level> {
    let mut levels: Vec<Level> = Vec::new();
    for &layer in chain {
        let generation = disk.table.get(layer).generation;
        if generation > newest || garbage.contains(&layer) {
            continue;
        }
        if levels.last().is_none_or(|level| level.generation != generation) {
            levels.push(Level { generation, layer: LayerId::NONE, has_marker: false });
        }
        let level = levels.last_mut().expect("a level was just added");
        if layer.is_marker() {
            level.has_marker = true;
        } else {
            level.layer = layer;
        }
    }
    levels
}

impl MergePlan {
    /// Finds the oldest pair of neighbors in an extent's chain that can be merged, ignoring `garbage`.
    pub fn find(
        cx: &Context,
        allocator: &Allocator,
        replica: ReplicaIndex,
        extent: u32,
        garbage: &[LayerId],
    ) -> Option<MergePlan> {
        let disk = cx.disk();
        let branch = disk.records.branch_of(replica);
        let list = branch.has_list().then_some(branch.record.retention)?;
        // The head is no target if the branch is unnamed, because then it is not a view. It is no target
        // during a resync either, because fetched blocks must stay distinguishable from the previous content.
        let into_head = list.has_volume && disk.records.replica(replica).attempt.is_none();
        let newest = if into_head { list.head } else { Generation(list.first_unsealed.0 - 1) };
        let chain = disk.chain(disk.newest(replica, extent));
        let visible = |layer: LayerId, view| {
            disk.visible_mask(&chain[chain.iter().take_while(|entry| **entry != layer).count()..], view)
        };
        levels(disk, &chain, newest, garbage).windows(2).find_map(|pair| {
            let (source, target) = (pair[0], pair[1]);
            // A target with a marker already hides the whole source.
            if branch.has_view_between(source.generation, target.generation)
                || source.generation >= list.first_unsealed
                || target.has_marker
                || target.layer.is_none()
            {
                return None;
            }
            // Skip the blocks that even newer generations hide. Such a block may be corrupt, and the other
            // replicas may have freed it, so it could never be repaired.
            let wanted = match branch.retained.at_or_above(source.generation).or(into_head.then_some(newest))
            {
                _ if source.layer.is_none() => 0,
                Some(view) => visible(source.layer, view),
                None => disk.present_mask(source.layer),
            };
            let missing = !disk.present_mask(target.layer);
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

    /// Returns the generations of the source and the target, if a merge entry can combine them.
    pub fn without_copying(&self) -> Option<(Generation, Generation)> {
        let has_sparse = !self.source.layer.has_home() || !self.target.layer.has_home();
        (has_sparse && !self.moves_marker()).then_some((self.source.generation, self.target.generation))
    }

    pub fn moves_marker(&self) -> bool {
        self.blocks == 0
    }

    /// Returns true if the extent is locked, or if a write to the source or target is pending.
    pub fn is_busy(&self, cx: &Context) -> bool {
        let is_stable = |layer: LayerId| {
            cx.disk().table.get(layer).allocation == Allocation::Owned && !cx.intake.has_pending_write(layer)
        };
        let stable =
            is_stable(self.target.layer) && (self.source.layer.is_none() || is_stable(self.source.layer));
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
        let version = disk.table.get(marker).version;
        cx.set_markers(self.replica, self.target.generation, &[self.extent], version, true);
        true
    }

    /// Locks the extent, and returns the job that reads the blocks to copy.
    pub fn lock_and_prepare_read(self, cx: &mut Context) -> ReadJob {
        let lock = cx.intake.lock(ExtentRange::single(self.replica, self.extent));
        let disk = cx.disk();
        let blocks = (0..BLOCKS_PER_EXTENT).map(|block| match self.blocks >> block & 1 {
            1 => disk.lookup_in(self.source.layer, block).expect("the source has the block"),
            _ => ResolvedBlock::ABSENT,
        });
        let incarnation = disk.records.replica(self.replica).record.incarnation;
        let merge = Merge { plan: self, incarnation, source_version: disk.version(self.source.layer), lock };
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
                    checksums[index] = block.checksum.expect("the block was verified");
                }
                BlockState::Zero => masks.zero |= 1 << index,
                _ => {}
            }
        }
        let key = disk.extent_key(replica, extent, disk.table.get(target.layer).generation);
        let raw = entry::fetch(&key, self.source_version.max(disk.version(target.layer)), masks, &checksums);
        let payload = (masks.data != 0).then(|| job.payload(masks.data.count_ones() as usize));
        let op = cx.data_op(Source(0), raw, payload, replica, target.layer);
        cx.queue_data(Op { completion: Completion::Merged, lock: Some(self.lock), ..op });
        true
    }
}
