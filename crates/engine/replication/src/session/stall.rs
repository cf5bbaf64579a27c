//! Diagnoses why a session's I/O is stalled, for the cluster's health. It only reads the session's state.
//!
//! The node calls [`Session::diagnose_stall`] for a guest's request that has waited for too long. If the
//! session knows what it waits for, such as space or metad, that is the cause. Otherwise the diagnosis looks
//! for the drives that owe a response, and judges them by the state of their connections.

use super::Session;
use crate::event::WaitReason;
use crate::index::DriveIx;
use crate::rpc::Purpose;
use proto::control::health::StallCause;
use proto::{NodeId, Span, Time};
use std::collections::BTreeSet;

/// A node that lost its connection less than this long ago may be about to connect again.
const REDIAL_TIME: Span = Span::secs(1);
/// A drive that has not acknowledged a write for this long is holding it up.
const WRITE_OVERDUE: Span = Span::secs(1);

impl Session {
    /// Returns the likely reason why a request that arrived at `since` has not completed by `now`, and the
    /// nodes that the reason refers to.
    pub fn diagnose_stall(&self, now: Time, since: Time) -> (StallCause, Vec<NodeId>) {
        let cx = &self.cx;
        let waits = |reason| self.wait_reasons().any(|active| active == reason);
        let unresponsive = || cx.members.required_drives().filter(|&drive| !cx.peers.is_responsive(drive));

        if waits(WaitReason::Doubt) {
            return (StallCause::InDoubt, self.nodes_of(unresponsive()));
        }
        if waits(WaitReason::Space) {
            let refused =
                self.window.iter().flat_map(|(_, write)| cx.members[write.chunk()].replicas(write.refused));
            return (StallCause::NoSpace, self.nodes_of(refused.map(|replica| replica.drive)));
        }
        if waits(WaitReason::MinInSync) {
            let blocked = cx.members.degraded().iter().filter(|&&chunk| cx.is_below_minimum(chunk));
            let stale = blocked.map(|&chunk| &cx.members[chunk]).flat_map(|chunk| {
                chunk.members().filter(|replica| !chunk.intersection.contains(replica.slot))
            });
            return (StallCause::TooFewReplicas, self.nodes_of(stale.map(|replica| replica.drive)));
        }
        if waits(WaitReason::Undecided) || waits(WaitReason::Sealing) {
            return (StallCause::Metad, Vec::new());
        }
        if waits(WaitReason::Parent) {
            return (StallCause::SnapshotUnavailable, Vec::new());
        }

        let mut awaited: BTreeSet<DriveIx> = unresponsive().collect();
        awaited.extend(self.drives_with_overdue_writes(now));
        if awaited.is_empty() {
            // A probe asks whether a write has space. A drive holds it only while it tries to free some.
            let calls =
                || cx.rpc.calls().map(|(_, call)| call).filter(|call| cx.members.is_required(call.drive));
            let probes = calls().filter(|call| matches!(call.purpose, Purpose::Probe(_)));
            let full = self.nodes_of(probes.map(|call| call.drive));
            if !full.is_empty() {
                return (StallCause::NoSpace, full);
            }
            awaited.extend(calls().map(|call| call.drive));
        }

        // If the drives have different symptoms, the one that `StallCause` lists first is reported.
        let symptom = |drive: &DriveIx| self.symptom(*drive, now, since);
        let cause = awaited.iter().map(symptom).min().unwrap_or(StallCause::Unknown);
        (cause, self.nodes_of(awaited.iter().filter(|drive| symptom(drive) == cause).copied()))
    }

    /// The drives whose acknowledgement a write has been awaiting for `WRITE_OVERDUE`.
    fn drives_with_overdue_writes(&self, now: Time) -> BTreeSet<DriveIx> {
        let mut drives = BTreeSet::new();
        for (_, write) in self.window.iter() {
            if !write.done && now.since(write.sent_at) >= WRITE_OVERDUE {
                let chunk = &self.cx.members[write.chunk()];
                drives.extend(chunk.replicas(chunk.required - write.acked).map(|replica| replica.drive));
            }
        }
        drives
    }

    /// Classifies a drive that has been holding up a request since `since`, by the state of its connection.
    fn symptom(&self, drive: DriveIx, now: Time, since: Time) -> StallCause {
        let node = self.cx.peers.node_of(drive);
        if node.connection.is_none() && now.since(node.since) >= REDIAL_TIME {
            StallCause::Unreachable
        } else if node.since > since + REDIAL_TIME
            && self.cx.peers[drive].serving
            && node.id != self.cx.local_node
        {
            // The node has reconnected during the stall. Handshakes get through, but the request does not.
            StallCause::LargeFramesLost
        } else {
            StallCause::Unresponsive
        }
    }

    fn nodes_of(&self, drives: impl Iterator<Item = DriveIx>) -> Vec<NodeId> {
        let nodes: BTreeSet<NodeId> = drives.map(|drive| self.cx.peers.node_of(drive).id).collect();
        nodes.into_iter().collect()
    }
}
