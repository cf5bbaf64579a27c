//! `snapshot import`: creates a volume from a full stream, or applies an incremental stream to one.
//!
//! The entire stream is validated before anything changes, and the snapshot is created last.
//!
//! If a full import fails, its volume is deleted. An incremental import writes to the volume's head and
//! cannot be undone, so it is repeatable instead: the head may differ from the base snapshot only in ranges
//! that the stream overwrites anyway.

use crate::cluster::{Cluster, changed_ranges, nbd_error, parse_snapshot_id};
use crate::input::ValidatedStream;
use crate::stream::{Begin, Item, SnapshotRef};
use crate::{Result, interrupt};
use api::v1::{self, SnapshotName};
use client::control::{Rpc, request_id};
use client::nbd_client::{Client, Error};
use nbd::client::Command;
use proto::error::{ErrorCode, Failure};
use proto::limits::BLOCK;
use proto::text::{count, exact_size, text_if};
use std::time::{Duration, Instant};

/// The number of writes in flight.
pub const QUEUE_DEPTH: usize = 16;
const WRITE_TIMEOUT: Duration = Duration::from_secs(120);
/// The longest range that one request zeroes, in bytes.
const ZERO_BYTES_MAX: u32 = 1 << 30;
/// The number of bytes that are read at once to compare the head with the base snapshot.
const COMPARE_BYTES: usize = 8 << 20;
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
            self.find_base(base)?;
            self.wait_until_detached()?;
            self.cluster.query(self.volume)?;
            self.cluster.check(self.snapshot_request(), Rpc::create_snapshots)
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
    fn snapshot_request(&self) -> v1::CreateSnapshotsRequest {
        let to = &self.stream.header.to;
        v1::CreateSnapshotsRequest {
            names: vec![SnapshotName::new(self.volume, &to.name)],
            ids: vec![parse_snapshot_id(&to.id).expect("the ID was validated with the stream")],
            request_id: request_id(),
            ..Default::default()
        }
    }

    fn full(&self) -> Result<()> {
        let (volume, request) = (self.volume, self.volume_request());
        interrupt::defer();
        // If this fails, nothing must be deleted: the name may belong to an existing volume.
        self.cluster.call(request, Rpc::create_volume)?;
        let ready = self.cluster.wait_until_ready(volume);
        let result = ready.and_then(|_| self.write_and_snapshot(self.cluster.connect(volume)?));
        let Err(error) = result else { return Ok(()) };
        let error = if error.code == ErrorCode::INTERRUPTED { error } else { import_failed(&error) };
        Err(self.cluster.delete_incomplete(volume, error))
    }

    fn incremental(&self, base: &SnapshotRef) -> Result<()> {
        let volume = self.volume;
        let base = self.find_base(base)?;
        self.wait_until_detached()?;
        // While this connection is open, no other node can attach the volume.
        let mut head = self.cluster.connect(volume)?;
        self.check_unmodified(&mut head, &base)?;
        interrupt::defer();
        self.write_and_snapshot(head).map_err(|error| {
            // Only an exceeded quota needs action first. Other failures are transient.
            let first = text_if(error.code == ErrorCode::SNAPSHOT_QUOTA, format!("{}; then ", error.fix));
            import_failed(&error)
                .cause(format!(
                    "volume {volume} may hold part of the stream, but {base} and older snapshots are intact"
                ))
                .fix(format!("{first}run the same command again, and do not write to the volume until then"))
        })
    }

    fn mismatch(&self, cause: impl AsRef<str>) -> Failure {
        let message = format!("the incremental stream does not match volume {}", self.volume);
        Failure::new(ErrorCode::STREAM_MISMATCH, message).cause(cause)
    }

    /// Checks that the stream's base is the volume's newest snapshot and that the new snapshot can be
    /// created. Returns the base's name in this cluster, which may differ from its name in the stream.
    fn find_base(&self, base: &SnapshotRef) -> Result<SnapshotName> {
        let (name, Begin { to, size, .. }) = (self.volume, &self.stream.header);
        let request = v1::ListSnapshotsRequest { volume: name.into() };
        let snapshots = self.cluster.call(request, Rpc::list_snapshots)?.snapshots;
        let volume = self.cluster.volume(name)?;
        let on_branch = snapshots.iter().filter(|snapshot| snapshot.branch == volume.branch);
        let newest = on_branch.max_by_key(|snapshot| snapshot.generation);
        let wrong_base = |found: &str| {
            self.mismatch(format!("its newest snapshot must be {} (ID {}), but {found}", base.name, base.id))
                .fix("import the streams in order, starting with the full one")
        };
        let base_name = match newest.map(|snapshot| (SnapshotName::of(snapshot), hex::encode(&snapshot.id))) {
            Some((_, id)) if id == to.id => {
                return Err(self.mismatch("this stream has already been imported"));
            }
            Some((newest, id)) if id == base.id => newest,
            Some((newest, id)) => return Err(wrong_base(&format!("it is {} (ID {id})", newest.snapshot))),
            None if snapshots.iter().any(|snapshot| hex::encode(&snapshot.id) == base.id) => {
                let cause = format!("it was rolled back after {} and has had no snapshot since", base.name);
                return Err(self
                    .mismatch(cause)
                    .fix("import the streams into a new volume, starting with the full one"));
            }
            None => return Err(wrong_base("it has none")),
        };
        let quota = volume.snapshot_quota.filter(|_| !volume.quota_manual_only);
        if self.encrypt && volume.key.is_empty() {
            Err(self
                .mismatch("it is not encrypted")
                .fix("import the full stream with --encrypt, or omit that option"))
        } else if volume.size != *size {
            let cause =
                format!("its size is {}, but the stream's is {}", exact_size(volume.size), exact_size(*size));
            Err(self.mismatch(cause).fix(format!("blockctl volume resize {name} --size {size}")))
        } else if snapshots.iter().any(|snapshot| SnapshotName::of(snapshot).snapshot == to.name) {
            let cause = format!("it already has a different snapshot named {}", to.name);
            Err(self.mismatch(cause).fix(format!("blockctl snapshot rename {name}@{} NEW_NAME", to.name)))
        } else if let Some(quota) = quota.filter(|quota| snapshots.len() >= *quota as usize) {
            let cause = format!("it has {}, and its quota is {quota}", count(snapshots.len(), "snapshot"));
            Err(self.mismatch(cause).fix(format!("blockctl volume quota {name} --snapshots {}", quota + 1)))
        } else {
            Ok(base_name)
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

    /// Checks that the head equals the snapshot `base` everywhere outside the ranges that the stream
    /// overwrites.
    fn check_unmodified(&self, head: &mut Client, base: &SnapshotName) -> Result<()> {
        let mut changes = self.cluster.connect_for_changes(self.volume, &base.snapshot)?;
        let suspect =
            changed_ranges(&mut changes, self.volume, self.stream.header.size)?.without(&self.stream.ranges);
        changes.disconnect();
        if suspect.bytes() == 0 {
            return Ok(());
        }
        // The block status may report unchanged data as changed, so compare the contents.
        let export = base.to_string();
        let mut snapshot = self.cluster.connect(&export)?;
        for (start, len) in suspect.iter() {
            for offset in (start..start + len).step_by(COMPARE_BYTES) {
                let len =
                    usize::try_from(start + len - offset).map_or(COMPARE_BYTES, |n| n.min(COMPARE_BYTES));
                let current = head.read(offset, len).map_err(nbd_error(self.volume))?;
                let original = snapshot.read(offset, len).map_err(nbd_error(&export))?;
                if let Some(block) =
                    current.chunks(BLOCK).zip(original.chunks(BLOCK)).position(|(a, b)| a != b)
                {
                    let offset = offset + (block * BLOCK) as u64;
                    return Err(self
                        .mismatch(format!("it was modified after {export}, first at byte {offset}"))
                        .fix("import the streams into a new volume, and write only to clones of it"));
                }
            }
        }
        snapshot.disconnect();
        Ok(())
    }

    /// Writes the stream to the volume and then creates the snapshot.
    fn write_and_snapshot(&self, mut client: Client) -> Result<()> {
        let request = self.snapshot_request();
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
        self.stream.for_each_item(|item| {
            match item {
                Item::Data { offset, bytes } => {
                    client.submit(Command::Write { offset, data: &bytes, fua: false });
                    written += bytes.len() as u64;
                    self.cluster.observer.progress(offset, *size, written);
                }
                // The new volume of a full import already reads as zeroes.
                Item::Zero { offset: start, length } if from.is_some() => {
                    for offset in (start..start + length).step_by(ZERO_BYTES_MAX as usize) {
                        let len = (start + length - offset).min(ZERO_BYTES_MAX.into());
                        client.submit(Command::WriteZeroes {
                            offset,
                            len,
                            fua: false,
                            no_hole: false,
                            fast: false,
                        });
                        drain(client, QUEUE_DEPTH).map_err(failed)?;
                    }
                }
                _ => {}
            }
            drain(client, QUEUE_DEPTH).map_err(failed)
        })?;
        drain(client, 0).and_then(|()| client.flush()).map_err(failed)
    }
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
