//! The action of snapshot policies, and their status. `core/schedules/` decides when a policy is due, and `commands.rs`
//! is the replicated side.
//!
//! The disks of a guest get their snapshots at one instant or not at all.

pub(super) mod calls;
pub mod commands;

use super::Leader;
use crate::core::commands::op::Op;
use crate::core::schedules::action::{Action, Run, Slot};
use crate::core::schedules::due::overdue;
use crate::features::protection::plans;
use crate::registry::{Context, View};
use crate::state::MetaState;
use crate::stored::{Phase, PolicyRun, SnapshotItem, TakeSnapshots};
use commands::{check_leftovers, check_room, policy_row, scheduled_snapshot_name, stamp_slot};
use errors::health_codes;
use proto::text::count as counted;
use proto::{BranchId, DriveId, ScheduleId, SnapshotId, Span, VolumeId};
use schema::clock::is_in_future;
use schema::rows::Fill;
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
        let Slot { schedule: policy, slot_ms, .. } = *slot;
        // The slot lacks a disk that has joined the guest since it began.
        let volumes = &plans::captured_with(state, slot.volumes[0]);
        // Backups and rewind points are due at the start of a minute too, so a retry a minute later could collide
        // again.
        if volumes.iter().any(|volume| cx.core.is_seal_busy(state, state.volumes()[volume].branch)) {
            return Run::Wait { retry: BUSY_INTERVAL, reason: Some(BUSY.into()) };
        }
        let items = match run_items(state, volumes, policy, slot_ms) {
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
        let local_ms = stamp_slot(state, state.schedules()[&policy].zone(), slot_ms).local_ms;
        Run::Propose { op: PolicyRun { policy, items, slot_ms, local_ms }.into(), retry: RETRY_INTERVAL }
    }

    fn proposed(cx: &mut Context, op: &Op) {
        let run = op.get::<PolicyRun>().expect("the action proposes no other command");
        cx.core.seal_proposed(cx.state, &run.items);
    }
}

/// Describes why a run that is due has not happened.
pub(crate) fn late_reason(view: &View, volume: VolumeId, policy: ScheduleId) -> String {
    let state = view.state;
    obstacle(state, state.volumes()[&volume].branch)
        .or_else(|| view.core.late_reason(state, (volume, policy)))
        .unwrap_or_else(|| "the session did not flush in time; retrying every minute".into())
}

/// Adds a health warning for each run that is long overdue.
pub(super) fn run_checks(view: &View, checks: &mut Vec<HealthCheck>) {
    let state = view.state;
    let deadline_ms = view.core.wall_ms.saturating_sub(LATE_MS);
    for ((volume_id, id), due_ms) in overdue::<TakeSnapshots>(state, deadline_ms) {
        let policy = &state.schedules()[&id];
        let volume = &state.volumes()[&volume_id];
        checks.push(HealthCheck {
            health: Health::Warn.into(),
            code: health_codes::POLICY_LATE.into(),
            subject: Some(v1::ProblemSubject::of_volume(&volume.name)),
            instance: Some(format!("{} on {}", policy.name, volume.name)),
            text: format!("Plan {} is overdue on volume {}", policy.name, volume.name),
            since_ms: Some(due_ms),
            action: late_reason(view, volume_id, id),
            ..Default::default()
        });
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

/// Returns the name of the policy's plan, as long as that takes snapshots.
pub(super) fn policy_label(state: &MetaState, id: ScheduleId) -> String {
    policy_row(state, id).map_or_else(|| "a former plan".to_owned(), |p| p.name.clone())
}

/// Returns the snapshots that a run takes of a guest's disks, or the reason why it cannot take them.
fn run_items(
    state: &MetaState,
    disks: &[VolumeId],
    policy: ScheduleId,
    slot_ms: u64,
) -> Result<Vec<SnapshotItem>, String> {
    let schedule = &state.schedules()[&policy];
    let base = scheduled_snapshot_name(&schedule.name, slot_ms);
    // Another snapshot may already have this name, so try numeric suffixes too.
    let mut names = std::iter::once(base.clone()).chain((2..10).map(|n| format!("{base}.{n}")));
    let free = names.find(|name| disks.iter().all(|disk| state.snapshot_named(*disk, name).is_none()));
    let name = free.ok_or_else(|| format!("a snapshot named {base} already exists"))?;
    let mut items = Vec::new();
    for &volume in disks {
        let row = &state.volumes()[&volume];
        if let Some(reason) = obstacle(state, row.branch) {
            return Err(format!("{}: {reason}", row.name));
        }
        check_room(state, volume, schedule).map_err(|refusal| refusal.failure().summary())?;
        check_leftovers(state, volume).map_err(|refusal| refusal.failure().summary())?;
        let id = run_id(state, volume, policy, slot_ms, state.branches()[&row.branch].generation.0);
        items.push(SnapshotItem { volume, branch: row.branch, name: name.clone(), id: SnapshotId(id) });
    }
    Ok(items)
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
