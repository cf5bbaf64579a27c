//! The proof that replicas in doubt have lost nothing
//! (`docs/internals/consistency.md#guests-that-have-lost-nothing`).
//!
//! After a power loss, replicas are *in doubt*: their drives may have lost writes that were acknowledged but
//! not flushed. If that is true of all replicas of a chunk, a running guest normally gets errors. It may
//! continue, however, if it had no unflushed write. A session that ends in that state gives its node a
//! [`FlushProof`], which the node keeps in memory and passes to the next session. That session's recovery
//! checks the proof against each drive's fence report.
//!
//! The proof is a *durable watermark*: a version up to which all in-sync replicas have flushed every write.

use super::resync::{Resync, Step};
use crate::context::Context;
use crate::io::window::WriteWindow;
use crate::rules::flushed::{confirms_proof, proof_watermark};
use proto::message::FenceReport;
use proto::{BranchId, Epoch, Version};

/// States that all acknowledged writes of a branch were flushed on its in-sync replicas when a session ended.
#[derive(Clone, Debug)]
pub struct FlushProof {
    branch: BranchId,
    epoch: Epoch,
    /// No drive was sent a durable watermark this high before it had flushed all its writes and resynced
    /// data.
    watermark: Version,
}

impl FlushProof {
    /// Returns the proof for a session that is ending, unless a write may be unflushed.
    pub(crate) fn at_end(
        cx: &Context,
        window: &WriteWindow,
        resync: &Resync,
        inherited: Option<Self>,
    ) -> Option<Self> {
        // No guest has seen the writes of an unfinished recovery.
        if cx.is_recovering() {
            let proof = inherited?;
            return Some(FlushProof { epoch: cx.epoch, ..proof });
        }

        // Raft may already list the target as in-sync, and no watermark vouches for its copy.
        if resync.attempts().any(|attempt| attempt.step == Step::Proposed) {
            return None;
        }

        let last_done = window.version(window.last_done());
        let watermark = proof_watermark(last_done, resync.promoted_at(), cx.watermarks().durable)?;
        Some(FlushProof { branch: cx.branch, epoch: cx.epoch, watermark })
    }

    /// Whether no other session can have written between the proof and the session of `cx`.
    pub(crate) fn directly_precedes(&self, cx: &Context) -> bool {
        self.branch == cx.branch && self.epoch.next() == Some(cx.epoch)
    }

    /// Whether the drive that sent this report has kept its data, even if it confirms flushes falsely.
    pub(crate) fn holds_for(&self, report: &FenceReport) -> bool {
        confirms_proof(self.watermark, report.in_doubt, report.watermarks.durable)
    }
}
