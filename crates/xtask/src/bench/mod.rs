//! `cargo xtask bench`: all measurements of speed and latency, each with its target.
//!
//! Most benchmarks are data: a `scenario` in `tools/benchmarks` lists clusters, workloads, targets and tables. The
//! `runner` lets the `lab` take the samples, and `report` derives everything that is shown from these `results`.
//! The other modules time sequences of operations, which are clearer as code. `docs/internals/benchmarks.md` has the results.

mod backups;
mod lab;
mod latency;
mod lost_node;
mod operations;
mod proxmox;
mod report;
mod results;
mod revision;
mod runner;
mod scenario;
mod shares;
mod site;
mod writeback;

use anyhow::Result;
use runner::Options;
use std::path::PathBuf;

#[derive(clap::Subcommand)]
pub enum Benchmark {
    /// IOPS, latency, CPU time and drive bytes, beside the floor, a raw file, an earlier build and Ceph
    Targets(Options),
    /// The figures of the README: long runs with snapshots and rewind, beside Ceph (35 minutes, 36 GB of disk)
    Published(Options),
    /// Eight volumes with one and with two shards per node, and a model of larger hosts (3 minutes)
    Shards(Options),
    /// Placement, rebuilds and the risk of data loss with up to 1,000 simulated nodes, and 100,000 volumes (5 minutes)
    Scale(Options),
    /// QEMU's NBD client, fio's and vhost-user-blk, without a virtual machine (3 minutes)
    Frontends(Options),
    /// QEMU's NBD client beside ublk and kernel NBD devices, in an emulated guest (needs root)
    KernelDevices(Options),
    /// Writes after a snapshot, and reads through 50 snapshots or 10 levels of clones
    Snapshots(Options),
    /// 4 KiB random writes and 1 MiB writes with and without encryption between the nodes (5 minutes)
    Tls(Options),
    /// 4 KiB random I/O and 1 MiB writes on an encrypted and on an unencrypted volume (5 minutes)
    Encryption(Options),
    /// Accuracy of the limits on IOPS and throughput, and small writes beside a stream
    Qos(Options),
    /// The speed of a rebuild and of a guest beside it, at each pace
    Rebuild(Options),
    /// CPU usage of an idle cluster with ten attached volumes, and of one host with a hundred
    Idle(Options),
    /// A scenario of your own, like those in tools/benchmarks
    Scenario {
        /// The scenario's TOML file
        file: PathBuf,
        #[command(flatten)]
        options: Options,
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
    /// The rebuild of a lost node: the guest's speed, and each node's share of the work
    LostNode {
        /// Data on the lost node, in GiB
        #[arg(long, default_value_t = 10)]
        gib: u64,
    },
    /// Run time of 1,000, 3,000 and 10,000 simulator seeds (30 minutes)
    Simulator,
    /// Backup and restore of 1 GiB with a repository in a directory, beside nbdcopy
    Backups,
    /// The flushes and the rate of small files that a Linux guest copies into a share (needs root)
    Shares,
    /// The bytes of its own writeback that a Linux guest's commit waits for, on each front end (needs root)
    Writeback,
    /// Drive bytes, space, memory, mounts and restarts with large volumes (16 GB of disk)
    Store(Options),
    /// Scattered overwrites on drives that are 85 % full, while snapshots come and go (30 minutes, 13 GB of disk)
    Churn(Options),
    /// Resyncs, creation, mounts, rewind and backups with large volumes and long histories
    Site {
        /// Measure only these rows
        #[arg(long, value_name = "ROW", value_delimiter = ',')]
        rows: Vec<site::Row>,
        /// Length of the long history in the row `resync`
        #[arg(long, value_name = "N", default_value_t = 1440)]
        points: u32,
    },
}

impl Benchmark {
    pub fn run(self) -> Result<()> {
        let run = |name, options| runner::run(&scenario::path(name), &options);
        match self {
            Benchmark::Targets(options) => run("targets", options),
            Benchmark::Published(options) => run("published", options),
            Benchmark::Shards(options) => run("shards", options),
            Benchmark::Scale(options) => run("scale", options),
            Benchmark::Frontends(options) => run("frontends", options),
            Benchmark::KernelDevices(options) => run("kernel-devices", options),
            Benchmark::Snapshots(options) => run("snapshots", options),
            Benchmark::Tls(options) => run("tls", options),
            Benchmark::Encryption(options) => run("encryption", options),
            Benchmark::Qos(options) => run("qos", options),
            Benchmark::Rebuild(options) => run("rebuild", options),
            Benchmark::Idle(options) => run("idle", options),
            Benchmark::Scenario { file, options } => runner::run(&file, &options),
            Benchmark::Operations { gib } => operations::run(gib),
            Benchmark::Control => latency::control(),
            Benchmark::Proxmox => proxmox::run(),
            Benchmark::Failover => latency::failover(),
            Benchmark::LostNode { gib } => lost_node::run(gib),
            Benchmark::Simulator => latency::simulator(),
            Benchmark::Backups => backups::run(),
            Benchmark::Shares => shares::run(),
            Benchmark::Writeback => writeback::run(),
            Benchmark::Store(options) => run("store", options),
            Benchmark::Churn(options) => run("churn", options),
            Benchmark::Site { rows, points } => site::run(&rows, points),
        }
    }
}
