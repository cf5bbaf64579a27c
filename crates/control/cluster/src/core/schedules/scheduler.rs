//! Attempts the slots that are due, and repeats the attempts until each slot is claimed, done or replaced by the next.
//!
//! This is the leader's side of schedules. A schedule is *attached* to volumes, and has times called *slots* and an
//! *action* that a feature implements. An *attempt* calls that action, which usually proposes a command. The command
//! *claims* the slot in the replicated state, after which the slot is no longer due. The volumes of one guest are
//! attempted together.
//!
//! A *check* examines every attachment, and queues the slots that are due. It is repeated when the tables change or
//! the wall clock reaches another slot. A retry takes only its own slot from the queue, so it may be frequent.
//!
//! Nothing here needs to survive a leader change, because a slot is committed together with its effect.

use super::RunKey;
use super::action::{Run, Slot};
use super::due::{Due, due, is_in_service};
use crate::core::calls::ids::ProposalKey;
use crate::core::commands::answer::Response;
use crate::core::leader::Core;
use crate::core::tables::changelog::Change;
use crate::registry::{ActionType, Context, REGISTERED};
use crate::state::MetaState;
use proto::{LogIndex, ScheduleId, Span, Time, VolumeId};
use schema::refusal::AdminRefusal;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The longest time between checks.
const RECHECK_MS: u64 = 60_000;

/// After a check, the next one waits a millisecond for each this many attachments.
const RUNS_PER_MS: usize = 50;

/// The delay of a slot that waits for a trusted clock or for its earlier command. Neither normally takes long.
const POLL_INTERVAL: Span = Span::millis(100);

/// Runs an action on its feature, to which the core has no access.
type RunAction<'a> = dyn FnMut(&ActionType, &mut Context, &Slot) -> Run + 'a;

/// The latest attempt on one volume.
#[derive(Clone, Debug)]
struct Attempt {
    /// It is only compared for equality, because the clock can go back.
    slot_ms: u64,
    /// The key of the attempt's command, if it had one.
    proposal: ProposalKey,
    /// The earliest time for another attempt at this slot, or [`Time::NEVER`] if the slot is done.
    retry_at: Time,
    /// Why the attempt had to wait, or why its command was refused.
    reason: Option<String>,
}

#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    seen: LogIndex,
    /// The readings of the wall clock for which the latest check holds. It is empty once the tables have changed.
    checked_ms: Range<u64>,
    /// The earliest time of the next check.
    not_before: Time,
    /// The slots that the latest check has found due, by their first volume at that time.
    slots: BTreeMap<RunKey, Slot>,
    /// The keys of `slots`, by the time of their next attempt.
    queue: BTreeSet<(Time, RunKey)>,
    /// An entry outlasts the claim of its slot, so that a run which is aborted later still waits for its retry.
    attempts: BTreeMap<RunKey, Attempt>,
    next_wake: Time,
}

impl Core {
    /// Attempts the slots that are due.
    pub(crate) fn maintain_schedules(&mut self, state: &MetaState, run_action: &mut RunAction<'_>) {
        // The actions borrow the whole core.
        let mut scheduler = std::mem::take(&mut self.scheduler);
        scheduler.maintain(&mut Context { state, core: self }, run_action);
        self.scheduler = scheduler;
    }

    /// Describes why an attached schedule has not run although it is due, as far as the scheduler knows.
    pub(crate) fn late_reason(&self, state: &MetaState, (volume, id): RunKey) -> Option<String> {
        if action_of(state, id).needs_trusted_clock && !self.clock_is_trusted(state) {
            return Some(self.clock_doubt().into());
        }
        self.scheduler.attempts.get(&(volume, id))?.reason.clone()
    }
}

impl Scheduler {
    pub(crate) fn next_wake(&self) -> Time {
        self.next_wake
    }

    /// Takes the result of the command of a slot.
    pub(crate) fn applied(&mut self, key: RunKey, response: &Response) {
        let Response::Admin(Err(refusal)) = response else { return };
        // The slot has already run, or the schedule was detached. Neither makes it late.
        if matches!(refusal, AdminRefusal::Changed { .. }) {
            return;
        }
        let Some(slot) = self.slots.get(&key) else { return };
        for volume in &slot.volumes {
            if let Some(attempt) = self.attempts.get_mut(&(*volume, slot.schedule)) {
                attempt.reason = Some(refusal.failure().summary());
            }
        }
    }

    fn maintain(&mut self, cx: &mut Context, run_action: &mut RunAction<'_>) {
        let now = cx.core.now;
        let wall_ms = cx.core.wall_ms;
        self.notice_changes(cx.state);
        if !self.checked_ms.contains(&wall_ms) {
            // The queue may be outdated, so the retries wait for the check too.
            if now < self.not_before {
                self.next_wake = self.not_before;
                return;
            }
            self.not_before = now + Span::millis((cx.state.schedule_runs.len() / RUNS_PER_MS) as u64);
            self.check(cx.state, wall_ms);
        }

        // The list is fixed beforehand, so each slot gets one attempt however soon it asks for the next.
        let ready = Vec::from_iter(self.queue.iter().copied().take_while(|(at, _)| *at <= now));
        if !ready.is_empty() {
            let is_clock_trusted = cx.core.clock_is_trusted(cx.state);
            for (at, key) in ready {
                let retry_at = self.attempt(cx, key, is_clock_trusted, run_action);
                self.queue.remove(&(at, key));
                self.queue.insert((retry_at, key));
            }
        }

        let next_check = now + Span::millis(self.checked_ms.end.saturating_sub(wall_ms));
        let next_attempt = self.queue.first().map_or(Time::NEVER, |(at, _)| *at);
        self.next_wake = next_check.min(next_attempt);
    }

    /// Invalidates the latest check if a command has changed the schedules.
    fn notice_changes(&mut self, state: &MetaState) {
        let seen = std::mem::replace(&mut self.seen, state.applied());
        if seen == state.applied() {
            return;
        }

        let may_have_changed = match state.changes_after(seen) {
            Some(mut changes) => changes.any(|change| matches!(change, Change::Schedules)),
            // The change log has overflowed.
            None => true,
        };
        if may_have_changed {
            self.checked_ms = Range::default();
        }
    }

    /// Rebuilds the queue from the tables. It decodes no action.
    fn check(&mut self, state: &MetaState, wall_ms: u64) {
        self.attempts.retain(|key, _| state.schedule_runs.contains_key(key));
        let mut end_ms = wall_ms.saturating_add(RECHECK_MS);
        let mut groups = BTreeMap::<_, Vec<VolumeId>>::new();
        for &(volume, id) in state.schedule_runs.keys() {
            if !is_in_service(state, volume) {
                continue;
            }
            match due(state, (volume, id), wall_ms) {
                Due::Now { slot_ms, until_ms } => {
                    end_ms = end_ms.min(until_ms);
                    let is_done = self.retry_at((volume, id), slot_ms) == Time::NEVER;
                    if !is_done {
                        groups.entry((state.guest_of(volume), id, slot_ms)).or_default().push(volume);
                    }
                }
                Due::At { wall_ms: due_ms } => end_ms = end_ms.min(due_ms),
                Due::Never => {}
            }
        }
        self.checked_ms = wall_ms..end_ms;

        self.slots.clear();
        self.queue.clear();
        for ((_, schedule, slot_ms), volumes) in groups {
            let key = (volumes[0], schedule);
            let retries = volumes.iter().map(|volume| self.retry_at((*volume, schedule), slot_ms));
            let retry_at = retries.fold(Time::ZERO, Time::max);
            self.queue.insert((retry_at, key));
            self.slots.insert(key, Slot { schedule, slot_ms, volumes });
        }
    }

    /// Returns the earliest time for an attempt at this slot. The delay of another slot does not apply.
    fn retry_at(&self, key: RunKey, slot_ms: u64) -> Time {
        let attempt = self.attempts.get(&key).filter(|attempt| attempt.slot_ms == slot_ms);
        attempt.map_or(Time::ZERO, |attempt| attempt.retry_at)
    }

    /// Attempts a queued slot, and returns the time of its next attempt.
    fn attempt(
        &mut self,
        cx: &mut Context,
        key: RunKey,
        is_clock_trusted: bool,
        run_action: &mut RunAction<'_>,
    ) -> Time {
        let state = cx.state;
        let now = cx.core.now;
        let (first, id) = key;
        let action = action_of(state, id);
        if action.needs_trusted_clock && !is_clock_trusted {
            return now + POLL_INTERVAL;
        }
        let slot = self.slots.get_mut(&key).expect("every queued key has a slot");
        // A volume may have gone to the trash since the check.
        slot.volumes.retain(|volume| is_in_service(state, *volume));
        if slot.volumes.is_empty() {
            return Time::NEVER;
        }

        // The command of an earlier attempt may yet claim the slot.
        let mut earlier = slot.volumes.iter().filter_map(|volume| self.attempts.get(&(*volume, id)));
        if earlier.any(|attempt| cx.core.is_in_flight(attempt.proposal)) {
            return now + POLL_INTERVAL;
        }

        let proposal = ProposalKey::Schedule(first, id);
        let mut attempt = Attempt { slot_ms: slot.slot_ms, proposal, retry_at: Time::NEVER, reason: None };
        match run_action(action, cx, slot) {
            Run::Propose { op, retry } => {
                attempt.retry_at = now + retry;
                let is_proposed = cx.core.propose_internal(proposal, op.clone());
                if is_proposed {
                    (action.proposed)(cx, &op);
                }
            }
            Run::Wait { retry, reason } => {
                attempt.retry_at = now + retry;
                attempt.reason = reason;
            }
            Run::Done => {}
        }
        for volume in &slot.volumes {
            self.attempts.insert((*volume, id), attempt.clone());
        }
        attempt.retry_at
    }
}

fn action_of(state: &MetaState, id: ScheduleId) -> &'static ActionType {
    let action = &state.schedules[&id].action;
    REGISTERED.action(action).expect("the action was checked when the row was added or loaded")
}
