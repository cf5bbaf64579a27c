//! Volumes with `latency=low` avoid drives with slow flushes, but never at the cost of a copy.
//!
//! The tests use a `Fleet`: one leader and fake nodes, on simulated time.

use super::pools::set_zones;
use crate::MetaState;
use crate::testing::fleet::{Fleet, drive};
use crate::testing::requests::{balance_request, grow_request};
use proto::{BranchId, NodeId, Span};
use schema::rows::Owner;

/// Lets the drives report these latencies in microseconds, or none for 0. Returns the nodes whose drives are then slow.
fn report(fleet: &mut Fleet, micros: &[u64]) -> Vec<u32> {
    for (n, &latency) in (1..).zip(micros) {
        fleet.node_mut(n).flush_latency = (latency > 0).then_some(Span::micros(latency));
    }
    fleet.run(Span::secs(5));
    fleet.nodes.keys().map(|node| node.0).filter(|n| fleet.state.is_slow(drive(*n))).collect()
}

/// Creates a volume of five runs of chunks, which would use all drives.
fn create(fleet: &mut Fleet, name: &str, properties: &str) -> BranchId {
    fleet.create_with(name, 20 << 10, properties).expect("the volume is created");
    fleet.state.volume_named(name).expect("the volume exists").1.branch
}

fn warns(fleet: &mut Fleet) -> bool {
    fleet.health_codes().contains(&"VOLUME_ON_SLOW_DRIVE".to_owned())
}

#[test]
fn a_drive_is_slow_by_comparison_and_stays_so_until_it_is_clearly_fast() {
    let mut fleet = Fleet::new(5);
    assert!(report(&mut fleet, &[9000; 5]).is_empty());
    assert!(report(&mut fleet, &[20, 20, 20, 20, 900]).is_empty());
    assert_eq!(report(&mut fleet, &[100, 100, 5000, 5000, 5000]), [3, 4, 5]);
    assert_eq!(report(&mut fleet, &[100; 5]), [3, 4, 5], "a new mark outlasts the load that it removes");
    assert!(MetaState::load(fleet.state.rows()).unwrap() == fleet.state);
    fleet.change_leader();
    assert_eq!(report(&mut fleet, &[0, 0, 5000, 5000, 5000]), [3, 4, 5]);
    assert_eq!(report(&mut fleet, &[100, 100, 400, 900, 0]), [4, 5]);
}

#[test]
fn creation_growth_balancing_and_following_avoid_a_slow_drive() {
    let mut fleet = Fleet::new(5);
    fleet.set("auto_balance", "off");
    report(&mut fleet, &[100, 100, 100, 100, 5000]);
    fleet.define(Owner::Class, "db", "latency=low follow_after=1s").unwrap();
    let branch = create(&mut fleet, "v", "class=db");
    fleet.guest(5, branch);
    fleet.code(grow_request("v", 1 << 30)).unwrap();
    assert_eq!(fleet.replicas_on_node(branch, 5), 0);
    fleet.code(balance_request()).unwrap();
    for _ in 0..60 {
        fleet.run(Span::secs(1));
        assert_eq!(fleet.replicas_on_node(branch, 5), 0);
    }
    let ordinary = create(&mut fleet, "w", "");
    assert!(fleet.replicas_on_node(ordinary, 5) > 0 && !warns(&mut fleet));
}

#[test]
fn replicas_leave_a_drive_that_becomes_slow_once_the_others_have_space() {
    let mut fleet = Fleet::new(5);
    let branch = create(&mut fleet, "v", "latency=low follow_after=1h");
    fleet.guest(5, branch);
    fleet.used.extend((1..=5).map(|n| (NodeId(n), 700 << 30)));
    fleet.run(Span::secs(2));
    report(&mut fleet, &[100, 100, 100, 100, 5000]);
    assert!(warns(&mut fleet) && fleet.placements() == 0);
    fleet.used.clear();
    fleet.until("the slow drive is empty", 600, |fleet| {
        assert_eq!(fleet.state.survey(branch).degraded, 0);
        fleet.replicas_on_node(branch, 5) == 0
    });
    assert!(!warns(&mut fleet));
}

#[test]
fn a_rebuild_uses_a_slow_drive_only_if_no_other_is_left() {
    for nodes in [4, 5] {
        let mut fleet = Fleet::new(nodes);
        fleet.set("auto_balance", "off");
        fleet.set("down_out", "10s");
        report(&mut fleet, &[5000, 100, 100, 100]);
        let branch = create(&mut fleet, "v", "latency=low");
        fleet.kill(2);
        fleet.until("the rebuild ends", 300, |fleet| {
            fleet.replicas_on_node(branch, 2) == 0 && fleet.state.is_healthy(branch)
        });
        assert_eq!(fleet.replicas_on_node(branch, 1) > 0, nodes == 4);
    }
}

#[test]
fn the_only_drive_of_a_zone_is_used_although_it_is_slow() {
    let mut fleet = Fleet::new(5);
    set_zones(&mut fleet, "aabbc");
    report(&mut fleet, &[100, 100, 100, 100, 5000]);
    let branch = create(&mut fleet, "v", "latency=low");
    fleet.run(Span::secs(20));
    assert_eq!(fleet.replicas_on_node(branch, 5), fleet.state.chunks(branch).unwrap().count() as usize);
    assert!(warns(&mut fleet));
}
