//! The keys of encrypted volumes. No route returns a key, not even a wrapped one.

use super::non_empty;
use crate::app::Shared;
use crate::auth::By;
use crate::error::Result;
use api::v1;
use axum::Json;
use axum::extract::State;
use client::control::Rpc;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The data keys, and whether the metads can unwrap them.
#[derive(Serialize, ToSchema)]
pub struct Keys {
    keys: Vec<DataKey>,
    metads: Vec<MetadKeys>,
}

/// The data key of a volume, without its secret.
#[derive(Serialize, ToSchema)]
struct DataKey {
    /// 16 hexadecimal digits.
    id: String,
    /// The name of the key that wraps it, such as `vault:transit/blockd:v2`. Null if the data key is missing.
    wrapping_key: Option<String>,
    /// The volume that the key belongs to, and the clones that inherit blocks from that volume.
    needed_by: Vec<String>,
}

/// The state of one metad's key file.
#[derive(Serialize, ToSchema)]
struct MetadKeys {
    name: String,
    /// If false, the state is unknown.
    responded: bool,
    /// The names of the keys in the file, oldest first. The last one wraps new data keys.
    wrapping_keys: Vec<String>,
    /// Why the metad cannot unwrap all data keys. Null if it can.
    error: Option<String>,
}

/// Lists the data keys, and checks the key file of each metad.
#[utoipa::path(get, path = "/api/v1/keys", responses((status = 200, description = "The keys", body = Keys)))]
pub async fn list_keys(State(app): Shared, caller: By) -> Result<Json<Keys>> {
    let v1::Keys { keys, metads } = app.call_as(&caller, v1::ListKeysRequest {}, Rpc::list_keys).await?;
    let keys = keys.into_iter().map(|v1::DataKey { id, wrapping_key, needed_by }| DataKey {
        id,
        wrapping_key: non_empty(&wrapping_key),
        needed_by,
    });
    let metads = metads.into_iter().map(|v1::MetadKeys { name, responded, wrapping_keys, error }| {
        MetadKeys { name, responded, wrapping_keys, error: non_empty(&error) }
    });
    Ok(Json(Keys { keys: keys.collect(), metads: metads.collect() }))
}

/// How to rotate the wrapping key.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Rotation {
    /// Do not ask a key service to create a new version of its key first.
    #[serde(default)]
    rewrap_only: bool,
}

/// The result of a rotation.
#[derive(Serialize, ToSchema)]
pub struct Rotated {
    /// The name of the wrapping key that all data keys now have.
    wrapping_key: String,
    /// The number of data keys that had another one.
    rewrapped: u64,
    /// The names of those other wrapping keys.
    replaced: Vec<String>,
}

/// Wraps all data keys with the last key of the key file. No data is rewritten.
#[utoipa::path(
    post, path = "/api/v1/keys/rotate", request_body = Option<Rotation>,
    responses((status = 200, description = "All data keys have the newest wrapping key", body = Rotated))
)]
pub async fn rotate_keys(
    State(app): Shared,
    caller: By,
    body: Option<Json<Rotation>>,
) -> Result<Json<Rotated>> {
    let request = v1::RotateKeysRequest { rewrap_only: body.is_some_and(|body| body.rewrap_only) };
    let v1::KeysRotated { wrapping_key, rewrapped, replaced } =
        app.change(&caller, request, Rpc::rotate_keys).await?;
    Ok(Json(Rotated { wrapping_key, rewrapped, replaced }))
}
