//! The I/O side of the audit log. `docs/guides/audit.md` describes the result.
//!
//! A change is recorded by its own Raft command, which `meta` arranges. This module handles the rest:
//!
//! - The [`Recorder`] queues the entries that have no command, such as denials, and sends them to the leader.
//! - [`limiter`] decides which denials are worth a record.
//! - [`mirror`] copies committed records to a file or to the daemon's log.

mod limiter;
mod mirror;

use crate::config::Config;
use crate::rpc::cluster::ClusterRpc;
use crate::rpc::members::Members;
use crate::rpc::node::shutting_down;
use api::v1::{self, AuditRecord};
use leader::AdminRequest;
use limiter::Limiter;
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tenancy::audit::{DENIED, Entry, Record};
use tokio::sync::Notify;
use tonic::{Code, Response, Status};

/// The number of entries that may wait for a leader.
const QUEUE_MAX: usize = 1000;
/// How often the limiter is asked for the denials that it has held back.
const FLUSH_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Pending {
    limiter: Limiter,
    queue: VecDeque<Entry>,
    /// The entries that did not fit into the queue.
    lost: u64,
}

impl Pending {
    fn push(&mut self, entries: impl IntoIterator<Item = Entry>) {
        for entry in entries {
            if self.queue.len() < QUEUE_MAX { self.queue.push_back(entry) } else { self.lost += 1 }
        }
    }
}

/// Collects the entries that are not part of a command. It never blocks its callers.
#[derive(Default)]
pub struct Recorder {
    pending: Mutex<Pending>,
    wake: Notify,
}

impl Recorder {
    fn pending(&self) -> MutexGuard<'_, Pending> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues an entry with the current time. A denial may only be counted.
    pub fn record(&self, entry: Entry) {
        let (entry, mut pending) =
            (Entry { time_ms: platform::wall_ms(), ..entry }.sanitized(), self.pending());
        let entry =
            if entry.result == DENIED { pending.limiter.admit(entry, Instant::now()) } else { Some(entry) };
        if entry.is_some() {
            pending.push(entry);
            self.wake.notify_one();
        }
    }

    /// Queues what a node has reported. A node must not be able to invent the record of a change.
    pub fn record_for_node(&self, node: &str, record: AuditRecord) -> Result<(), Status> {
        if ![api::audit::NBD_OPEN, api::audit::METRICS].contains(&&*record.action) {
            return Err(Status::invalid_argument("a node cannot report this action"));
        }
        let entry = Record::from(record).entry;
        self.record(Entry { detail: format!("on {node}: {}", entry.detail), ..entry });
        Ok(())
    }

    fn next(&self) -> Option<Entry> {
        let mut pending = self.pending();
        let due = pending.limiter.flush(Instant::now());
        pending.push(due);
        if pending.queue.is_empty() && pending.lost > 0 {
            let detail = format!("{} records did not fit into the queue", std::mem::take(&mut pending.lost));
            let [caller, action, result] = ["metad", "RecordAudit", "lost"].map(String::from);
            return Some(Entry {
                time_ms: platform::wall_ms(),
                caller,
                action,
                detail,
                result,
                ..Entry::default()
            });
        }
        pending.queue.pop_front()
    }
}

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
        let request_id = platform::random_u128().map(|id| id.to_be_bytes().to_vec()).unwrap_or_default();
        let request = v1::RecordAuditRequest { record: Some(entry.into()), request_id };
        while let Err(status) = members.upstream.record_audit(&request).await {
            // Any other refusal is permanent. The usual one is that the cluster is still at feature level 1.
            if !matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled) {
                tracing::debug!(error = status.message(), "the leader has refused an audit record");
                break;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

fn matches(filter: &v1::ListAuditRequest, entry: &Entry) -> bool {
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

impl ClusterRpc {
    pub async fn audit_log(&self, filter: v1::ListAuditRequest) -> Result<Response<v1::AuditLog>, Status> {
        self.leadership.confirm().await?;
        let after = filter.after.saturating_add(1);
        let read = self.driver.read(move |state| {
            let log = state.audit_log();
            (log.head, Vec::from_iter(log.records.range(after..).map(|(_, record)| record.clone())))
        });
        let (head, mut records) = read.await.map_err(shutting_down)?;
        records.retain(|record| matches(&filter, &record.entry));
        let surplus = filter.limit.map_or(0, |limit| records.len().saturating_sub(limit as usize));
        let records = records[surplus..].iter().map(|record| AuditRecord::from(&**record)).collect();
        let suppressed = self.driver.recorder.pending().limiter.suppressed();
        Ok(Response::new(v1::AuditLog { records, head: head.to_string(), suppressed }))
    }

    pub async fn append_audit(&self, request: v1::RecordAuditRequest) -> Result<Response<v1::Done>, Status> {
        let entry = Record::from(request.record.unwrap_or_default()).entry.sanitized();
        self.perform(&request.request_id, AdminRequest::Audit(Box::new(entry))).await
    }
}
