//! One appliance with the disks of its point.

use crate::disk::{Disk, OVERLAY_BYTES_MAX, Source};
use crate::names::escape_message;
use crate::protocol::{DiskLayout, FRAME_MAX, FailureKind, Reply, Request};
use crate::sandbox::{POINT_DIR, Sandbox, cannot_start, prepare_image};
use crate::work::Response;
use crate::{Options, Result};
use client::uri::Uri;
use errors::{ErrorCode, Failure};
use grpc::v1::{PointDisk, PointDisks};
use proto::ReaderPurpose;
use std::fs::Permissions;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The memory of the VM.
const MEMORY_MIB: u32 = 768;
/// How long the appliance may take for its next frame. A damaged file system can make its kernel loop for ever.
const FRAME_TIMEOUT: Duration = Duration::from_secs(600);
/// How often a wait for the appliance checks whether the client is still there.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The most notes that are accepted with one reply.
const NOTES_MAX: usize = 16;

/// The directories and sockets of this host that an appliance needs.
#[derive(Clone)]
pub struct Host {
    pub options: Options,
    /// The NBD socket of blockd.
    pub nbd_socket: PathBuf,
}

impl Host {
    fn source(&self, disk: &PointDisk) -> Source {
        let uri = if disk.is_backup {
            Uri::unix(&self.options.backup_socket, disk.export.clone())
        } else {
            // With this purpose, the reads do not count against the guest's limits.
            Uri::unix(&self.nbd_socket, ReaderPurpose::Backup.declare(&disk.export))
        };
        Source { uri, size: disk.size_bytes, label: disk.label.clone() }
    }
}

/// How a request to an appliance has ended, if the appliance and its disks have worked.
pub enum Outcome {
    /// It has succeeded, with escaped notes on what could not be opened.
    Done(Vec<String>),
    /// It has failed, with an escaped message.
    Refused(FailureKind, String),
}

/// How the last request to an appliance has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Health {
    Sound,
    /// libguestfs has reported an error. The VM may have crashed.
    Doubtful,
    /// The rest of the reply may still arrive, or a disk has failed.
    Broken,
}

/// A running appliance. Dropping it kills its processes, and closes the point.
pub struct Appliance {
    // The fields are dropped in this order, so the appliance has gone when its disks close.
    sandbox: Sandbox,
    stream: UnixStream,
    disks: Vec<Disk>,
    _dir: TempDir,
    point: PointDisks,
    layout: Vec<DiskLayout>,
    health: Health,
}

impl Appliance {
    /// Boots an appliance for `point`. It has not looked at the disks yet.
    pub fn launch(host: &Host, point: &PointDisks, response: &Response) -> Result<Appliance> {
        response.status("Opening the disks")?;
        let image = prepare_image(&host.options.cache_dir)?;
        let start = || -> io::Result<Appliance> {
            let mut builder = tempfile::Builder::new();
            let dir = builder
                .prefix("")
                .permissions(Permissions::from_mode(0o755))
                .tempdir_in(host.options.points_dir())?;
            let mut disks = Vec::new();
            for (index, disk) in point.disks.iter().enumerate() {
                let socket = dir.path().join(index.to_string());
                disks.push(Disk::serve(host.source(disk), &socket, OVERLAY_BYTES_MAX / point.disks.len())?);
            }

            let (stream, other_end) = UnixStream::pair()?;
            stream.set_read_timeout(Some(CHECK_INTERVAL))?;
            stream.set_write_timeout(Some(CHECK_INTERVAL))?;
            let sandbox = Sandbox::start(&image, dir.path(), other_end)?;
            let layout = layout_of(point, &disks);
            Ok(Appliance {
                sandbox,
                stream,
                disks,
                _dir: dir,
                point: point.clone(),
                layout,
                health: Health::Sound,
            })
        };
        let mut appliance = start().map_err(|error| cannot_start(error.to_string()))?;
        appliance.check_disks()?;

        let request = Request::Launch {
            memory_mib: MEMORY_MIB,
            disks: appliance.layout.clone(),
            folder: point.folder.clone(),
        };
        let cause = match appliance.ask(&request, response) {
            Ok(Outcome::Done(_)) => return Ok(appliance),
            Ok(Outcome::Refused(_, message)) => message,
            Err(failure) if response.is_abandoned() || appliance.check_disks().is_err() => {
                return Err(failure);
            }
            Err(failure) => failure.cause,
        };
        let messages = appliance.sandbox.stop();
        tracing::warn!(cause, messages, "cannot start an appliance");
        Err(cannot_start(if messages.is_empty() { cause } else { messages }))
    }

    /// Returns whether the appliance has the same disks as `point`. Several points can have them.
    pub fn has_disks_of(&self, point: &PointDisks) -> bool {
        self.point.disks == point.disks && self.point.folder == point.folder
    }

    /// Returns whether the appliance can be kept for another request.
    pub fn is_sound(&self) -> bool {
        self.health == Health::Sound
    }

    /// Gives the disks the contents of another point, which is much faster than a boot. Returns false if that is not
    /// possible. The appliance is then of no further use.
    pub fn switch(&mut self, host: &Host, point: &PointDisks, response: &Response) -> bool {
        let sizes = |point: &PointDisks| Vec::from_iter(point.disks.iter().map(|disk| disk.size_bytes));
        let fits = sizes(point) == sizes(&self.point) && point.folder == self.point.folder;
        if !fits
            || self.health == Health::Broken
            || !matches!(self.ask(&Request::Release, response), Ok(Outcome::Done(_)))
        {
            return false;
        }

        for (served, disk) in self.disks.iter().zip(&point.disks) {
            served.replace(host.source(disk));
        }
        self.point = point.clone();
        layout_of(point, &self.disks) == self.layout
            && matches!(self.ask(&Request::Rescan, response), Ok(Outcome::Done(_)))
    }

    /// Makes a request whose reply has only its last frame.
    pub fn ask(&mut self, request: &Request, response: &Response) -> Result<Outcome> {
        self.call(request, response, |_| Err(misbehaved("it has sent an unexpected reply")))
    }

    /// Makes a request, and passes each frame but the last to `receive`.
    ///
    /// # Errors
    ///
    /// Fails if the client has gone, if a disk could not be read, or if the appliance has died or broken the protocol.
    pub fn call(
        &mut self,
        request: &Request,
        response: &Response,
        mut receive: impl FnMut(Reply) -> Result<()>,
    ) -> Result<Outcome> {
        self.health = Health::Broken;
        let line = serde_json::to_string(request).expect("a request has only text and numbers") + "\n";
        self.stream.write_all(line.as_bytes()).map_err(|_| stopped())?;

        loop {
            let frame = self.read_frame(response);
            self.check_disks()?;
            match frame? {
                Reply::Done { notes } => {
                    self.health = Health::Sound;
                    return Ok(Outcome::Done(
                        notes.iter().take(NOTES_MAX).map(|note| escape_message(note)).collect(),
                    ));
                }
                Reply::Failed { kind, message } => {
                    self.health = if kind == FailureKind::Error { Health::Doubtful } else { Health::Sound };
                    return Ok(Outcome::Refused(kind, escape_message(&message)));
                }
                other => receive(other)?,
            }
        }
    }

    fn check_disks(&self) -> Result<()> {
        let Some(cause) = self.disks.iter().find_map(Disk::failure) else { return Ok(()) };
        let failure =
            Failure::new(ErrorCode::FILE_TRANSFER_BROKEN, format!("point {} cannot be read", self.point.id));
        Err(failure
            .cause(cause)
            .fix("the point may have expired or be damaged; repeat the request, or choose another"))
    }

    fn read_frame(&mut self, response: &Response) -> Result<Reply> {
        let deadline = Instant::now() + FRAME_TIMEOUT;
        let mut header = [0; 5];
        self.fill(&mut header, deadline, response)?;
        let [kind, length @ ..] = header;
        let length = u32::from_be_bytes(length) as usize;
        if length > FRAME_MAX {
            return Err(misbehaved("its reply is too long"));
        }

        let mut bytes = vec![0; length];
        self.fill(&mut bytes, deadline, response)?;
        match kind {
            b'D' => Ok(Reply::Data(bytes)),
            b'J' => serde_json::from_slice(&bytes).map_err(|_| misbehaved("its reply is malformed")),
            _ => Err(misbehaved("its reply is malformed")),
        }
    }

    fn fill(&mut self, mut buffer: &mut [u8], deadline: Instant, response: &Response) -> Result<()> {
        while !buffer.is_empty() {
            response.check()?;
            if Instant::now() > deadline {
                return Err(misbehaved("it has not responded for ten minutes"));
            }
            match self.stream.read(buffer) {
                Ok(0) => return Err(stopped()),
                Ok(length) => buffer = &mut buffer[length..],
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                Err(_) => return Err(stopped()),
            }
        }
        Ok(())
    }
}

fn layout_of(point: &PointDisks, served: &[Disk]) -> Vec<DiskLayout> {
    let describe = |(index, (disk, served)): (usize, (&PointDisk, &Disk))| DiskLayout {
        socket: format!("{POINT_DIR}/{index}"),
        label: disk.label.clone(),
        mount_point: hex::encode(&disk.mount_point),
        sector_size: served.sector_size(),
    };
    point.disks.iter().zip(served).enumerate().map(describe).collect()
}

fn stopped() -> Failure {
    Failure::new(ErrorCode::FILE_TRANSFER_BROKEN, "the reading of files was interrupted")
        .cause("the VM that reads the file systems has stopped")
        .fix("repeat the request; if that fails too, the file system may be damaged, so choose another point")
}

/// Returns the error for a reply that no sound appliance sends.
pub fn misbehaved(cause: &str) -> Failure {
    Failure::new(ErrorCode::FILES_UNREADABLE, "the VM that reads the file systems has failed")
        .cause(cause)
        .fix("the file system may be damaged; choose another point")
}
