//! Runs `qemu-img bench`, which drives QEMU's block layer as a virtual machine's disk does, with 4 KiB requests.

use crate::bench::scenario::Job;
use anyhow::{Context, Result};
use e2e::fio::Stats;
use std::time::Duration;

/// The distance between consecutive requests in blocks, because qemu-img has no random offsets. It is odd, so that
/// the requests visit every block of a volume whose size is a power of two.
const STEP_BLOCKS: u64 = 10_007;

/// Returns the number of requests that take about as long as the job, because qemu-img accepts no duration.
pub fn calibrate(job: &Job, qemu_img: impl FnOnce(&str) -> Result<String>) -> Result<u64> {
    let trial = run(job, 200 + 50 * job.depth as u64, qemu_img)?;
    Ok(trial.ios * job.secs * 1_000_000 / u64::try_from(trial.runtime.as_micros())?.max(1) + 1)
}

/// `qemu_img` runs the program with the given arguments and the target.
pub fn run(job: &Job, requests: u64, qemu_img: impl FnOnce(&str) -> Result<String>) -> Result<Stats> {
    let depth = job.depth;
    let step = STEP_BLOCKS * 4096;
    let write = if job.rw == "randwrite" { "-w --pattern=90" } else { "" };
    // These are the cache mode and the I/O interface that Proxmox VE uses by default.
    let output = qemu_img(&format!(
        "bench -f raw -t none -i io_uring -s 4k -S {step} -d {depth} -c {requests} {write}"
    ))?;
    let secs =
        output.lines().find_map(|line| line.strip_prefix("Run completed in ")?.strip_suffix(" seconds."));
    let secs: f64 = secs.with_context(|| format!("qemu-img printed no duration: {output}"))?.parse()?;
    let iops = requests as f64 / secs;
    let runtime = Duration::from_secs_f64(secs);
    Ok(Stats { ios: requests, bytes: requests * 4096, iops, runtime, ..Stats::default() })
}
