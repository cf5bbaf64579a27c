//! The messages between the daemon and `reader.pl`.
//!
//! A request is one line of JSON. The reply is a series of *frames*: the letter `J` (JSON) or `D` (data), a length of 32
//! bits in network order, and that many bytes. Its last frame is [`Reply::Done`] or [`Reply::Failed`]. Paths and names are
//! in hexadecimal, because they need not be UTF-8.

use serde::{Deserialize, Serialize};

/// The longest frame that the daemon accepts.
pub const FRAME_MAX: usize = 1 << 20;

#[derive(Serialize)]
#[serde(tag = "operation", rename_all = "snake_case")]
pub enum Request {
    /// Boots the appliance. `folder` stands for the root of a lone file system, or is empty.
    Launch { memory_mib: u32, disks: Vec<DiskLayout>, folder: String },
    /// Finds the file systems, and the guest's system among them.
    Survey,
    /// Unmounts everything, so that the disks can get the contents of another point.
    Release,
    /// Forgets all that the appliance has cached of the disks.
    Rescan,
    /// Replies with `Start`.
    Stat { path: String },
    /// Replies with `Start`, and for a folder with at most `limit` `Entries` whose names follow `after`.
    List { path: String, after: String, limit: u32 },
    /// Replies with `Start`, and with the `Data` of a file or a tar archive.
    Get { path: String },
}

/// A disk as the appliance sees it.
#[derive(Clone, PartialEq, Eq, Serialize)]
pub struct DiskLayout {
    pub socket: String,
    pub label: String,
    /// In hexadecimal. Empty unless the guest is a container.
    pub mount_point: String,
    pub sector_size: u32,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    Start(Entry),
    Entries(Vec<Entry>),
    #[serde(skip)]
    Data(Vec<u8>),
    /// The notes name what could not be opened.
    Done {
        notes: Vec<String>,
    },
    Failed {
        kind: FailureKind,
        message: String,
    },
}

#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
pub struct Entry {
    pub name: String,
    pub kind: EntryKind,
    /// In bytes.
    pub size: u64,
    /// In Unix seconds.
    pub modified: Option<i64>,
    /// The exact times of the last changes, which differ in each version of a file.
    pub stamp: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EntryKind {
    File,
    Folder,
    Link,
    Other,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureKind {
    /// The file system has no such file.
    NotFound,
    /// The path names no file system, and the guest's system is not recognized.
    Unrecognized,
    /// The path leads to something that has no contents to send.
    NotAFile,
    /// The file system is encrypted or unknown.
    Closed,
    /// The path is at or below a mount point whose file system is missing, or an archive would include one.
    Unmounted,
    /// libguestfs has failed, and the appliance may have crashed.
    Error,
}
