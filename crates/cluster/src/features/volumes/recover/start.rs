//! Starts a recovery. Its steps have no caller, so all privileges are checked here.

use super::points::{self, Source};
use super::{pending_recovery, swap};
use crate::core::calls::call::{Call, Reply, Result, non_empty};
use crate::core::calls::scope::changes_readers;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::sessions::in_use::Part;
use crate::features::backups::context::BackupContext;
use crate::features::backups::jobs::plan_restore;
use crate::features::projects;
use crate::features::volumes::Leader;
use crate::features::volumes::clone::plan_like;
use crate::registry::{Context, View};
use crate::state::MetaState;
use crate::stored::{
    JobStarted, RecoverJob, RecoverProgress, RecoverStage, RecoverStart, ReplacedVolume, RestoredVolume,
    ViewId, VolumeCreate,
};
use proto::compat::FeatureLevel;
use proto::{Geometry, JobId, SnapshotId};
use schema::Any;
use schema::catalog::Config;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::roles::privileges::COPY_OUT;
use schema::rows::JobRow;
use schema::v1::{self, JobKind};

pub(super) fn recover(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::RecoverVolumeRequest,
) -> Result<Reply<v1::Job>> {
    let state = cx.state;
    let source = request.name;
    let new_name = non_empty(request.new_name);
    let name = new_name.clone().unwrap_or_else(|| source.clone());
    if changes_readers(&source, &name) {
        call.require(COPY_OUT)?;
    }
    check_alone(state, &name)?;

    let mut replaced = None;
    if let Some((volume, row)) = state.volume_named(&name) {
        if new_name.is_some() {
            return Err(AdminRefusal::Exists { noun: ObjectKind::Volume, name });
        }
        if let Some(until) = cx.core.wait_for_guests(state, call, &[volume], Part::Contents) {
            return Ok(Reply::Wait(until));
        }
        replaced =
            Some(ReplacedVolume { volume, branch: row.branch, epoch: state.branches()[&row.branch].epoch });
    }

    let backups = BackupContext::new(cx.core, state, Some(call));
    let (mut listed, sources) = points::collect(&backups, &source)?;
    let index = listed.select(&request.from, request.repository.as_deref())?;
    let point = listed.points.swap_remove(index);
    let mut work = RecoverJob { name, source, point, replaced, ..RecoverJob::default() };
    match sources[index] {
        Source::Snapshot(key) => {
            work.snapshot = Some(key.into());
            work.safety_id = SnapshotId(call.implicit_snapshot_id());
            let create = new_name.map(|name| plan_clone(cx, call, name, key.into())).transpose()?;
            Ok(Reply::propose(RecoverStart { work, create, restore: None }))
        }
        Source::Backup(found) => {
            // If another job takes this ID first, the plan conflicts and is made again.
            let job = JobId(state.header().last_job + 1);
            work.backup = Some(found.backup.clone());
            if replaced.is_some() {
                work.temporary_name = Some(swap::temporary_name(&work, job)?);
            }
            let restore = v1::StartRestoreRequest {
                repository: Some(found.repository.into()),
                backup: found.backup.id.clone(),
                name: work.working_name().into(),
                ..Default::default()
            };
            let restore = Some(plan_restore(&backups, restore, Some(job))?.into_change()?);
            Ok(Reply::Plan(RecoverStart { work, create: None, restore }.into()))
        }
    }
}

fn check_alone(state: &MetaState, name: &str) -> Result<()> {
    let Some(job) = pending_recovery(state, name) else { return Ok(()) };
    Err(AdminRefusal::JobInProgress {
        name: name.into(),
        job: job.to_string(),
        kind: JobKind::Recover.to_string(),
    })
}

/// Returns the command that clones a snapshot with the settings of its volume.
fn plan_clone(cx: &Context, call: &Call, name: String, parent: ViewId) -> Result<VolumeCreate> {
    let state = cx.state;
    projects::check_new_name(state, &name)?;
    let snapshot = &state.snapshots()[&parent.key()];
    let config = Config { key: call.inputs.new_key.clone(), ..Config::default() };
    let resolved = projects::resolve_new(state, &name, &config, None, Some(snapshot.volume))?;
    let geometry = Geometry { size: snapshot.size, ..state.branches()[&parent.branch].geometry };
    let destination = state.new_destination(&name, &resolved.placement, &resolved.entry.local);
    let plan = plan_like(cx, parent.branch, resolved.class, geometry, None, &destination)?;
    Ok(VolumeCreate { parent: Some(parent), ..resolved.into_command(name, geometry, plan) })
}

impl Apply for RecoverStart {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        // `check_replaceable` refuses a held volume, and names the alternative.
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let work = &self.work;
        check_alone(state, &work.name)?;
        let mut progress = RecoverProgress::default();
        if let Some(restore) = &self.restore {
            swap::check(state, work)?;
            restore.check(state, at)?;
            progress.set_stage(RecoverStage::Restore);
        } else if let Some(create) = &self.create {
            create.apply(state, at)?;
            let (volume, row) = state.volume_named(&create.name).expect("it has just been created");
            progress.restored = Some(RestoredVolume { volume, branch: row.branch });
            progress.set_stage(RecoverStage::Verify);
        } else {
            work.check_rollback(state)?;
            progress.set_stage(RecoverStage::Save);
        }

        let job = state.add_job(at, JobRow::new(JobKind::Recover, format!("volume {}", work.name), work));
        if let Some(restore) = &self.restore {
            let accepted = restore.write(state, at).accepted.unwrap_or_default();
            progress.restore = accepted.jobs.first().copied().map(JobId);
        }
        state.change_job(at, job, |row| row.checkpoint = Some(Any::of(&progress)));
        Ok(AdminResponse::of(&JobStarted { job }))
    }

    fn level(&self) -> FeatureLevel {
        self.create.as_ref().map_or(FeatureLevel::FIRST, Apply::level)
    }

    fn check_proposal(&self, view: &View) -> Result<()> {
        self.restore.iter().try_for_each(|restore| restore.check_proposal(view))
    }

    fn is_replanned_after(&self, refusal: &AdminRefusal) -> bool {
        self.restore.as_ref().is_some_and(|restore| restore.is_replanned_after(refusal))
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        Some(format!("recovery of volume {} from {}", self.work.name, self.work.point.describe()))
    }
}
