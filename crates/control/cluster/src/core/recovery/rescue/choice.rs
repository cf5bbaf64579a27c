//! Chooses the replicas with which a chunk goes on after a rescue. These are pure functions of what the drives have
//! reported.
//!
//! Every replica is a prefix of its drive's history, but may have bad blocks. The *best* replica is the one that proves
//! the most snapshots, and then the one with the newest write. A *trial* reads it, and asks the others for its bad
//! blocks. If some stay unreadable, its *rivals* get trials too, and the replica with the fewest such blocks wins. The
//! replicas that differ from the winner are *set aside*.

use proto::control::rescue::{Standing, UnreadableBlocks};
use proto::{DriveId, Generation, Member, ReplicaLocation, Version};
use std::cmp::Reverse;

/// The result of reading a replica without repairing it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Trial {
    /// Whether other replicas can supply some of its bad blocks.
    pub needs_repair: bool,
    /// The bad blocks that none can supply.
    pub unreadable: Vec<UnreadableBlocks>,
}

/// A replica that is in-sync or has been, and that its drive still has.
#[derive(Clone, Debug)]
pub(crate) struct Candidate {
    pub member: Member,
    pub standing: Standing,
    pub trial: Option<Trial>,
}

impl Candidate {
    /// Returns whether the replica certainly has every flushed write.
    fn is_sound(&self) -> bool {
        self.member.in_sync() && self.standing.is_compared
    }

    /// Returns the generation up to which the replica has every write of each snapshot.
    fn proven_through(&self) -> Generation {
        if self.is_sound() { Generation(u32::MAX) } else { self.standing.proven_through }
    }

    /// Returns the version up to which the replica has every write, or `None` if it has lost nothing. The watermark
    /// belongs to the whole branch, so it says nothing about a replica that was stale or being filled.
    fn complete_up_to(&self) -> Option<Version> {
        if self.is_sound() {
            return None;
        }
        let is_covered = self.member.in_sync() && self.standing.is_promoted;
        Some(if is_covered { self.standing.durable } else { Version::ZERO })
    }

    /// Returns the newest version that the replica knows of. A flushed discard leaves no trace but the watermark.
    fn progress(&self) -> Version {
        let watermark = if self.member.in_sync() { self.standing.durable } else { Version::ZERO };
        self.standing.newest.max(watermark)
    }

    /// Orders the replicas by what they prove. Rivals have the same class.
    fn class(&self) -> (Generation, bool) {
        (self.proven_through(), self.is_sound() || self.standing.is_promoted)
    }

    fn equals(&self, other: &Candidate) -> bool {
        let is_same_replica = self.member.location == other.member.location;
        is_same_replica || (self.standing.hash.is_some() && self.standing.hash == other.standing.hash)
    }

    /// Returns whether this replica has a flushed write that `other` was required to have too, and lacks.
    fn disproves(&self, other: &Candidate) -> bool {
        let is_flushed = self.complete_up_to().is_some_and(|version| self.standing.newest <= version);
        is_flushed && other.member.in_sync() && other.progress() < self.standing.newest && !self.equals(other)
    }
}

/// The outcome for one chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Choice {
    /// The replica that was read. It is in-sync afterwards.
    pub winner: Member,
    /// The drives whose replicas stay in the chunk, including the winner's.
    pub staying: Vec<DriveId>,
    /// The winner's trial.
    pub trial: Trial,
    /// The winner has every write of the snapshots up to this generation.
    pub proven_through: Generation,
    /// It has every write up to this version, or has lost none at all.
    pub complete_up_to: Option<Version>,
    /// The newest version that any of the replicas knows of.
    pub newest: Version,
    /// The drives that have lost a flushed write of the chunk.
    pub disproved: Vec<DriveId>,
}

/// The next step for a chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// The trial of this replica.
    Try(ReplicaLocation),
    Chosen(Choice),
    /// No replica is left.
    Unavailable,
}

/// Decides about a chunk whose replicas have all been described. `differing` has the drives that `volume verify` has found
/// to hold wrong data.
pub(crate) fn choose(candidates: &[Candidate], differing: &[DriveId]) -> Verdict {
    // A replica can lack an old write and still have the newest one, so its progress does not refute that finding.
    let differs = |candidate: &Candidate| differing.contains(&candidate.member.location.drive);
    let is_refuted = |candidate: &Candidate| {
        let is_better = |other: &Candidate| {
            other.member.in_sync() && other.class() == candidate.class() && !differs(other)
        };
        differs(candidate) && candidates.iter().any(is_better)
    };

    let mut ranked = Vec::from_iter(candidates);
    ranked.sort_by_key(|candidate| {
        Reverse((
            candidate.class(),
            !is_refuted(candidate),
            candidate.progress(),
            candidate.standing.newest,
            candidate.member.in_sync(),
        ))
    });
    let Some(&best) = ranked.first() else { return Verdict::Unavailable };

    // A stale replica is no rival, because it may lack the writes of days.
    let is_rival =
        |other: &&Candidate| other.member.in_sync() && other.class() == best.class() && !other.equals(best);
    let mut tried = Vec::new();
    for contender in [best].into_iter().chain(ranked.iter().copied().filter(is_rival)) {
        let Some(trial) = &contender.trial else { return Verdict::Try(contender.member.location) };
        tried.push((contender, trial));
        if trial.unreadable.is_empty() {
            break;
        }
    }

    // Blocks of snapshots count first, because a single one keeps its snapshots from verifying.
    let losses = |(contender, trial): &(&Candidate, &Trial)| {
        let in_snapshots =
            trial.unreadable.iter().filter(|blocks| blocks.from <= contender.standing.proven_through);
        (
            in_snapshots.map(|blocks| blocks.count).sum::<u64>(),
            trial.unreadable.iter().map(|blocks| blocks.count).sum::<u64>(),
        )
    };
    let (winner, trial) = tried.into_iter().min_by_key(losses).expect("the best replica has been tried");

    // The hashes of sound replicas can differ only because a guest is still writing.
    let staying =
        candidates.iter().filter(|other| other.equals(winner) || (other.is_sound() && winner.is_sound()));
    let disproved =
        candidates.iter().filter(|other| candidates.iter().any(|witness| witness.disproves(other)));
    Verdict::Chosen(Choice {
        winner: winner.member,
        staying: staying.map(|candidate| candidate.member.location.drive).collect(),
        trial: trial.clone(),
        proven_through: winner.proven_through(),
        complete_up_to: winner.complete_up_to(),
        newest: candidates.iter().map(Candidate::progress).max().unwrap_or_default(),
        disproved: disproved.map(|candidate| candidate.member.location.drive).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::{Epoch, Incarnation, MemberState, NodeId};

    /// Returns an in-sync replica on drive `drive` that has been read without a fault. Its hash is its newest version.
    fn replica(drive: u32, proven_through: u32, durable: u64, newest: u64) -> Candidate {
        let location = ReplicaLocation {
            node: NodeId(drive),
            drive: DriveId(drive.into()),
            incarnation: Incarnation(drive.into()),
        };
        let standing = Standing {
            is_compared: false,
            is_promoted: true,
            proven_through: Generation(proven_through),
            newest: Version::new(Epoch(1), newest),
            durable: Version::new(Epoch(1), durable),
            hash: Some(newest),
        };
        Candidate {
            member: Member { location, state: MemberState::InSync },
            standing,
            trial: Some(Trial::default()),
        }
    }

    fn with_unreadable(candidate: Candidate, from: u32, count: u64) -> Candidate {
        let unreadable = vec![UnreadableBlocks { from: Generation(from), until: None, count }];
        Candidate { trial: Some(Trial { needs_repair: false, unreadable }), ..candidate }
    }

    fn stale(candidate: Candidate) -> Candidate {
        Candidate { member: Member { state: MemberState::Stale, ..candidate.member }, ..candidate }
    }

    #[track_caller]
    fn chosen(candidates: &[Candidate]) -> Choice {
        match choose(candidates, &[]) {
            Verdict::Chosen(choice) => choice,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_newest_replica_wins_against_a_majority_which_it_disproves() {
        let choice = chosen(&[replica(1, 2, 3, 4), replica(2, 2, 9, 9), replica(3, 2, 3, 4)]);
        assert_eq!(choice.staying, [DriveId(2)]);
        assert_eq!(choice.disproved, [DriveId(1), DriveId(3)]);
    }

    #[test]
    fn a_replica_that_a_verification_has_refuted_loses_despite_its_newest_write() {
        let candidates = [replica(1, 2, 3, 9), replica(2, 2, 3, 4)];
        let winner = |differing: &[DriveId]| match choose(&candidates, differing) {
            Verdict::Chosen(choice) => choice.winner.location.drive,
            other => panic!("{other:?}"),
        };
        assert_eq!(winner(&[DriveId(1)]), DriveId(2));
        assert_eq!(winner(&[DriveId(1), DriveId(2)]), DriveId(1));
    }

    #[test]
    fn an_unflushed_write_disproves_no_drive() {
        let choice = chosen(&[replica(1, 2, 3, 4), replica(2, 2, 3, 9), replica(3, 2, 3, 9)]);
        assert_eq!((choice.staying, choice.disproved), (vec![DriveId(2), DriveId(3)], vec![]));
    }

    #[test]
    fn a_stale_replica_wins_by_its_writes_and_not_by_its_watermark() {
        assert_eq!(chosen(&[replica(1, 2, 3, 4), stale(replica(2, 2, 5, 6))]).staying, [DriveId(2)]);
        assert_eq!(chosen(&[replica(1, 2, 3, 4), stale(replica(2, 2, 9, 2))]).staying, [DriveId(1)]);
    }

    #[test]
    fn rivals_are_read_only_if_the_best_replica_has_unreadable_blocks() {
        let unread = Candidate { trial: None, ..replica(2, 2, 3, 4) };
        assert_eq!(chosen(&[replica(1, 2, 3, 9), unread.clone()]).staying, [DriveId(1)]);

        let damaged = with_unreadable(replica(1, 2, 3, 9), 3, 1);
        assert_eq!(choose(&[damaged.clone(), unread.clone()], &[]), Verdict::Try(unread.member.location));
        assert_eq!(chosen(&[damaged, replica(2, 2, 3, 4)]).staying, [DriveId(2)]);
    }

    #[test]
    fn unreadable_blocks_cost_neither_a_snapshot_nor_the_writes_that_a_stale_replica_lacks() {
        let damaged = with_unreadable(replica(1, 2, 3, 9), 3, 5);
        for other in
            [replica(2, 1, 3, 4), stale(replica(2, 2, 3, 4)), with_unreadable(replica(2, 2, 3, 4), 2, 1)]
        {
            assert_eq!(chosen(&[damaged.clone(), other]).staying, [DriveId(1)]);
        }
    }
}
