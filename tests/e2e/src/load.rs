//! Runs `blockctl load`, the project's own verifying NBD client.
//!
//! A load writes stamped blocks at random offsets and records each request and response in a log file.
//! [`Cluster::check`] later compares a volume or snapshot with that log. This module also follows the log
//! while it grows, so that a test can wait for a number of writes instead of sleeping.
//!
//! A log line is a letter, a time in nanoseconds, and fields that depend on the letter:
//!
//! | Letter | Event |
//! | --- | --- |
//! | `C`, `L` | Connected, or connection lost |
//! | `S` | Write sent, with its sequence number, offset, length and FUA flag |
//! | `A`, `E` | Write acknowledged, or failed |
//! | `F` | Flush sent; only one is in flight at a time |
//! | `D`, `X` | Flush completed, or failed |

use crate::{Cluster, Json, Outcome, Process, Run, wait_until};
use anyhow::{Context, Result, ensure};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{BufRead, BufReader, Seek, SeekFrom};
use std::path::Path;
use std::time::Duration;

/// The duration of a load that is meant to run until it is stopped.
const UNLIMITED_SECS: u32 = 3600;
const PROGRESS_TIMEOUT_SECS: u64 = 120;

/// The summary that a load prints when it exits.
#[derive(Clone, Copy, Debug)]
pub struct Report {
    /// The number of acknowledged writes.
    pub writes: u64,
    /// The total size of the acknowledged writes.
    pub bytes: u64,
    /// The number of failed writes and flushes.
    pub errors: u64,
    /// The longest time in which no request completed.
    pub longest_gap: Duration,
    /// The latency of the slowest write or flush.
    pub longest_request: Duration,
}

impl Report {
    fn parse(outcome: &Outcome) -> Result<Report> {
        let json = outcome.json()?;
        Ok(Report {
            writes: json.uint("writes")?,
            bytes: json.uint("bytes")?,
            errors: json.uint("errors")?,
            longest_gap: Duration::from_micros(json.uint("longest_gap_us")?),
            longest_request: Duration::from_micros(json.uint("longest_us")?),
        })
    }
}

/// The progress of a load according to its log.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// The number of acknowledged writes.
    pub writes: u64,
    /// The number of acknowledged writes that a completed flush covers.
    pub flushed_writes: u64,
    /// The number of failed writes and flushes.
    pub errors: u64,
    /// The number of connections, including the first.
    pub connections: u64,
    /// The longest time between two completions.
    pub longest_gap: Duration,
    writes_before_flush: u64,
    last_completion: Duration,
    /// The sequence numbers of the writes that await a response.
    in_flight: BTreeSet<u64>,
}

impl Progress {
    /// Returns the totals of a log's text, without its last line if that is incomplete.
    pub fn of_log(log: &str) -> Result<Progress> {
        let mut progress = Progress::default();
        log.split_inclusive('\n')
            .filter(|line| line.ends_with('\n'))
            .try_for_each(|line| progress.record(line))?;
        Ok(progress)
    }

    fn record(&mut self, line: &str) -> Result<()> {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let number = |index: usize| -> Result<u64> {
            let field = fields.get(index).and_then(|field| field.parse().ok());
            field.with_context(|| format!("malformed line in the load's log: {line}"))
        };
        let letter = fields.first().copied().unwrap_or_default();
        match letter {
            "C" => self.connections += 1,
            "L" => self.in_flight.clear(),
            "S" => _ = self.in_flight.insert(number(2)?),
            "A" => {
                self.in_flight.remove(&number(2)?);
                self.writes += 1;
            }
            "F" => self.writes_before_flush = self.writes,
            "D" => self.flushed_writes = self.writes_before_flush,
            "E" | "X" => self.errors += 1,
            _ => {}
        }
        if matches!(letter, "A" | "D" | "E" | "X") {
            let time = Duration::from_nanos(number(1)?);
            self.longest_gap = self.longest_gap.max(time.saturating_sub(self.last_completion));
            self.last_completion = time;
        }
        Ok(())
    }
}

/// A running load. It is killed when dropped.
pub struct Load {
    process: Process,
    log: BufReader<File>,
    /// The part of the log's last line that has been written so far.
    partial_line: String,
    progress: Progress,
}

impl Load {
    /// Reads the new lines of the log and returns the totals of this run.
    pub fn progress(&mut self) -> Result<&Progress> {
        while self.log.read_line(&mut self.partial_line)? > 0 && self.partial_line.ends_with('\n') {
            self.progress.record(&self.partial_line)?;
            self.partial_line.clear();
        }
        Ok(&self.progress)
    }

    /// Waits until `count` more writes have been acknowledged and flushed.
    ///
    /// # Errors
    ///
    /// Fails if the load exits first or a request fails.
    pub fn wait_for_writes(&mut self, count: u64) -> Result<()> {
        let target = self.progress()?.writes + count;
        wait_until(&format!("the load to flush {count} more writes"), PROGRESS_TIMEOUT_SECS, || {
            let progress = self.progress()?;
            ensure!(progress.errors == 0, "requests of the load failed: {progress:?}");
            if progress.flushed_writes >= target {
                return Ok(true);
            }
            self.process.ensure_running().map(|()| false)
        })
    }

    /// Waits until all writes sent so far, and some more, have been acknowledged, then kills the load. The
    /// writes in flight at that moment may or may not take effect, which [`Cluster::check`] allows for.
    ///
    /// # Errors
    ///
    /// Fails if the load has exited, is stuck, or has seen a failed request.
    pub fn stop(mut self) -> Result<Progress> {
        let pending = self.progress()?.in_flight.clone();
        self.wait_for_writes(100)?;
        wait_until("responses to the load's pending writes", PROGRESS_TIMEOUT_SECS, || {
            Ok(self.progress()?.in_flight.is_disjoint(&pending))
        })?;
        ensure!(self.progress.errors == 0, "requests of the load failed: {:?}", self.progress);
        self.process.ensure_running()?;
        Ok(self.progress)
    }

    /// Waits for the end of a load that was started with `--secs`.
    ///
    /// # Errors
    ///
    /// Fails if the load wrote nothing, saw a failed request or lost its connection for good.
    pub fn finish(self) -> Result<Report> {
        let report = Report::parse(&self.process.wait()?.success()?)?;
        ensure!(report.errors == 0 && report.writes > 0, "the load failed: {report:?}");
        Ok(report)
    }

    /// Waits until a load whose volume was taken over has exited or has seen 100 requests fail, and kills it.
    pub fn expect_fencing(mut self) -> Result<()> {
        wait_until("the requests of a fenced load to fail", PROGRESS_TIMEOUT_SECS, || {
            Ok(self.progress()?.errors >= 100 || !self.process.is_running()?)
        })
    }

    /// Waits for the end of a load whose server has been killed.
    ///
    /// # Errors
    ///
    /// Fails if the load succeeded or wrote nothing, because the kill then tested nothing.
    pub fn expect_disconnect(self) -> Result<Report> {
        let outcome = self.process.wait()?;
        ensure!(!outcome.status.success(), "the load finished before its server was killed: {outcome}");
        let report = Report::parse(&outcome)?;
        ensure!(report.writes > 0, "the load wrote nothing: {outcome}");
        Ok(report)
    }
}

/// Loads. `log` names a file in the work directory, and `options` are those of `blockctl load`.
impl Cluster {
    fn spawn_load(&self, node: &str, volume: &str, log: &str, options: &str) -> Result<Load> {
        // Several runs may share a log. Only this run's lines count as progress.
        let mut file = File::options().read(true).append(true).create(true).open(self.path(log))?;
        file.seek(SeekFrom::End(0))?;
        let mut load = self.command("--format json --yes load");
        load.arg(self.uri(node, volume)).args(["--log", log]).words(options);
        if !options.contains("--secs") {
            load.arg(format!("--secs={UNLIMITED_SECS}"));
        }
        let process = load.start()?;
        let log = BufReader::new(file);
        Ok(Load { process, log, partial_line: String::new(), progress: Progress::default() })
    }

    /// Starts a load and waits until it has flushed a write. Without `--secs` it runs until it is stopped.
    pub fn start_load(&self, node: &str, volume: &str, log: &str, options: &str) -> Result<Load> {
        let mut load = self.spawn_load(node, volume, log, options)?;
        load.wait_for_writes(1)?;
        Ok(load)
    }

    /// Runs a load for `secs` seconds. Fails like [`Load::finish`].
    pub fn write(&self, node: &str, volume: &str, log: &str, secs: u32, options: &str) -> Result<Report> {
        self.spawn_load(node, volume, log, &format!("--secs {secs} {options}"))?.finish()
    }

    /// Runs a load for `secs` seconds and returns its report even if requests failed.
    pub fn try_write(&self, node: &str, volume: &str, log: &str, secs: u32) -> Result<Report> {
        Report::parse(&self.spawn_load(node, volume, log, &format!("--secs {secs}"))?.process.wait()?)
    }

    /// Reads `export` through `node`. Fails if an acknowledged write in `log` is missing or torn.
    pub fn check(&self, node: &str, export: &str, log: &str) -> Result<()> {
        self.command("load check").arg(self.uri(node, export)).arg(log).run().map(drop)
    }
}

/// Copies a log without the writes below the volume offset `start`. The copy can be checked while another
/// load writes below that offset.
pub fn copy_log_from_offset(log: &Path, copy: &Path, start: u64) -> Result<()> {
    let mut lines = String::new();
    for line in std::fs::read_to_string(log)?.lines() {
        if let ["S", time, sequence, offset, len, fua] = line.split(' ').collect::<Vec<_>>()[..] {
            let offset: u64 = offset.parse()?;
            let begin = offset.max(start);
            let end = offset + len.parse::<u64>()?;
            if begin < end {
                writeln!(lines, "S {time} {sequence} {begin} {} {fua}", end - begin)?;
            }
        } else {
            writeln!(lines, "{line}")?;
        }
    }
    Ok(std::fs::write(copy, lines)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flush_covers_only_writes_acknowledged_before_it_was_sent() {
        let mut progress = Progress::default();
        for line in ["C 0", "A 10 1", "F 11 3", "A 50 2", "D 55 3", "E 60 4 5", "L 61", "C 70"] {
            progress.record(line).unwrap();
        }
        assert_eq!((progress.writes, progress.flushed_writes), (2, 1));
        assert_eq!((progress.errors, progress.connections), (1, 2));
        assert_eq!(progress.longest_gap, Duration::from_nanos(40));
    }
}
