//! Finds the points of a minute, and the histories that occupy a drive.

use super::View;
use super::commands::{droppable_history, history, rewind_window_ms};
use crate::core::calls::lookup::{find_snapshot, find_volume};
use crate::features::protection::plans;
use crate::state::MetaState;
use errors::{ErrorCode, Failure};
use proto::text::{abbreviate, format_date, format_minute, parse_date};
use proto::{DriveId, VolumeId};
use schedule::calendar::MINUTE;
use schema::refusal::AdminRefusal;
use schema::v1::SnapshotName;
use std::collections::BTreeMap;

/// Returns the volumes whose history uses the drive and may be dropped, each with the uptime of its oldest point.
pub(crate) fn histories_on(state: &MetaState, drive: DriveId) -> BTreeMap<VolumeId, u64> {
    let branches = state.branches_on(drive).into_iter().flat_map(|branches| branches.keys());
    branches
        .filter(|branch| state.points_of(**branch).next().is_some())
        .map(|branch| state.branches()[branch].volume)
        .filter_map(|volume| Some((volume, droppable_history(state, volume).next()?.1.uptime_ms)))
        .collect()
}

/// Looks up the source of a clone, which is a snapshot or a minute. The name of a snapshot has no colon.
pub(crate) fn find_source(state: &MetaState, volume: &str, word: &str) -> Result<View, AdminRefusal> {
    let minute = word.split_once('~').map_or(word, |(minute, _)| minute);
    match parse_date(minute).ok().filter(|_| minute.contains(':')) {
        Some(minute_ms) if minute != word => find_reading(state, volume, minute_ms, word),
        Some(minute_ms) => find_point(state, volume, minute_ms),
        None => Ok(find_snapshot(state, &SnapshotName { volume: volume.into(), snapshot: word.into() })?.0),
    }
}

/// Returns the names of the disks that are recorded with `volume`, unless it is alone. They are all in its project.
pub(super) fn group_members(state: &MetaState, volume: VolumeId) -> Vec<String> {
    let mut disks =
        plans::guest_of(state, volume).map(|guest| plans::disks_of(state, &guest)).unwrap_or_default();
    disks.retain(|id| state.hold(*id).is_none());
    if disks.len() < 2 {
        return Vec::new();
    }
    disks.iter().map(|id| state.volumes()[id].name.clone()).collect()
}

/// Returns the points of a minute, oldest first. There are several if the clock was set back and has repeated it.
fn readings(state: &MetaState, volume: VolumeId, minute_ms: u64) -> Vec<View> {
    let points =
        history(state, volume).filter(|(_, point)| (point.first_ms..=point.last_ms).contains(&minute_ms));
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
            .fix(format!("choose a minute or a snapshot from: blockctl timeline {name}"))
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

fn find_point(state: &MetaState, name: &str, minute_ms: u64) -> Result<View, AdminRefusal> {
    let volume = find_volume(state, name)?;
    if !minute_ms.is_multiple_of(MINUTE) {
        let message = format!("Volume {name} has no state of {}", format_date(minute_ms));
        return Err(Failure::new(ErrorCode::NO_REWIND_POINT, message).fix("give a whole minute").into());
    }
    match &readings(state, volume, minute_ms)[..] {
        [] => {}
        [view] => return Ok(*view),
        views => return Err(ambiguous(name, minute_ms, views)),
    }
    let before = history(state, volume).map(|(_, point)| point.last_ms).filter(|ms| *ms < minute_ms).max();
    let after = history(state, volume).map(|(_, point)| point.first_ms).filter(|ms| *ms > minute_ms).min();
    let cause = match (before.map(format_minute), after.map(format_minute)) {
        (Some(before), Some(after)) => format!("its history has a gap between {before} and {after}"),
        (Some(before), None) => format!("its history ends at {before}"),
        (None, Some(after)) => format!("its history begins at {after}"),
        (None, None) if rewind_window_ms(state, volume) == 0 => "no plan gives it a rewind history".into(),
        (None, None) => "its history is empty".into(),
    };
    let message = format!("Volume {name} has no state of {}", format_minute(minute_ms));
    Err(Failure::new(ErrorCode::NO_REWIND_POINT, message)
        .cause(cause)
        .fix(format!("choose a minute or a snapshot from: blockctl timeline {name}"))
        .into())
}
