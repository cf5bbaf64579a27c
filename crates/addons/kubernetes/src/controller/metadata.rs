//! The SnapshotMetadata service, which lists the allocated or the changed ranges of a snapshot.
//!
//! The ranges are the block status that a storage node reports over NBD, as for blockd's own backups. They may include
//! too much, but never too little: a stream that cannot be completed ends with an error.

use super::Controller;
use super::cluster::Cluster;
use super::snapshots::{self, Snapshot};
use crate::calls::Lock;
use crate::{Result, required, signed, v1};
use client::nbd_client::{Client, Settings};
use client::uri::{Address, Uri};
use nbd::wire::{allocation, changed};
use std::path::{Path, PathBuf};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

/// The bytes whose block status is requested at once, which bounds the memory of a stream.
const WINDOW: u64 = 256 << 20;
/// The most ranges in one message.
const RESULTS_MAX: usize = 4096;

#[derive(Clone)]
struct Query {
    credential: PathBuf,
    /// `None` asks for the allocated ranges.
    base_id: Option<String>,
    snapshot_id: String,
    starting_offset: i64,
    max_results: i32,
}

/// A valid query with its connection.
struct Scan {
    cluster: Cluster,
    client: Client,
    target: Snapshot,
    base: Option<Snapshot>,
    start: u64,
    per_message: usize,
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(|_| Status::unavailable("the driver is stopping"))
}

async fn open(cluster: Cluster, query: Query) -> Result<Scan> {
    let id = required("snapshot_id", &query.snapshot_id)?;
    let per_message = match usize::try_from(query.max_results) {
        Ok(0) => RESULTS_MAX,
        Ok(wanted) => wanted.min(RESULTS_MAX),
        Err(_) => return Err(Status::invalid_argument("max_results is negative")),
    };
    let base = match &query.base_id {
        Some(id) => Some(snapshots::find(&cluster, required("base_snapshot_id", id)?).await?),
        None => None,
    };
    let target = snapshots::find(&cluster, id).await?;
    let incomparable = || {
        Status::invalid_argument(format!(
            "the base is not an earlier snapshot of the same volume as snapshot {id}, or the volume was rolled back \
             between them; make a full backup"
        ))
    };
    if base.as_ref().is_some_and(|base| base.volume != target.volume) {
        return Err(incomparable());
    }
    target.ensure_local(&cluster).await?;
    let size = target.size;
    let start =
        u64::try_from(query.starting_offset).ok().filter(|start| *start <= size).ok_or_else(|| {
            Status::out_of_range(format!("starting_offset is outside the {size} bytes of snapshot {id}"))
        })?;
    let context = match &base {
        Some(base) => format!("{}{}", changed::PREFIX, base.name),
        None => allocation::NAME.to_owned(),
    };
    let client = connect(&cluster, &query.credential, &target, &context).await?;
    check_unchanged(&cluster, &target, base.as_ref()).await?;
    if client.negotiated().context.is_none() {
        return Err(incomparable());
    }
    Ok(Scan { cluster, client, target, base, start, per_message })
}

/// Opens the snapshot on the first storage node that accepts.
async fn connect(cluster: &Cluster, credential: &Path, snapshot: &Snapshot, context: &str) -> Result<Client> {
    let export = format!("{}@{}", snapshot.volume, snapshot.name);
    let mut nodes = cluster.nodes().await?;
    nodes.retain(|node| node.up && !node.nbd_address.is_empty());
    let mut cause = "no storage host that is up serves NBD over TCP".to_owned();
    for node in nodes {
        let address = Address::Tls { host: node.nbd_address, certificates: credential.into() };
        let uri = Uri { address, export: export.clone() };
        let context = context.to_owned();
        match blocking(move || Client::with_context(&uri, Settings::default(), &context)).await? {
            Ok(client) => return Ok(client),
            Err(error) => cause = format!("node {}: {error}", node.name),
        }
    }
    Err(Status::unavailable(format!(
        "cannot open snapshot {export}: {cause}; the driver's controller must reach the NBD port of a storage host"
    )))
}

/// Checks that the snapshots still have their names. NBD goes by names, which can pass to other snapshots.
async fn check_unchanged(cluster: &Cluster, target: &Snapshot, base: Option<&Snapshot>) -> Result<()> {
    for old in base.into_iter().chain([target]) {
        let new = snapshots::find(cluster, &old.id).await?;
        if new.volume != old.volume || new.name != old.name {
            return Err(Status::aborted(format!(
                "snapshot {} was renamed during the call; try again",
                old.id
            )));
        }
    }
    Ok(())
}

/// Builds a response from the size of the snapshot and some ranges.
type Message<T> = fn(i64, Vec<v1::BlockMetadata>) -> T;

impl Scan {
    fn stream<T: Send + 'static>(self, message: Message<T>) -> ReceiverStream<Result<T>> {
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            // As a task of its own, even a scan that panics cannot end the stream as if it were complete.
            let result = tokio::spawn(self.send_all(sender.clone(), message)).await;
            if let Err(error) = result.unwrap_or_else(|error| Err(Status::internal(error.to_string()))) {
                tracing::warn!(cause = error.message(), "the list of a snapshot's ranges is incomplete");
                let _ = sender.send(Err(error)).await;
            }
        });
        ReceiverStream::new(receiver)
    }

    async fn send_all<T>(mut self, sender: mpsc::Sender<Result<T>>, message: Message<T>) -> Result<()> {
        let size = self.target.size;
        let mut ranges = Vec::new();
        for window in self.start / WINDOW..size.div_ceil(WINDOW) {
            if sender.is_closed() {
                return Ok(());
            }
            let (found, scan) = blocking(move || (self.ranges(window * WINDOW), self)).await?;
            self = scan;
            ranges.extend(found?);
            while ranges.len() > self.per_message {
                let full = message(signed(size), ranges.drain(..self.per_message).collect());
                let _ = sender.send(Ok(full)).await;
            }
        }
        // The connection protects only the target from deletion.
        check_unchanged(&self.cluster, &self.target, self.base.as_ref()).await?;
        let client = self.client;
        blocking(move || client.disconnect()).await?;
        // Even without any range, the caller needs the size.
        let _ = sender.send(Ok(message(signed(size), ranges))).await;
        Ok(())
    }

    /// Returns the wanted ranges in the window that begins at `offset`.
    fn ranges(&mut self, mut offset: u64) -> Result<Vec<v1::BlockMetadata>> {
        let id = &self.target.id;
        let extents = self.client.block_status(offset, WINDOW.min(self.target.size - offset));
        let extents = extents.map_err(|error| {
            Status::unavailable(format!("cannot examine snapshot {id}: {error}; try again"))
        })?;
        let mut ranges = Vec::new();
        for extent in extents {
            let is_wanted = match self.base {
                Some(_) => extent.flags & u64::from(changed::CHANGED) != 0,
                None => extent.flags & u64::from(allocation::ZERO) == 0,
            };
            if is_wanted && offset + extent.len > self.start {
                ranges
                    .push(v1::BlockMetadata { byte_offset: signed(offset), size_bytes: signed(extent.len) });
            }
            offset += extent.len;
        }
        Ok(ranges)
    }
}

#[tonic::async_trait]
impl v1::snapshot_metadata_server::SnapshotMetadata for Controller {
    type GetMetadataAllocatedStream = ReceiverStream<Result<v1::GetMetadataAllocatedResponse>>;
    type GetMetadataDeltaStream = ReceiverStream<Result<v1::GetMetadataDeltaResponse>>;

    async fn get_metadata_allocated(
        &self,
        request: Request<v1::GetMetadataAllocatedRequest>,
    ) -> Result<Response<Self::GetMetadataAllocatedStream>> {
        let query = request.map(|request| Query {
            credential: self.credential.clone(),
            base_id: None,
            snapshot_id: request.snapshot_id,
            starting_offset: request.starting_offset,
            max_results: request.max_results,
        });
        let scan = self.run("GetMetadataAllocated", Lock::None, query, open).await?.into_inner();
        Ok(Response::new(scan.stream(|volume_capacity_bytes, block_metadata| {
            v1::GetMetadataAllocatedResponse {
                block_metadata_type: v1::BlockMetadataType::VariableLength.into(),
                volume_capacity_bytes,
                block_metadata,
            }
        })))
    }

    async fn get_metadata_delta(
        &self,
        request: Request<v1::GetMetadataDeltaRequest>,
    ) -> Result<Response<Self::GetMetadataDeltaStream>> {
        let query = request.map(|request| Query {
            credential: self.credential.clone(),
            base_id: Some(request.base_snapshot_id),
            snapshot_id: request.target_snapshot_id,
            starting_offset: request.starting_offset,
            max_results: request.max_results,
        });
        let scan = self.run("GetMetadataDelta", Lock::None, query, open).await?.into_inner();
        Ok(Response::new(scan.stream(|volume_capacity_bytes, block_metadata| v1::GetMetadataDeltaResponse {
            block_metadata_type: v1::BlockMetadataType::VariableLength.into(),
            volume_capacity_bytes,
            block_metadata,
        })))
    }
}
