//! The delivery of the volumes' limits to the nodes.
//!
//! The tests run the leader against fake nodes, with `Fleet`.

use crate::testing::fleet::Fleet;
use proto::qos::{Limits, LimitsUpdate};

fn set_iops(fleet: &mut Fleet, name: &str, value: &str) {
    fleet.configure(name, &format!("iops={value}")).expect("the volume exists");
}

/// Asserts that node 2 has received exactly one update since the previous call, with these IOPS by volume.
#[track_caller]
fn assert_received(fleet: &mut Fleet, complete: bool, iops: &[(&str, u64)]) {
    let entry = |&(name, iops): &(&str, u64)| {
        (fleet.state.volume_named(name).expect("the volume exists").0, Limits { iops, ..Limits::default() })
    };
    let expected = LimitsUpdate { complete, volumes: iops.iter().map(entry).collect() };
    assert_eq!(std::mem::take(&mut fleet.node_mut(2).limits), [expected]);
}

#[test]
fn nodes_get_the_whole_table_once_and_then_only_the_differences() {
    let mut fleet = Fleet::new(3);
    for name in ["a", "b", "unlimited"] {
        fleet.ready(name, 8);
    }
    assert_received(&mut fleet, true, &[]);

    set_iops(&mut fleet, "a", "300");
    assert_received(&mut fleet, false, &[("a", 300)]);
    set_iops(&mut fleet, "b", "500");
    assert_received(&mut fleet, false, &[("b", 500)]);
    set_iops(&mut fleet, "a", "none");
    assert_received(&mut fleet, false, &[("a", 0)]);
    fleet.change_leader();
    assert_received(&mut fleet, true, &[("b", 500)]);
    fleet.kill(2);
    set_iops(&mut fleet, "b", "none");
    fleet.start(2);
    assert_received(&mut fleet, true, &[]);
}
