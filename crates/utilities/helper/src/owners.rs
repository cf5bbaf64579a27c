//! Gives a daemon's state to its user before each start, and back to root for version 0.3.0.
//!
//! Version 0.3.0 runs as root, but without the capability to open another user's files. The owners can therefore change only
//! while the daemon is stopped, and not when a package is installed. Each run visits all files, so the next start completes a
//! run that was interrupted. Groups and permissions stay as they are.

use crate::daemon::{Daemon, Kind};
use anyhow::{Context, Result, ensure};
use os::helper::Refusal;
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Uid};
use rustix::io::Errno;
use std::fmt::Write;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

/// Yields a descriptor of the entry itself. It follows no link, and does not open a FIFO or a device.
const HANDLE: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
/// The daemons' own directories are not as deep. A hostile one could otherwise exhaust the stack.
const DEPTH_MAX: u32 = 8;

/// Returns the files and directories that the daemon writes. They need not exist.
fn written_paths(daemon: &Daemon) -> Result<Vec<PathBuf>> {
    let name = daemon.kind.name();
    let state_dir = daemon.setting("state_dir").unwrap_or_else(|| Path::new("/var/lib").join(name));
    // The daemon could then edit its configuration, and so choose what root gives it.
    let (resolved, config_dir) =
        (state_dir.canonicalize().unwrap_or_default(), daemon.config_dir.canonicalize()?);
    ensure!(
        !state_dir.exists() || !config_dir.starts_with(resolved),
        "the state directory {} contains the configuration. Move the state, and set state_dir in {name}.toml",
        state_dir.display()
    );

    let mut paths = vec![state_dir];
    match daemon.kind {
        Kind::Metad => {
            paths.push("/run/metad".into());
            paths.extend(daemon.setting("audit_file"));
        }
        // `/run/blockd` itself stays with root, because root trusts its directory `map`.
        Kind::Blockd => paths.extend(["/run/blockd/admin.sock", "/run/blockd/vhost-user"].map(PathBuf::from)),
    }
    Ok(paths)
}

/// Like [`written_paths`], and adds the directory that `LogsDirectory=` has given to the daemon.
fn owned_paths(daemon: &Daemon) -> Result<Vec<PathBuf>> {
    let mut paths = written_paths(daemon)?;
    paths.extend(daemon.setting("audit_file").map(|file| file.with_file_name("")));
    Ok(paths)
}

pub fn hand_over(daemon: &Daemon) -> Result<()> {
    change_all(daemon, &written_paths(daemon)?, Change { from: 0, to: daemon.uid })
}

pub fn take_back(daemon: &Daemon) -> Result<()> {
    change_all(daemon, &owned_paths(daemon)?, Change { from: daemon.uid, to: 0 })
}

/// Returns the drop-in that does the work of [`take_back`] after this program has been removed.
pub fn drop_in(daemon: &Daemon) -> Result<String> {
    let user = daemon.kind.user();
    let mut text = format!(
        "# Version 0.4.0 runs this daemon as {user}, and has left this file for an older one. Upgrading removes it.\n[Service]\n"
    );
    for path in owned_paths(daemon)? {
        let Some(path) = reachable(daemon, &path)? else { continue };
        let quoted = path.display().to_string().replace('\\', "\\\\").replace('"', "\\\"");
        let quoted = quoted.replace('%', "%%").replace('$', "$$");
        writeln!(
            text,
            "ExecStartPre=-+/bin/chown --recursive -P --no-dereference --quiet --from={user} root \"{quoted}\""
        )?;
    }
    Ok(text)
}

/// Resolves the links that root has made, as for a state directory on another disk. The last component of the result may be
/// a link of the daemon. Returns `None` if the path does not exist, or if the daemon could redirect its directory.
fn reachable(daemon: &Daemon, path: &Path) -> Result<Option<PathBuf>> {
    let resolved = match (daemon.resolve(path), path.parent().zip(path.file_name())) {
        (Err(Refusal::Forbidden(_)), Some((directory, name))) => {
            daemon.resolve(directory).map(|it| it.join(name))
        }
        (resolved, _) => resolved,
    };
    match resolved {
        Ok(resolved) => Ok(Some(resolved)),
        Err(Refusal::Os(errno)) if errno == Errno::NOENT.raw_os_error() => Ok(None),
        Err(Refusal::Forbidden(_)) => Ok(None),
        Err(other) => Err(other).with_context(|| format!("cannot find {}", path.display())),
    }
}

#[derive(Clone, Copy)]
struct Change {
    from: u32,
    to: u32,
}

/// Continues after a failure, and returns the first.
fn change_all(daemon: &Daemon, paths: &[PathBuf], change: Change) -> Result<()> {
    let change_one = |path: &PathBuf| {
        let Some(path) = reachable(daemon, path)? else { return Ok(()) };
        let changed = rustix::fs::open(&path, HANDLE, Mode::empty()).and_then(|top| change.apply(&top, 0));
        changed.with_context(|| {
            let (path, user) = (path.display(), change.to);
            format!("cannot change the owner of {path}. Correct that, or run chown -R -h {user} {path}")
        })
    };
    Vec::from_iter(paths.iter().map(change_one)).into_iter().collect()
}

impl Change {
    fn apply(self, handle: &OwnedFd, depth: u32) -> rustix::io::Result<()> {
        let status = rustix::fs::fstat(handle)?;
        let kind = FileType::from_raw_mode(status.st_mode);
        if kind == FileType::Directory && depth < DEPTH_MAX {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
            for entry in Dir::new(rustix::fs::openat(handle, ".", flags, Mode::empty())?)? {
                let entry = entry?;
                if [c".", c".."].contains(&entry.file_name()) {
                    continue;
                }
                let child = rustix::fs::openat(handle, entry.file_name(), HANDLE, Mode::empty())?;
                // Another file system is not the daemon's only because it is mounted here.
                if rustix::fs::fstat(&child)?.st_dev == status.st_dev {
                    self.apply(&child, depth + 1)?;
                }
            }
        }

        // A second hard link may be any file of the host, and a device node may be any disk.
        let is_own = match kind {
            FileType::Directory => true,
            FileType::RegularFile | FileType::Socket => status.st_nlink == 1 || self.to == 0,
            _ => false,
        };
        if is_own && status.st_uid == self.from {
            rustix::fs::chownat(handle, "", Some(Uid::from_raw(self.to)), None, AtFlags::EMPTY_PATH)?;
        }
        Ok(())
    }
}
