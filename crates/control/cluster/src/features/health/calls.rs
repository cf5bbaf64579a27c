//! The leader's part of the call `Status`. metad completes it, and serves the other calls in `health.proto`.

use super::Leader;
use super::status::cluster_view;
use crate::core::calls::call::{Call, Result};
use crate::registry::{Registry, View};
use crate::state::MetaState;
use crate::stored::Volume;
use errors::health_codes::{SNAPSHOT_DAMAGED, VOLUME_BELOW_MIN, VOLUME_DAMAGED, VOLUME_UNAVAILABLE};
use schema::{rpc, v1};

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.read(rpc::Status, status);
}

fn status(view: &View, call: &Call, _: v1::StatusRequest) -> Result<v1::ClusterStatus> {
    let mut status = cluster_view(view)?;
    let has_alerts = !crate::features::alerts::targets(view.state).is_empty();
    status.protection = Some(crate::features::protection::protection_summary(view, call, has_alerts));
    if call.project().is_some() {
        limit_to_project(view.state, call, &mut status);
    }
    Ok(status)
}

/// Counts only the caller's volumes, and reports only their outages and their lost data. The texts of the other checks
/// name hosts and the volumes of all projects.
fn limit_to_project(state: &MetaState, call: &Call, status: &mut v1::ClusterStatus) {
    status.checks.retain(|check| {
        let volume = check.subject.as_ref().and_then(|subject| subject.volume.as_deref());
        [VOLUME_DAMAGED, SNAPSHOT_DAMAGED].contains(&check.code.as_str())
            && volume.is_some_and(|name| call.sees(state, name))
    });
    status.volumes = 0;
    status.volumes_unhealthy = 0;
    status.provisioned = 0;
    for volume in state.volumes().values().filter(|volume| call.contains(&volume.name)) {
        let is_unhealthy =
            state.survey_with_ancestors(volume.branch).degraded > 0 || state.is_damaged(volume.branch);
        status.checks.extend(outage_check(state, volume));
        let size = state.branches()[&volume.branch].geometry.size;
        status.volumes += 1;
        status.volumes_unhealthy += u32::from(is_unhealthy);
        status.provisioned = status.provisioned.saturating_add(size);
    }
}

/// Returns the error about a volume that its guest cannot use, without the cause.
fn outage_check(state: &MetaState, volume: &Volume) -> Option<v1::HealthCheck> {
    let (code, text) =
        if state.is_frozen(volume.branch) || state.survey_with_ancestors(volume.branch).unavailable > 0 {
            (VOLUME_UNAVAILABLE, "is unavailable")
        } else if state.survey(volume.branch).below_min > 0 {
            (VOLUME_BELOW_MIN, "accepts no writes")
        } else {
            return None;
        };
    let check = v1::HealthCheck::warning(
        code,
        format!("Volume {} {text}", volume.name),
        "tell the cluster's administrator",
    );
    Some(v1::HealthCheck {
        health: v1::Health::Err.into(),
        ..check.about(v1::ProblemSubject::of_volume(&volume.name))
    })
}
