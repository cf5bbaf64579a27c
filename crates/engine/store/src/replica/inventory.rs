//! Collects a drive's *inventory*: all its branches (volumes) and replicas, with their newest known state.
//! metad uses it to rebuild metadata that was lost or restored from a backup, and to detect that its own was
//! rolled back (`docs/internals/consistency.md#metadata-loss`).
//!
//! The node runs an [`InventoryScan`] in bounded steps, and sends the result in *parts*. An *epoch* counts
//! the sessions that have written a branch, and a *generation* counts its snapshots.
//!
//! The node refuses the requests that would contradict an inventory from before the first step. Any change
//! between two steps could therefore also have followed the report, and metad must be correct whether or not
//! it sees that change.
//!
//! # Invariants
//!
//! - A replica that exists throughout is listed once, unless an order to delete it was accepted before its
//!   turn.
//! - A branch's record is read after its replicas, so its epoch and size cover everything that they show.
//! - Each number is at least as high as it was at the start, so the steps hide no evidence of a metadata
//!   rollback.

use crate::format::slot::{ReplicaRecord, RetentionRecord};
use crate::replica::records::Branch;
use crate::store::Store;
use proto::control::StoredReplica;
use proto::inventory::{BranchInventory, ReplicaInventory, StoredRetention};
use proto::work::{Unit, step_size};
use proto::{BranchId, ChunkIndex, Epoch, Generation};
use std::collections::{BTreeMap, VecDeque};

/// The effort of one step. A branch, a replica and a range of retained generations each take 1.
const EFFORT_PER_STEP: usize = 1024;

/// The findings in the replicas of one branch.
#[derive(Default)]
struct Findings {
    /// The chunks below this one are finished.
    next: ChunkIndex,
    /// The newest generation and the newest epoch in which any of the replicas was written.
    written: Generation,
    served: Epoch,
    /// The replicas, by the number of their part.
    replicas: BTreeMap<usize, Vec<ReplicaInventory>>,
}

/// An inventory that is being collected.
pub struct InventoryScan {
    /// The unfinished branches in ascending order. `findings` belongs to the first.
    branches: VecDeque<BranchId>,
    findings: Findings,
    replicas_per_part: usize,
    /// The number of replicas listed so far.
    listed: usize,
    parts: Vec<Vec<BranchInventory>>,
}

impl InventoryScan {
    /// Begins an inventory whose parts have up to `replicas_per_part` replicas, which must be at least 1.
    pub fn new(store: &Store, replicas_per_part: usize) -> InventoryScan {
        InventoryScan {
            branches: store.epochs().into_iter().map(|(branch, _)| branch).collect(),
            findings: Findings::default(),
            replicas_per_part,
            listed: 0,
            parts: vec![Vec::new()],
        }
    }

    /// Performs one step. The last step returns the parts, sorted by branch and chunk. A branch may span
    /// several parts, and even an empty drive has one.
    pub fn step(&mut self, store: &Store) -> Option<Vec<Vec<BranchInventory>>> {
        let mut effort = step_size(EFFORT_PER_STEP);
        while let Some(&id) = self.branches.front() {
            let records = &store.cx.disk().records;
            // The branch may have been deleted since the scan began.
            if let Some(branch) = records.branch(id) {
                for (&chunk, &index) in branch.replicas.range(self.findings.next..) {
                    if effort == 0 {
                        self.findings.next = chunk;
                        return None;
                    }
                    effort -= 1;
                    let replica = records.replica(index);

                    // The records learn of a new generation late or never, so take it from the layers.
                    // Otherwise the restored head could be older than existing data.
                    self.findings.written = self.findings.written.max(replica.index.newest_generation());
                    self.findings.served = self.findings.served.max(replica.newest.epoch);
                    self.list_replica(store, &replica.record);
                }
                self.list_branch(branch);
                effort = effort.saturating_sub(1 + branch.retained.ranges().len());
            }

            self.findings = Findings::default();
            self.branches.pop_front();
        }
        Some(std::mem::take(&mut self.parts))
    }

    fn list_replica(&mut self, store: &Store, record: &ReplicaRecord) {
        let ReplicaRecord { branch, chunk, incarnation, ref configuration, .. } = *record;
        // The restored metad must not rely on a replica that an order of the lost one is about to delete.
        if store.deleter.is_condemned(&StoredReplica { branch, chunk, incarnation }) {
            return;
        }

        let part = self.findings.replicas.entry(self.listed / self.replicas_per_part).or_default();
        part.push(ReplicaInventory { chunk, incarnation, configuration: configuration.clone() });
        self.listed += 1;
    }

    /// Adds the same record of the branch to each part that has its replicas, because metad keeps the first
    /// to arrive.
    fn list_branch(&mut self, branch: &Branch) {
        let record = &branch.record;
        let RetentionRecord { index, first_unsealed, head, has_volume, .. } = record.retention;
        for (part, replicas) in std::mem::take(&mut self.findings.replicas) {
            Unit::View.count(branch.retained.ranges().len());
            let retained = branch.retained.clone();
            self.parts.resize_with(part + 1, Vec::new);
            self.parts[part].push(BranchInventory {
                branch: record.branch,
                label: record.label.clone(),
                geometry: record.geometry,
                parent: record.parent,
                relink: record.relink,
                epoch: record.epoch,
                holder: record.holder,
                served_epoch: self.findings.served.max(record.watermarks.committed.epoch),
                generation: record.generation.max(head).max(self.findings.written),
                retention: StoredRetention { index, first_unsealed, head, retained, has_volume },
                replicas,
            });
        }
    }
}
