//! The rules that only a cluster at feature level 14 needs. This module can be deleted once that level is unsupported.

use crate::rules::compare::Candidate;
use std::cmp::Reverse;

/// Returns the hash of the most plausible contents, if a comparison is
/// [undecided](crate::rules::compare::Verdict::Undecided). Level 14 has no way to ask an administrator.
///
/// The versions count first, then the majority, and then the watermarks. A tie goes to the replica that was placed
/// first, because the target of a move may have lost the copied data. The result is `None` without candidates.
pub fn most_plausible(candidates: &[Candidate]) -> Option<u64> {
    let any_compared = candidates.iter().any(|candidate| candidate.is_compared);
    let eligible = || candidates.iter().filter(|candidate| candidate.is_compared || !any_compared);
    let flushed = eligible().map(|candidate| candidate.fingerprint.flushed).max()?;

    let rank = |&&Candidate { incarnation, fingerprint, .. }: &&Candidate| {
        let agreeing = || eligible().filter(|other| other.fingerprint.hash == fingerprint.hash);
        let is_current = agreeing().any(|other| other.fingerprint.newest >= flushed);
        (is_current, agreeing().count(), fingerprint.flushed, fingerprint.newest, Reverse(incarnation))
    };
    eligible().max_by_key(rank).map(|candidate| candidate.fingerprint.hash)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::compare::tests::candidates;

    #[test]
    fn a_drive_with_a_gap_does_not_win_by_a_later_watermark_or_an_unflushed_write() {
        assert_eq!(most_plausible(&candidates(&[(1, 7, 9), (2, 9, 12), (1, 7, 9)])), Some(1));
    }

    #[test]
    fn the_later_watermark_decides_between_two_replicas() {
        assert_eq!(most_plausible(&candidates(&[(1, 9, 9), (2, 7, 12)])), Some(1));
    }
}
