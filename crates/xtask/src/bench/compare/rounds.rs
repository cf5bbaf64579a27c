//! Runs several contenders in turns, and records the speed and the cost of each run.

use crate::bench::cpu::CpuTimes;
use crate::bench::{median, wait_for_writeback};
use anyhow::{Context, Result};
use e2e::fio::Stats;
use e2e::{Cluster, wait_until};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Instant;

/// The results of one run of one job.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Sample {
    pub iops: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    /// The CPU time of the storage daemons during the job, per request. The load generator is not included.
    pub cpu_us: f64,
    /// The same until the daemons have written back what the job left in their journals.
    pub settled_cpu_us: f64,
    /// The bytes that the daemons wrote to their drives until then, per byte that the job transferred.
    pub written: f64,
    /// The share of all cores that unrelated processes used, from 0 to 1.
    pub unrelated_load: f64,
    /// Further figures of a particular benchmark.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub details: BTreeMap<String, f64>,
}

/// The samples of one job, by contender and round.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Series(pub BTreeMap<String, Vec<Sample>>);

impl Series {
    /// Returns the median of a contender's rounds, or `None` if it did not take part.
    pub fn median(&self, name: &str, field: impl Fn(&Sample) -> f64) -> Option<f64> {
        Some(median(self.0.get(name)?.iter().map(field)))
    }

    /// Returns the ratio of two contenders in each round.
    pub fn ratios(&self, name: &str, baseline: &str, field: impl Fn(&Sample) -> f64) -> Option<Vec<f64>> {
        let rounds = self.0.get(name)?.iter().zip(self.0.get(baseline)?);
        Some(rounds.map(|(sample, baseline)| field(sample) / field(baseline)).collect())
    }

    /// Returns the median of [`Series::ratios`].
    pub fn ratio(&self, name: &str, baseline: &str, field: impl Fn(&Sample) -> f64) -> Option<f64> {
        self.ratios(name, baseline, field).map(median)
    }

    /// Returns the load of unrelated processes during the contender that they disturbed most.
    pub fn unrelated_load(&self) -> f64 {
        self.0.keys().filter_map(|name| self.median(name, |sample| sample.unrelated_load)).fold(0.0, f64::max)
    }
}

/// A system that can run a job.
pub struct Contender<'a> {
    name: String,
    run: Box<dyn FnMut() -> Result<Sample> + 'a>,
}

impl<'a> Contender<'a> {
    pub fn new(name: &str, run: impl FnMut() -> Result<Sample> + 'a) -> Contender<'a> {
        Contender { name: name.into(), run: Box::new(run) }
    }
}

/// Runs each contender once per round. The order is reversed after each round, so that a drift of the machine's speed
/// affects all alike.
pub fn interleave(rounds: usize, mut contenders: Vec<Contender>) -> Result<Series> {
    let mut series = Series::default();
    for _ in 0..rounds {
        for Contender { name, run } in &mut contenders {
            let sample = run().with_context(|| format!("cannot measure {name}"))?;
            series.0.entry(name.clone()).or_default().push(sample);
        }
        contenders.reverse();
    }
    Ok(series)
}

/// Measures what a job costs a set of processes.
#[derive(Clone, Default)]
pub struct Meter {
    /// The processes whose CPU time and writes count.
    pub daemons: Vec<u32>,
    /// All processes of the benchmark, including those of the other contenders.
    pub related: Vec<u32>,
}

impl Meter {
    /// Returns a meter for the blockds of `cluster`.
    pub fn of(cluster: &Cluster, related: &[u32]) -> Result<Meter> {
        Ok(Meter { daemons: cluster.pids(Some("blockd"))?, related: related.into() })
    }

    /// Runs a job on `cluster`, and waits for its writeback. The next job then starts with empty journals.
    pub fn run_on(&self, cluster: &Cluster, job: impl FnOnce() -> Result<Stats>) -> Result<Sample> {
        self.run_and_settle(job, || {
            wait_for_writeback(cluster)?;
            // The last percent of a journal is as much as a job at depth 1 writes.
            let mut last = None;
            wait_until("the writeback to end", 60, || {
                let written = Some(self.written_bytes()?);
                Ok(std::mem::replace(&mut last, written) == written)
            })
        })
    }

    /// Runs a job, and counts nothing after its end.
    pub fn run(&self, job: impl FnOnce() -> Result<Stats>) -> Result<Sample> {
        self.run_and_settle(job, || Ok(()))
    }

    fn run_and_settle(
        &self,
        job: impl FnOnce() -> Result<Stats>,
        settle: impl FnOnce() -> Result<()>,
    ) -> Result<Sample> {
        let cpu = || CpuTimes::now(&self.daemons, &self.related);
        let (written, start, started) = (self.written_bytes()?, cpu()?, Instant::now());
        let stats = job()?;
        let (during, elapsed) = (cpu()?.since(start), started.elapsed());
        settle()?;
        let per_io = |times: CpuTimes| times.measured as f64 / stats.ios.max(1) as f64;
        let available_us = elapsed.as_secs_f64() * 1e6 * std::thread::available_parallelism()?.get() as f64;
        Ok(Sample {
            iops: stats.iops,
            p50_us: stats.p50_us,
            p99_us: stats.p99_us,
            cpu_us: per_io(during),
            settled_cpu_us: per_io(cpu()?.since(start)),
            written: (self.written_bytes()? - written) as f64 / stats.bytes.max(1) as f64,
            unrelated_load: during.unrelated as f64 / available_us,
            details: BTreeMap::new(),
        })
    }

    /// Returns the kernel's count of the bytes that the daemons have sent to block devices.
    fn written_bytes(&self) -> Result<u64> {
        let of_process = |pid| {
            let path = format!("/proc/{pid}/io");
            let counters = std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
            let value =
                counters.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse::<u64>().ok());
            value.with_context(|| format!("{path} lacks write_bytes"))
        };
        self.daemons.iter().map(of_process).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn contenders_take_turns_in_alternating_order() {
        let turn = Cell::new(0.0);
        let run = || Ok(Sample { iops: turn.replace(turn.get() + 1.0) + 1.0, ..Sample::default() });
        let series = interleave(3, vec![Contender::new("a", run), Contender::new("b", run)]).unwrap();
        assert_eq!(series.ratios("b", "a", |sample| sample.iops).unwrap(), [2.0, 3.0 / 4.0, 6.0 / 5.0]);
        assert_eq!(series.ratio("b", "a", |sample| sample.iops), Some(1.2));
        assert_eq!(series.median("c", |sample| sample.iops), None);
    }
}
