//! Repositories, backups and their policies. `features/protection/tiers/` builds on the same tables and transactions.
//!
//! The leader validates and authorizes each call, and decides what each run of a schedule starts. These decisions are
//! functions of a `BackupContext`: the replicated state, the cluster's clock and the caller. A change becomes a
//! `Transaction`, which is one Raft command. The backup daemons only carry out the tasks that transactions contain.
//!
//! A transaction fails with a conflict if a row that it depends on has changed before it is applied. The dispatcher
//! then runs the handler again, which makes a new transaction.
//!
//! `backup_daemons.proto` has the daemons' view, and `docs/design/protection.md#the-backup-daemon` the reasons.
//!
//! # Invariants
//!
//! - Every write of a shared row raises its version, even if the value stays the same.
//! - A policy's row and its schedules are written in one command. The daemons can write neither.
//! - Only existing volumes, including those in the trash, have a hold or an activity.
//! - Only a guest with the current ticket has a session of a held volume.

mod activity;
pub(super) mod calls;
mod commands;
pub(super) mod context;
mod coverage;
mod daemons;
mod erased;
mod housekeeping;
pub(super) mod jobs;
pub mod kit;
pub(super) mod order;
pub(super) mod policies;
pub(super) mod quota;
pub(super) mod recovery;
mod repositories;
mod results;
mod review;
mod schedules;
mod tasks;
#[cfg(test)]
mod tests;
pub(super) mod transaction;
mod upkeep;

pub use self::activity::activity;
pub(crate) use self::activity::{note_activity, restart_age};
pub(crate) use self::commands::check_may_hold;
pub use self::schedules::{affects_shared_schedules, shared_schedules};
pub(crate) use repositories::check_writable;

use self::context::BackupContext;
use self::housekeeping::Housekeeping;
use self::schedules::Turns;
use crate::core::hooks::{Fact, Hooks};
use crate::registry::{Context, Feature, Phase, Registry, View};
use crate::state::MetaState;
use crate::stored::{Activity, BackupChange};
use protection_rules::backups::state::{BackupState, BackupTables, Task};
use proto::{Time, VolumeId};
use schema::rows::{StartBackups, StartDrills, StartUpkeep, TaskWork};
use schema::table::Table;
use schema::v1;

schema::tables! {
    /// This feature's part of the replicated state.
    pub(crate) struct Tables in "backups" {
        shared: BackupTables,
        activities: Table<VolumeId, Activity>,
    }
}

/// Returns the rows of backups, standbys, tiers and the read cache.
pub fn backups(state: &MetaState) -> &BackupTables {
    &state.features.backups.shared
}

/// Returns those rows together with the tasks, the schedules, the timeline and the pause. It decodes every task, so it
/// is too slow to be called for each event or each volume.
pub fn backup_state(state: &MetaState) -> BackupState {
    BackupState {
        tables: backups(state).clone(),
        tasks: state.jobs().values().filter_map(Task::of).map(|task| (task.id, task)).collect(),
        schedules: shared_schedules(state),
        timeline: state.timeline(),
        is_paused: state.is_paused(),
        level: state.level(),
    }
}

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    housekeeping: Housekeeping,
    turns: Turns,
}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        registry.command::<BackupChange>();
        registry.job::<TaskWork>();
        registry.action::<StartBackups>();
        registry.action::<StartDrills>();
        registry.action::<StartUpkeep>();
        registry.hooks(&Reactions);
        calls::register(registry);
    }

    fn maintain(&mut self, cx: &mut Context, phase: Phase) {
        if phase == Phase::Timers {
            self.housekeeping.maintain(cx.core, cx.state);
        }
    }

    fn next_wake(&self) -> Time {
        self.housekeeping.next_wake()
    }

    /// metad adds the warnings that need its measurements, and those that follow from the [`BackupState`] alone.
    fn health(&self, view: &View, checks: &mut Vec<v1::HealthCheck>) {
        let cx = &BackupContext::new(view.core, view.state, None);
        checks.extend(review::warning(cx));
    }
}

struct Reactions;

impl Hooks for Reactions {
    fn on(&self, state: &mut MetaState, fact: Fact) {
        match fact {
            Fact::MetadataRestored => commands::reset_cold_volumes(state),
            Fact::VolumeErased(volume) => activity::forget_use(state, volume),
            _ => {}
        }
    }
}
