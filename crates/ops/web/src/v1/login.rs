//! Exchanges a token for a session cookie, so that a browser does not have to store the token.

use crate::app::Shared;
use crate::auth::{self, Caller, Credential, cookie_name};
use crate::error::{Error, Result};
use crate::sessions::LIFETIME;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{HeaderName, StatusCode, header};
use axum::response::IntoResponse;
use axum::{Extension, Json};
use serde::Serialize;
use std::time::Instant;

/// The identity of the caller.
#[derive(Default, Serialize)]
pub struct Login {
    /// The name of the token. Null if the caller is not authenticated.
    name: Option<String>,
    /// The role of the token.
    role: Option<String>,
    /// Whether the caller may change the cluster.
    may_change: bool,
}

impl From<Caller> for Login {
    fn from(Caller { token, .. }: Caller) -> Login {
        let may_change = token.is_among(tenancy::roles::Callers::OPERATORS);
        Login { name: Some(token.name), role: Some(token.role), may_change }
    }
}

fn set_cookie(request: &Parts, value: &str, secs: u64) -> [(HeaderName, String); 1] {
    let attributes = format!("Path=/; Max-Age={secs}; Secure; HttpOnly; SameSite=Strict");
    [(header::SET_COOKIE, format!("{}={value}; {attributes}", cookie_name(request)))]
}

/// Tells whether the caller is authenticated, and as whom.
pub async fn show_session(State(app): Shared, request: Parts) -> Result<Json<Login>> {
    let Some(credential) = Credential::of(&request) else { return Ok(Json(Login::default())) };
    match auth::authenticate(&app, credential).await {
        Ok(caller) => {
            auth::trust(&request);
            Ok(Json(caller.into()))
        }
        Err(error) if error.status == StatusCode::UNAUTHORIZED => Ok(Json(Login::default())),
        Err(error) => Err(error),
    }
}

/// Opens a session for the token in the `Authorization` header, and sets its cookie.
pub async fn log_in(
    State(app): Shared,
    Extension(caller): Extension<Caller>,
    request: Parts,
) -> Result<impl IntoResponse> {
    // Otherwise a stolen cookie could be renewed for ever.
    let Credential::Bearer(hash) = caller.credential else {
        return Err(Error::malformed("a login needs a token in the Authorization header"));
    };
    let cookie = app.sessions.open(hash, Instant::now());
    Ok((set_cookie(&request, &cookie, LIFETIME.as_secs()), Json(Login::from(caller))))
}

/// Ends the session of the request's cookie.
pub async fn log_out(
    State(app): Shared,
    Extension(caller): Extension<Caller>,
    request: Parts,
) -> impl IntoResponse {
    if let Credential::Cookie(id) = caller.credential {
        app.sessions.close(id);
    }
    (StatusCode::NO_CONTENT, set_cookie(&request, "", 0))
}
