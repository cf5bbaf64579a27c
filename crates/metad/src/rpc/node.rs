//! Implements `NodeService`, the API that blockd uses. `node.proto` documents the calls.

use super::claims::Claims;
use super::cluster::refused;
use super::convert::parse_id;
use super::leadership::Leadership;
use crate::driver::{Driver, ShuttingDown};
use api::v1::node_service_server::NodeService;
use api::v1::{
    DriveIds, NodeRequest, NodeResponse, RegisterDrive, RegisterRequest, RegisterResponse, WatchEvent,
    WatchRequest,
};
use meta::{AdminRefusal, AdminRequest, AdminResponse};
use proto::control::{CONTROL_VERSION, MetaRequest, MetaResponse};
use proto::{ClusterId, DriveId, NodeId, ProcessNumber};
use std::pin::Pin;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};

pub struct NodeRpc {
    pub driver: Driver,
    pub leadership: Leadership,
    pub claims: Claims,
}

pub fn shutting_down(_: ShuttingDown) -> Status {
    Status::unavailable("metad is shutting down")
}

/// Returns the node that a request names as its sender, or node 0 if it names none.
fn sender(request: &MetaRequest) -> NodeId {
    match request {
        MetaRequest::Heartbeat { node, .. }
        | MetaRequest::Stopped { node, .. }
        | MetaRequest::Attach { node, .. }
        | MetaRequest::DriveMounted { node, .. }
        | MetaRequest::Inventory { node, .. }
        | MetaRequest::Verification { node, .. }
        | MetaRequest::Measured { node, .. } => *node,
        MetaRequest::Detach { .. }
        | MetaRequest::HandOver { .. }
        | MetaRequest::Propose { .. }
        | MetaRequest::Chunks { .. }
        | MetaRequest::Created { .. }
        | MetaRequest::Views { .. }
        | MetaRequest::Sealed { .. }
        | MetaRequest::ReserveSpace { .. }
        | MetaRequest::Flattened { .. }
        | MetaRequest::Shrunk { .. }
        | MetaRequest::WritesLost { .. }
        | MetaRequest::RetentionStored { .. }
        | MetaRequest::Snapshot { .. }
        | MetaRequest::Deleted { .. }
        | MetaRequest::Corruption { .. }
        | MetaRequest::Volumes { .. } => NodeId(0),
    }
}

/// Returns whether the request is served directly from the state, which requires confirmed leadership.
fn is_read(request: &MetaRequest) -> bool {
    matches!(
        request,
        MetaRequest::Chunks { .. }
            | MetaRequest::Views { .. }
            | MetaRequest::Snapshot { .. }
            | MetaRequest::Volumes { .. }
    )
}

fn register_response(
    state: &meta::MetaState,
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
            })
            .collect(),
    }
}

impl NodeRpc {
    /// Adds a new node if it has the join token, or updates the address of a known node if its identity
    /// matches. A node that a restored state lacks is added back under its old id.
    async fn register_node(&self, request: &RegisterRequest) -> Result<NodeId, Status> {
        let identity = u128::from_be_bytes(parse_id("identity", &request.identity)?);
        if identity == 0 {
            return Err(Status::invalid_argument("identity must not be 0"));
        }
        let (zone, address) = (request.zone.clone(), request.data_address.clone());
        let request = if request.node == 0 {
            let (name, token) = (request.name.clone(), Some(request.token.clone()));
            AdminRequest::NodeAdd { name, zone, address, identity, token }
        } else {
            let (node, process) = (NodeId(request.node), ProcessNumber(request.process));
            let returns =
                move |s: &meta::MetaState| !s.nodes().contains_key(&node) && s.is_lost_node_id(node);
            if self.driver.read(returns).await.map_err(shutting_down)? {
                let name = request.name.clone();
                AdminRequest::NodeRejoin { node, name, zone, address, identity, process }
            } else {
                AdminRequest::NodeRegister { node, zone, address, identity, process }
            }
        };
        match self.admin(request).await? {
            AdminResponse::NodeAdded { node, .. } => Ok(node),
            other => {
                Err(Status::internal(format!("unexpected response from the metadata service: {other:?}")))
            }
        }
    }

    async fn admin(&self, request: AdminRequest) -> Result<AdminResponse, Status> {
        match self.driver.handle_admin_request(None, None, request).await.map_err(shutting_down)? {
            None => Err(self.leadership.check().err().unwrap_or_else(|| api::error::not_leader(None))),
            Some(result) => result.map_err(|refusal| refused(&refusal)),
        }
    }
}

#[tonic::async_trait]
impl NodeService for NodeRpc {
    async fn register(
        &self,
        request: Request<RegisterRequest>,
    ) -> Result<Response<RegisterResponse>, Status> {
        let request = request.into_inner();
        self.claims.record(&request.cluster);
        if request.control_version != CONTROL_VERSION {
            return Err(refused(&AdminRefusal::ControlVersionMismatch {
                node_version: request.control_version,
                metad_version: CONTROL_VERSION,
            }));
        }
        self.leadership.confirm().await?;
        let cluster =
            self.driver.read(|s| s.header().cluster.as_ref().map(|c| c.id)).await.map_err(shutting_down)?;
        let cluster = cluster.ok_or_else(|| refused(&AdminRefusal::NoCluster))?;
        // A node that joins with the token may omit the cluster id. A node with an id must give it, because
        // node ids are unique only within a cluster.
        let claimed = if request.cluster.is_empty() {
            None
        } else {
            Some(ClusterId(u128::from_be_bytes(parse_id("cluster", &request.cluster)?)))
        };
        if claimed.map_or(request.node != 0, |claimed| claimed != cluster) {
            return Err(refused(&AdminRefusal::ClusterMismatch {
                node: NodeId(request.node),
                reported: claimed,
                cluster,
            }));
        }
        let node = self.register_node(&request).await?;
        for drive in &request.drives {
            let id = DriveId(drive.drive);
            // Skip a removed drive. The node learns of the removal when it asks metad to confirm the mount.
            if self.driver.read(move |s| s.was_removed(id)).await.map_err(shutting_down)? {
                continue;
            }
            self.admin(AdminRequest::DriveAdd {
                node,
                drive: id,
                capacity: drive.capacity,
                path: drive.path.clone(),
            })
            .await?;
        }
        let metad = self.leadership.member_addresses();
        let response = self.driver.read(move |state| register_response(state, node, cluster, metad));
        Ok(Response::new(response.await.map_err(shutting_down)?))
    }

    async fn removed_drives(&self, request: Request<DriveIds>) -> Result<Response<DriveIds>, Status> {
        // A removal is permanent, so even outdated state gives no wrong answer.
        self.leadership.check()?;
        let mut drives = request.into_inner().drives;
        let removed = self.driver.read(move |state| {
            drives.retain(|id| state.was_removed(DriveId(*id)));
            DriveIds { drives }
        });
        Ok(Response::new(removed.await.map_err(shutting_down)?))
    }

    async fn call(&self, request: Request<NodeRequest>) -> Result<Response<NodeResponse>, Status> {
        let call = request.into_inner();
        self.claims.record(&call.cluster);
        let request: MetaRequest = postcard::from_bytes(&call.request)
            .map_err(|e| Status::invalid_argument(format!("malformed request: {e}")))?;
        if is_read(&request) {
            self.leadership.confirm().await?;
        } else {
            self.leadership.check()?;
        }
        let mut metad = Vec::new();
        if let MetaRequest::Heartbeat { node, .. } = request {
            metad = self.leadership.member_addresses();
            self.driver.report_clock(node, call.wall_ms);
        }
        let result =
            self.driver.handle_node_request(sender(&request), request).await.map_err(shutting_down)?;
        if result == MetaResponse::Unavailable {
            self.leadership.check()?;
        }
        let response = postcard::to_stdvec(&result).expect("writing to a vector does not fail");
        Ok(Response::new(NodeResponse { response, metad }))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<WatchEvent, Status>> + Send>>;

    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        self.leadership.check()?;
        let WatchRequest { node, process } = request.into_inner();
        let updates = ReceiverStream::new(self.driver.watch(NodeId(node), ProcessNumber(process)));
        let events = updates.map(|update| {
            let update = postcard::to_stdvec(&update).expect("writing to a vector does not fail");
            Ok(WatchEvent { update })
        });
        Ok(Response::new(Box::pin(events)))
    }
}
