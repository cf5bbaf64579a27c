//! The I/O side of the audit log. `docs/guides/users.md` describes the result.
//!
//! A change is recorded by its own Raft command, which `cluster` arranges. This module handles the rest:
//!
//! - The `Recorder` queues the entries that have no command, such as denials, and sends them to the leader.
//! - [`limiter`] decides which denials are worth a record.
//! - [`mirror`] copies committed records to a file or to the daemon's log.

mod limiter;
mod mirror;
pub(crate) mod recorder;

use crate::config::Config;
use crate::rpc::execute::ClusterRpc;
use crate::rpc::members::Members;
use crate::rpc::routes::Routes;
use cluster::core::commands::audit::TRIM_INTERVAL;
use cluster::stored::AuditAppend;
use grpc::v1::{self, AuditRecord};
use schema::audit::Record;
use schema::rpc;
use std::time::Duration;
use tonic::{Code, Status};

/// How often the limiter is asked for the denials that it has held back.
const FLUSH_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Sends the recorder's entries to the leader, and runs the mirrors. Never returns.
pub async fn run(members: Members, config: Config) {
    tokio::join!(deliver(&members), mirror::run(&members.driver, &config));
}

async fn deliver(members: &Members) {
    let recorder = &members.driver.recorder;
    loop {
        let Some(entry) = recorder.next() else {
            let _ = tokio::time::timeout(FLUSH_INTERVAL, recorder.wake.notified()).await;
            continue;
        };
        let request_id = os::random_u128().map(|id| id.to_be_bytes().to_vec()).unwrap_or_default();
        let request = v1::RecordAuditRequest { record: Some(entry.into()), request_id };
        while let Err(status) = members.upstream.record_audit(&request).await {
            // Any other refusal is permanent.
            if !matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled) {
                tracing::debug!(error = status.message(), "the leader has refused an audit record");
                break;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

fn matches(filter: &v1::ListAuditRequest, entry: &AuditRecord) -> bool {
    // What follows an `@` is the host of a caller, or a snapshot of a volume.
    let names = |name: &str, wanted: &str| {
        name.strip_prefix(wanted).is_some_and(|rest| rest.is_empty() || rest.starts_with('@'))
    };
    let is_object = |name: &str| {
        names(name, &filter.object) || (filter.object.ends_with('/') && name.starts_with(&filter.object))
    };
    entry.time_ms >= filter.since_ms
        && (filter.caller.is_empty() || names(&entry.caller, &filter.caller))
        && (filter.action.is_empty() || entry.action.eq_ignore_ascii_case(&filter.action))
        && (filter.object.is_empty() || entry.object.split(' ').any(is_object))
        && (filter.result.is_empty() || entry.result == filter.result)
}

pub fn register(routes: &mut Routes) {
    routes.unary(rpc::ListAudit, list);
    routes.unary(rpc::RecordAudit, append);
}

/// The number of records that one read of the state examines.
const LIST_BATCH: usize = 1000;
/// How often a search starts again. A flood of new records must not keep it from ending.
const RESTARTS_MAX: u32 = 5;

async fn list(metad: ClusterRpc, filter: v1::ListAuditRequest) -> Result<v1::AuditLog, Status> {
    metad.leadership.confirm().await?;
    let after = filter.after.saturating_add(1);
    let limit = filter.limit.map_or(usize::MAX, |limit| limit as usize);
    let mut head = metad.driver.read(|state| state.audit_head()).await?;
    let mut records = Vec::new();
    let mut newest = head.length;
    let mut restarts = 0;
    // The driver serves no node during a read, so the log is searched in batches, from its end.
    while newest >= after && records.len() < limit {
        let missing = limit - records.len();
        let filter = filter.clone();
        let read = metad.driver.read(move |state| {
            let mut log = state.audit_records().range(after..=newest).rev();
            let batch = log.by_ref().take(LIST_BATCH).map(|(_, record)| record);
            let found =
                Vec::from_iter(batch.filter(|record| matches(&filter, record)).take(missing).cloned());
            (found, log.next().map_or(0, |(number, _)| *number), state.audit_head())
        });
        let (found, next, current) = read.await?;
        if current.length / TRIM_INTERVAL == head.length / TRIM_INTERVAL || restarts == RESTARTS_MAX {
            records.extend(found);
            newest = next;
        } else {
            // Records may have been dropped meanwhile, and the result would fail a verification.
            restarts += 1;
            head = current;
            records.clear();
            newest = head.length;
        }
    }
    records.reverse();
    let suppressed = metad.driver.recorder.pending().limiter.suppressed();
    Ok(v1::AuditLog { records, head: head.to_string(), suppressed })
}

async fn append(metad: ClusterRpc, request: v1::RecordAuditRequest) -> Result<v1::Done, Status> {
    let entry = Record::from(request.record.unwrap_or_default()).entry.sanitized();
    metad.members.submit(&request.request_id, AuditAppend { entry: entry.into() }.into()).await?;
    Ok(v1::Done {})
}
