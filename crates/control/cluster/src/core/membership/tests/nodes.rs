//! Nodes and drives: joining, identity, liveness, mount histories and removal.
//!
//! Each test applies commands to a [`World`] and checks the exact response, also for duplicate and delayed
//! commands.

use crate::exports::access;
use crate::stored::{
    DriveAdd, DriveDown, DriveMounted, DriveRemove, DriveRetire, DriveUp, EnrolledMetad, JobStarted, NodeAdd,
    NodeAdded, NodeDown, NodeReadmit, NodeRegister, NodeRemove, NodeRename, NodeUp, StoredAuthority,
    VolumeDelete,
};
use crate::testing::*;
use crate::{AdminRefusal, AdminResponse};
use errors::ErrorCode;
use proto::MemberState::{InSync, Stale};
use proto::control::{ChangeCause, MetaRefusal, MetaResponse};
use proto::{ClusterId, DriveId, JobId, MountId, NodeId, ProcessNumber, PublicKeyId};
use schema::event::EventKind;
use schema::refusal::ObjectKind;
use schema::rows::DownCause;

#[test]
fn a_node_is_known_by_its_identity() {
    let mut world = World::with_nodes(1);
    let join = |name: &str, identity| NodeAdd {
        name: name.into(),
        zone: "z1".into(),
        address: "10.9.9.9:1".into(),
        identity: PublicKeyId(identity),
    };
    let b = AdminResponse::of(&NodeAdded { node: NodeId(2), cluster: ClusterId(77) });
    assert_eq!(world.admin(join("b", 2)), Ok(b.clone()));
    assert_eq!(world.admin(join("b", 2)), Ok(b), "the same host may join again");
    assert_eq!(
        world.refusal_code(join("b", 3)),
        ErrorCode::NODE_ID_IN_USE,
        "the name belongs to another identity"
    );
    assert_eq!(world.admin(join("node-1", 1)).map(|_| ()), Ok(()));
    assert_eq!(world.state.nodes()[&NodeId(1)].address, "10.9.9.9:1", "rejoining updates the address");
    assert!(world.state.node_down(NodeId(2)), "a host is down until its first heartbeat");
}

#[test]
fn a_node_belongs_to_the_state_directory_that_registered_first() {
    let mut world = World::with_nodes(1);
    let add = |name| node_add_op(name, "127.0.0.1:0", 0);
    let node = NodeId(2);
    let register = |identity, address: &str, process| NodeRegister {
        node,
        zone: String::new(),
        address: address.into(),
        identity: PublicKeyId(identity),
        process: ProcessNumber(process),
    };
    let known = AdminResponse::of(&NodeAdded { node, cluster: ClusterId(77) });
    assert_eq!(world.admin(register(5, "a:1", 1)), err_not_found(ObjectKind::Node, "n2"));
    assert_eq!(world.admin(add("b")), Ok(known.clone()));
    assert_eq!(world.admin(add("b")), err_exists(ObjectKind::Node, "b"), "identity 0 never matches");
    assert_eq!(
        world.admin(register(5, "a:1", 1)),
        Ok(known.clone()),
        "the first registration claims the host"
    );
    world.up(2, 1);
    assert_eq!(world.admin(register(5, "a:2", 2)), Ok(known.clone()), "the owner may change its address");
    let other = |up| AdminRefusal::NodeIdentityMismatch {
        name: "b".into(),
        node,
        known: "a:2".into(),
        address: "c:1".into(),
        up,
    };
    assert_eq!(world.admin(register(6, "c:1", 1)), Err(other(true)));
    assert!(
        other(true).failure().message.contains("c:1") && other(true).failure().message.contains("a:2"),
        "the message names both addresses"
    );
    assert_eq!(world.state.nodes()[&node].address, "a:2", "a refusal changes nothing");
    world.down(2);
    assert_eq!(world.admin(register(6, "c:1", 9)), Err(other(false)), "refused even while the owner is down");
    assert_eq!(
        world.refusal_code(register(6, "a:2", 1)),
        ErrorCode::NODE_ID_IN_USE,
        "the process number restarted at 1"
    );
    assert_eq!(
        world.refusal_code(register(7, "a:2", 2)),
        ErrorCode::NODE_ID_IN_USE,
        "restarts do not earn a host's identity"
    );
    world.up(2, 2);
    assert_eq!(
        world.refusal_code(register(5, "a:1", 1)),
        ErrorCode::NODE_ID_IN_USE,
        "a superseded process is refused"
    );
    assert_eq!(world.state.nodes()[&node].identity, PublicKeyId(5));
}

#[test]
fn a_readmitted_node_passes_to_one_new_state_directory_and_shuts_out_the_old_one() {
    let mut world = World::with_nodes(1);
    let node = NodeId(1);
    let join = |identity| node_add_op("node-1", "new:1", identity);
    let old_host = || NodeRegister {
        node,
        zone: String::new(),
        address: "old:1".into(),
        identity: PublicKeyId(1),
        process: ProcessNumber(500),
    };
    assert_eq!(
        world.refusal_code(NodeReadmit { node }),
        ErrorCode::READMIT_WHILE_UP,
        "a live host keeps its host"
    );
    world.down(1);
    assert_eq!(
        world.refusal_code(join(8)),
        ErrorCode::NODE_ID_IN_USE,
        "being down does not release the host"
    );
    assert_eq!(world.admin(NodeReadmit { node }), Ok(AdminResponse::Done));
    assert_eq!(world.refusal_code(old_host()), ErrorCode::NODE_ID_IN_USE);
    for _retry in 0..2 {
        assert_eq!(world.admin(join(8)), Ok(AdminResponse::of(&NodeAdded { node, cluster: ClusterId(77) })));
    }
    assert_eq!([world.refusal_code(join(9)), world.refusal_code(old_host())], [ErrorCode::NODE_ID_IN_USE; 2]);
    assert_eq!(world.state.nodes()[&node].address, "new:1");
    assert_eq!(world.state.drives()[&drive_of(1)].node, node, "the host keeps its drives");
}

#[test]
fn a_node_is_removed_when_it_is_down_and_empty() {
    let (mut world, volume, _) = World::with_volume(4, MIB);
    let remove = |n| NodeRemove { node: NodeId(n) };
    let holds = AdminRefusal::HoldsReplicas { noun: ObjectKind::Node, name: "node-1".into(), replicas: 1 };
    assert_eq!(world.admin(remove(1)), Err(holds));
    assert_eq!(world.admin(remove(4)), Err(AdminRefusal::NodeUp { name: "node-4".into() }));
    world.down(4);
    assert_eq!(world.admin(remove(4)), Ok(AdminResponse::Done));
    assert_eq!(world.admin(remove(4)), err_not_found(ObjectKind::Node, "n4"));
    assert!(!world.state.drives().contains_key(&drive_of(4)), "the host's drives are removed too");
    assert_eq!(
        world.admin(VolumeDelete { volume, force: None, with_snapshots: false }),
        Ok(AdminResponse::Done)
    );
    world.down(1);
    assert_eq!(world.admin(remove(1)), Ok(AdminResponse::Done), "pending garbage does not block removal");
    assert!(world.state.garbage(drive_of(1), 10).is_empty());
}

#[test]
fn liveness_commands_apply_only_at_the_expected_change_count() {
    let mut world = World::with_nodes(1);
    let node = NodeId(1);
    let expected_changes = world.state.nodes()[&node].changes;
    let down = NodeDown { node, expected_changes, cause: DownCause::NoHeartbeat.into() };
    assert!(world.internal(down));
    assert!(!world.internal(down), "duplicate");
    assert!(world.state.drive_down(drive_of(1)) && world.state.drives_down() == vec![drive_of(1)]);
    world.up(1, 1);
    assert!(!world.internal(down), "delayed command");
    assert!(!world.state.node_down(node));
    let expected_changes = world.state.nodes()[&node].changes;
    assert!(
        !world.internal(NodeUp { node, expected_changes, process: ProcessNumber(1) }),
        "the process is already known"
    );
    assert!(
        world.internal(NodeUp { node, expected_changes, process: ProcessNumber(2) }),
        "a newer process is recorded"
    );
    let expected_changes = world.state.nodes()[&node].changes;
    assert!(
        !world.internal(NodeUp { node, expected_changes, process: ProcessNumber(1) }),
        "an older process is ignored"
    );

    let drive = drive_of(1);
    let expected_changes = world.state.drives()[&drive_of(1)].changes;
    assert!(world.internal(DriveDown { drive, expected_changes }));
    assert!(world.state.drive_down(drive));
    assert!(!world.internal(DriveUp { drive, expected_changes }), "the change count is outdated");
    assert!(world.internal(DriveUp { drive, expected_changes: expected_changes + 1 }));
    assert!(!world.internal(DriveDown { drive, expected_changes }), "delayed command");
    assert!(!world.state.drive_down(drive));
}

#[test]
fn a_drive_is_confirmed_only_if_its_mount_history_matches() {
    let mut world = World::with_nodes(1);
    let (drive, confirmed) = (drive_of(1), MetaResponse::DriveConfirmed { drive: drive_of(1) });
    assert_eq!(world.mount(1, &[1, 20]), confirmed);
    assert_eq!(world.mount(1, &[1, 20, 30]), confirmed);
    assert_eq!(world.mount(1, &[1, 20]), confirmed, "a delayed duplicate of an older mount changes nothing");
    assert_eq!(world.state.drives()[&drive].mounts.last(), Some(&MountId(30)));
    assert_eq!(world.mount(1, &[20, 30, 31, 32]), confirmed, "a mount with a lost response is tolerated");
    assert_eq!(world.mount(1, &[1, 20, 99]), MetaResponse::Refused(MetaRefusal::RolledBack), "rolled back");
    assert_eq!(
        world.mount(1, &[1, 20, 30, 31, 32, 33]),
        MetaResponse::Refused(MetaRefusal::RolledBack),
        "the refusal is permanent"
    );
    let other = DriveMounted {
        node: NodeId(1),
        drive: DriveId(9),
        mounts: vec![MountId(1)],
        capacity: 1,
        path: String::new(),
        orphans: vec![],
        unknown: 0,
    };
    assert_eq!(world.node(other), MetaResponse::Refused(MetaRefusal::UnknownDrive));
}

#[test]
fn a_drive_belongs_to_one_node() {
    let mut world = World::with_nodes(2);
    let add = |node| DriveAdd {
        node: NodeId(node),
        drive: drive_of(1),
        capacity: 1,
        path: "p".into(),
        ..Default::default()
    };
    assert_eq!(world.admin(add(1)), Ok(AdminResponse::Done), "duplicate");
    let other = AdminRefusal::DriveOnOtherNode { drive: drive_of(1), node: NodeId(1), name: "node-1".into() };
    assert_eq!(world.admin(add(2)), Err(other));
    assert_eq!(world.admin(add(9)), err_not_found(ObjectKind::Node, "n9"));
}

#[test]
fn replicas_of_a_rolled_back_drive_become_stale_unless_last_in_sync() {
    let (mut world, _, branch) = World::with_volume(3, 32 * MIB);
    let epoch = world.guest(branch, 1).epoch;
    // Leave node 1 as the only in-sync replica of chunk 1.
    let config = world.config(branch, 1);
    let alone =
        change(&config, 1, ChangeCause::Disconnected, |d, s| Some(if d == drive_of(1) { s } else { Stale }));
    world.propose(branch, epoch, vec![alone]);
    let before = [world.config(branch, 0), world.config(branch, 1)];
    assert_eq!(world.mount(1, &[500]), MetaResponse::Refused(MetaRefusal::RolledBack));
    let c0 = world.config(branch, 0);
    assert_eq!(states(&c0), vec![Stale, InSync, InSync]);
    assert_eq!(c0.number, before[0].number.next());
    assert_eq!(
        world.config(branch, 1),
        before[1],
        "the last in-sync copy is left for an operator to decide on"
    );
    assert!(world.state.drive_down(drive_of(1)));
    let expected =
        EventKind::DriveRolledBack { drive: drive_of(1), node: "node-1".into(), stale: 1, last: 1 };
    world.assert_last_event(expected);
}

#[test]
fn a_retired_drive_is_removed_when_empty() {
    let mut world = World::with_nodes(4);
    world.volume("v", MIB, &[1, 2, 3]);
    let retire = |n, retire| DriveRetire { drive: drive_of(n), retire };
    let remove = |n| DriveRemove { drive: drive_of(n) };
    let in_use = AdminRefusal::NotDrained { noun: ObjectKind::Drive, name: drive_of(4).to_string() };
    assert_eq!(world.admin(remove(4)), Err(in_use));
    assert_eq!(world.admin(retire(4, true)), Ok(AdminResponse::of(&JobStarted { job: JobId(1) })));
    assert_eq!(world.admin(remove(4)), Ok(AdminResponse::Done));
    assert_eq!(world.admin(retire(1, true)), Ok(AdminResponse::of(&JobStarted { job: JobId(2) })));
    let add =
        DriveAdd { node: NodeId(4), drive: drive_of(4), capacity: 1, path: "p".into(), ..Default::default() };
    let removed = Err(AdminRefusal::DriveRemoved { drive: drive_of(4) });
    assert_eq!(world.admin(add), removed, "a removed drive cannot be added again");
    assert_eq!(world.mount(4, &[1]), MetaResponse::Refused(MetaRefusal::Removed { drive: drive_of(4) }));
    let holds =
        AdminRefusal::HoldsReplicas { noun: ObjectKind::Drive, name: drive_of(1).to_string(), replicas: 1 };
    assert_eq!(world.admin(remove(1)), Err(holds));
    let create = world.create_op("w", MIB, &[1, 2, 3]);
    assert_eq!(
        world.admin(create),
        Err(AdminRefusal::PlacementOutdated),
        "a retired drive gets no new copies"
    );
}

#[test]
fn a_renamed_node_takes_its_metad_along_and_frees_its_old_name() {
    let mut world = World::with_nodes(2);
    let metad =
        EnrolledMetad { name: "node-1".into(), address: "a:1".into(), key: PublicKeyId(9), departure: None };
    access::found(&mut world.state, 1, metad, StoredAuthority { key: vec![1], certificate: vec![2] });
    world.install(world.state.clone());
    let rename =
        |node, from: &str, to: &str| NodeRename { node: NodeId(node), from: from.into(), to: to.into() };
    assert_eq!(world.admin(rename(1, "node-1", "new")), Ok(AdminResponse::Done));
    assert_eq!(world.state.node_named("new"), Some(NodeId(1)));
    assert_eq!(world.state.access().metads()[&1].name, "new");
    assert_eq!(world.admin(rename(2, "node-2", "new")), err_exists(ObjectKind::Node, "new"));
    assert_eq!(world.admin(rename(2, "node-2", "node-1")), Ok(AdminResponse::Done));
    assert_eq!(world.admin(rename(1, "node-1", "late")), err_not_found(ObjectKind::Node, "node-1"));
}

#[test]
fn a_drive_moves_only_if_it_is_down_and_current_and_keeps_its_replicas() {
    let (mut world, _, branch) = World::with_volume(4, 32 * MIB);
    let epoch = world.guest(branch, 1).epoch;
    world.set_member(branch, 1, 3, Stale);
    let old = world.config(branch, 0).members[2].location;
    assert!(world.admin(drive_move_op(3, 4, 3)).is_err(), "the drive is in use");
    world.down(3);
    assert!(world.admin(drive_move_op(3, 4, 99)).is_err(), "the last mount is missing");
    for _ in 0..2 {
        assert_eq!(world.admin(drive_move_op(3, 4, 3)), Ok(AdminResponse::Done));
    }
    assert_eq!(
        world.config(branch, 0).members[2].location,
        proto::ReplicaLocation { node: NodeId(4), ..old }
    );
    assert_eq!(world.states(branch, 0), [InSync; 3]);
    assert_eq!(world.states(branch, 1), [InSync, InSync, Stale]);
    assert_eq!(world.state.garbage_count(drive_of(3)), 0);
    assert!(world.state.drive_down(drive_of(3)), "the new host has not mounted it yet");
    assert_eq!(world.mount(3, &[3, 4]), MetaResponse::Refused(MetaRefusal::UnknownDrive));

    assert!(world.epoch(branch) > epoch && world.state.branches()[&branch].guest().is_some());
    assert!(is_attached(&world.resume(branch, 1, epoch.0)));
}

#[test]
fn a_moved_replica_leaves_a_node_that_has_another_one() {
    let (mut world, _, branch) = World::with_volume(3, 16 * MIB);
    world.down(3);
    assert_eq!(world.admin(drive_move_op(3, 1, 3)), Ok(AdminResponse::Done));
    assert_eq!(world.states(branch, 0), [InSync, InSync, proto::MemberState::Leaving]);
}

#[test]
fn the_deletion_queue_of_a_removed_drive_is_dropped_in_steps_across_a_restart() {
    let (mut world, volume, _) = World::with_fragmented_volume(6144);
    world.admin(crate::testing::delete_op(volume)).unwrap();
    while let Some((branch, step)) = world.state.next_unswept() {
        assert!(world.internal(crate::stored::Sweep { branch, step }));
    }
    world.down(1);
    world.admin(NodeRemove { node: NodeId(1) }).unwrap();
    assert!(!world.state.garbage_drives().contains(&drive_of(1)));
    world.restart();
    let mut remaining = vec![world.state.garbage_count(drive_of(1))];
    while world.step_backlog() {
        remaining.push(world.state.garbage_count(drive_of(1)));
    }
    assert_eq!(remaining, [5120, 3072, 1024, 0]);
    world.compare();
}
