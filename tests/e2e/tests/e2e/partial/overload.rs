//! All hosts are short of CPU time, and their hardware is sound.

use super::blame;
use super::hosts::{HOSTS, Hosts, Part};
use super::observers::{Administrator, RunningGuest};
use super::scenario::in_sandbox;
use anyhow::{Context, Result, ensure};
use e2e::{Json, Run};
use std::collections::BTreeSet;
use std::process::Command;
use std::time::{Duration, Instant};

const MINUTES_VARIABLE: &str = "BLOCKD_OVERLOAD_MINUTES";
const DEFAULT_MINUTES: u64 = 2;
/// The numbers of busy processes per core, which take turns. A changing load misleads averages more than an even one.
const LOADS: [usize; 3] = [32, 4, 16];
const TURN: Duration = Duration::from_secs(40);

#[test]
#[ignore = "takes all cores for minutes; needs root"]
fn cpu_overload_blames_no_hardware() -> Result<()> {
    let minutes = std::env::var(MINUTES_VARIABLE).map_or(Ok(DEFAULT_MINUTES), |text| text.parse::<u64>());
    let minutes = minutes.context(MINUTES_VARIABLE)?;
    // `cargo xtask verify` would end a much longer test.
    ensure!((1..=120).contains(&minutes), "{MINUTES_VARIABLE} is {minutes}; choose from 1 to 120");
    in_sandbox(Part::Cpu, |hosts| run(hosts, Duration::from_secs(60 * minutes)))
}

fn run(hosts: &'static Hosts, duration: Duration) -> Result<()> {
    let guests =
        HOSTS.into_iter().map(|host| RunningGuest::start(hosts, host)).collect::<Result<Vec<_>>>()?;
    let administrator = Administrator::start(hosts, HOSTS.to_vec())?;
    let cores = std::thread::available_parallelism()?.get();
    let mut problems = BTreeSet::new();
    let mut examinations = 0;
    let started = Instant::now();
    for load in LOADS.into_iter().cycle().take_while(|_| started.elapsed() < duration) {
        let spin = |_| Command::new("sh").args(["-c", "while :; do :; done"]).start_uncaptured();
        let _busy = (0..load * cores).map(spin).collect::<Result<Vec<_>>>()?;
        std::thread::sleep(TURN);
        match examine(hosts, &mut problems) {
            Ok(()) => examinations += 1,
            Err(error) => println!("The examination has failed: {error:#}"),
        }
    }
    ensure!(examinations > 0, "the cluster could not be examined during the overload");
    hosts.wait_until_healthy()?;
    guests.into_iter().try_for_each(|guest| guest.finish(hosts))?;

    problems.extend(administrator.reports()?.problems.iter().cloned());
    println!("Result: the status, the alerts and {examinations} runs of doctor have reported {problems:#?}");
    problems.retain(|line| !blame::blamed_parts(line).is_empty());
    ensure!(problems.is_empty(), "sound hardware was blamed: {problems:#?}");
    Ok(())
}

/// Adds the findings of `doctor`, and the drives that placement treats as slow.
fn examine(hosts: &Hosts, problems: &mut BTreeSet<String>) -> Result<()> {
    for finding in hosts.command(HOSTS[0], "doctor").outcome()?.json()?.list("findings")? {
        problems.insert(blame::line(finding, "summary")?);
    }
    for drive in hosts.json(HOSTS[0], "drive list")?.list("drives")? {
        if drive["slow_flushes"] == true {
            problems
                .insert(format!("DRIVE_SLOW: drive list shows slow flushes on {}", drive.string("node")?));
        }
    }
    Ok(())
}
