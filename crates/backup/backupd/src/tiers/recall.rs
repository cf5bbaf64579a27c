//! Brings a cold volume back, with its snapshots.

use super::archive::{admit, load, with_state};
use super::cold_copy::{self, ColdCopy, ColdPins, ColdSnapshot};
use super::held;
use crate::repositories::{self, Repo};
use crate::volumes::{self, HeldVolume};
use crate::{Daemon, Error, Job, Outcome, Result};
use api::v1::{self, EventKind, HoldKind, Marks, Purpose};
use backup::tiers::{AgeReset, ColdState, ColdVolume, Start, Tier};
use client::control::{Rpc, request_id};
use client::records::Commit;
use proto::ErrorCode;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The checkpoint with the [`Progress`].
const PROGRESS: &str = "recall";

/// How far a recall has come.
#[derive(Serialize, Deserialize)]
struct Progress {
    /// The number of snapshots that are done.
    done: usize,
    /// The volume's contents after the last of them.
    start: Start,
    /// The least final size. A cold volume can have been enlarged.
    size: u64,
    /// The snapshots that could not be restored, each with the reason.
    skipped: Vec<String>,
}

pub fn missing_copy(name: &str, repo: &Repo) -> Error {
    Error::new(ErrorCode::COLD_COPY_MISSING, format!("repository {} has no complete cold copy of volume {name}", repo.name))
        .cause("the metadata was restored from before a recall, or the pins are damaged")
        .fix(format!("see `blockctl backup list {name}`; to keep the local contents, run: blockctl tier recall {name} --abandon"))
}

async fn load_cold(daemon: &Daemon, name: &str) -> Result<(v1::VolumeSummary, ColdVolume)> {
    let (volume, record) = load(daemon, name).await?;
    let record = record
        .map(|record| record.value)
        .filter(|record| record.state.is_cold() || record.state == ColdState::Conflict);
    let not_cold = || {
        Error::new(ErrorCode::NOT_COLD, format!("volume {name} is not cold"))
            .fix("blockctl tier list --volumes")
    };
    Ok((volume, record.ok_or_else(not_cold)?))
}

/// Returns the commit that ends the hold. The daemons then remove the pins.
fn release(daemon: &Daemon, volume_id: u64, record: &ColdVolume) -> Commit {
    with_state(volume_id, record, ColdState::Recalled)
        .put(&volume_id.to_string(), &AgeReset(daemon.now_ms()))
        .release(volume_id)
}

pub async fn abandon(job: &Job, name: &str) -> Result<Outcome> {
    let (volume, record) = load_cold(&job.daemon, name).await?;
    let message =
        format!("Gave up the cold copy of volume {name}; its backups remain in {}", record.repository);
    let commit = release(&job.daemon, volume.id, &record).warning(EventKind::LifecycleAbandoned, &message);
    Ok(Outcome::new(message, json!({"volume": name})).with(commit))
}

pub async fn run(job: &Job, name: &str, tier: Option<Tier>) -> Result<Outcome> {
    let daemon = &*job.daemon;
    let (volume, record) = load_cold(daemon, name).await?;
    let repo = repositories::open(daemon, &record.repository).await?;
    let copy = ColdPins::fetch(&repo)
        .await?
        .find(&record, volume.branch)
        .ok_or_else(|| missing_copy(name, &repo))?;
    let reason = cold_copy::hold_reason(name);
    let held = volumes::hold(job, Commit::new(), (volume.id, name), HoldKind::Cold, &reason).await?;
    if let Some(tier) = tier {
        move_to(job, &volume, tier, record.bytes).await?;
    }
    let mut progress = match job.recall(PROGRESS) {
        Some(progress) => progress,
        None => begin(job, &held, &volume, &record, &copy).await?,
    };
    for snapshot in copy.snapshots.iter().skip(progress.done) {
        restore_snapshot(job, &repo, &held, snapshot, &mut progress).await?;
        progress.done += 1;
        job.remember(PROGRESS, &progress).await?;
    }
    let manifest = repo.manifest(&copy.contents).await?;
    held::write(job, &repo, &manifest, &held, &progress.start).await?;
    held::resize(job, &held, manifest.size.max(progress.size)).await?;

    let (snapshots, preserved) = (copy.snapshots.len() - progress.skipped.len(), held::preserved(job));
    let mut lines = vec![format!("Recalled volume {name} from {} (snapshots: {snapshots})", repo.name)];
    lines.extend(preserved.iter().map(|name| format!("The previous contents are in snapshot {name}")));
    lines.extend(progress.skipped.iter().map(|reason| format!("Left out snapshot {reason}")));
    let commit = release(daemon, volume.id, &copy.record);
    let commit = match lines.len() {
        1 => commit.event(EventKind::LifecycleRecalled, &lines[0]),
        _ => commit.warning(EventKind::LifecycleRecalled, &lines.join(". ")),
    };
    let result = json!({"volume": name, "snapshots": snapshots, "skipped": progress.skipped, "safety_snapshots": preserved});
    Ok(Outcome::new(lines.join("\n"), result).with(commit))
}

/// Moves the volume into a tier's pool while it is empty, which copies nothing.
async fn move_to(job: &Job, volume: &v1::VolumeSummary, tier: Tier, bytes: u64) -> Result<()> {
    let pool = admit(&job.daemon, tier, bytes).await?;
    if pool == volume.pool {
        return Ok(());
    }
    job.step(format!("moving {} to pool {pool}", volume.name));
    held::wait_for_job(&job.daemon, volumes::start_move(&job.daemon, volume.name.clone(), pool).await?).await
}

async fn begin(
    job: &Job,
    held: &HeldVolume,
    volume: &v1::VolumeSummary,
    record: &ColdVolume,
    copy: &ColdCopy,
) -> Result<Progress> {
    let is_empty = held::is_empty(&job.daemon, held).await?;
    // In the other states, the contents are the remains of an interrupted task.
    let is_untouched = matches!(record.state, ColdState::Cold | ColdState::Conflict);
    if !is_empty && (is_untouched || volume.branch != copy.record.branch) {
        held::preserve(job, held, "before-recall").await?;
    }
    let start = if is_empty { Start::Zeroes } else { Start::Unknown };
    let progress =
        Progress { done: 0, start, size: if is_untouched { volume.size } else { 0 }, skipped: Vec::new() };
    job.note(PROGRESS, &progress);
    job.commit(with_state(volume.id, &copy.record, ColdState::Recalling)).await.map(|()| progress)
}

/// Restores one snapshot. If that is impossible, it is left out, so that the volume's contents still come back.
async fn restore_snapshot(
    job: &Job,
    repo: &Repo,
    volume: &HeldVolume,
    snapshot: &ColdSnapshot,
    progress: &mut Progress,
) -> Result<()> {
    let write = async {
        held::write(job, repo, &repo.manifest(&snapshot.backup).await?, volume, &progress.start).await
    };
    let error = match write.await {
        Ok(_) => {
            progress.start = Start::Backup(snapshot.backup.clone());
            match create_snapshot(job, repo, volume, snapshot).await {
                // The volume's quota may be too small, because the snapshots of its policies now count as manual.
                Err(error) if !error.is_temporary() && !error.is_lost() => error,
                result => return result,
            }
        }
        Err(error) if held::is_unusable_backup(&error) => {
            progress.start = Start::Unknown;
            error
        }
        Err(error) => return Err(error),
    };
    progress.skipped.push(format!(
        "{} (backup {}): {}",
        snapshot.name,
        snapshot.backup,
        error.failure().message
    ));
    Ok(())
}

async fn create_snapshot(job: &Job, repo: &Repo, volume: &HeldVolume, cold: &ColdSnapshot) -> Result<()> {
    let daemon = &*job.daemon;
    let existing =
        volumes::snapshots(daemon, &volume.name).await?.into_iter().find(|snapshot| snapshot.id == cold.id);
    let mut marks = Marks { recalled: true, ..schema::marks::decode(&cold.labels).unwrap_or_default() };
    marks.backups.insert(repo.name.clone(), cold.backup.clone());
    let temporary = (marks.purpose() == Purpose::Unspecified).then(|| Marks::for_purpose(Purpose::Recall));
    marks.purpose = temporary.as_ref().unwrap_or(&marks).purpose;
    let request = v1::CreateSnapshotsRequest {
        names: vec![v1::SnapshotName { volume: volume.name.clone(), snapshot: cold.name.clone() }],
        labels: schema::marks::labels(&cold.labels),
        marks: Some(marks),
        ids: vec![cold.id.clone()],
        request_id: request_id(),
        protect_until_ms: 0,
    };
    job.commit(Commit::new()).await?;
    let snapshot = match existing {
        Some(snapshot) => snapshot,
        None => {
            let created = daemon.control.call(request, Rpc::create_snapshots).await.map_err(Error::from);
            // These codes say that the snapshot could not be sealed now.
            let passing = [
                ErrorCode::VOLUME_NOT_READY,
                ErrorCode::SNAPSHOT_BUSY,
                ErrorCode::SNAPSHOT_ABORTED,
                ErrorCode::GROUP_NOT_READY,
                ErrorCode::SNAPSHOT_NOT_READY,
            ];
            let classify = |error: Error| error.temporary_if(|failure| passing.contains(&failure.code));
            created.map_err(classify)?.snapshots.into_iter().next().unwrap_or_default()
        }
    };
    if temporary.is_none() { Ok(()) } else { volumes::change_marks(daemon, &snapshot, None, temporary).await }
}
