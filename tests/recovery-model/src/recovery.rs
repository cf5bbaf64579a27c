//! The recovery with which each session begins: fencing, going on without a host, reconciliation and the end of doubt.

use crate::bounds::Bounds;
use crate::membership::{Change, has_lost_write};
use crate::values::{BLOCKS_PER_EXTENT, DRIVES, EXTENTS, Marks, Set, Stamp, Value, blocks_of};
use crate::world::{Phase, Session, Step, World};
use proto::control::ChangeCause;
use proto::holdings::{Baseline, Holdings};
use proto::message::BlockState;
use proto::{DriveId, Epoch, Generation};
use replication::rules::flushed::{confirms_proof, proof_watermark};
use replication::rules::membership::is_outvoted;
use replication::rules::reconcile::{self, Content, Found, Outcome, Reading, Report, Reports};
use replication::rules::survivors::{self, Survivor};

/// A drive's response to the fence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct FenceReport {
    marks: Marks,
    /// The version of each extent that is above the durable watermark, and otherwise zero.
    recent: [Stamp; EXTENTS],
    in_doubt: bool,
    uncompared: bool,
    unpromoted: bool,
}

impl World {
    pub fn due_recovery_steps(&self, bounds: &Bounds, steps: &mut Vec<Step>) {
        let session = &self.session;
        let absent = session.in_sync - self.up();
        let in_doubt = session.in_sync.filter(|replica| self.drives[replica].in_doubt);

        match session.phase {
            Phase::Fencing => self.due_fencing_steps(bounds, steps),
            Phase::Reconciling => {
                if let Some(extent) = session.queued.first() {
                    steps.extend([false, true].map(|is_reversed| Step::Rewrite { extent, is_reversed }));
                }
                let can_flush = absent.is_empty() || !session.has_rewritten;
                if session.queued.is_empty() && session.window.is_empty() && can_flush {
                    steps.push(Step::FlushRewrites);
                }
            }
            Phase::EndingDoubt if in_doubt.is_empty() => steps.push(Step::Serve),
            Phase::EndingDoubt => {
                // Only a fault can make it matter which drive is first.
                let limit = if self.budget.can_interrupt() { DRIVES } else { 1 };
                steps.extend((in_doubt & self.up()).iter().take(limit).map(Step::ClearDoubt));
            }
            Phase::Serving => unreachable!("the session is recovering"),
        }

        // The survivors can be compared without an absent replica only from new reports.
        let lacks_evidence = absent.iter().any(|replica| self.justify_drop(replica, bounds).is_none());
        if session.phase != Phase::Fencing && lacks_evidence && !(in_doubt & self.up()).is_empty() {
            steps.push(Step::FenceAgain);
        }
    }

    fn due_fencing_steps(&self, bounds: &Bounds, steps: &mut Vec<Step>) {
        let session = &self.session;
        let unreported = session.in_sync - self.reported();
        if !(unreported & self.up()).is_empty() {
            steps.push(Step::Fence);
            return;
        }

        let must_be_dropped =
            |replica| session.differing.contains(replica) || self.is_outvoted(replica, bounds);
        if unreported.is_empty() && !session.in_sync.iter().any(must_be_dropped) {
            steps.push(Step::BeginReconciliation);
        }

        // metad refuses if all survivors are on drives that are known to lose flushed data.
        let survivors = self.survivors();
        let are_all_in_doubt = survivors.iter().all(|replica| self.drives[replica].in_doubt);
        let is_permitted = !self.metad.known_liars.includes(survivors) && !session.has_objection;
        if are_all_in_doubt && is_permitted && session.proposal.is_none() {
            steps.extend((session.in_sync - self.up()).iter().map(Step::GoOnWithout));
        }
    }

    pub fn reported(&self) -> Set {
        Set::below(DRIVES).filter(|replica| self.session.reports[replica].is_some())
    }

    pub fn survivors(&self) -> Set {
        (self.intersection() & self.up()) - self.session.differing
    }

    pub fn is_outvoted(&self, replica: usize, bounds: &Bounds) -> bool {
        let reported = self.session.in_sync & self.reported();
        let in_doubt = reported.filter(|other| self.report(other).in_doubt);
        let compared =
            (reported - in_doubt - self.session.differing).filter(|other| !self.report(other).uncompared);
        in_doubt.contains(replica) && is_outvoted(compared.len(), bounds.copies)
    }

    /// Returns the watermark of the flush proof with which the session would end.
    pub fn flush_proof(&self) -> Option<Stamp> {
        if self.is_promoting() {
            return None;
        }

        // A write may have completed although an older one has not.
        let session = &self.session;
        let mut last_done = session.last.version();
        for write in session.window.iter().rev() {
            if write.version.version() == last_done {
                last_done = last_done.previous();
            }
        }
        proof_watermark(last_done, session.promoted_at.version(), session.marks.durable.version())
            .map(Stamp::from)
    }

    /// Replaces the session. The guest continues in the new one unless it is fenced.
    pub fn start_session(&mut self, proof: Option<Stamp>) {
        let last = Stamp::new(Epoch(self.session.last.epoch().0 + 1), 0);
        self.session = Session { last, in_sync: self.metad.in_sync, proof, ..Session::default() };
    }

    pub fn restart_recovery(&mut self) {
        let session = &mut self.session;
        session.phase = Phase::Fencing;
        session.reports = [None; DRIVES];
        session.window.clear();
        session.queued = Set::EMPTY;
        session.unverifiable = Set::EMPTY;
        session.has_rewritten = false;
        session.has_objection = false;
        session.has_recorded_baseline = false;
    }

    /// Has all reachable replicas store the new epoch, and report.
    pub fn fence(&mut self) {
        for replica in ((self.session.in_sync - self.reported()) & self.up()).iter() {
            let World { drives, session, .. } = self;
            let drive = &mut drives[replica];
            drive.flush();
            if !drive.now.exists {
                session.differing.insert(replica);
                session.blamed.insert(replica);
            }

            let marks = drive.now.marks;
            let recent =
                drive.now.versions.map(|version| if version > marks.durable { version } else { Stamp::ZERO });
            let uncompared = drive.uncompared;
            let unpromoted = uncompared && drive.is_unpromoted;
            session.reports[replica] =
                Some(FenceReport { marks, recent, in_doubt: drive.in_doubt, uncompared, unpromoted });

            session
                .proof
                .take_if(|proof| !confirms_proof(proof.version(), drive.in_doubt, marks.durable.version()));
            if uncompared {
                session.withheld.insert(replica);
            }
        }
    }

    fn report(&self, replica: usize) -> FenceReport {
        self.session.reports[replica].expect("the replica has been fenced")
    }

    /// Ends the wait for an absent replica, unless the survivors show a sign of lost flushes.
    pub fn go_on_without(&mut self, absent: usize, bounds: &Bounds) {
        self.session.proof = None;
        let survivors = self.survivors();
        if survivors.iter().all(|replica| self.report(replica).unpromoted) {
            self.session.has_objection = true;
            return;
        }

        if let Some(baseline) = self.baseline(survivors) {
            let stale = (self.metad.members - self.session.in_sync) & self.up();
            if stale.iter().any(|replica| has_lost_write(&self.drives[replica], &baseline, false)) {
                self.metad.blame(&baseline);
                self.session.has_objection = true;
                return;
            }
        }

        // Even correct drives may differ in the extents above the durable watermark.
        let reports = || survivors.iter().map(|replica| self.report(replica));
        let durable = reports().map(|report| report.marks.durable).max().unwrap_or_default();
        let flushed =
            Set::below(EXTENTS).filter(|extent| reports().all(|report| report.recent[extent] <= durable));
        let hashes =
            || survivors.iter().map(|replica| self.drives[replica].now.hash(flushed, bounds.is_clone));
        if hashes().min() != hashes().max() {
            self.session.has_objection = true;
            return;
        }

        self.propose(Change::Drop { replica: absent, cause: ChangeCause::Absent, only_if_down: true });
    }

    /// Describes the `survivors` by their fence reports, unless one of them is known to have all flushed writes.
    pub fn baseline(&self, survivors: Set) -> Option<Baseline> {
        if self.session.has_resynced
            || !survivors::need_baseline(survivors.iter().map(|replica| self.standing(replica)))
        {
            return None;
        }

        let reported = (survivors & self.reported()).filter(|replica| self.report(replica).uncompared);
        let holdings = Vec::from_iter(reported.iter().map(|replica| {
            let runs = (0..).zip(self.report(replica).recent);
            Holdings::new(
                Stamp::ZERO.version(),
                runs.map(|(extent, stamp)| (extent..extent + 1, stamp.version())),
            )
        }));
        let described = Vec::from_iter(reported.iter().zip(&holdings).map(|(replica, recent)| Survivor {
            drive: DriveId(replica as u64),
            is_unpromoted: self.report(replica).unpromoted,
            watermarks: self.report(replica).marks.watermarks(),
            recent: Some(recent),
        }));

        let durable = self.session.reports.iter().flatten().map(|report| report.marks.durable).max()?;
        survivors::baseline(self.session.last.epoch(), durable.version(), Generation::FIRST, &described)
    }

    /// Whether the only in-sync replica has crashed, so that the stale ones must be examined before they are refilled.
    pub fn is_baseline_due(&self) -> bool {
        let in_sync = self.session.in_sync;
        in_sync.len() == 1
            && in_sync != self.metad.members
            && !self.session.has_recorded_baseline
            && self.baseline(in_sync).is_some()
    }

    /// Whether a replica that has recorded its promotion has reported a durable watermark which covers the version.
    pub fn is_known_flushed(&self, version: Stamp) -> bool {
        let mut reports = self.session.in_sync.iter().filter_map(|replica| self.session.reports[replica]);
        reports.any(|report| !report.unpromoted && version <= report.marks.durable)
    }

    fn reports_of(&self, extent: usize) -> Vec<Report> {
        let describe = |slot: usize| Report {
            slot,
            in_doubt: self.drives[slot].in_doubt,
            uncompared: self.drives[slot].uncompared,
            unpromoted: self.report(slot).unpromoted,
            durable: self.report(slot).marks.durable.version(),
            version: self.report(slot).recent[extent].version(),
        };
        self.session.in_sync.iter().map(describe).collect()
    }

    pub fn begin_reconciliation(&mut self) {
        let in_sync = self.session.in_sync;
        let watermarks = in_sync.iter().map(|replica| self.report(replica).marks.watermarks());
        let any_in_doubt = in_sync.iter().any(|replica| self.drives[replica].in_doubt);
        let identical_up_to = reconcile::identical_up_to(watermarks.clone(), any_in_doubt);
        let certain = reconcile::certain_watermarks(watermarks);

        self.session.queued = Set::below(EXTENTS).filter(|extent| {
            let reports = self.reports_of(extent);
            reports.iter().any(|report| report.version > identical_up_to) || Reports(&reports).is_disputed()
        });
        self.session
            .marks
            .raise(Marks { committed: certain.committed.into(), durable: certain.durable.into() });
        self.session.phase = Phase::Reconciling;
    }

    /// Reads an extent from one replica after another, and sends the result to all of them. The order of the reports
    /// decides between replicas that are equally good.
    pub fn rewrite(&mut self, extent: usize, is_reversed: bool, bounds: &Bounds) {
        let mut reports = self.reports_of(extent);
        if is_reversed {
            reports.reverse();
        }

        let mut reading = Reading::<Value, BLOCKS_PER_EXTENT>::default();
        while let Some(source) = reading.next_source(Reports(&reports)) {
            if !self.drives[source].is_up() {
                return;
            }

            let report =
                reports.iter().find(|report| report.slot == source).expect("the source has reported");
            let found = blocks_of(extent).map(|block| self.read_block(source, block, bounds));
            match reading.record(Reports(&reports), report, found) {
                Outcome::Continue => {}
                Outcome::Unverifiable(replica) => {
                    self.session.unverifiable.insert(replica);
                    return;
                }
                // The wait for an unreadable block may end at any time.
                Outcome::Differs(replica) | Outcome::Unreadable(replica) => {
                    self.session.differing.insert(replica);
                    return;
                }
            }
        }

        self.session.queued.remove(extent);
        self.session.has_rewritten = true;
        let values = reading.into_contents().map(|content| match content? {
            Content::Zero => Some(Value::ZERO),
            Content::Data(value) => Some(value),
        });

        // Each run of data or zeroes is a write of its own.
        match values {
            [None, None] => {}
            [Some(first), Some(second)] if first.is_data() != second.is_data() => {
                self.send(extent, [Some(first), None]);
                self.send(extent, [None, Some(second)]);
            }
            _ => self.send(extent, values),
        }
    }

    fn read_block(&self, replica: usize, block: usize, bounds: &Bounds) -> Found<Value> {
        let drive = &self.drives[replica];
        let value = drive.now.values[block];
        let (state, content) = match value {
            Value::ABSENT if bounds.is_clone => (BlockState::Absent, None),
            Value::ABSENT => (BlockState::Absent, Some(Content::Zero)),
            Value::ZERO => (BlockState::Zero, Some(Content::Zero)),
            _ if drive.can_read(block) => (BlockState::Data, Some(Content::Data(value))),
            _ => (BlockState::Bad, None),
        };

        let in_this_generation = value != Value::ABSENT;
        let version = drive.now.versions[block / BLOCKS_PER_EXTENT].version();
        let age = if in_this_generation { (Generation::FIRST, version) } else { Default::default() };
        Found { state, content, age, in_this_generation }
    }

    pub fn flush_rewrites(&mut self) {
        if std::mem::take(&mut self.session.has_rewritten) {
            self.session.in_sync.iter().for_each(|replica| self.drives[replica].flush());
        }
        self.session.phase = Phase::EndingDoubt;
    }

    pub fn clear_doubt(&mut self, replica: usize) {
        let are_all_in_doubt = self.session.in_sync.iter().all(|other| self.drives[other].in_doubt);
        if are_all_in_doubt && self.session.proof.is_none() {
            self.observer.guest_fenced();
        }
        self.drives[replica].in_doubt = false;
        self.drives[replica].flush();
    }

    pub fn begin_serving(&mut self) {
        self.session.phase = Phase::Serving;
        self.session.proof = None;
        self.session.unverifiable = Set::EMPTY;
    }
}
