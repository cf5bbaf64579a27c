//! Schedules the runs of snapshot policies and reports their status. The replicated side is
//! `features/snapshots/policy/commands.rs`.
//!
//! Nothing here needs to survive a leader change, because the last slot is committed together with its
//! snapshot. If several slots were missed, for example without a leader or while the volume was in the trash,
//! only the latest one is run.
//!
//! The volumes of a rewind group, such as the disks of a guest, get their snapshots at one instant or not at all.

pub(super) mod calls;
pub mod commands;

use crate::core::calls::ids::ProposalKey;
use crate::core::clock::is_in_future;
use crate::core::tables::changelog::Change;
use crate::features::rewind;
use crate::registry::{Context, View};
use crate::state::MetaState;
use crate::stored::{Phase, PolicyRun, ScheduleRun, SnapshotItem};
use commands::{
    max_snapshots, policies_of, policy_bindings, policy_row, policy_volumes, scheduled_snapshot_name,
};
use errors::health_codes;
use proto::checksum::xxh3;
use proto::text::count as counted;
use proto::{BranchId, DriveId, LogIndex, ScheduleId, SnapshotId, Span, Time, VolumeId};
use schedule::jitter;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::rows::{Fill, ScheduleRow};
use schema::v1::{self, Health, HealthCheck};
use std::collections::BTreeMap;

/// The longest time between checks, so that changes of the wall clock are noticed.
const RECHECK_INTERVAL: Span = Span::secs(60);

/// The delay before a failed run is retried, for example if the volume was busy or its session could not
/// seal.
const RETRY_INTERVAL: Span = Span::secs(60);

/// The time between checks while a run waits for a host to freeze its file system.
const FREEZE_INTERVAL: Span = Span::millis(20);

/// The time between checks while a group waits for the session of a member.
const GROUP_INTERVAL: Span = Span::secs(1);

/// The time between checks while the clock is not trusted. After an election or a pause, the next heartbeat ends that.
const CLOCK_INTERVAL: Span = Span::millis(100);

/// A run that is overdue by this long raises a health warning.
const LATE_MS: u64 = 10 * 60_000;

/// A check examines every binding, so the next one waits a millisecond for each this many bindings.
const BINDINGS_PER_MS: usize = 50;

type Binding = (VolumeId, ScheduleId);

#[derive(Debug, Default)]
pub(super) struct PolicyScheduler {
    seen: LogIndex,
    next: Time,
    /// The earliest time of the next check.
    not_before: Time,
    /// When each binding was last attempted, within the retry interval.
    tried: BTreeMap<Binding, Time>,
    /// The refusal of each binding's last run, for status output.
    refused: BTreeMap<Binding, String>,
}

impl PolicyScheduler {
    /// Records the result of a run.
    pub(super) fn decided(&mut self, key: Binding, refusal: Option<&AdminRefusal>) {
        self.refused.remove(&key);
        // `Changed` means that the slot has already run or the binding changed. The next check handles both.
        if let Some(refusal) = refusal.filter(|r| !matches!(r, AdminRefusal::Changed { .. })) {
            self.refused.insert(key, refusal.failure().summary());
        }
    }

    pub(super) fn next_wake(&self) -> Time {
        self.next
    }

    /// Starts the runs that are due, and sets the time of the next check.
    pub(super) fn maintain(&mut self, cx: &mut Context) {
        let state = cx.state;
        let seen = std::mem::replace(&mut self.seen, state.applied());
        let changed = seen != state.applied()
            && state.changes_after(seen).is_none_or(|mut t| t.any(|t| matches!(t, Change::Policies)));
        if !changed && cx.core.now < self.next {
            return;
        }
        let now = cx.core.now;
        if now < self.not_before {
            self.next = self.not_before;
            return;
        }
        self.not_before = now + Span::millis((state.schedule_runs.len() / BINDINGS_PER_MS) as u64);
        if !cx.core.clock_is_trusted(state) {
            self.next = now + CLOCK_INTERVAL;
            return;
        }
        let bindings = policy_bindings(state);
        self.next = if bindings.is_empty() { Time::NEVER } else { now + RECHECK_INTERVAL };
        self.tried.retain(|_, at| now < *at + RETRY_INTERVAL);
        let mut groups = BTreeMap::<_, Vec<VolumeId>>::new();
        for (key, binding) in bindings {
            let policy = &state.schedules[&key.1];
            if !state.volumes().contains_key(&key.0) || state.hold(key.0).is_some() {
                continue;
            }
            match due(policy, binding, delay_ms(state, policy, key.0), cx.core.wall_ms) {
                Due::Now { slot_ms } => {
                    let group = rewind::rewind_group(state, key.0).ok_or(key.0);
                    groups.entry((group, key.1, slot_ms)).or_default().push(key.0);
                }
                Due::At { wall_ms } => {
                    let wait = Span::millis(wall_ms.saturating_sub(cx.core.wall_ms)).min(RECHECK_INTERVAL);
                    self.next = self.next.min(now + wait);
                }
                Due::Never => {}
            }
        }
        for ((_, policy, slot_ms), volumes) in groups {
            if let Some(wait) = self.run(cx, policy, &volumes, slot_ms) {
                self.next = self.next.min(now + wait);
            }
        }
    }

    /// Attempts the run of one group. If the run must wait briefly, returns the time until the next check.
    fn run(
        &mut self,
        cx: &mut Context,
        policy: ScheduleId,
        volumes: &[VolumeId],
        slot_ms: u64,
    ) -> Option<Span> {
        let state = cx.state;
        let bindings = || volumes.iter().map(|volume| (*volume, policy));
        // Runs and rewind points are both due at the start of a minute, so a retry would collide again.
        if volumes.iter().any(|volume| cx.core.is_recording(state, state.volumes()[volume].branch)) {
            return Some(Span::millis(200));
        }
        if bindings().any(|key| self.tried.contains_key(&key)) {
            return None;
        }
        let items = volumes.iter().map(|volume| run_item(state, *volume, policy, slot_ms));
        let items = match items.collect::<Result<Vec<_>, _>>() {
            Ok(items) => items,
            Err(reason) => {
                self.refused.extend(bindings().map(|key| (key, reason.clone())));
                self.tried.extend(bindings().map(|key| (key, cx.core.now)));
                return None;
            }
        };
        if items.len() > 1
            && let Some(refusal) = cx.core.seal_obstacle(state, &items, false)
        {
            self.refused.extend(bindings().map(|key| (key, refusal.failure().summary())));
            return Some(GROUP_INTERVAL);
        }
        // Asking orders the freeze, so every volume must be asked.
        let mut must_wait = false;
        for volume in volumes {
            must_wait |= cx.core.awaits_freeze(state, *volume);
        }
        if must_wait {
            return Some(FREEZE_INTERVAL);
        }
        for key in bindings() {
            self.refused.remove(&key);
            self.tried.insert(key, cx.core.now);
        }
        let op = PolicyRun { policy, items: items.clone(), slot_ms };
        if cx.core.propose_internal(ProposalKey::PolicyRun(volumes[0], policy), op.into()) {
            for item in items {
                cx.core.use_freeze(state, item.volume, item.id.0);
            }
        }
        None
    }

    /// Describes why a run that is due has not happened.
    fn late_reason(&self, view: &View, key: Binding) -> String {
        let state = view.state;
        if !view.core.clock_is_trusted(state) {
            return "the metad leader's clock differs from the nodes' clocks".into();
        }
        let refused = || self.refused.get(&key).cloned();
        let usual = || "the session did not flush in time; retrying every minute".into();
        obstacle(state, state.volumes()[&key.0].branch).or_else(refused).unwrap_or_else(usual)
    }

    /// Adds a health warning for each run that is long overdue.
    pub(super) fn run_checks(&self, view: &View, checks: &mut Vec<HealthCheck>) {
        let state = view.state;
        // The volumes of a policy mostly have the same last slot, and evaluating a schedule is slow.
        let mut next_slots = BTreeMap::new();
        for (key, binding) in policy_bindings(state) {
            let policy = &state.schedules[&key.1];
            // The delay is measured from the first missed slot.
            let missed = *next_slots.entry((key.1, binding.last_slot_ms)).or_insert_with(|| {
                policy.times.iter().filter_map(|s| s.next_after(binding.last_slot_ms)).min()
            });
            let due_ms = missed.unwrap_or(u64::MAX).saturating_add(delay_ms(state, policy, key.0));
            if view.core.wall_ms < due_ms.saturating_add(LATE_MS) {
                continue;
            }
            let Some(volume) = state.volumes().get(&key.0).filter(|_| state.hold(key.0).is_none()) else {
                continue;
            };
            checks.push(HealthCheck {
                health: Health::Warn.into(),
                code: health_codes::POLICY_LATE.into(),
                text: format!("Policy {} is overdue on volume {}", policy.name, volume.name),
                since_ms: Some(due_ms),
                action: self.late_reason(view, key),
            });
        }
    }

    /// Describes a policy with its volumes in all projects.
    pub(super) fn policy_view(&self, view: &View, id: ScheduleId, p: &ScheduleRow) -> v1::Policy {
        let state = view.state;
        let of = |volume: VolumeId| {
            let binding = &state.schedule_runs[&(volume, id)];
            let name = state.volumes().get(&volume)?.name.clone();
            let delay = delay_ms(state, p, volume);
            let (next_run_ms, waits) = match due(p, binding, delay, view.core.wall_ms) {
                Due::Now { slot_ms } => (slot_ms + delay, Some(self.late_reason(view, (volume, id)))),
                Due::At { wall_ms } => (wall_ms, None),
                Due::Never => (0, None),
            };
            let late = waits.is_some();
            let late_reason = waits.unwrap_or_default();
            Some(v1::PolicyVolume { name, last_run_ms: binding.last_run_ms, next_run_ms, late, late_reason })
        };
        v1::Policy {
            name: p.name.clone(),
            schedules: p.times.iter().map(|s| s.text().to_owned()).collect(),
            jitter_ms: p.jitter_ms,
            retention: Some(p.keep.into()),
            max_snapshots: max_snapshots(p),
            created_ms: p.created_ms,
            volumes: policy_volumes(state, id).filter_map(of).collect(),
        }
    }
}

/// Adds a health warning if scheduled snapshots are dated in the future, because retention ignores those.
pub(super) fn future_snapshot_check(view: &View, checks: &mut Vec<HealthCheck>) {
    let state = view.state;
    let wall_ms = view.core.stamp_ms();
    let latest_first = state.index().scheduled.iter().rev();
    let mut future = latest_first
        .take_while(|(slot_ms, ..)| is_in_future(*slot_ms, wall_ms))
        .filter(|(_, branch, _)| state.volumes().contains_key(&state.branches()[branch].volume));
    let Some((_, branch, generation)) = future.next() else { return };
    let count = counted(1 + future.count(), "scheduled snapshot");
    let example = state.snapshot_name(*branch, *generation);
    checks.push(HealthCheck {
        health: Health::Warn.into(),
        code: health_codes::SNAPSHOT_IN_FUTURE.into(),
        text: format!("{count} dated in the future, such as {example}"),
        since_ms: None,
        action: "correct the clocks if they are behind; otherwise delete these snapshots, \
                 because they do not expire"
            .into(),
    });
}

/// Returns by how many milliseconds the volume's runs follow their slots. All volumes of a group have the same delay.
fn delay_ms(state: &MetaState, policy: &ScheduleRow, volume: VolumeId) -> u64 {
    if policy.jitter_ms == 0 {
        return 0;
    }
    let seed = rewind::rewind_group(state, volume).map_or(volume.0, |(.., name)| xxh3(0, name.as_bytes()));
    jitter(seed, policy.jitter_ms)
}

/// When a policy next runs on a volume. The times are in Unix milliseconds.
enum Due {
    Now { slot_ms: u64 },
    At { wall_ms: u64 },
    Never,
}

/// Returns when the binding is due, if its runs follow their slots by `delay` milliseconds.
fn due(policy: &ScheduleRow, binding: &ScheduleRun, delay: u64, wall_ms: u64) -> Due {
    let now = wall_ms.saturating_sub(delay);
    let last = policy.times.iter().filter_map(|s| s.last_until(now)).max();
    if let Some(slot_ms) = last.filter(|slot| binding.may_run(*slot, wall_ms)) {
        return Due::Now { slot_ms };
    }
    let after = now.max(binding.last_slot_ms);
    match policy.times.iter().filter_map(|s| s.next_after(after)).min() {
        Some(next) => Due::At { wall_ms: next + delay },
        None => Due::Never,
    }
}

/// Returns the names of the policies that are attached to a volume.
pub(crate) fn policy_names(state: &MetaState, volume: VolumeId) -> Vec<String> {
    policies_of(state, volume).map(|id| state.schedules[&id].name.clone()).collect()
}

/// Returns the policy's name, or its ID if it has been deleted.
pub(super) fn policy_label(state: &MetaState, id: ScheduleId) -> String {
    policy_row(state, id).map_or_else(|| format!("{} {id}", ObjectKind::Policy.as_str()), |p| p.name.clone())
}

/// Returns the snapshot that a run takes of a volume, or the reason why it cannot take one.
fn run_item(
    state: &MetaState,
    volume: VolumeId,
    policy: ScheduleId,
    slot_ms: u64,
) -> Result<SnapshotItem, String> {
    let row = &state.volumes()[&volume];
    if let Some(reason) = obstacle(state, row.branch) {
        return Err(format!("{}: {reason}", row.name));
    }
    let base = scheduled_snapshot_name(&state.schedules[&policy].name, slot_ms);
    // Another snapshot may already have this name, so try numeric suffixes too.
    let mut names = std::iter::once(base.clone()).chain((2..10).map(|n| format!("{base}.{n}")));
    let free = names.find(|name| state.snapshot_named(volume, name).is_none());
    let name = free.ok_or_else(|| format!("snapshot {}@{base} already exists", row.name))?;
    let id = run_id(state, volume, policy, slot_ms, state.branches()[&row.branch].generation.0);
    Ok(SnapshotItem { volume, branch: row.branch, name, id: SnapshotId(id) })
}

/// Returns the reason why no scheduled snapshot is taken of the branch now. A full drive is such a reason:
/// after a snapshot, overwrites need new space, so the guest's writes would start to fail.
pub(crate) fn obstacle(state: &MetaState, branch: BranchId) -> Option<String> {
    let row = &state.branches()[&branch];
    let full =
        |d: &DriveId| state.drives().get(d).is_some_and(|d| d.fill.is_some_and(|f| f.level() == Fill::Full));
    if row.phase() == Phase::Creating {
        Some("the volume is being created".into())
    } else if row.sealing.is_some() {
        Some("another snapshot is in progress".into())
    } else if state.shrinking(branch).is_some() {
        Some("the volume is being shrunk".into())
    } else {
        let mut drives = state.drives_of(branch).into_iter().map(|(d, _)| d);
        drives.find(full).map(|d| format!("drive {d} is full"))
    }
}

/// Derives a globally unique snapshot ID without an RNG. The cluster ID is random, and the other inputs are
/// unique within the cluster.
fn run_id(state: &MetaState, volume: VolumeId, policy: ScheduleId, slot_ms: u64, generation: u32) -> u128 {
    let cluster = state.header().cluster.as_ref().map_or(0, |c| c.id.0);
    let parts = [volume.0, policy.0, slot_ms, u64::from(generation)];
    parts.into_iter().fold(cluster, |id, part| {
        let mixed = (id ^ u128::from(part)).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
        mixed ^ mixed >> 67
    })
}
