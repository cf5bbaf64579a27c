//! The daily upkeep of a repository. It backs up the metadata, deletes the expired backups of erased volumes, removes the
//! data that deleted backups have left, renews the locks, and verifies. New keys of volumes do not wait for it.

use super::Leader;
use super::context::BackupContext;
use super::transaction::Transaction;
use crate::core::schedules::action::{Action, Run, Slot};
use crate::features::keys;
use crate::registry::Context;
use protection_rules::backups::scrub::ScrubPlan;
use proto::Span;
use proto::checksum::xxh3;
use proto::compat::FeatureLevel;
use schedule::Schedule;
use schedule::calendar::{DAY, HOUR, MINUTE};
use schema::rows::task_work::Work;
use schema::rows::{
    MetadataWork, PruneWork, RepositoryConfig, RepositoryStatus, ScheduleRow, StartUpkeep, VerifyWork,
    VolumeStatus,
};

/// The least time between two backups of the metadata for new keys, because volumes are often created in bursts.
const NEW_KEYS_INTERVAL_MS: u64 = 5 * MINUTE;

/// Returns the schedule for a repository that is being added.
pub fn new_schedule(cx: &BackupContext, repository: &str) -> ScheduleRow {
    // The time of day is a hash, so that a cluster's repositories take turns, and so do the clusters that share one.
    let cluster = cx.state.header().cluster.as_ref().map_or(0, |cluster| cluster.id.0);
    let minute = xxh3(0, format!("{cluster}/{repository}").as_bytes()) % (DAY / MINUTE);
    let daily =
        Schedule::parse(&format!("{} {} * * *", minute % 60, minute / 60)).expect("both fields are in range");
    ScheduleRow::new(repository, vec![daily], &StartUpkeep {}, cx.now_ms)
}

impl Action for StartUpkeep {
    type Owner = Leader;

    fn run(&self, owner: &mut Leader, cx: &mut Context, slot: &Slot) -> Run {
        owner.turns.take(cx, |cx| start_upkeep(cx, slot))
    }
}

fn start_upkeep(cx: &BackupContext, slot: &Slot) -> Run {
    let Some((_, row)) = cx.state.schedules_of::<StartUpkeep>().find(|(id, _)| *id == slot.schedule) else {
        return Run::Done;
    };
    let name = &row.name;
    let Some(config) = cx.tables.find::<RepositoryConfig>(name) else {
        // A daemon removes a repository that it cannot open, but has to leave the schedule.
        return Transaction::new(cx)
            .depend_on::<RepositoryConfig>(name)
            .remove_schedule::<StartUpkeep>(name)
            .into_run();
    };
    // The first slot is delayed rather than skipped, or the locks could go without a renewal for two days.
    let is_first_day = cx.now_ms.abs_diff(row.created_ms) < DAY;
    if is_first_day || !config.connected || config.is_read_only() {
        return Run::Wait { retry: Span::millis(MINUTE), reason: None };
    }
    let mut works = vec![
        Work::Metadata(MetadataWork { repository: name.clone(), only_new_keys: false }),
        Work::Prune(PruneWork { repository: name.clone(), ..PruneWork::default() }),
    ];
    let status: RepositoryStatus = cx.tables.value(name).unwrap_or_default();
    if cx.state.level() >= FeatureLevel::V0_4 && ScrubPlan::of(config).is_due(&status, cx.now_ms) {
        let scrub = VerifyWork { repository: name.clone(), is_scrub: Some(true), ..VerifyWork::default() };
        works.push(Work::Verify(scrub));
    }
    works.extend(super::erased::expiry(cx, name));
    Transaction::new(cx).start_unless_pending(works).claim(slot).into_run()
}

/// Backs up the metadata to each repository that lacks the current keys of the volumes. A recovery kit has only the
/// keys that unwrap them.
pub(super) fn back_up_new_keys<'a>(cx: &'a BackupContext) -> Option<Transaction<'a>> {
    if keys::wrapped_keys(cx.state).is_empty() {
        return None;
    }
    let digest = RepositoryStatus::digest_of(&keys::key_views(cx.state));
    let mut works = Vec::new();
    for (name, config) in cx.tables.named::<RepositoryConfig>() {
        let status: RepositoryStatus = cx.tables.value(name).unwrap_or_default();
        if !config.connected || config.is_read_only() {
            continue;
        }
        let is_due = match status.metadata_failure {
            // The new key may have been deleted since, but only a successful backup ends the warning.
            Some(failure) => {
                cx.now_ms.abs_diff(failure.time_ms) >= HOUR || has_backup_since(cx, name, failure.time_ms)
            }
            None => {
                status.metadata_keys != digest
                    && cx.now_ms.abs_diff(status.metadata_ms) >= NEW_KEYS_INTERVAL_MS
            }
        };
        let work = Work::Metadata(MetadataWork { repository: name.into(), only_new_keys: true });
        if is_due && cx.backups().pending_tasks().all(|task| task.work != work) {
            works.push(work);
        }
    }
    (!works.is_empty()).then(|| Transaction::new(cx).start(works))
}

/// Returns whether a volume has been backed up after `time_ms`, which shows that the repository accepts writes again.
fn has_backup_since(cx: &BackupContext, repository: &str, time_ms: u64) -> bool {
    let mut statuses = cx.tables.values::<VolumeStatus>();
    statuses.any(|status| status.repository == repository && status.finished_ms > time_ms)
}
