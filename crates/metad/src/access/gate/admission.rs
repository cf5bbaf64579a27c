//! Admits each call, forwards it to the leader, or refuses it.

use crate::access::gate::{
    Account, CALLER_HEADER, METAD_PATH, Origin, Peer, PeerInfo, principal_of, revoked,
};
use crate::access::roster::Standing;
use crate::access::upstream::Upstream;
use crate::driver::Driver;
use crate::rpc::leadership::Leadership;
use crate::server::Running;
use axum::extract::Request;
use axum::response::Response;
use cluster::Identity;
use grpc::pki::Subject;
use grpc::tokens::ADDRESS_HEADER;
use schema::calls;
use schema::roles::Principal;
use std::net::IpAddr;
use tonic::Status;

/// Handles a request from the local socket on behalf of `account`. `running` is `None` until this metad is enrolled.
pub async fn serve_local(
    (account, host): (&Account, &str),
    running: Option<&Running>,
    routes: &axum::Router,
    request: Request,
) -> Response {
    let mut origin = Origin::new(&request, forwarded_address(&request));
    origin.caller.principal = Principal::Root;
    let roster = running.map(|running| running.driver.roster()).unwrap_or_default();
    let admitted = origin.act_for(account, host, &roster).and_then(|()| origin.authorize());
    origin.serve(admitted, running.map(|running| &running.driver), routes, request).await
}

/// Returns the address of the client behind a request that has passed through a local socket.
fn forwarded_address(request: &Request) -> String {
    let address = request.headers().get(ADDRESS_HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
    address.map_or_else(|| "local".into(), |address: IpAddr| address.to_string())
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
            let PeerInfo { peer, address } = request.extensions().get().cloned().unwrap_or_default();
            let address = address.map(|address| address.to_canonical().to_string()).unwrap_or_default();
            let mut origin = Origin { peer, ..Origin::new(&request, address) };
            let admitted = self.authenticate(&request, &mut origin).and_then(|()| origin.authorize());
            let routes = routes.clone();
            let driver = self.driver.clone();
            async move { origin.serve(admitted, Some(&driver), &routes, request).await }
        })
    }

    /// Returns whether the client has any use for an unlimited connection.
    pub fn is_member(&self, peer: &Peer) -> bool {
        let roster = self.driver.roster();
        match (roster.standing(&peer.subject, peer.key), &peer.subject) {
            (Standing::Good, user @ Subject::User(_)) => {
                principal_of(user, &roster).is_some_and(|user| calls::allow(&user, "Metad"))
            }
            (Standing::Good, _) => true,
            (Standing::Unknown, Subject::Metad(_)) => self.leadership.check().is_err(),
            _ => false,
        }
    }

    /// Returns the project to which the client is confined.
    pub fn project_of(&self, peer: &Peer) -> Option<String> {
        principal_of(&peer.subject, &self.driver.roster())?.project().map(String::from)
    }

    /// Replaces the anonymous caller in `origin` by the holder of the certificate, or by the account for which another
    /// metad has forwarded the request.
    fn authenticate(&self, request: &Request, origin: &mut Origin) -> Result<(), Status> {
        let path = request.uri().path();
        let action = calls::name(request.uri().path());
        let Some(peer) = origin.peer.clone().filter(|_| !calls::allow(&Principal::Anonymous, action)) else {
            return Ok(());
        };
        // In this order, the roster of a leader is at least as new as its leadership.
        let is_leader = self.leadership.check().is_ok();
        let roster = self.driver.roster();
        origin.caller.entry.caller = match &peer.subject {
            Subject::Node(id) if roster.nodes.contains_key(id) => format!("node/{}", roster.nodes[id].0),
            subject => subject.to_string(),
        };
        if let Subject::User(name) = &peer.subject {
            origin.caller.identity = Identity::User(name.clone());
        }
        if let Some(principal) = principal_of(&peer.subject, &roster) {
            origin.caller.principal = principal;
            // A daemon's kind is in its certificate, so this refusal does not depend on the roster.
            if !matches!(peer.subject, Subject::User(_)) {
                origin.authorize()?;
            }
        }
        let account = request
            .headers()
            .get(CALLER_HEADER)
            .map(|value| Account::from_forwarded(&String::from_utf8_lossy(value.as_bytes())));
        let is_between_metads = path == METAD_PATH || action.starts_with("RaftService/");
        match (roster.standing(&peer.subject, peer.key), &peer.subject, account) {
            // Only the leader can tell whether a token is valid.
            (_, Subject::Metad(_), Some(account)) if !account.is_local() && !is_leader => {
                Err(grpc::error::not_leader(self.upstream.presumed_leader()))
            }
            (Standing::Good, Subject::Metad(id), Some(account)) => {
                origin.caller.entry.address = forwarded_address(request);
                origin.act_for(&account, &roster.access.metads()[id].name, &roster)
            }
            (Standing::Good, ..) => Ok(()),
            (Standing::Revoked, ..) => Err(revoked(&peer.subject, &roster)),
            (Standing::Unknown, ..) if is_leader => Err(revoked(&peer.subject, &roster)),
            // A follower or standby learns of a new metad only through Raft, possibly from that very metad.
            (Standing::Unknown, Subject::Metad(_), None) if is_between_metads => Ok(()),
            (Standing::Unknown, ..) => Err(grpc::error::not_leader(self.upstream.presumed_leader())),
        }
    }
}
