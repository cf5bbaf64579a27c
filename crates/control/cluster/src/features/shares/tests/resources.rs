//! The size, the free space and the number of shares, and the restarts of their servers.

use super::Site;
use crate::testing::requests::rename_request;
use errors::ErrorCode;
use schema::rows::Owner;
use schema::v1;

#[test]
fn a_volume_without_room_for_a_journal_is_no_share() {
    let mut site = Site::new();
    site.fleet.ready("tiny", 4);
    assert_eq!(site.share_volume("tiny").map_err(|refusal| refusal.code()), Err(ErrorCode::CANNOT_BE_SHARE));
}

#[test]
fn a_quota_limits_the_number_of_shares() {
    let mut site = Site::new();
    site.fleet.define(Owner::Project, "lab", "quota=4GiB").unwrap();
    for number in 0..9 {
        site.create(&format!("lab/s{number}"));
    }
    site.fleet.ready("lab/more", 16);
    site.run(1);
    assert_eq!(
        site.share_volume("lab/more").map_err(|refusal| refusal.code()),
        Err(ErrorCode::PROJECT_QUOTA)
    );

    site.create("s");
    site.set_stopped(true, false).unwrap();
    site.run(10);
    let refusal = site.fleet.admin_delayed(rename_request("s", "lab/s")).err();
    assert_eq!(refusal.map(|refusal| refusal.code()), Some(ErrorCode::PROJECT_QUOTA));
}

#[test]
fn a_share_is_reported_before_it_runs_out_of_space_or_inodes() {
    let (mut site, node) = Site::serving();
    for (mib, free_inodes, is_reported) in [(2, 100, false), (1, 100, true), (2, 99, true)] {
        let report = v1::ShareReport {
            serving: true,
            available: Some(mib << 20),
            available_inodes: Some(free_inodes),
            inodes: Some(1000),
            ..Default::default()
        };
        site.outcomes.insert(node, report);
        site.run(3);
        assert_eq!(site.fleet.health_codes().contains(&"SHARE_NEARLY_FULL".into()), is_reported);
    }
}

#[test]
fn each_restart_of_a_server_is_logged_once() {
    let (mut site, node) = Site::serving();
    for (time_ms, reason) in [(7, "a jump"), (5, "a crash")] {
        let restarted_ms = Some(time_ms);
        let report = v1::ShareReport {
            serving: true,
            restarted_ms,
            restart_reason: reason.into(),
            ..Default::default()
        };
        site.outcomes.insert(node, report);
        site.run(5);
    }
    let messages = site.fleet.event_messages("ShareRestarted");
    assert!(messages.len() == 2 && messages.iter().any(|text| text.ends_with(": a crash")), "{messages:?}");
}
