//! Join tokens, revocation across a restore, the callers of events, and the clock that renewals rely on.

use crate::features::access::{self, AccessOp, Applicant, Enrolled, User};
use crate::testing::World;
use crate::{AdminRefusal, AdminResponse, Command, Op};
use proto::{LogIndex, NodeId, ProcessNumber};
use schema::roles::{Rights, Role};

const HOUR_MS: u64 = 3_600_000;

fn create_token(world: &mut World, token: u8) {
    let op = AccessOp::TokenCreate { hash: [token; 32], ttl_ms: HOUR_MS, node_only: true };
    world.admin(Op::Access(op)).expect("the token is created");
}

fn enroll(token: u8, key: u128, id: Option<NodeId>) -> Op {
    let name = format!("host-{key}");
    let address = "10.0.0.9:1".into();
    let applicant = Applicant::Node { id, name, zone: String::new(), address, process: ProcessNumber(1) };
    Op::Access(AccessOp::Enroll { token: [token; 32], key, applicant })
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
    assert_eq!(world.admin(enroll(3, 7, None)), Ok(AdminResponse::Enrolled(Enrolled::Node(NodeId(2)))));
    assert_eq!(world.admin(enroll(3, 8, None)), Err(AdminRefusal::BadToken));
}

#[test]
fn unused_tokens_are_cancelled_when_someone_loses_the_right_to_create_them() {
    let create = |name: &str, role, replace| AccessOp::UserCreate {
        name: name.into(),
        user: User { role, key: 1, issuer: 0, expires_ms: 0 },
        replace,
    };
    for (op, cancels) in [
        (AccessOp::TokensCancel, true),
        (AccessOp::UserDelete { name: "ann".into() }, true),
        (create("ann", Rights::cluster(Role::Nbd), true), true),
        (AccessOp::NodeRevoke { name: "node-1".into() }, true),
        (AccessOp::UserDelete { name: "vm".into() }, false),
        (create("bob", Rights::cluster(Role::Admin), false), false),
    ] {
        let mut world = World::with_nodes(1);
        world.admin(Op::Access(create("ann", Rights::cluster(Role::Admin), false))).unwrap();
        world.admin(Op::Access(create("vm", Rights::cluster(Role::Nbd), false))).unwrap();
        create_token(&mut world, 1);
        world.admin(Op::Access(op.clone())).unwrap();
        assert_eq!(
            world.admin(enroll(1, 7, None)).err(),
            cancels.then_some(AdminRefusal::BadToken),
            "{op:?}"
        );
    }
}

#[test]
fn a_node_that_is_removed_after_a_restore_cannot_rejoin() {
    let mut world = World::with_nodes(1);
    world.state = world.state.restored(world.at_ms);
    world.rows = world.state.rows().map(|row| ((row.table, row.key), row.value)).collect();
    world.index = world.state.header().applied.0;
    let node = NodeId(2);
    create_token(&mut world, 1);
    assert_eq!(world.admin(enroll(1, 7, Some(node))), Ok(AdminResponse::Enrolled(Enrolled::Node(node))));
    world.admin(Op::NodeRemove { node }).unwrap();
    assert!(!access::may_rejoin(&world.state, node) && access::may_rejoin(&world.state, NodeId(3)));
    assert_eq!(world.admin(enroll(1, 7, Some(node))), Err(AdminRefusal::BadToken));
}

#[test]
fn every_change_is_logged_with_its_caller() {
    let World { mut state, index, at_ms, .. } = World::with_nodes(1);
    let changes = [
        (Op::NodeDrain { node: NodeId(1), drain: true }, "Draining node node-1"),
        (Op::Balance, "Requested a balance job"),
    ];
    for (index, (op, text)) in (index + 1..).zip(changes) {
        let caller = Some(format!("user/{index}"));
        state.apply(
            LogIndex(index),
            &Command { at_ms, uptime_ms: at_ms, request: None, caller: caller.clone(), op },
        );
        let event = state.events().values().find(|event| event.caller == caller).unwrap();
        assert_eq!(event.kind.to_string(), text);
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
    world.internal(Op::Tick);
    assert!(!world.state.is_clock_steady(world.at_ms));
    world.at_ms += HOUR_MS;
    world.internal(Op::Tick);
    assert!(world.state.is_clock_steady(world.at_ms));
}
