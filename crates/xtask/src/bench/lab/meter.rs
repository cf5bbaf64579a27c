//! Measures the CPU time and the drive writes of a job, and the load of unrelated processes, from `/proc`.

use super::profile::Profile;
use crate::bench::results::{Sample, sample};
use anyhow::{Context, Result};
use e2e::fio::Stats;
use e2e::io_counter;
use std::fs;
use std::path::PathBuf;
use std::time::Instant;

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

/// Measures what a job costs a set of processes.
pub struct Meter {
    /// The processes whose CPU time and writes count.
    pub daemons: Vec<u32>,
    /// All processes of the benchmark, including those of the other systems.
    pub related: Vec<u32>,
    /// The file for a profile of the daemons during the job.
    pub profile: Option<PathBuf>,
}

impl Meter {
    /// Runs a job, and counts nothing after its end.
    pub fn run(&self, job: impl FnOnce() -> Result<Stats>) -> Result<Sample> {
        self.run_and_settle(job, || Ok(()))
    }

    /// Runs a job, and also counts the work that the daemons do until `settle` returns.
    pub fn run_and_settle(
        &self,
        job: impl FnOnce() -> Result<Stats>,
        settle: impl FnOnce() -> Result<()>,
    ) -> Result<Sample> {
        let profile = self.profile.as_deref().map(|file| Profile::start(&self.daemons, file)).transpose()?;
        let cpu = || CpuTimes::now(&self.daemons, &self.related);
        let written = self.written_bytes()?;
        let start = cpu()?;
        let started = Instant::now();
        let stats = job()?;
        let during = cpu()?.since(start);
        let elapsed = started.elapsed();
        profile.map_or(Ok(()), Profile::finish)?;
        settle()?;
        let per_io = |times: CpuTimes| times.measured as f64 / stats.ios.max(1) as f64;
        let available_us = elapsed.as_secs_f64() * 1e6 * std::thread::available_parallelism()?.get() as f64;
        let mut figures = sample([
            ("ios", stats.ios as f64),
            ("iops", stats.iops),
            ("p50_us", stats.p50_us),
            ("p99_us", stats.p99_us),
            ("unrelated_load", during.unrelated as f64 / available_us),
        ]);
        if stats.flush_p50_us > 0.0 {
            figures.insert("commit_us".into(), stats.p50_us + stats.flush_p50_us);
        }
        if !self.daemons.is_empty() {
            figures.extend(sample([
                ("cpu_us", per_io(during)),
                ("settled_cpu_us", per_io(cpu()?.since(start))),
                ("written", (self.written_bytes()? - written) as f64 / stats.bytes.max(1) as f64),
            ]));
        }
        Ok(figures)
    }

    /// Returns the kernel's count of the bytes that the daemons have sent to block devices.
    pub fn written_bytes(&self) -> Result<u64> {
        self.daemons.iter().map(|pid| io_counter(*pid, "write_bytes")).sum()
    }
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
        let listed = CpuTimes::now(&[], &[pid]).unwrap();
        let unlisted = CpuTimes::now(&[], &[]).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        waited.unwrap();
        assert!(used.unrelated >= used.measured, "{used:?}");
        assert!(unlisted.unrelated >= listed.unrelated + 200_000, "{unlisted:?} {listed:?}");
    }
}
