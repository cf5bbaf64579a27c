//! The errors of all operations.

use backup_helper::folder::FOREIGN_ENTRY;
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
        "there is no backup repository at {location}. Check the location, and that every host mounts the same file system there"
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
    #[error("cannot {action} {object} in {location}: {reason}. {}", Obstacle::of(.reason).advice())]
    Storage { location: String, action: &'static str, object: String, reason: String },
    #[error("the backup repository at {location} does not respond. {}", Obstacle::Outage.advice())]
    Unresponsive { location: String },
    #[error("cannot mount {location}: {reason}. {advice}")]
    Mount { location: String, reason: String, advice: &'static str },
    #[error(
        "access to {object} in {location} was denied: {reason}. Check the credentials, their permissions and \
         the region"
    )]
    Denied { location: String, object: String, reason: String },
    #[error("{0}. Verify the repository to find the affected backups")]
    Damaged(Damage),
    #[error(
        "backup {backup} is damaged: {damage}. Verify the repository, which repairs what it can and names all \
         affected backups"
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
    Source { offset: u64, kind: std::io::ErrorKind, reason: String },
    #[error("cannot write the restored data: {reason}. Check the destination and its free space")]
    Sink { kind: std::io::ErrorKind, reason: String },
    #[error("the operation was cancelled")]
    Cancelled,
}

impl Error {
    /// Whether the same operation may succeed later without any change by the operator.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Storage { .. } | Self::Unresponsive { .. } | Self::Mount { .. } => self.is_outage(),
            _ => matches!(self, Self::Fenced { .. } | Self::Source { .. } | Self::Sink { .. }),
        }
    }

    /// Whether the storage is absent or unreachable, so that waiting for it is the remedy.
    pub fn is_outage(&self) -> bool {
        match self {
            Self::Storage { reason, .. } => {
                matches!(Obstacle::of(reason), Obstacle::Outage | Obstacle::Clock)
            }
            // A NAS that is starting may refuse a mount for any reason.
            _ => matches!(self, Self::NoRepository { .. } | Self::Unresponsive { .. } | Self::Mount { .. }),
        }
    }

    /// Whether the storage refused a write for lack of space or quota.
    pub(crate) fn is_full(&self) -> bool {
        matches!(self, Self::Storage { reason, .. } if Obstacle::of(reason) == Obstacle::Full)
    }

    /// Whether a server or a proxy refused a request because of its size.
    pub(crate) fn is_too_large(&self) -> bool {
        matches!(self, Self::Storage { reason, .. } if Obstacle::of(reason) == Obstacle::TooLarge)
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

/// How the reason of an [`Obstacle::Caching`] begins.
pub(crate) const CACHING_MOUNT: &str = "its mount lacks the options";
/// How the reason of an [`Obstacle::Fuse`] begins.
pub(crate) const FUSE_MOUNT: &str = "its mount uses FUSE";
/// The reason of an [`Obstacle::OwnShare`].
pub(crate) const OWN_SHARE: &str = "it is on a share of this cluster";

/// The cause of an [`Error::Storage`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Obstacle {
    Full,
    Caching,
    Fuse,
    OwnShare,
    Foreign,
    Certificate,
    Clock,
    Denied,
    TooLarge,
    Rejected,
    Outage,
}

impl Obstacle {
    /// Classifies by text, because object_store keeps the types with the HTTP status and the S3 code private. An unknown
    /// cause counts as an outage, so that it never costs a job its progress.
    pub fn of(reason: &str) -> Self {
        let has = |signs: &[&str]| signs.iter().any(|sign| reason.contains(*sign));
        // This reason comes first, because it includes a name that the server has chosen.
        if has(&[FOREIGN_ENTRY]) {
            return Self::Foreign;
        }
        // The errors of the operating system are ENOSPC and EDQUOT, and below, EPERM, EACCES and EROFS.
        if has(&[
            "os error 28)",
            "os error 122)",
            "code: 507",
            "QuotaExceeded",
            "quota is reached",
            "cap exceeded",
        ]) {
            Self::Full
        } else if has(&[CACHING_MOUNT]) {
            Self::Caching
        } else if has(&[FUSE_MOUNT]) {
            Self::Fuse
        } else if has(&[OWN_SHARE]) {
            Self::OwnShare
        } else if has(&["invalid peer certificate"]) {
            Self::Certificate
        } else if has(&["RequestTimeTooSkewed", "Date is too old"]) {
            Self::Clock
        } else if has(&[
            "os error 1)",
            "os error 13)",
            "os error 30)",
            "code: 401",
            "code: 403",
            "AccessDenied",
        ]) {
            Self::Denied
        } else if has(&["code: 413", "EntityTooLarge"]) {
            Self::TooLarge
        } else if has(&["code: 400", "code: 405", "code: 501", "Received redirect", "corrupt message"])
            && !has(&["RequestTimeout", "IncompleteBody"])
        {
            Self::Rejected
        } else {
            Self::Outage
        }
    }

    pub fn advice(self) -> &'static str {
        match self {
            Self::Full => "The storage is full, so enlarge it, or delete backups and prune",
            Self::Certificate => {
                "Give the certificate of the server or of its authority with --ca-file, and check that it \
                 names the endpoint's host and has not expired"
            }
            Self::Caching => {
                "A prune could damage backups, so give the share as nfs://SERVER/EXPORT or smb://SERVER/SHARE, or \
                 unmount it on every host and mount it with them"
            }
            Self::Fuse => {
                "If the mount caches listings, a prune can destroy another host's backups. Use S3, NFS or SMB, \
                 or accept that risk by creating the file on every host"
            }
            Self::OwnShare => {
                "Choose storage outside the cluster, or the backups would be lost together with it"
            }
            Self::Foreign => {
                "blockd creates no such entry, so find out who did, and remove it or put the real file or folder in \
                 its place"
            }
            Self::Clock => "Correct the clock of this host or of the server",
            Self::Denied => "Check the credentials and permissions, and that the storage is not read-only",
            Self::TooLarge => "Let the server, or the proxy in front of it, accept requests of 40 MB",
            Self::Rejected => "Check the endpoint, the region and the settings of the bucket",
            Self::Outage => "Check that the storage is running and reachable",
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_causes_that_can_pass_are_outages() {
        let os = |code| std::io::Error::from_raw_os_error(code).to_string();
        let untrusted = rustls::Error::from(rustls::CertificateError::UnknownIssuer).to_string();
        for (reason, is_outage, advice) in [
            (os(28), false, "is full"),
            (os(30), false, "read-only"),
            (os(111), true, "reachable"),
            (os(116), true, "reachable"),
            (format!("{CACHING_MOUNT} noac"), false, "unmount"),
            (FUSE_MOUNT.into(), false, "accept that risk"),
            (OWN_SHARE.into(), false, "outside the cluster"),
            (format!("\"os error 28)\" {FOREIGN_ENTRY}"), false, "no such entry"),
            (untrusted, false, "--ca-file"),
            ("non-2xx status code: 503 Service Unavailable".into(), true, "reachable"),
            ("non-2xx status code: 400 Bad Request: RequestTimeout".into(), true, "reachable"),
            ("non-2xx status code: 403 Forbidden: QuotaExceeded".into(), false, "is full"),
        ] {
            let error = Error::Storage { location: "/r".into(), action: "write", object: "x".into(), reason };
            assert_eq!(error.is_outage(), is_outage, "{error}");
            assert!(errors::Failure::from(error).fix.contains(advice), "{advice}");
        }
    }
}
