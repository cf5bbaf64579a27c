//! Protection plans, and the guests to which they apply. See `docs/design/protection.md#plans`.
//!
//! A plan does no work itself. The command that sets it writes the schedules that `features/protection/snapshots/` and
//! `features/protection/backups/` run, and gives each volume the window that `features/protection/rewind/` records.
//!
//! # Invariants
//!
//! - A target, such as `class:fast`, belongs to at most one plan.
//! - After every command, all disks of a guest have the same plan, and are attached to its schedule of snapshots.
//! - Only `SetPlan` makes existing points expire earlier, and it needs a confirmation for those that it would delete.

mod assignments;
mod calls;
mod cost;
mod identity;
mod losses;
mod members;
mod preview;
mod spec;
mod status;
mod summary;
#[cfg(test)]
mod tests;

pub(crate) use assignments::assignment;
pub use assignments::{history_lifetime_ms, plan_of, plans_hash};
pub(crate) use identity::{created_by, former_disks, guest_id, guest_with_id, note_restored};
pub(crate) use members::{captured_with, find_guest, guest_name, is_captured};
pub use members::{disks_of, guest_of};
pub(crate) use status::{guest_label, summary};
pub(crate) use summary::protection_summary;

use crate::core::hooks::{Fact, Hooks};
use crate::registry::{Feature, Registry, View};
use crate::state::MetaState;
use crate::stored::{Creator, Guest, GuestMember, PlanAssignment, PlanChange};
use identity::Cause;
use proto::compat::FeatureLevel;
use proto::{JobId, VolumeId};
use schema::guests::GuestKey;
use schema::table::Table;
use schema::v1::{HealthCheck, PlanSpec};
use std::collections::{BTreeMap, BTreeSet};

schema::tables! {
    /// This feature's part of the replicated state.
    pub(crate) struct Tables in "plans" {
        specs: Table<String, PlanSpec>,
        assignments: Table<VolumeId, PlanAssignment>,
        guests: Table<u64, Guest>,
        guest_members: Table<VolumeId, GuestMember>,
        job_creators: Table<JobId, Creator>,
    } and {
        /// The volumes that the current command has changed.
        touched: BTreeMap<VolumeId, Cause>,
        members: members::Members,
        /// The guests whose disks the current command has changed.
        changed: BTreeSet<GuestKey>,
    }
}

/// Returns the plans by name.
pub fn all(state: &MetaState) -> &BTreeMap<String, PlanSpec> {
    &state.features.plans.specs
}

/// This feature has no volatile state.
#[derive(Debug, Default)]
pub(crate) struct Leader;

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        registry.command::<PlanChange>();
        registry.hooks(&Reactions);
        calls::register(registry);
    }

    fn health(&self, view: &View, checks: &mut Vec<HealthCheck>) {
        checks.extend(status::lost_backups_checks(view.state));
        checks.extend(status::unprotected_disks_checks(view.state));
    }
}

struct Reactions;

impl Hooks for Reactions {
    fn verify(&self, state: &MetaState) -> Result<(), &'static str> {
        let Tables { assignments, guests, guest_members, .. } = &state.features.plans;
        if !assignments.keys().chain(guest_members.keys()).all(|volume| state.any_volume(*volume).is_some()) {
            return Err("a plan or a guest is assigned to a missing volume");
        }
        if !guest_members.values().filter_map(|row| row.guest).all(|guest| guests.contains_key(&guest)) {
            return Err("a volume belongs to a missing guest");
        }
        Ok(())
    }

    fn on(&self, state: &mut MetaState, fact: Fact) {
        match fact {
            Fact::Loaded => {
                for volume in Vec::from_iter(state.volumes().keys().copied()) {
                    members::index(state, volume);
                }
                state.features.plans.changed.clear();
            }
            Fact::LevelRaised { at, from }
                if from < FeatureLevel::V0_4 && state.level() >= FeatureLevel::V0_4 =>
            {
                identity::derive_rows(state, at);
            }
            Fact::VolumeChanged(volume) => {
                members::index(state, volume);
                identity::note(state, volume, Cause::Changed);
            }
            Fact::GuestNamed(volume) => identity::note(state, volume, Cause::Labelled),
            Fact::CommandEnded { at, caller } => {
                identity::follow_changes(state, at, caller);
                assignments::follow_changes(state, at);
            }
            Fact::VolumeErased(volume) => {
                state.features.plans.assignments.remove(&volume);
                identity::forget(state, volume);
            }
            _ => {}
        }
    }
}
