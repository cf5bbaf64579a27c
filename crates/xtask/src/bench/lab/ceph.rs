//! A Ceph cluster of one monitor and three OSDs, for comparison. It uses the installed packages, but none of their
//! services and nothing outside its temporary directory.
//!
//! The settings favour Ceph: there is no authentication, no encryption and no debug log, and the drives are written
//! once beforehand so that the file system allocates nothing during a job.

use anyhow::Result;
use e2e::fio::{Fio, Stats};
use e2e::{Process, Run, prerequisites};
use std::fs;
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use tempfile::TempDir;

const PROGRAMS: [&str; 6] = ["ceph", "ceph-mon", "ceph-osd", "monmaptool", "rbd", "setpriv"];
/// The ID of the cluster. The OSDs' IDs differ from it in the last digit.
const ID_PREFIX: &str = "7c1f0a52-3d5e-4b7a-9c60-2f4e8d1b6a9";
/// The space on each drive for BlueStore's database and its log, and for the blocks of overwrites.
const SPARE_MIB: u64 = 1536;
/// Ceph's tools wait forever for a daemon that has failed.
const TOOL_TIMEOUT_SECS: &str = "120";

const SETTINGS: &str = "\
public addr = 127.0.0.1
cluster addr = 127.0.0.1
auth cluster required = none
auth service required = none
auth client required = none
ms mon client mode = crc
admin socket =
osd crush chooseleaf type = 0
osd pool default size = 3
osd pool default pg autoscale mode = off
osd max scrubs = 0
bluestore debug enforce settings = ssd
rbd cache = false
debug osd = 0/0
debug bluestore = 0/0
debug bluefs = 0/0
debug rocksdb = 0/0
debug ms = 0/0
";

/// A running cluster with the image `rbd/v`. Dropping it stops the daemons and removes their files.
pub struct Ceph {
    /// The monitor, and then the OSDs.
    daemons: Vec<Process>,
    /// Removes the directory if this process is killed.
    _watchdog: Process,
    dir: TempDir,
}

impl Ceph {
    /// Returns Ceph's version, or `None` if Ceph or fio's engine for it is not installed.
    pub fn installed_version() -> Result<Option<String>> {
        let has_engine = Command::new("fio").arg("--enghelp").run()?.lines().any(|line| line.trim() == "rbd");
        if !has_engine || prerequisites::missing_packages(&PROGRAMS).is_some() {
            println!("Ceph is left out. To include it, run: apt-get install ceph-mon ceph-osd ceph-common");
            return Ok(None);
        }
        Ok(Command::new("ceph-osd").arg("--version").run()?.split_whitespace().nth(2).map(String::from))
    }

    pub fn start(image_mib: u64) -> Result<Ceph> {
        let dir = tempfile::Builder::new().prefix("blockd-ceph-").tempdir()?;
        let mut watchdog = Command::new("sh");
        watchdog.args(["-c", r#"read -r line; sleep 1; rm -rf "$0""#]).arg(dir.path());
        let watchdog = watchdog.process_group(0).stdin(Stdio::piped()).start_uncaptured()?;
        let mut ceph = Ceph { daemons: Vec::new(), _watchdog: watchdog, dir };

        let (path, monitor) = (ceph.dir.path().display(), TcpListener::bind("127.0.0.1:0")?.local_addr()?);
        let config = format!(
            "[global]\nfsid = {ID_PREFIX}f\nmon host = v2:{monitor}\nrun dir = {path}\ncrash dir = {path}\n\
             log file = {path}/$name.log\nmon cluster log file = {path}/cluster.log\nmon data = {path}/mon\n\
             osd data = {path}/osd$id\n{SETTINGS}"
        );
        fs::write(ceph.dir.path().join("ceph.conf"), config)?;
        ceph.tool(&format!("monmaptool --create --fsid {ID_PREFIX}f --addv a [v2:{monitor}] monmap"))?;
        ceph.tool("ceph-mon --id a --mkfs --monmap monmap")?;
        ceph.spawn("ceph-mon --id a")?;
        for id in 0..3 {
            fs::create_dir(ceph.dir.path().join(format!("osd{id}")))?;
            let mib = image_mib + SPARE_MIB;
            ceph.tool(&format!(
                "dd if=/dev/zero of=osd{id}/block bs=1M count={mib} oflag=direct conv=fsync"
            ))?;
            ceph.tool(&format!("ceph osd new {ID_PREFIX}{id}"))?;
            ceph.tool(&format!("ceph-osd --id {id} --mkfs --osd-uuid {ID_PREFIX}{id} --no-mon-config"))?;
            ceph.spawn(&format!("ceph-osd --id {id}"))?;
        }
        // The placement groups would have to move if they were created before the last OSD is up.
        e2e::wait_until("Ceph's OSDs to start", 120, || Ok(ceph.tool("ceph osd stat")?.contains(" 3 up")))?;
        ceph.tool("ceph osd pool create rbd 32")?;
        ceph.tool(&format!("rbd create v --size {image_mib}M --image-feature layering"))?;
        Ok(ceph)
    }

    /// Returns the process IDs of the OSDs.
    pub fn osd_pids(&self) -> Vec<u32> {
        self.pids().split_off(1)
    }

    pub fn pids(&self) -> Vec<u32> {
        self.daemons.iter().map(Process::id).collect()
    }

    /// Runs fio on the image, through librbd.
    pub fn fio(&self, options: &str) -> Result<Stats> {
        Fio::start(self.command("fio"), &["--ioengine=rbd", "--pool=rbd", "--rbdname=v"], options)?.finish()
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command
            .current_dir(&self.dir)
            .env("CEPH_CONF", self.dir.path().join("ceph.conf"))
            .stdin(Stdio::null());
        command
    }

    fn tool(&self, line: &str) -> Result<String> {
        self.command("timeout").arg(TOOL_TIMEOUT_SECS).words(line).run()
    }

    /// Starts a daemon, which the kernel kills if this process dies.
    fn spawn(&mut self, line: &str) -> Result<()> {
        let mut daemon = self.command("setpriv");
        daemon.words("--pdeathsig KILL").words(line).arg("-f").stdout(Stdio::null()).stderr(Stdio::null());
        self.daemons.push(daemon.start_uncaptured()?);
        Ok(())
    }
}
