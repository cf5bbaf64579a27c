//! Warns when a drive is short of history memory, and shortens the rewind history of the volume that uses the most.
//!
//! From seven eighths of the limit on, the store pads that volume's sparse layers to whole extents. Dropping its oldest
//! points before then keeps it from filling the drive for everyone.
//!
//! # Invariants
//!
//! - Only the volume that uses the most of the drive's history memory loses points. It keeps its newest one.
//! - No snapshot is deleted, and nothing in the trash is erased.
//! - The health check has named the drive before a point is dropped.
//! - A history stays if a measurement shows that it holds little of the volume's memory. Snapshots may hold the rest.
//! - The next cut waits until the drive has freed the previous one.

use super::choice::oldest_points;
use super::{CHECK_INTERVAL, REST_IF_USELESS};
use crate::core::calls::ids::ProposalKey;
use crate::core::leader::Core;
use crate::core::membership::reports::history_users;
use crate::features::protection::rewind;
use crate::features::protection::space::measure::SpaceMeasurements;
use crate::registry::{Context, View};
use crate::state::MetaState;
use crate::stored::{HistoryDrop, ViewId};
use errors::health_codes;
use proto::control::HistoryMemory;
use proto::limits::HISTORY_SHORTEN_PERCENT;
use proto::text::format_size;
use proto::{DriveId, Span, Time, VolumeId};
use schema::v1::{HealthCheck, ProblemSubject};
use std::collections::BTreeMap;

/// The warning begins at this percentage of the limit, and ends below the second one.
const WARN_PERCENT: u64 = 70;
const CLEAR_PERCENT: u64 = 65;
/// The time from the start of a warning or from a cut until the next cut. Heartbeats may be outdated until then.
const SETTLE_TIME: Span = Span::secs(5);
/// A busy drive may always be freeing something, so a cut waits at most this long for it.
const FREEING_MAX: Span = Span::secs(300);
/// If a lower limit has caused the shortage, the administrator gets this long to raise it again. A new drive lowers the
/// limits of the others on its host, and balancing needs time to relieve them.
const GRACE_AFTER_LOWER_LIMIT: Span = Span::secs(600);
/// A limit counts as lower below this percentage of the previous one. Compression lowers it in tiny steps.
const LOWER_LIMIT_PERCENT: u64 = 99;
/// A history gives way only if it holds at least this fraction of its volume's memory.
const USEFUL_DIVISOR: u64 = 16;
/// A cut may take a volume below the next largest user by this fraction of its memory, so that equal users take turns.
const TURN_DIVISOR: u64 = 16;

/// A period during which a drive has the warning.
#[derive(Debug)]
struct Pressure {
    since_ms: u64,
    /// Whether the drive has padded layers during this period.
    has_padded: bool,
    /// Nothing is dropped for this drive before this time.
    rests_until: Time,
    /// The number of cuts since the use was last below the threshold.
    cuts: u32,
    /// The volume whose history is being measured.
    measured: Option<VolumeId>,
}

#[derive(Debug)]
struct Watched {
    /// The values of the previous report.
    limit: u64,
    padded_layers: u64,
    pressure: Option<Pressure>,
}

/// The drives' history memory, as the leader has followed it.
#[derive(Debug, Default)]
pub(in crate::features::protection::space) struct MemoryShortages {
    drives: BTreeMap<DriveId, Watched>,
    next_check: Time,
}

fn part(limit: u64, percent: u64) -> u64 {
    limit.saturating_mul(percent) / 100
}

impl Watched {
    fn observe(&mut self, report: &HistoryMemory, now: Time, now_ms: u64) {
        let previous_limit = std::mem::replace(&mut self.limit, report.limit);
        let previous_padded = std::mem::replace(&mut self.padded_layers, report.padded_layers);
        let percent = if self.pressure.is_some() { CLEAR_PERCENT } else { WARN_PERCENT };
        if report.bytes < part(report.limit, percent) {
            self.pressure = None;
            return;
        }
        let pressure = self.pressure.get_or_insert(Pressure {
            since_ms: now_ms,
            has_padded: false,
            rests_until: now + SETTLE_TIME,
            cuts: 0,
            measured: None,
        });
        pressure.has_padded |= report.padded_layers > previous_padded || report.bytes >= report.limit / 8 * 7;
        let is_short = |limit| report.bytes > part(limit, HISTORY_SHORTEN_PERCENT);
        if !is_short(report.limit) {
            pressure.cuts = 0;
        } else if !is_short(previous_limit) && report.limit < part(previous_limit, LOWER_LIMIT_PERCENT) {
            pressure.rests_until = now + GRACE_AFTER_LOWER_LIMIT;
        }
    }
}

impl Pressure {
    /// Drops the oldest points of the drive's largest user if that is due, and then returns that volume.
    fn relieve(
        &mut self,
        cx: &mut Context,
        spaces: &mut SpaceMeasurements,
        drive: DriveId,
        report: &HistoryMemory,
    ) -> Option<VolumeId> {
        let state = cx.state;
        let now = cx.core.now;
        let excess = report.bytes.saturating_sub(part(report.limit, HISTORY_SHORTEN_PERCENT));
        if excess == 0 || now < self.rests_until || cx.core.is_in_flight(ProposalKey::Evict) {
            return None;
        }
        let users = history_users(state, [report]);
        let &(volume, share) = users.first()?;
        if is_freeing(cx.core, state, drive, volume, report) {
            if now < self.rests_until + FREEING_MAX {
                return None;
            }
            // The earlier cuts may yet prove sufficient.
            self.cuts = 0;
        }

        let newest_ms = rewind::history(state, volume).next_back()?.1.uptime_ms;
        rewind::droppable_history(state, volume).next().filter(|(_, point)| point.uptime_ms < newest_ms)?;
        if self.measured.replace(volume) != Some(volume) {
            spaces.forget_memory_gain(drive);
        }
        let gain = spaces.memory_gain(state, now, drive, volume, newest_ms);
        let is_useful = gain.bytes >= share.div_ceil(USEFUL_DIVISOR);
        if !is_useful && !gain.is_final {
            return None;
        }
        spaces.forget_memory_gain(drive);
        if !is_useful {
            self.rests_until = now + REST_IF_USELESS;
            return None;
        }

        // The history holds at most the volume's share, so the average point frees no more than this assumes.
        let lead = share - users.get(1).map_or(0, |(_, bytes)| *bytes);
        let wanted = excess.min(lead + share / TURN_DIVISOR);
        let per_point = share.div_ceil(rewind::history(state, volume).count() as u64).max(1);
        let mut points = oldest_points(state, volume, self.cuts, newest_ms);
        points.truncate(usize::try_from(wanted.div_ceil(per_point)).unwrap_or(usize::MAX).max(1));
        let points = points.into_iter().map(ViewId::from).collect();
        let drop = HistoryDrop { points, for_drive: Some(drive), for_memory: Some(true) };
        cx.core.propose_internal(ProposalKey::Evict, drop.into());
        self.cuts += 1;
        Some(volume)
    }
}

/// Returns whether the drive is about to free memory without a further cut.
fn is_freeing(
    core: &Core,
    state: &MetaState,
    drive: DriveId,
    volume: VolumeId,
    report: &HistoryMemory,
) -> bool {
    let awaits_list = |branch| state.pending_lists().contains_key(&(drive, branch));
    report.is_freeing || core.is_erasing(state, drive) || state.branches_of(volume).any(awaits_list)
}

impl MemoryShortages {
    /// Follows the drives' reports, and shortens at most one history.
    pub fn maintain(&mut self, cx: &mut Context, spaces: &mut SpaceMeasurements) {
        let state = cx.state;
        let now = cx.core.now;
        if now < self.next_check {
            return;
        }
        self.next_check = now + CHECK_INTERVAL;
        self.drives.retain(|drive, _| cx.core.history_memory(state, *drive).is_some());

        let mut shortened = None;
        for &drive in state.drives().keys() {
            let Some(report) = cx.core.history_memory(state, drive) else { continue };
            // A new leader cannot know whether the limit has just been lowered, so it assumes that it has.
            let new = Watched { limit: u64::MAX, padded_layers: report.padded_layers, pressure: None };
            let watched = self.drives.entry(drive).or_insert(new);
            watched.observe(report, now, cx.core.stamp_ms());
            if let Some(pressure) = watched.pressure.as_mut().filter(|_| shortened.is_none()) {
                let report = report.clone();
                shortened = pressure.relieve(cx, spaces, drive, &report);
            }
        }

        // The other replicas of the same points are freed too, so all their drives get time for that.
        let branches = shortened.into_iter().flat_map(|volume| state.branches_of(volume));
        for (drive, _) in branches.flat_map(|branch| state.drives_of(branch)) {
            if let Some(pressure) = self.drives.get_mut(&drive).and_then(|watched| watched.pressure.as_mut())
            {
                pressure.rests_until = pressure.rests_until.max(now + SETTLE_TIME);
                pressure.measured = None;
            }
        }
    }

    /// Returns a warning for each drive that is short of history memory. It describes the fullest slice.
    pub fn checks(&self, view: &View) -> Vec<HealthCheck> {
        let state = view.state;
        let mut short = Vec::from_iter(self.drives.iter().filter_map(|(drive, watched)| {
            Some((*drive, watched.pressure.as_ref()?, view.core.history_memory(state, *drive)?))
        }));
        short.sort_by_key(|(drive, pressure, report)| {
            (state.whole_drive(*drive), !pressure.has_padded, std::cmp::Reverse(percent_used(report)))
        });
        short.dedup_by_key(|(drive, ..)| state.whole_drive(*drive));
        short.into_iter().map(|(drive, pressure, report)| check(state, drive, pressure, report)).collect()
    }
}

fn percent_used(report: &HistoryMemory) -> u64 {
    report.bytes.saturating_mul(100).div_ceil(report.limit.max(1))
}

fn check(state: &MetaState, drive: DriveId, pressure: &Pressure, report: &HistoryMemory) -> HealthCheck {
    let whole = state.whole_drive(drive);
    let node = state.node_name(state.drives()[&drive].node);
    let verb = if state.slices_of(whole).count() > 1 { "has a slice that uses" } else { "uses" };
    let mut text = format!(
        "Drive {whole} on host {node} {verb} {}% of its history memory of {}",
        percent_used(report),
        format_size(report.limit)
    );
    let mut effects = Vec::new();
    let mut remedy = "raise the setting history_memory, or add drives".to_owned();
    if let Some(&(volume, bytes)) = history_users(state, [report]).first()
        && let Some(row) = state.any_volume(volume)
    {
        let name = &row.name;
        text += &format!("; volume {name} takes {}", format_size(bytes));
        if rewind::history(state, volume).next().is_some() {
            effects.push(format!(
                "from {HISTORY_SHORTEN_PERCENT}% on, the oldest rewind history of {name} is dropped"
            ));
        }
        if pressure.has_padded {
            text += ", and its small writes are being padded to 64 KiB";
        } else {
            effects.push("from 88% on, its small writes take 64 KiB each".to_owned());
        }
        remedy = format!("keep fewer snapshots or less rewind of {name}, {remedy}");
    }
    let plan = effects.join("; ");
    let action = if plan.is_empty() { remedy } else { format!("{plan}: {remedy}") };
    let check = HealthCheck::warning(health_codes::DRIVE_HISTORY_MEMORY_LOW, text, action);
    HealthCheck { since_ms: Some(pressure.since_ms), plan, ..check.about(ProblemSubject::of_drive(whole)) }
}
