//! The cleaner, which copies loose blocks to better places in order to free memory and pages, and to make
//! reads sequential. The store calls [`Cleaner::advance`] in each pass over its background work.
//!
//! A *layer* holds the blocks that one generation (the writes between two snapshots) has in one 64 KiB extent
//! of a replica. Its *home* is the place on the drive that holds those blocks together. A small write never
//! goes there. It goes to any free page, and becomes a *loose* block, which the *block map* in memory
//! locates. The cleaner has a job for each kind of layer:
//!
//! | Layer | Its loose blocks are | The job |
//! | --- | --- | --- |
//! | With a *plain* home of 16 pages | *Shadows* of pages in the home | *Settles* them: copies them over those pages |
//! | With a *packed* (compressed) home | *Overlays* | Has the [`Rewriter`] write a new home |
//! | *Sparse*, without a home | All its data | Gives it a home, or *vacates* a nearly empty extent by moving its blocks to *holes*, the free pages of other extents |
//!
//! The *table* in memory lists all layers. A *lap* is one pass over it, in the layers' physical order, so that
//! many changes fall into the same checksum page. That page has a *row* of 16 checksums for each home.
//!
//! A *checkpoint* appends the table's changes to the *table log* on the drive, and so *commits* them. The changes
//! between two checkpoints are a *round*. Cleaning changes no content, so it has no journal entries: until its
//! round is committed, a mount finds the blocks in their old pages. Those pages can be reused only afterwards.
//!
//! A job takes no lock. It *pins* its pages, which keeps them from being reused even if a guest frees them. When
//! its copies are written, it keeps those whose originals are still current.
//!
//! # When the cleaner works
//!
//! Shadows and overlays count towards the *map limit*, and sparse layers towards the *history limit*. Both limit
//! memory, and keep the records within the table log. The cleaner starts shortly before either is reached, or when
//! free pages run short. Giving a home to a layer with few blocks is called *padding*, because it wastes the home's
//! other pages. Cleaning that only speeds up reads is limited by a daily *wear budget* or waits for an idle drive.
//!
//! # Invariants
//!
//! - A page of a home is overwritten only if the last checkpoint has a shadow for it, and no read uses it.
//! - A job pins its originals, so an unchanged page means an unchanged block.
//! - Settling needs no free space, so a full drive can always free the pages of its shadows.

use crate::background::gc::Deps;
use crate::background::rewrite::{Form, Requester, Rewriter, may_rewrite};
use crate::background::wear::WearBudget;
use crate::context::{Context, Fua, Job, Phase};
use crate::event::Failure;
use crate::format::PLACEHOLDER_PAGE;
use crate::format::checksums::Row;
use crate::format::layout::Page;
use crate::format::log::LooseBlock;
use crate::ids::{Kind, LayerId};
use crate::read::{EIO, Purpose, ReadJob, ResolvedBlock};
use crate::space::allocator::Allocator;
use crate::state::Disk;
use crate::table::rows::{Copies, page_of};
use crate::table::{Allocation, DENSE_BLOCKS, Filter, TableEntry};
use crate::write::intake::ExtentRange;
use proto::bugs::Bug;
use proto::limits::BLOCK;
use proto::{Payload, Span, Time};
use slab::Slab;

/// The layers examined per step, and the delay between steps that start no job.
const LAYERS_PER_STEP: usize = 1024;
const STEP_INTERVAL: Span = Span::micros(200);
/// The jobs in flight when cleaning begins, and when writes are about to wait for it.
const JOBS_MIN: u64 = 2;
const JOBS_MAX: u64 = 64;
/// The delay after a lap that achieved nothing. It doubles with each further one, up to about a minute.
const RETRY_INTERVAL: Span = Span::millis(1);
const DOUBLINGS_MAX: u32 = 16;
/// After this many such laps, the cleaner counts as stuck. Writes then stop waiting for it, because they could wait
/// forever. See [`Cleaner::holds_back_writes`].
const STUCK_LAPS: u32 = 6;
/// If writes wait and nothing could be cleaned for this long, corrupt shadows are settled without their data.
/// They stay bad until another replica repairs them, which needs the pages that they occupy.
const GIVE_UP_AFTER: Span = Span::secs(5);
/// An unreadable shadow is never given up, because read errors can pass and it may be the block's only copy.
/// If writes have waited for it this long, the drive fails instead, so that its replicas are rebuilt
/// elsewhere.
const FAIL_AFTER: Span = Span::secs(120);

/// The work that the state of the drive calls for.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct Needs {
    /// Settling shadows, because the map or the free space is short.
    shadows: bool,
    /// Rewriting the packed layers that have overlays, because the map is short.
    overlays: bool,
    /// Homes for the sparse layers that nearly fill one.
    cheap_homes: bool,
    /// Homes for other sparse layers too, although that wastes space.
    homes: bool,
    /// Cleaning the layers whose 16 blocks are all loose.
    dense: bool,
    /// Cleaning the layers that a *scan*, a guest's read of at least 64 KiB, has found scattered.
    scanned: bool,
    /// Emptying nearly empty extents, because whole ones are scarce.
    vacating: bool,
}

impl Needs {
    /// Returns which layers of a kind a lap must visit, if any.
    fn filter(self, kind: Kind) -> Option<Filter> {
        let Needs { shadows, overlays, cheap_homes, homes, dense, scanned, vacating } = self;
        match kind {
            Kind::Plain if shadows || vacating => Some(Filter::Loose),
            Kind::Packed if vacating => Some(Filter::Any),
            Kind::Packed if overlays => Some(Filter::Loose),
            Kind::Sparse if homes || (vacating && !shadows) => Some(Filter::Any),
            Kind::Sparse if cheap_homes => Some(Filter::Loose),
            // While shadows must be settled, other layers get jobs only if they fill the memory themselves.
            Kind::Packed | Kind::Sparse if shadows => None,
            _ => (dense || scanned).then_some(Filter::Fragmented),
        }
    }
}

/// The destination of a job's copies.
#[derive(Clone, Copy)]
enum Target {
    /// The layer's own home, which has this row.
    Home(Row),
    /// This reserved home.
    NewHome(LayerId),
    /// Free pages of partly used extents. The blocks stay loose.
    Holes,
}

/// The work that the cleaner needs from the store after a step.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Awaits {
    Nothing,
    /// The remaining work is possible only once the open round is committed.
    Checkpoint,
}

/// The outcome of examining a layer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Examined {
    Started,
    Skipped,
    /// The layer's row is being loaded, so the cursor must stay on the layer.
    AwaitsRow,
}

/// The reasons to clean one layer, apart from a general shortage.
#[derive(Clone, Copy)]
struct Reasons {
    /// All its blocks are loose, and such layers are being cleaned.
    is_dense: bool,
    /// A scan has found it scattered, and the wear budget allows the writes.
    is_scanned: bool,
    /// It has a block in an extent that is being vacated.
    vacates: bool,
}

/// The copying of some loose blocks of one layer.
struct Copying {
    layer: LayerId,
    target: Target,
    /// Each original with the page of its copy.
    blocks: Vec<(LooseBlock, Page)>,
    /// The blocks that could not be read.
    failed: u16,
    writes_in_flight: usize,
}

/// The cleaner's position and jobs.
#[derive(Default)]
pub(crate) struct Cleaner {
    jobs: Slab<Copying>,
    /// The next layer of each kind to examine. A cursor is [`LayerId::NONE`] at the end of its lap, and
    /// `None` before the next.
    cursors: [Option<LayerId>; 3],
    /// The kind of the layer that was examined last.
    last_kind: Kind,
    /// The writes that scans may cause.
    wear: WearBudget,
    /// When a read first failed since the last progress, and since writes began to wait.
    failing_since: Option<Time>,
    /// New homes whose blocks were all discarded while they were copied. The store's reclaimer frees them.
    pub empty_homes: Vec<LayerId>,
    needs: Needs,
    next_step: Option<Time>,
    /// Whether this lap has changed anything.
    progressed: bool,
    /// Whether this lap has skipped blocks that await a checkpoint.
    met_uncommitted: bool,
    /// The consecutive laps that have achieved nothing.
    fruitless_laps: u32,
    /// The bytes copied since the mount.
    pub cleaned_bytes: u64,
    /// The sparse layers that got a home since the mount although it wastes much space.
    pub padded_layers: u64,
}

/// Returns how far `value` has come from `low` towards `high`, as a number of jobs.
fn jobs_between(value: u64, low: u64, high: u64) -> u64 {
    if value <= low { 0 } else { (JOBS_MIN + (value - low) * JOBS_MAX / (high - low).max(1)).min(JOBS_MAX) }
}

/// Returns true if each byte offset is one block after the previous one. `None` stands for a compressed
/// block.
fn are_contiguous(mut offsets: impl Iterator<Item = Option<u64>>) -> bool {
    let mut previous = offsets.next().flatten();
    for offset in offsets {
        let expected = previous.map(|previous| previous + BLOCK as u64);
        if offset.is_none() || offset != expected {
            return false;
        }
        previous = offset;
    }
    true
}

/// Returns true if a sparse layer may get a home.
///
/// Homes normally come from the space that guests could fill. If the table log is nearly full, they may also use
/// the part of the drive that is withheld from guests, because a log that overflows fails the drive.
fn may_add_home(cx: &Context, allocator: &Allocator) -> bool {
    allocator.available_to_guests(cx) > 0 || (cx.disk().is_log_nearly_full() && allocator.has_spare(cx))
}

/// Returns the work that is needed, and the number of jobs that it justifies.
fn assess(cx: &Context, allocator: &Allocator) -> (Needs, u64) {
    let Disk { table, space, limits, .. } = cx.disk();
    let census = table.census();
    let shadows = census.shadows;
    // Settling frees a shadow's page, so shadows count as unused space. So do freed pages that cannot be reused yet.
    let unused = shadows + space.free_pages() + space.returning_pages();

    // Cleaning starts late, because a block that is overwritten first never needs a copy. The number of jobs
    // then grows with the shortage, so that guests slow down gradually.
    let for_map = jobs_between(table.map_bytes(), limits.map / 8 * 7, limits.map);

    // The memory of the sparse layers is called the history, because snapshots create most of them.
    let history = table.sparse_bytes();
    let history_limit = cx.disk().history_limit();
    let for_history = jobs_between(history, cx.disk().padding_threshold(), limits.history);

    let for_space = if cx.intake.lacks_pages() {
        JOBS_MAX
    } else {
        jobs_between(shadows, unused * 3 / 4, unused * 7 / 8)
    };

    let has_dense_sparse = || census.by_density[DENSE_BLOCKS.into()..].iter().any(|layers| *layers > 0);
    let needs = Needs {
        shadows: shadows > 0 && for_map + for_space > 0,
        // Removing an overlay rewrites its whole layer, so shadows go first while they are the majority.
        overlays: for_map > 0 && census.overlays > shadows,
        cheap_homes: history > history_limit / 2 && has_dense_sparse() && may_add_home(cx, allocator),
        homes: for_history > 0 && may_add_home(cx, allocator),
        dense: table.any(Filter::Fragmented)
            && (cx.intake.idle_at() <= cx.now || table.map_bytes() + history > limits.map / 2),
        scanned: census.scanned > 0,
        vacating: space.is_fragmented(),
    };

    // More jobs delay no guest while the guests pause.
    let least = if cx.intake.guests_paused(cx.now) { 4 * JOBS_MIN } else { JOBS_MIN };
    (needs, for_map.max(for_history).max(for_space).max(least))
}

impl Cleaner {
    /// Returns true if the cleaner has nothing to do that it can do.
    pub fn is_idle(&self, rewriter: &Rewriter) -> bool {
        self.running_jobs(rewriter) == 0 && (self.needs == Needs::default() || self.is_stuck())
    }

    fn running_jobs(&self, rewriter: &Rewriter) -> usize {
        self.jobs.len() + rewriter.jobs_for_cleaner()
    }

    fn is_stuck(&self) -> bool {
        self.fruitless_laps >= STUCK_LAPS
    }

    /// Returns true if small writes must wait until the cleaner has freed memory.
    pub fn holds_back_writes(&self, cx: &Context, allocator: &Allocator) -> bool {
        let Disk { table, limits, .. } = cx.disk();

        // Shadows can be settled without any free space, so writes wait for many of them even if
        // the cleaner seems stuck.
        let is_map_full = table.map_bytes() > limits.map;
        if is_map_full && (table.shadow_bytes() > limits.map / 8 || !self.is_stuck()) {
            return true;
        }

        // Writes do not wait for homes that cannot be had. The drive is then full, and promises no more
        // space.
        table.sparse_bytes() > limits.history && may_add_home(cx, allocator) && !self.is_stuck()
    }

    /// Marks the layers whose loose blocks make a long read of a guest take more than one I/O per extent.
    ///
    /// Only the blocks within one layer can be brought together. An extent that snapshots have divided into
    /// several layers stays fragmented until they are merged.
    pub fn on_read_request(&self, cx: &mut Context, read: &ReadJob) {
        for blocks in read.scanned_extents() {
            // Only loose blocks have their checksums before the read.
            let Some(layer) = blocks.iter().find(|block| block.checksum.is_some()).map(|block| block.layer)
            else {
                continue;
            };
            let Disk { table, layout, .. } = cx.disk();
            let stored = blocks.iter().filter(|block| block.layer == layer && block.is_stored());
            let is_contiguous = are_contiguous(stored.map(|block| block.page.map(|page| layout.data(page))));

            // A read must not take space, so a sparse layer qualifies only if it fills a home.
            let can_settle = layer.has_home() || table.get(layer).loose == 16;
            if !is_contiguous && can_settle && !self.wear.is_exhausted(cx.now) {
                cx.disk_mut().table.update_unlogged(layer, |entry| entry.is_scanned = true);
            }
        }
    }

    /// Returns the time of the next step, or the time at which the drive becomes idle if work waits for that.
    pub fn deadline(&self, cx: &Context) -> Time {
        let awaits_idleness = cx.disk().table.any(Filter::Fragmented) && cx.now < cx.intake.idle_at();
        let idle_at = if awaits_idleness { cx.intake.idle_at() } else { Time::NEVER };
        self.next_step.unwrap_or(Time::NEVER).min(idle_at)
    }

    /// Starts the jobs that are needed.
    ///
    /// `cx.intake` admits the guests' writes. It is *stalled* while a write waits for memory or pages.
    pub fn advance(&mut self, cx: &mut Context, deps: &mut Deps<'_>, rewriter: &mut Rewriter) -> Awaits {
        self.progressed |= std::mem::take(&mut rewriter.has_cleaned);
        self.met_uncommitted |= std::mem::take(&mut rewriter.has_lacked_pages);

        if !cx.intake.is_stalled() {
            self.failing_since = None;
        }

        // A shutdown cleans only if its last writes cannot be journaled otherwise.
        let is_active = cx.phase == Phase::Running || cx.intake.is_stalled();
        let (needs, jobs) = if is_active { assess(cx, deps.allocator) } else { (Needs::default(), 0) };
        self.update_backoff(cx, needs);

        // Cleaning adds records to the round, so it stops at the same limit as writes do.
        if needs == Needs::default() || self.next_step.is_some() || cx.disk().is_round_full() {
            return Awaits::Nothing;
        }
        self.continue_lap(cx, deps, rewriter, jobs)
    }

    /// Adopts the current needs, and ends the pause between two steps if it is over or no longer justified.
    fn update_backoff(&mut self, cx: &Context, needs: Needs) {
        let has_other_work = self.needs != needs;
        self.needs = needs;

        // The backoff says nothing about a different kind of work, and must stay short while writes wait.
        if has_other_work || (cx.intake.is_stalled() && self.fruitless_laps > STUCK_LAPS) {
            self.fruitless_laps = 0;
            self.next_step = None;
        }
        self.next_step = self.next_step.filter(|time| *time > cx.now);
    }

    /// Examines a bounded number of layers, until `jobs` jobs are running.
    fn continue_lap(
        &mut self,
        cx: &mut Context,
        deps: &mut Deps<'_>,
        rewriter: &mut Rewriter,
        jobs: u64,
    ) -> Awaits {
        let most_sparse = if self.needs.homes { cx.disk().table.most_sparse_layers() } else { 0 };
        let mut running = self.running_jobs(rewriter);
        for _ in 0..LAYERS_PER_STEP {
            if running as u64 >= jobs {
                return Awaits::Nothing;
            }
            let Some(layer) = self.next_layer(cx) else {
                // Whether the lap has achieved anything is known only when its last job has ended.
                return if running == 0 { self.end_lap(cx) } else { Awaits::Nothing };
            };
            match self.examine(cx, deps, rewriter, layer, most_sparse) {
                Examined::AwaitsRow => return Awaits::Nothing,
                Examined::Started => running = self.running_jobs(rewriter),
                Examined::Skipped => {}
            }

            // A layer that could not be settled now is marked again by the next scan.
            if self.needs.scanned && cx.disk().table.get(layer).is_scanned {
                cx.disk_mut().table.update_unlogged(layer, |entry| entry.is_scanned = false);
            }
            self.cursors[layer.kind() as usize] = Some(layer.successor());
            self.last_kind = layer.kind();
        }
        self.next_step = Some(cx.now + STEP_INTERVAL);
        Awaits::Nothing
    }

    /// Returns the next layer to examine, or `None` at the end of the lap.
    fn next_layer(&mut self, cx: &mut Context) -> Option<LayerId> {
        let Disk { table, space, .. } = cx.disk_mut();
        if self.needs.vacating && !space.is_vacating() {
            space.choose_vacated();
        }

        // The kinds of layer take turns, so that none waits for a whole lap over another.
        let kinds = Kind::ALL.into_iter().cycle().skip(self.last_kind as usize + 1);
        for kind in kinds.take(Kind::ALL.len()) {
            let Some(filter) = self.needs.filter(kind) else { continue };
            let cursor = self.cursors[kind as usize].get_or_insert(kind.first());
            let next = table.next(*cursor, filter).filter(|layer| layer.kind() == kind);
            *cursor = next.unwrap_or(LayerId::NONE);
            if next.is_some() {
                return next;
            }
        }
        None
    }

    /// Sets the pause before the next lap, which is longer the less the cleaner has achieved.
    fn end_lap(&mut self, cx: &mut Context) -> Awaits {
        assert!(self.jobs.is_empty(), "a running job's progress would count for the wrong lap");

        // A stuck cleaner lets writes exceed the map's limit, so waiting for a checkpoint must not count as
        // stuck.
        let awaits_checkpoint = self.met_uncommitted && !self.progressed;
        self.fruitless_laps = if self.progressed {
            0
        } else if awaits_checkpoint {
            1
        } else {
            (self.fruitless_laps + 1).min(DOUBLINGS_MAX)
        };
        self.progressed = false;
        self.met_uncommitted = false;

        // Only a cursor that has reached its end starts over. The others belong to kinds of layer that this lap
        // no longer needed, and would otherwise visit their first layers again and again.
        self.cursors = self.cursors.map(|cursor| cursor.filter(|cursor| cursor.is_some()));
        cx.disk_mut().space.choose_vacated();
        self.next_step = Some(cx.now + Span(RETRY_INTERVAL.0 << self.fruitless_laps));

        // While guests are writing, only a shortage justifies an early checkpoint.
        let is_short = self.needs.shadows || self.needs.overlays || self.needs.homes;
        if awaits_checkpoint && (is_short || cx.intake.idle_at() <= cx.now) {
            Awaits::Checkpoint
        } else {
            Awaits::Nothing
        }
    }

    /// Returns the least number of blocks with which a sparse layer gets a home. The densest ones waste the
    /// least space.
    fn density_for_homes(&self, disk: &Disk) -> usize {
        // The last lap could not clean the densest layers, so any layer will do.
        if self.fruitless_laps > 0 {
            return 0;
        }

        // The threshold admits at least a sixteenth of the sparse layers, so that a lap finds enough work.
        let census = disk.table.census();
        let mut admitted = 0;
        for density in (0..=16).rev() {
            admitted += census.by_density[density];
            if admitted * 16 >= census.sparse_layers {
                return density;
            }
        }
        0
    }

    /// Returns true if a sparse layer should get a home although that wastes space.
    ///
    /// The branches with the most sparse layers bear that cost. `most_sparse` is the largest number of them.
    fn must_pad(&self, disk: &Disk, entry: &TableEntry, most_sparse: u64) -> bool {
        let is_cause = || {
            let branch = disk.records.replica(entry.replica).branch;
            disk.table.branch_totals(branch).sparse_layers * 4 >= most_sparse * 3
        };
        // If several laps could not clean those branches, writes must not wait for them any longer.
        self.needs.homes
            && usize::from(entry.loose) >= self.density_for_homes(disk)
            && (self.fruitless_laps > 2 || is_cause())
    }

    /// Has a packed layer rewritten if it needs that.
    fn examine_packed(
        &mut self,
        cx: &mut Context,
        deps: &mut Deps<'_>,
        rewriter: &mut Rewriter,
        layer: LayerId,
    ) -> Examined {
        let disk = cx.disk();
        let entry = disk.table.get(layer);
        let overlays = || disk.table.loose(&entry).filter_map(|(loose, _)| loose.page);
        let is_scanned = entry.is_scanned && !self.wear.is_exhausted(cx.now);
        // A *hot* layer is one that guests keep overwriting, which shows in its overlays.
        let is_hot = self.needs.overlays || (self.needs.dense && entry.loose == 16);
        let vacates = self.needs.vacating
            && overlays().chain(disk.table.packing(layer).iter()).any(|page| disk.space.is_vacated(page));
        let needs_rewrite = vacates || ((is_hot || is_scanned) && overlays().next().is_some());
        if !needs_rewrite {
            return Examined::Skipped;
        }

        // A rewrite needs every block intact, and must not take the layer away from another operation.
        if disk.has_bad_block(layer)
            || !may_rewrite(cx, deps.allocator, layer)
            || rewriter.is_rewriting(layer)
        {
            return Examined::Skipped;
        }

        // Data that is still being overwritten is cheaper to keep in a plain home.
        let form = if is_hot
            && !vacates
            && entry.states.data_blocks() >= DENSE_BLOCKS
            && disk.has_room_to_unpack()
        {
            Form::Plain
        } else if disk.can_pack_again() {
            Form::Packed
        } else {
            return Examined::Skipped;
        };
        if is_scanned {
            self.wear.spend(cx, disk.table.pages(layer, &entry).into());
        }
        rewriter.start(cx, deps, layer, form, Requester::Cleaner);
        Examined::Started
    }

    /// Starts a job for a layer if it needs one. See [`Cleaner::must_pad`] for `most_sparse`.
    fn examine(
        &mut self,
        cx: &mut Context,
        deps: &mut Deps<'_>,
        rewriter: &mut Rewriter,
        layer: LayerId,
        most_sparse: u64,
    ) -> Examined {
        let disk = cx.disk();
        let entry = disk.table.get(layer);
        if entry.allocation != Allocation::Owned {
            return Examined::Skipped;
        }
        if layer.is_packed() {
            return self.examine_packed(cx, deps, rewriter, layer);
        }

        let reasons = Reasons {
            is_dense: self.needs.dense && entry.loose == 16,
            is_scanned: entry.is_scanned && !self.wear.is_exhausted(cx.now),
            vacates: self.needs.vacating && blocks_to_vacate(disk, &entry).next().is_some(),
        };
        // From `DENSE_BLOCKS` blocks on, a home wastes less than a third of its pages.
        let wants_home = if entry.loose >= DENSE_BLOCKS {
            reasons.is_dense || (reasons.is_scanned && entry.loose == 16) || self.needs.cheap_homes
        } else {
            self.must_pad(disk, &entry, most_sparse)
        };

        if layer.has_home() {
            return self.examine_plain(cx, deps, layer, &entry, reasons);
        }

        let can_get_home =
            || disk.space.has_whole() && is_replaceable(cx, layer) && may_add_home(cx, deps.allocator);
        let (target, originals) = if wants_home && can_get_home() {
            let originals = Vec::from_iter(disk.table.loose(&entry).map(|(loose, _)| loose));
            let home = cx.disk_mut().reserve_home(entry.replica, entry.extent.into(), entry.generation);
            (Target::NewHome(home), originals)
        } else if reasons.vacates {
            (Target::Holes, blocks_to_vacate(disk, &entry).collect())
        } else {
            // A checkpoint releases the freed pages, and may so provide the missing whole extent.
            self.met_uncommitted |= wants_home && !disk.space.has_whole() && disk.space.returning_pages() > 0;
            return Examined::Skipped;
        };

        if reasons.is_scanned {
            self.wear.spend(cx, originals.len());
        }
        self.start(cx, deps, layer, target, &originals);
        Examined::Started
    }

    /// Starts settling the shadows of a layer with a plain home, if that is needed and safe.
    fn examine_plain(
        &mut self,
        cx: &mut Context,
        deps: &mut Deps<'_>,
        layer: LayerId,
        entry: &TableEntry,
        reasons: Reasons,
    ) -> Examined {
        let settles_any_part = self.needs.shadows || reasons.is_scanned || reasons.vacates;
        if !settles_any_part && !reasons.is_dense {
            return Examined::Skipped;
        }

        let disk = cx.disk();
        let shadows = shadows_to_settle(disk, layer, entry);

        // Settling a part of a dense layer would leave the rest loose for good.
        let least = if settles_any_part { 1 } else { 16 };

        // Memory holds one new row per home, so that row must reach its page before it changes again.
        if shadows.len() < least || disk.rows.new_row(layer).is_some() {
            self.met_uncommitted = true;
            return Examined::Skipped;
        }

        // The new row also has the checksums of the blocks that stay as they are.
        let Some(row) = disk.rows.get(&disk.table, layer) else {
            cx.load_checksums(page_of(layer), Copies::Both);
            return Examined::AwaitsRow;
        };

        if reasons.is_scanned {
            self.wear.spend(cx, shadows.len());
        }
        self.start(cx, deps, layer, Target::Home(row), &shadows);
        Examined::Started
    }

    /// Pins `originals` and the pages of their copies, and starts reading them.
    fn start(
        &mut self,
        cx: &mut Context,
        deps: &mut Deps<'_>,
        layer: LayerId,
        target: Target,
        originals: &[LooseBlock],
    ) {
        assert_eq!(
            layer.has_home(),
            matches!(target, Target::Home(_)),
            "shadows must go to their own home, and a sparse layer has none"
        );

        let disk = cx.disk_mut();
        let mut job = Copying { layer, target, blocks: Vec::new(), failed: 0, writes_in_flight: 0 };
        let mut resolved = Vec::from([ResolvedBlock::ABSENT; 16]);
        for &original in originals {
            let copy = match target {
                Target::Home(_) => Some(layer.page(original.block)),
                Target::NewHome(home) => Some(home.page(original.block)),
                Target::Holes => disk.space.take_hole(),
            };

            // If the holes run out, the remaining blocks wait for a later lap.
            let Some(copy) = copy else { break };

            // A guest may free either page during the job. If the original were reused, a newer block could
            // pass for it. If the copy's page were, this job would overwrite the new owner's data.
            if let Some(page) = original.page {
                disk.space.pin(page);
            }
            disk.space.pin(copy);
            resolved[original.block as usize] =
                disk.lookup_in(layer, original.block).expect("a loose block holds data");
            job.blocks.push((original, copy));
        }

        let key = self.jobs.insert(job);
        if let Some(read) =
            deps.reader.start(cx, deps.reporter, ReadJob::new(Purpose::Clean(key), 0, resolved))
        {
            self.on_read(cx, key, &read);
        }
    }

    /// Writes the copies of the blocks that were read and verified.
    pub fn on_read(&mut self, cx: &mut Context, key: usize, read: &ReadJob) {
        let waited = match self.failing_since {
            Some(since) if cx.intake.is_stalled() => cx.now.since(since),
            _ => Span(0),
        };

        // An unreadable block may become readable again, so its page is never freed. See `FAIL_AFTER`.
        let unreadable = read.first_unreadable();
        if waited >= FAIL_AFTER
            && let Some(page) = unreadable
        {
            cx.fail(Failure::Io { errno: EIO, offset: cx.disk().layout.data(page) });
            return;
        }

        let gives_up = waited >= GIVE_UP_AFTER && unreadable.is_none();
        let job = &mut self.jobs[key];
        assert_eq!(job.writes_in_flight, 0, "a second read would lose count of the job's writes");

        let mut copies = Vec::new();
        for (original, copy) in &job.blocks {
            let block = &read.blocks()[original.block as usize];
            match &block.bytes {
                Some(bytes) => copies.push((*copy, bytes.clone())),
                // A placeholder has only a checksum. Without the recognizable contents, its page would pass
                // for corruption on this drive.
                None if block.is_placeholder() => copies.push((*copy, Payload::copy_of(&PLACEHOLDER_PAGE))),
                // A bad block stays loose until it is repaired.
                None if !gives_up => job.failed |= 1 << original.block,
                // Only the checksum moves, so reads still detect that the data is missing.
                None => {}
            }
        }
        if job.failed != 0 {
            self.failing_since.get_or_insert(cx.now);
        }

        self.cleaned_bytes += (copies.len() * BLOCK) as u64;
        cx.flusher.add_dirty_bytes((copies.len() * BLOCK) as u64);

        // The extra count, which is taken back at once, also finishes a job that has nothing to write.
        job.writes_in_flight = 1 + cx.write_pages(copies, || Job::Clean(key), Fua::No);
        self.on_written(cx, key);
    }

    /// Finishes a job after its last write.
    pub fn on_written(&mut self, cx: &mut Context, key: usize) {
        self.jobs[key].writes_in_flight -= 1;
        if self.jobs[key].writes_in_flight > 0 {
            return;
        }

        let mut job = self.jobs.remove(key);
        let is_replaceable = is_replaceable(cx, job.layer);
        let disk = cx.disk_mut();
        let entry = disk.table.get(job.layer);
        job.unpin_and_drop_outdated(disk, &entry);

        // The copies need no flush yet. A mount uses the originals until the next checkpoint, which flushes
        // first.
        let Copying { layer, target, blocks, .. } = job;
        let originals = blocks.iter().map(|(original, _)| *original);
        match target {
            Target::NewHome(home) if !is_replaceable => {
                // The layer was freed, or an operation refers to it by the number that it would lose.
                disk.unreserve(home);
                return;
            }
            Target::NewHome(home) => {
                // All current blocks become shadows of the new home. Those without a valid copy remain so.
                self.padded_layers += u64::from(entry.loose < DENSE_BLOCKS);
                disk.absorb(home, layer);
                disk.settle(home, [0; 16], None, originals);
                if !disk.has_data(home) {
                    self.empty_homes.push(home);
                }
            }
            _ if blocks.is_empty() => return,
            Target::Home(row) => disk.settle(layer, row, Some(entry.digest), originals),
            Target::Holes => {
                for (original, copy) in blocks {
                    disk.set_loose(layer, original.block, Some(LooseBlock { page: Some(copy), ..original }));
                }
            }
        }

        self.progressed = true;
        self.failing_since = None;
    }
}

impl Copying {
    /// Unpins all pages, and keeps only the copies whose originals were read and are still current in
    /// `entry`.
    ///
    /// The job held no lock, so a guest may have overwritten or discarded a block meanwhile. Its copy would
    /// then bring the old data back.
    fn unpin_and_drop_outdated(&mut self, disk: &mut Disk, entry: &TableEntry) {
        self.blocks.retain(|(original, copy)| {
            if let Some(page) = original.page {
                disk.space.unpin(page);
            }
            disk.space.unpin(*copy);

            let has_failed = self.failed >> original.block & 1 == 1;
            let is_valid = match disk.table.loose_block(entry, original.block) {
                Some(current) if !has_failed => current == *original || Bug::SettleOverNewer.fires(),
                _ => false,
            };
            if !is_valid && matches!(self.target, Target::Holes) {
                // No checkpoint refers to this copy, so its page can be reused at once.
                disk.space.release((*copy).into());
            }
            is_valid
        });
    }
}

/// Returns the shadows of a layer whose pages in the home may be overwritten now.
fn shadows_to_settle(disk: &Disk, layer: LayerId, entry: &TableEntry) -> Vec<LooseBlock> {
    debug_assert!(layer.is_plain(), "only a plain home is updated in place");

    let pinned = disk.space.pinned_mask(layer.0);
    let mut shadows = Vec::new();
    for (shadow, round) in disk.table.loose(entry) {
        // A power loss can undo a shadow that no checkpoint has recorded. The mount then needs the old data
        // in the home.
        if !disk.is_committed(round) && !Bug::SettleBeforeCheckpoint.fires() {
            continue;
        }

        // A read or another job is using the page. A read would find other bytes, and report an intact block
        // as bad.
        if pinned >> shadow.block & 1 == 1 {
            continue;
        }
        shadows.push(shadow);
    }
    shadows
}

/// Returns the loose blocks of a layer that lie in extents which are being vacated.
fn blocks_to_vacate<'a>(disk: &'a Disk, entry: &TableEntry) -> impl Iterator<Item = LooseBlock> + use<'a> {
    let blocks = disk.table.loose(entry).map(|(loose, _)| loose);
    blocks.filter(|loose| loose.page.is_some_and(|page| disk.space.is_vacated(page)))
}

/// Returns true if no operation refers to the layer, so that it can continue under another number.
///
/// A layer with a plain home is numbered after that physical extent, so a sparse layer that gets a home loses its
/// number.
pub(crate) fn is_replaceable(cx: &Context, layer: LayerId) -> bool {
    let TableEntry { allocation, replica, extent, .. } = cx.disk().table.get(layer);
    allocation == Allocation::Owned
        && !cx.intake.has_pending_write(layer)
        && !cx.intake.conflicts(&ExtentRange::single(replica, extent.into()))
}
