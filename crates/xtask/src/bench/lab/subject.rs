//! Starts the cluster of a [`Layout`], and carries out [`Step`]s on it.

use crate::bench::scenario::{Job, Layout, Step};
use anyhow::{Result, ensure};
use e2e::files::LoopDevice;
use e2e::{Cluster, Host, Json, Run, qemu, wait_until};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

/// The fio options that write a whole volume once.
pub const FILL: &str = "--rw=write --bs=1m --iodepth=8";
pub const RAW_FILE: &str = "baseline.raw";
/// The memory that the block map needs for the 256 blocks of one MiB.
const MAP_BYTES_PER_MIB: u64 = 256 * 16;
const MAP_LIMIT: &str = "blockd_drive_map_limit_bytes";
/// The number of threads that create and attach volumes.
const CREATORS: usize = 8;

pub struct Subject {
    pub cluster: Cluster,
    pub volume_mib: u64,
    /// The volumes of [`Step::Busy`].
    pub busy: Vec<String>,
    /// The device that has replaced the raw file.
    pub raw_device: Option<LoopDevice>,
    sparse_zeroes: bool,
    /// The number of times that [`Step::NextSnapshot`] has run.
    snapshots: u64,
    /// One idle connection for each attached volume.
    guests: Vec<UnixStream>,
}

impl Subject {
    /// `previous` is the directory of an earlier build, which then runs instead of the host's.
    pub fn start(host: &Host, previous: Option<&Path>, layout: &Layout, divisor: u64) -> Result<Subject> {
        let divisor = if layout.fixed_size { 1 } else { divisor };
        let host = host.with_binaries(previous.unwrap_or(host.bin_dir()));
        let mut builder =
            host.cluster(layout.nodes).drive_size(&format!("{}MiB", layout.drive_mib / divisor));
        if let Some(shards) = layout.shards {
            builder = builder.shards(shards);
        }
        if layout.sparse_zeroes {
            builder = builder.sparse_zeroes();
        }
        let mut subject = Subject {
            cluster: builder.start()?,
            volume_mib: layout.volume_mib / divisor,
            busy: Vec::new(),
            raw_device: None,
            sparse_zeroes: layout.sparse_zeroes,
            snapshots: 0,
            guests: Vec::new(),
        };
        subject.apply(&layout.setup)?;
        Ok(subject)
    }

    /// Carries out the steps, and leaves the journals empty.
    pub fn apply(&mut self, steps: &[Step]) -> Result<()> {
        steps.iter().try_for_each(|step| self.step(step))?;
        wait_for_writeback(&self.cluster)
    }

    fn step(&mut self, step: &Step) -> Result<()> {
        let cluster = &self.cluster;
        let size = |mib: &Option<u64>| mib.unwrap_or(self.volume_mib);
        match step {
            Step::Ctl(args) => drop(cluster.ctl(args)?),
            Step::Volume { name, mib, options } => {
                create_filled(cluster, name, size(mib), options.as_deref().unwrap_or_default())?
            }
            Step::Attach(volume) => self.guests.push(attach(cluster, "n1", volume)?),
            Step::Guests { count, mib, nodes } => {
                self.guests.extend(create_guests(cluster, *count, size(mib), *nodes)?)
            }
            Step::Busy(count) => {
                self.busy = (1..=*count).map(|number| format!("v{number}")).collect();
                cluster.fio_on_each("n1", &self.busy, FILL)?.finish()?;
            }
            Step::Zero(volume) => write_zeroes(cluster, volume)?,
            Step::Snapshots { volume, twin, count } => {
                for number in 0..*count {
                    self.modify(volume, number)?;
                    self.modify(twin, number)?;
                    cluster.ctl(&format!("snapshot create {volume}@s{number}"))?;
                }
            }
            Step::NextSnapshot => {
                cluster.ctl(&format!("snapshot create v@turn{}", self.snapshots))?;
                if let Some(previous) = self.snapshots.checked_sub(1) {
                    cluster.ctl(&format!("snapshot delete v@turn{previous} --yes"))?;
                }
                self.snapshots += 1;
            }
            Step::Clones(depth) => {
                for level in 1..=*depth {
                    let clone = format!("level{level}");
                    cluster.ctl(&format!("volume clone level{} {clone}", level - 1))?;
                    cluster.wait(&clone, "healthy")?;
                    self.modify(&clone, level)?;
                }
            }
            Step::Data { percent } => self.volume_mib = self.create_data(*percent)?,
            Step::Scatter(percent) => {
                self.write(&Job { percent: *percent, ..Job::new("randwrite", "4k", 32, 0) })?
            }
            Step::ExceedMap(factor) => limit_map(cluster, self.volume_mib * MAP_BYTES_PER_MIB / factor)?,
            Step::SecondDrives => add_second_drives(cluster)?,
            Step::FillDrives(percent) => fill_drives(cluster, *percent)?,
            Step::DenseDrives => make_drives_dense(cluster)?,
            Step::RawFile => {
                File::create(cluster.path(RAW_FILE))?.set_len(self.volume_mib << 20)?;
                cluster.fio_on_file(RAW_FILE, FILL)?.finish()?;
            }
            Step::LoopDevices => {
                self.raw_device = Some(replace_with_device(&cluster.path(RAW_FILE))?);
                use_block_devices(cluster)?;
            }
            Step::Counters => cluster.start_counting()?,
            Step::Tls(encrypt) => cluster.set_encryption(*encrypt)?,
            Step::Restart(key, value) => {
                cluster.nodes().iter().try_for_each(|node| cluster.restart_with(node, key, value))?
            }
        }
        if matches!(step, Step::Tls(_) | Step::Restart(..)) {
            cluster.volumes()?.iter().try_for_each(|volume| cluster.wait(volume, "healthy"))?;
        }
        Ok(())
    }

    /// Carries out [`Step::Data`], and returns the volume's size in MiB.
    fn create_data(&self, percent: Option<u64>) -> Result<u64> {
        let cluster = &self.cluster;
        let capacity = drive_capacity(cluster)?;
        let mib = percent.map_or(self.volume_mib, |percent| (capacity * percent / 100) >> 20);
        let copies = cluster.nodes().len() as u64;
        cluster.create_volume("v", &format!("{mib}MiB --copies {copies}"))?;
        if self.sparse_zeroes {
            write_zeroes(cluster, "v")?;
        } else {
            cluster.fio("n1", "v", FILL)?.finish()?;
        }
        wait_until("the volume to take its full size on the drives", 60, || {
            Ok(cluster.used_bytes()? >= copies * (mib << 20))
        })?;
        Ok(mib)
    }

    /// Writes the job's percentage of the volume `v`.
    pub fn write(&self, job: &Job) -> Result<()> {
        self.cluster.fio("n1", "v", &job.fio_options_by_size(self.volume_mib))?.finish().map(drop)
    }

    /// Writes to 60 random extents, a third of them completely and the others in part.
    fn modify(&self, volume: &str, seed: u64) -> Result<()> {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let writes = ["64k", "8k", "8k"].into_iter().cycle().take(60).map(|len| {
            let offset = rng.random_range(0..self.volume_mib * 16) << 16;
            format!("write -P {} {offset} {len}", 1 + seed % 250)
        });
        qemu::io(&self.cluster.uri("n1", volume), &Vec::from_iter(writes))
    }
}

/// Waits until checkpoints and cleaning have ended, so that a job does not pay for the writes of the last one.
pub fn wait_for_writeback(cluster: &Cluster) -> Result<()> {
    wait_until("the drives' background work to end", 600, || Ok(!cluster.has_busy_drive()?))
}

/// Returns the bytes of data that one drive can hold.
pub fn drive_capacity(cluster: &Cluster) -> Result<u64> {
    cluster.json("drive list")?.uint("drives/0/capacity_bytes")
}

fn write_zeroes(cluster: &Cluster, volume: &str) -> Result<()> {
    let mib = cluster.show(volume)?.uint("size_bytes")? >> 20;
    let writes = (0..mib).step_by(1024).map(|at| format!("write -z {at}M {}M", (mib - at).min(1024)));
    qemu::io(&cluster.uri("n1", volume), &Vec::from_iter(writes))
}

fn make_drives_dense(cluster: &Cluster) -> Result<()> {
    for node in cluster.nodes() {
        cluster.signal(&node, "TERM")?;
        cluster.edit_config(&node, "", "discard_mib_per_sec = 0\n")?;
        let files = ["if", "of"].map(|key| format!("{key}={}", cluster.drive_path(&node).display()));
        cluster
            .program("dd")
            .args(files)
            .words("bs=4M iflag=direct oflag=direct conv=notrunc,fsync")
            .run()?;
        cluster.start(&node)?;
    }
    Ok(())
}

fn limit_map(cluster: &Cluster, bytes: u64) -> Result<()> {
    cluster.ctl(&format!("config set block_map={}KiB", bytes >> 10))?;
    wait_until("the drive to limit its block map", 60, || Ok(cluster.node_metric("n1", MAP_LIMIT)? <= bytes))
}

fn create_filled(cluster: &Cluster, volume: &str, mib: u64, options: &str) -> Result<()> {
    cluster.create_volume(volume, &format!("{mib}MiB {options}"))?;
    cluster.fio("n1", volume, FILL)?.finish().map(drop)
}

fn create_guests(cluster: &Cluster, count: usize, mib: u64, nodes: usize) -> Result<Vec<UnixStream>> {
    let create = |number: usize| {
        cluster.ctl(&format!("volume create v{number} --size {mib}MiB"))?;
        attach(cluster, &format!("n{}", 1 + (number - 1) % nodes), &format!("v{number}"))
    };
    // A few volumes are created in order, so that every run places them on the same drives and shards.
    let creators = count.div_ceil(CREATORS).min(CREATORS);
    let create_part = |first| Vec::from_iter((first..=count).step_by(creators).map(create));
    std::thread::scope(|scope| {
        let threads = Vec::from_iter((1..=creators).map(|first| scope.spawn(move || create_part(first))));
        threads.into_iter().flat_map(|thread| thread.join().expect("the thread does not panic")).collect()
    })
}

/// Opens a volume with a minimal NBD handshake. The volume stays attached until the socket is dropped.
fn attach(cluster: &Cluster, node: &str, volume: &str) -> Result<UnixStream> {
    const FIXED_NEWSTYLE_AND_NO_ZEROES: u32 = 3;
    const NBD_OPT_EXPORT_NAME: u32 = 1;
    let mut socket = UnixStream::connect(cluster.nbd_socket(node))?;
    socket.set_read_timeout(Some(Duration::from_secs(10)))?;
    let mut greeting = [0; 18];
    let mut size_and_flags = [0; 10];
    socket.read_exact(&mut greeting)?;
    let request = [
        &FIXED_NEWSTYLE_AND_NO_ZEROES.to_be_bytes()[..],
        b"IHAVEOPT",
        &NBD_OPT_EXPORT_NAME.to_be_bytes(),
        &u32::try_from(volume.len())?.to_be_bytes(),
        volume.as_bytes(),
    ];
    socket.write_all(&request.concat())?;
    socket.read_exact(&mut size_and_flags)?;
    Ok(socket)
}

fn add_second_drives(cluster: &Cluster) -> Result<()> {
    for node in cluster.nodes() {
        let path = cluster.drive_path(&node).with_file_name("drive1");
        File::create(&path)?.set_len(cluster.drive_path(&node).metadata()?.len())?;
        cluster.ctl(&format!("drive add {} --host {node} --yes", path.display()))?;
    }
    wait_until("all drives to be up", 60, || {
        Ok(cluster.json("drive list")?.strings("drives", "state")? == vec!["up"; 2 * cluster.nodes().len()])
    })
}

fn fill_drives(cluster: &Cluster, percent: u64) -> Result<()> {
    let used = || {
        wait_for_writeback(cluster)?;
        e2e::settled(|| cluster.json("drive list")?.uint("drives/0/used_bytes"))
    };
    let wanted = drive_capacity(cluster)? / 100 * percent;
    create_filled(cluster, "filler", (wanted - used()?).div_ceil(1 << 20), "")?;
    ensure!(used()? >= wanted, "the drives are less than {percent} % full");
    Ok(())
}

/// Replaces a file with a link to a loop device that has the file's contents.
fn replace_with_device(file: &Path) -> Result<LoopDevice> {
    let device = LoopDevice::new(file, "--direct-io=on")?;
    std::fs::remove_file(file)?;
    symlink(&device.path, file)?;
    Ok(device)
}

/// Moves a cluster's drives to loop devices and declares them as protected against power loss, which a file cannot be.
fn use_block_devices(cluster: &Cluster) -> Result<()> {
    // blockd accepts only links in udev's directory, which has none for loop devices.
    const STABLE_NAMES: &str = "/dev/disk/by-id";
    let mut links = Vec::new();
    for node in cluster.nodes() {
        cluster.signal(&node, "TERM")?;
        let device = replace_with_device(&cluster.drive_path(&node))?;
        std::fs::create_dir_all(STABLE_NAMES)?;
        let link = tempfile::Builder::new().make_in(STABLE_NAMES, |link| symlink(&device.path, link))?;
        cluster.edit_config(&node, "", &format!("power_loss_protected = [{:?}]\n", link.path()))?;
        links.push(link);
        cluster.start(&node)?;
    }
    cluster.wait("v", "healthy")?;
    ensure!(cluster.metric("blockd_drive_write_through")? == 3, "a drive is not write-through");
    Ok(())
}
