//! Decides whether a request may reach its service, and makes its caller known to the handler.
//!
//! The decision depends only on the client's certificate and the request's path, and is made before the body is
//! read. A path that is not listed in [`Need::of`] requires an administrator.

use super::refuse;
use super::roster::{Roster, Standing};
use super::upstream::Upstream;
use crate::driver::Driver;
use crate::rpc::leadership::Leadership;
use axum::extract::Request;
use axum::response::Response;
use meta::access::Role;
use pki::{Certificate, Subject};
use proto::{NodeId, exit};
use std::sync::Arc;
use tonic::Status;
use tower::ServiceExt;

/// The header in which a metad that forwards a request names the local account that sent it.
pub const CALLER_HEADER: &str = "blockd-caller";
/// The path of the call that every metad answers by itself.
pub const METAD_PATH: &str = "/blockd.v1.ClusterService/Metad";

/// The calls of `ClusterService` that a provisioner may make. The leader confines them to its own volumes.
const PROVISIONER_CALLS: [&str; 15] = [
    "CreateVolume",
    "CloneVolume",
    "ListVolumes",
    "ShowVolume",
    "WaitVolume",
    "ResizeVolume",
    "CreateSnapshots",
    "ListSnapshots",
    "ShowSnapshot",
    "PublishVolume",
    "UnpublishVolume",
    "ClaimVolume",
    "RetireVolume",
    "ReleaseSnapshot",
    "DescribeStorage",
];

/// A client that has presented a certificate of the cluster.
#[derive(Debug)]
pub struct Peer {
    pub subject: Subject,
    pub key: u128,
    pub certificate: Certificate,
}

/// The connection info of a TCP client, which is `None` if the client is anonymous.
pub type PeerInfo = Option<Arc<Peer>>;

/// The origin of the request that the current task handles.
#[derive(Clone, Default)]
struct Origin {
    /// The name for the event log.
    name: Option<String>,
    peer: PeerInfo,
    local: bool,
}

tokio::task_local! {
    static ORIGIN: Origin;
}

/// Returns the name of the current request's caller, for the event log.
pub fn caller() -> Option<String> {
    ORIGIN.try_with(|origin| origin.name.clone()).ok().flatten()
}

/// Returns whether the current request has arrived on the local socket.
pub fn is_local() -> bool {
    ORIGIN.try_with(|origin| origin.local).unwrap_or(false)
}

/// Returns whether the current request comes from an administrator or from another metad.
pub fn is_privileged(roster: &Roster) -> bool {
    is_local() || peer().is_ok_and(|peer| Need::Admin.check(&peer.subject, roster).is_ok())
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
        Err(forbidden(&peer.subject, "act as a node"))
    }
}

/// Handles a request from the local socket on behalf of the caller `name`.
pub async fn serve_local(name: String, routes: &axum::Router, request: Request) -> Response {
    serve(Origin { name: Some(name), peer: None, local: true }, routes, request).await
}

async fn serve(origin: Origin, routes: &axum::Router, request: Request) -> Response {
    let Ok(response) = ORIGIN.scope(origin, routes.clone().oneshot(request)).await;
    response
}

fn anonymous() -> Status {
    let fix = "run blockctl on a host of the cluster, or use the files of `blockctl user create`";
    refuse(2100, exit::PERMISSION, ["a client certificate is required", "the client has presented none", fix])
}

/// Builds the refusal for a client whose kind of certificate does not permit `action`.
pub fn forbidden(subject: &Subject, action: &str) -> Status {
    let fix = "to administer the cluster, use the certificate of a user with the role admin";
    refuse(
        2101,
        exit::PERMISSION,
        [&format!("{subject} may not {action}"), "its certificate does not permit this", fix],
    )
}

fn revoked(subject: &Subject, roster: &Roster) -> Status {
    let message = format!("the certificate of {subject} has been revoked");
    let text = match subject {
        Subject::Node(id) if roster.nodes.contains_key(id) => [
            &format!("this host is not node {} any more", roster.nodes[id].0),
            "the node was revoked or readmitted, so another host may have taken its place",
            "stop this blockd, or empty its state_dir and join again",
        ],
        Subject::Node(_) => {
            [&message, "the node was removed from the cluster", "run blockctl node reset and join again"]
        }
        Subject::Metad(_) => {
            [&message, "the metad was removed from the cluster", "run blockctl node reset and join again"]
        }
        Subject::User(_) => {
            [&message, "the user was deleted or has a newer certificate", "blockctl user create --replace"]
        }
    };
    refuse(2102, exit::PERMISSION, text)
}

/// The kind of client that a call is for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    Anyone,
    Node,
    Daemon,
    Metad,
    /// Like `Provisioner`, but a metad need not be known yet.
    Identify,
    /// Like `Admin`, but also for provisioners.
    Provisioner,
    Admin,
}

impl Need {
    fn of(path: &str) -> Need {
        match path {
            "/blockd.v1.EnrollmentService/Enroll" => Need::Anyone,
            "/blockd.v1.EnrollmentService/Renew" => Need::Daemon,
            METAD_PATH => Need::Identify,
            _ if path.starts_with("/blockd.v1.NodeService/") => Need::Node,
            _ if path.starts_with("/blockd.v1.RaftService/") => Need::Metad,
            _ => match path.strip_prefix("/blockd.v1.ClusterService/") {
                Some(call) if PROVISIONER_CALLS.contains(&call) => Need::Provisioner,
                _ => Need::Admin,
            },
        }
    }

    /// Fails unless this kind of subject may make the call.
    fn check(self, subject: &Subject, roster: &Roster) -> Result<(), Status> {
        // An unknown user is refused afterwards, because of its standing.
        let role = |name| roster.access.users().get(name).map_or(Role::Admin, |user| user.role);
        match (self, subject) {
            (Need::Anyone, _) | (Need::Node | Need::Daemon, Subject::Node(_)) => Ok(()),
            (_, Subject::Metad(_)) if self != Need::Node => Ok(()),
            (Need::Admin, Subject::User(name)) if role(name) == Role::Admin => Ok(()),
            (Need::Identify | Need::Provisioner, Subject::User(name)) if role(name) != Role::Nbd => Ok(()),
            (Need::Identify | Need::Provisioner | Need::Admin, _) => {
                Err(forbidden(subject, "administer the cluster"))
            }
            (Need::Node | Need::Daemon, _) => Err(forbidden(subject, "act as a node")),
            (Need::Metad, _) => Err(forbidden(subject, "act as a metad")),
        }
    }
}

/// Guards the services on the TCP port.
#[derive(Clone)]
pub struct Gate {
    pub driver: Driver,
    pub leadership: Leadership,
    pub upstream: Upstream,
}

impl Gate {
    /// Returns a router that passes only permitted requests on to `routes`.
    pub fn guard(self, routes: axum::Router) -> axum::Router {
        axum::Router::new().fallback(move |request: Request| {
            let (origin, routes) = (self.admit(&request), routes.clone());
            async move {
                match origin {
                    Ok(origin) => serve(origin, &routes, request).await,
                    Err(status) => status.into_http(),
                }
            }
        })
    }

    /// Returns whether the client has any use for an unlimited connection.
    pub fn is_member(&self, peer: &Peer) -> bool {
        let roster = self.driver.roster();
        match (roster.standing(&peer.subject, peer.key), &peer.subject) {
            (Standing::Good, Subject::User(_)) => Need::Provisioner.check(&peer.subject, &roster).is_ok(),
            (Standing::Good, _) => true,
            (Standing::Unknown, Subject::Metad(_)) => self.leadership.check().is_err(),
            _ => false,
        }
    }

    fn admit(&self, request: &Request) -> Result<Origin, Status> {
        let need = Need::of(request.uri().path());
        if need == Need::Anyone {
            return Ok(Origin::default());
        }
        let peer = request.extensions().get::<PeerInfo>().cloned().flatten().ok_or_else(anonymous)?;
        // In this order, the roster of a leader is at least as new as its leadership.
        let (is_leader, roster) = (self.leadership.check().is_ok(), self.driver.roster());
        need.check(&peer.subject, &roster)?;
        match (roster.standing(&peer.subject, peer.key), need, &peer.subject) {
            (Standing::Good, ..) => {}
            (Standing::Revoked, ..) => return Err(revoked(&peer.subject, &roster)),
            (Standing::Unknown, ..) if is_leader => return Err(revoked(&peer.subject, &roster)),
            // A follower or standby learns of a new metad only through Raft, possibly from that very metad.
            (Standing::Unknown, Need::Metad | Need::Identify, Subject::Metad(_)) => {}
            (Standing::Unknown, ..) => return Err(api::error::not_leader(self.upstream.presumed_leader())),
        }
        let account = request.headers().get(CALLER_HEADER).and_then(|value| value.to_str().ok());
        let name = match (&peer.subject, account) {
            (Subject::Metad(id), Some(account)) if matches!(need, Need::Admin | Need::Provisioner) => {
                format!("{account:.80}@{}", roster.access.metads()[id].name)
            }
            (Subject::Node(id), _) if roster.nodes.contains_key(id) => format!("node/{}", roster.nodes[id].0),
            (subject, _) => subject.to_string(),
        };
        Ok(Origin { name: Some(name), peer: Some(peer), local: false })
    }
}
