//! The queued tasks of tiers, which the periodic checks must not disturb.

use crate::Result;
use schema::backups::{Records, Task, Work};
use schema::tiers::TierWork;
use std::time::Duration;

/// How often the schedulers look at the daemon's copy of the records.
pub(crate) const TICK: Duration = Duration::from_secs(1);

/// Returns the work of this module that is queued or running.
pub(crate) fn pending(records: &Records) -> Vec<TierWork> {
    let tasks = records.all::<Task>().into_iter().filter(|task| !task.value.state.has_ended());
    tasks.filter_map(|task| if let Work::Tier(work) = task.value.work { Some(work) } else { None }).collect()
}

/// Returns whether any of `works` concerns this volume.
pub(crate) fn is_busy(works: &[TierWork], volume: &str) -> bool {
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
