//! Which tier each volume is in, and what the lifecycle rules ask for. See `docs/guides/lifecycle.md`.

use super::{Action, Tier};
use crate::backups::matches_pattern;
use crate::backups::state::{BackupState, Stored};
use crate::tiers::RuleMeaning;
use proto::text::format_size;
use schema::rows::{AgeReset, ColdVolume, Rule, TierConfig, Timeline};
use schema::selector::Selector;
use schema::snapshots::Keeper;
use schema::v1;
use std::collections::BTreeMap;

const DAY_MS: u64 = 86_400_000;
/// The period over which a volume's accesses are averaged.
const ACCESS_WINDOW_MS: u64 = 30 * DAY_MS;
/// The number of attaches that metad remembers for each volume.
const ATTACHES_KEPT: usize = 32;

/// The volumes, and the rows that assign them to tiers.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    /// The rows, and the timeline that turns dates into ages.
    pub records: BackupState,
    /// The volumes, without those in the trash.
    pub volumes: Vec<v1::VolumeSummary>,
}

/// Something that a rule asks for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Step {
    /// The name of the rule.
    pub rule: String,
    /// The name of the volume.
    pub volume: String,
    /// Its ID.
    pub volume_id: u64,
    /// The name of its snapshot, if the step concerns one.
    pub snapshot: Option<String>,
    /// The action to take.
    pub action: Action,
    /// The object's age in milliseconds.
    pub age_ms: u64,
    /// The object's size, in the sense of [`v1::LifecycleRule::min_bytes`].
    pub bytes: u64,
    /// Why the step is not taken, if it is not.
    pub obstacle: Option<String>,
}

impl Step {
    /// Returns the step in the API.
    #[must_use]
    pub fn to_api(&self) -> v1::LifecycleStep {
        v1::LifecycleStep {
            object: self.object(),
            volume_id: self.volume_id,
            rule: self.rule.clone(),
            action: self.action.to_api().into(),
            age_ms: self.age_ms,
            bytes: self.bytes,
            obstacle: self.obstacle.clone(),
        }
    }

    /// Returns the step, unless its action is unknown.
    #[must_use]
    pub fn from_api(step: v1::LifecycleStep) -> Option<Step> {
        let action = Action::from_api(step.action())?;
        let v1::LifecycleStep { object, volume_id, rule, age_ms, bytes, obstacle, .. } = step;
        let mut names = object.split('@').map(String::from);
        let volume = names.next()?;
        let snapshot = names.next();
        Some(Step { rule, volume, volume_id, snapshot, action, age_ms, bytes, obstacle })
    }

    /// Returns `VOLUME` or `VOLUME@SNAPSHOT`.
    #[must_use]
    pub fn object(&self) -> String {
        self.snapshot.as_ref().map_or_else(|| self.volume.clone(), |name| format!("{}@{name}", self.volume))
    }
}

impl Inventory {
    /// Returns the settings of a tier, if it has been set up.
    #[must_use]
    pub fn config(&self, tier: Tier) -> Option<TierConfig> {
        self.records.value(tier.as_str())
    }

    /// Returns the row of a volume's cold copy, if it has one.
    #[must_use]
    pub fn cold_copy(&self, volume: &v1::VolumeSummary) -> Option<ColdVolume> {
        self.records.value(&volume.id.to_string())
    }

    /// Returns the tier of a volume, which is `None` if its pool is in no tier, and the bytes that it has there.
    #[must_use]
    pub fn placement(&self, volume: &v1::VolumeSummary) -> (Option<Tier>, u64) {
        if let Some(cold) = self.cold_copy(volume).filter(|cold| cold.state().is_cold()) {
            return (Some(Tier::Cold), cold.bytes);
        }
        let has_pool = |tier: &Tier| self.config(*tier).is_some_and(|config| config.location == volume.pool);
        ([Tier::Hot, Tier::Warm].into_iter().find(has_pool), volume.used.unwrap_or(0))
    }

    /// Returns the number of volumes in a tier, and their bytes.
    #[must_use]
    pub fn usage(&self, tier: Tier) -> (usize, u64) {
        let placements = self.volumes.iter().map(|volume| self.placement(volume));
        let inside = placements.filter(|(found, _)| *found == Some(tier));
        inside.fold((0, 0), |(count, sum), (_, bytes)| (count + 1, sum + bytes))
    }

    /// Returns the settings of a tier if it can take `bytes` more.
    ///
    /// # Errors
    ///
    /// Returns a clause that says why it cannot.
    pub fn admit(&self, tier: Tier, bytes: u64) -> Result<TierConfig, String> {
        let config = self.config(tier).ok_or_else(|| format!("the {tier} tier has not been set up"))?;
        match config.max_bytes.filter(|max| self.usage(tier).1.saturating_add(bytes) > *max) {
            Some(max) => Err(format!("the {tier} tier would exceed its maximum of {}", format_size(max))),
            None => Ok(config),
        }
    }

    /// Returns what `rules` ask for at the time `now_ms`. `snapshots` are those of all volumes.
    #[must_use]
    pub fn evaluate(&self, rules: &[Stored<Rule>], snapshots: &[v1::Snapshot], now_ms: u64) -> Vec<Step> {
        let mut by_volume: BTreeMap<&str, Vec<&v1::Snapshot>> = BTreeMap::new();
        for (name, snapshot) in
            snapshots.iter().filter_map(|snapshot| Some((snapshot.name.as_ref()?, snapshot)))
        {
            by_volume.entry(&name.volume).or_default().push(snapshot);
        }
        let mut steps = Vec::new();
        let mut incoming = BTreeMap::<Tier, u64>::new();
        for volume in self.volumes.iter().filter(|volume| volume.retired_name.is_empty()) {
            let snapshots = by_volume.remove(volume.name.as_str()).unwrap_or_default();
            let own = self.volume_step(rules, volume, &snapshots, now_ms);
            // The snapshots go where their volume goes.
            let leaves = |step: &Step| step.obstacle.is_none() && step.action >= Action::Move(Tier::Cold);
            if volume.hold.is_none() && !own.as_ref().is_some_and(leaves) {
                steps.extend(snapshots.iter().filter_map(|snapshot| {
                    snapshot_step(&self.records.timeline, rules, volume, snapshot, now_ms)
                }));
            }
            steps.extend(own);
        }
        for step in steps.iter_mut().filter(|step| step.obstacle.is_none()) {
            if let Action::Move(tier) = step.action {
                // The backups of single snapshots do not count towards the tier.
                let earlier = incoming.entry(tier).or_default();
                let bytes = step.snapshot.as_ref().map_or(step.bytes, |_| 0);
                step.obstacle = self.admit(tier, *earlier + bytes).err();
                *earlier += if step.obstacle.is_none() { bytes } else { 0 };
            }
        }
        steps
    }

    fn volume_step(
        &self,
        rules: &[Stored<Rule>],
        volume: &v1::VolumeSummary,
        snapshots: &[&v1::Snapshot],
        now_ms: u64,
    ) -> Option<Step> {
        let (tier, bytes) = self.placement(volume);
        let selects = |rule: &Rule| {
            let from = rule.spec.source_tier();
            // A volume that has reached the rule's tier still counts, so that no other rule moves it back.
            let is_in_tier = from.is_none() || from == tier || tier.map(Action::Move) == rule.spec.effect();
            !rule.spec.snapshots
                && is_in_tier
                && meets(&rule.spec, volume, self.age_ms(volume, rule, now_ms), bytes)
                && rule
                    .spec
                    .max_accesses_per_day
                    .is_none_or(|max| accesses_per_day(&self.records.timeline, volume, now_ms) < max)
        };
        let (rule, action) = winner(rules, selects)?;
        let is_cold = tier == Some(Tier::Cold);
        if matches!(action, Action::Move(target) if is_cold || tier == Some(target)) {
            return None;
        }
        let obstacle = match &volume.hold {
            Some(hold) if !is_cold => Some(format!("it is on hold ({})", hold.kind())),
            _ if snapshots.iter().any(|snapshot| snapshot.protect_until_ms > now_ms) => {
                Some("it has a protected snapshot".into())
            }
            _ => None,
        };
        Some(Step {
            rule: rule.name.clone(),
            volume: volume.name.clone(),
            volume_id: volume.id,
            snapshot: None,
            action,
            age_ms: self.age_ms(volume, &rule.value, now_ms),
            bytes,
            obstacle,
        })
    }

    /// Returns for how long a volume has not been used.
    fn age_ms(&self, volume: &v1::VolumeSummary, rule: &Rule, now_ms: u64) -> u64 {
        let Some(usage) = volume.usage.as_ref().filter(|_| !volume.in_use) else { return 0 };
        // A recovery of the metadata leaves volumes whose last use is not known.
        let last_used_ms = if usage.last_used_ms == 0 { rule.changed_ms } else { usage.last_used_ms };
        let reset_ms = self.records.value::<AgeReset>(&volume.id.to_string()).map(|reset| reset.since_ms);
        let dates = [usage.created_ms, last_used_ms].into_iter().chain(reset_ms);
        dates.map(|date| self.records.age_ms(date, now_ms)).min().unwrap_or(0)
    }
}

fn accesses_per_day(timeline: &Timeline, volume: &v1::VolumeSummary, now_ms: u64) -> f64 {
    let Some(usage) = volume.usage.as_ref().filter(|_| !volume.in_use) else { return f64::INFINITY };
    let age_ms = |date| timeline.age_ms(date, now_ms);
    let mut window_ms = ACCESS_WINDOW_MS.min(age_ms(usage.created_ms));
    if usage.attaches_ms.len() >= ATTACHES_KEPT {
        window_ms = window_ms.min(age_ms(usage.attaches_ms[0]));
    }
    let attaches = usage.attaches_ms.iter().filter(|date| age_ms(**date) <= window_ms).count();
    attaches as f64 * DAY_MS as f64 / window_ms.max(DAY_MS) as f64
}

/// Returns whether an object, of which only the name and the labels are read, meets the conditions that apply to both
/// volumes and snapshots.
fn meets(rule: &v1::LifecycleRule, object: &v1::VolumeSummary, age_ms: u64, bytes: u64) -> bool {
    let has_labels = |text: &String| text.parse::<Selector>().is_ok_and(|selector| selector.matches(object));
    rule.pattern.as_ref().is_none_or(|pattern| matches_pattern(pattern, &object.name))
        && rule.selector.as_ref().is_none_or(has_labels)
        && rule.min_age_ms.is_none_or(|min| age_ms >= min)
        && rule.min_bytes.is_none_or(|min| bytes >= min)
}

/// Returns the selecting rule that goes furthest, and its action. Among equals, the first wins.
fn winner(rules: &[Stored<Rule>], selects: impl Fn(&Rule) -> bool) -> Option<(&Stored<Rule>, Action)> {
    let selecting = rules.iter().rev().filter(|rule| selects(&rule.value));
    selecting.filter_map(|rule| Some((rule, rule.value.spec.effect()?))).max_by_key(|(_, action)| *action)
}

fn snapshot_step(
    timeline: &Timeline,
    rules: &[Stored<Rule>],
    volume: &v1::VolumeSummary,
    snapshot: &v1::Snapshot,
    now_ms: u64,
) -> Option<Step> {
    let name = snapshot.name.as_ref()?.snapshot.clone();
    let labels = snapshot.labels.clone();
    let object = v1::VolumeSummary { name: format!("{}@{name}", volume.name), labels, ..Default::default() };
    // Policies have their own retention, and a safety snapshot may be the only copy of its data.
    if !snapshot.sealed || snapshot.purpose().keeper() != Keeper::User {
        return None;
    }
    let age_ms = timeline.age_ms(snapshot.created_ms, now_ms);
    let (rule, action) =
        winner(rules, |rule| rule.spec.snapshots && meets(&rule.spec, &object, age_ms, snapshot.size))?;
    let obstacle = match snapshot.clones.is_empty() {
        _ if snapshot.protect_until_ms > now_ms => Some("it is protected".into()),
        false => Some("it has clones".into()),
        true => None,
    };
    Some(Step {
        rule: rule.name.clone(),
        volume: volume.name.clone(),
        volume_id: volume.id,
        snapshot: Some(name),
        action,
        age_ms,
        bytes: snapshot.size,
        obstacle,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backups::state::SharedRow;
    use schema::v1::SnapshotPurpose;

    fn rule(name: &str, days: u64, action: Action) -> Stored<Rule> {
        let spec = v1::LifecycleRule {
            enabled: true,
            min_age_ms: Some(days * DAY_MS),
            action: action.to_api().into(),
            ..Default::default()
        };
        Stored { name: name.into(), value: Rule { spec, changed_ms: 0 }, version: 1 }
    }

    /// The volumes have 10 bytes each, and were last used at the time 1. The warm tier has room for one.
    fn inventory(volumes: &[(&str, &str)]) -> Inventory {
        let volume = |(name, pool): &(&str, &str)| v1::VolumeSummary {
            name: (*name).into(),
            pool: (*pool).into(),
            used: Some(10),
            usage: Some(v1::VolumeUse { created_ms: 0, last_used_ms: 1, attaches_ms: vec![1] }),
            ..Default::default()
        };
        let tiers = [("hot", "fast", None), ("warm", "bulk", Some(15)), ("cold", "offsite", None)];
        let mut records = BackupState::default();
        for (name, location, max_bytes) in tiers {
            let config = TierConfig { location: location.into(), max_bytes, cost_per_gb: 0.0 };
            records.tables.put(&config.to_row(name)).unwrap();
        }
        Inventory { records, volumes: volumes.iter().map(volume).collect() }
    }

    fn outcome(
        inventory: &Inventory,
        rules: &[Stored<Rule>],
        snapshots: &[v1::Snapshot],
        day: u64,
    ) -> Vec<String> {
        let describe = |step: Step| {
            format!("{}: {}", step.object(), step.obstacle.clone().unwrap_or(step.action.to_string()))
        };
        inventory.evaluate(rules, snapshots, day * DAY_MS + 1).into_iter().map(describe).collect()
    }

    #[test]
    fn the_furthest_action_wins_and_a_full_tier_takes_no_more() {
        let rules = [rule("a", 30, Action::Move(Tier::Warm)), rule("b", 90, Action::Move(Tier::Cold))];
        let mut inventory = inventory(&[("attached", "fast"), ("x", "fast"), ("y", "other")]);
        inventory.volumes[0].in_use = true;
        assert!(outcome(&inventory, &rules, &[], 29).is_empty());
        let full = "y: the warm tier would exceed its maximum of 15 B";
        assert_eq!(outcome(&inventory, &rules, &[], 30), ["x: move to warm", full]);
        assert_eq!(outcome(&inventory, &rules, &[], 90), ["x: move to cold", "y: move to cold"]);
    }

    #[test]
    fn a_rule_selects_no_safety_snapshot_whatever_its_name() {
        let snapshot = |name: &str, purpose: SnapshotPurpose| v1::Snapshot {
            name: Some(v1::SnapshotName { volume: "x".into(), snapshot: name.into() }),
            sealed: true,
            purpose: purpose.into(),
            ..Default::default()
        };
        let all = [
            snapshot("before-rollback-1", SnapshotPurpose::Manual),
            snapshot("a", SnapshotPurpose::Safety),
            snapshot("b", SnapshotPurpose::Backup),
        ];
        let inventory = inventory(&[("x", "fast")]);
        let mut rules = [rule("old", 1, Action::Delete)];
        rules[0].value.spec.snapshots = true;
        assert_eq!(outcome(&inventory, &rules, &all, 2), ["x@before-rollback-1: delete"]);
        rules[0].value.spec.pattern = Some("*@a".into());
        assert!(outcome(&inventory, &rules, &all, 2).is_empty());
    }

    #[test]
    fn a_rule_cannot_rely_on_a_mark_as_if_it_were_a_label() {
        let mut spec = rule("old", 1, Action::Delete).value.spec;
        spec.snapshots = true;
        for (selector, is_valid) in [("app=blockd.io", true), ("app=db, !blockd.imported", false)] {
            spec.selector = Some(selector.into());
            assert_eq!(spec.validate().is_ok(), is_valid, "{selector}");
        }
    }

    #[test]
    fn two_rules_do_not_move_a_volume_back_and_forth() {
        let mut rules = [rule("down", 30, Action::Move(Tier::Warm)), rule("up", 0, Action::Move(Tier::Hot))];
        rules[0].value.spec.set_from(v1::TierLevel::Hot);
        assert_eq!(outcome(&inventory(&[("x", "bulk")]), &rules, &[], 29), ["x: move to hot"]);
        assert!(outcome(&inventory(&[("x", "bulk")]), &rules, &[], 31).is_empty());
    }

    #[test]
    fn a_volume_without_a_known_use_ages_from_the_change_of_the_rule() {
        let mut rules = [rule("a", 7, Action::Delete)];
        let mut inventory = inventory(&[("x", "fast")]);
        rules[0].value.changed_ms = 100 * DAY_MS;
        inventory.volumes[0].usage = Some(v1::VolumeUse::default());
        assert!(outcome(&inventory, &rules, &[], 106).is_empty());
        assert_eq!(outcome(&inventory, &rules, &[], 107), ["x: delete"]);
    }

    #[test]
    fn accesses_are_averaged_over_the_attaches_that_are_known() {
        let rate = |attaches_ms| {
            let usage = Some(v1::VolumeUse { created_ms: 0, last_used_ms: 1, attaches_ms });
            accesses_per_day(
                &Timeline::default(),
                &v1::VolumeSummary { usage, ..Default::default() },
                100 * DAY_MS,
            )
        };
        assert_eq!(rate([10, 71, 80, 99].map(|day| day * DAY_MS).into()), 0.1);
        assert_eq!(rate(vec![96 * DAY_MS; ATTACHES_KEPT]), 8.0);
    }

    #[test]
    fn protection_stops_rules_and_policies_keep_their_snapshots() {
        let mut rules = [rule("snapshots", 1, Action::Delete), rule("volumes", 1, Action::Move(Tier::Warm))];
        rules[0].value.spec.snapshots = true;
        let snapshot = |name: &str, protect_until_ms, purpose: SnapshotPurpose| v1::Snapshot {
            name: Some(v1::SnapshotName { volume: "x".into(), snapshot: name.into() }),
            sealed: true,
            protect_until_ms,
            purpose: purpose.into(),
            ..Default::default()
        };
        let snapshots = [
            snapshot("old", 0, SnapshotPurpose::Manual),
            snapshot("kept", u64::MAX, SnapshotPurpose::Manual),
            snapshot("auto", 0, SnapshotPurpose::Scheduled),
        ];
        let expected = ["x@old: delete", "x@kept: it is protected", "x: it has a protected snapshot"];
        assert_eq!(outcome(&inventory(&[("x", "fast")]), &rules, &snapshots, 2), expected);
    }
}
