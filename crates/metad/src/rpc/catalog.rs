//! Converts the requests for projects, classes and properties. `catalog.proto` documents them.

use super::cluster::refused;
use api::v1;
use leader::AdminRequest;
use meta::catalog::{CatalogRequest, Config, Edits, Owner, Property, Value, WriteMode, property};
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

/// Returns the configuration of a new volume. The settings that have fields of their own in the request count as the
/// volume's own properties, so that its class and its project do not override them.
pub fn config_of_new(request: &v1::CreateVolumeRequest) -> Result<Config, Status> {
    let mut config = config(request.config.as_ref())?;
    let number = |number| (number != 0).then_some(Value::Number(number));
    let switch = |is_on: bool| is_on.then(|| Value::switch(true));
    let fields = [
        (Property::MinInSync, number(request.min_in_sync.into())),
        (Property::ChunkSize, number(request.chunk_bytes)),
        (Property::WriteThrough, switch(request.write_through)),
        (Property::FailWhenDegraded, switch(request.fail_when_degraded)),
    ];
    for (property, value) in fields.into_iter().filter(|(_, value)| value.is_some()) {
        config.properties.entry(property).or_insert(value);
    }
    Ok(config)
}
