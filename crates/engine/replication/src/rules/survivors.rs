//! Describes the replicas with which a chunk goes on after a crash, so that the others can be examined for flushed writes
//! that they lack (`docs/internals/consistency.md#examining-the-absent-replica`).

use super::membership::Standing;
use proto::holdings::{Baseline, Holdings};
use proto::{DriveId, Epoch, Generation, Version, Watermarks};

/// An uncompared replica that stays in-sync, as its fence report shows it.
#[derive(Clone, Copy, Debug)]
pub struct Survivor<'a> {
    /// The replica's drive.
    pub drive: DriveId,
    /// The drive's own record says that the replica is stale.
    pub is_unpromoted: bool,
    /// The watermarks that the drive has stored.
    pub watermarks: Watermarks,
    /// The writes above the durable watermark, if there are any.
    pub recent: Option<&'a Holdings>,
}

/// Whether none of the replicas that stay in-sync is known to have all flushed writes. Nothing is known about one that
/// does not respond, because it may have lost power too.
pub fn need_baseline(mut staying: impl Iterator<Item = Standing>) -> bool {
    staying.all(|replica| replica.uncompared || !replica.is_responsive)
}

/// Returns the baseline of the `survivors`, unless there are none. The other arguments are [its fields](Baseline).
pub fn baseline(
    epoch: Epoch,
    durable: Version,
    last_generation: Generation,
    survivors: &[Survivor],
) -> Option<Baseline> {
    if survivors.is_empty() {
        return None;
    }

    // The target of a resync receives watermarks before it has the data, so it counts only if no other is left.
    let are_all_unpromoted = survivors.iter().all(|survivor| survivor.is_unpromoted);
    let described = survivors.iter().filter(|survivor| are_all_unpromoted || !survivor.is_unpromoted);

    let mut baseline = Baseline { epoch, durable, last_generation, ..Baseline::default() };
    for survivor in described {
        baseline.drives.push(survivor.drive);
        baseline.committed = baseline.committed.max(survivor.watermarks.committed);
        baseline.holdings.raise_floor(survivor.watermarks.durable);
        if let Some(recent) = survivor.recent {
            baseline.holdings.merge(recent);
        }
    }
    Some(baseline)
}
