//! A simulated machine: its clock, its drives, and the blockd process that may be running on it.

use crate::cluster::disk::Disk;
use crate::cluster::net::HostIndex;
use crate::cluster::shards::Shards;
use crate::rng::Rng;
use node::{DriveRetries, Event, LinkId, Node};
use proto::{NodeId, Time};
use std::collections::VecDeque;

/// An input from the simulated I/O layer to a node.
#[derive(Debug)]
pub enum Input {
    Event(Event),
    Bytes {
        link: LinkId,
        bytes: Vec<u8>,
        /// The sending host, to which the buffer is returned.
        from: HostIndex,
    },
}

/// The ways in which a fault can interrupt a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Interruption {
    Crash,
    Stop,
    /// The machine loses power.
    Power,
}

pub struct Host {
    pub id: NodeId,
    pub powered: bool,
    pub node: Option<Box<Shards>>,
    /// Changes whenever the process starts or ends. Queued events with an older value are dropped.
    pub run_id: u64,
    /// The process counter that the real daemon keeps in its state directory.
    pub processes: u64,
    pub boot: [u8; 16],
    pub clock: Clock,
    pub disks: Vec<Disk>,
    /// It runs on the simulator's clock. Only its records outlive the process.
    pub retries: DriveRetries,
    /// The process is stopped, as by `SIGSTOP`. Its inputs accumulate in `inbox`.
    pub stopped: bool,
    pub inbox: VecDeque<Input>,
    /// The process was stopped before all of its effects were performed.
    pub effects_pending: bool,
    /// A fault that interrupts the process after this many further effects.
    pub pending_failure: Option<(u64, Interruption)>,
    /// The end of the current event loop iteration is scheduled.
    pub iteration_pending: bool,
    /// The last time that a fault affected this machine.
    pub last_fault: Time,
    /// The time of the earliest timer event in the queue.
    pub wake: Time,
    /// The start of the current measuring window, and the number of wakeups in it since the last effect. Used
    /// to detect busy loops.
    pub idle_wakes: (Time, u32),
    pub rng: Rng,
}

impl Host {
    pub fn runs(&self) -> bool {
        self.node.is_some()
    }
    /// Returns the shards of the running process, if any.
    pub fn shards(&self) -> &[Node] {
        self.node.as_ref().map_or(&[], |shards| shards.all())
    }
    /// Discards all state that belongs to the current process.
    pub fn forget_process(&mut self) {
        self.run_id += 1;
        self.stopped = false;
        self.effects_pending = false;
        self.iteration_pending = false;
        self.pending_failure = None;
        self.inbox.clear();
        self.wake = Time::NEVER;
    }
}

/// A machine's monotonic clock. It starts from an arbitrary value at each boot and runs slightly fast or
/// slow.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    booted: Time,
    /// The reading at boot, in nanoseconds.
    start: u64,
    /// The rate error, in parts per million.
    drift: i64,
}

impl Clock {
    pub fn new(booted: Time, start: u64, drift: i64) -> Clock {
        Clock { booted, start, drift }
    }
    pub fn drift(&self) -> i64 {
        self.drift
    }
    /// Converts simulator time to this clock's reading.
    pub fn local(&self, now: Time) -> Time {
        let passed = i128::from(now.since(self.booted).0);
        let shown = passed + passed * i128::from(self.drift) / 1_000_000;
        Time(self.start + u64::try_from(shown).expect("clocks go forward"))
    }
    /// Returns the simulator time at which this clock reads `local`, rounded up.
    pub fn global(&self, local: Time) -> Time {
        if local == Time::NEVER {
            return Time::NEVER;
        }
        let shown = i128::from(local.0.saturating_sub(self.start));
        let passed = shown * 1_000_000 / (1_000_000 + i128::from(self.drift)) + 1;
        Time(self.booted.0.saturating_add(u64::try_from(passed).unwrap_or(u64::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timer_never_fires_early() {
        for drift in [-2000, 0, 1500] {
            let c = Clock::new(Time(777), 5_000_000, drift);
            for local in [5_000_001, 6_000_000, 99_000_000_123] {
                let g = c.global(Time(local));
                assert!(c.local(g).0 >= local);
                assert!(c.local(g).0 <= local + 3);
            }
        }
    }
}
