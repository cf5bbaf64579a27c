//! Pools, failure domains, and the jobs that move replicas between them.
//!
//! The tests use a `Fleet`: one leader and fake nodes, on simulated time.

use crate::stored::{DriveAdd, NodeRegister};
use crate::testing::fleet::{Fleet, drive};
use crate::testing::message_of;
use crate::testing::requests::{
    balance_request, cancel_request, clone_request, copies_request, create_request, delete_request,
    drain_drive_request, grow_request, media_request, rollback_request, snapshot_request,
};
use crate::{AdminRefusal, MetaState, Request};
use errors::ErrorCode;
use proto::{BranchId, Configuration, DriveId, JobId, NodeId, ProcessNumber, PublicKeyId, Span};
use schema::rows::Placement;
use schema::v1::JobState;
use schema::{rpc, v1};
use std::collections::BTreeSet;

type Outcome = Result<v1::DrainResponse, AdminRefusal>;

const NO_JOB: Outcome = Ok(v1::DrainResponse { job: None });

fn second(n: u32) -> DriveId {
    DriveId(2000 + u64::from(n))
}

/// Like [`fleet`], with a second drive in each node, which is in the pool `fast`.
fn two_pools(nodes: u32) -> Fleet {
    let mut fleet = Fleet::new(nodes);
    (1..=nodes).for_each(|n| fleet.add_second_drive(n));
    assert_eq!(assign(&mut fleet, "fast", (1..=nodes).map(second), false), NO_JOB);
    fleet
}

fn assign(
    fleet: &mut Fleet,
    pool: &str,
    drives: impl IntoIterator<Item = DriveId>,
    keep_data: bool,
) -> Outcome {
    let create = !fleet.state.pool_exists(pool);
    let drives = drives.into_iter().map(|drive| drive.0).collect();
    let request =
        v1::AssignDrivesRequest { pool: pool.into(), create, drives, keep_data, ..Default::default() };
    fleet.call(rpc::AssignDrives, request)
}

fn move_to(fleet: &mut Fleet, name: &str, to: Placement) -> Outcome {
    let request = v1::MoveVolumeRequest {
        name: name.into(),
        pool: to.pool,
        failure_domain: to.domain,
        all_zones: to.zones.is_empty(),
        zones: to.zones.into_iter().collect(),
        ..Default::default()
    };
    fleet.call(rpc::MoveVolume, request)
}

fn by_zone() -> Placement {
    Placement { domain: v1::FailureDomain::Zone.into(), ..Placement::default() }
}

/// Gives node 1 the first letter of `zones` as its zone, and so on.
pub fn set_zones(fleet: &mut Fleet, zones: &str) {
    for (n, zone) in (1..).zip(zones.chars()) {
        let node = NodeId(n);
        let zone = zone.to_string();
        let address = format!("h{n}:1");
        let process = ProcessNumber(fleet.nodes[&node].process);
        let register = NodeRegister { node, zone, address, identity: PublicKeyId(n.into()), process };
        fleet.submit(register).expect("the host registers");
    }
}

fn job(outcome: Outcome) -> JobId {
    JobId(outcome.expect("the request succeeds").job.expect("a job starts").id)
}

fn code<T: std::fmt::Debug>(outcome: Result<T, AdminRefusal>) -> ErrorCode {
    outcome.expect_err("the request is refused").code()
}

fn configurations(fleet: &Fleet) -> impl Iterator<Item = Configuration> {
    fleet
        .state
        .branches()
        .keys()
        .filter_map(|b| fleet.state.chunks(*b))
        .flat_map(|c| c.iter().map(|(_, c)| c))
}

/// Returns the fewest zones in which a chunk has in-sync replicas.
fn fewest_zones(fleet: &Fleet) -> usize {
    let zones = |c: Configuration| {
        BTreeSet::from_iter(c.in_sync().map(|m| &fleet.state.nodes()[&m.location.node].zone)).len()
    };
    configurations(fleet).map(zones).min().expect("there are chunks")
}

/// Runs until the job is done. Every chunk must have in-sync replicas on `least` nodes meanwhile.
fn finish(fleet: &mut Fleet, job: JobId, least: usize) {
    fleet.until("the job ends", 120, |fleet| {
        let nodes = |c: Configuration| BTreeSet::from_iter(c.in_sync().map(|m| m.location.node)).len();
        assert!(configurations(fleet).all(|c| nodes(c) >= least));
        fleet.state.jobs()[&job].state() != JobState::Running
    });
    assert_eq!(fleet.state.jobs()[&job].state(), JobState::Done);
    fleet.state.check();
    assert!(MetaState::load(fleet.state.rows()).expect("the rows load") == fleet.state);
}

/// Returns the pools that hold replicas of the branch, separated by spaces.
fn pools_of(fleet: &Fleet, branch: BranchId) -> String {
    let state = &fleet.state;
    let holders =
        state.drives().keys().filter(|d| state.branches_on(**d).is_some_and(|on| on.contains_key(&branch)));
    Vec::from_iter(BTreeSet::from_iter(holders.map(|d| state.pool_of(*d)))).join(" ")
}

fn is_misplaced(fleet: &mut Fleet) -> bool {
    fleet.health_codes().contains(&"VOLUME_MISPLACED".to_owned())
}

/// Sends a request that waits for a session, and runs until all sessions have ended.
pub fn complete(fleet: &mut Fleet, id: u128, request: Request) {
    let token = fleet.begin(id << 32, request);
    fleet.response(token, 20).expect("the request succeeds");
    fleet.run(Span::secs(3));
    fleet.settle(30);
}

#[test]
fn a_move_covers_all_branches_keeps_the_redundancy_and_survives_an_election() {
    let mut fleet = two_pools(3);
    let old = fleet.ready("v", 320);
    complete(&mut fleet, 1, snapshot_request("v", "s"));
    complete(&mut fleet, 2, snapshot_request("v", "t"));
    complete(&mut fleet, 3, rollback_request("v", "s"));
    complete(&mut fleet, 4, clone_request(Some("s"), "early"));
    let new = proto::BranchId(fleet.show("v").branch);
    let early = proto::BranchId(fleet.show("early").branch);
    assert_eq!([old, new].map(|branch| pools_of(&fleet, branch)), ["default"; 2]);

    fleet.fill = 1;
    let id = job(move_to(&mut fleet, "v", Placement::in_pool("fast")));
    assert_eq!(job(move_to(&mut fleet, "v", Placement::in_pool("fast"))), id, "a retry returns the same job");
    assert_eq!(code(move_to(&mut fleet, "v", Placement::default())), ErrorCode::JOB_RUNNING);
    assert_eq!(fleet.show("v").placement.unwrap().misplaced_replicas, 120);
    fleet.run(Span::secs(6));
    let shown = fleet.call(rpc::ShowJob, v1::ShowJobRequest { id: id.0 }).unwrap();
    assert!(0 < shown.done && shown.done < shown.total && shown.problem.is_empty(), "{shown:?}");
    fleet.change_leader();
    finish(&mut fleet, id, 3);
    assert_eq!([old, new, early].map(|branch| pools_of(&fleet, branch)), ["fast", "fast", "default"]);
    assert_eq!(fleet.show("early").placement.unwrap().inherited_pools, ["fast"]);
    fleet.settle(30);
    fleet.run(Span::secs(5));
    fleet.assert_idle(30);
}

#[test]
fn growth_clones_rebuilds_drains_and_balancing_stay_in_the_pool() {
    let mut fleet = two_pools(5);
    fleet.set("down_out", "10s");
    let v = fleet.ready("v", 160);
    let other = fleet.ready("other", 16);
    let id = job(move_to(&mut fleet, "v", Placement::in_pool("fast")));
    finish(&mut fleet, id, 3);
    complete(&mut fleet, 1, grow_request("v", 160 << 20));
    complete(&mut fleet, 2, clone_request(None, "clone"));
    let id = JobId(message_of(rpc::Balance, fleet.admin(balance_request())).id);
    finish(&mut fleet, id, 3);
    let drain = v1::DrainDriveRequest { drive: second(1).0, drain: true, ..Default::default() };
    let id = job(fleet.call(rpc::DrainDrive, drain));
    finish(&mut fleet, id, 3);
    assert!(fleet.state.replicas_on(second(2)) > 0);
    fleet.kill(2);
    fleet.until("rebuilt", 60, |fleet| fleet.state.replicas_on(second(2)) == 0);
    let clone = proto::BranchId(fleet.show("clone").branch);
    assert_eq!([v, clone, other].map(|branch| pools_of(&fleet, branch)), ["fast", "fast", "default"]);

    // The default pool has drives to spare, but they are of no use to the volume.
    fleet.run(Span::secs(5));
    assert_eq!(code(fleet.admin(copies_request("v", 5))), ErrorCode::TOO_FEW_DOMAINS);
    fleet.admin(drain_drive_request(second(3), true)).expect("the drain starts");
    fleet.run(Span::secs(20));
    let (_, reason) = fleet.job_states().pop().expect("the drain is listed");
    assert!(reason.contains("no suitable host is left"), "{reason}");
    assert_eq!(pools_of(&fleet, v), "fast");
}

#[test]
fn a_move_does_not_wait_for_a_source_node_that_is_down() {
    let mut fleet = two_pools(4);
    let branch = fleet.ready("v", 64);
    let holder = (1..=4).find(|n| fleet.state.replicas_on(drive(*n)) > 0).expect("some host has a copy");
    fleet.kill_until_down(holder, 10);
    let id = job(move_to(&mut fleet, "v", Placement::in_pool("fast")));
    finish(&mut fleet, id, 2);
    assert!(pools_of(&fleet, branch) == "fast" && fleet.state.is_healthy(branch));
}

#[test]
fn a_cancelled_move_restores_the_placement_and_moves_nothing_more() {
    let mut fleet = two_pools(3);
    let branch = fleet.ready("v", 64);
    let id = job(move_to(&mut fleet, "v", Placement::in_pool("fast")));
    fleet.until("started", 20, |fleet| fleet.placements() > 0);
    fleet.admin(cancel_request(id)).expect("the job is running");
    let placements = fleet.placements();
    fleet.run(Span::secs(30));
    assert_eq!((fleet.placements(), &*pools_of(&fleet, branch)), (placements, "default fast"));
    assert!(
        fleet.state.placement(fleet.state.volume_named("v").unwrap().0).is_default()
            && is_misplaced(&mut fleet)
    );
    let id = job(move_to(&mut fleet, "v", Placement::default()));
    finish(&mut fleet, id, 3);
    assert!(pools_of(&fleet, branch) == "default" && !is_misplaced(&mut fleet));

    let id = job(move_to(&mut fleet, "v", Placement::in_pool("fast")));
    fleet.admin(delete_request("v", true, false)).expect("the volume is deleted");
    assert_eq!(fleet.state.jobs()[&id].state(), JobState::Aborted);
    fleet.state.check();
}

#[test]
fn moves_that_would_not_fit_are_refused() {
    let mut fleet = two_pools(4);
    let large = fleet.ready("v", 16);
    let also_large = fleet.ready("w", 16);
    let ballast = fleet.ready("ballast", 16);
    let id = job(move_to(&mut fleet, "ballast", Placement::in_pool("fast")));
    finish(&mut fleet, id, 3);
    fleet.replica_bytes = [(large, 400 << 30), (also_large, 400 << 30), (ballast, 650 << 30)].into();
    fleet.run(Span::secs(3));
    assert_eq!(code(move_to(&mut fleet, "ballast", Placement::default())), ErrorCode::POOL_FULL);
    assert_eq!(code(move_to(&mut fleet, "v", Placement::in_pool("absent"))), ErrorCode::NOT_FOUND);
    assert_eq!(code(move_to(&mut fleet, "v", by_zone())), ErrorCode::TOO_FEW_DOMAINS, "no host has a zone");
    job(move_to(&mut fleet, "v", Placement::in_pool("fast")));
    assert_eq!(
        code(move_to(&mut fleet, "w", Placement::in_pool("fast"))),
        ErrorCode::POOL_FULL,
        "the space is promised to v"
    );
}

#[test]
fn a_copy_that_is_being_replaced_does_not_count_twice_against_a_move() {
    let mut fleet = two_pools(4);
    set_zones(&mut fleet, "aabc");
    let branch = fleet.ready("v", 16);
    fleet.replica_bytes = [(branch, 1 << 30)].into();
    fleet.run(Span::secs(3));
    let holder = (1..=4).map(drive).find(|drive| fleet.state.replicas_on(*drive) > 0).unwrap();
    fleet.resync_stalled = true;
    fleet.admin(drain_drive_request(holder, true)).expect("the drain starts");
    fleet.until("a chunk has four members", 10, |fleet| {
        configurations(fleet).any(|config| config.members.len() == 4)
    });

    // The pool has exactly one zone for each copy.
    job(move_to(&mut fleet, "v", Placement { pool: "fast".into(), ..by_zone() }));
}

#[test]
fn a_drive_changes_pools_only_if_its_replicas_can_move_off() {
    let mut fleet = Fleet::new(4);
    let branch = fleet.ready("v", 64);
    let holders = Vec::from_iter((1..=4).filter(|n| fleet.state.replicas_on(drive(*n)) > 0));
    let [first, next] = [drive(holders[0]), drive(holders[1])];
    fleet.used = (1..=4).map(|n| (NodeId(n), 1000 << 30)).collect();
    fleet.run(Span::secs(2));
    assert_eq!(code(assign(&mut fleet, "bulk", [first], false)), ErrorCode::POOL_FULL);
    assert!(!fleet.state.pool_exists("bulk"));
    fleet.used.clear();
    fleet.run(Span::secs(2));
    let id = job(assign(&mut fleet, "bulk", [first], false));
    finish(&mut fleet, id, 3);
    assert_eq!(pools_of(&fleet, branch), "default");
    assert_eq!(code(assign(&mut fleet, "bulk", [next], false)), ErrorCode::DRIVES_NEEDED);

    // The volume follows its drives once all of them have changed pools.
    let placements = fleet.placements();
    assert_eq!(assign(&mut fleet, "bulk", [next], true), NO_JOB);
    fleet.run(Span::secs(10));
    assert!(is_misplaced(&mut fleet));
    assert_eq!(assign(&mut fleet, "bulk", (1..=4).map(drive), true), NO_JOB);
    assert_eq!(
        (fleet.state.placement(fleet.state.volume_named("v").unwrap().0), fleet.placements()),
        (Placement::in_pool("bulk"), placements)
    );
    assert_eq!(code(fleet.admin(create_request("w", 1 << 20, None, 3))), ErrorCode::POOL_REQUIRED);

    let delete = v1::DeletePoolRequest { name: "bulk".into(), ..Default::default() };
    assert_eq!(code(fleet.call(rpc::DeletePool, delete.clone())), ErrorCode::POOL_IN_USE);
    assert_eq!(assign(&mut fleet, "default", (1..=4).map(drive), true), NO_JOB);
    assert_eq!(fleet.call(rpc::DeletePool, delete), Ok(v1::Done {}));
    assert!(!fleet.state.has_pools() && !is_misplaced(&mut fleet));
}

#[test]
fn automatic_copies_follow_the_nodes_of_the_pool() {
    let mut fleet = two_pools(3);
    assign(&mut fleet, "fast", [drive(3)], false).expect("the drive is empty");
    complete(&mut fleet, 1, create_request("v", 1 << 20, None, 0));
    assert_eq!(fleet.show("v").copies, 2);
    let id = job(move_to(&mut fleet, "v", Placement::in_pool("fast")));
    finish(&mut fleet, id, 2);
    fleet.until_healthy("v", 30);
    let shown = fleet.show("v");
    assert_eq!((shown.copies, &*pools_of(&fleet, proto::BranchId(shown.branch))), (3, "fast"));
}

#[test]
fn copies_never_share_a_zone_even_after_a_zone_is_lost() {
    let mut fleet = Fleet::new(6);
    fleet.set("down_out", "10s");
    let branch = fleet.ready("v", 160);
    let mut nodes = Vec::from_iter(1..=6);
    nodes.sort_by_key(|n| std::cmp::Reverse(fleet.replicas_on_node(branch, *n)));
    let zone_of =
        |n| ["a", "a", "b", "b", "c", "c"][nodes.iter().position(|other| *other == n).expect("a host")];
    set_zones(&mut fleet, &String::from_iter((1..=6).map(zone_of)));
    assert_eq!(fewest_zones(&fleet), 2);
    let id = job(move_to(&mut fleet, "v", by_zone()));
    finish(&mut fleet, id, 3);
    complete(&mut fleet, 1, grow_request("v", 160 << 20));
    complete(&mut fleet, 2, clone_request(None, "clone"));
    assert_eq!(fewest_zones(&fleet), 3);

    // A node's replicas are rebuilt in its own zone. Those of a whole zone are not rebuilt at all.
    fleet.kill(nodes[0]);
    fleet.until("rebuilt", 60, |fleet| fleet.state.replicas_on(drive(nodes[0])) == 0);
    assert_eq!(fewest_zones(&fleet), 3);
    let placements = fleet.placements();
    fleet.kill(nodes[1]);
    fleet.run(Span::secs(60));
    assert_eq!(fleet.placements(), placements);
    assert!(fleet.show("v").faults[0].action.contains("no suitable host is left"));
    complete(&mut fleet, 3, grow_request("v", 16 << 20));
    fleet.start(nodes[0]);
    fleet.until("rebuilt", 120, |fleet| fleet.state.replicas_on(drive(nodes[1])) == 0);
    fleet.until_healthy("v", 60);
    assert_eq!(fewest_zones(&fleet), 3);
}

#[test]
fn a_returning_replica_and_its_replacement_do_not_displace_another_zone() {
    let mut fleet = Fleet::new(3);
    set_zones(&mut fleet, "abc");
    fleet.set("down_out", "10s");
    fleet.set("auto_balance", "off");
    let branch = fleet.ready("v", 16);
    assert_eq!(move_to(&mut fleet, "v", by_zone()), NO_JOB);
    (4..=6).for_each(|n| fleet.add(n));
    set_zones(&mut fleet, "abccbb");
    fleet.guest(2, branch);
    fleet.resync_stalled = true;
    fleet.kill(3);
    fleet.until("replaced", 30, |fleet| fleet.replicas_on_node(branch, 4) == 1);
    fleet.start(3);
    fleet.kill_until_down(1, 10);
    fleet.resync_stalled = false;
    fleet.run(Span::secs(3));
    fleet.start(1);
    fleet.until("three copies", 60, |fleet| configurations(fleet).all(|c| c.members.len() == 3));
    fleet.until_healthy("v", 60);
    assert_eq!(fewest_zones(&fleet), 3);
}

#[test]
fn a_change_of_zone_causes_a_warning_and_moves_nothing_by_itself() {
    let mut fleet = Fleet::new(5);
    set_zones(&mut fleet, "abcdd");
    let branch = fleet.ready("v", 64);
    let allowed = Placement { zones: ["a", "b", "c"].map(String::from).into(), ..by_zone() };
    if let Ok(v1::DrainResponse { job: Some(job) }) = move_to(&mut fleet, "v", allowed.clone()) {
        finish(&mut fleet, JobId(job.id), 3);
    }
    let loads = |fleet: &Fleet| [1, 2, 3, 4, 5].map(|n| fleet.replicas_on_node(branch, n));
    assert_eq!(loads(&fleet), [4, 4, 4, 0, 0]);
    set_zones(&mut fleet, "abbcd");
    fleet.run(Span::secs(30));
    assert!(loads(&fleet) == [4, 4, 4, 0, 0] && is_misplaced(&mut fleet));
    let id = job(move_to(&mut fleet, "v", allowed));
    finish(&mut fleet, id, 3);
    assert_eq!((fewest_zones(&fleet), loads(&fleet)[3], is_misplaced(&mut fleet)), (3, 4, false));
}

#[test]
fn a_drive_registers_with_its_pool_and_media_type() {
    let register = |fleet: &mut Fleet, n, pool: Option<&str>| {
        let node = NodeId(1);
        let path = "p".into();
        let pool = pool.map(String::from);
        let registration = DriveAdd {
            node,
            drive: drive(n),
            capacity: 1 << 40,
            path,
            pool,
            media: Some(v1::Media::Hdd.into()),
        };
        fleet.submit(registration).expect("the drive is registered");
    };
    let mut fleet = Fleet::new(1);
    register(&mut fleet, 7, Some("bulk"));
    register(&mut fleet, 1, Some("bulk"));
    assert_eq!(
        [7, 1].map(|n| fleet.state.pool_of(drive(n))),
        ["bulk", "default"],
        "a known drive keeps its pool"
    );
    fleet.admin(media_request(drive(1), v1::Media::Ssd)).expect("the drive exists");
    register(&mut fleet, 1, None);
    let found = [v1::Media::Ssd, v1::Media::Nvme].map(|media| fleet.state.pool_with_media(media));
    assert_eq!(found, [Some("default".to_owned()), None]);
}
