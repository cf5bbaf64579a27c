//! The command line and its modes: a batch of seeds, a single seed, fingerprints, and the seeded bugs.

use clap::{Parser, ValueEnum};
use proto::bugs::{Bug, Bugs};
use sim::bugs;
use sim::counts::{Fault, Guest};
use sim::{Counts, Focus, Options, Outcome};
use std::num::NonZero;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Instant;

/// Seeds that are known to trigger each bug, one `name seed PROPERTY` per line.
const RECORDED: &str = include_str!("../seeds.txt");

/// Batches of at least this many seeds must exercise every coverage counter.
const COVERAGE_SEEDS: u64 = 150;

#[derive(Clone, Copy, ValueEnum)]
enum BugsMode {
    /// Search for a failing seed for every bug
    All,
    /// Run each bug's seed from seeds.txt, and warn if it no longer triggers the bug
    Recorded,
    /// Print a new seeds.txt, replacing the seeds that no longer trigger their bug
    Record,
    /// List the bugs
    List,
}

/// Simulate blockd clusters under faults, deterministically, and check their consistency
///
/// Runs a batch of seeds by default. To replay a seed, pass the same --nodes, --bug and scenario options.
#[derive(Parser)]
#[command(name = "sim", args_override_self = true)]
pub struct Cli {
    /// Number of seeds to run
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = parse_number)]
    seeds: u64,
    /// First seed of the batch
    #[arg(long, value_name = "SEED", default_value_t = 1, value_parser = parse_number)]
    from: u64,
    /// Run only this seed
    #[arg(long, group = "mode", value_parser = parse_number)]
    seed: Option<u64>,
    /// Print each seed's step count and hashes of its trace and final state
    #[arg(long, group = "mode")]
    fingerprints: bool,
    /// Check that the simulator detects the seeded bugs
    #[arg(long = "bugs", group = "mode", value_name = "MODE")]
    bugs_mode: Option<BugsMode>,
    /// Enable one seeded bug (see --bugs list)
    #[arg(long, value_name = "NAME", value_parser = parse_bug)]
    bug: Option<Bug>,
    /// Number of nodes, from 3 to 7 [default: chosen by the seed]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(3..=7))]
    nodes: Option<u8>,
    /// Take snapshots in every scenario
    #[arg(long, group = "focus")]
    snapshots: bool,
    /// Take snapshots and create many clones in every scenario
    #[arg(long, group = "focus")]
    clones: bool,
    /// Allow metadata loss and restore from a backup in every scenario
    #[arg(long, group = "focus")]
    restores: bool,
    /// Use drives that are small enough to fill in every scenario
    #[arg(long, group = "focus")]
    full: bool,
    /// Move volumes between two pools in every scenario that neither fills nor loses drives
    #[arg(long, group = "focus")]
    pools: bool,
    /// Run several shards per node in every scenario
    #[arg(long)]
    shards: bool,
    /// Print every step
    #[arg(long)]
    steps: bool,
    /// With --steps, print every change to this block on any replica (volumes count from 1)
    #[arg(long, value_name = "VOLUME,CHUNK,BLOCK", value_parser = parse_watch)]
    watch: Option<(usize, u32, u32)>,
    /// Number of seeds to run in parallel [default: the number of cores]
    #[arg(long, value_name = "N")]
    threads: Option<NonZero<usize>>,
    /// Continue after a seed fails
    #[arg(long)]
    keep_going: bool,
}

impl Cli {
    /// Runs the selected mode. Each mode's method returns whether it succeeded.
    pub fn run(&self) -> ExitCode {
        sim::run::catch_assertions();
        let passed = match (self.bugs_mode, self.seed) {
            (None, Some(seed)) => self.run_one(seed),
            (None, None) if self.fingerprints => self.fingerprints(),
            (None, None) => self.run_batch(),
            (Some(BugsMode::All), _) => self.all_bugs(),
            (Some(BugsMode::Recorded), _) => self.recorded_bugs(),
            (Some(BugsMode::Record), _) => self.record_bugs(),
            (Some(BugsMode::List), _) => {
                for b in bugs::all() {
                    println!("{:26} {}", b.name(), b.description());
                }
                true
            }
        };
        if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    fn focus(&self) -> Focus {
        let flags = [
            (self.snapshots, Focus::Snapshots),
            (self.clones, Focus::Clones),
            (self.restores, Focus::Restores),
            (self.full, Focus::Full),
            (self.pools, Focus::Pools),
        ];
        flags.into_iter().find_map(|(set, focus)| set.then_some(focus)).unwrap_or_default()
    }
    fn options(&self, bugs: Bugs) -> Options {
        Options {
            nodes: self.nodes.map(usize::from),
            focus: self.focus(),
            shards: self.shards,
            bugs,
            steps: self.steps,
            fingerprint: self.fingerprints,
            watch: self.watch,
        }
    }
    fn bugs(&self) -> Bugs {
        self.bug.map(bugs::switches).unwrap_or_default()
    }
    fn replay_command(&self, seed: u64, bug: Option<Bug>) -> String {
        let command = std::env::var("SIM_COMMAND").unwrap_or_else(|_| "sim".into());
        let bug = bug.map(|b| format!(" --bug {}", b.name())).unwrap_or_default();
        let nodes = self.nodes.map(|n| format!(" --nodes {n}")).unwrap_or_default();
        let focus = match self.focus() {
            Focus::Any => "",
            Focus::Snapshots => " --snapshots",
            Focus::Clones => " --clones",
            Focus::Restores => " --restores",
            Focus::Full => " --full",
            Focus::Pools => " --pools",
        };
        let shards = if self.shards { " --shards" } else { "" };
        format!("{command} --seed {seed}{nodes}{focus}{shards}{bug} --steps")
    }

    fn run_one(&self, seed: u64) -> bool {
        let outcome = sim::run(seed, self.options(self.bugs()));
        for line in outcome.counts.lines() {
            println!("{line}");
        }
        println!(
            "seed {seed}: {} steps, {} ms of virtual time, digest {:016x}",
            outcome.steps, outcome.millis, outcome.digest
        );
        self.report(&outcome, self.bug)
    }

    /// Prints a seed's failure, if any, and returns whether the seed passed.
    fn report(&self, outcome: &Outcome, bug: Option<Bug>) -> bool {
        let Some(f) = &outcome.failure else { return true };
        println!("seed {} FAILED after {} steps: {}: {}", outcome.seed, outcome.steps, f.property, f.detail);
        println!("  replay: {}", self.replay_command(outcome.seed, bug));
        false
    }

    /// Runs seeds on all threads; `each` receives every outcome and returns whether to continue.
    fn each_seed(&self, from: u64, count: u64, bugs: Bugs, mut each: impl FnMut(Outcome) -> bool) {
        let next = AtomicU64::new(from);
        let stop = AtomicBool::new(false);
        let (sender, receiver) = mpsc::channel();
        let options = self.options(bugs);
        std::thread::scope(|s| {
            let threads = self.threads.or_else(|| std::thread::available_parallelism().ok());
            for _ in 0..threads.map_or(2, NonZero::get) {
                let (sender, next, stop) = (sender.clone(), &next, &stop);
                s.spawn(move || {
                    while !stop.load(Ordering::Relaxed) {
                        let seed = next.fetch_add(1, Ordering::Relaxed);
                        if seed >= from + count || sender.send(sim::run(seed, options)).is_err() {
                            return;
                        }
                    }
                });
            }
            drop(sender);
            for outcome in &receiver {
                if !each(outcome) {
                    stop.store(true, Ordering::Relaxed);
                    break;
                }
            }
        });
    }

    fn run_batch(&self) -> bool {
        let start = Instant::now();
        let (mut done, mut failed) = (0u64, 0u64);
        let mut counts = Counts::default();
        let (mut steps, mut millis) = (0u64, 0u64);
        self.each_seed(self.from, self.seeds, self.bugs(), |outcome| {
            done += 1;
            counts.add(&outcome.counts);
            steps += outcome.steps;
            millis += outcome.millis;
            if !self.report(&outcome, self.bug) {
                failed += 1;
            }
            if done % 100 == 0 {
                eprintln!("{done} seeds, {failed} failed, {:.1} s", start.elapsed().as_secs_f64());
            }
            failed == 0 || self.keep_going
        });
        for line in counts.lines() {
            println!("{line}");
        }
        let secs = start.elapsed().as_secs_f64();
        println!(
            "{done} seeds in {secs:.1} s ({:.0} a minute): {} guest operations, {} faults, {steps} steps, {} s of virtual time, {failed} failed",
            60.0 * f64::from(u32::try_from(done).unwrap_or(u32::MAX)) / secs,
            counts.operations(),
            counts.faults_done(),
            millis / 1000
        );
        failed == 0 && self.check_coverage(&counts, done)
    }

    /// Prints one line per seed. Two builds that print the same lines behave the same on those seeds.
    fn fingerprints(&self) -> bool {
        let mut outcomes = vec![];
        self.each_seed(self.from, self.seeds, self.bugs(), |outcome| {
            outcomes.push(outcome);
            true
        });
        outcomes.sort_by_key(|outcome| outcome.seed);
        for Outcome { seed, steps, digest, final_state: (drives, metadata), .. } in &outcomes {
            println!(
                "seed {seed} steps {steps} trace {digest:016x} drives {drives:016x} metadata {metadata:016x}"
            );
        }
        outcomes.iter().all(|outcome| self.report(outcome, self.bug))
    }

    fn check_coverage(&self, counts: &Counts, done: u64) -> bool {
        let mut zeroes = counts.zeroes();
        // These scenarios exclude clones, so require only the event that they focus on.
        match self.focus() {
            Focus::Restores => zeroes.retain(|z| *z == Fault::MetadRestored.name()),
            Focus::Full => zeroes.retain(|z| *z == Guest::NoSpace.name()),
            _ => {}
        }
        if zeroes.is_empty() || done < COVERAGE_SEEDS {
            return true;
        }
        println!("FAILED: never exercised: {}", zeroes.join("; "));
        false
    }

    fn all_bugs(&self) -> bool {
        let mut survivors = vec![];
        for bug in bugs::all() {
            let start = Instant::now();
            let mut found: Option<Outcome> = None;
            self.each_seed(self.from, self.seeds, bugs::switches(bug), |outcome| {
                if outcome.failure.is_some() {
                    found = Some(outcome);
                }
                found.is_none()
            });
            let secs = start.elapsed().as_secs_f64();
            match found {
                Some(outcome) => {
                    let f = outcome.failure.as_ref().map_or("", |f| f.property);
                    println!(
                        "{:26} seed {:<6} {f:10} {secs:6.1} s  {}",
                        bug.name(),
                        outcome.seed,
                        self.replay_command(outcome.seed, Some(bug))
                    );
                }
                None => {
                    println!(
                        "{:26} SURVIVED {} seeds ({secs:.1} s): {}",
                        bug.name(),
                        self.seeds,
                        bug.description()
                    );
                    survivors.push(bug.name());
                }
            }
        }
        println!("{} of {} seeded bugs found", bugs::all().count() - survivors.len(), bugs::all().count());
        survivors.is_empty()
    }

    /// Runs the recorded seeds. The failure must be of the recorded property, so that an unrelated failure
    /// does not count as a detection.
    ///
    /// A seed that no longer triggers its bug only causes a warning, because any change in timing can have
    /// that effect. A malformed line or a bug without a seed is an error.
    fn recorded_bugs(&self) -> bool {
        let mut passed = true;
        for line in RECORDED.lines().filter(|l| recorded(l).is_none_or(|r| Bug::named(r.0).is_none())) {
            println!("{line}: malformed line in seeds.txt; expected a known bug, a seed and a property");
            passed = false;
        }
        for bug in bugs::all() {
            let seeds: Vec<_> =
                RECORDED.lines().filter_map(recorded).filter(|(name, ..)| *name == bug.name()).collect();
            if seeds.is_empty() {
                println!("{:26} FAILED: has no recorded seed", bug.name());
                passed = false;
                continue;
            }
            match seeds.into_iter().find(|r| self.triggers(bug, r)) {
                Some((_, seed, property)) => println!("{:26} found by seed {seed}: {property}", bug.name()),
                None => println!(
                    "{:26} warning: no longer triggered; update seeds.txt with --bugs record",
                    bug.name()
                ),
            }
        }
        passed
    }
    fn triggers(&self, bug: Bug, (_, seed, property): &(&str, u64, &str)) -> bool {
        let failure = sim::run(*seed, self.options(bugs::switches(bug))).failure;
        failure.is_some_and(|f| f.property == *property)
    }

    /// Prints a new `seeds.txt`. Each outdated seed is replaced by one that violates the same property.
    fn record_bugs(&self) -> bool {
        let mut passed = true;
        for old in RECORDED.lines().filter_map(recorded) {
            let Some(bug) = Bug::named(old.0).filter(|b| !self.triggers(*b, &old)) else {
                println!("{} {} {}", old.0, old.1, old.2);
                continue;
            };
            let mut found = None;
            self.each_seed(self.from, self.seeds, bugs::switches(bug), |outcome| {
                if outcome.failure.as_ref().is_some_and(|f| f.property == old.2) {
                    found = Some(outcome.seed);
                }
                found.is_none()
            });
            match found {
                Some(seed) => println!("{} {seed} {}", old.0, old.2),
                None => {
                    eprintln!("{}: none of {} seeds violates {}", old.0, self.seeds, old.2);
                    passed = false;
                }
            }
        }
        passed
    }
}

/// Parses a line of `seeds.txt` into the bug name, seed and property.
fn recorded(line: &str) -> Option<(&str, u64, &str)> {
    let mut words = line.split(' ');
    let (name, seed, property) = (words.next()?, words.next()?.parse().ok()?, words.next()?);
    words.next().is_none().then_some((name, seed, property))
}

/// Parses a decimal number that may contain underscores.
fn parse_number(text: &str) -> Result<u64, String> {
    text.replace('_', "").parse().map_err(|_| format!("{text} is not a number"))
}
fn parse_watch(text: &str) -> Result<(usize, u32, u32), String> {
    let parts: Vec<u32> = text.split(',').filter_map(|p| p.parse().ok()).collect();
    match parts[..] {
        [volume, chunk, block] if volume > 0 => Ok((volume as usize - 1, chunk, block)),
        _ => Err("expected three numbers, of which the volume is at least 1".into()),
    }
}
fn parse_bug(name: &str) -> Result<Bug, &'static str> {
    Bug::named(name).ok_or("unknown bug; see --bugs list")
}
