//! Derives the parameters of a run from its seed.
//!
//! Each seed enables its own subset of features and faults (swarm testing). Over many seeds this reaches
//! combinations that one uniform mix would rarely produce. Several parameters use separate generators, so
//! that they do not shift the draws of the others.

use crate::counts::Fault;
use crate::faults::lying::LiarModel;
use crate::rng::Rng;
use crate::workload::layout::{CHUNK_BLOCKS, Contents, Layout};
use proto::Span;
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT, EXTENT};
use store::event::DiscardPolicy;

/// The minimum number of guest requests in a run.
pub const OPERATIONS_MIN: u64 = 2_000;
/// The minimum number of faults scheduled in a run.
pub const FAULTS_MIN: u64 = 20;
/// 1 Gbit/s in bytes per second.
pub const GIGABIT: u64 = 125_000_000;
/// The bandwidth of the scenarios that begin with a surge. The guests' small regions suffice to saturate it.
pub const SURGE_BANDWIDTH: u64 = GIGABIT / 40;
/// The usual value of `rewind`. It counts uptime, so it covers a few of the simulator's short minutes.
const REWIND_WINDOW: Span = Span::secs(8);
/// One ordinary seed in this many has a large volume. Such a seed costs as much as several others.
const LARGE_EVERY: u64 = 47;
/// One of the other ordinary seeds in this many has shares.
const SHARES_EVERY: u64 = 23;

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct Scenario {
    pub seed: u64,
    /// Each new leader has just restarted, and therefore checks the drives for a rollback of the metadata.
    pub metad_restarts: bool,
    pub nodes: usize,
    pub volumes: Vec<(Layout, RequestMix)>,
    pub sizing: VolumeSizing,
    /// The number of rewind points that the first volume gets before the faults begin.
    pub points: u32,
    /// The value of `rewind` for the volumes that keep a history.
    pub rewind_window: Span,
    pub operations: u64,
    /// The period over which requests and faults are spread.
    pub duration: Span,
    /// The enabled kinds of fault, with their relative weights.
    pub faults: Vec<(Fault, u64)>,
    pub fault_count: u64,
    /// The probability, per mille, of a fault right after a session starts serving.
    pub follow_up_fault: u64,
    /// The rate error of each node's clock, in parts per million.
    pub drift: Vec<i64>,
    pub latency: Latencies,
    /// The bytes per second that each node can send, if that is limited.
    pub bandwidth: Option<u64>,
    /// For each node, whether its drives lack a volatile cache.
    pub no_cache: Vec<bool>,
    /// The number of drives of each node.
    pub drives: Vec<usize>,
    /// The maximum duration of an event loop iteration.
    pub iteration_max: Span,
    pub meta_delay: Span,
    /// The drives are small enough for guests and snapshots to fill them.
    pub small_drives: bool,
    /// The drives hold all live data although they are small, so that a lack of space is no excuse for a failed write.
    pub data_fits: bool,
    /// For each node, the number of extents per drive if the drives are small.
    pub extents: Vec<u64>,
    /// The journal size of each drive, in bytes.
    pub journal: u64,
    /// Drives can be lost or be rolled back.
    pub drive_loss: bool,
    /// Set if some drives ignore flushes.
    pub liars: Option<Liars>,
    /// The whole cluster loses power, and one host stays off.
    pub blackout: bool,
    /// The operator keeps every refused drive for a rescue.
    pub rescues: bool,
    /// Stopped processes stay stopped for a minute.
    pub long_stops: bool,
    /// The time after which the replicas of a down node are replaced. `None` keeps the default, which no run
    /// reaches.
    pub down_out: Option<Span>,
    /// The maximum delay before a new process receives its drives, so that peers and sessions can arrive
    /// first.
    pub late_drives: Span,
    /// The maximum time for which a drive's mount stalls after a restart.
    pub slow_mounts: Span,
    pub operator: OperatorMix,
    pub redundancy: Redundancy,
    /// The duration of one scrub pass over a drive.
    pub scrub: Span,
    /// When drives discard freed extents, if they do.
    pub discard: Option<DiscardPolicy>,
    /// Set if the cluster has two pools, between which the operator moves volumes.
    pub pools: Option<Pools>,
    /// The share of volumes and clones that are encrypted, in permille, if any are.
    pub encryption: Option<u64>,
    /// Set if the nodes have a read cache.
    pub cache: Option<node::CacheSettings>,
    /// Each process draws its number of shards from these.
    pub shards: &'static [u8],
    /// Whether each guest starts on a node with a replica of its first chunk. `None` leaves that to chance.
    pub guest_has_replica: Option<bool>,
    /// A directed scenario's script takes snapshots.
    pub scripted_snapshots: bool,
    /// The setting `block_map` in bytes, unless it has its default.
    pub block_map: Option<u64>,
    /// The setting `history_memory` in bytes, unless it has its default. Some nodes get a multiple.
    pub history_memory: Option<u64>,
    /// The setting `settle_time`, unless it has its default, which no run reaches. Some nodes get a multiple.
    pub settle_time: Option<Span>,
    /// The share of the unencrypted volumes and clones that are compressed from the start, in permille.
    pub compression: u64,
    /// How often the operator turns the compression of a volume on or off.
    pub compression_changes: u64,
    /// Set if nothing in the scenario excuses a drive for running short of space. The value is `full_percent`.
    pub strict_fill: Option<u64>,
    /// How often the operator tries to grow a drive.
    pub drive_growths: u64,
    /// The guests are Kubernetes pods, which open their volumes by ticket.
    pub publications: bool,
    /// The volumes are shares, and their guests run wherever the leader orders.
    pub shares: bool,
}

/// The drives that ignore flushes.
#[derive(Clone, Copy, Debug)]
pub struct Liars {
    /// The probability, per mille, that a drive is one of them.
    share: u64,
    /// All of them are of this model. Otherwise each has its own.
    model: Option<LiarModel>,
}

/// The parameters of a scenario with pools.
#[derive(Clone, Copy, Debug)]
pub struct Pools {
    /// The nodes are in three zones, and moves also change the failure domain.
    pub zones: bool,
}

/// The numbers of copies, and whether all of them can be created at first.
#[derive(Clone, Debug)]
pub struct Redundancy {
    /// The number of copies with which each initial volume is created.
    pub copies: Vec<u8>,
    /// How often the operator changes the number of copies of a volume.
    pub changes: u64,
    /// One node is killed this long before the initial volumes are created.
    pub outage_before_creation: Option<Span>,
}

impl Redundancy {
    fn draw(seed: u64, volumes: usize) -> Redundancy {
        let mut rng = Rng::new(seed ^ 0xc0b1e5);
        let outage_before_creation = rng.permille(250).then(|| Span::millis(rng.pick(&[0, 3000])));
        let two_copies = rng.pick(&[0, 0, 500, 1000]);
        let changes = rng.pick(&[0, 0, 3, 10]);
        let copies = (0..volumes).map(|_| if rng.permille(two_copies) { 2 } else { 3 }).collect();
        Redundancy { copies, changes, outage_before_creation }
    }
}

/// The rules that determine the sizes of the initial volumes.
#[derive(Clone, Debug)]
pub struct VolumeSizing {
    /// The size of each volume in chunks, unless `ends_early` is set.
    pub chunks: u64,
    /// The size of the first volume in chunks, if it is larger than the others.
    pub large: Option<u64>,
    /// Each volume ends where its guest's region ends.
    pub ends_early: bool,
    /// A volume whose region crosses the end of the first chunk is created with one chunk and grows later.
    pub grows: bool,
}

/// The typical latencies of the data network and the drives.
#[derive(Clone, Debug)]
pub struct Latencies {
    pub net_base: Span,
    pub net_jitter: Span,
    pub disk_write: Span,
    pub disk_flush: Span,
    /// The probability, per mille, that a large write stalls.
    pub stalls: u64,
}

/// The rates of operator actions.
#[derive(Clone, Debug)]
pub struct OperatorMix {
    /// The approximate number of operator steps, most of which take a snapshot. Zero disables them.
    pub snapshots: u64,
    /// The share of snapshots, per mille, that cover all volumes as a group.
    pub groups: u64,
    /// The number of snapshots at which the operator deletes one before taking another.
    pub snapshots_max: usize,
    /// The share of operator steps, per mille, that also clone, roll back or delete a volume.
    pub clones: u64,
    /// The share of operator steps, per mille, that also resize a volume.
    pub resizes: u64,
    /// The time for which deleted volumes are retained in the trash.
    pub trash: Span,
    /// The approximate number of live migrations per volume.
    pub migrations: u64,
}

/// The faults that any seed may enable. `rare_fault_weights` adds the rare ones, and the rest occur as side effects.
const COMMON_FAULTS: &[Fault] = &[
    Fault::ProcessCrash,
    Fault::CrashBetweenEffects,
    Fault::PowerLoss,
    Fault::PowerLossAll,
    Fault::Stop,
    Fault::StopBetweenEffects,
    Fault::LinkBreak,
    Fault::LinkHalfBreak,
    Fault::DataOneWay,
    Fault::DataTwoWay,
    Fault::ControlOneWay,
    Fault::ControlTwoWay,
    Fault::Leaderless,
    Fault::MetadSlow,
    Fault::ResponseLost,
    Fault::CommandDuplicated,
    Fault::CommandLate,
    Fault::DiskSlow,
    Fault::DiskError,
    Fault::PassingDiskError,
    Fault::BitFlip,
    Fault::LostWrite,
    Fault::Misdirected,
    Fault::NetSlow,
    Fault::DriveDrained,
    Fault::ForcedAttach,
    Fault::CleanMove,
    Fault::Takeover,
    Fault::BadMetadataSector,
    Fault::DoubtAfterPause,
    Fault::PassingReadErrors,
];

/// A feature that every scenario must include, regardless of its seed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Focus {
    /// The seed alone decides.
    #[default]
    Any,
    /// The operator takes snapshots.
    Snapshots,
    /// The operator takes snapshots and creates many clones, unless the drives are small.
    Clones,
    /// metad can be lost and restored from a backup. There are no clones.
    Restores,
    /// The drives are small. There are no clones.
    Full,
    /// There are two pools, unless the drives are small or can be lost.
    Pools,
    /// The volumes are published to Kubernetes hosts. There are no clones, shrinks or metadata restores.
    Publications,
    /// The volumes are shares. There are no clones, shrinks or metadata restores.
    Shares,
    /// The first volume has thousands of chunks and, unless the metadata can be lost, hundreds of rewind points.
    Large,
    /// The whole cluster loses power, and one host stays off. There are seven nodes by default.
    Blackouts,
    /// All drives ignore flushes and lose a random part of their caches, and the whole cluster often loses power.
    Rescues,
    /// The guests mark blocks as lost, as a restore of a damaged backup does. There are no clones.
    Marks,
}

impl Focus {
    /// Adjusts the drawn snapshot and clone rates to this focus.
    fn adjust(self, small_drives: bool, snapshots: u64, clones: u64) -> (u64, u64) {
        // Small drives have no capacity for additional volumes.
        let clones = match (small_drives, snapshots) {
            _ if matches!(self, Focus::Restores | Focus::Publications | Focus::Shares | Focus::Marks) => 0,
            (true, _) => 0,
            _ if self == Focus::Clones => 700,
            (_, 0) => 0,
            _ => clones,
        };
        let snapshots = if clones > 0 { snapshots.max(12) } else { snapshots };
        match self {
            Focus::Any
            | Focus::Restores
            | Focus::Full
            | Focus::Pools
            | Focus::Publications
            | Focus::Shares
            | Focus::Rescues
            | Focus::Marks
            | Focus::Blackouts => (snapshots, clones),
            Focus::Snapshots | Focus::Clones | Focus::Large => (snapshots.max(4), clones),
        }
    }
}

impl Scenario {
    /// Draws a random scenario. With `shards`, its processes always have several shards.
    pub fn draw(seed: u64, nodes: Option<usize>, focus: Focus, shards: bool) -> Scenario {
        let is_ordinary = focus == Focus::Any;
        let focus = match focus {
            Focus::Any if seed.is_multiple_of(LARGE_EVERY) => Focus::Large,
            Focus::Any if seed.is_multiple_of(SHARES_EVERY) => Focus::Shares,
            _ => focus,
        };
        let nodes = nodes.or((focus == Focus::Blackouts).then_some(7));
        let bandwidths =
            [None, None, None, Some(GIGABIT), Some(GIGABIT), Some(GIGABIT / 10), Some(SURGE_BANDWIDTH)];
        let bandwidth = Rng::new(seed ^ 0xba2d).pick(&bandwidths);
        let mut scenario =
            Scenario { bandwidth, ..Scenario::draw_with_unlimited_network(seed, nodes, focus) };
        if bandwidth == Some(SURGE_BANDWIDTH) {
            // During the surge, no drive may give a real reason to drop it.
            scenario.latency.stalls = 0;
            scenario.late_drives = Span(0);
            scenario.journal = 8 << 20;
            scenario.redundancy.outage_before_creation = None;
        }
        scenario.add_liars(focus);
        scenario.add_pools(focus);
        scenario.add_encryption();
        scenario.add_cache();
        scenario.add_shards(shards);
        scenario.add_map_limit();
        scenario.add_packing(focus);
        scenario.add_drive_growths();
        scenario.publications = focus == Focus::Publications;
        scenario.shares = focus == Focus::Shares;
        if scenario.publications || scenario.shares {
            scenario.keep_claims();
        }
        if focus == Focus::Marks {
            let share = Rng::new(seed ^ 0x1057).pick(&[5, 20, 60]);
            scenario.volumes.iter_mut().for_each(|(_, mix)| mix.marks = share);
        }
        scenario.add_blackout(focus);
        if focus == Focus::Large {
            if is_ordinary {
                scenario.add_size_and_age(&[1024, 2048], &[200, 400]);
            } else {
                scenario.add_size_and_age(&[1024, 2048, 6144], &[200, 720, 1440]);
            }
        }
        scenario
    }

    /// Returns the base of the directed scenarios: three nodes, one small volume, and neither faults nor optional features.
    ///
    /// The cost of a run depends on its events, not on its virtual time. The drives and the network are therefore slow, so
    /// that even a few requests overlap with each other and with every fault.
    pub fn quiet(seed: u64) -> Scenario {
        let mix = RequestMix {
            read: 20,
            write: 60,
            discard: 5,
            zeroes: 0,
            no_hole: 0,
            marks: 0,
            flush: 2,
            map: 0,
            fua: 0,
            sub_block: 0,
            depth: 8,
            writers: 6,
            longest: 4,
            extents: 50,
            contents: Contents::Empty,
        };
        Scenario {
            seed,
            metad_restarts: false,
            nodes: 3,
            volumes: vec![(Layout { family: 1, first: 0, blocks: 64, sub_block: 2 }, mix)],
            sizing: VolumeSizing { chunks: 1, large: None, ends_early: false, grows: false },
            points: 0,
            rewind_window: REWIND_WINDOW,
            operations: 40,
            duration: Span::secs(1),
            faults: vec![],
            fault_count: 0,
            follow_up_fault: 0,
            drift: vec![0; 3],
            latency: Latencies {
                net_base: Span::millis(2),
                net_jitter: Span::millis(2),
                disk_write: Span::millis(5),
                disk_flush: Span::millis(10),
                stalls: 0,
            },
            bandwidth: None,
            no_cache: vec![false; 3],
            drives: vec![1; 3],
            iteration_max: Span::micros(50),
            meta_delay: Span::millis(5),
            small_drives: false,
            data_fits: false,
            extents: vec![],
            journal: 1 << 20,
            drive_loss: false,
            liars: None,
            blackout: false,
            rescues: false,
            long_stops: false,
            down_out: None,
            late_drives: Span(0),
            slow_mounts: Span(0),
            operator: OperatorMix {
                snapshots: 0,
                groups: 0,
                snapshots_max: 3,
                clones: 0,
                resizes: 0,
                trash: Span(0),
                migrations: 0,
            },
            redundancy: Redundancy { copies: vec![3], changes: 0, outage_before_creation: None },
            scrub: Span::secs(20),
            discard: None,
            pools: None,
            encryption: None,
            cache: None,
            shards: &[1],
            guest_has_replica: None,
            scripted_snapshots: false,
            block_map: None,
            history_memory: None,
            settle_time: None,
            compression: 0,
            compression_changes: 0,
            strict_fill: None,
            drive_growths: 0,
            publications: false,
            shares: false,
        }
    }

    /// Adds pools to some scenarios. Small drives have no space for a move, and the replacement of a lost drive would
    /// be in the default pool.
    fn add_pools(&mut self, focus: Focus) {
        let mut rng = Rng::new(self.seed ^ 0x9001);
        if (rng.permille(250) || focus == Focus::Pools)
            && !self.small_drives
            && !self.drive_loss
            && self.liars.is_none()
        {
            // Three zones cannot hold the four copies that the operator may choose.
            self.pools = Some(Pools { zones: rng.permille(700) && self.redundancy.changes == 0 });
            self.drives.fill(2);
        }
    }

    /// Gives half of the scenarios a block map that even the guests' small regions fill. A scenario with a surge keeps
    /// the default, because waiting for the cleaner would be a real reason to drop a drive.
    fn add_map_limit(&mut self) {
        let mut rng = Rng::new(self.seed ^ 0xb10c);
        if rng.permille(580) && self.bandwidth != Some(SURGE_BANDWIDTH) {
            self.block_map = Some(rng.pick(&[512, 1 << 10, 2 << 10, 4 << 10, 16 << 10, 64 << 10]));
        }
    }

    /// Lets data settle during most runs, compresses volumes in half of them, and makes the history memory scarce in some.
    /// A surge has none of this, for the same reason as above.
    fn add_packing(&mut self, focus: Focus) {
        let mut rng = Rng::new(self.seed ^ 0x9ac4);
        if self.bandwidth == Some(SURGE_BANDWIDTH) || !rng.permille(750) {
            return;
        }
        self.settle_time = Some(Span::millis(rng.pick(&[30, 200, 200, 1000, 4000])));
        if rng.permille(700) {
            self.compression = rng.pick(&[0, 600, 1000, 1000]);
            self.compression_changes = rng.pick(&[0, 3, 12]).max(u64::from(self.compression == 0));
        }
        // metad would shorten the history whose length the large seeds are about.
        if rng.permille(450) && focus != Focus::Large {
            self.history_memory = Some(rng.pick(&[512, 2 << 10, 8 << 10]));
        }
    }

    /// Returns the factor by which a node's settle time and history memory exceed the settings. The replicas of a chunk
    /// thus store the same data in different forms.
    pub fn packing_factor(&self, node: usize) -> u64 {
        Rng::new(self.seed ^ 0xfac7 ^ (node as u64) << 32).pick(&[1, 1, 2, 5])
    }

    /// Lets drives grow in some scenarios. Small drives are favored, because only they are sure to use the added space.
    fn add_drive_growths(&mut self) {
        let mut rng = Rng::new(self.seed ^ 0x620f);
        if rng.permille(if self.small_drives { 400 } else { 150 }) {
            self.drive_growths = rng.pick(&[2, 5, 12]);
        }
    }

    /// Removes what does not suit published volumes. metad refuses an operator's migration of such a volume, and both a
    /// shrink and a metadata restore may end a claim that CLAIM expects to stand.
    fn keep_claims(&mut self) {
        self.operator.migrations = 0;
        self.operator.resizes = 0;
        self.faults.retain(|(fault, _)| *fault != Fault::MetadRestored);
    }

    /// Adds a blackout to a third of the scenarios that shorten the wait for a host, or with that focus to every scenario.
    fn add_blackout(&mut self, focus: Focus) {
        let mut rng = Rng::new(self.seed ^ 0xb1ac);
        if focus == Focus::Blackouts {
            self.down_out = Some(Span::secs(rng.within(5, 12)));
            self.blackout = true;
        } else {
            self.blackout = self.down_out.is_some() && rng.permille(330);
        }
    }

    /// Lets some or all drives of some scenarios ignore flushes.
    fn add_liars(&mut self, focus: Focus) {
        let mut rng = Rng::new(self.seed ^ 0x11a5);
        if focus == Focus::Rescues {
            let model = LiarModel { delay: Span::millis(rng.pick(&[200, 1000])), reorders: 1000 };
            self.liars = Some(Liars { share: 1000, model: Some(model) });
            self.no_cache.fill(false);
            self.rescues = true;
            self.faults
                .push((Fault::PowerLossAll, self.faults.iter().map(|(_, weight)| weight).sum::<u64>() / 3));
        } else if rng.permille(if focus == Focus::Blackouts { 500 } else { 250 }) {
            let share = rng.pick(&[200, 350, 350, 600, 1000]);
            self.liars = Some(Liars { share, model: rng.permille(500).then(|| draw_liar_model(&mut rng)) });
        }
    }

    /// Returns the model of one of a node's first drives, if that drive ignores flushes.
    pub fn liar_model(&self, node: usize, disk: usize) -> Option<LiarModel> {
        let liars = self.liars?;
        let mut rng = Rng::new(self.seed ^ 0x11a5 ^ (node as u64 + 1) << 32 ^ (disk as u64) << 48);
        rng.permille(liars.share).then(|| liars.model.unwrap_or_else(|| draw_liar_model(&mut rng)))
    }

    /// Makes the first volume large and old, with one of the given numbers of chunks and of rewind points.
    fn add_size_and_age(&mut self, chunks: &[u64], points: &[u32]) {
        let mut rng = Rng::new(self.seed ^ 0x01da6e);
        self.sizing.large = Some(rng.pick(chunks));
        // LIVE allows a fixed time, in which the slowest hardware could not repair thousands of chunks.
        self.bandwidth = self.bandwidth.map(|rate| rate.max(GIGABIT));
        self.meta_delay = self.meta_delay.min(Span::millis(1));
        self.latency.net_jitter = self.latency.net_jitter.min(Span::micros(300));
        self.latency.disk_write = self.latency.disk_write.min(Span::micros(200));
        self.latency.disk_flush = self.latency.disk_flush.min(Span::micros(500));
        self.latency.stalls = 0;

        // After a restore of the metadata, the history would wait for a review.
        if self.faults.iter().any(|(fault, _)| *fault == Fault::MetadRestored) {
            return;
        }
        self.points = rng.pick(points);
        // The points expire either gradually during the faults, or all at once after them.
        let gradual = Span::millis(10 * u64::from(self.points) + self.duration.as_millis() / 4);
        self.rewind_window = rng.pick(&[gradual, Span::secs(86_400)]);
    }

    /// Makes some volumes of some scenarios encrypted.
    fn add_encryption(&mut self) {
        let mut rng = Rng::new(self.seed ^ 0xae5);
        self.encryption = rng.permille(400).then(|| rng.pick(&[500, 1000]));
    }

    /// Gives the processes of some scenarios several shards, or with `always` of every scenario.
    fn add_shards(&mut self, always: bool) {
        let mut rng = Rng::new(self.seed ^ 0x54a2d);
        if rng.permille(300) || always {
            self.shards = rng.pick(&[&[2][..], &[2], &[1, 2, 3], &[2, 3, 4]]);
        }
    }

    /// Returns the number of shards of a node's process, which may change with each restart.
    pub fn shard_count(&self, node: proto::NodeId, process: u64) -> u8 {
        Rng::new(self.seed ^ u64::from(node.0) << 32 ^ process << 48).pick(self.shards)
    }

    /// Gives the nodes of some scenarios a read cache, often one that is too small for the data.
    fn add_cache(&mut self) {
        let mut rng = Rng::new(self.seed ^ 0xcac4e);
        self.cache =
            rng.permille(if self.operator.clones > 0 { 800 } else { 600 }).then(|| node::CacheSettings {
                limits: cache::Limits {
                    max_bytes: rng.pick(&[256 << 10, 4 << 20, 128 << 20]),
                    max_entries: rng.pick(&[5, 1_000_000, 1_000_000]),
                    ttl: Span::secs(rng.pick(&[2, 3600, 3600])),
                    compress: rng.permille(300),
                },
                read_ahead_bytes: rng.pick(&[0, 128 << 10, 1 << 20]),
                namespace: 0,
                // Only clones get hits in the shared cache, and rarely.
                shared: rng.permille(if self.operator.clones > 0 { 900 } else { 500 }),
            });
    }

    fn draw_with_unlimited_network(seed: u64, nodes: Option<usize>, focus: Focus) -> Scenario {
        let mut rng = Rng::new(seed);
        let nodes = nodes.unwrap_or_else(|| rng.pick(&[3, 3, 3, 4, 4, 5, 7]));
        let count = rng.pick(&[2, 2, 2, 3]);
        let chunks = rng.within(2, 3);
        let mut volumes: Vec<_> = (1..=count).map(|n| (layout(n, &mut rng), draw_mix(&mut rng))).collect();
        let no_hole = Rng::new(!seed).pick(&[0, 0, 0, 500]);
        volumes.iter_mut().for_each(|(_, mix)| mix.no_hole = no_hole);
        let mut feature_rng = Rng::new(seed ^ 0x5a17);
        let snapshots = feature_rng.pick(&[0, 4, 12, 12, 40]);
        let groups = feature_rng.pick(&[0, 200, 500]);
        let snapshots_max = feature_rng.pick(&[2, 4, 8]);
        let clones = feature_rng.pick(&[0, 0, 200, 400, 700]);
        let small_drives =
            (rng.permille(200) && !matches!(focus, Focus::Large | Focus::Blackouts)) || focus == Focus::Full;
        // Half of the seeds with metadata loss have no snapshots, so that their volumes can grow.
        let restores = Rng::new(seed ^ 0xbac4).permille(250) || focus == Focus::Restores;
        let snapshots = if restores && seed.is_multiple_of(2) { 0 } else { snapshots };
        let (snapshots, clones) = focus.adjust(small_drives, snapshots, clones);
        let map = feature_rng.pick(&[0, 2, 6]);
        if clones > 0 {
            volumes.iter_mut().for_each(|(_, mix)| mix.map = map);
        }
        let trash = Span::secs(feature_rng.pick(&[0, 4, 15, 86_400]));
        let ends_early = clones > 0 && feature_rng.permille(500);
        let two_drives = feature_rng.pick(&[0, 0, 300, 700]);
        let mut drive_rng = Rng::new(seed ^ 0xf0_11);
        let min_extents = draw_min_extents(&volumes, &mut drive_rng);
        let extents: Vec<u64> = (0..nodes).map(|_| min_extents + drive_rng.below(min_extents / 2)).collect();
        let long_stops = drive_rng.permille(100);
        let drive_loss = drive_rng.permille(300);
        let restores = restores && clones == 0;
        let cuts = [0xc070, 0x1e55].map(|salt| Rng::new(seed ^ salt).permille(250));
        // Growth excludes snapshots, because a snapshot taken before it would not cover the whole region.
        let grows = snapshots == 0 && (restores || Rng::new(seed ^ 0x9407).permille(600));
        let drifting = rng.permille(700);
        let down_out = rng.permille(300).then(|| Span::secs(rng.within(5, 12)));
        // With fewer nodes, two that are down are a mass failure, and nothing is rebuilt.
        let stranding = (down_out.is_some() && nodes >= 6).then_some((Fault::CorruptionStranded, 100));
        let drift = |r: &mut Rng| i64::try_from(r.below(4001)).expect("the value is small") - 2000;
        Scenario {
            seed,
            metad_restarts: Rng::new(seed ^ 0xa1a2).permille(500),
            nodes,
            redundancy: Redundancy::draw(seed, volumes.len()),
            volumes,
            sizing: VolumeSizing { chunks, large: None, ends_early, grows },
            points: 0,
            rewind_window: REWIND_WINDOW,
            operations: OPERATIONS_MIN + rng.below(100),
            duration: Span::secs(rng.within(10, 36)),
            faults: common_fault_weights(&mut rng)
                .into_iter()
                .chain(rare_fault_weights(small_drives, drive_loss, restores, cuts))
                .chain(stranding)
                .collect(),
            fault_count: FAULTS_MIN + rng.below(15),
            follow_up_fault: rng.pick(&[0, 0, 0, 150, 500]),
            drift: (0..nodes).map(|_| if drifting { drift(&mut rng) } else { 0 }).collect(),
            latency: draw_latencies(seed, &mut rng),
            bandwidth: None,
            no_cache: (0..nodes).map(|_| rng.permille(150)).collect(),
            drives: (0..nodes).map(|_| 1 + usize::from(feature_rng.permille(two_drives))).collect(),
            iteration_max: Span::micros(rng.pick(&[1, 10, 50])),
            meta_delay: Span::micros(rng.pick(&[300, 1000, 5000, 30_000])),
            small_drives,
            data_fits: false,
            extents,
            journal: rng.pick(&[1 << 18, 1 << 19, 1 << 20, 8 << 20]),
            drive_loss,
            liars: None,
            blackout: false,
            rescues: false,
            long_stops,
            down_out,
            late_drives: Span::millis(rng.pick(&[0, 0, 20, 400, 6000])),
            slow_mounts: Span::millis(Rng::new(seed ^ 0x510e).pick(&[0, 0, 300, 1500, 8000])),
            scrub: Span::secs(feature_rng.pick(&[4, 10, 20])),
            discard: draw_discard(seed),
            pools: None,
            encryption: None,
            cache: None,
            shards: &[1],
            guest_has_replica: None,
            scripted_snapshots: false,
            block_map: None,
            history_memory: None,
            settle_time: None,
            compression: 0,
            compression_changes: 0,
            strict_fill: None,
            drive_growths: 0,
            publications: false,
            shares: false,
            operator: OperatorMix {
                snapshots,
                groups,
                snapshots_max,
                clones,
                trash,
                resizes: Rng::new(seed ^ 0x512e).pick(&[0, 0, 100, 300]),
                migrations: Rng::new(seed ^ 0x6f1e).pick(&[0, 0, 2, 10]),
            },
        }
    }

    /// Returns for how long the guests saturate the network before the first fault. See `properties::load`.
    pub fn surge(&self) -> Span {
        Span::secs(if self.bandwidth == Some(SURGE_BANDWIDTH) { 6 } else { 0 })
    }

    /// Returns whether the run takes snapshots, which clones also require.
    pub fn has_views(&self) -> bool {
        self.operator.snapshots > 0 || self.scripted_snapshots
    }
    /// Returns the size in bytes of each of a node's drives.
    pub fn drive(&self, node: usize) -> u64 {
        if !self.small_drives {
            // A drive has a record for each 128 KiB, so 16 branches of a large volume fit on one.
            return (128 + 2 * self.sizing.large.unwrap_or(0)) << 20;
        }
        // Guests cannot use the store's emergency reserve, which is two extents on a drive of this size.
        let usable = self.extents[node] + 2;
        let suffices = |size: &u64| {
            store::layout::Layout::for_size(*size, Some(self.journal))
                .is_ok_and(|layout| u64::from(layout.usable_extents()) >= usable)
        };
        (self.journal + usable * EXTENT as u64..)
            .step_by(EXTENT)
            .find(suffices)
            .expect("the range has no end")
    }
    /// Returns the size in bytes with which the volume for this region is created.
    pub fn initial_size(&self, layout: &Layout) -> u64 {
        let crosses = layout.first < CHUNK_BLOCKS && layout.first + layout.blocks > CHUNK_BLOCKS;
        if self.sizing.grows && crosses { CHUNK_BLOCKS * BLOCK as u64 } else { self.bytes_of(layout) }
    }
    /// Returns the size in bytes of the volume for this region after it has grown.
    pub fn bytes_of(&self, layout: &Layout) -> u64 {
        let blocks = if let Some(chunks) = self.sizing.large.filter(|_| layout.family == 1) {
            chunks * CHUNK_BLOCKS
        } else if self.sizing.ends_early {
            layout.first + layout.blocks
        } else {
            self.sizing.chunks * CHUNK_BLOCKS
        };
        (blocks * BLOCK as u64).max(1 << 20)
    }
}

fn draw_liar_model(rng: &mut Rng) -> LiarModel {
    LiarModel {
        delay: Span::millis(rng.pick(&[0, 200, 1000, 1000, 3000])),
        reorders: rng.pick(&[0, 0, 300, 1000]),
    }
}

/// Draws a discard policy with a short delay, so that discards race with allocations and faults.
fn draw_discard(seed: u64) -> Option<DiscardPolicy> {
    let mut rng = Rng::new(seed ^ 0xd15c);
    let bytes_per_sec = rng.pick(&[0_u64, 8 << 20, 256 << 20]).try_into().ok()?;
    Some(DiscardPolicy { bytes_per_sec, delay: Span::millis(rng.pick(&[1, 50, 1000])) })
}

fn draw_latencies(seed: u64, rng: &mut Rng) -> Latencies {
    Latencies {
        net_base: Span::micros(rng.pick(&[20, 50, 100, 500])),
        net_jitter: Span::micros(rng.pick(&[10, 50, 300, 3000])),
        disk_write: Span::micros(rng.pick(&[20, 60, 200, 2000])),
        disk_flush: Span::micros(rng.pick(&[100, 500, 3000, 30_000])),
        stalls: Rng::new(seed ^ 0x57a1).pick(&[0, 0, 30, 300]),
    }
}

/// Draws the minimum number of extents of a small drive. It is usually proportional to the guests' regions,
/// because a fixed size is seldom filled. All volumes fit once their snapshots are deleted.
fn draw_min_extents(volumes: &[(Layout, RequestMix)], rng: &mut Rng) -> u64 {
    let written: u64 = volumes.iter().map(|(layout, _)| layout.blocks / u64::from(BLOCKS_PER_EXTENT)).sum();
    let proportional = written * 3 / 2 + 8;
    rng.pick(&[80, proportional, proportional, proportional, 400])
}

fn layout(family: u32, rng: &mut Rng) -> Layout {
    // The region either straddles the first chunk boundary or lies within the first chunk.
    let blocks = rng.pick(&[64, 96, 256]);
    let first = if rng.permille(600) { CHUNK_BLOCKS - blocks / 2 / 16 * 16 } else { 16 * rng.below(64) };
    Layout { family, first, blocks, sub_block: rng.pick(&[2, 4, 16]) }
}

/// Draws a guest's request mix.
pub fn draw_mix(rng: &mut Rng) -> RequestMix {
    let depth = usize::try_from(rng.pick(&[1, 4, 16, 32])).expect("the value is small");
    RequestMix {
        read: rng.within(10, 50),
        write: rng.within(20, 60),
        discard: rng.pick(&[0, 4, 10, 20]),
        zeroes: rng.pick(&[0, 2, 8]),
        no_hole: 0,
        marks: 0,
        flush: rng.pick(&[1, 4, 12]),
        map: 0,
        fua: rng.pick(&[0, 30, 200]),
        sub_block: rng.pick(&[50, 150, 400]),
        depth,
        writers: rng.pick(&[1, depth.div_ceil(4), depth, depth]),
        longest: rng.pick(&[8, 16, 64]),
        extents: rng.pick(&[0, 100, 400]),
        contents: Contents::Mixed,
    }
}

/// Returns the weights of the faults that only some scenarios enable.
fn rare_fault_weights(
    small_drives: bool,
    drive_loss: bool,
    restores: bool,
    [cuts, narrow]: [bool; 2],
) -> Vec<(Fault, u64)> {
    let of_drives = [(Fault::DriveLost, 16), (Fault::RolledBack, 16)];
    let all = of_drives.into_iter().filter(|_| drive_loss);
    let all = all.chain(cuts.then_some((Fault::Isolate, 30)));
    let all = all.chain(narrow.then_some((Fault::MtuBlackHole, 30)));
    let all = all.chain(restores.then_some((Fault::MetadRestored, 40)));
    all.chain(small_drives.then_some((Fault::FullThresholdLowered, 16))).collect()
}

/// Draws the weights of the common faults. About a third are disabled, and a few are strongly favored.
fn common_fault_weights(rng: &mut Rng) -> Vec<(Fault, u64)> {
    let mut weights: Vec<(Fault, u64)> = vec![];
    for f in COMMON_FAULTS {
        let weight = match rng.below(6) {
            0 | 1 => 0,
            2 | 3 => 4,
            4 => 10,
            _ => 24,
        };
        let scale = match f {
            Fault::PowerLossAll => 1,
            Fault::ProcessCrash | Fault::PowerLoss | Fault::CrashBetweenEffects => 3,
            _ => 2,
        };
        if weight > 0 {
            weights.push((*f, weight * scale));
        }
    }
    if weights.len() < 3 { common_fault_weights(rng) } else { weights }
}

/// The request mix of one guest. Fields named after a request type are relative weights.
#[derive(Clone, Debug)]
pub struct RequestMix {
    pub read: u64,
    pub write: u64,
    pub discard: u64,
    pub zeroes: u64,
    /// The share of zeroing requests, per mille, that keep their space allocated.
    pub no_hole: u64,
    /// The share of requests, per mille, that mark blocks as lost.
    pub marks: u64,
    pub flush: u64,
    /// The weight of block status and changed-blocks queries.
    pub map: u64,
    /// The share of modifying requests, per mille, that set FUA.
    pub fua: u64,
    /// The share of requests, per mille, that address sectors instead of whole blocks.
    pub sub_block: u64,
    /// The maximum number of requests in flight.
    pub depth: usize,
    /// The maximum number of modifying requests in flight. Reads continue while these are blocked.
    pub writers: usize,
    /// The maximum request length, in blocks.
    pub longest: u64,
    /// The share of requests, per mille, that cover whole aligned extents.
    pub extents: u64,
    /// How far the written blocks can be compressed.
    pub contents: Contents,
}
