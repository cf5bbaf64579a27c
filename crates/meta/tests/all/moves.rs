//! Jobs that move replicas: a node or drive is emptied, replicas are evened out; and what comes no further goes elsewhere.

use crate::common;

use common::fleet::{Fleet, drive};
use common::{World, drive_of};
use meta::view::{JobView, WaitFor};
use meta::{AdminAnswer, AdminRefusal, AdminRequest, JobKind, JobState, Op};
use proto::{BranchId, JobId, NodeId, Span};

fn job(f: &mut Fleet, id: u64) -> JobView {
    match f.admin(AdminRequest::JobShow { job: JobId(id) }) {
        Ok(AdminAnswer::Jobs(mut all)) => all.remove(0),
        other => panic!("{other:?}"),
    }
}
fn drain(n: u32, drain: bool) -> AdminRequest {
    AdminRequest::NodeDrain { node: format!("node-{n}"), drain }
}
fn started(id: u64) -> Result<AdminAnswer, AdminRefusal> {
    Ok(AdminAnswer::JobStarted { job: JobId(id) })
}
fn loads(f: &Fleet) -> Vec<u64> {
    f.nodes.keys().map(|n| f.state.replicas_on(drive(n.0))).collect()
}
/// Runs until the job has ended; no chunk may have fewer than three copies meanwhile.
fn ends(f: &mut Fleet, id: u64, branch: BranchId, secs: u64) {
    for _ in 0..secs * 10 {
        f.run(Span::millis(100));
        let least = f.state.chunks(branch).expect("it is there").iter().map(|(_, c)| c.in_sync_count()).min();
        assert!(least >= Some(3), "{least:?}");
        if f.state.jobs()[&JobId(id)].state != JobState::Running {
            return;
        }
    }
    panic!("{:?}; {:?}", job(f, id), f.state.jobs());
}

#[test]
fn emptying_a_node_is_a_job_that_ends_when_nothing_is_left() {
    let mut f = Fleet::new(5);
    let branch = f.ready("v", 500);
    let n = (1..=5).rev().find(|n| f.all_on(branch, *n) > 0).expect("it lies somewhere");
    f.guest(n % 5 + 1, branch);
    f.fill = 1;
    let there = f.all_on(branch, n) as u64;
    assert_eq!(f.admin(drain(n, true)), started(1));
    assert_eq!(f.admin(drain(n, true)), started(1), "the same one");
    let begun = job(&mut f, 1);
    assert_eq!(
        (begun.kind.as_str(), begun.of, begun.state.as_str()),
        ("drain", format!("node node-{n}"), "running")
    );
    assert_eq!((begun.replicas_left, begun.done, begun.total), (there, 0, 1 << 30));
    f.until("half", 60, |f| f.all_on(branch, n) as u64 <= there / 2);
    f.run(Span::secs(2));
    let half = job(&mut f, 1);
    assert!(half.done > 0 && half.replicas_left < there && half.trouble.is_empty(), "{half:?}");
    // Called off, the node is in use again; what has gone is gone.
    f.admin(AdminRequest::JobCancel { job: JobId(1) }).expect("it runs");
    assert!(!f.state.nodes()[&NodeId(n)].drain);
    assert_eq!(f.state.jobs()[&JobId(1)].state, JobState::Cancelled);
    f.until("healthy", 60, |f| f.waited("v", WaitFor::Healthy));
    f.fill = 50;
    assert_eq!(f.admin(drain(n, true)), started(2));
    ends(&mut f, 2, branch, 60);
    assert_eq!((f.all_on(branch, n), f.state.jobs()[&JobId(2)].state), (0, JobState::Done));
    assert!(f.state.nodes()[&NodeId(n)].drain, "it stays empty");
    f.admin(drain(n, false)).expect("taken back");
    assert_eq!(f.state.jobs()[&JobId(2)].state, JobState::Done);
}

#[test]
fn a_drain_without_room_says_so_and_goes_on_when_there_is_some() {
    let mut f = Fleet::new(3);
    let branch = f.ready("v", 64);
    f.guest(1, branch);
    f.admin(drain(2, true)).expect("a job");
    f.run(Span::secs(90));
    let waits = job(&mut f, 1);
    assert!(waits.trouble.starts_with("no other node has capacity for 4 chunks"), "{waits:?}");
    f.add(4);
    ends(&mut f, 1, branch, 60);
    assert_eq!((f.all_on(branch, 2), f.all_on(branch, 4)), (0, 4));
}

#[test]
fn replicas_are_evened_out_after_a_node_has_joined_and_then_rest() {
    let mut f = Fleet::new(4);
    let (held, idle) = (f.ready("held", 480), f.ready("idle", 480));
    f.guest(1, held);
    assert_eq!(loads(&f).iter().sum::<u64>(), 180);
    f.add(5);
    assert_eq!(f.state.jobs()[&JobId(1)].kind, JobKind::Balance);
    ends(&mut f, 1, held, 300);
    let after = loads(&f);
    assert!(after[4] >= 25 && after.iter().all(|l| (25..=50).contains(l)), "36 would be even: {after:?}");
    assert_eq!(f.state.jobs()[&JobId(1)].state, JobState::Done);
    f.until("nothing too much", 60, |f| {
        let whole = |b| f.state.chunks(b).expect("it is there").iter().all(|(_, c)| c.members.len() == 3);
        whole(held) && whole(idle)
    });
    f.settle(90);
    let moved = f.log.iter().filter(|op| matches!(op, Op::Place { .. })).count();
    // Ordered again, there is nothing to do.
    assert_eq!(f.admin(AdminRequest::Balance), started(2));
    ends(&mut f, 2, held, 30);
    assert_eq!(f.log.iter().filter(|op| matches!(op, Op::Place { .. })).count(), moved);
    f.settle(90);
    f.run(Span::secs(5));
    let before = f.log.len();
    f.run(Span::secs(30));
    assert_eq!(f.log.len(), before, "at rest nothing is proposed");
}

#[test]
fn a_balance_rests_while_a_node_is_down_and_can_be_called_off() {
    let mut f = Fleet::new(4);
    let branch = f.ready("v", 480);
    f.guest(1, branch);
    f.kill(3);
    f.run(Span::secs(4));
    f.add(5);
    f.run(Span::secs(20));
    assert_eq!(f.all_on(branch, 5), 0);
    assert_eq!(job(&mut f, 1).trouble, "paused until all nodes and drives are up");
    f.admin(AdminRequest::JobCancel { job: JobId(1) }).expect("it runs");
    f.start(3);
    f.until("healthy", 60, |f| f.waited("v", WaitFor::Healthy));
    f.run(Span::secs(60));
    assert_eq!(f.all_on(branch, 5), 0, "nothing is moved without the job");
}

#[test]
fn a_resync_that_comes_no_further_goes_elsewhere() {
    let mut f = Fleet::new(4);
    let branch = f.ready("v", 16);
    let homes: Vec<u32> = (1..=4).filter(|n| f.all_on(branch, *n) > 0).collect();
    f.guest(homes[0], branch);
    f.kill(homes[2]);
    f.run(Span::secs(4));
    // It is back, and its session cannot fill it.
    f.lame = true;
    f.start(homes[2]);
    f.run(Span::secs(55));
    assert!(!f.log.iter().any(|op| matches!(op, Op::Place { .. })));
    f.until("placed elsewhere", 20, |f| f.log.iter().any(|op| matches!(op, Op::Place { .. })));
    f.run(Span::secs(2));
    let shown = f.show("v");
    assert!(shown.faults.iter().any(|f| f.action.starts_with("no progress for ")), "{:?}", shown.faults);
    f.lame = false;
    f.until("healthy", 60, |f| f.waited("v", WaitFor::Healthy));
}

#[test]
fn a_job_is_not_done_while_replicas_are_there_and_ends_with_its_node() {
    let mut w = World::with_nodes(4);
    let (_, branch) = w.volume("v", 16 << 20, &[1, 2, 3]);
    assert_eq!(w.admin(Op::NodeDrain { node: NodeId(1), drain: true }), started(1));
    assert_eq!(w.admin(Op::DriveRetire { drive: drive_of(1), retire: true }), started(2), "another thing");
    assert!(!w.own(Op::Moved { job: JobId(1) }), "one replica is there");
    assert_eq!(w.state.jobs()[&JobId(1)].replicas, 1);
    assert_eq!(w.admin(Op::NodeDrain { node: NodeId(4), drain: true }), started(3));
    assert!(w.own(Op::Moved { job: JobId(3) }));
    assert!(!w.own(Op::Moved { job: JobId(3) }), "it has ended");
    w.admin(Op::JobCancel { job: JobId(2) }).expect("it runs");
    assert!(!w.state.drives()[&drive_of(1)].retired && w.state.nodes()[&NodeId(1)].drain);
    assert_eq!(w.admin(Op::NodeDrain { node: NodeId(4), drain: true }), started(4));
    w.down(4);
    w.admin(Op::NodeRemove { node: NodeId(4) }).expect("it is empty and down");
    assert_eq!(w.state.jobs()[&JobId(4)].state, JobState::Done);
    assert_eq!(w.admin(Op::Balance), started(5));
    assert_eq!(w.admin(Op::Balance), started(5));
    assert!(w.state.is_healthy(branch));
}
