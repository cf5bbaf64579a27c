//! The events and refusals that concern pools and placements, and their wording.

use super::{FailureDomain, Media, Placement};
use crate::api::counted;
use crate::api::refusal::AdminRefusal;
use crate::api::refusal_text::abbreviate;
use proto::text::format_size;
use proto::{DriveId, ErrorCode};
use serde::{Deserialize, Serialize};
use std::fmt;

/// An event. Variants are stored by position, so new ones go at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the `Display` implementation describes each variant")]
pub enum PoolEvent {
    Created { pool: String },
    Deleted { pool: String },
    Assigned { pool: String, drives: Vec<DriveId> },
    MediaSet { drive: DriveId, media: Option<Media> },
    Placed { name: String, to: Placement },
    Moving { name: String, to: Placement },
    Moved { name: String, to: Placement },
    Cleared,
}

impl PoolEvent {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            PoolEvent::Created { .. } => "PoolCreated",
            PoolEvent::Deleted { .. } => "PoolDeleted",
            PoolEvent::Assigned { .. } => "DrivesAssigned",
            PoolEvent::MediaSet { .. } => "DriveMediaSet",
            PoolEvent::Placed { .. } => "VolumePlaced",
            PoolEvent::Moving { .. } => "VolumeMoving",
            PoolEvent::Moved { .. } => "VolumeMoved",
            PoolEvent::Cleared => "DrivesCleared",
        }
    }
}

impl fmt::Display for PoolEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PoolEvent::Created { pool } => write!(f, "Created pool {pool}"),
            PoolEvent::Deleted { pool } => write!(f, "Deleted pool {pool}"),
            PoolEvent::Assigned { pool, drives } => {
                let names = Vec::from_iter(drives.iter().map(DriveId::to_string));
                write!(f, "Assigned {} to pool {pool}: {}", counted(names.len(), "drive"), abbreviate(&names))
            }
            PoolEvent::MediaSet { drive, media: Some(media) } => {
                write!(f, "Set the media type of drive {drive} to {media}")
            }
            PoolEvent::MediaSet { drive, media: None } => {
                write!(f, "Drive {drive} has its detected media type again")
            }
            PoolEvent::Placed { name, to } => write!(f, "Volume {name} now belongs to {to}"),
            PoolEvent::Moving { name, to } => write!(f, "Moving volume {name} to {to}"),
            PoolEvent::Moved { name, to } => write!(f, "Moved volume {name} to {to}"),
            PoolEvent::Cleared => write!(f, "Moved all replicas off the drives that changed pools"),
        }
    }
}

/// A refusal. Variants are stored by position, so new ones go at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum PoolRefusal {
    /// No pool has this name.
    NoSuchPool { pool: String },
    /// A pool has this name already.
    PoolExists { pool: String },
    /// The cluster has reached the limit on pools.
    TooManyPools { max: u64 },
    /// The pool cannot be deleted because these objects belong to it or name it.
    PoolInUse { pool: String, users: Vec<String> },
    /// The default pool cannot be deleted.
    DefaultPool,
    /// The drive is in another pool.
    NotInPool { drive: DriveId, pool: String },
    /// All drives are in these named pools, and the volume names none.
    PoolRequired { pools: Vec<String> },
    /// The placement has `have` usable failure domains, and `full` drives that are up but accept no replicas.
    TooFewDomains { placement: Placement, need: u8, have: u32, full: u32 },
    /// Without the drives, the placement of volume `name` would have fewer than `need` failure domains.
    DrivesNeeded { name: String, placement: Placement, need: u8 },
    /// The replicas that have to move need more bytes than are free.
    NoCapacity { placement: Placement, need: u64, free: u64 },
    /// No node is in this zone.
    NoSuchZone { zone: String },
    /// The word is not a failure domain.
    BadDomain { word: String },
    /// The word is not a media type.
    BadMedia { word: String },
}

impl From<PoolRefusal> for AdminRefusal {
    fn from(refusal: PoolRefusal) -> AdminRefusal {
        AdminRefusal::Pools(refusal)
    }
}

impl PoolRefusal {
    /// Returns the error code.
    pub(crate) fn code(&self) -> ErrorCode {
        match self {
            PoolRefusal::NoSuchPool { .. } | PoolRefusal::NoSuchZone { .. } => ErrorCode::NOT_FOUND,
            PoolRefusal::PoolExists { .. } => ErrorCode::NAME_IN_USE,
            PoolRefusal::TooManyPools { .. } => ErrorCode::TOO_MANY_POOLS,
            PoolRefusal::PoolInUse { .. } | PoolRefusal::DefaultPool => ErrorCode::POOL_IN_USE,
            PoolRefusal::NotInPool { .. } => ErrorCode::DRIVE_IN_OTHER_POOL,
            PoolRefusal::PoolRequired { .. } => ErrorCode::POOL_REQUIRED,
            PoolRefusal::TooFewDomains { .. } => ErrorCode::TOO_FEW_DOMAINS,
            PoolRefusal::DrivesNeeded { .. } => ErrorCode::DRIVES_NEEDED,
            PoolRefusal::NoCapacity { .. } => ErrorCode::POOL_FULL,
            PoolRefusal::BadDomain { .. } | PoolRefusal::BadMedia { .. } => ErrorCode::INVALID_PLACEMENT,
        }
    }

    /// Returns the message.
    pub fn message(&self) -> String {
        match self {
            PoolRefusal::NoSuchPool { pool } => format!("No such pool: {pool}"),
            PoolRefusal::PoolExists { pool } => format!("A pool named {pool} already exists"),
            PoolRefusal::TooManyPools { max } => format!("The cluster already has {max} pools"),
            PoolRefusal::PoolInUse { pool, .. } => format!("Pool {pool} is in use"),
            PoolRefusal::DefaultPool => "The default pool cannot be deleted".into(),
            PoolRefusal::NotInPool { drive, pool } => format!("Drive {drive} is not in pool {pool}"),
            PoolRefusal::PoolRequired { .. } => "The volume needs a pool".into(),
            PoolRefusal::TooFewDomains { placement, need, have, .. } => format!(
                "The volume needs {} with a usable drive in {placement}; available: {have}",
                counted(need, &placement.domain.to_string())
            ),
            PoolRefusal::DrivesNeeded { name, .. } => format!("Volume {name} cannot do without these drives"),
            PoolRefusal::NoCapacity { placement, .. } => format!("There is not enough space in {placement}"),
            PoolRefusal::NoSuchZone { zone } => format!("No such zone: {zone}"),
            PoolRefusal::BadDomain { word } => format!("Invalid failure domain \"{word}\""),
            PoolRefusal::BadMedia { word } => format!("Invalid media type \"{word}\""),
        }
    }

    /// Returns the cause and the remedy.
    pub(crate) fn advice(&self) -> (String, String) {
        let fixed = |cause: &str, remedy: &str| (cause.to_owned(), remedy.to_owned());
        match self {
            PoolRefusal::NoSuchPool { .. } => {
                fixed("the name is misspelled, or the pool was deleted", "blockctl pool list")
            }
            PoolRefusal::PoolExists { .. } => {
                fixed("names must be unique", "to add drives to it: blockctl pool add")
            }
            PoolRefusal::TooManyPools { .. } => {
                fixed("the number of pools is limited", "blockctl pool delete")
            }
            PoolRefusal::PoolInUse { pool, users } => (
                format!("it is used by {}", abbreviate(users)),
                format!("move or purge its volumes, then: blockctl pool remove {pool} DRIVE..."),
            ),
            PoolRefusal::DefaultPool => {
                fixed("it receives the drives that are in no other pool", "leave it empty")
            }
            PoolRefusal::NotInPool { .. } => fixed("it belongs to another pool", "blockctl drive list"),
            PoolRefusal::PoolRequired { pools } => (
                format!("the default pool has no drives; all are in {}", abbreviate(pools)),
                "choose one with --set pool=NAME, or through the volume's class or project".into(),
            ),
            PoolRefusal::TooFewDomains { placement, full, .. } => (
                format!(
                    "each copy needs its own {}{}; drives that are full or accept no more replicas: {full}",
                    placement.domain,
                    if placement.domain == FailureDomain::Zone {
                        ", and nodes without a zone do not count"
                    } else {
                        ""
                    }
                ),
                format!("ask for fewer copies, or: blockctl pool add {} DRIVE...", placement.pool),
            ),
            PoolRefusal::DrivesNeeded { placement, need, .. } => (
                format!(
                    "{placement} would be left with fewer than {}",
                    counted(need, &placement.domain.to_string())
                ),
                "move the volume first, or use --keep-data if it should change pools with its drives".into(),
            ),
            PoolRefusal::NoCapacity { placement, need, free } => (
                format!(
                    "about {} would have to move there, and {} fits",
                    format_size(*need),
                    format_size(*free)
                ),
                format!("free space there, or: blockctl pool add {} DRIVE...", placement.pool),
            ),
            PoolRefusal::NoSuchZone { .. } => {
                fixed("no node is configured with this zone", "blockctl node list")
            }
            PoolRefusal::BadDomain { .. } => {
                fixed("copies are separated by node or by zone", "use node or zone")
            }
            PoolRefusal::BadMedia { .. } => fixed("there are three media types", "use nvme, ssd or hdd"),
        }
    }
}
