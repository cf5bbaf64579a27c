//! The health of backups, drills, standbys and tiers.
//!
//! It follows from the records and the time alone. metad evaluates it, so a warning appears even if no backup daemon
//! is running. The metrics and the dashboard use the same [`State`], and therefore agree with the warnings.

mod overdue;
#[cfg(test)]
mod tests;
mod warnings;

pub use overdue::Overdue;
pub use warnings::Warning;

use crate::tiers::{ColdVolume, Standby, Tier, TierConfig};
use crate::{
    DrillResult, Policy, PolicyStatus, Record, Records, RepositoryConfig, RepositoryStatus, Task,
    VolumeStatus,
};
use std::collections::{BTreeMap, BTreeSet};

/// A record's key, its JSON value and its version.
pub type Raw<'a> = (&'a str, &'a str, u64);

/// The parsed records of one kind.
#[derive(Debug)]
pub struct Table<T> {
    /// The version and the value of each record, by name. A value that cannot be parsed is `None`.
    rows: BTreeMap<String, (u64, Option<T>)>,
}

impl<T> Default for Table<T> {
    fn default() -> Table<T> {
        Table { rows: BTreeMap::new() }
    }
}

impl<T: Record> Table<T> {
    /// Returns the record with this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&T> {
        self.rows.get(name)?.1.as_ref()
    }

    /// Returns the names and the values, by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &T)> {
        self.rows.iter().filter_map(|(name, (_, value))| Some((name.as_str(), value.as_ref()?)))
    }

    /// Returns the values, by name.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.iter().map(|(_, value)| value)
    }

    /// Makes the table match the records that `list` returns. Parses only those that have changed, and returns them.
    fn update<'a, I: Iterator<Item = Raw<'a>>>(&mut self, list: &impl Fn(&'static str) -> I) -> Vec<&'a str> {
        let named = || {
            list(T::PREFIX)
                .filter_map(|(key, json, version)| Some((key.strip_prefix(T::PREFIX)?, json, version)))
        };
        let (mut count, mut changed) = (0, Vec::new());
        for (name, json, version) in named() {
            count += 1;
            if self.rows.get(name).is_none_or(|(known, _)| *known != version) {
                self.rows.insert(name.into(), (version, serde_json::from_str(json).ok()));
                changed.push(name);
            }
        }
        if self.rows.len() > count {
            let names: BTreeSet<&str> = named().map(|(name, ..)| name).collect();
            self.rows.retain(|name, _| names.contains(name.as_str()));
        }
        changed
    }
}

/// The records that describe the health, in parsed form. None of them is secret.
#[derive(Debug, Default)]
pub struct State {
    /// The repositories.
    pub repositories: Table<RepositoryConfig>,
    /// The results of their upkeep.
    pub upkeep: Table<RepositoryStatus>,
    /// The backup policies.
    pub policies: Table<Policy>,
    /// Their latest runs.
    pub runs: Table<PolicyStatus>,
    /// The latest backup of each volume in each repository.
    pub backups: Table<VolumeStatus>,
    /// The latest drill of each volume in each repository.
    pub drills: Table<DrillResult>,
    /// The standbys.
    pub standbys: Table<Standby>,
    /// The settings of the tiers.
    pub tiers: Table<TierConfig>,
    /// The volumes that have a cold copy.
    pub cold: Table<ColdVolume>,
    /// The tasks.
    pub tasks: Table<Task>,
    /// When [`State::update`] last saw that a daemon had worked on a task, in Unix milliseconds.
    progress_ms: u64,
}

/// A volume, as far as the tiers are concerned.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Occupant {
    /// Its ID.
    pub id: u64,
    /// Its pool.
    pub pool: String,
    /// The space that one replica occupies in that pool, in bytes.
    pub bytes: u64,
}

/// A tier that has been set up, and its contents.
#[derive(Clone, PartialEq, Debug)]
pub struct TierUsage {
    /// The tier.
    pub tier: Tier,
    /// Its settings.
    pub config: TierConfig,
    /// The number of its volumes.
    pub volumes: u64,
    /// Their data in bytes, counting one copy.
    pub bytes: u64,
}

impl State {
    /// Parses `records`. Such a state has no history, so it cannot tell that tasks are stalled.
    #[must_use]
    pub fn of(records: &Records) -> State {
        let mut state = State::default();
        state.update(|prefix| records.with_prefix(prefix), u64::MAX);
        state
    }

    /// Brings the state up to date. `list` returns the records with a prefix.
    ///
    /// Only changed records are parsed, so this is cheap enough for every request.
    pub fn update<'a, I: Iterator<Item = Raw<'a>>>(&mut self, list: impl Fn(&'static str) -> I, now_ms: u64) {
        self.repositories.update(&list);
        self.upkeep.update(&list);
        self.policies.update(&list);
        self.runs.update(&list);
        self.backups.update(&list);
        self.drills.update(&list);
        self.standbys.update(&list);
        self.tiers.update(&list);
        self.cold.update(&list);
        // Clients change only tasks that no daemon has claimed, except when they cancel one.
        let changed = self.tasks.update(&list);
        if changed.into_iter().any(|name| self.tasks.get(name).is_some_and(|task| task.claims > 0)) {
            self.progress_ms = now_ms;
        }
    }

    /// Returns the keys of the records from which the metrics are computed: all but the tasks that have ended.
    #[must_use]
    pub fn keys_for_metrics(&self) -> Vec<String> {
        fn keys<T: Record>(table: &Table<T>) -> impl Iterator<Item = String> {
            table.iter().map(|(name, _)| T::key(name))
        }
        let tasks = self.pending_tasks().map(|task| Task::key(&task.id.record_name()));
        let policies = keys(&self.policies).chain(keys(&self.runs));
        let results = keys(&self.upkeep).chain(keys(&self.backups)).chain(keys(&self.drills));
        let tiers = keys(&self.standbys).chain(keys(&self.tiers)).chain(keys(&self.cold));
        policies.chain(results).chain(tiers).chain(tasks).collect()
    }

    /// Returns the tasks that are queued or running, oldest first.
    pub fn pending_tasks(&self) -> impl Iterator<Item = &Task> {
        self.tasks.values().filter(|task| !task.state.has_ended())
    }

    /// Returns the results whose latest backup has failed, by repository and volume.
    pub fn failed_backups(&self) -> impl Iterator<Item = &VolumeStatus> {
        let exempt = self.exempt_volumes();
        self.backups
            .values()
            .filter(move |status| status.failure.is_some() && !exempt.contains(&*status.volume))
    }

    /// Returns the standbys and the cold volumes. They are not backed up, so no later backup could end a warning.
    fn exempt_volumes(&self) -> BTreeSet<&str> {
        let cold = self.cold.values().filter(|cold| cold.state.is_cold()).map(|cold| cold.volume.as_str());
        self.standbys.iter().map(|(name, _)| name).chain(cold).collect()
    }

    /// Returns the tiers that have been set up, from hot to cold. `volumes` is not read if there are none.
    pub fn tier_usage(&self, volumes: impl Iterator<Item = Occupant>) -> Vec<TierUsage> {
        let empty = |tier: Tier| {
            Some(TierUsage { tier, config: self.tiers.get(tier.as_str())?.clone(), volumes: 0, bytes: 0 })
        };
        let mut tiers = Vec::from_iter(Tier::ALL.into_iter().filter_map(empty));
        if tiers.is_empty() {
            return tiers;
        }
        for volume in volumes {
            let cold = self.cold.get(&volume.id.to_string()).filter(|cold| cold.state.is_cold());
            let contains = |usage: &&mut TierUsage| match usage.tier {
                Tier::Cold => cold.is_some(),
                Tier::Hot | Tier::Warm => cold.is_none() && usage.config.location == volume.pool,
            };
            if let Some(usage) = tiers.iter_mut().find(contains) {
                usage.volumes += 1;
                usage.bytes = usage.bytes.saturating_add(cold.map_or(volume.bytes, |cold| cold.bytes));
            }
        }
        tiers
    }
}
