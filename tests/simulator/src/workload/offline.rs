//! Admin operations that require a detached volume: rollback, shrink and delete.
//!
//! The guest detaches, the operator repeats the request, and the guest attaches again once the operation has
//! taken effect or timed out.

use crate::workload::guest::ClientState;
use crate::workload::operator::OfflineOp;
use crate::world::{Phase, Scheduled, World};
use cluster::{Request, Response};
use proto::Span;
use schema::rpc;

/// The longest time that a guest stays detached for an operation.
const DETACH_TIMEOUT: Span = Span::secs(15);

impl World {
    pub fn begin_offline_op(&mut self, volume: usize, request: Request) {
        if self.volumes[volume].keep_detached {
            return;
        }
        self.volumes[volume].keep_detached = true;
        self.snapshots.offline_ops.insert(volume, OfflineOp { until: self.now + DETACH_TIMEOUT, request });
        self.schedule(Span(1), Scheduled::OfflineOp { volume });
    }

    pub fn offline_op_step(&mut self, volume: usize) {
        let Some(e) = self.snapshots.offline_ops.get(&volume) else { return };
        let timed_out = self.now >= e.until;
        if !self.volumes[volume].is_live()
            || self.has_size(volume, &e.request)
            || timed_out
            || self.phase != Phase::Faults
        {
            return self.end_offline_op(volume);
        }
        let clients = &mut self.volumes[volume].clients;
        // Displaced clients do not block the operation, even if their nodes are unaware of the displacement.
        if clients.iter().all(|c| !c.alive() || c.displaced) {
            self.repeat_offline_op(volume);
        } else if let Some(c) = clients.iter_mut().find(|c| !c.displaced && c.state == ClientState::Open) {
            c.state = ClientState::Leaving;
            self.leave_if_idle(volume);
        }
        let after = Span::millis(self.rng.within(50, 900));
        self.schedule(after, Scheduled::OfflineOp { volume });
    }

    fn repeat_offline_op(&mut self, volume: usize) {
        let mut op = self.snapshots.offline_ops.remove(&volume).expect("the operation is pending");
        // A request with a safety snapshot keeps its ID, by which the leader finds that snapshot again. Once metad has
        // cached a refusal for the ID, only a new attempt with its own snapshot can succeed.
        let cached = op.request.id().and_then(|id| self.metad.state.cached_response(id));
        if matches!(cached, Some(Response::Admin(Err(_)))) {
            let id = self.rng.request_id();
            op.request = self.with_safety_snapshot(op.request, id);
        }
        self.submit_admin(op.request.clone());
        self.snapshots.offline_ops.insert(volume, op);
    }

    /// Returns whether `request` is a resize that has taken effect.
    fn has_size(&self, volume: usize, request: &Request) -> bool {
        let row = self.branch_of(volume).and_then(|b| self.metad.state.branches().get(&b));
        let Some(resize) = request.get(rpc::ResizeVolume) else { return false };
        row.is_some_and(|b| b.geometry.size == resize.size)
    }

    fn end_offline_op(&mut self, volume: usize) {
        self.snapshots.offline_ops.remove(&volume);
        self.volumes[volume].keep_detached = false;
        self.schedule(Span(1), Scheduled::Attach { volume, host: None, force: false });
    }

    /// Abandons all pending operations.
    pub fn abandon_offline_ops(&mut self) {
        for volume in std::mem::take(&mut self.snapshots.offline_ops).into_keys() {
            self.volumes[volume].keep_detached = false;
        }
    }
}
