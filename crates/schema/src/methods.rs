//! Conversions and derived values of the generated messages.

use crate::v1::{self, ErrorDetail, NodeState};
use proto::error::{ErrorCode, Failure};
use proto::exit;
use tenancy::roles::{Callers, Principal, Rights};

impl ErrorDetail {
    /// Returns the kind of error.
    #[must_use]
    pub fn error_code(&self) -> ErrorCode {
        ErrorCode::received(self.code)
    }
}

impl From<Failure> for ErrorDetail {
    fn from(Failure { code, exit, message, cause, fix }: Failure) -> ErrorDetail {
        ErrorDetail { code: code.number(), message, cause, fix, leader: None, exit_code: exit.into() }
    }
}

impl From<ErrorDetail> for Failure {
    fn from(detail: ErrorDetail) -> Failure {
        let exit = u8::try_from(detail.exit_code).ok().filter(|exit| *exit != 0).unwrap_or(exit::FAILURE);
        // An older metad responds to an unknown call without a message.
        let message =
            if detail.message.is_empty() { "metad does not support the request" } else { &detail.message };
        Failure::new(detail.error_code(), message).with_exit(exit).cause(detail.cause).fix(detail.fix)
    }
}

impl v1::ApiToken {
    /// Returns the token's rights, or `None` if its role is from a later release.
    #[must_use]
    pub fn rights(&self) -> Option<Rights> {
        self.role.parse().ok()
    }

    /// Returns whether the token's holder is one of `callers`.
    #[must_use]
    pub fn is_among(&self, callers: Callers) -> bool {
        self.rights().is_some_and(|rights| callers.include(&Principal::Holder(rights)))
    }
}

impl v1::Node {
    /// Derives `state` and `maintenance` from the other fields.
    #[must_use]
    pub fn with_state(self) -> v1::Node {
        let state = match (self.up, self.draining) {
            (false, _) if self.held_out_ms.is_some() => NodeState::Flapping,
            (false, _) => NodeState::Down,
            (true, true) if self.replicas == 0 => NodeState::Drained,
            (true, true) => NodeState::Draining,
            (true, false) => NodeState::Up,
        };
        v1::Node { state: state.into(), maintenance: self.maintenance_since_ms.is_some(), ..self }
    }
}

impl v1::Volume {
    /// Returns the session of its guest, if it is attached.
    #[must_use]
    pub fn guest(&self) -> Option<&v1::Session> {
        self.session.as_ref().filter(|session| session.kind() == v1::SessionKind::Guest)
    }
}

impl v1::ResyncProgress {
    /// Estimates the seconds until the resync is complete. Returns `None` if it is making no progress.
    #[must_use]
    pub fn seconds_left(&self) -> Option<u64> {
        (self.left_bytes > 0 && self.rate > 0).then(|| self.left_bytes.div_ceil(self.rate))
    }
}

impl v1::Placement {
    /// Returns the placement of a volume that has not chosen one.
    #[must_use]
    pub fn unrestricted() -> v1::Placement {
        v1::Placement { pool: "default".into(), failure_domain: "node".into(), ..Default::default() }
    }
}

impl v1::Snapshot {
    /// Derives `full_name` from `name`.
    #[must_use]
    pub fn with_full_name(self) -> v1::Snapshot {
        let full_name = self.name.iter().map(|name| format!("{}@{}", name.volume, name.snapshot)).collect();
        v1::Snapshot { full_name, ..self }
    }
}

impl v1::Job {
    /// Returns the result of a backup daemon, or null.
    #[must_use]
    pub fn result_json(&self) -> serde_json::Value {
        self.result.parse().unwrap_or_default()
    }

    /// Returns whether the job will do no more work.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        !matches!(self.state(), v1::JobState::Queued | v1::JobState::Running)
    }
}

impl From<schedule::Retention> for v1::Retention {
    fn from(
        schedule::Retention { last, hourly, daily, weekly, monthly, yearly }: schedule::Retention,
    ) -> Self {
        Self { last, hourly, daily, weekly, monthly, yearly }
    }
}

impl From<v1::Retention> for schedule::Retention {
    fn from(v1::Retention { last, hourly, daily, weekly, monthly, yearly }: v1::Retention) -> Self {
        Self { last, hourly, daily, weekly, monthly, yearly }
    }
}

impl From<v1::CacheConfig> for v1::SetCacheRequest {
    fn from(config: v1::CacheConfig) -> Self {
        v1::SetCacheRequest {
            max_bytes: Some(config.max_bytes),
            max_entries: Some(config.max_entries),
            ttl_ms: Some(config.ttl_ms),
            compress: Some(config.compress),
            read_ahead_bytes: Some(config.read_ahead_bytes),
            no_redis: config.redis_hosts.is_empty(),
            redis_hosts: config.redis_hosts,
            ..Default::default()
        }
    }
}
