//! An open folder of a repository, through which no operation can reach a file outside of it.
//!
//! A repository's files belong to root: an NFS server admits root, and a daemon's user has another number on each host. The
//! packaged daemon therefore has only a channel for each folder, and the helper makes the system calls. The daemon reads and
//! writes the files by itself, through descriptors.

mod local;
pub(crate) mod server;

pub use server::is_top_level_name;

use crate::protocol::{self, Request};
use local::Local;
use os::channel::Channel;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Mutex};

/// How the text of an error about a link or a special file ends.
pub const FOREIGN_ENTRY: &str =
    "is a symbolic link or a special file, which could lead to this host's own files";

/// An entry that blockd refuses to use.
#[derive(Debug, thiserror::Error)]
#[error("{name:?} {FOREIGN_ENTRY}")]
pub(crate) struct Foreign {
    pub name: OsString,
}

/// Returns whether a symbolic link or a special file has caused the error.
#[must_use]
pub fn is_foreign(error: &io::Error) -> bool {
    matches!(error.get_ref(), Some(cause) if cause.is::<Foreign>())
}

/// A regular file or a folder.
#[derive(Serialize, Deserialize)]
pub struct Status {
    /// Whether it is a folder.
    pub is_folder: bool,
    /// The length in bytes.
    pub size: u64,
    /// The time of the last change, in milliseconds since 1970.
    pub modified_ms: i64,
}

/// A message on the channel of a folder. Each is the method of [`Folder`] with the same name.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Operation {
    Child(OsString),
    CreateChild(OsString),
    Status(OsString),
    OpenFile(OsString),
    CreateFile { name: OsString, is_direct: bool },
    Rename { from: OsString, to: OsString },
    RemoveFile(OsString),
    Sync,
    Names,
    FileSystem,
    Mount,
}

/// An open folder. Its methods take the name of one entry, and refuse a path. They block for as long as the file system does.
///
/// Each method fails with the error of its system call, with one that [`is_foreign`], or because the helper refuses or has gone.
#[derive(Clone)]
pub struct Folder(Arc<Kind>);

enum Kind {
    Local(Local),
    Remote(Remote),
}

/// The lock keeps each reply with its operation.
struct Remote(Mutex<Channel>);

impl Remote {
    fn exchange<T>(&self, operation: &Operation, receive: fn(&Channel) -> io::Result<T>) -> io::Result<T> {
        let channel = os::locked(&self.0);
        channel.send(operation, None).map_err(protocol::unreachable)?;
        receive(&channel)
    }

    fn ask<T: DeserializeOwned>(&self, operation: &Operation) -> io::Result<T> {
        Ok(self.exchange(operation, protocol::receive)?.0)
    }

    fn open<T: DeserializeOwned>(&self, operation: &Operation) -> io::Result<(T, OwnedFd)> {
        self.exchange(operation, protocol::receive_descriptor)
    }
}

#[expect(clippy::missing_errors_doc, reason = "the type describes them")]
impl Folder {
    pub(crate) fn local(folder: Local) -> Folder {
        Folder(Arc::new(Kind::Local(folder)))
    }

    pub(crate) fn remote(channel: Channel) -> Folder {
        Folder(Arc::new(Kind::Remote(Remote(Mutex::new(channel)))))
    }

    /// Opens an absolute path with the rights of this process. It follows only links that no server can have made.
    pub fn open(path: &Path) -> io::Result<Folder> {
        Local::open(path).map(Folder::local)
    }

    /// Like [`Folder::open`], for the directory of a repository. It uses the helper if this process has one.
    pub fn open_repository(path: &Path) -> io::Result<Folder> {
        if !protocol::is_configured() {
            return Folder::open(path);
        }
        let channel = protocol::send_to_service(&Request::OpenRepository { path: path.into() })?;
        protocol::receive::<()>(&channel)?;
        Ok(Folder::remote(channel))
    }

    /// Creates the directory of a repository durably, unless an entry of that name exists. Its parent must exist.
    pub fn create_repository(path: &Path) -> io::Result<()> {
        if !protocol::is_configured() {
            let (parent, name) = Local::open_parent(path)?;
            return parent.create_child(name);
        }
        let channel = protocol::send_to_service(&Request::CreateRepository { path: path.into() })?;
        protocol::receive::<()>(&channel).map(drop)
    }

    /// Opens a folder in this one.
    pub fn child(&self, name: &OsStr) -> io::Result<Folder> {
        match &*self.0 {
            Kind::Local(folder) => folder.child(name).map(Folder::local),
            Kind::Remote(folder) => {
                Ok(Folder::remote(folder.open::<()>(&Operation::Child(name.into()))?.1.into()))
            }
        }
    }

    /// Creates a folder durably, unless an entry of that name exists.
    pub fn create_child(&self, name: &OsStr) -> io::Result<()> {
        match &*self.0 {
            Kind::Local(folder) => folder.create_child(name),
            Kind::Remote(folder) => folder.ask(&Operation::CreateChild(name.into())),
        }
    }

    /// Describes an entry.
    pub fn status(&self, name: &OsStr) -> io::Result<Status> {
        match &*self.0 {
            Kind::Local(folder) => folder.status(name),
            Kind::Remote(folder) => folder.ask(&Operation::Status(name.into())),
        }
    }

    /// Opens a file for reading, and returns its length in bytes too. A FUSE mount would tell only root that length.
    pub fn open_file(&self, name: &OsStr) -> io::Result<(u64, File)> {
        match &*self.0 {
            Kind::Local(folder) => folder.open_file(name),
            Kind::Remote(folder) => {
                folder.open(&Operation::OpenFile(name.into())).map(|(length, file)| (length, file.into()))
            }
        }
    }

    /// Creates a file for writing, with `O_DIRECT` if it `is_direct`. It fails if any entry has that name, even a dangling link.
    pub fn create_file(&self, name: &OsStr, is_direct: bool) -> io::Result<File> {
        match &*self.0 {
            Kind::Local(folder) => folder.create_file(name, is_direct),
            Kind::Remote(folder) => {
                Ok(folder.open::<()>(&Operation::CreateFile { name: name.into(), is_direct })?.1.into())
            }
        }
    }

    /// Renames an entry. If `to` is a link, the link itself is replaced.
    pub fn rename(&self, from: &OsStr, to: &OsStr) -> io::Result<()> {
        match &*self.0 {
            Kind::Local(folder) => folder.rename(from, to),
            Kind::Remote(folder) => folder.ask(&Operation::Rename { from: from.into(), to: to.into() }),
        }
    }

    /// Removes a file. If `name` is a link, the link itself is removed.
    pub fn remove_file(&self, name: &OsStr) -> io::Result<()> {
        match &*self.0 {
            Kind::Local(folder) => folder.remove_file(name),
            Kind::Remote(folder) => folder.ask(&Operation::RemoveFile(name.into())),
        }
    }

    /// Makes the folder's entries durable.
    pub fn sync(&self) -> io::Result<()> {
        match &*self.0 {
            Kind::Local(folder) => folder.sync(),
            Kind::Remote(folder) => folder.ask(&Operation::Sync),
        }
    }

    /// Returns the names of the entries, without `.` and `..`. The list is complete unless one of its items is an error.
    pub fn names(&self) -> io::Result<Box<dyn Iterator<Item = io::Result<OsString>>>> {
        let folder = match &*self.0 {
            Kind::Local(folder) => return Ok(Box::new(folder.names()?)),
            Kind::Remote(folder) => folder,
        };
        // The list ends with `None`, so a helper that dies cannot make it look shorter.
        let list = Channel::from(folder.open::<()>(&Operation::Names)?.1);
        Ok(Box::new(std::iter::from_fn(move || protocol::receive(&list).map(|(name, _)| name).transpose())))
    }

    /// Returns the type of the file system, as `statfs(2)` numbers it.
    pub fn file_system(&self) -> io::Result<rustix::fs::FsWord> {
        match &*self.0 {
            Kind::Local(folder) => folder.file_system(),
            Kind::Remote(folder) => folder.ask(&Operation::FileSystem),
        }
    }

    /// Returns the line of `proc_pid_mountinfo(5)` for the folder's mount. A share that blockd has mounted has none.
    pub fn mount(&self) -> io::Result<Option<String>> {
        match &*self.0 {
            Kind::Local(folder) => folder.mount(),
            Kind::Remote(folder) => folder.ask(&Operation::Mount),
        }
    }
}
