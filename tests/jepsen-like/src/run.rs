//! One test run: sets up the cluster, runs the workloads under faults, waits for recovery, reads everything
//! back, and reports the verdict.

use crate::cluster::{Cluster, ClusterHandle};
use crate::faults::full;
use crate::faults::nemesis::{ExecutedFault, Nemesis};
use crate::faults::network::Network;
use crate::faults::schedule::{self, LONG_RUN_MS};
use crate::history::{self, History};
use crate::options::{EXIT_ANOMALY, Options, skip};
use crate::rng::Rng;
use crate::verdict::{Verdict, check_history};
use crate::workload::attachment::{Attachment, Connector};
use crate::workload::bank::Bank;
use crate::workload::files::{self, Files};
use crate::workload::guest::{CHUNK, CHUNKS, Guest, Pattern};
use crate::workload::operator::{self, Operator};
use anyhow::{Context, Result};
use history_checker::VolumeNumber;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::Scope;
use std::time::{Duration, Instant};

/// The volumes whose history is checked, indexed by their number in the history.
pub const VOLUMES: [&str; 2] = ["registers", "log"];
/// Indexes in `ALL_VOLUMES` of the workloads that check their own results.
const BANK: usize = 2;
const FILES: usize = 3;
const ALL_VOLUMES: [&str; 4] = [VOLUMES[0], VOLUMES[1], "bank", "files"];

/// The activities that a run of at least [`LONG_RUN_MS`] must exercise.
const REQUIRED_ACTIVITY: [&str; 9] = [
    "power cuts",
    "pages lost or torn",
    "out-of-space errors",
    "blocks corrupted under load",
    "bad blocks detected",
    "snapshots checked",
    "transfers",
    "file systems checked",
    "commands",
];

/// In a long run, each workload must make progress in at least this percentage of the seconds.
const SERVED_PERCENT_MIN: u64 = 25;
/// The time allowed for recovery after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The guests keep running for this long after recovery.
const COOLDOWN: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The margin added to the guests' deadline.
const MARGIN: Duration = Duration::from_secs(300);

/// The state that all workloads share.
struct TestRun<'a> {
    options: &'a Options,
    handle: ClusterHandle,
    history: History,
    start: Instant,
    /// The attachment of each volume, in the order of `ALL_VOLUMES`.
    attachments: Vec<Attachment>,
    /// Set when the faults have ended, which stops the operator.
    faults_ended: AtomicBool,
    stop: AtomicBool,
}

pub fn run(options: &Options, dir: &Path) -> Result<u8> {
    let binaries = options.binaries.as_deref().context("--binaries")?;
    let out = options.out.as_deref().context("--out")?;
    eprintln!("seed {}: {} nodes, faults for {} s", options.seed, options.nodes, options.length_ms() / 1_000);
    let mut network = Network::new(options.nodes)?;
    let mut cluster = Cluster::new(binaries, dir, options)?;
    let test = TestRun::new(options, cluster.handle.clone())?;
    let mut nemesis = Nemesis {
        cluster: &mut cluster,
        network: &mut network,
        attachments: &test.attachments,
        volumes: &ALL_VOLUMES,
        history: &test.history,
        threshold: full::Threshold::new(test.handle.clone()),
        start: test.start,
        is_long_run: options.length_ms() >= LONG_RUN_MS,
        rng: test.rng(9),
        corrupted_node: None,
        executed: Vec::new(),
        unexpected_exits: Vec::new(),
    };
    let schedule = schedule::schedule(options.seed, options.nodes, options.length_ms());
    let result = std::thread::scope(|s| {
        test.guests(s, dir);
        let result = nemesis.run(&schedule);
        test.faults_ended.store(true, Ordering::Relaxed);
        test.history.mark_faults_ended();
        test.check_progress();
        test.await_recovery();
        test.stop.store(true, Ordering::Relaxed);
        result
    });
    let executed = nemesis.executed;
    let mut anomalies = nemesis.unexpected_exits;
    test.read_all()?;
    anomalies.extend(operator::check_commands(&test.handle));
    anomalies.extend(cluster.unexpected_exits()?);
    if options.length_ms() >= LONG_RUN_MS {
        let done = test.history.counters();
        anomalies.extend(
            REQUIRED_ACTIVITY
                .iter()
                .filter(|w| !done.contains_key(*w))
                .map(|w| format!("the run never exercised: {w}")),
        );
    }
    anomalies.into_iter().for_each(|description| test.history.anomaly(description));
    cluster.keep_logs(&out.join("logs"))?;
    result?;
    let verdict = test.conclude(out, &executed)?;
    for (activity, count) in test.history.counters() {
        eprintln!("{activity}: {count}");
    }
    eprintln!("the history, the faults and the logs are in {}", out.display());
    Ok(print_verdict(&verdict))
}

/// Prints the verdict and returns the exit code.
pub fn print_verdict(verdict: &Verdict) -> u8 {
    let c = verdict.counts;
    println!(
        "{} results checked, {} blocks of snapshots, {} flushes, {} undecided",
        c.linearizable, c.snapshot_values, c.flushes, verdict.undecided
    );
    for f in &verdict.findings {
        println!("{:9.3} s  {}", Duration::from_micros(f.us).as_secs_f64(), f.description);
    }
    if verdict.valid() {
        println!("valid");
        return 0;
    }
    println!("INVALID: {} findings", verdict.found);
    EXIT_ANOMALY
}

impl<'a> TestRun<'a> {
    /// Creates the volumes and the ballast.
    fn new(options: &'a Options, handle: ClusterHandle) -> Result<TestRun<'a>> {
        for (i, name) in ALL_VOLUMES.iter().enumerate() {
            let size = if i == FILES { files::SIZE } else { CHUNK * CHUNKS };
            let size = size.to_string();
            let chunk = CHUNK.to_string();
            handle.ctl(&["volume", "create", name, "--size", &size, "--chunk-size", &chunk])?;
            handle.ctl(&["volume", "wait", name])?;
        }
        full::ballast(&handle).context("ballast")?;
        let start = Instant::now();
        let attachment = |i: u64| Attachment::new(options.nodes, start, Rng::new(options.seed, 100 + i));
        Ok(TestRun {
            options,
            handle,
            history: History::new(start),
            start,
            attachments: (0..).map(attachment).take(ALL_VOLUMES.len()).collect(),
            faults_ended: AtomicBool::new(false),
            stop: AtomicBool::new(false),
        })
    }

    fn connector<'s>(&'s self, volume: usize, guest: u32, stop: &'s AtomicBool) -> Connector<'s> {
        // Allow twice the scheduled duration, because the schedule pauses during corruption faults.
        let until = self.start + 2 * Duration::from_millis(self.options.length_ms()) + MARGIN;
        Connector {
            attachment: &self.attachments[volume],
            guest,
            volume: ALL_VOLUMES[volume],
            handle: &self.handle,
            stop,
            until,
        }
    }

    fn guest<'s>(&'s self, volume: usize, guest: u32, pattern: Pattern, stop: &'s AtomicBool) -> Guest<'s> {
        let log = volume == 1;
        Guest {
            connector: self.connector(volume, guest, stop),
            workload: ALL_VOLUMES[volume],
            number: VolumeNumber(u32::try_from(volume).expect("the volume index fits in u32")),
            run: self.options.seed,
            pattern,
            depth: if log { 8 } else { 2 },
            think: Duration::from_millis(if log { 10 } else { 20 }),
            rng: self.rng(u64::from(guest)),
            history: &self.history,
        }
    }

    fn rng(&self, part: u64) -> Rng {
        Rng::new(self.options.seed, 1_000 + part)
    }

    fn guests<'s>(&'s self, scope: &'s Scope<'s, '_>, dir: &Path) {
        for guest in 0..4 {
            let guest = self.guest(0, guest, Pattern::Registers, &self.stop);
            scope.spawn(move || guest.run());
        }
        let log = self.guest(1, 4, Pattern::Log { next: 0 }, &self.stop);
        scope.spawn(move || log.run());
        let bank = Bank::new(self.connector(BANK, 5, &self.stop), &self.history, self.rng(5));
        scope.spawn(move || bank.run());
        let files = Files {
            connector: self.connector(FILES, 6, &self.stop),
            last: &self.stop,
            history: &self.history,
            rng: self.rng(6),
            dir: dir.join("files"),
        };
        match files::missing() {
            Some(why) => skip(why),
            None => drop(scope.spawn(move || files.run())),
        }
        let operator = Operator {
            handle: &self.handle,
            history: &self.history,
            rng: self.rng(7),
            run: self.options.seed,
            stop: &self.faults_ended,
            names_used: 0,
            volumes: Vec::new(),
            drained: None,
        };
        scope.spawn(move || operator.run());
    }

    /// Checks that the workloads made progress, since an unavailable cluster would pass every consistency
    /// check.
    fn check_progress(&self) {
        for name in ALL_VOLUMES.iter().filter(|n| **n != ALL_VOLUMES[FILES]) {
            let percent = self.history.served_percent(name);
            eprintln!("{name}: served in {percent} % of all seconds");
            if self.options.length_ms() >= LONG_RUN_MS && percent < SERVED_PERCENT_MIN {
                self.history.anomaly(format!("{name} was served in only {percent} % of all seconds"));
            }
        }
    }

    /// Waits until every workload is served and every volume is healthy, and verifies the replicas.
    fn await_recovery(&self) {
        let healed = Instant::now();
        let secs = RECOVERY_TIMEOUT.as_secs();
        for name in ALL_VOLUMES.iter().filter(|n| **n != ALL_VOLUMES[FILES] || files::missing().is_none()) {
            while !self.history.alive_since(name, healed) && healed.elapsed() < RECOVERY_TIMEOUT {
                std::thread::sleep(POLL_INTERVAL);
            }
            if !self.history.alive_since(name, healed) {
                self.history
                    .anomaly(format!("{name}: no request succeeded within {secs} s after the last fault"));
            }
        }
        for name in ALL_VOLUMES {
            let left = RECOVERY_TIMEOUT.saturating_sub(healed.elapsed()).as_secs().max(1).to_string();
            if let Err(e) = self.handle.ctl(&["volume", "wait", name, "--timeout", &left]) {
                self.history.anomaly(format!("{name} is not healthy {secs} s after the last fault: {e:#}"));
                continue;
            }
            if let Err(e) = self.handle.ctl(&["volume", "verify", name]) {
                self.history.anomaly(format!("{name}: its replicas differ: {e:#}"));
            }
        }
        eprintln!("recovered {:.1} s after the last fault", healed.elapsed().as_secs_f64());
        std::thread::sleep(COOLDOWN);
    }

    /// Corrupts one drive, and then reads all registers and the whole log through that drive's node.
    fn read_all(&self) -> Result<()> {
        let mut rng = self.rng(8);
        let node = rng.pick(&self.handle.holders(VOLUMES[0])?);
        self.history.count("blocks corrupted", self.handle.corrupt(node, &mut rng)?);
        for (volume, name) in VOLUMES.iter().enumerate() {
            let attachment = &self.attachments[volume];
            attachment.move_guests(attachment.current(), Some(node));
            let pattern = if volume == 0 { Pattern::Registers } else { Pattern::Log { next: 0 } };
            let stop = AtomicBool::new(false);
            let mut guest = self.guest(volume, 99, Pattern::Everything { remaining: pattern.spans() }, &stop);
            guest.think = Duration::ZERO;
            guest.connector.until = Instant::now() + RECOVERY_TIMEOUT;
            guest.run();
            if !stop.load(Ordering::Relaxed) {
                self.history.anomaly(format!(
                    "{name} could not be read back within {} s",
                    RECOVERY_TIMEOUT.as_secs()
                ));
            }
        }
        let noticed = self.handle.bad_blocks(node);
        if noticed > 0 {
            self.history.count("bad blocks detected", noticed);
        }
        Ok(())
    }

    /// Checks the history and writes the result files.
    fn conclude(&self, out: &Path, executed: &[ExecutedFault]) -> Result<Verdict> {
        let lines = self.history.take();
        history::write(&out.join("history.jsonl"), &lines)?;
        history::write(&out.join("faults.jsonl"), executed)?;
        for (name, attachment) in VOLUMES.iter().zip(&self.attachments) {
            history::write(&out.join(format!("moves-{name}.jsonl")), &attachment.moves())?;
        }
        let mut verdict = check_history(&lines, &VOLUMES);
        self.history.findings().into_iter().for_each(|f| verdict.add(f.us, f.description));
        Ok(verdict)
    }
}
