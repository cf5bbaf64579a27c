//! The reference site, which the suite `site` and `cargo xtask bench site` share: seven sparse drives of 1.9 TiB, and
//! 48 disks with 10.6 TiB.

use crate::{Cluster, Host, Json, Run, eventually, io_counter};
use anyhow::{Result, ensure};
use serde_json::Value;

/// The number of nodes.
pub const NODES: u32 = 7;
/// The size of each node's drive.
pub const DRIVE_SIZE: &str = "1946GiB";
/// How long a step may take before it counts as stuck.
pub const TIMEOUT_SECS: u64 = 900;

const MACHINES: u32 = 42;
/// The sizes that the virtual machines' system disks have in turn.
const SYSTEM_DISKS_GIB: [u64; 3] = [32, 64, 128];
/// The sizes of the second disks of the first machines.
const DATA_DISKS_GIB: [u64; 6] = [1536, 1280, 1024, 1536, 1280, 1024];

/// A disk of a virtual machine.
#[derive(Clone)]
pub struct Disk {
    /// The volume's name, by which the disks of a machine form a guest.
    pub name: String,
    /// The provisioned size.
    pub gib: u64,
    /// The node on which the machine runs.
    pub node: String,
}

/// Returns the 48 disks, beginning with the six large ones.
pub fn disks() -> Vec<Disk> {
    let disk = |(machine, gib): (u32, u64), number: u32| Disk {
        name: format!("vm-{}-disk-{number}", 100 + machine),
        gib,
        node: format!("n{}", machine % NODES + 1),
    };
    let data = (0..).zip(DATA_DISKS_GIB).map(|sized| disk(sized, 1));
    let system = (0..MACHINES).zip(SYSTEM_DISKS_GIB.into_iter().cycle()).map(|sized| disk(sized, 0));
    data.chain(system).collect()
}

/// Starts the site's cluster, without volumes.
pub fn start(host: &Host) -> Result<Cluster> {
    host.cluster(NODES).drive_size(DRIVE_SIZE).start()
}

impl Cluster {
    /// Requests all `disks` at once, and waits until they are healthy.
    pub fn create_disks(&self, disks: &[Disk]) -> Result<()> {
        let mut requests = Vec::new();
        for Disk { name, gib, .. } in disks {
            requests.push(self.command(&format!("volume create {name} --size {gib}GiB --no-wait")).start()?);
        }
        for request in requests {
            request.wait()?.success()?;
        }
        disks.iter().try_for_each(|disk| self.wait(&disk.name, "healthy"))
    }

    /// Waits until all nodes and drives are up, and all replicas are in-sync and compared.
    pub fn wait_until_healed(&self) -> Result<()> {
        eventually(TIMEOUT_SECS, || {
            let status = self.status()?;
            ensure!(status.uint("nodes_up")? == status.uint("nodes")?, "{status}");
            ensure!(status.uint("drives_up")? == status.uint("drives")?, "{status}");
            ensure!(status.uint("volumes_unhealthy")? == 0, "{status}");
            ensure!(
                status.list("checks")?.iter().all(|check| check["code"] != "COPY_UNCOMPARED"),
                "{status}"
            );
            Ok(())
        })
    }

    /// Returns the index of the last entry in the Raft log.
    pub fn raft_index(&self) -> Result<u64> {
        self.status()?.uint("metad/last_log")
    }

    /// Runs `work`, and returns the most bytes that any metad has written meanwhile.
    ///
    /// The figure includes writes to sockets, because the kernel's count for block devices misses a cluster in memory.
    pub fn metad_writes(&self, work: impl FnOnce() -> Result<()>) -> Result<u64> {
        let counters = || -> Result<Vec<u64>> {
            self.pids(Some("metad"))?.into_iter().map(|pid| io_counter(pid, "wchar")).collect()
        };
        let before = counters()?;
        work()?;
        // A metad that has restarted counts from zero.
        let written = counters()?.into_iter().zip(before).map(|(after, before)| after.saturating_sub(before));
        Ok(written.max().unwrap_or(0))
    }

    /// Ignores the exit code, which reports the cluster's health.
    fn status(&self) -> Result<Value> {
        self.command("status --format json").outcome()?.json()
    }
}
