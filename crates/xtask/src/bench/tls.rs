//! `cargo xtask bench tls`: the cost of encrypting the links between nodes.
//!
//! One cluster is restarted with `encrypt_replication` on and off in turn. The order changes with every round, so that
//! a drift of the machine's speed affects both alike.

use super::cpu::{self, Measurement};
use super::report::{self, Verdict};
use super::{Job, fill_options, median, wait_for_writeback};
use anyhow::Result;
use e2e::{Host, prerequisites};

const VOLUME_MIB: u64 = 1024;
const ROUNDS: usize = 5;
/// The least share of the unencrypted IOPS that the first job must keep.
const MIN_RATIO: f64 = 0.85;

pub fn run(quick: bool) -> Result<()> {
    prerequisites::require(&["fio"])?;
    let (rounds, secs) = if quick { (1, 3) } else { (ROUNDS, 10) };
    let random = Job { pattern: "randwrite", block_size: "4k", queue_depth: 32, secs, size_mib: VOLUME_MIB };
    let jobs = [random, Job { pattern: "write", block_size: "1m", queue_depth: 8, secs: 3, ..random }];
    let cluster = Host::optimized()?.cluster(3).drive_size("32GiB").start()?;
    cluster.create_volume("v", &format!("{VOLUME_MIB}MiB"))?;
    cluster.fio("n1", "v", &fill_options(VOLUME_MIB))?.finish()?;

    // Indexed by job, and then by whether encryption was on.
    let mut results: [[Vec<Measurement>; 2]; 2] = Default::default();
    for encrypt in [[true, false], [false, true]].into_iter().cycle().take(rounds).flatten() {
        cluster.set_encryption(encrypt)?;
        cluster.wait("v", "healthy")?;
        for (job, results) in jobs.iter().zip(&mut results) {
            wait_for_writeback(&cluster)?;
            results[usize::from(encrypt)].push(cpu::measure(&cluster, || job.run(&cluster, "v"))?);
        }
        cluster.wait("v", "detached")?;
    }
    cluster.destroy()?;

    let iops = |runs: &[Measurement]| median(runs.iter().map(|run| run.stats.iops));
    let cpu = |runs: &[Measurement]| median(runs.iter().map(|run| run.blockd_us_per_io));
    println!("| job | IOPS off | IOPS on | ratio | blockd CPU us/IO off | blockd CPU us/IO on |");
    println!("| --- | ---: | ---: | ---: | ---: | ---: |");
    for (Job { pattern, block_size, queue_depth, .. }, [off, on]) in jobs.iter().zip(&results) {
        let (iops_off, iops_on, cpu_off, cpu_on) = (iops(off), iops(on), cpu(off), cpu(on));
        println!(
            "| {block_size} {pattern} qd{queue_depth} | {iops_off:.0} | {iops_on:.0} | {:.2} | {cpu_off:.1} | {cpu_on:.1} |",
            iops_on / iops_off
        );
    }
    let [off, on] = &results[0];
    let unrelated_load = off.iter().chain(on).map(|run| run.unrelated_load).fold(0.0, f64::max);
    let verdict = Verdict::new(iops(on) >= MIN_RATIO * iops(off), unrelated_load);
    println!("Target for 4 KiB random writes, a ratio of at least {MIN_RATIO}: {verdict}");
    if quick { Ok(()) } else { report::ensure_met(&[verdict]) }
}
