//! `cargo xtask bench targets`: all targets for the speed of guest I/O, with one command.
//!
//! `rows` lists the workloads. `io` measures those that are compared with a raw file, and `loaded` those that are
//! compared with an unloaded cluster. `tables` derives everything that is shown from the samples.

mod ceph;
mod io;
mod loaded;
mod rows;
mod tables;

use super::compare::{self, Contender, Options, Sample, Series, interleave};
use super::{rebuild, report};
use anyhow::{Result, ensure};
use ceph::Ceph;
use clap::ValueEnum;
use e2e::{Host, prerequisites};
use rows::{CURRENT, PREVIOUS, Row};
use std::path::PathBuf;
use std::time::Instant;
use tables::Targets;

#[derive(clap::Args)]
pub struct Args {
    /// Also measure the binaries of an earlier build, which are in this directory
    #[arg(long, value_name = "DIR")]
    before: Option<PathBuf>,
    /// Measure only these rows, and keep the earlier results of the others
    #[arg(long, value_name = "ROW", value_delimiter = ',')]
    rows: Vec<Row>,
    /// Leave out Ceph even if it is installed
    #[arg(long)]
    no_ceph: bool,
    #[command(flatten)]
    options: Options,
}

/// A set of binaries to measure.
struct Build {
    name: &'static str,
    host: Host,
}

/// A run in progress.
struct Run<'a> {
    options: &'a Options,
    results: Targets,
    /// The rows that have new samples.
    measured: Vec<Row>,
}

impl Run<'_> {
    /// Adds samples to a row, and prints and saves the row. The first call for a row drops its earlier results.
    fn record(&mut self, row: Row, series: Series) -> Result<()> {
        if !self.measured.contains(&row) {
            self.measured.push(row);
            self.results.rows.remove(&row);
        }
        self.results.rows.entry(row).or_default().0.extend(series.0);
        print!("{}", self.results.summary_lines(row));
        self.options.save(&self.results)
    }
}

pub fn run(args: &Args) -> Result<()> {
    let (options, start) = (&args.options, Instant::now());
    if options.redraw::<Targets>()? {
        return Ok(());
    }
    prerequisites::require(&["fio"])?;
    let host = Host::optimized()?;
    let mut builds = vec![Build { name: CURRENT, host: host.clone() }];
    if let Some(dir) = &args.before {
        ensure!(
            dir.join("blockctl").is_file(),
            "{} does not contain blockctl, blockd and metad",
            dir.display()
        );
        builds.push(Build { name: PREVIOUS, host: host.with_binaries(&dir.canonicalize()?) });
    }
    let ceph_version = if args.no_ceph { None } else { Ceph::installed_version()? };
    if ceph_version.is_none() && !args.no_ceph {
        println!(
            "Ceph is left out. To compare with it, run: apt-get install ceph-mon ceph-osd ceph-common\n"
        );
    }
    let mut results = if args.rows.is_empty() { Targets::default() } else { options.earlier()? };
    results.machine = compare::describe_machine(options)?;
    results.ceph_version = ceph_version.clone().or(results.ceph_version);
    let mut run = Run { options, results, measured: Vec::new() };

    let selected = |is_wanted: fn(Row) -> bool| {
        let rows = Row::value_variants().iter().copied();
        Vec::from_iter(
            rows.filter(|row| is_wanted(*row) && (args.rows.is_empty() || args.rows.contains(row))),
        )
    };
    let (io_rows, loaded_rows) = (selected(|row| row < Row::Rebuild), selected(Row::is_loaded));
    print!("{}", tables::summary_header());
    // A failure costs only the rows that share its clusters.
    let mut failures = 0;
    let mut check = |result: Result<()>| {
        if let Err(error) = result {
            eprintln!("error: {error:#}");
            failures += 1;
        }
    };
    if !io_rows.is_empty() {
        check(io::measure(&mut run, &builds, &io_rows, ceph_version.is_some()));
    }
    for build in &builds {
        if !selected(|row| row == Row::Rebuild).is_empty() {
            check(measure_rebuild(&mut run, build));
        }
        // To save time, the previous build runs the rows without a target only on request.
        let mut rows = loaded_rows.clone();
        rows.retain(|row| build.name == CURRENT || *row <= Row::HundredVolumes || args.rows.contains(row));
        if !rows.is_empty() {
            check(loaded::measure(&mut run, build, &rows));
        }
    }

    println!("\n{}\n{}", run.results.summary(), run.results.details());
    println!("The run took {} s.", start.elapsed().as_secs());
    options.finish(&run.results)?;
    ensure!(failures == 0, "some rows were not measured; see the errors above, and repeat them with --rows");
    let verdicts = Vec::from_iter(run.measured.iter().flat_map(|row| run.results.deciding_verdicts(*row)));
    if options.quick { Ok(()) } else { report::ensure_met(&verdicts) }
}

/// Measures a rebuild at the default pace. The builds run one after the other, because each needs half of the disk
/// space, but each round measures its own baselines.
fn measure_rebuild(run: &mut Run, build: &Build) -> Result<()> {
    let bench = rebuild::Bench::start(&build.host)?;
    let round = || {
        let speeds = bench.measure(None)?;
        let details = [
            ("alone_mib_per_sec", speeds.rebuild_alone),
            ("beside_mib_per_sec", speeds.rebuild_beside_guest),
            ("guest_speed", speeds.guest_ratio()),
        ];
        Ok(Sample { details: details.map(|(key, value)| (key.into(), value)).into(), ..Sample::default() })
    };
    // The previous build has no target to meet, so one round is enough.
    let rounds = if build.name == CURRENT { run.options.rounds(3) } else { 1 };
    run.record(Row::Rebuild, interleave(rounds, vec![Contender::new(build.name, round)])?)?;
    bench.destroy()
}
