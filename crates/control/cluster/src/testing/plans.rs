//! Builds and sets protection plans.

use super::fleet::Fleet;
use crate::exports::plans;
use crate::stored::{PlanChange, TakeSnapshots};
use crate::{MetaState, Request};
use schedule::{Retention, Schedule};
use schema::rows::ScheduleRow;
use schema::{rpc, v1};

/// Returns a plan that keeps nothing. Spaces separate its `targets`.
pub fn empty_plan(name: &str, targets: &str) -> v1::PlanSpec {
    let applies_to = targets.split_whitespace().map(String::from).collect();
    v1::PlanSpec { name: name.into(), applies_to, ..Default::default() }
}

/// Returns a plan that rewinds by a `window` such as `1h`, or `none`.
pub fn rewind_plan(name: &str, targets: &str, window: &str) -> v1::PlanSpec {
    let mut spec = empty_plan(name, targets);
    if window != "none" {
        spec.rewind_ms = proto::text::parse_duration(window).expect("the window is valid").as_secs() * 1000;
    }
    spec
}

/// Returns a plan that keeps its `last` snapshots.
pub fn snapshot_plan(name: &str, targets: &str, schedule: &str, last: u32) -> v1::PlanSpec {
    let keep = Some(v1::Retention { last, ..Default::default() });
    let snapshots = Some(v1::PlanSnapshots { schedule: schedule.into(), keep });
    v1::PlanSpec { snapshots, ..empty_plan(name, targets) }
}

/// Returns a plan that keeps its `last` backups in the repository `r`.
pub fn backup_plan(name: &str, targets: &str, schedule: &str, last: u32) -> v1::PlanSpec {
    let keep = Some(v1::Retention { last, ..Default::default() });
    let entry =
        v1::PlanBackups { repository: "r".into(), schedule: schedule.into(), keep, ..Default::default() };
    v1::PlanSpec { backups: vec![entry], ..empty_plan(name, targets) }
}

/// Sets a plan without a confirmation.
pub fn plan_request(spec: v1::PlanSpec) -> Request {
    Request::new(rpc::SetPlan, v1::SetPlanRequest { spec: Some(spec), ..Default::default() })
}

/// Returns the command that sets the plan `d`, which takes daily snapshots. The test starts their runs.
pub fn daily_plan_op(state: &MetaState, targets: &str, keep: Retention) -> PlanChange {
    let times = vec![Schedule::parse("daily").expect("the schedule is valid")];
    let action = TakeSnapshots { max_snapshots: u64::from(keep.last + keep.daily) };
    let snapshots = Some(v1::PlanSnapshots { schedule: "daily".into(), keep: Some(keep.into()) });
    PlanChange {
        name: "d".into(),
        spec: Some(v1::PlanSpec { snapshots, ..empty_plan("d", targets) }),
        plans_hash: plans::plans_hash(state),
        snapshots: Some(ScheduleRow { keep, ..ScheduleRow::new("d", times, &action, 0) }),
        ..Default::default()
    }
}

impl Fleet {
    #[track_caller]
    pub fn preview_plan(&mut self, spec: &v1::PlanSpec) -> v1::PlanPreview {
        let request = v1::PreviewPlanRequest { spec: Some(spec.clone()) };
        self.call(rpc::PreviewPlan, request).expect("the plan is valid")
    }

    /// Sets a plan, and confirms its losses.
    #[track_caller]
    pub fn set_plan(&mut self, spec: v1::PlanSpec) {
        let confirmation = self.preview_plan(&spec).confirmation;
        let request = v1::SetPlanRequest { spec: Some(spec), confirmation, ..Default::default() };
        self.call(rpc::SetPlan, request).expect("the losses are confirmed");
    }

    /// Gives the guest of a volume a plan of its own, as in [`rewind_plan`].
    #[track_caller]
    pub fn set_rewind(&mut self, volume: &str, window: &str) {
        let guest = self.show(volume).guest;
        self.set_plan(rewind_plan(&guest.replace(['/', '.', ':'], "_"), &format!("guest:{guest}"), window));
    }

    /// Sets labels of a volume, which are written like `a=1 b=2`.
    #[track_caller]
    pub fn set_labels(&mut self, volume: &str, pairs: &str) {
        let config =
            Some(v1::VolumeConfig { labels: super::requests::parse_pairs(pairs), ..Default::default() });
        let request = v1::SetVolumeRequest { name: volume.into(), config, ..Default::default() };
        self.call(rpc::SetVolume, request).expect("the labels are valid");
    }
}
