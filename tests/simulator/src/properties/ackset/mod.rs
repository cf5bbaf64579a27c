//! ACKSET: when a write is acknowledged, every replica that is in-sync in Raft's committed state holds that
//! write or a newer one.
//!
//! Replicas in doubt are exempt, as are chunks whose in-sync replicas have all lost power. The check reads
//! each block's checksum from the store and matches it against the writes that guests issued. It skips
//! replicas whose process is down or whose drive is not mounted; SAME covers them later.

mod check;

use super::{IssuedRequest, PropertyState};
use crate::cluster::disk::Block;
use crate::cluster::metad::CLUSTER;
use crate::workload::cipher::encrypted;
use crate::workload::layout::{block_at, blocks_of, whole_blocks_of};
use proto::keys::DataKeyId;
use proto::record::Checksum;
use proto::{ChunkIndex, Map, Ticket};
use replication::{GuestOp, GuestRequest};

/// The contents that guests have written to each (volume, chunk, block), in request order.
#[derive(Debug, Default)]
pub struct AckSet {
    history: Map<(usize, ChunkIndex, u32), Vec<(Ticket, Block)>>,
}

impl AckSet {
    pub fn record_request(&mut self, volume: usize, key: Option<DataKeyId>, request: &GuestRequest) {
        let stored = |block, bytes: &[u8]| match key {
            Some(_) => Block::Data(Checksum::of(CLUSTER, encrypted(key, block, bytes).bytes())),
            None => Block::Data(Checksum::of(CLUSTER, bytes)),
        };
        let contents = |i: usize, block: u64| match &request.op {
            // Zeroes that keep their space allocated are stored as data.
            GuestOp::WriteZeroes { no_hole: true, .. } => stored(block, &[0; proto::limits::BLOCK]),
            GuestOp::Write { data, .. } => stored(block, data.payload.block(i)),
            GuestOp::MarkLost { .. } => Block::Data(Checksum::LOST),
            _ => Block::Zero,
        };
        if !request.op.writes() {
            return;
        }
        let first = blocks_of(&request.op).next();
        for (chunk, block) in whole_blocks_of(&request.op) {
            let from = first.map_or(0, |f| distance(f, (chunk, block)));
            self.history
                .entry((volume, chunk, block))
                .or_default()
                .push((request.ticket, contents(from, block_at((chunk, block)))));
        }
    }
}

fn distance(a: (ChunkIndex, u32), b: (ChunkIndex, u32)) -> usize {
    let at = |p: (ChunkIndex, u32)| u64::from(p.0.0) * crate::workload::layout::CHUNK_BLOCKS + u64::from(p.1);
    usize::try_from(at(b) - at(a)).expect("the request length fits in usize")
}

impl PropertyState {
    /// Returns the contents of a guest's latest write to a block, if that write is in flight or has failed.
    pub fn unacknowledged_write(&self, volume: usize, chunk: ChunkIndex, block: u32) -> Option<Block> {
        let &(ticket, contents) = self.ackset.history.get(&(volume, chunk, block))?.last()?;
        let (_, acknowledged) = self.times.get(&(volume, ticket))?;
        acknowledged.is_none().then_some(contents)
    }

    /// Names the latest request that wrote `held` to a block, for use in messages.
    pub fn writer_of(&self, volume: usize, chunk: ChunkIndex, block: u32, held: Block) -> String {
        let history = self.ackset.history.get(&(volume, chunk, block));
        let writer = history.and_then(|h| h.iter().rev().find(|h| h.1 == held));
        writer.map_or("no recent request".into(), |w| w.0.to_string())
    }
}

impl AckSet {
    /// Bounds the histories by keeping only 64 entries before an acknowledged write.
    fn trim(&mut self, volume: usize, ticket: Ticket, request: &IssuedRequest) {
        for (chunk, block) in whole_blocks_of(&request.op) {
            if let Some(h) = self.history.get_mut(&(volume, chunk, block))
                && let Some(i) = h.iter().position(|h| h.0 == ticket)
                && i > 64
            {
                h.drain(..i - 64);
            }
        }
    }
}
