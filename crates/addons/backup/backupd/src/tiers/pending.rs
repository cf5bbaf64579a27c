//! The queued tasks of tiers, which the periodic checks must not disturb.

use crate::Result;
use protection_rules::backups::state::BackupState;
use schema::rows::task_work::Work;
use std::time::Duration;

/// How often the schedulers look at the daemon's copy of the state.
pub(crate) const TICK: Duration = Duration::from_secs(1);

/// Returns the work of this module that is queued or running.
pub(crate) fn pending(state: &BackupState) -> Vec<Work> {
    state.pending_tasks().filter(|task| task.work.is_tier()).map(|task| task.work.clone()).collect()
}

/// Returns whether any of `works` concerns this volume.
pub(crate) fn is_busy(works: &[Work], volume: &str) -> bool {
    works.iter().any(|work| work.volumes().iter().any(|name| name == volume))
}

/// Logs the failure of a scheduler. A conflict only means that another daemon was faster.
pub(crate) fn log_failure(result: Result<()>, what: &str) {
    if let Err(error) = result
        && !error.is_conflict()
    {
        tracing::warn!(%error, "cannot {what}");
    }
}
