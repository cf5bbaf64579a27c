//! A loop device on a FUSE file, for kernels that have neither ublk nor NBD.
//!
//! The file system holds one file, whose requests this process forwards to blockd over NBD, one at a time. The device
//! therefore survives a restart of blockd, but not one of the mapper. The file system is detached from the directory
//! tree as soon as the loop device has the file open, so that no mount can be left behind.

use super::Driver;
use crate::blockd::Connector;
use crate::context::Context;
use crate::record::{Device, Method};
use crate::{links, program};
use anyhow::{Context as _, Result, bail};
use client::nbd_client::{self, Client, Settings};
use fuser::{
    BsdFileFlags, Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo,
    LockOwner, MountOption, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyWrite,
    Request, Session, TimeOrNow, WriteFlags,
};
use nbd::client::{Command as NbdCommand, Outcome};
use std::ffi::{CString, OsStr};
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const MOUNT_POINT: &str = "fuse";
const FILE: INodeNo = INodeNo(2);
/// The kernel must not cache attributes, because the size changes.
const TTL: Duration = Duration::ZERO;
const RECONNECT_INTERVAL: Duration = Duration::from_millis(50);
/// A request to a blocked volume waits, as it would on the other kinds of device.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// How often another program may take the free loop device first.
const ATTEMPTS_MAX: usize = 64;
/// How long to wait for the kernel to release a detached loop device. It does not while the device is open.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub struct FuseLoop {
    size: Arc<AtomicU64>,
    /// The file, if this process serves it. It is opened with `O_PATH`, because closing any other descriptor sends a
    /// request, which a process that is exiting could not answer.
    file: Option<File>,
}

fn detach_mount(path: &Path) {
    if let Ok(path) = CString::new(path.as_os_str().as_bytes()) {
        // SAFETY: the call only reads the terminated string, which outlives it.
        unsafe { libc::umount2(path.as_ptr(), libc::MNT_DETACH) };
    }
}

impl FuseLoop {
    fn attach_loop(&mut self, context: &mut Context, file: &Path) -> Result<Device> {
        self.file = Some(File::options().read(true).custom_flags(libc::O_PATH).open(file)?);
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
            losetup.args(context.record.read_only.then_some("--read-only"));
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
        let client = Mutex::new(Some(context.connector.connect(settings())?));
        let disk = Disk { size: self.size.clone(), connector: context.connector.clone(), client };
        let (directory, mut config) = (context.directory.path.join(MOUNT_POINT), Config::default());
        config.mount_options = vec![MountOption::FSName("blockd".into())];
        // A predecessor may have died while the file system was mounted.
        detach_mount(&directory);
        let session = fs::create_dir_all(&directory).and_then(|()| Session::new(disk, &directory, &config));
        let session = session.context("cannot mount a FUSE file system")?;
        std::thread::spawn(move || session.run());
        // The file's name appears in sysfs, where it identifies the device.
        let device = self.attach_loop(context, &directory.join(context.record.label()));
        detach_mount(&directory);
        device
    }

    fn owns(&mut self, context: &Context, device: Device) -> Result<bool> {
        if self.file.is_none() {
            detach_mount(&context.directory.path.join(MOUNT_POINT));
        }
        let backing_file = fs::read_to_string(device.sysfs().join("loop/backing_file"));
        Ok(backing_file.is_ok_and(|path| path.contains(&context.record.label())))
    }

    /// [`Disk`] reconnects by itself when it has a request.
    fn connect(&mut self, _: &mut Context, _: Device) -> Result<()> {
        Ok(())
    }

    fn resize(&mut self, _: &Context, device: Device, size: u64) -> Result<()> {
        self.size.store(size, Ordering::Relaxed);
        // Reads beyond the size that the kernel has cached fail. A `stat` does not update that size if a write
        // completes meanwhile, but a truncation does.
        let file = self.file.as_ref().context("the FUSE file is gone")?;
        let path = CString::new(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        // SAFETY: the call only reads the terminated string, which outlives it.
        if unsafe { libc::truncate(path.as_ptr(), size.try_into()?) } != 0 {
            return Err(std::io::Error::last_os_error()).context("cannot resize the FUSE file");
        }
        program::run(Command::new("losetup").arg("--set-capacity").arg(device.path())).map(drop)
    }

    fn remove(&mut self, context: &Context, device: Device) -> Result<()> {
        program::run(Command::new("losetup").arg("--detach").arg(device.path()))?;
        program::wait_until(RELEASE_TIMEOUT, || !self.owns(context, device).unwrap_or(false));
        Ok(())
    }
}

fn settings() -> Settings {
    Settings { request_timeout: REQUEST_TIMEOUT, ..Settings::default() }
}

/// The file system. Its root directory has the volume under every name.
struct Disk {
    size: Arc<AtomicU64>,
    connector: Arc<Connector>,
    client: Mutex<Option<Client>>,
}

impl Disk {
    /// Executes a request, and repeats it on a new connection for as long as blockd goes away.
    fn call(&self, command: NbdCommand<'_>) -> Result<Outcome, Errno> {
        let mut client = self.client.lock().unwrap_or_else(PoisonError::into_inner);
        while !self.connector.is_aborted() {
            match client.as_mut().map(|client| client.call(command)) {
                Some(Ok(outcome)) => return Ok(outcome),
                Some(Err(nbd_client::Error::Request(nbd::Errno::NoSpace))) => return Err(Errno::ENOSPC),
                Some(Err(nbd_client::Error::Request(errno))) if errno != nbd::Errno::Shutdown => break,
                Some(Err(_)) | None => {
                    std::thread::sleep(RECONNECT_INTERVAL);
                    *client = self.connector.connect(settings()).ok();
                }
            }
        }
        Err(Errno::EIO)
    }

    fn attributes(&self, inode: INodeNo) -> FileAttr {
        let (kind, perm, size) = match inode {
            FILE => (FileType::RegularFile, 0o600, self.size.load(Ordering::Relaxed)),
            _ => (FileType::Directory, 0o700, 0),
        };
        FileAttr {
            ino: inode,
            size,
            blocks: size / 512,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind,
            perm,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        }
    }

    fn reply_with(&self, command: NbdCommand<'_>, reply: ReplyEmpty) {
        match self.call(command) {
            Ok(_) => reply.ok(),
            Err(errno) => reply.error(errno),
        }
    }
}

impl Filesystem for Disk {
    fn lookup(&self, _: &Request, _: INodeNo, _: &OsStr, reply: ReplyEntry) {
        reply.entry(&TTL, &self.attributes(FILE), Generation(0));
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&TTL, &self.attributes(inode));
    }

    /// Only [`FuseLoop::resize`] calls this, after it has stored the new size.
    fn setattr(
        &self,
        _: &Request,
        inode: INodeNo,
        _: Option<u32>,
        _: Option<u32>,
        _: Option<u32>,
        _: Option<u64>,
        _: Option<TimeOrNow>,
        _: Option<TimeOrNow>,
        _: Option<SystemTime>,
        _: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        _: bool,
        reply: ReplyAttr,
    ) {
        reply.attr(&TTL, &self.attributes(inode));
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        // A second page cache would hide errors, and could deadlock when the kernel reclaims memory.
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        len: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.call(NbdCommand::Read { offset, len, dont_fragment: false }) {
            Ok(Outcome::Read(data)) => reply.data(&data),
            Ok(other) => unreachable!("a read returns data: {other:?}"),
            Err(errno) => reply.error(errno),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.call(NbdCommand::Write { offset, data, fua: false }) {
            Ok(_) => reply.written(u32::try_from(data.len()).expect("FUSE writes have a 32-bit length")),
            Err(errno) => reply.error(errno),
        }
    }

    /// FUSE sends this when a descriptor is closed, which asks for no durability.
    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.reply_with(NbdCommand::Flush, reply);
    }

    /// The loop driver punches holes both to discard and to write zeroes, so the range must read as zeroes.
    fn fallocate(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        len: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        if mode & (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE) == 0 {
            return reply.error(Errno::EOPNOTSUPP);
        }
        let no_hole = mode & libc::FALLOC_FL_PUNCH_HOLE == 0;
        self.reply_with(NbdCommand::WriteZeroes { offset, len, fua: false, no_hole, fast: false }, reply);
    }
}
