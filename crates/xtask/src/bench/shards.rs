//! `cargo xtask bench shards`: the same load on a cluster with one shard per node and on one with two.
//!
//! All volumes are attached on n1, so n2 and n3 are pure replicas. The difference between n1's CPU time and theirs is
//! therefore the cost of the guest's side. A model extrapolates these costs to hosts with more cores.

use super::compare::plot::{BLUE, GREEN, GREY, Group, Plot};
use super::compare::{self, Contender, Meter, Options, Results, Sample, Section, Series, interleave};
use super::compare::{figure, table_header, table_line};
use super::cpu::CpuTimes;
use super::report::{self, DOCUMENT, Verdict};
use super::{Job, fill_options, idle, wait_for_writeback};
use anyhow::{Result, ensure};
use e2e::{Cluster, Host, Json, prerequisites};
use serde::{Deserialize, Serialize};
use std::os::unix::net::UnixStream;

const VOLUMES: usize = 8;
/// The names of the contenders.
const ONE: &str = "one shard";
const TWO: &str = "two shards";
/// Two shards with twice the queue depth, so that each has as many requests in flight as the single one.
const DOUBLED: &str = "two shards, twice the depth";
/// The limit on the CPU time per I/O with two shards, relative to that with one.
const MAX_CPU_RATIO: f64 = 1.15;
/// The limit on the busier shard's share of a node's CPU time.
const MAX_SHARE: f64 = 0.6;
/// The hosts of the model, as cores and shards.
const MODELLED_HOSTS: [(u32, u32); 3] = [(8, 4), (32, 8), (32, 16)];

/// The title, the pattern and the queue depth per volume of each job. The last one has no target: it shows the cost of
/// requests that arrive too rarely to be batched, which bounds the model from below.
const JOBS: [(&str, &str, u32); 3] = [
    ("4 KiB random writes, depth 8", "randwrite", 8),
    ("4 KiB random reads, depth 8", "randread", 8),
    ("4 KiB random writes, depth 1", "randwrite", 1),
];

#[derive(Default, Serialize, Deserialize)]
struct Shards {
    machine: String,
    /// The samples of each of the [`JOBS`].
    jobs: Vec<Series>,
}

/// A cluster with two drives per node, and the volumes that are attached on n1.
struct Subject {
    cluster: Cluster,
    volumes: Vec<String>,
    /// The process ID of each node.
    pids: Vec<u32>,
    shards: u8,
    _guests: Vec<UnixStream>,
}

pub fn run(options: &Options) -> Result<()> {
    if options.redraw::<Shards>()? {
        return Ok(());
    }
    prerequisites::require(&["fio"])?;
    let (host, size_mib) = (Host::optimized()?, if options.quick { 16 } else { 64 });
    let subjects = [Subject::start(&host, 1, size_mib)?, Subject::start(&host, 2, size_mib)?];
    let related = &[subjects[0].cluster.pids(None)?, subjects[1].cluster.pids(None)?].concat();
    let mut results = Shards { machine: compare::describe_machine(options)?, jobs: Vec::new() };
    for (title, pattern, queue_depth) in JOBS {
        eprintln!("Measuring {title}");
        let job = Job { pattern, block_size: "4k", queue_depth, secs: options.secs(), size_mib };
        let deeper = Job { queue_depth: 2 * queue_depth, ..job };
        let runs = [(ONE, &subjects[0], job), (TWO, &subjects[1], job), (DOUBLED, &subjects[1], deeper)];
        let contenders = runs.map(|(name, s, job)| Contender::new(name, move || s.measure(job, related)));
        results.jobs.push(interleave(options.rounds(5), contenders.into())?);
    }
    subjects.into_iter().try_for_each(|subject| subject.cluster.destroy())?;
    print!("{}", results.text());
    options.finish(&results)?;
    if options.quick {
        Ok(())
    } else {
        report::ensure_met(&Vec::from_iter((0..2).map(|job| results.verdict(job))))
    }
}

impl Subject {
    fn start(host: &Host, shards: u8, volume_mib: u64) -> Result<Subject> {
        let drive_mib = 128 * volume_mib;
        let cluster = host.cluster(3).shards(shards).drive_size(&format!("{drive_mib}MiB")).start()?;
        let mut pids = Vec::new();
        for node in cluster.nodes() {
            let path = cluster.drive_path(&node).with_file_name("drive1");
            std::fs::File::create(&path)?.set_len(drive_mib << 20)?;
            cluster.ctl(&format!("drive add {} --node {node} --yes", path.display()))?;
            pids.push(cluster.pid(&node)?.try_into()?);
        }
        e2e::eventually(60, || {
            let states = cluster.json("drive list")?.strings("drives", "state")?;
            ensure!(states == ["up"; 6], "expected six drives that are up: {states:?}");
            Ok(())
        })?;
        let (volumes, mut guests) =
            (Vec::from_iter((1..=VOLUMES).map(|number| format!("v{number}"))), Vec::new());
        for volume in &volumes {
            cluster.create_volume(volume, &format!("{volume_mib}MiB"))?;
            guests.push(idle::attach(&cluster, "n1", volume)?);
        }
        cluster.fio_on_each("n1", &volumes, &fill_options(volume_mib))?.finish()?;
        wait_for_writeback(&cluster)?;
        Ok(Subject { cluster, volumes, pids, shards, _guests: guests })
    }

    /// Returns the CPU time of each node in microseconds, the CPU time of each shard, and the requests of n1's shards.
    fn counters(&self) -> Result<Vec<(String, f64)>> {
        let mut counters = Vec::new();
        for (node, pid) in self.cluster.nodes().into_iter().zip(&self.pids) {
            let cpu = self.cluster.shard_metric(&node, "blockd_shard_cpu_seconds_total")?;
            ensure!(cpu.len() == usize::from(self.shards), "{node} runs {} shards", cpu.len());
            counters.extend(
                cpu.iter().enumerate().map(|(i, secs)| (format!("{node} shard {i} cpu_us"), secs * 1e6)),
            );
            counters.push((format!("{node} cpu_us"), CpuTimes::now(&[*pid], &[])?.measured as f64));
        }
        let requests = self.cluster.shard_metric("n1", "blockd_shard_guest_requests_total")?;
        counters.extend(
            requests.into_iter().enumerate().map(|(i, count)| (format!("n1 shard {i} requests"), count)),
        );
        Ok(counters)
    }

    /// Runs a job on all volumes. The details are the growth of the counters per request, including the writeback.
    fn measure(&self, job: Job, related: &[u32]) -> Result<Sample> {
        let (meter, before) =
            (Meter { daemons: self.pids.clone(), related: related.into() }, self.counters()?);
        let mut ios = 1;
        let mut sample = meter.run_on(&self.cluster, || {
            let stats = self.cluster.fio_on_each("n1", &self.volumes, &job.fio_options())?.finish();
            stats.inspect(|stats| ios = stats.ios.max(1))
        })?;
        let growth = self.counters()?.into_iter().zip(before);
        sample.details =
            growth.map(|((key, after), (_, before))| (key, (after - before) / ios as f64)).collect();
        Ok(sample)
    }
}

/// The CPU time per request in microseconds, including the writeback.
#[derive(Clone, Copy)]
struct Cost {
    /// What n1 spends in addition to a replica's work. For reads, that includes reading the local replica.
    guest: f64,
    /// The mean of n2 and n3.
    replica: f64,
}

impl Cost {
    /// Returns the IOPS that one host can serve if all hosts are equally busy, and each shard has a core. For each
    /// request of its own guests, a host then also does the work of three replicas.
    fn iops_per_host(self, shards: u32) -> f64 {
        f64::from(shards) * 1e6 / (self.guest + 3.0 * self.replica)
    }
}

impl Shards {
    fn detail(&self, job: usize, name: &str, key: &str) -> f64 {
        let field = |sample: &Sample| sample.details.get(key).copied().unwrap_or(0.0);
        self.jobs.get(job).and_then(|series| series.median(name, field)).unwrap_or(0.0)
    }

    /// Returns the first shard's share of a counter on a node with two shards.
    fn share(&self, job: usize, node: &str, counter: &str) -> f64 {
        let [first, second] =
            [0, 1].map(|shard| self.detail(job, TWO, &format!("{node} shard {shard} {counter}")));
        first / (first + second)
    }

    fn cost(&self, job: usize, name: &str) -> Cost {
        let [n1, n2, n3] = ["n1", "n2", "n3"].map(|node| self.detail(job, name, &format!("{node} cpu_us")));
        Cost { guest: n1 - n2.midpoint(n3), replica: n2.midpoint(n3) }
    }

    fn verdict(&self, job: usize) -> Verdict {
        let series = &self.jobs[job];
        // n2 and n3 may take no part in reads.
        let nodes = if JOBS[job].1 == "randread" { &["n1"][..] } else { &["n1", "n2", "n3"] };
        let is_even =
            nodes.iter().all(|node| (1.0 - MAX_SHARE..=MAX_SHARE).contains(&self.share(job, node, "cpu_us")));
        let is_cheap =
            series.ratio(TWO, ONE, |sample| sample.cpu_us).is_some_and(|ratio| ratio < MAX_CPU_RATIO);
        Verdict::new(is_even && is_cheap, series.unrelated_load())
    }

    fn text(&self) -> String {
        if self.jobs.len() != JOBS.len() {
            return "This comparison has not been measured.\n".into();
        }
        let titles = JOBS.map(|(title, ..)| title);
        let line = |label: &str, cell: &dyn Fn(usize) -> String| {
            table_line(&Vec::from_iter([label.into()].into_iter().chain((0..JOBS.len()).map(cell))))
        };
        let compared = |label: &str, field: fn(&Sample) -> f64| {
            let of = |name| {
                line(&format!("{label}, {name}"), &|job| {
                    figure(self.jobs[job].median(name, field).unwrap_or(0.0))
                })
            };
            let ratio = |job: usize| figure(self.jobs[job].ratio(TWO, ONE, field).unwrap_or(0.0));
            of(ONE) + &of(TWO) + &line(&format!("{label}, ratio"), &ratio)
        };
        let split = |label, node: &str, counter| {
            line(label, &|job| match self.share(job, node, counter) * 100.0 {
                _ if node != "n1" && JOBS[job].1 == "randread" => String::new(),
                percent => format!("{percent:.0} : {:.0}", 100.0 - percent),
            })
        };
        let mut text = table_header(1, &[&["Measured"][..], &titles].concat());
        text +=
            &(compared("IOPS", |sample| sample.iops) + &compared("CPU µs per I/O", |sample| sample.cpu_us));
        text += &line("CPU µs per I/O, ratio if two shards get twice the depth", &|job| {
            figure(self.jobs[job].ratio(DOUBLED, ONE, |sample| sample.cpu_us).unwrap_or(0.0))
        });
        text += &split("Split of the guests' requests", "n1", "requests");
        text += &split("Split of the CPU time on the guests' node", "n1", "cpu_us");
        text += &split("Split of the CPU time on another node", "n2", "cpu_us");
        let target =
            format!("Target: CPU ratio under {MAX_CPU_RATIO}, no shard over {:.0} %", MAX_SHARE * 100.0);
        text += &line(&target, &|job| if job < 2 { self.verdict(job).to_string() } else { String::new() });

        text += &format!("\n{}", table_header(1, &[&["Model"][..], &titles].concat()));
        text += &line("CPU µs per I/O on the guest's side", &|job| figure(self.cost(job, TWO).guest));
        text += &line("CPU µs per I/O of each replica", &|job| figure(self.cost(job, TWO).replica));
        let rounded = |iops: f64| figure((iops / 1e3).round() * 1e3);
        text += &line("IOPS per host with one shard", &|job| rounded(self.cost(job, ONE).iops_per_host(1)));
        for (cores, shards) in MODELLED_HOSTS {
            let label = format!("IOPS per host with {cores} cores and {shards} shards");
            text += &line(&label, &|job| rounded(self.cost(job, TWO).iops_per_host(shards)));
        }
        format!("{text}\n{}\n", self.machine)
    }
}

impl Results for Shards {
    const NAME: &str = "shards";

    fn sections(&self) -> Vec<Section> {
        vec![Section { document: DOCUMENT, marker: "bench shards", text: self.text() }]
    }

    fn plots(&self) -> Vec<(&'static str, String)> {
        let group = |(job, node, label): (usize, &str, &str)| {
            let of = |(name, shard)| Some(self.detail(job, name, &format!("{node} shard {shard} cpu_us")));
            Group { label: label.into(), values: [(ONE, 0), (TWO, 0), (TWO, 1)].map(of).into(), target: None }
        };
        let groups = [
            (0, "n1", "Writes, the guests' node"),
            (0, "n2", "Writes, another node"),
            (1, "n1", "Reads, the guests' node"),
        ];
        let plot = Plot {
            title: "CPU time of each shard per 4 KiB request, with eight volumes at depth 8",
            unit: " µs",
            legend: &[
                ("a single shard", GREY),
                ("first of two shards", BLUE),
                ("second of two shards", GREEN),
            ],
            groups: groups.map(group).into(),
            separate_scales: false,
        };
        vec![("shards.svg", plot.svg())]
    }
}
