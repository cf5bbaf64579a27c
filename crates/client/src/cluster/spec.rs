//! Builders that describe a volume, a class, a project or the destination of a move.
//!
//! They only collect values. metad validates them, so the rules are the same for every client.

use crate::v1;
pub use grpc::v1::FailureDomain;
use std::collections::BTreeMap;
use std::time::Duration;

/// Defines the methods for the properties that volumes, classes and projects have in common.
macro_rules! property_methods {
    () => {
        /// Sets any property of `docs/reference/properties.md`, in the syntax of the command line. The value `none`
        /// lifts a limit, and `inherit` removes the property.
        pub fn with_property(mut self, key: impl Into<String>, value: impl ToString) -> Self {
            self.properties.insert(key.into(), value.to_string());
            self
        }

        /// Limits the reads and writes per second of a volume. The minimum is 100.
        pub fn with_iops(self, iops: u64) -> Self {
            self.with_property("iops", iops)
        }

        /// Limits the bytes that a volume reads and writes per second. The minimum is five megabytes.
        pub fn with_throughput(self, bytes_per_second: u64) -> Self {
            self.with_property("throughput", bytes_per_second)
        }

        /// Sets for how long a volume may save up unused I/O. The maximum is an hour.
        pub fn with_burst(self, burst: Duration) -> Self {
            self.with_property("burst", format!("{}ms", burst.as_millis()))
        }

        /// Sets the number of replicas, from 1 to 5.
        pub fn with_copies(self, copies: u8) -> Self {
            self.with_property("copies", copies)
        }

        /// Sets the pool of a new volume.
        pub fn with_pool(self, pool: &str) -> Self {
            self.with_property("pool", pool)
        }

        /// Sets whether a new volume is encrypted at rest, which needs a key file on the metad hosts. metad refuses
        /// `false` for a clone of an encrypted volume, and in a project that requires encryption.
        pub fn with_encryption(self, is_encrypted: bool) -> Self {
            self.with_property("encryption", if is_encrypted { "on" } else { "off" })
        }
    };
}

/// The description of a volume to create or to change.
///
/// The class and the project of a new volume supply the values that the description leaves open.
///
/// ```
/// use client::{GIB, MB, Volume};
///
/// let volume = Volume::new("genomics/reads")
///     .with_size(100 * GIB)
///     .with_class("standard")
///     .with_iops(3000)
///     .with_throughput(125 * MB)
///     .with_copies(3)
///     .with_encryption(true)
///     .with_label("app", "align");
/// assert_eq!(volume.name(), "genomics/reads");
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use]
pub struct Volume {
    pub(super) name: String,
    pub(super) size: Option<u64>,
    pub(super) properties: BTreeMap<String, String>,
    pub(super) labels: BTreeMap<String, String>,
}

impl Volume {
    /// Describes the volume `name`, which is `VOLUME` or `PROJECT/VOLUME`.
    pub fn new(name: impl Into<String>) -> Volume {
        Volume { name: name.into(), size: None, properties: BTreeMap::new(), labels: BTreeMap::new() }
    }

    /// Returns the full name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Sets the size in bytes: a multiple of 512 from 4 KiB to 16 TiB.
    pub fn with_size(self, bytes: u64) -> Volume {
        Volume { size: Some(bytes), ..self }
    }

    /// Sets the class.
    pub fn with_class(self, class: &str) -> Volume {
        self.with_property("class", class)
    }

    /// Adds or replaces a label.
    pub fn with_label(mut self, key: impl Into<String>, value: impl Into<String>) -> Volume {
        self.labels.insert(key.into(), value.into());
        self
    }

    property_methods!();

    pub(super) fn config(&self) -> Option<v1::VolumeConfig> {
        Some(v1::VolumeConfig {
            properties: self.properties.clone(),
            labels: self.labels.clone(),
            ..Default::default()
        })
    }
}

/// The description of a class, which is a named set of properties for volumes.
///
/// ```
/// let database = client::Class::new("database").with_pool("fast").with_iops(20_000);
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use]
pub struct Class {
    pub(super) name: String,
    pub(super) properties: BTreeMap<String, String>,
}

impl Class {
    /// Describes the class `name`, without properties.
    pub fn new(name: impl Into<String>) -> Class {
        Class { name: name.into(), properties: BTreeMap::new() }
    }

    property_methods!();
}

/// The description of a project, which has quotas and defaults for the volumes named `PROJECT/VOLUME`.
///
/// ```
/// use client::{GIB, Project, TIB};
///
/// let genomics = Project::new("genomics").with_quota(2 * TIB).with_max_volume_size(500 * GIB);
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use]
pub struct Project {
    pub(super) name: String,
    pub(super) properties: BTreeMap<String, String>,
}

impl Project {
    /// Describes the project `name`, without quotas or defaults.
    pub fn new(name: impl Into<String>) -> Project {
        Project { name: name.into(), properties: BTreeMap::new() }
    }

    /// Limits the sum of the sizes of the project's volumes, in bytes.
    pub fn with_quota(self, bytes: u64) -> Project {
        self.with_property("quota", bytes)
    }

    /// Limits the size of each volume, in bytes.
    pub fn with_max_volume_size(self, bytes: u64) -> Project {
        self.with_property("max_volume_size", bytes)
    }

    /// Limits the number of snapshots of each volume.
    pub fn with_max_snapshots(self, snapshots: u32) -> Project {
        self.with_property("max_snapshots", snapshots)
    }

    /// Encrypts all new volumes, and refuses unencrypted ones. The project must not have any yet.
    pub fn with_required_encryption(self) -> Project {
        self.with_property("encryption", "required")
    }

    /// Sets the class of the new volumes that name none.
    pub fn with_class(self, class: &str) -> Project {
        self.with_property("class", class)
    }

    property_methods!();
}

/// The destination of a move. The parts of the volume's placement that it does not set stay as they are.
///
/// ```
/// use client::{Destination, FailureDomain};
///
/// let destination = Destination::new().with_pool("fast").with_failure_domain(FailureDomain::Zone);
/// ```
#[derive(Clone, PartialEq, Debug, Default)]
#[must_use]
pub struct Destination(pub(super) v1::MoveVolumeRequest);

impl Destination {
    /// Returns the volume's present placement. A move to it corrects misplaced replicas.
    pub fn new() -> Destination {
        Destination::default()
    }

    /// Sets the pool.
    pub fn with_pool(self, pool: &str) -> Destination {
        Destination(v1::MoveVolumeRequest { pool: pool.into(), ..self.0 })
    }

    /// Sets the failure domain.
    pub fn with_failure_domain(self, domain: FailureDomain) -> Destination {
        Destination(v1::MoveVolumeRequest { failure_domain: domain.into(), ..self.0 })
    }

    /// Sets the zones that may hold replicas. An empty list allows all zones.
    pub fn with_zones(self, zones: &[&str]) -> Destination {
        let zones = Vec::from_iter(zones.iter().map(ToString::to_string));
        Destination(v1::MoveVolumeRequest { all_zones: zones.is_empty(), zones, ..self.0 })
    }
}
