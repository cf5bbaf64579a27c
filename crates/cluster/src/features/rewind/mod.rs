//! Decides when rewind points are recorded and dropped, and finds the points of a minute. The replicated side is
//! `features/rewind/commands.rs`, and `features/volumes/clone/` carries out a rewind.
//!
//! Nothing here needs to survive a leader change. A minute that was missed is never made up for.
//!
//! # Invariants
//!
//! - Points are named by the wall clock, but expire by the uptime, so a wrong clock drops none.
//! - A group begins at most one seal per minute, because a seal that fails pauses its guests.
//! - A session's silence never extends a point. The group is sealed instead, or misses the minute.
//! - Recording never takes a volume from a guest.

pub mod commands;
mod guards;
mod idle;
mod status;
#[cfg(test)]
mod tests;

use crate::core::calls::admin::SnapshotName;
use crate::core::calls::ids::ProposalKey;
use crate::core::calls::lookup::{find_snapshot, find_volume};
use crate::core::commands::command::Op;
use crate::features::rewind::commands::{GROUP_MAX, POINTS_PER_COMMAND, SEALED_WITHIN_MS};
use crate::features::rewind::idle::Verdict;
use crate::service::Service;
use crate::state::MetaState;
use errors::{ErrorCode, Failure};
use idle::IdlePoll;
use proto::text::{abbreviate, format_date, format_minute, parse_date};
use proto::{BranchId, DriveId, Epoch, Generation, Span, Time, VolumeId};
use schedule::calendar::MINUTE;
use schema::refusal::AdminRefusal;
use std::collections::{BTreeMap, BTreeSet};

type View = (BranchId, Generation);

#[derive(Debug, Default)]
pub(crate) struct Recorder {
    /// The start of the minute for which `due` was planned.
    minute_ms: Option<u64>,
    /// `None` while no volume keeps a history.
    next: Option<Time>,
    /// The groups that are neither extended nor being sealed, by their first member. A lone volume is a group of one.
    due: BTreeMap<VolumeId, Vec<VolumeId>>,
    /// The volumes that are meant to get points.
    volumes: BTreeMap<VolumeId, Recording>,
    poll: IdlePoll,
    /// Whether expired points may remain in this minute.
    is_expiring: bool,
}

impl Recorder {
    pub(crate) fn next_wake(&self) -> Time {
        self.next.unwrap_or(Time::NEVER)
    }

    /// Takes a session's answer about a point. `confirmed_in` is its epoch if the volume is unchanged.
    pub(crate) fn answered(&mut self, now: Time, minute_ms: u64, point: View, confirmed_in: Option<Epoch>) {
        if self.poll.answered(minute_ms, point, confirmed_in) {
            self.next = Some(now);
        }
    }

    /// Notes that the group with this first member has begun its seal.
    pub(crate) fn begun(&mut self, first: VolumeId) {
        self.due.remove(&first);
    }
}

#[derive(Debug, Default)]
struct Recording {
    /// The first member of the group with which the volume was last proposed.
    proposed_with: Option<VolumeId>,
    /// The number of consecutive minutes that have begun without a point of the minute before.
    missed: u32,
}

/// Returns the volumes whose history uses the drive and may be dropped, each with the uptime of its oldest point.
pub(crate) fn histories_on(state: &MetaState, drive: DriveId) -> BTreeMap<VolumeId, u64> {
    let branches = state.branches_on(drive).into_iter().flat_map(|branches| branches.keys());
    branches
        .filter(|branch| state.points_of(**branch).next().is_some())
        .map(|branch| state.branches()[branch].volume)
        .filter_map(|volume| Some((volume, state.droppable_history(volume).next()?.1.uptime_ms)))
        .collect()
}

/// Looks up the source of a clone, which is a snapshot or a minute. The name of a snapshot has no colon.
pub(crate) fn find_source(state: &MetaState, volume: &str, word: &str) -> Result<View, AdminRefusal> {
    let minute = word.split_once('~').map_or(word, |(minute, _)| minute);
    match parse_date(minute).ok().filter(|_| minute.contains(':')) {
        Some(minute_ms) if minute != word => find_reading(state, volume, minute_ms, word),
        Some(minute_ms) => Ok(find_point(state, volume, minute_ms)?.1),
        None => Ok(find_snapshot(state, &SnapshotName { volume: volume.into(), snapshot: word.into() })?.0),
    }
}

/// Looks up the point of each volume for a minute, and checks that all are from one instant.
pub(crate) fn find_points(
    state: &MetaState,
    names: &[String],
    minute_ms: u64,
) -> Result<Vec<(VolumeId, View)>, AdminRefusal> {
    if !(1..=GROUP_MAX).contains(&names.len()) || BTreeSet::from_iter(names).len() != names.len() {
        return Err(AdminRefusal::BadGroup { max: GROUP_MAX as u64 });
    }
    let points =
        names.iter().map(|name| find_point(state, name, minute_ms)).collect::<Result<Vec<_>, _>>()?;
    if state.are_one_instant(&Vec::from_iter(points.iter().map(|(_, view)| *view))) {
        return Ok(points);
    }
    let message =
        format!("Volumes {} were not captured together at {}", abbreviate(names), format_minute(minute_ms));
    Err(Failure::new(ErrorCode::NOT_CAPTURED_TOGETHER, message)
        .cause("they were not in one rewind group at that time")
        .fix("rewind each volume by itself; for the future, set the same rewind_group on all of them")
        .into())
}

/// Returns the points of a minute, oldest first. There are several if the clock was set back and has repeated it.
fn readings(state: &MetaState, volume: VolumeId, minute_ms: u64) -> Vec<View> {
    let points =
        state.history(volume).filter(|(_, point)| (point.first_ms..=point.last_ms).contains(&minute_ms));
    points.map(|(view, _)| view).collect()
}

/// Names one point of a repeated minute. Unlike an ordinal number, the name keeps its meaning when a point expires.
fn reading_name(minute_ms: u64, (branch, generation): View) -> String {
    format!("{}~{}.{}", format_minute(minute_ms), branch.0, generation.0)
}

fn find_reading(state: &MetaState, name: &str, minute_ms: u64, word: &str) -> Result<View, AdminRefusal> {
    let views = readings(state, find_volume(state, name)?, minute_ms);
    views.into_iter().find(|view| reading_name(minute_ms, *view) == word).ok_or_else(|| {
        Failure::new(ErrorCode::NO_REWIND_POINT, format!("Volume {name} has no state {word}"))
            .fix(format!("choose a minute or a snapshot from: blockctl volume show {name}"))
            .into()
    })
}

fn ambiguous(name: &str, minute_ms: u64, views: &[View]) -> AdminRefusal {
    let sources =
        Vec::from_iter(views.iter().map(|view| format!("{name}@{}", reading_name(minute_ms, *view))));
    let message = format!("Volume {name} has {} states of {}", views.len(), format_minute(minute_ms));
    Failure::new(ErrorCode::AMBIGUOUS_MINUTE, message)
        .cause(format!(
            "the cluster's clock was set back. The states are, oldest first: {}",
            abbreviate(&sources)
        ))
        .fix("choose another minute, or clone one of these states: blockctl volume clone STATE NEW-NAME")
        .into()
}

fn find_point(state: &MetaState, name: &str, minute_ms: u64) -> Result<(VolumeId, View), AdminRefusal> {
    let volume = find_volume(state, name)?;
    if !minute_ms.is_multiple_of(MINUTE) {
        let message = format!("Volume {name} has no state of {}", format_date(minute_ms));
        return Err(Failure::new(ErrorCode::NO_REWIND_POINT, message).fix("give a whole minute").into());
    }
    match &readings(state, volume, minute_ms)[..] {
        [] => {}
        [view] => return Ok((volume, *view)),
        views => return Err(ambiguous(name, minute_ms, views)),
    }
    let before = state.history(volume).map(|(_, point)| point.last_ms).filter(|ms| *ms < minute_ms).max();
    let after = state.history(volume).map(|(_, point)| point.first_ms).filter(|ms| *ms > minute_ms).min();
    let cause = match (before.map(format_minute), after.map(format_minute)) {
        (Some(before), Some(after)) => format!("its history has a gap between {before} and {after}"),
        (Some(before), None) => format!("its history ends at {before}"),
        (None, Some(after)) => format!("its history begins at {after}"),
        (None, None) if state.rewind_window_ms(volume) == 0 => "its property rewind is not set".into(),
        (None, None) => "its history is empty".into(),
    };
    let message = format!("Volume {name} has no state of {}", format_minute(minute_ms));
    Err(Failure::new(ErrorCode::NO_REWIND_POINT, message)
        .cause(cause)
        .fix(format!("choose a minute or a snapshot from: blockctl volume show {name}"))
        .into())
}

/// No seal begins later in its minute than this, so that it can end in time.
const BEGIN_WITHIN_MS: u64 = SEALED_WITHIN_MS / 2;
/// How long a group waits for all its members. The others are then recorded without those that are not ready.
const GROUP_WAIT_MS: u64 = BEGIN_WITHIN_MS / 2;
const RETRY_INTERVAL: Span = Span::millis(100);
/// No point is proposed while this many commands of the leader are in flight, so that others do not queue behind them.
const IN_FLIGHT_MAX: usize = 128;
/// The longest time by which expiry is delayed. Each expiry sends every drive a retention list, so points go in batches.
const EXPIRY_DELAY_MAX_MS: u64 = 10 * MINUTE;

/// Returns the age in milliseconds at which the volume's points expire.
fn lifetime_ms(state: &MetaState, volume: VolumeId) -> u64 {
    // A recall or the update of a standby may have to flatten the volume, and cannot wait for hours.
    let has_job = |branch| state.running_job(branch).is_some() && !state.is_consolidating(branch);
    let is_held_by_daemon = state.hold(volume).is_some_and(|hold| hold.kind != "importing");
    let is_in_the_way = is_held_by_daemon && state.branches_of(volume).any(has_job);
    if is_in_the_way { 0 } else { state.rewind_window_ms(volume) }
}

impl Service {
    pub(crate) fn maintain_history(&mut self, state: &MetaState) {
        let elapsed_ms = self.wall_ms % MINUTE;
        let minute_ms = self.wall_ms - elapsed_ms;
        if self.recorder.minute_ms.replace(minute_ms) != Some(minute_ms) {
            self.plan_minute(state, minute_ms);
            self.recorder.is_expiring = true;
        } else if self.now < self.recorder.next_wake() {
            return;
        }
        if self.recorder.is_expiring && !self.is_in_flight(ProposalKey::HistoryExpiry) {
            self.expire_history(state);
        }
        let mut due = std::mem::take(&mut self.recorder.due);
        due.retain(|_, members| {
            members
                .retain(|id| state.volumes().contains_key(id) && state.last_minute(*id) != Some(minute_ms));
            elapsed_ms < BEGIN_WITHIN_MS && !members.is_empty()
        });
        self.record_due(state, &due, minute_ms);
        self.recorder.next = if self.recorder.is_expiring || !due.is_empty() {
            Some(self.now + RETRY_INTERVAL)
        } else {
            (!self.recorder.volumes.is_empty()).then_some(self.now + Span::millis(MINUTE - elapsed_ms))
        };
        self.recorder.due = due;
    }

    /// Finds the volumes that need a point, and forms their groups.
    fn plan_minute(&mut self, state: &MetaState, minute_ms: u64) {
        let mut known = std::mem::take(&mut self.recorder.volumes);
        let mut groups = BTreeMap::<_, Vec<VolumeId>>::new();
        for &volume in state.volumes().keys() {
            if state.rewind_window_ms(volume) == 0 || state.hold(volume).is_some() {
                continue;
            }
            let mut recording = known.remove(&volume).unwrap_or_default();
            let is_current = state.last_minute(volume).is_some_and(|last| last.abs_diff(minute_ms) <= MINUTE);
            recording.missed = if is_current { 0 } else { recording.missed + 1 };
            self.recorder.volumes.insert(volume, recording);
            groups.entry(state.rewind_group(volume).ok_or(volume)).or_default().push(volume);
        }
        let groups = groups.values().flat_map(|members| members.chunks(GROUP_MAX));
        self.recorder.due = groups.map(|members| (members[0], members.to_vec())).collect();
        for (node, query) in self.recorder.poll.ask(state, self.now, minute_ms, self.recorder.due.values()) {
            self.notify(node, query);
        }
    }

    /// Extends the points of the idle groups with one command, and seals the other groups.
    fn record_due(&mut self, state: &MetaState, due: &BTreeMap<VolumeId, Vec<VolumeId>>, minute_ms: u64) {
        let mut groups = Vec::new();
        let mut room = POINTS_PER_COMMAND;
        for (&first, members) in due {
            if self.is_in_flight(ProposalKey::HistoryRecord(first)) {
                continue;
            }
            let is_interrupted = members.iter().any(|volume| self.interruption(state, *volume).is_some());
            match self.recorder.poll.verdict(state, self.now, members) {
                Verdict::Extend(points) if !is_interrupted => {
                    // A group that does not fit waits for the next command, and must not be sealed.
                    let Some(left) = room.checked_sub(points.len()) else { continue };
                    room = left;
                    groups.push(points);
                }
                // A leader that has begun late in the minute needs the remaining time for the seal.
                Verdict::AwaitAnswers if self.wall_ms < minute_ms + GROUP_WAIT_MS => {}
                _ if self.internal.len() < IN_FLIGHT_MAX => self.seal_group(state, first, members, minute_ms),
                _ => {}
            }
        }
        if !groups.is_empty() && !self.recorder.poll.is_gathering(self.now) {
            self.propose_internal(ProposalKey::HistoryExtension, Op::HistoryExtend { groups, minute_ms });
        }
    }

    fn seal_group(&mut self, state: &MetaState, first: VolumeId, members: &[VolumeId], minute_ms: u64) {
        let mut heads = Vec::new();
        for &volume in members {
            let branch = state.volumes()[&volume].branch;
            let row = &state.branches()[&branch];
            if self.history_obstacle(state, volume).is_some() {
                continue;
            }
            if self.can_seal_now(state, branch) {
                heads.push((branch, row.generation));
            } else if row.session.is_none() && state.is_healthy(branch) {
                // After a crash, the replicas may differ until a session has reconciled them.
                self.planner.want_session(branch, self.now);
            }
        }
        if heads.is_empty() || (heads.len() < members.len() && self.wall_ms < minute_ms + GROUP_WAIT_MS) {
            return;
        }
        for volume in members {
            self.recorder.volumes.entry(*volume).or_default().proposed_with = Some(first);
        }
        self.propose_internal(ProposalKey::HistoryRecord(first), Op::HistoryRecord { heads, minute_ms });
    }

    /// Returns the reason why a volume outside the trash must not get a new point now.
    fn history_obstacle(&self, state: &MetaState, volume: VolumeId) -> Option<String> {
        let branch = state.volumes()[&volume].branch;
        self.interruption(state, volume)
            .or_else(|| crate::features::snapshots::policy::obstacle(state, branch))
    }

    /// Returns the reason why such a volume gets no minute even if it is idle.
    fn interruption(&self, state: &MetaState, volume: VolumeId) -> Option<String> {
        let branch = state.volumes()[&volume].branch;
        let row = &state.branches()[&branch];
        let reason = if let Some(hold) = state.hold(volume) {
            return Some(format!("the volume is {}", hold.reason));
        } else if !self.clock_is_trusted(state) {
            "the metad leader's clock differs from the nodes' clocks"
        } else if state.is_paused() || state.has_frozen(volume) {
            // New points could neither expire nor give way.
            "the metadata was restored; see blockctl recovery review"
        } else if self.session_status(branch, row).is_some_and(|status| status.waiting.is_some()) {
            "the volume's I/O is blocked"
        } else {
            return None;
        };
        Some(reason.into())
    }

    /// Returns whether a point of the branch is proposed or being sealed. Any other seal would be refused meanwhile.
    pub(crate) fn is_recording(&self, state: &MetaState, branch: BranchId) -> bool {
        let row = &state.branches()[&branch];
        let first = self.recorder.volumes.get(&row.volume).and_then(|recording| recording.proposed_with);
        first.is_some_and(|first| self.is_in_flight(ProposalKey::HistoryRecord(first)))
            || row.sealing.is_some_and(|seal| state.is_rewind_point((branch, seal.generation)))
    }

    /// Drops as many expired points as fit into one command.
    fn expire_history(&mut self, state: &MetaState) {
        let uptime_ms = self.uptime_ms();
        let mut points = Vec::new();
        for &volume in state.volumes().keys().chain(state.trash().keys()) {
            let Some((_, oldest)) = state.droppable_history(volume).next() else { continue };
            let lifetime = lifetime_ms(state, volume);
            // With the margin, "24 hours ago" exists throughout the current minute.
            let age = lifetime + (lifetime / 2).min(MINUTE / 2);
            let is_due = oldest.uptime_ms + age + (lifetime / 10).min(EXPIRY_DELAY_MAX_MS) < uptime_ms;
            if is_due {
                let expired = state
                    .droppable_history(volume)
                    .take_while(|(_, point)| point.uptime_ms + age < uptime_ms);
                let room = POINTS_PER_COMMAND - points.len();
                points.extend(expired.map(|(view, _)| view).take(room));
            }
        }
        self.recorder.is_expiring = points.len() == POINTS_PER_COMMAND;
        if !points.is_empty() {
            self.propose_internal(ProposalKey::HistoryExpiry, Op::HistoryDrop { points, for_drive: None });
        }
    }
}
