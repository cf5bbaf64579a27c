//! Clusters whose daemons run different releases, and the rise of the feature level.
//!
//! Some tests use a `Fleet`: one leader and fake nodes, on simulated time. The others apply commands to a
//! `World`: the replicated state, checked against its stored rows.

use crate::core::tables::LoadError;
use crate::stored::{LevelRaise, NodeBuild};
use crate::testing::World;
use crate::testing::fleet::Fleet;
use crate::{AdminRefusal, AdminResponse, MetaState};
use errors::ErrorCode;
use proto::compat::{Build, FeatureLevel, Levels};
use proto::control::WatchUpdate;
use proto::{NodeId, Span};
use schema::rpc;

/// Returns the level that the `n`th release introduces, counting from 1.
fn level(n: u16) -> FeatureLevel {
    FeatureLevel(FeatureLevel::FIRST.0 + n - 1)
}

/// Returns the program of the `n`th release, which also supports the level of the release before.
fn release(n: u16) -> Build {
    Build { version: format!("{n}.0.0"), levels: Levels { min: level((n - 1).max(1)), max: level(n) } }
}

fn register(fleet: &mut Fleet, n: u32, build: Build) -> Result<AdminResponse, AdminRefusal> {
    fleet.submit(NodeBuild { node: NodeId(n), build })
}

/// Reports the releases of the metads, with 0 for one that is down. Returns the release whose level results.
fn survey(fleet: &mut Fleet, releases: [u16; 3]) -> u16 {
    fleet.next_inputs.metads = (1..).zip(releases.map(|n| (n > 0).then(|| release(n)))).collect();
    fleet.read(rpc::ListVersions);
    fleet.state.level().0 - FeatureLevel::FIRST.0 + 1
}

/// Returns a cluster at the first level in which the first `upgraded` of three nodes run release 2.
fn upgrading(upgraded: u32) -> Fleet {
    let mut fleet = Fleet::new(3);
    assert_eq!(survey(&mut fleet, [1; 3]), 1);
    for n in 1..=3 {
        register(&mut fleet, n, release(if n <= upgraded { 2 } else { 1 }))
            .expect("both support the first level");
    }
    fleet
}

#[test]
fn the_level_rises_when_the_last_daemon_is_upgraded() {
    let mut fleet = upgrading(2);
    assert_eq!(survey(&mut fleet, [2; 3]), 1, "host 3 is old");
    register(&mut fleet, 3, release(2)).expect("it supports the first level");
    assert_eq!(survey(&mut fleet, [2, 2, 1]), 1, "metadata server 3 is old");
    assert_eq!(survey(&mut fleet, [2; 3]), 2);
    assert_eq!(
        fleet.event_messages("LevelRaised"),
        [format!("Raised the feature level from {} to {}", level(1), level(2))]
    );
    let update = WatchUpdate::FeatureLevel(level(2));
    assert!(fleet.nodes.values().all(|node| node.inbox.contains(&update)));
    fleet.kill(1);
    fleet.node_mut(1).inbox.clear();
    fleet.start(1);
    assert!(fleet.node_mut(1).inbox.contains(&update), "a new process learns the level");
}

#[test]
fn a_daemon_that_is_down_holds_the_level() {
    let mut fleet = upgrading(3);
    assert_eq!(survey(&mut fleet, [2, 2, 0]), 1);
    fleet.kill(2);
    assert_eq!(survey(&mut fleet, [2; 3]), 1);
    fleet.start(2);
    fleet.run(Span::secs(1));
    assert_eq!(survey(&mut fleet, [2; 3]), 2);
}

#[test]
fn a_held_level_allows_a_downgrade() {
    let mut fleet = upgrading(3);
    fleet.set("hold_level", "on");
    assert_eq!(survey(&mut fleet, [2; 3]), 1);
    assert_eq!(register(&mut fleet, 1, release(1)), Ok(AdminResponse::Done));
    register(&mut fleet, 1, release(2)).expect("it supports the first level");
    fleet.set("hold_level", "off");
    assert_eq!(survey(&mut fleet, [2; 3]), 2);
}

#[test]
fn a_raise_that_a_downgrade_has_overtaken_has_no_effect() {
    let mut world = World::with_nodes(1);
    world.admin(NodeBuild { node: NodeId(1), build: release(1) }).expect("the host exists");
    assert!(world.internal(LevelRaise { to: level(1) }));
    assert!(!world.internal(LevelRaise { to: level(2) }));
    assert_eq!(world.state.level(), level(1));
}

#[test]
fn a_daemon_that_is_too_old_or_too_new_is_refused() {
    let mut fleet = upgrading(3);
    let refusal = register(&mut fleet, 1, release(3)).expect_err("it skips a release");
    assert_eq!(
        (refusal.code(), refusal.failure().message),
        (ErrorCode::INCOMPATIBLE_RELEASE, "blockd 3.0.0 is too new for this cluster".into())
    );
    assert_eq!(survey(&mut fleet, [2; 3]), 2);
    let refusal = register(&mut fleet, 1, release(1)).expect_err("the level has risen");
    assert_eq!(refusal.failure().message, "blockd 1.0.0 is too old for this cluster");
    let cause =
        format!("it supports feature levels {}, and the cluster is at level {}", release(1).levels, level(2));
    assert_eq!(refusal.failure().cause, cause);
}

#[test]
fn a_daemon_from_before_the_first_level_is_refused_even_by_a_new_cluster() {
    let mut fleet = Fleet::new(1);
    assert_eq!(fleet.state.header().level, None);
    let refusal = register(&mut fleet, 1, Build::reported("0.2.0", 1, 4)).expect_err("no level is shared");
    assert_eq!(refusal.failure().message, "blockd 0.2.0 is too old for this cluster");
}

#[test]
fn a_new_cluster_starts_at_the_level_of_its_metads_and_older_ones_cannot_load_it() {
    let mut fleet = Fleet::new(0);
    assert_eq!(survey(&mut fleet, [99; 3]), 99);
    assert_eq!(MetaState::load(fleet.state.rows()), Err(LoadError::Level(level(99))));
}

#[test]
fn versions_that_stay_mixed_cause_a_warning() {
    let mut fleet = upgrading(1);
    survey(&mut fleet, [1; 3]);
    fleet.run(Span::secs(3590));
    survey(&mut fleet, [1; 3]);
    assert_eq!(fleet.health_codes(), [""; 0]);
    fleet.run(Span::secs(20));
    assert_eq!(fleet.health_codes(), ["CLUSTER_VERSIONS_MIXED"]);
    register(&mut fleet, 1, release(1)).expect("the level has not risen");
    survey(&mut fleet, [1; 3]);
    assert_eq!(fleet.health_codes(), [""; 0]);
}
