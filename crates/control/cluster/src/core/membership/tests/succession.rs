//! Which new process may take the place of a node's previous one.
//!
//! The tests use a `Fleet`: one leader and fake nodes, on simulated time.

use crate::ServiceEvent;
use crate::testing::fleet::Fleet;
use errors::ErrorCode;
use proto::{NodeId, Span};
use schema::v1::{RegisterRequest, RegistrationAttempt as Attempt};

/// The address at which node 3 is registered.
const OLD: &str = "h3:1";
const NEW: &str = "elsewhere:1";
const WAIT: Result<(), ErrorCode> = Err(ErrorCode::NODE_RUNNING);
const CLONE: Result<(), ErrorCode> = Err(ErrorCode::HOST_IS_CLONE);

fn request(address: &str, attempt: Attempt) -> RegisterRequest {
    RegisterRequest {
        node: 3,
        data_address: address.into(),
        process: 9,
        attempt: attempt.into(),
        ..Default::default()
    }
}

fn admit(fleet: &mut Fleet, request: RegisterRequest) -> Result<(), ErrorCode> {
    fleet.event(ServiceEvent::Wake);
    fleet.service.admit_process(&fleet.state, &request, None).map_err(|refusal| refusal.code())
}

fn warns(fleet: &mut Fleet) -> bool {
    fleet.health_codes().iter().any(|code| code == "HOST_CLONE_REFUSED")
}

#[test]
fn a_process_that_overlaps_a_living_one_is_a_clone_even_across_an_election() {
    for address in [OLD, NEW] {
        let mut fleet = Fleet::new(3);
        assert_eq!(admit(&mut fleet, request(address, Attempt::First)), WAIT);
        fleet.change_leader();
        assert_eq!(admit(&mut fleet, request(address, Attempt::Deferred)), WAIT);
        assert!(!warns(&mut fleet));
        fleet.run(Span::secs(5));
        assert_eq!(admit(&mut fleet, request(address, Attempt::Deferred)), CLONE);
        assert!(warns(&mut fleet));
        assert_eq!(
            admit(&mut fleet, request(OLD, Attempt::Unspecified)),
            Ok(()),
            "the original adds a drive"
        );
        fleet.run(Span::secs(11));
        assert!(!warns(&mut fleet), "the clone is off");
    }
}

#[test]
fn a_known_clone_stays_out_while_the_original_is_down() {
    let mut fleet = Fleet::new(3);
    fleet.kill_until_down(3, 5);
    assert_eq!(admit(&mut fleet, request(NEW, Attempt::Clone)), CLONE);
    assert_eq!(admit(&mut fleet, request(OLD, Attempt::First)), Ok(()));
}

#[test]
fn a_restart_is_admitted_at_once_unless_the_old_process_may_be_looking_for_a_new_leader() {
    let mut fleet = Fleet::new(3);
    fleet.kill(3);
    assert_eq!(admit(&mut fleet, request(OLD, Attempt::First)), Ok(()));
    fleet.change_leader();
    assert_eq!(admit(&mut fleet, request(OLD, Attempt::First)), WAIT);
    fleet.run(Span::secs(4));
    assert!(!fleet.state.node_down(NodeId(3)), "the wait is not held against the host");
    assert_eq!(admit(&mut fleet, request(OLD, Attempt::Deferred)), Ok(()));
}

#[test]
fn a_restart_that_overtakes_the_end_of_the_old_connection_waits_only_for_that() {
    let mut fleet = Fleet::new(3);
    assert_eq!(admit(&mut fleet, request(OLD, Attempt::First)), WAIT);
    fleet.kill(3);
    assert_eq!(admit(&mut fleet, request(OLD, Attempt::Deferred)), Ok(()));
}

#[test]
fn a_new_address_is_admitted_once_the_old_process_is_silent() {
    let mut fleet = Fleet::new(3);
    fleet.kill(3);
    fleet.change_leader();
    assert_eq!(admit(&mut fleet, request(NEW, Attempt::First)), WAIT);
    fleet.run(Span::secs(5));
    fleet.until("down", 30, |fleet| fleet.state.node_down(NodeId(3)));
    let same_number = RegisterRequest { process: 1, ..request(NEW, Attempt::First) };
    assert_eq!(admit(&mut fleet, same_number), Err(ErrorCode::NODE_ID_IN_USE));
    assert_eq!(admit(&mut fleet, request(NEW, Attempt::Deferred)), Ok(()));
    assert_eq!(admit(&mut fleet, request(OLD, Attempt::First)), WAIT, "two hosts start at the same time");
}

#[test]
fn a_node_that_only_its_peers_reach_keeps_its_place() {
    let mut fleet = Fleet::new(3);
    fleet.kill_until_down(3, 5);
    fleet.service.core.liveness.heartbeats.get_mut(&NodeId(1)).unwrap().reaches.insert(NodeId(3));
    assert_eq!(admit(&mut fleet, request(NEW, Attempt::First)), WAIT);
    let same_host = RegisterRequest { has_peers: true, ..request(NEW, Attempt::Deferred) };
    assert_eq!(admit(&mut fleet, same_host), Ok(()));
}

#[test]
fn a_process_without_its_address_is_never_admitted_but_learns_that_it_is_a_clone() {
    let mut fleet = Fleet::new(3);
    assert_eq!(admit(&mut fleet, request(OLD, Attempt::Unbound)), WAIT);
    fleet.run(Span::secs(5));
    assert_eq!(admit(&mut fleet, request(OLD, Attempt::Unbound)), CLONE);
    let mut checks = Vec::new();
    fleet.service.core.clone_checks(&fleet.state, &mut checks);
    assert!(!checks[0].text.contains(OLD), "the warning must not point at the original");

    fleet.kill_until_down(3, 5);
    for node in [3, 99] {
        assert_eq!(admit(&mut fleet, RegisterRequest { node, ..request(OLD, Attempt::Unbound) }), WAIT);
    }
}

#[test]
fn a_host_whose_metad_runs_keeps_its_place_while_its_blockd_is_stopped() {
    let mut fleet = Fleet::new(3);
    fleet.kill_until_down(3, 5);
    fleet.run(Span::secs(5));
    for (boot, expected) in [(2, CLONE), (1, Ok(()))] {
        let moved = RegisterRequest { boot_id: vec![boot; 16], ..request(NEW, Attempt::First) };
        let verdict = fleet.service.admit_process(&fleet.state, &moved, Some([1; 16]));
        assert_eq!(verdict.map_err(|refusal| refusal.code()), expected);
    }
}
