//! A model-based test of the whole product: random operations and faults on two real clusters that share a repository.
//!
//! The model knows the contents of everything that must exist: volumes, snapshots, backups that no retention may have
//! expired, and standbys. All of it is read back at the end. A job must also succeed unless its fault explains a failure.
//!
//! `tenants.rs` has a second model, for guests with several disks, roles and the truth of the status.
//!
//! `BLOCKD_MODEL_SEEDS=1..51` chooses the seeds. A seed fixes the operations, but not the timing of the faults.

mod faults;
mod history;
mod operations;
mod tenants;
mod world;

use anyhow::{Context, Result};
use world::World;

type Operation = fn(&mut World) -> Result<()>;

/// Each operation with its weight.
const OPERATIONS: [(usize, Operation); 16] = [
    (4, World::write),
    (2, World::snapshot),
    (1, World::roll_back),
    (1, World::clone_snapshot),
    (1, World::grow),
    (2, World::switch_compression),
    (2, World::rename),
    (2, World::reuse_name),
    (3, World::run_plan),
    (1, World::back_up),
    (2, World::restore),
    (2, World::archive_and_recall),
    (2, World::advance_standby),
    (1, World::apply_rules),
    (1, World::prune),
    (1, World::threaten_an_idle_guest),
];

fn run(seed: u64, steps: usize, is_long: bool) -> Result<()> {
    let mut world = World::start(seed, if seed.is_multiple_of(10) { 3 } else { 1 })?;
    let choices = Vec::from_iter(OPERATIONS.iter().flat_map(|(weight, operation)| vec![*operation; *weight]));
    world.set_plan()?;
    world.create("vm-0")?;
    world.create("vm-1")?;
    world.snapshot()?;
    world.run_plan()?;
    for step in 0..steps {
        let operation = choices[world.below(choices.len())];
        world.observing(operation)?;
        match world.below(2 * steps) {
            0 if is_long => world.fill_the_drives()?,
            // Nothing expires for an hour after a jump, so the first half has none.
            1..=3 if is_long && step >= steps / 2 => world.jump()?,
            4..=12 => world.rewind()?,
            _ => {}
        }
    }
    world.rewind()?;
    world.finish()
}

#[test]
fn a_short_random_history_loses_nothing() -> Result<()> {
    run(1, 8, false)
}

#[test]
#[ignore = "needs faketime, and takes a minute for each seed"]
fn long_random_histories_lose_nothing() -> Result<()> {
    for_each_seed(|seed| run(seed, 24, true))
}

#[test]
fn a_short_random_history_of_tenants_breaks_no_promise() -> Result<()> {
    tenants::run(1, 6, false)
}

#[test]
#[ignore = "needs root and nfs-ganesha, and takes minutes for each seed"]
fn long_random_histories_of_tenants_break_no_promise() -> Result<()> {
    for_each_seed(|seed| tenants::run(seed, 30, seed.is_multiple_of(2)))
}

fn for_each_seed(run: impl Fn(u64) -> Result<()>) -> Result<()> {
    let seeds = std::env::var("BLOCKD_MODEL_SEEDS").unwrap_or_else(|_| "6..11".into());
    let (first, end) = seeds.split_once("..").context("BLOCKD_MODEL_SEEDS must have the form FIRST..END")?;
    (first.parse()?..end.parse()?).try_for_each(|seed| run(seed).with_context(|| format!("seed {seed}")))
}
