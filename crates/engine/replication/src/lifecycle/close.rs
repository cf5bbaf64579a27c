//! Ends a session cleanly: drain, flush, detach.
//!
//! Invariant: the session requests a clean detach only after every write is acknowledged and flushed on all
//! required drives. The next session can then skip reconciliation. A close that takes too long becomes an
//! unclean detach, which loses nothing that was acknowledged.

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
    detaching: bool,
    detach_after: Time,
    idle_since: Option<Time>,
}

impl Closer {
    pub fn is_flushing(&self) -> bool {
        self.flushing
    }

    pub fn close(&mut self, cx: &mut Context) -> Option<CloseAction> {
        match cx.phase {
            Phase::Serving => {
                self.drain_began = cx.now;
                cx.enter(Phase::Draining);
                return Some(CloseAction::AbortResyncs);
            }
            Phase::Draining | Phase::Detaching | Phase::Closed => {}
            // An unclean detach would make the next session reconcile a branch that was never written to.
            _ if cx.attached.clean && cx.is_maintenance() => _ = self.deferred_since.get_or_insert(cx.now),
            _ => return Some(detach_unclean(cx)),
        }
        None
    }

    /// Carries out a deferred close once recovery has finished or has taken too long.
    pub fn close_if_deferred(&mut self, cx: &mut Context) -> Option<CloseAction> {
        let since = self.deferred_since?;
        if cx.phase == Phase::Serving {
            self.deferred_since = None;
            return self.close(cx);
        }
        (cx.is_recovering() && cx.now.since(since) > RECOVERY_TIMEOUT).then(|| detach_unclean(cx))
    }

    /// Closes a maintenance session that has run out of work. `busy` means that another part is working.
    pub fn close_if_idle(&mut self, cx: &mut Context, busy: bool) -> Option<CloseAction> {
        self.idle_since = (!busy).then(|| self.idle_since.unwrap_or(cx.now));
        let idle = cx.now.since(self.idle_since?);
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
            cx.flush_dirty |= !std::mem::replace(&mut self.flushing, true);
            if Bug::CloseUnflushed.fires_if(|| !flusher.all_flushed(cx, window, window.last_seq())) {
                flusher.assume_flushed(cx, window.version(window.last_seq()));
            }
            // The required drives cover both outcomes of an undecided change, so there is no need to wait for
            // it.
            if flusher.all_flushed(cx, window, window.last_seq()) {
                flusher.raise_durable(cx, window);
                for drive in cx.members.required_drives().collect::<Vec<_>>() {
                    cx.send_watermarks(drive);
                }
                cx.enter(Phase::Detaching);
            }
        }
        if cx.phase == Phase::Detaching && !self.detaching && cx.now >= self.detach_after {
            self.detaching = true;
            request_detach(cx, true);
        }
        None
    }

    /// Schedules another detach request after metad failed to process one.
    pub fn detach_failed(&mut self, now: Time) {
        self.detaching = false;
        self.detach_after = now + backoff(2);
    }
}

fn request_detach(cx: &mut Context, clean: bool) {
    cx.call_metad(MetaPurpose::Detach, MetaRequest::Detach { branch: cx.branch, epoch: cx.epoch, clean });
}

fn detach_unclean(cx: &mut Context) -> CloseAction {
    request_detach(cx, false);
    CloseAction::GiveUp
}
