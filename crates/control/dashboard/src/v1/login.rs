//! Exchanges a password, an invitation, a provider's code or a token for a session cookie.

use crate::app::{App, Shared};
use crate::auth::{self, Caller, Credential, cookie_name};
use crate::error::{Error, Result};
use crate::login::oidc::{self, Flow};
use crate::login::{in_background, throttle};
use crate::sessions::{FLOW_LIFETIME, FRESH_FOR, LIFETIME, Pending, Proof, Session, SessionId};
use axum::body::Body;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use client::control::Rpc;
use errors::Failure;
use grpc::pki::Fingerprint;
use grpc::v1::{AuditRecord, LogInRequest, LogInWithOidcRequest, LoginStamp};
use os::locked;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// The end of the name of the cookie that ties a login at the provider to the browser that has started it.
const FLOW_COOKIE: &str = "-oidc";

/// The identity of the caller.
#[derive(Default, Serialize)]
pub struct Login {
    /// The name of the user or token. Null if the caller is not authenticated.
    name: Option<String>,
    /// Its role, as `ROLE` or `ROLE:PROJECT`.
    role: Option<String>,
    /// The role without its project.
    #[serde(skip_serializing_if = "Option::is_none")]
    base_role: Option<&'static str>,
    /// The project to which the caller is confined.
    #[serde(skip_serializing_if = "Option::is_none")]
    project: Option<String>,
    /// Whether the caller may change the cluster.
    may_change: bool,
    /// The credential with which the session was opened.
    #[serde(skip_serializing_if = "Option::is_none")]
    method: Option<Proof>,
    /// Tells the login page that single sign-on is set up.
    #[serde(skip_serializing_if = "Option::is_none")]
    oidc: Option<bool>,
}

impl From<Caller> for Login {
    fn from(Caller { token, session, .. }: Caller) -> Login {
        let may_change = token.is_among(schema::roles::Callers::OPERATORS);
        let rights = token.rights();
        let name = if token.is_login() { token.user } else { token.name };
        Login {
            name: Some(name),
            role: Some(token.role),
            base_role: rights.as_ref().map(|rights| rights.role.as_str()),
            project: rights.and_then(|rights| rights.project),
            may_change,
            method: session.map(|session| session.proof),
            oidc: None,
        }
    }
}

fn set_cookie(suffix: &str, value: &str, lifetime: Duration) -> [(HeaderName, String); 1] {
    let attributes = format!("Path=/; Max-Age={}; Secure; HttpOnly; SameSite=Strict", lifetime.as_secs());
    [(header::SET_COOKIE, format!("{}{suffix}={value}; {attributes}", cookie_name()))]
}

fn address(request: &Parts) -> Option<IpAddr> {
    request.extensions.get::<grpc::https::Client>()?.address
}

fn address_text(request: &Parts) -> String {
    address(request).map(|address| address.to_string()).unwrap_or_default()
}

/// Tells whether the caller is authenticated, and as whom.
pub async fn show_session(State(app): Shared, request: Parts) -> Result<Json<Login>> {
    let oidc = app.monitor.site().has_provider().then_some(true);
    let anonymous = Json(Login { oidc, ..Login::default() });
    let Some(credential) = Credential::of(&request) else { return Ok(anonymous) };
    match auth::authenticate(&app, credential).await {
        Ok(caller) => {
            auth::trust(&request);
            Ok(Json(Login { oidc, ..Login::from(caller) }))
        }
        Err(error) if error.status == StatusCode::UNAUTHORIZED => Ok(anonymous),
        Err(error) => Err(error),
    }
}

/// Replaces the browser's session. The cookie is always new, so a stolen one does not profit from a fresh login.
async fn open(app: &App, request: &Parts, session: Session) -> Result<Response> {
    let cookie = app.sessions.open(session);
    let caller = auth::authenticate(app, Credential::Cookie(SessionId::of(&cookie))).await?;
    if let Some(previous) = auth::cookie(request, "") {
        app.sessions.close(previous);
    }
    Ok((set_cookie("", &cookie, LIFETIME), Json(Login::from(caller))).into_response())
}

/// Opens a session for the request's token, and sets its cookie.
pub async fn log_in(
    State(app): Shared,
    Extension(caller): Extension<Caller>,
    request: Parts,
) -> Result<Response> {
    // Otherwise a stolen cookie could be renewed for ever.
    let Credential::Bearer(hash) = caller.credential else {
        return Err(Error::malformed("a login needs a token in the Authorization header"));
    };
    open(&app, &request, Session::new(hash, Proof::Token, Instant::now())).await
}

/// Admits an anonymous client's attempt to log in, and returns its body.
async fn admit<T: DeserializeOwned>(app: &App, request: &Parts, body: Body) -> Result<T> {
    // Another site must neither log the browser in to an attacker's account nor use up its attempts.
    auth::require_same_origin(request)?;
    let body = auth::read_body(body, "").await?;
    locked(&app.attempts).charge(address(request).map(throttle::network), Instant::now())?;
    // Otherwise the connection's probation could end after a code or an invitation has been used up.
    auth::trust(request);
    // The parser's message could quote a password.
    serde_json::from_slice(&body)
        .map_err(|_| Error::malformed("its body is not a JSON object with the expected fields"))
}

fn record_denial(app: &App, request: &Parts, object: &str, error: &Error) {
    let record = AuditRecord::new(None, address(request), &format!("POST {}", request.uri.path()), object);
    app.monitor.local().audit(record.denied(&error.cause));
}

fn session_of(response: LoginStamp, proof: Proof) -> Result<Session> {
    let stamp = response.stamp.try_into().map_err(|_| tonic::Status::unknown("the cluster sent no stamp"))?;
    Ok(Session::new(Fingerprint(stamp), proof, Instant::now()))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PasswordForm {
    name: String,
    password: String,
    #[serde(default)]
    code: String,
    #[serde(default)]
    invitation: String,
}

/// Opens a session for a name, a password and a code. With an invitation, it first sets that password.
pub async fn log_in_with_password(State(app): Shared, request: Parts, body: Body) -> Result<Response> {
    let PasswordForm { name, password, code, invitation } = admit(&app, &request, body).await?;
    let object = format!("user/{name:.64}");
    let attempt = LogInRequest { name, password, code, invitation, address: address_text(&request) };
    let session = check_password(&app, attempt)
        .await
        .inspect_err(|error| record_denial(&app, &request, &object, error))?;
    open(&app, &request, session).await
}

async fn check_password(app: &App, attempt: LogInRequest) -> Result<Session> {
    // The dashboard matters most during an outage, so a voter then consults its own copy of the metadata.
    if app.view().outage.is_some()
        && attempt.invitation.is_empty()
        && let Some(mut logins) = app.monitor.local().logins()
    {
        let object = format!("user/{}", attempt.name);
        let record = AuditRecord::new(Some(object.clone()), attempt.address.parse().ok(), "LogIn", &object);
        let (stamp, _) = app.verifier.verify(logins.remove(&attempt.name), attempt).await?;
        app.monitor.local().audit(record);
        return Ok(Session {
            is_provisional: true,
            ..Session::new(Fingerprint(stamp), Proof::Password, Instant::now())
        });
    }
    session_of(app.call(attempt, Rpc::log_in).await?, Proof::Password)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StartForm {
    #[serde(default)]
    fresh: bool,
    /// The path of the start page, if a reverse proxy serves it elsewhere than at `/`.
    #[serde(default)]
    path: String,
}

/// Runs requests to the provider, of which anonymous clients can cause only a few at a time.
async fn ask_provider<T: Send + 'static>(
    app: &App,
    work: impl FnOnce() -> std::result::Result<T, Failure> + Send + 'static,
) -> Result<T> {
    let permit = app.provider_requests.clone().try_acquire_owned().map_err(|_| throttle::busy())?;
    let (result, _permit) = in_background(move || (work(), permit)).await?;
    Ok(result?)
}

/// Returns the provider's page, which sends the browser back to the dashboard's start page.
pub async fn start_oidc(State(app): Shared, request: Parts, body: Body) -> Result<Response> {
    let StartForm { fresh, path } = admit(&app, &request, body).await?;
    // Unlike `Host`, this header is right behind a reverse proxy. The provider accepts only registered addresses.
    let origin = request.headers.get(header::ORIGIN).and_then(|origin| origin.to_str().ok());
    let origin = origin.filter(|origin| origin.starts_with("https://") && origin.len() < 300);
    let origin = origin.ok_or_else(|| Error::malformed("it has no valid Origin header"))?;
    let redirect_uri = format!("{origin}/{:.300}", path.trim_start_matches('/'));
    let site = app.read_site().await?;
    let provider = site.provider.ok_or_else(|| oidc::failure("no provider is set up"))?;
    let max_age = if fresh { Duration::ZERO } else { LIFETIME };
    let (flow, url) = ask_provider(&app, move || Flow::start(provider, redirect_uri, max_age)).await?;
    let cookie = app.flows.open(Pending {
        flow,
        revision: site.revision,
        must_be_fresh: fresh,
        started: Instant::now(),
    });
    Ok((set_cookie(FLOW_COOKIE, &cookie, FLOW_LIFETIME), Json(serde_json::json!({"url": url})))
        .into_response())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CodeForm {
    code: String,
    state: String,
}

/// Opens a session for the code with which the provider has sent the browser back.
pub async fn finish_oidc(State(app): Shared, request: Parts, body: Body) -> Result<Response> {
    let form: CodeForm = admit(&app, &request, body).await?;
    let session = check_code(&app, &request, form)
        .await
        .inspect_err(|error| record_denial(&app, &request, "", error))?;
    open(&app, &request, session).await
}

async fn check_code(app: &App, request: &Parts, CodeForm { code, state }: CodeForm) -> Result<Session> {
    let pending = auth::cookie(request, FLOW_COOKIE).and_then(|id| app.flows.take(id, Instant::now()));
    let Pending { flow, revision, must_be_fresh, .. } =
        pending.filter(|pending| pending.flow.state == state).ok_or_else(|| {
            oidc::failure("this browser has not started the login, or it has expired or was used")
        })?;
    let (person, age) = ask_provider(app, move || flow.finish(&code)).await?;
    // A provider that merely remembers the browser does not make the login fresh.
    let fresh_for = age.map_or(Duration::ZERO, |age| FRESH_FOR.saturating_sub(age));
    if must_be_fresh && fresh_for.is_zero() {
        return Err(oidc::failure(
            "the provider has not confirmed a recent login in the claim \"auth_time\"",
        )
        .into());
    }
    let person = LogInWithOidcRequest { revision, address: address_text(request), ..person };
    let session = session_of(app.call(person, Rpc::log_in_with_oidc).await?, Proof::Oidc)?;
    Ok(Session { fresh_for, ..session })
}

/// Makes the session's next sensitive change ask for a login, as `sudo -k` does.
pub async fn end_freshness(State(app): Shared, Extension(caller): Extension<Caller>) -> Result<StatusCode> {
    let Credential::Cookie(id) = caller.credential else {
        return Err(Error::malformed("it has no session cookie"));
    };
    app.sessions.end_freshness(id);
    Ok(StatusCode::NO_CONTENT)
}

/// Ends the session of the request's cookie.
pub async fn log_out(State(app): Shared, Extension(caller): Extension<Caller>) -> impl IntoResponse {
    if let Credential::Cookie(id) = caller.credential {
        app.sessions.close(id);
    }
    (StatusCode::NO_CONTENT, set_cookie("", "", Duration::ZERO))
}
