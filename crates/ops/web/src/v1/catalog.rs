//! Projects, classes, and the properties and labels of volumes. `docs/guides/projects.md` lists the properties.

use super::convert;
use crate::app::{App, Shared};
use crate::auth::{By, Caller};
use crate::error::Result;
use api::v1::{self, WriteMode};
use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use client::control::{Rpc, request_id};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// A project or a class.
#[derive(Serialize, ToSchema)]
struct Definition {
    name: String,
    /// The properties that it sets, such as `"iops": "3000"`.
    properties: BTreeMap<String, String>,
    /// Whether it is a preset class that has not been changed.
    preset: bool,
    /// The number of its volumes, without those in the trash.
    volumes: u64,
    /// The sum of their sizes.
    provisioned_bytes: u64,
}

impl From<&v1::Definition> for Definition {
    fn from(message: &v1::Definition) -> Definition {
        Definition {
            name: message.name.clone(),
            properties: message.properties.iter().map(|p| (p.key.clone(), p.value.clone())).collect(),
            preset: message.preset,
            volumes: message.volumes,
            provisioned_bytes: message.provisioned,
        }
    }
}

/// The projects, by name.
#[derive(Serialize, ToSchema)]
pub struct Projects {
    projects: Vec<Definition>,
}

/// Lists the projects with their quotas, defaults and usage.
#[utoipa::path(get, path = "/api/v1/projects", responses((status = 200, description = "The projects", body = Projects)))]
pub async fn list_projects(State(app): Shared, caller: By) -> Result<Json<Projects>> {
    let list = app.call_as(&caller, v1::ListDefinitionsRequest {}, Rpc::list_projects).await?;
    Ok(Json(Projects { projects: convert(&list.definitions) }))
}

/// The classes, by name.
#[derive(Serialize, ToSchema)]
pub struct Classes {
    classes: Vec<Definition>,
}

/// Lists the classes, including the presets.
#[utoipa::path(get, path = "/api/v1/classes", responses((status = 200, description = "The classes", body = Classes)))]
pub async fn list_classes(State(app): Shared, caller: By) -> Result<Json<Classes>> {
    let list = app.call_as(&caller, v1::ListDefinitionsRequest {}, Rpc::list_classes).await?;
    Ok(Json(Classes { classes: convert(&list.definitions) }))
}

/// The properties to give to a project or a class.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewProperties {
    /// The values are text, such as `"quota": "2TiB"`. The value `inherit` removes a property.
    properties: BTreeMap<String, String>,
}

impl NewProperties {
    fn request(self, name: String, mode: WriteMode) -> v1::SetDefinitionRequest {
        let properties = self.properties.into_iter().collect();
        v1::SetDefinitionRequest { name, mode: mode.into(), properties, request_id: request_id() }
    }
}

async fn set_project(app: &App, caller: &Caller, request: v1::SetDefinitionRequest) -> Result<StatusCode> {
    app.change(caller, request, Rpc::set_project).await.map(|_| StatusCode::NO_CONTENT)
}

async fn set_class(app: &App, caller: &Caller, request: v1::SetDefinitionRequest) -> Result<StatusCode> {
    app.change(caller, request, Rpc::set_class).await.map(|_| StatusCode::NO_CONTENT)
}

/// Creates a project, or replaces all its properties.
#[utoipa::path(
    put, path = "/api/v1/projects/{project}", params(("project" = String, Path)), request_body = NewProperties,
    responses((status = 204, description = "The project has exactly these properties"))
)]
pub async fn put_project(
    State(app): Shared,
    caller: By,
    Path(name): Path<String>,
    Json(body): Json<NewProperties>,
) -> Result<StatusCode> {
    set_project(&app, &caller, body.request(name, WriteMode::Replace)).await
}

/// Changes some properties of a project.
#[utoipa::path(
    patch, path = "/api/v1/projects/{project}", params(("project" = String, Path)), request_body = NewProperties,
    responses((status = 204, description = "The project is changed"))
)]
pub async fn update_project(
    State(app): Shared,
    caller: By,
    Path(name): Path<String>,
    Json(body): Json<NewProperties>,
) -> Result<StatusCode> {
    set_project(&app, &caller, body.request(name, WriteMode::Update)).await
}

/// Deletes a project that has no volumes, together with its users and tokens.
#[utoipa::path(
    delete, path = "/api/v1/projects/{project}", params(("project" = String, Path)),
    responses((status = 204, description = "The project is deleted"))
)]
pub async fn delete_project(State(app): Shared, caller: By, Path(name): Path<String>) -> Result<StatusCode> {
    let request = v1::DeleteDefinitionRequest { name, request_id: request_id() };
    app.change(&caller, request, Rpc::delete_project).await.map(|_| StatusCode::NO_CONTENT)
}

/// Creates a class, or replaces all its properties.
#[utoipa::path(
    put, path = "/api/v1/classes/{class}", params(("class" = String, Path)), request_body = NewProperties,
    responses((status = 204, description = "The class has exactly these properties"))
)]
pub async fn put_class(
    State(app): Shared,
    caller: By,
    Path(name): Path<String>,
    Json(body): Json<NewProperties>,
) -> Result<StatusCode> {
    set_class(&app, &caller, body.request(name, WriteMode::Replace)).await
}

/// Changes some properties of a class.
#[utoipa::path(
    patch, path = "/api/v1/classes/{class}", params(("class" = String, Path)), request_body = NewProperties,
    responses((status = 204, description = "The class is changed"))
)]
pub async fn update_class(
    State(app): Shared,
    caller: By,
    Path(name): Path<String>,
    Json(body): Json<NewProperties>,
) -> Result<StatusCode> {
    set_class(&app, &caller, body.request(name, WriteMode::Update)).await
}

/// Deletes a class that is not in use, or undoes the changes to a preset.
#[utoipa::path(
    delete, path = "/api/v1/classes/{class}", params(("class" = String, Path)),
    responses((status = 204, description = "The class is deleted"))
)]
pub async fn delete_class(State(app): Shared, caller: By, Path(name): Path<String>) -> Result<StatusCode> {
    let request = v1::DeleteDefinitionRequest { name, request_id: request_id() };
    app.change(&caller, request, Rpc::delete_class).await.map(|_| StatusCode::NO_CONTENT)
}

/// All properties of a volume, by their keys.
#[derive(Serialize, ToSchema)]
pub struct Properties {
    properties: BTreeMap<String, Property>,
}

/// The value of a property, and its origin.
#[derive(Serialize, ToSchema)]
struct Property {
    /// The value as text, or `none`.
    value: String,
    /// `default`, `local`, `class NAME` or `project NAME`.
    source: String,
}

/// Returns the properties of a volume, each with the source of its value.
#[utoipa::path(
    get, path = "/api/v1/volumes/{volume}/properties", params(("volume" = String, Path)),
    responses((status = 200, description = "The properties", body = Properties))
)]
pub async fn show_properties(
    State(app): Shared,
    caller: By,
    Path(name): Path<String>,
) -> Result<Json<Properties>> {
    let all = app.call_as(&caller, v1::GetPropertiesRequest { name }, Rpc::get_properties).await?.properties;
    let entry = |v1::PropertyValue { key, value, source }| (key, Property { value, source });
    Ok(Json(Properties { properties: all.into_iter().map(entry).collect() }))
}

/// Changes to the properties and labels of a volume.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeChanges {
    /// The values are text, such as `"iops": "3000"`. The value `inherit` removes the volume's own value.
    #[serde(default)]
    properties: BTreeMap<String, String>,
    /// The value null removes a label.
    #[serde(default)]
    labels: BTreeMap<String, Option<String>>,
}

/// Returns the message for the properties and labels of a new volume, or `None` if there are none.
pub fn config(
    properties: BTreeMap<String, String>,
    labels: BTreeMap<String, String>,
) -> Option<v1::VolumeConfig> {
    (!properties.is_empty() || !labels.is_empty()).then(|| v1::VolumeConfig {
        properties: properties.into_iter().collect(),
        labels: labels.into_iter().collect(),
        remove_labels: Vec::new(),
    })
}

/// Changes some properties or labels of a volume, such as its I/O limits.
#[utoipa::path(
    patch, path = "/api/v1/volumes/{volume}", params(("volume" = String, Path)), request_body = VolumeChanges,
    responses((status = 204, description = "The volume is changed"))
)]
pub async fn update_volume(
    State(app): Shared,
    caller: By,
    Path(name): Path<String>,
    Json(body): Json<VolumeChanges>,
) -> Result<StatusCode> {
    let mut config =
        v1::VolumeConfig { properties: body.properties.into_iter().collect(), ..Default::default() };
    for (key, value) in body.labels {
        match value {
            Some(value) => drop(config.labels.insert(key, value)),
            None => config.remove_labels.push(key),
        }
    }
    let request =
        v1::SetVolumeRequest { name, config: Some(config), request_id: request_id(), ..Default::default() };
    app.change(&caller, request, Rpc::set_volume).await.map(|_| StatusCode::NO_CONTENT)
}
