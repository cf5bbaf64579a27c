//! Protection: the earlier states of volumes, the plans that record them, and the ways back to them.
//!
//! | Part | Owns |
//! | --- | --- |
//! | `snapshots` | Named snapshots, their schedules and quotas, and the volumes that remain only for their snapshots |
//! | `rewind` | The history with a point for every minute |
//! | `backups` | Repositories, and the tasks of the backup daemons |
//! | `tiers` | Standbys, tiers and lifecycle rules |
//! | `plans` | Protection plans, which configure the snapshots, the rewind history and the backups of a guest |
//! | `guests` | The configurations that Proxmox VE reports for its guests |
//! | `clones` | Clones and rollbacks of single volumes |
//! | `restore` | The timeline of a guest, and the job that restores one of its points |
//! | `rescue` | The way back for all volumes after a power failure on drives that ignore flushes |
//! | `space` | The space that earlier states take, and their eviction from a full drive |
//!
//! The parts use each other freely, and are private to this folder. They build on `keys`, `projects`, `access`,
//! `volumes`, `publications` and `shares`, because a restored volume takes over the name, the grants and the share of
//! the old one.

mod backups;
mod clones;
pub(super) mod exports;
mod forwarding;
mod guests;
mod plans;
mod rescue;
mod restore;
mod rewind;
mod snapshots;
mod space;
mod status;
mod tiers;

pub(super) use plans::{guest_label, protection_summary};
pub(super) use restore::lost_data::checks as lost_data_checks;
#[cfg(test)]
pub(super) use snapshots::status::snapshot_views;

// Only the list in `features/mod.rs` uses these.
pub(super) use backups::{Leader as BackupsLeader, Tables as BackupsTables};
pub(super) use clones::Leader as ClonesLeader;
pub(super) use guests::{Leader as GuestsLeader, Tables as GuestsTables};
pub(super) use plans::{Leader as PlansLeader, Tables as PlansTables};
pub(super) use rescue::Leader as RescueLeader;
pub(super) use restore::{Leader as RestoreLeader, Tables as RestoreTables};
pub(super) use rewind::Leader as RewindLeader;
pub(super) use snapshots::{Leader as SnapshotsLeader, Tables as SnapshotsTables};
pub(super) use space::Leader as SpaceLeader;
pub(super) use tiers::Leader as TiersLeader;

use crate::registry::{Feature, Registry};

/// Serves the calls that concern all parts of protection. It has no volatile state.
#[derive(Debug, Default)]
pub(crate) struct Leader {}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        status::register(registry);
    }
}
