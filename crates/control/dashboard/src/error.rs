//! Errors as JSON, with the codes of `docs/reference/errors.md`.

use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use client::control::ControlError;
use errors::{ErrorCode, exit};
use grpc::v1::HealthCheck;
use serde::Serialize;

/// The result of a handler.
pub type Result<T> = std::result::Result<T, Error>;

/// The most text that is taken from one of axum's rejections, in bytes.
const REJECTION_MAX: usize = 4096;

/// A failed request.
#[derive(Debug, Default, Serialize)]
pub struct Error {
    #[serde(skip)]
    pub status: StatusCode,
    /// The stable error code, such as `E1007`.
    pub code: String,
    /// The failure and the object that it concerns.
    pub message: String,
    /// The reason for the failure. May be empty.
    pub cause: String,
    /// What to do next. May be empty.
    pub remedy: String,
}

impl Error {
    pub fn new(status: StatusCode, code: ErrorCode, message: impl Into<String>) -> Error {
        Error { status, code: code.to_string(), message: message.into(), ..Error::default() }
    }

    pub fn cause(self, cause: impl Into<String>) -> Error {
        Error { cause: cause.into(), ..self }
    }

    pub fn remedy(self, remedy: impl Into<String>) -> Error {
        Error { remedy: remedy.into(), ..self }
    }

    /// Returns the error for a path, query or body that the server cannot use.
    pub fn malformed(cause: impl Into<String>) -> Error {
        Error::new(StatusCode::BAD_REQUEST, ErrorCode::MALFORMED_REQUEST, "the request is malformed")
            .cause(cause)
            .remedy("compare the request with /api/v1/openapi.json")
    }

    /// Returns the error for a request that needs the leader while there is none.
    pub fn outage(outage: HealthCheck) -> Error {
        Error::new(StatusCode::SERVICE_UNAVAILABLE, ErrorCode::NO_LEADER, "cannot reach a cluster leader")
            .cause(outage.full_text())
            .remedy(outage.action)
    }
}

impl From<ControlError> for Error {
    fn from(error: ControlError) -> Error {
        match error {
            ControlError::Refused(detail) => {
                let status = match u8::try_from(detail.exit_code).unwrap_or(exit::FAILURE) {
                    _ if [ErrorCode::TOO_MANY_LOGINS, ErrorCode::TOO_MANY_STREAMS]
                        .contains(&detail.error_code()) =>
                    {
                        StatusCode::TOO_MANY_REQUESTS
                    }
                    exit::USAGE => StatusCode::BAD_REQUEST,
                    exit::NOT_FOUND => StatusCode::NOT_FOUND,
                    exit::PERMISSION => StatusCode::FORBIDDEN,
                    exit::UNREACHABLE => StatusCode::SERVICE_UNAVAILABLE,
                    exit::UNKNOWN_OUTCOME => StatusCode::GATEWAY_TIMEOUT,
                    _ => StatusCode::CONFLICT,
                };
                Error::new(status, detail.error_code(), detail.message).cause(detail.cause).remedy(detail.fix)
            }
            ControlError::OutcomeUnknown { .. } | ControlError::NoQuorum { outcome_unknown: true, .. } => {
                Error::new(
                    StatusCode::GATEWAY_TIMEOUT,
                    ErrorCode::TIMEOUT,
                    "the request timed out and its outcome is unknown",
                )
                .cause(error.to_string())
                .remedy("check whether the change took effect, and repeat the request if it did not")
            }
            _ => Error::outage(HealthCheck {
                text: error.to_string(),
                action: "start the metadata servers that are down; blockctl doctor names them".into(),
                ..HealthCheck::default()
            }),
        }
    }
}

impl From<errors::Failure> for Error {
    fn from(failure: errors::Failure) -> Error {
        ControlError::Refused(Box::new(failure.into())).into()
    }
}

/// Converts the failure of a call that the leader had already accepted.
impl From<tonic::Status> for Error {
    fn from(status: tonic::Status) -> Error {
        match grpc::error::detail(&status) {
            Some(detail) => ControlError::Refused(Box::new(detail)).into(),
            None => ControlError::OutcomeUnknown { cause: grpc::error::root_cause(&status) }.into(),
        }
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let mut response = (self.status, Json(&self)).into_response();
        if self.status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

/// Converts the plain-text rejections of axum's router and extractors, and returns other responses unchanged.
pub async fn ensure_json(response: Response) -> Response {
    let status = response.status();
    let is_json = response.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind == "application/json");
    if is_json || !status.is_client_error() {
        return response;
    }
    let text = axum::body::to_bytes(response.into_body(), REJECTION_MAX).await.unwrap_or_default();
    let unknown = |message| {
        Error::new(status, ErrorCode::UNKNOWN_ROUTE, message).remedy("/api/v1/openapi.json lists the routes")
    };
    let malformed = Error::malformed(String::from_utf8_lossy(&text));
    match status {
        StatusCode::NOT_FOUND => unknown("no route has this path"),
        StatusCode::METHOD_NOT_ALLOWED => unknown("this path does not support the request's method"),
        StatusCode::UNPROCESSABLE_ENTITY => malformed,
        _ => Error { status, ..malformed },
    }
    .into_response()
}
