//! The session's side of read leases: requesting them, and tracking how long each is valid.
//!
//! One request per peer renews the leases of all branches for which a local session has fenced that peer. A
//! lease is valid for `LEASE_HOLDER_VALIDITY`, counted from when the request was *sent*, so it always ends before the
//! granter considers it expired. Only a reply extends a lease.

use super::granter::NotGranted;
use proto::limits::{LEASE_HOLDER_VALIDITY, LEASE_RENEW_INTERVAL};
use proto::{BranchId, Epoch, NodeId, Time};
use std::collections::{BTreeMap, VecDeque};

/// A lease request that has not been answered.
#[derive(Debug)]
struct PendingRequest {
    token: u64,
    sent_at: Time,
    epochs: Vec<(BranchId, Epoch)>,
}

/// The lease state for one granting peer.
#[derive(Default, Debug)]
struct Peer {
    connected: bool,
    /// When to send the next request.
    renew_at: Time,
    /// Unanswered requests, oldest first.
    pending: VecDeque<PendingRequest>,
    /// The epoch to request a lease for, by branch.
    wanted: BTreeMap<BranchId, Epoch>,
    /// The epoch and expiry time of each granted lease.
    granted: BTreeMap<BranchId, (Epoch, Time)>,
}

/// The leases that local sessions hold from other nodes.
#[derive(Default, Debug)]
pub(crate) struct Holder {
    peers: BTreeMap<NodeId, Peer>,
}

/// The changes caused by a lease reply.
#[derive(Default, PartialEq, Eq, Debug)]
pub(crate) struct LeaseChanges {
    /// Leases that were not valid before the reply and are valid now.
    pub gained: Vec<(BranchId, Epoch)>,
    /// Leases refused because the peer knows a newer epoch.
    pub refused: Vec<(BranchId, Epoch)>,
}

impl Holder {
    pub fn on_connected(&mut self, node: NodeId, now: Time) {
        let peer = self.peers.entry(node).or_default();
        peer.connected = true;
        peer.pending.clear();
        peer.renew_at = now;
    }
    /// Forgets the unanswered requests to `node`. Leases already granted stay valid until they expire.
    pub fn on_disconnected(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.connected = false;
            peer.pending.clear();
        }
    }
    /// Starts requesting a lease from `node`, which has accepted a local session's `epoch`. Returns `false`
    /// if the lease was already being requested.
    pub fn track(&mut self, now: Time, node: NodeId, branch: BranchId, epoch: Epoch) -> bool {
        let peer = self.peers.entry(node).or_default();
        if peer.wanted.get(&branch) == Some(&epoch) {
            return false;
        }
        peer.wanted.insert(branch, epoch);
        peer.granted.remove(&branch);
        peer.renew_at = now;
        true
    }
    /// Returns the expiry time of the lease for exactly this epoch, or `Time::ZERO` if there is none.
    pub fn valid_until(&self, node: NodeId, branch: BranchId, epoch: Epoch) -> Time {
        match self.peers.get(&node).and_then(|peer| peer.granted.get(&branch)) {
            Some((e, until)) if *e == epoch => *until,
            _ => Time::ZERO,
        }
    }
    /// Returns the nodes that are due for a lease request.
    pub fn due(&self, now: Time) -> Vec<NodeId> {
        let due = |peer: &Peer| peer.connected && !peer.wanted.is_empty() && peer.renew_at <= now;
        self.peers.iter().filter(|(_, peer)| due(peer)).map(|(n, _)| *n).collect()
    }
    pub fn next_wake(&self) -> Time {
        let active = self.peers.values().filter(|peer| peer.connected && !peer.wanted.is_empty());
        active.map(|peer| peer.renew_at).min().unwrap_or(Time::NEVER)
    }
    /// Records a request to `node` with the given token, and returns the epochs that it must list.
    pub fn start_request(&mut self, now: Time, node: NodeId, token: u64) -> Vec<(BranchId, Epoch)> {
        let peer = self.peers.entry(node).or_default();
        let epochs: Vec<_> = peer.wanted.iter().map(|(b, e)| (*b, *e)).collect();
        peer.renew_at = now + LEASE_RENEW_INTERVAL;
        peer.pending.push_back(PendingRequest { token, sent_at: now, epochs: epochs.clone() });
        epochs
    }
    /// Applies the reply to the request with `token`. Earlier unanswered requests are discarded.
    pub fn on_reply(
        &mut self,
        now: Time,
        node: NodeId,
        token: u64,
        not_granted: &NotGranted,
    ) -> LeaseChanges {
        let mut changes = LeaseChanges::default();
        let Some(peer) = self.peers.get_mut(&node) else { return changes };
        let Some(index) = peer.pending.iter().position(|a| a.token == token) else { return changes };
        let request = peer.pending.drain(..=index).next_back().expect("the range is not empty");
        for (branch, epoch) in request.epochs {
            // The session was replaced or revoked after the request was sent.
            if peer.wanted.get(&branch) != Some(&epoch) {
                continue;
            }
            // Retry with the next request. An earlier grant stays valid until it expires.
            if not_granted.unknown.contains(&branch) {
                continue;
            }
            if not_granted.refused.contains(&branch) {
                peer.wanted.remove(&branch);
                peer.granted.remove(&branch);
                changes.refused.push((branch, epoch));
                continue;
            }
            let until = request.sent_at + LEASE_HOLDER_VALIDITY;
            let previous_expiry = peer.granted.insert(branch, (epoch, until)).map_or(Time::ZERO, |c| c.1);
            if previous_expiry <= now && until > now {
                changes.gained.push((branch, epoch));
            }
        }
        changes
    }
    /// Drops the lease from `node` and stops renewing it, if it is for an epoch older than `newer`.
    pub fn on_revoked(&mut self, node: NodeId, branch: BranchId, newer: Epoch) {
        if let Some(peer) = self.peers.get_mut(&node)
            && peer.wanted.get(&branch).is_some_and(|e| *e < newer)
        {
            peer.wanted.remove(&branch);
            peer.granted.remove(&branch);
        }
    }
    /// Drops all leases on `branch`. Returns the connected nodes to which they should be returned.
    pub fn forget(&mut self, branch: BranchId) -> Vec<NodeId> {
        let mut granters = Vec::new();
        for (&node, peer) in &mut self.peers {
            let wanted = peer.wanted.remove(&branch).is_some();
            let granted = peer.granted.remove(&branch).is_some();
            if (wanted || granted) && peer.connected {
                granters.push(node);
            }
        }
        granters
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::Span;

    const PEER: NodeId = NodeId(2);
    const BRANCH: BranchId = BranchId(7);
    const EPOCH: Epoch = Epoch(3);
    const NOW: Time = Time(5_000_000_000);
    fn tracking_holder() -> Holder {
        let mut holder = Holder::default();
        holder.on_connected(PEER, NOW);
        assert!(holder.track(NOW, PEER, BRANCH, EPOCH));
        assert!(!holder.track(NOW, PEER, BRANCH, EPOCH));
        holder
    }

    /// Returns a holder that has sent the request with token 1.
    fn requesting_holder() -> Holder {
        let mut holder = tracking_holder();
        holder.start_request(NOW, PEER, 1);
        holder
    }

    /// Delivers a reply that grants every lease of the request.
    fn grant(holder: &mut Holder, now: Time, token: u64) -> LeaseChanges {
        holder.on_reply(now, PEER, token, &NotGranted::default())
    }

    #[test]
    fn validity_counts_from_when_the_request_was_sent() {
        let mut holder = tracking_holder();
        assert_eq!(holder.due(NOW), [PEER]);
        assert_eq!(holder.start_request(NOW, PEER, 1), [(BRANCH, EPOCH)]);
        assert_eq!(holder.due(NOW), []);
        let later = NOW + Span::millis(400);
        assert_eq!(grant(&mut holder, later, 1).gained, [(BRANCH, EPOCH)]);
        assert_eq!(holder.valid_until(PEER, BRANCH, EPOCH), NOW + LEASE_HOLDER_VALIDITY);
        assert_eq!(holder.valid_until(PEER, BRANCH, Epoch(4)), Time::ZERO);
        assert_eq!(holder.due(NOW + LEASE_RENEW_INTERVAL), [PEER]);
        holder.start_request(NOW + LEASE_RENEW_INTERVAL, PEER, 2);
        assert_eq!(grant(&mut holder, NOW + LEASE_RENEW_INTERVAL, 2), LeaseChanges::default());
        assert_eq!(
            holder.valid_until(PEER, BRANCH, EPOCH),
            NOW + LEASE_RENEW_INTERVAL + LEASE_HOLDER_VALIDITY
        );
    }

    #[test]
    fn late_reply_grants_nothing() {
        let mut holder = requesting_holder();
        assert_eq!(grant(&mut holder, NOW + LEASE_HOLDER_VALIDITY, 1), LeaseChanges::default());
    }

    #[test]
    fn refused_lease_is_dropped() {
        let mut holder = requesting_holder();
        assert_eq!(
            holder.on_reply(NOW, PEER, 1, &NotGranted { refused: vec![BRANCH], unknown: vec![] }).refused,
            [(BRANCH, EPOCH)]
        );
        assert_eq!(holder.valid_until(PEER, BRANCH, EPOCH), Time::ZERO);
        assert_eq!(holder.due(NOW + LEASE_RENEW_INTERVAL), []);
    }

    #[test]
    fn lease_for_an_unknown_epoch_is_requested_again() {
        let mut holder = requesting_holder();
        let unknown = NotGranted { refused: vec![], unknown: vec![BRANCH] };
        assert_eq!(holder.on_reply(NOW, PEER, 1, &unknown), LeaseChanges::default());
        assert_eq!(holder.valid_until(PEER, BRANCH, EPOCH), Time::ZERO);
        assert_eq!(
            holder.start_request(NOW + LEASE_RENEW_INTERVAL, PEER, 2),
            [(BRANCH, EPOCH)],
            "the lease is requested again"
        );
    }

    #[test]
    fn reply_does_not_restore_a_revoked_lease() {
        let mut holder = requesting_holder();
        holder.on_revoked(PEER, BRANCH, Epoch(4));
        assert_eq!(grant(&mut holder, NOW, 1), LeaseChanges::default());
        assert_eq!(holder.valid_until(PEER, BRANCH, EPOCH), Time::ZERO);
    }

    #[test]
    fn reply_for_an_older_session_does_not_cover_the_next_one() {
        let mut holder = requesting_holder();
        assert_eq!(holder.forget(BRANCH), [PEER]);
        holder.track(NOW, PEER, BRANCH, Epoch(5));
        assert_eq!(grant(&mut holder, NOW, 1), LeaseChanges::default());
        assert_eq!(holder.valid_until(PEER, BRANCH, Epoch(5)), Time::ZERO);
    }

    #[test]
    fn reply_from_before_a_reconnect_is_ignored() {
        let mut holder = requesting_holder();
        holder.on_disconnected(PEER);
        holder.on_connected(PEER, NOW);
        assert_eq!(grant(&mut holder, NOW, 1), LeaseChanges::default());
        assert_eq!(holder.due(NOW), [PEER], "a new request is due immediately");
    }
}
