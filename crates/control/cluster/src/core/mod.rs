//! The mechanisms of metad, the metadata server, that all features use.
//!
//! Most subjects have two sides. The *replicated* side consists of methods of [`MetaState`](crate::state::MetaState),
//! which every metad changes by applying the same commands from the Raft log. The *leader's* side consists of methods
//! of `Core`, which keeps volatile state such as timers and heartbeats, and proposes those commands.
//!
//! | Module | Subject |
//! | --- | --- |
//! | `branches` | The chunks and snapshots of volumes, and their erasure |
//! | `sessions` | Which node may write a volume, and which replicas are in-sync |
//! | `membership` | Nodes and drives, and whether they are up |
//! | `placement` | Which drives store each chunk |
//! | `recovery` | Lost replicas, lost blocks and lost metadata |
//! | `commands`, `tables` | The entries of the Raft log, and the stored rows that they change |
//! | `calls` | The parts from which the handlers of the API are built |
//! | `jobs`, `schedules`, `clock` | Background work, recurring work, and time |
//! | `hooks`, `leader` | The core's notifications to features, and the leader's volatile state |

pub mod branches;
pub mod calls;
pub mod clock;
pub mod commands;
pub(crate) mod hooks;
pub mod jobs;
pub(crate) mod leader;
pub mod membership;
pub mod placement;
pub mod recovery;
pub mod schedules;
pub mod sessions;
pub mod state;
pub mod tables;

use crate::registry::Registry;

/// Registers the calls, commands and jobs that belong to no feature.
pub(crate) fn register(registry: &mut Registry<()>) {
    branches::register(registry);
    clock::register(registry);
    commands::register(registry);
    jobs::register(registry);
    membership::register(registry);
    placement::register(registry);
    recovery::register(registry);
    sessions::register(registry);
}
