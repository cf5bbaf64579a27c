//! All wall clocks jump together, forwards or backwards, and no timer is misled.
//!
//! The tests run the leader against fake nodes, with `Fleet`.

use crate::AdminRefusal;
use crate::testing::done;
use crate::testing::fleet::Fleet;
use crate::testing::plans::snapshot_plan;
use crate::testing::requests::{
    delete_request, delete_snapshot_request, snapshot_message, snapshot_name, snapshot_request,
    takeover_request,
};
use errors::ErrorCode;
use proto::{NodeId, Span};
use schema::{rpc, v1};

const MINUTE: u64 = 60_000;
const YEAR: u64 = 365 * 24 * 60 * MINUTE;
/// The value of `Fleet::clock_ahead_ms` that counts as the right time.
const RIGHT: u64 = 50 * YEAR;

/// Returns a cluster with the volume `v` whose clocks are right.
fn fleet(nodes: u32) -> Fleet {
    let mut fleet = Fleet::with_clock(nodes, RIGHT);
    fleet.ready("v", 16);
    fleet
}

fn boot_with_clock(fleet: &mut Fleet, clock_ahead_ms: u64, run_minutes: u64) {
    fleet.clock_ahead_ms = clock_ahead_ms;
    fleet.restart_metads();
    fleet.run(Span::millis(run_minutes * MINUTE + 10_000));
}

fn attach_policy(fleet: &mut Fleet) {
    fleet.set_plan(snapshot_plan("p", "guest:v", "*/10 * * * *", 2));
}

/// Returns the slots of the scheduled snapshots, in the order of creation.
fn slots(fleet: &Fleet) -> Vec<u64> {
    fleet.state.snapshots().values().filter_map(|snapshot| Some(snapshot.policy?.slot_ms)).collect()
}

fn protect(fleet: &mut Fleet, until_ms: u64) -> Result<v1::Done, AdminRefusal> {
    let name = Some(snapshot_name("v", "s"));
    fleet.call(rpc::ProtectSnapshot, v1::ProtectSnapshotRequest { name, until_ms, ..Default::default() })
}

#[test]
fn the_trash_retains_a_volume_for_its_time_whatever_the_clock_shows() {
    for (at_deletion, afterwards) in
        [(RIGHT, RIGHT + YEAR), (RIGHT - 10 * YEAR, RIGHT), (RIGHT + YEAR, RIGHT)]
    {
        let mut fleet = fleet(3);
        fleet.set("trash", "10m");
        boot_with_clock(&mut fleet, at_deletion, 0);
        fleet.admin(delete_request("v", false, false)).expect("deleted");
        boot_with_clock(&mut fleet, afterwards, 5);
        let listed = fleet.read(rpc::ListTrash).volumes;
        assert!(listed[0].until_ms.abs_diff(fleet.wall_ms() + 5 * MINUTE) < MINUTE, "{listed:?}");
        assert!(!fleet.event_messages("ClockJumped").is_empty());
        // The time that has passed survives a restart.
        boot_with_clock(&mut fleet, afterwards, 4);
        assert_eq!(fleet.state.trash().len(), 1);
        fleet.until("purged", 120, |fleet| fleet.state.trash().is_empty());
    }
}

#[test]
fn a_jump_neither_hastens_nor_delays_a_rebuild() {
    for jumped in [RIGHT + YEAR, RIGHT - YEAR] {
        let mut fleet = fleet(4);
        fleet.set("down_out", "3m");
        let branch = fleet.state.volume_named("v").expect("created").1.branch;
        let holder = (1..=4).find(|n| fleet.replicas_on_node(branch, *n) > 0).expect("some host has a copy");
        fleet.kill_until_down(holder, 5);
        boot_with_clock(&mut fleet, jumped, 2);
        assert_eq!(fleet.placements(), 0);
        fleet.until("the rebuild", 60, |fleet| fleet.placements() > 0);
    }
}

#[test]
fn a_jump_does_not_reset_flap_damping() {
    let mut fleet = fleet(4);
    for _ in 0..2 {
        fleet.kill_until_down(2, 5);
        fleet.start(2);
        fleet.run(Span::secs(2));
        fleet.clock_ahead_ms += YEAR;
    }
    assert_eq!(fleet.state.flap_count(NodeId(2)), 2);
}

#[test]
fn a_jump_does_not_end_a_protection() {
    let mut fleet = fleet(3);
    fleet.admin(snapshot_request("v", "s")).expect("sealed at once");
    let until_ms = fleet.wall_ms() + 5 * MINUTE;
    protect(&mut fleet, until_ms).expect("protected");
    boot_with_clock(&mut fleet, RIGHT + YEAR, 1);
    let delete = || delete_snapshot_request("v", "s");
    for request in [delete(), delete_request("v", true, false)] {
        assert_eq!(
            fleet.admin(request).map_err(|refusal| refusal.code()),
            Err(ErrorCode::SNAPSHOT_PROTECTED)
        );
    }
    let soon = fleet.wall_ms() + 1000;
    assert_eq!(
        protect(&mut fleet, soon).map_err(|refusal| refusal.code()),
        Err(ErrorCode::SNAPSHOT_PROTECTED),
        "that would shorten it"
    );
    fleet.run(Span::secs(4 * 60));
    assert_eq!(fleet.admin(delete()), done());
}

#[test]
fn a_protection_date_in_the_past_is_refused() {
    let mut fleet = fleet(3);
    fleet.admin(snapshot_request("v", "s")).expect("sealed at once");
    let past = fleet.wall_ms() - 1;
    assert_eq!(
        protect(&mut fleet, past).map_err(|refusal| refusal.code()),
        Err(ErrorCode::PROTECTION_IN_PAST)
    );
    let create = v1::CreateSnapshotsRequest { protect_until_ms: past, ..snapshot_message("v", "t") };
    assert_eq!(
        fleet.call(rpc::CreateSnapshots, create).map_err(|refusal| refusal.code()),
        Err(ErrorCode::PROTECTION_IN_PAST)
    );
}

#[test]
fn snapshots_from_the_future_neither_silence_a_policy_nor_evict_others() {
    let mut fleet = fleet(3);
    attach_policy(&mut fleet);
    fleet.run(Span::millis(21 * MINUTE));
    let good = slots(&fleet);
    boot_with_clock(&mut fleet, RIGHT + YEAR, 10);
    let with_future = slots(&fleet);
    assert_eq!((&with_future[..2], with_future.len()), (&good[..], 4));
    boot_with_clock(&mut fleet, RIGHT, 0);
    assert_eq!(slots(&fleet).len(), 5, "the policy goes on");
    assert_eq!(fleet.health_codes(), ["SNAPSHOT_IN_FUTURE"]);
    fleet.run(Span::millis(70 * MINUTE));
    let now = fleet.wall_ms();
    let after = slots(&fleet);
    assert_eq!((&after[..2], after.len()), (&with_future[2..], 4), "retention has resumed");
    assert!(after[2..].iter().all(|slot| (now - 20 * MINUTE..=now).contains(slot)), "{after:?}");
}

#[test]
fn a_policy_that_was_attached_in_the_future_runs_and_prunes() {
    let mut fleet = fleet(3);
    fleet.clock_ahead_ms = RIGHT + YEAR;
    attach_policy(&mut fleet);
    boot_with_clock(&mut fleet, RIGHT, 71);
    assert_eq!((slots(&fleet).len(), fleet.health_codes().len()), (2, 0));
}

#[test]
fn a_jump_does_not_extend_a_migration_permit() {
    let mut fleet = fleet(3);
    let branch = fleet.state.volume_named("v").expect("created").1.branch;
    fleet.guest(1, branch);
    fleet.admin(takeover_request("v", "node-2")).expect("permitted");
    boot_with_clock(&mut fleet, RIGHT - YEAR, 10);
    assert!(fleet.try_guest(2, branch).is_some(), "the permit has expired");
}
