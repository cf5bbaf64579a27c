//! Consolidation jobs: which hidden layers they may copy, and the leader's limits on them.

use crate::Op;
use crate::stored::branch_job::BranchWork;
use crate::stored::{
    Consolidate, Consolidation, DetachParent, Flatten, JobCancel, PolicyRun, SnapshotDelete, SnapshotItem,
};
use crate::testing::fleet::{Fleet, Purpose, drive};
use crate::testing::plans::daily_plan_op;
use crate::testing::requests::{delete_snapshot_request, rollback_request, snapshot_request};
use crate::testing::*;
use proto::control::{JobBlocker, MetaRefusal, MetaRequest, MetaResponse};
use proto::{BranchId, JobId, Level, NodeId, ScheduleId, SnapshotId, Span, VolumeId};
use schedule::Retention;
use schema::v1::{JobState, WaitFor};

const SIZE: u64 = 40 * MIB;

/// Creates a volume with the snapshots `s1` to `s3`, and rolls it back to `s2`. Returns the old and the new
/// branch.
fn rolled_back() -> (World, VolumeId, BranchId, BranchId) {
    let (mut world, volume, old) = World::with_volume(3, SIZE);
    for name in ["s1", "s2", "s3"] {
        world.snapshot(volume, name).expect("sealed at once");
    }
    world.admin(rollback_op(volume, old, old, 2)).expect("the volume is detached");
    let new = world.lookup("v").1;
    let attached = world.maintenance(new, 1);
    world.node(created_op(new, attached.epoch, attached.placement.expect("a placement is pending")));
    world.detach(new, attached.epoch);
    (world, volume, old, new)
}

fn delete(world: &mut World, branch: BranchId, n: u32) {
    let op = SnapshotDelete { branch, generation: g(n), name: format!("s{n}") };
    world.admin(op).expect("no clone uses the snapshot");
}

#[test]
fn only_data_that_nothing_else_reads_is_consolidated() {
    let (mut world, _, old, new) = rolled_back();
    delete(&mut world, old, 2);
    assert_eq!(world.state.due_consolidation(new), None, "a newer snapshot shares the data");
    delete(&mut world, old, 3);
    let onto = Some(Level { branch: old, generation: g(1), size: SIZE });
    assert_eq!(world.state.due_consolidation(new), Some(BranchWork::Consolidate(Consolidation { onto })));
    assert!(world.internal(Consolidate { branch: new }));
    let epoch = world.guest(new, 1).epoch;
    world.node(DetachParent { branch: new, epoch, job: JobId(1) });
    assert_eq!((world.state.branches()[&new].parent_link(), world.retained(old)), (onto, vec![1]));
    assert_eq!(world.state.due_consolidation(new), None, "the parent is a snapshot");
}

#[test]
fn a_consolidation_restarts_if_its_target_is_deleted() {
    let (mut world, _, old, new) = rolled_back();
    [2, 3].into_iter().for_each(|n| delete(&mut world, old, n));
    world.internal(Consolidate { branch: new });
    delete(&mut world, old, 1);
    let epoch = world.guest(new, 1).epoch;
    world.node(DetachParent { branch: new, epoch, job: JobId(1) });
    assert_eq!(world.retained(old), [2], "the link is unchanged");
    world.internal(Consolidate { branch: new });
    assert_eq!(world.state.jobs()[&JobId(1)].state(), JobState::Aborted);
    world.node(DetachParent { branch: new, epoch, job: JobId(2) });
    assert_eq!(world.state.branches().keys().collect::<Vec<_>>(), [&new]);
}

#[test]
fn only_snapshots_that_expire_let_a_consolidation_start() {
    let (mut world, volume, old, new) = rolled_back();
    (1..=3).for_each(|n| delete(&mut world, old, n));
    let policy = ScheduleId(world.state.header().last_schedule + 1);
    let retention = Retention { last: 2, ..Retention::default() };
    let create = daily_plan_op(&world.state, "cluster", retention);
    let item = SnapshotItem { volume, branch: new, name: "auto".into(), id: SnapshotId(9) };
    let run = PolicyRun { policy, items: vec![item], slot_ms: world.at_ms + 86_400_000, local_ms: None };
    for op in [Op::from(create), run.into()] {
        world.admin(op).expect("accepted");
    }
    assert!(world.retained(new) == [1] && world.state.due_consolidation(new).is_some());
    world.snapshot(volume, "manual").expect("sealed at once");
    assert_eq!(world.state.due_consolidation(new), None);
}

#[test]
fn an_operator_can_cancel_a_consolidation_or_flatten_instead() {
    let (mut world, volume, old, new) = rolled_back();
    (1..=3).for_each(|n| delete(&mut world, old, n));
    world.internal(Consolidate { branch: new });
    world.admin(Flatten { volume, branch: new }).expect("the flatten replaces the job");
    world.admin(JobCancel { job: JobId(2) }).expect("the flatten is running");
    assert!(world.internal(Consolidate { branch: new }));
    world.admin(JobCancel { job: JobId(3) }).expect("the consolidation is running");
    assert!(!world.internal(Consolidate { branch: new }));
}

/// Returns a fleet with `count` volumes that have a hidden layer each, and whose jobs report `blocker`.
fn fleet_with_layers(count: u32, blocker: JobBlocker) -> (Fleet, Vec<BranchId>) {
    let mut fleet = Fleet::new(3);
    fleet.job_blocker = Some(blocker);
    let mut branches = Vec::new();
    for n in 0..count {
        let volume = format!("v{n}");
        fleet.ready(&volume, 40);
        fleet.begin(900 + u128::from(n), snapshot_request(&volume, "s"));
        fleet.run(Span::secs(2));
        fleet.admin(rollback_request(&volume, "s")).expect("rolled back");
        fleet.until("ready", 10, |fleet| fleet.has_reached(&volume, WaitFor::Ready));
        fleet.admin(delete_snapshot_request(&volume, "s")).expect("deleted");
        branches.push(fleet.state.volume_named(&volume).expect("created above").1.branch);
    }
    fleet.until("jobs started", 10, |fleet| branches.iter().all(|b| fleet.state.running_job(*b).is_some()));
    (fleet, branches)
}

#[test]
fn a_waiting_consolidation_gives_up_its_session_and_lets_others_start() {
    let (mut fleet, branches) = fleet_with_layers(5, JobBlocker::NoSpace);
    fleet.run(Span::secs(8));
    assert!(branches.iter().all(|branch| fleet.state.branches()[branch].session.is_none()));
    assert!(fleet.job_states().iter().all(|(_, reason)| reason.contains("out of space")));
    fleet.job_blocker = None;
    fleet.until("layers freed", 90, |fleet| fleet.state.branches().len() == 5);
}

#[test]
fn consolidations_together_get_half_of_the_remaining_capacity() {
    let (mut fleet, branches) = fleet_with_layers(2, JobBlocker::NoSpace);
    let mut reserve = |branch: BranchId, gib: u64| {
        let job = fleet.state.running_job(branch).expect("started above");
        let request = MetaRequest::ReserveSpace { branch, job, bytes: vec![(drive(1), gib << 30)] };
        let token = fleet.send(NodeId(1), Purpose::Other, request);
        fleet.responses[&token].clone()
    };
    // The drive has 1 TiB, of which 95 % may be used.
    let refused = MetaResponse::Refused(MetaRefusal::NoSpace);
    assert_eq!(reserve(branches[0], 490), refused);
    assert_eq!(reserve(branches[0], 480), MetaResponse::Ok);
    assert_eq!(reserve(branches[1], 10), refused);
    assert_eq!(reserve(branches[1], 0), MetaResponse::Ok);
}
