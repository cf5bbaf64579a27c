//! The handlers of the calls in `projects.proto`.

use super::Leader;
use super::privileges::{changes_limits, default_class};
use super::resolve::{class_of, definition_views, project, property_views, volumes_of_project};
use super::rows::property_edits;
use crate::core::calls::call::{Call, Reply, Result};
use crate::core::calls::finish;
use crate::core::calls::lookup::find_volume;
use crate::core::calls::scope::Scope;
use crate::core::commands::total;
use crate::registry::{Context, Registry, View};
use crate::state::MetaState;
use crate::stored::{DefinitionDelete, DefinitionSet};
use proto::VolumeId;
use schema::catalog::{CatalogRefusal, is_required, property};
use schema::properties::{Edits, Property};
use schema::roles::privileges::SET_LIMITS;
use schema::rows::Owner;
use schema::v1::WriteMode;
use schema::{rpc, v1};
use std::collections::BTreeMap;

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.read(rpc::GetProperties, get_properties);
    registry.change(rpc::SetProject, set_project, finish::done);
    registry.change(rpc::DeleteProject, delete_project, finish::done);
    registry.read(rpc::ShowProject, show_project);
    registry.read(rpc::ListProjects, list_projects);
    registry.change(rpc::SetClass, set_class, finish::done);
    registry.change(rpc::DeleteClass, delete_class, finish::done);
    registry.read(rpc::ListClasses, list_classes);
}

/// Parses the properties that a request gives to a volume, a class or a project.
///
/// # Errors
///
/// Fails if a key is unknown or does not apply to `owner`, or if a value is invalid.
pub fn parse_edits(owner: Owner, properties: &BTreeMap<String, String>) -> Result<Edits> {
    let pairs = properties.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    Ok(property::parse(owner, pairs)?)
}

fn get_properties(view: &View, _: &Call, request: v1::GetPropertiesRequest) -> Result<v1::VolumeProperties> {
    let volume = find_volume(view.state, &request.name)?;
    Ok(v1::VolumeProperties { properties: property_views(view.state, volume) })
}

fn set_project(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::SetDefinitionRequest,
) -> Result<Reply<v1::Done>> {
    define(cx.state, call, Owner::Project, request).map(Reply::propose)
}

fn set_class(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::SetDefinitionRequest,
) -> Result<Reply<v1::Done>> {
    // The request is that of `SetProject`, so a class with the name of the caller's project has passed as that project.
    if let Some(scope) = call.scope().filter(Scope::is_confined) {
        return Err(scope.forbid("administer the cluster"));
    }
    define(cx.state, call, Owner::Class, request).map(Reply::propose)
}

fn define(
    state: &MetaState,
    call: &Call,
    owner: Owner,
    request: v1::SetDefinitionRequest,
) -> Result<DefinitionSet> {
    let mode = request.mode();
    let edits = parse_edits(owner, &request.properties)?;
    let name = request.name;
    let requires_encryption = project(state, &name).is_some_and(|row| is_required(&row.properties));
    let lifts_requirement = requires_encryption && edits.contains_key(&Property::Encryption);
    // The other modes remove the limits that they do not mention.
    if mode != WriteMode::Update
        || lifts_requirement
        || changes_limits(state, &edits, default_class(state, &name))
    {
        call.require(SET_LIMITS)?;
    }
    // Without encryption, anyone with a drive can read the future volumes. A lower quota can erase the trash.
    let is_sensitive = edits.contains_key(&Property::Encryption) || edits.contains_key(&Property::Quota);
    if mode == WriteMode::Update && is_sensitive {
        call.require_fresh_login()?;
    }
    if mode == WriteMode::Replace {
        call.require_fresh_login()?;
    }
    Ok(DefinitionSet { owner: owner.into(), name, mode: mode.into(), edits: property_edits(&edits) })
}

fn delete_project(
    _: &mut Leader,
    _: &mut Context,
    _: &Call,
    request: v1::DeleteDefinitionRequest,
) -> Result<Reply<v1::Done>> {
    Ok(Reply::propose(DefinitionDelete { owner: Owner::Project.into(), name: request.name }))
}

fn delete_class(
    _: &mut Leader,
    _: &mut Context,
    _: &Call,
    request: v1::DeleteDefinitionRequest,
) -> Result<Reply<v1::Done>> {
    Ok(Reply::propose(DefinitionDelete { owner: Owner::Class.into(), name: request.name }))
}

fn show_project(view: &View, _: &Call, request: v1::ShowProjectRequest) -> Result<v1::Definition> {
    let owner = Owner::Project;
    let name = request.name;
    let found = definition_views(view.state, owner).into_iter().find(|project| project.name == name);
    found.ok_or_else(|| CatalogRefusal::NotFound { owner, name }.into())
}

fn list_projects(view: &View, call: &Call, _: v1::ListDefinitionsRequest) -> Result<v1::Projects> {
    let mut definitions = definition_views(view.state, Owner::Project);
    if let Some(own) = call.project() {
        definitions.retain(|project| project.name == own);
    }
    Ok(v1::Projects { definitions })
}

fn list_classes(view: &View, call: &Call, _: v1::ListDefinitionsRequest) -> Result<v1::Classes> {
    let state = view.state;
    let mut definitions = definition_views(state, Owner::Class);
    // A project's members see every class, but its totals count only their own volumes.
    if let Some(own) = call.project() {
        for class in &mut definitions {
            let has_class = |volume: &VolumeId| class_of(state, *volume) == Some(class.name.as_str());
            let volumes = Vec::from_iter(volumes_of_project(state, own).filter(has_class));
            class.volumes = volumes.len() as u64;
            class.provisioned = total(volumes.into_iter().map(|volume| state.size_of(volume)));
        }
    }
    Ok(v1::Classes { definitions })
}
