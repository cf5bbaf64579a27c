//! Checks the property against the simulated cluster.

use crate::cluster::disk::Block;
use crate::counts::Property;
use crate::properties::IssuedRequest;
use crate::workload::layout::{block_at, whole_blocks_of};
use crate::world::World;
use proto::Ticket;

impl World {
    pub fn check_ackset(&mut self, volume: usize, ticket: Ticket, request: &IssuedRequest) {
        let Some(branch) = self.branch_of(volume) else { return };
        let sub_block = self.volumes[volume].layout.first + self.volumes[volume].layout.sub_block;
        for (chunk, block) in whole_blocks_of(&request.op) {
            // Sub-block writes are merged into blocks whose checksum matches no single request.
            if u64::from(chunk.0) * crate::workload::layout::CHUNK_BLOCKS + u64::from(block) < sub_block {
                continue;
            }
            if self.damage.loss_permitted(branch, chunk) || self.is_beyond_promise(branch, chunk) {
                continue;
            }
            let Some(config) = self.metad.configuration(branch, chunk) else { continue };
            let history =
                self.properties.ackset.history.get(&(volume, chunk, block)).cloned().unwrap_or_default();
            let position = history.iter().position(|h| h.0 == ticket).unwrap_or(0);
            for m in config.in_sync() {
                let Some(held) = self.stored_block(m.location, branch, chunk, block) else { continue };
                // A clone stores no zeroes where its parent has no data.
                let inherited =
                    || self.inherited_block(self.volumes[volume].parent, block_at((chunk, block)));
                let inherits_zero = held == Block::Absent && !matches!(inherited(), Some(Block::Data(_)));
                let held = if inherits_zero { Block::Zero } else { held };
                self.counts.checked(Property::AckSet, 1);
                let good = history[position..].iter().any(|h| h.1 == held);
                // An earlier request that was still in flight may have taken effect later.
                let concurrent = self.written_concurrently(volume, ticket, &history, held);
                if !good && !concurrent && !self.in_doubt(m.location, branch) {
                    let drive = m.location.drive;
                    self.fail(
                        "ACKSET",
                        format!(
                            "{branch} {chunk} block {block}: {ticket} was acknowledged, but {drive} holds {held:?}"
                        ),
                    );
                }
            }
        }
        self.properties.ackset.trim(volume, ticket, request);
    }

    /// Returns whether `held` was written by another request that overlapped `ticket` in time.
    fn written_concurrently(
        &self,
        volume: usize,
        ticket: Ticket,
        history: &[(Ticket, Block)],
        held: Block,
    ) -> bool {
        history
            .iter()
            .any(|(t, b)| *t != ticket && *b == held && self.properties.overlapped(volume, *t, ticket))
    }
}
