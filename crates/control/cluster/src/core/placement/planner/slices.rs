//! Keeps a volume's replicas on one slice of each drive (`docs/design/placement.md#one-slice-per-volume`).
//!
//! A *slice* is a part of a large drive that one *shard*, a thread of its node, serves. A hash of the *branch* (a volume's
//! data) selects the shard that runs its session, and the same hash selects its *home* among a drive's slices. Nodes
//! assign slices to shards in order, so a guest's request then reaches its local replica without crossing threads.

use crate::core::leader::Core;
use crate::state::MetaState;
use proto::limits::CHUNK_SHIFT_DEFAULT;
use proto::{BranchId, DriveId, ShardId};

/// A home takes replicas that could fill this percentage of it. That is the fill level for which clusters are planned.
const PROVISIONED_PERCENT: u64 = 70;

/// A drive that is one of several slices.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Slice {
    /// The drive to which the slice belongs.
    pub whole: DriveId,
    /// Its index, and the number of slices.
    pub position: ShardId,
    /// The number of replicas up to which it is preferred as a home.
    pub replicas_max: u64,
}

impl Slice {
    /// Returns whether this is the branch's home, and may be preferred until it has `replicas` in all.
    pub(crate) fn is_home(self, branch: BranchId, replicas: u64) -> bool {
        self.position.owns(branch) && replicas <= self.replicas_max
    }
}

/// Returns as how many replicas `chunks` count against [`Slice::replicas_max`], which assumes the default size.
pub(crate) fn in_default_chunks(chunks: u32, chunk_bytes: u64) -> u64 {
    u64::from(chunks) * (chunk_bytes >> CHUNK_SHIFT_DEFAULT).max(1)
}

impl Core {
    /// Describes the drive, unless it is not sliced.
    pub(crate) fn slice(&self, state: &MetaState, drive: DriveId) -> Option<Slice> {
        let whole = state.whole_drive(drive);
        let count = u8::try_from(state.slices_of(whole).count()).ok().filter(|count| *count > 1)?;
        let index = u8::try_from(drive.0 - whole.0).ok()?;

        let free = |slice| {
            let (capacity, used) = self.space(state, slice);
            capacity.saturating_sub(used)
        };
        let is_filling_up = state.slices_of(whole).any(|other| free(other) / 2 > free(drive));

        // Volumes are thin, so a slice that is still empty may be promised more than it can hold. If the whole drive is
        // overcommitted, a home may have half as many replicas again as the average slice.
        let fitting = (self.space(state, drive).0 / 100 * PROVISIONED_PERCENT) >> CHUNK_SHIFT_DEFAULT;
        let average =
            state.slices_of(whole).map(|slice| state.replicas_on(slice)).sum::<u64>() / u64::from(count);
        let replicas_max = if is_filling_up { 0 } else { fitting.max(average + average / 2) };
        Some(Slice { whole, position: ShardId { index, count }, replicas_max })
    }

    /// Returns the ID that the next new branch will probably get. A wrong guess only costs that branch some speed.
    pub(crate) fn next_branch(&self, state: &MetaState) -> BranchId {
        let pending = self.new_branches.iter().filter(|proposal| self.is_pending(**proposal)).count();
        BranchId(state.header().last_branch + pending as u64 + 1)
    }
}
