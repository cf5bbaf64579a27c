//! A Linux guest that writes the tests' files. It is an appliance of libguestfs, which has all the tools for that.

use super::site::cache_dir;
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Process, Run};
use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// The first script also waits for the appliance to be built and to boot.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(1200);

/// A running guest. Dropping it cuts its power.
pub struct Linux {
    console: BufReader<UnixStream>,
    _process: Process,
}

impl Linux {
    /// Starts a guest on `n1`. Each disk is the name of a volume, or the absolute path of a raw image.
    pub fn start(cluster: &Cluster, disks: &[&str]) -> Result<Linux> {
        let (console, guest_end) = UnixStream::pair()?;
        console.set_read_timeout(Some(SCRIPT_TIMEOUT))?;

        let mut perl = cluster.program("perl");
        perl.args(["-e", include_str!("linux.pl")]).arg(cluster.nbd_socket("n1")).args(disks);
        perl.env("LIBGUESTFS_BACKEND", "direct").env("LIBGUESTFS_CACHEDIR", cache_dir("guest")?);
        // After a power cut, libguestfs leaves its temporary files behind.
        perl.env("LIBGUESTFS_TMPDIR", cluster.path("")).env("XDG_RUNTIME_DIR", cluster.path(""));
        perl.env("LIBGUESTFS_BACKEND_SETTINGS", "force_tcg");
        perl.stdin(OwnedFd::from(guest_end.try_clone()?)).stdout(OwnedFd::from(guest_end));
        Ok(Linux { console: BufReader::new(console), _process: perl.start_uncaptured()? })
    }

    /// Runs a shell script, and returns its output. The disks are `$DISK0`, `$DISK1` and so on.
    pub fn run(&mut self, script: &str) -> Result<String> {
        write!(self.console.get_mut(), "{script}\0")?;
        let mut output = Vec::new();
        self.console.read_until(0, &mut output).context("the guest does not respond")?;
        ensure!(output.pop() == Some(0), "this script has failed in the guest:\n{script}");
        Ok(String::from_utf8(output)?)
    }
}
