//! The node's admin API: the gRPC services on the admin socket, and the `/metrics` and `/healthz` pages.
//!
//! The handlers hold no state. They combine a status snapshot from the shard with the cluster information
//! that [`Member`] has cached.

use super::adoption;
use super::health::{self, SHARD_UNRESPONSIVE};
use super::member::Member;
use super::mount::{self, MountError};
use super::refusal::refusal;
use crate::monitoring::metrics;
use crate::tools::format;
use axum::http::StatusCode;
use event_loop::status::Status;
use event_loop::to_shard::ToShard;
use grpc::v1::blockd_admin_server::{BlockdAdmin, BlockdAdminServer};
use grpc::v1::{
    AddDriveRequest, AddDriveResponse, BlockdAttaching, BlockdDrive, BlockdExport, BlockdPeer, BlockdSession,
    BlockdSessions, BlockdSessionsRequest, BlockdStatus, BlockdStatusRequest, ResyncProgress, SessionKind,
    SessionState, ShutdownRequest, ShutdownResponse,
};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;
use tonic::service::Routes;
use tonic::{Request, Response, Status as RpcStatus};

/// Properties of the node that are constant for the life of the process.
pub struct NodeInfo {
    /// Path of the NBD socket.
    pub nbd_socket: String,
    /// When the process started.
    pub started: Instant,
}

/// Implements the `BlockdAdmin` service.
struct Admin {
    member: Arc<Member>,
    info: Arc<NodeInfo>,
}

/// Returns the read-only HTTP routes, which both the admin socket and the admin TCP port serve.
pub fn pages(member: &Arc<Member>) -> Routes {
    let for_metrics = member.clone();
    let for_health = member.clone();
    let pages = axum::Router::new()
        .route("/metrics", axum::routing::get(move || async move { metrics::respond(&for_metrics).await }))
        .route("/healthz", axum::routing::get(move || async move { health_page(&for_health).await }));
    Routes::from(pages)
}

/// Returns all routes of the admin socket. The socket's file permissions are the only access control.
pub fn routes(member: &Arc<Member>, info: &Arc<NodeInfo>) -> Routes {
    let admin = Admin { member: member.clone(), info: info.clone() };
    pages(member).add_service(BlockdAdminServer::new(admin))
}

type RpcResult<T> = Result<Response<T>, RpcStatus>;

/// Responds with 200 if the shard is responsive and there are no problems, and otherwise with 503 and one
/// line per problem.
async fn health_page(member: &Member) -> (StatusCode, String) {
    let problems = match member.shard_status().await {
        Some(status) => Vec::from_iter(health::problems(member, &status).into_iter().map(|one| one.text)),
        None => vec![SHARD_UNRESPONSIVE.into()],
    };
    if problems.is_empty() {
        (StatusCode::OK, "ok\n".into())
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, problems.join("\n") + "\n")
    }
}

fn millis(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn session_kind(kind: proto::control::SessionKind) -> SessionKind {
    match kind {
        proto::control::SessionKind::Guest => SessionKind::Guest,
        proto::control::SessionKind::Maintenance => SessionKind::Maintenance,
    }
}

/// Returns the number of slices for a new drive. `requested` is 0 for the default.
async fn choose_slices(
    member: &Arc<Member>,
    path: &std::path::Path,
    requested: u32,
) -> Result<u8, RpcStatus> {
    let requested = u8::try_from(requested).ok().filter(|count| *count <= proto::limits::SLICES_MAX);
    let requested = requested.ok_or_else(|| RpcStatus::invalid_argument("too many slices"))?;
    if requested > 0 {
        return Ok(requested);
    }
    let path = path.to_owned();
    blocking(member, move |_| Ok(event_loop::device::slices::default_count(&path))).await
}

/// Runs a step of a mount on a thread that may block.
async fn blocking<T: Send + 'static>(
    member: &Arc<Member>,
    step: impl FnOnce(&Member) -> Result<T, MountError> + Send + 'static,
) -> Result<T, RpcStatus> {
    let member = member.clone();
    let result = tokio::task::spawn_blocking(move || step(&member)).await;
    result.map_err(|e| RpcStatus::internal(e.to_string()))?.map_err(|e| refusal(&e))
}

/// Mounts a drive, and formats it first if requested. Returns `None` if a dry run has passed.
pub(crate) async fn add_drive(
    member: &Arc<Member>,
    request: AddDriveRequest,
    is_dry_run: bool,
) -> Result<Option<AddDriveResponse>, RpcStatus> {
    let path = PathBuf::from(&request.path);
    if !path.is_absolute() {
        return Err(RpcStatus::invalid_argument("the drive path must be absolute"));
    }
    if !super::pools::is_valid(&request.pool) {
        return Err(RpcStatus::invalid_argument("the name of the pool is not valid"));
    }
    if request.format && request.force.is_empty() {
        let path = path.clone();
        blocking(member, move |member| mount::check_persistence(member, &path)).await?;
    }
    let slices = if request.format { choose_slices(member, &path, request.slices).await? } else { 1 };
    let options = request.format.then(|| format::FormatOptions {
        slices,
        tool: format::Tool::Blockctl,
        cluster: member.cluster,
        node: member.node,
        size: None,
        preallocate: false,
        force: !request.force.is_empty(),
    });
    if is_dry_run {
        blocking(member, move |member| match mount::check(member, &path, options.as_ref()) {
            Err(error) if adoption::is_needed(member, &error) => adoption::adopt(member, &path, true),
            result => result,
        })
        .await?;
        return Ok(None);
    }
    let added = blocking(member, move |member| {
        member.mounts.claims().wait_until_released(&path);
        let add = || mount::add(member, &path, options.as_ref(), &request.force, &request.pool);
        match add() {
            Err(error) if adoption::is_needed(member, &error) => {
                adoption::adopt(member, &path, false).and_then(|()| add())
            }
            result => result,
        }
    });
    let mount::Mounted { drive, size, slices } = added.await?;
    if !member.is_accepted(drive).await {
        return Err(refusal(&MountError::Removed(request.path.into())));
    }
    Ok(Some(AddDriveResponse { drive: drive.0, capacity: size, slices: slices.into() }))
}

impl Admin {
    async fn shard(&self) -> Result<Status, RpcStatus> {
        self.member.shard_status().await.ok_or_else(|| RpcStatus::deadline_exceeded(SHARD_UNRESPONSIVE))
    }
}

#[tonic::async_trait]
impl BlockdAdmin for Admin {
    async fn status(&self, _: Request<BlockdStatusRequest>) -> RpcResult<BlockdStatus> {
        let status = self.shard().await?;
        let snapshot = self.member.snapshot();
        let drives = health::drives(&self.member, &status);
        let reported = snapshot.whole_drives();
        let drives = drives.iter().map(|drive| {
            let reported = reported.iter().find(|t| t.drive.0 == drive.drive);
            BlockdDrive {
                drive: drive.drive,
                path: drive.path.clone(),
                capacity: drive.capacity,
                used: reported.map_or(0, |t| t.used),
                state: drive.state.into(),
                reason: drive.reason.clone(),
                since_ms: millis(drive.state_age),
            }
        });
        let attaching = status.attaching.iter().map(|attachment| BlockdAttaching {
            volume: attachment.volume.clone(),
            kind: session_kind(attachment.kind).into(),
            since_ms: health::ago(attachment.since).as_millis(),
            reason: attachment.reason.clone(),
            exports: u32::try_from(attachment.exports).unwrap_or(u32::MAX),
            requests: attachment.queued_requests as u64,
        });
        let peers = snapshot.nodes.iter().filter(|n| n.node != self.member.node).map(|n| BlockdPeer {
            node: n.node.0,
            address: n.address.clone(),
            connected: snapshot.reaches.contains(&n.node),
        });
        let exports = status.exports.iter().map(|export| BlockdExport {
            volume: export.volume.clone(),
            clients: u32::try_from(export.clients).unwrap_or(u32::MAX),
        });
        let metad = self.member.metad.last_response();
        Ok(Response::new(BlockdStatus {
            node: self.member.node.0,
            name: self.member.name(),
            cluster: self.member.cluster.0.to_be_bytes().to_vec(),
            process: self.member.process.0,
            data_address: self.member.registration.data_address.clone(),
            nbd_socket: self.info.nbd_socket.clone(),
            version: crate::VERSION.into(),
            uptime_ms: millis(self.info.started.elapsed()),
            drives: drives.collect(),
            peers: peers.collect(),
            metad_ago_ms: metad.as_ref().map_or(0, |(_, ago)| millis(*ago)),
            metad: metad.map(|(address, _)| address).unwrap_or_default(),
            problems: health::problems(&self.member, &status),
            attaching: attaching.collect(),
            exports: exports.collect(),
            awaits_admission: self.member.awaits_admission(),
        }))
    }

    async fn add_drive(&self, request: Request<AddDriveRequest>) -> RpcResult<AddDriveResponse> {
        let is_dry_run = request.metadata().contains_key(grpc::dry_run::HEADER);
        let added = add_drive(&self.member, request.into_inner(), is_dry_run).await?;
        added.map(Response::new).ok_or_else(grpc::dry_run::passed)
    }

    async fn sessions(&self, _: Request<BlockdSessionsRequest>) -> RpcResult<BlockdSessions> {
        let status = self.shard().await?;
        let snapshot = self.member.snapshot();
        let sessions = snapshot.sessions.iter().map(|session| {
            let export = status.exports.iter().find(|e| e.branch == Some(session.branch));
            BlockdSession {
                branch: session.branch.0,
                volume: export.map(|e| e.volume.clone()).unwrap_or_default(),
                epoch: session.epoch.0,
                kind: session_kind(session.kind).into(),
                state: match session.state {
                    proto::control::SessionState::Opening => SessionState::Opening,
                    proto::control::SessionState::Serving => SessionState::Serving,
                    proto::control::SessionState::Closing => SessionState::Closing,
                }
                .into(),
                clients: export.map_or(0, |e| u32::try_from(e.clients).unwrap_or(u32::MAX)),
                in_flight: export.map_or(0, |e| e.in_flight as u64),
                degraded_chunks: session.degraded_chunks,
                resync: Some(ResyncProgress {
                    left_bytes: session.resync_left,
                    moved_bytes: session.resync_moved,
                    rate: session.resync_rate,
                }),
                wait_reason: session.waiting.clone().unwrap_or_default(),
            }
        });
        Ok(Response::new(BlockdSessions { sessions: sessions.collect() }))
    }

    async fn shutdown(&self, request: Request<ShutdownRequest>) -> RpcResult<ShutdownResponse> {
        tracing::warn!(reason = request.into_inner().reason, "shutdown requested through the admin socket");
        self.member.shards().broadcast(|| ToShard::Stop);
        Ok(Response::new(ShutdownResponse {}))
    }
}
