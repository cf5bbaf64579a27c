//! Updates, promotes and removes standbys.
//!
//! # Invariants
//!
//! - The recovery point of a standby is a snapshot. The disks of a guest get theirs as one group snapshot, after their
//!   labels and the guest's configuration have been stored, and their rows change in one commit.
//! - Before an update first writes, the row describes it. A later update completes it, and a release without an
//!   update rolls it back, so a guest never sees a mixture of two backups.
//! - Contents that no update has written are kept in a snapshot before they are replaced. This covers the way back
//!   after a failover, and rows that are outdated.

use super::follow::{self, Backups, Index};
use super::{held, pending};
use crate::format::{GUEST_RECORD, GuestRecord, failback_pin_prefix, standby_pin_prefix};
use crate::repositories::{self, Repo};
use crate::transfer::UNKNOWN_CONTENTS;
use crate::volumes::{self, HeldVolume, NewVolume};
use crate::{Daemon, Error, Job, Outcome, Result, history, transfer};
use client::backup_rows::{self, Commit};
use client::control::{Rpc, request_id};
use errors::{ErrorCode, Failure, exit};
use grpc::v1::{self, EventKind, HoldKind, Marks, SnapshotPurpose};
use protection_rules::backups::state::Stored;
use protection_rules::backups::volume_record_name;
use protection_rules::tiers::StandbySelection;
use proto::compat::FeatureLevel;
use proto::text::{format_date, format_size};
use repository::Manifest;
use repository::cluster::lineage;
use schema::guests::{LABEL, TIES, key_of};
use schema::rows::{
    Checkpoint, Incident, RecordedDisk, RecoveryPoint, Standby, StandbyFailures, StandbyReport,
    StandbySource, StandbysResult, Start, Update, VolumeStatus,
};
use schema::selector::PVE_GUEST;
use std::collections::{BTreeMap, BTreeSet};

/// The most standbys that the message of a task describes.
const LINES_MAX: usize = 200;

fn add_reports(job: &Job, new: Vec<StandbyReport>) {
    job.note(|saved| {
        saved.standbys.retain(|old| new.iter().all(|report| report.volume != old.volume));
        saved.standbys.extend(new);
    });
}

/// Returns the outcome of a task, with a line from `describe` for each standby.
fn outcome(job: &Job, describe: impl Fn(&str, Option<String>) -> String) -> Outcome {
    let Checkpoint { standbys: mut reports, preserved, standby_omissions: omitted, .. } = job.checkpoint();
    let line = |report: &StandbyReport| {
        let point = report.point.as_ref().map(|point| {
            let text = format!("backup {} of {}", point.backup, format_date(point.taken_ms));
            match report.downloaded_bytes {
                0 => text,
                bytes => format!("{text} (downloaded {})", format_size(bytes)),
            }
        });
        describe(&report.volume, point)
    };
    let mut lines = Vec::from_iter(reports.iter().take(LINES_MAX).map(line));
    lines.extend((reports.len() > LINES_MAX).then(|| format!("... and {} more", reports.len() - LINES_MAX)));
    lines.extend(preserved.iter().map(|name| format!("The previous contents are in snapshot {name}")));
    lines.extend(
        omitted
            .iter()
            .map(|property| format!("This cluster refuses the property {property}, which was left out")),
    );
    reports.truncate(LINES_MAX);
    let result = StandbysResult { standbys: reports, safety_snapshots: preserved, guests: Vec::new() };
    Outcome::new(lines.join("\n"), &result)
}

async fn load(daemon: &Daemon, name: &str) -> Result<Stored<Standby>> {
    let missing = || {
        Error::new(ErrorCode::NOT_A_STANDBY, format!("volume {name} is not a standby"))
            .fix("blockctl standby list")
    };
    backup_rows::get(&daemon.control, name).await?.ok_or_else(missing)
}

/// Returns those of `names` that are still standbys. An earlier attempt may have released the others.
async fn load_all(daemon: &Daemon, names: &[String]) -> Result<Vec<Stored<Standby>>> {
    let mut standbys = backup_rows::list::<Standby>(&daemon.control).await?;
    standbys.retain(|standby| names.contains(&standby.name));
    Ok(standbys)
}

/// Adds a change of a standby's row to `commit`.
async fn edit(
    daemon: &Daemon,
    commit: Commit,
    name: &str,
    change: impl FnOnce(&mut Standby),
) -> Result<Commit> {
    let Stored { mut value, version, .. } = load(daemon, name).await?;
    change(&mut value);
    Ok(commit.replace(name, version, &value))
}

/// Commits a change of a standby's row.
async fn store(job: &Job, name: &str, change: impl FnOnce(&mut Standby)) -> Result<()> {
    job.commit(edit(&job.daemon, Commit::new(), name, change).await?).await
}

/// Adds to `commit` the deletion of standbys of one repository, and keeps its patterns from adding them again.
pub async fn forget(daemon: &Daemon, mut commit: Commit, repository: &str, names: &[&str]) -> Result<Commit> {
    if let Some(mut source) = backup_rows::get::<StandbySource>(&daemon.control, repository).await? {
        names.iter().for_each(|name| source.value.exclude(name));
        commit = commit.replace(repository, source.version, &source.value);
    }
    Ok(names.iter().fold(commit, |commit, name| commit.delete::<Standby>(name)))
}

fn is_standby(volume: &v1::VolumeSummary) -> bool {
    volume.hold.as_ref().is_some_and(|hold| hold.kind() == HoldKind::Standby)
}

fn hold_reason(name: &str) -> String {
    format!("a standby; to make it writable, run: blockctl standby promote {name}")
}

fn is_update_snapshot(snapshot: &v1::Snapshot) -> bool {
    snapshot.purpose() == SnapshotPurpose::Standby
}

/// Returns the [`Update::position`] of a volume.
async fn position(daemon: &Daemon, name: &str) -> Result<String> {
    let newest =
        volumes::snapshots(daemon, name).await?.pop().map(|snapshot| (snapshot.branch, snapshot.generation));
    Ok(format!("{} {newest:?}", volumes::show(daemon, name).await?.branch))
}

async fn is_owner(repo: &Repo, name: &str) -> Result<bool> {
    Ok(repo.owner(name).await?.is_some_and(|owner| owner.cluster == repo.cluster))
}

/// Lists the backups of all standbys of a repository.
async fn list_backups(
    daemon: &Daemon,
    repo: &Repo,
    index: &Index<'_>,
    accepts_partial: bool,
) -> Result<Backups> {
    let standbys = backup_rows::list::<Standby>(&daemon.control)
        .await?
        .into_iter()
        .filter(|standby| standby.value.repository == repo.name);
    let standbys = standbys.map(|standby| (standby.name, standby.value)).collect();
    Ok(index.backups(&standbys, accepts_partial))
}

/// Returns `names` with the disks that their guests have gained, after adding standbys for those.
async fn add_gained_disks(
    job: &Job,
    repo: &Repo,
    index: &Index<'_>,
    names: &[String],
) -> Result<Vec<String>> {
    let daemon = &*job.daemon;
    let listed = backup_rows::list::<Standby>(&daemon.control).await?;
    let standbys = BTreeMap::from_iter(listed.into_iter().map(|standby| (standby.name, standby.value)));
    let source = backup_rows::get::<StandbySource>(&daemon.control, &repo.name).await?;
    let source = source.map(|source| source.value).unwrap_or_default();

    let mut all = BTreeSet::from_iter(names.iter().cloned());
    for name in index.gained_disks(&standbys, |name| names.iter().any(|own| own == name)) {
        if source.excluded.contains(&name) || volumes::find(daemon, &name).await?.is_some() {
            continue;
        }
        let max_lag_ms = source.max_lag_ms;
        let standby = Standby {
            repository: repo.name.clone(),
            added_ms: daemon.now_ms(),
            max_lag_ms,
            ..Standby::default()
        };
        job.commit(Commit::new().replace(&name, 0, &standby)).await?;
        all.insert(name);
    }
    // An earlier attempt, or the daemon that watches the repository, may have added them.
    let others = BTreeMap::from_iter(standbys.clone().into_iter().filter(|(name, _)| names.contains(name)));
    all.extend(index.gained_disks(&others, |_| true).into_iter().filter(|name| standbys.contains_key(name)));
    Ok(Vec::from_iter(all))
}

/// Refuses a standby whose guest has a disk that cannot follow, because a volume of this cluster has its name.
async fn check_all_disks_follow(daemon: &Daemon, index: &Index<'_>, standby: &Stored<Standby>) -> Result<()> {
    let all = backup_rows::list::<Standby>(&daemon.control).await?;
    let all = BTreeMap::from_iter(all.into_iter().map(|standby| (standby.name, standby.value)));
    let source = backup_rows::get::<StandbySource>(&daemon.control, &standby.value.repository).await?;
    let excluded = source.map(|source| source.value.excluded).unwrap_or_default();

    let lacking = index.gained_disks(&all, |name| name == standby.name);
    let Some(disk) = lacking.iter().find(|disk| !excluded.contains(*disk)) else { return Ok(()) };
    Err(Error::new(
        ErrorCode::STANDBY_INCOMPLETE,
        format!("the guest of {} lacks its disk {disk}", standby.name),
    )
    .cause("another volume of this cluster has that name")
    .fix(format!("rename volume {disk}, and repeat the command")))
}

/// Holds the volume of a standby with a new ticket. It is created if it does not exist yet.
async fn acquire(job: &Job, repo: &Repo, standby: &Standby, target: &Manifest) -> Result<HeldVolume> {
    let daemon = &*job.daemon;
    let name = &target.volume;
    let spec = transfer::spec_of(target);
    let refuse = |cause: &str, fix: &str| {
        Err(Error::new(ErrorCode::CANNOT_BE_STANDBY, format!("volume {name} cannot be a standby"))
            .cause(cause)
            .fix(fix))
    };
    let reason = hold_reason(name);
    let is_unfinished =
        |volume: &v1::VolumeSummary| standby.volume_id == 0 && volume.created_by_job.is_some();
    let held = match volumes::find(daemon, name).await?.filter(|volume| !is_unfinished(volume)) {
        None if standby.volume_id != 0 => return refuse("it was deleted", "add the standby again"),
        None => {
            let size = target.size;
            let overrides = &BTreeMap::new();
            let new =
                NewVolume { name, size, spec: &spec, overrides, kind: HoldKind::Standby, reason: &reason };
            volumes::forget_other_created(job, name).await?;
            let held = volumes::create_held(job, &new).await?;
            let omitted = volumes::omitted_properties(job);
            job.note(|saved| saved.standby_omissions.extend(omitted));
            held
        }
        Some(volume) if volume.id != standby.volume_id && !is_standby(&volume) => {
            return refuse(
                "it was created after the standby was added",
                "rename it, or add the standby again",
            );
        }
        Some(volume)
            if volume
                .hold
                .as_ref()
                .is_some_and(|hold| !matches!(hold.kind(), HoldKind::Standby | HoldKind::Promoted)) =>
        {
            return refuse("it is on hold for another reason", &format!("blockctl volume show {name}"));
        }
        Some(volume) if spec.encrypted && !volume.encrypted => {
            return refuse(
                "its backups are encrypted, and it is not",
                "rename or delete it, and add the standby again",
            );
        }
        Some(volume) => {
            // This cluster no longer backs the volume up, so its last result must not raise an alert.
            let commit = Commit::new().delete::<VolumeStatus>(&volume_record_name(&repo.name, name));
            volumes::hold(job, commit, (volume.id, name), HoldKind::Standby, &reason).await?
        }
    };
    if held.id != standby.volume_id {
        store(job, name, |standby| standby.volume_id = held.id).await?;
    }
    Ok(held)
}

/// Brings a volume without an update in progress into a known state. Also returns the snapshot that it then equals, if
/// it already did.
async fn find_start(
    job: &Job,
    repo: &Repo,
    volume: &HeldVolume,
    target: &Manifest,
) -> Result<(Start, Option<v1::Snapshot>)> {
    let daemon = &*job.daemon;
    let snapshots = volumes::snapshots(daemon, &volume.name).await?;
    let mut base = None;
    for snapshot in snapshots.iter().rev() {
        // A volume that only shares the name must keep its contents, even if it has a backup of them.
        let backup = transfer::backup_of(repo, snapshot).await?;
        base = backup
            .filter(|backup| lineage(backup) == lineage(target))
            .map(|manifest| (snapshot, manifest.id));
        if base.is_some() {
            break;
        }
    }
    if let Some((snapshot, id)) = &base
        && held::equals(daemon, volume, snapshot).await?
    {
        return Ok((Start::of_backup(id), Some((*snapshot).clone())));
    }
    if base.is_none() && held::is_empty(daemon, volume).await? {
        return Ok((Start::zeroes(), None));
    }
    if daemon.state().is_paused && load(daemon, &volume.name).await?.value.point.is_some() {
        let message = format!("standby {} has changed since the metadata was backed up", volume.name);
        let fix = "to keep its contents, promote it with --offline; \
                   to update it, first run blockctl recovery resume";
        return Err(Error::new(ErrorCode::CANNOT_BE_STANDBY, message)
            .cause("it may have been promoted, and an update would replace its guest's data")
            .fix(fix));
    }
    // An update that was interrupted just after its snapshot has left no contents that need another one.
    let is_kept = match snapshots.last().filter(|newest| is_update_snapshot(newest)) {
        Some(newest) => held::equals(daemon, volume, newest).await?,
        None => false,
    };
    if !is_kept {
        held::preserve(job, volume, "diverged").await?;
    }
    let Some((snapshot, id)) = base else { return Ok((UNKNOWN_CONTENTS, None)) };
    held::roll_back(job, volume, snapshot).await?;
    Ok((Start::of_backup(&id), None))
}

/// Completes an interrupted update unless it leads to `target` anyway, and returns where the next write starts from.
async fn resume(
    job: &Job,
    repo: &Repo,
    volume: &HeldVolume,
    update: Update,
    target: &Manifest,
) -> Result<Start> {
    if update.to == target.id || update.from == UNKNOWN_CONTENTS {
        return Ok(update.from);
    }
    let complete =
        async { held::write(job, repo, &repo.manifest(&update.to).await?, volume, &update.from).await };
    match complete.await {
        Ok(_) => Ok(Start::of_backup(&update.to)),
        Err(error) if held::is_unusable_backup(&error) => Ok(UNKNOWN_CONTENTS),
        Err(error) => Err(error),
    }
}

/// A standby that has the contents of its target.
struct Written {
    volume: HeldVolume,
    /// The snapshot of an earlier update, if it has those contents already.
    snapshot: Option<String>,
    downloaded_bytes: u64,
}

/// Makes a standby equal to `target`.
async fn update(job: &Job, repo: &Repo, target: &Manifest) -> Result<Written> {
    let daemon = &*job.daemon;
    let name = &target.volume;
    let standby = load(daemon, name).await?.value;
    let volume = acquire(job, repo, &standby, target).await?;
    let note = format!("the base of a standby in cluster {}", repo.cluster_name);
    repo.pin(&target.id, &(standby_pin_prefix(&repo.cluster) + name), &note).await?;

    let at = position(daemon, name).await?;
    let (from, equal) = match standby.update.filter(|update| update.position == at) {
        Some(update) => (resume(job, repo, &volume, update, target).await?, None),
        None => find_start(job, repo, &volume, target).await?,
    };
    let is_done =
        |snapshot: &v1::Snapshot| is_update_snapshot(snapshot) && from == Start::of_backup(&target.id);
    let snapshot = equal.filter(is_done).map(|snapshot| volumes::names(&snapshot).1.to_owned());
    let mut downloaded_bytes = 0;
    if snapshot.is_none() {
        let update =
            Update { from: from.clone(), to: target.id.clone(), position: position(daemon, name).await? };
        store(job, name, |standby| standby.update = Some(update)).await?;
        downloaded_bytes = held::write(job, repo, target, &volume, &from).await?;
    }

    history::inherit(job, volume.id, &repo.manifest(&target.id).await?).await?;
    pending::log_failure(copy_labels(daemon, target).await, "copy labels");
    Ok(Written { volume, snapshot, downloaded_bytes })
}

/// Gives a standby the labels of its original, and makes it ask for the guest that the original had.
async fn copy_labels(daemon: &Daemon, target: &Manifest) -> Result<()> {
    let name = &target.volume;
    let mut labels = transfer::spec_of(target).labels;
    // The other cluster's stored guest need not be the one that the original's name and labels give.
    if let Some(guest) = repository::guest::decode(target).filter(|guest| guest.owner.is_empty()) {
        labels.remove(PVE_GUEST);
        if key_of(name, &labels).name != guest.name {
            labels.insert(LABEL.into(), guest.name.rsplit('/').next().unwrap_or_default().into());
        }
    }

    let current = volumes::show(daemon, name).await?.labels;
    let stale = TIES.into_iter().filter(|key| current.contains_key(*key) && !labels.contains_key(*key));
    let remove_labels = Vec::from_iter(stale.map(String::from));
    labels.retain(|key, value| current.get(key) != Some(value));
    if labels.is_empty() && remove_labels.is_empty() {
        return Ok(());
    }
    volumes::configure(daemon, name, v1::VolumeConfig { labels, remove_labels, ..Default::default() }).await
}

/// Stores the configurations of the targets' guests, so that a rehearsal and an offline promotion need no repository.
async fn record_guests(daemon: &Daemon, targets: &[&Manifest]) -> Result<()> {
    let mut records = BTreeMap::new();
    for target in targets.iter().filter(|_| daemon.state().level >= FeatureLevel::V0_4) {
        let text = target.properties.get(GUEST_RECORD);
        let stored = text.and_then(|text| serde_json::from_str::<GuestRecord>(text).ok());
        let Some((stored, guest)) = stored.zip(repository::guest::decode(target)) else { continue };
        let record = schema::rows::GuestRecord { disks: Vec::new(), ..stored.into() };
        let disk = RecordedDisk { slot: guest.slot, volume: target.volume.clone(), volume_id: 0 };
        records.entry((record.owner.clone(), record.vmid)).or_insert(record).disks.push(disk);
    }
    // A repository must not replace the configuration of a guest that this site's hosts report.
    for mut record in records.into_values().filter(|record| !daemon.guests.is_local_owner(&record.owner)) {
        record.disks.sort_by(|a, b| a.slot.cmp(&b.slot));
        let request = v1::ReportGuestRequest { record: Some(record), request_id: request_id() };
        daemon.control.call(request, Rpc::report_guest).await?;
    }
    Ok(())
}

/// Takes one snapshot of all standbys of a group, unless they have one of these contents. Returns its name.
async fn snapshot_group(
    job: &Job,
    repo: &Repo,
    targets: &[&Manifest],
    written: &[Written],
) -> Result<String> {
    let daemon = &*job.daemon;
    if let Some(name) = &written[0].snapshot
        && written.iter().all(|other| other.snapshot.as_ref() == Some(name))
    {
        return Ok(name.clone());
    }
    record_guests(daemon, targets).await?;

    // An earlier attempt may have taken a snapshot whose marks are missing, so each gets its own name.
    let random = os::random_u64().map_err(|error| Error::io("the random source", &error))?;
    let name = format!("standby-{}-{:06x}", job.tag(), random >> 40);
    // After a promotion, the backups continue from this snapshot and delete it when they have a newer base.
    let mut marks = Marks { repository: Some(repo.name.clone()), ..Marks::default() };
    if let [only] = targets {
        marks.backups = Marks::equal_to(&repo.name, &only.id).backups;
    }
    // Unlike a write, the request does not carry the tickets, so a daemon that has lost the task must stop here.
    job.commit(Commit::new()).await?;
    let snapshots =
        volumes::create_snapshots(daemon, &names_of(targets), &name, SnapshotPurpose::Standby, marks).await?;
    for snapshot in snapshots.iter().filter(|_| targets.len() > 1) {
        let target = targets.iter().find(|target| target.volume == volumes::names(snapshot).0);
        volumes::set_backup_of(daemon, snapshot, &repo.name, target.map(|target| &*target.id)).await?;
    }
    Ok(name)
}

/// Updates the members of a group, and then moves their recovery points together.
async fn update_group(job: &Job, repo: &Repo, targets: &[&Manifest]) -> Result<Vec<HeldVolume>> {
    let daemon = &*job.daemon;
    let mut written = Vec::new();
    for target in targets {
        written.push(Box::pin(update(job, repo, target)).await?);
    }
    let snapshot = snapshot_group(job, repo, targets, &written).await?;

    let mut held = Vec::new();
    let mut reports = Vec::new();
    for (target, Written { volume, downloaded_bytes, .. }) in targets.iter().zip(written) {
        let point = RecoveryPoint {
            backup: target.id.clone(),
            snapshot: snapshot.clone(),
            cluster: repository::cluster::entry(target, true).cluster,
            group: target.group.clone(),
            taken_ms: target.time.saturating_mul(1000),
            synced_ms: daemon.now_ms(),
            lineage: lineage(target),
        };
        reports.push(StandbyReport { volume: volume.name.clone(), point: Some(point), downloaded_bytes });
        held.push(volume);
    }
    let mut commit = Commit::new();
    let mut outdated = Vec::new();
    for StandbyReport { volume, point, .. } in &reports {
        let advance = |standby: &mut Standby| {
            let old = std::mem::replace(&mut standby.point, point.clone()).map(|old| old.backup);
            outdated.extend(old.filter(|old| follow::current(standby) != Some(old)).map(|old| (volume, old)));
            standby.update = None;
            standby.failure = None;
        };
        commit = edit(daemon, commit, volume, advance).await?;
    }
    add_reports(job, reports.clone());
    job.commit(commit).await?;
    for (volume, backup) in outdated {
        repo.unpin(&backup, &(standby_pin_prefix(&repo.cluster) + volume)).await?;
    }
    for StandbyReport { volume, point, .. } in &reports {
        // A snapshot with clones stays until a later update, and a newer one belongs to a successor of this task.
        let is_point = |snapshot: &v1::Snapshot| {
            point.as_ref().is_some_and(|point| point.snapshot == volumes::names(snapshot).1)
        };
        let snapshots = volumes::snapshots(daemon, volume).await?;
        let older = &snapshots[..snapshots.iter().position(is_point).unwrap_or(0)];
        for snapshot in older.iter().filter(|snapshot| is_update_snapshot(snapshot)) {
            volumes::try_delete_snapshot(daemon, snapshot).await?;
        }
        repo.refresh_catalog(daemon, Some(volume)).await?;
    }
    Ok(held)
}

/// Collects the failures of some standbys, so that the task can continue with the others.
#[derive(Default)]
struct Failures(Vec<(Vec<String>, Error)>);

impl Failures {
    fn note<T>(&mut self, names: Vec<String>, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(error) if error.is_lost() => Err(error),
            result => Ok(result.map_err(|error| self.0.push((names, error))).ok()),
        }
    }

    /// Fails with one of the errors. A temporary one is preferred, because it makes the task try again.
    fn into_result(self, job: &Job, total: usize) -> Result<()> {
        let causes = self
            .0
            .iter()
            .flat_map(|(names, error)| names.iter().map(|name| (name.clone(), error.to_string())));
        let causes: BTreeMap<String, String> = causes.take(LINES_MAX).collect();
        job.note(|saved| saved.standby_failures = Some(StandbyFailures { causes: causes.clone() }));
        let Some((_, error)) = self.0.into_iter().min_by_key(|(_, error)| !error.is_temporary()) else {
            return Ok(());
        };
        let names = Vec::from_iter(causes.into_keys()).join(", ");
        Err(if total > 1 {
            error.cause(format!("of {total} standbys, only these have failed: {names}"))
        } else {
            error
        })
    }
}

fn names_of(targets: &[&Manifest]) -> Vec<String> {
    targets.iter().map(|target| target.volume.clone()).collect()
}

/// Refuses a standby that would replace this cluster's own volume, and forgets it if it has not begun.
async fn check_foreign(job: &Job, repo: &Repo, standby: &Stored<Standby>, index: &Index<'_>) -> Result<()> {
    let has_backups = !index.followed(&standby.name, &standby.value).is_empty();
    let daemon = &*job.daemon;
    let name = &standby.name;
    let volume = volumes::find(daemon, name).await?;
    let is_held = volume.as_ref().is_some_and(is_standby);
    let cause = match is_owner(repo, index.source(standby)).await? {
        true => format!("this cluster owns its backups in {}", repo.name),
        false if !has_backups && volume.is_some() && !is_held => format!("{} has no backup of it", repo.name),
        false => return Ok(()),
    };
    let error = Error::new(ErrorCode::CANNOT_BE_STANDBY, format!("volume {name} cannot be a standby"))
        .with_exit(exit::CONFLICT)
        .cause(cause);
    if is_held {
        return Err(error.fix(format!("to use it as it is, run: blockctl standby promote {name}")));
    }
    job.commit(forget(daemon, Commit::new(), &repo.name, &[name]).await?).await?;
    Err(error.fix(
        "add the standby in the cluster that does not use the volume, after the other has taken it over",
    ))
}

pub async fn sync(job: &Job, repository: &str, names: &[String]) -> Result<Outcome> {
    let daemon = &*job.daemon;
    let repo = repositories::open(daemon, repository).await?;
    let listing = repo.list(None).await?;
    let index = Index::new(listing.backups.iter());
    let names = &add_gained_disks(job, &repo, &index, names).await?;
    let mut standbys = load_all(daemon, names).await?;
    standbys.retain(|standby| !standby.value.promoting && standby.value.repository == repository);
    let backups = list_backups(daemon, &repo, &index, false).await?;
    let mut failures = Failures::default();
    let mut targets = Vec::new();
    for standby in &standbys {
        let checked = async {
            check_foreign(job, &repo, standby, &index).await?;
            check_all_disks_follow(daemon, &index, standby).await
        }
        .await;
        if failures.note(vec![standby.name.clone()], checked)?.is_some() {
            match follow::target(&backups, &standby.name, follow::current(&standby.value)) {
                Some(target) => targets.push(target),
                None => add_reports(
                    job,
                    vec![StandbyReport { volume: standby.name.clone(), point: None, downloaded_bytes: 0 }],
                ),
            }
        }
    }
    for group in follow::by_group(targets) {
        failures.note(names_of(&group), update_group(job, &repo, &group).await)?;
    }
    failures.into_result(job, names.len())?;
    Ok(outcome(job, |name, point| match point {
        Some(point) => format!("Standby {name} holds {point}"),
        None => format!("Standby {name} waits for a backup"),
    }))
}

/// Records this cluster as the owner. Returns false if it had been the owner before this promotion.
async fn take_over(job: &Job, repo: &Repo, index: &Index<'_>, standby: &Stored<Standby>) -> Result<bool> {
    let name = &standby.name;
    if !standby.value.promoting {
        match repo.owner(index.source(standby)).await {
            Ok(None) => return Err(nothing_to_promote(name)),
            Ok(Some(owner)) if owner.cluster == repo.cluster => return Ok(false),
            // A promotion supersedes a corrupt record.
            Err(error) if error.damage().is_none() => return Err(error.into()),
            _ => store(job, name, |standby| standby.promoting = true).await?,
        }
    }
    repo.promote(index.source(standby), &repo.cluster).await?;
    // After a rename, the other cluster may use the standby's name for a volume whose backups must continue.
    if index.source(standby) != name && index.has_name(standby) {
        repo.promote(name, &repo.cluster).await?;
    }
    Ok(true)
}

fn nothing_to_promote(name: &str) -> Error {
    Error::new(ErrorCode::STANDBY_INCOMPLETE, format!("standby {name} has no complete backup"))
        .fix(format!("wait for one, or run: blockctl standby remove {name}"))
}

pub async fn promote(job: &Job, repository: &str, names: &[String], latest: bool) -> Result<Outcome> {
    let advise = |error: Error| match error.failure().code {
        ErrorCode::UNUSABLE_REPOSITORY
        | ErrorCode::WRONG_REPOSITORY_KEY
        | ErrorCode::REPOSITORY_UNAVAILABLE
        | ErrorCode::BACKUP_NOT_FOUND
        | ErrorCode::BACKUP_DAMAGED => {
            error.fix("repair the repository, or promote the latest complete update with --offline")
        }
        _ => error,
    };
    let renamed = promote_online(job, repository, names, latest).await.map_err(advise)?;
    Ok(outcome(job, |name, point| {
        let point = point.unwrap_or_else(|| "its current contents".into());
        match renamed.get(name) {
            // The user may mean another volume, to which the other site has given this name since.
            Some(source) => {
                format!("Promoted {name}, which the other site has renamed to {source}, with {point}")
            }
            None => format!("Promoted {name} with {point}"),
        }
    }))
}

/// Promotes the standbys. Returns the present names of the originals that were renamed, by the standby's name.
async fn promote_online(
    job: &Job,
    repository: &str,
    names: &[String],
    latest: bool,
) -> Result<BTreeMap<String, String>> {
    let daemon = &*job.daemon;
    let repo = repositories::open(daemon, repository).await?;
    let mut failures = Failures::default();
    let mut taken = Vec::new();
    let listing = repo.list(None).await?;
    let index = Index::new(listing.backups.iter());
    let names = &add_gained_disks(job, &repo, &index, names).await?;
    // All are taken over before any is listed, so that no further backup can complete a group.
    for standby in load_all(daemon, names).await? {
        // A promotion that is refused after the takeover would leave the guest running at neither site.
        if !latest && !standby.value.promoting {
            let checked = check_all_disks_follow(daemon, &index, &standby).await;
            if failures.note(vec![standby.name.clone()], checked)?.is_none() {
                continue;
            }
        }
        match failures.note(vec![standby.name.clone()], take_over(job, &repo, &index, &standby).await)? {
            Some(true) => taken.push(standby),
            // The metadata is older than the promotion, so the volume is newer than any backup.
            Some(false) => {
                failures.note(vec![standby.name.clone()], release(job, &standby, true).await)?;
            }
            None => {}
        }
    }
    let listing = repo.list(None).await?;
    let index = Index::new(listing.backups.iter());
    let backups = list_backups(daemon, &repo, &index, latest).await?;
    let mut targets = Vec::new();
    let mut detached = BTreeSet::new();
    for Stored { name, value, .. } in &taken {
        detached.extend(index.is_detached(name, value).then_some(name));
        let complete = follow::target(&backups, name, follow::current(value)).filter(|_| !latest);
        let target =
            complete.or(backups.get(name).and_then(|own| own.last())).ok_or_else(|| nothing_to_promote(name));
        targets.extend(failures.note(vec![name.clone()], target)?);
    }
    for group in follow::by_group(targets) {
        let expected = group.iter().map(|target| follow::disks_of_guest(target)).max().unwrap_or(0);
        let is_whole =
            group.len() >= expected || group.iter().all(|target| detached.contains(&target.volume));
        let promoted = match is_whole || latest {
            true => promote_group(job, &repo, &group).await,
            false => Err(lacks_disks(&group, expected)),
        };
        failures.note(names_of(&group), promoted)?;
    }
    failures.into_result(job, names.len())?;

    let sources = taken.iter().map(|standby| (standby.name.clone(), index.source(standby).to_owned()));
    Ok(sources.filter(|(name, source)| name != source).collect())
}

fn lacks_disks(group: &[&Manifest], expected: usize) -> Error {
    let message = format!(
        "the guest of {} has {expected} disks, but only {} are standbys",
        group[0].volume,
        group.len()
    );
    Error::new(ErrorCode::STANDBY_INCOMPLETE, message).fix(
        "add the guest again with `blockctl standby add GUEST`, or add --latest to do without the others",
    )
}

async fn promote_group(job: &Job, repo: &Repo, targets: &[&Manifest]) -> Result<()> {
    let volumes = update_group(job, repo, targets).await?;
    for target in targets {
        // The previous owner has a snapshot of its newest backup, and the retention here must not delete that.
        let newest = repo
            .latest(&target.volume)
            .await?
            .filter(|newest| newest.cluster == target.cluster && lineage(newest) == lineage(target));
        let pin = failback_pin_prefix(&target.cluster) + &target.volume;
        repo.pin(&newest.as_ref().unwrap_or(target).id, &pin, "the base for the way back after a failover")
            .await?;
    }
    let names = Vec::from_iter(volumes.iter().map(|volume| volume.name.as_str()));
    let commit = volumes.iter().fold(Commit::new(), |commit, volume| commit.release(volume.id));
    let commit = commit
        .event(EventKind::StandbyPromoted, &format!("Promoted {} from {}", names.join(", "), repo.name));
    job.commit(forget(&job.daemon, commit, &repo.name, &names).await?).await
}

/// Undoes an update that is incomplete, or that the other members of its group have not completed.
async fn undo_update(job: &Job, standby: &Standby, volume: &HeldVolume) -> Result<()> {
    let daemon = &*job.daemon;
    let Some(update) = &standby.update else { return Ok(()) };
    let is_current = update.position == position(daemon, &volume.name).await?;
    let snapshots = volumes::snapshots(daemon, &volume.name).await?;
    let goal = match &standby.point {
        Some(point) => snapshots.iter().find(|snapshot| volumes::names(snapshot).1 == point.snapshot),
        None if is_current && update.from.is_zeroes => return held::discard(job, volume).await,
        // Before the first recovery point, the newest snapshot has the contents that the volume was added with.
        None => snapshots.last(),
    };
    let goal = goal.ok_or_else(|| {
        Error::new(
            ErrorCode::STANDBY_INCOMPLETE,
            format!("standby {} is in the middle of an update", volume.name),
        )
        .cause("the snapshot of its previous contents was deleted or renamed")
        .fix(format!("blockctl standby sync {}", volume.name))
    })?;
    let is_update = match snapshots.last().filter(|newest| is_update_snapshot(newest)) {
        Some(newest) if !is_current => held::equals(daemon, volume, newest).await?,
        _ => is_current,
    };
    if !is_update {
        held::preserve(job, volume, "diverged").await?;
    }
    held::roll_back(job, volume, goal).await
}

/// Ends a standby without using its repository.
async fn release(job: &Job, standby: &Stored<Standby>, is_promotion: bool) -> Result<()> {
    let daemon = &*job.daemon;
    let name = &standby.name;
    let volume = volumes::find(daemon, name).await?.filter(is_standby);
    if is_promotion && (volume.is_none() || standby.value.point.is_none()) {
        return Err(nothing_to_promote(name));
    }
    let mut commit = Commit::new();
    if let Some(volume) = volume {
        let volume =
            volumes::hold(job, Commit::new(), (volume.id, name), HoldKind::Standby, &hold_reason(name))
                .await?;
        undo_update(job, &standby.value, &volume).await?;
        commit = commit.release(volume.id);
        if !is_promotion {
            commit = history::leave(job, commit, volume.id).await?;
        }
    }
    commit = match is_promotion {
        true => {
            commit.warning(EventKind::StandbyPromoted, &format!("Promoted {name} without a final update"))
        }
        false => commit.event(EventKind::StandbyRemoved, &format!("Removed standby {name}")),
    };
    add_reports(
        job,
        vec![StandbyReport { volume: name.clone(), point: standby.value.point.clone(), downloaded_bytes: 0 }],
    );
    job.commit(forget(daemon, commit, &standby.value.repository, &[name]).await?).await
}

async fn release_all(job: &Job, names: &[String], is_promotion: bool) -> Result<()> {
    let mut failures = Failures::default();
    for standby in load_all(&job.daemon, names).await? {
        failures.note(vec![standby.name.clone()], release(job, &standby, is_promotion).await)?;
    }
    failures.into_result(job, names.len())
}

pub async fn promote_offline(job: &Job, names: &[String]) -> Result<Outcome> {
    release_all(job, names, true).await?;
    let mut outcome =
        outcome(job, |name, point| format!("Promoted {name} with {}", point.unwrap_or_default()));
    outcome.message += "\nThe repository does not know of this. Once it is reachable, run: \
                        blockctl backup create --take-over VOLUME...";
    Ok(outcome)
}

pub async fn remove(job: &Job, names: &[String]) -> Result<Outcome> {
    release_all(job, names, false).await?;
    Ok(outcome(job, |name, point| match point {
        Some(point) => format!("Removed standby {name}; the volume remains with {point}"),
        None => format!("Removed standby {name}"),
    }))
}

/// Records the failure of an update or a promotion, and forgets the standbys that could not take their volume.
pub async fn clean_up(job: &Job, names: &[String], failure: Option<&Failure>) -> Result<()> {
    let daemon = &*job.daemon;
    let causes = job.checkpoint().standby_failures.map(|failures| failures.causes);
    for Stored { name, value, .. } in load_all(daemon, names).await? {
        if value.volume_id == 0 {
            volumes::erase_created(job, &name).await?;
        }
        let is_taken = volumes::find(daemon, &name).await?.is_some_and(|volume| !is_standby(&volume));
        let message = failure.and_then(|failure| {
            causes.as_ref().map_or(Some(failure.summary()), |all| all.get(&name).cloned())
        });
        if is_taken {
            job.commit(forget(daemon, Commit::new(), &value.repository, &[&name]).await?).await?;
        } else if let Some(message) = message {
            let failure = Some(Incident { time_ms: daemon.now_ms(), message });
            store(job, &name, |standby| standby.failure = failure).await?;
        }
    }
    Ok(())
}
