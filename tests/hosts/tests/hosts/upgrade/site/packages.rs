//! Installs the packages of a release with apt, as `docs/guides/upgrade.md` describes.

use super::ctl;
use anyhow::{Result, ensure};
use e2e::{Json, eventually};
use hosts::Host;
use std::path::PathBuf;

pub struct Packages {
    blockd: PathBuf,
    share: PathBuf,
}

impl Packages {
    pub fn previous() -> Result<Packages> {
        Ok(Packages { blockd: hosts::previous_package()?, share: hosts::previous_share_package()? })
    }

    pub fn current() -> Result<Packages> {
        Ok(Packages { blockd: hosts::package()?, share: hosts::share_package()? })
    }

    /// Installs `blockd`, and `blockd-share` if the host has an NFS server.
    pub fn install(&self, host: &Host) -> Result<()> {
        host.upload(&self.blockd, "/tmp/blockd.deb")?;
        if can_serve_shares(host) {
            host.create_fuse_and_loop_nodes()?;
            host.upload(&self.share, "/tmp/blockd-share.deb")?;
        }
        host.sh("apt-get install -y --allow-downgrades /tmp/blockd*.deb; rm /tmp/blockd*.deb").map(drop)
    }

    /// Waits until the cluster has restarted the host's daemons by itself, and has ended that job.
    pub fn wait_for_restart(&self, host: &Host) -> Result<()> {
        eventually(300, || {
            host.check_runs(&self.blockd)?;
            let jobs = ctl(host, "job list")?;
            let mut restarts = jobs.list("jobs")?.iter().filter(|job| job["kind"] == "restart").peekable();
            ensure!(restarts.peek().is_some() && restarts.all(|job| job["state"] == "done"), "{jobs}");
            Ok(())
        })?;

        if can_serve_shares(host) {
            host.sh(
                "[ /proc/$(systemctl show --value -p MainPID blockd-share)/exe -ef /usr/bin/blockd-share ]",
            )?;
        }
        Ok(())
    }

    pub fn install_and_wait(&self, host: &Host) -> Result<()> {
        self.install(host)?;
        self.wait_for_restart(host)
    }
}

fn can_serve_shares(host: &Host) -> bool {
    host.sh("command -v ganesha.nfsd").is_ok()
}
