//! Snapshot creation through the leader service: waiting for sessions to seal, timeouts, snapshot groups, and
//! the delivery of retention lists.
//!
//! The tests run the leader against fake nodes, with `Fleet`.
//!
//! See `docs/internals/consistency.md#snapshots`.

use crate::stored::{RetentionListsAcked, SealAbort, Sealed, SnapshotState};
use crate::testing::assert_refusal;
use crate::testing::fleet::{Fleet, Purpose, drive};
use crate::testing::message_of;
use crate::testing::requests::snapshot_name;
use crate::{AdminRefusal, AdminResponse, Op, Request, ServiceEvent, Token};
use errors::ErrorCode;
use proto::control::SessionKind;
use proto::{BranchId, Generation, NodeId, Span};
use schema::{rpc, v1};

fn name(text: &str) -> v1::SnapshotName {
    let (volume, snapshot) = text.split_once('@').expect("volume@snapshot");
    snapshot_name(volume, snapshot)
}

fn create(names: &[&str]) -> Request {
    let names = names.iter().copied().map(name).collect();
    Request::new(rpc::CreateSnapshots, v1::CreateSnapshotsRequest { names, ..Default::default() })
}

type AdminResult = Option<Result<AdminResponse, AdminRefusal>>;

/// Takes the response to an admin request, or returns `None` if the request is still waiting.
fn take_response(fleet: &mut Fleet, token: Token) -> AdminResult {
    fleet.admin_responses.remove(&token).map(|a| a.expect("the service is the leader"))
}

/// Returns the `volume@snapshot` names in a successful response, and checks that all are sealed.
fn sealed(response: AdminResult) -> Vec<String> {
    let all = message_of(rpc::CreateSnapshots, response.expect("the request is answered")).snapshots;
    all.into_iter().inspect(|s| assert!(s.sealed)).map(|s| s.full_name).collect()
}

/// Ends the session on node `n` with an unclean detach.
fn detach_uncleanly(fleet: &mut Fleet, n: u32, branch: BranchId) {
    let epoch = fleet.nodes[&NodeId(n)].sessions[&branch].epoch;
    fleet.node_mut(n).sessions.clear();
    let request = proto::control::MetaRequest::Detach { branch, epoch, clean: false };
    fleet.send(NodeId(n), Purpose::Other, request);
}

fn ms(n: u64) -> Span {
    Span::millis(n)
}

#[test]
fn a_volume_without_snapshots_causes_no_snapshot_traffic() {
    let (mut fleet, _) = Fleet::with_guest(5, 100);
    fleet.kill(3);
    fleet.run(Span::secs(5));
    fleet.start(3);
    fleet.run(Span::secs(30));
    assert!(fleet.nodes.values().all(|n| n.lists == 0 && n.views == 0));
    let new = |o: &&Op| o.is::<RetentionListsAcked>() || o.is::<Sealed>() || o.is::<SealAbort>();
    assert_eq!(fleet.log.iter().filter(new).count(), 0);
}

#[test]
fn the_response_follows_the_seal_and_drives_get_retention_lists() {
    let (mut fleet, branch) = Fleet::with_guest(3, 40);
    let token = fleet.begin(900, create(&["v@a"]));
    assert_eq!(take_response(&mut fleet, token), None, "the session has not sealed yet");
    fleet.run(ms(200));
    assert_eq!(sealed(take_response(&mut fleet, token)), ["v@a"]);
    fleet.run(ms(500));
    for n in 1..=3 {
        let node = &fleet.nodes[&NodeId(n)];
        assert_eq!(node.lists, 1, "each drive gets one list");
        let list = &node.kept[&branch];
        assert_eq!(
            (list.first_unsealed, list.head, list.retained.count()),
            (Generation(2), Generation(2), 1)
        );
    }
    assert_eq!(fleet.state.pending_retention_lists().count(), 0);
    // A retry gets the same response and creates nothing.
    let again = fleet.begin(900, create(&["v@a"]));
    assert_eq!(sealed(take_response(&mut fleet, again)), ["v@a"]);
    assert_eq!(fleet.state.snapshots().len(), 1);
    fleet.assert_idle(30);
}

#[test]
fn a_cleanly_detached_volume_is_sealed_without_a_session() {
    let (mut fleet, _) = Fleet::with_volume(3, 40);
    let token = fleet.begin(900, create(&["v@a"]));
    assert_eq!(sealed(take_response(&mut fleet, token)), ["v@a"], "at once");
}

#[test]
fn an_uncleanly_detached_volume_is_sealed_by_a_maintenance_session() {
    let (mut fleet, branch) = Fleet::with_guest(3, 40);
    detach_uncleanly(&mut fleet, 1, branch);
    let token = fleet.begin(900, create(&["v@a"]));
    let took = fleet.until("sealed", 5, |fleet| {
        fleet.state.snapshots().values().all(|s| s.state() == SnapshotState::Sealed)
    });
    assert!(took < Span::secs(1), "{took:?}");
    assert_eq!(sealed(take_response(&mut fleet, token)), ["v@a"]);
    fleet.settle(5);
    assert!(fleet.state.branches()[&branch].clean, "the maintenance session detaches cleanly");
}

#[test]
fn a_session_that_ends_during_a_seal_is_replaced_at_once() {
    let (mut fleet, branch) = Fleet::with_guest(3, 40);
    // The leader has only just examined this branch, and must not wait for its next periodic pass.
    fleet.seals_stalled = true;
    let token = fleet.begin(900, create(&["v@a"]));
    fleet.run(ms(50));
    detach_uncleanly(&mut fleet, 1, branch);
    fleet.seals_stalled = false;
    fleet.run(ms(100));
    assert_eq!(sealed(take_response(&mut fleet, token)), ["v@a"]);
}

#[test]
fn a_stalled_seal_is_aborted_after_five_seconds() {
    let (mut fleet, branch) = Fleet::with_guest(3, 40);
    fleet.seals_stalled = true;
    let token = fleet.begin(900, create(&["v@a"]));
    fleet.run(ms(4_800));
    assert_eq!(take_response(&mut fleet, token), None);
    fleet.run(ms(500));
    let aborted = AdminRefusal::SealAborted { names: vec!["v".into()] };
    assert_eq!(take_response(&mut fleet, token), Some(Err(aborted)));
    let row = &fleet.state.branches()[&branch];
    assert_eq!((row.generation, row.unsealed, row.sealing), (Generation(2), Generation(1), None));
    fleet.run(ms(200));
    let session = &fleet.nodes[&NodeId(1)].sessions[&branch];
    assert_eq!(session.views.sealing, None, "the session learns of the abort");
    // The session eventually finishes flushing the aborted generation.
    let epoch = session.epoch;
    let generation = Generation(1);
    for _ in 0..2 {
        let request = proto::control::MetaRequest::Sealed { branch, epoch, generation };
        fleet.send(NodeId(1), Purpose::Session(branch), request);
        fleet.run(ms(50));
        assert_eq!(fleet.state.branches()[&branch].unsealed, Generation(2));
    }
    fleet.seals_stalled = false;
    let token = fleet.begin(901, create(&["v@a"]));
    fleet.run(ms(200));
    assert_eq!(sealed(take_response(&mut fleet, token)), ["v@a"]);
}

#[test]
fn concurrent_snapshots_of_a_volume_are_sealed_in_turn() {
    let (mut fleet, _) = Fleet::with_guest(3, 40);
    let tokens: Vec<Token> =
        (0..4).map(|i| fleet.begin(900 + i, create(&[&format!("v@s{i}") as &str]))).collect();
    fleet.run(ms(1_000));
    for (i, token) in tokens.into_iter().enumerate() {
        assert_eq!(sealed(take_response(&mut fleet, token)), [format!("v@s{i}")]);
    }
    fleet.seals_stalled = true;
    let first = fleet.begin(910, create(&["v@x"]));
    fleet.run(ms(300));
    let second = fleet.begin(911, create(&["v@y"]));
    fleet.run(ms(5_500));
    assert!(matches!(take_response(&mut fleet, first), Some(Err(AdminRefusal::SealAborted { .. }))));
    assert_eq!(take_response(&mut fleet, second), None, "the second seal has its own timeout");
    fleet.seals_stalled = false;
    fleet.run(ms(300));
    assert_eq!(sealed(take_response(&mut fleet, second)), ["v@y"]);
}

#[test]
fn a_group_is_sealed_together_or_aborted_after_five_seconds() {
    let mut fleet = Fleet::new(4);
    let x = fleet.ready("x", 20);
    fleet.ready("y", 20);
    let z = fleet.ready("z", 20);
    fleet.guest(1, x);
    fleet.guest(2, z);
    fleet.run(Span::secs(1));
    let all = |s: &str| [format!("x@{s}"), format!("y@{s}"), format!("z@{s}")];
    let order = |fleet: &mut Fleet, id, s: &str| {
        let names = all(s);
        fleet.begin(id, create(&names.each_ref().map(String::as_str)))
    };
    let token = order(&mut fleet, 900, "a");
    fleet.run(ms(500));
    assert_eq!(sealed(take_response(&mut fleet, token)), all("a"));
    let groups: Vec<_> = fleet.state.snapshots().values().map(|s| s.group).collect();
    assert!(groups[0].is_some() && groups.iter().all(|g| *g == groups[0]));
    fleet.seals_stalled = true;
    let token = order(&mut fleet, 901, "b");
    let took =
        fleet.until("aborted", 7, |fleet| fleet.state.branches().values().all(|b| b.sealing.is_none()));
    assert!((ms(4_800)..=ms(5_200)).contains(&took), "{took:?}");
    let names = vec!["x".into(), "y".into(), "z".into()];
    assert_eq!(take_response(&mut fleet, token), Some(Err(AdminRefusal::SealAborted { names })));
    assert_eq!(fleet.log.iter().filter(|o| o.is::<SealAbort>()).count(), 1);
    assert_eq!(fleet.state.snapshots().len(), 3);
}

#[test]
fn deleting_a_volume_aborts_the_seal_of_its_group() {
    let mut fleet = Fleet::new(4);
    let x = fleet.ready("x", 20);
    let y = fleet.ready("y", 20);
    fleet.guest(1, x);
    fleet.guest(2, y);
    fleet.run(Span::secs(1));
    fleet.seals_stalled = true;
    let token = fleet.begin(900, create(&["x@a", "y@a"]));
    fleet.run(ms(100));
    assert!(fleet.state.branches()[&y].sealing.is_some());
    let delete = v1::DeleteVolumeRequest {
        name: "x".into(),
        force: "no".into(),
        with_snapshots: true,
        now: true,
        ..Default::default()
    };
    fleet.call(rpc::DeleteVolume, delete).expect("by force");
    fleet.seals_stalled = false;
    fleet.run(Span::secs(1));
    assert!(fleet.state.snapshots().is_empty(), "a group is sealed completely or not at all");
    assert!(matches!(take_response(&mut fleet, token), Some(Err(AdminRefusal::SealAborted { .. }))));
}

#[test]
fn a_group_waits_for_all_sessions_before_pausing_any_writes() {
    let mut fleet = Fleet::new(4);
    let x = fleet.ready("x", 20);
    let y = fleet.ready("y", 20);
    fleet.guest(1, x);
    fleet.attach(2, y, SessionKind::Guest, false);
    detach_uncleanly(&mut fleet, 2, y);
    let token = fleet.begin(900, create(&["x@a", "y@a"]));
    assert_eq!(fleet.state.snapshots().len(), 0, "x is not paused while y has no session");
    fleet.run(Span::secs(4));
    assert_eq!(sealed(take_response(&mut fleet, token)), ["x@a", "y@a"]);
    // If a session's node is unresponsive, the request is refused before any seal starts.
    fleet.kill(1);
    fleet.run(ms(1_500));
    let token = fleet.begin(901, create(&["x@b", "y@b"]));
    fleet.run(Span::secs(9));
    assert!(fleet.state.branches().values().all(|b| b.generation == Generation(2)));
    fleet.run(Span::secs(2));
    assert_refusal(take_response(&mut fleet, token).unwrap(), ErrorCode::GROUP_NOT_READY, "not ready: x\n");
}

#[test]
fn a_new_leader_resends_pending_lists_and_continues_seals() {
    let (mut fleet, _) = Fleet::with_guest(3, 40);
    fleet.updates_lost = true;
    let token = fleet.begin(900, create(&["v@a"]));
    fleet.run(ms(300));
    assert_eq!(sealed(take_response(&mut fleet, token)), ["v@a"]);
    assert_eq!(fleet.state.pending_retention_lists().count(), 3);
    fleet.seals_stalled = true;
    let token = fleet.begin(901, create(&["v@b"]));
    fleet.run(ms(300));
    fleet.event(ServiceEvent::LostLeader);
    assert_eq!(fleet.admin_responses.remove(&token), Some(Some(Err(AdminRefusal::OutcomeUnknown))));
    fleet.updates_lost = false;
    fleet.event(ServiceEvent::BecameLeader);
    fleet.run(ms(300));
    assert_eq!(fleet.state.pending_retention_lists().count(), 0, "the new leader resends the lists");
    // The client retries with the same request id.
    let token = fleet.begin(901, create(&["v@b"]));
    fleet.run(ms(300));
    assert_eq!(take_response(&mut fleet, token), None);
    fleet.seals_stalled = false;
    fleet.run(ms(300));
    assert_eq!(sealed(take_response(&mut fleet, token)), ["v@b"]);
    assert_eq!(fleet.state.snapshots().len(), 2);
}

#[test]
fn a_retention_list_is_resent_every_ten_seconds_and_when_a_watch_opens() {
    let (mut fleet, branch) = Fleet::with_volume(3, 40);
    fleet.updates_lost = true;
    fleet.begin(900, create(&["v@a"]));
    fleet.run(Span::secs(5));
    fleet.updates_lost = false;
    fleet.run(Span::secs(3));
    assert_eq!(fleet.state.pending_retention_lists().count(), 3);
    fleet.run(Span::secs(3));
    assert_eq!(fleet.state.pending_retention_lists().count(), 0);
    // A node that was down receives only the newest list when it returns.
    fleet.kill(3);
    for i in 0..5 {
        fleet.begin(910 + i, create(&[&format!("v@s{i}") as &str]));
    }
    fleet.run(Span::secs(60));
    assert_eq!(fleet.state.pending_retention_lists().map(|(d, ..)| d).collect::<Vec<_>>(), [drive(3)]);
    fleet.start(3);
    fleet.run(ms(300));
    assert_eq!(fleet.state.pending_retention_lists().count(), 0);
    assert_eq!(fleet.nodes[&NodeId(3)].kept[&branch].retained.count(), 6);
    assert_eq!(fleet.nodes[&NodeId(3)].lists, 2, "one list before the outage and one after");
}

#[test]
fn a_lost_seal_notification_is_resent() {
    let (mut fleet, branch) = Fleet::with_guest(3, 40);
    fleet.run(Span::secs(1));
    fleet.seals_stalled = true;
    fleet.begin(900, create(&["v@a"]));
    // Drop the notification, so that the session keeps writing to the previous head.
    let views = fleet.nodes[&NodeId(1)].views;
    fleet.node_mut(1).inbox.clear();
    fleet.run(Span::secs(1));
    assert!(fleet.nodes[&NodeId(1)].views > views);
    assert!(fleet.nodes[&NodeId(1)].sessions[&branch].views.sealing.is_some());
}
