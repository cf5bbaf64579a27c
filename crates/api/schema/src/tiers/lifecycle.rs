//! Lifecycle rules. [`super::plan`] evaluates them.

use super::Tier;
use crate::selector::Selector;
use proto::text::{format_ms, format_size};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The action of a rule. If several rules select an object, the greatest action wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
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

/// A lifecycle rule. It selects the objects that meet all its conditions. The record's name is the rule's.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Rule {
    /// Whether it is applied.
    pub enabled: bool,
    /// Whether it selects snapshots instead of volumes.
    pub snapshots: bool,
    /// The pattern for the name of a volume, or for `VOLUME@SNAPSHOT`.
    pub pattern: Option<String>,
    /// The selector for the object's labels.
    pub selector: Option<String>,
    /// The tier in which a volume must be.
    pub from: Option<Tier>,
    /// The least time since a volume was used, or since a snapshot was taken, in milliseconds.
    pub min_age_ms: Option<u64>,
    /// The least space that one replica of a volume occupies, or the least size of a snapshot, in bytes.
    pub min_bytes: Option<u64>,
    /// A volume must have been attached less often than this per day.
    pub max_accesses_per_day: Option<f64>,
    /// What happens to the selected objects.
    pub action: Action,
    /// When the rule was last changed, in Unix milliseconds.
    pub changed_ms: u64,
}

impl Rule {
    /// Checks the combination of the settings.
    ///
    /// # Errors
    ///
    /// Returns a clause that describes the first problem.
    pub fn validate(&self) -> Result<(), &'static str> {
        let is_pool_move = matches!(self.action, Action::Move(Tier::Hot | Tier::Warm));
        if self.conditions().is_empty() {
            Err("a rule needs at least one condition")
        } else if self.selector.as_ref().is_some_and(|text| text.parse::<Selector>().is_err()) {
            Err("a selector consists of KEY=VALUE, KEY!=VALUE, KEY or !KEY, with commas between them")
        } else if !is_pool_move && self.min_age_ms.is_none_or(|age| age == 0) {
            Err("a rule that archives or deletes needs an age")
        } else if self.snapshots && is_pool_move {
            Err("a snapshot stays in the pool of its volume, so it can only go cold or be deleted")
        } else if self.snapshots && (self.from.is_some() || self.max_accesses_per_day.is_some()) {
            Err("a snapshot has no tier and no accesses of its own")
        } else if self.from.is_some_and(|from| Action::Move(from) >= self.action) {
            Err("a rule that names a tier to move from must move to a colder one")
        } else if self.max_accesses_per_day.is_some_and(|rate| !rate.is_finite() || rate <= 0.0) {
            Err("the accesses per day must be a positive number")
        } else {
            Ok(())
        }
    }

    /// Checks the pattern.
    ///
    /// # Errors
    ///
    /// Fails like [`crate::backups::check_pattern`].
    pub fn check_pattern(&self) -> Result<(), String> {
        self.pattern.iter().try_for_each(|pattern| crate::backups::check_pattern(pattern, self.snapshots))
    }

    /// Describes the rule in one line.
    #[must_use]
    pub fn describe(&self) -> String {
        let objects = if self.snapshots { "snapshots" } else { "volumes" };
        let disabled = if self.enabled { "" } else { " (disabled)" };
        format!("{objects} with {} -> {}{disabled}", self.conditions().join(", "), self.action)
    }

    /// Describes each condition, as in `age >= 30d`.
    #[must_use]
    pub fn conditions(&self) -> Vec<String> {
        let all = [
            self.pattern.as_ref().map(|pattern| format!("name {pattern}")),
            self.selector.as_ref().map(|selector| format!("labels {selector}")),
            self.from.map(|tier| format!("tier {tier}")),
            self.min_age_ms.map(|age| format!("age >= {}", format_ms(age))),
            self.min_bytes.map(|bytes| format!("size >= {}", format_size(bytes))),
            self.max_accesses_per_day.map(|rate| format!("accesses < {rate}/day")),
        ];
        all.into_iter().flatten().collect()
    }
}

/// The time from which a volume's age counts, in Unix milliseconds, unless it has been used since. It keeps the rules
/// from undoing a move. The record is named by the volume's ID in decimal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AgeReset(pub u64);

/// The latest scheduled run of the rules. The record's name is empty.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LifecycleStatus {
    /// When the rules were evaluated, in Unix milliseconds.
    pub run_ms: u64,
}
