//! Queues the audit entries that belong to no command.

use crate::audit::limiter::Limiter;
use grpc::v1::AuditRecord;
use os::locked;
use schema::audit::{DENIED, Entry, Record};
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;
use tokio::sync::Notify;
use tonic::Status;

/// The number of entries that may wait for a leader.
const QUEUE_MAX: usize = 1000;

#[derive(Default)]
pub(crate) struct Pending {
    pub(crate) limiter: Limiter,
    queue: VecDeque<Entry>,
    /// The entries that did not fit into the queue.
    lost: u64,
}

impl Pending {
    fn push(&mut self, entries: impl IntoIterator<Item = Entry>) {
        for entry in entries {
            let own = self.queue.iter().filter(|queued| queued.caller == entry.caller).count();
            // A caller gets only as much as it leaves free, so that its flood does not cost others their records.
            if self.queue.len() + own < QUEUE_MAX { self.queue.push_back(entry) } else { self.lost += 1 }
        }
    }
}

/// Collects the entries that are not part of a command. It never blocks its callers.
#[derive(Default)]
pub struct Recorder {
    pending: Mutex<Pending>,
    pub(crate) wake: Notify,
}

impl Recorder {
    pub(crate) fn pending(&self) -> MutexGuard<'_, Pending> {
        locked(&self.pending)
    }

    /// Queues an entry with the current time. A denial may only be counted.
    pub fn record(&self, entry: Entry) {
        let entry = Entry { time_ms: os::wall_ms(), ..entry }.sanitized();
        let mut pending = self.pending();
        let entry =
            if entry.result == DENIED { pending.limiter.admit(entry, Instant::now()) } else { Some(entry) };
        if entry.is_some() {
            pending.push(entry);
            self.wake.notify_one();
        }
    }

    /// Queues what a node has reported. A node must not be able to invent the record of a change.
    pub fn record_for_node(&self, node: &str, record: AuditRecord) -> Result<(), Status> {
        if ![grpc::audit::NBD_OPEN, grpc::audit::METRICS].contains(&&*record.action) {
            return Err(Status::invalid_argument("a host cannot report this action"));
        }
        let entry = Record::from(record).entry;
        self.record(Entry { detail: format!("on {node}: {}", entry.detail), ..entry });
        Ok(())
    }

    pub(crate) fn next(&self) -> Option<Entry> {
        let mut pending = self.pending();
        let due = pending.limiter.flush(Instant::now());
        pending.push(due);
        if pending.queue.is_empty() && pending.lost > 0 {
            let detail = format!("{} records did not fit into the queue", std::mem::take(&mut pending.lost));
            let [caller, action, result] = ["metad", "RecordAudit", "lost"].map(String::from);
            return Some(Entry {
                time_ms: os::wall_ms(),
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
