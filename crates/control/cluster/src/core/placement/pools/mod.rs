//! Pools, which are named sets of drives, and the *placement* of each volume: its pool, the zones that it may
//! use, and whether its copies must be on different nodes or in different zones. `commands.rs` changes these,
//! `rules.rs` answers questions about them, and `speed.rs` keeps some volumes off slow drives.
//!
//! A placement restricts where *new* replicas go. Existing replicas move only while a job says so: the move of
//! their volume, or the job that clears drives after they have changed pools. Any other replica that violates its
//! placement is *misplaced*. It stays where it is and the cluster warns, so that neither a mistyped zone nor a metadata
//! restore starts copying data. `core/placement/planner/relocate.rs` chooses the moves.
//!
//! # Invariants
//!
//! - Every pool that a drive or a placement names exists. The pool `default` always exists and is not stored.
//! - Only known drives and volumes have a row, and no row has the default value.
//! - A volume has a previous placement only while its move runs, and a drive is being cleared only while that job runs.

mod commands;
pub mod rules;
pub mod speed;

use crate::registry::Registry;
use crate::stored::{DriveAdd, DriveMediaSet, DriveSlowSet, PoolAssign, PoolDelete, VolumeMove};

pub(super) fn register(registry: &mut Registry<()>) {
    registry.command::<DriveAdd>();
    registry.command::<DriveMediaSet>();
    registry.command::<DriveSlowSet>();
    registry.command::<PoolAssign>();
    registry.command::<PoolDelete>();
    registry.command::<VolumeMove>();
}
