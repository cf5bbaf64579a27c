//! Executes the fault schedule. Whenever the set of active faults changes, the nemesis brings the network and the
//! processes into the state that those faults require.

use crate::cluster::Cluster;
use crate::faults::full::Threshold;
use crate::faults::network::Network;
use crate::faults::schedule::{Fault, Kind, TargetState};
use crate::history::{History, micros};
use crate::rng::Rng;
use crate::workload::attachment::Attachment;
use anyhow::Result;
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Writes must succeed again within this time after the drives stop being full.
const FULL_GRACE: Duration = Duration::from_secs(5);
/// A corruption fault or a power cut is skipped unless all volumes become healthy within this time.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(20);
/// Guests get this long to encounter corruption before verification searches for it.
const VERIFY_DELAY: Duration = Duration::from_secs(2);
/// The time allowed for repairing a volume's corruption.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// A fault as it was executed, with times in microseconds since the start of the run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExecutedFault {
    pub from_us: u64,
    pub to_us: u64,
    pub fault: Fault,
}

pub struct Nemesis<'a> {
    pub cluster: &'a mut Cluster,
    pub network: &'a mut Network,
    /// The attachment of each volume. A `Move` fault moves all of them.
    pub attachments: &'a [Attachment],
    /// The volumes that must be healthy before a power cut or corruption.
    pub volumes: &'a [&'a str],
    pub history: &'a History,
    pub threshold: Threshold,
    pub start: Instant,
    /// Whether the run must exercise every kind of activity.
    pub is_long_run: bool,
    pub rng: Rng,
    /// The node whose drive is corrupted. It is always the same one, because blocks that only a snapshot
    /// references are not read and may stay bad.
    pub corrupted_node: Option<u32>,
    pub executed: Vec<ExecutedFault>,
    /// Descriptions of unexpected daemon exits.
    pub unexpected_exits: Vec<String>,
}

impl Nemesis<'_> {
    /// Executes the schedule and returns when the last fault has ended.
    pub fn run(&mut self, schedule: &[Fault]) -> Result<()> {
        let mut todo = schedule.iter().cloned().peekable();
        // Indexes into `executed`.
        let mut active: Vec<usize> = Vec::new();
        let mut waited = Duration::ZERO;
        while !self.poll_not_full()? || todo.peek().is_some() || !active.is_empty() {
            let now = self.start.elapsed().saturating_sub(waited);
            let before = active.clone();
            let over = |s: &ExecutedFault| now >= Duration::from_millis(s.fault.end_ms());
            active.retain(|i| !over(&self.executed[*i]));
            let due = |f: &Fault| now >= Duration::from_millis(f.at_ms);
            while let Some(mut fault) = todo.next_if(|f| due(f) && f.kind != Kind::Corruption) {
                if fault.kind == Kind::Leader {
                    fault.nodes = self.cluster.leader().into_iter().collect();
                }
                // Losing unflushed data is survivable only if nothing else is wrong.
                if fault.kind == Kind::Power {
                    let begun = Instant::now();
                    if !before.is_empty() || !active.is_empty() || !self.prepare_power_cut()? {
                        fault.kind = Kind::Machine;
                    }
                    waited += begun.elapsed();
                }
                eprintln!("{:7.1} s  {fault}", self.start.elapsed().as_secs_f64());
                self.move_guests(&fault);
                active.push(self.executed.len());
                self.executed.push(ExecutedFault { from_us: micros(self.start), to_us: 0, fault });
            }
            if active != before {
                self.set(&active)?;
                for i in before.iter().filter(|i| !active.contains(i)) {
                    self.executed[*i].to_us = micros(self.start);
                }
            }
            if let Some(fault) = todo.next_if(|f| due(f) && f.kind == Kind::Corruption && active.is_empty()) {
                let begun = Instant::now();
                self.corrupt(fault)?;
                waited += begun.elapsed();
            }
            self.unexpected_exits.extend(self.cluster.unexpected_exits()?);
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Returns whether the power may be cut. A long run must include power cuts, so it waits for the cluster to
    /// recover from the previous fault.
    fn prepare_power_cut(&mut self) -> Result<bool> {
        let until = Instant::now() + HEALTHY_TIMEOUT;
        while !self.cluster.may_cut_power(self.volumes) {
            if !self.is_long_run || Instant::now() >= until {
                return Ok(false);
            }
            self.poll_not_full()?;
            std::thread::sleep(RETRY_INTERVAL);
        }
        Ok(true)
    }

    /// Corrupts one drive under load, and waits until the corruption is repaired.
    fn corrupt(&mut self, mut fault: Fault) -> Result<()> {
        let Some(node) = self.corruption_target()? else {
            eprintln!(
                "{:7.1} s  corruption skipped: not all volumes are healthy",
                self.start.elapsed().as_secs_f64()
            );
            return Ok(());
        };
        self.corrupted_node = Some(node);
        fault.nodes = vec![node];
        eprintln!("{:7.1} s  {fault}", self.start.elapsed().as_secs_f64());
        let from_us = micros(self.start);
        let blocks = self.cluster.handle.corrupt(node, &mut self.rng)?;
        if blocks > 0 {
            self.history.count("blocks corrupted under load", blocks);
        }
        // Move the guests there, because a node prefers to read from its own drive.
        for attachment in self.attachments {
            attachment.move_guests(attachment.current(), Some(node));
        }
        std::thread::sleep(VERIFY_DELAY);
        for volume in self.volumes {
            let verify = || self.cluster.handle.verify_replicas(volume);
            if let Err(e) = e2e::eventually(REPAIR_TIMEOUT.as_secs(), verify) {
                self.history.anomaly(format!("{volume} was not repaired after corruption on n{node}: {e:#}"));
            }
        }
        self.executed.push(ExecutedFault { from_us, to_us: micros(self.start), fault });
        Ok(())
    }

    /// Waits until all volumes are healthy and returns the node to corrupt, or `None` on timeout.
    fn corruption_target(&mut self) -> Result<Option<u32>> {
        let until = Instant::now() + HEALTHY_TIMEOUT;
        // Finish any threshold change first, because it is not advanced during the corruption fault.
        while !self.poll_not_full()? {
            std::thread::sleep(POLL_INTERVAL);
        }
        let handle = &self.cluster.handle;
        while Instant::now() < until {
            if self.volumes.iter().all(|v| handle.require_healthy(v).is_ok()) {
                // Choose a holder of the log, whose blocks live longer than the registers'. The lowest nodes'
                // drives are the fastest to scan.
                return Ok(self.corrupted_node.or_else(|| handle.holders("log").ok()?.into_iter().min()));
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
        Ok(None)
    }

    /// Advances the threshold change, and returns whether the drives are known not to count as full.
    fn poll_not_full(&mut self) -> Result<bool> {
        let not_full = self.threshold.poll()?;
        if !not_full {
            self.history.may_be_full_until(Instant::now() + FULL_GRACE);
        }
        Ok(not_full)
    }

    fn move_guests(&self, fault: &Fault) {
        if fault.kind == Kind::Move {
            for attachment in self.attachments {
                attachment.move_guests(attachment.current(), fault.nodes.first().copied());
            }
        }
    }

    fn set(&mut self, active: &[usize]) -> Result<()> {
        let target =
            TargetState::of(active.iter().map(|i| &self.executed[*i].fault), self.cluster.handle.nodes);
        // Change the network first, because that is faster.
        self.network.set(&target)?;
        self.threshold.set(target.full);
        for [unflushed, lost, torn] in self.cluster.set(&target)? {
            self.history.count("power cuts", 1);
            self.history.count("unflushed pages at power cuts", unflushed);
            if lost + torn > 0 {
                self.history.count("pages lost or torn", lost + torn);
            }
        }
        Ok(())
    }
}
