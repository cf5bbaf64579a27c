//! A restore drill: restores a backup into a scratch volume, reads it back, runs a command on it, and erases it.
//!
//! If the cluster has no room for that volume, the drill downloads and checks all data without storing it. A command then
//! gets a clone of the disk's nearest snapshot, to which only the difference is written.

use super::restore::{find_and_pin, unpin};
use crate::hooks::{self, Invocation};
use crate::repositories::{self, Repo};
use crate::service::millis;
use crate::transfer::{ApplyOptions, UNKNOWN_CONTENTS, with_progress};
use crate::volumes::{self, HeldVolume, NewVolume};
use crate::{Error, Job, Outcome, Result, donors, transfer};
use client::backup_rows::{self, Commit};
use client::control::{Rpc, request_id};
use client::uri::Uri;
use errors::{ErrorCode, Failure};
use grpc::v1::{self, EventKind};
use protection_rules::backups::volume_record_name;
use proto::text::{abbreviate, format_size};
use repository::{Depth, Manifest};
use schema::rows::{Catalog, DrillResult, DrillWork, Start};
use std::collections::BTreeMap;
use std::time::Instant;

/// No other task has the same tag, so drills do not compete for this name.
fn scratch_name(job: &Job) -> String {
    format!("restore-test-{}", job.tag())
}

pub async fn run(job: &Job, work: &DrillWork) -> Result<Outcome> {
    let daemon = &*job.daemon;
    let start = Instant::now();
    if let Some(name) = &work.command {
        hooks::check(&daemon.options, name).await?;
    }
    // A resumed restore would not measure the recovery time.
    erase_scratch(job).await?;
    let repo = repositories::open(daemon, &work.repository).await?;
    let manifest = find_and_pin(job, &repo, &work.backup).await?;
    let restored = match restore(job, &repo, &manifest, work).await {
        Err(error) if error.failure().code == ErrorCode::BACKUP_DAMAGED => {
            return Err(name_affected(job, &repo, &manifest, error).await);
        }
        result => result?,
    };
    let restore_ms = millis(start.elapsed());

    if let Some((command, volume)) = work.command.as_ref().zip(restored.volume.as_ref()) {
        run_command(job, volume, &manifest, command, work.timeout_ms).await?;
    }
    erase_scratch(job).await?;
    unpin(job, &work.repository).await;
    let now = daemon.now_ms();
    let result = DrillResult {
        repository: repo.name.clone(),
        volume: manifest.volume.clone(),
        backup: manifest.id.clone(),
        command: work.command.clone(),
        finished_ms: now,
        restore_ms,
        duration_ms: millis(start.elapsed()),
        bytes: restored.bytes,
        failure: None,
        passed_ms: now,
    };
    let message = format!(
        "Restore test of {} passed: {} backup {} ({}) in {:.1} s{}",
        manifest.volume,
        if restored.is_stored { "restored" } else { "for lack of space, only downloaded and checked" },
        manifest.id,
        format_size(result.bytes),
        restore_ms as f64 / 1000.0,
        work.command.iter().map(|command| format!(", and {command} succeeded")).next().unwrap_or_default(),
    );
    let commit = Commit::new().put(&volume_record_name(&repo.name, &manifest.volume), &result);
    Ok(Outcome::new(&message, &result).with(commit.event(EventKind::DrillPassed, &message)))
}

/// The data that a drill has read from the repository.
struct Restored {
    /// A scratch volume with the backup's contents. There is one if the drill has a command.
    volume: Option<HeldVolume>,
    bytes: u64,
    /// Whether all data was written to the cluster, as in the restore of a guest that is gone.
    is_stored: bool,
}

async fn restore(job: &Job, repo: &Repo, manifest: &Manifest, work: &DrillWork) -> Result<Restored> {
    // No donors are used, because the drill must show that the repository alone is enough.
    let options = ApplyOptions { bwlimit: work.bwlimit, ..ApplyOptions::default() };
    let whole = async {
        let volume = create_scratch(job, manifest).await?;
        let applied = transfer::apply(job, repo, manifest, &volume, &Start::zeroes(), options).await?;
        Ok::<_, Error>(Restored { volume: Some(volume), bytes: applied.written_bytes, is_stored: true })
    };
    let shortage = match whole.await {
        Err(error) if error.is_out_of_space() => error,
        result => return result,
    };
    erase_scratch(job).await?;

    job.step(format!("downloading backup {}", manifest.id));
    let control = repo.control(work.bwlimit);
    let ids = [manifest.id.clone()];
    let report = with_progress(job, &control, repo.verify(Some(&ids), Depth::Data, &control)).await?;
    if let Some(damage) = report.damaged.into_iter().flat_map(|backup| backup.damage).next() {
        return Err(repository::Error::DamagedBackup { backup: manifest.id.clone(), damage }.into());
    }
    let bytes = crate::space::recorded(manifest).unwrap_or(manifest.data_bytes);
    if work.command.is_none() {
        return Ok(Restored { volume: None, bytes, is_stored: false });
    }

    let Some(volume) = clone_scratch(job, repo, manifest).await? else {
        return Err(shortage
            .cause("the backup is intact, but its command needs a volume, and no snapshot is like it"));
    };
    let options = ApplyOptions { compares: true, ..options };
    transfer::apply(job, repo, manifest, &volume, &UNKNOWN_CONTENTS, options).await?;
    Ok(Restored { volume: Some(volume), bytes, is_stored: false })
}

/// Creates the scratch volume as a clone of the snapshot that is probably most like the backup, if there is one.
async fn clone_scratch(job: &Job, repo: &Repo, manifest: &Manifest) -> Result<Option<HeldVolume>> {
    let snapshots = donors::own_snapshots(&job.daemon, repo, manifest).await?;
    let Some((_, snapshot)) = snapshots.iter().find(|(_, snapshot)| snapshot.size == manifest.size) else {
        return Ok(None);
    };
    let (source, snapshot) = volumes::names(snapshot);
    let request = v1::CloneVolumeRequest {
        source: source.into(),
        snapshot: snapshot.into(),
        name: scratch_name(job),
        config: Some(v1::VolumeConfig { created_by_job: Some(job.tag()), ..Default::default() }),
        request_id: request_id(),
        ..Default::default()
    };
    job.daemon.control.call(request, Rpc::clone_volume).await?;
    // The volume now exists with the task's tag, so this only holds it.
    create_scratch(job, manifest).await.map(Some)
}

/// The scratch volume is placed and encrypted like the original, so that the time is that of a real restore. It has
/// none of the labels and policies by which other things would act on it.
async fn create_scratch(job: &Job, manifest: &Manifest) -> Result<HeldVolume> {
    let mut spec = transfer::spec_of(manifest);
    spec.labels.clear();
    spec.properties.retain(|key, _| ["pool", "copies", "failure_domain", "zones"].contains(&key.as_str()));
    let name = scratch_name(job);
    let reason = format!("the scratch volume of the restore test {}", job.id());
    let overrides = BTreeMap::new();
    let new = NewVolume {
        name: &name,
        size: manifest.size,
        spec: &spec,
        overrides: &overrides,
        kind: v1::HoldKind::Drill,
        reason: &reason,
    };
    volumes::create_held(job, &new).await
}

/// Releases the volume, so that the command can map it like any other.
async fn run_command(
    job: &Job,
    volume: &HeldVolume,
    manifest: &Manifest,
    name: &str,
    timeout_ms: u64,
) -> Result<()> {
    let daemon = &*job.daemon;
    job.step(format!("running {name}"));
    // The tag keeps backup policies away.
    let config = v1::VolumeConfig { created_by_job: Some(job.tag()), ..Default::default() };
    volumes::configure(daemon, &volume.name, config).await?;
    job.commit(Commit::new().release(volume.id)).await?;
    let environment = [
        ("BLOCKD_URI", Uri::unix(&daemon.nbd_socket, &volume.name).to_string()),
        ("BLOCKD_SOURCE_VOLUME", manifest.volume.clone()),
        ("BLOCKD_BACKUP", manifest.id.clone()),
    ];
    let environment = environment.map(|(key, value)| (key.to_owned(), value)).into();
    let hook =
        Invocation { name: name.into(), arguments: vec![volume.name.clone()], environment, timeout_ms };
    hooks::run(&daemon.options, &hook).await
}

/// Adds to `error` the backups of the same volume that share the damage, and records them.
async fn name_affected(job: &Job, repo: &Repo, manifest: &Manifest, error: Error) -> Error {
    // The restore has marked the damaged object, so a quick verification reads it again.
    let verified = repository::cluster::verify(repo, Some(&manifest.volume), true, &repo.control(None)).await;
    let mut ids: Vec<String> =
        verified.into_iter().flat_map(|found| found.damaged).map(|d| d.backup).collect();
    if !ids.contains(&manifest.id) {
        ids.push(manifest.id.clone());
    }
    if let Err(error) = repo.note_damage(&job.daemon, &ids, &[]).await {
        tracing::warn!(%error, "cannot record the damaged backups");
    }
    error.cause(format!("the affected backups of {} are {}", manifest.volume, abbreviate(&ids)))
}

async fn erase_scratch(job: &Job) -> Result<()> {
    let name = scratch_name(job);
    if let Some(volume) = volumes::created_volume(job, &name).await? {
        // The volume may be that of a successor.
        job.commit(Commit::new()).await?;
        let force = format!("the restore test {} has ended", job.id());
        let expected_id = Some(volume.id);
        let request = v1::DeleteVolumeRequest { force, now: true, expected_id, ..volumes::deletion(&name) };
        job.daemon.control.call(request, Rpc::delete_volume).await?;
    }
    volumes::forget_created(job);
    Ok(())
}

pub async fn clean_up(job: &Job, work: &DrillWork, failure: Option<&Failure>) -> Result<()> {
    let named =
        work.backup.split('@').next().filter(|name| !repository::cluster::is_id(name)).map(String::from);
    if let Some((failure, volume)) = failure.zip(job.checkpoint().source.or(named)) {
        let name = volume_record_name(&work.repository, &volume);
        let has_backups = backup_rows::get::<Catalog>(&job.daemon.control, &name).await?.is_some();
        let fail = |result: &mut DrillResult| {
            *result = DrillResult {
                repository: work.repository.clone(),
                volume: volume.clone(),
                backup: job.checkpoint().backup.unwrap_or_default(),
                command: work.command.clone(),
                finished_ms: job.daemon.now_ms(),
                failure: Some(failure.summary()),
                passed_ms: result.passed_ms,
                ..DrillResult::default()
            };
        };
        // A mistyped name must not raise an alert.
        if has_backups || job.checkpoint().backup.is_some() {
            backup_rows::update(&job.daemon.control, &name, fail).await?;
        }
    }
    unpin(job, &work.repository).await;
    erase_scratch(job).await
}
