//! `cargo xtask bench`: all measurements of speed and latency, each with its target.
//!
//! A machine's speed drifts within minutes. The throughput benchmarks therefore alternate between a baseline
//! and the measured case, and report ratios. They give no verdict if other processes were busy meanwhile.
//! `docs/performance.md` has the results.

mod backups;
mod compare;
mod cpu;
mod encryption;
mod frontends;
mod idle;
mod latency;
mod operations;
mod proxmox;
mod qos;
mod rebuild;
mod report;
mod scale;
mod shards;
mod snapshots;
mod targets;
mod tls;

use anyhow::Result;
use e2e::fio::Stats;
use e2e::{Cluster, wait_until};

#[derive(clap::Subcommand)]
pub enum Benchmark {
    /// All targets for guest I/O, beside a raw file, an earlier build and Ceph (15 minutes, 25 GB of disk)
    Targets(targets::Args),
    /// Eight volumes with one and with two shards per node, and a model of larger hosts (3 minutes)
    Shards(compare::Options),
    /// Placement, rebuilds and the risk of data loss with up to 1,000 simulated nodes, and 100,000 volumes (5 minutes)
    Scale(compare::Options),
    /// QEMU's NBD client, vhost-user-blk and kernel devices, without a virtual machine (3 minutes)
    Frontends(frontends::Args),
    /// Writes after a snapshot, and reads through 50 snapshots or 10 levels of clones
    Snapshots(Mode),
    /// 4 KiB random writes and 1 MiB writes with and without encryption between the nodes (5 minutes)
    Tls {
        /// Run a single short round, and do not fail if the target is missed
        #[arg(long)]
        quick: bool,
    },
    /// 4 KiB random I/O and 1 MiB writes on an encrypted and on an unencrypted volume (5 minutes)
    Encryption {
        /// Number of comparisons for each job
        #[arg(long, default_value_t = 8)]
        rounds: usize,
        /// Duration of each fio job, in seconds
        #[arg(long, default_value_t = 4)]
        secs: u64,
    },
    /// Accuracy of the limits on IOPS and throughput, and small writes beside a stream (5 minutes)
    Qos {
        /// Number of comparisons with and without fair sharing
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        /// Duration of each fio job, in seconds
        #[arg(long, default_value_t = 5)]
        secs: u64,
    },
    /// Latency of snapshots, clones and rollbacks of a large volume, and the stall that its guest sees
    Operations {
        /// Space in use in the volume, in GiB; the drive files stay sparse
        #[arg(long, default_value_t = 100)]
        gib: u64,
    },
    /// Latency of 100 clones, of a live migration's handover, and of a deletion while a node is down
    Control,
    /// Latency of the Proxmox VE plugin, also with 50 allocations or 20 linked clones in parallel
    Proxmox,
    /// How long a guest stalls when daemons are killed, hang or restart
    Failover,
    /// The speed of a rebuild and of a guest beside it, at each pace and after the loss of a node (15 minutes)
    Rebuild {
        /// Data on the lost node, in GiB
        #[arg(long, default_value_t = 10)]
        gib: u64,
        /// Measure only this value of `rebuild_pace`
        #[arg(long, value_parser = rebuild::PACES)]
        pace: Option<String>,
        /// Run a single round of 25 seconds for each pace, lose no node, and do not fail if a target is missed
        #[arg(long)]
        quick: bool,
    },
    /// CPU usage of an idle cluster with ten attached volumes, and of one host with a hundred
    Idle,
    /// Run time of 1,000, 3,000 and 10,000 simulator seeds (30 minutes)
    Simulator,
    /// Backup and restore of 1 GiB with a repository in a directory, beside nbdcopy
    Backups,
}

/// Options of the benchmarks whose results are in the documentation.
#[derive(clap::Args, Clone, Copy)]
pub struct Mode {
    /// Run a single short round, and do not fail if a target is missed
    #[arg(long, conflicts_with = "update_docs")]
    quick: bool,
    /// Write the table and the chart to docs/performance.md
    #[arg(long)]
    update_docs: bool,
}

impl Benchmark {
    pub fn run(self) -> Result<()> {
        match self {
            Benchmark::Targets(args) => targets::run(&args),
            Benchmark::Shards(options) => shards::run(&options),
            Benchmark::Scale(options) => scale::run(&options),
            Benchmark::Frontends(args) => frontends::run(&args),
            Benchmark::Snapshots(mode) => snapshots::run(mode),
            Benchmark::Tls { quick } => tls::run(quick),
            Benchmark::Encryption { rounds, secs } => encryption::run(rounds, secs),
            Benchmark::Qos { rounds, secs } => qos::run(rounds, secs),
            Benchmark::Operations { gib } => operations::run(gib),
            Benchmark::Control => latency::control(),
            Benchmark::Proxmox => proxmox::run(),
            Benchmark::Failover => latency::failover(),
            Benchmark::Rebuild { gib, pace, quick } => rebuild::run(gib, pace.as_deref(), quick),
            Benchmark::Idle => idle::run(),
            Benchmark::Simulator => latency::simulator(),
            Benchmark::Backups => backups::run(),
        }
    }
}

/// A time-based fio job.
#[derive(Clone, Copy, Debug)]
struct Job {
    /// fio's `rw` option, such as `randwrite`.
    pattern: &'static str,
    block_size: &'static str,
    queue_depth: u32,
    secs: u64,
    /// The job touches this much at the start of its target.
    size_mib: u64,
}

impl Job {
    fn fio_options(&self) -> String {
        let Job { pattern, block_size, queue_depth, secs, size_mib } = self;
        format!(
            "--rw={pattern} --bs={block_size} --iodepth={queue_depth} --runtime={secs} --size={size_mib}m \
             --time_based --randrepeat=0 --norandommap"
        )
    }

    /// Runs the job on a volume, attached on n1.
    fn run(&self, cluster: &Cluster, volume: &str) -> Result<Stats> {
        cluster.fio("n1", volume, &self.fio_options())?.finish()
    }
}

/// Returns the fio options that write `mib` once, sequentially.
fn fill_options(mib: u64) -> String {
    format!("--rw=write --bs=1m --iodepth=8 --size={mib}m")
}

/// Waits until the journals are at most 1 % full, so that a job does not pay for the writes of the last one.
fn wait_for_writeback(cluster: &Cluster) -> Result<()> {
    wait_until("the journals to drain", 120, || {
        Ok(cluster.metric("blockd_drive_journal_used_bytes")? * 100
            <= cluster.metric("blockd_drive_journal_bytes")?)
    })
}

/// Returns the median, or the upper of the two middle values. Returns 0 if there are no values.
fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(0.0)
}

/// Returns the medians of the IOPS and the latency percentiles of several runs.
fn median_stats(runs: &[Stats]) -> Stats {
    let of = |field: fn(&Stats) -> f64| median(runs.iter().map(field));
    Stats { iops: of(|s| s.iops), p50_us: of(|s| s.p50_us), p99_us: of(|s| s.p99_us), ..Stats::default() }
}
