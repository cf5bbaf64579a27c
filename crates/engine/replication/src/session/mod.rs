//! The [`Session`], which coordinates the parts of this crate.
//!
//! A session is the only writer of a *branch*, the replicated object behind a volume's name. Its number, the
//! *epoch*, lets the replicas refuse its predecessors. The node that runs the guest passes it every event
//! through [`Session::handle`]. That gives the event to the part that it concerns, and then lets the parts
//! act until none can make progress.
//!
//! Ordinary guest I/O advances only the data path. Any other change sets [`Context::dirty`], which makes the
//! session advance all parts. It also does so on every *tick*, when it checks its timeouts.
//!
//! Each part owns its state, and borrows the [`Context`] and other parts as needed. The session holds only
//! the steps that change several parts. This module has the event loop, and its submodules have the rest:
//!
//! - [`loading`]: decoding the chunks of the attach;
//! - [`operations`]: starting operations, and routing their results;
//! - [`writes`]: acknowledgements and refusals of writes, and flushes;
//! - [`reconfigure`]: membership changes, comparisons and resync attempts;
//! - [`phases`]: recovery, seals and the end of the session;
//! - [`connections`] and [`responses`]: input from nodes and from metad;
//! - [`status`]: the read-only interface.

mod connections;
mod loading;
mod operations;
mod phases;
mod reconfigure;
mod responses;
mod stall;
mod status;
mod writes;

use crate::clone::parents::Parents;
use crate::context::{Context, Phase, TICK};
use crate::event::{CloseReason, Effect, Event, Leases};
use crate::io::backlog::{Backlog, Lane};
use crate::io::credits::Credits;
use crate::io::flush::Flusher;
use crate::io::partial_blocks::PartialBlocks;
use crate::io::reads::Reads;
use crate::io::relay::Relay;
use crate::io::requests::Requests;
use crate::io::window::WriteWindow;
use crate::io::write_class::{COMMIT_MAX, Pattern};
use crate::io::zeroes::ScanBudget;
use crate::jobs::Jobs;
use crate::keyring::Keyring;
use crate::lifecycle::close::Closer;
use crate::lifecycle::provision::Provisioner;
use crate::lifecycle::seal::Seal;
use crate::membership::failure_detector::FailureDetector;
use crate::recovery::compare::Comparer;
use crate::recovery::fence::Recovery;
use crate::recovery::flushed::FlushProof;
use crate::recovery::reconcile::Reconciler;
use crate::recovery::repair::Repairs;
use crate::recovery::resync::Resync;
use crate::recovery::survey::Surveyor;
use crate::request::GuestError;
use crate::rpc::Token;
use loading::Loading;
use proto::control::Attached;
use proto::{NodeId, Span, Time};
use status::Waits;

/// A tick that is this late shows that the process or its machine was suspended.
const SUSPENDED: Span = Span::millis(500);

/// The single writer of a branch, for one epoch.
///
/// Pass each event to [`handle`](Self::handle), then drain the effects with [`poll`](Self::poll), and deliver
/// [`Event::Wake`] at [`next_wake`](Self::next_wake). After each event, also check whether a write waits for
/// [`Event::SendWrite`].
#[derive(Clone, Debug)]
pub struct Session {
    cx: Context,
    /// Present until the session knows all chunks.
    loading: Option<Loading>,
    requests: Requests,
    backlog: Backlog,
    relay: Relay,
    window: WriteWindow,
    reads: Reads,
    partial_blocks: PartialBlocks,
    credits: Credits,
    /// Paces the block status queries of zero writes.
    zero_scans: ScanBudget,
    flusher: Flusher,
    detector: FailureDetector,
    recovery: Recovery,
    reconciler: Reconciler,
    comparer: Comparer,
    resync: Resync,
    surveyor: Surveyor,
    repairs: Repairs,
    provisioner: Provisioner,
    seal: Seal,
    closer: Closer,
    /// Present while the branch is a clone that reads from its parents.
    parents: Option<Parents>,
    jobs: Jobs,
    wait_state: Waits,
    next_tick: Time,
}

impl Session {
    /// Creates the session that metad has granted in `attached`, running on `local_node` of `cluster`.
    ///
    /// The caller must then deliver [`Event::Connected`] for every connected node, including the local one.
    pub fn new(mut attached: Attached, cluster: proto::ClusterId, local_node: NodeId, now: Time) -> Session {
        let pages = std::mem::take(&mut attached.pages);
        let index = attached.views.index;
        let job = attached.job;
        let cx = Context::new(attached, cluster, local_node, now);
        let mut session = Session {
            loading: Some(Loading::new(pages)),
            requests: Requests::default(),
            backlog: Backlog::default(),
            relay: Relay::default(),
            window: WriteWindow::new(cx.epoch, cx.attached.views.head),
            reads: Reads::default(),
            partial_blocks: PartialBlocks::default(),
            credits: Credits::default(),
            zero_scans: ScanBudget::default(),
            flusher: Flusher::default(),
            detector: FailureDetector::new(now),
            recovery: Recovery::default(),
            reconciler: Reconciler::default(),
            comparer: Comparer::default(),
            resync: Resync::default(),
            surveyor: Surveyor::default(),
            repairs: Repairs::default(),
            provisioner: Provisioner::new(&cx),
            seal: Seal::default(),
            closer: Closer::default(),
            parents: (!cx.attached.views.parents.is_empty()).then(Parents::default),
            jobs: Jobs::new(index),
            wait_state: Waits::new(now),
            next_tick: now,
            cx,
        };
        session.load();
        session.update_job(index, job);
        session
    }

    /// Declares that guests which had the volume open under the previous session continue under this one.
    ///
    /// If recovery finds that acknowledged writes may be lost, the session then ends with
    /// [`CloseReason::PossibleDataLoss`] instead of serving.
    pub fn mark_guests_continuing(&mut self) {
        self.recovery.mark_guests_continuing();
    }

    /// Takes the proof from an earlier session's [`Effect::Closed`], so that guests can continue on replicas
    /// in doubt. Call this before the first event. The proof is ignored if another session may have run in
    /// between.
    pub fn inherit(&mut self, proof: FlushProof) {
        self.recovery.proof = if proof.directly_precedes(&self.cx) { Some(proof) } else { None };
    }

    /// Takes the keys that the session needs from `keys`. Until it has all of them, it serves no guest's data
    /// and runs no job.
    pub fn unlock(&mut self, keys: &Keyring) {
        if self.cx.keys.is_locked() {
            self.cx.keys = keys.for_branches(self.cx.attached.keys.as_ref());
        }
    }

    /// Returns whether a job cannot run until [`unlock`](Self::unlock) supplies keys.
    pub fn awaits_keys(&self) -> bool {
        self.cx.keys.is_locked() && self.jobs.has_job()
    }

    /// Processes one event. The caller must drain the effects with [`poll`](Self::poll) afterwards.
    ///
    /// # Panics
    ///
    /// Panics if an internal invariant is broken, or if the payload of a write in flight has changed in
    /// memory.
    pub fn handle(&mut self, now: Time, leases: &dyn Leases, event: Event) {
        // Connections often break together, and all of that must be known before a replica is suspected.
        // The tick then runs on the `Wake` that follows.
        let may_tick = !matches!(event, Event::Disconnected { .. } | Event::SendWrite);
        let is_open = self.cx.phase != Phase::Closed;
        self.accept(now, event);
        if !is_open {
            return;
        }

        let is_loaded = self.loading.is_none() || self.load();
        if is_loaded {
            self.run(leases, may_tick);
            #[cfg(debug_assertions)]
            proto::work::uncounted(|| self.check());
        }
    }

    /// Processes a batch of [guest I/O](Event::is_guest_io), and advances the session's parts only after the
    /// last event.
    ///
    /// # Panics
    ///
    /// Panics as [`handle`](Self::handle) does.
    pub fn handle_batch(&mut self, now: Time, leases: &dyn Leases, events: impl Iterator<Item = Event>) {
        for event in events {
            debug_assert!(event.is_guest_io());
            self.accept(now, event);
        }
        self.handle(now, leases, Event::Wake);
    }

    /// Passes an event to the part that it concerns.
    fn accept(&mut self, now: Time, event: Event) {
        let cx = &mut self.cx;
        cx.now = cx.now.max(now);
        if let Some(loading) = &mut self.loading {
            loading.defer(event);
            return;
        }
        if cx.phase == Phase::Closed {
            if let Event::Guest(request) = event {
                cx.complete(request.ticket, Err(GuestError::SessionClosed));
            }
            return;
        }

        match event {
            Event::Guest(request) => self.requests.accept(cx, request, self.window.last_done()),
            Event::Cancel { tickets } => self.cancel(&tickets),
            Event::SendWrite => self.send_next_write(),

            Event::Connected { node, connection, process, drives } => {
                self.connected(node, connection, process, &drives)
            }
            Event::Disconnected { node } => self.disconnected(node),
            Event::NodeGone { node } => {
                cx.peers.set_gone(node, true);
                // Only a tick drops replicas, and guests are waiting.
                self.next_tick = self.next_tick.min(cx.now);
            }
            Event::NodeBack { node } => cx.peers.set_gone(node, false),
            Event::LinkDelayed { node, delay } => self.detector.link_delayed(cx, node, delay),
            Event::Reply { node, frame } => self.node_replied(node, frame),

            Event::Meta { token, response } => self.metad_responded(Token(token), response),
            Event::ChunksChanged { chunks } => {
                cx.members.queue_lookup(chunks);
                cx.dirty = true;
            }
            Event::DrivesDown { drives } => {
                cx.peers.set_down(cx.now, &drives);
                cx.dirty = true;
            }
            Event::ViewsChanged { views } => self.seal.views_announced(cx, views.index),
            Event::IdleQuery { minute_ms, point } => self.report_idleness(minute_ms, point),
            Event::Resized { index, geometry, placement } => {
                self.provisioner.resize(cx, index, geometry, placement)
            }
            Event::Job { index, job } => self.update_job(index, job),

            Event::Revoked { epoch, .. } if epoch > cx.epoch => self.end(CloseReason::Fenced),
            Event::LeaseGained { .. } => cx.dirty = true,
            Event::Close => self.run_closer(Closer::close),
            Event::Revoked { .. } | Event::Wake => {}
        }
    }

    /// Returns the next effect. Effects must be carried out in this order.
    pub fn poll(&mut self) -> Option<Effect> {
        self.cx.poll()
    }

    /// The nodes that the next unsent write goes to, or `None` if no write can be sent. The caller must deliver
    /// [`Event::SendWrite`] as soon as its links to these nodes have room.
    pub fn next_write_targets(&self) -> Option<impl Iterator<Item = NodeId>> {
        if !self.relay.has_room() && self.stages_next_write() {
            return None;
        }
        let chunk = &self.cx.members[self.requests[self.backlog.first()?.1].piece.chunk];
        Some(chunk.replicas(chunk.fanout).map(|replica| replica.location.node))
    }

    /// Lets the replicas relay the data of bulk writes while at least `backlog` bytes of them wait for the links. With
    /// `None`, the default, the session sends every copy itself. All nodes must support feature level 15.
    pub fn set_relay_backlog(&mut self, backlog: Option<usize>) {
        self.relay.backlog_min = backlog;
    }

    /// Notes that small requests use the same thread until `time`. Bulk reads then stay on the preferred replica, and
    /// relayed writes do not wait for each other.
    pub fn set_shared_until(&mut self, time: Time) {
        self.cx.shared_until = time;
    }

    /// Whether the data of the next unsent write has been staged, so that only its record is left to send.
    pub fn is_next_write_staged(&self) -> bool {
        matches!(self.backlog.first(), Some((Lane::Staged, _)))
    }

    /// Whether a program probably waits for the next unsent write.
    pub fn is_next_write_urgent(&self) -> bool {
        matches!(self.backlog.first(), Some((Lane::Guest(class), _)) if class.is_urgent())
    }

    /// Whether the next unsent write is a commit, and more data is ahead of it than any commit has itself.
    pub fn is_commit_behind_bulk_data(&self) -> bool {
        self.window.unfinished_bytes() > COMMIT_MAX
            && matches!(self.backlog.first(), Some((Lane::Guest(class), _)) if class.pattern == Pattern::Commit)
    }

    /// Returns the bytes of the writes of whole extents that all required replicas have acknowledged since
    /// the last call, and the shortest time that one of them took from its sending. Returns `None` if there
    /// were none.
    pub fn take_finished_extents(&mut self) -> Option<(usize, Span)> {
        self.window.take_finished_extents()
    }

    /// The bytes of the writes that were sent or staged, and that a required replica has yet to acknowledge.
    pub fn unfinished_write_bytes(&self) -> usize {
        self.window.unfinished_bytes() + self.relay.bytes_in_flight()
    }

    /// Whether a drive's `FlushBegun` and `FlushDone` can matter. They need not be delivered otherwise: a
    /// session that later needs a flush requests one.
    pub fn follows_flushes(&self) -> bool {
        let all_durable = self.cx.watermarks().durable >= self.window.version(self.window.last_seq());
        !all_durable || self.cx.phase != Phase::Serving || self.has_work()
    }

    /// The time at which the session needs [`Event::Wake`], or `Time::NEVER` if no timer is running.
    pub fn next_wake(&self) -> Time {
        if self.cx.phase == Phase::Closed {
            return Time::NEVER;
        }
        if self.loading.is_some() {
            return self.cx.steps.next_wake();
        }

        let own = if self.needs_ticks() { self.next_tick.min(self.seal.deadline()) } else { Time::NEVER };
        let own = own.min(self.cx.steps.next_wake()).min(self.relay.deadline());
        self.parents.as_ref().map_or(own, |parents| parents.next_wake().min(own))
    }

    /// Advances the parts until none can make progress. This is cheap unless a tick is due or `dirty` is set.
    fn run(&mut self, leases: &dyn Leases, may_tick: bool) {
        let now = self.cx.now;
        let mut tick = may_tick && now >= self.next_tick;
        // A late tick means that the session itself was not running. The drives must not be blamed for that
        // time.
        if tick {
            if now.since(self.next_tick) >= SUSPENDED {
                self.detector.resumed(now);
            }
            self.next_tick = now + TICK;
        }
        if now >= self.relay.deadline() {
            self.give_up_staging();
        }
        self.cx.dirty |= now >= self.seal.deadline();
        self.cx.dirty |= self.cx.steps.take_due(now);

        // The limit only turns an endless loop, which would be a bug, into a panic.
        for _ in 0..10_000 {
            while let Some(id) = self.requests.next_ready(&mut self.cx) {
                self.start_op(id);
            }
            self.advance_parents();

            if (self.cx.dirty || tick) && self.cx.phase != Phase::Closed {
                self.cx.dirty = false;
                self.advance_all(leases, tick);
                tick = false;
            }
            if self.cx.flush_dirty {
                self.advance_flushes();
            }
            self.requests.complete_reads(&mut self.cx, leases);

            let parents_busy = self.parents.as_ref().is_some_and(Parents::has_output);
            let busy = self.requests.has_ready() || self.cx.flush_dirty || self.cx.dirty || parents_busy;
            if !busy || self.cx.phase == Phase::Closed {
                return;
            }
        }
        panic!("the session's parts keep triggering each other without end");
    }

    /// Advances everything that ordinary guest I/O does not affect.
    fn advance_all(&mut self, leases: &dyn Leases, tick: bool) {
        // A replica that its drive has lost must not justify the drop of another, so every decision waits for
        // this.
        if self.cx.phase == Phase::Fencing && !self.recovery.find_missing_replicas(&mut self.cx) {
            return;
        }

        if tick {
            self.handle_timeouts();
            self.cx.send_changed_watermarks();
            self.cx.announce_inherited();
            self.detector.ping_drives(&mut self.cx);
        }

        self.advance_phase();
        self.run_closer(Closer::close_if_deferred);
        if tick {
            self.drop_failed_replicas();
        }
        if self.cx.phase == Phase::Closed {
            return;
        }

        self.advance_comparisons(tick);
        self.advance_seal();
        self.advance_job();
        self.provisioner.advance_growth(&mut self.cx);
        self.start_repairs();
        self.advance_resync(leases);

        self.send_proposals();
        if let Some(chunks) = self.cx.members.take_lookups(self.cx.now) {
            self.cx.look_up_chunks(chunks);
        }

        self.retry_stalled();
        self.requests.accept_early(&mut self.cx, self.window.last_done());
        if tick {
            self.update_waits(leases);
            self.close_if_idle();
        }
    }

    /// Whether any request, membership change, comparison, resync, seal, job or growth is in progress.
    fn has_work(&self) -> bool {
        !self.requests.is_idle()
            || !self.cx.members.undecided().is_empty()
            || self.cx.members.has_queued_lookups()
            || self.cx.members.has_announcements()
            || self.cx.rpc.metad_calls().next().is_some()
            || self.resync.is_active()
            || self.surveyor.is_active()
            || self.comparer.has_work()
            || self.seal.has_work(&self.cx)
            || self.jobs.has_job()
            || self.provisioner.is_growing()
    }

    /// Whether any timeout or periodic action is pending. An idle guest session needs no timer.
    fn needs_ticks(&self) -> bool {
        let cx = &self.cx;
        cx.phase != Phase::Serving
            || self.window.len() > 0
            || cx.rpc.calls().next().is_some()
            || self.has_work()
            || self.wait_reasons().next().is_some()
            || cx.is_maintenance()
            || cx.has_unsent_watermarks()
            || self.detector.has_symptoms(cx)
            || cx.members.can_heal(cx.attached.settings.copies, |drive| cx.peers.is_reachable(drive))
    }
}
