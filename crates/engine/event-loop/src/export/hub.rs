//! The state that all front ends have in common: the open exports, the clients' records, the requests in flight, and the
//! statistics.
//!
//! A *front end* speaks a guest's protocol, such as NBD. It calls the hub to open an *export*, which is one client's
//! use of a volume or snapshot, and to submit requests. The hub queues events for the node's state machine, and the
//! event loop passes the resulting effects back. Each shard, which is one event loop thread, has a hub of its own.
//!
//! A client's *record* holds the state in which it has last seen the volume. A client with a record *resumes* instead of
//! starting as a new guest. If the volume has changed behind it, its export is *broken* and the client is *fenced*: it
//! stays connected, but all its requests fail. A guest is *lost* if it may still be running without a connection.
//!
//! # Invariants
//!
//! - Every client has its own export, even if several open the same volume. The state machine therefore learns of
//!   each disconnect and can drop that client's queued requests.
//! - When an export closes, its requests that the [`Throttle`] holds follow the close to the state machine, which
//!   fails them. They therefore never reach the volume.
//! - A front end learns that an export is ready only once its client's record in [`SharedClients`] is durable. After a
//!   crash, the client could otherwise pass for a new guest, and continue with outdated caches.

use super::routes::{MOVES_MAX, Routes};
use super::statistics::{Series, SeriesId, Statistics, volume_name};
use super::throttle::{self, Source, Throttle};
use crate::clients::{ClientId, Disk, Key, SharedClients};
use crate::counters::{Kind, Totals};
use crate::export::requester::{Owner, Requester};
use crate::status::ExportStatus;
use crate::to_control::ToControl;
use node::{Event, ExportError, ExportInfo, ResumePoint};
use proto::limits::{EXPORT_CREDIT_BYTES, EXPORT_CREDIT_REQUESTS};
use proto::qos::LimitsUpdate;
use proto::{ExportId, Geometry, Map, ReaderPurpose, Ticket, Time, VolumeId};
use replication::{GuestOp, GuestRequest};
use slab::Slab;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Lifecycle state of an export.
enum Phase {
    /// Holds the disk that the client knows, if it is resuming.
    Opening(Option<Disk>),
    Open(Box<ExportInfo>),
    /// The export has failed permanently. Every request gets an error until the client disconnects.
    Broken,
}

/// A volume or snapshot that one client has opened or is opening.
struct Export {
    key: Key,
    phase: Phase,
    /// `None` if the client disconnected during the open. The export is then closed as soon as the open
    /// completes.
    owner: Option<Owner>,
    /// The number of requests in flight, and the bytes that they read or write.
    in_flight: usize,
    in_flight_bytes: usize,
    /// Set when the opening phase ends, so that a name that does not open leaves no statistics.
    series: Option<SeriesId>,
    /// Set while the export is open and its volume has limits that apply to the client.
    limited: Option<Source>,
    /// The name under which the export is counted in the [`Routes`], once it has opened.
    route: Option<String>,
    /// Whether the end of the connection does not mean that the client has exited.
    is_expected_back: bool,
    /// Whether the client has submitted a write, even one that failed.
    has_written: bool,
    /// Whether a possible successor of this client has begun to write to the volume.
    is_overtaken: bool,
}

/// How a client's use of an export has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Ending {
    /// The client has closed the volume deliberately. That normally ends its record, and it returns as a new guest.
    Closed,
    /// The export has ended in any other way, so the client may return with its caches.
    Interrupted,
}

/// A guest request that the state machine has not completed yet.
pub(super) struct Pending {
    pub export: ExportId,
    pub requester: Requester,
    kind: Kind,
    /// When the request arrived or, if the throttle has held it, when it was released.
    pub since: Time,
    is_held: bool,
    /// The length of a read or write, and otherwise 0.
    bytes: usize,
    series: Option<SeriesId>,
}

/// The reason why an export could not be opened.
pub(super) struct Refusal {
    /// The state machine's reason, if the refusal came from there.
    pub error: Option<ExportError>,
    /// A complete message for the user.
    pub message: String,
}

impl Refusal {
    pub fn new(node: &str, volume: &str, error: ExportError) -> Refusal {
        Refusal {
            message: format!("cannot open volume \"{volume}\" on host {node}: {error}"),
            error: Some(error),
        }
    }

    /// Returns the shard on which a client that has moved `moves` times must try again, if any.
    pub fn next_shard(&self, moves: u8) -> Option<u8> {
        match self.error {
            Some(ExportError::OtherShard(shard)) if moves < MOVES_MAX => Some(shard),
            _ => None,
        }
    }
}

impl From<String> for Refusal {
    fn from(message: String) -> Refusal {
        Refusal { error: None, message }
    }
}

/// The outcome of an open, with the client that must learn of it.
pub(super) type Opened = (Owner, Result<Disk, Refusal>);

/// The state that all front ends share. The shard drains [`Hub::events`] and [`Hub::to_control`].
#[derive(Default)]
pub struct Hub {
    /// The node's name, for error messages.
    pub node: String,
    /// The records by which clients are recognized when they reconnect.
    pub(super) records: SharedClients,
    pub(super) routes: Routes,
    /// Events for the state machine, in order.
    pub events: VecDeque<Event>,
    /// Messages for the control thread.
    pub to_control: Vec<ToControl>,

    /// The completed requests of all volumes, by [`Kind`].
    pub completed: [Totals; Kind::ALL.len()],
    /// Number of guest requests received.
    pub requests: u64,
    /// Time of the current event loop iteration.
    pub(super) now: Time,
    /// Whether the node is shutting down.
    pub(super) draining: bool,
    exports: Map<ExportId, Export>,
    next_export: u64,
    statistics: Statistics,
    throttle: Throttle<GuestRequest>,
    /// Exports that wait until their client's record is durable.
    unrecorded: Vec<ExportId>,
    /// Requests in flight. The slab key is the request's ticket.
    tickets: Slab<Pending>,
}

/// The calls of the front ends.
impl Hub {
    /// Fails with [`ExportError::OtherShard`] if a client that has moved `moves` times should not try this shard.
    pub(super) fn check_shard(&self, key: &Key, moves: u8) -> Result<(), Refusal> {
        let point = self.records.get(key).map(|disk| disk.point);
        // A fenced client may have just closed its old connection in order to start over. Only the shard of that
        // connection is sure to see the close before the new open.
        let shard = match self.records.fenced_on(key) {
            Some(shard) if moves == 0 && shard == self.routes.shard.index => None,
            Some(shard) if moves == 0 => Some(shard),
            _ => self.routes.redirect(&key.volume, point, moves),
        };
        match shard {
            Some(shard) => Err(Refusal::new(&self.node, &key.volume, ExportError::OtherShard(shard))),
            None => Ok(()),
        }
    }

    /// Starts to open a volume. Unless this fails, [`FrontEnd::opened`](front_end::FrontEnd::opened) follows.
    pub(super) fn open(&mut self, owner: Owner, key: Key) -> Result<ExportId, Refusal> {
        if self.draining {
            return Err(Refusal::new(&self.node, &key.volume, ExportError::ShuttingDown));
        }
        if !self.records.has_room_for(&key) {
            return Err(Refusal::from(format!(
                "cannot open volume \"{}\" on host {}: this client has left too many volumes unclosed. Restart \
                 it, or release the volumes of its stopped guests with `blockctl volume detach --lost-guests`",
                key.volume, self.node
            )));
        }

        let export = ExportId(self.next_export);
        self.next_export += 1;

        // For a client with a record, the state machine checks that the volume has not changed behind it.
        let known = self.records.get(&key);
        let volume = key.volume.clone();
        self.events.push_back(match known {
            Some(disk) => Event::ResumeExport { export, volume, from: disk.point },
            None => Event::OpenExport { export, volume },
        });

        let phase = Phase::Opening(known);
        let entry = Export {
            key,
            phase,
            owner: Some(owner),
            in_flight: 0,
            in_flight_bytes: 0,
            series: None,
            limited: None,
            route: None,
            is_expected_back: false,
            has_written: false,
            is_overtaken: false,
        };
        self.exports.insert(export, entry);
        Ok(export)
    }

    /// Gives up an export in any phase. The client's requests in flight still complete.
    pub(super) fn release(&mut self, export: ExportId, ending: Ending) {
        match self.exports.get_mut(&export) {
            // `record_client` closes the export when the state machine has answered.
            Some(entry) if matches!(entry.phase, Phase::Opening(_)) => entry.owner = None,
            Some(_) => self.close(export, ending),
            None => {}
        }
    }

    /// Keeps the export's volume in use if its connection ends without a close. The client may reconnect much later.
    pub(super) fn expect_back(&mut self, export: ExportId) {
        if let Some(entry) = self.exports.get_mut(&export) {
            entry.is_expected_back = true;
        }
    }

    /// Stops waiting for a lost guest with the export's identity, because that identity may not write.
    pub(super) fn dismiss(&mut self, export: ExportId) {
        if let Some(entry) = self.exports.get(&export) {
            self.records.change().set_lost(&entry.key, false);
        }
    }

    /// Assigns a [`Ticket`], which identifies a request until it completes. The request is queued for the state machine as
    /// soon as the volume's limits allow.
    pub(super) fn submit(&mut self, export: ExportId, requester: Requester, op: GuestOp) {
        self.requests += 1;
        let bytes =
            if let GuestOp::Read { len, .. } | GuestOp::Write { len, .. } = op { len as usize } else { 0 };

        let mut series = None;
        let mut limited = None;
        let mut is_first_write = false;
        if let Some(entry) = self.exports.get_mut(&export) {
            if op.writes() && !entry.has_written {
                entry.has_written = true;
                is_first_write = true;
            }
            entry.in_flight += 1;
            entry.in_flight_bytes += bytes;
            series = entry.series;
            limited = entry.limited;
        }
        if is_first_write {
            self.overtake_others(export);
        }
        if let Some(series) = series {
            self.statistics[series].in_flight += 1;
        }

        let kind = Kind::of(&op);
        let key = self.tickets.insert(Pending {
            export,
            requester,
            kind,
            since: self.now,
            is_held: false,
            bytes,
            series,
        });
        let mut request = GuestRequest { ticket: Ticket(key as u64), op };

        if let Some(source) = limited
            && let Some(cost) = throttle::cost(&request.op)
        {
            let Some(admitted) = self.throttle.admit(self.now, source, cost, request) else {
                self.tickets[key].is_held = true;
                return;
            };
            request = admitted;
        }
        self.events.push_back(Event::Guest { export, request });
    }

    /// Marks the remote clients that `writer`, which has just sent its first write, may have replaced.
    ///
    /// Over TCP, a dead client looks alive while the network stalls. Its delayed write could arrive after its successor
    /// has written the same blocks, and undo that. The front end therefore accepts no more writes from a marked export.
    fn overtake_others(&mut self, writer: ExportId) {
        let Some(volume) = self.info(writer).filter(|info| !info.read_only).map(|info| info.volume) else {
            return;
        };
        for (id, other) in &mut self.exports {
            // An export that was opened later and has not written may be the target of a live migration.
            let may_be_predecessor = id.0 < writer.0 || (*id != writer && other.has_written);
            // The death of a local client is visible on its socket, and `VOLUME:TICKET` is fenced by its ticket.
            if may_be_predecessor
                && other.key.client.is_remote()
                && other.key.is_plain_volume()
                && matches!(&other.phase, Phase::Open(info) if info.volume == volume)
            {
                other.is_overtaken = true;
            }
        }
    }

    /// Returns whether the network may have delayed the export's further writes past those of a successor.
    pub(super) fn is_overtaken(&self, export: ExportId) -> bool {
        self.exports.get(&export).is_some_and(|entry| entry.is_overtaken)
    }

    /// Returns whether the export's client is a kernel device.
    pub(super) fn is_mapping(&self, export: ExportId) -> bool {
        self.exports.get(&export).is_some_and(|entry| matches!(entry.key.client, ClientId::Mapping { .. }))
    }

    /// Returns whether an export may submit another request without exceeding its allowance of memory.
    pub(super) fn has_credit(&self, export: ExportId) -> bool {
        let below = |entry: &Export| {
            entry.in_flight < EXPORT_CREDIT_REQUESTS && entry.in_flight_bytes < EXPORT_CREDIT_BYTES
        };
        self.exports.get(&export).is_some_and(below)
    }

    /// Returns whether an export's volume has limits.
    pub(super) fn has_limits(&self, export: ExportId) -> bool {
        let source = self.exports.get(&export).and_then(|entry| entry.limited);
        source.is_some_and(|source| self.throttle.limits(source.volume).is_limited())
    }

    /// Returns the name under which an export was opened.
    pub(super) fn name(&self, export: ExportId) -> Option<&str> {
        Some(&self.exports.get(&export)?.key.volume)
    }

    /// Returns the volume behind an export, if that is open and has not failed.
    pub(super) fn info(&self, export: ExportId) -> Option<&ExportInfo> {
        if let Phase::Open(info) = &self.exports.get(&export)?.phase { Some(info) } else { None }
    }

    /// Returns whether an export has `volume` itself open, and not one of its snapshots.
    pub(super) fn can_write(&self, export: ExportId, volume: VolumeId) -> bool {
        self.info(export).is_some_and(|info| info.volume == volume && !info.read_only)
    }

    /// Returns the volumes behind the open exports that were opened as `name`.
    pub(super) fn opened_as(&self, name: &str) -> impl Iterator<Item = &ExportInfo> {
        let named = self.exports.iter().filter(move |(_, entry)| entry.key.volume == name);
        named.filter_map(|(export, _)| self.info(*export))
    }

    /// Returns the requests in flight that the throttle is not holding.
    pub(super) fn pending(&self) -> impl Iterator<Item = &Pending> {
        self.tickets.iter().map(|(_, pending)| pending).filter(|pending| !pending.is_held)
    }
}

/// The volumes' limits.
impl Hub {
    /// Applies new limits from metad. This may produce events.
    pub fn set_limits(&mut self, update: &LimitsUpdate) {
        // A shutdown has lifted the limits.
        if self.draining {
            return;
        }
        self.throttle.update(self.now, update);
        for export in self.exports.keys().copied().collect::<Vec<_>>() {
            self.look_up_limits(export);
        }
        self.submit_released();
    }

    /// Decides whether an open export's requests must pass the throttle, and notes the limits in its statistics.
    fn look_up_limits(&mut self, export: ExportId) {
        let Some(Export { phase: Phase::Open(info), series, limited, key, .. }) =
            self.exports.get_mut(&export)
        else {
            return;
        };
        let limits = self.throttle.limits(info.volume);
        let source = Source { volume: info.volume, export, is_snapshot: info.read_only };
        *limited = if limits.is_limited() && key.purpose.is_throttled() { Some(source) } else { None };
        if let Some(series) = *series {
            self.statistics[series].limits = limits;
        }
    }

    /// Returns when [`Hub::wake`] next has work, or `Time::NEVER`.
    pub(super) fn next_wake(&self) -> Time {
        self.throttle.next_wake()
    }

    /// Submits the held requests that the limits allow by now.
    pub(super) fn wake(&mut self) {
        self.throttle.wake(self.now);
        self.submit_released();
    }

    /// Submits an export's held requests ahead of time, because its client is paused until they have completed.
    pub(super) fn expedite(&mut self, export: ExportId) {
        if let Some(source) = self.exports.get(&export).and_then(|entry| entry.limited) {
            self.throttle.expedite(self.now, source);
            self.submit_released();
        }
    }

    /// Submits the held requests of an export that is closed or broken, so that the state machine fails them.
    fn withdraw(&mut self, source: Option<Source>) {
        if let Some(source) = source {
            self.throttle.withdraw(source);
        }
        self.submit_released();
    }

    /// Queues the released requests for the state machine. Their latency starts now, so that it shows the speed of the
    /// storage and not the effect of the limits.
    fn submit_released(&mut self) {
        while let Some(request) = self.throttle.poll() {
            let pending =
                &mut self.tickets[usize::try_from(request.ticket.0).expect("a ticket is a slab key")];
            if let Some(series) = pending.series {
                let series = &mut self.statistics[series];
                series.throttled_requests += 1;
                series.throttled_seconds +=
                    Duration::from_nanos(self.now.since(pending.since).0).as_secs_f64();
            }
            pending.since = self.now;
            pending.is_held = false;
            self.events.push_back(Event::Guest { export: pending.export, request });
        }
    }
}

/// The effects of the state machine. Each returns the client that must be notified, if any.
impl Hub {
    pub(super) fn owner(&self, export: ExportId) -> Option<Owner> {
        self.exports.get(&export)?.owner
    }

    /// Handles a successful open. The client is notified later if its record is not durable yet.
    pub(super) fn opened(&mut self, export: ExportId, info: ExportInfo) -> Option<Opened> {
        let disk = Disk { point: info.point, size: info.geometry.size, read_only: info.read_only };
        self.record_client(export, Phase::Open(Box::new(info)), disk)
    }

    /// Ends the opening phase of an export.
    fn record_client(&mut self, export: ExportId, phase: Phase, disk: Disk) -> Option<Opened> {
        let entry = self.exports.get_mut(&export)?;
        // The client has disconnected during the open.
        if entry.owner.is_none() {
            self.close(export, Ending::Interrupted);
            return None;
        }

        // A client that resumes may use a name that the volume no longer has.
        let name = if let Phase::Open(info) = &phase { &info.name } else { &entry.key.volume };
        if entry.series.is_none() {
            entry.series = Some(self.statistics.open(self.now, volume_name(name)));
        }
        if matches!(phase, Phase::Open(_)) && entry.route.is_none() {
            self.routes.opened(volume_name(name));
            entry.route = Some(volume_name(name).into());
        }

        entry.phase = phase;
        self.records.change().connect(&entry.key, disk, self.routes.shard.index);
        self.look_up_limits(export);
        self.ready_if_recorded(export)
    }

    /// Returns the outcome of an open if the client's record is durable. Otherwise the export waits for the next save.
    fn ready_if_recorded(&mut self, export: ExportId) -> Option<Opened> {
        let Export { key, phase, owner, .. } = self.exports.get(&export)?;
        let Some(mut disk) = self.records.get_durable(key) else {
            self.unrecorded.push(export);
            return None;
        };
        // The record has the size of the client's first open, and the volume may have grown since.
        if let Phase::Open(info) = phase {
            disk = Disk { point: info.point, size: info.geometry.size, read_only: info.read_only };
        }
        Some(((*owner)?, Ok(disk)))
    }

    /// Handles the result of any shard's [`ToControl::SaveClients`]. After an error, the clients that are not recorded are
    /// refused, because the next process would take them for new guests.
    pub(super) fn records_saved(&mut self, result: &Result<(), String>) -> Vec<Opened> {
        let mut outcomes = Vec::new();
        for export in std::mem::take(&mut self.unrecorded) {
            let outcome = match result {
                Ok(()) => self.ready_if_recorded(export),
                Err(error) => self.refuse_unrecorded(export, error),
            };
            outcomes.extend(outcome);
        }
        outcomes
    }

    /// Closes an export whose client's record could not be saved.
    fn refuse_unrecorded(&mut self, export: ExportId, error: &str) -> Option<Opened> {
        let message = format!(
            "cannot open volume \"{}\" on host {}: cannot record the client in {error}. Make sure that \
             blockd's state directory is writable and has free space",
            self.name(export)?,
            self.node
        );
        let owner = self.owner(export)?;
        self.close(export, Ending::Interrupted);
        Some((owner, Err(message.into())))
    }

    /// Forgets the lost guests of `volume`, which an administrator has declared dead, and returns their number.
    pub fn forget_lost(&mut self, volume: &str) -> u32 {
        self.records.change().forget_lost(volume)
    }

    /// Records that an open export continues in a new session.
    pub fn continued(&mut self, export: ExportId, point: ResumePoint) {
        if let Some(entry) = self.exports.get(&export) {
            self.records.change().advance(&entry.key, point);
        }
    }

    pub(super) fn refused(&mut self, export: ExportId, error: ExportError) -> Option<Opened> {
        let entry = self.take(export)?;
        if !matches!(error, ExportError::OtherShard(_)) {
            tracing::info!(volume = entry.key.volume, %error, "export refused");
        }
        Some((entry.owner?, Err(Refusal::new(&self.node, &entry.key.volume, error))))
    }

    pub(super) fn resized(&mut self, export: ExportId, geometry: Geometry) -> Option<Owner> {
        let entry = self.exports.get_mut(&export)?;
        if let Phase::Open(info) = &mut entry.phase {
            info.geometry = geometry;
        }
        entry.owner
    }

    pub(super) fn closed(&mut self, export: ExportId) -> Option<Owner> {
        let entry = self.remove(export, Ending::Interrupted)?;
        tracing::warn!(volume = entry.key.volume, "export closed: this host no longer serves the volume");
        self.withdraw(entry.limited);
        entry.owner
    }

    /// Marks an export as failed. If it was still opening, that ends as if it had succeeded: a refused client would
    /// keep reconnecting, and could never close the volume.
    pub(super) fn broken(&mut self, export: ExportId) -> Option<Opened> {
        let entry = self.exports.get_mut(&export)?;
        tracing::error!(
            volume = entry.key.volume,
            client = ?entry.key.client,
            "export failed: the volume's contents may differ from what the client expects; its requests \
             fail until it closes the volume or exits. If a new client fails too, see `blockctl volume detach \
             --lost-guests`"
        );

        // The record keeps the fence, so that the client cannot lift it by reconnecting.
        self.records.change().advance(&entry.key, ResumePoint::Fenced);
        match entry.phase {
            Phase::Opening(Some(disk)) => {
                self.record_client(export, Phase::Broken, Disk { point: ResumePoint::Fenced, ..disk })
            }
            Phase::Opening(None) => unreachable!("a new client has seen no data that could be outdated"),
            Phase::Open(_) | Phase::Broken => {
                entry.phase = Phase::Broken;
                let source = entry.limited.take();
                self.withdraw(source);
                None
            }
        }
    }

    /// Ends the request with this ticket, and counts it.
    pub(super) fn complete(&mut self, now: Time, ticket: Ticket, is_ok: bool) -> Pending {
        let pending = self.tickets.remove(usize::try_from(ticket.0).expect("a ticket is a slab key"));
        let latency = now.since(pending.since);
        // The counters take `None` for a failure.
        let mut bytes = if is_ok { Some(pending.bytes as u64) } else { None };
        match self.exports.get_mut(&pending.export) {
            Some(entry) => {
                entry.in_flight -= 1;
                entry.in_flight_bytes -= pending.bytes;
            }
            // The requests of a client that has disconnected are dropped, which is no error of the volume.
            None => bytes = bytes.or(Some(0)),
        }

        self.completed[pending.kind as usize].record(latency, bytes);
        if let Some(series) = pending.series {
            let series = &mut self.statistics[series];
            series.in_flight -= 1;
            series.io.record(pending.kind, latency, bytes);
        }
        pending
    }

    /// Removes an export from the table, the statistics and the routes, without touching its client's record.
    fn take(&mut self, export: ExportId) -> Option<Export> {
        let entry = self.exports.remove(&export)?;
        if let Some(series) = entry.series {
            self.statistics.close(self.now, series);
        }
        if let Some(name) = &entry.route {
            self.routes.closed(self.now, name);
        }
        Some(entry)
    }

    /// Removes an export, and notes in its client's record how the connection has ended.
    fn remove(&mut self, export: ExportId, ending: Ending) -> Option<Export> {
        let entry = self.take(export)?;
        // The record counts a connection only from the end of the opening phase.
        if matches!(entry.phase, Phase::Opening(_)) {
            return Some(entry);
        }

        let mut records = self.records.change();
        let is_closed = ending == Ending::Closed;
        // In these cases, blockd or the network may have ended the connection under a running guest.
        let may_return = self.draining || entry.is_expected_back;
        if may_return && !is_closed {
            records.set_lost(&entry.key, true);
        } else if entry.has_written {
            // A writer is the guest itself or has replaced it, whereas a reader may be a tool beside a lost guest.
            records.set_lost(&entry.key, false);
        }

        records.disconnect(self.now, &entry.key, is_closed);
        if !may_return {
            records.note_left(&entry.key);
        }
        Some(entry)
    }

    /// Removes an export, and tells the state machine.
    fn close(&mut self, export: ExportId, ending: Ending) {
        let source = self.remove(export, ending).and_then(|entry| entry.limited);
        // The close must precede the held requests. A dead client's write could otherwise undo its successor's.
        self.events.push_back(Event::CloseExport { export });
        self.withdraw(source);
    }

    /// Returns one entry per volume that is open or opening, sorted by name.
    #[must_use]
    pub fn status(&self) -> Vec<ExportStatus> {
        let mut all: BTreeMap<&str, ExportStatus> = BTreeMap::new();
        for entry in self.exports.values().filter(|entry| !matches!(entry.phase, Phase::Broken)) {
            let name = entry.series.map_or(volume_name(&entry.key.volume), |id| &self.statistics[id].volume);
            let status = all.entry(name).or_insert_with(|| ExportStatus {
                volume: name.into(),
                branch: None,
                clients: 0,
                in_flight: 0,
            });
            status.clients += usize::from(entry.owner.is_some());
            status.in_flight += entry.in_flight;
            if let Phase::Open(info) = &entry.phase {
                status.branch = Some(info.branch);
            }
        }
        all.into_values().collect()
    }

    /// Returns the volumes that a fenced guest is connected to. Other readers, such as backups, report their own failures.
    #[must_use]
    pub fn fenced_volumes(&self) -> BTreeSet<String> {
        self.exports
            .values()
            .filter(|entry| matches!(entry.phase, Phase::Broken) && entry.key.purpose == ReaderPurpose::Guest)
            .filter_map(|entry| Some(self.statistics[entry.series?].volume.clone()))
            .collect()
    }

    /// Returns the statistics of the volumes that are open or were recently, sorted by name.
    pub fn volumes(&mut self) -> Vec<Series> {
        let started = self.tickets.iter().filter(|(_, pending)| !pending.is_held);
        let in_flight = started.filter_map(|(_, pending)| Some((pending.series?, pending.since)));
        self.statistics.snapshot(self.now, in_flight)
    }

    /// Returns the number of guest requests in flight.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.tickets.len()
    }
}
