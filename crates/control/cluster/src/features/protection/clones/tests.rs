//! Clones, rollbacks and the fork points that they start from.
//!
//! The tests check exact responses, also to duplicate and delayed commands, then the leader's part. A
//! property test checks that a branch or generation is retained exactly as long as another branch reads from
//! it.

use crate::core::placement::new_chunks::Plan;
use crate::stored::{
    Assign, Attach, Detach, ForkPoint, ForkPointDrop, Phase, Quota, QuotaSet, Rollback, SealAbort,
    SnapshotCreate, SnapshotDelete, SnapshotItem, SnapshotState, VolumeCreate, VolumeDelete, VolumePurge,
    VolumeResize, VolumeRestore, VolumeTrash,
};
use crate::testing::fleet::{Fleet, Purpose};
use crate::testing::requests::{
    accept_loss_request, clone_request, drain_drive_request, rollback_request, safe_rollback_request,
    snapshot_request,
};
use crate::testing::*;
use crate::{AdminRefusal, Op, Response, ServiceEvent};
use errors::ErrorCode;
use proptest::prelude::*;
use proto::control::{MetaRefusal, MetaRequest, MetaResponse, SessionKind, VolumeRef};
use proto::{BranchId, DriveId, Epoch, Generation, Level, NodeId, ProcessNumber, SnapshotId, Span, VolumeId};
use schema::refusal::ObjectKind;
use schema::rpc;
use schema::v1::{Relative, WaitFor};
use std::collections::{BTreeMap, BTreeSet};

const SIZE: u64 = 40 * MIB;

/// Builds a command that seals generation `head` to fork from it. Without a `name` the snapshot is hidden.
fn fork_point(volume: VolumeId, branch: BranchId, head: u32, id: u128, name: Option<String>) -> Op {
    ForkPoint { volume, branch, generation: g(head), id: SnapshotId(id), name }.into()
}

/// Runs a maintenance session that creates any pending replicas of `branch` and then detaches.
fn run_maintenance(world: &mut World, branch: BranchId, clean: bool) {
    let a = world.maintenance(branch, 1);
    let epoch = a.epoch;
    if let Some(placement) = a.placement {
        world.node(created_op(branch, epoch, placement));
    }
    world.internal(Assign { branch, epoch, node: None });
    assert_eq!(world.node(Detach { branch, epoch, clean }), MetaResponse::Ok);
}

fn names(all: &[&str]) -> Vec<String> {
    all.iter().map(|s| (*s).to_owned()).collect()
}

#[test]
fn a_clone_reads_through_its_snapshot_and_all_ancestors() {
    let (mut world, volume, branch) = World::with_volume(4, SIZE);
    world.snapshot(volume, "a").expect("sealed at once");
    world.ack_lists();
    let Response::Admin(Ok(created)) = world.apply(Some(5), clone_op(branch, 1, "c", 64 * MIB)) else {
        panic!("refused")
    };
    let (clone_id, fork) = world.lookup("c");
    assert_eq!(created, volume_created(clone_id));
    assert_eq!(world.pending_lists(), vec![], "the retained generations are unchanged");
    let row = &world.state.branches()[&fork];
    let level = Level { branch, generation: g(1), size: SIZE };
    assert_eq!((row.parent, row.parent_linked, row.phase()), (Some(level), true, Phase::Creating));
    assert_eq!((row.geometry.size, row.geometry.chunk_shift), (64 * MIB, 24));
    // A retry with the same request id gets the same response. Without the id, the name is taken.
    assert_eq!(world.apply(Some(5), clone_op(branch, 1, "c", 64 * MIB)), Response::Admin(Ok(created)));
    assert_eq!(world.admin(clone_op(branch, 1, "c", SIZE)), err_exists(ObjectKind::Volume, "c"));
    run_maintenance(&mut world, fork, true);
    world.snapshot(clone_id, "x").expect("sealed at once");
    world.admin(clone_op(fork, 1, "d", 64 * MIB)).expect("a clone of a clone");
    let (_, nested_branch) = world.lookup("d");
    run_maintenance(&mut world, nested_branch, true);
    let below = vec![Level { branch: fork, generation: g(1), size: 64 * MIB }, level];
    assert_eq!(world.guest(nested_branch, 2).views.parents, below);
    assert_eq!(world.guest(fork, 2).views.parents, vec![level]);
    assert_eq!(world.guest(branch, 2).views.parents, vec![]);
}

#[test]
fn invalid_clone_requests_are_refused() {
    let (mut world, volume, branch) = World::with_volume(4, SIZE);
    world.snapshot(volume, "a").expect("sealed at once");
    let not_found = |name: &str| err_not_found(ObjectKind::Snapshot, name);
    assert_eq!(world.admin(clone_op(branch, 2, "c", SIZE)), not_found("b1@g2"));
    assert_eq!(world.admin(clone_op(BranchId(9), 1, "c", SIZE)), not_found("b9@g1"));
    let sizes = format!("v@a ({SIZE} bytes) cannot have the smaller size of {} bytes", 32 * MIB);
    assert_refusal(world.admin(clone_op(branch, 1, "c", 32 * MIB)), ErrorCode::CLONE_TOO_SMALL, &sizes);
    assert!(matches!(world.admin(clone_op(branch, 1, "-", SIZE)), Err(AdminRefusal::BadName { .. })));
    assert!(matches!(world.admin(clone_op(branch, 1, "c", SIZE + 1)), Err(AdminRefusal::BadSize { .. })));
    assert_eq!(world.admin(clone_op(branch, 1, "v", SIZE)), err_exists(ObjectKind::Volume, "v"));
    let few = Plan { groups: vec![vec![drive_of(1), drive_of(2)]], chunks: vec![0; 3] };
    let op = VolumeCreate { plan: few, ..clone_op(branch, 1, "c", SIZE) };
    assert_eq!(world.admin(op), Err(AdminRefusal::PlacementOutdated));
    // A snapshot that is still being sealed cannot be cloned.
    world.guest(branch, 1);
    world.snapshot(volume, "s").expect("the seal starts");
    assert_eq!(
        world.admin(clone_op(branch, 2, "c", SIZE)),
        Err(AdminRefusal::NotSealed { name: "v@s".into() })
    );
    // A delayed command finds that the snapshot was deleted.
    world.admin(SnapshotDelete { branch, generation: g(1), name: "a".into() }).expect("no clones");
    assert_eq!(world.admin(clone_op(branch, 1, "c", SIZE)), not_found("b1@g1"));
    assert_eq!(world.state.volumes().len(), 1);
}

#[test]
fn a_clone_blocks_deletion_of_its_snapshot_and_source_volume() {
    let (mut world, volume, branch) = World::with_volume(4, SIZE);
    world.snapshot(volume, "a").expect("sealed at once");
    world.admin(clone_op(branch, 1, "c", SIZE)).expect("cloned");
    let (clone_id, fork) = world.lookup("c");
    let snapshot = SnapshotDelete { branch, generation: g(1), name: "a".into() };
    let clones = AdminRefusal::HasClones { name: "v@a".into(), clones: vec![Relative::named("c")] };
    assert_eq!(world.admin(snapshot.clone()), Err(clones));
    assert_eq!(
        world.admin(delete_op(volume)),
        Err(AdminRefusal::HasClones { name: "v".into(), clones: vec![Relative::named("c")] })
    );
    world.ack_lists();
    // The clone is deleted while it is being created. The snapshot still retains the generation.
    world.admin(delete_op(clone_id)).expect("the volume has no clones");
    assert!(!world.state.branches().contains_key(&fork));
    assert_eq!((world.retained(branch), world.pending_lists()), (vec![1], vec![]));
    assert_eq!(world.admin(clone_op(branch, 1, "c", SIZE)).map(drop), Ok(()));
    let (clone_id, _) = world.lookup("c");
    world.admin(delete_op(clone_id)).expect("the volume has no clones");
    world.admin(snapshot).expect("no clones any more");
    world.admin(delete_op(volume)).expect("the volume has no clones");
    assert!(world.state.branches().is_empty() && world.state.snapshots().is_empty());
}

#[test]
fn a_hidden_fork_point_is_retained_only_by_its_clone() {
    let (mut world, volume, branch) = World::with_volume(4, SIZE);
    let point = |n, id| fork_point(volume, branch, n, id, None);
    world.admin(point(1, 3)).expect("sealed at once");
    assert!(matches!(world.admin(point(1, 3)), Err(AdminRefusal::Exists { .. })), "second attempt");
    assert_eq!((world.retained(branch), world.state.snapshots_of(volume).count()), (vec![1], 0));
    // An operator cannot delete a hidden snapshot.
    let name = world.state.snapshots()[&(branch, g(1))].name.clone();
    let command = SnapshotDelete { branch, generation: g(1), name: name.clone() };
    let not_found = AdminRefusal::NotFound { noun: ObjectKind::Snapshot, name };
    assert_eq!(world.admin(command), Err(not_found));
    world.ack_lists();
    world.admin(clone_op(branch, 1, "c", SIZE)).expect("cloned");
    assert!(world.state.snapshots().is_empty());
    assert_eq!(
        (world.retained(branch), world.pending_lists()),
        (vec![1], vec![]),
        "the clone retains the generation"
    );
    let drop = |n| ForkPointDrop { branch, generation: g(n) };
    assert!(!world.internal(drop(1)), "delayed command");
    assert_eq!(world.admin(point(1, 3)), err_changed("v"), "delayed command");
    let clones = AdminRefusal::HasClones { name: "v".into(), clones: vec![Relative::named("c")] };
    assert_eq!(world.admin(delete_op(volume)), Err(clones));
    let (clone_id, _) = world.lookup("c");
    world.admin(delete_op(clone_id)).expect("the volume has no clones");
    assert_eq!(world.retained(branch), vec![0u32; 0]);
    assert_eq!(world.pending_lists().len(), 3, "the parent's drives get new retention lists");
    // An unused fork point can be dropped, but `ForkPointDrop` ignores a named snapshot.
    world.admin(point(2, 4)).expect("sealed at once");
    world.snapshot(volume, "a").expect("sealed at once");
    assert!(!world.internal(drop(3)));
    assert!(world.internal(drop(2)) && !world.internal(drop(2)));
    assert_eq!(world.retained(branch), [3]);
    // A hidden snapshot does not block deletion of the volume.
    world.admin(point(4, 5)).expect("sealed at once");
    world.admin(delete_op(volume)).expect("the snapshots are deleted too");
    assert!(world.state.branches().is_empty() && world.state.snapshots().is_empty());
}

#[test]
fn a_delayed_duplicate_does_not_recreate_a_safety_snapshot() {
    let (mut world, volume, branch) = World::with_volume(4, SIZE);
    let command = |n| fork_point(volume, branch, n, 3, Some("before".into()));
    world.admin(command(1)).expect("sealed at once");
    assert_eq!(world.snapshot_names(volume), ["before"]);
    assert!(matches!(world.admin(command(2)), Err(AdminRefusal::Exists { .. })));
    world.admin(SnapshotDelete { branch, generation: g(1), name: "before".into() }).expect("no clones");
    assert_eq!(world.admin(command(1)), err_changed("v"), "delayed command");
    assert!(world.state.snapshots().is_empty());
    let bad = fork_point(volume, branch, 2, 3, Some("~".into()));
    assert!(matches!(world.admin(bad), Err(AdminRefusal::BadName { .. })));
}

#[test]
fn a_rollback_takes_over_the_name_and_leaves_the_snapshots() {
    let (mut world, volume, branch) = World::with_volume(4, SIZE);
    world.snapshot(volume, "a").expect("sealed at once");
    world.snapshot(volume, "newer").expect("sealed at once");
    let grown = VolumeResize { volume, from: SIZE, to: 64 * MIB, plan: plan_on([1, 2, 3], 1) };
    world.admin(grown).expect("grows");
    run_maintenance(&mut world, branch, true);
    let epoch = world.guest(branch, 2).epoch;
    assert_eq!(world.detach(branch, epoch), MetaResponse::Ok);
    world.ack_lists();
    world.admin(rollback_op(volume, branch, branch, 1)).expect("rolled back");
    let (_, new) = world.lookup("v");
    assert_ne!(new, branch);
    let row = &world.state.branches()[&new];
    let level = Level { branch, generation: g(1), size: SIZE };
    assert_eq!((row.parent, row.phase(), row.geometry.size), (Some(level), Phase::Creating, SIZE));
    let old = &world.state.branches()[&branch];
    assert_eq!((old.generation, old.unsealed), (g(4), g(4)), "the old head is not retained");
    let list = world.state.retention_list(branch, drive_of(1)).expect("the object exists");
    assert!(!list.has_volume && list.retained.count() == 2 && world.pending_lists().len() == 3);
    assert_eq!(world.snapshot_names(volume), ["a", "newer"]);
    // An attach by the old branch id finds no volume. An attach by name finds the new branch.
    let refused = MetaResponse::Refused(MetaRefusal::NoSuchVolume);
    assert_eq!(world.attach(branch, 2, SessionKind::Guest), refused);
    run_maintenance(&mut world, new, true);
    let by_name = Attach {
        volume: VolumeRef::Name("v".into()),
        node: NodeId(3),
        process: ProcessNumber(1),
        kind: SessionKind::Guest,
        force: false,
        holder_unreachable: false,
        after: None,
    };
    let MetaResponse::Attached(a) = world.node(by_name) else { panic!("refused") };
    assert_eq!((a.branch, a.views.parents, a.name), (new, vec![level], "v".to_owned()));
    // A delayed duplicate is refused, and so is a rollback while a guest is attached.
    assert_eq!(world.admin(rollback_op(volume, branch, branch, 1)), err_changed("v"));
    assert!(matches!(
        world.admin(rollback_op(volume, new, branch, 2)),
        Err(AdminRefusal::InUse { node: NodeId(3), .. })
    ));
    // The snapshot that the volume was rolled back to can be deleted, but its generation is retained.
    world.admin(SnapshotDelete { branch, generation: g(1), name: "a".into() }).expect("no clones");
    world.admin(SnapshotDelete { branch, generation: g(2), name: "newer".into() }).expect("no clones");
    assert_eq!(world.retained(branch), [1]);
    world.detach(new, a.epoch);
    world.admin(delete_op(volume)).expect("all branches are deleted");
    assert!(world.state.branches().is_empty() && world.state.pending_retention_lists().count() == 0);
}

#[test]
fn invalid_rollback_requests_are_refused() {
    let (mut world, volume, branch) = World::with_volume(4, SIZE);
    let (other, other_branch) = world.volume("w", SIZE, &[1, 2, 3]);
    world.snapshot(volume, "a").expect("sealed at once");
    world.snapshot(other, "a").expect("sealed at once");
    world.admin(fork_point(volume, branch, 2, 1, None)).expect("sealed at once");
    let not_found = |name: &str| AdminRefusal::NotFound { noun: ObjectKind::Snapshot, name: name.into() };
    assert_eq!(
        world.admin(rollback_op(volume, branch, other_branch, 1)),
        Err(not_found("w@a")),
        "the snapshot belongs to another volume"
    );
    assert_eq!(world.admin(rollback_op(volume, branch, branch, 7)), Err(not_found("b1@g7")));
    assert!(
        matches!(world.admin(rollback_op(volume, branch, branch, 2)), Err(AdminRefusal::NotFound { .. })),
        "the snapshot is hidden"
    );
    assert_eq!(
        world.admin(rollback_op(VolumeId(99), branch, branch, 1)),
        err_not_found(ObjectKind::Volume, "v99")
    );
    assert_eq!(world.admin(rollback_op(volume, other_branch, branch, 1)), err_changed("v"));
    let mut outdated = rollback_op(volume, branch, branch, 1);
    outdated.plan.chunks.pop();
    assert_eq!(world.admin(outdated), Err(AdminRefusal::PlacementOutdated));
    let epoch = world.guest(branch, 1).epoch;
    assert!(matches!(world.admin(rollback_op(volume, branch, branch, 1)), Err(AdminRefusal::InUse { .. })));
    world.node(Detach { branch, epoch, clean: false });
    world.snapshot(volume, "s").expect("the seal starts");
    assert_eq!(world.admin(rollback_op(volume, branch, branch, 1)), err_seal_busy("v"));
    assert!(world.internal(SealAbort { branch, generation: g(3) }));
    let grown = VolumeResize { volume, from: SIZE, to: 64 * MIB, plan: plan_on([1, 2, 3], 1) };
    world.admin(grown).expect("grows");
    assert_eq!(world.admin(rollback_op(volume, branch, branch, 1)), err_not_ready("v"));
    assert_eq!(world.state.volumes()[&volume].branch, branch);
}

#[test]
fn a_rollback_closes_an_unclean_branch_and_deletes_an_unreferenced_one() {
    let (mut world, volume, branch) = World::with_volume(4, SIZE);
    world.snapshot(volume, "a").expect("sealed at once");
    let epoch = world.guest(branch, 1).epoch;
    world.node(Detach { branch, epoch, clean: false });
    // The rollback fences a running maintenance session.
    let epoch = world.maintenance(branch, 1).epoch;
    world.admin(rollback_op(volume, branch, branch, 1)).expect("rolled back");
    let row = &world.state.branches()[&branch];
    assert_eq!((row.session, row.assigned, row.generation, row.unsealed), (None, None, g(3), g(2)));
    assert_eq!(world.detach(branch, epoch), old_epoch(Epoch(epoch.0 + 1)));
    world.ack_lists();
    run_maintenance(&mut world, branch, true);
    assert_eq!(world.state.branches()[&branch].unsealed, g(3), "the old head can now be freed");
    assert_eq!(world.pending_lists().len(), 3);
    // After a second rollback nothing refers to the intermediate branch.
    let (_, second) = world.lookup("v");
    run_maintenance(&mut world, second, true);
    world.admin(rollback_op(volume, second, branch, 1)).expect("rolled back");
    assert!(!world.state.branches().contains_key(&second));
    assert!(!world.state.garbage(drive_of(1), 9).is_empty());
    assert_eq!(world.state.branches_of(volume).collect::<Vec<_>>(), [branch, world.lookup("v").1]);
}

// The following tests go through the leader service.

fn snapshot(fleet: &mut Fleet, id: u128, name: &str) {
    let request = snapshot_request("v", name);
    let token = fleet.begin(id, request);
    fleet.run(Span::secs(1));
    assert_eq!(message_of(rpc::CreateSnapshots, fleet.response(token, 0)).snapshots.len(), 1);
}

/// Returns the set of drives of each chunk.
fn drives(fleet: &Fleet, branch: BranchId) -> Vec<BTreeSet<DriveId>> {
    let chunks = fleet.state.chunks(branch).expect("the object exists");
    chunks.iter().map(|(_, c)| c.members.iter().map(|m| m.location.drive).collect()).collect()
}

#[test]
fn a_clone_of_an_attached_volume_is_placed_on_the_same_drives() {
    let (mut fleet, branch) = Fleet::with_guest(7, 20_000);
    let token = fleet.begin(900, clone_request(None, "c"));
    assert!(!fleet.admin_responses.contains_key(&token), "the source's session must seal first");
    fleet.run(Span::secs(1));
    let created = message_of(rpc::CloneVolume, fleet.response(token, 0));
    assert_eq!(created.id, fleet.show("c").id);
    assert!(fleet.state.snapshots().is_empty());
    fleet.until("ready", 10, |fleet| fleet.has_reached("c", WaitFor::Ready));
    let clone = fleet.state.volume_named("c").expect("creation succeeds").1.branch;
    assert_eq!(drives(&fleet, clone), drives(&fleet, branch), "on its parent's drives");
    let again = fleet.begin(900, clone_request(None, "c"));
    assert_eq!(message_of(rpc::CloneVolume, fleet.response(again, 0)), created);
    assert_eq!(fleet.admin(clone_request(None, "c")), err_exists(ObjectKind::Volume, "c"));
    assert!(matches!(fleet.admin(clone_request(Some("no"), "d")), Err(AdminRefusal::NotFound { .. })));
    // A retired drive of the parent gets no replicas of a new clone.
    let parent_drives = drives(&fleet, branch);
    let retired = *parent_drives[0].first().expect("the chunk has copies");
    fleet.admin(drain_drive_request(retired, true)).expect("the id is known");
    let token = fleet.begin(901, clone_request(None, "d"));
    fleet.run(Span::secs(1));
    assert!(matches!(fleet.admin_responses[&token], Some(Ok(_))));
    let second = fleet.state.volume_named("d").expect("creation succeeds").1.branch;
    for (clone_drives, parent_drives) in drives(&fleet, second).into_iter().zip(parent_drives) {
        assert!(
            !clone_drives.contains(&retired)
                && (clone_drives == parent_drives || parent_drives.contains(&retired)),
            "{clone_drives:?} {parent_drives:?}"
        );
    }
    fleet.state.check();
}

#[test]
fn an_unused_fork_point_is_dropped_after_a_minute() {
    let (mut fleet, _) = Fleet::with_guest(3, 40);
    let token = fleet.begin(900, clone_request(None, "c"));
    fleet.event(ServiceEvent::LostLeader);
    assert_eq!(fleet.admin_responses[&token], None, "the client is redirected to the next leader");
    fleet.event(ServiceEvent::BecameLeader);
    fleet.run(Span::secs(20));
    let point = fleet.state.snapshots().values().next().expect("the object exists");
    assert!(point.is_hidden() && point.state() == SnapshotState::Sealed);
    // A retry of the request reuses the fork point.
    let token = fleet.begin(900, clone_request(None, "c"));
    assert!(matches!(fleet.admin_responses[&token], Some(Ok(_))));
    assert!(fleet.state.snapshots().is_empty());
    fleet.begin(901, clone_request(None, "d"));
    fleet.change_leader();
    fleet.run(Span::secs(50));
    assert_eq!(fleet.state.snapshots().len(), 1);
    fleet.run(Span::secs(15));
    assert!(fleet.state.snapshots().is_empty());
    fleet.until("lists acknowledged", 5, |fleet| fleet.state.pending_retention_lists().count() == 0);
    fleet.assert_idle(90);
}

#[test]
fn a_clone_whose_source_cannot_be_sealed_is_refused() {
    let (mut fleet, _) = Fleet::with_guest(3, 40);
    fleet.seals_stalled = true;
    let token = fleet.begin(900, clone_request(None, "c"));
    fleet.run(Span::secs(4));
    assert!(!fleet.admin_responses.contains_key(&token));
    fleet.run(Span::secs(3));
    let aborted = AdminRefusal::SealAborted { names: names(&["v"]) };
    assert_eq!(fleet.admin_responses[&token], Some(Err(aborted)));
    assert!(fleet.state.snapshots().is_empty() && fleet.state.volume_named("c").is_none());
}

#[test]
fn a_rollback_takes_a_safety_snapshot_and_new_snapshots_read_through_the_old_branch() {
    let (mut fleet, branch) = Fleet::with_guest(3, 40);
    snapshot(&mut fleet, 900, "a");
    assert!(matches!(fleet.admin_delayed(safe_rollback_request("v", "a")), Err(AdminRefusal::InUse { .. })));
    assert_eq!(fleet.state.snapshots().len(), 1, "the refusal leaves no safety snapshot");
    // After an unclean detach, both the safety snapshot and the old branch need a maintenance session.
    fleet.kill(1);
    fleet.run(Span::secs(20));
    fleet.start(1);
    // The new branch needs all three nodes.
    fleet.until("host 1 is back", 5, |fleet| fleet.state.drives_down().is_empty());
    fleet.settle(60);
    let epoch = fleet.state.branches()[&branch].epoch;
    if fleet.state.branches()[&branch].guest().is_some() {
        let detach = MetaRequest::Detach { branch, epoch, clean: false };
        fleet.send(NodeId(1), Purpose::Other, detach);
    }
    let token = fleet.begin(0xabcd << 112, safe_rollback_request("v", "a"));
    fleet.run(Span::secs(10));
    let response = message_of(rpc::RollbackVolume, fleet.response(token, 0));
    assert_eq!(response.safety_snapshots, ["v@before-rollback-abcd0000"]);
    let retry = fleet.begin(0xabcd << 112, safe_rollback_request("v", "a"));
    assert_eq!(message_of(rpc::RollbackVolume, fleet.response(retry, 0)), response);
    let (volume, row) = fleet.state.volume_named("v").expect("the object exists");
    let new = row.branch;
    assert_ne!(new, branch);
    let all: Vec<String> = fleet.state.snapshots_of(volume).map(|(_, s)| s.name.clone()).collect();
    assert_eq!(all, ["a", "before-rollback-abcd0000"]);
    fleet.until("ready", 20, |fleet| fleet.has_reached("v", WaitFor::Ready));
    fleet.until("closed", 60, |fleet| {
        let old = &fleet.state.branches()[&branch];
        old.unsealed == old.generation && fleet.state.pending_retention_lists().count() == 0
    });
    // A snapshot of the new branch consists of its own level followed by the old branch's level.
    snapshot(&mut fleet, 902, "b");
    let request = MetaRequest::Snapshot { volume: "v".into(), snapshot: "b".into(), view: None };
    let token = fleet.send(NodeId(2), Purpose::Other, request);
    let MetaResponse::Snapshot(found) = &fleet.responses[&token] else {
        panic!("{:?}", fleet.responses[&token])
    };
    let levels: Vec<(BranchId, Generation)> = found.levels.iter().map(|l| (l.branch, l.generation)).collect();
    assert_eq!(levels, [(new, g(1)), (branch, g(1))]);
    fleet.settle(60);
    fleet.run(Span::secs(30));
    fleet.assert_idle(30);
    fleet.state.check();
}

// Property test over random histories.

/// Builds a command of the given `kind` from the random numbers `n`. Most commands are valid.
fn random_op(world: &World, kind: u8, n: [u32; 3]) -> Option<Op> {
    fn pick<T: Clone>(all: Vec<T>, n: u32) -> Option<T> {
        all.get(n as usize % all.len().max(1)).cloned()
    }
    let s = &world.state;
    let volume = pick(s.volumes().iter().map(|(v, r)| (*v, r.branch)).collect(), n[0]);
    let point = pick(s.snapshots().iter().map(|(k, r)| (*k, r.clone())).collect(), n[1]);
    Some(match kind {
        0 => world.create_op(&format!("v{}", n[2] % 6), SIZE, &[1, 2, 3]).into(),
        1..=4 => {
            let (volume, branch) = volume?;
            let name = format!("s{}", n[2] % 9);
            let items = vec![SnapshotItem { volume, branch, name, id: SnapshotId(1) }];
            SnapshotCreate { items, ..Default::default() }.into()
        }
        5..=8 => {
            let ((branch, generation), _) = point?;
            clone_op(branch, generation.0, &format!("v{}", n[2] % 6), SIZE).into()
        }
        9 => {
            let (volume, branch) = volume?;
            let name = n[2].is_multiple_of(3).then(|| format!("s{}", n[2] % 9));
            fork_point(volume, branch, s.branches()[&branch].generation.0, n[2].into(), name)
        }
        10 => ForkPointDrop { branch: point.as_ref()?.0.0, generation: point?.0.1 }.into(),
        11..=14 => {
            // Usually roll back to one of the volume's own snapshots.
            let ((branch, generation), row) = point?;
            let own = (row.volume, s.volumes().get(&row.volume)?.branch);
            let (volume, seen) = if n[2].is_multiple_of(8) { volume? } else { own };
            rollback_op(volume, seen, branch, generation.0).into()
        }
        15..=17 => {
            let ((branch, generation), row) = point?;
            SnapshotDelete { branch, generation, name: row.name }.into()
        }
        18 => VolumeDelete { volume: volume?.0, force: Some("test".into()), with_snapshots: true }.into(),
        19 | 20 => {
            let volume = volume?.0;
            let force = Some("test".into());
            VolumeTrash { volume, force, with_snapshots: true, allow_clones: !n[2].is_multiple_of(3) }.into()
        }
        21 => {
            let volume = pick(s.trash().keys().copied().collect(), n[0])?;
            VolumeRestore { volume, name: format!("v{}", n[2] % 6) }.into()
        }
        _ => VolumePurge {
            volume: pick(s.trash().keys().copied().collect(), n[0])?,
            early: !n[2].is_multiple_of(3),
        }
        .into(),
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]

    /// `World::apply` also checks the persisted rows and the state's invariants after each command.
    #[test]
    fn referenced_branches_survive_and_everything_can_be_deleted(
        steps in prop::collection::vec((0..23u8, prop::array::uniform3(0..1000u32), any::<bool>()), 1..60),
    ) {
        let mut world = World::with_nodes(3);
        for (kind, n, clean) in steps {
            let Some(op) = random_op(&world, kind, n) else { continue };
            let before: BTreeMap<BranchId, Vec<Level>> =
                world.state.branches().keys().map(|b| (*b, world.state.levels_below(*b))).collect();
            world.apply(None, op.clone());
            for (branch, levels) in &before {
                let still = world.state.branches().contains_key(branch);
                prop_assert!(!still || world.state.levels_below(*branch) == *levels, "{:?}: a chain changed", op);
            }
            let new: Vec<BranchId> = world.state.branches().keys().copied().collect();
            for branch in new {
                for level in world.state.levels_below(branch) {
                    prop_assert!(world.state.retained(level.branch).contains(level.generation), "{:?}", op);
                    prop_assert!(level.generation < world.state.branches()[&level.branch].unsealed);
                }
                let row = &world.state.branches()[&branch];
                // A clean detach completes a seal that is in progress.
                let seals = row.sealing.is_some();
                if row.pending_placement().is_some() || seals {
                    run_maintenance(&mut world, branch, clean || seals);
                }
            }
        }
        // Dropping hidden snapshots and deleting all volumes must make progress in each round, clones first.
        while !world.state.branches().is_empty() {
            let before = world.state.branches().len() + world.state.snapshots().len();
            let hidden: Vec<_> = world.state.snapshots().iter().filter(|(_, s)| s.is_hidden()).map(|(k, _)| *k).collect();
            for (branch, generation) in hidden {
                world.internal(ForkPointDrop { branch, generation });
            }
            let volumes: Vec<VolumeId> = world.state.volumes().keys().copied().collect();
            for volume in volumes {
                world.apply(None, delete_op(volume));
            }
            for volume in world.state.trash().keys().copied().collect::<Vec<_>>() {
                world.apply(None, VolumePurge { volume, early: true });
            }
            prop_assert!(world.state.branches().len() + world.state.snapshots().len() < before, "deletion makes no progress");
        }
        prop_assert!(world.state.volumes().is_empty() && world.state.trash().is_empty() && world.state.snapshots().is_empty());
        prop_assert_eq!(world.state.pending_retention_lists().count(), 0);
    }
}

#[test]
fn a_rollback_is_refused_if_a_guest_attached_after_the_safety_snapshot() {
    let (mut world, v, b) = World::with_volume(3, SIZE);
    world.snapshot(v, "a").expect("sealed at once");
    world.admin(fork_point(v, b, 2, 9, Some("before-rollback".into()))).expect("sealed at once");
    let with = |safety| {
        let plan = plan_on([1, 2, 3], 3);
        Rollback { volume: v, current_branch: b, branch: b, generation: g(1), plan, safety }
    };
    let changed = err_changed("v");
    assert_eq!(world.admin(with(Some(g(3)))), changed, "the safety snapshot does not exist");
    let epoch = world.guest(b, 2).epoch;
    assert_eq!(world.detach(b, epoch), MetaResponse::Ok);
    assert_eq!(world.admin(with(Some(g(2)))), changed, "a guest attached after the safety snapshot");
    world.admin(fork_point(v, b, 3, 10, Some("before-rollback-2".into()))).expect("sealed at once");
    world.admin(with(Some(g(3)))).expect("the safety snapshot is current");
}

#[test]
fn safety_snapshots_and_fork_points_need_no_quota() {
    let (mut world, volume, branch) = World::with_volume(3, SIZE);
    world.snapshot(volume, "a").expect("sealed at once");
    let quota = Some(Quota { max: 1, manual_only: false });
    world.admin(QuotaSet { volume, quota }).expect("the existing snapshot fits");
    world.admin(fork_point(volume, branch, 2, 9, Some("before-rollback".into()))).expect("it is exempt");
    world.admin(fork_point(volume, branch, 3, 10, None)).expect("a hidden fork point is exempt");
}

#[test]
fn the_name_sent_to_drives_never_exceeds_the_limit() {
    let mut world = World::with_nodes(3);
    let long = "n".repeat(proto::limits::NAME_MAX);
    let (volume, branch) = world.volume(&long, SIZE, &[1, 2, 3]);
    world.snapshot(volume, "a").expect("sealed at once");
    world.admin(rollback_op(volume, branch, branch, 1)).expect("rolled back");
    let (_, new) = world.lookup(&long);
    run_maintenance(&mut world, new, true);
    let old = world.maintenance(branch, 1);
    assert_eq!(
        (old.branch, old.name),
        (branch, long.clone()),
        "drives refuse longer names, which would block resync"
    );
    world.admin(trash_op(volume)).expect("the volume is trashed");
    assert_eq!(world.maintenance(new, 1).name, long);
}

#[test]
fn accepting_a_loss_covers_all_branches_of_the_volume() {
    let (mut fleet, old) = Fleet::with_volume(4, 40);
    snapshot(&mut fleet, 900, "a");
    fleet.admin(clone_request(Some("a"), "c")).expect("cloned");
    let accept = |fleet: &mut Fleet, name: &str| fleet.admin(accept_loss_request(name));
    let accepted = |fleet: &Fleet| fleet.state.branches()[&old].loss_accepted;
    // All nodes lose power, and one replica holder does not come back.
    for node in fleet.nodes.values_mut() {
        node.in_doubt = vec![old];
    }
    let last =
        (1..=4).find(|n| fleet.replicas_on_node(old, *n) > 0).expect("three of four hosts have copies");
    fleet.kill(last);
    fleet.run(Span::secs(3));
    assert_eq!(
        accept(&mut fleet, "c").unwrap_err().code(),
        ErrorCode::NO_LOSS_TO_ACCEPT,
        "the branch belongs to v, although c reads from it"
    );
    assert!(!accepted(&fleet));
    fleet.admin(rollback_request("v", "a")).expect("rolled back");
    fleet.run(Span::secs(1));
    assert_ne!(fleet.state.volume_named("v").expect("the object exists").1.branch, old);
    assert_eq!(
        (accept(&mut fleet, "v"), accepted(&fleet)),
        (done(), true),
        "the old branch holds v's snapshot"
    );
}
