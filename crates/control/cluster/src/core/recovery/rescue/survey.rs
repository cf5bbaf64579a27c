//! The leader's survey of the replicas, on which the plan of a rescue rests. It changes nothing.
//!
//! While a survey exists, the nodes mount the drives that they had refused, and *pause* those mounts before the first
//! write. Such a drive is *damaged*. It is *readable* like a drive that serves. The survey has every readable replica
//! described. Of the branches that need the rescue, it has those replicas read that [`choose`] asks for.
//!
//! All of this is volatile. A new leader starts again when a client asks for the plan.
//!
//! Invariant: the findings about a chunk are discarded when its candidates or the mounts of their drives change.

use super::choice::{Candidate, Choice, Trial, Verdict, choose};
use crate::core::leader::Core;
use crate::core::membership::reports::Availability;
use crate::state::MetaState;
use proto::control::read_back::{ReadBackOrder, ReadBackPurpose, ReadBackResult};
use proto::control::rescue::{Appraisal, AppraisalOrder, Standing};
use proto::control::{StoredReplica, WatchUpdate};
use proto::{
    BranchId, ChunkIndex, Configuration, DriveId, Generations, LogIndex, Member, MountId, NodeId,
    ReplicaLocation, Span, Time,
};
use std::collections::{BTreeMap, BTreeSet};

/// The interval between two passes over the branches.
const PASS_INTERVAL: Span = Span::millis(100);
/// The interval at which the nodes are notified that the rescue goes on.
const ANNOUNCE_INTERVAL: Span = Span::secs(1);
/// All damaged drives have been found if no node has reported a mount in progress for this long.
const MOUNT_GRACE: Span = Span::secs(5);
/// A paused mount has ended if its node has not reported it for this long.
const PAUSE_TIMEOUT: Span = Span::secs(10);
/// The longest wait for the branches that may still recover by themselves, after their wait for an absent host.
const RECOVERY_GRACE: Span = Span::secs(60);
/// A survey ends if no client has asked for it for this long. An administrator needs time to read the plan.
const LIFETIME: Span = Span::secs(900);
/// The interval at which an order without a result is repeated.
const RESEND_INTERVAL: Span = Span::secs(5);
/// The most chunks of one branch that are surveyed at a time.
const OPEN_MAX: usize = 256;
/// The most replicas in one order for appraisals, and the most unfinished read-backs of one drive.
const ORDERS_PER_DRIVE: usize = 256;

/// The drives that can be read, each with its mount.
type Readable = BTreeMap<DriveId, Option<MountId>>;
/// The paused mounts, each with the time of its last report.
type Damaged = BTreeMap<DriveId, (MountId, Time)>;

/// The findings about one chunk.
#[derive(Debug)]
pub(crate) struct ChunkSurvey {
    /// The readable replicas that are in-sync or have been, each with the mount of its drive.
    members: Vec<(Member, Option<MountId>)>,
    /// Those that have yet to be described.
    undescribed: Vec<Member>,
    /// Those that have been described, and that their drives have.
    candidates: Vec<Candidate>,
    /// The drives that a verification of the branch has found to hold wrong data.
    differing: Vec<DriveId>,
    /// Identifies the orders for these findings.
    index: LogIndex,
    /// The replicas that would be candidates if their drives were readable.
    pub absent: Vec<ReplicaLocation>,
    /// `None` until all replicas have been described.
    verdict: Option<Verdict>,
}

impl ChunkSurvey {
    fn new(
        members: Vec<(Member, Option<MountId>)>,
        absent: Vec<ReplicaLocation>,
        differing: &[DriveId],
        index: LogIndex,
    ) -> ChunkSurvey {
        let undescribed = members.iter().map(|(member, _)| *member).collect();
        let mut survey = ChunkSurvey {
            members,
            undescribed,
            candidates: Vec::new(),
            differing: differing.into(),
            index,
            absent,
            verdict: None,
        };
        survey.decide();
        survey
    }

    fn decide(&mut self) {
        self.verdict = self.undescribed.is_empty().then(|| choose(&self.candidates, &self.differing));
    }

    /// Returns whether the chunk waits for a description, or for a trial if its branch `is_read`.
    fn is_open(&self, is_read: bool) -> bool {
        match self.verdict {
            None => true,
            Some(Verdict::Try(_)) => is_read,
            Some(_) => false,
        }
    }

    /// Returns whether a drive has lost its in-sync replica, as if it had never been created, and no drive that serves has
    /// another. A replica on a `damaged` drive does not count, because only the rescue can bring it back.
    fn is_forgotten(&self, damaged: &Damaged) -> bool {
        let members = self.members.iter().filter(|(member, _)| member.in_sync());
        let mut found = self.candidates.iter().map(|candidate| candidate.member).filter(Member::in_sync);
        self.undescribed.is_empty()
            && found.clone().count() < members.count()
            && found.all(|member| damaged.contains_key(&member.location.drive))
    }

    /// Returns the outcome, unless the chunk is unavailable or its survey is unfinished.
    pub fn choice(&self) -> Option<&Choice> {
        if let Some(Verdict::Chosen(choice)) = &self.verdict { Some(choice) } else { None }
    }

    /// Returns the number of replicas that the choice takes out of the chunk.
    pub fn set_aside(&self) -> usize {
        self.members.len() + self.absent.len() - self.choice().map_or(0, |choice| choice.staying.len())
    }

    fn add_standing(&mut self, drive: DriveId, standing: Option<Standing>) {
        let Some(position) = self.undescribed.iter().position(|member| member.location.drive == drive) else {
            return;
        };
        let member = self.undescribed.remove(position);
        self.candidates.extend(standing.map(|standing| Candidate { member, standing, trial: None }));

        // The choice among equals must not depend on the order of the reports.
        self.candidates.sort_by_key(|candidate| candidate.member.location.incarnation);
        self.decide();
    }
}

/// The findings about one branch.
#[derive(Debug, Default)]
pub(crate) struct BranchSurvey {
    /// Whether the branch needs the rescue.
    pub is_subject: bool,
    /// Whether it does, or such a branch inherits from it. Any other branch is only searched once for forgotten chunks.
    pub is_read: bool,
    /// The created chunks.
    pub chunks: BTreeMap<ChunkIndex, ChunkSurvey>,
    /// Those of them that are unfinished.
    open: BTreeSet<ChunkIndex>,
    /// The layouts and the readable drives that the chunks were last checked against.
    basis: (Vec<(Configuration, u32)>, Readable),
    /// The snapshots that the hashes cover, and the index at which that set or a chunk's candidates last changed.
    views: Generations,
    index: LogIndex,
}

impl BranchSurvey {
    fn has_forgotten_chunk(&self, damaged: &Damaged) -> bool {
        self.chunks.values().any(|chunk| chunk.is_forgotten(damaged))
    }
}

/// The survey of the whole cluster.
#[derive(Debug)]
pub(crate) struct Survey {
    id: u64,
    /// Until this time, the survey waits for automatic recoveries.
    grace_until: Time,
    ends_at: Time,
    next_pass: Time,
    announce_at: Time,
    /// Until this time, further damaged drives may be reported.
    mounting_until: Time,
    damaged: Damaged,
    pub branches: BTreeMap<BranchId, BranchSurvey>,
    /// Whether the last pass has found the drives and the automatic recoveries at rest.
    is_settled: bool,
    /// When the unanswered order for appraisals of each drive is repeated.
    appraising: BTreeMap<DriveId, Time>,
    /// When each unanswered read-back is ordered again.
    reading: BTreeMap<(DriveId, StoredReplica), Time>,
    /// The plan has been confirmed, so the findings are no longer kept up to date.
    pub is_confirmed: bool,
    /// The paused mounts that may go on.
    pub accepted: Vec<MountId>,
    /// The replicas whose bad blocks have yet to be repaired from the other replicas.
    pub repairs: BTreeSet<(DriveId, StoredReplica)>,
}

impl Survey {
    /// Returns whether the findings are complete.
    pub fn is_ready(&self) -> bool {
        // The next pass makes a subject of a branch with a forgotten chunk.
        let is_complete = |branch: &BranchSurvey| {
            branch.open.is_empty() && (branch.is_subject || !branch.has_forgotten_chunk(&self.damaged))
        };
        self.is_settled && self.branches.values().all(is_complete)
    }

    /// Returns the number of chunks that are finished, and that of all chunks.
    pub fn progress(&self) -> (u64, u64) {
        let total: usize = self.branches.values().map(|branch| branch.chunks.len()).sum();
        let open: usize = self.branches.values().map(|branch| branch.open.len()).sum();
        ((total - open) as u64, total as u64)
    }

    /// Returns the damaged drives with their paused mounts.
    pub fn damaged(&self) -> impl Iterator<Item = (DriveId, MountId)> {
        self.damaged.iter().map(|(drive, (mount, _))| (*drive, *mount))
    }

    pub fn next_wake(&self) -> Time {
        self.next_pass
    }

    /// Changes the findings about a chunk, if a result with this index belongs to them.
    fn update(&mut self, replica: StoredReplica, index: LogIndex, change: impl FnOnce(&mut ChunkSurvey)) {
        let Some(branch) = self.branches.get_mut(&replica.branch) else { return };
        let Some(chunk) = branch.chunks.get_mut(&replica.chunk).filter(|chunk| chunk.index == index) else {
            return;
        };
        change(chunk);
        if !chunk.is_open(branch.is_read) {
            branch.open.remove(&replica.chunk);
        }
    }
}

impl Core {
    /// Returns the survey, which begins if there is none.
    pub(crate) fn survey_for_rescue(&mut self) -> &Survey {
        let now = self.now;
        let survey = self.rescue.get_or_insert_with(|| Survey {
            id: self.wall_ms,
            grace_until: now + RECOVERY_GRACE,
            ends_at: now,
            next_pass: now,
            announce_at: now,
            mounting_until: now + MOUNT_GRACE,
            damaged: BTreeMap::new(),
            branches: BTreeMap::new(),
            is_settled: false,
            appraising: BTreeMap::new(),
            reading: BTreeMap::new(),
            is_confirmed: false,
            accepted: Vec::new(),
            repairs: BTreeSet::new(),
        });
        survey.ends_at = now + LIFETIME;
        survey
    }

    /// Keeps the nodes informed, and sends the orders that are due.
    pub(crate) fn maintain_rescue(&mut self, state: &MetaState) {
        let now = self.now;
        let Some(mut survey) = self.rescue.take_if(|survey| survey.next_pass <= now) else { return };
        if survey.ends_at <= now && !survey.is_confirmed {
            return;
        }
        survey.next_pass = now + PASS_INTERVAL;

        if survey.announce_at <= now {
            survey.announce_at = now + ANNOUNCE_INTERVAL;
            self.notify_all(&WatchUpdate::Rescue { id: survey.id, accepted: survey.accepted.clone() });
        }

        let readable = self.readable_drives(state, &mut survey);
        let mut reads =
            Vec::from_iter(survey.repairs.iter().map(|&(drive, replica)| (drive, replica, LogIndex(0))));
        if !survey.is_confirmed {
            self.update_branches(state, &mut survey, &readable);
            reads = self.order_appraisals(state, &mut survey);
        }
        self.order_read_backs(state, &mut survey, &readable, reads);
        self.rescue = Some(survey);
    }

    /// Returns the drives that serve or are damaged, and forgets the paused mounts that have ended.
    fn readable_drives(&self, state: &MetaState, survey: &mut Survey) -> Readable {
        let serving = self.serving_drives(state).filter(|status| !state.drive_down(status.drive));
        let mut readable =
            Readable::from_iter(serving.map(|status| (status.drive, state.last_mount(status.drive))));

        survey.damaged.retain(|drive, (_, reported_at)| {
            let may_return = state.drives().get(drive).is_some_and(|row| !row.rolled_back);
            may_return && self.now.since(*reported_at) < PAUSE_TIMEOUT && !readable.contains_key(drive)
        });
        readable.extend(survey.damaged().map(|(drive, mount)| (drive, Some(mount))));
        readable
    }

    /// Decides which branches are surveyed, and discards their outdated findings.
    fn update_branches(&self, state: &MetaState, survey: &mut Survey, readable: &Readable) {
        let installed = || state.branches().keys().copied().filter(|branch| !state.is_frozen(*branch));

        // A branch that only waits for an absent host may go on with every flushed write, which a rescue could not prove.
        // Its survivors are compared only at the end of that wait, so it is not known earlier whether it needs the rescue.
        let blocked = self.blocked_by_absence(state);
        if blocked.iter().any(|(_, doubt)| doubt.is_counting_down()) {
            survey.grace_until = self.now + RECOVERY_GRACE;
        }
        let is_recovering = blocked.iter().any(|(_, doubt)| !doubt.needs_decision());

        // The plan would not offer a point that a drive which is still being mounted has, and would roll back a volume
        // that is about to open.
        let is_unknown = |drive: &DriveId| !readable.contains_key(drive) && !state.drive_down(*drive);
        let may_recover = |branch| {
            !state.is_being_rescued(branch)
                && !self.has_given_up(state, branch)
                && self.needs_comparison(state, branch)
        };
        let is_expecting = self.now < survey.grace_until
            && (state.drives().keys().any(is_unknown) || installed().any(may_recover) || is_recovering);
        survey.is_settled = survey.mounting_until <= self.now && !is_expecting;
        if survey.mounting_until > self.now {
            return;
        }

        let subjects =
            BTreeSet::from_iter(installed().filter(|branch| self.needs_rescue(state, survey, *branch)));
        let ancestors =
            subjects.iter().flat_map(|branch| state.levels_below(*branch)).map(|level| level.branch);
        let read = BTreeSet::from_iter(ancestors.chain(subjects.iter().copied()));
        let surveyed = BTreeSet::from_iter(installed().chain(read.iter().copied()));

        survey.branches.retain(|branch, _| surveyed.contains(branch));
        for branch in surveyed {
            let is_new = !survey.branches.contains_key(&branch);
            let findings = survey.branches.entry(branch).or_default();
            findings.is_subject = subjects.contains(&branch);
            let was_read = std::mem::replace(&mut findings.is_read, read.contains(&branch));
            if was_read != findings.is_read {
                findings.basis = Default::default();
            }

            // A rebuild of a volume that works would otherwise keep the plan from ever being ready.
            let is_done = !is_new && !was_read && !findings.is_read && findings.open.is_empty();
            if !is_done {
                self.update_chunks(state, branch, findings, readable);
            }
        }
    }

    /// Returns whether the automatic recovery of the branch has stopped, because a drive has lost flushed data.
    fn has_given_up(&self, state: &MetaState, branch: BranchId) -> bool {
        self.doubt(state, branch).is_some_and(|doubt| doubt.shows_lost_flushes())
    }

    /// Returns whether some chunk of the branch cannot be used as it is.
    fn needs_rescue(&self, state: &MetaState, survey: &Survey, branch: BranchId) -> bool {
        if state.is_being_rescued(branch) || self.has_given_up(state, branch) {
            return true;
        }

        // A drive does not report a branch that it has forgotten as in doubt, so only the survey finds this.
        if survey.branches.get(&branch).is_some_and(|found| found.has_forgotten_chunk(&survey.damaged)) {
            return true;
        }

        // If none of its own drives has lost flushed data, a branch that waits needs an absent host, and not a rescue.
        let is_blamed = |drive: DriveId| survey.damaged.contains_key(&drive) || state.has_lost_flushes(drive);
        if !state.drives_of(branch).iter().any(|(drive, _)| is_blamed(*drive)) {
            return false;
        }

        let min_in_sync = usize::from(state.branches()[&branch].min_in_force());
        let is_compared = |member: &Member| {
            let status = self.liveness.drive(member.location.node, member.location.drive);
            status.is_some_and(|status| status.uncompared.binary_search(&branch).is_err())
        };
        state.index().layouts.examples(branch).filter(|config| config.number.0 > 0).any(|config| {
            let usable = || {
                config
                    .in_sync()
                    .filter(|member| self.availability(state, branch, member) == Availability::Complete)
            };

            // A lone survivor may have gone on, but cannot be written while the other drives are refused.
            let has_damaged =
                config.members.iter().any(|member| survey.damaged.contains_key(&member.location.drive));
            let is_stuck = has_damaged && usable().count() < min_in_sync && !usable().any(is_compared);
            usable().next().is_none() || is_stuck
        })
    }

    /// Starts the survey of the chunks whose candidates have changed, and of those whose hashes would differ in their views.
    fn update_chunks(
        &self,
        state: &MetaState,
        branch: BranchId,
        findings: &mut BranchSurvey,
        readable: &Readable,
    ) {
        let layouts =
            Vec::from_iter(state.index().layouts.of(branch).map(|(layout, count)| (layout.example(), count)));
        let basis = (layouts, readable.clone());
        let views = state.retained(branch);
        let has_other_views = findings.views != views && !findings.open.is_empty();
        if findings.basis == basis && !has_other_views {
            return;
        }
        findings.basis = basis;
        findings.views = views;
        findings.index = LogIndex(state.applied().0.max(findings.index.0 + 1));

        let mut earlier = std::mem::take(&mut findings.chunks);
        let configs = state.chunks(branch).into_iter().flat_map(|chunks| chunks.iter());
        for (chunk, config) in configs.filter(|(_, config)| config.number.0 > 0) {
            let (present, absent): (Vec<Member>, Vec<Member>) = state
                .members_with_data(branch, chunk, &config)
                .partition(|member| readable.contains_key(&member.location.drive));

            // A session might still be writing to the in-sync replicas, behind a failed control network.
            let may_be_in_use = !present.iter().any(Member::in_sync)
                && config.in_sync().any(|member| self.may_be_reachable(state, member.location.drive));
            let members = present.into_iter().filter(|_| !may_be_in_use);
            let members = Vec::from_iter(members.map(|member| (member, readable[&member.location.drive])));
            let absent = Vec::from_iter(absent.iter().map(|member| member.location));

            let is_valid =
                |old: &ChunkSurvey| old.members == members && old.absent == absent && old.verdict.is_some();
            let survey = earlier.remove(&chunk).filter(is_valid).unwrap_or_else(|| {
                ChunkSurvey::new(members, absent, &state.branches()[&branch].differing, findings.index)
            });
            findings.chunks.insert(chunk, survey);
        }
        findings.open = findings
            .chunks
            .iter()
            .filter(|(_, survey)| survey.is_open(findings.is_read))
            .map(|(chunk, _)| *chunk)
            .collect();
    }

    /// Sends an order to each idle drive with replicas to describe. Returns the trials that are wanted.
    fn order_appraisals(
        &mut self,
        state: &MetaState,
        survey: &mut Survey,
    ) -> Vec<(DriveId, StoredReplica, LogIndex)> {
        let now = self.now;
        survey.appraising.retain(|_, resend_at| now < *resend_at);

        let mut trials = Vec::new();
        for (&branch, findings) in &survey.branches {
            let mut wanted: BTreeMap<(NodeId, DriveId), Vec<_>> = BTreeMap::new();
            for &chunk in findings.open.iter().take(OPEN_MAX) {
                let chunk_survey = &findings.chunks[&chunk];
                for Member { location, .. } in &chunk_survey.undescribed {
                    wanted
                        .entry((location.node, location.drive))
                        .or_default()
                        .push((chunk, location.incarnation));
                }
                if let Some(Verdict::Try(ReplicaLocation { drive, incarnation, .. })) = chunk_survey.verdict {
                    trials.push((drive, StoredReplica { branch, chunk, incarnation }, chunk_survey.index));
                }
            }

            for ((node, drive), replicas) in wanted {
                if survey.appraising.contains_key(&drive) {
                    continue;
                }
                survey.appraising.insert(drive, now + RESEND_INTERVAL);
                let views = findings.views.clone();
                let order = AppraisalOrder {
                    branch,
                    index: findings.index,
                    views,
                    include_head: state.has_volume(branch),
                    replicas,
                };
                self.notify(node, WatchUpdate::Appraise { drive, order });
            }
        }
        trials
    }

    /// Orders the `wanted` read-backs, as far as their drives have room. They are trials until the plan is confirmed.
    fn order_read_backs(
        &mut self,
        state: &MetaState,
        survey: &mut Survey,
        readable: &Readable,
        wanted: Vec<(DriveId, StoredReplica, LogIndex)>,
    ) {
        let now = self.now;
        let purpose = if survey.is_confirmed { ReadBackPurpose::Rescue } else { ReadBackPurpose::Trial };
        survey.reading.retain(|_, resend_at| now < *resend_at);
        if wanted.is_empty() {
            return;
        }

        let garbage_drives = state.garbage_drives();
        let mut counts: BTreeMap<DriveId, usize> = BTreeMap::new();
        let mut orders: BTreeMap<DriveId, Vec<ReadBackOrder>> = BTreeMap::new();
        for (drive, replica @ StoredReplica { branch, chunk, .. }, index) in wanted {
            let count = counts.entry(drive).or_default();
            *count += 1;
            if *count > ORDERS_PER_DRIVE || survey.reading.contains_key(&(drive, replica)) {
                continue;
            }
            survey.reading.insert((drive, replica), now + RESEND_INTERVAL);

            let members = state.configuration(branch, chunk).unwrap_or_default().members;
            let removed =
                garbage_drives.iter().flat_map(|other| state.removed_replicas(*other, branch, chunk));
            let all = members.iter().map(|member| member.location).chain(removed);
            let donors =
                all.filter(|donor| donor.drive != drive && readable.contains_key(&donor.drive)).collect();
            orders.entry(drive).or_default().push(ReadBackOrder { replica, index, donors, purpose });
        }

        for (drive, orders) in orders {
            if let Some(row) = state.drives().get(&drive) {
                self.notify(row.node, WatchUpdate::ReadBack { drive, orders });
            }
        }
    }

    /// Handles a shard's report of its paused mounts.
    pub(crate) fn damaged_drives_reported(
        &mut self,
        state: &MetaState,
        node: NodeId,
        paused: Vec<(DriveId, MountId)>,
        is_mounting: bool,
    ) {
        let Some(survey) = &mut self.rescue else { return };
        if is_mounting {
            survey.mounting_until = self.now + MOUNT_GRACE;
        }
        for (drive, mount) in paused {
            if state.drives().get(&drive).is_some_and(|row| row.node == node) {
                survey.damaged.insert(drive, (mount, self.now));
            }
        }
    }

    /// Handles a drive's descriptions of its replicas.
    pub(crate) fn appraisals_reported(&mut self, drive: DriveId, results: Vec<Appraisal>) {
        let Some(survey) = &mut self.rescue else { return };
        survey.appraising.remove(&drive);
        for Appraisal { replica, index, standing } in results {
            survey.update(replica, index, |chunk| chunk.add_standing(drive, standing));
        }
    }

    /// Handles the result of a trial or a repair.
    pub(crate) fn rescue_read_back_reported(&mut self, drive: DriveId, result: &ReadBackResult) {
        let Some(survey) = &mut self.rescue else { return };
        survey.reading.remove(&(drive, result.replica));
        if result.purpose == ReadBackPurpose::Rescue {
            survey.repairs.remove(&(drive, result.replica));
            return;
        }

        survey.update(result.replica, result.index, |chunk| {
            let read = chunk.candidates.iter_mut().find(|candidate| candidate.member.location.drive == drive);
            if let Some(candidate) = read {
                // A repeated order must not change a plan that may have been shown.
                let trial =
                    || Trial { needs_repair: result.repaired > 0, unreadable: result.unreadable.clone() };
                candidate.trial.get_or_insert_with(trial);
                chunk.decide();
            }
        });
    }
}
