//! Named snapshots, their policies and their quotas. `core/branches/seal/` seals their generations.

mod calls;
pub(crate) mod commands;
pub mod policy;
pub mod rows;
pub(crate) mod status;
#[cfg(test)]
mod tests;

pub(crate) use calls::require_erase_if_safety;
pub(crate) use commands::{
    apply_snapshot_delete, apply_snapshot_label, apply_snapshot_protect, apply_snapshot_rename,
    check_snapshots_allow_delete, forget_snapshots,
};
pub(crate) use policy::commands::{
    apply_policy_attach, apply_policy_create, apply_policy_delete, apply_policy_detach, apply_policy_run,
    apply_quota, forget_policies, quota_demand,
};
pub use policy::commands::{check_quota, find_policy, policies, policies_of, policy_bindings, quota};

use crate::core::calls::ids::ProposalKey;
use crate::core::commands::answer::Response;
use crate::core::hooks::{Fact, Hooks};
use crate::core::leader::Notice;
use crate::registry::{Context, Feature, Phase, Registry, View};
use crate::state::MetaState;
use policy::PolicyScheduler;
use policy::commands::{check_snapshot_bound, on_run_aborted, on_run_sealed};
use proto::{Time, VolumeId};
use schema::refusal::AdminRefusal;
use schema::v1::HealthCheck;
use std::collections::BTreeMap;

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    runs: PolicyScheduler,
}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        registry.hooks(&Reactions);
        calls::register(registry);
        policy::calls::register(registry);
    }

    fn maintain(&mut self, cx: &mut Context, phase: Phase) {
        if phase == Phase::Timers {
            self.runs.maintain(cx);
        }
    }

    fn next_wake(&self) -> Time {
        self.runs.next_wake()
    }

    fn notice(&mut self, _: &mut Context, notice: &Notice) {
        match notice {
            Notice::BecameLeader => self.runs = PolicyScheduler::default(),
            Notice::Applied {
                key: ProposalKey::PolicyRun(volume, policy),
                response: Response::Admin(result),
            } => {
                self.runs.decided((*volume, *policy), result.as_ref().err());
            }
            _ => {}
        }
    }

    fn health(&self, view: &View, checks: &mut Vec<HealthCheck>) {
        self.runs.run_checks(view, checks);
        policy::future_snapshot_check(view, checks);
    }
}

struct Reactions;

impl Hooks for Reactions {
    fn check_snapshot(
        &self,
        state: &MetaState,
        volume: VolumeId,
        labels: &BTreeMap<String, String>,
    ) -> Result<(), AdminRefusal> {
        check_snapshot_bound(state, volume, labels)
    }

    fn on(&self, state: &mut MetaState, fact: Fact) {
        match fact {
            Fact::RunSealed { at, volume, origin } => on_run_sealed(state, at, volume, origin),
            Fact::RunAborted { volume, origin } => on_run_aborted(state, volume, origin),
            _ => {}
        }
    }
}
