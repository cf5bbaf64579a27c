//! The packer, which makes data that no longer changes take less space. The store calls [`Packer::advance`]
//! in each pass over its background work.
//!
//! A *layer* holds the blocks that one generation (the writes between two snapshots) has in one 64 KiB extent
//! of a replica. Its *home* on the drive is *plain* (16 pages) or *packed* (compressed *frames* in fewer
//! pages). *Loose* blocks lie outside a home and take memory, and a *sparse* layer has only those.
//! Compression is a setting of the *branch*, the volume to which the layer belongs.
//!
//! Once per *settle time*, a *lap* visits all layers. A layer that two laps in a row find unchanged is *due*
//! for one of these:
//!
//! | Layer | Work |
//! | --- | --- |
//! | A plain home with few data blocks | It is *thinned*: it becomes sparse, and its unused pages are freed. No data moves |
//! | Any other, if its branch is compressed | It is *packed* into a new home of compressed frames |
//! | A packed one with loose blocks or outdated frames | It is packed again |
//! | A packed one whose branch is no longer compressed | It is *unpacked* into a plain home |
//!
//! The layers of a compressed branch are due without that wait while space is short, when compression has
//! just been turned on, and after a resync or a merge has filled them. The [`Rewriter`] copies the data.

use crate::background::gc::Deps;
use crate::background::rewrite::{Form, PAGES_SAVED_MIN, Requester, Rewriter, may_rewrite};
use crate::background::wear::WearBudget;
use crate::context::{Context, Phase};
use crate::ids::LayerId;
use crate::state::Disk;
use crate::table::rows::{Copies, page_of};
use crate::table::{Age, Allocation, DENSE_BLOCKS, Filter, TableEntry, sparse_layer_bytes};
use proto::work::step_size;
use proto::{Span, Time};

/// The layers that one step of a lap visits, and the shortest delay between two steps.
const LAYERS_PER_STEP: usize = 512;
const STEP_INTERVAL: Span = Span::millis(1);
/// The due layers that one step examines.
const DUE_PER_STEP: usize = 64;
/// The delay before the due layers that were in use are examined again.
const RETRY_INTERVAL: Span = Span::millis(100);
/// The most rewrites of due layers at a time. They keep the compressor busy while others are read and
/// written.
const JOBS: usize = 4;

/// What can be done to a layer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    Thin,
    Rewrite(Form),
    /// Packing it again would save so little that the writes are charged to the budget of wear.
    Polish,
}

/// The outcome of examining a due layer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Examined {
    Done,
    /// The layer is in use, and stays due.
    Busy,
    /// The layer's row is being loaded, so the cursor must stay on the layer.
    AwaitsRow,
}

/// The position and the timer of a lap.
struct Lap {
    cursor: LayerId,
    next_step: Time,
}

impl Lap {
    fn new(start: Time) -> Lap {
        Lap { cursor: LayerId(0), next_step: start }
    }

    /// Returns the next `count` layers. After the last layer, the cursor is [`LayerId::NONE`].
    fn take(&mut self, disk: &Disk, count: usize) -> Vec<LayerId> {
        let layers = Vec::from_iter(disk.table.layers(self.cursor).take(count));
        let next = layers.last().and_then(|last| disk.table.next(last.successor(), Filter::Any));
        self.cursor = next.unwrap_or(LayerId::NONE);
        layers
    }
}

/// Finds the layers that are due, and starts their work.
pub(crate) struct Packer {
    settle_time: Span,
    /// The lap that ages the layers, and the time of its last step.
    ageing: Lap,
    aged_at: Time,
    /// A fast lap that makes the layers of compressed branches due, whatever their age.
    hurried: Option<Lap>,
    /// The pass over the due layers.
    due: Lap,
    wear: WearBudget,
}

impl Packer {
    pub fn new(now: Time) -> Packer {
        Packer {
            settle_time: proto::limits::SETTLE_TIME_DEFAULT,
            ageing: Lap::new(now),
            aged_at: now,
            hurried: None,
            due: Lap::new(now),
            wear: WearBudget::default(),
        }
    }

    pub fn set_settle_time(&mut self, span: Span) {
        self.settle_time = span;
    }

    /// Returns true if no layer is known to need work. Further layers may become due as time passes.
    pub fn is_idle(&self, disk: &Disk) -> bool {
        self.hurried.is_none() && !disk.table.any(Filter::Due)
    }

    /// Returns when the ageing lap takes its next step. The steps are spread over the settle time.
    fn next_ageing(&self, disk: &Disk) -> Time {
        match disk.table.census().layers().div_ceil(LAYERS_PER_STEP as u64) {
            0 => Time::NEVER,
            steps => self.aged_at + Span(self.settle_time.0 / steps).max(STEP_INTERVAL),
        }
    }

    pub fn deadline(&self, disk: &Disk, rewriter: &Rewriter) -> Time {
        let can_start = disk.table.any(Filter::Due) && rewriter.jobs() < JOBS;
        let due = if can_start { self.due.next_step } else { Time::NEVER };
        let hurried = self.hurried.as_ref().map_or(Time::NEVER, |lap| lap.next_step);
        due.min(hurried).min(self.next_ageing(disk))
    }

    pub fn advance(&mut self, cx: &mut Context, deps: &mut Deps<'_>, rewriter: &mut Rewriter) {
        if cx.phase != Phase::Running {
            return;
        }

        let is_short = deps.allocator.is_short(cx);
        self.start_hurried_lap_if_wanted(cx, is_short);

        if cx.disk().table.census().layers() == 0 {
            // The first data must wait as long as any other.
            self.aged_at = cx.now;
        } else if self.next_ageing(cx.disk()) <= cx.now {
            self.age(cx);
        }

        self.hurry(cx);
        if self.due.next_step <= cx.now && cx.disk().table.any(Filter::Due) {
            self.examine_due(cx, deps, rewriter);
        }
    }

    /// Starts a hurried lap if space has just become short, or a branch's compression has changed.
    fn start_hurried_lap_if_wanted(&mut self, cx: &mut Context, is_short: bool) {
        let disk = cx.disk_mut();
        if is_short && !disk.is_short_of_space {
            disk.wants_packing_lap |= disk.records.branches().any(|branch| branch.record.label.compression);
        }
        disk.is_short_of_space = is_short;

        // A lap that is running may have passed the layers concerned, so the request waits for its end.
        if self.hurried.is_none() && disk.wants_packing_lap {
            disk.wants_packing_lap = false;
            self.hurried = Some(Lap::new(cx.now));
        }
    }

    /// Takes one step of the lap that finds the unchanged layers.
    fn age(&mut self, cx: &mut Context) {
        self.aged_at = cx.now;
        for layer in self.ageing.take(cx.disk(), LAYERS_PER_STEP) {
            let entry = cx.disk().table.get(layer);
            if entry.age == Age::Fresh {
                cx.disk_mut().table.set_age(layer, Age::Quiet);
            } else if self.work_for(cx, layer, &entry).is_some() {
                cx.disk_mut().table.set_age(layer, Age::Due);
            }
        }
        if self.ageing.cursor.is_none() {
            self.ageing.cursor = LayerId(0);
        }
    }

    /// Takes one step of the hurried lap, if one is running and due.
    fn hurry(&mut self, cx: &mut Context) {
        let Some(lap) = &mut self.hurried else { return };
        if cx.now < lap.next_step {
            return;
        }

        lap.next_step = cx.now + STEP_INTERVAL;
        for layer in lap.take(cx.disk(), step_size(LAYERS_PER_STEP)) {
            cx.disk_mut().expedite(layer);
        }
        if lap.cursor.is_none() {
            self.hurried = None;
        }
    }

    /// Returns the work that a layer calls for. It reads nothing, so packing may still turn out to save no
    /// space.
    fn work_for(&self, cx: &Context, layer: LayerId, entry: &TableEntry) -> Option<Work> {
        let disk = cx.disk();
        let blocks = entry.states.data_mask().count_ones();
        if entry.allocation != Allocation::Owned || blocks == 0 || !disk.records.is_live(entry.replica) {
            return None;
        }
        let is_compressed = disk.is_compressed(entry.replica);

        // Thinning takes memory that the history may need more. It stops well before the cleaner would undo
        // it.
        let is_thin = blocks < DENSE_BLOCKS.into();
        let memory = disk.table.sparse_bytes() + sparse_layer_bytes(entry.states.data_mask());
        let has_memory = memory <= disk.history_limit() / 2;

        if layer.is_packed() {
            // A layer with few blocks is thinned right after it is unpacked, or it would keep a whole extent.
            if !is_compressed && disk.has_room_to_unpack() && (!is_thin || has_memory) {
                return Some(Work::Rewrite(Form::Plain));
            }
            return self.repacking_for(cx, layer, entry);
        }

        if layer.is_plain() && is_thin && has_memory {
            return Some(Work::Thin);
        }
        let may_shrink = blocks > PAGES_SAVED_MIN.into() && entry.age != Age::Incompressible;
        if is_compressed && may_shrink && disk.can_pack_more() {
            return Some(Work::Rewrite(Form::Packed));
        }
        None
    }

    /// Returns the work for a packed layer that stays packed.
    fn repacking_for(&self, cx: &Context, layer: LayerId, entry: &TableEntry) -> Option<Work> {
        let disk = cx.disk();
        let pages = disk.table.pages(layer, entry);
        let waste = disk.packed_waste(layer, entry);
        if waste == 0 || !disk.can_pack_again() {
            None
        } else if disk.is_short_of_space || waste * 3 >= pages {
            Some(Work::Rewrite(Form::Packed))
        } else if self.wear.is_exhausted(cx.now) {
            None
        } else {
            Some(Work::Polish)
        }
    }

    /// Starts the work of a bounded number of due layers.
    fn examine_due(&mut self, cx: &mut Context, deps: &mut Deps<'_>, rewriter: &mut Rewriter) {
        for _ in 0..DUE_PER_STEP {
            if rewriter.jobs() >= JOBS {
                return;
            }
            let Some(layer) = cx.disk().table.next(self.due.cursor, Filter::Due) else {
                self.due = Lap::new(cx.now + RETRY_INTERVAL);
                return;
            };
            // This work adds records to the round, so it leaves the second half of a round to the guests.
            if cx.disk().is_checkpoint_overdue()
                || self.examine(cx, deps, rewriter, layer) == Examined::AwaitsRow
            {
                break;
            }
            self.due.cursor = layer.successor();
        }
        self.due.next_step = cx.now + STEP_INTERVAL;
    }

    fn examine(
        &mut self,
        cx: &mut Context,
        deps: &mut Deps<'_>,
        rewriter: &mut Rewriter,
        layer: LayerId,
    ) -> Examined {
        let entry = cx.disk().table.get(layer);
        let work = match self.work_for(cx, layer, &entry) {
            // Thinning reads nothing. Other work waits for the repair of a bad block, which changes the layer
            // and so starts its ageing again.
            Some(work) if work == Work::Thin || !cx.disk().has_bad_block(layer) => work,
            _ => {
                cx.disk_mut().table.set_age(layer, Age::Fresh);
                return Examined::Done;
            }
        };
        if !may_rewrite(cx, deps.allocator, layer) || rewriter.is_rewriting(layer) {
            return Examined::Busy;
        }

        let form = match work {
            Work::Thin => return thin(cx, layer),
            Work::Rewrite(form) => form,
            Work::Polish => {
                self.wear.spend(cx, cx.disk().table.pages(layer, &entry).into());
                Form::Packed
            }
        };
        rewriter.start(cx, deps, layer, form, Requester::Packer);
        Examined::Done
    }
}

/// Thins a layer once the *row* with the 16 checksums of its home is in memory.
fn thin(cx: &mut Context, home: LayerId) -> Examined {
    // The blocks take their checksums from the row into the map.
    let Some(row) = cx.disk().rows.get(&cx.disk().table, home) else {
        cx.load_checksums(page_of(home), Copies::First);
        return Examined::AwaitsRow;
    };
    let disk = cx.disk_mut();
    let sparse = disk.thin(home, &row);
    disk.expedite(sparse);
    Examined::Done
}

impl Disk {
    /// Makes a layer due at once if it is packed, or if its branch is compressed.
    pub(crate) fn expedite(&mut self, layer: LayerId) {
        let entry = self.table.get(layer);
        if entry.allocation == Allocation::Owned
            && entry.age != Age::Incompressible
            && self.records.is_live(entry.replica)
            && (layer.is_packed() || self.is_compressed(entry.replica))
        {
            self.table.set_age(layer, Age::Due);
        }
    }

    /// Returns the pages of a packed layer that are loose, or that its current frames would not need.
    pub(crate) fn packed_waste(&self, layer: LayerId, entry: &TableEntry) -> u8 {
        let lengths = self.table.lengths(layer);
        let mut current = entry.states.data_mask();
        let mut waste = 0;
        for (loose, _) in self.table.loose(entry) {
            current &= !(1 << loose.block);
            // A block without data cannot be packed.
            waste += u8::from(loose.page.is_some());
        }
        waste + lengths.pages(u16::MAX) - lengths.pages(current)
    }
}
