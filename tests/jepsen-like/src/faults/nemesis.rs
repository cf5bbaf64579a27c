//! Carries out the plan: at each moment the cluster is made what the faults that last want it to be.

use crate::chance::Chance;
use crate::cluster::Cluster;
use crate::full::Threshold;
use crate::history::{History, micros};
use crate::network::Network;
use crate::plan::{Fault, Kind, World};
use crate::seat::Seat;
use anyhow::Result;
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};

const LOOK: Duration = Duration::from_millis(5);
/// After drives are full no more, everything goes on by itself within this time.
const ROOM: Duration = Duration::from_secs(5);
/// If volumes are not whole by then, nothing rots this time.
const WHOLE: Duration = Duration::from_secs(20);
/// So long guests alone meet what has rotted; then it is looked for.
const UNSOUGHT: Duration = Duration::from_secs(2);
/// What has rotted of a volume must be mended by then.
const MENDED: Duration = Duration::from_secs(60);
const ASK: Duration = Duration::from_millis(300);

/// A fault as it was.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Seen {
    pub from_us: u64,
    pub to_us: u64,
    pub fault: Fault,
}

pub struct Nemesis<'a> {
    pub cluster: &'a mut Cluster,
    pub network: &'a mut Network,
    /// Of all volumes: they move together or not.
    pub seats: &'a [Seat],
    /// Those that have to be whole before a node may lose its power, or a drive may rot.
    pub volumes: &'a [&'a str],
    pub history: &'a History,
    pub threshold: Threshold,
    pub start: Instant,
    pub chance: Chance,
    /// The node whose drive rots. Always the same one: what only a snapshot has may stay bad, for nobody reads it.
    pub rotting: Option<u32>,
    pub seen: Vec<Seen>,
    /// What nobody had planned.
    pub fallen: Vec<String>,
}

impl Nemesis<'_> {
    /// Until the last fault is taken back.
    pub fn run(&mut self, plan: &[Fault]) -> Result<()> {
        let mut todo = plan.iter().cloned().peekable();
        // Indices in `seen`.
        let mut active: Vec<usize> = Vec::new();
        let mut waited = Duration::ZERO;
        while !self.room()? || todo.peek().is_some() || !active.is_empty() {
            let now = self.start.elapsed().saturating_sub(waited);
            let before = active.clone();
            let over = |s: &Seen| now >= Duration::from_millis(s.fault.end_ms());
            active.retain(|i| !over(&self.seen[*i]));
            let due = |f: &Fault| now >= Duration::from_millis(f.at_ms);
            while let Some(mut fault) = todo.next_if(|f| due(f) && f.kind != Kind::Rot) {
                if fault.kind == Kind::Leader {
                    fault.nodes = self.cluster.leader().into_iter().collect();
                }
                // What one drive forgets the others have, if nothing else is wrong.
                if fault.kind == Kind::Power && (!active.is_empty() || !self.cluster.may_forget(self.volumes))
                {
                    fault.kind = Kind::Machine;
                }
                eprintln!("{:7.1} s  {fault}", self.start.elapsed().as_secs_f64());
                self.moved(&fault);
                active.push(self.seen.len());
                self.seen.push(Seen { from_us: micros(self.start), to_us: 0, fault });
            }
            if active != before {
                self.set(&active)?;
                for i in before.iter().filter(|i| !active.contains(i)) {
                    self.seen[*i].to_us = micros(self.start);
                }
            }
            if let Some(fault) = todo.next_if(|f| due(f) && f.kind == Kind::Rot && active.is_empty()) {
                let begun = Instant::now();
                self.rot(fault)?;
                waited += begun.elapsed();
            }
            self.fallen.extend(self.cluster.fallen()?);
            std::thread::sleep(LOOK);
        }
        Ok(())
    }

    /// One drive rots while guests and the operator go on. Returns when it is mended.
    fn rot(&mut self, mut fault: Fault) -> Result<()> {
        let Some(node) = self.may_rot()? else {
            eprintln!("{:7.1} s  no rot: not every volume is whole", self.start.elapsed().as_secs_f64());
            return Ok(());
        };
        self.rotting = Some(node);
        fault.nodes = vec![node];
        eprintln!("{:7.1} s  {fault}", self.start.elapsed().as_secs_f64());
        let from_us = micros(self.start);
        let blocks = self.cluster.access.rot(node, &mut self.chance)?;
        if blocks > 0 {
            self.history.did("blocks rotted under load", blocks);
        }
        // A node reads from its own drive first.
        for seat in self.seats {
            seat.go(seat.now(), Some(node));
        }
        std::thread::sleep(UNSOUGHT);
        for volume in self.volumes {
            let until = Instant::now() + MENDED;
            while let Err(e) = self.cluster.access.sound(volume) {
                if Instant::now() > until {
                    self.history.found(format!("{volume} is not mended after rot on n{node}: {e:#}"));
                    break;
                }
                std::thread::sleep(ASK);
            }
        }
        self.seen.push(Seen { from_us, to_us: micros(self.start), fault });
        Ok(())
    }

    /// Whose drive may rot, as soon as every block has all its copies.
    fn may_rot(&mut self) -> Result<Option<u32>> {
        let until = Instant::now() + WHOLE;
        // However long it takes: nobody tells the cluster while a drive rots.
        while !self.room()? {
            std::thread::sleep(LOOK);
        }
        let access = &self.cluster.access;
        while Instant::now() < until {
            if self.volumes.iter().all(|v| access.whole(v).is_ok()) {
                // The log's blocks stay; the registers' are soon written over. The first nodes' drives are quickest to look through.
                return Ok(self.rotting.or_else(|| access.holders("log").ok()?.into_iter().min()));
            }
            std::thread::sleep(ASK);
        }
        Ok(None)
    }

    /// True if there is room on the drives, as far as anybody was told.
    fn room(&mut self) -> Result<bool> {
        let room = self.threshold.push()?;
        if !room {
            self.history.may_be_full_until(Instant::now() + ROOM);
        }
        Ok(room)
    }

    fn moved(&self, fault: &Fault) {
        if fault.kind == Kind::Move {
            for seat in self.seats {
                seat.go(seat.now(), fault.nodes.first().copied());
            }
        }
    }

    fn set(&mut self, active: &[usize]) -> Result<()> {
        let world = World::of(active.iter().map(|i| &self.seen[*i].fault), self.cluster.access.nodes);
        // The network first: it is quicker.
        self.network.set(&world)?;
        self.threshold.set(world.full);
        for [unflushed, lost, torn] in self.cluster.set(&world)? {
            self.history.did("power cuts", 1);
            self.history.did("unflushed pages at power cuts", unflushed);
            if lost + torn > 0 {
                self.history.did("pages lost or torn by them", lost + torn);
            }
        }
        Ok(())
    }
}
