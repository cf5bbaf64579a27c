//! Requests that change the cluster, and their dry runs.
//!
//! With `--dry-run`, a handler sends the same requests as without it. metad evaluates them without committing
//! anything ([`grpc::dry_run`]), so a refusal is the same in both cases.

use crate::error::{Failure, Result};
use crate::output::{Output, list, text_if};
use client::control::{Control, LocalRpc, Rpc, RpcResult, call_local};
use grpc::dry_run;
use std::time::Duration;
use tonic::Request;

/// A change that the user has asked for and, if necessary, confirmed.
pub struct Change {
    control: Control,
    /// Completes the sentence "Would ...".
    action: String,
    /// The random ID of the dry run, if this is one.
    dry_run: Option<u128>,
}

impl Change {
    pub fn new(control: Control, action: &str, is_dry_run: bool) -> Change {
        Change { control, action: action.into(), dry_run: is_dry_run.then(client::control::dry_run_id) }
    }

    /// Sets the timeout of each request.
    pub fn with_timeout(self, timeout: Duration) -> Change {
        Change { control: self.control.with_timeout(timeout), ..self }
    }

    /// Spends all of `timeout` on one attempt of each request, so that a slow one is not repeated.
    pub fn patient(self, timeout: Duration) -> Change {
        Change { control: self.control.patient(timeout), ..self }
    }

    /// Returns whether the requests are only checked.
    pub fn is_dry_run(&self) -> bool {
        self.dry_run.is_some()
    }

    /// Returns the client for requests that only read.
    pub fn control(&self) -> &Control {
        &self.control
    }

    /// Sends a request to the leader. Returns `None` if this is a dry run and the request would succeed.
    pub async fn send<R: Clone, T>(
        &self,
        request: R,
        method: impl AsyncFn(&mut Rpc, Request<R>) -> RpcResult<T>,
    ) -> Result<Option<T>> {
        Ok(self.control.send(self.dry_run, request, method).await?)
    }

    /// Like [`Change::send`], but makes a single attempt at the metad whose local socket is `socket`.
    pub async fn send_local<R, T>(
        &self,
        socket: &str,
        timeout: Duration,
        request: R,
        method: impl AsyncFnOnce(&mut LocalRpc, Request<R>) -> RpcResult<T>,
    ) -> Result<Option<T>> {
        let marked = async |rpc: &mut LocalRpc, request: R| {
            dry_run::outcome(method(rpc, dry_run::request(request, self.dry_run)).await)
        };
        Ok(call_local(socket, timeout, request, marked).await?)
    }

    /// Adds to `error` the items that a command with several items had completed before it failed.
    pub fn failed_after(&self, items: &[impl ToString], error: Failure) -> Failure {
        let completed = !items.is_empty() && self.dry_run.is_none();
        error.cause(text_if(completed, format!("completed so far: {}", list(items))))
    }

    /// Returns the output of a dry run that has passed.
    pub fn preview(&self) -> Output {
        Output::dry_run(&self.action)
    }

    /// Returns an output that only confirms the change, or the preview in a dry run.
    pub fn done(&self, schema: &str, message: String) -> Output {
        self.report(Output::message(schema, message))
    }

    /// Returns `output`, or the preview in a dry run.
    pub fn report(&self, output: Output) -> Output {
        if self.dry_run.is_some() { self.preview() } else { output }
    }
}
