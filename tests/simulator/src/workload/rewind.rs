//! Gives the volumes a rewind history during the faults, and clones and rewinds its minutes.
//!
//! A point is checked like any snapshot. After the faults, the history is switched off, so RETENTION also checks that
//! all points and their data disappear. The guests have idle phases, in which the points are extended.

use crate::cluster::metad::wall_ms;
use crate::counts::{Fault, Operator};
use crate::workload::operator::SnapshotRow;
use crate::world::World;
use cluster::Request;
use cluster::exports::plans;
use cluster::exports::plans::{guest_of, history_lifetime_ms};
use cluster::service::ServiceEvent;
use cluster::stored::{PlanChange, ViewId, VolumeSet};
use proto::text::format_minute;
use proto::{RequestId, VolumeId};
use schedule::calendar::MINUTE;
use schema::{rpc, v1};

/// How long a minute lasts. A run is shorter than a real one.
const SHORT_MINUTE_MS: u64 = 4000;
/// The guests are idle in this part of each cycle. It contains the starts of three short minutes.
const IDLE_MS: std::ops::Range<u64> = 3000..13_000;
const CYCLE_MS: u64 = 5 * SHORT_MINUTE_MS;
/// The plan of the whole cluster.
const PLAN: &str = "history";

impl World {
    /// Returns whether this run has histories. After a metadata restore, they would wait for a review.
    pub fn has_rewind(&self) -> bool {
        if self.script.is_directed() {
            return self.script.has_history();
        }
        (self.scenario.seed % 7 == 3 || self.scenario.points > 0)
            && self.scenario.operator.snapshots > 0
            && !self.scenario.faults.iter().any(|(fault, _)| matches!(fault, Fault::MetadRestored))
    }

    /// Returns the wall clock of all hosts. In a run with histories, it skips most of each minute.
    pub fn wall_clock_ms(&self) -> u64 {
        let minutes = if self.has_rewind() { self.now.0 / 1_000_000 / SHORT_MINUTE_MS } else { 0 };
        wall_ms(self.now) + minutes * (MINUTE - SHORT_MINUTE_MS) + self.ageing.skipped_ms
    }

    /// Advances the wall clock of all hosts into the first seconds of the next minute.
    pub fn skip_to_next_minute(&mut self) {
        // Short minutes consist of their first seconds, and must keep doing so.
        let elapsed_ms = if self.has_rewind() { 0 } else { self.wall_clock_ms() % MINUTE };
        self.ageing.skipped_ms += MINUTE - elapsed_ms;
        self.serve(ServiceEvent::Wake);
    }

    /// Returns whether a guest's next burst only reads. `think_time` is the mean time between bursts in nanoseconds.
    ///
    /// About one burst per cycle disturbs the idle phase, so that a minute may contain only a single change.
    pub fn is_idle_burst(&mut self, think_time: u64) -> bool {
        self.has_rewind()
            && !self.script.is_directed()
            && IDLE_MS.contains(&(self.now.0 / 1_000_000 % CYCLE_MS))
            && self.rng.below(CYCLE_MS * 1_000_000) >= think_time
    }

    /// Returns the names of the volumes that record or retain a history.
    pub fn volumes_with_history(&self) -> Vec<String> {
        let state = &self.metad.state;
        let volumes = state.volumes().iter().filter(|(id, _)| history_lifetime_ms(state, **id) > 0);
        volumes.map(|(_, row)| row.name.clone()).collect()
    }

    /// Switches the history of all volumes on or off. They form one guest if the scenario has group snapshots.
    pub fn switch_history(&mut self, is_on: bool) {
        let state = &self.metad.state;
        let volumes = Vec::from_iter(state.volumes().keys().copied());
        let is_set = if is_on {
            plans::all(state)
                .get(PLAN)
                .is_some_and(|plan| plan.rewind_ms > 0 && plan.applies_to == ["cluster"])
        } else {
            self.volumes_with_history().is_empty()
        };
        if !is_set {
            self.set_history_plan(PLAN, "cluster".into(), is_on, &volumes);
        }
        if !is_on || self.scenario.operator.groups == 0 {
            return;
        }
        for volume in volumes {
            if guest_of(&self.metad.state, volume).is_some_and(|guest| guest.name != "all") {
                let labels = [(schema::guests::LABEL.into(), "all".into())].into();
                self.submit_op(VolumeSet { volume, labels, ..Default::default() }.into());
            }
        }
    }

    /// Restores the trashed volumes that have points, in a run with an aged volume. The trash keeps a history for its
    /// whole window, which may outlast such a run, and only a volume outside the trash can have it switched off.
    pub fn restore_long_histories(&mut self) {
        if self.scenario.points == 0 {
            return;
        }
        let state = &self.metad.state;
        let with_points = state.trash().iter().filter(|(id, _)| state.history(**id).next().is_some());
        for name in Vec::from_iter(with_points.map(|(_, row)| row.volume.name.clone())) {
            self.call(rpc::RestoreVolume, v1::RestoreVolumeRequest { name, ..Default::default() });
        }
    }

    /// Switches the history on for only the guest of this volume, or exempts that guest.
    pub fn switch_history_of(&mut self, name: String, is_on: bool) {
        let Some((volume, _)) = self.metad.state.volume_named(&name) else { return };
        let guest = guest_of(&self.metad.state, volume).expect("the volume exists").name;
        self.set_history_plan(
            if is_on { PLAN } else { "exempt" },
            format!("guest:{guest}"),
            is_on,
            &[volume],
        );
    }

    fn set_history_plan(&mut self, name: &str, target: String, is_on: bool, shortened: &[VolumeId]) {
        let rewind_ms = if is_on { self.scenario.rewind_window.as_millis() } else { 0 };
        let spec =
            v1::PlanSpec { name: name.into(), applies_to: vec![target], rewind_ms, ..Default::default() };
        let change = PlanChange {
            name: name.into(),
            spec: Some(spec),
            plans_hash: plans::plans_hash(&self.metad.state),
            shortened: shortened.iter().copied().collect(),
            ..Default::default()
        };
        // `SetPlan` refuses a window of less than a minute, but points must expire within a run.
        self.submit_op(change.into());
    }

    /// Tells the checker of the points that the newest command has begun. Their ID is its log index.
    pub fn points_begun(&mut self, heads: &[ViewId]) {
        self.counts.operator(Operator::Minute);
        if heads.iter().all(|head| self.is_checked_view(head.key())) {
            self.record_snapshot_request(format!("~{}", self.metad.state.applied().0), heads.len());
        }
    }

    /// Keeps the histories on, and sometimes clones or rewinds a minute of a random volume.
    pub fn rewind_step(&mut self, may_clone: bool) {
        if !self.has_rewind() {
            return;
        }
        self.switch_history(true);
        if self.scenario.operator.clones == 0 || !self.rng.permille(150) || !self.has_room_for_branch() {
            return;
        }
        let volume = self.random_volume();
        let name = self.volumes[volume].name.clone();
        let Some((id, _)) = self.metad.state.volume_named(&name) else { return };
        let points =
            Vec::from_iter(self.metad.state.history(id).filter(|(view, _)| self.is_checked_view(*view)));
        if points.is_empty() {
            return;
        }
        let ((branch, generation), point) = points[self.rng.index(points.len())];
        if may_clone && self.rng.permille(500) {
            let name = format_minute(point.last_ms);
            self.request_clone(Some(&SnapshotRow {
                volume,
                name,
                branch,
                generation,
                sealed: true,
                hidden: true,
            }));
        } else {
            let id = RequestId(u128::from(self.rng.next()) << 64);
            let message =
                v1::RestoreGuestRequest { name, point: format_minute(point.last_ms), ..Default::default() };
            let request = self.with_safety_snapshot(Request::new(rpc::RestoreGuest, message), id);
            self.begin_offline_op(volume, request);
        }
    }
}
