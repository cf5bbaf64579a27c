//! The outgoing links to all shards of one node, which sessions see as a single connection.
//!
//! A *shard* is one thread of a node, with its own drives, and a *link* is a TCP connection to one shard. The other
//! shards of this process are its *siblings*. `Links` keeps a [`Bundle`] for each peer, and asks it which link a
//! request must take. The requests come mostly from *sessions*, the writers of the attached volumes.
//!
//! A node is first dialled at its shard 0, whose `Hello` reveals how many shards there are. The bundle is up when all
//! of them have responded, and it closes as a whole when any of its links does. Sessions therefore need no knowledge of
//! shards: as with one link, a reconnect means that everything unanswered was lost. If one link stayed open, a session
//! would resend a write on a link that still carries the original.

use crate::event::LinkId;
use proto::handshake::Negotiated;
use proto::message::{Request, RequestFrame};
use proto::{DriveId, Map, ProcessNumber, Refusal, ShardId};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Slot {
    Undialled,
    Connecting(LinkId),
    Up(LinkId),
    /// The shard that owns the bundle, in its bundle to its own node.
    Own,
}

/// The state of the outgoing links to one node.
pub(super) struct Bundle {
    /// The local shard, if the bundle leads to its siblings.
    own: Option<ShardId>,
    /// By the index of the peer's shard.
    slots: Vec<Slot>,
    /// The process that has responded on the links that are up.
    process: Option<ProcessNumber>,
    /// The shard that has listed each drive. This outlives a close only for siblings, whose drives never move.
    drives: Map<DriveId, u8>,
    is_up: bool,
}

impl Bundle {
    /// Creates a bundle without links. `own` is the local shard if the bundle leads to its siblings.
    pub fn new(own: Option<ShardId>) -> Bundle {
        let slot =
            |index| if own.is_some_and(|own| own.index == index) { Slot::Own } else { Slot::Undialled };
        let slots = (0..own.map_or(1, |own| own.count)).map(slot).collect();
        Bundle { own, slots, process: None, drives: Map::default(), is_up: false }
    }

    pub fn is_up(&self) -> bool {
        self.is_up
    }

    fn count(&self) -> u8 {
        u8::try_from(self.slots.len()).expect("a host has few shards")
    }

    /// Returns the first shard that still has to be dialled.
    pub fn next_undialled(&self) -> Option<u8> {
        (0..self.count()).find(|shard| self.slots[usize::from(*shard)] == Slot::Undialled)
    }

    pub fn on_dial(&mut self, shard: u8, link: LinkId) {
        self.slots[usize::from(shard)] = Slot::Connecting(link);
    }

    /// Records the response to the `Hello` that was sent to `shard`.
    ///
    /// # Errors
    ///
    /// Fails if another shard has responded, or another process than on the other links.
    pub fn on_response(&mut self, shard: u8, link: LinkId, agreed: &Negotiated) -> Result<(), Refusal> {
        if agreed.shard.index != shard {
            return Err(Refusal::WrongNode);
        }

        // The first response reveals the peer's process and its number of shards.
        if self.process.is_none() {
            self.process = Some(agreed.process);
            self.slots.resize(usize::from(agreed.shard.count), Slot::Undialled);
        }
        // The peer has restarted between two dials. Sessions would miss that restart if the links were combined.
        if self.process != Some(agreed.process) || agreed.shard.count != self.count() {
            return Err(Refusal::OldConnection);
        }

        self.slots[usize::from(shard)] = Slot::Up(link);
        self.drives.extend(agreed.drives.iter().map(|hello| (hello.drive, shard)));
        self.is_up = self.slots.iter().all(|slot| matches!(slot, Slot::Up(_) | Slot::Own));
        Ok(())
    }

    /// Returns the links, whether they are up or not, in the order of their shards.
    pub fn links(&self) -> impl Iterator<Item = LinkId> {
        self.slots.iter().filter_map(|slot| match slot {
            Slot::Connecting(link) | Slot::Up(link) => Some(*link),
            Slot::Undialled | Slot::Own => None,
        })
    }

    /// Forgets the links and returns them.
    pub fn close(&mut self) -> Vec<LinkId> {
        let links = self.links().collect();
        let drives = if self.own.is_some() { std::mem::take(&mut self.drives) } else { Map::default() };
        *self = Bundle { drives, ..Bundle::new(self.own) };
        links
    }

    /// Returns the shard that has listed `drive`.
    pub fn shard_of(&self, drive: DriveId) -> Option<u8> {
        self.drives.get(&drive).copied()
    }

    /// Returns each listed drive with its shard.
    pub fn drives(&self) -> impl Iterator<Item = (DriveId, u8)> {
        self.drives.iter().map(|(drive, shard)| (*drive, *shard))
    }

    /// Returns the link to `shard` if the whole bundle is up.
    pub fn link_to(&self, shard: u8) -> Option<LinkId> {
        match self.slots.get(usize::from(shard)) {
            Some(Slot::Up(link)) if self.is_up => Some(*link),
            _ => None,
        }
    }

    /// Returns the link to the shard that handles `frame`, if the whole bundle is up. Shard 0 refuses the requests for
    /// drives that the node does not have.
    pub fn link_for(&self, frame: &RequestFrame) -> Option<LinkId> {
        self.link_to(match frame.request {
            _ if self.slots.len() == 1 => 0,
            // The requests of a live migration go to the shard that runs the volume's session.
            Request::GuestRead { .. } | Request::HandOver | Request::HandOverWhenIdle => {
                ShardId::index_of(frame.scope.branch, self.count())
            }
            _ => self.shard_of(frame.scope.drive).unwrap_or(0),
        })
    }
}
