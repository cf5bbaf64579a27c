//! A restarted leader compares the drives with its metadata. The tests play node 1.
//!
//! The tests apply commands to a `World`: the replicated state, checked against its stored rows.

use crate::core::recovery::tests::restore::inventory_of;
use crate::stored::Propose;
use crate::testing::{MIB, World, drive_of, to};
use crate::{MetaState, Service, ServiceEffect, ServiceEvent, Token};
use proto::control::{ChangeCause, MetaRequest, MetaResponse, WatchUpdate};
use proto::{Epoch, MemberState, MountId, NodeId, ProcessNumber, Time};

fn handle(service: &mut Service, state: &MetaState, event: ServiceEvent) -> Vec<ServiceEffect> {
    service.handle(Time::ZERO, 2_000_000, state, event);
    std::iter::from_fn(|| service.poll()).collect()
}

fn restart(state: &MetaState) -> Service {
    let mut service = Service::restarted(state);
    handle(&mut service, state, ServiceEvent::BecameLeader);
    service
}

fn from_node(request: MetaRequest) -> ServiceEvent {
    ServiceEvent::Node { from: NodeId(1), token: Token(1), request }
}

/// Returns the report of a drive that is up to date with `truth`.
fn report(truth: &MetaState) -> ServiceEvent {
    report_part(truth, 1, 0, 1)
}

fn report_part(truth: &MetaState, scan: u32, part: u32, parts: u32) -> ServiceEvent {
    from_node(MetaRequest::Inventory {
        node: NodeId(1),
        drive: drive_of(1),
        min_epoch: truth.first_epoch(),
        mounts: vec![MountId(1)],
        scan,
        part,
        parts,
        branches: inventory_of(truth, drive_of(1)),
    })
}

/// Asserts that the drive passes with the metadata after `change`, and stops a leader that has the metadata before it.
#[track_caller]
fn assert_evidence<T>(mut world: World, expected: &str, change: impl FnOnce(&mut World) -> T) {
    let old = world.state.clone();
    change(&mut world);
    let mut current = restart(&world.state);
    handle(&mut current, &world.state, report(&world.state));
    assert_eq!(current.rollback_evidence(), None);

    let mut outdated = restart(&old);
    handle(&mut outdated, &old, report(&world.state));
    let evidence = outdated.rollback_evidence().expect("the rollback is found");
    assert!(evidence.contains(expected), "{evidence}");
    handle(&mut outdated, &old, ServiceEvent::BecameLeader);
    assert!(!outdated.is_leader());
}

#[test]
fn an_unknown_branch_is_evidence() {
    assert_evidence(World::with_nodes(3), "the creation", |world| world.volume("v", 16 * MIB, &[1, 2, 3]));
}

#[test]
fn an_unknown_incarnation_is_evidence() {
    let mut world = World::with_nodes(4);
    let (_, branch) = world.volume("v", 16 * MIB, &[2, 3, 4]);
    world.guest(branch, 2);
    assert_evidence(world, "a new copy", |world| assert!(world.place(branch, 0, 1, Some(drive_of(4)))));
}

#[test]
fn a_higher_epoch_is_evidence() {
    let (world, _, branch) = World::with_volume(3, 16 * MIB);
    assert_evidence(world, "an attachment", |world| world.guest(branch, 1));
}

#[test]
fn a_newer_retention_list_is_evidence() {
    let (world, volume, _) = World::with_volume(3, 16 * MIB);
    assert_evidence(world, "the snapshots", |world| world.snapshot(volume, "s").expect("it is sealed"));
}

#[test]
fn a_higher_configuration_number_is_evidence() {
    let (mut world, _, branch) = World::with_volume(3, 16 * MIB);
    world.guest(branch, 1);
    assert_evidence(world, "the in-sync copies", |world| world.set_member(branch, 0, 3, MemberState::Stale));
}

#[test]
fn a_list_from_after_the_election_is_evidence_unless_a_deposed_leader_may_have_sent_it() {
    for is_pending in [true, false] {
        let (mut world, volume, _) = World::with_volume(3, 16 * MIB);
        let mut service = restart(&world.state);
        world.snapshot(volume, "s").expect("it is sealed");
        if !is_pending {
            world.ack_lists();
        }
        handle(&mut service, &world.state, report(&world.state));
        assert_eq!(service.rollback_evidence().is_none(), is_pending);
    }
}

#[test]
fn a_drive_is_asked_at_once_and_gets_its_lists_when_it_has_passed() {
    let (mut world, volume, _) = World::with_volume(3, 16 * MIB);
    world.snapshot(volume, "s").expect("it is sealed");
    let mut service = restart(&world.state);
    let is_order = |e: &ServiceEffect| {
        matches!(e, ServiceEffect::Push { update: WatchUpdate::ReportInventory { .. }, .. })
    };
    let is_list =
        |e: &ServiceEffect| matches!(e, ServiceEffect::Push { update: WatchUpdate::Retention { .. }, .. });
    let opened = ServiceEvent::WatchOpened { node: NodeId(1), process: ProcessNumber(1) };
    let effects = handle(&mut service, &world.state, opened);
    assert!(effects.iter().any(is_order) && !effects.iter().any(is_list));
    // Parts of different scans may omit the replica that has the evidence.
    for (scan, part, has_passed) in [(1, 0, false), (2, 1, false), (2, 0, true)] {
        let effects = handle(&mut service, &world.state, report_part(&world.state, scan, part, 2));
        assert_eq!(effects.iter().any(is_list), has_passed);
    }
}

#[test]
fn only_a_session_that_agrees_with_the_metadata_marks_a_replica_stale_before_any_report() {
    let (mut world, _, branch) = World::with_volume(3, 16 * MIB);
    let epoch = world.guest(branch, 1).epoch;
    let mut service = restart(&world.state);
    let mut propose = |epoch| {
        let change =
            to(&world.config(branch, 0), 0, ChangeCause::Disconnected, drive_of(3), MemberState::Stale);
        let request = MetaRequest::Propose { branch, epoch, changes: vec![change], baselines: None };
        handle(&mut service, &world.state, from_node(request)).remove(0)
    };
    let held = ServiceEffect::RespondToNode { token: Token(1), response: MetaResponse::Unavailable };
    assert_eq!(propose(Epoch(epoch.0 + 1)), held);
    let ServiceEffect::Propose { command, .. } = propose(epoch) else { panic!("the request was held") };
    assert!(command.op.is::<Propose>());
}
