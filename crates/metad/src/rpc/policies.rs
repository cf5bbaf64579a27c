//! Converts snapshot policies and quotas between protobuf and `meta`'s types.

use api::v1;
use meta::AdminRequest;
use meta::model::Quota;
use meta::view::{PolicyView, PolicyVolume};
use schedule::Retention;

pub fn create(request: v1::CreatePolicyRequest) -> AdminRequest {
    let rules = request.retention.unwrap_or_default();
    let retention = Retention {
        last: rules.last,
        hourly: rules.hourly,
        daily: rules.daily,
        weekly: rules.weekly,
        monthly: rules.monthly,
        yearly: rules.yearly,
    };
    AdminRequest::PolicyCreate {
        name: request.name,
        schedules: request.schedules,
        jitter_ms: request.jitter_ms,
        retention,
    }
}

pub fn attach(request: v1::AttachPolicyRequest) -> AdminRequest {
    let (name, volume) = (request.name, request.volume);
    if request.detach {
        AdminRequest::PolicyDetach { name, volume }
    } else {
        AdminRequest::PolicyAttach { name, volume }
    }
}

pub fn quota(request: v1::SetQuotaRequest) -> AdminRequest {
    let quota = request.snapshots.map(|max| Quota { max, manual_only: request.manual_only });
    AdminRequest::VolumeQuota { name: request.name, quota }
}

pub fn policy(view: PolicyView) -> v1::Policy {
    let rules = view.retention;
    let volume = |view: PolicyVolume| v1::PolicyVolume {
        name: view.name,
        last_run_ms: view.last_run_ms,
        next_run_ms: view.next_run_ms,
        late: view.late,
        late_reason: view.blocked_reason,
    };
    v1::Policy {
        name: view.name,
        schedules: view.schedules,
        jitter_ms: view.jitter_ms,
        retention: Some(v1::Retention {
            last: rules.last,
            hourly: rules.hourly,
            daily: rules.daily,
            weekly: rules.weekly,
            monthly: rules.monthly,
            yearly: rules.yearly,
        }),
        max_snapshots: view.max_snapshots,
        created_ms: view.created_ms,
        volumes: view.volumes.into_iter().map(volume).collect(),
    }
}
