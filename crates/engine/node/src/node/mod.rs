//! The [`Node`] state machine, which coordinates the parts of a node.
//!
//! A node is the data plane of one blockd thread. It serves local guests through *sessions*, each of which is the only
//! writer of a *branch* (a volume's data) and replicates its writes. It also serves the sessions of all nodes through
//! the *stores* of its drives. The I/O layer calls [`Node::handle`] for each event, and carries out the effects from
//! [`Node::poll`].
//!
//! Guest I/O takes a short path. Anything else requests a *maintenance pass*, in which every part runs its timers.
//!
//! The parts own the state and the rules. This module dispatches events to them, runs the tasks that they queue for
//! each other, and schedules maintenance. Its submodules route messages between the parts:
//!
//! - `peers`: handshakes, and replies from replicas.
//! - `serve`: requests to the local replicas, and the effects of the stores.
//! - `relay`: bulk data that this node holds and forwards for another node's session.
//! - `control`: responses and updates from metad.
//! - `shutdown`: the shutdown sequence.

mod control;
mod peers;
mod relay;
mod serve;
mod shutdown;

use crate::attachment::{Attachments, Context, Instance, Verifications};
use crate::event::{Effect, Event, NodeParams};
use crate::ids::AttachmentId;
use crate::metad::MetadClient;
use crate::outbox::{Outbox, Task};
use crate::peer::{Endpoints, Leases, Links, Staging, StreamLimiter};
use crate::read_cache::{self, ReadCache};
use crate::replica::{Appraisals, CorruptionReporter, Drives, Examinations, ReadBacks, Resyncs, UsageScans};
use crate::status::{CacheStats, DriveView, LeaseStatus, LinkStatus, PendingAttachment};
use proto::compat::FeatureLevel;
use proto::control::{DriveStatus, SessionStatus};
use proto::handshake::Identity;
use proto::limits::READER_EPOCH;
use proto::message::{RequestFrame, ResyncAttempt};
use proto::{BranchId, DriveId, ExportId, NodeId, RequestId, Span, Time};
use replication::{ReaderEffect, ReaderEvent, Session};
use shutdown::Shutdown;
use store::{Source, Store};

/// How long after startup incoming handshakes wait for the drives to be mounted. A quick mount then saves the peers a
/// reconnect, and a slow one does not hide the node's other drives from them.
const MOUNT_WAIT: Span = Span::millis(100);
/// The bytes of bulk writes that must wait for the links before a session has them relayed. A link of 10 Gbit/s takes
/// longer for them than the round trip that relaying adds.
const RELAY_BACKLOG: usize = 512 << 10;
/// The maximum number of tasks caused by one event: a few for each of the 2^20 chunks of the largest volume. More
/// indicates an infinite loop, and a crash is then better than a hang, both in production and in the simulator.
const TASKS_MAX: u32 = 1 << 24;

/// The data plane of one shard of a blockd process. See the [crate documentation](crate) for how to drive it.
pub struct Node {
    params: NodeParams,
    outbox: Outbox,
    metad: MetadClient,
    links: Links,
    stream_limiter: StreamLimiter,
    staging: Staging,
    /// See [`Node::set_relay_backlog`].
    relay_backlog: Option<usize>,
    endpoints: Endpoints,
    leases: Leases,
    read_cache: ReadCache,
    drives: Drives,
    resyncs: Resyncs,
    read_backs: ReadBacks,
    examinations: Examinations,
    appraisals: Appraisals,
    usage_scans: UsageScans,
    corruption: CorruptionReporter,
    attachments: Attachments,
    verifications: Verifications,
    /// From this time on, handshakes are answered even if drives are still mounting.
    mount_deadline: Time,
    /// The next deadline as computed at the end of the last iteration. Any input clears it.
    cached_deadline: Option<Time>,
    shutdown: Option<Shutdown>,
}

impl Node {
    /// Creates a node without drives or peers.
    pub fn new(params: NodeParams, now: Time) -> Node {
        let NodeParams { cluster, node, process, shard, .. } = params;
        let identity = Identity { cluster, node, process, shard };
        Node {
            outbox: Outbox::default(),
            metad: MetadClient::new(params.seed),
            links: Links::new(identity),
            stream_limiter: StreamLimiter::default(),
            staging: Staging::default(),
            relay_backlog: Some(RELAY_BACKLOG),
            endpoints: Endpoints::new(),
            leases: Leases::new(params.node, now),
            read_cache: ReadCache::new(params.cluster),
            drives: Drives::new(params.host_memory),
            resyncs: Resyncs::default(),
            read_backs: ReadBacks::default(),
            examinations: Examinations::default(),
            appraisals: Appraisals::default(),
            usage_scans: UsageScans::default(),
            corruption: CorruptionReporter::default(),
            attachments: Attachments::default(),
            verifications: Verifications::new(params.node),
            mount_deadline: now + MOUNT_WAIT,
            cached_deadline: None,
            shutdown: None,
            params,
        }
    }

    /// Sets the bytes that a streaming volume may always have in flight, however long small requests wait. With 0, the
    /// default, this node neither restricts its own sessions nor asks other nodes to.
    pub fn set_stream_window(&mut self, bytes: usize) {
        self.stream_limiter.set_window(bytes);
    }

    /// Sets the bytes of bulk writes that must wait for the links before a session lets the replicas relay their data, or
    /// turns that off with `None`. The default is 512 KiB. This is meant for tests and models.
    pub fn set_relay_backlog(&mut self, bytes: Option<usize>) {
        self.relay_backlog = bytes;
    }

    /// Processes one event. The caller must then drain [`poll`](Node::poll). Guest requests and drive completions
    /// form a batch, which has its effects only with the next other input, such as [`Event::IterationEnd`].
    ///
    /// # Panics
    ///
    /// Panics if the event reuses the handle of a drive or the id of an export that is still in use.
    pub fn handle(&mut self, now: Time, event: Event) {
        self.cached_deadline = None;
        let joins_batch = matches!(event, Event::Io { .. } | Event::Guest { .. });
        if !joins_batch {
            self.run_tasks(now);
            let is_routine = matches!(event, Event::SharedCacheValues { .. } | Event::IterationEnd);
            self.outbox.needs_maintenance |= !is_routine;
        }

        match event {
            Event::AddDrive(params) => {
                let index = self.drives.add(now, &self.params, params, &mut self.outbox);
                self.drain_store(now, index);
            }
            Event::StopDrive { handle, failure } => self.drives.stop(now, handle, failure, &mut self.outbox),
            Event::GrowDrive { handle, offset, length } => {
                self.drives.grow(handle, offset, length, &mut self.outbox)
            }
            Event::CacheEnabled { handle } => {
                if let Some(drive) = self.drives.with_handle(handle) {
                    drive.send(&mut self.outbox, store::Event::CacheEnabled);
                }
            }
            Event::Io { handle, io, result } => {
                if let Some(drive) = self.drives.with_handle(handle) {
                    drive.send(&mut self.outbox, store::Event::Io { io, result });
                }
            }
            Event::Accepted { link, peer } => self.links.on_accepted(now, link, peer),
            Event::Dialled { link } => self.links.on_dialled(now, link, &mut self.outbox.effects),
            Event::LinkClosed { link } => self.on_link_lost(now, link),
            Event::Meta { token, response } => self.on_metad_response(now, token, response),
            Event::HeartbeatWanted { after } => self.metad.on_heartbeat_wanted(now, after),
            Event::CpuWait(wait) => {
                self.links.set_cpu_wait(wait);
                self.drives.set_cpu_wait(wait, &mut self.outbox);
            }
            Event::Watch(update) => self.on_watch_update(now, update),
            Event::OpenExport { export, volume } => {
                self.with_attachments(now, |attachments, cx| attachments.open_export(cx, export, volume));
            }
            Event::ResumeExport { export, volume, from } => self.with_attachments(now, |attachments, cx| {
                attachments.resume_export(cx, export, volume, from);
            }),
            Event::CloseExport { export } => {
                self.with_attachments(now, |attachments, cx| attachments.close_export(cx, export));
            }
            Event::Guest { export, request } => {
                self.resyncs.on_guest_request(now);
                self.with_attachments(now, |attachments, cx| {
                    attachments.on_guest_request(cx, export, request)
                });
            }
            Event::CacheSettings(settings) => self.read_cache.configure(now, settings),
            Event::SharedCacheValues { token, values } => {
                self.read_cache.on_shared_values(now, token, &values);
                self.drain_read_cache(now);
            }
            Event::Wake => {}
            Event::IterationEnd => self.end_iteration(now),
            Event::Shutdown => self.begin_shutdown(now),
        }

        if !joins_batch {
            self.finish_input(now);
        }
    }

    /// Returns the next effect. Effects must be carried out in order.
    pub fn poll(&mut self) -> Option<Effect> {
        self.outbox.effects.pop_front()
    }

    /// Returns the buffer of a completed [`Effect::Send`] for reuse. This is optional.
    pub fn recycle(&mut self, buffer: Vec<u8>) {
        self.links.recycle(buffer);
    }

    /// Frees the buffers that were returned for reuse. Without it, they keep the size of the busiest moment.
    pub fn release_spare_buffers(&mut self) {
        self.links.release_spare_buffers();
    }

    /// Returns when the node next needs an [`Event::Wake`], or `Time::NEVER` if it has no deadline.
    ///
    /// The time is in the past while input or output is waiting for [`Event::IterationEnd`].
    pub fn next_wake(&self) -> Time {
        if self.links.has_output() || !self.outbox.tasks.is_empty() {
            return Time::ZERO;
        }
        self.cached_deadline.unwrap_or_else(|| self.next_deadline())
    }

    /// Returns the earliest timer of any part.
    fn next_deadline(&self) -> Time {
        let handshakes_wait = self.drives.any_mounting() && !self.links.pending_handshakes().is_empty();
        let deadlines = [
            self.drives.next_wake(),
            self.attachments.next_wake(self.metad.has_leader(), &self.verifications),
            self.leases.next_wake(),
            self.links.earliest_wake(),
            self.read_cache.next_wake(),
            self.resyncs.next_wake(),
            self.read_backs.next_wake(),
            self.metad.next_wake(),
            self.usage_scans.next_wake(),
            self.corruption.next_wake(),
            if handshakes_wait { self.mount_deadline } else { Time::NEVER },
            self.shutdown.map_or(Time::NEVER, Shutdown::deadline),
        ];
        deadlines.into_iter().fold(Time::NEVER, Time::min)
    }

    /// Calls `action` with the attachments and a context that borrows the other parts.
    fn with_attachments<T>(
        &mut self,
        now: Time,
        action: impl FnOnce(&mut Attachments, &mut Context) -> T,
    ) -> T {
        let mut cx = Context {
            now,
            params: &self.params,
            outbox: &mut self.outbox,
            metad: &mut self.metad,
            links: &mut self.links,
            endpoints: &mut self.endpoints,
            leases: &mut self.leases,
            drives: &mut self.drives,
            resyncs: &mut self.resyncs,
            corruption: &mut self.corruption,
            verifications: &mut self.verifications,
        };
        action(&mut self.attachments, &mut cx)
    }

    /// Runs the tasks caused by an input, and a maintenance pass if one was requested.
    fn finish_input(&mut self, now: Time) {
        self.run_tasks(now);
        if self.outbox.needs_maintenance {
            self.maintain(now);
            self.cached_deadline = None;
        }

        // Checking after every event, rather than once per iteration, would slow down the simulator.
        #[cfg(debug_assertions)]
        if let Some(deadline) = self.cached_deadline {
            assert!(self.outbox.tasks.is_empty(), "tasks are left after an event");
            let current = proto::work::uncounted(|| self.next_deadline());
            assert!(deadline == current, "the cached deadline is out of date");
            self.attachments.check(&self.endpoints);
        }
    }

    /// Ends an event loop iteration: submits the stores' journal batches, then sends each link's output.
    fn end_iteration(&mut self, now: Time) {
        self.serve_held_reads(now);
        self.drives.submit_batches(&mut self.outbox);
        // This comes before the deadline is computed, because a store with an open batch is always due.
        self.run_tasks(now);
        self.attachments.finish_iteration(self.metad.has_leader(), &self.verifications);

        // Guest I/O alone needs no maintenance, but a shutdown advances on I/O completions.
        let forced = self.outbox.needs_maintenance || self.shutdown.is_some();
        let mut deadline = if forced { now } else { self.next_deadline() };
        if deadline <= now {
            self.maintain(now);
            deadline = self.next_deadline();
        }

        self.drives.finish_iteration();
        self.links.send_all(&mut self.outbox.effects);
        self.cached_deadline = Some(deadline);
    }

    /// Lets every part run its timers and make whatever progress it can. This is cheap when nothing is due.
    fn maintain(&mut self, now: Time) {
        self.run_tasks(now);
        self.outbox.needs_maintenance = false;

        self.maintain_links(now);
        self.staging.expire(now);
        self.wake_due(now);

        self.release_fences(now);
        self.leases.renew(now, &mut self.links, &mut self.metad);
        self.with_attachments(now, Attachments::maintain);
        self.report_to_metad(now);

        self.resyncs.advance(now);
        self.read_backs.advance(now);
        self.run_tasks(now);

        self.advance_shutdown(now);
        self.run_tasks(now);
        self.attachments.reset_timers();
    }

    /// Dials and pings the peers, closes the links that have timed out, and answers handshakes.
    fn maintain_links(&mut self, now: Time) {
        for link in self.links.maintain(now, &mut self.outbox.effects) {
            self.close_link(now, link);
        }
        if let Some(node) = self.links.take_vanished(now) {
            self.attachments.broadcast(&mut self.outbox, &replication::Event::NodeGone { node });
        }
        self.answer_handshakes(now);
    }

    /// Runs the timers of the read cache, the stores, the snapshot readers and the sessions.
    fn wake_due(&mut self, now: Time) {
        // This precedes the readers' timeouts, so that a reader that retries does not join a fetch that has timed out.
        self.read_cache.maintain(now);
        self.drain_read_cache(now);

        self.drives.wake_due(now, &mut self.outbox);
        self.attachments.wake_due(now, &mut self.outbox);
        self.run_tasks(now);
    }

    /// Advances the verifications and scans that metad has ordered, and sends it the reports that are due.
    fn report_to_metad(&mut self, now: Time) {
        let me = self.params.node;
        self.drives.maintain(now, me, &mut self.metad, &mut self.outbox);
        self.with_attachments(now, Attachments::advance_verifications);
        self.usage_scans.maintain(now, me, &self.drives, &mut self.metad, &mut self.outbox);
        self.corruption.maintain(now, &mut self.metad, &mut self.outbox);
        self.metad.send_releases(now, &mut self.outbox);
        self.send_heartbeat(now);
    }

    /// Runs queued tasks and routes the output of resyncs and read-backs until nothing is left.
    fn run_tasks(&mut self, now: Time) {
        for _ in 0..TASKS_MAX {
            match self.outbox.tasks.pop_front() {
                Some(Task::Store(index, event)) => {
                    self.drives.run(now, index, event);
                    self.drain_store(now, index);
                }
                Some(Task::Session(id, instance, event)) => self.run_session(now, id, instance, event),
                Some(Task::Reader(id, instance, event)) => self.run_reader(now, id, instance, event),
                Some(Task::ReturnLeases(node, branches)) => {
                    Leases::send_return(now, &mut self.links, node, branches)
                }
                Some(Task::Reply(source, frame)) => self.deliver(now, source, *frame),
                None if let Some(output) = self.resyncs.poll() => self.route_resync_output(now, output),
                None if let Some(output) = self.read_backs.poll() => self.route_read_back_output(now, output),
                None => return,
            }
        }
        panic!("the sessions and stores of this host are exchanging messages in an infinite loop");
    }

    /// Passes an event to a session, and then lets it send the writes that the links have room for.
    fn run_session(&mut self, now: Time, id: AttachmentId, instance: Instance, event: replication::Event) {
        self.attachments.touch(id);
        if let Some((session, _)) = self.attachments.running_session(id, instance) {
            session
                .set_relay_backlog(self.relay_backlog.filter(|_| self.links.level() >= FeatureLevel::V0_4));
            session.set_shared_until(self.stream_limiter.active_until());
        }

        self.step_session(now, id, instance, event);
        while self.may_send_write(now, id, instance) {
            self.step_session(now, id, instance, replication::Event::SendWrite);
        }
    }

    /// Returns whether a write waits in the session, and both the stream limiter and the links to its replicas accept it.
    fn may_send_write(&mut self, now: Time, id: AttachmentId, instance: Instance) -> bool {
        let Some((session, ..)) = self.attachments.running_session(id, instance) else { return false };
        let accepts = |node| self.links.accepts_write(node, session.branch());
        session.next_write_targets().is_some_and(|mut nodes| nodes.all(accepts))
            && self.stream_limiter.accepts_write(now, session)
    }

    /// Passes an event to a session and handles its effects. Effects after `Closed` are dropped with the session.
    fn step_session(&mut self, now: Time, id: AttachmentId, instance: Instance, event: replication::Event) {
        self.attachments.deliver(now, id, instance, &self.leases, &mut self.outbox, event);
        while let Some((session, source)) = self.attachments.running_session(id, instance)
            && let Some(effect) = session.poll()
        {
            if let replication::Effect::Send { node, frame } = effect {
                self.send_request(now, source, instance, node, frame);
            } else {
                self.outbox.needs_maintenance |= !matches!(effect, replication::Effect::Complete { .. });
                self.with_attachments(now, |attachments, cx| attachments.on_session_effect(cx, id, effect));
            }
        }
    }

    /// Passes an event to a snapshot reader and handles its effects.
    fn run_reader(&mut self, now: Time, id: AttachmentId, instance: Instance, event: ReaderEvent) {
        self.attachments.touch(id);
        let Some((reader, _)) = self.attachments.running_reader(id, instance) else { return };
        reader.handle(now, event);
        while let Some((reader, source)) = self.attachments.running_reader(id, instance)
            && let Some(effect) = reader.poll()
        {
            if let ReaderEffect::Send { node, frame } = effect {
                self.send_request(now, source, instance, node, frame);
            } else {
                self.outbox.needs_maintenance |= matches!(effect, ReaderEffect::SnapshotDeleted);
                self.with_attachments(now, |attachments, cx| {
                    attachments.on_reader_effect(cx, id, instance, effect)
                });
            }
        }
    }

    /// Sends a request of a session or reader to the replica on `node`. A replica on this shard is called directly.
    fn send_request(
        &mut self,
        now: Time,
        source: Source,
        instance: Instance,
        node: NodeId,
        mut frame: Box<RequestFrame>,
    ) {
        frame.token = instance.wire_token(frame.token);
        if self.stream_limiter.observe(now, &frame) {
            self.stream_limiter.restrict(now, frame.scope.branch);
        }

        let is_local = node == self.params.node;
        // Snapshot readers consider their own node to be always connected. While the sibling shard with the drive is
        // disconnected, they need a refusal, which `serve` gives for a drive that this shard lacks.
        let is_cut_off = || frame.scope.epoch == READER_EPOCH && !self.links.reaches_siblings();
        if is_local && (!self.links.is_on_sibling(frame.scope.drive) || is_cut_off()) {
            self.serve(now, source, node, frame);
        } else if !is_local && self.read_cache.accepts(&frame) {
            self.read_cache.read(now, node, frame);
            self.drain_read_cache(now);
        } else {
            self.links.request(now, node, frame);
        }
    }

    /// Routes the output of the read cache.
    fn drain_read_cache(&mut self, now: Time) {
        while let Some(output) = self.read_cache.poll() {
            match output {
                read_cache::Output::Request { node, frame } => {
                    if !self.links.request(now, node, frame) {
                        self.read_cache.on_link_down(node);
                    }
                }
                read_cache::Output::Reply { node, frame } => {
                    self.attachments.route_reply(now, node, frame, &mut self.leases, &mut self.outbox);
                }
                read_cache::Output::Effect(effect) => self.outbox.emit(effect),
            }
        }
    }
}

/// Read-only status, for the admin socket, the simulator's checkers and tests.
impl Node {
    /// Returns the feature level up to which this node may use frames, control messages and disk features.
    pub fn feature_level(&self) -> FeatureLevel {
        self.links.level()
    }

    /// Describes every drive that was added, including failed and closed ones.
    pub fn drive_views(&self) -> Vec<DriveView> {
        self.drives.views()
    }

    /// Describes the drives as they are reported to metad in heartbeats.
    pub fn drives(&self) -> Vec<DriveStatus> {
        self.drives.heartbeat_statuses(0)
    }

    /// Returns the stores of the mounted drives.
    pub fn stores(&self) -> impl Iterator<Item = (DriveId, &Store)> {
        self.drives.all_mounted().filter_map(|drive| Some((drive.id()?, drive.store())))
    }

    /// Returns the store of the drive with this id if the drive is serving.
    pub fn serving_store(&self, drive: DriveId) -> Option<&Store> {
        self.drives.serving_store(drive)
    }

    /// Returns the size and the counters of the read cache.
    pub fn cache_stats(&self) -> CacheStats {
        self.read_cache.stats()
    }

    /// Describes the attachments that are waiting for metad to grant a session.
    pub fn pending_attachments(&self) -> Vec<PendingAttachment> {
        self.attachments.pending()
    }

    /// Returns the session of `branch` on this shard, even if it is still recovering or already closing.
    pub fn session(&self, branch: BranchId) -> Option<&Session> {
        self.attachments.session(branch).map(|(session, _)| session)
    }

    /// Describes the sessions as they are reported to metad in heartbeats.
    pub fn session_statuses(&self) -> Vec<SessionStatus> {
        self.attachments.statuses().collect()
    }

    /// Returns the branch of each session, and the name that its volume had when the session began.
    pub fn session_names(&self) -> impl Iterator<Item = (BranchId, &str)> {
        self.attachments.session_names()
    }

    /// Returns the branch of the local or remote session that serves `export`.
    pub fn branch_of_export(&self, export: ExportId) -> Option<BranchId> {
        self.attachments.branch_of_export(export)
    }

    /// Returns the unexpired read leases that this node has granted to others.
    pub fn leases_granted(&self, now: Time) -> Vec<LeaseStatus> {
        self.leases.granted(now)
    }

    /// Returns until when the local session of `branch` may rely on its lease for `drive`, or `Time::ZERO` if it
    /// has none.
    pub fn lease_until(&self, drive: DriveId, branch: BranchId) -> Time {
        let Some((session, epoch)) = self.attachments.session(branch) else { return Time::ZERO };
        session.lease_until(drive, &self.leases.for_session(epoch))
    }

    /// Returns the peers to which an outgoing link is established.
    pub fn links(&self) -> Vec<LinkStatus> {
        let handshakes = self.links.outgoing_handshakes().into_iter();
        handshakes.map(|handshake| LinkStatus { node: handshake.peer, process: handshake.process }).collect()
    }

    /// Returns the resync attempts whose target is on this node, each with its branch and the number of extents
    /// left to compare or fetch.
    pub fn attempts(&self) -> impl Iterator<Item = (BranchId, &ResyncAttempt, usize)> {
        self.resyncs.attempts()
    }

    /// Returns the progress or result of a verification run by this node. The latest 64 are remembered.
    pub fn verification(&self, request: RequestId) -> Option<&proto::verify::VerifyStatus> {
        self.verifications.get(request)
    }
}
