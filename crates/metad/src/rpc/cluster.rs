//! Implements `ClusterService`, the admin API. `cluster.proto` documents the calls.
//!
//! Most handlers convert the request to a `meta::AdminRequest`, execute it on the leader, and convert the
//! response.

use super::backup::{Backups, PartStream};
use super::catalog;
use super::convert::{self, request_id};
use super::leadership::Leadership;
use super::members::Members;
use super::node::shutting_down;
use super::policies;
use super::provisioning::NbdAddresses;
use super::snapshots;
use super::space;
use super::stale;
use crate::access::gate;
use crate::driver::Driver;
use crate::monitoring::settings;
use api::v1::cluster_service_server::ClusterService;
use api::v1::{self, Done};
use meta::access::AccessOp;
use meta::access::web::WebOp;
use meta::admin::ShrinkOptions;
use meta::catalog::{CatalogRequest, Owner};
use meta::provisioning::Action;
use meta::view::StopImpactView;
use meta::{AdminRefusal, AdminRequest, AdminResponse, Class, ClassChange};
use platform::wall_ms;
use proto::error::{ErrorCode, Failure};
use proto::{BranchId, ChunkIndex, DriveId, JobId, NodeId};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status};

pub struct ClusterRpc {
    pub driver: Driver,
    pub leadership: Leadership,
    pub members: Members,
    pub backups: Backups,
    pub nbd_addresses: NbdAddresses,
}

type RpcResult<T> = Result<Response<T>, Status>;

/// Maximum time that one `WaitVolume` call blocks.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Maximum number of chunks in one `ShowVolume` response.
const CHUNKS_MAX: u32 = 1 << 17;

/// Converts a refusal into a gRPC status with an `ErrorDetail`.
pub fn refused(refusal: &AdminRefusal) -> Status {
    api::error::refusal(refusal.failure())
}

/// Converts an optional protobuf string, which is empty if unset.
fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

pub fn unexpected(response: &AdminResponse) -> Status {
    Status::internal(format!("unexpected response from the metadata service: {response:?}"))
}

impl ClusterRpc {
    /// If `name` is a host with a metad and no node, describes it as a node without volumes.
    async fn witness_impact(&self, name: &str) -> Result<Option<StopImpactView>, Status> {
        let nodes = match self.execute(&[], AdminRequest::NodeList).await? {
            AdminResponse::Nodes(nodes) if nodes.iter().any(|node| node.name == name) => return Ok(None),
            AdminResponse::Nodes(nodes) => nodes,
            other => return Err(unexpected(&other)),
        };
        let in_maintenance = nodes.into_iter().filter(|node| node.maintenance_ms.is_some());
        let roster = self.driver.roster();
        Ok(roster.access.metads().values().find(|metad| metad.name == name).map(|metad| StopImpactView {
            node: NodeId(0),
            name: name.into(),
            address: metad.address.clone(),
            up: true,
            impacts: Vec::new(),
            single_copy: Vec::new(),
            guests: Vec::new(),
            in_maintenance: in_maintenance.map(|node| (node.name, node.address)).collect(),
        }))
    }

    async fn settings(&self) -> RpcResult<v1::Settings> {
        match self.execute(&[], AdminRequest::SettingsGet).await? {
            AdminResponse::Settings(all) => {
                let settings = all.into_iter().map(|(key, value)| v1::Setting { key, value }).collect();
                Ok(Response::new(v1::Settings { settings }))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn snapshots(&self, id: &[u8], request: AdminRequest) -> RpcResult<v1::Snapshots> {
        match self.execute(id, request).await? {
            AdminResponse::Snapshots(all) => {
                let snapshots = all.into_iter().map(snapshots::snapshot).collect();
                Ok(Response::new(v1::Snapshots { snapshots }))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn job(&self, job: JobId) -> RpcResult<v1::Job> {
        match self.execute(&[], AdminRequest::JobShow { job }).await? {
            AdminResponse::Jobs(mut all) if all.len() == 1 => Ok(Response::new(convert::job(all.remove(0)))),
            other => Err(unexpected(&other)),
        }
    }

    /// Executes a request that starts a job.
    async fn start_job(&self, id: &[u8], request: AdminRequest) -> RpcResult<v1::Job> {
        let job = self.start_optional_job(id, request).await?;
        job.map(Response::new).ok_or_else(|| unexpected(&AdminResponse::Done))
    }

    /// Executes a request that either completes immediately or starts a job.
    async fn start_optional_job(&self, id: &[u8], request: AdminRequest) -> Result<Option<v1::Job>, Status> {
        match self.execute(id, request).await? {
            AdminResponse::Done => Ok(None),
            AdminResponse::JobStarted { job } => Ok(Some(self.job(job).await?.into_inner())),
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn drain(&self, id: &[u8], request: AdminRequest) -> RpcResult<v1::DrainResponse> {
        Ok(Response::new(v1::DrainResponse { job: self.start_optional_job(id, request).await? }))
    }

    /// Executes a request that results in a new volume.
    async fn create(&self, id: &[u8], request: AdminRequest) -> RpcResult<v1::VolumeCreated> {
        match self.execute(id, request).await? {
            AdminResponse::VolumeCreated { volume } => Ok(Response::new(v1::VolumeCreated { id: volume.0 })),
            other => Err(unexpected(&other)),
        }
    }

    /// Executes a request that reports whether a condition is met.
    async fn check_condition(&self, id: &[u8], request: AdminRequest) -> RpcResult<v1::ConditionResponse> {
        match self.execute(id, request).await? {
            AdminResponse::ConditionMet(reached) => Ok(Response::new(v1::ConditionResponse { reached })),
            other => Err(unexpected(&other)),
        }
    }

    async fn show_node_named(&self, node: String) -> RpcResult<v1::Node> {
        match self.execute(&[], AdminRequest::NodeShow { node }).await? {
            AdminResponse::Nodes(mut nodes) if nodes.len() == 1 => {
                Ok(Response::new(convert::node(nodes.remove(0))))
            }
            other => Err(unexpected(&other)),
        }
    }
}

#[tonic::async_trait]
impl ClusterService for ClusterRpc {
    async fn metad(&self, request: Request<v1::MetadRequest>) -> RpcResult<v1::MetadInfo> {
        Ok(Response::new(self.members.describe(request.into_inner().with_log)))
    }

    async fn token(&self, request: Request<v1::TokenRequest>) -> RpcResult<v1::TokenResponse> {
        self.members.issuer.create_token(request.into_inner()).await.map(Response::new)
    }

    async fn cancel_tokens(&self, _: Request<v1::CancelTokensRequest>) -> RpcResult<Done> {
        self.perform(&[], AdminRequest::Access(AccessOp::TokensCancel)).await
    }

    async fn list_metads(&self, _: Request<v1::ListMetadsRequest>) -> RpcResult<v1::Metads> {
        self.members.issuer.list_metads().await.map(Response::new)
    }

    async fn create_user(&self, request: Request<v1::CreateUserRequest>) -> RpcResult<v1::Certificates> {
        self.members.issuer.create_user(request.into_inner()).await.map(Response::new)
    }

    async fn list_users(&self, _: Request<v1::ListUsersRequest>) -> RpcResult<v1::Users> {
        self.members.issuer.list_users().await.map(Response::new)
    }

    async fn delete_user(&self, request: Request<v1::DeleteUserRequest>) -> RpcResult<Done> {
        let v1::DeleteUserRequest { name, request_id } = request.into_inner();
        self.perform(&request_id, AdminRequest::Access(AccessOp::UserDelete { name })).await
    }

    async fn rotate_ca(&self, request: Request<v1::RotateCaRequest>) -> RpcResult<v1::RotateCaResponse> {
        self.members.issuer.rotate(request.into_inner().step()).await.map(Response::new)
    }

    async fn add_metad(&self, request: Request<v1::AddMetadRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        self.members.promote(args.id, &args.address).await?;
        Ok(Response::new(Done {}))
    }

    async fn set_metad_addresses(&self, request: Request<v1::SetMetadAddressesRequest>) -> RpcResult<Done> {
        self.members.set_addresses(&request.into_inner().members).await?;
        Ok(Response::new(Done {}))
    }

    async fn remove_metad(&self, request: Request<v1::RemoveMetadRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        self.members.retire(args.id, args.demote).await?;
        Ok(Response::new(Done {}))
    }

    type BackupStream = PartStream;

    async fn backup(&self, request: Request<v1::BackupRequest>) -> RpcResult<PartStream> {
        if !request.into_inner().allow_stale {
            self.leadership.confirm().await?;
        } else if gate::principal() != tenancy::roles::Principal::Root {
            // An outdated state may still list a deleted user, and the backup contains the authority's key.
            return Err(gate::forbidden(
                &gate::peer()?.subject,
                "take a stale backup, except on the metad's host",
            ));
        }
        let head = self.driver.read(|s| {
            let cluster = s.header().cluster.as_ref()?;
            let (cluster, name) = (cluster.id.0.to_be_bytes().to_vec(), cluster.name.clone());
            Some(v1::BackupHead { cluster, name, taken_ms: wall_ms(), applied: s.header().applied.0 })
        });
        let head = head.await.map_err(shutting_down)?.ok_or_else(|| refused(&AdminRefusal::NoCluster))?;
        Ok(Response::new(self.backups.backup(head)))
    }

    async fn adopt_volume(&self, request: Request<v1::AdoptVolumeRequest>) -> RpcResult<v1::VolumeCreated> {
        let args = request.into_inner();
        let op = AdminRequest::Adopt { branch: BranchId(args.branch), name: non_empty(args.name) };
        self.create(&args.request_id, op).await
    }

    async fn discard_found(&self, request: Request<v1::DiscardFoundRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        self.perform(&args.request_id, AdminRequest::Discard { branch: BranchId(args.branch) }).await
    }

    async fn lose_drive(&self, request: Request<v1::LoseDriveRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        self.perform(&args.request_id, AdminRequest::DriveLost { drive: DriveId(args.drive) }).await
    }

    async fn status(&self, _: Request<v1::StatusRequest>) -> RpcResult<v1::ClusterStatus> {
        match self.execute(&[], AdminRequest::ClusterStatus).await? {
            AdminResponse::Cluster(view) => {
                self.members.observer.status(&self.members, *view).await.map(Response::new)
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn get_config(&self, _: Request<v1::GetConfigRequest>) -> RpcResult<v1::Settings> {
        self.settings().await
    }

    async fn set_config(&self, request: Request<v1::SetConfigRequest>) -> RpcResult<v1::Settings> {
        let args = request.into_inner();
        self.execute(&args.request_id, AdminRequest::SettingSet { key: args.key, value: args.value }).await?;
        self.settings().await
    }

    async fn list_events(&self, request: Request<v1::ListEventsRequest>) -> RpcResult<v1::Events> {
        let args = request.into_inner();
        let limit = usize::try_from(args.limit).unwrap_or(usize::MAX);
        match self.execute(&[], AdminRequest::Events { after: args.after, limit }).await? {
            AdminResponse::Events(events) => {
                let events = events.into_iter().map(convert::event).collect();
                Ok(Response::new(v1::Events { events }))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn list_records(&self, request: Request<v1::ListRecordsRequest>) -> RpcResult<v1::Records> {
        self.records(request.into_inner()).await
    }

    async fn commit_records(
        &self,
        request: Request<v1::CommitRecordsRequest>,
    ) -> RpcResult<v1::RecordsCommitted> {
        self.commit(request.into_inner()).await
    }

    async fn list_keys(&self, _: Request<v1::ListKeysRequest>) -> RpcResult<v1::Keys> {
        self.keys().await
    }

    async fn rotate_keys(&self, request: Request<v1::RotateKeysRequest>) -> RpcResult<v1::KeysRotated> {
        self.rotate(request.into_inner()).await
    }

    async fn export_keys(&self, _: Request<v1::ExportKeysRequest>) -> RpcResult<v1::KeyExport> {
        self.export().await
    }

    async fn import_keys(&self, request: Request<v1::KeyExport>) -> RpcResult<v1::KeysImported> {
        self.import(request.into_inner()).await
    }

    async fn erase_key(&self, request: Request<v1::EraseKeyRequest>) -> RpcResult<Done> {
        self.erase(request.into_inner()).await
    }

    async fn list_audit(&self, request: Request<v1::ListAuditRequest>) -> RpcResult<v1::AuditLog> {
        self.audit_log(request.into_inner()).await
    }

    async fn record_audit(&self, request: Request<v1::RecordAuditRequest>) -> RpcResult<Done> {
        self.append_audit(request.into_inner()).await
    }

    async fn sample(&self, _: Request<v1::SampleRequest>) -> RpcResult<v1::ClusterSample> {
        self.members.observer.sample(&self.members).await.map(Response::new)
    }

    async fn examine(&self, request: Request<v1::ExamineRequest>) -> RpcResult<v1::Examination> {
        self.leadership.check()?;
        // A node that counts as down may only be cut off from its peers, and can then explain why.
        let nodes = Vec::from_iter(self.driver.roster().nodes.keys().copied());
        let (id, examinations) =
            (platform::random_u64().map_err(super::internal)?, &self.members.observer.examinations);
        Ok(Response::new(examinations.examine(id, &nodes, request.into_inner()).await))
    }

    async fn create_api_token(&self, request: Request<v1::CreateApiTokenRequest>) -> RpcResult<v1::ApiToken> {
        settings::create_token(&self.members, request.into_inner()).await.map(Response::new)
    }

    async fn list_api_tokens(&self, _: Request<v1::ListApiTokensRequest>) -> RpcResult<v1::ApiTokens> {
        settings::list_tokens(&self.members).await.map(Response::new)
    }

    async fn revoke_api_token(&self, request: Request<v1::RevokeApiTokenRequest>) -> RpcResult<Done> {
        let v1::RevokeApiTokenRequest { name, request_id } = request.into_inner();
        self.perform(&request_id, AdminRequest::Access(AccessOp::Web(WebOp::TokenRevoke { name }))).await
    }

    async fn check_api_token(
        &self,
        request: Request<v1::CheckApiTokenRequest>,
    ) -> RpcResult<v1::CheckApiTokenResponse> {
        self.leadership.check()?;
        Ok(Response::new(settings::check_token(&self.driver.roster(), &request.into_inner().hash)))
    }

    async fn set_webhook(&self, request: Request<v1::SetWebhookRequest>) -> RpcResult<Done> {
        settings::set_webhook(&self.members, request.into_inner()).await.map(Response::new)
    }

    async fn show_webhook(&self, request: Request<v1::ShowWebhookRequest>) -> RpcResult<v1::Webhook> {
        settings::show_webhook(&self.members, request.into_inner().test).await.map(Response::new)
    }

    async fn list_nodes(&self, _: Request<v1::ListNodesRequest>) -> RpcResult<v1::Nodes> {
        match self.execute(&[], AdminRequest::NodeList).await? {
            AdminResponse::Nodes(nodes) => {
                Ok(Response::new(v1::Nodes { nodes: nodes.into_iter().map(convert::node).collect() }))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn show_node(&self, request: Request<v1::ShowNodeRequest>) -> RpcResult<v1::Node> {
        self.show_node_named(request.into_inner().node).await
    }

    async fn add_node(&self, request: Request<v1::AddNodeRequest>) -> RpcResult<v1::Node> {
        let args = request.into_inner();
        let op = AdminRequest::NodeAdd {
            name: args.name.clone(),
            zone: args.zone,
            address: args.data_address,
            // Zero lets the first host that enrolls as this node claim it.
            identity: 0,
        };
        self.execute(&args.request_id, op).await?;
        self.show_node_named(args.name).await
    }

    async fn drain_node(&self, request: Request<v1::DrainNodeRequest>) -> RpcResult<v1::DrainResponse> {
        let args = request.into_inner();
        self.drain(&args.request_id, AdminRequest::NodeDrain { node: args.node, drain: args.drain }).await
    }

    async fn remove_node(&self, request: Request<v1::RemoveNodeRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        self.perform(&args.request_id, AdminRequest::NodeRemove { node: args.node }).await
    }

    async fn readmit_node(&self, request: Request<v1::ReadmitNodeRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        self.perform(&args.request_id, AdminRequest::NodeReadmit { node: args.node }).await
    }

    async fn revoke_node(&self, request: Request<v1::RevokeNodeRequest>) -> RpcResult<Done> {
        let v1::RevokeNodeRequest { name, request_id } = request.into_inner();
        self.perform(&request_id, AdminRequest::Access(AccessOp::NodeRevoke { name })).await
    }

    async fn list_versions(&self, _: Request<v1::ListVersionsRequest>) -> RpcResult<v1::Versions> {
        self.leadership.check()?;
        match self.execute(&[], crate::versions::survey(&self.members).await).await? {
            AdminResponse::Versions(view) => Ok(Response::new(crate::versions::convert(*view))),
            other => Err(unexpected(&other)),
        }
    }

    async fn set_maintenance(&self, request: Request<v1::SetMaintenanceRequest>) -> RpcResult<v1::Node> {
        let args = request.into_inner();
        let op = AdminRequest::NodeMaintenance { node: args.node.clone(), on: args.on };
        self.execute(&args.request_id, op).await?;
        self.show_node_named(args.node).await
    }

    async fn check_stop(&self, request: Request<v1::CheckStopRequest>) -> RpcResult<v1::StopCheck> {
        let node = request.into_inner().node;
        let view = match self.witness_impact(&node).await? {
            Some(view) => view,
            None => match self.execute(&[], AdminRequest::NodeOkToStop { node }).await? {
                AdminResponse::StopImpact(view) => *view,
                other => return Err(unexpected(&other)),
            },
        };
        let metads = self.members.needed_for(&view).await;
        Ok(Response::new(convert::stop(view, metads)))
    }

    async fn add_drive(&self, request: Request<v1::AddDriveToNodeRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        let (node, drive) = (NodeId(args.node), DriveId(args.drive));
        self.perform(&[], AdminRequest::DriveAdd { node, drive, capacity: args.capacity, path: args.path })
            .await
    }

    async fn list_drives(&self, _: Request<v1::ListDrivesRequest>) -> RpcResult<v1::Drives> {
        match self.execute(&[], AdminRequest::DriveList).await? {
            AdminResponse::Drives(drives) => {
                Ok(Response::new(v1::Drives { drives: drives.into_iter().map(convert::drive).collect() }))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn show_drive(&self, request: Request<v1::ShowDriveRequest>) -> RpcResult<v1::Drive> {
        let drive = DriveId(request.into_inner().drive);
        match self.execute(&[], AdminRequest::DriveShow { drive }).await? {
            AdminResponse::Drives(mut drives) if drives.len() == 1 => {
                Ok(Response::new(convert::drive(drives.remove(0))))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn drain_drive(&self, request: Request<v1::DrainDriveRequest>) -> RpcResult<v1::DrainResponse> {
        let args = request.into_inner();
        let op = AdminRequest::DriveRetire { drive: DriveId(args.drive), retire: args.drain };
        self.drain(&args.request_id, op).await
    }

    async fn balance(&self, request: Request<v1::BalanceRequest>) -> RpcResult<v1::Job> {
        self.start_job(&request.into_inner().request_id, AdminRequest::Balance).await
    }

    async fn list_pools(&self, _: Request<v1::ListPoolsRequest>) -> RpcResult<v1::Pools> {
        self.pools().await
    }

    async fn assign_drives(&self, request: Request<v1::AssignDrivesRequest>) -> RpcResult<v1::DrainResponse> {
        self.assign(request.into_inner()).await
    }

    async fn delete_pool(&self, request: Request<v1::DeletePoolRequest>) -> RpcResult<Done> {
        self.drop_pool(request.into_inner()).await
    }

    async fn set_drive_media(&self, request: Request<v1::SetDriveMediaRequest>) -> RpcResult<Done> {
        self.set_media(request.into_inner()).await
    }

    async fn move_volume(&self, request: Request<v1::MoveVolumeRequest>) -> RpcResult<v1::DrainResponse> {
        self.relocate(request.into_inner()).await
    }

    async fn remove_drive(&self, request: Request<v1::RemoveDriveRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        self.perform(&args.request_id, AdminRequest::DriveRemove { drive: DriveId(args.drive) }).await
    }

    async fn create_volume(&self, request: Request<v1::CreateVolumeRequest>) -> RpcResult<v1::VolumeCreated> {
        let args = request.into_inner();
        let op = AdminRequest::VolumeCreate {
            size: args.size,
            chunk_shift: chunk_shift(args.chunk_bytes)?,
            class: class(&args)?,
            config: catalog::config(args.config.as_ref())?,
            prefer: (args.near != 0).then_some(NodeId(args.near)),
            name: args.name,
        };
        self.create(&args.request_id, op).await
    }

    async fn clone_volume(&self, request: Request<v1::CloneVolumeRequest>) -> RpcResult<v1::VolumeCreated> {
        let args = request.into_inner();
        let (id, op) = (args.request_id.clone(), snapshots::clone(args)?);
        self.create(&id, op).await
    }

    async fn rollback_volume(&self, request: Request<v1::RollbackVolumeRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        let id = snapshots::implicit_snapshot_id(&args.request_id)?;
        let op = AdminRequest::VolumeRollback {
            name: snapshots::name(args.name)?,
            safety: (!args.no_safety_snapshot).then_some(id),
        };
        self.perform(&args.request_id, op).await
    }

    async fn list_volumes(&self, _: Request<v1::ListVolumesRequest>) -> RpcResult<v1::Volumes> {
        match self.execute(&[], AdminRequest::VolumeList).await? {
            AdminResponse::Volumes(lines) => {
                let space = self.members.observer.space();
                let volumes = self.driver.read(move |state| {
                    let summary = |line: meta::view::VolumeListEntry| v1::VolumeSummary {
                        used: space.of_volume(state, line.volume),
                        ..convert::line(line)
                    };
                    lines.into_iter().map(summary).collect()
                });
                Ok(Response::new(v1::Volumes { volumes: volumes.await.map_err(shutting_down)? }))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn show_volume(&self, request: Request<v1::ShowVolumeRequest>) -> RpcResult<v1::VolumeDetail> {
        let args = request.into_inner();
        let view = match self.execute(&[], AdminRequest::VolumeShow { name: args.name }).await? {
            AdminResponse::Volume(view) => *view,
            other => return Err(unexpected(&other)),
        };
        let (branch, volume, space) = (view.branch, view.volume, self.members.observer.space());
        let end = args.first_chunk.saturating_add(args.chunk_limit.min(CHUNKS_MAX)).min(view.chunks);
        let chunks = self.driver.read(move |state| {
            let one = |i| state.configuration(branch, i).map(|c| convert::chunk(state, i, &c));
            (
                (args.first_chunk..end).filter_map(|i| one(ChunkIndex(i))).collect(),
                space.of_volume(state, volume),
            )
        });
        let (chunks, used) = chunks.await.map_err(shutting_down)?;
        Ok(Response::new(v1::VolumeDetail {
            volume: Some(v1::Volume { used, ..convert::volume(view) }),
            chunks,
        }))
    }

    async fn wait_volume(&self, request: Request<v1::WaitVolumeRequest>) -> RpcResult<v1::ConditionResponse> {
        let args = request.into_inner();
        let state = meta::view::WaitFor::parse(&args.state).ok_or_else(|| {
            let failure = Failure::new(
                ErrorCode::UNKNOWN_VOLUME_STATE,
                format!("unknown volume state \"{}\"", args.state),
            )
            .cause("the valid states are ready, healthy, attached, detached and deleted")
            .fix(format!("blockctl volume wait {} --state healthy", args.name));
            api::error::refusal(failure)
        })?;
        let deadline = Instant::now() + Duration::from_millis(args.timeout_ms.into()).min(WAIT_MAX);
        let op = AdminRequest::VolumeWait { name: args.name, state };
        loop {
            let applied = self.leadership.applied();
            let reached = self.check_condition(&[], op.clone()).await?.into_inner().reached;
            // Only commands change the states that can be awaited, so check again after the next applied
            // entry.
            if reached || timeout_at(deadline, self.leadership.applied_after(applied)).await.is_err() {
                return Ok(Response::new(v1::ConditionResponse { reached }));
            }
        }
    }

    async fn resize_volume(&self, request: Request<v1::ResizeVolumeRequest>) -> RpcResult<v1::VolumeResized> {
        let args = request.into_inner();
        let shrink = args.shrink.then_some(ShrinkOptions { discard: args.discard });
        let op = match args.relative {
            true => AdminRequest::VolumeGrow { name: args.name, by: args.size },
            false => AdminRequest::VolumeResize { name: args.name, size: args.size, shrink },
        };
        let job = self.start_optional_job(&args.request_id, op).await?;
        Ok(Response::new(v1::VolumeResized { job }))
    }

    async fn rename_volume(&self, request: Request<v1::RenameVolumeRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        self.perform(&args.request_id, AdminRequest::VolumeRename { name: args.name, to: args.to }).await
    }

    async fn set_volume(&self, request: Request<v1::SetVolumeRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        let (change, config, name) =
            (class_change(&args)?, catalog::config(args.config.as_ref())?, args.name);
        let op = match config == Default::default() {
            true => AdminRequest::VolumeSet { name, change },
            false => AdminRequest::Catalog(CatalogRequest::Configure { name, change, config }),
        };
        self.perform(&args.request_id, op).await
    }

    async fn get_properties(
        &self,
        request: Request<v1::GetPropertiesRequest>,
    ) -> RpcResult<v1::VolumeProperties> {
        let request = CatalogRequest::Properties { name: request.into_inner().name };
        catalog::properties(self.execute(&[], AdminRequest::Catalog(request)).await?)
    }

    async fn set_project(&self, request: Request<v1::SetDefinitionRequest>) -> RpcResult<Done> {
        self.perform(&request.get_ref().request_id, catalog::define(Owner::Project, request.get_ref())?).await
    }

    async fn delete_project(&self, request: Request<v1::DeleteDefinitionRequest>) -> RpcResult<Done> {
        self.perform(&request.get_ref().request_id, catalog::delete(Owner::Project, request.get_ref())).await
    }

    async fn list_projects(&self, _: Request<v1::ListDefinitionsRequest>) -> RpcResult<v1::Definitions> {
        catalog::definitions(self.execute(&[], catalog::list(Owner::Project)).await?)
    }

    async fn set_class(&self, request: Request<v1::SetDefinitionRequest>) -> RpcResult<Done> {
        self.perform(&request.get_ref().request_id, catalog::define(Owner::Class, request.get_ref())?).await
    }

    async fn delete_class(&self, request: Request<v1::DeleteDefinitionRequest>) -> RpcResult<Done> {
        self.perform(&request.get_ref().request_id, catalog::delete(Owner::Class, request.get_ref())).await
    }

    async fn list_classes(&self, _: Request<v1::ListDefinitionsRequest>) -> RpcResult<v1::Definitions> {
        catalog::definitions(self.execute(&[], catalog::list(Owner::Class)).await?)
    }

    async fn migrate_volume(
        &self,
        request: Request<v1::MigrateVolumeRequest>,
    ) -> RpcResult<v1::ConditionResponse> {
        let args = request.into_inner();
        let (to, force) = (non_empty(args.to), non_empty(args.force));
        let op = AdminRequest::VolumeMigrate { name: args.name, to, force };
        self.check_condition(&args.request_id, op).await
    }

    async fn reconnect_volume(
        &self,
        request: Request<v1::ReconnectVolumeRequest>,
    ) -> RpcResult<v1::ConditionResponse> {
        self.check_condition(&[], AdminRequest::VolumeReconnect { name: request.into_inner().name }).await
    }

    async fn delete_volume(&self, request: Request<v1::DeleteVolumeRequest>) -> RpcResult<v1::VolumeDeleted> {
        let args = request.into_inner();
        let op = AdminRequest::VolumeDelete {
            name: args.name,
            force: non_empty(args.force),
            with_snapshots: args.with_snapshots,
            skip_trash: args.now,
            allow_clones: args.despite_clones,
        };
        let retained_until_ms = match self.execute(&args.request_id, op).await? {
            AdminResponse::Done => None,
            AdminResponse::Trashed { until_ms } => Some(until_ms),
            other => return Err(unexpected(&other)),
        };
        Ok(Response::new(v1::VolumeDeleted { retained_until_ms }))
    }

    async fn list_orphans(&self, _: Request<v1::ListOrphansRequest>) -> RpcResult<v1::OrphanList> {
        let drives = match self.execute(&[], AdminRequest::OrphanList).await? {
            AdminResponse::Orphans(all) => all.into_iter().map(convert::orphan).collect(),
            other => return Err(unexpected(&other)),
        };
        match self.execute(&[], AdminRequest::FoundList).await? {
            AdminResponse::Found(all) => {
                let found = all.into_iter().map(convert::found).collect();
                Ok(Response::new(v1::OrphanList { drives, found }))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn list_trash(&self, _: Request<v1::ListTrashRequest>) -> RpcResult<v1::Trash> {
        match self.execute(&[], AdminRequest::TrashList).await? {
            AdminResponse::Trash(all) => {
                let volumes = all.into_iter().map(convert::trashed).collect();
                Ok(Response::new(v1::Trash { volumes }))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn restore_volume(
        &self,
        request: Request<v1::RestoreVolumeRequest>,
    ) -> RpcResult<v1::VolumeCreated> {
        let args = request.into_inner();
        let op = AdminRequest::VolumeRestore { name: args.name, to: non_empty(args.to) };
        self.create(&args.request_id, op).await
    }

    async fn purge_volume(&self, request: Request<v1::PurgeVolumeRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        self.perform(&args.request_id, AdminRequest::VolumePurge { name: args.name }).await
    }

    async fn accept_loss(&self, request: Request<v1::AcceptLossRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        let op = AdminRequest::VolumeAcceptLoss { name: args.name, reason: args.reason };
        self.perform(&args.request_id, op).await
    }

    async fn plan_accept_stale(
        &self,
        request: Request<v1::PlanAcceptStaleRequest>,
    ) -> RpcResult<v1::StalePlan> {
        match self.execute(&[], AdminRequest::VolumeStalePlan { name: request.into_inner().name }).await? {
            AdminResponse::StalePlan(plan) => Ok(Response::new(stale::plan(*plan))),
            other => Err(unexpected(&other)),
        }
    }

    async fn accept_stale(&self, request: Request<v1::AcceptStaleRequest>) -> RpcResult<Done> {
        let v1::AcceptStaleRequest { name, fingerprint, reason, request_id } = request.into_inner();
        self.perform(&request_id, AdminRequest::VolumeAcceptStale { name, fingerprint, reason }).await
    }

    async fn create_policy(&self, request: Request<v1::CreatePolicyRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        let id = args.request_id.clone();
        self.perform(&id, policies::create(args)).await
    }

    async fn list_policies(&self, request: Request<v1::ListPoliciesRequest>) -> RpcResult<v1::Policies> {
        let name = non_empty(request.into_inner().name);
        match self.execute(&[], AdminRequest::PolicyList { name }).await? {
            AdminResponse::Policies(all) => {
                let policies = all.into_iter().map(policies::policy).collect();
                Ok(Response::new(v1::Policies { policies }))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn delete_policy(&self, request: Request<v1::DeletePolicyRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        self.perform(&args.request_id, AdminRequest::PolicyDelete { name: args.name }).await
    }

    async fn attach_policy(&self, request: Request<v1::AttachPolicyRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        let id = args.request_id.clone();
        self.perform(&id, policies::attach(args)).await
    }

    async fn grant_volume(&self, request: Request<v1::GrantVolumeRequest>) -> RpcResult<Done> {
        let v1::GrantVolumeRequest { name: volume, user, read_only, request_id } = request.into_inner();
        self.perform(&request_id, AdminRequest::Access(AccessOp::Grant { volume, user, read_only })).await
    }

    async fn revoke_volume(&self, request: Request<v1::RevokeVolumeRequest>) -> RpcResult<Done> {
        let v1::RevokeVolumeRequest { name: volume, user, request_id } = request.into_inner();
        self.perform(&request_id, AdminRequest::Access(AccessOp::Revoke { volume, user })).await
    }

    async fn set_quota(&self, request: Request<v1::SetQuotaRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        let id = args.request_id.clone();
        self.perform(&id, policies::quota(args)).await
    }

    async fn verify_volume(&self, request: Request<v1::VerifyVolumeRequest>) -> RpcResult<v1::Verification> {
        let args = request.into_inner();
        let id = request_id(&args.request_id)?
            .ok_or_else(|| Status::invalid_argument("a request id is required"))?;
        // Bypass deduplication. A retry must reach the node again, which recognizes it by its id.
        let request = AdminRequest::VolumeVerify { name: args.name, request: id, repair: args.repair };
        match self.execute(&[], request).await? {
            AdminResponse::Verification { status, nodes } => {
                Ok(Response::new(convert::verification(status, &nodes)))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn measure_volume(&self, request: Request<v1::MeasureVolumeRequest>) -> RpcResult<v1::VolumeSpace> {
        let args = request.into_inner();
        let id = request_id(&args.request_id)?
            .ok_or_else(|| Status::invalid_argument("a request id is required"))?;
        // Bypass deduplication, because a retry polls for progress.
        match self.execute(&[], AdminRequest::VolumeSpace { name: args.name, request: id }).await? {
            AdminResponse::Space(view) => Ok(Response::new(space::space(*view))),
            other => Err(unexpected(&other)),
        }
    }

    async fn flatten_volume(&self, request: Request<v1::FlattenVolumeRequest>) -> RpcResult<v1::Job> {
        let args = request.into_inner();
        self.start_job(&args.request_id, AdminRequest::VolumeFlatten { name: args.name }).await
    }

    async fn list_jobs(&self, _: Request<v1::ListJobsRequest>) -> RpcResult<v1::Jobs> {
        match self.execute(&[], AdminRequest::JobList).await? {
            AdminResponse::Jobs(all) => {
                Ok(Response::new(v1::Jobs { jobs: all.into_iter().map(convert::job).collect() }))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn show_job(&self, request: Request<v1::ShowJobRequest>) -> RpcResult<v1::Job> {
        self.job(JobId(request.into_inner().id)).await
    }

    async fn cancel_job(&self, request: Request<v1::CancelJobRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        self.perform(&args.request_id, AdminRequest::JobCancel { job: JobId(args.id) }).await
    }

    async fn create_snapshots(
        &self,
        request: Request<v1::CreateSnapshotsRequest>,
    ) -> RpcResult<v1::Snapshots> {
        let args = request.into_inner();
        let id = args.request_id.clone();
        self.snapshots(&id, snapshots::create(args)?).await
    }

    async fn publish_volume(&self, request: Request<v1::PublishVolumeRequest>) -> RpcResult<Done> {
        let v1::PublishVolumeRequest { name, host, read_only, request_id } = request.into_inner();
        self.perform(
            &request_id,
            AdminRequest::Provision { name, action: Action::Publish { host, read_only } },
        )
        .await
    }

    async fn unpublish_volume(&self, request: Request<v1::UnpublishVolumeRequest>) -> RpcResult<Done> {
        let v1::UnpublishVolumeRequest { name, host, request_id } = request.into_inner();
        let action = Action::Unpublish { host: non_empty(host) };
        self.perform(&request_id, AdminRequest::Provision { name, action }).await
    }

    async fn claim_volume(&self, request: Request<v1::ClaimVolumeRequest>) -> RpcResult<Done> {
        let v1::ClaimVolumeRequest { name, host, mapping, ticket, resume, request_id } = request.into_inner();
        let action = Action::Claim { host, mapping, ticket, resume };
        self.perform(&request_id, AdminRequest::Provision { name, action }).await
    }

    async fn retire_volume(&self, request: Request<v1::RetireVolumeRequest>) -> RpcResult<Done> {
        let v1::RetireVolumeRequest { name, request_id } = request.into_inner();
        self.perform(&request_id, AdminRequest::Provision { name, action: Action::Retire }).await
    }

    async fn release_snapshot(&self, request: Request<v1::ReleaseSnapshotRequest>) -> RpcResult<Done> {
        let v1::ReleaseSnapshotRequest { volume, snapshot, request_id } = request.into_inner();
        let action = Action::ReleaseSnapshot { name: snapshot };
        self.perform(&request_id, AdminRequest::Provision { name: volume, action }).await
    }

    async fn describe_storage(&self, _: Request<v1::DescribeStorageRequest>) -> RpcResult<v1::Storage> {
        let nodes = match self.execute(&[], AdminRequest::NodeList).await? {
            AdminResponse::Nodes(nodes) => nodes,
            other => return Err(unexpected(&other)),
        };
        let full_percent =
            self.driver.read(|state| state.settings().full_percent).await.map_err(shutting_down)?;
        Ok(Response::new(self.nbd_addresses.describe(nodes, full_percent)))
    }

    async fn list_snapshots(&self, request: Request<v1::ListSnapshotsRequest>) -> RpcResult<v1::Snapshots> {
        let volume = non_empty(request.into_inner().volume);
        self.snapshots(&[], AdminRequest::SnapshotList { volume }).await
    }

    async fn show_snapshot(&self, request: Request<v1::ShowSnapshotRequest>) -> RpcResult<v1::Snapshot> {
        let name = snapshots::name(request.into_inner().name)?;
        let mut found = self.snapshots(&[], AdminRequest::SnapshotShow { name }).await?.into_inner();
        let snapshot = found.snapshots.pop().map(Response::new);
        snapshot.ok_or_else(|| Status::internal("the metadata service returned no snapshot"))
    }

    async fn rename_snapshot(&self, request: Request<v1::RenameSnapshotRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        let name = snapshots::name(args.name)?;
        self.perform(&args.request_id, AdminRequest::SnapshotRename { name, to: args.to }).await
    }

    async fn delete_snapshot(&self, request: Request<v1::DeleteSnapshotRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        self.perform(&args.request_id, AdminRequest::SnapshotDelete { name: snapshots::name(args.name)? })
            .await
    }

    async fn protect_snapshot(&self, request: Request<v1::ProtectSnapshotRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        let force = non_empty(args.force);
        let name = snapshots::name(args.name)?;
        self.perform(&args.request_id, AdminRequest::SnapshotProtect { name, until_ms: args.until_ms, force })
            .await
    }

    async fn label_snapshot(&self, request: Request<v1::LabelSnapshotRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        let (set, remove) = (snapshots::labels(args.set), args.remove.into_iter().collect());
        let name = snapshots::name(args.name)?;
        self.perform(&args.request_id, AdminRequest::SnapshotLabel { name, set, remove }).await
    }
}

/// Converts a chunk size in bytes to its base-2 logarithm. Zero selects the default.
fn chunk_shift(bytes: u64) -> Result<Option<u8>, Status> {
    if bytes == 0 {
        return Ok(None);
    }
    if !bytes.is_power_of_two() {
        let (low, high) = (1 << proto::limits::CHUNK_SHIFT_MIN, 1 << proto::limits::CHUNK_SHIFT_MAX);
        return Err(refused(&AdminRefusal::BadChunkSize { low, high }));
    }
    Ok(Some(u8::try_from(bytes.trailing_zeros()).expect("a u64 has at most 64 trailing zeros")))
}

/// Builds the replication settings of a new volume, using defaults for fields that are 0.
pub fn class(args: &v1::CreateVolumeRequest) -> Result<Class, Status> {
    let too_many =
        |_| refused(&AdminRefusal::BadCopies { copies: args.copies, max: proto::limits::COPIES_MAX });
    let mut class = match u8::try_from(args.copies).map_err(too_many)? {
        // An explicit minimum asks for redundancy that fewer copies might not provide.
        0 => Class { automatic: args.min_in_sync == 0, ..Class::default() },
        n => Class::of_copies(n),
    };
    if args.min_in_sync != 0 {
        let bad = AdminRefusal::BadMinInSync { min_in_sync: args.min_in_sync, copies: class.copies };
        class.min_in_sync = u8::try_from(args.min_in_sync).map_err(|_| refused(&bad))?;
    }
    class.write_through = args.write_through;
    class.wait_when_degraded = !args.fail_when_degraded;
    Ok(class)
}

/// Narrows the numbers of a `SetVolume` request. The state machine checks their ranges.
fn class_change(args: &v1::SetVolumeRequest) -> Result<ClassChange, Status> {
    let max = proto::limits::COPIES_MAX;
    let copies = |n| u8::try_from(n).map_err(|_| refused(&AdminRefusal::BadCopies { copies: n, max }));
    let minimum =
        |n| u8::try_from(n).map_err(|_| refused(&AdminRefusal::BadMinInSync { min_in_sync: n, copies: max }));
    Ok(ClassChange {
        copies: args.copies.map(copies).transpose()?,
        min_in_sync: args.min_in_sync.map(minimum).transpose()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code(args: &v1::CreateVolumeRequest) -> Option<ErrorCode> {
        class(args).err().map(|s| api::error::detail(&s).expect("the status has an ErrorDetail").error_code())
    }

    #[test]
    fn copy_counts_above_255_are_rejected_not_truncated() {
        let request =
            |copies, min_in_sync| v1::CreateVolumeRequest { copies, min_in_sync, ..Default::default() };
        assert_eq!(code(&request(300, 0)), Some(ErrorCode::INVALID_COPIES));
        assert_eq!(code(&request(3, 256)), Some(ErrorCode::INVALID_MIN_IN_SYNC));
        assert_eq!(code(&request(3, 2)), None);
        let error = class(&request(300, 0)).unwrap_err();
        assert_eq!(error.message(), "Invalid number of copies: 300");
    }
}
