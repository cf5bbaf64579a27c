//! Reads, writes and snapshots a volume that a task holds. Each function leaves the volume detached.

use crate::connection::Connection;
use crate::repositories::Repo;
use crate::volumes::{self, HeldVolume, wait_until_detached};
use crate::{Daemon, Error, Job, Result, transfer};
use client::backup_rows::Commit;
use client::control::{Rpc, request_id};
use errors::{ErrorCode, exit};
use grpc::v1::{self, Marks, SnapshotPurpose};
use nbd::wire::{allocation, changed};
use repository::Manifest;
use schema::rows::Start;
use std::io;
use std::ops::Range;
use std::time::Duration;

/// The bytes whose block status is requested at once.
const WINDOW: u64 = 1 << 30;
/// The bytes that are compared at once.
const PIECE: u64 = 1 << 20;
const JOB_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Splits `range` into parts of at most `length` bytes.
fn split(range: Range<u64>, length: u64) -> impl Iterator<Item = Range<u64>> {
    let starts =
        (0..).map(move |index| range.start + index * length).take_while(move |start| *start < range.end);
    starts.map(move |start| start..range.end.min(start + length))
}

fn has_data(flags: u64) -> bool {
    flags & u64::from(allocation::ZERO) == 0
}

/// Waits for the session of a dropped connection to close, and converts the result of its requests.
async fn finish<T>(daemon: &Daemon, volume: &HeldVolume, result: io::Result<T>) -> Result<T> {
    let value = result.map_err(|error| {
        let message = format!("cannot access volume {}", volume.name);
        Error::new(ErrorCode::TRANSFER_FAILED, message)
            .cause(error.to_string())
            .fix("blockctl status")
            .temporary()
    })?;
    wait_until_detached(daemon, &volume.name).await.map(|()| value)
}

/// Returns whether no data is allocated in the volume's current contents.
pub async fn is_empty(daemon: &Daemon, volume: &HeldVolume) -> Result<bool> {
    let connection = Connection::open(daemon, &volume.export(), allocation::NAME).await?;
    let check = async move {
        for window in split(0..connection.size, WINDOW) {
            if !connection.ranges(window, has_data).await?.is_empty() {
                return Ok(false);
            }
        }
        Ok(true)
    };
    finish(daemon, volume, check.await).await
}

/// Returns whether the volume is known to equal its snapshot. It is not after a rollback.
pub async fn equals(daemon: &Daemon, volume: &HeldVolume, snapshot: &v1::Snapshot) -> Result<bool> {
    let current = volumes::show(daemon, &volume.name).await?;
    let name = volumes::names(snapshot).1;
    if (current.branch, current.size) != (snapshot.branch, snapshot.size) {
        return Ok(false);
    }
    let head = Connection::open(daemon, &volume.export(), &format!("{}{name}", changed::PREFIX)).await?;
    let base = Connection::open(daemon, &format!("{}@{name}", volume.name), allocation::NAME).await?;
    let compare = async move {
        for window in split(0..head.size, WINDOW) {
            let suspects = match head.has_context {
                true => head.ranges(window, |flags| flags & u64::from(changed::CHANGED) != 0).await?,
                false => vec![window],
            };
            // The block status may report unchanged data as changed.
            for piece in suspects.into_iter().flat_map(|range| split(range, PIECE)) {
                let length = usize::try_from(piece.end - piece.start).map_err(io::Error::other)?;
                let (now, then) =
                    tokio::try_join!(head.read(piece.start, length), base.read(piece.start, length))?;
                if now != then {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    };
    finish(daemon, volume, compare.await).await
}

/// Discards the volume's current contents.
pub async fn discard(job: &Job, volume: &HeldVolume) -> Result<()> {
    let connection = Connection::open(&job.daemon, &volume.export(), allocation::NAME).await?;
    let discard = async move {
        for window in split(0..connection.size, WINDOW) {
            job.progress(window.start, connection.size);
            if !connection.ranges(window.clone(), has_data).await?.is_empty() {
                connection.zero(window.start, window.end - window.start).await?;
            }
        }
        connection.flush().await
    };
    finish(&job.daemon, volume, discard.await).await
}

/// Waits for one of metad's jobs to succeed.
pub async fn wait_for_job(daemon: &Daemon, job: Option<v1::Job>) -> Result<()> {
    let Some(mut job) = job else { return Ok(()) };
    while job.state() == v1::JobState::Running {
        tokio::time::sleep(JOB_POLL_INTERVAL).await;
        job = daemon.control.call(v1::ShowJobRequest { id: job.id }, Rpc::show_job).await?;
    }
    if job.state() == v1::JobState::Done {
        return Ok(());
    }
    let message = format!("job j{} ({} {}) has ended as {}", job.id, job.kind(), job.target, job.state());
    Err(Error::new(ErrorCode::TRANSFER_FAILED, message)
        .cause(job.problem)
        .fix("blockctl job list")
        .temporary())
}

/// Makes a refusal temporary if it is due to a passing state, such as a session that is closing.
fn retry_if_busy(error: impl Into<Error>) -> Error {
    let error: Error = error.into();
    error.temporary_if(|failure| failure.exit == exit::STATE)
}

/// Gives the volume this size, and discards what lies beyond it.
pub async fn resize(job: &Job, volume: &HeldVolume, size: u64) -> Result<()> {
    let daemon = &*job.daemon;
    let current = volumes::show(daemon, &volume.name).await?.size;
    if current != size {
        // Unlike a write, this request does not carry the ticket, so a daemon that has lost the task must stop here.
        job.commit(Commit::new()).await?;
        let shrink = size < current;
        let name = volume.name.clone();
        let request = v1::ResizeVolumeRequest {
            name,
            size,
            shrink,
            discard: shrink,
            relative: false,
            request_id: request_id(),
            as_holder: true,
        };
        let mut resized = daemon.control.call(request.clone(), Rpc::resize_volume).await;
        // A clone, or a volume that was rolled back, can shrink only once it no longer depends on its parent.
        if resized.as_ref().is_err_and(|error| error.is(ErrorCode::CANNOT_SHRINK_CLONE)) {
            let flatten = v1::FlattenVolumeRequest {
                name: volume.name.clone(),
                request_id: request_id(),
                as_holder: true,
            };
            wait_for_job(
                daemon,
                Some(daemon.control.call(flatten, Rpc::flatten_volume).await.map_err(retry_if_busy)?),
            )
            .await?;
            let request = v1::ResizeVolumeRequest { request_id: request_id(), ..request };
            resized = daemon.control.call(request, Rpc::resize_volume).await;
        }
        wait_for_job(daemon, resized.map_err(retry_if_busy)?.job).await?;
    }
    volumes::wait_until_ready(daemon, &volume.name).await
}

/// Makes the volume equal to a backup, also in size. Returns the bytes that were downloaded.
pub async fn write(
    job: &Job,
    repo: &Repo,
    manifest: &Manifest,
    volume: &HeldVolume,
    start: &Start,
) -> Result<u64> {
    resize(job, volume, manifest.size).await?;
    let options = transfer::ApplyOptions { uses_donors: true, ..Default::default() };
    Ok(transfer::apply(job, repo, manifest, volume, start, options).await?.downloaded_bytes)
}

/// Returns whether the error says that a backup is gone or damaged.
pub fn is_unusable_backup(error: &Error) -> bool {
    matches!(error.failure().code, ErrorCode::BACKUP_NOT_FOUND | ErrorCode::BACKUP_DAMAGED)
}

/// Returns the volume's snapshot `name`, and first creates it if it does not exist.
pub async fn ensure_snapshot(
    job: &Job,
    volume: &HeldVolume,
    name: &str,
    purpose: SnapshotPurpose,
    marks: Marks,
) -> Result<v1::Snapshot> {
    let daemon = &*job.daemon;
    job.commit(Commit::new()).await?;
    match volumes::sealed_snapshot(daemon, &volume.name, name).await {
        Err(error) if error.is_not_found() => {
            let created =
                volumes::create_snapshots(daemon, std::slice::from_ref(&volume.name), name, purpose, marks)
                    .await?;
            Ok(created.into_iter().next().unwrap_or_default())
        }
        result => result,
    }
}

/// Keeps the volume's contents in a snapshot that no daemon deletes, before they are overwritten.
pub async fn preserve(job: &Job, volume: &HeldVolume, prefix: &str) -> Result<()> {
    let name = format!("{prefix}-{}", job.tag());
    ensure_snapshot(job, volume, &name, SnapshotPurpose::Safety, Marks::default()).await?;
    let mut all = preserved(job);
    let full_name = format!("{}@{name}", volume.name);
    if !all.contains(&full_name) {
        all.push(full_name);
    }
    job.remember(|saved| saved.preserved = all).await
}

/// Returns the full names of the snapshots that [`preserve`] has taken for this task.
pub fn preserved(job: &Job) -> Vec<String> {
    job.checkpoint().preserved
}

/// Returns the volume to its snapshot. Later writes are lost.
pub async fn roll_back(job: &Job, volume: &HeldVolume, snapshot: &v1::Snapshot) -> Result<()> {
    job.commit(Commit::new()).await?;
    let name = snapshot.name.clone();
    let request = v1::RollbackVolumeRequest {
        name,
        no_safety_snapshot: true,
        request_id: request_id(),
        as_holder: true,
    };
    job.daemon.control.call(request, Rpc::rollback_volume).await.map_err(retry_if_busy)?;
    volumes::wait_until_ready(&job.daemon, &volume.name).await
}
