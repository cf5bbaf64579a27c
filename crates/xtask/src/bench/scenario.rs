//! The format of the files in `tools/benchmarks`.
//!
//! A *row* is a workload, on which several *systems* take turns. Each turn yields a sample of named figures, and a
//! *measure* says how to show one of them. A row, a system and a measure together select one number.

use anyhow::{Context, Result};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Scenario {
    pub rounds: u64,
    /// The duration of a job.
    pub secs: u64,
    pub clusters: BTreeMap<String, Layout>,
    pub systems: BTreeMap<String, System>,
    /// The scenario's own measures, and those of `measures.toml`.
    pub measures: BTreeMap<String, Measure>,
    pub rows: Vec<Row>,
    pub tables: Vec<View>,
    pub plots: Vec<View>,
}

/// Returns the file of one of the project's scenarios.
pub fn path(name: &str) -> PathBuf {
    e2e::binaries::workspace_root().join(format!("tools/benchmarks/{name}.toml"))
}

impl Scenario {
    pub fn read(file: &Path) -> Result<Scenario> {
        let mut scenario: Scenario = read_toml(file)?;
        scenario.measures.append(&mut read_toml(&path("measures"))?);
        Ok(scenario)
    }
}

fn read_toml<T: DeserializeOwned>(file: &Path) -> Result<T> {
    let parse = || anyhow::Ok(toml::from_str(&std::fs::read_to_string(file)?)?);
    parse().with_context(|| format!("cannot read {}", file.display()))
}

/// A cluster and its contents.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Layout {
    pub nodes: u32,
    pub shards: Option<u8>,
    pub drive_mib: u64,
    /// The size of the volumes that do not state their own.
    pub volume_mib: u64,
    /// Keeps `--quick` and `--scale` from shrinking the two sizes.
    pub fixed_size: bool,
    pub sparse_zeroes: bool,
    pub setup: Vec<Step>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Step {
    /// Runs `blockctl`.
    Ctl(String),
    /// Creates a volume and fills it, because reads of unwritten space would not reach the disk.
    Volume { name: String, mib: Option<u64>, options: Option<String> },
    /// Keeps a volume attached on n1.
    Attach(String),
    /// Creates empty volumes from `v1` on, and keeps them attached on the first `nodes` nodes.
    Guests { count: usize, mib: Option<u64>, nodes: usize },
    /// Fills this many of those volumes. Jobs then divide their depth between them, instead of using `v`.
    Busy(usize),
    /// Overwrites a volume with allocated zeroes.
    Zero(String),
    /// Takes snapshots of a volume. Before each, the volume and its twin get the same few writes.
    Snapshots { volume: String, twin: String, count: u64 },
    /// Takes a snapshot of `v`, and deletes the previous one. Ceph takes this step too, as it does [`Step::Scatter`].
    NextSnapshot,
    /// Clones `level0` to `level1` and so on up to this level, with a few writes to each clone.
    Clones(u64),
    /// Gives each node a second drive.
    SecondDrives,
    /// Writes another volume until this percentage of each drive is in use.
    FillDrives(u64),
    /// Writes every block of the drives' files, and turns off discards. A write into a hole needs a kernel worker and
    /// the file system's journal, which neither a real drive nor the files of the other systems do.
    DenseDrives,
    /// Creates the file for [`Probe::RawFile`].
    RawFile,
    /// Moves the drives and the raw file to loop devices. The drives become write-through.
    LoopDevices,
    /// Restarts the nodes with `encrypt_replication` on or off.
    Tls(bool),
    /// Restarts the nodes with the counters for [`Probe::Counts`].
    Counters,
    /// Restarts the nodes with a key and a value in their configuration.
    Restart(String, String),
    /// Creates the volume `v` with a copy on each node, and fills it. Its size is the layout's, or this percentage of a
    /// drive's capacity. With `sparse_zeroes`, it holds allocated zeroes.
    Data { percent: Option<u64> },
    /// Writes random 4 KiB blocks to `v`, in total this percentage of its size.
    Scatter(u64),
    /// Limits the block map so that `v` has this many times the blocks that fit.
    ExceedMap(u64),
}

/// A way to take a sample. The function of the same name in `lab` describes it.
#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Probe {
    #[default]
    Fio,
    RawFile,
    Floor,
    Counts,
    Pgbench,
    LocalPgbench,
    Qemu,
    VhostUser,
    Steady,
    Shards,
    BesideStream,
    LimitChange,
    Rebuild,
    Idle,
    Ceph,
    Guest,
    Simulation,
    WriteCost,
    Footprint,
    RestartPause,
    Churn,
}

/// One side of a comparison. Its `probe` and `cluster` override those of the row.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct System {
    pub title: String,
    pub probe: Option<Probe>,
    pub cluster: Option<String>,
    /// Whether it uses the binaries of `--before`. Without that option, it is left out.
    pub previous: bool,
    /// The volume of the jobs, if it is not `v`.
    pub volume: Option<String>,
    pub depth_factor: Option<usize>,
    /// The steps around each turn.
    pub before: Vec<Step>,
    pub after: Vec<Step>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Row {
    pub name: String,
    pub title: String,
    pub probe: Probe,
    pub cluster: Option<String>,
    /// Groups of systems, which run one after the other. The first system of a group is its baseline.
    pub systems: Vec<Vec<String>>,
    pub job: Job,
    /// The steps before each turn of any system.
    pub before: Vec<Step>,
    /// Overrides the scenario's number of rounds.
    pub rounds: Option<u64>,
    /// Whether each turn begins with a run that is discarded.
    pub warm_up: bool,
    /// Whether each turn gets a new cluster, because a turn changes what the next one would measure.
    pub fresh: bool,
    pub needs_root: bool,
    /// Whether `--quick` leaves the row out.
    pub slow: bool,
    /// The measures that mean nothing for this workload.
    pub hide: Vec<String>,
    pub goals: Vec<Goal>,
}

/// A job on a whole volume. `rw` and `bs` are fio's options.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Job {
    pub rw: String,
    pub bs: String,
    pub depth: usize,
    /// Whether a flush follows each write.
    pub flush: bool,
    /// The duration, or 0 for that of the scenario.
    pub secs: u64,
    /// The guest's node, if it is not n1.
    pub node: Option<String>,
    /// The amount to write as a percentage of the volume, for the probes that ignore the duration.
    pub percent: u64,
}

impl Job {
    pub fn new(rw: &str, bs: &str, depth: usize, secs: u64) -> Job {
        Job { rw: rw.into(), bs: bs.into(), depth, secs, ..Job::default() }
    }

    /// Returns the options that write [`Job::percent`] of a volume, however long that takes.
    pub fn fio_options_by_size(&self, volume_mib: u64) -> String {
        let Job { rw, bs, depth, percent, .. } = self;
        let fsync = u8::from(self.flush);
        let mib = (volume_mib * percent).div_ceil(100);
        format!(
            "--rw={rw} --bs={bs} --iodepth={depth} --io_size={mib}m --fsync={fsync} --randrepeat=0 --norandommap"
        )
    }

    pub fn fio_options(&self) -> String {
        let Job { rw, bs, depth, secs, .. } = self;
        let fsync = u8::from(self.flush);
        format!(
            "--rw={rw} --bs={bs} --iodepth={depth} --runtime={secs} --fsync={fsync} \
             --time_based --randrepeat=0 --norandommap"
        )
    }
}

/// A line of the summary. It concerns the system after the row's first baseline, or the only system.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Goal {
    pub measure: String,
    pub min: Option<f64>,
    pub max: Option<f64>,
    /// Whether a miss is only shown, and does not fail the benchmark.
    pub advisory: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Measure {
    pub title: String,
    /// The figure in the samples, if its name differs from the measure's.
    pub figure: Option<String>,
    /// Whether the figure is divided by that of the baseline in the same round.
    pub relative: bool,
    /// The system to divide by, if it is not the group's baseline.
    pub baseline: Option<String>,
    pub format: Option<Format>,
}

/// The alternatives to about three significant digits.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Format {
    Whole,
    Percent,
    TwoDigits,
    Scientific,
}

/// A table or a plot. Each number is selected by its line and its column together.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct View {
    pub kind: Kind,
    pub title: String,
    /// The document of a table, or the name of a plot in `docs/images`.
    pub file: String,
    /// The name in the comments that enclose the table in its document.
    pub marker: String,
    /// If `lines` or `columns` is absent, the rows whose names start with this take its place.
    pub rows: String,
    pub lines: Option<Vec<Selector>>,
    pub columns: Option<Vec<Selector>>,
    /// The text after each bar's figure, or below the horizontal axis.
    pub unit: String,
    /// Whether bars show their targets.
    pub targets: bool,
    /// The ticks of the vertical axis of curves.
    pub ticks: Vec<f64>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A plain table, or a group of bars for each line.
    #[default]
    Plain,
    /// The table of all goals and their verdicts.
    Summary,
    /// A table with a line for each system of each row.
    Details,
    /// Bars with a scale for each line, because their magnitudes differ.
    SeparateScales,
    /// A curve for each column. The titles of the lines are numbers.
    Curves,
    LogarithmicCurves,
}

/// A line or a column. Its title defaults to that of its row, system or measure.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Selector {
    pub title: Option<String>,
    pub row: Option<String>,
    pub system: Option<String>,
    pub measure: Option<String>,
}
