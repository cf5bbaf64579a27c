//! The ways to take a sample on a cluster.

use super::floor::Floor;
use super::meter::{CpuTimes, Meter};
use super::qemu_bench;
use super::subject::{RAW_FILE, Subject, wait_for_writeback};
use crate::bench::results::{Sample, sample};
use crate::bench::scenario::Job;
use anyhow::{Result, ensure};
use e2e::fio::{Fio, Stats};
use e2e::vhost_user::Client;
use e2e::{Cluster, Run, wait_until};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The durations of the steady state's warm-up, which starts the cleaner, and of its measurement. They are multiples
/// of a short job's duration.
const STEADY_WARM_UP: u64 = 6;
const STEADY_MEASURED: u64 = 3;
/// The time that the pacing of a rebuild gets to adapt before a measurement.
const PACING_SECS: u64 = 3;
const IDLE_WARM_UP: Duration = Duration::from_secs(5);
/// The period over which the rate is measured after a limit has changed. Its end counts as the time of the effect.
const RATE_PERIOD: Duration = Duration::from_millis(500);
/// The largest deviation from a limit that is in effect.
const RATE_TOLERANCE: f64 = 0.05;

/// One system's turn in a round.
pub struct Turn<'a> {
    pub subject: &'a Subject,
    pub cluster: &'a Cluster,
    pub meter: Meter,
    pub volume: &'a str,
    pub job: &'a Job,
}

impl Turn<'_> {
    /// Starts the job with fio, which reports on `secs` after a warm-up.
    fn start(&self, warm_up_secs: u64, secs: u64) -> Result<Fio> {
        let single = [self.volume.to_owned()];
        let volumes = if self.subject.busy.is_empty() { &single[..] } else { &self.subject.busy };
        let job = Job { depth: self.job.depth / volumes.len(), secs, ..self.job.clone() };
        let options = format!("{} --ramp_time={warm_up_secs}", job.fio_options());
        self.cluster.fio_on_each(job.node.as_deref().unwrap_or("n1"), volumes, &options)
    }

    /// Measures a job and its writeback.
    fn with_writeback(&self, job: impl FnOnce() -> Result<Stats>) -> Result<Sample> {
        self.meter.run_and_settle(job, || self.settle())
    }

    /// Waits until the nodes have stopped writing to their drives.
    fn settle(&self) -> Result<()> {
        wait_for_writeback(self.cluster)?;
        // The metrics can lag behind the last writes.
        let mut last = None;
        wait_until("the writeback to end", 600, || {
            let written = Some(self.meter.written_bytes()?);
            Ok(std::mem::replace(&mut last, written) == written)
        })
    }

    /// Runs the job through fio's NBD client.
    pub fn fio(&self, warm_up: bool) -> Result<Sample> {
        let run = || self.start(0, self.job.secs)?.finish();
        // The job must not pay for earlier work, such as merging a deleted snapshot.
        self.settle()?;
        if warm_up {
            run()?;
        }
        self.with_writeback(run)
    }

    /// Runs the job on a file on the same disk as the drives.
    pub fn raw_file(self) -> Result<Sample> {
        // The kernel sends no flushes to a write-through device, so its stand-in gets none either.
        let job = Job { flush: self.job.flush && self.subject.raw_device.is_none(), ..self.job.clone() };
        let meter = Meter { daemons: Vec::new(), profile: None, ..self.meter };
        meter.run(|| self.cluster.fio_on_file(RAW_FILE, &job.fio_options())?.finish())
    }

    /// Runs the job on the floor. It defers no work, so its steady state needs no warm-up.
    pub fn floor(mut self, is_steady: bool) -> Result<Sample> {
        let secs = self.job.secs * if is_steady { STEADY_MEASURED } else { 1 };
        let job = Job { secs, ..self.job.clone() };
        let floor = Floor::start(self.cluster, &job, is_steady)?;
        self.meter.daemons.clone_from(&floor.pids);
        self.meter.related.extend(&floor.pids);
        self.meter.run(|| floor.fio(self.cluster, &job))
    }

    /// Counts the allocations and copies per request.
    pub fn counts(&self) -> Result<Sample> {
        let period = Duration::from_secs(self.job.secs);
        let counts = self.cluster.counts_per_request(self.volume, &self.job.fio_options(), period)?;
        Ok(sample([
            ("allocations", counts.allocations),
            ("copies", counts.copies),
            ("copied_kb", counts.copied_bytes / 1e3),
            ("short_copy_kb", counts.short_copy_bytes / 1e3),
        ]))
    }

    /// Runs the job through QEMU's NBD client.
    pub fn qemu(&self) -> Result<Sample> {
        let uri = self.cluster.uri("n1", self.volume);
        let qemu_img = |args: &str| self.cluster.program("qemu-img").words(args).arg(&uri).run();
        let requests = qemu_bench::calibrate(self.job, qemu_img)?;
        // The writeback of the calibration must not count.
        self.settle()?;
        self.with_writeback(|| qemu_bench::run(self.job, requests, qemu_img))
    }

    /// Runs the job through a minimal vhost-user-blk client.
    pub fn vhost_user(&self) -> Result<Sample> {
        let socket = self.cluster.attach("n1", self.volume)?;
        let Job { rw, depth, secs, .. } = self.job;
        let span = self.subject.volume_mib << 20;
        self.with_writeback(|| {
            Client::connect(&socket)?.random_io(rw == "randwrite", *depth, span, Duration::from_secs(*secs))
        })
    }

    /// Measures the later part of one long job. A pause after the warm-up would let the cleaner catch up.
    pub fn steady(&self) -> Result<Sample> {
        let Turn { cluster, meter, job, .. } = self;
        let fio = self.start(STEADY_WARM_UP * job.secs, STEADY_MEASURED * job.secs)?;
        sleep(Duration::from_secs(STEADY_WARM_UP * job.secs));
        let journal_fill = cluster.metric("blockd_drive_journal_used_bytes")? as f64
            / cluster.metric("blockd_drive_journal_bytes")? as f64;
        let requests = || cluster.plain_metric("n1", "blockd_guest_requests_total");
        let cleaned = || cluster.node_metric("n1", "blockd_drive_cleaned_bytes_total");
        let cleaned_before = cleaned()?;
        let mut sample = meter.run(|| {
            let before = requests()?;
            let stats = fio.finish()?;
            // fio's own count begins a moment later than the meter.
            let ios = requests()? - before;
            Ok(Stats { ios, bytes: ios * 4096, ..stats })
        })?;
        let share = (cleaned()? - cleaned_before) as f64 / (sample["ios"] * 4096.0);
        sample.insert("cleaned".into(), share);
        sample.insert("journal_fill".into(), journal_fill);
        Ok(sample)
    }

    /// Adds the CPU time of each node and shard, and each shard's requests. All are per I/O and include the writeback.
    pub fn shards(&self) -> Result<Sample> {
        let counters = || {
            let mut counters = Sample::new();
            for (node, pid) in self.cluster.nodes().iter().zip(&self.meter.daemons) {
                counters.insert(format!("{node} cpu_us"), cpu_us(*pid)?);
                for (name, metric, unit) in
                    [("cpu_us", "cpu_seconds", 1e6), ("requests", "guest_requests", 1.0)]
                {
                    let values = self.cluster.shard_metric(node, &format!("blockd_shard_{metric}_total"))?;
                    for (shard, value) in values.iter().enumerate() {
                        counters.insert(format!("{node} shard {shard} {name}"), value * unit);
                    }
                }
            }
            anyhow::Ok(counters)
        };
        let before = counters()?;
        let mut sample = self.with_writeback(|| self.start(0, self.job.secs)?.finish())?;
        for (name, after) in counters()? {
            sample.insert(name.clone(), (after - before[&name]) / sample["ios"]);
        }
        Ok(sample)
    }

    fn requests(&self) -> Result<u64> {
        self.cluster.node_metric("n1", "blockd_volume_requests_total")
    }

    /// Measures `work`, which may add figures, while a background job runs on `volume`.
    fn beside(
        &self,
        volume: &str,
        job: Job,
        work: impl FnOnce(&mut Sample) -> Result<Stats>,
    ) -> Result<Sample> {
        let mut figures = Sample::new();
        // fio counts as related only once it has ended, so the measurement must cover its whole life.
        let measured = self.meter.run(|| {
            let before = self.requests().unwrap_or(0);
            let fio = self.cluster.fio("n1", volume, &Job { secs: 600, ..job }.fio_options())?;
            wait_until("fio to start", 60, || Ok(self.requests().is_ok_and(|count| count > before)))?;
            let stats = work(&mut figures)?;
            fio.stop().map(|()| stats)
        })?;
        figures.extend(measured);
        Ok(figures)
    }

    /// Runs the job while n1 streams large writes to the volume `stream`, and adds the stream's speed.
    pub fn beside_stream(&self) -> Result<Sample> {
        let bytes = || self.cluster.node_metric("n1", "blockd_volume_bytes_total");
        self.beside("stream", Job::new("write", "1m", 16, 0), |figures| {
            let before = bytes()?;
            let since = Instant::now();
            let stats = self.start(0, self.job.secs)?.finish()?;
            let own = if self.job.node.is_none() { stats.bytes } else { 0 };
            let mib = bytes()?.saturating_sub(before + own) >> 20;
            figures.insert("stream_mib_per_sec".into(), mib as f64 / since.elapsed().as_secs_f64());
            Ok(stats)
        })
    }

    /// Changes the volume's limit three times under the job, and measures the longest delay until it holds.
    pub fn limit_change(&self) -> Result<Sample> {
        self.beside(self.volume, self.job.clone(), |figures| {
            let mut slowest = Duration::ZERO;
            for iops in [300, 1000, 100] {
                let changed = Instant::now();
                self.cluster.ctl(&format!("volume set {} iops={iops} burst=10s", self.volume))?;
                wait_until("the new limit to take effect", 60, || {
                    let rate = rate(RATE_PERIOD, || self.requests())?;
                    Ok((rate / f64::from(iops) - 1.0).abs() <= RATE_TOLERANCE)
                })?;
                slowest = slowest.max(changed.elapsed());
            }
            figures.insert("delay_secs".into(), slowest.as_secs_f64());
            Ok(Stats::default())
        })
    }

    /// Measures the job and a rebuild, each alone and beside the other, in about 25 s. The rebuild raises the copies of
    /// the volume `data` from one to three, and is then undone.
    pub fn rebuild(&self) -> Result<Sample> {
        let used_mib = || Ok(self.cluster.metric("blockd_drive_used_bytes")? >> 20);
        // The metric dates from each node's last heartbeat.
        let base = e2e::settled(used_mib)?;
        let rebuild = |warm_up_secs, secs| {
            self.cluster.ctl("volume set data copies=3")?;
            sleep(Duration::from_secs(warm_up_secs));
            let speed = rate(Duration::from_secs(secs), used_mib)?;
            let is_running = used_mib()? < base + 2 * self.subject.volume_mib;
            ensure!(is_running, "the rebuild was too short to measure on this machine");
            self.cluster.ctl("volume set data copies=1 --yes")?;
            wait_until("the new copies to be erased", 60, || Ok(used_mib()? <= base))?;
            Ok(speed)
        };
        let start_guest = |warm_up_secs, secs| {
            wait_for_writeback(self.cluster)?;
            self.start(warm_up_secs, secs)
        };
        let alone = rebuild(1, 2)?;
        let guest_alone = start_guest(1, 4)?.finish()?;
        let guest = start_guest(PACING_SECS, 5)?;
        let beside = rebuild(PACING_SECS, 5)?;
        let guest = guest.finish()?;
        Ok(sample([
            ("alone_mib_per_sec", alone),
            ("beside_mib_per_sec", beside),
            ("rebuild_speed", beside / alone),
            ("guest_speed", guest.iops / guest_alone.iops),
            ("alone_iops", guest_alone.iops),
            ("alone_p99_us", guest_alone.p99_us),
            ("beside_p99_us", guest.p99_us),
        ]))
    }

    /// Measures the daemons' CPU usage without any I/O, in percent of one core.
    pub fn idle(&self) -> Result<Sample> {
        let pids = [self.meter.daemons.clone(), self.cluster.pids(Some("metad"))?].concat();
        let times = || pids.iter().copied().map(cpu_us).collect::<Result<Vec<_>>>();
        sleep(IDLE_WARM_UP);
        let before = times()?;
        sleep(Duration::from_secs(self.job.secs));
        let percent = |(after, before)| (after - before) / 1e4 / self.job.secs as f64;
        let used: Vec<f64> = times()?.into_iter().zip(before).map(percent).collect();
        let metads = used[self.meter.daemons.len()..].iter().copied();
        let leader = metads.clone().fold(0.0, f64::max);
        Ok(sample([
            ("all_percent", used.iter().sum()),
            ("blockd_percent", used[0]),
            ("leader_percent", leader),
            ("voter_percent", metads.fold(leader, f64::min)),
            ("host_percent", used[0] + leader),
        ]))
    }
}

fn cpu_us(pid: u32) -> Result<f64> {
    Ok(CpuTimes::now(&[pid], &[])?.measured as f64)
}

/// Returns the growth of a counter per second during the next `period`.
fn rate(period: Duration, counter: impl Fn() -> Result<u64>) -> Result<f64> {
    let before = counter()?;
    let since = Instant::now();
    sleep(period);
    Ok(counter()?.saturating_sub(before) as f64 / since.elapsed().as_secs_f64())
}
