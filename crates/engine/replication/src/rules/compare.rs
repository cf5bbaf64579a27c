//! Decides which replicas have lost flushed writes, from their fingerprints
//! (`docs/internals/consistency.md#lost-flushed-writes`).
//!
//! The losers are overwritten, so a winner needs evidence. Without it, the verdict is [`Verdict::Undecided`].

use proto::Incarnation;
use proto::message::Fingerprint;

/// A sound in-sync replica in a comparison.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Candidate {
    /// The number that identifies the replica.
    pub incarnation: Incarnation,
    /// The replica has been compared or resynced since the last unclean mount of its drive.
    pub is_compared: bool,
    /// The replica's response.
    pub fingerprint: Fingerprint,
}

/// The outcome of a comparison.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The replicas with this hash are complete. Any other one has lost flushed writes.
    Winner(u64),
    /// The replicas differ, and nothing shows which of them is complete. None may be overwritten or blamed.
    Undecided,
}

/// Chooses the contents that win.
///
/// A drive that loses flushed writes loses its newest ones. Suppose A has flushed up to version 90, while B and C agree
/// with each other but know of nothing after version 70. Both have lost the same writes, so A wins although it is
/// outnumbered.
///
/// After a second crash, B may know of newer versions, because reconciliation has written to it. Its watermark is still
/// the old one. B then loses only against a majority that also has a newer watermark.
pub fn judge(candidates: &[Candidate]) -> Verdict {
    // A compared replica is known to be complete. Uncompared ones cannot outvote it, because several drives may have lost
    // the same write.
    let compared = candidates.iter().filter(|candidate| candidate.is_compared);
    if compared.clone().next().is_some() {
        return unanimous(compared);
    }

    let flushed = candidates.iter().map(|candidate| candidate.fingerprint.flushed).max().unwrap_or_default();
    let current = candidates.iter().filter(|candidate| candidate.fingerprint.newest >= flushed);
    if let Verdict::Winner(hash) = unanimous(current) {
        return Verdict::Winner(hash);
    }

    let newest_watermark = candidates.iter().filter(|candidate| candidate.fingerprint.flushed == flushed);
    let Verdict::Winner(hash) = unanimous(newest_watermark) else { return Verdict::Undecided };
    let agreeing = candidates.iter().filter(|candidate| candidate.fingerprint.hash == hash).count();
    if 2 * agreeing > candidates.len() { Verdict::Winner(hash) } else { Verdict::Undecided }
}

/// Returns the hash of the candidates as the winner, if there are any and all have the same.
fn unanimous<'a>(mut candidates: impl Iterator<Item = &'a Candidate>) -> Verdict {
    let Some(first) = candidates.next() else { return Verdict::Undecided };
    let hash = first.fingerprint.hash;
    if candidates.all(|other| other.fingerprint.hash == hash) {
        Verdict::Winner(hash)
    } else {
        Verdict::Undecided
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use proto::{Epoch, Version};

    /// Returns uncompared candidates. Each is given by a hash, the flushed sequence number and the newest one.
    pub(crate) fn candidates(replicas: &[(u64, u64, u64)]) -> Vec<Candidate> {
        let version = |seq| Version::new(Epoch(1), seq);
        let candidate = |(number, &(hash, flushed, newest))| Candidate {
            incarnation: Incarnation(number),
            is_compared: false,
            fingerprint: Fingerprint { hash, extents: 1, flushed: version(flushed), newest: version(newest) },
        };
        (1..).zip(replicas).map(candidate).collect()
    }

    #[test]
    fn the_newest_flushed_version_beats_the_majority() {
        assert_eq!(judge(&candidates(&[(1, 3, 4), (2, 9, 9), (1, 3, 4)])), Verdict::Winner(2));
    }

    #[test]
    fn a_majority_wins_only_with_the_newer_watermark() {
        assert_eq!(judge(&candidates(&[(1, 9, 9), (2, 7, 12), (1, 7, 9)])), Verdict::Winner(1));
        assert_eq!(judge(&candidates(&[(1, 7, 9), (2, 9, 12), (1, 7, 9)])), Verdict::Undecided);
        assert_eq!(judge(&candidates(&[(1, 9, 9), (2, 9, 9), (1, 9, 9)])), Verdict::Undecided);
    }

    #[test]
    fn a_watermark_alone_does_not_decide_between_two_replicas() {
        assert_eq!(judge(&candidates(&[(1, 9, 9), (2, 7, 12)])), Verdict::Undecided);
    }
}
