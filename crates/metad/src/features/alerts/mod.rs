//! The calls that manage the targets of alerts. `alerts.proto` documents them.

pub mod notifier;
mod outages;

use crate::access::refuse;
use crate::rpc::convert::refused;
use crate::rpc::dry_run;
use crate::rpc::execute::ClusterRpc;
use crate::rpc::members::Members;
use crate::rpc::routes::Routes;
use cluster::exports::alerts::{targets, unknown_target};
use cluster::stored::{AlertTargetRemove, AlertTargetSet};
use dashboard::monitor::alerts::{self, Kind, Message, incidents};
use errors::{ErrorCode, health_codes};
use grpc::v1::{self, AlertKind};
use os::locked;
use schema::rows::AlertTarget;
use schema::rpc;
use std::collections::BTreeMap;
use tonic::Status;

pub fn register(routes: &mut Routes) {
    routes.unary(rpc::SetAlertTarget, set);
    routes.unary(rpc::ListAlertTargets, list);
    routes.unary(rpc::TestAlertTarget, test);
    routes.unary(rpc::RemoveAlertTarget, remove);
}

async fn current_targets(members: &Members) -> Result<BTreeMap<String, AlertTarget>, Status> {
    members.leadership.confirm().await?;
    Ok(members.driver.read(|state| targets(state).clone()).await?)
}

/// Returns a message from this metad without incidents. If it serves no dashboard, the link leads to that of another.
fn blank_message(
    members: &Members,
    kind: Kind,
    cluster: &str,
    sample: Option<&v1::ClusterSample>,
) -> Message {
    let others = sample.into_iter().flat_map(|sample| &sample.metads).filter(|metad| metad.up);
    let mut urls = std::iter::once(&members.web_url).chain(others.map(|metad| &metad.dashboard));
    Message {
        kind,
        cluster: cluster.into(),
        sender: members.host_name(),
        time_ms: os::wall_ms(),
        dashboard: urls.find(|url| !url.is_empty()).cloned(),
        ..Message::default()
    }
}

/// Notes the outcome of a delivery.
pub(super) fn note(members: &Members, name: &str, target: &AlertTarget, result: &Result<(), String>) {
    let mut errors = locked(&members.observer.alert_errors);
    match result {
        Ok(()) => errors.remove(name),
        Err(error) => errors.insert(name.into(), (target.clone(), error.clone())),
    };
}

fn last_error(members: &Members, name: &str, target: &AlertTarget) -> String {
    let failed = locked(&members.observer.alert_errors).get(name).cloned();
    failed.filter(|(tried, _)| tried == target).map(|(_, error)| error).unwrap_or_default()
}

/// Returns the warning about failed deliveries. It omits the servers' responses, because viewers can read it.
pub(crate) fn warning(members: &Members) -> Option<v1::HealthCheck> {
    let names = Vec::from_iter(locked(&members.observer.alert_errors).keys().cloned());
    let action = format!("find the reason with: blockctl alert test {}", names.first()?);
    let text = format!("Alerts cannot be delivered to {}", names.join(", "));
    Some(v1::HealthCheck::warning(health_codes::ALERT_UNDELIVERED, text, action))
}

async fn list(metad: ClusterRpc, _: v1::ListRequest) -> Result<v1::AlertTargets, Status> {
    let all = current_targets(&metad.members).await?;
    let described = all.into_iter().map(|(name, target)| v1::AlertTarget {
        kind: target.kind,
        origin: alerts::origin(&target),
        last_error: last_error(&metad.members, &name, &target),
        url_sha256: grpc::pki::Fingerprint::of(target.url.as_bytes()).to_string(),
        has_secret: !target.secret.is_empty(),
        has_ca: !target.ca_pem.is_empty(),
        has_proxy: !target.proxy.is_empty(),
        name,
        from: target.from,
        to: target.to,
        user: target.user,
    });
    Ok(v1::AlertTargets { targets: described.collect() })
}

fn invalid(cause: &str) -> Status {
    let fix = "correct the settings; blockctl alert set --help has examples";
    refuse(ErrorCode::INVALID_ALERT_TARGET, ["The alert target is not valid", cause, fix])
}

async fn set(metad: ClusterRpc, request: v1::SetAlertTargetRequest) -> Result<v1::Done, Status> {
    let kind = request.kind();
    let v1::SetAlertTargetRequest { name, url, from, to, user, secret, ca_pem, proxy, request_id, .. } =
        request;
    if !protection_rules::backups::is_valid_name(&name) {
        return Err(invalid("its name must have 1 to 64 letters, digits, '-', '_' or '.'"));
    }
    if kind == AlertKind::Unspecified {
        return Err(invalid("its kind must be email, ntfy, gotify, webhook or heartbeat"));
    }
    let target = AlertTarget { kind: kind.into(), url, from, to, user, secret, ca_pem, proxy };
    alerts::check(&target).map_err(|cause| invalid(&cause))?;
    metad.members.submit(&request_id, AlertTargetSet { name, target }.into()).await?;
    Ok(v1::Done {})
}

async fn remove(metad: ClusterRpc, request: v1::NameRequest) -> Result<v1::Done, Status> {
    let v1::NameRequest { name, request_id } = request;
    metad.members.submit(&request_id, AlertTargetRemove { name }.into()).await?;
    Ok(v1::Done {})
}

/// Sends a test message, and refuses if that fails.
async fn test(metad: ClusterRpc, request: v1::TestAlertTargetRequest) -> Result<v1::Done, Status> {
    let members = &metad.members;
    let name = request.name.as_str();
    let target =
        current_targets(members).await?.remove(name).ok_or_else(|| refused(&unknown_target(name)))?;
    dry_run::stop()?;
    let sample = members.observer.sample(members).await?;
    let status = sample.status.clone().unwrap_or_default();
    let incidents = incidents::preview(&alerts::problems(&status));
    let impact = status.impact.clone().map(|impact| impact.text);
    let message =
        Message { incidents, impact, ..blank_message(members, Kind::Test, &status.name, Some(&sample)) };
    let result = alerts::send(target.clone(), message).await;
    note(members, name, &target, &result);
    result.map(|()| v1::Done {}).map_err(|cause| {
        let message = format!(
            "The metadata server on {} cannot send to {}",
            members.host_name(),
            alerts::origin(&target)
        );
        refuse(
            ErrorCode::ALERT_TEST_FAILED,
            [
                &message,
                &cause,
                "check the settings, and that every metadata server's host can reach the server",
            ],
        )
    })
}
