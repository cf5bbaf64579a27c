//! Sessions and fencing: which node may write a volume, and which replicas are in-sync.
//!
//! A *session* is the only writer of a volume's branch. It runs on one node, either for a guest or, as a *maintenance
//! session*, in order to create or resync replicas. Each session gets a higher *epoch* than its predecessor. Replicas
//! and metad refuse older epochs, which *fences* the predecessor.
//!
//! | File | Subject |
//! | --- | --- |
//! | `session.rs` | Attach, detach and changes of the in-sync set. Consistency depends on these rules |
//! | `migration.rs` | Handing a session over to another node during a live migration |
//! | `in_use.rs`, `holds.rs` | What keeps a volume from being deleted, changed or attached |
//! | `requests.rs` | The leader's handling of the requests of nodes |
//! | `watch.rs`, `limits.rs` | The updates that the leader pushes to nodes |
//! | `status.rs` | The state of sessions according to heartbeats |

pub(crate) mod holds;
pub mod in_use;
mod limits;
mod migration;
mod requests;
mod session;
pub(crate) mod status;
#[cfg(test)]
mod tests;
pub(crate) mod watch;

use crate::registry::Registry;
use crate::stored::{
    Attach, Clients, Created, Detach, HandOver, LossAcceptanceExpired, Migrate, Propose, Release,
    UnflushedLost,
};

pub(super) fn register(registry: &mut Registry<()>) {
    registry.command::<Attach>();
    registry.command::<Detach>();
    registry.command::<Release>();
    registry.command::<Propose>();
    registry.command::<Created>();
    registry.command::<UnflushedLost>();
    registry.command::<LossAcceptanceExpired>();
    registry.command::<Clients>();
    registry.command::<Migrate>();
    registry.command::<HandOver>();
}
