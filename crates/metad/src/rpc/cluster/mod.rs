//! Implements `ClusterService`, the admin API. `cluster.proto` documents the calls.
//!
//! Most handlers convert the request to an [`AdminRequest`] and execute it on the leader, which responds with a message
//! of the API.

mod history;
mod nodes;
mod orchestrators;
mod recovery;
mod volumes;

use crate::access::gate;
use crate::driver::shutting_down;
use crate::features::access::revocation::Revoked;
use crate::features::access::{login, settings};
use crate::features::alerts;
use crate::features::hosts::calls;
use crate::rpc::backup::PartStream;
use crate::rpc::convert::{refused, unexpected};
use crate::rpc::execute::{ClusterRpc, Content};
use crate::rpc::protection::pass_to_leader;
use crate::rpc::watch::{self, Messages};
use crate::rpc::{RpcResult, catalog};
use api::v1::cluster_service_server::ClusterService;
use api::v1::{self, Done};
use cluster::features::access::AccessOp;
use cluster::features::access::web::WebOp;
use cluster::features::backups::Call;
use cluster::features::projects::Owner;
use cluster::{AdminRefusal, AdminRequest, AdminResponse};
use platform::wall_ms;
use proto::JobId;
use tonic::{Request, Response, Status};

/// Implements each call with the function of the same name in `$module`, because an `impl` of a trait cannot span
/// files. `async_trait` does not look into macros, so this writes the signatures that it would generate.
macro_rules! pass_to {
    ($module:ident: $($method:ident($request:ident) -> $response:ident,)+) => {$(
        fn $method<'rpc: 'call, 'call>(
            &'rpc self,
            request: Request<v1::$request>,
        ) -> std::pin::Pin<Box<dyn Future<Output = RpcResult<v1::$response>> + Send + 'call>> {
            Box::pin($module::$method(self, request.into_inner()))
        }
    )+};
}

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
        let request = request.into_inner();
        let replaces =
            request.replace && self.members.issuer.roster().await?.access.users().contains_key(&request.name);
        let mut certificates = self.members.issuer.create_user(request).await?;
        if replaces {
            certificates.not_in_force = Revoked::Credential.unreached(&self.members).await?;
        }
        Ok(Response::new(certificates))
    }

    async fn list_users(&self, _: Request<v1::ListUsersRequest>) -> RpcResult<v1::Users> {
        self.members.issuer.list_users().await.map(Response::new)
    }

    async fn delete_user(&self, request: Request<v1::DeleteUserRequest>) -> RpcResult<Done> {
        let v1::DeleteUserRequest { name, request_id } = request.into_inner();
        self.execute(&request_id, AdminRequest::Access(AccessOp::UserDelete { name })).await?;
        Revoked::Credential.confirm(&self.members).await.map(Response::new)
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
        } else if gate::principal() != schema::roles::Principal::Root {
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

    cluster::backup_calls!(pass_to_leader);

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
        let id = platform::random_u64().map_err(super::internal)?;
        let examinations = &self.members.observer.examinations;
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
        self.execute(&request_id, AdminRequest::Access(AccessOp::Web(WebOp::TokenRevoke { name }))).await?;
        Revoked::Credential.confirm(&self.members).await.map(Response::new)
    }

    async fn check_api_token(
        &self,
        request: Request<v1::CheckApiTokenRequest>,
    ) -> RpcResult<v1::CheckApiTokenResponse> {
        self.leadership.check()?;
        Ok(Response::new(settings::check_token(&self.driver.roster(), &request.into_inner().hash)))
    }

    async fn set_alert_target(&self, request: Request<v1::SetAlertTargetRequest>) -> RpcResult<Done> {
        alerts::set(self, request.into_inner()).await.map(Response::new)
    }

    async fn list_alert_targets(&self, _: Request<v1::ListRequest>) -> RpcResult<v1::AlertTargets> {
        alerts::list(&self.members).await.map(Response::new)
    }

    async fn test_alert_target(&self, request: Request<v1::TestAlertTargetRequest>) -> RpcResult<Done> {
        let name = request.into_inner().name;
        alerts::test(&self.members, &name).await.map(Response::new)
    }

    async fn remove_alert_target(&self, request: Request<v1::NameRequest>) -> RpcResult<Done> {
        alerts::remove(self, request.into_inner()).await.map(Response::new)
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
            return self.protect(Call::CancelJob(args)).await;
        }
        if calls::cancel(self, args.id).await? {
            return Ok(Response::new(Done {}));
        }
        self.perform(&args.request_id, AdminRequest::JobCancel { job }).await
    }

    async fn show_capacity(&self, request: Request<v1::ShowCapacityRequest>) -> RpcResult<v1::Capacity> {
        self.capacity(request.into_inner()).await.map(Response::new)
    }

    pass_to! { nodes:
        list_nodes(ListNodesRequest) -> Nodes,
        show_node(ShowNodeRequest) -> Node,
        add_node(AddNodeRequest) -> Node,
        drain_node(DrainNodeRequest) -> DrainResponse,
        remove_node(RemoveNodeRequest) -> Done,
        rename_node(RenameNodeRequest) -> Done,
        readmit_node(ReadmitNodeRequest) -> Done,
        revoke_node(RevokeNodeRequest) -> Done,
        list_versions(ListVersionsRequest) -> Versions,
        set_maintenance(SetMaintenanceRequest) -> Node,
        check_stop(CheckStopRequest) -> StopCheck,
        add_drive(AddDriveToNodeRequest) -> Done,
        list_drives(ListDrivesRequest) -> Drives,
        show_drive(ShowDriveRequest) -> Drive,
        grow_drive(GrowDriveRequest) -> DriveGrowth,
        list_devices(ListDevicesRequest) -> HostDevices,
        add_device(AddDeviceRequest) -> DeviceAdded,
        replace_drive(ReplaceDriveRequest) -> Job,
        plan_procedure(PlanProcedureRequest) -> ProcedurePlan,
        start_procedure(StartProcedureRequest) -> Job,
        drain_drive(DrainDriveRequest) -> DrainResponse,
        balance(BalanceRequest) -> Job,
        list_pools(ListPoolsRequest) -> Pools,
        assign_drives(AssignDrivesRequest) -> DrainResponse,
        delete_pool(DeletePoolRequest) -> Done,
        set_drive_media(SetDriveMediaRequest) -> Done,
        remove_drive(RemoveDriveRequest) -> Done,
    }

    pass_to! { volumes:
        create_volume(CreateVolumeRequest) -> VolumeCreated,
        list_volumes(ListVolumesRequest) -> Volumes,
        show_volume(ShowVolumeRequest) -> VolumeDetail,
        wait_volume(WaitVolumeRequest) -> ConditionResponse,
        resize_volume(ResizeVolumeRequest) -> VolumeResized,
        rename_volume(RenameVolumeRequest) -> Done,
        set_volume(SetVolumeRequest) -> Done,
        get_properties(GetPropertiesRequest) -> VolumeProperties,
        migrate_volume(MigrateVolumeRequest) -> ConditionResponse,
        reconnect_volume(ReconnectVolumeRequest) -> ConditionResponse,
        delete_volume(DeleteVolumeRequest) -> VolumeDeleted,
        list_trash(ListTrashRequest) -> Trash,
        restore_volume(RestoreVolumeRequest) -> VolumeCreated,
        purge_volume(PurgeVolumeRequest) -> Done,
        reserve_space(ReserveSpaceRequest) -> Done,
        move_volume(MoveVolumeRequest) -> DrainResponse,
        grant_volume(GrantVolumeRequest) -> Done,
        revoke_volume(RevokeVolumeRequest) -> Done,
        verify_volume(VerifyVolumeRequest) -> Verification,
        measure_volume(MeasureVolumeRequest) -> VolumeSpace,
        flatten_volume(FlattenVolumeRequest) -> Job,
    }

    pass_to! { history:
        await_freeze(AwaitFreezeRequest) -> FreezeOrder,
        create_snapshots(CreateSnapshotsRequest) -> Snapshots,
        list_snapshots(ListSnapshotsRequest) -> Snapshots,
        show_snapshot(ShowSnapshotRequest) -> Snapshot,
        rename_snapshot(RenameSnapshotRequest) -> Done,
        delete_snapshot(DeleteSnapshotRequest) -> Done,
        protect_snapshot(ProtectSnapshotRequest) -> Done,
        label_snapshot(LabelSnapshotRequest) -> Done,
        clone_volume(CloneVolumeRequest) -> VolumeCreated,
        rollback_volume(RollbackVolumeRequest) -> Done,
        rewind_volumes(RewindVolumesRequest) -> Done,
        create_policy(CreatePolicyRequest) -> Done,
        list_policies(ListPoliciesRequest) -> Policies,
        delete_policy(DeletePolicyRequest) -> Done,
        attach_policy(AttachPolicyRequest) -> Done,
        set_quota(SetQuotaRequest) -> Done,
    }

    pass_to! { recovery:
        list_orphans(ListOrphansRequest) -> OrphanList,
        adopt_volume(AdoptVolumeRequest) -> VolumeCreated,
        discard_found(DiscardFoundRequest) -> Done,
        lose_drive(LoseDriveRequest) -> Done,
        accept_loss(AcceptLossRequest) -> Done,
        plan_accept_stale(PlanAcceptStaleRequest) -> StalePlan,
        accept_stale(AcceptStaleRequest) -> Done,
    }

    pass_to! { orchestrators:
        publish_volume(PublishVolumeRequest) -> Done,
        unpublish_volume(UnpublishVolumeRequest) -> Done,
        report_host(ReportHostRequest) -> Done,
        fence_host(FenceHostRequest) -> Done,
        claim_volume(ClaimVolumeRequest) -> Done,
        retire_volume(RetireVolumeRequest) -> Done,
        release_snapshot(ReleaseSnapshotRequest) -> Done,
        describe_storage(DescribeStorageRequest) -> Storage,
    }
}
