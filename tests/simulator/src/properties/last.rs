//! LAST: blockd never erases or overwrites the only intact version of a block.
//!
//! No fault destroys such a version (`faults::corruption`). A block that is unreadable on all in-sync replicas must
//! therefore be intact on a stale replica, or on one that has left the chunk. This covers every way in which a replica
//! could lose the block: an erasure, a resync, garbage collection and a new replica that takes its place.

use crate::cluster::disk::Block;
use crate::cluster::metad::CLUSTER;
use crate::cluster::net::index_of;
use crate::counts::Property;
use crate::faults::corruption::ChunkKey;
use crate::world::World;
use proto::message::View;
use proto::record::Checksum;
use proto::{Configuration, DriveId, NodeId};
use store::view::BlockView;

impl World {
    /// Checks the chunks that corruption or a read error has hit.
    pub fn check_last_copies(&mut self) {
        for key in self.corruption.affected.clone() {
            // The configurations of a frozen branch may be outdated.
            let Some(config) = self.metad.configuration(key.0, key.1) else { continue };
            if self.metad.state.is_frozen(key.0) {
                continue;
            }
            self.note_if_unreadable(key);
            let Some(first) = config.in_sync().next().map(|member| member.location) else { continue };
            // A replica in doubt may show writes that were never acknowledged, and that no other replica has.
            if self.in_doubt(first, key.0) {
                continue;
            }
            for (block, view) in self.unreadable_blocks(first.drive, key) {
                self.check_block_survives(key, &config, block, view);
            }
        }
    }

    fn check_block_survives(&mut self, key: ChunkKey, config: &Configuration, block: u32, view: View) {
        let (branch, chunk) = key;
        let is_needed = match view {
            View::Head => self.volume_of_branch(branch).is_some(),
            View::At(generation) => self.metad.state.retained(branch).contains(generation),
        };
        // If the in-sync replicas differ, a write is in flight or awaits its reconciliation.
        let mut stored =
            config.in_sync().map(|m| self.stored_block_in(m.location, branch, chunk, block, view));
        let Some(Some(Block::Data(checksum))) = stored.next() else { return };
        let is_settled = stored.all(|other| other == Some(Block::Data(checksum)));
        if !is_needed || !is_settled {
            return;
        }

        let may_have = |node, drive| self.may_have_intact((node, drive), key, (block, view), checksum);
        if config.in_sync().any(|member| may_have(member.location.node, member.location.drive)) {
            return;
        }
        let mut drives = self.hosts.iter().flat_map(|host| host.disks.iter().map(|disk| (host.id, disk.id)));
        let survives = drives.any(|(node, drive)| may_have(node, drive));
        self.counts.checked(Property::Last, 1);
        if !survives {
            self.fail("LAST", format!("no drive has block {block} of {branch} {chunk} in {view:?} any more"));
        }
    }

    /// Returns whether the drive has the block intact. A drive that cannot be examined may have it.
    fn may_have_intact(
        &self,
        (node, drive): (NodeId, DriveId),
        (branch, chunk): ChunkKey,
        (block, view): (u32, View),
        checksum: Checksum,
    ) -> bool {
        let Some(store) = self.store(index_of(node), drive).filter(|store| store.is_mounted()) else {
            return true;
        };
        let medium = self.medium(drive);
        let has_it = store.block(branch, chunk, block, view, medium).map(|(block, _)| block)
            == Some(BlockView::Data(checksum));
        let data = store.read_block(branch, chunk, block, view, medium);
        has_it && data.is_some_and(|data| Checksum::of(CLUSTER, data.bytes()) == checksum)
    }
}
