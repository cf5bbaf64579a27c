//! Snapshot policies and snapshot quotas.
//!
//! A policy is a [schedule](crate::core::schedules) whose action is [`TakeSnapshots`]. Expired snapshots are deleted by
//! the command that seals the newer one. A policy counts and deletes only its own snapshots, and spares those that are
//! protected, in use or have clones.
//!
//! Slots are dates, so a jump of the wall clock affects them. Retention ignores snapshots that are dated in the future,
//! and pauses after a jump.
//!
//! A quota reserves space for the snapshots that the attached policies will eventually retain, unless it is
//! `manual_only`. Attaching a policy or taking a manual snapshot is refused if it would break that
//! reservation. A scheduled run therefore never fails because of a quota. The snapshots of the backup daemons count
//! against [`SYSTEM_SNAPSHOTS_MAX`] instead, and safety snapshots against [`SAFETY_SNAPSHOTS_MAX`].

use crate::core::branches::seal::commands::SnapshotOwner;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::commands::validate::check_name;
use crate::core::sessions::in_use::Part;
use crate::features::projects;
use crate::state::MetaState;
use crate::stored::{
    PolicyAttach, PolicyCreate, PolicyDelete, PolicyDetach, PolicyReplace, PolicyRun, Quota, QuotaSet,
    RunOrigin, Snapshot, SnapshotState, TakeSnapshots,
};
use proto::limits::NAME_MAX;
use proto::{BranchId, Generation, ScheduleId, VolumeId};
use schedule::{Moment, Retention, Schedule};
use schema::catalog::CatalogRefusal;
use schema::event::EventKind;
use schema::properties::Property;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::rows::ScheduleRow;
use schema::snapshots::Limit;
use schema::v1::SnapshotPurpose;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of schedules in one policy.
pub const SCHEDULES_MAX: usize = 8;
/// The maximum number of snapshots that one policy may retain per volume.
pub const RETAINED_MAX: u64 = 1000;
/// The maximum number of snapshots that the backup daemons may keep of one volume.
pub const SYSTEM_SNAPSHOTS_MAX: usize = 2000;
/// The number of safety snapshots at which a volume's rollbacks are refused. It is low because an operator can create
/// them outside the quotas.
pub const SAFETY_SNAPSHOTS_MAX: usize = 100;
/// A volume may have this many even if its project keeps too much old data, so that a recovery remains possible.
const SAFETY_SNAPSHOTS_GRANTED: usize = 3;
/// The length of the suffix that snapshot names add to the policy's name, such as `-20261122-0304.2`.
const NAME_SUFFIX_LEN: usize = 16;
/// The maximum number of names listed in a refusal.
const NAMES_SHOWN_MAX: usize = 10;

impl Apply for PolicyCreate {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let name = &self.name;
        check_policy(name, &self.schedules, &self.retention, self.max_snapshots)?;
        if find_policy(state, name).is_ok() {
            return Err(AdminRefusal::Exists { noun: ObjectKind::Policy, name: name.clone() });
        }
        let action = TakeSnapshots { max_snapshots: self.max_snapshots };
        state.put_schedule(ScheduleRow {
            jitter_ms: self.jitter_ms,
            keep: self.retention,
            ..ScheduleRow::new(name, self.schedules.clone(), &action, at)
        });
        state.log_event(at, EventKind::PolicyCreated { name: name.clone() });
        Ok(AdminResponse::Done)
    }
}

impl Apply for PolicyDelete {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let id = self.policy;
        let name = require_policy(state, id)?.name.clone();
        projects::check_policy_unused(state, &name)?;
        let live = policy_volumes(state, id).filter_map(|v| Some(state.volumes.get(&v)?.name.clone()));
        let volumes: Vec<String> = live.take(NAMES_SHOWN_MAX).collect();
        if !volumes.is_empty() {
            return Err(AdminRefusal::PolicyInUse { name, volumes });
        }
        // Volumes in the trash lose the policy, and will not have it if they are restored.
        state.remove_schedule(id);
        state.log_event(at, EventKind::PolicyDeleted { name });
        Ok(AdminResponse::Done)
    }
}

impl Apply for PolicyAttach {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::BetweenJobs(self.volume)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        projects::check_snapshot_limit(state, self.volume, Some(self.policy))?;
        apply_policy_attach(state, at, self.policy, self.volume)
    }
}

/// Attaches a policy, unless the volume has it already. The caller checks the limit of the volume's project.
pub(crate) fn apply_policy_attach(
    state: &mut MetaState,
    at: u64,
    id: ScheduleId,
    volume: VolumeId,
) -> Decision {
    let policy = require_policy(state, id)?;
    let name = state.live_name(volume)?;
    if state.schedule_run(id, volume).is_some() {
        return Ok(AdminResponse::Done);
    }
    if let Some(quota) = state.features.snapshots.quotas.get(&volume).filter(|q| !q.manual_only) {
        let needs = quota_demand(state, volume, Some(id));
        if needs > u64::from(quota.max) {
            let policy = policy.name.clone();
            let max = quota.max;
            return Err(AdminRefusal::PolicyConflict { policy, name, needs, max });
        }
    }
    let policy = policy.name.clone();
    state.attach_schedule(at, id, volume);
    state.log_event(at, EventKind::PolicyAttached { policy, name });
    Ok(AdminResponse::Done)
}

impl Apply for PolicyDetach {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::BetweenJobs(self.volume)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let PolicyDetach { policy: id, volume } = *self;
        let policy = require_policy(state, id)?.name.clone();
        let name = state.live_name(volume)?;
        if !state.detach_schedule(id, volume) {
            return Err(AdminRefusal::PolicyNotAttached { policy, name });
        }
        state.log_event(at, EventKind::PolicyDetached { policy, name });
        Ok(AdminResponse::Done)
    }
}

impl Apply for PolicyReplace {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::BetweenJobs(self.volume)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let PolicyReplace { policy: new, volume, ref replaced } = *self;
        let policy = require_policy(state, new)?.name.clone();
        let name = state.live_name(volume)?;
        let old = Vec::from_iter(policies_of(state, volume).filter(|id| *id != new && replaced.contains(id)));

        // An old policy's snapshots stay as manual ones, so only the unused part of its reservation becomes free.
        let mut needs = quota_demand(state, volume, Some(new));
        for &id in &old {
            let managed = charged_snapshots(state, volume).filter(|s| !is_manual(state, s));
            let taken = managed.filter(|s| s.policy.is_some_and(|origin| origin.schedule == id)).count();
            needs -= max_snapshots(require_policy(state, id)?).saturating_sub(taken as u64);
        }
        if let Some((limit, source)) = state.layers_of(volume).number(Property::MaxSnapshots)
            && needs > limit
        {
            return Err(CatalogRefusal::TooManySnapshots { name, needs, limit, source }.into());
        }
        if let Some(Quota { max, manual_only: false }) = quota(state, volume)
            && needs > u64::from(max)
        {
            return Err(AdminRefusal::PolicyConflict { policy, name, needs, max });
        }

        for policy in old {
            PolicyDetach { policy, volume }.apply(state, at)?;
        }
        apply_policy_attach(state, at, new, volume)
    }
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
            let needs = quota_demand(state, volume, None);
            if needs > u64::from(q.max)
                && let Some(policy) = policies_of(state, volume).next()
            {
                let policy = state.schedules[&policy].name.clone();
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

/// Refuses a manual snapshot that would exceed the volume's quota.
fn check_quota(state: &MetaState, volume: VolumeId) -> Result<(), AdminRefusal> {
    projects::check_snapshot_limit(state, volume, None)?;
    let Some(quota) = state.features.snapshots.quotas.get(&volume) else { return Ok(()) };
    let manual = charged_snapshots(state, volume).filter(|s| is_manual(state, s)).count() as u64;
    let taken = if quota.manual_only { manual } else { quota_demand(state, volume, None) };
    if taken < u64::from(quota.max) {
        return Ok(());
    }
    let reserved = taken - manual.min(taken);
    Err(AdminRefusal::QuotaFull { name: state.live_name(volume)?, max: quota.max, manual, reserved })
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
            Err(AdminRefusal::TooManySafetySnapshots { name, max: max as u64, oldest })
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
fn is_manual(state: &MetaState, s: &Snapshot) -> bool {
    let uses = |m: &RunOrigin| {
        state.schedule_runs.get(&(s.volume, m.schedule)).is_some_and(|u| u.attached == m.binding)
    };
    !s.policy.as_ref().is_some_and(uses)
}

/// Returns the quota that the volume needs: its manual snapshots, plus the steady-state count of each
/// attached policy and of `more`. A policy that has more snapshots than that, because some are protected
/// or have clones, counts with its actual number.
pub(crate) fn quota_demand(state: &MetaState, volume: VolumeId, more: Option<ScheduleId>) -> u64 {
    let mut manual = 0;
    let mut by_policy = BTreeMap::<ScheduleId, u64>::new();
    for s in charged_snapshots(state, volume) {
        match s.policy.filter(|_| !is_manual(state, s)) {
            Some(m) => *by_policy.entry(m.schedule).or_default() += 1,
            None => manual += 1,
        }
    }
    let all: BTreeSet<ScheduleId> = policies_of(state, volume).chain(more).collect();
    let has = |p: &ScheduleId| by_policy.get(p).copied().unwrap_or(0);
    manual + all.iter().filter_map(|p| Some(max_snapshots(policy_row(state, *p)?).max(has(p)))).sum::<u64>()
}

impl Apply for PolicyRun {
    type Output = Decision;

    fn hold(&self, state: &MetaState) -> HoldRule {
        let held = self.items.iter().find(|item| state.hold(item.volume).is_some());
        held.map_or(HoldRule::Free, |item| HoldRule::Never(item.volume))
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let PolicyRun { policy: id, ref items, slot_ms } = *self;
        require_policy(state, id)?;
        for item in items {
            state.check_slot(at, id, item.volume, slot_ms)?;
            check_name(&item.name)?;
        }
        let owner = SnapshotOwner::Policy { policy: id, slot_ms };
        let response = state.begin_seal(at, items, &BTreeMap::new(), 0, owner)?;
        for item in items {
            state.claim_slot(id, item.volume, slot_ms);
        }
        Ok(response)
    }
}

/// Records a run whose snapshot has been sealed, and deletes the snapshots that this has made expire.
pub(crate) fn on_run_sealed(state: &mut MetaState, at: u64, volume: VolumeId, origin: RunOrigin) {
    let is_attached = state.complete_slot(volume, origin);
    if is_attached && !state.header.clock.jumped_recently() && !state.is_paused() {
        apply_retention(state, at, volume, origin);
    }
}

fn apply_retention(state: &mut MetaState, at: u64, volume: VolumeId, newest: RunOrigin) {
    let Some(policy) = policy_row(state, newest.schedule) else { return };
    // Policies that one command has attached share their `binding`.
    let is_own = |m: &RunOrigin| m.schedule == newest.schedule && m.binding == newest.binding;
    // A snapshot that is dated after the newest one would take the place of a current one for as long as its
    // date is ahead. It is not deleted either, because the present clock may be the wrong one.
    let counts = |m: &RunOrigin| is_own(m) && m.slot_ms <= newest.slot_ms;
    let of = |s: &Snapshot| s.policy.filter(|m| counts(m) && s.state() == SnapshotState::Sealed);
    let (keys, slots): (Vec<(BranchId, Generation)>, Vec<u64>) =
        state.snapshots_of(volume).filter_map(|(key, s)| Some((key, of(s)?.slot_ms))).unzip();
    let mut kept = policy.keep.retained(&slots);
    // After the clock was set back, the snapshots that were taken last do not have the latest slots.
    kept.extend((0..keys.len()).rev().take(policy.keep.last as usize));
    let mut names = Vec::new();
    let surplus: Vec<_> = (0..keys.len()).filter(|i| !kept.contains(i)).map(|i| keys[i]).collect();
    for key in surplus {
        let free = state.snapshots[&key].protected_until(at, state.uptime_ms()).is_none()
            && state.clones_of(key).is_empty()
            && state.check_unused(volume, Part::Snapshot(key)).is_ok();
        if !free {
            continue;
        }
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

/// Removes the policies and the quota of a volume that is erased or retired.
pub(crate) fn forget_policies(state: &mut MetaState, volume: VolumeId) {
    let uses: Vec<ScheduleId> = policies_of(state, volume).collect();
    for id in uses {
        state.detach_schedule(id, volume);
    }
    state.features.snapshots.quotas.remove(&volume);
}

// Read-only accessors.

/// Returns all policies.
pub fn policies(state: &MetaState) -> BTreeMap<ScheduleId, &ScheduleRow> {
    state.schedules_of::<TakeSnapshots>().collect()
}

/// Returns the schedule with this ID, if it is a snapshot policy.
pub(super) fn policy_row(state: &MetaState, id: ScheduleId) -> Option<&ScheduleRow> {
    state.schedules.get(&id).filter(|row| row.action.is::<TakeSnapshots>())
}

fn require_policy(state: &MetaState, id: ScheduleId) -> Result<&ScheduleRow, AdminRefusal> {
    policy_row(state, id)
        .ok_or_else(|| AdminRefusal::NotFound { noun: ObjectKind::Policy, name: id.to_string() })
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

/// Looks up a snapshot policy by name.
///
/// # Errors
///
/// Fails if there is none.
pub fn find_policy(state: &MetaState, name: &str) -> Result<ScheduleId, AdminRefusal> {
    let not_found = || AdminRefusal::NotFound { noun: ObjectKind::Policy, name: name.to_owned() };
    state.schedule_named::<TakeSnapshots>(name).map(|(id, _)| id).ok_or_else(not_found)
}

/// Returns the policies that are attached to a volume.
pub fn policies_of(state: &MetaState, volume: VolumeId) -> impl Iterator<Item = ScheduleId> + '_ {
    state.attached_schedules(volume).filter(move |id| policy_row(state, *id).is_some())
}

/// Returns the volumes that a policy is attached to, including those in the trash.
pub(super) fn policy_volumes(state: &MetaState, id: ScheduleId) -> impl Iterator<Item = VolumeId> + '_ {
    state.schedule_runs.keys().filter(move |(_, p)| *p == id).map(|(v, _)| *v)
}

/// Validates a policy definition. `max_snapshots` is the number of snapshots per volume that it would retain.
///
/// # Errors
///
/// Refuses an invalid or overlong name, a wrong number of schedules, and retention that is missing or too
/// large.
pub fn check_policy(
    name: &str,
    schedules: &[Schedule],
    retention: &Retention,
    keeps: u64,
) -> Result<(), AdminRefusal> {
    check_name(name)?;
    let bad = |reason: String| Err(AdminRefusal::BadPolicy { name: name.to_owned(), reason });
    if name.len() + NAME_SUFFIX_LEN > NAME_MAX {
        return bad(format!(
            "the name is longer than {} bytes, which leaves no space for the timestamp in snapshot names",
            NAME_MAX - NAME_SUFFIX_LEN
        ));
    }
    if schedules.is_empty() || schedules.len() > SCHEDULES_MAX {
        return bad(format!("a policy needs 1 to {SCHEDULES_MAX} schedules"));
    }
    if retention.keeps_all() || keeps == 0 {
        return bad("a policy needs a retention rule".into());
    }
    if keeps > RETAINED_MAX {
        return bad(format!("it would retain {keeps} snapshots per volume; the limit is {RETAINED_MAX}"));
    }
    Ok(())
}

/// Returns a name such as `policy-20261122-0304`. It depends on the slot, not on when the run happens.
pub fn scheduled_snapshot_name(policy: &str, slot_ms: u64) -> String {
    let m = Moment::from_unix_ms(slot_ms);
    format!("{policy}-{:04}{:02}{:02}-{:02}{:02}", m.year, m.month, m.day, m.hour, m.minute)
}
