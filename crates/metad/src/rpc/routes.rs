//! Routes the calls of all administrative services.
//!
//! A call goes straight to the leader's handler, still encoded. Only a call that needs I/O has a route of its own.

use super::dry_run::WithDryRuns;
use super::execute::ClusterRpc;
use crate::access::gate;
use cluster::{Inputs, Request};
use grpc::unary::{self, Limits, Raw, Served};
use prost::Message;
use prost::bytes::Bytes;
use schema::calls::{self, Call, Method};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::LazyLock;
use tokio_stream::{Stream, StreamExt};
use tonic::body::Body;
use tonic::codegen::{BoxFuture, http};
use tonic::{Response, Status};

const LIMITS: Limits = (Some(grpc::MESSAGE_MAX), Some(grpc::MESSAGE_MAX));
/// The time of a request is charged only afterwards, so a project may send little more than a configuration file.
const PROJECT_LIMITS: Limits = (Some(2 * declarative::apply::FILE_MAX), LIMITS.1);

type EncodedStream = Pin<Box<dyn Stream<Item = Result<Bytes, Status>> + Send>>;
type Handler<T> = Box<dyn Fn(ClusterRpc, Bytes) -> BoxFuture<Response<T>, Status> + Send + Sync>;

enum Route {
    Unary(Handler<Bytes>),
    Stream(Handler<EncodedStream>),
}

/// The calls that metad serves itself, by name.
#[derive(Default)]
pub struct Routes(BTreeMap<&'static str, Route>);

static ROUTES: LazyLock<Routes> = LazyLock::new(|| {
    let mut routes = Routes::default();
    super::watch::register(&mut routes);
    super::operations::register(&mut routes);
    super::members::register(&mut routes);
    super::backup::register(&mut routes);
    crate::audit::register(&mut routes);
    crate::versions::register(&mut routes);
    crate::features::register(&mut routes);
    routes
});

impl Routes {
    /// Serves a call with `handler`. The gate has checked the caller's role, but only the leader checks its project.
    pub fn unary<M: Method, F>(&mut self, _: M, handler: fn(ClusterRpc, M::Request) -> F)
    where
        F: Future<Output = Result<M::Response, Status>> + Send + 'static,
    {
        let encoded: Handler<Bytes> = Box::new(move |metad, body| {
            Box::pin(async move {
                let response = handler(metad, unary::decode(&body)?).await?;
                Ok(Response::new(response.encode_to_vec().into()))
            })
        });
        self.insert(M::NAME, Route::Unary(encoded));
    }

    /// Like [`Routes::unary`], for a call that returns a stream.
    pub fn stream<M: Method, F, S>(&mut self, _: M, handler: fn(ClusterRpc, M::Request) -> F)
    where
        F: Future<Output = Result<S, Status>> + Send + 'static,
        S: Stream<Item = Result<M::Response, Status>> + Send + 'static,
    {
        let encoded: Handler<EncodedStream> = Box::new(move |metad, body| {
            Box::pin(async move {
                let messages = handler(metad, unary::decode(&body)?).await?;
                let stream: EncodedStream =
                    Box::pin(messages.map(|message| Ok(message?.encode_to_vec().into())));
                Ok(Response::new(stream))
            })
        });
        self.insert(M::NAME, Route::Stream(encoded));
    }

    fn insert(&mut self, name: &'static str, route: Route) {
        let earlier = self.0.insert(name, route);
        assert!(earlier.is_none(), "{name} has two routes");
    }
}

/// Returns the services for administrators, without any access control.
pub fn router(metad: ClusterRpc) -> axum::Router {
    // axum clones a route's service for each request, and all routes whenever a router is extended.
    let metad = std::sync::Arc::new(metad);
    let mut router = tonic::service::Routes::default().into_axum_router();
    for call in calls::all().values().filter(|call| call.is_administrative()) {
        let metad = metad.clone();
        let service = tower::service_fn(move |request: axum::extract::Request| {
            serve(ClusterRpc::clone(&metad), call, request.map(Body::new))
        });
        router = router.route_service(&call.path, WithDryRuns(service));
    }
    router
}

fn serve(metad: ClusterRpc, call: &'static Call, request: http::Request<Body>) -> Served {
    let limits = if gate::allowance().is_some() { PROJECT_LIMITS } else { LIMITS };
    let handler: unary::Handler = match ROUTES.0.get(call.method.name()) {
        Some(Route::Unary(handler)) => Box::new(move |request| handler(metad, request.into_inner())),
        Some(Route::Stream(handler)) => {
            let service = tower::service_fn(move |request: tonic::Request<Bytes>| {
                handler(metad.clone(), request.into_inner())
            });
            let mut grpc = tonic::server::Grpc::new(Raw).apply_max_message_size_config(limits.0, limits.1);
            return Box::pin(async move { Ok(grpc.server_streaming(service, request).await) });
        }
        None => Box::new(move |request| Box::pin(pass_to_leader(metad, call, request.into_inner()))),
    };
    unary::serve_encoded(request, limits, handler)
}

async fn pass_to_leader(
    metad: ClusterRpc,
    call: &'static Call,
    body: Bytes,
) -> Result<Response<Bytes>, Status> {
    let request = Request::decode(call, body).map_err(grpc::error::refusal)?;
    metad.leadership.confirm().await?;
    Ok(Response::new(metad.members.call_encoded(request, Inputs::default()).await?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_administrative_call_has_a_route_or_a_handler_on_the_leader() {
        let is_served = |call: &Call| {
            let streams = call.method.is_server_streaming();
            match ROUTES.0.get(call.method.name()) {
                Some(Route::Stream(_)) => streams,
                Some(Route::Unary(_)) => !streams,
                None => !streams && cluster::Service::handles(call.method.name()),
            }
        };
        let unserved = calls::all().values().filter(|call| call.is_administrative() && !is_served(call));
        let names = Vec::from_iter(unserved.map(|call| call.method.name()));
        assert!(names.is_empty(), "register a handler, or a route of the right kind, for {names:?}");
    }
}
