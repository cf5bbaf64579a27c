//! Jobs that move replicas (drain and balance), and the relocation of a resync that makes no progress.
//!
//! Some tests use a `Fleet`: one leader and fake nodes, on simulated time. The others apply commands to a
//! `World`: the replicated state, checked against its stored rows.

use crate::stored::{
    Balance, DriveRetire, JobCancel, JobStarted, MoveFinished, MoveJob, NodeDrain, NodeRemove,
};
use crate::testing::fleet::{Fleet, drive};
use crate::testing::requests::{
    balance_request, cancel_request, copies_request, create_request, drain_drive_request, drain_node_request,
    snapshot_request,
};
use crate::testing::{MIB, World, drive_of, message_of};
use crate::{AdminRefusal, AdminResponse};
use proto::{BranchId, JobId, NodeId, Span};
use schema::v1::{JobKind, JobState};
use schema::{rpc, v1};

fn job(fleet: &mut Fleet, id: u64) -> v1::Job {
    fleet.call(rpc::ShowJob, v1::ShowJobRequest { id }).expect("the job exists")
}
/// Starts draining node `n`, and returns the ID of the job.
fn drain(fleet: &mut Fleet, n: u32) -> u64 {
    message_of(rpc::DrainNode, fleet.admin(drain_node_request(n, true))).job.expect("a job starts").id
}
fn started(id: u64) -> Result<AdminResponse, AdminRefusal> {
    Ok(AdminResponse::of(&JobStarted { job: JobId(id) }))
}
/// Returns the number of replicas on each node.
fn loads(fleet: &Fleet) -> Vec<u64> {
    fleet.nodes.keys().map(|n| fleet.state.replicas_on(drive(n.0))).collect()
}
/// Runs until job `id` ends, and checks that every chunk of `branch` keeps three in-sync replicas meanwhile.
fn run_until_job_ends(fleet: &mut Fleet, id: u64, branch: BranchId, secs: u64) {
    for _ in 0..secs * 10 {
        fleet.run(Span::millis(100));
        let least = fleet
            .state
            .chunks(branch)
            .expect("the object exists")
            .iter()
            .map(|(_, c)| c.in_sync_count())
            .min();
        assert!(least >= Some(3), "{least:?}");
        if fleet.state.jobs()[&JobId(id)].state() != JobState::Running {
            return;
        }
    }
    panic!("{:?}; {:?}", job(fleet, id), fleet.state.jobs());
}

#[test]
fn a_drain_job_ends_when_the_node_is_empty() {
    let (mut fleet, branch) = Fleet::with_volume(5, 500);
    let n = (1..=5).rev().find(|n| fleet.replicas_on_node(branch, *n) > 0).expect("some host has a copy");
    fleet.guest(n % 5 + 1, branch);
    fleet.fill = 1;
    let initial = fleet.replicas_on_node(branch, n) as u64;
    assert_eq!(drain(&mut fleet, n), 1);
    assert_eq!(drain(&mut fleet, n), 1, "a retry returns the same job");
    let at_start = job(&mut fleet, 1);
    assert_eq!(
        (&*at_start.kind().to_string(), at_start.target.clone(), &*at_start.state().to_string()),
        ("drain", format!("host node-{n}"), "running")
    );
    assert_eq!((at_start.replicas_left, at_start.done, at_start.total), (initial, 0, 1 << 30));
    fleet.until("half of the copies moved", 60, |fleet| {
        fleet.replicas_on_node(branch, n) as u64 <= initial / 2
    });
    fleet.run(Span::secs(2));
    let half = job(&mut fleet, 1);
    assert!(half.done > 0 && half.replicas_left < initial && half.problem.is_empty(), "{half:?}");
    // Cancelling returns the node to service. Replicas that have moved stay where they are.
    fleet.admin(cancel_request(JobId(1))).expect("the job is running");
    assert!(!fleet.state.nodes()[&NodeId(n)].drain);
    assert_eq!(fleet.state.jobs()[&JobId(1)].state(), JobState::Cancelled);
    fleet.until_healthy("v", 60);
    fleet.fill = 50;
    assert_eq!(drain(&mut fleet, n), 2);
    run_until_job_ends(&mut fleet, 2, branch, 60);
    assert_eq!(
        (fleet.replicas_on_node(branch, n), fleet.state.jobs()[&JobId(2)].state()),
        (0, JobState::Done)
    );
    assert!(fleet.state.nodes()[&NodeId(n)].drain, "the host stays marked as drained");
    fleet.admin(drain_node_request(n, false)).expect("the drain is revoked");
    assert_eq!(fleet.state.jobs()[&JobId(2)].state(), JobState::Done);
}

#[test]
fn a_drain_that_cannot_finish_is_refused_with_its_obstacle() {
    let (mut fleet, _) = Fleet::with_guest(3, 64);
    let drive = *fleet.state.drives().keys().next().expect("each node has a drive");
    for request in [drain_node_request(2, true), drain_drive_request(drive, true)] {
        let token = fleet.open_call(request, None);
        let failure = fleet.response(token, 5).unwrap_err().failure();
        assert!(failure.cause.contains("volume v could not move, because each copy needs"), "{failure}");
    }
    assert!(!fleet.state.nodes()[&NodeId(2)].drain && fleet.state.jobs().is_empty());

    // A host that is down will return, so the drain can finish.
    fleet.add(4);
    fleet.kill_until_down(4, 10);
    fleet.admin(drain_node_request(2, true)).expect("the drain starts");
}

#[test]
fn a_drain_reports_missing_capacity_and_resumes_when_a_node_is_added() {
    let (mut fleet, branch) = Fleet::with_guest(3, 64);
    // The call refuses such a drain, but a destination can be lost after one has begun.
    fleet.submit(NodeDrain { node: NodeId(2), drain: true }).expect("the drain starts");
    fleet.run(Span::secs(90));
    let blocked = job(&mut fleet, 1);
    assert!(
        blocked.problem.starts_with("a copy of volume v cannot move, because each copy needs"),
        "{blocked:?}"
    );
    fleet.add(4);
    run_until_job_ends(&mut fleet, 1, branch, 60);
    assert_eq!((fleet.replicas_on_node(branch, 2), fleet.replicas_on_node(branch, 4)), (0, 4));
}

#[test]
fn replicas_are_balanced_after_a_node_joins_and_then_stay_put() {
    let mut fleet = Fleet::new(4);
    let held = fleet.ready("held", 480);
    let idle = fleet.ready("idle", 480);
    fleet.guest(1, held);
    assert_eq!(loads(&fleet).iter().sum::<u64>(), 180);
    fleet.add(5);
    assert_eq!(fleet.state.jobs()[&JobId(1)].kind(), JobKind::Balance);
    run_until_job_ends(&mut fleet, 1, held, 300);
    let after = loads(&fleet);
    assert!(after[4] >= 25 && after.iter().all(|l| (25..=50).contains(l)), "36 would be even: {after:?}");
    assert_eq!(fleet.state.jobs()[&JobId(1)].state(), JobState::Done);
    fleet.until("surplus copies pruned", 60, |fleet| {
        let no_surplus =
            |b| fleet.state.chunks(b).expect("the object exists").iter().all(|(_, c)| c.members.len() == 3);
        no_surplus(held) && no_surplus(idle)
    });
    fleet.settle(90);
    let moved = fleet.placements();
    // A second balance job has nothing to move.
    assert_eq!(message_of(rpc::Balance, fleet.admin(balance_request())).id, 2);
    run_until_job_ends(&mut fleet, 2, held, 30);
    assert_eq!(fleet.placements(), moved);
    fleet.settle(90);
    fleet.run(Span::secs(5));
    fleet.assert_idle(30);
}

#[test]
fn a_balance_job_pauses_while_a_node_is_down_and_can_be_cancelled() {
    let (mut fleet, branch) = Fleet::with_guest(4, 480);
    fleet.kill(3);
    fleet.run(Span::secs(4));
    fleet.add(5);
    fleet.run(Span::secs(20));
    assert_eq!(fleet.replicas_on_node(branch, 5), 0);
    assert_eq!(job(&mut fleet, 1).problem, "paused until all hosts and drives are up");
    fleet.admin(cancel_request(JobId(1))).expect("the job is running");
    fleet.start(3);
    fleet.until_healthy("v", 60);
    fleet.run(Span::secs(60));
    assert_eq!(fleet.replicas_on_node(branch, 5), 0, "nothing is moved without the job");
}

#[test]
fn a_stalled_resync_is_placed_elsewhere() {
    let (mut fleet, branch) = Fleet::with_volume(4, 16);
    let holders: Vec<u32> = (1..=4).filter(|n| fleet.replicas_on_node(branch, *n) > 0).collect();
    fleet.guest(holders[0], branch);
    fleet.kill(holders[2]);
    fleet.run(Span::secs(4));
    // The node returns, but the session cannot resync its replica.
    fleet.resync_stalled = true;
    fleet.start(holders[2]);
    fleet.run(Span::secs(55));
    assert!(fleet.placements() == 0);
    fleet.until("placed elsewhere", 20, |fleet| fleet.placements() > 0);
    fleet.run(Span::secs(2));
    let shown = fleet.show("v");
    assert!(
        shown.faults.iter().any(|fault| fault.action.starts_with("no progress for ")),
        "{:?}",
        shown.faults
    );
    fleet.resync_stalled = false;
    fleet.until_healthy("v", 60);
}

#[test]
fn a_drain_job_finishes_only_when_empty_or_when_its_node_is_removed() {
    let (mut world, _, branch) = World::with_volume(4, 16 << 20);
    assert_eq!(world.admin(NodeDrain { node: NodeId(1), drain: true }), started(1));
    assert_eq!(
        world.admin(DriveRetire { drive: drive_of(1), retire: true }),
        started(2),
        "retiring the drive is a separate job"
    );
    assert!(!world.internal(MoveFinished { job: JobId(1) }), "one copy remains");
    assert_eq!(world.state.jobs()[&JobId(1)].work.get::<MoveJob>().unwrap().replicas, 1);
    assert_eq!(world.admin(NodeDrain { node: NodeId(4), drain: true }), started(3));
    assert!(world.internal(MoveFinished { job: JobId(3) }));
    assert!(!world.internal(MoveFinished { job: JobId(3) }), "the job has already ended");
    world.admin(JobCancel { job: JobId(2) }).expect("the job is running");
    assert!(!world.state.drives()[&drive_of(1)].retired && world.state.nodes()[&NodeId(1)].drain);
    assert_eq!(world.admin(NodeDrain { node: NodeId(4), drain: true }), started(4));
    world.down(4);
    world.admin(NodeRemove { node: NodeId(4) }).expect("the host is empty and down");
    assert_eq!(world.state.jobs()[&JobId(4)].state(), JobState::Done);
    assert_eq!(world.admin(Balance {}), started(5));
    assert_eq!(world.admin(Balance {}), started(5));
    assert!(world.state.is_healthy(branch));
}

/// A reconstruction from the drives finds the snapshots only in a retention list, and the new drive gets its own late.
#[test]
fn a_moved_only_copy_is_erased_only_after_its_new_drive_has_stored_a_retention_list() {
    for has_snapshot in [true, false] {
        let mut fleet = Fleet::new(2);
        fleet.admin(create_request("v", 8 * MIB, None, 1)).unwrap();
        fleet.settle(20);
        if has_snapshot {
            let token = fleet.begin(1 << 64, snapshot_request("v", "s"));
            fleet.response(token, 5).unwrap();
            fleet.run(Span::secs(5));
        }
        let branch = fleet.state.volume_named("v").unwrap().1.branch;
        let (from, to) = if fleet.replicas_on_node(branch, 1) > 0 { (1, 2) } else { (2, 1) };

        fleet.updates_lost = true;
        drain(&mut fleet, from);
        fleet.until("moved", 60, |fleet| fleet.replicas_on_node(branch, from) == 0);
        fleet.restart_metads();
        fleet.run(Span::secs(30));
        assert_eq!(fleet.node_mut(from).erased, 0, "{has_snapshot}");

        fleet.updates_lost = false;
        fleet.until("stored", 60, |fleet| fleet.nodes[&NodeId(to)].kept.contains_key(&branch));
        fleet.until("erased", 1, |fleet| fleet.nodes[&NodeId(from)].erased > 0);
        assert_eq!(fleet.node_mut(to).kept[&branch].retained.is_empty(), !has_snapshot);
    }
}

#[test]
fn a_moved_only_copy_is_erased_although_the_number_of_copies_is_raised_meanwhile() {
    let mut fleet = Fleet::new(3);
    fleet.admin(create_request("v", 8 * MIB, None, 1)).unwrap();
    fleet.settle(20);
    let branch = fleet.state.volume_named("v").unwrap().1.branch;
    let from = (1..=3).find(|node| fleet.replicas_on_node(branch, *node) > 0).unwrap();

    fleet.updates_lost = true;
    drain(&mut fleet, from);
    fleet.until("moved", 60, |fleet| fleet.replicas_on_node(branch, from) == 0);
    fleet.run(Span::secs(1));
    fleet.admin(copies_request("v", 2)).unwrap();

    fleet.updates_lost = false;
    fleet.until("erased", 60, |fleet| fleet.nodes[&NodeId(from)].erased > 0);
}
