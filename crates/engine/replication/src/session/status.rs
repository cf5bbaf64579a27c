//! The session's read-only interface: status reports for metad and operators, and the details that the
//! simulator and the tests check.
//!
//! Nothing here affects the data. The only state is [`Waits`], which the session updates on every tick, so
//! that the start and the end of each wait are logged once.
//!
//! A *branch* is the replicated object behind a volume's name, and the *epoch* is the number of its session.
//! A *generation* holds the writes between two snapshots. The *committed* and *durable watermarks* are the
//! versions up to which all replicas have acknowledged and flushed every write. A drive is *in doubt* if it
//! may have lost unflushed writes.

use super::Session;
use crate::clone::parents::Waiter;
use crate::context::{Context, Phase};
use crate::event::{Leases, Notice, WaitReason};
use crate::index::{DriveIx, SlotSet};
use crate::membership::chunk::Replica;
use proto::control::{SessionKind, SessionSettings, SessionState, SessionStatus};
use proto::{
    BlockRange, BranchId, ChunkIndex, Configuration, DriveId, Epoch, Generation, Geometry, NodeId,
    ReplicaLocation, Span, Time, Version, Watermarks,
};

/// Waits that are part of normal operation are reported only once they have lasted this long.
const REPORT_WAIT_AFTER: Span = Span::millis(200);

/// The reasons for which I/O is waiting, as last reported. Every change produces a notice.
#[derive(Clone, Debug)]
pub(super) struct Waits {
    session_began: Time,
    /// The most significant reason comes first.
    active: Vec<WaitReason>,
}

impl Waits {
    pub fn new(now: Time) -> Waits {
        Waits { session_began: now, active: vec![] }
    }

    pub fn clear(&mut self) {
        self.active.clear();
    }

    /// Takes each reason with whether it applies now, and emits a notice for each change.
    fn update(&mut self, cx: &mut Context, reasons: &[(WaitReason, bool)]) {
        for &(reason, waiting) in reasons {
            if waiting != self.active.contains(&reason) {
                cx.notice(if waiting { Notice::Waiting { reason } } else { Notice::WaitEnded { reason } });
            }
        }
        self.active = reasons.iter().filter_map(|&(reason, waiting)| waiting.then_some(reason)).collect();
    }
}

impl Session {
    /// Determines why I/O is waiting, if it is. Runs on every tick.
    pub(super) fn update_waits(&mut self, leases: &dyn Leases) {
        let cx = &mut self.cx;
        if cx.phase == Phase::Closed {
            return;
        }

        // A read needs a lease from each required node. A wait for one ends when it is held, or no read needs
        // it.
        for node in cx.peers.nodes() {
            let leased = |&drive: &DriveIx| !cx.members.is_required(drive) || cx.holds_lease(drive, leases);
            let held = cx.peers[node].drives.iter().all(leased);
            if held || !self.requests.is_lease_missing() {
                cx.peers.end_lease_wait(node);
            }
        }

        let is_long = |since: Time| cx.now.since(since) >= REPORT_WAIT_AFTER;
        let recovery_needs_space = self.recovery.waits_for_space(cx);
        let fencing =
            cx.phase == Phase::Fencing && is_long(self.wait_state.session_began) && !recovery_needs_space;
        let retried = |&chunk: &ChunkIndex| cx.members[chunk].proposal.as_ref().is_some_and(|p| p.tries > 1);
        let only_doubt = fencing && self.recovery.only_doubt_reported(cx);
        let parent_wait = self.parents.as_ref().and_then(|parents| parents.waiting_since(Waiter::Guest));

        let reasons = [
            (WaitReason::Differing, !self.comparer.undecided().is_empty()),
            (WaitReason::Doubt, only_doubt || self.detector.is_all_in_doubt()),
            (WaitReason::Evidence, self.detector.lacks_evidence()),
            (WaitReason::Fencing, fencing),
            (WaitReason::Undecided, cx.members.undecided().iter().any(retried)),
            (WaitReason::MinInSync, self.requests.has_parked() || self.window.waits_for_replicas(cx)),
            (WaitReason::Lease, cx.peers.nodes().filter_map(|node| cx.peers[node].lease_wanted).any(is_long)),
            (WaitReason::Sealing, self.seal.awaiting_group_since().is_some_and(is_long)),
            (WaitReason::Parent, parent_wait.is_some_and(is_long)),
            (WaitReason::Space, self.window.waits_for_space() || recovery_needs_space),
        ];
        self.wait_state.update(cx, &reasons);
    }

    /// The status that the node reports to metad.
    pub fn status(&self) -> SessionStatus {
        let cx = &self.cx;
        SessionStatus {
            branch: cx.branch,
            epoch: cx.epoch,
            kind: cx.attached.kind,
            state: match cx.phase {
                Phase::Serving => SessionState::Serving,
                Phase::Draining | Phase::Detaching | Phase::Closed => SessionState::Closing,
                _ => SessionState::Opening,
            },
            generation: cx.generation,
            resync_left: self.resync.bytes_left(cx),
            resync_moved: self.resync.bytes_moved(),
            resync_rate: self.resync.rate(),
            degraded_chunks: cx.members.census().chunks_with_stale(),
            waiting: self.wait_reasons().next().map(|reason| reason.code().to_string()),
            job: self.jobs.status(cx, self.parents.as_ref()),
            size: cx.geometry.size,
            settings_revision: cx.attached.settings.revision,
        }
    }

    /// The reasons for which I/O is waiting, the most significant first.
    pub fn wait_reasons(&self) -> impl Iterator<Item = WaitReason> + '_ {
        self.wait_state.active.iter().copied()
    }

    /// The branch that the session writes.
    pub fn branch(&self) -> BranchId {
        self.cx.branch
    }

    /// The epoch that metad assigned to the session. Replicas refuse it once they have seen a higher one.
    pub fn epoch(&self) -> Epoch {
        self.cx.epoch
    }

    /// Whether the session serves a guest or only performs maintenance.
    pub fn kind(&self) -> SessionKind {
        self.cx.attached.kind
    }

    /// The volume's name at the time of the attach.
    pub fn name(&self) -> &str {
        &self.cx.attached.name
    }

    /// The volume's size and chunk size as the guest sees them. A growth in progress is not included.
    pub fn geometry(&self) -> Geometry {
        self.cx.geometry
    }

    /// The volume's settings, as last received from metad.
    pub fn settings(&self) -> SessionSettings {
        self.cx.attached.settings
    }

    /// Whether the session has a connection to the node, which may be its own.
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.cx.peers.is_connected(node)
    }

    /// The generation that new writes belong to.
    pub fn generation(&self) -> Generation {
        self.cx.generation
    }

    /// Whether guest I/O can be in progress: from the end of recovery to the end of the drain.
    pub fn is_serving(&self) -> bool {
        self.cx.is_serving()
    }

    /// `Some` while a seal has paused writes. It holds true if the volume is drained and waits for its group.
    pub fn writes_paused(&self) -> Option<bool> {
        self.seal.pauses_writes().then(|| self.seal.awaiting_group_since().is_some())
    }

    /// The number of chunks that the session knows. Methods that take a chunk index panic unless it is below
    /// this.
    pub fn chunk_count(&self) -> usize {
        self.cx.members.end().0 as usize
    }

    /// The chunk's configuration, as last received from metad.
    pub fn configuration(&self, chunk: u32) -> Configuration {
        self.cx.members[ChunkIndex(chunk)].configuration()
    }

    /// The replicas that must acknowledge a write to the chunk. They include the in-sync set in Raft.
    pub fn required(&self, chunk: u32) -> Vec<ReplicaLocation> {
        self.locations(chunk, self.cx.members[ChunkIndex(chunk)].required)
    }

    /// The replicas that are in sync however an undecided change ends. Reads and `min_in_sync` rely on these.
    pub fn intersection(&self, chunk: u32) -> Vec<ReplicaLocation> {
        self.locations(chunk, self.cx.members[ChunkIndex(chunk)].intersection)
    }

    fn locations(&self, chunk: u32, slots: SlotSet) -> Vec<ReplicaLocation> {
        self.cx.members[ChunkIndex(chunk)].replicas(slots).map(|replica| replica.location).collect()
    }

    /// The chunks with a membership change that metad has not decided.
    pub fn undecided(&self) -> impl Iterator<Item = u32> + '_ {
        self.cx.members.undecided().iter().map(|chunk| chunk.0)
    }

    /// The chunk's writes that have been sent but not yet acknowledged by all required replicas.
    pub fn in_flight(&self, chunk: u32) -> impl Iterator<Item = (BlockRange, Version)> + '_ {
        let writes = self.window.live(ChunkIndex(chunk)).filter(|(_, write)| !write.done);
        writes.map(|(_, write)| (write.record.range, write.record.version))
    }

    /// The committed and durable watermarks.
    pub fn watermarks(&self) -> Watermarks {
        self.cx.watermarks()
    }

    /// The version of the newest write that has been sent.
    pub fn submitted(&self) -> Version {
        self.window.version(self.window.last_seq())
    }

    /// The expiry of the lease that covers the drive, or `Time::ZERO` if there is none.
    pub fn lease_until(&self, drive: DriveId, leases: &dyn Leases) -> Time {
        self.cx
            .peers
            .drives()
            .find(|&index| self.cx.peers[index].id == drive)
            .map_or(Time::ZERO, |index| self.cx.lease_until(index, leases))
    }

    /// Whether the session considers the drive in doubt.
    pub fn is_in_doubt(&self, drive: DriveId) -> bool {
        self.cx.peers.drives().any(|index| self.cx.peers[index].id == drive && self.cx.peers[index].in_doubt)
    }

    /// Whether the drive's replica of the chunk is reachable and not in doubt, so that it can justify the
    /// drop of other replicas.
    pub fn is_witness_replica(&self, chunk: u32, drive: DriveId) -> bool {
        let peers = &self.cx.peers;
        self.replica(chunk, drive)
            .is_some_and(|replica| peers.is_reachable(replica.drive) && !peers.is_in_doubt(replica))
    }

    /// Whether the drive's replica of the chunk is being dropped because its contents differ.
    pub fn has_lost_durable_writes(&self, chunk: u32, drive: DriveId) -> bool {
        self.replica(chunk, drive).is_some_and(|replica| replica.differs)
    }

    /// Whether the chunk's replicas differ, and their comparison has had no winner.
    pub fn is_undecided(&self, chunk: u32) -> bool {
        self.comparer.undecided().contains(&ChunkIndex(chunk))
    }

    fn replica(&self, chunk: u32, drive: DriveId) -> Option<&Replica> {
        self.cx.members[ChunkIndex(chunk)].members().find(|replica| replica.location.drive == drive)
    }

    /// The end of the last holdoff that keeps a drive dropped for slowness from being resynced, if one is
    /// running.
    pub fn slow_holdoff_until(&self) -> Option<Time> {
        let holdoffs = self.cx.peers.drives().map(|drive| self.detector.holdoff_until(drive));
        holdoffs.filter(|&until| until > self.cx.now).max()
    }

    /// Describes the internal state for the message of a failing test. The format is not stable.
    pub fn debug_summary(&self) -> String {
        let Session { cx, flusher, detector, comparer, resync, seal, parents, .. } = self;
        let Context { phase, generation, peers, rpc, .. } = cx;
        let proposals: Vec<_> =
            cx.members.undecided().iter().map(|&chunk| &cx.members[chunk].proposal).collect();
        let views = &cx.attached.views;
        let requests = self.requests.describe();
        let writes = self.window.len();
        format!(
            "{phase:?} in {generation:?}, {requests}, {writes} writes in the window, proposals {proposals:?}, \
             {peers:?}, {detector:?}, {rpc:?}, {flusher:?}, {comparer:?}, {resync:?}, \
             {seal:?}, {views:?}, {parents:?}"
        )
    }

    /// Checks the invariants of all parts. Debug builds do this after every event.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is broken, which is always a bug in this crate.
    pub fn check(&self) {
        if self.loading.is_some() {
            return;
        }
        let cx = &self.cx;
        self.window.check(cx);
        cx.members.check(cx.now);
        self.seal.check(cx, &self.window);
        if let Some(parents) = &self.parents {
            parents.check(&self.reads, &self.requests);
        }
        assert!(cx.phase != Phase::Closed || self.requests.all_completed(), "a request outlived the session");

        // A session that ended during creation may be left with uncreated chunks.
        if !(Phase::Fencing..Phase::Closed).contains(&cx.phase) {
            return;
        }
        for (index, chunk) in cx.members.sample(cx.now) {
            let has_members = !chunk.in_sync.is_empty();
            assert_eq!(has_members, chunk.is_created(), "{index}: only created chunks have in-sync replicas");
            let visible = cx.geometry.offset(index, 0) < cx.geometry.size;
            assert!(chunk.is_created() || !visible, "{index}: the guest sees a chunk that is not created");
        }
    }
}
