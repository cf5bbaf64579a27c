//! A loop device on a FUSE file, for kernels that have neither ublk nor NBD.
//!
//! The file system holds one file, whose requests this process forwards to blockd over NBD, one at a time. The device
//! survives a restart of blockd, and with the help of a [`Keeper`] also one of the mapper. The file system is detached from
//! the directory tree as soon as the loop device has the file open, so that no mount can be left behind.
//!
//! Once there is a keeper, only child processes may access the file. A thread that waits for a FUSE reply cannot be
//! killed, so it would hold the mapper's lock against the successor that must send the reply.

mod gate;
mod server;

use super::{Driver, with_module};
use crate::context::Context;
use crate::links;
use crate::overlay::Overlay;
use anyhow::{Context as _, Result, bail};
use gate::Gate;
use kernel_devices::keeper::{Descriptors, Keeper};
use kernel_devices::program;
use kernel_devices::record::{Device, Method};
use rustix::process::{getgid, getuid};
use server::Disk;
use std::ffi::CString;
use std::fs::{self, File};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const MOUNT_POINT: &str = "fuse";
/// How often another program may take the free loop device first.
const ATTEMPTS_MAX: usize = 64;
/// How long to wait for the kernel to release a detached loop device. It does not while the device is open.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub struct FuseLoop {
    size: Arc<AtomicU64>,
    /// Set if this process serves the file system.
    descriptors: Option<Descriptors>,
    keeper: Option<Keeper>,
}

/// Mounts a new FUSE file system, and returns its connection.
fn mount(path: &Path) -> Result<OwnedFd> {
    fs::create_dir_all(path)?;
    let connection = with_module("fuse", || Ok(File::options().read(true).write(true).open("/dev/fuse")?))?;
    let owner = format!("user_id={},group_id={}", getuid().as_raw(), getgid().as_raw());
    let options = CString::new(format!("fd={},rootmode=40000,{owner}", connection.as_raw_fd()))?;
    let path = CString::new(path.as_os_str().as_bytes())?;
    let flags = libc::MS_NOSUID | libc::MS_NODEV;
    // SAFETY: the call only reads the terminated strings, which outlive it.
    let result = unsafe {
        libc::mount(c"blockd".as_ptr(), path.as_ptr(), c"fuse".as_ptr(), flags, options.as_ptr().cast())
    };
    if result == 0 { Ok(connection.into()) } else { Err(std::io::Error::last_os_error().into()) }
}

fn detach_mount(path: &Path) {
    if let Ok(path) = CString::new(path.as_os_str().as_bytes()) {
        // SAFETY: the call only reads the terminated string, which outlives it.
        unsafe { libc::umount2(path.as_ptr(), libc::MNT_DETACH) };
    }
}

impl FuseLoop {
    fn disk(&self, context: &Context) -> Result<Disk> {
        // The relay of a remote mapping applies the overlay itself.
        let overlay = if context.record.options.is_remote() { None } else { context.overlay()? };
        let gate = match &context.record.options.owner_file {
            Some(file) => {
                let held = Overlay::open(&context.directory.path).context("cannot open the overlay")?;
                let arrival_record = context.record.options.first_owner.then(|| context.directory.arrived());
                Some(Gate::new(file.clone(), held, arrival_record))
            }
            None => None,
        };
        Ok(Disk {
            size: self.size.clone(),
            connector: context.connector.clone(),
            client: None,
            overlay,
            gate,
        })
    }

    /// Starts a keeper, unless one is running.
    fn ensure_keeper(&mut self, context: &Context) -> Result<()> {
        if let Some(descriptors) = &self.descriptors
            && !self.keeper.as_ref().is_some_and(Keeper::is_running)
        {
            let keeper = Keeper::start(&context.directory, descriptors);
            self.keeper = Some(keeper.context("cannot start blockd-keeper")?);
        }
        Ok(())
    }

    /// The device works without a keeper, so a failure only waits for the next check.
    fn replace_dead_keeper(&mut self, context: &Context) {
        if let Err(error) = self.ensure_keeper(context) {
            tracing::warn!(error = format!("{error:#}"), "the device would fail if this process were killed");
        }
    }

    fn serve_new(&mut self, disk: Disk, connection: OwnedFd, file: &Path) -> Result<()> {
        let inbox = server::create_inbox()?;
        disk.spawn(&connection, &inbox)?;
        let file = File::options().read(true).custom_flags(libc::O_PATH).open(file)?.into();
        self.descriptors = Some(Descriptors { connection, inbox, file });
        Ok(())
    }

    fn attach_loop(&mut self, context: &mut Context, file: &Path) -> Result<Device> {
        let _numbers = links::lock_numbers()?;
        let find_free = || program::run(Command::new("losetup").arg("--find"));
        let mut free = find_free()?;
        for _ in 0..ATTEMPTS_MAX {
            let index = free.strip_prefix("/dev/loop").and_then(|index| index.parse().ok());
            let device =
                Device { method: Method::Fuse, index: index.context("losetup found no loop device")? };
            context.claim(device)?;
            // Without direct I/O, the loop driver would split each request into pages.
            let mut losetup = Command::new("losetup");
            losetup.args(["--direct-io=on", "--sector-size=512"]);
            losetup.args(context.record.is_write_protected().then_some("--read-only"));
            losetup.args((!context.record.options.no_scan).then_some("--partscan"));
            let Err(error) = program::run(losetup.arg(device.path()).arg(file)) else { return Ok(device) };
            let next = find_free()?;
            if self.owns(context, device)? || (next == free && !error.to_string().contains("busy")) {
                return Err(error);
            }
            free = next;
        }
        bail!("other programs have taken {ATTEMPTS_MAX} free loop devices first")
    }
}

impl Driver for FuseLoop {
    fn create(&mut self, context: &mut Context) -> Result<Device> {
        self.size.store(context.record.size, Ordering::Relaxed);
        let client = Some(context.connector.connect(server::settings())?);
        let disk = Disk { client, ..self.disk(context)? };
        let directory = context.directory.path.join(MOUNT_POINT);
        // A predecessor may have died while the file system was mounted.
        detach_mount(&directory);
        let connection = mount(&directory).context("cannot mount a FUSE file system")?;
        // The file's name appears in sysfs, where it identifies the device.
        let file = directory.join(context.record.label());
        let device = self.serve_new(disk, connection, &file).and_then(|()| self.attach_loop(context, &file));
        detach_mount(&directory);
        let device = device?;
        self.ensure_keeper(context)?;
        Ok(device)
    }

    fn take_over(&mut self, context: &Context, device: Device) -> Result<bool> {
        if self.descriptors.is_some() {
            self.replace_dead_keeper(context);
            return Ok(true);
        }
        let found =
            Keeper::find(&context.directory).context("cannot get the FUSE connection from blockd-keeper")?;
        let Some((keeper, descriptors)) = found else { return Ok(false) };
        // The predecessor may have died after it had resized the device, but before it could record that.
        let sectors = fs::read_to_string(device.sysfs().join("size")).unwrap_or_default();
        let size = sectors.trim().parse::<u64>().unwrap_or(0) * 512;
        self.size.store(size.max(context.record.size), Ordering::Relaxed);
        let disk = self.disk(context)?;
        disk.spawn(&descriptors.connection, &descriptors.inbox)?;
        self.descriptors = Some(descriptors);
        self.keeper = Some(keeper);
        Ok(true)
    }

    fn owns(&mut self, context: &Context, device: Device) -> Result<bool> {
        if self.descriptors.is_none() {
            detach_mount(&context.directory.path.join(MOUNT_POINT));
        }
        let backing_file = fs::read_to_string(device.sysfs().join("loop/backing_file"));
        Ok(backing_file.is_ok_and(|path| path.contains(&context.record.label())))
    }

    /// [`Disk`] reconnects by itself when it has a request.
    fn connect(&mut self, context: &mut Context, _: Device) -> Result<()> {
        self.replace_dead_keeper(context);
        Ok(())
    }

    fn resize(&mut self, _: &Context, device: Device, size: u64) -> Result<()> {
        self.size.store(size, Ordering::Relaxed);
        // Reads beyond the size that the kernel has cached fail. A `stat` does not update that size if a write
        // completes meanwhile, but a truncation does.
        let file = &self.descriptors.as_ref().context("the FUSE file is gone")?.file;
        let path = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
        program::run(Command::new("truncate").arg("-s").arg(size.to_string()).arg(path))?;
        program::run(Command::new("losetup").arg("--set-capacity").arg(device.path())).map(drop)
    }

    fn remove(&mut self, context: &Context, device: Device) -> Result<()> {
        // Detaching waits for the requests in flight. If this process does not serve them, the keeper's exit fails them.
        Keeper::dismiss(&context.directory)?;
        self.keeper = None;
        program::run(Command::new("losetup").arg("--detach").arg(device.path()))?;
        program::wait_until(RELEASE_TIMEOUT, || !self.owns(context, device).unwrap_or(false));
        Ok(())
    }
}
