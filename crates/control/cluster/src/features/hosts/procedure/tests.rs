//! Procedures in a model cluster that carries out each action at once.

use super::*;
use crate::core::commands::op::Apply;
use crate::stored::JobCancel;
use errors::ErrorCode;
use proto::{DriveId, LogIndex};
use schema::v1;
use std::time::Duration;

struct World {
    procedure: Procedure,
    facts: Facts,
    stopped: Vec<u32>,
}

impl World {
    fn new(kind: JobKind) -> World {
        let wants_maintenance = kind != JobKind::FireDrill;
        let target = |node: u32| ProcedureTarget {
            node,
            wants_maintenance,
            writer: node % 3 + 1,
            ..ProcedureTarget::default()
        };
        let last = if kind == JobKind::Reboot { 1 } else { 3 };
        let node = NodeFacts { up: true, host: Some(v1::HostState::default()), ..NodeFacts::default() };
        let nodes = (1..=3).map(|id| (id, node.clone())).collect();
        World {
            procedure: Procedure::new(ProcedureStart::of_nodes(
                kind,
                String::new(),
                (1..=last).map(target).collect(),
            )),
            facts: Facts { nodes, proof: Some(Ok(())), ..Facts::default() },
            stopped: Vec::new(),
        }
    }

    fn node(&mut self, id: u32) -> &mut NodeFacts {
        self.facts.nodes.get_mut(&id).unwrap()
    }

    fn host(&mut self, id: u32) -> &mut v1::HostState {
        self.node(id).host.as_mut().unwrap()
    }

    fn step(&mut self) {
        let before = self.procedure.stage();
        let writer = self.procedure.current()[0].writer;
        match self.procedure.step(&self.facts) {
            Some(Action::Maintenance(nodes, on)) => {
                nodes.into_iter().for_each(|id| self.node(id).maintenance_ms = on.then_some(7));
            }
            Some(Action::Stop) => {
                for id in Vec::from_iter(self.procedure.current().iter().map(|target| target.node)) {
                    self.stopped.push(id);
                    self.host(id).process += 1;
                }
            }
            Some(Action::CreateScratch) => self.facts.has_scratch = true,
            Some(Action::DeleteScratch) => self.facts.has_scratch = false,
            Some(Action::StartLoad) => self.host(writer).load = Some(v1::DrillLoad::default()),
            Some(Action::StopLoad) => self.host(writer).load.as_mut().unwrap().finished = true,
            Some(Action::Drain(..) | Action::Remove(_) | Action::Package(..)) | None => {}
        }
        if let Some(load) = &mut self.host(writer).load {
            load.writes += 30;
        }
        let is_same = self.procedure.stage() == before;
        self.facts.age = if is_same { self.facts.age + Duration::from_secs(5) } else { Duration::ZERO };
    }

    fn run_to(&mut self, stage: Stage) {
        for _ in 0..1000 {
            if self.procedure.stage() == stage {
                return;
            }
            self.step();
        }
        panic!("stuck: {:?}", self.procedure);
    }

    /// Runs to the end, and checks that nothing is left behind.
    fn finish(&mut self) -> JobState {
        self.run_to(Stage::Ended);
        assert!(
            !self.facts.has_scratch && self.facts.nodes.values().all(|node| node.maintenance_ms != Some(7))
        );
        self.procedure.to_row().state()
    }
}

#[test]
fn each_node_stops_once_and_a_cancellation_at_any_step_cleans_up() {
    for (kind, nodes) in [(JobKind::Reboot, 1), (JobKind::Shutdown, 3), (JobKind::FireDrill, 3)] {
        let mut world = World::new(kind);
        assert_eq!(world.finish(), JobState::Done);
        assert_eq!(world.stopped, Vec::from_iter(1..=nodes));
        for steps in 0..60 {
            let mut world = World::new(kind);
            (0..steps).for_each(|_| world.step());
            let stopped = world.stopped.clone();
            world.procedure.job.cancel_requested = true;
            world.finish();
            assert_eq!(world.stopped, stopped);
        }
    }
}

#[test]
fn no_node_stops_despite_an_obstacle() {
    for kind in [JobKind::Reboot, JobKind::Shutdown, JobKind::FireDrill] {
        let mut world = World::new(kind);
        world.facts.obstacle = Some("a volume needs it".into());
        assert_eq!(world.finish(), JobState::Failed);
        assert!(world.stopped.is_empty());
    }
}

#[test]
fn a_request_expires_with_the_clock_and_the_process_of_its_node() {
    for kind in [JobKind::Reboot, JobKind::Shutdown, JobKind::FireDrill] {
        for (process, clock_ms) in [(0, 6 * 60_000), (1, 0)] {
            let mut world = World::new(kind);
            *world.host(1) = v1::HostState { process, clock_ms, ..Default::default() };
            assert_eq!(world.finish(), JobState::Failed);
            assert!(world.stopped.is_empty());
        }
    }
}

#[test]
fn a_drill_may_be_slow_but_does_not_resume_after_a_long_outage() {
    for (minutes, state, crashes) in [(30, JobState::Done, 3), (60, JobState::Failed, 2)] {
        let mut world = World::new(JobKind::FireDrill);
        for delay in [30, minutes] {
            world.run_to(Stage::Away);
            (1..=3).for_each(|id| world.host(id).clock_ms += delay * 60_000);
            world.run_to(Stage::Tidy);
        }
        assert_eq!(world.finish(), state);
        assert_eq!(world.stopped.len(), crashes);
    }
}

#[test]
fn a_lost_order_is_not_repeated_and_an_absent_host_loses_its_maintenance() {
    for host in [Some(v1::HostState::default()), None] {
        let mut world = World::new(JobKind::Reboot);
        world.run_to(Stage::Away);
        world.node(1).host = host;
        assert_eq!(world.finish(), JobState::Failed);
        assert_eq!(world.stopped, [1]);
    }
}

#[test]
fn a_maintenance_that_an_administrator_has_restarted_stays() {
    let mut world = World::new(JobKind::Reboot);
    world.run_to(Stage::Away);
    world.node(1).maintenance_ms = Some(8);
    world.finish();
    assert_eq!(world.node(1).maintenance_ms, Some(8));
}

#[test]
fn a_cancelled_reboot_keeps_the_maintenance_while_the_host_stops_its_guests() {
    let mut world = World::new(JobKind::Reboot);
    world.run_to(Stage::Away);
    *world.host(1) = v1::HostState { is_stopping: true, ..Default::default() };
    world.procedure.job.cancel_requested = true;
    (0..20).for_each(|_| world.step());
    assert!(world.node(1).maintenance_ms.is_some());
    world.node(1).up = false;
    assert_eq!(world.finish(), JobState::Cancelled);
}

#[test]
fn a_drill_stops_at_the_first_surprise() {
    let surprises: [fn(&mut World); 4] = [
        |world| world.node(3).fault = Some("host n3 is down".into()),
        |world| world.host(2).load = None,
        |world| world.host(2).load.as_mut().unwrap().error = Some("EIO".into()),
        |world| world.facts.illness = Some("a volume is degraded".into()),
    ];
    for surprise in surprises {
        let mut world = World::new(JobKind::FireDrill);
        world.run_to(Stage::Away);
        surprise(&mut world);
        assert_eq!(world.finish(), JobState::Failed);
        assert_eq!(world.stopped, [1]);
    }
}

#[test]
fn a_drill_that_finds_damage_keeps_the_evidence() {
    for stage in [Stage::ReadBack, Stage::Compare] {
        let mut world = World::new(JobKind::FireDrill);
        world.run_to(stage);
        world.facts.proof = Some(Err("a write is missing".into()));
        world.run_to(Stage::Ended);
        assert!(world.facts.has_scratch && world.stopped == [1]);
        assert_eq!(world.procedure.job.failure.unwrap().error_code(), ErrorCode::FIRE_DRILL_FOUND_DAMAGE);
    }
}

/// Applies a command as the next entry of the log.
pub(super) fn apply<O: Apply>(state: &mut MetaState, op: &O) -> O::Output {
    state.skip_entry(LogIndex(state.applied().0 + 1));
    op.apply(state, 0)
}

#[test]
fn a_drive_is_removed_only_when_it_is_empty_and_still_draining() {
    let mut state = MetaState::new();
    apply(&mut state, &ProcedureStart::of_drive(DriveId(9), String::new())).unwrap();
    for (is_draining, replicas, action) in [
        (false, 2, Some(Action::Drain(9, true))),
        (true, 2, None),
        (true, 1, None),
        (true, 0, Some(Action::Remove(9))),
        (false, 0, None),
        (false, 0, None),
    ] {
        let facts = Facts {
            old_drive: Some(OldDrive { is_draining, replicas, has_drain_job: false }),
            ..Facts::default()
        };
        let mut procedure = running(&state).next().unwrap();
        assert_eq!(procedure.step(&facts), action);
        apply(&mut state, &procedure.to_command()).unwrap();
    }
    assert_eq!(state.jobs()[&JobId(1)].state(), JobState::Cancelled);
}

#[test]
fn only_one_procedure_at_a_time_stops_nodes_or_replaces_a_given_drive() {
    let mut state = MetaState::new();
    let stop = |kind| ProcedureStart::of_nodes(kind, String::new(), Vec::new());
    let replace = |drive| ProcedureStart::of_drive(DriveId(drive), String::new());
    for start in [replace(1), stop(JobKind::Reboot), replace(2)] {
        apply(&mut state, &start).unwrap();
    }
    for start in [stop(JobKind::Reboot), stop(JobKind::Shutdown), stop(JobKind::FireDrill), replace(2)] {
        assert_eq!(apply(&mut state, &start).unwrap_err().code(), ErrorCode::PROCEDURE_RUNNING);
    }
}

#[test]
fn a_stop_that_was_decided_before_a_cancellation_cannot_be_stored() {
    let mut state = MetaState::new();
    let mut world = World::new(JobKind::Reboot);
    let targets = world.procedure.progress.targets.clone();
    apply(&mut state, &ProcedureStart::of_nodes(JobKind::Reboot, "host n1".into(), targets)).unwrap();
    world.procedure = running(&state).next().unwrap();
    world.run_to(Stage::Away);

    apply(&mut state, &JobCancel { job: world.procedure.job.id }).unwrap();
    let refusal = apply(&mut state, &world.procedure.to_command()).unwrap_err();
    assert_eq!(refusal.code(), ErrorCode::RECORD_CHANGED);

    world.procedure = running(&state).next().unwrap();
    world.finish();
    apply(&mut state, &world.procedure.to_command()).unwrap();
    assert_eq!(
        Vec::from_iter(state.events().values().map(|event| event.text.as_str())),
        [
            "Job j1 (reboot host n1) has started",
            "Job j1 (reboot host n1) is being cancelled",
            "Job j1 (reboot host n1) has ended: cancelled",
        ]
    );
}
