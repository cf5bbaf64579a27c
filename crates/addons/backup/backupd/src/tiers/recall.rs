//! Brings a cold volume back, with its snapshots.

use super::archive::{admit, load, with_state};
use super::cold_copy::{self, ColdPins};
use super::held;
use crate::format::{ColdCopy, ColdSnapshot};
use crate::repositories::{self, Repo};
use crate::transfer::UNKNOWN_CONTENTS;
use crate::volumes::{self, HeldVolume};
use crate::{Daemon, Error, Job, Outcome, Result};
use client::backup_rows::Commit;
use client::control::{Rpc, request_id};
use errors::ErrorCode;
use grpc::v1::{self, EventKind, HoldKind, Marks};
use protection_rules::tiers::Tier;
use schema::rows::{ColdState, ColdVolume, RecallProgress, RecallResult, Start};

pub fn missing_copy(name: &str, repo: &Repo) -> Error {
    Error::new(ErrorCode::COLD_COPY_MISSING, format!("repository {} has no complete cold copy of volume {name}", repo.name))
        .cause("the metadata was restored from before a recall, or the pins are damaged")
        .fix(format!("see `blockctl backup list {name}`; to keep the local contents, run: blockctl volume move --recall {name} --abandon"))
}

async fn load_cold(daemon: &Daemon, name: &str) -> Result<(v1::VolumeSummary, ColdVolume)> {
    let (volume, row) = load(daemon, name).await?;
    let row =
        row.map(|row| row.value).filter(|row| row.state().is_cold() || row.state() == ColdState::Conflict);
    let not_cold = || {
        Error::new(ErrorCode::NOT_COLD, format!("volume {name} is not cold"))
            .fix("blockctl tier list --volumes")
    };
    Ok((volume, row.ok_or_else(not_cold)?))
}

/// Returns the commit that ends the hold. The daemons then remove the pins.
fn release(volume_id: u64, row: &ColdVolume) -> Commit {
    with_state(volume_id, row, ColdState::Recalled).release(volume_id)
}

pub async fn abandon(job: &Job, name: &str) -> Result<Outcome> {
    let (volume, row) = load_cold(&job.daemon, name).await?;
    let message = format!("Gave up the cold copy of volume {name}; its backups remain in {}", row.repository);
    let commit = release(volume.id, &row).warning(EventKind::LifecycleAbandoned, &message);
    Ok(Outcome::new(message, &RecallResult { volume: name.into(), ..RecallResult::default() }).with(commit))
}

pub async fn run(job: &Job, name: &str, tier: Option<Tier>, skip_damaged: bool) -> Result<Outcome> {
    let daemon = &*job.daemon;
    let (volume, row) = load_cold(daemon, name).await?;
    let repo = repositories::open(daemon, &row.repository).await?;
    let copy =
        ColdPins::fetch(&repo).await?.find(&row, volume.branch).ok_or_else(|| missing_copy(name, &repo))?;
    let reason = cold_copy::hold_reason(name);
    let held = volumes::hold(job, Commit::new(), (volume.id, name), HoldKind::Cold, &reason).await?;
    if let Some(tier) = tier {
        move_to(job, &volume, tier, row.bytes).await?;
    }
    let mut progress = match job.checkpoint().recall {
        Some(progress) => progress,
        None => begin(job, &repo, &held, &volume, &row, &copy).await?,
    };
    for snapshot in copy.snapshots.iter().skip(progress.done as usize) {
        restore_snapshot(job, &repo, &held, snapshot, skip_damaged, &mut progress).await?;
        progress.done += 1;
        job.remember(|saved| saved.recall = Some(progress.clone())).await?;
    }
    let manifest = repo.manifest(&copy.contents).await?;
    held::write(job, &repo, &manifest, &held, &progress.start).await?;
    held::resize(job, &held, manifest.size.max(progress.size)).await?;

    let snapshots = copy.snapshots.len() - progress.skipped.len();
    let preserved = held::preserved(job);
    let mut lines = vec![format!("Recalled volume {name} from {} (snapshots: {snapshots})", repo.name)];
    lines.extend(preserved.iter().map(|name| format!("The previous contents are in snapshot {name}")));
    lines.extend(progress.skipped.iter().map(|reason| format!("Left out snapshot {reason}")));
    let commit = release(volume.id, &copy.row());
    let commit = match lines.len() {
        1 => commit.event(EventKind::LifecycleRecalled, &lines[0]),
        _ => commit.warning(EventKind::LifecycleRecalled, &lines.join(". ")),
    };
    let result = RecallResult {
        volume: name.into(),
        snapshots: snapshots as u64,
        skipped: progress.skipped,
        safety_snapshots: preserved,
    };
    Ok(Outcome::new(lines.join("\n"), &result).with(commit))
}

/// Frees the data that an unfinished recall has written, so that the volume is cold as before.
pub async fn clean_up(job: &Job, name: &str) -> Result<Commit> {
    let Some(progress) = job.checkpoint().recall else { return Ok(Commit::new()) };
    let (volume, row) = match load_cold(&job.daemon, name).await {
        Err(error) if !error.is_temporary() => return Ok(Commit::new()),
        found => found?,
    };
    let held =
        volumes::hold(job, Commit::new(), (volume.id, name), HoldKind::Cold, &cold_copy::hold_reason(name))
            .await?;
    // If the cleanup is interrupted, the recall may run again, and must not rely on what it has written.
    let restart =
        RecallProgress { done: 0, start: UNKNOWN_CONTENTS, skipped: Vec::new(), size: progress.size };
    job.note(|saved| saved.restored = None);
    job.remember(|saved| saved.recall = Some(restart)).await?;
    held::discard(job, &held).await?;
    if progress.size > 0 {
        held::resize(job, &held, progress.size).await?;
    }
    Ok(with_state(volume.id, &row, ColdState::Cold))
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
    repo: &Repo,
    held: &HeldVolume,
    volume: &v1::VolumeSummary,
    row: &ColdVolume,
    copy: &ColdCopy,
) -> Result<RecallProgress> {
    let is_empty = held::is_empty(&job.daemon, held).await?;
    // In the other states, the contents are the remains of an interrupted task.
    let is_untouched = matches!(row.state(), ColdState::Cold | ColdState::Conflict);
    let mut must_preserve = is_untouched || volume.branch != copy.record.branch;
    // The data that an interrupted move has not freed yet may be all that is left of it.
    if !is_empty && !must_preserve && row.state() == ColdState::Freeing {
        must_preserve =
            !repo.find_incomplete(&job.daemon, std::slice::from_ref(&copy.contents)).await?.is_empty();
    }
    if !is_empty && must_preserve {
        held::preserve(job, held, "before-recall").await?;
    }
    let start = if is_empty { Start::zeroes() } else { UNKNOWN_CONTENTS };
    let progress = RecallProgress {
        done: 0,
        start,
        size: row.size.max(if row.state() == ColdState::Recalling { 0 } else { volume.size }),
        skipped: Vec::new(),
    };
    job.note(|saved| saved.recall = Some(progress.clone()));
    job.commit(with_state(volume.id, &ColdVolume { size: progress.size, ..copy.row() }, ColdState::Recalling))
        .await
        .map(|()| progress)
}

/// Restores one snapshot. Its backup is its only copy, so it is left out only on the administrator's request.
async fn restore_snapshot(
    job: &Job,
    repo: &Repo,
    volume: &HeldVolume,
    snapshot: &ColdSnapshot,
    skip_damaged: bool,
    progress: &mut RecallProgress,
) -> Result<()> {
    if volumes::snapshots(&job.daemon, &volume.name).await?.iter().any(|other| other.id == snapshot.id) {
        // An earlier attempt may have written it without noting that.
        progress.start = UNKNOWN_CONTENTS;
        return Ok(());
    }
    let write = async {
        held::write(job, repo, &repo.manifest(&snapshot.backup).await?, volume, &progress.start).await
    };
    match write.await {
        Ok(_) => {
            progress.start = Start::of_backup(&snapshot.backup);
            create_snapshot(job, repo, volume, snapshot).await
        }
        Err(error) if !held::is_unusable_backup(&error) => Err(error),
        Err(error) if skip_damaged => {
            progress.start = UNKNOWN_CONTENTS;
            progress.skipped.push(format!(
                "{} (backup {}): {}",
                snapshot.name,
                snapshot.backup,
                error.failure().message
            ));
            Ok(())
        }
        Err(error) => {
            let cause = format!("snapshot {} needs it, so the volume stays cold", snapshot.name);
            let fix = format!(
                "repair the repository and try again, or give the snapshot up: \
                 blockctl volume move --recall {} --skip-damaged",
                volume.name
            );
            Err(error.cause(cause).fix(fix))
        }
    }
}

async fn create_snapshot(job: &Job, repo: &Repo, volume: &HeldVolume, cold: &ColdSnapshot) -> Result<()> {
    let daemon = &*job.daemon;
    // With the mark `recalled`, neither the hold nor a quota refuses the snapshot.
    let mut marks = Marks { recalled: true, ..cold.marks() };
    marks.backups.insert(repo.name.clone(), cold.backup.clone());
    let request = v1::CreateSnapshotsRequest {
        names: vec![v1::SnapshotName { volume: volume.name.clone(), snapshot: cold.name.clone() }],
        labels: cold.labels(),
        purpose: cold.purpose().into(),
        marks: Some(marks),
        ids: vec![cold.id.clone()],
        request_id: request_id(),
        ..Default::default()
    };
    job.commit(Commit::new()).await?;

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
    created.map(drop).map_err(classify)
}
