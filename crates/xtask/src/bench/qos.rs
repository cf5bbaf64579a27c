//! `cargo xtask bench qos`: the accuracy of the limits, the delay of a change, and the effect of fair sharing.
//!
//! For the last, one cluster is restarted with fair sharing on and off in turn. The order changes with every round,
//! so that a drift of the machine's speed affects both alike.

use super::cpu;
use super::report::{self, Verdict};
use super::{Job, fill_options, median, wait_for_writeback};
use anyhow::Result;
use e2e::fio::Stats;
use e2e::{Cluster, Host, prerequisites, wait_until};
use std::time::{Duration, Instant};

const VOLUME_MIB: u64 = 256;
/// The largest deviation from a limit.
const TOLERANCE: f64 = 0.05;
const CHANGE_DELAY_MAX: Duration = Duration::from_secs(2);
/// The period over which the rate is measured after a change. Its end counts as the time of the effect.
const SAMPLE: Duration = Duration::from_millis(500);
/// The least factor by which fair sharing must shorten the 99th percentile.
const IMPROVEMENT_MIN: f64 = 3.0;

const RANDOM: Job =
    Job { pattern: "randwrite", block_size: "4k", queue_depth: 32, secs: 600, size_mib: VOLUME_MIB };
const STREAM: Job = Job { pattern: "write", block_size: "1m", queue_depth: 16, ..RANDOM };

pub fn run(rounds: usize, secs: u64) -> Result<()> {
    prerequisites::require(&["fio"])?;
    let cluster = Host::optimized()?.cluster(3).drive_size("2GiB").start()?;
    for volume in ["big", "small"] {
        cluster.create_volume(volume, &format!("{VOLUME_MIB}MiB"))?;
        cluster.fio("n1", volume, &fill_options(VOLUME_MIB))?.finish()?;
    }
    let mut verdicts = limits(&cluster, secs)?;
    verdicts.push(changes(&cluster)?);
    verdicts.extend(fair_sharing(&cluster, rounds, secs)?);
    cluster.destroy()?;
    report::ensure_met(&verdicts)
}

fn limits(cluster: &Cluster, secs: u64) -> Result<Vec<Verdict>> {
    let (iops, throughput) = ("iops=3000 throughput=none", "iops=none throughput=125MB/s");
    let cases = [
        (iops, 3000.0, Job { secs, ..RANDOM }),
        (iops, 3000.0, Job { secs, pattern: "randread", ..RANDOM }),
        (throughput, 125e6 / f64::from(1 << 20), Job { secs, ..STREAM }),
        (throughput, 125e6 / f64::from(1 << 20), Job { secs, pattern: "read", ..STREAM }),
    ];
    println!("| limits | job | IOPS | share of the limit | verdict |\n| --- | --- | ---: | ---: | --- |");
    let measure = |(limits, expected, job): (&str, f64, Job)| {
        cluster.ctl(&format!("volume set big {limits}"))?;
        let run = cpu::measure(cluster, || job.run(cluster, "big"))?;
        let (iops, share) = (run.stats.iops, run.stats.iops / expected);
        // Other processes can only explain a rate that is too low.
        let load = if share < 1.0 - TOLERANCE { run.unrelated_load } else { 0.0 };
        let verdict = Verdict::new((share - 1.0).abs() <= TOLERANCE, load);
        println!("| {limits} | {} {} | {iops:.1} | {share:.3} | {verdict} |", job.block_size, job.pattern);
        Ok(verdict)
    };
    cases.into_iter().map(measure).collect()
}

fn requests(cluster: &Cluster) -> Result<u64> {
    cluster.node_metric("n1", "blockd_volume_requests_total")
}

/// Calls `work` while a job runs on the volume `big`. Returns the share of the machine that unrelated processes used.
fn beside(cluster: &Cluster, job: Job, work: impl FnOnce() -> Result<()>) -> Result<f64> {
    // fio counts as related only once it has ended, so the measurement must cover its whole life.
    let run = cpu::measure(cluster, || {
        let (before, started) = (requests(cluster).unwrap_or(0), Instant::now());
        let fio = cluster.fio("n1", "big", &job.fio_options())?;
        wait_until("fio to start", 60, || Ok(requests(cluster).is_ok_and(|count| count > before)))?;
        work()?;
        fio.stop()?;
        Ok(Stats { runtime: started.elapsed(), ..Stats::default() })
    })?;
    Ok(run.unrelated_load)
}

fn changes(cluster: &Cluster) -> Result<Verdict> {
    cluster.ctl("volume set big iops=none throughput=none")?;
    let mut slowest = Duration::ZERO;
    println!();
    let load = beside(cluster, Job { pattern: "randread", ..RANDOM }, || {
        for iops in [300, 1000, 100] {
            let changed = Instant::now();
            cluster.ctl(&format!("volume set big iops={iops} burst=10s"))?;
            wait_until("the new limit to take effect", 60, || {
                let (before, since) = (requests(cluster)?, Instant::now());
                std::thread::sleep(SAMPLE);
                let rate = (requests(cluster)? - before) as f64 / since.elapsed().as_secs_f64();
                Ok((rate / f64::from(iops) - 1.0).abs() <= TOLERANCE)
            })?;
            println!("iops={iops} had held for {SAMPLE:?} after {:.2?}", changed.elapsed());
            slowest = slowest.max(changed.elapsed());
        }
        cluster.ctl("volume set big iops=none").map(drop)
    })?;
    let is_met = slowest <= CHANGE_DELAY_MAX;
    let verdict = Verdict::new(is_met, if is_met { 0.0 } else { load });
    println!("Target for a change, at most {CHANGE_DELAY_MAX:?}: {verdict}\n");
    Ok(verdict)
}

/// The results of all rounds with one setting.
#[derive(Default)]
struct Samples {
    stream_alone_mib: Vec<f64>,
    /// By the node of the small volume: its 99th percentile in milliseconds, and the stream's MiB/s meanwhile.
    p99_ms: [Vec<f64>; 2],
    stream_mib: [Vec<f64>; 2],
}

fn fair_sharing(cluster: &Cluster, rounds: usize, secs: u64) -> Result<Vec<Verdict>> {
    let small = Job { queue_depth: 1, secs, ..RANDOM }.fio_options();
    let (mut samples, mut unrelated_load): ([Samples; 2], f64) = Default::default();
    for is_on in [[true, false], [false, true]].into_iter().cycle().take(rounds).flatten() {
        let samples = &mut samples[usize::from(is_on)];
        for node in cluster.nodes() {
            cluster.restart_with(&node, "fair_share_window_kib", if is_on { "128" } else { "0" })?;
        }
        ["big", "small"].iter().try_for_each(|volume| cluster.wait(volume, "healthy"))?;
        wait_for_writeback(cluster)?;
        samples.stream_alone_mib.push(Job { secs, ..STREAM }.run(cluster, "big")?.iops);
        let load = beside(cluster, STREAM, || {
            for (index, node) in ["n1", "n2"].into_iter().enumerate() {
                let bytes = || cluster.node_metric("n1", "blockd_volume_bytes_total");
                let (before, since) = (bytes()?, Instant::now());
                let stats = cluster.fio(node, "small", &small)?.finish()?;
                let streamed = (bytes()? - before).saturating_sub(if index == 0 { stats.bytes } else { 0 });
                samples.stream_mib[index].push((streamed >> 20) as f64 / since.elapsed().as_secs_f64());
                samples.p99_ms[index].push(stats.p99_us / 1e3);
                cluster.wait("small", "detached")?;
            }
            Ok(())
        })?;
        unrelated_load = unrelated_load.max(load);
    }
    let [off, on] = &samples;
    println!("| median (range) | fair sharing off | on |\n| --- | ---: | ---: |");
    print_row("stream alone, MiB/s", &off.stream_alone_mib, &on.stream_alone_mib);
    let mut verdicts = Vec::new();
    for (index, place) in ["the same node", "another node"].into_iter().enumerate() {
        print_row(&format!("4 KiB p99 on {place}, ms"), &off.p99_ms[index], &on.p99_ms[index]);
        print_row("stream meanwhile, MiB/s", &off.stream_mib[index], &on.stream_mib[index]);
        let factor = median(off.p99_ms[index].clone()) / median(on.p99_ms[index].clone());
        verdicts.push((place, factor, Verdict::new(factor >= IMPROVEMENT_MIN, unrelated_load)));
    }
    for (place, factor, verdict) in &verdicts {
        println!("p99 on {place} is {factor:.1} times better, with a target of {IMPROVEMENT_MIN}: {verdict}");
    }
    Ok(verdicts.into_iter().map(|(.., verdict)| verdict).collect())
}

fn print_row(name: &str, off: &[f64], on: &[f64]) {
    let describe = |values: &[f64]| {
        let (min, max) = values.iter().fold((f64::MAX, 0.0), |(min, max), v| (v.min(min), v.max(max)));
        format!("{:.1} ({min:.1} to {max:.1})", median(values.iter().copied()))
    };
    println!("| {name} | {} | {} |", describe(off), describe(on));
}
