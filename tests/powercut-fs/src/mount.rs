//! The FUSE interface to `Drive`. Requests are handled one at a time.

use crate::drive::{Drive, read};
use crate::faults::{Faults, Operation};
use anyhow::{Context, Result};
use fuser::{
    BackgroundSession, Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation,
    INodeNo, LockOwner, MountOption, OpenFlags, RenameFlags, ReplyAttr, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request, SecurityContext,
    SetAttr, WriteFlags,
};
use rustix::fs::{CWD, FallocateFlags, FileType as Kind, Mode, OFlags};
use std::ffi::OsStr;
use std::fs::{OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The kernel must not cache names or attributes, because they can change in the backing directory.
const TTL: Duration = Duration::ZERO;
/// Bypasses the page cache, which would keep serving data that a power cut has lost.
const UNCACHED: FopenFlags = FopenFlags::FOPEN_DIRECT_IO.union(FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES);

#[derive(Clone)]
pub struct Disk {
    drive: Arc<Mutex<Drive>>,
    /// The flushes that are blocked until the power cut, or `None` if flushes complete normally.
    held: Arc<Mutex<Option<Vec<ReplyEmpty>>>>,
    faults: Arc<Mutex<Faults>>,
}

pub fn mount(backing_dir: &Path, at: &Path, seed: u64) -> Result<(Disk, BackgroundSession)> {
    let backing_dir = backing_dir.canonicalize().with_context(|| backing_dir.display().to_string())?;
    let drive = Drive::new(INodeNo::ROOT.0, backing_dir, seed);
    let disk = Disk { drive: Arc::new(Mutex::new(drive)), held: Arc::default(), faults: Arc::default() };
    let mut config = Config::default();
    config.mount_options = vec![MountOption::FSName("powercut-fs".into()), MountOption::DefaultPermissions];
    let session = fuser::spawn_mount(disk.clone(), at, &config)
        .with_context(|| format!("cannot mount {}; FUSE needs root and /dev/fuse", at.display()))?;
    Ok((disk, session))
}

impl Disk {
    pub fn drive(&self) -> MutexGuard<'_, Drive> {
        self.drive.lock().unwrap_or_else(PoisonError::into_inner)
    }
    fn held(&self) -> MutexGuard<'_, Option<Vec<ReplyEmpty>>> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
    pub fn faults(&self) -> MutexGuard<'_, Faults> {
        self.faults.lock().unwrap_or_else(PoisonError::into_inner)
    }
    /// Blocks all further flushes.
    pub fn hold(&self) {
        self.held().get_or_insert_default();
    }
    /// Fails the blocked flushes with `EIO` and stops blocking new ones. Called after the power cut.
    pub fn release(&self) {
        for reply in self.held().take().into_iter().flatten() {
            reply.error(Errno::EIO);
        }
    }
    fn with<T>(&self, f: impl FnOnce(&mut Drive) -> io::Result<T>) -> io::Result<T> {
        f(self.drive().powered()?)
    }
    /// Like `with`, for the requests that a fault can make fail.
    fn attempt<T>(&self, operation: Operation, f: impl FnOnce(&mut Drive) -> io::Result<T>) -> io::Result<T> {
        self.faults().admit(operation)?;
        self.with(f)
    }
}

/// Returns a file's attributes and records its path under its inode number.
fn register(drive: &mut Drive, path: PathBuf) -> io::Result<FileAttr> {
    let attr = attributes(&path)?;
    drive.paths.insert(attr.ino.0, path);
    Ok(attr)
}

fn attributes(path: &Path) -> io::Result<FileAttr> {
    FileAttr::try_from(&std::fs::symlink_metadata(path)?)
}

fn flags(raw: i32) -> OFlags {
    OFlags::from_bits_retain(raw.cast_unsigned())
}

fn reply_empty(reply: ReplyEmpty, result: io::Result<()>) {
    match result {
        Ok(()) => reply.ok(),
        Err(e) => reply.error(Errno::from(e)),
    }
}
fn entry(reply: ReplyEntry, result: io::Result<FileAttr>) {
    match result {
        Ok(attr) => reply.entry(&TTL, &attr, Generation(0)),
        Err(e) => reply.error(Errno::from(e)),
    }
}

impl Filesystem for Disk {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        entry(reply, self.with(|d| register(d, d.child(parent.0, name)?)));
    }
    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.with(|d| attributes(d.path(inode.0)?)) {
            Ok(attr) => reply.attr(&TTL, &attr),
            Err(e) => reply.error(Errno::from(e)),
        }
    }
    fn setattr(
        &self,
        _: &Request,
        inode: INodeNo,
        SetAttr { mode, size, .. }: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let set = |d: &mut Drive| {
            let path = d.path(inode.0)?;
            if let Some(mode) = mode {
                std::fs::set_permissions(path, Permissions::from_mode(mode.bits().into()))?;
            }
            if let Some(size) = size {
                OpenOptions::new().write(true).open(path)?.set_len(size)?;
            }
            attributes(path)
        };
        match self.with(set) {
            Ok(attr) => reply.attr(&TTL, &attr),
            Err(e) => reply.error(Errno::from(e)),
        }
    }
    /// Needed for the daemons' Unix sockets.
    fn mknod(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: fuser::Mode,
        _: fuser::Mode,
        _: u32,
        _: fuser::Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        if kind != FileType::Socket {
            return reply.error(Errno::EOPNOTSUPP);
        }
        let create = |d: &mut Drive| {
            let path = d.child(parent.0, name)?;
            rustix::fs::mknodat(CWD, &path, Kind::Socket, Mode::from_raw_mode(mode.bits().into()), 0)?;
            register(d, path)
        };
        entry(reply, self.with(create));
    }
    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: fuser::Mode,
        umask: fuser::Mode,
        _: fuser::Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let create = |d: &mut Drive| {
            let path = d.child(parent.0, name)?;
            std::fs::DirBuilder::new().mode(mode.difference(umask).bits().into()).create(&path)?;
            register(d, path)
        };
        entry(reply, self.with(create));
    }
    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_empty(reply, self.with(|d| d.remove(&d.child(parent.0, name)?)));
    }
    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_empty(reply, self.with(|d| std::fs::remove_dir(d.child(parent.0, name)?)));
    }
    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        to: INodeNo,
        new: &OsStr,
        _: RenameFlags,
        _: Option<fuser::Owner>,
        reply: ReplyEmpty,
    ) {
        reply_empty(reply, self.with(|d| d.rename(&d.child(parent.0, name)?, &d.child(to.0, new)?)));
    }
    fn open(&self, _: &Request, inode: INodeNo, open_flags: OpenFlags, _: bool, reply: ReplyOpen) {
        let open = |d: &mut Drive| {
            let writes = flags(open_flags.0).intersects(OFlags::ACCMODE);
            let file = OpenOptions::new().read(true).write(writes).open(d.path(inode.0)?)?;
            Ok(d.opened(inode.0, file))
        };
        match self.with(open) {
            Ok(handle) => reply.opened(FileHandle(handle), UNCACHED),
            Err(e) => reply.error(Errno::from(e)),
        }
    }
    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: fuser::Mode,
        umask: fuser::Mode,
        open_flags: OpenFlags,
        _: bool,
        _: fuser::Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let create = |d: &mut Drive| {
            let path = d.child(parent.0, name)?;
            let new = flags(open_flags.0).contains(OFlags::EXCL);
            let mut options = OpenOptions::new();
            options
                .read(true)
                .write(true)
                .create(!new)
                .create_new(new)
                .truncate(false)
                .mode(mode.difference(umask).bits().into());
            let file = options.open(&path)?;
            let attr = register(d, path)?;
            Ok((attr, d.opened(attr.ino.0, file)))
        };
        match self.with(create) {
            Ok((attr, handle)) => reply.created(&TTL, &attr, Generation(0), FileHandle(handle), UNCACHED),
            Err(e) => reply.error(Errno::from(e)),
        }
    }
    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        if let Err(e) = self.faults().check_sectors(offset, size.into()) {
            return reply.error(Errno::from(e));
        }
        match self.attempt(Operation::Read, |d| read(d.file(handle.0)?, offset, size as usize)) {
            Ok(bytes) => {
                let bytes = self.faults().distort(bytes);
                self.faults().complete(Operation::Read, move || reply.data(&bytes));
            }
            Err(e) => reply.error(Errno::from(e)),
        }
    }
    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        open_flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let write = |d: &mut Drive| {
            d.write(handle.0, offset, data)?;
            if flags(open_flags.0).contains(OFlags::DSYNC) { d.flush(handle.0) } else { Ok(()) }
        };
        let len = u32::try_from(data.len()).unwrap_or(0);
        match self.attempt(Operation::Write, write) {
            Ok(()) => {
                self.faults().heal_sectors(offset, len.into());
                self.faults().complete(Operation::Write, move || reply.written(len));
            }
            Err(e) => reply.error(Errno::from(e)),
        }
    }
    /// FUSE sends this when a file is closed, which does not make its data durable.
    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }
    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.drive().close(handle.0);
        reply.ok();
    }
    fn fsync(&self, _: &Request, _: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        match self.held().as_mut() {
            Some(held) => held.push(reply),
            None => {
                let result = self.attempt(Operation::Flush, |d| d.flush(handle.0));
                self.faults().complete(Operation::Flush, move || reply_empty(reply, result));
            }
        }
    }
    fn fsyncdir(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        reply_empty(reply, self.with(|_| Ok(())));
    }
    fn fallocate(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: fuser::FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let mode = FallocateFlags::from_bits_retain(mode.bits().cast_unsigned());
        let result = self.with(|d| d.allocate(handle.0, mode, offset, length));
        if result.is_ok() && mode.intersects(FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE) {
            self.faults().heal_sectors(offset, length);
        }
        reply_empty(reply, result);
    }
    fn readdir(&self, _: &Request, inode: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let list = |d: &mut Drive| {
            let mut all: Vec<_> = std::fs::read_dir(d.path(inode.0)?)?.collect::<io::Result<_>>()?;
            all.sort_by_key(std::fs::DirEntry::file_name);
            Ok(all)
        };
        let all = match self.with(list) {
            Ok(all) => all,
            Err(e) => return reply.error(Errno::from(e)),
        };
        for (at, e) in (1..).zip(&all).skip(usize::try_from(offset).unwrap_or(usize::MAX)) {
            let kind = e.file_type().ok().and_then(FileType::from_std).unwrap_or(FileType::RegularFile);
            let number = std::os::unix::fs::DirEntryExt::ino(e);
            if reply.add(INodeNo(number), at, kind, e.file_name()) {
                break;
            }
        }
        reply.ok();
    }
    fn statfs(&self, _: &Request, inode: INodeNo, reply: ReplyStatfs) {
        match self.with(|d| Ok(rustix::fs::statvfs(d.path(inode.0)?)?)) {
            Ok(v) => reply.statfs(
                v.f_blocks,
                v.f_bfree,
                v.f_bavail,
                v.f_files,
                v.f_ffree,
                u32::try_from(v.f_bsize).unwrap_or(4096),
                255,
                u32::try_from(v.f_frsize).unwrap_or(4096),
            ),
            Err(e) => reply.error(Errno::from(e)),
        }
    }
}
