//! The leader's part of the call `Status`. metad completes it, and serves the other calls in `health.proto`.

use super::Leader;
use super::status::cluster_view;
use crate::core::calls::call::{Call, Result};
use crate::registry::{Registry, View};
use crate::state::MetaState;
use schema::{rpc, v1};

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.read(rpc::Status, status);
}

fn status(view: &View, call: &Call, _: v1::StatusRequest) -> Result<v1::ClusterStatus> {
    let mut status = cluster_view(view)?;
    if call.project().is_some() {
        limit_to_project(view.state, call, &mut status);
    }
    Ok(status)
}

/// Counts only the caller's volumes, and removes the checks, whose texts name the volumes of all projects.
fn limit_to_project(state: &MetaState, call: &Call, status: &mut v1::ClusterStatus) {
    status.checks.clear();
    status.volumes = 0;
    status.volumes_unhealthy = 0;
    status.provisioned = 0;
    for volume in state.volumes().values().filter(|volume| call.contains(&volume.name)) {
        let is_unhealthy = state.survey(volume.branch).degraded > 0 || state.is_damaged(volume.branch);
        let size = state.branches()[&volume.branch].geometry.size;
        status.volumes += 1;
        status.volumes_unhealthy += u32::from(is_unhealthy);
        status.provisioned = status.provisioned.saturating_add(size);
    }
}
