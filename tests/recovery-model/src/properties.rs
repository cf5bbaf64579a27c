//! The properties that are checked after every step, and the known limits that excuse a loss.
//!
//! The [`Observer`] records the responses that the guest has received. Nothing that it records influences the session, metad or a drive.

use crate::bounds::Bounds;
use crate::drive::{Image, Presence};
use crate::membership::Change;
use crate::values::{BLOCKS, BLOCKS_PER_EXTENT, DRIVES, Set, Value, blocks_of};
use crate::world::{Phase, Step, World};
use proto::control::ChangeCause;
use replication::rules::membership::awaits_comparison;
use std::hash::{Hash, Hasher};

/// A broken property. Any of these is a bug.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Violation {
    /// Raft lists a replica as in-sync that the session does not require.
    Invariant,
    /// No in-sync replica has a flushed write any more, or the guest can read older data.
    FlushedWriteLost,
    /// A guest that has seen no error can read data that contradicts its earlier writes or reads.
    SilentLoss,
    /// A step has overwritten or erased the last intact copy of a block.
    LastCopyErased,
    /// A drive that honours flushes is recorded as one that does not, or such drives differ in a comparison.
    HonestDriveBlamed,
    /// A replica could have proved the loss of a flushed write, but was refilled or erased, or the loss was not reported.
    LossUnreported,
    /// Recovery needs a person without one of the accepted reasons.
    Stalled,
}

/// An outcome that `docs/internals/consistency.md#drives-that-ignore-flushes` lists. All but the last need such a drive.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Limit {
    /// A power loss has taken a flushed write from all in-sync replicas.
    AllCopiesLose,
    /// The volume has gone on without the only replicas that had a flushed write, because they were absent.
    WentOnWithout,
    /// After one of those two, a stale replica had the write but no proof that it was flushed, and was overwritten.
    UnprovenLoss,
    /// The replicas differ, and the volume waits for an administrator.
    Undecided,
    /// The only replica with a flushed write had not recorded its promotion, and was overruled.
    NewCopyOverruled,
    /// The only replica with a flushed write could not read it during reconciliation, and the write was undone.
    UnreadableCopy,
    /// A drive has lost its whole resync, and has brought back an unflushed write that recovery had undone.
    UndoneWriteReturns,
    /// The target of a resync has lost a write while Raft decided on its promotion, and the guest's flush has counted it.
    TargetLosesCache,
}

/// The result of the checks on one step.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Finding {
    /// A bug.
    Violation(Violation),
    /// A known limit.
    Limit(Limit),
}

impl Finding {
    /// Whether nothing is promised about the states that follow.
    pub(crate) fn ends_search(self) -> bool {
        !matches!(self, Finding::Limit(Limit::AllCopiesLose | Limit::WentOnWithout | Limit::Undecided))
    }
}

/// The values that each block may have, as the guest reads them.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Observer {
    /// For a guest that has seen no error: the last completed write, and those in flight.
    running: [Set; BLOCKS],
    /// After a power failure: the last flushed write, and all later ones.
    flushed: [Set; BLOCKS],
    /// The writes that have been neither flushed nor overwritten. Recovery may have undone them.
    unflushed: [Set; BLOCKS],
    touched: Set,
    discarded: Set,
    /// The stale replicas that have a lost write, and those of them whose watermark shows that it was flushed.
    holders: Set,
    provers: Set,
    /// A drive has lost its cache after the session has made its undecided proposal.
    has_lost_since_proposal: bool,
    /// The blocks whose flushed write reconciliation could not read from any replica that has it, and whose extent no
    /// durable watermark covered.
    unread: Set,
    /// The blocks in which reconciliation has found a write that an earlier session had undone.
    revived: Set,
}

impl Observer {
    pub fn new(image: &Image, bounds: &Bounds) -> Observer {
        let values = image.values.map(|value| Set::of(value.as_read(bounds.is_clone)));
        Observer {
            running: values,
            flushed: values,
            unflushed: [Set::EMPTY; BLOCKS],
            touched: Set::below(BLOCKS).filter(|block| image.values[block] != Value::ABSENT),
            discarded: Set::EMPTY,
            holders: Set::EMPTY,
            provers: Set::EMPTY,
            has_lost_since_proposal: false,
            unread: Set::EMPTY,
            revived: Set::EMPTY,
        }
    }

    /// Hashes the state, except for the sets of replicas. Those are passed to `add`.
    pub fn hash_without_numbers(&self, hasher: &mut impl Hasher, add: &mut impl FnMut(Set)) {
        let Observer {
            running,
            flushed,
            unflushed,
            touched,
            discarded,
            holders,
            provers,
            has_lost_since_proposal,
            unread,
            revived,
        } = self;
        (running, flushed, unflushed, touched, discarded).hash(hasher);
        (has_lost_since_proposal, unread, revived).hash(hasher);
        add(*holders);
        add(*provers);
    }

    pub fn is_untouched(&self, block: usize) -> bool {
        !self.touched.contains(block)
    }

    pub fn write_sent(&mut self, block: usize, value: usize) {
        self.touched.insert(block);
        if value == usize::from(Value::ZERO.0) {
            self.discarded.insert(block);
        }
        self.running[block].insert(value);
        self.flushed[block].insert(value);
        self.unflushed[block].insert(value);
    }

    pub fn write_completed(&mut self, block: usize, value: usize) {
        self.running[block] = Set::of(value);
        self.unflushed[block] = Set::of(value);
    }

    pub fn flush_completed(&mut self) {
        self.flushed = self.running;
        for (unflushed, running) in self.unflushed.iter_mut().zip(self.running) {
            *unflushed = *unflushed - running;
        }
    }

    pub fn guest_fenced(&mut self) {
        self.running = self.flushed;
    }
}

impl World {
    /// Checks the step that has led from `before` to this state.
    pub fn check(&mut self, before: &World, step: Step, bounds: &Bounds) {
        if !self.required().includes(self.metad.in_sync) {
            self.violate(Violation::Invariant);
        }
        if self.session.is_undecided && !before.session.is_undecided {
            self.find(Finding::Limit(Limit::Undecided));
        }

        if step == Step::Flush && self.has_incomplete_target(bounds) {
            self.find(Finding::Limit(Limit::TargetLosesCache));
        }

        self.note_circumstances(step, bounds);
        self.check_flushed_writes(before, step, bounds);
        self.check_holders(before, step);
        self.check_last_copies(before, step, bounds);
        self.check_reads(bounds);

        let has_difference = self.session.is_undecided || self.session.differing != before.session.differing;
        let is_unfounded = step == Step::Compare && has_difference && self.liars().is_empty();
        if is_unfounded || !self.liars().includes(self.metad.known_liars) {
            self.violate(Violation::HonestDriveBlamed);
        }
    }

    /// Whether the replica that is being promoted has been mounted again, and lacks a flushed write.
    fn has_incomplete_target(&self, bounds: &Bounds) -> bool {
        let Some(attempt) = self.session.attempt else { return false };
        let lacks =
            |block: usize| !self.having(block, self.observer.flushed[block], bounds).contains(attempt.target);
        attempt.is_remounted && (0..BLOCKS).any(lacks)
    }

    /// Remembers the coincidences that a known limit needs. All of them take a drive that ignores flushes.
    fn note_circumstances(&mut self, step: Step, bounds: &Bounds) {
        if self.liars().is_empty() {
            return;
        }

        self.observer.has_lost_since_proposal |= step.loses_caches();
        self.observer.has_lost_since_proposal &= self.session.proposal.is_some();

        if let Step::Rewrite { extent, .. } = step {
            for block in blocks_of(extent) {
                let holders = self.having(block, self.observer.flushed[block], bounds) & self.metad.in_sync;
                let is_evident = |replica: usize| {
                    let drive = &self.drives[replica];
                    drive.can_read(block) || self.is_known_flushed(drive.now.versions[extent])
                };
                if !holders.iter().any(is_evident) {
                    self.observer.unread.insert(block);
                }

                if self.has_revived_write(block, bounds) {
                    self.observer.revived.insert(block);
                }
            }
        }
    }

    /// Whether an in-sync drive that ignores flushes shows a write again that recovery had undone.
    fn has_revived_write(&self, block: usize, bounds: &Bounds) -> bool {
        let undone = self.observer.unflushed[block] - self.observer.running[block];
        !(self.having(block, undone, bounds) & self.liars() & self.metad.in_sync).is_empty()
    }

    fn find(&mut self, finding: Finding) {
        if !self.finding.is_some_and(Finding::ends_search) {
            self.finding = Some(finding);
        }
    }

    fn violate(&mut self, violation: Violation) {
        self.find(Finding::Violation(violation));
    }

    fn liars(&self) -> Set {
        Set::below(DRIVES).filter(|drive| self.drives[drive].ignores_flushes)
    }

    /// Returns the drives that have one of the `values` in a block, be it readable or not.
    fn having(&self, block: usize, values: Set, bounds: &Bounds) -> Set {
        let has_value =
            |image: &Image| image.exists && values.contains(image.values[block].as_read(bounds.is_clone));
        Set::below(DRIVES).filter(|drive| has_value(&self.drives[drive].now))
    }

    /// Checks that an in-sync replica still has each flushed write.
    fn check_flushed_writes(&mut self, before: &World, step: Step, bounds: &Bounds) {
        for block in 0..BLOCKS {
            let flushed = self.observer.flushed[block];
            let mut holders = self.having(block, flushed, bounds);

            // A drive that has lost both a write and its discard is right only by chance.
            if self.observer.discarded.contains(block)
                && self.liars().includes(self.metad.in_sync)
                && step.loses_caches()
            {
                holders = holders.filter(|drive| self.drives[drive].now.values[block] != Value::ABSENT);
            }
            if !(holders & self.metad.in_sync).is_empty() || flushed == Set::ALL {
                continue;
            }

            let is_excusable = self.liars().includes(self.metad.in_sync);
            let limit = match step {
                _ if step.loses_caches() && is_excusable => Limit::AllCopiesLose,
                Step::RaftDecides if is_excusable && before.observer.has_lost_since_proposal => {
                    Limit::AllCopiesLose
                }
                Step::RaftDecides if is_excusable && before.is_dropping_absent() => Limit::WentOnWithout,
                _ => {
                    let finding = before.explain_loss(block, flushed, Violation::FlushedWriteLost, bounds);
                    self.find(finding);
                    return;
                }
            };
            self.find(Finding::Limit(limit));

            let extent = block / BLOCKS_PER_EXTENT;
            let has_proof = |image: &Image| {
                image.values[block].is_data()
                    && image.versions[extent] <= image.marks.durable
                    && !image.is_stale
            };
            let holders = holders & self.metad.members;
            self.observer.holders = self.observer.holders | holders;

            // A baseline describes the survivors as they were at the drop, so it cannot show a later loss. Nor does it
            // show that they have too much.
            let is_provable = limit == Limit::WentOnWithout && !self.has_revived_write(block, bounds);
            let dropped = if is_provable { before.metad.in_sync - self.metad.in_sync } else { Set::EMPTY };
            let provers = (holders & dropped).filter(|replica| has_proof(&self.drives[replica].now));
            self.observer.provers = self.observer.provers | provers;

            // A running guest gets errors after a power loss, but not for a replica that is left behind.
            self.observer.flushed[block] = Set::ALL;
            if !step.loses_caches() {
                self.observer.running[block] = Set::ALL;
            }
        }
    }

    /// Whether the replica that is being dropped was absent, or has lost its cache under a serving session.
    fn is_dropping_absent(&self) -> bool {
        let Some(proposal) = &self.session.proposal else { return false };
        let Change::Drop { cause, .. } = proposal.change else { return false };
        matches!(cause, ChangeCause::Absent | ChangeCause::Disconnected)
            || (cause == ChangeCause::InDoubt && self.is_serving())
    }

    /// Returns the known limit that explains why a block is about to have none of its `allowed` values, or else the
    /// `violation`.
    fn explain_loss(&self, block: usize, allowed: Set, violation: Violation, bounds: &Bounds) -> Finding {
        let holders = self.having(block, allowed, bounds) & self.metad.in_sync;
        let is_overruled =
            !holders.is_empty() && holders.iter().all(|replica| self.drives[replica].is_unpromoted);

        if self.liars().is_empty() {
            Finding::Violation(violation)
        } else if is_overruled {
            Finding::Limit(Limit::NewCopyOverruled)
        } else if self.observer.revived.contains(block) {
            Finding::Limit(Limit::UndoneWriteReturns)
        } else if self.observer.unread.contains(block) {
            Finding::Limit(Limit::UnreadableCopy)
        } else {
            Finding::Violation(violation)
        }
    }

    /// Checks that a replica which can prove a loss is neither refilled nor erased.
    fn check_holders(&mut self, before: &World, step: Step) {
        // A drive that ignores flushes can lose its proof later.
        if step.loses_caches() {
            let changed =
                before.observer.holders.filter(|drive| self.drives[drive].now != before.drives[drive].now);
            self.observer.holders = self.observer.holders - changed;
            self.observer.provers = self.observer.provers - changed;
        }

        let mut destroyed = before.metad.removed - self.metad.removed - self.metad.kept;
        if let Step::BeginResync { target, .. } = step {
            destroyed.insert(target);
        }
        if !(destroyed & self.observer.provers).is_empty() {
            self.violate(Violation::LossUnreported);
        } else if !(destroyed & self.observer.holders).is_empty() {
            self.find(Finding::Limit(Limit::UnprovenLoss));
        }
    }

    /// Checks that only a fault destroys the last intact copy of a block.
    fn check_last_copies(&mut self, before: &World, step: Step, bounds: &Bounds) {
        if step.loses_caches() || matches!(step, Step::BadBlock { .. }) {
            return;
        }

        let has_kept_power = |replica: usize| {
            !self.drives[replica].in_doubt && self.drives[replica].presence != Presence::PoweredOff
        };
        let any_kept_power = self.metad.in_sync.iter().any(has_kept_power);
        for block in (Set::below(BLOCKS) - before.blocks_in_flight()).iter() {
            let needed =
                if any_kept_power { self.observer.running[block] } else { self.observer.flushed[block] };
            let is_intact = |image: &Image| image.values[block].is_data() && !image.corrupt.contains(block);
            let has_intact_copy = |world: &World| {
                world.having(block, needed, bounds).iter().any(|drive| is_intact(&world.drives[drive].now))
            };
            // A discard that may take effect does not need the data.
            let is_discarded = needed.contains(Value::ZERO.as_read(bounds.is_clone))
                || needed.contains(Value::ABSENT.as_read(bounds.is_clone));
            if !is_discarded && !has_intact_copy(self) && has_intact_copy(before) {
                self.violate(Violation::LastCopyErased);
            }
        }
    }

    /// Reads every block from every replica that the session would read.
    fn check_reads(&mut self, bounds: &Bounds) {
        // A read needs a lease from every required replica.
        let readable = if self.up().includes(self.required()) { self.readable() } else { Set::EMPTY };
        let Some(first) = readable.first() else { return };

        for block in (Set::below(BLOCKS) - self.blocks_in_flight()).iter() {
            let stored = |replica: usize| self.drives[replica].now.values[block].as_read(bounds.is_clone);
            let read: Set =
                readable.filter(|replica| self.drives[replica].can_read(block)).iter().map(stored).collect();
            let value = stored(first);
            let is_unanimous = readable.iter().all(|replica| stored(replica) == value);

            let holders = self.having(block, self.observer.flushed[block], bounds) & self.metad.in_sync;
            let are_holders_leaving = (holders & self.sound()).is_empty();

            if are_holders_leaving && self.liars().includes(readable) {
                // The drop that follows is checked instead.
                continue;
            }

            let Observer { flushed, running, .. } = self.observer;
            if !flushed[block].includes(read) {
                self.find(self.explain_loss(block, flushed[block], Violation::FlushedWriteLost, bounds));
            } else if !running[block].includes(read) || read.len() > 1 {
                self.find(self.explain_loss(block, running[block], Violation::SilentLoss, bounds));
            } else if is_unanimous && self.observer.running[block].contains(value) {
                self.observer.running[block] = Set::of(value);
            }
        }
    }

    /// Whether the chunk may stay as it is until a host returns or a person acts.
    pub fn may_rest(&self) -> bool {
        let in_sync = self.metad.in_sync;
        let survivors = self.survivors();
        if survivors.is_empty() {
            return true;
        }
        if self.session.is_undecided {
            return !self.liars().is_empty();
        }

        // The wait for an absent host needs a sign that a survivor has lost flushed data, now or earlier.
        if self.session.phase == Phase::Fencing && !self.up().includes(in_sync) {
            let is_unproven = |replica: usize| self.drives[replica].is_unpromoted;
            let has_sign = self.session.has_objection || self.metad.known_liars.includes(self.survivors());
            return has_sign && (!(survivors & self.liars()).is_empty() || survivors.iter().all(is_unproven));
        }

        // Otherwise the chunk serves, every reachable member is in-sync, and each provable loss has been reported.
        self.is_serving()
            && !awaits_comparison(self.standings())
            && self.readable() == in_sync
            && in_sync.includes((self.metad.members - self.metad.leaving) & self.up())
            && self.metad.kept.includes(self.observer.provers & self.up())
    }

    pub fn report_stall(&mut self) {
        self.violate(Violation::Stalled);
    }
}
