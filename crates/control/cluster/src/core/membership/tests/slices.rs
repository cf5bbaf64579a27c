//! A drive with several slices is one drive to administrators, and replicas do not move around within it.
//!
//! The tests use a `Fleet`: one leader and fake nodes, on simulated time.

use crate::testing::done;
use crate::testing::fleet::{Fleet, drive};
use crate::testing::requests::{balance_request, drain_drive_request, media_request, pool_request};
use crate::{AdminRefusal, Request};
use proto::control::WatchUpdate;
use proto::{DriveId, NodeId, Span};
use schema::v1::JobState;
use schema::{rpc, v1};

const SLICED: DriveId = DriveId(0xabcd_0000);

/// Returns three nodes, of which the first also has a drive with `slices` slices.
fn fleet(slices: u8) -> Fleet {
    let mut fleet = Fleet::new(3);
    (0..slices).for_each(|index| fleet.add_further_drive(1, SLICED.slice(index)));
    fleet.run(Span::secs(1));
    fleet
}

fn drives(fleet: &mut Fleet) -> Vec<v1::Drive> {
    fleet.read(rpc::ListDrives).drives
}

fn retire(fleet: &mut Fleet, drive: DriveId, retire: bool) {
    fleet.admin(drain_drive_request(drive, retire)).expect("the request is valid");
}

fn finish_jobs(fleet: &mut Fleet) {
    fleet.until("jobs done", 300, |fleet| {
        fleet.state.jobs().values().all(|job| job.state() != JobState::Running)
    });
}

fn replicas(fleet: &Fleet) -> [u64; 2] {
    [0, 1].map(|index| fleet.state.replicas_on(SLICED.slice(index)))
}

#[test]
fn slices_are_listed_drained_and_removed_as_one_drive() {
    let mut fleet = fleet(2);
    (0..6).for_each(|i| _ = fleet.ready(&format!("v{i}"), 16));
    assert_eq!(replicas(&fleet), [2, 2]);
    let list = drives(&mut fleet);
    let view = &list[3];
    assert_eq!((list.len(), fleet.status().drives, fleet.event_messages("DriveAdded").len()), (4, 4, 4));
    assert_eq!((DriveId(view.id), view.capacity, view.replicas, view.slices.len()), (SLICED, 2 << 40, 4, 2));

    let remove =
        || Request::new(rpc::RemoveDrive, v1::RemoveDriveRequest { drive: SLICED.0, ..Default::default() });
    assert!(matches!(fleet.admin(remove()), Err(AdminRefusal::HoldsReplicas { replicas: 4, .. })));
    let placements = fleet.placements();
    retire(&mut fleet, SLICED.slice(1), true);
    finish_jobs(&mut fleet);
    assert_eq!((replicas(&fleet), fleet.placements() - placements), ([0, 0], 4), "each copy moves once");
    assert_eq!(fleet.admin(remove()), done());
    assert!(fleet.state.was_removed(SLICED) && fleet.state.was_removed(SLICED.slice(1)));
    assert_eq!(drives(&mut fleet).len(), 3);
}

#[test]
fn the_pool_and_the_media_type_apply_to_every_slice() {
    let mut fleet = fleet(2);
    for request in [pool_request("fast", SLICED), media_request(SLICED, v1::Media::Hdd)] {
        fleet.admin(request).expect("the request is valid");
    }
    let last = SLICED.slice(1);
    assert_eq!((fleet.state.pool_of(last), fleet.state.media_of(last)), ("fast", Some(v1::Media::Hdd)));
}

#[test]
fn replicas_of_a_failed_slice_are_not_rebuilt_on_the_same_drive() {
    let mut fleet = fleet(2);
    fleet.set("down_out", "10s");
    (0..6).for_each(|i| _ = fleet.ready(&format!("v{i}"), 16));
    fleet.node_mut(1).further_drives.pop();
    fleet.until("rebuilt", 300, |fleet| replicas(fleet)[1] == 0);
    assert_eq!(replicas(&fleet), [2, 0]);
    assert_eq!((fleet.health_codes(), fleet.status().drives_up), (vec!["DRIVE_DOWN".into()], 3));
    assert_eq!(drives(&mut fleet)[3].state(), v1::DriveState::Down);
    assert!(fleet.event_messages("DriveDown")[0].contains(&SLICED.to_string()));
}

#[test]
fn replicas_move_between_slices_only_when_one_fills_up() {
    let mut fleet = fleet(1);
    retire(&mut fleet, drive(1), true);
    let volumes = Vec::from_iter((0..6).map(|i| fleet.ready(&format!("v{i}"), 16)));
    fleet.add_further_drive(1, SLICED.slice(1));
    let mut balance_at = |percent: u64| {
        fleet.replica_bytes.extend(volumes.iter().map(|branch| (*branch, (percent << 40) / 100)));
        fleet.run(Span::secs(2));
        fleet.admin(balance_request()).expect("the request is valid");
        finish_jobs(&mut fleet);
        replicas(&fleet)
    };
    assert_eq!(balance_at(5), [6, 0]);
    assert_eq!(balance_at(12), [3, 3]);
}

#[test]
fn slices_divide_the_history_memory_of_their_drive_by_demand() {
    let mut fleet = fleet(4);
    let percentages = |fleet: &Fleet| {
        let Some(WatchUpdate::HistoryLimit { capacities: weights, .. }) =
            &fleet.nodes[&NodeId(1)].history_limit
        else {
            panic!("the node has received no limit")
        };
        let slices = weights.iter().filter(|(id, _)| *id != drive(1)).map(|(_, weight)| *weight);
        Vec::from_iter(slices.clone().map(|weight| weight * 100 / slices.clone().sum::<u64>()))
    };
    assert_eq!(percentages(&fleet), [25; 4]);

    fleet.history_bytes.insert(SLICED.slice(2), 64 << 20);
    fleet.run(Span::secs(2));
    assert_eq!(percentages(&fleet), [5, 5, 85, 5]);

    fleet.history_bytes.insert(SLICED.slice(0), 64 << 20);
    fleet.run(Span::secs(2));
    assert_eq!(percentages(&fleet), [45, 5, 45, 5]);
}
