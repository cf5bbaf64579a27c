//! Who may change the disks of a guest, and what a rename leaves as it is.

use super::{listed, run_to, site};
use crate::features::protection::plans::guest_id;
use crate::stored::{User, UserCreate, VolumeGrant};
use crate::testing::fleet::{Fleet, user};
use crate::testing::plans::{backup_plan, empty_plan, rewind_plan};
use crate::testing::requests::{
    create_request, delete_request, parse_pairs, rename_request, restore_request,
};
use errors::ErrorCode;
use proto::{PublicKeyId, Span};
use schedule::calendar::MINUTE;
use schema::roles::{Rights, Role};
use schema::v1::GuestState;
use schema::{rpc, v1};

/// Returns a cluster at level 14 in which `alice` is a provisioner.
fn old_site(volumes: &[&str]) -> Fleet {
    let mut fleet = site(volumes);
    let user = User { role: Rights::cluster(Role::Provisioner), key: PublicKeyId(99), ..User::default() };
    fleet.submit(UserCreate { name: "alice".into(), user, replace: false }).unwrap();
    fleet
}

fn new_site(volumes: &[&str]) -> Fleet {
    let mut fleet = old_site(volumes);
    fleet.raise_level();
    fleet
}

fn acting_as<T>(fleet: &mut Fleet, role: Role, action: impl FnOnce(&mut Fleet) -> T) -> T {
    fleet.caller = Some(user(role, None));
    let result = action(fleet);
    fleet.caller = None;
    fleet.run(Span::secs(2));
    assert!(crate::MetaState::load(fleet.state.rows()).unwrap() == fleet.state);
    result
}

fn create_as(fleet: &mut Fleet, role: Role, name: &str) {
    acting_as(fleet, role, |fleet| fleet.code(create_request(name, 1 << 20, None, 3))).unwrap();
}

fn rename_as(fleet: &mut Fleet, role: Role, from: &str, to: &str) {
    acting_as(fleet, role, |fleet| fleet.code(rename_request(from, to))).unwrap();
}

fn label_as(fleet: &mut Fleet, role: Role, volume: &str, pairs: &str) -> Result<(), ErrorCode> {
    let config = Some(v1::VolumeConfig { labels: parse_pairs(pairs), ..Default::default() });
    let request = v1::SetVolumeRequest { name: volume.into(), config, ..Default::default() };
    acting_as(fleet, role, |fleet| {
        fleet.call(rpc::SetVolume, request).map(drop).map_err(|refusal| refusal.code())
    })
}

fn disks(fleet: &mut Fleet, guest: &str) -> Vec<String> {
    listed(fleet, guest).disks.into_iter().map(|disk| disk.volume).collect()
}

fn id_of(fleet: &Fleet, volume: &str) -> u64 {
    guest_id(&fleet.state, fleet.state.volume_named(volume).unwrap().0).unwrap()
}

fn summary(fleet: &mut Fleet) -> v1::ProtectionSummary {
    fleet.status().protection.unwrap()
}

#[test]
fn a_renamed_guest_keeps_its_id_and_its_plan() {
    let mut fleet = new_site(&["db", "shop-disk-0", "shop-disk-1"]);
    fleet.set_plan(backup_plan("p", "guest:db", "daily", 1));
    let ids = [id_of(&fleet, "db"), id_of(&fleet, "shop-disk-0")];

    rename_as(&mut fleet, Role::Operator, "db", "vm-1-state-db");
    create_as(&mut fleet, Role::Admin, "db");
    assert_eq!([fleet.show("vm-1-state-db").plan, fleet.show("db").plan], ["p", ""]);
    assert_eq!(fleet.read(rpc::ListPlans).plans[0].guests, ["vm-1-state-db"]);

    rename_as(&mut fleet, Role::Operator, "shop-disk-0", "web-disk-0");
    assert_eq!(disks(&mut fleet, "shop"), ["shop-disk-1", "web-disk-0"]);
    rename_as(&mut fleet, Role::Operator, "shop-disk-1", "web-disk-1");
    assert_eq!(disks(&mut fleet, "web"), ["web-disk-0", "web-disk-1"]);
    assert_eq!([id_of(&fleet, "vm-1-state-db"), id_of(&fleet, "web-disk-1")], ids);

    fleet.code(delete_request("web-disk-1", false, false)).unwrap();
    fleet.code(restore_request("web-disk-1", None)).unwrap();
    assert_eq!(id_of(&fleet, "web-disk-1"), ids[1]);
}

#[test]
fn only_an_administrator_takes_a_disk_out_of_its_plan() {
    let mut fleet = new_site(&["shop-disk-0", "shop-disk-1", "db", "scratch-disk-0"]);
    fleet.set_plan(backup_plan("p", "cluster", "daily", 1));
    fleet.set_plan(empty_plan("off", "guest:scratch"));
    assert_eq!(label_as(&mut fleet, Role::Operator, "db", "pve.new=1"), Err(ErrorCode::FORBIDDEN));
    label_as(&mut fleet, Role::Admin, "db", "pve.new=1").unwrap();
    label_as(&mut fleet, Role::Operator, "shop-disk-1", "guest=scratch").unwrap();
    rename_as(&mut fleet, Role::Admin, "db", "scratch-disk-1");
    assert_eq!([fleet.show("shop-disk-1").plan, fleet.show("scratch-disk-1").plan], ["p", "p"]);
    assert_eq!(summary(&mut fleet).unconfirmed_volumes, ["scratch-disk-1", "shop-disk-1"]);

    label_as(&mut fleet, Role::Admin, "shop-disk-1", "guest=scratch").unwrap();
    assert_eq!(fleet.show("shop-disk-1").plan, "off");
}

#[test]
fn a_provisioner_joins_only_its_own_guests() {
    let mut fleet = new_site(&["payroll"]);
    fleet.set_plan(backup_plan("p", "cluster", "daily", 1));
    for name in ["payroll-disk-0", "own-disk-0", "own-disk-1", "vm-1-cloudinit"] {
        create_as(&mut fleet, Role::Provisioner, name);
    }
    assert_eq!(disks(&mut fleet, "payroll"), ["payroll"]);
    assert_eq!(disks(&mut fleet, "own"), ["own-disk-0", "own-disk-1"]);
    assert_eq!([fleet.show("payroll-disk-0").plan, fleet.show("vm-1-cloudinit").plan], ["p", "p"]);
    assert_eq!(fleet.show("own-disk-0").created_by.as_deref(), Some("alice"));
    let advice = listed(&mut fleet, "payroll-disk-0").problems.concat();
    assert!(advice.contains("blockctl volume label payroll-disk-0 guest=payroll"), "{advice}");

    label_as(&mut fleet, Role::Admin, "payroll-disk-0", "guest=payroll").unwrap();
    assert_eq!(disks(&mut fleet, "payroll"), ["payroll", "payroll-disk-0"]);
    label_as(&mut fleet, Role::Admin, "own-disk-0", "pve.owner=site").unwrap();
    assert_eq!(fleet.show("own-disk-0").created_by, None);
}

#[test]
fn a_provisioner_gains_nothing_by_taking_a_name_first() {
    let mut fleet = new_site(&[]);
    fleet.set_plan(backup_plan("p", "guest:shop", "daily", 1));
    create_as(&mut fleet, Role::Provisioner, "shop-disk-9");
    create_as(&mut fleet, Role::Admin, "shop-disk-0");
    assert_eq!(disks(&mut fleet, "shop"), ["shop-disk-0"]);
    assert_eq!([fleet.show("shop-disk-0").plan, fleet.show("shop-disk-9").plan], ["p", "p"]);

    label_as(&mut fleet, Role::Admin, "shop-disk-0", "pve.owner=site pve.guest=100").unwrap();
    create_as(&mut fleet, Role::Provisioner, "vm-100");
    assert_eq!(disks(&mut fleet, "vm-100"), ["shop-disk-0"]);
}

#[test]
fn a_guest_in_the_trash_keeps_its_name_and_its_plan() {
    let mut fleet = new_site(&["crm", "pay", "tmp"]);
    fleet.set_plan(backup_plan("all", "cluster", "daily", 1));
    fleet.set_plan(backup_plan("p", "guest:crm", "daily", 1));
    fleet.set_plan(empty_plan("off", "guest:tmp"));
    for name in ["crm", "pay"] {
        fleet.code(delete_request(name, false, false)).unwrap();
    }
    create_as(&mut fleet, Role::Provisioner, "pay-disk-0");
    create_as(&mut fleet, Role::Operator, "crm");
    rename_as(&mut fleet, Role::Operator, "crm", "other");
    rename_as(&mut fleet, Role::Operator, "tmp", "pay");
    fleet.code(delete_request("pay", true, false)).unwrap();

    for name in ["crm", "pay"] {
        fleet.code(restore_request(name, None)).unwrap();
    }
    assert_eq!([fleet.show("crm").plan, fleet.show("pay").plan], ["p", "all"]);
    assert_eq!(disks(&mut fleet, "pay"), ["pay"]);
}

#[test]
fn a_label_gives_a_lower_role_no_other_guests_plan_or_disks() {
    let mut fleet = new_site(&["hr", "data"]);
    fleet.set_plan(backup_plan("p", "cluster", "daily", 1));
    fleet.set_plan(backup_plan("weak", "guest:junk", "yearly", 1));
    label_as(&mut fleet, Role::Operator, "hr", "guest=junk").unwrap();
    assert_eq!(fleet.show("hr").plan, "p");

    create_as(&mut fleet, Role::Provisioner, "shop-disk-0");
    label_as(&mut fleet, Role::Admin, "data", "guest=shop").unwrap();
    assert_eq!(disks(&mut fleet, "shop"), ["data"]);
    label_as(&mut fleet, Role::Admin, "shop-disk-0", "guest=shop").unwrap();
    assert_eq!(disks(&mut fleet, "shop").len(), 2);
}

#[test]
fn the_upgrade_separates_a_provisioners_volume_and_changes_no_plan() {
    let names = ["shop-disk-0", "shop-disk-1", "own-disk-0", "own-disk-1", "vm-1-cloudinit"];
    let mut fleet = old_site(&names);
    for volume in &names[1..4] {
        fleet
            .submit(VolumeGrant { volume: (*volume).into(), user: "alice".into(), read_only: false })
            .unwrap();
    }
    fleet.set_plan(rewind_plan("all", "cluster", "1h"));
    fleet.set_plan(backup_plan("p", "guest:shop", "daily", 1));
    let plans = names.map(|name| fleet.show(name).plan);

    fleet.raise_level();
    assert_eq!(names.map(|name| fleet.show(name).plan), plans);
    assert_eq!(disks(&mut fleet, "shop"), ["shop-disk-0"]);
    assert_eq!(disks(&mut fleet, "own").len(), 2);
    assert_eq!(summary(&mut fleet).unconfirmed_volumes, ["shop-disk-1"]);
    assert!(crate::MetaState::load(fleet.state.rows()).unwrap() == fleet.state);
}

#[test]
fn a_point_says_that_it_lacks_a_disk_which_has_left_since() {
    let mut fleet = new_site(&["shop-disk-0", "shop-disk-1", "shop-disk-2"]);
    let snapshot = |fleet: &mut Fleet, name: &str| {
        let named = |volume| v1::SnapshotName { volume, snapshot: name.into() };
        let names = disks(fleet, "shop").into_iter().map(named).collect();
        fleet.run(Span::secs(1));
        fleet.call(rpc::CreateSnapshots, v1::CreateSnapshotsRequest { names, ..Default::default() }).unwrap();
        fleet.run(Span::secs(1));
    };
    snapshot(&mut fleet, "three");
    fleet.code(delete_request("shop-disk-2", true, false)).unwrap();
    snapshot(&mut fleet, "two");
    label_as(&mut fleet, Role::Admin, "shop-disk-1", "guest=other").unwrap();
    snapshot(&mut fleet, "one");

    let problems = |fleet: &mut Fleet, guest: &str| {
        let points =
            fleet.call(rpc::ShowTimeline, v1::ShowTimelineRequest { name: guest.into() }).unwrap().points;
        Vec::from_iter(points.iter().map(|point| point.problem.split(';').next().unwrap().to_owned()))
    };
    assert_eq!(
        problems(&mut fleet, "shop"),
        ["", "it lacks shop-disk-1", "it lacks shop-disk-2, shop-disk-1"]
    );
    assert_eq!(problems(&mut fleet, "other"), ["it lacks shop-disk-0", "it lacks shop-disk-2, shop-disk-0"]);

    // The point of two disks is whole again once they are together.
    label_as(&mut fleet, Role::Admin, "shop-disk-0", "guest=other").unwrap();
    assert_eq!(problems(&mut fleet, "other")[1..], ["", "it lacks shop-disk-2"]);
}

#[test]
fn a_guest_without_a_backup_is_local_only_and_leaves_the_health_alone() {
    let mut fleet = new_site(&["web", "cache"]);
    let health = fleet.status().health;
    fleet.set_plan(rewind_plan("p", "cluster", "1h"));
    fleet.set_plan(rewind_plan("typo", "guest:wbe", "1h"));
    assert_eq!(listed(&mut fleet, "web").state(), GuestState::Waiting);
    let minute = fleet.wall_ms() / MINUTE + 2;
    run_to(&mut fleet, minute);
    assert_eq!(listed(&mut fleet, "web").state(), GuestState::LocalOnly);
    assert_eq!(summary(&mut fleet).text, "0 of 2 guests backed up; alerts are not set up");

    fleet.set_plan(v1::PlanSpec { needs_no_backups: true, ..rewind_plan("local", "guest:cache", "1h") });
    assert_eq!(summary(&mut fleet).details, ["Not backed up: web", "Plans that cover no guest: typo"]);
    assert_eq!(fleet.status().health, health);
}
