//! The rows that compare each build and Ceph with a raw file on the same disk.

use super::ceph::Ceph;
use super::rows::{CEPH, CURRENT, RAW, Row};
use super::{Build, Run};
use crate::bench::compare::{Contender, Meter, Options, Sample, Series, interleave};
use crate::bench::{Job, fill_options, wait_for_writeback};
use anyhow::{Result, ensure};
use e2e::fio::Stats;
use e2e::{Cluster, Run as _};
use std::fs::File;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const RAW_FILE: &str = "baseline.raw";
/// The durations of the steady state's warm-up, which fills the journals, and of its measurement. They are multiples
/// of a short job's duration.
const STEADY_WARM_UP: u64 = 6;
const STEADY_MEASURED: u64 = 3;

/// The contenders, each with a filled volume of `volume_mib`.
struct Lab<'a> {
    options: &'a Options,
    volume_mib: u64,
    clusters: Vec<(&'static str, Cluster)>,
    ceph: Option<Ceph>,
}

pub fn measure(run: &mut Run, builds: &[Build], rows: &[Row], with_ceph: bool) -> Result<()> {
    let lab = Lab::start(run.options, builds, with_ceph)?;
    // The write-through row changes the drives for good.
    let (last, first): (Vec<Row>, Vec<Row>) = rows.iter().partition(|row| **row == Row::WriteThrough);
    for row in first.into_iter().chain(last) {
        if row == Row::WriteThrough && !rustix::process::geteuid().is_root() {
            eprintln!("The row write-through is left out, because its loop devices need root.");
            continue;
        }
        run.record(row, lab.measure(row)?)?;
    }
    lab.clusters.into_iter().try_for_each(|(_, cluster)| cluster.destroy())
}

impl<'a> Lab<'a> {
    fn start(options: &'a Options, builds: &[Build], with_ceph: bool) -> Result<Lab<'a>> {
        // A sixteenth of a drive is its journal. The volume has the journal's size.
        let volume_mib = if options.quick { 128 } else { 1024 };
        let fill = fill_options(volume_mib);
        let mut clusters = Vec::new();
        for Build { name, host } in builds {
            let cluster = host.cluster(3).drive_size(&format!("{}MiB", 16 * volume_mib)).start()?;
            cluster.create_volume("v", &format!("{volume_mib}MiB"))?;
            // Reads of unwritten space would not reach the disk.
            cluster.fio("n1", "v", &fill)?.finish()?;
            wait_for_writeback(&cluster)?;
            clusters.push((*name, cluster));
        }
        File::create(clusters[0].1.path(RAW_FILE))?.set_len(volume_mib << 20)?;
        clusters[0].1.fio_on_file(RAW_FILE, &fill)?.finish()?;
        let ceph = with_ceph.then(|| Ceph::start(volume_mib)).transpose()?;
        ceph.iter().try_for_each(|ceph| ceph.fio(&fill).map(drop))?;
        Ok(Lab { options, volume_mib, clusters, ceph })
    }

    fn measure(&self, row: Row) -> Result<Series> {
        let current = &self.clusters[0].1;
        let mut _raw_device = None;
        if row == Row::WriteThrough {
            _raw_device = Some(LoopDevice::replace(&current.path(RAW_FILE))?);
            self.clusters
                .iter()
                .try_for_each(|(name, cluster)| use_block_devices(cluster, *name == CURRENT))?;
        }
        let mut related = self.ceph.as_ref().map(Ceph::pids).unwrap_or_default();
        for (_, cluster) in &self.clusters {
            related.extend(cluster.pids(None)?);
        }
        let job = row.job(self.options.secs(), self.volume_mib);
        let flush = if matches!(row, Row::Flush | Row::WriteThrough) { " --fsync=1" } else { "" };
        let options = &(job.fio_options() + flush);

        // The kernel sends no flushes to a write-through device, so the raw file gets none either.
        let raw_options = if row == Row::WriteThrough { job.fio_options() } else { options.clone() };
        let meter = Meter { daemons: Vec::new(), related: related.clone() };
        let raw = move || meter.run(|| current.fio_on_file(RAW_FILE, &raw_options)?.finish());
        let mut contenders = vec![Contender::new(RAW, raw)];
        for (name, cluster) in &self.clusters {
            let meter = Meter::of(cluster, &related)?;
            contenders.push(Contender::new(name, move || match row {
                Row::Steady => steady_state(cluster, &meter, job),
                _ => meter.run_on(cluster, || cluster.fio("n1", "v", options)?.finish()),
            }));
        }
        if let Some(ceph) = self.ceph.as_ref().filter(|_| row != Row::WriteThrough) {
            // Ceph has no journal that absorbs a burst, so it needs no warm-up for its steady state.
            let meter = Meter { daemons: ceph.osd_pids(), related };
            contenders.push(Contender::new(CEPH, move || meter.run(|| ceph.fio(options))));
        }
        interleave(self.options.rounds(3), contenders)
    }
}

/// Measures the later part of one long job. A pause after the warm-up would let the journals drain.
fn steady_state(cluster: &Cluster, meter: &Meter, short: Job) -> Result<Sample> {
    let (warm_up, job) = (STEADY_WARM_UP * short.secs, Job { secs: STEADY_MEASURED * short.secs, ..short });
    let fio = cluster.fio("n1", "v", &format!("{} --ramp_time={warm_up}", job.fio_options()))?;
    std::thread::sleep(Duration::from_secs(warm_up));
    let journal_fill = cluster.metric("blockd_drive_journal_used_bytes")? as f64
        / cluster.metric("blockd_drive_journal_bytes")? as f64;
    let requests = || cluster.plain_metric("n1", "blockd_guest_requests_total");
    let mut sample = meter.run(|| {
        let (before, stats) = (requests()?, fio.finish()?);
        // fio's own count begins a moment later than the meter.
        let ios = requests()? - before;
        Ok(Stats { ios, bytes: ios * 4096, ..stats })
    })?;
    sample.details.insert("journal_fill".into(), journal_fill);
    wait_for_writeback(cluster)?;
    Ok(sample)
}

/// A loop device. The kernel removes it when nothing has it open any more, even if this process is killed.
struct LoopDevice {
    path: String,
    _open: File,
}

impl LoopDevice {
    /// Replaces a file with a link to a loop device that has the file's contents.
    fn replace(file: &Path) -> Result<LoopDevice> {
        let output = Command::new("losetup").words("--find --show --direct-io=on").arg(file).run()?;
        let device = LoopDevice { _open: File::open(output.trim())?, path: output.trim().into() };
        Command::new("losetup").arg("--detach").arg(&device.path).run()?;
        std::fs::remove_file(file)?;
        symlink(&device.path, file)?;
        Ok(device)
    }
}

/// Moves a cluster's drives to loop devices, because a file cannot be declared as protected against power loss. With
/// `declare`, they are declared as protected.
fn use_block_devices(cluster: &Cluster, declare: bool) -> Result<()> {
    // blockd accepts only links in udev's directory, which has none for loop devices.
    const STABLE_NAMES: &str = "/dev/disk/by-id";
    let mut links = Vec::new();
    for node in cluster.nodes() {
        cluster.signal(&node, "TERM")?;
        let device = LoopDevice::replace(&cluster.drive_path(&node))?;
        if declare {
            std::fs::create_dir_all(STABLE_NAMES)?;
            let link = tempfile::Builder::new().make_in(STABLE_NAMES, |link| symlink(&device.path, link))?;
            cluster.edit_config(&node, "", &format!("power_loss_protected = [{:?}]\n", link.path()))?;
            links.push(link);
        }
        cluster.start(&node)?;
    }
    cluster.wait("v", "healthy")?;
    ensure!(!declare || cluster.metric("blockd_drive_write_through")? == 3, "a drive is not write-through");
    wait_for_writeback(cluster)
}
