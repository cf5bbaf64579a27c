//! The modes of `--bugs`, which run the directed scenario of each seeded bug.

use super::{BugsMode, Cli};
use proto::bugs::Bug;
use simulator::{Failure, Options, Outcome};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::ops::Range;
use std::time::Instant;

/// Seeds to try first, one `bug seed` per line. This is only a cache: a missing, outdated or malformed line costs time.
const CACHE: &str = include_str!("../../seeds.txt");

/// A search gives up after this many seeds. If one seed in 20 detects a bug, a search misses it with a probability of
/// 1e-11. Only a search that fails pays for the limit.
const SEARCH_SEEDS: u64 = 500;
/// The number of seeds per bug for `--bugs rates` and `--bugs off`.
const SAMPLE_SEEDS: u64 = 40;
/// A search that needs no more seeds than this is not worth a line in the cache.
const CHEAP_SEEDS: u64 = 5;

/// The result of the search for one bug.
#[derive(PartialEq, Eq, Debug)]
enum Verdict {
    /// This seed violates a property with the bug, and none without it.
    Found { seed: u64, property: &'static str },
    /// This seed violates a property even without the bug.
    FailsWithoutBug { seed: u64, failure: Failure },
    /// `count` seeds reached the switch, starting with `seed`, but none violated a property.
    NotDetected { seed: u64, count: u64 },
    /// No seed reached the switch.
    NeverReached,
}

/// Tries `seeds` in order. `run` runs a seed with the bug on or off.
fn search(seeds: impl Iterator<Item = u64>, run: impl Fn(u64, bool) -> Outcome) -> Verdict {
    let mut reaching = Vec::new();
    for seed in seeds {
        let outcome = run(seed, true);
        if let Some(Failure { property, .. }) = outcome.failure {
            match run(seed, false).failure {
                Some(failure) => return Verdict::FailsWithoutBug { seed, failure },
                None if outcome.reached => return Verdict::Found { seed, property },
                // Supporting code has done the damage, which proves nothing about the rule.
                None => {}
            }
        }
        reaching.extend(outcome.reached.then_some(seed));
    }
    match reaching.first() {
        Some(&seed) => Verdict::NotDetected { seed, count: reaching.len() as u64 },
        None => Verdict::NeverReached,
    }
}

fn cached_seed(bug: Bug) -> Option<u64> {
    let name = bug.name();
    CACHE.lines().find_map(|line| line.strip_prefix(&name)?.strip_prefix(' ')?.parse().ok())
}

fn options(bug: Bug, enabled: bool) -> Options {
    Options { directed: Some(bug), bug: enabled.then_some(bug), ..Options::default() }
}

fn run(bug: Bug, seed: u64, enabled: bool) -> Outcome {
    simulator::run(seed, options(bug, enabled))
}

impl Verdict {
    /// Returns whether the bug was found, and the text that follows its name in the report.
    fn report(&self, bug: Bug, seeds: &Range<u64>) -> (bool, String) {
        let tried = seeds.end - seeds.start;
        let (problem, seed, enabled) = match self {
            Verdict::Found { seed, property } => return (true, format!("found by seed {seed}: {property}")),
            Verdict::FailsWithoutBug { seed, failure: Failure { property, detail } } => {
                let advice = "Either blockd has a real bug, or the scenario exceeds the guarantees.";
                (format!("seed {seed} fails without the bug: {property}: {detail}\n  {advice}"), *seed, false)
            }
            Verdict::NotDetected { seed, count } => {
                let advice = "A check is missing, or a fault that exposes the damage.";
                (format!("reached in {count} of {tried} seeds, but not detected\n  {advice}"), *seed, true)
            }
            Verdict::NeverReached => {
                let advice = "The scenario does not need the rule, or the switch is no longer in the code.";
                (format!("the switch was never reached in {tried} seeds\n  {advice}"), seeds.start, true)
            }
        };
        let replay = Cli::replay_command(seed, options(bug, enabled));
        (false, format!("FAILED: {problem}\n  bug: {}\n  replay: {replay}", bug.description()))
    }
}

impl Cli {
    /// Runs a mode for all bugs, or for the one that `--bug` names. Returns whether it succeeded.
    pub(super) fn run_bugs(&self, mode: BugsMode) -> bool {
        let simulated =
            Bug::ALL.iter().copied().filter(|bug| bug.component() != proto::bugs::Component::Model);
        let bugs = self.bug.map_or_else(|| simulated.collect(), |bug| vec![bug]);
        let start = Instant::now();
        let mut passed = 0;
        // Each bug's seeds run in order on one thread, so that the result does not depend on the number of threads.
        let work = |index| {
            let bug = bugs[usize::try_from(index).expect("there are few bugs")];
            (index, self.check_bug(mode, bug))
        };
        let mut finished = BTreeMap::new();
        let mut next = 0;
        self.in_parallel(0..bugs.len() as u64, work, |(index, result)| {
            finished.insert(index, result);
            while let Some((ok, text)) = finished.remove(&next) {
                print!("{text}");
                passed += usize::from(ok);
                next += 1;
            }
            true
        });
        if matches!(mode, BugsMode::All) {
            println!(
                "{passed} of {} seeded bugs found in {:.1} s",
                bugs.len(),
                start.elapsed().as_secs_f64()
            );
        }
        passed == bugs.len()
    }

    /// Returns whether one bug passed, and its lines of output.
    fn check_bug(&self, mode: BugsMode, bug: Bug) -> (bool, String) {
        let seeds = self.seed_range(SEARCH_SEEDS);
        let sample = self.seed_range(SAMPLE_SEEDS);
        let find = |cached: Option<u64>| {
            let others = seeds.clone().filter(|seed| Some(*seed) != cached);
            search(cached.into_iter().chain(others), |seed, enabled| run(bug, seed, enabled))
        };
        let (ok, text) = match mode {
            BugsMode::All => find(cached_seed(bug).filter(|_| self.from.is_none())).report(bug, &seeds),
            BugsMode::Record => match find(None) {
                Verdict::Found { seed, .. } if seed <= CHEAP_SEEDS => return (true, String::new()),
                Verdict::Found { seed, .. } => return (true, format!("{} {seed}\n", bug.name())),
                verdict => verdict.report(bug, &seeds),
            },
            BugsMode::Off => {
                match sample.clone().find_map(|seed| Some((seed, run(bug, seed, false).failure?))) {
                    Some((seed, failure)) => Verdict::FailsWithoutBug { seed, failure }.report(bug, &sample),
                    None => (true, format!("{} seeds pass without the bug", sample.count())),
                }
            }
            BugsMode::Rates => (true, rates(bug, sample)),
            BugsMode::List => (true, bug.description().into()),
        };
        (ok, format!("{:30} {text}\n", bug.name()))
    }
}

/// Describes how many of `seeds` reach and detect the bug, and which properties they violate.
fn rates(bug: Bug, seeds: Range<u64>) -> String {
    let mut reached = 0;
    let mut steps = 0;
    let mut properties = BTreeMap::<_, u64>::new();
    for outcome in seeds.clone().map(|seed| run(bug, seed, true)) {
        reached += u64::from(outcome.reached);
        steps += outcome.steps;
        if let Some(failure) = outcome.failure.filter(|_| outcome.reached) {
            *properties.entry(failure.property).or_default() += 1;
        }
    }
    let count = (seeds.end - seeds.start).max(1);
    let detected = properties.values().sum::<u64>();
    let [reached, detected] = [reached, detected].map(|part| 100 * part / count);
    let mut text =
        format!("reached {reached:3} %  detected {detected:3} %  {:6} steps per seed ", steps / count);
    for (property, count) in properties {
        write!(text, " {property} {count}").expect("a string accepts any text");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure() -> Failure {
        Failure { property: "LIN", detail: String::new() }
    }

    /// Searches seeds 1 to 9. The arguments list the seeds that reach the switch, and that fail with and without the bug.
    fn verdict(reach: &[u64], fail_with: &[u64], fail_without: &[u64]) -> Verdict {
        search(1..10, |seed, enabled| Outcome {
            seed,
            failure: if enabled { fail_with } else { fail_without }.contains(&seed).then(failure),
            reached: reach.contains(&seed),
            ..Outcome::default()
        })
    }

    #[test]
    fn first_seed_that_reaches_the_switch_and_fails_finds_the_bug() {
        assert_eq!(verdict(&[2, 5, 7], &[3, 5, 7], &[]), Verdict::Found { seed: 5, property: "LIN" });
    }

    #[test]
    fn violation_that_also_occurs_without_the_bug_is_no_detection() {
        assert_eq!(verdict(&[4], &[4], &[4]), Verdict::FailsWithoutBug { seed: 4, failure: failure() });
    }

    #[test]
    fn unreached_switch_differs_from_undetected_damage() {
        assert_eq!(verdict(&[], &[], &[]), Verdict::NeverReached);
        assert_eq!(verdict(&[3, 8], &[], &[]), Verdict::NotDetected { seed: 3, count: 2 });
    }
}
