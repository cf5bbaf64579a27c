//! `snapshot diff`, `export` and `import`, and `volume export` and `import`. The crate `import-export` moves their data.

use crate::commands::key::export_reminder;
use crate::local::LocalNode;
use crate::prelude::*;
use crate::progress::Progress;
use crate::runtime::{handle_interrupts, runtime};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use dev_cluster::{DevCluster, Role};
use grpc::v1::SnapshotName;
use import_export::stream::Begin;
use import_export::{Cluster, Copied, Format, ImageExport, ImageImport, Observer, ValidatedStream};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, PoisonError};

/// Shows a transfer on standard error. The progress report starts with the first data, so that its rate is right.
#[derive(Default)]
struct Terminal(Mutex<Option<Progress>>);

impl Observer for Terminal {
    fn progress(&self, offset: u64, size: u64, bytes: u64) {
        let mut progress = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        progress.get_or_insert_with(Progress::new).report_transfer(offset, size, bytes);
    }

    fn warn(&self, message: &str) {
        eprintln!("warning: {message}");
    }
}

fn connect(context: &Context, socket: PathBuf) -> Result<Cluster> {
    let control = context.control()?.with_timeout(Cluster::TIMEOUT);
    let observer = Arc::new(Terminal::default());
    Ok(Cluster { runtime: runtime()?, control, socket, dry_run: context.dry_run, observer })
}

/// Uses `socket`, or any running node of a development cluster.
fn through_socket(context: &Context, socket: &Path) -> Result<Cluster> {
    connect(context, context.dev_cluster()?.map_or_else(|| Ok(socket.to_owned()), |dev| running_node(&dev))?)
}

/// Uses the node that `local` selects.
fn through_node(context: &Context, local: &LocalNode) -> Result<Cluster> {
    connect(context, runtime()?.block_on(local.status(context))?.nbd_socket.into())
}

/// Returns the first NBD socket of a development cluster that accepts a connection.
fn running_node(cluster: &DevCluster) -> Result<PathBuf> {
    let nodes = cluster.daemons()?.into_iter().filter(|daemon| daemon.role == Role::Blockd);
    let mut sockets = nodes.map(|node| cluster.nbd_socket(node.number));
    sockets.find(|socket| UnixStream::connect(socket).is_ok()).ok_or_else(|| {
        let message = "no host of the development cluster accepts NBD connections";
        Failure::new(ErrorCode::NBD_FAILED, message)
            .with_exit(exit::UNREACHABLE)
            .fix("blockctl dev start all")
    })
}

/// Returns the output of an export to `path`. If the data went to stdout, any other output there would corrupt it.
fn beside_data(path: &Path, output: Output) -> Output {
    if path != Path::new("-") {
        return output;
    }
    eprintln!("{}", output.text);
    Output::default()
}

/// Runs `snapshot diff`.
pub fn diff(context: &Context, socket: &Path, from: &SnapshotName, to: &SnapshotName) -> Result<Output> {
    let (changed, size_bytes) = import_export::diff(&through_socket(context, socket)?, from, to)?;
    let rows = table(
        &["OFFSET", "LENGTH"],
        changed.iter().map(|(offset, len)| [offset.to_string(), len.to_string()]),
    );
    let [changed_size, size] = [changed.bytes(), size_bytes].map(format_size);
    let ranges = changed.iter().map(|(offset, len)| json!({"offset": offset, "length": len}));
    let json = json!({
        "from": from.to_string(), "to": to.to_string(), "size_bytes": size_bytes, "changed_bytes": changed.bytes(),
        "ranges": Value::from_iter(ranges),
    });
    Ok(Output::new(
        "snapshot.diff/1",
        json,
        format!("{rows}\n{changed_size} of {size} changed from {from} to {to}"),
    ))
}

/// Runs `snapshot export`.
pub fn export(
    context: &Context,
    socket: &Path,
    name: &SnapshotName,
    base: Option<&SnapshotName>,
    path: &Path,
    resume: bool,
) -> Result<Output> {
    let totals = import_export::export(&through_socket(context, socket)?, name, base, path, resume)?;
    let file = path.display().to_string();
    let destination = if file == "-" { "standard output" } else { &file };
    let text = match &totals {
        _ if context.dry_run => return Ok(Output::dry_run(&format!("export {name} to {file}"))),
        Some(totals) => format!("Exported {name} to {destination} ({} of data)", format_size(totals.data)),
        None => format!("{file} already holds the complete export of {name}"),
    };
    let totals = totals.unwrap_or_default();
    let json = json!({
        "snapshot": name.to_string(), "file": file, "frames": totals.frames, "data_bytes": totals.data,
        "zero_bytes": totals.zeroes,
    });
    Ok(beside_data(path, Output::new("snapshot.export/1", json, text)))
}

/// Runs `snapshot import`.
pub fn import(
    context: &Context,
    socket: &Path,
    file: &Path,
    volume: &str,
    copies: u32,
    encrypt: bool,
) -> Result<Output> {
    handle_interrupts()?;
    let stream = ValidatedStream::open(file)?;
    let cluster = through_socket(context, socket)?;
    import_export::import(&cluster, &stream, volume, copies, encrypt)?;
    let Begin { from, to, size, .. } = &stream.header;
    let action = match from {
        None => format!(
            "create volume {volume} from a stream of {} ({})",
            stream.header.volume,
            format_size(*size)
        ),
        Some(base) => format!("apply the changes from {} to {} to volume {volume}", base.name, to.name),
    };
    if let Some(preview) = context.preview(&action) {
        return Ok(preview);
    }
    let name = format!("{volume}@{}", to.name);
    let json = json!({"volume": volume, "snapshot": name, "id": to.id, "bytes": stream.ranges.bytes()});
    let created = from.is_none().then(|| cluster.volume(volume).ok()).flatten();
    let reminder = export_reminder(&created.unwrap_or_default());
    Ok(Output::new("snapshot.import/1", json, format!("Imported snapshot {name}{reminder}")))
}

/// Write a volume or snapshot as a raw disk image.
///
/// The volume may be attached on any host. The image shows it at one point in time, as after a power failure, because
/// it is read from a temporary snapshot. A file is sparse, and appears under its name only when it is complete.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "volume export web web.raw",
    "volume export web@monday /dev/pve/vm-100-disk-0 --overwrite",
    "volume export web - | zstd > web.raw.zst",
))]
pub struct ExportImage {
    /// Volume or snapshot to export.
    #[arg(value_name = "VOLUME[@SNAPSHOT]")]
    name: String,
    /// File to create, block device, or - for standard output.
    file: PathBuf,
    /// Replace an existing file, or the contents of a block device.
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    local: LocalNode,
}

impl ExportImage {
    pub fn run(self, context: &Context) -> Result<Output> {
        handle_interrupts()?;
        let ExportImage { name, file, overwrite, local } = self;
        let export = ImageExport { name: name.clone(), file, overwrite };
        let Copied { size, data_bytes } = export.run(&through_node(context, &local)?)?;
        let to = export.destination_name();
        let json = json!({"name": name, "file": to, "size_bytes": size, "data_bytes": data_bytes});
        let size = exact_size(size);
        if let Some(preview) = context.preview(&format!("export {name} ({size}) to {to}")) {
            return Ok(preview);
        }
        let text = format!("Exported {name} to {to} ({size}, {} of data)", format_size(data_bytes));
        Ok(beside_data(&export.file, Output::new("volume.export/1", json, text)))
    }
}

/// Create a volume from a disk image, a block device or an NBD export.
///
/// Holes and zeroes take no space in the volume. The source must not change meanwhile. If the import fails or is
/// interrupted, the volume is deleted. Formats other than raw need QEMU's tools.
///
/// The import refuses a part of a disk, such as a differencing VHD. It also refuses archives, compressed files, and
/// files or pipes in which it finds no partition table or file system, unless you give --source-format raw.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "volume import debian-13-genericcloud-amd64.qcow2 template --size 20GiB",
    "volume import /dev/pve/vm-100-disk-0 web",
    "volume import nbd://old-host/disk web",
    "volume import - web --size 8GiB",
))]
pub struct ImportImage {
    /// Image file, block device, NBD URI, or - for a raw image on standard input.
    source: PathBuf,
    /// Name of the new volume.
    name: String,
    /// Size of the volume, at least that of the source. For a pipe, this is required and must be the exact length of
    /// the image [default: the source's size, rounded up to 512 bytes]
    #[arg(long, value_parser = values::size)]
    size: Option<u64>,
    /// Number of copies, from 1 to 5 [default: as in `volume create`]
    #[arg(long, value_name = "N")]
    copies: Option<u32>,
    #[command(flatten)]
    config: crate::commands::volume::ConfigOptions,
    /// Format of the source. With raw, any source is copied byte for byte [default: detected]
    #[arg(long, value_parser = image_format(), value_name = "FORMAT")]
    source_format: Option<Format>,
    /// Also read the files that the image refers to, such as its backing file. Use this only for images that you
    /// trust, because an image can name any file on this host.
    #[arg(long)]
    allow_backing_files: bool,
    #[command(flatten)]
    local: LocalNode,
}

fn image_format() -> impl TypedValueParser<Value = Format> {
    PossibleValuesParser::new(Format::ALL.map(Format::name))
        .try_map(|name| Format::ALL.into_iter().find(|format| format.name() == name).ok_or("unknown format"))
}

impl ImportImage {
    pub fn run(self, context: &Context) -> Result<Output> {
        handle_interrupts()?;
        let ImportImage { source, name, size, source_format, allow_backing_files, .. } = self;
        let volume = v1::CreateVolumeRequest {
            name: name.clone(),
            copies: self.copies.unwrap_or(0),
            config: self.config.to_api()?,
            ..Default::default()
        };
        let import = ImageImport { source, source_format, allow_backing_files, size, volume };
        let located = import.locate()?;
        let format = located.format().name();
        let cluster = through_node(context, &self.local)?;
        let Copied { size, data_bytes } = import.run(&cluster, located)?;
        let from = import.source_name();
        let json = json!({
            "name": name, "source": from, "format": format, "size_bytes": size, "data_bytes": data_bytes,
        });
        let size = exact_size(size);
        let data = format_size(data_bytes);
        if let Some(preview) = context.preview(&format!("create volume {name} ({size}) from {from}")) {
            return Ok(preview);
        }
        let text = format!("Imported {from} ({format}) as volume {name} ({size}, {data} of data)");
        let reminder = export_reminder(&cluster.volume(&name).unwrap_or_default());
        Ok(Output::new("volume.import/1", json, text + &reminder))
    }
}
