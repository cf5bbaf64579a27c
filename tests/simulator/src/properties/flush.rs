//! The drives' side of FLUSH: when a session starts serving, the blocks that reconciliation rewrote are
//! flushed on every in-sync replica.
//!
//! Guests can read the reconciled contents from then on. If those were not durable, a cluster-wide power loss
//! could make the next session choose different contents.

use crate::cluster::net::HostIndex;
use crate::counts::Property;
use crate::workload::layout::locate_block;
use crate::world::World;
use proto::{BranchId, DriveId};

impl World {
    /// Records the reconciled blocks that a drive has flushed, before it starts a write that may be a repair.
    ///
    /// The store reports a repaired block as unflushed again, although a power loss would only undo the repair.
    pub fn note_flushed_rewrites(&mut self, host: HostIndex, drive: DriveId) {
        if self.corruption.affected.is_empty() {
            return;
        }
        for volume in 0..self.volumes.len() {
            let Some((branch, epoch, _)) = self.session_of(volume) else { continue };
            if self.serving_host(branch, epoch).is_some() {
                continue;
            }
            let layout = self.volumes[volume].layout;
            for b in layout.first..layout.first + layout.blocks {
                let (chunk, block) = locate_block(b);
                if self.corruption.affected.contains(&(branch, chunk))
                    && self.store(host, drive).is_some_and(store::Store::is_mounted)
                    && let Some((_, true)) = self.block_and_flushed(host, drive, branch, chunk, block)
                    && let Some((_, version)) = self.block_and_version(host, drive, branch, chunk, block)
                {
                    self.properties.flushed_rewrites.insert((drive, volume, b), version);
                }
            }
        }
    }

    /// Checks a session on `host` that has just finished reconciliation and starts serving.
    pub fn check_reconciled_flushed(&mut self, branch: BranchId, host: HostIndex) {
        let Some(volume) = self.volume_of_branch(branch) else { return };
        let Some((_, epoch, _)) = self.session_of(volume) else { return };
        if self.serving_host(branch, epoch) != Some(host) {
            return;
        }
        let layout = self.volumes[volume].layout;
        for b in layout.first..layout.first + layout.blocks {
            let (chunk, block) = locate_block(b);
            let Some(config) = self.metad.configuration(branch, chunk) else { continue };
            // Queued guest writes may already be in flight.
            if self.in_flight(host, branch, chunk).iter().any(|r| (r.first..r.end()).contains(&block)) {
                continue;
            }
            for m in config.in_sync() {
                let at = crate::cluster::net::index_of(m.location.node);
                let Some((_, version)) = self.block_and_version(at, m.location.drive, branch, chunk, block)
                else {
                    continue;
                };
                let Some((_, flushed)) = self.block_and_flushed(at, m.location.drive, branch, chunk, block)
                else {
                    continue;
                };
                if version.epoch != epoch {
                    continue;
                }
                // A block that a merge has just moved is safe although unflushed, because a crash restores
                // its old location.
                if !flushed && self.store(at, m.location.drive).is_some_and(store::Store::has_unflushed_merge)
                {
                    continue;
                }
                self.counts.checked(Property::Flush, 1);
                let was_flushed = self.properties.flushed_rewrites.get(&(m.location.drive, volume, b));
                if !flushed && was_flushed != Some(&version) {
                    let d = m.location.drive;
                    let text = format!(
                        "{branch} {chunk} block {block}: epoch {epoch} serves, but the reconciled block is not flushed on {d}"
                    );
                    return self.fail("FLUSH", text);
                }
            }
        }
    }
}
