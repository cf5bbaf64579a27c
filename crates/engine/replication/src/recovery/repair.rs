//! Repairs corrupt blocks (`docs/internals/consistency.md#corruption-and-repair`).
//!
//! A replica reports its *bad* blocks, which fail their checksums or cannot be read, and repeats the report
//! until they are repaired. [`Repairs`] queues them. For each, the session reads the block from another
//! in-sync replica, and [`Repair::send`] writes it to the affected one. A repair that fails is simply
//! dropped.
//!
//! Repairs do not block guest writes, so the good copy can arrive after the guest has overwritten the block.
//! The replica therefore accepts a repair only if the block is still the one that failed, and the data has
//! its checksum.
//!
//! A bad block may belong to a snapshot. The report names the *generation* (the interval between two
//! snapshots) that stores the block, and a *view* (the volume or a snapshot) through which other replicas can
//! read it.

use crate::context::{Context, Phase};
use crate::event::Notice;
use crate::index::{DriveIx, OpId, Slot};
use crate::io::parts::{FetchKind, Part};
use crate::io::window::{Contents, NewWrite};
use crate::rpc::Purpose;
use proto::message::{BadBlock, BlockState, Request};
use proto::{BlockRange, ChunkIndex, Generation, Incarnation, Payload};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

const MAX_IN_FLIGHT: usize = 16;
/// Reports beyond this many blocks are dropped. The replicas will repeat them.
const MAX_QUEUED: usize = 16_384;

/// The chunk, the replica, the block, and the generation in which the block is bad.
type RepairKey = (ChunkIndex, Slot, u32, Generation);

/// How a repair has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RepairOutcome {
    Repaired,
    Failed,
}

/// The repair of one block of one replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Repair {
    chunk: ChunkIndex,
    slot: Slot,
    bad: BadBlock,
}

impl Repair {
    fn key(&self) -> RepairKey {
        (self.chunk, self.slot, self.bad.block, self.bad.generation)
    }

    fn is_in_sync(&self, cx: &Context) -> bool {
        cx.members[self.chunk].in_sync.contains(self.slot)
    }

    pub fn blocks(&self) -> (ChunkIndex, BlockRange) {
        (self.chunk, BlockRange::new(self.bad.block, 1))
    }

    pub fn fetch_kind(&self) -> FetchKind {
        FetchKind::Repair(self.slot, self.bad.view)
    }

    /// Sends the good copy to the replica. Returns false if there is no good copy or the replica is
    /// unavailable.
    pub fn send(&self, cx: &mut Context, id: OpId, copy: Option<Part>) -> bool {
        let replica = cx.members[self.chunk][self.slot];
        if !self.is_in_sync(cx) || !cx.peers.is_reachable(replica.drive) {
            return false;
        }

        // The block may be bad or absent on the other replicas too.
        let Some(copy) = copy else { return false };
        if !matches!(copy.state, BlockState::Data | BlockState::Zero) {
            return false;
        }

        // The source may store the same view in another generation than the one that is bad here.
        let (chunk, range) = self.blocks();
        let generation = self.bad.generation;
        let contents = copy.payload.map_or(Contents::Zeroes, Contents::Data);
        let write = NewWrite { chunk, range, generation, contents };
        let record = write.record(cx, copy.version, replica.location.incarnation);
        let payload = write.contents.into_payload().unwrap_or_else(Payload::empty);
        let request = Request::Repair { record, payload, expected_version: self.bad.version };
        cx.call_replica(self.chunk, self.slot, Purpose::Repair(id, self.chunk, self.slot), request);
        true
    }
}

/// The reported bad blocks that have yet to be repaired.
#[derive(Clone, Default, Debug)]
pub(crate) struct Repairs {
    queued: BTreeMap<RepairKey, Repair>,
    in_flight: BTreeSet<RepairKey>,
}

impl Repairs {
    /// Queues the blocks of a replica's report. Returns false if the replica is unknown.
    pub fn reported(
        &mut self,
        cx: &Context,
        drive: DriveIx,
        chunk: ChunkIndex,
        incarnation: Incarnation,
        blocks: &[BadBlock],
    ) -> bool {
        let Some(slot) = cx.members.get(chunk).and_then(|chunk| chunk.slot_of(drive)) else { return false };
        // Another incarnation is the leftover of an earlier replica on the same drive.
        if cx.members[chunk][slot].location.incarnation != incarnation {
            return false;
        }

        if self.queued.len() + blocks.len() > MAX_QUEUED {
            // Stale replicas may never return to the in-sync set, and will report again if they do.
            self.queued.retain(|_, repair| repair.is_in_sync(cx));
        }
        for repair in blocks.iter().map(|&bad| Repair { chunk, slot, bad }) {
            if self.queued.len() < MAX_QUEUED && !self.in_flight.contains(&repair.key()) {
                self.queued.insert(repair.key(), repair);
            }
        }
        true
    }

    /// The first queued repair of an in-sync replica. Other replicas are not repaired until they are
    /// promoted.
    fn next(&self, cx: &Context) -> Option<Repair> {
        let mut repair = self.queued.values().next()?;
        // A stale replica can fill the queue, and every event gets here, so its blocks are skipped together.
        while !repair.is_in_sync(cx) {
            let last_of_replica = (repair.chunk, repair.slot, u32::MAX, Generation(u32::MAX));
            (_, repair) = self.queued.range((Bound::Excluded(last_of_replica), Bound::Unbounded)).next()?;
        }
        Some(*repair)
    }

    pub fn has_work(&self, cx: &Context) -> bool {
        !self.in_flight.is_empty() || self.next(cx).is_some()
    }

    /// Takes the next repair to start, if another one may be in flight.
    pub fn start_next(&mut self, cx: &Context) -> Option<Repair> {
        if cx.phase != Phase::Serving || self.in_flight.len() >= MAX_IN_FLIGHT {
            return None;
        }

        let repair = self.next(cx)?;
        self.queued.remove(&repair.key());
        self.in_flight.insert(repair.key());
        Some(repair)
    }

    /// Forgets a repair. If it has failed, the replica's next report queues it again.
    pub fn ended(&mut self, cx: &mut Context, repair: Repair, outcome: RepairOutcome) {
        self.in_flight.remove(&repair.key());
        if outcome == RepairOutcome::Repaired {
            let drive = cx.members[repair.chunk][repair.slot].location.drive;
            cx.notice(Notice::Repaired { chunk: repair.chunk, block: repair.bad.block, drive });
        }
    }
}
