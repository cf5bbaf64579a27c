//! Moving data out of a cluster and into one: `snapshot diff`, `export` and `import` for streams, and `volume export`
//! and `import` for disk images (the `image` modules).
//!
//! These commands look up snapshots in metad and transfer their data through one node's NBD socket. They find
//! changed ranges with the NBD metadata context `blockd:changed:SNAPSHOT`. The stream format is implemented by
//! the `snapshot-stream` crate and described in `docs/internals/stream-format.md`.
//!
//! The NBD client blocks, so this module is synchronous and runs each control-plane request to completion.
//!
//! NBD opens a snapshot by name, and a name can be deleted and reused at any time. Each command therefore
//! checks the snapshots' IDs again after it has connected ([`Cluster::check_unchanged`]).

mod export;
mod image;
mod image_export;
mod image_formats;
mod image_import;
mod import;
mod input;
pub mod interrupt;
mod ranges;

pub use export::export;
pub use image::receive;
pub use image_export::ExportImage;
pub use image_import::ImportImage;
pub use import::import;

use crate::admin::{self, LocalNode};
use crate::commands::{runtime, volume};
use crate::context::Context;
use crate::error::{ErrorCode, Failure, Result, exit};
use crate::output::{Output, table};
use crate::values::SnapshotName;
use api::v1;
use api::v1::blockd_admin_client::BlockdAdminClient;
use client::control::{Control, Rpc, RpcResult, request_id};
use client::nbd_client::{Client, Error, Settings};
use client::uri::Uri;
use dev_cluster::{DevCluster, Role};
use proto::text::format_size;
use ranges::Ranges;
use serde_json::{Value, json};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::runtime::Runtime;

/// The timeout of control-plane requests, which may wait for a seal or for a new volume's replicas.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of bytes whose block status is queried at once.
const WINDOW_BYTES: u64 = 1 << 30;

/// Blocking access to metad and to the NBD socket of one node.
struct Cluster {
    runtime: Runtime,
    control: Control,
    socket: PathBuf,
}

impl Cluster {
    /// Uses `socket`, or any running node of a development cluster.
    fn new(context: &Context, socket: &Path) -> Result<Cluster> {
        let socket =
            context.dev_cluster()?.map_or_else(|| Ok(socket.to_owned()), |dev| running_node(&dev))?;
        Ok(Cluster { runtime: runtime()?, control: context.control()?.with_timeout(CONTROL_TIMEOUT), socket })
    }

    /// Uses the node that `local` selects.
    fn local(context: &Context, local: &LocalNode) -> Result<Cluster> {
        let runtime = runtime()?;
        let mut blockd = BlockdAdminClient::new(runtime.block_on(local.connect(context))?);
        let socket = runtime
            .block_on(blockd.status(v1::BlockdStatusRequest {}))
            .map_err(admin::failure)?
            .into_inner()
            .nbd_socket
            .into();
        Ok(Cluster { runtime, control: context.control()?.with_timeout(CONTROL_TIMEOUT), socket })
    }

    /// The blocking form of [`Control::call`].
    fn call<R: Clone, T>(&self, request: R, method: impl AsyncFn(&mut Rpc, R) -> RpcResult<T>) -> Result<T> {
        Ok(self.runtime.block_on(self.control.call(request, method))?)
    }

    /// Looks up a snapshot, which must be complete.
    fn snapshot(&self, name: &SnapshotName) -> Result<v1::Snapshot> {
        let snapshot =
            self.call(v1::ShowSnapshotRequest { name: Some(name.to_api()) }, Rpc::show_snapshot)?;
        if !snapshot.sealed {
            let message = format!("snapshot {name} is still being created");
            return Err(Failure::new(ErrorCode::NOT_EXPORTABLE, message)
                .with_exit(exit::STATE)
                .fix("run the command again in a few seconds"));
        }
        Ok(snapshot)
    }

    fn volume(&self, name: &str) -> Result<v1::Volume> {
        self.runtime.block_on(volume::fetch(&self.control, name))
    }

    /// Checks that the node offers an export, without opening it.
    fn query(&self, export: &str) -> Result<()> {
        Client::query(&Uri::unix(&self.socket, export), Settings::default())
            .map(drop)
            .map_err(nbd_error(export))
    }

    /// Opens an export. Its block status reports holes and zeroes.
    fn connect(&self, export: &str) -> Result<Client> {
        Client::connect(&Uri::unix(&self.socket, export), Settings::default()).map_err(nbd_error(export))
    }

    /// Like [`Cluster::connect`], for the commands that have no `--nbd` option.
    fn connect_locally(&self, export: &str) -> Result<Client> {
        Client::connect(&Uri::unix(&self.socket, export), Settings::default())
            .map_err(local_nbd_error(export))
    }

    /// Opens an export. Its block status reports the changes since the snapshot `base` of the same volume.
    fn connect_for_changes(&self, export: &str, base: &str) -> Result<Client> {
        let (uri, context) =
            (Uri::unix(&self.socket, export), format!("{}{base}", nbd::wire::changed::PREFIX));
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
    fn check_unchanged(&self, snapshots: &[&v1::Snapshot]) -> Result<()> {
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
    fn delete_incomplete(&self, volume: &str, error: Failure) -> Failure {
        let request = v1::DeleteVolumeRequest {
            name: volume.into(),
            force: "its import failed".into(),
            request_id: request_id(),
            with_snapshots: true,
            now: true,
            despite_clones: false,
        };
        match self.call(request, Rpc::delete_volume) {
            Ok(_) => error.cause(format!("the incomplete volume {volume} was deleted")),
            Err(cleanup) => error
                .cause(format!("the incomplete volume {volume} could not be deleted: {}", cleanup.message))
                .fix(format!("blockctl volume delete {volume} --with-snapshots")),
        }
    }

    /// Replaces an NBD error with a more precise one if one of `snapshots` has been deleted.
    fn diagnose(&self, snapshots: &[&v1::Snapshot], error: Failure) -> Failure {
        self.check_unchanged(snapshots).err().unwrap_or(error)
    }
}

/// Returns a function for `map_err` that converts an NBD error on `export`.
fn nbd_error(export: &str) -> impl Fn(Error) -> Failure + Copy {
    move |error| {
        Failure::new(ErrorCode::NBD_FAILED, format!("cannot access {export} over NBD: {error}"))
            .fix("check the --nbd socket, and blockctl cluster status")
    }
}

/// Like [`nbd_error`], for the commands that have no `--nbd` option.
fn local_nbd_error(export: &str) -> impl Fn(Error) -> Failure + Copy {
    move |error| nbd_error(export)(error).fix("check blockctl cluster status, and run the command again")
}

/// Returns the first NBD socket of a development cluster that accepts a connection.
fn running_node(cluster: &DevCluster) -> Result<PathBuf> {
    let nodes = cluster.daemons()?.into_iter().filter(|daemon| daemon.role == Role::Blockd);
    let mut sockets = nodes.map(|node| cluster.nbd_socket(node.number));
    sockets.find(|socket| UnixStream::connect(socket).is_ok()).ok_or_else(|| {
        let message = "no node of the development cluster accepts NBD connections";
        Failure::new(ErrorCode::NBD_FAILED, message)
            .with_exit(exit::UNREACHABLE)
            .fix("blockctl dev start all")
    })
}

/// Checks that `older` precedes `newer` on the same branch of the same volume.
fn check_comparable(older: &v1::Snapshot, newer: &v1::Snapshot) -> Result<()> {
    let (from, to) = (SnapshotName::of(older), SnapshotName::of(newer));
    let error = Failure::new(ErrorCode::NOT_EXPORTABLE, format!("cannot compare {from} with {to}"));
    if from.volume != to.volume {
        Err(error.cause("they belong to different volumes").fix("give two snapshots of the same volume"))
    } else if older.branch != newer.branch {
        Err(error.cause("the volume was rolled back between them"))
    } else if older.id == newer.id {
        Err(error.cause("they are the same snapshot"))
    } else if older.generation > newer.generation {
        Err(error.cause("the first is newer than the second").fix(format!("give {to} first, then {from}")))
    } else {
        Ok(())
    }
}

/// Returns the parts of `window` (offset and length) whose block status has `flag` set.
fn ranges_with_flag(client: &mut Client, export: &str, window: (u64, u64), flag: u32) -> Result<Ranges> {
    query_ranges(client, window, flag).map_err(nbd_error(export))
}

/// Like [`ranges_with_flag`], for any server.
fn query_ranges(client: &mut Client, window: (u64, u64), flag: u32) -> std::result::Result<Ranges, Error> {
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
fn changed_ranges(client: &mut Client, export: &str, size: u64) -> Result<Ranges> {
    let mut changed = Ranges::default();
    for window in windows(size) {
        changed.extend(&ranges_with_flag(client, export, window, nbd::wire::changed::CHANGED)?);
    }
    Ok(changed)
}

/// Splits `size` bytes into windows of at most [`WINDOW_BYTES`], each as an offset and a length.
fn windows(size: u64) -> impl Iterator<Item = (u64, u64)> {
    (0..size.div_ceil(WINDOW_BYTES))
        .map(move |i| (i * WINDOW_BYTES, WINDOW_BYTES.min(size - i * WINDOW_BYTES)))
}

/// Parses a snapshot ID of 32 hexadecimal digits.
fn parse_snapshot_id(text: &str) -> Option<Vec<u8>> {
    hex::decode(text).ok().filter(|id| id.len() == 16)
}

/// Runs `snapshot diff`.
pub fn diff(context: &Context, socket: &Path, from: &SnapshotName, to: &SnapshotName) -> Result<Output> {
    let cluster = Cluster::new(context, socket)?;
    let (older, newer) = (cluster.snapshot(from)?, cluster.snapshot(to)?);
    check_comparable(&older, &newer)?;
    let export = to.to_string();
    let mut client = cluster.connect_for_changes(&export, &from.snapshot)?;
    cluster.check_unchanged(&[&older, &newer])?;
    let size = client.size();
    let changed = changed_ranges(&mut client, &export, size);
    let changed = changed.map_err(|error| cluster.diagnose(&[&older, &newer], error))?;
    client.disconnect();
    let rows = table(
        &["OFFSET", "LENGTH"],
        changed.iter().map(|(offset, len)| [offset.to_string(), len.to_string()]),
    );
    let [changed_size, size] = [changed.bytes(), newer.size].map(format_size);
    let ranges = changed.iter().map(|(offset, len)| json!({"offset": offset, "length": len}));
    let json = json!({
        "from": from.to_string(), "to": export, "size_bytes": newer.size, "changed_bytes": changed.bytes(),
        "ranges": Value::from_iter(ranges),
    });
    Ok(Output::new(
        "snapshot.diff/1",
        json,
        format!("{rows}\n{changed_size} of {size} changed from {from} to {to}"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomparable_snapshots_are_refused_with_the_reason() {
        let snapshot = |(volume, branch, generation): (&str, u64, u8)| v1::Snapshot {
            name: Some(SnapshotName::new(volume, "s").to_api()),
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
        assert!(check(("v", 1, 1), ("v", 2, 2)).unwrap_err().contains("rolled back"));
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
