//! The changes of the chunk's members: drops, Raft's decisions, moves, examinations and erasure.

use crate::bounds::Bounds;
use crate::drive::Drive;
use crate::values::{BLOCKS, DRIVES, EXTENTS, Set};
use crate::world::{Step, World};
use proto::control::read_back::{
    Donation, ReadBackOrder, ReadBackPurpose, ReadBackResult, is_erasable_unread, may_read_back,
};
use proto::control::{ChangeCause, StoredReplica};
use proto::holdings::{Baseline, Examinee};
use proto::record::Checksum;
use proto::{BranchId, ChunkIndex, DriveId, Generation, Incarnation, LogIndex, NodeId, ReplicaLocation};
use replication::rules::membership::{Grounds, Suspicion, known_cause};
use std::sync::Arc;

/// The chunk's state in Raft.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub struct Metad {
    pub members: Set,
    pub in_sync: Set,
    /// The member that a move replaces.
    pub leaving: Set,
    /// The replicas that have ever been in-sync.
    pub has_history: Set,
    /// The replicas that have left the chunk, and wait for their erasure.
    pub removed: Set,
    /// The replicas that have proved a loss, and wait for an administrator.
    pub kept: Set,
    /// The baseline of each unexamined replica, and whether it was in-sync together with the survivors.
    pub unexamined: [Option<(Arc<Baseline>, bool)>; DRIVES],
    pub known_liars: Set,
}

impl Metad {
    pub fn new(in_sync: Set) -> Metad {
        Metad { members: in_sync, in_sync, has_history: in_sync, ..Metad::default() }
    }

    pub fn is_unexamined(&self, replica: usize) -> bool {
        self.unexamined[replica].is_some()
    }

    /// Records that the survivors' drives have lost flushed data.
    pub fn blame(&mut self, baseline: &Baseline) {
        let described = Set::below(DRIVES).filter(|drive| baseline.drives.contains(&DriveId(drive as u64)));
        self.known_liars = self.known_liars | described;
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Change {
    Drop {
        replica: usize,
        cause: ChangeCause,
        only_if_down: bool,
    },
    Promote(usize),
    Remove(usize),
    /// The members stay, and metad only stores the baseline.
    Keep,
}

/// A change whose outcome the session does not know yet.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Proposal {
    pub change: Change,
    /// The in-sync set after the change.
    pub in_sync: Set,
    pub baseline: Option<Arc<Baseline>>,
    pub is_committed: bool,
}

/// Whether the replica has a flushed write that the survivors in `baseline` lacked.
pub fn has_lost_write(drive: &Drive, baseline: &Baseline, was_in_sync: bool) -> bool {
    let image = &drive.now;
    let examinee = Examinee::new(was_in_sync, drive.is_unpromoted, image.marks.durable.version());
    (0..).zip(0..EXTENTS).any(|(number, extent)| {
        image.has_data(extent)
            && baseline.is_lost(examinee, number, Generation::FIRST, image.versions[extent].version())
    })
}

impl World {
    pub fn due_membership_steps(&self, bounds: &Bounds, steps: &mut Vec<Step>) {
        match &self.session.proposal {
            // metad's own changes would only reach the session together with this one.
            Some(proposal) if proposal.is_committed => {
                steps.push(Step::LearnDecision);
                return;
            }
            Some(_) => steps.push(Step::RaftDecides),
            None => {
                let justified =
                    self.session.in_sync.filter(|replica| self.justify_drop(replica, bounds).is_some());
                steps.extend(justified.iter().map(Step::ProposeDrop));
                if self.can_remove_leaving(bounds) {
                    steps.push(Step::ProposeRemoval);
                }
            }
        }

        let serving = (self.metad.in_sync & self.up()).filter(|replica| self.drives[replica].now.exists);
        if !serving.is_empty() {
            steps.extend(
                self.up().filter(|replica| self.metad.is_unexamined(replica)).iter().map(Step::Examine),
            );
        }

        let has_bad_block = |replica: usize| !self.drives[replica].now.corrupt.is_empty();
        let is_due = |replica: usize| has_bad_block(replica) || !self.metad.removed.is_empty();
        let readers =
            serving.filter(|replica| is_due(replica) && may_read_back(self.drives[replica].in_doubt));
        steps.extend(readers.iter().map(Step::ReadBack));
    }

    pub fn move_steps(&self, steps: &mut Vec<Step>) {
        if self.budget.has_move && self.is_serving() && self.session.proposal.is_none() {
            steps.extend(self.metad.members.iter().map(Step::Move));
        }
    }

    pub fn is_promoting(&self) -> bool {
        self.session.proposal.as_ref().is_some_and(|proposal| matches!(proposal.change, Change::Promote(_)))
    }

    /// Returns the drop of an in-sync replica, if the session has both cause and evidence for it.
    pub fn justify_drop(&self, replica: usize, bounds: &Bounds) -> Option<Change> {
        let suspect = self.standing(replica);
        let is_unverifiable = self.session.unverifiable.contains(replica);
        let cause =
            match known_cause(suspect, self.stage(), is_unverifiable, || self.is_outvoted(replica, bounds)) {
                Some(cause) => cause,
                None if !suspect.is_responsive => ChangeCause::Disconnected,
                None => return None,
            };
        if self.session.is_undecided {
            return None;
        }

        let mut others = self.intersection() - Set::of(replica);
        if !self.is_serving() {
            others = others & self.reported();
        }
        let witnesses = others.filter(|other| self.standing(other).is_witness_against(suspect, self.stage()));

        // metad may mark a host down at once. The other kinds of evidence need at least as many witness replicas.
        let suspicion = Suspicion {
            cause,
            copies: bounds.copies,
            witness_nodes: witnesses.len(),
            is_down: !suspect.is_responsive,
            is_connected_and_spare: false,
            wins_tie: false,
        };
        let only_if_down = suspicion.grounds()? == Grounds::MarkedDown;
        Some(Change::Drop { replica, cause, only_if_down })
    }

    fn can_remove_leaving(&self, bounds: &Bounds) -> bool {
        let Some(leaving) = self.metad.leaving.first() else { return false };
        let staying = self.session.in_sync - self.metad.leaving;

        // metad itself removes a stale replica, and asks only for the number of copies.
        let is_stale = !self.session.in_sync.contains(leaving);
        let complete = staying.filter(|replica| is_stale || self.standing(replica).is_complete());
        self.is_serving() && self.session.attempt.is_none() && complete.len() >= u32::from(bounds.copies)
    }

    pub fn propose_drop(&mut self, replica: usize, bounds: &Bounds) {
        let change =
            self.justify_drop(replica, bounds).expect("the step is listed only with a justification");
        self.abort_attempt();
        self.propose(change);
    }

    pub fn propose_removal(&mut self) {
        let leaving = self.metad.leaving.first().expect("the step is listed only during a move");
        self.propose(Change::Remove(leaving));
    }

    pub fn propose_baseline(&mut self) {
        self.propose(Change::Keep);
    }

    pub fn propose(&mut self, change: Change) {
        let in_sync = match change {
            Change::Drop { replica, .. } | Change::Remove(replica) => self.session.in_sync - Set::of(replica),
            Change::Promote(replica) => self.session.in_sync | Set::of(replica),
            Change::Keep => self.session.in_sync,
        };
        let has_baseline = matches!(change, Change::Drop { .. } | Change::Keep);
        let baseline = if has_baseline { self.baseline(in_sync).map(Arc::new) } else { None };
        self.session.proposal = Some(Proposal { change, in_sync, baseline, is_committed: false });
    }

    /// Commits or refuses the session's proposal.
    pub fn decide(&mut self) {
        let World { metad, session, drives, .. } = self;
        let proposal = session.proposal.as_mut().expect("the step is listed only with a proposal");
        match proposal.change {
            Change::Drop { replica, only_if_down: true, .. } if drives[replica].is_up() => {
                session.proposal = None;
                return;
            }
            Change::Drop { replica, cause: ChangeCause::LostFlushed, .. } => {
                metad.known_liars.insert(replica)
            }
            Change::Drop { .. } | Change::Keep => {}
            Change::Promote(replica) => metad.has_history.insert(replica),
            Change::Remove(replica) => {
                metad.members.remove(replica);
                metad.leaving.remove(replica);
                metad.removed.insert(replica);
            }
        }

        if let Some(baseline) = &proposal.baseline {
            for replica in ((metad.members - proposal.in_sync) & metad.has_history).iter() {
                // An earlier baseline stays, because the writes since then would hide what its survivors have lost.
                let was_in_sync = metad.in_sync.contains(replica);
                if was_in_sync || !metad.is_unexamined(replica) {
                    metad.unexamined[replica] = Some((baseline.clone(), was_in_sync));
                }
            }
        }
        metad.in_sync = proposal.in_sync;
        proposal.is_committed = true;
    }

    pub fn learn_decision(&mut self) {
        let session = &mut self.session;
        let proposal = session.proposal.take().expect("the step is listed only with a proposal");
        session.in_sync = proposal.in_sync;
        session.differing = session.differing & proposal.in_sync;
        session.blamed = session.blamed & proposal.in_sync;
        session.unverifiable = session.unverifiable & proposal.in_sync;

        let has_summary = session.reports.iter().any(Option::is_some);
        let Some(attempt) = session.attempt.take() else {
            session.has_recorded_baseline |= has_summary;
            return;
        };
        session.has_resynced |= has_summary;
        session.promoted_at = session.marks.durable;

        // A copy of an uncompared source may lack the same flushed writes.
        let target = &mut self.drives[attempt.target];
        target.in_doubt &= attempt.is_remounted;
        target.uncompared &= attempt.is_remounted || attempt.is_source_uncompared;
    }

    /// Ends whatever was based on the previous configuration, after a change by metad itself.
    fn raise_configuration_number(&mut self) {
        self.session.proposal = None;
        self.session.attempt = None;
    }

    pub fn begin_move(&mut self, replica: usize, bounds: &Bounds) {
        self.budget.has_move = false;
        self.metad.leaving.insert(replica);
        self.metad.members.insert(bounds.copies.into());
        self.raise_configuration_number();
    }

    pub fn examine(&mut self, replica: usize) {
        let (baseline, was_in_sync) =
            self.metad.unexamined[replica].take().expect("the replica is unexamined");
        if has_lost_write(&self.drives[replica], &baseline, was_in_sync) {
            self.metad.members.remove(replica);
            self.metad.leaving.remove(replica);
            self.metad.removed.remove(replica);
            self.metad.kept.insert(replica);
            self.metad.blame(&baseline);
        }
        self.raise_configuration_number();
    }

    /// Has an in-sync replica read all its blocks and repair the bad ones, and erases the replicas that this clears.
    pub fn read_back(&mut self, reader: usize) {
        let erasable = (self.metad.removed & self.up()).filter(|replica| !self.metad.is_unexamined(replica));
        let unneeded = if !erasable.is_empty() && is_erasable_unread(true, false) {
            erasable
        } else {
            let result = self.repair_from_donors(reader);
            erasable.filter(|replica| result.unneeded.contains(&Incarnation(replica as u64)))
        };

        for replica in unneeded.iter() {
            self.metad.removed.remove(replica);
            self.drives[replica] =
                Drive { ignores_flushes: self.drives[replica].ignores_flushes, ..Drive::default() };
        }
    }

    fn repair_from_donors(&mut self, reader: usize) -> ReadBackResult {
        let donors = (self.metad.members | self.metad.removed) - Set::of(reader);
        let location = |replica: usize| ReplicaLocation {
            node: NodeId(u32::try_from(replica).expect("there are few drives")),
            drive: DriveId(replica as u64),
            incarnation: Incarnation(replica as u64),
        };
        let incarnation = location(reader).incarnation;
        let replica = StoredReplica { branch: BranchId(1), chunk: ChunkIndex(0), incarnation };
        let order = ReadBackOrder {
            replica,
            index: LogIndex(1),
            donors: donors.iter().map(location).collect(),
            purpose: ReadBackPurpose::Erasure,
        };
        let mut result = ReadBackResult::new(&order);

        for block in Set::below(BLOCKS).filter(|block| !self.drives[reader].can_read(block)).iter() {
            let checksum = |drive: &Drive| Checksum(drive.now.values[block].0.into());
            let mut denied_by = Vec::new();
            let mut is_supplied = false;
            for donor in (donors & self.up()).iter() {
                let drive = &self.drives[donor];
                let has_block = drive.now.values[block].is_data();
                let stored = has_block.then(|| (checksum(drive), drive.can_read(block).then_some(())));
                match Donation::of(checksum(&self.drives[reader]), stored) {
                    Donation::Supplied(()) => is_supplied = true,
                    Donation::Unreadable => {}
                    Donation::Denied => denied_by.push(location(donor).incarnation),
                }
            }

            if is_supplied {
                self.drives[reader].journal(|image| image.corrupt.remove(block));
                self.drives[reader].flush();
            } else {
                result.record_bad_block(&denied_by);
            }
        }
        result
    }
}
