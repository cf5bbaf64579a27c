//! Converts the requests for projects, classes and properties. `catalog.proto` documents them.

use super::cluster::refused;
use api::v1;
use leader::AdminRequest;
use meta::catalog::{CatalogRequest, Config, Edits, Owner, WriteMode, property};
use std::collections::BTreeMap;
use tonic::Status;

fn edits(owner: Owner, properties: &BTreeMap<String, String>) -> Result<Edits, Status> {
    let pairs = properties.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    property::parse(owner, pairs).map_err(|refusal| refused(&refusal.into()))
}

pub fn config(config: Option<&v1::VolumeConfig>) -> Result<Config, Status> {
    let Some(config) = config else { return Ok(Config::default()) };
    Ok(Config {
        properties: edits(Owner::Volume, &config.properties)?,
        labels: config.labels.clone(),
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
