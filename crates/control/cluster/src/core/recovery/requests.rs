//! Requests drive inventories after a metadata restore, and repeats each request until the inventory is
//! complete.
//!
//! The inventories themselves are processed by the state machine; see `core/recovery/`.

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
        self.requested_at.retain(|d, _| state.drives().get(d).is_some_and(|d| d.node != node));
    }
}

impl Core {
    pub(crate) fn request_inventories(&mut self, state: &MetaState) {
        self.inventory.next = Time::NEVER;
        // Fast path: the metadata was never restored, or all drives have reported.
        if state.recovery().is_none_or(|r| state.drives().keys().all(|d| r.reported.contains(d))) {
            return;
        }
        let mut due: BTreeMap<NodeId, Vec<DriveId>> = BTreeMap::new();
        for drive in state.unreported_drives() {
            let node = state.drives()[&drive].node;
            let at = self
                .inventory
                .requested_at
                .get(&drive)
                .map_or(self.now, |requested_at| *requested_at + RETRY_INTERVAL);
            if at <= self.now && self.watch.is_watched(node) && !self.retries.has_inventory_of(drive) {
                self.inventory.requested_at.insert(drive, self.now);
                due.entry(node).or_default().push(drive);
            }
            self.inventory.next = self.inventory.next.min(at.max(self.now + RETRY_INTERVAL));
        }
        for (node, drives) in due {
            self.push(node, WatchUpdate::ReportInventory { drives, min_epoch: state.first_epoch() });
        }
    }
}
