//! Ends a session cleanly: drain, flush, detach.
//!
//! A session closes when its node requests that, or when it has no guest (a *maintenance* session) and no
//! work left. It *drains*, which means that it refuses new requests and waits for the others. It then
//! flushes, and asks metad to *detach* it from the volume. [`Closer`] leads it through these phases.
//!
//! Invariant: the session requests a *clean* detach only after every write is acknowledged and flushed on all
//! required drives. The next session then skips reconciliation, the search for writes that only some replicas
//! have. With an unflushed write, a power loss could make the replicas differ unnoticed. A close that takes
//! too long becomes an unclean detach, which loses nothing that was acknowledged.

use crate::context::{Context, Phase};
use crate::io::flush::Flusher;
use crate::io::window::WriteWindow;
use crate::rpc::{MetaPurpose, backoff};
use proto::bugs::Bug;
use proto::control::MetaRequest;
use proto::{Span, Time};

/// The time allowed for draining and flushing. The detach itself has no timeout, because a handover target
/// can continue only after a clean one. If only the target can reach metad, it takes the volume over by
/// itself.
const DRAIN_TIMEOUT: Span = Span::secs(8);
/// The time that a deferred close waits for recovery to finish.
const RECOVERY_TIMEOUT: Span = Span::secs(1);
/// A maintenance session closes after having no work for this long.
const IDLE_TIMEOUT: Span = Span::secs(1);
/// An idle maintenance session waits this long for a stale replica that is unreachable but not down.
const UNREACHABLE_TIMEOUT: Span = Span::secs(30);

/// The session's follow-up to a request to close.
#[derive(PartialEq, Eq)]
pub(crate) enum CloseAction {
    /// The drain has begun. Abort the resync attempts.
    AbortResyncs,
    /// An unclean detach has been sent. End the session.
    GiveUp,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Closer {
    drain_began: Time,
    /// When a close was requested that waits for recovery to finish.
    deferred_since: Option<Time>,
    /// The final flush has begun.
    flushing: bool,
    /// The request to detach is outstanding.
    detaching: bool,
    detach_after: Time,
    idle_since: Option<Time>,
}

impl Closer {
    pub fn is_flushing(&self) -> bool {
        self.flushing
    }

    /// Begins to close the session, unless it is already closing.
    pub fn close(&mut self, cx: &mut Context) -> Option<CloseAction> {
        match cx.phase {
            Phase::Serving => {
                self.drain_began = cx.now;
                cx.enter(Phase::Draining);
                Some(CloseAction::AbortResyncs)
            }
            Phase::Draining | Phase::Detaching | Phase::Closed => None,
            // An unclean detach would make the next session reconcile a branch that was never written to.
            _ if cx.attached.clean && cx.is_maintenance() => {
                self.deferred_since.get_or_insert(cx.now);
                None
            }
            // Recovery has not finished, so the replicas may still differ.
            _ => Some(detach_unclean(cx)),
        }
    }

    /// Carries out a deferred close once recovery has finished or has taken too long.
    pub fn close_if_deferred(&mut self, cx: &mut Context) -> Option<CloseAction> {
        let since = self.deferred_since?;
        if cx.phase == Phase::Serving {
            self.deferred_since = None;
            return self.close(cx);
        }
        if cx.is_recovering() && cx.now.since(since) > RECOVERY_TIMEOUT {
            return Some(detach_unclean(cx));
        }
        None
    }

    /// Closes a maintenance session that has run out of work. `busy` means that another part is working.
    pub fn close_if_idle(&mut self, cx: &mut Context, busy: bool) -> Option<CloseAction> {
        if busy {
            self.idle_since = None;
            return None;
        }
        let idle = cx.now.since(*self.idle_since.get_or_insert(cx.now));

        let may_return =
            |drive| cx.peers.is_reachable(drive) || (idle < UNREACHABLE_TIMEOUT && !cx.peers.is_down(drive));
        let work_left = cx.members.can_heal(cx.attached.settings.copies, may_return)
            || cx.members.required_drives().any(|drive| cx.members.census().has_in_doubt(&cx.peers, drive));
        if !work_left && idle >= IDLE_TIMEOUT { self.close(cx) } else { None }
    }

    /// Advances a close in progress. `drained` means that no request or operation is left.
    pub fn advance(
        &mut self,
        cx: &mut Context,
        window: &WriteWindow,
        flusher: &mut Flusher,
        drained: bool,
    ) -> Option<CloseAction> {
        if cx.phase == Phase::Draining && cx.now.since(self.drain_began) > DRAIN_TIMEOUT {
            return Some(detach_unclean(cx));
        }

        if cx.phase == Phase::Draining && drained && window.is_drained() {
            self.advance_final_flush(cx, window, flusher);
        }

        if cx.phase == Phase::Detaching && !self.detaching && cx.now >= self.detach_after {
            self.detaching = true;
            let request = MetaRequest::Detach { branch: cx.branch, epoch: cx.epoch, clean: true };
            cx.call_metad(MetaPurpose::Detach, request);
        }
        None
    }

    /// Demands a flush of all writes, and enters [`Phase::Detaching`] once it is complete.
    fn advance_final_flush(&mut self, cx: &mut Context, window: &WriteWindow, flusher: &mut Flusher) {
        if !self.flushing {
            self.flushing = true;
            cx.flush_dirty = true;
        }
        if Bug::CloseUnflushed.fires_if(|| !flusher.all_flushed(cx, window, window.last_seq())) {
            flusher.assume_flushed(cx, window.version(window.last_seq()));
        }

        // The required drives cover both outcomes of an undecided membership change, so there is no need to
        // wait for it.
        if !flusher.all_flushed(cx, window, window.last_seq()) {
            return;
        }

        flusher.raise_durable(cx, window);
        for drive in cx.members.required_drives().collect::<Vec<_>>() {
            cx.send_watermarks(drive);
        }
        cx.enter(Phase::Detaching);
    }

    /// Schedules another detach request after metad failed to process one.
    pub fn detach_failed(&mut self, now: Time) {
        self.detaching = false;
        self.detach_after = now + backoff(2);
    }
}

/// Tells metad that the session ends with writes that may be unfinished. The response is not awaited.
fn detach_unclean(cx: &mut Context) -> CloseAction {
    let request = MetaRequest::Detach { branch: cx.branch, epoch: cx.epoch, clean: false };
    cx.call_metad(MetaPurpose::Detach, request);
    CloseAction::GiveUp
}
