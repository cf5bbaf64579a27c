//! One run: a cluster, guests, faults; healing; everything read once more; the verdict.

use crate::bank::Bank;
use crate::chance::Chance;
use crate::cluster::{Access, Cluster};
use crate::files::{self, Files};
use crate::guest::{CHUNK, CHUNKS, Guest, Pattern};
use crate::history::{History, micros};
use crate::nemesis::{Nemesis, Seen};
use crate::network::Network;
use crate::operator::{self, Operator};
use crate::report::Report;
use crate::seat::{Chair, Seat};
use crate::verdict::{Verdict, judge};
use crate::{FOUND, Options, full, history, plan};
use anyhow::{Context, Result};
use oracle::VolumeNumber;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::Scope;
use std::time::{Duration, Instant};

/// Judged by the oracle, by their numbers in the history.
pub const VOLUMES: [&str; 2] = ["registers", "log"];
/// Judge themselves.
const BANK: usize = 2;
const FILES: usize = 3;
const ALL: [&str; 4] = [VOLUMES[0], VOLUMES[1], "bank", "files"];

/// In so long a run, milliseconds, all of this happens, or it shows less than it claims.
const LONG: u64 = 300_000;
const NEVER_MISSING: [&str; 9] = [
    "power cuts",
    "pages lost or torn by them",
    "requests without space",
    "blocks rotted under load",
    "rot noticed",
    "snapshots judged",
    "transfers",
    "file systems checked",
    "commands",
];

/// Who was served in fewer of a hundred seconds had nothing to be judged by.
const SERVED: u64 = 25;
/// Once faults have stopped everything must have come to rest by then.
const HEALED: Duration = Duration::from_secs(60);
/// blockctl's code of "the session is on another node".
const ELSEWHERE: &str = "E1215";
/// Guests go on for so long after that.
const AFTER: Duration = Duration::from_secs(2);
const LOOK: Duration = Duration::from_millis(100);
/// No guest goes on longer than that after the end.
const MARGIN: Duration = Duration::from_secs(300);

/// What all guests share.
struct Scene<'a> {
    options: &'a Options,
    access: Access,
    history: History,
    start: Instant,
    /// By volume.
    seats: Vec<Seat>,
    /// Faults are over: the operator rests.
    quiet: AtomicBool,
    stop: AtomicBool,
}

pub fn run(options: &Options, dir: &Path) -> Result<u8> {
    let binaries = options.binaries.as_deref().context("--binaries")?;
    let out = options.out.as_deref().context("--out")?;
    eprintln!("seed {}: {} nodes, faults for {} s", options.seed, options.nodes, options.length_ms() / 1_000);
    let mut network = Network::new(options.nodes)?;
    let mut cluster = Cluster::new(binaries, dir, options.nodes)?;
    let scene = Scene::new(options, cluster.access.clone())?;
    let mut nemesis = Nemesis {
        cluster: &mut cluster,
        network: &mut network,
        seats: &scene.seats,
        volumes: &ALL,
        history: &scene.history,
        threshold: full::Threshold::new(scene.access.clone()),
        start: scene.start,
        chance: scene.chance(9),
        rotting: None,
        seen: Vec::new(),
        fallen: Vec::new(),
    };
    let plan = plan::plan(options.seed, options.nodes, options.length_ms());
    let attacked = std::thread::scope(|s| {
        scene.guests(s, dir);
        let attacked = nemesis.run(&plan);
        scene.quiet.store(true, Ordering::Relaxed);
        scene.history.is_calm();
        scene.served();
        scene.rest();
        scene.stop.store(true, Ordering::Relaxed);
        attacked
    });
    let (seen, mut fallen) = (nemesis.seen, nemesis.fallen);
    let length = micros(scene.start);
    scene.read_all()?;
    fallen.extend(operator::works(&scene.access));
    fallen.extend(cluster.fallen()?);
    if options.length_ms() >= LONG {
        let done = scene.history.done();
        fallen.extend(
            NEVER_MISSING
                .iter()
                .filter(|w| !done.contains_key(*w))
                .map(|w| format!("no {w} in all that time")),
        );
    }
    fallen.into_iter().for_each(|what| scene.history.found(what));
    cluster.keep_logs(&out.join("logs"))?;
    attacked?;
    let verdict = scene.conclude(out, &seen, length)?;
    eprintln!("report.html, history.jsonl, faults.jsonl and logs are in {}", out.display());
    Ok(tell(&verdict))
}

/// Prints it; the exit code.
pub fn tell(verdict: &Verdict) -> u8 {
    let c = verdict.counts;
    println!(
        "{} answers judged, {} blocks of snapshots, {} flushes, {} undecided",
        c.linearizable, c.cuts, c.flushes, verdict.undecided
    );
    for f in &verdict.findings {
        println!("{:9.3} s  {}", Duration::from_micros(f.us).as_secs_f64(), f.what);
    }
    if verdict.valid() {
        println!("valid");
        return 0;
    }
    println!("INVALID: {} findings", verdict.found);
    FOUND
}

impl<'a> Scene<'a> {
    /// With the volumes made.
    fn new(options: &'a Options, access: Access) -> Result<Scene<'a>> {
        for (i, name) in ALL.iter().enumerate() {
            let size = if i == FILES { files::SIZE } else { CHUNK * CHUNKS };
            let (size, chunk) = (size.to_string(), CHUNK.to_string());
            access.ctl(&["volume", "create", name, "--size", &size, "--chunk-size", &chunk])?;
            access.ctl(&["volume", "wait", name])?;
        }
        full::ballast(&access).context("ballast")?;
        let start = Instant::now();
        let seat = |i: u64| Seat::new(options.nodes, start, Chance::new(options.seed, 100 + i));
        Ok(Scene {
            options,
            access,
            history: History::new(start),
            start,
            seats: (0..).map(seat).take(ALL.len()).collect(),
            quiet: AtomicBool::new(false),
            stop: AtomicBool::new(false),
        })
    }

    fn chair<'s>(&'s self, volume: usize, guest: u32, stop: &'s AtomicBool) -> Chair<'s> {
        // Twice: the plan waits while a drive rots.
        let until = self.start + 2 * Duration::from_millis(self.options.length_ms()) + MARGIN;
        Chair { seat: &self.seats[volume], guest, volume: ALL[volume], access: &self.access, stop, until }
    }

    fn guest<'s>(&'s self, volume: usize, guest: u32, pattern: Pattern, stop: &'s AtomicBool) -> Guest<'s> {
        let log = volume == 1;
        Guest {
            chair: self.chair(volume, guest, stop),
            workload: ALL[volume],
            number: VolumeNumber(u32::try_from(volume).expect("a few volumes")),
            run: self.options.seed,
            pattern,
            depth: if log { 8 } else { 2 },
            think: Duration::from_millis(if log { 10 } else { 20 }),
            chance: self.chance(u64::from(guest)),
            history: &self.history,
        }
    }

    fn chance(&self, part: u64) -> Chance {
        Chance::new(self.options.seed, 1_000 + part)
    }

    fn guests<'s>(&'s self, scope: &'s Scope<'s, '_>, dir: &Path) {
        for guest in 0..4 {
            let guest = self.guest(0, guest, Pattern::Registers, &self.stop);
            scope.spawn(move || guest.run());
        }
        let log = self.guest(1, 4, Pattern::Log { next: 0 }, &self.stop);
        scope.spawn(move || log.run());
        let bank = Bank::new(self.chair(BANK, 5, &self.stop), &self.history, self.chance(5));
        scope.spawn(move || bank.run());
        let files = Files {
            chair: self.chair(FILES, 6, &self.stop),
            last: &self.stop,
            history: &self.history,
            chance: self.chance(6),
            dir: dir.join("files"),
        };
        match files::missing() {
            Some(why) => eprintln!("SKIPPED: {why}"),
            None => drop(scope.spawn(move || files.run())),
        }
        let operator = Operator {
            access: &self.access,
            history: &self.history,
            chance: self.chance(7),
            run: self.options.seed,
            stop: &self.quiet,
            made: 0,
            volumes: Vec::new(),
            drained: None,
        };
        scope.spawn(move || operator.run());
    }

    /// A cluster that does nothing does nothing wrong.
    fn served(&self) {
        for name in ALL.iter().filter(|n| **n != ALL[FILES]) {
            let percent = self.history.served_percent(name);
            eprintln!("{name}: served in {percent} % of all seconds");
            if self.options.length_ms() >= LONG && percent < SERVED {
                self.history.found(format!("{name} was served in {percent} % of all seconds only"));
            }
        }
    }

    /// Waits until every guest is served again and everything is whole. What is not by then is stuck.
    fn rest(&self) {
        let healed = Instant::now();
        let secs = HEALED.as_secs();
        for name in ALL.iter().filter(|n| **n != ALL[FILES] || files::missing().is_none()) {
            while !self.history.alive_since(name, healed) && healed.elapsed() < HEALED {
                std::thread::sleep(LOOK);
            }
            if !self.history.alive_since(name, healed) {
                self.history.found(format!("{name}: no answer within {secs} s after the last fault"));
            }
        }
        for (name, seat) in ALL.iter().zip(&self.seats) {
            let left = HEALED.saturating_sub(healed.elapsed()).as_secs().max(1).to_string();
            if let Err(e) = self.access.ctl(&["volume", "wait", name, "--timeout", &left]) {
                self.history.found(format!("{name} is not whole {secs} s after the last fault: {e:#}"));
                continue;
            }
            if let Err(e) = self.verify(name, seat, healed + HEALED) {
                self.history.found(format!("{name}: its replicas differ: {e:#}"));
            }
        }
        eprintln!("at rest {:.1} s after the last fault", healed.elapsed().as_secs_f64());
        std::thread::sleep(AFTER);
    }

    /// Beside its guests, who may be on their way to another node yet.
    fn verify(&self, name: &str, seat: &Seat, until: Instant) -> Result<()> {
        loop {
            let socket = self.access.admin_socket(seat.now().node).display().to_string();
            match self.access.ctl(&["volume", "verify", name, "--socket", &socket]) {
                Err(e) if e.to_string().contains(ELSEWHERE) && Instant::now() < until => {
                    std::thread::sleep(LOOK)
                }
                done => return done.map(drop),
            }
        }
    }

    /// One drive rots, and everything that was ever written is read once more, by other clients beside it.
    fn read_all(&self) -> Result<()> {
        let mut chance = self.chance(8);
        let node = chance.pick(&self.access.holders(VOLUMES[0])?);
        self.history.did("blocks rotted", self.access.rot(node, &mut chance)?);
        for (volume, name) in VOLUMES.iter().enumerate() {
            let seat = &self.seats[volume];
            seat.go(seat.now(), Some(node));
            let pattern = if volume == 0 { Pattern::Registers } else { Pattern::Log { next: 0 } };
            let stop = AtomicBool::new(false);
            let mut guest = self.guest(volume, 99, Pattern::Everything { left: pattern.spans() }, &stop);
            guest.think = Duration::ZERO;
            guest.chair.until = Instant::now() + HEALED;
            guest.run();
            if !stop.load(Ordering::Relaxed) {
                self.history.found(format!("{name} cannot be read at the end, for {} s", HEALED.as_secs()));
            }
        }
        let noticed = self.access.bad_blocks(node);
        if noticed > 0 {
            self.history.did("rot noticed", noticed);
        }
        Ok(())
    }

    /// Judges, and writes everything down.
    fn conclude(&self, out: &Path, seen: &[Seen], length: u64) -> Result<Verdict> {
        let lines = self.history.take();
        history::write(&out.join("history.jsonl"), &lines)?;
        history::write(&out.join("faults.jsonl"), seen)?;
        let mut verdict = judge(&lines, &VOLUMES);
        self.history.findings().into_iter().for_each(|f| verdict.add(f.us, f.what));
        let moves: Vec<_> = self.seats.iter().take(VOLUMES.len()).map(Seat::moves).collect();
        let report = Report {
            seed: self.options.seed,
            nodes: self.options.nodes,
            length,
            volumes: &VOLUMES,
            lines: &lines,
            seen,
            moves: &moves,
            verdict: &verdict,
            done: &self.history.done(),
        };
        std::fs::write(out.join("report.html"), report.page())?;
        Ok(verdict)
    }
}
