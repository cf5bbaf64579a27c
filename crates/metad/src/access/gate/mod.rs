//! Decides whether a request may reach its service, and makes its caller known to the handler.
//!
//! The decision depends only on the client's certificate or token and on the request's path, and is made before the
//! body is read. [`schema::calls`] has the rules. The leader's service checks the objects that a request names.

mod account;
pub(crate) mod admission;

pub use account::Account;

use super::refuse;
use super::roster::{Roster, Standing};
use crate::driver::Driver;
use crate::rpc::convert::refused;
use axum::extract::Request;
use axum::response::Response;
use cluster::{Caller, Identity};
use errors::ErrorCode;
use grpc::allowances::Allowance;
use grpc::pki::{Certificate, Subject};
use grpc::tokens::STALE_HEADER;
use proto::NodeId;
use schema::access::AccessRefusal;
use schema::calls;
use schema::roles::Principal;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use tonic::Status;
use tower::ServiceExt;

/// The header in which a metad that forwards a request names the local account that sent it.
pub const CALLER_HEADER: &str = "blockd-caller";
/// The path of the call that every metad answers by itself.
pub const METAD_PATH: &str = "/blockd.v1.ClusterService/Metad";

/// A client that has presented a certificate of the cluster.
#[derive(Debug)]
pub struct Peer {
    pub subject: Subject,
    pub key: u128,
    pub certificate: Certificate,
}

/// The connection info of a TCP client.
#[derive(Clone, Default)]
pub struct PeerInfo {
    /// `None` if the client is anonymous.
    pub peer: Option<Arc<Peer>>,
    pub address: Option<IpAddr>,
}

/// The origin of the request that the current task handles.
#[derive(Clone)]
struct Origin {
    caller: Caller,
    peer: Option<Arc<Peer>>,
    /// The digest of the API token, or the stamp of the login, for which the request is made.
    token: Option<[u8; 32]>,
    /// The first objects that the handler has passed to the leader, for the record of a denial.
    object: Arc<OnceLock<String>>,
    /// The allowance of the caller's project, if it is confined to one.
    allowance: Option<Arc<Allowance>>,
}

tokio::task_local! {
    static ORIGIN: Origin;
}

impl Origin {
    /// Returns an anonymous origin.
    fn new(request: &Request, address: String) -> Origin {
        let caller = schema::audit::ANONYMOUS.into();
        let action = calls::name(request.uri().path()).into();
        let entry = schema::audit::Entry { caller, address, action, ..Default::default() };
        let is_stale = request.headers().contains_key(STALE_HEADER);
        Origin {
            caller: Caller { identity: Identity::Other, principal: Principal::Anonymous, is_stale, entry },
            peer: None,
            token: None,
            object: Arc::default(),
            allowance: None,
        }
    }

    /// Makes `account` on `host` the caller. An account that stands for a token has only the token's rights.
    fn act_for(&mut self, account: &Account, host: &str, roster: &Roster) -> Result<(), Status> {
        match account {
            Account::Local(name) => self.caller.entry.caller = format!("{name}@{host}"),
            Account::Token(name) => {
                // The record of a denial names the token too.
                self.identify(Identity::Token(name.clone()), host);
                let token =
                    roster.access.api_tokens().get(name).filter(|token| token.is_current(os::wall_ms()));
                let token = token.ok_or_else(invalid_token)?;
                self.token = Some(token.hash.as_slice().try_into().map_err(|_| invalid_token())?);
                self.caller.principal = Principal::Holder(token.rights.clone());
            }
            Account::Login(stamp) => {
                let (name, rights) = roster.login(stamp).ok_or_else(invalid_token)?;
                self.identify(Identity::User(name.clone()), host);
                self.token = Some(*stamp);
                self.caller.principal = Principal::Holder(rights);
            }
        }
        Ok(())
    }

    fn identify(&mut self, identity: Identity, host: &str) {
        self.caller.entry.caller = format!("{identity}@{host}");
        self.caller.identity = identity;
    }

    /// Fails unless the schema allows the call.
    fn authorize(&self) -> Result<(), Status> {
        let Caller { principal, is_stale, entry: schema::audit::Entry { caller, action, .. }, .. } =
            &self.caller;
        match principal {
            _ if *is_stale && calls::allow(principal, action) && calls::all()[action].needs_fresh_login => {
                Err(refused(&AccessRefusal::StaleLogin.into()))
            }
            _ if calls::allow(principal, action) => Ok(()),
            Principal::Anonymous => Err(anonymous()),
            // This is also what a client of a later release expects from a call that is too new.
            _ if !calls::all().contains_key(action) => {
                Err(Status::unimplemented(format!("unknown call {action:.80}")))
            }
            Principal::Holder(rights) => {
                Err(refused(&AccessRefusal::forbidden(caller, rights, &format!("call {action}")).into()))
            }
            _ => Err(forbidden(caller, &format!("call {action}"))),
        }
    }

    /// Passes the request on to `routes` if it was `admitted`. Records a denial by the gate or by the handler.
    async fn serve(
        mut self,
        mut admitted: Result<(), Status>,
        driver: Option<&Driver>,
        routes: &axum::Router,
        request: Request,
    ) -> Response {
        if let Some((driver, project)) = driver.zip(self.caller.principal.project()) {
            let allowance = driver.allowances.of(project);
            allowance.admit().await;
            self.allowance = Some(allowance);
            // A queue of requests must not outlast a revocation.
            admitted =
                admitted.and_then(|()| ORIGIN.sync_scope(self.clone(), || check_again(&driver.roster())));
        }
        let Ok(response) = match admitted {
            Ok(()) => ORIGIN.scope(self.clone(), routes.clone().oneshot(request)).await,
            Err(status) => Ok(status.into_http()),
        };
        let (result, detail) = match Status::from_header_map(response.headers()) {
            Some(status) if is_denial(&status) => (schema::audit::DENIED.into(), status.message().into()),
            // These calls change nothing, but return keys.
            None if matches!(
                &*self.caller.entry.action,
                "Backup" | "ExportKeys" | "OpenKit" | "SaveKit" | "ShowRepositoryAccess"
            ) =>
            {
                (schema::audit::OK.into(), String::new())
            }
            _ => return response,
        };
        if let Some(driver) = driver {
            let object = self.object.get().cloned().unwrap_or_default();
            driver.recorder.record(schema::audit::Entry { object, detail, result, ..self.caller.entry });
        }
        response
    }
}

/// Returns whether a call has failed because of the caller's join token, certificate or role.
fn is_denial(status: &Status) -> bool {
    status.code() == tonic::Code::Unimplemented
        || grpc::error::detail(status).is_some_and(|detail| {
            matches!(
                detail.error_code(),
                ErrorCode::INVALID_JOIN_TOKEN
                    | ErrorCode::CERTIFICATE_REQUIRED
                    | ErrorCode::FORBIDDEN
                    | ErrorCode::CERTIFICATE_REVOKED
            )
        })
}

/// Notes the objects of the current request for the record of a denial, unless it has named some before.
pub fn note_object(object: String) {
    // A background task has no origin.
    let _ = ORIGIN.try_with(|origin| origin.object.set(object));
}

/// Returns the caller of the current request.
pub fn caller() -> Option<Caller> {
    ORIGIN.try_with(|origin| origin.caller.clone()).ok()
}

/// Returns the allowance of the project to which the current request's caller is confined.
pub fn allowance() -> Option<Arc<Allowance>> {
    ORIGIN.try_with(|origin| origin.allowance.clone()).ok().flatten()
}

/// Returns the rights of the current request's caller.
pub fn principal() -> Principal {
    caller().map_or(Principal::Anonymous, |caller| caller.principal)
}

/// Returns the digest of the token, or the stamp of the login, for which the current request is made.
pub fn credential() -> Option<[u8; 32]> {
    ORIGIN.try_with(|origin| origin.token).ok().flatten()
}

/// Runs `task` with the current caller's rights, but logs its changes as those of `user` at `address`.
pub async fn attributed_to<F: Future>(user: &str, address: &str, task: F) -> F::Output {
    let mut origin = ORIGIN.with(Origin::clone);
    origin.caller.entry.caller = format!("user/{user}");
    origin.caller.entry.address = address.into();
    ORIGIN.scope(origin, task).await
}

/// Runs `task` in the background on behalf of the current request's caller.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(ORIGIN.scope(ORIGIN.with(Origin::clone), task));
}

/// Returns a router that handles each request as another call by the current request's caller. It checks the caller's
/// credential and role again each time, and ignores the headers that name a caller.
pub fn for_current_caller(driver: Driver, routes: axum::Router) -> axum::Router {
    let outer = ORIGIN.with(Origin::clone);
    axum::Router::new().fallback(move |request: Request| async move {
        let mut origin = Origin { object: Arc::default(), ..outer };
        origin.caller.entry.action = calls::name(request.uri().path()).into();
        let is_current = ORIGIN.sync_scope(origin.clone(), || check_again(&driver.roster()));
        let admitted = is_current.and_then(|()| origin.authorize());
        origin.serve(admitted, Some(&driver), &routes, request).await
    })
}

/// Fails if the caller's certificate or token has been revoked, replaced or has expired since its request arrived.
pub fn check_again(roster: &Roster) -> Result<(), Status> {
    let Origin { peer, token, caller, .. } = ORIGIN.with(Origin::clone);
    if let Some(peer) = peer {
        let has_lapsed = matches!(peer.subject, Subject::User(_))
            && (peer.certificate.expires() < std::time::SystemTime::now()
                || principal_of(&peer.subject, roster).as_ref() != Some(&caller.principal));
        if has_lapsed || !matches!(roster.standing(&peer.subject, peer.key), Standing::Good) {
            return Err(revoked(&peer.subject, roster));
        }
    }
    let Some(hash) = token else { return Ok(()) };
    let of_token =
        || roster.access.valid_api_token(&hash, os::wall_ms()).map(|(_, token)| token.rights.clone());
    let rights = roster.login(&hash).map(|(_, rights)| rights).or_else(of_token);
    if rights.map(Principal::Holder) == Some(caller.principal) { Ok(()) } else { Err(invalid_token()) }
}

fn invalid_token() -> Status {
    let text = ["the token is not valid", "it is unknown, revoked or expired", "blockctl token list"];
    refuse(ErrorCode::CERTIFICATE_REVOKED, text)
}

/// Returns the TLS client of the current request.
pub fn peer() -> Result<Arc<Peer>, Status> {
    ORIGIN.try_with(|origin| origin.peer.clone()).ok().flatten().ok_or_else(anonymous)
}

/// Returns the node that has sent the current request.
pub fn node() -> Result<NodeId, Status> {
    let peer = peer()?;
    if let Subject::Node(node) = peer.subject {
        Ok(node)
    } else {
        Err(forbidden(&peer.subject, "act as a host"))
    }
}

fn anonymous() -> Status {
    let fix = "run blockctl on a host of the cluster, or use the files of `blockctl user create`";
    refuse(
        ErrorCode::CERTIFICATE_REQUIRED,
        ["a client certificate is required", "the client has presented none", fix],
    )
}

/// Builds the refusal for a client whose kind of certificate does not permit `action`.
pub fn forbidden(subject: &impl std::fmt::Display, action: &str) -> Status {
    let fix = "to administer the cluster, use the certificate of a user with the role admin";
    refuse(
        ErrorCode::FORBIDDEN,
        [&format!("{subject} may not {action}"), "its certificate does not permit this", fix],
    )
}

fn revoked(subject: &Subject, roster: &Roster) -> Status {
    let message = format!("the certificate of {subject} has been revoked");
    let text = match subject {
        Subject::Node(id) if roster.nodes.contains_key(id) => [
            &format!("this machine is not host {} any more", roster.nodes[id].0),
            "the host was revoked or readmitted, so another machine may have taken its place",
            "stop this blockd, or empty its state_dir and join again",
        ],
        Subject::Node(_) => {
            [&message, "the host was removed from the cluster", "run blockctl host reset and join again"]
        }
        Subject::Metad(_) => [
            &message,
            "the metadata server was removed from the cluster",
            "run blockctl host reset and join again",
        ],
        Subject::User(_) => [
            &message,
            "the user was deleted or has a newer certificate",
            "blockctl user create NAME --output DIR --replace",
        ],
    };
    refuse(ErrorCode::CERTIFICATE_REVOKED, text)
}

/// Returns the rights of a certificate's holder. The caller must also check its standing.
fn principal_of(subject: &Subject, roster: &Roster) -> Option<Principal> {
    Some(match subject {
        Subject::Node(_) => Principal::Node,
        Subject::Metad(_) => Principal::Metad,
        Subject::User(name) => Principal::Holder(roster.access.users().get(name)?.role.clone()),
    })
}
