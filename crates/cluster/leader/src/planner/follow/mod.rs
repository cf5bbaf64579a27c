//! Moves one replica of each chunk to the node of the volume's guest, so that reads do not cross the network.
//!
//! A volume asks for this with the property `follow_after`. This module times how long each guest has stayed, and
//! starts *rounds* of moves. `loads.rs` chooses the moves, and they are carried out like those of a balance job.
//! See `docs/decisions/0089-following-the-guest.md`.
//!
//! # Invariants
//!
//! - A round starts only when no other replica is moving, and all drives have reported the effect of the last round.
//! - A volume whose round has achieved nothing waits for `follow_after` again.

mod driver;

use proto::{NodeId, Time, VolumeId};
use std::collections::BTreeMap;

/// The leader's state for following guests.
#[derive(Debug, Default)]
pub(crate) struct Follow {
    /// The volumes that have `follow_after`, and that this leader has seen attached.
    stays: BTreeMap<VolumeId, Stay>,
    next_check: Time,
    /// A round has started, and the drives' reports may not show its effect yet.
    in_round: bool,
}

impl Follow {
    pub(super) fn last_node(&self, volume: VolumeId) -> Option<NodeId> {
        self.stays.get(&volume).map(|stay| stay.node)
    }

    pub(super) fn is_in_round(&self) -> bool {
        self.in_round
    }
}

/// A guest's time on one node. It outlasts a restart of blockd there.
#[derive(Debug)]
struct Stay {
    node: NodeId,
    /// When this leader first saw the guest there, or when the volume's last round was found to have failed.
    since: Time,
    /// The number of chunks without a replica on the node when the volume's last round started.
    remote_before_round: Option<u32>,
    /// Why the replicas are not moving although they are due.
    obstacle: Option<&'static str>,
}
