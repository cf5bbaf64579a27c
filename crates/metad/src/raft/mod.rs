//! The storage, network and state machine adapters that openraft needs to replicate commands.
//!
//! The log and the state share one redb database (`database`). Snapshots are separate files (`snapshot`), and
//! messages travel over gRPC (`network`). `election` replaces openraft's election timer, and `fitness` decides
//! when a leader gives way.

pub(crate) mod addresses;
pub(crate) mod database;
mod database_file;
pub(crate) mod disk_timer;
pub(crate) mod election;
mod encoding;
pub(crate) mod fitness;
mod log_store;
pub(crate) mod network;
pub(crate) mod peer_checks;
pub(crate) mod provenance;
pub(crate) mod responsiveness;
pub(crate) mod snapshot;
pub(crate) mod state_dirs;
pub(crate) mod state_machine;
#[cfg(test)]
mod suite;
pub mod types;

pub(crate) use log_store::LogStore;

use openraft::{Config, ConfigError, SnapshotPolicy};
use std::sync::Arc;

/// Number of log entries between two snapshots.
const SNAPSHOT_EVERY: u64 = 10_000;
/// Number of entries retained behind a snapshot, so that a follower with a small lag does not need the
/// snapshot.
const RETAINED_ENTRIES: u64 = 2_000;
const SNAPSHOT_TIMEOUT_MS: u64 = 60_000;

/// Builds openraft's configuration. The election timeout is random between `election_ms` and 1.8 times that
/// value. Followers consider a leader alive for the longer of the two.
pub(crate) fn settings(heartbeat_ms: u64, election_ms: u64) -> Result<Arc<Config>, Box<ConfigError>> {
    let config = Config {
        cluster_name: "blockd".into(),
        heartbeat_interval: heartbeat_ms,
        election_timeout_min: election_ms,
        election_timeout_max: election_ms * 9 / 5,
        // `election` starts the elections.
        enable_elect: false,
        max_payload_entries: 300,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_EVERY),
        max_in_snapshot_log_to_keep: RETAINED_ENTRIES,
        replication_lag_threshold: SNAPSHOT_EVERY + RETAINED_ENTRIES,
        purge_batch_size: 256,
        install_snapshot_timeout: SNAPSHOT_TIMEOUT_MS,
        ..Config::default()
    };
    Ok(Arc::new(config.validate().map_err(Box::new)?))
}
