//! Lists the points of a guest, and restores one as a job that the leader runs.
//!
//! | Point | In place | As a copy |
//! | --- | --- | --- |
//! | Minute, snapshot | Safety snapshots, rollback | Clones |
//! | Backup of the present disk | Safety snapshots, writing the difference, verification | Restore under free names, verification |
//! | Other backup | Restore under temporary names, verification, swap | The same, with free names |
//! | Trash, replaced state | Undelete or rename, swap | Fork points, clones |
//!
//! A host of Proxmox VE locks its guest before these steps, and writes the configuration after them.
//!
//! `subject.rs` finds the volumes behind a name, `points.rs` computes their points, and `timeline.rs` shows and selects
//! those. `start.rs` checks all privileges and starts the job. `runner.rs` decides when a step is due, and `steps.rs`
//! applies it together with the job's checkpoint. See `docs/design/protection.md#restoring`. `disks.rs` opens a point
//! for the reading of single files.
//!
//! # Invariants
//!
//! - No step deletes anything, and a source in the trash neither expires nor gives way before the job ends.
//! - One command gives all disks their names, and one rolls all of them back.
//! - A volume is replaced only if no guest has opened it, or another disk of its guest, since the start.
//! - A restored backup stays on hold until the switch or the job's failure, and no longer.
//! - A disk that is being overwritten stays on hold until the switch, or until it has its previous contents again.
//! - A volume has at most one pending restore.
//! - Grants and shares pass only to an earlier state of the same disk, as `rights.rs` records it.

pub(super) mod disks;
pub(crate) mod lost_data;
mod overwrite;
mod points;
mod rights;
mod runner;
mod start;
mod steps;
mod subject;
mod swap;
#[cfg(test)]
mod tests;
mod timeline;

pub(crate) use subject::{identity, is_replaced};
pub(crate) use timeline::absent_guests;

use crate::core::branches::verbs::NO_NODE;
use crate::core::calls::call::{Call, Result, invalid};
use crate::core::calls::finish;
use crate::core::calls::scope::Scope;
use crate::core::hooks::{Fact, Hooks};
use crate::core::jobs::JobType;
use crate::core::leader::Notice;
use crate::core::sessions::in_use::Part;
use crate::features::projects;
use crate::features::protection::clones;
use crate::registry::{Context, Feature, Phase, Registry, View};
use crate::state::MetaState;
use crate::stored::{
    DiskIdentity, DiskPredecessors, DiskRoute, GuardedVolume, ReadingSeal, RecoverDisk, RecoverJob,
    RecoverProgress, RecoverStage, RecoverStart, RecoverStep, ReplacedDisk,
};
use errors::{ErrorCode, Failure};
use proto::compat::FeatureLevel;
use proto::{JobId, Time, VolumeId};
use runner::Recoveries;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::roles::Callers;
use schema::roles::privileges::Privilege;
use schema::rows::{Checkpoint, JobRow};
use schema::table::Table;
use schema::{rpc, v1};
use std::collections::BTreeSet;
use steps::Restore;

/// A stored configuration may hold secrets, and settings that reach the host.
const CONFIGURE: Privilege = Privilege {
    callers: Callers::CLUSTER_ADMINS,
    action: "restore the configuration of a guest, which --disks-only leaves out",
};

schema::tables! {
    /// This feature's part of the replicated state. The prefix is part of the tables' stored names.
    pub(crate) struct Tables in "volumes" {
        replaced: Table<VolumeId, ReplacedDisk>,
        identities: Table<VolumeId, DiskIdentity>,
        predecessors: Table<VolumeId, DiskPredecessors>,
    }
}

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    recoveries: Recoveries,
}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        registry.command::<RecoverStart>();
        registry.command::<RecoverStep>();
        registry.command::<ReadingSeal>();
        registry.job::<RecoverJob>();
        registry.hooks(&Reactions);
        registry.read(rpc::ShowTimeline, timeline::show);
        registry.read(rpc::ListHostSettings, host_settings);
        registry.change(rpc::RestoreGuest, start::restore, finish::job).issues_numbers();
    }

    fn maintain(&mut self, cx: &mut Context, phase: Phase) {
        if phase == Phase::Timers {
            self.recoveries.maintain(cx);
        }
    }

    fn next_wake(&self) -> Time {
        self.recoveries.next_wake()
    }

    fn notice(&mut self, _: &mut Context, notice: &Notice) {
        if let Notice::BecameLeader = notice {
            self.recoveries = Recoveries::default();
        }
    }
}

struct Reactions;

impl Hooks for Reactions {
    fn verify(&self, state: &MetaState) -> Result<(), &'static str> {
        let tables = &state.features.restore;
        let mut volumes =
            tables.replaced.keys().chain(tables.identities.keys()).chain(tables.predecessors.keys());
        if volumes.all(|volume| state.any_volume(*volume).is_some()) {
            Ok(())
        } else {
            Err("a restore has left a row for a volume that does not exist")
        }
    }

    fn on(&self, state: &mut MetaState, fact: Fact) {
        match fact {
            Fact::VolumeErased(volume) => {
                state.features.restore.replaced.remove(&volume);
                state.features.restore.identities.remove(&volume);
                state.features.restore.predecessors.remove(&volume);
            }
            Fact::GuestAttached(branch) => rights::note_guest(state, state.branches()[&branch].volume),
            Fact::LevelRaised { from, .. } if from < FeatureLevel::V0_4 => {
                rights::record_earlier_restores(state)
            }
            _ => {}
        }
    }
}

fn host_settings(view: &View, call: &Call, request: v1::ListHostSettingsRequest) -> Result<v1::HostSettings> {
    call.require(CONFIGURE)?;
    let row = view.state.find_job(JobId(request.job))?;
    if !row.work.is::<RecoverJob>() {
        return Err(invalid(format!("job {} is not the restore of a guest", row.id)));
    }
    let Some(task) = row.checkpoint::<RecoverProgress>().prepare else {
        return Ok(v1::HostSettings::default());
    };
    Ok(v1::HostSettings { settings: view.state.find_job(task)?.checkpoint::<Checkpoint>().host_settings })
}

fn pending_restores(state: &MetaState) -> impl Iterator<Item = (JobId, RecoverJob)> {
    state.pending_jobs().filter_map(|row| Some((row.id, row.work.get::<RecoverJob>()?)))
}

/// Returns the numbers of the stored configurations that pending restores need.
pub(crate) fn records_in_use(state: &MetaState) -> BTreeSet<u64> {
    pending_restores(state).filter_map(|(_, work)| work.guest?.record).collect()
}

/// Returns the volumes that pending restores read. The cluster must not erase them from the trash by itself.
pub(crate) fn sources_in_use(state: &MetaState) -> BTreeSet<VolumeId> {
    pending_restores(state).flat_map(|(_, work)| work.disks).filter_map(|disk| disk.volume).collect()
}

/// Returns the row of a task that has not ended.
fn pending(state: &MetaState, task: Option<JobId>) -> Option<&JobRow> {
    state.jobs().get(&task?).filter(|row| !row.has_ended())
}

impl GuardedVolume {
    /// Describes a volume outside the trash as it is now.
    fn of(state: &MetaState, volume: VolumeId) -> GuardedVolume {
        let row = &state.volumes()[&volume];
        let epoch = state.branches()[&row.branch].epoch;
        GuardedVolume { volume, branch: row.branch, epoch, name: row.name.clone(), safety: None }
    }
}

impl RecoverDisk {
    /// Returns whether it is to be a clone of a deleted or replaced volume, whose contents no snapshot has yet.
    fn lacks_fork_point(&self) -> bool {
        self.route() == DiskRoute::Clone && self.view.is_none()
    }
}

impl RecoverJob {
    fn refusal(&self, cause: impl AsRef<str>, fix: impl Into<String>) -> AdminRefusal {
        let message = format!("the restore of {} has failed", self.source);
        Failure::new(ErrorCode::NOT_RECOVERED, message).cause(cause).fix(fix).into()
    }

    /// Returns a refusal whose remedy is to examine the guest again.
    fn outdated(&self, cause: impl AsRef<str>) -> AdminRefusal {
        self.refusal(cause, format!("blockctl timeline {}", self.source))
    }

    fn has_configuration(&self) -> bool {
        self.guest.as_ref().is_some_and(|guest| guest.record.is_some() || guest.backup.is_some())
    }

    fn reads_backups(&self) -> bool {
        self.disks.iter().any(|disk| disk.backup.is_some())
    }

    /// Returns whether a snapshot or a minute has yet to be restored.
    fn has_views(&self) -> bool {
        self.disks.iter().any(|disk| disk.view.is_some())
    }

    /// Returns the first stage that concerns the disks.
    fn first_stage(&self) -> RecoverStage {
        if self.overwrites() {
            RecoverStage::Save
        } else if self.reads_backups() {
            RecoverStage::Restore
        } else if self.disks.iter().any(RecoverDisk::lacks_fork_point) {
            RecoverStage::Fork
        } else if self.has_views() && !self.guarded.is_empty() {
            RecoverStage::Save
        } else {
            RecoverStage::Switch
        }
    }

    /// Returns the volumes that the job changes.
    fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        let own = self.disks.iter().filter(|disk| disk.route() != DiskRoute::Clone);
        own.filter_map(|disk| disk.volume).chain(self.guarded.iter().map(|guarded| guarded.volume))
    }

    /// Checks that the remaining changes of the disks are possible once no seal is in progress.
    fn check(&self, state: &MetaState) -> Result<()> {
        for guarded in &self.guarded {
            // An administrator may have deleted an old volume in order to make room for the new one.
            let is_vacant =
                !state.volumes().contains_key(&guarded.volume) && state.volume_named(&guarded.name).is_none();
            if !(is_vacant && self.reads_backups()) {
                self.check_replaceable(state, guarded)?;
            }
        }
        for disk in &self.disks {
            let Some(volume) = disk.volume else { continue };
            let Some(row) = state.any_volume(volume).filter(|row| row.name == disk.source) else {
                return Err(self.outdated(format!("volume {} was renamed or erased meanwhile", disk.source)));
            };
            let Some(view) = disk.view else { continue };
            let Some(snapshot) = state.snapshots().get(&view.key()) else {
                // The seal of a fork point can time out, which leaves the point itself intact.
                let alternative = if self.copy { ", or its hosts did not respond in time" } else { "" };
                return Err(self.outdated(format!("point {} was deleted meanwhile{alternative}", self.point)));
            };
            if disk.route() == DiskRoute::Stay {
                projects::check_growth(state, volume, snapshot.size)?;
                match clones::check_rollback(state, volume, row.branch, view.key()) {
                    Ok(()) | Err(AdminRefusal::SealBusy { .. }) => {}
                    Err(refusal) => return Err(refusal),
                }
            }
        }
        Ok(())
    }

    /// Checks that no unrelated volume has the name of a disk.
    fn check_names(&self, state: &MetaState) -> Result<()> {
        for disk in self.disks.iter().filter(|disk| disk.occupant.is_none()) {
            if state.volume_named(&disk.name).is_some() {
                return Err(AdminRefusal::Exists { noun: ObjectKind::Volume, name: disk.name.clone() });
            }
            projects::check_new_name(state, &disk.name)?;
        }
        Ok(())
    }

    /// Checks that the volume is still the one that the caller has agreed to replace, and that nothing is using it.
    fn check_replaceable(&self, state: &MetaState, guarded: &GuardedVolume) -> Result<()> {
        let name = &guarded.name;
        // This comes first, because the other refusals have the volume's current name, which may be another project's.
        if state.volume_named(name).is_none_or(|(_, row)| row.branch != guarded.branch) {
            return Err(self.outdated(format!("volume {name} was renamed, rolled back or deleted meanwhile")));
        }
        if let Some(hold) = state.hold(guarded.volume) {
            return Err(
                self.refusal(format!("volume {name} is {}", hold.reason), "restore a copy with --copy")
            );
        }
        let fix = "stop the guest and repeat the restore, or restore a copy with --copy";
        if let Err(in_use) = state.check_unused(guarded.volume, Part::Contents) {
            return Err(self.refusal(in_use.failure().message, fix));
        }
        // Even if that guest has stopped, the caller did not know of its writes.
        let mut guests = state.branches()[&guarded.branch].guests().into_iter().flatten();
        if guests.any(|(node, epoch)| node != NO_NODE && epoch > guarded.epoch) {
            return Err(self.refusal(format!("a guest has opened volume {name} meanwhile"), fix));
        }
        state.check_not_frozen(guarded.branch)
    }
}

impl JobType for RecoverJob {
    fn check_cancel(&self, call: &Call) -> Result<()> {
        // A cancellation can leave the disks restored and the configuration not.
        if self.has_configuration() { call.require(CONFIGURE) } else { Ok(()) }
    }

    fn cancel(&self, state: &mut MetaState, at: u64, job: JobId) -> Result<()> {
        let mut restore = Restore::resume(state, at, job, self.clone());
        if restore.progress.failure.is_none() {
            state.request_cancel(at, job);
            restore.stop(state, self.outdated(format!("job {job} was cancelled")).failure());
        }
        Ok(())
    }

    fn after_restore(&self, state: &mut MetaState, at: u64, job: JobId) {
        Restore::resume(state, at, job, self.clone()).abandon(state);
    }

    fn is_visible(&self, _: &MetaState, _: &JobRow, scope: &Scope) -> bool {
        // An administrator may restore across projects, and the job's texts have all these names.
        let disks = self.disks.iter().map(|disk| &disk.name).filter(|name| !name.is_empty());
        let backups = self.disks.iter().filter_map(|disk| Some(&disk.backup.as_ref()?.volume));
        [&self.name, &self.source].into_iter().chain(disks).chain(backups).all(|name| scope.contains(name))
    }

    fn locks_volume(&self, name: &str) -> bool {
        self.disks.iter().any(|disk| disk.backup.is_some() && disk.source == name)
    }

    fn describe(&self, view: &View, row: &JobRow, _: Option<&Scope>, job: &mut v1::Job) {
        if row.has_ended() {
            return;
        }
        let state = view.state;
        let progress: RecoverProgress = row.checkpoint();
        let stage = progress.stage();
        job.message = match stage {
            RecoverStage::Prepare => "checking and locking the guest in Proxmox VE",
            RecoverStage::Restore => "reading the backup",
            RecoverStage::Verify => "verifying the copies",
            RecoverStage::Save | RecoverStage::RollBack | RecoverStage::Overwrite => {
                "taking a safety snapshot"
            }
            RecoverStage::Undo => "returning the disks to their previous state",
            RecoverStage::Fork | RecoverStage::Switch | RecoverStage::Ready => "putting the disks in place",
            RecoverStage::Finish => "updating the guest in Proxmox VE",
            RecoverStage::Abort | RecoverStage::Fail => "unlocking the guest in Proxmox VE",
        }
        .into();
        view.features.restore.recoveries.add_progress(row.id, job);
        let tasks = self.disks.iter().map(|disk| disk.task).chain([progress.task]);
        for task in tasks.filter_map(|task| pending(state, task)).map(JobRow::view) {
            job.done += task.done;
            job.total += task.total;
            if job.problem.is_empty() {
                job.problem = task.problem;
            }
        }
        if view.core.rollback.is_holding() {
            job.problem = "waiting for the drives to confirm that the metadata is current".into();
        }
        // Reading a backup can take hours, so an obstacle to the swap is shown as soon as it exists.
        if matches!(stage, RecoverStage::Restore | RecoverStage::Verify)
            && let Err(obstacle) = self.check(state)
        {
            job.problem = format!("the disks cannot be replaced: {}", obstacle.failure().cause);
        }
    }
}
