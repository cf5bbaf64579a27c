//! Join tokens, revocation across a restore, the callers of events, and the clock that renewals rely on.

use crate::features::access;
use crate::stored::applicant::Daemon;
use crate::stored::enrollment::Enrolled;
use crate::stored::{
    Applicant, Balance, Enroll, EnrolledMetad, Enrollment, HostRemove, JoinTokenCreate, JoinTokensCancel,
    MetadRemove, NodeApplicant, NodeDrain, NodeRemove, NodeRevoke, Requester, StoredAuthority, Tick, User,
    UserCreate, UserDelete,
};
use crate::testing::World;
use crate::{AdminRefusal, AdminResponse, Command, Op};
use proto::{LogIndex, NodeId, ProcessNumber, PublicKeyId};
use schema::roles::{Rights, Role};

const HOUR_MS: u64 = 3_600_000;

fn create_token(world: &mut World, token: u8) {
    let op = JoinTokenCreate { hash: vec![token; 32], ttl_ms: HOUR_MS, node_only: true };
    world.admin(op).expect("the token is created");
}

fn enroll(token: u8, key: u128, id: Option<NodeId>) -> Op {
    let name = format!("host-{key}");
    let address = "10.0.0.9:1".into();
    let node = NodeApplicant { id, name, zone: String::new(), address, process: ProcessNumber(1) };
    let applicant = Applicant { daemon: Some(Daemon::Node(node)) };
    Enroll { token: vec![token; 32], key: PublicKeyId(key), applicant }.into()
}

fn enrolled(key: u128, node: NodeId) -> AdminResponse {
    AdminResponse::of(&Enrollment { key: PublicKeyId(key), enrolled: Some(Enrolled::Node(node)) })
}

#[test]
fn a_token_expires_by_either_clock() {
    let mut world = World::with_nodes(1);
    world.at_ms += 10 * HOUR_MS;
    create_token(&mut world, 1);
    // The cluster is off for an hour.
    world.at_ms += HOUR_MS;
    world.stopped_ms = HOUR_MS;
    assert_eq!(world.admin(enroll(1, 7, None)), Err(AdminRefusal::BadToken));
    create_token(&mut world, 2);
    // An hour passes, and the wall clock is set back by as much.
    world.stopped_ms = 0;
    assert_eq!(world.admin(enroll(2, 7, None)), Err(AdminRefusal::BadToken));
    create_token(&mut world, 3);
    assert_eq!(world.admin(enroll(3, 7, None)), Ok(enrolled(7, NodeId(2))));
    assert_eq!(world.admin(enroll(3, 8, None)), Err(AdminRefusal::BadToken));
}

#[test]
fn unused_tokens_are_cancelled_when_someone_loses_the_right_to_create_them() {
    let create = |name: &str, role, replace| UserCreate {
        name: name.into(),
        user: User {
            role,
            key: PublicKeyId(1),
            issuer: PublicKeyId(0),
            expires_ms: 0,
            endpoints: Vec::new(),
        },
        replace,
    };
    for (op, cancels) in [
        (Op::from(JoinTokensCancel {}), true),
        (UserDelete { name: "ann".into() }.into(), true),
        (create("ann", Rights::cluster(Role::Nbd), true).into(), true),
        (NodeRevoke { name: "node-1".into() }.into(), true),
        (UserDelete { name: "vm".into() }.into(), false),
        (create("bob", Rights::cluster(Role::Admin), false).into(), false),
    ] {
        let mut world = World::with_nodes(1);
        world.admin(create("ann", Rights::cluster(Role::Admin), false)).unwrap();
        world.admin(create("vm", Rights::cluster(Role::Nbd), false)).unwrap();
        create_token(&mut world, 1);
        world.admin(op.clone()).unwrap();
        assert_eq!(
            world.admin(enroll(1, 7, None)).err(),
            cancels.then_some(AdminRefusal::BadToken),
            "{op:?}"
        );
    }
}

/// Returns a cluster with one running node, and with metad 1 on the host `name`.
fn with_metad_on(name: &str) -> World {
    let mut world = World::with_nodes(1);
    let metad = EnrolledMetad { name: name.into(), ..Default::default() };
    access::found(&mut world.state, 1, metad, StoredAuthority::default());
    world.install(world.state.clone());
    world
}

#[test]
fn a_metad_stays_if_its_node_cannot_be_removed() {
    let mut world = with_metad_on("node-1");
    let remove = HostRemove { name: "node-1".into(), node: Some(NodeId(1)), metad: Some(1) };
    assert_eq!(world.admin(remove), Err(AdminRefusal::NodeUp { name: "node-1".into() }));
    assert_eq!(world.state.access().metads()[&1].departure, None);
}

#[test]
fn a_revoked_host_loses_the_tokens_that_it_creates_while_its_metad_leaves() {
    for (host, word) in [("node-1", "n1"), ("witness", "witness")] {
        let mut world = with_metad_on(host);
        world.admin(NodeRevoke { name: word.into() }).unwrap();
        world.admin(HostRemove { name: host.into(), node: None, metad: Some(1) }).unwrap();
        create_token(&mut world, 1);
        world.admin(MetadRemove { id: 1 }).unwrap();
        assert_eq!(world.admin(enroll(1, 7, None)), Err(AdminRefusal::BadToken));
    }
}

#[test]
fn a_node_that_is_removed_after_a_restore_cannot_rejoin() {
    let mut world = World::with_nodes(1);
    world.install(world.state.clone().restored(world.at_ms));
    let node = NodeId(2);
    create_token(&mut world, 1);
    assert_eq!(world.admin(enroll(1, 7, Some(node))), Ok(enrolled(7, node)));
    world.admin(NodeRemove { node }).unwrap();
    assert!(!access::may_rejoin(&world.state, node) && access::may_rejoin(&world.state, NodeId(3)));
    assert_eq!(world.admin(enroll(1, 7, Some(node))), Err(AdminRefusal::BadToken));
}

#[test]
fn every_change_is_logged_with_its_caller() {
    let World { mut state, index, at_ms, .. } = World::with_nodes(1);
    let changes: [(Op, &str); 2] = [
        (NodeDrain { node: NodeId(1), drain: true }.into(), "Draining host node-1"),
        (Balance {}.into(), "Requested a balance job"),
    ];
    for (index, (op, text)) in (index + 1..).zip(changes) {
        let name = format!("user/{index}");
        let caller = Some(Requester { name: Some(name.clone()), ..Default::default() });
        state.apply(LogIndex(index), &Command { at_ms, uptime_ms: at_ms, request: None, caller, op });
        let event = state.events().values().find(|event| event.caller == name).unwrap();
        assert_eq!(event.text, text);
    }
}

#[test]
fn the_clock_is_not_steady_until_an_hour_after_a_jump() {
    let mut world = World::with_nodes(1);
    let jump_ms = 300 * 24 * HOUR_MS;
    assert!(world.state.is_clock_steady(world.at_ms + 60_000));
    assert!(!world.state.is_clock_steady(world.at_ms + jump_ms), "no command has recorded the jump yet");
    world.at_ms += jump_ms;
    world.stopped_ms = jump_ms;
    world.internal(Tick {});
    assert!(!world.state.is_clock_steady(world.at_ms));
    world.at_ms += HOUR_MS;
    world.internal(Tick {});
    assert!(world.state.is_clock_steady(world.at_ms));
}
