//! Creates the replicas of a new or growing volume, and tracks the volume's size
//! (`docs/internals/consistency.md#resizing`).
//!
//! A replica exists once its drive has a *record* of it. A new volume gets its records in the first phase of
//! its first session, and a growing one while the guest continues. A drive is *in doubt* after it has lost
//! power.
//!
//! metad chooses a *placement* for the new chunks, which the session creates in *windows* of
//! [`CREATION_WINDOW`] chunks. It has every drive create and flush its replica records of the window, and
//! then reports which drives failed. metad either commits these chunks, or responds with another placement
//! that avoids those drives. If there is no other, it commits the failed replicas as stale, and a resync
//! creates them later.
//!
//! A drive has at most one request of the session, which is repeated only after its connection has ended. The
//! session waits for as long as the drive reports that the request is queued. It does not wait for an
//! unreachable drive that metad considers down.
//!
//! Invariant: the guest sees a larger size only after every new chunk is committed and every required drive
//! has recorded that size. If metad's data were lost, the drives of the old chunks would otherwise restore
//! the volume at its old size.

use crate::context::{Context, Phase};
use crate::event::Effect;
use crate::index::{DriveIx, Table};
use crate::recovery::resync::end_doubt_if_resynced;
use crate::rpc::{MetaPurpose, Purpose, Token, backoff};
use proto::bugs::Bug;
use proto::control::MetaRequest;
use proto::limits::{CREATION_WINDOW, RESPONSE_TIMEOUT};
use proto::message::{BranchInfo, ChunkRecord, Request};
use proto::{ChunkIndex, CommitIndex, DriveId, Geometry, Span, Time, VolumeLabel};
use std::collections::BTreeMap;
use std::ops::Range;

/// How many connections may end before a drive has confirmed a window. A network path may lose all large
/// frames.
const LOSSES_MAX: u8 = 3;
/// The minimum interval between two size updates to a drive.
const SIZE_RETRY: Span = Span::millis(200);
/// The delay before a placement is reported again after metad has found no better one.
const PLACEMENT_RETRY: Span = Span::secs(1);

/// The creation of the records of one window.
#[derive(Clone, Debug)]
struct Creation {
    chunks: Range<u32>,
    drives: BTreeMap<DriveIx, DriveRecords>,
}

/// One drive's part of a window.
#[derive(Clone, Debug, Default)]
struct DriveRecords {
    /// The drive's records, until it has confirmed them.
    unconfirmed: Vec<ChunkRecord>,
    /// The drive's outstanding request is for these records, and not for those of an earlier window.
    in_flight: bool,
    /// The number of requests that were lost with their connection.
    losses: u8,
    /// When the session tried to end the drive's doubt. The drive counts as failed if that does not succeed
    /// in time.
    doubt_examined_at: Option<Time>,
    /// The drive has refused the records, or has stopped responding.
    given_up: bool,
}

/// The state of one drive's records.
enum Progress {
    Confirmed,
    Waiting,
    Failed,
}

impl Creation {
    /// Returns the window that begins at `first`, or `None` if the session does not know that chunk.
    fn new(cx: &Context, first: ChunkIndex) -> Option<Creation> {
        let chunks = first.0..cx.members.end().0.min(first.0 + CREATION_WINDOW);
        let mut drives: BTreeMap<DriveIx, DriveRecords> = BTreeMap::new();
        for chunk in chunks.clone().map(ChunkIndex) {
            let placed = &cx.members[chunk];
            if placed.is_created() {
                continue;
            }
            for replica in placed.members() {
                let incarnation = replica.location.incarnation;
                let record = ChunkRecord { chunk, incarnation, configuration: placed.configuration() };
                drives.entry(replica.drive).or_default().unconfirmed.push(record);
            }
        }
        if chunks.is_empty() { None } else { Some(Creation { chunks, drives }) }
    }
}

/// Whether the drive has failed, or is unreachable and unlikely to return soon.
fn is_absent(cx: &Context, drive: DriveIx) -> bool {
    let is_lasting = |since| cx.peers.is_down(drive) || cx.now.since(since) > RESPONSE_TIMEOUT;
    cx.peers[drive].failed || cx.peers[drive].unavailable_since.is_some_and(is_lasting)
}

/// The progress of a creation or a growth.
#[derive(Clone, Debug, Default)]
pub(crate) struct Provisioner {
    creation: Option<Creation>,
    /// The first chunk that is unknown or not created.
    created_end: ChunkIndex,
    /// The first chunk and the time of the latest lookup for a growth.
    looked_up: Option<(ChunkIndex, Time)>,
    /// The outstanding report of the window's outcome to metad.
    report: Option<Token>,
    report_after: Time,
    /// The geometry that the volume is growing to. The guest does not see it yet.
    growing: Option<Geometry>,
    /// The metad log index as of which the size is known. Older notifications are ignored.
    size_as_of: CommitIndex,
    /// The metad log index of the attach, as of which the volume's name is known.
    attached_at: CommitIndex,
    size_sent_at: Table<DriveIx, Time>,
}

impl Provisioner {
    pub fn new(cx: &Context) -> Provisioner {
        let attached_at = cx.attached.views.index;
        Provisioner { size_as_of: attached_at, attached_at, ..Provisioner::default() }
    }

    /// Notes that the session has adopted a configuration of the chunk.
    pub fn configuration_changed(&mut self, cx: &Context, chunk: ChunkIndex) {
        if chunk == self.created_end {
            while cx.members.get(self.created_end).is_some_and(|next| next.is_created()) {
                self.created_end.0 += 1;
            }
        }
    }

    /// Called once the session knows the chunks of its attach. If only some of them exist, it opens with
    /// those, and creates the rest as a growth while it serves.
    pub fn open(&mut self, cx: &mut Context) {
        if cx.attached.placement.is_some() && self.created_end.0 > 0 {
            self.growing = Some(cx.geometry);
            cx.geometry.size = cx.geometry.size.min(cx.geometry.offset(self.created_end, 0));
            cx.phase = Phase::Fencing;
        }
    }

    pub fn is_growing(&self) -> bool {
        self.growing.is_some()
    }

    /// The geometry that the volume is growing to, once all its chunks are known and committed.
    pub fn committed_growth(&self, cx: &Context) -> Option<Geometry> {
        let geometry = self.growing?;
        let all_known = cx.members.end().0 >= geometry.chunks();
        let all_created = self.created_end == cx.members.end();
        if cx.phase == Phase::Serving && all_known && all_created { Some(geometry) } else { None }
    }

    /// The geometry for the drives' records. It runs ahead of the guest's during a growth, and every message
    /// must use it, so that none reverts the growth.
    pub fn geometry_to_record(&self, cx: &Context) -> Geometry {
        self.committed_growth(cx).unwrap_or(cx.geometry)
    }

    /// The description of the volume that each drive stores, from which lost metadata can be rebuilt.
    pub fn branch_info(&self, cx: &Context) -> BranchInfo {
        let relink = cx.relink_to(cx.attached.views.parents.first().copied());
        BranchInfo {
            branch: cx.branch,
            label: VolumeLabel {
                name: cx.attached.name.clone(),
                condition: cx.attached.condition,
                as_of: self.attached_at,
                key: cx.keys.key_of(cx.branch),
                compression: cx.attached.settings.compression,
            },
            geometry: self.geometry_to_record(cx),
            parent: cx.attached.origin,
            relink: (relink.point() != cx.attached.origin).then_some(relink),
            generation: cx.generation,
        }
    }

    /// Sends the records of the current window, and reports to metad once every drive has finished or failed.
    pub fn advance_creation(&mut self, cx: &mut Context) {
        let Some(mut creation) = self.creation.take().or_else(|| Creation::new(cx, self.created_end)) else {
            return;
        };

        let mut failed = Vec::new();
        let mut finished = true;
        for (&drive, records) in &mut creation.drives {
            match self.advance_drive(cx, drive, records) {
                Progress::Confirmed => {}
                Progress::Waiting => finished = false,
                Progress::Failed => failed.push(cx.peers[drive].id),
            }
        }

        if finished && self.report.is_none() && cx.now >= self.report_after {
            self.report_window(cx, &mut creation, failed);
        }
        self.creation = Some(creation);
    }

    /// Sends a drive its records, or afterwards the request that ends its doubt, if either is due.
    fn advance_drive(&self, cx: &mut Context, drive: DriveIx, records: &mut DriveRecords) -> Progress {
        // A drive keeps the doubt of an earlier power loss. If all replicas of a new chunk inherited it, the
        // running guest would be fenced for a loss that never happened.
        let in_doubt = cx.is_serving() && cx.peers[drive].in_doubt;
        if records.unconfirmed.is_empty() && !in_doubt {
            return Progress::Confirmed;
        }

        let stays_in_doubt = records.doubt_examined_at.is_some_and(|at| cx.now.since(at) > RESPONSE_TIMEOUT);
        if records.given_up || stays_in_doubt || is_absent(cx, drive) {
            return Progress::Failed;
        }

        let is_busy = cx.rpc.is_pending(drive, |purpose| matches!(purpose, Purpose::Create));
        if is_busy || !cx.peers.is_reachable(drive) {
            return Progress::Waiting;
        }

        if !records.unconfirmed.is_empty() {
            records.in_flight = true;
            let chunks = records.unconfirmed.clone();
            cx.call_drive(drive, Purpose::Create, Request::Create { info: self.branch_info(cx), chunks });
        } else if records.doubt_examined_at.is_none() {
            records.doubt_examined_at = Some(cx.now);
            end_doubt_if_resynced(cx, drive);
        }
        Progress::Waiting
    }

    /// Tells metad that all drives of the window have their records, except for the `failed` ones.
    fn report_window(&mut self, cx: &mut Context, creation: &mut Creation, failed: Vec<DriveId>) {
        // metad may now have these drives' records erased, so they must not be sent again.
        for (&drive, records) in &mut creation.drives {
            records.given_up |= failed.contains(&cx.peers[drive].id);
        }

        let placement = cx.attached.placement.expect("records are created only for a placement");
        let chunks = creation.chunks.clone();
        let request = MetaRequest::Created { branch: cx.branch, epoch: cx.epoch, placement, chunks, failed };
        self.report = Some(cx.call_metad(MetaPurpose::Created, request));
    }

    fn records_of(&mut self, drive: DriveIx) -> Option<&mut DriveRecords> {
        self.creation.as_mut()?.drives.get_mut(&drive)
    }

    /// Handles a drive's confirmation of its records.
    pub fn batch_created(&mut self, cx: &mut Context, drive: DriveIx) {
        // A late confirmation of the previous window would have this one committed without its records.
        if let Some(records) = self.records_of(drive)
            && records.in_flight
        {
            *records = DriveRecords::default();
        }
        cx.dirty = true;
    }

    /// Handles a drive's refusal of its records, which fails the drive.
    pub fn batch_refused(&mut self, drive: DriveIx) {
        if let Some(records) = self.records_of(drive)
            && records.in_flight
        {
            records.in_flight = false;
            records.given_up = true;
        }
    }

    /// Handles a request that was lost with its connection. It is sent again, unless too many have been lost.
    pub fn batch_lost(&mut self, drive: DriveIx) {
        if let Some(records) = self.records_of(drive)
            && records.in_flight
        {
            records.in_flight = false;
            records.losses += 1;
            records.given_up |= records.losses == LOSSES_MAX;
        }
    }

    /// Stops waiting for a drive that neither confirms its request nor reports it as queued.
    pub fn batch_timed_out(&mut self, drive: DriveIx) {
        if let Some(records) = self.records_of(drive) {
            records.given_up = true;
        }
    }

    /// Whether the request with this token reports the current window.
    pub fn is_report(&self, token: Token) -> bool {
        self.report == Some(token)
    }

    /// Schedules another report after metad failed to process one.
    pub fn report_failed(&mut self, now: Time, token: Token) {
        if self.is_report(token) {
            self.report = None;
            self.report_after = now + backoff(3);
        }
    }

    fn reset_creation(&mut self, creation: Option<Creation>) {
        self.creation = creation;
        self.report = None;
        self.report_after = Time::ZERO;
    }

    /// Handles metad's response to the report, once its configurations are adopted. `placement` is `None` if
    /// all chunks are committed.
    pub fn decided(&mut self, cx: &mut Context, placement: Option<u32>) {
        let unchanged = cx.attached.placement == placement;
        cx.attached.placement = placement;

        let incomplete = self.creation.as_ref().is_some_and(|last| self.created_end.0 < last.chunks.end);
        let next_window = if placement.is_some() { Creation::new(cx, self.created_end) } else { None };
        self.reset_creation(next_window);
        if unchanged && incomplete {
            // Too few drives created their records, and metad has no others. They may succeed later.
            self.report_after = cx.now + PLACEMENT_RETRY;
        }

        if cx.phase == Phase::Creating && self.creation.is_none() {
            // Any further placement belongs to a growth, which metad announces together with the new size.
            cx.attached.placement = None;
            cx.enter(Phase::Fencing);
        }
        cx.dirty = true;
    }

    /// Handles the volume's size as of a metad log index. A volume shrinks only while no guest has it open.
    pub fn resize(
        &mut self,
        cx: &mut Context,
        index: CommitIndex,
        geometry: Geometry,
        placement: Option<u32>,
    ) {
        if cx.phase == Phase::Creating || index < self.size_as_of {
            return;
        }
        self.size_as_of = index;

        if geometry.size > cx.geometry.size {
            self.growing = Some(geometry);
            if self.creation.is_none() {
                cx.attached.placement = placement;
            }
            cx.dirty = true;
            self.finish_growth(cx);
            return;
        }

        if self.is_growing() {
            self.end_growth(cx);
        }
        if geometry.size < cx.geometry.size {
            cx.geometry = geometry;
            // One attempt is enough. A drive that misses it errs on the large side until the next fence.
            for drive in cx.peers.drives() {
                self.ensure_size_recorded(cx, drive);
            }
            cx.emit(Effect::Resized { geometry });
        }
    }

    /// Creates the records of a growth once all its chunks are known, and then shows the guest the new size.
    pub fn advance_growth(&mut self, cx: &mut Context) {
        let known = self.growing.is_some_and(|geometry| cx.members.end().0 >= geometry.chunks());
        if known && cx.phase == Phase::Serving && cx.attached.placement.is_some() {
            self.advance_creation(cx);
        }
        self.finish_growth(cx);
    }

    /// Completes the growth if it is ready, or else requests the missing configurations or size updates.
    fn finish_growth(&mut self, cx: &mut Context) {
        let Some(geometry) = self.growing else { return };
        if cx.phase != Phase::Serving {
            return;
        }

        if self.committed_growth(cx).is_none() {
            if cx.members.end().0 < geometry.chunks() {
                self.look_up_from(cx, cx.members.end(), geometry);
            } else if cx.attached.placement.is_none() {
                self.look_up_from(cx, self.created_end, geometry);
            }
            return;
        }

        // The guest must not write beyond the size that the drives would restore. All of them are updated at
        // once.
        let mut all_recorded = true;
        for drive in cx.peers.drives() {
            if cx.members.is_required(drive) && !Bug::GrowBeforeSizeRecorded.fires() {
                all_recorded &= self.ensure_size_recorded(cx, drive);
            }
        }
        if all_recorded {
            self.end_growth(cx);
            cx.geometry = geometry;
            cx.emit(Effect::Resized { geometry });
        }
    }

    /// Asks metad for the configurations of one window, unless the previous lookup is still under way.
    fn look_up_from(&mut self, cx: &mut Context, first: ChunkIndex, geometry: Geometry) {
        let is_repeated = self.looked_up.is_some_and(|(from, at)| from == first && cx.now < at + backoff(2));
        let is_own = |purpose: &MetaPurpose| match purpose {
            MetaPurpose::Chunks(chunks) => chunks.first() == Some(&first),
            _ => false,
        };
        if is_repeated || cx.rpc.metad_calls().any(is_own) {
            return;
        }

        self.looked_up = Some((first, cx.now));
        let end = geometry.chunks().min(first.0 + CREATION_WINDOW);
        cx.look_up_chunks((first.0..end).map(ChunkIndex).collect());
    }

    /// Forgets the growth, without waiting for an outstanding response from metad.
    fn end_growth(&mut self, cx: &mut Context) {
        self.growing = None;
        cx.attached.placement = None;
        self.reset_creation(None);
    }

    /// Returns whether the drive has recorded the current size, and sends it an update if not.
    pub fn ensure_size_recorded(&mut self, cx: &mut Context, drive: DriveIx) -> bool {
        let size = self.geometry_to_record(cx).size;
        if cx.peers[drive].recorded_size == size {
            return true;
        }

        let pending = cx.rpc.is_pending(drive, |purpose| matches!(purpose, Purpose::Size(_)));
        if !pending && cx.peers.is_reachable(drive) && cx.now >= self.size_sent_at[drive] + SIZE_RETRY {
            self.size_sent_at[drive] = cx.now;
            let request = Request::Create { info: self.branch_info(cx), chunks: vec![] };
            cx.call_drive(drive, Purpose::Size(size), request);
        }
        false
    }
}
