//! The table of the properties of volumes, classes and projects.
//!
//! metad's validation and inheritance, `blockctl apply`, the parameters of the CSI driver and
//! `docs/reference/properties.md` all derive from it. To update that page, run `UPDATE_DOCS=1 cargo test -p schema`.

mod value;

pub use value::{Syntax, Value, exact_size};

use crate::rows::Owner::{self, Class, Project, Volume};
use proto::compat::FeatureLevel;
use proto::limits::{CHUNK_SHIFT_MAX, CHUNK_SHIFT_MIN, COPIES_MAX};
use std::collections::BTreeMap;
use std::fmt;

/// The lowest limits. Below them, a full queue of requests would outlast the timeouts of guests.
const IOPS_MIN: u64 = 100;
const THROUGHPUT_MIN: u64 = 5_000_000;
/// The highest rate, which keeps the arithmetic of the token buckets far from overflowing.
const RATE_MAX: u64 = 1 << 40;
const BURST_MAX_MS: u64 = 3_600_000;
const EXPIRY_MAX_MS: u64 = 36_500 * 86_400_000;
/// Each new metad leader starts the wait again, so a much longer one might never end.
const FOLLOW_MAX_MS: u64 = 24 * 3_600_000;

impl Owner {
    /// Returns the noun for the start of a sentence.
    pub fn capitalized(self) -> &'static str {
        match self {
            Owner::Project => "Project",
            Owner::Class => "Class",
            Owner::Volume => "Volume",
        }
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.capitalized().to_lowercase())
    }
}

/// How a volume gets a value from its class or project.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Inheritance {
    /// Only when it is created. Following a later change would move, expose or delete its data.
    AtCreation,
    /// As `AtCreation`, but a clone in the project of its source is like that source, unless it names a class.
    LikeSource,
    /// Continuously.
    Always,
    /// Continuously, and the lower value of the class and the project applies. A project's members cannot change it.
    Limit,
}

/// How the value of an existing volume can be changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Change {
    /// With `volume set`.
    Set,
    /// With `volume move`.
    Move,
    /// Not as a property. The text says what to do instead.
    Other(&'static str),
}

/// One row of the table.
#[derive(Clone, Debug)]
pub struct Spec {
    /// The name by which users know the property.
    pub key: &'static str,
    /// Its meaning.
    pub description: &'static str,
    /// Its type and range.
    pub syntax: Syntax,
    /// Describes the valid values for a user.
    pub values: &'static str,
    /// Describes the value that applies if nothing sets one. Without a default, the property can be `none`.
    pub default: Option<&'static str>,
    /// The kinds of object that can set it.
    pub owners: &'static [Owner],
    /// How it passes from a class or project to a volume.
    pub inheritance: Inheritance,
    /// How the value of an existing volume can be changed.
    pub change: Change,
    /// The feature level from which it can be stored.
    pub level: FeatureLevel,
}

/// The values of the fields that a row omits.
const USUAL: Spec = Spec {
    key: "",
    description: "",
    syntax: Syntax::Name,
    values: "",
    default: None,
    owners: &[Volume, Class, Project],
    inheritance: Inheritance::Always,
    change: Change::Set,
    level: FeatureLevel::FIRST,
};

macro_rules! properties {
    ($($(#[doc = $doc:literal])+ $name:ident = $key:literal { $($field:ident: $value:expr,)+ })+) => {
        /// A property of a volume, a class or a project.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Property {
            $($(#[doc = $doc])+ $name,)+
        }

        impl Property {
            /// Returns every property, in the order of the table.
            pub fn all() -> impl Iterator<Item = Property> {
                [$(Property::$name),+].into_iter()
            }

            /// Returns the property's row.
            pub fn spec(self) -> Spec {
                match self {
                    $(Property::$name => Spec { key: $key, description: concat!($($doc),+), $($field: $value,)+ ..USUAL },)+
                }
            }
        }
    };
}

// Properties are stored under their keys, so a key never changes. A new one has the level of the next release.
properties! {
    /// The volume's class, or a project's default class.
    Class = "class" {
        syntax: Syntax::Name,
        values: "a name, or none",
        owners: &[Volume, Project],
        inheritance: Inheritance::LikeSource,
    }
    /// The pool that holds the copies.
    Pool = "pool" {
        syntax: Syntax::Name,
        values: "the name of a pool",
        default: Some("the pool `default`"),
        inheritance: Inheritance::LikeSource,
        change: Change::Move,
    }
    /// If no `pool` is set, one with drives of this kind is preferred. `nvme` and `ssd` refuse hard disks.
    Media = "media" {
        syntax: Syntax::Word(&["nvme", "ssd", "hdd"]),
        values: "nvme, ssd, hdd or none",
        inheritance: Inheritance::LikeSource,
        change: Change::Move,
    }
    /// The number of copies.
    Copies = "copies" {
        syntax: Syntax::Number(1..=COPIES_MAX as u64),
        values: "a number from 1 to 5",
        default: Some("3, or one per host while there are fewer"),
        inheritance: Inheritance::LikeSource,
    }
    /// With `zone`, no two copies share a zone.
    FailureDomain = "failure_domain" {
        syntax: Syntax::Word(&["host", "zone"]),
        values: "`host` or `zone`",
        default: Some("host"),
        inheritance: Inheritance::LikeSource,
        change: Change::Move,
    }
    /// The zones that may hold copies.
    Zones = "zones" {
        syntax: Syntax::Names,
        values: "names of zones with commas between them, or none",
        inheritance: Inheritance::LikeSource,
        change: Change::Move,
    }
    /// Whether the volume is encrypted. Nothing can override `required` in a class or project.
    Encryption = "encryption" {
        syntax: Syntax::Word(&["on", "off", "required"]),
        values: "on, off or required",
        default: Some("off"),
        inheritance: Inheritance::LikeSource,
        change: Change::Other("to encrypt it, clone it with --encrypt and flatten the clone"),
    }
    /// The time until the volume moves to the trash, counting from when the value is set.
    ExpiresAfter = "expires_after" {
        syntax: Syntax::Duration(1000..=EXPIRY_MAX_MS),
        values: "a duration of at least a second, such as 7d, or none",
        inheritance: Inheritance::AtCreation,
    }
    /// The limit on reads and writes per second.
    Iops = "iops" {
        syntax: Syntax::Number(IOPS_MIN..=RATE_MAX),
        values: "a number of at least 100, or none",
        inheritance: Inheritance::Limit,
    }
    /// The limit on the bytes that are read and written per second.
    Throughput = "throughput" {
        syntax: Syntax::Rate(THROUGHPUT_MIN..=RATE_MAX),
        values: "a rate of at least 5MB/s, such as 125MB/s or 1GiB/s, or none",
        inheritance: Inheritance::Limit,
    }
    /// For how long unused I/O may be saved up.
    Burst = "burst" {
        syntax: Syntax::Duration(0..=BURST_MAX_MS),
        values: "a duration of at most an hour, such as 10s, or none",
        inheritance: Inheritance::Limit,
    }
    /// The size up to which the volume grows by itself when it fills up.
    GrowUpTo = "grow_up_to" {
        syntax: Syntax::Size,
        values: "a size such as 100GiB, or none",
    }
    /// The limit on the size of each volume.
    MaxVolumeSize = "max_volume_size" {
        syntax: Syntax::Size,
        values: "a size such as 100GiB, or none",
        owners: &[Class, Project],
        inheritance: Inheritance::Limit,
    }
    /// The limit on the snapshots of each volume, including all that its plan will retain.
    MaxSnapshots = "max_snapshots" {
        syntax: Syntax::Number(0..=u32::MAX as u64),
        values: "a number, or none",
        owners: &[Class, Project],
        inheritance: Inheritance::Limit,
    }
    /// The limit on the sum of the sizes of a project's volumes.
    Quota = "quota" {
        syntax: Syntax::Size,
        values: "a size such as 100GiB, or none",
        owners: &[Project],
        inheritance: Inheritance::Limit,
    }
    /// The project cannot add to a pool whose volumes, with all their copies, could then grow beyond this share of
    /// its capacity.
    Overcommit = "overcommit" {
        syntax: Syntax::Percent(1..=1_000_000),
        values: "a percentage such as 150%, or none",
        owners: &[Project],
        inheritance: Inheritance::Limit,
    }
    /// The number of in-sync copies that a write needs. It cannot exceed `copies`.
    MinInSync = "min_in_sync" {
        syntax: Syntax::Number(1..=COPIES_MAX as u64),
        values: "a number from 1 to 5",
        default: Some("2, or 1 with up to two copies"),
        inheritance: Inheritance::LikeSource,
    }
    /// Whether every write is durable before it completes, even without a flush.
    WriteThrough = "write_through" {
        syntax: Syntax::Switch,
        values: "on or off",
        default: Some("off"),
        inheritance: Inheritance::LikeSource,
        change: Change::Other("clone the volume with the other value"),
    }
    /// Whether writes fail instead of blocking while fewer than `min_in_sync` copies are in-sync.
    FailWhenDegraded = "fail_when_degraded" {
        syntax: Syntax::Switch,
        values: "on or off",
        default: Some("off"),
        inheritance: Inheritance::LikeSource,
        change: Change::Other("clone the volume with the other value"),
    }
    /// The size of the chunks in which the volume is spread over the hosts. A clone always has that of its source.
    ChunkSize = "chunk_size" {
        syntax: Syntax::PowerOfTwo(CHUNK_SHIFT_MIN..=CHUNK_SHIFT_MAX),
        values: "a power of two from 16MiB to 4GiB",
        default: Some("256MiB"),
        inheritance: Inheritance::LikeSource,
        change: Change::Other("export the volume, and import it with the other value"),
    }
    /// Whether the trash keeps the volume when Kubernetes deletes it. Other deletions use the trash in any case.
    ClaimTrash = "claim_trash" {
        syntax: Syntax::Switch,
        values: "on or off",
        default: Some("on"),
        owners: &[Volume],
    }
    /// The `iops` that a Kubernetes claim has chosen. The lower of the two applies.
    ClaimIops = "claim_iops" {
        syntax: Syntax::Number(IOPS_MIN..=RATE_MAX),
        values: "a number of at least 100, or none",
        owners: &[Volume],
    }
    /// The `throughput` that a Kubernetes claim has chosen. The lower of the two applies.
    ClaimThroughput = "claim_throughput" {
        syntax: Syntax::Rate(THROUGHPUT_MIN..=RATE_MAX),
        values: "a rate of at least 5MB/s, such as 125MB/s or 1GiB/s, or none",
        owners: &[Volume],
    }
    /// The `burst` that a Kubernetes claim has chosen. If the volume has `iops` or `throughput`, the lower of the
    /// two applies.
    ClaimBurst = "claim_burst" {
        syntax: Syntax::Duration(0..=BURST_MAX_MS),
        values: "a duration of at most an hour, such as 10s, or none",
        owners: &[Volume],
    }
    /// Once a guest has stayed on a host for this long, one copy of each chunk moves there, so that reads are local.
    /// Unless something sets it, it is 6h for the disks of Proxmox VE and for Kubernetes claims.
    FollowAfter = "follow_after" {
        syntax: Syntax::Duration(1000..=FOLLOW_MAX_MS),
        values: "a duration from 1s to 24h, such as 15m, or none",
    }
    /// With `low`, the copies avoid the drives whose flushes are much slower than those of the others in their pool.
    Latency = "latency" {
        syntax: Syntax::Word(&["low"]),
        values: "low or none",
    }
    /// Whether data is compressed once it has settled. Overwriting compressed data needs new space, so it can fail on a
    /// full drive. Encrypted volumes cannot be compressed.
    Compression = "compression" {
        syntax: Syntax::Switch,
        values: "on or off",
        default: Some("off"),
    }
}

impl Property {
    /// Each I/O limit, with the property through which a Kubernetes claim can lower it.
    pub const CLAIM_LIMITS: [(Property, Property); 3] = [
        (Property::Iops, Property::ClaimIops),
        (Property::Throughput, Property::ClaimThroughput),
        (Property::Burst, Property::ClaimBurst),
    ];

    /// Returns whether a Kubernetes claim lowers an I/O limit through the property.
    pub fn is_claim_limit(self) -> bool {
        Property::CLAIM_LIMITS.iter().any(|(_, of_claim)| *of_claim == self)
    }

    /// Looks up a property by its key, in which `-` may stand for `_`.
    pub fn named(key: &str) -> Option<Property> {
        Property::all().find(|property| property.key() == key.replace('-', "_"))
    }

    /// Returns the properties that an object of this kind can set.
    pub fn of(owner: Owner) -> impl Iterator<Item = Property> {
        Property::all().filter(move |property| property.applies_to(owner))
    }

    /// Returns the name by which users know the property.
    pub fn key(self) -> &'static str {
        self.spec().key
    }

    /// Returns whether an object of this kind can set the property.
    pub fn applies_to(self, owner: Owner) -> bool {
        self.spec().owners.contains(&owner)
    }

    /// Returns whether the property is inherited as a [limit](Inheritance::Limit).
    pub fn is_limit(self) -> bool {
        self.spec().inheritance == Inheritance::Limit
    }

    /// Returns whether a volume takes the value from its class or project only when it is created.
    pub fn is_initial(self) -> bool {
        matches!(self.spec().inheritance, Inheritance::AtCreation | Inheritance::LikeSource)
    }

    /// Parses a value. Returns `None` if it is invalid.
    pub fn parse(self, text: &str) -> Option<Value> {
        let Spec { syntax, default, .. } = self.spec();
        if text == "none" && default.is_none() { Some(Value::None) } else { syntax.parse(text) }
    }

    /// Formats a value exactly, in the syntax that [`Property::parse`] accepts.
    pub fn format(self, value: &Value) -> String {
        self.spec().syntax.format(value)
    }
}

/// The properties that an object sets.
pub type Properties = proto::SortedMap<Property, Value>;

/// Changes of [`Properties`]. `None` removes a property, so that it is inherited again.
pub type Edits = BTreeMap<Property, Option<Value>>;

impl fmt::Display for Property {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.key())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(property: Property) -> String {
        let Spec { key, description, values, default, owners, inheritance, change, .. } = property.spec();
        let inherited = match inheritance {
            Inheritance::AtCreation | Inheritance::LikeSource => "at creation",
            Inheritance::Always => "continuously",
            Inheritance::Limit => "as a limit",
        };
        let change = match change {
            _ if !property.applies_to(Volume) => "",
            Change::Set => "`volume set`",
            Change::Move => "`volume move`",
            Change::Other(text) => text,
        };
        let owners = Vec::from_iter(owners.iter().map(Owner::to_string)).join(", ");
        let default = default.unwrap_or("none");
        format!("| `{key}` |{description} | {values} | {default} | {owners} | {inherited} | {change} |\n")
    }

    #[test]
    fn the_reference_is_current() {
        let path = "../../../docs/reference/properties.md";
        let page = std::fs::read_to_string(path).unwrap();
        let (head, _) = page.split_once("--- |\n").unwrap();
        let current = format!("{head}--- |\n{}", String::from_iter(Property::all().map(row)));
        if page != current {
            assert!(std::env::var_os("UPDATE_DOCS").is_some(), "run `UPDATE_DOCS=1 cargo test -p schema`");
            std::fs::write(path, current).unwrap();
        }
    }
}
