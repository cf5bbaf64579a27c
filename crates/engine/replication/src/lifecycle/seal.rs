//! Seals a generation for a snapshot (`docs/internals/consistency.md#snapshots`).
//!
//! Every write carries the number of a *generation*, and a snapshot consists of all generations up to one. To
//! *seal* that generation is to make sure that it has every completed write, and will get no further one. It
//! is *drained* once none of its writes is in flight. metad requests a seal through the volume's *views*: its
//! list of the current generation, the snapshots and the seal in progress.
//!
//! The session pauses writes, waits until everything sent is acknowledged and flushed, continues in the next
//! generation, and reports the seal to metad. In a *group* snapshot of several volumes, each session stays
//! paused until metad has seen all of them drained, or has aborted the seal.
//!
//! The session acts only on views that metad returned in response to a request under this session's epoch. A
//! notification merely triggers such a request. Otherwise a session that has been replaced could start a
//! generation that its successor does not know of (`docs/design/snapshots.md#confirming-a-seal`).
//!
//! Invariants:
//!
//! - No write of a drained generation is in flight, and none is sent while writes are paused.
//! - The writes of a single volume are paused for at most `MAX_PAUSE`. After that they continue in the old
//!   generation, and the seal is tried again later.

use crate::context::{Context, Phase};
use crate::event::Notice;
use crate::index::OpId;
use crate::io::flush::{Flusher, flushes_are_ignored};
use crate::io::window::WriteWindow;
use crate::rpc::MetaPurpose;
use proto::bugs::Bug;
use proto::control::MetaRequest;
use proto::{BranchViews, CommitIndex, Generation, Span, Time};

/// The longest time for which a guest's writes wait for the drain.
const MAX_PAUSE: Span = Span::millis(250);
/// The delay after a pause that did not complete the seal.
const RETRY_INTERVAL: Span = Span::millis(200);
/// The interval between two requests to metad, and between two checks for obstacles.
const POLL_INTERVAL: Span = Span::millis(50);

/// The stages of a seal.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum Step {
    #[default]
    Idle,
    /// Waiting until this time, and until a short pause is likely to succeed.
    Waiting(Time),
    /// Flushing up to this write while I/O continues, so that the flush during the pause is short.
    Preflushing(u64),
    /// Writes are paused until everything sent is acknowledged and flushed.
    Draining,
    /// Writing the next generation, while the seal is reported to metad.
    Confirming,
    /// Drained and flushed since this time. Writes stay paused until the rest of the group is too.
    AwaitingGroup(Time),
}

/// The session's follow-up to [`Seal::advance`].
pub(crate) enum Action {
    /// The seal has begun. Abort the resync attempts, and advance the seal again.
    AbortResyncs,
    /// The generation is drained and flushed. Call [`Seal::finish`].
    Finish,
}

/// The seal in progress, and the session's requests to metad about the views.
#[derive(Clone, Debug, Default)]
pub(crate) struct Seal {
    step: Step,
    /// The generation being sealed, and whether it belongs to a group snapshot.
    generation: Generation,
    group: bool,
    /// The operations whose writes are paused, in order.
    paused: Vec<OpId>,
    /// When the pause began, and the newest write at that time.
    paused_at: Time,
    paused_seq: u64,
    /// This session has drained and flushed all generations up to this one.
    drained: Generation,
    /// metad has confirmed that it knows the generations up to this one to be drained.
    drained_confirmed: Generation,
    /// metad has confirmed the report for the current seal.
    reported: bool,
    /// The session left a generation without draining it, as after an aborted seal. All older generations
    /// count as drained once the writes up to this one are acknowledged and flushed.
    undrained_up_to: Option<u64>,
    /// The newest log index for which metad has announced a change of the views.
    announced: CommitIndex,
    /// There is reason to believe that the known views are outdated.
    refresh_wanted: bool,
    /// A request to metad is outstanding.
    requesting: bool,
    request_after: Time,
}

impl Seal {
    pub fn pauses_writes(&self) -> bool {
        matches!(self.step, Step::Draining | Step::AwaitingGroup(_))
    }

    /// Whether a seal, or a request about the views, is in progress.
    pub fn is_active(&self) -> bool {
        self.step != Step::Idle || self.undrained_up_to.is_some() || self.refresh_wanted || self.requesting
    }

    /// Whether the seal is active, or has something to report to or request from metad.
    pub fn has_work(&self, cx: &Context) -> bool {
        self.is_active() || self.has_unreported_drain(cx) || self.announced > cx.attached.views.index
    }

    /// Whether no resync may begin now, because the change of generation would abort it.
    pub fn blocks_resync(&self) -> bool {
        self.pauses_writes() || matches!(self.step, Step::Preflushing(_))
    }

    pub fn is_group(&self) -> bool {
        self.group
    }

    pub fn awaiting_group_since(&self) -> Option<Time> {
        if let Step::AwaitingGroup(since) = self.step { Some(since) } else { None }
    }

    /// The time at which the current pause must end.
    pub fn deadline(&self) -> Time {
        if self.step == Step::Draining { self.paused_at + MAX_PAUSE } else { Time::NEVER }
    }

    /// The write up to which the seal needs all required drives to be flushed.
    pub fn flush_demand(&self, window: &WriteWindow) -> Option<u64> {
        match self.step {
            Step::Preflushing(up_to) => Some(up_to),
            // A flush covers only acknowledged writes, so one that began before the drain might have to be
            // repeated.
            Step::Draining if window.is_drained() => Some(window.last_seq()),
            Step::Idle => self.undrained_up_to,
            _ => None,
        }
    }

    /// Holds back a write until the pause has ended.
    pub fn pause(&mut self, op: OpId) {
        assert!(self.pauses_writes(), "the write would wait for the end of a pause that has not begun");
        self.paused.push(op);
    }

    /// Takes the paused operations, if the pause has ended. The caller must send them.
    pub fn take_resumed(&mut self) -> Vec<OpId> {
        if self.pauses_writes() { vec![] } else { std::mem::take(&mut self.paused) }
    }

    /// Forgets the seal in progress, when the session ends.
    pub fn clear(&mut self) {
        self.paused.clear();
        self.step = Step::Idle;
    }

    /// Chooses the generation in which the session begins to serve. `flushed` means that recovery has flushed
    /// the older ones.
    pub fn begin_serving(&mut self, cx: &mut Context, window: &WriteWindow, flushed: bool) {
        // The previous session may have written any generation up to the head at the time of the attach.
        cx.generation = cx.generation.max(cx.expected_generation());

        if flushed {
            self.drained = Generation(cx.generation.0 - 1);
        } else if cx.attached.views.first_unsealed() < cx.generation {
            // An aborted seal has left older generations open, and their writes may not be flushed yet.
            self.undrained_up_to = Some(window.last_seq());
        }
    }

    /// Handles metad's notification that the views changed at this log index.
    pub fn views_announced(&mut self, cx: &mut Context, index: CommitIndex) {
        if index > cx.attached.views.index.max(self.announced) {
            self.announced = index;
            self.request_after = cx.now;
            cx.dirty = true;
        }
    }

    /// Requests the views again, for example because a replica did not know one of them.
    pub fn refresh_views(&mut self, cx: &mut Context) {
        self.refresh_wanted = true;
        cx.dirty = true;
    }

    /// Handles the views that metad returned under this session's epoch.
    pub fn views_received(&mut self, cx: &mut Context, views: BranchViews) {
        self.refresh_wanted = false;
        // Responses can overtake each other, and an older one could bring back a seal that has ended.
        if views.index > cx.attached.views.index {
            cx.attached.views = views;
        }
    }

    /// Handles the end of a request to metad. `confirmed` is the generation that it successfully reported.
    pub fn request_ended(&mut self, now: Time, confirmed: Option<Generation>) {
        self.requesting = false;
        // Something that came up during the request has already set an earlier time.
        self.request_after = self.request_after.min(now + POLL_INTERVAL);
        self.reported |= confirmed == Some(self.generation);
        self.drained_confirmed = self.drained_confirmed.max(confirmed.unwrap_or_default());
    }

    /// Moves to the generation that metad expects, because the seal was aborted or the whole group is
    /// drained.
    pub fn catch_up(&mut self, cx: &mut Context, window: &WriteWindow) {
        assert!(
            cx.expected_generation() > cx.generation,
            "going back a generation would write into a snapshot"
        );

        cx.generation = cx.expected_generation();
        // After an abort, writes of the old generation may still be in flight. `check_undrained` waits for
        // them.
        self.undrained_up_to = Some(window.last_seq());
        cx.dirty = true;
        cx.flush_dirty = true;
    }

    /// Ends the seal in progress if metad has moved past it, or if the session is closing.
    pub fn end_if_obsolete(&mut self, cx: &mut Context) {
        match self.step {
            Step::Confirming | Step::AwaitingGroup(_) if cx.expected_generation() > self.generation => {
                // If the seal was aborted, metad must be sent the drained generations again.
                self.drained_confirmed = Generation(0);
                self.resume(cx, Step::Idle);
            }
            // During a close, the remaining writes stay in the old generation and the clean detach seals it.
            Step::Waiting(_) | Step::Preflushing(_) | Step::Draining
                if cx.generation > self.generation || cx.phase != Phase::Serving =>
            {
                self.resume(cx, Step::Idle);
            }
            _ => {}
        }
    }

    /// Begins the seal that metad has requested, if there is one.
    pub fn begin_if_requested(&mut self, cx: &mut Context, window: &WriteWindow) {
        if self.step != Step::Idle || cx.phase != Phase::Serving {
            return;
        }
        let Some(sealing) = cx.attached.views.sealing else { return };

        self.step = if sealing.generation == cx.generation {
            Step::Waiting(cx.now)
        } else if sealing.generation < cx.generation && sealing.generation <= self.drained {
            // Recovery has already drained and flushed the generation.
            if sealing.group { Step::AwaitingGroup(cx.now) } else { Step::Confirming }
        } else {
            // The session has left the generation without draining it. `check_undrained` must finish that
            // first.
            return;
        };

        self.generation = sealing.generation;
        self.group = sealing.group;
        self.reported = false;
        self.paused_at = cx.now;
        self.paused_seq = window.last_seq();
        cx.dirty = true;
    }

    /// Advances the seal until it must wait or needs the session's help.
    pub fn advance(&mut self, cx: &mut Context, window: &WriteWindow, flusher: &Flusher) -> Option<Action> {
        match self.step {
            Step::Waiting(until) if cx.now >= until && Bug::SealMissesWrite.fires() => Some(Action::Finish),
            // Resync attempts continue during the wait, because they may be what removes the obstacle.
            Step::Waiting(until) if cx.now >= until && !is_obstructed(cx, window) => {
                self.step = Step::Preflushing(window.last_seq());
                cx.flush_dirty = true;
                Some(Action::AbortResyncs)
            }
            // A pause would now only stall the guest until its deadline.
            Step::Preflushing(_) if is_obstructed(cx, window) => {
                self.step = Step::Waiting(cx.now + POLL_INTERVAL);
                None
            }
            Step::Preflushing(up_to) if flusher.all_flushed(cx, window, up_to) => {
                self.step = Step::Draining;
                self.paused_at = cx.now;
                self.paused_seq = window.last_seq();
                cx.flush_dirty = true;
                // If the guest has written nothing since the preflush, the pause ends within this event.
                self.advance_drain(cx, window, flusher)
            }
            Step::Draining => self.advance_drain(cx, window, flusher),
            _ => None,
        }
    }

    /// Ends the pause if the generation is complete, or if it cannot be completed in time.
    fn advance_drain(&mut self, cx: &mut Context, window: &WriteWindow, flusher: &Flusher) -> Option<Action> {
        // Without the flush, a power loss could take a completed write out of the snapshot.
        let obstructed = is_obstructed(cx, window);
        if !obstructed && window.is_drained() && flusher.all_flushed(cx, window, window.last_seq()) {
            return Some(Action::Finish);
        }

        if obstructed || cx.now >= self.deadline() {
            // The guest takes precedence. Nothing has been reported, so the old generation can continue.
            self.resume(cx, Step::Waiting(cx.now + RETRY_INTERVAL));
        } else {
            // The last write may just have finished, and only then is the final flush demanded.
            cx.flush_dirty = true;
        }
        None
    }

    /// Marks the generation as drained. A single volume continues in the next one.
    pub fn finish(&mut self, cx: &mut Context, window: &WriteWindow) {
        let seeded = Bug::SealMissesWrite.is_enabled();
        assert!(
            seeded || window.last_seq() == self.paused_seq,
            "the snapshot would hold a write from the pause"
        );
        debug_assert!(seeded || window.is_drained(), "a write in flight would change the snapshot");

        self.drained = cx.generation;
        self.request_after = cx.now;

        if self.group {
            // If this volume resumed, a write that depends on its next one could enter another volume's
            // snapshot.
            self.step = Step::AwaitingGroup(cx.now);
            self.paused_seq = window.last_seq();
            cx.dirty = true;
        } else {
            // The guest need not wait for the report: metad has known the next generation since it began the
            // seal.
            cx.generation.0 += 1;
            self.resume(cx, Step::Confirming);
        }
    }

    /// Enters a step in which writes are not paused.
    fn resume(&mut self, cx: &mut Context, next: Step) {
        if self.pauses_writes() {
            cx.notice(Notice::WritesPaused {
                generation: self.generation,
                span: cx.now.since(self.paused_at),
            });
        }
        self.step = next;
        cx.dirty = true;
    }

    /// Notices when the generations that an aborted seal left behind have drained. Until metad learns of
    /// that, the drives can neither free nor merge their extents, and every further aborted seal would add to
    /// them.
    pub fn check_undrained(&mut self, cx: &mut Context, window: &WriteWindow, flusher: &Flusher) {
        // A seal in progress drains the older generations along with its own.
        if self.step != Step::Idle {
            return;
        }
        let Some(up_to) = self.undrained_up_to else { return };

        let previous = Generation(cx.generation.0 - 1);
        if window.is_drained_up_to(previous) && flusher.all_flushed(cx, window, up_to) {
            self.drained = self.drained.max(previous);
            self.undrained_up_to = None;
            cx.dirty = true;
        }
    }

    /// Whether metad still considers a generation open that is drained.
    fn has_unreported_drain(&self, cx: &Context) -> bool {
        self.step == Step::Idle
            && cx.attached.views.first_unsealed() <= self.drained
            && self.drained_confirmed < self.drained
    }

    /// Reports a drained generation to metad, or requests the views, if either is due.
    pub fn contact_metad(&mut self, cx: &mut Context) {
        if self.requesting || cx.now < self.request_after || cx.phase >= Phase::Detaching {
            return;
        }

        let branch = cx.branch;
        let epoch = cx.epoch;
        let awaiting_group = self.awaiting_group_since().is_some();
        let report = if self.step == Step::Confirming || (awaiting_group && !self.reported) {
            Some(self.generation)
        } else if self.has_unreported_drain(cx) {
            Some(self.drained)
        } else {
            None
        };

        // The response to a report carries the views too. A group's member polls for them, so that a lost
        // notification cannot leave its guest paused.
        let request = match report {
            Some(generation) => MetaRequest::Sealed { branch, epoch, generation },
            None if self.refresh_wanted || awaiting_group || self.announced > cx.attached.views.index => {
                MetaRequest::Views { branch, epoch }
            }
            None => return,
        };

        cx.call_metad(MetaPurpose::Views(report), request);
        self.requesting = true;
        // `request_ended` sets the next time, unless an event during the request asks for an earlier one.
        self.request_after = Time::NEVER;
    }

    /// Asserts the module's invariants.
    pub fn check(&self, cx: &Context, window: &WriteWindow) {
        let seeded = Bug::SealMissesWrite.is_enabled();
        let drained = window.is_drained_up_to(self.drained);
        assert!(seeded || drained, "a drained generation has a write in flight");

        let stopped = self.awaiting_group_since().is_some() || cx.phase == Phase::Closed;
        assert!(stopped || cx.generation > self.drained, "the current generation is already drained");

        let nothing_sent = window.last_seq() == self.paused_seq;
        assert!(!self.pauses_writes() || nothing_sent, "a write was sent during the pause");
        assert!(self.pauses_writes() || self.paused.is_empty(), "writes are still paused after the pause");
    }
}

/// Whether a drain would take long, because the membership is changing or is about to, or because writes wait
/// for more replicas.
fn is_obstructed(cx: &Context, window: &WriteWindow) -> bool {
    let failing = |drive| !cx.peers.is_responsive(drive) || flushes_are_ignored(cx, drive);
    !cx.members.undecided().is_empty()
        || !cx.members.deficient().is_empty()
        || window.waits_for_replicas(cx)
        || cx.members.required_drives().any(failing)
}
