//! When a share moves, and when it stays.

use super::Site;
use schema::rpc;
use schema::v1::{self, ShareState};

#[test]
fn the_shares_of_a_dead_host_spread_over_the_others_within_ten_seconds() {
    let mut site = Site::new();
    let names = ["a", "b", "c", "d", "e", "f"];
    names.iter().for_each(|name| site.create(name));
    let loads = |site: &mut Site| {
        [1, 2, 3].map(|node| names.iter().filter(|name| site.server(name) == Some(node)).count())
    };
    assert_eq!(loads(&mut site), [2, 2, 2]);

    site.fleet.kill(1);
    site.daemons.remove(&1);
    site.run(10);
    assert_eq!(loads(&mut site), [0, 3, 3]);

    // Nothing moves back.
    site.fleet.start(1);
    site.daemons.insert(1, v1::ReportSharesRequest { node: 1, ..Default::default() });
    site.run(120);
    assert_eq!(site.moves(), 2);
}

#[test]
fn restarts_of_blockd_of_the_share_daemon_and_of_the_leader_move_nothing() {
    let (mut site, node) = Site::serving();
    site.fleet.kill(node);
    site.run(15);
    site.fleet.start(node);
    site.run(30);

    let daemon = site.daemons.remove(&node).expect("it was running");
    site.run(15);
    site.fleet.change_leader();
    site.run(15);
    site.daemons.insert(node, daemon);
    site.run(60);
    assert_eq!((site.server("s"), site.moves()), (Some(node), 0));

    site.daemons.remove(&node);
    site.run(25);
    assert_eq!((site.show("s").state(), site.moves()), (ShareState::Serving, 1));
}

#[test]
fn maintenance_moves_a_share_after_its_server_has_let_go() {
    let (mut site, node) = Site::serving();
    let name = site.show("s").server;
    let request = v1::SetMaintenanceRequest { node: name, on: true, ..Default::default() };
    site.fleet.call(rpc::SetMaintenance, request).expect("the cluster is healthy");
    site.fleet.run(proto::Span::millis(500));
    site.run(1);
    assert_eq!((site.server("s"), site.orders[&node].len()), (Some(node), 0));
    site.run(3);
    assert_eq!((site.show("s").state(), site.moves()), (ShareState::Serving, 1));
}

#[test]
fn a_server_that_reports_but_never_serves_is_replaced() {
    let (mut site, node) = Site::serving();
    site.outcomes.insert(node, v1::ShareReport::default());
    site.run(40);
    assert_eq!(site.moves(), 0);
    site.run(15);
    assert_eq!((site.show("s").state(), site.moves()), (ShareState::Serving, 1));
}

#[test]
fn a_fault_of_all_hosts_does_not_keep_moving_a_share_that_works() {
    let (mut site, _) = Site::serving();
    let outcome =
        v1::ShareReport { serving: true, host_failure: "no such network".into(), ..Default::default() };
    site.outcomes.extend((1..=3).map(|node| (node, outcome.clone())));
    site.run(300);
    assert_eq!(site.moves(), 2);
    assert!(site.fleet.health_codes().contains(&"SHARE_IMPAIRED".into()));
}

#[test]
fn a_file_system_that_does_not_mount_stops_the_share_until_it_is_started() {
    let (mut site, node) = Site::serving();
    site.outcomes.insert(node, v1::ShareReport { file_system_failure: "bad".into(), ..Default::default() });
    site.run(100);
    assert_eq!((site.show("s").state(), site.server("s"), site.moves()), (ShareState::Failed, None, 0));
    assert!(site.fleet.health_codes().contains(&"SHARE_UNAVAILABLE".into()));

    site.outcomes.clear();
    site.set_stopped(false, false).expect("it may start");
    site.run(4);
    assert_eq!(site.show("s").state(), ShareState::Serving);
    assert!(site.orders.values().flatten().all(|order| !order.is_new));
}
