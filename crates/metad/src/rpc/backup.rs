//! Online backup of the metadata, and restore into a new Raft group.
//!
//! A backup is a Raft snapshot file. To restore it, `MetaState::restored` first adapts the state. The result
//! is then installed as if a leader had sent it as a snapshot, with this metad as the only member. That
//! fictitious leader never sends a heartbeat, so this metad elects itself. A new cluster starts in the same
//! way. See
//! `docs/internals/consistency.md#metadata-loss`.

use super::convert::refused;
use super::execute::ClusterRpc;
use super::internal;
use super::members::Members;
use super::routes::Routes;
use crate::access::gate;
use crate::raft::database::Db;
use crate::raft::snapshot::{self, SnapshotError, SnapshotFile, Snapshots};
use crate::raft::types::{LogId, Membership, MetadId, SnapshotMeta, StoredMembership, Vote};
use cluster::{AdminRefusal, MetaState};
use errors::ErrorCode;
use grpc::v1::backup_part::Part;
use grpc::v1::{BackupHead, BackupPart, BackupRequest, BackupTail};
use openraft::{BasicNode, CommittedLeaderId, Snapshot};
use os::state_format::REMEDY;
use schema::roles::Principal;
use schema::rpc;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::Path;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

/// Id of the fictitious leader that sends the restored snapshot. No real metad has it.
const FICTITIOUS_LEADER: MetadId = MetadId::MAX;
/// How long a restore waits for this metad to elect itself.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

type PartStream = ReceiverStream<Result<BackupPart, Status>>;

/// Writes backups, and starts a Raft group from a given state.
#[derive(Clone)]
pub struct Backups {
    pub members: Members,
    pub db: Db,
    pub snapshots: Snapshots,
}

pub(super) fn register(routes: &mut Routes) {
    routes.stream(rpc::Backup, back_up);
}

async fn back_up(metad: ClusterRpc, request: BackupRequest) -> Result<PartStream, Status> {
    if !request.allow_stale {
        metad.leadership.confirm().await?;
    } else if gate::principal() != Principal::Root {
        // An outdated state may still list a deleted user, and the backup contains the authority's key.
        let action = "take a stale backup, except on the metadata server's host";
        return Err(gate::forbidden(&gate::peer()?.subject, action));
    }
    let head = metad.driver.read(head).await?.ok_or_else(|| refused(&AdminRefusal::NoCluster))?;
    Ok(metad.backups.backup(head))
}

/// Returns the first part of a backup, or `None` if the state belongs to no cluster yet.
pub fn head(state: &MetaState) -> Option<BackupHead> {
    let cluster = state.header().cluster.as_ref()?;
    Some(BackupHead {
        cluster: cluster.id.0.to_be_bytes().to_vec(),
        name: cluster.name.clone(),
        taken_ms: os::wall_ms(),
        applied: state.header().applied.0,
    })
}

pub fn invalid_backup(cause: impl std::fmt::Display) -> Status {
    let text = ["the backup cannot be restored", &cause.to_string(), "restore a different backup file"];
    crate::access::refuse(ErrorCode::METADATA_NOT_RESTORED, text)
}

/// Receives a backup into a temporary file in the state directory `dir`, and returns its state.
pub async fn receive_state(dir: &Path, mut parts: Streaming<BackupPart>) -> Result<MetaState, Status> {
    let snapshots = Snapshots::open(&dir.join("snapshots")).map_err(internal)?;
    let file = snapshots.begin().map_err(internal)?;
    let state = match receive(&file, &mut parts).await {
        Ok(()) => {
            let file = file.clone();
            tokio::task::spawn_blocking(move || load(&file)).await.map_err(internal)?
        }
        Err(e) => Err(e),
    };
    snapshots.discard(&file);
    state
}

impl Backups {
    /// Streams a backup. It is written to a file first, so that a slow client does not keep a read
    /// transaction open.
    fn backup(&self, head: BackupHead) -> PartStream {
        let db = self.db.clone();
        let snapshots = self.snapshots.clone();
        let (parts, stream) = mpsc::channel(4);
        tokio::task::spawn_blocking(move || {
            let put = |part| parts.blocking_send(part).is_ok();
            if !put(Ok(BackupPart { part: Some(Part::Head(head)) })) {
                return;
            }
            let sent = snapshots.write_temporary(&db).map_err(internal).and_then(|(_, file)| {
                let sent = send(&file, |part| put(Ok(BackupPart { part: Some(part) }))).map_err(internal);
                snapshots.discard(&file);
                sent
            });
            if let Err(e) = sent {
                put(Err(e));
            }
        });
        ReceiverStream::new(stream)
    }

    /// Installs `state` in a new group whose only member is this metad, and waits until it is the leader.
    pub async fn start_group(&self, state: MetaState) -> Result<(), Status> {
        let Members { id, ref address, ref raft, ref leadership, .. } = self.members;
        let log_id = LogId::new(CommittedLeaderId::new(1, FICTITIOUS_LEADER), state.header().applied.0 - 1);
        let nodes = BTreeMap::from([(id, BasicNode::new(address))]);
        let membership = Membership::new(vec![BTreeSet::from([id])], nodes);
        let meta = SnapshotMeta {
            last_log_id: Some(log_id),
            last_membership: StoredMembership::new(Some(log_id), membership),
            snapshot_id: format!("restored-{}", log_id.index),
        };
        let snapshots = self.snapshots.clone();
        let snapshot_meta = meta.clone();
        let written = tokio::task::spawn_blocking(move || snapshots.write_rows(&snapshot_meta, state.rows()));
        let file = written.await.map_err(internal)?.map_err(internal)?;
        let snapshot = Snapshot { meta, snapshot: Box::new(file) };
        let vote = Vote::new_committed(1, FICTITIOUS_LEADER);
        raft.install_full_snapshot(vote, snapshot).await.map_err(internal)?;
        raft.trigger().elect().await.map_err(internal)?;
        let wait = raft.wait(Some(ELECTION_TIMEOUT));
        wait.metrics(|m| m.current_leader == Some(id), "this metadata server is elected")
            .await
            .map_err(internal)?;
        leadership.confirm().await
    }
}

/// Verifies a backup file and builds the state from it.
fn load(file: &SnapshotFile) -> Result<MetaState, Status> {
    let (_, rows) = snapshot::read(file).map_err(|error| match error {
        SnapshotError::Format => {
            let text = ["the backup is from an incompatible build", &error.to_string(), REMEDY];
            crate::access::refuse(ErrorCode::METADATA_NOT_RESTORED, text)
        }
        error => invalid_backup(error),
    })?;
    MetaState::load(rows).map_err(invalid_backup)
}

/// Passes the file's chunks and then the tail to `put`.
pub fn send(file: &SnapshotFile, put: impl Fn(Part) -> bool) -> std::io::Result<()> {
    if let Some((length, crc32c)) = file.send_chunks(|chunk| put(Part::Chunk(chunk)))? {
        put(Part::Tail(BackupTail { length, crc32c }));
    }
    Ok(())
}

/// Writes the received chunks to `file`. Fails unless the stream ends with a matching tail.
async fn receive(file: &SnapshotFile, parts: &mut Streaming<BackupPart>) -> Result<(), Status> {
    let mut length = 0_u64;
    let mut crc = 0;
    while let Some(part) = parts.message().await? {
        match part.part {
            Some(Part::Chunk(chunk)) => {
                length += chunk.len() as u64;
                crc = crc32c::crc32c_append(crc, &chunk);
                (&*file.file).write_all(&chunk).map_err(internal)?;
            }
            Some(Part::Tail(t)) if t.length == length && t.crc32c == crc => return Ok(()),
            _ => return Err(invalid_backup("the data was corrupted in transit")),
        }
    }
    Err(invalid_backup("the stream is truncated"))
}
