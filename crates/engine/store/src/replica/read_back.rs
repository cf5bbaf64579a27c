//! The store's side of a *read-back*, which reads every block of one replica. metad erases a removed replica
//! only after a read-back has shown that the remaining ones do not need its blocks
//! (`docs/internals/consistency.md#erasing-replicas`). A missed bad block could therefore lose its last
//! intact copy.
//!
//! A replica has a *layer* for each 64 KiB extent and each *generation* (the writes between two snapshots)
//! that wrote there. A *view*, a snapshot or the live head, reads each block from the newest layer that it
//! includes. A *fetch* is an extent that a resync has copied onto this replica.
//!
//! The node asks for one *step* at a time, and repairs the bad blocks that the step has found. The store
//! keeps nothing between two steps.
//!
//! # Invariants
//!
//! A read-back takes no lock, so blocks move while it runs. It still misses no bad block:
//!
//! - The layers of an extent are read from the oldest generation to the newest. A merge only moves blocks
//!   into newer generations, and the cleaner and the packer keep the generation. None of them can move an
//!   unread block behind the position that the read-back has reached.
//! - A bad block is ignored only if it is still where it was read, and every view reads another layer. If it
//!   is no longer there, for whatever reason, the step is *inconclusive*.
//! - Only a resync can put a bad block behind the position, so a fetch makes the read-back fail.

use crate::event::{BadStoredBlock, Effect, ReadBackPosition, ReadBackStep};
use crate::format::states::Presence;
use crate::ids::{LayerId, ReplicaIndex};
use crate::read::{Purpose, ReadJob, ResolvedBlock};
use crate::state::Disk;
use crate::store::Store;
use proto::control::StoredReplica;
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::message::{BlockState, View};
use proto::{Generation, Refusal};

/// A step ends with the layer that reaches this many blocks of data (1 MiB).
const BLOCKS_PER_STEP: u32 = 256;
/// The most layers that one step reads. Each takes 16 entries of the read job, however few blocks it has.
const LAYERS_PER_STEP: usize = 64;
/// A step ends with the extent that reaches this many visited layers, including those without data.
const VISITS_PER_STEP: usize = 2048;

/// A step whose blocks are being read.
pub(crate) struct PendingStep {
    token: u64,
    replica: StoredReplica,
    /// The extent of each layer in the read job.
    extents: Vec<u32>,
    pages: u64,
    /// The replica's number of applied fetches when the read-back began.
    fetches: u64,
    next: Option<ReadBackPosition>,
}

impl Store {
    /// Starts the step that begins at `from`.
    pub(crate) fn on_read_back(&mut self, token: u64, replica: StoredReplica, from: ReadBackPosition) {
        let index = match self.check_readable().and_then(|()| self.cx.disk().find_stored(replica)) {
            Ok(index) => index,
            Err(refusal) => {
                self.cx.emit(Effect::ReadBack { token, result: Err(refusal) });
                return;
            }
        };

        let disk = self.cx.disk();
        let fetches = from.fetches.unwrap_or(disk.records.replica(index).applied_fetches);
        let (layers, next) = disk.layers_of_step(index, ReadBackPosition { fetches: Some(fetches), ..from });
        let mut step = PendingStep { token, replica, extents: Vec::new(), pages: 0, fetches, next };
        let mut blocks = Vec::new();
        for layer in layers {
            let entry = disk.table.get(layer);
            step.extents.push(entry.extent.into());
            step.pages += u64::from(disk.table.pages(layer, &entry));
            for block in 0..BLOCKS_PER_EXTENT {
                blocks.push(disk.lookup_in(layer, block).unwrap_or(ResolvedBlock::ABSENT));
            }
        }

        self.start_read(ReadJob::new(Purpose::ReadBack(Box::new(step)), 0, blocks));
    }

    /// Reports a step whose blocks have been read.
    pub(crate) fn finish_read_back(&mut self, step: &PendingStep, job: &ReadJob) {
        let result = self.findings_of(step, job);
        self.cx.emit(Effect::ReadBack { token: step.token, result });
    }

    fn findings_of(&self, step: &PendingStep, job: &ReadJob) -> Result<ReadBackStep, Refusal> {
        let disk = self.cx.disk();
        let replica = disk.find_stored(step.replica)?;

        // A resync may have copied a bad block into a part of the replica that has already been read.
        if disk.records.replica(replica).applied_fetches != step.fetches {
            return Err(Refusal::ResyncAborted);
        }

        let mut bad = Vec::new();
        let mut is_inconclusive = false;
        for (extent, layer) in step.extents.iter().zip(job.blocks().chunks(BLOCKS_PER_EXTENT as usize)) {
            for (block, read) in (extent * BLOCKS_PER_EXTENT..).zip(layer) {
                if read.state != BlockState::Bad {
                    continue;
                }

                // The cleaner may have moved the block during the read. It would look overwritten, although
                // it is still bad.
                if !disk.is_in_place(replica, block, read) {
                    is_inconclusive = true;
                } else if let Some(needed) = disk.describe_if_needed(replica, block, read) {
                    bad.push(needed);
                }
            }
        }

        Ok(ReadBackStep {
            bad,
            is_inconclusive,
            bytes: step.pages * BLOCK as u64,
            next: step.next,
            has_guests: self.collector.are_guests_active(self.cx.now),
        })
    }
}

impl Disk {
    fn find_stored(&self, replica: StoredReplica) -> Result<ReplicaIndex, Refusal> {
        let StoredReplica { branch, chunk, incarnation } = replica;
        self.records.find_replica(branch, chunk, incarnation).ok_or(Refusal::UnknownReplica)
    }

    /// Returns the layers with data that a step reads, and the position of the next step unless this is the
    /// last one.
    fn layers_of_step(
        &self,
        replica: ReplicaIndex,
        from: ReadBackPosition,
    ) -> (Vec<LayerId>, Option<ReadBackPosition>) {
        let mut layers = Vec::new();
        let mut blocks = 0;
        let mut visits = 0;
        for (extent, newest) in self.records.replica(replica).index.range(from.extent, u32::MAX) {
            if visits >= VISITS_PER_STEP {
                return (layers, Some(ReadBackPosition { extent, generation: Generation(0), ..from }));
            }
            let oldest = if extent == from.extent { from.generation } else { Generation(0) };
            let chain = self.table.walk(newest).take_while(|(_, entry)| entry.generation >= oldest);
            let chain = Vec::from_iter(chain);
            visits += chain.len();

            for (layer, entry) in chain.into_iter().rev() {
                if layer.is_marker() || !entry.states.any_data() {
                    continue;
                }
                if blocks >= BLOCKS_PER_STEP || layers.len() == LAYERS_PER_STEP {
                    return (layers, Some(ReadBackPosition { extent, generation: entry.generation, ..from }));
                }
                blocks += entry.states.data_mask().count_ones();
                layers.push(layer);
            }
        }
        (layers, None)
    }

    /// Returns true if a block still has the generation, the layer and the place at which `read` has tried
    /// it.
    fn is_in_place(&self, replica: ReplicaIndex, block: u32, read: &ResolvedBlock) -> bool {
        self.find(replica, block / BLOCKS_PER_EXTENT, read.generation) == Some(read.layer)
            && self.lookup_in(read.layer, block % BLOCKS_PER_EXTENT).is_some_and(|now| now.is_same_as(read))
    }

    /// Describes a block that has failed its `read`, and is still in place. Returns `None` if newer layers
    /// hide it from every view.
    fn describe_if_needed(
        &self,
        replica: ReplicaIndex,
        block: u32,
        read: &ResolvedBlock,
    ) -> Option<BadStoredBlock> {
        let branch = self.records.branch_of(replica);
        // A newer view reads the block only if the oldest one does.
        let oldest = match branch.retained.at_or_above(read.generation) {
            Some(generation) => Some(View::At(generation)),
            None => branch.head_is_view().then_some(View::Head),
        };

        // A snapshot of which this drive has not learned yet may need the block. As for the garbage
        // collector, nothing hides an unsealed generation, and generations that are newer than the retention
        // list hide nothing.
        let is_unsealed = read.generation >= branch.record.retention.first_unsealed;
        let unlisted = if is_unsealed { Some(read.generation) } else { branch.oldest_view(read.generation) };

        for view in [oldest, unlisted.map(View::At)].into_iter().flatten() {
            let ResolvedBlock { layer, generation, version, .. } = self.lookup(replica, block, view);
            let checksum = read.checksum.expect("a finished read has the checksum of each data block");
            if layer == read.layer {
                let overwritten_in = self.overwritten_in(replica, block, generation);
                return Some(BadStoredBlock { block, view, generation, overwritten_in, version, checksum });
            }
        }
        None
    }

    /// Returns the oldest generation after `written` that has the block.
    fn overwritten_in(&self, replica: ReplicaIndex, block: u32, written: Generation) -> Option<Generation> {
        let chain = self.table.walk(self.newest(replica, block / BLOCKS_PER_EXTENT));
        let newer = chain.take_while(|(_, entry)| entry.generation > written);
        let hiding =
            newer.filter(|(_, entry)| entry.states.get(block % BLOCKS_PER_EXTENT) != Presence::Absent);
        hiding.map(|(_, entry)| entry.generation).last()
    }
}
