//! Pools, which are named sets of drives, and the placement of each volume in a pool.
//!
//! A [`Placement`] restricts where *new* replicas go. Existing replicas move only while a job says so: the move of
//! their volume, or the job that clears drives after they have changed pools. Any other replica that violates its
//! placement is *misplaced*. It stays where it is and the cluster warns, so that neither a mistyped zone nor a metadata
//! restore starts copying data. `leader/planner/relocate.rs` chooses the moves.
//!
//! # Invariants
//!
//! - Every pool that a drive or a placement names exists. The pool `default` always exists and is not stored.
//! - Only known drives and volumes have a row, and no row has the default value.
//! - A volume has a previous placement only while its move runs, and a drive is being cleared only while that job runs.

mod apply;
pub mod rules;
mod text;

pub use text::{PoolEvent, PoolRefusal};

use proto::{DriveId, NodeId, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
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

impl fmt::Display for FailureDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            FailureDomain::Node => "node",
            FailureDomain::Zone => "zone",
        })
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

impl fmt::Display for Media {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Media::Nvme => "nvme",
            Media::Ssd => "ssd",
            Media::Hdd => "hdd",
        })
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

/// The row of a drive.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DriveRow {
    /// `None` for the default pool.
    pool: Option<String>,
    /// The media type that the drive's node has reported.
    detected: Option<Media>,
    /// The media type that an administrator has set instead.
    chosen: Option<Media>,
    /// The drive has changed pools, and the replicas that do not belong on it are being moved.
    clearing: bool,
}

/// The row of a volume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VolumeRow {
    placement: Placement,
    /// The placement that applies again if the running move is cancelled.
    previous: Option<Placement>,
}

/// The rows of this module.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Pools {
    pub(super) names: BTreeSet<String>,
    pub(super) drives: BTreeMap<DriveId, DriveRow>,
    pub(super) volumes: BTreeMap<VolumeId, VolumeRow>,
}

/// A drive as its node reports it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Registration {
    /// The node that contains the drive.
    pub node: NodeId,
    /// The drive's ID.
    pub drive: DriveId,
    /// Size in bytes.
    pub capacity: u64,
    /// Device or file path on the node.
    pub path: String,
    /// The pool for a drive that the cluster does not know yet. It is created if necessary, which is how a recovery
    /// gets its pools back.
    pub pool: Option<String>,
    /// The detected media type.
    pub media: Option<Media>,
}

/// A change of the pools or of a placement.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum PoolOp {
    /// Puts drives into a pool, which `create` adds first. With `from`, they must be in that pool now. Their replicas
    /// move off in a job. With `keep_data` they stay instead, and volumes that then lie entirely in the pool join it.
    Assign { pool: String, create: bool, from: Option<String>, drives: BTreeSet<DriveId>, keep_data: bool },
    /// Deletes a pool that has no drives and that nothing refers to.
    Delete { pool: String },
    /// Like `Op::DriveAdd`, and records the pool and the media type in the same step.
    Register(Registration),
    /// Overrides the detected media type of a drive, or stops doing so.
    SetMedia { drive: DriveId, media: Option<Media> },
    /// Changes the placement of a volume, and starts the job that moves its misplaced replicas.
    Move { volume: VolumeId, to: Placement },
}

/// An administrator's request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum PoolRequest {
    /// Lists all pools.
    List,
    /// Proposes the change, after checking that the replicas which it moves would fit.
    Change(PoolOp),
    /// Moves a volume. `None` keeps that part of its placement. `used` is the size of one copy of its data in bytes, if
    /// the I/O layer knows it.
    Move {
        name: String,
        pool: Option<String>,
        domain: Option<FailureDomain>,
        zones: Option<BTreeSet<String>>,
        used: Option<u64>,
    },
}
