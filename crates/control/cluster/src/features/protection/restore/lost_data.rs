//! Tells the administrator which data a volume has lost, and the best way back. `core/recovery/damage` finds the losses.

use super::timeline;
use crate::core::recovery::verify::stores;
use crate::registry::View;
use crate::state::MetaState;
use errors::health_codes;
use proto::control::damage::BadRun;
use proto::limits::BLOCK;
use proto::names::project_of;
use proto::text::{abbreviate, count, format_date, format_size, list, text_if};
use proto::{BranchId, VolumeId};
use schema::v1::{
    Health, HealthCheck, LostData, LostRange, PointKind, ProblemSubject, Relative, SnapshotPurpose,
};
use std::collections::BTreeSet;

/// The number of ranges that a sentence names.
const RANGES_NAMED: usize = 3;

/// Describes the losses of a volume outside the trash, unless it and its earlier states have none.
pub(crate) fn describe(view: &View, id: VolumeId) -> Option<LostData> {
    let state = view.state;
    let volume = state.volumes().get(&id)?;
    let branches =
        Vec::from_iter(state.damage().keys().copied().filter(|branch| state.branches()[branch].volume == id));
    if branches.is_empty() {
        return None;
    }
    let snapshots = state.snapshots_of(id).filter(|(key, _)| state.is_view_damaged(*key));
    let is_current = |branch: BranchId, run: &BadRun| branch == volume.branch && run.is_current();
    let mut lost = LostData {
        ranges: ranges(state, &branches, is_current),
        earlier_ranges: ranges(state, &branches, |branch, run| !is_current(branch, run)),
        snapshots: snapshots.map(|(_, row)| format!("{}@{}", volume.name, row.name)).collect(),
        rewind_points: state.history(id).filter(|(key, _)| state.is_view_damaged(*key)).count() as u64,
        advice: String::new(),
    };
    lost.advice = match snapshot_advice(state, id) {
        _ if !lost.ranges.is_empty() => way_back(view, id),
        Some(advice) => advice,
        None if lost.rewind_points > 0 => {
            "the volume itself is readable, and the points expire by themselves".to_owned()
        }
        None => return None,
    };
    // A region may contain intact data, so the administrator must check it before giving it up.
    if lost.ranges.iter().chain(&lost.earlier_ranges).all(|range| range.partial) {
        lost.advice =
            format!("scrub the volume's drives to confirm the loss; if it remains, {}", lost.advice);
    }
    let mut down = state.drives_down().into_iter();
    let may_have_copy = |drive, branch| stores(state, drive, branch) || state.has_garbage_of(drive, branch);
    if down.any(|drive| branches.iter().any(|branch| may_have_copy(drive, *branch))) {
        let bring_back = state.bring_back_advice();
        lost.advice = format!("{bring_back}, which may have a copy; otherwise {}", lost.advice);
    } else if !view.core.drives_keeping(state, &BTreeSet::from_iter(branches)).is_empty() {
        // Overwriting the blocks would destroy what the next read-back may repair.
        lost.advice = format!(
            "wait while blockd tries to read an old copy that it keeps; if that fails, {}",
            lost.advice
        );
    }
    Some(lost)
}

/// Says what to do about one of the volume's damaged snapshots. The users' own come first, because they are errors.
fn snapshot_advice(state: &MetaState, id: VolumeId) -> Option<String> {
    let damaged = state.snapshots_of(id).filter(|(key, _)| state.is_view_damaged(*key));
    let (key, row) = damaged
        .min_by_key(|(_, row)| (!row.purpose().uses_quota(), row.purpose() != SnapshotPurpose::Safety))?;
    let name = state.snapshot_name(key.0, key.1);
    // The members of the volume's project read this text too.
    let clones = Vec::from_iter(state.clones_of(key).into_iter().map(|clone| {
        let is_foreign = project_of(&clone.name) != project_of(&name);
        let shown = if is_foreign { Relative::outside_project() } else { clone };
        shown.to_string()
    }));
    let obstacle = if row.purpose() == SnapshotPurpose::Safety {
        "may be the only copy of the writes that were undone, so keep it while you might need them".to_owned()
    } else if !clones.is_empty() {
        format!("must stay until its clones are flattened or purged: {}", abbreviate(&clones))
    } else if let Some(until_ms) = row.protected_until(state.header().clock.wall_ms(), state.uptime_ms()) {
        format!("is protected until {}", format_date(until_ms))
    } else if row.purpose() == SnapshotPurpose::Backup {
        "is deleted automatically once no backup needs it".to_owned()
    } else {
        return Some(format!(
            "snapshots cannot be repaired, but their other blocks are readable; copy what you need, and then run: \
             blockctl snapshot delete {name}"
        ));
    };
    Some(format!("the volume itself is readable; {name} {obstacle}; see blockctl snapshot show {name}"))
}

/// Returns the end of the advice for a volume without a recent intact state.
pub(super) fn other_options(name: &str) -> String {
    format!("; for other options, run: blockctl timeline {name}")
}

/// Converts the selected runs and regions to byte ranges, and joins those that touch. The regions come first.
fn ranges(
    state: &MetaState,
    branches: &[BranchId],
    select: impl Fn(BranchId, &BadRun) -> bool,
) -> Vec<LostRange> {
    let mut ranges = Vec::new();
    for &branch in branches {
        let geometry = state.branches()[&branch].geometry;
        for (runs, partial) in [(state.lost_runs(branch), false), (state.lost_regions(branch), true)] {
            ranges.extend(runs.iter().filter(|run| select(branch, run)).map(|run| LostRange {
                offset: geometry.offset(run.chunk, run.blocks.first),
                length: u64::from(run.blocks.count) * BLOCK as u64,
                partial,
            }));
        }
    }
    ranges.sort_by_key(|range: &LostRange| (!range.partial, range.offset));
    ranges.dedup_by(|next, range| {
        let touches = next.partial == range.partial && next.offset <= range.offset + range.length;
        if touches {
            range.length = range.length.max(next.offset + next.length - range.offset);
        }
        touches
    });
    ranges
}

/// Names the first few ranges, and counts the rest.
pub(super) fn abbreviate_ranges(ranges: &[LostRange]) -> String {
    let (named, rest) = ranges.split_at(ranges.len().min(RANGES_NAMED));
    list(named) + &text_if(!rest.is_empty(), format!(" and {}", count(rest.len(), "more range")))
}

/// Names the newest minute, snapshot or backup without known damage, which costs the fewest later writes.
fn way_back(view: &View, id: VolumeId) -> String {
    let Some((name, point)) = timeline::newest(view, id) else {
        let name = &view.state.volumes()[&id].name;
        return format!(
            "rewrite or discard the affected files in the guest, because no recent snapshot, minute or backup is \
             intact{}",
            other_options(name)
        );
    };
    let date = format_date(point.taken_ms);
    let (source, word) = match point.kind() {
        PointKind::Minute => ("its newest intact minute".to_owned(), point.id.as_str()),
        // The reader may be a project's member, who does not see the repositories.
        PointKind::Backup => (format!("its backup of {date}"), "latest-backup"),
        _ => (format!("its snapshot of {date}"), point.id.as_str()),
    };
    let command = format!("blockctl restore {name} {word}");
    format!(
        "rewrite the affected files, or stop the guest and return to {source}, which undoes later writes: {command}"
    )
}

/// Returns a check for each volume outside the trash that has lost data, or whose earlier states have.
pub(crate) fn checks(view: &View) -> Vec<HealthCheck> {
    let state = view.state;
    let volumes = BTreeSet::from_iter(state.damage().keys().map(|branch| state.branches()[branch].volume));
    volumes.into_iter().filter_map(|id| Some(check(state, id, describe(view, id)?))).collect()
}

fn check(state: &MetaState, id: VolumeId, lost: LostData) -> HealthCheck {
    let volume = &state.volumes()[&id];
    let name = &volume.name;
    let subject = ProblemSubject::of_volume(name);
    let mut earlier = lost.snapshots;
    earlier.extend((lost.rewind_points > 0).then(|| count(lost.rewind_points, "rewind point")));
    if lost.ranges.is_empty() {
        let text = format!(
            "Earlier states of volume {name} have lost data: {} ({})",
            abbreviate(&earlier),
            abbreviate_ranges(&lost.earlier_ranges)
        );
        // A recovery leaves the damage in a safety snapshot or in the base of a backup, and must still end the error.
        let is_error =
            state.snapshots_of(id).any(|(key, row)| row.purpose().uses_quota() && state.is_view_damaged(key));
        let health = if is_error { Health::Err } else { Health::Warn };
        let check = HealthCheck::warning(health_codes::SNAPSHOT_DAMAGED, text, lost.advice);
        return HealthCheck { health: health.into(), ..check.about(subject) };
    }
    let known: u64 = lost.ranges.iter().filter(|range| !range.partial).map(|range| range.length).sum();
    let text = format!(
        "Volume {name} has lost data: {} cannot be read from any copy ({}){}",
        if known > 0 { format!("at least {}", format_size(known)) } else { "some blocks".to_owned() },
        abbreviate_ranges(&lost.ranges),
        text_if(!earlier.is_empty(), format!("; also damaged: {}", abbreviate(&earlier)))
    );
    let since_ms = state.damage().get(&volume.branch).map(|damage| damage.since_ms);
    let check = HealthCheck::warning(health_codes::VOLUME_DAMAGED, text, lost.advice);
    HealthCheck { health: Health::Err.into(), since_ms, ..check.about(subject) }
}
