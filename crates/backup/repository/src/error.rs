//! The errors of all operations.

use serde::{Deserialize, Serialize};

/// The result of an operation on a repository.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why an operation failed. Each message says what happened and what to do.
#[derive(Debug, Clone, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants and their fields")]
pub enum Error {
    #[error("{0}")]
    Invalid(String),
    #[error(
        "there is no backup repository at {location}. Check the location, and that its file system is mounted"
    )]
    NoRepository { location: String },
    #[error("{location} already holds a backup repository. Open it with its key, or choose another location")]
    AlreadyExists { location: String },
    #[error("{location} is not empty: it contains {entry}. Choose an empty directory or prefix")]
    NotEmpty { location: String, entry: String },
    #[error(
        "wrong key for the backup repository at {location}. Use the key or passphrase that it was created with"
    )]
    WrongKey { location: String },
    #[error("the backup repository at {location} has format {format}. Upgrade blockd to read it")]
    UnsupportedFormat { location: String, format: u64 },
    #[error(
        "cannot {action} {object} in {location}: {reason}. Check that the storage is reachable and has free \
         space, then try again"
    )]
    Storage { location: String, action: &'static str, object: String, reason: String },
    #[error(
        "access to {object} in {location} was denied: {reason}. Check the credentials, their permissions and \
         the region"
    )]
    Denied { location: String, object: String, reason: String },
    #[error("{0}. Verify the repository to find the affected backups")]
    Damaged(Damage),
    #[error(
        "backup {backup} is damaged: {damage}. Use another backup. Verify the repository to find all affected \
         backups"
    )]
    DamagedBackup { backup: String, damage: Damage },
    #[error(
        "no space was freed, because the data that backup {backup} needs is unknown: {damage}. Delete that \
         backup, then prune again"
    )]
    PruneBlocked { backup: String, damage: Damage },
    #[error(
        "{0}. It lists data that a prune was deleting. Make sure that no prune is running on any host, then \
         remove this object"
    )]
    DamagedBatch(Damage),
    #[error("backup {backup} does not exist. It may have been pruned. List the backups and choose another")]
    NoSuchBackup { backup: String },
    #[error("backup {backup} is pinned by {}. Remove the pins before you delete it", pins.join(", "))]
    Pinned { backup: String, pins: Vec<String> },
    #[error("backup {backup} cannot be pinned, because its deletion has begun. Use another backup")]
    BeingDeleted { backup: String },
    #[error(
        "the backups of {volume} belong to cluster {owner}, so this cluster may not add to them. Promote the \
         volume on this cluster to take them over, or use another name or repository"
    )]
    NotOwner { volume: String, owner: String },
    #[error(
        "the backup of {volume} was stopped, because it seemed dead to a prune or another process took it \
         over. Run it again"
    )]
    Fenced { volume: String },
    #[error("cannot read the data to back up at offset {offset}: {reason}. Check the volume and try again")]
    Source { offset: u64, reason: String },
    #[error("cannot write the restored data: {reason}. Check the destination and its free space")]
    Sink { reason: String },
    #[error("the operation was cancelled")]
    Cancelled,
}

impl Error {
    /// Whether the same operation may succeed later without any change by the operator.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Storage { .. } | Self::Fenced { .. } | Self::Source { .. } | Self::Sink { .. })
    }

    /// The damaged object, if one caused the error.
    pub fn damage(&self) -> Option<&Damage> {
        match self {
            Self::Damaged(damage)
            | Self::DamagedBatch(damage)
            | Self::DamagedBackup { damage, .. }
            | Self::PruneBlocked { damage, .. } => Some(damage),
            _ => None,
        }
    }

    pub(crate) fn missing(object: &str) -> Self {
        Self::Damaged(Damage { object: object.to_owned(), problem: Problem::Missing })
    }

    pub(crate) fn corrupt(object: &str) -> Self {
        Self::Damaged(Damage { object: object.to_owned(), problem: Problem::Corrupt })
    }
}

/// An object that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error)]
#[error("object {object} is {problem}")]
pub struct Damage {
    /// The object's name, relative to the repository.
    pub object: String,
    /// The defect.
    pub problem: Problem,
}

/// A defect of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Problem {
    /// The object does not exist.
    #[error("missing")]
    Missing,
    /// The object fails authentication or cannot be decoded.
    #[error("corrupt")]
    Corrupt,
}

/// Separates damage, which some callers work around, from all other errors.
pub(crate) fn split_damage<T>(result: Result<T>) -> Result<Result<T, Damage>> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(Error::Damaged(damage)) => Ok(Err(damage)),
        Err(error) => Err(error),
    }
}
