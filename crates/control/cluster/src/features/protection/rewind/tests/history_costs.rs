//! The work and the Raft commands that a rewind history costs, by its length and by the size and number of volumes.

use crate::features::protection::rewind;
use crate::features::protection::rewind::commands::POINTS_PER_COMMAND;
use crate::stored::{HistoryDrop, HistoryRecord, Sweep, ViewId, VolumeDelete};
use crate::testing::assert_refusal;
use crate::testing::fleet::{Fleet, drive};
use crate::testing::requests::snapshot_request;
use crate::testing::{MIB, World};
use crate::{MetaState, Op};
use errors::ErrorCode;
use proto::work::{Unit, Work};
use proto::{BranchId, Span};
use schedule::calendar::MINUTE;

/// Moves the date to the start of the next minute, and returns it.
fn skip_to_next_minute(fleet: &mut Fleet) -> u64 {
    fleet.clock_ahead_ms += MINUTE - fleet.wall_ms() % MINUTE;
    fleet.wall_ms()
}

/// Lets the leader record the next minute, and returns the number of its commands.
fn record_minute(fleet: &mut Fleet) -> usize {
    let before = fleet.log.len();
    let minute_ms = skip_to_next_minute(fleet);
    fleet.run(Span::secs(2));
    assert!(
        fleet
            .state
            .volumes()
            .keys()
            .all(|volume| rewind::last_minute(&fleet.state, *volume) == Some(minute_ms))
    );
    fleet.log.len() - before
}

/// Seals a point of a detached volume without the leader.
fn seal(fleet: &mut Fleet, branch: BranchId) {
    let minute_ms = skip_to_next_minute(fleet);
    let head = ViewId { branch, generation: fleet.state.branches()[&branch].generation };
    fleet.apply(HistoryRecord { heads: vec![head], minute_ms });
}

/// Returns a detached volume with this many chunks and points, and half as many snapshots.
fn aged(chunks: u64, points: usize) -> (Fleet, BranchId) {
    let (mut fleet, branch) = Fleet::with_volume(3, chunks * 16);
    for number in 0..points / 2 {
        fleet.admin(snapshot_request("v", &format!("s{number}"))).expect("the name is free");
    }
    fleet.set_rewind("v", "24h");
    (0..points).for_each(|_| seal(&mut fleet, branch));
    fleet.run(Span::secs(1));
    assert_eq!(fleet.state.points_of(branch).count(), points);
    (fleet, branch)
}

#[test]
fn an_idle_minute_takes_one_command_and_a_busy_one_two_for_each_volume() {
    for volumes in [1, 7, 48] {
        let mut fleet = Fleet::new(7);
        let branches = Vec::from_iter((0..volumes).map(|number| fleet.create(&format!("v{number}"), 112)));
        fleet.settle(60);
        for (number, branch) in (0..).zip(&branches) {
            fleet.set_rewind(&format!("v{number}"), "24h");
            fleet.guest(number % 7 + 1, *branch);
        }
        record_minute(&mut fleet);
        let busy = record_minute(&mut fleet);
        assert!(busy <= 2 * volumes + 3, "{busy} commands for {volumes} volumes");

        fleet.idle.extend(branches);
        let updates = |fleet: &Fleet| fleet.nodes.values().map(|node| node.lists + node.views).sum::<usize>();
        let before = updates(&fleet);
        assert_eq!(record_minute(&mut fleet), 1);
        assert_eq!(updates(&fleet), before, "the drives have nothing to learn");
    }
}

#[test]
fn a_minute_a_snapshot_and_the_status_cost_the_same_at_any_age() {
    let costs = [2, 360, 1440].map(|points| {
        let (mut fleet, branch) = aged(1, points);
        fleet.guest(1, branch);
        let ((), work) = Work::measure(|| {
            record_minute(&mut fleet);
            fleet.admin_delayed(snapshot_request("v", "new")).unwrap();
            fleet.status();
        });
        work.of(Unit::View)
    });
    assert!(costs[0] > 0 && costs.iter().all(|cost| *cost <= 2 * costs[0]), "{costs:?}");
}

#[test]
fn a_seal_and_its_retention_list_visit_no_healthy_chunk() {
    for chunks in [1, 768, 6144] {
        let (mut fleet, branch) = aged(chunks, 2);
        let (_, work) = Work::measure(|| {
            seal(&mut fleet, branch);
            fleet.state.retention_list(branch, drive(1)).unwrap()
        });
        assert!(work.total() < 200, "{chunks} chunks: {work:?}");
    }
}

#[test]
fn a_whole_history_is_dropped_in_bounded_steps() {
    let (mut fleet, branch) = aged(1, 1440);
    fleet.set_rewind("v", "none");
    skip_to_next_minute(&mut fleet);
    fleet.until("dropped", 2, |fleet| fleet.state.points_of(branch).next().is_none());
    let steps = fleet.log.iter().filter_map(Op::get::<HistoryDrop>).map(|step| step.points.len());
    assert_eq!(steps.max(), Some(POINTS_PER_COMMAND));
    fleet.state.check();
}

#[test]
fn the_rows_of_an_erased_history_are_swept_across_a_restart() {
    let stored = |fleet: &Fleet| fleet.state.rows().filter(|row| row.table == "core.snapshots").count();
    for points in [2, 360, 1440] {
        let (mut fleet, branch) = aged(1, points);
        assert_eq!(stored(&fleet), points + points / 2);
        let volume = fleet.state.branches()[&branch].volume;
        let delete = VolumeDelete { volume, force: None, with_snapshots: true };
        let sweep = Sweep { branch, step: 1 };
        for (op, removed) in [(Op::from(delete), 256), (sweep.into(), 256), (sweep.into(), 0)] {
            let before = stored(&fleet);
            let ((), work) = Work::measure(|| fleet.apply(op));
            assert!(work.of(Unit::View) < 3 * 256, "{points} points: {work:?}");
            assert!(fleet.state.snapshot_named(volume, "s0").is_none());
            assert!(fleet.state.retained(branch).is_empty());
            assert!(fleet.state.snapshots().is_empty());
            assert_eq!(stored(&fleet), before.saturating_sub(removed));
            let changed = fleet.last_changes.iter().filter(|change| change.table == "core.snapshots").count();
            assert_eq!(changed, before.min(removed), "the remaining rows are not rewritten");
        }
        let loaded = MetaState::load(fleet.state.rows()).expect("the rows are consistent");
        assert!(loaded == fleet.state);
        loaded.check();
        fleet.state = loaded;
        fleet.restart_metads();
        fleet.until("swept", 30, |fleet| fleet.state.next_unswept().is_none());
        assert_eq!(stored(&fleet), 0);
    }
}

#[test]
fn a_refused_deletion_counts_the_snapshots_without_visiting_them() {
    let (mut world, volume, _) = World::with_volume(3, MIB);
    world.is_unchecked = true;
    for number in 0..400 {
        world.snapshot(volume, &format!("s{number}")).unwrap();
    }
    world.longest_step = 0;
    let refused = world.admin(VolumeDelete { volume, force: None, with_snapshots: false });
    assert_refusal(refused, ErrorCode::HAS_SNAPSHOTS, "has 400 snapshots");
    assert!(world.longest_step < 100, "{}", world.longest_step);
    world.compare();
}
