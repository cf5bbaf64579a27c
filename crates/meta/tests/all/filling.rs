//! Drives that fill up: who is told what, and when.

use crate::common::fleet::{Fleet, drive};
use meta::view::Health;
use meta::{AdminAnswer, AdminRequest, Op};
use proto::control::WatchUpdate;
use proto::{NodeId, Span};

const PERCENT: u64 = (1 << 40) / 100;

fn checks(f: &mut Fleet) -> Vec<(Health, String, String, bool)> {
    match f.admin(AdminRequest::ClusterStatus) {
        Ok(AdminAnswer::Cluster(c)) => {
            c.checks.into_iter().map(|c| (c.health, c.code, c.text, c.since_ms.is_some())).collect()
        }
        other => panic!("{other:?}"),
    }
}
fn used(f: &mut Fleet, percent: u64) -> Option<(Health, String)> {
    f.used.insert(NodeId(2), percent * PERCENT);
    f.run(Span::secs(1));
    let mut all = checks(f);
    assert!(all.len() <= 1, "{all:?}");
    let (health, code, text, since) = all.pop()?;
    assert_eq!((text, since), (format!("Drive {} on node node-2 is {percent}% full", drive(2)), true));
    Some((health, code))
}
fn events(f: &mut Fleet) -> Vec<String> {
    let Ok(AdminAnswer::Events(all)) = f.admin(AdminRequest::Events { after: 0, limit: 100 }) else {
        panic!()
    };
    all.into_iter().filter(|e| e.kind == "DriveUsage").map(|e| e.text).collect()
}

#[test]
fn a_drive_that_fills_up_is_told_of_at_each_threshold_once() {
    let mut f = Fleet::new(3);
    let is = |health, code: &str| Some((health, code.to_owned()));
    assert_eq!(used(&mut f, 79), None);
    assert_eq!(used(&mut f, 80), is(Health::Warn, "DRIVE_USAGE_HIGH"));
    assert_eq!(used(&mut f, 90), is(Health::Err, "DRIVE_NEARLY_FULL"));
    assert_eq!(used(&mut f, 96), is(Health::Err, "DRIVE_FULL"));
    assert_eq!(used(&mut f, 94), is(Health::Err, "DRIVE_FULL"), "it does not come and go");
    assert_eq!(used(&mut f, 96), is(Health::Err, "DRIVE_FULL"));
    assert_eq!(used(&mut f, 10), None);
    let said = |what: &str| format!("Drive {} on node n2 {what}", drive(2));
    let wanted = [
        said("is 80% full"),
        said("is 90% full"),
        said("is 96% full and refuses allocations"),
        said("is below all usage thresholds: 10% used"),
    ];
    assert_eq!(events(&mut f), wanted);
    // Late, it changes nothing.
    let fills = f.log.iter().filter(|op| matches!(op, Op::DriveFill { .. })).count();
    assert_eq!(fills, 4);
}

#[test]
fn nodes_hear_from_where_on_space_is_refused() {
    let mut f = Fleet::new(3);
    let heard = |f: &mut Fleet, n: u32| {
        let node = f.nodes.get_mut(&NodeId(n)).expect("known");
        let full =
            |u: &WatchUpdate| if let WatchUpdate::Full { percent } = u { Some(*percent) } else { None };
        let all: Vec<u8> = node.heard.iter().filter_map(full).collect();
        node.heard.clear();
        all
    };
    let set = AdminRequest::SettingSet { key: "full_percent".into(), value: "85".into() };
    f.admin(set).expect("in range");
    assert_eq!((heard(&mut f, 1), heard(&mut f, 3)), (vec![85], vec![85]));
    f.kill(3);
    f.start(3);
    assert_eq!(heard(&mut f, 3), vec![85], "whoever comes hears it at once");
    f.used.insert(NodeId(2), 86 * PERCENT);
    f.run(Span::secs(1));
    assert_eq!(checks(&mut f)[0].1, "DRIVE_FULL");
}

#[test]
fn no_policy_makes_snapshots_on_a_full_drive_and_says_so() {
    let mut f = Fleet::new(3);
    f.ready("v", 20);
    let schedules = vec!["*/5 * * * *".to_owned()];
    let retention = schedule::Retention { last: 3, ..Default::default() };
    f.admin(AdminRequest::PolicyCreate { name: "p".into(), schedules, jitter_ms: 0, retention })
        .expect("made");
    f.admin(AdminRequest::PolicyAttach { name: "p".into(), volume: "v".into() }).expect("attached");
    f.used.insert(NodeId(2), 96 * PERCENT);
    f.run(Span::secs(10 * 60));
    assert!(f.state.snapshots().is_empty());
    let waits = format!("drive {} is full", drive(2));
    let Ok(AdminAnswer::Policies(shown)) = f.admin(AdminRequest::PolicyList { name: None }) else { panic!() };
    assert_eq!((shown[0].volumes[0].late, &shown[0].volumes[0].waits), (true, &waits));
    f.run(Span::secs(10 * 60));
    let late = checks(&mut f).into_iter().find(|c| c.1 == "POLICY_LATE").expect("it is said");
    assert_eq!(late.2, "Policy p is overdue on volume v");
    f.used.insert(NodeId(2), 50 * PERCENT);
    f.run(Span::secs(70));
    assert_eq!(f.state.snapshots().len(), 1);
    assert!(checks(&mut f).is_empty());
}
