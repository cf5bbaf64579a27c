//! The rules of recovery that only a cluster at feature level 14 needs (`docs/internals/consistency.md#feature-level-14`).
//!
//! That level neither examines an absent replica nor asks an administrator. This module can be deleted together with the
//! support for it.

use crate::control::{ChangeCause, SessionSettings};
use crate::message::Fingerprint;
use crate::{Incarnation, Version};
use std::cmp::Reverse;

/// Returns whether replicas in doubt on `survivors` nodes may go on without the rest of a chunk's `in_sync` nodes. The
/// absent replicas are overwritten without an examination, so that takes a majority.
pub fn survivors_suffice(settings: SessionSettings, survivors: usize, in_sync: usize) -> bool {
    survivors >= usize::from(settings.min_in_sync).max(2) && 2 * survivors > in_sync
}

/// Returns the cause under which a drop is proposed. metad keeps no record of drives that have lost flushed data, so no
/// drive is blamed for good.
pub fn known_cause(cause: ChangeCause) -> ChangeCause {
    if cause == ChangeCause::Differs { ChangeCause::LostFlushed } else { cause }
}

/// Returns the hash of the most plausible contents among replicas that differ, or `None` without candidates.
///
/// The versions count first, then the majority, and then the watermarks. A tie goes to the replica that was placed
/// first, because the target of a move may have lost the copied data.
pub fn most_plausible(candidates: &[(Incarnation, Fingerprint)]) -> Option<u64> {
    let fingerprints = || candidates.iter().map(|(_, fingerprint)| fingerprint);
    let flushed: Version = fingerprints().map(|candidate| candidate.flushed).max()?;

    let rank = |(incarnation, candidate): &&(Incarnation, Fingerprint)| {
        let agreeing = || fingerprints().filter(|other| other.hash == candidate.hash);
        let is_current = agreeing().any(|other| other.newest >= flushed);
        (is_current, agreeing().count(), candidate.flushed, candidate.newest, Reverse(*incarnation))
    };
    candidates.iter().max_by_key(rank).map(|(_, candidate)| candidate.hash)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Epoch;

    /// Each candidate is a hash, the flushed sequence number and the newest one.
    fn best(candidates: &[(u64, u64, u64)]) -> Option<u64> {
        let version = |seq| Version::new(Epoch(1), seq);
        let fingerprint = |&(hash, flushed, newest): &(u64, u64, u64)| Fingerprint {
            hash,
            extents: 1,
            flushed: version(flushed),
            newest: version(newest),
        };
        most_plausible(&Vec::from_iter((1..).map(Incarnation).zip(candidates.iter().map(fingerprint))))
    }

    #[test]
    fn a_drive_with_a_gap_does_not_win_by_a_later_watermark_or_an_unflushed_write() {
        assert_eq!(best(&[(1, 7, 9), (2, 9, 12), (1, 7, 9)]), Some(1));
    }

    #[test]
    fn a_tie_goes_to_the_replica_that_was_placed_first() {
        assert_eq!(best(&[(1, 9, 9), (2, 9, 9)]), Some(1));
    }
}
