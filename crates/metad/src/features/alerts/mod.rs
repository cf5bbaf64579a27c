//! The calls that manage the targets of alerts. `alerts.proto` documents them.

pub mod notifier;

use crate::access::refuse;
use crate::rpc::dry_run;
use crate::rpc::execute::ClusterRpc;
use crate::rpc::members::Members;
use crate::rpc::routes::Routes;
use api::v1::{self, AlertKind, EventKind};
use cluster::features::backups::records::{Commit, RecordEvent};
use cluster::{MetaState, Op};
use errors::{ErrorCode, Failure, health_codes};
use platform::locked;
use schema::alerts::{AlertTarget, Announced, Protocol};
use schema::backups::Record;
use schema::rpc;
use std::collections::BTreeMap;
use tonic::Status;
use web::monitor::alerts::{self, Change, Message};

const KINDS: [(AlertKind, Protocol); 4] = [
    (AlertKind::Email, Protocol::Email),
    (AlertKind::Ntfy, Protocol::Ntfy),
    (AlertKind::Gotify, Protocol::Gotify),
    (AlertKind::Webhook, Protocol::Webhook),
];

pub fn register(routes: &mut Routes) {
    routes.unary(rpc::SetAlertTarget, set);
    routes.unary(rpc::ListAlertTargets, list);
    routes.unary(rpc::TestAlertTarget, test);
    routes.unary(rpc::RemoveAlertTarget, remove);
}

/// Returns all targets by name.
pub(super) fn targets(state: &MetaState) -> BTreeMap<String, AlertTarget> {
    state.backups().named::<AlertTarget>().map(|(name, target)| (name.to_owned(), target.clone())).collect()
}

async fn current_targets(members: &Members) -> Result<BTreeMap<String, AlertTarget>, Status> {
    members.leadership.confirm().await?;
    Ok(members.driver.read(targets).await?)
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
        kind: KINDS.iter().find(|pair| pair.1 == target.protocol).map_or(0, |pair| pair.0.into()),
        origin: alerts::origin(&target),
        last_error: last_error(&metad.members, &name, &target),
        url_sha256: api::pki::Fingerprint::of(target.url.as_bytes()).to_string(),
        has_secret: !target.secret.is_empty(),
        has_ca: !target.ca_pem.is_empty(),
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

fn unknown(name: &str) -> Status {
    let failure = Failure::new(ErrorCode::NOT_FOUND, format!("Alert target {name:.80} does not exist"));
    api::error::refusal(failure.fix("blockctl alert list"))
}

fn event(kind: EventKind, text: String) -> Option<RecordEvent> {
    Some(RecordEvent { kind: kind.to_string(), text, is_warning: false })
}

async fn set(metad: ClusterRpc, request: v1::SetAlertTargetRequest) -> Result<v1::Done, Status> {
    let kind = request.kind();
    let v1::SetAlertTargetRequest { name, url, from, to, user, secret, ca_pem, request_id, .. } = request;
    if !schema::backups::is_valid_name(&name) {
        return Err(invalid("its name must have 1 to 64 letters, digits, '-', '_' or '.'"));
    }
    let Some((_, protocol)) = KINDS.into_iter().find(|pair| pair.0 == kind) else {
        return Err(invalid("its kind must be email, ntfy, gotify or webhook"));
    };
    let target = AlertTarget { protocol, url, from, to, user, secret, ca_pem };
    alerts::check(&target).map_err(|cause| invalid(&cause))?;
    let commit = Commit {
        writes: [(AlertTarget::key(&name), Some(target.encode()))].into(),
        event: event(EventKind::AlertTargetSet, format!("Set alert target {name} ({kind})")),
        ..Commit::default()
    };
    metad.members.submit(&request_id, Op::Records(commit)).await?;
    Ok(v1::Done {})
}

async fn remove(metad: ClusterRpc, request: v1::NameRequest) -> Result<v1::Done, Status> {
    let v1::NameRequest { name, request_id } = request;
    let mut commit = Commit {
        writes: [(AlertTarget::key(&name), None), (Announced::key(&name), None)].into(),
        event: event(EventKind::AlertTargetRemoved, format!("Removed alert target {name}")),
        ..Commit::default()
    };
    if !current_targets(&metad.members).await?.contains_key(&name) {
        // No record has this version, so only the retry of a request that has removed the target succeeds.
        commit.expected.insert(AlertTarget::key(&name), u64::MAX);
    }
    let result = metad.members.submit(&request_id, Op::Records(commit)).await;
    result.map(|_| v1::Done {}).map_err(|status| {
        match api::error::detail(&status).map(|detail| detail.error_code()) {
            Some(ErrorCode::RECORD_CHANGED) => unknown(&name),
            _ => status,
        }
    })
}

/// Sends a test message, and refuses if that fails.
async fn test(metad: ClusterRpc, request: v1::TestAlertTargetRequest) -> Result<v1::Done, Status> {
    let members = &metad.members;
    let name = request.name.as_str();
    let target = current_targets(members).await?.remove(name).ok_or_else(|| unknown(name))?;
    dry_run::stop()?;
    let status = members.observer.sample(members).await?.status.unwrap_or_default();
    let change = Change { open: alerts::problems(&status), ..Change::default() };
    let message =
        Message { cluster: status.name, sender: members.host_name(), time_ms: platform::wall_ms(), change };
    let result = alerts::send(target.clone(), message).await;
    note(members, name, &target, &result);
    result.map(|()| v1::Done {}).map_err(|cause| {
        let message =
            format!("The metad on {} cannot send to {}", members.host_name(), alerts::origin(&target));
        refuse(
            ErrorCode::ALERT_TEST_FAILED,
            [&message, &cause, "check the settings, and that every metad's host can reach the server"],
        )
    })
}
