//! The files through which `blockctl` and `blockd-map` communicate.
//!
//! Each mapping has the directory `map/INSTANCE` beside blockd's admin socket (see [`Directory::instance`]):
//!
//! | file | writer | purpose |
//! | --- | --- | --- |
//! | `state.json` | `blockctl` creates it, then the mapper | the [`Record`], replaced atomically |
//! | `alive` | the mapper | holds its process id, and is locked for as long as it runs |
//! | `unmap` | `blockctl` | exists if the device must be removed, so that the request survives a crash |
//! | `wake` | `blockctl` | a FIFO that makes the mapper look for `unmap`, and a remote one ask metad about its volume |
//! | `keeper` | the mapper | the socket from which the next mapper gets the connection of a FUSE device |
//! | `keeper.pid` | the mapper | like `alive`, for the process behind that socket |
//! | `frozen` | `blockd-map --freeze` | names the partitions that must be thawed |
//! | `overlay`, `overlay.states` | the mapper | the writes that stay on this host |
//! | `arrived` | the mapper | shows that a first owner has seen its owner file |
//! | `proof` | the mapper | shows when the device of a share last had its volume |
//! | `log` | the mapper | its log, unless systemd runs it |
//!
//! Commands for one name are serialized by a lock on the directory itself.

use crate::record::Record;
use os::files;
use rustix::fs::{CWD, Mode};
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The names of the files of an overlay: its data, and the states of its blocks.
pub const OVERLAY_FILES: [&str; 2] = ["overlay", "overlay.states"];

const STATE: &str = "state.json";
/// How long a new mapper waits for the lock on `alive`. [`Directory::has_mapper`] holds that lock for an instant.
const ALIVE_WAIT: Duration = Duration::from_secs(1);

/// Returns whether `name` has the form `[PROJECT/]VOLUME[@SNAPSHOT]`. It is then a safe relative path.
pub fn is_valid_name(name: &str) -> bool {
    let (project, rest) = name.split_once('/').map_or((None, name), |(project, rest)| (Some(project), rest));
    project.into_iter().chain(rest.splitn(2, '@')).all(|part| {
        part.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '_')
            && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    })
}

/// Reverses [`Directory::instance`].
pub fn name_of_instance(instance: &str) -> String {
    instance.replace(':', "/")
}

/// Returns the directory of all mappings of the blockd with this admin socket.
pub fn root(admin_socket: &Path) -> PathBuf {
    admin_socket.with_file_name("map")
}

/// Treats a missing file as success.
pub fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// The directory of one mapping. It need not exist.
#[derive(Clone, Debug)]
pub struct Directory {
    /// `VOLUME` or `VOLUME@SNAPSHOT`.
    pub name: String,
    /// The name as it appears in file names and in the systemd unit. A colon replaces the slash after a project,
    /// because a unit's name can contain neither a slash nor the plus sign of [`proto::names::to_file_name`].
    pub instance: String,
    /// The admin socket of the blockd that serves the volume.
    pub admin_socket: PathBuf,
    /// The directory itself, which is beside that socket.
    pub path: PathBuf,
}

impl Directory {
    /// Returns `None` if the name is invalid.
    pub fn new(admin_socket: &Path, name: &str) -> Option<Directory> {
        let instance = name.replace('/', ":");
        let path = root(admin_socket).join(&instance);
        let admin_socket = admin_socket.into();
        is_valid_name(name).then(|| Directory { name: name.into(), instance, admin_socket, path })
    }

    /// Reads the record. Returns `None` if there is none.
    pub fn load(&self) -> io::Result<Option<Record>> {
        let text = files::read_optional(&self.path.join(STATE))?;
        Ok(text.as_deref().map(serde_json::from_str).transpose()?)
    }

    /// Replaces the record atomically.
    pub fn save(&self, record: &Record) -> io::Result<()> {
        files::replace(&self.path, STATE, &serde_json::to_string_pretty(record)?)
    }

    /// Creates the directory and takes the lock for commands. Returns `None` if the deadline passes first.
    pub fn lock(&self, deadline: Instant) -> io::Result<Option<File>> {
        loop {
            fs::create_dir_all(&self.path)?;
            let directory = match File::open(&self.path) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                opened => opened?,
            };
            if !files::lock(&directory, deadline.saturating_duration_since(Instant::now()))? {
                return Ok(None);
            }
            // The previous holder may have removed the directory.
            let locked = directory.metadata()?.ino();
            if self.path.metadata().is_ok_and(|current| current.ino() == locked) {
                return Ok(Some(directory));
            }
        }
    }

    /// Makes this process the mapping's mapper, until the file is closed. Returns `None` if there is another.
    pub fn become_mapper(&self) -> io::Result<Option<File>> {
        fs::create_dir_all(&self.path)?;
        let mut alive = File::options().create(true).append(true).open(self.path.join("alive"))?;
        if !files::lock(&alive, ALIVE_WAIT)? {
            return Ok(None);
        }
        alive.set_len(0)?;
        writeln!(alive, "{}", std::process::id())?;
        Ok(Some(alive))
    }

    /// Returns whether a process holds the lock of [`Self::become_mapper`].
    pub fn has_mapper(&self) -> bool {
        let alive = File::open(self.path.join("alive"));
        alive.is_ok_and(|alive| matches!(alive.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    /// Creates the FIFO and returns its path. The mapper must open it before it calls [`Self::unmap_requested`].
    pub fn create_fifo(&self) -> io::Result<PathBuf> {
        let path = self.path.join("wake");
        ignore_missing(fs::remove_file(&path))?;
        rustix::fs::mkfifoat(CWD, &path, Mode::RUSR | Mode::WUSR)?;
        Ok(path)
    }

    /// Asks the mapper to remove its device. The request stays if no mapper is running.
    pub fn request_unmap(&self) -> io::Result<()> {
        File::create(self.path.join("unmap"))?;
        self.wake();
        Ok(())
    }

    /// Makes the mapper look for a request to unmap, and for a new size.
    pub fn wake(&self) {
        // This fails if no mapper is listening. The next one does the same work when it starts.
        let fifo = File::options().write(true).custom_flags(libc::O_NONBLOCK).open(self.path.join("wake"));
        let _ = fifo.and_then(|mut fifo| fifo.write_all(&[0]));
    }

    /// Returns whether [`Self::request_unmap`] has been called since the last [`Self::clear`].
    pub fn unmap_requested(&self) -> bool {
        self.path.join("unmap").exists()
    }

    /// Deletes the record, and then its overlay and the request to unmap it.
    pub fn clear(&self) -> io::Result<()> {
        let mut names = [STATE].into_iter().chain(OVERLAY_FILES).chain(["arrived", "unmap"]);
        names.try_for_each(|name| ignore_missing(fs::remove_file(self.path.join(name))))
    }

    /// Returns the path of the file that records that the guest has arrived on this host, and so has an owner file.
    pub fn arrived(&self) -> PathBuf {
        self.path.join("arrived")
    }

    /// Returns the path of the file that [`crate::read_proof`] reads.
    pub fn proof(&self) -> PathBuf {
        self.path.join("proof")
    }

    /// Returns the path of the log of a mapper that does not run under systemd.
    pub fn log(&self) -> PathBuf {
        self.path.join("log")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_leave_the_directory_or_pass_for_an_option() {
        for name in ["v", "vm-100-disk-0@before.upgrade", "_a", "lab/v", "lab/v@s"] {
            assert!(is_valid_name(name), "{name}");
        }
        for name in ["", "..", ".udev", "-a", "a@", "@a", "a@b@c", "a b", "a\n", "a:b"] {
            assert!(!is_valid_name(name), "{name:?}");
        }
        for name in ["/a", "a/", "../a", "a/..", "a/.", "a//b", "a/b/c", "a@b/c", "a/b@c/d", "-a/b"] {
            assert!(!is_valid_name(name), "{name:?}");
        }
    }

    #[test]
    fn commands_and_mappers_exclude_their_own_kind_only() {
        let run = tempfile::tempdir().unwrap();
        let directory = Directory::new(&run.path().join("admin.sock"), "v").unwrap();
        let command = directory.lock(Instant::now()).unwrap();
        assert!(command.is_some() && directory.lock(Instant::now()).unwrap().is_none());
        assert!(!directory.has_mapper());
        let mapper = directory.become_mapper().unwrap();
        assert!(mapper.is_some() && directory.has_mapper());
    }
}
