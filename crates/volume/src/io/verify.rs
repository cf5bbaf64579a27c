//! Compares the replicas of a range, for `volume verify`.
//!
//! Every in-sync replica reads the range from its medium and returns one hash per extent. The operation holds
//! an exclusive range lock, so no write can make the replicas differ during the comparison.

use super::split::Piece;
use crate::context::Context;
use crate::index::OpId;
use crate::rpc::Purpose;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::{Request, View};
use std::collections::BTreeMap;

/// One replica's response.
pub(crate) struct Hashes {
    /// The index and the hash of each extent that the replica has.
    pub extents: Vec<(u32, u64)>,
    pub bad_blocks: Vec<u32>,
}

/// The state of a comparison after a response.
pub(crate) enum Verdict {
    Waiting,
    /// A replica did not respond, so the comparison must start again.
    Retry,
    /// The byte offsets of the extents that differ. For an extent with bad blocks, the offset of the first of
    /// them.
    Differing(Vec<u64>),
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Comparison {
    replicas: usize,
    outstanding: usize,
    incomplete: bool,
    /// The hashes received for each extent.
    hashes: BTreeMap<u32, Vec<u64>>,
    /// The first bad block of each extent that has one.
    first_bad: BTreeMap<u32, u32>,
}

impl Comparison {
    /// Sends the requests. Returns `None` if an in-sync replica is unavailable or the membership is changing.
    pub fn start(cx: &mut Context, id: OpId, Piece { chunk, range, .. }: Piece) -> Option<Comparison> {
        let in_sync = cx.members[chunk].in_sync;
        if !cx.can_query_all(chunk, in_sync) {
            return None;
        }
        let first_extent = range.extent();
        let extents = (range.end() - 1) / BLOCKS_PER_EXTENT - first_extent + 1;
        for slot in in_sync.iter() {
            let request = Request::Verify { view: View::Head, first_extent, extents };
            cx.call_replica(chunk, slot, Purpose::Verify(id, chunk, slot), request);
        }
        let replicas = in_sync.len() as usize;
        Some(Comparison { replicas, outstanding: replicas, ..Comparison::default() })
    }

    /// Adds one replica's response. `None` means that it will not arrive.
    pub fn add(&mut self, cx: &Context, piece: Piece, response: Option<Hashes>) -> Verdict {
        self.incomplete |= response.is_none();
        if let Some(Hashes { extents, bad_blocks }) = response {
            for (extent, hash) in extents {
                self.hashes.entry(extent).or_default().push(hash);
            }
            for block in bad_blocks {
                let first = self.first_bad.entry(block / BLOCKS_PER_EXTENT).or_insert(block);
                *first = block.min(*first);
            }
        }
        self.outstanding -= 1;
        if self.outstanding > 0 {
            return Verdict::Waiting;
        }
        if self.incomplete {
            return Verdict::Retry;
        }
        let mut differing = std::mem::take(&mut self.first_bad);
        for (&extent, hashes) in &self.hashes {
            if hashes.len() != self.replicas || hashes.iter().any(|hash| *hash != hashes[0]) {
                differing.entry(extent).or_insert(extent * BLOCKS_PER_EXTENT);
            }
        }
        let offsets = differing.into_values().map(|block| cx.geometry.offset(piece.chunk, block));
        Verdict::Differing(offsets.collect())
    }
}
