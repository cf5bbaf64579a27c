//! A Ceph cluster of one monitor and three OSDs, for benchmarks and tests. It runs in a root file system of Debian 13, so that
//! its version does not depend on this machine's. All its files are in a temporary directory.
//!
//! The settings favour Ceph: there is no authentication, no encryption and no debug log, and the drives are written
//! once beforehand so that the file system allocates nothing during a job. The scheduler is WPQ, because mClock
//! would divide a capacity that the OSDs measure while they start on one shared disk.

use crate::{cached, mirror};
use anyhow::{Context, Result};
use e2e::{Process, Run, prerequisites};
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// The options of mmdebstrap. fio is included because it links Ceph's client library.
const RECIPE: &str = "--quiet --variant=apt --include=ceph-mon,ceph-osd,ceph-common,fio trixie";
/// Runs a command in the root file system `$0`, with the current directory as `/mnt`. The process keeps its ID.
const ENTER: &str = r#"for dir in dev proc sys; do mount --rbind "/$dir" "$0/$dir"; done
mount --bind . "$0/mnt"
exec chroot "$0" env --chdir=/mnt "$@""#;
/// The ID of the cluster. The OSDs' IDs differ from it in the last digit.
const ID_PREFIX: &str = "7c1f0a52-3d5e-4b7a-9c60-2f4e8d1b6a9";
/// Ceph's tools wait forever for a daemon that has failed.
const TOOL_TIMEOUT_SECS: &str = "120";

const SETTINGS: &str = "\
run dir = /mnt
crash dir = /mnt
log file = /mnt/$name.log
mon cluster log file = /mnt/cluster.log
mon data = /mnt/mon
osd data = /mnt/osd$id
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
osd op queue = wpq
osd max scrubs = 0
bluestore debug enforce settings = ssd
rbd cache = false
rados osd op timeout = 120
debug osd = 0/0
debug bluestore = 0/0
debug bluefs = 0/0
debug rocksdb = 0/0
debug ms = 0/0
";

/// A running cluster. Dropping it stops the daemons and removes their files.
pub struct Ceph {
    /// The monitor, and then the OSDs.
    daemons: Vec<Process>,
    /// Removes the directory if this process is killed.
    _watchdog: Process,
    dir: TempDir,
    root: PathBuf,
    monitor: SocketAddr,
}

/// Returns the root file system with Ceph, which the first call downloads.
fn root_file_system() -> Result<PathBuf> {
    let root = cached("ceph", RECIPE, |dir| {
        prerequisites::require(&["mmdebstrap"])?;
        Command::new("mmdebstrap").words(RECIPE).arg(dir).args(mirror("Debian")?).run().map(drop)
    });
    root.context("cannot install Ceph from Debian 13")
}

impl Ceph {
    /// Installs Ceph and returns its version, such as `18.2.7`.
    pub fn install() -> Result<String> {
        let output = Command::new("chroot").arg(root_file_system()?).words("ceph-osd --version").run()?;
        let version = output.split_whitespace().nth(2);
        Ok(version.with_context(|| format!("ceph-osd printed no version: {output}"))?.into())
    }

    /// Starts a cluster without pools, with a drive of `drive_mib` MiB for each OSD.
    pub fn start(drive_mib: u64) -> Result<Ceph> {
        let dir = tempfile::Builder::new().prefix("blockd-ceph-").tempdir()?;
        let mut watchdog = Command::new("sh");
        watchdog.args(["-c", r#"read -r line; sleep 1; rm -rf "$0""#]).arg(dir.path());
        let watchdog = watchdog.process_group(0).stdin(Stdio::piped()).start_uncaptured()?;
        let monitor = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let mut ceph =
            Ceph { daemons: Vec::new(), _watchdog: watchdog, dir, root: root_file_system()?, monitor };

        // Debian's default for this directory is a relative path.
        let classes = format!("osd class dir = /usr/lib/{}-linux-gnu/rados-classes", std::env::consts::ARCH);
        let config = format!("[global]\nfsid = {ID_PREFIX}f\nmon host = v2:{monitor}\n{classes}\n{SETTINGS}");
        fs::write(ceph.dir.path().join("ceph.conf"), config)?;
        ceph.tool(&format!("monmaptool --create --fsid {ID_PREFIX}f --addv a [v2:{monitor}] monmap"))?;
        ceph.tool("ceph-mon --id a --mkfs --monmap monmap")?;
        ceph.spawn("ceph-mon --id a")?;
        for id in 0..3 {
            fs::create_dir(ceph.dir.path().join(format!("osd{id}")))?;
            ceph.tool(&format!(
                "dd if=/dev/zero of=osd{id}/block bs=1M count={drive_mib} oflag=direct conv=fsync"
            ))?;
            ceph.tool(&format!("ceph osd new {ID_PREFIX}{id}"))?;
            ceph.tool(&format!("ceph-osd --id {id} --mkfs --osd-uuid {ID_PREFIX}{id} --no-mon-config"))?;
            ceph.spawn(&format!("ceph-osd --id {id}"))?;
        }
        // The placement groups would have to move if they were created before the last OSD is up.
        e2e::wait_until("Ceph's OSDs to start", 120, || Ok(ceph.tool("ceph osd stat")?.contains(" 3 up")))?;
        Ok(ceph)
    }

    /// Returns the text of a `ceph.conf` for clients outside Ceph's root file system.
    pub fn client_config(&self) -> String {
        let settings = "auth client required = none\nms mon client mode = crc\nrados osd op timeout = 120";
        format!("[global]\nmon host = v2:{}\n{settings}\n", self.monitor)
    }

    /// Returns the process IDs of the monitor and then of the OSDs.
    pub fn pids(&self) -> Vec<u32> {
        self.daemons.iter().map(Process::id).collect()
    }

    /// Returns a command that runs a program of Ceph's root file system, such as fio, as a client of the cluster.
    pub fn command(&self, program: &str) -> Command {
        // The mounts are in a namespace of their own, so they end with the process.
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-ec", ENTER]).arg(&self.root).arg(program);
        command
            .current_dir(&self.dir)
            .env("CEPH_CONF", "/mnt/ceph.conf")
            .env("TMPDIR", "/mnt")
            .stdin(Stdio::null());
        command
    }

    /// Runs one of Ceph's tools, such as `rbd ls`, and returns its output. It fails after two minutes.
    pub fn tool(&self, line: &str) -> Result<String> {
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
