//! Decides when rewind points are recorded and dropped, and finds the points of a minute. The replicated side is
//! `state/apply/rewind.rs`, and `clone/` carries out a rewind.
//!
//! Nothing here needs to survive a leader change. A minute that was missed is never made up for.
//!
//! # Invariants
//!
//! - Points are named by the wall clock, but expire by the uptime, so a wrong clock drops none.
//! - A group begins at most one seal per minute, because a seal that fails pauses its guests.
//! - A session's silence never extends a point. The group is sealed instead, or misses the minute.
//! - Recording never takes a volume from a guest.

mod driver;
mod idle;
mod status;

use crate::admin::SnapshotName;
use crate::lookup::{find_snapshot, find_volume};
use errors::{ErrorCode, Failure};
use idle::IdlePoll;
use meta::rewind::GROUP_MAX;
use meta::{AdminRefusal, MetaState};
use proto::text::{abbreviate, format_date, format_minute, parse_date};
use proto::{BranchId, DriveId, Epoch, Generation, Time, VolumeId};
use schedule::calendar::MINUTE;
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
