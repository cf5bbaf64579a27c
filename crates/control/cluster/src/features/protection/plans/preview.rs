//! The effects that setting a plan would have.

use super::assignments::{Targets, history_lifetime_ms, plan_of};
use super::losses::Losses;
use super::members::{display_name, find_guest, is_listed, labelled, takes_plan};
use super::spec;
use crate::core::calls::call::Result;
use crate::features::projects;
use crate::features::protection::backups::context::BackupContext;
use crate::features::protection::snapshots::policy::commands::{check_room, max_snapshots, policy_of};
use crate::state::MetaState;
use proto::VolumeId;
use proto::text::abbreviate;
use schema::rows::ScheduleRow;
use schema::v1::{PlanLoss, PlanSpec};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Effects {
    /// The guests to which the plan would apply.
    pub guests: Vec<String>,
    /// Their volumes.
    pub disks: Vec<VolumeId>,
    /// As in `PlanChange`.
    pub snapshots: Option<ScheduleRow>,
    /// As in `PlanChange`.
    pub shortened: BTreeSet<VolumeId>,
    pub losses: Vec<PlanLoss>,
    pub notes: Vec<String>,
}

impl Effects {
    /// Fails if the plan is invalid, or if its snapshots do not fit the quota of a volume.
    pub fn of(cx: &BackupContext, spec: &PlanSpec) -> Result<Effects> {
        let state = cx.state;
        spec::check(cx, spec)?;
        let mut effects = Effects {
            snapshots: spec::snapshot_schedule(spec, cx.now_ms),
            notes: target_notes(state, spec),
            ..Effects::default()
        };
        let is_this = |plan: Option<&PlanSpec>| plan.is_some_and(|plan| plan.name == spec.name);
        let targets =
            Targets::of(super::all(state).values().filter(|plan| plan.name != spec.name).chain([spec]));
        let mut losses = Losses::default();
        let mut leaving = BTreeSet::new();
        let mut consequences = BTreeMap::<String, Vec<String>>::new();
        for (guest, volumes) in labelled(state) {
            let disks = Vec::from_iter(volumes.iter().copied().filter(|disk| takes_plan(state, *disk)));
            let old = disks.first().and_then(|disk| plan_of(state, *disk));
            let new = targets.resolve(state, guest).map(|(_, plan)| plan);
            if is_this(new) {
                effects.guests.extend(is_listed(state, guest).then(|| display_name(state, guest)));
                effects.disks.extend(&disks);
            } else if is_this(old) {
                leaving.extend(disks.iter().copied());
            }
            for text in old.map(|old| consequences_of(old, new)).unwrap_or_default() {
                consequences.entry(text).or_default().push(display_name(state, guest));
            }

            // An unrelated edit of the plan must not end a former window of its guests.
            let window_ms = new.map_or(0, |plan| plan.rewind_ms);
            let is_chosen =
                old.is_some_and(|old| window_ms < old.rewind_ms) || (is_this(new) && !is_this(old));
            for disk in disks {
                if is_chosen && window_ms < history_lifetime_ms(state, disk) {
                    effects.shortened.insert(disk);
                    losses.add_minutes(cx, disk, window_ms);
                }
            }
        }
        effects.check_quotas(state)?;
        losses.add_snapshots(state, spec, &leaving, cx.now_ms);
        for entry in &spec.backups {
            losses.add_backups(cx, &spec.name, entry);
        }
        effects.losses = losses.into_list();
        effects
            .notes
            .extend(consequences.iter().map(|(text, guests)| format!("{text}: {}", abbreviate(guests))));
        Ok(effects)
    }

    /// Checks the volumes for which the plan would reserve more than now. One that is already late for its quota must
    /// not block every other edit.
    fn check_quotas(&self, state: &MetaState) -> Result<()> {
        let Some(new) = &self.snapshots else { return Ok(()) };
        for &disk in &self.disks {
            let old = policy_of(state, disk).map(|id| &state.schedules()[&id]);
            if old.is_none_or(|old| old.name != new.name || max_snapshots(old) < max_snapshots(new)) {
                check_room(state, disk, new)?;
            }
        }
        Ok(())
    }

    /// Returns the value that confirms the losses, or an empty one if there are none. It omits their numbers, which
    /// change every minute.
    pub fn confirmation(&self, state: &MetaState, spec: &PlanSpec) -> String {
        if self.losses.is_empty() {
            return String::new();
        }
        let change = format!("{:?} {spec:?}", super::all(state).get(&spec.name));
        let fields =
            Vec::from_iter(self.losses.iter().map(|loss| loss.guest.as_str()).chain([change.as_str()]));
        let hash = schema::audit::hash(&fields);
        format!("{:032x}", u128::from_be_bytes(*hash.first_chunk().expect("the hash has 32 bytes")))
    }
}

/// Describes what a guest loses or keeps, other than points, if it gets `new` instead of `old`.
fn consequences_of(old: &PlanSpec, new: Option<&PlanSpec>) -> Vec<String> {
    let name = &old.name;
    let mut texts = Vec::new();
    if spec::keeps_anything(old) && !new.is_some_and(spec::keeps_anything) {
        texts.push("These guests will no longer be protected".to_owned());
    } else if !old.backups.is_empty() && new.is_none_or(|new| new.backups.is_empty()) {
        texts.push("These guests will no longer be backed up".to_owned());
    }
    let same = new.filter(|new| new.name == *name);
    if old.snapshots.is_some() && same.is_none_or(|same| same.snapshots.is_none()) {
        texts.push(format!(
            "The snapshots that plan {name} has taken of these guests stay until you delete them"
        ));
    }
    for repository in old.backups.iter().map(|entry| &entry.repository) {
        if same.is_none_or(|same| same.backups.iter().all(|entry| entry.repository != *repository)) {
            texts.push(format!("The backups that plan {name} has made of these guests stay in {repository} until you delete them"));
        }
    }
    texts
}

/// Names the targets that another plan has now, and those that do not exist.
fn target_notes(state: &MetaState, spec: &PlanSpec) -> Vec<String> {
    let present = Targets::of(super::all(state).values());
    let mut notes = Vec::new();
    for target in &spec.applies_to {
        if let Some((_, other)) = present.get(target).filter(|(_, other)| other.name != spec.name) {
            notes.push(format!("Plan {} will no longer apply to {target}", other.name));
        }
        let Some((kind, name)) = target.split_once(':') else { continue };
        let exists = match kind {
            "project" => state.project(name).is_some(),
            "class" => projects::class_named(state, name).is_some(),
            _ => !matches!(find_guest(state, name), Ok(None)),
        };
        if exists {
            continue;
        }
        notes.push(match state.volume_named(name).filter(|_| kind == "guest") {
            Some((disk, _)) => format!(
                "{target} has no effect, because {name} is a disk of guest {}",
                super::guest_name(state, disk)
            ),
            None => format!("No {kind} is named {name} yet; the plan will apply once there is one"),
        });
    }
    notes
}
