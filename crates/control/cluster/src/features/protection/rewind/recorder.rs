//! Decides when rewind points are recorded, extended and dropped.
//!
//! A built-in schedule begins each minute, and the recorder does the work within that minute. The schedule claims no
//! slots, which would cost a command per minute even without any history. The points show which minutes are recorded.
//!
//! Nothing here needs to survive a leader change. A minute that was missed is never made up for.
//!
//! # Invariants
//!
//! - Points are named by the wall clock, but expire by the uptime, so a wrong clock drops none.
//! - A group begins at most one seal per minute, because a seal that fails pauses its guests.
//! - A session's silence never extends a point. The group is sealed instead, or misses the minute.
//! - Recording never takes a volume from a guest.

use super::commands::{
    POINTS_PER_COMMAND, SEALED_WITHIN_MS, droppable_history, last_minute, rewind_window_ms,
};
use super::idle::{IdlePoll, Verdict};
use super::{Leader, View};
use crate::core::branches::seal::commands::GROUP_MAX;
use crate::core::calls::ids::ProposalKey;
use crate::core::leader::Core;
use crate::core::schedules::action::{Action, Run, Slot, WHOLE_CLUSTER};
use crate::features::protection::{plans, snapshots};
use crate::registry::Context;
use crate::state::MetaState;
use crate::stored::{HistoryDrop, HistoryExtend, HistoryRecord, IdleGroup, RecordHistory, ViewId};
use proto::{Epoch, Span, Time, VolumeId};
use schedule::Schedule;
use schedule::calendar::MINUTE;
use schema::rows::ScheduleRow;
use schema::v1::HoldKind;
use std::collections::BTreeMap;

/// No seal begins later in its minute than this, so that it can end in time.
const BEGIN_WITHIN_MS: u64 = SEALED_WITHIN_MS / 2;
/// How long a group waits for all its members. The others are then recorded without those that are not ready.
const GROUP_WAIT_MS: u64 = BEGIN_WITHIN_MS / 2;
const RETRY_INTERVAL: Span = Span::millis(100);
/// No point is proposed while this many commands of the leader are in flight, so that others do not queue behind them.
const IN_FLIGHT_MAX: usize = 128;
/// The longest time by which expiry is delayed. Each expiry sends every drive a retention list, so points go in batches.
const EXPIRY_DELAY_MAX_MS: u64 = 10 * MINUTE;

/// Gives a new cluster the schedule that begins each minute.
pub(super) fn add_schedule(state: &mut MetaState, at: u64) {
    let every_minute = Schedule::parse("* * * * *").expect("the text is valid");
    let id = state.put_schedule(ScheduleRow::new("rewind", vec![every_minute], &RecordHistory {}, at));
    // Minutes before `at` must be due too, because the clock may be set back.
    state.attach_schedule(0, id, WHOLE_CLUSTER);
}

impl Action for RecordHistory {
    type Owner = Leader;

    // With a wrong clock, points must still expire and missed minutes must be reported. `interruption` prevents new points.
    const NEEDS_TRUSTED_CLOCK: bool = false;

    fn run(&self, leader: &mut Leader, cx: &mut Context, slot: &Slot) -> Run {
        // The seals are left to `maintain`, so that the scheduled snapshots of this minute get theirs first.
        leader.recorder.plan_minute(cx, slot.slot_ms);
        Run::Done
    }
}

#[derive(Debug, Default)]
pub(super) struct Recorder {
    /// The start of the minute for which `due` was planned.
    minute_ms: Option<u64>,
    /// When to continue the work of that minute, or `None` if it is finished.
    next: Option<Time>,
    /// The groups that are neither extended nor being sealed, by their first member. A lone volume is a group of one.
    due: BTreeMap<VolumeId, Vec<VolumeId>>,
    /// For each volume that is meant to get points, the number of consecutive minutes that have begun without a point
    /// of the minute before.
    missed: BTreeMap<VolumeId, u32>,
    poll: IdlePoll,
    /// Whether expired points may remain in this minute.
    is_expiring: bool,
}

impl Recorder {
    pub(super) fn next_wake(&self) -> Time {
        self.next.unwrap_or(Time::NEVER)
    }

    /// Takes a session's answer about a point. `confirmed_in` is its epoch if the volume is unchanged.
    pub(super) fn answered(&mut self, now: Time, minute_ms: u64, point: View, confirmed_in: Option<Epoch>) {
        if self.poll.answered(minute_ms, point, confirmed_in) {
            self.next = Some(now);
        }
    }

    /// Notes that the group with this first member has begun its seal.
    pub(super) fn begun(&mut self, first: VolumeId) {
        self.due.remove(&first);
    }

    /// Returns for how many consecutive minutes the volume has had no point, or 0 once it has that of this minute.
    pub(super) fn missed_minutes(&self, state: &MetaState, volume: VolumeId) -> u32 {
        match self.missed.get(&volume) {
            Some(missed) if last_minute(state, volume) != self.minute_ms => *missed,
            _ => 0,
        }
    }

    /// Returns the volumes that are meant to get points.
    pub(super) fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.missed.keys().copied()
    }

    /// Works on the planned minute until every group has its point or it is too late.
    pub(super) fn maintain(&mut self, cx: &mut Context) {
        let state = cx.state;
        let Some(minute_ms) = self.minute_ms else { return };
        if cx.core.now < self.next_wake() {
            return;
        }
        if self.is_expiring && !cx.core.is_in_flight(ProposalKey::HistoryExpiry) {
            self.expire(cx);
        }
        // The clock may also have jumped out of the minute, in either direction.
        let is_in_time = (minute_ms..minute_ms + BEGIN_WITHIN_MS).contains(&cx.core.wall_ms);
        let mut due = std::mem::take(&mut self.due);
        due.retain(|_, members| {
            members
                .retain(|id| state.volumes().contains_key(id) && last_minute(state, *id) != Some(minute_ms));
            is_in_time && !members.is_empty()
        });
        self.record_due(cx, &due, minute_ms);
        let has_work = self.is_expiring || !due.is_empty();
        self.next = has_work.then_some(cx.core.now + RETRY_INTERVAL);
        self.due = due;
    }

    /// Begins a minute: finds the volumes that need a point, and forms their groups.
    fn plan_minute(&mut self, cx: &mut Context, minute_ms: u64) {
        let state = cx.state;
        self.minute_ms = Some(minute_ms);
        self.is_expiring = true;
        self.next = Some(cx.core.now);

        let known = std::mem::take(&mut self.missed);
        let mut groups = BTreeMap::<_, Vec<VolumeId>>::new();
        for &volume in state.volumes().keys() {
            if rewind_window_ms(state, volume) == 0 || state.hold(volume).is_some() {
                continue;
            }
            let is_current =
                last_minute(state, volume).is_some_and(|last| last.abs_diff(minute_ms) <= MINUTE);
            let missed = if is_current { 0 } else { known.get(&volume).unwrap_or(&0) + 1 };
            self.missed.insert(volume, missed);
            groups.entry(plans::guest_of(state, volume)).or_default().push(volume);
        }
        cx.core.proposed_with.retain(|volume, _| self.missed.contains_key(volume));
        let groups = groups.values().flat_map(|members| members.chunks(GROUP_MAX));
        self.due = groups.map(|members| (members[0], members.to_vec())).collect();
        for (node, query) in self.poll.ask(state, cx.core.now, minute_ms, self.due.values()) {
            cx.core.notify(node, query);
        }
    }

    /// Extends the points of the idle groups with one command, and seals the other groups.
    fn record_due(&self, cx: &mut Context, due: &BTreeMap<VolumeId, Vec<VolumeId>>, minute_ms: u64) {
        let state = cx.state;
        let mut groups = Vec::new();
        let mut room = POINTS_PER_COMMAND;
        for (&first, members) in due {
            if cx.core.is_in_flight(ProposalKey::HistoryRecord(first)) {
                continue;
            }
            let is_interrupted = members.iter().any(|volume| interruption(cx.core, state, *volume).is_some());
            match self.poll.verdict(state, cx.core.now, members) {
                Verdict::Extend(points) if !is_interrupted => {
                    // A group that does not fit waits for the next command, and must not be sealed.
                    let Some(left) = room.checked_sub(points.len()) else { continue };
                    room = left;
                    groups.push(IdleGroup { points });
                }
                // A leader that has begun late in the minute needs the remaining time for the seal.
                Verdict::AwaitAnswers if cx.core.wall_ms < minute_ms + GROUP_WAIT_MS => {}
                _ if cx.core.internal.len() < IN_FLIGHT_MAX => seal_group(cx, first, members, minute_ms),
                _ => {}
            }
        }
        if !groups.is_empty() && !self.poll.is_gathering(cx.core.now) {
            cx.core
                .propose_internal(ProposalKey::HistoryExtension, HistoryExtend { groups, minute_ms }.into());
        }
    }

    /// Drops as many expired points as fit into one command.
    fn expire(&mut self, cx: &mut Context) {
        let state = cx.state;
        let uptime_ms = cx.core.uptime_ms();
        let mut points = Vec::new();
        for &volume in state.volumes().keys().chain(state.trash().keys()) {
            let Some((_, oldest)) = droppable_history(state, volume).next() else { continue };
            let lifetime = lifetime_ms(state, volume);
            // With the margin, "24 hours ago" exists throughout the current minute.
            let age = lifetime + (lifetime / 2).min(MINUTE / 2);
            let is_due = oldest.uptime_ms + age + (lifetime / 10).min(EXPIRY_DELAY_MAX_MS) < uptime_ms;
            if is_due {
                let expired = droppable_history(state, volume)
                    .take_while(|(_, point)| point.uptime_ms + age < uptime_ms);
                let room = POINTS_PER_COMMAND - points.len();
                points.extend(expired.map(|(view, _)| ViewId::from(view)).take(room));
            }
        }
        self.is_expiring = points.len() == POINTS_PER_COMMAND;
        if !points.is_empty() {
            cx.core.propose_internal(
                ProposalKey::HistoryExpiry,
                HistoryDrop { points, ..HistoryDrop::default() }.into(),
            );
        }
    }
}

/// Proposes the points of a group. Members that are not ready are left out after [`GROUP_WAIT_MS`].
fn seal_group(cx: &mut Context, first: VolumeId, members: &[VolumeId], minute_ms: u64) {
    let state = cx.state;
    let mut heads = Vec::new();
    for &volume in members {
        let branch = state.volumes()[&volume].branch;
        let row = &state.branches()[&branch];
        if history_obstacle(cx.core, state, volume).is_some() {
            continue;
        }
        if cx.core.can_seal_now(state, branch) {
            heads.push(ViewId { branch, generation: row.generation });
        } else if row.session.is_none() && state.is_healthy(branch) {
            // After a crash, the replicas may differ until a session has reconciled them.
            cx.core.planner.want_session(branch, cx.core.now);
        }
    }
    if heads.is_empty() || (heads.len() < members.len() && cx.core.wall_ms < minute_ms + GROUP_WAIT_MS) {
        return;
    }
    for volume in members {
        cx.core.proposed_with.insert(*volume, first);
    }
    cx.core.propose_internal(ProposalKey::HistoryRecord(first), HistoryRecord { heads, minute_ms }.into());
}

/// Returns the reason why a volume outside the trash must not get a new point now.
pub(super) fn history_obstacle(core: &Core, state: &MetaState, volume: VolumeId) -> Option<String> {
    let branch = state.volumes()[&volume].branch;
    interruption(core, state, volume).or_else(|| snapshots::policy::obstacle(state, branch))
}

/// Returns the reason why such a volume gets no minute even if it is idle.
fn interruption(core: &Core, state: &MetaState, volume: VolumeId) -> Option<String> {
    let branch = state.volumes()[&volume].branch;
    let row = &state.branches()[&branch];
    let reason = if let Some(hold) = state.hold(volume) {
        return Some(format!("the volume is {}", hold.reason));
    } else if !core.clock_is_trusted(state) {
        core.clock_doubt()
    } else if state.is_paused() || state.has_frozen(volume) {
        // New points could neither expire nor give way.
        "the metadata was restored; see blockctl recovery review"
    } else if core.session_status(branch, row).is_some_and(|status| status.waiting.is_some()) {
        "the volume's I/O is blocked"
    } else {
        return None;
    };
    Some(reason.into())
}

/// Returns the age in milliseconds at which the volume's points expire.
fn lifetime_ms(state: &MetaState, volume: VolumeId) -> u64 {
    // A recall or the update of a standby may have to flatten the volume, and cannot wait for hours.
    let has_job = |branch| state.running_job(branch).is_some() && !state.is_consolidating(branch);
    let is_held_by_daemon = state.hold(volume).is_some_and(|hold| hold.kind() != HoldKind::Importing);
    let is_in_the_way = is_held_by_daemon && state.branches_of(volume).any(has_job);
    if is_in_the_way { 0 } else { plans::history_lifetime_ms(state, volume) }
}
