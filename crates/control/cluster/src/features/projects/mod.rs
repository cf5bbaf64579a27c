//! Projects, classes and labels, and the properties that volumes get from them.
//!
//! This feature builds on `keys`, because a project or a class can require encryption.
//!
//! A *project* owns the volumes whose names begin with `PROJECT/`, and has quotas and defaults. A *class* is a named set
//! of properties. [`schema::properties`] lists the properties, and [`schema::catalog`] has the rules of inheritance. See
//! `docs/guides/projects.md`.
//!
//! # Invariants
//!
//! - Only existing volumes, including those in the trash, have a row, and no row is empty.
//! - Every class that a volume or a project names exists.
//! - No command lets a project grow beyond its quotas. A quota may be lowered below the present usage.
//! - No command puts an unencrypted volume into a project that requires encryption.
//! - A volume's project may be missing after a recovery from the drives. It then has no quotas or defaults.

mod calls;
mod commands;
mod compression;
mod encryption;
mod media;
mod new_volume;
mod old_data;
mod privileges;
mod quota;
mod resolve;
mod rows;
#[cfg(test)]
mod tests;

pub use calls::parse_edits;
pub(crate) use commands::{
    add_label, catalog_created, catalog_edited, catalog_renamed, catalog_restored, check_creation,
    edited_settings, end_unintended_expiry,
};
pub use compression::ignores_compression;
pub use media::volumes_on_slow_media;
pub use new_volume::resolve_new;
pub(crate) use old_data::{
    check_old_data, keeps_too_much, project_of_volume, quota as quota_of, surplus, with_quota,
};
pub(crate) use privileges::{changes_limits, default_class};
pub(crate) use quota::{
    NewVolume, check_arrival, check_growth, check_joint_demand, check_rename, check_rollback_chunks,
    check_share_arrival, check_share_count,
};
pub use quota::{check_new_name, check_new_size};
pub use resolve::{
    catalog_entry, class_named, class_of, expiries, follow_after, followed_guest, growth_ceiling, limits,
    pool_users, project, volumes_of_project,
};
pub(crate) use resolve::{layers, layers_of};
pub(crate) use rows::level_of;
pub use rows::property_edits;

use crate::core::hooks::{Fact, Hooks};
use crate::core::placement::new_chunks::Plan;
use crate::registry::{Feature, Registry};
use crate::state::MetaState;
use crate::stored::{
    Class, DefinitionDelete, DefinitionSet, Surplus, SurplusSet, VolumeConfig, VolumeCreate,
};
use proto::keys::WrappedKey;
use proto::{Geometry, VolumeId};
use schema::catalog::Config;
use schema::properties::Property;
use schema::rows::{Definition, Placement};
use schema::table::Table;

/// The settings of a new volume, after its class and its project have supplied their defaults.
#[derive(Clone, PartialEq, Debug)]
pub struct Resolved {
    /// The replication settings.
    pub class: Class,
    /// The drives that may hold its replicas.
    pub placement: Placement,
    /// Its lifetime in milliseconds.
    pub expires_after_ms: Option<u64>,
    /// Its row, without the expiry.
    pub entry: VolumeConfig,
    /// Its data key, if it is encrypted.
    pub key: Option<WrappedKey>,
}

impl Resolved {
    /// Returns the base-2 logarithm of the chunk size that the request's `config`, the class or the project sets.
    pub fn chunk_shift(&self, config: &Config) -> Option<u8> {
        let own = config.properties.get(&Property::ChunkSize).and_then(Option::as_ref);
        let inherited = self.entry.initial_value(Property::ChunkSize).map(|initial| &initial.value);
        own.or(inherited)?.number()?.checked_ilog2()?.try_into().ok()
    }

    /// Returns the command that creates an empty volume with these settings. A clone adds its `parent`.
    pub(crate) fn into_command(self, name: String, geometry: Geometry, plan: Plan) -> VolumeCreate {
        VolumeCreate {
            name,
            geometry,
            class: self.class,
            plan,
            parent: None,
            placement: Some(self.placement),
            config: self.entry,
            expires_after_ms: self.expires_after_ms,
            key: self.key,
        }
    }
}

schema::tables! {
    /// This feature's part of the replicated state.
    pub(crate) struct Tables in "projects" {
        projects: Table<String, Definition>,
        /// A class with the name of a preset replaces that preset.
        classes: Table<String, Definition>,
        volumes: Table<VolumeId, VolumeConfig>,
        surpluses: Table<VolumeId, Surplus>,
    }
}

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        registry.command::<DefinitionSet>();
        registry.command::<DefinitionDelete>();
        registry.command::<SurplusSet>();
        calls::register(registry);
        registry.hooks(&Reactions);
    }
}

struct Reactions;

impl Hooks for Reactions {
    fn verify(&self, state: &MetaState) -> Result<(), &'static str> {
        let tables = &state.features.projects;
        let all_exist = tables
            .volumes
            .keys()
            .chain(tables.surpluses.keys())
            .all(|volume| state.any_volume(*volume).is_some());
        if all_exist { Ok(()) } else { Err("an unknown volume has properties or labels") }
    }

    fn on(&self, state: &mut MetaState, fact: Fact) {
        match fact {
            Fact::VolumeErased(volume) => {
                state.features.projects.volumes.remove(&volume);
                state.features.projects.surpluses.remove(&volume);
            }
            Fact::VolumeChanged(volume) => compression::update(state, volume),
            Fact::DefaultCompressionChanged => compression::update_all(state),
            Fact::CompressionFound { volume, is_on } => compression::recover(state, volume, is_on),
            _ => {}
        }
    }
}
