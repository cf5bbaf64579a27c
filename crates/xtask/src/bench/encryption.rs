//! `cargo xtask bench encryption`: the cost of encryption at rest.
//!
//! Each job runs on an encrypted and on an unencrypted volume of one cluster. The order changes with every round, so that
//! a drift of the machine's speed affects both alike.

use super::cpu::{self, Measurement};
use super::report::{self, Verdict};
use super::{Job, fill_options, median, wait_for_writeback};
use anyhow::Result;
use e2e::{Host, prerequisites};

const VOLUME_MIB: u64 = 256;
const VOLUMES: [&str; 2] = ["plain", "encrypted"];
/// The least share of the unencrypted IOPS that the 4 KiB jobs must keep.
const MIN_RATIO: f64 = 0.9;

pub fn run(rounds: usize, secs: u64) -> Result<()> {
    prerequisites::require(&["fio"])?;
    let write = Job { pattern: "randwrite", block_size: "4k", queue_depth: 32, secs, size_mib: VOLUME_MIB };
    let large = Job { pattern: "write", block_size: "1m", queue_depth: 8, ..write };
    let jobs = [Job { pattern: "randread", ..write }, write, large];
    let cluster = Host::optimized()?.cluster(3).drive_size("4GiB").start()?;
    cluster.ctl("key generate")?;
    for (volume, option) in VOLUMES.into_iter().zip(["", "--encrypt"]) {
        cluster.ctl(&format!("volume create {volume} --size {VOLUME_MIB}MiB {option}"))?;
        cluster.fio("n1", volume, &fill_options(VOLUME_MIB))?.finish()?;
    }

    println!("| job | IOPS off | IOPS on | ratio | blockd CPU us/IO off | blockd CPU us/IO on |");
    println!("| --- | ---: | ---: | ---: | ---: | ---: |");
    let mut verdicts = Vec::new();
    for job @ Job { pattern, block_size, queue_depth, .. } in jobs {
        let mut results: [Vec<Measurement>; 2] = Default::default();
        for volume in [[0, 1], [1, 0]].into_iter().cycle().take(rounds).flatten() {
            wait_for_writeback(&cluster)?;
            results[volume].push(cpu::measure(&cluster, || job.run(&cluster, VOLUMES[volume]))?);
        }
        let [iops_off, iops_on] =
            results.each_ref().map(|runs| median(runs.iter().map(|run| run.stats.iops)));
        let [cpu_off, cpu_on] =
            results.each_ref().map(|runs| median(runs.iter().map(|run| run.blockd_us_per_io)));
        let ratio =
            median(results[0].iter().zip(&results[1]).map(|(off, on)| on.stats.iops / off.stats.iops));
        println!(
            "| {block_size} {pattern} qd{queue_depth} | {iops_off:.0} | {iops_on:.0} | {ratio:.2} | {cpu_off:.1} | {cpu_on:.1} |"
        );
        let unrelated_load = results.iter().flatten().map(|run| run.unrelated_load).fold(0.0, f64::max);
        verdicts.extend((block_size == "4k").then(|| Verdict::new(ratio >= MIN_RATIO, unrelated_load)));
    }
    cluster.destroy()?;
    println!(
        "Target for 4 KiB, a ratio of at least {MIN_RATIO}: reads {}, writes {}",
        verdicts[0], verdicts[1]
    );
    report::ensure_met(&verdicts)
}
