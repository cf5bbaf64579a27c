//! Read-only access to the internal state of stores and sessions, for the properties and the fault injectors.
//!
//! Queries about a drive return `None` if its process is down or it is not mounted.

use crate::cluster::disk::{Block, Uncorrupted};
use crate::cluster::metad::CLUSTER;
use crate::cluster::net::{HostIndex, index_of};
use crate::world::World;
use fake_drive::Medium;
use proto::message::View;
use proto::record::Checksum;
use proto::{BlockRange, BranchId, ChunkIndex, DriveId, Epoch, Payload, ReplicaLocation, Version};
use store::format::PLACEHOLDER_PAGE;
use store::view::BlockView;

impl World {
    /// Iterates over a host's mounted stores, except those on drives that will never serve again.
    pub fn stores(&self, host: HostIndex) -> impl Iterator<Item = (DriveId, &store::Store)> {
        let h = &self.hosts[host];
        let is_unusable = |drive| h.disks.iter().any(|d| d.id == drive && d.is_unusable);
        h.shards().iter().flat_map(|n| n.stores()).filter(move |(drive, _)| !is_unusable(*drive))
    }
    pub fn store(&self, host: HostIndex, drive: DriveId) -> Option<&store::Store> {
        self.stores(host).find(|s| s.0 == drive).map(|s| s.1)
    }
    /// Returns the medium of an installed drive, which has the checksums that its store does not keep in memory.
    pub fn medium(&self, drive: DriveId) -> &Medium {
        let mut disks = self.hosts.iter().flat_map(|host| &host.disks);
        &disks.find(|disk| disk.id == drive).expect("the drive is installed").medium
    }

    pub fn session(&self, host: HostIndex, branch: BranchId) -> Option<&replication::Session> {
        self.hosts[host].node.as_ref()?.session(branch)
    }

    /// Returns the hosts with a replica of the volume's first chunk, whether it is in-sync or not.
    pub fn replica_hosts(&self, volume: usize) -> Vec<HostIndex> {
        let config =
            self.branch_of(volume).and_then(|branch| self.metad.configuration(branch, ChunkIndex(0)));
        config
            .iter()
            .flat_map(|config| &config.members)
            .map(|member| index_of(member.location.node))
            .collect()
    }

    /// Returns the host whose session of this epoch is serving.
    pub fn serving_host(&self, branch: BranchId, epoch: Epoch) -> Option<HostIndex> {
        (0..self.hosts.len())
            .find(|h| self.session(*h, branch).is_some_and(|s| s.epoch() == epoch && s.is_serving()))
    }
    /// Returns the chunk count of the host's session, if that session is older than `epoch` and still
    /// serving.
    pub fn older_session(&self, host: HostIndex, branch: BranchId, epoch: Epoch) -> Option<u32> {
        let s = self.session(host, branch).filter(|s| s.epoch() < epoch && s.is_serving())?;
        u32::try_from(s.chunk_count()).ok()
    }
    /// Returns whether the host's session holds all leases needed to serve a read of this chunk now.
    pub fn leased(&self, host: HostIndex, branch: BranchId, chunk: ChunkIndex) -> bool {
        let Some(node) = self.hosts[host].node.as_ref() else { return false };
        let now = self.hosts[host].clock.local(self.now);
        let Some(session) = node.session(branch) else { return false };
        let required = session.required(chunk.0);
        !required.is_empty() && required.iter().all(|p| node.owner(branch).lease_until(p.drive, branch) > now)
    }
    pub fn session_epoch(&self, host: HostIndex, branch: BranchId) -> Option<Epoch> {
        Some(self.session(host, branch)?.epoch())
    }
    /// Returns whether the chunk lies within the size that the host's session presents to guests.
    pub fn is_served(&self, host: HostIndex, branch: BranchId, chunk: ChunkIndex) -> bool {
        self.session(host, branch).is_some_and(|s| chunk.0 < s.geometry().chunks())
    }
    pub fn required(&self, host: HostIndex, branch: BranchId, chunk: ChunkIndex) -> Vec<DriveId> {
        let places = self.session(host, branch).map(|s| s.required(chunk.0)).unwrap_or_default();
        places.into_iter().map(|p| p.drive).collect()
    }
    /// Returns the block ranges of a chunk that have a write in flight.
    pub fn in_flight(&self, host: HostIndex, branch: BranchId, chunk: ChunkIndex) -> Vec<BlockRange> {
        self.session(host, branch).map(|s| s.in_flight(chunk.0).map(|f| f.0).collect()).unwrap_or_default()
    }

    /// Returns a replica's contents of a block in the head.
    pub fn stored_block(
        &self,
        location: ReplicaLocation,
        branch: BranchId,
        chunk: ChunkIndex,
        block: u32,
    ) -> Option<Block> {
        self.stored_block_in(location, branch, chunk, block, View::Head)
    }
    /// Returns a replica's contents of a block in the given view.
    pub fn stored_block_in(
        &self,
        location: ReplicaLocation,
        branch: BranchId,
        chunk: ChunkIndex,
        block: u32,
        view: View,
    ) -> Option<Block> {
        let store = self.store(index_of(location.node), location.drive)?;
        let seen = store.block(branch, chunk, block, view, self.medium(location.drive))?;
        Some(self.block_of(branch, seen.0))
    }
    /// Returns a replica's contents of a range of blocks in the head.
    pub fn stored_blocks(
        &self,
        location: ReplicaLocation,
        branch: BranchId,
        chunk: ChunkIndex,
        blocks: std::ops::Range<u32>,
    ) -> Option<Vec<Block>> {
        let store = self.store(index_of(location.node), location.drive)?;
        let seen = store.blocks(branch, chunk, blocks, View::Head, self.medium(location.drive))?;
        let inherits = self.has_parent(branch);
        Some(seen.map(|(view, _)| Block::of(view, inherits)).collect())
    }
    pub fn block_of(&self, branch: BranchId, view: BlockView) -> Block {
        Block::of(view, self.has_parent(branch))
    }
    /// Returns the data of a written block in a view, without injected corruption.
    pub fn bytes_in(
        &self,
        location: ReplicaLocation,
        branch: BranchId,
        chunk: ChunkIndex,
        block: u32,
        view: View,
    ) -> Option<Payload> {
        let host = index_of(location.node);
        let store = self.store(host, location.drive)?;
        store.location(branch, chunk, block, view)?;
        let disk = Uncorrupted(&self.hosts[host].disks[self.disk_of(location.drive)]);
        let bytes = store.read_block(branch, chunk, block, view, &disk)?;
        (bytes.bytes() != PLACEHOLDER_PAGE).then_some(bytes)
    }
    /// Returns whether a replica may lack acknowledged writes, and blockd knows that it may.
    pub fn in_doubt(&self, location: ReplicaLocation, branch: BranchId) -> bool {
        let host = index_of(location.node);
        let is_uncompared =
            || self.store(host, location.drive).and_then(|s| s.branch(branch)).is_some_and(|b| b.uncompared);
        self.reports_doubt(location, branch)
            || (self.hosts[host].disks[self.disk_of(location.drive)].has_lost_flushed && is_uncompared())
    }
    /// Returns whether a replica cannot be examined, or its drive reports that it may lack unflushed writes.
    pub fn reports_doubt(&self, location: ReplicaLocation, branch: BranchId) -> bool {
        self.store(index_of(location.node), location.drive)
            .is_none_or(|s| s.branch(branch).is_none_or(|b| b.in_doubt))
    }
    pub fn stored_epoch(&self, location: ReplicaLocation, branch: BranchId) -> Option<Epoch> {
        Some(self.store(index_of(location.node), location.drive)?.branch(branch)?.epoch)
    }
    /// Returns the ranges that a mounted drive is currently writing to its journal.
    pub fn journal_in_flight(
        &self,
        host: HostIndex,
        drive: DriveId,
    ) -> Option<Vec<(BranchId, ChunkIndex, BlockRange)>> {
        Some(self.store(host, drive).filter(|s| s.is_mounted())?.ranges_in_flight())
    }
    /// Returns the contents of a block, which must survive a process crash, and whether they are flushed and
    /// so must survive a power loss too.
    pub fn block_and_flushed(
        &self,
        host: HostIndex,
        drive: DriveId,
        branch: BranchId,
        chunk: ChunkIndex,
        block: u32,
    ) -> Option<(Block, bool)> {
        let store = self.store(host, drive)?;
        let (view, _) = store.block(branch, chunk, block, View::Head, self.medium(drive))?;
        Some((self.block_of(branch, view), store.is_flushed(branch, chunk, block)))
    }
    /// Returns the contents and version of a block in the head.
    pub fn block_and_version(
        &self,
        host: HostIndex,
        drive: DriveId,
        branch: BranchId,
        chunk: ChunkIndex,
        block: u32,
    ) -> Option<(Block, Version)> {
        let (view, version) =
            self.store(host, drive)?.block(branch, chunk, block, View::Head, self.medium(drive))?;
        Some((self.block_of(branch, view), version))
    }

    /// For a block stored in the data zone, returns the contents according to the store and according to the
    /// medium. A frame that cannot be decoded counts as absent.
    pub fn data_zone_block(
        &self,
        host: HostIndex,
        drive: DriveId,
        branch: BranchId,
        chunk: ChunkIndex,
        block: u32,
    ) -> Option<(Block, Block)> {
        let store = self.store(host, drive)?;
        store.location(branch, chunk, block, View::Head)?;
        let (view, _) = store.block(branch, chunk, block, View::Head, self.medium(drive))?;
        let disk = Uncorrupted(&self.hosts[host].disks[self.disk_of(drive)]);
        if store.locations(branch, chunk, block, View::Head).any(|at| disk.0.uncorrupted_block(at).is_none())
        {
            return None;
        }
        let bytes = store.read_block(branch, chunk, block, View::Head, &disk);
        if bytes.as_ref().is_some_and(|bytes| bytes.bytes() == PLACEHOLDER_PAGE) {
            return None;
        }
        let stored = bytes.map_or(Block::Absent, |bytes| Block::Data(Checksum::of(CLUSTER, bytes.bytes())));
        Some((self.block_of(branch, view), stored))
    }
    /// Returns a drive's index within its host, which is the last decimal digit of its ID.
    pub fn disk_of(&self, drive: DriveId) -> usize {
        usize::try_from(drive.0 % 10).expect("the drive index is small")
    }
}
