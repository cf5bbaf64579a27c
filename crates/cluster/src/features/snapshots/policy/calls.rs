//! The handlers of the calls for snapshot policies and snapshot quotas.

use super::commands::{RETAINED_MAX, SCHEDULES_MAX, check_policy, find_policy, policies};
use super::policy_view;
use crate::core::calls::call::{Call, Reply, Result, invalid, non_empty};
use crate::core::calls::finish;
use crate::core::calls::lookup::find_volume;
use crate::features::snapshots::Leader;
use crate::registry::{Context, Registry, View};
use crate::stored::{PolicyAttach, PolicyCreate, PolicyDelete, PolicyDetach, PolicyReplace, Quota, QuotaSet};
use schedule::{Retention, Schedule, max_retained};
use schema::refusal::AdminRefusal;
use schema::{rpc, v1};

pub(crate) fn register(registry: &mut Registry<Leader>) {
    registry.change(rpc::CreatePolicy, create, finish::done);
    registry.read(rpc::ListPolicies, list);
    registry.change(rpc::DeletePolicy, delete, finish::done);
    registry.change(rpc::AttachPolicy, attach, finish::done);
    registry.change(rpc::SetQuota, set_quota, finish::done);
}

fn create(
    _: &mut Leader,
    cx: &mut Context,
    _: &Call,
    request: v1::CreatePolicyRequest,
) -> Result<Reply<v1::Done>> {
    let v1::CreatePolicyRequest { name, schedules, jitter_ms, retention, .. } = request;
    let retention: Retention = retention.unwrap_or_default().into();
    let bad = |reason: String| AdminRefusal::BadPolicy { name: name.clone(), reason };
    // Counting the snapshots of an unbounded list would stall the leader.
    if schedules.len() > SCHEDULES_MAX || schedules.iter().any(|text| text.len() > 1000) {
        return Err(bad(format!(
            "a policy needs 1 to {SCHEDULES_MAX} schedules, each of at most 1,000 bytes"
        )));
    }
    let parsed = schedules.iter().map(|text| Schedule::parse(text).map_err(|error| bad(error.to_string())));
    let schedules = parsed.collect::<Result<Vec<_>>>()?;
    let max_snapshots = retained_before_next(&schedules, &retention, cx.core.wall_ms);
    check_policy(&name, &schedules, &retention, max_snapshots)?;
    Ok(Reply::propose(PolicyCreate { name, schedules, jitter_ms, retention, max_snapshots }))
}

/// Returns how many snapshots per volume a policy retains in the steady state, excluding the one just taken.
fn retained_before_next(schedules: &[Schedule], r: &Retention, wall_ms: u64) -> u64 {
    let requested = [r.last, r.hourly, r.daily, r.weekly, r.monthly, r.yearly];
    let requested: u64 = requested.into_iter().map(u64::from).sum();
    if requested > RETAINED_MAX {
        // The policy will be refused for exceeding the limit, so an exact count is unnecessary.
        return requested;
    }
    max_retained(schedules, r, wall_ms).map_or(0, |max| max.saturating_sub(1))
}

fn list(view: &View, call: &Call, request: v1::ListPoliciesRequest) -> Result<v1::Policies> {
    let only = non_empty(request.name).map(|name| find_policy(view.state, &name)).transpose()?;
    let chosen = policies(view.state).into_iter().filter(|(id, _)| only.is_none_or(|only| only == *id));
    let mut response = v1::Policies::default();
    for (id, row) in chosen {
        let mut policy = policy_view(view, id, row);
        // Every project may use a policy, but sees only its own volumes in it.
        policy.volumes.retain(|volume| call.contains(&volume.name));
        response.policies.push(policy);
    }
    Ok(response)
}

fn delete(
    _: &mut Leader,
    cx: &mut Context,
    _: &Call,
    request: v1::DeletePolicyRequest,
) -> Result<Reply<v1::Done>> {
    Ok(Reply::propose(PolicyDelete { policy: find_policy(cx.state, &request.name)? }))
}

fn attach(
    _: &mut Leader,
    cx: &mut Context,
    _: &Call,
    request: v1::AttachPolicyRequest,
) -> Result<Reply<v1::Done>> {
    let policy = find_policy(cx.state, &request.name)?;
    let volume = find_volume(cx.state, &request.volume)?;
    if !request.replaces.is_empty() {
        if request.detach {
            return Err(invalid("a policy that is being detached cannot replace others"));
        }
        let replaced =
            request.replaces.iter().map(|name| find_policy(cx.state, name)).collect::<Result<_>>()?;
        return Ok(Reply::propose(PolicyReplace { policy, volume, replaced }));
    }
    if request.detach {
        Ok(Reply::propose(PolicyDetach { policy, volume }))
    } else {
        Ok(Reply::propose(PolicyAttach { policy, volume }))
    }
}

fn set_quota(
    _: &mut Leader,
    cx: &mut Context,
    _: &Call,
    request: v1::SetQuotaRequest,
) -> Result<Reply<v1::Done>> {
    let volume = find_volume(cx.state, &request.name)?;
    let quota = request.snapshots.map(|max| Quota { max, manual_only: request.manual_only });
    Ok(Reply::propose(QuotaSet { volume, quota }))
}
