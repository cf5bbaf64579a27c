//! The cluster's nodes and drives, their liveness and their versions, and the cluster's settings.
//!
//! A *node* is a storage host, which runs blockd. A type that implements `Apply` is a Raft command, and
//! changes the replicated `MetaState` on every metad. The methods of `Core` run only on the leader, and may
//! also use heartbeats.
//!
//! - Commands: `nodes.rs`, `drives.rs`, `drive_move.rs`, `settings.rs` and `versions.rs`.
//! - Failure detection: `liveness/`, `flapping.rs` and `reports.rs`.
//! - Defences against outdated copies: of a drive (`demotion.rs`), of a host (`succession.rs`), and of the
//!   metadata itself (`rollback.rs`).
//! - The health of drives: `drive_errors.rs`, `corruption.rs` and `scrub.rs`.

mod calls;
mod corruption;
mod demotion;
mod drive_errors;
mod drive_move;
pub(super) mod drives;
pub mod flapping;
pub(crate) mod liveness;
mod lost_flushes;
pub(crate) mod mounts;
pub(crate) mod nodes;
pub(crate) mod reports;
pub(crate) mod rollback;
mod rows;
mod scrub;
mod settings;
pub(crate) mod slices;
pub(crate) mod succession;
#[cfg(test)]
pub(crate) mod tests;
mod upgrades;
mod versions;

use crate::registry::Registry;
use crate::stored::{
    ClusterInit, CorruptionReported, DriveDown, DriveFill, DriveGrown, DriveIdentified, DriveMounted,
    DriveMove, DriveRemove, DriveRetire, DriveUp, LevelRaise, NodeAdd, NodeBuild, NodeDown, NodeDrain,
    NodeMaintenance, NodeReadmit, NodeRegister, NodeRemove, NodeRename, NodeStopped, NodeUp, SettingSet,
};

pub(super) fn register(registry: &mut Registry<()>) {
    registry.command::<ClusterInit>();
    registry.command::<SettingSet>();
    registry.command::<NodeAdd>();
    registry.command::<NodeRegister>();
    registry.command::<NodeReadmit>();
    registry.command::<NodeRename>();
    registry.command::<NodeDrain>();
    registry.command::<NodeMaintenance>();
    registry.command::<NodeRemove>();
    registry.command::<NodeStopped>();
    registry.command::<NodeDown>();
    registry.command::<NodeUp>();
    registry.command::<DriveMounted>();
    registry.command::<DriveIdentified>();
    registry.command::<DriveGrown>();
    registry.command::<DriveDown>();
    registry.command::<DriveUp>();
    registry.command::<DriveFill>();
    registry.command::<DriveRetire>();
    registry.command::<DriveRemove>();
    registry.command::<DriveMove>();
    registry.command::<NodeBuild>();
    registry.command::<LevelRaise>();
    registry.command::<CorruptionReported>();
    calls::register(registry);
    drive_errors::register(registry);
    scrub::register(registry);
}
