//! Implements `NodeService`, the API that blockd uses. `node.proto` documents the calls.

use super::execute::outcome;
use super::leadership::Leadership;
use super::provisioning::NbdAddresses;
use super::{cache, pools};
use crate::access::gate;
use crate::driver::Driver;
use crate::features::access::settings;
use crate::monitoring::Observer;
use crate::raft::network::encode;
use crate::rpc::RpcResult;
use crate::rpc::convert::refused;
use cluster::exports::{access, hosts};
use cluster::stored::{DriveMove, NodeAdded, NodeBuild, NodeRegister, NodeRejoin, SliceMounts};
use cluster::{AdminRefusal, AdminResponse, Op};
use grpc::v1::node_service_server::NodeService;
use grpc::v1::{
    self, DriveIds, NodeRequest, NodeResponse, RegisterDrive, RegisterRequest, RegisterResponse, WatchEvent,
    WatchRequest,
};
use proto::compat::{self, Build};
use proto::control::{MetaRequest, MetaResponse};
use proto::{BranchId, ClusterId, DriveId, Epoch, MountId, NodeId, ProcessNumber, PublicKeyId};
use schema::placement::parse_media;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};

pub struct NodeRpc {
    pub driver: Driver,
    pub leadership: Leadership,
    pub nbd_addresses: NbdAddresses,
    pub observer: Arc<Observer>,
    pub members: super::members::Members,
}

/// The identity that the sender of a request claims.
#[derive(Clone, Copy)]
enum Claim {
    Node(NodeId),
    OwnerOf(DriveId),
    HolderOf(BranchId, Epoch),
    /// Any node may send the request.
    Nothing,
}

fn claim(request: &MetaRequest) -> Claim {
    match request {
        MetaRequest::Heartbeat { node, .. }
        | MetaRequest::Stopped { node, .. }
        | MetaRequest::Clients { node, .. }
        | MetaRequest::Attach { node, .. }
        | MetaRequest::DamagedDrives { node, .. }
        | MetaRequest::DriveMounted { node, .. }
        | MetaRequest::Inventory { node, .. }
        | MetaRequest::Verification { node, .. }
        | MetaRequest::Measured { node, .. } => Claim::Node(*node),
        MetaRequest::RetentionStored { drive, .. }
        | MetaRequest::Deleted { drive, .. }
        | MetaRequest::Appraised { drive, .. }
        | MetaRequest::Examined { drive, .. }
        | MetaRequest::ReadBack { drive, .. } => Claim::OwnerOf(*drive),
        MetaRequest::Detach { branch, epoch, .. }
        | MetaRequest::HandOver { branch, epoch, .. }
        | MetaRequest::Propose { branch, epoch, .. }
        | MetaRequest::Created { branch, epoch, .. }
        | MetaRequest::Sealed { branch, epoch, .. }
        | MetaRequest::IdleReport { branch, epoch, .. }
        | MetaRequest::AbsentReplicas { branch, epoch, .. }
        | MetaRequest::ComparisonUndecided { branch, epoch }
        | MetaRequest::NeedSpace { branch, epoch, .. }
        | MetaRequest::Flattened { branch, epoch, .. }
        | MetaRequest::Shrunk { branch, epoch, .. }
        | MetaRequest::WritesLost { branch, epoch, .. } => Claim::HolderOf(*branch, *epoch),
        MetaRequest::Chunks { .. }
        | MetaRequest::Views { .. }
        | MetaRequest::ReserveSpace { .. }
        | MetaRequest::Snapshot { .. }
        | MetaRequest::Corruption { .. }
        | MetaRequest::Unlock { .. }
        | MetaRequest::Volumes { .. } => Claim::Nothing,
    }
}

/// Returns whether the request is served from the state or compared with it, which requires confirmed leadership.
fn is_read(request: &MetaRequest) -> bool {
    matches!(
        request,
        MetaRequest::Chunks { .. }
            | MetaRequest::Views { .. }
            | MetaRequest::Snapshot { .. }
            | MetaRequest::Volumes { .. }
            | MetaRequest::Unlock { .. }
            | MetaRequest::Inventory { .. }
    )
}

fn register_response(
    state: &cluster::MetaState,
    node: NodeId,
    cluster: ClusterId,
    metad: Vec<String>,
) -> RegisterResponse {
    let drives = state.drives().iter().filter(|(_, drive)| drive.node == node);
    RegisterResponse {
        node: node.0,
        name: state.node_name(node),
        cluster: cluster.0.to_be_bytes().to_vec(),
        metad,
        process: state.nodes().get(&node).map_or(0, |row| row.process.0),
        drives: drives
            .map(|(id, drive)| RegisterDrive {
                drive: id.0,
                capacity: drive.capacity,
                path: drive.path.clone(),
                ..RegisterDrive::default()
            })
            .collect(),
    }
}

impl NodeRpc {
    /// Returns the node that has sent the current request, unless the request claims to come from another. An
    /// unknown drive or an outdated epoch is left for the state machine to refuse.
    async fn sender(&self, claim: Claim) -> Result<NodeId, Status> {
        let node = gate::node()?;
        let entitled = match claim {
            Claim::Nothing => Ok(None),
            Claim::Node(claimed) => Ok(Some(claimed)),
            Claim::OwnerOf(drive) => {
                self.driver.read(move |state| Some(state.drives().get(&drive)?.node)).await
            }
            Claim::HolderOf(branch, epoch) => {
                let holder = move |state: &cluster::MetaState| {
                    Some(state.branches().get(&branch).filter(|row| row.epoch == epoch)?.session?.node)
                };
                self.driver.read(holder).await
            }
        };
        match entitled? {
            Some(other) if other != node => {
                Err(gate::forbidden(&grpc::pki::Subject::Node(node), &format!("act as node/{}", other.0)))
            }
            _ => Ok(node),
        }
    }

    /// Asks the metad of the node for its boot id, if a new process lacks the node's address. An ordinary
    /// restart does not wait for that.
    async fn metad_boot_id(
        &self,
        node: NodeId,
        request: &RegisterRequest,
    ) -> Result<Option<[u8; 16]>, Status> {
        use v1::RegistrationAttempt as Attempt;
        let known = self.driver.read(move |state| state.nodes().get(&node).cloned()).await?;
        let Some(row) = known else { return Ok(None) };
        let is_suspect = match request.attempt() {
            Attempt::First | Attempt::Deferred => row.address != request.data_address,
            Attempt::Unbound => true,
            Attempt::Unspecified | Attempt::Clone => false,
        };
        Ok(if is_suspect { self.members.boot_id_of(&row.name).await } else { None })
    }

    /// Updates the address of a node. A node that a restored state lacks is added back under its old id.
    async fn register_node(&self, request: &RegisterRequest) -> Result<NodeId, Status> {
        let node = self.sender(Claim::Node(NodeId(request.node))).await?;
        let metad_boot_id = self.metad_boot_id(node, request).await?;
        outcome(&self.leadership, self.driver.admit_process(request.clone(), metad_boot_id).await?)?;
        let identity = PublicKeyId(gate::peer()?.key);
        let zone = request.zone.clone();
        let address = request.data_address.clone();
        let process = ProcessNumber(request.process);
        // Guests wait while a restarted node registers, so nothing is committed unless it changes something.
        let known = self.driver.read(move |state| state.nodes().get(&node).cloned()).await?;
        if known.is_some_and(|row| {
            row.identity == identity
                && row.process <= process
                && row.address == address
                && (zone.is_empty() || row.zone == zone)
        }) {
            return Ok(node);
        }
        let op: Op = if self.driver.read(move |state| access::may_rejoin(state, node)).await? {
            NodeRejoin { node, name: request.name.clone(), zone, address, identity, process }.into()
        } else {
            NodeRegister { node, zone, address, identity, process }.into()
        };
        let added = self.submit(op).await?.get::<NodeAdded>().map_err(|refusal| refused(&refusal))?;
        Ok(added.node)
    }

    /// Returns whether the drive is new or belongs to `node`, after repeating a move that a restored backup lacks.
    /// Any other drive stays unconfirmed, but must not keep the node and its other drives out of the cluster.
    async fn may_register(&self, node: NodeId, drive: DriveId) -> Result<bool, Status> {
        if !self.driver.read(move |state| state.is_on_other_node(drive, node)).await? {
            return Ok(true);
        }
        let is_awaited = self.driver.read(move |state| state.awaits_inventory(drive)).await?;
        if !is_awaited {
            return Ok(false);
        }
        Ok(match self.plan_drive_move(drive, node, BTreeMap::new()).await {
            Ok(Some(op)) => self.submit(op).await.is_ok(),
            Ok(None) => true,
            Err(_) => false,
        })
    }

    /// Checks that node `to` may use the drive on whose slices it has found these `mounts`. Returns the command that
    /// takes the drive from another node, if one is needed.
    async fn plan_drive_move(
        &self,
        drive: DriveId,
        to: NodeId,
        mounts: BTreeMap<DriveId, Vec<MountId>>,
    ) -> Result<Option<Op>, Status> {
        let plan = self.driver.view(move |view| -> Result<Option<Op>, AdminRefusal> {
            hosts::check_drive_move(view, drive, to, &mounts)?;
            let mounts = mounts.into_iter().map(|(slice, mounts)| SliceMounts { slice, mounts }).collect();
            // A drive that the metadata lacks, as after a restore, is added when its new node registers it.
            Ok(view.state.is_on_other_node(drive, to).then(|| DriveMove { drive, to, mounts }.into()))
        });
        let plan = plan.await?;
        // The check relies on heartbeats, which only the leader receives.
        self.leadership.check()?;
        plan.map_err(|refusal| refused(&refusal))
    }

    /// Records the program that the node runs, unless it is unchanged.
    async fn register_build(&self, node: NodeId, build: Build) -> Result<(), Status> {
        let known = self.driver.read(move |state| state.nodes().get(&node)?.build.clone()).await?;
        if known.as_ref() != Some(&build) {
            self.submit(NodeBuild { node, build }.into()).await?;
        }
        Ok(())
    }

    /// Commits a command. The caller has confirmed the leadership once for all commands of its call.
    async fn submit(&self, op: Op) -> Result<AdminResponse, Status> {
        outcome(&self.leadership, self.driver.submit(None, None, op).await?)
    }
}

#[tonic::async_trait]
impl NodeService for NodeRpc {
    async fn register(&self, request: Request<RegisterRequest>) -> RpcResult<RegisterResponse> {
        let request = request.into_inner();
        self.leadership.confirm().await?;
        let cluster = self.driver.read(|s| s.header().cluster.as_ref().map(|c| c.id)).await?;
        let cluster = cluster.ok_or_else(|| refused(&AdminRefusal::NoCluster))?;
        let reported = request.cluster[..].try_into().ok().map(|id| ClusterId(u128::from_be_bytes(id)));
        if reported != Some(cluster) {
            return Err(refused(&AdminRefusal::ClusterMismatch {
                node: NodeId(request.node),
                reported,
                cluster,
            }));
        }
        let build = Build::reported(&request.version, request.level_min, request.level_max);
        let admitted = self.driver.read(move |state| state.admit_build("blockd", &build).map(|()| build));
        let build = admitted.await?.map_err(|refusal| refused(&refusal))?;
        let node = self.register_node(&request).await?;
        self.register_build(node, build).await?;
        for drive in &request.drives {
            let id = DriveId(drive.drive);
            // Skip a removed drive. The node learns of the removal when it asks metad to confirm the mount.
            if self.driver.read(move |s| s.was_removed(id)).await? || !self.may_register(node, id).await? {
                continue;
            }
            let known =
                self.driver.read(move |s| s.drives().contains_key(&id).then(|| s.media_of(id))).await?;
            if known != Some(parse_media(&drive.media).ok()) {
                self.submit(pools::registration(node, drive)).await?;
            }
        }
        let metad = self.leadership.member_addresses();
        let response = self.driver.read(move |state| register_response(state, node, cluster, metad));
        Ok(Response::new(response.await?))
    }

    async fn adopt_drive(&self, request: Request<v1::AdoptDriveRequest>) -> RpcResult<v1::Done> {
        self.leadership.confirm().await?;
        let v1::AdoptDriveRequest { drive, slices, check_only } = request.into_inner();
        let history = |slice: v1::MountHistory| {
            (DriveId(slice.drive), Vec::from_iter(slice.mounts.into_iter().map(MountId)))
        };
        let mounts = slices.into_iter().map(history).collect();
        let to = gate::node()?;
        let plan = self.plan_drive_move(DriveId(drive), to, mounts).await?;
        if !check_only && let Some(op) = plan {
            self.submit(op).await?;
        }
        Ok(Response::new(v1::Done {}))
    }

    async fn removed_drives(&self, request: Request<DriveIds>) -> RpcResult<DriveIds> {
        self.leadership.confirm().await?;
        let node = gate::node()?;
        let mut drives = request.into_inner().drives;
        let removed = self.driver.read(move |state| {
            // Restored metadata knows where a drive is only once the drive has reported.
            let has_moved = |id| state.is_on_other_node(id, node) && !state.awaits_inventory(id);
            drives.retain(|id| state.was_removed(DriveId(*id)) || has_moved(DriveId(*id)));
            DriveIds { drives }
        });
        Ok(Response::new(removed.await?))
    }

    async fn call(&self, request: Request<NodeRequest>) -> RpcResult<NodeResponse> {
        let call = request.into_inner();
        let request: MetaRequest = compat::decode(&call.request)
            .map_err(|e| Status::invalid_argument(format!("malformed request: {e}")))?;
        if is_read(&request) {
            self.leadership.confirm().await?;
        } else {
            self.leadership.check()?;
        }
        let from = self.sender(claim(&request)).await?;
        let mut metad = Vec::new();
        if let MetaRequest::Heartbeat { node, .. } = request {
            metad = self.leadership.member_addresses();
            self.driver.report_clock(node, call.wall_ms);
        }
        let result = match request {
            MetaRequest::Unlock { keys } => crate::features::keys::unlock(&self.members, keys).await?,
            request => self.driver.handle_node_request(from, request).await?,
        };
        if result == MetaResponse::Unavailable {
            self.leadership.check()?;
        }
        Ok(Response::new(NodeResponse { response: encode(&result), metad }))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<WatchEvent, Status>> + Send>>;

    async fn watch(&self, request: Request<WatchRequest>) -> RpcResult<Self::WatchStream> {
        self.leadership.check()?;
        let WatchRequest { node, process, nbd_address } = request.into_inner();
        let node = self.sender(Claim::Node(NodeId(node))).await?;
        self.nbd_addresses.set(node, nbd_address);
        let updates = ReceiverStream::new(self.driver.watch(node, ProcessNumber(process)));
        let events = updates.map(|update| Ok(WatchEvent { update: encode(&update) }));
        Ok(Response::new(Box::pin(events)))
    }

    async fn report(&self, request: Request<v1::NodeReport>) -> RpcResult<v1::ReportResponse> {
        self.leadership.check()?;
        let node = gate::node()?;
        let report = request.into_inner();
        self.nbd_addresses.set(node, report.nbd_address.clone());
        let response = self.observer.record(node, report);
        let read = self.driver.read(move |state| v1::ReportResponse {
            drives: pools::drive_records(state, node),
            cache: Some(cache::settings(state)),
            remote_nbd: state.settings().remote_nbd,
            ..response
        });
        Ok(Response::new(read.await?))
    }

    type ExaminationsStream = ReceiverStream<Result<v1::ExaminationOrder, Status>>;

    async fn examinations(&self, _: Request<v1::ExaminationsRequest>) -> RpcResult<Self::ExaminationsStream> {
        // In this order, a loss of leadership either ends the stream or fails the call.
        let orders = self.observer.examinations.subscribe(gate::node()?);
        self.leadership.check()?;
        Ok(Response::new(ReceiverStream::new(orders)))
    }

    async fn examined(&self, request: Request<v1::NodeExamination>) -> RpcResult<v1::Done> {
        self.leadership.check()?;
        self.observer.examinations.deliver(gate::node()?, request.into_inner());
        Ok(Response::new(v1::Done {}))
    }

    async fn report_access(&self, request: Request<v1::AuditRecord>) -> RpcResult<v1::Done> {
        self.leadership.check()?;
        let node = gate::caller().map(|caller| caller.entry.caller).unwrap_or_default();
        self.driver.recorder.record_for_node(&node, request.into_inner()).map(|()| Response::new(v1::Done {}))
    }

    async fn check_api_token(
        &self,
        request: Request<v1::CheckApiTokenRequest>,
    ) -> RpcResult<v1::CheckApiTokenResponse> {
        self.leadership.check()?;
        Ok(Response::new(settings::check_token(&self.driver.roster(), &request.into_inner().hash)))
    }
}
