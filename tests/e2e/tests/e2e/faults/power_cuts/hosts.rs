//! A development cluster whose hosts each have a power switch.
//!
//! Each host has two file systems of `powercut-fs`: one for its drive, and one for the state of its daemons. The first
//! three hosts also run a metad. The logs are on neither, so they show everything up to the power cut.

use crate::faults::power_loss::powercut_fs::Disk;
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json, Run, eventually};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;

const METADS: u32 = 3;

/// The storage of one host.
struct Disks {
    drive: Disk,
    system: Disk,
}

/// The cluster and its disks. Hosts are identified by their numbers, so host 1 is the node `n1`.
pub struct Hosts {
    /// This field comes first, because the daemons must stop before their disks are unmounted.
    pub cluster: Cluster,
    disks: BTreeMap<u32, Disks>,
    /// The hosts without power whose daemons have not been killed yet.
    frozen: Vec<u32>,
    boots: u32,
    /// The number of pages that the power cuts have lost or torn on the drives.
    pub damaged_pages: u64,
}

/// Returns the name of a host's node.
pub fn node(host: u32) -> String {
    format!("n{host}")
}

fn daemons(host: u32) -> Vec<String> {
    if host <= METADS { vec![format!("m{host}"), node(host)] } else { vec![node(host)] }
}

fn daemon_list(hosts: &[u32]) -> String {
    Vec::from_iter(hosts.iter().flat_map(|&host| daemons(host))).join(" ")
}

fn mount(machine: &Host, seed: u64) -> Result<Option<Disk>> {
    let dir = tempfile::Builder::new().prefix("powercut-").tempdir()?.keep();
    Disk::mount(&machine.bin_dir().join("powercut-fs"), dir, seed)
}

/// Moves a file or directory to `disk`, where it is durable, and leaves a link behind.
fn move_to(cluster: &Cluster, path: &Path, disk: &Disk, name: &str) -> Result<()> {
    cluster.program("mv").arg(path).arg(disk.folder.join("beneath").join(name)).run()?;
    Ok(std::os::unix::fs::symlink(disk.at().join(name), path)?)
}

impl Hosts {
    /// Starts at least three hosts, which wait five seconds for an absent one. `seed` selects the pages that a power
    /// cut loses. Returns `None` if this process may not mount FUSE file systems.
    pub fn start(machine: &Host, count: u32, seed: u64) -> Result<Option<Hosts>> {
        let mut disks = BTreeMap::new();
        for host in 1..=count {
            let seed = (seed << 8) + u64::from(host);
            let Some((drive, system)) = mount(machine, seed)?.zip(mount(machine, !seed)?) else {
                return Ok(None);
            };
            disks.insert(host, Disks { drive, system });
        }

        let cluster = machine.cluster(count).drive_size("256MiB").set("down_out=5s").start()?;
        cluster.ctl("dev down")?;
        for (&host, Disks { drive, system }) in &disks {
            move_to(&cluster, &cluster.drive_path(&node(host)), drive, "drive0")?;
            for daemon in daemons(host) {
                move_to(&cluster, &cluster.dir().join(&daemon).join("state"), system, &daemon)?;
            }
        }
        cluster.start("all")?;
        Ok(Some(Hosts { cluster, disks, frozen: Vec::new(), boots: 0, damaged_pages: 0 }))
    }

    fn disks(&mut self, host: u32) -> Result<&mut Disks> {
        self.disks.get_mut(&host).with_context(|| format!("there is no host {host}"))
    }

    /// Makes a host's drive ignore flushes from now on. The system disk still honours them.
    pub fn ignore_flushes(&mut self, host: u32, mode: &str) -> Result<()> {
        self.disks(host)?.drive.ignore_flushes(mode)
    }

    /// Cuts the power of these hosts at the same moment.
    ///
    /// The daemons are only frozen until the next [`Hosts::boot`]. Killing them would close their connections, and so
    /// tell the other hosts of the failure at once.
    pub fn cut_power(&mut self, hosts: &[u32]) -> Result<()> {
        self.cluster.signal(&daemon_list(hosts), "STOP")?;
        self.frozen.extend(hosts);
        for &host in hosts {
            let Disks { drive, system } = self.disks(host)?;
            let [_unflushed, lost, torn] = drive.off()?;
            system.off()?;

            // `blockctl` reads the metads' addresses from their disks. The files of the frozen daemons stay closed.
            drive.on()?;
            system.on()?;
            self.damaged_pages += lost + torn;
        }
        Ok(())
    }

    /// Boots these hosts, and waits until the cluster has a leader. Their drives may not be mounted yet, or ever.
    pub fn boot(&mut self, hosts: &[u32]) -> Result<()> {
        let frozen = std::mem::take(&mut self.frozen);
        if !frozen.is_empty() {
            self.cluster.kill(&daemon_list(&frozen))?;
        }

        // A new boot ID tells blockd that the machine was off.
        self.boots += 1;
        let mut start = self.cluster.command(&format!("dev start --no-wait {}", daemon_list(hosts)));
        start.env("BLOCKD_TEST_BOOT_ID", format!("{:032x}", self.boots)).run()?;

        eventually(60, || self.cluster.volumes()).map(drop)
    }

    /// Returns the health checks with this code.
    pub fn checks(&self, code: &str) -> Result<Vec<Value>> {
        let status = eventually(60, || {
            let status = self.cluster.command("--format json status").outcome()?.json()?;
            // Without a leader, the status would lack the checks that only the leader makes.
            let codes = status.strings("checks", "code")?;
            ensure!(!codes.iter().any(|code| code == "METADATA_NO_QUORUM" || code == "METADATA_UNREACHABLE"));
            Ok(status)
        })?;
        Ok(status.list("checks")?.iter().filter(|check| check["code"] == code).cloned().collect())
    }

    /// Returns the nodes with an in-sync copy, for each chunk of the volume.
    pub fn in_sync(&self, volume: &str) -> Result<Vec<Vec<String>>> {
        let shown = eventually(60, || self.cluster.show(volume))?;
        let mut chunks = Vec::new();
        for chunk in shown.list("chunks")? {
            let in_sync = chunk.list("replicas")?.iter().filter(|replica| replica["state"] != "stale");
            chunks.push(in_sync.map(|replica| Ok(replica.string("node")?.into())).collect::<Result<_>>()?);
        }
        Ok(chunks)
    }

    /// Removes the cluster. Fails if a daemon has panicked, which the next power cut or another copy may have hidden.
    pub fn destroy(self) -> Result<()> {
        for daemon in self.disks.keys().flat_map(|&host| daemons(host)) {
            let log = std::fs::read_to_string(self.cluster.dir().join(&daemon).join("log"))?;
            ensure!(!log.contains("panicked"), "{daemon} has panicked");
        }
        self.cluster.destroy()
    }
}
