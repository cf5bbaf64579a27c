//! Serves `/metrics` on `metrics_address`, to clients that have an API token.

use super::metrics;
use crate::control::member::Member;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::WWW_AUTHENTICATE;
use axum::response::{IntoResponse, Response};
use event_loop::to_control::ToControl;
use grpc::https::Client;
use grpc::listener::Listener;
use grpc::tokens::{Authenticator, Rejection};
use grpc::v1::AuditRecord;
use schema::roles::privileges::READ_METRICS;
use std::sync::Arc;
use tokio::runtime::Handle;

struct Site {
    member: Arc<Member>,
    tokens: Authenticator,
    control: Handle,
}

/// Runs the server. `control` is the runtime of the control thread.
pub async fn serve(listener: Listener, member: Arc<Member>, control: Handle) {
    let tls = member.metad.tls().clone();
    let site = Arc::new(Site { member, tokens: Authenticator::default(), control });
    let follower = site.clone();
    site.control.spawn(async move {
        follower.tokens.follow_revocations(|hash| follower.member.metad.check_api_token(hash)).await;
    });
    let page = axum::routing::get(move |request: Request| site.clone().metrics(request));
    let other = || async { (StatusCode::NOT_FOUND, "This port serves only /metrics.\n") };
    let router = axum::Router::new().route("/metrics", page).fallback(other);
    if let Err(error) = grpc::https::serve(listener, move || tls.web_server(), router).await {
        tracing::error!(%error, "the server on metrics_address has failed");
    }
}

impl Site {
    async fn metrics(self: Arc<Self>, request: Request) -> Response {
        let (request, _) = request.into_parts();
        let checked = match grpc::tokens::bearer(&request.headers) {
            Some(hash) => {
                let member = self.member.clone();
                // A connection to metad belongs to the runtime that opens it, and heartbeats must not depend on this one.
                let call = async move { member.metad.check_api_token(hash).await };
                self.tokens.check(hash, async { self.control.spawn(call).await.ok()? }).await
            }
            None => Err(Rejection::Invalid),
        };
        let deny = |caller, reason| {
            let address = request.extensions.get().and_then(|client: &Client| client.address);
            let record = AuditRecord::new(caller, address, grpc::audit::METRICS, "").denied(reason);
            self.control.spawn(self.member.clone().handle(0, ToControl::Audit(Box::new(record))));
        };
        match checked {
            Ok(token) if !token.is_among(READ_METRICS.callers) => {
                deny(Some(format!("token/{}", token.name)), "the role does not permit this");
                let text =
                    "The token's role does not permit this. The page needs a role in the whole cluster.\n";
                (StatusCode::FORBIDDEN, text).into_response()
            }
            Ok(_) => {
                request.extensions.get().into_iter().for_each(Client::trust);
                metrics::respond(&self.member).await
            }
            Err(Rejection::Invalid) => {
                // A request without a token costs the leader nothing, and must remain that cheap.
                if grpc::tokens::bearer(&request.headers).is_some() {
                    deny(None, "the token is unknown, revoked or expired");
                }
                let text = "A valid API token is required, in the header \"Authorization: Bearer TOKEN\". Create one \
                            with: blockctl token create NAME --role viewer\n";
                (StatusCode::UNAUTHORIZED, [(WWW_AUTHENTICATE, "Bearer")], text).into_response()
            }
            Err(Rejection::Unverifiable) => {
                let text = "The token cannot be checked, because this host cannot reach a cluster leader.\n";
                (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
            }
        }
    }
}
