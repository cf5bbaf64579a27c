//! Each test changes the evidence of a healthy cluster, and checks the verdict.

use super::diagnose;
use crate::evidence::{Evidence, Metad};
use errors::{ErrorCode, Failure};
use grpc::v1::*;
use proto::{DriveId, NodeId};

const NOW_MS: u64 = 1_800_000_000_000;
const DAY_MS: u64 = 86_400_000;
const REFUSED: &str = "Connection refused (os error 111)";

/// Returns hosts `h1` to `h4` with one drive each, whose id is that of the node. The first three are voters.
fn healthy() -> Evidence {
    let ids = || 1..=4_u32;
    let expires_ms = NOW_MS + 300 * DAY_MS;
    let member = |id| MetadMember {
        id,
        address: format!("10.0.0.{id}:7400"),
        voter: true,
        matched: None,
        name: format!("h{id}"),
    };
    let info = |id| MetadInfo {
        id,
        address: member(id).address,
        members: (1..=3).map(member).collect(),
        version: "2".into(),
        certificate_expires_ms: expires_ms,
        ..Default::default()
    };
    let node = |id| {
        let name = format!("h{id}");
        let data_address = format!("10.0.0.{id}:7420");
        let node = Some(Node { id, name, data_address, up: true, ..Default::default() });
        NodeSample { node, reporting: true, certificate_expires_ms: expires_ms, ..Default::default() }
    };
    let drive = |node: u32| {
        let id = node.into();
        let node_name = format!("h{node}");
        let state = grpc::v1::DriveState::Up.into();
        let drive = Drive { id, node, node_name, state, capacity: 100, used: 10, ..Default::default() };
        DriveSample { drive: Some(drive), ..Default::default() }
    };
    let link = |peer| LinkProbe {
        peer,
        address: format!("10.0.0.{peer}:7420"),
        mtu: 9000,
        round_trip_seconds: Some(0.0001),
        received_datagrams: true,
        ..Default::default()
    };
    let examination = |node: u32| NodeExamination {
        node,
        links: ids().filter(|peer| *peer != node).map(link).collect(),
        drives: vec![DriveProbe { drive: node.into(), read_seconds: Some(0.0002), error: String::new() }],
        ..Default::default()
    };
    let enrolled = |id| EnrolledMetad { id, name: format!("h{id}"), ..Default::default() };
    let status =
        ClusterStatus { metad: Some(info(1)), metads: (1..=3).map(enrolled).collect(), ..Default::default() };
    let nodes = ids().map(node).collect();
    let drives = ids().map(drive).collect();
    Evidence {
        now_ms: NOW_MS,
        metads: (1..=3)
            .map(|id| (id, Metad { info: info(id), clock_offset_ms: 0, round_trip_ms: 2 }))
            .collect(),
        sample: ClusterSample { status: Some(status), nodes, drives, ..Default::default() },
        examinations: Some(ids().map(examination).collect()),
        ..Evidence::default()
    }
}

impl Evidence {
    fn add_check(&mut self, health: Health, code: &str, text: &str) {
        let check =
            HealthCheck { health: health.into(), code: code.into(), text: text.into(), ..Default::default() };
        self.sample.status.as_mut().unwrap().checks.push(check);
    }

    /// Adds a check whose text does not name its subject, because the rules must not depend on the wording.
    fn add_about(&mut self, health: Health, code: &str, subject: ProblemSubject) -> &mut HealthCheck {
        self.add_check(
            health,
            code,
            "Host h4 mentions volume other, metadata server 1 and drive 0000000000000004",
        );
        let check = self.sample.status.as_mut().unwrap().checks.last_mut().unwrap();
        check.subject = Some(subject);
        check
    }

    fn result_of(&mut self, node: u32) -> &mut NodeExamination {
        self.examinations.iter_mut().flatten().find(|examination| examination.node == node).unwrap()
    }

    fn link(&mut self, from: u32, to: u32) -> &mut LinkProbe {
        self.result_of(from).links.iter_mut().find(|probe| probe.peer == to).unwrap()
    }

    fn mark_down(&mut self, node: u32) {
        self.sample.nodes[node as usize - 1].node.as_mut().unwrap().up = false;
        self.add_check(Health::Warn, "VOLUME_DEGRADED", "1 volume degraded");
        self.add_about(Health::Warn, "HOST_DOWN", ProblemSubject::of_node(NodeId(node)));
    }

    fn kill(&mut self, node: u32, error: &str) {
        self.mark_down(node);
        self.examinations.as_mut().unwrap().retain(|examination| examination.node != node);
        (1..=4)
            .filter(|peer| *peer != node)
            .for_each(|peer| self.link(peer, node).small_error = error.into());
    }

    fn drop_packets(&mut self, from: u32, to: u32) {
        self.link(from, to).small_error = "timed out".into();
        self.link(to, from).small_error = "timed out".into();
        self.link(to, from).received_datagrams = false;
    }

    fn set_writes(&mut self, drive: usize, write_iops: f64, write_latency_seconds: f64) {
        self.sample.drives[drive - 1].recent =
            Some(IoRates { write_iops, write_latency_seconds, ..Default::default() });
        self.sample.drives[drive - 1].lasting =
            Some(LastingLatencies { write_seconds: write_latency_seconds, ..Default::default() });
    }

    fn lose_packets(&mut self, from: usize, peer: u32, loss_ratio: f64, lossy_reports: u32) {
        let links = &mut self.sample.nodes[from - 1].links;
        links.retain(|link| link.peer != peer);
        links.push(LinkActivity { peer, connected: true, loss_ratio, lossy_reports, ..Default::default() });
    }

    /// Selects a volume that is attached on `h1` and has its replicas on `h1` to `h3`.
    fn select_volume(&mut self, write_latency_ms: u64) {
        let session = Some(Session { node: 1, kind: SessionKind::Guest.into(), ..Default::default() });
        let shares = (1..=3)
            .map(|node| DriveShare { node, drive: node.into(), chunks: 1, ..Default::default() })
            .collect();
        let name = "web".to_owned();
        let state = grpc::v1::VolumeState::Healthy.into();
        self.volume_name = Some(name.clone());
        self.volume = Some(Volume { name, state, session, shares, chunks: 1, ..Default::default() });
        let write = OperationTotals {
            count: 1000,
            latency_ns: write_latency_ms * 1_000_000_000,
            ..Default::default()
        };
        self.result_of(1).volume_recent = Some(IoTotals { write: Some(write), ..Default::default() });
    }

    fn codes(&self) -> Vec<String> {
        diagnose(self).findings.into_iter().map(|finding| finding.code).collect()
    }

    fn status(&self) -> ClusterStatus {
        self.status_after(&[])
    }

    fn status_after(&self, earlier: &[NodeExamination]) -> ClusterStatus {
        let of_leader = Evidence {
            sample: ClusterSample { time_ms: NOW_MS, ..self.sample.clone() },
            examinations: self.examinations.clone(),
            users: self.users.clone(),
            ..Evidence::default()
        };
        crate::status(of_leader, earlier)
    }

    /// Returns the keys of the status's problems. A consequence has a `+` before it.
    fn chain(&self) -> Vec<String> {
        let status = self.status();
        assert!(
            status.checks.iter().map(|check| &check.code).eq(status.problems.iter().map(|one| &one.code))
        );
        let mark = |one: &Finding| format!("{}{}", if one.caused_by.is_some() { "+" } else { "" }, one.key);
        status.problems.iter().map(mark).collect()
    }

    /// Returns the keys of the status's root causes, after a second examination with the same results.
    fn confirmed_roots(&self) -> Vec<String> {
        let problems = self.status_after(self.examinations.as_ref().unwrap()).problems;
        problems.into_iter().filter(|one| one.caused_by.is_none()).map(|one| one.key).collect()
    }

    fn verdict(&self) -> Finding {
        diagnose(self).verdict.unwrap()
    }
}

fn next(finding: &Finding) -> (Option<&str>, &str) {
    (finding.next_host.as_deref(), &finding.next_command)
}

#[test]
fn a_healthy_cluster_has_no_findings() {
    let report = diagnose(&healthy());
    assert!(report.ok && report.not_checked.is_empty(), "{report:?}");
    assert_eq!(Vec::from_iter(report.checks.iter().map(AreaCheck::result)), [Grade::Ok; 10]);
}

#[test]
fn a_dead_node_is_blamed_instead_of_its_links_or_its_volumes() {
    let mut evidence = healthy();
    evidence.add_about(Health::Err, "VOLUME_STALLED", ProblemSubject::of_volume("web"));
    evidence.kill(2, REFUSED);
    assert_eq!(evidence.codes(), ["HOST_DOWN", "VOLUME_STALLED", "VOLUME_DEGRADED"]);
    assert_eq!(next(&evidence.verdict()), (Some("h2"), "systemctl start blockd"));
    assert!(!diagnose(&evidence).ok);

    let mut evidence = healthy();
    evidence.kill(2, "timed out");
    assert_eq!(next(&evidence.verdict()), (None, "ping -c 3 10.0.0.2"));
    evidence.link(1, 2).small_error.clear();
    assert!(
        diagnose(&evidence).findings.iter().any(|finding| finding.cause.contains("do not reach the cluster"))
    );
}

#[test]
fn a_hung_event_loop_is_the_cause_of_a_node_that_is_down() {
    let mut evidence = healthy();
    evidence.mark_down(2);
    evidence.result_of(2).problems =
        vec![NodeProblem::new(NodeProblemKind::EventLoop, "the event loop is not responding")];
    assert_eq!(evidence.verdict().cause, "its blockd is running, but the event loop is not responding");
}

#[test]
fn a_lost_quorum_names_the_missing_metads_unless_the_own_certificate_has_expired() {
    let leader_error = Some(Failure::new(ErrorCode::NO_LEADER, "no leader"));
    let mut evidence =
        Evidence { now_ms: NOW_MS, metads: healthy().metads, leader_error, ..Evidence::default() };
    assert!(evidence.verdict().summary.contains("although 3 of 3"));

    evidence.metads.retain(|id, _| *id == 1);
    evidence.silent_metads =
        [("10.0.0.2:7400".into(), "no response".into()), ("10.0.0.3:7400".into(), REFUSED.into())].into();
    let verdict = evidence.verdict();
    assert_eq!(
        verdict.cause,
        "metadata server 2 on h2 at 10.0.0.2:7400 is unreachable (no response); metadata server 3 on h3 at 10.0.0.3:7400 is not running"
    );
    assert_eq!(next(&verdict), (Some("10.0.0.3"), "systemctl start metad"));
    assert!(
        diagnose(&evidence).checks.iter().any(|c| c.area() == Area::Links && c.result() == Grade::Unknown)
    );

    evidence.metads.clear();
    evidence.own_certificate = Some(("ann".into(), NOW_MS - 1));
    assert_eq!(evidence.codes(), ["CERTIFICATE_EXPIRING", "METADATA_UNREACHABLE"]);
}

#[test]
fn the_links_of_a_host_with_a_wrong_mtu_are_one_finding() {
    let mut evidence = healthy();
    (1..=3).for_each(|peer| evidence.link(4, peer).mtu = 1500);
    assert_eq!(evidence.verdict().summary, "MTU mismatch between h4 and h1, h2, h3");
    assert!(evidence.verdict().cause.starts_with("the MTU is 9000 on h1 and 1500 on h4"));

    let mut evidence = healthy();
    evidence.add_about(Health::Err, "VOLUME_STALLED", ProblemSubject::of_volume("web"));
    evidence.link(3, 2).large_packets_lost = true;
    assert_eq!(evidence.codes(), ["LINK_MTU_MISMATCH", "VOLUME_STALLED"]);
    assert_eq!(next(&evidence.verdict()), (Some("h3"), "ping -c 3 -M do -s 8972 10.0.0.2"));
    evidence.link(3, 2).address = "[fd00::2]:7420".into();
    assert_eq!(evidence.verdict().next_command, "ping -c 3 -M do -s 8952 fd00::2");
}

#[test]
fn a_one_way_partition_has_a_direction_and_explains_a_node_that_is_down() {
    let mut evidence = healthy();
    [1, 2, 4].into_iter().for_each(|peer| evidence.drop_packets(peer, 3));
    evidence.mark_down(3);
    assert_eq!(evidence.codes(), ["LINK_ONE_WAY", "HOST_DOWN", "VOLUME_DEGRADED"]);
    assert!(evidence.verdict().summary.contains("packets from h1, h2, h4 do not reach h3"));

    let mut evidence = healthy();
    evidence.link(4, 2).small_error = "timed out".into();
    assert!(evidence.verdict().summary.contains("h4 cannot connect to h2"));
    evidence.drop_packets(2, 4);
    evidence.drop_packets(4, 2);
    assert_eq!(evidence.codes(), ["LINK_DOWN"]);
}

#[test]
fn a_firewall_that_drops_only_datagrams_is_harmless() {
    let mut evidence = healthy();
    evidence.link(1, 2).received_datagrams = false;
    assert!(evidence.codes().is_empty());
}

#[test]
fn a_node_that_is_up_but_has_not_examined_itself_is_reported() {
    let mut evidence = healthy();
    evidence.examinations.as_mut().unwrap().pop();
    assert_eq!(evidence.codes(), ["HOST_UNRESPONSIVE"]);
}

#[test]
fn a_drive_is_slow_only_against_drives_with_comparable_load() {
    let is_slow = |own: (f64, f64), others: (f64, f64)| {
        let mut evidence = healthy();
        (1..=4).for_each(|drive| evidence.set_writes(drive, others.0, others.1));
        evidence.set_writes(2, own.0, own.1);
        evidence.codes() == ["DRIVE_SLOW"]
    };
    assert!(is_slow((100.0, 0.1), (100.0, 0.001)));
    assert!(!is_slow((100.0, 0.2), (100.0, 0.15)), "evenly slow hard disks");
    assert!(!is_slow((150.0, 0.2), (5.0, 0.008)), "one busy hard disk");
    assert!(!is_slow((100.0, 0.015), (100.0, 0.0001)), "below the floor");
}

#[test]
fn a_slow_drive_explains_the_replicas_that_were_dropped_from_it() {
    let mut evidence = healthy();
    (1..=4).for_each(|drive| evidence.set_writes(drive, 100.0, 0.001));
    evidence.set_writes(2, 0.0, 0.1);
    evidence.sample.drives[1].lasting.as_mut().unwrap().writes_have_stopped = true;
    assert!(evidence.codes().is_empty());
    evidence.add_check(Health::Warn, "VOLUME_DEGRADED", "1 volume degraded");
    assert_eq!(evidence.codes(), ["DRIVE_SLOW", "VOLUME_DEGRADED"]);

    evidence.set_writes(2, 100.0, 0.5);
    evidence.sample.drives[1].lasting = None;
    assert!(evidence.verdict().cause.starts_with("unknown"), "a single outlier can raise the mean");
}

#[test]
fn an_overloaded_host_is_named_instead_of_its_hardware() {
    let mut evidence = healthy();
    evidence.sample.nodes.iter_mut().for_each(|node| node.cpu_wait_seconds = 0.0001);
    evidence.sample.nodes[1].cpu_wait_seconds = 0.05;
    evidence.result_of(2).drives[0].read_seconds = Some(0.3);
    evidence.result_of(2).drives[0].error = "timed out".into();
    evidence.link(2, 3).small_error = "timed out".into();
    evidence.lose_packets(1, 2, 0.05, 5);
    assert_eq!(evidence.codes(), ["HOST_OVERLOADED"]);

    evidence.sample.nodes.iter_mut().for_each(|node| node.cpu_wait_seconds = 0.05);
    assert!(evidence.codes().is_empty(), "all hosts are busy, and everything works");
    evidence.mark_down(2);
    assert_eq!(evidence.codes(), ["HOST_OVERLOADED", "HOST_DOWN", "VOLUME_DEGRADED"]);
}

#[test]
fn a_timeout_alone_blames_no_link() {
    let mut evidence = healthy();
    evidence.link(1, 2).large_error = "timed out".into();
    evidence.link(3, 4).small_error = "timed out".into();
    evidence.link(3, 4).accepted = true;
    let report = diagnose(&evidence);
    assert!(report.ok && report.not_checked.len() == 2, "{report:?}");

    evidence.sample.nodes[2].links.push(LinkActivity { peer: 4, connected: false, ..Default::default() });
    assert_eq!(evidence.verdict().summary, "Connections fail between h3 and h4");
    assert!(evidence.verdict().cause.starts_with("unknown"));
}

#[test]
fn lasting_packet_loss_names_the_common_host_from_the_start_and_hides_no_outage() {
    let mut evidence = healthy();
    (1..=3).for_each(|node| evidence.lose_packets(node, 4, 0.05, 2));
    assert!(evidence.codes().is_empty(), "one short outage looks like this");
    evidence.lose_packets(1, 4, 0.05, 5);
    assert_eq!(evidence.verdict().key, "LINK_LOSSY/h4");
    (1..=3).for_each(|node| evidence.lose_packets(node, 4, 0.05, 5));
    evidence.link(2, 4).small_error = "timed out".into();
    assert_eq!(evidence.verdict().summary, "Packet loss between h4 and h1, h2, h3");
    evidence.kill(2, REFUSED);
    assert_eq!(evidence.codes(), ["HOST_DOWN", "VOLUME_DEGRADED", "LINK_LOSSY"]);
}

#[test]
fn a_long_round_trip_is_a_fault_unless_the_host_is_in_another_zone() {
    let mut evidence = healthy();
    for peer in 1..=3 {
        evidence.link(peer, 4).round_trip_seconds = Some(0.02);
        evidence.link(4, peer).round_trip_seconds = Some(0.02);
    }
    assert_eq!(evidence.verdict().summary, "High network latency between h4 and h1, h2, h3");
    evidence.sample.nodes[3].node.as_mut().unwrap().zone = "remote".into();
    assert!(evidence.codes().is_empty());
}

#[test]
fn a_slow_drive_comes_before_its_symptoms_and_an_unrelated_warning_after_them() {
    let mut evidence = healthy();
    evidence.users = vec![User { name: "ann".into(), expires_ms: NOW_MS + DAY_MS, ..Default::default() }];
    evidence.add_about(Health::Err, "VOLUME_STALLED", ProblemSubject::of_volume("web"));
    assert_eq!(evidence.codes(), ["VOLUME_STALLED", "CERTIFICATE_EXPIRING"]);
    evidence.result_of(3).drives[0].read_seconds = Some(0.1);
    assert_eq!(evidence.codes(), ["DRIVE_SLOW", "VOLUME_STALLED", "CERTIFICATE_EXPIRING"]);
    assert_eq!(evidence.verdict().next_command, "blockctl drive replace 0000000000000003 DEVICE");
    evidence.result_of(3).drives[0].error = "timed out".into();
    assert_eq!(evidence.verdict().code, "DRIVE_TEST_FAILED");
}

#[test]
fn the_next_command_does_not_revoke_a_certificate_that_guests_use() {
    for (role, is_dry_run) in [("admin", false), ("nbd", true), ("provisioner", true)] {
        let mut evidence = healthy();
        let expires_ms = NOW_MS + DAY_MS;
        evidence.users =
            vec![User { name: "u".into(), base_role: role.into(), expires_ms, ..Default::default() }];
        assert_eq!(evidence.verdict().next_command.ends_with("--dry-run"), is_dry_run, "{role}");
    }
}

#[test]
fn a_full_drive_is_balanced_only_if_its_replicas_can_move() {
    let mut evidence = healthy();
    evidence.sample.drives[0].drive.as_mut().unwrap().used = 91;
    evidence.add_about(Health::Err, "DRIVE_NEARLY_FULL", ProblemSubject::of_drive(DriveId(1)));
    assert_eq!(next(&evidence.verdict()), (Some("h1"), "blockctl drive add DEVICE"));
    let free_after_node_loss = Some(-5);
    let days_until_full = Some(3.0);
    evidence.sample.capacity =
        Some(CapacitySummary { free_after_node_loss, days_until_full, ..Default::default() });
    assert_eq!(next(&evidence.verdict()), (None, "blockctl cluster balance"));
    assert_eq!(evidence.verdict().repair.unwrap().kind(), RepairKind::Balance);
    assert_eq!(evidence.codes(), ["DRIVE_NEARLY_FULL", "CLUSTER_FILLING_UP", "CLUSTER_NO_REBUILD_SPACE"]);
}

#[test]
fn a_shortage_of_history_memory_is_forecast_once_half_of_it_is_in_use() {
    let mut evidence = healthy();
    let mut codes = |used, days_until_short| {
        let memory = grpc::v1::HistoryMemory {
            used,
            limit: 100,
            volume: "db".into(),
            volume_bytes: 40,
            days_until_short,
        };
        evidence.sample.drives[0].drive.as_mut().unwrap().history_memory = Some(memory);
        evidence.codes()
    };
    for (used, days) in [(49, Some(1.0)), (60, Some(14.0)), (60, None)] {
        assert!(codes(used, days).is_empty(), "{used} {days:?}");
    }
    assert_eq!(codes(60, Some(3.0)), ["DRIVE_HISTORY_MEMORY_LOW"]);
    assert_eq!(next(&evidence.verdict()), (None, "blockctl volume show db --space"));
}

#[test]
fn the_odd_clock_is_named_even_if_it_is_the_leaders() {
    let mut evidence = healthy();
    evidence.sample.nodes[3].clock_offset_ms = -4000;
    assert!(evidence.codes().is_empty());
    evidence.sample.nodes[3].clock_offset_ms = -600_000;
    assert_eq!(evidence.verdict().summary, "The clock of h4 is 10m behind the other hosts' clocks");

    evidence.metads.get_mut(&1).unwrap().clock_offset_ms = 600_000;
    assert_eq!(evidence.codes(), ["CLOCK_SKEW"]);
    assert_eq!(
        evidence.verdict().summary,
        "The clock of h1 (the cluster leader) is 10m ahead of the other hosts' clocks"
    );

    evidence.metads.get_mut(&2).unwrap().clock_offset_ms = 600_000;
    assert!(evidence.verdict().summary.contains("no majority"));
}

#[test]
fn short_lifetimes_of_daemons_and_tokens_are_not_expiries() {
    let mut evidence = healthy();
    evidence.sample.nodes.iter_mut().for_each(|node| node.certificate_expires_ms = NOW_MS + 6 * DAY_MS);
    evidence.metads.values_mut().for_each(|metad| metad.info.certificate_expires_ms = NOW_MS + 5 * DAY_MS);
    let expires_ms = Some(NOW_MS + DAY_MS);
    evidence.tokens = vec![ApiToken {
        name: "t".into(),
        created_ms: NOW_MS,
        expires_ms,
        role: "admin".into(),
        user: String::new(),
        ..ApiToken::default()
    }];
    assert!(evidence.codes().is_empty());

    evidence.tokens[0].created_ms -= 90 * DAY_MS;
    assert_eq!(evidence.verdict().next_command, "blockctl token create t --role admin --ttl 91d --replace");
    evidence.tokens[0].role = "admin:lab".into();
    assert!(evidence.verdict().next_command.contains(" --role admin --project lab "));
    evidence.metads.get_mut(&2).unwrap().info.certificate_expires_ms = NOW_MS + DAY_MS;
    assert_eq!(
        evidence.verdict().summary,
        "The certificate of metadata server 2 on h2 at 10.0.0.2:7400 expires in 1d"
    );
}

#[test]
fn only_doctor_names_a_temporary_token() {
    let mut evidence = healthy();
    evidence.tokens = vec![ApiToken {
        name: "t".into(),
        created_ms: NOW_MS - 50_000,
        expires_ms: Some(NOW_MS + 10_000),
        role: "admin:lab".into(),
        ..ApiToken::default()
    }];
    assert_eq!(
        evidence.verdict().next_command,
        "blockctl token create t --role admin --project lab --ttl 1h --replace"
    );
    evidence.is_status = true;
    assert!(evidence.codes().is_empty());
}

#[test]
fn a_drive_that_may_need_a_rescue_is_not_to_be_replaced() {
    let mut evidence = healthy();
    evidence.add_about(Health::Warn, "DRIVE_DOWN", ProblemSubject::of_drive(DriveId(2))).action =
        "keep the drive as it is, and run: blockctl recovery rescue --dry-run".into();
    let verdict = format!("{:?}", evidence.verdict());
    assert!(verdict.contains("keep the drive") && !verdict.contains("replace"), "{verdict}");
}

#[test]
fn a_nodes_own_problems_explain_known_findings_or_become_new_ones() {
    let mut evidence = healthy();
    evidence.add_about(Health::Warn, "DRIVE_DOWN", ProblemSubject::of_drive(DriveId(2)));
    evidence.add_check(Health::Warn, "SOMETHING_NEW", "A check of a newer release");
    let lines = [
        "drive /dev/sdb (0000000000000002) is not serving: I/O error",
        "volume db has been waiting to attach",
    ];
    evidence.result_of(2).problems = vec![
        NodeProblem::new(NodeProblemKind::Drive, lines[0]).about(ProblemSubject::of_drive(DriveId(2))),
        NodeProblem::new(NodeProblemKind::Volume, lines[1]).about(ProblemSubject::of_volume("db")),
    ];
    assert_eq!(evidence.codes(), ["DRIVE_DOWN", "HOST_PROBLEM", "SOMETHING_NEW"]);
    assert_eq!(evidence.verdict().cause, lines[0]);
}

#[test]
fn problems_off_a_volumes_path_are_not_its_verdict() {
    let mut evidence = healthy();
    evidence.select_volume(1);
    evidence.kill(4, REFUSED);
    evidence.drop_packets(2, 3);
    evidence.add_about(Health::Err, "VOLUME_STALLED", ProblemSubject::of_volume("web2"));
    let report = diagnose(&evidence);
    assert_eq!((report.findings.len(), report.elsewhere.len(), report.ok), (0, 4, true));

    evidence.link(1, 3).large_packets_lost = true;
    evidence.add_about(Health::Err, "VOLUME_STALLED", ProblemSubject::of_volume("web@monday"));
    assert_eq!(evidence.codes(), ["LINK_MTU_MISMATCH", "VOLUME_STALLED"]);
    evidence.parents = vec![Volume {
        shares: vec![DriveShare { node: 4, drive: 4, chunks: 1, ..Default::default() }],
        ..Default::default()
    }];
    assert!(evidence.codes().contains(&"HOST_DOWN".into()));
}

#[test]
fn the_largest_stage_of_a_slow_volume_is_named() {
    let dominant = |change: fn(&mut Evidence)| {
        let mut evidence = healthy();
        evidence.select_volume(40);
        change(&mut evidence);
        assert_eq!(evidence.codes(), ["VOLUME_SLOW"]);
        evidence.verdict().cause
    };
    assert_eq!(dominant(|e| e.link(1, 3).round_trip_seconds = Some(0.03)), "network (h1 to h3) takes 30 ms");
    assert_eq!(dominant(|e| e.result_of(2).event_loop_delay_seconds = 0.03), "event-loop (h2) takes 30 ms");
    assert_eq!(dominant(|e| e.set_writes(2, 100.0, 0.03)), "drive (0000000000000002 on h2) takes 30 ms");
    let outlier = |e: &mut Evidence| {
        e.set_writes(2, 100.0, 0.03);
        e.result_of(1).event_loop_delay_seconds = 0.5;
    };
    assert!(dominant(outlier).starts_with("drive"));
    assert!(dominant(|e| e.set_writes(4, 100.0, 0.03)).starts_with("queueing"));
}

#[test]
fn drives_that_will_outgrow_the_memory_of_their_host_are_reported() {
    let mut evidence = healthy();
    evidence.result_of(2).memory_needed_bytes = 7 << 30;
    assert!(evidence.codes().is_empty(), "the host's memory is unknown");
    evidence.result_of(2).host_memory_bytes = 16 << 30;
    assert!(evidence.codes().is_empty());
    evidence.result_of(2).host_memory_bytes = 8 << 30;
    assert_eq!(evidence.codes(), ["HOST_MEMORY_LOW"]);
}

#[test]
fn a_drive_on_an_enlarged_device_is_to_be_grown() {
    for code in ["DRIVE_GROWN", "DRIVE_FULL"] {
        let mut evidence = healthy();
        evidence.sample.drives[1].drive.as_mut().unwrap().grown_by = 100;
        evidence.add_about(Health::Warn, code, ProblemSubject::of_drive(DriveId(2)));
        assert_eq!(diagnose(&evidence).findings[0].next_command, "blockctl drive grow 0000000000000002");
        assert_eq!(evidence.verdict().repair.unwrap().kind(), RepairKind::GrowDrive);
    }
}

#[test]
fn a_lost_host_explains_its_metad_but_not_that_of_another_host() {
    let mut evidence = healthy();
    evidence.add_about(Health::Warn, "METADATA_SERVER_DOWN", ProblemSubject::of_metad(2));
    evidence.add_about(Health::Warn, "METADATA_SERVER_DOWN", ProblemSubject::of_metad(3));
    evidence.kill(3, REFUSED);
    evidence.sample.status.as_mut().unwrap().checks[3].plan =
        "its copies are not rebuilt, because no suitable host is left".into();
    assert_eq!(
        evidence.chain(),
        [
            "HOST_DOWN/h3",
            "+VOLUME_DEGRADED",
            "+METADATA_SERVER_DOWN/metadata server 3",
            "METADATA_SERVER_DOWN/metadata server 2"
        ]
    );
    let status = evidence.status();
    assert_eq!(status.problems[0], evidence.verdict());
    assert_eq!(status.problems[0].plan, "its copies are not rebuilt, because no suitable host is left");
    assert_eq!(next(&status.problems[0]), (Some("h3"), "systemctl start metad blockd"));
    assert_eq!(status.checks[2].action, "it returns with its host");
    assert_eq!(status.health(), Health::Warn);
}

#[test]
fn the_status_names_a_partition_and_doctor_does_not_repeat_it() {
    let mut evidence = healthy();
    [1, 2, 4].into_iter().for_each(|peer| evidence.drop_packets(peer, 3));
    assert!(evidence.chain().is_empty(), "nothing confirms the tests");
    evidence.mark_down(3);
    assert_eq!(evidence.chain(), ["LINK_ONE_WAY/h3", "+HOST_DOWN/h3", "+VOLUME_DEGRADED"]);
    evidence.sample.status = Some(evidence.status());
    assert_eq!(evidence.codes(), ["LINK_ONE_WAY", "HOST_DOWN", "VOLUME_DEGRADED"]);
}

#[test]
fn a_node_that_has_returned_since_the_tests_is_no_broken_link() {
    let mut evidence = healthy();
    evidence.kill(3, REFUSED);
    evidence.sample = healthy().sample;
    evidence.add_check(Health::Warn, "VOLUME_DEGRADED", "1 volume degraded");
    assert_eq!(evidence.chain(), ["VOLUME_DEGRADED"]);
}

#[test]
fn a_repository_explains_its_own_backups_and_keeps_its_key() {
    for (repository, failed) in [("nas", "+BACKUP_FAILED/nas"), ("s3", "BACKUP_FAILED/s3")] {
        let mut evidence = healthy();
        evidence.add_check(
            Health::Warn,
            "METADATA_FEW_SERVERS",
            "the cluster has only 2 of the 3 metadata servers",
        );
        let lack =
            evidence.add_about(Health::Warn, "HOST_CHECK_FAILED", ProblemSubject::of_repository("nas"));
        lack.instance = Some("repository nas".into());
        let subject =
            ProblemSubject { volume: Some("web".into()), ..ProblemSubject::of_repository(repository) };
        evidence.add_about(Health::Warn, "BACKUP_FAILED", subject);
        assert_eq!(evidence.chain(), ["HOST_CHECK_FAILED/repository nas", failed, "METADATA_FEW_SERVERS"]);
        let repair = evidence.status().problems[1].repair.clone().unwrap();
        assert_eq!(
            (repair.kind(), &*repair.volume, &*repair.repository),
            (RepairKind::BackUp, "web", repository)
        );
    }
}

#[test]
fn only_a_missing_repository_may_have_moved() {
    for (exit, command) in [
        (errors::exit::NOT_FOUND, "blockctl repository set nas --url URL"),
        (errors::exit::PRECONDITION, "blockctl explain HOST_CHECK_FAILED"),
    ] {
        let mut evidence = healthy();
        let lack =
            evidence.add_about(Health::Warn, "HOST_CHECK_FAILED", ProblemSubject::of_repository("nas"));
        lack.error = Some(Failure::new(ErrorCode::UNUSABLE_REPOSITORY, "unusable").with_exit(exit).into());
        assert_eq!(evidence.verdict().next_command, command);
    }
}

#[test]
fn a_host_in_maintenance_must_be_started_if_volumes_wait_for_it() {
    let mut evidence = healthy();
    evidence.kill(2, "timed out");
    let without_maintenance = evidence.verdict();
    evidence.sample.status.as_mut().unwrap().checks.retain(|check| check.code != "HOST_DOWN");
    evidence.add_about(Health::Warn, "HOST_MAINTENANCE", ProblemSubject::of_node(NodeId(2)));
    evidence.add_about(Health::Err, "AWAITING_ABSENT_HOST", ProblemSubject::of_node(NodeId(2)));
    let verdict = evidence.verdict();
    assert_eq!((&*verdict.code, next(&verdict)), ("HOST_MAINTENANCE", next(&without_maintenance)));
    assert_eq!(verdict.repair.unwrap().kind(), RepairKind::Manual);
}

#[test]
fn the_maintenance_of_a_job_is_left_to_that_job() {
    for (job, kind) in [(Some(7), RepairKind::ShowJobs), (None, RepairKind::EndMaintenance)] {
        let mut evidence = healthy();
        let subject = ProblemSubject { job, ..ProblemSubject::of_node(NodeId(2)) };
        evidence.add_about(Health::Warn, "HOST_MAINTENANCE", subject);
        let repair = evidence.verdict().repair.unwrap();
        assert_eq!((repair.kind(), &*repair.node), (kind, "h2"));
    }
}

#[test]
fn the_status_tolerates_a_hard_disk_among_ssds_and_a_small_clock_error() {
    let mut evidence = healthy();
    (1..=4).for_each(|drive| evidence.set_writes(drive, 100.0, 0.001));
    evidence.set_writes(2, 100.0, 0.1);
    evidence.sample.nodes[3].clock_offset_ms = 600_000;
    assert_eq!(evidence.chain(), ["DRIVE_SLOW/0000000000000002", "CLOCK_SKEW/h4"]);
    evidence.sample.drives[1].drive.as_mut().unwrap().media = Media::Hdd.into();
    evidence.sample.nodes[3].clock_offset_ms = 4000;
    assert!(evidence.chain().is_empty());
}

#[test]
fn the_status_has_the_early_warnings_of_doctor_and_a_viewer_inherits_them() {
    let mut evidence = healthy();
    assert!(evidence.chain().is_empty());
    evidence.users = vec![User { name: "ann".into(), expires_ms: NOW_MS + DAY_MS, ..Default::default() }];
    evidence.sample.capacity = Some(CapacitySummary { days_until_full: Some(3.0), ..Default::default() });
    evidence.sample.nodes[3].clock_offset_ms = 20_000;
    evidence.result_of(2).memory_needed_bytes = 7 << 30;
    evidence.result_of(2).host_memory_bytes = 8 << 30;
    evidence.lose_packets(1, 4, 0.05, 5);
    let status = evidence.status();
    assert_eq!((status.health(), status.problems.len()), (Health::Warn, 5));
    evidence.sample.status = Some(status.clone());
    assert_eq!(diagnose(&evidence).findings, status.problems);

    evidence.users.clear();
    evidence.examinations = None;
    evidence.gaps.push("The caller may not list the users".into());
    assert_eq!(diagnose(&evidence).findings, status.problems);
}

#[test]
fn a_failed_test_is_soon_repeated_and_enters_the_status_if_it_fails_again() {
    let interval = |evidence: &Evidence| {
        crate::examination_interval(evidence.sample.clone(), evidence.examinations.clone()).as_secs()
    };
    let check = |code: &str, fail: fn(&mut Evidence)| {
        let mut evidence = healthy();
        let passed = evidence.examinations.clone().unwrap();
        fail(&mut evidence);
        let failed = evidence.examinations.clone().unwrap();
        assert_eq!(interval(&evidence), 5, "{code}");
        assert!(evidence.status_after(&passed).problems.is_empty(), "{code}");
        assert_eq!(evidence.status_after(&failed).problems[0].code, code);
        assert!(healthy().status_after(&failed).problems.is_empty(), "{code}");
    };
    assert_eq!(interval(&healthy()), 300);
    check("LINK_ONE_WAY", |e| e.link(4, 2).small_error = "timed out".into());
    check("DRIVE_TEST_FAILED", |e| e.result_of(3).drives[0].error = "timed out".into());
    check("DRIVE_SLOW", |e| e.result_of(3).drives[0].read_seconds = Some(0.1));
    check("HOST_PROBLEM", |e| {
        e.sample.nodes[0].has_problems = true;
        e.result_of(1).problems = vec![NodeProblem::new(NodeProblemKind::Volume, "db waits to attach")];
    });
}

#[test]
fn the_signs_of_one_fault_have_one_root() {
    let drive = |code: &'static str| (code, ProblemSubject::of_drive(DriveId(2)));
    let node = |code: &'static str| (code, ProblemSubject::of_node(NodeId(2)));
    let metad = |code: &'static str| (code, ProblemSubject::of_metad(2));
    for checks in [
        [drive("DRIVE_DOWN"), drive("DRIVE_ERRORS"), drive("DRIVE_RETRIED")],
        [drive("DRIVE_ERRORS"), drive("DRIVE_RETRIED"), node("VOLUME_DEGRADED")],
        [metad("METADATA_DISK_SLOW"), metad("METADATA_SERVER_BEHIND"), node("HOST_FLAPPING")],
        [node("STATE_DIR_FULL"), metad("STATE_DIR_FULL"), metad("METADATA_SERVER_DOWN")],
        [node("HOST_FLAPPING"), metad("METADATA_NOT_REPLICATING"), node("VOLUME_DEGRADED")],
        [node("HOST_DOWN"), node("AWAITING_ABSENT_HOST"), node("VOLUME_DEGRADED")],
        [node("HOST_DOWN"), node("AWAITING_ABSENT_HOST"), drive("COPY_UNCOMPARED")],
        [drive("DRIVE_ERRORS"), drive("DRIVE_RETRIED"), drive("COPY_UNCOMPARED")],
    ] {
        let mut evidence = healthy();
        for (code, subject) in checks.iter().rev() {
            evidence.add_about(Health::Warn, code, subject.clone());
        }
        let roots = evidence.status().problems.into_iter().filter(|problem| problem.caused_by.is_none());
        assert_eq!(Vec::from_iter(roots.map(|problem| problem.code)), [checks[0].0]);
    }
}

#[test]
fn lost_current_data_comes_before_a_damaged_snapshot() {
    let mut evidence = healthy();
    evidence.add_about(Health::Err, "SNAPSHOT_DAMAGED", ProblemSubject::of_volume("a"));
    evidence.add_about(Health::Err, "VOLUME_DAMAGED", ProblemSubject::of_volume("b"));
    assert_eq!(evidence.chain(), ["VOLUME_DAMAGED/b", "SNAPSHOT_DAMAGED/a"]);
}

#[test]
fn the_checks_of_a_project_become_its_problems() {
    let mut evidence = healthy();
    evidence.add_about(Health::Err, "VOLUME_DAMAGED", ProblemSubject::of_volume("lab/db"));
    let problems = crate::project_status(evidence.sample.status.unwrap()).problems;
    assert_eq!(Vec::from_iter(problems.into_iter().map(|problem| problem.key)), ["VOLUME_DAMAGED/lab/db"]);
}

#[test]
fn a_fenced_guest_is_not_hidden_behind_its_drive() {
    let mut evidence = healthy();
    evidence.add_about(Health::Warn, "DRIVE_RETRIED", ProblemSubject::of_drive(DriveId(2)));
    evidence.add_about(Health::Err, "GUEST_FENCED", ProblemSubject::of_volume("web"));
    assert_eq!(evidence.confirmed_roots()[0], "GUEST_FENCED/web");
    evidence.select_volume(1);
    assert_eq!(evidence.codes()[0], "GUEST_FENCED");
}

#[test]
fn no_certificate_is_blamed_for_the_date_of_the_leader() {
    let mut evidence = healthy();
    evidence.add_about(Health::Warn, "CERTIFICATE_EXPIRING", ProblemSubject::of_node(NodeId(2)));
    for node in &mut evidence.sample.nodes[1..] {
        node.clock_offset_ms = -(700 * DAY_MS).cast_signed();
    }
    assert_eq!(evidence.chain(), ["CLOCK_SKEW/h1"]);
}

#[test]
fn the_status_names_lost_large_packets_only_after_two_tests() {
    let mut evidence = healthy();
    evidence.link(3, 2).large_packets_lost = true;
    assert!(evidence.chain().is_empty());
    let status = evidence.status_after(evidence.examinations.as_ref().unwrap());
    assert_eq!(status.problems[0].code, "LINK_MTU_MISMATCH");
}

#[test]
fn a_hanging_system_disk_is_one_problem_with_or_without_a_voter() {
    for (node, root) in [(4_u32, "HOST_PROBLEM/h4"), (2, "METADATA_DISK_SLOW/metadata server 2")] {
        let mut evidence = healthy();
        evidence.sample.nodes[node as usize - 1].has_problems = true;
        evidence.result_of(node).problems =
            vec![NodeProblem::new(NodeProblemKind::StateDir, "a write hangs")];
        if node == 2 {
            evidence.add_about(Health::Warn, "METADATA_DISK_SLOW", ProblemSubject::of_metad(2));
        }
        assert_eq!(evidence.confirmed_roots(), [root]);
    }
}

#[test]
fn a_throttled_port_is_named_after_two_tests_unless_its_own_traffic_fills_it() {
    let mut evidence = healthy();
    (1..=3).for_each(|peer| evidence.link(4, peer).transfer_seconds = 2.5);
    assert_eq!(evidence.verdict().summary, "Low network throughput between h4 and h1, h2, h3");
    assert!(evidence.chain().is_empty());
    assert_eq!(evidence.confirmed_roots(), ["LINK_SLOW/h4"]);

    evidence.sample.nodes[3].links =
        vec![LinkActivity { peer: 1, connected: true, sent_bytes_per_second: 1e8, ..Default::default() }];
    assert!(evidence.codes().is_empty());
}

#[test]
fn repeated_corruption_names_the_common_host_from_the_start() {
    let link = |peer, corrupt_messages| LinkActivity {
        peer,
        connected: true,
        corrupt_messages,
        ..Default::default()
    };
    let mut evidence = healthy();
    evidence.sample.nodes[3].links = vec![link(1, 1), link(2, 1)];
    assert!(evidence.chain().is_empty());
    evidence.sample.nodes[0].links = vec![link(4, 1)];
    evidence.add_check(Health::Warn, "VOLUME_DEGRADED", "1 volume degraded");
    assert_eq!(evidence.chain(), ["LINK_CORRUPTING/h4", "+VOLUME_DEGRADED"]);
}

#[test]
fn loss_on_the_metads_network_names_the_leader_only_if_most_nodes_see_it() {
    let with_loss = |reports: [u32; 4]| {
        let mut evidence = healthy();
        for (node, lossy_reports) in evidence.sample.nodes.iter_mut().zip(reports) {
            node.leader_link = Some(LinkActivity { loss_ratio: 0.05, lossy_reports, ..Default::default() });
        }
        evidence
    };
    assert!(with_loss([0, 3, 3, 3]).chain().is_empty());
    assert_eq!(with_loss([0, 5, 1, 0]).chain(), ["LINK_LOSSY/h2"]);
    assert_eq!(with_loss([0, 5, 2, 0]).chain(), ["LINK_LOSSY/h1"]);

    let mut evidence = with_loss([0, 5, 5, 5]);
    assert_eq!(
        evidence.verdict().summary,
        "Packet loss on the metadata servers' network between h1 and h2, h3, h4"
    );
    (2..=4).for_each(|node| evidence.lose_packets(node, 1, 0.05, 5));
    assert_eq!(evidence.chain(), ["LINK_LOSSY/h1"], "one port carries both networks");
}

#[test]
fn a_date_past_the_certificates_explains_why_its_host_is_down() {
    let roots = |days: u64| {
        let mut evidence = healthy();
        evidence.kill(2, "certificate expired");
        evidence.sample.nodes[1].reporting = false;
        evidence.add_about(Health::Warn, "METADATA_NOT_REPLICATING", ProblemSubject::of_metad(2));
        evidence.sample.metads = vec![MetadSample {
            metad: Some(EnrolledMetad { id: 2, name: "h2".into(), ..Default::default() }),
            clock_offset_ms: Some((days * DAY_MS).cast_signed()),
            ..Default::default()
        }];
        evidence.confirmed_roots()
    };
    assert_eq!(roots(700), ["CLOCK_SKEW/h2"]);
    assert_eq!(roots(7), ["HOST_DOWN/h2", "CLOCK_SKEW/h2"]);
}
