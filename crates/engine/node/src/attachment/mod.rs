//! Attachments: the volumes and snapshots that are in use on this node.
//!
//! An *export* is the I/O layer's handle on a volume that a client has opened. A *session* is the state machine that
//! replicates the volume's writes, and is the only writer of its *branch* (the volume's data). metad, the metadata
//! service, grants each session under a higher *epoch*, which *fences* the previous one: the replicas refuse its
//! requests.
//!
//! An [`Attachment`] exists from the first request to use a volume until its last session has closed. It holds the
//! exports that share the volume and their pending requests, and it outlives individual sessions. If a session is
//! fenced by anything but another guest, the attachment obtains a new one and resubmits the requests, so the guest sees
//! only a pause. A *maintenance* attachment has no exports. metad assigns it so that a volume without a guest has a
//! session for resyncs and jobs.
//!
//! ```text
//!                      +--> Session    the volume is served by a `replication::Session` on this node
//!   new --> Attaching -+--> Remote     the session is on another node (live migration)
//!                      +--> Snapshot   a snapshot is served by a `replication::SnapshotReader`
//! ```
//!
//! `Session` and `Remote` return to `Attaching` when they need a new session, and a `Session` that is handed over
//! becomes `Remote`.
//!
//! [`Attachments`] owns all attachments, and `Node` calls it for all events of exports and sessions. It performs the
//! transitions, which are in `attach`, `session`, `exports` and `migration`. The other submodules each define one
//! self-contained piece of state. The rest of the node is reached through a [`Context`].
//!
//! # Invariants
//!
//! - A branch has at most one session on this node, and only the shard (thread) that owns the branch starts one.
//! - Every guest request is completed exactly once.
//! - An open export never silently continues on a volume that another guest has written, or that has lost writes.
//!   It is *broken* instead: all its requests fail until its clients disconnect. The same holds for an export
//!   whose client has reconnected, if the I/O layer recognizes that client.

mod assignments;
mod attach;
mod context;
mod early;
mod exports;
mod handover;
mod instances;
mod keys;
mod migration;
mod remote;
mod requests;
mod session;
mod stalls;
mod verify;

pub(crate) use crate::ids::Instance;
pub(crate) use context::Context;
pub(crate) use verify::Verifications;

use crate::deadline::EarliestDeadline;
use crate::event::ExportError;
use crate::ids::AttachmentId;
use crate::outbox::Outbox;
use crate::status::PendingAttachment;
use assignments::Assignments;
use attach::Attaching;
use early::EarlyUpdates;
use exports::Export;
use handover::Handover;
use instances::Instances;
use keys::Keys;
use migration::EpochCheck;
use proto::control::{Attached, SessionKind, VolumeRef};
use proto::limits::{IDLE_CLOSE_DELAY, IDLE_CLOSE_DELAY_MAX};
use proto::{BranchId, Epoch, ExportId, Map, Span, Time};
use remote::Remote;
use replication::{GuestError, ReaderEvent};
use requests::Requests;
use session::{LocalReader, LocalSession};
use std::collections::{BTreeMap, BTreeSet};

/// From this many attachments on, their timers may run late, so that one maintenance pass serves many of them. Each
/// pass visits all attachments, so the total cost would otherwise grow with the square of their number.
const COALESCE_TIMERS_FROM: usize = 16;
/// How late timers may then run: this much per attachment, up to half of a session's tick.
const SLACK_PER_ATTACHMENT: Span = Span::micros(200);
const SLACK_MAX: Span = Span::millis(25);

/// How an attachment is currently served.
#[expect(clippy::large_enum_variant, reason = "nearly all attachments are in the largest variant")]
enum Phase {
    Attaching(Attaching),
    Session(LocalSession),
    Snapshot(LocalReader),
    Remote(Remote),
}

/// One volume or snapshot in use on this node.
struct Attachment {
    /// A name for guest attachments (`volume@snapshot` for a snapshot), and a branch for maintenance.
    volume: VolumeRef,
    kind: SessionKind,
    phase: Phase,
    /// The branch and epoch of the latest session that served the open and resuming exports. They may continue only
    /// if no other guest has attached since.
    last_session: Option<(BranchId, Epoch)>,
    /// Whether the latest session must not write, because the source of a live migration may still take the volume back.
    /// See [`Attached::is_provisional`].
    is_provisional: bool,
    /// Passes from a session that has ended without unflushed writes to the next one.
    flush_proof: Option<Box<replication::FlushProof>>,
    exports: BTreeMap<ExportId, Export>,
    requests: Requests,
    /// When the last open export closed.
    idle_since: Option<Time>,
    handover: Handover,
    epoch_check: EpochCheck,
    keys: Keys,
}

impl Attachment {
    fn session(&self) -> Option<&LocalSession> {
        if let Phase::Session(local) = &self.phase { Some(local) } else { None }
    }

    fn session_mut(&mut self) -> Option<&mut LocalSession> {
        if let Phase::Session(local) = &mut self.phase { Some(local) } else { None }
    }

    fn has_open_exports(&self) -> bool {
        self.exports.values().any(Export::is_open)
    }

    /// Returns whether any export is open or resuming.
    fn has_continuing_exports(&self) -> bool {
        self.exports.values().any(Export::has_seen_data)
    }

    /// Returns the branch and epoch from which the open and resuming exports continue, if there are any.
    fn resumed_session(&self) -> Option<(BranchId, Epoch)> {
        if self.has_continuing_exports() { self.last_session } else { None }
    }

    /// Returns the branch of a maintenance attachment.
    fn maintained_branch(&self) -> Option<BranchId> {
        match (&self.volume, self.kind) {
            (VolumeRef::Branch(branch), SessionKind::Maintenance) => Some(*branch),
            _ => None,
        }
    }

    /// Returns the volume and snapshot names of a snapshot attachment. Volume names cannot contain `@`.
    fn snapshot_name(&self) -> Option<(String, String)> {
        let VolumeRef::Name(name) = &self.volume else { return None };
        name.split_once('@').map(|(volume, snapshot)| (volume.to_owned(), snapshot.to_owned()))
    }

    /// Returns the ticket of a volume that was opened as `NAME:TICKET`. A ticket is a secret number with which metad
    /// reserves a volume for one client, such as a Kubernetes node or a backup daemon that restores it.
    fn ticket(&self) -> Option<&str> {
        let VolumeRef::Name(name) = &self.volume else { return None };
        name.split_once(':').map(|(_, ticket)| ticket)
    }

    /// Returns whether no export is open, and new ones must wait for the writes of a disconnected client or for the
    /// end of a migration.
    fn is_blocked(&self) -> bool {
        (self.requests.abandoned_writes() > 0 && !self.has_open_exports()) || self.yields_to_target()
    }

    /// Returns when the session closes for lack of open exports.
    ///
    /// The delay is normally short, because a guest on another node may be waiting. It is longer if abandoned
    /// writes need time to finish. It is also longer if a reconnecting client could not get the session back,
    /// because a migration peer would take it over or metad has no leader.
    fn idle_deadline(&self, metad_has_leader: bool) -> Option<Time> {
        let short = self.requests.abandoned_writes() == 0 && !self.handover.has_standby() && metad_has_leader;
        self.idle_since.map(|since| since + if short { IDLE_CLOSE_DELAY } else { IDLE_CLOSE_DELAY_MAX })
    }

    fn next_wake(&self, metad_has_leader: bool, verifications: &Verifications) -> Time {
        let phase = match &self.phase {
            Phase::Attaching(attaching) => attaching.next_wake(),
            Phase::Snapshot(snapshot) => snapshot.reader.next_wake(),
            Phase::Remote(remote) => remote.next_wake(),
            // A verification keeps an idle session open. Its end triggers maintenance, so it needs no timer.
            Phase::Session(local) if local.closing || verifications.is_running(local.branch) => {
                local.session.next_wake()
            }
            Phase::Session(local) => {
                let is_idle = self.exports.is_empty() || self.is_blocked();
                let close_at = if is_idle { self.idle_deadline(metad_has_leader) } else { None };
                local.session.next_wake().min(close_at.unwrap_or(Time::NEVER))
            }
        };
        self.exports.values().map(Export::deadline).fold(phase, Time::min)
    }
}

/// All attachments of the node.
#[derive(Default)]
pub(crate) struct Attachments {
    all: BTreeMap<AttachmentId, Attachment>,
    /// The attachments in `Phase::Session`.
    by_branch: Map<BranchId, AttachmentId>,
    by_export: Map<ExportId, AttachmentId>,
    /// Broken exports whose clients are still connected. They belong to no attachment.
    broken_exports: BTreeSet<ExportId>,
    instances: Instances,
    assignments: Assignments,
    early_updates: EarlyUpdates,
    /// Covers the timers of all attachments, except for those in `touched`, which guest I/O may have changed since.
    earliest: EarliestDeadline,
    touched: Vec<AttachmentId>,
    last_id: u32,
    /// Set once the node is shutting down. No new session is started after that.
    stopping: bool,
}

impl Attachments {
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    fn ids(&self) -> Vec<AttachmentId> {
        self.all.keys().copied().collect()
    }

    /// Creates an attachment, which sends its attach request in the next maintenance pass.
    fn create(&mut self, cx: &mut Context, volume: VolumeRef, kind: SessionKind) -> AttachmentId {
        self.last_id += 1;
        let id = AttachmentId(self.last_id);
        let attachment = Attachment {
            volume,
            kind,
            phase: Phase::Attaching(Attaching::new(cx)),
            last_session: None,
            is_provisional: false,
            flush_proof: None,
            exports: BTreeMap::new(),
            requests: Requests::default(),
            idle_since: None,
            handover: Handover::default(),
            epoch_check: EpochCheck::Passed,
            keys: Keys::default(),
        };
        self.all.insert(id, attachment);
        id
    }

    /// Removes an attachment that has no session, and fails its pending requests.
    ///
    /// Open exports are broken rather than closed, so that their clients do not reconnect and continue as if nothing
    /// had happened. During shutdown they are closed, because their clients should reconnect to the next process.
    fn remove(&mut self, cx: &mut Context, id: AttachmentId) {
        let Some(mut attachment) = self.all.remove(&id) else { return };
        if let Phase::Snapshot(snapshot) = &attachment.phase {
            self.instances.remove(snapshot.instance);
            cx.close_source(snapshot.source);
        }

        let broken = if self.stopping { Vec::new() } else { exports::take_open(&mut attachment.exports) };
        self.break_exports(cx, broken, attachment.requests.take_all());
        for &export in attachment.exports.keys() {
            self.by_export.remove(&export);
            cx.outbox.emit(crate::Effect::ExportClosed { export });
        }
    }

    /// Returns whether an export or an assignment from metad still needs the attachment.
    fn is_needed(&self, id: AttachmentId) -> bool {
        self.all.get(&id).is_some_and(|attachment| {
            let assigned =
                attachment.maintained_branch().is_some_and(|branch| self.assignments.contains(branch));
            !self.stopping && (assigned || !attachment.exports.is_empty())
        })
    }

    /// Returns whether `branch` has a session or a maintenance attachment on this node.
    fn is_attached(&self, branch: BranchId) -> bool {
        self.by_branch.contains_key(&branch)
            || self.all.values().any(|attachment| attachment.maintained_branch() == Some(branch))
    }

    /// Returns the assigned branches that need a maintenance attachment, and the earliest time for each.
    fn unattached_assignments(&self) -> impl Iterator<Item = (BranchId, Time)> {
        self.assignments.iter().filter(|(branch, _)| !self.stopping && !self.is_attached(*branch))
    }

    /// Replaces the list of branches whose maintenance session metad wants on this node.
    pub fn set_assignments(&mut self, now: Time, branches: &[BranchId]) {
        self.assignments.replace(now, branches);
    }

    /// Starts the maintenance session that metad created together with a new branch. If the node does not take it,
    /// the branch's assignment makes the node request another session.
    pub fn on_session_created(&mut self, cx: &mut Context, attached: Attached) {
        let branch = attached.branch;
        if self.stopping || self.is_attached(branch) {
            return;
        }
        let is_first_claim = self.assignments.claim_created(cx.now, branch);
        if is_first_claim {
            let id = self.create(cx, VolumeRef::Branch(branch), SessionKind::Maintenance);
            self.start_session(cx, id, attached);
        }
    }

    /// Returns when the attachments next need maintenance. The result may be too early until `reset_timers`.
    pub fn next_wake(&self, metad_has_leader: bool, verifications: &Verifications) -> Time {
        let scan = || self.scan_timers(metad_has_leader, verifications);
        let earliest = self.earliest.get(scan).min(self.touched_timers(metad_has_leader, verifications));
        debug_assert!(earliest <= proto::work::uncounted(scan), "an attachment's timer would be missed");

        if self.all.len() < COALESCE_TIMERS_FROM {
            return earliest;
        }
        let slack = SLACK_MAX.0.min(SLACK_PER_ATTACHMENT.0 * self.all.len() as u64);
        earliest.0.checked_next_multiple_of(slack).map_or(Time::NEVER, Time)
    }

    /// Records that an attachment's timers may have changed although no maintenance pass follows.
    pub fn touch(&mut self, id: AttachmentId) {
        if self.touched.last() != Some(&id) {
            self.touched.push(id);
        }
    }

    /// Accounts for the timers of the attachments that were touched in this event loop iteration.
    pub fn finish_iteration(&mut self, metad_has_leader: bool, verifications: &Verifications) {
        self.touched.sort_unstable();
        self.touched.dedup();
        self.earliest.lower(self.touched_timers(metad_has_leader, verifications));
        self.touched.clear();
    }

    /// Makes the next `next_wake` exact, after changes to any of the attachments.
    pub fn reset_timers(&mut self) {
        self.earliest.reset();
        self.touched.clear();
    }

    fn touched_timers(&self, metad_has_leader: bool, verifications: &Verifications) -> Time {
        let touched = self.touched.iter().filter_map(|id| self.all.get(id));
        touched
            .map(|attachment| attachment.next_wake(metad_has_leader, verifications))
            .fold(Time::NEVER, Time::min)
    }

    fn scan_timers(&self, metad_has_leader: bool, verifications: &Verifications) -> Time {
        let attachments =
            self.all.values().map(|attachment| attachment.next_wake(metad_has_leader, verifications));
        attachments.chain(self.unattached_assignments().map(|(_, at)| at)).min().unwrap_or(Time::NEVER)
    }

    /// Wakes the snapshot readers and sessions whose deadline has passed.
    pub fn wake_due(&self, now: Time, outbox: &mut Outbox) {
        for snapshot in self.snapshots().filter(|snapshot| snapshot.reader.next_wake() <= now) {
            snapshot.send(outbox, ReaderEvent::Wake);
        }
        for local in self.local_sessions().filter(|local| local.session.next_wake() <= now) {
            local.send(outbox, replication::Event::Wake);
        }
    }

    /// Creates maintenance attachments, runs the timers of all attachments, and removes those no longer needed.
    pub fn maintain(&mut self, cx: &mut Context) {
        let due: Vec<_> = self.unattached_assignments().filter(|(_, at)| *at <= cx.now).collect();
        for (branch, _) in due {
            self.create(cx, VolumeRef::Branch(branch), SessionKind::Maintenance);
        }

        for id in self.ids() {
            self.expire_exports(cx, id);
            let needed = self.is_needed(id);
            let Some(attachment) = self.all.get_mut(&id) else { continue };
            match attachment.phase {
                Phase::Session(_) if needed && !attachment.is_blocked() => {
                    attachment.request_keys_for_job(cx, id)
                }
                Phase::Session(_) => attachment.close_if_idle(cx, self.stopping),
                _ if !needed => self.remove(cx, id),
                Phase::Attaching(_) => attachment.request_attach(cx, id),
                Phase::Remote(_) => attachment.maintain_remote(cx),
                Phase::Snapshot(_) => {}
            }
        }
    }

    /// Submits the next range of each running verification to the session of its branch.
    pub fn advance_verifications(&mut self, cx: &mut Context) {
        for (branch, request) in cx.verifications.take_next_ranges(cx.now) {
            match self.by_branch.get(&branch).and_then(|id| self.all.get_mut(id)) {
                Some(attachment) => attachment.submit(cx, request),
                None => cx.complete(&request, Err(GuestError::SessionClosed)),
            }
        }
    }

    /// Refuses the exports that are still waiting, and asks every session to close cleanly.
    pub fn begin_shutdown(&mut self, cx: &mut Context) {
        self.stopping = true;
        for id in self.ids() {
            self.refuse_exports(cx, id, Time::NEVER, &ExportError::ShuttingDown);
            self.all.get_mut(&id).expect("refusing exports removes no attachment").close_session(cx);
        }
    }

    /// Drops all attachments without waiting for their sessions to close.
    pub fn abandon_all(&mut self, cx: &mut Context) {
        for id in self.ids() {
            self.end_session(cx, id, replication::CloseReason::Aborted);
            self.remove(cx, id);
        }
    }

    /// Describes the attachments that are waiting for metad.
    pub fn pending(&self) -> Vec<PendingAttachment> {
        self.all.values().filter_map(Attachment::pending_view).collect()
    }

    /// Checks that the indexes agree with the attachments.
    #[cfg(debug_assertions)]
    pub fn check(&self, endpoints: &crate::peer::Endpoints) {
        use crate::peer::Endpoint;
        for (branch, id) in &self.by_branch {
            let local = self.all.get(id).and_then(Attachment::session);
            assert!(
                local.is_some_and(|local| local.branch == *branch),
                "{branch} is indexed but has no session"
            );
        }
        for local in self.local_sessions() {
            assert_eq!(
                self.by_branch.get(&local.branch),
                Some(&local.attachment),
                "a branch has one session"
            );
            let endpoint = Endpoint::Attachment(local.attachment, local.instance);
            assert_eq!(endpoints.get(local.source), Some(endpoint));
        }
        for snapshot in self.snapshots() {
            let endpoint = Endpoint::Attachment(snapshot.attachment, snapshot.instance);
            assert_eq!(endpoints.get(snapshot.source), Some(endpoint));
        }
        for id in self.instances.attachments() {
            assert!(self.instance_of(id).is_some(), "{id:?} has an instance tag but no session or reader");
        }
        for (export, id) in &self.by_export {
            let listed = self.all.get(id).is_some_and(|attachment| attachment.exports.contains_key(export));
            assert!(listed, "{export} is indexed but missing from its attachment");
        }
    }
}
