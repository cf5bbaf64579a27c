//! The purpose that an NBD client declares in the name of its export.

use serde::{Deserialize, Serialize};

/// No name of a volume or snapshot contains a semicolon, and no ticket does.
const BACKUP_SUFFIX: &str = ";purpose=backup";

/// Why a client opens a volume or a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReaderPurpose {
    /// It uses the data as a disk, or has declared no purpose.
    #[default]
    Guest,
    /// blockd copies the data for an administrator: to or from a backup repository, a file or a stream.
    Backup,
}

impl ReaderPurpose {
    /// Returns the name that opens `export` for this purpose.
    #[must_use]
    pub fn declare(self, export: &str) -> String {
        match self {
            ReaderPurpose::Guest => export.into(),
            ReaderPurpose::Backup => format!("{export}{BACKUP_SUFFIX}"),
        }
    }

    /// Removes the declaration from the name of an export, and returns the declared purpose.
    pub fn take_from(export: &mut String) -> ReaderPurpose {
        let Some(length) = export.strip_suffix(BACKUP_SUFFIX).map(str::len) else {
            return ReaderPurpose::Guest;
        };
        export.truncate(length);
        ReaderPurpose::Backup
    }

    /// Returns whether the volume's limits on IOPS and throughput apply to the client.
    #[must_use]
    pub fn is_throttled(self) -> bool {
        match self {
            ReaderPurpose::Guest => true,
            // It would take the guest's allowance. A repository has a bandwidth limit of its own.
            ReaderPurpose::Backup => false,
        }
    }

    /// Returns whether the export stays in use after a restart of blockd, for as long as the client exists.
    #[must_use]
    pub fn is_expected_back(self) -> bool {
        match self {
            ReaderPurpose::Guest => true,
            // The backup daemon outlives its jobs, which another node may continue.
            ReaderPurpose::Backup => false,
        }
    }
}
