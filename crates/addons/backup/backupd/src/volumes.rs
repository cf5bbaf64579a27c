//! The requests about volumes and snapshots that tasks share.

use crate::format::VolumeSpec;
use crate::{Daemon, Error, Job, Result};
use client::backup_rows::Commit;
use client::control::{ControlError, Rpc, request_id};
use errors::{ErrorCode, Failure, exit};
use grpc::dry_run;
use grpc::v1::{self, Marks, SnapshotPurpose};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The timeout of requests that wait for a seal or for a new volume's replicas.
const SLOW_TIMEOUT: Duration = Duration::from_secs(60);
const READER_TIMEOUT: Duration = Duration::from_secs(5);
const DETACH_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns all volumes, without those in the trash.
///
/// # Errors
///
/// Like every function of this module, fails if metad is unreachable or refuses a request.
pub async fn list(daemon: &Daemon) -> Result<Vec<v1::VolumeSummary>> {
    Ok(daemon.control.call(v1::ListVolumesRequest {}, Rpc::list_volumes).await?.volumes)
}

/// Returns the volume with this name, if there is one.
pub async fn find(daemon: &Daemon, name: &str) -> Result<Option<v1::VolumeSummary>> {
    Ok(list(daemon).await?.into_iter().find(|volume| volume.name == name))
}

/// Returns the details of a volume, which must exist.
pub async fn show(daemon: &Daemon, name: &str) -> Result<v1::Volume> {
    let request = v1::ShowVolumeRequest { name: name.into(), ..Default::default() };
    Ok(daemon.control.call(request, Rpc::show_volume).await?.volume.unwrap_or_default())
}

/// Returns the sealed snapshots of a volume, oldest first.
pub async fn snapshots(daemon: &Daemon, volume: &str) -> Result<Vec<v1::Snapshot>> {
    let request = v1::ListSnapshotsRequest { volume: volume.into(), include_cold: false };
    let mut snapshots = daemon.control.call(request, Rpc::list_snapshots).await?.snapshots;
    snapshots.retain(|snapshot| snapshot.sealed);
    snapshots.sort_by_key(|snapshot| (snapshot.branch, snapshot.generation));
    Ok(snapshots)
}

/// Returns one snapshot, which must exist.
pub async fn snapshot(daemon: &Daemon, volume: &str, name: &str) -> Result<v1::Snapshot> {
    let name = Some(v1::SnapshotName { volume: volume.into(), snapshot: name.into() });
    Ok(daemon.control.call(v1::ShowSnapshotRequest { name }, Rpc::show_snapshot).await?)
}

/// Like [`snapshot`], but fails temporarily while the snapshot is not sealed.
pub async fn sealed_snapshot(daemon: &Daemon, volume: &str, name: &str) -> Result<v1::Snapshot> {
    let found = snapshot(daemon, volume, name).await?;
    let error =
        Error::new(ErrorCode::TRANSFER_FAILED, format!("snapshot {volume}@{name} is still being created"));
    if found.sealed { Ok(found) } else { Err(error.with_exit(exit::STATE).outage()) }
}

/// Returns the name of a snapshot's volume, and its own.
#[must_use]
pub fn names(snapshot: &v1::Snapshot) -> (&str, &str) {
    snapshot.name.as_ref().map_or(("", ""), |name| (&name.volume, &name.snapshot))
}

/// Snapshots `volumes` at the same instant. For a held volume, the purpose must be one that a hold allows.
pub async fn create_snapshots(
    daemon: &Daemon,
    volumes: &[String],
    name: &str,
    purpose: SnapshotPurpose,
    marks: Marks,
) -> Result<Vec<v1::Snapshot>> {
    let names =
        volumes.iter().map(|volume| v1::SnapshotName { volume: volume.clone(), snapshot: name.into() });
    let request = v1::CreateSnapshotsRequest {
        names: names.collect(),
        purpose: purpose.into(),
        marks: Some(marks),
        request_id: request_id(),
        ..Default::default()
    };
    let created = daemon.control.with_timeout(SLOW_TIMEOUT).call(request, Rpc::create_snapshots).await;
    // A volume that is busy or degraded now may accept a snapshot soon.
    let is_passing = |failure: &Failure| {
        [exit::FAILURE, exit::STATE].contains(&failure.exit) && failure.code != ErrorCode::VOLUME_HELD
    };
    Ok(created.map_err(|error| Error::from(error).temporary_if(is_passing))?.snapshots)
}

/// Records that a snapshot has the contents of a backup in `repository`, or with `None` of no backup there.
pub async fn set_backup_of(
    daemon: &Daemon,
    snapshot: &v1::Snapshot,
    repository: &str,
    backup: Option<&str>,
) -> Result<()> {
    let mark = Some(Marks::equal_to(repository, backup.unwrap_or_default()));
    let (marks, unmark) = if backup.is_some() { (mark, None) } else { (None, mark) };
    change_marks(daemon, snapshot, marks, unmark).await
}

/// Sets and removes marks of a snapshot.
async fn change_marks(
    daemon: &Daemon,
    snapshot: &v1::Snapshot,
    marks: Option<Marks>,
    unmark: Option<Marks>,
) -> Result<()> {
    let name = snapshot.name.clone();
    let request = v1::LabelSnapshotRequest {
        name,
        expected_id: snapshot.id.clone(),
        // A tenant can give the name and the ID to another snapshot, which must not become the base of a backup.
        expected_branch: snapshot.branch,
        expected_generation: snapshot.generation,
        marks,
        unmark,
        request_id: request_id(),
        as_holder: true,
        ..Default::default()
    };
    Ok(daemon.control.call(request, Rpc::label_snapshot).await.map(drop)?)
}

/// Repeats a request for a while if its object is in use. metad may not know yet that the task's own reader has left.
pub(crate) async fn after_readers<T, F>(request: impl Fn() -> F) -> std::result::Result<T, ControlError>
where
    F: Future<Output = std::result::Result<T, ControlError>>,
{
    let start = Instant::now();
    loop {
        match request().await {
            Err(error) if error.is(ErrorCode::VOLUME_ATTACHED) && start.elapsed() < READER_TIMEOUT => {}
            result => return result,
        }
        tokio::time::sleep(crate::service::RETRY_INTERVAL).await;
    }
}

/// Deletes a snapshot. Returns false if metad refuses, as it does for one that is protected, has clones or is gone.
pub async fn try_delete_snapshot(daemon: &Daemon, snapshot: &v1::Snapshot) -> Result<bool> {
    let delete = || {
        let request = v1::DeleteSnapshotRequest {
            name: snapshot.name.clone(),
            expected_id: snapshot.id.clone(),
            request_id: request_id(),
            as_holder: true,
        };
        daemon.control.call(request, Rpc::delete_snapshot)
    };
    match after_readers(delete).await {
        Err(ControlError::Refused(_)) => Ok(false),
        result => Ok(result.map(|_| true)?),
    }
}

/// Describes an existing volume.
pub async fn describe(daemon: &Daemon, name: &str) -> Result<VolumeSpec> {
    let volume = show(daemon, name).await?;
    let request = v1::GetPropertiesRequest { name: name.into() };
    let mut properties = daemon.control.call(request, Rpc::get_properties).await?.properties;
    // A restored volume does not expire.
    properties.retain(|property| match property.key.as_str() {
        "expires" => false,
        // A field that is false would leave the choice to the class or the project.
        "write_through" | "fail_when_degraded" if property.value == "off" => property.source == "local",
        // These have fields of their own.
        "encryption" | "min_in_sync" | "write_through" | "fail_when_degraded" | "chunk_size" => false,
        "class" => property.value != "none",
        _ => property.source == "local",
    });
    let has_own_copies = properties.iter().any(|property| property.key == "copies");
    Ok(VolumeSpec {
        chunk_bytes: volume.chunk_bytes,
        min_in_sync: if has_own_copies { volume.min_in_sync } else { 0 },
        write_through: volume.write_through,
        fail_when_degraded: !volume.wait_when_degraded,
        encrypted: !volume.key.is_empty(),
        properties: properties.into_iter().map(|property| (property.key, property.value)).collect(),
        labels: volume.labels.into_iter().collect(),
    })
}

/// A volume that this attempt of a task may write to.
#[derive(Clone)]
pub struct HeldVolume {
    /// Its ID.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// The ticket of its hold.
    pub ticket: u64,
}

impl HeldVolume {
    /// Returns the name under which the holder opens it over NBD.
    #[must_use]
    pub fn export(&self) -> String {
        format!("{}:{:016x}", self.name, self.ticket)
    }
}

/// Holds a volume with a new ticket, which disconnects any previous holder. `commit` is sent with it.
pub async fn hold(
    job: &Job,
    commit: Commit,
    (id, name): (u64, &str),
    kind: v1::HoldKind,
    reason: &str,
) -> Result<HeldVolume> {
    let ticket = os::random_u64().map_err(|error| Error::io("the random source", &error))?;
    job.commit(commit.hold(id, kind, reason, ticket)).await?;
    Ok(HeldVolume { id, name: name.into(), ticket })
}

/// The arguments of [`create_held`].
pub struct NewVolume<'a> {
    /// Its name.
    pub name: &'a str,
    /// Its size in bytes.
    pub size: u64,
    /// Its settings. The properties that this cluster refuses are left out. Encryption never is.
    pub spec: &'a VolumeSpec,
    /// Properties that replace those of `spec`, and that are never left out.
    pub overrides: &'a BTreeMap<String, String>,
    /// The kind of its hold.
    pub kind: v1::HoldKind,
    /// The reason of its hold.
    pub reason: &'a str,
}

/// Creates a volume that reads as zeroes, holds it, and waits until it is ready. A later attempt of the same task gets
/// the same volume, with whatever was written to it. [`omitted_properties`] tells which properties it lacks.
pub async fn create_held(job: &Job, new: &NewVolume<'_>) -> Result<HeldVolume> {
    let daemon = &*job.daemon;
    let name = new.name;
    let conflict =
        |message: String| Error::new(ErrorCode::UNUSABLE_RESTORE_TARGET, message).with_exit(exit::CONFLICT);
    let id = match (created_volume(job, name).await?, job.checkpoint().created_id) {
        (Some(volume), _) => volume.id,
        (None, None) => create(job, new).await?,
        (None, Some(_)) => {
            let message = format!("volume {name} was deleted while it was being written");
            return Err(conflict(message).fix("run the command again"));
        }
    };
    job.note(|saved| saved.created_id = Some(id));
    let held = hold(job, Commit::new(), (id, name), new.kind, new.reason).await?;
    if find(daemon, name).await?.is_some_and(|volume| was_used(&volume)) {
        job.commit(Commit::new().release(id)).await?;
        return Err(conflict(format!("a guest has attached the new volume {name}"))
            .cause("it did so before the volume was put on hold, so the volume was left as it is")
            .fix("stop that guest, and delete the volume or choose another name"));
    }
    let mut labels = new.spec.labels.clone();
    // A restored copy is not a disk of the guest until Proxmox VE or the restore of the guest makes it one.
    labels.remove(schema::guests::LABEL);
    labels.remove(schema::selector::PVE_GUEST);
    // From now on, the hold and the checkpoint identify the volume as the job's.
    let config = v1::VolumeConfig { labels, created_by_job: Some(String::new()), ..Default::default() };
    configure(daemon, name, config).await?;
    wait_until_ready(daemon, name).await?;
    Ok(held)
}

/// Changes the labels of a volume, or the job to which it belongs.
pub async fn configure(daemon: &Daemon, name: &str, config: v1::VolumeConfig) -> Result<()> {
    let config = Some(config);
    let request = v1::SetVolumeRequest {
        name: name.into(),
        request_id: request_id(),
        as_holder: true,
        config,
        ..Default::default()
    };
    Ok(daemon.control.call(request, Rpc::set_volume).await.map(drop)?)
}

/// Lets a task that creates several volumes call [`create_held`] for `name`, once it is done with the previous one.
pub async fn forget_other_created(job: &Job, name: &str) -> Result<()> {
    if job.checkpoint().created_name.as_deref() == Some(name) {
        return Ok(());
    }
    forget_created(job);
    job.remember(|saved| saved.created_name = Some(name.into())).await
}

/// Returns the properties, as `KEY=VALUE`, that [`create_held`] has left out.
#[must_use]
pub fn omitted_properties(job: &Job) -> Vec<String> {
    job.checkpoint().omitted_properties
}

/// Waits until all replicas of a volume exist, and a change of its size is complete.
pub async fn wait_until_ready(daemon: &Daemon, name: &str) -> Result<()> {
    if wait_for(daemon, name, v1::WaitFor::Ready, SLOW_TIMEOUT).await? {
        return Ok(());
    }
    let error = Error::new(ErrorCode::UNUSABLE_RESTORE_TARGET, format!("volume {name} did not become ready"));
    Err(error.fix("blockctl status").outage())
}

/// Gives the session time to close cleanly. If it does not, the next change of the hold ends it.
pub async fn wait_until_detached(daemon: &Daemon, name: &str) -> Result<()> {
    wait_for(daemon, name, v1::WaitFor::Detached, DETACH_TIMEOUT).await.map(drop)
}

async fn wait_for(daemon: &Daemon, name: &str, state: v1::WaitFor, timeout: Duration) -> Result<bool> {
    let request = v1::WaitVolumeRequest { name: name.into(), state: state.into(), timeout_ms: 1000 };
    let start = Instant::now();
    while !daemon.control.call(request.clone(), Rpc::wait_volume).await?.reached {
        if start.elapsed() > timeout {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the request that moves a volume and its snapshots to the trash.
pub fn deletion(name: &str) -> v1::DeleteVolumeRequest {
    let name = name.into();
    v1::DeleteVolumeRequest { name, with_snapshots: true, request_id: request_id(), ..Default::default() }
}

/// Starts to move a volume to `pool`.
pub async fn start_move(daemon: &Daemon, name: String, pool: String) -> Result<Option<v1::Job>> {
    let request =
        v1::MoveVolumeRequest { name, pool, request_id: request_id(), as_holder: true, ..Default::default() };
    Ok(daemon.control.call(request, Rpc::move_volume).await?.job)
}

/// Erases the volume that [`create_held`] has created for this task, and returns whether there was one. A volume
/// that a guest has used is never erased.
pub async fn erase_created(job: &Job, name: &str) -> Result<bool> {
    let Some(volume) = created_volume(job, name).await?.filter(|volume| !was_used(volume)) else {
        return Ok(false);
    };
    let request = v1::DeleteVolumeRequest {
        // Only the task's own connection can be attached to a held volume.
        force: volume.hold.map(|_| format!("job {} has ended", job.id())).unwrap_or_default(),
        // In the trash, the incomplete data would keep its space.
        now: true,
        expected_id: Some(volume.id),
        ..deletion(name)
    };
    Ok(job.daemon.control.call(request, Rpc::delete_volume).await.map(|_| true)?)
}

/// Lets [`create_held`] create another volume, after the task has erased the first.
pub fn forget_created(job: &Job) {
    job.note(|saved| saved.created_id = None);
}

fn was_used(volume: &v1::VolumeSummary) -> bool {
    volume.usage.as_ref().is_some_and(|usage| !usage.attaches_ms.is_empty())
}

/// Returns the volume `name` if this task has created it.
pub async fn created_volume(job: &Job, name: &str) -> Result<Option<v1::VolumeSummary>> {
    let is_ours = |volume: &v1::VolumeSummary| {
        volume.created_by_job == Some(job.tag())
            || (volume.hold.is_some() && job.checkpoint().created_id == Some(volume.id))
    };
    Ok(find(&job.daemon, name).await?.filter(is_ours))
}

async fn create(job: &Job, new: &NewVolume<'_>) -> Result<u64> {
    let NewVolume { spec, overrides, .. } = *new;
    let request = |properties: &BTreeMap<String, String>| {
        let has_own_copies = properties.contains_key("copies") && !overrides.contains_key("copies");
        let encryption = spec.encrypted.then(|| ("encryption".to_owned(), "on".to_owned()));
        // A copy that exists for safety must not expire because of its class or project.
        let lifetime = [("expires_after".to_owned(), "none".to_owned())];
        let properties: BTreeMap<_, _> = properties
            .clone()
            .into_iter()
            .chain(encryption)
            .chain(lifetime)
            .chain(overrides.clone())
            .collect();

        v1::CreateVolumeRequest {
            name: new.name.into(),
            size: new.size,
            chunk_bytes: spec.chunk_bytes,
            min_in_sync: if has_own_copies { spec.min_in_sync } else { 0 },
            write_through: spec.write_through.then_some(true),
            fail_when_degraded: spec.fail_when_degraded.then_some(true),
            config: Some(v1::VolumeConfig {
                properties,
                created_by_job: Some(job.tag()),
                ..Default::default()
            }),
            request_id: request_id(),
            ..Default::default()
        }
    };
    let mut accepted = spec.properties.clone();
    let mut omitted = Vec::new();
    if !would_create(&job.daemon, request(&accepted)).await? {
        // This may be another cluster, which lacks a class, a pool or enough nodes.
        accepted.clear();
        for (key, value) in &spec.properties {
            accepted.insert(key.clone(), value.clone());
            if !would_create(&job.daemon, request(&accepted)).await? {
                accepted.remove(key);
                omitted.push(format!("{key}={value}"));
            }
        }
    }
    job.remember(|saved| saved.omitted_properties = omitted).await?;
    Ok(job.daemon.control.call(request(&accepted), Rpc::create_volume).await?.id)
}

async fn would_create(daemon: &Daemon, request: v1::CreateVolumeRequest) -> Result<bool> {
    let run = os::random_u128().map_err(|error| Error::io("the random source", &error))?;
    let dry = async |rpc: &mut Rpc, request: v1::CreateVolumeRequest| {
        dry_run::outcome(rpc.create_volume(dry_run::request(request, Some(run))).await)
    };
    match daemon.control.call(request, dry).await {
        Err(ControlError::Refused(_)) => Ok(false),
        result => Ok(result.map(|_| true)?),
    }
}
