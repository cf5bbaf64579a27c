//! The session's side of read leases: requesting them, and tracking how long each is valid.
//!
//! A *session* is the only writer of a *branch* (a volume's data), and has an *epoch* that its successor will exceed. A
//! *lease* is the promise of a replica's node not to accept a higher epoch for a few seconds. The session completes
//! reads only while it has these leases, because otherwise a successor may have overwritten the data. A *shard* is one
//! thread of a node, with its own drives.
//!
//! One request per shard of a peer renews the leases of all branches whose local session that shard has accepted. A
//! lease covers the drives that the shard listed in its handshake. It is valid for `LEASE_HOLDER_VALIDITY`, counted
//! from when the request was *sent*, so it always ends before the granter considers it expired. Only a reply extends a
//! lease.

use super::granter::NotGranted;
use proto::limits::{LEASE_HOLDER_VALIDITY, LEASE_RENEW_INTERVAL};
use proto::{BranchId, DriveId, Epoch, NodeId, Time};
use std::collections::{BTreeMap, BTreeSet};

/// A lease request to one shard of a peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LeaseRequest {
    pub shard: u8,
    pub token: u64,
    sent_at: Time,
    pub epochs: Vec<(BranchId, Epoch)>,
}

/// The leases of one session from one peer.
#[derive(Debug)]
struct Lease {
    epoch: Epoch,
    /// The drives that have accepted the epoch. Their shards are asked for a lease, also after a restart has moved them.
    accepted: BTreeSet<DriveId>,
    /// When the lease that covers each drive expires.
    until: BTreeMap<DriveId, Time>,
}

/// The lease state for one granting peer.
#[derive(Default, Debug)]
struct Peer {
    connected: bool,
    /// The shard of each drive, according to the latest handshake.
    shards: BTreeMap<DriveId, u8>,
    /// When to send the next requests.
    renew_at: Time,
    /// Unanswered requests, oldest first.
    pending: Vec<LeaseRequest>,
    leases: BTreeMap<BranchId, Lease>,
}

impl Peer {
    fn wants_leases(&self) -> bool {
        self.connected && !self.leases.is_empty()
    }
}

/// The leases that local sessions hold from other nodes, and from the other shards of this node.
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
    /// Records a new connection to `node`, and the shard of each drive that it has listed.
    pub fn on_connected(&mut self, node: NodeId, now: Time, shards: BTreeMap<DriveId, u8>) {
        let peer = self.peers.entry(node).or_default();
        peer.connected = true;
        peer.shards = shards;
        peer.renew_at = now;
        peer.pending.clear();
    }

    /// Forgets the unanswered requests to `node`. Leases already granted stay valid until they expire.
    pub fn on_disconnected(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.connected = false;
            peer.pending.clear();
        }
    }

    /// Returns whether the latest handshake with `node` has listed `drive`.
    pub fn is_listed(&self, node: NodeId, drive: DriveId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.shards.contains_key(&drive))
    }

    /// Starts requesting a lease from the shard of `drive`, which has accepted a local session's `epoch`. Returns `false`
    /// if the lease was already being requested.
    pub fn track(
        &mut self,
        now: Time,
        (node, drive): (NodeId, DriveId),
        branch: BranchId,
        epoch: Epoch,
    ) -> bool {
        let peer = self.peers.entry(node).or_default();
        let new = || Lease { epoch, accepted: BTreeSet::new(), until: BTreeMap::new() };
        let lease = peer.leases.entry(branch).or_insert_with(new);
        if lease.epoch != epoch {
            *lease = new();
        }

        // One lease covers all drives of a shard.
        let is_new = lease.accepted.iter().all(|other| peer.shards.get(other) != peer.shards.get(&drive));
        lease.accepted.insert(drive);
        if is_new {
            peer.renew_at = now;
        }
        is_new
    }

    /// Returns when the lease that covers `drive` for exactly this epoch expires, or `Time::ZERO` if there is none.
    pub fn valid_until(&self, (node, drive): (NodeId, DriveId), branch: BranchId, epoch: Epoch) -> Time {
        let lease = self.peers.get(&node).and_then(|peer| peer.leases.get(&branch));
        match lease {
            Some(lease) if lease.epoch == epoch => lease.until.get(&drive).copied().unwrap_or(Time::ZERO),
            _ => Time::ZERO,
        }
    }

    /// Returns the nodes that are due for lease requests.
    pub fn due(&self, now: Time) -> Vec<NodeId> {
        let due = self.peers.iter().filter(|(_, peer)| peer.wants_leases() && peer.renew_at <= now);
        due.map(|(node, _)| *node).collect()
    }

    pub fn next_wake(&self) -> Time {
        self.peers
            .values()
            .filter(|peer| peer.wants_leases())
            .map(|peer| peer.renew_at)
            .min()
            .unwrap_or(Time::NEVER)
    }

    /// Records and returns the requests to the shards of `node`. `new_token` allocates their tokens.
    pub fn start_requests(
        &mut self,
        now: Time,
        node: NodeId,
        mut new_token: impl FnMut() -> u64,
    ) -> Vec<LeaseRequest> {
        let peer = self.peers.entry(node).or_default();
        let mut by_shard: BTreeMap<u8, Vec<(BranchId, Epoch)>> = BTreeMap::new();
        for (&branch, lease) in &peer.leases {
            for shard in lease.accepted.iter().filter_map(|drive| peer.shards.get(drive)) {
                let epochs = by_shard.entry(*shard).or_default();
                // A shard with several of the branch's drives is asked once.
                if epochs.last() != Some(&(branch, lease.epoch)) {
                    epochs.push((branch, lease.epoch));
                }
            }
        }
        let request = |(shard, epochs)| LeaseRequest { shard, token: new_token(), sent_at: now, epochs };
        let requests: Vec<_> = by_shard.into_iter().map(request).collect();

        // All peers are due at the same instants, so an idle node wakes once for all of them.
        peer.renew_at = Time((now.0 + 1).next_multiple_of(LEASE_RENEW_INTERVAL.0));
        // A reply to an older request could grant nothing. This bounds the requests to a shard that hangs.
        peer.pending.retain(|request| now < request.sent_at + LEASE_HOLDER_VALIDITY);
        peer.pending.extend(requests.iter().cloned());
        requests
    }

    /// Applies the reply to the request with `token`.
    pub fn on_reply(
        &mut self,
        now: Time,
        node: NodeId,
        token: u64,
        not_granted: &NotGranted,
    ) -> LeaseChanges {
        let mut changes = LeaseChanges::default();
        let Some(peer) = self.peers.get_mut(&node) else { return changes };
        let Some(index) = peer.pending.iter().position(|request| request.token == token) else {
            return changes;
        };
        let request = peer.pending.remove(index);

        // The granter counts from a later time, at which the request arrived, so the lease ends here first.
        let until = request.sent_at + LEASE_HOLDER_VALIDITY;
        for (branch, epoch) in request.epochs {
            // The session may have been replaced or revoked after the request was sent.
            let Some(lease) = peer.leases.get_mut(&branch).filter(|lease| lease.epoch == epoch) else {
                continue;
            };
            // Retry with the next request. An earlier grant stays valid until it expires.
            if not_granted.unknown.contains(&branch) {
                continue;
            }
            if not_granted.refused.contains(&branch) {
                peer.leases.remove(&branch);
                changes.refused.push((branch, epoch));
                continue;
            }

            // The shard has promised nothing about the drives of other shards, or those that it had not mounted.
            let mut is_gained = false;
            for (&drive, _) in peer.shards.iter().filter(|(_, shard)| **shard == request.shard) {
                let previous = lease.until.insert(drive, until).unwrap_or(Time::ZERO);
                is_gained |= previous <= now && until > now;
            }
            if is_gained {
                changes.gained.push((branch, epoch));
            }
        }
        changes
    }

    /// Drops the leases from `node` and stops renewing them, if they are for an epoch older than `newer`.
    pub fn on_revoked(&mut self, node: NodeId, branch: BranchId, newer: Epoch) {
        if let Some(peer) = self.peers.get_mut(&node)
            && peer.leases.get(&branch).is_some_and(|lease| lease.epoch < newer)
        {
            peer.leases.remove(&branch);
        }
    }

    /// Drops all leases on `branch`. Returns the connected nodes to which they should be returned.
    pub fn forget(&mut self, branch: BranchId) -> Vec<NodeId> {
        let mut granters = Vec::new();
        for (&node, peer) in &mut self.peers {
            let had_lease = peer.leases.remove(&branch).is_some();
            if had_lease && peer.connected {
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
    const DRIVE: (NodeId, DriveId) = (PEER, DriveId(20));
    const BRANCH: BranchId = BranchId(7);
    const EPOCH: Epoch = Epoch(3);
    const NOW: Time = Time(5_000_000_000);
    fn tracking_holder() -> Holder {
        let mut holder = Holder::default();
        holder.on_connected(PEER, NOW, [(DRIVE.1, 0)].into());
        assert!(holder.track(NOW, DRIVE, BRANCH, EPOCH));
        assert!(!holder.track(NOW, DRIVE, BRANCH, EPOCH));
        holder
    }

    /// Starts the only request that is due, and returns its epochs.
    fn request(holder: &mut Holder, now: Time, token: u64) -> Vec<(BranchId, Epoch)> {
        let [request] = holder.start_requests(now, PEER, || token).try_into().unwrap();
        request.epochs
    }

    /// Returns a holder that has sent the request with token 1.
    fn requesting_holder() -> Holder {
        let mut holder = tracking_holder();
        request(&mut holder, NOW, 1);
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
        assert_eq!(request(&mut holder, NOW, 1), [(BRANCH, EPOCH)]);
        assert_eq!(holder.due(NOW), []);
        let later = NOW + Span::millis(400);
        assert_eq!(grant(&mut holder, later, 1).gained, [(BRANCH, EPOCH)]);
        assert_eq!(holder.valid_until(DRIVE, BRANCH, EPOCH), NOW + LEASE_HOLDER_VALIDITY);
        assert_eq!(holder.valid_until(DRIVE, BRANCH, Epoch(4)), Time::ZERO);
        assert_eq!(holder.due(NOW + LEASE_RENEW_INTERVAL), [PEER]);
        request(&mut holder, NOW + LEASE_RENEW_INTERVAL, 2);
        assert_eq!(grant(&mut holder, NOW + LEASE_RENEW_INTERVAL, 2), LeaseChanges::default());
        assert_eq!(
            holder.valid_until(DRIVE, BRANCH, EPOCH),
            NOW + LEASE_RENEW_INTERVAL + LEASE_HOLDER_VALIDITY
        );
    }

    #[test]
    fn a_lease_covers_only_the_drives_of_its_shard_and_follows_them() {
        let mut holder = Holder::default();
        let other = (PEER, DriveId(21));
        holder.on_connected(PEER, NOW, [(DRIVE.1, 0), (other.1, 1)].into());
        assert!(holder.track(NOW, DRIVE, BRANCH, EPOCH));
        request(&mut holder, NOW, 1);
        grant(&mut holder, NOW, 1);
        assert_eq!(holder.valid_until(other, BRANCH, EPOCH), Time::ZERO);
        // After a restart, the drives have swapped their shards.
        holder.on_connected(PEER, NOW, [(DRIVE.1, 1), (other.1, 0)].into());
        assert_eq!(holder.valid_until(other, BRANCH, EPOCH), Time::ZERO);
        let shards = |holder: &mut Holder| {
            Vec::from_iter(holder.start_requests(NOW, PEER, || 2).iter().map(|r| r.shard))
        };
        assert_eq!(shards(&mut holder), [1]);
        assert!(holder.track(NOW, other, BRANCH, EPOCH));
        assert_eq!(shards(&mut holder), [0, 1]);
    }

    #[test]
    fn renewals_are_due_together_whenever_the_first_request_was_sent() {
        for delay in [0, 1, 999] {
            let mut holder = tracking_holder();
            request(&mut holder, NOW + Span::millis(delay), 1);
            assert_eq!(holder.next_wake(), NOW + LEASE_RENEW_INTERVAL);
        }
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
        assert_eq!(holder.valid_until(DRIVE, BRANCH, EPOCH), Time::ZERO);
        assert_eq!(holder.due(NOW + LEASE_RENEW_INTERVAL), []);
    }

    #[test]
    fn lease_for_an_unknown_epoch_is_requested_again() {
        let mut holder = requesting_holder();
        let unknown = NotGranted { refused: vec![], unknown: vec![BRANCH] };
        assert_eq!(holder.on_reply(NOW, PEER, 1, &unknown), LeaseChanges::default());
        assert_eq!(holder.valid_until(DRIVE, BRANCH, EPOCH), Time::ZERO);
        assert_eq!(
            request(&mut holder, NOW + LEASE_RENEW_INTERVAL, 2),
            [(BRANCH, EPOCH)],
            "the lease is requested again"
        );
    }

    #[test]
    fn reply_does_not_restore_a_revoked_lease() {
        let mut holder = requesting_holder();
        holder.on_revoked(PEER, BRANCH, Epoch(4));
        assert_eq!(grant(&mut holder, NOW, 1), LeaseChanges::default());
        assert_eq!(holder.valid_until(DRIVE, BRANCH, EPOCH), Time::ZERO);
    }

    #[test]
    fn reply_for_an_older_session_does_not_cover_the_next_one() {
        let mut holder = requesting_holder();
        assert_eq!(holder.forget(BRANCH), [PEER]);
        holder.track(NOW, DRIVE, BRANCH, Epoch(5));
        assert_eq!(grant(&mut holder, NOW, 1), LeaseChanges::default());
        assert_eq!(holder.valid_until(DRIVE, BRANCH, Epoch(5)), Time::ZERO);
    }

    #[test]
    fn reply_from_before_a_reconnect_is_ignored() {
        let mut holder = requesting_holder();
        holder.on_disconnected(PEER);
        holder.on_connected(PEER, NOW, [(DRIVE.1, 0)].into());
        assert_eq!(grant(&mut holder, NOW, 1), LeaseChanges::default());
        assert_eq!(holder.due(NOW), [PEER], "a new request is due immediately");
    }
}
