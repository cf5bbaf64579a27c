//! The section `plans`: its form, its steps and its export.

use super::changes::{Consent, Planner, Request, Step, transition};
use super::file::{File, Problem, Text};
use crate::values;
use grpc::v1::{self, ConfigKind as Kind};
use proto::text::{count, format_minute, format_ms};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A protection plan. An entry is complete, so the plan loses any part that it omits.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlanEntry {
    #[serde(rename = "for")]
    targets: BTreeSet<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rewind: Option<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    snapshots: Option<Snapshots>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    backups: Vec<Backups>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    needs_no_backups: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Snapshots {
    schedule: String,
    keep: Keep,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Backups {
    repository: Text,
    schedule: String,
    keep: Keep,
    #[serde(skip_serializing_if = "Option::is_none")]
    test_schedule: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    test_hook: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    freeze_hook: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    thaw_hook: Option<String>,
}

/// The retention rules of snapshots or backups.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Keep {
    #[serde(skip_serializing_if = "is_zero")]
    last: u32,
    #[serde(skip_serializing_if = "is_zero")]
    hourly: u32,
    #[serde(skip_serializing_if = "is_zero")]
    daily: u32,
    #[serde(skip_serializing_if = "is_zero")]
    weekly: u32,
    #[serde(skip_serializing_if = "is_zero")]
    monthly: u32,
    #[serde(skip_serializing_if = "is_zero")]
    yearly: u32,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl Keep {
    fn of(retention: Option<v1::Retention>) -> Keep {
        let v1::Retention { last, hourly, daily, weekly, monthly, yearly } = retention.unwrap_or_default();
        Keep { last, hourly, daily, weekly, monthly, yearly }
    }

    fn to_api(self) -> v1::Retention {
        let Keep { last, hourly, daily, weekly, monthly, yearly } = self;
        v1::Retention { last, hourly, daily, weekly, monthly, yearly }
    }

    fn to_text(self) -> String {
        let rules = [
            ("last", self.last),
            ("hourly", self.hourly),
            ("daily", self.daily),
            ("weekly", self.weekly),
            ("monthly", self.monthly),
            ("yearly", self.yearly),
        ];
        let used = rules.into_iter().filter(|(_, number)| *number > 0);
        Vec::from_iter(used.map(|(rule, number)| format!("{rule}={number}"))).join(",")
    }
}

impl PlanEntry {
    pub fn of(spec: v1::PlanSpec) -> PlanEntry {
        let backups = spec.backups.into_iter().map(|backups| Backups {
            repository: Text::new(backups.repository),
            schedule: backups.schedule,
            keep: Keep::of(backups.keep),
            test_schedule: backups.test_schedule,
            test_hook: backups.test_hook,
            freeze_hook: backups.freeze_hook,
            thaw_hook: backups.thaw_hook,
        });
        PlanEntry {
            targets: spec.applies_to.into_iter().map(Text::new).collect(),
            rewind: (spec.rewind_ms > 0).then(|| Text::new(format_ms(spec.rewind_ms))),
            snapshots: spec
                .snapshots
                .map(|part| Snapshots { schedule: part.schedule, keep: Keep::of(part.keep) }),
            backups: backups.collect(),
            needs_no_backups: spec.needs_no_backups,
        }
    }

    fn to_spec(&self, name: &str) -> Result<v1::PlanSpec, Problem> {
        let rewind_ms = match &self.rewind {
            // Without a unit, `rewind: 120` would silently mean two minutes.
            Some(text) if **text != *"none" => values::parse_age(text)
                .map(values::millis)
                .map_err(|_| text.invalid("rewind must be a duration such as 24h, or none"))?,
            _ => 0,
        };
        let mut repositories = BTreeSet::new();
        for Backups { repository, .. } in &self.backups {
            if !repositories.insert(repository) {
                return Err(repository.invalid(format!("plan {name} lists repository {repository} twice")));
            }
        }
        let backups = self.backups.iter().map(|backups| v1::PlanBackups {
            repository: backups.repository.to_string(),
            schedule: backups.schedule.clone(),
            keep: Some(backups.keep.to_api()),
            test_schedule: backups.test_schedule.clone(),
            test_hook: backups.test_hook.clone(),
            freeze_hook: backups.freeze_hook.clone(),
            thaw_hook: backups.thaw_hook.clone(),
        });
        let snapshots = self.snapshots.as_ref().map(|part| v1::PlanSnapshots {
            schedule: part.schedule.clone(),
            keep: Some(part.keep.to_api()),
        });
        Ok(v1::PlanSpec {
            name: name.into(),
            applies_to: self.targets.iter().map(Text::to_string).collect(),
            rewind_ms,
            snapshots,
            backups: backups.collect(),
            needs_no_backups: self.needs_no_backups,
        })
    }
}

/// Adds a step for each plan that differs from its entry.
pub fn plan(planner: &mut Planner<'_>, file: &File) -> Result<(), Problem> {
    let mut listed = BTreeMap::<&str, u64>::new();
    for target in file.plans.values().flat_map(|entry| &entry.targets) {
        // The two plans would take the target from each other on every run.
        if let Some(line) = listed.insert(target, target.line) {
            return Err(target.invalid(format!("{target} has another plan in line {line}")));
        }
    }
    let stored = &planner.state.plans;
    let mut entries = Vec::from_iter(&file.plans);
    // A guest gets its new plan before the old one lets it go. It would otherwise lose its minutes in between.
    entries.sort_by_key(|&(name, entry)| {
        let mut targets = stored.get(&**name).into_iter().flat_map(|old| &old.applies_to);
        targets.any(|target| !entry.targets.contains(target.as_str()))
    });
    // A project's quota must have room for the snapshots.
    let mut is_dependent = file.projects.keys().any(|name| planner.has_changed(Kind::Project, name));
    for (name, entry) in entries {
        let new = entry.to_spec(name)?;
        let is_new = !stored.contains_key(&**name);
        let mut old = stored.get(&**name).cloned().unwrap_or_default();
        // The step of the plan that takes a target also removes it from this one.
        old.applies_to.retain(|target| {
            entry.targets.contains(target.as_str()) || !listed.contains_key(target.as_str())
        });
        let details = differences(&old, &new);
        if details.is_empty() && !is_new {
            continue;
        }
        let consent = if stops_protecting(&old, &new) { Consent::Confirmation } else { Consent::None };
        let step = Step::new(Kind::Plan, name, details, Request::Plan { spec: new, losses: Vec::new() });
        planner.push(Step { is_new, consent, is_dependent, ..step });
        is_dependent = true;
    }
    Ok(())
}

/// Returns whether some guest may get no more points of a kind. Only the cluster knows whether existing ones are lost.
fn stops_protecting(old: &v1::PlanSpec, new: &v1::PlanSpec) -> bool {
    let is_exemption = new.rewind_ms == 0 && new.snapshots.is_none() && new.backups.is_empty();
    is_exemption
        || (old.rewind_ms > 0 && new.rewind_ms == 0)
        || (old.snapshots.is_some() && new.snapshots.is_none())
        || old.backups.iter().any(|old| new.backups.iter().all(|new| new.repository != old.repository))
        || old.applies_to.iter().any(|target| !new.applies_to.contains(target))
}

fn differences(old: &v1::PlanSpec, new: &v1::PlanSpec) -> Vec<String> {
    let old = settings(old);
    let new = settings(new);
    let keys = BTreeSet::from_iter(old.keys().chain(new.keys()));
    let changed = keys.into_iter().filter(|key| old.get(*key) != new.get(*key));
    changed
        .map(|key| transition(key, old.get(key).map(String::as_str), new.get(key).map(String::as_str)))
        .collect()
}

/// Returns the settings of a plan as texts that do not depend on the order of its lists.
fn settings(spec: &v1::PlanSpec) -> BTreeMap<String, String> {
    let describe =
        |schedule: &str, keep| format!("\"{}\" keep {}", schedule.trim(), Keep::of(keep).to_text());
    let mut targets = spec.applies_to.clone();
    targets.sort();
    let mut all = vec![
        ("for".to_owned(), (!targets.is_empty()).then(|| targets.join(","))),
        ("rewind".to_owned(), (spec.rewind_ms > 0).then(|| format_ms(spec.rewind_ms))),
        ("snapshots".to_owned(), spec.snapshots.as_ref().map(|part| describe(&part.schedule, part.keep))),
    ];
    for backups in &spec.backups {
        for (key, value) in [
            ("backups", Some(describe(&backups.schedule, backups.keep))),
            ("test_schedule", backups.test_schedule.as_ref().map(|text| format!("\"{}\"", text.trim()))),
            ("test_hook", backups.test_hook.clone()),
            ("freeze_hook", backups.freeze_hook.clone()),
            ("thaw_hook", backups.thaw_hook.clone()),
        ] {
            all.push((format!("{key} in {}", backups.repository), value));
        }
    }
    all.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
}

/// Adds the points that a plan's step would delete to that step, so that the user sees and confirms them.
pub fn announce(step: &mut Step, found: Vec<v1::PlanLoss>) {
    for loss in &found {
        let kinds = [(loss.minutes, "minute"), (loss.snapshots, "snapshot"), (loss.backups, "backup")];
        let lost = kinds.into_iter().filter(|(number, _)| *number > 0);
        step.details.push(format!(
            "delete {} of {} from {} to {}",
            Vec::from_iter(lost.map(|(number, noun)| count(number, noun))).join(" and "),
            loss.guest,
            format_minute(loss.oldest_ms),
            format_minute(loss.newest_ms)
        ));
        step.consent = Consent::Confirmation;
    }
    if let Request::Plan { losses, .. } = &mut step.request {
        *losses = found;
    }
}

/// Returns whether the user has seen that this guest loses these kinds of point. The numbers change as time passes.
pub fn is_announced(loss: &v1::PlanLoss, announced: &[v1::PlanLoss]) -> bool {
    announced.iter().any(|known| {
        known.guest == loss.guest
            && (known.minutes > 0 || loss.minutes == 0)
            && (known.snapshots > 0 || loss.snapshots == 0)
            && (known.backups > 0 || loss.backups == 0)
    })
}
