//! Implements `NodeService`, the API that blockd uses. `node.proto` documents the calls.

use super::cluster::{refused, register_answer};
use super::convert::sixteen;
use super::leadership::Lead;
use crate::driver::{Core, Gone};
use api::v1::node_service_server::NodeService;
use api::v1::{NodeAnswer, NodeCall, RegisterAnswer, RegisterRequest, WatchEvent, WatchRequest};
use meta::{AdminAnswer, AdminRefusal, AdminRequest};
use proto::control::{CONTROL, MetaAnswer, MetaRequest};
use proto::{ClusterId, DriveId, NodeId, ProcessNumber};
use std::pin::Pin;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};

pub struct NodeRpc {
    pub core: Core,
    pub lead: Lead,
}

pub fn gone(_: Gone) -> Status {
    Status::unavailable("metad is shutting down")
}

/// Returns the node that a request names as its sender, or node 0 if it names none.
fn sender(request: &MetaRequest) -> NodeId {
    match request {
        MetaRequest::Heartbeat { node, .. }
        | MetaRequest::Attach { node, .. }
        | MetaRequest::DriveOpened { node, .. }
        | MetaRequest::Found { node, .. }
        | MetaRequest::Measured { node, .. } => *node,
        MetaRequest::Detach { .. }
        | MetaRequest::HandOver { .. }
        | MetaRequest::Propose { .. }
        | MetaRequest::Chunks { .. }
        | MetaRequest::Created { .. }
        | MetaRequest::Views { .. }
        | MetaRequest::Sealed { .. }
        | MetaRequest::Cut { .. }
        | MetaRequest::Shrunk { .. }
        | MetaRequest::Lost { .. }
        | MetaRequest::Kept { .. }
        | MetaRequest::Snapshot { .. }
        | MetaRequest::Deleted { .. }
        | MetaRequest::Rot { .. }
        | MetaRequest::Volumes { .. } => NodeId(0),
    }
}

/// Returns whether the request is served directly from the state, which requires confirmed leadership.
fn reads(request: &MetaRequest) -> bool {
    matches!(
        request,
        MetaRequest::Chunks { .. }
            | MetaRequest::Views { .. }
            | MetaRequest::Snapshot { .. }
            | MetaRequest::Volumes { .. }
    )
}

impl NodeRpc {
    /// Adds a new node if it has the join token, or updates the address of a known node if its identity
    /// matches. A node that a restored state lacks is added back under its old id.
    async fn add(&self, r: &RegisterRequest) -> Result<NodeId, Status> {
        let identity = u128::from_be_bytes(sixteen("identity", &r.identity)?);
        if identity == 0 {
            return Err(Status::invalid_argument("identity must not be 0"));
        }
        let (zone, address) = (r.zone.clone(), r.data_address.clone());
        let request = if r.node == 0 {
            let (name, token) = (r.name.clone(), Some(r.token.clone()));
            AdminRequest::NodeAdd { name, zone, address, identity, token }
        } else {
            let (node, process) = (NodeId(r.node), ProcessNumber(r.process));
            let returns = move |s: &meta::MetaState| !s.nodes().contains_key(&node) && s.was_node(node);
            if self.core.look(returns).await.map_err(gone)? {
                let name = r.name.clone();
                AdminRequest::NodeReturn { node, name, zone, address, identity, process }
            } else {
                AdminRequest::NodeRegister { node, zone, address, identity, process }
            }
        };
        match self.admin(request).await? {
            AdminAnswer::NodeAdded { node, .. } => Ok(node),
            other => Err(Status::internal(format!("unexpected answer {other:?}"))),
        }
    }

    async fn admin(&self, request: AdminRequest) -> Result<AdminAnswer, Status> {
        match self.core.admin(None, request).await.map_err(gone)? {
            None => Err(self.lead.check().err().unwrap_or_else(|| api::error::not_leader(None))),
            Some(answer) => answer.map_err(|r| refused(&r)),
        }
    }
}

#[tonic::async_trait]
impl NodeService for NodeRpc {
    async fn register(&self, request: Request<RegisterRequest>) -> Result<Response<RegisterAnswer>, Status> {
        let r = request.into_inner();
        if r.control != CONTROL {
            return Err(refused(&AdminRefusal::OtherControl { said: r.control, known: CONTROL }));
        }
        self.lead.confirm().await?;
        let cluster = self.core.look(|s| s.head().cluster.as_ref().map(|c| c.id)).await.map_err(gone)?;
        let cluster = cluster.ok_or_else(|| refused(&AdminRefusal::NoCluster))?;
        // A node that joins with the token may omit the cluster id. A node with an id must give it, because
        // node ids are unique only within a cluster.
        let said = if r.cluster.is_empty() {
            None
        } else {
            Some(ClusterId(u128::from_be_bytes(sixteen("cluster", &r.cluster)?)))
        };
        if said.map_or(r.node != 0, |said| said != cluster) {
            return Err(refused(&AdminRefusal::OtherCluster { node: NodeId(r.node), said, cluster }));
        }
        let node = self.add(&r).await?;
        for d in &r.drives {
            let id = DriveId(d.drive);
            // Skip a removed drive. The node learns of the removal when it asks metad to confirm the mount.
            if self.core.look(move |s| s.was_removed(id)).await.map_err(gone)? {
                continue;
            }
            self.admin(AdminRequest::DriveAdd {
                node,
                drive: id,
                capacity: d.capacity,
                path: d.path.clone(),
            })
            .await?;
        }
        let name = self.core.look(move |s| s.node_name(node)).await.map_err(gone)?;
        Ok(Response::new(register_answer(node, name, cluster, &self.lead)))
    }

    async fn call(&self, request: Request<NodeCall>) -> Result<Response<NodeAnswer>, Status> {
        let call = request.into_inner();
        let request: MetaRequest = postcard::from_bytes(&call.request)
            .map_err(|e| Status::invalid_argument(format!("malformed request: {e}")))?;
        if reads(&request) {
            self.lead.confirm().await?;
        } else {
            self.lead.check()?;
        }
        if let MetaRequest::Heartbeat { node, .. } = request {
            self.core.clock(node, call.wall_ms);
        }
        let answer = self.core.node(sender(&request), request).await.map_err(gone)?;
        if answer == MetaAnswer::Unavailable {
            self.lead.check()?;
        }
        let answer = postcard::to_stdvec(&answer).expect("writing to a vector does not fail");
        Ok(Response::new(NodeAnswer { answer }))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<WatchEvent, Status>> + Send>>;

    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        self.lead.check()?;
        let WatchRequest { node, process } = request.into_inner();
        let updates = ReceiverStream::new(self.core.watch(NodeId(node), ProcessNumber(process)));
        let events = updates.map(|update| {
            let update = postcard::to_stdvec(&update).expect("writing to a vector does not fail");
            Ok(WatchEvent { update })
        });
        Ok(Response::new(Box::pin(events)))
    }
}
