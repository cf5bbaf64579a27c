//! Jobs, the trash and the system's snapshots give way to guests and their users.
//!
//! The tests use a `Fleet`: one leader and fake nodes, on simulated time.

use crate::exports::volumes;
use crate::testing::fleet::{Fleet, Purpose, drive};
use crate::testing::requests::{
    copies_request, create_request, delete_request, quota_request, snapshot_request_for,
};
use errors::ErrorCode;
use proto::control::{MetaRequest, MetaResponse};
use proto::space::{MeasureResult, UsageTotals};
use proto::{BranchId, NodeId, Span};
use schema::{rpc, v1};

const MIB: u64 = 1 << 20;
/// The usage up to which jobs may fill a fake drive.
const CEILING: u64 = (90 << 40) / 100;

fn reserve(fleet: &mut Fleet, name: &str, mib: u64) -> Result<(), ErrorCode> {
    let request = v1::ReserveSpaceRequest { name: name.into(), remaining_bytes: mib * MIB };
    fleet.call(rpc::ReserveSpace, request).map(drop).map_err(|refusal| refusal.code())
}

fn leave_for_jobs(fleet: &mut Fleet, mib: u64) {
    fleet.used = (1..=3).map(|n| (NodeId(n), CEILING - mib * MIB)).collect();
    fleet.run(Span::secs(1));
}

#[test]
fn jobs_cannot_overbook_and_stop_when_guests_take_the_space() {
    let mut fleet = Fleet::new(3);
    fleet.ready("a", 64);
    fleet.ready("b", 64);
    let refused = Err(ErrorCode::NO_SPACE_FOR_JOB);
    leave_for_jobs(&mut fleet, 100);
    assert_eq!(reserve(&mut fleet, "a", 60), Ok(()));
    assert_eq!(reserve(&mut fleet, "b", 60), refused);
    assert_eq!(reserve(&mut fleet, "b", 40), Ok(()));
    leave_for_jobs(&mut fleet, 70);
    assert_eq!(reserve(&mut fleet, "a", 60), refused);
    assert_eq!(reserve(&mut fleet, "b", 40), Ok(()), "one of the two can finish");
    fleet.run(Span::secs(31));
    assert_eq!(reserve(&mut fleet, "a", 60), Ok(()), "the other reservation has expired");
}

#[test]
fn more_copies_are_refused_unless_they_fit() {
    let mut fleet = Fleet::new(3);
    fleet.admin(create_request("v", 16 * MIB, None, 2)).expect("the volume is created");
    fleet.until_healthy("v", 10);
    let raise = copies_request("v", 3);
    leave_for_jobs(&mut fleet, 1);
    assert_eq!(fleet.admin(raise.clone()).unwrap_err().code(), ErrorCode::NO_SPACE_FOR_JOB);
    leave_for_jobs(&mut fleet, 800 << 10);
    fleet.admin(raise).expect("the copy fits");
}

#[test]
fn a_new_copy_needs_the_full_size_once_compression_is_off() {
    let mut fleet = Fleet::new(3);
    fleet.admin(create_request("v", 16 * MIB, None, 2)).expect("the volume is created");
    fleet.until_healthy("v", 10);
    fleet.configure("v", "compression=on").unwrap();
    fleet.configure("v", "compression=off").unwrap();
    fleet.expanding = 900 << 30;
    leave_for_jobs(&mut fleet, 800 << 10);
    assert_eq!(fleet.code(copies_request("v", 3)), Err(ErrorCode::NO_SPACE_FOR_JOB));
    fleet.configure("v", "compression=on").unwrap();
    assert_eq!(fleet.code(copies_request("v", 3)), Ok(()));
}

/// Returns full drives with three volumes in the trash, and the branch of a guest.
fn full_of_trash() -> (Fleet, BranchId) {
    let mut fleet = Fleet::new(3);
    let [guest, new, old, _] = ["guest", "new", "old", "empty"].map(|name| fleet.ready(name, 16));
    fleet.guest(1, guest);
    for name in ["empty", "old", "new"] {
        fleet.admin(delete_request(name, false, false)).expect("the volume is detached");
    }
    fleet.replica_bytes = [(guest, 900 << 30), (old, 40 << 30), (new, 40 << 30)].into();
    fleet.run(Span::secs(5));
    (fleet, guest)
}

/// Acts as a session whose write needs the first drive. Returns whether the write gets its space.
fn write(fleet: &mut Fleet, branch: BranchId) -> bool {
    for _ in 0..100 {
        if fleet.usage_of(drive(1)).is_some_and(|(used, _)| used < 970 << 30) {
            return true;
        }
        let epoch = fleet.state.branches()[&branch].epoch;
        let token = fleet.send(
            NodeId(1),
            Purpose::Other,
            MetaRequest::NeedSpace { branch, epoch, drives: vec![drive(1)] },
        );
        if fleet.responses[&token] != MetaResponse::Ok {
            return false;
        }
        for (node, order) in std::mem::take(&mut fleet.measures) {
            let measured = MeasureResult { id: order.id, totals: UsageTotals::default() };
            fleet.send(node, Purpose::Other, MetaRequest::Measured { node, measured });
        }
        fleet.run(Span::millis(500));
    }
    panic!("the write waits for ever");
}

fn trash(fleet: &Fleet) -> Vec<String> {
    volumes::trash_views(&fleet.state).into_iter().map(|view| view.name).collect()
}

#[test]
fn a_write_erases_only_the_oldest_volume_that_frees_the_drive() {
    let (mut fleet, guest) = full_of_trash();
    assert!(fleet.health_codes().contains(&"TRASH_AT_RISK".to_owned()));
    assert_eq!(trash(&fleet).len(), 3, "a full drive alone erases nothing");
    assert!(write(&mut fleet, guest));
    fleet.run(Span::secs(10));
    assert_eq!(trash(&fleet), ["new", "empty"]);
}

#[test]
fn a_write_waits_for_balancing_unless_it_is_stuck() {
    for is_stuck in [false, true] {
        let mut fleet = Fleet::new(3);
        fleet.set("auto_balance", "off");
        let guest = fleet.ready("guest", 64);
        fleet.guest(1, guest);
        fleet.add_second_drive(1);
        fleet.replica_bytes.insert(guest, 245 << 30);
        fleet.run(Span::secs(5));
        assert!(!write(&mut fleet, guest), "no job will start");
        fleet.resync_stalled = is_stuck;
        fleet.run(Span::secs(1));
        fleet.set("auto_balance", "on");
        assert_eq!(write(&mut fleet, guest), !is_stuck);
    }
}

#[test]
fn a_volume_can_be_created_on_full_drives_if_their_trash_gives_way() {
    let (mut fleet, _) = full_of_trash();
    fleet.ready("first", 16);
    assert_eq!(trash(&fleet).len(), 3, "only a write erases anything");
    fleet.set("trash_gives_way", "off");
    let refusal = fleet.admin(create_request("second", 16 * MIB, None, 3)).unwrap_err();
    assert_eq!(refusal.code(), ErrorCode::TOO_FEW_NODES);
}

#[test]
fn the_trash_stays_if_the_setting_is_off() {
    let (mut fleet, guest) = full_of_trash();
    fleet.set("trash_gives_way", "off");
    assert!(!fleet.health_codes().contains(&"TRASH_AT_RISK".to_owned()));
    assert!(!write(&mut fleet, guest));
    assert_eq!(trash(&fleet).len(), 3);
}

#[test]
fn the_trash_does_not_give_way_to_a_job() {
    let (mut fleet, target) = full_of_trash();
    fleet.replica_bytes.insert(target, 1);
    fleet.run(Span::secs(2));
    assert_eq!(reserve(&mut fleet, "guest", 1), Ok(()));
    fleet.replica_bytes.insert(target, 900 << 30);
    fleet.run(Span::secs(2));
    assert!(!write(&mut fleet, target));
    assert_eq!(trash(&fleet).len(), 3);
}

#[test]
fn snapshots_for_backups_neither_use_nor_need_the_quota() {
    let mut fleet = Fleet::new(3);
    fleet.ready("v", 16);
    fleet.admin(quota_request("v", 1)).expect("the volume exists");
    for (id, is_system, fits) in [(1, true, true), (2, false, true), (3, true, true), (4, false, false)] {
        let purpose = if is_system { v1::SnapshotPurpose::Backup } else { v1::SnapshotPurpose::Manual };
        let request = snapshot_request_for("v", &format!("s{id}"), purpose);
        assert_eq!(fleet.admin_delayed(request).is_ok(), fits, "snapshot {id}");
    }
}
