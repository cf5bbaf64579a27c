//! The core's part of `blockctl recovery rescue`, which brings the volumes back after a power failure on drives that
//! ignore flushes (`docs/internals/consistency.md#rescue`).
//!
//! - `survey.rs` has the replicas described and read, and `choice.rs` decides about each chunk. Neither changes
//!   anything.
//! - This file has the changes of the replicated state.
//! - `features/protection/rescue` turns the survey into a plan, and carries that out as a job.
//!
//! A branch is *blocked* from the confirmation of a plan until its rescue has ended. The block is stored, so a rescue
//! that is interrupted leaves no branch in use with some chunks decided and others not. The next rescue continues. A
//! comparison without a winner blocks its branch too, so that no later session decides by dropping an absent replica.

pub(crate) mod choice;
pub(crate) mod survey;

use crate::core::commands::op::{Apply, HoldRule};
use crate::core::leader::Core;
use crate::core::membership::reports::Availability;
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use crate::stored::{ChosenReplicas, ComparisonUndecided, ProvenLoss, ReplicaId, RescueBlock, ViewId};
use errors::health_codes;
use proto::compat::FeatureLevel;
use proto::control::MetaResponse;
use proto::text::{abbreviate, count};
use proto::{BranchId, ChunkIndex, Configuration, DriveId, Member, MemberState, MountId};
use schema::v1::{Health, HealthCheck, JobKind, JobState, ProblemSubject};
use std::collections::{BTreeMap, BTreeSet};

impl MetaState {
    /// Returns whether a rescue blocks the branch.
    pub fn is_being_rescued(&self, branch: BranchId) -> bool {
        self.rescues.contains_key(&branch)
    }

    /// Returns whether a rescue keeps even maintenance sessions from the branch, because it has yet to choose or repair
    /// its replicas. A session would reconcile them with those that are to be set aside.
    pub(crate) fn rescue_prevents_sessions(&self, branch: BranchId) -> bool {
        self.rescues.get(&branch).is_some_and(|block| !block.allows_maintenance)
    }

    /// Returns whether an unfinished rescue has found the chunks of the branch's head to be from different moments.
    pub(crate) fn has_mixed_head(&self, branch: BranchId) -> bool {
        self.rescues.get(&branch).is_some_and(|block| block.has_mixed_head)
    }

    /// Returns whether the replicas of some chunk differ, nothing decides between them, and no rescue has ended since.
    pub fn is_undecided(&self, branch: BranchId) -> bool {
        self.rescues.get(&branch).is_some_and(|block| block.is_undecided)
    }

    /// Returns whether some drive keeps replicas of the branch that a rescue has set aside.
    pub(crate) fn has_set_aside(&self, branch: BranchId) -> bool {
        self.proven_losses.iter().any(|(&(_, of), kept)| of == branch && kept.ranges.is_empty())
    }

    /// Returns whether some drive keeps a replica that a rescue has set aside, or that has lost flushed writes.
    pub(crate) fn keeps_old_copies(&self) -> bool {
        !self.proven_losses.is_empty()
    }

    /// Returns the members of a chunk that are in-sync or have been. Any other is only partly filled.
    fn members_with_data(
        &self,
        branch: BranchId,
        chunk: ChunkIndex,
        config: &Configuration,
    ) -> impl Iterator<Item = Member> {
        let members = config.members.iter().copied();
        members.filter(move |member| member.in_sync() || self.staleness_of(branch, chunk, member).is_some())
    }

    /// Ends the session and the job of a branch, fences its guests, and blocks it.
    pub(crate) fn block_for_rescue(&mut self, at: u64, branch: BranchId, has_mixed_head: bool) {
        self.end_job(at, branch, JobState::Aborted);
        self.fence_guests(at, branch);
        self.set_assigned(branch, None);
        let block = self.rescues.entry(branch).or_default();
        block.allows_maintenance = false;
        block.has_mixed_head |= has_mixed_head;
    }

    /// Treats the snapshots from these views on as `accept-stale` does, and also the clones that inherit from them.
    pub(crate) fn mark_views_incomplete(&mut self, at: u64, incomplete: &[ViewId]) {
        for (branch, generation) in self.affected_branches(incomplete) {
            if !self.is_being_rescued(branch) && !self.is_frozen(branch) {
                self.fence_guests(at, branch);
            }
            let volume = self.branches[&branch].volume;
            let pass = self.acceptances.entry(volume).or_default();
            pass.blocked.push(volume);
            pass.unmarked.push(ViewId { branch, generation });
        }
    }

    /// Makes the chosen replicas of some chunks the only ones with data, and keeps the others. Returns false, and changes
    /// nothing, if a chosen replica has left its chunk.
    pub(crate) fn set_aside(&mut self, at: u64, branch: BranchId, choices: &[ChosenReplicas]) -> bool {
        let mut cursor = crate::core::branches::chunks::Cursor::default();
        let mut changes = BTreeMap::new();
        let mut removed: BTreeMap<DriveId, Vec<ReplicaId>> = BTreeMap::new();
        for &ChosenReplicas { chunk, winner, ref staying } in choices {
            let Some(old) = cursor.get(self, branch, chunk) else { return false };
            let with_data = Vec::from_iter(self.members_with_data(branch, chunk, &old));
            if !with_data.iter().any(|member| member.location.incarnation == winner) {
                return false;
            }

            let mut new = old.clone();
            for member in with_data.iter().filter(|member| !staying.contains(&member.location.drive)) {
                new.members.retain(|other| other != member);
                let replica = ReplicaId { chunk, incarnation: member.location.incarnation };
                removed.entry(member.location.drive).or_default().push(replica);
            }
            // The winner may be stale, or may have been about to leave.
            for member in new.members.iter_mut().filter(|member| member.location.incarnation == winner) {
                member.state = MemberState::InSync;
            }
            if new != old {
                new.number = old.number.next();
                changes.insert(chunk, new);
            }
        }

        self.set_chunks(at, branch, &changes);
        for (drive, replicas) in removed {
            let new = || ProvenLoss { since_ms: at, ..ProvenLoss::default() };
            let kept = &mut self.proven_losses.entry((drive, branch)).or_insert_with(new).replicas;
            kept.extend(replicas);
            kept.sort();
            kept.dedup();
        }
        true
    }

    /// Lifts the block of a branch while `begin_seal` runs, and then lets maintenance sessions open the branch.
    pub(crate) fn seal_for_rescue(
        &mut self,
        branch: BranchId,
        begin_seal: impl FnOnce(&mut MetaState) -> bool,
    ) -> bool {
        let block = self.rescues[&branch];
        self.end_rescue(branch);
        let has_begun = begin_seal(self);
        self.rescues.insert(branch, RescueBlock { allows_maintenance: true, ..block });
        has_begun
    }

    /// Ends the block of a branch. The leader's automatic work on it has waited, and the recorded change makes it continue.
    pub(crate) fn end_rescue(&mut self, branch: BranchId) {
        self.rescues.remove(&branch);
        self.record_change(Change::Branch(branch));
    }
}

impl Apply for ComparisonUndecided {
    type Output = MetaResponse;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn level(&self) -> FeatureLevel {
        FeatureLevel::V0_4
    }

    /// The session that has found the difference goes on, and serves the other chunks.
    fn apply(&self, state: &mut MetaState, _: u64) -> MetaResponse {
        let is_current = state.branches().get(&self.branch).is_some_and(|row| row.epoch == self.epoch);
        if is_current && !state.is_being_rescued(self.branch) {
            state.rescues.insert(self.branch, RescueBlock { is_undecided: true, ..RescueBlock::default() });
            state.record_change(Change::Branch(self.branch));
        }
        MetaResponse::Ok
    }
}

impl Core {
    /// Returns the mount history to propose for a drive. If a rescue has accepted its newest mount, the history gets the last
    /// confirmed mount back.
    ///
    /// A drive that loses power again just after a boot can lose the record of that mount too. It would be refused for good as
    /// an older image, after the rescue has chosen its replicas and set the others aside.
    pub(crate) fn with_forgotten_mount(
        &self,
        state: &MetaState,
        drive: DriveId,
        mut mounts: Vec<MountId>,
    ) -> Vec<MountId> {
        let accepted = self.rescue.as_ref().map_or(&[][..], |survey| &survey.accepted);
        let is_accepted = mounts.last().is_some_and(|newest| accepted.contains(newest));
        if is_accepted
            && let Some(confirmed) = state.last_mount(drive)
            && !mounts.contains(&confirmed)
        {
            mounts.insert(mounts.len() - 1, confirmed);
        }
        mounts
    }

    /// Returns the advice for a drive that is down, if a rescue may be what it needs. Its host has not mounted
    /// it, and some chunk on it has no replica that is known to have all writes.
    ///
    /// Only the host knows why a mount has failed. The usual advice, to replace the drive, could lose the last copy.
    pub(crate) fn rescue_advice(&self, state: &MetaState, drive: DriveId) -> Option<String> {
        let node = state.drives().get(&drive)?.node;
        if !state.node_down(node) && self.liveness.drive(node, drive).is_some() {
            return None;
        }

        let is_needed_by = |branch: &BranchId| {
            let is_complete =
                |member: &Member| self.availability(state, *branch, member) == Availability::Complete;
            let mut layouts = state.index().layouts.examples(*branch);
            layouts.any(|config| config.member(drive).is_some() && !config.in_sync().any(is_complete))
        };
        let advice = if state.node_down(node) {
            format!("keep the drive as it is, and start or reconnect {}", state.node_name(node))
        } else {
            format!(
                "keep the drive as it is; if its mount was refused after a power failure, run: {}",
                health_codes::RESCUE_COMMAND
            )
        };
        state.index().uses.get(&drive)?.keys().any(is_needed_by).then_some(advice)
    }

    /// Adds the checks for the blocked branches, and for the replicas that rescues have set aside.
    pub(crate) fn rescue_checks(&self, state: &MetaState, checks: &mut Vec<HealthCheck>) {
        let names = |branches: &BTreeSet<BranchId>| {
            abbreviate(&Vec::from_iter(branches.iter().map(|branch| state.branch_name(*branch))))
        };

        let (undecided, blocked): (BTreeSet<BranchId>, BTreeSet<BranchId>) =
            state.rescues.keys().partition(|branch| state.is_undecided(**branch));
        for name in undecided.into_iter().map(|branch| state.branch_name(branch)) {
            let text =
                format!("Volume {name}: its copies differ after a crash, and none is known to be complete");
            let action =
                format!("all copies are kept, and it cannot be opened; run {}", health_codes::RESCUE_COMMAND);
            let check = HealthCheck::warning(health_codes::COPIES_UNDECIDED, text, action);
            checks.push(HealthCheck {
                health: Health::Err.into(),
                ..check.about(ProblemSubject::of_volume(&name))
            });
        }

        if !blocked.is_empty() && !state.pending_jobs().any(|job| job.kind() == JobKind::Rescue) {
            let text = format!(
                "{} blocked by a rescue that has not finished: {}",
                count(blocked.len(), "volume"),
                names(&blocked)
            );
            let action = "start or reconnect the hosts that are down, and run: blockctl recovery rescue --dry-run; if a part has no copy \
                          left, salvage the volume and delete it";
            let check = HealthCheck::warning(health_codes::RESCUE_UNFINISHED, text, action);
            checks.push(HealthCheck { health: Health::Err.into(), ..check });
        }

        let mut by_drive: BTreeMap<DriveId, (usize, BTreeSet<BranchId>)> = BTreeMap::new();
        for (&(slice, branch), kept) in state.proven_losses.iter().filter(|(_, kept)| kept.ranges.is_empty())
        {
            let (replicas, branches) = by_drive.entry(state.whole_drive(slice)).or_default();
            *replicas += kept.replicas.len();
            branches.insert(branch);
        }
        for (drive, (replicas, branches)) in by_drive {
            let host = state.node_name(state.drives()[&drive].node);
            let text = format!(
                "Drive {drive} on host {host} keeps {} that a rescue has set aside, of {}",
                count(replicas, "old copy"),
                names(&branches),
            );
            let action = if branches.iter().any(|branch| state.survey(*branch).unavailable > 0) {
                "keep them, because the chosen copies are down; start their hosts, or else see: blockctl recovery \
                 salvage --help"
                    .to_owned()
            } else if branches.iter().any(|branch| state.is_being_rescued(*branch)) {
                "keep them until the rescue has finished".to_owned()
            } else {
                format!(
                    "the data from before the rescue cannot get a copy on this drive meanwhile; check the volumes \
                     soon, and then run: blockctl recovery give-up {drive} --reason REASON"
                )
            };
            checks.push(
                HealthCheck::warning(health_codes::COPY_SET_ASIDE, text, action)
                    .about(ProblemSubject::of_drive(drive)),
            );
        }
    }
}
