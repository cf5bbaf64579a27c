//! Upgrades of the nodes `a` and `b` and the witness `w`, in a model that stores every step.

use super::super::tests::apply;
use super::super::{NodeFacts, running};
use super::*;
use crate::stored::JobCancel;
use crate::testing::fleet::Fleet;
use errors::ErrorCode;
use schema::v1::StopLoss;

struct World {
    state: MetaState,
    facts: Facts,
    /// The release that each host's source offers. A host without one fails to fetch and to install.
    offers: BTreeMap<String, PackageRelease>,
    /// The installations and restarts so far.
    log: Vec<String>,
}

fn release(version: &str, level: u32) -> PackageRelease {
    PackageRelease { version: version.into(), level_min: level, level_max: level }
}

impl World {
    fn idle() -> World {
        let package = Some(PackageState { has_helper: true, ..PackageState::default() });
        let state = Some(HostState { package, serving_drives: 1, ..HostState::default() });
        let hosts = BTreeMap::from([("a", 1), ("b", 2), ("w", 0)].map(|(name, node)| {
            (name.to_owned(), HostFacts { node, state: state.clone(), is_metad_silent: false })
        }));
        let nodes = (1..=2).map(|id| (id, NodeFacts { up: true, ..NodeFacts::default() })).collect();
        let offers = hosts.keys().map(|name| (name.clone(), release("2", 1))).collect();
        let facts = Facts { hosts, nodes, level: 1, ..Facts::default() };
        World { state: MetaState::new(), facts, offers, log: Vec::new() }
    }

    fn upgrading() -> World {
        let mut world = World::idle();
        world.start(JobKind::Upgrade, "a b w").unwrap();
        world
    }

    fn start(&mut self, kind: JobKind, hosts: &str) -> Result<(), ErrorCode> {
        let hosts = Vec::from_iter(hosts.split(' ').map(String::from));
        let mut start = ProcedureStart::of_hosts(kind, &hosts, &self.facts, kind == JobKind::Upgrade);
        start.work.nonce = self.state.applied().0;
        apply(&mut self.state, &start).map(drop).map_err(|refusal| refusal.code())
    }

    fn node(&mut self, id: u32) -> &mut NodeFacts {
        self.facts.nodes.get_mut(&id).unwrap()
    }

    fn host(&mut self, name: &str) -> &mut HostState {
        self.facts.hosts.get_mut(name).unwrap().state.as_mut().unwrap()
    }

    fn package(&mut self, name: &str) -> &mut PackageState {
        self.host(name).package.as_mut().unwrap()
    }

    fn obey(&mut self, name: &str, action: HostAction, upgrade: u64) {
        let release = self.offers.get(name).cloned();
        if action == HostAction::Restart {
            let node = self.facts.nodes.get(&self.facts.hosts[name].node);
            assert!(node.is_none_or(|node| node.maintenance_ms.is_some()));
            self.log.push(format!("restart {name}"));
            self.host(name).process += 1;
            *self.package(name) =
                PackageState { has_helper: true, version: "2".into(), ..PackageState::default() };
            return;
        }
        if action == HostAction::Install && release.is_some() && self.package(name).version != "2" {
            self.log.push(format!("install {name}"));
            self.package(name).pending.clone_from(&release);
        }
        self.package(name).task =
            Some(PackageTask { upgrade, action: action.into(), release, ..PackageTask::default() });
    }

    /// Takes a step, and returns the stage after it.
    fn step(&mut self) -> Stage {
        let Some(mut procedure) = running(&self.state).next() else { return Stage::Ended };
        let before = procedure.stage();
        let action = procedure.step(&self.facts);
        apply(&mut self.state, &procedure.to_command()).unwrap();
        match action {
            Some(Action::Maintenance(nodes, on)) => {
                nodes.into_iter().for_each(|id| self.node(id).maintenance_ms = on.then_some(7));
            }
            Some(Action::Package(hosts, action)) => {
                hosts.iter().for_each(|name| self.obey(name, action, procedure.work.nonce));
            }
            other => assert_eq!(other, None),
        }
        let is_same = procedure.stage() == before;
        self.facts.age = if is_same { self.facts.age + Duration::from_secs(8) } else { Duration::ZERO };
        procedure.stage()
    }

    fn run_to(&mut self, stage: Stage) {
        assert!((0..1000).any(|_| self.step() == stage), "stuck after {:?}", self.log);
    }

    fn finish(&mut self) -> JobState {
        self.run_to(Stage::Ended);
        assert!(self.facts.nodes.values().all(|node| node.maintenance_ms != Some(7)));
        self.state.jobs().values().next_back().unwrap().state()
    }

    fn unattended_obstacle(&self, host: &str) -> Option<String> {
        self.facts.unattended_obstacle(host, &halted_versions(&self.state))
    }
}

type Fault = fn(&mut World);

#[test]
fn hosts_install_and_restart_in_turn_and_a_second_upgrade_changes_nothing() {
    let mut world = World::idle();
    for _ in 0..2 {
        world.start(JobKind::Upgrade, "a b w").unwrap();
        assert_eq!(world.finish(), JobState::Done);
        assert_eq!(world.log, ["install a", "restart a", "install b", "restart b", "install w", "restart w"]);
    }
}

#[test]
fn nothing_is_installed_unless_all_hosts_have_fetched_one_suitable_version() {
    let faults: [Fault; 3] = [
        |world| world.offers.retain(|name, _| name != "w"),
        |world| world.offers.get_mut("b").unwrap().version = "3".into(),
        |world| world.facts.level = 0,
    ];
    for fault in faults {
        let mut world = World::upgrading();
        fault(&mut world);
        assert_eq!(world.finish(), JobState::Failed);
        assert!(world.log.is_empty());
    }
}

#[test]
fn ok_to_stop_is_awaited_before_the_installation_and_again_before_the_restart() {
    let mut world = World::upgrading();
    for (stage, steps_done) in [(Stage::Turn, 0), (Stage::Stop, 1)] {
        world.run_to(stage);
        world.facts.obstacle = Some("a volume needs it".into());
        assert!((0..10).all(|_| world.step() == stage));
        assert_eq!(world.log.len(), steps_done);
        assert!(world.state.jobs()[&JobId(1)].message.contains("a volume needs it"));
        world.facts.obstacle = None;
    }
    assert_eq!(world.finish(), JobState::Done);
}

#[test]
fn an_upgrade_stops_at_the_first_surprise() {
    let faults: [(Stage, Fault); 8] = [
        (Stage::Away, |world| world.facts.hosts.get_mut("a").unwrap().state = None),
        (Stage::Away, |world| world.facts.hosts.get_mut("a").unwrap().is_metad_silent = true),
        (Stage::Away, |world| world.host("a").serving_drives = 0),
        (Stage::Away, |world| world.package("a").pending = Some(release("2", 1))),
        (Stage::Away, |world| world.node(2).up = false),
        (Stage::Away, |world| world.facts.unhealthy = 1),
        (Stage::Resync, |world| world.host("a").process += 1),
        (Stage::Resync, |world| world.offers.clear()),
    ];
    for (stage, fault) in faults {
        let mut world = World::upgrading();
        world.run_to(stage);
        fault(&mut world);
        assert_eq!(world.finish(), JobState::Failed);
        assert_eq!(world.log, ["install a", "restart a"]);
    }
}

#[test]
fn a_cancellation_at_any_step_cleans_up_and_changes_no_further_host() {
    for steps in 0.. {
        let mut world = World::upgrading();
        if (0..steps).any(|_| world.step() == Stage::Ended) {
            break;
        }
        let log = world.log.clone();
        apply(&mut world.state, &JobCancel { job: JobId(1) }).unwrap();
        assert_eq!(world.finish(), JobState::Cancelled);
        assert_eq!(world.log, log);
    }
}

#[test]
fn one_host_has_the_grant_and_its_failure_halts_only_that_version() {
    let mut world = World::idle();
    world.package("a").pending = Some(release("2", 1));
    world.package("b").pending = Some(release("2", 1));
    world.package("w").pending = Some(release("3", 1));
    world.start(JobKind::Restart, "a").unwrap();
    assert_eq!(world.start(JobKind::Restart, "b"), Err(ErrorCode::PROCEDURE_RUNNING));
    world.run_to(Stage::Resync);
    world.host("a").process += 1;
    assert_eq!(world.finish(), JobState::Failed);
    assert!(world.unattended_obstacle("b").unwrap().contains("job j1"));
    assert_eq!(world.unattended_obstacle("w"), None);

    world.start(JobKind::Restart, "b").unwrap();
    assert_eq!(world.finish(), JobState::Done);
    assert!(halted_versions(&world.state).is_empty());
    assert_eq!(world.log, ["restart a", "restart b"]);
}

#[test]
fn the_leader_restarts_no_host_by_itself_if_that_could_harm_a_guest() {
    let faults: [Fault; 6] = [
        |world| world.host("a").fragile_client = Some("a client".into()),
        |world| world.host("a").restart_obstacle = Some("a wrong configuration".into()),
        |world| world.package("a").pending = Some(release("4", 3)),
        |world| world.node(1).maintenance_ms = Some(8),
        |world| world.node(2).up = false,
        |world| world.facts.unhealthy = 1,
    ];
    for fault in faults {
        let mut world = World::idle();
        world.package("a").pending = Some(release("2", 1));
        assert_eq!(world.unattended_obstacle("a"), None);
        fault(&mut world);
        assert!(world.unattended_obstacle("a").is_some());
    }
}

#[test]
fn only_an_objection_that_waiting_cannot_end_is_waived() {
    let losses = vec![StopLoss { volume: "v".into(), ..StopLoss::default() }];
    let volume = StopCheck { losses, ..StopCheck::default() };
    let quorum = StopCheck { metads: vec![1], ..StopCheck::default() };
    let (fleet, _) = Fleet::with_volume(3, 16);
    assert!(Unspared::find(&fleet.state, 2).objection(&volume).is_some());
    assert!(Unspared::find(&fleet.state, 3).objection(&quorum).is_some());
    assert_eq!(Unspared::find(&fleet.state, 2).objection(&quorum), None);
    assert_eq!(Unspared { volumes: BTreeSet::from(["v".into()]), quorum: false }.objection(&volume), None);
}
