//! Keeps the number of states small, by recognizing those that differ in nothing of consequence.
//!
//! The checker identifies a state by its hash. The hash here ignores the numbering of the drives. The engine depends on
//! that numbering only where reconciliation finds two replicas equally good, and the model tries both orders there.

use crate::drive::Drive;
use crate::membership::{Change, Metad};
use crate::recovery::FenceReport;
use crate::values::{DRIVES, EXTENTS, Marks, Set, Stamp};
use crate::world::{Phase, Session, World};
use std::hash::{Hash, Hasher};

/// Everything that the state says about one replica.
#[derive(PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Replica<'a> {
    /// One bit for each set of replicas in the state.
    roles: u64,
    drive: &'a Drive,
    report: Option<FenceReport>,
}

impl Hash for World {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        // These patterns name every field, so that a new one cannot be forgotten.
        let World { drives, metad, session, budget, observer, finding } = self;
        let Metad { members, in_sync, leaving, has_history, removed, kept, unexamined, known_liars } = metad;
        let Session {
            last,
            phase,
            marks,
            in_sync: learned,
            proposal,
            window,
            attempt,
            promoted_at,
            proof,
            reports,
            queued,
            has_rewritten,
            has_objection,
            has_recorded_baseline,
            has_resynced,
            is_undecided,
            withheld,
            differing,
            blamed,
            unverifiable,
        } = session;

        let mut roles = [0_u64; DRIVES];
        let mut add = |set: Set| {
            for (replica, roles) in roles.iter_mut().enumerate() {
                *roles = *roles << 1 | u64::from(set.contains(replica));
            }
        };
        [members, in_sync, leaving, has_history, removed, kept, known_liars]
            .into_iter()
            .copied()
            .for_each(&mut add);
        [learned, withheld, differing, blamed, unverifiable].into_iter().copied().for_each(&mut add);

        (last, phase, marks, promoted_at, proof, queued, budget, finding, unexamined).hash(hasher);
        [has_rewritten, has_objection, has_recorded_baseline, has_resynced, is_undecided].hash(hasher);
        observer.hash_without_numbers(hasher, &mut add);

        (window.len(), attempt.is_some(), proposal.is_some()).hash(hasher);
        for write in window {
            (write.version, write.extent, write.values).hash(hasher);
            add(write.acknowledged);
        }
        if let Some(attempt) = attempt {
            (attempt.fetched, attempt.written, attempt.is_source_uncompared, attempt.is_remounted)
                .hash(hasher);
            add(Set::of(attempt.source));
            add(Set::of(attempt.target));
        }
        if let Some(proposal) = proposal {
            // The subject of the change follows from the sets.
            (std::mem::discriminant(&proposal.change), proposal.is_committed, &proposal.baseline)
                .hash(hasher);
            add(proposal.in_sync);
            if let Change::Drop { cause, only_if_down, .. } = proposal.change {
                (cause, only_if_down).hash(hasher);
            }
        }

        let mut replicas: [Replica; DRIVES] = std::array::from_fn(|index| Replica {
            roles: roles[index],
            drive: &drives[index],
            report: reports[index],
        });
        // A baseline names drives by their numbers.
        let has_baseline = unexamined.iter().any(Option::is_some)
            || proposal.as_ref().is_some_and(|proposal| proposal.baseline.is_some());
        if !has_baseline {
            replicas.sort_unstable();
        }
        replicas.hash(hasher);
    }
}

impl World {
    /// Whether the order of the due steps cannot matter, because nothing can interrupt them or observe them.
    pub fn is_order_irrelevant(&self) -> bool {
        let is_reconciling = matches!(self.session.phase, Phase::Reconciling | Phase::EndingDoubt)
            && self.up().includes(self.session.in_sync)
            && !self.budget.can_damage_blocks()
            && self.drives.iter().all(|drive| drive.unreadable.is_empty());
        !self.budget.can_interrupt() && (is_reconciling || self.session.proposal.is_some())
    }

    /// Erases what can have no further effect.
    pub fn forget_the_irrelevant(&mut self) {
        for drive in &mut self.drives {
            if !self.budget.can_lose_caches() {
                drive.earlier.clear();
            }
            if !drive.uncompared {
                drive.newest_at_mount = Stamp::ZERO;
                drive.is_unpromoted = false;
            }
        }

        let in_sync = self.session.in_sync;
        if !self.is_serving() || in_sync.iter().any(|replica| self.drives[replica].uncompared) {
            return;
        }

        // The reports serve only for the baselines of uncompared replicas.
        self.session.reports = [None; DRIVES];
        self.session.has_recorded_baseline = false;
        self.session.has_resynced = false;

        // Without a further recovery, only an examination looks at versions.
        if self.budget.can_interrupt() || !self.up().includes(in_sync) {
            return;
        }
        for (replica, drive) in self.drives.iter_mut().enumerate() {
            if !self.metad.is_unexamined(replica) {
                drive.now.versions = [Stamp::ZERO; EXTENTS];
                drive.now.marks = Marks::default();
                drive.newest_at_mount = Stamp::ZERO;
            }
        }
        if self.session.window.is_empty() {
            self.session.last = Stamp::ZERO;
            self.session.marks = Marks::default();
            self.session.promoted_at = Stamp::ZERO;
        }
    }
}
