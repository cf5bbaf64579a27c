//! Runs the *floor*, `tools/instruments/floor.c`: the least work that a server with three copies can do.
//!
//! Its program and its drives are in the work directory of the cluster that it is compared with. They therefore
//! share that cluster's disk, and are removed with it.

use super::subject::{FILL, Subject};
use crate::bench::scenario::Job;
use anyhow::{Context, Result};
use e2e::fio::{Fio, Stats};
use e2e::{Cluster, Process, Run, binaries, prerequisites, wait_until};
use std::fs::{self, File};
use std::path::Path;

const PACKAGES: &str = "liburing-dev libisal-dev";
const PROGRAM: &str = "./floor";
const SOCKET: &str = "floor.sock";
const DRIVES: [&str; 3] = ["floor0.raw", "floor1.raw", "floor2.raw"];

/// The floor's three processes, which end when this is dropped.
pub struct Floor {
    pub pids: Vec<u32>,
    _head: Process,
}

impl Floor {
    /// Compiles the program and fills its drives, unless an earlier row has done so.
    pub fn install(subject: &Subject) -> Result<()> {
        let cluster = &subject.cluster;
        if cluster.path(PROGRAM).exists() {
            return Ok(());
        }
        compile(&cluster.path(PROGRAM))
            .with_context(|| format!("cannot build the floor; it needs `apt-get install {PACKAGES}`"))?;
        for drive in DRIVES {
            File::create(cluster.path(drive))?.set_len(subject.volume_mib << 20)?;
            cluster.fio_on_file(drive, &format!("{FILL} --end_fsync=1"))?.finish()?;
        }
        Ok(())
    }

    /// Starts the floor with the durability that `job` asks for. In the steady state, it writes each block twice.
    pub fn start(cluster: &Cluster, job: &Job, is_steady: bool) -> Result<Floor> {
        // The socket does not exist before the first turn.
        let _ = fs::remove_file(cluster.path(SOCKET));
        let output = cluster.path("floor.pids");
        let mut command = cluster.program("setpriv");
        command.args(["--pdeathsig", "KILL", PROGRAM, SOCKET]).args(DRIVES);
        command.arg(if job.flush { "sync" } else { "flush" }).args(is_steady.then_some("home"));
        let mut head = command.stdout(File::create(&output)?).start_uncaptured()?;
        wait_until("the floor to listen", 60, || {
            head.ensure_running()?;
            Ok(fs::read_to_string(&output)?.ends_with('\n'))
        })?;
        let line = fs::read_to_string(&output)?;
        let pids = line.trim().split(',').map(str::parse).collect::<Result<Vec<u32>, _>>()?;
        Ok(Floor { pids, _head: head })
    }

    /// Runs a job through fio's NBD client.
    pub fn fio(&self, cluster: &Cluster, job: &Job) -> Result<Stats> {
        let uri = format!("--uri=nbd+unix:///v?socket={SOCKET}");
        Fio::start(cluster.program("fio"), &["--ioengine=nbd", &uri], &job.fio_options())?.finish()
    }
}

fn compile(program: &Path) -> Result<()> {
    let attempt = || binaries::compile_instrument("floor", "-luring -lisal", program);
    match attempt() {
        Err(_) if rustix::process::geteuid().is_root() => {
            eprintln!("Running as root: installing the missing packages {PACKAGES}");
            prerequisites::apt_install(PACKAGES)?;
            attempt()
        }
        result => result,
    }
}
