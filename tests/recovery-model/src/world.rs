//! The state of the model, and the steps that change it.

use crate::bounds::{Bounds, Fault};
use crate::drive::{Drive, Image};
use crate::faults::Budget;
use crate::membership::{Metad, Proposal};
use crate::properties::{Finding, Observer};
use crate::recovery::FenceReport;
use crate::serving::{Attempt, Write};
use crate::values::{DRIVES, Marks, Set, Stamp, Value};
use proto::Epoch;
use replication::rules::membership::{Stage, Standing};

/// One event. The numbers are those of replicas, unless they have a name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    // The guest, and the work that may as well stay undone.
    Write {
        block: usize,
    },
    Discard {
        block: usize,
    },
    Flush,
    SendWatermarks,
    ForgetDiscard {
        replica: usize,
        extent: usize,
    },
    Move(usize),

    // The faults. `lost` has the number of journal entries that each drive loses.
    PowerLoss {
        hosts: Set,
        lost: [usize; DRIVES],
        ends_session: bool,
    },
    Remount {
        replica: usize,
        lost: usize,
    },
    Crash {
        hosts: Set,
        ends_session: bool,
    },
    Outage(usize),
    BadBlock {
        replica: usize,
        block: usize,
    },
    ReadError {
        replica: usize,
        block: usize,
    },
    Return(usize),

    // The steps that happen sooner or later.
    Deliver {
        write: usize,
        replica: usize,
    },
    ReadErrorPasses(usize),
    Compare,
    BeginResync {
        target: usize,
        source: usize,
    },
    Fetch,
    ProposePromotion,
    AnnouncePromotion(usize),
    ProposeDrop(usize),
    ProposeRemoval,
    ProposeBaseline,
    RaftDecides,
    LearnDecision,
    Examine(usize),
    ReadBack(usize),
    EndSession,
    Fence,
    GoOnWithout(usize),
    FenceAgain,
    BeginReconciliation,
    Rewrite {
        extent: usize,
        is_reversed: bool,
    },
    FlushRewrites,
    ClearDoubt(usize),
    Serve,

    /// None of those steps is possible, or they never end.
    Stall,
}

impl Step {
    pub fn loses_caches(self) -> bool {
        matches!(self, Step::PowerLoss { .. } | Step::Remount { .. })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub enum Phase {
    #[default]
    Fencing,
    Reconciling,
    EndingDoubt,
    Serving,
}

/// The volume's only writer. Leases keep an older session from acting, so the model has one at a time.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Session {
    /// The newest version that has been assigned. It includes the session's epoch.
    pub last: Stamp,
    pub phase: Phase,
    pub marks: Marks,
    /// The in-sync set as the session has last learned it.
    pub in_sync: Set,
    pub proposal: Option<Proposal>,
    /// The writes that have not completed, oldest first.
    pub window: Vec<Write>,
    pub attempt: Option<Attempt>,
    /// The durable watermark at the latest promotion.
    pub promoted_at: Stamp,
    /// The watermark of the previous session's flush proof.
    pub proof: Option<Stamp>,

    pub reports: [Option<FenceReport>; DRIVES],
    /// The extents that reconciliation has yet to rewrite.
    pub queued: Set,
    pub has_rewritten: bool,
    /// The survivors of a power failure show a sign of lost flushes, so the session waits for the absent replicas.
    pub has_objection: bool,
    /// metad has committed a change of this session, and with it any baseline.
    pub has_recorded_baseline: bool,
    pub has_resynced: bool,
    /// The comparison has found a difference, but no winner.
    pub is_undecided: bool,

    /// The drives that get no durable watermark until the comparison is over.
    pub withheld: Set,
    /// The replicas that must be dropped for their contents, and those of them whose drives are to blame.
    pub differing: Set,
    pub blamed: Set,
    pub unverifiable: Set,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct World {
    pub drives: [Drive; DRIVES],
    pub metad: Metad,
    pub session: Session,
    pub budget: Budget,
    pub observer: Observer,
    /// The result of the checks on the step that has led here.
    pub finding: Option<Finding>,
}

impl World {
    /// Returns a healthy chunk with one flushed block, for each choice of the drives that ignore flushes.
    pub fn initial(bounds: &Bounds) -> Vec<World> {
        let written = Stamp::new(Epoch(1), 1);
        let marks = Marks { committed: written, durable: written };
        let mut image = Image { exists: true, marks, ..Image::default() };
        image.values[0] = Value::FIRST;
        image.versions[0] = written;

        let in_sync = Set::below(bounds.copies.into());
        let world = |liars: Set| World {
            drives: std::array::from_fn(|index| Drive {
                now: if in_sync.contains(index) { image } else { Image::default() },
                ignores_flushes: liars.contains(index),
                ..Drive::default()
            }),
            metad: Metad::new(in_sync),
            session: Session { last: written, phase: Phase::Serving, marks, in_sync, ..Session::default() },
            budget: Budget::new(bounds),
            observer: Observer::new(&image, bounds),
            finding: None,
        };

        let choices = Set::below(bounds.drives()).subsets();
        choices.filter(|liars| liars.len() == u32::from(bounds.count(Fault::Liar))).map(world).collect()
    }

    /// Lists the steps that happen sooner or later if they stay possible. Some of them may turn out to change nothing.
    pub fn due_steps(&self, bounds: &Bounds, steps: &mut Vec<Step>) {
        self.due_deliveries(steps);
        self.due_membership_steps(bounds, steps);
        if self.is_serving() {
            self.due_serving_steps(bounds, steps);
        } else {
            self.due_recovery_steps(bounds, steps);
        }

        let with_read_error =
            Set::below(DRIVES).filter(|replica| !self.drives[replica].unreadable.is_empty());
        steps.extend(with_read_error.iter().map(Step::ReadErrorPasses));
    }

    /// Lists the steps that may never happen.
    pub fn optional_steps(&self, bounds: &Bounds, steps: &mut Vec<Step>) {
        if self.is_serving() {
            self.guest_steps(bounds, steps);
        }
        self.move_steps(steps);
        self.fault_steps(steps);
    }

    /// Returns the state after a listed step, or `None` if the step changes nothing.
    pub fn after(&self, step: Step, bounds: &Bounds) -> Option<World> {
        let mut next = World { finding: None, ..self.clone() };
        next.apply(step, bounds);
        next.complete_writes(bounds);
        next.release_watermarks();
        next.check(self, step, bounds);
        next.forget_the_irrelevant();

        let has_changed = next.finding.is_some_and(Finding::ends_search)
            || (&next.budget, &next.metad, &next.session, &next.drives, &next.observer)
                != (&self.budget, &self.metad, &self.session, &self.drives, &self.observer);
        has_changed.then_some(next)
    }

    fn apply(&mut self, step: Step, bounds: &Bounds) {
        match step {
            Step::Write { block } => self.write(block, Value(Value::FIRST.0 + self.budget.writes), bounds),
            Step::Discard { block } => self.write(block, Value::ZERO, bounds),
            Step::Flush => self.flush(),
            Step::SendWatermarks => {
                self.lacking_watermark().iter().for_each(|replica| self.send_watermarks(replica))
            }
            Step::ForgetDiscard { replica, extent } => self.forget_discard(replica, extent),
            Step::Move(replica) => self.begin_move(replica, bounds),

            Step::PowerLoss { hosts, lost, ends_session } => self.lose_power(hosts, lost, ends_session),
            Step::Remount { replica, lost } => self.remount(replica, lost),
            Step::Crash { hosts, ends_session } => self.crash(hosts, ends_session),
            Step::Outage(replica) => self.cut_off(replica),
            Step::BadBlock { replica, block } => self.corrupt(replica, block),
            Step::ReadError { replica, block } => self.fail_reads(replica, block),
            Step::Return(replica) => self.come_back(replica),
            Step::ReadErrorPasses(replica) => self.drives[replica].unreadable = Set::EMPTY,

            Step::Deliver { write, replica } => self.deliver(write, replica),
            Step::Compare => self.compare(bounds),
            Step::BeginResync { target, source } => self.begin_resync(target, source),
            Step::Fetch => self.fetch(),
            Step::ProposePromotion => self.propose_promotion(),
            Step::AnnouncePromotion(replica) => self.announce_promotion(replica),

            Step::ProposeDrop(replica) => self.propose_drop(replica, bounds),
            Step::ProposeRemoval => self.propose_removal(),
            Step::ProposeBaseline => self.propose_baseline(),
            Step::RaftDecides => self.decide(),
            Step::LearnDecision => self.learn_decision(),
            Step::Examine(replica) => self.examine(replica),
            Step::ReadBack(reader) => self.read_back(reader),

            Step::EndSession => self.start_session(self.flush_proof()),
            Step::Fence => self.fence(),
            Step::GoOnWithout(replica) => self.go_on_without(replica, bounds),
            Step::FenceAgain => self.restart_recovery(),
            Step::BeginReconciliation => self.begin_reconciliation(),
            Step::Rewrite { extent, is_reversed } => self.rewrite(extent, is_reversed, bounds),
            Step::FlushRewrites => self.flush_rewrites(),
            Step::ClearDoubt(replica) => self.clear_doubt(replica),
            Step::Serve => self.begin_serving(),

            Step::Stall => self.report_stall(),
        }
    }

    pub fn is_serving(&self) -> bool {
        self.session.phase == Phase::Serving
    }

    pub fn stage(&self) -> Stage {
        if self.is_serving() { Stage::Serving } else { Stage::Recovering { loss_accepted: false } }
    }

    pub fn up(&self) -> Set {
        Set::below(DRIVES).filter(|replica| self.drives[replica].is_up())
    }

    /// The replicas whose acknowledgements and flushes the session needs.
    pub fn required(&self) -> Set {
        match self.session.attempt {
            Some(attempt) if attempt.is_copied() => self.session.in_sync | Set::of(attempt.target),
            _ => self.session.in_sync,
        }
    }

    /// The replicas that are in-sync whatever Raft decides.
    pub fn intersection(&self) -> Set {
        match &self.session.proposal {
            Some(proposal) => self.session.in_sync & proposal.in_sync,
            None => self.session.in_sync,
        }
    }

    pub fn standing(&self, replica: usize) -> Standing {
        let drive = &self.drives[replica];
        Standing {
            is_responsive: drive.is_up(),
            in_doubt: drive.in_doubt,
            uncompared: drive.uncompared,
            deficient: self.session.differing.contains(replica),
            differs: self.session.differing.contains(replica),
            lost_durable: self.session.blamed.contains(replica),
        }
    }

    pub fn standings(&self) -> impl Iterator<Item = Standing> + Clone {
        self.intersection().iter().map(|replica| self.standing(replica))
    }

    /// The replicas that are certainly in-sync, and neither in doubt nor known to differ.
    pub fn sound(&self) -> Set {
        self.intersection().filter(|replica| self.standing(replica).is_sound())
    }
}
