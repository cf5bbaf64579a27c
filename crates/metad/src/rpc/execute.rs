//! Executes an administrator's request on the leader.

use super::convert::{refused, request_id, unexpected};
use super::dry_run;
use crate::driver::{Driver, shutting_down};
use crate::rpc::backup::Backups;
use crate::rpc::leadership::Leadership;
use crate::rpc::members::Members;
use crate::rpc::provisioning::NbdAddresses;
use api::v1::{self, Done};
use cluster::features::keys::KeyRefusal;
use cluster::{AdminRefusal, AdminRequest, AdminResponse};
use tonic::{Response, Status};

impl ClusterRpc {
    /// Confirms leadership, which makes the request linearizable, and executes it. `id` is the request id and
    /// may be empty. A dry run ends here, with a status, if the request would change something.
    pub(crate) async fn execute(
        &self,
        id: &[u8],
        mut request: AdminRequest,
    ) -> Result<AdminResponse, Status> {
        let id = request_id(id)?;
        self.leadership.confirm().await?;
        let send = |request| self.driver.handle_admin_request(dry_run::current(), id, request);
        let mut result = send(request.clone()).await.map_err(shutting_down)?;
        // Only the leader's service knows whether the class, the project or the source makes a new volume encrypted.
        if result == Some(Err(AdminRefusal::Keys(KeyRefusal::KeyNeeded))) {
            crate::features::keys::attach_new_key(&self.members, &mut request).await?;
            result = send(request).await.map_err(shutting_down)?;
        }
        match result {
            Some(Ok(AdminResponse::DryRunPassed)) => Err(api::dry_run::passed()),
            Some(response) => response.map_err(|refusal| refused(&refusal)),
            None => Err(self.leadership.check().err().unwrap_or_else(|| api::error::not_leader(None))),
        }
    }

    /// Executes a request that needs no request id, and returns the content of its response.
    pub(crate) async fn ask<T: Content>(&self, request: AdminRequest) -> Result<T, Status> {
        T::of(self.execute(&[], request).await?)
    }

    /// Like [`ClusterRpc::ask`], for a request that yields a list with one element.
    pub(crate) async fn ask_one<T>(&self, request: AdminRequest) -> Result<Response<T>, Status>
    where
        Vec<T>: Content,
    {
        let mut all: Vec<T> = self.ask(request).await?;
        all.pop().map(Response::new).ok_or_else(|| Status::internal("the leader returned an empty list"))
    }

    /// Executes a request whose response has no content.
    pub(crate) async fn perform(&self, id: &[u8], request: AdminRequest) -> Result<Response<Done>, Status> {
        self.execute(id, request).await?;
        Ok(Response::new(Done {}))
    }
}

/// The content of one variant of [`AdminResponse`].
pub trait Content: Sized {
    /// Fails if `response` is another variant.
    fn of(response: AdminResponse) -> Result<Self, Status>;
}

macro_rules! contents {
    ($($type:ty: $variant:pat => $content:expr,)*) => {$(
        impl Content for $type {
            fn of(response: AdminResponse) -> Result<Self, Status> {
                match response {
                    $variant => Ok($content),
                    other => Err(unexpected(&other)),
                }
            }
        }
    )*};
}

contents! {
    Vec<v1::Setting>: AdminResponse::Settings(all) => all,
    Vec<v1::Event>: AdminResponse::Events(all) => all,
    Vec<v1::Node>: AdminResponse::Nodes(all) => all,
    Vec<v1::Drive>: AdminResponse::Drives(all) => all,
    Vec<v1::VolumeSummary>: AdminResponse::Volumes(all) => all,
    Vec<v1::Snapshot>: AdminResponse::Snapshots(all) => all,
    Vec<v1::Job>: AdminResponse::Jobs(all) => all,
    Vec<v1::TrashedVolume>: AdminResponse::Trash(all) => all,
    Vec<v1::Policy>: AdminResponse::Policies(all) => all,
    Vec<v1::Orphans>: AdminResponse::Orphans(all) => all,
    Vec<v1::FoundVolume>: AdminResponse::Found(all) => all,
    Vec<v1::PropertyValue>: AdminResponse::Properties(all) => all,
    Vec<v1::Pool>: AdminResponse::Pools(all) => all,
    Vec<v1::Definition>: AdminResponse::Definitions(_, all) => all,
    v1::Verification: AdminResponse::Verification(message) => message,
    v1::ClusterStatus: AdminResponse::Cluster(message) => *message,
    v1::StopCheck: AdminResponse::StopImpact(message) => *message,
    v1::Volume: AdminResponse::Volume(message) => *message,
    v1::StalePlan: AdminResponse::StalePlan(message) => *message,
    v1::VolumeSpace: AdminResponse::Space(message) => *message,
    v1::Versions: AdminResponse::Versions(message) => *message,
    v1::VolumeCreated: AdminResponse::VolumeCreated { volume } => v1::VolumeCreated { id: volume.0 },
    v1::ConditionResponse: AdminResponse::ConditionMet(reached) => v1::ConditionResponse { reached },
}

#[derive(Clone)]
pub struct ClusterRpc {
    pub driver: Driver,
    pub leadership: Leadership,
    pub members: Members,
    pub backups: Backups,
    pub nbd_addresses: NbdAddresses,
    /// Held while a call changes backups, standbys or tiers.
    pub backup_changes: std::sync::Arc<tokio::sync::Mutex<()>>,
}
