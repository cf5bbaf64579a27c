//! Carries out metad's orders to read back replicas (`docs/internals/consistency.md#erasing-replicas`).
//!
//! A *replica* is one drive's copy of a chunk of a volume, and its *incarnation* is the number that identifies it. When
//! a rebuild or a drain has moved a replica, the old one may have the only intact version of a block. metad, the
//! metadata service, therefore erases it only after a *read-back*: a remaining replica reads all its blocks, in all
//! *views* (the snapshots and the current state). `Node` passes metad's orders to [`ReadBacks`], and routes its
//! [`Output`].
//!
//! Each drive reads one replica at a time, in steps of 1 MiB. If a step finds bad blocks, the chunk's other replicas,
//! the *donors*, are asked for them in turn. A donor's block is used only if it has the checksum that the bad block
//! should have, so it does not matter which writes the donor has missed. For the same reason, the volume's writer takes
//! no part. The result lists the donors that are *unneeded*, which permits metad to erase them.
//!
//! A rescue (`docs/internals/consistency.md#rescue`) uses read-backs too. Its *trial* asks the donors but repairs
//! nothing.
//!
//! # Invariants
//!
//! - A donor is reported as unneeded only if it has denied having each block that is still bad, except for the blocks
//!   that are marked lost. No replica has data for those, so no donor is asked.
//! - A read-back whose step stays inconclusive reports no donor as unneeded.
//! - A result is reported only after a flush. Otherwise a power loss could undo a repair after the donor was erased.

use crate::token;
use proto::control::StoredReplica;
use proto::control::read_back::{Donation, ReadBackOrder, ReadBackPurpose, ReadBackResult};
use proto::control::rescue::UnreadableBlocks;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::{BlockState, Reply, Request, RequestFrame, Run, Scope, View};
use proto::record::Checksum;
use proto::{
    BlockRange, DriveId, Incarnation, KeyId, NodeId, Payload, Record, RecordKind, Refusal, ReplicaLocation,
    Span, Time,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use store::event::{BadStoredBlock, ReadBackPosition, ReadBackStep};

/// The most orders that wait on one drive. metad repeats those that are dropped.
const QUEUE_MAX: usize = 1024;
/// The shortest pause between two steps. It returns to the event loop even if a step needs no I/O.
const PAUSE_MIN: Span = Span::micros(100);
/// While guests use the drive, the pause after a step is this many times as long as the step. Otherwise it is as long.
const PAUSE_FACTOR_WITH_GUESTS: u64 = 4;
/// Results wait this long for others, so that one flush covers them all.
const GATHER_FOR: Span = Span::millis(250);
/// The time that a donor has for the bad blocks of one step. A drive can take seconds for each unreadable sector.
const DONOR_TIMEOUT: Span = Span::secs(30);
/// The most repetitions of one step. The limit keeps a failing drive with a busy guest from holding up its queue.
const REPEATS_MAX: u32 = 4;
/// The pause before a step is repeated, in which the work that has disturbed it can end.
const REPEAT_PAUSE: Span = Span::millis(50);
/// The most entries that a result has for its unreadable blocks.
const UNREADABLE_MAX: usize = 64;

/// A message that the node must route on behalf of a read-back.
#[derive(Debug)]
pub(crate) enum Output {
    /// An event for the store that is being read.
    Store { drive: DriveId, event: store::Event },
    /// A request for that store. The node fills in the epoch that the store has for the branch.
    Local(RequestFrame),
    /// A request for a donor's node, which may be this node.
    Donor { node: NodeId, frame: RequestFrame },
    /// Results for metad.
    Report { drive: DriveId, results: Vec<ReadBackResult> },
}

/// The purpose of an outstanding request.
#[derive(Debug)]
enum Purpose {
    /// A step of the store, which began at this time.
    Step(Time),
    /// Asks a donor for a range of a view.
    Salvage(ReplicaLocation, View, BlockRange),
    /// Repairs the bad block with this index in [`Reading::suspects`].
    Repair(usize),
    /// Flushes the drive before these results are reported.
    Flush(Vec<ReadBackResult>),
}

/// A bad block of the current step.
#[derive(Debug)]
struct Suspect {
    bad: BadStoredBlock,
    is_repaired: bool,
    /// The donors that have denied having the block.
    denied_by: Vec<Incarnation>,
}

/// The read-back of one replica.
#[derive(Debug)]
struct Reading {
    order: ReadBackOrder,
    /// The findings of the finished steps.
    result: ReadBackResult,
    /// The position of the current step, and the number of times that it has been repeated.
    position: ReadBackPosition,
    repeats: u32,
    /// The position of the next step, or `None` after the last one.
    next: Option<ReadBackPosition>,
    suspects: Vec<Suspect>,
    /// Whether the store has refused a repair of the current step because a write or a merge of snapshots has
    /// changed the block's extent meanwhile.
    has_outdated_repair: bool,
    /// The donors that have yet to be asked for `suspects`.
    unasked: VecDeque<ReplicaLocation>,
    /// The donors that have failed to respond. They are not asked again, because each failure can take a timeout.
    silent: BTreeSet<Incarnation>,
    /// Whether a step has stayed inconclusive.
    has_gap: bool,
    /// The number of requests without a reply.
    outstanding: usize,
}

/// The read-backs of one drive.
#[derive(Debug, Default)]
struct DriveWork {
    queue: VecDeque<ReadBackOrder>,
    current: Option<Reading>,
    /// The end of the pause before the next step. While a donor is being asked, it is that donor's deadline.
    wake_at: Time,
    /// The results that await a flush, and when that flush is due.
    finished: Vec<ReadBackResult>,
    flush_at: Time,
}

impl DriveWork {
    /// Starts the flush that precedes the report of the finished read-backs.
    fn flush_if_due(&mut self, now: Time, drive: DriveId, calls: &mut Calls) {
        let Some(last) = self.finished.last() else { return };
        if now < self.flush_at {
            return;
        }
        // A flush covers the whole drive, but a request must name some replica.
        let replica = last.replica;
        let results = std::mem::take(&mut self.finished);
        calls.call_store(drive, replica, Purpose::Flush(results), Request::Flush);
    }
}

/// The requests of all read-backs.
#[derive(Debug, Default)]
struct Calls {
    purposes: BTreeMap<u64, (DriveId, Purpose)>,
    last_token: u64,
    out: VecDeque<Output>,
}

impl Calls {
    fn begin(&mut self, drive: DriveId, purpose: Purpose) -> u64 {
        self.last_token += 1;
        let token = token::READ_BACK_BASE + self.last_token;
        self.purposes.insert(token, (drive, purpose));
        token
    }

    fn call_store(&mut self, drive: DriveId, replica: StoredReplica, purpose: Purpose, request: Request) {
        let token = self.begin(drive, purpose);
        self.out.push_back(Output::Local(RequestFrame { token, scope: scope_of(drive, replica), request }));
    }
}

/// The read-backs of all drives of this node.
#[derive(Debug, Default)]
pub(crate) struct ReadBacks {
    drives: BTreeMap<DriveId, DriveWork>,
    calls: Calls,
}

impl ReadBacks {
    pub fn poll(&mut self) -> Option<Output> {
        self.calls.out.pop_front()
    }

    /// Queues the orders, except for repetitions of those that are in progress.
    pub fn add(&mut self, drive: DriveId, orders: Vec<ReadBackOrder>) {
        let work = self.drives.entry(drive).or_default();
        for order in orders {
            if work.current.as_ref().is_some_and(|reading| reading.order == order) {
                continue;
            }

            // A newer order for a replica takes the place of the one that waits.
            let is_replaced = |queued: &&mut ReadBackOrder| {
                (queued.replica, queued.purpose) == (order.replica, order.purpose)
            };
            if let Some(queued) = work.queue.iter_mut().find(is_replaced) {
                *queued = order;
            } else if work.queue.len() < QUEUE_MAX {
                work.queue.push_back(order);
            }
        }
    }

    /// Drops all work on a drive that has failed or was mounted again, because it may have lost the repairs.
    pub fn forget_drive(&mut self, drive: DriveId) {
        self.drives.remove(&drive);
        self.calls.purposes.retain(|_, (owner, _)| *owner != drive);
    }

    /// Gives up the requests to the donors on `node`, which has become unreachable.
    pub fn on_node_lost(&mut self, now: Time, node: NodeId) {
        self.fail_calls(
            now,
            |_, purpose| matches!(purpose, Purpose::Salvage(donor, ..) if donor.node == node),
        );
    }

    /// Treats the outstanding requests that satisfy `matches` as refused.
    fn fail_calls(&mut self, now: Time, matches: impl Fn(DriveId, &Purpose) -> bool) {
        let failed = self.calls.purposes.iter().filter(|(_, (drive, purpose))| matches(*drive, purpose));
        for token in Vec::from_iter(failed.map(|(token, _)| *token)) {
            let refusal = Refusal::OldConnection;
            self.on_reply(now, token, Reply::Refused { refusal, version: proto::Version::ZERO });
        }
    }

    /// Returns whether the outstanding request `token` was sent to a donor on `node`.
    pub fn is_donor(&self, node: NodeId, token: u64) -> bool {
        matches!(self.calls.purposes.get(&token), Some((_, Purpose::Salvage(donor, ..))) if donor.node == node)
    }

    pub fn next_wake(&self) -> Time {
        let mut next = Time::NEVER;
        for work in self.drives.values() {
            if work.current.is_some() || !work.queue.is_empty() {
                next = next.min(work.wake_at);
            }
            if !work.finished.is_empty() {
                next = next.min(work.flush_at);
            }
        }
        next
    }

    /// Starts the steps and flushes that are due, and gives up the donors that are late.
    pub fn advance(&mut self, now: Time) {
        for drive in Vec::from_iter(self.drives.keys().copied()) {
            let work = self.drives.get_mut(&drive).expect("the drive was just listed");
            work.flush_if_due(now, drive, &mut self.calls);
            if now < work.wake_at {
                continue;
            }

            if work.current.is_none() {
                work.current = work.queue.pop_front().map(Reading::new);
            }
            let Some(reading) = &mut work.current else { continue };
            // The store fails the drive if it does not respond, so a step needs no timeout.
            work.wake_at = Time::NEVER;
            if reading.outstanding > 0 {
                // The donor's deadline has passed.
                self.fail_calls(now, |owner, purpose| {
                    owner == drive && matches!(purpose, Purpose::Salvage(..) | Purpose::Repair(_))
                });
            } else {
                reading.start_step(now, drive, &mut self.calls);
            }
        }
    }

    /// Handles the store's result of a step.
    pub fn on_step(&mut self, now: Time, token: u64, result: Result<ReadBackStep, Refusal>) {
        let Some((drive, Purpose::Step(began_at))) = self.calls.purposes.remove(&token) else { return };
        let work = self.drives.get_mut(&drive).expect("a request belongs to a drive with work");
        let reading = work.current.as_mut().expect("a step belongs to the current read-back");
        reading.outstanding -= 1;

        let step = match result {
            Ok(step) => step,
            Err(refusal) => {
                // A drive that does not serve has no finding, and neither has a replica that a resync has changed.
                // metad repeats the order, or chooses another replica.
                if refusal == Refusal::UnknownReplica && reading.order.purpose == ReadBackPurpose::Erasure {
                    let result =
                        ReadBackResult { is_intact: false, unneeded: Vec::new(), ..reading.result.clone() };
                    self.calls.out.push_back(Output::Report { drive, results: vec![result] });
                }
                work.current = None;
                work.wake_at = now + PAUSE_MIN;
                return;
            }
        };

        // A repeated step reads the same bytes again.
        if reading.repeats == 0 {
            reading.result.bytes += step.bytes;
        }

        // A step is inconclusive if a bad block has moved on the drive while it was being read.
        if step.is_inconclusive {
            if reading.try_repeat() {
                work.wake_at = now + REPEAT_PAUSE;
                return;
            }
            // Any donor may have the block that the step has lost track of.
            reading.result.is_intact = false;
            reading.result.unneeded.clear();
            reading.has_gap = true;
        }

        reading.next = step.next;
        let suspect = |bad| Suspect { bad, is_repaired: false, denied_by: Vec::new() };
        reading.suspects = step.bad.into_iter().map(suspect).collect();
        reading.unasked = reading.order.donors.iter().copied().collect();

        let factor = if step.has_guests { PAUSE_FACTOR_WITH_GUESTS } else { 1 };
        self.continue_step(now, drive, Span(now.since(began_at).0.saturating_mul(factor)));
    }

    /// Handles a reply from a donor or from the local store.
    pub fn on_reply(&mut self, now: Time, token: u64, reply: Reply) {
        // These precede the real reply.
        if matches!(reply, Reply::Busy | Reply::Queued | Reply::FlushBegun { .. } | Reply::FlushDone { .. }) {
            return;
        }
        let Some((drive, purpose)) = self.calls.purposes.remove(&token) else { return };
        if let Purpose::Flush(results) = purpose {
            // After a failed flush, the repairs may not be durable, so the results are dropped.
            if reply == Reply::Flushed {
                self.report(drive, results);
            }
            return;
        }

        let work = self.drives.get_mut(&drive).expect("a request belongs to a drive with work");
        let reading = work.current.as_mut().expect("the request belongs to the current read-back");
        reading.outstanding -= 1;
        match (purpose, reply) {
            (Purpose::Repair(_), Reply::Refused { refusal: Refusal::BlockChanged, .. }) => {
                reading.has_outdated_repair = true;
            }
            (Purpose::Repair(index), reply) => reading.suspects[index].is_repaired = reply == Reply::Done,
            (Purpose::Salvage(donor, view, range), Reply::ReadDone { runs, checksums, payload }) => {
                match decode(range, &runs, &checksums, &payload) {
                    Some(offers) => reading.on_offers(drive, donor, view, range, &offers, &mut self.calls),
                    None => reading.give_up_on(donor),
                }
            }
            // The donor was never created, or has been erased.
            (Purpose::Salvage(donor, ..), Reply::Refused { refusal: Refusal::UnknownReplica, .. }) => {
                for suspect in &mut reading.suspects {
                    suspect.denied_by.push(donor.incarnation);
                }
            }
            // Any other failure is not a denial. The donor may have the block, and must be kept.
            (Purpose::Salvage(donor, ..), _) => reading.give_up_on(donor),
            (Purpose::Step(_) | Purpose::Flush(_), _) => unreachable!("these are handled elsewhere"),
        }

        if reading.outstanding == 0 {
            self.continue_step(now, drive, PAUSE_MIN);
        }
    }

    /// Asks the next donor for the bad blocks of the current step. If none is left, it ends the step with this pause.
    fn continue_step(&mut self, now: Time, drive: DriveId, pause: Span) {
        let work = self.drives.get_mut(&drive).expect("the caller has looked it up");
        let reading = work.current.as_mut().expect("the caller has looked it up");

        // Another donor would not help. Only a new step finds the block's current place and version.
        let has_outdated_repair = std::mem::take(&mut reading.has_outdated_repair);
        if has_outdated_repair && reading.try_repeat() {
            work.wake_at = now + REPEAT_PAUSE;
            return;
        }
        if reading.ask_next_donor(drive, &mut self.calls) {
            work.wake_at = now + DONOR_TIMEOUT;
            return;
        }

        reading.record_unrepaired_blocks();
        work.wake_at = now + pause.max(PAUSE_MIN);
        if let Some(next) = reading.next {
            reading.position = next;
            reading.repeats = 0;
            return;
        }

        // That was the last step. A rescue would give up blocks that a silent donor has, so metad must ask again.
        let reading = work.current.take().expect("the caller has looked it up");
        let is_conclusive = !reading.has_gap && (reading.silent.is_empty() || reading.result.is_intact);
        match reading.order.purpose {
            ReadBackPurpose::Trial | ReadBackPurpose::Rescue if !is_conclusive => return,
            ReadBackPurpose::Trial => {
                self.calls.out.push_back(Output::Report { drive, results: vec![reading.result] });
                return;
            }
            ReadBackPurpose::Erasure | ReadBackPurpose::Rescue => {}
        }

        // The result waits for a flush, which later read-backs can share.
        if work.queue.is_empty() {
            work.flush_at = now;
        } else if work.finished.is_empty() {
            work.flush_at = now + GATHER_FOR;
        }
        work.finished.push(reading.result);
    }

    /// Reports results whose repairs have been flushed.
    fn report(&mut self, drive: DriveId, results: Vec<ReadBackResult>) {
        for result in results.iter().filter(|result| result.is_intact) {
            let StoredReplica { branch, chunk, .. } = result.replica;
            self.calls.out.push_back(Output::Store { drive, event: store::Event::Intact { branch, chunk } });
        }
        self.calls.out.push_back(Output::Report { drive, results });
    }
}

impl Reading {
    fn new(order: ReadBackOrder) -> Reading {
        let result = ReadBackResult::new(&order);
        Reading {
            order,
            result,
            position: ReadBackPosition::default(),
            repeats: 0,
            next: None,
            suspects: Vec::new(),
            has_outdated_repair: false,
            unasked: VecDeque::new(),
            silent: BTreeSet::new(),
            has_gap: false,
            outstanding: 0,
        }
    }

    /// Discards the findings of the current step, so that it runs again. Returns false if it has used up its repetitions.
    fn try_repeat(&mut self) -> bool {
        if self.repeats == REPEATS_MAX {
            return false;
        }
        self.repeats += 1;
        self.suspects.clear();
        true
    }

    /// Stops asking a donor that has failed to respond.
    fn give_up_on(&mut self, donor: ReplicaLocation) {
        self.silent.insert(donor.incarnation);
    }

    /// Adds the blocks of the current step that are still bad to the result.
    fn record_unrepaired_blocks(&mut self) {
        for suspect in self.suspects.drain(..) {
            if suspect.is_repaired {
                self.result.repaired += 1;
                continue;
            }

            if suspect.bad.checksum == Checksum::LOST {
                // The loss remains, but no donor can be needed for it.
                self.result.is_intact = false;
            } else {
                self.result.record_bad_block(&suspect.denied_by);
            }
            add_unreadable(&mut self.result.unreadable, suspect.bad);
        }
    }

    fn start_step(&mut self, now: Time, drive: DriveId, calls: &mut Calls) {
        let token = calls.begin(drive, Purpose::Step(now));
        let event = store::Event::ReadBack { token, replica: self.order.replica, from: self.position };
        calls.out.push_back(Output::Store { drive, event });
        self.outstanding += 1;
    }

    /// Sends a request for each extent and view with a block that is still bad. Returns false if no such block is left,
    /// or no donor.
    fn ask_next_donor(&mut self, drive: DriveId, calls: &mut Calls) -> bool {
        let mut ranges: BTreeMap<(u32, View), BlockRange> = BTreeMap::new();
        let is_wanted = |suspect: &&Suspect| !suspect.is_repaired && suspect.bad.checksum != Checksum::LOST;
        for suspect in self.suspects.iter().filter(is_wanted) {
            let BadStoredBlock { block, view, .. } = suspect.bad;
            let range = ranges.entry((block / BLOCKS_PER_EXTENT, view)).or_insert(BlockRange::new(block, 1));
            let first = range.first.min(block);
            *range = BlockRange::new(first, range.end().max(block + 1) - first);
        }

        self.unasked.retain(|donor| !self.silent.contains(&donor.incarnation));
        let Some(donor) = self.unasked.pop_front() else { return false };

        let replica = StoredReplica { incarnation: donor.incarnation, ..self.order.replica };
        for ((_, view), range) in ranges {
            let token = calls.begin(drive, Purpose::Salvage(donor, view, range));
            let request = Request::Salvage { view, range };
            let frame = RequestFrame { token, scope: scope_of(donor.drive, replica), request };
            calls.out.push_back(Output::Donor { node: donor.node, frame });
            self.outstanding += 1;
        }
        self.outstanding > 0
    }

    /// Repairs the bad blocks that a donor has sent for a range of a view, and notes those that it does not have.
    fn on_offers(
        &mut self,
        drive: DriveId,
        donor: ReplicaLocation,
        view: View,
        range: BlockRange,
        offers: &[Option<Offer>],
        calls: &mut Calls,
    ) {
        let replica = self.order.replica;
        for (index, suspect) in self.suspects.iter_mut().enumerate() {
            let bad = suspect.bad;
            if suspect.is_repaired || bad.view != view || !(range.first..range.end()).contains(&bad.block) {
                continue;
            }
            let offer = offers[(bad.block - range.first) as usize].as_ref();
            match Donation::of(bad.checksum, offer.map(|offer| (offer.checksum, offer.data.as_ref()))) {
                Donation::Supplied(_) if self.order.purpose == ReadBackPurpose::Trial => {
                    suspect.is_repaired = true
                }
                Donation::Supplied(data) => {
                    calls.call_store(drive, replica, Purpose::Repair(index), repair(replica, bad, data));
                    self.outstanding += 1;
                }
                Donation::Unreadable => {}
                Donation::Denied => suspect.denied_by.push(donor.incarnation),
            }
        }
    }
}

/// Counts a block with those that the same views have. In a full list, the last entry grows to include its views.
fn add_unreadable(list: &mut Vec<UnreadableBlocks>, bad: BadStoredBlock) {
    let new = UnreadableBlocks { from: bad.generation, until: bad.overwritten_in, count: 1 };
    if let Some(same) = list.iter_mut().find(|known| (known.from, known.until) == (new.from, new.until)) {
        same.count += 1;
    } else if let Some(last) = list.get_mut(UNREADABLE_MAX - 1) {
        let until = last.until.zip(new.until).map(|(ours, theirs)| ours.max(theirs));
        *last = UnreadableBlocks { from: last.from.min(new.from), until, count: last.count + 1 };
    } else {
        list.push(new);
    }
}

/// A block that a donor stores.
struct Offer {
    checksum: Checksum,
    /// `None` if the donor cannot read the block.
    data: Option<Payload>,
}

/// Splits the reply to a [`Request::Salvage`] into one item for each block of `range`. Returns `None` if it is malformed.
fn decode(
    range: BlockRange,
    runs: &[Run],
    checksums: &[Checksum],
    payload: &Payload,
) -> Option<Vec<Option<Offer>>> {
    if runs.iter().map(|run| u64::from(run.count)).sum::<u64>() != u64::from(range.count) {
        return None;
    }

    // The checksums of the bad blocks follow those of the data.
    let (of_data, of_bad) = checksums.split_at_checked(payload.blocks())?;
    let mut of_data = of_data.iter().enumerate();
    let mut of_bad = of_bad.iter();
    let mut offers = Vec::new();
    for state in runs.iter().flat_map(|run| std::iter::repeat_n(run.state, run.count as usize)) {
        offers.push(match state {
            BlockState::Data => {
                let (index, checksum) = of_data.next()?;
                Some(Offer { checksum: *checksum, data: Some(payload.slice(index, 1)) })
            }
            BlockState::Bad => Some(Offer { checksum: *of_bad.next()?, data: None }),
            BlockState::Zero | BlockState::Absent => None,
        });
    }
    Some(offers)
}

/// Builds the repair of a bad block. The store verifies `data` against the checksum.
fn repair(replica: StoredReplica, bad: BadStoredBlock, data: &Payload) -> Request {
    let mut checksums = [Checksum(0); BLOCKS_PER_EXTENT as usize];
    checksums[0] = bad.checksum;
    let record = Record {
        kind: RecordKind::Write,
        branch: replica.branch,
        chunk: replica.chunk,
        range: BlockRange::new(bad.block, 1),
        version: bad.version,
        generation: bad.generation,
        incarnation: replica.incarnation,
        key: KeyId(0),
        checksums,
    };
    Request::Repair { record, payload: data.clone(), expected_version: bad.version }
}

fn scope_of(drive: DriveId, StoredReplica { branch, chunk, incarnation }: StoredReplica) -> Scope {
    Scope { drive, branch, chunk, incarnation, ..Scope::default() }
}

#[cfg(test)]
mod tests;
