//! The commands that create snapshots by sealing a generation.
//!
//! Guests write the newest *generation* of a volume's branch, its *head*. To *seal* it, the branch's session *drains*
//! its writes in flight and flushes them, and writes the next generation from then on. A snapshot is the name of a
//! sealed generation.
//!
//! 1. [`SnapshotCreate`] increments the head at once, and adds the snapshot in the state `Sealing`.
//! 2. [`Sealed`] is the session's report that all writes to older generations are drained and flushed. It completes the
//!    snapshot. A branch whose last session has detached cleanly needs no report.
//! 3. If that takes too long, the leader proposes [`SealAbort`], which removes the snapshot. A late report then becomes
//!    [`AbortedSealFlushed`].
//!
//! The snapshots of a *group* capture several volumes at one instant. They are all sealed by one command, or all
//! aborted.
//!
//! The head never decreases, and an aborted seal is never confirmed (`docs/design/snapshots.md#aborted-seals`). A session
//! can therefore act on any seal notification, however late it arrives, and every command here is idempotent.

use crate::core::branches::snapshots::check_protection;
use crate::core::calls::call::invalid;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::commands::validate::{check_labels, check_name};
use crate::core::hooks::Fact;
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use crate::stored::{
    AbortedSealFlushed, Phase, RewindPoint, RunOrigin, Seal, SealAbort, Sealed, Snapshot, SnapshotCreate,
    SnapshotItem, SnapshotState, SnapshotsStarted, ViewId, Volume,
};
use proto::control::{MetaRefusal, MetaResponse};
use proto::{BranchId, Epoch, Generation, LogIndex, ScheduleId};
use schema::event::EventKind;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::snapshots::Creator;
use schema::v1::{Marks, SnapshotPurpose};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of snapshots of one volume.
pub const SNAPSHOTS_MAX: usize = 10_000;

/// The reason why a snapshot is created.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SnapshotOwner<'a> {
    /// A user or a daemon has asked for it.
    Client { purpose: SnapshotPurpose, marks: Option<&'a Marks> },
    /// The safety snapshot of a rollback or a rewind.
    Rollback,
    /// A hidden snapshot for a clone. Its name is one that administrators cannot use.
    ForkPoint,
    /// The run of a policy that is attached to all of the volumes.
    Policy { policy: ScheduleId, slot_ms: u64, local_ms: Option<u64> },
    /// The rewind point of the minute that starts at this time.
    History(u64),
}

impl<'a> SnapshotOwner<'a> {
    fn purpose(self) -> SnapshotPurpose {
        match self {
            SnapshotOwner::Client { purpose, .. } => purpose,
            SnapshotOwner::Rollback => SnapshotPurpose::Safety,
            SnapshotOwner::ForkPoint => SnapshotPurpose::ForkPoint,
            SnapshotOwner::Policy { .. } => SnapshotPurpose::Scheduled,
            SnapshotOwner::History(_) => SnapshotPurpose::Rewind,
        }
    }

    fn marks(self) -> Option<&'a Marks> {
        if let SnapshotOwner::Client { marks, .. } = self { marks } else { None }
    }

    /// Returns whether a recall is bringing back a snapshot that the volume had, with its former purpose.
    fn is_recall(self) -> bool {
        self.marks().is_some_and(|marks| marks.recalled)
    }

    fn is_allowed_on_hold(self) -> bool {
        self.is_recall()
            || matches!(self, SnapshotOwner::Client { purpose, .. } if purpose.is_allowed_on_hold())
    }
}

/// The maximum number of volumes in a snapshot group.
pub const GROUP_MAX: usize = 256;

/// The properties that all snapshots of one request have in common.
struct SealRequest<'a> {
    at: u64,
    owner: SnapshotOwner<'a>,
    labels: &'a BTreeMap<String, String>,
    protect_until_ms: u64,
    protect_until_uptime_ms: u64,
    /// The log index of the command, if it seals several volumes.
    group: Option<LogIndex>,
}

impl MetaState {
    /// Starts sealing the given volumes. If all of them are cleanly detached, the seal completes immediately.
    pub(crate) fn begin_seal(
        &mut self,
        at: u64,
        items: &[SnapshotItem],
        labels: &BTreeMap<String, String>,
        protect_until_ms: u64,
        owner: SnapshotOwner,
    ) -> Decision {
        let branches: BTreeSet<BranchId> = items.iter().map(|i| i.branch).collect();
        if items.is_empty() || items.len() > GROUP_MAX || branches.len() != items.len() {
            return Err(AdminRefusal::BadGroup { max: GROUP_MAX as u64 });
        }
        // Validate every item first, so that a refusal changes nothing.
        for item in items {
            self.check_item_for(owner, item)?;
        }

        let request = SealRequest {
            at,
            owner,
            labels,
            protect_until_ms,
            protect_until_uptime_ms: self.protection_uptime(at, protect_until_ms),
            group: (items.len() > 1).then_some(self.header.applied),
        };
        let mut views = Vec::new();
        for item in items {
            views.push(self.start_seal(item, &request));
        }

        if branches.iter().all(|branch| self.branches[branch].is_cleanly_detached()) {
            self.finish_seal(at, &branches);
        }
        Ok(AdminResponse::of(&SnapshotsStarted { views }))
    }

    /// Starts the next generation of one branch, and adds the snapshot that names the previous one.
    fn start_seal(&mut self, item: &SnapshotItem, request: &SealRequest) -> ViewId {
        let SealRequest { at, owner, labels, protect_until_ms, protect_until_uptime_ms, group } = *request;

        let row = self.branches.get_mut(&item.branch).expect("the item was checked");
        let generation = row.generation;
        let is_drained = row.is_cleanly_detached();
        row.generation = Generation(generation.0 + 1);
        // `drained` is only for the member of a group, which may have to wait for the others.
        row.sealing = Some(Seal { generation, group, drained: is_drained && group.is_some() });

        let policy = match owner {
            SnapshotOwner::Policy { policy, slot_ms, local_ms } => {
                let binding = self.schedule_runs[&(item.volume, policy)].attached;
                Some(RunOrigin { schedule: policy, binding, slot_ms, local_ms })
            }
            _ => None,
        };
        let rewind = match owner {
            SnapshotOwner::History(minute_ms) => Some(RewindPoint {
                first_ms: minute_ms,
                last_ms: minute_ms,
                uptime_ms: 0,
                detached_in: is_drained.then_some(row.epoch),
            }),
            _ => None,
        };
        let snapshot = Snapshot {
            volume: item.volume,
            name: item.name.clone(),
            id: item.id,
            size: row.geometry.size,
            state: SnapshotState::Sealing.into(),
            group,
            labels: labels.clone(),
            marks: owner.marks().cloned(),
            protect_until_ms,
            protect_until_uptime_ms,
            created_ms: at,
            purpose: owner.purpose().into(),
            policy,
            sealed_in: Epoch::default(),
            rewind,
        };

        let view = ViewId { branch: item.branch, generation };
        self.index.add_snapshot(view.key(), &snapshot);
        self.snapshots.insert(view.key(), snapshot);
        self.index.sealing.insert(item.branch);
        self.views_changed(item.branch);
        view
    }

    /// Like [`MetaState::check_item`], with the rules that depend on the snapshot's owner.
    fn check_item_for(&self, owner: SnapshotOwner, item: &SnapshotItem) -> Result<(), AdminRefusal> {
        match (owner, self.trash.get(&item.volume)) {
            // A restore can copy a volume that is in the trash.
            (SnapshotOwner::ForkPoint, Some(trashed)) => self.check_item_of(&trashed.volume, item)?,
            _ => self.check_item(item)?,
        }
        // The contents of a held volume are absent, or a job is still writing them.
        if !owner.is_allowed_on_hold() {
            self.check_not_held(item.volume)?;
        }
        Ok(())
    }

    /// Checks that the volume can start a seal for this snapshot now.
    pub fn check_item(&self, item: &SnapshotItem) -> Result<(), AdminRefusal> {
        self.check_item_of(self.live_volume(item.volume)?, item)
    }

    fn check_item_of(&self, volume: &Volume, item: &SnapshotItem) -> Result<(), AdminRefusal> {
        let name = || volume.name.clone();
        // The volume was rolled back after the request was built, so it has other contents than the caller meant.
        if volume.branch != item.branch {
            return Err(AdminRefusal::Changed { name: name() });
        }
        let full = format!("{}@{}", volume.name, item.name);
        if self.index.snapshots.contains_key(&(item.volume, item.name.clone())) {
            return Err(AdminRefusal::Exists { noun: ObjectKind::Snapshot, name: full });
        }

        let row = &self.branches[&item.branch];
        if row.phase() == Phase::Creating {
            return Err(AdminRefusal::NotReady { name: name() });
        }
        if row.sealing.is_some() {
            return Err(AdminRefusal::SealBusy { name: name() });
        }
        self.check_not_shrinking(item.branch)?;
        self.check_not_frozen(item.branch)?;

        let is_at_limit = self.snapshot_count(item.volume) >= SNAPSHOTS_MAX;
        if is_at_limit || row.generation.0 == u32::MAX {
            return Err(AdminRefusal::TooManySnapshots { name: name(), max: SNAPSHOTS_MAX as u64 });
        }
        Ok(())
    }

    /// Handles a clean detach, which implies that all generations below the head are drained and flushed.
    pub(crate) fn on_clean_close(&mut self, at: u64, branch: BranchId) {
        let row = &self.branches[&branch];
        if row.sealing.is_some() {
            self.note_drained(at, branch);
        } else if row.unsealed < row.generation {
            // An aborted seal or a rollback has left older generations open. No session can write them any more.
            self.branches.get_mut(&branch).expect("looked up above").unsealed = row.generation;
            self.index.unclosed.remove(&branch);
            self.queue_retention_lists(branch);
            self.views_changed(branch);
        }
    }

    /// Records that the generation being sealed is durable on all required drives. Completes the seal, unless
    /// other members of its group are outstanding.
    fn note_drained(&mut self, at: u64, branch: BranchId) {
        let row = self.branches.get_mut(&branch).expect("looked up by the caller");
        let Some(seal) = &mut row.sealing else { return };
        if seal.drained {
            return;
        }
        if seal.group.is_none() {
            self.finish_seal(at, &BTreeSet::from([branch]));
            return;
        }

        seal.drained = true;
        let group = seal.group;
        let members = self.seal_group(branch, group);
        let is_drained = |member: &BranchId| self.branches[member].sealing.is_some_and(|seal| seal.drained);
        if members.iter().all(is_drained) {
            self.finish_seal(at, &members);
        }
    }

    /// Returns the branch and all others in the same snapshot group.
    fn seal_group(&self, branch: BranchId, group: Option<LogIndex>) -> BTreeSet<BranchId> {
        let same =
            |b: &&BranchId| group.is_some() && self.branches[*b].sealing.is_some_and(|s| s.group == group);
        self.index.sealing.iter().filter(same).chain([&branch]).copied().collect()
    }

    /// Marks the snapshots as sealed, and applies the retention rules of the policies that created them.
    pub(crate) fn finish_seal(&mut self, at: u64, branches: &BTreeSet<BranchId>) {
        let mut names = Vec::new();
        let mut scheduled_runs = Vec::new();
        for &branch in branches {
            let view = self.mark_sealed(branch);
            let snapshot = &self.snapshots[&view.key()];
            if let Some(origin) = snapshot.policy {
                scheduled_runs.push((snapshot.volume, origin));
            }
            if !snapshot.is_hidden() {
                names.push(self.snapshot_name(branch, view.generation));
            }
            self.announce(Fact::Sealed(view.key()));
        }

        if !names.is_empty() {
            self.log_event(at, EventKind::SnapshotSealed { names });
        }
        // Older snapshots are pruned in response, so this waits until the whole group is sealed.
        for (volume, origin) in scheduled_runs {
            self.announce(Fact::RunSealed { at, volume, origin });
        }
    }

    /// Completes the seal of one branch, and returns the view of its snapshot.
    fn mark_sealed(&mut self, branch: BranchId) -> ViewId {
        let row = self.branches.get_mut(&branch).expect("the caller looked it up");
        let seal = row.sealing.take().expect("the branch has a seal in progress");
        row.unsealed = row.generation;

        let view = ViewId { branch, generation: seal.generation };
        let snapshot = self.snapshots.get_mut(&view.key()).expect("a seal has a snapshot");
        snapshot.set_state(SnapshotState::Sealed);
        // An attached guest keeps writing in the same epoch, so the epoch cannot prove that the snapshot
        // equals the volume.
        snapshot.sealed_in = if row.guest().is_some() { Epoch::default() } else { row.epoch };

        self.index.sealing.remove(&branch);
        self.queue_retention_lists(branch);
        self.views_changed(branch);
        view
    }

    /// Aborts the seal and its group, unless it has completed. `unsealed` is not advanced, because a session
    /// that never learned of the seal still writes the older generation.
    pub(crate) fn apply_seal_abort(&mut self, at: u64, branch: BranchId, generation: Generation) -> bool {
        let Some(seal) = self.branches.get(&branch).and_then(|row| row.sealing) else { return false };
        // A late command must not abort the next seal of the branch.
        if seal.generation != generation {
            return false;
        }

        let mut names = Vec::new();
        for branch in self.seal_group(branch, seal.group) {
            let row = self.branches.get_mut(&branch).expect("indexed as being sealed");
            let seal = row.sealing.take().expect("indexed as being sealed");
            self.index.sealing.remove(&branch);

            let snapshot = &self.snapshots[&(branch, seal.generation)];
            if !snapshot.is_hidden() {
                names.push(self.snapshot_name(branch, seal.generation));
            }
            // The schedule that asked for the snapshot will try again.
            if let Some(origin) = snapshot.policy {
                self.release_slot(snapshot.volume, origin);
            }
            self.remove_snapshot(branch, seal.generation);
            self.views_changed(branch);
        }
        if !names.is_empty() {
            self.log_event(at, EventKind::SealAborted { names });
        }
        true
    }

    /// Records that the branch's generations changed, so that its session and the planner are notified.
    pub(crate) fn views_changed(&mut self, branch: BranchId) {
        self.record_change(Change::Views(branch));
        self.record_change(Change::Branch(branch));
    }
}

impl Apply for SnapshotCreate {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        // `begin_seal` checks the hold of each volume.
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let SnapshotCreate { ref items, ref labels, protect_until_ms, .. } = *self;
        let purpose = self.purpose();
        if purpose.creator() == Creator::Cluster {
            return Err(invalid(format!(
                "only the cluster itself takes snapshots with the purpose {purpose}"
            )));
        }
        let owner = SnapshotOwner::Client { purpose, marks: self.marks.as_ref() };
        check_labels(labels)?;
        check_protection(at, protect_until_ms)?;
        for item in items {
            check_name(&item.name)?;
            // A recall must not lose a snapshot to a limit that was lowered while the volume was cold.
            if !owner.is_recall() {
                state.check_snapshot_with_features(item.volume, purpose)?;
            }
        }
        state.begin_seal(at, items, labels, protect_until_ms, owner)
    }

    fn request_text(&self, state: &MetaState) -> Option<String> {
        let names = self.items.iter().map(|item| format!("{}@{}", state.branch_name(item.branch), item.name));
        Some(format!("snapshot {}", Vec::from_iter(names).join(", ")))
    }
}

impl Apply for Sealed {
    type Output = MetaResponse;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Handles a session's report that a generation is drained and flushed. The response is the branch's
    /// current views, whether or not the report was accepted.
    fn apply(&self, state: &mut MetaState, at: u64) -> MetaResponse {
        let Sealed { branch, epoch, generation } = *self;
        let Some(row) = state.branches.get(&branch) else {
            return MetaResponse::Refused(MetaRefusal::NoSuchVolume);
        };
        // Only the current session can vouch for the generation, because a successor may rewrite it while reconciling.
        if row.has_session_in(epoch) && row.sealing.is_some_and(|seal| seal.generation == generation) {
            state.note_drained(at, branch);
        }
        state.current_views(branch)
    }
}

impl Apply for SealAbort {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        state.apply_seal_abort(at, self.branch, self.generation)
    }
}

impl Apply for AbortedSealFlushed {
    type Output = MetaResponse;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Handles a session's report about a seal that was aborted. No snapshot results, but the generation is closed now,
    /// and the drives learn that from their next retention lists.
    fn apply(&self, state: &mut MetaState, _: u64) -> MetaResponse {
        let AbortedSealFlushed { branch, epoch, generation } = *self;
        if let Some(row) = state.branches.get_mut(&branch)
            && row.has_session_in(epoch)
            && row.is_left_unsealed(generation)
        {
            row.unsealed = Generation(generation.0 + 1);
            if row.unsealed == row.generation {
                state.index.unclosed.remove(&branch);
            }
            state.queue_retention_lists(branch);
            state.views_changed(branch);
        }
        state.current_views(branch)
    }
}
