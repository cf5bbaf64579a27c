//! Applies the steps of a restore, and ends its job.

use super::subject::{is_replaced, proxmox_labels};
use super::{pending, swap};
use crate::core::branches::seal::commands::SnapshotOwner;
use crate::core::calls::call::{Result, invalid};
use crate::core::commands::op::{Apply, HoldRule};
use crate::core::placement::new_chunks::Plan;
use crate::features::protection::backups::recovery::{cancel_task, queue_task, release_restored};
use crate::features::protection::clones::commands::hidden_name;
use crate::features::protection::clones::safety_name;
use crate::features::shares;
use crate::state::MetaState;
use crate::stored::{
    DiskRoute, GuardedVolume, RecoverDisk, RecoverJob, RecoverProgress, RecoverStage, RecoverStep, Rewind,
    RewindItem, SnapshotItem, ViewId, VolumeCreate,
};
use errors::{ErrorCode, Failure};
use protection_rules::backups::state::Task;
use proto::compat::FeatureLevel;
use proto::text::{abbreviate, text_if};
use proto::{JobId, SnapshotId, VolumeId};
use schema::Any;
use schema::guests::key_of;
use schema::refusal::AdminRefusal;
use schema::rows::task_work::Work;
use schema::rows::{GuestPrepared, GuestStep, GuestWork, JobRow, NewEvent, RestoreResult, RestoreWork};
use schema::selector::PVE_DISK;
use schema::v1::{self, EventKind, JobKind, JobState, SnapshotPurpose};
use std::collections::BTreeMap;

const MAY_BE_LOCKED: &str = "the guest may still be locked, which `qm unlock` or `pct unlock` ends";

impl Apply for RecoverStep {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        // Each step checks the hold itself, because a hold must end the job instead of blocking it for ever.
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let row = pending(state, Some(self.job)).filter(|row| row.version == self.version);
        let Some(work) = row.and_then(|row| row.work.get::<RecoverJob>()) else { return false };
        let mut restore = Restore::resume(state, at, self.job, work);
        let outcome = match &self.failure {
            Some(failure) => Err(Failure::from(failure.clone()).into()),
            None => restore.step(state, self),
        };
        restore.conclude(state, outcome);
        true
    }

    fn level(&self) -> FeatureLevel {
        self.clones.iter().map(Apply::level).max().unwrap_or(FeatureLevel::FIRST)
    }
}

/// A restore during one command, whose date is `at`.
pub(super) struct Restore {
    pub job: JobId,
    pub at: u64,
    pub work: RecoverJob,
    pub progress: RecoverProgress,
}

impl Restore {
    pub fn resume(state: &MetaState, at: u64, job: JobId, work: RecoverJob) -> Restore {
        Restore { job, at, work, progress: state.jobs()[&job].checkpoint() }
    }

    /// Adds the job. If it begins with the switch, a refusal of that is the caller's, also in a dry run.
    pub fn begin(mut self, state: &mut MetaState, clones: &[VolumeCreate]) -> Result<()> {
        let is_immediate = self.work.guest.is_none() && self.work.first_stage() == RecoverStage::Switch;
        if is_immediate {
            self.switch(state, clones)?;
        }
        let target = format!("guest {}", self.work.name);
        let job = state.add_job(self.at, JobRow::new(JobKind::Recover, target, &self.work));
        assert_eq!(job, self.job, "the switch starts no job");
        let mut outcome = Ok(());
        if self.work.guest.is_some() {
            self.ask_host(state, GuestStep::Prepare, RecoverStage::Prepare);
            self.progress.prepare = self.progress.task;
        } else if !is_immediate {
            outcome = self.begin_disks(state);
        }
        self.conclude(state, outcome);
        Ok(())
    }

    fn step(&mut self, state: &mut MetaState, step: &RecoverStep) -> Result<()> {
        match self.progress.stage() {
            RecoverStage::Prepare => self.take_preparation(state)?,
            RecoverStage::Restore => self.take_volumes(state)?,
            RecoverStage::Verify => {
                self.progress.verified += 1;
                if self.progress.verified as usize == self.work.disks.len() {
                    self.progress.set_stage(RecoverStage::Switch);
                }
            }
            RecoverStage::Fork => self.fork(state)?,
            RecoverStage::Save => self.save(state)?,
            RecoverStage::Switch => self.switch(state, &step.clones)?,
            RecoverStage::RollBack => self.roll_back(state, &step.plans)?,
            RecoverStage::Overwrite => self.begin_overwrite(state, &step.plans)?,
            RecoverStage::Undo => self.undo(state, &step.plans)?,
            RecoverStage::Ready if self.work.guest.is_some() => {
                self.ask_host(state, GuestStep::Finish, RecoverStage::Finish);
            }
            RecoverStage::Ready => self.succeed(state),
            RecoverStage::Finish => {
                let finished: GuestPrepared = self.result_of(state, self.progress.task)?;
                self.add_notes(finished.notes);
                self.succeed(state);
            }
            RecoverStage::Abort => self.ask_host(state, GuestStep::Abort, RecoverStage::Fail),
            RecoverStage::Fail => {
                let is_locked = self.result_of::<GuestPrepared>(state, self.progress.task).is_err();
                let failure = Failure::from(self.progress.failure.clone().unwrap_or_default());
                self.fail(state, failure.cause(text_if(is_locked, MAY_BE_LOCKED)), JobState::Failed);
            }
        }
        Ok(())
    }

    fn conclude(&mut self, state: &mut MetaState, outcome: Result<()>) {
        match outcome {
            Ok(()) if pending(state, Some(self.job)).is_none() => {}
            // After these refusals, another command has come between the proposal and this one. The leader proposes
            // the step again, and the new version keeps a late duplicate of this command from succeeding.
            Ok(()) | Err(AdminRefusal::SealBusy { .. } | AdminRefusal::PlacementOutdated) => {
                self.store(state)
            }
            // An undo is repeated until it succeeds, because the disks are useless without it.
            Err(_) if self.progress.stage() == RecoverStage::Undo => self.store(state),
            Err(refusal) => self.stop(state, refusal.failure()),
        }
    }

    fn store(&self, state: &mut MetaState) {
        state.change_job(self.at, self.job, |row| {
            row.work = Any::of(&self.work);
            row.checkpoint = Some(Any::of(&self.progress));
        });
    }

    pub fn add_notes(&mut self, notes: impl IntoIterator<Item = String>) {
        for note in notes {
            if !self.progress.notes.contains(&note) {
                self.progress.notes.push(note);
            }
        }
    }

    /// Returns the result of a task that is done, or else its failure.
    fn result_of<R: prost::Name + Default>(&self, state: &MetaState, task: Option<JobId>) -> Result<R> {
        let task = task.unwrap_or_default();
        // A cancelled task may still have the failure of an earlier attempt.
        let row_if = |end: JobState| state.jobs().get(&task).filter(|row| row.state() == end);
        if let Some(failure) = row_if(JobState::Failed).and_then(|row| row.failure.clone()) {
            return Err(Failure::from(failure).into());
        }
        let result = row_if(JobState::Done).and_then(|row| row.result.as_ref()?.get::<R>());
        result.ok_or_else(|| self.work.outdated(format!("job {task} has not completed its part")))
    }

    fn ask_host(&mut self, state: &mut MetaState, step: GuestStep, stage: RecoverStage) {
        let model = self.work.guest.clone().unwrap_or_default();
        let work = GuestWork { step: step.into(), restore: self.job.0, ..model };
        self.progress.task = Some(queue_task(state, self.at, Work::Guest(work)));
        self.progress.set_stage(stage);
    }

    fn take_preparation(&mut self, state: &mut MetaState) -> Result<()> {
        if let Some((task, claims)) =
            pending(state, self.progress.task).map(|row| (row.id, row.attempts.claims))
        {
            // The leader has given up waiting, but a host may have come first.
            if claims > 0 {
                return Ok(());
            }
            if self.work.has_configuration() {
                let message =
                    format!("no host of Proxmox VE has taken on the restore of {}", self.work.source);
                let fix =
                    "start blockd-backup on the guest's host, or restore only the disks with --disks-only";
                return Err(Failure::new(ErrorCode::CONFIGURATION_NOT_RESTORED, message).fix(fix).into());
            }
            cancel_task(state, self.at, task);
            self.work.guest = None;
            return self.begin_disks(state);
        }

        let mut prepared: GuestPrepared = self.result_of(state, self.progress.task)?;
        self.add_notes(prepared.notes.clone());
        if self.work.has_configuration() {
            let disks = self.work.disks.iter_mut().filter(|disk| !disk.slot.is_empty());
            for (disk, named) in disks.zip(&mut prepared.disks) {
                // The caller has agreed to replace this volume, and no other.
                if disk.occupant.is_some() {
                    named.volume.clone_from(&disk.name);
                }
                disk.name.clone_from(&named.volume);
                disk.labels = proxmox_labels(&prepared.owner, prepared.vmid);
                disk.labels.insert(PVE_DISK.into(), disk.slot.clone());
                disk.keeps_labels = false;
                if self.work.copy || self.work.guarded.is_empty() {
                    self.work.name = key_of(&disk.name, &disk.labels).name;
                }
            }
        }
        // The later steps must go to the host that has the lock.
        if let Some(guest) = &mut self.work.guest {
            guest.vmid = Some(prepared.vmid);
            guest.owner = Some(prepared.owner.clone());
            guest.prepared = Some(prepared);
        }
        self.begin_disks(state)
    }

    fn begin_disks(&mut self, state: &mut MetaState) -> Result<()> {
        self.work.check_names(state)?;
        match self.work.first_stage() {
            RecoverStage::Restore => self.read_backups(state)?,
            stage => self.progress.set_stage(stage),
        }
        Ok(())
    }

    /// Queues a task for each disk that comes from a backup.
    pub fn read_backups(&mut self, state: &mut MetaState) -> Result<()> {
        for (index, disk) in self.work.disks.iter_mut().enumerate() {
            let Some(model) = disk.restore.take() else { continue };
            let in_place = disk.saved().map(|(volume, _)| volume.0);
            if in_place.is_none() {
                disk.source = swap::side_name(&disk.name, index, "restored", self.job)?;
            }
            let work =
                RestoreWork { volume: disk.source.clone(), recovery: Some(self.job), in_place, ..model };
            disk.task = Some(queue_task(state, self.at, Work::Restore(work)));
        }
        self.progress.set_stage(RecoverStage::Restore);
        Ok(())
    }

    /// Continues with the volumes of the tasks that have ended. The job table may forget those tasks afterwards.
    fn take_volumes(&mut self, state: &MetaState) -> Result<()> {
        for index in 0..self.work.disks.len() {
            let task = self.work.disks[index].task;
            if task.is_none() || pending(state, task).is_some() {
                continue;
            }
            let result: RestoreResult = self.result_of(state, task)?;
            let disk = &mut self.work.disks[index];
            disk.task = None;
            disk.volume = Some(VolumeId(result.volume_id));
            let name = &disk.name;
            let notes = &mut self.progress.notes;
            if !result.omitted_properties.is_empty() {
                let omitted = result.omitted_properties.join(" ");
                notes.push(format!("Disk {name} lacks the properties that this cluster refuses: {omitted}"));
            }
            if let Some(lost) = &result.lost {
                notes.push(format!(
                    "Disk {name} has lost {lost}. Reads of those bytes, and thus backups, fail until they are overwritten"
                ));
            }
            if !result.unmatched_volumes.is_empty() {
                // Those volumes may be in other projects.
                notes.push(format!(
                    "Some volumes that were captured with {name} have no backup of that instant"
                ));
            }
        }
        if self.work.disks.iter().all(|disk| disk.task.is_none()) {
            self.progress.set_stage(RecoverStage::Verify);
        }
        Ok(())
    }

    /// Takes the hidden snapshots that the clones consume. If the job fails, the leader drops them as unused.
    fn fork(&mut self, state: &mut MetaState) -> Result<()> {
        self.work.check(state)?;
        let mut disks = self.work.disks.clone();
        let mut items = Vec::new();
        for disk in disks.iter_mut().filter(|disk| disk.lacks_fork_point()) {
            let kept = disk.volume.filter(|id| state.trash().contains_key(id) || is_replaced(state, *id));
            let Some((volume, branch)) = kept.and_then(|id| Some((id, state.any_volume(id)?.branch))) else {
                return Err(self
                    .work
                    .outdated(format!("volume {} has left the trash meanwhile", disk.source)));
            };
            let id = SnapshotId(self.work.safety_id.0 ^ u128::from(volume.0));
            disk.view = Some(ViewId { branch, generation: state.branches()[&branch].generation });
            items.push(SnapshotItem { volume, branch, name: hidden_name(id.0), id });
        }
        state.begin_seal(self.at, &items, &BTreeMap::new(), 0, SnapshotOwner::ForkPoint)?;
        self.work.disks = disks;
        self.progress.set_stage(RecoverStage::Switch);
        Ok(())
    }

    /// Takes one group of safety snapshots, so that they are a point themselves.
    fn save(&mut self, state: &mut MetaState) -> Result<()> {
        self.work.check(state)?;
        let id = self.work.safety_id.0;
        // The volumes that the switch has brought back have another state than those that it has replaced.
        let is_second = self.work.guarded.iter().any(|guarded| guarded.safety.is_some());
        let name = safety_name(id) + &text_if(is_second, "-2");
        let mut saved = self.work.guarded.clone();
        let mut items = Vec::new();
        for guarded in saved.iter_mut().filter(|guarded| guarded.safety.is_none()) {
            let GuardedVolume { volume, branch, .. } = *guarded;
            state.check_snapshot_with_features(volume, SnapshotPurpose::Safety)?;
            guarded.safety = Some(state.branches()[&branch].generation);
            items.push(SnapshotItem {
                volume,
                branch,
                name: name.clone(),
                id: SnapshotId(id ^ u128::from(volume.0)),
            });
        }
        state.begin_seal(self.at, &items, &BTreeMap::new(), 0, SnapshotOwner::Rollback)?;
        self.work.guarded = saved;
        let have_names = self.work.disks.iter().all(|disk| disk.route() == DiskRoute::Stay);
        self.progress.set_stage(match have_names {
            _ if self.work.overwrites() => RecoverStage::Overwrite,
            true => RecoverStage::RollBack,
            false => RecoverStage::Switch,
        });
        Ok(())
    }

    /// Like [`RecoverJob::check`], and also fails if a safety snapshot has been given up.
    pub fn check_saved(&self, state: &MetaState) -> Result<()> {
        self.work.check(state)?;
        for guarded in &self.work.guarded {
            if guarded.safety.is_some_and(|safety| !state.snapshots().contains_key(&(guarded.branch, safety)))
            {
                return Err(AdminRefusal::SealAborted { names: vec![guarded.name.clone()] });
            }
        }
        Ok(())
    }

    fn roll_back(&mut self, state: &mut MetaState, plans: &[Plan]) -> Result<()> {
        self.check_saved(state)?;
        let mut plans = plans.iter().cloned();
        let views = self.work.disks.iter().filter_map(|disk| disk.volume.zip(disk.view));
        let items = views.map(|(volume, point)| {
            let guarded = self.work.guarded.iter().find(|guarded| guarded.volume == volume)?;
            Some(RewindItem {
                volume,
                safety: (guarded.branch, guarded.safety?).into(),
                point,
                plan: plans.next()?,
            })
        });
        let items =
            items.collect::<Option<Vec<_>>>().ok_or_else(|| invalid("the step does not fit its job"))?;
        Rewind { items }.apply(state, self.at)?;
        for disk in &mut self.work.disks {
            disk.view = None;
        }
        self.progress.previous = Some(format!("@{}", safety_name(self.work.safety_id.0)));
        self.progress.is_switched = true;
        self.progress.set_stage(RecoverStage::Ready);
        Ok(())
    }

    fn succeed(&self, state: &mut MetaState) {
        let RecoverJob { name, source, point, copy, disks, .. } = &self.work;
        let RecoverProgress { previous, mut notes, .. } = self.progress.clone();
        notes.extend(disks.iter().filter_map(|disk| shares::mount_warning(state, disk.volume?)));
        let mut message = if *copy {
            format!("Restored {point} of {source} as {name}")
        } else {
            format!("Restored {name} to {point}")
        };
        message
            .extend(previous.iter().map(|previous| format!(". Its previous state is the point {previous}")));
        state.log_event(self.at, NewEvent::info(EventKind::VolumeRecoveryEnded, &message).about(source));
        message.extend(notes.iter().map(|note| format!(". {note}")));
        let disks = disks.iter().map(|disk| v1::GuestDisk {
            volume: disk.name.clone(),
            slot: disk.slot.clone(),
            size_bytes: disk.size,
        });
        let result = v1::GuestRestored {
            guest: name.clone(),
            point: point.clone(),
            disks: disks.collect(),
            previous,
            notes,
        };
        state.change_job(self.at, self.job, |row| {
            row.message = message;
            row.result = Some(Any::of(&result));
            row.set_state(JobState::Done);
        });
    }

    /// Forgets the unused keys, and releases the new volumes that were read from backups. Returns their names.
    fn release(&mut self, state: &mut MetaState) -> Vec<String> {
        for disk in &mut self.work.disks {
            disk.key = None;
        }
        let mut names = Vec::new();
        for disk in self.work.disks.iter().filter(|disk| disk.backup.is_some() && disk.overwrite.is_none()) {
            // A task may be done although the step that takes its volume over has not been applied.
            let delivered = self.result_of::<RestoreResult>(state, disk.task).ok();
            if let Some(volume) = disk.volume.or(delivered.map(|result| VolumeId(result.volume_id))) {
                release_restored(state, self.at, volume);
                names.extend(state.volumes().contains_key(&volume).then(|| disk.source.clone()));
            }
        }
        names
    }

    /// Gives the restore up. It keeps all contents, and adds to `failure` where they are.
    pub fn stop(&mut self, state: &mut MetaState, mut failure: Failure) {
        let delivered = self.release(state);
        // A cancelled task never succeeds, and its daemon erases its volume. The job need not wait for that.
        for task in self.work.disks.iter().filter_map(|disk| disk.task).chain(self.progress.task) {
            cancel_task(state, self.at, task);
        }
        if self.progress.is_switched {
            let names = abbreviate(&Vec::from_iter(self.work.disks.iter().map(|disk| disk.name.clone())));
            let condition = if self.work.has_views() { "in place, but not rolled back" } else { "restored" };
            failure = failure.cause(format!("the disks are {condition}: {names}"));
            if let Some(previous) = &self.progress.previous {
                failure = failure.cause(format!("the previous state is the point {previous}"));
            }
        } else {
            let is_undoable = self.work.to_undo(state).len()
                == self.work.disks.iter().filter_map(RecoverDisk::saved).count();
            if (self.work.overwrites() || !self.work.guarded.is_empty()) && is_undoable {
                failure = failure.cause(format!("the job has not changed {}", self.work.name));
            }
            if !delivered.is_empty() {
                failure = failure.cause(format!("the restored contents are in {}", abbreviate(&delivered)));
            }
        }

        if self.work.to_undo(state).is_empty() {
            self.end_after_failure(state, failure);
        } else {
            self.begin_undo(state, failure);
            self.store(state);
        }
    }

    /// Fails the job, or first has its guest unlocked.
    pub fn end_after_failure(&mut self, state: &mut MetaState, failure: Failure) {
        let failure = self.name_mixed_disks(state, failure);
        let prepare = self.progress.prepare.and_then(|task| state.jobs().get(&task));
        let is_unclaimed =
            prepare.is_some_and(|row| row.state() == JobState::Cancelled && row.attempts.claims == 0);
        if self.work.guest.is_none() || is_unclaimed {
            self.fail(state, failure, JobState::Failed);
        } else {
            self.progress.failure = Some(failure.into());
            self.progress.set_stage(RecoverStage::Abort);
            self.store(state);
        }
    }

    /// Ends a job that restored metadata has brought back. It may have ended long ago, and a guest may be using its
    /// result. Its pending tasks look after themselves.
    pub fn abandon(mut self, state: &mut MetaState) {
        self.release(state);
        let failure = Task::revival().cause(text_if(self.work.guest.is_some(), MAY_BE_LOCKED));
        self.fail(state, self.name_mixed_disks(state, failure), JobState::Aborted);
    }

    fn fail(&self, state: &mut MetaState, failure: Failure, end: JobState) {
        let text =
            format!("Job {} (restore {}) has ended: {}", self.job, self.work.source, failure.summary());
        state.log_event(
            self.at,
            NewEvent::warning(EventKind::VolumeRecoveryEnded, &text).about(&self.work.source),
        );
        self.store(state);
        state.change_job(self.at, self.job, |row| {
            row.failure = Some(failure.into());
            row.set_state(if row.cancel_requested { JobState::Cancelled } else { end });
        });
    }
}
