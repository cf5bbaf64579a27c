//! The replicas of one chunk, and the sets of them that writes and reads depend on.
//!
//! A chunk is a piece of a volume, 256 MiB by default. Its *configuration* lists its replicas, each *in-sync*
//! (it has every acknowledged write), *leaving* (in-sync, but to be removed) or *stale*. metad stores the
//! configuration in Raft, and raises its number with each change. While a change that the session has
//! proposed is undecided, either the old or the new configuration may be in force, which is why [`Chunk`] has
//! several sets.
//!
//! A replica keeps its *slot*, a small index within its chunk, for as long as it is in the configuration.
//!
//! These types are plain data. Only [`Membership`](super::Membership) has mutable access to them.

use super::peers::Peers;
use crate::index::{DriveIx, Key, Slot, SlotSet};
use crate::rpc::Token;
use proto::bugs::Bug;
use proto::control::ChunkChange;
use proto::{ConfigNumber, Configuration, ConnectionNumber, Member, MemberState, ReplicaLocation, Time};
use std::ops::{Index, IndexMut};

/// One member of a chunk's configuration, and what this session has learned about it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Replica {
    pub slot: Slot,
    pub location: ReplicaLocation,
    pub drive: DriveIx,
    pub state: MemberState,
    /// The replica has left the configuration, and its slot can be reused.
    pub vacant: bool,
    /// The configuration that the replica was sent last, and the connection that carried it.
    pub(super) announced: (ConfigNumber, ConnectionNumber),
    /// The drive's episode of doubt that this replica's last resync resolved.
    pub(super) resynced_episode: u64,
    /// The drive's episode of being uncompared in which this replica was last found to be current.
    pub(super) compared_episode: u64,
    /// The replica is known to be missing data: the drive has no record of it, or refused a write.
    pub deficient: bool,
    /// The only data missing are writes that the drive had no space for.
    pub(super) only_out_of_space: bool,
    /// The replica's contents differ from those that the chunk keeps. It may be dropped even if the other
    /// replicas are in doubt.
    pub differs: bool,
    /// It differs because its drive has lost flushed writes. metad remembers such a drive for good.
    pub lost_durable: bool,
    /// No resync attempt begins before this time.
    pub resync_after: Time,
}

/// A proposed membership change of one chunk. It is undecided until the configuration number changes.
#[derive(Clone, Debug)]
pub(crate) struct Proposal {
    /// Every in-sync set that metad may commit as a result, oldest first.
    pub(super) sets: Vec<SlotSet>,
    /// The change in its latest form.
    pub change: ChunkChange,
    /// The replica whose state changes.
    pub(super) subject: Slot,
    /// The outstanding request to metad.
    pub(super) request: Option<Token>,
    pub(super) retry_after: Time,
    /// How often the change has been sent.
    pub tries: u32,
    pub(super) withdrawn: bool,
}

impl Proposal {
    pub fn is_due(&self, now: Time) -> bool {
        self.request.is_none() && self.retry_after <= now
    }
}

/// The session's state of one chunk's replicas.
#[derive(Clone, Debug, Default)]
pub(crate) struct Chunk {
    /// The configuration number. It is 0 while the chunk is placed but its replica records are not committed.
    pub number: ConfigNumber,
    pub(super) slots: Vec<Replica>,
    /// The in-sync set in Raft, as last received from metad.
    pub in_sync: SlotSet,
    /// The replicas that must acknowledge a write: the union of all sets that may be in force, plus a resync
    /// target that is about to be promoted.
    pub required: SlotSet,
    /// The intersection of all sets that may be in force. Reads and `min_in_sync` rely on these replicas
    /// only.
    pub intersection: SlotSet,
    /// The replicas that are sent writes: the required ones, plus a resync target that is ready.
    pub fanout: SlotSet,
    pub proposal: Option<Box<Proposal>>,
    /// Two members lie on the same node, as happens while a replica moves between the drives of a node.
    shares_node: bool,
}

impl Index<Slot> for Chunk {
    type Output = Replica;
    fn index(&self, slot: Slot) -> &Replica {
        &self.slots[slot.get()]
    }
}

impl IndexMut<Slot> for Chunk {
    fn index_mut(&mut self, slot: Slot) -> &mut Replica {
        &mut self.slots[slot.get()]
    }
}

impl Chunk {
    pub fn is_created(&self) -> bool {
        self.number.0 > 0
    }

    /// All replicas in the configuration, in any state.
    pub fn members(&self) -> impl Iterator<Item = &Replica> {
        self.slots.iter().filter(|replica| !replica.vacant)
    }

    pub fn in_state(&self, state: MemberState) -> impl Iterator<Item = &Replica> {
        self.members().filter(move |replica| replica.state == state)
    }

    pub fn has(&self, state: MemberState) -> bool {
        self.in_state(state).next().is_some()
    }

    pub fn replicas(&self, slots: SlotSet) -> impl Iterator<Item = &Replica> + Clone {
        slots.iter().map(|slot| &self[slot])
    }

    /// The subset of `slots` whose replicas satisfy the predicate.
    pub fn select(&self, slots: SlotSet, predicate: impl Fn(&Replica) -> bool) -> SlotSet {
        slots.iter().filter(|&slot| predicate(&self[slot])).collect()
    }

    pub fn slot_of(&self, drive: DriveIx) -> Option<Slot> {
        self.members().find(|replica| replica.drive == drive).map(|replica| replica.slot)
    }

    /// The drive's replica, if it is in the in-sync set.
    pub fn in_sync_on(&self, drive: DriveIx) -> Option<&Replica> {
        self.replicas(self.in_sync).find(|replica| replica.drive == drive)
    }

    /// The replicas that count towards `min_in_sync`.
    pub fn counted(&self) -> SlotSet {
        let proposed = self.proposal.as_ref().and_then(|proposal| proposal.sets.last().copied());
        match proposed {
            Some(set) if Bug::CountProposed.fires_if(|| set != self.intersection) => set,
            _ => self.intersection,
        }
    }

    /// The number of distinct nodes that hold these replicas. Copies are counted by node, because the drives
    /// of one node fail and become unreachable together.
    pub fn node_count(&self, slots: SlotSet) -> u32 {
        if !self.shares_node {
            return slots.len();
        }

        let earlier = |slot: Slot| self.replicas(slots).take_while(move |other| other.slot < slot);
        let is_first_on_node = |replica: &Replica| {
            earlier(replica.slot).all(|other| other.location.node != replica.location.node)
        };
        self.select(slots, is_first_on_node).len()
    }

    /// The number of nodes that hold an in-sync replica that is not leaving.
    pub fn staying_copies(&self) -> u32 {
        self.node_count(self.in_state(MemberState::InSync).map(|replica| replica.slot).collect())
    }

    pub fn is_fully_replicated(&self, copies: u8) -> bool {
        self.staying_copies() >= u32::from(copies)
    }

    /// The stale replicas that would add a copy if resynced: their node has no in-sync replica that stays.
    pub fn resync_candidates(&self) -> impl Iterator<Item = &Replica> {
        self.in_state(MemberState::Stale).filter(|stale| {
            !self.in_state(MemberState::InSync).any(|other| other.location.node == stale.location.node)
        })
    }

    pub fn configuration(&self) -> Configuration {
        let members = self.members().map(|r| Member { location: r.location, state: r.state }).collect();
        Configuration { number: self.number, members }
    }

    /// Replaces the configuration. Members that stay keep their slots.
    ///
    /// Returns the slots that are now vacant or hold a new replica. Earlier sends and acknowledgements in
    /// these slots no longer count.
    pub(super) fn adopt(&mut self, new: &Configuration, peers: &mut Peers, now: Time) -> SlotSet {
        let mut replaced = SlotSet::EMPTY;
        self.number = new.number;

        // Writes in flight refer to replicas by slot, so slots are vacated and never shifted.
        for replica in &mut self.slots {
            match new.members.iter().find(|member| member.location == replica.location) {
                Some(member) if !replica.vacant => replica.state = member.state,
                _ => {
                    replica.vacant = true;
                    replaced.insert(replica.slot);
                }
            }
        }

        // New members reuse vacant slots first, because a `SlotSet` has only eight bits.
        for member in &new.members {
            if self.members().any(|replica| replica.location == member.location) {
                continue;
            }
            let slot = Slot::new(self.slots.iter().position(|r| r.vacant).unwrap_or(self.slots.len()));
            let replica = Replica {
                slot,
                location: member.location,
                drive: peers.add_drive(now, member.location.drive, member.location.node),
                state: member.state,
                vacant: false,
                announced: (ConfigNumber(0), ConnectionNumber(0)),
                resynced_episode: 0,
                compared_episode: 0,
                deficient: false,
                only_out_of_space: false,
                differs: false,
                lost_durable: false,
                resync_after: Time::ZERO,
            };
            replaced.insert(slot);
            match self.slots.get_mut(slot.get()) {
                Some(vacant) => *vacant = replica,
                None => self.slots.push(replica),
            }
        }

        let members: SlotSet = self.members().map(|replica| replica.slot).collect();
        // `node_count` compares nodes only while the flag is set.
        self.shares_node = true;
        self.shares_node = self.node_count(members) < members.len();

        // Replicas that have not been created yet are not required, read or suspected.
        self.in_sync =
            self.select(members, |replica| self.is_created() && replica.state != MemberState::Stale);
        replaced
    }
}
