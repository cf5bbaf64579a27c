//! Conversion between [`Failure`], its protobuf form [`ErrorDetail`], and gRPC statuses.

use crate::v1::ErrorDetail;
use errors::{ErrorCode, Failure, exit};
use prost::Message;
use tonic::{Code, Status};

/// The lengths in bytes to which the texts of an error are shortened. A status travels in HTTP/2 headers, which are
/// limited to 16 KiB, and clients take a longer one for a broken connection and retry. A text can quote any input.
const MESSAGE_MAX: usize = 1000;
const CAUSE_MAX: usize = 4000;
const FIX_MAX: usize = 2000;

/// Builds the status of a refused request.
///
/// It is never `UNAVAILABLE`, because a client would then repeat the request at another metad.
#[must_use]
pub fn refusal(failure: Failure) -> Status {
    let code = match failure.exit {
        exit::USAGE => Code::InvalidArgument,
        exit::NOT_FOUND => Code::NotFound,
        exit::CONFLICT => Code::AlreadyExists,
        exit::PERMISSION => Code::PermissionDenied,
        exit::FULL => Code::ResourceExhausted,
        exit::UNKNOWN_OUTCOME => Code::Unknown,
        _ => Code::FailedPrecondition,
    };
    status(code, &failure.into())
}

/// Builds a status that carries `detail` and uses its `message` as the status message. Very long texts are shortened.
#[must_use]
pub fn status(code: Code, detail: &ErrorDetail) -> Status {
    let mut detail = detail.clone();
    for (text, max) in
        [(&mut detail.message, MESSAGE_MAX), (&mut detail.cause, CAUSE_MAX), (&mut detail.fix, FIX_MAX)]
    {
        if let Some((end, _)) = text.char_indices().find(|(index, _)| *index >= max) {
            text.replace_range(end.., "...");
        }
    }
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
            code: ErrorCode::NOT_LEADER.number(),
            message: "this metadata server is not the leader".into(),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_detail_round_trips_through_a_status() {
        let s = not_leader(Some("127.0.0.1:7".into()));
        let d = detail(&s).unwrap();
        assert_eq!((d.error_code(), d.leader.as_deref()), (ErrorCode::NOT_LEADER, Some("127.0.0.1:7")));
        assert!(detail(&Status::internal("x")).is_none());
    }

    #[test]
    fn a_status_that_quotes_a_long_name_fits_into_the_headers() {
        let text = "ä".repeat(30_000);
        let long =
            ErrorDetail { message: text.clone(), cause: text.clone(), fix: text, ..Default::default() };
        let response = status(Code::NotFound, &long).into_http::<()>();
        let length: usize = response.headers().values().map(|value| value.len()).sum();
        assert!(length < 14_000, "{length}");
    }
}
