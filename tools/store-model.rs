//! Compares designs for the store's small writes. `docs/decisions/0070-loose-blocks.md` discusses the results.
//!
//! ```sh
//! rustc -O --edition 2024 tools/store-model.rs -o /tmp/store-model && /tmp/store-model
//! ```
//!
//! An argument, such as `Fresh`, selects the situations whose titles start with it.
//!
//! The model follows each block of one copy of a full 32 GiB volume, and counts what the drive would do. It is
//! deterministic, and shares no code with the store. It leaves out time, flushes, superblocks, large writes and the
//! deletion of snapshots.

use std::collections::BTreeSet;

/// The volume and the checkpoint interval are this many times smaller than what they stand for.
const SCALE: usize = 64;
const PAGE_BYTES: usize = 4096;
/// Blocks per GiB, per volume and per extent.
const GIB: usize = (1 << 18) / SCALE;
const VOLUME: usize = 32 * GIB;
const EXTENT: usize = 16;
const SEGMENT_PAGES: usize = 256;
/// Blocks between two checkpoints: 1,000 per second for 30 seconds.
const CHECKPOINT_BLOCKS: usize = 30_000 / SCALE;
/// Each queue depth, with the number of requests that share a batch header at that depth in format 7.
const DEPTHS: [(usize, usize); 2] = [(1, 1), (32, 10)];
const COPIES: f64 = 3.0;

const EXTENTS_PER_TABLE_PAGE: usize = 31;
const EXTENTS_PER_CHECKSUM_PAGE: usize = 64;
const MIRRORS: usize = 2;
/// A log writes each change, and twice as many bytes of the sweep that moves its tail.
const LOG_FACTOR: usize = 3 * MIRRORS;
const LOGGED_LAYER_BYTES: usize = 22;
const LOGGED_BLOCK_BYTES: usize = 10;
/// The memory of a layer with its checksums, of a layer with their digest, and of an entry in the block map.
const FULL_LAYER_BYTES: usize = 100;
const SMALL_LAYER_BYTES: usize = 36;
const MAP_ENTRY_BYTES: usize = 16;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Design {
    /// Blocks pass through a journal. A checkpoint writes them home, and rewrites each changed table page.
    Format7,
    /// The same, but the table's changes go to a log.
    LoggedTable,
    /// Headers and blocks stay in journal segments. Only whole segments are reused.
    Segments,
    /// All data is in segments, and there are no homes.
    LogStructured,
    /// Headers go to a ring, and blocks to any free page. The log lists all loose blocks of a changed layer.
    Loose,
    /// The same, but the log lists only the changed blocks, as it does for the other designs.
    LooseDeltas,
}
use Design::*;

#[derive(Clone, Copy, Debug)]
enum Workload {
    /// 4 KiB anywhere.
    Uniform,
    /// 4 KiB, with 90 % of the writes in 10 % of the extents.
    Skewed,
    /// 8 KiB. Skewed writes alternate with those to a circular log of 1 GiB, which writes each page twice.
    Postgres,
}

struct Guest {
    workload: Workload,
    requests: usize,
    seed: u64,
}

impl Guest {
    /// Uses Knuth's linear congruential generator.
    fn below(&mut self, limit: usize) -> usize {
        self.seed = self.seed.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (((self.seed >> 32) * limit as u64) >> 32) as usize
    }

    fn skewed(&mut self) -> usize {
        if self.below(10) == 0 {
            return self.below(VOLUME);
        }
        self.below(VOLUME / EXTENT / 10) * 10 * EXTENT + self.below(EXTENT)
    }

    fn request(&mut self) -> std::ops::Range<usize> {
        self.requests += 1;
        let (first, count) = match self.workload {
            Workload::Uniform => (self.below(VOLUME), 1),
            Workload::Skewed => (self.skewed(), 1),
            Workload::Postgres if self.requests % 2 == 0 => (self.requests / 4 * 2 % GIB, 2),
            Workload::Postgres => (self.skewed() & !1, 2),
        };
        first..first + count
    }
}

/// All sizes are in blocks.
#[derive(Clone, Copy)]
struct Situation {
    title: &'static str,
    warm_up: usize,
    measured: usize,
    /// The space in use from which the cleaner runs.
    space: usize,
    map: usize,
    /// The blocks that are written between two snapshots. All snapshots are kept.
    snapshot_interval: Option<usize>,
}

const FRESH: Situation = Situation {
    title: "Fresh: the first 8 GiB of writes",
    warm_up: 0,
    measured: 8 * GIB,
    space: 3 * VOLUME,
    map: 128 * GIB,
    snapshot_interval: None,
};
const STEADY: Situation =
    Situation { title: "Steady: ample map and space", warm_up: 3 * VOLUME, measured: VOLUME, ..FRESH };
const FULL: Situation = Situation {
    title: "Full: the drive is 80 % full",
    warm_up: 3 * VOLUME / 2,
    measured: VOLUME / 2,
    space: VOLUME * 95 / 80,
    ..FRESH
};
const SNAPSHOTS: Situation = Situation {
    title: "Snapshots: 8 GiB of writes, and a snapshot every 256 MiB",
    space: usize::MAX,
    snapshot_interval: Some(GIB / 4),
    ..FRESH
};
const SITUATIONS: [Situation; 7] = [
    FRESH,
    Situation { title: "Dense: the first 96 GiB of writes", measured: 3 * VOLUME, ..FRESH },
    STEADY,
    FULL,
    Situation {
        title: "Small map: 80 % full, and the volume is eight times the map",
        map: VOLUME / 8,
        ..FULL
    },
    SNAPSHOTS,
    Situation {
        title: "Snapshots beyond the map, which holds half of the writes",
        map: 4 * GIB,
        ..SNAPSHOTS
    },
];

#[derive(Clone, Copy, Default, PartialEq)]
enum Place {
    #[default]
    Parent,
    Home,
    Page(usize),
}

/// One generation of one logical extent.
#[derive(Default)]
struct Layer {
    generation: usize,
    parent: usize,
    home: Option<usize>,
    blocks: [Place; EXTENT],
    /// A bit for each block that has moved since the last checkpoint.
    changed: u16,
}

impl Layer {
    fn loose(&self) -> usize {
        self.blocks.iter().filter(|place| matches!(place, Place::Page(_))).count()
    }
}

/// The pages outside of homes. They are allocated and reused in units of one page or one segment.
#[derive(Default)]
struct Pool {
    unit: usize,
    /// The layer and the block that each page holds.
    owners: Vec<Option<(usize, usize)>>,
    /// The live pages of each unit.
    live: Vec<usize>,
    free: BTreeSet<usize>,
    /// The units that become free with the next checkpoint.
    released: Vec<usize>,
    next: usize,
    blocks: usize,
}

impl Pool {
    /// Takes the next free page in physical order. A header has no owner.
    fn take(&mut self, owner: Option<(usize, usize)>) -> usize {
        if self.next % self.unit == 0 {
            let reused = self.free.range(self.next / self.unit..).next().or(self.free.first());
            let unit = reused.copied().unwrap_or(self.live.len());
            if !self.free.remove(&unit) {
                self.live.push(0);
                self.owners.resize(self.live.len() * self.unit, None);
            }
            self.next = unit * self.unit;
        }
        let page = self.next;
        self.next += 1;
        self.owners[page] = owner;
        self.live[page / self.unit] += usize::from(owner.is_some());
        self.blocks += usize::from(owner.is_some());
        self.release_if_empty(page / self.unit);
        page
    }

    fn vacate(&mut self, page: usize) {
        self.owners[page].take().expect("the page is live");
        self.blocks -= 1;
        self.live[page / self.unit] -= 1;
        self.release_if_empty(page / self.unit);
    }

    fn release_if_empty(&mut self, unit: usize) {
        if self.live[unit] == 0 && !self.is_open(unit) {
            self.released.push(unit);
        }
    }

    fn is_open(&self, unit: usize) -> bool {
        self.next % self.unit != 0 && self.next / self.unit == unit
    }

    fn used_pages(&self) -> usize {
        (self.live.len() - self.free.len() - self.released.len()) * self.unit
    }
}

/// Returns the number of I/Os for these pages, if each run of adjacent pages takes one.
fn runs(pages: &[usize]) -> usize {
    pages.chunk_by(|a, b| a + 1 == *b).count()
}

#[derive(Clone, Copy, Default)]
struct Counts {
    guest_blocks: usize,
    written_bytes: usize,
    /// Reads and writes. Sequential transfers of a log or journal in the background are too few to count.
    ios: usize,
}

struct Store {
    design: Design,
    situation: Situation,
    layers: Vec<Layer>,
    /// The newest layer of each logical extent.
    heads: Vec<usize>,
    homes: usize,
    pool: Pool,
    changed_layers: Vec<usize>,
    /// The table pages or checksum pages that the next checkpoint writes.
    dirty_pages: BTreeSet<usize>,
    /// The layer that the cleaner visits next.
    cursor: usize,
    counts: Counts,
}

impl Store {
    fn filled(design: Design, situation: Situation) -> Store {
        let extents = VOLUME / EXTENT;
        let unit = if matches!(design, Segments | LogStructured) { SEGMENT_PAGES } else { 1 };
        let mut store = Store {
            design,
            situation,
            layers: (0..extents).map(|_| Layer::default()).collect(),
            heads: (0..extents).collect(),
            homes: 0,
            pool: Pool { unit, ..Pool::default() },
            changed_layers: Vec::new(),
            dirty_pages: BTreeSet::new(),
            cursor: 0,
            counts: Counts::default(),
        };
        for (index, layer) in store.layers.iter_mut().enumerate() {
            if design == LogStructured {
                layer.blocks =
                    std::array::from_fn(|block| Place::Page(store.pool.take(Some((index, block)))));
            } else {
                layer.blocks = [Place::Home; EXTENT];
                layer.home = Some(index);
                store.homes += 1;
            }
        }
        store
    }

    fn writes_back(&self) -> bool {
        matches!(self.design, Format7 | LoggedTable)
    }

    /// Writes a block to a new place.
    fn put(&mut self, index: usize, block: usize, place: Place) {
        let layer = &mut self.layers[index];
        if let Place::Page(old) = std::mem::replace(&mut layer.blocks[block], place) {
            self.pool.vacate(old);
        }
        if layer.changed == 0 {
            self.changed_layers.push(index);
        }
        layer.changed |= 1 << block;
        self.counts.written_bytes += PAGE_BYTES;
    }

    fn put_loose(&mut self, index: usize, block: usize) -> usize {
        let page = self.pool.take(Some((index, block)));
        self.put(index, block, Place::Page(page));
        page
    }

    fn write_batch(&mut self, blocks: &[usize]) {
        let generation = self.situation.snapshot_interval.map_or(0, |n| 1 + self.counts.guest_blocks / n);
        if matches!(self.design, Segments | LogStructured) {
            self.pool.take(None);
        }
        let mut pages = Vec::new();
        for block in blocks {
            let parent = self.heads[block / EXTENT];
            if self.layers[parent].generation != generation {
                self.heads[block / EXTENT] = self.layers.len();
                self.layers.push(Layer { generation, parent, ..Layer::default() });
            }
            pages.push(self.put_loose(self.heads[block / EXTENT], block % EXTENT));
        }
        self.counts.guest_blocks += blocks.len();
        // The header's I/O also carries the blocks, unless they go elsewhere.
        self.counts.written_bytes += PAGE_BYTES;
        self.counts.ios += 1 + if matches!(self.design, Loose | LooseDeltas) { runs(&pages) } else { 0 };
    }

    /// Writes a layer's loose blocks home, and allocates the home if there is none.
    fn settle(&mut self, index: usize) {
        let mut sources = Vec::new();
        let mut targets = Vec::new();
        for block in 0..EXTENT {
            if let Place::Page(page) = self.layers[index].blocks[block] {
                sources.push(page);
                targets.push(block);
                self.put(index, block, Place::Home);
            }
        }
        if targets.is_empty() {
            return;
        }
        let home = *self.layers[index].home.get_or_insert(self.homes);
        self.homes = self.homes.max(home + 1);
        self.counts.ios += runs(&targets) + if self.writes_back() { 0 } else { runs(&sources) };
        self.dirty_pages.extend(match self.design {
            Format7 => Some(home / EXTENTS_PER_TABLE_PAGE),
            LoggedTable => None,
            _ => Some(home / EXTENTS_PER_CHECKSUM_PAGE),
        });
    }

    fn sweep(&mut self) {
        self.settle(self.cursor);
        self.cursor = (self.cursor + 1) % self.layers.len();
    }

    /// Frees the emptiest segment by copying its blocks. The sweep is cheaper if that segment or the drive is more than
    /// half full.
    fn clean_segment(&mut self) {
        let pool = &self.pool;
        let closed = (0..pool.live.len()).filter(|unit| pool.live[*unit] > 0 && !pool.is_open(*unit));
        let victim = closed.min_by_key(|unit| pool.live[*unit]).expect("a segment is in use");
        let is_tight = pool.live[victim] > SEGMENT_PAGES / 2 || VOLUME > self.situation.space / 2;
        if self.design == Segments && is_tight {
            return (0..EXTENTS_PER_CHECKSUM_PAGE).for_each(|_| self.sweep());
        }
        for page in victim * SEGMENT_PAGES..(victim + 1) * SEGMENT_PAGES {
            if let Some((index, block)) = self.pool.owners[page] {
                self.put_loose(index, block);
            }
        }
        self.counts.ios += 2;
    }

    fn clean(&mut self) {
        if self.writes_back() {
            return self.changed_layers.clone().into_iter().for_each(|index| self.settle(index));
        }
        while self.design != LogStructured && self.pool.blocks > self.situation.map {
            self.sweep();
        }
        while self.used_pages() > self.situation.space {
            if self.pool.unit == 1 { self.sweep() } else { self.clean_segment() }
        }
    }

    fn checkpoint(&mut self) {
        for index in self.changed_layers.drain(..) {
            let layer = &mut self.layers[index];
            let changed = std::mem::take(&mut layer.changed).count_ones() as usize;
            let listed = if self.design == Loose { layer.loose() } else { changed };
            if self.design != Format7 {
                self.counts.written_bytes += LOG_FACTOR * (LOGGED_LAYER_BYTES + listed * LOGGED_BLOCK_BYTES);
            }
        }
        // A table page is resident and written once. A checksum page is read, and written to both mirrors.
        let (reads, writes) = if self.design == Format7 { (0, 1) } else { (1, MIRRORS) };
        let pages = std::mem::take(&mut self.dirty_pages).len();
        self.counts.written_bytes += pages * writes * PAGE_BYTES;
        self.counts.ios += pages * (reads + writes);
        self.pool.free.extend(self.pool.released.drain(..));
    }

    /// Writes about this many blocks, and counts from zero.
    fn run(&mut self, guest: &mut Guest, batch: usize, blocks: usize) {
        self.counts = Counts::default();
        while self.counts.guest_blocks < blocks {
            let end = blocks.min(self.counts.guest_blocks + CHECKPOINT_BLOCKS);
            while self.counts.guest_blocks < end {
                self.write_batch(&Vec::from_iter((0..batch).flat_map(|_| guest.request())));
            }
            self.clean();
            self.checkpoint();
        }
    }

    /// Settles the layers whose blocks are all loose, as the cleaner does when the guests pause.
    fn idle(&mut self) {
        for index in 0..self.layers.len() {
            if self.design != LogStructured && self.layers[index].loose() == EXTENT {
                self.settle(index);
            }
        }
        self.checkpoint();
    }

    fn used_pages(&self) -> usize {
        self.homes * EXTENT + self.pool.used_pages()
    }

    fn memory_bytes(&self) -> usize {
        let per_layer = match self.design {
            Format7 | LoggedTable => FULL_LAYER_BYTES,
            LogStructured => 0,
            _ => SMALL_LAYER_BYTES,
        };
        self.layers.len() * per_layer + self.pool.blocks * MAP_ENTRY_BYTES
    }

    /// Returns the mean number of I/Os that read one logical extent.
    fn reads_per_extent(&self) -> f64 {
        let address = |mut index: usize, block: usize| loop {
            let layer = &self.layers[index];
            match layer.blocks[block] {
                Place::Parent => index = layer.parent,
                Place::Home => break layer.home.expect("the layer was settled") * EXTENT + block,
                Place::Page(page) => break self.homes * EXTENT + page,
            }
        };
        let reads = |head: &usize| runs(&std::array::from_fn::<_, EXTENT, _>(|block| address(*head, block)));
        self.heads.iter().map(reads).sum::<usize>() as f64 / self.heads.len() as f64
    }
}

/// Returns the figures in the order of the columns.
fn simulate(situation: Situation, workload: Workload, design: Design, batch: usize) -> [f64; 6] {
    let mut guest = Guest { workload, requests: 0, seed: 1 };
    let mut store = Store::filled(design, situation);
    store.run(&mut guest, batch, situation.warm_up);
    store.run(&mut guest, batch, situation.measured);
    let busy = store.counts;
    let extra_gib = (store.used_pages() - VOLUME) as f64 / GIB as f64;
    let memory_mib = (store.memory_bytes() * SCALE) as f64 / f64::from(1 << 20);
    store.idle();
    assert_eq!(store.pool.blocks, store.layers.iter().map(Layer::loose).sum::<usize>());
    let bytes =
        |counts: Counts| COPIES * counts.written_bytes as f64 / (busy.guest_blocks * PAGE_BYTES) as f64;
    let ios = busy.ios as f64 / busy.guest_blocks as f64;
    [bytes(busy), bytes(store.counts), ios, extra_gib, memory_mib, store.reads_per_extent()]
}

fn main() {
    println!("Each cell is depth {} / depth {}.", DEPTHS[0].0, DEPTHS[1].0);
    println!("Drive bytes are per guest byte, with three copies. All other figures are those of one copy.");
    let prefix = std::env::args().nth(1).unwrap_or_default();
    for situation in SITUATIONS.into_iter().filter(|situation| situation.title.starts_with(&prefix)) {
        println!("\n## {}\n", situation.title);
        println!(
            "| Workload | Design | Drive bytes | After a pause | I/Os per block | Extra GiB | Memory, MiB | \
             Reads per extent |\n| --- | --- |{}",
            " ---: |".repeat(6)
        );
        for workload in [Workload::Uniform, Workload::Skewed, Workload::Postgres] {
            for design in [Format7, LoggedTable, Segments, LogStructured, Loose, LooseDeltas] {
                let [shallow, deep] = DEPTHS.map(|(_, batch)| simulate(situation, workload, design, batch));
                let cells = shallow.iter().zip(deep).map(|(a, b)| format!(" {a:.2} / {b:.2} |"));
                println!("| {workload:?} | {design:?} |{}", String::from_iter(cells));
            }
        }
    }
}
