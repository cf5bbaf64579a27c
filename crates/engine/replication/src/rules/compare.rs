//! Decides which replicas have lost flushed writes, from their fingerprints
//! (`docs/internals/consistency.md#lost-flushed-writes`).
//!
//! The losers are overwritten, so a winner needs evidence. Without it, the verdict is [`Verdict::Undecided`].

use proto::message::Fingerprint;
use proto::{Incarnation, Version, level14};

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

impl Candidate {
    /// Whether the loss of a comparison proves that the replica's drive has lost flushed writes. A replica without a record
    /// of its promotion claims no version, and so loses even if it is the complete one.
    pub fn is_to_blame_for_losing(self) -> bool {
        self.fingerprint.newest != Version::ZERO
    }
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
/// A drive that loses flushed writes loses the end of its journal. It stores a durable watermark only after the writes
/// below it, and reconciliation has made the replicas equal above it. So the replica with the highest watermark is
/// complete. Suppose A has flushed up to version 90, while B and C agree with each other but know of nothing after
/// version 70. Both have lost the same writes, and A wins although it is outnumbered.
///
/// If B and C do know of version 90, A may just as well be the faulty one, and nothing is decided.
pub fn judge(candidates: &[Candidate]) -> Verdict {
    // A compared replica is known to be complete. Uncompared ones cannot outvote it, because several drives may have lost
    // the same write.
    let compared = candidates.iter().filter(|candidate| candidate.is_compared);
    if compared.clone().next().is_some() {
        return unanimous(compared.map(|candidate| candidate.fingerprint));
    }

    let fingerprints = || candidates.iter().map(|candidate| candidate.fingerprint);
    let watermark = fingerprints().map(|fingerprint| fingerprint.flushed).max().unwrap_or_default();
    let mut with_watermark = fingerprints().filter(|fingerprint| fingerprint.flushed == watermark);

    let is_majority = |hash| 2 * fingerprints().filter(|other| other.hash == hash).count() > candidates.len();
    match fingerprints().find(|fingerprint| fingerprint.newest >= watermark && is_majority(fingerprint.hash))
    {
        None => unanimous(with_watermark),
        Some(majority) if with_watermark.any(|other| other.hash == majority.hash) => {
            Verdict::Winner(majority.hash)
        }
        Some(_) => Verdict::Undecided,
    }
}

/// Like [`judge`], for a cluster at feature level 14. That always has a winner, unless there are no candidates.
pub fn judge_at_level_14(candidates: &[Candidate]) -> Verdict {
    let any_compared = candidates.iter().any(|candidate| candidate.is_compared);
    let eligible = candidates.iter().filter(|candidate| candidate.is_compared || !any_compared);
    let eligible = Vec::from_iter(eligible.map(|candidate| (candidate.incarnation, candidate.fingerprint)));
    level14::most_plausible(&eligible).map_or(Verdict::Undecided, Verdict::Winner)
}

/// Returns the hash of the fingerprints as the winner, if there are any and all have the same.
fn unanimous(mut fingerprints: impl Iterator<Item = Fingerprint>) -> Verdict {
    let Some(first) = fingerprints.next() else { return Verdict::Undecided };
    if fingerprints.all(|other| other.hash == first.hash) {
        Verdict::Winner(first.hash)
    } else {
        Verdict::Undecided
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::Epoch;

    /// Returns uncompared candidates. Each is given by a hash, the flushed sequence number and the newest one.
    fn candidates(replicas: &[(u64, u64, u64)]) -> Vec<Candidate> {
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
    fn a_majority_wins_only_with_the_highest_watermark() {
        assert_eq!(judge(&candidates(&[(1, 9, 9), (2, 7, 12), (1, 7, 9)])), Verdict::Winner(1));
        assert_eq!(judge(&candidates(&[(1, 9, 9), (2, 9, 9), (1, 9, 9)])), Verdict::Winner(1));
        assert_eq!(judge(&candidates(&[(1, 7, 9), (2, 9, 12), (1, 7, 9)])), Verdict::Undecided);
    }

    #[test]
    fn only_the_watermark_decides_between_two_replicas() {
        assert_eq!(judge(&candidates(&[(1, 9, 9), (2, 7, 12)])), Verdict::Winner(1));
        assert_eq!(judge(&candidates(&[(1, 9, 9), (2, 9, 12)])), Verdict::Undecided);
    }
}
