//! Implements openraft's network on gRPC, with one HTTP/2 connection per peer.
//!
//! Each message is an opaque payload in an envelope that names the sender, the receiver and the cluster.
//! `rpc::raft` validates the envelope and then passes the payload to Raft.

use super::addresses::Addresses;
use super::disk_timer::DiskTimer;
use super::fitness::{Fitness, Situation};
use super::responsiveness::Responsiveness;
use super::snapshot::SnapshotFile;
use super::state_dirs::StateDirs;
use super::types::{MetadId, Metrics, Raft, SnapshotMeta, StorageError, StorageIOError, Types, Vote};
use grpc::tls::Security;
use grpc::v1::raft_service_client::RaftServiceClient;
use grpc::v1::snapshot_part::Part;
use grpc::v1::{RaftEnvelope, RaftRequest, SnapshotHead, SnapshotPart, SnapshotTail};
use openraft::AnyError;
use openraft::error::{
    Fatal, NetworkError, RPCError, RaftError, RemoteError, ReplicationClosed, StreamingError, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, OptionalSend, Snapshot};
use os::locked;
use proto::control::health::FileSystemSpace;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::future::Future;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

const KEEPALIVE: Duration = Duration::from_secs(2);
/// Delay between attempts to reach an unreachable peer.
const BACKOFF: Duration = Duration::from_millis(200);

/// The cluster id, which is set once the replicated state has one.
pub type ClusterCell = Arc<std::sync::OnceLock<proto::ClusterId>>;

/// This metad's Raft handle, which is set once Raft has started.
pub type RaftCell = Arc<std::sync::OnceLock<Raft>>;

/// Returns the cluster id in its wire form, which is empty if the id is not known yet.
pub fn cluster_bytes(cell: &ClusterCell) -> Vec<u8> {
    cell.get().map_or_else(Vec::new, |c| c.0.to_be_bytes().to_vec())
}

/// The cached connection to a peer, which is cleared when a call fails. openraft creates a new client for
/// every leadership confirmation, and thus for every admin request, so the clients must share the connection.
type SharedConnection = Arc<Mutex<Option<RaftServiceClient<Channel>>>>;

/// The state that everything which sends or receives Raft messages shares. Clones share it too.
#[derive(Clone)]
pub struct Transport {
    /// This metad's id.
    pub id: MetadId,
    /// A random number that tells this process from one on a clone of the host.
    pub process: u32,
    pub cluster: ClusterCell,
    pub tls: grpc::pki::Tls,
    pub responsiveness: Responsiveness,
    pub addresses: Addresses,
    pub state_dirs: StateDirs,
    pub raft: RaftCell,
    pub disk: DiskTimer,
    fitness: Arc<Mutex<Fitness>>,
    /// While set, no log entries and heartbeats are sent. It starts set, because a restarted leader resumes its
    /// role before it knows whether the others can still connect to it.
    muted: Arc<AtomicBool>,
}

impl Transport {
    pub fn new(
        id: MetadId,
        state_dirs: StateDirs,
        tls: grpc::pki::Tls,
        disk: DiskTimer,
        election_timeout: Duration,
    ) -> Transport {
        Transport {
            id,
            process: (RandomState::new().hash_one(id) >> 32) as u32,
            tls,
            cluster: ClusterCell::default(),
            responsiveness: Responsiveness::default(),
            addresses: Addresses::default(),
            state_dirs,
            raft: RaftCell::default(),
            disk,
            fitness: Arc::new(Mutex::new(Fitness::new(id, election_timeout))),
            muted: Arc::new(AtomicBool::new(true)),
        }
    }

    /// Creates a channel to `host:port` that connects on first use. It accepts only metad `id`, if that is given.
    pub fn channel(&self, address: &str, id: Option<MetadId>) -> Result<Channel, tonic::transport::Error> {
        let tls = self.tls.clone();
        let security = match id {
            Some(id) => Security::Metad(tls, id),
            None => Security::AnyMetad(tls),
        };
        grpc::tls::channel(address, security, KEEPALIVE)
    }

    pub fn set_muted(&self, muted: bool) {
        self.muted.store(muted, Ordering::Relaxed);
    }

    /// Locks the evidence about the voters. Do not borrow Raft's metrics while holding it.
    pub fn fitness(&self) -> MutexGuard<'_, Fitness> {
        locked(&self.fitness)
    }

    /// Calls `decide` with the evidence about the voters, and with this metad's own situation.
    pub fn assess<T>(&self, metrics: &Metrics, decide: impl FnOnce(&mut Fitness, &Situation) -> T) -> T {
        let own = Situation {
            now: Instant::now(),
            wall_ms: os::wall_ms(),
            configs: metrics.membership_config.membership().get_joint_config(),
            vote: (metrics.vote.leader_id.term, metrics.vote.leader_id.node_id),
            is_leader: metrics.state.is_leader() && !self.muted.load(Ordering::Relaxed),
            disk_delay_ms: self.disk.delay_ms(),
        };
        decide(&mut self.fitness(), &own)
    }

    /// Returns false if `theirs`, a cluster id in its wire form, is known to differ from this metad's.
    pub fn may_be_same_cluster(&self, theirs: &[u8]) -> bool {
        let ours = cluster_bytes(&self.cluster);
        ours.is_empty() || theirs.is_empty() || ours == theirs
    }

    /// Returns the current address of a member.
    pub fn address_of(&self, id: MetadId) -> Option<String> {
        let stored = self.raft.get()?.metrics().borrow().membership_config.clone();
        stored.membership().get_node(&id).map(|node| self.addresses.resolve(id, &node.addr))
    }

    pub(super) fn envelope(&self, to: MetadId) -> RaftEnvelope {
        let cluster = cluster_bytes(&self.cluster);
        let mut voter = false;
        let mut last_log_index = 0;
        if let Some(raft) = self.raft.get() {
            let metrics = raft.metrics();
            let m = metrics.borrow();
            voter = m.membership_config.membership().voter_ids().any(|id| id == to);
            last_log_index = m.last_log_index.unwrap_or(0);
        }
        RaftEnvelope { to, from: self.id, cluster, voter, last_log_index, process: self.process }
    }

    fn request(&self, to: MetadId, payload: Vec<u8>, timeout: Duration) -> tonic::Request<RaftRequest> {
        let mut call = tonic::Request::new(RaftRequest { envelope: Some(self.envelope(to)), payload });
        call.set_timeout(timeout);
        call
    }

    /// Sends a probe on a connection of its own. Returns `None` if there is no response.
    pub async fn probe(&self, to: MetadId, payload: Vec<u8>, timeout: Duration) -> Option<Vec<u8>> {
        let mut client = connect(self, to, &self.address_of(to)?)?;
        // An acting leader judges its peers by the replication traffic, whose failure a probe must not hide.
        let leads =
            self.raft.get()?.metrics().borrow().state.is_leader() && !self.muted.load(Ordering::Relaxed);
        let tracker = if leads { &Responsiveness::default() } else { &self.responsiveness };
        tracker.record_request(to, Instant::now());
        let result =
            tokio::time::timeout(timeout, client.probe(self.request(to, payload, timeout))).await.ok()?;
        let response = result.inspect_err(|status| tracker.record_error(to, status.message())).ok()?;
        tracker.record_response(to);
        Some(response.into_inner().payload)
    }

    /// Overrides addresses on this metad, and on every other member that responds within `timeout`.
    pub async fn readdress(&self, addresses: BTreeMap<MetadId, String>, timeout: Duration) {
        let payload = encode(&addresses);
        self.addresses.set(addresses);
        let Some(stored) = self.raft.get().map(|raft| raft.metrics().borrow().membership_config.clone())
        else {
            return;
        };
        let mut calls = tokio::task::JoinSet::new();
        for (&id, node) in stored.nodes().filter(|(id, _)| **id != self.id) {
            let Some(mut client) = connect(self, id, &self.addresses.resolve(id, &node.addr)) else {
                continue;
            };
            let request = self.request(id, payload.clone(), timeout);
            calls.spawn(async move { tokio::time::timeout(timeout, client.readdress(request)).await });
        }
        calls.join_all().await;
    }
}

/// Creates a client for metad `id`, or returns `None` if its address is invalid.
pub(super) fn connect(
    transport: &Transport,
    id: MetadId,
    address: &str,
) -> Option<RaftServiceClient<Channel>> {
    let channel = transport
        .channel(address, Some(id))
        .inspect_err(|error| tracing::error!(metad = id, address, %error, "invalid metadata server address"))
        .ok()?;
    let client = RaftServiceClient::new(channel);
    Some(client.max_decoding_message_size(grpc::MESSAGE_MAX).max_encoding_message_size(grpc::MESSAGE_MAX))
}

/// Creates the clients that openraft uses to reach its peers.
pub struct Network {
    transport: Transport,
    connections: BTreeMap<(MetadId, String), SharedConnection>,
}
impl Network {
    pub fn new(transport: Transport) -> Network {
        Network { transport, connections: BTreeMap::new() }
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: MetadId, node: &BasicNode) -> Peer {
        let address = self.transport.addresses.resolve(target, &node.addr);
        self.connections.retain(|(to, known), _| *to != target || *known == address);
        let shared = self.connections.entry((target, address.clone())).or_default().clone();
        let client = {
            let mut known = locked(&shared);
            *known = known.take().or_else(|| connect(&self.transport, target, &address));
            known.clone()
        };
        Peer { to: target, address, client, shared, transport: self.transport.clone() }
    }
}

/// A client for one other metad.
pub struct Peer {
    to: MetadId,
    /// The address that `client` connects to.
    address: String,
    /// `None` if the peer's address is invalid.
    client: Option<RaftServiceClient<Channel>>,
    shared: SharedConnection,
    transport: Transport,
}

/// The reason why a call to a peer produced no response.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("metadata server {0} has an invalid address")]
    Address(MetadId),
    #[error("metadata server {0} cannot be reached: {1}")]
    Unreachable(MetadId, Box<Status>),
    #[error("metadata server {0}: {1}")]
    Refused(MetadId, Box<Status>),
    #[error("cannot decode the response of metadata server {0}: {1}")]
    Malformed(MetadId, proto::compat::PostcardError),
    #[error("this leader is giving way, or the other metadata servers may be unable to connect to it")]
    Muted,
    #[error("request to metadata server {0} timed out")]
    TimedOut(MetadId),
}
impl<E: std::error::Error> From<CallError> for RPCError<MetadId, BasicNode, E> {
    fn from(e: CallError) -> Self {
        match e {
            CallError::Malformed(..) => RPCError::Network(NetworkError::new(&e)),
            // This makes openraft back off before it retries.
            _ => RPCError::Unreachable(Unreachable::new(&e)),
        }
    }
}
impl From<CallError> for StreamingError<Types, Fatal<MetadId>> {
    fn from(e: CallError) -> Self {
        StreamingError::Unreachable(Unreachable::new(&e))
    }
}

pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).expect("writing to a vector does not fail")
}

impl Peer {
    /// Returns the client. A leader keeps its `Peer`s for its whole term, so they must follow an override.
    fn client(&mut self) -> Result<RaftServiceClient<Channel>, CallError> {
        if let Some(address) = self.transport.addresses.get(self.to).filter(|new| *new != self.address) {
            self.client = connect(&self.transport, self.to, &address);
            self.address = address;
        }
        self.client.clone().ok_or(CallError::Address(self.to))
    }

    /// Decodes a response. The outer error is a transport failure, and the inner one comes from the peer's
    /// Raft.
    fn decode_response<T: DeserializeOwned, E: DeserializeOwned>(
        &self,
        result: Result<tonic::Response<grpc::v1::RaftResponse>, Status>,
    ) -> Result<Result<T, E>, CallError> {
        let result = result
            .inspect_err(|status| self.transport.responsiveness.record_error(self.to, status.message()));
        let bytes = result.map_err(|s| match s.code() {
            Code::FailedPrecondition | Code::InvalidArgument => CallError::Refused(self.to, Box::new(s)),
            _ => {
                // The connection may stay half-open for seconds, so make the next client reconnect.
                *locked(&self.shared) = None;
                CallError::Unreachable(self.to, Box::new(s))
            }
        })?;
        postcard::from_bytes(&bytes.into_inner().payload).map_err(|e| CallError::Malformed(self.to, e))
    }
}

type RpcResult<T> = Result<T, RPCError<MetadId, BasicNode, RaftError<MetadId>>>;

impl RaftNetwork<Types> for Peer {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<MetadId>> {
        if self.transport.muted.load(Ordering::Relaxed) || self.transport.fitness().is_resigning() {
            return Err(CallError::Muted.into());
        }
        let call = self.transport.request(self.to, encode(&rpc), option.hard_ttl());
        self.transport.responsiveness.record_request(self.to, Instant::now());
        let result = self.client()?.append(call).await;
        if let Ok(response) = result.as_ref().map(tonic::Response::get_ref) {
            let space = FileSystemSpace { free: response.state_dir_free, total: response.state_dir_total };
            self.transport.state_dirs.record(self.to, space);
            let condition = response.condition.clone().unwrap_or_default();
            self.transport.fitness().on_acknowledgement(Instant::now(), self.to, condition);
        }
        let response = self.decode_response::<_, RaftError<MetadId>>(result)?;
        self.transport.responsiveness.record_response(self.to);
        response.map_err(|e| RPCError::RemoteError(RemoteError::new(self.to, e)))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<MetadId>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<MetadId>> {
        let call = self.transport.request(self.to, encode(&rpc), option.hard_ttl());
        self.transport.responsiveness.record_request(self.to, Instant::now());
        let result = self.client()?.vote(call).await;
        let response = self.decode_response::<_, RaftError<MetadId>>(result)?;
        self.transport.responsiveness.record_response(self.to);
        response.map_err(|e| RPCError::RemoteError(RemoteError::new(self.to, e)))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<Types>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<MetadId>, StreamingError<Types, Fatal<MetadId>>> {
        let (parts, stream) = mpsc::channel(4);
        let head = SnapshotHead {
            envelope: Some(self.transport.envelope(self.to)),
            payload: encode(&SnapshotCall { vote, meta: snapshot.meta }),
        };
        let reader = tokio::task::spawn_blocking(move || send_parts(head, &snapshot.snapshot, &parts));
        let mut client = self.client()?;
        let sending = client.snapshot(ReceiverStream::new(stream));
        let result = tokio::select! {
            result = tokio::time::timeout(option.hard_ttl(), sending) => result,
            closed = cancel => return Err(closed.into()),
        };
        if let Ok(Err(e)) = reader.await {
            return Err(StorageError::from(StorageIOError::read_snapshot(None, AnyError::new(&e))).into());
        }
        let result = result.map_err(|_| CallError::TimedOut(self.to))?;
        let response = self.decode_response::<_, Fatal<MetadId>>(result)?;
        self.transport.responsiveness.record_response(self.to);
        response.map_err(|e| StreamingError::RemoteError(RemoteError::new(self.to, e)))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(BACKOFF))
    }
}

/// The payload of the first message of a snapshot stream.
#[derive(Debug, Serialize, Deserialize)]
pub struct SnapshotCall {
    pub vote: Vote,
    pub meta: SnapshotMeta,
}

/// Streams a snapshot file into `parts`. It stops without an error if the receiver is dropped.
fn send_parts(
    head: SnapshotHead,
    snapshot: &SnapshotFile,
    parts: &mpsc::Sender<SnapshotPart>,
) -> io::Result<()> {
    let put = |part| parts.blocking_send(SnapshotPart { part: Some(part) }).is_ok();
    if put(Part::Head(head))
        && let Some((length, crc32c)) = snapshot.send_chunks(|chunk| put(Part::Chunk(chunk)))?
    {
        put(Part::Tail(SnapshotTail { length, crc32c }));
    }
    Ok(())
}

pub fn decode<T: DeserializeOwned>(payload: &[u8]) -> Result<T, Status> {
    postcard::from_bytes(payload)
        .map_err(|e| Status::invalid_argument(format!("malformed Raft message: {e}")))
}
