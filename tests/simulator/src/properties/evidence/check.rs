//! Checks the property against the simulated cluster.

use crate::cluster::net::HostIndex;
use crate::counts::Property;
use crate::world::World;
use proto::control::{ChangeCause, ChunkChange};
use proto::{BranchId, DriveId, Epoch};

impl World {
    /// Checks a proposal that a session on `host` is sending to metad.
    pub fn check_evidence(
        &mut self,
        host: HostIndex,
        branch: BranchId,
        epoch: Epoch,
        changes: &[ChunkChange],
    ) {
        for change in changes {
            let one_suffices = match change.cause {
                ChangeCause::Disconnected | ChangeCause::Timeout => !change.only_if_down.is_empty(),
                ChangeCause::TooSlow => false,
                ChangeCause::Reported
                | ChangeCause::InDoubt
                | ChangeCause::LostFlushed
                | ChangeCause::Differs => true,
                ChangeCause::Promoted(attempt) => {
                    let complete = change.members.iter().filter(|m| m.in_sync()).map(|m| m.location.drive);
                    self.damage.promotion((branch, change.chunk), (epoch, attempt), complete);
                    continue;
                }
                ChangeCause::Absent => {
                    self.check_survivors(branch, epoch, change);
                    continue;
                }
                ChangeCause::Removed | ChangeCause::Withdrawn => continue,
            };
            let Some(session) = self.session(host, branch).filter(|s| s.epoch() == epoch) else { continue };
            let old = session.configuration(change.chunk.0);
            let stays = |d: DriveId| change.members.iter().any(|m| m.location.drive == d && m.in_sync());
            let Some(dropped) = old.in_sync().map(|m| m.location.drive).find(|d| !stays(*d)) else {
                continue;
            };
            // The operator has accepted data loss, because the only possible witness is permanently lost.
            if self.metad.state.branches().get(&branch).is_some_and(|b| b.loss_accepted) {
                self.watch_accepted_drop(branch, epoch, change);
                continue;
            }
            // The loss of durable writes is proven by the other members' watermarks, even if those members
            // are in doubt.
            if session.has_lost_durable_writes(change.chunk.0, dropped) {
                continue;
            }
            let copies = usize::from(session.settings().copies);
            let neutral = |node| session.is_connected(node) && old.in_sync().all(|m| m.location.node != node);
            let breaks_tie = change.cause != ChangeCause::TooSlow && self.hosts.iter().any(|h| neutral(h.id));
            let required = match (one_suffices, breaks_tie) {
                (true, _) => 1,
                (false, true) => copies.div_ceil(2),
                (false, false) => copies / 2 + 1,
            };
            let is_unserved = change.cause == ChangeCause::Disconnected
                && !session.is_witness_replica(change.chunk.0, dropped)
                && old.member(dropped).is_some_and(|m| session.is_connected(m.location.node));
            let minimum = usize::from(session.settings().min_in_sync);
            let required = if is_unserved { required.min(minimum) } else { required };
            let stay = change.members.iter().filter(|m| m.in_sync());
            let witnesses =
                stay.filter(|m| session.is_witness_replica(change.chunk.0, m.location.drive)).count();
            if !self.properties.evidence.checked.insert((branch, epoch, change.chunk, change.from, dropped)) {
                continue;
            }
            self.counts.checked(Property::Evidence, 1);
            if witnesses < required {
                let chunk = change.chunk;
                let cause = change.cause;
                let text = format!(
                    "{branch} {chunk}: epoch {epoch} drops {dropped} ({cause:?}) with only {witnesses} witnesses"
                );
                return self.fail("EVIDENCE", text);
            }
        }
    }
}
