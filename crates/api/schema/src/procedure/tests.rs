//! Procedures in a model cluster that carries out each action at once.

use super::*;
use errors::ErrorCode;
use std::time::Duration;

struct World {
    procedure: Procedure,
    facts: Facts,
    stopped: Vec<u32>,
}

impl World {
    fn new(kind: Kind) -> World {
        let claim = if kind == Kind::FireDrill { Claim::None } else { Claim::Wanted };
        let target = |node: u32| Target { node, claim, writer: node % 3 + 1, ..Target::default() };
        let last = if kind == Kind::Reboot { 1 } else { 3 };
        let node = NodeFacts { up: true, host: Some(v1::HostState::default()), ..NodeFacts::default() };
        let nodes = (1..=3).map(|id| (id, node.clone())).collect();
        World {
            procedure: Procedure::new(kind, String::new(), (1..=last).map(target).collect()),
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
        let before = self.procedure.stage;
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
            Some(Action::Drain(..) | Action::Remove(_)) | None => {}
        }
        if let Some(load) = &mut self.host(writer).load {
            load.writes += 30;
        }
        let is_same = self.procedure.stage == before;
        self.facts.age = if is_same { self.facts.age + Duration::from_secs(5) } else { Duration::ZERO };
    }

    fn run_to(&mut self, stage: Stage) {
        for _ in 0..1000 {
            if self.procedure.stage == stage {
                return;
            }
            self.step();
        }
        panic!("stuck: {:?}", self.procedure);
    }

    /// Runs to the end, and checks that nothing is left behind.
    fn finish(&mut self) -> v1::JobState {
        self.run_to(Stage::Ended);
        assert!(
            !self.facts.has_scratch && self.facts.nodes.values().all(|node| node.maintenance_ms != Some(7))
        );
        self.procedure.job().state()
    }
}

#[test]
fn each_node_stops_once_and_a_cancellation_at_any_step_cleans_up() {
    for (kind, nodes) in [(Kind::Reboot, 1), (Kind::Shutdown, 3), (Kind::FireDrill, 3)] {
        let mut world = World::new(kind);
        assert_eq!(world.finish(), v1::JobState::Done);
        assert_eq!(world.stopped, Vec::from_iter(1..=nodes));
        for steps in 0..60 {
            let mut world = World::new(kind);
            (0..steps).for_each(|_| world.step());
            let stopped = world.stopped.clone();
            world.procedure.cancel = true;
            world.finish();
            assert_eq!(world.stopped, stopped);
        }
    }
}

#[test]
fn no_node_stops_despite_an_obstacle() {
    for kind in [Kind::Reboot, Kind::Shutdown, Kind::FireDrill] {
        let mut world = World::new(kind);
        world.facts.obstacle = Some("a volume needs it".into());
        assert_eq!(world.finish(), v1::JobState::Failed);
        assert!(world.stopped.is_empty());
    }
}

#[test]
fn a_request_expires_with_the_clock_and_the_process_of_its_node() {
    for kind in [Kind::Reboot, Kind::Shutdown, Kind::FireDrill] {
        for (process, clock_ms) in [(0, 6 * 60_000), (1, 0)] {
            let mut world = World::new(kind);
            *world.host(1) = v1::HostState { process, clock_ms, ..Default::default() };
            assert_eq!(world.finish(), v1::JobState::Failed);
            assert!(world.stopped.is_empty());
        }
    }
}

#[test]
fn a_drill_may_be_slow_but_does_not_resume_after_a_long_outage() {
    for (minutes, state, crashes) in [(30, v1::JobState::Done, 3), (60, v1::JobState::Failed, 2)] {
        let mut world = World::new(Kind::FireDrill);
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
        let mut world = World::new(Kind::Reboot);
        world.run_to(Stage::Away);
        world.node(1).host = host;
        assert_eq!(world.finish(), v1::JobState::Failed);
        assert_eq!(world.stopped, [1]);
    }
}

#[test]
fn a_maintenance_that_an_administrator_has_restarted_stays() {
    let mut world = World::new(Kind::Reboot);
    world.run_to(Stage::Away);
    world.node(1).maintenance_ms = Some(8);
    world.finish();
    assert_eq!(world.node(1).maintenance_ms, Some(8));
}

#[test]
fn a_cancelled_reboot_keeps_the_maintenance_while_the_host_stops_its_guests() {
    let mut world = World::new(Kind::Reboot);
    world.run_to(Stage::Away);
    *world.host(1) = v1::HostState { is_stopping: true, ..Default::default() };
    world.procedure.cancel = true;
    (0..20).for_each(|_| world.step());
    assert!(world.node(1).maintenance_ms.is_some());
    world.node(1).up = false;
    assert_eq!(world.finish(), v1::JobState::Cancelled);
}

#[test]
fn a_drill_stops_at_the_first_surprise() {
    let surprises: [fn(&mut World); 4] = [
        |world| world.node(3).fault = Some("node n3 is down".into()),
        |world| world.host(2).load = None,
        |world| world.host(2).load.as_mut().unwrap().error = Some("EIO".into()),
        |world| world.facts.illness = Some("a volume is degraded".into()),
    ];
    for surprise in surprises {
        let mut world = World::new(Kind::FireDrill);
        world.run_to(Stage::Away);
        surprise(&mut world);
        assert_eq!(world.finish(), v1::JobState::Failed);
        assert_eq!(world.stopped, [1]);
    }
}

#[test]
fn a_drill_that_finds_damage_keeps_the_evidence() {
    for stage in [Stage::ReadBack, Stage::Compare] {
        let mut world = World::new(Kind::FireDrill);
        world.run_to(stage);
        world.facts.proof = Some(Err("a write is missing".into()));
        world.run_to(Stage::Ended);
        assert!(world.facts.has_scratch && world.stopped == [1]);
        assert_eq!(world.procedure.failure.unwrap().code, ErrorCode::FIRE_DRILL_FOUND_DAMAGE);
    }
}

#[test]
fn a_drive_is_removed_only_when_it_is_empty_and_still_draining() {
    let mut procedure = Procedure::new(Kind::Replace(9), String::new(), Vec::new());
    for (is_draining, replicas, action) in [
        (false, 2, Some(Action::Drain(9, true))),
        (true, 2, None),
        (true, 1, None),
        (true, 0, Some(Action::Remove(9))),
        (false, 0, None),
        (false, 0, None),
    ] {
        let facts = Facts { old_drive: Some(OldDrive { is_draining, replicas }), ..Facts::default() };
        assert_eq!(procedure.step(&facts), action);
    }
    assert_eq!(procedure.job().state(), v1::JobState::Cancelled);
}
