//! Samples the daemons' resources and the used space, and finds the figures that rise.

use super::cluster::{self, HOSTS, SPARED_HOSTS, ctl};
use super::evidence;
use anyhow::Result;
use e2e::{Json, eventually};
use hosts::Host;
use std::collections::BTreeMap;
use std::io::Write;
use std::time::{Duration, Instant};

/// The figures that `usage.sh` prints, each with the growth that is allowed in addition to a tenth.
const RESOURCES: [(&str, u64); 3] = [("memory", 4 << 20), ("descriptors", 2), ("threads", 2)];
/// The indexes in [`RESOURCES`] of the figures that blockd keeps raised for some seconds after a burst of work.
const LINGERING: [usize; 2] = [0, 2];
/// Other hosts keep their connections to a follower that they have asked for the leader, so these come and go.
const FOLLOWER_CONNECTIONS: u64 = HOSTS as u64;
/// A metad may have had one of its roles too briefly to show a trend.
const SAMPLES_MIN: usize = 15;
/// The time between two readings of blockd's figures while the run waits for its next fault.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

struct Series {
    samples: Vec<u64>,
    slack: u64,
}

impl Series {
    /// Returns the lower quartiles of the first and the last third. A leak raises them, but a running job does not.
    fn levels(&self) -> [u64; 2] {
        let third = self.samples.len().div_ceil(3);
        [&self.samples[..third], &self.samples[self.samples.len() - third..]].map(|part| {
            let mut sorted = part.to_vec();
            sorted.sort_unstable();
            sorted[third / 4]
        })
    }

    fn rises(&self) -> bool {
        let [early, late] = self.levels();
        self.samples.len() >= SAMPLES_MIN && late > early + early / 10 + self.slack
    }
}

#[derive(Default)]
pub struct Trends {
    series: BTreeMap<String, Series>,
    /// The least readings of blockd since the last sample, by the indexes of its spared host and of the figure.
    least: BTreeMap<(usize, usize), u64>,
}

/// Returns a daemon's figures, in the order of [`RESOURCES`].
fn usage(host: &Host, daemon: &str) -> Result<Vec<u64>> {
    let script =
        format!("set -- $(systemctl show --value --property MainPID {daemon})\n{}", include_str!("usage.sh"));
    // systemd may still be restarting a daemon that was killed.
    let figures = eventually(60, || host.sh(&script))?;
    figures.lines().map(|figure| Ok(figure.parse()?)).collect()
}

impl Trends {
    /// Reads the memory and the threads of blockd on the spared hosts until `end`.
    ///
    /// blockd keeps the buffers of a resync or a backup for up to two minutes after their use, and they can double its
    /// size. Likewise, io_uring keeps an idle worker for 5 seconds, and Tokio for 10. A sample follows directly on a
    /// recovery, so by itself it would mostly tell what blockd has just done.
    /// A leak raises every reading, and therefore also the least one.
    pub fn watch_until(&mut self, hosts: &[Host], end: Instant) -> Result<()> {
        loop {
            for (index, host) in hosts[..SPARED_HOSTS].iter().enumerate() {
                let figures = usage(host, "blockd")?;
                for resource in LINGERING {
                    let least = self.least.entry((index, resource)).or_insert(u64::MAX);
                    *least = figures[resource].min(*least);
                }
            }
            let Some(left) = end.checked_duration_since(Instant::now()) else { return Ok(()) };
            std::thread::sleep(left.min(WATCH_INTERVAL));
        }
    }

    /// Appends all figures to `usage.csv`. Once the run `is_warm`, the space and the spared hosts count for the trends.
    pub fn sample(&mut self, hosts: &[Host], minute: u64, is_warm: bool) -> Result<()> {
        let mut file = evidence::append_to("usage.csv")?;
        let mut record = |name: String, value: u64, slack: u64, counts: bool| {
            if is_warm && counts {
                let series = self.series.entry(name.clone()).or_insert(Series { samples: Vec::new(), slack });
                series.samples.push(value);
            }
            writeln!(file, "{minute},{name},{value}")
        };
        record("used space".into(), ctl(&hosts[0], "status")?.uint("used_bytes")?, 0, true)?;
        let leader = cluster::leader(hosts)?;
        for (index, host) in hosts.iter().enumerate() {
            for daemon in ["blockd", "metad", "blockd-backup"] {
                let mut figures = usage(host, daemon)?;
                for resource in LINGERING {
                    if daemon == "blockd"
                        && let Some(least) = self.least.remove(&(index, resource))
                    {
                        let name =
                            format!("{} blockd {} after the fault", host.name(), RESOURCES[resource].0);
                        record(name, figures[resource], 0, false)?;
                        figures[resource] = figures[resource].min(least);
                    }
                }
                // The leader has a connection from every daemon, so it is compared only with itself.
                let role = if daemon == "metad" && index == leader { " (leader)" } else { "" };
                for ((resource, slack), figure) in RESOURCES.into_iter().zip(figures) {
                    let name = format!("{} {daemon}{role} {resource}", host.name());
                    let varies = daemon == "metad" && index != leader && resource == "descriptors";
                    let slack = if varies { slack + FOLLOWER_CONNECTIONS } else { slack };
                    record(name, figure, slack, index < SPARED_HOSTS)?;
                }
            }
        }
        Ok(())
    }

    /// Prints the early and late level of each figure, and returns the lines of those that rise.
    pub fn report(&self) -> Result<Vec<String>> {
        let mut rising = Vec::new();
        for (name, series) in &self.series {
            let [early, late] = series.levels();
            let line = format!("{name}: from {early} to {late} in {} samples", series.samples.len());
            evidence::note(&line)?;
            if series.rises() {
                rising.push(line);
            }
        }
        Ok(rising)
    }
}

#[test]
fn a_slow_leak_is_a_trend_but_late_bursts_are_not() {
    let rises = |figure: fn(u64) -> u64| Series { samples: (0..80).map(figure).collect(), slack: 2 }.rises();
    assert!(rises(|minute| 40 + minute / 5));
    assert!(!rises(|minute| if minute > 50 { 40 + minute % 2 * 100 } else { 40 }));
}
