//! Executes an administrator's request on the leader.

use super::convert::{refused, request_id, unexpected};
use super::{dry_run, internal};
use crate::driver::{AdminResult, Driver};
use crate::features::files;
use crate::rpc::backup::Backups;
use crate::rpc::leadership::Leadership;
use crate::rpc::members::Members;
use crate::rpc::provisioning::NbdAddresses;
use cluster::{AdminRefusal, AdminResponse, Inputs, Op, Request, ServiceEvent};
use prost::Message;
use prost::bytes::Bytes;
use schema::calls::{self, Method};
use schema::refusal::KeyRefusal;
use std::sync::Arc;
use tonic::Status;

/// The parts of this metad that the routes of administrative calls use. Clones share their state.
#[derive(Clone)]
pub struct ClusterRpc {
    pub driver: Driver,
    pub leadership: Leadership,
    pub members: Members,
    pub backups: Backups,
    pub nbd_addresses: NbdAddresses,
    pub files: Arc<files::Relay>,
}

/// Converts the leader's answer. A dry run ends here, with a status, if it would have changed something.
pub fn outcome(leadership: &Leadership, result: AdminResult) -> Result<AdminResponse, Status> {
    match result {
        Some(Ok(AdminResponse::DryRunPassed)) => Err(grpc::dry_run::passed()),
        Some(response) => response.map_err(|refusal| refused(&refusal)),
        None => Err(leadership.check().err().unwrap_or_else(|| grpc::error::not_leader(None))),
    }
}

impl Members {
    /// Confirms leadership, which makes the call linearizable, and passes it to the leader for the current caller.
    pub(crate) async fn call<M: Method>(
        &self,
        method: M,
        message: M::Request,
    ) -> Result<M::Response, Status> {
        self.leadership.confirm().await?;
        self.call_with(method, message, Inputs::default()).await
    }

    /// Like [`Members::call`], but the caller supplies measurements, and checks or confirms leadership itself.
    pub(crate) async fn call_with<M: Method>(
        &self,
        _: M,
        message: M::Request,
        inputs: Inputs,
    ) -> Result<M::Response, Status> {
        let request = Request::decode(&calls::all()[M::NAME], message.encode_to_vec().into());
        grpc::unary::decode(&self.call_encoded(request.map_err(grpc::error::refusal)?, inputs).await?)
    }

    pub(super) async fn call_encoded(&self, request: Request, mut inputs: Inputs) -> Result<Bytes, Status> {
        getrandom::fill(&mut inputs.random).map_err(internal)?;
        let dry_run = dry_run::current();
        let send = |inputs| {
            let request = Box::new(request.clone());
            self.driver.dispatch(request.audit_object(), move |token| ServiceEvent::Call {
                token,
                request,
                dry_run,
                inputs,
            })
        };
        let mut result = send(inputs.clone()).await?;
        // Only the leader's service knows whether the class, the project or the source makes a new volume encrypted.
        if result == Some(Err(AdminRefusal::Keys(KeyRefusal::KeyNeeded))) {
            inputs.new_key = crate::features::keys::new_keys(self, 1).await?.pop();
            result = send(inputs).await?;
        } else if let Some(Err(AdminRefusal::Keys(KeyRefusal::KeysNeeded { count }))) = result {
            inputs.new_keys = crate::features::keys::new_keys(self, count).await?;
            result = send(inputs).await?;
        }
        match outcome(&self.leadership, result)? {
            AdminResponse::Message(message) => Ok(message.value),
            other => Err(unexpected(&other)),
        }
    }

    /// Confirms leadership, and commits a command for the current caller. `id` is the request id and may be empty.
    pub(crate) async fn submit(&self, id: &[u8], op: Op) -> Result<AdminResponse, Status> {
        let id = request_id(id)?;
        self.leadership.confirm().await?;
        outcome(&self.leadership, self.driver.submit(dry_run::current(), id, op).await?)
    }
}
