//! The namespaces and the network that a test's hosts share.

use crate::{Host, Release};
use anyhow::{Context, Result, ensure};
use e2e::{Run, eventually, prerequisites};
use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::JoinHandle;
use tempfile::TempDir;

/// Runs as process 1 of the lab. It exits when its standard input closes, which also happens if the test is killed.
/// The kernel then kills all hosts and removes their mounts and networks.
///
/// The empty /run keeps systemd-nspawn away from this machine's systemd. Debian 13 needs version 2 of cgroups.
const INIT: &str = "
    mount -t tmpfs tmpfs /run
    mount -t tmpfs tmpfs /sys/fs/cgroup
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    ip link set lo up
    ip link add lab type bridge
    ip address add 10.77.0.254/24 dev lab
    ip link set lab up
    echo ready
    read -r never";

/// Private network, mount and process namespaces with a bridge, in which hosts run. The bridge is 10.77.0.254/24.
pub struct Lab {
    unshare: Child,
    dir: TempDir,
}

impl Lab {
    /// Creates a lab without hosts.
    pub fn new() -> Result<Lab> {
        ensure!(rustix::process::geteuid().is_root(), "booting hosts needs root");
        prerequisites::require(&["systemd-nspawn", "ip", "ssh", "ssh-keygen"])?;
        let dir = tempfile::Builder::new().prefix("blockd-hosts-").tempdir()?;
        Command::new("ssh-keygen")
            .args(["-q", "-t", "ed25519", "-N", "", "-f"])
            .arg(dir.path().join("key"))
            .run()?;
        let mut unshare = Command::new("unshare");
        unshare.words("--net --mount --pid --fork --kill-child --mount-proc bash -ec").arg(INIT);
        let mut unshare = unshare.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut line = String::new();
        BufReader::new(unshare.stdout.take().context("no pipe")?).read_line(&mut line)?;
        let lab = Lab { unshare, dir };
        ensure!(line == "ready\n", "cannot create the lab's namespaces; see the message above");
        Ok(lab)
    }

    /// Prepares a host that is named like `node01` and has the address 10.77.0.`number`, without booting it.
    /// `number` is from 1 to 253.
    pub fn host(&self, number: u8, release: Release) -> Result<Host<'_>> {
        Host::new(self, number, release)
    }

    /// Returns a command that runs a program of this machine in the lab, from where it can reach the hosts.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let namespaces = format!("/proc/{}/ns", self.unshare.id());
        let mut command = Command::new("nsenter");
        command.words(&format!(
            "--net={namespaces}/net --mount={namespaces}/mnt --pid={namespaces}/pid_for_children"
        ));
        command.arg("--").arg(program).stdin(Stdio::null());
        command
    }

    /// Runs `work` on a new thread, from which it can reach the hosts.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<JoinHandle<Result<T>>> {
        let network = std::fs::File::open(format!("/proc/{}/ns/net", self.unshare.id()))?;
        Ok(std::thread::spawn(move || {
            // SAFETY: the call takes no pointer, and affects only this thread.
            let status = unsafe { libc::setns(network.as_raw_fd(), libc::CLONE_NEWNET) };
            ensure!(status == 0, "cannot enter the lab's network: {}", std::io::Error::last_os_error());
            work()
        }))
    }

    /// Returns a path in the lab's temporary directory.
    pub fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the name of the cgroup that contains those of the hosts.
    pub(crate) fn cgroup(&self) -> String {
        format!("blockd-hosts-{}", self.unshare.id())
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        // Cgroups are not part of the namespaces, and can be removed only after their last process has exited.
        let script =
            format!("cd /sys/fs/cgroup; [ ! -d {0} ] || find {0} -depth -type d -delete", self.cgroup());
        let _ = eventually(10, || self.command("sh").args(["-ec", &script]).run());
        // This closes the standard input first.
        let _ = self.unshare.wait();
    }
}
