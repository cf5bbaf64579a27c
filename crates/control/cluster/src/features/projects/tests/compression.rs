//! The property `compression` reaches every drive and session of a volume.

use crate::testing::fleet::Fleet;
use crate::testing::requests::{rename_request, rollback_request, snapshot_request};
use proto::{BranchId, Span};
use schema::rows::Owner;

/// Returns the compression in the newest list of each node that has one for the branch.
fn labels(fleet: &mut Fleet, branch: BranchId) -> Vec<bool> {
    fleet.run(Span::secs(3));
    fleet.settle(20);
    fleet.nodes.values().filter_map(|node| Some(node.kept.get(&branch)?.label.compression)).collect()
}

fn branch_of(fleet: &Fleet, name: &str) -> BranchId {
    fleet.state.volume_named(name).unwrap().1.branch
}

#[test]
fn a_change_reaches_the_drives_and_the_session_of_a_volume_without_snapshots() {
    let (mut fleet, branch) = Fleet::with_guest(3, 16);
    assert!(labels(&mut fleet, branch).is_empty() && !fleet.show("v").compression);
    for (value, is_on) in [("on", true), ("off", false), ("on", true), ("inherit", false)] {
        fleet.configure("v", &format!("compression={value}")).unwrap();
        assert_eq!(labels(&mut fleet, branch), [is_on; 3]);
        assert_eq!(fleet.node_mut(1).sessions[&branch].settings.compression, is_on);
        assert_eq!(fleet.show("v").compression, is_on);
    }
}

#[test]
fn volumes_follow_their_class_and_their_project() {
    let mut fleet = Fleet::new(3);
    fleet.define(Owner::Project, "lab", "").unwrap();
    fleet.define(Owner::Class, "db", "").unwrap();
    fleet.create_with("lab/v", 16, "class=db").unwrap();
    let branch = branch_of(&fleet, "lab/v");

    fleet.define(Owner::Project, "lab", "compression=on").unwrap();
    assert_eq!(labels(&mut fleet, branch), [true; 3]);
    fleet.define(Owner::Class, "db", "compression=off").unwrap();
    assert_eq!(labels(&mut fleet, branch), [false; 3]);
    fleet.configure("lab/v", "class=none").unwrap();
    assert_eq!(labels(&mut fleet, branch), [true; 3]);
    fleet.code(rename_request("lab/v", "v")).unwrap();
    assert_eq!(labels(&mut fleet, branch), [false; 3]);

    fleet.create_with("lab/new", 16, "").unwrap();
    let new = branch_of(&fleet, "lab/new");
    assert_eq!(labels(&mut fleet, new), [true; 3]);
}

#[test]
fn a_rollback_keeps_the_compression_and_a_change_reaches_the_replaced_branch() {
    let (mut fleet, old) = Fleet::with_volume(3, 16);
    fleet.configure("v", "compression=on").unwrap();
    fleet.code(snapshot_request("v", "s")).unwrap();
    fleet.settle(20);
    fleet.code(rollback_request("v", "s")).unwrap();
    let new = branch_of(&fleet, "v");
    assert!(new != old && labels(&mut fleet, new) == [true; 3]);

    fleet.configure("v", "compression=off").unwrap();
    assert_eq!([old, new].map(|branch| labels(&mut fleet, branch)), [[false; 3]; 2]);
}

#[test]
fn a_rebuilt_replica_gets_the_label() {
    let (mut fleet, branch) = Fleet::with_volume(4, 16);
    fleet.configure("v", "compression=on").unwrap();
    assert_eq!(labels(&mut fleet, branch), [true; 3]);
    fleet.set("down_out", "5s");
    let lost = (1..=4).find(|n| fleet.replicas_on_node(branch, *n) > 0).unwrap();
    fleet.kill_until_down(lost, 30);
    fleet.until("a list reaches the fourth node", 120, |fleet| {
        fleet.nodes.values().all(|node| node.kept.get(&branch).is_some_and(|list| list.label.compression))
    });
}
