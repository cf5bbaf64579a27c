//! Measures the CPU time of the cluster and of unrelated processes, from `/proc`.

use anyhow::{Context, Result};
use e2e::Cluster;
use e2e::fio::Stats;
use std::fs;

/// The unit of times in `/proc/PID/stat`. `USER_HZ` is 100 on all supported architectures.
const TICK_US: u64 = 10_000;

/// CPU times in microseconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct CpuTimes {
    /// The time of the processes that are being measured.
    pub measured: u64,
    /// The time of processes that are not part of the benchmark, including their reaped children. Kernel
    /// threads and interrupts are not counted, because they mostly work for the benchmark.
    pub unrelated: u64,
}

impl CpuTimes {
    /// Reads the times used so far. `related` lists all processes of the cluster. This process and its reaped
    /// children, such as fio, count as related too.
    pub fn now(measured: &[u32], related: &[u32]) -> Result<CpuTimes> {
        let mut times = CpuTimes::default();
        for entry in fs::read_dir("/proc").context("cannot read /proc")? {
            let Some(pid) = entry?.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            // The process may have exited since the directory was read.
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            let Some(process) = ProcessTimes::parse(&stat) else { continue };
            if measured.contains(&pid) {
                times.measured += process.own;
            }
            if !process.is_kernel_thread && pid != std::process::id() && !related.contains(&pid) {
                times.unrelated += process.own + process.reaped_children;
            }
        }
        Ok(times)
    }

    pub fn since(self, earlier: CpuTimes) -> CpuTimes {
        CpuTimes {
            measured: self.measured.saturating_sub(earlier.measured),
            unrelated: self.unrelated.saturating_sub(earlier.unrelated),
        }
    }
}

/// The results of a fio job and the CPU usage during it.
pub struct Measurement {
    pub stats: Stats,
    /// The CPU time of all blockd processes per request, in microseconds.
    pub blockd_us_per_io: f64,
    /// The share of all cores that unrelated processes used, from 0 to 1.
    pub unrelated_load: f64,
}

/// Runs a fio job and measures the CPU usage during it.
pub fn measure(cluster: &Cluster, job: impl FnOnce() -> Result<Stats>) -> Result<Measurement> {
    let (blockds, all) = (cluster.pids(Some("blockd"))?, cluster.pids(None)?);
    let before = CpuTimes::now(&blockds, &all)?;
    let stats = job()?;
    let used = CpuTimes::now(&blockds, &all)?.since(before);
    let available_us = stats.runtime.as_secs_f64() * 1e6 * std::thread::available_parallelism()?.get() as f64;
    Ok(Measurement {
        stats,
        blockd_us_per_io: used.measured as f64 / stats.ios.max(1) as f64,
        unrelated_load: used.unrelated as f64 / available_us,
    })
}

/// One process's CPU times in microseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ProcessTimes {
    own: u64,
    reaped_children: u64,
    is_kernel_thread: bool,
}

impl ProcessTimes {
    /// Parses `/proc/PID/stat`; see proc_pid_stat(5).
    fn parse(stat: &str) -> Option<ProcessTimes> {
        const PF_KTHREAD: u64 = 0x0020_0000;
        // The process name may contain spaces and parentheses, so fields are counted from its end.
        let (_, fields) = stat.rsplit_once(')')?;
        let field = |index: usize| fields.split_whitespace().nth(index)?.parse::<u64>().ok();
        let user_and_system = |index: usize| Some((field(index)? + field(index + 1)?) * TICK_US);
        Some(ProcessTimes {
            own: user_and_system(11)?,
            reaped_children: user_and_system(13)?,
            is_kernel_thread: field(6)? & PF_KTHREAD != 0,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    #[test]
    fn stat_is_parsed_whatever_the_process_name() {
        let stat = "7 (a ) b) S 1 7 7 0 -1 4194560 10 0 0 0 3 4 50 60 20 0 1 0 99";
        let expected = ProcessTimes { own: 70_000, reaped_children: 1_100_000, is_kernel_thread: false };
        assert_eq!(ProcessTimes::parse(stat), Some(expected));
        assert!(ProcessTimes::parse(&stat.replace("4194560", "69238880")).unwrap().is_kernel_thread);
        assert_eq!(ProcessTimes::parse("7 (a"), None);
    }

    #[test]
    fn busy_process_counts_as_unrelated_unless_it_is_listed() {
        let mut child =
            Command::new("sh").args(["-c", "while :; do :; done"]).stdin(Stdio::null()).spawn().unwrap();
        let pid = child.id();
        let before = CpuTimes::now(&[pid], &[]).unwrap();
        let mut used = CpuTimes::default();
        let waited = e2e::wait_until("the child to use CPU time", 30, || {
            used = CpuTimes::now(&[pid], &[])?.since(before);
            Ok(used.measured >= 200_000)
        });
        let (listed, unlisted) = (CpuTimes::now(&[], &[pid]).unwrap(), CpuTimes::now(&[], &[]).unwrap());
        child.kill().unwrap();
        child.wait().unwrap();
        waited.unwrap();
        assert!(used.unrelated >= used.measured, "{used:?}");
        assert!(unlisted.unrelated >= listed.unrelated + 200_000, "{unlisted:?} {listed:?}");
    }
}
