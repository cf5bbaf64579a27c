//! The mapping service, through which a container orchestrator maps volumes on a host.
//!
//! The orchestrator's plugin runs in a container that can be replaced at any time, so it must not own devices. It asks
//! `blockd-map serve` on the host instead, with a [`Client`]. The service keeps its state in files. Like `blockctl
//! volume attach --device`, it starts one mapper per device, and those outlive it.
//! On a host without the package, the service has a container of its own: see `blockd-map serve --container`.
//! The service also runs the relays through which the host mounts [`shares`].
//!
//! Each call is one connection with one line of JSON in each direction. The plugin and the host's package are upgraded
//! separately, so give new fields a default.

mod caller;
pub mod shares;
pub mod worker;

pub use crate::record::Phase as State;
pub use caller::Client;
pub use shares::{Relay, RelayRequest};

use crate::commands;
use crate::record::Problem;
use errors::ErrorCode;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The socket of the packaged service.
pub const DEFAULT_SOCKET: &str = "/run/blockd-map/service.sock";

/// Describes the service and its host.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Info {
    /// The version of `blockd-map`.
    pub version: String,
    /// The name of the storage node, if the host is one.
    pub node: Option<String>,
}

/// The arguments of [`Client::map`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MapRequest {
    /// The volume's name, which also names the mapping.
    pub volume: String,
    /// The name under which the volume is published to this host.
    pub host: String,
    /// The name of a snapshot of the volume, without the volume. The device then shows it, read-only.
    pub snapshot: Option<String>,
}

/// The block device of a mapping.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Device {
    /// The device node, such as `/dev/nbd64`. It is empty while the mapping has no device, which is possible only in
    /// the states `Starting` and `Failed`.
    pub path: PathBuf,
    /// The size in bytes.
    pub size: u64,
    /// Whether the device cannot change the volume. It then refuses writes, unless it has an overlay.
    pub read_only: bool,
    /// Whether [`Client::map_with_overlay`] has created the device.
    #[serde(default)]
    pub has_overlay: bool,
    /// The lifecycle state. It is never `Stopped`.
    pub state: State,
}

/// The cause of an [`Error`], as far as a caller can act on it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    /// The volume is not published to this host for writing, or the share is not given to it.
    NotPublished,
    /// The device is mounted or open, or the volume is mapped in another way.
    InUse,
    /// The device is fenced or has failed. It must be unmapped.
    Fenced,
    /// The service or the cluster does not respond. Try again.
    Unavailable,
    /// Anything else.
    #[serde(other)]
    Other,
}

/// A failed call.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The cause.
    pub kind: ErrorKind,
    /// The description for the user.
    pub message: String,
}

impl Error {
    /// Returns an error of this kind.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Error {
        Error { kind, message: message.into() }
    }

    /// Returns an error of the kind [`ErrorKind::Other`].
    #[must_use]
    pub fn other(message: String) -> Error {
        Error::new(ErrorKind::Other, message)
    }
}

impl From<Problem> for Error {
    fn from(problem: Problem) -> Error {
        match &problem {
            Problem::Refused { code, exit_code, fix, .. } => {
                let kind = match ErrorCode::received(*code) {
                    ErrorCode::NOT_FOUND | ErrorCode::NOT_PUBLISHED => ErrorKind::NotPublished,
                    _ if *exit_code == u32::from(errors::exit::STATE) => ErrorKind::Unavailable,
                    _ => ErrorKind::Other,
                };
                Error::new(
                    kind,
                    if fix.is_empty() { problem.to_string() } else { format!("{problem}; {fix}") },
                )
            }
            Problem::Other(message) => Error::new(ErrorKind::Unavailable, message),
        }
    }
}

impl From<commands::Error> for Error {
    fn from(error: commands::Error) -> Error {
        use commands::Error::{Broken, InUse, NotCreated, NotFlushed, Unfinished};
        let message = error.to_string();
        match error {
            NotCreated(problem @ Problem::Refused { .. }) => problem.into(),
            Broken { .. } => Error::new(ErrorKind::Fenced, message + "; unmap it first"),
            InUse { .. } => Error::new(ErrorKind::InUse, message),
            NotFlushed { .. } => Error::new(ErrorKind::Unavailable, message),
            Unfinished { log, .. } => Error::new(ErrorKind::Unavailable, format!("{message}; see {log}")),
            _ => Error::other(message),
        }
    }
}

/// The line that a client sends. The response is the JSON of a `Result` with an [`Error`].
#[derive(Serialize, Deserialize)]
#[serde(tag = "call", rename_all = "snake_case")]
#[expect(missing_docs, reason = "each variant is the method of `Client` with its name")]
pub enum Call {
    SetCredential { files: BTreeMap<String, String> },
    Info,
    Map(MapRequest),
    MapWithOverlay(MapRequest),
    Get { volume: String },
    Resize { volume: String, size: u64 },
    Unmap { volume: String, force: bool },
    Relay(RelayRequest),
}
