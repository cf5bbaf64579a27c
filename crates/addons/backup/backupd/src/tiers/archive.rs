//! Moves a volume or a snapshot to the cold tier.

use super::cold_copy::{self, ColdPins};
use super::held;
use crate::connection::Connection;
use crate::format::{ColdCopy, ColdSnapshot};
use crate::repositories::{self, Repo};
use crate::transfer::{self, BackupOptions, with_progress};
use crate::volumes::{self, HeldVolume};
use crate::{Daemon, Error, Job, Outcome, Result};
use client::backup_rows::{self, Commit};
use client::control::{ControlError, Rpc, request_id};
use errors::ErrorCode;
use grpc::dry_run;
use grpc::v1::{self, EventKind, HoldKind, Marks, SnapshotPurpose};
use protection_rules::backups::state::Stored;
use protection_rules::backups::volume_record_name;
use protection_rules::tiers::evaluation::{Inventory, Step};
use protection_rules::tiers::{Action, Tier};
use proto::text::format_size;
use repository::Depth;
use schema::rows::{
    ArchiveResult, ColdState, ColdVolume, ListedSnapshot, RepositoryConfig, Rule, VolumeStatus,
};

/// Returns a volume, which must exist, and the row of its cold copy.
pub async fn load(daemon: &Daemon, name: &str) -> Result<(v1::VolumeSummary, Option<Stored<ColdVolume>>)> {
    let missing =
        || Error::new(ErrorCode::NOT_FOUND, format!("No such volume: {name}")).fix("blockctl volume list");
    let volume = volumes::find(daemon, name).await?.ok_or_else(missing)?;
    let row = backup_rows::get(&daemon.control, &volume.id.to_string()).await?;
    Ok((volume, row))
}

/// Returns the commit that stores `row` with this state.
pub fn with_state(volume_id: u64, row: &ColdVolume, state: ColdState) -> Commit {
    Commit::new().put(&volume_id.to_string(), &ColdVolume { state: state.into(), ..row.clone() })
}

fn refusal(name: &str, cause: impl AsRef<str>) -> Error {
    Error::new(ErrorCode::CANNOT_GO_COLD, format!("volume {name} cannot go cold")).cause(cause)
}

/// Refuses a volume that is attached or published, or has clones or a protected snapshot.
async fn check_unneeded(daemon: &Daemon, name: &str) -> Result<()> {
    // A deletion has exactly these conditions, and metad also knows the clones that no snapshot lists.
    let check = || async move {
        let request = v1::DeleteVolumeRequest { as_holder: true, ..volumes::deletion(name) };
        let run = request_id().into_iter().fold(0, |id, byte| id << 8 | u128::from(byte));
        let dry = async |rpc: &mut Rpc, request: v1::DeleteVolumeRequest| {
            dry_run::outcome(rpc.delete_volume(dry_run::request(request, Some(run))).await)
        };
        daemon.control.call(request, dry).await
    };
    let fix =
        "detach the volume, flatten or delete its clones, and wait until none of its snapshots is protected";
    match volumes::after_readers(check).await {
        Err(error @ ControlError::Refused(_)) => Err(refusal(name, Error::from(error).to_string()).fix(fix)),
        result => Ok(result.map(drop)?),
    }
}

/// Returns whether a rule still asks for `object` to go cold. The task may have been queued for hours.
async fn is_still_due(daemon: &Daemon, rule: &str, object: &str) -> Result<bool> {
    let is_enabled =
        backup_rows::get::<Rule>(&daemon.control, rule).await?.is_some_and(|rule| rule.value.spec.enabled);

    let is_due = |step: &Step| {
        step.object() == object && step.action == Action::Move(Tier::Cold) && step.obstacle.is_none()
    };
    Ok(is_enabled && super::lifecycle::plan(daemon, Some(rule)).await?.iter().any(is_due))
}

/// Returns the outcome of a task that has archived nothing.
fn unchanged(volume: &str, message: String) -> Outcome {
    Outcome::new(message, &ArchiveResult { volume: volume.into(), ..ArchiveResult::default() })
}

fn skipped(rule: &str, volume: &str, object: &str) -> Outcome {
    unchanged(volume, format!("Rule {rule} no longer selects {object}"))
}

/// Returns the pool or the repository of a tier, if that has room for `bytes`.
pub async fn admit(daemon: &Daemon, tier: Tier, bytes: u64) -> Result<String> {
    let inventory = Inventory {
        records: backup_rows::read(&daemon.control).await?,
        volumes: volumes::list(daemon).await?,
    };
    let unavailable = |cause| Error::new(ErrorCode::TIER_UNAVAILABLE, cause).fix("blockctl tier list");
    Ok(inventory.admit(tier, bytes).map_err(unavailable)?.location)
}

/// Checks that a volume may go cold, and returns its new row.
async fn begin(daemon: &Daemon, volume: &v1::VolumeSummary, old: Option<&ColdVolume>) -> Result<ColdVolume> {
    let name = &volume.name;
    if let Some(hold) = &volume.hold {
        return Err(
            refusal(name, format!("it is {}", hold.reason)).fix(format!("blockctl volume show {name}"))
        );
    }
    check_unneeded(daemon, name).await?;
    let bytes = volume.used.unwrap_or(0);
    let repository = admit(daemon, Tier::Cold, bytes).await?;
    if let Some(old) = old.filter(|old| old.state() == ColdState::Recalled) {
        let repo = repositories::open(daemon, &old.repository).await?;
        ColdPins::fetch(&repo).await?.release(&repo, cold_copy::id_of(old)).await?;
    }
    let branch = volume.branch;
    let since_ms = daemon.now_ms();
    let row = ColdVolume {
        volume: name.clone(),
        branch,
        repository,
        state: ColdState::Archiving.into(),
        bytes,
        since_ms,
        size: 0,
        snapshots: None,
    };
    let pins = ColdPins::fetch(&repositories::open(daemon, &row.repository).await?).await?;
    if old.is_some_and(|old| old.state() == ColdState::Conflict) || pins.find(&row, branch).is_some() {
        return Err(refusal(name, "it has a cold copy from before a loss of metadata")
            .fix(format!("blockctl volume move --recall {name}")));
    }
    Ok(row)
}

pub async fn volume(job: &Job, name: &str, rule: Option<&str>) -> Result<Outcome> {
    let daemon = &*job.daemon;
    let (volume, stored) = load(daemon, name).await?;
    let version = stored.as_ref().map_or(0, |stored| stored.version);
    let row = match stored.map(|stored| stored.value) {
        Some(row) if matches!(row.state(), ColdState::Cold | ColdState::Recalling) => {
            return Ok(unchanged(name, format!("Volume {name} is already cold")));
        }
        Some(row) if row.state() == ColdState::Archiving || row.state().is_cold() => row,
        old => match rule {
            Some(rule) if !is_still_due(daemon, rule, name).await? => return Ok(skipped(rule, name, name)),
            _ => begin(daemon, &volume, old.as_ref()).await?,
        },
    };
    let commit =
        with_state(volume.id, &row, row.state()).expect::<ColdVolume>(&volume.id.to_string(), version);
    let reason = format!("being moved to the cold tier; to stop that, run: blockctl job cancel {}", job.id());
    let held = volumes::hold(job, commit, (volume.id, name), HoldKind::Cold, &reason).await?;
    let repo = repositories::open(daemon, &row.repository).await?;
    let copy = match ColdPins::fetch(&repo).await?.find(&row, volume.branch) {
        Some(copy) => copy,
        None if row.state() == ColdState::Archiving => make_copy(job, &repo, &held, row).await?,
        None => return Err(super::recall::missing_copy(name, &repo)),
    };
    // The verification may have been hours ago, or before an interruption of any length.
    let ids = copy.backups();
    let checked = repo.require_complete(daemon, &ids).await;
    checked.map_err(|error| {
        error.cause(format!("the local data of {name} stays until its cold copy is known to be complete"))
    })?;
    // The copy may reuse backups whose locks have expired, and its pins have none yet.
    repo.renew_locks(Some(&ids)).await?;
    let mut commit = with_state(volume.id, &copy.row(), ColdState::Freeing);
    // A cold volume is not backed up, so the results of its backups must not raise an alert.
    for repository in backup_rows::list::<RepositoryConfig>(&daemon.control).await? {
        commit = commit.delete::<VolumeStatus>(&volume_record_name(&repository.name, name));
    }
    let held =
        volumes::hold(job, commit, (volume.id, name), HoldKind::Cold, &cold_copy::hold_reason(name)).await?;
    free(job, &held, &copy).await?;
    repo.refresh_catalog(daemon, Some(name)).await?;
    let by_rule = rule.map(|rule| format!(" by rule {rule}")).unwrap_or_default();
    let size = format_size(copy.record.bytes);
    let snapshots = copy.snapshots.len();
    let message = format!("Moved volume {name} to the cold tier{by_rule} ({size}, snapshots: {snapshots})");
    let result = ArchiveResult {
        volume: name.into(),
        backup: Some(copy.contents.clone()),
        bytes: copy.record.bytes,
        snapshots: snapshots as u64,
    };
    let commit = with_state(volume.id, &copy.row(), ColdState::Cold);
    Ok(Outcome::new(message, &result).with(commit).logged(EventKind::LifecycleArchived))
}

/// Returns whether this snapshot only served to back up the contents of a volume that was going cold.
fn is_temporary(snapshot: &v1::Snapshot) -> bool {
    snapshot.purpose() == SnapshotPurpose::Cold
}

/// Backs a snapshot up from all its data, so that the backup depends on no mark and on no map of changes.
async fn back_up_fully(job: &Job, repo: &Repo, snapshot: &v1::Snapshot) -> Result<String> {
    let made = job.checkpoint().full_backup;
    let full = made.is_none() || made.as_ref() != snapshot.marks().backups.get(&repo.name);
    let options = BackupOptions {
        full,
        is_current: is_temporary(snapshot),
        is_only_copy: !is_temporary(snapshot),
        ..Default::default()
    };
    let id = transfer::back_up(job, repo, snapshot, &options).await?.id;
    job.remember(|saved| saved.full_backup = Some(id.clone())).await?;
    Ok(id)
}

/// Reads the backups of snapshots, and compares each with its snapshot. After a failure, the next attempt backs up the
/// affected snapshots again.
async fn verify(job: &Job, repo: &Repo, backups: &[(v1::Snapshot, String)]) -> Result<()> {
    job.step("verifying the cold copy");
    let ids = Vec::from_iter(backups.iter().map(|(_, id)| id.clone()));
    let control = repo.control(None);
    let report = with_progress(job, &control, repo.verify(Some(&ids), Depth::Data, &control)).await?;
    let mut failed = Vec::new();
    for backup @ (snapshot, id) in backups {
        let data = Connection::open(
            &job.daemon,
            &<[_; 2]>::from(volumes::names(snapshot)).join("@"),
            nbd::wire::allocation::NAME,
        )
        .await?;
        if !report.intact.contains(id)
            || transfer::compare(job, repo, &repo.manifest(id).await?, None, data).await?.is_some()
        {
            failed.push(backup);
        }
    }
    for (snapshot, _) in &failed {
        volumes::set_backup_of(&job.daemon, snapshot, &repo.name, None).await?;
    }
    let Some((_, id)) = failed.first() else { return Ok(()) };
    Err(Error::new(ErrorCode::BACKUP_DAMAGED, format!("backup {id} is damaged, so no local data was freed"))
        .fix("check the storage of the repository")
        .temporary())
}

/// Backs up, pins, verifies and seals the snapshots and the contents of a held volume.
async fn make_copy(job: &Job, repo: &Repo, volume: &HeldVolume, row: ColdVolume) -> Result<ColdCopy> {
    let daemon = &*job.daemon;
    let name = &volume.name;
    let head = held::ensure_snapshot(
        job,
        volume,
        &format!("cold-{}", job.tag()),
        SnapshotPurpose::Cold,
        Marks::default(),
    )
    .await?;
    let mut backups = Vec::new();
    let mut snapshots = Vec::new();
    let mut listed = Vec::new();
    for snapshot in
        volumes::snapshots(daemon, name).await?.into_iter().filter(|snapshot| !is_temporary(snapshot))
    {
        let backup = transfer::back_up(job, repo, &snapshot, &BackupOptions::default()).await?.id;
        // A retention may have deleted an existing backup just now.
        cold_copy::pin(repo, &row, &backup).await.map_err(Error::temporary)?;
        snapshots.push(ColdSnapshot::new(&snapshot, backup.clone()));
        if snapshot.purpose().is_permanent() {
            listed.push(ListedSnapshot {
                name: volumes::names(&snapshot).1.into(),
                id: snapshot.id.clone(),
                size: snapshot.size,
                created_ms: snapshot.created_ms,
                purpose: snapshot.purpose,
            });
        }
        backups.push((snapshot, backup));
    }
    let contents = back_up_fully(job, repo, &head).await?;
    cold_copy::pin(repo, &row, &contents).await.map_err(Error::temporary)?;
    backups.push((head.clone(), contents.clone()));
    verify(job, repo, &backups).await?;
    if head.branch != row.branch || !held::equals(daemon, volume, &head).await? {
        return Err(refusal(name, "it was rolled back or resized meanwhile").fix("run the command again"));
    }
    check_unneeded(daemon, name).await?;
    // metad's figure is an estimate, which may not include the latest writes.
    let bytes = row.bytes.max(repo.manifest(&contents).await?.data_bytes);
    job.commit(Commit::new()).await?;
    let row = ColdVolume { bytes, snapshots: ListedSnapshot::list(listed), ..row };
    let copy = ColdCopy { record: row.into(), snapshots, contents };
    cold_copy::seal(repo, &copy).await.map(|()| copy)
}

/// Frees the local data that a sealed copy contains. A snapshot that has just got a clone or a protection remains.
async fn free(job: &Job, volume: &HeldVolume, copy: &ColdCopy) -> Result<()> {
    let daemon = &*job.daemon;
    job.step("freeing the local data");
    if volumes::show(daemon, &volume.name).await?.branch != copy.record.branch {
        let fix = format!("blockctl volume move --recall {}", volume.name);
        return Err(refusal(&volume.name, "it was rolled back after its cold copy was made").fix(fix));
    }
    for snapshot in volumes::snapshots(daemon, &volume.name).await? {
        if is_temporary(&snapshot) || copy.snapshots.iter().any(|cold| cold.id == snapshot.id) {
            // A recall creates snapshots with the same IDs, so a daemon that has lost the task must stop.
            job.commit(Commit::new()).await?;
            volumes::try_delete_snapshot(daemon, &snapshot).await?;
        }
    }
    held::discard(job, volume).await
}

/// Releases a volume whose cold copy was not completed. The daemons remove its pins later.
pub async fn clean_up(job: &Job, name: &str) -> Result<Commit> {
    let daemon = &*job.daemon;
    let (volume, row) = match load(daemon, name).await {
        Err(error) if error.is_not_found() => return Ok(Commit::new()),
        found => found?,
    };
    let Some(row) = row.filter(|row| row.value.state() == ColdState::Archiving) else {
        return Ok(Commit::new());
    };
    for snapshot in volumes::snapshots(daemon, name).await?.iter().filter(|snapshot| is_temporary(snapshot)) {
        volumes::try_delete_snapshot(daemon, snapshot).await?;
    }
    // The copy may have been sealed. In this state, it is released even then.
    Ok(with_state(volume.id, &row.value, ColdState::Recalled).release(volume.id))
}

pub async fn snapshot(job: &Job, volume: &str, name: &str, rule: &str) -> Result<Outcome> {
    let daemon = &*job.daemon;
    let object = format!("{volume}@{name}");
    if !is_still_due(daemon, rule, &object).await? {
        return Ok(skipped(rule, volume, &object));
    }
    let repo = repositories::open(daemon, &admit(daemon, Tier::Cold, 0).await?).await?;
    let snapshot = volumes::snapshot(daemon, volume, name).await?;
    // An existing backup may belong to a policy, which would expire it.
    let id = back_up_fully(job, &repo, &snapshot).await?;
    verify(job, &repo, &[(snapshot.clone(), id.clone())]).await?;
    repo.renew_locks(Some(std::slice::from_ref(&id))).await?;
    repo.refresh_catalog(daemon, Some(volume)).await?;
    let is_deleted =
        is_still_due(daemon, rule, &object).await? && volumes::try_delete_snapshot(daemon, &snapshot).await?;
    if !is_deleted {
        return Ok(skipped(rule, volume, &object));
    }
    let message = format!("Moved snapshot {object} to {} as backup {id} by rule {rule}", repo.name);
    let result = ArchiveResult { volume: volume.into(), backup: Some(id), bytes: 0, snapshots: 1 };
    Ok(Outcome::new(message, &result).logged(EventKind::LifecycleArchived))
}
