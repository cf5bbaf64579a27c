//! Merging, which frees the space that a deleted snapshot had in a partly overwritten extent. The garbage
//! collector finds the candidates and starts the merges.
//!
//! A *generation* is the writes between two snapshots. It is *sealed* once a snapshot has ended it. For each
//! 64 KiB extent, a replica has a *chain* with one *level* per generation that wrote there: a *layer* of up
//! to 16 blocks, a *zero marker* (the whole extent was discarded), or both. A *view*, a snapshot or the live
//! *head*, reads each block from the newest level that it includes. The *retention list* from metad names the
//! views that still exist.
//!
//! Suppose generation 1 wrote a whole extent, generation 2 overwrote half of it, and the snapshot between
//! them is deleted. The other half is still needed, so the older layer (the *source*) cannot be freed. A
//! merge passes that half to the newer layer (the *target*), which may belong to the head. It does so in one
//! of three ways:
//!
//! - If at most one of the layers has a *home*, a place of its own on the drive, a merge entry in the journal
//!   reassigns the blocks. No data moves.
//! - If both have one, a *copying* merge locks the extent, reads and verifies the blocks, and journals them
//!   as a fetch entry. The garbage collector then frees the source.
//! - If only the source's zero marker is left, the target gets a marker too.
//!
//! # Invariants
//!
//! - No view changes.
//! - The source generation is sealed, so no write to it can follow.
//! - The target generation is at most the retention list's `head`, so any snapshot that the drive does not
//!   know yet is newer than both.
//! - A copying merge that finds a bad block moves nothing, unless that block is marked lost.

use crate::context::Context;
use crate::event::Source;
use crate::format::entry::{self, FetchMasks};
use crate::ids::{LayerId, LockId, ReplicaIndex};
use crate::read::{Purpose, ReadJob, ResolvedBlock};
use crate::space::allocator::Allocator;
use crate::table::{Allocation, Level};
use crate::write::intake::ExtentRange;
use crate::write::op::{Completion, MarkerOrigin, Op};
use proto::bugs::Bug;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::BlockState;
use proto::record::Checksum;
use proto::{Generation, Incarnation, Version};

/// A merge that is possible in one chain.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MergeCandidate {
    pub replica: ReplicaIndex,
    pub extent: u32,
    pub source: Level,
    pub target: Level,
    /// The blocks to pass on. If there are none, the source's zero marker moves to the target instead.
    blocks: u16,
    target_is_writable: bool,
}

/// A merge whose blocks are being read.
pub(crate) struct Merge {
    candidate: MergeCandidate,
    /// Detects that the replica was deleted and its index reused during the read.
    incarnation: Incarnation,
    source_version: Version,
    lock: LockId,
}

/// The outcome of a copying merge after its read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MergeOutcome {
    /// Its entry is queued, and holds the lock until it is applied.
    Queued,
    /// A block is bad, the replica is gone or the store has stopped. The extent is unchanged and unlocked.
    Abandoned,
}

/// Gives `extents` a marker in generation `target`, which turns their markers in `source` into garbage.
pub(crate) fn move_markers(
    cx: &mut Context,
    replica: ReplicaIndex,
    source: Generation,
    target: Generation,
    extents: &[u32],
) {
    let disk = cx.disk();
    let markers = extents.iter().filter_map(|extent| disk.find_marker(replica, *extent, source));
    let version = markers.map(|marker| disk.version(marker)).max().expect("the sources have markers");
    cx.set_markers(replica, target, extents, version, MarkerOrigin::StoredZeroes);
}

/// Returns true if a layer will be as it is now when a merge is applied, both here and in a replay.
fn is_stable(cx: &Context, layer: LayerId) -> bool {
    // An admitted write or discard has yet to change the layer. The merged blocks could hide that change.
    if cx.disk().table.get(layer).allocation != Allocation::Owned || cx.intake.has_pending_write(layer) {
        return false;
    }

    // The layer has lost its home since the last checkpoint. A replay could find two homes, and would skip
    // the merge entry.
    !cx.disk().has_home_on_drive(layer) || Bug::MergeThinnedEarly.fires()
}

impl MergeCandidate {
    /// Returns the merge of `source`, which has no garbage, into the next newer level of its chain, if that
    /// changes no view.
    pub fn find(
        cx: &Context,
        allocator: &Allocator,
        replica: ReplicaIndex,
        extent: u32,
        source: Level,
    ) -> Option<MergeCandidate> {
        let disk = cx.disk();
        let branch = disk.records.branch_of(replica);

        // Without a list, any generation may be a snapshot.
        if !branch.has_list() {
            return None;
        }
        let list = branch.record.retention;

        // The head is no target if no volume uses the branch, because then it is not a view. It is no target
        // during a resync either, because fetched blocks must stay distinguishable from the previous content.
        let into_head = list.has_volume && disk.records.replica(replica).attempt.is_none();
        let newest = if into_head { list.head } else { Generation(list.first_unsealed.0 - 1) };
        let (_, newer) = disk.table.walk(source.newer).next()?;

        // A snapshot that the list does not have yet may lie below a newer target, and would lose the blocks.
        if newer.generation > newest {
            return None;
        }

        // This snapshot includes the source but not the target, so it would lose the blocks too.
        if branch.has_view_between(source.generation, newer.generation) {
            return None;
        }

        // A retransmitted write to an unsealed source could still arrive, and the merged blocks would hide
        // it.
        if source.generation >= list.first_unsealed {
            return None;
        }

        // A target with a marker already hides the whole source.
        if source.newer.is_marker() {
            return None;
        }
        let target = disk.level(replica, extent, newer.generation);

        // Skip the blocks that even newer generations hide. Such a block may be corrupt, and the other
        // replicas may have freed it, so it could never be repaired.
        let mut oldest_reader = branch.retained.at_or_above(source.generation);
        if into_head && oldest_reader.is_none() {
            oldest_reader = Some(newest);
        }
        let wanted = match oldest_reader {
            _ if source.layer.is_none() => 0,
            Some(view) => disk.visible_mask(extent, source.layer, view),
            None => disk.present_mask(source.layer),
        };
        let missing = !disk.present_mask(target.layer);
        let blocks = missing & wanted;
        let target_is_writable = target.generation >= list.first_unsealed;

        // A marker moves only after the blocks, which it would otherwise hide. It occupies no extent, so
        // it may stay below a writable generation.
        let marker_can_move = || {
            source.marker.is_some()
                && missing != 0
                && !target_is_writable
                && allocator.can_add_markers(cx, replica, target.generation, &[extent])
        };
        if blocks == 0 && !marker_can_move() {
            return None;
        }
        Some(MergeCandidate { replica, extent, source, target, blocks, target_is_writable })
    }

    /// Returns true if the target generation is not sealed, so that guest writes may wait for the merge.
    pub fn target_is_writable(&self) -> bool {
        self.target_is_writable
    }

    /// Returns true if both layers have a home, so that a merge entry cannot combine them.
    pub fn copies(&self) -> bool {
        self.source.layer.has_home() && self.target.layer.has_home()
    }

    /// Returns true if the merge needs more space than the drive can spare. The blocks that are copied above
    /// a packed home take a page each until it is packed again, which can be more than a packed source frees.
    pub fn lacks_space(&self, cx: &Context, allocator: &Allocator) -> bool {
        let table = &cx.disk().table;
        let freed = || table.pages(self.source.layer, &table.get(self.source.layer));
        self.copies()
            && self.target.layer.is_packed()
            && self.blocks.count_ones() > freed().into()
            && !allocator.has_spare(cx)
    }

    /// Returns true if the merge would give flushed data the version of a write that may be unflushed, in a branch that is
    /// in doubt. An [examination](proto::holdings) could then no longer prove that the other replicas have lost that data.
    pub fn hides_flushed_version(&self, cx: &Context) -> bool {
        let disk = cx.disk();
        let branch = disk.records.branch_of(self.replica);
        if !branch.in_doubt || self.moves_marker() {
            return false;
        }

        let durable = branch.durable_in_doubt;
        let target = disk.version(self.target.layer);
        disk.version(self.source.layer) <= durable && durable < target && target <= branch.newest_at_mount
    }

    pub fn moves_marker(&self) -> bool {
        self.blocks == 0
    }

    /// Returns true if the extent is locked, or if a change to the source or target is pending.
    pub fn is_busy(&self, cx: &Context) -> bool {
        let is_stable = is_stable(cx, self.target.layer)
            && (self.source.layer.is_none() || is_stable(cx, self.source.layer));

        // The table does not show queued changes to markers yet, so the candidate may rest on an outdated
        // one.
        let awaits_markers =
            self.moves_marker() && cx.disk().records.replica(self.replica).pending_marker_changes > 0;
        !is_stable || awaits_markers || cx.intake.conflicts(&ExtentRange::single(self.replica, self.extent))
    }

    /// Locks the extent, and returns the job that reads the blocks to copy.
    pub fn lock_and_prepare_read(self, cx: &mut Context) -> ReadJob {
        assert!(self.copies(), "a merge entry would combine these layers without any I/O");

        // The candidate names the blocks that the target lacks now. If a guest could write one of them during
        // the read, the merge would replace it with the source's older data.
        let lock = cx.intake.lock(ExtentRange::single(self.replica, self.extent));
        let disk = cx.disk();
        let blocks = (0..BLOCKS_PER_EXTENT).map(|block| match self.blocks >> block & 1 {
            1 => disk.lookup_in(self.source.layer, block).expect("the source has the block"),
            _ => ResolvedBlock::ABSENT,
        });
        let incarnation = disk.records.replica(self.replica).record.incarnation;
        let merge =
            Merge { candidate: self, incarnation, source_version: disk.version(self.source.layer), lock };
        ReadJob::new(Purpose::Merge(Box::new(merge)), 0, blocks.collect())
    }
}

impl Merge {
    /// Queues the entry that adds the blocks read by `job` to the target, if the merge is still possible.
    pub fn queue_entry(&self, cx: &mut Context, job: &ReadJob) -> MergeOutcome {
        let MergeCandidate { replica, extent, target, .. } = self.candidate;
        let disk = cx.disk();
        let has_replica = disk.records.is_live(replica)
            && disk.records.replica(replica).record.incarnation == self.incarnation;

        // A bad block stays in the source until it is repaired, and the repair schedules the merge again.
        let has_bad_block =
            job.blocks().iter().any(|block| block.state == BlockState::Bad && !block.is_marked_lost());
        if !has_replica || !cx.phase.is_mounted() || has_bad_block {
            cx.intake.unlock(Some(self.lock));
            return MergeOutcome::Abandoned;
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
                // No repair will come for a block that is marked lost, so the mark moves instead.
                BlockState::Bad => {
                    masks.bad |= 1 << index;
                    checksums[index] = Checksum::LOST;
                }
                BlockState::Absent => {}
            }
        }

        // The source stays until the collector finds it hidden. Its drop then follows this entry in the
        // journal, so no crash can lose both copies of a block.
        let key = disk.extent_key(replica, extent, disk.table.get(target.layer).generation);
        let raw = entry::fetch(&key, self.source_version.max(disk.version(target.layer)), masks, &checksums);
        let payload = (masks.data != 0).then(|| job.payload(masks.data.count_ones() as usize));
        let op = cx.data_op(Source(0), raw, payload, replica, target.layer);
        cx.queue_data(Op { completion: Completion::Merged, lock: Some(self.lock), ..op });
        MergeOutcome::Queued
    }
}
