//! The core of the leader service: liveness, watch streams, the planner's repairs, and status reports.

use crate::stored::Balance;
use crate::stored::setting_set::Setting;
use crate::testing::fleet::{Fleet, HEARTBEAT_INTERVAL, Purpose, drive};
use crate::testing::message_of;
use crate::testing::requests::{
    create_request, drain_node_request, remove_node_request, resize_request, setting_request,
};
use crate::{AdminRefusal, Inputs, Request, Service, ServiceEffect, ServiceEvent, Token};
use errors::ErrorCode;
use proto::control::{MetaRefusal, MetaRequest, MetaResponse, SessionKind, WatchUpdate};
use proto::{DriveId, Epoch, NodeId, Span, Time};
use schema::rpc;
use schema::v1::{self, Health, WaitFor};

#[test]
fn a_volume_is_created_promptly_and_leaves_nothing_running() {
    let mut fleet = Fleet::new(5);
    let branch = fleet.create("v", 100);
    let took = fleet.until("ready", 5, |fleet| fleet.has_reached("v", WaitFor::Ready));
    assert!(took <= Span::millis(500), "{took:?}");
    fleet.settle(5);
    let row = &fleet.state.branches()[&branch];
    assert_eq!((row.epoch, row.clean), (Epoch(1), true));
    fleet.assert_idle(30);
}

#[test]
fn finished_assignments_do_not_count_against_a_node() {
    let mut fleet = Fleet::new(3);
    for i in 0..60 {
        fleet.create(&format!("v{i}"), 20);
        fleet.until("ready", 5, |fleet| fleet.has_reached(&format!("v{i}"), WaitFor::Ready));
    }
}

#[test]
fn creation_is_refused_with_too_few_nodes() {
    let mut fleet = Fleet::new(2);
    let create = |copies| create_request("v", 1 << 30, None, copies);
    let few = AdminRefusal::TooFewDomains { need: 3, have: 2, nodes: 2, full: 0 };
    assert_eq!(fleet.admin(create(3)), Err(few));
    assert!(fleet.admin(create(2)).is_ok());
    let twice = fleet.admin(create(2));
    assert_eq!(twice.unwrap_err().code(), ErrorCode::NAME_IN_USE);
}

#[test]
fn drives_that_can_hold_no_more_replicas_get_none() {
    let mut fleet = Fleet::new(3);
    let create = |name: &str, chunks: u64| create_request(name, chunks << 24, Some(24), 3);
    // The branch record takes one of the 100 slots too.
    fleet.replicas_left = 100;
    fleet.run(Span::secs(3));
    assert!(fleet.admin(create("v", 99)).is_ok());
    let few = AdminRefusal::TooFewDomains { need: 3, have: 0, nodes: 3, full: 3 };
    assert_eq!(fleet.admin(create("w", 100)), Err(few));
}

#[test]
fn creation_avoids_a_node_that_died_unnoticed() {
    let mut fleet = Fleet::new(5);
    fleet.kill(2);
    let branch = fleet.create("v", 100);
    fleet.until("ready", 10, |fleet| fleet.has_reached("v", WaitFor::Ready));
    assert_eq!(fleet.replicas_on_node(branch, 2), 0);
    fleet.until_healthy("v", 10);
}

#[test]
fn a_node_is_marked_down_without_heartbeats_and_up_when_they_resume() {
    let mut fleet = Fleet::new(3);
    let took = fleet.kill_until_down(2, 5);
    assert!(took <= Span::millis(2600), "{took:?}");
    assert!(took >= Span::millis(1500), "{took:?}: the timeout less one heartbeat interval");
    fleet.start(2);
    let took = fleet.until("up", 5, |fleet| !fleet.state.node_down(NodeId(2)));
    assert!(took <= Span::secs(1), "{took:?}");
}

#[test]
fn a_new_leader_waits_a_full_timeout_before_marking_nodes_down() {
    let mut fleet = Fleet::new(3);
    fleet.run(Span::secs(5));
    fleet.kill(3);
    fleet.run(Span::millis(1500));
    fleet.change_leader();
    fleet.run(Span::millis(1500));
    assert!(!fleet.state.node_down(NodeId(3)), "this leader has waited only 1.5 s");
    fleet.until("down", 2, |fleet| fleet.state.node_down(NodeId(3)));
}

#[test]
fn a_node_that_its_peers_reach_gets_time_to_find_a_new_leader() {
    let mut fleet = Fleet::new(3);
    fleet.node_mut(3).heartbeats_lost = true;
    fleet.change_leader();
    fleet.run(Span::secs(7));
    assert!(!fleet.state.node_down(NodeId(3)));
    fleet.until("down", 3, |fleet| fleet.state.node_down(NodeId(3)));
}

/// Runs with a leader whose disk and links pass a test every second.
fn run_working(fleet: &mut Fleet, secs: u64) {
    for _ in 0..secs {
        fleet.service.note_working(fleet.now);
        fleet.run(Span::secs(1));
    }
}

#[test]
fn silence_during_a_stall_of_the_leader_does_not_count() {
    let mut fleet = Fleet::new(3);
    run_working(&mut fleet, 10);
    fleet.node_mut(2).heartbeats_lost = true;
    fleet.kill(3);
    fleet.run(Span::secs(20));
    run_working(&mut fleet, 1);
    assert!(fleet.state.nodes().values().all(|node| node.down.is_none()));
    fleet.node_mut(2).heartbeats_lost = false;
    run_working(&mut fleet, 2);
    assert_eq!([2, 3].map(|n| fleet.state.node_down(NodeId(n))), [false, true]);
}

#[test]
fn a_leader_that_stays_stalled_still_finds_a_dead_node() {
    let mut fleet = Fleet::new(3);
    run_working(&mut fleet, 10);
    assert!(fleet.kill_until_down(3, 35) > Span::secs(20));
}

#[test]
fn a_leader_that_stalls_again_and_again_still_finds_a_dead_node() {
    let mut fleet = Fleet::new(3);
    run_working(&mut fleet, 10);
    fleet.node_mut(2).heartbeats_lost = true;
    fleet.kill(3);
    for _ in 0..12 {
        fleet.run(Span::secs(3));
        fleet.service.note_working(fleet.now);
    }
    assert_eq!([2, 3].map(|n| fleet.state.node_down(NodeId(n))), [false, true]);
}

#[test]
fn a_paused_leader_does_not_mark_nodes_down() {
    let mut fleet = Fleet::new(3);
    fleet.now = fleet.now + Span::secs(60);
    fleet.event(ServiceEvent::Wake);
    fleet.run(Span::secs(1));
    assert!(fleet.state.nodes().values().all(|n| n.down.is_none()));
}

#[test]
fn an_isolated_node_is_marked_down_despite_its_heartbeats() {
    let mut fleet = Fleet::new(5);
    fleet.node_mut(1).cut = [3, 4, 5].map(NodeId).into();
    fleet.run(Span::secs(1));
    assert!(!fleet.state.node_down(NodeId(1)), "a brief isolation is tolerated");
    fleet.until("down", 4, |fleet| fleet.state.node_down(NodeId(1)));
    fleet.run(Span::secs(3));
    assert!(fleet.state.node_down(NodeId(1)), "heartbeats do not bring it back up");
    assert!((2..=5).all(|n| !fleet.state.node_down(NodeId(n))), "hosts that miss one peer stay up");
    fleet.node_mut(1).cut.clear();
    fleet.until("up", 2, |fleet| !fleet.state.node_down(NodeId(1)));
}

#[test]
fn a_failed_drive_is_down_and_comes_back() {
    let mut fleet = Fleet::new(3);
    fleet.node_mut(2).failed = true;
    fleet.until("down", 1, |fleet| fleet.state.drives_down() == vec![drive(2)]);
    assert!(!fleet.state.node_down(NodeId(2)));
    fleet.node_mut(2).failed = false;
    fleet.until("up", 1, |fleet| fleet.state.drives_down().is_empty());
}

#[test]
fn an_attach_is_refused_until_the_holder_is_unreachable() {
    let (mut fleet, branch) = Fleet::with_guest(5, 16);
    fleet.run(HEARTBEAT_INTERVAL);
    let held = |refusal| match refusal {
        Some(MetaRefusal::AttachedElsewhere { node, name, epoch, live, in_use_ms_ago }) => {
            assert!(
                in_use_ms_ago.is_some_and(|age| age <= HEARTBEAT_INTERVAL.as_millis()),
                "{in_use_ms_ago:?}"
            );
            Some((node, name, epoch, live))
        }
        _ => None,
    };
    let live_holder = Some((NodeId(1), "node-1".to_owned(), Epoch(2), true));
    assert_eq!(held(fleet.try_guest(2, branch)), live_holder);
    fleet.kill(1);
    assert_eq!(held(fleet.try_guest(2, branch)), live_holder, "the failure is not detected yet");
    let took = fleet.until("down", 5, |fleet| fleet.state.node_down(NodeId(1)));
    assert!(took < Span::secs(3));
    assert_eq!(fleet.try_guest(2, branch), None);
    assert_eq!(fleet.state.branches()[&branch].epoch, Epoch(3));
}

#[test]
fn a_holder_that_peers_still_reach_is_not_displaced() {
    let (mut fleet, branch) = Fleet::with_guest(5, 16);
    // Node 1 sends no heartbeats, but the heartbeats of its peers list it in `reachable`.
    let others: Vec<NodeId> = (2..=5).map(NodeId).collect();
    for _ in 0..8 {
        fleet.now = fleet.now + HEARTBEAT_INTERVAL;
        for id in &others {
            let mut reachable = others.clone();
            reachable.push(NodeId(1));
            let request = MetaRequest::Heartbeat {
                node: *id,
                process: proto::ProcessNumber(1),
                drives: vec![],
                reachable,
                sessions: vec![],
                stalls: vec![],
                state_dir: None,
                rebuild_cost: None,
                flush_latencies: Vec::new(),
            };
            fleet.send(*id, Purpose::Other, request);
        }
        fleet.event(ServiceEvent::Wake);
    }
    assert!(fleet.state.node_down(NodeId(1)));
    assert!(matches!(fleet.try_guest(2, branch), Some(MetaRefusal::AttachedElsewhere { live: false, .. })));
    // A new leader has no reachability reports yet, and must not displace the holder either.
    fleet.change_leader();
    assert!(matches!(fleet.try_guest(2, branch), Some(MetaRefusal::AttachedElsewhere { live: false, .. })));
}

#[test]
fn a_session_that_its_node_does_not_know_is_released() {
    let (mut fleet, branch) = Fleet::with_guest(3, 16);
    fleet.run(Span::secs(15));
    assert_eq!(fleet.state.branches()[&branch].epoch, Epoch(2), "a session listed in heartbeats is kept");
    fleet.node_mut(1).sessions.clear();
    fleet.run(Span::secs(8));
    assert!(fleet.state.branches()[&branch].session.is_some(), "the attach response may still be in flight");
    fleet.until("released", 5, |fleet| fleet.state.branches()[&branch].session.is_none());
    assert_eq!(fleet.try_guest(2, branch), None);
}

#[test]
fn a_session_unknown_to_metad_is_fenced() {
    let (mut fleet, branch) = Fleet::with_guest(3, 16);
    let epoch = fleet.state.branches()[&branch].epoch;
    // Detach the epoch without the node's knowledge.
    fleet.send(NodeId(1), Purpose::Other, MetaRequest::Detach { branch, epoch, clean: false });
    assert!(fleet.state.branches()[&branch].session.is_none());
    assert!(fleet.nodes[&NodeId(1)].sessions.contains_key(&branch), "the host does not know yet");
    fleet.run(Span::secs(2));
    assert!(fleet.nodes[&NodeId(1)].sessions.is_empty(), "the next heartbeat triggers the fence");
}

#[test]
fn a_displaced_session_is_notified() {
    let (mut fleet, branch) = Fleet::with_guest(3, 16);
    fleet.attach(2, branch, SessionKind::Guest, true);
    assert!(fleet.nodes[&NodeId(1)].sessions.is_empty(), "the watch stream delivers the fence");
    assert!(fleet.nodes[&NodeId(2)].sessions.contains_key(&branch));
}

#[test]
fn a_node_that_comes_back_in_time_is_only_resynced() {
    let mut fleet = Fleet::new(5);
    let held = fleet.ready("held", 200);
    let idle = fleet.ready("idle", 200);
    // Two sets of three out of five nodes always overlap.
    let holds = |fleet: &Fleet, n: u32| (fleet.replicas_on_node(held, n), fleet.replicas_on_node(idle, n));
    let n = (1..=5).find(|n| holds(&fleet, *n).0 > 0 && holds(&fleet, *n).1 > 0).unwrap();
    fleet.guest(n % 5 + 1, held);
    let before = holds(&fleet, n);
    fleet.kill(n);
    fleet.run(Span::secs(5));
    assert!(!fleet.has_reached("held", WaitFor::Healthy) && !fleet.has_reached("idle", WaitFor::Healthy));
    let shown = fleet.show("held");
    assert_eq!(
        (&*shown.state().to_string(), shown.lowest_in_sync, shown.resync.unwrap().seconds_left()),
        ("degraded", 2, Some(1024))
    );
    assert_eq!((shown.faults[0].node, shown.faults[0].chunks as usize), (n, before.0));
    assert!(shown.faults[0].action.contains("unless it returns"), "{}", shown.faults[0].action);
    fleet.run(Span::secs(60));
    fleet.start(n);
    fleet.until("healthy", 30, |fleet| {
        fleet.has_reached("held", WaitFor::Healthy) && fleet.has_reached("idle", WaitFor::Healthy)
    });
    assert_eq!(holds(&fleet, n), before, "nothing was moved");
    assert!(fleet.placements() == 0);
    fleet.settle(20);
}

/// Trusting the leader's clock would start the rebuild at once, or much too late.
#[test]
fn a_wrong_leader_clock_does_not_start_a_rebuild() {
    let mut fleet = Fleet::new(5);
    fleet.behind_ms = 7_200_000;
    fleet.now = fleet.now + Span::secs(10_000);
    fleet.run(Span::secs(5));
    let branch = fleet.ready("v", 200);
    let n = (1..=5).find(|n| fleet.replicas_on_node(branch, *n) > 0).unwrap();
    fleet.kill(n);
    fleet.run(Span::secs(100));
    assert!(fleet.state.node_down(NodeId(n)) && fleet.placements() == 0);
}

#[test]
fn after_an_hour_without_a_leader_nodes_have_a_minute_to_come_back() {
    let (mut fleet, branch) = Fleet::with_volume(5, 200);
    let n = (1..=5).find(|n| fleet.replicas_on_node(branch, *n) > 0).unwrap();
    fleet.kill_until_down(n, 5);
    fleet.event(ServiceEvent::LostLeader);
    fleet.now = fleet.now + Span::secs(3600);
    fleet.event(ServiceEvent::BecameLeader);
    fleet.run(Span::secs(50));
    assert!(fleet.placements() == 0, "the host may still be booting");
    fleet.until("rebuild started", 30, |fleet| fleet.placements() > 0);
}

#[test]
fn a_healthy_volume_shows_no_resync_backlog_despite_old_reports() {
    let (mut fleet, branch) = Fleet::with_guest(5, 4);
    fleet.run(Span::secs(2));
    assert_eq!(fleet.show("v").resync.unwrap().left_bytes, 0);
    fleet.kill(2);
    fleet.kill(3);
    fleet.until("degraded", 5, |fleet| fleet.state.branches()[&branch].unhealthy_since.is_some());
    fleet.run(Span::secs(1));
    assert_eq!(fleet.show("v").resync.unwrap().left_bytes, 1 << 20);
    fleet.start(2);
    fleet.start(3);
    fleet.until_healthy("v", 60);
    let v = fleet.show("v");
    assert_eq!((v.resync.unwrap().left_bytes, v.resync.unwrap().rate), (0, 0));
    fleet.moved += 3;
    fleet.run(Span::secs(1));
    assert_eq!(fleet.show("v").resync.unwrap().moved_bytes, 3, "only the last resync is counted");
}

#[test]
fn replicas_of_a_dead_node_are_rebuilt_elsewhere() {
    let mut fleet = Fleet::new(7);
    fleet.set("down_out", "20s");
    let held = fleet.ready("held", 1000);
    let idle = fleet.ready("idle", 1000);
    fleet.guest(1, held);
    fleet.kill(3);
    fleet.run(Span::secs(19));
    assert!(fleet.replicas_on_node(held, 3) > 0 && fleet.placements() == 0, "not yet");
    fleet.until("healthy", 90, |fleet| {
        fleet.has_reached("held", WaitFor::Healthy) && fleet.has_reached("idle", WaitFor::Healthy)
    });
    fleet.until("empty", 20, |fleet| fleet.replicas_on_node(held, 3) + fleet.replicas_on_node(idle, 3) == 0);
    fleet.settle(20);
    for branch in [held, idle] {
        for (_, c) in fleet.state.chunks(branch).unwrap().iter() {
            assert_eq!((c.members.len(), c.in_sync_count()), (3, 3));
        }
    }
    assert!(fleet.state.branches()[&held].guest().is_some(), "the guest was not disturbed");
    assert_eq!(fleet.state.branches()[&held].epoch, Epoch(2));
    // When the node returns after all, its old replicas are erased.
    assert!(!fleet.state.garbage(drive(3), 1).is_empty());
    fleet.start(3);
    fleet.until("erased", 20, |fleet| fleet.state.garbage(drive(3), 1).is_empty());
    assert!(fleet.nodes[&NodeId(3)].erased > 0);
}

/// Returns the running nodes among the members of chunk 0, and the total number of members.
fn members(fleet: &Fleet, branch: proto::BranchId) -> (Vec<NodeId>, usize) {
    let c = fleet.state.configuration(branch, proto::ChunkIndex(0)).expect("the volume has a chunk");
    let up = c.members.iter().map(|m| m.location.node).filter(|n| fleet.nodes[n].up).collect();
    (up, c.members.len())
}

#[test]
fn a_rebuild_continues_although_one_target_after_another_dies() {
    let mut fleet = Fleet::new(12);
    fleet.set("down_out", "20s");
    let branch = fleet.ready("v", 16);
    let first: Vec<NodeId> = members(&fleet, branch).0;
    fleet.guest(first[0].0, branch);
    fleet.resync_stalled = true;
    fleet.kill(first[2].0);
    let mut dead = vec![first[2]];
    // A chunk has room for two extra members. Each further target must replace one of them.
    for _ in 0..3 {
        let placed = |fleet: &Fleet| {
            members(fleet, branch).0.into_iter().find(|n| !first.contains(n) && !dead.contains(n))
        };
        fleet.until("placed", 90, |fleet| placed(fleet).is_some());
        let target = placed(&fleet).unwrap();
        fleet.kill(target.0);
        dead.push(target);
    }
    fleet.resync_stalled = false;
    fleet.until_healthy("v", 90);
    fleet.until("pruned", 10, |fleet| members(fleet, branch).1 == 3);
}

#[test]
fn a_stale_replica_on_a_full_drive_is_placed_elsewhere() {
    let (mut fleet, branch) = Fleet::with_volume(4, 16);
    let first: Vec<NodeId> = members(&fleet, branch).0;
    fleet.guest(first[0].0, branch);
    fleet.kill(first[2].0);
    fleet.run(Span::secs(5));
    fleet.used.insert(first[2], 1 << 40);
    fleet.start(first[2].0);
    fleet.until_healthy("v", 30);
    fleet.until("pruned", 10, |fleet| members(fleet, branch).1 == 3);
    assert!(!members(&fleet, branch).0.contains(&first[2]));
}

#[test]
fn a_dead_guests_volume_is_healed_without_it() {
    let mut fleet = Fleet::new(5);
    fleet.set("down_out", "20s");
    let branch = fleet.ready("v", 400);
    fleet.guest(2, branch);
    fleet.kill_until_down(2, 4);
    fleet.until_healthy("v", 60);
    fleet.settle(20);
    assert_eq!(fleet.replicas_on_node(branch, 2), 0);
    assert_eq!(fleet.try_guest(4, branch), None);
}

#[test]
fn a_drained_node_is_emptied_without_losing_a_copy() {
    let (mut fleet, branch) = Fleet::with_volume(5, 500);
    let n = (1..=5).rev().find(|n| fleet.replicas_on_node(branch, *n) > 0).unwrap();
    fleet.guest(n % 5 + 1, branch);
    fleet.admin(drain_node_request(n, true)).unwrap();
    for _ in 0..600 {
        fleet.run(Span::millis(100));
        let least = fleet.state.chunks(branch).unwrap().iter().map(|(_, c)| c.in_sync_count()).min();
        assert!(least >= Some(3), "every chunk keeps three in-sync copies: {least:?}");
        if fleet.replicas_on_node(branch, n) == 0 {
            break;
        }
    }
    assert_eq!(fleet.replicas_on_node(branch, n), 0);
    fleet.kill(n);
    // The drain ends when the new replicas have been read back.
    fleet.until("the end of the drain", 30, |fleet| fleet.state.pending_jobs().next().is_none());
    fleet.run(Span::secs(4));
    let removed = fleet.admin(remove_node_request(&format!("node-{n}")));
    assert_eq!(message_of(rpc::RemoveNode, removed).node, Some(n));
}

#[test]
fn no_rebuild_starts_without_a_spare_node() {
    let mut fleet = Fleet::new(3);
    fleet.set("down_out", "20s");
    let branch = fleet.ready("v", 100);
    fleet.kill(3);
    fleet.run(Span::secs(60));
    let row = &fleet.state.branches()[&branch];
    assert!(row.assigned.is_none(), "no maintenance session is assigned");
    assert_eq!(fleet.state.chunks(branch).unwrap().iter().map(|(_, c)| c.members.len()).max(), Some(3));
    fleet.assert_idle(60);
    fleet.start(3);
    fleet.until_healthy("v", 10);
}

#[test]
fn a_mass_failure_starts_no_rebuild() {
    let mut fleet = Fleet::new(6);
    fleet.set("down_out", "20s");
    let branch = fleet.ready("v", 300);
    for n in [4, 5, 6] {
        fleet.kill(n);
    }
    fleet.run(Span::secs(90));
    assert!(fleet.placements() == 0);
    let status = fleet.status();
    assert!(status.checks.iter().any(|c| c.action.contains("rebuild is paused")), "{status:?}");
    for n in [4, 5, 6] {
        fleet.start(n);
    }
    fleet.until_healthy("v", 30);
    assert_eq!(fleet.state.chunks(branch).unwrap().iter().map(|(_, c)| c.members.len()).max(), Some(3));
}

#[test]
fn a_volume_grows_while_detached() {
    let (mut fleet, branch) = Fleet::with_volume(5, 100);
    let grow = |mib: u64| resize_request("v", mib << 20);
    assert_eq!(fleet.admin(grow(50)).unwrap_err().code(), ErrorCode::WOULD_SHRINK);
    assert_eq!(message_of(rpc::ResizeVolume, fleet.admin(grow(300))).job, None);
    fleet.until("ready", 10, |fleet| fleet.has_reached("v", WaitFor::Ready));
    assert_eq!(fleet.state.chunks(branch).unwrap().count(), 19);
    fleet.settle(10);
    fleet.guest(1, branch);
}

#[test]
fn growth_of_an_attached_volume_is_resent_until_the_session_knows() {
    let (mut fleet, branch) = Fleet::with_guest(5, 100);
    let epoch = fleet.state.branches()[&branch].epoch;
    fleet.updates_lost = true;
    let grow = resize_request("v", 300 << 20);
    assert_eq!(message_of(rpc::ResizeVolume, fleet.admin(grow)).job, None);
    fleet.run(Span::secs(3));
    assert!(!fleet.has_reached("v", WaitFor::Ready), "the notification was lost");
    fleet.updates_lost = false;
    fleet.until("ready", 10, |fleet| fleet.has_reached("v", WaitFor::Ready));
    assert_eq!(fleet.state.branches()[&branch].epoch, epoch, "the same session");
    assert_eq!(fleet.state.chunks(branch).unwrap().count(), 19);
    fleet.settle(10);
}

#[test]
fn cluster_status_reports_failures() {
    let (mut fleet, _) = Fleet::with_volume(4, 100);
    let status = fleet.status();
    assert_eq!(
        (status.health(), status.survives_one_node, status.checks.len()),
        (Health::Ok, true, 0),
        "{status:?}"
    );
    fleet.kill(1);
    fleet.run(Span::secs(4));
    let status = fleet.status();
    let codes: Vec<&str> = status.checks.iter().map(|c| c.code.as_str()).collect();
    assert_eq!(
        (status.health(), status.survives_one_node),
        (Health::Warn, false),
        "another failure would block writes"
    );
    assert_eq!(codes, ["VOLUME_DEGRADED", "HOST_DOWN"]);
    fleet.kill(2);
    fleet.run(Span::secs(4));
    let status = fleet.status();
    assert_eq!((status.health(), status.nodes_up), (Health::Err, 2));
    assert!(status.checks.iter().any(|c| c.code == "VOLUME_BELOW_MIN"), "{status:?}");
    let nodes = fleet.read(rpc::ListNodes).nodes;
    assert_eq!(nodes.iter().map(|n| n.up).collect::<Vec<_>>(), [false, false, true, true]);
    let drives = fleet.read(rpc::ListDrives).drives;
    assert_eq!(drives[0].state(), v1::DriveState::Down);
    let events = fleet.events(3);
    assert_eq!(events.len(), 3);
    assert_eq!(events[2].kind().to_string(), "NodeDown");
    assert_eq!(fleet.wait_ends("v", WaitFor::Healthy), Ok(false));
    assert_eq!(fleet.wait_ends("v", WaitFor::Detached), Ok(true));
    assert_eq!(fleet.wait_ends("w", WaitFor::Deleted), Ok(true));
    assert_eq!(fleet.wait_ends("w", WaitFor::Ready).unwrap_err().code().exit(), 3);
}

#[test]
fn status_announces_a_rebuild_only_if_another_node_has_capacity() {
    let action = |fleet: &mut Fleet, code: &str| {
        fleet.status().checks.iter().find(|c| c.code == code).unwrap().action.clone()
    };
    let without = "start node-2, or add a host: each copy needs its own host, and no suitable host is left";
    let (mut fleet, _) = Fleet::with_volume(3, 100);
    fleet.kill(2);
    fleet.run(Span::secs(4));
    assert_eq!(action(&mut fleet, "HOST_DOWN"), without);
    let down = fleet.status().checks.into_iter().find(|check| check.code == "HOST_DOWN").unwrap();
    assert_eq!(
        down.plan,
        "its copies are not rebuilt, because each copy needs its own host, and no suitable host is left"
    );
    assert_eq!(down.subject.unwrap().node, Some(2));
    assert_eq!(
        action(&mut fleet, "VOLUME_DEGRADED"),
        "start or reconnect the hosts that are down, or add a host: each copy needs its own host, and no suitable host is left",
        "three copies on three hosts"
    );
    assert_eq!(fleet.show("v").faults[0].action, without);
    // A fourth node provides capacity for the rebuild.
    fleet.add(4);
    fleet.run(Span::secs(2));
    let announcement = action(&mut fleet, "HOST_DOWN");
    assert!(announcement.starts_with("rebuild on other hosts starts in "), "{announcement}");
    let fault = fleet.show("v").faults[0].action.clone();
    assert!(fault.starts_with("rebuild on other hosts starts in "), "{fault}");
    // The announced rebuild takes place.
    fleet.set("down_out", "5s");
    fleet.until("healed", 60, |fleet| fleet.has_reached("v", WaitFor::Healthy));
    assert_eq!(action(&mut fleet, "HOST_DOWN"), "no copies need rebuilding: start the host, or remove it");
}

#[test]
fn a_new_watch_gets_the_full_state_and_then_changes() {
    let (mut fleet, branch) = Fleet::with_guest(3, 16);
    fleet.kill(3);
    fleet.run(Span::secs(4));
    let node = NodeId(1);
    fleet.nodes.get_mut(&node).unwrap().inbox.clear();
    fleet.event(ServiceEvent::WatchOpened { node, process: proto::ProcessNumber(1) });
    let mut inbox = fleet.nodes[&node].inbox.clone();
    assert!(matches!(inbox.remove(0), WatchUpdate::Access(list) if list.nodes.len() == 3));
    // Ignore the settings, which may arrive in any order.
    inbox.retain(|u| !matches!(u, WatchUpdate::Scrub { .. } | WatchUpdate::FullThreshold { .. }));
    inbox.retain(|u| !matches!(u, WatchUpdate::Limits(_) | WatchUpdate::StoreSettings { .. }));
    inbox.retain(|u| !matches!(u, WatchUpdate::HistoryLimit { .. }));
    let WatchUpdate::Nodes(nodes) = &inbox[0] else { panic!("{inbox:?}") };
    assert_eq!(nodes.iter().map(|n| n.up).collect::<Vec<_>>(), [true, true, false]);
    assert_eq!(inbox[1], WatchUpdate::Down(vec![drive(3)]));
    assert_eq!(inbox[2], WatchUpdate::Assigned(vec![]));
    let WatchUpdate::ChunksChanged { branch: b, chunks } = &inbox[3] else { panic!("{inbox:?}") };
    assert_eq!((*b, chunks.len()), (branch, 1));
    fleet.nodes.get_mut(&node).unwrap().inbox.clear();
    fleet.start(3);
    fleet.event(ServiceEvent::Wake);
    fleet.run(Span::millis(500));
    fleet.until("drives are up and the session survives", 3, |fleet| {
        fleet.state.drives_down().is_empty() && !fleet.nodes[&NodeId(1)].sessions.is_empty()
    });
}

#[test]
fn a_follower_decides_nothing() {
    let fleet = Fleet::new(3);
    let mut follower = Service::new();
    let mut handle = |event| {
        follower.handle(Time(1), 1, &fleet.state, event);
        let effect = follower.poll();
        assert_eq!(follower.poll(), None);
        effect
    };
    let token = Token(4);
    let request = MetaRequest::Volumes { name: None };
    let response = handle(ServiceEvent::Node { from: NodeId(1), token, request });
    assert_eq!(response, Some(ServiceEffect::RespondToNode { token, response: MetaResponse::Unavailable }));
    let request = Box::new(Request::new(rpc::ListNodes, Default::default()));
    let response = handle(ServiceEvent::Call { token, request, dry_run: None, inputs: Inputs::default() });
    assert_eq!(response, Some(ServiceEffect::RespondToAdmin { token, response: None }));
    let response = handle(ServiceEvent::Submit { token, id: None, dry_run: None, op: Balance {}.into() });
    assert_eq!(response, Some(ServiceEffect::RespondToAdmin { token, response: None }));
    assert_eq!(handle(ServiceEvent::StateChanged), None);
    assert_eq!(follower.next_wake(), Time::NEVER);
}

#[test]
fn a_failed_proposal_is_reported_and_retried() {
    let mut fleet = Fleet::new(3);
    fleet.no_quorum = true;
    let set = setting_request("down_out", "30s");
    assert_eq!(fleet.admin(set.clone()), Err(AdminRefusal::OutcomeUnknown));
    fleet.kill(3);
    fleet.run(Span::secs(4));
    assert!(!fleet.state.node_down(NodeId(3)));
    fleet.no_quorum = false;
    fleet.run(Span::secs(1));
    assert!(fleet.state.node_down(NodeId(3)), "liveness proposes again");
    assert!(fleet.admin(set).is_ok());
    assert_eq!(fleet.state.settings().all()[0], Setting::DownOut(30_000));
}

#[test]
fn a_verify_request_is_forwarded_to_a_session() {
    let (mut fleet, branch) = Fleet::with_volume(3, 16);
    let request = proto::RequestId(5);
    let request_id = request.0.to_be_bytes().to_vec();
    let verify = v1::VerifyVolumeRequest { name: "v".into(), request_id, repair: true };
    assert!(!fleet.call(rpc::VerifyVolume, verify.clone()).unwrap().started);
    fleet.until("a session", 5, |fleet| fleet.state.branches()[&branch].session.is_some());
    fleet.call(rpc::VerifyVolume, verify).unwrap();
    let node = fleet.state.branches()[&branch].session.unwrap().node;
    assert!(fleet.nodes[&node].inbox.contains(&WatchUpdate::Verify { branch, request, repair: true }));
    fleet.settle(90);
}

#[test]
fn deleting_a_volume_erases_its_replicas() {
    let (mut fleet, _) = Fleet::with_volume(4, 300);
    let delete = v1::DeleteVolumeRequest { name: "v".into(), now: true, ..Default::default() };
    assert_eq!(fleet.call(rpc::DeleteVolume, delete).unwrap().retained_until_ms, None);
    fleet.until("erased", 10, |fleet| (1..=4).all(|n| fleet.state.garbage(drive(n), 1).is_empty()));
    assert_eq!(fleet.nodes.values().map(|n| n.erased).sum::<usize>(), 19 * 3);
    assert!(fleet.state.drives().keys().all(|d: &DriveId| fleet.state.replicas_on(*d) == 0));
}

#[test]
fn a_failed_drive_stays_out_until_it_has_served_again() {
    let (mut fleet, _) = Fleet::with_volume(4, 16);
    let is_out = |fleet: &Fleet| fleet.service.core.conditions(&fleet.state).out.contains(&drive(2));
    fleet.node_mut(2).failed = true;
    fleet.until("down", 2, |fleet| fleet.state.drive_down(drive(2)));
    fleet.node_mut(2).drives_missing = true;
    fleet.run(Span::secs(5));
    assert!(is_out(&fleet), "the rebuild continues although the heartbeats omit the drive");

    fleet.node_mut(2).failed = false;
    fleet.node_mut(2).drives_missing = false;
    fleet.until("up", 2, |fleet| !fleet.state.drive_down(drive(2)));
    fleet.node_mut(2).drives_missing = true;
    fleet.until("down", 10, |fleet| fleet.state.drive_down(drive(2)));
    assert!(!is_out(&fleet), "a later slow mount is no failure");
}

#[test]
fn replicas_of_a_failed_drive_are_rebuilt_without_delay() {
    let (mut fleet, branch) = Fleet::with_volume(4, 1000);
    assert!(fleet.replicas_on_node(branch, 2) > 0);
    fleet.node_mut(2).failed = true;
    fleet.until("rebuilt", 90, |fleet| {
        fleet.replicas_on_node(branch, 2) == 0 && fleet.has_reached("v", WaitFor::Healthy)
    });
}
