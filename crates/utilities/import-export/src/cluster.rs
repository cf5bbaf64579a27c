//! Access to metad and to the NBD socket of one node, and the comparison of snapshots.

use crate::Result;
use crate::ranges::Ranges;
use client::control::{Control, Rpc, RpcResult, dry_run_id, request_id};
use client::nbd_client::{Client, Error, Settings};
use client::uri::Uri;
use errors::{ErrorCode, Failure, exit};
use grpc::v1::{self, SnapshotName};
use nbd::client::Outcome;
use proto::ReaderPurpose;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;

/// The number of bytes whose block status is queried at once.
const WINDOW_BYTES: u64 = 1 << 30;

/// Receives the messages of a transfer for its user.
pub trait Observer: Send + Sync {
    /// Reports that the transfer has reached `offset` in a volume of `size` bytes, and has moved `bytes` of data.
    fn progress(&self, offset: u64, size: u64, bytes: u64);
    /// Reports a problem that does not stop the transfer.
    fn warn(&self, message: &str);
}

/// Blocking access to metad and to the NBD socket of one node.
pub struct Cluster {
    /// Runs the requests to metad.
    pub runtime: Runtime,
    /// The client of metad. Its timeout should be [`Cluster::TIMEOUT`].
    pub control: Control,
    /// The node's NBD socket.
    pub socket: PathBuf,
    /// Whether a transfer only makes its checks.
    pub dry_run: bool,
    /// Receives progress and warnings.
    pub observer: Arc<dyn Observer>,
}

impl Cluster {
    /// The timeout of control-plane requests, which may wait for a seal or for a new volume's replicas.
    pub const TIMEOUT: Duration = Duration::from_secs(120);

    /// Checks that metad would accept a change.
    pub(crate) fn check<R: Clone, T>(
        &self,
        request: R,
        method: impl AsyncFn(&mut Rpc, tonic::Request<R>) -> RpcResult<T>,
    ) -> Result<()> {
        Ok(self.runtime.block_on(self.control.send(Some(dry_run_id()), request, method)).map(drop)?)
    }

    pub(crate) fn wait_until_ready(&self, volume: &str) -> Result<()> {
        self.runtime.block_on(self.control.wait_for(volume, v1::WaitFor::Ready, Cluster::TIMEOUT))
    }

    /// Resizes a volume, and waits until it has the new size.
    pub(crate) fn resize(&self, request: &v1::ResizeVolumeRequest) -> Result<()> {
        let mut job = self.call(request.clone(), Rpc::resize_volume)?.job;
        while let Some(shrink) = job.filter(|job| job.state() != v1::JobState::Done) {
            if shrink.has_ended() {
                let message = format!("job j{} did not shrink volume {}", shrink.id, request.name);
                return Err(Failure::new(ErrorCode::IMPORT_FAILED, message).cause(shrink.problem));
            }
            crate::interrupt::check()?;
            std::thread::sleep(Duration::from_millis(100));
            job = Some(self.call(v1::ShowJobRequest { id: shrink.id }, Rpc::show_job)?);
        }
        self.wait_until_ready(&request.name)
    }

    /// Warns if `volume` is encrypted, because the copy that goes to `destination` is not.
    pub(crate) fn warn_of_plaintext(&self, volume: &v1::Volume, destination: &str) {
        if !volume.key.is_empty() {
            let name = &volume.name;
            self.observer
                .warn(&format!("volume {name} is encrypted, but its export to {destination} is not"));
        }
    }

    /// The blocking form of [`Control::call`].
    pub(crate) fn call<R: Clone, T>(
        &self,
        request: R,
        method: impl AsyncFn(&mut Rpc, R) -> RpcResult<T>,
    ) -> Result<T> {
        Ok(self.runtime.block_on(self.control.call(request, method))?)
    }

    /// Looks up a snapshot, which must be complete.
    pub(crate) fn snapshot(&self, name: &SnapshotName) -> Result<v1::Snapshot> {
        let snapshot = self.call(v1::ShowSnapshotRequest { name: Some(name.clone()) }, Rpc::show_snapshot)?;
        if !snapshot.sealed {
            let message = format!("snapshot {name} is still being created");
            return Err(Failure::new(ErrorCode::NOT_EXPORTABLE, message)
                .with_exit(exit::STATE)
                .fix("run the command again in a few seconds"));
        }
        Ok(snapshot)
    }

    /// The blocking form of [`Control::volume`].
    pub fn volume(&self, name: &str) -> Result<v1::Volume> {
        Ok(self.runtime.block_on(self.control.volume(name))?)
    }

    /// Checks that the node offers an export, without opening it.
    pub(crate) fn query(&self, export: &str) -> Result<()> {
        Client::query(&Uri::unix(&self.socket, export), Settings::default())
            .map(drop)
            .map_err(nbd_error(export))
    }

    /// Returns the address of an export for a transfer, which must not use up the guest's limits on IOPS and throughput.
    fn uri(&self, export: &str) -> Uri {
        Uri::unix(&self.socket, ReaderPurpose::Backup.declare(export))
    }

    /// Opens an export. Its block status reports holes and zeroes.
    pub(crate) fn connect(&self, export: &str) -> Result<Client> {
        Client::connect(&self.uri(export), Settings::default()).map_err(nbd_error(export))
    }

    /// Like [`Cluster::connect`], for the commands that have no `--nbd` option.
    pub(crate) fn connect_locally(&self, export: &str) -> Result<Client> {
        Client::connect(&self.uri(export), Settings::default()).map_err(local_nbd_error(export))
    }

    /// Opens an export. Its block status reports the changes since the snapshot `base` of the same volume.
    pub(crate) fn connect_for_changes(&self, export: &str, base: &str) -> Result<Client> {
        let uri = Uri::unix(&self.socket, export);
        let context = format!("{}{base}", nbd::wire::changed::PREFIX);
        let client = Client::with_context(&uri, Settings::default(), &context).map_err(nbd_error(export))?;
        if client.negotiated().context.is_none() {
            return Err(Failure::new(
                ErrorCode::NOT_EXPORTABLE,
                format!("cannot compare {export} with snapshot {base}"),
            )
            .cause("that snapshot is not older, is separated by a rollback, or was deleted")
            .fix("blockctl snapshot list VOLUME"));
        }
        Ok(client)
    }

    /// Checks that the names of `snapshots` still refer to the same snapshots.
    pub(crate) fn check_unchanged(&self, snapshots: &[&v1::Snapshot]) -> Result<()> {
        for snapshot in snapshots {
            let name = SnapshotName::of(snapshot);
            if self.snapshot(&name)?.id != snapshot.id {
                let message = format!("snapshot {name} was deleted and recreated during the command");
                return Err(Failure::new(ErrorCode::NOT_EXPORTABLE, message).fix("run the command again"));
            }
        }
        Ok(())
    }

    /// Deletes the volume that a failed import has created, and adds the outcome to the import's `error`.
    pub(crate) fn delete_incomplete(&self, volume: &str, id: u64, error: Failure) -> Failure {
        let request = v1::DeleteVolumeRequest {
            name: volume.into(),
            expected_id: Some(id),
            force: "its import failed".into(),
            request_id: request_id(),
            with_snapshots: true,
            now: true,
            despite_clones: false,
            ..Default::default()
        };
        match self.call(request, Rpc::delete_volume) {
            Ok(_) => error.cause(format!("the incomplete volume {volume} was deleted")),
            Err(cleanup) => error
                .cause(format!("the incomplete volume {volume} could not be deleted: {}", cleanup.message))
                .fix(format!("blockctl volume delete {volume} --with-snapshots")),
        }
    }

    /// Replaces an NBD error with a more precise one if one of `snapshots` has been deleted.
    pub(crate) fn diagnose(&self, snapshots: &[&v1::Snapshot], error: Failure) -> Failure {
        self.check_unchanged(snapshots).err().unwrap_or(error)
    }
}

/// Returns a function for `map_err` that converts an NBD error on `export`.
pub fn nbd_error(export: &str) -> impl Fn(Error) -> Failure + Copy {
    move |error| {
        Failure::new(ErrorCode::NBD_FAILED, format!("cannot access {export} over NBD: {error}"))
            .fix("check the --nbd socket, and blockctl status")
    }
}

/// Like [`nbd_error`], for the commands that have no `--nbd` option.
pub fn local_nbd_error(export: &str) -> impl Fn(Error) -> Failure + Copy {
    move |error| nbd_error(export)(error).fix("check blockctl status, and run the command again")
}

/// Checks that `older` precedes `newer` in the history of one volume. A rollback starts a higher branch.
pub fn check_comparable(older: &v1::Snapshot, newer: &v1::Snapshot) -> Result<()> {
    let from = SnapshotName::of(older);
    let to = SnapshotName::of(newer);
    let error = Failure::new(ErrorCode::NOT_EXPORTABLE, format!("cannot compare {from} with {to}"));
    if from.volume != to.volume {
        Err(error.cause("they belong to different volumes").fix("give two snapshots of the same volume"))
    } else if older.id == newer.id {
        Err(error.cause("they are the same snapshot"))
    } else if (older.branch, older.generation) > (newer.branch, newer.generation) {
        Err(error.cause("the first is newer than the second").fix(format!("give {to} first, then {from}")))
    } else {
        Ok(())
    }
}

/// Returns the parts of `window` (offset and length) whose block status has `flag` set.
pub fn ranges_with_flag(client: &mut Client, export: &str, window: (u64, u64), flag: u32) -> Result<Ranges> {
    query_ranges(client, window, flag).map_err(nbd_error(export))
}

/// Like [`ranges_with_flag`], for any server.
pub fn query_ranges(client: &mut Client, window: (u64, u64), flag: u32) -> Result<Ranges, Error> {
    let (mut offset, len) = window;
    let mut ranges = Ranges::default();
    for extent in client.block_status(offset, len)? {
        if extent.flags & u64::from(flag) != 0 {
            ranges.push(offset, extent.len);
        }
        offset += extent.len;
    }
    Ok(ranges)
}

/// Returns the changed ranges in the first `size` bytes. `client` comes from
/// [`Cluster::connect_for_changes`].
pub fn changed_ranges(client: &mut Client, export: &str, size: u64) -> Result<Ranges> {
    let mut changed = Ranges::default();
    for window in windows(size) {
        changed.extend(&ranges_with_flag(client, export, window, nbd::wire::changed::CHANGED)?);
    }
    Ok(changed)
}

/// Splits `size` bytes into windows of at most [`WINDOW_BYTES`], each as an offset and a length.
pub fn windows(size: u64) -> impl Iterator<Item = (u64, u64)> {
    (0..size.div_ceil(WINDOW_BYTES))
        .map(move |i| (i * WINDOW_BYTES, WINDOW_BYTES.min(size - i * WINDOW_BYTES)))
}

/// Parses a snapshot ID of 32 hexadecimal digits.
pub fn parse_snapshot_id(text: &str) -> Option<Vec<u8>> {
    hex::decode(text).ok().filter(|id| id.len() == 16)
}

/// Returns the cookie and the data of the next read that completes. No other requests may be in flight.
pub fn next_read(client: &mut Client, deadline: Instant) -> Result<(u64, Vec<u8>), Error> {
    let (cookie, result) = client.next_completion(deadline)?.ok_or(Error::Timeout)?;
    let Outcome::Read(bytes) = result.map_err(Error::Request)? else { unreachable!("a read returns data") };
    Ok((cookie, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomparable_snapshots_are_refused_with_the_reason() {
        let snapshot = |(volume, branch, generation): (&str, u64, u8)| v1::Snapshot {
            name: Some(SnapshotName::new(volume, "s")),
            branch,
            generation: generation.into(),
            id: vec![generation; 16],
            ..Default::default()
        };
        let check =
            |older, newer| check_comparable(&snapshot(older), &snapshot(newer)).map_err(|error| error.cause);
        assert_eq!(check(("v", 1, 1), ("v", 1, 2)), Ok(()));
        assert!(check(("v", 1, 2), ("v", 1, 1)).unwrap_err().contains("newer"));
        assert!(check(("v", 1, 1), ("v", 1, 1)).unwrap_err().contains("same"));
        assert!(check(("v", 1, 1), ("w", 1, 2)).unwrap_err().contains("different volumes"));
        assert_eq!(check(("v", 1, 5), ("v", 2, 2)), Ok(()));
    }

    #[test]
    fn snapshot_ids_have_32_hexadecimal_digits() {
        assert_eq!(parse_snapshot_id(&hex::encode([7; 16])), Some(vec![7; 16]));
        assert_eq!(parse_snapshot_id("07"), None);
        assert_eq!(parse_snapshot_id(&"é".repeat(16)), None);
    }

    #[test]
    fn windows_cover_a_volume_exactly_once() {
        assert_eq!(
            windows(WINDOW_BYTES + 4096).collect::<Vec<_>>(),
            [(0, WINDOW_BYTES), (WINDOW_BYTES, 4096)]
        );
    }
}
