//! The health of backups, drills, standbys and tiers.
//!
//! It follows from the metadata and the time alone. metad evaluates it, so a warning appears even if no backup daemon
//! is running. The metrics and the dashboard use the same functions, and therefore agree with the warnings.

mod overdue;
#[cfg(test)]
mod tests;
mod warnings;

pub use overdue::Overdue;
pub use warnings::Progress;

use crate::backups::state::BackupTables;
use crate::tiers::Tier;
use schema::rows::{ColdVolume, Standby, TierConfig, VolumeStatus};
use std::collections::BTreeSet;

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

impl BackupTables {
    /// Returns the results whose latest backup has failed, by repository and volume.
    pub fn failed_backups(&self) -> impl Iterator<Item = &VolumeStatus> {
        let exempt = self.exempt_volumes();
        self.values::<VolumeStatus>()
            .filter(move |status| status.failure.is_some() && !exempt.contains(&*status.volume))
    }

    /// Returns the standbys and the cold volumes. They are not backed up, so no later backup could end a warning.
    fn exempt_volumes(&self) -> BTreeSet<&str> {
        let cold = self
            .values::<ColdVolume>()
            .filter(|cold| cold.state().is_cold())
            .map(|cold| cold.volume.as_str());
        self.named::<Standby>().map(|(name, _)| name).chain(cold).collect()
    }

    /// Returns the tiers that have been set up, from hot to cold. `volumes` is not read if there are none.
    pub fn tier_usage(&self, volumes: impl Iterator<Item = Occupant>) -> Vec<TierUsage> {
        let empty =
            |tier: Tier| Some(TierUsage { tier, config: self.value(tier.as_str())?, volumes: 0, bytes: 0 });
        let mut tiers = Vec::from_iter(Tier::ALL.into_iter().filter_map(empty));
        if tiers.is_empty() {
            return tiers;
        }
        for volume in volumes {
            let cold = self.find::<ColdVolume>(&volume.id.to_string()).filter(|cold| cold.state().is_cold());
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
