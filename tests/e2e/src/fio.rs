//! Runs one fio job and parses its JSON output.

use crate::{Cluster, Json, Process, Run};
use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::Value;
use std::process::Command;
use std::time::Duration;

/// Options for mixed random reads and writes of 512 B to 256 KiB that fio verifies. The caller adds `--size`
/// and `--runtime`.
pub const MIXED_VERIFY: &str =
    "--rw=randrw --bsrange=512-256k --iodepth=32 --verify=crc32c --verify_fatal=1 --time_based";

/// The results of a job, with reads, writes and trims combined.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    /// The errno that ended the job, or 0.
    pub errno: u64,
    /// The number of requests.
    pub ios: u64,
    /// The number of bytes transferred or trimmed.
    pub bytes: u64,
    /// Requests per second.
    pub iops: f64,
    /// The median latency in microseconds. For a mixed job, the weighted mean of each direction's median.
    pub p50_us: f64,
    /// The 99th percentile of the latency in microseconds, combined like `p50_us`.
    pub p99_us: f64,
    /// The median latency of flushes in microseconds, or 0 without flushes. The other fields leave flushes out.
    pub flush_p50_us: f64,
    /// The latency of the slowest request.
    pub longest_request: Duration,
    /// The job's run time.
    pub runtime: Duration,
}

impl Stats {
    fn parse(output: &str) -> Result<Stats> {
        // fio may print notes before the JSON.
        let json: Value = serde_json::from_str(&output[output.find('{').context("fio printed no JSON")?..])?;
        let job = &json["jobs"][0];
        let runtime = Duration::from_millis(job["job_runtime"].as_u64().unwrap_or(0));
        let mut stats = Stats { errno: job.uint("error")?, runtime, ..Stats::default() };
        for direction in ["read", "write", "trim"].map(|name| &job[name]) {
            let ios = direction["total_ios"].as_u64().unwrap_or(0);
            let latency = &direction["clat_ns"];
            let weighted_us =
                |key: &str| latency["percentile"][key].as_f64().unwrap_or(0.0) / 1e3 * ios as f64;
            let longest = Duration::from_nanos(latency["max"].as_u64().unwrap_or(0));
            stats.ios += ios;
            stats.bytes += direction["io_bytes"].as_u64().unwrap_or(0);
            stats.iops += direction["iops"].as_f64().unwrap_or(0.0);
            stats.p50_us += weighted_us("50.000000");
            stats.p99_us += weighted_us("99.000000");
            stats.longest_request = stats.longest_request.max(longest);
        }
        stats.p50_us /= stats.ios.max(1) as f64;
        stats.p99_us /= stats.ios.max(1) as f64;
        stats.flush_p50_us = job["sync"]["lat_ns"]["percentile"]["50.000000"].as_f64().unwrap_or(0.0) / 1e3;
        Ok(stats)
    }

    fn success(self) -> Result<Stats> {
        ensure!(self.errno == 0, "fio failed with errno {} after {} bytes", self.errno, self.bytes);
        Ok(self)
    }
}

/// A running fio job. It is killed when dropped.
pub struct Fio(Process);

impl Fio {
    /// Starts one job with the command `fio`. `target` holds the options that select the engine and the device.
    pub fn start(mut fio: Command, target: &[&str], options: &str) -> Result<Fio> {
        // With `--thread`, fio does not fork a worker that would outlive a killed parent.
        fio.words("--output-format=json --name=job --thread").args(target).words(options).start().map(Fio)
    }

    /// Returns whether the job has not ended yet.
    pub fn is_running(&mut self) -> Result<bool> {
        self.0.is_running()
    }

    /// Waits for the job to end and returns its results, even if it failed.
    pub fn wait(self) -> Result<Stats> {
        let outcome = self.0.wait()?;
        Stats::parse(&outcome.text()).with_context(|| outcome.to_string())
    }

    /// Waits for the job to end. Fails if it saw an I/O or verification error.
    pub fn finish(self) -> Result<Stats> {
        let outcome = self.0.wait()?.success()?;
        Stats::parse(&outcome.text()).and_then(Stats::success).with_context(|| outcome.to_string())
    }

    /// Interrupts the job. Fails if it had ended already or has reported an error.
    pub fn stop(mut self) -> Result<()> {
        self.0.ensure_running()?;
        self.0.signal(Signal::INT)?;
        let outcome = self.0.wait()?;
        let quiet = outcome.stderr.trim().is_empty() || outcome.stderr.contains("terminating on signal 2");
        ensure!(quiet, "{outcome}");
        Ok(())
    }
}

/// fio jobs. They run in the work directory, where fio also leaves its logs and verification state.
impl Cluster {
    /// Starts fio on a volume through NBD.
    pub fn fio(&self, node: &str, volume: &str, options: &str) -> Result<Fio> {
        self.start_fio(&["--ioengine=nbd", &format!("--uri={}", self.uri(node, volume))], options)
    }

    /// Starts fio on a file in the work directory, with `O_DIRECT` and `io_uring` as blockd uses them.
    pub fn fio_on_file(&self, file: &str, options: &str) -> Result<Fio> {
        self.start_fio(&["--ioengine=io_uring", "--direct=1", &format!("--filename={file}")], options)
    }

    /// Starts the same job on each of several volumes. The results are those of all jobs together.
    pub fn fio_on_each(&self, node: &str, volumes: &[String], options: &str) -> Result<Fio> {
        let mut fio = self.program("fio");
        fio.words("--output-format=json --thread --group_reporting --ioengine=nbd").words(options);
        for volume in volumes {
            fio.arg(format!("--name={volume}")).arg(format!("--uri={}", self.uri(node, volume)));
        }
        fio.start().map(Fio)
    }

    fn start_fio(&self, target: &[&str], options: &str) -> Result<Fio> {
        Fio::start(self.program("fio"), target, options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_json_after_leading_notes() {
        let output = r#"note: ignored
            {"jobs":[{"error":0,"job_runtime":2000,"read":{"total_ios":0},
            "sync":{"lat_ns":{"percentile":{"50.000000":3000}}},
            "write":{"total_ios":100,"iops":50.0,"io_bytes":409600,
            "clat_ns":{"percentile":{"50.000000":1000,"99.000000":9000}}}}]}"#;
        let stats = Stats::parse(output).unwrap();
        assert_eq!((stats.iops, stats.p50_us, stats.p99_us, stats.bytes), (50.0, 1.0, 9.0, 409_600));
        assert_eq!(stats.flush_p50_us, 3.0);
        assert_eq!(stats.runtime, Duration::from_secs(2));
    }

    #[test]
    fn a_job_with_an_errno_is_a_failure() {
        assert!(Stats::parse(r#"{"jobs":[{"error":5}]}"#).unwrap().success().is_err());
    }
}
