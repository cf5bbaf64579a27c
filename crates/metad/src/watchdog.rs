//! Feeds systemd's watchdog for as long as the tasks that process requests are running.

use crate::driver::Driver;
use crate::raft::disk_timer::DiskTimer;
use crate::raft::fitness::TICK;
use crate::raft::types::Raft;
use tokio::time::{Interval, MissedTickBehavior};

/// Ticks whenever the watchdog should be fed, and never if there is none.
pub struct Timer(Option<Interval>);

impl Timer {
    pub fn new() -> Timer {
        let mut interval = os::watchdog_interval().map(tokio::time::interval);
        interval.iter_mut().for_each(|interval| interval.set_missed_tick_behavior(MissedTickBehavior::Delay));
        Timer(interval)
    }

    pub async fn tick(&mut self) {
        match &mut self.0 {
            Some(interval) => _ = interval.tick().await,
            None => std::future::pending().await,
        }
    }
}

/// Feeds the watchdog after each round trip through the driver and Raft's core task. Returns when one has stopped.
///
/// Raft may also wait for the disk. A new process could not even start then, while this one names the fault and
/// forwards the requests of its host to the leader.
pub async fn feed(driver: Driver, raft: Raft, disk: DiskTimer) {
    let mut timer = Timer::new();
    while timer.0.is_some() && driver.read(|_| ()).await.is_ok() {
        let disk_stalls = async {
            while disk.pending() < TICK {
                tokio::time::sleep(TICK).await;
            }
        };
        tokio::select! {
            biased;
            () = disk_stalls => {}
            result = raft.with_raft_state(|_| ()) => if result.is_err() {
                return;
            },
        }
        os::notify_alive();
        timer.tick().await;
    }
}
