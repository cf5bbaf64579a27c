//! `cargo xtask bench io`: fio through NBD on seven nodes, compared with fio on a raw file on the same disk.
//!
//! Each job alternates between the raw file and the volume for three rounds, and the medians are reported.

use super::report::{self, Bar, Verdict};
use super::{Job, Mode, cpu, fill_options, median, median_stats, wait_for_writeback};
use anyhow::{Result, ensure};
use e2e::fio::Stats;
use e2e::{Cluster, Host, prerequisites};

/// A sixteenth of a drive is its journal, so this size gives the maximum of 2 GiB, as any real drive would.
const DRIVE_SIZE: &str = "32GiB";
const VOLUME_MIB: u64 = 2048;
const RAW_FILE: &str = "baseline.raw";
const ROUNDS: usize = 3;
const QUICK_SECS: u64 = 3;
/// The time after which the journals are full and writeback has to keep pace with the guest.
const STEADY_STATE_AFTER_SECS: u64 = 20;
/// If the raw file's best round beats its worst by more than this factor, the disk is too unsteady to
/// compare.
const MAX_RAW_SPREAD: f64 = 1.5;

const TABLE_HEADER: &str = "\
| job | raw IOPS | blockd IOPS | ratio | raw p50 us | p50 us | ratio | p99 us | blockd CPU us/IO | other CPU | target |
| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | --- |
";

/// A limit on the ratio of blockd's result to the raw file's.
#[derive(Clone, Copy)]
enum Target {
    MinIops(f64),
    MaxMedianLatency(f64),
}

#[derive(Clone, Copy)]
struct Case {
    name: &'static str,
    job: Job,
    target: Option<Target>,
    /// Whether to fill the journals before measuring.
    steady_state: bool,
}

fn cases() -> [Case; 9] {
    use Target::{MaxMedianLatency, MinIops};
    let case = |name, pattern, block_size, queue_depth, target| {
        let job = Job { pattern, block_size, queue_depth, secs: 10, size_mib: VOLUME_MIB };
        Case { name, job, target, steady_state: false }
    };
    let steady = case("randwrite qd32 steady", "randwrite", "4k", 32, Some(MinIops(0.22)));
    [
        case("randwrite qd1", "randwrite", "4k", 1, Some(MaxMedianLatency(5.0))),
        case("randwrite qd32 burst", "randwrite", "4k", 32, Some(MinIops(0.4))),
        case("randwrite qd128 burst", "randwrite", "4k", 128, None),
        case("randread qd1", "randread", "4k", 1, None),
        case("randread qd32", "randread", "4k", 32, Some(MinIops(0.5))),
        case("randread qd128", "randread", "4k", 128, None),
        case("1M write qd8", "write", "1m", 8, Some(MinIops(0.15))),
        case("1M read qd8", "read", "1m", 8, None),
        Case { job: Job { secs: 60, ..steady.job }, steady_state: true, ..steady },
    ]
}

/// The medians of one case.
struct Row {
    case: Case,
    raw: Stats,
    blockd: Stats,
    blockd_us_per_io: f64,
    /// The highest share of the machine that unrelated processes used in any round.
    unrelated_load: f64,
    /// The IOPS of the raw file's best round divided by those of its worst.
    raw_spread: f64,
}

impl Row {
    fn iops_ratio(&self) -> f64 {
        self.blockd.iops / self.raw.iops
    }

    fn latency_ratio(&self) -> f64 {
        self.blockd.p50_us / self.raw.p50_us
    }

    /// Returns `None` if the case has no target.
    fn verdict(&self) -> Option<Verdict> {
        let met = match self.case.target? {
            Target::MinIops(min) => self.iops_ratio() >= min,
            Target::MaxMedianLatency(max) => self.latency_ratio() <= max,
        };
        if self.raw_spread > MAX_RAW_SPREAD {
            return Some(Verdict::Inconclusive(format!("the raw file varied {:.1}x", self.raw_spread)));
        }
        Some(Verdict::new(met, self.unrelated_load))
    }

    fn table_line(&self) -> String {
        let target = match self.case.target.zip(self.verdict()) {
            Some((Target::MinIops(min), verdict)) => format!(">= {min}x: {verdict}"),
            Some((Target::MaxMedianLatency(max), verdict)) => format!("p50 <= {max}x: {verdict}"),
            None => String::new(),
        };
        format!(
            "| {} | {:.0} | {:.0} | {:.2} | {:.0} | {:.0} | {:.1} | {:.0} | {:.1} | {:.1} % | {target} |\n",
            self.case.name,
            self.raw.iops,
            self.blockd.iops,
            self.iops_ratio(),
            self.raw.p50_us,
            self.blockd.p50_us,
            self.latency_ratio(),
            self.blockd.p99_us,
            self.blockd_us_per_io,
            self.unrelated_load * 100.0,
        )
    }

    fn bar(&self) -> Bar {
        let target = if let Some(Target::MinIops(min)) = self.case.target { Some(min) } else { None };
        Bar { label: self.case.name, ratio: self.iops_ratio(), target }
    }
}

/// Runs the cases whose name contains `filter`.
pub fn run(filter: &str, mode: Mode) -> Result<()> {
    let selected: Vec<Case> = cases().into_iter().filter(|case| case.name.contains(filter)).collect();
    ensure!(
        !selected.is_empty(),
        "no job matches `{filter}`; choose from {:?}",
        cases().map(|case| case.name)
    );
    prerequisites::require(&["fio"])?;
    let cluster = Host::dist()?.cluster(7).drive_size(DRIVE_SIZE).start()?;
    // One replica is local to the guest, as in a typical deployment.
    cluster.create_volume("v", &format!("{VOLUME_MIB}MiB --near n1"))?;
    // Reads of unwritten space would not reach the disk.
    std::fs::File::create(cluster.path(RAW_FILE))?.set_len(VOLUME_MIB << 20)?;
    cluster.fio_on_file(RAW_FILE, &fill_options(VOLUME_MIB))?.finish()?;
    cluster.fio("n1", "v", &fill_options(VOLUME_MIB))?.finish()?;

    print!("{TABLE_HEADER}");
    let mut rows = Vec::new();
    for mut case in selected {
        if mode.quick {
            case.job.secs = QUICK_SECS;
        }
        let row = measure(&cluster, case, if mode.quick { 1 } else { ROUNDS })?;
        print!("{}", row.table_line());
        rows.push(row);
    }
    cluster.destroy()?;

    if mode.update_docs {
        let table = TABLE_HEADER.to_owned() + &String::from_iter(rows.iter().map(Row::table_line));
        let title = "IOPS through NBD with three replicas, relative to a raw file (tick: target)";
        let chart = report::bar_chart(title, &Vec::from_iter(rows.iter().map(Row::bar)));
        report::update_docs("bench", &table, "performance.svg", &chart)?;
    }
    if mode.quick {
        Ok(())
    } else {
        report::ensure_met(&Vec::from_iter(rows.iter().filter_map(Row::verdict)))
    }
}

fn measure(cluster: &Cluster, case: Case, rounds: usize) -> Result<Row> {
    let (mut raw, mut measured) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        wait_for_writeback(cluster)?;
        raw.push(cluster.fio_on_file(RAW_FILE, &case.job.fio_options())?.finish()?);
        if case.steady_state {
            Job { secs: STEADY_STATE_AFTER_SECS, ..case.job }.run(cluster, "v")?;
        }
        measured.push(cpu::measure(cluster, || case.job.run(cluster, "v"))?);
    }
    let raw_iops = || raw.iter().map(|stats| stats.iops);
    Ok(Row {
        case,
        raw: median_stats(&raw),
        blockd: median_stats(&Vec::from_iter(measured.iter().map(|m| m.stats))),
        blockd_us_per_io: median(measured.iter().map(|m| m.blockd_us_per_io)),
        unrelated_load: measured.iter().map(|m| m.unrelated_load).fold(0.0, f64::max),
        raw_spread: raw_iops().fold(0.0, f64::max) / raw_iops().fold(f64::MAX, f64::min).max(1.0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdict_needs_an_idle_machine_and_a_steady_disk() {
        let stats = |iops| Stats { iops, ..Stats::default() };
        let row = |iops, unrelated_load, raw_spread| Row {
            case: Case { target: Some(Target::MinIops(0.5)), ..cases()[0] },
            raw: stats(100.0),
            blockd: stats(iops),
            blockd_us_per_io: 1.0,
            unrelated_load,
            raw_spread,
        };
        assert_eq!(row(50.0, 0.04, 1.4).verdict(), Some(Verdict::Met));
        assert_eq!(row(49.0, 0.04, 1.4).verdict(), Some(Verdict::Missed));
        assert!(matches!(row(49.0, 0.06, 1.4).verdict(), Some(Verdict::Inconclusive(_))));
        assert!(matches!(row(49.0, 0.04, 1.6).verdict(), Some(Verdict::Inconclusive(_))));
        assert!(row(49.0, 0.04, 1.6).table_line().contains("inconclusive (the raw file varied 1.6x)"));
    }
}
