//! Watches each step of the test: its cost to the metads, the cluster's warnings, and the verifying guest's latency.

use super::guest::Guest;
use crate::MIB;
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Json};
use os::locked;
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

/// The verifying guest's pause between its commits.
const THINK_TIME: Duration = Duration::from_millis(50);
/// The events that blame a replica, a drive or a node, or that give up history.
const FAULTS: [&str; 6] =
    ["Stale", "ReplicaDiffers", "DriveDown", "NodeDown", "PlacementRetried", "HistoryShortened"];

/// The most that a step may cost.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    pub raft_entries: u64,
    /// The writes of each metad.
    pub metad_mib: u64,
}

impl Budget {
    pub fn times(self, count: u64) -> Budget {
        Budget { raft_entries: self.raft_entries * count, metad_mib: self.metad_mib * count }
    }
}

pub struct Observer<'a> {
    cluster: &'a Cluster,
    guest: Mutex<Guest<'a>>,
    /// The number of the last event that was examined.
    last_event: Mutex<u64>,
    /// The exceeded budgets and unexpected events. The test continues after these, because ageing takes long.
    findings: Mutex<Vec<String>>,
}

impl<'a> Observer<'a> {
    /// Ignores the events of the cluster's start, when the nodes do not know each other yet.
    pub fn new(cluster: &'a Cluster, guest: Guest<'a>) -> Result<Self> {
        cluster.wait_until_healed()?;
        let last_event = Mutex::new(cluster.json("events --limit 1")?.uint("events/0/number")?);
        println!("{:<32}Seconds  Raft entries  metad, MiB  Guest's p99  Longest pause", "Step");
        Ok(Observer { cluster, guest: Mutex::new(guest), last_event, findings: Mutex::default() })
    }

    /// Runs the verifying guest until the sender of `stop` is dropped.
    pub fn run_guest(&self, stop: &Receiver<()>) -> Result<()> {
        while stop.recv_timeout(THINK_TIME) == Err(RecvTimeoutError::Timeout) {
            locked(&self.guest).commit(1)?;
        }
        Ok(())
    }

    /// Runs `work`, waits until the cluster is healthy, and prints the figures. Only the node `victim` may be blamed.
    pub fn step(
        &self,
        name: &str,
        victim: Option<&str>,
        budget: Budget,
        work: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let first_request = locked(&self.guest).latencies.len();
        let first_entry = self.cluster.raft_index()?;
        let started = Instant::now();
        let written = self.cluster.metad_writes(|| work().and_then(|()| self.cluster.wait_until_healed()));
        let mib = written.with_context(|| format!("the step `{name}` has failed"))?.div_ceil(MIB);
        let secs = started.elapsed().as_secs_f64();
        let entries = self.cluster.raft_index()? - first_entry;
        let [p99, longest] = self.latency_since(first_request);
        println!("{name:<32}{secs:>7.1}{entries:>14}{mib:>12}{p99:>13.1?}{longest:>15.1?}");
        if entries > budget.raft_entries || mib > budget.metad_mib {
            self.report(format!("{name}: {entries} Raft entries and {mib} MiB exceed {budget:?}"));
        }
        self.examine_events(name, victim)
    }

    /// Fails the test at its end.
    pub fn report(&self, finding: String) {
        println!("    FAULT: {finding}");
        locked(&self.findings).push(finding);
    }

    /// Reports the faults among the new events. A long step must call this before the event log wraps around.
    pub fn examine_events(&self, step: &str, victim: Option<&str>) -> Result<()> {
        let mut excuses = Vec::from_iter(victim.map(|node| format!("Host {node} ")));
        for drive in self.cluster.json("drive list")?.list("drives")? {
            if Some(drive.string("node")?) == victim {
                excuses.push(drive.string("id")?.into());
            }
        }
        let mut faults = Vec::new();
        let mut last = locked(&self.last_event);
        for event in self.cluster.json(&format!("events --after {last} --limit 10000"))?.list("events")? {
            ensure!(event.uint("number")? == *last + 1, "the events after number {last} were lost");
            *last += 1;
            let text = event.string("text")?;
            let kind = event.string("kind")?;
            // A replica that a move has replaced becomes stale without a warning.
            let is_withdrawal = kind == "Stale" && event["severity"] == "info";
            if FAULTS.contains(&kind) && !is_withdrawal && !excuses.iter().any(|excuse| text.contains(excuse))
            {
                faults.push(text.to_owned());
            }
        }
        if let Some(first) = faults.first() {
            self.report(format!("{step}: {first} (the first of {} unexpected events)", faults.len()));
        }
        Ok(())
    }

    /// Lets the guest read its disk, and returns the findings.
    pub fn finish(self) -> Result<Vec<String>> {
        let [p99, longest] = self.latency_since(0);
        println!("{:<65}{p99:>13.1?}{longest:>15.1?}", "all steps");
        locked(&self.guest).read_all()?;
        Ok(self.findings.into_inner()?)
    }

    /// Returns the 99th percentile and the maximum.
    fn latency_since(&self, first_request: usize) -> [Duration; 2] {
        let mut sorted = locked(&self.guest).latencies[first_request..].to_vec();
        sorted.sort_unstable();
        [sorted.get(sorted.len() * 99 / 100), sorted.last()].map(|time| time.copied().unwrap_or_default())
    }
}
