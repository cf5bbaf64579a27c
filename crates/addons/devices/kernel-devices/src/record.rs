//! The state of one mapping, as `blockd-map` publishes it for `blockctl` and for its own successor.
//!
//! Mappers outlive package upgrades, so a newer `blockctl` must be able to read an older record. Give new fields a
//! default.

use client::control::ControlError;
use grpc::v1::ErrorDetail;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::{Path, PathBuf};

/// The directory of the links, unless [`Options::link_dir`] names another.
pub const DEFAULT_LINK_DIR: &str = "/dev/blockd";

/// The kernel interface behind a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Method {
    /// blockd serves the device's requests through io_uring.
    Ublk,
    /// The kernel's NBD client is connected to blockd's Unix socket.
    Nbd,
    /// A loop device is backed by a FUSE file, which `blockd-map` serves over NBD.
    Fuse,
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// The options that the user has requested.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Options {
    /// `None` selects the best method that works.
    pub method: Option<Method>,
    /// Whether the device refuses writes. A snapshot's device always does.
    pub read_only: bool,
    /// Whether udev must leave the device's contents alone.
    pub no_scan: bool,
    /// The absolute path of the directory that gets the link to the device.
    pub link_dir: PathBuf,
    /// Set if the mapping service or the share daemon has made the mapping.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published: Option<Published>,
    /// The id of the volume or snapshot that had the mapping's name when it was mapped, if that is known. A device
    /// stays with its volume even if the name passes to another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The local sockets of metads, from which a mapping that is not published learns when to freeze for a snapshot.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub metads: Vec<String>,
    /// The absolute path of a file without which writes stay on this host. It requires [`Method::Fuse`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner_file: Option<PathBuf>,
    /// Whether writes also reach the volume before `owner_file` has first appeared.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub first_owner: bool,
}

impl Options {
    /// Returns the options for the server of a share, to which the volume is published as `host`. The device holds its
    /// requests while it is fenced or out of space, until it is removed.
    #[must_use]
    pub fn for_share(host: &str, metads: Vec<String>, link_dir: PathBuf) -> Options {
        let credential = PathBuf::new();
        let published =
            Published { host: host.into(), credential, remote: false, snapshot: None, is_share: true };
        Options {
            method: None,
            read_only: false,
            no_scan: true,
            link_dir,
            published: Some(published),
            target: None,
            metads,
            owner_file: None,
            first_owner: false,
        }
    }

    /// Returns whether [`Options::for_share`] has made the options.
    #[must_use]
    pub fn is_share(&self) -> bool {
        self.published.as_ref().is_some_and(|published| published.is_share)
    }

    /// Returns the publication, if the mapping service has made the mapping.
    pub fn of_orchestrator(&self) -> Option<&Published> {
        self.published.as_ref().filter(|published| !published.is_share)
    }

    /// Returns whether the device reaches the storage hosts over the network, without a local blockd.
    pub fn is_remote(&self) -> bool {
        self.published.as_ref().is_some_and(|published| published.remote)
    }

    /// Returns whether the device shows a snapshot, and keeps writes on this host.
    pub fn has_overlay(&self) -> bool {
        matches!(self.published, Some(Published { snapshot: Some(Snapshot { has_overlay: true, .. }), .. }))
    }

    /// Returns whether the mapping service of a container has made the mapping. No other service selects NBD.
    pub fn is_in_container(&self) -> bool {
        self.is_remote() && self.method == Some(Method::Nbd)
    }
}

/// How a mapping reaches a volume that an orchestrator has published to this host.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Published {
    /// The host's name in the orchestrator.
    pub host: String,
    /// The directory in which the mapping service stores the credential.
    pub credential: PathBuf,
    /// Whether the mapper connects to storage nodes over the network, instead of to a local blockd.
    pub remote: bool,
    /// The snapshot that the device shows in place of the volume.
    pub snapshot: Option<Snapshot>,
    /// Whether the device belongs to the server of a share. It then uses [`Options::metads`] instead of a credential.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_share: bool,
}

/// A snapshot of a mapping's volume. The id reveals if its name passes to another snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Snapshot {
    /// The name, without the volume.
    pub name: String,
    /// The snapshot's ID, as metad reports it.
    pub id: Vec<u8>,
    /// Whether the device accepts writes, which stay on this host.
    pub has_overlay: bool,
}

/// The lifecycle state of a mapping.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// The device is not usable yet.
    Starting,
    /// The device works.
    Connected,
    /// Requests wait until blockd is back.
    Reconnecting,
    /// The volume has changed behind the device, so all requests fail.
    Fenced,
    /// The device was removed by someone else, or its server is gone.
    Failed,
    /// There is no device. The record remains so that a restart of the service maps the volume again.
    Stopped,
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// A kernel block device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Device {
    /// The interface behind the device.
    pub method: Method,
    /// The number in the device's name.
    pub index: u32,
}

impl Device {
    /// Returns the kernel's name, such as `nbd64`.
    pub fn name(self) -> String {
        let prefix = match self.method {
            Method::Ublk => "ublkb",
            Method::Nbd => "nbd",
            Method::Fuse => "loop",
        };
        format!("{prefix}{}", self.index)
    }

    /// Returns the path of the device node.
    #[must_use]
    pub fn path(self) -> PathBuf {
        Path::new("/dev").join(self.name())
    }

    /// Returns the device's directory in sysfs.
    pub fn sysfs(self) -> PathBuf {
        Path::new("/sys/block").join(self.name())
    }

    /// Returns the sysfs directories of the device and of its partitions.
    pub fn sysfs_with_partitions(self) -> Vec<PathBuf> {
        let entries = self.sysfs().read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
        std::iter::once(self.sysfs()).chain(entries.filter(|path| path.join("partition").exists())).collect()
    }
}

/// Why a mapping is not connected, or not up to date.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "the fields are those of `ErrorDetail`")]
pub enum Problem {
    /// blockd refused to open the volume.
    Refused { code: u32, exit_code: u32, message: String, cause: String, fix: String },
    /// Anything else.
    Other(String),
}

impl From<ControlError> for Problem {
    fn from(error: ControlError) -> Problem {
        match error {
            ControlError::Refused(detail) => Problem::from(*detail),
            other => Problem::Other(other.to_string()),
        }
    }
}

impl From<ErrorDetail> for Problem {
    fn from(ErrorDetail { code, exit_code, message, cause, fix, .. }: ErrorDetail) -> Problem {
        Problem::Refused { code, exit_code, message, cause, fix }
    }
}

impl From<anyhow::Error> for Problem {
    fn from(error: anyhow::Error) -> Problem {
        Problem::Other(format!("{error:#}"))
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Problem::Refused { message, cause, .. } if !cause.is_empty() => write!(f, "{message}: {cause}"),
            Problem::Refused { message, .. } | Problem::Other(message) => f.write_str(message),
        }
    }
}

/// The contents of a mapping's `state.json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Record {
    /// Identifies the device to blockd and to the kernel. A new device gets a new id, because it has no cached data.
    pub id: u64,
    /// The options that the user has requested.
    pub options: Options,
    /// Whether to keep trying if the device cannot be created. It is false if a command is waiting for the result.
    pub retry: bool,
    /// The lifecycle state.
    pub phase: Phase,
    /// The device. While the phase is `Starting`, it may not exist yet.
    pub device: Option<Device>,
    /// The device's size in bytes.
    pub size: u64,
    /// Whether the device cannot change the volume.
    pub read_only: bool,
    /// Whether the kernel can change the device's size.
    pub resizable: bool,
    /// The process id of the blockd for which the recovery of a ublk device has been started but not ended.
    pub recovering_for: Option<u32>,
    /// The latest problem, while it lasts.
    pub problem: Option<Problem>,
}

impl Record {
    /// Returns the record of a mapping that has no device yet, with a random ID.
    pub fn new(options: Options, retry: bool) -> std::io::Result<Record> {
        Ok(Record {
            id: os::random_u64()?,
            read_only: options.read_only,
            options,
            retry,
            phase: Phase::Starting,
            device: None,
            size: 0,
            resizable: true,
            recovering_for: None,
            problem: None,
        })
    }

    /// Returns whether the kernel must refuse writes to the device.
    pub fn is_write_protected(&self) -> bool {
        self.read_only && !self.options.has_overlay()
    }

    /// Returns the text by which blockd and the kernel know this mapping (see `devices.proto`).
    pub fn label(&self) -> String {
        format!("blockd-mapping-{:016x}", self.id)
    }
}
