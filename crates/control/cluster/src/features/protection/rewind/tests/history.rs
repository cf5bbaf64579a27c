//! The recording and the expiry of the rewind history, and the requests that use it.

use crate::features::protection::rewind::commands::are_one_instant;
use crate::stored::DamageSet;
use crate::testing::fleet::{Fleet, Purpose};
use crate::testing::message_of;
use crate::testing::plans::snapshot_plan;
use crate::testing::requests::{
    clone_request, delete_request, quota_request, resize_request, restore_request, snapshot_request,
};
use crate::{AdminResponse, MetaState, Request};
use errors::ErrorCode;
use proto::control::damage::BadRun;
use proto::control::{MetaRequest, SessionState};
use proto::text::format_minute;
use proto::{BlockRange, BranchId, ChunkIndex, Epoch, Generation, NodeId, Span};
use schedule::calendar::{DAY, MINUTE};
use schema::{rpc, v1};

/// Creates volumes with this rewind window and with guests on node 1, before the start of minute 1.
fn with_guests<const N: usize>(names: [&str; N], window: &str) -> (Fleet, [BranchId; N]) {
    let mut fleet = Fleet::new(3);
    let branches = names.map(|name| {
        let branch = fleet.ready(name, 16);
        fleet.set_rewind(name, window);
        fleet.guest(1, branch);
        branch
    });
    assert!(fleet.wall_ms() < MINUTE);
    (fleet, branches)
}

/// Runs until the middle of a minute.
fn run_to(fleet: &mut Fleet, minute: u64) {
    fleet.run(Span::millis(minute * MINUTE + MINUTE / 2 - fleet.wall_ms()));
    fleet.state.check();
}

fn minutes(fleet: &mut Fleet, name: &str) -> Vec<u64> {
    let ranges = fleet.show(name).rewind.unwrap_or_default().ranges;
    ranges.iter().flat_map(|range| range.first_ms / MINUTE..=range.last_ms / MINUTE).collect()
}

/// Returns the first and the last minute of each point.
fn points(fleet: &Fleet, branch: BranchId) -> Vec<(u64, u64)> {
    fleet
        .state
        .points_of(branch)
        .map(|(_, point)| (point.first_ms / MINUTE, point.last_ms / MINUTE))
        .collect()
}

fn detach(fleet: &mut Fleet, branch: BranchId, clean: bool) {
    let epoch = fleet.node_mut(1).sessions.remove(&branch).expect("a guest is attached").epoch;
    fleet.send(NodeId(1), Purpose::Other, MetaRequest::Detach { branch, epoch, clean });
}

fn rewind(name: &str, minute: u64) -> Request {
    let point = format_minute(minute * MINUTE);
    Request::new(
        rpc::RestoreGuest,
        v1::RestoreGuestRequest { name: name.into(), point, ..Default::default() },
    )
}

#[test]
fn points_appear_in_no_list_quota_or_event_and_expire() {
    let (mut fleet, [branch]) = with_guests(["v"], "2m");
    fleet.code(quota_request("v", 1)).unwrap();
    let last_event = fleet.state.header().last_event;
    run_to(&mut fleet, 5);
    assert_eq!(minutes(&mut fleet, "v"), [3, 4, 5]);
    assert_eq!(fleet.state.header().last_event, last_event);
    assert!(MetaState::load(fleet.state.rows()).unwrap() == fleet.state);
    fleet.code(snapshot_request("v", "s")).unwrap();
    assert_eq!(fleet.show("v").snapshots, ["s"]);

    fleet.measure("v", 1).unwrap();
    assert_eq!(fleet.measures[0].1.retained.count(), 1, "the cost is what the other views do not reference");
    fleet.set_rewind("v", "none");
    run_to(&mut fleet, 6);
    assert_eq!(fleet.state.retained(branch).count(), 1);
}

#[test]
fn a_loss_names_the_newest_intact_state_and_a_rewind_into_it_is_refused() {
    let (mut fleet, [branch]) = with_guests(["v"], "1h");
    fleet.code(snapshot_request("v", "good")).unwrap();
    run_to(&mut fleet, 3);
    fleet.code(snapshot_request("v", "bad")).unwrap();
    fleet.run(Span::secs(2));
    detach(&mut fleet, branch, true);
    let generations = Vec::from_iter(fleet.state.points_of(branch).map(|((_, generation), _)| generation));
    let rewind_command = format!("blockctl restore v {}", format_minute(2 * MINUTE));
    for (from, command) in
        [(generations[0], "blockctl restore v @good"), (generations[2], rewind_command.as_str())]
    {
        let run = |first| BadRun {
            chunk: ChunkIndex(0),
            blocks: BlockRange::new(first, 1),
            from,
            until: BadRun::CURRENT,
        };
        fleet.apply(DamageSet { branch, runs: vec![run(1), run(2)], regions: Vec::new() });
        let check = fleet.status().checks.into_iter().find(|check| check.code == "VOLUME_DAMAGED").unwrap();
        assert!(check.text.contains("(8 KiB at byte 4096); also damaged: v@bad, "), "{}", check.text);
        assert!(check.action.ends_with(command), "{}", check.action);
    }
    let damaged = fleet.show("v").rewind.unwrap().damaged;
    assert_eq!(damaged, [v1::MinuteRange { first_ms: 3 * MINUTE, last_ms: 3 * MINUTE }]);

    assert_eq!(fleet.code(rewind("v", 3)), Err(ErrorCode::NOT_RECOVERED));
    fleet.code(rewind("v", 2)).unwrap();
}

#[test]
fn a_detached_volume_needs_one_point_until_it_is_opened() {
    let (mut fleet, [branch]) = with_guests(["v"], "1h");
    detach(&mut fleet, branch, true);
    run_to(&mut fleet, 3);
    assert_eq!(fleet.state.retained(branch).count(), 1);
    fleet.guest(1, branch);
    detach(&mut fleet, branch, false);
    run_to(&mut fleet, 4);
    assert_eq!(fleet.state.retained(branch).count(), 2);
    assert_eq!(minutes(&mut fleet, "v"), [1, 2, 3, 4]);
}

#[test]
fn a_group_is_extended_only_while_all_its_disks_are_idle() {
    let (mut fleet, [first, second, other]) = with_guests(["vm-1-disk-0", "vm-1-disk-1", "v"], "1h");
    fleet.idle = [first, second, other].into();
    run_to(&mut fleet, 2);
    fleet.idle.remove(&second);
    run_to(&mut fleet, 3);
    fleet.idle.insert(second);
    run_to(&mut fleet, 4);
    // A new member has no point of the same instant.
    fleet.set_labels("v", "guest=vm-1");
    run_to(&mut fleet, 6);
    assert_eq!(points(&fleet, first), [(1, 2), (3, 4), (5, 6)]);
    assert_eq!(points(&fleet, other), [(1, 4), (5, 6)]);
}

#[test]
fn silence_and_outdated_answers_leave_a_gap_that_is_never_bridged() {
    for (minute, point, epochs_ago, is_accepted) in
        [(3, 1, 0, true), (2, 1, 0, false), (3, 2, 0, false), (3, 1, 1, false)]
    {
        let (mut fleet, [branch]) = with_guests(["v"], "1h");
        fleet.idle.insert(branch);
        run_to(&mut fleet, 2);
        fleet.silent.insert(branch);
        fleet.seals_stalled = true;
        fleet.run(Span::secs(31));
        let report = MetaRequest::IdleReport {
            branch,
            epoch: Epoch(fleet.state.branches()[&branch].epoch.0 - epochs_ago),
            minute_ms: minute * MINUTE,
            point: Generation(point),
            is_unchanged: true,
        };
        fleet.send(NodeId(1), Purpose::Other, report.clone());
        run_to(&mut fleet, 3);
        fleet.silent.clear();
        fleet.seals_stalled = false;
        run_to(&mut fleet, 5);
        let expected = if is_accepted { vec![(1, 5)] } else { vec![(1, 2), (4, 5)] };
        assert_eq!(points(&fleet, branch), expected, "{report:?}");
    }
}

#[test]
fn a_resize_ends_an_extended_point_whose_age_counts_from_its_last_minute() {
    let (mut fleet, [branch]) = with_guests(["v"], "2m");
    fleet.idle.insert(branch);
    run_to(&mut fleet, 5);
    fleet.code(resize_request("v", 32 << 20)).unwrap();
    run_to(&mut fleet, 7);
    assert_eq!(points(&fleet, branch), [(1, 5), (6, 7)]);
    run_to(&mut fleet, 8);
    assert_eq!(points(&fleet, branch), [(6, 8)]);
}

#[test]
fn a_missing_minute_is_refused_and_a_long_gap_is_reported() {
    let (mut fleet, _) = with_guests(["v"], "1h");
    run_to(&mut fleet, 1);
    fleet.seals_stalled = true;
    run_to(&mut fleet, 13);
    assert!(fleet.health_codes().contains(&"REWIND_INTERRUPTED".to_owned()));
    fleet.seals_stalled = false;
    run_to(&mut fleet, 14);
    assert!(!fleet.health_codes().contains(&"REWIND_INTERRUPTED".to_owned()));
    for minute in [0, 2, 13, 15] {
        let request = clone_request(Some(&format_minute(minute * MINUTE)), "c");
        assert_eq!(fleet.code(request), Err(ErrorCode::NO_REWIND_POINT), "minute {minute}");
    }
    fleet.code(clone_request(Some(&format_minute(MINUTE)), "c")).unwrap();
    assert_eq!(fleet.show("c").parent.unwrap().to_string(), "v@1970-01-01T00:01Z");
    assert_eq!(minutes(&mut fleet, "v"), [1, 14]);
}

#[test]
fn the_point_of_a_slow_group_is_given_up_after_a_second() {
    let (mut fleet, [first, _]) = with_guests(["vm-1-disk-0", "vm-1-disk-1"], "1h");
    run_to(&mut fleet, 1);
    fleet.seals_stalled = true;
    fleet.until("sealing", 60, |fleet| fleet.state.branches()[&first].sealing.is_some());
    let took = fleet.until("aborted", 7, |fleet| fleet.state.branches()[&first].sealing.is_none());
    assert!(took <= Span::millis(1_200), "{took:?}");
}

#[test]
fn a_group_is_rewound_as_a_whole_and_keeps_what_it_replaces() {
    let disks = ["vm-1-disk-0", "vm-1-disk-1"];
    let (mut fleet, [first, second, other]) = with_guests([disks[0], disks[1], "vm-2-disk-0"], "1h");
    run_to(&mut fleet, 2);
    assert_eq!(fleet.show(disks[0]).rewind.unwrap().members, disks);
    detach(&mut fleet, first, true);
    detach(&mut fleet, other, true);
    assert_eq!(fleet.code(rewind("vm-1", 1)), Err(ErrorCode::NOT_RECOVERED));
    assert!(fleet.state.is_live(first) && fleet.show(disks[0]).snapshots.is_empty());

    detach(&mut fleet, second, true);
    assert_eq!(fleet.dry_run(1, rewind("vm-1", 1)), Ok(AdminResponse::DryRunPassed));
    // The second rewind goes forward again.
    for minute in [1, 2] {
        let job = proto::JobId(message_of(rpc::RestoreGuest, fleet.admin_delayed(rewind("vm-1", minute))).id);
        fleet.until("restored", 20, |fleet| fleet.state.jobs()[&job].has_ended());
        let result: v1::GuestRestored = fleet.state.jobs()[&job].view().result().unwrap();
        fleet.settle(20);
        for disk in disks {
            let shown = fleet.show(disk);
            assert_eq!(
                shown.parent.as_ref().unwrap().to_string(),
                format!("{disk}@{}", format_minute(minute * MINUTE))
            );
            assert_eq!(shown.snapshots.len() as u64, minute);
            assert_eq!(result.previous(), format!("@{}", shown.snapshots.last().unwrap()));
        }
    }
    fleet.state.check();
}

#[test]
fn a_wrong_clock_drops_no_point_and_invents_no_minute() {
    let (mut fleet, [branch]) = with_guests(["v"], "1h");
    detach(&mut fleet, branch, true);
    run_to(&mut fleet, 1);
    fleet.clock_ahead_ms = DAY;
    run_to(&mut fleet, 1442);
    fleet.clock_ahead_ms = 0;
    run_to(&mut fleet, 3);
    assert_eq!(minutes(&mut fleet, "v"), [1, 1442, 3]);
}

#[test]
fn a_minute_that_the_clock_has_repeated_is_refused_with_both_states() {
    let (mut fleet, [branch]) = with_guests(["v"], "1h");
    fleet.clock_ahead_ms = 3 * MINUTE;
    run_to(&mut fleet, 4);
    fleet.clock_ahead_ms = 0;
    run_to(&mut fleet, 4);
    detach(&mut fleet, branch, true);
    assert_eq!(fleet.code(rewind("v", 4)), Err(ErrorCode::AMBIGUOUS_MINUTE));

    let minute = format_minute(4 * MINUTE);
    let Err(crate::AdminRefusal::Other(failure)) = fleet.admin(clone_request(Some(&minute), "c")) else {
        panic!("the clone was not refused");
    };
    let names = Vec::from_iter(failure.cause.split([' ', ',']).filter_map(|word| word.strip_prefix("v@")));
    let views =
        Vec::from_iter(fleet.state.points_of(branch).filter(|(_, point)| point.first_ms == 4 * MINUTE));
    assert_eq!(names.len(), 2);
    for (index, clone) in ["earlier", "later"].into_iter().enumerate() {
        fleet.code(clone_request(Some(names[index]), clone)).unwrap();
        let clone = fleet.state.volume_named(clone).unwrap().1.branch;
        assert_eq!(fleet.state.branches()[&clone].parent.unwrap().generation, views[index].0.1);
    }
    let unknown = format!("{minute}~0.0");
    assert_eq!(fleet.code(clone_request(Some(&unknown), "c")), Err(ErrorCode::NO_REWIND_POINT));
}

#[test]
fn a_policy_and_the_history_both_get_every_minute() {
    let (mut fleet, _) = with_guests(["v"], "1h");
    fleet.set_plan(v1::PlanSpec { rewind_ms: DAY, ..snapshot_plan("v", "guest:v", "* * * * *", 9) });
    run_to(&mut fleet, 3);
    assert_eq!(minutes(&mut fleet, "v"), [1, 2, 3]);
    assert_eq!(fleet.show("v").snapshots.len(), 3);
}

#[test]
fn the_history_continues_while_a_node_is_down_and_during_a_slow_resync() {
    let (mut fleet, _) = with_guests(["v"], "1h");
    fleet.kill(3);
    run_to(&mut fleet, 4);
    fleet.resync_stalled = true;
    fleet.start(3);
    run_to(&mut fleet, 11);
    fleet.resync_stalled = false;
    run_to(&mut fleet, 12);
    assert_eq!(minutes(&mut fleet, "v"), Vec::from_iter(1..=12_u64));
}

#[test]
fn the_history_follows_its_volume_through_the_trash() {
    let (mut fleet, [branch]) = with_guests(["v"], "1h");
    run_to(&mut fleet, 1);
    detach(&mut fleet, branch, true);
    let delete = v1::DeleteVolumeRequest { name: "v".into(), ..Default::default() };
    fleet.code(Request::new(rpc::DeleteVolume, delete)).unwrap();
    run_to(&mut fleet, 2);
    fleet.code(restore_request("v", None)).unwrap();
    assert_eq!(minutes(&mut fleet, "v"), [1]);
    fleet.code(delete_request("v", true, false)).unwrap();
    assert!(fleet.state.snapshots().is_empty() && fleet.state.branches().is_empty());
}

#[test]
fn a_snapshot_policy_captures_each_group_at_one_instant_or_not_at_all() {
    let names = ["vm-1-disk-0", "vm-1-disk-1", "vm-2-disk-0", "vm-2-disk-1"];
    let (mut fleet, branches) = with_guests(names, "none");
    fleet.set_plan(snapshot_plan("p", "guest:vm-1 guest:vm-2", "1 * * * *", 1));
    let views = |fleet: &Fleet| Vec::from_iter(fleet.state.snapshots().keys().copied());
    fleet.node_mut(1).sessions.get_mut(&branches[1]).unwrap().state = SessionState::Opening;
    run_to(&mut fleet, 14);
    assert_eq!(Vec::from_iter(views(&fleet).iter().map(|view| view.0)), branches[2..]);
    let late = fleet.status().checks.into_iter().find(|check| check.code == "POLICY_LATE").unwrap();
    assert!(late.text.contains(names[0]) && late.action.contains(names[1]), "{late:?}");
    assert_eq!(late.subject.unwrap().volume(), names[0]);

    fleet.change_leader();
    fleet.node_mut(1).sessions.get_mut(&branches[1]).unwrap().state = SessionState::Serving;
    // The second run must expire the snapshots of the first.
    for minute in [15, 64] {
        run_to(&mut fleet, minute);
        let views = views(&fleet);
        assert_eq!(views.len(), 4);
        assert!(views.chunks(2).all(|guest| are_one_instant(&fleet.state, guest)));
    }
}
