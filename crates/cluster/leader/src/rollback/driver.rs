//! Passes the service's requests and updates through the rollback check.

use crate::closing::Arrival;
use crate::rollback::{RollbackCheck, issues_numbers};
use crate::service::{Service, ServiceEffect};
use meta::MetaState;
use proto::NodeId;
use proto::control::{MetaRequest, MetaResponse};

impl Service {
    /// Returns the service of a process that has `loaded` its state from a disk, which may have been rolled back.
    pub fn restarted(loaded: &MetaState) -> Service {
        let mut service = Service::new();
        service.rollback = RollbackCheck::new(loaded);
        service
    }

    /// Describes the change that a drive has and the metadata lacks, if one was found. The service then never leads
    /// again. The I/O layer must store this, because a restart could hide the evidence.
    pub fn rollback_evidence(&self) -> Option<&str> {
        self.rollback.evidence.as_deref()
    }

    /// Shows a node's request to the check. Returns the response if the request must go no further.
    pub(crate) fn check_rollback(
        &mut self,
        state: &MetaState,
        from: NodeId,
        request: &MetaRequest,
    ) -> Option<MetaResponse> {
        if !self.leader || !self.rollback.is_needed {
            return None;
        }
        let watcher = self.watch.watcher(from);
        if watcher.is_some()
            && let Some(order) = self.rollback.ask(self.now, state, from, request)
        {
            self.push(from, order);
        }
        match (self.rollback.examine(self.now, state, request), watcher) {
            (Err(evidence), _) => {
                self.rollback.evidence = Some(evidence);
                self.step_down(state);
            }
            // This makes the dropped updates due at once.
            (Ok(true), Some(process)) => self.watch.open(from, process),
            (Ok(_), _) => {}
        }
        if let MetaRequest::Inventory { drive, .. } = request {
            // Only a recovery needs inventories in the log.
            let is_recovering = state.recovery().is_some_and(|r| !r.reported.contains(drive));
            return (!is_recovering).then_some(MetaResponse::Ok);
        }
        self.rollback.holds_request(self.now, state, request).then_some(MetaResponse::Unavailable)
    }

    /// Handles an administrative request, or queues it if it could hide the evidence of a rollback.
    pub(crate) fn handle_or_hold(&mut self, state: &MetaState, arrival: Arrival) {
        if self.leader && issues_numbers(&arrival.request) && self.rollback.expects_reports(self.now, state) {
            self.rollback.held.push(arrival);
        } else {
            self.admin_request(state, arrival);
        }
    }

    /// Examines the held requests again. After the loss of leadership, this redirects them.
    pub(crate) fn maintain_held(&mut self, state: &MetaState) {
        for arrival in std::mem::take(&mut self.rollback.held) {
            self.handle_or_hold(state, Arrival { at: self.now, ..arrival });
        }
    }

    pub(crate) fn drop_held_updates(&mut self, state: &MetaState) {
        self.effects.retain(|effect| match effect {
            ServiceEffect::Push { update, .. } => !self.rollback.holds_update(self.now, state, update),
            _ => true,
        });
    }
}
