//! The command line and its modes: a batch of seeds, a single seed, fingerprints, and the seeded bugs.

mod bugs;
mod costs;
mod schedules;
mod site;

use clap::{Parser, ValueEnum};
use proto::bugs::Bug;
use simulator::counts::{Fault, Guest, Operator, Property};
use simulator::{Counts, Focus, Options, Outcome};
use std::num::NonZero;
use std::ops::Range;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Instant;

/// The number of seeds in a batch, unless `--seeds` says otherwise.
const SEEDS_DEFAULT: u64 = 200;

/// Batches of at least this many seeds must exercise every coverage counter.
const COVERAGE_SEEDS: u64 = 150;

/// In such a batch, at most this percentage of the chunks may leave the promise. The strong checks would mean little otherwise.
const BEYOND_PROMISE_PERCENT_MAX: u64 = 25;

/// The counters that only `--blackouts` must exercise.
const BLACKOUT_COUNTERS: [&str; 2] = [Property::Survivors.name(), Property::Kept.name()];

/// The counters that only `--publications` must exercise.
const PUBLICATION_COUNTERS: [&str; 6] = [
    Property::Ticket.name(),
    Property::Claim.name(),
    Property::Quiesced.name(),
    Operator::HostFenced.name(),
    Operator::MigrationCancelled.name(),
    Operator::TwoWriters.name(),
];

/// The counters that `--shares` must exercise. Few other seeds have shares.
const SHARE_COUNTERS: [&str; 7] = [
    Fault::ShareDaemon.name(),
    Property::Replaced.name(),
    Property::Share.name(),
    Property::New.name(),
    Guest::Intruder.name(),
    Guest::ReplacedProbe.name(),
    Operator::ShareAssigned.name(),
];

/// The counters that `--full` must exercise.
const FULL_COUNTERS: [&str; 4] =
    [Guest::NoSpace.name(), Operator::Evicted.name(), Property::Full.name(), Property::Packed.name()];

#[derive(Clone, Copy, ValueEnum)]
enum BugsMode {
    /// Find every bug in its directed scenario
    All,
    /// Print how many seeds of each directed scenario reach and detect its bug
    Rates,
    /// Run the directed scenarios without their bugs, which must pass
    Off,
    /// Print a new seeds.txt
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
    /// Number of seeds to run [default: 200; with --bugs, a number for each bug that suits the mode]
    #[arg(long, value_name = "N", value_parser = parse_number)]
    seeds: Option<u64>,
    /// First seed [default: 1]. With --bugs all, this also ignores the seeds cached in seeds.txt
    #[arg(long, value_name = "SEED", value_parser = parse_number)]
    from: Option<u64>,
    /// Run only this seed
    #[arg(long, group = "mode", value_parser = parse_number)]
    seed: Option<u64>,
    /// Print each seed's step count and hashes of its trace and final state
    #[arg(long, group = "mode")]
    fingerprints: bool,
    /// Check that the simulator detects the seeded bugs
    #[arg(long = "bugs", group = "mode", value_name = "MODE")]
    bugs_mode: Option<BugsMode>,
    /// Enable one seeded bug (see --bugs list). With --bugs, check only this one
    #[arg(long, value_name = "NAME", value_parser = parse_bug)]
    bug: Option<Bug>,
    /// Run the directed scenario of this seeded bug instead of random ones. The bug stays off without --bug
    #[arg(long, value_name = "NAME", value_parser = parse_bug, conflicts_with_all = ["bugs_mode", "nodes", "focus", "shards"])]
    scenario: Option<Bug>,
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
    /// Publish the volumes to Kubernetes hosts, which fail over, migrate and freeze, in every scenario
    #[arg(long, group = "focus")]
    publications: bool,
    /// Make the volumes shares, whose daemons fail and whose servers the leader chooses, in every scenario
    #[arg(long, group = "focus")]
    shares: bool,
    /// Give one volume thousands of chunks in every scenario, and up to 1,440 rewind points in most
    #[arg(long, group = "focus")]
    large: bool,
    /// Cut the power of the whole cluster in every scenario, and leave one of its seven hosts off
    #[arg(long, group = "focus")]
    blackouts: bool,
    /// Let all drives ignore flushes, and cut their power, in every scenario
    #[arg(long, group = "focus")]
    rescues: bool,
    /// Let the guests mark blocks as lost in every scenario
    #[arg(long, group = "focus")]
    marks: bool,
    /// Run several shards per node in every scenario
    #[arg(long)]
    shards: bool,
    /// Run days of schedules, retention and lifecycle rules instead, with wrong clocks and metadata restores
    #[arg(long, conflicts_with_all = ["fingerprints", "bugs_mode", "bug", "scenario", "nodes", "focus", "shards", "watch"])]
    schedules: bool,
    /// Print the cost of each operation instead, and check how it grows. --seed selects one of the 12 clusters
    #[arg(long, conflicts_with_all = ["schedules", "seeds", "from", "fingerprints", "bugs_mode", "bug", "scenario", "nodes", "focus", "shards", "watch"])]
    costs: bool,
    /// Print the latencies and speeds of a site in simulated time instead. --seed selects one row, counted from 0
    #[arg(long, conflicts_with_all = ["costs", "schedules", "seeds", "from", "fingerprints", "bugs_mode", "bug", "scenario", "nodes", "focus", "shards", "watch", "steps"])]
    site: bool,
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
    #[command(flatten)]
    hardware: site::HardwareOptions,
}

impl Cli {
    /// Runs the selected mode. Each mode's method returns whether it succeeded.
    pub fn run(&self) -> ExitCode {
        simulator::run::catch_assertions();
        let passed = match (self.bugs_mode, self.seed) {
            _ if self.costs => self.run_costs(),
            _ if self.site => self.run_site(),
            _ if self.schedules => self.run_schedules(),
            (None, Some(seed)) => self.run_one(seed),
            (None, None) if self.fingerprints => self.fingerprints(),
            (None, None) => self.run_batch(),
            (Some(mode), _) => self.run_bugs(mode),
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
            (self.publications, Focus::Publications),
            (self.shares, Focus::Shares),
            (self.large, Focus::Large),
            (self.blackouts, Focus::Blackouts),
            (self.rescues, Focus::Rescues),
            (self.marks, Focus::Marks),
        ];
        flags.into_iter().find_map(|(set, focus)| set.then_some(focus)).unwrap_or_default()
    }
    fn options(&self) -> Options {
        Options {
            nodes: self.nodes.map(usize::from),
            focus: self.focus(),
            shards: self.shards,
            bug: self.bug,
            directed: self.scenario,
            steps: self.steps,
            fingerprint: self.fingerprints,
            watch: self.watch,
        }
    }
    fn replay_command(seed: u64, options: Options) -> String {
        let command = std::env::var("SIM_COMMAND").unwrap_or_else(|_| "sim".into());
        let scenario = options.directed.map(|b| format!(" --scenario {}", b.name())).unwrap_or_default();
        let bug = options.bug.map(|b| format!(" --bug {}", b.name())).unwrap_or_default();
        let nodes = options.nodes.map(|n| format!(" --nodes {n}")).unwrap_or_default();
        let focus = match options.focus {
            Focus::Any => "",
            Focus::Snapshots => " --snapshots",
            Focus::Clones => " --clones",
            Focus::Restores => " --restores",
            Focus::Full => " --full",
            Focus::Pools => " --pools",
            Focus::Publications => " --publications",
            Focus::Shares => " --shares",
            Focus::Large => " --large",
            Focus::Blackouts => " --blackouts",
            Focus::Rescues => " --rescues",
            Focus::Marks => " --marks",
        };
        let shards = if options.shards { " --shards" } else { "" };
        format!("{command} --seed {seed}{nodes}{focus}{shards}{scenario}{bug} --steps")
    }

    fn run_one(&self, seed: u64) -> bool {
        let outcome = simulator::run(seed, self.options());
        for line in outcome.counts.lines() {
            println!("{line}");
        }
        println!(
            "seed {seed}: {} steps, {} ms of virtual time, digest {:016x}",
            outcome.steps, outcome.millis, outcome.digest
        );
        self.report(&outcome)
    }

    /// Prints a seed's failure, if any, and returns whether the seed passed.
    fn report(&self, outcome: &Outcome) -> bool {
        let Some(f) = &outcome.failure else { return true };
        println!("seed {} FAILED after {} steps: {}: {}", outcome.seed, outcome.steps, f.property, f.detail);
        println!("  replay: {}", Cli::replay_command(outcome.seed, self.options()));
        false
    }

    /// Runs seeds on all threads; `each` receives every outcome and returns whether to continue.
    fn each_seed(&self, each: impl FnMut(Outcome) -> bool) {
        let options = self.options();
        self.in_parallel(self.seed_range(SEEDS_DEFAULT), |seed| simulator::run(seed, options), each);
    }

    /// Returns the seeds that --from and --seeds select.
    fn seed_range(&self, default_count: u64) -> Range<u64> {
        let from = self.from.unwrap_or(1);
        from..from + self.seeds.unwrap_or(default_count)
    }

    /// Calls `work` with each number on all threads; `each` receives every result and returns whether to continue.
    fn in_parallel<T: Send>(
        &self,
        numbers: Range<u64>,
        work: impl Fn(u64) -> T + Sync,
        mut each: impl FnMut(T) -> bool,
    ) {
        let next = AtomicU64::new(numbers.start);
        let stop = AtomicBool::new(false);
        let (sender, receiver) = mpsc::channel();
        std::thread::scope(|s| {
            let threads = self.threads.or_else(|| std::thread::available_parallelism().ok());
            for _ in 0..threads.map_or(2, NonZero::get) {
                let sender = sender.clone();
                let next = &next;
                let stop = &stop;
                let work = &work;
                s.spawn(move || {
                    while !stop.load(Ordering::Relaxed) {
                        let number = next.fetch_add(1, Ordering::Relaxed);
                        if number >= numbers.end || sender.send(work(number)).is_err() {
                            return;
                        }
                    }
                });
            }
            drop(sender);
            for result in &receiver {
                if !each(result) {
                    stop.store(true, Ordering::Relaxed);
                    break;
                }
            }
        });
    }

    fn run_batch(&self) -> bool {
        let start = Instant::now();
        let mut done = 0u64;
        let mut failed = 0u64;
        let mut counts = Counts::default();
        let mut steps = 0u64;
        let mut millis = 0u64;
        self.each_seed(|outcome| {
            done += 1;
            counts.add(&outcome.counts);
            steps += outcome.steps;
            millis += outcome.millis;
            if !self.report(&outcome) {
                failed += 1;
            }
            if done.is_multiple_of(100) {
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
        self.each_seed(|outcome| {
            outcomes.push(outcome);
            true
        });
        outcomes.sort_by_key(|outcome| outcome.seed);
        for Outcome { seed, steps, digest, final_state: (drives, metadata), .. } in &outcomes {
            println!(
                "seed {seed} steps {steps} trace {digest:016x} drives {drives:016x} metadata {metadata:016x}"
            );
        }
        outcomes.iter().all(|outcome| self.report(outcome))
    }

    fn check_coverage(&self, counts: &Counts, done: u64) -> bool {
        // Nearly every chunk of these scenarios leaves the promise.
        if self.rescues {
            let is_covered = done < COVERAGE_SEEDS || counts.rescues() > 0;
            if !is_covered {
                println!("FAILED: never exercised: a rescue");
            }
            return is_covered;
        }

        let beyond = counts.percent_beyond_promise();
        if beyond > BEYOND_PROMISE_PERCENT_MAX && done >= COVERAGE_SEEDS && self.scenario.is_none() {
            println!("FAILED: {beyond} % of the chunks left the promise");
            return false;
        }
        let mut zeroes = counts.zeroes();
        zeroes.retain(|z| PUBLICATION_COUNTERS.contains(z) == self.publications);
        zeroes.retain(|z| SHARE_COUNTERS.contains(z) == self.shares);
        zeroes.retain(|z| (*z == Operator::Aged.name()) == self.large);
        zeroes.retain(|z| (*z == Guest::Mark.name()) == self.marks);
        zeroes.retain(|z| BLACKOUT_COUNTERS.contains(z) == self.blackouts);
        // These scenarios exclude clones, so require only the event that they focus on.
        match self.focus() {
            Focus::Restores => zeroes.retain(|z| *z == Fault::MetadRestored.name()),
            Focus::Full => zeroes.retain(|z| FULL_COUNTERS.contains(z)),
            // Drives rarely fill up by chance, so only `--full` must see an eviction.
            _ => zeroes.retain(|z| *z != Operator::Evicted.name()),
        }
        if zeroes.is_empty() || done < COVERAGE_SEEDS || self.scenario.is_some() {
            return true;
        }
        println!("FAILED: never exercised: {}", zeroes.join("; "));
        false
    }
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
