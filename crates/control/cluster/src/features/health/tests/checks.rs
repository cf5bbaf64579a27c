//! The cluster is healthy only if the leader knows that it is, and reports no fault that did not happen.

use crate::ServiceEvent;
use crate::features::health::guests::name_guests;
use crate::testing::fleet::{Fleet, Purpose};
use crate::testing::requests::{create_request, setting_request};
use errors::ErrorCode;
use proto::control::MetaRequest;
use proto::control::clients::{ClientReport, OpenView};
use proto::control::health::{FileSystemSpace, Stall, StallCause};
use proto::{NodeId, ProcessNumber, Span};
use schema::rpc;
use schema::v1::{Health, VolumeState, WaitFor};

const NONE: [&str; 0] = [];

#[test]
fn a_stall_is_an_error_that_names_the_volume_the_peer_and_the_cause() {
    let (mut fleet, _) = Fleet::with_guest(3, 16);
    let causes = [
        (StallCause::LargeFramesLost, "time out for an unknown reason"),
        (StallCause::TooFewReplicas, "too few copies"),
        (StallCause::NoSpace, "no space"),
    ];
    for (cause, text) in causes {
        fleet.node_mut(1).stalls =
            vec![Stall { volume: "v".into(), waited: Span::secs(6), cause, peers: vec![NodeId(3)] }];
        fleet.run(Span::secs(1));
        let status = fleet.status();
        assert_eq!((status.health(), status.checks[0].code.as_str()), (Health::Err, "VOLUME_STALLED"));
        let message = &status.checks[0].text;
        assert!(
            ["volume v on host node-1", "node-3", text].iter().all(|part| message.contains(part)),
            "{message}"
        );
    }
    fleet.node_mut(1).stalls.clear();
    fleet.run(Span::secs(1));
    assert_eq!(fleet.health_codes(), NONE);
}

#[test]
fn a_stall_does_not_reveal_the_ticket_of_its_export() {
    let (mut fleet, _) = Fleet::with_guest(3, 16);
    let cause = StallCause::Metad;
    fleet.node_mut(1).stalls =
        vec![Stall { volume: "v:5ec2e7".into(), waited: Span::secs(6), cause, peers: Vec::new() }];
    fleet.run(Span::secs(1));
    let check = fleet.status().checks.remove(0);
    assert_eq!(check.action, "see blockctl volume show v");
    assert!(!format!("{check:?}").contains("5ec2e7"), "{check:?}");
    assert_eq!(check.subject.unwrap().volume(), "v");
}

#[test]
fn a_filling_state_directory_is_a_warning_and_then_an_error() {
    let mut fleet = Fleet::new(3);
    let mut check = |free_mib: u64, total_gib: u64| {
        fleet.node_mut(2).state_dir = Some(FileSystemSpace { free: free_mib << 20, total: total_gib << 30 });
        fleet.run(Span::secs(1));
        let check = fleet.status().checks.pop()?;
        assert!(check.text.contains("host node-2"), "{}", check.text);
        assert_eq!(check.subject.as_ref().unwrap().node, Some(2));
        Some((check.health(), check.code))
    };
    assert_eq!(check(4096, 20), None);
    assert_eq!(check(1024, 20), Some((Health::Warn, "STATE_DIR_NEARLY_FULL".into())));
    assert_eq!(check(100, 20), Some((Health::Err, "STATE_DIR_FULL".into())));
    assert_eq!(check(50 << 10, 4096), None, "50 GiB are enough on any file system");
}

#[test]
fn a_host_that_is_down_names_its_guests_after_their_sessions_have_ended() {
    let (mut fleet, branch) = Fleet::with_guest(4, 16);
    let views = [OpenView::Volume(branch, fleet.state.branches()[&branch].epoch)].into();
    let report = ClientReport { sequence: (ProcessNumber(1), 1), views };
    fleet.send(NodeId(1), Purpose::Other, MetaRequest::Clients { node: NodeId(1), report });
    fleet.run(Span::secs(1));
    fleet.kill_until_down(1, 10);
    fleet.until("the rebuild takes the volume over", 900, |fleet| {
        fleet.state.branches()[&branch].guest().is_none()
    });

    let mut checks = fleet.status().checks;
    name_guests(&fleet.state, &mut checks);
    let down = checks.iter().find(|check| check.code == "HOST_DOWN").expect("the host is still down");
    assert_eq!(down.guests, ["v"]);
}

#[test]
fn a_cluster_without_drives_is_not_healthy() {
    assert_eq!(Fleet::new(0).health_codes(), ["CLUSTER_NO_DRIVES"]);
}

#[test]
fn a_restart_with_a_wiped_drive_is_never_healthy() {
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    fleet.kill(2);
    assert_eq!(fleet.health_codes(), ["HOST_UNREPORTED"]);
    fleet.node_mut(2).drives_missing = true;
    fleet.start(2);
    let mut seen = Vec::new();
    for _ in 0..40 {
        seen.push(fleet.health_codes().pop().expect("a check fails"));
        fleet.run(Span::millis(100));
    }
    seen.dedup();
    assert_eq!(seen, ["HOST_UNREPORTED", "DRIVE_NOT_SERVING", "DRIVE_DOWN"]);
    let drive = fleet.status().checks.pop().unwrap().subject.unwrap().drive();
    assert_eq!(fleet.state.drives()[&proto::DriveId(drive)].node, NodeId(2));
}

#[test]
fn a_new_leader_waits_for_the_nodes_to_find_it() {
    let mut fleet = Fleet::new(3);
    fleet.change_leader();
    for _ in 0..50 {
        fleet.now = fleet.now + Span::millis(100);
        fleet.event(ServiceEvent::Wake);
        assert_eq!(fleet.health_codes(), ["HOST_UNREPORTED"]);
    }
    fleet.run(Span::secs(1));
    assert_eq!((fleet.health_codes().len(), fleet.event_messages("NodeDown").len()), (0, 0));
    // The wait is limited, because all nodes may really be gone.
    (1..=3).for_each(|n| fleet.kill(n));
    fleet.change_leader();
    fleet.until("all down", 12, |fleet| fleet.state.nodes().values().all(|node| node.down.is_some()));
}

#[test]
fn a_clean_stop_is_not_reported_as_missing_heartbeats() {
    let mut fleet = Fleet::new(3);
    let node = NodeId(2);
    fleet.send(node, Purpose::Other, MetaRequest::Stopped { node, process: ProcessNumber(1) });
    fleet.change_leader();
    fleet.kill_until_down(2, 5);
    assert_eq!(fleet.status().checks[0].text, "Host node-2 was stopped");
    fleet.start(2);
    fleet.run(Span::secs(2));
    assert_eq!(fleet.health_codes(), NONE);
    fleet.kill_until_down(2, 5);
    let events = fleet.event_messages("NodeDown");
    assert!(events[0] == "Host node-2 was stopped" && events[1].ends_with("no heartbeat"), "{events:?}");
}

#[test]
fn heavy_overcommitment_is_a_warning_but_one_thin_volume_is_not() {
    let mut fleet = Fleet::new(3);
    let create = |fleet: &mut Fleet, name: &str, tib: u64| {
        fleet.admin(create_request(name, tib << 40, Some(32), 3)).expect("created");
        fleet.until_healthy(name, 20);
        fleet.health_codes()
    };
    assert_eq!(create(&mut fleet, "huge", 6), NONE);
    fleet.used = (1..=3).map(|n| (NodeId(n), 6 << 37)).collect();
    fleet.run(Span::secs(1));
    assert_eq!(fleet.health_codes(), ["CLUSTER_OVERCOMMITTED"], "the cluster is no longer mostly empty");
    fleet.used.clear();
    fleet.run(Span::secs(1));
    assert_eq!(create(&mut fleet, "a", 4), NONE);
    assert_eq!(create(&mut fleet, "b", 1), ["CLUSTER_OVERCOMMITTED"]);
    for limit in ["500", "0"] {
        fleet.set("overcommit_percent", limit);
        assert_eq!(fleet.health_codes(), NONE);
    }
}

#[test]
fn warn_percent_cannot_exceed_full_percent() {
    let mut fleet = Fleet::new(3);
    let mut set = |key: &str, value: &str| fleet.admin(setting_request(key, value)).err().map(|e| e.code());
    assert_eq!(
        (set("warn_percent", "96"), set("full_percent", "79")),
        (Some(ErrorCode::WARN_ABOVE_FULL), Some(ErrorCode::WARN_ABOVE_FULL))
    );
    assert_eq!((set("warn_percent", "60"), set("full_percent", "60")), (None, None));
    assert_eq!(set("auto_balance", "maybe"), Some(ErrorCode::INVALID_SETTING));
}

fn wait_ends(fleet: &mut Fleet) -> bool {
    fleet.wait_ends("v", WaitFor::Healthy).expect("the volume exists")
}

#[test]
fn a_volume_is_healthy_only_while_its_nodes_report_its_drives() {
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    fleet.change_leader();
    assert!(!wait_ends(&mut fleet), "the new leader has no reports");
    fleet.run(Span::secs(3));
    assert!(wait_ends(&mut fleet));

    fleet.kill(2);
    fleet.node_mut(2).drives_missing = true;
    fleet.start(2);
    for _ in 0..40 {
        assert!(!wait_ends(&mut fleet));
        assert_eq!(fleet.status().volumes_unhealthy, 1);
        assert_eq!(fleet.read(rpc::ListVolumes).volumes[0].state(), VolumeState::Degraded);
        assert_eq!(fleet.show("v").state(), VolumeState::Degraded);
        assert!(!fleet.check_stop(3).ok);
        fleet.run(Span::millis(100));
    }
}
