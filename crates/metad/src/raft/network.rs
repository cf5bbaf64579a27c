//! Implements openraft's network on gRPC, with one HTTP/2 connection per peer.
//!
//! Each message is an opaque payload in an envelope that names the sender, the receiver and the cluster.
//! `rpc::raft` validates the envelope and then calls the receiving functions at the end of this file.

use super::responsiveness::Responsiveness;
use super::snapshot::SnapshotFile;
use super::types::{MetadId, Raft, SnapshotMeta, StorageIOError, Types, Vote};
use api::v1::raft_service_client::RaftServiceClient;
use api::v1::snapshot_part::Part;
use api::v1::{RaftEnvelope, RaftRequest, SnapshotHead, SnapshotPart, SnapshotTail};
use openraft::AnyError;
use openraft::error::{
    Fatal, NetworkError, RPCError, RaftError, RemoteError, ReplicationClosed, StreamingError, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, OptionalSend, Snapshot};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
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

/// Creates a channel to `host:port` that connects on first use.
pub fn channel(address: &str) -> Result<Channel, tonic::transport::Error> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE)
        .keep_alive_while_idle(true)
        .connect_lazy())
}

/// The cached connection to a peer, which is cleared when a call fails. openraft creates a new client for
/// every leadership confirmation, and thus for every admin request, so the clients must share the connection.
type SharedConnection = Arc<Mutex<Option<RaftServiceClient<Channel>>>>;

/// Creates the clients that openraft uses to reach its peers.
pub struct Network {
    id: MetadId,
    cluster: ClusterCell,
    responsiveness: Responsiveness,
    raft: RaftCell,
    connections: BTreeMap<(MetadId, String), SharedConnection>,
}
impl Network {
    pub fn new(id: MetadId, cluster: ClusterCell, responsiveness: Responsiveness, raft: RaftCell) -> Network {
        Network { id, cluster, responsiveness, raft, connections: BTreeMap::new() }
    }
}

fn connection(shared: &SharedConnection) -> MutexGuard<'_, Option<RaftServiceClient<Channel>>> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: MetadId, node: &BasicNode) -> Peer {
        self.connections.retain(|(to, address), _| *to != target || *address == node.addr);
        let shared = self.connections.entry((target, node.addr.clone())).or_default().clone();
        let known = connection(&shared).clone();
        let client = known.or_else(|| match channel(&node.addr) {
            Ok(c) => {
                let client = RaftServiceClient::new(c)
                    .max_decoding_message_size(api::MESSAGE_MAX)
                    .max_encoding_message_size(api::MESSAGE_MAX);
                *connection(&shared) = Some(client.clone());
                Some(client)
            }
            Err(e) => {
                tracing::error!(metad = target, address = node.addr, error = %e, "invalid metad address");
                None
            }
        });
        Peer {
            from: self.id,
            to: target,
            cluster: self.cluster.clone(),
            client,
            shared,
            responsiveness: self.responsiveness.clone(),
            raft: self.raft.clone(),
        }
    }
}

/// A client for one other metad.
pub struct Peer {
    from: MetadId,
    to: MetadId,
    cluster: ClusterCell,
    /// `None` if the peer's address is invalid.
    client: Option<RaftServiceClient<Channel>>,
    shared: SharedConnection,
    responsiveness: Responsiveness,
    raft: RaftCell,
}

/// The reason why a call to a peer produced no response.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("metad {0} has an invalid address")]
    Address(MetadId),
    #[error("metad {0} cannot be reached: {1}")]
    Unreachable(MetadId, Box<Status>),
    #[error("metad {0}: {1}")]
    Refused(MetadId, Box<Status>),
    #[error("cannot decode the response of metad {0}: {1}")]
    Malformed(MetadId, postcard::Error),
    #[error("request to metad {0} timed out")]
    TimedOut(MetadId),
}
impl CallError {
    /// Returns whether openraft should back off before it retries.
    fn unreachable(&self) -> bool {
        !matches!(self, CallError::Malformed(..))
    }
}
impl<E: std::error::Error> From<CallError> for RPCError<MetadId, BasicNode, E> {
    fn from(e: CallError) -> Self {
        if e.unreachable() {
            RPCError::Unreachable(Unreachable::new(&e))
        } else {
            RPCError::Network(NetworkError::new(&e))
        }
    }
}
impl From<CallError> for StreamingError<Types, Fatal<MetadId>> {
    fn from(e: CallError) -> Self {
        StreamingError::Unreachable(Unreachable::new(&e))
    }
}

fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_stdvec(value).expect("writing to a vector does not fail")
}

impl Peer {
    fn envelope(&self) -> RaftEnvelope {
        let cluster = cluster_bytes(&self.cluster);
        let (mut voter, mut last_log_index) = (false, 0);
        if let Some(raft) = self.raft.get() {
            let metrics = raft.metrics();
            let m = metrics.borrow();
            voter = m.membership_config.membership().voter_ids().any(|id| id == self.to);
            last_log_index = m.last_log_index.unwrap_or(0);
        }
        RaftEnvelope { to: self.to, from: self.from, cluster, voter, last_log_index }
    }

    fn call(&self, payload: Vec<u8>, time: Duration) -> tonic::Request<RaftRequest> {
        let mut call = tonic::Request::new(RaftRequest { envelope: Some(self.envelope()), payload });
        call.set_timeout(time);
        call
    }

    fn client(&self) -> Result<RaftServiceClient<Channel>, CallError> {
        self.client.clone().ok_or(CallError::Address(self.to))
    }

    /// Decodes a response. The outer error is a transport failure, and the inner one comes from the peer's
    /// Raft.
    fn decode_response<T: DeserializeOwned, E>(
        &self,
        result: Result<tonic::Response<api::v1::RaftResponse>, Status>,
    ) -> Result<Result<T, E>, CallError>
    where
        E: DeserializeOwned,
    {
        let result = result.inspect_err(|status| self.responsiveness.record_error(self.to, status.message()));
        let bytes = result.map_err(|s| match s.code() {
            Code::FailedPrecondition | Code::InvalidArgument => CallError::Refused(self.to, Box::new(s)),
            _ => {
                // The connection may stay half-open for seconds, so make the next client reconnect.
                *connection(&self.shared) = None;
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
        let call = self.call(encode(&rpc), option.hard_ttl());
        self.responsiveness.record_request(self.to, Instant::now());
        let result = self.client()?.append(call).await;
        let response = self.decode_response::<_, RaftError<MetadId>>(result)?;
        self.responsiveness.record_response(self.to);
        response.map_err(|e| RPCError::RemoteError(RemoteError::new(self.to, e)))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<MetadId>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<MetadId>> {
        let call = self.call(encode(&rpc), option.hard_ttl());
        self.responsiveness.record_request(self.to, Instant::now());
        let result = self.client()?.vote(call).await;
        let response = self.decode_response::<_, RaftError<MetadId>>(result)?;
        self.responsiveness.record_response(self.to);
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
            envelope: Some(self.envelope()),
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
            return Err(StorageIOError::read_snapshot(None, AnyError::new(&e)).into_streaming());
        }
        let result = result.map_err(|_| CallError::TimedOut(self.to))?;
        let response = self.decode_response::<_, Fatal<MetadId>>(result)?;
        self.responsiveness.record_response(self.to);
        response.map_err(|e| StreamingError::RemoteError(RemoteError::new(self.to, e)))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(BACKOFF))
    }
}

trait IntoStreaming {
    fn into_streaming(self) -> StreamingError<Types, Fatal<MetadId>>;
}
impl IntoStreaming for StorageIOError {
    fn into_streaming(self) -> StreamingError<Types, Fatal<MetadId>> {
        StreamingError::StorageError(self.into())
    }
}

/// The payload of the first message of a snapshot stream.
#[derive(Serialize, Deserialize)]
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

/// Handles a peer's AppendEntries request and returns the encoded result.
pub async fn append(raft: &Raft, payload: &[u8]) -> Result<Vec<u8>, Status> {
    let result = raft.append_entries(decode(payload)?).await;
    Ok(encode(&result))
}

/// Handles a peer's vote request and returns the encoded result.
pub async fn vote(raft: &Raft, payload: &[u8]) -> Result<Vec<u8>, Status> {
    let result = raft.vote(decode(payload)?).await;
    Ok(encode(&result))
}

pub fn decode<T: DeserializeOwned>(payload: &[u8]) -> Result<T, Status> {
    postcard::from_bytes(payload)
        .map_err(|e| Status::invalid_argument(format!("malformed Raft message: {e}")))
}

/// Installs a snapshot that has been received completely and returns the encoded result.
pub async fn install(raft: &Raft, call: SnapshotCall, file: SnapshotFile) -> Vec<u8> {
    let snapshot = Snapshot { meta: call.meta, snapshot: Box::new(file) };
    encode(&raft.install_full_snapshot(call.vote, snapshot).await)
}
