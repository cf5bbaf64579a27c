//! Identifies the caller of a request, and enforces the [`Permission`] of its route.

use crate::app::App;
use crate::error::{Error, Result};
use crate::sessions::{Session, SessionId};
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use client::control::Rpc;
use errors::ErrorCode;
use grpc::pki::Fingerprint;
use grpc::tokens::{Rejection, bearer};
use grpc::v1::{ApiToken, AuditRecord, CheckApiTokenRequest, CheckApiTokenResponse};
use schema::roles::Callers;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

/// How long the leader may take to check a token before a voter consults its own copy of the metadata. It must be
/// shorter than the timeouts of [`grpc::tokens::Authenticator`].
const LEADER_TIMEOUT: Duration = Duration::from_millis(500);

/// The size limit of a request's body, in bytes. It fits a snapshot with the maximum number of labels.
const BODY_MAX: usize = 32 << 10;
/// The limit for the body that carries a configuration file.
const APPLY_BODY_MAX: usize = 1 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// Carries a token where a reverse proxy needs `Authorization` for its own password.
const TOKEN_HEADER: &str = "x-blockd-token";

/// The conditions for using a route.
#[derive(Clone, Debug)]
pub struct Permission {
    /// The route's method and path, for the audit log.
    pub action: String,
    pub callers: Callers,
    /// Whether the leader must confirm the token. A metad that was cut off may have missed its revocation.
    pub needs_leader: bool,
}

/// The proof of identity in a request.
#[derive(Clone, Copy, Debug)]
pub enum Credential {
    /// The digest of the token in the header `Authorization` or `X-Blockd-Token`.
    Bearer(Fingerprint),
    Cookie(SessionId),
}

impl Credential {
    /// Returns the request's credential. With a token, cookies are ignored. An `Authorization` header that has no token
    /// of blockd is meant for a reverse proxy.
    pub fn of(request: &Parts) -> Option<Credential> {
        if let Some(token) = request.headers.get(TOKEN_HEADER) {
            return grpc::pki::api_token_hash(token.to_str().ok()?).map(Credential::Bearer);
        }
        bearer(&request.headers)
            .map(Credential::Bearer)
            .or_else(|| cookie(request, "").map(Credential::Cookie))
    }
}

/// Returns the digest of the cookie whose name is [`cookie_name`] followed by `suffix`.
pub fn cookie(request: &Parts, suffix: &str) -> Option<SessionId> {
    let lines = request.headers.get_all(header::COOKIE).into_iter().filter_map(|line| line.to_str().ok());
    let mut cookies = lines.flat_map(|line| line.split(';')).filter_map(|pair| pair.trim().split_once('='));
    let wanted = cookie_name() + suffix;
    cookies.find(|(name, _)| *name == wanted).map(|(_, value)| SessionId::of(value))
}

/// An authenticated client. Handlers of routes that are not public receive it as an extension.
#[derive(Clone)]
pub struct Caller {
    pub token: ApiToken,
    /// The digest of the token's secret, or the user's stamp.
    pub hash: Fingerprint,
    pub credential: Credential,
    /// The session of the cookie.
    pub session: Option<Session>,
    /// The client's connection. It is set once the route has admitted the caller.
    pub client: grpc::https::Client,
}

impl Caller {
    /// Returns the project to which the caller is confined.
    pub fn project(&self) -> Option<String> {
        self.token.rights()?.project
    }
}

/// Returns the host and port that the client has addressed, over HTTP/2 or HTTP/1.1.
fn authority(request: &Parts) -> Option<Authority> {
    let from_header = || request.headers.get(header::HOST)?.to_str().ok()?.parse().ok();
    request.uri.authority().cloned().or_else(from_header)
}

/// Returns the name of the session cookie. Browsers share cookies among the ports and paths of a host, which may lead to
/// several metads. Sessions end with the process, so each process can have a name of its own.
pub fn cookie_name() -> String {
    static TAG: LazyLock<String> = LazyLock::new(crate::login::random_text);
    format!("__Host-blockd-{:.8}", *TAG)
}

/// Returns whether the browser attests that one of this server's own pages has made the request.
///
/// `SameSite` is not enough, because the other ports of this host, such as that of Proxmox VE, are the same site.
fn is_same_origin(request: &Parts) -> bool {
    // Unlike `Origin`, this header does not depend on a reverse proxy preserving `Host`.
    if let Some(site) = request.headers.get("sec-fetch-site") {
        return site == "same-origin";
    }
    let origin = request.headers.get(header::ORIGIN).zip(authority(request));
    origin.is_some_and(|(origin, authority)| *origin == format!("https://{authority}"))
}

/// Refuses a request that one of this server's own pages has not made.
pub fn require_same_origin(request: &Parts) -> Result<()> {
    if is_same_origin(request) {
        return Ok(());
    }
    Err(Error::new(
        StatusCode::FORBIDDEN,
        ErrorCode::CROSS_ORIGIN,
        "a request from another origin was refused",
    )
    .cause("only the dashboard's own pages may log in, or use its cookie for changes")
    .remedy("send a token in the Authorization header instead"))
}

fn unauthenticated(cause: &str) -> Error {
    Error::new(StatusCode::UNAUTHORIZED, ErrorCode::INVALID_API_TOKEN, "authentication is required")
        .cause(cause)
        .remedy("log in, or send a token from `blockctl token create` as `Authorization: Bearer TOKEN`")
}

pub fn session_ended() -> Error {
    unauthenticated("the session has ended")
}

fn invalid_token() -> Error {
    unauthenticated("the token is unknown, revoked or expired")
}

/// Looks up a token at the leader, or in this metad's own copy of the metadata if the leader does not respond.
async fn look_up(app: &App, hash: Fingerprint) -> Option<CheckApiTokenResponse> {
    let local = || app.monitor.local().check_token(&hash.0);
    let mut leader =
        std::pin::pin!(app.call(CheckApiTokenRequest { hash: hash.0.to_vec() }, Rpc::check_api_token));
    match tokio::time::timeout(LEADER_TIMEOUT, &mut leader).await {
        Ok(response) => response.ok().or_else(local),
        Err(_) => match local() {
            Some(response) => Some(response),
            None => leader.await.ok(),
        },
    }
}

/// Returns the caller if `credential` is valid now.
pub async fn authenticate(app: &App, credential: Credential) -> Result<Caller> {
    let (hash, session) = match credential {
        Credential::Bearer(hash) => (hash, None),
        Credential::Cookie(id) => {
            let session = app.sessions.get(id, Instant::now()).ok_or_else(session_ended)?;
            if session.is_provisional && app.view().outage.is_none() {
                app.sessions.close(id);
                return Err(session_ended());
            }
            (session.token, Some(session))
        }
    };
    match app.authenticator.check(hash, look_up(app, hash)).await {
        Ok(token) => Ok(Caller { token, hash, credential, session, client: Default::default() }),
        Err(Rejection::Invalid) if session.is_some() => Err(session_ended()),
        Err(Rejection::Invalid) => Err(invalid_token()),
        Err(Rejection::Unverifiable) => Err(Error::new(
            StatusCode::SERVICE_UNAVAILABLE,
            ErrorCode::API_TOKEN_UNCHECKED,
            "cannot check the token",
        )
        .cause("no leader has responded, and this metadata server has no recent record of the token")
        .remedy("try again, or use the dashboard of an active metadata server")),
    }
}

/// Keeps revoked tokens out of those that this metad would accept without a leader.
pub async fn follow_revocations(app: Arc<App>) {
    app.authenticator.follow_revocations(|hash| look_up(&app, hash)).await;
}

/// Renews the lease of the request's connection.
pub fn trust(request: &Parts) {
    if let Some(client) = request.extensions.get::<grpc::https::Client>() {
        client.trust();
    }
}

/// Receives the whole body.
pub async fn read_body(body: Body, action: &str) -> Result<Bytes> {
    let limit = if action == "POST /api/v1/apply" { APPLY_BODY_MAX } else { BODY_MAX };
    let failure = |status, cause: &str| Error { status, ..Error::malformed(cause) };
    match tokio::time::timeout(BODY_TIMEOUT, axum::body::to_bytes(body, limit)).await {
        Ok(Ok(bytes)) => Ok(bytes),
        Ok(Err(_)) => Err(failure(
            StatusCode::PAYLOAD_TOO_LARGE,
            &format!("its body is incomplete or exceeds {} KiB", limit >> 10),
        )),
        Err(_) => Err(failure(StatusCode::REQUEST_TIMEOUT, "its body did not arrive within 10 seconds")),
    }
}

/// The middleware in front of every route. It reads the body only for an authenticated caller.
pub async fn guard(
    State((app, permission)): State<(Arc<App>, Arc<Permission>)>,
    request: Request,
    next: Next,
) -> Result<Response> {
    if permission.callers == Callers::ANYONE {
        return Ok(next.run(request).await);
    }
    let (mut head, body) = request.into_parts();
    let client: grpc::https::Client = head.extensions.get().cloned().unwrap_or_default();
    let record = |token: Option<&ApiToken>, error: &Error| {
        if matches!(error.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            let metad = app.monitor.local();
            let caller = token.map(|token| format!("{}@{}", token.caller(), metad.host_name()));
            let reason = format!("{}: {}", head.uri.path(), error.cause);
            metad.audit(AuditRecord::new(caller, client.address, &permission.action, "").denied(&reason));
        }
    };
    let caller = identify(&app, &head).await.inspect_err(|error| record(None, error))?;
    // Otherwise a client could hold a request open until its token is revoked, and choose the body then.
    let body = read_body(body, &permission.action).await?;
    authorize(&app, &caller, &permission).await.inspect_err(|error| record(Some(&caller.token), error))?;
    head.extensions.insert(Caller { client, ..caller });
    Ok(next.run(Request::from_parts(head, Body::from(body))).await)
}

async fn identify(app: &App, head: &Parts) -> Result<Caller> {
    let credential =
        Credential::of(head).ok_or_else(|| unauthenticated("the request has no well-formed token"))?;
    if matches!(credential, Credential::Cookie(_)) && !head.method.is_safe() {
        require_same_origin(head)?;
    }
    let caller = authenticate(app, credential).await?;
    trust(head);
    Ok(caller)
}

async fn authorize(app: &App, caller: &Caller, permission: &Permission) -> Result<()> {
    let ApiToken { name, role, user, .. } = &caller.token;
    if !caller.token.is_among(permission.callers) {
        let (kind, name) = if caller.token.is_login() { ("user", user) } else { ("token", name) };
        let role = caller.token.rights().map_or_else(|| role.clone(), |rights| rights.describe());
        return Err(Error::new(
            StatusCode::FORBIDDEN,
            ErrorCode::API_TOKEN_FORBIDDEN,
            format!("{kind} \"{name}\" may not make this request"),
        )
        .cause(format!("its role is {role}"))
        .remedy("ask an administrator for another role; docs/guides/users.md lists what each may do"));
    }
    if permission.needs_leader {
        let request = CheckApiTokenRequest { hash: caller.hash.0.to_vec() };
        app.call(request, Rpc::check_api_token).await?.token.ok_or_else(invalid_token)?;
        if caller.session.is_some_and(|session| session.is_provisional) {
            return Err(session_ended());
        }
    }
    Ok(())
}
