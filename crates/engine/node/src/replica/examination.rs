//! Carries out metad's orders to examine replicas (`docs/internals/consistency.md#examining-the-absent-replica`).
//!
//! After a power failure, a chunk may have gone on without a replica on this node. That replica is neither refilled nor
//! erased until its store has compared it with the state in which the others were found. This module passes the orders
//! to the store, and collects the results of each batch for one report.

use crate::token;
use proto::control::examination::{ExaminationOrder, ExaminationResult};
use proto::control::{MetaRequest, StoredReplica};
use proto::holdings::LostExtents;
use proto::message::{Reply, Request, RequestFrame, Scope};
use proto::{DriveId, Refusal};
use std::collections::BTreeMap;

/// The orders that one drive has received together.
#[derive(Debug, Default)]
struct Batch {
    /// The results that await the store's reply, by token.
    pending: BTreeMap<u64, ExaminationResult>,
    finished: Vec<ExaminationResult>,
}

/// The examinations on all drives of this node.
#[derive(Debug, Default)]
pub(crate) struct Examinations {
    batches: BTreeMap<DriveId, Batch>,
    last_token: u64,
}

impl Examinations {
    /// Returns the requests for the drive's store. There are none while an earlier batch is in progress, because metad
    /// repeats its orders.
    pub fn begin(&mut self, drive: DriveId, orders: Vec<ExaminationOrder>) -> Vec<RequestFrame> {
        if orders.is_empty() || self.batches.contains_key(&drive) {
            return Vec::new();
        }

        let batch = self.batches.entry(drive).or_default();
        let mut requests = Vec::new();
        for ExaminationOrder { replica, baseline, was_in_sync } in orders {
            self.last_token += 1;
            let token = token::EXAMINATION_BASE + self.last_token;
            let result = ExaminationResult { replica, epoch: baseline.epoch, lost: LostExtents::default() };
            batch.pending.insert(token, result);

            let StoredReplica { branch, chunk, incarnation } = replica;
            let scope = Scope { drive, branch, chunk, incarnation, ..Scope::default() };
            let request = Request::Examine { baseline: Box::new(baseline), was_in_sync };
            requests.push(RequestFrame { token, scope, request });
        }
        requests
    }

    /// Handles a reply of a store. Returns the report for metad if that ends a batch.
    pub fn on_reply(&mut self, token: u64, reply: Reply) -> Option<MetaRequest> {
        // These precede the real reply.
        if matches!(reply, Reply::Busy | Reply::Queued) {
            return None;
        }
        let (&drive, batch) =
            self.batches.iter_mut().find(|(_, batch)| batch.pending.contains_key(&token))?;
        let result = batch.pending.remove(&token)?;

        match reply {
            Reply::Examined(lost) => batch.finished.push(ExaminationResult { lost, ..result }),
            // A replica that was never created, or that its drive has lost, has no writes to show.
            Reply::Refused { refusal: Refusal::UnknownReplica, .. } => batch.finished.push(result),
            // Any other refusal says nothing about the replica, so it must stay unexamined.
            _ => {}
        }
        if !batch.pending.is_empty() {
            return None;
        }

        let results = self.batches.remove(&drive)?.finished;
        (!results.is_empty()).then_some(MetaRequest::Examined { drive, results })
    }

    /// Drops the batch of a drive that has failed or was mounted again, because its store will not reply.
    pub fn forget_drive(&mut self, drive: DriveId) {
        self.batches.remove(&drive);
    }
}
