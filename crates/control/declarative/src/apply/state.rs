//! The part of the cluster's state that a configuration file describes.

use super::file::File;
use crate::Result;
use client::control::{Control, Rpc};
use errors::{Failure, exit};
use grpc::v1;
use protection_rules::tiers::{RuleMeaning, Tier};
use schema::properties::Property;
use schema::rows::{Owner, ReadCache};
use std::collections::{BTreeMap, BTreeSet};

pub const DEFAULT_POOL: &str = "default";
/// Returns the keys of the properties that a volume inherits continuously, unless it has a value of its own.
pub fn inherited() -> impl Iterator<Item = &'static str> {
    Property::of(Owner::Volume).filter(|property| !property.is_initial()).map(Property::key)
}

/// The keys and values of a class or project.
pub type Values = BTreeMap<String, String>;

#[derive(Clone, Debug, Default)]
pub struct State {
    /// Includes the default pool.
    pub pools: BTreeSet<String>,
    /// The pools that have a hard disk.
    pub slow_pools: BTreeSet<String>,
    pub drives: Vec<v1::Drive>,
    pub plans: BTreeMap<String, v1::PlanSpec>,
    pub classes: BTreeMap<String, Values>,
    /// The preset classes that have not been changed.
    pub presets: BTreeSet<String>,
    pub projects: BTreeMap<String, Values>,
    pub volumes: BTreeMap<String, VolumeState>,
    pub repositories: BTreeSet<String>,
    pub tiers: BTreeMap<Tier, v1::Tier>,
    pub rules: BTreeMap<String, v1::LifecycleRule>,
    /// `None` if it was not fetched.
    pub cache: Option<v1::CacheConfig>,
}

#[derive(Clone, Debug, Default)]
pub struct VolumeState {
    pub info: v1::Volume,
    pub properties: Vec<v1::PropertyValue>,
}

impl VolumeState {
    fn property(&self, key: &str) -> Option<&v1::PropertyValue> {
        self.properties.iter().find(|property| property.key == key)
    }

    /// Returns the effective value of a property.
    pub fn value(&self, key: &str) -> &str {
        self.property(key).map_or("none", |property| &property.value)
    }

    /// Returns the value if the volume sets the property itself.
    pub fn own(&self, key: &str) -> Option<&str> {
        self.property(key).filter(|property| property.source == "local").map(|property| &*property.value)
    }
}

/// Returns the name of the drive's pool.
pub fn pool_of(drive: &v1::Drive) -> &str {
    if drive.pool.is_empty() { DEFAULT_POOL } else { &drive.pool }
}

/// Returns `NODE:PATH`, which stays the same when the cluster is set up again.
pub fn location_of(drive: &v1::Drive) -> String {
    format!("{}:{}", drive.node_name, drive.path)
}

/// Returns whether `reference` is the drive's location or its ID.
pub fn is_named(drive: &v1::Drive, reference: &str) -> bool {
    location_of(drive) == reference || proto::text::drive_id(drive.id) == reference
}

fn by_name(definitions: Vec<v1::Definition>) -> BTreeMap<String, Values> {
    let values = |properties: Vec<v1::Setting>| {
        properties.into_iter().map(|property| (property.key, property.value)).collect()
    };
    definitions.into_iter().map(|definition| (definition.name, values(definition.properties))).collect()
}

impl State {
    /// Returns the settings of the read cache, or those of a new cluster if they were not fetched.
    pub fn cache_config(&self) -> v1::CacheConfig {
        self.cache.clone().unwrap_or_else(|| ReadCache::initial().config)
    }

    /// Fetches the state that `file` is compared with, or all of it. A role in one project cannot list the drives,
    /// so in the second case they are then left out.
    pub async fn fetch(control: &Control, file: Option<&File>) -> Result<State> {
        let all = v1::ListDefinitionsRequest {};
        let classes = control.call(all, Rpc::list_classes).await?.definitions;
        let pools = control.call(v1::ListPoolsRequest {}, Rpc::list_pools).await?.pools;
        let plans = control.call(v1::ListRequest {}, Rpc::list_plans).await?.plans;
        let slow = pools.iter().filter(|pool| pool.media().any(|media| media == v1::Media::Hdd));
        let mut state = State {
            slow_pools: slow.map(|pool| pool.name.clone()).collect(),
            pools: pools.into_iter().map(|pool| pool.name).collect(),
            plans: plans
                .into_iter()
                .filter_map(|plan| plan.spec)
                .map(|spec| (spec.name.clone(), spec))
                .collect(),
            presets: classes.iter().filter(|class| class.preset).map(|class| class.name.clone()).collect(),
            classes: by_name(classes),
            projects: by_name(control.call(all, Rpc::list_projects).await?.definitions),
            ..State::default()
        };
        if file.is_none_or(|file| !file.pools.is_empty() || file.storage.is_some()) {
            match control.call(v1::ListDrivesRequest {}, Rpc::list_drives).await.map_err(Failure::from) {
                Err(error) if file.is_none() && error.exit == exit::PERMISSION => state.pools.clear(),
                result => state.drives = result?.drives,
            }
        }
        if file.is_none_or(|file| file.storage.is_some() || file.cache.is_some() || file.lifecycle.is_some())
        {
            match fetch_sections(control, &mut state).await {
                Err(error) if file.is_none() && error.exit == exit::PERMISSION => {}
                result => result?,
            }
        }
        let volumes = control.call(v1::ListVolumesRequest {}, Rpc::list_volumes).await?.volumes;
        for v1::VolumeSummary { name, retired_name, .. } in volumes {
            if !file.map_or(retired_name.is_empty(), |file| file.volumes.contains_key(name.as_str())) {
                continue;
            }
            match fetch_volume(control, &name).await {
                // The volume was deleted after the listing.
                Err(error) if error.exit == exit::NOT_FOUND => {}
                result => drop(state.volumes.insert(name, result?)),
            }
        }
        Ok(state)
    }
}

async fn fetch_sections(control: &Control, state: &mut State) -> Result<()> {
    let repositories = control.call(v1::ListRequest {}, Rpc::list_repositories).await?.repositories;
    state.repositories = repositories.into_iter().map(|repository| repository.name).collect();
    let tiers = control.call(v1::ListRequest {}, Rpc::list_tiers).await?.tiers;
    state.tiers = tiers.into_iter().filter_map(|tier| Some((Tier::from_api(tier.tier())?, tier))).collect();
    let rules = control.call(v1::ListRequest {}, Rpc::list_lifecycle_rules).await?.rules;
    let known = rules.into_iter().filter(|rule| rule.effect().is_some());
    state.rules = known.map(|rule| (rule.name.clone(), rule)).collect();
    state.cache = Some(control.call(v1::ListRequest {}, Rpc::show_cache).await?);
    Ok(())
}

async fn fetch_volume(control: &Control, name: &str) -> Result<VolumeState> {
    let request = v1::GetPropertiesRequest { name: name.into() };
    let properties = control.call(request, Rpc::get_properties).await?.properties;
    Ok(VolumeState { info: control.volume(name).await?, properties })
}
