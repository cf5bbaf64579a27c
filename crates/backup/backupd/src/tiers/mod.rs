//! Standbys, tiers and lifecycle rules.
//!
//! The records that this code reads may be outdated, because the metadata can be restored from an old backup while
//! the volumes and the repository have moved on. No record alone therefore justifies overwriting or freeing data.
//!
//! | module | purpose |
//! | --- | --- |
//! | `follow` | choosing the backup that each standby should hold, and starting its updates |
//! | `standby` | updating, promoting and removing standbys |
//! | `cold_copy` | the pins that describe a cold volume |
//! | `archive`, `recall` | moving a volume to the cold tier, and back |
//! | `lifecycle` | applying the rules |
//! | `reconcile` | making the records, the holds and the pins agree |
//! | `held` | reading, writing and snapshotting a held volume |

mod archive;
mod cold_copy;
mod follow;
mod held;
mod lifecycle;
pub(crate) mod pending;
mod recall;
mod reconcile;
mod standby;

use crate::{Daemon, Job, Outcome, Result};
use client::records::Commit;
use errors::Failure;
use schema::tiers::TierWork;
use std::sync::Arc;

/// Runs a task. It may be stopped at any `await`, and run again.
pub(crate) async fn run(job: &Job, work: &TierWork) -> Result<Outcome> {
    match work {
        TierWork::Sync { repository, volumes } => Box::pin(standby::sync(job, repository, volumes)).await,
        TierWork::Promote { repository, volumes, offline: false, latest } => {
            Box::pin(standby::promote(job, repository, volumes, *latest)).await
        }
        TierWork::Promote { volumes, offline: true, .. } => {
            Box::pin(standby::promote_offline(job, volumes)).await
        }
        TierWork::RemoveStandbys { volumes } => Box::pin(standby::remove(job, volumes)).await,
        TierWork::Archive { volume, rule } => Box::pin(archive::volume(job, volume, rule.as_deref())).await,
        TierWork::ArchiveSnapshot { volume, snapshot, rule } => {
            Box::pin(archive::snapshot(job, volume, snapshot, rule)).await
        }
        TierWork::Recall { volume, tier, abandon: false, skip_damaged } => {
            Box::pin(recall::run(job, volume, *tier, *skip_damaged)).await
        }
        TierWork::Recall { volume, abandon: true, .. } => Box::pin(recall::abandon(job, volume)).await,
        TierWork::Lifecycle => Box::pin(lifecycle::run(job)).await,
    }
}

/// Cleans up after a task that has failed for good, or with `None`, that was cancelled. The returned commit is sent
/// with the task's end.
pub(crate) async fn clean_up(job: &Job, work: &TierWork, failure: Option<&Failure>) -> Result<Commit> {
    match work {
        TierWork::Sync { volumes, .. } | TierWork::Promote { volumes, offline: false, .. } => {
            standby::clean_up(job, volumes, failure).await.map(|()| Commit::new())
        }
        TierWork::Archive { volume, .. } => archive::clean_up(job, volume).await,
        TierWork::Recall { volume, .. } => recall::clean_up(job, volume).await,
        _ => Ok(Commit::new()),
    }
}

/// Starts the tasks that are due, for as long as the daemon runs.
pub(crate) async fn schedule(daemon: &Arc<Daemon>) {
    tokio::join!(follow::schedule(daemon), reconcile::schedule(daemon));
}
