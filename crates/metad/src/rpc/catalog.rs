//! Converts the requests and responses for projects, classes and properties. `catalog.proto` documents them.

use super::cluster::{refused, unexpected};
use api::v1;
use meta::catalog::{
    CatalogRequest, Config, DefinitionView, Edits, Owner, PropertyView, WriteMode, property,
};
use meta::{AdminRequest, AdminResponse};
use std::collections::HashMap;
use tonic::{Response, Status};

fn edits(owner: Owner, properties: &HashMap<String, String>) -> Result<Edits, Status> {
    let pairs = properties.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    property::parse(owner, pairs).map_err(|refusal| refused(&refusal.into()))
}

pub fn config(config: Option<&v1::VolumeConfig>) -> Result<Config, Status> {
    let Some(config) = config else { return Ok(Config::default()) };
    Ok(Config {
        properties: edits(Owner::Volume, &config.properties)?,
        labels: config.labels.clone().into_iter().collect(),
        remove_labels: config.remove_labels.iter().cloned().collect(),
        key: None,
    })
}

pub fn define(owner: Owner, request: &v1::SetDefinitionRequest) -> Result<AdminRequest, Status> {
    let mode = match request.mode() {
        v1::WriteMode::Update => WriteMode::Update,
        v1::WriteMode::Create => WriteMode::Create,
        v1::WriteMode::Replace => WriteMode::Replace,
    };
    let (name, edits) = (request.name.clone(), edits(owner, &request.properties)?);
    Ok(AdminRequest::Catalog(CatalogRequest::Define { owner, name, mode, edits }))
}

pub fn delete(owner: Owner, request: &v1::DeleteDefinitionRequest) -> AdminRequest {
    AdminRequest::Catalog(CatalogRequest::Delete { owner, name: request.name.clone() })
}

pub fn list(owner: Owner) -> AdminRequest {
    AdminRequest::Catalog(CatalogRequest::List { owner })
}

pub fn definitions(response: AdminResponse) -> Result<Response<v1::Definitions>, Status> {
    let AdminResponse::Definitions(all) = response else { return Err(unexpected(&response)) };
    let property = |(key, value)| v1::PropertyValue { key, value, source: String::new() };
    let definition = |DefinitionView { name, properties, preset, volumes, provisioned, .. }| {
        let properties = properties.into_iter().map(property).collect();
        v1::Definition { name, properties, preset, volumes, provisioned }
    };
    Ok(Response::new(v1::Definitions { definitions: all.into_iter().map(definition).collect() }))
}

pub fn properties(response: AdminResponse) -> Result<Response<v1::VolumeProperties>, Status> {
    let AdminResponse::Properties(all) = response else { return Err(unexpected(&response)) };
    let property =
        |PropertyView { key, value, source }| v1::PropertyValue { key, value, source: source.to_string() };
    Ok(Response::new(v1::VolumeProperties { properties: all.into_iter().map(property).collect() }))
}
