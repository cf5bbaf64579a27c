//! An image on a [Ceph cluster](hosts::Ceph), which gets the same jobs and snapshots as blockd's volume.

use super::meter::CpuTimes;
use crate::bench::scenario::{Job, Step};
use anyhow::{Context, Result};
use e2e::fio::{Fio, Stats};
use std::time::Duration;

/// The space on each drive for BlueStore's database and its log, and for the blocks of overwrites and a snapshot.
/// With 2 GiB, an OSD ran out of space after minutes of random writes under snapshots.
const SPARE_MIB: u64 = 5120;
/// OSDs that together use less CPU time than this in a second have nothing to do.
const IDLE_CPU_TIME_US: u64 = 100_000;

/// A running cluster with the image `rbd/v`. Dropping it stops the daemons and removes their files.
pub struct Ceph {
    cluster: hosts::Ceph,
    image_mib: u64,
    /// The number of times that [`Step::NextSnapshot`] has run.
    snapshots: u64,
}

impl Ceph {
    /// Installs Ceph and returns its version, or returns `None` if this process does not run as root.
    pub fn install() -> Result<Option<String>> {
        if !rustix::process::geteuid().is_root() {
            eprintln!("Ceph is left out, because it needs root.");
            return Ok(None);
        }
        hosts::Ceph::install().map(Some).context("Ceph is not available; pass --no-ceph to leave it out")
    }

    pub fn start(image_mib: u64) -> Result<Ceph> {
        let cluster = hosts::Ceph::start(image_mib + SPARE_MIB)?;
        cluster.tool("ceph osd pool create rbd 32")?;
        cluster.tool(&format!("rbd create v --size {image_mib}M --image-feature layering"))?;
        Ok(Ceph { cluster, image_mib, snapshots: 0 })
    }

    /// Carries out the steps that give the image the history of blockd's volume, and ignores the others.
    pub fn apply(&mut self, steps: &[Step]) -> Result<()> {
        for step in steps {
            match step {
                Step::NextSnapshot => self.next_snapshot()?,
                Step::Scatter(percent) if self.snapshots > 0 => {
                    let job = Job { percent: *percent, ..Job::new("randwrite", "4k", 32, 0) };
                    self.fio(&job.fio_options_by_size(self.image_mib))?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn next_snapshot(&mut self) -> Result<()> {
        if let Some(previous) = self.snapshots.checked_sub(1) {
            self.cluster.tool(&format!("rbd snap rm v@turn{previous}"))?;
            // Like blockd, Ceph may finish freeing the snapshot before the job begins. Only a manager would report that.
            let cpu_time = || CpuTimes::now(&self.osd_pids(), &[]);
            e2e::wait_until("Ceph to trim the snapshot", 300, || {
                let before = cpu_time()?;
                std::thread::sleep(Duration::from_secs(1));
                Ok(cpu_time()?.since(before).measured < IDLE_CPU_TIME_US)
            })?;
        }
        self.cluster.tool(&format!("rbd snap create v@turn{}", self.snapshots))?;
        self.snapshots += 1;
        Ok(())
    }

    /// Returns the process IDs of the OSDs.
    pub fn osd_pids(&self) -> Vec<u32> {
        self.pids().split_off(1)
    }

    pub fn pids(&self) -> Vec<u32> {
        self.cluster.pids()
    }

    /// Runs fio on the image, through librbd.
    pub fn fio(&self, options: &str) -> Result<Stats> {
        Fio::start(self.cluster.command("fio"), &["--ioengine=rbd", "--pool=rbd", "--rbdname=v"], options)?
            .finish()
    }
}
