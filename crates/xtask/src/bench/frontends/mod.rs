//! `cargo xtask bench frontends`: the ways in which a virtual machine can reach a volume.
//!
//! `qemu-img bench` drives QEMU's block layer as a virtual machine's disk does, without the virtual machine. On this
//! host, QEMU's NBD client is compared with fio's, which has no limit on the requests in flight, and with
//! vhost-user-blk. Kernel devices need modules that a build host may lack, so `kernel` compares them inside a guest.

mod kernel;

use super::compare::plot::{BLUE, GREEN, GREY, Group, Plot};
use super::compare::{self, Contender, Meter, Options, Results, Sample, Section, Series, interleave};
use super::compare::{figure, table_header, table_line};
use super::report::{self, DOCUMENT, Verdict};
use super::{Job, fill_options, wait_for_writeback};
use anyhow::{Context, Result};
use e2e::fio::Stats;
use e2e::vhost_user::Client;
use e2e::{Host, Run, prerequisites};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The names of the contenders.
const QEMU_NBD: &str = "QEMU's NBD client";
const FIO_NBD: &str = "fio's NBD client";
const VHOST_USER: &str = "vhost-user-blk";
const KERNEL_NBD: &str = "Kernel NBD device";
const UBLK: &str = "ublk device";

/// The jobs, as whether they write, and their queue depth. The last two exceed the 16 requests of QEMU's NBD client.
const JOBS: [(bool, u32); 6] = [(false, 1), (true, 1), (false, 16), (true, 16), (false, 32), (true, 32)];

#[derive(clap::Args)]
pub struct Args {
    /// Compare QEMU's NBD client with ublk and kernel NBD devices instead, in an emulated guest (needs root)
    #[arg(long)]
    kernel: bool,
    #[command(flatten)]
    options: Options,
}

#[derive(Default, Serialize, Deserialize)]
struct Frontends {
    host: Part,
    kernel: Part,
}

#[derive(Default, Serialize, Deserialize)]
struct Part {
    machine: String,
    /// The samples of each of the [`JOBS`].
    jobs: Vec<Series>,
}

pub fn run(args: &Args) -> Result<()> {
    let options = &args.options;
    if options.redraw::<Frontends>()? {
        return Ok(());
    }
    prerequisites::require(&["fio", "qemu-img"])?;
    let (mut results, machine) = (options.earlier::<Frontends>()?, compare::describe_machine(options)?);
    if args.kernel {
        results.kernel = Part { machine, jobs: kernel::measure(options)? };
        print!("{}", results.kernel_table());
        return options.finish(&results);
    }
    results.host = Part { machine, jobs: measure(options)? };
    print!("{}", results.host_table());
    options.finish(&results)?;
    let deep = || results.host.jobs.iter().skip(4);
    let is_faster = deep().all(|series| series.ratio(VHOST_USER, FIO_NBD, |sample| sample.iops) > Some(1.0));
    let verdict = Verdict::new(is_faster, deep().map(Series::unrelated_load).fold(0.0, f64::max));
    println!("Target, more IOPS over vhost-user-blk than over NBD at depth 32: {verdict}");
    if options.quick { Ok(()) } else { report::ensure_met(&[verdict]) }
}

fn measure(options: &Options) -> Result<Vec<Series>> {
    let (secs, size_mib) = (options.secs(), if options.quick { 128 } else { 1024 });
    let cluster = Host::optimized()?.cluster(3).drive_size(&format!("{}MiB", 16 * size_mib)).start()?;
    cluster.create_volume("v", &format!("{size_mib}MiB"))?;
    cluster.fio("n1", "v", &fill_options(size_mib))?.finish()?;
    wait_for_writeback(&cluster)?;
    let (socket, meter) = (cluster.attach("n1", "v")?, Meter::of(&cluster, &cluster.pids(None)?)?);
    let run_qemu = |args: &str| cluster.program("qemu-img").words(args).arg(cluster.uri("n1", "v")).run();
    let mut jobs = Vec::new();
    for (write, queue_depth) in JOBS {
        eprintln!("Measuring {}", title((write, queue_depth)));
        let pattern = if write { "randwrite" } else { "randread" };
        let job = Job { pattern, block_size: "4k", queue_depth, secs, size_mib };
        let qemu = QemuBench::calibrate(write, queue_depth, secs, run_qemu)?;
        let duration = Duration::from_secs(secs);
        let vhost_user =
            || Client::connect(&socket)?.random_io(write, queue_depth as usize, size_mib << 20, duration);
        let contenders = vec![
            Contender::new(QEMU_NBD, || meter.run_on(&cluster, || qemu.run(run_qemu))),
            Contender::new(FIO_NBD, || meter.run_on(&cluster, || job.run(&cluster, "v"))),
            Contender::new(VHOST_USER, || meter.run_on(&cluster, vhost_user)),
        ];
        jobs.push(interleave(options.rounds(3), contenders)?);
    }
    cluster.destroy()?;
    Ok(jobs)
}

/// A job for `qemu-img bench`, which takes a number of requests instead of a duration.
#[derive(Clone, Copy)]
struct QemuBench {
    write: bool,
    depth: u32,
    requests: u64,
}

impl QemuBench {
    /// The distance between consecutive requests in blocks, because qemu-img has no random offsets. It is odd, so that
    /// the requests visit every block of a volume whose size is a power of two.
    const STEP_BLOCKS: u64 = 10_007;

    /// Returns a job that lasts about `secs`. `qemu_img` runs the program with the given arguments and the target.
    fn calibrate(
        write: bool,
        depth: u32,
        secs: u64,
        qemu_img: impl FnOnce(&str) -> Result<String>,
    ) -> Result<QemuBench> {
        let trial = QemuBench { write, depth, requests: 200 + 50 * u64::from(depth) };
        let trial_us = u64::try_from(trial.run(qemu_img)?.runtime.as_micros())?;
        Ok(QemuBench { requests: trial.requests * secs * 1_000_000 / trial_us.max(1) + 1, ..trial })
    }

    fn run(self, qemu_img: impl FnOnce(&str) -> Result<String>) -> Result<Stats> {
        let QemuBench { depth, requests, .. } = self;
        let (step, write) = (Self::STEP_BLOCKS * 4096, if self.write { "-w --pattern=90" } else { "" });
        // These are the cache mode and the I/O interface that Proxmox VE uses by default.
        let output = qemu_img(&format!(
            "bench -f raw -t none -i io_uring -s 4k -S {step} -d {depth} -c {requests} {write}"
        ))?;
        let secs =
            output.lines().find_map(|line| line.strip_prefix("Run completed in ")?.strip_suffix(" seconds."));
        let secs: f64 = secs.with_context(|| format!("qemu-img printed no duration: {output}"))?.parse()?;
        let (iops, runtime) = (requests as f64 / secs, Duration::from_secs_f64(secs));
        Ok(Stats { ios: requests, bytes: requests * 4096, iops, runtime, ..Stats::default() })
    }
}

fn title((write, depth): (bool, u32)) -> String {
    format!("4 KiB {}, depth {depth}", if write { "writes" } else { "reads" })
}

impl Part {
    /// Shows a figure of QEMU's NBD client, and that of the `others` relative to it.
    fn table(&self, heading: &str, others: [&str; 2], field: fn(&Sample) -> f64) -> String {
        let lines = JOBS.into_iter().zip(&self.jobs).map(|(job, series)| {
            let of = |name| figure(series.median(name, field).unwrap_or(0.0));
            let other =
                |name| format!("{} ({:.2}x)", of(name), series.ratio(name, QEMU_NBD, field).unwrap_or(0.0));
            table_line(&[title(job), of(QEMU_NBD), other(others[0]), other(others[1])])
        });
        table_header(1, &[heading, QEMU_NBD, others[0], others[1]]) + &String::from_iter(lines)
    }

    fn text(&self, tables: &[String]) -> String {
        if self.jobs.is_empty() {
            return "This comparison has not been measured.\n".into();
        }
        format!("{}\n{}\n", tables.join("\n"), self.machine)
    }
}

impl Frontends {
    fn host_table(&self) -> String {
        let (host, others) = (&self.host, [FIO_NBD, VHOST_USER]);
        let cpu = host.table("CPU µs per I/O in blockd", others, |sample| sample.cpu_us);
        host.text(&[host.table("IOPS", others, |sample| sample.iops), cpu])
    }

    fn kernel_table(&self) -> String {
        self.kernel.text(&[self.kernel.table("IOPS", [KERNEL_NBD, UBLK], |sample| sample.iops)])
    }

    /// Returns the table of the Proxmox VE guide: each path's relative IOPS for reads and for writes.
    fn overview(&self) -> String {
        let mut text = table_header(1, &["IOPS relative to the default", "Depth 1", "Depth 16", "Depth 32"]);
        for (part, name) in [(&self.kernel, KERNEL_NBD), (&self.kernel, UBLK), (&self.host, VHOST_USER)] {
            let cells = part.jobs.chunks(2).map(|pair| {
                let ratios =
                    pair.iter().filter_map(|series| series.ratio(name, QEMU_NBD, |sample| sample.iops));
                Vec::from_iter(ratios.map(figure)).join(" / ")
            });
            if !part.jobs.is_empty() {
                text += &table_line(&Vec::from_iter([name.into()].into_iter().chain(cells)));
            }
        }
        text
    }
}

impl Results for Frontends {
    const NAME: &str = "frontends";

    fn sections(&self) -> Vec<Section> {
        vec![
            Section { document: DOCUMENT, marker: "bench frontends", text: self.host_table() },
            Section { document: DOCUMENT, marker: "bench frontends kernel", text: self.kernel_table() },
            Section { document: "docs/guides/proxmox.md", marker: "bench frontends", text: self.overview() },
        ]
    }

    fn plots(&self) -> Vec<(&'static str, String)> {
        let legend = [(QEMU_NBD, BLUE), (FIO_NBD, GREY), (VHOST_USER, GREEN)];
        let groups = JOBS.into_iter().zip(&self.host.jobs).map(|(job, series)| Group {
            label: title(job),
            values: legend.map(|(name, _)| series.median(name, |sample| sample.iops)).into(),
            target: None,
        });
        let title = "IOPS of one volume with three copies, by client";
        let plot =
            Plot { title, unit: "", legend: &legend, groups: groups.collect(), separate_scales: false };
        vec![("frontends.svg", plot.svg())]
    }
}
