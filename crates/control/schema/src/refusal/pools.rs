//! The refusals that concern pools and placements.

use crate::rows::Placement;
use crate::v1::FailureDomain;
use proto::DriveId;
use proto::text::{abbreviate, count as counted, format_size};

errors::refusals! {
    /// A refusal that concerns pools or placements.
    pub enum PoolRefusal {
        /// No pool has this name.
        NoSuchPool { pool: String } => NOT_FOUND {
            message: format!("No such pool: {pool}"),
            cause: "the name is misspelled, or the pool was deleted",
            fix: "blockctl pool list",
        }
        /// A pool has this name already.
        PoolExists { pool: String } => NAME_IN_USE {
            message: format!("A pool named {pool} already exists"),
            cause: "names must be unique",
            fix: format!("to add drives to it: blockctl drive set --pool {pool} DRIVE..."),
        }
        /// The cluster has reached the limit on pools.
        TooManyPools { max: u64 } => TOO_MANY_POOLS {
            message: format!("The cluster already has {max} pools"),
            cause: "the number of pools is limited",
            fix: "delete one that is not in use: blockctl pool list",
        }
        /// The pool cannot be deleted because these objects belong to it or name it.
        PoolInUse { pool: String, users: Vec<String> } => POOL_IN_USE {
            message: format!("Pool {pool} is in use"),
            cause: format!("it is used by {}", abbreviate(users)),
            fix: format!("move or purge its volumes, then: blockctl drive set --pool default DRIVE..."),
        }
        /// The default pool cannot be deleted.
        DefaultPool => POOL_IN_USE {
            message: "The default pool cannot be deleted",
            cause: "it receives the drives that are in no other pool",
            fix: "leave it empty",
        }
        /// The drive is in another pool.
        NotInPool { drive: DriveId, pool: String } => DRIVE_IN_OTHER_POOL {
            message: format!("Drive {drive} is not in pool {pool}"),
            cause: "it belongs to another pool",
            fix: "blockctl drive list",
        }
        /// All drives are in these named pools, and the volume names none.
        PoolRequired { pools: Vec<String> } => POOL_REQUIRED {
            message: "The volume needs a pool",
            cause: format!("the default pool has no drives; all are in {}", abbreviate(pools)),
            fix: "choose one with --set pool=NAME, or through the volume's class or project",
        }
        /// The placement has `have` usable failure domains, and `full` drives that are up but accept no replicas.
        TooFewDomains { placement: Placement, need: u8, have: u32, full: u32 } => TOO_FEW_DOMAINS {
            message: format!(
                "The volume needs {} with a usable drive in {placement}; available: {have}",
                counted(need, placement.domain().noun())
            ),
            cause: format!(
                "each copy needs its own {}{}; drives that are full or accept no more copies: {full}",
                placement.domain().noun(),
                if placement.domain() == FailureDomain::Zone {
                    ", and hosts without a zone do not count"
                } else {
                    ""
                }
            ),
            fix: format!("ask for fewer copies, or: blockctl drive set --pool {} DRIVE...", placement.pool),
        }
        /// Without the drives, the placement of volume `name` would have fewer than `need` failure domains.
        DrivesNeeded { name: String, placement: Placement, need: u8 } => DRIVES_NEEDED {
            message: format!("Volume {name} cannot do without these drives"),
            cause: format!(
                "{placement} would be left with fewer than {}",
                counted(need, placement.domain().noun())
            ),
            fix: "move the volume first, or use --keep-data if it should change pools with its drives",
        }
        /// The replicas that have to move need more bytes than are free.
        NoCapacity { placement: Placement, need: u64, free: u64 } => POOL_FULL {
            message: format!("There is not enough space in {placement}"),
            cause: format!(
                "about {} would have to move there, and {} fits",
                format_size(*need),
                format_size(*free)
            ),
            fix: format!("free space there, or: blockctl drive set --pool {} DRIVE...", placement.pool),
        }
        /// No node is in this zone.
        NoSuchZone { zone: String } => NOT_FOUND {
            message: format!("No such zone: {zone}"),
            cause: "no host is configured with this zone",
            fix: "blockctl host list",
        }
        /// The word is not a failure domain.
        BadDomain { word: String } => INVALID_PLACEMENT {
            message: format!("Invalid failure domain \"{word}\""),
            cause: "copies are separated by host or by zone",
            fix: "use `host` or `zone`",
        }
        /// The word is not a media type.
        BadMedia { word: String } => INVALID_PLACEMENT {
            message: format!("Invalid media type \"{word}\""),
            cause: "there are three media types",
            fix: "use nvme, ssd or hdd",
        }
    }
}
