//! The replica's side of read leases: granting them, and deciding when a fence may proceed.
//!
//! A *session* is the only writer of a *branch* (a volume's data), and each new session has a higher *epoch*. A *fence*
//! is the request by which a new session makes a drive refuse the older epochs. A *lease* is this node's promise to a
//! session not to accept such a fence for a few seconds, so that the session can serve reads without asking every
//! replica.
//!
//! The granter tracks the newest known epoch of each branch and, for each peer, when the lease on each branch
//! was last granted. It never accesses a drive.
//!
//! # Invariants
//!
//! - A lease is granted only for exactly the newest known epoch. If the epoch is unknown, for example because
//!   the drive is not mounted yet, nothing is granted.
//! - A fence for a newer epoch reaches a store only when no other node can still rely on a lease for the
//!   branch. Each such lease must have been returned, have expired (`LEASE_EXPIRY_WAIT` after the last grant), or
//!   belong to a process that has since been replaced.
//! - Grants are not persisted. Leases granted by an earlier process of this node are assumed to last until
//!   `LEASE_EXPIRY_WAIT` after this process started.

use crate::status::LeaseStatus;
use proto::bugs::Bug;
use proto::limits::LEASE_EXPIRY_WAIT;
use proto::{BranchId, Epoch, Map, NodeId, ProcessNumber, Time};
use std::collections::BTreeMap;

/// The latest grant of a lease on one branch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Grant {
    epoch: Epoch,
    granted_at: Time,
}

impl Grant {
    /// Returns the time from which the holder can no longer be relying on the lease.
    fn expires_at(self) -> Time {
        self.granted_at + LEASE_EXPIRY_WAIT
    }
}

/// The leases granted to one peer.
#[derive(Default, Debug)]
struct Grantee {
    process: ProcessNumber,
    grants: BTreeMap<BranchId, Grant>,
}

/// The leases that this node has granted.
#[derive(Debug)]
pub(crate) struct Granter {
    started: Time,
    grantees: BTreeMap<NodeId, Grantee>,
    /// The newest epoch of each branch, from fences and from the records on the local drives.
    known: Map<BranchId, Epoch>,
}

/// The branches of a lease request for which no lease was granted.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct NotGranted {
    /// Branches for which a newer epoch is known.
    pub refused: Vec<BranchId>,
    /// Branches for which the requested epoch is not known yet.
    pub unknown: Vec<BranchId>,
}

/// The parts of a fence request that matter for leases.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Fence {
    pub branch: BranchId,
    pub epoch: Epoch,
    /// The node of the session that sent the fence.
    pub holder: NodeId,
    /// The epoch stored on the fenced drive, and the node that held it.
    pub stored: Option<(Epoch, NodeId)>,
}

impl Granter {
    pub fn new(started: Time) -> Granter {
        Granter { started, grantees: BTreeMap::new(), known: Map::default() }
    }

    /// Returns the newest known epoch of `branch`, or zero if there is none.
    pub fn known(&self, branch: BranchId) -> Epoch {
        self.known.get(&branch).copied().unwrap_or(Epoch(0))
    }

    /// Records an epoch that a local drive has stored or is about to store.
    pub fn record_epoch(&mut self, branch: BranchId, epoch: Epoch) {
        let known = self.known.entry(branch).or_insert(epoch);
        *known = epoch.max(*known);
    }

    /// Records the newest process of `node`. A new process implies that the old one has exited, so its leases
    /// are dropped.
    pub fn on_connected(&mut self, node: NodeId, process: ProcessNumber) {
        let grantee = self.grantees.entry(node).or_default();
        if grantee.process < process {
            grantee.grants.clear();
            grantee.process = process;
        }
    }

    /// Grants or renews the leases that `node` requests, and returns the exceptions.
    pub fn grant(&mut self, now: Time, node: NodeId, epochs: &[(BranchId, Epoch)]) -> NotGranted {
        let grantee = self.grantees.entry(node).or_default();
        let mut not_granted = NotGranted::default();
        for &(branch, epoch) in epochs {
            match self.known.get(&branch) {
                Some(known) if *known > epoch => not_granted.refused.push(branch),
                Some(known) if *known == epoch => {
                    grantee.grants.insert(branch, Grant { epoch, granted_at: now });
                }
                // A drive that is not mounted yet may have fenced this session, so an unknown epoch gets no lease.
                _ => not_granted.unknown.push(branch),
            }
        }

        grantee.grants.retain(|_, grant| now < grant.expires_at());
        not_granted
    }

    pub fn on_returned(&mut self, node: NodeId, branches: &[BranchId]) {
        if let Some(grantee) = self.grantees.get_mut(&node) {
            for branch in branches {
                grantee.grants.remove(branch);
            }
        }
    }

    /// Records the fence's epoch, which stops renewals for older epochs. Returns the nodes that must be asked
    /// to return their lease.
    pub fn on_fence(&mut self, now: Time, fence: Fence) -> Vec<NodeId> {
        self.record_epoch(fence.branch, fence.epoch);
        self.conflicting_leases(now, fence).map(|(node, _)| node).collect()
    }

    /// Returns the unexpired leases that other nodes hold for older epochs of the branch.
    fn conflicting_leases(&self, now: Time, fence: Fence) -> impl Iterator<Item = (NodeId, Grant)> + '_ {
        let other_nodes = self.grantees.iter().filter(move |(node, _)| **node != fence.holder);
        let grants =
            other_nodes.filter_map(move |(&node, grantee)| Some((node, *grantee.grants.get(&fence.branch)?)));
        grants.filter(move |(_, grant)| grant.epoch < fence.epoch && now < grant.expires_at())
    }

    /// Returns the earliest time at which the fence may be passed to the store. The wait gets shorter if a
    /// lease is returned early.
    pub fn clear_at(&self, now: Time, fence: Fence) -> Time {
        let expiries = self.conflicting_leases(now, fence).map(|(_, grant)| grant.expires_at());
        let known_leases_end = expiries.max().unwrap_or(now);
        let mut clear_at = known_leases_end;

        // The previous process of this node may have granted a lease just before it ended. That matters only if the
        // drive's last session ran on another node than the new one.
        let forgotten_leases_end = self.started + LEASE_EXPIRY_WAIT;
        let was_held_elsewhere =
            fence.stored.is_some_and(|(epoch, holder)| epoch < fence.epoch && holder != fence.holder);
        if was_held_elsewhere
            && !Bug::LeaseThroughRestart.fires_if(|| forgotten_leases_end > known_leases_end)
        {
            clear_at = clear_at.max(forgotten_leases_end);
        }

        if Bug::FenceBeforeLease.fires_if(|| clear_at > now) { now } else { clear_at }
    }

    /// Describes the unexpired leases.
    pub fn active(&self, now: Time) -> impl Iterator<Item = LeaseStatus> + '_ {
        self.grantees.iter().flat_map(move |(&node, grantee)| {
            let active = grantee.grants.iter().filter(move |(_, grant)| now < grant.expires_at());
            active.map(move |(&branch, &Grant { epoch, granted_at })| LeaseStatus {
                node,
                branch,
                epoch,
                granted_at,
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::Span;
    use proto::bugs::Switches;

    const BRANCH: BranchId = BranchId(7);
    const LATE: Time = Time(10_000_000_000);
    fn new_granter() -> Granter {
        let mut granter = Granter::new(Time::ZERO);
        granter.record_epoch(BRANCH, Epoch(1));
        granter
    }

    fn refused() -> NotGranted {
        NotGranted { refused: vec![BRANCH], unknown: vec![] }
    }

    /// Requests a lease for node 1.
    fn request(granter: &mut Granter, now: Time, epoch: u32) -> NotGranted {
        granter.grant(now, NodeId(1), &[(BRANCH, Epoch(epoch))])
    }

    fn fence(epoch: u32, holder: u32) -> Fence {
        let stored = Some((Epoch(1), NodeId(1)));
        Fence { branch: BRANCH, epoch: Epoch(epoch), holder: NodeId(holder), stored }
    }

    #[test]
    fn fence_waits_for_the_older_lease_to_expire() {
        let mut granter = new_granter();
        assert_eq!(request(&mut granter, LATE, 1), NotGranted::default());
        let later = LATE + Span::millis(500);
        assert_eq!(granter.on_fence(later, fence(2, 2)), [NodeId(1)]);
        assert_eq!(granter.clear_at(later, fence(2, 2)), LATE + LEASE_EXPIRY_WAIT);
        assert_eq!(request(&mut granter, later, 1), refused(), "no renewal for the older epoch");
        assert_eq!(granter.clear_at(later, fence(2, 2)), LATE + LEASE_EXPIRY_WAIT);
        assert_eq!(granter.clear_at(LATE + LEASE_EXPIRY_WAIT, fence(2, 2)), LATE + LEASE_EXPIRY_WAIT);
    }

    #[test]
    fn unknown_epoch_is_neither_granted_nor_refused() {
        let mut granter = Granter::new(Time::ZERO);
        let unknown = NotGranted { refused: vec![], unknown: vec![BRANCH] };
        assert_eq!(request(&mut granter, LATE, 2), unknown, "no drive is mounted yet");
        granter.record_epoch(BRANCH, Epoch(1));
        assert_eq!(request(&mut granter, LATE, 2), unknown, "only an older epoch is stored");
        assert_eq!(granter.active(LATE).count(), 0);
        granter.record_epoch(BRANCH, Epoch(2));
        assert_eq!(request(&mut granter, LATE, 2), NotGranted::default());
        assert_eq!(granter.active(LATE).count(), 1);
        granter.record_epoch(BRANCH, Epoch(3));
        assert_eq!(request(&mut granter, LATE, 2), refused());
    }

    #[test]
    fn fence_does_not_wait_for_a_returned_lease() {
        let mut granter = new_granter();
        request(&mut granter, LATE, 1);
        granter.on_fence(LATE, fence(2, 2));
        granter.on_returned(NodeId(1), &[BRANCH]);
        assert_eq!(granter.clear_at(LATE, fence(2, 2)), LATE);
    }

    #[test]
    fn holder_restart_drops_its_leases() {
        let mut granter = new_granter();
        granter.on_connected(NodeId(1), ProcessNumber(4));
        request(&mut granter, LATE, 1);
        granter.on_connected(NodeId(1), ProcessNumber(4));
        assert!(granter.clear_at(LATE, fence(2, 2)) > LATE);
        granter.on_connected(NodeId(1), ProcessNumber(5));
        assert_eq!(granter.clear_at(LATE, fence(2, 2)), LATE);
    }

    #[test]
    fn fence_from_the_lease_holder_does_not_wait() {
        let mut granter = new_granter();
        request(&mut granter, LATE, 1);
        assert_eq!(granter.on_fence(LATE, fence(2, 1)), []);
        assert_eq!(granter.clear_at(LATE, fence(2, 1)), LATE);
    }

    #[test]
    fn after_a_restart_only_the_stored_holder_fences_without_waiting() {
        let granter = new_granter();
        let early = Time::ZERO + Span::millis(100);
        assert_eq!(granter.clear_at(early, fence(2, 2)), Time::ZERO + LEASE_EXPIRY_WAIT);
        assert_eq!(granter.clear_at(early, fence(2, 1)), early);
        let unknown = Fence { stored: None, ..fence(2, 2) };
        assert_eq!(granter.clear_at(early, unknown), early);
        assert_eq!(granter.clear_at(LATE, fence(2, 2)), LATE);
    }

    #[test]
    fn seeded_bugs_skip_their_waits() {
        let early = Time::ZERO + Span::millis(100);
        let mut granter = new_granter();
        request(&mut granter, early, 1);
        let switches = Switches::enable(Bug::FenceBeforeLease);
        assert_eq!(granter.clear_at(early, fence(2, 2)), early);
        drop(switches);
        let _switches = Switches::enable(Bug::LeaseThroughRestart);
        assert_eq!(granter.clear_at(early, fence(2, 2)), early + LEASE_EXPIRY_WAIT);
        assert_eq!(granter.clear_at(early, Fence { branch: BranchId(8), ..fence(2, 2) }), early);
    }
}
