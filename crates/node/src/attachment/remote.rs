//! A disk whose session is on another node: live migration.
//!
//! The target's hypervisor opens the disk and reads from it long before the guest moves. Its reads go to the node that has the
//! session, as that one's own guest's would; the first write asks for the session. The holder drains, flushes, and detaches in
//! favour of the asker, and the two have changed places: the older export stays open, its reads go to the new holder, and a
//! write there asks the session back. So whichever of the two goes on has the disk, and neither ever hears an error of it. If the
//! holder's guests leave before anybody has written, who is open beside it inherits the session.
//!
//! Nothing is written here, so a flush has nothing to do: what an export had written before is flushed with the handover.
//! The two are a pair: who is open beside a session shares it, or has handed it over. With any other session (the holder's node
//! was fenced, an operator gave the disk to somebody by force) it is over, and the side without it hears errors.
//!
//! metad is asked only if the holder is silent. A write then takes the session by force, as a takeover would; a read waits for metad's
//! word.

use crate::attachment::attach::Attach;
use crate::node::{Job, Node};
use crate::attachment::{Asked, Client, Live, Phase, Seat, SeatId};
use proto::control::{Elsewhere, VolumeRef};
use proto::limits::{BLOCK, FRAME_PAYLOAD_MAX};
use proto::message::{BlockState, Reply, ReplyFrame, Request, RequestFrame, Run, Scope};
use proto::record::Sum;
use proto::{
    BranchId, DriveId, Epoch, Generation, Geometry, NodeId, PageBuf, Payload, Refusal, Span, Ticket, Time,
    Version,
};
use std::collections::BTreeMap;
use store::Source;
use volume::{GuestError, GuestOp, GuestReply, ReadPiece};

/// After a refusal, or without a connection, nothing is asked for so long.
const AGAIN: Span = Span::millis(200);
/// A holder that has been away for so long, or without the session, is given up.
const PATIENCE: Span = Span::secs(5);
/// ... by those who have only read: its node may be restarted, and its guest come back to it.
const PATIENCE_OF_READERS: Span = Span::secs(30);
/// The inheritance is asked for again: who is silent for longer than `HEIR_FOR` has closed the disk.
const RENEW: Span = Span::secs(1);
const HEIR_FOR: Span = Span::millis(2500);
/// metad leads, and the holder does not get its session closed: it may be cut off from metad alone.
const HANDED_WITHIN: Span = Span::secs(10);
/// A handover waits for writes and flushes of its volume. After so long without a word it is asked for again.
const HAND_OVER_AGAIN: Span = Span::secs(3);

/// A seat whose session is elsewhere.
#[derive(Debug)]
pub(crate) struct Afar {
    pub holder: NodeId,
    pub branch: BranchId,
    pub name: String,
    pub geometry: Geometry,
    /// The session was here: whoever opens the disk now is another one than who moved.
    pub handed: bool,
    /// What each of the guests' reads has so far.
    reads: BTreeMap<Ticket, Vec<ReadPiece>>,
    /// Questions under way, by their tokens.
    asked: BTreeMap<u64, What>,
    /// Nothing is asked before.
    paused: Option<Time>,
    /// Since when the holder cannot be reached, or has no session that serves.
    away_since: Option<Time>,
    /// When the inheritance was asked for; it is not refused so far.
    inherits_at: Option<Time>,
    /// When the session itself was.
    session_at: Option<Time>,
    /// Somebody writes: the session is to come here.
    wanted: bool,
    /// Since when, with a metad that leads.
    due_since: Option<Time>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum What {
    Read(Ticket),
    /// The session, now.
    Session,
    /// The session, when the holder's own guests have left.
    Inheritance,
}

/// Who gets the session when it has closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Heir {
    pub node: NodeId,
    /// It gets the session only if no guest of ours wants it, and has asked at this time.
    inherits: Option<Time>,
    source: Source,
    token: u64,
}

impl Heir {
    /// It has the disk open still.
    pub fn is_there(self, now: Time) -> bool {
        self.inherits.is_none_or(|asked| now.since(asked) < HEIR_FOR)
    }
}

impl Afar {
    fn at(holder: NodeId, branch: BranchId, name: String, geometry: Geometry, handed: bool) -> Afar {
        Afar {
            holder,
            branch,
            name,
            geometry,
            handed,
            reads: BTreeMap::new(),
            asked: BTreeMap::new(),
            paused: None,
            away_since: None,
            inherits_at: None,
            session_at: None,
            wanted: false,
            due_since: None,
        }
    }
    /// In `tend_afar` each of these times is followed by something that moves it.
    pub fn next_wake(&self) -> Time {
        let asked = |after: Span| self.inherits_at.map_or(Time::FAR, |t| t + after);
        let renews = asked(RENEW).max(self.paused.unwrap_or(Time::ZERO));
        // It is well again when it has kept the question for a while.
        let away = self.away_since.map_or(Time::FAR, |t| (t + self.patience()).min(asked(AGAIN)));
        let hands_over = self.session_at.map_or(Time::FAR, |t| t + HAND_OVER_AGAIN);
        let due = self.due_since.map_or(Time::FAR, |t| t + HANDED_WITHIN);
        self.paused.unwrap_or(Time::FAR).min(renews).min(away).min(hands_over).min(due)
    }
    fn patience(&self) -> Span {
        if self.wanted { PATIENCE } else { PATIENCE_OF_READERS }
    }
    fn is_away(&mut self, now: Time) {
        self.paused = Some(now + AGAIN);
        self.away_since.get_or_insert(now);
    }
    /// No answer will come to what was asked.
    fn forget_asked(&mut self) {
        self.asked.clear();
        (self.inherits_at, self.session_at) = (None, None);
    }
}

/// Whole blocks around the next bytes of a read, as many as one answer holds: their offset and length.
fn blocks_around(offset: u64, end: u64) -> (u64, u32) {
    let first = offset / BLOCK as u64 * BLOCK as u64;
    let last = end.next_multiple_of(BLOCK as u64).min(first + FRAME_PAYLOAD_MAX as u64);
    (first, u32::try_from(last - first).expect("no more than an answer holds"))
}

fn bytes_of(pieces: &[ReadPiece]) -> u64 {
    let len = |p: &ReadPiece| match p {
        ReadPiece::Zero { bytes } => u64::from(*bytes),
        ReadPiece::Data { len, .. } => u64::from(*len),
    };
    pieces.iter().map(len).sum()
}

/// Pieces of a read of whole blocks, in one.
fn joined(pieces: &[ReadPiece]) -> Payload {
    let blocks = usize::try_from(bytes_of(pieces)).expect("no more than was asked for").div_ceil(BLOCK);
    let mut all = PageBuf::zeroed(blocks);
    let mut rest = all.bytes_mut();
    for piece in pieces {
        match piece {
            ReadPiece::Zero { bytes } => rest = &mut rest[*bytes as usize..],
            ReadPiece::Data { payload, skip, len } => {
                let (to, after) = rest.split_at_mut(*len as usize);
                to.copy_from_slice(&payload.bytes()[*skip as usize..][..to.len()]);
                rest = after;
            }
        }
    }
    all.freeze()
}

fn whole_run(blocks: u64) -> Run {
    let count = u32::try_from(blocks).unwrap_or(u32::MAX);
    Run { count, state: BlockState::Data, version: Version::ZERO, generation: Generation(0) }
}

impl Node {
    // ------------------------------------------------------------------ the side without the session

    /// metad lets the volume be opened beside the session that another node has.
    pub(crate) fn let_in(&mut self, id: SeatId, e: Elsewhere) {
        if self.joins_others(id, e.node, e.epoch) {
            return;
        }
        let Some(seat) = self.seats.all.get_mut(&id) else { return };
        seat.held = Some((e.branch, e.epoch));
        self.sit_afar(id, Afar::at(e.node, e.branch, e.name, e.geometry, false));
    }
    /// Another node has the volume, metad says. If somebody is here beside that very session, who waits in this seat is so too.
    pub(crate) fn joins_others(&mut self, id: SeatId, holder: NodeId, epoch: Epoch) -> bool {
        let Some(VolumeRef::Name(name)) = self.seats.all.get(&id).map(|s| &s.volume) else { return false };
        let beside = |s: &Seat| {
            let there = |a: &Afar| !a.handed && a.holder == holder && a.name == *name;
            s.held.is_some_and(|(_, e)| e == epoch) && matches!(&s.phase, Phase::Afar(a) if there(a))
        };
        let other = self.seats.all.iter().find(|(other, s)| **other != id && beside(s));
        let Some(other) = other.map(|(other, _)| *other) else { return false };
        self.joins(id, other);
        true
    }
    fn joins(&mut self, id: SeatId, other: SeatId) {
        let Some(mut seat) = self.seats.all.remove(&id) else { return };
        let there = self.seats.all.get_mut(&other).expect("the caller found it");
        self.seats.by_export.extend(seat.exports.keys().map(|x| (*x, other)));
        there.exports.append(&mut seat.exports);
        there.idle_since = None;
        self.open_exports(other);
        for asked in seat.queue {
            self.submit(other, asked);
        }
    }
    fn sit_afar(&mut self, id: SeatId, afar: Afar) {
        let Some(seat) = self.seats.all.get_mut(&id) else { return };
        (seat.phase, seat.idle_since) = (Phase::Afar(afar), None);
        let queue = std::mem::take(&mut seat.queue);
        self.stirred = true;
        self.open_exports(id);
        for asked in queue {
            self.submit(id, asked);
        }
    }

    /// A guest's request where the session is elsewhere.
    pub(crate) fn submit_afar(&mut self, id: SeatId, asked: Asked) {
        let ticket = self.seats.ticket();
        let Some(seat) = self.seats.all.get_mut(&id) else { return };
        let Phase::Afar(afar) = &mut seat.phase else { unreachable!("the caller has looked") };
        let answer = match &asked.op {
            // What comes behind a write waits for the same session.
            _ if afar.wanted => None,
            GuestOp::Read { .. } => {
                afar.reads.insert(ticket, Vec::new());
                seat.flying.insert(ticket, asked);
                self.stirred = true;
                return;
            }
            GuestOp::Flush => Some(Ok(GuestReply::Done)),
            // All of it may be written, or have changed.
            GuestOp::Map { offset, len } | GuestOp::Changes { offset, len, .. } => {
                let end = offset.saturating_add(*len).div_ceil(BLOCK as u64);
                Some(Ok(GuestReply::Map(vec![whole_run(end - offset / BLOCK as u64)])))
            }
            GuestOp::Verify { .. } => Some(Err(GuestError::Gone)),
            GuestOp::Write { .. } | GuestOp::Discard { .. } | GuestOp::WriteZeroes { .. } => None,
        };
        match answer {
            Some(answer) => self.complete(&asked, answer),
            None => {
                afar.wanted = true;
                seat.queue.push_back(asked);
                self.stirred = true;
            }
        }
    }

    /// Asks the holder for whatever is not asked.
    pub(crate) fn tend_afar(&mut self, now: Time, id: SeatId) {
        let Some(seat) = self.seats.all.get_mut(&id) else { return };
        let epoch = seat.held.map_or(Epoch::default(), |(_, e)| e);
        let Phase::Afar(afar) = &mut seat.phase else { return };
        if afar.inherits_at.is_some_and(|t| t + AGAIN <= now) {
            afar.away_since = None;
        }
        let due = afar.wanted && self.desk.metad_leads;
        afar.due_since = due.then(|| afar.due_since.unwrap_or(now));
        let late = afar.due_since.is_some_and(|t| now.since(t) >= HANDED_WITHIN);
        if late || afar.away_since.is_some_and(|t| now.since(t) >= afar.patience()) {
            return self.leave_afar(now, id, true);
        }
        if afar.paused.is_some_and(|t| now < t) {
            return;
        }
        afar.paused = None;
        if afar.inherits_at.is_some_and(|t| t + RENEW <= now) {
            afar.asked.retain(|token, what| *what != What::Inheritance || self.far.remove(token).is_none());
        }
        if afar.session_at.take_if(|t| *t + HAND_OVER_AGAIN <= now).is_some() {
            afar.asked.retain(|token, what| *what != What::Session || self.far.remove(token).is_none());
        }
        // Who has given the disk away inherits nothing: his guest does not know what was written since.
        let mut wants = Vec::new();
        if !afar.handed {
            wants.push((What::Inheritance, Request::Inherit));
        }
        if afar.wanted {
            wants.push((What::Session, Request::HandOver));
        } else {
            wants.extend(afar.reads.iter().filter_map(|(ticket, have)| {
                let GuestOp::Read { offset, len } = seat.flying.get(ticket)?.op else { return None };
                let (offset, len) = blocks_around(offset + bytes_of(have), offset + u64::from(len));
                Some((What::Read(*ticket), Request::GuestRead { offset, len }))
            }));
        }
        wants.retain(|(what, _)| !afar.asked.values().any(|a| a == what));
        let scope = Scope { branch: afar.branch, epoch, ..Scope::default() };
        for (what, request) in wants {
            let token = self.desk.own_token();
            if !self.links.request(now, afar.holder, &RequestFrame { token, scope, request }) {
                return afar.is_away(now);
            }
            self.far.insert(token, id);
            afar.asked.insert(token, what);
            match what {
                What::Inheritance => afar.inherits_at = Some(now),
                What::Session => afar.session_at = Some(now),
                What::Read(_) => {}
            }
        }
    }
    /// A connection has broken: what was asked on it is asked again.
    pub(crate) fn far_lost(&mut self, peer: NodeId) {
        for (id, seat) in &mut self.seats.all {
            if let Phase::Afar(afar) = &mut seat.phase
                && afar.holder == peer
            {
                self.far.retain(|_, of| of != id);
                afar.forget_asked();
                self.stirred = true;
            }
        }
    }

    /// An answer to a question of `tend_afar`. True if it was one.
    pub(crate) fn far_answer(&mut self, now: Time, frame: &ReplyFrame) -> bool {
        // What a drive answers has tokens of its own.
        let asked = (frame.drive == DriveId(0)).then(|| self.far.remove(&frame.token)).flatten();
        let Some(id) = asked else { return false };
        let Some(seat) = self.seats.all.get_mut(&id) else { return true };
        let Phase::Afar(afar) = &mut seat.phase else { return true };
        let Some(what) = afar.asked.remove(&frame.token) else { return true };
        if what == What::Session {
            afar.session_at = None;
        }
        match (what, &frame.reply) {
            (What::Session | What::Inheritance, Reply::Done) => self.leave_afar(now, id, false),
            (What::Read(ticket), Reply::ReadDone { sums, payload, .. }) if is_sound(payload, sums) => {
                afar.away_since = None;
                self.stirred = true;
                self.read_afar(id, ticket, payload);
            }
            // The holder's own guest hears the same.
            (What::Read(ticket), Reply::Refused { refusal: Refusal::BadBlock, .. }) => {
                afar.reads.remove(&ticket);
                if let Some(asked) = seat.flying.remove(&ticket) {
                    self.complete(&asked, Err(GuestError::Io));
                }
            }
            // It has another session than the one that was shared: metad says whose disk it is.
            (_, Reply::Refused { refusal: Refusal::OldEpoch, .. }) => self.leave_afar(now, id, true),
            // It is opening, or closing, or has no session: later.
            _ => {
                afar.is_away(now);
                // Who has no session has forgotten whose it was to be.
                afar.inherits_at = None;
                afar.asked.retain(|_, what| *what != What::Inheritance);
            }
        }
        true
    }
    fn read_afar(&mut self, id: SeatId, ticket: Ticket, payload: &Payload) {
        let Some(seat) = self.seats.all.get_mut(&id) else { return };
        let Phase::Afar(afar) = &mut seat.phase else { return };
        let op = seat.flying.get(&ticket).map(|a| &a.op);
        let (Some(have), Some(GuestOp::Read { offset, len })) = (afar.reads.get_mut(&ticket), op) else {
            return;
        };
        let (at, end) = (*offset + bytes_of(have), *offset + u64::from(*len));
        let skip = at % BLOCK as u64;
        let new = (payload.len() as u64).saturating_sub(skip).min(end - at);
        let cut = |bytes: u64| u32::try_from(bytes).expect("no more than an answer holds");
        have.push(ReadPiece::Data { payload: payload.clone(), skip: cut(skip), len: cut(new) });
        if at + new < end {
            return;
        }
        let pieces = afar.reads.remove(&ticket).unwrap_or_default();
        if let Some(asked) = seat.flying.remove(&ticket) {
            self.complete(&asked, Ok(GuestReply::Read(pieces)));
        }
    }

    /// The session is free, or its holder is away: metad is asked for it. Who only reads takes it from nobody.
    fn leave_afar(&mut self, now: Time, id: SeatId, away: bool) {
        let attaching = self.attaching(now, Attach::Again);
        let Some(seat) = self.seats.all.get_mut(&id) else { return };
        let Phase::Afar(mut afar) = std::mem::replace(&mut seat.phase, Phase::Attaching(attaching)) else {
            return;
        };
        afar.forget_asked();
        afar.reads.clear();
        if let Phase::Attaching(a) = &mut seat.phase {
            (a.seizes, a.from) = (away && afar.wanted, (!away).then_some(afar.holder));
            a.afar = (!a.seizes).then(|| Box::new(afar));
        }
        // Reads first: what was written behind them has not been handed in.
        let reads = seat.take_flying().into_values();
        let queue = std::mem::take(&mut seat.queue);
        seat.queue = reads.chain(queue).collect();
        self.far.retain(|_, of| *of != id);
        self.stirred = true;
    }
    /// metad says that the holder has it, and lives: it gets as long again.
    pub(crate) fn back_afar(&mut self, now: Time, id: SeatId, mut afar: Afar) {
        (afar.wanted, afar.away_since, afar.due_since) = (false, None, None);
        afar.is_away(now);
        self.sit_afar(id, afar);
    }

    // ------------------------------------------------------------------ the side with the session

    /// Another node reads as a guest of ours would.
    pub(crate) fn read_for(
        &mut self,
        now: Time,
        source: Source,
        node: NodeId,
        frame: &RequestFrame,
        offset: u64,
        len: u32,
    ) {
        let open = |s: &Seat| {
            s.kind == proto::control::SessionKind::Guest && s.live().is_some_and(|l| l.opened && !l.closing)
        };
        let seat = self.seat_of(frame.scope.branch).filter(|(_, s)| open(s)).map(|(id, s)| (id, s.live()));
        let fits = |size: u64| offset.checked_add(u64::from(len)).is_some_and(|end| end <= size);
        match seat {
            Some((_, Some(live))) if !self.shares(live, node, frame) => {
                self.refuse(now, source, frame, Refusal::OldEpoch);
            }
            Some((id, Some(live))) if fits(live.geometry.size) => {
                let client = Client::Peer(source, frame.scope.branch);
                let op = GuestOp::Read { offset, len };
                self.submit(id, Asked { client, ticket: Ticket(frame.token), op });
            }
            Some(_) => self.refuse(now, source, frame, Refusal::Invalid),
            None => self.refuse(now, source, frame, Refusal::Closing),
        }
    }
    /// The asker was let in beside this session, or has handed it over.
    fn shares(&self, live: &Live, node: NodeId, frame: &RequestFrame) -> bool {
        live.epoch == frame.scope.epoch
            || live.partner.is_some_and(|(partner, since)| partner == node && frame.scope.epoch >= since)
            || self.bugs.has(|b| b.share_with_strangers)
    }
    /// What such a read comes to.
    pub(crate) fn answer_peer(
        &mut self,
        source: Source,
        branch: BranchId,
        token: Ticket,
        result: Result<GuestReply, GuestError>,
    ) {
        let reply = match result {
            Ok(GuestReply::Read(pieces)) => {
                let payload = joined(&pieces);
                let sums = (0..payload.blocks()).map(|i| Sum::of(payload.block(i))).collect();
                Reply::ReadDone { runs: vec![whole_run(payload.blocks() as u64)], sums, payload }
            }
            Err(GuestError::Io) => Reply::Refused { refusal: Refusal::BadBlock, version: Version::ZERO },
            _ => Reply::Refused { refusal: Refusal::Closing, version: Version::ZERO },
        };
        let frame = ReplyFrame { token: token.0, branch, drive: DriveId(0), reply };
        self.jobs.push_back(Job::Answer(source, Box::new(frame)));
    }

    /// Another node's guest writes: it gets the session, drained, flushed and detached. Or it wants it when ours has left.
    pub(crate) fn hand_over(&mut self, now: Time, source: Source, node: NodeId, frame: &RequestFrame) {
        let branch = frame.scope.branch;
        let sits =
            |s: &Seat| s.held.is_some_and(|(b, _)| b == branch) && matches!(s.phase, Phase::Attaching(_));
        let at_once = frame.request == Request::HandOver;
        let Some((id, seat)) = self.seat_of(branch) else {
            // One that has been fenced, and attaches again, is asked once it has a session. Who does not write yet waits: our
            // guest may be about to connect again.
            return match !at_once || self.seats.all.values().any(sits) {
                true => self.refuse(now, source, frame, Refusal::Closing),
                false => self.answer(now, source, frame.token, frame.scope, Reply::Done),
            };
        };
        match seat.live().filter(|l| l.opened) {
            None => return self.refuse(now, source, frame, Refusal::Closing),
            Some(l) if !self.shares(l, node, frame) => {
                return self.refuse(now, source, frame, Refusal::OldEpoch);
            }
            Some(_) => {}
        }
        let seat = self.seats.all.get_mut(&id).expect("just found");
        let heir = Some(Heir { node, inherits: (!at_once).then_some(now), source, token: frame.token });
        if at_once {
            seat.heir = heir;
            self.close_seat(now, id);
        } else {
            seat.inherits = heir;
        }
    }
    /// In whose favour the session detaches. Not of one that inherits, if a guest of ours has come back meanwhile. Once metad has
    /// been told, that stays so: it may have been done.
    pub(crate) fn name_heir(&mut self, now: Time, id: SeatId) -> Option<NodeId> {
        let seat = self.seats.all.get(&id)?;
        let heir = seat.heir?;
        if heir.inherits.is_none() || !self.wanted(seat) {
            self.seats.all.get_mut(&id)?.heir = Some(Heir { inherits: None, ..heir });
            return Some(heir.node);
        }
        let branch = seat.live()?.branch;
        self.seats.all.get_mut(&id)?.heir = None;
        self.answer_heir(now, heir, branch, false);
        None
    }
    /// The session has closed: who asked for it may attach. True if its exports stay, and read there from now on.
    pub(crate) fn handed_over(&mut self, now: Time, id: SeatId, left: Option<Afar>, clean: bool) -> bool {
        let inherits = self.seats.all.get_mut(&id).and_then(|s| s.inherits.take());
        if let (Some(other), Some(afar)) = (inherits, &left) {
            self.answer_heir(now, other, afar.branch, false);
        }
        let heir = self.seats.all.get_mut(&id).and_then(|s| s.heir.take());
        let (Some(heir), Some(mut afar)) = (heir, left) else { return false };
        self.answer_heir(now, heir, afar.branch, clean);
        let stays = clean && self.seats.all.get(&id).is_some_and(|s| self.wanted(s));
        if stays {
            afar.holder = heir.node;
            self.keep_unanswered(id);
            self.sit_afar(id, afar);
        }
        stays
    }
    /// Another seat here has got a session of the same volume: nobody is given this one.
    pub(crate) fn disinherit(&mut self, now: Time, id: SeatId) {
        let Some(seat) = self.seats.all.get_mut(&id) else { return };
        let Some(branch) = seat.live().map(|l| l.branch) else { return };
        for heir in [seat.heir.take(), seat.inherits.take()].into_iter().flatten() {
            self.answer_heir(now, heir, branch, false);
        }
    }
    fn answer_heir(&mut self, now: Time, heir: Heir, branch: BranchId, free: bool) {
        let reply = match free {
            true => Reply::Done,
            false => Reply::Refused { refusal: Refusal::Closing, version: Version::ZERO },
        };
        let frame = ReplyFrame { token: heir.token, branch, drive: DriveId(0), reply };
        self.deliver(now, heir.source, frame);
    }
    /// What an export of a live session needs to go on without it.
    pub(crate) fn as_if_afar(&self, id: SeatId) -> Option<Afar> {
        let seat = self.seats.all.get(&id).filter(|s| s.heir.is_some() || s.inherits.is_some())?;
        let live = seat.live()?;
        Some(Afar::at(self.me(), live.branch, live.name.clone(), live.geometry, true))
    }
}

fn is_sound(payload: &Payload, sums: &[Sum]) -> bool {
    payload.blocks() > 0 && (0..payload.blocks()).all(|i| sums.get(i) == Some(&Sum::of(payload.block(i))))
}
