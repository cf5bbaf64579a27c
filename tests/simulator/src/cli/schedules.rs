//! The mode `--schedules`.

use super::{COVERAGE_SEEDS, Cli, SEEDS_DEFAULT};
use simulator::schedules::{self, Coverage, Event};

impl Cli {
    pub(super) fn run_schedules(&self) -> bool {
        let seeds = self.seed.map_or_else(|| self.seed_range(SEEDS_DEFAULT), |seed| seed..seed + 1);
        let command = std::env::var("SIM_COMMAND").unwrap_or_else(|_| "sim".into());
        let mut coverage = Coverage::from_iter(Event::ALL.iter().map(|event| (*event, 0)));
        let mut done = 0u64;
        let mut failed = 0u64;
        let run = |seed: u64| (seed, schedules::run(seed, self.steps));
        self.in_parallel(seeds, run, |(seed, outcome)| {
            done += 1;
            for (event, count) in outcome.coverage {
                *coverage.entry(event).or_default() += count;
            }
            if let Some(failure) = outcome.failure {
                failed += 1;
                println!("seed {seed} FAILED: {}: {}", failure.property, failure.detail);
                println!("  replay: {command} --schedules --seed {seed} --steps");
            }
            failed == 0 || self.keep_going
        });
        for (event, count) in &coverage {
            println!("{count:>8} {event:?}");
        }
        println!("{done} seeds, {failed} failed");
        coverage.retain(|_, count| *count == 0);
        if done >= COVERAGE_SEEDS && !coverage.is_empty() {
            println!("FAILED: never exercised: {:?}", coverage.keys());
            return false;
        }
        failed == 0
    }
}
