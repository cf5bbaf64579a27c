//! Decides which plan each guest has, and applies the command that changes a plan.

use super::members::{labelled, takes_plan};
use super::spec::keeps_anything;
use crate::core::calls::call::Result;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::tables::changelog::Change;
use crate::features::projects;
use crate::features::protection::snapshots::policy::commands::set_policy;
use crate::state::MetaState;
use crate::stored::{FormerWindow, PlanAssignment, PlanChange, TakeSnapshots, ViewId};
use prost::Message;
use proto::VolumeId;
use proto::checksum::xxh3;
use proto::compat::FeatureLevel;
use proto::names::project_of;
use schema::guests::GuestKey;
use schema::refusal::{AdminRefusal, RecordRefusal};
use schema::rows::Lineage;
use schema::v1::PlanSpec;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the row of a volume, which may be in the trash.
pub(crate) fn assignment(state: &MetaState, volume: VolumeId) -> Option<&PlanAssignment> {
    state.features.plans.assignments.get(&volume)
}

/// Returns the plan of a volume's guest.
pub fn plan_of(state: &MetaState, volume: VolumeId) -> Option<&PlanSpec> {
    super::all(state).get(assignment(state, volume)?.plan.as_ref()?)
}

/// Returns the age in milliseconds at which the volume's rewind points expire. It exceeds the window of its plan while
/// points remain that were recorded under a longer one.
pub fn history_lifetime_ms(state: &MetaState, volume: VolumeId) -> u64 {
    let Some(row) = assignment(state, volume) else { return 0 };
    let former = row
        .former
        .as_ref()
        .filter(|former| state.history(volume).next().is_some_and(|(oldest, _)| oldest < former.head.key()));
    row.window_ms.max(former.map_or(0, |former| former.window_ms))
}

/// Returns a value that changes whenever a plan does.
pub fn plans_hash(state: &MetaState) -> u64 {
    super::all(state).values().fold(0, |hash, spec| xxh3(hash, &spec.encode_to_vec()))
}

/// The plans by their targets.
pub(super) struct Targets<'a>(BTreeMap<&'a str, &'a PlanSpec>);

impl<'a> Targets<'a> {
    /// A later plan takes a target from an earlier one.
    pub fn of(plans: impl Iterator<Item = &'a PlanSpec>) -> Targets<'a> {
        Targets(
            plans
                .flat_map(|plan| plan.applies_to.iter().map(move |target| (target.as_str(), plan)))
                .collect(),
        )
    }

    pub fn get(&self, target: &str) -> Option<(&'a str, &'a PlanSpec)> {
        self.0.get_key_value(target).map(|(target, plan)| (*target, *plan))
    }

    /// Returns the target that names the guest, and its plan.
    pub fn own(&self, guest: &GuestKey) -> Option<(&'a str, &'a PlanSpec)> {
        self.get(&format!("guest:{}", guest.full_name()))
            .or_else(|| self.get(&format!("guest:{}", guest.name)))
    }

    /// Returns the target through which a guest gets its plan, and that plan.
    pub fn resolve(&self, state: &MetaState, guest: &GuestKey) -> Option<(&'a str, &'a PlanSpec)> {
        self.resolve_for(state, guest, labelled(state).get(guest)?.iter().copied())
    }

    /// Like [`Targets::resolve`], as if the guest had these volumes, from the oldest to the newest.
    pub fn resolve_for(
        &self,
        state: &MetaState,
        guest: &GuestKey,
        volumes: impl DoubleEndedIterator<Item = VolumeId>,
    ) -> Option<(&'a str, &'a PlanSpec)> {
        let find = |kind: &str, name: &str| self.get(&format!("{kind}:{name}"));
        let own = self.own(guest);
        let inherited =
            project_of(&guest.name).and_then(|name| find("project", name)).or_else(|| self.get("cluster"));
        // Of equal offers the last one wins, which is that of the oldest disk.
        let disks = volumes.rev().filter(|disk| takes_plan(state, *disk));
        let offers = disks.filter_map(|disk| {
            let by_class = projects::class_of(state, disk).and_then(|name| find("class", name));
            Some((own.or(by_class).or(inherited)?, by_class.is_some()))
        });
        // A scratch disk must not take the protection away from the rest of its guest.
        let best = offers.max_by_key(|((_, plan), is_by_class)| {
            (!plan.backups.is_empty(), keeps_anything(plan), *is_by_class)
        });
        best.map(|(offer, _)| offer)
    }
}

/// Reassigns the guests whose disks the current command has changed.
pub(super) fn follow_changes(state: &mut MetaState, at: u64) {
    let guests = std::mem::take(&mut state.features.plans.changed);
    let is_unused = super::all(state).is_empty() && state.features.plans.assignments.is_empty();
    if !guests.is_empty() && !is_unused {
        reassign(state, at, &guests, None);
    }
}

fn reassign(state: &mut MetaState, at: u64, guests: &BTreeSet<GuestKey>, change: Option<&PlanChange>) {
    let targets = Targets::of(super::all(state).values());
    let policies =
        BTreeMap::from_iter(state.schedules_of::<TakeSnapshots>().map(|(id, row)| (&row.name, id)));
    let mut updates = Vec::new();
    for guest in guests {
        let plan = targets.resolve(state, guest).map(|(_, plan)| plan);
        for &volume in labelled(state).get(guest).into_iter().flatten() {
            let plan = plan.filter(|_| takes_plan(state, volume));
            let policy = plan.and_then(|plan| policies.get(&plan.name).copied());
            updates.push((volume, next_assignment(state, volume, plan, change), policy));
        }
    }
    for (volume, row, policy) in updates {
        set_policy(state, at, volume, policy);
        if row == PlanAssignment::default() {
            state.features.plans.assignments.remove(&volume);
        } else {
            state.features.plans.assignments.insert(volume, row);
        }
    }
    // The scheduler has grouped its slots by the previous guests.
    state.record_change(Change::Schedules);
}

/// Returns the row of a volume that gets `plan`, either through `change` or as a side effect of another command.
fn next_assignment(
    state: &MetaState,
    volume: VolumeId,
    plan: Option<&PlanSpec>,
    change: Option<&PlanChange>,
) -> PlanAssignment {
    let mut row = assignment(state, volume).cloned().unwrap_or_default();
    let window_ms = plan.map_or(0, |plan| plan.rewind_ms);
    if change.is_some_and(|change| change.shortened.contains(&volume)) {
        row.former = None;
    } else if window_ms < row.window_ms {
        let branch = state.volumes()[&volume].branch;
        let head = ViewId { branch, generation: state.branches()[&branch].generation };
        row.former = Some(FormerWindow { window_ms: history_lifetime_ms(state, volume), head });
    }
    row.window_ms = window_ms;
    row.plan = plan.map(|plan| plan.name.clone());

    let backs_up = |plan: &PlanSpec| !plan.backups.is_empty();
    let is_intended = change.is_some_and(|change| row.plan.as_ref() == Some(&change.name));
    if plan.is_some_and(backs_up) || is_intended {
        row.has_lost_backups = false;
    } else if change.is_none() && plan_of(state, volume).is_some_and(backs_up) {
        // A new disk may pass through the cluster's plan before it gets its labels. It has no lineage yet.
        row.has_lost_backups = state.backups().find::<Lineage>(&volume.0.to_string()).is_some();
    }
    row
}

impl PlanChange {
    fn check(&self, state: &MetaState, at: u64) -> Result<()> {
        if self.plans_hash != plans_hash(state) {
            return Err(RecordRefusal::Conflict { key: format!("plan {}", self.name) }.into());
        }
        let has_own_spec = self.spec.as_ref().is_none_or(|spec| spec.name == self.name);
        let has_own_schedule = self
            .snapshots
            .as_ref()
            .is_none_or(|row| row.name == self.name && row.action.get::<TakeSnapshots>().is_some());
        if !has_own_spec || !has_own_schedule {
            return Err(RecordRefusal::Invalid {
                problem: "the parts of a plan must belong together".into(),
            }
            .into());
        }
        self.backups.check(state, at)
    }
}

impl Apply for PlanChange {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        self.check(state, at)?;
        let specs = &mut state.features.plans.specs;
        specs.remove(&self.name);
        if let Some(spec) = &self.spec {
            let taken = BTreeSet::from_iter(&spec.applies_to);
            for other in specs.values_mut() {
                other.applies_to.retain(|target| !taken.contains(target));
            }
            specs.insert(self.name.clone(), spec.clone());
        }
        if let Some(row) = &self.snapshots {
            state.put_schedule(row.clone());
        } else if let Some((id, _)) = state.schedule_named::<TakeSnapshots>(&self.name) {
            state.remove_schedule(id);
        }
        let guests = BTreeSet::from_iter(labelled(state).keys().cloned());
        reassign(state, at, &guests, Some(self));
        Ok(AdminResponse::of(&self.backups.write(state, at)))
    }

    fn level(&self) -> FeatureLevel {
        let has_new_field = self.spec.as_ref().is_some_and(|spec| spec.needs_no_backups);
        if has_new_field { FeatureLevel::V0_4 } else { FeatureLevel::FIRST }
    }

    fn is_retried_after(&self, refusal: &AdminRefusal) -> bool {
        matches!(refusal, AdminRefusal::Record(RecordRefusal::Conflict { .. }))
    }
}
