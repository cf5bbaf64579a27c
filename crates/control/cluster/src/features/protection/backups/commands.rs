//! Applies [`BackupChange`], the command with which the leader and the backup daemons change rows, holds and tasks.

use super::{backups, schedules, tasks};
use crate::core::calls::call::Result;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::schedules::action::WHOLE_CLUSTER;
use crate::core::sessions::in_use::Part;
use crate::features::volumes::set_hold;
use crate::features::{access, shares};
use crate::registry::View;
use crate::state::MetaState;
use crate::stored::{BackupChange, Hold};
use errors::{ErrorCode, Failure};
use prost::Message;
use protection_rules::backups::state::{BackupTables, SharedRow, Task};
use protection_rules::tiers::RuleMeaning;
use proto::compat::FeatureLevel;
use proto::{JobId, VolumeId};
use schema::Any;
use schema::refusal::{AdminRefusal, ObjectKind, RecordRefusal};
use schema::rows::task_work::Work;
use schema::rows::{
    BackupPolicy, BackupResult, Catalog, CatalogEntry, Checkpoint, ColdState, ColdVolume, ErasedVolume,
    NewEvent, PolicyStatus, ReadCache, RepositoryConfig, RepositorySecret, RepositoryStatus, RestoreResult,
    Rule, StartBackups, TaskWork, Verification, VolumeStatus,
};
use schema::v1::{self, HoldKind, JobState};
use std::collections::BTreeMap;

const NAME_MAX: usize = 512;
/// The limit on the bytes of one row or task.
pub(super) const ROW_MAX: usize = 256 << 10;
/// The limit on the bytes that one command writes, which keeps a Raft entry small.
const CHANGE_MAX: usize = 1 << 20;

pub(super) fn malformed(problem: &str) -> AdminRefusal {
    RecordRefusal::Invalid { problem: problem.into() }.into()
}

/// Returns the lowest feature level that knows all fields of a row or of a part of a task.
fn level_of(value: &Any) -> FeatureLevel {
    let is_new_work = match value.get::<TaskWork>().and_then(|task| task.work) {
        Some(Work::Backup(work)) => work.extra_run_of.is_some(),
        Some(Work::Restore(work)) => work.in_place.is_some() || work.skips_damaged.is_some(),
        Some(Work::Guest(work)) => work.is_standby.is_some(),
        Some(Work::Promote(work)) => work.guests.is_some(),
        Some(Work::Verify(work)) => work.is_scrub.is_some(),
        Some(Work::Delete(work)) => work.is_expiry.is_some(),
        _ => false,
    };
    let proposed = value.get::<RepositorySecret>().and_then(|secret| Some(secret.proposed?.config));
    let config = value.get::<RepositoryConfig>().or(proposed).unwrap_or_default();
    let checkpoint = value.get::<Checkpoint>().unwrap_or_default();
    if is_new_work
        || config.verify_period_ms.is_some()
        || config.keep_deleted_ms.is_some()
        || checkpoint.restored.is_some_and(|restored| restored.lost.is_some())
        || value.is::<ErasedVolume>()
        || value.get::<schema::rows::Standby>().is_some_and(|standby| standby.is_detached.is_some())
        || value.get::<PolicyStatus>().is_some_and(|run| run.is_extra.is_some())
        || value.get::<RepositoryStatus>().is_some_and(|status| status.scrub.is_some())
        || value.get::<RestoreResult>().is_some_and(|result| result.lost.is_some())
        || value.get::<Verification>().is_some_and(|result| result.repaired.is_some())
    {
        return FeatureLevel::V0_4;
    }

    let mut entries = Vec::from_iter(value.get::<VolumeStatus>().and_then(|status| status.last));
    entries.extend(value.get::<Catalog>().unwrap_or_default().backups);
    entries.extend(checkpoint.complete_backups);
    entries.extend(value.get::<BackupResult>().unwrap_or_default().backups);
    entries.iter().map(CatalogEntry::level).max().unwrap_or(FeatureLevel::FIRST)
}

impl Apply for BackupChange {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        self.check(state, at)?;
        Ok(AdminResponse::of(&self.write(state, at)))
    }

    fn level(&self) -> FeatureLevel {
        if self.commit.holds.iter().any(|hold| hold.kind() == HoldKind::Promoted) {
            return FeatureLevel::V0_4;
        }
        let rows = self.commit.put.iter().filter_map(|row| row.value.as_ref());
        let tasks = self.commit.task.iter().chain(&self.start);
        let parts = tasks.flat_map(|task| task.checkpoint.iter().chain(&task.result).chain([&task.work]));
        rows.chain(parts).map(level_of).max().unwrap_or(FeatureLevel::FIRST)
    }

    fn check_proposal(&self, view: &View) -> Result<()> {
        for hold in self.commit.holds.iter().filter(|hold| !hold.reason.is_empty()) {
            check_may_hold(view.state, VolumeId(hold.volume), hold.kind())?;
        }
        self.validate()
    }

    fn is_retried_after(&self, refusal: &AdminRefusal) -> bool {
        self.is_plan && matches!(refusal, AdminRefusal::Record(RecordRefusal::Conflict { .. }))
    }

    fn audit_text(&self) -> (String, String) {
        let job = self.commit.task.as_ref().map(|task| task.id.to_string());
        let text = self.commit.event.as_ref().map(|event| event.text.clone());
        (job.unwrap_or_default(), text.unwrap_or_default())
    }

    fn on_behalf_of(&self, state: &MetaState) -> Option<String> {
        let job = state.jobs().get(&self.commit.task.as_ref()?.id)?;
        let volume = match job.work.get::<TaskWork>()?.work? {
            Work::Backup(work) => work.volumes.into_iter().next()?,
            Work::Restore(work) => work.volume,
            _ => return None,
        };
        proto::names::project_of(&volume).map(String::from)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }
}

impl BackupChange {
    /// Checks the form of the change, and the settings that an administrator has chosen. Only the leader checks the
    /// settings, so that a later release can change their ranges.
    pub(super) fn validate(&self) -> Result<()> {
        let refusal = |code: ErrorCode, noun: &str, cause: String| {
            Failure::new(code, format!("The settings of the {noun} are not valid"))
                .cause(cause)
                .fix("correct them, and repeat the request")
        };
        let written = self.check_form()?;
        for (name, _) in written.named::<BackupPolicy>() {
            if !self.put_schedules.iter().any(|row| row.name == name && row.action.is::<StartBackups>()) {
                return Err(malformed(
                    "the row of a plan's backups can be written only together with its schedule",
                ));
            }
        }
        for Rule { spec, .. } in written.values::<Rule>() {
            let result = spec.validate().map_err(String::from).and_then(|()| spec.check_pattern());
            result.map_err(|cause| refusal(ErrorCode::INVALID_TIER_OR_RULE, "lifecycle rule", cause))?;
        }
        for ReadCache { config, .. } in written.values::<ReadCache>() {
            config
                .validate()
                .map_err(|cause| refusal(ErrorCode::INVALID_CACHE_SETTINGS, "read cache", cause))?;
        }
        Ok(())
    }

    /// Fails unless the whole change can be written now.
    pub(crate) fn check(&self, state: &MetaState, at: u64) -> Result<()> {
        self.check_form()?;
        check_versions(state, &self.commit)?;
        self.check_schedules(state, at)?;
        let last_job = state.header().last_job;
        if !self.start.is_empty() && last_job != self.last_job {
            return Err(RecordRefusal::Conflict { key: format!("job {}", JobId(last_job)) }.into());
        }
        self.changed_holds(state).into_keys().try_for_each(|volume| check_hold_change(state, volume))
    }

    /// Writes a change that has passed [`BackupChange::check`].
    pub(crate) fn write(&self, state: &mut MetaState, at: u64) -> v1::Committed {
        for (volume, hold) in self.changed_holds(state) {
            set_hold(state, at, volume, hold);
        }
        for id in &self.commit.delete {
            state.features.backups.shared.delete(id);
        }
        for row in &self.commit.put {
            put_row(state, row.clone());
        }
        self.write_schedules(state);
        if let Some(task) = &self.commit.task {
            state.update_job(at, task.clone());
        }
        for job in &self.cancel {
            tasks::cancel_if_pending(state, at, *job);
        }
        let mut accepted = v1::Accepted { message: self.message.clone(), jobs: Vec::new() };
        for row in &self.start {
            accepted.jobs.push(state.add_job(at, row.clone()).0);
        }
        if self.resume {
            state.resume();
        }
        if let Some(event) = self.commit.event.as_ref().filter(|event| !event.text.is_empty()) {
            state.log_event(at, event.clone());
        }
        v1::Committed { version: state.applied().0, accepted: Some(accepted) }
    }

    fn check_schedules(&self, state: &MetaState, at: u64) -> Result<()> {
        for id in &self.remove_schedules {
            if state.schedule_run(*id, WHOLE_CLUSTER).is_none() {
                return Err(RecordRefusal::Conflict { key: format!("schedule {id}") }.into());
            }
        }
        match &self.slot {
            Some(slot) => state.check_slot(at, slot.schedule, WHOLE_CLUSTER, slot.slot_ms),
            None => Ok(()),
        }
    }

    fn write_schedules(&self, state: &mut MetaState) {
        if let Some(slot) = &self.slot {
            state.claim_slot(slot.schedule, WHOLE_CLUSTER, slot.slot_ms);
        }
        for id in &self.remove_schedules {
            state.remove_schedule(*id);
        }
        for row in &self.put_schedules {
            let id = state.put_schedule(row.clone());
            // A replaced schedule starts afresh. Otherwise, its new times since the last run would count as missed.
            state.detach_schedule(id, WHOLE_CLUSTER);
            state.attach_schedule(row.created_ms, id, WHOLE_CLUSTER);
        }
    }

    /// Checks everything that does not depend on the state, and returns the rows to write.
    fn check_form(&self) -> Result<BackupTables> {
        self.check_limits()?;
        let commit = &self.commit;
        if commit.holds.iter().any(|hold| !hold.reason.is_empty() && hold.kind() == HoldKind::Unspecified) {
            return Err(malformed("a hold must have a kind"));
        }
        if self.start.iter().any(|row| row.has_ended() || Task::of(row).is_none()) {
            return Err(malformed("a new job must be a task that has not ended"));
        }
        if !self.put_schedules.iter().all(schedules::is_planned) {
            return Err(malformed("a schedule must have an action of backups or tiers"));
        }
        // Any daemon may resume the task, and must then be able to read it.
        for task in commit.task.iter().chain(&self.start) {
            let is_readable = task.checkpoint.as_ref().is_none_or(|any| any.get::<Checkpoint>().is_some());
            if task.state() == JobState::Unspecified || !is_readable {
                return Err(malformed(&format!("the state or the checkpoint of job {} is unknown", task.id)));
            }
        }
        let mut written = BackupTables::default();
        for row in &commit.put {
            written.put(row).map_err(|error| malformed(&format!("{:?}: {error}", row.name)))?;
        }
        if commit.delete.iter().any(|id| written.version_of(id).is_none()) {
            return Err(malformed("a row to delete belongs to no table of backups"));
        }
        Ok(written)
    }

    fn check_limits(&self) -> Result<()> {
        let v1::BackupCommit { expected, delete, put, holds, task, event } = &self.commit;

        let ids = expected.iter().filter_map(|condition| condition.row.as_ref()).chain(delete);
        let mut names = ids.map(|id| &id.name).chain(put.iter().map(|row| &row.name));
        if names.any(|name| name.len() > NAME_MAX || !name.bytes().all(|byte| byte.is_ascii_graphic())) {
            return Err(malformed("a name may have 512 printable ASCII characters, and no spaces"));
        }

        let mut lengths = Vec::from_iter(put.iter().map(Message::encoded_len));
        lengths.extend(delete.iter().map(Message::encoded_len));
        lengths.extend(task.iter().chain(&self.start).map(Message::encoded_len));
        lengths.extend(self.put_schedules.iter().map(Message::encoded_len));
        if lengths.iter().any(|length| *length > ROW_MAX) || lengths.iter().sum::<usize>() > CHANGE_MAX {
            return Err(malformed("a row or a task may have 256 KiB, and a commit 1 MiB"));
        }

        let mut texts = holds
            .iter()
            .flat_map(|hold| hold.imported_snapshot.iter().chain([&hold.reason]))
            .chain(event.iter().map(|event| &event.text));
        if texts.any(|text| text.len() > NewEvent::TEXT_MAX || text.chars().any(char::is_control)) {
            return Err(malformed("the text of a hold or an event must be one line of at most 1,000 bytes"));
        }
        Ok(())
    }

    /// Returns the holds that differ from the present ones, with `None` for a release. A volume's last entry counts.
    fn changed_holds(&self, state: &MetaState) -> BTreeMap<VolumeId, Option<Hold>> {
        let mut holds = BTreeMap::new();
        for change in &self.commit.holds {
            let hold = Hold {
                kind: change.kind,
                reason: change.reason.clone(),
                ticket: change.ticket,
                imported_snapshot: change.imported_snapshot.clone(),
            };
            holds.insert(VolumeId(change.volume), (!change.reason.is_empty()).then_some(hold));
        }
        holds.retain(|volume, hold| state.hold(*volume) != hold.as_ref());
        holds
    }
}

/// Fails with a conflict if the task or an expected row has changed since the commit's author has read it.
pub(super) fn check_versions(state: &MetaState, commit: &v1::BackupCommit) -> Result<()> {
    let unknown = || malformed("an expected row belongs to no table of backups");
    for expected in &commit.expected {
        let id = expected.row.as_ref().ok_or_else(unknown)?;
        if backups(state).version_of(id).ok_or_else(unknown)? != expected.version {
            // The only row of a table has no name.
            let key = format!("{} {}", id.table, id.name).trim_end().to_owned();
            return Err(RecordRefusal::Conflict { key }.into());
        }
    }
    commit.task.iter().try_for_each(|task| state.check_job_update::<TaskWork>(task))
}

/// Stores a valid row with the version of the current command.
fn put_row(state: &mut MetaState, mut row: v1::BackupRow) {
    row.version = state.applied().0;
    state.features.backups.shared.put(&row).expect("the caller has checked or encoded the row");
}

/// Marks the volumes on their way to or from the cold tier as cold, after a restore of the metadata. In that state, a
/// recall keeps any local contents in a snapshot. A guest may have written them since the metadata was backed up.
pub(super) fn reset_cold_volumes(state: &mut MetaState) {
    for mut cold in backups(state).all::<ColdVolume>() {
        if !matches!(cold.value.state(), ColdState::Recalled | ColdState::Conflict) {
            cold.value.set_state(ColdState::Cold);
            put_row(state, cold.value.to_row(&cold.name));
        }
    }
}

/// Refuses a new hold whose holder brings data from elsewhere, while the feature level cannot keep that data from the
/// volume's users or from a host's kernel.
pub(crate) fn check_may_hold(state: &MetaState, volume: VolumeId, kind: HoldKind) -> Result<()> {
    if state.hold(volume).is_some_and(|hold| hold.kind() == kind) {
        return Ok(());
    }
    if kind == HoldKind::Standby {
        access::check_may_become_standby(state, volume)?;
    }
    if !matches!(kind, HoldKind::Cold | HoldKind::Promoted) {
        shares::check_may_rewrite(state, volume)?;
    }
    Ok(())
}

/// Checks that the volume's hold may change now.
fn check_hold_change(state: &MetaState, volume: VolumeId) -> Result<()> {
    let missing = || AdminRefusal::NotFound { noun: ObjectKind::Volume, name: volume.to_string() };
    let row = state.any_volume(volume).ok_or_else(missing)?;
    state.check_not_frozen(row.branch)?;
    state.check_unused_by_features(volume)?;
    if state.hold(volume).is_none() {
        state.check_unused(volume, Part::Contents)?;
    }
    Ok(())
}
