//! Named snapshots, their policies and their quotas. `core/branches/seal/` seals their generations.

mod batch;
mod calls;
pub(crate) mod commands;
pub mod policy;
mod retirement;
pub(crate) mod status;
#[cfg(test)]
mod tests;

pub use policy::commands::quota;

use crate::core::hooks::{Fact, Hooks};
use crate::core::leader::Notice;
use crate::registry::{Context, Feature, Phase, Registry, View};
use crate::state::MetaState;
use crate::stored::{
    PolicyRun, Quota, QuotaSet, SnapshotDelete, SnapshotLabel, SnapshotProtect, SnapshotRename, TakeSnapshots,
};
use policy::commands::{check_snapshot_bound, on_run_sealed};
use proto::{Time, VolumeId};
use schema::refusal::AdminRefusal;
use schema::table::Table;
use schema::v1::{HealthCheck, SnapshotPurpose};

schema::tables! {
    /// This feature's part of the replicated state.
    pub(crate) struct Tables in "snapshots" {
        quotas: Table<VolumeId, Quota>,
    }
}

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    batches: batch::Batches,
}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        registry.command::<SnapshotDelete>();
        registry.command::<SnapshotRename>();
        registry.command::<SnapshotProtect>();
        registry.command::<SnapshotLabel>();
        registry.command::<PolicyRun>();
        registry.command::<QuotaSet>();
        registry.action::<TakeSnapshots>();
        registry.hooks(&Reactions);
        calls::register(registry);
        policy::calls::register(registry);
        retirement::register(registry);
    }

    fn maintain(&mut self, cx: &mut Context, phase: Phase) {
        if phase == Phase::Requests {
            self.batches.maintain(cx);
        }
    }

    fn next_wake(&self) -> Time {
        self.batches.next_wake()
    }

    fn notice(&mut self, cx: &mut Context, notice: &Notice) {
        self.batches.notice(cx, notice);
    }

    fn health(&self, view: &View, checks: &mut Vec<HealthCheck>) {
        policy::run_checks(view, checks);
        policy::future_snapshot_check(view, checks);
    }
}

struct Reactions;

impl Hooks for Reactions {
    fn verify(&self, state: &MetaState) -> Result<(), &'static str> {
        let all_exist =
            state.features.snapshots.quotas.keys().all(|volume| state.any_volume(*volume).is_some());
        if all_exist { Ok(()) } else { Err("a snapshot quota refers to a missing volume") }
    }

    fn check_snapshot(
        &self,
        state: &MetaState,
        volume: VolumeId,
        purpose: SnapshotPurpose,
    ) -> Result<(), AdminRefusal> {
        check_snapshot_bound(state, volume, purpose)
    }

    fn on(&self, state: &mut MetaState, fact: Fact) {
        match fact {
            Fact::RunSealed { at, volume, origin } => on_run_sealed(state, at, volume, origin),
            Fact::ReaderLeft { at, volume } if !state.is_paused() => {
                retirement::finish_retirement(state, at, volume)
            }
            Fact::VolumeErased(volume) => {
                state.features.snapshots.quotas.remove(&volume);
            }
            _ => {}
        }
    }
}
