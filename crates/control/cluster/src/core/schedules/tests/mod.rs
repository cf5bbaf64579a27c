//! Tests of the schedules' rows and of the scheduler.

mod rows;
mod scheduler;

use crate::stored::TakeSnapshots;
use schedule::Schedule;
use schema::rows::ScheduleRow;

/// Returns a schedule with an action that needs a trusted clock.
fn hourly(name: &str) -> ScheduleRow {
    let times = vec![Schedule::parse("hourly").expect("the text is valid")];
    ScheduleRow::new(name, times, &TakeSnapshots { max_snapshots: 1 }, 0)
}
