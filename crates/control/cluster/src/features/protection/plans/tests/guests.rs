//! Which plan a guest gets, and what its runs capture.

use super::{DISKS, listed, named, run_to, site};
use crate::features::protection::plans::find_guest;
use crate::features::protection::rewind::are_one_instant;
use crate::stored::PolicyRun;
use crate::testing::fleet::Fleet;
use crate::testing::plans::{backup_plan, empty_plan, plan_request, rewind_plan, snapshot_plan};
use crate::testing::requests::{delete_request, quota_request, rename_request, row_request, snapshot_name};
use errors::ErrorCode;
use proto::VolumeId;
use schedule::calendar::{DAY, HOUR};
use schema::rows::{GuestRecord, Lineage, Owner, RecordedDisk, RepositoryConfig};
use schema::v1::GuestState;
use schema::{rpc, v1};

fn warns(fleet: &mut Fleet, code: &str) -> bool {
    fleet.health_codes().iter().any(|found| found == code)
}

#[test]
fn the_most_specific_plan_applies_but_no_disk_unprotects_its_guest() {
    let mut fleet = site(&["v"]);
    fleet.set_plan(rewind_plan("all", "cluster", "1h"));
    fleet.set_plan(rewind_plan("lab", "project:lab", "1h"));
    fleet.set_plan(empty_plan("off", "class:standard"));
    fleet.define(Owner::Project, "lab", "").unwrap();
    fleet.create_with("lab/vm-1-disk-0", 8, "class=standard").unwrap();
    assert_eq!([fleet.show("v").plan, fleet.show("lab/vm-1-disk-0").plan], ["all", "off"]);
    assert_eq!(listed(&mut fleet, "lab/vm-1").state(), GuestState::Exempt);

    fleet.create_with("lab/vm-1-disk-1", 8, "").unwrap();
    assert_eq!(fleet.show("lab/vm-1-disk-0").plan, "lab");
    assert_eq!(listed(&mut fleet, "lab/vm-1").plan_source, "project:lab");
    fleet.set_plan(empty_plan("off", "guest:lab/vm-1"));
    assert_eq!(fleet.show("lab/vm-1-disk-1").plan, "off");

    let other = rewind_plan("other", "cluster", "2h");
    assert_eq!(fleet.preview_plan(&other).notes, ["Plan all will no longer apply to cluster"]);
    fleet.set_plan(other);
    fleet.call(rpc::DeletePlan, named("other")).unwrap();
    assert_eq!(fleet.show("v").plan, "");
    assert_eq!(fleet.call(rpc::DeletePlan, named("other")).unwrap_err().code(), ErrorCode::UNKNOWN_PLAN);
}

#[test]
fn an_owner_is_needed_only_while_two_guests_share_a_name() {
    let mut fleet = site(&["a", "b", "vm-1-cloudinit"]);
    fleet.set_plan(rewind_plan("p", "guest:vm-1", "1h"));
    for name in ["a", "vm-1-cloudinit"] {
        fleet.set_labels(name, "pve.owner=east pve.guest=1");
    }
    assert_eq!(listed(&mut fleet, "vm-1").disks.len(), 1);
    assert_eq!(fleet.show("vm-1-cloudinit").plan, "");

    fleet.set_labels("b", "pve.owner=west pve.guest=1");
    assert_eq!(fleet.read(rpc::ListPlans).plans[0].guests, ["vm-1:east", "vm-1:west"]);
    assert!(find_guest(&fleet.state, "vm-1").is_err());
    assert_eq!(find_guest(&fleet.state, "vm-1:west").unwrap().unwrap().owner.unwrap(), "west");
}

#[test]
fn an_invalid_plan_is_refused() {
    let mut fleet = site(&[]);
    let mut hooked = backup_plan("p", "cluster", "daily", 1);
    hooked.backups[0].freeze_hook = Some("../sh".into());
    let mut twice = backup_plan("p", "cluster", "daily", 1);
    twice.backups.extend_from_within(..);
    for spec in [
        empty_plan("a.b", "cluster"),
        empty_plan("p", "volume:v"),
        rewind_plan("p", "cluster", "49h"),
        snapshot_plan("p", "cluster", "sometimes", 1),
        snapshot_plan("p", "cluster", "daily", 0),
        snapshot_plan("p", "cluster", "daily", 1001),
        backup_plan("p", "cluster", "daily", 0),
        hooked,
        twice,
    ] {
        assert_eq!(fleet.code(plan_request(spec.clone())), Err(ErrorCode::INVALID_PLAN), "{spec:?}");
    }
}

#[test]
fn a_disk_that_joins_while_a_run_is_being_committed_is_part_of_its_instant() {
    let mut fleet = site(&[DISKS[0], "new"]);
    fleet.set_plan(snapshot_plan("p", "guest:vm-1", "1,30 * * * *", 2));
    run_to(&mut fleet, 0);
    fleet.commits_stalled = true;
    fleet.until("proposed", 40, |fleet| {
        fleet.uncommitted.iter().any(|(_, command)| command.op.is::<PolicyRun>())
    });
    fleet.commits_stalled = false;
    fleet.set_labels("new", "guest=vm-1");
    fleet.commit_stalled();
    assert_eq!(listed(&mut fleet, "vm-1").state(), GuestState::Waiting);

    run_to(&mut fleet, 2);
    let views = Vec::from_iter(fleet.state.snapshots().keys().copied());
    assert!(views.len() == 2 && are_one_instant(&fleet.state, &views), "{views:?}");
    assert_eq!(listed(&mut fleet, "vm-1").state(), GuestState::LocalOnly);
}

#[test]
fn a_protected_snapshot_keeps_its_instant_on_all_disks() {
    let mut fleet = site(&DISKS);
    fleet.set_plan(snapshot_plan("p", "cluster", "* * * * *", 1));
    run_to(&mut fleet, 1);
    let name = Some(snapshot_name(DISKS[1], "p-19700101-0001"));
    fleet
        .call(rpc::ProtectSnapshot, v1::ProtectSnapshotRequest { name, until_ms: DAY, ..Default::default() })
        .unwrap();
    run_to(&mut fleet, 3);
    for disk in DISKS {
        assert_eq!(fleet.show(disk).snapshots, ["p-19700101-0001", "p-19700101-0003"]);
    }
}

#[test]
fn a_small_quota_refuses_a_plan_or_stops_only_the_snapshots_of_its_guest() {
    let mut fleet = site(&["v", "w"]);
    fleet.code(quota_request("v", 1)).unwrap();
    let plan =
        |targets: &str| v1::PlanSpec { rewind_ms: HOUR, ..snapshot_plan("p", targets, "* * * * *", 2) };
    assert_eq!(fleet.code(plan_request(plan("cluster"))), Err(ErrorCode::POLICY_EXCEEDS_QUOTA));
    fleet.set_plan(plan("guest:w guest:shop"));
    fleet.set_labels("v", "guest=shop");
    run_to(&mut fleet, 2);
    assert_eq!([fleet.show("v").snapshots.len(), fleet.show("w").snapshots.len()], [0, 2]);
    assert_eq!(fleet.show("v").rewind.unwrap().ranges.len(), 1);
    let shop = listed(&mut fleet, "shop");
    assert!(shop.state() == GuestState::Behind && shop.problems[0].contains("quota"), "{shop:?}");

    fleet.code(quota_request("v", 2)).unwrap();
    run_to(&mut fleet, 3);
    assert_eq!(listed(&mut fleet, "shop").state(), GuestState::LocalOnly);
}

#[test]
fn a_run_has_one_job_for_each_guest_and_repository() {
    let mut fleet = site(&[DISKS[0], DISKS[1], "vm-1-state-a", "exempt"]);
    fleet.admin(row_request("far", &RepositoryConfig::default())).unwrap();
    let mut spec = backup_plan("p", "cluster", "yearly", 1);
    spec.backups.push(v1::PlanBackups { repository: "far".into(), ..spec.backups[0].clone() });
    fleet.set_plan(spec);
    fleet.set_plan(empty_plan("off", "guest:exempt"));
    fleet.call(rpc::RunPlan, named("p")).unwrap();
    let state = crate::features::protection::backups::backup_state(&fleet.state);
    let works = state.pending_tasks().map(|task| &task.work).filter(|work| !work.volumes().is_empty());
    let jobs = Vec::from_iter(
        works.map(|work| format!("{} {}", work.repository().unwrap(), work.volumes().join(" "))),
    );
    assert_eq!(jobs, ["r vm-1-disk-0 vm-1-disk-1", "far vm-1-disk-0 vm-1-disk-1"]);
}

#[test]
fn backups_that_end_as_a_side_effect_are_reported_until_a_plan_covers_the_guest() {
    let mut fleet = site(&["v", "new"]);
    fleet.set_plan(backup_plan("p", "guest:v guest:new", "yearly", 1));
    fleet.set_labels("new", "guest=other");
    assert!(!warns(&mut fleet, "BACKUP_UNCOVERED"), "it has never had a backup");

    let id = fleet.show("v").id;
    fleet.admin(row_request(&id.to_string(), &Lineage::default())).unwrap();
    fleet.code(rename_request("v", "w")).unwrap();
    fleet.set_plan(empty_plan("off", "guest:other"));
    assert!(warns(&mut fleet, "BACKUP_UNCOVERED"));
    fleet.set_plan(empty_plan("off", "guest:w"));
    assert!(!warns(&mut fleet, "BACKUP_UNCOVERED"));
}

#[test]
fn a_new_configuration_ends_an_idle_point_and_its_outside_disks_are_reported() {
    let mut fleet = site(&DISKS[..1]);
    fleet.set_labels(DISKS[0], "pve.owner=east pve.guest=1");
    fleet.set_plan(rewind_plan("p", "cluster", "1h"));
    run_to(&mut fleet, 2);
    let record = GuestRecord {
        owner: "east".into(),
        vmid: 1,
        kind: v1::GuestKind::Vm.into(),
        disks: vec![RecordedDisk { slot: "scsi0".into(), volume: DISKS[0].into(), volume_id: 0 }],
        outside: vec!["scsi1".into()],
        ..Default::default()
    };
    fleet
        .call(rpc::ReportGuest, v1::ReportGuestRequest { record: Some(record), ..Default::default() })
        .unwrap();
    run_to(&mut fleet, 4);
    let disk = VolumeId(fleet.show(DISKS[0]).id);
    assert_eq!(fleet.state.history(disk).count(), 2);

    let guest = listed(&mut fleet, "vm-1");
    assert_eq!(guest.state(), GuestState::Partial);
    assert_eq!(guest.unprotected_disks, ["scsi1"]);
    assert!(warns(&mut fleet, "GUEST_DISKS_UNPROTECTED"));
    fleet.set_plan(empty_plan("p", "cluster"));
    assert!(!warns(&mut fleet, "GUEST_DISKS_UNPROTECTED"));
}

#[test]
fn the_suggested_plan_is_valid_and_a_cost_follows_the_data() {
    let mut fleet = site(&["v"]);
    let suggested = fleet.read(rpc::ListPlans).suggested.unwrap();
    assert_eq!(suggested.backups[0].repository, "r");
    assert_eq!(fleet.preview_plan(&suggested).guests, ["v"]);

    let disk = VolumeId(fleet.show("v").id);
    fleet.next_inputs.used.insert(disk, 1000);
    let backups = backup_plan("p", "cluster", "yearly", 2).backups;
    let cost = fleet
        .preview_plan(&v1::PlanSpec { backups, ..snapshot_plan("p", "cluster", "daily", 7) })
        .cost
        .unwrap();
    // Each of three copies keeps a week of changes. In a year, all data has changed.
    assert_eq!([cost.data_bytes, cost.cluster_bytes, cost.repository_bytes], [1000, 3 * 7 * 20, 3000]);
}

#[test]
fn no_plan_uses_a_repository_from_a_kit_before_it_is_taken_over() {
    let mut fleet = site(&["v"]);
    let config =
        RepositoryConfig { connected: true, recovered_from: Some("old".into()), ..Default::default() };
    fleet.admin(row_request("r", &config)).unwrap();
    assert!(fleet.read(rpc::ListPlans).suggested.unwrap().backups.is_empty());
    fleet.code(plan_request(backup_plan("p", "cluster", "* * * * *", 3))).unwrap();
    run_to(&mut fleet, 3);
    assert!(
        fleet.state.snapshots().is_empty()
            && fleet.state.jobs().values().all(|job| job.kind() != v1::JobKind::Backup)
    );
    assert!(listed(&mut fleet, "v").problems[0].starts_with("The backups of v are paused"));
}

#[test]
fn a_project_beyond_its_quota_cannot_collect_the_snapshots_of_former_plans() {
    let mut fleet = site(&[]);
    fleet.set("trash_gives_way", "off");
    fleet.define(Owner::Project, "ci", "quota=24MiB").unwrap();
    fleet.ready("ci/v", 8);
    for name in ["ci/a", "ci/b"] {
        fleet.ready(name, 16);
        fleet.code(delete_request(name, false, false)).unwrap();
    }
    let volume = VolumeId(fleet.show("ci/v").id);
    for (plan, minute) in [("old", 2), ("new", 4)] {
        fleet.set_plan(snapshot_plan(plan, "cluster", "* * * * *", 1));
        run_to(&mut fleet, minute);
        assert_eq!(fleet.state.snapshots_of(volume).count(), 1, "{plan}");
    }
    fleet.define(Owner::Project, "ci", "quota=1GiB").unwrap();
    run_to(&mut fleet, 6);
    assert_eq!(fleet.state.snapshots_of(volume).count(), 2);
}

#[test]
fn the_cost_of_a_plan_follows_the_measured_history_and_snapshots() {
    const MIB: u64 = 1 << 20;
    let (mut fleet, branch) = Fleet::with_guest(3, 16);
    fleet.set_rewind("v", "24h");
    fleet.until("a point", 100, |fleet| fleet.state.points_of(branch).count() == 1);
    fleet.admin_delayed(crate::testing::requests::snapshot_request("v", "s")).unwrap();
    fleet.run(proto::Span::secs(3600));
    let rewind = |window| crate::testing::plans::rewind_plan("new", "guest:v", window);
    assert_eq!(fleet.preview_plan(&rewind("1h")).cost.unwrap().unmeasured, ["v"]);

    // In this hour, the history has collected 60 MiB, and the snapshot 10 MiB more.
    while !fleet.measure("v", 1).unwrap().finished {
        for (node, request) in std::mem::take(&mut fleet.measures) {
            let mut totals = proto::space::UsageTotals::default();
            if request.replicas.iter().any(|replica| replica.count_views) {
                totals.chunks = 1;
                totals.views.head.referenced = 16 * 256;
                totals.views.unreferenced = 60 * 256;
                totals.savings.snapshots = 10 * 256;
            }
            let measured = proto::space::MeasureResult { id: request.id, totals };
            let message = proto::control::MetaRequest::Measured { node, measured };
            fleet.send(node, crate::testing::fleet::Purpose::Other, message);
        }
        fleet.run(proto::Span::millis(100));
    }
    let hourly = snapshot_plan("new", "guest:v", "hourly", 24);
    let both = v1::PlanSpec { rewind_ms: rewind("2h").rewind_ms, ..hourly.clone() };
    for (spec, mib) in [(rewind("1h"), 70), (rewind("4h"), 280), (hourly, 240), (both, 360)] {
        let cost = fleet.preview_plan(&spec).cost.unwrap();
        assert!(cost.cluster_bytes.abs_diff(3 * mib * MIB) < mib * MIB / 20, "{mib} MiB: {cost:?}");
        assert!(cost.data_bytes == 16 * MIB && cost.unmeasured.is_empty(), "{cost:?}");
    }
    fleet.run(proto::Span::secs(600));
    assert_eq!(fleet.preview_plan(&rewind("1h")).cost.unwrap().unmeasured, ["v"]);
}
