//! Where the replicas of a volume belong, and the kinds of drives.

use crate::refusal::PoolRefusal;
use crate::v1;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

/// The pool of all drives and volumes that are not assigned to another one.
pub const DEFAULT_POOL: &str = "default";

/// The unit of which each may hold only one copy of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub enum FailureDomain {
    /// The copies are on different nodes, and in different zones where that is possible.
    #[default]
    Node,
    /// The copies are in different zones. Nodes without a zone are not used.
    Zone,
}

impl From<FailureDomain> for v1::FailureDomain {
    fn from(stored: FailureDomain) -> Self {
        match stored {
            FailureDomain::Node => Self::Node,
            FailureDomain::Zone => Self::Zone,
        }
    }
}

impl fmt::Display for FailureDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        v1::FailureDomain::from(*self).fmt(f)
    }
}

impl FromStr for FailureDomain {
    type Err = PoolRefusal;

    fn from_str(word: &str) -> Result<FailureDomain, PoolRefusal> {
        match word {
            "node" => Ok(FailureDomain::Node),
            "zone" => Ok(FailureDomain::Zone),
            _ => Err(PoolRefusal::BadDomain { word: word.into() }),
        }
    }
}

/// The kind of device behind a drive.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum Media {
    /// Flash that is attached through NVMe.
    Nvme,
    /// Any other device that does not rotate.
    Ssd,
    /// A hard disk.
    Hdd,
}

impl From<Media> for v1::Media {
    fn from(stored: Media) -> Self {
        match stored {
            Media::Nvme => Self::Nvme,
            Media::Ssd => Self::Ssd,
            Media::Hdd => Self::Hdd,
        }
    }
}

impl fmt::Display for Media {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        v1::Media::from(*self).fmt(f)
    }
}

impl FromStr for Media {
    type Err = PoolRefusal;

    fn from_str(word: &str) -> Result<Media, PoolRefusal> {
        match word.to_ascii_lowercase().as_str() {
            "nvme" => Ok(Media::Nvme),
            "ssd" => Ok(Media::Ssd),
            "hdd" => Ok(Media::Hdd),
            _ => Err(PoolRefusal::BadMedia { word: word.into() }),
        }
    }
}

/// Where the replicas of a volume belong. It applies to all of the volume's branches.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Placement {
    /// The name of the pool.
    pub pool: String,
    /// What separates the copies of a chunk.
    pub domain: FailureDomain,
    /// The zones that may be used. If this is empty, all may.
    pub zones: BTreeSet<String>,
}

impl Default for Placement {
    fn default() -> Placement {
        Placement::in_pool(DEFAULT_POOL)
    }
}

impl Placement {
    /// Returns the placement that allows every drive of the pool.
    pub fn in_pool(pool: &str) -> Placement {
        Placement { pool: pool.into(), domain: FailureDomain::Node, zones: BTreeSet::new() }
    }

    /// Returns whether this is the placement of a volume for which none was chosen.
    pub fn is_default(&self) -> bool {
        self.pool == DEFAULT_POOL && self.domain == FailureDomain::Node && self.zones.is_empty()
    }
}

/// Formats the placement like `pool fast (one copy per zone; zones a, b, c)`.
impl fmt::Display for Placement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "pool {}", self.pool)?;
        let zones = Vec::from_iter(self.zones.iter().map(String::as_str)).join(", ");
        match (self.domain, zones.is_empty()) {
            (FailureDomain::Node, true) => Ok(()),
            (FailureDomain::Node, false) => write!(f, " (zones {zones})"),
            (FailureDomain::Zone, true) => write!(f, " (one copy per zone)"),
            (FailureDomain::Zone, false) => write!(f, " (one copy per zone; zones {zones})"),
        }
    }
}
