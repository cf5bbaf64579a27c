//! Conversion between [`ErrorDetail`] and gRPC statuses.

use crate::v1::ErrorDetail;
use prost::Message;
use tonic::{Code, Status};

/// Builds a status that carries `detail` and uses its `message` as the status message.
#[must_use]
pub fn status(code: Code, detail: &ErrorDetail) -> Status {
    Status::with_details(code, detail.message.clone(), detail.encode_to_vec().into())
}

/// Extracts the [`ErrorDetail`] from a status. Returns `None` if there is none, as with transport errors.
#[must_use]
pub fn detail(status: &Status) -> Option<ErrorDetail> {
    if status.details().is_empty() {
        return None;
    }
    ErrorDetail::decode(status.details()).ok()
}

/// Builds the status that redirects a client to the leader. `leader` is the leader's `host:port`, if known.
#[must_use]
pub fn not_leader(leader: Option<String>) -> Status {
    status(
        Code::Unavailable,
        &ErrorDetail {
            code: NOT_LEADER,
            message: "this metad is not the leader".into(),
            cause: leader
                .as_ref()
                .map_or_else(|| "no leader is known".into(), |l| format!("the leader is at {l}")),
            fix: String::new(),
            leader: Some(leader.unwrap_or_default()),
            // Clients follow a redirect instead of exiting.
            exit_code: 0,
        },
    )
}

/// Returns the innermost message of a transport error, such as "Connection refused".
#[must_use]
pub fn root_cause(status: &Status) -> String {
    let sources = std::iter::successors(std::error::Error::source(status), |&error| error.source());
    sources.last().map_or_else(|| status.message().to_owned(), ToString::to_string)
}

/// Error code of [`not_leader`].
pub const NOT_LEADER: u32 = 1901;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_detail_round_trips_through_a_status() {
        let s = not_leader(Some("127.0.0.1:7".into()));
        let d = detail(&s).unwrap();
        assert_eq!((d.code, d.leader.as_deref()), (NOT_LEADER, Some("127.0.0.1:7")));
        assert!(detail(&Status::internal("x")).is_none());
    }
}
