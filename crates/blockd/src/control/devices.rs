//! The `BlockdDevices` service: vhost-user-blk sockets, and the volumes behind kernel block devices.

use super::change_bases::lookup_of;
use super::mappings::MappingTable;
use super::member::Member;
use super::sockets::Sockets;
use errors::{ErrorCode, Failure, exit};
use event_loop::export::Exports;
use event_loop::export::handle::Handle;
use event_loop::export::mapping::State;
use event_loop::export::vhost_user::{Options, Target};
use event_loop::ring::Ring;
use event_loop::ring::tag::Tag;
use grpc::v1;
use grpc::v1::blockd_devices_server::BlockdDevices;
use proto::control::{MetaRefusal, MetaResponse};
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

/// The kernel's `UBLK_MAX_QUEUE_DEPTH`.
const UBLK_DEPTH_MAX: u16 = 1 << 12;

type Result<T> = std::result::Result<T, Status>;

/// Implements the service.
pub(super) struct Devices {
    pub member: Arc<Member>,
    pub sockets: Sockets,
    pub mappings: Arc<MappingTable>,
    pub nbd_socket: String,
}

/// Builds a refusal that has no separate cause.
pub(super) fn error(code: ErrorCode, message: String, fix: impl Into<String>) -> Status {
    grpc::error::refusal(Failure::new(code, message).fix(fix))
}

/// Waits for the response of a shard.
async fn from_shard<T>(response: oneshot::Receiver<T>) -> Result<T> {
    response.await.map_err(|_| Status::unavailable("blockd is shutting down"))
}

/// Runs `function` on every shard, and returns the results.
pub(super) async fn on_shards<T: Send + 'static>(
    member: &Member,
    function: impl FnOnce(&mut Exports, &mut Ring<Tag>) -> T + Clone + Send + 'static,
) -> Result<Vec<T>> {
    let mut results = Vec::new();
    for shard in 0..member.shards().count() {
        results.push(from_shard(Handle(member.shards().get(shard).clone()).call(function.clone())).await?);
    }
    Ok(results)
}

impl Devices {
    /// Looks up a volume or snapshot, which also ensures that its name is safe in a path.
    async fn identify(&self, name: &str) -> Result<Target> {
        let kind = if name.contains('@') { "snapshot" } else { "volume" };
        match self.member.look_up(&lookup_of(name)).await {
            MetaResponse::Snapshot(ref found) if let Some(level) = found.levels.first() => {
                Ok(Target::Snapshot(level.branch, level.generation))
            }
            MetaResponse::Volumes(ref volumes)
                if let Some(found) = volumes.iter().find(|volume| volume.name == name) =>
            {
                Ok(Target::Volume(found.volume))
            }
            MetaResponse::Volumes(_)
            | MetaResponse::Refused(MetaRefusal::NoSuchVolume | MetaRefusal::NoSuchSnapshot) => {
                let message = format!("{kind} {name} does not exist");
                Err(error(ErrorCode::NOT_FOUND, message, format!("blockctl {kind} list")))
            }
            _ => {
                let message = format!("cannot look up {kind} {name}: blockd cannot reach a cluster leader");
                Err(error(ErrorCode::NO_LEADER, message, "blockctl status"))
            }
        }
    }
}

/// Converts the refusal of a mapping, whose first sentence is the problem and whose rest is the remedy.
fn refusal(text: &str) -> Status {
    let (message, fix) = text.split_once(". ").unwrap_or((text, "run the command again"));
    error(ErrorCode::DEVICE_NOT_OPENED, message.into(), fix)
}

#[tonic::async_trait]
impl BlockdDevices for Devices {
    async fn attach_vhost_user(
        &self,
        request: Request<v1::AttachVhostUserRequest>,
    ) -> Result<Response<v1::VhostUserExport>> {
        let is_dry_run = request.metadata().contains_key(grpc::dry_run::HEADER);
        let v1::AttachVhostUserRequest { volume, serial, read_only } = request.into_inner();
        if serial.len() > event_loop::virtio::SERIAL_MAX
            || !serial.bytes().all(|byte| byte.is_ascii_graphic())
        {
            let fix = "use at most 20 printable ASCII characters, without spaces";
            return Err(error(ErrorCode::USAGE, format!("invalid serial number {serial:?}"), fix));
        }
        let target = self.identify(&volume).await?;
        let read_only = read_only || volume.contains('@');
        self.sockets
            .attach(Options { volume, serial, read_only, target }, is_dry_run)
            .await
            .map(Response::new)
    }

    async fn detach_vhost_user(
        &self,
        request: Request<v1::DetachVhostUserRequest>,
    ) -> Result<Response<v1::DetachVhostUserResponse>> {
        let is_dry_run = request.metadata().contains_key(grpc::dry_run::HEADER);
        let v1::DetachVhostUserRequest { volume, force } = request.into_inner();
        self.sockets.detach(volume, force, is_dry_run).await?;
        Ok(Response::new(v1::DetachVhostUserResponse {}))
    }

    async fn forget_guests(
        &self,
        request: Request<v1::ForgetGuestsRequest>,
    ) -> Result<Response<v1::ForgetGuestsResponse>> {
        let volume = request.into_inner().volume;
        let name = volume.clone();
        // All shards share the records.
        let shard = Handle(self.member.shards().get(0).clone());
        let guests = from_shard(shard.call(move |exports, _| exports.hub.forget_lost(&name))).await?;
        if guests == 0 {
            let message = format!("volume {volume} has no lost guest on this host");
            let fix = "run the command on the host to which the guest was connected";
            return Err(error(ErrorCode::NOT_FOUND, message, fix));
        }
        tracing::warn!(volume, guests, "an administrator has declared the lost guests dead");
        Ok(Response::new(v1::ForgetGuestsResponse {}))
    }

    async fn list_vhost_user(
        &self,
        _: Request<v1::ListVhostUserRequest>,
    ) -> Result<Response<v1::VhostUserExports>> {
        Ok(Response::new(v1::VhostUserExports { exports: self.sockets.list().await? }))
    }

    type OpenMappingStream = ReceiverStream<Result<v1::MappingState>>;

    async fn open_mapping(
        &self,
        request: Request<v1::OpenMappingRequest>,
    ) -> Result<Response<Self::OpenMappingStream>> {
        let v1::OpenMappingRequest { id, volume } = request.into_inner();
        let mappings = self.mappings.clone();
        let (sender, receiver) = mpsc::channel(1);
        let nbd_socket = self.nbd_socket.clone();
        tokio::spawn(async move {
            let Some(mut states) = mappings.open(id, &volume).await else { return };
            loop {
                let state = states.borrow_and_update().clone();
                let message = match state {
                    State::Opening | State::OtherShard(_) => None,
                    State::Open { size, read_only, fenced } => {
                        let pid = std::process::id();
                        let nbd_socket = nbd_socket.clone();
                        Some(Ok(v1::MappingState { size, read_only, fenced, pid, nbd_socket }))
                    }
                    State::Refused(text) => Some(Err(refusal(&text))),
                };
                if let Some(message) = message {
                    let _ = sender.send(message).await;
                }
                tokio::select! {
                    changed = states.changed() => if changed.is_err() { return },
                    () = sender.closed() => return,
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn serve_ublk(
        &self,
        request: Request<v1::ServeUblkRequest>,
    ) -> Result<Response<v1::ServeUblkResponse>> {
        let v1::ServeUblkRequest { id, index, queue_depth } = request.into_inner();
        let depth = u16::try_from(queue_depth).ok().filter(|depth| (1..=UBLK_DEPTH_MAX).contains(depth));
        let depth = depth.ok_or_else(|| Status::invalid_argument("the queue depth is out of range"))?;
        let shared = tokio::task::spawn_blocking(move || os::helper::share_ublk(index)).await;
        let served = match shared.unwrap_or_else(|error| Err(error.into())) {
            Ok(()) => from_shard(self.mappings.serve_ublk(id, index, depth)).await?,
            refused => refused,
        };
        served.map_err(|cause| {
            let message = format!("blockd cannot serve /dev/ublkc{index}: {cause}");
            grpc::error::refusal(
                Failure::new(ErrorCode::UBLK_FAILED, message)
                    .with_exit(exit::for_io(&cause))
                    .fix("map the volume with --method nbd"),
            )
        })?;
        Ok(Response::new(v1::ServeUblkResponse {}))
    }

    async fn close_mapping(
        &self,
        request: Request<v1::CloseMappingRequest>,
    ) -> Result<Response<v1::CloseMappingResponse>> {
        from_shard(self.mappings.close(request.into_inner().id)).await?;
        Ok(Response::new(v1::CloseMappingResponse {}))
    }
}
