//! Makes the dry-run header ([`grpc::dry_run`]) of the current call available to its handler.
//!
//! `Members::call` and `Members::submit` pass it on to the leader. A handler that changes anything else,
//! such as the Raft membership, must call [`stop`] after its checks and before its first change.

use proto::RequestId;
use std::task::{Context, Poll};
use tokio::task::futures::TaskLocalFuture;
use tonic::Status;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;

tokio::task_local! {
    static RUN: Option<RequestId>;
}

/// Returns the dry run that the current call belongs to. It is not visible to tasks that the handler spawns.
pub fn current() -> Option<RequestId> {
    RUN.try_with(|run| *run).ok().flatten()
}

/// Ends the current call if it is a dry run.
pub fn stop() -> Result<(), Status> {
    if current().is_some() { Err(grpc::dry_run::passed()) } else { Ok(()) }
}

/// Wraps a gRPC service so that its handlers can use [`current`] and [`stop`].
#[derive(Clone)]
pub struct WithDryRuns<S>(pub S);

impl<S: NamedService> NamedService for WithDryRuns<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: Service<http::Request<B>>, B> Service<http::Request<B>> for WithDryRuns<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = TaskLocalFuture<Option<RequestId>, S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let header = request.headers().get(grpc::dry_run::HEADER);
        let run = header.map(|value| RequestId(grpc::dry_run::parse(value.as_bytes())));
        RUN.scope(run, self.0.call(request))
    }
}
