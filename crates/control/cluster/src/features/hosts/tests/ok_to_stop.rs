//! `host ok-to-stop`, which reports how stopping a node would affect each volume, and `volume accept-impact`.

use crate::core::membership::tests::maintenance::set_maintenance;
use crate::testing::done;
use crate::testing::fleet::{Fleet, Purpose, drive};
use crate::testing::requests::{accept_loss_request, min_in_sync_request};
use errors::ErrorCode;
use proto::control::MetaRequest;
use proto::{BranchId, NodeId, Span};
use schema::rpc;
use schema::v1::{self, ImpactKind};

/// Returns the volume, the number of chunks and the kind of each impact of stopping node `n`.
fn impacts(fleet: &mut Fleet, n: u32) -> Vec<(String, u32, ImpactKind)> {
    fleet
        .check_stop(n)
        .losses
        .into_iter()
        .map(|loss| (loss.volume.clone(), loss.chunks, loss.kind()))
        .collect()
}
/// Returns the expected impact on both chunks of volume `v`.
fn impact(what: ImpactKind) -> Vec<(String, u32, ImpactKind)> {
    vec![("v".into(), 2, what)]
}
/// Has exactly the given nodes report their replicas of `branch` as in doubt.
fn set_in_doubt(fleet: &mut Fleet, nodes: &[u32], branch: BranchId) {
    for (n, node) in &mut fleet.nodes {
        node.in_doubt = if nodes.contains(&n.0) { vec![branch] } else { vec![] };
    }
    fleet.run(Span::secs(1));
}

#[test]
fn only_one_of_three_replica_nodes_can_be_stopped() {
    let (mut fleet, branch) = Fleet::with_volume(4, 32);
    let idle =
        (1..=4).find(|n| fleet.replicas_on_node(branch, *n) == 0).expect("three of four hosts have copies");
    let [a, b, c] = [1, 2, 3].map(|i| (idle + i - 1) % 4 + 1);
    fleet.guest(a, branch);
    for n in 1..=4 {
        assert_eq!(impacts(&mut fleet, n), vec![]);
    }
    assert_eq!((fleet.check_stop(a).guests, fleet.check_stop(b).guests), (vec!["v".into()], vec![]));
    fleet.kill(b);
    // A node without a heartbeat for two seconds counts as absent, even before it is marked down.
    fleet.run(Span::millis(2000));
    fleet.run(Span::secs(1));
    assert_eq!(impacts(&mut fleet, c), impact(ImpactKind::BelowMin));
    assert_eq!((impacts(&mut fleet, b), fleet.check_stop(b).up), (vec![], false), "the host is already down");
    assert_eq!(impacts(&mut fleet, idle), vec![], "the host has no copies");
    fleet.kill(c);
    fleet.run(Span::secs(3));
    assert_eq!(impacts(&mut fleet, a), impact(ImpactKind::Unavailable));
    // One node is back and is being resynced. Writes wait for that resync.
    fleet.resync_stalled = true;
    fleet.start(b);
    fleet.run(Span::secs(2));
    assert_eq!(impacts(&mut fleet, b), impact(ImpactKind::ResyncInterrupted));
    fleet.resync_stalled = false;
    fleet.start(c);
    fleet.until_healthy("v", 30);
    fleet.run(Span::secs(1));
    assert_eq!(impacts(&mut fleet, b), vec![]);
}

#[test]
fn missing_or_outdated_reports_never_permit_a_stop() {
    let (mut fleet, _) = Fleet::with_guest(3, 32);
    fleet.change_leader();
    assert_eq!(impacts(&mut fleet, 1), impact(ImpactKind::Unavailable), "the new leader has no heartbeats");
    fleet.run(Span::secs(1));
    assert_eq!(impacts(&mut fleet, 1), vec![]);
    fleet.kill(2);
    assert_eq!(impacts(&mut fleet, 1), impact(ImpactKind::BelowMin), "host 2 has only just exited");
}

#[test]
fn another_node_in_maintenance_counts_as_stopped() {
    let (mut fleet, _) = Fleet::with_guest(3, 32);
    set_maintenance(&mut fleet, 2, true);
    assert_eq!((impacts(&mut fleet, 2), impacts(&mut fleet, 3)), (vec![], impact(ImpactKind::BelowMin)));
}

#[test]
fn the_resync_of_the_previous_node_must_finish_even_if_one_copy_is_enough() {
    let (mut fleet, _) = Fleet::with_guest(3, 32);
    fleet.admin(min_in_sync_request("v", 1)).expect("the minimum is valid");
    fleet.kill_until_down(2, 5);
    fleet.run(Span::secs(2));
    fleet.resync_stalled = true;
    fleet.start(2);
    fleet.run(Span::secs(2));
    assert_eq!(impacts(&mut fleet, 3), impact(ImpactKind::ResyncPending));
    fleet.resync_stalled = false;
    fleet.until_healthy("v", 30);
    assert_eq!(impacts(&mut fleet, 3), vec![]);
}

#[test]
fn replicas_in_doubt_do_not_count_as_redundancy() {
    let (mut fleet, branch) = Fleet::with_volume(3, 32);
    set_in_doubt(&mut fleet, &[2], branch);
    assert_eq!(impacts(&mut fleet, 1), impact(ImpactKind::BelowMin), "only one trusted copy would remain");
    assert_eq!(impacts(&mut fleet, 2), vec![], "two trusted copies remain");
    set_in_doubt(&mut fleet, &[2, 3], branch);
    assert_eq!(impacts(&mut fleet, 1), impact(ImpactKind::InDoubt));
    assert_eq!(impacts(&mut fleet, 2), impact(ImpactKind::ResyncInterrupted));
    set_in_doubt(&mut fleet, &[1, 2, 3], branch);
    assert_eq!(
        impacts(&mut fleet, 1),
        impact(ImpactKind::InDoubt),
        "after all copies lost power, all are needed"
    );
    set_in_doubt(&mut fleet, &[], branch);
    assert_eq!(impacts(&mut fleet, 1), vec![]);
}

#[test]
fn a_single_copy_is_lost_with_its_node() {
    let mut fleet = Fleet::new(3);
    let create = v1::CreateVolumeRequest {
        name: "v".into(),
        size: 32 << 20,
        chunk_bytes: 1 << 24,
        copies: 1,
        near: 2,
        ..Default::default()
    };
    fleet.call(rpc::CreateVolume, create).expect("created");
    fleet.settle(20);
    assert_eq!(impacts(&mut fleet, 2), impact(ImpactKind::Unavailable));
    assert_eq!(impacts(&mut fleet, 1), vec![]);
    fleet.node_mut(2).failed = true;
    fleet.until("down", 5, |fleet| fleet.state.drives_down() == vec![drive(2)]);
    assert_eq!(impacts(&mut fleet, 2), vec![], "an unavailable volume is not reported again");
}

#[test]
fn accepting_a_loss_needs_a_blocked_recovery_and_applies_once() {
    let (mut fleet, branch) = Fleet::with_volume(3, 32);
    let accept = |fleet: &mut Fleet| fleet.admin(accept_loss_request("v"));
    let accepted = |fleet: &Fleet| fleet.state.branches()[&branch].loss_accepted;
    assert_eq!(accept(&mut fleet).unwrap_err().code(), ErrorCode::NO_LOSS_TO_ACCEPT, "the volume is healthy");
    set_in_doubt(&mut fleet, &[1, 2, 3], branch);
    assert_eq!(
        accept(&mut fleet).unwrap_err().code(),
        ErrorCode::NO_LOSS_TO_ACCEPT,
        "all copies are reachable"
    );
    fleet.kill(3);
    fleet.run(Span::secs(3));
    assert_eq!((accept(&mut fleet), accepted(&fleet)), (done(), true));
    // The acceptance outlives a session that gives up. The next session recovers with the loss and consumes
    // it.
    fleet.guest(1, branch);
    let epoch = fleet.state.branches()[&branch].epoch;
    fleet.send(NodeId(1), Purpose::Other, MetaRequest::Detach { branch, epoch, clean: false });
    assert!(accepted(&fleet));
    fleet.guest(1, branch);
    let epoch = fleet.state.branches()[&branch].epoch;
    fleet.send(NodeId(1), Purpose::Other, MetaRequest::WritesLost { branch, epoch });
    assert!(!accepted(&fleet));
    // A session that recovers without a loss consumes the acceptance too, so that it cannot cover a later
    // loss.
    fleet.send(NodeId(1), Purpose::Other, MetaRequest::Detach { branch, epoch, clean: false });
    assert_eq!(accept(&mut fleet), done());
    fleet.guest(1, branch);
    fleet.run(Span::secs(2));
    assert!(!accepted(&fleet));
}
