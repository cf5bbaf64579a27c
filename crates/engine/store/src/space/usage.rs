//! Space accounting: how much of a replica's space each snapshot references, and how much its deletion would
//! free. The node asks for these numbers, which are computed from memory in bounded steps.
//!
//! A *generation* is a volume's writes between two snapshots, and a *layer* is its blocks in one 64 KiB
//! extent. The layers of an extent form a *chain*. A *view*, a *retained* snapshot or the live *head*, reads
//! each block from the newest layer that it includes. A block is thus read from its own generation up to the
//! next one that overwrites (*hides*) it.
//!
//! A layer takes 16 pages in a *plain* home, fewer in a *packed* home of compressed *frames*, and one page
//! per block if it is *sparse*. When the views between two layers are deleted, the layers are *merged*.

use crate::background::rewrite::PAGES_SAVED_MIN;
use crate::format::states::blocks_in;
use crate::ids::{Kind, LayerId, ReplicaIndex};
use crate::state::Disk;
use crate::store::Store;
use crate::table::{Table, TableEntry, sparse_layer_bytes};
use proto::control::{LARGEST_REPLICAS_MAX, ReplicaSize, ReplicaSpace};
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::message::{Usage, ViewUsage};
use proto::space::{Savings, Survivors};
use proto::{BranchId, ChunkIndex, Generation, Generations, Incarnation, Refusal};

/// The number of replicas that one call of [`Store::largest_replicas`] examines, so that it takes only tens
/// of microseconds on a drive of any size.
const SAMPLE_REPLICAS: usize = 2048;

/// Accumulates the space usage of one replica for a given set of views. See [`Store::count_usage`].
#[derive(Clone, Debug)]
pub struct UsageCounter {
    /// The retained generations, in ascending order.
    retained: Vec<Generation>,
    /// True if the head counts as a view.
    has_volume: bool,
    /// The totals so far, in pages.
    usage: Usage,
    /// A difference array: for each view, the change in the number of referenced pages from the previous
    /// view.
    deltas: Vec<i64>,
    /// The pages of the current chain that several views read, and that no estimate has claimed yet.
    shared: u64,
    survivors: Survivors,
    savings: Savings,
}

impl UsageCounter {
    /// Starts a count for the `retained` generations, and for the head if `has_volume` is set.
    pub fn new(retained: &Generations, has_volume: bool) -> UsageCounter {
        let retained: Vec<Generation> = retained.iter().collect();
        let views =
            retained.iter().map(|&generation| ViewUsage { generation, ..ViewUsage::default() }).collect();
        UsageCounter {
            has_volume,
            usage: Usage { views, ..Usage::default() },
            deltas: vec![0; retained.len() + 1],
            retained,
            shared: 0,
            survivors: Survivors::default(),
            savings: Savings::default(),
        }
    }

    /// Names the views that remain when the snapshots are deleted. Only the savings depend on them.
    #[must_use]
    pub fn with_survivors(self, survivors: Survivors) -> UsageCounter {
        UsageCounter { survivors, ..self }
    }

    /// Returns the savings of everything that has been counted.
    pub fn savings(&self) -> &Savings {
        &self.savings
    }

    /// Returns true if nothing has been counted, so that the counter is as good as a new one.
    pub fn is_empty(&self) -> bool {
        self.usage.total == 0 && self.savings.memory == 0
    }

    /// Counts pages of `generation` that are entirely hidden from generation `hidden` on. `None`
    /// means that the head still references them.
    fn add_pages(&mut self, pages: u32, generation: Generation, hidden: Option<Generation>) {
        // The snapshots that read these pages are `retained[first..end]`.
        let position = |generation| self.retained.partition_point(|view| *view < generation);
        let first = position(generation);
        let end = hidden.map_or(self.retained.len(), position).max(first);
        let head = self.has_volume && hidden.is_none();

        self.deltas[first] += i64::from(pages);
        self.deltas[end] -= i64::from(pages);
        let pages = u64::from(pages);
        self.usage.total += pages;
        self.usage.head.referenced += pages * u64::from(head);
        match (end - first, head) {
            (0, false) => self.usage.unreferenced += pages,
            (0, true) => self.usage.head.exclusive += pages,
            (1, false) => self.usage.views[first].exclusive += pages,
            _ => self.shared += pages,
        }

        // The savings are the pages that only snapshots read, and that no view which must survive needs.
        let has_reader = |views: &Generations| {
            views.at_or_above(generation).is_some_and(|view| hidden.is_none_or(|hidden| view < hidden))
        };
        if head || first == end || pages == 0 || has_reader(&self.survivors.required) {
            return;
        }
        self.savings.snapshots += pages;
        if has_reader(&self.survivors.points) {
            self.savings.snapshots_in_history += pages;
            if end - first == 1 {
                *self.savings.exclusive_in_history.entry(self.retained[first]).or_default() += pages;
            }
        }
    }

    /// Returns at most `pages` of the chain's shared pages. The parts of a replica's space would otherwise exceed its total.
    fn claim_shared(&mut self, pages: u32) -> u64 {
        let claimed = self.shared.min(pages.into());
        self.shared -= claimed;
        claimed
    }

    /// Finishes the count and returns the result in pages.
    pub fn usage(mut self) -> Usage {
        let mut seen = 0;
        for (view, delta) in self.usage.views.iter_mut().zip(self.deltas) {
            seen += delta;
            view.referenced = u64::try_from(seen).expect("a count is never negative");
            // The gain from compression is an estimate.
            view.exclusive = view.exclusive.min(view.referenced);
        }
        self.usage
    }
}

impl Store {
    /// Returns up to [`LARGEST_REPLICAS_MAX`] replicas that use the most space, largest first. Empty replicas
    /// are omitted.
    ///
    /// Successive values of `round` examine different parts of a drive with very many replicas, and choose
    /// differently among replicas of equal size.
    pub fn largest_replicas(&self, round: u64) -> Vec<ReplicaSize> {
        let Some(disk) = self.cx.replayed() else { return Vec::new() };
        let end = disk.records.replica_index_end();
        let stride = end.div_ceil(SAMPLE_REPLICAS).max(1);
        let first = usize::try_from(round % stride as u64).unwrap_or(0);
        let size = |index: usize| {
            let index = ReplicaIndex::new(index);
            let bytes = disk.table.replica_pages(index) * BLOCK as u64;
            // Most replicas of a thin volume are empty, and every heartbeat asks.
            if bytes == 0 {
                return None;
            }

            let replica = disk.records.try_replica(index)?;
            if !disk.records.is_live(index) {
                return None;
            }
            Some(ReplicaSize { branch: replica.record.branch, chunk: replica.record.chunk, bytes })
        };
        let mut sizes: Vec<ReplicaSize> = (first..end).step_by(stride).filter_map(size).collect();

        let rank = |size: &ReplicaSize| {
            // Multiplying by 2^64 divided by the golden ratio scatters consecutive numbers.
            let scatter = |number: u64| number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            (std::cmp::Reverse(size.bytes), scatter(scatter(size.branch.0 ^ round) ^ u64::from(size.chunk.0)))
        };
        if sizes.len() > LARGEST_REPLICAS_MAX {
            sizes.select_nth_unstable_by_key(LARGEST_REPLICAS_MAX, rank);
            sizes.truncate(LARGEST_REPLICAS_MAX);
        }
        sizes.sort_unstable_by_key(rank);
        sizes
    }

    /// Returns the space of each replica that is not empty, in no particular order.
    pub fn replica_sizes(&self) -> impl Iterator<Item = ReplicaSpace> {
        self.cx.replayed().into_iter().flat_map(|disk| {
            (0..disk.records.replica_index_end()).map(ReplicaIndex::new).filter_map(|index| {
                let replica = disk.records.try_replica(index)?;
                let bytes = disk.table.replica_pages(index) * BLOCK as u64;
                let saved = disk.table.replica_saved_pages(index) * BLOCK as u64;
                let space = ReplicaSpace { branch: replica.record.branch, bytes, saved };
                (bytes > 0 && disk.records.is_live(index)).then_some(space)
            })
        })
    }

    /// Adds a replica's extents to `counter`, starting at logical extent `from`.
    ///
    /// `budget` is reduced by the number of table entries examined. If it runs out, the result is the extent
    /// at which to resume. The result is `None` when the replica is finished.
    ///
    /// # Errors
    ///
    /// Fails if the drive is not mounted or does not hold this replica.
    pub fn count_usage(
        &self,
        (branch, chunk, incarnation): (BranchId, ChunkIndex, Incarnation),
        from: u32,
        budget: &mut usize,
        counter: &mut UsageCounter,
    ) -> Result<Option<u32>, Refusal> {
        let disk = self.cx.replayed().ok_or(Refusal::NoDrive)?;

        let replica = disk.records.find_replica(branch, chunk, incarnation).ok_or(Refusal::UnknownReplica)?;
        Ok(disk.count_replica(replica, from, budget, counter))
    }
}

impl Disk {
    fn count_replica(
        &self,
        replica: ReplicaIndex,
        from: u32,
        budget: &mut usize,
        counter: &mut UsageCounter,
    ) -> Option<u32> {
        for (extent, newest) in self.records.replica(replica).index.range(from, u32::MAX) {
            if *budget == 0 {
                return Some(extent);
            }
            counter.shared = 0;
            *budget = budget.saturating_sub(self.count_chain(newest, counter));
            self.count_compression_by_merges(newest, counter);
            counter.savings.memory += self.memory_saved_by_merges(newest, counter);
        }
        None
    }

    /// Counts the pages that a merge frees because it joins layers that are too small to be compressed alone.
    ///
    /// This is an estimate, which assumes that their blocks compress as well as those of the chain's oldest layer. Merges into
    /// that layer are left to [`ChainCount::add_packed`].
    fn count_compression_by_merges(&self, newest: LayerId, counter: &mut UsageCounter) {
        let Some((base, base_entry)) = self.table.walk(newest).last() else { return };
        if base.kind() != Kind::Packed || base_entry.states.data_blocks() == 0 {
            return;
        }
        let ratio =
            (u32::from(self.table.pages(base, &base_entry)), u32::from(base_entry.states.data_blocks()));
        let next_view = |counter: &UsageCounter, entry: &TableEntry| {
            counter.retained.partition_point(|view| *view < entry.generation)
        };
        let base_view = next_view(counter, &base_entry);

        let mut layers = self.table.walk(newest).peekable();
        let mut newer: Option<(usize, MergedLayers)> = None;
        while let Some(view) =
            layers.peek().map(|(_, entry)| next_view(counter, entry)).filter(|view| *view > base_view)
        {
            let mut own = MergedLayers::default();
            let mut oldest = base_entry.generation;
            while let Some((layer, entry)) = layers.next_if(|(_, entry)| next_view(counter, entry) == view) {
                own = own.over(MergedLayers::of(layer, &entry));
                oldest = entry.generation;
            }
            counter.usage.unreferenced += counter.claim_shared(own.pages_saved(ratio));

            // Deleting this view merges its layers with those of the next one, unless rewind points keep them apart.
            let is_kept_apart = counter
                .survivors
                .points
                .at_or_above(oldest)
                .is_some_and(|point| counter.retained.get(view + 1).is_none_or(|next| point < *next));
            if let Some((next_view, next)) = newer
                && next_view == view + 1
                && !is_kept_apart
            {
                let apart = own.pages_saved(ratio) + next.pages_saved(ratio);
                let gain = counter.claim_shared(next.over(own).pages_saved(ratio).saturating_sub(apart));
                counter.usage.views[view].exclusive += gain;
            }
            newer = Some((view, own));
        }
    }

    /// Returns the bytes of history memory that a chain gives up if the layers between neighboring views are
    /// merged.
    fn memory_saved_by_merges(&self, newest: LayerId, counter: &UsageCounter) -> u64 {
        let next_view = |generation| counter.retained.partition_point(|view| *view < generation);
        let mut layers = self.table.walk(newest).filter(|(layer, _)| !layer.is_marker()).peekable();
        let mut saved = 0;
        while let Some(view) = layers.peek().map(|(_, entry)| next_view(entry.generation)) {
            let mut bytes = 0;
            let mut blocks = 0;
            let mut has_home = false;
            while let Some((layer, entry)) = layers.next_if(|(_, entry)| next_view(entry.generation) == view)
            {
                if layer.has_home() {
                    has_home = true;
                } else {
                    bytes += sparse_layer_bytes(entry.states.data_mask());
                    blocks |= entry.states.data_mask();
                }
            }

            // Merged into a home, or read by no view, the sparse layers vanish. Otherwise one of them
            // remains.
            let is_read = view < counter.retained.len() || counter.has_volume;
            saved += if is_read && !has_home { bytes - sparse_layer_bytes(blocks) } else { bytes };
        }
        saved
    }

    /// Counts the entries of the chain that starts at `newest`, and returns their number.
    ///
    /// Each page is charged to the views whose deletion would free it. For a page with data, those are
    /// usually the views that read it.
    fn count_chain(&self, newest: LayerId, counter: &mut UsageCounter) -> usize {
        let mut length = 0;
        let mut chain = ChainCount::default();
        for (layer, entry) in self.table.walk(newest) {
            length += 1;
            match layer.kind() {
                Kind::Plain => chain.add_plain(&entry, counter),
                Kind::Packed => chain.add_packed(&self.table, layer, &entry, counter),
                Kind::Sparse => chain.add_sparse(&entry, counter),
            }
            for block in blocks_in(entry.states.present_mask()) {
                chain.hidden_by[block as usize] = Some(entry.generation);
            }
        }
        chain.finish(counter);
        length
    }
}

/// The result of merging neighboring layers. Each mask has a bit for each block of the extent.
#[derive(Clone, Copy, Default)]
struct MergedLayers {
    count: u32,
    present: u16,
    /// The blocks with data that are compressed already, and those that take a whole page.
    compressed: u16,
    uncompressed: u16,
}

impl MergedLayers {
    fn of(layer: LayerId, entry: &TableEntry) -> MergedLayers {
        let data = entry.states.data_mask();
        let compressed = if layer.kind() == Kind::Packed { data } else { 0 };
        MergedLayers {
            count: 1,
            present: entry.states.present_mask(),
            compressed,
            uncompressed: data & !compressed,
        }
    }

    fn over(self, older: MergedLayers) -> MergedLayers {
        MergedLayers {
            count: self.count + older.count,
            present: self.present | older.present,
            compressed: self.compressed | (older.compressed & !self.present),
            uncompressed: self.uncompressed | (older.uncompressed & !self.present),
        }
    }

    /// Returns the pages that compressing the result frees, if `blocks` blocks shrink to `pages` pages.
    fn pages_saved(self, (pages, blocks): (u32, u32)) -> u32 {
        let packed = |mask: u16| (mask.count_ones() * pages).div_ceil(blocks);
        let before = packed(self.compressed) + self.uncompressed.count_ones();
        let saved = before.saturating_sub(packed(self.compressed | self.uncompressed));
        let is_rewritten = self.count > 1 && saved >= u32::from(PAGES_SAVED_MIN);
        if is_rewritten { saved } else { 0 }
    }
}

/// The generations from whose views a page is read: from the first on, and before the second if there is one.
type Readers = (Generation, Option<Generation>);

/// The state of the count of one chain, which runs from the newest layer to the oldest.
#[derive(Default)]
struct ChainCount {
    /// For each block, the oldest generation visited so far that has it. That generation hides the block in
    /// older ones.
    hidden_by: [Option<Generation>; BLOCKS_PER_EXTENT as usize],
    /// The unused pages of the last plain home, which are not counted yet.
    padding: Option<(u32, Readers)>,
    /// The newest version of each block, if it is not counted yet because it may take the place of a frame.
    successors: [Option<Generation>; BLOCKS_PER_EXTENT as usize],
}

impl ChainCount {
    /// Returns the views that read any block of a layer.
    fn readers(&self, entry: &TableEntry) -> Readers {
        // A layer without any block is hidden from its own generation on.
        let mut hiders = blocks_in(entry.states.present_mask()).map(|block| self.hidden_by[block as usize]);
        (entry.generation, hiders.try_fold(entry.generation, |latest, hider| Some(latest.max(hider?))))
    }

    fn add_plain(&mut self, entry: &TableEntry, counter: &mut UsageCounter) {
        // A hidden block of a home counts by itself, because a merge lets its successor take the place.
        let present = entry.states.present_mask();
        for block in blocks_in(present) {
            counter.add_pages(1, entry.generation, self.hidden_by[block as usize]);
        }

        // Without the views between two homes, the blocks of the older one fill the unused pages of the newer
        // one.
        let padding = (present.count_zeros(), self.readers(entry));
        if let Some((pages, (newer, _))) = self.padding.replace(padding) {
            counter.add_pages(pages, entry.generation, Some(newer));
        }
    }

    fn add_sparse(&mut self, entry: &TableEntry, counter: &mut UsageCounter) {
        let is_packed_alone = entry.states.data_blocks() > PAGES_SAVED_MIN;
        for block in blocks_in(entry.states.data_mask()).map(|block| block as usize) {
            match self.hidden_by[block] {
                None if !is_packed_alone => self.successors[block] = Some(entry.generation),
                hidden => counter.add_pages(1, entry.generation, hidden),
            }
        }
    }

    fn add_packed(&mut self, table: &Table, layer: LayerId, entry: &TableEntry, counter: &mut UsageCounter) {
        let lengths = table.lengths(layer);
        let loose = table.loose_mask(entry);
        let pages = usize::from(lengths.pages(u16::MAX));
        let total = lengths.total(u16::MAX);
        let taken = u64::from(table.pages(layer, entry));
        counter.usage.saved += u64::from(entry.states.data_blocks()).saturating_sub(taken);

        // A frame's portion of the pages is rounded to whole pages. The start varies, so that the errors of
        // many layers cancel.
        let mut position = usize::try_from(entry.digest % total as u64).expect("below 64 KiB");
        let mut outdated = 0;
        for block in 0..BLOCKS_PER_EXTENT {
            let before = position / total;
            position += lengths.bytes(block) * pages;
            let portion = u32::try_from(position / total - before).expect("a home has at most 16 pages");
            let hidden = self.hidden_by[block as usize];
            if loose >> block & 1 == 1 {
                counter.add_pages(1, entry.generation, hidden);
            }
            if (entry.states.data_mask() & !loose) >> block & 1 == 0 {
                outdated += portion;
            } else if let Some(successor) = self.successors[block as usize].take() {
                // The successor is compressed only once it has been merged into this layer. Deleting the
                // frame's snapshots therefore frees a whole page.
                counter.add_pages(portion, successor, None);
                counter.add_pages(1, entry.generation, hidden);
            } else {
                counter.add_pages(portion, entry.generation, hidden);
            }
        }
        let (generation, hidden) = self.readers(entry);
        counter.add_pages(outdated, generation, hidden);
    }

    fn finish(self, counter: &mut UsageCounter) {
        // The unused pages of the oldest home stay as long as any of its blocks.
        if let Some((pages, (generation, hidden))) = self.padding {
            counter.add_pages(pages, generation, hidden);
        }
        for generation in self.successors.into_iter().flatten() {
            counter.add_pages(1, generation, None);
        }
    }
}
