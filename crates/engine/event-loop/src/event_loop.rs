//! A shard's event loop.
//!
//! blockd starts one thread for each *shard*, which calls [`Shard::run`] until the shutdown. The shard's *state
//! machine*, `node::Node`, makes all decisions and does no I/O. It takes *events*, such as a completed write, and
//! returns *effects*, such as a write to start. This module connects it to the drives, to the *exports* (the guests'
//! open volumes), to the *links* (connections to other nodes, or to *sibling* shards of this process), and to the
//! control thread, which talks to metad.
//!
//! Each iteration submits the queued I/O and waits in one system call, delivers every completion to the state
//! machine as an event, signals the end of the iteration, and sends the resulting output. Ending the
//! iteration explicitly lets the state machine batch journal writes and acknowledgements. The loop sleeps
//! when nothing is due.
//!
//! The state machine's effects are always drained before it receives the next event. Events that arise while
//! draining are queued and delivered afterwards.

use crate::cpu_waits::CpuWaitMeter;
use crate::drives::Drives;
use crate::export::front_end::Context;
use crate::export::nbd::{Limits, Nbd};
use crate::export::statistics::volume_name;
use crate::export::{Exports, NodeWide};
use crate::group::Group;
use crate::machine::StateMachine;
use crate::mailbox::Mailbox;
use crate::net::{Handshaker, Links, Stream, Target};
use crate::polling::Polling;
use crate::ring::tag::{ConnId, Tag};
use crate::ring::{Completion, Fd, Outcome, Ring};
use crate::shared_cache::SharedCache;
use crate::siblings::{Input, Siblings};
use crate::status::{ShardStatus, Status};
use crate::sys;
use crate::to_control::ToControl;
use crate::to_shard::ToShard;
use node::{Effect, Event, LinkId};
use proto::access::AccessList;
use proto::control::WatchUpdate;
use proto::{DriveId, NodeId, ShardId, Span, Time};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::OwnedFd;
use store::IoResult;
use store::event::DeviceSettings;

/// Delay before retrying a failed accept, which usually means that the process is out of descriptors.
const ACCEPT_RETRY_DELAY: Span = Span::millis(100);
/// Interval at which the buffer pool measures how much of its memory went unused.
const TRIM_MEASURE_INTERVAL: Span = Span::secs(60);
/// Interval at which the pool releases a part of that unused memory.
const TRIM_INTERVAL: Span = Span::secs(1);
/// Maximum duration of a clean shutdown.
const SHUTDOWN_TIMEOUT: Span = Span::secs(9);
/// How long the last replies may take to be sent after the state machine has stopped.
const FINAL_REPLY_TIMEOUT: Span = Span::millis(500);

/// A Unix socket on which NBD clients connect.
struct Listener {
    fd: Fd,
    /// When to retry, if the last accept failed.
    retry_at: Option<Time>,
}

/// The counters that show whether an iteration has moved data, which makes polling worthwhile.
#[derive(Clone, Copy)]
struct Traffic {
    guest_requests: u64,
    link_bytes: u64,
}

impl Traffic {
    fn has_moved_data_since(self, earlier: Traffic) -> bool {
        // Pings and lease renewals are smaller than a block.
        self.guest_requests != earlier.guest_requests
            || self.link_bytes >= earlier.link_bytes + proto::limits::BLOCK as u64
    }
}

/// How the shard stopped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StopOutcome {
    /// All sessions were drained and flushed, and the drives were closed.
    Clean,
    /// The shutdown did not finish in time. The next start recovers as after a crash.
    TimedOut,
}

/// The event loop, with the state machine `C` and all sockets and drives that it uses.
pub struct Shard<C> {
    id: ShardId,
    /// The links to the node's other shards, unless this shard stands alone.
    siblings: Option<Siblings>,
    machine: C,
    ring: Ring<Tag>,
    handshaker: Handshaker,
    links: Links,
    exports: Exports,
    drives: Drives,
    shared_cache: SharedCache,
    listeners: Vec<Listener>,
    mailbox: Mailbox<ToShard>,
    /// The mailbox's eventfd.
    mail: Fd,
    /// Whether that eventfd was signalled in this iteration.
    has_mail: bool,
    /// Sends a message to the control thread.
    control: Box<dyn Fn(ToControl)>,
    /// The shutdown deadline, once a stop was requested.
    stop_deadline: Option<Time>,
    /// Whether the state machine has finished its shutdown.
    stopped: bool,
    iterations: u64,
    polling: Polling,
    cpu_waits: CpuWaitMeter,
    /// When the buffer pool next measures its unused memory.
    trim_measure_at: Time,
    /// When the buffer pool next releases memory.
    trim_at: Time,
    /// Link and drive events that arose while effects were being drained.
    pending: VecDeque<Event>,
}

impl<C: StateMachine> Shard<C> {
    /// Creates a shard. `wake` is the mailbox's eventfd, and `control` forwards messages to the control
    /// thread.
    pub fn new(
        machine: C,
        mut ring: Ring<Tag>,
        (mailbox, wake): (Mailbox<ToShard>, OwnedFd),
        handshaker: Handshaker,
        control: impl Fn(ToControl) + 'static,
    ) -> Shard<C> {
        let mail = ring.add(wake);
        ring.event(mail, Tag::Mail);
        Shard {
            id: ShardId::ONLY,
            siblings: None,
            machine,
            ring,
            handshaker,
            links: Links::default(),
            exports: Exports::default(),
            drives: Drives::default(),
            shared_cache: SharedCache::default(),
            listeners: Vec::new(),
            mailbox,
            mail,
            has_mail: false,
            control: Box::new(control),
            stop_deadline: None,
            stopped: false,
            iterations: 0,
            polling: Polling::default(),
            cpu_waits: CpuWaitMeter::default(),
            trim_measure_at: Time::ZERO,
            trim_at: Time::ZERO,
            pending: VecDeque::new(),
        }
    }

    /// Sets the node name that NBD error messages use, and the limits for NBD clients.
    pub fn configure_exports(&mut self, node: &str, limits: Limits) {
        self.exports.hub.node = node.into();
        self.exports.nbd(&mut self.ring).0.limits = limits;
    }

    /// Sets the I/O timeout and the discard policy of the drives that are added from now on.
    pub fn configure_drives(&mut self, settings: DeviceSettings) {
        self.drives.configure(settings);
    }

    /// Sets the longest time for which the shard polls before it sleeps. The default is zero.
    pub fn configure_polling(&mut self, limit: Span) {
        self.polling = Polling::new(limit);
    }

    /// Sets the devices whose caches survive a power loss, for the drives that are added from now on.
    pub fn declare_protected_drives(&mut self, paths: Vec<std::path::PathBuf>) {
        self.drives.declare_protected(paths);
    }

    /// Makes this the shard `index` among the `shards` of `node`, which share `exports`. Call it before [`Shard::run`].
    pub fn join(&mut self, node: NodeId, index: u8, shards: Group, exports: NodeWide) {
        self.id = ShardId { index, count: shards.count() };
        proto::depot::join();
        self.siblings = Some(Siblings::new(node, index, shards));
        self.exports.join(self.id, exports);
    }

    /// Sets the cluster's nodes and the ids of their keys, until metad sends its list.
    pub fn set_members(&mut self, nodes: BTreeMap<NodeId, u128>) {
        self.handshaker.set_members(&nodes);
        self.links.set_members(
            &mut self.ring,
            &AccessList { nodes, ..AccessList::default() },
            &mut self.pending,
        );
    }

    /// Starts accepting NBD clients on a listening Unix socket.
    pub fn listen(&mut self, socket: OwnedFd) {
        let fd = self.ring.add(socket);
        self.ring.accept(fd, Tag::Accept(self.listeners.len()));
        self.listeners.push(Listener { fd, retry_at: None });
    }

    /// Returns the drives that have failed and have not been mounted since.
    pub fn failed_drives(&self) -> impl Iterator<Item = DriveId> + '_ {
        self.drives.all_failed()
    }

    /// Runs the event loop until a requested shutdown has finished or timed out.
    ///
    /// # Errors
    /// Fails if `io_uring_enter` fails.
    pub fn run(&mut self) -> io::Result<StopOutcome> {
        loop {
            let start = sys::now();
            let due = self.machine.next_wake();
            self.ring.submit_and_poll(self.polling.window(start), self.sleep_limit(start, due))?;

            // Process only the completions that arrived before the clock is read. The state machine uses this
            // time to check that a lease covered a read, so it must not be earlier than the read's
            // completion.
            let ready = self.ring.ready();
            let mut now = sys::now();
            self.polling.on_waited(start, now);
            let traffic_before = self.traffic();

            self.exports.begin_iteration(&mut self.ring, now);
            for _ in 0..ready {
                let Some(completion) = self.ring.completion() else { break };
                self.completed(now, completion);
            }
            if self.has_mail {
                self.has_mail = false;
                // A sibling's reply may be newer than `now`, so the same rule requires a new reading of the clock.
                let messages = self.mailbox.take();
                now = sys::now();
                for message in messages {
                    self.handle_message(now, message);
                }
            }

            // `due` dates from the end of the previous iteration. The end-of-iteration event covers any timer
            // that has become due since.
            if due <= now {
                self.deliver(now, Event::Wake);
            }
            self.end_iteration(now);

            if self.traffic().has_moved_data_since(traffic_before) {
                self.polling.on_activity(now);
            }
            if let Some(outcome) = self.stop_outcome(now) {
                return Ok(outcome);
            }
        }
    }

    fn traffic(&self) -> Traffic {
        Traffic {
            guest_requests: self.exports.hub.requests,
            link_bytes: self.links.bytes_in + self.links.bytes_out,
        }
    }

    /// Returns how long the ring may sleep, given the state machine's next timer `due`. `None` means
    /// indefinitely.
    fn sleep_limit(&self, now: Time, due: Time) -> Option<Span> {
        let accept_retry = self.listeners.iter().filter_map(|listener| listener.retry_at).min();
        let earliest = due
            .min(self.exports.next_wake())
            .min(accept_retry.unwrap_or(Time::NEVER))
            .min(self.stop_deadline.unwrap_or(Time::NEVER));
        if earliest == Time::NEVER { None } else { Some(earliest.since(now)) }
    }

    /// Finishes an iteration after all completions were delivered. Repeats until sending output produces no
    /// further events.
    fn end_iteration(&mut self, now: Time) {
        self.iterations += 1;
        if let Some(wait) = self.cpu_waits.sample(now) {
            self.deliver(now, Event::CpuWait(wait));
        }
        self.release_idle_memory(now);
        self.retry_accepts(now);

        // Deliver buffered client input first, so that it joins this iteration's batch instead of forming a
        // second one.
        self.exports.resume(&mut self.ring);
        while self.deliver_pending(now) {
            self.exports.resume(&mut self.ring);
        }

        // The state machine holds back its batches until `IterationEnd`, so that event must follow every other one.
        // The loop could otherwise go to sleep on a write that was never started.
        loop {
            self.deliver(now, Event::IterationEnd);
            self.exports.resume(&mut self.ring);
            let had_events = self.deliver_pending(now);
            if had_events {
                continue;
            }

            self.links.flush(&mut self.ring, &mut self.pending);
            while let Some(buffer) = self.links.sent_buffers.pop() {
                self.machine.recycle(buffer);
            }
            let has_resumed_client = self.exports.flush(&mut self.ring);
            let had_events = self.deliver_pending(now);
            if !had_events && !has_resumed_client {
                break;
            }
        }
    }

    /// Releases a part of the buffer pool's unused memory, and the spare buffers for output, if that is due.
    fn release_idle_memory(&mut self, now: Time) {
        if self.trim_at > now {
            return;
        }
        let measure = self.trim_measure_at <= now;
        proto::payload::trim(measure);
        self.trim_at = now + TRIM_INTERVAL;
        if measure {
            self.trim_measure_at = now + TRIM_MEASURE_INTERVAL;
            // These buffers are few, so a busy shard allocates them again at little cost.
            self.machine.release_spare_buffers();
            Stream::release_spare_records();
        }
    }

    /// Accepts again on the listeners whose delay after a failure has passed.
    fn retry_accepts(&mut self, now: Time) {
        for (index, listener) in self.listeners.iter_mut().enumerate() {
            if listener.retry_at.is_some_and(|retry_at| retry_at <= now) {
                listener.retry_at = None;
                self.ring.accept(listener.fd, Tag::Accept(index));
            }
        }
    }

    /// Returns the outcome if the event loop should exit.
    fn stop_outcome(&mut self, now: Time) -> Option<StopOutcome> {
        let deadline = self.stop_deadline?;
        let is_late = now >= deadline;
        // Once the state machine has stopped, a client that does not take its last replies cannot make the stop unclean.
        if self.stopped && (self.exports.is_flushed() || is_late) {
            return Some(StopOutcome::Clean);
        }
        if is_late { Some(StopOutcome::TimedOut) } else { None }
    }

    /// Delivers one event and executes its effects.
    fn deliver(&mut self, now: Time, event: Event) {
        self.machine.handle(now, event);
        self.execute_effects(now);
    }

    /// Delivers the queued events and forwards the queued control messages. Returns true if there were
    /// events.
    fn deliver_pending(&mut self, now: Time) -> bool {
        let mut had_events = false;
        while let Some(event) = self.pending.pop_front().or_else(|| self.exports.hub.events.pop_front()) {
            had_events = true;
            self.deliver(now, event);
        }

        for message in self.exports.hub.to_control.drain(..) {
            (self.control)(message);
        }
        for (shard, call) in self.exports.take_sibling_calls() {
            let siblings = self.siblings.as_ref().expect("only a shard in a group has siblings");
            siblings.shards.get(shard).send(ToShard::Exports(call));
        }
        had_events
    }

    /// Passes a completion of the ring to the owner of its operation.
    fn completed(&mut self, now: Time, completion: Completion<Tag>) {
        match completion.tag {
            Tag::Drive { handle, io, kind, bytes, since } => {
                let result = io_result(completion.outcome);
                let bytes = if matches!(result, IoResult::Failed(_)) { None } else { Some(bytes) };
                self.drives.record(handle, kind, now.since(since), bytes);
                self.deliver(now, Event::Io { handle, io, result });
            }
            Tag::Link(link, _) => self.link_completed(now, link, completion.outcome),
            Tag::Guest(id, _) => self.guest_completed(now, id, completion.outcome),
            Tag::Kick { device, queue, kick } => {
                let (devices, mut cx) = self.exports.vhost_user(&mut self.ring);
                devices.kicked(&mut cx, device, queue, kick);
            }
            Tag::Ublk { mapping, tag } => {
                let Outcome::Fetched(result) = completion.outcome else {
                    unreachable!("the tag is a fetch's")
                };
                let (mappings, mut cx) = self.exports.mappings(&mut self.ring);
                mappings.fetched(&mut cx, mapping, tag, result);
            }
            Tag::Accept(listener) => self.accepted(now, listener, completion.outcome),
            Tag::Mail => {
                self.ring.event(self.mail, Tag::Mail);
                self.has_mail = true;
            }
        }
    }

    fn link_completed(&mut self, now: Time, link: LinkId, outcome: Outcome) {
        let event = match outcome {
            Outcome::Received(Ok(len), buf) if len > 0 => {
                self.links.received(link, buf, len);
                let Err(error) = self.read_link(now, link) else { return };
                if error.kind() != io::ErrorKind::UnexpectedEof {
                    tracing::warn!(link = link.0, %error, "closing a peer connection: TLS has failed");
                }
                self.links.lost(&mut self.ring, link)
            }
            // An error, or the end of the stream.
            Outcome::Received(..) => self.links.lost(&mut self.ring, link),
            Outcome::Sent(result, out) => self.links.sent(&mut self.ring, link, result, out),
            _ => unreachable!("no other operation has a link's tag"),
        };
        if let Some(event) = event {
            self.deliver(now, event);
        }
    }

    /// Delivers all input that a link has received.
    fn read_link(&mut self, now: Time, link: LinkId) -> io::Result<()> {
        while self.links.read(&mut self.ring, link, |bytes| self.machine.received(now, link, bytes))? {
            self.execute_effects(now);
        }
        Ok(())
    }

    fn guest_completed(&mut self, now: Time, id: ConnId, outcome: Outcome) {
        self.on_nbd(now, |nbd, cx| match outcome {
            Outcome::Received(result, buf) => nbd.received(cx, id, result, buf),
            Outcome::ReceivedPages(result, pages) => nbd.received_pages(cx, id, result, pages),
            Outcome::Sent(result, out) => nbd.sent(cx, id, result, out),
            Outcome::HungUp => nbd.hung_up(cx, id),
            _ => unreachable!("no other operation has a guest's tag"),
        });
    }

    /// Calls the NBD front end, and delivers the events that result.
    fn on_nbd(&mut self, now: Time, action: impl FnOnce(&mut Nbd, &mut Context)) {
        let (nbd, mut cx) = self.exports.nbd(&mut self.ring);
        action(nbd, &mut cx);
        self.deliver_pending(now);
    }

    fn accepted(&mut self, now: Time, index: usize, outcome: Outcome) {
        let Outcome::Accepted(result) = outcome else { unreachable!("only an accept has a listener's tag") };
        // `stop` has closed the listeners and emptied their list.
        if self.stop_deadline.is_some() {
            return;
        }
        let listener = &mut self.listeners[index];
        match result {
            Err(errno) => {
                let error = io::Error::from_raw_os_error(errno);
                tracing::warn!(%error, "cannot accept a connection");
                listener.retry_at = Some(now + ACCEPT_RETRY_DELAY);
            }
            Ok(socket) => {
                self.ring.accept(listener.fd, Tag::Accept(index));
                self.on_nbd(now, |nbd, cx| nbd.accept_local(cx, socket));
            }
        }
    }

    /// Handles a message from another thread.
    fn handle_message(&mut self, now: Time, message: ToShard) {
        match message {
            ToShard::Meta { token, response } => {
                self.exports.nbd(&mut self.ring).0.confirm_access(&response);
                self.deliver(now, Event::Meta { token, response });
            }
            ToShard::HeartbeatWanted { after } => self.deliver(now, Event::HeartbeatWanted { after }),
            ToShard::NodeName(name) => self.exports.hub.node = name,
            ToShard::Watch(WatchUpdate::Access(list)) => self.set_access(now, list),
            ToShard::Watch(WatchUpdate::Limits(update)) => self.exports.hub.set_limits(&update),
            ToShard::Watch(update) => self.deliver(now, Event::Watch(update)),
            ToShard::Volumes { query, response } => {
                self.on_nbd(now, |nbd, cx| nbd.volumes_resolved(cx, query, response));
            }
            ToShard::ChangeBases { connection, export, response } => {
                self.on_nbd(now, |nbd, cx| nbd.change_bases_resolved(cx, connection, &export, response));
            }
            ToShard::Accepted { peer, socket } => {
                self.pending.extend(self.links.accept(&mut self.ring, peer, socket));
                self.deliver_pending(now);
            }
            ToShard::Sibling(message) => self.receive_from_sibling(now, message),
            ToShard::Dialled { link, socket } => {
                self.pending.extend(self.links.dialled(&mut self.ring, link, socket));
                self.deliver_pending(now);
            }
            ToShard::NbdClient(client) => self.on_nbd(now, |nbd, cx| nbd.accept_remote(cx, client)),
            ToShard::Exports(call) => {
                call(&mut self.exports, &mut self.ring);
                self.deliver_pending(now);
            }
            ToShard::ClientsSaved(result) => {
                self.exports.records_saved(&mut self.ring, &result);
                self.deliver_pending(now);
            }
            ToShard::Drive { drive, mount_id, on_mounted } => {
                let params =
                    self.drives.add(&mut self.ring, now, self.mailbox.sender(), drive, mount_id, on_mounted);
                self.deliver(now, Event::AddDrive(params));
            }
            ToShard::Grow { handle, addition, on_grown } => {
                self.pending.extend(self.drives.grow(handle, addition, on_grown));
            }
            ToShard::SliceFailed { handle, failure } => {
                self.deliver(now, Event::StopDrive { handle, failure })
            }
            ToShard::Discarded { handle, io, result } => {
                self.drives.change_ended(handle);
                self.deliver(now, Event::Io { handle, io, result });
            }
            ToShard::Cache { settings, redis } => {
                self.shared_cache.replace(redis);
                self.deliver(now, Event::CacheSettings(settings));
            }
            ToShard::SharedCacheValues { token, values } => {
                self.deliver(now, Event::SharedCacheValues { token, values });
            }
            ToShard::ForgetDrive(drive) => self.drives.forget(drive),
            ToShard::Status(reply) => reply(self.status(now)),
            ToShard::ReplicaSizes(drive, reply) => reply(self.machine.replica_sizes(drive)),
            ToShard::Stop => self.stop(now),
        }
    }

    /// Applies metad's list of the cluster's nodes and users, and disconnects those that have lost their access.
    fn set_access(&mut self, now: Time, list: AccessList) {
        self.handshaker.set_members(&list.nodes);
        self.links.set_members(&mut self.ring, &list, &mut self.pending);
        self.on_nbd(now, |nbd, cx| nbd.set_access(cx, list.users));

        // Remote clients wait for the first list, because a shard without one would reject them. Shard 0 gets the
        // clients, and is the last to get the list.
        if self.id.index == 0 {
            self.handshaker.admit_clients();
        }
    }

    /// Begins a clean shutdown, unless one is in progress.
    fn stop(&mut self, now: Time) {
        if self.stop_deadline.is_some() {
            return;
        }
        self.stop_deadline = Some(now + SHUTDOWN_TIMEOUT);

        // This comes first, so that a guest that reconnects waits in the socket's backlog for the next process.
        for listener in &self.listeners {
            self.ring.close_listener(listener.fd);
        }
        self.listeners.clear();
        self.handshaker.stop_listening();

        self.exports.drain();
        self.deliver_pending(now);
        self.deliver(now, Event::Shutdown);
    }

    fn receive_from_sibling(&mut self, now: Time, message: crate::siblings::Message) {
        match self.siblings.as_mut().and_then(|siblings| siblings.receive(message)) {
            Some(Input::Event(event)) => self.deliver(now, event),
            Some(Input::Frames { link, frames, returned }) => {
                for sent in returned {
                    self.machine.recycle(sent.into_buffer());
                }
                for bytes in frames.slices().filter(|bytes| !bytes.is_empty()) {
                    // The previous slice may have made the state machine close the link.
                    if self.sibling_link(link).is_some() {
                        self.machine.received(now, link, bytes);
                        self.execute_effects(now);
                    }
                }
                if let Some(siblings) = &mut self.siblings {
                    siblings.processed(link, frames);
                }
            }
            None => {}
        }
    }

    /// Returns the siblings if `link` is an open link to one of them.
    fn sibling_link(&mut self, link: LinkId) -> Option<&mut Siblings> {
        self.siblings.as_mut().filter(|siblings| siblings.has(link))
    }

    fn dial(&mut self, link: LinkId, target: Target) {
        match self.siblings.as_mut().filter(|siblings| siblings.node == target.node) {
            Some(siblings) => self.pending.push_back(siblings.dial(link, target.shard)),
            None => self.links.dial(&self.handshaker, self.id.index, link, target),
        }
    }

    /// Executes all pending effects of the state machine.
    fn execute_effects(&mut self, now: Time) {
        while let Some(effect) = self.machine.poll() {
            match effect {
                Effect::Io { handle, io, op } => {
                    self.pending.extend(self.drives.io(&mut self.ring, now, handle, io, op));
                }
                Effect::Send { link, bytes } => match self.sibling_link(link) {
                    Some(siblings) => siblings.send(link, bytes),
                    None => self.pending.extend(self.links.send(&mut self.ring, link, bytes)),
                },
                Effect::Dial { link, to, shard, address } => {
                    self.dial(link, Target { node: to, shard, address })
                }
                Effect::CloseLink { link } => match self.sibling_link(link) {
                    Some(siblings) => siblings.close(link),
                    None => self.links.close(&mut self.ring, link),
                },
                Effect::Meta { token, request } => {
                    (self.control)(ToControl::Meta { token, request: *request })
                }
                Effect::SharedCacheGet { token, names } => {
                    self.shared_cache.get(self.mailbox.sender(), token, names)
                }
                Effect::SharedCachePut { entries } => self.shared_cache.put(entries),
                Effect::ExportOpened { export, info } => self.exports.opened(&mut self.ring, export, info),
                Effect::ExportRefused { export, error } => {
                    self.exports.refused(&mut self.ring, export, error)
                }
                Effect::ExportResized { export, geometry } => {
                    self.exports.resized(&mut self.ring, export, geometry)
                }
                Effect::ExportContinued { export, point } => self.exports.hub.continued(export, point),
                Effect::ExportReconnect { export } => self.exports.reconnect(export),
                Effect::ExportClosed { export } => self.exports.closed(&mut self.ring, export),
                Effect::ExportBroken { export } => self.exports.broken(&mut self.ring, export),
                Effect::Complete { ticket, result, .. } => {
                    self.exports.complete(&mut self.ring, now, ticket, result)
                }
                Effect::DriveMounted { handle, drive } => {
                    if let Some(update) = self.drives.mounted(handle, drive) {
                        (self.control)(update);
                    }
                }
                Effect::DriveFailed { handle, failure } => {
                    if let Some(update) = self.drives.failed(&mut self.ring, handle, failure) {
                        (self.control)(update);
                    }
                }
                Effect::DriveGrown { handle, result } => self.drives.grown(handle, result),
                Effect::Stopped => {
                    self.stopped = true;
                    self.stop_deadline =
                        self.stop_deadline.map(|deadline| deadline.min(now + FINAL_REPLY_TIMEOUT));
                }
                Effect::Notice(notice) => {
                    self.links.on_notice(&notice);
                    crate::notice::log(&notice);
                }
            }
        }
    }

    /// Builds the snapshot for the admin API and the metrics.
    fn status(&mut self, now: Time) -> Status {
        let (nbd, _) = self.exports.nbd(&mut self.ring);
        let clients = nbd.clients();
        let rejected = nbd.rejected;
        let mut attaching = self.machine.attaching();
        // The name may end with a secret ticket.
        for pending in &mut attaching {
            pending.volume = volume_name(&pending.volume).into();
        }
        let drives = self.drives.status(self.machine.drives());
        let exports = self.exports.hub.status();

        let shard = ShardStatus {
            cpu: sys::thread_cpu_time(),
            cpu_waits: self.cpu_waits.read(),
            requests: self.exports.hub.requests,
            iterations: self.iterations,
            drives: drives.iter().map(|status| status.drive).filter(|drive| *drive != 0).collect(),
            volumes: exports.iter().map(|export| export.volume.clone()).collect(),
        };

        // The handshaker's count is that of the whole node.
        let failed_handshakes = if self.id.index == 0 { self.handshaker.failures() } else { 0 };
        Status {
            now,
            shards: vec![shard],
            drives,
            exports,
            fenced_volumes: self.exports.hub.fenced_volumes(),
            volumes: self.exports.hub.volumes(),
            session_names: self.machine.session_names(),
            attaching,
            clients,
            rejected,
            completed: self.exports.hub.completed,
            in_flight: self.exports.hub.in_flight(),
            requests: self.exports.hub.requests,
            links: self.links.count(),
            unencrypted_links: self.links.unencrypted(),
            failed_handshakes: failed_handshakes + self.links.refused,
            peers: self.links.traffic(&self.ring),
            link_bytes_in: self.links.bytes_in,
            link_bytes_out: self.links.bytes_out,
            iterations: self.iterations,
            enter_calls: self.ring.enter_calls,
            cache: self.shared_cache.stats(self.machine.cache_stats()),
        }
    }
}

/// Converts the ring's outcome of a drive operation into the store's.
fn io_result(outcome: Outcome) -> IoResult {
    match outcome {
        Outcome::Read(Ok(buf)) => IoResult::Read(buf.freeze()),
        Outcome::Written(Ok(())) => IoResult::Written,
        Outcome::Flushed(Ok(())) => IoResult::Flushed,
        Outcome::Read(Err(errno)) | Outcome::Written(Err(errno)) | Outcome::Flushed(Err(errno)) => {
            IoResult::Failed(errno)
        }
        _ => unreachable!("no other operation has a drive's tag"),
    }
}
