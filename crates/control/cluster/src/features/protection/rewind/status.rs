//! Describes the history of a volume, and warns of histories that are interrupted or may be shortened.

use super::commands::{history, rewind_window_ms};
use super::lookup::{group_members, histories_on};
use super::recorder::history_obstacle;
use crate::features::protection::plans;
use crate::registry::View;
use crate::stored::RewindPoint;
use errors::health_codes;
use proto::VolumeId;
use schedule::calendar::MINUTE;
use schema::v1::{self, HealthCheck};
use std::collections::BTreeSet;

/// More consecutive minutes than this without a point raise a warning.
const MISSED_MAX: u32 = 10;

/// Describes the history of a volume outside the trash. Returns `None` if it has none and is not meant to have one.
///
/// The list of members is not filtered for the caller.
pub(crate) fn history_view(view: &View, volume: VolumeId) -> Option<v1::RewindHistory> {
    let state = view.state;
    let mut ranges = Vec::new();
    let mut damaged = Vec::new();
    for (key, point) in history(state, volume) {
        add_minutes(&mut ranges, &point);
        if state.is_view_damaged(key) {
            add_minutes(&mut damaged, &point);
        }
    }
    let window_ms = rewind_window_ms(state, volume);
    if window_ms == 0 && ranges.is_empty() {
        return None;
    }
    let members = group_members(state, volume);
    let problem = interruption_of(view, volume).unwrap_or_default();
    Some(v1::RewindHistory { window_ms, ranges, damaged, members, problem, used: None })
}

/// Returns why a volume outside the trash is missing its minutes, if it is.
pub(crate) fn interruption_of(view: &View, volume: VolumeId) -> Option<String> {
    let state = view.state;
    if state.hold(volume).is_none() && view.features.rewind.recorder.missed_minutes(state, volume) <= 1 {
        return None;
    }
    history_obstacle(view.core, state, volume)
        .or_else(|| Some("the volume or another disk of its guest could not be flushed in time".into()))
}

fn add_minutes(ranges: &mut Vec<v1::MinuteRange>, point: &RewindPoint) {
    match ranges.last_mut() {
        Some(range) if range.last_ms + MINUTE == point.first_ms => range.last_ms = point.last_ms,
        _ => ranges.push(v1::MinuteRange { first_ms: point.first_ms, last_ms: point.last_ms }),
    }
}

/// Adds the warnings `REWIND_AT_RISK` and `REWIND_INTERRUPTED`.
pub(super) fn history_checks(view: &View, checks: &mut Vec<HealthCheck>) {
    let state = view.state;
    let recorder = &view.features.rewind.recorder;
    let mut warn = |code: &str, volumes: BTreeSet<VolumeId>, problem: &str, action: &str| {
        let guests = BTreeSet::from_iter(volumes.into_iter().map(|id| plans::guest_name(state, id)));
        for guest in guests.into_iter().filter(|name| !name.is_empty()) {
            let text = format!("The rewind history of {guest} {problem}");
            checks.push(HealthCheck::warning(code, text, action).incident(guest));
        }
    };
    let filling = state.drives().iter().filter(|(_, row)| row.fill.is_some());
    warn(
        health_codes::REWIND_AT_RISK,
        filling.flat_map(|(drive, _)| histories_on(state, *drive).into_keys()).collect(),
        "is shortened when space runs out",
        "clone the minutes that you still need, and free space or add drives",
    );
    warn(
        health_codes::REWIND_INTERRUPTED,
        recorder.volumes().filter(|id| recorder.missed_minutes(state, *id) > MISSED_MAX).collect(),
        "is not being recorded",
        "blockctl volume show VOLUME gives the reason",
    );
}
