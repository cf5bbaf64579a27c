//! Decides which problems an administrator expects during planned work, and for how long.

use errors::health_codes as codes;
use grpc::v1::ClusterSample;
use schema::rows::Problem;
use std::collections::BTreeSet;
use std::time::Duration;

/// A longer maintenance was probably forgotten. The Prometheus rule `BlockdMaintenanceLong` has the same limit.
const MAINTENANCE_MAX: Duration = Duration::from_hours(12);
/// The time for the resync after the work, as in the rule `BlockdVolumesDegraded`.
pub(super) const RESYNC_TIME: Duration = Duration::from_mins(30);
/// A drive that is still being mounted looks like a failed one.
const MOUNT_TIME: Duration = Duration::from_mins(5);
/// The time for which a shutdown's job waits for the hosts.
const SHUTDOWN_TIME: Duration = Duration::from_mins(20);
/// The time between stopping a drained node and `host remove`.
const REMOVAL_TIME: Duration = Duration::from_mins(30);
/// The time for all hosts to take their turns after an installation.
const RESTARTS_TIME: Duration = Duration::from_mins(30);

/// The work that is in progress.
#[derive(Clone, Debug, Default)]
pub struct PlannedWork {
    /// The names of the nodes that may stop.
    pub nodes: BTreeSet<String>,
    /// The names of the nodes that were stopped cleanly. [`Self::with_maintenance`] keeps only the drained ones.
    pub stopped: BTreeSet<String>,
    /// Whether a job has asked all hosts to shut down, and waits for their return.
    pub is_shutdown: bool,
    /// Since when (Unix ms) volumes have been degraded only because their number of copies was raised.
    pub raising_since_ms: Option<u64>,
}

/// For how long a problem needs no message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Expected {
    No,
    For(Duration),
    DuringWork,
    /// Until [`RESYNC_TIME`] after the work.
    UntilResynced,
}

impl PlannedWork {
    /// Adds the nodes that are in maintenance, and omits the work that has taken too long.
    #[must_use]
    pub fn with_maintenance(mut self, sample: &ClusterSample) -> PlannedWork {
        let is_recent = |since: u64| Duration::from_millis(sample.time_ms.abs_diff(since)) < MAINTENANCE_MAX;
        for node in sample.nodes.iter().filter_map(|one| one.node.as_ref()) {
            if node.maintenance_since_ms.is_some_and(is_recent) {
                self.nodes.insert(node.name.clone());
            }
            if !node.draining || node.replicas > 0 {
                self.stopped.remove(&node.name);
            }
        }
        self.raising_since_ms = self.raising_since_ms.filter(|since| is_recent(*since));
        self
    }

    /// A problem that is not listed here means that the work has gone wrong, or has nothing to do with it.
    pub(super) fn expects(&self, problem: &Problem) -> Expected {
        let may_stop = self.nodes.contains(&problem.node);
        let is_working = !self.nodes.is_empty();
        match problem.code.as_str() {
            codes::METADATA_NO_QUORUM if self.is_shutdown => Expected::For(SHUTDOWN_TIME),
            codes::VOLUME_UNAVAILABLE | codes::VOLUME_BELOW_MIN | codes::AWAITING_ABSENT_HOST
                if self.is_shutdown =>
            {
                Expected::DuringWork
            }
            _ if problem.is_error => Expected::No,
            codes::RESTART_PENDING => Expected::For(RESTARTS_TIME),
            codes::HOST_MAINTENANCE
            | codes::HOST_DOWN
            | codes::HOST_FLAPPING
            | codes::METADATA_SERVER_DOWN
            | codes::METADATA_SERVER_BEHIND
            | codes::METADATA_NOT_REPLICATING
                if may_stop =>
            {
                Expected::DuringWork
            }
            codes::HOST_DOWN if self.stopped.contains(&problem.node) => Expected::For(REMOVAL_TIME),
            codes::DRIVE_DOWN | codes::DRIVE_NOT_SERVING if may_stop => Expected::For(MOUNT_TIME),
            codes::HOST_UNREPORTED | codes::HOST_PROBLEM if is_working => Expected::For(MOUNT_TIME),
            codes::VOLUME_DEGRADED | codes::VOLUME_SINGLE_COPY | codes::COPY_UNCOMPARED if is_working => {
                Expected::UntilResynced
            }
            codes::VOLUME_DEGRADED | codes::VOLUME_SINGLE_COPY if self.raising_since_ms.is_some() => {
                Expected::UntilResynced
            }
            _ => Expected::No,
        }
    }
}
