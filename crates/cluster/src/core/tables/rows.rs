//! The row with the cluster's identity and its counters.

use crate::core::clock::ClusterClock;
use proto::compat::FeatureLevel;
use proto::{ClusterId, LogIndex};
use serde::{Deserialize, Serialize};

/// The cluster identity and all ID counters. This single row is rewritten by every command.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Header {
    /// The cluster's feature level, or `None` until the first leader has chosen it. It comes first, so that a metad
    /// of any release can read it.
    pub level: Option<FeatureLevel>,
    /// Index of the last applied Raft log entry.
    pub applied: LogIndex,
    /// `None` until the cluster is initialized.
    pub cluster: Option<Cluster>,
    /// The high bits of every new epoch. Each metadata restore increments it, so that new epochs exceed those
    /// that the lost metadata may have issued.
    pub lineage: u8,
    /// The wall clock and the uptime of the newest command.
    pub clock: ClusterClock,
    /// When the last mass failure (more than a third of the nodes down) ended. Nodes that are still down get
    /// the full `down_out` interval from this time.
    pub mass_failure_ended_uptime_ms: u64,
    /// The last node ID allocated.
    pub last_node: u32,
    /// The last volume ID allocated.
    pub last_volume: u64,
    /// The last branch ID allocated.
    pub last_branch: u64,
    /// The last replica incarnation allocated.
    pub last_incarnation: u64,
    /// Sequence number of the newest event.
    pub last_event: u64,
    /// Sequence number of the newest cached response.
    pub last_cached_response: u64,
    /// The last job ID allocated.
    pub last_job: u64,
    /// The last policy ID allocated.
    pub last_policy: u64,
}

/// The identity of the cluster, fixed by `cluster init`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Cluster {
    /// Random ID that distinguishes this cluster from all others.
    pub id: ClusterId,
    /// Name chosen by the administrator.
    pub name: String,
    /// When the cluster was initialized.
    pub created_ms: u64,
}
