//! Counts a project's backups against its quota.

use super::context::BackupContext;
use crate::core::calls::call::Result;
use crate::core::commands::total;
use crate::features::projects;
use errors::{ErrorCode, Failure};
use proto::VolumeId;
use schema::rows::BackupWork;
use schema::rows::task_work::Work;

/// The number of manual backups that use up a project's share of a repository, however small they are. A catalog lists
/// more than these, so small ones cannot hide the large ones.
const MANUAL_BACKUPS_MAX: u64 = 256;

/// Refuses a member's backup once the project's manual ones take twice its quota. They never expire, and a full
/// repository stops the backups of all projects.
pub(super) fn check_share(cx: &BackupContext, repository: &str, project: &str) -> Result<()> {
    let Some(quota) = projects::quota_of(cx.state, project) else { return Ok(()) };
    let share = quota.saturating_mul(2);
    let mut sizes = Vec::new();
    for catalog in cx.catalogs(repository).filter(|catalog| cx.contains(&catalog.volume)) {
        let manual = catalog.backups.iter().filter(|backup| backup.policy.is_empty() && !backup.pinned);
        sizes.extend(manual.map(|backup| backup.uploaded_bytes));
    }
    for task in cx.backups().pending_tasks().filter(|task| task.work.repository() == Some(repository)) {
        if matches!(task.work, Work::Backup(BackupWork { policy: None, .. })) {
            let own = task.volume_ids.iter().filter(|(name, _)| cx.contains(name));
            sizes.extend(own.map(|(_, id)| cx.state.size_of(VolumeId(*id))));
        }
    }
    if total(sizes.into_iter().map(|bytes| bytes.max(share.div_ceil(MANUAL_BACKUPS_MAX)))) < share {
        return Ok(());
    }
    let message = format!("Project {project} has too many manual backups in repository {repository}");
    Err(Failure::new(ErrorCode::PROJECT_QUOTA, message)
        .cause(format!("it may have up to {MANUAL_BACKUPS_MAX}, which may take twice its quota"))
        .fix("wait for its unfinished backups, or ask an administrator of the cluster to delete some")
        .into())
}
