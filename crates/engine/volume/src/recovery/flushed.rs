//! The proof that replicas in doubt have lost nothing (`docs/internals/consistency.md#guests-that-have-lost-nothing`).

use crate::context::Context;
use crate::io::window::WriteWindow;
use proto::{BranchId, DriveId, Epoch, Version};
use std::collections::BTreeMap;

/// States that all acknowledged writes of a branch were flushed on its in-sync replicas when a session ended.
#[derive(Clone, Debug)]
pub struct FlushProof {
    branch: BranchId,
    epoch: Epoch,
    /// The newest acknowledged write on each drive. It exposes a drive that has confirmed flushes falsely.
    newest: BTreeMap<DriveId, Version>,
}

impl FlushProof {
    /// Returns the proof for a session that is ending, unless a write may be unflushed.
    pub(crate) fn at_end(cx: &Context, window: &WriteWindow, inherited: Option<Self>) -> Option<Self> {
        // A session that only reads never flushes, so its durable watermark says nothing.
        let began_flushed = inherited.is_some() || (cx.attached.clean && !cx.is_recovering());
        let is_unchanged = began_flushed && !window.has_changed_volume();
        if !is_unchanged && cx.watermarks().durable < window.version(window.last_done()) {
            return None;
        }

        let mut newest = inherited.map(|proof| proof.newest).unwrap_or_default();
        for drive in cx.peers.drives().filter(|&drive| window.last_done_on(drive) > 0) {
            newest.insert(cx.peers[drive].id, window.version(window.last_done_on(drive)));
        }
        Some(FlushProof { branch: cx.branch, epoch: cx.epoch, newest })
    }

    /// Whether no other session can have written between the proof and the session of `cx`.
    pub(crate) fn directly_precedes(&self, cx: &Context) -> bool {
        self.branch == cx.branch && self.epoch.next() == Some(cx.epoch)
    }

    /// Whether a drive that knows of nothing newer than `reported` has lost a flushed write.
    pub(crate) fn is_refuted_by(&self, drive: DriveId, reported: Version) -> bool {
        self.newest.get(&drive).is_some_and(|&newest| reported < newest)
    }
}
