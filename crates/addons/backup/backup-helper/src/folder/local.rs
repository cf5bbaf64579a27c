//! The system calls of a [`Folder`](super::Folder).
//!
//! Whoever controls a repository's file system can replace any entry at any moment. With a path, the kernel would follow
//! a symbolic link to this host's own files, and root would delete them. Every system call here therefore names one entry
//! of an open folder, and follows no link. A check applies to an open descriptor, so a later swap cannot defeat it.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, Dir, FileType, FsWord, Mode, OFlags, Stat};
use rustix::io::Errno;

use super::{Foreign, Status, is_foreign};

/// The kernel has the same limit for the symbolic links in one path.
const LINKS_MAX: u32 = 40;
/// The file systems whose entries no server controls, as `statfs(2)` numbers them: ext2 to ext4, XFS, Btrfs, ZFS and F2FS.
const LOCAL_DISK_FILE_SYSTEMS: [FsWord; 5] = [0xef53, 0x5846_5342, 0x9123_683e, 0x2fc1_2fc1, 0xf2f5_2010];
/// Yields a descriptor of the entry itself. It follows no link, and does not open a FIFO or a device.
const HANDLE: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

fn foreign(name: &OsStr) -> io::Error {
    io::Error::other(Foreign { name: name.into() })
}

impl Status {
    fn of(name: &OsStr, stat: &Stat) -> io::Result<Self> {
        let is_folder = match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory => true,
            FileType::RegularFile => false,
            _ => return Err(foreign(name)),
        };
        let millis = i64::try_from(stat.st_mtime_nsec / 1_000_000).unwrap_or(0);
        let modified_ms = stat.st_mtime.saturating_mul(1000).saturating_add(millis);
        Ok(Self { is_folder, size: stat.st_size.cast_unsigned(), modified_ms })
    }
}

/// An open folder. Its methods take the name of one entry, and refuse a path.
pub(crate) struct Local(OwnedFd);

impl From<OwnedFd> for Local {
    fn from(descriptor: OwnedFd) -> Self {
        Self(descriptor)
    }
}

impl Local {
    /// Opens an absolute path that an administrator has given.
    ///
    /// The last components of `/mnt/nas/site/blockd` belong to the server, which can give a link any owner. A symbolic
    /// link in the path is therefore followed only if it belongs to root or to this user, and is on this host's root file
    /// system or on a local disk. Only a link on the root file system may lead to another mount.
    pub fn open(path: &Path) -> io::Result<Self> {
        Self::top()?.resolve(path, &mut 0)
    }

    fn top() -> io::Result<Self> {
        Ok(Self(rustix::fs::open("/", HANDLE, Mode::empty())?))
    }

    fn resolve(mut self, path: &Path, links: &mut u32) -> io::Result<Self> {
        for component in path.components() {
            self = match component {
                Component::RootDir => Self::top()?,
                Component::ParentDir => Self(rustix::fs::openat(&self.0, "..", HANDLE, Mode::empty())?),
                Component::CurDir | Component::Prefix(_) => self,
                Component::Normal(name) => match self.child(name) {
                    Err(error) if is_foreign(&error) => self.follow(name, links)?,
                    result => result?,
                },
            };
        }
        Ok(self)
    }

    fn follow(self, name: &OsStr, links: &mut u32) -> io::Result<Self> {
        *links += 1;
        let link = rustix::fs::openat(&self.0, name, HANDLE, Mode::empty())?;
        let stat = rustix::fs::fstat(&link)?;
        // The entry is a special file, or the links form a loop.
        if FileType::from_raw_mode(stat.st_mode) != FileType::Symlink || *links > LINKS_MAX {
            return Err(foreign(name));
        }

        // Another user may have made the link, for example through a share that this host exports.
        if stat.st_uid != 0 && stat.st_uid != rustix::process::geteuid().as_raw() {
            return Err(foreign(name));
        }

        // Even within its share, a server's link could lead to files that are not the repository's.
        let mount = self.mount_id()?;
        let is_on_root = mount == Self::top()?.mount_id()?;
        if !is_on_root && !LOCAL_DISK_FILE_SYSTEMS.contains(&self.file_system()?) {
            return Err(foreign(name));
        }

        // A removable disk may have been written elsewhere, so its links must stay on it.
        let target = rustix::fs::readlinkat(&link, "", Vec::new())?;
        let destination = self.resolve(Path::new(OsStr::from_bytes(target.as_bytes())), links)?;
        if !is_on_root && mount != destination.mount_id()? {
            return Err(foreign(name));
        }
        Ok(destination)
    }

    /// Opens the parent of `path`, and returns the last component too.
    pub fn open_parent(path: &Path) -> io::Result<(Self, &OsStr)> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::NOENT)?;
        Ok((Self::open(parent)?, name))
    }

    /// Returns the folder's absolute path, which has no links.
    pub fn path(&self) -> io::Result<PathBuf> {
        fs::read_link(format!("/proc/self/fd/{}", self.0.as_raw_fd()))
    }

    pub fn stat(&self) -> io::Result<Stat> {
        Ok(rustix::fs::fstat(&self.0)?)
    }

    /// Opens a folder in this one.
    pub fn child(&self, name: &OsStr) -> io::Result<Self> {
        match rustix::fs::openat(&self.0, single(name)?, HANDLE | OFlags::DIRECTORY, Mode::empty()) {
            // The status only improves the message.
            Err(Errno::NOTDIR) if self.status(name).is_err_and(|error| is_foreign(&error)) => {
                Err(foreign(name))
            }
            result => Ok(Self(result?)),
        }
    }

    /// Creates a folder durably, unless an entry of that name exists.
    pub fn create_child(&self, name: &OsStr) -> io::Result<()> {
        match rustix::fs::mkdirat(&self.0, single(name)?, Mode::from_raw_mode(0o777)) {
            Ok(()) | Err(Errno::EXIST) => self.sync(),
            Err(error) => Err(error.into()),
        }
    }

    /// Fails for a symbolic link or a special file.
    pub fn status(&self, name: &OsStr) -> io::Result<Status> {
        Status::of(name, &rustix::fs::statat(&self.0, single(name)?, AtFlags::SYMLINK_NOFOLLOW)?)
    }

    /// Opens a file for reading, and returns its length too. A special file is never opened: a FIFO would block, and a watchdog would start.
    pub fn open_file(&self, name: &OsStr) -> io::Result<(u64, File)> {
        let open = || {
            let handle = rustix::fs::openat(&self.0, single(name)?, HANDLE, Mode::empty())?;
            Status::of(name, &rustix::fs::fstat(&handle)?)?;
            let file = File::open(format!("/proc/self/fd/{}", handle.as_raw_fd()));
            // Without /proc, every object would otherwise seem to be absent.
            if file.is_err() && !Path::new("/proc/self/fd").exists() {
                return Err(io::Error::other("/proc is not mounted"));
            }
            let file = file?;
            Ok((file.metadata()?.len(), file))
        };
        match open() {
            // Another NFS client has replaced or deleted the file between the two steps.
            Err(error) if error.kind() == io::ErrorKind::StaleNetworkFileHandle => open(),
            result => result,
        }
    }

    /// Creates a file for writing. It fails if any entry has that name, even a dangling link.
    pub fn create_file(&self, name: &OsStr, is_direct: bool) -> io::Result<File> {
        let flags = if is_direct { OFlags::DIRECT } else { OFlags::empty() };
        let flags = flags | OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        Ok(rustix::fs::openat(&self.0, single(name)?, flags, Mode::from_raw_mode(0o666))?.into())
    }

    /// If `to` is a link, the link itself is replaced.
    pub fn rename(&self, from: &OsStr, to: &OsStr) -> io::Result<()> {
        Ok(rustix::fs::renameat(&self.0, single(from)?, &self.0, single(to)?)?)
    }

    /// If `name` is a link, the link itself is removed.
    pub fn remove_file(&self, name: &OsStr) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(&self.0, single(name)?, AtFlags::empty())?)
    }

    /// Makes the folder's entries durable.
    pub fn sync(&self) -> io::Result<()> {
        Ok(rustix::fs::fsync(self.readable()?)?)
    }

    /// Returns the names of the entries, without `.` and `..`.
    pub fn names(&self) -> io::Result<impl Iterator<Item = io::Result<OsString>> + use<>> {
        let entries = Dir::new(self.readable()?)?;
        let names = entries.map(|entry| Ok(OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned()));
        Ok(names
            .filter(|name: &io::Result<OsString>| !matches!(name, Ok(name) if name == "." || name == "..")))
    }

    fn readable(&self) -> io::Result<OwnedFd> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Ok(rustix::fs::openat(&self.0, ".", flags, Mode::empty())?)
    }

    /// Returns the type of the file system, as `statfs(2)` numbers it.
    pub fn file_system(&self) -> io::Result<FsWord> {
        Ok(rustix::fs::fstatfs(&self.0)?.f_type)
    }

    /// Returns the line of `/proc/self/mountinfo` that describes the folder's mount.
    pub fn mount(&self) -> io::Result<Option<String>> {
        // Unlike a comparison of paths, an open folder accounts for symbolic links, automounts and stacked mounts.
        let id = self.mount_id()?.to_string();
        let table = fs::read("/proc/self/mountinfo")?;
        Ok(String::from_utf8_lossy(&table)
            .lines()
            .find(|line| line.split(' ').next() == Some(&id))
            .map(String::from))
    }

    /// Returns the number of the folder's mount in `/proc/self/mountinfo`.
    fn mount_id(&self) -> io::Result<u64> {
        let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", self.0.as_raw_fd()))?;
        let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse().ok());
        id.ok_or_else(|| io::Error::other("the kernel does not name the folder's mount"))
    }
}

/// Refuses a name that the kernel would take for a path.
fn single(name: &OsStr) -> io::Result<&OsStr> {
    if name == ".." || name.as_bytes().contains(&b'/') {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("{name:?} is not the name of a file"),
        ));
    }
    Ok(name)
}
