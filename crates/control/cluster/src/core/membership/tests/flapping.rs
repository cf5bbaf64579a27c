//! Flap damping and mass failures: how long a flapping node stays marked down, and when rebuilds are paused.
//!
//! The tests use a `Fleet`: one leader and fake nodes, on simulated time.

use crate::testing::fleet::Fleet;
use proptest::prelude::*;
use proto::{NodeId, Span};
use schema::{rpc, v1};

/// Takes node `n` down and restarts it. Returns the seconds until it is marked up again.
fn flap(fleet: &mut Fleet, n: u32) -> u64 {
    fleet.kill_until_down(n, 5);
    fleet.start(n);
    fleet.until("up", 90, |fleet| !fleet.state.node_down(NodeId(n))).as_millis() / 1000
}

#[test]
fn a_flapping_node_stays_marked_down_longer_each_time() {
    let mut fleet = Fleet::new(5);
    let took: Vec<u64> = (0..8).map(|_| flap(&mut fleet, 2)).collect();
    assert_eq!(took, [0, 0, 5, 10, 20, 40, 60, 60]);
    assert_eq!(flap(&mut fleet, 3), 0, "other hosts are not affected");
    // A new leader knows the flap count, and restarts the damping period.
    fleet.kill_until_down(2, 5);
    fleet.start(2);
    fleet.run(Span::secs(30));
    fleet.change_leader();
    fleet.run(Span::secs(50));
    assert!(fleet.state.node_down(NodeId(2)));
    fleet.until("up", 12, |fleet| !fleet.state.node_down(NodeId(2)));
    fleet.run(Span::secs(601));
    assert_eq!(flap(&mut fleet, 2), 0, "ten quiet minutes reset the flap count");
}

#[test]
fn damping_is_reported_and_restarts_if_the_node_fails_again() {
    let mut fleet = Fleet::new(5);
    for _ in 0..3 {
        flap(&mut fleet, 2);
    }
    fleet.kill_until_down(2, 5);
    fleet.start(2);
    fleet.run(Span::secs(4));
    let c = fleet.status();
    assert_eq!((c.checks.len(), c.checks[0].code.as_str()), (1, "HOST_FLAPPING"));
    assert_eq!(c.checks[0].text, "Host node-2 has gone down 4 times in a row");
    assert!(
        c.checks[0].action.starts_with("it will be marked up in 7 s if it stays"),
        "{}",
        c.checks[0].action
    );
    let node = fleet.call(rpc::ShowNode, v1::ShowNodeRequest { node: "n2".into() }).unwrap();
    assert!(!node.up && node.flap_count == 4 && node.held_out_ms.is_some_and(|ms| ms <= 7000), "{node:?}");
    // An outage during the damping period restarts it.
    fleet.kill(2);
    fleet.run(Span::secs(3));
    fleet.start(2);
    fleet.run(Span::secs(8));
    assert!(fleet.state.node_down(NodeId(2)));
    fleet.until("up", 4, |fleet| !fleet.state.node_down(NodeId(2)));
}

#[test]
fn after_a_mass_failure_nodes_may_come_back_one_by_one() {
    let mut fleet = Fleet::new(9);
    fleet.set("down_out", "20s");
    let branch = fleet.ready("v", 800);
    fleet.guest(1, branch);
    for n in 5..=8 {
        fleet.kill(n);
    }
    fleet.run(Span::secs(60));
    assert_eq!(fleet.placements(), 0, "four of nine hosts down is a mass failure");
    // From here on, at most a third of the nodes are down, but they have been down for much longer than
    // `down_out`.
    fleet.start(5);
    fleet.run(Span::secs(15));
    fleet.start(6);
    fleet.run(Span::secs(4));
    assert_eq!(fleet.placements(), 0, "`down_out` counts from the end of the mass failure");
    fleet.start(7);
    fleet.until("up", 5, |fleet| !fleet.state.node_down(NodeId(7)));
    // Node 8 never returns.
    fleet.until("placed", 30, |fleet| fleet.placements() > 0);
    fleet.until_healthy("v", 90);
    fleet.until("emptied", 30, |fleet| fleet.replicas_on_node(branch, 8) == 0);
    assert!(
        (5..=7).all(|n| fleet.state.flap_count(NodeId(n)) == 0),
        "a mass failure does not count as flapping"
    );
}

#[test]
fn nodes_that_never_started_do_not_count_toward_a_mass_failure() {
    let mut fleet = Fleet::new(3);
    for n in 4..=6 {
        let add =
            v1::AddNodeRequest { name: format!("new-{n}"), data_address: "h:1".into(), ..Default::default() };
        fleet.call(rpc::AddNode, add).expect("added");
    }
    assert!(!fleet.state.is_mass_failure());
    fleet.kill(1);
    fleet.kill(2);
    fleet.run(Span::secs(4));
    assert!(fleet.state.is_mass_failure());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]
    /// No replicas are placed while more than a third of the nodes are down, or for `down_out` afterwards.
    #[test]
    fn no_history_of_outages_starts_mass_rebuilding(
        steps in prop::collection::vec((1..=7u32, any::<bool>(), 1..25u64), 1..30),
    ) {
        let mut fleet = Fleet::new(7);
        fleet.set("down_out", "20s");
        let branch = fleet.ready("v", 300);
        fleet.guest(7, branch);
        let mut paused_until = fleet.now;
        for (n, up, secs) in steps {
            if up { fleet.start(n) } else { fleet.kill(n) }
            for _ in 0..secs * 2 {
                let before = fleet.placements();
                if fleet.state.is_mass_failure() {
                    paused_until = fleet.now + Span::secs(20);
                }
                let paused = fleet.now < paused_until;
                fleet.run(Span::millis(500));
                prop_assert!(!paused || fleet.placements() == before, "a rebuild started before {:?}", paused_until);
            }
        }
    }
}
