//! The health checks on the cluster's total capacity: no drives at all, and heavy overcommitment.

use crate::state::MetaState;
use crate::stored::Branch;
use errors::health_codes;
use proto::text::format_size;
use schema::v1::HealthCheck;

/// The bytes to which the volumes can grow, with their copies.
#[derive(Clone, Copy, Default)]
pub(super) struct RawSizes {
    sum: u64,
    largest: u64,
}

impl RawSizes {
    pub(super) fn add(&mut self, branch: &Branch) {
        let size = branch.geometry.size.saturating_mul(branch.class.copies.into());
        self.sum = self.sum.saturating_add(size);
        self.largest = self.largest.max(size);
    }
}

/// Checks the raw `capacity` of all drives, of which `used` bytes are in use, against the volumes' sizes.
pub(super) fn capacity_check(
    state: &MetaState,
    sizes: RawSizes,
    capacity: u64,
    used: u64,
) -> Option<HealthCheck> {
    let warning = |code: &str, text: String, action: &str| Some(HealthCheck::warning(code, text, action));
    if state.drives().is_empty() {
        let text = "The cluster has no drives, so it cannot store volumes".to_owned();
        return warning(
            health_codes::CLUSTER_NO_DRIVES,
            text,
            "run blockctl drive add PATH on each storage host",
        );
    }
    let provisioned = sizes.sum;
    // One huge thin volume is a common way to avoid resizing, and no danger while the cluster is mostly empty.
    let exempt = if used < capacity / 2 { sizes.largest } else { 0 };
    let percent = |bytes: u64| u128::from(bytes) * 100 / u128::from(capacity.max(1));
    let limit = u128::from(state.settings().overcommit_percent);
    if limit == 0 || percent(provisioned - exempt) <= limit {
        return None;
    }
    let text = format!(
        "The volumes and their copies can grow to {}, which is {}% of the capacity",
        format_size(provisioned),
        percent(provisioned)
    );
    warning(
        health_codes::CLUSTER_OVERCOMMITTED,
        text,
        "add drives before the volumes fill them, or raise overcommit_percent",
    )
}
