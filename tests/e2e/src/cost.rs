//! Counts what a guest's writes cost the drives, including the background work that they cause.

use crate::{Cluster, settled, wait_until};
use anyhow::{Result, ensure};

const IDLE_TIMEOUT_SECS: u64 = 900;

/// The cost of a job on all drives together, per byte that the guest wrote.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// The bytes written to the drives.
    pub written: f64,
    /// The growth of the space in use.
    pub space: f64,
}

impl Cluster {
    /// Returns whether any drive has background work left.
    pub fn has_busy_drive(&self) -> Result<bool> {
        let gauges = ["blockd_drive_journal_used_bytes{", "blockd_drive_background_busy{"];
        let shows_work =
            |line: &str| gauges.iter().any(|name| line.starts_with(name)) && !line.ends_with(" 0");
        for node in self.nodes() {
            if self.page(&node, "/metrics")?.lines().any(shows_work) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Waits until no drive has background work left.
    pub fn wait_for_idle_drives(&self) -> Result<()> {
        wait_until("the drives' background work to end", IDLE_TIMEOUT_SECS, || {
            let before = settled(|| self.drive_counters())?;
            Ok(!self.has_busy_drive()? && self.drive_counters()? == before)
        })
    }

    /// Runs a fio job that only writes, through n1. The drives are idle when the count begins and when it ends.
    ///
    /// # Errors
    ///
    /// Fails if the drives report fewer bytes than the job wrote, because the count is then wrong.
    pub fn cost_of_writes(&self, volume: &str, options: &str) -> Result<Cost> {
        self.wait_for_idle_drives()?;
        let before = self.drive_counters()?;
        let bytes = self.fio("n1", volume, &format!("{options} --end_fsync=1"))?.finish()?.bytes;
        self.wait_for_idle_drives()?;
        let after = self.drive_counters()?;
        let [written, space] = [0, 1].map(|i| (after[i] as f64 - before[i] as f64) / bytes as f64);
        ensure!(
            bytes > 0 && written >= 1.0,
            "fio wrote {bytes} bytes, but the drives only {written:.2} times that"
        );
        Ok(Cost { written, space })
    }

    /// Returns the bytes written and the bytes in use.
    fn drive_counters(&self) -> Result<[u64; 2]> {
        Ok([self.metric("blockd_drive_written_bytes_total")?, self.metric("blockd_drive_used_bytes")?])
    }
}
