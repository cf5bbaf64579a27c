//! The `Remote` phase: serving a volume through the session on another node, the *holder*.
//!
//! During a live migration, a volume is open on two nodes, but only one runs its *session*, the single writer. Each new
//! session has a higher *epoch*. On the other node, the guest's requests come to [`Remote::submit`], and the node's
//! timer pass calls [`Remote::maintain`] to send them on.
//!
//! Reads are forwarded to the holder. The first write requests a *handover* of the session, and all later requests
//! queue behind that write. Nothing is written in this phase, so a flush completes at once: earlier writes were flushed
//! by the handover. A *standby request* asks for the session in case the holder's guests leave before any write.
//!
//! metad, the metadata service, is involved only when the holder releases the session or stops responding. In the
//! latter case a writing guest takes the session by force. A reading guest learns where the session is now, or gets a
//! provisional one, which may not write. A volume that Kubernetes has published is opened with a *ticket*. Its guest
//! also asks metad before it reads, because the holder does not know whether that ticket is current.

use super::Context;
use super::requests::{PendingRequest, Requests};
use crate::event::ExportInfo;
use proto::limits::{BLOCK, FRAME_PAYLOAD_MAX};
use proto::message::{BlockState, Reply, ReplyFrame, Request, RequestFrame, Run, Scope};
use proto::record::Checksum;
use proto::{
    BranchId, ClusterId, Epoch, Generation, NodeId, PageBuf, Payload, Refusal, Span, Ticket, Time, Version,
};
use replication::{GuestError, GuestOp, GuestReply, Keyring, ReadPiece};
use std::collections::BTreeMap;

/// The pause after a refusal, or after finding no connection to the holder.
const RETRY_INTERVAL: Span = Span::millis(200);
/// How long a writing guest waits for a holder that is unreachable or has no serving session.
const HOLDER_TIMEOUT_WRITING: Span = Span::secs(5);
/// The same for a guest that has only read. It is long enough for the holder to restart and its guest to reconnect.
const HOLDER_TIMEOUT_READING: Span = Span::secs(30);
/// The same for a reading guest with a ticket. It can ask early, because metad never lets it displace the writer.
const HOLDER_TIMEOUT_WITH_TICKET: Span = Span::secs(1);
/// For how long a ticket admits new reads after metad has accepted it. That bounds the reads of an unpublished device,
/// and costs one command per second while a migration's target is reading.
const TICKET_VALIDITY: Span = Span::secs(1);
/// How long a read is repeated that the holder refuses as invalid. Only a growth that the holder has not learned of yet
/// can change that response.
const INVALID_READ_TIMEOUT: Span = Span::secs(5);
/// How often the standby request is renewed. The holder treats its absence as a closed volume.
const STANDBY_RENEW_INTERVAL: Span = Span::secs(1);
/// How long a handover may take while metad has a leader. The holder may be cut off from metad alone, and could then
/// never commit its detach.
const HANDOVER_TIMEOUT: Span = Span::secs(10);
/// How often an unanswered handover request is resent. The holder first drains and flushes, which takes time.
const HANDOVER_RESEND_INTERVAL: Span = Span::secs(3);

/// The reason why a remote attachment asks metad for the session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Departure {
    /// The holder has released the session.
    HandedOver,
    /// The holder has timed out, or runs a session that this attachment is not paired with.
    HolderLost,
    /// A read is waiting, and metad must first accept the ticket again.
    TicketExpired,
}

/// The purpose of a request to the holder.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Purpose {
    /// The next part of a guest's read.
    Read(Ticket),
    /// A request for the session now.
    Handover,
    /// A request for the session once the holder's own guests have left.
    Standby,
}

/// A forwarded read.
#[derive(Debug, Default)]
struct Read {
    /// The data received so far. A large read takes several requests.
    received: Vec<ReadPiece>,
    /// When the holder first refused the read as invalid.
    invalid_since: Option<Time>,
}

/// The state of an attachment whose session is on another node.
#[derive(Debug)]
pub(super) struct Remote {
    holder: NodeId,
    info: ExportInfo,
    /// Whether this node had the session and handed it over.
    handed_over: bool,
    /// When metad last accepted the ticket, if the volume was opened as `NAME:TICKET`.
    pub ticket_accepted_at: Option<Time>,
    /// Whether a read is queued until metad has accepted the ticket again.
    needs_ticket_check: bool,
    /// The holder's epoch, if the attachment has followed the holder into a later session.
    followed_epoch: Option<Epoch>,
    reads: BTreeMap<Ticket, Read>,
    /// Unanswered requests by token.
    outstanding: BTreeMap<u64, Purpose>,
    paused_until: Option<Time>,
    /// Since when the holder has been unreachable or without a serving session.
    unavailable_since: Option<Time>,
    /// When the latest standby request was sent, unless it has been refused.
    standby_sent_at: Option<Time>,
    handover_sent_at: Option<Time>,
    /// Whether a write is queued.
    needs_session: bool,
    /// Since when the session has been needed while metad had a leader.
    handover_due_since: Option<Time>,
}

impl Remote {
    /// Creates the state for the target of a migration.
    pub fn new(holder: NodeId, info: ExportInfo) -> Remote {
        Remote {
            holder,
            info,
            handed_over: false,
            ticket_accepted_at: None,
            needs_ticket_check: false,
            followed_epoch: None,
            reads: BTreeMap::new(),
            outstanding: BTreeMap::new(),
            paused_until: None,
            unavailable_since: None,
            standby_sent_at: None,
            handover_sent_at: None,
            needs_session: false,
            handover_due_since: None,
        }
    }

    /// Creates the state for a node that has just handed its session over to `holder`.
    pub fn after_handover(holder: NodeId, info: ExportInfo) -> Remote {
        Remote { handed_over: true, ..Remote::new(holder, info) }
    }

    /// Pairs the attachment with the holder's session of `epoch`, after a pause in which the holder can start it.
    pub fn follow(&mut self, now: Time, epoch: Epoch) {
        self.followed_epoch = Some(epoch);
        self.on_unavailable(now);
    }

    /// Starts over with fresh timeouts, after metad has reported that the holder still has the session.
    pub fn resume(&mut self, now: Time) {
        *self = Remote {
            handed_over: self.handed_over,
            followed_epoch: self.followed_epoch,
            ..Remote::new(self.holder, self.info.clone())
        };
        self.on_unavailable(now);
    }

    pub fn holder(&self) -> NodeId {
        self.holder
    }

    pub fn export_info(&self) -> &ExportInfo {
        &self.info
    }

    pub fn needs_session(&self) -> bool {
        self.needs_session
    }

    /// Returns `false` on a node that the guest has left. A new export there would be a second guest.
    pub fn accepts_new_exports(&self) -> bool {
        !self.handed_over
    }

    /// Returns the next deadline. `maintain` must move each deadline that has passed, or the node would spin.
    pub fn next_wake(&self) -> Time {
        let after = |time: Option<Time>, delay: Span| time.map_or(Time::NEVER, |time| time + delay);
        let resend = after(self.standby_sent_at, STANDBY_RENEW_INTERVAL)
            .min(after(self.handover_sent_at, HANDOVER_RESEND_INTERVAL));
        // A standby request that is not refused by this time shows that the holder is back.
        let recovered = if self.unavailable_since.is_some() {
            after(self.standby_sent_at, RETRY_INTERVAL)
        } else {
            Time::NEVER
        };

        // Nothing is sent during a pause.
        self.paused_until
            .unwrap_or(resend)
            .min(recovered)
            .min(after(self.unavailable_since, self.holder_timeout()))
            .min(after(self.handover_due_since, HANDOVER_TIMEOUT))
    }

    fn holder_timeout(&self) -> Span {
        match (self.needs_session, self.ticket_accepted_at.is_some()) {
            (true, _) => HOLDER_TIMEOUT_WRITING,
            (false, true) => HOLDER_TIMEOUT_WITH_TICKET,
            (false, false) => HOLDER_TIMEOUT_READING,
        }
    }

    fn on_unavailable(&mut self, now: Time) {
        self.paused_until = Some(now + RETRY_INTERVAL);
        self.unavailable_since.get_or_insert(now);
    }

    /// Forgets the requests sent on a connection that has closed. `maintain` sends them again.
    pub fn forget_outstanding(&mut self) {
        self.outstanding.clear();
        self.standby_sent_at = None;
        self.handover_sent_at = None;
    }

    /// Completes a guest request locally, or leaves it for `maintain` to forward or to request the session for.
    pub fn submit(&mut self, cx: &mut Context, requests: &mut Requests, request: PendingRequest) {
        // Requests that follow a write wait for the same session.
        self.needs_session |= request.op.writes();
        let is_ticket_expired = self.ticket_accepted_at.is_some_and(|at| cx.now >= at + TICKET_VALIDITY);

        match request.op {
            // The holder would take an empty read for a protocol violation, and close the link.
            GuestOp::Read { len: 0, .. } => {
                cx.complete(&request, Err(GuestError::Invalid));
                return;
            }
            GuestOp::Read { .. } if is_ticket_expired => {
                self.needs_ticket_check = true;
                requests.enqueue(request);
            }
            GuestOp::Read { .. } if !self.needs_session => {
                let started = requests.start(request);
                self.reads.insert(started.ticket, Read::default());
            }
            GuestOp::Flush if !self.needs_session => {
                cx.complete(&request, Ok(GuestReply::Done));
                return;
            }
            // Reporting the whole range as allocated, or as changed, is always safe.
            GuestOp::Map { offset, len } | GuestOp::Changes { offset, len, .. } if !self.needs_session => {
                let blocks = offset.saturating_add(len).div_ceil(BLOCK as u64) - offset / BLOCK as u64;
                cx.complete(&request, Ok(GuestReply::Map(vec![data_run(blocks)])));
                return;
            }
            GuestOp::Verify { .. } if !self.needs_session => {
                cx.complete(&request, Err(GuestError::SessionClosed));
                return;
            }
            _ => requests.enqueue(request),
        }
        cx.outbox.needs_maintenance = true;
    }

    /// Runs the timers and sends the requests that are due. `epoch` is that of the attachment's last session.
    pub fn maintain(&mut self, cx: &mut Context, epoch: Epoch, requests: &Requests) -> Option<Departure> {
        let now = cx.now;
        self.update_timeouts(now, cx.metad.has_leader());
        if has_elapsed(now, self.handover_due_since, HANDOVER_TIMEOUT)
            || has_elapsed(now, self.unavailable_since, self.holder_timeout())
        {
            return Some(Departure::HolderLost);
        }
        // Leaving repeats the forwarded reads, so slow ones would never complete if they did not finish first.
        if self.needs_ticket_check && self.reads.is_empty() && !self.needs_session {
            return Some(Departure::TicketExpired);
        }

        if self.paused_until.is_some_and(|until| now < until) {
            return None;
        }
        self.paused_until = None;
        self.forget_requests_to_resend(now);
        self.send_requests(cx, epoch, requests);
        None
    }

    /// Starts and stops the timeouts after which the holder counts as lost.
    fn update_timeouts(&mut self, now: Time, metad_has_leader: bool) {
        // An accepted standby request gets no reply, so the absence of a refusal shows that the holder is back.
        if has_elapsed(now, self.standby_sent_at, RETRY_INTERVAL) {
            self.unavailable_since = None;
        }

        // metad commits a handover, so the time without a leader is not held against the holder.
        if self.needs_session && metad_has_leader {
            self.handover_due_since.get_or_insert(now);
        } else {
            self.handover_due_since = None;
        }
    }

    /// Stops waiting for the standby and handover requests that are due to be sent again.
    fn forget_requests_to_resend(&mut self, now: Time) {
        if has_elapsed(now, self.standby_sent_at, STANDBY_RENEW_INTERVAL) {
            self.outstanding.retain(|_, purpose| *purpose != Purpose::Standby);
        }
        if has_elapsed(now, self.handover_sent_at, HANDOVER_RESEND_INTERVAL) {
            self.handover_sent_at = None;
            self.outstanding.retain(|_, purpose| *purpose != Purpose::Handover);
        }
    }

    fn send_requests(&mut self, cx: &mut Context, epoch: Epoch, requests: &Requests) {
        let now = cx.now;
        let epoch = self.followed_epoch.unwrap_or(epoch);
        let scope = Scope { branch: self.info.branch, epoch, ..Scope::default() };
        for (purpose, request) in self.unsent_requests(requests) {
            let token = cx.metad.next_peer_token();
            let is_connected =
                cx.links.request(now, self.holder, RequestFrame { token, scope, request }.into());
            if !is_connected {
                self.on_unavailable(now);
                break;
            }
            self.outstanding.insert(token, purpose);
            match purpose {
                Purpose::Standby => self.standby_sent_at = Some(now),
                Purpose::Handover => self.handover_sent_at = Some(now),
                Purpose::Read(_) => {}
            }
        }
    }

    /// Returns the requests that should be outstanding and are not.
    fn unsent_requests(&self, requests: &Requests) -> Vec<(Purpose, Request)> {
        let mut unsent = Vec::new();
        // A node that has handed the session over must not inherit it: its guest is unaware of the writes since.
        if !self.handed_over {
            unsent.push((Purpose::Standby, Request::HandOverWhenIdle));
        }
        if self.needs_session {
            unsent.push((Purpose::Handover, Request::HandOver));
        } else {
            for (&ticket, Read { received, .. }) in &self.reads {
                let Some(&GuestOp::Read { offset, len }) = requests.op(ticket) else { continue };
                let (offset, len) = next_read_range(offset + total_bytes(received), offset + u64::from(len));
                unsent.push((Purpose::Read(ticket), Request::GuestRead { offset, len }));
            }
        }

        unsent.retain(|(purpose, _)| !self.outstanding.values().any(|sent| sent == purpose));
        unsent
    }

    /// Handles a reply if it answers one of this attachment's requests.
    pub fn on_reply(
        &mut self,
        cx: &mut Context,
        requests: &mut Requests,
        keys: &Keyring,
        frame: &ReplyFrame,
    ) -> Option<Departure> {
        let purpose = self.outstanding.remove(&frame.token)?;
        cx.outbox.needs_maintenance |= self.needs_ticket_check;
        if purpose == Purpose::Handover {
            self.handover_sent_at = None;
        }

        match (purpose, &frame.reply) {
            (Purpose::Handover | Purpose::Standby, Reply::Done) => return Some(Departure::HandedOver),
            (Purpose::Read(ticket), Reply::ReadDone { checksums, payload, .. })
                if checksums_match(cx.params.cluster, payload, checksums) =>
            {
                self.unavailable_since = None;
                cx.outbox.needs_maintenance = true;
                self.on_read_data(cx, requests, keys, ticket, payload);
            }
            // The holder's own guest would get the same error.
            (Purpose::Read(ticket), Reply::Refused { refusal: Refusal::BadBlock, .. }) => {
                self.fail_read(cx, requests, ticket);
            }
            // The volume may have grown, and the holder may not have learned of that yet.
            (Purpose::Read(ticket), Reply::Refused { refusal: Refusal::Invalid, .. }) => {
                let since = *self.reads.get_mut(&ticket)?.invalid_since.get_or_insert(cx.now);
                if cx.now < since + INVALID_READ_TIMEOUT {
                    self.paused_until = Some(cx.now + RETRY_INTERVAL);
                } else {
                    self.fail_read(cx, requests, ticket);
                }
            }
            // The holder now runs another session. metad decides whether this guest may continue.
            (_, Reply::Refused { refusal: Refusal::OldEpoch, .. }) => return Some(Departure::HolderLost),
            // The holder's session is recovering, closing or missing, so it has also lost the standby request.
            _ => {
                self.on_unavailable(cx.now);
                self.standby_sent_at = None;
                self.outstanding.retain(|_, purpose| *purpose != Purpose::Standby);
            }
        }
        None
    }

    fn fail_read(&mut self, cx: &mut Context, requests: &mut Requests, ticket: Ticket) {
        self.reads.remove(&ticket);
        if let Some(request) = requests.finish(ticket) {
            cx.complete(&request, Err(GuestError::Io));
        }
    }

    /// Appends block-aligned data to a forwarded read, and completes the read if that was its last part.
    fn on_read_data(
        &mut self,
        cx: &mut Context,
        requests: &mut Requests,
        keys: &Keyring,
        ticket: Ticket,
        payload: &Payload,
    ) {
        let (Some(Read { received, .. }), Some(&GuestOp::Read { offset, len })) =
            (self.reads.get_mut(&ticket), requests.op(ticket))
        else {
            return;
        };

        // The payload consists of whole blocks, but the guest's read may begin or end within one.
        let position = offset + total_bytes(received);
        let end = offset + u64::from(len);
        let skip = position % BLOCK as u64;
        let usable = (payload.len() as u64).saturating_sub(skip).min(end - position);
        let narrow = |bytes: u64| u32::try_from(bytes).expect("a frame's payload is smaller than 4 GiB");
        let payload = keys.decrypt(self.info.branch, position, payload);
        received.push(ReadPiece::Data { payload, skip: narrow(skip), len: narrow(usable) });

        if position + usable >= end {
            let read = self.reads.remove(&ticket).expect("the read was found above");
            let request = requests.finish(ticket).expect("the request was found above");
            cx.complete(&request, Ok(GuestReply::Read(read.received)));
        }
    }
}

/// Returns whether a timer has been started at `since`, and has run for `delay`.
fn has_elapsed(now: Time, since: Option<Time>, delay: Span) -> bool {
    since.is_some_and(|since| since + delay <= now)
}

/// Encrypts the result of a forwarded read at `offset` again, because the link to the other node may not be encrypted.
pub(super) fn encrypt_reply(keys: &Keyring, branch: BranchId, offset: u64, reply: GuestReply) -> GuestReply {
    let (GuestReply::Read(pieces), Some(_)) = (&reply, keys.key_of(branch)) else { return reply };
    let payload = keys.encrypt(branch, offset, &concatenate(pieces));
    let len = u32::try_from(payload.len()).expect("a frame's payload is smaller than 4 GiB");
    GuestReply::Read([ReadPiece::Data { payload, skip: 0, len }].into())
}

/// Builds the holder's reply to a forwarded read from the session's result.
pub(super) fn read_reply(cluster: ClusterId, result: Result<GuestReply, GuestError>) -> Reply {
    match result {
        Ok(GuestReply::Read(pieces)) => {
            let payload = concatenate(&pieces);
            let checksums =
                (0..payload.blocks()).map(|block| Checksum::of(cluster, payload.block(block))).collect();
            Reply::ReadDone { runs: [data_run(payload.blocks() as u64)].into(), checksums, payload }
        }
        Err(GuestError::Io) => Reply::Refused { refusal: Refusal::BadBlock, version: Version::ZERO },
        Err(GuestError::Invalid) => Reply::Refused { refusal: Refusal::Invalid, version: Version::ZERO },
        _ => Reply::Refused { refusal: Refusal::ShuttingDown, version: Version::ZERO },
    }
}

/// Returns the offset and length of the blocks that cover `start..end`, limited to the payload of one frame.
fn next_read_range(start: u64, end: u64) -> (u64, u32) {
    let start = start / BLOCK as u64 * BLOCK as u64;
    let end = end.next_multiple_of(BLOCK as u64).min(start + FRAME_PAYLOAD_MAX as u64);
    (start, u32::try_from(end - start).expect("a frame's payload is smaller than 4 GiB"))
}

fn total_bytes(pieces: &[ReadPiece]) -> u64 {
    pieces.iter().map(|(ReadPiece::Zero { bytes: len } | ReadPiece::Data { len, .. })| u64::from(*len)).sum()
}

/// Copies the pieces of a read into one buffer, and pads its last block with zeroes.
fn concatenate(pieces: &[ReadPiece]) -> Payload {
    let bytes = usize::try_from(total_bytes(pieces)).expect("a read's length fits in 32 bits");
    let mut buffer = PageBuf::zeroed(bytes.div_ceil(BLOCK));
    let mut unfilled = buffer.bytes_mut();
    for piece in pieces {
        match piece {
            ReadPiece::Zero { bytes } => unfilled = &mut unfilled[*bytes as usize..],
            ReadPiece::Data { payload, skip, len } => {
                let (destination, remainder) = unfilled.split_at_mut(*len as usize);
                destination.copy_from_slice(&payload.bytes()[*skip as usize..][..*len as usize]);
                unfilled = remainder;
            }
        }
    }
    buffer.freeze()
}

/// Returns a run that describes `blocks` blocks as holding data.
fn data_run(blocks: u64) -> Run {
    let count = u32::try_from(blocks).unwrap_or(u32::MAX);
    Run { count, state: BlockState::Data, version: Version::ZERO, generation: Generation(0) }
}

fn checksums_match(cluster: ClusterId, payload: &Payload, checksums: &[Checksum]) -> bool {
    let blocks = payload.blocks();
    blocks > 0
        && (0..blocks).all(|block| checksums.get(block) == Some(&Checksum::of(cluster, payload.block(block))))
}
