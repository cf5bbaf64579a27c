//! `cargo xtask bench vhost-user`: vhost-user-blk against NBD, on the same volume and in alternating order.

use super::cpu::{self, Measurement};
use super::report::{self, Verdict};
use super::{Job, fill_options, median, wait_for_writeback};
use anyhow::Result;
use e2e::vhost_user::Client;
use e2e::{Host, prerequisites};
use std::time::Duration;

const VOLUME_MIB: u64 = 1024;
const ROUNDS: usize = 5;
const DEPTH: u32 = 32;
const PATTERNS: [&str; 2] = ["randread", "randwrite"];

pub fn run(quick: bool) -> Result<()> {
    prerequisites::require(&["fio"])?;
    let (rounds, secs) = if quick { (1, 3) } else { (ROUNDS, 5) };
    let cluster = Host::dist()?.cluster(3).drive_size("32GiB").start()?;
    cluster.create_volume("v", &format!("{VOLUME_MIB}MiB"))?;
    cluster.fio("n1", "v", &fill_options(VOLUME_MIB))?.finish()?;
    let socket = cluster.attach("n1", "v")?;

    // Indexed by pattern, and then by whether vhost-user-blk was used.
    let mut results: [[Vec<Measurement>; 2]; 2] = Default::default();
    for (pattern, results) in PATTERNS.into_iter().zip(&mut results) {
        for vhost_user in [[true, false], [false, true]].into_iter().cycle().take(rounds).flatten() {
            let job = || {
                if !vhost_user {
                    let job =
                        Job { pattern, block_size: "4k", queue_depth: DEPTH, secs, size_mib: VOLUME_MIB };
                    return job.run(&cluster, "v");
                }
                let (write, duration) = (pattern == "randwrite", Duration::from_secs(secs));
                Client::connect(&socket)?.random_io(write, DEPTH as usize, VOLUME_MIB << 20, duration)
            };
            wait_for_writeback(&cluster)?;
            results[usize::from(vhost_user)].push(cpu::measure(&cluster, job)?);
        }
    }
    cluster.destroy()?;

    let iops = |runs: &[Measurement]| median(runs.iter().map(|run| run.stats.iops));
    let cpu = |runs: &[Measurement]| median(runs.iter().map(|run| run.blockd_us_per_io));
    println!(
        "| job | IOPS NBD | IOPS vhost-user | ratio | blockd CPU us/IO NBD | blockd CPU us/IO vhost-user |"
    );
    println!("| --- | ---: | ---: | ---: | ---: | ---: |");
    for (pattern, [nbd, vhost]) in PATTERNS.iter().zip(&results) {
        let (iops_nbd, iops_vhost, cpu_nbd, cpu_vhost) = (iops(nbd), iops(vhost), cpu(nbd), cpu(vhost));
        println!(
            "| 4k {pattern} qd{DEPTH} | {iops_nbd:.0} | {iops_vhost:.0} | {:.2} | {cpu_nbd:.1} | {cpu_vhost:.1} |",
            iops_vhost / iops_nbd
        );
    }
    let unrelated_load = results.iter().flatten().flatten().map(|run| run.unrelated_load).fold(0.0, f64::max);
    let verdict = Verdict::new(results.iter().all(|[nbd, vhost]| iops(vhost) > iops(nbd)), unrelated_load);
    println!("Target, more IOPS than over NBD in both jobs: {verdict}");
    if quick { Ok(()) } else { report::ensure_met(&[verdict]) }
}
