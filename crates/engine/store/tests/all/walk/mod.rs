//! A randomized model test of one store on a simulated drive.
//!
//! Each *walk* performs random writes, discards, snapshots, resyncs and crashes. After every step it compares
//! the store with a model of what the session was promised. At the end the store must become idle and survive
//! one more power loss. Every fourth walk also cuts the power on a copy of the drive at each write. Some
//! walks begin with a fixed sequence that random steps would not produce.
//!
//! `WALK_SEEDS=n` and `WALK_FROM=seed` select the seeds, and `WALK_TRACE=1` prints every event and effect. A
//! failure names its seed.
#![allow(clippy::cast_possible_truncation, reason = "the test uses only small numbers")]
#![allow(clippy::disallowed_methods, reason = "the seeds are configurable through the environment")]

mod checks;
mod crash;
mod model;
mod pressure;
mod probe;
mod world;

use proto::bugs::{Bug, Component, Switches};
use proto::work::ShortSteps;
use world::World;

const STEPS: u32 = 300;

fn env_number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|s| s.parse().ok()).unwrap_or(default)
}

/// Runs one walk and returns the first violation.
fn walk(seed: u64) -> Result<(), String> {
    // A batch normally has room for more large writes than a walk has extents, so none of them would ever wait.
    let _short_steps = (seed % 7 == 6).then(ShortSteps::enable);
    let mut world = World::new(seed);
    for _ in 0..STEPS {
        world.step()?;
    }
    world.run_until_idle()
}

#[test]
fn random_walks_match_the_model() {
    let from = env_number("WALK_FROM", 1);
    for seed in from..from + env_number("WALK_SEEDS", 60) {
        if let Err(e) = walk(seed) {
            panic!("seed {seed}: {e}");
        }
    }
}

/// Seeded bugs that a walk cannot find. It never corrupts blocks, probes a full drive or compares two stores. The
/// simulator or the tests of packing find those bugs. Its table also fits into one page of the log, unlike that of [`pressure`].
const NOT_FOUND_BY_WALKS: [Bug; 13] = [
    Bug::EqualVersions,
    Bug::KeepAbsent,
    Bug::FetchOnlyChanged,
    Bug::ClaimMissedViews,
    Bug::ClaimUncomparedViews,
    Bug::LogTailEarly,
    Bug::RepairOverNewer,
    Bug::RefuseFreed,
    Bug::PackProbed,
    Bug::PackedHasRoom,
    Bug::RefusePackedOverwrite,
    Bug::SpendUncommittedSavings,
    Bug::FetchOutrunsPacker,
];

/// Most bugs are found within the first thirty seeds.
#[test]
#[ignore = "slow: takes up to a minute"]
fn each_seeded_bug_is_found() {
    let mut missed = Vec::new();
    let of_store = Bug::ALL.iter().copied().filter(|bug| bug.component() == Component::Store);
    for bug in of_store.filter(|bug| !NOT_FOUND_BY_WALKS.contains(bug)) {
        let switches = Switches::enable(bug);
        let seeds = env_number("WALK_BUG_SEEDS", 3000);
        match (1..=seeds).find_map(|seed| walk(seed).err().map(|e| (seed, e))) {
            Some((seed, e)) => {
                println!("{bug:?}: seed {seed}: {e}");
                drop(switches);
                assert_eq!(walk(seed), Ok(()), "seed {seed} fails without {bug:?} too");
            }
            None if switches.take_reached().contains(bug) => {
                missed.push(format!("{bug:?} was reached but not detected"))
            }
            None => missed.push(format!("{bug:?} was never reached")),
        }
    }
    assert!(missed.is_empty(), "{missed:#?}");
}
