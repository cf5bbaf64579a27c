//! The points that a recovery offers, and their order.

use super::jobs::request;
use super::{backup, listed, names, selected, site, store};
use crate::testing::fleet::user;
use crate::testing::requests::{delete_request, row_request};
use errors::ErrorCode;
use schedule::calendar::DAY;
use schema::roles::Role;
use schema::rows::{CatalogEntry, RepositoryStatus};
use schema::rpc;

#[test]
fn the_latest_backup_is_the_one_that_was_made_last_whatever_the_clock_has_shown() {
    for [first, second] in [["nas", "offsite"], ["offsite", "nas"]] {
        let mut fleet = site("v");
        let old = CatalogEntry { taken_ms: 30 * DAY, sequence: 30 * DAY, ..backup(&fleet, "v", "old", 5) };
        let new = backup(&fleet, "v", "new", 6);
        store(&mut fleet, first, vec![old]);
        store(&mut fleet, second, vec![new]);
        assert_eq!(names(&mut fleet, "v"), ["new", "old", "@s"]);
        assert_eq!(selected(&mut fleet, "v", "latest-backup").unwrap(), "new");
        assert_eq!(fleet.read(rpc::ShowCoverage).volumes[0].repository(), second);
    }
}

#[test]
fn no_backup_is_the_latest_if_only_dates_could_tell() {
    let mut fleet = site("v");
    let own = backup(&fleet, "v", "own", 5);
    let other = backup(&fleet, "v", "other", 6);
    store(&mut fleet, "nas", vec![own]);
    fleet.code(delete_request("v", true, false)).unwrap();
    for other in [
        CatalogEntry { position: None, ..other.clone() },
        CatalogEntry { cluster_id: "8".into(), ..other.clone() },
        CatalogEntry { lineage: "unrelated".into(), ..other },
    ] {
        store(&mut fleet, "offsite", vec![other]);
        let cause = selected(&mut fleet, "v", "latest-backup").unwrap_err();
        assert!(cause.contains("backup own") && cause.contains("backup other"), "{cause}");
        assert_eq!(selected(&mut fleet, "v", "other").unwrap(), "other");
    }
}

#[test]
fn the_latest_backup_is_not_that_of_a_safety_snapshot_and_no_damaged_one_is_skipped() {
    let mut fleet = site("v");
    let historical = CatalogEntry { sequence: 0, ..backup(&fleet, "v", "safety", 7) };
    store(&mut fleet, "offsite", vec![historical]);
    selected(&mut fleet, "v", "latest-backup").unwrap_err();

    let backups = vec![backup(&fleet, "v", "good", 5), backup(&fleet, "v", "broken", 6)];
    store(&mut fleet, "nas", backups);
    let status = RepositoryStatus { damaged: vec!["broken".into()], ..Default::default() };
    fleet.code(row_request("nas", &status)).unwrap();
    assert_eq!(names(&mut fleet, "v"), ["broken", "good", "safety", "@s"]);
    assert!(listed(&mut fleet, "v")[0].problem.contains("damaged"));
    // The restore may find the lost data in the volume.
    assert_eq!(selected(&mut fleet, "v", "latest-backup").unwrap(), "broken");
}

#[test]
fn a_damaged_backup_is_refused_at_once_if_nothing_else_can_have_its_data() {
    let mut fleet = site("v");
    let backups = vec![backup(&fleet, "v", "good", 5), backup(&fleet, "v", "broken", 6)];
    store(&mut fleet, "nas", backups);
    let status = RepositoryStatus { damaged: vec!["broken".into()], ..Default::default() };
    fleet.code(row_request("nas", &status)).unwrap();
    fleet.code(delete_request("v", true, false)).unwrap();
    assert_eq!(selected(&mut fleet, "v", "broken").unwrap_err(), "backup broken is damaged");
    assert!(selected(&mut fleet, "v", "latest-backup").unwrap_err().contains("intact backup is good"));
}

#[test]
fn the_backups_of_an_erased_volume_pass_neither_to_its_project_nor_to_its_name() {
    let mut fleet = site("lab/v");
    let entry = backup(&fleet, "lab/v", "b", 5);
    store(&mut fleet, "nas", vec![entry]);
    fleet.code(delete_request("lab/v", true, false)).unwrap();
    assert_eq!(names(&mut fleet, "lab/v"), ["b"]);

    fleet.caller = Some(user(Role::Admin, Some("lab")));
    assert!(names(&mut fleet, "lab/v").is_empty());
    fleet.caller = None;
    fleet.create_with("lab/v", 8, "").unwrap();
    assert!(listed(&mut fleet, "lab/v")[0].other_guest);
    assert_eq!(fleet.code(request("lab/v", "b", "")), Err(ErrorCode::GUEST_ID_REUSED));
    assert_eq!(fleet.code(request("lab/v", "latest-backup", "")), Err(ErrorCode::UNKNOWN_GUEST_OR_POINT));
    fleet.caller = Some(user(Role::Admin, Some("lab")));
    assert!(names(&mut fleet, "lab/v").is_empty());
}
