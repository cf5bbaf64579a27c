//! SAME: while a session serves, all in-sync replicas that are not in doubt agree on every block of the head
//! that has no write in flight. VIEWS covers the sealed views.

use crate::cluster::disk::Block;
use crate::counts::Property;
use crate::workload::layout::CHUNK_BLOCKS;
use crate::world::{Phase, World};
use proto::{BranchId, ChunkIndex, Configuration};

impl World {
    pub fn check_same(&mut self) {
        for volume in 0..self.volumes.len() {
            let Some((branch, epoch, _)) = self.session_of(volume) else { continue };
            let Some(host) = self.serving_host(branch, epoch) else { continue };
            for (chunk, config) in self.metad.used_configurations(branch) {
                // Beyond the promise, the replicas must be identical again once the cluster has recovered.
                let may_differ = self.damage.loss_permitted(branch, chunk)
                    || (self.promise.breach((branch, chunk)).is_some()
                        && !matches!(self.phase, Phase::FinalRead { .. }));
                if config.number.0 > 0 && !may_differ {
                    self.check_same_chunk(volume, host, branch, chunk, &config);
                }
            }
        }
    }

    fn check_same_chunk(
        &mut self,
        volume: usize,
        host: usize,
        branch: BranchId,
        chunk: ChunkIndex,
        config: &Configuration,
    ) {
        let layout = self.volumes[volume].layout;
        let from = (u64::from(chunk.0) * CHUNK_BLOCKS).max(layout.first);
        let to = ((u64::from(chunk.0) + 1) * CHUNK_BLOCKS).min(layout.first + layout.blocks);
        if from >= to {
            return;
        }
        let busy = self.in_flight(host, branch, chunk);
        let number = |b: u64| {
            u32::try_from(b - u64::from(chunk.0) * CHUNK_BLOCKS)
                .expect("a block index within a chunk fits in u32")
        };
        let blocks = number(from)..number(to);
        let members: Vec<(proto::DriveId, Vec<Block>)> = config
            .in_sync()
            .map(|m| m.location)
            .filter(|p| !self.in_doubt(*p, branch))
            .filter_map(|p| Some((p.drive, self.stored_blocks(p, branch, chunk, blocks.clone())?)))
            .collect();
        let Some(((drive, first), others)) = members.split_first() else { return };
        for (i, block) in blocks.enumerate() {
            if busy.iter().any(|r| (r.first..r.end()).contains(&block)) {
                continue;
            }
            let other = first[i];
            for (d, held) in others {
                let held = held[i];
                self.counts.checked(Property::Same, 1);
                if other != held {
                    let writer = |b| self.properties.writer_of(volume, chunk, block, b);
                    let text = format!(
                        "{branch} {chunk} block {block}: {drive} has {other:?} ({}), {d} has {held:?} ({})",
                        writer(other),
                        writer(held)
                    );
                    return self.fail("SAME", text);
                }
            }
        }
    }
}
