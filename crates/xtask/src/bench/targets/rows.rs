//! The workloads of `cargo xtask bench targets`, and their targets.

use crate::bench::Job;
use serde::{Deserialize, Serialize};

/// The names of the contenders in the saved results.
pub const CURRENT: &str = "current";
pub const PREVIOUS: &str = "previous";
pub const RAW: &str = "raw";
pub const CEPH: &str = "ceph";

/// Returns the name of the unloaded cluster with which a build's loaded cluster is compared.
pub fn reference_of(build: &str) -> String {
    format!("{build} reference")
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Row {
    Burst,
    Steady,
    Latency,
    Flush,
    WriteThrough,
    Read,
    LargeWrite,
    LargeRead,
    Rebuild,
    Full,
    HundredVolumes,
    BusyVolumes,
    ThousandVolumes,
}

/// A figure that is derived from the samples of a row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Measure {
    /// IOPS, relative to the raw file or to the reference cluster.
    Speed,
    /// The median latency, relative to the raw file.
    Latency,
    /// CPU time per request in microseconds.
    Cpu,
    /// CPU time per request, relative to the reference cluster.
    RelativeCpu,
    /// Drive bytes per guest byte.
    Written,
    /// The speed of a rebuild beside a guest, relative to its speed alone.
    RebuildSpeed,
    /// The guest's IOPS during a rebuild, relative to normal.
    GuestSpeed,
}

impl Measure {
    pub fn more_is_better(self) -> bool {
        matches!(self, Measure::Speed | Measure::RebuildSpeed | Measure::GuestSpeed)
    }
}

impl Row {
    /// Returns whether the row compares a loaded cluster with a reference cluster, and not with the raw file.
    pub fn is_loaded(self) -> bool {
        self >= Row::Full
    }

    pub fn title(self) -> &'static str {
        match self {
            Row::Burst => "4 KiB random write, depth 32, burst",
            Row::Steady => "4 KiB random write, depth 32, steady",
            Row::Latency => "4 KiB random write, depth 1",
            Row::Flush => "4 KiB write and flush, depth 1",
            Row::WriteThrough => "Write and flush, write-through drives",
            Row::Read => "4 KiB random read, depth 32",
            Row::LargeWrite => "1 MiB write, depth 8",
            Row::LargeRead => "1 MiB read, depth 8",
            Row::Rebuild => "Rebuild beside a guest",
            Row::Full => "Drives 90 % full",
            Row::HundredVolumes => "100 attached volumes, one writing",
            Row::BusyVolumes => "100 attached volumes, 32 writing",
            Row::ThousandVolumes => "1,000 attached volumes, one writing",
        }
    }

    /// Returns the figures that the summary shows, each with its target if it has one.
    pub fn goals(self) -> &'static [(Measure, Option<f64>)] {
        use Measure::{Cpu, GuestSpeed, Latency, RebuildSpeed, RelativeCpu, Speed, Written};
        match self {
            Row::Burst => &[(Speed, Some(0.75)), (Cpu, Some(20.0))],
            Row::Steady => &[(Speed, Some(0.45)), (Cpu, Some(35.0)), (Written, None)],
            Row::Latency => &[(Latency, Some(4.0))],
            Row::Flush => &[(Speed, Some(0.35)), (Cpu, None)],
            Row::WriteThrough | Row::LargeRead => &[(Speed, None), (Cpu, None)],
            Row::Read => &[(Speed, Some(0.85)), (Cpu, Some(6.0))],
            Row::LargeWrite => &[(Cpu, Some(1500.0)), (Written, None)],
            Row::Rebuild => &[(RebuildSpeed, Some(0.25)), (GuestSpeed, Some(0.7))],
            Row::Full | Row::HundredVolumes => &[(Speed, Some(0.9)), (RelativeCpu, Some(1.1))],
            Row::BusyVolumes | Row::ThousandVolumes => &[(Speed, None), (RelativeCpu, None)],
        }
    }

    pub fn job(self, secs: u64, size_mib: u64) -> Job {
        let (pattern, block_size, queue_depth) = match self {
            Row::Latency | Row::Flush | Row::WriteThrough => ("randwrite", "4k", 1),
            Row::Read => ("randread", "4k", 32),
            Row::LargeWrite => ("write", "1m", 8),
            Row::LargeRead => ("read", "1m", 8),
            _ => ("randwrite", "4k", 32),
        };
        Job { pattern, block_size, queue_depth, secs, size_mib }
    }
}
