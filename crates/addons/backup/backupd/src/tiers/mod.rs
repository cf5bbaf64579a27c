//! Standbys, tiers and lifecycle rules.
//!
//! The rows that this code reads may be outdated, because the metadata can be restored from an old backup while
//! the volumes and the repository have moved on. No row alone therefore justifies overwriting or freeing data.
//!
//! | module | purpose |
//! | --- | --- |
//! | `follow` | choosing the backup that each standby should hold, and starting its updates |
//! | `standby` | updating, promoting and removing standbys |
//! | `failover` | promoting standbys, and then creating their guests in Proxmox VE |
//! | `promoted` | holding the volumes that another site has promoted |
//! | `cold_copy` | the pins that describe a cold volume |
//! | `archive`, `recall` | moving a volume to the cold tier, and back |
//! | `lifecycle` | applying the rules |
//! | `reconcile` | making the rows, the holds and the pins agree |
//! | `held` | reading, writing and snapshotting a held volume |

pub(crate) mod archive;
mod cold_copy;
pub(crate) mod failover;
mod follow;
mod held;
pub(crate) mod lifecycle;
pub(crate) mod pending;
pub(crate) mod promoted;
pub(crate) mod recall;
mod reconcile;
pub(crate) mod standby;

use crate::Daemon;
use std::sync::Arc;

/// Starts the tasks that are due, for as long as the daemon runs.
pub(crate) async fn schedule(daemon: &Arc<Daemon>) {
    tokio::join!(follow::schedule(daemon), reconcile::schedule(daemon), promoted::schedule(daemon));
}
