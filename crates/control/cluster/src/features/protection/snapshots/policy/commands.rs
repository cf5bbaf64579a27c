//! Snapshot policies and snapshot quotas.
//!
//! A *policy* is the [schedule](crate::core::schedules) that takes a plan's snapshots, and a volume has at most one.
//! Expired snapshots are deleted by the command that seals the newer one. A policy counts and deletes only its own
//! snapshots, and spares an instant of a guest while one of its snapshots is protected, in use or has clones.
//!
//! Slots are dates, so a jump of the wall clock affects them. Retention ignores snapshots that are dated in the future,
//! and pauses after a jump. It counts in the local times that the leader has given the runs. The rules of time zones
//! differ between releases, so no command may consult them.
//!
//! A quota reserves space for the snapshots that the policy will eventually retain, unless it is `manual_only`. Setting
//! a plan or taking a manual snapshot is refused if it would break that reservation. A guest that gets its plan in
//! another way has no scheduled snapshots until the reservation fits. The snapshots of the backup daemons count
//! against [`SYSTEM_SNAPSHOTS_MAX`] instead, and safety snapshots against [`SAFETY_SNAPSHOTS_MAX`].

use crate::core::branches::seal::commands::SnapshotOwner;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::commands::validate::check_name;
use crate::core::sessions::in_use::Part;
use crate::features::projects;
use crate::features::protection::plans;
use crate::state::MetaState;
use crate::stored::{PolicyRun, Quota, QuotaSet, RunOrigin, Snapshot, SnapshotState, TakeSnapshots};
use errors::{ErrorCode, Failure};
use proto::compat::FeatureLevel;
use proto::text::count as counted;
use proto::{BranchId, Generation, ScheduleId, VolumeId};
use schedule::{Moment, Retention, Taken, Zone};
use schema::catalog::CatalogRefusal;
use schema::event::EventKind;
use schema::properties::Property;
use schema::refusal::AdminRefusal;
use schema::rows::ScheduleRow;
use schema::snapshots::Limit;
use schema::v1::SnapshotPurpose;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of snapshots that the backup daemons may keep of one volume.
pub const SYSTEM_SNAPSHOTS_MAX: usize = 2000;
/// The number of safety snapshots at which a volume's rollbacks are refused. It is low because an operator can create
/// them outside the quotas.
pub const SAFETY_SNAPSHOTS_MAX: usize = 100;
/// A volume may have this many even if its project keeps too much old data, so that a recovery remains possible.
const SAFETY_SNAPSHOTS_GRANTED: usize = 3;

/// Gives a volume this policy instead of its present one, whose snapshots then count as manual.
pub(crate) fn set_policy(state: &mut MetaState, at: u64, volume: VolumeId, new: Option<ScheduleId>) {
    let old = policy_of(state, volume);
    if old == new {
        return;
    }
    if let Some(old) = old {
        state.detach_schedule(old, volume);
    }
    if let Some(new) = new {
        state.attach_schedule(at, new, volume);
    }
}

/// Fails unless the volume's limits leave room for all that `policy` retains. It may be new or have new settings.
pub(crate) fn check_room(
    state: &MetaState,
    volume: VolumeId,
    policy: &ScheduleRow,
) -> Result<(), AdminRefusal> {
    let own_quota = quota(state, volume).filter(|quota| !quota.manual_only);
    let limit = state.layers_of(volume).number(Property::MaxSnapshots);
    if own_quota.is_none() && limit.is_none() {
        return Ok(());
    }
    // The policy's own surplus must not count, because only its next run can delete that.
    let is_attached = policy_of(state, volume).is_some_and(|id| state.schedules()[&id].name == policy.name);
    let others = charged_snapshots(state, volume).filter(|s| !is_attached || is_manual(state, s));
    let needs = others.count() as u64 + max_snapshots(policy);
    let name = state.live_name(volume)?;
    if let Some(Quota { max, .. }) = own_quota
        && needs > u64::from(max)
    {
        return Err(AdminRefusal::PolicyConflict { policy: policy.name.clone(), name, needs, max });
    }
    if let Some((limit, source)) = limit
        && needs > limit
    {
        return Err(CatalogRefusal::TooManySnapshots { name, needs, limit, source }.into());
    }
    Ok(())
}

/// Fails if the volume keeps scheduled snapshots beyond their retention while its project has too much old data. Its
/// members could otherwise collect them without a bound, by protecting them or by changing the class back and forth.
pub(super) fn check_leftovers(state: &MetaState, volume: VolumeId) -> Result<(), AdminRefusal> {
    let stays = |s: &Snapshot| is_manual(state, s) || s.protect_until_uptime_ms > state.uptime_ms();
    if state.snapshots_of(volume).any(|(_, s)| s.policy.is_some() && stays(s)) {
        projects::check_old_data(state, projects::project_of_volume(state, volume))?;
    }
    Ok(())
}

impl Apply for QuotaSet {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::BetweenJobs(self.volume)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let QuotaSet { volume, quota } = *self;
        let name = state.live_name(volume)?;
        if let Some(q) = quota.filter(|q| !q.manual_only) {
            let needs = quota_demand(state, volume);
            if needs > u64::from(q.max)
                && let Some(policy) = policy_of(state, volume)
            {
                let policy = state.schedules()[&policy].name.clone();
                return Err(AdminRefusal::PolicyConflict { policy, name, needs, max: q.max });
            }
        }
        let quotas = &mut state.features.snapshots.quotas;
        match quota {
            Some(q) => quotas.insert(volume, q),
            None => quotas.remove(&volume),
        };
        state.log_event(at, EventKind::QuotaSet { name, max: quota.map(|q| q.max) });
        Ok(AdminResponse::Done)
    }
}

/// Checks the limit of the volume's class or project for one more manual snapshot.
fn check_snapshot_limit(state: &MetaState, volume: VolumeId) -> Result<(), AdminRefusal> {
    projects::check_old_data(state, projects::project_of_volume(state, volume))?;
    let Some((limit, source)) = state.layers_of(volume).number(Property::MaxSnapshots) else {
        return Ok(());
    };
    let needs = quota_demand(state, volume) + 1;
    if needs <= limit {
        return Ok(());
    }
    Err(CatalogRefusal::TooManySnapshots { name: state.live_name(volume)?, needs, limit, source }.into())
}

/// Refuses a manual snapshot that would exceed the volume's quota.
fn check_quota(state: &MetaState, volume: VolumeId) -> Result<(), AdminRefusal> {
    check_snapshot_limit(state, volume)?;
    let Some(quota) = state.features.snapshots.quotas.get(&volume) else { return Ok(()) };
    let manual = charged_snapshots(state, volume).filter(|s| is_manual(state, s)).count() as u64;
    let taken = if quota.manual_only { manual } else { quota_demand(state, volume) };
    if taken < u64::from(quota.max) {
        return Ok(());
    }
    let reserved = taken - manual.min(taken);
    let name = state.live_name(volume)?;
    let max = quota.max;
    let message = format!("Volume {name} has reached its quota of {}", counted(max, "snapshot"));
    let cause = match reserved {
        0 => format!("it has {}", counted(manual, "manual snapshot")),
        _ => format!("it has {}, and its plan reserves {reserved}", counted(manual, "manual snapshot")),
    };
    let fix = format!(
        "delete some snapshots (blockctl snapshot list {name}), or: blockctl volume quota {name} \
         --snapshots {}",
        max.saturating_add(1)
    );
    let failure = Failure::new(ErrorCode::SNAPSHOT_QUOTA, message).cause(cause).fix(fix);
    Err(failure.into())
}

/// Refuses a snapshot with this purpose if it would exceed the limit that applies to it.
pub(crate) fn check_snapshot_bound(
    state: &MetaState,
    volume: VolumeId,
    purpose: SnapshotPurpose,
) -> Result<(), AdminRefusal> {
    let limit = purpose.limit();
    let counted = state.snapshots_of(volume).map(|(_, s)| s).filter(|s| s.purpose().limit() == limit);
    match limit {
        None => Ok(()),
        Some(Limit::Quota) => check_quota(state, volume),
        Some(Limit::Jobs) => {
            if counted.count() < SYSTEM_SNAPSHOTS_MAX {
                return Ok(());
            }
            let name = state.live_name(volume)?;
            Err(AdminRefusal::TooManySnapshots { name, max: SYSTEM_SNAPSHOTS_MAX as u64 })
        }
        Some(Limit::Safety) => {
            // Earlier rollbacks must not stop a recall or a failback, during which no user could delete a snapshot.
            let max = if state.hold(volume).is_some() { SYSTEM_SNAPSHOTS_MAX } else { SAFETY_SNAPSHOTS_MAX };
            let existing = Vec::from_iter(counted);
            if existing.len() >= SAFETY_SNAPSHOTS_GRANTED && state.hold(volume).is_none() {
                projects::check_old_data(state, projects::project_of_volume(state, volume))?;
            }
            if existing.len() < max {
                return Ok(());
            }
            let name = state.live_name(volume)?;
            let oldest = existing[0].name.clone();
            let message = format!("Volume {name} has reached the limit of {max} safety snapshots");
            let failure = Failure::new(ErrorCode::TOO_MANY_SNAPSHOTS, message)
                .cause(
                    "each rollback and rewind keeps the previous contents in a snapshot that never expires",
                )
                .fix(format!(
                    "an administrator must delete one, such as the oldest: \
                     blockctl snapshot delete {name}@{oldest}"
                ));
            Err(failure.into())
        }
    }
}

/// Returns the snapshots that count against the volume's quotas. A snapshot of the system counts while it is
/// protected, because a user has then chosen to keep it.
fn charged_snapshots(state: &MetaState, volume: VolumeId) -> impl Iterator<Item = &Snapshot> {
    let all = state.snapshots_of(volume).map(|(_, snapshot)| snapshot);
    all.filter(move |s| s.purpose().uses_quota() || s.protect_until_uptime_ms > state.uptime_ms())
}

/// Returns whether no attached policy manages the snapshot. Snapshots that a policy took before it was
/// detached and attached again count as manual, because detaching promised to keep them.
pub(crate) fn is_manual(state: &MetaState, s: &Snapshot) -> bool {
    let uses = |m: &RunOrigin| {
        state.schedule_runs().get(&(s.volume, m.schedule)).is_some_and(|u| u.attached == m.binding)
    };
    !s.policy.as_ref().is_some_and(uses)
}

/// Returns the quota that the volume needs: its manual snapshots, plus the steady-state count of its policy. A policy
/// that has more snapshots than that, because some are protected or have clones, counts with its actual number.
fn quota_demand(state: &MetaState, volume: VolumeId) -> u64 {
    let (manual, scheduled): (Vec<_>, Vec<_>) =
        charged_snapshots(state, volume).partition(|s| is_manual(state, s));
    let reserved = policy_of(state, volume).map_or(0, |id| max_snapshots(&state.schedules()[&id]));
    manual.len() as u64 + reserved.max(scheduled.len() as u64)
}

impl Apply for PolicyRun {
    type Output = Decision;

    fn hold(&self, state: &MetaState) -> HoldRule {
        let held = self.items.iter().find(|item| state.hold(item.volume).is_some());
        held.map_or(HoldRule::Free, |item| HoldRule::Never(item.volume))
    }

    fn level(&self) -> FeatureLevel {
        if self.local_ms.is_some() { FeatureLevel::V0_4 } else { FeatureLevel::FIRST }
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let PolicyRun { policy: id, ref items, slot_ms, local_ms } = *self;
        let volumes = Vec::from_iter(items.iter().map(|item| item.volume));
        let first = volumes.first().copied().unwrap_or(VolumeId(0));
        // A disk that has joined the guest since the slot began is not due by itself, but belongs to the instant.
        let is_due = volumes.iter().any(|volume| state.check_slot(at, id, *volume, slot_ms).is_ok());
        let is_attached = volumes.iter().all(|volume| policy_of(state, *volume) == Some(id));
        if !is_due || !is_attached || volumes != plans::captured_with(state, first) {
            return Err(AdminRefusal::Changed { name: state.live_name(first)? });
        }
        for item in items {
            check_name(&item.name)?;
        }
        let owner = SnapshotOwner::Policy { policy: id, slot_ms, local_ms };
        let response = state.begin_seal(at, items, &BTreeMap::new(), 0, owner)?;
        for item in items {
            state.claim_slot(id, item.volume, slot_ms);
        }
        Ok(response)
    }
}

/// Returns the time that the leader records for a slot in `zone`. Older metads count in UTC, so all do until the level rises.
pub(crate) fn stamp_slot(state: &MetaState, zone: Zone, slot_ms: u64) -> Taken {
    if state.level() >= FeatureLevel::V0_4 { zone.stamp(slot_ms) } else { Zone::UTC.stamp(slot_ms) }
}

fn time_of(run: RunOrigin) -> Taken {
    Taken { unix_ms: run.slot_ms, local_ms: run.local_ms }
}

/// Records a run whose snapshot has been sealed, and deletes the snapshots that this has made expire.
pub(crate) fn on_run_sealed(state: &mut MetaState, at: u64, volume: VolumeId, origin: RunOrigin) {
    let is_attached = state.complete_slot(volume, origin);
    if is_attached && !state.header().clock.jumped_recently() && !state.is_paused() {
        apply_retention(state, at, volume, origin);
    }
}

/// Returns the snapshots of a guest's `disks` that expire if their policy retains `keep`. An instant that one disk
/// retains, or of which a snapshot `is_spared`, is retained for all.
///
/// The slots in `upcoming` count as if they had been run. Snapshots that are dated after `until_ms` are ignored. Those
/// without a local time count with the offset of the run `latest`.
pub(crate) fn expired_snapshots(
    state: &MetaState,
    disks: &[VolumeId],
    keep: &Retention,
    latest: Taken,
    upcoming: &[Taken],
    until_ms: u64,
    is_spared: impl Fn((BranchId, Generation)) -> bool,
) -> Vec<(BranchId, Generation)> {
    let slot_of = |s: &Snapshot| {
        let slot = time_of(s.policy?);
        (slot.unix_ms <= until_ms && s.state() == SnapshotState::Sealed && !is_manual(state, s))
            .then_some(slot)
    };
    let mut expired = Vec::new();
    let mut retained_groups = BTreeSet::new();
    for &disk in disks {
        let (keys, mut slots): (Vec<(BranchId, Generation)>, Vec<Taken>) =
            state.snapshots_of(disk).filter_map(|(key, s)| Some((key, slot_of(s)?))).unzip();
        slots.extend(upcoming);
        let mut kept = keep.retained_in(Zone::fixed_at(latest), &slots);
        // After the clock was set back, the snapshots that were taken last do not have the latest slots.
        kept.extend((0..slots.len()).rev().take(keep.last as usize));
        for (index, key) in keys.into_iter().enumerate() {
            if !kept.contains(&index) && !is_spared(key) {
                expired.push(key);
            } else if let Some(group) = state.snapshots()[&key].group {
                retained_groups.insert(group);
            }
        }
    }
    expired.retain(|key| state.snapshots()[key].group.is_none_or(|group| !retained_groups.contains(&group)));
    expired
}

fn apply_retention(state: &mut MetaState, at: u64, volume: VolumeId, newest: RunOrigin) {
    let Some(policy) = policy_row(state, newest.schedule) else { return };
    let mut disks = plans::captured_with(state, volume);
    // A disk may have joined the guest while the run was being sealed.
    let is_this_run =
        |origin: RunOrigin| origin.schedule == newest.schedule && origin.slot_ms == newest.slot_ms;
    disks.retain(|disk| state.snapshots_of(*disk).any(|(_, s)| s.policy.is_some_and(is_this_run)));
    // Every disk reports the run, and the first acts for all.
    if disks.first() != Some(&volume) {
        return;
    }
    let is_spared = |key: (BranchId, Generation)| {
        let snapshot = &state.snapshots()[&key];
        snapshot.protected_until(at, state.uptime_ms()).is_some()
            || !state.clones_of(key).is_empty()
            || state.check_unused(snapshot.volume, Part::Snapshot(key)).is_err()
    };
    // A snapshot that is dated after the newest one would take the place of a current one for as long as its
    // date is ahead. It is not deleted either, because the present clock may be the wrong one.
    let expired =
        expired_snapshots(state, &disks, &policy.keep, time_of(newest), &[], newest.slot_ms, is_spared);
    let mut names = Vec::new();
    for key in expired {
        names.push(state.snapshot_name(key.0, key.1));
        state.remove_snapshot(key.0, key.1);
        state.queue_retention_lists(key.0);
        state.views_changed(key.0);
        state.erase_if_unreferenced(key.0);
    }
    if !names.is_empty() {
        state.log_event(at, EventKind::PolicyPruned { names });
    }
}

/// Removes the policy and the quota of a volume that is retired.
pub(crate) fn forget_policies(state: &mut MetaState, volume: VolumeId) {
    if let Some(id) = policy_of(state, volume) {
        state.detach_schedule(id, volume);
    }
    state.features.snapshots.quotas.remove(&volume);
}

// Read-only accessors.

/// Returns the schedule with this ID, if it is a snapshot policy.
pub(super) fn policy_row(state: &MetaState, id: ScheduleId) -> Option<&ScheduleRow> {
    state.schedules().get(&id).filter(|row| row.action.is::<TakeSnapshots>())
}

/// Returns the number of snapshots per volume that a policy retains in the steady state.
///
/// # Panics
///
/// Panics if the schedule is not a snapshot policy.
pub(crate) fn max_snapshots(policy: &ScheduleRow) -> u64 {
    policy.action.get::<TakeSnapshots>().expect("the schedule is a snapshot policy").max_snapshots
}

/// Returns the snapshot quota of a volume.
pub fn quota(state: &MetaState, volume: VolumeId) -> Option<Quota> {
    state.features.snapshots.quotas.get(&volume).copied()
}

/// Returns the policy that is attached to a volume.
pub(crate) fn policy_of(state: &MetaState, volume: VolumeId) -> Option<ScheduleId> {
    state.attached_schedules(volume).find(|id| policy_row(state, *id).is_some())
}

/// Returns a name such as `policy-20261122-0304`. It depends on the slot, not on when the run happens.
pub fn scheduled_snapshot_name(policy: &str, slot_ms: u64) -> String {
    let m = Moment::from_unix_ms(slot_ms);
    format!("{policy}-{:04}{:02}{:02}-{:02}{:02}", m.year, m.month, m.day, m.hour, m.minute)
}
