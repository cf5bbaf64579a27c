//! Runs a scenario, and saves its samples, tables and plots in `target/bench`.
//!
//! The tables and plots depend only on the samples, so `--from` can redraw them.

use super::lab::{Ceph, Lab};
use super::report::Report;
use super::results::{Results, Series};
use super::scenario::{Job, Probe, Row, Scenario};
use anyhow::{Context, Result, ensure};
use std::fs;
use std::path::{Path, PathBuf};

/// The factor by which `--quick` shrinks drives and volumes.
const QUICK_SCALE: u64 = 8;

#[derive(clap::Args)]
pub struct Options {
    /// Run one short round on small volumes, and do not fail if a target is missed
    #[arg(long, conflicts_with_all = ["update_docs", "from"])]
    quick: bool,
    /// Number of rounds [default: that of the scenario]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    rounds: Option<u64>,
    /// Duration of each job, in seconds [default: that of the scenario]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    secs: Option<u64>,
    /// Divide the sizes of drives, volumes and jobs by this number [default: 1, or 8 with --quick]
    #[arg(long, value_name = "N", conflicts_with = "update_docs")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=16))]
    scale: Option<u64>,
    /// Also measure an earlier build: a directory of binaries, or a git revision to build (for `targets` and `store`)
    #[arg(long, value_name = "DIR|REVISION")]
    before: Option<PathBuf>,
    /// Measure only these rows, and keep the earlier results of the others
    #[arg(long, value_name = "ROW", value_delimiter = ',')]
    rows: Vec<String>,
    /// Leave out Ceph, which is otherwise downloaded from Debian 13 if this runs as root
    #[arg(long)]
    no_ceph: bool,
    /// Profile the servers with perf during each timed job, which slows them down, and do not fail if a target is missed
    #[arg(long, conflicts_with_all = ["update_docs", "from"])]
    profile: bool,
    /// Write the results, tables and plots to the documentation as well as to target/bench
    #[arg(long)]
    update_docs: bool,
    /// Measure nothing, and take the results from this file in target/bench or docs/benchmarks
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
}

impl Options {
    /// Returns the directory of the earlier build, and builds it if `--before` names a revision.
    fn earlier_build(&self) -> Result<Option<PathBuf>> {
        match &self.before {
            Some(before) if !before.is_dir() => super::revision::build(&before.to_string_lossy())
                .with_context(|| {
                    format!("{} is neither a directory nor a revision that builds", before.display())
                })
                .map(Some),
            before => Ok(before.clone()),
        }
    }

    fn divisor(&self) -> u64 {
        self.scale.unwrap_or(if self.quick { QUICK_SCALE } else { 1 })
    }

    fn is_reduced(&self) -> bool {
        self.quick || self.profile || self.divisor() > 1
    }
}

pub fn run(file: &Path, options: &Options) -> Result<()> {
    let scenario = Scenario::read(file)?;
    let name = Path::new(file.file_name().context("the scenario is not a file")?).with_extension("json");
    // Reduced runs have a directory of their own, so that they never replace the results of a full run.
    let dir = e2e::binaries::target_dir().join(if options.is_reduced() { "bench/quick" } else { "bench" });
    fs::create_dir_all(&dir)?;
    let saved = dir.join(&name);
    let published = Path::new("docs/benchmarks").join(&name);

    let rows = select_rows(&scenario, options)?;
    let mut results = match &options.from {
        Some(file) => Results::read(file)?,
        None if options.rows.is_empty() => Results::default(),
        None if saved.exists() => Results::read(&saved)?,
        None if published.exists() && !options.is_reduced() => Results::read(&published)?,
        None => Results::default(),
    };
    let failed = match options.from {
        Some(_) => Vec::new(),
        None => measure(&scenario, &rows, options, &mut results, &saved)?,
    };

    let report = Report::new(&scenario, &results);
    println!("{}\nThe results, tables and plots are in {}", report.text(), dir.display());
    fs::write(saved.with_extension("md"), report.text())?;
    report.write_plots(&dir)?;
    if options.update_docs {
        results.write(&published)?;
        report.update_docs()?;
    }
    ensure!(failed.is_empty(), "some rows were not measured; repeat them with --rows {}", failed.join(","));
    if options.quick || options.profile || options.from.is_some() { Ok(()) } else { report.ensure_met(&rows) }
}

fn select_rows<'a>(scenario: &'a Scenario, options: &Options) -> Result<Vec<&'a Row>> {
    let names = Vec::from_iter(scenario.rows.iter().map(|row| row.name.clone()));
    for name in &options.rows {
        ensure!(names.contains(name), "there is no row {name}; choose from {}", names.join(", "));
    }
    let is_default = |row: &Row| options.rows.is_empty() && !(row.slow && options.quick);
    let mut rows = Vec::new();
    for row in scenario.rows.iter().filter(|row| is_default(row) || options.rows.contains(&row.name)) {
        if row.needs_root && !rustix::process::geteuid().is_root() {
            eprintln!("The row {} is left out, because it needs root.", row.name);
        } else {
            rows.push(row);
        }
    }
    Ok(rows)
}

/// Measures the rows, and saves the results after each. Returns the names of the rows that failed.
fn measure(
    scenario: &Scenario,
    rows: &[&Row],
    options: &Options,
    results: &mut Results,
    file: &Path,
) -> Result<Vec<String>> {
    let machine = std::cell::OnceCell::new();
    let mut lab = Lab::new(scenario, &machine, options.earlier_build()?.as_deref(), options.divisor())?;
    let is_ceph = |name: &String| scenario.systems.get(name).is_some_and(|s| s.probe == Some(Probe::Ceph));
    let wants_ceph = !options.no_ceph && rows.iter().any(|row| row.systems.iter().flatten().any(is_ceph));
    let ceph = if wants_ceph { Ceph::install()? } else { None };
    if ceph.is_some() && ceph != results.ceph_version {
        // The rows that are kept would show the old version's samples under the new version's name.
        results.rows.values_mut().for_each(|series| series.0.retain(|name, _| !is_ceph(name)));
        results.ceph_version.clone_from(&ceph);
    }
    results.machine = describe_machine(options)?;
    let is_available = |name: &&str| {
        let system = &scenario.systems[*name];
        (!system.previous || options.before.is_some())
            && (system.probe != Some(Probe::Ceph) || ceph.is_some())
    };
    let quick = options.quick.then_some(1);
    let mut failed = Vec::new();
    for row in rows {
        eprintln!("Measuring {}", row.name);
        let rounds = options.rounds.or(quick).or(row.rounds).unwrap_or(scenario.rounds);
        let secs = if row.job.secs == 0 { scenario.secs } else { row.job.secs };
        let job = Job { secs: options.secs.or(quick).unwrap_or(secs), ..row.job.clone() };
        let groups = row.systems.iter().map(|group| group.iter().map(String::as_str).filter(is_available));
        let mut series = Series::default();
        let outcome = groups.map(Vec::from_iter).filter(|group| !group.is_empty()).try_for_each(|group| {
            lab.prepare(row, &group)?;
            series.interleave(rounds, group, |system| {
                lab.profile =
                    options.profile.then(|| file.with_file_name(format!("{}-{system}.perf", row.name)));
                lab.take_turn(row, &scenario.systems[system], &job)
            })
        });
        if let Err(error) = outcome {
            eprintln!("error: {error:#}");
            failed.push(row.name.clone());
            lab.abandon();
            continue;
        }
        results.rows.insert(row.name.clone(), series);
        results.write(file)?;
    }
    lab.destroy()?;
    Ok(failed)
}

/// Returns a sentence that says where and how the results were measured.
fn describe_machine(options: &Options) -> Result<String> {
    let cpus = fs::read_to_string("/proc/cpuinfo")?;
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let model = model.map_or("an unknown processor", |(_, model)| model);
    let release = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let linux = Vec::from_iter(release.split(['.', '-']).take(2)).join(".");
    let quick = if options.is_reduced() { " This was a quick run, so the figures are rough." } else { "" };
    Ok(format!(
        "Measured on {} cores ({model}) with Linux {linux}.{quick}",
        std::thread::available_parallelism()?
    ))
}
