//! The order and the pace of rebuilds.
//!
//! The tests use a `Fleet`: one leader and fake nodes, on simulated time.

use crate::Op;
use crate::stored::Place;
use crate::testing::fleet::{Fleet, HEARTBEAT_INTERVAL, drive};
use crate::testing::requests::create_request;
use proto::work::{Unit, Work};
use proto::{BranchId, ChunkIndex, Configuration, NodeId, Span};

fn live_copies(fleet: &Fleet, branch: BranchId, chunk: ChunkIndex) -> usize {
    let config = fleet.state.configuration(branch, chunk).expect("the chunk exists");
    config.in_sync().filter(|member| fleet.nodes[&member.location.node].up).count()
}

#[test]
fn chunks_with_one_copy_get_their_replacements_first() {
    let mut fleet = Fleet::new(7);
    fleet.set("down_out", "20s");
    let branch = fleet.ready("v", 16 * 2000);
    // Two nodes fail that leave an earlier chunk with two copies and a later one with one.
    let chunks = fleet.state.chunks(branch).expect("the volume exists");
    let is_suitable = |pair: &[u32; 2]| {
        let lost = |c: &Configuration| c.members.iter().filter(|m| pair.contains(&m.location.node.0)).count();
        let mut losses = chunks.iter().map(|(_, config)| lost(&config)).filter(|&count| count > 0);
        losses.next() == Some(1) && losses.any(|count| count == 2)
    };
    let mut pairs = (1..=7).flat_map(|a| (1..a).map(move |b| [a, b]));
    let lost = pairs.find(is_suitable).expect("the chunks are on different sets of hosts");
    fleet.guest((1..=7).find(|n| !lost.contains(n)).expect("five hosts remain"), branch);
    fleet.resync_stalled = true;
    lost.into_iter().for_each(|n| fleet.kill(n));
    fleet.until("rebuild started", 40, |fleet| fleet.placements() > 0);

    let with_copies = |copies| {
        Vec::from_iter(
            (0..2000).map(ChunkIndex).filter(|&chunk| live_copies(&fleet, branch, chunk) == copies),
        )
    };
    let single = with_copies(1);
    let double = with_copies(2);
    assert!(double[0] < single[0]);
    let first = fleet.log.iter().find_map(Op::get::<Place>);
    let placed = first.map(|place| Vec::from_iter(place.items.iter().map(|item| item.chunk)));
    assert_eq!(placed, Some(single.into_iter().chain(double).take(256).collect()));
}

#[test]
fn volumes_with_one_copy_get_the_maintenance_sessions_first() {
    let mut fleet = Fleet::new(4);
    fleet.set("down_out", "20s");
    // The three remaining nodes run 48 sessions at a time. The volumes with two copies are the newest.
    for (number, copies) in [3; 80].into_iter().chain([2; 40]).enumerate() {
        fleet.admin(create_request(&format!("v{number}"), 16 << 20, Some(24), copies)).expect("created");
        fleet.run(Span::millis(100));
    }
    fleet.settle(20);
    let affected = |fleet: &Fleet, copies| -> Vec<BranchId> {
        let has_replica = |branch| fleet.state.drives_of(branch).iter().any(|(id, _)| *id == drive(4));
        let branches = fleet.state.branches().iter();
        branches
            .filter(|(id, row)| row.class.copies == copies && has_replica(**id))
            .map(|(id, _)| *id)
            .collect()
    };
    let single = affected(&fleet, 2);
    let double = affected(&fleet, 3);
    assert!(!single.is_empty() && double.len() >= 48, "{} and {}", single.len(), double.len());

    fleet.resync_stalled = true;
    fleet.kill(4);
    fleet.run(Span::secs(30));
    let assigned = |branches: &[BranchId]| {
        branches.iter().filter(|branch| fleet.state.branches()[branch].assigned.is_some()).count()
    };
    assert_eq!((assigned(&single), assigned(&double)), (single.len(), 48 - single.len()));
    fleet.resync_stalled = false;
    fleet.until("all are rebuilt", 60, |fleet| {
        single.iter().all(|&branch| live_copies(fleet, branch, ChunkIndex(0)) == 2)
            && double.iter().all(|&branch| live_copies(fleet, branch, ChunkIndex(0)) == 3)
    });
}

#[test]
fn the_setting_and_the_guests_of_any_node_change_the_schedule_of_a_running_rebuild() {
    let (mut fleet, _) = Fleet::with_guest(3, 16);
    let share = |fleet: &mut Fleet| {
        fleet.run(Span(3 * HEARTBEAT_INTERVAL.0));
        fleet.nodes[&NodeId(2)].rebuild_share
    };
    assert_eq!(share(&mut fleet), None, "a healthy cluster needs no schedule");

    fleet.kill_until_down(3, 5);
    assert_eq!(share(&mut fleet), Some(100));
    fleet.node_mut(1).rebuild_cost = Some(100);
    assert_eq!(share(&mut fleet), Some(27));
    fleet.set("rebuild_pace", "urgent");
    assert_eq!(share(&mut fleet), Some(60));
    let status = fleet.status();
    assert_eq!((&*status.rebuild_pace().to_string(), status.rebuild_share_percent), ("urgent", 60));
}

#[test]
fn waiting_for_a_node_does_not_cost_the_size_of_its_volumes() {
    let work = [96u32, 768, 6144].map(|chunks| {
        let (mut fleet, branch) = Fleet::with_guest(3, 16 * u64::from(chunks));
        fleet.kill_until_down(3, 10);
        fleet.until("all copies dropped", 60, |fleet| {
            fleet.state.chunks(branch).is_some_and(|all| all.unhealthy() == chunks)
        });
        fleet.run(Span::secs(1));
        Work::measure(|| fleet.run(Span::secs(3))).1.of(Unit::Chunk)
    });
    assert!(work[2] < work[0] + 1000, "{work:?}");
}
