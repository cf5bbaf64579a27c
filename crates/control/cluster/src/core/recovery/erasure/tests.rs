//! When the leader erases removed replicas, and what it refuses while it keeps them.
//!
//! The tests use a `Fleet`: one leader and fake nodes, on simulated time.

use crate::testing::fleet::{Fleet, Purpose, drive};
use crate::testing::requests::{copies_request, delete_request, drain_node_request, remove_node_request};
use crate::{AdminRefusal, Request};
use errors::ErrorCode;
use proto::control::read_back::ReadBackResult;
use proto::control::{MetaRequest, StoredReplica};
use proto::{BranchId, ChunkIndex, LogIndex, NodeId, Span};
use schema::rpc;
use schema::v1::{self, JobState};

/// Returns a cluster with a volume `v` of one chunk, whose read-backs leave a bad block, and a node with one of its replicas.
fn with_bad_block(nodes: u32) -> (Fleet, BranchId, u32) {
    let (mut fleet, branch) = Fleet::with_volume(nodes, 16);
    fleet.raise_level();
    fleet.needs_donors.insert((branch, ChunkIndex(0)));
    let source = (1..=nodes).find(|n| fleet.replicas_on_node(branch, *n) > 0).expect("some host has a copy");
    (fleet, branch, source)
}

/// Like [`with_bad_block`], after a drain has moved the replica off that node.
fn with_kept_replica(nodes: u32) -> (Fleet, BranchId, u32) {
    let (mut fleet, branch, source) = with_bad_block(nodes);
    fleet.admin(drain_node_request(source, true)).expect("the drain starts");
    fleet.until("the move", 60, |fleet| fleet.replicas_on_node(branch, source) == 0);
    fleet.run(Span::secs(30));
    (fleet, branch, source)
}

fn erased(fleet: &Fleet) -> usize {
    fleet.nodes.values().map(|node| node.erased).sum()
}

fn drain_job(fleet: &mut Fleet) -> v1::Job {
    fleet.call(rpc::ShowJob, v1::ShowJobRequest { id: 1 }).expect("the job exists")
}

fn give_up(fleet: &mut Fleet, n: u32, reason: &str) -> Result<v1::Done, AdminRefusal> {
    let request = v1::GiveUpKeptRequest { drive: drive(n).0, reason: reason.into(), ..Default::default() };
    fleet.call(rpc::GiveUpKept, request)
}

/// Runs until the node has erased its replica and the drain has ended, and checks that no warning is left.
#[track_caller]
fn assert_released(fleet: &mut Fleet, n: u32) {
    fleet.until("the erasure", 120, |fleet| fleet.nodes[&NodeId(n)].erased == 1);
    fleet.until("the end of the drain", 10, |fleet| fleet.state.pending_jobs().next().is_none());
    assert!(!fleet.health_codes().contains(&"COPY_KEPT".to_owned()));
}

#[test]
fn a_drain_keeps_a_needed_replica_and_says_so_until_the_block_is_repaired() {
    let (mut fleet, _, source) = with_kept_replica(4);
    assert_eq!(erased(&fleet), 0);
    let job = drain_job(&mut fleet);
    assert!(job.state() == JobState::Running && job.problem.contains("1 old copy"), "{job:?}");
    assert!(fleet.health_codes().contains(&"COPY_KEPT".to_owned()));
    let orphans = fleet.read(rpc::ListOrphans).drives;
    let listed =
        orphans.iter().map(|orphans| (orphans.drive, orphans.kept, orphans.kept_bytes, orphans.to_erase));
    assert_eq!(Vec::from_iter(listed), [(drive(source).0, 1, 1 << 20, 0)]);

    fleet.needs_donors.clear();
    assert_released(&mut fleet, source);
    assert_eq!(drain_job(&mut fleet).state(), JobState::Done);
}

#[test]
fn a_drive_that_never_returns_after_a_metadata_restore_goes_down_and_can_be_drained() {
    let (mut fleet, branch) = Fleet::with_volume(4, 16);
    fleet.raise_level();
    let dead = (1..=4).find(|n| fleet.replicas_on_node(branch, *n) > 0).expect("some host has a copy");
    // A restore forgets the mounts.
    fleet.state.drives.get_mut(&drive(dead)).unwrap().mounts.clear();
    fleet.node_mut(dead).drives_missing = true;
    fleet.until("the drive to be marked down", 10, |fleet| fleet.state.drive_down(drive(dead)));

    fleet.admin(drain_node_request(dead, true)).expect("the drain starts");
    fleet.until("the end of the drain", 60, |fleet| fleet.state.pending_jobs().next().is_none());
    assert_eq!(fleet.replicas_on_node(branch, dead), 0);
}

#[test]
fn a_drive_with_a_needed_replica_cannot_be_removed_even_under_a_new_leader() {
    let (mut fleet, _, source) = with_kept_replica(4);
    for _ in 0..2 {
        let request = v1::RemoveDriveRequest { drive: drive(source).0, ..Default::default() };
        for request in
            [Request::new(rpc::RemoveDrive, request), remove_node_request(&format!("node-{source}"))]
        {
            assert_eq!(fleet.admin_delayed(request).unwrap_err().code(), ErrorCode::HOLDS_REPLICAS);
        }
        fleet.restart_metads();
    }
    fleet.run(Span::secs(60));
    assert_eq!(erased(&fleet), 0);
}

#[test]
fn a_kept_replica_is_erased_when_it_is_given_up() {
    let (mut fleet, _, source) = with_kept_replica(4);
    assert!(give_up(&mut fleet, source, " ").is_err(), "a reason is required");
    assert_eq!(give_up(&mut fleet, source % 4 + 1, "dead").unwrap_err().code(), ErrorCode::NOT_FOUND);

    // The decision is in Raft, so it outlasts the leader.
    fleet.kill(source);
    give_up(&mut fleet, source, "dead").expect("the drive keeps a replica");
    fleet.restart_metads();
    fleet.start(source);
    assert_released(&mut fleet, source);
}

#[test]
fn a_kept_replica_is_erased_with_its_volume() {
    let (mut fleet, _, source) = with_kept_replica(4);
    fleet.admin(delete_request("v", true, false)).expect("the volume is deleted");
    assert_released(&mut fleet, source);
}

#[test]
fn a_new_replica_does_not_take_the_place_of_a_kept_one() {
    let (mut fleet, branch, source) = with_kept_replica(4);
    fleet.admin(drain_node_request(source, false)).expect("the drain is revoked");
    fleet.admin(copies_request("v", 4)).expect("four hosts can have four copies");
    fleet.run(Span::secs(60));
    assert_eq!((fleet.replicas_on_node(branch, source), erased(&fleet)), (0, 0));
    let (_, advice) = fleet.service.core.describe_kept(&fleet.state, drive(source)).expect("it is kept");
    assert!(advice.contains("cannot rebuild their missing copies on this drive"), "{advice}");

    fleet.needs_donors.clear();
    fleet.until("the fourth copy", 300, |fleet| fleet.replicas_on_node(branch, source) == 1);
}

#[test]
fn fewer_copies_do_not_erase_a_needed_replica() {
    let (mut fleet, branch, _) = with_bad_block(3);
    fleet.admin(copies_request("v", 1)).expect("the copies are lowered");
    let replicas = |fleet: &Fleet| (1..=3).map(|n| fleet.replicas_on_node(branch, n)).sum::<usize>();
    fleet.until("one copy", 60, |fleet| replicas(fleet) == 1);
    fleet.run(Span::secs(60));
    assert_eq!(erased(&fleet), 0);

    fleet.needs_donors.clear();
    fleet.until("the erasures", 120, |fleet| erased(fleet) == 2);
}

#[test]
fn a_returning_replica_is_not_erased_while_all_in_sync_replicas_are_down() {
    let (mut fleet, branch, source) = with_bad_block(4);
    fleet.needs_donors.clear();
    fleet.set("down_out", "10s");
    fleet.kill(source);
    fleet.until("the rebuild", 120, |fleet| fleet.replicas_on_node(branch, source) == 0);
    fleet.until_healthy("v", 60);

    let others = Vec::from_iter((1..=4).filter(|n| *n != source));
    others.iter().for_each(|n| fleet.kill(*n));
    fleet.start(source);
    fleet.run(Span::secs(120));
    assert_eq!(erased(&fleet), 0);

    fleet.start(others[0]);
    fleet.until("the erasure", 120, |fleet| fleet.nodes[&NodeId(source)].erased == 1);
}

#[test]
fn the_result_of_another_order_clears_nothing() {
    let (mut fleet, branch, source) = with_bad_block(4);
    fleet.read_backs_stalled = true;
    fleet.admin(drain_node_request(source, true)).expect("the drain starts");
    fleet.until("the move", 60, |fleet| fleet.replicas_on_node(branch, source) == 0);
    fleet.run(Span::secs(10));

    let chunk = ChunkIndex(0);
    let (_, config) =
        fleet.state.chunks(branch).expect("the branch exists").iter().next().expect("one chunk");
    let removed = fleet.state.garbage(drive(source), 1)[0].incarnation;
    for location in config.members.iter().map(|member| member.location) {
        let replica = StoredReplica { branch, chunk, incarnation: location.incarnation };
        let result = ReadBackResult {
            replica,
            index: LogIndex(1),
            is_intact: true,
            unneeded: vec![removed],
            bytes: 0,
            purpose: proto::control::read_back::ReadBackPurpose::Erasure,
            repaired: 0,
            unreadable: Vec::new(),
        };
        let request = MetaRequest::ReadBack { drive: location.drive, results: vec![result] };
        fleet.send(location.node, Purpose::Other, request);
    }
    fleet.run(Span::secs(60));
    assert_eq!(erased(&fleet), 0);

    // The orders are repeated.
    fleet.needs_donors.clear();
    fleet.read_backs_stalled = false;
    assert_released(&mut fleet, source);
}

#[test]
fn a_drive_that_is_down_is_released_only_after_the_other_replicas_have_been_read() {
    let (mut fleet, branch, source) = with_bad_block(4);
    fleet.read_backs_stalled = true;
    fleet.kill(source);
    fleet.admin(drain_node_request(source, true)).expect("the drain starts");
    fleet.until("the rebuild", 120, |fleet| fleet.replicas_on_node(branch, source) == 0);

    // No loss is recorded in either step. First nothing has read the other replicas, and then they have a bad block.
    for is_stalled in [true, false] {
        fleet.read_backs_stalled = is_stalled;
        fleet.run(Span::secs(30));
        assert_eq!(drain_job(&mut fleet).state(), JobState::Running);
        let refusal = fleet.admin_delayed(remove_node_request(&format!("node-{source}"))).unwrap_err();
        assert_eq!(refusal.code(), ErrorCode::HOLDS_REPLICAS);
    }

    fleet.needs_donors.clear();
    fleet.until("the end of the drain", 120, |fleet| fleet.state.pending_jobs().next().is_none());
    fleet.admin_delayed(remove_node_request(&format!("node-{source}"))).expect("nothing needs the drive");
}

#[test]
fn a_block_is_repaired_soon_after_a_minute_of_read_errors() {
    let (mut fleet, _, source) = with_kept_replica(4);
    fleet.run(Span::secs(40));
    fleet.needs_donors.clear();
    fleet.until("the erasure", 12, |fleet| fleet.nodes[&NodeId(source)].erased == 1);
}

#[test]
fn the_copies_cannot_be_lowered_before_the_nodes_know_read_backs() {
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    let refusal = fleet.admin(copies_request("v", 2)).unwrap_err();
    assert_eq!(refusal.code(), ErrorCode::FEATURE_LEVEL_TOO_LOW);

    fleet.raise_level();
    fleet.admin(copies_request("v", 2)).expect("the level has risen");
}

#[test]
fn a_later_round_withdraws_a_clearance() {
    let mut erasure = super::Erasure::default();
    let replica =
        StoredReplica { branch: BranchId(1), chunk: ChunkIndex(0), incarnation: proto::Incarnation(1) };
    erasure.cleared.entry(drive(1)).or_default().insert(replica);

    erasure.keep(drive(1), replica, 4096);
    assert!(!erasure.is_cleared(drive(1), &replica));
    assert_eq!(erasure.kept[&drive(1)][&replica], 4096);
}
