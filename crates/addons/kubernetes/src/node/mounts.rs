//! The mount table, bind mounts and unmounting.
//!
//! Questions about a mount point are answered from the table, without accessing the mount point. On a fenced device,
//! even `stat` can fail, and on a share that is down it waits.

use super::program;
use anyhow::{Context, Result, ensure};
use std::ffi::{CString, OsString};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// How long a failed unmount is retried. A mount is busy while it is frozen for a snapshot.
const BUSY_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long the unmount of a share may take.
const DETACH_TIMEOUT: Duration = Duration::from_secs(5);

/// A line of `/proc/self/mountinfo`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mount {
    /// The device number of the file system.
    device: u64,
    /// The mounted file or directory within the file system.
    root: PathBuf,
    pub path: PathBuf,
    pub read_only: bool,
    pub file_system: String,
    /// The device, or the server and its path.
    pub source: String,
}

impl Mount {
    fn parse(line: &[u8]) -> Option<Mount> {
        let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        let (major, minor) = str::from_utf8(fields.get(2)?).ok()?.split_once(':')?;
        let separator = fields.iter().position(|field| *field == b"-")?;
        Some(Mount {
            device: rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?),
            root: unescape(fields.get(3)?),
            path: unescape(fields.get(4)?),
            read_only: fields.get(5)?.starts_with(b"ro"),
            file_system: String::from_utf8_lossy(fields.get(separator + 1)?).into(),
            source: String::from_utf8_lossy(fields.get(separator + 2)?).into(),
        })
    }

    /// Returns whether this mounts a share, whose source is the loopback address of its relay.
    pub fn is_share(&self) -> bool {
        let address = self.source.split_once(":/").and_then(|(host, _)| host.parse::<Ipv4Addr>().ok());
        address.is_some_and(|address| address.is_loopback())
    }

    pub fn has_file_system_of(&self, other: &Mount) -> bool {
        self.device == other.device
    }

    /// Returns whether this mounts the file system on the block device `device`.
    pub fn is_file_system_on(&self, device: &Path) -> bool {
        device.metadata().is_ok_and(|node| node.rdev() == self.device)
    }

    /// Returns whether this is a bind mount of the device node `device`.
    pub fn is_node(&self, device: &Path) -> bool {
        self.root.file_name() == device.file_name()
            && device.metadata().is_ok_and(|node| node.dev() == self.device)
    }

    pub fn is_of(&self, device: &Path) -> bool {
        self.is_file_system_on(device) || self.is_node(device)
    }

    /// Returns whether this is mounted at `path`. If the kubelet's directory is itself a bind mount, the table lists
    /// each mount under several paths, and this is true for all of them.
    pub fn is_at(&self, path: &Path) -> bool {
        let directory =
            |path: &Path| path.parent()?.metadata().ok().map(|parent| (parent.dev(), parent.ino()));
        self.path.file_name() == path.file_name() && directory(&self.path) == directory(path)
    }
}

/// Decodes the octal escapes with which the kernel writes spaces and backslashes.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut bytes = Vec::new();
    while let [first, rest @ ..] = field {
        let digits = rest.get(..3).filter(|_| *first == b'\\').and_then(|digits| str::from_utf8(digits).ok());
        let escaped = digits.and_then(|digits| u8::from_str_radix(digits, 8).ok());
        bytes.push(escaped.unwrap_or(*first));
        field = &rest[if escaped.is_some() { 3 } else { 0 }..];
    }
    OsString::from_vec(bytes).into()
}

/// Returns all mounts, oldest first.
pub fn all() -> Result<Vec<Mount>> {
    let table = std::fs::read("/proc/self/mountinfo").context("cannot read the mount table")?;
    Ok(table.split(|byte| *byte == b'\n').filter_map(Mount::parse).collect())
}

/// Returns the topmost mount at `path`.
pub fn at(path: &Path) -> Result<Option<Mount>> {
    let parent = path.parent().and_then(|parent| parent.canonicalize().ok());
    let Some(path) = parent.zip(path.file_name()).map(|(parent, name)| parent.join(name)) else {
        return Ok(None);
    };
    Ok(all()?.into_iter().rfind(|mount| mount.path == path))
}

/// Removes all mounts at `path`.
pub fn unmount(path: &Path) -> Result<()> {
    let start = Instant::now();
    while let Some(mount) = at(path)? {
        let result = match mount.is_share() {
            true => detach(&mount, false),
            false => program::run(Command::new("umount").arg("--no-canonicalize").arg(&mount.path)),
        };
        // The umount of a driver that was killed may have been faster.
        if result.is_err() && at(path)?.is_some() {
            if start.elapsed() > BUSY_TIMEOUT {
                return result;
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }
    Ok(())
}

/// Removes the mount of a share, even if a process is waiting for it. With `force`, the pending requests of all mounts
/// of the share fail.
pub fn detach(mount: &Mount, force: bool) -> Result<()> {
    let mut umount = Command::new("umount");
    umount.args(["--internal-only", "--no-canonicalize", "--lazy"]).args(force.then_some("--force"));
    // After the last mount has left the table, umount still tries to end the session with the server.
    let has_ended = program::run_within(umount.arg(&mount.path), DETACH_TIMEOUT)?.is_some();
    ensure!(has_ended || at(&mount.path)?.as_ref() != Some(mount), "umount {} hangs", mount.path.display());
    Ok(())
}

/// Creates a bind mount in one step.
///
/// `mount --bind -o ro` first mounts and then remounts. Only the first step would propagate from the driver's container
/// to the host, and a driver that was killed in between would leave a writable mount.
#[expect(unsafe_code, reason = "rustix has no wrapper for mount_setattr")]
pub fn bind(source: &Path, target: &Path, read_only: bool) -> Result<()> {
    let check = |call: &str, result: libc::c_long| {
        let error = io::Error::last_os_error();
        let source = source.display();
        let target = target.display();
        ensure!(result >= 0, "cannot mount {source} at {target}: {call}: {error}");
        Ok(result)
    };
    let from = CString::new(source.as_os_str().as_bytes())?;
    let to = CString::new(target.as_os_str().as_bytes())?;
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
    // SAFETY: the path is a C string that outlives the call.
    let result = unsafe { libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, from.as_ptr(), flags) };
    let fd = RawFd::try_from(check("open_tree", result)?)?;
    // SAFETY: the call has returned a new descriptor, which has no other owner.
    let tree = unsafe { OwnedFd::from_raw_fd(fd) };
    let fd = tree.as_raw_fd();
    let empty = c"".as_ptr();
    if read_only {
        let change =
            libc::mount_attr { attr_set: libc::MOUNT_ATTR_RDONLY, attr_clr: 0, propagation: 0, userns_fd: 0 };
        let (change, size) = (&raw const change, size_of_val(&change));
        // SAFETY: the path is a static C string, and `change` points to `size` bytes that outlive the call.
        let result =
            unsafe { libc::syscall(libc::SYS_mount_setattr, fd, empty, libc::AT_EMPTY_PATH, change, size) };
        check("mount_setattr, which needs Linux 5.12", result)?;
    }
    let flags = libc::MOVE_MOUNT_F_EMPTY_PATH;
    // SAFETY: both paths are C strings that outlive the call.
    let result =
        unsafe { libc::syscall(libc::SYS_move_mount, fd, empty, libc::AT_FDCWD, to.as_ptr(), flags) };
    check("move_mount", result).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_with_escapes_and_optional_fields_is_parsed() {
        let mount =
            Mount::parse(br"90 25 43:64 /sub /a\040b\134c ro,noatime shared:4 master:1 - xfs /dev/nbd64 rw");
        let root = "/sub".into();
        let path = r"/a b\c".into();
        let device = rustix::fs::makedev(43, 64);
        let file_system = "xfs".into();
        let source = "/dev/nbd64".into();
        assert_eq!(mount, Some(Mount { device, root, path, read_only: true, file_system, source }));
    }
}
