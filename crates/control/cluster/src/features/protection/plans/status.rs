//! Describes guests and plans, and warns of guests that are protected less than it seems.

use super::assignments::{Targets, assignment, plan_of};
use super::identity::{confirmation, member};
use super::members::{disks_of, display_name, guest_name, is_captured, is_listed, labelled};
use super::spec::{keeps_anything, suggested};
use crate::core::calls::call::{Call, Result};
use crate::core::schedules::action::WHOLE_CLUSTER;
use crate::core::schedules::due::overdue;
use crate::core::sessions::in_use::Part;
use crate::features::projects;
use crate::features::protection::backups::check_writable;
use crate::features::protection::backups::context::BackupContext;
use crate::features::protection::backups::policies::Policy;
use crate::features::protection::snapshots::policy::commands::is_manual;
use crate::features::protection::snapshots::policy::late_reason;
use crate::features::protection::{guests, restore, rewind};
use crate::registry::View;
use crate::state::MetaState;
use crate::stored::{SnapshotState, TakeSnapshots};
use errors::health_codes;
use protection_rules::backups::health::Overdue;
use protection_rules::backups::{policy_name, volume_record_name};
use proto::names::project_of;
use proto::text::{abbreviate, format_date};
use proto::{ScheduleId, VolumeId};
use schedule::calendar::MINUTE;
use schema::guests::GuestKey;
use schema::rows::{Catalog, CatalogEntry, DrillResult, GuestRecord, StartBackups, VolumeStatus};
use schema::v1::{self, GuestKind, GuestState, HealthCheck, PlanSpec, SnapshotPurpose};
use std::collections::{BTreeMap, BTreeSet};

/// When overdue work was due, by its policy and its volume.
type DueTimes<'a> = BTreeMap<(&'a str, Option<&'a str>), u64>;

fn due_times(cases: Vec<Overdue<'_>>) -> DueTimes<'_> {
    cases.into_iter().map(|case| ((case.policy, case.volume), case.due_ms)).collect()
}

/// The state of all runs, which is gathered once for a response.
struct Runs<'a> {
    view: &'a View<'a>,
    cx: &'a BackupContext<'a>,
    /// Whether the caller may read a daemon's errors, which can describe repositories and hosts.
    shows_errors: bool,
    targets: Targets<'a>,
    late_snapshots: BTreeMap<VolumeId, ScheduleId>,
    late_backups: DueTimes<'a>,
    late_tests: DueTimes<'a>,
}

/// The backups of a volume, each with its repository.
#[derive(Default)]
struct VolumeBackups<'a> {
    intact: Vec<(&'a str, &'a CatalogEntry)>,
    damaged: Vec<(&'a str, &'a CatalogEntry)>,
}

/// The backups by the present names of their volumes.
type Backups<'a> = BTreeMap<&'a str, VolumeBackups<'a>>;

fn listed_backups<'a>(cx: &'a BackupContext) -> Backups<'a> {
    let mut found = Backups::new();
    for catalog in cx.tables.values::<Catalog>() {
        let damaged = cx.damaged(&catalog.repository);
        for backup in &catalog.backups {
            let Some(volume) = cx.owner(backup) else { continue };
            let own = found.entry(volume).or_default();
            let list = if backup.is_damaged(damaged) { &mut own.damaged } else { &mut own.intact };
            list.push((catalog.repository.as_str(), backup));
        }
    }
    found
}

impl<'a> Runs<'a> {
    fn new(view: &'a View<'a>, cx: &'a BackupContext<'a>, shows_errors: bool) -> Runs<'a> {
        let late = overdue::<TakeSnapshots>(view.state, view.core.wall_ms.saturating_sub(MINUTE));
        Runs {
            view,
            cx,
            shows_errors,
            targets: Targets::of(super::all(view.state).values()),
            late_snapshots: late.into_iter().map(|(run, _)| run).collect(),
            late_backups: due_times(cx.backups().overdue_backups(cx.now_ms)),
            late_tests: due_times(cx.backups().overdue_drills(cx.now_ms)),
        }
    }

    /// Describes each run of the plan that is late or has failed on a captured disk.
    fn problems(&self, plan: &PlanSpec, disk: VolumeId) -> Vec<String> {
        let state = self.view.state;
        let name = state.volumes()[&disk].name.as_str();
        let mut problems = Vec::new();
        if let Some(reason) = rewind::interruption_of(self.view, disk) {
            problems.push(format!("The minutes of {name} are not being recorded: {reason}"));
        }
        if let Some(policy) = self.late_snapshots.get(&disk) {
            problems
                .push(format!("The snapshot of {name} is late: {}", late_reason(self.view, disk, *policy)));
        }
        for entry in &plan.backups {
            let repository = &entry.repository;
            if let Err(refusal) = check_writable(self.cx, repository) {
                problems.push(format!("The backups of {name} are paused; {}", refusal.failure().fix));
            }
            let policy = policy_name(&plan.name, repository);
            let row = volume_record_name(repository, name);
            let status =
                self.cx.tables.find::<VolumeStatus>(&row).filter(|status| !self.cx.is_misplaced(status));
            let backup_error =
                status.and_then(|status| status.failure.as_ref()).map(|failure| &failure.message);
            let test_error =
                self.cx.tables.find::<DrillResult>(&row).and_then(|result| result.failure.as_ref());
            for (noun, error, late) in
                [("backup", backup_error, &self.late_backups), ("test restore", test_error, &self.late_tests)]
            {
                let due_ms = [Some(name), None]
                    .into_iter()
                    .find_map(|volume| late.get(&(policy.as_str(), volume)).copied());
                let outcome = match (error, due_ms) {
                    (Some(error), _) if self.shows_errors => format!("has failed: {error}"),
                    (Some(_), _) => "has failed".to_owned(),
                    (None, Some(due_ms)) => format!("was due at {}", format_date(due_ms)),
                    (None, None) => continue,
                };
                problems.push(format!("The {noun} of {name} in {repository} {outcome}"));
            }
        }
        problems
    }

    /// Compares the backups that exist with those that the plan asks for. Returns whether none is lacking.
    ///
    /// A run that has succeeded proves nothing, because its backup may have been damaged or deleted since.
    fn check_backups(
        &self,
        backups: &Backups,
        plan: &PlanSpec,
        disks: &[VolumeId],
        problems: &mut Vec<String>,
    ) -> bool {
        let state = self.view.state;
        let mut has_all = !plan.backups.is_empty();
        for repository in plan.backups.iter().map(|entry| entry.repository.as_str()) {
            let newest_ms = last_backup_ms(state, backups, disks, |own, _| own == repository);
            let damaged = disks.iter().filter_map(|disk| backups.get(state.volumes()[disk].name.as_str()));
            let is_newest_damaged = damaged
                .flat_map(|own| &own.damaged)
                .any(|(own, backup)| *own == repository && Some(backup.taken_ms) > newest_ms);
            let policy = policy_name(&plan.name, repository);
            let due_ms =
                newest_ms.and_then(|ms| self.cx.backups().missed_backup_ms(&policy, ms, self.cx.now_ms));

            if is_newest_damaged {
                problems.push(format!("Its newest backup in {repository} is damaged or has vanished"));
            } else if let Some(due_ms) = due_ms.filter(|_| problems.is_empty()) {
                problems.push(format!(
                    "The backup that was due at {} is not in {repository}",
                    format_date(due_ms)
                ));
            }
            has_all &= newest_ms.is_some() && due_ms.is_none() && !is_newest_damaged;
        }
        has_all
    }

    fn summary(&self, backups: &Backups, guest: &GuestKey) -> v1::GuestSummary {
        let state = self.view.state;
        let disks = disks_of(state, guest);
        let captured = Vec::from_iter(disks.iter().copied().filter(|disk| is_captured(state, *disk)));
        let measured = if captured.is_empty() { &disks } else { &captured };
        let (source, plan) = self.targets.resolve(state, guest).unzip();
        let mut summary = v1::GuestSummary {
            plan: plan.map(|plan| plan.name.clone()).unwrap_or_default(),
            plan_source: source.unwrap_or_default().into(),
            last_minute_ms: measured.iter().map(|disk| rewind::last_minute(state, *disk)).min().flatten(),
            last_snapshot_ms: last_snapshot_ms(state, measured),
            last_backup_ms: last_backup_ms(state, backups, measured, |_, _| true),
            last_verified_backup_ms: last_backup_ms(state, backups, measured, |_, backup| {
                backup.verified_ms.is_some()
            }),
            needs_no_backup: plan.is_some_and(|plan| plan.needs_no_backups),
            ..identity(state, guest, &disks)
        };

        let verdict = match plan {
            _ if disks.is_empty() => GuestState::Absent,
            _ if disks.iter().all(|disk| is_standby(state, *disk)) => GuestState::Standby,
            Some(plan) if !keeps_anything(plan) => GuestState::Exempt,
            Some(plan) if !captured.is_empty() => {
                summary.problems.extend(captured.iter().flat_map(|disk| self.problems(plan, *disk)));
                let has_backups = self.check_backups(backups, plan, &captured, &mut summary.problems);
                let is_whole = is_whole(state, guest, &disks);
                summary.is_backed_up = has_backups && is_whole;
                let lacks_point = (plan.rewind_ms > 0 && summary.last_minute_ms.is_none())
                    || (plan.snapshots.is_some() && summary.last_snapshot_ms.is_none())
                    || (!plan.backups.is_empty() && !has_backups);

                if !summary.problems.is_empty() {
                    GuestState::Behind
                } else if lacks_point {
                    GuestState::Waiting
                } else if !is_whole {
                    GuestState::Partial
                } else if has_backups {
                    GuestState::Protected
                } else {
                    GuestState::LocalOnly
                }
            }
            _ => GuestState::Unprotected,
        };
        summary.set_state(verdict);
        if verdict != GuestState::Standby {
            summary.problems.extend(remarks(state, backups, plan, &disks));
        }
        summary
    }

    /// Describes a plan without its guests.
    fn plan(&self, spec: PlanSpec) -> v1::ProtectionPlan {
        let state = self.view.state;
        let now_ms = self.cx.now_ms;
        let mut problems = Vec::new();
        let mut backup_slots = Vec::new();
        for entry in &spec.backups {
            let name = policy_name(&spec.name, &entry.repository);
            let Some(slot_ms) = Policy::named(self.cx, &name).and_then(|policy| policy.next_slot_ms()) else {
                continue;
            };
            backup_slots.push(slot_ms);
            if slot_ms <= now_ms
                && let Some((id, _)) = state.schedule_named::<StartBackups>(&name)
                && let Some(reason) = self.view.core.late_reason(state, (WHOLE_CLUSTER, id))
            {
                problems.push(format!("The backups in {} cannot start: {reason}", entry.repository));
            }
        }
        let snapshots = state.schedule_named::<TakeSnapshots>(&spec.name);
        v1::ProtectionPlan {
            next_snapshot_ms: snapshots.and_then(|(_, row)| row.next_slot_after(now_ms)),
            next_backup_ms: backup_slots.into_iter().min(),
            spec: Some(spec),
            problems,
            ..Default::default()
        }
    }
}

/// Returns the newest description that Proxmox VE has given of the guest.
fn record_of<'a>(state: &'a MetaState, guest: &GuestKey) -> Option<&'a GuestRecord> {
    let owner = guest.owner.as_ref()?;
    let vmid: u32 = guest.name.rsplit_once('-')?.1.parse().ok()?;
    let records = labelled(state).get(guest)?.iter().filter_map(|disk| guests::latest_record(state, *disk));
    // A disk that has just come from another guest still has that guest's record.
    let own = records.filter(|(_, record)| record.owner == *owner && record.vmid == vmid);
    own.max_by_key(|(number, _)| *number).map(|(_, record)| record)
}

/// Returns the slots of the disks that are outside blockd or in another project.
fn unprotected_slots(guest: &GuestKey, record: &GuestRecord) -> Vec<String> {
    let foreign = record.disks.iter().filter(|disk| project_of(&disk.volume) != project_of(&guest.name));
    record.outside.iter().chain(foreign.map(|disk| &disk.slot)).cloned().collect()
}

fn is_standby(state: &MetaState, disk: VolumeId) -> bool {
    state.hold(disk).is_some_and(|hold| hold.kind() == v1::HoldKind::Standby)
}

/// Returns whether a plan captures all disks of the guest.
fn is_whole(state: &MetaState, guest: &GuestKey, disks: &[VolumeId]) -> bool {
    disks.iter().all(|disk| is_captured(state, *disk))
        && record_of(state, guest).is_none_or(|record| unprotected_slots(guest, record).is_empty())
}

/// Returns the name by which people know the volume's guest, such as `VM 101 (mail)`.
pub(crate) fn guest_label(state: &MetaState, volume: VolumeId) -> Option<String> {
    let guest = super::guest_of(state, volume)?;
    Some(identity(state, &guest, &disks_of(state, &guest)).label())
}

/// Describes a guest without its protection.
fn identity(state: &MetaState, guest: &GuestKey, disks: &[VolumeId]) -> v1::GuestSummary {
    let record = record_of(state, guest);
    let kind = match (record, disks) {
        (Some(record), _) => record.kind(),
        _ if guest.owner.is_some() => GuestKind::Vm,
        (None, [only]) if state.volumes()[only].name == guest.name => GuestKind::Volume,
        _ => GuestKind::Group,
    };
    let title = match (record, disks) {
        (Some(record), _) => Some(record.title.clone()),
        (None, [only]) => {
            projects::catalog_entry(state, *only).and_then(|entry| schema::claim::of(&entry.labels))
        }
        _ => None,
    };
    let describe = |id: &VolumeId| {
        let recorded = record.and_then(|record| record.disks.iter().find(|disk| disk.volume_id == id.0));
        v1::GuestDisk {
            volume: state.volumes()[id].name.clone(),
            slot: recorded.map(|disk| disk.slot.clone()).unwrap_or_default(),
            size_bytes: state.size_of(*id),
        }
    };
    v1::GuestSummary {
        name: display_name(state, guest),
        title: title.unwrap_or_default(),
        kind: kind.into(),
        disks: disks.iter().map(describe).collect(),
        unprotected_disks: record.map(|record| unprotected_slots(guest, record)).unwrap_or_default(),
        in_use: disks.iter().any(|disk| state.check_unused(*disk, Part::Contents).is_err()),
        ..Default::default()
    }
}

/// Returns the time of the newest snapshot that has all of these disks, and has lost no data.
fn last_snapshot_ms(state: &MetaState, disks: &[VolumeId]) -> Option<u64> {
    let mut instants = BTreeMap::<_, usize>::new();
    let mut newest_ms = None;
    for (view, row) in disks.iter().flat_map(|disk| state.snapshots_of(*disk)) {
        // A safety snapshot holds the state that a restore has replaced, and that of a standby is newer than its data.
        let is_point = !matches!(
            row.purpose(),
            SnapshotPurpose::Safety | SnapshotPurpose::Incomplete | SnapshotPurpose::Standby
        );
        if !is_point || row.state() != SnapshotState::Sealed || state.is_view_damaged(view) {
            continue;
        }
        let found = instants.entry(row.group.ok_or(view)).or_default();
        *found += 1;
        if *found == disks.len() {
            newest_ms = Option::max(newest_ms, Some(row.created_ms));
        }
    }
    newest_ms
}

/// Returns the time of the newest instant of which one repository has intact backups of all of these disks. It considers
/// only the backups that `counts` accepts, given the repository.
fn last_backup_ms(
    state: &MetaState,
    backups: &Backups,
    disks: &[VolumeId],
    counts: impl Fn(&str, &CatalogEntry) -> bool,
) -> Option<u64> {
    let mut instants = BTreeMap::<_, BTreeSet<VolumeId>>::new();
    let mut newest_ms = None;
    for disk in disks {
        let intact = backups.get(state.volumes()[disk].name.as_str()).into_iter().flat_map(|own| &own.intact);
        for &(repository, backup) in intact.filter(|(repository, backup)| counts(repository, backup)) {
            let found =
                instants.entry((repository, backup.instant.as_ref().unwrap_or(&backup.id))).or_default();
            found.insert(*disk);

            // A disk that has come from another guest brings its backups, but a restore would lack that guest's other disks.
            let is_foreign_part = backup.guest.as_ref().is_some_and(|guest| {
                guest.id.is_some()
                    && guest.id != super::guest_id(state, *disk)
                    && guest.disks as usize > disks.len()
            });
            if found.len() == disks.len() && !is_foreign_part {
                newest_ms = Option::max(newest_ms, Some(backup.taken_ms));
            }
        }
    }
    newest_ms
}

/// Describes the problems that do not come from a run.
fn remarks(
    state: &MetaState,
    backups: &Backups,
    plan: Option<&PlanSpec>,
    disks: &[VolumeId],
) -> BTreeSet<String> {
    let mut current = Vec::new();
    if let Some(plan) = plan {
        current.extend(plan.backups.iter().map(|entry| policy_name(&plan.name, &entry.repository)));
    }
    let mut remarks = BTreeSet::new();
    for &disk in disks {
        let name = state.volumes()[&disk].name.as_str();
        if member(state, disk).is_some_and(|row| row.is_unconfirmed) {
            remarks.insert(confirmation(state, disk));
        }
        if let Some(hold) = state.hold(disk) {
            remarks.insert(format!("Volume {name} is not captured while it is {}", hold.reason));
            continue;
        }
        if assignment(state, disk).is_some_and(|row| row.has_lost_backups) {
            remarks.insert(
                "It is no longer backed up, because its name, labels or class have changed".to_owned(),
            );
        }
        if state
            .snapshots_of(disk)
            .any(|(_, snapshot)| snapshot.policy.is_some() && is_manual(state, snapshot))
        {
            remarks.insert("The snapshots of its former plan stay until you delete them".to_owned());
        }
        let mut policies =
            backups.get(name).into_iter().flat_map(|own| &own.intact).map(|(_, backup)| &backup.policy);
        if policies.any(|policy| !policy.is_empty() && !current.contains(policy)) {
            remarks.insert("The backups of its former plan stay until you delete them".to_owned());
        }
    }
    remarks
}

/// Describes one guest, in words that the members of its project may read.
pub(crate) fn summary(view: &View, guest: &GuestKey) -> v1::GuestSummary {
    let cx = &BackupContext::new(view.core, view.state, None);
    Runs::new(view, cx, false).summary(&listed_backups(cx), guest)
}

fn listed<'a>(state: &'a MetaState, call: &Call) -> Vec<&'a GuestKey> {
    labelled(state).keys().filter(|guest| call.contains(&guest.name) && is_listed(state, guest)).collect()
}

/// Whether a guest would survive the loss of the cluster.
pub(super) enum Coverage {
    BackedUp,
    NotBackedUp,
    NotNeeded,
}

/// Returns the name and the coverage of each guest that the caller sees. Every status asks, so this reads no snapshot.
pub(super) fn coverage(view: &View, call: &Call) -> Vec<(String, Coverage)> {
    let state = view.state;
    let cx = &BackupContext::new(view.core, state, None);
    let runs = Runs::new(view, cx, false);
    let backups = listed_backups(cx);
    let describe = |guest: &GuestKey| {
        let disks = disks_of(state, guest);
        let coverage = match runs.targets.resolve(state, guest) {
            // The data of a standby or a cold guest is in a repository already, and no plan runs on it.
            _ if !disks.iter().any(|disk| is_captured(state, *disk)) => Coverage::NotNeeded,
            Some((_, plan)) if plan.needs_no_backups || !keeps_anything(plan) => Coverage::NotNeeded,
            Some((_, plan))
                if is_whole(state, guest, &disks)
                    && runs.check_backups(&backups, plan, &disks, &mut Vec::new()) =>
            {
                Coverage::BackedUp
            }
            _ => Coverage::NotBackedUp,
        };
        (display_name(state, guest), coverage)
    };
    listed(state, call).into_iter().map(describe).collect()
}

pub(super) fn list_guests(view: &View, call: &Call, _: v1::ListRequest) -> Result<v1::Guests> {
    let cx = &BackupContext::new(view.core, view.state, None);
    let runs = Runs::new(view, cx, call.project().is_none());
    let backups = listed_backups(cx);
    let mut guests =
        Vec::from_iter(listed(view.state, call).into_iter().map(|guest| runs.summary(&backups, guest)));
    guests.extend(restore::absent_guests(view, call));
    Ok(v1::Guests { guests })
}

pub(super) fn list_plans(view: &View, call: &Call, _: v1::ListRequest) -> Result<v1::ProtectionPlans> {
    let state = view.state;
    let is_unconfined = call.project().is_none();
    let cx = &BackupContext::new(view.core, state, None);
    let runs = Runs::new(view, cx, is_unconfined);
    let mut plans = BTreeMap::new();
    for mut spec in super::all(state).values().cloned() {
        spec.applies_to.retain(|target| match target.split_once(':') {
            Some(("project", name)) => call.project().is_none_or(|own| own == name),
            Some(("guest", name)) => call.contains(name),
            _ => true,
        });
        if is_unconfined || !spec.applies_to.is_empty() {
            plans.insert(spec.name.clone(), runs.plan(spec));
        }
    }
    for guest in listed(state, call) {
        let Some((_, spec)) = runs.targets.resolve(state, guest) else { continue };
        let Some(plan) = plans.get_mut(&spec.name) else { continue };
        plan.guests.push(display_name(state, guest));
        for disk in disks_of(state, guest).into_iter().filter(|disk| is_captured(state, *disk)) {
            plan.problems.extend(runs.problems(spec, disk));
            if runs.late_snapshots.contains_key(&disk) {
                plan.late_volumes.push(state.volumes()[&disk].name.clone());
            }
        }
    }
    Ok(v1::ProtectionPlans {
        plans: plans.into_values().collect(),
        suggested: is_unconfined.then(|| suggested(state)),
    })
}

/// Warns of each guest whose backups have ended as a side effect.
pub(super) fn lost_backups_checks(state: &MetaState) -> Vec<HealthCheck> {
    let rows = state.features.plans.assignments.iter();
    let lost = rows.filter(|(disk, row)| row.has_lost_backups && is_captured(state, **disk));
    let warn = |name: String| {
        let text = format!("No plan backs up {name} any more");
        // `--for` replaces the targets of an existing plan, whose other guests would lose their protection.
        let action = format!("give it a plan with a new name: blockctl plan set NEW --for guest:{name}");
        HealthCheck::warning(health_codes::BACKUP_UNCOVERED, text, action).incident(name)
    };
    BTreeSet::from_iter(lost.map(|(disk, _)| guest_name(state, *disk))).into_iter().map(warn).collect()
}

/// Warns of each guest whose plan captures only some of its disks.
pub(super) fn unprotected_disks_checks(state: &MetaState) -> Vec<HealthCheck> {
    let mut checks = Vec::new();
    for (guest, disks) in labelled(state) {
        let slots =
            record_of(state, guest).map(|record| unprotected_slots(guest, record)).unwrap_or_default();
        if slots.is_empty() || !disks.iter().any(|disk| plan_of(state, *disk).is_some_and(keeps_anything)) {
            continue;
        }
        let name = display_name(state, guest);
        let text = format!("Some disks are not protected with their guest: {name} ({})", abbreviate(&slots));
        let action = if record_of(state, guest).is_some_and(|record| record.outside.len() < slots.len()) {
            // Such a disk belongs to a guest of its own project, whatever its options are.
            "move all disks of the guest to one storage, and then remove the unused originals"
        } else {
            "move them to the storage of the guest's other disks; if a data disk needs no backup, set backup=0 on it \
             in Proxmox VE"
        };
        checks.push(HealthCheck::warning(health_codes::GUEST_DISKS_UNPROTECTED, text, action).incident(name));
    }
    checks
}
