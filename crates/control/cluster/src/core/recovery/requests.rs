//! After a metadata restore, asks each drive for its *inventory*, the list of its replicas.
//!
//! The leader calls [`Core::request_inventories`] in its maintenance after events. The request goes over the
//! node's *watch stream*, on which metad pushes updates, and is repeated until the inventory is complete. It
//! carries the first *epoch* (session number) of the restored metadata, so that the drive refuses what the
//! lost metadata had granted. `inventory.rs` processes the answers.

use crate::core::leader::Core;
use crate::state::MetaState;
use proto::control::WatchUpdate;
use proto::{DriveId, NodeId, Span, Time};
use std::collections::BTreeMap;

/// The interval between requests for the same drive.
const RETRY_INTERVAL: Span = Span::secs(1);

/// When each drive was last asked for its inventory, and when the next request is due.
#[derive(Debug, Default)]
pub(crate) struct InventoryRequests {
    requested_at: BTreeMap<DriveId, Time>,
    next: Time,
}

impl InventoryRequests {
    pub(crate) fn next_wake(&self) -> Time {
        self.next
    }

    /// Makes the requests to a node due again, after it has reopened its watch stream.
    pub(crate) fn forget(&mut self, state: &MetaState, node: NodeId) {
        self.requested_at.retain(|drive, _| state.drives().get(drive).is_some_and(|row| row.node != node));
    }
}

impl Core {
    /// Sends the requests that are due, and notes when the next one is.
    pub(crate) fn request_inventories(&mut self, state: &MetaState) {
        self.inventory.next = Time::NEVER;
        let Some(recovery) = state.recovery() else { return };
        if state.drives().keys().all(|drive| recovery.reported.contains(drive)) {
            return;
        }

        let mut due: BTreeMap<NodeId, Vec<DriveId>> = BTreeMap::new();
        for drive in state.unreported_drives() {
            let node = state.drives()[&drive].node;
            let due_at = match self.inventory.requested_at.get(&drive) {
                Some(requested_at) => *requested_at + RETRY_INTERVAL,
                None => self.now,
            };
            if due_at <= self.now && self.watch.is_watched(node) && !self.retries.has_inventory_of(drive) {
                self.inventory.requested_at.insert(drive, self.now);
                due.entry(node).or_default().push(drive);
            }
            self.inventory.next = self.inventory.next.min(due_at.max(self.now + RETRY_INTERVAL));
        }

        for (node, drives) in due {
            self.push(node, WatchUpdate::ReportInventory { drives, min_epoch: state.first_epoch() });
        }
    }
}
