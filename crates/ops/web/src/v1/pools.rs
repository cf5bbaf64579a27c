//! Pools, and the moves of drives and volumes between them.

use super::cluster::Capacity;
use super::parse_drive;
use super::types::Drain;
use crate::app::Shared;
use crate::auth::By;
use crate::error::Result;
use api::v1;
use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use client::control::{Rpc, request_id};
use proto::DriveId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The pools, beginning with `default`.
#[derive(Serialize, ToSchema)]
pub struct Pools {
    pools: Vec<Pool>,
}

/// A named set of drives.
#[derive(Serialize, ToSchema)]
struct Pool {
    name: String,
    /// The ids of its drives.
    drives: Vec<String>,
    /// The known types of those drives: `nvme`, `ssd` or `hdd`.
    media: Vec<String>,
    /// The number of its volumes, without those in the trash.
    volumes: u32,
    /// Its capacity, without a forecast.
    capacity: Capacity,
}

/// Lists the pools with their capacity.
#[utoipa::path(get, path = "/api/v1/pools", responses((status = 200, description = "The pools", body = Pools)))]
pub async fn list_pools(State(app): Shared, caller: By) -> Result<Json<Pools>> {
    let pools = app.call_as(&caller, v1::ListPoolsRequest {}, Rpc::list_pools).await?.pools;
    let pools = pools.into_iter().map(|pool| Pool {
        name: pool.name,
        drives: pool.drives.into_iter().map(|drive| DriveId(drive).to_string()).collect(),
        media: pool.media,
        volumes: pool.volumes,
        capacity: pool.capacity.unwrap_or_default().into(),
    });
    Ok(Json(Pools { pools: pools.collect() }))
}

/// The drives that join a pool.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewDrives {
    /// The ids of the drives.
    drives: Vec<String>,
    /// Create the pool first. It must not exist yet.
    #[serde(default)]
    create: bool,
    /// Leave the replicas on the drives, and let their volumes change pools too.
    #[serde(default)]
    keep_data: bool,
}

/// Moves drives into a pool, which may be `default` or a new one.
#[utoipa::path(
    post, path = "/api/v1/pools/{pool}/drives", params(("pool" = String, Path)), request_body = NewDrives,
    responses((status = 200, description = "The drives are in the pool", body = Drain))
)]
pub async fn assign_drives(
    State(app): Shared,
    caller: By,
    Path(pool): Path<String>,
    Json(NewDrives { drives, create, keep_data }): Json<NewDrives>,
) -> Result<Json<Drain>> {
    let drives = drives.iter().map(|drive| parse_drive(drive)).collect::<Result<_>>()?;
    let request = v1::AssignDrivesRequest {
        pool,
        drives,
        create,
        keep_data,
        request_id: request_id(),
        ..Default::default()
    };
    app.change(&caller, request, Rpc::assign_drives).await.map(Drain::respond)
}

/// Deletes a pool that has no drives and no volumes.
#[utoipa::path(
    delete, path = "/api/v1/pools/{pool}", params(("pool" = String, Path)),
    responses((status = 204, description = "The pool is deleted"))
)]
pub async fn delete_pool(State(app): Shared, caller: By, Path(name): Path<String>) -> Result<StatusCode> {
    let request = v1::DeletePoolRequest { name, request_id: request_id() };
    app.change(&caller, request, Rpc::delete_pool).await.map(|_| StatusCode::NO_CONTENT)
}

/// The new placement of a volume. The parts that are omitted stay as they are.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewPlacement {
    pool: Option<String>,
    /// `node` or `zone`.
    failure_domain: Option<String>,
    /// The zones that may hold replicas. An empty list allows all.
    zones: Option<Vec<String>>,
}

/// Starts a job that moves a volume to another pool or to other zones, while it stays online.
#[utoipa::path(
    post, path = "/api/v1/volumes/{volume}/move", params(("volume" = String, Path)), request_body = NewPlacement,
    responses((status = 200, description = "The move has started", body = Drain))
)]
pub async fn move_volume(
    State(app): Shared,
    caller: By,
    Path(name): Path<String>,
    Json(body): Json<NewPlacement>,
) -> Result<Json<Drain>> {
    let request = v1::MoveVolumeRequest {
        name,
        pool: body.pool.unwrap_or_default(),
        failure_domain: body.failure_domain.unwrap_or_default(),
        all_zones: body.zones.as_ref().is_some_and(Vec::is_empty),
        zones: body.zones.unwrap_or_default(),
        request_id: request_id(),
    };
    app.change(&caller, request, Rpc::move_volume).await.map(Drain::respond)
}
