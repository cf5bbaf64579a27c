//! What a seed is about: each draws its own mix, so that over many seeds every combination comes.

use crate::counts::Fault;
pub use crate::guest::Taste;
use crate::layout::{CHUNK_BLOCKS, Layout};
use crate::rng::Rng;
use proto::Span;
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT, VOLUME_SIZE_MIN};

/// Guest operations and faults of a seed, at least.
pub const OPERATIONS: u64 = 2_000;
pub const FAULTS: u64 = 20;

#[derive(Clone, Debug)]
pub struct Swarm {
    pub seed: u64,
    pub nodes: usize,
    pub volumes: Vec<(Layout, Taste)>,
    /// Chunks of each volume; or it ends with its region.
    chunks: u64,
    ends_early: bool,
    /// A volume whose region crosses the first chunk's end is made without the others, and grows.
    grows: bool,
    pub operations: u64,
    /// Time in which the operations and faults are spread.
    pub span: Span,
    /// Kinds of faults and how much this seed likes each.
    pub faults: Vec<(Fault, u64)>,
    pub fault_count: u64,
    /// Of a thousand: a session's first service is followed by another fault at once.
    pub aftershock: u64,
    /// Parts in a million by which each node's clock is fast (or slow).
    pub drift: Vec<i64>,
    pub net_base: Span,
    pub net_jitter: Span,
    pub disk_write: Span,
    pub disk_flush: Span,
    pub stalls: u64,
    /// Drives without a volatile cache.
    pub no_cache: Vec<bool>,
    /// Drives of each node.
    pub drives: Vec<usize>,
    /// Turns of a node's loop are this long at most.
    pub turn: Span,
    pub meta_delay: Span,
    /// The drives hold little: guests and snapshots fill them.
    pub tight: bool,
    /// Extents of each node's drives then.
    extents: Vec<u64>,
    /// Bytes of the drives' journals.
    pub journal: u64,
    /// Drives are lost for good, or are not what they were.
    pub drives_go: bool,
    /// Processes are stopped for a minute, too.
    pub long_stops: bool,
    /// Placed anew after so long; none: never within a seed.
    pub down_out: Option<Span>,
    /// A process that starts is handed its drives up to so much later: peers and sessions are there before them.
    pub late_drives: Span,
    /// How often the operator turns to snapshots; 0: never. Of a thousand: a group. And how many are kept at most.
    pub snapshots: u64,
    pub groups: u64,
    pub snapshots_kept: usize,
    /// Of a thousand of the operator's turns: clones, rollbacks, deletions of volumes.
    pub clones: u64,
    /// ... and other sizes of volumes.
    pub resizes: u64,
    /// Deleted volumes rest so long.
    pub trash: Span,
    /// A drive is read as a whole in so long.
    pub scrub: Span,
    /// How often each volume's guest is migrated live; 0: never.
    pub migrations: u64,
}

/// Faults that a seed draws; the others of the table happen along with these.
const DRAWN: &[Fault] = &[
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
    Fault::AnswerLost,
    Fault::CommandDoubled,
    Fault::CommandLate,
    Fault::DiskSlow,
    Fault::DiskError,
    Fault::Rot,
    Fault::LostWrite,
    Fault::Misdirected,
    Fault::NetSlow,
    Fault::DriveEmptied,
    Fault::ForcedAttach,
    Fault::CleanMove,
    Fault::Takeover,
];

/// What the operator does in every seed, whatever is drawn.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Surely {
    #[default]
    Nothing,
    /// Makes snapshots.
    Snapshots,
    /// Makes many clones, and snapshots.
    Clones,
    /// Restores metads from backups, and makes no clones.
    Restores,
    /// Has drives that hold little, and makes no clones.
    Full,
}

impl Surely {
    /// How often the operator makes snapshots, and clones.
    fn adjust(self, tight: bool, snapshots: u64, clones: u64) -> (u64, u64) {
        // Drives that hold little have no room for more volumes.
        let clones = match (tight, snapshots) {
            _ if self == Surely::Restores => 0,
            (true, _) => 0,
            _ if self == Surely::Clones => 700,
            (_, 0) => 0,
            _ => clones,
        };
        let snapshots = if clones > 0 { snapshots.max(12) } else { snapshots };
        match self {
            Surely::Nothing | Surely::Restores | Surely::Full => (snapshots, clones),
            Surely::Snapshots | Surely::Clones => (snapshots.max(4), clones),
        }
    }
}

impl Swarm {
    #[must_use]
    pub fn draw(seed: u64, nodes: Option<usize>, surely: Surely) -> Swarm {
        let mut rng = Rng::new(seed);
        let nodes = nodes.unwrap_or_else(|| rng.pick(&[3, 3, 3, 4, 4, 5, 7]));
        let count = rng.pick(&[2, 2, 2, 3]);
        let chunks = rng.within(2, 3);
        let mut volumes: Vec<_> = (1..=count).map(|n| (layout(n, &mut rng), taste(&mut rng))).collect();
        // A draw of its own: it moves none of the others.
        let no_hole = Rng::new(!seed).pick(&[0, 0, 0, 500]);
        volumes.iter_mut().for_each(|(_, taste)| taste.no_hole = no_hole);
        // ... nor do these.
        let mut own = Rng::new(seed ^ 0x5a17);
        let snapshots = own.pick(&[0, 4, 12, 12, 40]);
        let (groups, snapshots_kept) = (own.pick(&[0, 200, 500]), own.pick(&[2, 4, 8]));
        let clones = own.pick(&[0, 0, 200, 400, 700]);
        let tight = rng.permille(200) || surely == Surely::Full;
        // Where metads are restored half of the seeds have no snapshots: there volumes grow.
        let restores = Rng::new(seed ^ 0xbac4).permille(250) || surely == Surely::Restores;
        let snapshots = if restores && seed.is_multiple_of(2) { 0 } else { snapshots };
        let (snapshots, clones) = surely.adjust(tight, snapshots, clones);
        let map = own.pick(&[0, 2, 6]);
        if clones > 0 {
            volumes.iter_mut().for_each(|(_, taste)| taste.map = map);
        }
        let trash = Span::secs(own.pick(&[0, 4, 15, 86_400]));
        let ends_early = clones > 0 && own.permille(500);
        let two_drives = own.pick(&[0, 0, 300, 700]);
        // Draws of their own, again: extents of each node's drives.
        let mut small = Rng::new(seed ^ 0xf0_11);
        let least = least_extents(&volumes, &mut small);
        let extents: Vec<u64> = (0..nodes).map(|_| least + small.below(least / 2)).collect();
        let (long_stops, drives_go) = (small.permille(100), small.permille(300));
        let restores = restores && clones == 0;
        let cuts = [0xc070, 0x1e55].map(|own| Rng::new(seed ^ own).permille(250));
        // (Views of a smaller volume would have an end of their own.)
        let grows = snapshots == 0 && (restores || Rng::new(seed ^ 0x9407).permille(600));
        let drifting = rng.permille(700);
        let drift = |r: &mut Rng| i64::try_from(r.below(4001)).expect("small") - 2000;
        Swarm {
            seed,
            nodes,
            volumes,
            chunks,
            ends_early,
            grows,
            operations: OPERATIONS + rng.below(100),
            span: Span::secs(rng.within(10, 36)),
            faults: likes(&mut rng).into_iter().chain(more(tight, drives_go, restores, cuts)).collect(),
            fault_count: FAULTS + rng.below(15),
            aftershock: rng.pick(&[0, 0, 0, 150, 500]),
            drift: (0..nodes).map(|_| if drifting { drift(&mut rng) } else { 0 }).collect(),
            net_base: Span::micros(rng.pick(&[20, 50, 100, 500])),
            net_jitter: Span::micros(rng.pick(&[10, 50, 300, 3000])),
            disk_write: Span::micros(rng.pick(&[20, 60, 200, 2000])),
            disk_flush: Span::micros(rng.pick(&[100, 500, 3000, 30_000])),
            no_cache: (0..nodes).map(|_| rng.permille(150)).collect(),
            drives: (0..nodes).map(|_| 1 + usize::from(own.permille(two_drives))).collect(),
            turn: Span::micros(rng.pick(&[1, 10, 50])),
            meta_delay: Span::micros(rng.pick(&[300, 1000, 5000, 30_000])),
            tight,
            extents,
            journal: rng.pick(&[1 << 19, 1 << 20, 2 << 20, 8 << 20]),
            drives_go,
            long_stops,
            down_out: rng.permille(300).then(|| Span::secs(rng.within(5, 12))),
            late_drives: Span::millis(rng.pick(&[0, 0, 20, 400, 6000])),
            snapshots,
            groups,
            snapshots_kept,
            clones,
            trash,
            scrub: Span::secs(own.pick(&[4, 10, 20])),
            // Draws of their own, too.
            stalls: Rng::new(seed ^ 0x57a1).pick(&[0, 0, 30, 300]),
            resizes: Rng::new(seed ^ 0x512e).pick(&[0, 0, 100, 300]),
            migrations: Rng::new(seed ^ 0x6f1e).pick(&[0, 0, 2, 10]),
        }
    }

    /// Somebody makes snapshots, or clones.
    #[must_use]
    pub fn has_views(&self) -> bool {
        self.snapshots > 0
    }
    /// Bytes of each drive of a node.
    #[must_use]
    pub fn drive(&self, node: usize) -> u64 {
        // Beside the extents there is the journal with its index, and half a MiB of tables.
        let others = self.journal / 16 * 17 + (1 << 19);
        if self.tight {
            others + self.extents[node] * u64::from(BLOCKS_PER_EXTENT) * BLOCK as u64
        } else {
            128 << 20
        }
    }
    /// Bytes of a volume that is made for this region; it may have to grow.
    #[must_use]
    pub fn first_bytes_of(&self, layout: &Layout) -> u64 {
        let crosses = layout.first < CHUNK_BLOCKS && layout.first + layout.blocks > CHUNK_BLOCKS;
        if self.grows && crosses { CHUNK_BLOCKS * BLOCK as u64 } else { self.bytes_of(layout) }
    }
    /// ... once it has.
    #[must_use]
    pub fn bytes_of(&self, layout: &Layout) -> u64 {
        let blocks = if self.ends_early { layout.first + layout.blocks } else { self.chunks * CHUNK_BLOCKS };
        (blocks * BLOCK as u64).max(VOLUME_SIZE_MIN)
    }
}

/// Extents of a drive that holds little. Mostly measured by what the guests write to: a fixed number is seldom filled.
/// All volumes always fit once their snapshots are gone.
fn least_extents(volumes: &[(Layout, Taste)], rng: &mut Rng) -> u64 {
    let written: u64 = volumes.iter().map(|(layout, _)| layout.blocks / u64::from(BLOCKS_PER_EXTENT)).sum();
    let snug = written * 3 / 2 + 8;
    rng.pick(&[80, snug, snug, snug, 400])
}

fn layout(family: u32, rng: &mut Rng) -> Layout {
    // Across the border of the first two chunks, or within the first.
    let blocks = rng.pick(&[64, 96, 256]);
    let first = if rng.permille(600) { CHUNK_BLOCKS - blocks / 2 / 16 * 16 } else { 16 * rng.below(64) };
    Layout { family, first, blocks, fine: rng.pick(&[2, 4, 16]) }
}

/// What a guest likes.
pub fn taste(rng: &mut Rng) -> Taste {
    let depth = usize::try_from(rng.pick(&[1, 4, 16, 32])).expect("small");
    Taste {
        read: rng.within(10, 50),
        write: rng.within(20, 60),
        discard: rng.pick(&[0, 4, 10, 20]),
        zeroes: rng.pick(&[0, 2, 8]),
        no_hole: 0,
        flush: rng.pick(&[1, 4, 12]),
        map: 0,
        fua: rng.pick(&[0, 30, 200]),
        fine: rng.pick(&[50, 150, 400]),
        depth,
        writers: rng.pick(&[1, depth.div_ceil(4), depth, depth]),
        longest: rng.pick(&[8, 16, 64]),
        extents: rng.pick(&[0, 100, 400]),
    }
}

/// What only some seeds have at all.
fn more(tight: bool, drives_go: bool, restores: bool, [cuts, narrow]: [bool; 2]) -> Vec<(Fault, u64)> {
    let of_drives = [(Fault::DriveLost, 60), (Fault::RolledBack, 60), (Fault::LyingFlush, 60)];
    let all = of_drives.into_iter().filter(|_| drives_go);
    let all = all.chain(cuts.then_some((Fault::CutOff, 30)));
    let all = all.chain(narrow.then_some((Fault::LongLost, 30)));
    let all = all.chain(restores.then_some((Fault::MetadRestored, 40)));
    all.chain(tight.then_some((Fault::LessRoom, 16))).collect()
}

/// A third of the kinds is left out, some are favourites.
fn likes(rng: &mut Rng) -> Vec<(Fault, u64)> {
    let mut v: Vec<(Fault, u64)> = vec![];
    for f in DRAWN {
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
            v.push((*f, weight * scale));
        }
    }
    if v.len() < 3 { likes(rng) } else { v }
}
