//! The action of snapshot policies, and their status. `core/schedules/` decides when a policy is due, and `commands.rs`
//! is the replicated side.
//!
//! The volumes of a rewind group, such as the disks of a guest, get their snapshots at one instant or not at all.

pub(super) mod calls;
pub mod commands;

use super::Leader;
use crate::core::commands::op::Op;
use crate::core::schedules::action::{Action, Run, Slot};
use crate::core::schedules::due::{Due, due, overdue};
use crate::registry::{Context, View};
use crate::state::MetaState;
use crate::stored::{Phase, PolicyRun, SnapshotItem, TakeSnapshots};
use commands::{max_snapshots, policies_of, policy_row, policy_volumes, scheduled_snapshot_name};
use errors::health_codes;
use proto::text::count as counted;
use proto::{BranchId, DriveId, ScheduleId, SnapshotId, Span, VolumeId};
use schema::backups::guard::is_in_future;
use schema::refusal::ObjectKind;
use schema::rows::{Fill, ScheduleRow};
use schema::v1::{self, Health, HealthCheck};

/// The delay before a failed run is retried, for example if a drive was full or the session could not seal.
const RETRY_INTERVAL: Span = Span::secs(60);

/// The time between attempts while a run waits for a host to freeze its file system.
const FREEZE_INTERVAL: Span = Span::millis(20);

/// The time between attempts while a group waits for the session of a member.
const GROUP_INTERVAL: Span = Span::secs(1);

/// The time between attempts while a volume is busy with another seal.
const BUSY_INTERVAL: Span = Span::millis(200);

/// A run that is overdue by this long raises a health warning.
const LATE_MS: u64 = 10 * 60_000;

const BUSY: &str = "another snapshot is in progress";

impl Action for TakeSnapshots {
    type Owner = Leader;

    fn run(&self, _: &mut Leader, cx: &mut Context, slot: &Slot) -> Run {
        let state = cx.state;
        let Slot { schedule: policy, slot_ms, ref volumes } = *slot;
        // Other policies and rewind points are due at the start of a minute too, so a retry a minute later could collide
        // again.
        if volumes.iter().any(|volume| cx.core.is_seal_busy(state, state.volumes()[volume].branch)) {
            return Run::Wait { retry: BUSY_INTERVAL, reason: Some(BUSY.into()) };
        }
        let items = volumes.iter().map(|volume| run_item(state, *volume, policy, slot_ms));
        let items = match items.collect::<Result<Vec<_>, _>>() {
            Ok(items) => items,
            Err(reason) => return Run::Wait { retry: RETRY_INTERVAL, reason: Some(reason) },
        };
        if items.len() > 1
            && let Some(refusal) = cx.core.seal_obstacle(state, &items, false)
        {
            return Run::Wait { retry: GROUP_INTERVAL, reason: Some(refusal.failure().summary()) };
        }
        // Asking orders the freeze, so every volume must be asked.
        let mut must_wait = false;
        for volume in volumes {
            must_wait |= cx.core.awaits_freeze(state, *volume);
        }
        if must_wait {
            return Run::Wait {
                retry: FREEZE_INTERVAL,
                reason: Some("a host is freezing its file system".into()),
            };
        }
        Run::Propose { op: PolicyRun { policy, items, slot_ms }.into(), retry: RETRY_INTERVAL }
    }

    fn proposed(cx: &mut Context, op: &Op) {
        let run = op.get::<PolicyRun>().expect("the action proposes no other command");
        cx.core.seal_proposed(cx.state, &run.items);
    }
}

/// Describes why a run that is due has not happened.
fn late_reason(view: &View, volume: VolumeId, policy: ScheduleId) -> String {
    let state = view.state;
    if let Some(hold) = state.hold(volume) {
        return format!("the volume is {}", hold.reason);
    }
    obstacle(state, state.volumes()[&volume].branch)
        .or_else(|| view.core.late_reason(state, (volume, policy)))
        .unwrap_or_else(|| "the session did not flush in time; retrying every minute".into())
}

/// Adds a health warning for each run that is long overdue.
pub(super) fn run_checks(view: &View, checks: &mut Vec<HealthCheck>) {
    let state = view.state;
    let deadline_ms = view.core.wall_ms.saturating_sub(LATE_MS);
    for ((volume_id, id), due_ms) in overdue::<TakeSnapshots>(state, deadline_ms) {
        let policy = &state.schedules[&id];
        let volume = &state.volumes()[&volume_id];
        checks.push(HealthCheck {
            health: Health::Warn.into(),
            code: health_codes::POLICY_LATE.into(),
            subject: Some(v1::ProblemSubject::of_volume(&volume.name)),
            instance: Some(format!("{} on {}", policy.name, volume.name)),
            text: format!("Policy {} is overdue on volume {}", policy.name, volume.name),
            since_ms: Some(due_ms),
            action: late_reason(view, volume_id, id),
            ..Default::default()
        });
    }
}

/// Describes a policy with its volumes in all projects.
fn policy_view(view: &View, id: ScheduleId, p: &ScheduleRow) -> v1::Policy {
    let state = view.state;
    let of = |volume: VolumeId| {
        let mut line = v1::PolicyVolume {
            name: state.volumes().get(&volume)?.name.clone(),
            last_run_ms: state.schedule_run(id, volume)?.last_run_ms,
            ..Default::default()
        };
        match due(state, (volume, id), view.core.wall_ms) {
            Due::Now { since_ms, .. } => {
                line.next_run_ms = since_ms;
                line.late = true;
                line.late_reason = late_reason(view, volume, id);
            }
            Due::At { wall_ms } => line.next_run_ms = wall_ms,
            Due::Never => {}
        }
        Some(line)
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

/// Adds a health warning if scheduled snapshots are dated in the future, because retention ignores those.
pub(super) fn future_snapshot_check(view: &View, checks: &mut Vec<HealthCheck>) {
    let state = view.state;
    let wall_ms = view.core.stamp_ms();
    let latest_first = state.index().scheduled.iter().rev();
    let mut future =
        latest_first.take_while(|(slot_ms, ..)| is_in_future(*slot_ms, wall_ms)).filter(|(_, branch, _)| {
            state.branches().get(branch).is_some_and(|row| state.volumes().contains_key(&row.volume))
        });
    let Some((_, branch, generation)) = future.next() else { return };
    let count = counted(1 + future.count(), "scheduled snapshot");
    let example = state.snapshot_name(*branch, *generation);
    checks.push(HealthCheck {
        health: Health::Warn.into(),
        code: health_codes::SNAPSHOT_IN_FUTURE.into(),
        text: format!("{count} dated in the future, such as {example}"),
        action: "correct the clocks if they are behind; otherwise delete these snapshots, \
                 because they do not expire"
            .into(),
        ..Default::default()
    });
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
        Some(BUSY.into())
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
