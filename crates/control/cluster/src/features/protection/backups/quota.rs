//! Counts a project's backups against its quota.
//!
//! The quota and a plan's retention together bound the backups that still expire. Manual backups never expire. Nor do
//! *leftovers*, which a plan has made of a volume that is now deleted or has another plan.
//!
//! Too many leftovers stop the project's growth, which is the source of further ones. No run of a plan is skipped and no
//! backup is deleted. The checks read whole catalogs, so they belong to calls, not to commands.

use super::context::BackupContext;
use crate::core::calls::call::Result;
use crate::core::commands::total;
use crate::features::projects;
use errors::{ErrorCode, Failure};
use proto::VolumeId;
use proto::names::project_of;
use proto::text::format_size;
use schema::rows::task_work::Work;
use schema::rows::{BackupWork, CatalogEntry, RepositoryConfig};
use std::collections::BTreeMap;

/// The number of manual backups that use up a project's share of a repository, however small they are. A catalog lists
/// more than these, so small ones cannot hide the large ones.
const MANUAL_BACKUPS_MAX: u64 = 256;

/// The number of volumes whose leftovers use up a share, however small they are. Each keeps a catalog in the metadata.
const LEFTOVERS_MAX: u64 = 4096;

/// Returns the bytes that a project's lasting backups may take in each repository.
fn share_of(cx: &BackupContext, project: &str) -> Option<u64> {
    Some(projects::quota_of(cx.state, project)?.saturating_mul(2))
}

fn is_leftover(cx: &BackupContext, repository: &str, backup: &CatalogEntry) -> bool {
    if backup.policy.is_empty() || backup.pinned || !cx.is_own(backup) {
        return false;
    }
    !cx.is_retained_by(backup, repository)
}

fn leftover_bytes(cx: &BackupContext, repository: &str, project: &str, share: u64) -> u64 {
    // The result must not depend on which volumes the caller sees.
    let cx = &BackupContext::new(cx.core, cx.state, None);
    let minimum = share / LEFTOVERS_MAX;
    let mut by_lineage = BTreeMap::<&str, Vec<&CatalogEntry>>::new();
    let mut omitted = Vec::new();
    for catalog in cx.catalogs(repository).filter(|catalog| project_of(&catalog.volume) == Some(project)) {
        for backup in catalog.backups.iter().filter(|backup| is_leftover(cx, repository, backup)) {
            by_lineage.entry(backup.lineage.as_str()).or_default().push(backup);
        }
        // Volumes that reuse a name push the backups of their predecessors out of its catalog.
        if catalog.backups.first().is_some_and(|oldest| is_leftover(cx, repository, oldest)) {
            omitted.push(catalog.omitted.saturating_mul(minimum));
        }
    }
    let listed = by_lineage.values().map(|backups| {
        // The backup that uploaded most of the data has usually expired, while its data remains.
        let size = backups.iter().map(|backup| backup.size).fold(minimum, u64::max);
        size.max(total(backups.iter().map(|backup| backup.uploaded_bytes)))
    });
    total(listed.chain(omitted))
}

/// Refuses to create or enlarge the volume `name` while its project's leftovers exceed its share of a repository.
pub(crate) fn check_leftovers(cx: &BackupContext, name: &str) -> Result<()> {
    let Some(project) = project_of(name) else { return Ok(()) };
    let Some(share) = share_of(cx, project) else { return Ok(()) };
    // A daemon must be able to finish a restore that has been accepted.
    if !cx.is_confined() && cx.state.job_locking(name).is_some() {
        return Ok(());
    }
    for (repository, _) in cx.tables.named::<RepositoryConfig>() {
        let bytes = leftover_bytes(cx, repository, project, share);
        if bytes > share {
            let message = format!("Project {project} keeps too many old backups in repository {repository}");
            let size = format_size(bytes);
            return Err(Failure::new(ErrorCode::PROJECT_QUOTA, message)
                .cause(format!(
                    "those of deleted volumes and former plans count as {size}, over twice its quota"
                ))
                .fix("ask an administrator of the cluster to delete some, or to raise the quota")
                .into());
        }
    }
    Ok(())
}

/// Refuses a member's backup once the project's manual ones and leftovers fill its share. A full
/// repository stops the backups of all projects.
pub(super) fn check_share(cx: &BackupContext, repository: &str, project: &str) -> Result<()> {
    let Some(share) = share_of(cx, project) else { return Ok(()) };
    let mut sizes = Vec::new();
    for catalog in cx.catalogs(repository).filter(|catalog| cx.contains(&catalog.volume)) {
        let manual = catalog.backups.iter().filter(|backup| backup.policy.is_empty() && !backup.pinned);
        sizes.extend(manual.map(|backup| backup.uploaded_bytes));
    }
    for task in cx.backups().pending_tasks().filter(|task| task.work.repository() == Some(repository)) {
        if matches!(task.work, Work::Backup(BackupWork { policy: None, extra_run_of: None, .. })) {
            let own = task.volume_ids.iter().filter(|(name, _)| cx.contains(name));
            sizes.extend(own.map(|(_, id)| cx.state.size_of(VolumeId(*id))));
        }
    }
    let manual = total(sizes.into_iter().map(|bytes| bytes.max(share.div_ceil(MANUAL_BACKUPS_MAX))));
    if manual.saturating_add(leftover_bytes(cx, repository, project, share)) < share {
        return Ok(());
    }
    let message = format!("Project {project} has no room for a manual backup in repository {repository}");
    Err(Failure::new(ErrorCode::PROJECT_QUOTA, message)
        .cause(format!(
            "it may have {MANUAL_BACKUPS_MAX}, and all its backups that never expire may take twice its quota"
        ))
        .fix("wait for its unfinished backups, or ask an administrator of the cluster to delete some")
        .into())
}
