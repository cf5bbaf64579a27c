//! The rows that compare a full or crowded cluster with a reference cluster of the same build.
//!
//! Both clusters run throughout, so that their jobs can take turns.

use super::rows::{Row, reference_of};
use super::{Build, Run};
use crate::bench::compare::{Contender, Meter, Options, Series, interleave};
use crate::bench::idle::attach;
use crate::bench::{Job, fill_options, wait_for_writeback};
use anyhow::{Result, ensure};
use e2e::{Cluster, Json};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::ops::Range;
use std::os::unix::net::UnixStream;

/// The number of volumes that write in [`Row::BusyVolumes`]. Each has one request in flight.
const BUSY_VOLUMES: usize = 32;
const SMALL_VOLUME_MIB: u64 = 8;
/// The number of threads that create and attach volumes.
const CREATORS: usize = 8;

/// A cluster whose volume `v` is filled and attached.
struct Subject {
    cluster: Cluster,
    /// One idle connection for each attached volume.
    guests: Vec<UnixStream>,
}

pub fn measure(run: &mut Run, build: &Build, rows: &[Row]) -> Result<()> {
    // Each attached volume needs a socket.
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;
    let options = run.options;
    let reference = Subject::start(options, build)?;
    for rows in rows.chunk_by(|a, b| *a != Row::Full && *b != Row::Full) {
        let mut loaded = Subject::start(options, build)?;
        for &row in rows {
            match row {
                Row::Full => loaded.fill_drives()?,
                Row::ThousandVolumes => loaded.attach_up_to(1000)?,
                _ => loaded.attach_up_to(100)?,
            }
            run.record(row, compare(options, build.name, row, &reference.cluster, &loaded.cluster)?)?;
        }
        loaded.cluster.destroy()?;
    }
    reference.cluster.destroy()
}

fn volume_mib(options: &Options) -> u64 {
    if options.quick { 64 } else { 256 }
}

fn names(numbers: Range<usize>) -> Vec<String> {
    numbers.map(|number| format!("v{number}")).collect()
}

impl Subject {
    fn start(options: &Options, build: &Build) -> Result<Subject> {
        let mib = volume_mib(options);
        let cluster = build.host.cluster(3).drive_size(&format!("{}MiB", 16 * mib)).start()?;
        cluster.create_volume("v", &format!("{mib}MiB"))?;
        let guests = vec![attach(&cluster, "n1", "v")?];
        cluster.fio("n1", "v", &fill_options(mib))?.finish()?;
        Ok(Subject { cluster, guests })
    }

    /// Writes another volume until 90 % of each drive is in use.
    fn fill_drives(&self) -> Result<()> {
        let cluster = &self.cluster;
        let used = || e2e::settled(|| cluster.json("drive list")?.uint("drives/0/used_bytes"));
        let wanted = cluster.json("drive list")?.uint("drives/0/capacity_bytes")? / 10 * 9;
        wait_for_writeback(cluster)?;
        let mib = (wanted - used()?).div_ceil(1 << 20);
        cluster.create_volume("filler", &format!("{mib}MiB"))?;
        cluster.fio("n1", "filler", &fill_options(mib))?.finish()?;
        wait_for_writeback(cluster)?;
        ensure!(used()? >= wanted, "the drives are less than 90 % full");
        Ok(())
    }

    /// Creates and attaches small volumes until `count` are attached.
    fn attach_up_to(&mut self, count: usize) -> Result<()> {
        let (cluster, names) = (&self.cluster, names(self.guests.len()..count));
        let create = |name: &String| {
            cluster.ctl(&format!("volume create {name} --size {SMALL_VOLUME_MIB}MiB"))?;
            attach(cluster, "n1", name)
        };
        let created: Vec<Result<Vec<UnixStream>>> = std::thread::scope(|scope| {
            let parts = names.chunks(names.len().div_ceil(CREATORS).max(1));
            let threads = Vec::from_iter(parts.map(|part| scope.spawn(|| part.iter().map(create).collect())));
            threads.into_iter().map(|thread| thread.join().expect("the thread does not panic")).collect()
        });
        created.into_iter().try_for_each(|guests| guests.map(|guests| self.guests.extend(guests)))
    }
}

fn compare(
    options: &Options,
    build: &str,
    row: Row,
    reference: &Cluster,
    loaded: &Cluster,
) -> Result<Series> {
    let (job, busy) = (row.job(options.secs(), volume_mib(options)), names(1..BUSY_VOLUMES + 1));
    let each = Job { queue_depth: 1, size_mib: SMALL_VOLUME_MIB, ..job }.fio_options();
    if row == Row::BusyVolumes {
        loaded.fio_on_each("n1", &busy, &fill_options(SMALL_VOLUME_MIB))?.finish()?;
    }
    [reference, loaded].into_iter().try_for_each(wait_for_writeback)?;
    let related = [reference.pids(None)?, loaded.pids(None)?].concat();
    let (reference_meter, meter) = (Meter::of(reference, &related)?, Meter::of(loaded, &related)?);
    let loaded_job = || match row {
        Row::BusyVolumes => loaded.fio_on_each("n1", &busy, &each)?.finish(),
        _ => job.run(loaded, "v"),
    };
    let contenders = vec![
        Contender::new(&reference_of(build), || {
            reference_meter.run_on(reference, || job.run(reference, "v"))
        }),
        Contender::new(build, || meter.run_on(loaded, loaded_job)),
    ];
    interleave(options.rounds(3), contenders)
}
