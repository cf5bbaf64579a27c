//! Sequences of problems, and the messages that they cause.

use super::{Message, PlannedWork, Tracker, incidents};
use grpc::v1::{ClusterSample, Node, NodeSample};
use schema::rows::{IncidentLog, Problem};
use serde_json::Value;
use std::time::{Duration, Instant};

const IMPACT: &str = "Some guests cannot write.";
const HOST_DOWN: &str = "HOST_DOWN/n2 >METADATA_SERVER_DOWN/n2 >VOLUME_DEGRADED";
const REBOOTING: &str = "HOST_MAINTENANCE/n2 >METADATA_SERVER_DOWN/n2 >VOLUME_DEGRADED";

/// Parses a key. One that ends in `!` is an error, and one that starts with `>` is a consequence.
fn problem(word: &str) -> Problem {
    let key = word.trim_matches(['>', '!']);
    let (code, node) = key.split_once('/').unwrap_or((key, ""));
    Problem {
        code: code.into(),
        key: key.into(),
        node: node.into(),
        is_consequence: word.starts_with('>'),
        is_error: word.ends_with('!'),
        is_present: true,
        text: format!("{node} has a problem"),
        action: "repair it ".repeat(15),
        ..Problem::default()
    }
}

/// A leader and one target.
struct Scene {
    start: Instant,
    now_ms: u64,
    tracker: Tracker,
    work: PlannedWork,
    log: IncidentLog,
    /// The copy that survives the leader.
    stored: IncidentLog,
    is_reachable: bool,
    received: Vec<Value>,
}

impl Scene {
    fn new() -> Scene {
        let start = Instant::now();
        Scene {
            start,
            now_ms: 0,
            tracker: Tracker::new(start),
            work: PlannedWork::default(),
            log: IncidentLog::default(),
            stored: IncidentLog::default(),
            is_reachable: true,
            received: Vec::new(),
        }
    }

    fn with_maintenance() -> Scene {
        Scene { work: PlannedWork { nodes: ["n2".into()].into(), ..PlannedWork::default() }, ..Scene::new() }
    }

    fn change_leader(&mut self) {
        self.tracker = Tracker::new(self.start);
        self.log = self.stored.clone();
    }

    fn message(&self) -> Option<Message> {
        Some(Message {
            kind: incidents::due_or_summary(&self.log, self.now_ms)?,
            dashboard: Some("https://lab/blockd".into()),
            incidents: incidents::reportable(&self.log).cloned().collect(),
            omitted: self.log.omitted,
            impact: Some(IMPACT.into()),
            ..Message::default()
        })
    }

    /// Polls once a second. Returns the news of each message, or its kind if it has none.
    fn run(&mut self, secs: u32, keys: &str) -> String {
        let before = self.received.len();
        for _ in 0..secs {
            self.now_ms += 1000;
            let now = self.start + Duration::from_millis(self.now_ms);
            self.tracker.observe(keys.split_whitespace().map(problem).collect(), &self.work, true, now);
            if keys == REBOOTING {
                self.tracker.note_down("n2");
            }
            incidents::update(&mut self.log, &self.tracker, self.now_ms);
            if self.is_reachable
                && let Some(message) = self.message()
            {
                incidents::confirm(&mut self.log, &message, self.now_ms);
                self.received.push(message.json());
            }
            if self.log.changes != self.stored.changes {
                self.stored = self.log.clone();
            }
        }
        let messages = self.received[before..].iter().map(|message| {
            let all = message["incidents"].as_array().unwrap().iter().filter(|one| one["state"] != "open");
            let news = Vec::from_iter(all.map(|one| format!("{} {}", one["state"], one["key"])));
            if news.is_empty() { message["kind"].to_string() } else { news.join(", ") }
        });
        Vec::from_iter(messages).join("; ").replace('"', "")
    }

    fn has_one_incident(&self) -> bool {
        let mut all = self.received.iter().flat_map(|message| message["incidents"].as_array().unwrap());
        all.all(|one| one["id"] == self.received[0]["incidents"][0]["id"])
    }
}

#[test]
fn a_dead_host_and_its_resync_take_two_messages_across_leaders() {
    let mut scene = Scene::new();
    assert_eq!(scene.run(10, "HOST_DOWN/n2 brief"), "");
    assert_eq!(scene.run(5, "HOST_DOWN/n2"), "opened HOST_DOWN/n2");
    assert_eq!(scene.run(100, HOST_DOWN), "");
    let changes = scene.stored.changes;
    scene.change_leader();
    assert_eq!(scene.run(50, ""), "");
    assert_eq!(scene.run(100, HOST_DOWN), "");
    assert_eq!(scene.stored.changes, changes, "a steady problem needs no Raft command");
    assert_eq!(scene.run(5, "METADATA_SERVER_DOWN/n2 VOLUME_DEGRADED"), "");
    assert_eq!(scene.run(300, "VOLUME_DEGRADED COPY_UNCOMPARED"), "");
    assert_eq!(scene.run(100, ""), "resolved HOST_DOWN/n2");
    assert!(scene.has_one_incident() && scene.stored.incidents.is_empty());
}

#[test]
fn a_problem_that_comes_and_goes_is_one_incident() {
    let mut scene = Scene::new();
    let news = String::from_iter((0..20).map(|_| scene.run(5, "a") + &scene.run(30, "")));
    assert_eq!(news, "opened a");
}

#[test]
fn an_incident_is_repeated_only_if_it_gets_worse_or_has_another_cause() {
    for steps in [
        [("a", "opened a"), ("a!", "updated a"), ("a", ""), ("a!", "")],
        [("a", "opened a"), ("a >b", ""), ("a >c/1!", "updated a"), ("a >c/1! >c/2!", "")],
        [("a", "opened a"), ("b >a", "updated b"), ("a", ""), ("b >a", "")],
        [("a/1 >b", "opened a/1"), ("c/1 >b", "updated c/1"), ("b", "updated b"), ("b", "")],
    ] {
        let mut scene = Scene::new();
        for (keys, news) in steps {
            assert_eq!(scene.run(20, keys), news, "{keys} in {steps:?}");
        }
        assert!(scene.has_one_incident());
    }
}

#[test]
fn a_fault_whose_signs_change_is_one_incident() {
    for steps in [
        ["DRIVE_DOWN/d >DRIVE_ERRORS/d", "DRIVE_ERRORS/d >DRIVE_RETRIED/d", "DRIVE_ERRORS/d"],
        ["VOLUME_DEGRADED", "DRIVE_DOWN/d", "DRIVE_ERRORS/d"],
        ["LINK_DOWN/n2!", "HOST_FLAPPING/n2", "LINK_LOSSY/n2"],
        [
            "METADATA_SERVER_DOWN/m2",
            "METADATA_NOT_REPLICATING/m2",
            "LINK_DOWN/n2! >METADATA_NOT_REPLICATING/m2",
        ],
        [HOST_DOWN, "VOLUME_DEGRADED AWAITING_ABSENT_HOST/n2!", "VOLUME_DEGRADED HOST_PROBLEM/n1"],
    ] {
        let mut scene = Scene::new();
        for keys in steps {
            scene.run(30, keys);
        }
        assert!(scene.run(100, "").starts_with("resolved") && scene.has_one_incident(), "{steps:?}");
    }
}

#[test]
fn a_problem_that_has_gone_gives_no_advice() {
    for next in ["SNAPSHOT_DAMAGED/db", "CERTIFICATE_EXPIRING/n1"] {
        let mut scene = Scene::new();
        scene.run(20, "VOLUME_DAMAGED/db!");
        scene.run(20, next);
        let message = &scene.received[1];
        let text = message["text"].as_str().unwrap();
        assert!(text.contains("No longer reported: db"), "{text}");
        assert!(!text.contains("VOLUME_DAMAGED") && !text.contains("Still open"), "{text}");
        for problem in message["problems"].as_array().unwrap() {
            assert_eq!(problem["action"] == "", problem["code"] == "VOLUME_DAMAGED");
        }
    }
}

#[test]
fn one_loss_is_one_message_and_a_later_loss_is_another() {
    let drives = "DRIVE_ERRORS/d1 DRIVE_ERRORS/d2 DRIVE_ERRORS/d3";
    let all = format!("VOLUME_DAMAGED/db! VOLUME_DAMAGED/clone! {drives}");
    let mut scene = Scene::new();
    scene.run(2, drives);
    scene.run(2, &format!("VOLUME_DAMAGED/db! {drives}"));
    assert_eq!(scene.run(20, &all), "opened VOLUME_DAMAGED/db");
    assert_eq!(scene.received[0]["text"].as_str().unwrap().matches("\nRepair it ").count(), 5);
    assert_eq!(scene.run(20, &format!("VOLUME_DAMAGED/web! {all}")), "opened VOLUME_DAMAGED/web");
    assert_eq!(Scene::new().run(20, drives).matches("opened").count(), 3);
}

#[test]
fn each_of_two_dead_hosts_has_its_own_incident() {
    let mut scene = Scene::new();
    assert_eq!(scene.run(20, HOST_DOWN), "opened HOST_DOWN/n2");
    assert_eq!(scene.run(20, &format!("{HOST_DOWN} HOST_DOWN/n3")), "opened HOST_DOWN/n3");
    assert_eq!(scene.run(100, "HOST_DOWN/n3 >VOLUME_DEGRADED"), "resolved HOST_DOWN/n2");
    assert_eq!(scene.run(100, "VOLUME_DEGRADED"), "");
    assert_eq!(scene.run(20, "HOST_DOWN/n3 >VOLUME_DEGRADED"), "updated HOST_DOWN/n3");
}

#[test]
fn an_unreachable_target_learns_later_what_it_has_missed() {
    let mut scene = Scene { is_reachable: false, ..Scene::new() };
    scene.run(20, "a b");
    scene.run(100, "b");
    scene.change_leader();
    scene.is_reachable = true;
    assert_eq!(scene.run(100, "b"), "opened b, missed a");

    scene.is_reachable = false;
    for _ in 0..40 {
        scene.run(20, "a");
        scene.run(70, "");
    }
    assert!(scene.message().unwrap().body().contains("8 more incidents"));
    scene.is_reachable = true;
    assert!(scene.run(1, "").ends_with("missed a, resolved b"));
    assert!(scene.stored.incidents.is_empty() && scene.stored.omitted == 0);
}

#[test]
fn news_that_arrives_during_a_delivery_gets_the_next_message() {
    let mut scene = Scene { is_reachable: false, ..Scene::new() };
    scene.run(20, "a");
    let slow = scene.message().unwrap();
    scene.run(20, "a!");
    incidents::confirm(&mut scene.log, &slow, scene.now_ms);
    scene.is_reachable = true;
    assert_eq!(scene.run(20, "a!"), "updated a");
}

#[test]
fn an_outage_that_no_voter_could_deliver_is_reported_once() {
    let mut voter = Scene { is_reachable: false, ..Scene::new() };
    voter.run(20, "METADATA_NO_QUORUM!");
    let mut leader = Scene::new();
    let mut own = voter.log.clone();
    incidents::hand_over(&mut voter.log, &mut leader.log, 2, false);
    assert_eq!(voter.log, own, "an active metadata server keeps an outage of which the leader knows nothing");
    incidents::hand_over(&mut own, &mut leader.log, 1, true);
    incidents::hand_over(&mut voter.log, &mut leader.log, 2, false);
    assert!(own.incidents.is_empty() && voter.log.incidents.is_empty());
    assert_eq!(leader.run(100, ""), "missed METADATA_NO_QUORUM");
}

#[test]
fn a_follower_with_an_outdated_log_does_not_reopen_a_resolved_incident() {
    let mut leader = Scene::new();
    leader.run(20, HOST_DOWN);
    // The follower has no sample while it is cut off.
    for (sample, listed) in [(HOST_DOWN, 1), ("", 0), ("HOST_DOWN/n3 >VOLUME_DEGRADED", 0)] {
        let mut follower = Scene::new();
        follower.run(1, sample);
        assert_eq!(incidents::announced(&leader.stored, &follower.tracker).count(), listed, "{sample}");
    }
}

#[test]
fn the_incident_of_a_host_explains_only_its_own_brief_outages() {
    let explains =
        |scene: &Scene, host, secs| incidents::explains_outage(&scene.log, host, Duration::from_secs(secs));
    let mut leader = Scene::new();
    leader.run(20, "HOST_FLAPPING/n2");
    assert!(explains(&leader, "n2", 8));
    assert!(!explains(&leader, "n2", 60));
    assert!(!explains(&leader, "n1", 8));
    leader.run(100, "");
    assert!(!explains(&leader, "n2", 8));
}

#[test]
fn open_incidents_are_repeated_daily_and_each_week_has_a_summary() {
    for (keys, daily) in [("a", "reminder"), ("", "")] {
        let mut scene = Scene::new();
        scene.run(20, keys);
        for day in 1..=14 {
            for news in ["", if day % 7 == 0 { "summary" } else { daily }] {
                scene.now_ms += 12 * 3_600_000;
                scene.change_leader();
                assert_eq!(scene.run(20, keys), news, "day {day}");
            }
        }
    }
}

#[test]
fn a_planned_reboot_is_silent_and_does_not_end_the_problems_of_its_node() {
    let mut scene = Scene::with_maintenance();
    assert_eq!(scene.run(100, "HOST_MAINTENANCE/n2 DRIVE_FAILING/n2"), "opened DRIVE_FAILING/n2");
    assert_eq!(scene.run(3000, REBOOTING), "");
    assert_eq!(
        scene.run(50, "DRIVE_DOWN/n2 >VOLUME_DEGRADED METADATA_SERVER_BEHIND/n2 HOST_MAINTENANCE/n2"),
        ""
    );
    scene.work = PlannedWork::default();
    assert_eq!(scene.run(1700, "VOLUME_DEGRADED DRIVE_FAILING/n2"), "");
    assert_eq!(scene.run(100, "DRIVE_FAILING/n2"), "");
}

#[test]
fn planned_work_that_goes_wrong_is_announced() {
    for (has_ended, secs, keys, root) in [
        (false, 30, "HOST_MAINTENANCE/n2 >VOLUME_STALLED/db!", "HOST_MAINTENANCE/n2"),
        (false, 20, "HOST_MAINTENANCE/n2 HOST_DOWN/n3", "HOST_DOWN/n3"),
        (false, 400, "HOST_MAINTENANCE/n2 DRIVE_DOWN/n2", "DRIVE_DOWN/n2"),
        (true, 20, HOST_DOWN, "HOST_DOWN/n2"),
        (true, 1900, "VOLUME_DEGRADED", "VOLUME_DEGRADED"),
    ] {
        let mut scene = Scene::with_maintenance();
        assert_eq!(scene.run(100, REBOOTING), "");
        if has_ended {
            scene.work = PlannedWork::default();
        }
        assert_eq!(scene.run(secs, keys), format!("opened {root}"));
    }
}

#[test]
fn a_forgotten_maintenance_is_announced() {
    let mut scene = Scene::new();
    for (hours, news) in [(11, ""), (13, "opened HOST_MAINTENANCE/n2")] {
        let node = Node { name: "n2".into(), maintenance_since_ms: Some(0), ..Node::default() };
        let nodes = vec![NodeSample { node: Some(node), ..NodeSample::default() }];
        let sample = ClusterSample { time_ms: hours * 3_600_000, nodes, ..ClusterSample::default() };
        scene.work = PlannedWork::default().with_maintenance(&sample);
        assert_eq!(scene.run(20, REBOOTING), news);
    }
}

#[test]
fn a_drained_node_may_be_stopped_until_its_removal_is_overdue() {
    for (stopped, draining, replicas, is_planned) in
        [("n2", true, 0, true), ("n2", true, 1, false), ("n2", false, 0, false), ("n3", true, 0, false)]
    {
        let node = Node { name: "n2".into(), draining, replicas, ..Node::default() };
        let nodes = vec![NodeSample { node: Some(node), ..NodeSample::default() }];
        let sample = ClusterSample { nodes, ..ClusterSample::default() };
        let work = PlannedWork { stopped: [stopped.into()].into(), ..PlannedWork::default() };
        let mut scene = Scene { work: work.with_maintenance(&sample), ..Scene::new() };
        if is_planned {
            assert_eq!(scene.run(1800, "HOST_DOWN/n2"), "");
        }
        assert_eq!(scene.run(20, "HOST_DOWN/n2"), "opened HOST_DOWN/n2");
    }
}

#[test]
fn raising_the_copies_is_silent_until_it_takes_too_long() {
    let mut scene = Scene::new();
    for (hours, news) in [(11, ""), (13, "opened VOLUME_DEGRADED")] {
        let sample = ClusterSample { time_ms: hours * 3_600_000, ..ClusterSample::default() };
        scene.work =
            PlannedWork { raising_since_ms: Some(0), ..PlannedWork::default() }.with_maintenance(&sample);
        assert_eq!(scene.run(1900, "VOLUME_DEGRADED"), news);
    }
}

#[test]
fn a_shutdown_is_silent_until_the_hosts_are_overdue() {
    let mut scene = Scene::with_maintenance();
    scene.work.is_shutdown = true;
    assert_eq!(scene.run(100, "HOST_MAINTENANCE/n2 >VOLUME_UNAVAILABLE!"), "");
    assert_eq!(scene.run(1100, "METADATA_NO_QUORUM!"), "");
    assert_eq!(scene.run(200, "METADATA_NO_QUORUM!"), "opened METADATA_NO_QUORUM");
}

#[test]
fn an_outage_under_many_guests_is_one_message_that_fits_a_chat() {
    let each = |code: &str| String::from_iter((0..48).map(|n| format!(" {code}/pvc-{n:036}!")));
    let outage = format!("LINK_DOWN/n1!{}", each(">VOLUME_STALLED"));
    let mut scene = Scene::new();
    assert_eq!(scene.run(7, &each("VOLUME_STALLED")), "");
    assert_eq!(scene.run(30, &outage), "opened LINK_DOWN/n1");
    scene.run(20, &(outage + &each("VOLUME_DAMAGED")));
    let expected = [("n1 has a problem.", "47 more"), ("pvc-", "shortened")];
    assert_eq!(scene.received.len(), expected.len());
    for (message, (cause, rest)) in scene.received.iter().zip(expected) {
        let text = message["text"].as_str().unwrap();
        let lines = Vec::from_iter(text.lines());
        assert!(
            lines[0] == IMPACT && lines[1].starts_with(cause) && lines[2].starts_with("Repair it"),
            "{text}"
        );
        assert!(text.len() <= 2000 && text.contains(rest) && text.ends_with("https://lab/blockd/"), "{text}");
    }

    let mut unexplained = Scene::new();
    unexplained.run(30, &each("VOLUME_STALLED"));
    assert!(unexplained.received.len() == 1 && unexplained.has_one_incident());
}
