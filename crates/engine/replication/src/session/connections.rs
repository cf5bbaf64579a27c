//! Reacts to nodes that connect or disconnect, and to drives that fail, return or fall into doubt.
//!
//! A message sent on a connection that has ended may or may not have arrived, and will get no response. So
//! every outstanding request on it is treated as lost, and unacknowledged writes are sent again on the next
//! connection.
//!
//! A drive that comes back may have lost data. It is then *in doubt*: acknowledged writes that it had not
//! flushed may be gone. Whatever relied on its earlier state must start again. That is the session's
//! *recovery*, if the drive has already reported its recent writes in response to the fence, and any resync
//! *attempt* that copies from or to it.

use super::Session;
use crate::clone::chain::Chain;
use crate::clone::parents::Parents;
use crate::context::Phase;
use crate::index::{DriveIx, NodeIx};
use proto::message::DriveHello;
use proto::{ConnectionNumber, NodeId, ProcessNumber, Time};

impl Session {
    /// Handles a new connection, whose handshake has named the node's `process` and the `drives` that it has
    /// open.
    pub(super) fn connected(
        &mut self,
        id: NodeId,
        connection: ConnectionNumber,
        process: ProcessNumber,
        drives: &[DriveHello],
    ) {
        let now = self.cx.now;
        let node = self.cx.peers.add_node(now, id);
        match self.cx.peers[node].connection {
            Some(current) if current >= connection => return,
            Some(_) => self.detector.connection_ending(&self.cx, &self.window, node),
            None => {}
        }

        // A new connection can replace the old one without a disconnect in between.
        self.connection_lost(node);
        self.with_chain(|chain| chain.connected(now, id));
        let restarted = self.cx.peers.connect(now, node, connection, process);
        for hello in drives {
            self.cx.peers.add_drive(now, hello.drive, id);
        }

        let mut report_outdated = false;
        for drive in self.cx.peers[node].drives.clone() {
            self.cx.peers.apply_handshake(now, drive, self.cx.branch, drives);
            self.credits.invalidate(drive);
            if restarted {
                self.cx.peers.back_off(drive, Time::ZERO);
                self.detector.process_restarted(drive);
            }

            // Even a drive that has reported its doubt may have failed and been mounted again since, within
            // one process. It has then lost the writes of the reconciliation.
            let new_doubt = self.cx.peers[drive].in_doubt && self.recovery.report(drive).is_some();
            report_outdated |= self.cx.members.is_required(drive) && (restarted || new_doubt);
        }

        self.abort_attempts_from(node, process, restarted);
        if report_outdated && self.cx.is_recovering() {
            self.restart_recovery();
        }

        // Resending comes last, because a restart of recovery turns it into a new fence.
        self.cx.dirty = true;
        self.cx.flush_dirty = true;
        for drive in self.cx.peers[node].drives.clone() {
            self.resume_drive(drive);
        }
    }

    /// Aborts the resyncs whose source on a reconnected node may have lost writes that it has already listed.
    /// Those with a target on the node have ended with the old connection.
    fn abort_attempts_from(&mut self, node: NodeIx, process: ProcessNumber, restarted: bool) {
        if restarted {
            self.abort_attempts(|cx, attempt| {
                cx.peers[attempt.source_drive(cx)].node == node && attempt.source_process != process
            });
        }

        // A drive can also fail and be mounted again within one process.
        self.abort_attempts(|cx, attempt| {
            let source = &cx.peers[attempt.source_drive(cx)];
            source.node == node && source.in_doubt
        });
    }

    pub(super) fn disconnected(&mut self, id: NodeId) {
        let node = self.cx.peers.add_node(self.cx.now, id);
        if self.cx.peers[node].connection.is_some() {
            self.detector.connection_ending(&self.cx, &self.window, node);
            self.cx.peers.disconnect(self.cx.now, node);
            self.connection_lost(node);
            self.cx.dirty = true;
        }
    }

    /// Passes an input to the reader of a clone's parents, if there is one.
    pub(super) fn with_chain(&mut self, input: impl FnOnce(&mut Chain)) {
        if let Some(chain) = self.parents.as_mut().and_then(Parents::chain_mut) {
            input(chain);
        }
    }

    fn connection_lost(&mut self, node: NodeIx) {
        if !self.cx.peers[node].drives.is_empty() {
            self.give_up_staging();
        }
        for drive in self.cx.peers[node].drives.clone() {
            self.drive_lost(drive);
        }
        let now = self.cx.now;
        let id = self.cx.peers[node].id;
        self.with_chain(|chain| chain.disconnected(now, id));
    }

    /// Gives up on all responses from a drive, because it has failed or its connection has ended.
    fn drive_lost(&mut self, drive: DriveIx) {
        self.flusher.forget_in_flight(drive);
        self.credits.refill_lost(drive);
        self.cx.forget_sent_watermarks(drive);
        self.surveyor.drive_lost(self.cx.now, drive);
        self.abort_attempts(|cx, attempt| attempt.target_drive(cx) == drive);
        self.fail_calls(|call| call.drive == drive);
    }

    /// Sends a drive that may have become reachable the fence or the writes that it has missed.
    fn resume_drive(&mut self, drive: DriveIx) {
        self.cx.dirty = true;
        self.comparer.add_drive(&self.cx, drive);
        if !self.cx.peers.is_reachable(drive) {
            return;
        }

        match self.cx.phase {
            Phase::Creating => {}
            Phase::Fencing => self.recovery.send_fence(&mut self.cx, drive),
            _ => self.window.resend(&mut self.cx, drive),
        }
    }

    pub(super) fn drive_serves_again(&mut self, drive: DriveIx) {
        self.cx.peers.set_serving(self.cx.now, drive, true);
        self.resume_drive(drive);
    }

    /// Handles a drive's unsolicited report of its state.
    pub(super) fn drive_state_changed(&mut self, drive: DriveIx, failed: bool, in_doubt: bool) {
        self.cx.dirty = true;
        if in_doubt {
            self.drive_fell_into_doubt(drive);
        }

        let was_unavailable = self.cx.peers[drive].failed || !self.cx.peers[drive].serving;
        self.cx.peers.set_failed(drive, failed);
        if failed {
            self.drive_lost(drive);
        } else if was_unavailable {
            self.drive_serves_again(drive);
        }
    }

    /// Gives up everything that relies on the drive, because it may have lost unflushed writes.
    pub(super) fn drive_fell_into_doubt(&mut self, drive: DriveIx) {
        self.cx.peers.begin_doubt(drive);
        self.surveyor.drive_lost(self.cx.now, drive);
        // A flush that ends after the loss says nothing about the writes from before it.
        self.flusher.forget_begun(drive);

        let report_outdated = self.cx.members.is_required(drive) && self.recovery.reported_sound(drive);
        if report_outdated && self.cx.is_recovering() {
            self.restart_recovery();
        }

        self.abort_attempts(|cx, attempt| {
            [attempt.source_drive(cx), attempt.target_drive(cx)].contains(&drive)
        });
        self.cx.dirty = true;
    }
}
