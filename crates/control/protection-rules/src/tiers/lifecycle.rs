//! Lifecycle rules. [`super::evaluation`] evaluates them.

use super::Tier;
use proto::text::{format_ms, format_size};
use schema::selector::Selector;
use schema::v1::{LifecycleAction, LifecycleRule, TierLevel};
use std::fmt;

/// The action of a rule. If several rules select an object, the greatest action wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Action {
    /// Moves it to this tier.
    Move(Tier),
    /// Moves a volume to the trash, or deletes a snapshot.
    Delete,
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Action::Move(tier) => write!(f, "move to {tier}"),
            Action::Delete => f.write_str("delete"),
        }
    }
}

/// The meaning and the validity of a lifecycle rule.
pub trait RuleMeaning {
    /// Returns what happens to the selected objects, or `None` if this release does not know the action or the tier.
    #[must_use]
    fn effect(&self) -> Option<Action>;

    /// Returns the tier in which a volume must be, if the rule has that condition.
    #[must_use]
    fn source_tier(&self) -> Option<Tier>;

    /// Checks the combination of the settings.
    ///
    /// # Errors
    ///
    /// Returns a clause that describes the first problem.
    fn validate(&self) -> Result<(), &'static str>;

    /// Checks the pattern.
    ///
    /// # Errors
    ///
    /// Fails like [`crate::backups::check_pattern`].
    fn check_pattern(&self) -> Result<(), String>;

    /// Describes the rule in one line.
    #[must_use]
    fn describe(&self) -> String;

    /// Describes each condition, as in `age >= 30d`.
    #[must_use]
    fn conditions(&self) -> Vec<String>;
}

impl RuleMeaning for LifecycleRule {
    fn effect(&self) -> Option<Action> {
        // An unknown tier must not pass for a rule without that condition.
        TierLevel::try_from(self.from).ok()?;
        Action::from_api(self.action())
    }

    fn source_tier(&self) -> Option<Tier> {
        Tier::from_api(self.from())
    }

    fn validate(&self) -> Result<(), &'static str> {
        let action = self.effect().ok_or("its action or its tier is unknown")?;
        let is_pool_move = matches!(action, Action::Move(Tier::Hot | Tier::Warm));
        // In 0.2.0, a selector could spare snapshots by their marks. The same rule would now delete them.
        let names_mark = |text: &String| {
            text.split(',').any(|part| part.trim_start_matches([' ', '!']).starts_with("blockd."))
        };
        if self.conditions().is_empty() {
            Err("a rule needs at least one condition")
        } else if self.selector.as_ref().is_some_and(|text| text.parse::<Selector>().is_err()) {
            Err("a selector consists of KEY=VALUE, KEY!=VALUE, KEY or !KEY, with commas between them")
        } else if self.snapshots && self.selector.as_ref().is_some_and(names_mark) {
            Err(
                "blockd gives snapshots no labels that begin with `blockd.`, so select them by your own labels",
            )
        } else if !is_pool_move && self.min_age_ms.is_none_or(|age| age == 0) {
            Err("a rule that archives or deletes needs an age")
        } else if self.snapshots && is_pool_move {
            Err("a snapshot stays in the pool of its volume, so it can only go cold or be deleted")
        } else if self.snapshots && (self.source_tier().is_some() || self.max_accesses_per_day.is_some()) {
            Err("a snapshot has no tier and no accesses of its own")
        } else if self.source_tier().is_some_and(|from| Action::Move(from) >= action) {
            Err("a rule that names a tier to move from must move to a colder one")
        } else if self.max_accesses_per_day.is_some_and(|rate| !rate.is_finite() || rate <= 0.0) {
            Err("the accesses per day must be a positive number")
        } else {
            Ok(())
        }
    }

    fn check_pattern(&self) -> Result<(), String> {
        self.pattern.iter().try_for_each(|pattern| crate::backups::check_pattern(pattern, self.snapshots))
    }

    fn describe(&self) -> String {
        let objects = if self.snapshots { "snapshots" } else { "volumes" };
        let disabled = if self.enabled { "" } else { " (disabled)" };
        let action = self.effect().map_or_else(|| "unknown".to_owned(), |action| action.to_string());
        format!("{objects} with {} -> {action}{disabled}", self.conditions().join(", "))
    }

    fn conditions(&self) -> Vec<String> {
        let all = [
            self.pattern.as_ref().map(|pattern| format!("name {pattern}")),
            self.selector.as_ref().map(|selector| format!("labels {selector}")),
            self.source_tier().map(|tier| format!("tier {tier}")),
            self.min_age_ms.map(|age| format!("age >= {}", format_ms(age))),
            self.min_bytes.map(|bytes| format!("size >= {}", format_size(bytes))),
            self.max_accesses_per_day.map(|rate| format!("accesses < {rate}/day")),
        ];
        all.into_iter().flatten().collect()
    }
}

impl Action {
    /// Returns the action in the API.
    #[must_use]
    pub fn to_api(self) -> LifecycleAction {
        match self {
            Action::Move(Tier::Hot) => LifecycleAction::MoveToHot,
            Action::Move(Tier::Warm) => LifecycleAction::MoveToWarm,
            Action::Move(Tier::Cold) => LifecycleAction::MoveToCold,
            Action::Delete => LifecycleAction::Delete,
        }
    }

    /// Returns the action, unless `action` is unspecified.
    #[must_use]
    pub fn from_api(action: LifecycleAction) -> Option<Action> {
        Tier::ALL.into_iter().map(Action::Move).chain([Action::Delete]).find(|own| own.to_api() == action)
    }
}
