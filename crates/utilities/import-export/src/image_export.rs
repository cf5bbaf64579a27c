//! `volume export`: writes a volume or snapshot as a raw image.
//!
//! A volume is always exported through a temporary snapshot. Reading it directly would not be consistent even while it
//! is detached, because a guest on this node could open it at any time.

use crate::cluster::{Cluster, Observer};
use crate::image::{Copied, Reader, Source};
use crate::stream_export::check_creatable;
use crate::{Result, interrupt};
use client::control::{Rpc, request_id};
use errors::{ErrorCode, Failure};
use grpc::v1::{self, SnapshotName};
use os::wall_ms;
use proto::text::exact_size;
use rustix::fs::{FallocateFlags, OFlags, fallocate};
use std::fs::File;
use std::io::{self, ErrorKind, IsTerminal, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tempfile::NamedTempFile;

/// The number of zeroes that are written at once.
const ZERO_WRITE_BYTES: usize = 1 << 20;
/// The longest range that a device zeroes between two checks for a signal, in bytes.
const ZERO_RANGE_BYTES: u64 = 1 << 30;

/// The export of a raw image.
pub struct ImageExport {
    /// A volume, or `VOLUME@SNAPSHOT`.
    pub name: String,
    /// A file, a block device, or `-` for standard output.
    pub file: PathBuf,
    /// Whether to replace an existing file, or the contents of a block device.
    pub overwrite: bool,
}

/// A destination that has been checked but not changed.
enum Destination {
    /// The path of a regular file, without symbolic links if the file exists.
    File(PathBuf),
    Device(File),
    Stdout,
}

impl ImageExport {
    /// Writes the image.
    ///
    /// # Errors
    ///
    /// Fails if the destination is unsuitable, or if the data cannot be read or written.
    pub fn run(&self, cluster: &Cluster) -> Result<Copied> {
        let name = &self.name;
        let to = self.destination_name();
        let given = name.split_once('@').map(|(volume, snapshot)| SnapshotName::new(volume, snapshot));
        let given = given.map(|name| cluster.snapshot(&name)).transpose()?;
        let volume = cluster.volume(name.split_once('@').map_or(name, |(volume, _)| volume))?;
        let size = given.as_ref().map_or(volume.size, |snapshot| snapshot.size);
        let destination = self.destination(size)?;
        let temporary =
            SnapshotName::new(name, &format!("export-{}-{}", wall_ms() / 1000, std::process::id()));
        // It is a manual snapshot within the quota, because only its user would delete it if this process is killed.
        let request = v1::CreateSnapshotsRequest {
            names: vec![temporary.clone()],
            request_id: request_id(),
            ..Default::default()
        };
        let no_snapshot = |error: Failure| error.cause("a volume is exported through a temporary snapshot");
        if cluster.dry_run {
            if given.is_none() {
                cluster.check(request, Rpc::create_snapshots).map_err(no_snapshot)?;
            }
            return Ok(Copied { size, data_bytes: 0 });
        }
        cluster.warn_of_plaintext(&volume, &to);
        interrupt::defer();
        if let Some(snapshot) = given {
            return self.write(cluster, &snapshot, destination);
        }
        cluster.call(request, Rpc::create_snapshots).map_err(no_snapshot)?;
        let written = cluster.snapshot(&temporary).and_then(|s| self.write(cluster, &s, destination));
        delete_temporary(cluster, &temporary);
        written
    }

    /// Returns the name of the destination in messages.
    pub fn destination_name(&self) -> String {
        if self.file == Path::new("-") { "standard output".into() } else { self.file.display().to_string() }
    }

    fn refusal(&self, cause: impl AsRef<str>) -> Failure {
        let message = format!("cannot export {} to {}", self.name, self.destination_name());
        Failure::new(ErrorCode::UNUSABLE_DESTINATION, message).cause(cause)
    }

    fn destination(&self, size: u64) -> Result<Destination> {
        let io_error = |error| Failure::io(self.file.display(), &error);
        if self.file == Path::new("-") {
            let terminal = self.refusal("it is a terminal").fix("redirect it, or give a file");
            return if io::stdout().is_terminal() { Err(terminal) } else { Ok(Destination::Stdout) };
        }
        if crate::image_formats::has_container_extension(&self.file) {
            let refusal = self.refusal("the image is raw, but this name suggests another format");
            return Err(refusal.fix("choose a name that ends in .raw, and convert that file with qemu-img"));
        }
        let kind = match self.file.metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                check_creatable(&self.file).map_err(io_error)?;
                let path = std::path::absolute(&self.file).map_err(io_error)?;
                // A mistyped device name would fill this host's memory.
                if path.starts_with("/dev") && !path.starts_with("/dev/shm") {
                    return Err(self.refusal("there is no such device").fix("check the path"));
                }
                return Ok(Destination::File(path));
            }
            metadata => metadata.map_err(io_error)?.file_type(),
        };
        if !kind.is_file() && !kind.is_block_device() {
            let refusal = self.refusal("it is neither a regular file nor a block device");
            return Err(refusal.fix("give a file, or export to - and redirect the output"));
        }
        if !self.overwrite {
            return Err(self.refusal("it exists").fix("add --overwrite to replace its contents"));
        }
        if kind.is_file() {
            return self.file.canonicalize().map(Destination::File).map_err(io_error);
        }
        if let Some(role) = os::devices::usage::reserved_by_lvm(&self.file).map_err(io_error)? {
            return Err(self.refusal(format!("it is {role}")).fix("create a logical volume for the image"));
        }
        // The kernel refuses an exclusive open of a device that is mounted or part of another device.
        let exclusive = OFlags::EXCL.bits().cast_signed();
        let mut device = match File::options().write(true).custom_flags(exclusive).open(&self.file) {
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                return Err(self.refusal("the device is in use").fix("unmount or deactivate what is on it"));
            }
            device => device.map_err(io_error)?,
        };
        let capacity = device.seek(SeekFrom::End(0)).map_err(io_error)?;
        if capacity < size {
            let cause =
                format!("the device has {}, and the image {}", exact_size(capacity), exact_size(size));
            return Err(self.refusal(cause).fix("enlarge the device"));
        }
        device.rewind().map_err(io_error)?;
        Ok(Destination::Device(device))
    }

    fn write(&self, cluster: &Cluster, snapshot: &v1::Snapshot, destination: Destination) -> Result<Copied> {
        let name = SnapshotName::of(snapshot).to_string();
        let to = self.destination_name();
        let client = cluster.connect_locally(&name)?;
        let source = Source { name, size: client.size(), reader: Reader::Nbd(client.into()) };
        cluster.check_unchanged(&[snapshot])?;
        let observer = cluster.observer.clone();
        let size = source.size;
        let data_bytes = match destination {
            Destination::File(path) => write_file(source, &*observer, &path, self.overwrite),
            Destination::Device(device) => write_sequentially(source, &*observer, &device, &to, true)
                .and_then(|bytes| device.sync_all().map(|()| bytes).map_err(|e| Failure::io(&to, &e)))
                .map_err(|error| error.cause(format!("{to} may hold a part of the image"))),
            Destination::Stdout => write_stdout(source, observer, to),
        };
        Ok(Copied { size, data_bytes: data_bytes? })
    }
}

/// A failure is only a warning, because it does not affect the image.
fn delete_temporary(cluster: &Cluster, name: &SnapshotName) {
    let request = v1::DeleteSnapshotRequest {
        name: Some(name.clone()),
        request_id: request_id(),
        ..Default::default()
    };
    if let Err(Failure { message, .. }) = cluster.call(request, Rpc::delete_snapshot) {
        cluster.observer.warn(&format!(
            "the temporary snapshot remains ({message}); run: blockctl snapshot delete {name}"
        ));
    }
}

fn write_file(source: Source, observer: &dyn Observer, path: &Path, overwrite: bool) -> Result<u64> {
    let io_error = |error| Failure::io(path.display(), &error);
    let dir = path.parent().expect("an absolute path of a file has a parent");
    let partial = NamedTempFile::with_prefix_in("blockctl-partial-", dir).map_err(io_error)?;
    partial.as_file().set_len(source.size).map_err(io_error)?;
    let bytes = source
        .copy(observer, |offset, data| partial.as_file().write_all_at(data, offset).map_err(io_error))?;
    partial.as_file().sync_all().map_err(io_error)?;
    interrupt::check()?;
    let renamed = if overwrite { partial.persist(path) } else { partial.persist_noclobber(path) };
    renamed.map_err(|failure| io_error(failure.error))?;
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(io_error)?;
    Ok(bytes)
}

/// Writes in another thread, so that a signal ends the export even if nothing reads the pipe.
fn write_stdout(source: Source, observer: Arc<dyn Observer>, name: String) -> Result<u64> {
    let (sender, receiver) = std::sync::mpsc::channel();
    // `Stdout` would search the image for newlines.
    let stdout = File::from(io::stdout().as_fd().try_clone_to_owned().map_err(|e| Failure::io(&name, &e))?);
    std::thread::spawn(move || sender.send(write_sequentially(source, &*observer, &stdout, &name, false)));
    interrupt::receive(&receiver)?.expect("the writer does not panic")
}

/// Writes every byte of the image, including its zeroes.
fn write_sequentially(
    source: Source,
    observer: &dyn Observer,
    mut file: &File,
    name: &str,
    is_device: bool,
) -> Result<u64> {
    let io_error = |error: io::Error| match error.kind() {
        ErrorKind::BrokenPipe => Failure::io(name, &error).fix("check the program that reads the image"),
        _ => Failure::io(name, &error),
    };
    let zeroes = vec![0; ZERO_WRITE_BYTES];
    let zero = move |mut position: u64, end: u64| {
        let mut file = file;
        while position < end {
            interrupt::check()?;
            // Unlike a discard, this fails unless the device guarantees that the range reads as zeroes.
            let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            let len = end - position;
            if is_device && fallocate(file, punch, position, len.min(ZERO_RANGE_BYTES)).is_ok() {
                position =
                    file.seek(SeekFrom::Start(position + len.min(ZERO_RANGE_BYTES))).map_err(io_error)?;
            } else {
                let len = usize::try_from(len).map_or(ZERO_WRITE_BYTES, |len| len.min(ZERO_WRITE_BYTES));
                file.write_all(&zeroes[..len]).map_err(io_error)?;
                position += len as u64;
            }
        }
        Ok(())
    };
    let size = source.size;
    let mut position = 0;
    let bytes = source.copy(observer, |offset, data| {
        zero(position, offset)?;
        position = offset + data.len() as u64;
        file.write_all(data).map_err(io_error)
    })?;
    zero(position, size).map(|()| bytes)
}
