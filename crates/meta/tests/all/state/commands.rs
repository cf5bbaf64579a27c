//! Basic commands: encoding, nodes and drives, the volume lifecycle, sessions, chunk membership, request
//! deduplication and refusal texts.
//!
//! Each test applies commands to a [`World`] and checks the exact response, also for duplicate and delayed
//! commands.

use crate::common;

use common::*;
use meta::command::{PlaceItem, Plan, PruneItem, Replacement};
use meta::event::EventKind;
use meta::model::DownCause;
use meta::refusal::Noun;
use meta::{AdminAnswer, AdminRefusal, Answer, Class, Command, DecodeError, Op, Phase, Setting};
use proto::MemberState::{InSync, Leaving, Stale};
use proto::control::{ChangeCause, ChunkChange, HeldReplica, MetaAnswer, MetaRefusal, SessionKind};
use proto::limits::EPOCH_COUNTER_MAX;
use proto::{
    BranchId, ChunkIndex, ClusterId, ConfigNumber, Configuration, DriveId, Epoch, Incarnation, JobId, NodeId,
    OpenId, ProcessNumber, VolumeId,
};

/// Proposes `changes` and returns the resulting configuration of the first chunk.
fn propose(world: &mut World, branch: BranchId, epoch: Epoch, changes: Vec<ChunkChange>) -> Configuration {
    match world.node(Op::Propose { branch, epoch, changes }) {
        MetaAnswer::Configurations { chunks, .. } => chunks[0].1.clone(),
        other => panic!("{other:?}"),
    }
}

fn replica(branch: BranchId, chunk: u32, incarnation: u64) -> HeldReplica {
    HeldReplica { branch, chunk: ChunkIndex(chunk), incarnation: Incarnation(incarnation) }
}

#[test]
fn an_unknown_command_is_an_error_and_never_skipped() {
    let good = Command { at_ms: 1, request: None, op: Op::Release { branch: BranchId(1), epoch: Epoch(1) } }
        .encode();
    assert!(Command::decode(&good).is_ok());
    assert_eq!(Command::decode(&[]), Err(DecodeError::Empty));
    let newer = meta::command::COMMAND_FORMAT + 1;
    assert_eq!(Command::decode(&[newer, 0, 0]), Err(DecodeError::Format(newer)));
    assert_eq!(good[0], 1, "a command is encoded in the oldest format that supports it");
    assert!(matches!(Command::decode(&[1, 0, 0, 250, 1]), Err(DecodeError::Malformed(_))));
    assert!(matches!(Command::decode(&good[..good.len() - 1]), Err(DecodeError::Malformed(_))));
    let long = [good, vec![0]].concat();
    assert_eq!(Command::decode(&long), Err(DecodeError::Trailing(1)));
}

#[test]
fn a_cluster_is_initialized_only_once() {
    let mut world = World::default();
    let init = Op::ClusterInit { cluster: ClusterId(5), name: "c".into(), token: "t".into() };
    let node = Op::NodeAdd {
        name: "a".into(),
        zone: String::new(),
        address: "x:1".into(),
        identity: 1,
        token: None,
    };
    assert_eq!(world.admin(node), Err(AdminRefusal::NoCluster));
    let created = AdminAnswer::ClusterCreated { cluster: ClusterId(5), token: "t".into() };
    assert_eq!(world.admin(init.clone()), Ok(created));
    assert_eq!(world.admin(init), Err(AdminRefusal::ClusterExists { name: "c".into() }));
    assert_eq!(world.admin(Op::SettingSet { setting: Setting::DownOut(20_000) }), Ok(AdminAnswer::Done));
    assert_eq!(world.state.settings().down_out_ms, 20_000);
}

#[test]
fn a_node_joins_with_the_token_and_is_known_by_its_identity() {
    let mut world = World::with_nodes(1);
    let join = |name: &str, identity, token: &str| Op::NodeAdd {
        name: name.into(),
        zone: "z1".into(),
        address: "10.9.9.9:1".into(),
        identity,
        token: Some(token.into()),
    };
    assert_eq!(world.admin(join("b", 2, "wrong")), Err(AdminRefusal::BadToken));
    let b = AdminAnswer::NodeAdded { node: NodeId(2), cluster: ClusterId(77) };
    assert_eq!(world.admin(join("b", 2, "secret")), Ok(b.clone()));
    assert_eq!(world.admin(join("b", 2, "secret")), Ok(b), "the same node may join again");
    let exists = AdminRefusal::Exists { noun: Noun::Node, name: "b".into() };
    assert_eq!(world.admin(join("b", 3, "secret")), Err(exists), "the name belongs to another identity");
    assert_eq!(world.admin(join("node-1", 1, "secret")).map(|_| ()), Ok(()));
    assert_eq!(world.state.nodes()[&NodeId(1)].address, "10.9.9.9:1", "rejoining updates the address");
    assert!(world.state.node_down(NodeId(2)), "a node is down until its first heartbeat");
}

#[test]
fn a_node_belongs_to_the_state_directory_that_registered_first() {
    let mut world = World::with_nodes(1);
    let add = |name: &str| Op::NodeAdd {
        name: name.into(),
        zone: String::new(),
        address: "127.0.0.1:0".into(),
        identity: 0,
        token: None,
    };
    let node = NodeId(2);
    let register = |identity, address: &str, process| Op::NodeRegister {
        node,
        zone: String::new(),
        address: address.into(),
        identity,
        process: ProcessNumber(process),
    };
    let known = AdminAnswer::NodeAdded { node, cluster: ClusterId(77) };
    assert_eq!(
        world.admin(register(5, "a:1", 1)),
        Err(AdminRefusal::NotFound { noun: Noun::Node, name: "n2".into() })
    );
    assert_eq!(world.admin(add("b")), Ok(known.clone()));
    let exists = AdminRefusal::Exists { noun: Noun::Node, name: "b".into() };
    assert_eq!(world.admin(add("b")), Err(exists), "identity 0 never matches");
    assert_eq!(
        world.admin(register(5, "a:1", 1)),
        Ok(known.clone()),
        "the first registration claims the node"
    );
    world.up(2, 1);
    assert_eq!(world.admin(register(5, "a:2", 2)), Ok(known.clone()), "the owner may change its address");
    let other = |up| AdminRefusal::OtherProcess {
        name: "b".into(),
        node,
        known: "a:2".into(),
        address: "c:1".into(),
        up,
    };
    assert_eq!(world.admin(register(6, "c:1", 1)), Err(other(true)));
    assert!(
        other(true).what().contains("c:1") && other(true).what().contains("a:2"),
        "the message names both addresses"
    );
    assert_eq!(world.state.nodes()[&node].address, "a:2", "a refusal changes nothing");
    world.down(2);
    assert_eq!(world.admin(register(6, "c:1", 9)), Err(other(false)), "refused even while the owner is down");
    assert_eq!(
        world.admin(register(6, "a:2", 1)).map(drop).map_err(|r| r.code()),
        Err(1107),
        "the process number restarted at 1"
    );
    assert_eq!(
        world.admin(register(7, "a:2", 2)),
        Ok(known),
        "a newer process at the same address may set a new identity"
    );
    world.up(2, 2);
    let late = world.admin(register(7, "a:1", 1));
    assert_eq!(late.map(drop).map_err(|r| r.code()), Err(1107), "a superseded process is refused");
    assert_eq!(world.state.nodes()[&node].identity, 7);
}

#[test]
fn a_node_is_removed_when_it_is_down_and_empty() {
    let (mut world, volume, _) = World::with_volume(4, MIB);
    let remove = |n| Op::NodeRemove { node: NodeId(n) };
    let holds = AdminRefusal::HoldsReplicas { noun: Noun::Node, name: "node-1".into(), replicas: 1 };
    assert_eq!(world.admin(remove(1)), Err(holds));
    assert_eq!(world.admin(remove(4)), Err(AdminRefusal::NodeUp { name: "node-4".into() }));
    world.down(4);
    assert_eq!(world.admin(remove(4)), Ok(AdminAnswer::Done));
    assert_eq!(world.admin(remove(4)), Err(AdminRefusal::NotFound { noun: Noun::Node, name: "n4".into() }));
    assert!(!world.state.drives().contains_key(&drive_of(4)), "the node's drives are removed too");
    assert_eq!(
        world.admin(Op::VolumeDelete { volume, force: None, with_snapshots: false }),
        Ok(AdminAnswer::Done)
    );
    world.down(1);
    assert_eq!(world.admin(remove(1)), Ok(AdminAnswer::Done), "pending garbage does not block removal");
    assert!(world.state.garbage(drive_of(1), 10).is_empty());
}

#[test]
fn liveness_commands_apply_only_at_the_expected_change_count() {
    let mut world = World::with_nodes(1);
    let node = NodeId(1);
    let seen = world.state.nodes()[&node].changes;
    let down = Op::NodeDown { node, seen, cause: DownCause::Silent };
    assert!(world.internal(down.clone()));
    assert!(!world.internal(down.clone()), "a duplicate has no further effect");
    assert!(world.state.drive_down(drive_of(1)) && world.state.drives_down() == vec![drive_of(1)]);
    world.up(1, 1);
    assert!(!world.internal(down), "a delayed command has no effect");
    assert!(!world.state.node_down(node));
    let seen = world.state.nodes()[&node].changes;
    assert!(
        !world.internal(Op::NodeUp { node, seen, process: ProcessNumber(1) }),
        "the process is already known"
    );
    assert!(
        world.internal(Op::NodeUp { node, seen, process: ProcessNumber(2) }),
        "a newer process is recorded"
    );
    let seen = world.state.nodes()[&node].changes;
    assert!(
        !world.internal(Op::NodeUp { node, seen, process: ProcessNumber(1) }),
        "an older process is ignored"
    );

    let (drive, seen) = (drive_of(1), world.state.drives()[&drive_of(1)].changes);
    assert!(world.internal(Op::DriveDown { drive, seen }));
    assert!(world.state.drive_down(drive));
    assert!(!world.internal(Op::DriveUp { drive, seen }), "the change count is outdated");
    assert!(world.internal(Op::DriveUp { drive, seen: seen + 1 }));
    assert!(!world.internal(Op::DriveDown { drive, seen }), "a delayed command has no effect");
    assert!(!world.state.drive_down(drive));
}

#[test]
fn a_drive_is_confirmed_only_if_its_mount_history_matches() {
    let mut world = World::with_nodes(1);
    let (drive, confirmed) = (drive_of(1), MetaAnswer::DriveConfirmed { drive: drive_of(1) });
    assert_eq!(world.opened(1, &[1, 20]), confirmed);
    assert_eq!(world.opened(1, &[1, 20, 30]), confirmed);
    assert_eq!(world.opened(1, &[1, 20]), confirmed, "a delayed duplicate of an older mount changes nothing");
    assert_eq!(world.state.drives()[&drive].openings.last(), Some(&OpenId(30)));
    assert_eq!(world.opened(1, &[20, 30, 31, 32]), confirmed, "a mount with a lost response is tolerated");
    assert_eq!(world.opened(1, &[1, 20, 99]), MetaAnswer::Refused(MetaRefusal::Stranger), "rolled back");
    assert_eq!(
        world.opened(1, &[1, 20, 30, 31, 32, 33]),
        MetaAnswer::Refused(MetaRefusal::Stranger),
        "the refusal is permanent"
    );
    let other = Op::DriveOpened {
        node: NodeId(1),
        drive: DriveId(9),
        openings: vec![OpenId(1)],
        capacity: 1,
        path: String::new(),
        orphans: vec![],
        unknown: 0,
    };
    assert_eq!(world.node(other), MetaAnswer::Refused(MetaRefusal::UnknownDrive));
}

#[test]
fn a_drive_belongs_to_one_node() {
    let mut world = World::with_nodes(2);
    let add = |node| Op::DriveAdd { node: NodeId(node), drive: drive_of(1), capacity: 1, path: "p".into() };
    assert_eq!(world.admin(add(1)), Ok(AdminAnswer::Done), "a duplicate has no further effect");
    let other = AdminRefusal::OtherNode { drive: drive_of(1), node: NodeId(1), name: "node-1".into() };
    assert_eq!(world.admin(add(2)), Err(other));
    let missing = AdminRefusal::NotFound { noun: Noun::Node, name: "n9".into() };
    assert_eq!(world.admin(add(9)), Err(missing));
}

#[test]
fn replicas_of_a_rolled_back_drive_become_stale_unless_last_in_sync() {
    let (mut world, _, branch) = World::with_volume(3, 32 * MIB);
    let attachment = world.guest(branch, 1);
    // Leave node 1 as the only in-sync replica of chunk 1.
    let config = world.config(branch, 1);
    let alone =
        change(&config, 1, ChangeCause::Silent, |d, s| Some(if d == drive_of(1) { s } else { Stale }));
    propose(&mut world, branch, attachment.epoch, vec![alone]);
    let before = [world.config(branch, 0), world.config(branch, 1)];
    assert_eq!(world.opened(1, &[500]), MetaAnswer::Refused(MetaRefusal::Stranger));
    let c0 = world.config(branch, 0);
    assert_eq!(states(&c0), vec![Stale, InSync, InSync]);
    assert_eq!(c0.number, before[0].number.next());
    assert_eq!(
        world.config(branch, 1),
        before[1],
        "the last in-sync replica is left for an operator to decide on"
    );
    assert!(world.state.drive_down(drive_of(1)));
    let last = world.state.events().values().last().unwrap();
    let expected = EventKind::DriveStranger { drive: drive_of(1), node: NodeId(1), stale: 1, last: 1 };
    assert_eq!(last.kind, expected);
}

#[test]
fn a_retired_drive_is_removed_when_empty() {
    let mut world = World::with_nodes(4);
    world.volume("v", MIB, &[1, 2, 3]);
    let (retire, remove) = (
        |n, retire| Op::DriveRetire { drive: drive_of(n), retire },
        |n| Op::DriveRemove { drive: drive_of(n) },
    );
    let in_use = AdminRefusal::NotDrained { noun: Noun::Drive, name: drive_of(4).to_string() };
    assert_eq!(world.admin(remove(4)), Err(in_use));
    assert_eq!(world.admin(retire(4, true)), Ok(AdminAnswer::JobStarted { job: JobId(1) }));
    assert_eq!(world.admin(remove(4)), Ok(AdminAnswer::Done));
    assert_eq!(world.admin(retire(1, true)), Ok(AdminAnswer::JobStarted { job: JobId(2) }));
    let add = Op::DriveAdd { node: NodeId(4), drive: drive_of(4), capacity: 1, path: "p".into() };
    let removed = Err(AdminRefusal::DriveRemoved { drive: drive_of(4) });
    assert_eq!(world.admin(add), removed, "a removed drive cannot be added again");
    assert_eq!(world.opened(4, &[1]), MetaAnswer::Refused(MetaRefusal::Removed { drive: drive_of(4) }));
    let holds = AdminRefusal::HoldsReplicas { noun: Noun::Drive, name: drive_of(1).to_string(), replicas: 1 };
    assert_eq!(world.admin(remove(1)), Err(holds));
    let create = world.create_op("w", MIB, &[1, 2, 3]);
    assert_eq!(
        world.admin(create),
        Err(AdminRefusal::PlacementOutdated),
        "a retired drive gets no new replicas"
    );
}

#[test]
fn a_volume_is_created_by_a_maintenance_session_and_then_ready() {
    let mut world = World::with_nodes(3);
    let op = world.create_op("v", 40 * MIB, &[1, 2, 3]);
    assert_eq!(world.admin(op.clone()), Ok(AdminAnswer::VolumeCreated { volume: VolumeId(1) }));
    assert_eq!(world.admin(op), Err(AdminRefusal::Exists { noun: Noun::Volume, name: "v".into() }));
    let branch = world.state.volume_named("v").unwrap().1.branch;
    assert_eq!(world.attach(branch, 1, SessionKind::Guest), MetaAnswer::Refused(MetaRefusal::NotReady));
    // The maintenance session that creates the replicas is opened together with the volume.
    let row = &world.state.branches()[&branch];
    let session = row.session.expect("the volume is created with a session");
    assert_eq!((row.epoch, row.clean, session.kind), (Epoch(1), false, SessionKind::Maintenance));
    assert_eq!(
        (row.appointed, session.node, session.process),
        (Some(NodeId(1)), NodeId(1), ProcessNumber(1))
    );
    // Another node can take over the creation, but only after it is assigned.
    let rejected = MetaAnswer::Refused(MetaRefusal::OldEpoch { epoch: Epoch(1) });
    assert_eq!(world.attach(branch, 2, SessionKind::Maintenance), rejected, "node 2 is not assigned");
    assert!(world.internal(Op::Appoint { branch, epoch: Epoch(1), node: Some(NodeId(2)) }));
    assert!(
        !world.internal(Op::Appoint { branch, epoch: Epoch(1), node: Some(NodeId(2)) }),
        "a duplicate has no further effect"
    );
    let attachment = world.attached(branch, 2, SessionKind::Maintenance);
    assert_eq!(
        (attachment.epoch, attachment.placement, attachment.clean, attachment.configurations.len()),
        (Epoch(2), Some(1), false, 3)
    );
    assert!(attachment.configurations.iter().all(|c| c.number == ConfigNumber(0) && c.members.len() == 3));
    let mut incarnations: Vec<u64> = attachment
        .configurations
        .iter()
        .flat_map(|c| c.members.iter().map(|m| m.place.incarnation.0))
        .collect();
    incarnations.sort_unstable();
    assert_eq!(incarnations, (1..=9).collect::<Vec<u64>>(), "each replica has its own incarnation");
    let created = |epoch, placement| created_op(branch, epoch, placement);
    let old = MetaAnswer::Refused(MetaRefusal::OldEpoch { epoch: Epoch(2) });
    assert_eq!(world.node(created(Epoch(1), 1)), old);
    let MetaAnswer::Created { configurations, placement } = world.node(created(Epoch(2), 1)) else {
        panic!()
    };
    assert_eq!((configurations.len(), placement), (3, None));
    assert!(configurations.iter().all(|(_, c)| c.number == ConfigNumber(1) && states(c) == vec![InSync; 3]));
    let again = world.node(created(Epoch(2), 1));
    assert_eq!(
        again,
        MetaAnswer::Created { configurations, placement: None },
        "a duplicate gets the same response"
    );
    assert_eq!(world.state.branches()[&branch].phase, Phase::Ready);
}

#[test]
fn creation_replaces_a_failed_drive_or_continues_without_it() {
    let mut world = World::with_nodes(5);
    let op = world.create_op("v", 40 * MIB, &[1, 2, 3]);
    world.admin(op).unwrap();
    let branch = world.state.volume_named("v").unwrap().1.branch;
    world.internal(Op::Appoint { branch, epoch: Epoch(1), node: Some(NodeId(1)) });
    let attachment = world.attached(branch, 1, SessionKind::Maintenance);
    let failed = vec![drive_of(3)];
    let replacement = |chunk, n| Replacement {
        chunk: ChunkIndex(chunk),
        drives: vec![drive_of(1), drive_of(2), drive_of(n)],
    };
    // Chunk 0 has a valid replacement, chunk 1 an invalid one (the failed drive itself), and chunk 2 none.
    let replacements = vec![replacement(0, 4), replacement(1, 3)];
    let created = Op::Created { branch, epoch: attachment.epoch, placement: 1, failed, replacements };
    let MetaAnswer::Created { configurations, placement } = world.node(created.clone()) else { panic!() };
    assert_eq!(placement, Some(2), "chunk 0 must be created on the replacement drive");
    let [c0, c1, c2] = [0, 1, 2].map(|i| configurations[i].1.clone());
    assert_eq!(c0.number, ConfigNumber(0));
    assert_eq!(c0.members[2].place.drive, drive_of(4));
    assert_eq!(
        c0.members[0].place, attachment.configurations[0].members[0].place,
        "created replicas are kept"
    );
    assert_eq!((c1.number, states(&c1)), (ConfigNumber(1), vec![InSync, InSync, Stale]));
    assert_eq!((c2.number, states(&c2)), (ConfigNumber(1), vec![InSync, InSync, Stale]));
    let erased = world.state.garbage(drive_of(3), 10);
    assert_eq!(erased, vec![replica(branch, 0, attachment.configurations[0].members[2].place.incarnation.0)]);
    let repeat = world.node(created);
    assert_eq!(
        repeat,
        MetaAnswer::Created { configurations, placement: Some(2) },
        "an old placement changes nothing"
    );
    let rest = created_op(branch, attachment.epoch, 2);
    let MetaAnswer::Created { placement, .. } = world.node(rest) else { panic!() };
    assert_eq!(placement, None);
    // With fewer than `min_in_sync` replicas and no replacement, the chunk stays uncreated.
    let op = world.create_op("w", MIB, &[1, 2, 3]);
    world.admin(op).unwrap();
    let branch = world.state.volume_named("w").unwrap().1.branch;
    world.internal(Op::Appoint { branch, epoch: Epoch(1), node: Some(NodeId(1)) });
    let attachment = world.attached(branch, 1, SessionKind::Maintenance);
    let failed = vec![drive_of(2), drive_of(3)];
    let answer = world.node(Op::Created {
        branch,
        epoch: attachment.epoch,
        placement: 1,
        failed,
        replacements: vec![],
    });
    let MetaAnswer::Created { placement, configurations } = answer else { panic!() };
    assert_eq!((placement, configurations[0].1.number), (Some(1), ConfigNumber(0)));
}

#[test]
fn an_invalid_size_or_plan_is_refused() {
    let mut world = World::with_nodes(3);
    let mut with = |change: &dyn Fn(&mut Op)| {
        let mut op = world.create_op("v", 32 * MIB, &[1, 2, 3]);
        change(&mut op);
        world.admin(op).unwrap_err()
    };
    let size = with(&|op| {
        if let Op::VolumeCreate { geometry, .. } = op {
            geometry.size += 1;
        }
    });
    assert_eq!(size, AdminRefusal::BadSize { size: 32 * MIB + 1, nearest: 32 * MIB });
    let outdated: [&dyn Fn(&mut Plan); 4] =
        [&|p| p.chunks.truncate(1), &|p| p.chunks[0] = 1, &|p| p.groups[0][2] = DriveId(5), &|p| {
            p.groups[0][2] = p.groups[0][1]
        }];
    for change in outdated {
        let refusal = with(&|op| {
            if let Op::VolumeCreate { plan, .. } = op {
                change(plan);
            }
        });
        assert_eq!(refusal, AdminRefusal::PlacementOutdated);
    }
}

#[test]
fn a_guest_holds_its_volume_until_it_is_dead() {
    let (mut world, _, branch) = World::with_volume(4, MIB);
    let guest = SessionKind::Guest;
    let attachment = world.attached(branch, 1, guest);
    assert_eq!((attachment.epoch, attachment.clean, attachment.down.clone()), (Epoch(2), true, vec![]));
    let held = |epoch, live| {
        let (node, name) = (NodeId(1), "node-1".into());
        MetaAnswer::Refused(MetaRefusal::Held { node, name, epoch: Epoch(epoch), live })
    };
    assert_eq!(world.attach(branch, 2, guest), held(2, true));
    let again = world.attached(branch, 1, guest);
    assert_eq!((again.epoch, again.clean), (Epoch(3), false), "the same node attaches over itself");
    world.down(1);
    assert_eq!(world.attach(branch, 2, guest), held(3, false), "a peer still reaches the holder");
    let attach_with = |force, unreachable| {
        let Op::Attach { volume, node, process, kind, .. } = attach_op(branch, 2, guest) else {
            unreachable!()
        };
        Op::Attach { volume, node, process, kind, force, holder_unheard: unreachable, after: None }
    };
    let MetaAnswer::Attached(b) = world.node(attach_with(false, true)) else { panic!() };
    assert_eq!((b.epoch, b.clean, b.down), (Epoch(4), false, vec![drive_of(1)]));
    world.up(1, 1);
    assert!(matches!(
        world.attach(branch, 1, guest),
        MetaAnswer::Refused(MetaRefusal::Held { live: true, .. })
    ));
    assert!(
        matches!(world.node(attach_with(true, false)), MetaAnswer::Attached(_)),
        "force displaces a live holder"
    );
    world.up(2, 9);
    assert_eq!(
        world.attached(branch, 1, guest).epoch,
        Epoch(6),
        "a newer process on the holder's node proves that the holder is dead"
    );
    let late = MetaAnswer::Refused(MetaRefusal::OldEpoch { epoch: Epoch(6) });
    assert_eq!(world.attach(branch, 2, guest), late, "an attach from a superseded process is refused");
}

#[test]
fn a_guest_resumes_only_if_no_other_guest_attached_in_between() {
    let (mut world, _, branch) = World::with_volume(4, MIB);
    let guest = SessionKind::Guest;
    let superseded =
        |epoch, n| MetaAnswer::Refused(MetaRefusal::Superseded { epoch: Epoch(epoch), node: NodeId(n) });
    let detach_cleanly = |world: &mut World, epoch| {
        assert_eq!(world.detach(branch, Epoch(epoch)), MetaAnswer::Ok);
    };
    assert_eq!(world.attached(branch, 1, guest).epoch, Epoch(2));
    assert!(
        matches!(world.resume(branch, 1, 2), MetaAnswer::Attached(_)),
        "no other session came in between"
    );
    world.internal(Op::Release { branch, epoch: Epoch(3) });
    world.internal(Op::Appoint { branch, epoch: Epoch(4), node: Some(NodeId(3)) });
    assert_eq!(world.attached(branch, 3, SessionKind::Maintenance).epoch, Epoch(5));
    assert!(
        matches!(world.resume(branch, 1, 3), MetaAnswer::Attached(_)),
        "a maintenance session does not change the data"
    );
    detach_cleanly(&mut world, 6);
    assert_eq!(world.attached(branch, 2, guest).epoch, Epoch(7));
    assert_eq!(world.resume(branch, 1, 6), superseded(7, 2), "while node 2 holds the volume");
    detach_cleanly(&mut world, 7);
    assert_eq!(world.resume(branch, 1, 6), superseded(7, 2), "after node 2 has detached");
    assert_eq!(world.epoch(branch), Epoch(7), "a refusal does not raise the epoch");
    assert_eq!(world.attached(branch, 1, guest).epoch, Epoch(8), "a new guest may attach");
    assert_eq!(world.resume(branch, 1, 6), superseded(7, 2), "the old guest on that node stays superseded");
    assert!(matches!(world.resume(branch, 1, 8), MetaAnswer::Attached(_)));
    detach_cleanly(&mut world, 9);
    assert_eq!(world.resume(branch, 2, 7), superseded(9, 1));
}

#[test]
fn a_released_guest_cannot_resume_after_unflushed_writes_were_lost() {
    let (mut world, _, branch) = World::with_volume(4, MIB);
    assert_eq!(world.guest(branch, 4).epoch, Epoch(2));
    world.internal(Op::Release { branch, epoch: Epoch(2) });
    world.internal(Op::Appoint { branch, epoch: Epoch(3), node: Some(NodeId(1)) });
    assert_eq!(world.attached(branch, 1, SessionKind::Maintenance).epoch, Epoch(4));
    let lost = |epoch| Op::Lost { branch, epoch: Epoch(epoch) };
    assert_eq!(world.node(lost(3)), MetaAnswer::Refused(MetaRefusal::OldEpoch { epoch: Epoch(4) }));
    assert_eq!([world.node(lost(4)), world.node(lost(4))], [MetaAnswer::Ok, MetaAnswer::Ok]);
    let superseded_by_loss = MetaRefusal::Superseded { epoch: Epoch(4), node: NodeId(0) };
    assert_eq!(world.resume(branch, 4, 2), MetaAnswer::Refused(superseded_by_loss));
    assert_eq!(world.guest(branch, 4).epoch, Epoch(5), "a new guest may attach");
    assert_eq!(
        world.node(lost(4)),
        MetaAnswer::Refused(MetaRefusal::OldEpoch { epoch: Epoch(5) }),
        "a delayed command has no effect"
    );
    assert!(matches!(world.resume(branch, 4, 5), MetaAnswer::Attached(_)));
}

#[test]
fn a_guest_displaces_a_maintenance_session_and_not_the_reverse() {
    let (mut world, _, branch) = World::with_volume(3, MIB);
    world.internal(Op::Appoint { branch, epoch: Epoch(1), node: Some(NodeId(2)) });
    let m = world.attached(branch, 2, SessionKind::Maintenance);
    let g = world.guest(branch, 3);
    assert_eq!((m.epoch, g.epoch, g.clean), (Epoch(2), Epoch(3), false));
    assert_eq!(world.state.branches()[&branch].appointed, None);
    assert!(world.internal(Op::Appoint { branch, epoch: Epoch(3), node: Some(NodeId(2)) }));
    let held = world.attach(branch, 2, SessionKind::Maintenance);
    assert!(matches!(held, MetaAnswer::Refused(MetaRefusal::Held { live: true, .. })));
    assert!(
        !world.internal(Op::Appoint { branch, epoch: Epoch(2), node: None }),
        "the planner saw an older epoch"
    );
}

#[test]
fn attach_is_refused_for_an_unknown_branch_or_node() {
    let (mut world, _, branch) = World::with_volume(3, MIB);
    let none = MetaAnswer::Refused(MetaRefusal::NoSuchVolume);
    assert_eq!(world.attach(BranchId(99), 1, SessionKind::Guest), none);
    assert_eq!(world.attach(branch, 9, SessionKind::Guest), MetaAnswer::Refused(MetaRefusal::UnknownNode));
    assert_eq!(Epoch(EPOCH_COUNTER_MAX).next(), None);
}

#[test]
fn a_detach_ends_its_own_session_only() {
    let (mut world, _, branch) = World::with_volume(3, MIB);
    let attachment = world.guest(branch, 1);
    let detach = |epoch, clean| Op::Detach { branch, epoch, clean };
    let old = MetaAnswer::Refused(MetaRefusal::OldEpoch { epoch: attachment.epoch });
    assert_eq!(world.node(detach(Epoch(1), true)), old);
    assert_eq!(world.node(detach(attachment.epoch, false)), MetaAnswer::Ok);
    assert_eq!(
        world.node(detach(attachment.epoch, true)),
        MetaAnswer::Ok,
        "a duplicate has no further effect"
    );
    assert!(!world.guest(branch, 2).clean, "only the first detach counts");
    let removed = Op::Detach { branch: BranchId(9), epoch: Epoch(1), clean: true };
    assert_eq!(world.node(removed), MetaAnswer::Refused(MetaRefusal::NoSuchVolume));
}

#[test]
fn a_release_raises_the_epoch() {
    let (mut world, _, branch) = World::with_volume(3, MIB);
    let attachment = world.guest(branch, 1);
    assert!(!world.internal(Op::Release { branch, epoch: Epoch(1) }));
    assert!(world.internal(Op::Release { branch, epoch: attachment.epoch }));
    assert!(!world.internal(Op::Release { branch, epoch: attachment.epoch }));
    let config = world.config(branch, 0);
    let change = to(&config, 0, ChangeCause::Silent, drive_of(2), Stale);
    assert_eq!(
        propose(&mut world, branch, attachment.epoch, vec![change]),
        config,
        "the released session's proposal is refused"
    );
    assert_eq!(world.epoch(branch), Epoch(3));
    assert!(!world.guest(branch, 2).clean);
}

#[test]
fn a_proposal_needs_the_current_epoch_and_number_and_returns_the_current_state() {
    let (mut world, _, branch) = World::with_volume(3, 32 * MIB);
    let attachment = world.guest(branch, 1);
    let config = world.config(branch, 0);
    let drop3 = to(&config, 0, ChangeCause::Silent, drive_of(3), Stale);
    let op = |epoch, changes| Op::Propose { branch, epoch, changes };
    let present = |epoch, chunks| {
        let (down, loss_accepted) = (vec![], false);
        MetaAnswer::Configurations { epoch, chunks, down, loss_accepted }
    };
    let unchanged = present(attachment.epoch, vec![(ChunkIndex(0), config.clone())]);
    assert_eq!(world.node(op(Epoch(1), vec![drop3.clone()])), unchanged, "an old epoch");
    let mut future = drop3.clone();
    future.from = config.number.next();
    assert_eq!(world.node(op(attachment.epoch, vec![future])), unchanged, "a wrong configuration number");
    let missing = ChunkChange { chunk: ChunkIndex(7), ..drop3.clone() };
    assert_eq!(
        world.node(op(attachment.epoch, vec![missing])),
        present(attachment.epoch, vec![]),
        "no such chunk"
    );

    let n = propose(&mut world, branch, attachment.epoch, vec![drop3.clone()]);
    assert_eq!((n.number, states(&n)), (config.number.next(), vec![InSync, InSync, Stale]));
    assert_eq!(
        propose(&mut world, branch, attachment.epoch, vec![drop3.clone()]),
        n,
        "a duplicate changes nothing"
    );
    let same = change(&n, 0, ChangeCause::Withdrawn, |_, s| Some(s));
    let renumbered = propose(&mut world, branch, attachment.epoch, vec![same]);
    assert_eq!(
        (renumbered.number, states(&renumbered)),
        (n.number.next(), states(&n)),
        "proposing the same members raises the number"
    );

    // Each chunk is decided separately: the change to chunk 0 is outdated, the change to chunk 1 is current.
    let c1 = world.config(branch, 1);
    let both = vec![drop3, to(&c1, 1, ChangeCause::Silent, drive_of(2), Stale)];
    let MetaAnswer::Configurations { chunks, .. } = world.node(op(attachment.epoch, both)) else { panic!() };
    assert_eq!(chunks[0].1, renumbered);
    assert_eq!(states(&chunks[1].1), vec![InSync, Stale, InSync]);
    world.detach(branch, attachment.epoch);
    let late = to(&renumbered, 0, ChangeCause::Silent, drive_of(2), Stale);
    assert_eq!(
        propose(&mut world, branch, attachment.epoch, vec![late]),
        renumbered,
        "a detached session cannot propose"
    );
}

#[test]
fn only_permitted_member_transitions_are_applied() {
    let promoted = ChangeCause::Promoted(1);
    // Each row is (from, to, cause, allowed) for a fourth member. The other three stay in-sync.
    let table = [
        (InSync, Some(InSync), ChangeCause::Withdrawn, true),
        (InSync, Some(Stale), ChangeCause::Silent, true),
        (InSync, Some(Leaving), ChangeCause::Left, false),
        (InSync, None, ChangeCause::Left, false),
        (Stale, Some(InSync), promoted, true),
        (Stale, Some(InSync), ChangeCause::Withdrawn, false),
        (Stale, Some(Stale), ChangeCause::Withdrawn, true),
        (Stale, Some(Leaving), promoted, false),
        (Stale, None, ChangeCause::Left, true),
        (Leaving, Some(InSync), promoted, false),
        (Leaving, Some(Stale), ChangeCause::Silent, true),
        (Leaving, Some(Leaving), ChangeCause::Withdrawn, true),
        (Leaving, None, ChangeCause::Left, true),
    ];
    for (from, new, cause, allowed) in table {
        let (mut world, _, branch) = World::with_volume(4, MIB);
        let attachment = world.guest(branch, 1);
        let extra = drive_of(4);
        // Bring the fourth member into the state `from`.
        let number = world.config(branch, 0).number;
        let item = PlaceItem { chunk: ChunkIndex(0), from: number, drive: extra, replaces: None };
        assert!(world.internal(Op::Place { branch, epoch: attachment.epoch, items: vec![item] }));
        let config = world.config(branch, 0);
        assert_eq!(states(&config), vec![InSync, InSync, InSync, Stale]);
        if from != Stale {
            let config =
                propose(&mut world, branch, attachment.epoch, vec![to(&config, 0, promoted, extra, InSync)]);
            assert_eq!(config.in_sync_count(), 4);
        }
        if from == Leaving {
            world.add_node(5);
            let number = world.config(branch, 0).number;
            let item =
                PlaceItem { chunk: ChunkIndex(0), from: number, drive: drive_of(5), replaces: Some(extra) };
            assert!(world.internal(Op::Place { branch, epoch: attachment.epoch, items: vec![item] }));
        }
        let config = world.config(branch, 0);
        let proposal = change(&config, 0, cause, |d, s| if d == extra { new } else { Some(s) });
        let after = propose(&mut world, branch, attachment.epoch, vec![proposal]);
        assert_eq!(after.number != config.number, allowed, "{from:?} to {new:?}");
        if allowed {
            assert_eq!(after.member(extra).map(|m| m.state), new);
        }
    }
}

#[test]
fn a_session_cannot_empty_the_in_sync_set_or_add_members() {
    let (mut world, _, branch) = World::with_volume(4, MIB);
    let attachment = world.guest(branch, 1);
    let config = world.config(branch, 0);
    let all_stale = change(&config, 0, ChangeCause::Reported, |_, _| Some(Stale));
    assert_eq!(propose(&mut world, branch, attachment.epoch, vec![all_stale]), config);
    let mut rejected = change(&config, 0, ChangeCause::Promoted(1), |_, s| Some(s));
    rejected.members[2].place.incarnation = Incarnation(999);
    assert_eq!(
        propose(&mut world, branch, attachment.epoch, vec![rejected]),
        config,
        "another incarnation is another replica"
    );
    let mut twice = change(&config, 0, ChangeCause::Withdrawn, |_, s| Some(s));
    twice.members.push(twice.members[0]);
    assert_eq!(propose(&mut world, branch, attachment.epoch, vec![twice]), config);
    let fewer = change(&config, 0, ChangeCause::Left, |d, s| (d != drive_of(3)).then_some(s));
    assert_eq!(
        propose(&mut world, branch, attachment.epoch, vec![fewer]),
        config,
        "an in-sync member cannot be removed"
    );
}

#[test]
fn only_if_down_is_checked_when_the_command_is_applied() {
    let (mut world, _, branch) = World::with_volume(3, MIB);
    let attachment = world.guest(branch, 1);
    let config = world.config(branch, 0);
    let drop_both = |config: &Configuration| {
        let mut d =
            change(config, 0, ChangeCause::Silent, |d, s| Some(if d == drive_of(1) { s } else { Stale }));
        d.only_if_down = vec![drive_of(2), drive_of(3)];
        d
    };
    world.down(2);
    assert_eq!(
        propose(&mut world, branch, attachment.epoch, vec![drop_both(&config)]),
        config,
        "drive 3 is still up"
    );
    world.down(3);
    let n = propose(&mut world, branch, attachment.epoch, vec![drop_both(&config)]);
    assert_eq!(states(&n), vec![InSync, Stale, Stale]);
}

#[test]
fn a_replacement_is_placed_filled_and_the_old_one_removed() {
    let (mut world, _, branch) = World::with_volume(4, MIB);
    let item = |config: &Configuration, n, replaces| PlaceItem {
        chunk: ChunkIndex(0),
        from: config.number,
        drive: drive_of(n),
        replaces,
    };
    let config = world.config(branch, 0);
    let place = |world: &mut World, epoch, i| world.internal(Op::Place { branch, epoch, items: vec![i] });
    assert!(!place(&mut world, Epoch(1), item(&config, 4, None)), "without a session nothing changes");
    let attachment = world.guest(branch, 1);
    assert!(!place(&mut world, Epoch(1), item(&config, 4, None)), "an old epoch");
    let mut old = item(&config, 4, None);
    old.from = ConfigNumber(0);
    assert!(!place(&mut world, attachment.epoch, old), "an old number");
    assert!(!place(&mut world, attachment.epoch, item(&config, 3, None)), "the drive already has a replica");
    assert!(place(&mut world, attachment.epoch, item(&config, 4, Some(drive_of(3)))));
    let config = world.config(branch, 0);
    assert_eq!(states(&config), vec![InSync, InSync, Leaving, Stale]);
    assert_eq!(config.in_sync_count(), 3, "a leaving member still counts as in-sync");
    let prune = |config: &Configuration, n| Op::Prune {
        branch,
        epoch: attachment.epoch,
        items: vec![PruneItem { chunk: ChunkIndex(0), from: config.number, drive: drive_of(n) }],
    };
    assert!(!world.internal(prune(&config, 3)), "too few others are in-sync");
    let config = propose(
        &mut world,
        branch,
        attachment.epoch,
        vec![to(&config, 0, ChangeCause::Promoted(4), drive_of(4), InSync)],
    );
    let removed = config.members[2].place;
    assert!(world.internal(prune(&config, 3)));
    let config = world.config(branch, 0);
    assert_eq!(states(&config), vec![InSync; 3]);
    assert!(world.state.is_healthy(branch));
    let garbage = world.state.garbage(drive_of(3), 10);
    assert_eq!(garbage, vec![replica(branch, 0, removed.incarnation.0)]);
    assert!(!world.internal(prune(&config, 1)), "a required replica is not pruned");
    assert!(world.internal(Op::Deleted { drive: drive_of(3), replicas: garbage.clone() }));
    assert!(
        !world.internal(Op::Deleted { drive: drive_of(3), replicas: garbage }),
        "a duplicate has no further effect"
    );
    assert!(world.state.garbage(drive_of(3), 10).is_empty());
}

#[test]
fn a_stale_member_can_be_pruned_while_another_is_in_sync() {
    let (mut world, _, branch) = World::with_volume(4, MIB);
    let attachment = world.guest(branch, 1);
    let config = world.config(branch, 0);
    let prune = |config: &Configuration, n| Op::Prune {
        branch,
        epoch: attachment.epoch,
        items: vec![PruneItem { chunk: ChunkIndex(0), from: config.number, drive: drive_of(n) }],
    };
    let config = propose(
        &mut world,
        branch,
        attachment.epoch,
        vec![to(&config, 0, ChangeCause::Silent, drive_of(3), Stale)],
    );
    let config = propose(
        &mut world,
        branch,
        attachment.epoch,
        vec![to(&config, 0, ChangeCause::Silent, drive_of(2), Stale)],
    );
    assert_eq!(states(&config), vec![InSync, Stale, Stale]);
    assert!(!world.internal(prune(&config, 1)), "the only in-sync member is not pruned");
    assert!(world.internal(prune(&config, 3)));
    let config = world.config(branch, 0);
    assert_eq!(states(&config), vec![InSync, Stale]);
    assert!(world.internal(prune(&config, 2)));
    assert!(!world.internal(prune(&world.config(branch, 0), 1)), "the last member is not pruned");
}

#[test]
fn a_deleted_volume_leaves_its_replicas_to_be_erased() {
    let (mut world, volume, branch) = World::with_volume(3, 40 * MIB);
    let attachment = world.guest(branch, 1);
    let attached = AdminRefusal::Attached {
        name: "v".into(),
        node: NodeId(1),
        node_name: "node-1".into(),
        epoch: attachment.epoch,
    };
    let delete = |force: Option<&str>| Op::VolumeDelete {
        volume,
        force: force.map(Into::into),
        with_snapshots: false,
    };
    assert_eq!(world.admin(delete(None)), Err(attached));
    assert_eq!(world.admin(delete(Some("it is a test"))), Ok(AdminAnswer::Done));
    let removed = AdminRefusal::NotFound { noun: Noun::Volume, name: "v1".into() };
    assert_eq!(world.admin(delete(None)), Err(removed));
    for n in 1..=3 {
        assert_eq!(world.state.garbage(drive_of(n), 10).len(), 3);
        assert_eq!(world.state.replicas_on(drive_of(n)), 0);
    }
    let c = Op::Propose { branch, epoch: attachment.epoch, changes: vec![] };
    assert_eq!(world.node(c), MetaAnswer::Refused(MetaRefusal::NoSuchVolume));
    let (again, _) = world.volume("v", MIB, &[1, 2, 3]);
    assert_ne!(again, volume, "ids are never reused");
    assert_eq!(
        world.admin(delete(None)).map(|_| ()).unwrap_err().code(),
        1007,
        "a delayed duplicate does not delete the new volume"
    );
}

#[test]
fn orphans_reported_at_mount_become_garbage() {
    let (mut world, _, branch) = World::with_volume(3, MIB);
    let named = world.config(branch, 0).members[0].place.incarnation.0;
    let all = [
        replica(branch, 0, named),
        replica(branch, 5, 2),
        replica(BranchId(9), 0, 3),
        replica(branch, 0, 999),
    ];
    let op = Op::DriveOpened {
        node: NodeId(1),
        drive: drive_of(1),
        openings: vec![OpenId(1), OpenId(50)],
        capacity: 1 << 40,
        path: "/dev/y".into(),
        orphans: all.to_vec(),
        unknown: 0,
    };
    assert_eq!(world.node(op), MetaAnswer::DriveConfirmed { drive: drive_of(1) });
    let garbage = world.state.garbage(drive_of(1), 10);
    assert_eq!(
        garbage,
        vec![all[1], all[2]],
        "replicas in use and incarnations that metad never issued are spared"
    );
    assert_eq!(world.state.drives()[&drive_of(1)].capacity, 1 << 40);
}

#[test]
fn a_volume_is_renamed_grown_and_given_another_class() {
    let (mut world, volume, branch) = World::with_volume(4, 20 * MIB);
    world.volume("other", MIB, &[1, 2, 3]);
    let rename = |from: &str, to: &str| Op::VolumeRename { volume, from: from.into(), to: to.into() };
    let exists = AdminRefusal::Exists { noun: Noun::Volume, name: "other".into() };
    assert_eq!(world.admin(rename("v", "other")), Err(exists));
    assert_eq!(world.admin(rename("v", "x")), Ok(AdminAnswer::Done));
    assert_eq!(world.admin(rename("v", "y")), Err(AdminRefusal::Changed { name: "x".into() }));

    let group = vec![drive_of(2), drive_of(3), drive_of(4)];
    let plan = |n| Plan { groups: vec![group.clone()], chunks: vec![0; n] };
    let resize = |from, to, n| Op::VolumeResize { volume, from: from * MIB, to: to * MIB, plan: plan(n) };
    let shrink = AdminRefusal::Shrink { name: "x".into(), size: 20 * MIB, to: 10 * MIB };
    assert_eq!(world.admin(resize(20, 10, 0)), Err(shrink));
    assert_eq!(world.admin(resize(20, 30, 0)), Ok(AdminAnswer::Done), "within the last chunk");
    assert_eq!(world.admin(resize(20, 60, 2)), Err(AdminRefusal::Changed { name: "x".into() }));
    assert_eq!(world.admin(resize(30, 60, 1)), Err(AdminRefusal::PlacementOutdated));
    let attachment = world.guest(branch, 1);
    assert_eq!(world.admin(resize(30, 60, 2)), Ok(AdminAnswer::Done), "an attached volume can grow");
    assert_eq!(world.epoch(branch), attachment.epoch, "the current session continues");
    let attachment = world.guest(branch, 1);
    assert_eq!(attachment.placement, Some(2), "the next session inherits the pending placement");
    world.detach(branch, attachment.epoch);
    assert_eq!(world.admin(resize(60, 90, 2)), Err(AdminRefusal::NotReady { name: "x".into() }));
    world.internal(Op::Appoint { branch, epoch: attachment.epoch, node: Some(NodeId(2)) });
    let m = world.attached(branch, 2, SessionKind::Maintenance);
    let numbers: Vec<u64> = m.configurations.iter().map(|c| c.number.0).collect();
    assert_eq!((m.placement, numbers), (Some(2), vec![1, 1, 0, 0]));
    let created = created_op(branch, m.epoch, 2);
    let MetaAnswer::Created { configurations, placement: None } = world.node(created) else { panic!() };
    assert_eq!(
        configurations.iter().map(|(c, _)| c.0).collect::<Vec<u32>>(),
        vec![2, 3],
        "only the new chunks are returned"
    );

    let class = Class { min_in_sync: 1, write_through: true, ..Class::of_copies(2) };
    let op = |class| Op::VolumeClass { volume, class };
    let bad = Class { min_in_sync: 3, ..class };
    assert_eq!(world.admin(op(bad)), Err(AdminRefusal::BadMinInSync { min_in_sync: 3, copies: 2 }));
    assert_eq!(world.admin(op(class)), Ok(AdminAnswer::Done));
    assert_eq!(world.state.chunks(branch).unwrap().unwell(), 4, "every chunk has a surplus replica");
    assert!(world.state.is_healthy(branch), "surplus replicas do not make the volume unhealthy");
}

#[test]
fn a_repeated_request_gets_the_cached_response() {
    let (mut world, _, branch) = World::with_volume(4, MIB);
    let attach = attach_op(branch, 1, SessionKind::Guest);
    let first = world.apply(Some(1), attach.clone());
    let Answer::Node(MetaAnswer::Attached(attachment)) = &first else { panic!() };
    let again = world.apply(Some(1), attach.clone());
    let Answer::Node(MetaAnswer::Attached(mut b)) = again else { panic!() };
    assert!(b.views.index > attachment.views.index, "the views in a cached response are refreshed");
    b.views.index = attachment.views.index;
    assert_eq!(&b, attachment);
    assert_eq!(world.epoch(branch), attachment.epoch, "no new epoch");

    let refused = world.apply(Some(2), attach_op(branch, 2, SessionKind::Guest));
    world.detach(branch, attachment.epoch);
    let late = world.apply(Some(2), attach_op(branch, 2, SessionKind::Guest));
    assert_eq!(late, refused, "a duplicate of a refused request has no effect");
    assert!(world.state.branches()[&branch].session.is_none());
    let over = Answer::Node(MetaAnswer::Refused(MetaRefusal::OldEpoch { epoch: attachment.epoch }));
    assert_eq!(world.apply(Some(1), attach), over, "a duplicate does not revive an ended session");

    let create = world.create_op("w", MIB, &[1, 2, 3]);
    let created = world.apply(Some(3), create.clone());
    assert_eq!(world.apply(Some(3), create), created);
    assert_eq!(world.state.volumes().len(), 2);
}

#[test]
fn every_refusal_has_a_unique_code_a_message_a_cause_and_a_remedy() {
    let mut codes = std::collections::BTreeSet::new();
    let name = || "x".to_owned();
    let all = [
        AdminRefusal::NoCluster,
        AdminRefusal::ClusterExists { name: name() },
        AdminRefusal::BadToken,
        AdminRefusal::UnknownSetting { key: name(), known: vec![name()] },
        AdminRefusal::BadSetting { key: name(), value: name(), low: name(), high: name() },
        meta::name::check_name("").unwrap_err(),
        AdminRefusal::BadSize { size: 1, nearest: MIB },
        meta::name::check_chunk_shift(1).unwrap_err(),
        AdminRefusal::BadCopies { copies: 9, most: 5 },
        AdminRefusal::BadMinInSync { min_in_sync: 4, copies: 3 },
        AdminRefusal::NotFound { noun: Noun::Volume, name: name() },
        AdminRefusal::Exists { noun: Noun::Volume, name: name() },
        AdminRefusal::HoldsReplicas { noun: Noun::Node, name: name(), replicas: 3 },
        AdminRefusal::NotDrained { noun: Noun::Drive, name: name() },
        AdminRefusal::HoldsSessions { name: name(), sessions: 2 },
        AdminRefusal::NodeUp { name: name() },
        AdminRefusal::OtherNode { drive: DriveId(1), node: NodeId(1), name: name() },
        AdminRefusal::StrangerDrive { drive: DriveId(1) },
        AdminRefusal::Attached { name: name(), node: NodeId(3), node_name: "n3".into(), epoch: Epoch(41) },
        AdminRefusal::NotReady { name: name() },
        AdminRefusal::Shrink { name: name(), size: 2, to: 1 },
        AdminRefusal::Changed { name: name() },
        AdminRefusal::TooFewDomains { need: 3, have: 2, nodes: 2, full: 0 },
        AdminRefusal::PlacementOutdated,
        AdminRefusal::OutcomeUnknown,
        AdminRefusal::OtherProcess {
            name: name(),
            node: NodeId(2),
            known: name(),
            address: name(),
            up: true,
        },
        AdminRefusal::OtherCluster { node: NodeId(2), said: None, cluster: ClusterId(1) },
        AdminRefusal::ShrinkClone { name: name(), parent: name() },
        AdminRefusal::JobRuns { name: name(), job: "j1".into(), kind: name() },
    ];
    for r in &all {
        assert!(codes.insert(r.code()), "{r:?} must have a unique code");
        assert!(!r.what().is_empty() && !r.cause().is_empty() && !r.fix().is_empty() && r.exit() > 0);
    }
    let in_use =
        AdminRefusal::InUse { name: name(), node: NodeId(3), node_name: "n3".into(), epoch: Epoch(41) };
    assert_eq!(
        (in_use.code(), in_use.what(), in_use.exit()),
        (all[18].code(), all[18].what(), all[18].exit())
    );
    assert!(!in_use.fix().contains("--force"), "resize has no --force option");
    assert!(all[18].fix().contains("blockctl volume delete x --force=REASON"));
    let setting = Setting::parse("down_out", "1s").unwrap_err().fix();
    assert_eq!(setting, "blockctl cluster config set down_out=5s");
    let typed = setting.rsplit('=').next().unwrap();
    assert_eq!(
        Setting::parse("down_out", typed),
        Ok(Setting::DownOut(5_000)),
        "the remedy is a valid setting"
    );
    let drive = AdminRefusal::StrangerDrive { drive: DriveId(0xab_cdef) };
    assert_eq!(
        drive.fix(),
        "blockctl drive drain 0000000000abcdef, drive remove 0000000000abcdef, then drive add --force=REASON"
    );
    assert_eq!(all[18].what(), "Volume x is attached on node n3 (epoch 41)");
    assert_eq!(all[22].what(), "3 copies need 3 nodes with a usable drive; available: 2");
}

#[test]
fn the_event_log_and_response_cache_are_bounded() {
    let mut world = World::with_nodes(1);
    let mut state = world.state.clone();
    let mut index = world.index;
    for i in 0..(meta::event::EVENTS_MAX as u64 + 5) {
        index += 1;
        let op = Op::SettingSet { setting: Setting::DownOut(60_000 + i) };
        let request = Some(proto::RequestId(u128::from(i)));
        let outcome = state.apply(proto::LogIndex(index), &Command { at_ms: i, request, op });
        assert!(
            outcome.changes.len() <= 7,
            "only the header, settings, and rotated event and response rows change"
        );
    }
    assert_eq!(state.events().len(), meta::event::EVENTS_MAX);
    world.state = state;
    world.state.check();
    let loaded = meta::MetaState::load(world.state.rows()).unwrap();
    assert!(loaded == world.state);
}

/// Checks that the bugs seeded for the simulator really disable the rules that they are named after.
#[cfg(feature = "bugs")]
#[test]
fn seeded_bugs_disable_their_rule() {
    for (old_configuration, old_epoch) in [(true, false), (false, true)] {
        let (mut world, _, branch) = World::with_volume(3, MIB);
        let attachment = world.guest(branch, 1);
        let config = world.config(branch, 0);
        let drop3 = to(&config, 0, ChangeCause::Silent, drive_of(3), Stale);
        let epoch = if old_epoch { Epoch(1) } else { attachment.epoch };
        if old_configuration {
            let same = change(&config, 0, ChangeCause::Withdrawn, |_, s| Some(s));
            propose(&mut world, branch, attachment.epoch, vec![same]);
        }
        let before = world.config(branch, 0);
        assert_eq!(propose(&mut world, branch, epoch, vec![drop3.clone()]), before, "the rule holds");
        let bugs = meta::Bugs {
            apply_old_configuration: old_configuration,
            apply_old_epoch: old_epoch,
            ..meta::Bugs::default()
        };
        world.state.set_bugs(bugs);
        let after = propose(&mut world, branch, epoch, vec![drop3]);
        assert_eq!(states(&after), vec![InSync, InSync, Stale], "the seeded bug lets the change through");
    }
}
