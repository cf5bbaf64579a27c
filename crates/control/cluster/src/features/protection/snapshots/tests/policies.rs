//! Snapshot policies and quotas: exact responses to commands, retention, and scheduling by the leader as time
//! passes.
//!
//! A slot is a point in time at which a policy's schedule calls for a snapshot.

use crate::features::protection::snapshots::policy::commands::check_room;
use crate::features::protection::{plans, snapshots};
use crate::stored::{
    PlanChange, PolicyRun, Quota, QuotaSet, SealAbort, Sealed, SnapshotDelete, SnapshotItem, SnapshotProtect,
    VolumeRestore,
};
use crate::testing::fleet::Fleet;
use crate::testing::plans::{daily_plan_op, snapshot_plan};
use crate::testing::*;
use crate::{AdminRefusal, Op};
use errors::ErrorCode;
use proptest::prelude::*;
use proto::{BranchId, Generation, ScheduleId, SnapshotId, Span, VolumeId};
use schedule::{Retention, Schedule};
use schema::rpc;
use std::collections::BTreeSet;

const SIZE: u64 = 20 * MIB;
const DAY: u64 = 86_400_000;
/// The first policy of a cluster. The schedule of the rewind history precedes it.
const POLICY: ScheduleId = ScheduleId(2);

fn keep_last(last: u32) -> Retention {
    Retention { last, ..Retention::default() }
}
/// Sets the plan `d`, which has the schedule [`POLICY`].
fn apply_to(world: &mut World, targets: &str, keep: Retention) {
    let op = daily_plan_op(&world.state, targets, keep);
    world.admin(op).expect("the plan is set");
}
fn attach(world: &mut World) {
    let keep = world.state.schedules[&POLICY].keep;
    apply_to(world, "guest:v", keep);
}
fn detach(world: &mut World) {
    let keep = world.state.schedules[&POLICY].keep;
    apply_to(world, "", keep);
}
fn quota(volume: VolumeId, max: u32, manual_only: bool) -> Op {
    QuotaSet { volume, quota: Some(Quota { max, manual_only }) }.into()
}
/// Builds the command that takes the policy's snapshot of `volume` for the slot at `slot_ms`.
fn run_slot(world: &World, volume: VolumeId, slot_ms: u64) -> Op {
    let branch = world.state.volumes()[&volume].branch;
    let item =
        SnapshotItem { volume, branch, name: format!("run-{slot_ms}"), id: SnapshotId(slot_ms.into()) };
    PolicyRun { policy: POLICY, items: vec![item], slot_ms, local_ms: None }.into()
}

#[test]
fn a_slot_runs_once_and_sealing_deletes_expired_snapshots() {
    let (mut world, volume, b) = World::with_volume(3, SIZE);
    apply_to(&mut world, "", keep_last(2));
    let late = run_slot(&world, volume, world.at_ms + DAY);
    let changed = err_changed("v");
    assert_eq!(world.admin(late.clone()), changed, "not attached");
    attach(&mut world);
    assert_eq!(
        world.admin(run_slot(&world, volume, world.at_ms - 10)),
        changed,
        "the slot predates the attachment"
    );
    world.snapshot(volume, "mine").expect("sealed at once");
    let slots: Vec<u64> = (1..=5).map(|d| world.at_ms + d * DAY).collect();
    for slot in &slots {
        let op = run_slot(&world, volume, *slot);
        world.at_ms = *slot;
        world.admin(op.clone()).expect("sealed at once");
        assert_eq!(world.admin(op), changed, "duplicate");
    }
    assert_eq!(world.admin(late), changed, "delayed command");
    let kept: Vec<String> = slots[3..].iter().map(|s| format!("run-{s}")).collect();
    assert_eq!(world.snapshot_names(volume), [vec!["mine".to_owned()], kept.clone()].concat());
    // Retention spares a snapshot while it is protected or has clones.
    let last = world.state.snapshot_named(volume, &kept[1]).unwrap().0;
    let before = world.state.snapshot_named(volume, &kept[0]).unwrap().0;
    let (branch, generation) = before;
    let until_ms = world.at_ms + 2 * DAY + DAY / 2;
    world
        .admin(SnapshotProtect { branch, generation, name: kept[0].clone(), until_ms, force: None })
        .expect("protection is extended");
    world.admin(clone_op(b, last.1.0, "c", SIZE)).expect("cloned");
    for d in 6..=8 {
        let op = run_slot(&world, volume, slots[0] + d * DAY);
        world.at_ms = slots[0] + d * DAY;
        world.admin(op).expect("sealed at once");
    }
    let remaining: BTreeSet<String> = world.snapshot_names(volume).into_iter().collect();
    assert!(remaining.contains(&kept[1]) && remaining.contains("mine"), "{remaining:?}");
    assert!(!remaining.contains(&kept[0]), "the protection has expired: {remaining:?}");
    assert_eq!(remaining.len(), 4, "{remaining:?}");
    // Detaching the policy deletes no snapshots.
    detach(&mut world);
    assert_eq!(world.snapshot_names(volume).len(), 4);
}

#[test]
fn snapshots_from_an_earlier_attachment_of_a_policy_are_kept() {
    let (mut world, volume, _) = World::with_volume(3, SIZE);
    apply_to(&mut world, "", keep_last(2));
    let run_for_three_days = |world: &mut World| {
        attach(world);
        for _ in 0..3 {
            world.at_ms += DAY;
            let op = run_slot(world, volume, world.at_ms);
            world.admin(op).expect("sealed at once");
        }
        world.snapshot_names(volume)
    };
    let before = run_for_three_days(&mut world);
    assert_eq!(before.len(), 2);
    detach(&mut world);
    world.at_ms += 1;
    let after = run_for_three_days(&mut world);
    assert_eq!((after.len(), &after[..2]), (4, &before[..]), "retention ignores the earlier snapshots");
    world.admin(quota(volume, 4, false)).expect("two count as manual and two as the policy's");
    assert_eq!(world.snapshot(volume, "a").map_err(|e| e.code()), Err(ErrorCode::SNAPSHOT_QUOTA));
    // A volume in the trash loses a deleted plan too.
    world.admin(trash_op(volume)).expect("the volume is in the trash");
    let plans_hash = plans::plans_hash(&world.state);
    world
        .admin(PlanChange { name: "d".into(), plans_hash, ..Default::default() })
        .expect("the plan is deleted");
    world.admin(VolumeRestore { volume, name: "v".into() }).expect("the volume is restored");
    assert_eq!(world.state.attached_schedules(volume).count(), 0);
    world.state.check();
}

#[test]
fn protected_policy_snapshots_count_toward_the_quota() {
    let (mut world, volume, branch) = World::with_volume(3, SIZE);
    apply_to(&mut world, "", keep_last(1));
    attach(&mut world);
    for _ in 0..3 {
        world.at_ms += DAY;
        let slot = world.at_ms;
        let op = run_slot(&world, volume, slot);
        world.admin(op).expect("sealed at once");
        let name = format!("run-{slot}");
        let generation = world.state.branches()[&branch].generation;
        let generation = Generation(generation.0 - 1);
        let until_ms = world.at_ms + 100 * DAY;
        world
            .admin(SnapshotProtect { branch, generation, name, until_ms, force: None })
            .expect("protection is extended");
    }
    world.admin(quota(volume, 2, false)).expect_err("three protected snapshots exist");
    world.admin(quota(volume, 3, false)).expect("the three snapshots fit");
    assert_eq!(world.snapshot(volume, "a").map_err(|e| e.code()), Err(ErrorCode::SNAPSHOT_QUOTA));
}

#[test]
fn a_slot_runs_again_after_its_seal_is_aborted() {
    let (mut world, volume, branch) = World::with_volume(3, SIZE);
    apply_to(&mut world, "", keep_last(2));
    attach(&mut world);
    let epoch = world.guest(branch, 1).epoch;
    let slot = world.at_ms + DAY;
    world.admin(run_slot(&world, volume, slot)).expect("the seal starts");
    let busy = run_slot(&world, volume, slot + DAY);
    assert_eq!(world.admin(busy), err_seal_busy("v"));
    assert_eq!(
        world.state.schedule_runs[&(volume, POLICY)].last_slot_ms,
        slot,
        "a refused run does not advance the slot"
    );
    let restored = world.state.clone().restored(slot);
    assert_eq!(restored.check_slot(slot, POLICY, volume, slot), Ok(()), "a restore aborts the seal too");
    assert!(world.internal(SealAbort { branch, generation: Generation(1) }));
    world.admin(run_slot(&world, volume, slot)).expect("the seal starts again");
    world.node(Sealed { branch, epoch, generation: Generation(2) });
    assert_eq!(world.snapshot_names(volume), [format!("run-{slot}")]);
}

#[test]
fn a_quota_limits_manual_snapshots_and_policies() {
    let (mut world, volume, _) = World::with_volume(3, SIZE);
    apply_to(&mut world, "", Retention { daily: 7, ..Retention::default() });
    world.admin(quota(volume, 5, false)).expect("no policy is attached");
    let room = |world: &World| check_room(&world.state, volume, &world.state.schedules[&POLICY]);
    let conflict =
        |needs, max| AdminRefusal::PolicyConflict { policy: "d".into(), name: "v".into(), needs, max };
    assert_eq!(room(&world), Err(conflict(7, 5)), "seven daily snapshots exceed a quota of five");
    world.admin(quota(volume, 5, true)).expect("the quota covers only manual snapshots");
    attach(&mut world);
    assert_eq!(world.admin(quota(volume, 6, false)), Err(conflict(7, 6)));
    world.admin(quota(volume, 8, false)).expect("the policy fits the quota");
    world.snapshot(volume, "a").expect("one snapshot is left beside the policy's seven");
    assert_refusal(
        world.snapshot(volume, "b"),
        ErrorCode::SNAPSHOT_QUOTA,
        "8 snapshots\ncause: it has 1 manual snapshot, and its plan reserves 7",
    );
    world.admin(quota(volume, 1, true)).expect("one manual snapshot fits");
    assert_refusal(
        world.snapshot(volume, "b"),
        ErrorCode::SNAPSHOT_QUOTA,
        "1 snapshot\ncause: it has 1 manual snapshot\n",
    );
    // An attached policy runs even if the quota is used up.
    let op = run_slot(&world, volume, world.at_ms + DAY);
    world.admin(op).expect("sealed at once");
    world.admin(QuotaSet { volume, quota: None }).expect("the quota is removed");
    world.snapshot(volume, "b").expect("no quota");
    // The snapshots of a detached policy count as manual.
    detach(&mut world);
    world.admin(quota(volume, 3, false)).expect("no policy is attached");
    assert_refusal(
        world.snapshot(volume, "c"),
        ErrorCode::SNAPSHOT_QUOTA,
        "3 snapshots\ncause: it has 3 manual snapshots\n",
    );
    // Deleting the volume deletes its policy binding and quota.
    room(&world).expect_err("three manual snapshots use up the quota");
    world.admin(quota(volume, 20, false)).expect("the quota is raised");
    room(&world).expect("the policy fits the quota");
    attach(&mut world);
    world.admin(delete_op(volume)).expect("deleted");
    assert_eq!(world.state.attached_schedules(volume).count(), 0);
    assert!(snapshots::quota(&world.state, volume).is_none());
}

// The following tests go through the leader service.

/// Returns the slots of the named volume's policy snapshots.
fn policy_slots(fleet: &Fleet, name: &str) -> Vec<u64> {
    let (volume, _) = fleet.state.volume_named(name).expect("the object exists");
    fleet.state.snapshots_of(volume).filter_map(|(_, s)| s.policy.map(|m| m.slot_ms)).collect()
}

#[test]
fn the_leader_runs_due_slots_and_only_the_last_missed_one() {
    let (mut fleet, _) = Fleet::with_volume(3, 20);
    fleet.set_plan(snapshot_plan("p", "guest:v", "*/5 * * * *", 3));
    fleet.run(Span::secs(16 * 60));
    let slots = policy_slots(&fleet, "v");
    assert_eq!(slots.len(), 3);
    assert!(slots.iter().all(|s| s % 300_000 == 0) && slots[2] - slots[0] == 600_000, "{slots:?}");
    // The cluster has no leader for half an hour.
    fleet.event(crate::ServiceEvent::LostLeader);
    fleet.now = fleet.now + Span::secs(1800);
    fleet.event(crate::ServiceEvent::BecameLeader);
    fleet.run(Span::secs(10));
    let after = policy_slots(&fleet, "v");
    assert_eq!(after.len(), 3);
    assert_eq!(after[1], slots[2], "one run covers all missed slots");
    assert!(after[2] - after[1] >= 1_500_000);
    let shown = fleet.read(rpc::ListPlans).plans.remove(0);
    assert!(shown.problems.is_empty(), "{shown:?}");
    assert_eq!(shown.next_snapshot_ms, Some(after[2] + 300_000));
    fleet.state.check();
}

#[test]
fn jitter_spreads_the_guests_and_a_failed_run_is_retried() {
    let mut fleet = Fleet::new(3);
    let [branch, ..] = ["a", "b", "c", "d", "e"].map(|name| fleet.ready(name, 20));
    fleet.set_plan(snapshot_plan("p", "cluster", "1 * * * *", 2));
    fleet.guest(1, branch);
    fleet.seals_stalled = true;
    fleet.run(Span::secs(5 * 60));
    fleet.until("no seal", 60, |fleet| fleet.state.index().sealing.is_empty());
    assert!(policy_slots(&fleet, "a").is_empty());
    let mut created = Vec::from_iter(fleet.state.snapshots().values().map(|snapshot| snapshot.created_ms));
    created.sort_unstable();
    assert_eq!(created.len(), 4);
    assert!(created[3] - created[0] > 1000, "the guests run at different times");
    fleet.seals_stalled = false;
    fleet.run(Span::secs(70));
    assert_eq!(policy_slots(&fleet, "a").len(), 1);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 20, ..ProptestConfig::default() })]

    /// Runs a policy for months, with gaps and with manual snapshots and deletions. Slots must only rise,
    /// manual snapshots must survive, and the policy must never retain more than its computed maximum.
    #[test]
    fn a_long_running_policy_stays_within_its_retention_bound(
        counts in prop::array::uniform3(0..4u32),
        steps in prop::collection::vec((0..8u8, 1..40u64), 1..120),
    ) {
        let retention = Retention { last: counts[0], daily: counts[1], weekly: counts[2], ..Retention::default() };
        prop_assume!(!retention.keeps_all());
        let schedules = vec![Schedule::parse("0 */6 * * *").unwrap()];
        let mut world = World::with_nodes(3);
        world.at_ms = 1_700_000_000_000;
        let (v, b): (VolumeId, BranchId) = world.volume("v", SIZE, &[1, 2, 3]);
        let max_snapshots = schedule::max_retained(&schedules, &retention, world.at_ms).unwrap() - 1;
        let every = schedules[0].clone();
        apply_to(&mut world, "guest:v", retention);
        let mut manual = BTreeSet::new();
        let mut last = 0;
        for (i, (action, hours)) in steps.into_iter().enumerate() {
            world.at_ms += hours * 3_600_000;
            match action {
                0 => {
                    world.snapshot(v, &format!("mine-{i}")).unwrap();
                    manual.insert(format!("mine-{i}"));
                }
                1 => {
                    if let Some(name) = manual.pop_first() {
                        let ((branch, generation), _) = world.state.snapshot_named(v, &name).unwrap();
                        world.admin(SnapshotDelete { branch, generation, name }).unwrap();
                    }
                }
                _ => {
                    let slot = every.last_until(world.at_ms).unwrap();
                    let op = run_slot(&world, v, slot);
                    let ran = world.admin(op).is_ok();
                    prop_assert!(!ran || slot > last);
                    last = last.max(if ran { slot } else { 0 });
                }
            }
            let all = world.state.snapshots_of(v);
            let (own, unscheduled): (Vec<_>, Vec<_>) = all.map(|(_, s)| s.clone()).partition(|s| s.policy.is_some());
            prop_assert_eq!(unscheduled.into_iter().map(|s| s.name).collect::<BTreeSet<_>>(), manual.clone());
            prop_assert!(own.len() as u64 <= max_snapshots, "{} of {}", own.len(), max_snapshots);
            prop_assert!(last == 0 || retention.last == 0 || own.iter().any(|s| s.policy.unwrap().slot_ms == last));
        }
        prop_assert_eq!(world.state.retained(b).count(), world.state.snapshots_of(v).count() as u64);
    }
}

#[test]
fn monthly_snapshots_count_in_the_local_times_of_their_runs() {
    let london = Schedule::parse("monthly Europe/London").unwrap();
    // The first two runs are from before an upgrade. Without one, the run of 1 April still deletes that of 1 March.
    for (is_upgraded, expected) in [(false, 3), (true, 4)] {
        let (mut world, volume, _) = World::with_volume(3, SIZE);
        apply_to(&mut world, "guest:v", Retention { monthly: 12, ..Retention::default() });
        world.at_ms = proto::text::parse_date("2027-01-31").unwrap();
        for month in 0..4 {
            world.at_ms = london.next_after(world.at_ms).unwrap();
            let mut run = run_slot(&world, volume, world.at_ms).get::<PolicyRun>().unwrap().clone();
            if is_upgraded && month >= 2 {
                run.local_ms = london.zone().stamp(run.slot_ms).local_ms;
            }
            world.admin(run).expect("sealed at once");
        }
        assert_eq!(world.snapshot_names(volume).len(), expected);
    }
}

#[test]
fn a_run_records_its_local_time_only_once_every_metad_knows_that() {
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    fleet.set_plan(snapshot_plan("p", "cluster", "* * * * * Asia/Kolkata", 9));
    fleet.until("the first snapshot", 130, |fleet| fleet.state.snapshots().len() == 1);
    fleet.raise_level();
    fleet.until("the second snapshot", 130, |fleet| fleet.state.snapshots().len() == 2);
    let runs = fleet.state.snapshots().values().map(|snapshot| snapshot.policy.unwrap());
    let offsets = Vec::from_iter(runs.map(|run| run.local_ms.map(|local_ms| local_ms - run.slot_ms)));
    assert_eq!(offsets, [None, Some(330 * 60_000)]);
}
