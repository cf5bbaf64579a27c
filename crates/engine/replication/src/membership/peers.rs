//! The nodes and drives that the session knows, and the last known state of each.
//!
//! The session updates this state from handshakes, from the drives' responses and from metad's notifications.
//! All decisions about reading from, waiting for or dropping a replica start from the predicates here:
//!
//! | a drive is | if |
//! | --- | --- |
//! | *reachable* | its node is connected, and it accepts requests |
//! | *responsive* | it is reachable, and no response from it has timed out |
//! | *down* | metad says so |
//! | *absent* | it is down and not responsive |
//! | *in doubt* | it may have lost acknowledged writes that were not flushed, as after a power loss |
//! | *uncompared* | it was mounted after a crash, and may have lost even flushed writes |
//!
//! The last two hold for each replica on the drive until that replica has been resynced or compared. Each
//! report of such a state begins a numbered *episode*, so that a resync from before a second power loss does
//! not count after it.
//!
//! Other parts read [`Node`] and [`Drive`] by indexing [`Peers`], which hands out no mutable references to
//! them. Entries are never removed, so an index stays valid for the life of the session.

use super::chunk::Replica;
use crate::index::{DriveIx, NodeIx, Table};
use crate::io::read_load::ReadLoad;
use crate::rules::membership::Standing;
use proto::message::DriveHello;
use proto::{BranchId, ConnectionNumber, DriveId, Map, NodeId, ProcessNumber, Span, Time};
use std::collections::BTreeSet;
use std::ops::Index;

/// metad's list of down drives is trusted for this long while it holds up a resync.
const DOWN_LIST_LIFETIME: Span = Span::secs(5);

#[derive(Clone, Debug, Default)]
pub(crate) struct Node {
    pub id: NodeId,
    pub connection: Option<ConnectionNumber>,
    /// The process that the last handshake named.
    pub process: Option<ProcessNumber>,
    /// When the node last connected or disconnected.
    pub since: Time,
    /// The node has refused a connection or missed a ping, and has sent nothing since.
    pub gone: bool,
    pub drives: Vec<DriveIx>,
    /// Since when a read has been waiting for this node's lease.
    pub lease_wanted: Option<Time>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Drive {
    pub id: DriveId,
    pub node: NodeIx,
    /// The node's current process has the drive open, according to the last handshake.
    pub open: bool,
    /// The drive accepts requests, according to its last message.
    pub serving: bool,
    /// When `serving` last changed.
    pub since: Time,
    /// Since when the drive has been disconnected or not serving, without interruption. A restart of its node
    /// passes through both states, and guests wait for their sum.
    pub unavailable_since: Option<Time>,
    /// The drive reported a failure, or violated the protocol.
    pub failed: bool,
    /// The drive may have lost acknowledged writes (`docs/internals/consistency.md#replicas-in-doubt`).
    pub in_doubt: bool,
    /// Counts the reports of doubt. A resync resolves only the episode in which it began.
    pub doubt_episode: u64,
    /// The drive was mounted uncleanly, and still has the mark that asks for a comparison of its replicas
    /// (`docs/internals/consistency.md#lost-flushed-writes`).
    pub uncompared: bool,
    /// Counts the reports of that mark. A comparison holds only for the episode in which it was made.
    pub uncompared_episode: u64,
    /// The drive is not sent the durable watermark, the version up to which all replicas have flushed,
    /// because it may lack older writes.
    pub watermark_withheld: bool,
    /// A response from the drive has timed out.
    pub overdue: bool,
    /// The drive had no space or refused a fence. It gets no credit request, fence or repeated write before
    /// this time.
    pub retry_after: Time,
    /// The last refill request got at least the smallest batch of credits, which takes 64 MiB of free space.
    pub has_ample_space: bool,
    /// The volume size in the drive's record of the branch, in bytes; 0 if unknown.
    pub recorded_size: u64,
    pub reads: ReadLoad,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Peers {
    nodes: Table<NodeIx, Node>,
    node_by_id: Map<NodeId, NodeIx>,
    drives: Table<DriveIx, Drive>,
    /// The key includes the node, so that no node can claim or speak for the drive of another.
    drive_by_id: Map<(NodeId, DriveId), DriveIx>,
    /// The drives that metad considers down, and when that list was last received or requested.
    down: BTreeSet<DriveId>,
    down_as_of: Time,
}

impl Index<NodeIx> for Peers {
    type Output = Node;
    fn index(&self, node: NodeIx) -> &Node {
        &self.nodes[node]
    }
}

impl Index<DriveIx> for Peers {
    type Output = Drive;
    fn index(&self, drive: DriveIx) -> &Drive {
        &self.drives[drive]
    }
}

impl Peers {
    /// Returns the index of the node, adding it as disconnected if it is new.
    pub fn add_node(&mut self, now: Time, id: NodeId) -> NodeIx {
        let add = || self.nodes.push(Node { id, since: now, ..Node::default() });
        *self.node_by_id.entry(id).or_insert_with(add)
    }

    /// Returns the index of the drive, adding it and its node if they are new.
    pub fn add_drive(&mut self, now: Time, id: DriveId, node: NodeId) -> DriveIx {
        let key = (node, id);
        let node = self.add_node(now, node);
        *self.drive_by_id.entry(key).or_insert_with(|| {
            let drive =
                self.drives.push(Drive { id, node, unavailable_since: Some(now), ..Drive::default() });
            self.nodes[node].drives.push(drive);
            drive
        })
    }

    pub fn find_drive(&self, node: NodeId, id: DriveId) -> Option<DriveIx> {
        self.drive_by_id.get(&(node, id)).copied()
    }

    pub fn is_connected(&self, id: NodeId) -> bool {
        self.node_by_id.get(&id).is_some_and(|&node| self[node].connection.is_some())
    }

    pub fn nodes(&self) -> impl Iterator<Item = NodeIx> + use<> {
        self.nodes.keys()
    }

    pub fn drives(&self) -> impl Iterator<Item = DriveIx> + use<> {
        self.drives.keys()
    }

    pub fn node_of(&self, drive: DriveIx) -> &Node {
        &self[self[drive].node]
    }

    /// Whether the drive's node is connected and the drive accepts requests.
    pub fn is_reachable(&self, drive: DriveIx) -> bool {
        self[drive].serving && !self[drive].failed && self.node_of(drive).connection.is_some()
    }

    /// Whether the drive is reachable and no response from it is overdue.
    pub fn is_responsive(&self, drive: DriveIx) -> bool {
        self.is_reachable(drive) && !self[drive].overdue
    }

    /// Whether the drive is reachable and not in doubt.
    pub fn is_trusted(&self, drive: DriveIx) -> bool {
        self.is_reachable(drive) && !self[drive].in_doubt
    }

    /// Whether the replica's drive is in doubt and the replica has not been resynced since.
    pub fn is_in_doubt(&self, replica: &Replica) -> bool {
        let drive = &self[replica.drive];
        drive.in_doubt && replica.resynced_episode != drive.doubt_episode
    }

    /// Whether the replica has not been compared with its peers since an unclean mount of its drive.
    pub fn is_uncompared(&self, replica: &Replica) -> bool {
        let drive = &self[replica.drive];
        drive.uncompared && replica.compared_episode != drive.uncompared_episode
    }

    /// The replica's state, as the [rules](crate::rules::membership) take it.
    pub fn standing(&self, replica: &Replica) -> Standing {
        Standing {
            is_responsive: self.is_responsive(replica.drive),
            in_doubt: self.is_in_doubt(replica),
            uncompared: self.is_uncompared(replica),
            deficient: replica.deficient,
            differs: replica.differs,
            lost_durable: replica.lost_durable,
        }
    }

    /// Records a new connection. Returns true if the node's process has restarted since the previous one.
    pub fn connect(
        &mut self,
        now: Time,
        node: NodeIx,
        number: ConnectionNumber,
        process: ProcessNumber,
    ) -> bool {
        let node = &mut self.nodes[node];
        node.connection = Some(number);
        node.since = now;
        node.lease_wanted = None;
        node.gone = false;
        let previous = node.process.replace(process);
        previous.is_some_and(|previous| previous != process)
    }

    pub fn disconnect(&mut self, now: Time, node: NodeIx) {
        self.nodes[node].connection = None;
        self.nodes[node].since = now;
        for &drive in &self.nodes[node].drives {
            self.drives[drive].unavailable_since.get_or_insert(now);
        }
    }

    pub fn set_gone(&mut self, id: NodeId, gone: bool) {
        if let Some(&node) = self.node_by_id.get(&id) {
            self.nodes[node].gone = gone;
        }
    }

    /// Takes a drive's state from its node's handshake, which lists all drives that the node has open.
    pub fn apply_handshake(&mut self, now: Time, drive: DriveIx, branch: BranchId, open: &[DriveHello]) {
        let hello = open.iter().find(|hello| hello.drive == self[drive].id);
        self.set_serving(now, drive, hello.is_some_and(|hello| hello.serving));
        self.set_uncompared(drive, hello.is_some_and(|hello| hello.uncompared.contains(&branch)));

        let drive = &mut self.drives[drive];
        drive.open = hello.is_some();
        drive.failed = hello.is_some_and(|hello| hello.failed);
        drive.in_doubt = hello.is_some_and(|hello| hello.in_doubt.contains(&branch));
        drive.doubt_episode += u64::from(drive.in_doubt);
        drive.overdue = false;
    }

    pub fn set_serving(&mut self, now: Time, drive: DriveIx, serving: bool) {
        let drive = &mut self.drives[drive];
        drive.unavailable_since = if serving { None } else { drive.unavailable_since.or(Some(now)) };
        if drive.serving != serving {
            drive.serving = serving;
            drive.since = now;
        }
    }

    pub fn set_failed(&mut self, drive: DriveIx, failed: bool) {
        self.drives[drive].failed = failed;
    }

    pub(super) fn set_overdue(&mut self, drive: DriveIx, overdue: bool) {
        self.drives[drive].overdue = overdue;
    }

    /// Begins a new episode of doubt, even if the drive is already in doubt.
    pub fn begin_doubt(&mut self, drive: DriveIx) {
        self.drives[drive].in_doubt = true;
        self.drives[drive].doubt_episode += 1;
    }

    pub fn end_doubt(&mut self, drive: DriveIx) {
        self.drives[drive].in_doubt = false;
    }

    /// Records whether the drive has the mark. Each report of the mark begins a new episode.
    pub fn set_uncompared(&mut self, drive: DriveIx, uncompared: bool) {
        let drive = &mut self.drives[drive];
        drive.uncompared = uncompared;
        drive.watermark_withheld = uncompared;
        drive.uncompared_episode += u64::from(uncompared);
    }

    pub fn release_watermark(&mut self, drive: DriveIx) {
        self.drives[drive].watermark_withheld = false;
    }

    /// Sets the drive's [`retry_after`](Drive::retry_after).
    pub fn back_off(&mut self, drive: DriveIx, until: Time) {
        self.drives[drive].retry_after = until;
    }

    pub fn set_ample_space(&mut self, drive: DriveIx, is_ample: bool) {
        self.drives[drive].has_ample_space = is_ample;
    }

    pub fn record_size(&mut self, drive: DriveIx, size: u64) {
        self.drives[drive].recorded_size = size;
    }

    pub fn reads_mut(&mut self, drive: DriveIx) -> &mut ReadLoad {
        &mut self.drives[drive].reads
    }

    pub fn begin_lease_wait(&mut self, now: Time, drive: DriveIx) {
        self.nodes[self.drives[drive].node].lease_wanted.get_or_insert(now);
    }

    pub fn end_lease_wait(&mut self, node: NodeIx) {
        self.nodes[node].lease_wanted = None;
    }

    pub fn set_down(&mut self, now: Time, drives: &[DriveId]) {
        self.down = drives.iter().copied().collect();
        self.down_as_of = now;
    }

    /// Whether metad considers the drive down.
    pub fn is_down(&self, drive: DriveIx) -> bool {
        self.down.contains(&self[drive].id)
    }

    /// Whether the drive does not respond, and metad considers it down too.
    pub fn is_absent(&self, drive: DriveIx) -> bool {
        !self.is_responsive(drive) && self.is_down(drive)
    }

    /// Returns true, and restarts the timer, if the list of down drives is old enough to request it again.
    pub fn expire_down_list(&mut self, now: Time) -> bool {
        let expired = now.since(self.down_as_of) >= DOWN_LIST_LIFETIME;
        if expired {
            self.down_as_of = now;
        }
        expired
    }
}
