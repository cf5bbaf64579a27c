//! Histories of nodes that go down and come back: who is held out, and when nothing is placed anew.

use crate::common::fleet::Fleet;
use meta::view::WaitFor;
use meta::{AdminAnswer, AdminRequest, Op, ServiceEvent};
use proptest::prelude::*;
use proto::{NodeId, Span};

fn down_out(f: &mut Fleet, value: &str) {
    f.admin(AdminRequest::SettingSet { key: "down_out".into(), value: value.into() }).expect("in range");
}
fn placed(f: &Fleet) -> usize {
    f.log.iter().filter(|op| matches!(op, Op::Place { .. })).count()
}
/// Goes down, comes back, and is up again after so many seconds.
fn falls(f: &mut Fleet, n: u32) -> u64 {
    f.kill(n);
    f.until("down", 5, |f| f.state.node_down(NodeId(n)));
    f.start(n);
    f.until("up", 90, |f| !f.state.node_down(NodeId(n))).as_millis() / 1000
}

#[test]
fn a_node_that_flaps_is_held_out_longer_each_time() {
    let mut f = Fleet::new(5);
    let took: Vec<u64> = (0..8).map(|_| falls(&mut f, 2)).collect();
    assert_eq!(took, [0, 0, 5, 10, 20, 40, 60, 60]);
    assert_eq!(falls(&mut f, 3), 0, "others are not blamed");
    // A new leader knows of it, and counts its time from its own beginning.
    f.kill(2);
    f.until("down", 5, |f| f.state.node_down(NodeId(2)));
    f.start(2);
    f.run(Span::secs(30));
    f.event(ServiceEvent::LostLeader);
    f.event(ServiceEvent::BecameLeader);
    f.run(Span::secs(50));
    assert!(f.state.node_down(NodeId(2)));
    f.until("up", 12, |f| !f.state.node_down(NodeId(2)));
    f.run(Span::secs(601));
    assert_eq!(falls(&mut f, 2), 0, "ten quiet minutes, and it begins anew");
}

#[test]
fn who_is_held_out_is_told_and_must_stay_up_all_the_time() {
    let mut f = Fleet::new(5);
    for _ in 0..3 {
        falls(&mut f, 2);
    }
    f.kill(2);
    f.until("down", 5, |f| f.state.node_down(NodeId(2)));
    f.start(2);
    f.run(Span::secs(4));
    let Ok(AdminAnswer::Cluster(c)) = f.admin(AdminRequest::ClusterStatus) else { panic!() };
    assert_eq!((c.checks.len(), c.checks[0].code.as_str()), (1, "NODE_FLAPPING"));
    assert_eq!(c.checks[0].text, "Node node-2 has gone down 4 times in a row");
    assert!(
        c.checks[0].action.starts_with("it will be marked up in 7 s if it stays"),
        "{}",
        c.checks[0].action
    );
    let Ok(AdminAnswer::Nodes(n)) = f.admin(AdminRequest::NodeShow { node: "n2".into() }) else { panic!() };
    assert!(!n[0].up && n[0].falls == 4 && n[0].held_out_ms.is_some_and(|ms| ms <= 7000), "{:?}", n[0]);
    // Silent for a while before its time: from the start.
    f.kill(2);
    f.run(Span::secs(3));
    f.start(2);
    f.run(Span::secs(8));
    assert!(f.state.node_down(NodeId(2)));
    f.until("up", 4, |f| !f.state.node_down(NodeId(2)));
}

#[test]
fn after_a_mass_failure_nodes_may_come_back_one_by_one() {
    let mut f = Fleet::new(9);
    down_out(&mut f, "20s");
    let branch = f.ready("v", 800);
    f.guest(1, branch);
    for n in 5..=8 {
        f.kill(n);
    }
    f.run(Span::secs(60));
    assert_eq!(placed(&f), 0, "four of nine");
    // From here on three are down: no more than a third, and for much longer than `down_out`.
    f.start(5);
    f.run(Span::secs(15));
    f.start(6);
    f.run(Span::secs(4));
    assert_eq!(placed(&f), 0, "they have the whole time from then on");
    f.start(7);
    f.until("up", 5, |f| !f.state.node_down(NodeId(7)));
    // The last one does not come.
    f.until("placed", 30, |f| placed(f) > 0);
    f.until("healthy", 90, |f| f.waited("v", WaitFor::Healthy));
    f.until("emptied", 30, |f| f.all_on(branch, 8) == 0);
    assert!((5..=7).all(|n| f.state.falls(NodeId(n)) == 0), "nobody is blamed for it");
}

#[test]
fn nodes_that_were_added_and_never_came_are_no_failure() {
    let mut f = Fleet::new(3);
    for n in 4..=6 {
        let add = AdminRequest::NodeAdd {
            name: format!("new-{n}"),
            zone: String::new(),
            address: "h:1".into(),
            identity: 0,
            token: None,
        };
        f.admin(add).expect("added");
    }
    assert!(!f.state.is_mass_failure());
    f.kill(1);
    f.kill(2);
    f.run(Span::secs(4));
    assert!(f.state.is_mass_failure());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]
    /// Whatever comes and goes: while more than a third are down, and for `down_out` after, nothing is placed for drives that
    /// are down.
    #[test]
    fn no_history_of_outages_starts_mass_rebuilding(
        steps in prop::collection::vec((1..=7u32, any::<bool>(), 1..25u64), 1..30),
    ) {
        let mut f = Fleet::new(7);
        down_out(&mut f, "20s");
        let branch = f.ready("v", 300);
        f.guest(7, branch);
        let mut calm = f.now;
        for (n, up, secs) in steps {
            if up { f.start(n) } else { f.kill(n) }
            for _ in 0..secs * 2 {
                let before = placed(&f);
                if f.state.is_mass_failure() {
                    calm = f.now + Span::secs(20);
                }
                let rests = f.now < calm;
                f.run(Span::millis(500));
                prop_assert!(!rests || placed(&f) == before, "placed anew, {:?} before its time", calm);
            }
        }
    }
}
