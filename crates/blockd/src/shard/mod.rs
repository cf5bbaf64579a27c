//! The shard: the single-threaded event loop that runs the node's data path.
//!
//! Each iteration submits the queued I/O and waits in one system call, delivers every completion to the state
//! machine as an event, signals the end of the iteration, and sends the resulting output. Ending the
//! iteration explicitly lets the state machine batch journal writes and acknowledgements. The loop sleeps
//! when nothing is due.
//!
//! The state machine's effects are always drained before it receives the next event. Events that arise while
//! draining are queued and delivered afterwards.

pub mod drives;
pub mod machine;
pub mod mailbox;
mod notice;

use crate::control::{DriveOpened, Status, ToControl, ToShard};
use crate::device::Drive;
use crate::export::{ConnId, Exports, Limits};
use crate::net::{Links, Way};
use crate::ring::{Done, Errno, Fd, Outcome, Ring};
use crate::sys;
use drives::Drives;
use machine::Core;
use mailbox::Mailbox;
use node::event::DriveParams;
use node::{Effect, Event, LinkId};
use proto::{DriveId, OpenId, Span, Time};
use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use store::{IoId, IoResult};

/// Delay before retrying a failed accept, which usually means that the process is out of descriptors.
const ACCEPT_AGAIN: Span = Span::millis(100);
/// Interval at which the buffer pool measures how much of its memory went unused.
const TRIM_LOOK: Span = Span::secs(60);
/// Interval at which the pool releases a part of that unused memory.
const TRIM_EVERY: Span = Span::secs(1);
/// Maximum duration of a clean shutdown.
const STOP_WITHIN: Span = Span::secs(9);
/// How long the last replies may take to be sent after the state machine has stopped.
const SAY_WITHIN: Span = Span::millis(500);

/// Identifies the owner of a ring operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tag {
    /// Operation `io` of the state machine on the drive with this handle.
    Drive { handle: u32, io: IoId },
    /// An operation on a link to another node.
    Link(LinkId, Way),
    /// An operation on an NBD connection.
    Guest(ConnId, Way),
    /// An accept on the listener with this index.
    Accept(usize),
    /// A wakeup of the mailbox.
    Mail,
}

/// The kind of connection that a listener accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Visitor {
    /// Another node.
    Peer,
    /// An NBD client, over TCP or over a Unix socket.
    Guest { tcp: bool },
}

struct Door {
    fd: Fd,
    visitor: Visitor,
    /// When to retry, if the last accept failed.
    again: Option<Time>,
}

/// How the shard stopped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    /// All sessions were drained and flushed, and the drives were closed.
    Clean,
    /// The shutdown did not finish in time. The next start recovers as after a crash.
    GivenUp,
}

/// The event loop, with the state machine `C` and all sockets and drives that it uses.
pub struct Shard<C> {
    core: C,
    ring: Ring<Tag>,
    links: Links,
    exports: Exports,
    drives: Drives,
    doors: Vec<Door>,
    mailbox: Mailbox<ToShard>,
    /// The mailbox's eventfd.
    mail: Fd,
    /// Sends a message to the control thread.
    control: Box<dyn Fn(ToControl)>,
    /// The shutdown deadline, once a stop was requested.
    stopping: Option<Time>,
    /// Whether the state machine has finished its shutdown.
    stopped: bool,
    turns: u64,
    /// When the buffer pool next measures its unused memory.
    trim_look: Time,
    /// When the buffer pool next releases memory.
    trim_at: Time,
    /// Link and drive events that arose while effects were being drained.
    pending: VecDeque<Event>,
}

impl<C: Core> Shard<C> {
    /// Creates a shard. `wake` is the mailbox's eventfd, and `control` forwards messages to the control
    /// thread.
    pub fn new(
        core: C,
        mut ring: Ring<Tag>,
        (mailbox, wake): (Mailbox<ToShard>, OwnedFd),
        control: impl Fn(ToControl) + 'static,
    ) -> Shard<C> {
        let mail = ring.add(wake);
        ring.event(mail, Tag::Mail);
        Shard {
            core,
            ring,
            links: Links::default(),
            exports: Exports::default(),
            drives: Drives::default(),
            doors: Vec::new(),
            mailbox,
            mail,
            control: Box::new(control),
            stopping: None,
            stopped: false,
            turns: 0,
            trim_look: Time::ZERO,
            trim_at: Time::ZERO,
            pending: VecDeque::new(),
        }
    }

    /// Sets the node name that NBD error messages use, and the limits for NBD clients.
    pub fn serve_as(&mut self, node: &str, limits: Limits) {
        self.exports.node = node.into();
        self.exports.limits = limits;
    }

    /// Starts accepting connections on a listening socket.
    pub fn listen(&mut self, socket: OwnedFd, visitor: Visitor) {
        let fd = self.ring.add(socket);
        self.ring.accept(fd, Tag::Accept(self.doors.len()));
        self.doors.push(Door { fd, visitor, again: None });
    }

    /// Returns the drives that have failed and have not been mounted since.
    pub fn failed_drives(&self) -> impl Iterator<Item = DriveId> + '_ {
        self.drives.all_failed()
    }

    /// Runs the event loop until a requested shutdown has finished or timed out.
    ///
    /// # Errors
    /// Fails if `io_uring_enter` fails.
    pub fn run(&mut self) -> io::Result<End> {
        loop {
            let (now, due) = (sys::now(), self.core.next_wake());
            self.ring.turn(self.wait(now, due))?;
            // Process only the completions that arrived before the clock is read. The state machine uses this
            // time to check that a lease covered a read, so it must not be earlier than the read's
            // completion.
            let ready = self.ring.ready();
            let now = sys::now();
            self.exports.turn(&mut self.ring, now);
            for _ in 0..ready {
                let Some(done) = self.ring.completion() else { break };
                self.completed(now, done);
            }
            // `due` dates from the end of the previous iteration. The end-of-iteration event covers any timer
            // that has become due since.
            if due <= now {
                self.event(now, Event::Wake);
            }
            self.end_turn(now);
            if let Some(end) = self.ended(now) {
                return Ok(end);
            }
        }
    }

    /// Returns how long the ring may sleep, given the state machine's next timer `due`. `None` means
    /// indefinitely.
    fn wait(&self, now: Time, due: Time) -> Option<Span> {
        let due = [
            Some(due.min(self.exports.next_wake())),
            self.doors.iter().filter_map(|d| d.again).min(),
            self.stopping,
        ];
        let due = due.into_iter().flatten().min().expect("the node's is there");
        (due != Time::FAR).then(|| due.since(now))
    }

    /// Finishes an iteration after all completions were delivered. Repeats until sending output produces no
    /// further events.
    fn end_turn(&mut self, now: Time) {
        self.turns += 1;
        if self.trim_at <= now {
            let look = self.trim_look <= now;
            proto::payload::trim(look);
            self.trim_at = now + TRIM_EVERY;
            self.trim_look = if look { now + TRIM_LOOK } else { self.trim_look };
        }
        for i in 0..self.doors.len() {
            if self.doors[i].again.is_some_and(|t| t <= now) {
                self.doors[i].again = None;
                self.ring.accept(self.doors[i].fd, Tag::Accept(i));
            }
        }
        // Deliver buffered client input first, so that it joins this iteration's batch instead of forming a
        // second one.
        self.exports.resume(&mut self.ring);
        while self.pump(now) {
            self.exports.resume(&mut self.ring);
        }
        loop {
            self.event(now, Event::TurnEnd);
            self.exports.resume(&mut self.ring);
            if self.pump(now) {
                continue;
            }
            self.links.flush(&mut self.ring, &mut self.pending);
            while let Some(buffer) = self.links.spent.pop() {
                self.core.recycle(buffer);
            }
            let goes_on = self.exports.flush(&mut self.ring);
            if !self.pump(now) && !goes_on {
                break;
            }
        }
    }

    /// Returns the outcome if the event loop should exit.
    fn ended(&mut self, now: Time) -> Option<End> {
        let deadline = self.stopping?;
        if self.stopped && (self.exports.is_quiet() || now >= deadline) {
            return Some(End::Clean);
        }
        (now >= deadline).then_some(End::GivenUp)
    }

    /// Delivers one event and executes its effects.
    fn event(&mut self, now: Time, event: Event) {
        self.core.handle(now, event);
        self.drain(now);
    }

    /// Delivers the queued events and forwards the queued control messages. Returns true if there were
    /// events.
    fn pump(&mut self, now: Time) -> bool {
        let mut any = false;
        while let Some(event) = self.pending.pop_front().or_else(|| self.exports.events.pop_front()) {
            any = true;
            self.event(now, event);
        }
        for ask in self.exports.asks.drain(..) {
            (self.control)(ask);
        }
        any
    }

    fn completed(&mut self, now: Time, done: Done<Tag>) {
        match done.tag {
            Tag::Drive { handle, io } => {
                let event = Event::Io { handle, io, result: io_result(done.outcome) };
                self.event(now, event);
            }
            Tag::Link(link, _) => self.link(now, link, done.outcome),
            Tag::Guest(id, _) => self.guest(now, id, done.outcome),
            Tag::Accept(door) => self.accepted(now, door, done.outcome),
            Tag::Mail => {
                self.ring.event(self.mail, Tag::Mail);
                for message in self.mailbox.take() {
                    self.message(now, message);
                }
            }
        }
    }

    fn link(&mut self, now: Time, link: LinkId, outcome: Outcome) {
        let event = match outcome {
            Outcome::Connected(result) => self.links.connected(&mut self.ring, link, result),
            Outcome::Received(Ok(n), buf) if n > 0 => {
                if self.links.received(link, n) {
                    self.core.received(now, link, &buf[..n]);
                    self.drain(now);
                    self.links.again(&mut self.ring, link, buf);
                }
                None
            }
            Outcome::Received(..) => self.links.lost(&mut self.ring, link),
            Outcome::Sent(result, out) => {
                for buffer in out.into_buffers() {
                    self.core.recycle(buffer);
                }
                self.links.sent(&mut self.ring, link, result)
            }
            _ => unreachable!("no other operation has a link's tag"),
        };
        if let Some(event) = event {
            self.event(now, event);
        }
    }

    fn guest(&mut self, now: Time, id: ConnId, outcome: Outcome) {
        match outcome {
            Outcome::Received(result, buf) => self.exports.received(&mut self.ring, id, result, buf),
            Outcome::Sent(result, out) => self.exports.sent(&mut self.ring, id, result, out),
            Outcome::HungUp => self.exports.hung_up(&mut self.ring, id),
            _ => unreachable!("no other operation has a guest's tag"),
        }
        self.pump(now);
    }

    fn accepted(&mut self, now: Time, index: usize, outcome: Outcome) {
        let Outcome::Accepted(result) = outcome else { unreachable!("the tag of an accept") };
        if self.stopping.is_some() {
            return;
        }
        let door = &mut self.doors[index];
        match result {
            Err(errno) => {
                let error = io::Error::from_raw_os_error(errno);
                tracing::warn!(%error, "cannot accept a connection");
                door.again = Some(now + ACCEPT_AGAIN);
            }
            Ok(socket) => {
                self.ring.accept(door.fd, Tag::Accept(index));
                match door.visitor {
                    Visitor::Peer => {
                        let event = self.links.accept(&mut self.ring, socket);
                        self.event(now, event);
                    }
                    Visitor::Guest { tcp } => {
                        if tcp
                            && let Err(error) =
                                sys::no_delay(&socket).and_then(|()| sys::miss_the_dead(&socket))
                        {
                            tracing::debug!(%error, "options of a TCP socket");
                        }
                        self.exports.accept(&mut self.ring, socket);
                        self.pump(now);
                    }
                }
            }
        }
    }

    fn message(&mut self, now: Time, message: ToShard) {
        match message {
            ToShard::Meta { token, answer } => self.event(now, Event::Meta { token, answer }),
            ToShard::Watch(update) => self.event(now, Event::Watch(update)),
            ToShard::Volumes { question, answer } => {
                self.exports.answered(question, answer);
                self.pump(now);
            }
            ToShard::Since { connection, export, answer } => {
                self.exports.compared(connection, &export, answer);
                self.pump(now);
            }
            ToShard::Resolved { link, address } => {
                let event = match address {
                    Some(a) => self.links.dial(&mut self.ring, link, a),
                    None => Some(Event::LinkClosed { link }),
                };
                if let Some(event) = event {
                    self.event(now, event);
                }
            }
            ToShard::Drive { drive, opening, opened } => self.add_drive(now, drive, opening, opened),
            ToShard::Status(reply) => reply(self.status()),
            ToShard::Verification { request, reply } => reply(self.core.verification(request)),
            ToShard::Stop => self.stop(now),
        }
    }

    fn add_drive(&mut self, now: Time, drive: Drive, opening: OpenId, opened: DriveOpened) {
        let mut params = DriveParams {
            handle: 0,
            size: drive.size,
            volatile_cache: drive.volatile_cache,
            path: drive.path.display().to_string(),
            opening,
            failed: drive.failed,
            disk: drive.disk,
        };
        params.handle = self.drives.add(&mut self.ring, drive, opened);
        self.event(now, Event::AddDrive(params));
    }

    fn stop(&mut self, now: Time) {
        if self.stopping.is_some() {
            return;
        }
        self.stopping = Some(now + STOP_WITHIN);
        for door in &self.doors {
            self.ring.close(door.fd);
        }
        self.doors.clear();
        self.exports.drain();
        self.event(now, Event::Shutdown);
    }

    /// Executes all pending effects of the state machine.
    fn drain(&mut self, now: Time) {
        while let Some(effect) = self.core.poll() {
            match effect {
                Effect::Io { handle, io, op } => {
                    self.pending.extend(self.drives.io(&mut self.ring, handle, io, op));
                }
                Effect::Send { link, bytes } => {
                    if let Some(event) = self.links.send(&mut self.ring, link, bytes) {
                        self.pending.push_back(event);
                    }
                }
                Effect::Dial { link, address, .. } => self.dial(link, address),
                Effect::CloseLink { link } => {
                    self.links.close(&mut self.ring, link);
                }
                Effect::Meta { token, request } => (self.control)(ToControl::Meta { token, request }),
                Effect::ExportOpened { export, info } => self.exports.opened(export, info),
                Effect::ExportRefused { export, error } => self.exports.refused(export, &error),
                Effect::ExportResized { export, geometry } => self.exports.resized(export, geometry),
                Effect::ExportReconnect { export } => self.exports.reconnect(export),
                Effect::ExportClosed { export } => self.exports.closed(&mut self.ring, export),
                Effect::ExportBroken { export } => self.exports.broken(export),
                Effect::Complete { ticket, result, .. } => self.exports.complete(now, ticket, result),
                Effect::DriveOpened { handle, drive } => {
                    self.drives.opened(handle, drive).into_iter().for_each(&self.control);
                }
                Effect::DriveFailed { handle, failure } => {
                    let news = self.drives.failed(&mut self.ring, handle, failure);
                    news.into_iter().for_each(&self.control);
                }
                Effect::Stopped => {
                    self.stopped = true;
                    self.stopping = self.stopping.map(|t| t.min(now + SAY_WITHIN));
                }
                Effect::Notice(notice) => notice::log(&notice),
            }
        }
    }

    /// Connects to a peer. Host names go to the control thread first, because resolving them blocks.
    fn dial(&mut self, link: LinkId, address: String) {
        match address.parse() {
            Ok(address) => {
                if let Some(event) = self.links.dial(&mut self.ring, link, address) {
                    self.pending.push_back(event);
                }
            }
            Err(_) => (self.control)(ToControl::Resolve { link, address }),
        }
    }

    /// Builds the snapshot for the admin API and the metrics.
    fn status(&self) -> Status {
        Status {
            drives: self.drives.status(self.core.drives()),
            exports: self.exports.status(),
            attaching: self.core.attaching(),
            clients: self.exports.clients(),
            turned_away: self.exports.turned_away,
            latencies: self.exports.latencies,
            in_flight: self.exports.in_flight(),
            requests: self.exports.requests,
            links: self.links.count(),
            link_bytes_in: self.links.bytes_in,
            link_bytes_out: self.links.bytes_out,
            turns: self.turns,
            enters: self.ring.enters,
        }
    }
}

fn io_result(outcome: Outcome) -> IoResult {
    let failed = |e: Errno| IoResult::Failed(e);
    match outcome {
        Outcome::Read(r) => r.map_or_else(failed, |buf| IoResult::Read(buf.freeze())),
        Outcome::Written(r) => r.map_or_else(failed, |()| IoResult::Written),
        Outcome::Flushed(r) => r.map_or_else(failed, |()| IoResult::Flushed),
        _ => unreachable!("no other operation has a drive's tag"),
    }
}
