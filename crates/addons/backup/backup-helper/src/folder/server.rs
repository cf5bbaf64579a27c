//! Decides which directories the daemon gets, and carries out its operations on them.
//!
//! The daemon chooses the path and the contents of each file. It must not be able to read `/root/.ssh/config` as the
//! configuration of a repository, or to start a repository in an empty `/etc/cron.d`. So it gets only:
//!
//! - a directory that holds a repository;
//! - an empty directory outside the [system's](is_system_path) own;
//! - the folder [`nas::FOLDER`] of a share.

use super::local::Local;
use super::{Operation, Status};
use crate::nas;
use crate::protocol::{forbidden, reply, reply_with};
use crate::server::spawn;
use os::channel::Channel;
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The folder with the copy of a repository's configuration. It is the first entry that a new repository gets.
const MARKER: &str = "config-copy";
/// The configuration of a repository, and two of its keys. `docs/internals/backup-format.md` specifies them.
const CONFIG: &str = "config";
const CONFIG_KEYS: [&str; 2] = ["\"master_key\"", "\"page_entries\""];
const CONFIG_BYTES_MAX: u64 = 4 << 10;
/// The entries at the top of a repository. With any other, a forged repository could reach its directory's real contents.
const TOP_LEVEL: &str = "batches commits config config-copy damaged data deletions garbage heartbeats locks manifests owners \
                         pins reserve runs spares summaries tables verification waits witnesses";
/// The top-level directories in which the system or its users keep programs and settings, apart from `/lib*`.
const SYSTEM_DIRS: [&str; 15] = [
    "bin", "boot", "dev", "efi", "etc", "home", "opt", "proc", "root", "run", "sbin", "sys", "tmp", "usr",
    "var",
];

/// What the daemon may do in a folder.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Scope {
    /// The top of a share, in which it may only create and open [`nas::FOLDER`].
    Share,
    /// A directory with other contents. The daemon may list it, in order to say why no repository can start there.
    Occupied,
    /// The top of a repository, whose entries have only [certain names](is_top_level_name).
    Repository,
    /// A folder within a repository.
    Inside,
}

impl Scope {
    /// Fails unless the daemon may open or change the entry.
    fn admit(self, name: &OsStr) -> io::Result<&OsStr> {
        match self {
            Scope::Share if name == nas::FOLDER => Ok(name),
            Scope::Repository if is_top_level_name(name) => Ok(name),
            Scope::Inside => Ok(name),
            // The daemon then reports that the directory has no repository.
            Scope::Occupied => Err(Errno::NOENT.into()),
            Scope::Share | Scope::Repository => {
                Err(forbidden(format!("{name:?} is no part of a repository")))
            }
        }
    }
}

/// Returns whether the top level of a repository can have an entry with this name. `#NUMBER` follows it while a file is written.
#[must_use]
pub fn is_top_level_name(name: &OsStr) -> bool {
    let name = name.to_str().unwrap_or_default();
    let (name, number) = name.split_once('#').unwrap_or((name, "1"));
    TOP_LEVEL.split(' ').any(|known| known == name) && number.parse::<u64>().is_ok()
}

/// `path` is absolute, and has no links.
fn is_system_path(path: &Path) -> bool {
    let Some(top) = path.iter().nth(1) else { return true };
    let is_hidden = path.iter().any(|name| name.as_bytes().starts_with(b"."));
    is_hidden || top.as_bytes().starts_with(b"lib") || SYSTEM_DIRS.iter().any(|dir| top == *dir)
}

/// Returns whether the directory is in the root file system of a container or of another installation.
fn is_in_other_system(path: &Path) -> bool {
    let has_system = |dir: &Path| ["etc", "usr"].iter().all(|name| dir.join(name).symlink_metadata().is_ok());
    path.ancestors().filter(|dir| dir.parent().is_some()).any(has_system)
}

fn only_root_can_start(path: &Path) -> io::Error {
    forbidden(format!(
        "only root can start a repository among the system's directories. Choose one below /mnt or /srv, or run on \
         the host: mkdir -p {}",
        path.join(MARKER).display()
    ))
}

/// Either sign is enough, because each may be damaged.
fn holds_repository(folder: &Local) -> io::Result<bool> {
    let if_present = |result: io::Result<Status>| match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    };
    if if_present(folder.status(MARKER.as_ref()))?.is_some_and(|marker| marker.is_folder) {
        return Ok(true);
    }
    if if_present(folder.status(CONFIG.as_ref()))?.is_none_or(|config| config.is_folder) {
        return Ok(false);
    }

    let mut text = Vec::new();
    folder.open_file(CONFIG.as_ref())?.1.take(CONFIG_BYTES_MAX).read_to_end(&mut text)?;
    Ok(CONFIG_KEYS.iter().all(|key| String::from_utf8_lossy(&text).contains(key)))
}

/// Decides what the user `caller` may do in the directory at `path`, which has no links.
fn scope_of(folder: &Local, path: &Path, caller: Option<u32>) -> io::Result<Scope> {
    if is_system_path(path) {
        // The caller could have made the signs of a repository in its own directory, or in one such as /dev/shm.
        let status = folder.stat()?;
        let is_forgeable = Some(status.st_uid) == caller || status.st_mode & 0o1002 == 0o1002;
        if is_forgeable || path.parent().is_none() || !holds_repository(folder)? {
            return Err(only_root_can_start(path));
        }
        return Ok(Scope::Repository);
    }

    if holds_repository(folder)? {
        return Ok(Scope::Repository);
    }
    if is_in_other_system(path) {
        return Err(only_root_can_start(path));
    }
    for name in folder.names()? {
        if name? != "lost+found" {
            // Another host may have started a repository since the check above.
            return Ok(if holds_repository(folder)? { Scope::Repository } else { Scope::Occupied });
        }
    }
    Ok(Scope::Repository)
}

/// Serves `OpenRepository`, until the caller closes the folder.
pub(crate) fn open_repository(channel: &Channel, path: &Path, caller: Option<u32>) -> io::Result<()> {
    let opened =
        Local::open(path).and_then(|folder| Ok((scope_of(&folder, &folder.path()?, caller)?, folder)));
    match opened {
        Ok((scope, folder)) => {
            reply(channel, Ok(()))?;
            serve(channel, &folder, scope)
        }
        Err(error) => reply(channel, Err::<(), _>(error)),
    }
}

/// Serves `CreateRepository`.
pub(crate) fn create_repository(path: &Path) -> io::Result<()> {
    let (parent, name) = Local::open_parent(path)?;
    let real = parent.path()?.join(name);
    // The marker would make the parent a repository. Some file systems ignore case and trailing dots.
    if name.to_string_lossy().to_uppercase().contains(&MARKER.to_uppercase()) {
        return Err(forbidden(format!("the name of its directory must not contain {MARKER}")));
    }
    if is_system_path(&real) || is_in_other_system(&real) {
        return Err(only_root_can_start(&real));
    }
    parent.create_child(name)
}

/// Serves the top of a share, until the caller closes it.
pub(crate) fn serve_share(channel: &Channel, top: Local) -> io::Result<()> {
    serve(channel, &top, Scope::Share)
}

fn serve(channel: &Channel, folder: &Local, scope: Scope) -> io::Result<()> {
    let listable =
        || if scope == Scope::Share { Err(forbidden("the share is not the daemon's")) } else { Ok(folder) };
    loop {
        match channel.receive()? {
            Operation::Child(name) => {
                let inner = if scope == Scope::Share { Scope::Repository } else { Scope::Inside };
                let child = scope.admit(&name).and_then(|name| folder.child(name));
                let served = child.and_then(|child| in_thread(move |channel| serve(channel, &child, inner)));
                reply_with(channel, served)
            }
            Operation::CreateChild(name) => {
                reply(channel, scope.admit(&name).and_then(|name| folder.create_child(name)))
            }
            Operation::Status(name) => reply(channel, listable().and_then(|folder| folder.status(&name))),
            Operation::OpenFile(name) => {
                reply_with(channel, scope.admit(&name).and_then(|name| folder.open_file(name)))
            }
            Operation::CreateFile { name, is_direct } => {
                let file = scope.admit(&name).and_then(|name| folder.create_file(name, is_direct));
                reply_with(channel, file.map(|file| ((), file)))
            }
            Operation::Rename { from, to } => {
                reply(channel, scope.admit(&from).and_then(|from| folder.rename(from, scope.admit(&to)?)))
            }
            Operation::RemoveFile(name) => {
                reply(channel, scope.admit(&name).and_then(|name| folder.remove_file(name)))
            }
            Operation::Sync => reply(channel, folder.sync()),
            Operation::Names => {
                let names = listable().and_then(Local::names);
                reply_with(
                    channel,
                    names.and_then(|names| in_thread(move |channel| send_names(channel, names))),
                )
            }
            Operation::FileSystem => reply(channel, folder.file_system()),
            Operation::Mount => reply(channel, folder.mount()),
        }?;
    }
}

/// Runs `work` on one end of a new channel, and returns the reply that carries the other end.
fn in_thread(work: impl FnOnce(&Channel) -> io::Result<()> + Send + 'static) -> io::Result<((), Channel)> {
    let (ours, theirs) = Channel::pair()?;
    spawn(move || work(&ours))?;
    Ok(((), theirs))
}

fn send_names(channel: &Channel, names: impl Iterator<Item = io::Result<OsString>>) -> io::Result<()> {
    for name in names {
        reply(channel, name.map(Some))?;
    }
    reply(channel, Ok(None::<OsString>))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::folder::{Folder, is_foreign};
    use std::fs;
    use std::io::Write;

    fn remote(path: &Path, scope: Scope) -> Folder {
        let folder = Local::open(path).unwrap();
        Folder::remote(in_thread(move |channel| serve(channel, &folder, scope)).unwrap().1)
    }

    #[test]
    fn a_repository_starts_only_in_an_empty_directory_outside_the_system() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Local::open(dir.path()).unwrap();
        let scope_at = |path: &str| scope_of(&folder, path.as_ref(), None).ok();
        assert_eq!(scope_at("/tank/backups"), Some(Scope::Repository));
        for path in ["/", "/etc/cron.d", "/lib64/x", "/srv/home/ann/.ssh"] {
            assert_eq!(scope_at(path), None, "{path}");
        }
        assert!(create_repository("/usr/../etc/blockd-test".as_ref()).is_err());

        fs::write(dir.path().join("config"), "Host *").unwrap();
        assert_eq!([scope_at("/srv/ssh"), scope_at("/root/ssh")], [Some(Scope::Occupied), None]);

        fs::create_dir(dir.path().join(MARKER)).unwrap();
        assert_eq!([scope_at("/var/backups/blockd"), scope_at("/")], [Some(Scope::Repository), None]);
        let owner = rustix::process::geteuid().as_raw();
        assert!(scope_of(&folder, "/var/lib/blockd-backup".as_ref(), Some(owner)).is_err());
    }

    #[test]
    fn the_daemon_reaches_no_entry_outside_its_scope() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("blockd/data")).unwrap();
        fs::write(dir.path().join("secret"), "").unwrap();
        std::os::unix::fs::symlink("../secret", dir.path().join("blockd/config")).unwrap();

        for scope in [Scope::Share, Scope::Occupied] {
            let top = remote(dir.path(), scope);
            assert!(top.open_file("secret".as_ref()).is_err() && top.remove_file("secret".as_ref()).is_err());
            assert!(top.create_file("new".as_ref(), false).is_err());
            assert!(top.rename("secret".as_ref(), "blockd".as_ref()).is_err());
        }

        let root = remote(dir.path(), Scope::Share).child("blockd".as_ref()).unwrap();
        assert!(root.open_file("config".as_ref()).is_err_and(|error| is_foreign(&error)));
        for name in [".profile", "etc", "config#x.conf"] {
            assert!(root.create_file(name.as_ref(), false).is_err(), "{name}");
        }
        let data = root.child("data".as_ref()).unwrap();
        assert!(data.child("..".as_ref()).is_err() && data.open_file("../../secret".as_ref()).is_err());
    }

    #[test]
    fn a_remote_folder_behaves_like_a_local_one() {
        let dir = tempfile::tempdir().unwrap();
        let folder = remote(dir.path(), Scope::Inside);
        folder.create_file("a#1".as_ref(), false).unwrap().write_all(b"abc").unwrap();
        folder.rename("a#1".as_ref(), "a".as_ref()).unwrap();
        folder.sync().unwrap();

        let (length, file) = folder.open_file("a".as_ref()).unwrap();
        assert_eq!((length, io::read_to_string(file).unwrap().as_str()), (3, "abc"));
        assert_eq!(folder.names().unwrap().collect::<io::Result<Vec<_>>>().unwrap(), ["a"]);
        assert_eq!(folder.mount().unwrap(), Folder::open(dir.path()).unwrap().mount().unwrap());
        folder.remove_file("a".as_ref()).unwrap();
        assert_eq!(folder.status("a".as_ref()).err().unwrap().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn a_helper_that_has_gone_makes_nothing_look_absent() {
        let (ours, theirs) = Channel::pair().unwrap();
        let (list, cut_off) = Channel::pair().unwrap();
        reply(&cut_off, Ok(Some(OsString::from("a")))).unwrap();
        reply_with(&theirs, Ok(((), list))).unwrap();
        let folder = Folder::remote(ours);
        let names = folder.names().unwrap();
        drop((theirs, cut_off));

        assert!(names.collect::<io::Result<Vec<_>>>().is_err());
        assert_eq!(folder.status("a".as_ref()).err().unwrap().kind(), io::ErrorKind::Other);
    }
}
