//! The built-in schedule that begins each minute.

use crate::MetaState;
use crate::core::schedules::action::WHOLE_CLUSTER;
use crate::stored::{HistoryRecord, PolicyRun, RecordHistory};
use crate::testing::fleet::Fleet;
use crate::testing::plans::snapshot_plan;
use proto::{ClusterId, Span};
use schedule::calendar::{DAY, HOUR};
use schema::v1;

#[test]
fn a_new_a_restored_and_a_rebuilt_cluster_have_the_schedule() {
    let created = Fleet::new(1).state;
    let restored = created.clone().restored(DAY);
    let rebuilt = MetaState::from_drives(ClusterId(7), "c", DAY);
    for state in [created, restored, rebuilt] {
        let loaded = MetaState::load(state.rows()).unwrap();
        let ids = Vec::from_iter(loaded.schedules_of::<RecordHistory>().map(|(id, _)| id));
        assert_eq!(ids.len(), 1);
        assert_eq!(loaded.schedule_run(ids[0], WHOLE_CLUSTER).unwrap().last_slot_ms, 0);
    }
}

#[test]
fn a_plan_of_the_same_name_leaves_the_schedule_alone_and_precedes_the_point() {
    let (mut fleet, branch) = Fleet::with_guest(3, 16);
    let plan = v1::PlanSpec { rewind_ms: HOUR, ..snapshot_plan("rewind", "cluster", "* * * * *", 1) };
    fleet.set_plan(plan);
    fleet.until("recorded", 60, |fleet| fleet.state.points_of(branch).next().is_some());
    let first = fleet.log.iter().find(|op| op.is::<PolicyRun>() || op.is::<HistoryRecord>()).unwrap();
    assert!(first.is::<PolicyRun>(), "{first:?}");
}

#[test]
fn points_expire_and_the_gap_is_reported_while_the_clock_is_not_trusted() {
    let mut fleet = Fleet::with_clock(3, DAY);
    let branch = fleet.ready("v", 16);
    fleet.set_rewind("v", "2m");
    fleet.until("recorded", 60, |fleet| fleet.state.points_of(branch).next().is_some());
    fleet.behind_ms = HOUR;
    fleet.run(Span::secs(13 * 60));
    assert_eq!(fleet.state.points_of(branch).count(), 0);
    assert!(fleet.health_codes().contains(&"REWIND_INTERRUPTED".to_owned()));
}
