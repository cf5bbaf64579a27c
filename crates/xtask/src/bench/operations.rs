//! `cargo xtask bench operations`: the latency of snapshots, clones and rollbacks of a large volume, and the
//! stall that its guest sees.
//!
//! Three drives and three Raft logs on one disk would measure that disk, which can pause for half a second by
//! itself. The cluster is therefore placed in `/dev/shm` if there is enough memory.

use super::latency::{Limits, timed};
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, prerequisites, qemu};
use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const SNAPSHOTS: u32 = 100;
/// The number of clones of each kind, and of rollbacks.
const REPETITIONS: u32 = 10;
const MAX_LATENCY: Duration = Duration::from_millis(50);
/// The limit for the 99th percentile of the guest's stalls.
const MAX_STALL: Duration = Duration::from_millis(20);
/// A stall is attributed to a command until this long after the command has returned.
const AFTERMATH: Duration = Duration::from_millis(50);
/// The time between the starts of two commands.
const INTERVAL: Duration = Duration::from_millis(200);
/// The guest's rate is limited so that three replicas of its writes fit into memory.
const GUEST_IOPS: u32 = 15_000;
const REQUIRED_MEMORY_KIB: u64 = 18 << 20;

/// A span of wall-clock time, given as the times since the Unix epoch that fio logs too.
type Window = (Duration, Duration);

pub fn run(gib: u64) -> Result<()> {
    prerequisites::require(&["fio", "qemu-io"])?;
    let storage = storage_dir();
    let mut limits = Limits::default();
    // After a snapshot every random write allocates an extent, so the drives need ample extra space.
    let builder = Host::optimized()?.cluster(3).drive_size(&format!("{}GiB", 2 * gib + 150));
    let cluster = builder.stored_in(&storage).sparse_zeroes().start()?;
    cluster.create_volume("v", &format!("{gib}GiB"))?;
    qemu::io(&cluster.uri("n1", "v"), &Vec::from_iter((0..gib).map(|at| format!("write -z {at}G 1G"))))?;
    println!("The volume has {gib} GiB in use. The drives are in {}.", storage.display());

    measure_under_guest(&cluster, gib, &mut limits)?;

    cluster.wait("v", "detached")?;
    // Let the writeback of the guest's data subside.
    sleep(Duration::from_secs(5));
    let mut clones = Vec::new();
    let mut rollbacks = Vec::new();
    for number in 0..REPETITIONS {
        // Both commands return once the new branch exists on all its drives.
        clones.push(timed(|| cluster.ctl(&format!("volume clone v@s0 copy{number}")))?);
        rollbacks.push(timed(|| cluster.ctl("volume rollback v@s1 --yes"))?);
    }
    limits.check("slowest clone of a snapshot", summarize("clone of a snapshot", clones).max, MAX_LATENCY);
    limits.check("slowest rollback", summarize("rollback", rollbacks).max, MAX_LATENCY);
    cluster.destroy()?;
    limits.finish()
}

fn storage_dir() -> PathBuf {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let available = meminfo.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    let available_kib = available.and_then(|value| value.split_whitespace().next()?.parse().ok());
    let memory = Path::new("/dev/shm");
    if memory.is_dir() && available_kib >= Some(REQUIRED_MEMORY_KIB) {
        memory.into()
    } else {
        std::env::temp_dir()
    }
}

fn measure_under_guest(cluster: &Cluster, gib: u64, limits: &mut Limits) -> Result<()> {
    let options = format!(
        "--rw=randwrite --bs=4k --iodepth=32 --size={gib}g --rate_iops={GUEST_IOPS} --time_based \
         --runtime=3600 --randrepeat=0 --norandommap --write_lat_log=guest --log_unix_epoch=1 --log_avg_msec=0"
    );
    let guest = cluster.fio("n1", "v", &options)?;
    sleep(Duration::from_secs(3));
    let mut windows = Vec::new();
    let snapshots = repeat(cluster, "snapshot create v@s", SNAPSHOTS, &mut windows)?;
    let clones = repeat(cluster, "volume clone v live", REPETITIONS, &mut windows)?;
    guest.stop()?;

    limits.check("slowest snapshot", summarize("snapshot", snapshots).max, MAX_LATENCY);
    limits.check(
        "slowest clone of the attached volume",
        summarize("clone of the volume", clones).max,
        MAX_LATENCY,
    );

    let pauses = logged_write_pauses(cluster)?;
    // The log is rate-limited and may omit some.
    ensure!(pauses.len() * 10 >= windows.len() * 8, "blockd logged only {} snapshots", pauses.len());
    summarize("writes paused by the session", pauses);

    let completions = completion_times(&cluster.path("guest_lat.1.log"))?;
    let stalls =
        |shift| Vec::from_iter(windows.iter().map(|w| longest_gap(&completions, (w.0 + shift, w.1 + shift))));
    // The same windows, shifted to lie between the commands, show the stalls that the machine causes by
    // itself.
    summarize("stall between commands", stalls(INTERVAL / 2));
    limits.check(
        "p99 of the guest's stall",
        summarize("stall around a command", stalls(Duration::ZERO)).p99,
        MAX_STALL,
    );
    Ok(())
}

/// Runs `command` with the numbers below `count` appended. Returns the latencies, and adds the times in which
/// the guest may have been affected to `windows`.
fn repeat(cluster: &Cluster, command: &str, count: u32, windows: &mut Vec<Window>) -> Result<Vec<Duration>> {
    let mut latencies = Vec::new();
    for number in 0..count {
        let start = SystemTime::now().duration_since(UNIX_EPOCH)?;
        let latency = timed(|| cluster.ctl(&format!("{command}{number}")))?;
        windows.push((start, start + latency + AFTERMATH));
        latencies.push(latency);
        sleep(INTERVAL.saturating_sub(latency));
    }
    Ok(latencies)
}

/// Reads the sorted completion times from fio's latency log.
fn completion_times(log: &Path) -> Result<Vec<Duration>> {
    let text = fs::read_to_string(log).with_context(|| format!("cannot read {}", log.display()))?;
    let millis = text.lines().filter_map(|line| line.split(',').next()?.trim().parse().ok());
    let mut times = Vec::from_iter(millis.map(Duration::from_millis));
    times.sort_unstable();
    ensure!(times.len() >= 1000, "fio logged only {} completions", times.len());
    Ok(times)
}

/// Returns how long the session paused the guest's writes for each snapshot, according to blockd's log.
fn logged_write_pauses(cluster: &Cluster) -> Result<Vec<Duration>> {
    let log = fs::read_to_string(cluster.dir().join("n1/log"))?;
    let parse = |line: &str| {
        let micros =
            line.split_whitespace().find_map(|field| field.strip_prefix("duration_us=")?.parse().ok());
        micros.map(Duration::from_micros).with_context(|| format!("no duration in the log line: {line}"))
    };
    log.lines().filter(|line| line.contains("writes paused for a snapshot")).map(parse).collect()
}

/// Returns the longest gap between two of the sorted `completions` that overlaps the window.
fn longest_gap(completions: &[Duration], (start, end): Window) -> Duration {
    let first = completions.partition_point(|time| *time < start).saturating_sub(1);
    let last = (completions.partition_point(|time| *time <= end) + 1).min(completions.len());
    completions[first..last].windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}

#[derive(PartialEq, Eq, Debug)]
struct Percentiles {
    p50: Duration,
    p99: Duration,
    max: Duration,
}

/// Prints and returns the nearest-rank percentiles of `samples`, which must not be empty.
fn summarize(name: &str, mut samples: Vec<Duration>) -> Percentiles {
    samples.sort_unstable();
    let [p50, p99, max] = [50, 99, 100].map(|percent| samples[(samples.len() * percent).div_ceil(100) - 1]);
    println!("{name} ({} samples): median {p50:.1?}, p99 {p99:.1?}, maximum {max:.1?}", samples.len());
    Percentiles { p50, p99, max }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn gap_counts_if_it_overlaps_the_window() {
        let completions = [0, 1, 2, 30, 31, 32, 80].map(ms);
        assert_eq!(longest_gap(&completions, (ms(10), ms(20))), ms(28));
        assert_eq!(
            longest_gap(&completions, (ms(30), ms(32))),
            ms(48),
            "a gap that starts in the window counts"
        );
        assert_eq!(longest_gap(&completions, (ms(31), ms(31))), ms(1), "a gap that starts after it does not");
        assert_eq!(longest_gap(&[1, 2, 3, 4].map(ms), (ms(2), ms(3))), ms(1));
    }

    #[test]
    fn percentiles_use_the_nearest_rank() {
        assert_eq!(
            summarize("few", [3, 1, 2].map(ms).into()),
            Percentiles { p50: ms(2), p99: ms(3), max: ms(3) }
        );
        let many = (1..=200).rev().map(ms).collect();
        assert_eq!(summarize("many", many), Percentiles { p50: ms(100), p99: ms(198), max: ms(200) });
    }
}
