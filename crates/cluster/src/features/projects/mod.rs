//! Projects, classes and labels, and the properties that volumes get from them.
//!
//! A *project* owns the volumes whose names begin with `PROJECT/`, and has quotas and defaults. A *class* is a named set
//! of properties. [`schema::properties`] lists the properties, and [`schema::catalog`] has the rules of inheritance. See
//! `docs/guides/projects.md`.
//!
//! # Invariants
//!
//! - Only existing volumes, including those in the trash, have a row, and no row is empty.
//! - Every class that a volume or a project names exists, and so does every policy that a class or a project names.
//! - No command lets a project grow beyond its quotas. A quota may be lowered below the present usage.
//! - No command puts an unencrypted volume into a project that requires encryption.
//! - A volume's project may be missing after a recovery from the drives. It then has no quotas or defaults.

mod calls;
mod commands;
mod encryption;
mod expiry;
mod media;
mod privileges;
mod quota;
mod resolve;
#[cfg(test)]
mod tests;

pub use calls::parse_edits;
pub(crate) use commands::{
    catalog_erased, catalog_renamed, catalog_restored, dispatch_catalog, end_unintended_expiry,
};
pub use media::volumes_on_slow_media;
pub(crate) use privileges::{changes_limits, default_class, sets_window};
pub(crate) use quota::{check_catalog, check_growth, check_snapshot_limit};
pub use quota::{check_new_name, check_new_size};
pub use resolve::{
    catalog_entry, class_named, class_of, definition_views, expiries, follow_after, followed_guest,
    growth_ceiling, limits, pool_users, project, property_views, resolve_new, volumes_of_project,
};
pub(crate) use resolve::{check_references, creation, layers, layers_of};
pub use schema::catalog::{
    CatalogEvent, CatalogRefusal, Config, Definition, Definitions, Entry, Expiry, Source, WriteMode,
    is_required, property,
};
pub use schema::properties::{Edits, Owner, Properties, Property, Value};

use crate::core::branches::rows::{Class, ClassChange};
use crate::core::commands::command::Plan;
use crate::core::leader::Notice;
use crate::registry::{Context, Feature, Phase, Registry};
use expiry::ExpiryTimer;
use proto::compat::FeatureLevel;
use proto::keys::WrappedKey;
use proto::{BranchId, Generation, Time, VolumeId};
use schema::placement::Placement;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The catalog's part of the replicated state.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Catalog {
    pub(crate) definitions: Definitions,
    pub(crate) entries: BTreeMap<VolumeId, Entry>,
}

/// The initial contents of a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum Contents {
    /// Zeroes, in chunks of 2 to the power of `chunk_shift` bytes.
    Empty { chunk_shift: u8 },
    /// Those of a snapshot.
    Clone { branch: BranchId, generation: Generation },
}

/// The settings of a new volume, after its class and its project have supplied their defaults.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Resolved {
    /// The replication settings.
    pub class: Class,
    /// The drives that may hold its replicas.
    pub placement: Placement,
    /// The name of the snapshot policy to attach.
    pub policy: Option<String>,
    /// Its lifetime in milliseconds.
    pub expires_after_ms: Option<u64>,
    /// Its row, without the expiry.
    pub entry: Entry,
    /// Its data key, if it is encrypted.
    pub key: Option<WrappedKey>,
}

impl Resolved {
    /// Returns the base-2 logarithm of the chunk size that the request's `config`, the class or the project sets.
    pub fn chunk_shift(&self, config: &Config) -> Option<u8> {
        let own = config.properties.get(&Property::ChunkSize).and_then(Option::as_ref);
        let inherited = self.entry.initial.get(&Property::ChunkSize).map(|(size, _)| size);
        own.or(inherited)?.number()?.checked_ilog2()?.try_into().ok()
    }
}

/// A change of the catalog. `owner` is a project or a class.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum CatalogOp {
    /// Creates or changes a project or a class.
    Define { owner: Owner, name: String, mode: WriteMode, edits: Edits },
    /// Deletes a project or a class that is not in use. A preset returns to its original properties.
    Delete { owner: Owner, name: String },
    /// Creates a volume with properties or labels, or in a project.
    Create { name: String, size: u64, contents: Contents, plan: Plan, resolved: Box<Resolved> },
    /// Changes the replication settings, properties and labels of a volume together.
    Configure { volume: VolumeId, change: ClassChange, config: Config },
    /// Moves a volume to the trash if it has expired and is not in use.
    Expire { volume: VolumeId },
}

impl CatalogOp {
    /// Returns the lowest feature level that knows all properties in the operation.
    pub(crate) fn level(&self) -> FeatureLevel {
        let properties: Vec<_> = match self {
            CatalogOp::Define { edits, .. } => edits.keys().collect(),
            CatalogOp::Configure { config, .. } => config.properties.keys().collect(),
            CatalogOp::Create { resolved, .. } => {
                resolved.entry.local.keys().chain(resolved.entry.initial.keys()).collect()
            }
            CatalogOp::Delete { .. } | CatalogOp::Expire { .. } => Vec::new(),
        };
        properties.into_iter().map(|property| property.spec().level).fold(FeatureLevel::FIRST, Ord::max)
    }
}

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    expiries: ExpiryTimer,
}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        calls::register(registry);
    }

    fn maintain(&mut self, cx: &mut Context, phase: Phase) {
        if phase == Phase::Timers {
            self.expiries.maintain(cx);
        }
    }

    fn next_wake(&self) -> Time {
        self.expiries.next_wake()
    }

    fn notice(&mut self, _: &mut Context, notice: &Notice) {
        if matches!(notice, Notice::BecameLeader) {
            self.expiries = ExpiryTimer::default();
        }
    }
}
