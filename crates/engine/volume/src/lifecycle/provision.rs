//! Creates the replicas of a new or growing volume, and tracks the volume's size
//! (`docs/internals/consistency.md#resizing`).
//!
//! metad chooses a *placement* for the new chunks. The session has every drive create and flush its replica
//! records, in batches per drive, and then reports which drives failed. metad either commits the placement or
//! responds with another one that avoids those drives. If there is no other, it commits the failed replicas as
//! stale, and a resync creates them later. The session does not wait for a drive that metad considers down.
//!
//! Invariant: the guest sees a larger size only after every new chunk is committed and every required drive
//! has recorded that size. If metad's data were lost, the drives of the old chunks would otherwise restore
//! the volume at its old size.

use crate::context::{Context, Phase};
use crate::event::Effect;
use crate::index::{DriveIx, Key, Table};
use crate::recovery::resync::end_doubt_if_resynced;
use crate::rpc::{MetaPurpose, Purpose, backoff};
use proto::bugs::Bug;
use proto::control::MetaRequest;
use proto::limits::RESPONSE_TIMEOUT;
use proto::message::{BranchInfo, ChunkRecord, Request};
use proto::{ChunkIndex, CommitIndex, Configuration, Geometry, Span, Time, VolumeLabel};
use std::collections::{BTreeMap, BTreeSet};

/// The most records in one message, which keeps it well below `limits::FRAME_BODY_MAX`.
const RECORD_BATCH: usize = 8192;
/// The minimum interval between two size updates to a drive.
const SIZE_RETRY: Span = Span::millis(200);
/// The delay before a placement is reported again after metad has found no better one.
const PLACEMENT_RETRY: Span = Span::secs(1);

/// The creation of the records of one placement.
#[derive(Clone, Debug)]
struct Creation {
    drives: BTreeMap<DriveIx, DriveRecords>,
    last_progress: Time,
}

#[derive(Clone, Debug, Default)]
struct DriveRecords {
    /// The records that the drive has not confirmed. They are sent one batch at a time, from the front.
    remaining: Vec<ChunkRecord>,
    in_flight: bool,
    /// The session has tried to end the drive's doubt. The drive counts as failed if that does not succeed in time.
    doubt_examined: bool,
    failed: bool,
}

impl Creation {
    fn new(cx: &Context, chunks: impl IntoIterator<Item = ChunkIndex>) -> Creation {
        let mut drives: BTreeMap<DriveIx, DriveRecords> = BTreeMap::new();
        for chunk in chunks {
            for replica in cx.members[chunk].members() {
                let (incarnation, configuration) =
                    (replica.location.incarnation, cx.members[chunk].configuration());
                let record = ChunkRecord { chunk, incarnation, configuration };
                drives.entry(replica.drive).or_default().remaining.push(record);
            }
        }
        Creation { drives, last_progress: cx.now }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Provisioner {
    creation: Option<Creation>,
    /// The outcome of the creation has been sent to metad, and the response is outstanding.
    reporting: bool,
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
    /// If only some chunks exist, the session opens with those and creates the rest as a growth while it
    /// serves.
    pub fn new(cx: &mut Context, configurations: &[Configuration]) -> Provisioner {
        let created =
            configurations.iter().take_while(|configuration| configuration.number.0 > 0).count() as u64;
        let growing = (cx.attached.placement.is_some() && created > 0).then_some(cx.geometry);
        if growing.is_some() {
            cx.geometry.size = cx.geometry.size.min(created * cx.geometry.chunk_bytes());
            cx.phase = Phase::Fencing;
        }
        let attached_at = cx.attached.views.index;
        Provisioner { growing, size_as_of: attached_at, attached_at, ..Provisioner::default() }
    }

    pub fn is_growing(&self) -> bool {
        self.growing.is_some()
    }

    /// The geometry that the volume is growing to, once all its chunks are known and committed.
    pub fn committed_growth(&self, cx: &Context) -> Option<Geometry> {
        self.growing.filter(|geometry| {
            cx.phase == Phase::Serving
                && cx.members.end().0 >= geometry.chunks()
                && cx.members.iter().all(|(_, chunk)| chunk.is_created())
        })
    }

    /// The geometry for the drives' records. It runs ahead of the guest's during a growth, and every message
    /// must use it, so that none reverts the growth.
    pub fn geometry_to_record(&self, cx: &Context) -> Geometry {
        self.committed_growth(cx).unwrap_or(cx.geometry)
    }

    pub fn branch_info(&self, cx: &Context) -> BranchInfo {
        let relink = cx.relink_to(cx.attached.views.parents.first().copied());
        BranchInfo {
            branch: cx.branch,
            label: VolumeLabel {
                name: cx.attached.name.clone(),
                in_trash: cx.attached.in_trash,
                as_of: self.attached_at,
                key: cx.keys.key_of(cx.branch),
            },
            geometry: self.geometry_to_record(cx),
            parent: cx.attached.origin,
            relink: (relink.point() != cx.attached.origin).then_some(relink),
            generation: cx.generation,
        }
    }

    /// Sends the next batches of records, and reports to metad once every drive has finished or failed.
    pub fn advance_creation(&mut self, cx: &mut Context) {
        let mut creation = self.creation.take().unwrap_or_else(|| {
            self.reset_creation(None);
            let uncreated = cx.members.iter().filter(|(_, chunk)| !chunk.is_created());
            Creation::new(cx, uncreated.map(|(index, _)| index))
        });
        let timed_out = cx.now.since(creation.last_progress) > RESPONSE_TIMEOUT;
        let mut finished = true;
        for (&drive, records) in &mut creation.drives {
            // A drive keeps the doubt of an earlier power loss. If all replicas of a new chunk inherited it, the
            // running guest would be fenced for a loss that never happened.
            let in_doubt = cx.is_serving() && cx.peers[drive].in_doubt;
            if records.remaining.is_empty() && !in_doubt {
                continue;
            }
            let absent = cx.peers.is_down(drive) && !cx.peers.is_reachable(drive);
            records.failed |= timed_out || absent || cx.peers[drive].failed;
            finished &= records.failed;
            if records.failed || records.in_flight || !cx.peers.is_reachable(drive) {
                continue;
            }
            if !records.remaining.is_empty() {
                records.in_flight = true;
                let chunks = records.remaining.iter().take(RECORD_BATCH).cloned().collect();
                cx.call_drive(drive, Purpose::Create, Request::Create { info: self.branch_info(cx), chunks });
            } else if !std::mem::replace(&mut records.doubt_examined, true) {
                end_doubt_if_resynced(cx, drive);
            }
        }
        if finished && !self.reporting && cx.now >= self.report_after {
            self.reporting = true;
            let failed = creation.drives.iter().filter(|(_, records)| records.failed);
            let failed = failed.map(|(&drive, _)| cx.peers[drive].id).collect();
            let placement = cx.attached.placement.expect("records are created only for a placement");
            let request = MetaRequest::Created { branch: cx.branch, epoch: cx.epoch, placement, failed };
            cx.call_metad(MetaPurpose::Created, request);
        }
        self.creation = Some(creation);
    }

    /// Handles a drive's confirmation of a batch.
    pub fn batch_created(&mut self, cx: &mut Context, drive: DriveIx) {
        if let Some(creation) = &mut self.creation
            && let Some(records) = creation.drives.get_mut(&drive)
        {
            records.remaining.drain(..RECORD_BATCH.min(records.remaining.len()));
            (records.in_flight, creation.last_progress) = (false, cx.now);
        }
        cx.dirty = true;
    }

    /// Handles a batch without confirmation. A lost batch is sent again, whereas a refusal fails the drive.
    pub fn batch_failed(&mut self, drive: DriveIx, refused: bool) {
        if let Some(records) = self.creation.as_mut().and_then(|creation| creation.drives.get_mut(&drive)) {
            records.in_flight = false;
            records.failed |= refused;
        }
    }

    /// Schedules another report after metad failed to process one.
    pub fn report_failed(&mut self, now: Time) {
        (self.reporting, self.report_after) = (false, now + backoff(3));
    }

    fn reset_creation(&mut self, creation: Option<Creation>) {
        (self.creation, self.reporting, self.report_after) = (creation, false, Time::ZERO);
    }

    /// Handles metad's response to the report. `placement` is the next one to create, consisting of the
    /// chunks in `uncreated`. `None` means that the reported placement is committed.
    pub fn decided(&mut self, cx: &mut Context, placement: Option<u32>, uncreated: BTreeSet<ChunkIndex>) {
        let unchanged = std::mem::replace(&mut cx.attached.placement, placement) == placement;
        self.reset_creation(placement.map(|_| Creation::new(cx, uncreated)));
        if placement.is_some() {
            if unchanged {
                // Too few drives created their records, and metad has no others. They may succeed later.
                self.report_after = cx.now + PLACEMENT_RETRY;
            }
            cx.dirty = true;
        } else if cx.phase == Phase::Creating {
            cx.enter(Phase::Fencing);
        } else {
            self.finish_growth(cx);
        }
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
            return self.finish_growth(cx);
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
        let Some(geometry) = self.growing.filter(|_| cx.phase == Phase::Serving) else { return };
        if self.committed_growth(cx).is_some() {
            let mut recorded = true;
            for drive in cx.peers.drives() {
                let needed = cx.members.is_required(drive) && !Bug::GrowBeforeSizeRecorded.fires();
                recorded &= !needed || self.ensure_size_recorded(cx, drive);
            }
            if recorded {
                self.end_growth(cx);
                cx.geometry = geometry;
                cx.emit(Effect::Resized { geometry });
            }
        } else if cx.attached.placement.is_none() || cx.members.end().0 < geometry.chunks() {
            let created =
                ChunkIndex::new(cx.members.iter().take_while(|(_, chunk)| chunk.is_created()).count());
            cx.members.queue_lookup((created.0..geometry.chunks()).map(ChunkIndex));
        }
    }

    /// Forgets the growth, without waiting for an outstanding response from metad.
    fn end_growth(&mut self, cx: &mut Context) {
        (self.growing, cx.attached.placement) = (None, None);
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
