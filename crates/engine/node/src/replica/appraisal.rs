//! Describes replicas for `blockctl recovery rescue` (`docs/internals/consistency.md#rescue`).
//!
//! metad chooses among the replicas of a chunk by their [`Standing`]. The store has most of that in memory, but computes
//! the hash in steps. This module requests the hashes, and collects the results of each order for one report.

use crate::token;
use proto::control::rescue::{Appraisal, AppraisalOrder, Standing};
use proto::control::{MetaRequest, StoredReplica};
use proto::message::{Reply, Request, RequestFrame, Scope};
use proto::{DriveId, Epoch, Generation, Refusal};
use std::collections::BTreeMap;
use store::Store;

/// The order that one drive is working on.
#[derive(Debug, Default)]
struct Batch {
    /// The results that await their hash, by token.
    pending: BTreeMap<u64, Appraisal>,
    finished: Vec<Appraisal>,
}

/// The appraisals on all drives of this node.
#[derive(Debug, Default)]
pub(crate) struct Appraisals {
    batches: BTreeMap<DriveId, Batch>,
    last_token: u64,
}

impl Appraisals {
    /// Returns the requests for the drive's store. There are none while an earlier order is in progress, because metad
    /// repeats its orders.
    pub fn begin(&mut self, drive: DriveId, store: &Store, order: AppraisalOrder) -> Vec<RequestFrame> {
        if order.replicas.is_empty() || self.batches.contains_key(&drive) {
            return Vec::new();
        }

        // A fingerprint changes nothing, so it is valid under any session.
        let AppraisalOrder { branch, index, views, include_head, replicas } = order;
        let epoch = store.branch(branch).map_or(Epoch(0), |stored| stored.epoch);
        let request = Request::Fingerprint {
            views,
            include_head,
            first_unsealed: Generation::FIRST,
            unflushed: Vec::new(),
        };

        let batch = self.batches.entry(drive).or_default();
        let mut requests = Vec::new();
        for (chunk, incarnation) in replicas {
            self.last_token += 1;
            let token = token::APPRAISAL_BASE + self.last_token;
            let replica = StoredReplica { branch, chunk, incarnation };
            batch.pending.insert(token, Appraisal { replica, index, standing: store.standing(replica) });

            let scope = Scope { drive, branch, chunk, incarnation, epoch, ..Scope::default() };
            requests.push(RequestFrame { token, scope, request: request.clone() });
        }
        requests
    }

    /// Handles a reply of a store. Returns the report for metad if that ends an order.
    pub fn on_reply(&mut self, token: u64, reply: Reply) -> Option<MetaRequest> {
        // These precede the real reply.
        if matches!(reply, Reply::Busy | Reply::Queued) {
            return None;
        }
        let (&drive, batch) =
            self.batches.iter_mut().find(|(_, batch)| batch.pending.contains_key(&token))?;
        let result = batch.pending.remove(&token)?;

        match reply {
            Reply::Fingerprint(fingerprint) => {
                let standing =
                    result.standing.map(|standing| Standing { hash: Some(fingerprint.hash), ..standing });
                batch.finished.push(Appraisal { standing, ..result });
            }
            Reply::Refused { refusal: Refusal::UnknownView, .. } => batch.finished.push(result),
            _ if result.standing.is_none() => batch.finished.push(result),
            // Any other refusal, such as that of an epoch which has just ended, passes. metad asks again.
            _ => {}
        }
        if !batch.pending.is_empty() {
            return None;
        }

        let results = self.batches.remove(&drive)?.finished;
        (!results.is_empty()).then_some(MetaRequest::Appraised { drive, results })
    }

    /// Drops the order of a drive that has failed or was mounted again, because its store will not reply.
    pub fn forget_drive(&mut self, drive: DriveId) {
        self.batches.remove(&drive);
    }
}
