//! Implements `RaftService`: validates the envelope of a peer's message and passes the payload to Raft.

use super::internal;
use crate::access::gate;
use crate::features::hosts::packages;
use crate::raft::database::Db;
use crate::raft::election::Elections;
use crate::raft::network::{self, SnapshotCall, Transport};
use crate::raft::snapshot::{SnapshotFile, Snapshots};
use crate::raft::types::Raft;
use crate::rpc::RpcResult;
use grpc::v1::raft_service_server::RaftService;
use grpc::v1::snapshot_part::Part;
use grpc::v1::{
    CheckPeerRequest, HostOrder, HostState, MetadCondition, RaftEnvelope, RaftRequest, RaftResponse,
    SnapshotHead, SnapshotPart,
};
use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::spawn_blocking;
use tonic::{Request, Response, Status, Streaming};

/// Initial members legitimately have an empty log during the first election and may receive the first entries
/// late. An empty log indicates lost state only once the sender has more entries than this.
const INITIAL_ENTRIES: u64 = 16;
/// Log entries are refused once a write has taken this long. Raft would queue every retry in memory.
const REFUSE_ENTRIES_AFTER: Duration = Duration::from_secs(5);

pub struct RaftRpc {
    transport: Transport,
    elections: Elections,
    raft: Raft,
    snapshots: Snapshots,
    db: Db,
    /// Caches that Raft is initialized, meaning that this metad has a log entry or has voted.
    initialized: AtomicBool,
    /// Whether the loss of the state has been logged.
    loss_logged: AtomicBool,
}

impl RaftRpc {
    pub fn new(
        transport: Transport,
        elections: Elections,
        raft: Raft,
        snapshots: Snapshots,
        db: Db,
    ) -> RaftRpc {
        RaftRpc {
            transport,
            elections,
            raft,
            snapshots,
            db,
            initialized: AtomicBool::new(false),
            loss_logged: AtomicBool::new(false),
        }
    }

    /// Rejects messages for another metad or another cluster. Otherwise a vote or an acknowledgement would be
    /// credited to the wrong member.
    async fn check(&self, envelope: Option<&RaftEnvelope>) -> Result<(), Status> {
        let envelope =
            envelope.ok_or_else(|| Status::invalid_argument("the Raft message has no envelope"))?;
        let sender = &gate::peer()?.subject;
        if *sender != grpc::pki::Subject::Metad(envelope.from) {
            return Err(gate::forbidden(sender, &format!("act as metadata server {}", envelope.from)));
        }
        if envelope.to != self.transport.id {
            let text = format!("this is metadata server {}, not {}", self.transport.id, envelope.to);
            return Err(Status::failed_precondition(text));
        }
        if !self.transport.may_be_same_cluster(&envelope.cluster) {
            return Err(Status::failed_precondition("this metadata server belongs to another cluster"));
        }
        if envelope.voter && envelope.last_log_index > INITIAL_ENTRIES {
            self.check_state_not_lost().await?;
        }
        Ok(())
    }

    /// Fails if this metad is uninitialized although it is an established voter, which means that it has lost
    /// its state directory. It has then forgotten its votes and acknowledgements, and its vote could elect a
    /// leader that lacks committed entries.
    async fn check_state_not_lost(&self) -> Result<(), Status> {
        if self.initialized.load(Ordering::Relaxed) {
            return Ok(());
        }
        // The metrics can be read even while Raft waits for the disk.
        let has_log = self.raft.metrics().borrow().last_log_index.is_some();
        if has_log || self.raft.is_initialized().await.map_err(internal)? {
            self.initialized.store(true, Ordering::Relaxed);
            return Ok(());
        }
        let id = self.transport.id;
        if !self.loss_logged.swap(true, Ordering::Relaxed) {
            tracing::error!(
                "metadata server {id} is a cluster member but its database is empty, so it will not vote or \
                 replicate. Run `blockctl cluster remove-server {id}`, empty its state_dir, and join again"
            );
        }
        Err(Status::failed_precondition(format!("metadata server {id} has lost its state_dir")))
    }

    fn check_disk(&self) -> Result<(), Status> {
        if self.db.timer.pending() >= REFUSE_ENTRIES_AFTER {
            return Err(Status::failed_precondition("the disk of its state_dir does not complete a write"));
        }
        Ok(())
    }

    fn condition(&self) -> MetadCondition {
        let vote = self.raft.metrics().borrow().vote;
        let fitness = self.transport.fitness();
        MetadCondition {
            term: vote.leader_id.term,
            voted_for: vote.leader_id.node_id,
            is_elected: vote.is_committed(),
            disk_delay_ms: self.db.timer.delay_ms(),
            reached: fitness.checked(true),
            missed: fitness.checked(false),
            wall_ms: os::wall_ms(),
        }
    }

    /// Receives a snapshot into a temporary file and installs it.
    async fn receive(
        &self,
        head: SnapshotHead,
        mut parts: Streaming<SnapshotPart>,
    ) -> Result<Vec<u8>, Status> {
        let call: SnapshotCall = network::decode(&head.payload)?;
        let snapshots = self.snapshots.clone();
        let file = spawn_blocking(move || snapshots.begin()).await.map_err(internal)?.map_err(internal)?;
        let snapshot = openraft::Snapshot { meta: call.meta, snapshot: Box::new(file.clone()) };
        let result = match receive_chunks(&file, &mut parts).await {
            Ok(()) => Ok(network::encode(&self.raft.install_full_snapshot(call.vote, snapshot).await)),
            Err(e) => Err(e),
        };
        let snapshots = self.snapshots.clone();
        spawn_blocking(move || snapshots.discard(&file));
        result
    }
}

/// Writes the received chunks to `file`. Fails unless the stream ends with a matching tail.
async fn receive_chunks(file: &SnapshotFile, parts: &mut Streaming<SnapshotPart>) -> Result<(), Status> {
    let mut length = 0_u64;
    let mut crc = 0;
    while let Some(part) = parts.message().await? {
        match part.part {
            Some(Part::Chunk(chunk)) => {
                length += chunk.len() as u64;
                crc = crc32c::crc32c_append(crc, &chunk);
                let file = file.clone();
                spawn_blocking(move || (&file).write_all(&chunk))
                    .await
                    .map_err(internal)?
                    .map_err(internal)?;
            }
            Some(Part::Tail(tail)) if tail.length == length && tail.crc32c == crc => return Ok(()),
            Some(Part::Tail(_)) => return Err(Status::data_loss("the snapshot was corrupted in transit")),
            Some(Part::Head(_)) | None => {
                return Err(Status::invalid_argument("expected a snapshot chunk or tail"));
            }
        }
    }
    Err(Status::data_loss("the snapshot stream is truncated"))
}

#[tonic::async_trait]
impl RaftService for RaftRpc {
    async fn append(&self, request: Request<RaftRequest>) -> RpcResult<RaftResponse> {
        let call = request.into_inner();
        self.check(call.envelope.as_ref()).await?;
        self.check_disk()?;
        let payload = network::encode(&self.raft.append_entries(network::decode(&call.payload)?).await);
        let (state_dir_free, state_dir_total) =
            self.transport.state_dirs.own().map_or((0, 0), |space| (space.free, space.total));
        let condition = Some(self.condition());
        Ok(Response::new(RaftResponse { payload, state_dir_free, state_dir_total, condition }))
    }

    async fn vote(&self, request: Request<RaftRequest>) -> RpcResult<RaftResponse> {
        let call = request.into_inner();
        self.check(call.envelope.as_ref()).await?;
        let payload = network::encode(&self.raft.vote(network::decode(&call.payload)?).await);
        Ok(Response::new(RaftResponse { payload, ..RaftResponse::default() }))
    }

    async fn probe(&self, request: Request<RaftRequest>) -> RpcResult<RaftResponse> {
        let call = request.into_inner();
        self.check(call.envelope.as_ref()).await?;
        let RaftEnvelope { from, process, .. } = call.envelope.unwrap_or_default();
        let payload = self.elections.on_probe(from, process, &call.payload).await?;
        Ok(Response::new(RaftResponse { payload, ..RaftResponse::default() }))
    }

    async fn order_witness(&self, request: Request<HostOrder>) -> RpcResult<HostState> {
        packages::execute(self.transport.process, request.get_ref()).map(Response::new)
    }

    async fn check_peer(&self, request: Request<CheckPeerRequest>) -> RpcResult<RaftResponse> {
        let call = request.into_inner();
        self.check(call.envelope.as_ref()).await?;
        if call.keeps_leading {
            self.elections.postpone(call.envelope.map_or(0, |envelope| envelope.from));
        }
        if call.test_disk {
            self.db.test_disk();
        }
        let condition = Some(self.condition());
        Ok(Response::new(RaftResponse { payload: call.padding, condition, ..RaftResponse::default() }))
    }

    async fn readdress(&self, request: Request<RaftRequest>) -> RpcResult<RaftResponse> {
        let call = request.into_inner();
        self.check(call.envelope.as_ref()).await?;
        self.transport.addresses.set(network::decode(&call.payload)?);
        Ok(Response::new(RaftResponse::default()))
    }

    async fn snapshot(&self, request: Request<Streaming<SnapshotPart>>) -> RpcResult<RaftResponse> {
        let mut parts = request.into_inner();
        let Some(SnapshotPart { part: Some(Part::Head(head)) }) = parts.message().await? else {
            return Err(Status::invalid_argument("expected a snapshot head"));
        };
        self.check(head.envelope.as_ref()).await?;
        self.check_disk()?;
        let payload = self.receive(head, parts).await?;
        Ok(Response::new(RaftResponse { payload, ..RaftResponse::default() }))
    }
}
