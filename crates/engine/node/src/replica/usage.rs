//! Measures the space that a volume's replicas use on the local drives, for `blockctl volume show --space`.
//!
//! metad, the metadata service, sends each node a list of its *replicas* (a drive's copies of the volume's chunks), and
//! adds up the results. A replica stores its data in *extents* of 64 KiB. The scan attributes each extent to the
//! *views* that read it, which are the volume's current state and its snapshots.
//!
//! A scan reads only the stores' in-memory tables. It runs in short slices, so that it does not delay guest I/O.
//! Results are not kept: if one is lost, metad repeats the request and the scan runs again.

use super::Drives;
use crate::metad::MetadClient;
use crate::outbox::Outbox;
use proto::control::MetaRequest;
use proto::message::Usage;
use proto::space::{MeasureId, MeasureRequest, MeasureResult, MeasuredReplica, UsageTotals};
use proto::{NodeId, Span, Time};
use std::collections::VecDeque;
use store::UsageCounter;

/// The number of physical extents examined in one slice, which takes about 100 µs.
const SLICE_EXTENTS: usize = 1024;
/// The fixed cost of visiting a replica, in extents, so that many empty replicas also fill a slice.
const REPLICA_COST: usize = 16;
/// Adding up this many views of a replica costs as much as examining one extent.
const VIEWS_PER_EXTENT: usize = 4;
/// The pause between slices, which limits scans to about a tenth of the time.
const SLICE_INTERVAL: Span = Span::millis(1);
/// The maximum number of queued scans. Further requests are dropped, and metad repeats them.
const QUEUE_MAX: usize = 64;

/// A measurement request and its progress.
struct Scan {
    request: MeasureRequest,
    /// The index in `request.replicas` of the replica being scanned.
    replica: usize,
    /// The extent of that replica at which the scan continues.
    next_extent: u32,
    /// The usage of the current replica so far.
    counter: UsageCounter,
    /// The usage of the completed replicas.
    totals: UsageTotals,
}

impl Scan {
    /// Scans the current replica until it ends or `budget` is used up. A replica that is not on a serving local
    /// drive is skipped.
    fn advance(&mut self, drives: &Drives, replica: MeasuredReplica, budget: &mut usize) {
        let key = (self.request.branch, replica.chunk, replica.incarnation);
        let store = drives.serving_store(replica.drive);
        match store.map(|store| store.count_usage(key, self.next_extent, budget, &mut self.counter)) {
            Some(Ok(Some(next_extent))) => {
                self.next_extent = next_extent;
                return;
            }
            Some(Ok(None)) => {
                if replica.count_views {
                    self.totals.savings.add(self.counter.savings());
                }
                let usage = self.take_usage(budget);
                self.totals.add_replica(&usage, replica.count_views);
            }
            // The replica or its drive has gone. A partial count must not be added to the next replica.
            Some(Err(_)) | None => {
                self.take_usage(budget);
            }
        }

        self.replica += 1;
        self.next_extent = 0;
    }

    /// Resets the counter and returns its result. That visits every view, unless the replica is empty.
    fn take_usage(&mut self, budget: &mut usize) -> Usage {
        if self.counter.is_empty() {
            return Usage::default();
        }
        let next = new_counter(&self.request);
        let usage = std::mem::replace(&mut self.counter, next).usage();
        *budget = budget.saturating_sub(usage.views.len() / VIEWS_PER_EXTENT);
        usage
    }
}

fn new_counter(request: &MeasureRequest) -> UsageCounter {
    UsageCounter::new(&request.retained, request.has_volume).with_survivors(request.survivors.clone())
}

/// The queue of usage scans, which run one at a time.
#[derive(Default)]
pub(crate) struct UsageScans {
    queue: VecDeque<Scan>,
    next_slice_at: Time,
}

impl UsageScans {
    pub fn next_wake(&self) -> Time {
        if self.queue.is_empty() { Time::NEVER } else { self.next_slice_at }
    }

    /// Queues a scan unless it is queued already. If metad has restarted the measurement, the scans from its
    /// earlier start are dropped.
    pub fn enqueue(&mut self, request: MeasureRequest) {
        let MeasureId { request: id, started_at, .. } = request.id;
        self.queue.retain(|scan| scan.request.id.request != id || scan.request.id.started_at >= started_at);
        if self.queue.len() == QUEUE_MAX || self.queue.iter().any(|scan| scan.request.id == request.id) {
            return;
        }

        let counter = new_counter(&request);
        self.queue.push_back(Scan {
            request,
            replica: 0,
            next_extent: 0,
            counter,
            totals: UsageTotals::default(),
        });
    }

    /// Runs one slice if it is due, and reports the result if the scan completes.
    pub fn maintain(
        &mut self,
        now: Time,
        node: NodeId,
        drives: &Drives,
        metad: &mut MetadClient,
        outbox: &mut Outbox,
    ) {
        if self.next_slice_at > now {
            return;
        }
        let Some(mut scan) = self.queue.pop_front() else { return };
        self.next_slice_at = now + SLICE_INTERVAL;

        let mut budget = SLICE_EXTENTS;
        while let Some(replica) = scan.request.replicas.get(scan.replica).copied() {
            if budget == 0 {
                self.queue.push_front(scan);
                return;
            }
            budget = budget.saturating_sub(REPLICA_COST);
            scan.advance(drives, replica, &mut budget);
        }

        let measured = MeasureResult { id: scan.request.id, totals: scan.totals };
        metad.notify(outbox, MetaRequest::Measured { node, measured });
    }
}
