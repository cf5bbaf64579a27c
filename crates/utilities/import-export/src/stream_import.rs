//! `snapshot import`: creates a volume from a full stream, or applies an incremental stream to one.
//!
//! The entire stream is validated before anything changes, and the snapshot is created last.
//!
//! If a full import fails, its volume is deleted. An incremental import writes to the volume's head and
//! cannot be undone, so it is repeatable instead: the head may differ from the base snapshot only in ranges
//! that the stream overwrites anyway. The volume is on [`hold`] until then.
//!
//! The volume follows its source. It takes the stream's size, and if the source was rolled back to an older base, the
//! import undoes the later streams in the head. Their snapshots remain, so no data is lost.

use crate::cluster::{Cluster, nbd_error, parse_snapshot_id};
use crate::compare::{View, reads, tracked_changes};
use crate::input::ValidatedStream;
use crate::reservation::Reservation;
use crate::stream::{Begin, Item, SnapshotRef};
use crate::stream_export::zero_runs;
use crate::{Ranges, Result, hold, interrupt, staging};
use client::control::{Rpc, request_id};
use client::nbd_client::{Client, Error};
use errors::{ErrorCode, Failure};
use grpc::v1::{self, SnapshotName, SnapshotPurpose};
use nbd::client::Command;
use proto::limits::SECTOR;
use proto::text::count;
use std::time::{Duration, Instant};

/// The number of writes in flight.
pub const QUEUE_DEPTH: usize = 16;
const WRITE_TIMEOUT: Duration = Duration::from_secs(120);
/// The longest range that one request zeroes, in bytes.
const ZERO_BYTES_MAX: u32 = 1 << 30;
/// The time allowed for a closing session to end, such as that of a previous import.
const DETACH_TIMEOUT: Duration = Duration::from_secs(10);
/// A session that is not reported as closing after this long is in use.
const CLOSING_REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Imports `stream` into `volume`. A full stream creates the volume with `copies` replicas, or with the default for 0.
///
/// # Errors
///
/// Fails if the volume of a full stream exists, or if an incremental stream does not match its volume.
pub fn import(
    cluster: &Cluster,
    stream: &ValidatedStream,
    volume: &str,
    copies: u32,
    encrypt: bool,
) -> Result<()> {
    let import = Import { cluster, stream, volume, copies, encrypt };
    match &stream.header.from {
        _ if cluster.dry_run => import.dry_run(),
        None => import.full(),
        Some(base) => import.incremental(base),
    }
}

/// Wraps the error that stopped an import after it had begun to write.
fn import_failed(error: &Failure) -> Failure {
    Failure::new(ErrorCode::IMPORT_FAILED, "the import failed")
        .with_exit(error.exit)
        .cause(&error.message)
        .cause(&error.cause)
        .fix(&error.fix)
}

/// The state of the volume to which an incremental stream applies. Its names may differ from those in the stream.
struct Target {
    /// The stream's base.
    base: SnapshotName,
    /// The snapshot that the head should equal: the base, or one that was imported after it.
    latest: SnapshotName,
    /// Whether the base is the newest snapshot of the head's branch.
    is_direct: bool,
    /// The request that gives the volume the stream's size, if it has another.
    resize: Option<v1::ResizeVolumeRequest>,
}

struct Import<'a> {
    cluster: &'a Cluster,
    stream: &'a ValidatedStream,
    /// The name of the target volume.
    volume: &'a str,
    /// The number of replicas if the volume is created.
    copies: u32,
    /// Whether the user has asked for an encrypted volume.
    encrypt: bool,
}

impl Import<'_> {
    /// Makes all checks except the comparison of the volume with its base snapshot, which would attach it.
    fn dry_run(&self) -> Result<()> {
        if let Some(base) = &self.stream.header.from {
            let is_repeat = self.is_repeat()?;
            if is_repeat && self.has_snapshot()? {
                return Ok(());
            }
            self.prepare(base)?;
            self.cluster.query(self.volume)?;
            self.cluster.check(self.snapshot_request(is_repeat), Rpc::create_snapshots)
        } else {
            self.cluster.check(self.volume_request(), Rpc::create_volume)
        }
    }

    fn volume_request(&self) -> v1::CreateVolumeRequest {
        let properties = [("encryption".into(), "on".into())].into();
        v1::CreateVolumeRequest {
            config: self.encrypt.then_some(v1::VolumeConfig { properties, ..Default::default() }),
            name: self.volume.into(),
            size: self.stream.header.size,
            chunk_bytes: 1 << self.stream.header.chunk_shift,
            copies: self.copies,
            request_id: request_id(),
            ..Default::default()
        }
    }

    /// Returns the request that creates the snapshot, with the ID that it has in the stream.
    fn snapshot_request(&self, is_held: bool) -> v1::CreateSnapshotsRequest {
        let to = &self.stream.header.to;
        // metad refuses a manual snapshot of a held volume.
        let purpose = if is_held { SnapshotPurpose::Import } else { SnapshotPurpose::Manual };
        v1::CreateSnapshotsRequest {
            names: vec![SnapshotName::new(self.volume, &to.name)],
            purpose: purpose.into(),
            ids: vec![parse_snapshot_id(&to.id).expect("the ID was validated with the stream")],
            request_id: request_id(),
            ..Default::default()
        }
    }

    fn full(&self) -> Result<()> {
        staging::create(self.cluster, self.volume_request(), |volume| {
            let staged = Import {
                cluster: self.cluster,
                stream: self.stream,
                volume,
                copies: self.copies,
                encrypt: self.encrypt,
            };
            let ready = self.cluster.wait_until_ready(volume);
            let result = ready.and_then(|()| staged.write_and_snapshot(self.cluster.connect(volume)?));
            result.map_err(
                |error| if error.code == ErrorCode::INTERRUPTED { error } else { import_failed(&error) },
            )
        })
    }

    /// Returns whether an earlier import of this stream was interrupted.
    fn is_repeat(&self) -> Result<bool> {
        hold::is_left_by(&self.cluster.volume(self.volume)?, &self.stream.header.to)
    }

    /// Returns whether the stream's snapshot exists and is complete.
    fn has_snapshot(&self) -> Result<bool> {
        let request = v1::ListSnapshotsRequest { volume: self.volume.into(), include_cold: false };
        let snapshots = self.cluster.call(request, Rpc::list_snapshots)?.snapshots;
        Ok(snapshots.iter().any(|found| found.sealed && hex::encode(&found.id) == self.stream.header.to.id))
    }

    fn incremental(&self, base: &SnapshotRef) -> Result<()> {
        let volume = self.volume;
        let to = &self.stream.header.to;
        let is_repeat = self.is_repeat()?;
        if is_repeat && self.has_snapshot()? {
            return self.finish();
        }
        let target = self.prepare(base)?;
        if !is_repeat {
            // Quotas do not apply to a holder's snapshot.
            self.cluster.check(self.snapshot_request(false), Rpc::create_snapshots)?;
            // A volume with a guest's changes must not end up on hold, even if this process is killed.
            let mut head = View::open(self.cluster, volume)?;
            self.stale_ranges(&mut head, &target)?;
            head.client.disconnect();
            self.wait_until_detached()?;
        }
        interrupt::defer();
        let export = hold::place(self.cluster, &target.latest, to)?;
        let failed = |error: Failure| {
            import_failed(&error)
                .cause(format!("volume {volume} stays on hold, and its snapshots are intact"))
                .fix("run the same command again")
        };
        let mut head = View::open(self.cluster, &export).map_err(failed)?;
        let stale = match self.stale_ranges(&mut head, &target) {
            // A guest has written just before the hold began.
            Err(error) if !is_repeat && error.code == ErrorCode::STREAM_MISMATCH => {
                head.client.disconnect();
                hold::release(self.cluster, volume, to)?;
                return Err(error);
            }
            stale => stale.map_err(failed)?,
        };
        let head = self.rewind(head, &target, stale).map_err(failed)?;
        self.write_and_snapshot(head).and_then(|()| self.finish()).map_err(failed)
    }

    /// Makes the imported snapshot an ordinary one, and releases the volume.
    fn finish(&self) -> Result<()> {
        let to = &self.stream.header.to;
        let request = v1::LabelSnapshotRequest {
            name: Some(SnapshotName::new(self.volume, &to.name)),
            purpose: SnapshotPurpose::Manual.into(),
            request_id: request_id(),
            as_holder: true,
            ..Default::default()
        };
        self.cluster.call(request, Rpc::label_snapshot)?;
        // The release would end the session uncleanly.
        let detached = self.cluster.control.wait_for(self.volume, v1::WaitFor::Detached, Cluster::TIMEOUT);
        self.cluster.runtime.block_on(detached)?;
        hold::release(self.cluster, self.volume, to)
    }

    fn mismatch(&self, cause: impl AsRef<str>) -> Failure {
        let message = format!("the incremental stream does not match volume {}", self.volume);
        Failure::new(ErrorCode::STREAM_MISMATCH, message).cause(cause)
    }

    /// Makes the checks of an incremental import that need no data.
    fn prepare(&self, base: &SnapshotRef) -> Result<Target> {
        let name = self.volume;
        let Begin { to, size, .. } = &self.stream.header;
        let request = v1::ListSnapshotsRequest { volume: name.into(), include_cold: false };
        let snapshots = match self.cluster.call(request, Rpc::list_snapshots) {
            Err(error) if error.code == ErrorCode::NOT_FOUND => {
                return Err(error.fix("this stream has only changes, so import the earlier streams first"));
            }
            listed => listed?.snapshots,
        };
        let volume = self.cluster.volume(name)?;
        let find = |id: &str| snapshots.iter().find(|snapshot| hex::encode(&snapshot.id) == id);
        if find(&to.id).is_some() {
            return Err(self.mismatch("this stream has already been imported"));
        }
        let found = find(&base.id).ok_or_else(|| {
            self.mismatch(format!("it lacks the stream's base, the snapshot {} (ID {})", base.name, base.id))
                .fix("import the streams in order, starting with the full one")
        })?;
        let on_branch = snapshots.iter().filter(|snapshot| snapshot.branch == volume.branch);
        let newest = on_branch.max_by_key(|snapshot| snapshot.generation).unwrap_or(found);
        let base = SnapshotName::of(found);
        let latest = SnapshotName::of(newest);
        if newest.id != found.id && !newest.marks().imported {
            return Err(self
                .mismatch(format!(
                    "its newest snapshot {latest} is not the stream's base, and may hold local changes"
                ))
                .fix(format!("to give those up, run {}, and import again", restore_command(&base))));
        }
        self.check_settings(&volume, &snapshots)?;
        self.wait_until_detached()?;
        let resize = || {
            (volume.size != *size).then(|| v1::ResizeVolumeRequest {
                name: name.into(),
                size: *size,
                shrink: *size < volume.size,
                request_id: request_id(),
                as_holder: true,
                ..Default::default()
            })
        };
        if let Some(request) = resize() {
            self.cluster.check(request, Rpc::resize_volume)?;
        }
        let is_direct = newest.id == found.id && found.branch == volume.branch;
        Ok(Target { base, latest, is_direct, resize: resize() })
    }

    /// Checks that the volume agrees with the user's options, and that the new snapshot can be created.
    fn check_settings(&self, volume: &v1::Volume, snapshots: &[v1::Snapshot]) -> Result<()> {
        let name = self.volume;
        let to = &self.stream.header.to;
        let quota = volume.snapshot_quota.filter(|_| !volume.quota_manual_only);
        let charged = snapshots.iter().filter(|snapshot| snapshot.purpose().uses_quota()).count();
        if self.encrypt && volume.key.is_empty() {
            Err(self
                .mismatch("it is not encrypted")
                .fix("import the full stream with --encrypt, or omit that option"))
        } else if self.copies != 0 && self.copies != volume.copies {
            Err(self
                .mismatch(format!("it has copies={}", volume.copies))
                .fix("omit --copies, or change them with blockctl volume set VOLUME copies=N"))
        } else if snapshots.iter().any(|snapshot| SnapshotName::of(snapshot).snapshot == to.name) {
            let cause = format!("it already has a different snapshot named {}", to.name);
            Err(self.mismatch(cause).fix(format!("blockctl snapshot rename {name}@{} NEW_NAME", to.name)))
        } else if let Some(quota) = quota.filter(|quota| charged >= *quota as usize) {
            let cause = format!("it has {}, and its quota is {quota}", count(charged, "snapshot"));
            Err(self.mismatch(cause).fix(format!("blockctl volume quota {name} --snapshots {}", quota + 1)))
        } else {
            Ok(())
        }
    }

    fn wait_until_detached(&self) -> Result<()> {
        let start = Instant::now();
        while let Some(session) = self.cluster.volume(self.volume)?.guest() {
            let closing = session.state() == v1::SessionState::Closing;
            if start.elapsed() > if closing { DETACH_TIMEOUT } else { CLOSING_REPORT_TIMEOUT } {
                return Err(self
                    .mismatch(format!("it is attached on {}", session.node_name))
                    .fix("detach it"));
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }

    /// Returns the ranges in which the head differs from the base, and which the stream does not overwrite. Data beyond
    /// the stream's size counts too. Fails unless the latest snapshot preserves all of them.
    fn stale_ranges(&self, head: &mut View, target: &Target) -> Result<Ranges> {
        let mut base = View::open(self.cluster, &target.base.to_string())?;
        base.size = base.size.min(self.stream.header.size);
        let tracked = if target.is_direct { head.size.min(base.size) } else { 0 };
        let mut suspect = match tracked {
            0 => Ranges::default(),
            _ => tracked_changes(self.cluster, &head.export, &target.base, tracked)?,
        };
        suspect.extend(&Ranges::single(tracked, head.size - tracked));
        // The block status may report unchanged data as changed, so compare the contents.
        let stale = head.differences(&mut base, &suspect.without(&self.stream.ranges), SECTOR)?;
        base.client.disconnect();
        let mut latest = View::open(self.cluster, &target.latest.to_string())?;
        let modified = head.differences(&mut latest, &stale, SECTOR)?;
        latest.client.disconnect();
        let Some((offset, _)) = modified.iter().next() else { return Ok(stale) };
        Err(self.mismatch(format!("it was modified after {}, first at byte {offset}", target.latest)).fix(
            format!(
                "import all streams into a new volume, or give up the changes: {}",
                restore_command(&target.base)
            ),
        ))
    }

    /// Gives the head the stream's size, and the contents of the base in the `stale` ranges.
    fn rewind(&self, mut head: View, target: &Target, mut stale: Ranges) -> Result<Client> {
        let failed = nbd_error(self.volume);
        if let Some(resize) = &target.resize {
            // The shrink itself discards nothing, so the data beyond the new end must go first.
            zero(&mut head.client, resize.size, head.size.saturating_sub(resize.size)).map_err(failed)?;
            drain(&mut head.client, 0).and_then(|()| head.client.flush()).map_err(failed)?;
            head.client.disconnect();
            self.wait_until_detached()?;
            self.cluster.resize(resize)?;
            head = View::open(self.cluster, &head.export)?;
            stale = self.stale_ranges(&mut head, target)?;
        }
        let mut base = View::open(self.cluster, &target.base.to_string())?;
        for (mut offset, len) in reads(&stale) {
            interrupt::check()?;
            let bytes = base.read(offset, len)?;
            let mut rest = &bytes[..];
            for (len, is_zero) in zero_runs(&bytes) {
                if is_zero {
                    zero(&mut head.client, offset, len as u64).map_err(failed)?;
                } else {
                    head.client.submit(Command::Write { offset, data: &rest[..len], fua: false });
                    drain(&mut head.client, QUEUE_DEPTH).map_err(failed)?;
                }
                offset += len as u64;
                rest = &rest[len..];
            }
        }
        base.client.disconnect();
        drain(&mut head.client, 0).map_err(failed)?;
        Ok(head.client)
    }

    /// Writes the stream to the volume and then creates the snapshot.
    fn write_and_snapshot(&self, mut client: Client) -> Result<()> {
        let request = self.snapshot_request(self.stream.header.from.is_some());
        let result = self.write(&mut client).and_then(|()| self.cluster.call(request, Rpc::create_snapshots));
        client.disconnect();
        result.map(drop)
    }

    /// Writes the stream's contents and flushes them.
    fn write(&self, client: &mut Client) -> Result<()> {
        let Begin { size, from, .. } = &self.stream.header;
        if client.size() < *size {
            return Err(self.mismatch("it is smaller than the stream"));
        }
        let failed = nbd_error(self.volume);
        let mut written = 0;
        let mut space = Reservation::new(self.cluster, self.volume, self.stream.data_bytes);
        self.stream.for_each_item(|item| {
            match item {
                Item::Data { offset, bytes } => {
                    space.take(bytes.len())?;
                    client.submit(Command::Write { offset, data: &bytes, fua: false });
                    written += bytes.len() as u64;
                    self.cluster.observer.progress(offset, *size, written);
                }
                // The new volume of a full import already reads as zeroes.
                Item::Zero { offset: start, length } if from.is_some() => {
                    zero(client, start, length).map_err(failed)?;
                }
                _ => {}
            }
            drain(client, QUEUE_DEPTH).map_err(failed)
        })?;
        drain(client, 0).and_then(|()| client.flush()).map_err(failed)?;
        space.release();
        Ok(())
    }
}

/// Submits the requests that zero `length` bytes at `start`.
fn zero(client: &mut Client, start: u64, length: u64) -> Result<(), Error> {
    for offset in (start..start + length).step_by(ZERO_BYTES_MAX as usize) {
        let len = (start + length - offset).min(ZERO_BYTES_MAX.into());
        client.submit(Command::WriteZeroes { offset, len, fua: false, no_hole: false, fast: false });
        drain(client, QUEUE_DEPTH)?;
    }
    Ok(())
}

/// Sends the submitted requests and waits until at most `limit` are in flight. Fails if any of them failed.
pub fn drain(client: &mut Client, limit: usize) -> Result<(), Error> {
    client.send()?;
    let deadline = Instant::now() + WRITE_TIMEOUT;
    while client.in_flight() > limit {
        let (_, result) = client.next_completion(deadline)?.ok_or(Error::Timeout)?;
        result.map_err(Error::Request)?;
    }
    // Completions that have been received no longer count as in flight, but their results still matter.
    while let Some((_, result)) = client.poll_completion()? {
        result.map_err(Error::Request)?;
    }
    Ok(())
}

/// Returns the command that returns a volume to its snapshot.
fn restore_command(base: &SnapshotName) -> String {
    format!("blockctl restore {} @{}", base.volume, base.snapshot)
}
