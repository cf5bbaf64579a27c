//! Feeds systemd's watchdog for as long as the tasks that process requests are running.

use crate::driver::Driver;
use crate::raft::types::Raft;

/// Feeds the watchdog after each round trip through the driver and Raft's core task. Returns when one has stopped.
pub async fn feed(driver: Driver, raft: Raft) {
    let Some(interval) = daemon::watchdog_interval() else { return };
    loop {
        tokio::time::sleep(interval).await;
        if driver.read(|_| ()).await.is_err() || raft.with_raft_state(|_| ()).await.is_err() {
            return;
        }
        daemon::notify_alive();
    }
}
