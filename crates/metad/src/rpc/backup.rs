//! Online backup of the metadata, and restore into a new Raft group.
//!
//! A backup is a Raft snapshot file. To restore it, `MetaState::restored` first adapts the state. The result
//! is then installed as if a leader had sent it as a snapshot, with this metad as the only member. That
//! fictitious leader never sends a heartbeat, so this metad elects itself. See
//! `docs/internals/consistency.md#metadata-loss`.

use super::leadership::Lead;
use crate::driver::wall_ms;
use crate::raft::database::Db;
use crate::raft::snapshot::{self, SnapshotFile, Snapshots};
use crate::raft::types::{LogId, Membership, MetadId, Raft, SnapshotMeta, StoredMembership, Vote};
use crate::random;
use api::v1::backup_part::Part;
use api::v1::{BackupHead, BackupPart, BackupTail, ErrorDetail, RestoreAnswer};
use meta::MetaState;
use openraft::{BasicNode, CommittedLeaderId, Snapshot};
use proto::ClusterId;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::pin::Pin;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

/// Size of one backup chunk in bytes.
const CHUNK: usize = 1 << 20;
/// Id of the fictitious leader that sends the restored snapshot. No real metad has it.
const NOBODY: MetadId = MetadId::MAX;
/// How long a restore waits for this metad to elect itself.
const ELECTED: Duration = Duration::from_secs(10);

pub type PartStream = Pin<Box<dyn Stream<Item = Result<BackupPart, Status>> + Send>>;

/// Implements the backup, restore and recovery calls.
pub struct Backups {
    pub id: MetadId,
    /// This metad's advertised address.
    pub address: String,
    pub raft: Raft,
    pub lead: Lead,
    pub db: Db,
    pub snapshots: Snapshots,
}

fn internal(e: impl std::fmt::Display) -> Status {
    Status::internal(e.to_string())
}

fn refuse(code: u32, message: &str, cause: &str, fix: &str) -> Status {
    let (message, cause, fix) = (message.into(), cause.into(), fix.into());
    let detail = ErrorDetail { code, message, cause, fix, leader: None, exit: 8 };
    api::error::status(Code::FailedPrecondition, &detail)
}

fn damaged(cause: impl std::fmt::Display) -> Status {
    refuse(1916, "this is not a backup that can be restored", &cause.to_string(), "take another one")
}

impl Backups {
    /// Streams a backup. It is written to a file first, so that a slow client does not keep a read
    /// transaction open.
    pub fn backup(&self, head: BackupHead) -> PartStream {
        let (db, snapshots) = (self.db.clone(), self.snapshots.clone());
        let (parts, stream) = mpsc::channel(4);
        tokio::task::spawn_blocking(move || {
            let put = |part| parts.blocking_send(part).is_ok();
            if !put(Ok(BackupPart { part: Some(Part::Head(head)) })) {
                return;
            }
            let sent = snapshots.copy(&db).map_err(internal).and_then(|(_, file)| {
                let sent = send(&file, |part| put(Ok(BackupPart { part: Some(part) }))).map_err(internal);
                snapshots.discard(&file);
                sent
            });
            if let Err(e) = sent {
                put(Err(e));
            }
        });
        Box::pin(ReceiverStream::new(stream))
    }

    /// Receives a backup and starts a new group from it.
    pub async fn restore(&self, mut parts: Streaming<BackupPart>) -> Result<RestoreAnswer, Status> {
        self.must_be_new().await?;
        let file = self.snapshots.begin().map_err(internal)?;
        let received = receive(&file, &mut parts).await;
        let state = match received {
            Ok(()) => {
                let file = file.clone();
                tokio::task::spawn_blocking(move || load(&file)).await.map_err(internal)?
            }
            Err(e) => Err(e),
        };
        self.snapshots.discard(&file);
        self.begin_with(state?.restored(wall_ms())).await
    }

    /// Starts a new group with an empty state, which the drives' inventories will fill.
    pub async fn from_drives(&self, cluster: ClusterId, name: &str) -> Result<RestoreAnswer, Status> {
        self.must_be_new().await?;
        let token = format!("{:032x}", random::u128().map_err(random::status)?);
        self.begin_with(MetaState::from_drives(cluster, name, &token, wall_ms())).await
    }

    /// Fails if this metad is already a member of a Raft group.
    async fn must_be_new(&self) -> Result<(), Status> {
        if !self.raft.is_initialized().await.map_err(internal)? {
            return Ok(());
        }
        let cause = "a cluster is restored on a metad that has none, and whose state_dir is empty";
        Err(refuse(1915, "this metad has a cluster", cause, "blockctl cluster status"))
    }

    /// Installs `state` in a new group whose only member is this metad, and waits until it is the leader.
    async fn begin_with(&self, state: MetaState) -> Result<RestoreAnswer, Status> {
        let cluster = state.head().cluster.as_ref().ok_or_else(|| damaged("it has no cluster"))?;
        let answer = RestoreAnswer {
            cluster: cluster.id.0.to_be_bytes().to_vec(),
            name: cluster.name.clone(),
            token: cluster.token.clone(),
            volumes: state.volumes().len() as u64,
        };
        let at = LogId::new(CommittedLeaderId::new(1, NOBODY), state.head().applied.0 - 1);
        let nodes = BTreeMap::from([(self.id, BasicNode::new(&self.address))]);
        let membership = Membership::new(vec![BTreeSet::from([self.id])], nodes);
        let meta = SnapshotMeta {
            last_log_id: Some(at),
            last_membership: StoredMembership::new(Some(at), membership),
            snapshot_id: format!("restored-{}", at.index),
        };
        let (snapshots, of) = (self.snapshots.clone(), meta.clone());
        let written = tokio::task::spawn_blocking(move || snapshots.of_rows(&of, state.rows()));
        let file = written.await.map_err(internal)?.map_err(internal)?;
        let snapshot = Snapshot { meta, snapshot: Box::new(file) };
        let vote = Vote::new_committed(1, NOBODY);
        self.raft.install_full_snapshot(vote, snapshot).await.map_err(internal)?;
        let id = self.id;
        let led = self.raft.wait(Some(ELECTED)).metrics(|m| m.current_leader == Some(id), "it leads").await;
        led.map_err(internal)?;
        self.lead.confirm().await?;
        Ok(answer)
    }
}

/// Verifies a backup file and builds the state from it.
fn load(file: &SnapshotFile) -> Result<MetaState, Status> {
    let (_, rows) = snapshot::read(file).map_err(damaged)?;
    MetaState::load(rows).map_err(damaged)
}

/// Passes the file's chunks and then the tail to `put`.
fn send(file: &SnapshotFile, put: impl Fn(Part) -> bool) -> std::io::Result<()> {
    let (mut length, mut crc) = (0_u64, 0);
    loop {
        let mut chunk = vec![0; CHUNK];
        let n = file.file.read_at(&mut chunk, length)?;
        if n == 0 {
            put(Part::Tail(BackupTail { length, crc32c: crc }));
            return Ok(());
        }
        chunk.truncate(n);
        crc = crc32c::crc32c_append(crc, &chunk);
        length += n as u64;
        if !put(Part::Chunk(chunk)) {
            // The client has disconnected.
            return Ok(());
        }
    }
}

/// Writes the received chunks to `file`. Fails unless the stream ends with a matching tail.
async fn receive(file: &SnapshotFile, parts: &mut Streaming<BackupPart>) -> Result<(), Status> {
    let (mut length, mut crc) = (0_u64, 0);
    while let Some(part) = parts.message().await? {
        match part.part {
            Some(Part::Chunk(chunk)) => {
                length += chunk.len() as u64;
                crc = crc32c::crc32c_append(crc, &chunk);
                (&*file.file).write_all(&chunk).map_err(internal)?;
            }
            Some(Part::Tail(t)) if t.length == length && t.crc32c == crc => return Ok(()),
            _ => return Err(damaged("it arrived damaged")),
        }
    }
    Err(damaged("it ended too early"))
}
