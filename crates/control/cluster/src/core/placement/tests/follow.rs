//! With `follow_after`, one replica of each chunk moves to the node of the guest.
//!
//! The tests use a `Fleet`: one leader and fake nodes, on simulated time.

use super::pools::{complete, set_zones};
use crate::testing::fleet::{Fleet, Purpose, drive};
use crate::testing::requests::{
    balance_request, clone_request, pool_request, rollback_request, snapshot_request, takeover_request,
};
use proto::control::MetaRequest;
use proto::{BranchId, NodeId, Span};
use schema::rows::Owner;
use schema::{rpc, v1};
use std::collections::BTreeSet;

const NODES: u32 = 7;
/// More chunks than one round moves, unless they are nearly empty.
const CHUNKS: usize = 20;
/// One percent of a fake drive's capacity, in bytes.
const PERCENT: u64 = (1 << 40) / 100;

/// Returns a cluster with the detached volume `v`, and the four nodes that have no replica of it.
fn site(zones: &str) -> (Fleet, BranchId, Vec<u32>) {
    let mut fleet = Fleet::new(NODES);
    set_zones(&mut fleet, zones);
    let branch = fleet.ready("v", 16 * CHUNKS as u64);
    fleet.configure("v", "follow_after=10s").expect("the property is valid");
    let empty = Vec::from_iter((1..=NODES).filter(|n| fleet.replicas_on_node(branch, *n) == 0));
    assert_eq!(empty.len(), 4);
    (fleet, branch, empty)
}

/// Runs until node `n` has all chunks, and checks that none loses redundancy meanwhile.
fn until_local(fleet: &mut Fleet, branch: BranchId, n: u32) {
    fleet.until("all chunks are local", 90, |fleet| {
        assert_eq!(fleet.state.survey(branch).degraded, 0);
        fleet.replicas_on_node(branch, n) == CHUNKS && fleet.state.unhealthy_chunks(branch).is_empty()
    });
}

#[track_caller]
fn assert_nothing_moves(fleet: &mut Fleet, secs: u64) {
    let before = fleet.placements();
    fleet.run(Span::secs(secs));
    assert_eq!(fleet.placements(), before);
}

fn set_maintenance(fleet: &mut Fleet, n: u32, on: bool) {
    let request = v1::SetMaintenanceRequest { node: format!("n{n}"), on, ..Default::default() };
    fleet.call(rpc::SetMaintenance, request).expect("the host exists");
}

/// Creates a volume with chunks of 4 GiB, and prefers node `near` unless that is 0.
fn create_near(fleet: &mut Fleet, name: &str, chunks: u64, near: u32) -> BranchId {
    let chunk_bytes = 4 << 30;
    let size = chunks * chunk_bytes;
    let request =
        v1::CreateVolumeRequest { name: name.into(), size, chunk_bytes, near, ..Default::default() };
    fleet.call(rpc::CreateVolume, request).expect("the volume fits");
    fleet.state.volume_named(name).expect("the volume exists").1.branch
}

fn waiting(fleet: &mut Fleet) -> String {
    fleet.show("v").locality.expect("the volume follows a guest").waiting
}

#[test]
fn replicas_follow_only_a_guest_that_stays() {
    let (mut fleet, branch, empty) = site("");
    fleet.replica_bytes.insert(branch, PERCENT);
    assert_nothing_moves(&mut fleet, 15);
    fleet.guest(empty[0], branch);
    assert_nothing_moves(&mut fleet, 8);
    fleet.admin_delayed(takeover_request("v", &format!("n{}", empty[1]))).unwrap();
    fleet.guest(empty[1], branch);
    assert_nothing_moves(&mut fleet, 8);
    assert!(waiting(&mut fleet).contains("start to move in"));

    fleet.until("the first round starts", 10, |fleet| fleet.placements() > 0);
    assert_eq!(fleet.replicas_on_node(branch, empty[1]), 2 * NODES as usize, "large copies form no batch");
    fleet.change_leader();
    until_local(&mut fleet, branch, empty[1]);
    assert_eq!(fleet.show("v").locality.unwrap().local_chunks as usize, CHUNKS);
    assert_eq!(fleet.state.drives_of(branch).len(), 3, "adjacent chunks still share their drives");
    assert_nothing_moves(&mut fleet, 30);
}

#[test]
fn nothing_follows_without_the_property() {
    let (mut fleet, branch, empty) = site("");
    fleet.guest(empty[0], branch);
    fleet.run(Span::secs(5));
    fleet.configure("v", "follow_after=none").unwrap();
    assert_nothing_moves(&mut fleet, 30);
    assert_eq!(fleet.show("v").locality, None);
}

#[test]
fn the_replica_in_the_zone_of_the_guest_is_the_one_that_moves() {
    for choice in 0..4 {
        let (mut fleet, branch, empty) = site("abcabca");
        fleet.guest(empty[choice], branch);
        until_local(&mut fleet, branch, empty[choice]);
        for (_, config) in fleet.state.chunks(branch).unwrap().iter() {
            let zones = config.members.iter().map(|member| fleet.state.zone_of(member.location.drive));
            assert_eq!(BTreeSet::from_iter(zones).len(), 3);
        }
    }
}

#[test]
fn no_replica_leaves_its_pool() {
    let (mut fleet, branch, empty) = site("");
    fleet.admin(pool_request("other", drive(empty[0]))).unwrap();
    fleet.guest(empty[0], branch);
    assert_nothing_moves(&mut fleet, 30);
    assert!(waiting(&mut fleet).contains("no drive"));
}

#[test]
fn following_waits_while_a_node_is_down() {
    let (mut fleet, branch, empty) = site("");
    fleet.kill_until_down(empty[1], 20);
    fleet.guest(empty[0], branch);
    assert_nothing_moves(&mut fleet, 20);
    assert!(waiting(&mut fleet).contains("all drives are up"));
    fleet.start(empty[1]);
    // The guest may have left that node, and gets the whole wait to return.
    assert_nothing_moves(&mut fleet, 9);
    until_local(&mut fleet, branch, empty[0]);
}

#[test]
fn following_stops_well_before_the_drive_is_full() {
    let (mut fleet, branch, empty) = site("");
    fleet.set("auto_balance", "off");
    fleet.replica_bytes.insert(branch, 4 * PERCENT);
    fleet.guest(empty[0], branch);
    fleet.run(Span::secs(60));
    assert_eq!(fleet.replicas_on_node(branch, empty[0]), 17, "one more would exceed 70 percent");
    assert!(waiting(&mut fleet).contains("free space"));
}

#[test]
fn balancing_takes_local_replicas_only_from_a_nearly_full_drive() {
    let (mut fleet, branch, empty) = site("");
    fleet.guest(empty[0], branch);
    until_local(&mut fleet, branch, empty[0]);
    fleet.replica_bytes.insert(branch, 3 * PERCENT);
    fleet.run(Span::secs(2));
    fleet.admin(balance_request()).unwrap();
    fleet.until("balancing has ended", 300, |fleet| {
        assert_eq!(fleet.replicas_on_node(branch, empty[0]), CHUNKS);
        fleet.state.index().moves.is_empty()
    });

    fleet.replica_bytes.insert(branch, 4 * PERCENT);
    fleet.until("the drive is below 75 percent", 300, |fleet| {
        fleet.replicas_on_node(branch, empty[0]) == 18 && fleet.state.index().moves.is_empty()
    });
    assert_nothing_moves(&mut fleet, 60);
}

#[test]
fn balancing_leaves_the_replicas_on_the_node_of_a_guest_that_is_shut_down() {
    let (mut fleet, branch, empty) = site("");
    fleet.guest(empty[0], branch);
    until_local(&mut fleet, branch, empty[0]);
    let epoch = fleet.node_mut(empty[0]).sessions.remove(&branch).unwrap().epoch;
    fleet.send(NodeId(empty[0]), Purpose::Other, MetaRequest::Detach { branch, epoch, clean: true });
    fleet.replica_bytes.insert(branch, 3 * PERCENT);
    fleet.run(Span::secs(120));
    assert!(fleet.show("v").locality.is_none() && fleet.state.drives_of(branch).len() > 3);
    assert_eq!(fleet.replicas_on_node(branch, empty[0]), CHUNKS);
}

#[test]
fn the_data_from_before_a_rollback_follows_but_the_parent_of_a_clone_does_not() {
    let (mut fleet, old, empty) = site("");
    complete(&mut fleet, 1, snapshot_request("v", "s"));
    complete(&mut fleet, 2, snapshot_request("v", "t"));
    complete(&mut fleet, 3, rollback_request("v", "s"));
    complete(&mut fleet, 4, clone_request(Some("s"), "clone"));
    let [new, clone] = ["v", "clone"].map(|name| BranchId(fleet.show(name).branch));
    fleet.guest(empty[0], new);
    fleet.guest(empty[1], clone);
    for (branch, n) in [(new, empty[0]), (old, empty[0]), (clone, empty[1])] {
        until_local(&mut fleet, branch, n);
    }
    assert_nothing_moves(&mut fleet, 30);
    assert_eq!(fleet.replicas_on_node(old, empty[1]), 0);
}

#[test]
fn the_disks_of_proxmox_and_kubernetes_follow_after_six_hours_unless_something_overrides_that() {
    let mut fleet = Fleet::new(NODES);
    fleet.define(Owner::Class, "fixed", "follow_after=none").unwrap();
    for (name, labels, properties, expected) in [
        ("plain", "guest=shop", "", "none (default)"),
        ("fleecing", "pve.owner=a", "", "none (default)"),
        ("v", "pve.owner=a pve.guest=100", "", "6h (default)"),
        ("claim", "kubernetes.namespace=a kubernetes.claim=b", "", "6h (default)"),
        ("own", "pve.owner=a pve.guest=101", "follow_after=1h", "1h (local)"),
        ("classed", "pve.owner=a pve.guest=102", "class=fixed", "none (class fixed)"),
    ] {
        fleet.create_with(name, 16, properties).unwrap();
        fleet.set_labels(name, labels);
        assert_eq!(fleet.property(name, "follow_after"), expected);
        let (volume, _) = fleet.state.volume_named(name).unwrap();
        assert_eq!(fleet.state.follow_after(volume).is_none(), expected.starts_with("none"));
    }
    let branch = BranchId(fleet.show("v").branch);
    let remote = (1..=NODES).find(|n| fleet.replicas_on_node(branch, *n) == 0).unwrap();
    fleet.guest(remote, branch);
    assert_nothing_moves(&mut fleet, 90);
    let text = waiting(&mut fleet);
    assert!(text.starts_with("the others start to move in 5h"), "{text}");
}

#[test]
fn the_time_during_a_maintenance_does_not_count() {
    let (mut fleet, branch, empty) = site("");
    set_maintenance(&mut fleet, empty[1], true);
    fleet.guest(empty[0], branch);
    assert_nothing_moves(&mut fleet, 30);
    assert!(waiting(&mut fleet).contains("in maintenance"));
    set_maintenance(&mut fleet, empty[1], false);
    assert_nothing_moves(&mut fleet, 7);
    until_local(&mut fleet, branch, empty[0]);
}

#[test]
fn following_leaves_the_space_for_the_rebuild_of_a_large_node() {
    let (mut fleet, branch, empty) = site("");
    fleet.set("auto_balance", "off");
    // The loss of this node would add 40 percent of a drive to each of the other six.
    let large = empty[1];
    fleet.node_mut(large).added_capacity = 300 * PERCENT;
    fleet.used.insert(NodeId(large), 240 * PERCENT);
    fleet.used.insert(NodeId(empty[0]), 51 * PERCENT);
    fleet.guest(empty[0], branch);
    assert_nothing_moves(&mut fleet, 30);
    assert!(waiting(&mut fleet).contains("free space"));
    fleet.used.insert(NodeId(empty[0]), 49 * PERCENT);
    until_local(&mut fleet, branch, empty[0]);
}

#[test]
fn a_new_volume_gets_a_local_copy_as_far_as_space_allows() {
    // A drive has space for 256 chunks, and 179 of them are 70 percent.
    for (used_percent, chunks, local) in [(0, 100, 100), (50, 100, 51), (80, 100, 1)] {
        let mut fleet = Fleet::new(NODES);
        fleet.used.insert(NodeId(4), used_percent * PERCENT);
        fleet.run(Span::secs(1));
        let branch = create_near(&mut fleet, "v", chunks, 4);
        fleet.until_healthy("v", 60);
        let found = fleet.replicas_on_node(branch, 4);
        // The other chunks are placed like those of any volume, which a full node gets few of.
        assert!((local..=local + 10).contains(&found), "{found} chunks at {used_percent} percent");
    }
}

/// The 48 disks of the aged site on seven nodes, each with the node of its guest. A chunk stands for 32 GiB.
struct Site {
    fleet: Fleet,
    disks: Vec<(String, BranchId, u32)>,
}

impl Site {
    /// Creates the disks, with so much data that the drives are `percent` full on average.
    fn new(percent: u64, is_near: bool) -> Site {
        let data = (0..).zip([48, 40, 32, 48, 40, 32]);
        let sizes = Vec::from_iter(data.chain((0..42).zip([1, 2, 4].into_iter().cycle())));
        let replicas = 3 * sizes.iter().map(|(_, chunks)| chunks).sum::<u64>();
        let mut fleet = Fleet::new(NODES);
        let mut disks = Vec::new();
        for (machine, chunks) in sizes {
            let name = format!("disk-{}", disks.len());
            let node = machine % NODES + 1;
            let branch = create_near(&mut fleet, &name, chunks, if is_near { node } else { 0 });
            fleet.replica_bytes.insert(branch, percent * PERCENT * u64::from(NODES) / replicas);
            fleet.run(Span::secs(1));
            disks.push((name, branch, node));
        }
        fleet.settle(600);
        for (_, branch, node) in &disks {
            fleet.guest(*node, *branch);
        }
        Site { fleet, disks }
    }

    /// Turns following on, and runs until it has ended.
    fn follow(&mut self) {
        for (name, ..) in &self.disks {
            self.fleet.configure(name, "follow_after=1s").unwrap();
        }
        let has_settled = (0..100).any(|_| {
            let before = self.fleet.placements();
            self.fleet.run(Span::secs(20));
            self.fleet.placements() == before
        });
        assert!(has_settled, "following and balancing undo each other");
    }

    /// Returns the percentage of chunks with a local copy, the number of sets of nodes in use, and the highest fill.
    fn measure(&self, label: &str) -> (usize, usize, u64) {
        let mut sets = BTreeSet::new();
        let mut chunks = 0;
        let mut local = 0;
        for (_, branch, node) in &self.disks {
            for (_, config) in self.fleet.state.chunks(*branch).unwrap().iter() {
                let nodes = BTreeSet::from_iter(config.members.iter().map(|member| member.location.node.0));
                chunks += 1;
                local += usize::from(nodes.contains(node));
                sets.insert(nodes);
            }
        }
        let fills = (1..=NODES).map(|n| self.fleet.usage_of(drive(n)).unwrap().0 / PERCENT);
        let figures = (100 * local / chunks, sets.len(), fills.max().unwrap());
        println!(
            "{label}: {} % local, {} of 35 sets of hosts, fullest drive {} %",
            figures.0, figures.1, figures.2
        );
        figures
    }
}

/// With `--nocapture`, this prints the figures of `docs/design/placement.md#effect-on-copysets`.
#[test]
fn a_site_gets_local_copies_and_can_still_rebuild_a_node() {
    let mut placed = Site::new(60, true);
    placed.follow();
    let (local, ..) = placed.measure("created near the guests");
    assert!(local >= 90);

    let mut site = Site::new(60, false);
    let (local, sets, _) = site.measure("without a preference");
    assert!(local <= 55 && sets <= 14);
    site.follow();
    let (local, _, fullest) = site.measure("after following");
    assert!(local >= 90 && fullest <= 70);

    site.fleet.set("down_out", "10s");
    site.fleet.kill_until_down(NODES, 20);
    site.fleet.until("the rebuild", 600, |fleet| {
        fleet.state.replicas_on(drive(NODES)) == 0 && fleet.state.index().unhealthy.is_empty()
    });
    let (.., fullest) = site.measure("after a rebuild");
    assert!(fullest <= 90);
}
