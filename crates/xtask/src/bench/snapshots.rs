//! `cargo xtask bench snapshots`: the cost of snapshots and clones for a guest's I/O.
//!
//! Each measurement is compared with the mean of two baseline runs, one before it and one after it. The
//! baseline is the same volume without the snapshot, or a volume that never had one.

use super::compare::plot::{BLUE, Group, Plot};
use super::report::{self, Verdict};
use super::{Job, Mode, cpu, median, median_stats, wait_for_writeback};
use anyhow::Result;
use e2e::fio::Stats;
use e2e::{Cluster, Host, prerequisites, qemu};
use rand::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

const ROUNDS: usize = 5;
const SNAPSHOTS: u64 = 50;
const CLONE_DEPTH: u64 = 10;
/// The volume is so large that most writes of one run are the first to their extent since the snapshot.
const WRITE: Job =
    Job { pattern: "randwrite", block_size: "4k", queue_depth: 32, secs: 3, size_mib: 8 << 10 };
const READ: Job = Job { pattern: "randread", block_size: "4k", queue_depth: 32, secs: 4, size_mib: 1 << 10 };

const TABLE_HEADER: &str = "\
| case | baseline IOPS | IOPS | ratio | baseline p99 us | p99 us | other CPU | target |
| --- | ---: | ---: | ---: | ---: | ---: | ---: | --- |
";

/// One round of one case.
struct Sample {
    baseline: Stats,
    measured: Stats,
}

impl Sample {
    fn new(before: Stats, measured: Stats, after: Stats) -> Sample {
        Sample { baseline: Stats { iops: f64::midpoint(before.iops, after.iops), ..before }, measured }
    }
}

/// All rounds of one case.
struct Row {
    name: &'static str,
    /// The minimum ratio of IOPS to the baseline.
    target: f64,
    samples: Vec<Sample>,
    /// The highest share of the machine that unrelated processes used in any run.
    unrelated_load: f64,
}

impl Row {
    /// Returns the median of the rounds' ratios. A ratio of medians would compare different rounds.
    fn ratio(&self) -> f64 {
        median(self.samples.iter().map(|sample| sample.measured.iops / sample.baseline.iops.max(1.0)))
    }

    fn verdict(&self) -> Verdict {
        Verdict::new(self.ratio() >= self.target, self.unrelated_load)
    }

    fn table_line(&self) -> String {
        let baseline = median_stats(&Vec::from_iter(self.samples.iter().map(|sample| sample.baseline)));
        format!(
            "| {} | {:.0} | {:.0} | {:.2} | {:.0} | {:.0} | {:.1} % | >= {}: {} |\n",
            self.name,
            baseline.iops,
            baseline.iops * self.ratio(),
            self.ratio(),
            baseline.p99_us,
            median(self.samples.iter().map(|sample| sample.measured.p99_us)),
            self.unrelated_load * 100.0,
            self.target,
            self.verdict()
        )
    }
}

pub fn run(mode: Mode) -> Result<()> {
    prerequisites::require(&["fio", "qemu-io"])?;
    let rounds = if mode.quick { 1 } else { ROUNDS };
    let cluster =
        Host::optimized()?.cluster(3).drive_size("32GiB").set("trash=0s").sparse_zeroes().start()?;
    let rows =
        Vec::from_iter(measure_writes(&cluster, rounds)?.into_iter().chain(measure_reads(&cluster, rounds)?));
    cluster.destroy()?;

    let table = TABLE_HEADER.to_owned() + &String::from_iter(rows.iter().map(Row::table_line));
    print!("{table}");
    if mode.update_docs {
        let group = |row: &Row| Group {
            label: row.name.into(),
            values: vec![Some(row.ratio())],
            target: Some(row.target),
        };
        let title = "IOPS with snapshots or clones, relative to a volume without";
        let groups = rows.iter().map(group).collect();
        let plot = Plot { title, unit: "", legend: &[("", BLUE)], groups, separate_scales: false };
        std::fs::write("docs/snapshots.svg", plot.svg())?;
        report::replace_section(
            report::DOCUMENT,
            "bench snapshots",
            &(table + "\n![ratios](snapshots.svg)\n"),
        )?;
    }
    if mode.quick { Ok(()) } else { report::ensure_met(&Vec::from_iter(rows.iter().map(Row::verdict))) }
}

/// Runs a job and raises `unrelated_load` to the load that unrelated processes caused meanwhile.
fn run_job(cluster: &Cluster, job: &Job, volume: &str, unrelated_load: &mut f64) -> Result<Stats> {
    let measurement = cpu::measure(cluster, || job.run(cluster, volume))?;
    *unrelated_load = unrelated_load.max(measurement.unrelated_load);
    Ok(measurement.stats)
}

/// Measures writes right after a snapshot, and again once the whole volume has been overwritten.
fn measure_writes(cluster: &Cluster, rounds: usize) -> Result<[Row; 2]> {
    cluster.create_volume("v", &format!("{}MiB --near n1", WRITE.size_mib))?;
    let zero_all = Vec::from_iter((0..WRITE.size_mib >> 10).map(|gib| format!("write -z {gib}G 1G")));
    let overwrite = || qemu::io(&cluster.uri("n1", "v"), &zero_all);
    let (mut fresh, mut overwritten, mut unrelated_load) = (Vec::new(), Vec::new(), 0.0);
    let mut write = || run_job(cluster, &WRITE, "v", &mut unrelated_load);

    overwrite()?;
    wait_for_writeback(cluster)?;
    let mut before = write()?;
    for round in 0..rounds {
        wait_for_writeback(cluster)?;
        cluster.ctl(&format!("snapshot create v@s{round}"))?;
        let after_snapshot = write()?;
        overwrite()?;
        wait_for_writeback(cluster)?;
        let after_overwrite = write()?;
        cluster.ctl(&format!("snapshot delete v@s{round} --yes"))?;
        wait_for_writeback(cluster)?;
        let after = write()?;
        fresh.push(Sample::new(before, after_snapshot, after));
        overwritten.push(Sample::new(before, after_overwrite, after));
        before = after;
    }
    cluster.wait("v", "detached")?;
    cluster.ctl("volume delete v --with-snapshots --yes")?;
    Ok([
        Row { name: "4k randwrite qd32 right after a snapshot", target: 0.7, samples: fresh, unrelated_load },
        Row {
            name: "4k randwrite qd32 after a full overwrite",
            target: 0.95,
            samples: overwritten,
            unrelated_load,
        },
    ])
}

/// Writes to 60 random extents, a third of them completely and the others in part.
fn modify(cluster: &Cluster, volume: &str, seed: u64) -> Result<()> {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let writes = ["64k", "8k", "8k"].into_iter().cycle().take(60).map(|len| {
        let offset = rng.random_range(0..READ.size_mib * 16) << 16;
        format!("write -P {} {offset} {len}", 1 + seed % 250)
    });
    qemu::io(&cluster.uri("n1", volume), &Vec::from_iter(writes))
}

/// Measures reads of a volume with many snapshots, and of the last clone in a chain.
fn measure_reads(cluster: &Cluster, rounds: usize) -> Result<[Row; 2]> {
    let fill = Vec::from_iter((0..READ.size_mib / 32).map(|i| format!("write -P {} {}M 32M", 1 + i, i * 32)));
    for volume in ["plain", "snapshotted", "level0"] {
        cluster.create_volume(volume, &format!("{}MiB --near n1", READ.size_mib))?;
        qemu::io(&cluster.uri("n1", volume), &fill)?;
    }
    for number in 0..SNAPSHOTS {
        modify(cluster, "snapshotted", number)?;
        modify(cluster, "plain", number)?;
        cluster.ctl(&format!("snapshot create snapshotted@s{number}"))?;
    }
    for level in 1..=CLONE_DEPTH {
        let clone = format!("level{level}");
        cluster.ctl(&format!("volume clone level{} {clone}", level - 1))?;
        cluster.wait(&clone, "healthy")?;
        modify(cluster, &clone, level)?;
    }
    let deepest = format!("level{CLONE_DEPTH}");

    // The first reads fill caches and are not measured.
    for volume in ["plain", "snapshotted", &deepest] {
        READ.run(cluster, volume)?;
    }
    let (mut snapshots, mut clones, mut unrelated_load) = (Vec::new(), Vec::new(), 0.0);
    let mut read = |volume: &str| run_job(cluster, &READ, volume, &mut unrelated_load);
    for _ in 0..rounds {
        wait_for_writeback(cluster)?;
        // A disk is faster for a moment after it was idle, so the first run is discarded.
        read("plain")?;
        let (before, with_snapshots, between) = (read("plain")?, read("snapshotted")?, read("plain")?);
        snapshots.push(Sample::new(before, with_snapshots, between));
        clones.push(Sample::new(between, read(&deepest)?, read("plain")?));
    }
    Ok([
        Row {
            name: "4k randread qd32 through 50 snapshots",
            target: 0.9,
            samples: snapshots,
            unrelated_load,
        },
        Row {
            name: "4k randread qd32 through 10 levels of clones",
            target: 0.9,
            samples: clones,
            unrelated_load,
        },
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_is_the_median_of_the_rounds_and_a_busy_machine_is_inconclusive() {
        let stats = |iops| Stats { iops, ..Stats::default() };
        let row = |target, unrelated_load| {
            let rounds = [(100.0, 95.0), (50.0, 10.0), (200.0, 196.0)];
            let samples = rounds.map(|(base, iops)| Sample { baseline: stats(base), measured: stats(iops) });
            Row { name: "case", target, samples: samples.into(), unrelated_load }
        };
        assert!((row(0.95, 0.01).ratio() - 0.95).abs() < 1e-9);
        assert_eq!(row(0.95, 0.01).verdict(), Verdict::Met);
        assert_eq!(row(0.96, 0.01).verdict(), Verdict::Missed);
        assert!(matches!(row(0.95, 0.2).verdict(), Verdict::Inconclusive(_)));
    }
}
