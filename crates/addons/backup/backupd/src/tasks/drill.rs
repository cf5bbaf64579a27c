//! A restore drill: restores a backup into a scratch volume, reads it back, runs a command on it, and erases it.

use super::restore::{find_and_pin, unpin};
use crate::hooks::{self, Invocation};
use crate::repositories::{self, Repo};
use crate::service::millis;
use crate::volumes::{self, HeldVolume, NewVolume};
use crate::{Error, Job, Outcome, Result, transfer};
use client::backup_rows::{self, Commit};
use client::control::Rpc;
use client::uri::Uri;
use errors::{ErrorCode, Failure};
use grpc::v1::{self, EventKind};
use protection_rules::backups::volume_record_name;
use proto::text::{abbreviate, format_size};
use repository::Manifest;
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
    work.command.iter().try_for_each(|name| hooks::locate(&daemon.options, name).map(drop))?;
    // A resumed restore would not measure the recovery time.
    erase_scratch(job).await?;
    let repo = repositories::open(daemon, &work.repository).await?;
    let manifest = find_and_pin(job, &repo, &work.backup).await?;
    let volume = create_scratch(job, &manifest).await?;
    let applied = match transfer::apply(job, &repo, &manifest, &volume, &Start::zeroes(), work.bwlimit).await
    {
        Err(error) if error.failure().code == ErrorCode::BACKUP_DAMAGED => {
            return Err(name_affected(job, &repo, &manifest, error).await);
        }
        result => result?,
    };
    let restore_ms = millis(start.elapsed());

    if let Some(command) = &work.command {
        run_command(job, &volume, &manifest, command, work.timeout_ms).await?;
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
        bytes: applied.written_bytes,
        failure: None,
        passed_ms: now,
    };
    let message = format!(
        "Restore test of {} passed: restored backup {} ({}) in {:.1} s{}",
        manifest.volume,
        manifest.id,
        format_size(result.bytes),
        restore_ms as f64 / 1000.0,
        work.command.iter().map(|command| format!(", and {command} succeeded")).next().unwrap_or_default(),
    );
    let commit = Commit::new().put(&volume_record_name(&repo.name, &manifest.volume), &result);
    Ok(Outcome::new(&message, &result).with(commit.event(EventKind::DrillPassed, &message)))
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
        verified.into_iter().flat_map(|(found, _)| found.damaged).map(|d| d.backup).collect();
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
