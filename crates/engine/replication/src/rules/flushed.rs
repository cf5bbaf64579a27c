//! Decides whether a guest has lost nothing although all replicas have lost power
//! (`docs/internals/consistency.md#guests-that-have-lost-nothing`).

use proto::Version;
use proto::bugs::Bug;

/// Returns the watermark of the flush proof that an ending session leaves, unless a write may be unflushed.
///
/// `last_done` is the newest completed write, and `durable` the durable watermark. `promoted_at` was that watermark at
/// the latest promotion.
pub fn proof_watermark(last_done: Version, promoted_at: Version, durable: Version) -> Option<Version> {
    // A resync target receives the watermark before its data, so only a higher one says anything about it.
    let watermark = if last_done > promoted_at { last_done } else { promoted_at.next() };
    if Bug::ProofDespiteUnflushed.fires_if(|| durable < last_done) {
        return Some(durable);
    }

    // The guest would continue without a write that was only in the drives' caches.
    (durable >= watermark).then_some(watermark)
}

/// Whether a drive that has stored the watermark `durable` has kept its data, even if it confirms flushes falsely.
///
/// The versions of its extents would not show that, because writes reach the journal in any order.
pub fn confirms_proof(proof: Version, in_doubt: bool, durable: Version) -> bool {
    !in_doubt || durable >= proof
}
