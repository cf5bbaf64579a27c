/// Generated client implementations.
pub mod cluster_service_client {
    #![allow(
        unused_variables,
        dead_code,
        missing_docs,
        clippy::wildcard_imports,
        clippy::let_unit_value,
        clippy::double_must_use,
    )]
    use tonic::codegen::*;
    use tonic::codegen::http::Uri;
    /// Manages the metads, the settings and the event log. The following holds for every administrative service.
    ///
    /// Every metad serves this API, but only the leader handles requests unless a call states otherwise. The
    /// others return UNAVAILABLE with `ErrorDetail.leader` set. Reads are linearizable. Most requests that change
    /// state carry a request id, which makes it safe to retry them.
    /// On its local socket, a metad forwards requests to the leader instead. Over TCP, the client needs the
    /// certificate of a metad or of a user. The option `callers` says which roles may make each call.
    ///
    /// A `Watch` call sends a message at once, soon after a change, and at least every two seconds. Its stream ends with an
    /// error if the leader changes or the caller loses its access. The client then calls it again.
    ///
    /// Every call that changes state can be a dry run. If the request has the header `blockd-dry-run`, metad changes
    /// nothing, and returns either the call's real error or ABORTED with that header set to `passed`.
    #[derive(Debug, Clone)]
    pub struct ClusterServiceClient<T> {
        inner: tonic::client::Grpc<T>,
    }
    impl ClusterServiceClient<tonic::transport::Channel> {
        /// Attempt to create a new client by connecting to a given endpoint.
        pub async fn connect<D>(dst: D) -> Result<Self, tonic::transport::Error>
        where
            D: TryInto<tonic::transport::Endpoint>,
            D::Error: Into<StdError>,
        {
            let conn = tonic::transport::Endpoint::new(dst)?.connect().await?;
            Ok(Self::new(conn))
        }
    }
    impl<T> ClusterServiceClient<T>
    where
        T: tonic::client::GrpcService<tonic::body::Body>,
        T::Error: Into<StdError>,
        T::ResponseBody: Body<Data = Bytes> + std::marker::Send + 'static,
        <T::ResponseBody as Body>::Error: Into<StdError> + std::marker::Send,
    {
        pub fn new(inner: T) -> Self {
            let inner = tonic::client::Grpc::new(inner);
            Self { inner }
        }
        pub fn with_origin(inner: T, origin: Uri) -> Self {
            let inner = tonic::client::Grpc::with_origin(inner, origin);
            Self { inner }
        }
        pub fn with_interceptor<F>(
            inner: T,
            interceptor: F,
        ) -> ClusterServiceClient<InterceptedService<T, F>>
        where
            F: tonic::service::Interceptor,
            T::ResponseBody: Default,
            T: tonic::codegen::Service<
                http::Request<tonic::body::Body>,
                Response = http::Response<
                    <T as tonic::client::GrpcService<tonic::body::Body>>::ResponseBody,
                >,
            >,
            <T as tonic::codegen::Service<
                http::Request<tonic::body::Body>,
            >>::Error: Into<StdError> + std::marker::Send + std::marker::Sync,
        {
            ClusterServiceClient::new(InterceptedService::new(inner, interceptor))
        }
        /// Compress requests with the given encoding.
        ///
        /// This requires the server to support it otherwise it might respond with an
        /// error.
        #[must_use]
        pub fn send_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.inner = self.inner.send_compressed(encoding);
            self
        }
        /// Enable decompressing responses.
        #[must_use]
        pub fn accept_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.inner = self.inner.accept_compressed(encoding);
            self
        }
        /// Limits the maximum size of a decoded message.
        ///
        /// Default: `4MB`
        #[must_use]
        pub fn max_decoding_message_size(mut self, limit: usize) -> Self {
            self.inner = self.inner.max_decoding_message_size(limit);
            self
        }
        /// Limits the maximum size of an encoded message.
        ///
        /// Default: `usize::MAX`
        #[must_use]
        pub fn max_encoding_message_size(mut self, limit: usize) -> Self {
            self.inner = self.inner.max_encoding_message_size(limit);
            self
        }
        /// Lists background jobs.
        pub async fn list_jobs(
            &mut self,
            request: impl tonic::IntoRequest<super::ListJobsRequest>,
        ) -> std::result::Result<tonic::Response<super::Jobs>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.JobService/ListJobs", request.into_request()).await
        }
        /// Streams the list of jobs.
        pub async fn watch_jobs(
            &mut self,
            request: impl tonic::IntoRequest<super::ListJobsRequest>,
        ) -> std::result::Result<
            tonic::Response<tonic::codec::Streaming<super::Jobs>>,
            tonic::Status,
        > {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::unknown(
                        format!("Service was not ready: {}", e.into()),
                    )
                })?;
            let codec = tonic_prost::ProstCodec::default();
            let path = http::uri::PathAndQuery::from_static(
                "/blockd.v1.JobService/WatchJobs",
            );
            let mut req = request.into_request();
            req.extensions_mut()
                .insert(GrpcMethod::new("blockd.v1.ClusterService", "WatchJobs"));
            self.inner.server_streaming(req, path, codec).await
        }
        /// Returns one job.
        pub async fn show_job(
            &mut self,
            request: impl tonic::IntoRequest<super::ShowJobRequest>,
        ) -> std::result::Result<tonic::Response<super::Job>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.JobService/ShowJob", request.into_request()).await
        }
        /// Streams the state of a job until the job has ended.
        pub async fn watch_job(
            &mut self,
            request: impl tonic::IntoRequest<super::ShowJobRequest>,
        ) -> std::result::Result<
            tonic::Response<tonic::codec::Streaming<super::Job>>,
            tonic::Status,
        > {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::unknown(
                        format!("Service was not ready: {}", e.into()),
                    )
                })?;
            let codec = tonic_prost::ProstCodec::default();
            let path = http::uri::PathAndQuery::from_static(
                "/blockd.v1.JobService/WatchJob",
            );
            let mut req = request.into_request();
            req.extensions_mut()
                .insert(GrpcMethod::new("blockd.v1.ClusterService", "WatchJob"));
            self.inner.server_streaming(req, path, codec).await
        }
        /// Cancels a running job.
        pub async fn cancel_job(
            &mut self,
            request: impl tonic::IntoRequest<super::CancelJobRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.JobService/CancelJob", request.into_request()).await
        }
        /// Lists all nodes.
        pub async fn list_nodes(
            &mut self,
            request: impl tonic::IntoRequest<super::ListNodesRequest>,
        ) -> std::result::Result<tonic::Response<super::Nodes>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/ListNodes", request.into_request()).await
        }
        /// Returns one node.
        pub async fn show_node(
            &mut self,
            request: impl tonic::IntoRequest<super::ShowNodeRequest>,
        ) -> std::result::Result<tonic::Response<super::Node>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/ShowNode", request.into_request()).await
        }
        /// Adds a node ahead of its first registration.
        pub async fn add_node(
            &mut self,
            request: impl tonic::IntoRequest<super::AddNodeRequest>,
        ) -> std::result::Result<tonic::Response<super::Node>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/AddNode", request.into_request()).await
        }
        /// Starts a job that moves all replicas off a node, or returns a drained node to service.
        pub async fn drain_node(
            &mut self,
            request: impl tonic::IntoRequest<super::DrainNodeRequest>,
        ) -> std::result::Result<tonic::Response<super::DrainResponse>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/DrainNode", request.into_request()).await
        }
        /// Removes a node and its metad, or a witness. Nothing is removed unless both can be.
        pub async fn remove_node(
            &mut self,
            request: impl tonic::IntoRequest<super::RemoveNodeRequest>,
        ) -> std::result::Result<tonic::Response<super::RemovedHost>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/RemoveNode", request.into_request()).await
        }
        /// Renames a node, together with its metad. The node may be running.
        pub async fn rename_node(
            &mut self,
            request: impl tonic::IntoRequest<super::RenameNodeRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/RenameNode", request.into_request()).await
        }
        /// Lets a host with a new state directory register as a node that is down, and shuts out the old host.
        pub async fn readmit_node(
            &mut self,
            request: impl tonic::IntoRequest<super::ReadmitNodeRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/ReadmitNode", request.into_request()).await
        }
        /// Starts or ends the maintenance of a node. Its replicas are not rebuilt meanwhile, however long it is down.
        pub async fn set_maintenance(
            &mut self,
            request: impl tonic::IntoRequest<super::SetMaintenanceRequest>,
        ) -> std::result::Result<tonic::Response<super::Node>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/SetMaintenance", request.into_request()).await
        }
        /// Reports what would become unavailable if a node were stopped. It changes nothing.
        pub async fn check_stop(
            &mut self,
            request: impl tonic::IntoRequest<super::CheckStopRequest>,
        ) -> std::result::Result<tonic::Response<super::StopCheck>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/CheckStop", request.into_request()).await
        }
        /// Records a formatted drive. blockd normally does this itself when it registers.
        pub async fn add_drive(
            &mut self,
            request: impl tonic::IntoRequest<super::AddDriveToNodeRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/AddDrive", request.into_request()).await
        }
        /// Lists all drives.
        pub async fn list_drives(
            &mut self,
            request: impl tonic::IntoRequest<super::ListDrivesRequest>,
        ) -> std::result::Result<tonic::Response<super::Drives>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/ListDrives", request.into_request()).await
        }
        /// Returns one drive.
        pub async fn show_drive(
            &mut self,
            request: impl tonic::IntoRequest<super::ShowDriveRequest>,
        ) -> std::result::Result<tonic::Response<super::Drive>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/ShowDrive", request.into_request()).await
        }
        /// Starts a job that moves all replicas off a drive, or returns a drained drive to service.
        pub async fn drain_drive(
            &mut self,
            request: impl tonic::IntoRequest<super::DrainDriveRequest>,
        ) -> std::result::Result<tonic::Response<super::DrainResponse>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/DrainDrive", request.into_request()).await
        }
        /// Starts a job that verifies all data on a drive, or returns the job that is already doing so. The job is done even
        /// if it finds bad blocks.
        pub async fn scrub_drive(
            &mut self,
            request: impl tonic::IntoRequest<super::ScrubDriveRequest>,
        ) -> std::result::Result<tonic::Response<super::Job>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/ScrubDrive", request.into_request()).await
        }
        /// Resets the error counts of a drive, which ends the warning `DRIVE_ERRORS`.
        pub async fn clear_drive_errors(
            &mut self,
            request: impl tonic::IntoRequest<super::ClearDriveErrorsRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/ClearDriveErrors", request.into_request()).await
        }
        /// Makes a drive use the space that was added to its device, while it keeps serving. The call is idempotent, and
        /// repeating it completes a growth that was interrupted.
        pub async fn grow_drive(
            &mut self,
            request: impl tonic::IntoRequest<super::GrowDriveRequest>,
        ) -> std::result::Result<tonic::Response<super::DriveGrowth>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/GrowDrive", request.into_request()).await
        }
        /// Lists the block devices of a node, and whether each can become a drive.
        pub async fn list_devices(
            &mut self,
            request: impl tonic::IntoRequest<super::ListDevicesRequest>,
        ) -> std::result::Result<tonic::Response<super::HostDevices>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/ListDevices", request.into_request()).await
        }
        /// Formats an unused device of a node, and adds it as a drive. This can take over a minute.
        pub async fn add_device(
            &mut self,
            request: impl tonic::IntoRequest<super::AddDeviceRequest>,
        ) -> std::result::Result<tonic::Response<super::DeviceAdded>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/AddDevice", request.into_request()).await
        }
        /// Adds a device to the node and the pool of a drive, and starts a job that drains and removes that drive.
        pub async fn replace_drive(
            &mut self,
            request: impl tonic::IntoRequest<super::ReplaceDriveRequest>,
        ) -> std::result::Result<tonic::Response<super::Job>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/ReplaceDrive", request.into_request()).await
        }
        /// Describes the effects of a reboot, a shutdown, an upgrade or a fire drill, or fails as its start would.
        /// It changes nothing.
        pub async fn plan_procedure(
            &mut self,
            request: impl tonic::IntoRequest<super::PlanProcedureRequest>,
        ) -> std::result::Result<tonic::Response<super::ProcedurePlan>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/PlanProcedure", request.into_request()).await
        }
        /// Starts a job that reboots a host, shuts down or upgrades all hosts, or runs a fire drill.
        /// Only one such job runs at a time.
        pub async fn start_procedure(
            &mut self,
            request: impl tonic::IntoRequest<super::StartProcedureRequest>,
        ) -> std::result::Result<tonic::Response<super::Job>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/StartProcedure", request.into_request()).await
        }
        /// Starts a job that spreads replicas evenly over the drives. Adding a drive starts one automatically.
        pub async fn balance(
            &mut self,
            request: impl tonic::IntoRequest<super::BalanceRequest>,
        ) -> std::result::Result<tonic::Response<super::Job>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/Balance", request.into_request()).await
        }
        /// Lists the pools with their capacity.
        pub async fn list_pools(
            &mut self,
            request: impl tonic::IntoRequest<super::ListPoolsRequest>,
        ) -> std::result::Result<tonic::Response<super::Pools>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/ListPools", request.into_request()).await
        }
        /// Puts drives into a pool, which it can create. Returns a job if replicas have to move off the drives.
        pub async fn assign_drives(
            &mut self,
            request: impl tonic::IntoRequest<super::AssignDrivesRequest>,
        ) -> std::result::Result<tonic::Response<super::DrainResponse>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/AssignDrives", request.into_request()).await
        }
        /// Deletes a pool that has no drives and that nothing refers to.
        pub async fn delete_pool(
            &mut self,
            request: impl tonic::IntoRequest<super::DeletePoolRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/DeletePool", request.into_request()).await
        }
        /// Overrides the detected media type of a drive.
        pub async fn set_drive_media(
            &mut self,
            request: impl tonic::IntoRequest<super::SetDriveMediaRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/SetDriveMedia", request.into_request()).await
        }
        /// Removes a drive from the cluster.
        pub async fn remove_drive(
            &mut self,
            request: impl tonic::IntoRequest<super::RemoveDriveRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HostService/RemoveDrive", request.into_request()).await
        }
        /// Streams a consistent copy of all metadata.
        pub async fn backup(
            &mut self,
            request: impl tonic::IntoRequest<super::BackupRequest>,
        ) -> std::result::Result<
            tonic::Response<tonic::codec::Streaming<super::BackupPart>>,
            tonic::Status,
        > {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::unknown(
                        format!("Service was not ready: {}", e.into()),
                    )
                })?;
            let codec = tonic_prost::ProstCodec::default();
            let path = http::uri::PathAndQuery::from_static(
                "/blockd.v1.RecoveryService/Backup",
            );
            let mut req = request.into_request();
            req.extensions_mut()
                .insert(GrpcMethod::new("blockd.v1.ClusterService", "Backup"));
            self.inner.server_streaming(req, path, codec).await
        }
        /// After a recovery, turns a volume that was found on the drives into a regular volume.
        pub async fn adopt_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::AdoptVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::VolumeCreated>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.RecoveryService/AdoptVolume", request.into_request()).await
        }
        /// After a recovery, erases a volume that was found on the drives.
        pub async fn discard_found(
            &mut self,
            request: impl tonic::IntoRequest<super::DiscardFoundRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.RecoveryService/DiscardFound", request.into_request()).await
        }
        /// After a recovery, stops waiting for the inventory of a drive that is permanently lost.
        pub async fn lose_drive(
            &mut self,
            request: impl tonic::IntoRequest<super::LoseDriveRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.RecoveryService/LoseDrive", request.into_request()).await
        }
        /// Erases the old replicas that a drive keeps because they may have the only intact version of a block.
        pub async fn give_up_kept(
            &mut self,
            request: impl tonic::IntoRequest<super::GiveUpKeptRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.RecoveryService/GiveUpKept", request.into_request()).await
        }
        /// Lists the replicas that belong to no chunk, by drive, and the volumes that a recovery found.
        pub async fn list_orphans(
            &mut self,
            request: impl tonic::IntoRequest<super::ListOrphansRequest>,
        ) -> std::result::Result<tonic::Response<super::OrphanList>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.RecoveryService/ListOrphans", request.into_request()).await
        }
        /// Lets a volume resume service although writes that were not flushed before a power failure may be lost.
        pub async fn accept_loss(
            &mut self,
            request: impl tonic::IntoRequest<super::AcceptLossRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.RecoveryService/AcceptLoss", request.into_request()).await
        }
        /// Like `AcceptLoss`, for every volume that waits for an absent replica after a power failure.
        pub async fn accept_all_losses(
            &mut self,
            request: impl tonic::IntoRequest<super::AcceptAllLossesRequest>,
        ) -> std::result::Result<tonic::Response<super::LossesAccepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.RecoveryService/AcceptAllLosses", request.into_request()).await
        }
        /// Describes what `AcceptStale` would give up. It fails for the same reasons, and changes nothing.
        pub async fn plan_accept_stale(
            &mut self,
            request: impl tonic::IntoRequest<super::PlanAcceptStaleRequest>,
        ) -> std::result::Result<tonic::Response<super::StalePlan>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.RecoveryService/PlanAcceptStale", request.into_request()).await
        }
        /// Makes the most recent stale replica in-sync for each chunk whose in-sync replicas are all lost.
        pub async fn accept_stale(
            &mut self,
            request: impl tonic::IntoRequest<super::AcceptStaleRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.RecoveryService/AcceptStale", request.into_request()).await
        }
        /// Finds out what can be saved of all volumes that cannot be used after a power failure on drives that ignore flushes.
        /// It reads all their data, and changes nothing. Repeat the call until `ready` is true.
        pub async fn plan_rescue(
            &mut self,
            request: impl tonic::IntoRequest<super::PlanRescueRequest>,
        ) -> std::result::Result<tonic::Response<super::RescuePlan>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.RecoveryService/PlanRescue", request.into_request()).await
        }
        /// Starts the job that carries out a plan from `PlanRescue`.
        pub async fn rescue(
            &mut self,
            request: impl tonic::IntoRequest<super::RescueRequest>,
        ) -> std::result::Result<tonic::Response<super::Job>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.RecoveryService/Rescue", request.into_request()).await
        }
        /// Makes the volume's session read and compare all replicas, and opens a session if there is none. Repeat
        /// the call with the same request id until `finished` is true.
        pub async fn verify_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::VerifyVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::Verification>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.RecoveryService/VerifyVolume", request.into_request()).await
        }
        /// Creates a join token, which enrolls one daemon.
        pub async fn token(
            &mut self,
            request: impl tonic::IntoRequest<super::TokenRequest>,
        ) -> std::result::Result<tonic::Response<super::TokenResponse>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/Token", request.into_request()).await
        }
        /// Cancels all unused join tokens.
        pub async fn cancel_tokens(
            &mut self,
            request: impl tonic::IntoRequest<super::CancelTokensRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/CancelTokens", request.into_request()).await
        }
        /// Issues a client certificate.
        pub async fn create_user(
            &mut self,
            request: impl tonic::IntoRequest<super::CreateUserRequest>,
        ) -> std::result::Result<tonic::Response<super::Certificates>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/CreateUser", request.into_request()).await
        }
        /// Lists the users.
        pub async fn list_users(
            &mut self,
            request: impl tonic::IntoRequest<super::ListUsersRequest>,
        ) -> std::result::Result<tonic::Response<super::Users>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/ListUsers", request.into_request()).await
        }
        /// Deletes a user, which ends its certificate, password, tokens and sessions.
        pub async fn delete_user(
            &mut self,
            request: impl tonic::IntoRequest<super::DeleteUserRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/DeleteUser", request.into_request()).await
        }
        /// Returns a link with which a new or existing user chooses a password.
        pub async fn invite_user(
            &mut self,
            request: impl tonic::IntoRequest<super::InviteUserRequest>,
        ) -> std::result::Result<tonic::Response<super::Invitation>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/InviteUser", request.into_request()).await
        }
        /// Changes a user's role, and revokes those of its tokens that exceed the new role.
        pub async fn set_user(
            &mut self,
            request: impl tonic::IntoRequest<super::SetUserRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/SetUser", request.into_request()).await
        }
        /// Describes the caller, which must have logged in with a password.
        pub async fn show_account(
            &mut self,
            request: impl tonic::IntoRequest<super::LoginQuery>,
        ) -> std::result::Result<tonic::Response<super::User>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/ShowAccount", request.into_request()).await
        }
        /// Changes the caller's password, and ends all its sessions.
        pub async fn set_password(
            &mut self,
            request: impl tonic::IntoRequest<super::SetPasswordRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/SetPassword", request.into_request()).await
        }
        /// Generates a secret for an authenticator app. It has no effect until `SetTotp`.
        pub async fn offer_totp(
            &mut self,
            request: impl tonic::IntoRequest<super::LoginQuery>,
        ) -> std::result::Result<tonic::Response<super::TotpOffer>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/OfferTotp", request.into_request()).await
        }
        /// Sets or removes the caller's second factor, and ends all sessions of that user.
        pub async fn set_totp(
            &mut self,
            request: impl tonic::IntoRequest<super::SetTotpRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/SetTotp", request.into_request()).await
        }
        /// Describes the OpenID Connect provider and the dashboard's certificate.
        pub async fn show_login_settings(
            &mut self,
            request: impl tonic::IntoRequest<super::LoginQuery>,
        ) -> std::result::Result<tonic::Response<super::LoginSettings>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/ShowLoginSettings", request.into_request()).await
        }
        /// Sets or removes the OpenID Connect provider. A change ends the sessions of its users.
        pub async fn set_oidc(
            &mut self,
            request: impl tonic::IntoRequest<super::SetOidcRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/SetOidc", request.into_request()).await
        }
        /// Installs or removes a certificate for the dashboards of all hosts.
        pub async fn set_https_certificate(
            &mut self,
            request: impl tonic::IntoRequest<super::SetHttpsCertificateRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/SetHttpsCertificate", request.into_request()).await
        }
        /// Verifies a password or uses an invitation, for a dashboard.
        pub async fn log_in(
            &mut self,
            request: impl tonic::IntoRequest<super::LogInRequest>,
        ) -> std::result::Result<tonic::Response<super::LoginStamp>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/LogIn", request.into_request()).await
        }
        /// Gives a role to a person whom the provider has identified to a dashboard.
        pub async fn log_in_with_oidc(
            &mut self,
            request: impl tonic::IntoRequest<super::LogInWithOidcRequest>,
        ) -> std::result::Result<tonic::Response<super::LoginStamp>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/LogInWithOidc", request.into_request()).await
        }
        /// Returns the settings that a dashboard needs before a login.
        pub async fn read_site(
            &mut self,
            request: impl tonic::IntoRequest<super::LoginQuery>,
        ) -> std::result::Result<tonic::Response<super::EncodedSite>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/ReadSite", request.into_request()).await
        }
        /// Takes one step of replacing the certificate authority. Repeat the call until no daemon is behind.
        pub async fn rotate_ca(
            &mut self,
            request: impl tonic::IntoRequest<super::RotateCaRequest>,
        ) -> std::result::Result<
            tonic::Response<super::RotateCaResponse>,
            tonic::Status,
        > {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/RotateCa", request.into_request()).await
        }
        /// Creates a token for the dashboard, the HTTP API and the metrics pages.
        pub async fn create_api_token(
            &mut self,
            request: impl tonic::IntoRequest<super::CreateApiTokenRequest>,
        ) -> std::result::Result<tonic::Response<super::ApiToken>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/CreateApiToken", request.into_request()).await
        }
        /// Lists the API tokens.
        pub async fn list_api_tokens(
            &mut self,
            request: impl tonic::IntoRequest<super::ListApiTokensRequest>,
        ) -> std::result::Result<tonic::Response<super::ApiTokens>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/ListApiTokens", request.into_request()).await
        }
        /// Revokes an API token, which also ends the dashboard sessions that were opened with it.
        pub async fn revoke_api_token(
            &mut self,
            request: impl tonic::IntoRequest<super::RevokeApiTokenRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/RevokeApiToken", request.into_request()).await
        }
        /// Looks up an API token by the digest of its secret.
        pub async fn check_api_token(
            &mut self,
            request: impl tonic::IntoRequest<super::CheckApiTokenRequest>,
        ) -> std::result::Result<
            tonic::Response<super::CheckApiTokenResponse>,
            tonic::Status,
        > {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/CheckApiToken", request.into_request()).await
        }
        /// Locks a host out, even a running one: revokes its node's certificate, removes its metad, and cancels all unused join
        /// tokens. Nothing changes if the quorum needs that metad.
        pub async fn revoke_node(
            &mut self,
            request: impl tonic::IntoRequest<super::RevokeNodeRequest>,
        ) -> std::result::Result<tonic::Response<super::RemovedHost>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/RevokeNode", request.into_request()).await
        }
        /// Allows a user to open a volume and its snapshots with NBD over TCP. It replaces an earlier grant.
        pub async fn grant_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::GrantVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/GrantVolume", request.into_request()).await
        }
        /// Removes a user's grant for a volume, if there is one, which ends the user's connections to it.
        pub async fn revoke_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::RevokeVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AccessService/RevokeVolume", request.into_request()).await
        }
        /// Returns the properties of a volume, each with the source of its value.
        pub async fn get_properties(
            &mut self,
            request: impl tonic::IntoRequest<super::GetPropertiesRequest>,
        ) -> std::result::Result<
            tonic::Response<super::VolumeProperties>,
            tonic::Status,
        > {
            crate::unary::call(&mut self.inner, "/blockd.v1.ProjectService/GetProperties", request.into_request()).await
        }
        /// Creates or changes a project.
        pub async fn set_project(
            &mut self,
            request: impl tonic::IntoRequest<super::SetDefinitionRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ProjectService/SetProject", request.into_request()).await
        }
        /// Deletes a project that has no volumes, not even in the trash.
        pub async fn delete_project(
            &mut self,
            request: impl tonic::IntoRequest<super::DeleteDefinitionRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ProjectService/DeleteProject", request.into_request()).await
        }
        /// Returns one project with its properties and its usage.
        pub async fn show_project(
            &mut self,
            request: impl tonic::IntoRequest<super::ShowProjectRequest>,
        ) -> std::result::Result<tonic::Response<super::Definition>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ProjectService/ShowProject", request.into_request()).await
        }
        /// Lists the projects.
        pub async fn list_projects(
            &mut self,
            request: impl tonic::IntoRequest<super::ListDefinitionsRequest>,
        ) -> std::result::Result<tonic::Response<super::Projects>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ProjectService/ListProjects", request.into_request()).await
        }
        /// Creates or changes a class.
        pub async fn set_class(
            &mut self,
            request: impl tonic::IntoRequest<super::SetDefinitionRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ProjectService/SetClass", request.into_request()).await
        }
        /// Deletes a class that is not in use, or resets a preset.
        pub async fn delete_class(
            &mut self,
            request: impl tonic::IntoRequest<super::DeleteDefinitionRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ProjectService/DeleteClass", request.into_request()).await
        }
        /// Lists the classes, including the presets.
        pub async fn list_classes(
            &mut self,
            request: impl tonic::IntoRequest<super::ListDefinitionsRequest>,
        ) -> std::result::Result<tonic::Response<super::Classes>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ProjectService/ListClasses", request.into_request()).await
        }
        /// Lets a host of a container orchestrator use a volume. While the volume is published for writing, only that
        /// host can attach it. The call fails if another guest has it attached.
        pub async fn publish_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::PublishVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.PublicationService/PublishVolume", request.into_request()).await
        }
        /// Takes a volume from a host, if it has it. A host that writes loses its session, and is fenced for good.
        pub async fn unpublish_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::UnpublishVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.PublicationService/UnpublishVolume", request.into_request()).await
        }
        /// Tells the leader that a host is running. A mapping service that has devices calls it every 5 seconds.
        pub async fn report_host(
            &mut self,
            request: impl tonic::IntoRequest<super::ReportHostRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.PublicationService/ReportHost", request.into_request()).await
        }
        /// Takes a volume from a host that is dead. Unlike `UnpublishVolume`, it fails with error E2509 if the host has
        /// reported within 30 seconds, or still has the session of a volume.
        pub async fn fence_host(
            &mut self,
            request: impl tonic::IntoRequest<super::FenceHostRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.PublicationService/FenceHost", request.into_request()).await
        }
        /// Sets the ticket with which the host that writes opens a published volume.
        pub async fn claim_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::ClaimVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.PublicationService/ClaimVolume", request.into_request()).await
        }
        /// Deletes a volume, and leaves its snapshots and clones usable. A volume with snapshots, other than those of
        /// plans, is renamed to `NAME.deleted-ID`. Once it has none, it goes to the trash, which keeps it for its clones.
        pub async fn retire_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::RetireVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.PublicationService/RetireVolume", request.into_request()).await
        }
        /// Deletes a snapshot even if it has clones. Its data is freed when the last of them is deleted or flattened.
        pub async fn release_snapshot(
            &mut self,
            request: impl tonic::IntoRequest<super::ReleaseSnapshotRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.PublicationService/ReleaseSnapshot", request.into_request()).await
        }
        /// Lists the nodes with their free capacity and their addresses for NBD.
        pub async fn describe_storage(
            &mut self,
            request: impl tonic::IntoRequest<super::DescribeStorageRequest>,
        ) -> std::result::Result<tonic::Response<super::Storage>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.PublicationService/DescribeStorage", request.into_request()).await
        }
        /// Lists the shares, and the hosts that can serve them.
        pub async fn list_shares(
            &mut self,
            request: impl tonic::IntoRequest<super::ListSharesRequest>,
        ) -> std::result::Result<tonic::Response<super::Shares>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ShareService/ListShares", request.into_request()).await
        }
        /// Describes a share.
        pub async fn show_share(
            &mut self,
            request: impl tonic::IntoRequest<super::ShowShareRequest>,
        ) -> std::result::Result<tonic::Response<super::Share>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ShareService/ShowShare", request.into_request()).await
        }
        /// Makes a share of a volume that no client has opened yet. It needs at least 16 MiB. An empty volume is formatted, and a clone of a share keeps
        /// its files. From then on, only the share's server can write to the volume.
        pub async fn create_share(
            &mut self,
            request: impl tonic::IntoRequest<super::CreateShareRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ShareService/CreateShare", request.into_request()).await
        }
        /// Changes who may connect to a share, or stops or starts it.
        pub async fn set_share(
            &mut self,
            request: impl tonic::IntoRequest<super::SetShareRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ShareService/SetShare", request.into_request()).await
        }
        /// Lets a host of a container orchestrator connect to a share, with the credential of the caller.
        pub async fn attach_share(
            &mut self,
            request: impl tonic::IntoRequest<super::AttachShareRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ShareService/AttachShare", request.into_request()).await
        }
        /// Undoes `AttachShare`, and closes the host's connections.
        pub async fn detach_share(
            &mut self,
            request: impl tonic::IntoRequest<super::DetachShareRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ShareService/DetachShare", request.into_request()).await
        }
        /// Returns where shares are served. A host that has mounted any calls it every second.
        pub async fn locate_shares(
            &mut self,
            request: impl tonic::IntoRequest<super::LocateSharesRequest>,
        ) -> std::result::Result<tonic::Response<super::ShareLocations>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ShareService/LocateShares", request.into_request()).await
        }
        /// Reports the state of a host's share daemon, and returns the shares that it must serve. It is called every second.
        pub async fn report_shares(
            &mut self,
            request: impl tonic::IntoRequest<super::ReportSharesRequest>,
        ) -> std::result::Result<tonic::Response<super::ShareOrders>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ShareService/ReportShares", request.into_request()).await
        }
        /// Limits the number of snapshots of a volume.
        pub async fn set_quota(
            &mut self,
            request: impl tonic::IntoRequest<super::SetQuotaRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.SnapshotService/SetQuota", request.into_request()).await
        }
        /// Creates snapshots and returns when all are sealed, which takes at most a few seconds. Several names form
        /// a group: either all are sealed at the same instant, or none is created.
        pub async fn create_snapshots(
            &mut self,
            request: impl tonic::IntoRequest<super::CreateSnapshotsRequest>,
        ) -> std::result::Result<tonic::Response<super::Snapshots>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.SnapshotService/CreateSnapshots", request.into_request()).await
        }
        /// Creates snapshots of the volumes of several guests. The disks of one guest are sealed
        /// at the same instant. A guest that fails does not stop the others, so check `failed` in the response, even in a dry run.
        pub async fn snapshot_volumes(
            &mut self,
            request: impl tonic::IntoRequest<super::SnapshotVolumesRequest>,
        ) -> std::result::Result<tonic::Response<super::SnapshotReport>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.SnapshotService/SnapshotVolumes", request.into_request()).await
        }
        /// Lists snapshots.
        pub async fn list_snapshots(
            &mut self,
            request: impl tonic::IntoRequest<super::ListSnapshotsRequest>,
        ) -> std::result::Result<tonic::Response<super::Snapshots>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.SnapshotService/ListSnapshots", request.into_request()).await
        }
        /// Returns one snapshot.
        pub async fn show_snapshot(
            &mut self,
            request: impl tonic::IntoRequest<super::ShowSnapshotRequest>,
        ) -> std::result::Result<tonic::Response<super::Snapshot>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.SnapshotService/ShowSnapshot", request.into_request()).await
        }
        /// Renames a snapshot.
        pub async fn rename_snapshot(
            &mut self,
            request: impl tonic::IntoRequest<super::RenameSnapshotRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.SnapshotService/RenameSnapshot", request.into_request()).await
        }
        /// Deletes a snapshot.
        pub async fn delete_snapshot(
            &mut self,
            request: impl tonic::IntoRequest<super::DeleteSnapshotRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.SnapshotService/DeleteSnapshot", request.into_request()).await
        }
        /// Sets or clears the time until which a snapshot cannot be deleted.
        pub async fn protect_snapshot(
            &mut self,
            request: impl tonic::IntoRequest<super::ProtectSnapshotRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.SnapshotService/ProtectSnapshot", request.into_request()).await
        }
        /// Sets and removes labels of a snapshot.
        pub async fn label_snapshot(
            &mut self,
            request: impl tonic::IntoRequest<super::LabelSnapshotRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.SnapshotService/LabelSnapshot", request.into_request()).await
        }
        /// Waits until the host of a block device must freeze or thaw its file systems for a snapshot.
        pub async fn await_freeze(
            &mut self,
            request: impl tonic::IntoRequest<super::AwaitFreezeRequest>,
        ) -> std::result::Result<tonic::Response<super::FreezeOrder>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.SnapshotService/AwaitFreeze", request.into_request()).await
        }
        /// Returns the space that guests can use in volumes of a project and a class.
        pub async fn show_capacity(
            &mut self,
            request: impl tonic::IntoRequest<super::ShowCapacityRequest>,
        ) -> std::result::Result<tonic::Response<super::Capacity>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.VolumeService/ShowCapacity", request.into_request()).await
        }
        /// Reserves space for the data that a restore or an import is about to write, or fails with E2747. The caller repeats
        /// the call about twice a second with the bytes that remain, and stops writing when it is refused. A reservation that
        /// is not renewed ends after 30 seconds.
        pub async fn reserve_space(
            &mut self,
            request: impl tonic::IntoRequest<super::ReserveSpaceRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.VolumeService/ReserveSpace", request.into_request()).await
        }
        /// Changes the placement of a volume. Returns a job if replicas have to move.
        pub async fn move_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::MoveVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::DrainResponse>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.VolumeService/MoveVolume", request.into_request()).await
        }
        /// Creates a volume.
        pub async fn create_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::CreateVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::VolumeCreated>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.VolumeService/CreateVolume", request.into_request()).await
        }
        /// Lists all volumes.
        pub async fn list_volumes(
            &mut self,
            request: impl tonic::IntoRequest<super::ListVolumesRequest>,
        ) -> std::result::Result<tonic::Response<super::Volumes>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.VolumeService/ListVolumes", request.into_request()).await
        }
        /// Returns one volume and a range of its chunks.
        pub async fn show_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::ShowVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::VolumeDetail>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.VolumeService/ShowVolume", request.into_request()).await
        }
        /// Waits up to one second for a volume to reach a state. To wait longer, call it repeatedly.
        pub async fn wait_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::WaitVolumeRequest>,
        ) -> std::result::Result<
            tonic::Response<super::ConditionResponse>,
            tonic::Status,
        > {
            crate::unary::call(&mut self.inner, "/blockd.v1.VolumeService/WaitVolume", request.into_request()).await
        }
        /// Changes the size of a volume. Growing returns at once, and the volume's session completes it. Shrinking
        /// starts a job, which ends when the size is set or when data is found beyond the new end.
        pub async fn resize_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::ResizeVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::VolumeResized>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.VolumeService/ResizeVolume", request.into_request()).await
        }
        /// Renames a volume. Fails while a guest is attached.
        pub async fn rename_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::RenameVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.VolumeService/RenameVolume", request.into_request()).await
        }
        /// Changes settings of a volume, which may be attached. Replicas are added or removed in the background.
        pub async fn set_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::SetVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.VolumeService/SetVolume", request.into_request()).await
        }
        /// Disconnects the volume's NBD clients so that they reconnect and learn its new size. If `reached` is
        /// false, the session does not know the new size yet and the caller should retry.
        pub async fn reconnect_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::ReconnectVolumeRequest>,
        ) -> std::result::Result<
            tonic::Response<super::ConditionResponse>,
            tonic::Status,
        > {
            crate::unary::call(&mut self.inner, "/blockd.v1.VolumeService/ReconnectVolume", request.into_request()).await
        }
        /// Allows a node to open a volume that is attached elsewhere, for live migration. If `reached` is false, the
        /// volume is not attached elsewhere.
        pub async fn migrate_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::MigrateVolumeRequest>,
        ) -> std::result::Result<
            tonic::Response<super::ConditionResponse>,
            tonic::Status,
        > {
            crate::unary::call(&mut self.inner, "/blockd.v1.VolumeService/MigrateVolume", request.into_request()).await
        }
        /// Moves a volume to the trash for the time given by the `trash` setting, or erases it immediately.
        pub async fn delete_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::DeleteVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::VolumeDeleted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.VolumeService/DeleteVolume", request.into_request()).await
        }
        /// Lists the volumes in the trash.
        pub async fn list_trash(
            &mut self,
            request: impl tonic::IntoRequest<super::ListTrashRequest>,
        ) -> std::result::Result<tonic::Response<super::Trash>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.VolumeService/ListTrash", request.into_request()).await
        }
        /// Restores a volume from the trash.
        pub async fn restore_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::RestoreVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::VolumeCreated>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.VolumeService/RestoreVolume", request.into_request()).await
        }
        /// Erases a volume in the trash before its retention ends.
        pub async fn purge_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::PurgeVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.VolumeService/PurgeVolume", request.into_request()).await
        }
        /// Creates a copy-on-write clone of a snapshot. When the source is a volume, its current state is sealed
        /// first, which takes at most a few seconds.
        pub async fn clone_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::CloneVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::VolumeCreated>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.VolumeService/CloneVolume", request.into_request()).await
        }
        /// Rolls a volume back to one of its snapshots. Fails while a guest is attached.
        pub async fn rollback_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::RollbackVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::RolledBack>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.VolumeService/RollbackVolume", request.into_request()).await
        }
        /// Measures the space that a volume and its snapshots occupy. The nodes count in the background, so repeat
        /// the call with the same request id until `finished` is true.
        pub async fn measure_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::MeasureVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::VolumeSpace>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.VolumeService/MeasureVolume", request.into_request()).await
        }
        /// Starts a job that copies a clone's inherited data until the clone no longer needs its parent. If such a
        /// job is already running, returns that job.
        pub async fn flatten_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::FlattenVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::Job>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.VolumeService/FlattenVolume", request.into_request()).await
        }
        /// Adds a target for alerts, or replaces all its settings.
        pub async fn set_alert_target(
            &mut self,
            request: impl tonic::IntoRequest<super::SetAlertTargetRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AlertService/SetAlertTarget", request.into_request()).await
        }
        /// Lists the targets of alerts.
        pub async fn list_alert_targets(
            &mut self,
            request: impl tonic::IntoRequest<super::ListRequest>,
        ) -> std::result::Result<tonic::Response<super::AlertTargets>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AlertService/ListAlertTargets", request.into_request()).await
        }
        /// Sends a test message to a target. The call fails unless the server accepts it within 45 seconds.
        pub async fn test_alert_target(
            &mut self,
            request: impl tonic::IntoRequest<super::TestAlertTargetRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AlertService/TestAlertTarget", request.into_request()).await
        }
        /// Removes a target of alerts.
        pub async fn remove_alert_target(
            &mut self,
            request: impl tonic::IntoRequest<super::NameRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AlertService/RemoveAlertTarget", request.into_request()).await
        }
        /// Returns records of the audit log.
        pub async fn list_audit(
            &mut self,
            request: impl tonic::IntoRequest<super::ListAuditRequest>,
        ) -> std::result::Result<tonic::Response<super::AuditLog>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AuditService/ListAudit", request.into_request()).await
        }
        /// Appends a record that belongs to no change, such as a denial. Only metads may call it.
        pub async fn record_audit(
            &mut self,
            request: impl tonic::IntoRequest<super::RecordAuditRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.AuditService/RecordAudit", request.into_request()).await
        }
        /// Lists the standbys with their lag.
        pub async fn list_standbys(
            &mut self,
            request: impl tonic::IntoRequest<super::ListRequest>,
        ) -> std::result::Result<tonic::Response<super::Standbys>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/ListStandbys", request.into_request()).await
        }
        /// Keeps volumes current from the backups that another cluster makes.
        pub async fn add_standbys(
            &mut self,
            request: impl tonic::IntoRequest<super::AddStandbysRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/AddStandbys", request.into_request()).await
        }
        /// Updates standbys now, together with the other members of their groups.
        pub async fn sync_standbys(
            &mut self,
            request: impl tonic::IntoRequest<super::StandbysRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/SyncStandbys", request.into_request()).await
        }
        /// Takes standbys over from the other cluster, makes them writable, and creates their guests in Proxmox VE. If a guest
        /// cannot be created, the job fails, but the disks stay promoted. The job's result is a `StandbysResult` even then.
        pub async fn promote_standbys(
            &mut self,
            request: impl tonic::IntoRequest<super::PromoteStandbysRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/PromoteStandbys", request.into_request()).await
        }
        /// Stops updating standbys, and removes equal patterns. The volumes remain and become writable.
        pub async fn remove_standbys(
            &mut self,
            request: impl tonic::IntoRequest<super::StandbysRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/RemoveStandbys", request.into_request()).await
        }
        /// Lists the tiers with their usage and cost.
        pub async fn list_tiers(
            &mut self,
            request: impl tonic::IntoRequest<super::ListRequest>,
        ) -> std::result::Result<tonic::Response<super::Tiers>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/ListTiers", request.into_request()).await
        }
        /// Lists the tier of each volume.
        pub async fn list_volume_tiers(
            &mut self,
            request: impl tonic::IntoRequest<super::ListByVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::VolumeTiers>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/ListVolumeTiers", request.into_request()).await
        }
        /// Sets up or changes a tier. No volume moves.
        pub async fn set_tier(
            &mut self,
            request: impl tonic::IntoRequest<super::SetTierRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/SetTier", request.into_request()).await
        }
        /// Removes the settings of a tier. Its volumes stay where they are.
        pub async fn unset_tier(
            &mut self,
            request: impl tonic::IntoRequest<super::UnsetTierRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/UnsetTier", request.into_request()).await
        }
        /// Moves a volume to another tier. A cold volume is recalled.
        pub async fn move_to_tier(
            &mut self,
            request: impl tonic::IntoRequest<super::MoveToTierRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/MoveToTier", request.into_request()).await
        }
        /// Brings a cold volume back into the pool that it has left. A provisioner can give up no data, and its request
        /// joins a recall that is under way.
        pub async fn recall_volume(
            &mut self,
            request: impl tonic::IntoRequest<super::RecallVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/RecallVolume", request.into_request()).await
        }
        /// Lists the lifecycle rules.
        pub async fn list_lifecycle_rules(
            &mut self,
            request: impl tonic::IntoRequest<super::ListRequest>,
        ) -> std::result::Result<tonic::Response<super::LifecycleRules>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/ListLifecycleRules", request.into_request()).await
        }
        /// Creates or replaces a lifecycle rule. The rules are next applied an hour later.
        pub async fn set_lifecycle_rule(
            &mut self,
            request: impl tonic::IntoRequest<super::SetLifecycleRuleRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/SetLifecycleRule", request.into_request()).await
        }
        /// Enables or disables a lifecycle rule.
        pub async fn enable_lifecycle_rule(
            &mut self,
            request: impl tonic::IntoRequest<super::EnableLifecycleRuleRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/EnableLifecycleRule", request.into_request()).await
        }
        /// Deletes a lifecycle rule. The volumes stay where they are.
        pub async fn delete_lifecycle_rule(
            &mut self,
            request: impl tonic::IntoRequest<super::NameRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/DeleteLifecycleRule", request.into_request()).await
        }
        /// Returns what the lifecycle rules ask for. Nothing is changed.
        pub async fn plan_lifecycle(
            &mut self,
            request: impl tonic::IntoRequest<super::PlanLifecycleRequest>,
        ) -> std::result::Result<tonic::Response<super::LifecyclePlan>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/PlanLifecycle", request.into_request()).await
        }
        /// Applies the lifecycle rules now.
        pub async fn run_lifecycle(
            &mut self,
            request: impl tonic::IntoRequest<super::ActionRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/RunLifecycle", request.into_request()).await
        }
        /// Returns the settings of the read caches.
        pub async fn show_cache(
            &mut self,
            request: impl tonic::IntoRequest<super::ListRequest>,
        ) -> std::result::Result<tonic::Response<super::CacheConfig>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/ShowCache", request.into_request()).await
        }
        /// Changes settings of the read caches.
        pub async fn set_cache(
            &mut self,
            request: impl tonic::IntoRequest<super::SetCacheRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/SetCache", request.into_request()).await
        }
        /// Empties all read caches within a few seconds.
        pub async fn clear_cache(
            &mut self,
            request: impl tonic::IntoRequest<super::ActionRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/ClearCache", request.into_request()).await
        }
        /// Deletes a snapshot, or moves a volume to the trash, provided that a lifecycle rule asks for it now.
        pub async fn delete_by_rule(
            &mut self,
            request: impl tonic::IntoRequest<super::DeleteByRuleRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.TierService/DeleteByRule", request.into_request()).await
        }
        /// Returns the identity and Raft state of the metad that is called. Any metad responds, from its local
        /// state.
        pub async fn metad(
            &mut self,
            request: impl tonic::IntoRequest<super::MetadRequest>,
        ) -> std::result::Result<tonic::Response<super::MetadInfo>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ClusterService/Metad", request.into_request()).await
        }
        /// Lists the enrolled metads.
        pub async fn list_metads(
            &mut self,
            request: impl tonic::IntoRequest<super::ListMetadsRequest>,
        ) -> std::result::Result<tonic::Response<super::Metads>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ClusterService/ListMetads", request.into_request()).await
        }
        /// Makes a standby a voter, or changes the address of a voter.
        pub async fn add_metad(
            &mut self,
            request: impl tonic::IntoRequest<super::AddMetadRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ClusterService/AddMetad", request.into_request()).await
        }
        /// Changes the addresses of members. It works without a leader: any metad passes the addresses on to the
        /// others, so that they can elect one, and then redirects the caller like any other call.
        pub async fn set_metad_addresses(
            &mut self,
            request: impl tonic::IntoRequest<super::SetMetadAddressesRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ClusterService/SetMetadAddresses", request.into_request()).await
        }
        /// Removes a metad from the Raft group and revokes its certificate.
        pub async fn remove_metad(
            &mut self,
            request: impl tonic::IntoRequest<super::RemoveMetadRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ClusterService/RemoveMetad", request.into_request()).await
        }
        /// Returns all cluster settings.
        pub async fn get_config(
            &mut self,
            request: impl tonic::IntoRequest<super::GetConfigRequest>,
        ) -> std::result::Result<tonic::Response<super::Settings>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ClusterService/GetConfig", request.into_request()).await
        }
        /// Changes one cluster setting and returns all settings.
        pub async fn set_config(
            &mut self,
            request: impl tonic::IntoRequest<super::SetConfigRequest>,
        ) -> std::result::Result<tonic::Response<super::Settings>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ClusterService/SetConfig", request.into_request()).await
        }
        /// Returns entries of the cluster's event log.
        pub async fn list_events(
            &mut self,
            request: impl tonic::IntoRequest<super::ListEventsRequest>,
        ) -> std::result::Result<tonic::Response<super::Events>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ClusterService/ListEvents", request.into_request()).await
        }
        /// Streams the response of `ListEvents`, and then all later events.
        pub async fn watch_events(
            &mut self,
            request: impl tonic::IntoRequest<super::ListEventsRequest>,
        ) -> std::result::Result<
            tonic::Response<tonic::codec::Streaming<super::Events>>,
            tonic::Status,
        > {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::unknown(
                        format!("Service was not ready: {}", e.into()),
                    )
                })?;
            let codec = tonic_prost::ProstCodec::default();
            let path = http::uri::PathAndQuery::from_static(
                "/blockd.v1.ClusterService/WatchEvents",
            );
            let mut req = request.into_request();
            req.extensions_mut()
                .insert(GrpcMethod::new("blockd.v1.ClusterService", "WatchEvents"));
            self.inner.server_streaming(req, path, codec).await
        }
        /// Creates and changes objects as a configuration file describes them. Each change is a call of its own, which is
        /// authorized and audited for the caller. The leader applies one file at a time, and finishes it even if the client
        /// disconnects. It is safe to repeat the request.
        pub async fn apply_config(
            &mut self,
            request: impl tonic::IntoRequest<super::ApplyConfigRequest>,
        ) -> std::result::Result<tonic::Response<super::ConfigChanges>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ClusterService/ApplyConfig", request.into_request()).await
        }
        /// Describes the objects that the caller may see as a configuration file.
        pub async fn export_config(
            &mut self,
            request: impl tonic::IntoRequest<super::ExportConfigRequest>,
        ) -> std::result::Result<tonic::Response<super::ExportedConfig>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ClusterService/ExportConfig", request.into_request()).await
        }
        /// Returns the cluster's feature level and the release of every daemon.
        pub async fn list_versions(
            &mut self,
            request: impl tonic::IntoRequest<super::ListVersionsRequest>,
        ) -> std::result::Result<tonic::Response<super::Versions>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.ClusterService/ListVersions", request.into_request()).await
        }
        /// Lists the guests, including those that exist only in the trash or in backups.
        pub async fn list_guests(
            &mut self,
            request: impl tonic::IntoRequest<super::ListRequest>,
        ) -> std::result::Result<tonic::Response<super::Guests>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.GuestService/ListGuests", request.into_request()).await
        }
        /// Lists every point to which a guest can return.
        pub async fn show_timeline(
            &mut self,
            request: impl tonic::IntoRequest<super::ShowTimelineRequest>,
        ) -> std::result::Result<tonic::Response<super::GuestTimeline>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.GuestService/ShowTimeline", request.into_request()).await
        }
        /// Starts to restore a point, in place or as a new guest. Only an administrator of the cluster may restore a
        /// configuration. The job's result is a `GuestRestored`.
        pub async fn restore_guest(
            &mut self,
            request: impl tonic::IntoRequest<super::RestoreGuestRequest>,
        ) -> std::result::Result<tonic::Response<super::Job>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.GuestService/RestoreGuest", request.into_request()).await
        }
        /// Returns the settings that need a decision, after a restore has failed with E2861.
        pub async fn list_host_settings(
            &mut self,
            request: impl tonic::IntoRequest<super::ListHostSettingsRequest>,
        ) -> std::result::Result<tonic::Response<super::HostSettings>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.GuestService/ListHostSettings", request.into_request()).await
        }
        /// Returns the state that every daemon follows, optionally once it has changed. It has no secrets and no catalogs.
        pub async fn read_backup_state(
            &mut self,
            request: impl tonic::IntoRequest<super::ReadBackupStateRequest>,
        ) -> std::result::Result<tonic::Response<super::BackupState>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupDaemonService/ReadBackupState", request.into_request()).await
        }
        /// Returns rows of one table.
        pub async fn list_backup_rows(
            &mut self,
            request: impl tonic::IntoRequest<super::ListBackupRowsRequest>,
        ) -> std::result::Result<tonic::Response<super::BackupRows>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupDaemonService/ListBackupRows", request.into_request()).await
        }
        /// Changes rows, holds and a task atomically.
        pub async fn commit_backup_rows(
            &mut self,
            request: impl tonic::IntoRequest<super::CommitBackupRowsRequest>,
        ) -> std::result::Result<tonic::Response<super::Committed>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupDaemonService/CommitBackupRows", request.into_request()).await
        }
        /// Stores the present configuration of a guest of Proxmox VE, unless it is unchanged.
        pub async fn report_guest(
            &mut self,
            request: impl tonic::IntoRequest<super::ReportGuestRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupDaemonService/ReportGuest", request.into_request()).await
        }
        /// Returns a stored configuration.
        pub async fn read_guest_record(
            &mut self,
            request: impl tonic::IntoRequest<super::ReadGuestRecordRequest>,
        ) -> std::result::Result<tonic::Response<super::RecordedGuest>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupDaemonService/ReadGuestRecord", request.into_request()).await
        }
        /// Queues work that a backup daemon has found, together with changes of rows.
        pub async fn submit_work(
            &mut self,
            request: impl tonic::IntoRequest<super::SubmitWorkRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupDaemonService/SubmitWork", request.into_request()).await
        }
        /// Lists the backup repositories.
        pub async fn list_repositories(
            &mut self,
            request: impl tonic::IntoRequest<super::ListRequest>,
        ) -> std::result::Result<tonic::Response<super::Repositories>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/ListRepositories", request.into_request()).await
        }
        /// Returns the key and the credentials of a repository, with which all its backups can be read.
        pub async fn show_repository_access(
            &mut self,
            request: impl tonic::IntoRequest<super::ShowRepositoryAccessRequest>,
        ) -> std::result::Result<
            tonic::Response<super::RepositoryAccess>,
            tonic::Status,
        > {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/ShowRepositoryAccess", request.into_request()).await
        }
        /// Returns a recovery kit. Store the file, and then call `ConfirmKit`.
        pub async fn save_kit(
            &mut self,
            request: impl tonic::IntoRequest<super::SaveKitRequest>,
        ) -> std::result::Result<tonic::Response<super::KitFile>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/SaveKit", request.into_request()).await
        }
        /// Records that a recovery kit has been stored, which ends the health warning until the kit is outdated.
        pub async fn confirm_kit(
            &mut self,
            request: impl tonic::IntoRequest<super::ConfirmKitRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/ConfirmKit", request.into_request()).await
        }
        /// Says what a recovery kit lacks by now. It changes nothing.
        pub async fn compare_kit(
            &mut self,
            request: impl tonic::IntoRequest<super::CompareKitRequest>,
        ) -> std::result::Result<tonic::Response<super::KitStatus>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/CompareKit", request.into_request()).await
        }
        /// Decrypts a recovery kit, for a client that cannot. It changes nothing, and omits the top-level secrets.
        pub async fn open_kit(
            &mut self,
            request: impl tonic::IntoRequest<super::OpenKitRequest>,
        ) -> std::result::Result<tonic::Response<super::KitContents>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/OpenKit", request.into_request()).await
        }
        /// Creates a repository, or adds one that exists. The cluster forgets it again if the job cannot open it.
        pub async fn add_repository(
            &mut self,
            request: impl tonic::IntoRequest<super::AddRepositoryRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/AddRepository", request.into_request()).await
        }
        /// Changes the address, the credentials or the other settings of a repository. A new address or new credentials count
        /// only once the job has found the same repository with them.
        pub async fn set_repository(
            &mut self,
            request: impl tonic::IntoRequest<super::SetRepositoryRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/SetRepository", request.into_request()).await
        }
        /// Makes the cluster forget a repository and its key. The backups are left as they are.
        pub async fn remove_repository(
            &mut self,
            request: impl tonic::IntoRequest<super::NameRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/RemoveRepository", request.into_request()).await
        }
        /// Reads the list of a repository's backups again.
        pub async fn scan_repository(
            &mut self,
            request: impl tonic::IntoRequest<super::NameRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/ScanRepository", request.into_request()).await
        }
        /// Lists backups. A project's members see only those of the project's volumes, including the ones in the trash.
        pub async fn list_backups(
            &mut self,
            request: impl tonic::IntoRequest<super::ListBackupsRequest>,
        ) -> std::result::Result<tonic::Response<super::Backups>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/ListBackups", request.into_request()).await
        }
        /// Lists the latest backup of each volume that has one, or that a plan has selected.
        pub async fn list_latest_backups(
            &mut self,
            request: impl tonic::IntoRequest<super::ListByVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::LatestBackups>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/ListLatestBackups", request.into_request()).await
        }
        /// Lists every volume with the state of its backups, and the deleted volumes that have backups.
        pub async fn show_coverage(
            &mut self,
            request: impl tonic::IntoRequest<super::ListRequest>,
        ) -> std::result::Result<tonic::Response<super::Coverage>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/ShowCoverage", request.into_request()).await
        }
        /// Lists the latest restore drill of each volume.
        pub async fn list_drills(
            &mut self,
            request: impl tonic::IntoRequest<super::ListByVolumeRequest>,
        ) -> std::result::Result<tonic::Response<super::Drills>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/ListDrills", request.into_request()).await
        }
        /// Lists the backup daemons that have started and have not shut down.
        pub async fn list_backup_daemons(
            &mut self,
            request: impl tonic::IntoRequest<super::ListRequest>,
        ) -> std::result::Result<tonic::Response<super::BackupDaemons>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/ListBackupDaemons", request.into_request()).await
        }
        /// Starts backups. They do not expire, and run no hooks.
        pub async fn start_backup(
            &mut self,
            request: impl tonic::IntoRequest<super::StartBackupRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/StartBackup", request.into_request()).await
        }
        /// Starts to restore a backup into a new volume.
        pub async fn start_restore(
            &mut self,
            request: impl tonic::IntoRequest<super::StartRestoreRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/StartRestore", request.into_request()).await
        }
        /// Starts to restore a backup into a scratch volume, and to check it.
        pub async fn start_drill(
            &mut self,
            request: impl tonic::IntoRequest<super::StartDrillRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/StartDrill", request.into_request()).await
        }
        /// Starts to check backups, and to repair them where possible. The job is done even if it finds damage, which its result lists.
        pub async fn verify_backups(
            &mut self,
            request: impl tonic::IntoRequest<super::VerifyBackupsRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/VerifyBackups", request.into_request()).await
        }
        /// Starts to free the space that no backup uses, and optionally expires a volume's backups first.
        pub async fn prune_backups(
            &mut self,
            request: impl tonic::IntoRequest<super::PruneBackupsRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/PruneBackups", request.into_request()).await
        }
        /// Starts to delete backups.
        pub async fn delete_backups(
            &mut self,
            request: impl tonic::IntoRequest<super::DeleteBackupsRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/DeleteBackups", request.into_request()).await
        }
        /// Lists everything that deletes or overwrites data by itself, and says whether it is paused.
        pub async fn show_review(
            &mut self,
            request: impl tonic::IntoRequest<super::ListRequest>,
        ) -> std::result::Result<tonic::Response<super::Review>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/ShowReview", request.into_request()).await
        }
        /// Ends the pause of automatic deletions and overwrites that a restore of the metadata begins.
        pub async fn resume_cluster(
            &mut self,
            request: impl tonic::IntoRequest<super::ResumeClusterRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BackupService/ResumeCluster", request.into_request()).await
        }
        /// Lists a folder, or describes a file. An operator of the whole cluster may not do that.
        pub async fn list_files(
            &mut self,
            request: impl tonic::IntoRequest<super::ListFilesRequest>,
        ) -> std::result::Result<
            tonic::Response<tonic::codec::Streaming<super::FilePart>>,
            tonic::Status,
        > {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::unknown(
                        format!("Service was not ready: {}", e.into()),
                    )
                })?;
            let codec = tonic_prost::ProstCodec::default();
            let path = http::uri::PathAndQuery::from_static(
                "/blockd.v1.FileService/ListFiles",
            );
            let mut req = request.into_request();
            req.extensions_mut()
                .insert(GrpcMethod::new("blockd.v1.ClusterService", "ListFiles"));
            self.inner.server_streaming(req, path, codec).await
        }
        /// Returns the contents of a file, or a folder as a tar archive, and records that in the audit log. Over HTTP, the
        /// response is an attachment with the bytes themselves, and a failure breaks off the connection.
        pub async fn get_file(
            &mut self,
            request: impl tonic::IntoRequest<super::GetFileRequest>,
        ) -> std::result::Result<
            tonic::Response<tonic::codec::Streaming<super::FilePart>>,
            tonic::Status,
        > {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::unknown(
                        format!("Service was not ready: {}", e.into()),
                    )
                })?;
            let codec = tonic_prost::ProstCodec::default();
            let path = http::uri::PathAndQuery::from_static(
                "/blockd.v1.FileService/GetFile",
            );
            let mut req = request.into_request();
            req.extensions_mut()
                .insert(GrpcMethod::new("blockd.v1.ClusterService", "GetFile"));
            self.inner.server_streaming(req, path, codec).await
        }
        /// Searches the minutes, snapshots and backups for the versions of a file, newest first. The search bisects, so it
        /// misses a change that was undone between two of the points that it reads, such as a file that came and went.
        pub async fn list_file_versions(
            &mut self,
            request: impl tonic::IntoRequest<super::ListFileVersionsRequest>,
        ) -> std::result::Result<
            tonic::Response<tonic::codec::Streaming<super::FilePart>>,
            tonic::Status,
        > {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::unknown(
                        format!("Service was not ready: {}", e.into()),
                    )
                })?;
            let codec = tonic_prost::ProstCodec::default();
            let path = http::uri::PathAndQuery::from_static(
                "/blockd.v1.FileService/ListFileVersions",
            );
            let mut req = request.into_request();
            req.extensions_mut()
                .insert(GrpcMethod::new("blockd.v1.ClusterService", "ListFileVersions"));
            self.inner.server_streaming(req, path, codec).await
        }
        /// Returns the exports that hold the disks of points. metad makes this call for the caller of those above.
        pub async fn find_point_disks(
            &mut self,
            request: impl tonic::IntoRequest<super::FindPointDisksRequest>,
        ) -> std::result::Result<tonic::Response<super::FoundPoints>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.FileService/FindPointDisks", request.into_request()).await
        }
        /// Announces the caller's file daemon, and waits a few seconds for a request to it.
        pub async fn take_file_work(
            &mut self,
            request: impl tonic::IntoRequest<super::TakeFileWorkRequest>,
        ) -> std::result::Result<tonic::Response<super::TakenFileWork>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.FileService/TakeFileWork", request.into_request()).await
        }
        /// Passes on the next part of a response. Without one for 15 seconds, the request fails.
        pub async fn answer_file_work(
            &mut self,
            request: impl tonic::IntoRequest<super::AnswerFileWorkRequest>,
        ) -> std::result::Result<
            tonic::Response<super::FileWorkAnswered>,
            tonic::Status,
        > {
            crate::unary::call(&mut self.inner, "/blockd.v1.FileService/AnswerFileWork", request.into_request()).await
        }
        /// Returns the health and capacity of the cluster.
        pub async fn status(
            &mut self,
            request: impl tonic::IntoRequest<super::StatusRequest>,
        ) -> std::result::Result<tonic::Response<super::ClusterStatus>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HealthService/Status", request.into_request()).await
        }
        /// Streams the health and capacity of the cluster.
        pub async fn watch_status(
            &mut self,
            request: impl tonic::IntoRequest<super::StatusRequest>,
        ) -> std::result::Result<
            tonic::Response<tonic::codec::Streaming<super::ClusterStatus>>,
            tonic::Status,
        > {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::unknown(
                        format!("Service was not ready: {}", e.into()),
                    )
                })?;
            let codec = tonic_prost::ProstCodec::default();
            let path = http::uri::PathAndQuery::from_static(
                "/blockd.v1.HealthService/WatchStatus",
            );
            let mut req = request.into_request();
            req.extensions_mut()
                .insert(GrpcMethod::new("blockd.v1.ClusterService", "WatchStatus"));
            self.inner.server_streaming(req, path, codec).await
        }
        /// Returns the health, capacity and current I/O of the whole cluster. The result is at most two seconds old.
        pub async fn sample(
            &mut self,
            request: impl tonic::IntoRequest<super::SampleRequest>,
        ) -> std::result::Result<tonic::Response<super::ClusterSample>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HealthService/Sample", request.into_request()).await
        }
        /// Streams a sample every two seconds.
        pub async fn watch_samples(
            &mut self,
            request: impl tonic::IntoRequest<super::SampleRequest>,
        ) -> std::result::Result<
            tonic::Response<tonic::codec::Streaming<super::ClusterSample>>,
            tonic::Status,
        > {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::unknown(
                        format!("Service was not ready: {}", e.into()),
                    )
                })?;
            let codec = tonic_prost::ProstCodec::default();
            let path = http::uri::PathAndQuery::from_static(
                "/blockd.v1.HealthService/WatchSamples",
            );
            let mut req = request.into_request();
            req.extensions_mut()
                .insert(GrpcMethod::new("blockd.v1.ClusterService", "WatchSamples"));
            self.inner.server_streaming(req, path, codec).await
        }
        /// Makes all nodes examine themselves, and returns the results that arrive within eight seconds.
        pub async fn examine(
            &mut self,
            request: impl tonic::IntoRequest<super::ExamineRequest>,
        ) -> std::result::Result<tonic::Response<super::Examination>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HealthService/Examine", request.into_request()).await
        }
        /// Checks the cluster or one volume, and names the cause of any problem. It changes nothing, and takes up to half a
        /// minute. The checks that the caller's role does not allow are listed as not checked.
        pub async fn diagnose(
            &mut self,
            request: impl tonic::IntoRequest<super::DiagnoseRequest>,
        ) -> std::result::Result<tonic::Response<super::Diagnosis>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.HealthService/Diagnose", request.into_request()).await
        }
        /// Lists the data keys, and checks whether each metad can unwrap them.
        pub async fn list_keys(
            &mut self,
            request: impl tonic::IntoRequest<super::ListKeysRequest>,
        ) -> std::result::Result<tonic::Response<super::Keys>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.KeyService/ListKeys", request.into_request()).await
        }
        /// Wraps all data keys with the newest wrapping key. No data is rewritten.
        pub async fn rotate_keys(
            &mut self,
            request: impl tonic::IntoRequest<super::RotateKeysRequest>,
        ) -> std::result::Result<tonic::Response<super::KeysRotated>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.KeyService/RotateKeys", request.into_request()).await
        }
        /// Returns the wrapped data keys as a file.
        pub async fn export_keys(
            &mut self,
            request: impl tonic::IntoRequest<super::ExportKeysRequest>,
        ) -> std::result::Result<tonic::Response<super::KeyExport>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.KeyService/ExportKeys", request.into_request()).await
        }
        /// Adds the keys of an export, and wraps them with the newest wrapping key.
        pub async fn import_keys(
            &mut self,
            request: impl tonic::IntoRequest<super::KeyExport>,
        ) -> std::result::Result<tonic::Response<super::KeysImported>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.KeyService/ImportKeys", request.into_request()).await
        }
        /// Destroys a data key that no volume needs.
        pub async fn erase_key(
            &mut self,
            request: impl tonic::IntoRequest<super::EraseKeyRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.KeyService/EraseKey", request.into_request()).await
        }
        /// Lists the plans. A project's members see only those that can apply to their project.
        pub async fn list_plans(
            &mut self,
            request: impl tonic::IntoRequest<super::ListRequest>,
        ) -> std::result::Result<
            tonic::Response<super::ProtectionPlans>,
            tonic::Status,
        > {
            crate::unary::call(&mut self.inner, "/blockd.v1.PlanService/ListPlans", request.into_request()).await
        }
        /// Returns what a plan would cost and what it would delete, and changes nothing.
        pub async fn preview_plan(
            &mut self,
            request: impl tonic::IntoRequest<super::PreviewPlanRequest>,
        ) -> std::result::Result<tonic::Response<super::PlanPreview>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.PlanService/PreviewPlan", request.into_request()).await
        }
        /// Creates or replaces a plan.
        pub async fn set_plan(
            &mut self,
            request: impl tonic::IntoRequest<super::SetPlanRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.PlanService/SetPlan", request.into_request()).await
        }
        /// Deletes a plan. Its snapshots and backups stay, and its rewind history expires at the usual age.
        pub async fn delete_plan(
            &mut self,
            request: impl tonic::IntoRequest<super::NameRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.PlanService/DeletePlan", request.into_request()).await
        }
        /// Starts the backups of a plan now, with its hooks. They have their own expiry, and displace no scheduled backup.
        pub async fn run_plan(
            &mut self,
            request: impl tonic::IntoRequest<super::NameRequest>,
        ) -> std::result::Result<tonic::Response<super::Accepted>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.PlanService/RunPlan", request.into_request()).await
        }
    }
}
/// Generated client implementations.
pub mod local_service_client {
    #![allow(
        unused_variables,
        dead_code,
        missing_docs,
        clippy::wildcard_imports,
        clippy::let_unit_value,
        clippy::double_must_use,
    )]
    use tonic::codegen::*;
    use tonic::codegen::http::Uri;
    /// The calls that give a metad its cluster. metad serves them only on its local socket, and never forwards them.
    #[derive(Debug, Clone)]
    pub struct LocalServiceClient<T> {
        inner: tonic::client::Grpc<T>,
    }
    impl LocalServiceClient<tonic::transport::Channel> {
        /// Attempt to create a new client by connecting to a given endpoint.
        pub async fn connect<D>(dst: D) -> Result<Self, tonic::transport::Error>
        where
            D: TryInto<tonic::transport::Endpoint>,
            D::Error: Into<StdError>,
        {
            let conn = tonic::transport::Endpoint::new(dst)?.connect().await?;
            Ok(Self::new(conn))
        }
    }
    impl<T> LocalServiceClient<T>
    where
        T: tonic::client::GrpcService<tonic::body::Body>,
        T::Error: Into<StdError>,
        T::ResponseBody: Body<Data = Bytes> + std::marker::Send + 'static,
        <T::ResponseBody as Body>::Error: Into<StdError> + std::marker::Send,
    {
        pub fn new(inner: T) -> Self {
            let inner = tonic::client::Grpc::new(inner);
            Self { inner }
        }
        pub fn with_origin(inner: T, origin: Uri) -> Self {
            let inner = tonic::client::Grpc::with_origin(inner, origin);
            Self { inner }
        }
        pub fn with_interceptor<F>(
            inner: T,
            interceptor: F,
        ) -> LocalServiceClient<InterceptedService<T, F>>
        where
            F: tonic::service::Interceptor,
            T::ResponseBody: Default,
            T: tonic::codegen::Service<
                http::Request<tonic::body::Body>,
                Response = http::Response<
                    <T as tonic::client::GrpcService<tonic::body::Body>>::ResponseBody,
                >,
            >,
            <T as tonic::codegen::Service<
                http::Request<tonic::body::Body>,
            >>::Error: Into<StdError> + std::marker::Send + std::marker::Sync,
        {
            LocalServiceClient::new(InterceptedService::new(inner, interceptor))
        }
        /// Compress requests with the given encoding.
        ///
        /// This requires the server to support it otherwise it might respond with an
        /// error.
        #[must_use]
        pub fn send_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.inner = self.inner.send_compressed(encoding);
            self
        }
        /// Enable decompressing responses.
        #[must_use]
        pub fn accept_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.inner = self.inner.accept_compressed(encoding);
            self
        }
        /// Limits the maximum size of a decoded message.
        ///
        /// Default: `4MB`
        #[must_use]
        pub fn max_decoding_message_size(mut self, limit: usize) -> Self {
            self.inner = self.inner.max_decoding_message_size(limit);
            self
        }
        /// Limits the maximum size of an encoded message.
        ///
        /// Default: `usize::MAX`
        #[must_use]
        pub fn max_encoding_message_size(mut self, limit: usize) -> Self {
            self.inner = self.inner.max_encoding_message_size(limit);
            self
        }
        /// Creates a cluster and its certificate authority, with this metad as the only voter.
        pub async fn init(
            &mut self,
            request: impl tonic::IntoRequest<super::InitRequest>,
        ) -> std::result::Result<tonic::Response<super::InitResponse>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.LocalService/Init", request.into_request()).await
        }
        /// Enrolls this metad as a standby. On an enrolled metad, it replaces a certificate that no longer works.
        pub async fn join(
            &mut self,
            request: impl tonic::IntoRequest<super::JoinRequest>,
        ) -> std::result::Result<tonic::Response<super::JoinResponse>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.LocalService/Join", request.into_request()).await
        }
        /// Restores a backup on a metad that has no cluster. The metads of the original cluster must never run
        /// again.
        pub async fn restore(
            &mut self,
            request: impl tonic::IntoStreamingRequest<Message = super::BackupPart>,
        ) -> std::result::Result<
            tonic::Response<super::RestoreResponse>,
            tonic::Status,
        > {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::unknown(
                        format!("Service was not ready: {}", e.into()),
                    )
                })?;
            let codec = tonic_prost::ProstCodec::default();
            let path = http::uri::PathAndQuery::from_static(
                "/blockd.v1.LocalService/Restore",
            );
            let mut req = request.into_streaming_request();
            req.extensions_mut()
                .insert(GrpcMethod::new("blockd.v1.LocalService", "Restore"));
            self.inner.client_streaming(req, path, codec).await
        }
        /// Like `Restore`, but without a backup: the metadata is rebuilt from the inventory that the drives report.
        /// The cluster gets a new certificate authority, so each node must be enrolled again.
        pub async fn recover_from_drives(
            &mut self,
            request: impl tonic::IntoRequest<super::RecoverRequest>,
        ) -> std::result::Result<
            tonic::Response<super::RestoreResponse>,
            tonic::Status,
        > {
            crate::unary::call(&mut self.inner, "/blockd.v1.LocalService/RecoverFromDrives", request.into_request()).await
        }
        /// Like `ClusterService.Metad`, but also works before this metad has a cluster.
        pub async fn metad(
            &mut self,
            request: impl tonic::IntoRequest<super::MetadRequest>,
        ) -> std::result::Result<tonic::Response<super::MetadInfo>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.LocalService/Metad", request.into_request()).await
        }
    }
}
/// Generated server implementations.
pub mod local_service_server {
    #![allow(
        unused_variables,
        dead_code,
        missing_docs,
        clippy::wildcard_imports,
        clippy::let_unit_value,
        clippy::double_must_use,
    )]
    use tonic::codegen::*;
    /// Generated trait containing gRPC methods that should be implemented for use with LocalServiceServer.
    #[async_trait]
    pub trait LocalService: std::marker::Send + std::marker::Sync + 'static {
        /// Creates a cluster and its certificate authority, with this metad as the only voter.
        async fn init(
            &self,
            request: tonic::Request<super::InitRequest>,
        ) -> std::result::Result<tonic::Response<super::InitResponse>, tonic::Status>;
        /// Enrolls this metad as a standby. On an enrolled metad, it replaces a certificate that no longer works.
        async fn join(
            &self,
            request: tonic::Request<super::JoinRequest>,
        ) -> std::result::Result<tonic::Response<super::JoinResponse>, tonic::Status>;
        /// Restores a backup on a metad that has no cluster. The metads of the original cluster must never run
        /// again.
        async fn restore(
            &self,
            request: tonic::Request<tonic::Streaming<super::BackupPart>>,
        ) -> std::result::Result<tonic::Response<super::RestoreResponse>, tonic::Status>;
        /// Like `Restore`, but without a backup: the metadata is rebuilt from the inventory that the drives report.
        /// The cluster gets a new certificate authority, so each node must be enrolled again.
        async fn recover_from_drives(
            &self,
            request: tonic::Request<super::RecoverRequest>,
        ) -> std::result::Result<tonic::Response<super::RestoreResponse>, tonic::Status>;
        /// Like `ClusterService.Metad`, but also works before this metad has a cluster.
        async fn metad(
            &self,
            request: tonic::Request<super::MetadRequest>,
        ) -> std::result::Result<tonic::Response<super::MetadInfo>, tonic::Status>;
    }
    /// The calls that give a metad its cluster. metad serves them only on its local socket, and never forwards them.
    #[derive(Debug)]
    pub struct LocalServiceServer<T> {
        inner: Arc<T>,
        accept_compression_encodings: EnabledCompressionEncodings,
        send_compression_encodings: EnabledCompressionEncodings,
        max_decoding_message_size: Option<usize>,
        max_encoding_message_size: Option<usize>,
    }
    impl<T> LocalServiceServer<T> {
        pub fn new(inner: T) -> Self {
            Self::from_arc(Arc::new(inner))
        }
        pub fn from_arc(inner: Arc<T>) -> Self {
            Self {
                inner,
                accept_compression_encodings: Default::default(),
                send_compression_encodings: Default::default(),
                max_decoding_message_size: None,
                max_encoding_message_size: None,
            }
        }
        pub fn with_interceptor<F>(
            inner: T,
            interceptor: F,
        ) -> InterceptedService<Self, F>
        where
            F: tonic::service::Interceptor,
        {
            InterceptedService::new(Self::new(inner), interceptor)
        }
        /// Enable decompressing requests with the given encoding.
        #[must_use]
        pub fn accept_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.accept_compression_encodings.enable(encoding);
            self
        }
        /// Compress responses with the given encoding, if the client supports it.
        #[must_use]
        pub fn send_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.send_compression_encodings.enable(encoding);
            self
        }
        /// Limits the maximum size of a decoded message.
        ///
        /// Default: `4MB`
        #[must_use]
        pub fn max_decoding_message_size(mut self, limit: usize) -> Self {
            self.max_decoding_message_size = Some(limit);
            self
        }
        /// Limits the maximum size of an encoded message.
        ///
        /// Default: `usize::MAX`
        #[must_use]
        pub fn max_encoding_message_size(mut self, limit: usize) -> Self {
            self.max_encoding_message_size = Some(limit);
            self
        }
    }
    impl<T, B> tonic::codegen::Service<http::Request<B>> for LocalServiceServer<T>
    where
        T: LocalService,
        B: Body<Data = Bytes> + std::marker::Send + 'static,
        B::Error: Into<StdError> + std::marker::Send + 'static,
    {
        type Response = http::Response<tonic::body::Body>;
        type Error = std::convert::Infallible;
        type Future = BoxFuture<Self::Response, Self::Error>;
        fn poll_ready(
            &mut self,
            _cx: &mut Context<'_>,
        ) -> Poll<std::result::Result<(), Self::Error>> {
            Poll::Ready(Ok(()))
        }
        fn call(&mut self, req: http::Request<B>) -> Self::Future {
            match req.uri().path() {
                "/blockd.v1.LocalService/Init" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as LocalService>::init(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.LocalService/Join" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as LocalService>::join(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.LocalService/Restore" => {
                    #[allow(non_camel_case_types)]
                    struct RestoreSvc<T: LocalService>(pub Arc<T>);
                    impl<
                        T: LocalService,
                    > tonic::server::ClientStreamingService<super::BackupPart>
                    for RestoreSvc<T> {
                        type Response = super::RestoreResponse;
                        type Future = BoxFuture<
                            tonic::Response<Self::Response>,
                            tonic::Status,
                        >;
                        fn call(
                            &mut self,
                            request: tonic::Request<tonic::Streaming<super::BackupPart>>,
                        ) -> Self::Future {
                            let inner = Arc::clone(&self.0);
                            let fut = async move {
                                <T as LocalService>::restore(&inner, request).await
                            };
                            Box::pin(fut)
                        }
                    }
                    let accept_compression_encodings = self.accept_compression_encodings;
                    let send_compression_encodings = self.send_compression_encodings;
                    let max_decoding_message_size = self.max_decoding_message_size;
                    let max_encoding_message_size = self.max_encoding_message_size;
                    let inner = self.inner.clone();
                    let fut = async move {
                        let method = RestoreSvc(inner);
                        let codec = tonic_prost::ProstCodec::default();
                        let mut grpc = tonic::server::Grpc::new(codec)
                            .apply_compression_config(
                                accept_compression_encodings,
                                send_compression_encodings,
                            )
                            .apply_max_message_size_config(
                                max_decoding_message_size,
                                max_encoding_message_size,
                            );
                        let res = grpc.client_streaming(method, req).await;
                        Ok(res)
                    };
                    Box::pin(fut)
                }
                "/blockd.v1.LocalService/RecoverFromDrives" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as LocalService>::recover_from_drives(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.LocalService/Metad" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as LocalService>::metad(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                _ => {
                    Box::pin(async move {
                        let mut response = http::Response::new(
                            tonic::body::Body::default(),
                        );
                        let headers = response.headers_mut();
                        headers
                            .insert(
                                tonic::Status::GRPC_STATUS,
                                (tonic::Code::Unimplemented as i32).into(),
                            );
                        headers
                            .insert(
                                http::header::CONTENT_TYPE,
                                tonic::metadata::GRPC_CONTENT_TYPE,
                            );
                        Ok(response)
                    })
                }
            }
        }
    }
    impl<T> Clone for LocalServiceServer<T> {
        fn clone(&self) -> Self {
            let inner = self.inner.clone();
            Self {
                inner,
                accept_compression_encodings: self.accept_compression_encodings,
                send_compression_encodings: self.send_compression_encodings,
                max_decoding_message_size: self.max_decoding_message_size,
                max_encoding_message_size: self.max_encoding_message_size,
            }
        }
    }
    /// Generated gRPC service name
    pub const SERVICE_NAME: &str = "blockd.v1.LocalService";
    impl<T> tonic::server::NamedService for LocalServiceServer<T> {
        const NAME: &'static str = SERVICE_NAME;
    }
}
/// Generated client implementations.
pub mod enrollment_service_client {
    #![allow(
        unused_variables,
        dead_code,
        missing_docs,
        clippy::wildcard_imports,
        clippy::let_unit_value,
        clippy::double_must_use,
    )]
    use tonic::codegen::*;
    use tonic::codegen::http::Uri;
    /// Issues the daemons' certificates. Only the leader handles requests.
    #[derive(Debug, Clone)]
    pub struct EnrollmentServiceClient<T> {
        inner: tonic::client::Grpc<T>,
    }
    impl EnrollmentServiceClient<tonic::transport::Channel> {
        /// Attempt to create a new client by connecting to a given endpoint.
        pub async fn connect<D>(dst: D) -> Result<Self, tonic::transport::Error>
        where
            D: TryInto<tonic::transport::Endpoint>,
            D::Error: Into<StdError>,
        {
            let conn = tonic::transport::Endpoint::new(dst)?.connect().await?;
            Ok(Self::new(conn))
        }
    }
    impl<T> EnrollmentServiceClient<T>
    where
        T: tonic::client::GrpcService<tonic::body::Body>,
        T::Error: Into<StdError>,
        T::ResponseBody: Body<Data = Bytes> + std::marker::Send + 'static,
        <T::ResponseBody as Body>::Error: Into<StdError> + std::marker::Send,
    {
        pub fn new(inner: T) -> Self {
            let inner = tonic::client::Grpc::new(inner);
            Self { inner }
        }
        pub fn with_origin(inner: T, origin: Uri) -> Self {
            let inner = tonic::client::Grpc::with_origin(inner, origin);
            Self { inner }
        }
        pub fn with_interceptor<F>(
            inner: T,
            interceptor: F,
        ) -> EnrollmentServiceClient<InterceptedService<T, F>>
        where
            F: tonic::service::Interceptor,
            T::ResponseBody: Default,
            T: tonic::codegen::Service<
                http::Request<tonic::body::Body>,
                Response = http::Response<
                    <T as tonic::client::GrpcService<tonic::body::Body>>::ResponseBody,
                >,
            >,
            <T as tonic::codegen::Service<
                http::Request<tonic::body::Body>,
            >>::Error: Into<StdError> + std::marker::Send + std::marker::Sync,
        {
            EnrollmentServiceClient::new(InterceptedService::new(inner, interceptor))
        }
        /// Compress requests with the given encoding.
        ///
        /// This requires the server to support it otherwise it might respond with an
        /// error.
        #[must_use]
        pub fn send_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.inner = self.inner.send_compressed(encoding);
            self
        }
        /// Enable decompressing responses.
        #[must_use]
        pub fn accept_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.inner = self.inner.accept_compressed(encoding);
            self
        }
        /// Limits the maximum size of a decoded message.
        ///
        /// Default: `4MB`
        #[must_use]
        pub fn max_decoding_message_size(mut self, limit: usize) -> Self {
            self.inner = self.inner.max_decoding_message_size(limit);
            self
        }
        /// Limits the maximum size of an encoded message.
        ///
        /// Default: `usize::MAX`
        #[must_use]
        pub fn max_encoding_message_size(mut self, limit: usize) -> Self {
            self.inner = self.inner.max_encoding_message_size(limit);
            self
        }
        /// Exchanges a join token for a certificate. It is the only call that needs no client certificate. A retry
        /// with the same token and key succeeds until the token expires.
        pub async fn enroll(
            &mut self,
            request: impl tonic::IntoRequest<super::EnrollRequest>,
        ) -> std::result::Result<tonic::Response<super::EnrollResponse>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.EnrollmentService/Enroll", request.into_request()).await
        }
        /// Returns a new certificate if the caller needs one. Every daemon calls it every few seconds.
        pub async fn renew(
            &mut self,
            request: impl tonic::IntoRequest<super::RenewRequest>,
        ) -> std::result::Result<tonic::Response<super::RenewResponse>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.EnrollmentService/Renew", request.into_request()).await
        }
    }
}
/// Generated server implementations.
pub mod enrollment_service_server {
    #![allow(
        unused_variables,
        dead_code,
        missing_docs,
        clippy::wildcard_imports,
        clippy::let_unit_value,
        clippy::double_must_use,
    )]
    use tonic::codegen::*;
    /// Generated trait containing gRPC methods that should be implemented for use with EnrollmentServiceServer.
    #[async_trait]
    pub trait EnrollmentService: std::marker::Send + std::marker::Sync + 'static {
        /// Exchanges a join token for a certificate. It is the only call that needs no client certificate. A retry
        /// with the same token and key succeeds until the token expires.
        async fn enroll(
            &self,
            request: tonic::Request<super::EnrollRequest>,
        ) -> std::result::Result<tonic::Response<super::EnrollResponse>, tonic::Status>;
        /// Returns a new certificate if the caller needs one. Every daemon calls it every few seconds.
        async fn renew(
            &self,
            request: tonic::Request<super::RenewRequest>,
        ) -> std::result::Result<tonic::Response<super::RenewResponse>, tonic::Status>;
    }
    /// Issues the daemons' certificates. Only the leader handles requests.
    #[derive(Debug)]
    pub struct EnrollmentServiceServer<T> {
        inner: Arc<T>,
        accept_compression_encodings: EnabledCompressionEncodings,
        send_compression_encodings: EnabledCompressionEncodings,
        max_decoding_message_size: Option<usize>,
        max_encoding_message_size: Option<usize>,
    }
    impl<T> EnrollmentServiceServer<T> {
        pub fn new(inner: T) -> Self {
            Self::from_arc(Arc::new(inner))
        }
        pub fn from_arc(inner: Arc<T>) -> Self {
            Self {
                inner,
                accept_compression_encodings: Default::default(),
                send_compression_encodings: Default::default(),
                max_decoding_message_size: None,
                max_encoding_message_size: None,
            }
        }
        pub fn with_interceptor<F>(
            inner: T,
            interceptor: F,
        ) -> InterceptedService<Self, F>
        where
            F: tonic::service::Interceptor,
        {
            InterceptedService::new(Self::new(inner), interceptor)
        }
        /// Enable decompressing requests with the given encoding.
        #[must_use]
        pub fn accept_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.accept_compression_encodings.enable(encoding);
            self
        }
        /// Compress responses with the given encoding, if the client supports it.
        #[must_use]
        pub fn send_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.send_compression_encodings.enable(encoding);
            self
        }
        /// Limits the maximum size of a decoded message.
        ///
        /// Default: `4MB`
        #[must_use]
        pub fn max_decoding_message_size(mut self, limit: usize) -> Self {
            self.max_decoding_message_size = Some(limit);
            self
        }
        /// Limits the maximum size of an encoded message.
        ///
        /// Default: `usize::MAX`
        #[must_use]
        pub fn max_encoding_message_size(mut self, limit: usize) -> Self {
            self.max_encoding_message_size = Some(limit);
            self
        }
    }
    impl<T, B> tonic::codegen::Service<http::Request<B>> for EnrollmentServiceServer<T>
    where
        T: EnrollmentService,
        B: Body<Data = Bytes> + std::marker::Send + 'static,
        B::Error: Into<StdError> + std::marker::Send + 'static,
    {
        type Response = http::Response<tonic::body::Body>;
        type Error = std::convert::Infallible;
        type Future = BoxFuture<Self::Response, Self::Error>;
        fn poll_ready(
            &mut self,
            _cx: &mut Context<'_>,
        ) -> Poll<std::result::Result<(), Self::Error>> {
            Poll::Ready(Ok(()))
        }
        fn call(&mut self, req: http::Request<B>) -> Self::Future {
            match req.uri().path() {
                "/blockd.v1.EnrollmentService/Enroll" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as EnrollmentService>::enroll(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.EnrollmentService/Renew" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as EnrollmentService>::renew(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                _ => {
                    Box::pin(async move {
                        let mut response = http::Response::new(
                            tonic::body::Body::default(),
                        );
                        let headers = response.headers_mut();
                        headers
                            .insert(
                                tonic::Status::GRPC_STATUS,
                                (tonic::Code::Unimplemented as i32).into(),
                            );
                        headers
                            .insert(
                                http::header::CONTENT_TYPE,
                                tonic::metadata::GRPC_CONTENT_TYPE,
                            );
                        Ok(response)
                    })
                }
            }
        }
    }
    impl<T> Clone for EnrollmentServiceServer<T> {
        fn clone(&self) -> Self {
            let inner = self.inner.clone();
            Self {
                inner,
                accept_compression_encodings: self.accept_compression_encodings,
                send_compression_encodings: self.send_compression_encodings,
                max_decoding_message_size: self.max_decoding_message_size,
                max_encoding_message_size: self.max_encoding_message_size,
            }
        }
    }
    /// Generated gRPC service name
    pub const SERVICE_NAME: &str = "blockd.v1.EnrollmentService";
    impl<T> tonic::server::NamedService for EnrollmentServiceServer<T> {
        const NAME: &'static str = SERVICE_NAME;
    }
}
/// Generated client implementations.
pub mod blockd_admin_client {
    #![allow(
        unused_variables,
        dead_code,
        missing_docs,
        clippy::wildcard_imports,
        clippy::let_unit_value,
        clippy::double_must_use,
    )]
    use tonic::codegen::*;
    use tonic::codegen::http::Uri;
    /// Inspects and controls one blockd process.
    #[derive(Debug, Clone)]
    pub struct BlockdAdminClient<T> {
        inner: tonic::client::Grpc<T>,
    }
    impl BlockdAdminClient<tonic::transport::Channel> {
        /// Attempt to create a new client by connecting to a given endpoint.
        pub async fn connect<D>(dst: D) -> Result<Self, tonic::transport::Error>
        where
            D: TryInto<tonic::transport::Endpoint>,
            D::Error: Into<StdError>,
        {
            let conn = tonic::transport::Endpoint::new(dst)?.connect().await?;
            Ok(Self::new(conn))
        }
    }
    impl<T> BlockdAdminClient<T>
    where
        T: tonic::client::GrpcService<tonic::body::Body>,
        T::Error: Into<StdError>,
        T::ResponseBody: Body<Data = Bytes> + std::marker::Send + 'static,
        <T::ResponseBody as Body>::Error: Into<StdError> + std::marker::Send,
    {
        pub fn new(inner: T) -> Self {
            let inner = tonic::client::Grpc::new(inner);
            Self { inner }
        }
        pub fn with_origin(inner: T, origin: Uri) -> Self {
            let inner = tonic::client::Grpc::with_origin(inner, origin);
            Self { inner }
        }
        pub fn with_interceptor<F>(
            inner: T,
            interceptor: F,
        ) -> BlockdAdminClient<InterceptedService<T, F>>
        where
            F: tonic::service::Interceptor,
            T::ResponseBody: Default,
            T: tonic::codegen::Service<
                http::Request<tonic::body::Body>,
                Response = http::Response<
                    <T as tonic::client::GrpcService<tonic::body::Body>>::ResponseBody,
                >,
            >,
            <T as tonic::codegen::Service<
                http::Request<tonic::body::Body>,
            >>::Error: Into<StdError> + std::marker::Send + std::marker::Sync,
        {
            BlockdAdminClient::new(InterceptedService::new(inner, interceptor))
        }
        /// Compress requests with the given encoding.
        ///
        /// This requires the server to support it otherwise it might respond with an
        /// error.
        #[must_use]
        pub fn send_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.inner = self.inner.send_compressed(encoding);
            self
        }
        /// Enable decompressing responses.
        #[must_use]
        pub fn accept_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.inner = self.inner.accept_compressed(encoding);
            self
        }
        /// Limits the maximum size of a decoded message.
        ///
        /// Default: `4MB`
        #[must_use]
        pub fn max_decoding_message_size(mut self, limit: usize) -> Self {
            self.inner = self.inner.max_decoding_message_size(limit);
            self
        }
        /// Limits the maximum size of an encoded message.
        ///
        /// Default: `usize::MAX`
        #[must_use]
        pub fn max_encoding_message_size(mut self, limit: usize) -> Self {
            self.inner = self.inner.max_encoding_message_size(limit);
            self
        }
        /// Returns the state of the node, its drives and its peer connections.
        pub async fn status(
            &mut self,
            request: impl tonic::IntoRequest<super::BlockdStatusRequest>,
        ) -> std::result::Result<tonic::Response<super::BlockdStatus>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BlockdAdmin/Status", request.into_request()).await
        }
        /// Mounts a drive, optionally formatting it first. Returns when the drive is mounted or the mount has
        /// failed. Supports dry runs as the administrative calls do.
        pub async fn add_drive(
            &mut self,
            request: impl tonic::IntoRequest<super::AddDriveRequest>,
        ) -> std::result::Result<
            tonic::Response<super::AddDriveResponse>,
            tonic::Status,
        > {
            crate::unary::call(&mut self.inner, "/blockd.v1.BlockdAdmin/AddDrive", request.into_request()).await
        }
        /// Lists the sessions that run in this process.
        pub async fn sessions(
            &mut self,
            request: impl tonic::IntoRequest<super::BlockdSessionsRequest>,
        ) -> std::result::Result<tonic::Response<super::BlockdSessions>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.BlockdAdmin/Sessions", request.into_request()).await
        }
        /// Starts a clean shutdown, as SIGTERM does: the node stops accepting connections, drains and flushes its
        /// sessions, returns its leases, marks its drives clean and exits.
        pub async fn shutdown(
            &mut self,
            request: impl tonic::IntoRequest<super::ShutdownRequest>,
        ) -> std::result::Result<
            tonic::Response<super::ShutdownResponse>,
            tonic::Status,
        > {
            crate::unary::call(&mut self.inner, "/blockd.v1.BlockdAdmin/Shutdown", request.into_request()).await
        }
    }
}
/// Generated server implementations.
pub mod blockd_admin_server {
    #![allow(
        unused_variables,
        dead_code,
        missing_docs,
        clippy::wildcard_imports,
        clippy::let_unit_value,
        clippy::double_must_use,
    )]
    use tonic::codegen::*;
    /// Generated trait containing gRPC methods that should be implemented for use with BlockdAdminServer.
    #[async_trait]
    pub trait BlockdAdmin: std::marker::Send + std::marker::Sync + 'static {
        /// Returns the state of the node, its drives and its peer connections.
        async fn status(
            &self,
            request: tonic::Request<super::BlockdStatusRequest>,
        ) -> std::result::Result<tonic::Response<super::BlockdStatus>, tonic::Status>;
        /// Mounts a drive, optionally formatting it first. Returns when the drive is mounted or the mount has
        /// failed. Supports dry runs as the administrative calls do.
        async fn add_drive(
            &self,
            request: tonic::Request<super::AddDriveRequest>,
        ) -> std::result::Result<
            tonic::Response<super::AddDriveResponse>,
            tonic::Status,
        >;
        /// Lists the sessions that run in this process.
        async fn sessions(
            &self,
            request: tonic::Request<super::BlockdSessionsRequest>,
        ) -> std::result::Result<tonic::Response<super::BlockdSessions>, tonic::Status>;
        /// Starts a clean shutdown, as SIGTERM does: the node stops accepting connections, drains and flushes its
        /// sessions, returns its leases, marks its drives clean and exits.
        async fn shutdown(
            &self,
            request: tonic::Request<super::ShutdownRequest>,
        ) -> std::result::Result<
            tonic::Response<super::ShutdownResponse>,
            tonic::Status,
        >;
    }
    /// Inspects and controls one blockd process.
    #[derive(Debug)]
    pub struct BlockdAdminServer<T> {
        inner: Arc<T>,
        accept_compression_encodings: EnabledCompressionEncodings,
        send_compression_encodings: EnabledCompressionEncodings,
        max_decoding_message_size: Option<usize>,
        max_encoding_message_size: Option<usize>,
    }
    impl<T> BlockdAdminServer<T> {
        pub fn new(inner: T) -> Self {
            Self::from_arc(Arc::new(inner))
        }
        pub fn from_arc(inner: Arc<T>) -> Self {
            Self {
                inner,
                accept_compression_encodings: Default::default(),
                send_compression_encodings: Default::default(),
                max_decoding_message_size: None,
                max_encoding_message_size: None,
            }
        }
        pub fn with_interceptor<F>(
            inner: T,
            interceptor: F,
        ) -> InterceptedService<Self, F>
        where
            F: tonic::service::Interceptor,
        {
            InterceptedService::new(Self::new(inner), interceptor)
        }
        /// Enable decompressing requests with the given encoding.
        #[must_use]
        pub fn accept_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.accept_compression_encodings.enable(encoding);
            self
        }
        /// Compress responses with the given encoding, if the client supports it.
        #[must_use]
        pub fn send_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.send_compression_encodings.enable(encoding);
            self
        }
        /// Limits the maximum size of a decoded message.
        ///
        /// Default: `4MB`
        #[must_use]
        pub fn max_decoding_message_size(mut self, limit: usize) -> Self {
            self.max_decoding_message_size = Some(limit);
            self
        }
        /// Limits the maximum size of an encoded message.
        ///
        /// Default: `usize::MAX`
        #[must_use]
        pub fn max_encoding_message_size(mut self, limit: usize) -> Self {
            self.max_encoding_message_size = Some(limit);
            self
        }
    }
    impl<T, B> tonic::codegen::Service<http::Request<B>> for BlockdAdminServer<T>
    where
        T: BlockdAdmin,
        B: Body<Data = Bytes> + std::marker::Send + 'static,
        B::Error: Into<StdError> + std::marker::Send + 'static,
    {
        type Response = http::Response<tonic::body::Body>;
        type Error = std::convert::Infallible;
        type Future = BoxFuture<Self::Response, Self::Error>;
        fn poll_ready(
            &mut self,
            _cx: &mut Context<'_>,
        ) -> Poll<std::result::Result<(), Self::Error>> {
            Poll::Ready(Ok(()))
        }
        fn call(&mut self, req: http::Request<B>) -> Self::Future {
            match req.uri().path() {
                "/blockd.v1.BlockdAdmin/Status" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as BlockdAdmin>::status(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.BlockdAdmin/AddDrive" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as BlockdAdmin>::add_drive(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.BlockdAdmin/Sessions" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as BlockdAdmin>::sessions(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.BlockdAdmin/Shutdown" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as BlockdAdmin>::shutdown(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                _ => {
                    Box::pin(async move {
                        let mut response = http::Response::new(
                            tonic::body::Body::default(),
                        );
                        let headers = response.headers_mut();
                        headers
                            .insert(
                                tonic::Status::GRPC_STATUS,
                                (tonic::Code::Unimplemented as i32).into(),
                            );
                        headers
                            .insert(
                                http::header::CONTENT_TYPE,
                                tonic::metadata::GRPC_CONTENT_TYPE,
                            );
                        Ok(response)
                    })
                }
            }
        }
    }
    impl<T> Clone for BlockdAdminServer<T> {
        fn clone(&self) -> Self {
            let inner = self.inner.clone();
            Self {
                inner,
                accept_compression_encodings: self.accept_compression_encodings,
                send_compression_encodings: self.send_compression_encodings,
                max_decoding_message_size: self.max_decoding_message_size,
                max_encoding_message_size: self.max_encoding_message_size,
            }
        }
    }
    /// Generated gRPC service name
    pub const SERVICE_NAME: &str = "blockd.v1.BlockdAdmin";
    impl<T> tonic::server::NamedService for BlockdAdminServer<T> {
        const NAME: &'static str = SERVICE_NAME;
    }
}
/// Generated client implementations.
pub mod blockd_devices_client {
    #![allow(
        unused_variables,
        dead_code,
        missing_docs,
        clippy::wildcard_imports,
        clippy::let_unit_value,
        clippy::double_must_use,
    )]
    use tonic::codegen::*;
    use tonic::codegen::http::Uri;
    /// Manages the vhost-user-blk sockets and the kernel block devices of one node.
    #[derive(Debug, Clone)]
    pub struct BlockdDevicesClient<T> {
        inner: tonic::client::Grpc<T>,
    }
    impl BlockdDevicesClient<tonic::transport::Channel> {
        /// Attempt to create a new client by connecting to a given endpoint.
        pub async fn connect<D>(dst: D) -> Result<Self, tonic::transport::Error>
        where
            D: TryInto<tonic::transport::Endpoint>,
            D::Error: Into<StdError>,
        {
            let conn = tonic::transport::Endpoint::new(dst)?.connect().await?;
            Ok(Self::new(conn))
        }
    }
    impl<T> BlockdDevicesClient<T>
    where
        T: tonic::client::GrpcService<tonic::body::Body>,
        T::Error: Into<StdError>,
        T::ResponseBody: Body<Data = Bytes> + std::marker::Send + 'static,
        <T::ResponseBody as Body>::Error: Into<StdError> + std::marker::Send,
    {
        pub fn new(inner: T) -> Self {
            let inner = tonic::client::Grpc::new(inner);
            Self { inner }
        }
        pub fn with_origin(inner: T, origin: Uri) -> Self {
            let inner = tonic::client::Grpc::with_origin(inner, origin);
            Self { inner }
        }
        pub fn with_interceptor<F>(
            inner: T,
            interceptor: F,
        ) -> BlockdDevicesClient<InterceptedService<T, F>>
        where
            F: tonic::service::Interceptor,
            T::ResponseBody: Default,
            T: tonic::codegen::Service<
                http::Request<tonic::body::Body>,
                Response = http::Response<
                    <T as tonic::client::GrpcService<tonic::body::Body>>::ResponseBody,
                >,
            >,
            <T as tonic::codegen::Service<
                http::Request<tonic::body::Body>,
            >>::Error: Into<StdError> + std::marker::Send + std::marker::Sync,
        {
            BlockdDevicesClient::new(InterceptedService::new(inner, interceptor))
        }
        /// Compress requests with the given encoding.
        ///
        /// This requires the server to support it otherwise it might respond with an
        /// error.
        #[must_use]
        pub fn send_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.inner = self.inner.send_compressed(encoding);
            self
        }
        /// Enable decompressing responses.
        #[must_use]
        pub fn accept_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.inner = self.inner.accept_compressed(encoding);
            self
        }
        /// Limits the maximum size of a decoded message.
        ///
        /// Default: `4MB`
        #[must_use]
        pub fn max_decoding_message_size(mut self, limit: usize) -> Self {
            self.inner = self.inner.max_decoding_message_size(limit);
            self
        }
        /// Limits the maximum size of an encoded message.
        ///
        /// Default: `usize::MAX`
        #[must_use]
        pub fn max_encoding_message_size(mut self, limit: usize) -> Self {
            self.inner = self.inner.max_encoding_message_size(limit);
            self
        }
        /// Creates a vhost-user-blk socket for a volume, or returns the one that exists with the same options. The socket
        /// persists over restarts. The volume is opened only while a hypervisor is connected.
        pub async fn attach_vhost_user(
            &mut self,
            request: impl tonic::IntoRequest<super::AttachVhostUserRequest>,
        ) -> std::result::Result<
            tonic::Response<super::VhostUserExport>,
            tonic::Status,
        > {
            crate::unary::call(&mut self.inner, "/blockd.v1.BlockdDevices/AttachVhostUser", request.into_request()).await
        }
        /// Removes a vhost-user-blk socket.
        pub async fn detach_vhost_user(
            &mut self,
            request: impl tonic::IntoRequest<super::DetachVhostUserRequest>,
        ) -> std::result::Result<
            tonic::Response<super::DetachVhostUserResponse>,
            tonic::Status,
        > {
            crate::unary::call(&mut self.inner, "/blockd.v1.BlockdDevices/DetachVhostUser", request.into_request()).await
        }
        /// Forgets the guests of a volume that have lost their connection and whose exit blockd cannot see.
        pub async fn forget_guests(
            &mut self,
            request: impl tonic::IntoRequest<super::ForgetGuestsRequest>,
        ) -> std::result::Result<
            tonic::Response<super::ForgetGuestsResponse>,
            tonic::Status,
        > {
            crate::unary::call(&mut self.inner, "/blockd.v1.BlockdDevices/ForgetGuests", request.into_request()).await
        }
        /// Lists the vhost-user-blk sockets, sorted by volume.
        pub async fn list_vhost_user(
            &mut self,
            request: impl tonic::IntoRequest<super::ListVhostUserRequest>,
        ) -> std::result::Result<
            tonic::Response<super::VhostUserExports>,
            tonic::Status,
        > {
            crate::unary::call(&mut self.inner, "/blockd.v1.BlockdDevices/ListVhostUser", request.into_request()).await
        }
        /// Opens a volume for a kernel block device, unless it is open under this id already. The first message is sent
        /// when the volume is open, and another whenever the state changes. If the volume cannot be opened, the stream ends
        /// with error E2400.
        ///
        /// The volume stays open until `CloseMapping` or until blockd exits, even if the caller goes away. After a restart
        /// of blockd, the same id continues the same guest, which is fenced if another guest has used the volume meanwhile.
        /// An NBD connection belongs to that guest if its socket is bound to the abstract address
        /// `blockd-mapping-ID-SUFFIX`, with the id as 16 hexadecimal digits and any suffix.
        pub async fn open_mapping(
            &mut self,
            request: impl tonic::IntoRequest<super::OpenMappingRequest>,
        ) -> std::result::Result<
            tonic::Response<tonic::codec::Streaming<super::MappingState>>,
            tonic::Status,
        > {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::unknown(
                        format!("Service was not ready: {}", e.into()),
                    )
                })?;
            let codec = tonic_prost::ProstCodec::default();
            let path = http::uri::PathAndQuery::from_static(
                "/blockd.v1.BlockdDevices/OpenMapping",
            );
            let mut req = request.into_request();
            req.extensions_mut()
                .insert(GrpcMethod::new("blockd.v1.BlockdDevices", "OpenMapping"));
            self.inner.server_streaming(req, path, codec).await
        }
        /// Makes blockd serve a ublk device for an open mapping: it opens `/dev/ublkcINDEX` and fetches the requests of its
        /// only queue. The device must have been added with `UBLK_F_USER_COPY` and `UBLK_F_CMD_IOCTL_ENCODE`. The caller then
        /// starts the device, or ends its recovery. The call does nothing if blockd is serving the device already.
        ///
        /// blockd closes the character device when the kernel has aborted all fetch commands, which stopping the device does.
        pub async fn serve_ublk(
            &mut self,
            request: impl tonic::IntoRequest<super::ServeUblkRequest>,
        ) -> std::result::Result<
            tonic::Response<super::ServeUblkResponse>,
            tonic::Status,
        > {
            crate::unary::call(&mut self.inner, "/blockd.v1.BlockdDevices/ServeUblk", request.into_request()).await
        }
        /// Closes the volume of a mapping and forgets its guest. The pending and all further requests of its ublk device
        /// fail at once. The call succeeds if the mapping is not open.
        pub async fn close_mapping(
            &mut self,
            request: impl tonic::IntoRequest<super::CloseMappingRequest>,
        ) -> std::result::Result<
            tonic::Response<super::CloseMappingResponse>,
            tonic::Status,
        > {
            crate::unary::call(&mut self.inner, "/blockd.v1.BlockdDevices/CloseMapping", request.into_request()).await
        }
    }
}
/// Generated server implementations.
pub mod blockd_devices_server {
    #![allow(
        unused_variables,
        dead_code,
        missing_docs,
        clippy::wildcard_imports,
        clippy::let_unit_value,
        clippy::double_must_use,
    )]
    use tonic::codegen::*;
    /// Generated trait containing gRPC methods that should be implemented for use with BlockdDevicesServer.
    #[async_trait]
    pub trait BlockdDevices: std::marker::Send + std::marker::Sync + 'static {
        /// Creates a vhost-user-blk socket for a volume, or returns the one that exists with the same options. The socket
        /// persists over restarts. The volume is opened only while a hypervisor is connected.
        async fn attach_vhost_user(
            &self,
            request: tonic::Request<super::AttachVhostUserRequest>,
        ) -> std::result::Result<tonic::Response<super::VhostUserExport>, tonic::Status>;
        /// Removes a vhost-user-blk socket.
        async fn detach_vhost_user(
            &self,
            request: tonic::Request<super::DetachVhostUserRequest>,
        ) -> std::result::Result<
            tonic::Response<super::DetachVhostUserResponse>,
            tonic::Status,
        >;
        /// Forgets the guests of a volume that have lost their connection and whose exit blockd cannot see.
        async fn forget_guests(
            &self,
            request: tonic::Request<super::ForgetGuestsRequest>,
        ) -> std::result::Result<
            tonic::Response<super::ForgetGuestsResponse>,
            tonic::Status,
        >;
        /// Lists the vhost-user-blk sockets, sorted by volume.
        async fn list_vhost_user(
            &self,
            request: tonic::Request<super::ListVhostUserRequest>,
        ) -> std::result::Result<
            tonic::Response<super::VhostUserExports>,
            tonic::Status,
        >;
        /// Server streaming response type for the OpenMapping method.
        type OpenMappingStream: tonic::codegen::tokio_stream::Stream<
                Item = std::result::Result<super::MappingState, tonic::Status>,
            >
            + std::marker::Send
            + 'static;
        /// Opens a volume for a kernel block device, unless it is open under this id already. The first message is sent
        /// when the volume is open, and another whenever the state changes. If the volume cannot be opened, the stream ends
        /// with error E2400.
        ///
        /// The volume stays open until `CloseMapping` or until blockd exits, even if the caller goes away. After a restart
        /// of blockd, the same id continues the same guest, which is fenced if another guest has used the volume meanwhile.
        /// An NBD connection belongs to that guest if its socket is bound to the abstract address
        /// `blockd-mapping-ID-SUFFIX`, with the id as 16 hexadecimal digits and any suffix.
        async fn open_mapping(
            &self,
            request: tonic::Request<super::OpenMappingRequest>,
        ) -> std::result::Result<
            tonic::Response<Self::OpenMappingStream>,
            tonic::Status,
        >;
        /// Makes blockd serve a ublk device for an open mapping: it opens `/dev/ublkcINDEX` and fetches the requests of its
        /// only queue. The device must have been added with `UBLK_F_USER_COPY` and `UBLK_F_CMD_IOCTL_ENCODE`. The caller then
        /// starts the device, or ends its recovery. The call does nothing if blockd is serving the device already.
        ///
        /// blockd closes the character device when the kernel has aborted all fetch commands, which stopping the device does.
        async fn serve_ublk(
            &self,
            request: tonic::Request<super::ServeUblkRequest>,
        ) -> std::result::Result<
            tonic::Response<super::ServeUblkResponse>,
            tonic::Status,
        >;
        /// Closes the volume of a mapping and forgets its guest. The pending and all further requests of its ublk device
        /// fail at once. The call succeeds if the mapping is not open.
        async fn close_mapping(
            &self,
            request: tonic::Request<super::CloseMappingRequest>,
        ) -> std::result::Result<
            tonic::Response<super::CloseMappingResponse>,
            tonic::Status,
        >;
    }
    /// Manages the vhost-user-blk sockets and the kernel block devices of one node.
    #[derive(Debug)]
    pub struct BlockdDevicesServer<T> {
        inner: Arc<T>,
        accept_compression_encodings: EnabledCompressionEncodings,
        send_compression_encodings: EnabledCompressionEncodings,
        max_decoding_message_size: Option<usize>,
        max_encoding_message_size: Option<usize>,
    }
    impl<T> BlockdDevicesServer<T> {
        pub fn new(inner: T) -> Self {
            Self::from_arc(Arc::new(inner))
        }
        pub fn from_arc(inner: Arc<T>) -> Self {
            Self {
                inner,
                accept_compression_encodings: Default::default(),
                send_compression_encodings: Default::default(),
                max_decoding_message_size: None,
                max_encoding_message_size: None,
            }
        }
        pub fn with_interceptor<F>(
            inner: T,
            interceptor: F,
        ) -> InterceptedService<Self, F>
        where
            F: tonic::service::Interceptor,
        {
            InterceptedService::new(Self::new(inner), interceptor)
        }
        /// Enable decompressing requests with the given encoding.
        #[must_use]
        pub fn accept_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.accept_compression_encodings.enable(encoding);
            self
        }
        /// Compress responses with the given encoding, if the client supports it.
        #[must_use]
        pub fn send_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.send_compression_encodings.enable(encoding);
            self
        }
        /// Limits the maximum size of a decoded message.
        ///
        /// Default: `4MB`
        #[must_use]
        pub fn max_decoding_message_size(mut self, limit: usize) -> Self {
            self.max_decoding_message_size = Some(limit);
            self
        }
        /// Limits the maximum size of an encoded message.
        ///
        /// Default: `usize::MAX`
        #[must_use]
        pub fn max_encoding_message_size(mut self, limit: usize) -> Self {
            self.max_encoding_message_size = Some(limit);
            self
        }
    }
    impl<T, B> tonic::codegen::Service<http::Request<B>> for BlockdDevicesServer<T>
    where
        T: BlockdDevices,
        B: Body<Data = Bytes> + std::marker::Send + 'static,
        B::Error: Into<StdError> + std::marker::Send + 'static,
    {
        type Response = http::Response<tonic::body::Body>;
        type Error = std::convert::Infallible;
        type Future = BoxFuture<Self::Response, Self::Error>;
        fn poll_ready(
            &mut self,
            _cx: &mut Context<'_>,
        ) -> Poll<std::result::Result<(), Self::Error>> {
            Poll::Ready(Ok(()))
        }
        fn call(&mut self, req: http::Request<B>) -> Self::Future {
            match req.uri().path() {
                "/blockd.v1.BlockdDevices/AttachVhostUser" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as BlockdDevices>::attach_vhost_user(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.BlockdDevices/DetachVhostUser" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as BlockdDevices>::detach_vhost_user(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.BlockdDevices/ForgetGuests" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as BlockdDevices>::forget_guests(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.BlockdDevices/ListVhostUser" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as BlockdDevices>::list_vhost_user(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.BlockdDevices/OpenMapping" => {
                    #[allow(non_camel_case_types)]
                    struct OpenMappingSvc<T: BlockdDevices>(pub Arc<T>);
                    impl<
                        T: BlockdDevices,
                    > tonic::server::ServerStreamingService<super::OpenMappingRequest>
                    for OpenMappingSvc<T> {
                        type Response = super::MappingState;
                        type ResponseStream = T::OpenMappingStream;
                        type Future = BoxFuture<
                            tonic::Response<Self::ResponseStream>,
                            tonic::Status,
                        >;
                        fn call(
                            &mut self,
                            request: tonic::Request<super::OpenMappingRequest>,
                        ) -> Self::Future {
                            let inner = Arc::clone(&self.0);
                            let fut = async move {
                                <T as BlockdDevices>::open_mapping(&inner, request).await
                            };
                            Box::pin(fut)
                        }
                    }
                    let accept_compression_encodings = self.accept_compression_encodings;
                    let send_compression_encodings = self.send_compression_encodings;
                    let max_decoding_message_size = self.max_decoding_message_size;
                    let max_encoding_message_size = self.max_encoding_message_size;
                    let inner = self.inner.clone();
                    let fut = async move {
                        let method = OpenMappingSvc(inner);
                        let codec = tonic_prost::ProstCodec::default();
                        let mut grpc = tonic::server::Grpc::new(codec)
                            .apply_compression_config(
                                accept_compression_encodings,
                                send_compression_encodings,
                            )
                            .apply_max_message_size_config(
                                max_decoding_message_size,
                                max_encoding_message_size,
                            );
                        let res = grpc.server_streaming(method, req).await;
                        Ok(res)
                    };
                    Box::pin(fut)
                }
                "/blockd.v1.BlockdDevices/ServeUblk" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as BlockdDevices>::serve_ublk(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.BlockdDevices/CloseMapping" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as BlockdDevices>::close_mapping(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                _ => {
                    Box::pin(async move {
                        let mut response = http::Response::new(
                            tonic::body::Body::default(),
                        );
                        let headers = response.headers_mut();
                        headers
                            .insert(
                                tonic::Status::GRPC_STATUS,
                                (tonic::Code::Unimplemented as i32).into(),
                            );
                        headers
                            .insert(
                                http::header::CONTENT_TYPE,
                                tonic::metadata::GRPC_CONTENT_TYPE,
                            );
                        Ok(response)
                    })
                }
            }
        }
    }
    impl<T> Clone for BlockdDevicesServer<T> {
        fn clone(&self) -> Self {
            let inner = self.inner.clone();
            Self {
                inner,
                accept_compression_encodings: self.accept_compression_encodings,
                send_compression_encodings: self.send_compression_encodings,
                max_decoding_message_size: self.max_decoding_message_size,
                max_encoding_message_size: self.max_encoding_message_size,
            }
        }
    }
    /// Generated gRPC service name
    pub const SERVICE_NAME: &str = "blockd.v1.BlockdDevices";
    impl<T> tonic::server::NamedService for BlockdDevicesServer<T> {
        const NAME: &'static str = SERVICE_NAME;
    }
}
/// Generated client implementations.
pub mod node_service_client {
    #![allow(
        unused_variables,
        dead_code,
        missing_docs,
        clippy::wildcard_imports,
        clippy::let_unit_value,
        clippy::double_must_use,
    )]
    use tonic::codegen::*;
    use tonic::codegen::http::Uri;
    /// The interface between storage nodes and metad. Every metad serves it, but only the leader handles requests.
    /// The others return UNAVAILABLE with `ErrorDetail.leader` set. The client needs the certificate of a node, and
    /// can act only as that node.
    #[derive(Debug, Clone)]
    pub struct NodeServiceClient<T> {
        inner: tonic::client::Grpc<T>,
    }
    impl NodeServiceClient<tonic::transport::Channel> {
        /// Attempt to create a new client by connecting to a given endpoint.
        pub async fn connect<D>(dst: D) -> Result<Self, tonic::transport::Error>
        where
            D: TryInto<tonic::transport::Endpoint>,
            D::Error: Into<StdError>,
        {
            let conn = tonic::transport::Endpoint::new(dst)?.connect().await?;
            Ok(Self::new(conn))
        }
    }
    impl<T> NodeServiceClient<T>
    where
        T: tonic::client::GrpcService<tonic::body::Body>,
        T::Error: Into<StdError>,
        T::ResponseBody: Body<Data = Bytes> + std::marker::Send + 'static,
        <T::ResponseBody as Body>::Error: Into<StdError> + std::marker::Send,
    {
        pub fn new(inner: T) -> Self {
            let inner = tonic::client::Grpc::new(inner);
            Self { inner }
        }
        pub fn with_origin(inner: T, origin: Uri) -> Self {
            let inner = tonic::client::Grpc::with_origin(inner, origin);
            Self { inner }
        }
        pub fn with_interceptor<F>(
            inner: T,
            interceptor: F,
        ) -> NodeServiceClient<InterceptedService<T, F>>
        where
            F: tonic::service::Interceptor,
            T::ResponseBody: Default,
            T: tonic::codegen::Service<
                http::Request<tonic::body::Body>,
                Response = http::Response<
                    <T as tonic::client::GrpcService<tonic::body::Body>>::ResponseBody,
                >,
            >,
            <T as tonic::codegen::Service<
                http::Request<tonic::body::Body>,
            >>::Error: Into<StdError> + std::marker::Send + std::marker::Sync,
        {
            NodeServiceClient::new(InterceptedService::new(inner, interceptor))
        }
        /// Compress requests with the given encoding.
        ///
        /// This requires the server to support it otherwise it might respond with an
        /// error.
        #[must_use]
        pub fn send_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.inner = self.inner.send_compressed(encoding);
            self
        }
        /// Enable decompressing responses.
        #[must_use]
        pub fn accept_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.inner = self.inner.accept_compressed(encoding);
            self
        }
        /// Limits the maximum size of a decoded message.
        ///
        /// Default: `4MB`
        #[must_use]
        pub fn max_decoding_message_size(mut self, limit: usize) -> Self {
            self.inner = self.inner.max_decoding_message_size(limit);
            self
        }
        /// Limits the maximum size of an encoded message.
        ///
        /// Default: `usize::MAX`
        #[must_use]
        pub fn max_encoding_message_size(mut self, limit: usize) -> Self {
            self.inner = self.inner.max_encoding_message_size(limit);
            self
        }
        /// Registers the node, its data address and its drives. blockd calls it at every start and whenever a drive
        /// is added. The call is idempotent.
        pub async fn register(
            &mut self,
            request: impl tonic::IntoRequest<super::RegisterRequest>,
        ) -> std::result::Result<
            tonic::Response<super::RegisterResponse>,
            tonic::Status,
        > {
            crate::unary::call(&mut self.inner, "/blockd.v1.NodeService/Register", request.into_request()).await
        }
        /// Returns those of the given drives that were removed from the cluster or adopted by another node. A node asks
        /// about the drives that it cannot mount, so that it stops searching for them.
        pub async fn removed_drives(
            &mut self,
            request: impl tonic::IntoRequest<super::DriveIds>,
        ) -> std::result::Result<tonic::Response<super::DriveIds>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.NodeService/RemovedDrives", request.into_request()).await
        }
        /// Gives the calling node a drive that another node no longer uses, with its replicas. The call is idempotent.
        pub async fn adopt_drive(
            &mut self,
            request: impl tonic::IntoRequest<super::AdoptDriveRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.NodeService/AdoptDrive", request.into_request()).await
        }
        /// Sends one `proto::control` request and returns its response.
        pub async fn call(
            &mut self,
            request: impl tonic::IntoRequest<super::NodeRequest>,
        ) -> std::result::Result<tonic::Response<super::NodeResponse>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.NodeService/Call", request.into_request()).await
        }
        /// Streams cluster updates to one blockd process, starting with the current state. The stream ends when this
        /// metad loses leadership, and the node then opens a new one on the new leader.
        pub async fn watch(
            &mut self,
            request: impl tonic::IntoRequest<super::WatchRequest>,
        ) -> std::result::Result<
            tonic::Response<tonic::codec::Streaming<super::WatchEvent>>,
            tonic::Status,
        > {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::unknown(
                        format!("Service was not ready: {}", e.into()),
                    )
                })?;
            let codec = tonic_prost::ProstCodec::default();
            let path = http::uri::PathAndQuery::from_static(
                "/blockd.v1.NodeService/Watch",
            );
            let mut req = request.into_request();
            req.extensions_mut()
                .insert(GrpcMethod::new("blockd.v1.NodeService", "Watch"));
            self.inner.server_streaming(req, path, codec).await
        }
        /// Delivers the node's measurements.
        pub async fn report(
            &mut self,
            request: impl tonic::IntoRequest<super::NodeReport>,
        ) -> std::result::Result<tonic::Response<super::ReportResponse>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.NodeService/Report", request.into_request()).await
        }
        /// Streams the leader's orders for examinations. The stream ends when this metad loses leadership.
        pub async fn examinations(
            &mut self,
            request: impl tonic::IntoRequest<super::ExaminationsRequest>,
        ) -> std::result::Result<
            tonic::Response<tonic::codec::Streaming<super::ExaminationOrder>>,
            tonic::Status,
        > {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::unknown(
                        format!("Service was not ready: {}", e.into()),
                    )
                })?;
            let codec = tonic_prost::ProstCodec::default();
            let path = http::uri::PathAndQuery::from_static(
                "/blockd.v1.NodeService/Examinations",
            );
            let mut req = request.into_request();
            req.extensions_mut()
                .insert(GrpcMethod::new("blockd.v1.NodeService", "Examinations"));
            self.inner.server_streaming(req, path, codec).await
        }
        /// Delivers the result of an examination.
        pub async fn examined(
            &mut self,
            request: impl tonic::IntoRequest<super::NodeExamination>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.NodeService/Examined", request.into_request()).await
        }
        /// Looks up a token that a client has presented to the node's metrics page.
        pub async fn check_api_token(
            &mut self,
            request: impl tonic::IntoRequest<super::CheckApiTokenRequest>,
        ) -> std::result::Result<
            tonic::Response<super::CheckApiTokenResponse>,
            tonic::Status,
        > {
            crate::unary::call(&mut self.inner, "/blockd.v1.NodeService/CheckApiToken", request.into_request()).await
        }
        /// Reports for the audit log that a remote client has opened a volume, or was denied access to a port of the node.
        pub async fn report_access(
            &mut self,
            request: impl tonic::IntoRequest<super::AuditRecord>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.NodeService/ReportAccess", request.into_request()).await
        }
    }
}
/// Generated server implementations.
pub mod node_service_server {
    #![allow(
        unused_variables,
        dead_code,
        missing_docs,
        clippy::wildcard_imports,
        clippy::let_unit_value,
        clippy::double_must_use,
    )]
    use tonic::codegen::*;
    /// Generated trait containing gRPC methods that should be implemented for use with NodeServiceServer.
    #[async_trait]
    pub trait NodeService: std::marker::Send + std::marker::Sync + 'static {
        /// Registers the node, its data address and its drives. blockd calls it at every start and whenever a drive
        /// is added. The call is idempotent.
        async fn register(
            &self,
            request: tonic::Request<super::RegisterRequest>,
        ) -> std::result::Result<
            tonic::Response<super::RegisterResponse>,
            tonic::Status,
        >;
        /// Returns those of the given drives that were removed from the cluster or adopted by another node. A node asks
        /// about the drives that it cannot mount, so that it stops searching for them.
        async fn removed_drives(
            &self,
            request: tonic::Request<super::DriveIds>,
        ) -> std::result::Result<tonic::Response<super::DriveIds>, tonic::Status>;
        /// Gives the calling node a drive that another node no longer uses, with its replicas. The call is idempotent.
        async fn adopt_drive(
            &self,
            request: tonic::Request<super::AdoptDriveRequest>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status>;
        /// Sends one `proto::control` request and returns its response.
        async fn call(
            &self,
            request: tonic::Request<super::NodeRequest>,
        ) -> std::result::Result<tonic::Response<super::NodeResponse>, tonic::Status>;
        /// Server streaming response type for the Watch method.
        type WatchStream: tonic::codegen::tokio_stream::Stream<
                Item = std::result::Result<super::WatchEvent, tonic::Status>,
            >
            + std::marker::Send
            + 'static;
        /// Streams cluster updates to one blockd process, starting with the current state. The stream ends when this
        /// metad loses leadership, and the node then opens a new one on the new leader.
        async fn watch(
            &self,
            request: tonic::Request<super::WatchRequest>,
        ) -> std::result::Result<tonic::Response<Self::WatchStream>, tonic::Status>;
        /// Delivers the node's measurements.
        async fn report(
            &self,
            request: tonic::Request<super::NodeReport>,
        ) -> std::result::Result<tonic::Response<super::ReportResponse>, tonic::Status>;
        /// Server streaming response type for the Examinations method.
        type ExaminationsStream: tonic::codegen::tokio_stream::Stream<
                Item = std::result::Result<super::ExaminationOrder, tonic::Status>,
            >
            + std::marker::Send
            + 'static;
        /// Streams the leader's orders for examinations. The stream ends when this metad loses leadership.
        async fn examinations(
            &self,
            request: tonic::Request<super::ExaminationsRequest>,
        ) -> std::result::Result<
            tonic::Response<Self::ExaminationsStream>,
            tonic::Status,
        >;
        /// Delivers the result of an examination.
        async fn examined(
            &self,
            request: tonic::Request<super::NodeExamination>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status>;
        /// Looks up a token that a client has presented to the node's metrics page.
        async fn check_api_token(
            &self,
            request: tonic::Request<super::CheckApiTokenRequest>,
        ) -> std::result::Result<
            tonic::Response<super::CheckApiTokenResponse>,
            tonic::Status,
        >;
        /// Reports for the audit log that a remote client has opened a volume, or was denied access to a port of the node.
        async fn report_access(
            &self,
            request: tonic::Request<super::AuditRecord>,
        ) -> std::result::Result<tonic::Response<super::Done>, tonic::Status>;
    }
    /// The interface between storage nodes and metad. Every metad serves it, but only the leader handles requests.
    /// The others return UNAVAILABLE with `ErrorDetail.leader` set. The client needs the certificate of a node, and
    /// can act only as that node.
    #[derive(Debug)]
    pub struct NodeServiceServer<T> {
        inner: Arc<T>,
        accept_compression_encodings: EnabledCompressionEncodings,
        send_compression_encodings: EnabledCompressionEncodings,
        max_decoding_message_size: Option<usize>,
        max_encoding_message_size: Option<usize>,
    }
    impl<T> NodeServiceServer<T> {
        pub fn new(inner: T) -> Self {
            Self::from_arc(Arc::new(inner))
        }
        pub fn from_arc(inner: Arc<T>) -> Self {
            Self {
                inner,
                accept_compression_encodings: Default::default(),
                send_compression_encodings: Default::default(),
                max_decoding_message_size: None,
                max_encoding_message_size: None,
            }
        }
        pub fn with_interceptor<F>(
            inner: T,
            interceptor: F,
        ) -> InterceptedService<Self, F>
        where
            F: tonic::service::Interceptor,
        {
            InterceptedService::new(Self::new(inner), interceptor)
        }
        /// Enable decompressing requests with the given encoding.
        #[must_use]
        pub fn accept_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.accept_compression_encodings.enable(encoding);
            self
        }
        /// Compress responses with the given encoding, if the client supports it.
        #[must_use]
        pub fn send_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.send_compression_encodings.enable(encoding);
            self
        }
        /// Limits the maximum size of a decoded message.
        ///
        /// Default: `4MB`
        #[must_use]
        pub fn max_decoding_message_size(mut self, limit: usize) -> Self {
            self.max_decoding_message_size = Some(limit);
            self
        }
        /// Limits the maximum size of an encoded message.
        ///
        /// Default: `usize::MAX`
        #[must_use]
        pub fn max_encoding_message_size(mut self, limit: usize) -> Self {
            self.max_encoding_message_size = Some(limit);
            self
        }
    }
    impl<T, B> tonic::codegen::Service<http::Request<B>> for NodeServiceServer<T>
    where
        T: NodeService,
        B: Body<Data = Bytes> + std::marker::Send + 'static,
        B::Error: Into<StdError> + std::marker::Send + 'static,
    {
        type Response = http::Response<tonic::body::Body>;
        type Error = std::convert::Infallible;
        type Future = BoxFuture<Self::Response, Self::Error>;
        fn poll_ready(
            &mut self,
            _cx: &mut Context<'_>,
        ) -> Poll<std::result::Result<(), Self::Error>> {
            Poll::Ready(Ok(()))
        }
        fn call(&mut self, req: http::Request<B>) -> Self::Future {
            match req.uri().path() {
                "/blockd.v1.NodeService/Register" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as NodeService>::register(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.NodeService/RemovedDrives" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as NodeService>::removed_drives(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.NodeService/AdoptDrive" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as NodeService>::adopt_drive(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.NodeService/Call" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as NodeService>::call(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.NodeService/Watch" => {
                    #[allow(non_camel_case_types)]
                    struct WatchSvc<T: NodeService>(pub Arc<T>);
                    impl<
                        T: NodeService,
                    > tonic::server::ServerStreamingService<super::WatchRequest>
                    for WatchSvc<T> {
                        type Response = super::WatchEvent;
                        type ResponseStream = T::WatchStream;
                        type Future = BoxFuture<
                            tonic::Response<Self::ResponseStream>,
                            tonic::Status,
                        >;
                        fn call(
                            &mut self,
                            request: tonic::Request<super::WatchRequest>,
                        ) -> Self::Future {
                            let inner = Arc::clone(&self.0);
                            let fut = async move {
                                <T as NodeService>::watch(&inner, request).await
                            };
                            Box::pin(fut)
                        }
                    }
                    let accept_compression_encodings = self.accept_compression_encodings;
                    let send_compression_encodings = self.send_compression_encodings;
                    let max_decoding_message_size = self.max_decoding_message_size;
                    let max_encoding_message_size = self.max_encoding_message_size;
                    let inner = self.inner.clone();
                    let fut = async move {
                        let method = WatchSvc(inner);
                        let codec = tonic_prost::ProstCodec::default();
                        let mut grpc = tonic::server::Grpc::new(codec)
                            .apply_compression_config(
                                accept_compression_encodings,
                                send_compression_encodings,
                            )
                            .apply_max_message_size_config(
                                max_decoding_message_size,
                                max_encoding_message_size,
                            );
                        let res = grpc.server_streaming(method, req).await;
                        Ok(res)
                    };
                    Box::pin(fut)
                }
                "/blockd.v1.NodeService/Report" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as NodeService>::report(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.NodeService/Examinations" => {
                    #[allow(non_camel_case_types)]
                    struct ExaminationsSvc<T: NodeService>(pub Arc<T>);
                    impl<
                        T: NodeService,
                    > tonic::server::ServerStreamingService<super::ExaminationsRequest>
                    for ExaminationsSvc<T> {
                        type Response = super::ExaminationOrder;
                        type ResponseStream = T::ExaminationsStream;
                        type Future = BoxFuture<
                            tonic::Response<Self::ResponseStream>,
                            tonic::Status,
                        >;
                        fn call(
                            &mut self,
                            request: tonic::Request<super::ExaminationsRequest>,
                        ) -> Self::Future {
                            let inner = Arc::clone(&self.0);
                            let fut = async move {
                                <T as NodeService>::examinations(&inner, request).await
                            };
                            Box::pin(fut)
                        }
                    }
                    let accept_compression_encodings = self.accept_compression_encodings;
                    let send_compression_encodings = self.send_compression_encodings;
                    let max_decoding_message_size = self.max_decoding_message_size;
                    let max_encoding_message_size = self.max_encoding_message_size;
                    let inner = self.inner.clone();
                    let fut = async move {
                        let method = ExaminationsSvc(inner);
                        let codec = tonic_prost::ProstCodec::default();
                        let mut grpc = tonic::server::Grpc::new(codec)
                            .apply_compression_config(
                                accept_compression_encodings,
                                send_compression_encodings,
                            )
                            .apply_max_message_size_config(
                                max_decoding_message_size,
                                max_encoding_message_size,
                            );
                        let res = grpc.server_streaming(method, req).await;
                        Ok(res)
                    };
                    Box::pin(fut)
                }
                "/blockd.v1.NodeService/Examined" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as NodeService>::examined(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.NodeService/CheckApiToken" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as NodeService>::check_api_token(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.NodeService/ReportAccess" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as NodeService>::report_access(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                _ => {
                    Box::pin(async move {
                        let mut response = http::Response::new(
                            tonic::body::Body::default(),
                        );
                        let headers = response.headers_mut();
                        headers
                            .insert(
                                tonic::Status::GRPC_STATUS,
                                (tonic::Code::Unimplemented as i32).into(),
                            );
                        headers
                            .insert(
                                http::header::CONTENT_TYPE,
                                tonic::metadata::GRPC_CONTENT_TYPE,
                            );
                        Ok(response)
                    })
                }
            }
        }
    }
    impl<T> Clone for NodeServiceServer<T> {
        fn clone(&self) -> Self {
            let inner = self.inner.clone();
            Self {
                inner,
                accept_compression_encodings: self.accept_compression_encodings,
                send_compression_encodings: self.send_compression_encodings,
                max_decoding_message_size: self.max_decoding_message_size,
                max_encoding_message_size: self.max_encoding_message_size,
            }
        }
    }
    /// Generated gRPC service name
    pub const SERVICE_NAME: &str = "blockd.v1.NodeService";
    impl<T> tonic::server::NamedService for NodeServiceServer<T> {
        const NAME: &'static str = SERVICE_NAME;
    }
}
/// Generated client implementations.
pub mod raft_service_client {
    #![allow(
        unused_variables,
        dead_code,
        missing_docs,
        clippy::wildcard_imports,
        clippy::let_unit_value,
        clippy::double_must_use,
    )]
    use tonic::codegen::*;
    use tonic::codegen::http::Uri;
    /// The transport of the Raft protocol.
    #[derive(Debug, Clone)]
    pub struct RaftServiceClient<T> {
        inner: tonic::client::Grpc<T>,
    }
    impl RaftServiceClient<tonic::transport::Channel> {
        /// Attempt to create a new client by connecting to a given endpoint.
        pub async fn connect<D>(dst: D) -> Result<Self, tonic::transport::Error>
        where
            D: TryInto<tonic::transport::Endpoint>,
            D::Error: Into<StdError>,
        {
            let conn = tonic::transport::Endpoint::new(dst)?.connect().await?;
            Ok(Self::new(conn))
        }
    }
    impl<T> RaftServiceClient<T>
    where
        T: tonic::client::GrpcService<tonic::body::Body>,
        T::Error: Into<StdError>,
        T::ResponseBody: Body<Data = Bytes> + std::marker::Send + 'static,
        <T::ResponseBody as Body>::Error: Into<StdError> + std::marker::Send,
    {
        pub fn new(inner: T) -> Self {
            let inner = tonic::client::Grpc::new(inner);
            Self { inner }
        }
        pub fn with_origin(inner: T, origin: Uri) -> Self {
            let inner = tonic::client::Grpc::with_origin(inner, origin);
            Self { inner }
        }
        pub fn with_interceptor<F>(
            inner: T,
            interceptor: F,
        ) -> RaftServiceClient<InterceptedService<T, F>>
        where
            F: tonic::service::Interceptor,
            T::ResponseBody: Default,
            T: tonic::codegen::Service<
                http::Request<tonic::body::Body>,
                Response = http::Response<
                    <T as tonic::client::GrpcService<tonic::body::Body>>::ResponseBody,
                >,
            >,
            <T as tonic::codegen::Service<
                http::Request<tonic::body::Body>,
            >>::Error: Into<StdError> + std::marker::Send + std::marker::Sync,
        {
            RaftServiceClient::new(InterceptedService::new(inner, interceptor))
        }
        /// Compress requests with the given encoding.
        ///
        /// This requires the server to support it otherwise it might respond with an
        /// error.
        #[must_use]
        pub fn send_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.inner = self.inner.send_compressed(encoding);
            self
        }
        /// Enable decompressing responses.
        #[must_use]
        pub fn accept_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.inner = self.inner.accept_compressed(encoding);
            self
        }
        /// Limits the maximum size of a decoded message.
        ///
        /// Default: `4MB`
        #[must_use]
        pub fn max_decoding_message_size(mut self, limit: usize) -> Self {
            self.inner = self.inner.max_decoding_message_size(limit);
            self
        }
        /// Limits the maximum size of an encoded message.
        ///
        /// Default: `usize::MAX`
        #[must_use]
        pub fn max_encoding_message_size(mut self, limit: usize) -> Self {
            self.inner = self.inner.max_encoding_message_size(limit);
            self
        }
        /// Raft's AppendEntries call, which also serves as the heartbeat.
        pub async fn append(
            &mut self,
            request: impl tonic::IntoRequest<super::RaftRequest>,
        ) -> std::result::Result<tonic::Response<super::RaftResponse>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.RaftService/Append", request.into_request()).await
        }
        /// Raft's RequestVote call.
        pub async fn vote(
            &mut self,
            request: impl tonic::IntoRequest<super::RaftRequest>,
        ) -> std::result::Result<tonic::Response<super::RaftResponse>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.RaftService/Vote", request.into_request()).await
        }
        /// Asks whether the receiver can connect to the sender, and whether it would vote for the sender. A leader
        /// that is being stopped also uses it to make the receiver start an election.
        pub async fn probe(
            &mut self,
            request: impl tonic::IntoRequest<super::RaftRequest>,
        ) -> std::result::Result<tonic::Response<super::RaftResponse>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.RaftService/Probe", request.into_request()).await
        }
        /// Tests whether large messages pass in both directions, and returns the receiver's condition. It needs neither the
        /// receiver's disk nor its Raft instance. The payload of the response repeats the padding.
        pub async fn check_peer(
            &mut self,
            request: impl tonic::IntoRequest<super::CheckPeerRequest>,
        ) -> std::result::Result<tonic::Response<super::RaftResponse>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.RaftService/CheckPeer", request.into_request()).await
        }
        /// Makes the receiver use new addresses for some members until the Raft log records them.
        pub async fn readdress(
            &mut self,
            request: impl tonic::IntoRequest<super::RaftRequest>,
        ) -> std::result::Result<tonic::Response<super::RaftResponse>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.RaftService/Readdress", request.into_request()).await
        }
        /// Asks a witness for the state of its package, or orders a step of an upgrade. Other hosts get such orders through
        /// their blockd.
        pub async fn order_witness(
            &mut self,
            request: impl tonic::IntoRequest<super::HostOrder>,
        ) -> std::result::Result<tonic::Response<super::HostState>, tonic::Status> {
            crate::unary::call(&mut self.inner, "/blockd.v1.RaftService/OrderWitness", request.into_request()).await
        }
        /// Transfers a complete Raft snapshot to a follower that is too far behind for log replication.
        pub async fn snapshot(
            &mut self,
            request: impl tonic::IntoStreamingRequest<Message = super::SnapshotPart>,
        ) -> std::result::Result<tonic::Response<super::RaftResponse>, tonic::Status> {
            self.inner
                .ready()
                .await
                .map_err(|e| {
                    tonic::Status::unknown(
                        format!("Service was not ready: {}", e.into()),
                    )
                })?;
            let codec = tonic_prost::ProstCodec::default();
            let path = http::uri::PathAndQuery::from_static(
                "/blockd.v1.RaftService/Snapshot",
            );
            let mut req = request.into_streaming_request();
            req.extensions_mut()
                .insert(GrpcMethod::new("blockd.v1.RaftService", "Snapshot"));
            self.inner.client_streaming(req, path, codec).await
        }
    }
}
/// Generated server implementations.
pub mod raft_service_server {
    #![allow(
        unused_variables,
        dead_code,
        missing_docs,
        clippy::wildcard_imports,
        clippy::let_unit_value,
        clippy::double_must_use,
    )]
    use tonic::codegen::*;
    /// Generated trait containing gRPC methods that should be implemented for use with RaftServiceServer.
    #[async_trait]
    pub trait RaftService: std::marker::Send + std::marker::Sync + 'static {
        /// Raft's AppendEntries call, which also serves as the heartbeat.
        async fn append(
            &self,
            request: tonic::Request<super::RaftRequest>,
        ) -> std::result::Result<tonic::Response<super::RaftResponse>, tonic::Status>;
        /// Raft's RequestVote call.
        async fn vote(
            &self,
            request: tonic::Request<super::RaftRequest>,
        ) -> std::result::Result<tonic::Response<super::RaftResponse>, tonic::Status>;
        /// Asks whether the receiver can connect to the sender, and whether it would vote for the sender. A leader
        /// that is being stopped also uses it to make the receiver start an election.
        async fn probe(
            &self,
            request: tonic::Request<super::RaftRequest>,
        ) -> std::result::Result<tonic::Response<super::RaftResponse>, tonic::Status>;
        /// Tests whether large messages pass in both directions, and returns the receiver's condition. It needs neither the
        /// receiver's disk nor its Raft instance. The payload of the response repeats the padding.
        async fn check_peer(
            &self,
            request: tonic::Request<super::CheckPeerRequest>,
        ) -> std::result::Result<tonic::Response<super::RaftResponse>, tonic::Status>;
        /// Makes the receiver use new addresses for some members until the Raft log records them.
        async fn readdress(
            &self,
            request: tonic::Request<super::RaftRequest>,
        ) -> std::result::Result<tonic::Response<super::RaftResponse>, tonic::Status>;
        /// Asks a witness for the state of its package, or orders a step of an upgrade. Other hosts get such orders through
        /// their blockd.
        async fn order_witness(
            &self,
            request: tonic::Request<super::HostOrder>,
        ) -> std::result::Result<tonic::Response<super::HostState>, tonic::Status>;
        /// Transfers a complete Raft snapshot to a follower that is too far behind for log replication.
        async fn snapshot(
            &self,
            request: tonic::Request<tonic::Streaming<super::SnapshotPart>>,
        ) -> std::result::Result<tonic::Response<super::RaftResponse>, tonic::Status>;
    }
    /// The transport of the Raft protocol.
    #[derive(Debug)]
    pub struct RaftServiceServer<T> {
        inner: Arc<T>,
        accept_compression_encodings: EnabledCompressionEncodings,
        send_compression_encodings: EnabledCompressionEncodings,
        max_decoding_message_size: Option<usize>,
        max_encoding_message_size: Option<usize>,
    }
    impl<T> RaftServiceServer<T> {
        pub fn new(inner: T) -> Self {
            Self::from_arc(Arc::new(inner))
        }
        pub fn from_arc(inner: Arc<T>) -> Self {
            Self {
                inner,
                accept_compression_encodings: Default::default(),
                send_compression_encodings: Default::default(),
                max_decoding_message_size: None,
                max_encoding_message_size: None,
            }
        }
        pub fn with_interceptor<F>(
            inner: T,
            interceptor: F,
        ) -> InterceptedService<Self, F>
        where
            F: tonic::service::Interceptor,
        {
            InterceptedService::new(Self::new(inner), interceptor)
        }
        /// Enable decompressing requests with the given encoding.
        #[must_use]
        pub fn accept_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.accept_compression_encodings.enable(encoding);
            self
        }
        /// Compress responses with the given encoding, if the client supports it.
        #[must_use]
        pub fn send_compressed(mut self, encoding: CompressionEncoding) -> Self {
            self.send_compression_encodings.enable(encoding);
            self
        }
        /// Limits the maximum size of a decoded message.
        ///
        /// Default: `4MB`
        #[must_use]
        pub fn max_decoding_message_size(mut self, limit: usize) -> Self {
            self.max_decoding_message_size = Some(limit);
            self
        }
        /// Limits the maximum size of an encoded message.
        ///
        /// Default: `usize::MAX`
        #[must_use]
        pub fn max_encoding_message_size(mut self, limit: usize) -> Self {
            self.max_encoding_message_size = Some(limit);
            self
        }
    }
    impl<T, B> tonic::codegen::Service<http::Request<B>> for RaftServiceServer<T>
    where
        T: RaftService,
        B: Body<Data = Bytes> + std::marker::Send + 'static,
        B::Error: Into<StdError> + std::marker::Send + 'static,
    {
        type Response = http::Response<tonic::body::Body>;
        type Error = std::convert::Infallible;
        type Future = BoxFuture<Self::Response, Self::Error>;
        fn poll_ready(
            &mut self,
            _cx: &mut Context<'_>,
        ) -> Poll<std::result::Result<(), Self::Error>> {
            Poll::Ready(Ok(()))
        }
        fn call(&mut self, req: http::Request<B>) -> Self::Future {
            match req.uri().path() {
                "/blockd.v1.RaftService/Append" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as RaftService>::append(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.RaftService/Vote" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as RaftService>::vote(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.RaftService/Probe" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as RaftService>::probe(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.RaftService/CheckPeer" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as RaftService>::check_peer(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.RaftService/Readdress" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as RaftService>::readdress(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.RaftService/OrderWitness" => {
                    let inner = Arc::clone(&self.inner);
                    let limits = (self.max_decoding_message_size, self.max_encoding_message_size);
                    let handler = |request| async move { <T as RaftService>::order_witness(&inner, request).await };
                    crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)
                }
                "/blockd.v1.RaftService/Snapshot" => {
                    #[allow(non_camel_case_types)]
                    struct SnapshotSvc<T: RaftService>(pub Arc<T>);
                    impl<
                        T: RaftService,
                    > tonic::server::ClientStreamingService<super::SnapshotPart>
                    for SnapshotSvc<T> {
                        type Response = super::RaftResponse;
                        type Future = BoxFuture<
                            tonic::Response<Self::Response>,
                            tonic::Status,
                        >;
                        fn call(
                            &mut self,
                            request: tonic::Request<
                                tonic::Streaming<super::SnapshotPart>,
                            >,
                        ) -> Self::Future {
                            let inner = Arc::clone(&self.0);
                            let fut = async move {
                                <T as RaftService>::snapshot(&inner, request).await
                            };
                            Box::pin(fut)
                        }
                    }
                    let accept_compression_encodings = self.accept_compression_encodings;
                    let send_compression_encodings = self.send_compression_encodings;
                    let max_decoding_message_size = self.max_decoding_message_size;
                    let max_encoding_message_size = self.max_encoding_message_size;
                    let inner = self.inner.clone();
                    let fut = async move {
                        let method = SnapshotSvc(inner);
                        let codec = tonic_prost::ProstCodec::default();
                        let mut grpc = tonic::server::Grpc::new(codec)
                            .apply_compression_config(
                                accept_compression_encodings,
                                send_compression_encodings,
                            )
                            .apply_max_message_size_config(
                                max_decoding_message_size,
                                max_encoding_message_size,
                            );
                        let res = grpc.client_streaming(method, req).await;
                        Ok(res)
                    };
                    Box::pin(fut)
                }
                _ => {
                    Box::pin(async move {
                        let mut response = http::Response::new(
                            tonic::body::Body::default(),
                        );
                        let headers = response.headers_mut();
                        headers
                            .insert(
                                tonic::Status::GRPC_STATUS,
                                (tonic::Code::Unimplemented as i32).into(),
                            );
                        headers
                            .insert(
                                http::header::CONTENT_TYPE,
                                tonic::metadata::GRPC_CONTENT_TYPE,
                            );
                        Ok(response)
                    })
                }
            }
        }
    }
    impl<T> Clone for RaftServiceServer<T> {
        fn clone(&self) -> Self {
            let inner = self.inner.clone();
            Self {
                inner,
                accept_compression_encodings: self.accept_compression_encodings,
                send_compression_encodings: self.send_compression_encodings,
                max_decoding_message_size: self.max_decoding_message_size,
                max_encoding_message_size: self.max_encoding_message_size,
            }
        }
    }
    /// Generated gRPC service name
    pub const SERVICE_NAME: &str = "blockd.v1.RaftService";
    impl<T> tonic::server::NamedService for RaftServiceServer<T> {
        const NAME: &'static str = SERVICE_NAME;
    }
}
