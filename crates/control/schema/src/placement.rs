//! Where the replicas of a volume belong, and the kinds of drives.

use crate::refusal::PoolRefusal;
use crate::rows::Placement;
use crate::v1::{FailureDomain, Media};
use std::fmt;

/// The pool of all drives and volumes that are not assigned to another one.
pub const DEFAULT_POOL: &str = "default";

/// Parses `host` or `zone`.
///
/// # Errors
///
/// Refuses any other word.
pub fn parse_domain(word: &str) -> Result<FailureDomain, PoolRefusal> {
    match word {
        "host" => Ok(FailureDomain::Node),
        "zone" => Ok(FailureDomain::Zone),
        _ => Err(PoolRefusal::BadDomain { word: word.into() }),
    }
}

impl FailureDomain {
    /// Returns the word that users read and write: `host` or `zone`.
    #[must_use]
    pub fn noun(self) -> &'static str {
        if self == FailureDomain::Zone { "zone" } else { "host" }
    }
}

/// Parses `nvme`, `ssd` or `hdd`, in upper or lower case.
///
/// # Errors
///
/// Refuses any other word.
pub fn parse_media(word: &str) -> Result<Media, PoolRefusal> {
    match word.to_ascii_lowercase().as_str() {
        "nvme" => Ok(Media::Nvme),
        "ssd" => Ok(Media::Ssd),
        "hdd" => Ok(Media::Hdd),
        _ => Err(PoolRefusal::BadMedia { word: word.into() }),
    }
}

impl Placement {
    /// Returns the placement that allows every drive of the pool.
    pub fn in_pool(pool: &str) -> Placement {
        Placement { pool: pool.into(), ..Placement::default() }
    }

    /// Returns whether this is the placement of a volume for which none was chosen.
    pub fn is_default(&self) -> bool {
        self.pool == DEFAULT_POOL && self.domain() == FailureDomain::Node && self.zones.is_empty()
    }

    /// Returns whether the copies of a chunk must be in different zones. Nodes without a zone are then not used.
    pub fn has_copy_per_zone(&self) -> bool {
        self.domain() == FailureDomain::Zone
    }
}

/// Formats the placement like `pool fast (one copy per zone; zones a, b, c)`.
impl fmt::Display for Placement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "pool {}", self.pool)?;
        let zones = Vec::from_iter(self.zones.iter().map(String::as_str)).join(", ");
        match (self.has_copy_per_zone(), zones.is_empty()) {
            (false, true) => Ok(()),
            (false, false) => write!(f, " (zones {zones})"),
            (true, true) => write!(f, " (one copy per zone)"),
            (true, false) => write!(f, " (one copy per zone; zones {zones})"),
        }
    }
}
