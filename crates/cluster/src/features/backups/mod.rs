//! Repositories, backups and their policies. `features/tiers/` builds on the same records and plans.
//!
//! The leader validates and authorizes each call, and decides what is due and what is idle. These decisions are
//! functions of a `BackupContext`: the replicated state, the cluster's clock and the caller. A change becomes a `Plan`,
//! which is one Raft command. The backup daemons only carry out the tasks that plans contain.
//!
//! A plan fails with a conflict if a record that it depends on has changed before it is applied. Otherwise it also
//! stores a receipt with its response. In both cases, the dispatcher runs the handler again, which then makes a new plan
//! or finds the receipt.

pub(super) mod calls;
pub(super) mod context;
mod coverage;
mod jobs;
pub(super) mod plan;
mod policies;
pub mod records;
mod repositories;
mod results;
mod review;
mod schedule;
#[cfg(test)]
mod tests;

pub use self::records::commands::{activity, backups, is_paused, record, records};
pub(crate) use self::records::commands::{apply_commit, forget_use, note_activity, put_record, restart_age};

use self::context::BackupContext;
use self::schedule::BackupScheduler;
use crate::registry::{Context, Feature, Phase, Registry, View};
use proto::Time;
use schema::backups::Policy;
use schema::v1;

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    scheduler: BackupScheduler,
}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        calls::register(registry);
    }

    fn maintain(&mut self, cx: &mut Context, phase: Phase) {
        if phase == Phase::Timers {
            self.scheduler.maintain(cx.core, cx.state);
        }
    }

    fn next_wake(&self) -> Time {
        self.scheduler.next_wake()
    }

    /// metad adds the warnings that need its measurements, and those that follow from the records alone.
    fn health(&self, view: &View, checks: &mut Vec<v1::HealthCheck>) {
        let cx = &BackupContext::new(view.core, view.state, None);
        checks.extend(review::warning(cx));
        checks.extend(policies::uncovered(cx));
        checks.extend(Policy::claims_warning(cx.records.named::<Policy>(), || cx.volumes()));
    }
}
