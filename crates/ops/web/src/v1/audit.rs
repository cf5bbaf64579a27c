//! Reads the audit log. `docs/guides/audit.md` describes its records.

use crate::app::Shared;
use crate::auth::Caller;
use crate::error::Result;
use api::v1;
use axum::extract::{Query, State};
use axum::{Extension, Json};
use client::control::Rpc;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

const RECORDS_DEFAULT: u32 = 100;
const RECORDS_MAX: u32 = 1000;

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct AuditQuery {
    /// Return only records with a higher number.
    after: Option<u64>,
    /// The number of the newest matching records to return. The default is 100, and the maximum 1,000.
    limit: Option<u32>,
    /// Return only the records of this caller, such as `user/ann`.
    caller: Option<String>,
    /// Return only records that name this object or one of its snapshots. `PROJECT/` matches a project's volumes.
    object: Option<String>,
    /// Return only records with this result, such as `denied`.
    result: Option<String>,
}

/// Records of the audit log, oldest first.
#[derive(Serialize, ToSchema)]
pub struct AuditLog {
    records: Vec<AuditRecord>,
    /// The numbers of the log's first and last record, and the hash of the last, as `FIRST-LAST:HASH`.
    head: String,
}

/// A change, an attach or a denial.
#[derive(Serialize, ToSchema)]
struct AuditRecord {
    number: u64,
    time_ms: u64,
    caller: String,
    address: String,
    action: String,
    object: String,
    detail: String,
    /// `ok`, `denied` or an error code.
    result: String,
    /// The hash of the preceding record, in hexadecimal.
    previous: String,
    hash: String,
}

/// Lists the newest records of the audit log.
#[utoipa::path(
    get, path = "/api/v1/audit", params(AuditQuery),
    responses((status = 200, description = "The records", body = AuditLog))
)]
pub async fn list_audit(
    State(app): Shared,
    Extension(caller): Extension<Caller>,
    Query(query): Query<AuditQuery>,
) -> Result<Json<AuditLog>> {
    let request = v1::ListAuditRequest {
        after: query.after.unwrap_or(0),
        limit: Some(query.limit.unwrap_or(RECORDS_DEFAULT).min(RECORDS_MAX)),
        caller: query.caller.unwrap_or_default(),
        object: query.object.unwrap_or_default(),
        result: query.result.unwrap_or_default(),
        ..Default::default()
    };
    let log = app.call_as(&caller, request, Rpc::list_audit).await?;
    let records = log.records.into_iter().map(|record| AuditRecord {
        number: record.number,
        time_ms: record.time_ms,
        caller: record.caller,
        address: record.address,
        action: record.action,
        object: record.object,
        detail: record.detail,
        result: record.result,
        previous: hex::encode(record.previous),
        hash: hex::encode(record.hash),
    });
    Ok(Json(AuditLog { records: records.collect(), head: log.head }))
}
