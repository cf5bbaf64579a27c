//! Copies a snapshot into a repository, and a backup into a held volume.

use crate::connection::Connection;
use crate::donors::Elsewhere;
use crate::format::{
    ALLOCATED, ARCHIVED, COMPRESSED_PERCENT, GROUP_MEMBERS, GUEST_RECORD, GuestRecord, VolumeSpec,
};
use crate::history::History;
use crate::repositories::Repo;
use crate::sink::VolumeSink;
use crate::space::{self, Reservation};
use crate::volumes::{self, HeldVolume, wait_until_detached};
use crate::{Daemon, Error, Job, Result};
use bytes::Bytes;
use client::backup_rows::Commit;
use client::control::Rpc;
use errors::{ErrorCode, exit};
use grpc::v1::{self, EventKind, SnapshotPurpose};
use nbd::wire::{allocation, changed};
use protection_rules::backups::retention::slot_of;
use proto::compat::FeatureLevel;
use proto::text::count;
use repository::cluster::{
    CLUSTER_NAME, ENCRYPTED, EXTRA_RUN_OF, LOCAL_TIME, POSITION, SLOT, VOLUME_ID, VOLUME_SPEC,
};
use repository::guest::{self, GUEST, INSTANT};
use repository::{BackupRequest, BoxFuture, Control, Donors, Manifest, RestoreOptions, Sink, Source};
use schema::rows::{LostRanges, Position, Restored, Start, StartBackups};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// How often a restore flushes the volume and notes how far it has come.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);
/// The length of one request that zeroes the end of a disk. NBD limits it to 32 bits.
const ZEROING_BYTES: usize = 1 << 30;
/// Contents that may be anything, so that [`apply`] must overwrite all of them.
pub const UNKNOWN_CONTENTS: Start = Start { is_zeroes: false, backup: None };

/// Runs an operation on a repository, and reports the progress of its `control` as that of the task.
pub async fn with_progress<T>(job: &Job, control: &Control, operation: impl Future<Output = T>) -> T {
    let mut operation = std::pin::pin!(operation);
    loop {
        let result = tokio::time::timeout(PROGRESS_INTERVAL, &mut operation).await;
        let progress = control.progress();
        job.progress(progress.done, progress.total);
        if let Ok(result) = result {
            return result;
        }
    }
}

/// The options of [`back_up`].
#[derive(Clone, Debug, Default)]
pub struct BackupOptions {
    /// The policy whose schedule has started the backup.
    pub policy: Option<String>,
    /// The policy whose extra run has started it.
    pub extra_run_of: Option<String>,
    /// Whether to read all data, and to make a new backup even if the snapshot already has one.
    pub full: bool,
    /// The limit on the bytes per second. The repository's limit applies too.
    pub bwlimit: Option<u64>,
    /// The volumes that are backed up together with this one, by which a standby knows when the group is complete.
    pub members: Vec<String>,
    /// Whether the snapshot was taken for this backup, so that it is the volume's newest state whatever the clocks say.
    pub is_current: bool,
    /// Whether the snapshot will be deleted, so that the backup is its only copy.
    pub is_only_copy: bool,
}

/// Returns the backup that a snapshot is marked to equal, if that still exists.
///
/// # Errors
///
/// Fails if the repository cannot be reached.
pub async fn backup_of(repo: &Repo, snapshot: &v1::Snapshot) -> Result<Option<Manifest>> {
    let Some(id) = snapshot.marks().backups.remove(&repo.name) else { return Ok(None) };
    let manifest = repo.usable_manifest(&id).await?;
    Ok(manifest.filter(|found| found.size == snapshot.size))
}

/// Returns the newest earlier snapshot that can be compared with `snapshot` and that has a backup, and that backup.
async fn find_base(
    daemon: &Daemon,
    repo: &Repo,
    snapshot: &v1::Snapshot,
) -> Result<Option<(v1::Snapshot, Manifest)>> {
    for earlier in volumes::snapshots(daemon, volumes::names(snapshot).0).await?.into_iter().rev() {
        if earlier.branch == snapshot.branch
            && earlier.generation < snapshot.generation
            && let Some(manifest) = backup_of(repo, &earlier).await?
        {
            return Ok(Some((earlier, manifest)));
        }
    }
    Ok(None)
}

/// Returns whether blockd's description of an export is that of `snapshot` of the volume with the ID `volume`, with the
/// changes since `base`.
fn describes(description: &str, volume: u64, snapshot: &v1::Snapshot, base: Option<&v1::Snapshot>) -> bool {
    let v1::Snapshot { branch, generation, .. } = snapshot;
    let since = base.map(|base| format!(" since={}", base.generation)).unwrap_or_default();
    description == format!("volume={volume} branch={branch} generation={generation}{since}")
}

/// Returns whether a connection that was opened by name has reached `snapshot`, and reports the changes since `base`.
///
/// A host mounts a restored share because of the position in its backup, so the data must be from that position.
pub(crate) async fn has_reached(
    daemon: &Daemon,
    connection: &Connection,
    volume: u64,
    snapshot: &v1::Snapshot,
    base: Option<&v1::Snapshot>,
) -> Result<bool> {
    match &connection.description {
        Some(description) => Ok(describes(description, volume, snapshot, base)),
        None if daemon.state().level >= FeatureLevel::V0_4 => Ok(false),
        // The host may still run 0.3.0. This check misses names that are exchanged and back, but no position from
        // before the upgrade is trusted.
        None => is_unchanged(daemon, base.unwrap_or(snapshot)).await,
    }
}

/// Returns whether the snapshot's name still refers to the same snapshot.
async fn is_unchanged(daemon: &Daemon, snapshot: &v1::Snapshot) -> Result<bool> {
    let (volume, name) = volumes::names(snapshot);
    match volumes::snapshot(daemon, volume, name).await {
        Err(error) if error.is_not_found() => Ok(false),
        // A tenant can choose the ID of a snapshot, but not the position by which a share's backup is trusted.
        current => {
            let v1::Snapshot { id, branch, generation, .. } = current?;
            Ok(id == snapshot.id && (branch, generation) == (snapshot.branch, snapshot.generation))
        }
    }
}

/// Returns whether an existing snapshot must not become the volume's newest backup, which standbys and restores use.
async fn is_outdated(
    daemon: &Daemon,
    repo: &Repo,
    snapshot: &v1::Snapshot,
    newest: Option<&Manifest>,
) -> Result<bool> {
    if snapshot.marks().recalled || snapshot.purpose() == SnapshotPurpose::Safety {
        return Ok(true);
    }
    let Some(newest) = newest.filter(|newest| !newest.is_historical()) else { return Ok(false) };
    let position =
        |snapshot: &v1::Snapshot| Position { branch: snapshot.branch, generation: snapshot.generation };
    let recorded = repository::cluster::position(newest).filter(|_| newest.cluster == repo.cluster);
    let snapshots = volumes::snapshots(daemon, volumes::names(snapshot).0).await?;
    let equal = snapshots.iter().find(|other| other.marks().backups.get(&repo.name) == Some(&newest.id));
    // If the order is not known, the newest backup stays the newest.
    Ok(recorded.or(equal.map(position)).is_none_or(|newest| newest > position(snapshot)))
}

/// Backs up a sealed snapshot, and marks it as equal to the backup. Only the changes are read if an earlier snapshot
/// has such a mark. If the snapshot already has a backup that is still complete, that is returned.
///
/// The caller should then call [`Repo::refresh_catalog`].
///
/// # Errors
///
/// Fails if the snapshot cannot be read, the repository cannot be written, or another cluster owns the volume's name.
pub async fn back_up(
    job: &Job,
    repo: &Repo,
    snapshot: &v1::Snapshot,
    options: &BackupOptions,
) -> Result<Manifest> {
    let daemon = &*job.daemon;
    let (volume, name) = volumes::names(snapshot);
    if !options.full
        && let Some(manifest) = backup_of(repo, snapshot).await?
        && repo.is_complete(daemon, &manifest).await?
    {
        return Ok(manifest);
    }
    job.step(format!("backing up {volume}"));
    let base = if options.full { None } else { find_base(daemon, repo, snapshot).await? };
    let shown = volumes::show(daemon, volume).await?;
    let id = shown.id;
    let source = SnapshotSource::open(daemon, id, snapshot, base).await?;
    let spec = volumes::describe(daemon, volume).await?;
    let history = History::extend(job, repo, id, volume).await?;
    let mut properties = BTreeMap::from([
        (repository::cluster::LINEAGE.to_owned(), history.lineage.id.clone()),
        (POSITION.to_owned(), serde_json::json!([snapshot.branch, snapshot.generation]).to_string()),
        (CLUSTER_NAME.to_owned(), repo.cluster_name.clone()),
        (VOLUME_ID.to_owned(), id.to_string()),
        (VOLUME_SPEC.to_owned(), serde_json::json!(spec).to_string()),
        (ALLOCATED.to_owned(), source.allocated_bytes(daemon, volume).await?.to_string()),
    ]);
    properties.extend(spec.encrypted.then(|| (ENCRYPTED.to_owned(), "true".to_owned())));
    properties
        .extend((options.members.len() > 1).then(|| (GROUP_MEMBERS.to_owned(), options.members.join(","))));
    properties.extend(options.is_only_copy.then(|| (ARCHIVED.to_owned(), "true".to_owned())));
    properties.extend(
        space::compressed_percent(&shown).map(|percent| (COMPRESSED_PERCENT.to_owned(), percent.to_string())),
    );
    properties.extend(guest_properties(daemon, snapshot).await?);
    let time = snapshot.created_ms / 1000;
    properties.extend(retention_properties(daemon, options, time));
    let request = BackupRequest {
        volume: volume.into(),
        size: snapshot.size,
        time,
        snapshot: name.into(),
        cluster: repo.cluster.clone(),
        policy: options.policy.clone(),
        group: (snapshot.group != 0).then(|| name.to_owned()),
        properties,
        base: source.changes.as_ref().map(|changes| changes.backup.id.clone()),
        resume: Some(job.tag()),
        historical: !options.is_current
            && is_outdated(daemon, repo, snapshot, history.backups.last()).await?,
        after: history.backups.last().map_or(0, Manifest::sequence),
        project: proto::names::project_of(volume).map(String::from),
    };
    let control = repo.upload_control(job, options.bwlimit);
    let manifest = with_progress(job, &control, repo.backup(&request, &source, &control)).await?;
    drop(source);
    repo.note_backup(daemon, &manifest).await?;

    match volumes::set_backup_of(daemon, snapshot, &repo.name, Some(&manifest.id)).await {
        Err(error) if !error.is_temporary() => tracing::warn!(%error, "the snapshot cannot serve as a base"),
        result => result?,
    }
    let lost = control.progress().lost_objects;
    if lost > 0 {
        report_loss(job, repo, &manifest, &history.backups, lost).await?;
    }
    Ok(manifest)
}

/// Logs that the backup `new` has missed `lost` objects, and records which of the `earlier` backups it could not repair.
async fn report_loss(job: &Job, repo: &Repo, new: &Manifest, earlier: &[Manifest], lost: u64) -> Result<()> {
    let text = format!(
        "Repository {} has lost {} of volume {}, so backup {} has read that data from the volume again",
        repo.name,
        count(lost, "object"),
        new.volume,
        new.id
    );
    job.commit(Commit::new().warning(EventKind::BackupDamaged, &text)).await?;
    let ids = Vec::from_iter(earlier.iter().map(|backup| backup.id.clone()));
    match repo.find_incomplete(&job.daemon, &ids).await {
        // An administrator has deleted one of them meanwhile, which must not fail the new backup.
        Err(error) if error.failure().code == ErrorCode::BACKUP_NOT_FOUND => Ok(()),
        result => result.map(drop),
    }
}

/// Returns what a plan's backup records for the retention. `time` is that of its snapshot in Unix seconds.
fn retention_properties(daemon: &Daemon, options: &BackupOptions, time: u64) -> BTreeMap<String, String> {
    let mut properties = BTreeMap::new();
    if let Some(policy) = &options.extra_run_of {
        properties.insert(EXTRA_RUN_OF.to_owned(), policy.clone());
    }
    let state = daemon.state();
    if state.level >= FeatureLevel::V0_4
        && let Some(policy) = options.policy.as_ref().or(options.extra_run_of.as_ref())
        && let Some(schedule) = state.schedule::<StartBackups>(policy)
    {
        let slot_ms = if options.policy.is_some() { slot_of(&schedule.row, time * 1000) } else { None };
        let local_ms = schedule.row.zone().stamp(slot_ms.unwrap_or(time * 1000)).local_ms;
        for (key, time_ms) in [(SLOT, slot_ms), (LOCAL_TIME, local_ms)] {
            if let Some(time_ms) = time_ms {
                properties.insert(key.to_owned(), (time_ms / 1000).to_string());
            }
        }
    }
    properties
}

/// Returns what a backup records about the guest. Each disk has all of it, so that no backup depends on another.
async fn guest_properties(daemon: &Daemon, snapshot: &v1::Snapshot) -> Result<BTreeMap<String, String>> {
    let request =
        v1::ReadGuestRecordRequest { record: None, branch: snapshot.branch, generation: snapshot.generation };
    let found = daemon.control.call(request, Rpc::read_guest_record).await?;
    let values = [
        (GUEST, found.guest.map(guest::encode)),
        (GUEST_RECORD, found.record.map(|record| serde_json::json!(GuestRecord::from(record)).to_string())),
        (
            INSTANT,
            (snapshot.group != 0).then(|| format!("{}/{}", volumes::names(snapshot).1, snapshot.group)),
        ),
    ];
    Ok(values.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect())
}

/// Returns what a backup records about its volume.
#[must_use]
pub fn spec_of(manifest: &Manifest) -> VolumeSpec {
    let spec = manifest.properties.get(VOLUME_SPEC).and_then(|json| serde_json::from_str(json).ok());
    let mut spec: VolumeSpec = spec.unwrap_or_default();
    spec.encrypted = manifest.properties.contains_key(ENCRYPTED);
    // Plans have replaced these properties of 0.2.0.
    spec.properties.retain(|key, _| !["snapshot_policy", "rewind", "rewind_group"].contains(&key.as_str()));
    spec
}

/// The differences of a snapshot from an earlier one that has a backup.
struct Changes {
    /// A connection has only one metadata context, so the changes need their own.
    connection: Connection,
    /// The name of the earlier snapshot, and its backup.
    base: String,
    backup: Manifest,
    /// The sorted indexes of the windows that have changes. The ranges themselves could take gigabytes of memory.
    windows: Vec<u64>,
}

fn is_changed(flags: u64) -> bool {
    flags & u64::from(changed::CHANGED) != 0
}

impl Changes {
    async fn scan(connection: Connection, base: &str, backup: Manifest) -> io::Result<Changes> {
        let mut windows = Vec::new();
        for index in 0..connection.size.div_ceil(space::WINDOW) {
            if !connection.ranges(space::window(&connection, index), is_changed).await?.is_empty() {
                windows.push(index);
            }
        }
        Ok(Changes { connection, base: base.into(), backup, windows })
    }

    async fn ranges(&self, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
        let mut windows = range.start / space::WINDOW..range.end.div_ceil(space::WINDOW);
        if windows.all(|index| self.windows.binary_search(&index).is_err()) {
            return Ok(Vec::new());
        }
        self.connection.ranges(range, is_changed).await
    }
}

struct SnapshotSource {
    data: Connection,
    /// Present if there is a usable base.
    changes: Option<Changes>,
}

impl SnapshotSource {
    async fn open(
        daemon: &Daemon,
        volume_id: u64,
        snapshot: &v1::Snapshot,
        base: Option<(v1::Snapshot, Manifest)>,
    ) -> Result<SnapshotSource> {
        let (volume, name) = volumes::names(snapshot);
        let export = format!("{volume}@{name}");
        let data = Connection::open(daemon, &export, allocation::NAME).await?;
        let mut changes = None;
        if let Some((base, backup)) = base {
            let context = format!("{}{}", changed::PREFIX, volumes::names(&base).1);
            let connection = Connection::open(daemon, &export, &context).await?;
            if connection.has_context
                && has_reached(daemon, &connection, volume_id, snapshot, Some(&base)).await?
            {
                let scanned = Changes::scan(connection, volumes::names(&base).1, backup).await;
                changes = Some(scanned.map_err(|error| space::status_error(volume, &error))?);
            }
        }
        if !has_reached(daemon, &data, volume_id, snapshot, None).await? || data.size != snapshot.size {
            let message = format!("snapshot {export} was deleted or renamed during its backup");
            return Err(Error::new(ErrorCode::TRANSFER_FAILED, message)
                .with_exit(exit::CONFLICT)
                .fix("run the backup again"));
        }
        Ok(SnapshotSource { data, changes })
    }

    /// Returns the value for [`ALLOCATED`]. If few windows have changed, it examines only those, in both snapshots.
    async fn allocated_bytes(&self, daemon: &Daemon, volume: &str) -> Result<u64> {
        if let Some(Changes { base, backup, windows, .. }) = &self.changes
            && 2 * (windows.len() as u64) < self.data.size / space::WINDOW
            && backup.size == self.data.size
            && let Some(total) = space::recorded(backup)
        {
            if windows.is_empty() {
                return Ok(total);
            }
            let base = Connection::open(daemon, &format!("{volume}@{base}"), allocation::NAME).await?;
            let before = space::allocated_in(&base, volume, windows).await?;
            let after = space::allocated_in(&self.data, volume, windows).await?;
            return Ok(total.saturating_sub(before) + after);
        }
        space::allocated(&self.data, volume).await
    }
}

impl Source for SnapshotSource {
    fn read(&self, offset: u64, length: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        Box::pin(self.data.read(offset, length))
    }

    fn allocated(&self, range: Range<u64>) -> BoxFuture<'_, io::Result<Vec<Range<u64>>>> {
        Box::pin(self.data.ranges(range, |flags| flags & u64::from(allocation::ZERO) == 0))
    }

    fn changed(&self, range: Range<u64>) -> BoxFuture<'_, io::Result<Vec<Range<u64>>>> {
        match &self.changes {
            Some(changes) => Box::pin(changes.ranges(range)),
            None => Box::pin(async move { Ok(vec![range]) }),
        }
    }
}

/// The options of [`apply`].
#[derive(Clone, Copy, Debug, Default)]
pub struct ApplyOptions {
    /// The limit on the bytes per second. The repository's limit applies too.
    pub bwlimit: Option<u64>,
    /// Whether the volume has an earlier state of the same disk. Each of its chunks is then read, and kept if it has the
    /// backup's hash.
    pub compares: bool,
    /// Whether a damaged chunk may come from the disk's snapshots or from another repository.
    pub uses_donors: bool,
    /// Whether data that is found nowhere is marked as lost, instead of failing the restore.
    pub skips_damaged: bool,
}

/// What [`apply`] has done.
#[derive(Clone, Debug)]
pub struct Applied {
    /// The bytes that this attempt has written to the volume.
    pub written_bytes: u64,
    /// The bytes that this attempt has downloaded.
    pub downloaded_bytes: u64,
    /// The data that all attempts have marked as lost.
    pub lost: Option<LostRanges>,
}

/// Makes the start of a held volume equal to a backup, flushes it, reads the changes back, and disconnects. The volume
/// must be at least as large as the backup. Only the difference from its previous `contents` is written.
///
/// A later attempt of the same task continues where this one stopped, if it passes the same arguments and the volume
/// was not rolled back. After any other interruption, the volume has [`UNKNOWN_CONTENTS`].
///
/// # Errors
///
/// Fails if the backup is damaged or gone, if the repository or the volume is unavailable, or if the hold's ticket has
/// been replaced.
pub async fn apply(
    job: &Job,
    repo: &Repo,
    manifest: &Manifest,
    volume: &HeldVolume,
    contents: &Start,
    options: ApplyOptions,
) -> Result<Applied> {
    let daemon = &*job.daemon;
    let shown = volumes::show(daemon, &volume.name).await?;
    let transfer = format!("{} over {contents:?} on branch {}", manifest.id, shown.branch);
    let earlier = job.checkpoint().restored.filter(|restored| restored.transfer == transfer);
    let earlier = earlier.unwrap_or(Restored { transfer, offset: 0, lost: None });
    let start = earlier.offset;
    job.step(format!("restoring {}", volume.name));
    job.remember(|saved| saved.restored = Some(earlier.clone())).await?;

    let connection = Connection::open(daemon, &volume.export(), allocation::NAME).await?;
    if connection.size < manifest.size {
        let message = format!("volume {} is smaller than backup {}", volume.name, manifest.id);
        return Err(Error::new(ErrorCode::UNUSABLE_RESTORE_TARGET, message).temporary());
    }
    if options.compares {
        // A disk that has grown since its backup must not keep newer data beyond the backup's end.
        for offset in (manifest.size..connection.size).step_by(ZEROING_BYTES) {
            let len = (connection.size - offset).min(ZEROING_BYTES as u64);
            let failed = |error: std::io::Error| repository::Error::Sink {
                kind: error.kind(),
                reason: error.to_string(),
            };
            connection.zero(offset, len).await.map_err(failed)?;
        }
    }
    let base = usable_base(repo, contents).await?;
    let space =
        Reservation::new(daemon, &shown, &connection, manifest, contents, base.as_ref(), start).await?;
    // A second pass would double the time of a restore that has read the volume already, and would meet the lost ranges.
    let reads_back = options.compares || options.skips_damaged;
    let sink = Arc::new(VolumeSink::new(connection, space, reads_back));
    let donors = options.uses_donors.then(|| Arc::new(Elsewhere::new(job, repo, vec![manifest.clone()])));
    let restore = RestoreOptions {
        base: contents.backup.clone(),
        overwrite: *contents == UNKNOWN_CONTENTS,
        start,
        present: options.compares.then(|| sink.clone() as Arc<dyn Source>),
        donors: donors.clone().map(|donors| donors as Arc<dyn Donors>),
        skips_damaged: options.skips_damaged,
    };

    let control = repo.control(options.bwlimit);
    let durable_below = |offset| {
        Some(Restored { offset, lost: sink.lost_below(earlier.lost.as_ref(), offset), ..earlier.clone() })
    };
    let checkpoints = async {
        loop {
            tokio::time::sleep(CHECKPOINT_INTERVAL).await;
            let done = control.progress().done.max(start);
            if let Err(error) = sink.flush().await {
                // A later flush would not cover the writes that this one has lost.
                return repository::Error::Sink { kind: error.kind(), reason: error.to_string() };
            }
            job.note(|saved| saved.restored = durable_below(done));
        }
    };
    let result = tokio::select! {
        result = with_progress(job, &control, repo.restore(&manifest.id, &*sink, &restore, &control)) => result,
        error = checkpoints => Err(error),
        error = sink.space.lost(job) => return Err(error),
    };
    drop(restore);
    if let Some(donors) = donors.and_then(Arc::into_inner) {
        donors.close().await;
    }

    let progress = control.progress();
    if progress.lost_objects > 0 || result.as_ref().is_err_and(|error| error.damage().is_some()) {
        repo.note_damage(daemon, std::slice::from_ref(&manifest.id), &[]).await?;
    }
    let mut difference = sink.mismatch();
    if difference.is_none() {
        result?;
        job.note(|saved| saved.restored = durable_below(manifest.size));
        sink.space.release(daemon).await;
    }
    if difference.is_none() && !reads_back {
        difference =
            compare_image(job, repo, manifest, usable_base(repo, contents).await?.as_ref(), &*sink).await?;
    }
    if let Some(offset) = difference {
        job.note(|saved| saved.restored = None);
        return Err(mismatch(&volume.name, manifest, offset));
    }

    let lost = sink.lost_below(earlier.lost.as_ref(), manifest.size);
    drop(sink);
    wait_until_detached(daemon, &volume.name).await?;
    Ok(Applied { written_bytes: progress.processed, downloaded_bytes: progress.transferred, lost })
}

/// Returns the backup that a volume with these `contents` equals, if that still exists.
async fn usable_base(repo: &Repo, contents: &Start) -> Result<Option<Manifest>> {
    match &contents.backup {
        Some(id) => Ok(repo.usable_manifest(id).await?),
        None => Ok(None),
    }
}

/// Returns the offset at which an export differs from a backup, outside the data that this shares with `base`.
pub(crate) async fn compare(
    job: &Job,
    repo: &Repo,
    manifest: &Manifest,
    base: Option<&Manifest>,
    data: Connection,
) -> Result<Option<u64>> {
    compare_image(job, repo, manifest, base, &SnapshotSource { data, changes: None }).await
}

async fn compare_image(
    job: &Job,
    repo: &Repo,
    manifest: &Manifest,
    base: Option<&Manifest>,
    image: &dyn Source,
) -> Result<Option<u64>> {
    job.step(format!("comparing the data with backup {}", manifest.id));
    let control = repo.control(None);
    Ok(with_progress(job, &control, repo.compare(manifest, base, image, &control)).await?)
}

fn mismatch(volume: &str, manifest: &Manifest, offset: u64) -> Error {
    Error::new(
        ErrorCode::RESTORE_MISMATCH,
        format!("volume {volume} differs from backup {} at offset {offset}", manifest.id),
    )
    .cause("the cluster did not return the data that was written to it")
    .fix("blockctl doctor")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_export_is_accepted_only_with_the_expected_volume_position_and_base() {
        let [base, snapshot] =
            [3, 5].map(|generation| v1::Snapshot { branch: 2, generation, ..Default::default() });
        assert!(describes("volume=1 branch=2 generation=5", 1, &snapshot, None));
        assert!(describes("volume=1 branch=2 generation=5 since=3", 1, &snapshot, Some(&base)));
        for other in [
            "volume=9 branch=2 generation=5 since=3",
            "volume=1 branch=9 generation=5 since=3",
            "volume=1 branch=2 generation=9 since=3",
            "volume=1 branch=2 generation=5 since=4",
            "volume=1 branch=2 generation=5",
        ] {
            assert!(!describes(other, 1, &snapshot, Some(&base)), "{other}");
        }
    }
}
