//! The features that a directed scenario can add to [`Scenario::quiet`].

use crate::scenario::{SURGE_BANDWIDTH, Scenario};
use crate::workload::layout::CHUNK_BLOCKS;
use proto::Span;
use proto::limits::BLOCKS_PER_EXTENT;

/// A property of the guest's requests or of the cluster.
#[derive(Clone, Copy, Debug)]
pub enum Feature {
    /// The guest issues four times as many requests.
    Busy,
    /// The guest issues a quarter as many requests.
    Calm,
    /// Most requests cover whole extents, so that writes get a home at once.
    LargeRequests,
    /// Most requests address sectors, so that writes must first read their block.
    SubBlockWrites,
    /// The guest keeps many requests in flight, and they are almost as long as an extent.
    DeepQueue,
    /// A third of the requests are discards.
    Discards,
    /// Most requests are reads, and they continue while a write is blocked.
    Reads,
    /// The guest only reads.
    OnlyReads,
    /// The guest flushes often, and sets FUA on many writes.
    Flushes,
    /// The guest never flushes.
    NoFlushes,
    /// The guest uses this many extents, instead of four.
    Extents(u64),
    /// The volume has this many chunks, instead of one.
    Chunks(u64),
    /// The guest's region crosses the end of the volume, until a `Grow` step extends the volume.
    Growth,
    /// The volume has one copy, on the node where the guest starts.
    OneLocalCopy,
    /// The volume has two copies, one of them on the node where the guest starts.
    TwoCopies,
    /// The cluster waits 15 seconds for a host that is down.
    ShortWait,
    /// There are four further nodes, on which the replicas of a host are rebuilt after it has been down for 2 seconds.
    QuickRebuild,
    /// There is a fourth node, without a replica, and the guest starts there.
    RemoteGuest,
    /// All volumes and clones are encrypted.
    Encryption,
    /// The drives are fast enough for the store to replace flushes with FUA writes.
    FastDrives,
    /// One node's drive has no volatile cache.
    OneWriteThroughDrive,
    /// The drives differ in size, and a few snapshots fill the smallest.
    SmallDrives,
    /// The drives just hold the guest's region. Without snapshots, no write may fail for lack of space.
    TightDrives,
    /// The journals are so small that checkpoints run all the time.
    SmallJournals,
    /// Each drive has this many bytes for its block map. A few KiB keep the cleaner busy.
    BlockMap(u64),
    /// The volumes are compressed.
    Compression,
    /// Data settles after this many milliseconds.
    SettleTime(u64),
    /// Each node has this many bytes of history memory.
    HistoryMemory(u64),
    /// Each drive has this many extents, of which guests may fill this percentage. See `properties::full`.
    StrictFill { extents: u64, percent: u64 },
    /// No write may fail for lack of space, although the drives are small.
    DataFits,
    /// The scrubber checks each drive once per second.
    FastScrub,
    /// metad takes about 100 ms for each message and each commit.
    SlowMetad,
    /// The guest saturates a slow network before the script starts.
    Surge,
    /// Each process has several shards.
    Shards,
    /// The nodes have a read cache.
    Cache,
    /// The nodes have a read cache, and share its entries.
    SharedCache,
    /// Divided work takes steps of a few items, and a batch takes one large write.
    ShortSteps,
}

impl Feature {
    pub fn apply(self, scenario: &mut Scenario) {
        let (layout, mix) = &mut scenario.volumes[0];
        match self {
            Feature::Busy => scenario.operations *= 4,
            // This is a setting of the thread, which `Plan::has_short_steps` reports.
            Feature::ShortSteps => {}
            Feature::Calm => scenario.operations /= 4,
            Feature::LargeRequests => mix.extents = 700,
            Feature::Discards => mix.discard = 40,
            Feature::Reads => {
                mix.read = 120;
                mix.writers = 2;
            }
            Feature::OnlyReads => mix.writers = 0,
            Feature::Flushes => {
                mix.flush = 15;
                mix.fua = 300;
            }
            Feature::NoFlushes => mix.flush = 0,
            Feature::Extents(count) => layout.blocks = count * u64::from(BLOCKS_PER_EXTENT),
            Feature::Chunks(count) => scenario.sizing.large = Some(count),
            Feature::Growth => {
                layout.first = CHUNK_BLOCKS - u64::from(BLOCKS_PER_EXTENT);
                scenario.sizing.chunks = 2;
                scenario.sizing.grows = true;
            }
            Feature::SubBlockWrites => mix.sub_block = 700,
            Feature::DeepQueue => {
                mix.depth = 32;
                mix.writers = 32;
                mix.longest = 15;
            }
            Feature::OneLocalCopy => {
                scenario.redundancy.copies = vec![1];
                scenario.guest_has_replica = Some(true);
            }
            Feature::TwoCopies => {
                scenario.redundancy.copies = vec![2];
                scenario.guest_has_replica = Some(true);
            }
            Feature::ShortWait => scenario.down_out = Some(Span::secs(15)),
            Feature::QuickRebuild => {
                scenario.nodes += 4;
                scenario.drift.extend([0; 4]);
                scenario.no_cache.extend([false; 4]);
                scenario.drives.extend([1; 4]);
                scenario.guest_has_replica = Some(true);
                scenario.down_out = Some(Span::secs(2));
            }
            Feature::RemoteGuest => {
                scenario.nodes += 1;
                scenario.drift.push(0);
                scenario.no_cache.push(false);
                scenario.drives.push(1);
                scenario.guest_has_replica = Some(false);
            }
            Feature::Encryption => scenario.encryption = Some(1000),
            Feature::FastDrives => {
                scenario.latency.disk_write = Span::micros(200);
                scenario.latency.disk_flush = Span::micros(500);
            }
            Feature::OneWriteThroughDrive => scenario.no_cache[0] = true,
            Feature::SmallDrives => {
                let least = layout.blocks / u64::from(BLOCKS_PER_EXTENT) * 3 / 2 + 8;
                scenario.extents = (0..scenario.nodes as u64).map(|node| least + node * least / 4).collect();
                scenario.small_drives = true;
            }
            Feature::TightDrives => {
                scenario.extents = vec![layout.blocks / u64::from(BLOCKS_PER_EXTENT) + 6; scenario.nodes];
                scenario.small_drives = true;
                scenario.data_fits = true;
            }
            Feature::SmallJournals => scenario.journal = 1 << 17,
            Feature::BlockMap(bytes) => scenario.block_map = Some(bytes),
            Feature::Compression => scenario.compression = 1000,
            Feature::SettleTime(millis) => scenario.settle_time = Some(Span::millis(millis)),
            Feature::StrictFill { extents, percent } => {
                // A discard could free the space that a probe has found.
                mix.discard = 0;
                scenario.extents = vec![extents - 2; scenario.nodes];
                scenario.small_drives = true;
                scenario.strict_fill = Some(percent);
            }
            Feature::HistoryMemory(bytes) => scenario.history_memory = Some(bytes),
            Feature::DataFits => scenario.data_fits = true,
            Feature::FastScrub => scenario.scrub = Span::secs(1),
            Feature::SlowMetad => scenario.meta_delay = Span::millis(100),
            Feature::Surge => {
                scenario.bandwidth = Some(SURGE_BANDWIDTH);
                scenario.journal = 8 << 20;
                Feature::FastDrives.apply(scenario);
            }
            Feature::Shards => scenario.shards = &[2, 3, 4],
            Feature::Cache => scenario.cache = Some(cache_settings(false)),
            Feature::SharedCache => scenario.cache = Some(cache_settings(true)),
        }
    }
}

fn cache_settings(shared: bool) -> node::CacheSettings {
    let limits =
        cache::Limits { max_bytes: 4 << 20, max_entries: 1000, ttl: Span::secs(3600), compress: false };
    node::CacheSettings { limits, read_ahead_bytes: 0, namespace: 0, shared }
}
