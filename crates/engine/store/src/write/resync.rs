//! Stores the extents that a resync has fetched. A *resync* repairs a stale or new replica (the *target*, on
//! this drive) from an in-sync one (the *source*). The node reads each 64 KiB extent that differs, and passes
//! it here as a *fetch*. See `docs/internals/consistency.md#resync`.
//!
//! A *generation* is a volume's writes between two snapshots, and its blocks in one extent are a *layer*. A
//! *view*, a snapshot or the live *head*, reads each block from the newest generation that it includes. In a
//! generation, a block is data, zero, or *absent*, which lets older generations show through. A *zero marker*
//! makes all blocks of an extent zero that the layer lacks.
//!
//! A resync fetches the views of an extent from the oldest to the head, each into its own generation. After a
//! fetch, the target's view of that extent equals the source's, with one exception. The guest keeps writing
//! during a resync *attempt*, and its writes reach the target directly. Those blocks are newer than the
//! fetched ones, and are never overwritten.

use crate::context::Context;
use crate::event::{Effect, FetchedExtent};
use crate::format::entry::{self, ExtentKey, FetchMasks};
use crate::format::states::blocks_in;
use crate::ids::{LayerId, ReplicaIndex};
use crate::replica::records::AttemptState;
use crate::replica::waiting::{Collected, Postponed};
use crate::space::allocator::{Allocator, Budget};
use crate::state::Disk;
use crate::store::Store;
use crate::write::intake::{BlockedRequest, ExtentRange};
use crate::write::op::{Completion, MarkerOrigin, Op};
use proto::bugs::Bug;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::{BlockState, Run, View};
use proto::record::Checksum;
use proto::{
    BlockRange, BranchId, ChunkIndex, Generation, KeyId, Payload, Record, RecordKind, Refusal, Span, Version,
};

/// The longest wait of a fetch for the packer. It is well below the time after which a session gives up on a
/// drive.
const PACKING_WAIT: Span = Span::millis(250);

/// One checksum per block of an extent.
type Checksums = [Checksum; 16];

impl Store {
    /// Returns the number of extents in a replica's chunk, and the newest snapshot generation that a resync
    /// may skip because the replica holds it completely. That is 0 if the drive may have lost writes. Returns
    /// `None` without the replica.
    pub fn resync_start(&self, branch: BranchId, chunk: ChunkIndex) -> Option<(u32, Generation)> {
        let disk = self.cx.replayed()?;
        let replica = disk.records.replica_index(branch, chunk)?;
        let branch = disk.records.branch_of(replica);
        let mut complete = disk.complete_through(replica);
        let sealed = Generation(branch.record.retention.first_unsealed.0.saturating_sub(1));
        if Bug::ClaimMissedViews.fires_if(|| sealed > complete) {
            complete = sealed;
        }

        // The record says which views the replica once had. After a crash, the drive may have lost some of
        // their writes, and a resync that skipped those views would never restore them.
        if (branch.uncompared || branch.in_doubt) && !Bug::ClaimUncomparedViews.fires_if(|| complete.0 > 0) {
            complete = Generation(0);
        }
        Some((disk.chunk_blocks(replica) / BLOCKS_PER_EXTENT, complete))
    }

    /// Admits a fetch that has just arrived, or lets it wait for the packer.
    ///
    /// Fetched data arrives uncompressed. If it came faster than it is packed, a rebuild that fits would fill
    /// the drive.
    pub(crate) fn on_new_fetch(&mut self, fetched: FetchedExtent) {
        let is_compressed = |disk: &Disk| {
            disk.records.branch(fetched.branch).is_some_and(|branch| branch.record.label.compression)
        };
        if self.cx.replayed().is_some_and(is_compressed) && self.is_packer_behind() {
            self.waiting.add_for_space(fetched, self.cx.now + PACKING_WAIT);
        } else {
            self.on_fetch(fetched, Collected::default());
        }
    }

    /// Admits the fetches that no longer wait for the packer.
    pub(crate) fn advance_fetches(&mut self) {
        while self.waiting.deadline() != proto::Time::NEVER
            && (self.waiting.deadline() <= self.cx.now || !self.is_packer_behind())
        {
            let fetched = self.waiting.take_for_space();
            self.on_fetch(fetched, Collected::default());
        }
    }

    fn is_packer_behind(&self) -> bool {
        let cx = &self.cx;
        let is_nearly_full = self.allocator.available_to_guests(cx) <= self.allocator.headroom(cx.disk()) / 2;
        is_nearly_full && self.is_packing() && !Bug::FetchOutrunsPacker.fires()
    }

    /// Admits a fetch or reports its refusal. `rows` has the checksums that an earlier try has had loaded.
    pub(crate) fn on_fetch(&mut self, fetched: FetchedExtent, rows: Collected) {
        let token = fetched.token;
        if let Err(refusal) = self.check_serving().and_then(|()| self.admit_fetch(fetched, rows)) {
            self.allocator.refused_fetches += u64::from(refusal == Refusal::NoSpace);
            self.cx.emit(Effect::FetchApplied { token, result: Err(refusal) });
        }
    }

    /// Ends the matching resync attempts, and reschedules the merges into the head that they held up.
    pub(crate) fn end_attempts(&mut self, matches: impl Fn(ReplicaIndex, &AttemptState) -> bool) {
        for replica in self.cx.disk_mut().records.end_attempts(matches) {
            self.collector.on_attempt_ended(&mut self.cx, replica);
        }
    }

    /// Queues the entries for a fetch, or lets it wait for a lock or for checksums.
    fn admit_fetch(&mut self, fetched: FetchedExtent, mut rows: Collected) -> Result<(), Refusal> {
        let cx = &mut self.cx;
        self.allocator.make_room_for_fetch(cx);
        let (replica, attempt) = check_attempt(cx.disk(), &fetched)?;

        // A large write enters `attempt.written` only when its entry is queued, so the masks below would miss
        // one that still holds its lock.
        let range = ExtentRange::single(replica, fetched.extent);
        if let Some(obstacle) = cx.obstacle(fetched.branch, &range) {
            cx.intake.block(BlockedRequest::Fetch(fetched), range, obstacle);
            return Ok(());
        }

        let (on_source, checksums) = decode(cx.cluster, cx.disk(), replica, &fetched)?;
        let masks = blocks_to_store(cx, replica, attempt, &fetched, on_source, &checksums, &mut rows);

        // The comparisons above are meaningless if a row was missing. Nothing has changed yet, so the fetch
        // starts over once the rows are loaded, and then also sees the writes that have arrived meanwhile.
        if !rows.is_complete() {
            self.waiting.add(cx, Postponed::Fetch(fetched), rows);
            return Ok(());
        }

        let payload = without_blocks(&fetched.payload, on_source.data, !masks.data);
        self.store_fetched(replica, fetched, masks, checksums, payload)
    }

    /// Queues the entries for the blocks of `masks`. `payload` has the data among them.
    fn store_fetched(
        &mut self,
        replica: ReplicaIndex,
        fetched: FetchedExtent,
        masks: FetchMasks,
        checksums: Checksums,
        payload: Option<Payload>,
    ) -> Result<(), Refusal> {
        assert_eq!(
            [masks.data, masks.zero, masks.absent, masks.bad].into_iter().map(u16::count_ones).sum::<u32>(),
            masks.all().count_ones(),
            "a mount would reject an entry that gives a block two states"
        );

        let Store { cx, allocator, .. } = self;
        let FetchedExtent { token, source, extent, generation, .. } = fetched;
        let key = cx.disk().extent_key(replica, extent, generation);

        // A full extent of data becomes a large write. It hides all older blocks, so none need clearing.
        if masks.data == u16::MAX
            && let Some(layer) = allocator.reserve_home(cx, replica, extent, generation, Budget::Spare)
        {
            let record = full_extent_record(&key, fetched.version, checksums);
            let completion = Completion::Fetched { token, written: BLOCKS_PER_EXTENT };
            cx.add_large_write(source, layer, &record, fetched.payload, completion);
            return Ok(());
        }

        // This is the only step that can be refused, so it precedes the entries that remove blocks.
        let layer = choose_layer(cx, allocator, replica, &fetched, masks)?;
        assert!(
            layer.is_some() || masks.data | masks.bad == 0,
            "fetched blocks without a layer would be lost"
        );

        if masks.absent != 0 {
            clear_intermediate_generations(cx, replica, &fetched, masks.absent);
            // This generation's own zero marker must not show through the absent blocks either. Its other
            // blocks are fetched now, or were written during the attempt and so have a layer.
            cx.clear_markers(replica, generation, &[extent]);
        }

        // The entry is queued even if it stores nothing, because its completion reports that the entries
        // above have been applied.
        let stored = std::array::from_fn(|block| {
            if (masks.data | masks.bad) >> block & 1 == 1 { checksums[block] } else { Checksum(0) }
        });
        let raw = entry::fetch(&key, fetched.version, masks, &stored);
        let op = cx.data_op(source, raw, payload, replica, layer);
        let completion = Completion::Fetched { token, written: masks.all().count_ones() };
        cx.queue_data(Op { completion, ..op });
        Ok(())
    }
}

/// Returns the target of a fetch and its attempt, unless the fetch belongs to an attempt that has ended.
fn check_attempt<'a>(
    disk: &'a Disk,
    fetched: &FetchedExtent,
) -> Result<(ReplicaIndex, &'a AttemptState), Refusal> {
    let replica = disk.records.replica_index(fetched.branch, fetched.chunk).ok_or(Refusal::UnknownReplica)?;
    let attempt = disk.records.replica(replica).attempt.as_ref().ok_or(Refusal::ResyncAborted)?;
    let epoch = disk.records.branch_of(replica).record.epoch;

    // Only the current attempt knows which blocks the session has written since it began. A fetch of an
    // earlier attempt could overwrite them.
    if (attempt.number, epoch, attempt.source) != (fetched.attempt, fetched.epoch, fetched.source) {
        return Err(Refusal::ResyncAborted);
    }
    Ok((replica, attempt))
}

/// Decides the new state of each block on the target, given its state `on_source`. A block in no mask stays
/// as it is.
///
/// The result is valid only if `rows` is complete afterwards.
fn blocks_to_store(
    cx: &Context,
    replica: ReplicaIndex,
    attempt: &AttemptState,
    fetched: &FetchedExtent,
    on_source: FetchMasks,
    checksums: &Checksums,
    rows: &mut Collected,
) -> FetchMasks {
    let disk = cx.disk();
    let FetchedExtent { extent, generation, previous_view, blocks, .. } = *fetched;

    // Since the replicas were compared, the source may have freed the previous view and with it the zeroes
    // that hid that view. Here the view still exists, so such absent blocks must become zeroes.
    let hidden = present_in(disk, replica, extent, previous_view, on_source.absent & blocks);

    // The guest's writes since the attempt began are newer than the fetched data. They belong to the head, so
    // they do not affect fetches of older views.
    let newer = if generation == attempt.generation { attempt.written.of_extent(extent) } else { 0 };
    let overwrites = newer != 0 && (Bug::FetchOverNewer.fires() || Bug::ReplayFetchOverNewer.fires());
    let kept = !blocks | if overwrites { 0 } else { newer };

    // Inherited blocks become absent in this generation, so that the previous view shows through.
    let inherited = inherited(cx, replica, fetched, checksums, rows) & !kept;

    // A block that is corrupt on the source may still be intact here, and may be its only good copy.
    let present = already_present(disk, replica, fetched, on_source.bad, checksums, rows);

    FetchMasks {
        data: on_source.data & !kept & !inherited,
        zero: (on_source.zero | hidden) & !kept & !inherited,
        absent: (on_source.absent & !hidden & !kept) | inherited,
        bad: on_source.bad & !kept & !present,
    }
}

/// Validates a fetched extent against its checksums, and converts its runs to masks.
fn decode(
    cluster: proto::ClusterId,
    disk: &Disk,
    replica: ReplicaIndex,
    fetched: &FetchedExtent,
) -> Result<(FetchMasks, Checksums), Refusal> {
    if fetched.extent >= disk.chunk_blocks(replica) / BLOCKS_PER_EXTENT
        || fetched.generation < Generation::FIRST
        || fetched.previous_view >= fetched.generation
    {
        return Err(Refusal::Invalid);
    }

    let mut masks = FetchMasks::default();
    let mut checksums = [Checksum(0); 16];
    // The checksums of bad blocks follow those of the data blocks.
    let mut next_data = 0;
    let mut next_bad = fetched.payload.blocks();
    // The runs reach from the first requested block to the last, including any gaps in the mask.
    let mut block = fetched.blocks.trailing_zeros() as usize;
    for state in fetched.runs.iter().flat_map(|run| (0..run.count).map(|_| run.state)) {
        let checksum = checksums.get_mut(block).ok_or(Refusal::Invalid)?;
        let bit = 1u16 << block;
        match state {
            BlockState::Data => {
                masks.data |= bit;
                *checksum = *fetched.checksums.get(next_data).ok_or(Refusal::Invalid)?;
                if next_data >= fetched.payload.blocks()
                    || Checksum::of(cluster, fetched.payload.block(next_data)) != *checksum
                {
                    return Err(Refusal::BadChecksum);
                }
                next_data += 1;
            }
            BlockState::Zero => masks.zero |= bit,
            BlockState::Absent => masks.absent |= bit,
            BlockState::Bad => {
                masks.bad |= bit;
                *checksum = *fetched.checksums.get(next_bad).ok_or(Refusal::BadBlock)?;
                next_bad += 1;
            }
        }
        block += 1;
    }

    // A short response would leave old blocks on the target, although the extent counts as copied.
    let end = checksums.len() - fetched.blocks.leading_zeros() as usize;
    let complete = block == end && next_data == fetched.payload.blocks();
    if complete { Ok((masks, checksums)) } else { Err(Refusal::Invalid) }
}

/// Returns the blocks in `mask` that are not absent in a view of the target.
fn present_in(disk: &Disk, replica: ReplicaIndex, extent: u32, view: Generation, mask: u16) -> u16 {
    if mask == 0 {
        return 0;
    }
    let providers = disk.providers(replica, extent, View::At(view));
    blocks_in(mask)
        .filter(|block| providers[*block as usize].is_some())
        .fold(0, |present, block| present | 1 << block)
}

/// Returns the blocks in `mask` for which the target's view already has data with the expected checksum.
fn already_present(
    disk: &Disk,
    replica: ReplicaIndex,
    fetched: &FetchedExtent,
    mask: u16,
    checksums: &Checksums,
    rows: &mut Collected,
) -> u16 {
    let matches = |block: &u32| {
        let local =
            disk.lookup(replica, fetched.extent * BLOCKS_PER_EXTENT + block, View::At(fetched.generation));
        local.state == BlockState::Data
            && rows.checksums(disk, local.layer)[*block as usize] == checksums[*block as usize].0
    };
    blocks_in(mask).filter(matches).fold(0, |present, block| present | 1 << block)
}

/// Returns the blocks that both replicas read from the previous view. Storing them again would turn each
/// small change after a snapshot into a whole extent.
fn inherited(
    cx: &Context,
    replica: ReplicaIndex,
    fetched: &FetchedExtent,
    checksums: &Checksums,
    rows: &mut Collected,
) -> u16 {
    let disk = cx.disk();
    let is_old = |run: &Run| run.generation <= fetched.previous_view;

    // A partial fetch has only changed blocks. And without a block of its own, the generation could not carry
    // the fetched version.
    if fetched.blocks != u16::MAX || !fetched.runs.iter().any(is_old) || fetched.runs.iter().all(is_old) {
        return 0;
    }

    // The previous view is finished, so only the layers above it can still change.
    let is_changing = disk.records.replica(replica).pending_marker_changes > 0
        || layers_since_previous_view(disk, replica, fetched).any(|layer| cx.intake.has_pending_write(layer));
    if is_changing {
        return 0;
    }

    let mut inherited = 0;
    let runs = fetched.runs.iter().flat_map(|run| std::iter::repeat_n(run, run.count as usize));
    for (block, run) in (0..).zip(runs) {
        let local =
            disk.lookup(replica, fetched.extent * BLOCKS_PER_EXTENT + block, View::At(fetched.generation));
        let is_old_on_both = run.generation.max(local.generation) <= fetched.previous_view;
        if !is_old_on_both || local.version > fetched.version || local.state != run.state {
            continue;
        }

        let is_equal = match run.state {
            BlockState::Zero => true,
            // A local block that is known to be bad is no substitute for the fetched one.
            BlockState::Data if disk.bad_blocks.contains_key(&(local.layer, block)) => false,
            // Equal generations do not prove equal content, so the checksums must match too.
            BlockState::Data => {
                rows.checksums(disk, local.layer)[block as usize] == checksums[block as usize].0
            }
            BlockState::Absent | BlockState::Bad => false,
        };
        if is_equal {
            inherited |= 1 << block;
        }
    }
    inherited
}

/// Returns the extent's layers and markers that the fetched view has and the previous one lacks, newest
/// first.
fn layers_since_previous_view(
    disk: &Disk,
    replica: ReplicaIndex,
    fetched: &FetchedExtent,
) -> impl Iterator<Item = LayerId> {
    let chain = disk.walk_from(replica, fetched.extent, fetched.generation);
    chain.take_while(|(_, entry)| entry.generation > fetched.previous_view).map(|(layer, _)| layer)
}

/// Finds or reserves the layer for fetched blocks. Returns [`LayerId::NONE`] if there is
/// nothing to store, or if a zero marker suffices.
fn choose_layer(
    cx: &mut Context,
    allocator: &Allocator,
    replica: ReplicaIndex,
    fetched: &FetchedExtent,
    masks: FetchMasks,
) -> Result<LayerId, Refusal> {
    let disk = cx.disk();
    let extent = fetched.extent;
    let generation = fetched.generation;

    if let Some(layer) = disk.find(replica, extent, generation) {
        let fits = disk.has_room_in(Some(layer), masks.data | masks.bad) || allocator.has_spare(cx);
        return if fits { Ok(layer) } else { Err(Refusal::NoSpace) };
    }

    // With nothing beneath them, absent blocks read as zeroes too, and the replica stays thin.
    let has_marker = disk.records.replica(replica).has_marker(generation, extent);
    let hides_something =
        has_marker || disk.has_older(replica, extent, generation) || disk.has_parent(replica);
    let has_data = masks.data | masks.bad != 0;
    let needs_zeroes = masks.zero != 0 && hides_something;
    if !has_data && !needs_zeroes {
        return Ok(LayerId::NONE);
    }

    if masks.zero == u16::MAX && (has_marker || allocator.can_add_markers(cx, replica, generation, &[extent]))
    {
        cx.set_markers(replica, generation, &[extent], fetched.version, MarkerOrigin::NewZeroes);
        return Ok(LayerId::NONE);
    }

    if !allocator.has_spare(cx) {
        return Err(Refusal::NoSpace);
    }
    Ok(cx.disk_mut().find_or_reserve(replica, extent, generation))
}

/// Removes the `absent` blocks from all generations between the previous view and the fetched one.
///
/// The source lacks these blocks, so on the target they can only be unacknowledged writes that must not show
/// through. The entries precede the fetch's own entry in the journal.
fn clear_intermediate_generations(
    cx: &mut Context,
    replica: ReplicaIndex,
    fetched: &FetchedExtent,
    absent: u16,
) {
    let FetchedExtent { extent, previous_view, generation, .. } = *fetched;
    assert!(previous_view < generation, "the range of generations to clear must have been validated");

    // Markers are removed entirely. The fetched blocks hide the part of them that is not absent.
    for marked in cx.disk().records.replica(replica).markers_between(previous_view, generation, extent) {
        cx.clear_markers(replica, marked, &[extent]);
    }

    // The oldest layer comes first, so that no prefix of these entries uncovers an even older block among
    // them.
    for layer in Vec::from_iter(layers_since_previous_view(cx.disk(), replica, fetched)).into_iter().rev() {
        let disk = cx.disk();
        let own = disk.table.get(layer).generation;
        if own == generation || layer.is_marker() {
            continue;
        }

        // A pending write may add any block.
        let absent =
            absent & if cx.intake.has_pending_write(layer) { u16::MAX } else { disk.present_mask(layer) };
        if absent != 0 {
            let masks = FetchMasks { absent, ..FetchMasks::default() };
            let key = disk.extent_key(replica, extent, own);
            let raw = entry::fetch(&key, disk.version(layer), masks, &[Checksum(0); 16]);
            let op = cx.data_op(fetched.source, raw, None, replica, layer);
            cx.queue_data(op);
        }
    }
}

fn full_extent_record(key: &ExtentKey, version: Version, checksums: Checksums) -> Record {
    let ExtentKey { branch, chunk, incarnation, extent, generation } = *key;
    let range = BlockRange::new(extent * BLOCKS_PER_EXTENT, BLOCKS_PER_EXTENT);
    Record {
        kind: RecordKind::Write,
        branch,
        chunk,
        range,
        version,
        generation,
        incarnation,
        key: KeyId(0),
        checksums,
    }
}

/// Removes the `excluded` blocks from a payload that holds the blocks in `data`. Returns `None` if no block
/// remains.
fn without_blocks(payload: &Payload, data: u16, excluded: u16) -> Option<Payload> {
    if data & !excluded == 0 {
        return None;
    }
    if data & excluded == 0 {
        return Some(payload.clone());
    }

    // A batch assigns its pages to the blocks of the mask in order, so the payload must have no gaps.
    let mut bytes = Vec::new();
    for (index, _) in blocks_in(data).enumerate().filter(|(_, block)| excluded >> block & 1 == 0) {
        bytes.extend_from_slice(payload.block(index));
    }
    Some(Payload::copy_of(&bytes))
}
