//! The requests that change the cluster. The leader validates them, exactly as it does for `blockctl`.

use super::catalog::config;
use super::parse_drive;
use super::types::Drain;
use super::volumes::Snapshot;
use crate::app::{App, Shared};
use crate::auth::{By, Caller};
use crate::error::{Error, Result};
use api::v1;
use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use client::control::{Rpc, request_id};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::{IntoParams, ToSchema};

/// A volume that now exists.
#[derive(Serialize, ToSchema)]
pub struct Created {
    id: u64,
}

fn created(volume: v1::VolumeCreated) -> (StatusCode, Json<Created>) {
    (StatusCode::CREATED, Json(Created { id: volume.id }))
}

/// A volume to create.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewVolume {
    name: String,
    size_bytes: u64,
    /// The number of replicas. The default is that of the class or project, or else 3, or one per node in a smaller
    /// cluster.
    copies: Option<u32>,
    /// The volume's own properties, such as `"class": "standard"` or `"encryption": "on"`.
    #[serde(default)]
    properties: BTreeMap<String, String>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

/// Creates a volume.
#[utoipa::path(
    post, path = "/api/v1/volumes", request_body = NewVolume,
    responses((status = 201, description = "The volume exists, and is usable within moments", body = Created))
)]
pub async fn create_volume(
    State(app): Shared,
    caller: By,
    Json(body): Json<NewVolume>,
) -> Result<(StatusCode, Json<Created>)> {
    let request = v1::CreateVolumeRequest {
        name: body.name,
        size: body.size_bytes,
        copies: body.copies.unwrap_or(0),
        config: config(body.properties, body.labels),
        request_id: request_id(),
        ..Default::default()
    };
    app.change(&caller, request, Rpc::create_volume).await.map(created)
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct DeleteQuery {
    /// Also delete the volume's snapshots. Without it, a volume that has snapshots is not deleted.
    with_snapshots: Option<bool>,
}

/// A volume that was deleted.
#[derive(Serialize, ToSchema)]
pub struct Deleted {
    /// Until when the volume can be restored. Null if the trash is switched off and the volume was erased.
    retained_until_ms: Option<u64>,
}

/// Moves a volume that is not attached to the trash.
#[utoipa::path(
    delete, path = "/api/v1/volumes/{volume}", params(("volume" = String, Path), DeleteQuery),
    responses((status = 200, description = "The volume is deleted", body = Deleted))
)]
pub async fn delete_volume(
    State(app): Shared,
    caller: By,
    Path(name): Path<String>,
    Query(query): Query<DeleteQuery>,
) -> Result<Json<Deleted>> {
    let with_snapshots = query.with_snapshots == Some(true);
    let request =
        v1::DeleteVolumeRequest { name, with_snapshots, request_id: request_id(), ..Default::default() };
    let deleted = app.change(&caller, request, Rpc::delete_volume).await?;
    Ok(Json(Deleted { retained_until_ms: deleted.retained_until_ms }))
}

/// The new size of a volume.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSize {
    size_bytes: u64,
}

/// Grows a volume, which may be attached.
#[utoipa::path(
    post, path = "/api/v1/volumes/{volume}/grow", params(("volume" = String, Path)), request_body = NewSize,
    responses((status = 204, description = "The volume is growing"))
)]
pub async fn grow_volume(
    State(app): Shared,
    caller: By,
    Path(name): Path<String>,
    Json(body): Json<NewSize>,
) -> Result<StatusCode> {
    let request = v1::ResizeVolumeRequest {
        name,
        size: body.size_bytes,
        request_id: request_id(),
        ..Default::default()
    };
    app.change(&caller, request, Rpc::resize_volume).await.map(|_| StatusCode::NO_CONTENT)
}

/// A clone to create.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewClone {
    name: String,
    /// The snapshot to clone. The default is the volume's current state.
    snapshot: Option<String>,
    /// The volume's own properties, such as `"class": "standard"` or `"encryption": "on"`.
    #[serde(default)]
    properties: BTreeMap<String, String>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

/// Creates a copy-on-write clone of a volume or of one of its snapshots.
#[utoipa::path(
    post, path = "/api/v1/volumes/{volume}/clone", params(("volume" = String, Path)), request_body = NewClone,
    responses((status = 201, description = "The clone exists", body = Created))
)]
pub async fn clone_volume(
    State(app): Shared,
    caller: By,
    Path(source): Path<String>,
    Json(body): Json<NewClone>,
) -> Result<(StatusCode, Json<Created>)> {
    let (name, snapshot) = (body.name, body.snapshot.unwrap_or_default());
    let request = v1::CloneVolumeRequest {
        source,
        snapshot,
        name,
        config: config(body.properties, body.labels),
        request_id: request_id(),
        ..Default::default()
    };
    app.change(&caller, request, Rpc::clone_volume).await.map(created)
}

/// The snapshot to roll back to.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Rollback {
    snapshot: String,
}

/// Rolls back a volume that is not attached, after taking a snapshot of its current state.
#[utoipa::path(
    post, path = "/api/v1/volumes/{volume}/rollback", params(("volume" = String, Path)), request_body = Rollback,
    responses((status = 204, description = "The volume is rolled back"))
)]
pub async fn roll_back_volume(
    State(app): Shared,
    caller: By,
    Path(volume): Path<String>,
    Json(body): Json<Rollback>,
) -> Result<StatusCode> {
    let name = Some(v1::SnapshotName { volume, snapshot: body.snapshot });
    let request = v1::RollbackVolumeRequest { name, no_safety_snapshot: false, request_id: request_id() };
    app.change(&caller, request, Rpc::rollback_volume).await.map(|_| StatusCode::NO_CONTENT)
}

/// A snapshot to create.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSnapshot {
    /// The name, without that of the volume.
    name: String,
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

/// Takes a snapshot of a volume.
#[utoipa::path(
    post, path = "/api/v1/volumes/{volume}/snapshots", params(("volume" = String, Path)), request_body = NewSnapshot,
    responses((status = 201, description = "The snapshot is readable", body = Snapshot))
)]
pub async fn create_snapshot(
    State(app): Shared,
    caller: By,
    Path(volume): Path<String>,
    Json(body): Json<NewSnapshot>,
) -> Result<(StatusCode, Json<Snapshot>)> {
    let request = v1::CreateSnapshotsRequest {
        names: vec![v1::SnapshotName { volume, snapshot: body.name }],
        labels: body.labels.into_iter().map(|(key, value)| v1::Label { key, value }).collect(),
        request_id: request_id(),
        ..Default::default()
    };
    let snapshot =
        app.change(&caller, request, Rpc::create_snapshots).await?.snapshots.pop().unwrap_or_default();
    Ok((StatusCode::CREATED, Json(Snapshot::from(&snapshot))))
}

/// Deletes a snapshot permanently.
#[utoipa::path(
    delete, path = "/api/v1/volumes/{volume}/snapshots/{snapshot}",
    params(("volume" = String, Path), ("snapshot" = String, Path)),
    responses((status = 204, description = "The snapshot is deleted"))
)]
pub async fn delete_snapshot(
    State(app): Shared,
    caller: By,
    Path((volume, snapshot)): Path<(String, String)>,
) -> Result<StatusCode> {
    let request = v1::DeleteSnapshotRequest {
        name: Some(v1::SnapshotName { volume, snapshot }),
        request_id: request_id(),
    };
    app.change(&caller, request, Rpc::delete_snapshot).await.map(|_| StatusCode::NO_CONTENT)
}

/// How to restore a volume.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Restore {
    /// The name for the restored volume. The default is its previous name.
    name: Option<String>,
}

/// Restores a volume and its snapshots from the trash.
#[utoipa::path(
    post, path = "/api/v1/trash/{volume}/restore", request_body = Option<Restore>,
    params(("volume" = String, Path, description = "The volume's name, or its id such as `@v12`")),
    responses((status = 201, description = "The volume is restored", body = Created))
)]
pub async fn restore_volume(
    State(app): Shared,
    caller: By,
    Path(name): Path<String>,
    body: Option<Json<Restore>>,
) -> Result<(StatusCode, Json<Created>)> {
    let to = body.and_then(|Json(body)| body.name).unwrap_or_default();
    let request = v1::RestoreVolumeRequest { name, to, request_id: request_id() };
    app.change(&caller, request, Rpc::restore_volume).await.map(created)
}

async fn set_node_draining(app: &App, caller: &Caller, node: String, drain: bool) -> Result<Json<Drain>> {
    let request = v1::DrainNodeRequest { node, drain, request_id: request_id() };
    app.change(caller, request, Rpc::drain_node).await.map(Drain::respond)
}

async fn set_drive_draining(app: &App, caller: &Caller, drive: &str, drain: bool) -> Result<Json<Drain>> {
    let request = v1::DrainDriveRequest { drive: parse_drive(drive)?, drain, request_id: request_id() };
    app.change(caller, request, Rpc::drain_drive).await.map(Drain::respond)
}

/// Starts a job that moves all replicas off a node.
#[utoipa::path(
    post, path = "/api/v1/nodes/{node}/drain", params(("node" = String, Path)),
    responses((status = 200, description = "The job has started", body = Drain))
)]
pub async fn drain_node(State(app): Shared, caller: By, Path(node): Path<String>) -> Result<Json<Drain>> {
    set_node_draining(&app, &caller, node, true).await
}

/// Returns a drained node to service.
#[utoipa::path(
    post, path = "/api/v1/nodes/{node}/undrain", params(("node" = String, Path)),
    responses((status = 200, description = "The node accepts replicas again", body = Drain))
)]
pub async fn undrain_node(State(app): Shared, caller: By, Path(node): Path<String>) -> Result<Json<Drain>> {
    set_node_draining(&app, &caller, node, false).await
}

/// Starts a job that moves all replicas off a drive.
#[utoipa::path(
    post, path = "/api/v1/drives/{drive}/drain", params(("drive" = String, Path, description = "The drive's id")),
    responses((status = 200, description = "The job has started", body = Drain))
)]
pub async fn drain_drive(State(app): Shared, caller: By, Path(drive): Path<String>) -> Result<Json<Drain>> {
    set_drive_draining(&app, &caller, &drive, true).await
}

/// Returns a drained drive to service.
#[utoipa::path(
    post, path = "/api/v1/drives/{drive}/undrain", params(("drive" = String, Path, description = "The drive's id")),
    responses((status = 200, description = "The drive accepts replicas again", body = Drain))
)]
pub async fn undrain_drive(State(app): Shared, caller: By, Path(drive): Path<String>) -> Result<Json<Drain>> {
    set_drive_draining(&app, &caller, &drive, false).await
}

/// Cancels a running job.
#[utoipa::path(
    post, path = "/api/v1/jobs/{job}/cancel", params(("job" = String, Path, description = "The job's id, such as `j7`")),
    responses((status = 204, description = "The job is cancelled"))
)]
pub async fn cancel_job(State(app): Shared, caller: By, Path(job): Path<String>) -> Result<StatusCode> {
    let id = job.strip_prefix('j').and_then(|digits| digits.parse().ok());
    let id = id.ok_or_else(|| Error::malformed(format!("\"{job}\" is not a job id such as j7")))?;
    let request = v1::CancelJobRequest { id, request_id: request_id() };
    app.change(&caller, request, Rpc::cancel_job).await.map(|_| StatusCode::NO_CONTENT)
}
