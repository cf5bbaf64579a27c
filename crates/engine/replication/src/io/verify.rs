//! Compares the replicas of a range, for `volume verify`.
//!
//! Every in-sync replica reads the range from its medium and returns one hash per extent. The operation holds
//! an exclusive range lock, so no write can make the replicas differ during the comparison. Each replica also
//! names the next extent that it stores, so that the caller can skip the extents that none of them has.
//!
//! An extent (64 KiB) of a replica is faulty if it has a *bad* block, which is corrupt, or if it differs from
//! the best replica's. The *version* of an extent is that of its newest write. With `repair`, replicas that
//! differ are dropped from the in-sync set, and a resync overwrites them. A bad block alone drops no replica.
//!
//! Replicas can tie for the best. Suppose one of two has silently lost a block, and both have received a later write to
//! the same extent. Both are then reported, and neither is dropped, because the resync could overwrite the only good one.

use super::split::Piece;
use crate::context::Context;
use crate::index::{OpId, Slot, SlotSet};
use crate::membership::chunk::Chunk;
use crate::request::Finding;
use crate::rpc::Purpose;
use proto::limits::{BLOCKS_PER_EXTENT, EXTENT};
use proto::message::{ManifestEntry, Request, View};
use proto::{Geometry, Version};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// One replica's response.
#[derive(Clone, Debug)]
pub(crate) struct Hashes {
    pub slot: Slot,
    pub extents: Vec<ManifestEntry>,
    pub bad_blocks: Vec<u32>,
    /// The first later extent of the chunk in which the replica stores anything.
    pub next_stored: Option<u32>,
}

/// The result of comparing one piece.
#[derive(Clone, Debug)]
pub(crate) struct Compared {
    pub findings: Vec<Finding>,
    /// A byte offset in the volume. No replica stores anything between the end of the piece and this offset.
    pub empty_until: u64,
}

/// The state of a verification after a response.
pub(crate) enum Verdict {
    Waiting,
    /// A replica did not respond or the membership has changed, so the verification must start again.
    Retry,
    /// Replicas that differ are being dropped. The verification must start again, which waits for that.
    Repairing,
    Done(Compared),
}

/// The fault in one extent of one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    /// It has bad blocks, of which this is the first.
    BadBlock(u32),
    /// It differs from a better replica.
    Outdated,
    /// It differs from a replica that is as good.
    Tied,
}

/// The comparison of one piece of a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Verification {
    repair: bool,
    /// The number of the configuration whose in-sync replicas were queried.
    configuration: proto::ConfigNumber,
    outstanding: u32,
    responses: Vec<Hashes>,
    findings: BTreeSet<Finding>,
}

impl Verification {
    pub fn new(repair: bool) -> Verification {
        Verification { repair, ..Verification::default() }
    }

    /// Sends the requests. Returns false if an in-sync replica is unavailable, or if the membership is
    /// changing or about to change.
    pub fn start(&mut self, cx: &mut Context, id: OpId, piece: Piece) -> bool {
        let chunk = piece.chunk;
        let in_sync = cx.members[piece.chunk].in_sync;
        if !cx.can_query_all(chunk, in_sync) || !cx.is_settled(chunk) {
            return false;
        }

        let Range { start: first_extent, end } = extents_of(piece);
        for slot in in_sync.iter() {
            let request = Request::Verify { view: View::Head, first_extent, extents: end - first_extent };
            cx.call_replica(chunk, slot, Purpose::Verify(id, chunk, slot), request);
        }

        self.configuration = cx.members[chunk].number;
        self.outstanding = in_sync.len();
        true
    }

    /// Adds one replica's response. `None` means that it will not arrive.
    pub fn add(&mut self, cx: &mut Context, piece: Piece, response: Option<Hashes>) -> Verdict {
        self.responses.extend(response);
        self.outstanding -= 1;
        if self.outstanding > 0 {
            return Verdict::Waiting;
        }

        let responses = std::mem::take(&mut self.responses);
        let members = &cx.members[piece.chunk];
        let responded: SlotSet = responses.iter().map(|response| response.slot).collect();
        // A missing or new replica could be the one with the newest data.
        if members.number != self.configuration || responded != members.in_sync {
            return Verdict::Retry;
        }

        let losses = self.record_faults(cx.geometry, members, piece, &responses);
        if self.repair {
            let any_dropped = drop_differing(cx, piece, losses);
            if any_dropped {
                return Verdict::Repairing;
            }
        }

        let findings = std::mem::take(&mut self.findings).into_iter().collect();
        Verdict::Done(Compared { findings, empty_until: empty_until(cx.geometry, piece, &responses) })
    }

    /// Adds the piece's faults to the findings. Returns the replicas that are outdated, each with its number of
    /// such extents.
    fn record_faults(
        &mut self,
        geometry: Geometry,
        members: &Chunk,
        piece: Piece,
        responses: &[Hashes],
    ) -> BTreeMap<Slot, u32> {
        let mut losses: BTreeMap<Slot, u32> = BTreeMap::new();
        for extent in extents_of(piece) {
            for (slot, fault) in faults_in(responses, extent) {
                let (block, corrupt) = match fault {
                    Fault::BadBlock(block) => (block, true),
                    Fault::Outdated | Fault::Tied => (extent * BLOCKS_PER_EXTENT, false),
                };
                let offset = geometry.offset(piece.chunk, block);
                self.findings.insert(Finding { offset, drive: members[slot].location.drive, corrupt });
                if fault == Fault::Outdated {
                    *losses.entry(slot).or_default() += 1;
                }
            }
        }
        losses
    }
}

/// Returns the byte offset of the first extent after `piece` that any replica stores, or else of the chunk's
/// end.
fn empty_until(geometry: Geometry, piece: Piece, responses: &[Hashes]) -> u64 {
    let chunk_start = geometry.offset(piece.chunk, 0);
    let chunk_end = geometry.size.min(chunk_start + geometry.chunk_bytes());
    let stored = responses.iter().filter_map(|response| response.next_stored);
    let offsets = stored.map(|extent| chunk_start + u64::from(extent) * EXTENT as u64);
    // A faulty peer must not move the verification backwards.
    offsets.fold(chunk_end, u64::min).max(piece.bytes().end)
}

fn extents_of(Piece { range, .. }: Piece) -> Range<u32> {
    range.extent()..range.end().div_ceil(BLOCKS_PER_EXTENT)
}

/// Returns the replicas on which an extent is faulty.
fn faults_in(responses: &[Hashes], extent: u32) -> Vec<(Slot, Fault)> {
    let mut faults = vec![];
    let mut intact = vec![];
    for Hashes { slot, extents, bad_blocks, .. } in responses {
        let bad_block = bad_blocks.iter().copied().filter(|block| block / BLOCKS_PER_EXTENT == extent).min();
        match extents.iter().find(|entry| entry.extent == extent) {
            Some(entry) if bad_block.is_none() => intact.push((*slot, *entry)),
            _ => faults.push((*slot, bad_block.map_or(Fault::Outdated, Fault::BadBlock))),
        }
    }

    // The highest version wins. But a discard leaves no version behind once its extent is freed, so there the
    // majority must decide.
    let rank = |entry: &ManifestEntry| {
        let agreeing = || intact.iter().filter(|(_, other)| other.hash == entry.hash);
        let discarded = entry.version == Version::ZERO && agreeing().count() * 2 > intact.len();
        (discarded, entry.version, agreeing().count())
    };
    let best_rank = intact.iter().map(|(_, entry)| rank(entry)).max();
    let best = intact.iter().filter(|(_, entry)| Some(rank(entry)) == best_rank);
    let best_hashes = BTreeSet::from_iter(best.map(|(_, entry)| entry.hash));
    for (slot, entry) in &intact {
        if !best_hashes.contains(&entry.hash) {
            faults.push((*slot, Fault::Outdated));
        } else if best_hashes.len() > 1 {
            faults.push((*slot, Fault::Tied));
        }
    }
    faults
}

/// Has the replicas dropped that differ, beginning with the one that differs in most extents. Returns true if
/// any is dropped.
///
/// Each replica may be the faulty one in some extent, so the last sound one always stays.
fn drop_differing(cx: &mut Context, Piece { chunk, .. }: Piece, losses: BTreeMap<Slot, u32>) -> bool {
    let mut slots: Vec<(Slot, u32)> = losses.into_iter().collect();
    slots.sort_by_key(|(_, extents)| std::cmp::Reverse(*extents));

    let mut any = false;
    for (slot, _) in slots {
        if !(cx.sound_replicas(chunk) - SlotSet::of(slot)).is_empty() {
            // The difference may have any cause, so the drive is not blamed.
            cx.dirty |= cx.members.mark_differing(chunk, slot);
            any = true;
        }
    }
    any
}
