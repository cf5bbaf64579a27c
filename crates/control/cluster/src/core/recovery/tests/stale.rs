//! `recovery accept-stale`, which makes a stale replica in-sync after all in-sync replicas are lost.
//!
//! Some tests use a `Fleet`: one leader and fake nodes, on simulated time. The others apply commands to a
//! `World`: the replicated state, checked against its stored rows.

use super::restore::{inventory_of, report_inventory, restore};
use crate::stored::{DetachParent, DriveLost, Flatten, LevelRaise, NodeRemove, StaleAccept, VolumeCreate};
use crate::testing::fleet::{Fleet, Purpose};
use crate::testing::*;
use crate::{AdminRefusal, AdminResponse};
use errors::ErrorCode;
use proto::MemberState::{self, InSync, Stale};
use proto::compat::FeatureLevel;
use proto::control::{ChangeCause, MetaRefusal, MetaRequest, MetaResponse, SessionKind};
use proto::{BranchId, ChunkIndex, NodeId, ProcessNumber, SnapshotId, Span, VolumeId};
use schema::event::EventKind;
use schema::{rpc, v1};

fn plan(world: &World, volume: VolumeId) -> v1::StalePlan {
    world.state.stale_plan(volume).expect("there is a plan")
}

fn accept_op(world: &World, volume: VolumeId) -> StaleAccept {
    let fingerprint = plan(world, volume).fingerprint;
    world.state.stale_command(volume, fingerprint, "fire".into()).expect("the plan is current")
}

fn accept(world: &mut World, volume: VolumeId) {
    let op = accept_op(world, volume);
    assert_eq!(world.admin(op), Ok(AdminResponse::Done));
}

fn members(world: &World, branch: BranchId, chunk: u32) -> Vec<(u32, MemberState)> {
    world.config(branch, chunk).members.iter().map(|m| (m.location.node.0, m.state)).collect()
}

/// Lets a guest on node 4 drop the given (chunk, node) replicas in order, and detach.
fn drop_replicas(world: &mut World, branch: BranchId, replicas: &[(u32, u32)]) {
    let epoch = world.guest(branch, 4).epoch;
    for &(chunk, node) in replicas {
        world.set_member(branch, chunk, node, Stale);
    }
    world.detach(branch, epoch);
}

/// Creates a ready clone of generation `n` of `parent` on `nodes`.
fn clone_on(
    world: &mut World,
    parent: BranchId,
    n: u32,
    name: &str,
    nodes: [u32; 3],
) -> (VolumeId, BranchId) {
    let op = VolumeCreate { plan: plan_on(nodes, 1), ..clone_op(parent, n, name, 16 * MIB) };
    world.admin(op).expect("the clone is created");
    let (volume, branch) = world.lookup(name);
    let epoch = world.epoch(branch);
    world.node(created_op(branch, epoch, 1));
    world.detach(branch, epoch);
    (volume, branch)
}

fn is_superseded(response: &MetaResponse) -> bool {
    matches!(response, MetaResponse::Refused(MetaRefusal::Superseded { .. }))
}

#[test]
fn later_sessions_learn_that_a_replica_was_dropped_for_its_contents() {
    let (mut world, _, branch) = World::with_volume(4, 32 * MIB);
    drop_replicas(&mut world, branch, &[(1, 2)]);
    let first = world.guest(branch, 4);
    assert!(!first.has_outdated);
    let change = to(&world.config(branch, 0), 0, ChangeCause::LostFlushed, drive_of(3), Stale);
    world.propose(branch, first.epoch, vec![change]);
    world.set_member(branch, 1, 2, InSync);
    world.detach(branch, first.epoch);

    let second = world.guest(branch, 4);
    assert!(second.has_outdated);
    world.set_member(branch, 0, 3, InSync);
    world.detach(branch, second.epoch);
    assert!(!world.guest(branch, 4).has_outdated);
}

#[test]
fn a_stale_replica_can_be_accepted_after_the_metadata_and_the_in_sync_drive_were_lost() {
    let (mut world, volume, branch) = World::with_volume(4, 32 * MIB);
    let backup = world.state.clone();
    drop_replicas(&mut world, branch, &[(0, 2), (0, 3)]);
    let truth = restore(&mut world, &backup);
    for node in 2..=4 {
        world.up(node, 2);
        report_inventory(&mut world, node, inventory_of(&truth, drive_of(node)));
    }
    assert!(world.state.is_frozen(branch));

    assert_eq!(world.admin(DriveLost { drive: drive_of(1) }), Ok(AdminResponse::Done));
    assert!(world.state.is_frozen(branch), "a metad of 0.3.0 would decide otherwise");
    assert!(world.internal(LevelRaise { to: FeatureLevel::V0_4 }));
    assert!(!world.state.is_frozen(branch));
    assert_eq!(
        members(&world, branch, 0),
        [(1, InSync), (2, Stale), (3, Stale)],
        "nothing is accepted unasked"
    );
    assert_eq!(members(&world, branch, 1), [(2, InSync), (3, InSync)]);

    assert_eq!(plan(&world, volume).ranges.len(), 1);
    accept(&mut world, volume);
    assert_eq!(members(&world, branch, 0), [(2, Stale), (3, InSync)]);
}

#[test]
fn most_recent_stale_replica_of_each_lost_chunk_is_accepted() {
    let (mut world, volume, branch) = World::with_volume(4, 48 * MIB);
    drop_replicas(&mut world, branch, &[(0, 2), (0, 3), (1, 3), (1, 2), (2, 3)]);
    let guest = world.epoch(branch).0;
    let nothing_lost = AdminRefusal::NothingLost { name: "v".into(), parent: None };
    assert_eq!(world.state.stale_command(volume, 1, String::new()), Err(nothing_lost));
    world.down(1);
    let shown = plan(&world, volume);
    let ranges: Vec<_> =
        shown.ranges.iter().map(|r| (r.first, r.chunks, &*r.node_name, r.lost_nodes.join(""))).collect();
    assert_eq!(ranges, [(0, 1, "node-3", "node-1".to_owned()), (1, 1, "node-2", "node-1".to_owned())]);
    let since_ms = shown.ranges[0].stale_since_ms;
    assert!(since_ms.is_some() && since_ms < shown.ranges[1].stale_since_ms);
    accept(&mut world, volume);
    assert_eq!(members(&world, branch, 0), [(2, Stale), (3, InSync)]);
    assert_eq!(members(&world, branch, 1), [(2, InSync), (3, Stale)]);
    assert_eq!(members(&world, branch, 2), [(1, InSync), (2, InSync), (3, Stale)], "this chunk is not lost");
    assert_eq!(world.state.garbage_count(drive_of(1)), 2, "the lost copies are erased if they return");
    let name = "v".into();
    let reason = "fire".into();
    world.assert_last_event(EventKind::StaleAccepted { name, chunks: 2, since_ms, snapshots: 0, reason });
    assert!(is_superseded(&world.resume(branch, 4, guest)), "a guest that was away is fenced");
    world.guest(branch, 4);
}

#[test]
fn two_copy_volume_continues_on_its_stale_copy_and_the_dead_node_can_be_removed() {
    let mut world = World::with_nodes(2);
    let (volume, branch) = world.volume("v", 32 * MIB, &[1, 2]);
    let guest = world.guest(branch, 1).epoch;
    (0..2).for_each(|chunk| drop(world.set_member(branch, chunk, 2, Stale)));
    world.down(1);
    assert_eq!(world.refusal_code(NodeRemove { node: NodeId(1) }), ErrorCode::HOLDS_REPLICAS);
    accept(&mut world, volume);
    assert_eq!(members(&world, branch, 1), [(2, InSync)]);
    assert!(is_superseded(&world.resume(branch, 1, guest.0)));
    assert_eq!(world.admin(NodeRemove { node: NodeId(1) }), Ok(AdminResponse::Done));
}

#[test]
fn replica_that_was_never_complete_is_not_accepted() {
    let (mut world, volume, branch) = World::with_volume(4, 16 * MIB);
    world.guest(branch, 4);
    world.set_member(branch, 0, 3, Stale);
    assert!(world.place(branch, 0, 4, None));
    (1..=3).for_each(|node| world.down(node));
    assert_refusal(world.state.stale_plan(volume), ErrorCode::NO_STALE_REPLICA, "on host node-3 is down");
    assert!(world.prune(branch, 0, 3));
    assert_refusal(world.state.stale_plan(volume), ErrorCode::NO_STALE_REPLICA, "has ever been complete");
}

#[test]
fn confirmation_does_not_cover_a_different_choice() {
    let (mut world, volume, branch) = World::with_volume(4, 16 * MIB);
    drop_replicas(&mut world, branch, &[(0, 3), (0, 2)]);
    world.down(1);
    let confirmed = plan(&world, volume).fingerprint;
    let proposed = accept_op(&world, volume);
    world.down(2);
    let changed = AdminRefusal::Changed { name: "v".into() };
    assert_eq!(world.state.stale_command(volume, confirmed, String::new()), Err(changed));
    assert_eq!(world.admin(proposed), err_changed("v"));
    accept(&mut world, volume);
    assert_eq!(members(&world, branch, 0), [(3, InSync)], "the newer stale copy is given up too");
}

#[test]
fn later_snapshots_and_their_clones_are_marked_and_fenced() {
    let (mut world, volume, branch) = World::with_volume(6, 16 * MIB);
    world.snapshot(volume, "before").expect("sealed");
    drop_replicas(&mut world, branch, &[(0, 3)]);
    world.snapshot(volume, "after").expect("sealed");
    let (_, intact) = clone_on(&mut world, branch, 1, "intact", [4, 5, 6]);
    let (clone, changed) = clone_on(&mut world, branch, 2, "changed", [4, 5, 6]);
    world.snapshot(clone, "own").expect("sealed");
    let guests = [intact, changed].map(|branch| world.guest(branch, 4).epoch.0);
    (1..=2).for_each(|node| world.down(node));

    let points_to_parent = AdminRefusal::NothingLost { name: "changed".into(), parent: Some("v".into()) };
    assert_eq!(world.state.stale_plan(clone), Err(points_to_parent));
    let shown = plan(&world, volume);
    assert_eq!(shown.ranges[0].first_incomplete_snapshot.as_deref(), Some("after"));
    assert_eq!([shown.snapshots, shown.volumes], [["v@after", "changed@own"], ["v", "changed"]]);
    accept(&mut world, volume);
    assert_eq!(world.snapshot_names(volume), ["before", "after.incomplete"]);
    assert_eq!(world.snapshot_names(clone), ["own.incomplete"]);
    let kept_id: Vec<bool> =
        world.state.snapshots_of(volume).map(|(_, snapshot)| snapshot.id == SnapshotId(7)).collect();
    assert_eq!(kept_id, [true, false]);
    let list = world.state.retention_list(branch, drive_of(3)).expect("the branch exists");
    assert!(list.incomplete.is_empty() && world.pending_lists().contains(&(drive_of(3), branch)));
    assert!(is_attached(&world.resume(intact, 4, guests[0])));
    assert!(is_superseded(&world.resume(changed, 4, guests[1])));
}

#[test]
fn nothing_is_accepted_while_an_affected_clone_is_frozen() {
    let (mut world, volume, branch) = World::with_volume(6, 16 * MIB);
    drop_replicas(&mut world, branch, &[(0, 3)]);
    world.snapshot(volume, "after").expect("sealed");
    let (clone, frozen) = clone_on(&mut world, branch, 1, "c", [4, 5, 6]);
    let backup = world.state.clone();
    restore(&mut world, &backup);
    for node in 1..=6 {
        let mut inventory = inventory_of(&backup, drive_of(node));
        inventory.retain(|found| found.branch != frozen);
        report_inventory(&mut world, node, inventory);
    }
    world.up(3, 1);
    let epoch = world.epoch(frozen);
    let op = accept_op(&world, volume);
    let refused = world.admin(op);
    assert!(matches!(&refused, Err(AdminRefusal::Frozen { name, .. }) if name == "c"), "{refused:?}");
    assert_eq!(world.epoch(frozen), epoch);
    world.admin(delete_op(clone)).expect("no inventory is outstanding");
    accept(&mut world, volume);
}

#[test]
fn replica_that_missed_a_flatten_lacks_data_in_all_snapshots() {
    let (mut world, parent, parent_branch) = World::with_volume(6, 16 * MIB);
    world.snapshot(parent, "base").expect("sealed");
    let (volume, branch) = clone_on(&mut world, parent_branch, 1, "c", [3, 5, 6]);
    world.snapshot(volume, "early").expect("sealed");
    drop_replicas(&mut world, branch, &[(0, 3)]);
    let job = world.start_job(Flatten { volume, branch });
    let epoch = world.attached(branch, 4, SessionKind::Guest).epoch;
    world.node(DetachParent { branch, epoch, job });
    (5..=6).for_each(|node| world.down(node));
    let shown = plan(&world, volume);
    assert!(shown.ranges[0].missed_flatten);
    assert_eq!(shown.snapshots, ["c@early"]);
}

#[test]
fn leader_refuses_while_an_in_sync_replica_may_be_reachable() {
    let (mut fleet, branch) = Fleet::with_guest(3, 16);
    fleet.resync_stalled = true;
    let config = fleet.state.configuration(branch, ChunkIndex(0));
    let epoch = fleet.state.branches()[&branch].epoch;
    let drop = to(&config.expect("created"), 0, ChangeCause::Timeout, fleet::drive(3), Stale);
    fleet.send(
        NodeId(1),
        Purpose::Other,
        MetaRequest::Propose { branch, epoch, changes: vec![drop], baselines: None },
    );
    let ask =
        |fleet: &mut Fleet| fleet.call(rpc::PlanAcceptStale, v1::PlanAcceptStaleRequest { name: "v".into() });
    let code = |fleet: &mut Fleet| ask(fleet).err().map(|refusal| refusal.code());
    fleet.kill(1);
    fleet.kill(2);
    assert_eq!(code(&mut fleet), Some(ErrorCode::NO_REPLICA_LOST), "the hosts are not marked down yet");
    fleet.run(Span::secs(4));
    let health = fleet.status().checks.into_iter().find(|check| check.code == "VOLUME_UNAVAILABLE");
    assert!(health.is_some_and(|check| check.action.contains("accept-stale")));
    assert!(fleet.show("v").faults.iter().any(|fault| fault.action.contains("accept-stale v")));

    let node = NodeId(3);
    let process = ProcessNumber(1);
    let drives = vec![];
    let heartbeat = MetaRequest::Heartbeat {
        node,
        process,
        drives,
        reachable: vec![NodeId(2)],
        sessions: vec![],
        stalls: vec![],
        state_dir: None,
        rebuild_cost: None,
        flush_latencies: Vec::new(),
    };
    fleet.send(node, Purpose::Other, heartbeat);
    assert_eq!(
        code(&mut fleet),
        Some(ErrorCode::REPLICA_MAY_BE_REACHABLE),
        "host 3 reaches host 2 over the data network"
    );
    fleet.run(Span::secs(1));
    fleet.change_leader();
    assert_eq!(
        code(&mut fleet),
        Some(ErrorCode::REPLICA_MAY_BE_REACHABLE),
        "the new leader has not listened yet"
    );
    fleet.run(Span::secs(3));
    let fingerprint = ask(&mut fleet).unwrap().fingerprint;
    let request =
        v1::AcceptStaleRequest { name: "v".into(), fingerprint, reason: "r".into(), ..Default::default() };
    assert_eq!(fleet.call(rpc::AcceptStale, request), Ok(v1::Done {}));
    assert_eq!(fleet.show("v").state(), v1::VolumeState::Degraded);
}

#[test]
fn a_large_old_volume_is_blocked_and_accepted_in_bounded_steps_although_a_lost_drive_returns() {
    let (mut world, volume, branch) = World::with_fragmented_volume(6144);
    let guest = world.guest(branch, 5).epoch;
    world.drop_all_members(branch, 3);
    world.detach(branch, guest);
    for number in 0..1440 {
        world.snapshot(volume, &format!("s{number}")).unwrap();
    }
    for node in [1, 2, 4] {
        world.down(node);
    }
    world.longest_step = 0;
    accept(&mut world, volume);
    assert!(world.state.snapshot_named(volume, "s256").is_some(), "the command marks only one batch");
    world.up(1, 1);
    world.restart();
    let not_ready = MetaResponse::Refused(MetaRefusal::NotReady);
    while world.state.next_backlog_step().is_some() {
        assert_eq!(world.attach(branch, 5, SessionKind::Guest), not_ready);
        assert_eq!(world.state.find_snapshot("v", "s0.incomplete", None), not_ready);
        assert_eq!(world.snapshot(volume, "new").unwrap_err().code(), ErrorCode::VOLUME_HELD);
        world.step_backlog();
    }
    assert!(world.longest_step < 20_000, "{}", world.longest_step);
    assert!(world.snapshot_names(volume).iter().all(|name| name.matches(".incomplete").count() == 1));
    for (_, config) in world.state.chunks(branch).unwrap().iter() {
        assert_eq!(states(&config), [InSync]);
    }
    assert_eq!(world.state.replicas_on(drive_of(3)), 6144);
    assert!(is_superseded(&world.resume(branch, 5, guest.0)));
    world.guest(branch, 5);
    world.compare();
}
