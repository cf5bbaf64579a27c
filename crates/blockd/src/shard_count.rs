//! Decides how many shards a process runs. The number is fixed until the process exits.

use crate::state_dir::{StateDir, StateError};
use proto::limits::SHARDS_MAX;
use serde::{Deserialize, Deserializer, Serialize};

/// The most shards that [`ShardCount::Auto`] chooses. The links between two nodes grow with the square of the number.
const AUTO_MAX: u8 = 8;

/// The value of `shards` in `blockd.toml`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ShardCount {
    /// The number follows the cores and the drives.
    #[default]
    Auto,
    /// A number from 1 to [`SHARDS_MAX`].
    #[serde(untagged)]
    Fixed(u8),
}

impl ShardCount {
    /// Returns the number of shards for `stores` drives or slices, on a host where blockd may use `cores` cores.
    ///
    /// The guests need the cores too, so blockd takes a quarter of them, or up to half if it has a store for each.
    fn for_host(self, cores: usize, stores: usize) -> u8 {
        match self {
            ShardCount::Fixed(count) => count,
            ShardCount::Auto => {
                u8::try_from(stores.clamp(cores / 4, cores / 2)).unwrap_or(AUTO_MAX).clamp(1, AUTO_MAX)
            }
        }
    }
}

impl<'de> Deserialize<'de> for ShardCount {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ShardCount, D::Error> {
        let value = toml::Value::deserialize(deserializer)?;
        match value.as_integer().and_then(|count| u8::try_from(count).ok()) {
            Some(count @ 1..=SHARDS_MAX) => Ok(ShardCount::Fixed(count)),
            _ if value.as_str() == Some("auto") => Ok(ShardCount::Auto),
            _ => Err(serde::de::Error::custom(format!(
                "shards: must be \"auto\" or a number from 1 to {SHARDS_MAX}"
            ))),
        }
    }
}

/// The inputs of the decision that come from the configuration.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// The configured value.
    pub setting: ShardCount,
    /// The number of configured drives, which the state directory does not list before the first start.
    pub configured_drives: usize,
}

impl Policy {
    /// Returns the number of shards that the host and the configuration call for.
    ///
    /// # Errors
    /// Fails if the state directory cannot be read.
    pub fn wanted(self, state: &StateDir) -> Result<u8, StateError> {
        // This respects the CPU affinity and the cgroup's quota.
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Ok(self.setting.for_host(cores, state.drives()?.len().max(self.configured_drives)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_automatic_number_leaves_at_least_half_of_the_cores_to_guests() {
        for (cores, stores, shards) in
            [(1, 4, 1), (2, 4, 1), (4, 1, 1), (4, 3, 2), (16, 0, 4), (16, 6, 6), (32, 1, 8), (2048, 999, 8)]
        {
            assert_eq!(ShardCount::Auto.for_host(cores, stores), shards, "{cores} cores, {stores} stores");
        }
    }
}
