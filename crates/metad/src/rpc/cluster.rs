//! Implements `ClusterService`, the admin API. `cluster.proto` documents the calls.
//!
//! Most handlers convert the request to an [`AdminRequest`] and execute it on the leader, which responds with a message
//! of the API.

use super::backup::PartStream;
use super::convert::{self, refused, request_id, unexpected};
use super::execute::{ClusterRpc, Content};
use super::protection::pass_to_leader;
use super::watch::{self, Messages};
use super::{catalog, snapshots};
use crate::access::{gate, login};
use crate::driver::shutting_down;
use crate::monitoring::{alerts, settings};
use crate::procedures::{calls, drives};
use crate::rpc::catalog::{chunk_shift, class, class_change};
use api::v1::cluster_service_server::ClusterService;
use api::v1::{self, Done};
use leader::AdminRequest;
use leader::admin::ShrinkOptions;
use meta::access::AccessOp;
use meta::access::web::WebOp;
use meta::catalog::{CatalogRequest, Owner};
use meta::provisioning::Action;
use meta::{AdminRefusal, AdminResponse};
use platform::wall_ms;
use proto::error::{ErrorCode, Failure};
use proto::{BranchId, ChunkIndex, DriveId, JobId, NodeId, VolumeId};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status};

type RpcResult<T> = Result<Response<T>, Status>;

/// Maximum time that one `WaitVolume` call blocks.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Maximum number of chunks in one `ShowVolume` response.
const CHUNKS_MAX: u32 = 1 << 17;

/// Converts an optional protobuf string, which is empty if unset.
fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

impl ClusterRpc {
    async fn settings(&self) -> RpcResult<v1::Settings> {
        Ok(Response::new(v1::Settings { settings: self.ask(AdminRequest::SettingsGet).await? }))
    }

    async fn job(&self, job: JobId) -> RpcResult<v1::Job> {
        self.ask_one(AdminRequest::JobShow { job }).await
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
        Content::of(self.execute(id, request).await?).map(Response::new)
    }

    /// Executes a request that reports whether a condition is met.
    async fn check_condition(&self, id: &[u8], request: AdminRequest) -> RpcResult<v1::ConditionResponse> {
        Content::of(self.execute(id, request).await?).map(Response::new)
    }

    async fn show_node_named(&self, node: String) -> RpcResult<v1::Node> {
        self.ask_one(AdminRequest::NodeShow { node }).await
    }
}

#[tonic::async_trait]
impl ClusterService for ClusterRpc {
    async fn metad(&self, request: Request<v1::MetadRequest>) -> RpcResult<v1::MetadInfo> {
        Ok(Response::new(self.members.describe(request.into_inner().with_log)))
    }

    async fn diagnose(&self, request: Request<v1::DiagnoseRequest>) -> RpcResult<v1::Diagnosis> {
        self.run_doctor(request.into_inner()).await
    }

    async fn apply_config(&self, request: Request<v1::ApplyConfigRequest>) -> RpcResult<v1::ConfigChanges> {
        self.run_apply(request.into_inner()).await
    }

    async fn export_config(&self, _: Request<v1::ExportConfigRequest>) -> RpcResult<v1::ExportedConfig> {
        self.run_export().await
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

    async fn invite_user(&self, request: Request<v1::InviteUserRequest>) -> RpcResult<v1::Invitation> {
        login::invite(&self.members, request.into_inner()).await.map(Response::new)
    }

    async fn set_user(&self, request: Request<v1::SetUserRequest>) -> RpcResult<Done> {
        login::set_user(&self.members, request.into_inner()).await.map(Response::new)
    }

    async fn show_account(&self, _: Request<v1::LoginQuery>) -> RpcResult<v1::User> {
        login::show_account(&self.members).await.map(Response::new)
    }

    async fn set_password(&self, request: Request<v1::SetPasswordRequest>) -> RpcResult<Done> {
        login::set_password(&self.members, request.into_inner()).await.map(Response::new)
    }

    async fn offer_totp(&self, _: Request<v1::LoginQuery>) -> RpcResult<v1::TotpOffer> {
        login::offer_totp(&self.members).await.map(Response::new)
    }

    async fn set_totp(&self, request: Request<v1::SetTotpRequest>) -> RpcResult<Done> {
        login::set_totp(&self.members, request.into_inner()).await.map(Response::new)
    }

    async fn show_login_settings(&self, _: Request<v1::LoginQuery>) -> RpcResult<v1::LoginSettings> {
        login::show_settings(&self.members).await.map(Response::new)
    }

    async fn set_oidc(&self, request: Request<v1::SetOidcRequest>) -> RpcResult<Done> {
        login::set_oidc(&self.members, request.into_inner()).await.map(Response::new)
    }

    async fn set_https_certificate(
        &self,
        request: Request<v1::SetHttpsCertificateRequest>,
    ) -> RpcResult<Done> {
        login::set_certificate(&self.members, request.into_inner()).await.map(Response::new)
    }

    async fn log_in(&self, request: Request<v1::LogInRequest>) -> RpcResult<v1::LoginStamp> {
        login::log_in(&self.members, request.into_inner()).await.map(Response::new)
    }

    async fn log_in_with_oidc(
        &self,
        request: Request<v1::LogInWithOidcRequest>,
    ) -> RpcResult<v1::LoginStamp> {
        login::log_in_with_oidc(&self.members, request.into_inner()).await.map(Response::new)
    }

    async fn read_site(&self, _: Request<v1::LoginQuery>) -> RpcResult<v1::EncodedSite> {
        login::read_site(&self.members).map(Response::new)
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
        let status = self.ask(AdminRequest::ClusterStatus).await?;
        self.members.observer.status(&self.members, status).await.map(Response::new)
    }

    type WatchStatusStream = Messages<v1::ClusterStatus>;

    async fn watch_status(
        &self,
        request: Request<v1::StatusRequest>,
    ) -> RpcResult<Messages<v1::ClusterStatus>> {
        self.watch(request.into_inner(), watch::EVERY_SECOND, |rpc, r| rpc.status(r), watch::for_ever).await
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
        let request = AdminRequest::Events { after: args.after, limit: args.limit as usize };
        Ok(Response::new(v1::Events { events: self.ask(request).await? }))
    }

    type WatchEventsStream = Messages<v1::Events>;

    async fn watch_events(&self, request: Request<v1::ListEventsRequest>) -> RpcResult<Messages<v1::Events>> {
        let mut args = request.into_inner();
        if args.limit == 0 {
            self.leadership.confirm().await?;
            let last = self.driver.read(|state| state.header().last_event).await.map_err(shutting_down)?;
            args.after = args.after.max(last);
        }
        self.watch(args, watch::ON_CHANGE, |rpc, r| rpc.list_events(r), watch::later_events).await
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

    leader::backup_calls!(pass_to_leader);

    async fn move_to_tier(&self, request: Request<v1::MoveToTierRequest>) -> RpcResult<v1::Accepted> {
        self.change_tier(request.into_inner()).await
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

    type WatchSamplesStream = Messages<v1::ClusterSample>;

    async fn watch_samples(
        &self,
        request: Request<v1::SampleRequest>,
    ) -> RpcResult<Messages<v1::ClusterSample>> {
        self.watch(request.into_inner(), watch::EVERY_REPORT, |rpc, r| rpc.sample(r), watch::for_ever).await
    }

    async fn examine(&self, request: Request<v1::ExamineRequest>) -> RpcResult<v1::Examination> {
        self.leadership.check()?;
        // A node that counts as down may only be cut off from its peers, and can then explain why.
        let nodes = Vec::from_iter(self.driver.roster().nodes.keys().copied());
        let (id, examinations) =
            (platform::random_u64().map_err(super::internal)?, &self.members.observer.examinations);
        let order =
            v1::ExaminationOrder { id, request: Some(request.into_inner()), growth: None, host: None };
        Ok(Response::new(examinations.examine(&nodes, order).await))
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
        alerts::set_webhook(&self.members, request.into_inner()).await.map(Response::new)
    }

    async fn set_alert_target(&self, request: Request<v1::SetAlertTargetRequest>) -> RpcResult<Done> {
        alerts::set(self, request.into_inner()).await.map(Response::new)
    }

    async fn list_alert_targets(&self, _: Request<v1::ListRequest>) -> RpcResult<v1::AlertTargets> {
        alerts::list(&self.members).await.map(Response::new)
    }

    async fn test_alert_target(&self, request: Request<v1::TestAlertTargetRequest>) -> RpcResult<Done> {
        let name = request.into_inner().name;
        alerts::test(&self.members, &name, ErrorCode::ALERT_TEST_FAILED).await.map(Response::new)
    }

    async fn remove_alert_target(&self, request: Request<v1::NameRequest>) -> RpcResult<Done> {
        alerts::remove(self, request.into_inner()).await.map(Response::new)
    }

    async fn show_webhook(&self, request: Request<v1::ShowWebhookRequest>) -> RpcResult<v1::Webhook> {
        alerts::show_webhook(&self.members, request.into_inner().test).await.map(Response::new)
    }

    async fn list_nodes(&self, _: Request<v1::ListNodesRequest>) -> RpcResult<v1::Nodes> {
        Ok(Response::new(v1::Nodes { nodes: self.ask(AdminRequest::NodeList).await? }))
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

    async fn rename_node(&self, request: Request<v1::RenameNodeRequest>) -> RpcResult<Done> {
        let v1::RenameNodeRequest { node, to, request_id } = request.into_inner();
        self.perform(&request_id, AdminRequest::NodeRename { node, to }).await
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
        self.ask(crate::versions::survey(&self.members).await).await.map(Response::new)
    }

    async fn set_maintenance(&self, request: Request<v1::SetMaintenanceRequest>) -> RpcResult<v1::Node> {
        let args = request.into_inner();
        let op = AdminRequest::NodeMaintenance { node: args.node.clone(), on: args.on };
        self.execute(&args.request_id, op).await?;
        self.show_node_named(args.node).await
    }

    async fn check_stop(&self, request: Request<v1::CheckStopRequest>) -> RpcResult<v1::StopCheck> {
        let name = request.into_inner().node;
        let nodes: Vec<v1::Node> = self.ask(AdminRequest::NodeList).await?;
        let roster = self.driver.roster();
        // A witness is a host with a metad and no node.
        let witness = roster
            .access
            .metads()
            .values()
            .find(|metad| metad.name == name && nodes.iter().all(|node| node.name != name));
        let check = match witness {
            Some(_) => v1::StopCheck { name, up: true, ok: true, ..Default::default() },
            None => self.ask(AdminRequest::NodeOkToStop { node: name }).await?,
        };
        let node = nodes.iter().find(|node| node.id == check.node);
        let address = witness.map(|metad| &*metad.address).or(node.map(|node| &*node.data_address));
        let metads = self.members.needed_for(&check.name, address.unwrap_or_default(), &nodes).await;
        Ok(Response::new(v1::StopCheck { ok: check.ok && metads.is_empty(), metads, ..check }))
    }

    async fn add_drive(&self, request: Request<v1::AddDriveToNodeRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        let (node, drive) = (NodeId(args.node), DriveId(args.drive));
        self.perform(&[], AdminRequest::DriveAdd { node, drive, capacity: args.capacity, path: args.path })
            .await
    }

    async fn list_drives(&self, _: Request<v1::ListDrivesRequest>) -> RpcResult<v1::Drives> {
        Ok(Response::new(v1::Drives { drives: self.ask(AdminRequest::DriveList).await? }))
    }

    async fn show_drive(&self, request: Request<v1::ShowDriveRequest>) -> RpcResult<v1::Drive> {
        self.ask_one(AdminRequest::DriveShow { drive: DriveId(request.into_inner().drive) }).await
    }

    async fn grow_drive(&self, request: Request<v1::GrowDriveRequest>) -> RpcResult<v1::DriveGrowth> {
        self.order_growth(request.into_inner()).await.map(Response::new)
    }

    async fn list_devices(&self, request: Request<v1::ListDevicesRequest>) -> RpcResult<v1::HostDevices> {
        drives::list_devices(self, request.into_inner().node).await.map(Response::new)
    }

    async fn add_device(&self, request: Request<v1::AddDeviceRequest>) -> RpcResult<v1::DeviceAdded> {
        drives::add(self, request.into_inner()).await.map(Response::new)
    }

    async fn replace_drive(&self, request: Request<v1::ReplaceDriveRequest>) -> RpcResult<v1::Job> {
        drives::replace(self, request.into_inner()).await.map(Response::new)
    }

    async fn plan_procedure(
        &self,
        request: Request<v1::PlanProcedureRequest>,
    ) -> RpcResult<v1::ProcedurePlan> {
        calls::plan(self, request.into_inner()).await.map(Response::new)
    }

    async fn start_procedure(&self, request: Request<v1::StartProcedureRequest>) -> RpcResult<v1::Job> {
        calls::start(self, request.into_inner()).await.map(Response::new)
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

    async fn reserve_space(&self, request: Request<v1::ReserveSpaceRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        self.perform(&[], AdminRequest::VolumeReserve { name: args.name, bytes: args.remaining_bytes }).await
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
            config: catalog::config_of_new(&args)?,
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

    async fn rewind_volumes(&self, request: Request<v1::RewindVolumesRequest>) -> RpcResult<Done> {
        let v1::RewindVolumesRequest { names, minute_ms, check_only, request_id } = request.into_inner();
        if check_only {
            return self.perform(&[], AdminRequest::RewindCheck { names, minute_ms }).await;
        }
        let id = snapshots::implicit_snapshot_id(&request_id)?;
        self.perform(&request_id, AdminRequest::VolumeRewind { names, minute_ms, id }).await
    }

    async fn list_volumes(&self, _: Request<v1::ListVolumesRequest>) -> RpcResult<v1::Volumes> {
        let mut volumes: Vec<v1::VolumeSummary> = self.ask(AdminRequest::VolumeList).await?;
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        let space = self.members.observer.space();
        let measured = self.driver.read(move |state| {
            volumes.iter_mut().for_each(|volume| volume.used = space.of_volume(state, VolumeId(volume.id)));
            v1::Volumes { volumes }
        });
        measured.await.map(Response::new).map_err(shutting_down)
    }

    async fn show_volume(&self, request: Request<v1::ShowVolumeRequest>) -> RpcResult<v1::VolumeDetail> {
        let args = request.into_inner();
        let view: v1::Volume = self.ask(AdminRequest::VolumeShow { name: args.name }).await?;
        let (branch, volume) = (BranchId(view.branch), VolumeId(view.id));
        let space = self.members.observer.space();
        let end = args.first_chunk.saturating_add(args.chunk_limit.min(CHUNKS_MAX)).min(view.chunks);
        let chunks = self.driver.read(move |state| {
            let one = |i| state.configuration(branch, i).map(|c| convert::chunk(state, i, &c));
            (
                (args.first_chunk..end).filter_map(|i| one(ChunkIndex(i))).collect(),
                space.of_volume(state, volume),
            )
        });
        let (chunks, used) = chunks.await.map_err(shutting_down)?;
        Ok(Response::new(v1::VolumeDetail { volume: Some(view.with_used(used)), chunks }))
    }

    async fn wait_volume(&self, request: Request<v1::WaitVolumeRequest>) -> RpcResult<v1::ConditionResponse> {
        let args = request.into_inner();
        let state =
            Some(args.state()).filter(|state| *state != v1::WaitFor::Unspecified).ok_or_else(|| {
                let failure = Failure::new(ErrorCode::UNKNOWN_VOLUME_STATE, "unknown volume state")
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
        let request = AdminRequest::Catalog(CatalogRequest::Properties { name: request.into_inner().name });
        Ok(Response::new(v1::VolumeProperties { properties: self.ask(request).await? }))
    }

    async fn set_project(&self, request: Request<v1::SetDefinitionRequest>) -> RpcResult<Done> {
        self.perform(&request.get_ref().request_id, catalog::define(Owner::Project, request.get_ref())?).await
    }

    async fn delete_project(&self, request: Request<v1::DeleteDefinitionRequest>) -> RpcResult<Done> {
        self.perform(&request.get_ref().request_id, catalog::delete(Owner::Project, request.get_ref())).await
    }

    async fn show_project(&self, request: Request<v1::ShowProjectRequest>) -> RpcResult<v1::Definition> {
        self.ask_one(AdminRequest::ProjectShow { name: request.into_inner().name }).await
    }

    async fn list_projects(&self, _: Request<v1::ListDefinitionsRequest>) -> RpcResult<v1::Projects> {
        Ok(Response::new(v1::Projects { definitions: self.ask(catalog::list(Owner::Project)).await? }))
    }

    async fn set_class(&self, request: Request<v1::SetDefinitionRequest>) -> RpcResult<Done> {
        self.perform(&request.get_ref().request_id, catalog::define(Owner::Class, request.get_ref())?).await
    }

    async fn delete_class(&self, request: Request<v1::DeleteDefinitionRequest>) -> RpcResult<Done> {
        self.perform(&request.get_ref().request_id, catalog::delete(Owner::Class, request.get_ref())).await
    }

    async fn list_classes(&self, _: Request<v1::ListDefinitionsRequest>) -> RpcResult<v1::Classes> {
        Ok(Response::new(v1::Classes { definitions: self.ask(catalog::list(Owner::Class)).await? }))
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
        let drives = self.ask(AdminRequest::OrphanList).await?;
        Ok(Response::new(v1::OrphanList { drives, found: self.ask(AdminRequest::FoundList).await? }))
    }

    async fn list_trash(&self, _: Request<v1::ListTrashRequest>) -> RpcResult<v1::Trash> {
        Ok(Response::new(v1::Trash { volumes: self.ask(AdminRequest::TrashList).await? }))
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
        self.ask(AdminRequest::VolumeStalePlan { name: request.into_inner().name }).await.map(Response::new)
    }

    async fn accept_stale(&self, request: Request<v1::AcceptStaleRequest>) -> RpcResult<Done> {
        let v1::AcceptStaleRequest { name, fingerprint, reason, request_id } = request.into_inner();
        self.perform(&request_id, AdminRequest::VolumeAcceptStale { name, fingerprint, reason }).await
    }

    async fn create_policy(&self, request: Request<v1::CreatePolicyRequest>) -> RpcResult<Done> {
        let v1::CreatePolicyRequest { name, schedules, jitter_ms, retention, request_id } =
            request.into_inner();
        let retention = retention.unwrap_or_default().into();
        self.perform(&request_id, AdminRequest::PolicyCreate { name, schedules, jitter_ms, retention }).await
    }

    async fn list_policies(&self, request: Request<v1::ListPoliciesRequest>) -> RpcResult<v1::Policies> {
        let name = non_empty(request.into_inner().name);
        Ok(Response::new(v1::Policies { policies: self.ask(AdminRequest::PolicyList { name }).await? }))
    }

    async fn delete_policy(&self, request: Request<v1::DeletePolicyRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        self.perform(&args.request_id, AdminRequest::PolicyDelete { name: args.name }).await
    }

    async fn attach_policy(&self, request: Request<v1::AttachPolicyRequest>) -> RpcResult<Done> {
        let v1::AttachPolicyRequest { name, volume, detach, request_id } = request.into_inner();
        let op = match detach {
            true => AdminRequest::PolicyDetach { name, volume },
            false => AdminRequest::PolicyAttach { name, volume },
        };
        self.perform(&request_id, op).await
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
        let v1::SetQuotaRequest { name, snapshots, manual_only, request_id } = request.into_inner();
        let quota = snapshots.map(|max| meta::model::Quota { max, manual_only });
        self.perform(&request_id, AdminRequest::VolumeQuota { name, quota }).await
    }

    async fn verify_volume(&self, request: Request<v1::VerifyVolumeRequest>) -> RpcResult<v1::Verification> {
        let args = request.into_inner();
        let id = request_id(&args.request_id)?
            .ok_or_else(|| Status::invalid_argument("a request id is required"))?;
        // Bypass deduplication. A retry must reach the node again, which recognizes it by its id.
        let request = AdminRequest::VolumeVerify { name: args.name, request: id, repair: args.repair };
        self.ask(request).await.map(Response::new)
    }

    async fn measure_volume(&self, request: Request<v1::MeasureVolumeRequest>) -> RpcResult<v1::VolumeSpace> {
        let args = request.into_inner();
        let id = request_id(&args.request_id)?
            .ok_or_else(|| Status::invalid_argument("a request id is required"))?;
        // Bypass deduplication, because a retry polls for progress.
        self.ask(AdminRequest::VolumeSpace { name: args.name, request: id }).await.map(Response::new)
    }

    async fn flatten_volume(&self, request: Request<v1::FlattenVolumeRequest>) -> RpcResult<v1::Job> {
        let args = request.into_inner();
        self.start_job(&args.request_id, AdminRequest::VolumeFlatten { name: args.name }).await
    }

    async fn list_jobs(&self, _: Request<v1::ListJobsRequest>) -> RpcResult<v1::Jobs> {
        Ok(Response::new(v1::Jobs { jobs: self.ask(AdminRequest::JobList).await? }))
    }

    async fn show_job(&self, request: Request<v1::ShowJobRequest>) -> RpcResult<v1::Job> {
        self.job(JobId(request.into_inner().id)).await
    }

    type WatchJobsStream = Messages<v1::Jobs>;

    async fn watch_jobs(&self, request: Request<v1::ListJobsRequest>) -> RpcResult<Messages<v1::Jobs>> {
        self.watch(request.into_inner(), watch::ON_CHANGE, |rpc, r| rpc.list_jobs(r), watch::for_ever).await
    }

    type WatchJobStream = Messages<v1::Job>;

    async fn watch_job(&self, request: Request<v1::ShowJobRequest>) -> RpcResult<Messages<v1::Job>> {
        let until_end = |request, job: &v1::Job| (!job.has_ended()).then_some(request);
        self.watch(request.into_inner(), watch::ON_CHANGE, |rpc, r| rpc.show_job(r), until_end).await
    }

    async fn cancel_job(&self, request: Request<v1::CancelJobRequest>) -> RpcResult<Done> {
        let args = request.into_inner();
        let job = JobId(args.id);
        self.leadership.confirm().await?;
        if self.driver.read(move |state| state.backups().task(job).is_some()).await.map_err(shutting_down)? {
            return self.protect(leader::backups::Call::CancelJob(args)).await;
        }
        if calls::cancel(self, args.id).await? {
            return Ok(Response::new(Done {}));
        }
        self.perform(&args.request_id, AdminRequest::JobCancel { job }).await
    }

    async fn await_freeze(&self, request: Request<v1::AwaitFreezeRequest>) -> RpcResult<v1::FreezeOrder> {
        // Every device repeats this call, so it must not cost a Raft round trip. A deposed leader can mark no snapshot.
        self.leadership.check()?;
        let request = AdminRequest::AwaitFreeze(request.into_inner());
        let response = self.driver.handle_admin_request(super::dry_run::current(), None, request).await;
        match response.map_err(shutting_down)? {
            Some(Ok(AdminResponse::Encoded(order))) => {
                let order = <v1::FreezeOrder as prost::Message>::decode(order.as_slice());
                order.map(Response::new).map_err(|error| Status::internal(error.to_string()))
            }
            Some(Ok(AdminResponse::DryRunPassed)) => Err(api::dry_run::passed()),
            Some(Ok(other)) => Err(unexpected(&other)),
            Some(Err(refusal)) => Err(refused(&refusal)),
            None => Err(api::error::not_leader(None)),
        }
    }

    async fn create_snapshots(
        &self,
        request: Request<v1::CreateSnapshotsRequest>,
    ) -> RpcResult<v1::Snapshots> {
        let args = request.into_inner();
        let id = args.request_id.clone();
        let snapshots = Content::of(self.execute(&id, snapshots::create(args)?).await?)?;
        Ok(Response::new(v1::Snapshots { snapshots }))
    }

    async fn publish_volume(&self, request: Request<v1::PublishVolumeRequest>) -> RpcResult<Done> {
        let v1::PublishVolumeRequest { name, host, read_only, migratable, request_id } = request.into_inner();
        let action = match migratable && !read_only {
            true => Action::PublishMigratable { host },
            false => Action::Publish { host, read_only },
        };
        self.perform(&request_id, AdminRequest::Provision { name, action }).await
    }

    async fn unpublish_volume(&self, request: Request<v1::UnpublishVolumeRequest>) -> RpcResult<Done> {
        let v1::UnpublishVolumeRequest { name, host, request_id, revision } = request.into_inner();
        let action = Action::Unpublish { host: non_empty(host) }.at(revision.map(proto::LogIndex));
        self.perform(&request_id, AdminRequest::Provision { name, action }).await
    }

    async fn report_host(&self, request: Request<v1::ReportHostRequest>) -> RpcResult<Done> {
        self.perform(&[], AdminRequest::HostReport { host: request.into_inner().host }).await
    }

    async fn fence_host(&self, request: Request<v1::FenceHostRequest>) -> RpcResult<Done> {
        let v1::FenceHostRequest { name, host, request_id } = request.into_inner();
        self.perform(&request_id, AdminRequest::HostFence { name, host }).await
    }

    async fn claim_volume(&self, request: Request<v1::ClaimVolumeRequest>) -> RpcResult<Done> {
        let v1::ClaimVolumeRequest { name, host, mapping, ticket, resume, release, request_id, revision } =
            request.into_inner();
        let action = if release {
            Action::Unclaim { mapping }
        } else {
            Action::Claim { host, mapping, ticket, resume }.at(revision.map(proto::LogIndex))
        };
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

    async fn show_capacity(&self, request: Request<v1::ShowCapacityRequest>) -> RpcResult<v1::Capacity> {
        self.capacity(request.into_inner()).await.map(Response::new)
    }

    async fn describe_storage(&self, _: Request<v1::DescribeStorageRequest>) -> RpcResult<v1::Storage> {
        let nodes = self.ask(AdminRequest::NodeList).await?;
        let full_percent =
            self.driver.read(|state| state.settings().full_percent).await.map_err(shutting_down)?;
        Ok(Response::new(self.nbd_addresses.describe(nodes, full_percent)))
    }

    async fn list_snapshots(&self, request: Request<v1::ListSnapshotsRequest>) -> RpcResult<v1::Snapshots> {
        let v1::ListSnapshotsRequest { volume, include_cold } = request.into_inner();
        let list = AdminRequest::SnapshotList { volume: non_empty(volume), include_cold };
        Ok(Response::new(v1::Snapshots { snapshots: self.ask(list).await? }))
    }

    async fn show_snapshot(&self, request: Request<v1::ShowSnapshotRequest>) -> RpcResult<v1::Snapshot> {
        self.ask_one(AdminRequest::SnapshotShow { name: snapshots::name(request.into_inner().name)? }).await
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
        let set = convert::stored_labels(args.set, args.marks.as_ref())?;
        let remove = convert::stored_keys(&args.remove, args.unmark.as_ref())?;
        let name = snapshots::name(args.name)?;
        self.perform(&args.request_id, AdminRequest::SnapshotLabel { name, set, remove }).await
    }
}
