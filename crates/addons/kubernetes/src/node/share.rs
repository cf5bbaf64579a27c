//! Mounts shares through the relay of the mapping service.
//!
//! Staging mounts the share, and publishing binds that mount. The kernel's NFS client connects from the network namespace
//! of the process that mounts, and names itself after that process's host name. Both must be the host's, because the
//! relay listens on the host's loopback interface, and the mount outlives the pod of the node plugin.
//!
//! # Invariants
//!
//! - Mounts are `hard`, so any access waits for as long as the share is down. Only programs with a time limit access them.
//! - A share is unmounted only after a flush has ended, or after the share has not responded for twice [`FLUSH_TIMEOUT`].

use super::mounts::{self, Mount};
use super::program;
use anyhow::{Context, Result, anyhow, bail};
use kernel_devices::host::Relay;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// How long a working share may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a mount may take. The kubelet waits two minutes for a call.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long one call waits for cached writes. It outlasts a failover of the share.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);

/// The total, used and available amounts of a file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    pub bytes: [u64; 3],
    pub inodes: [u64; 3],
}

/// Asks the share that is mounted at `path`. Returns `None` if it does not respond.
pub fn usage(path: &Path) -> Result<Option<Usage>> {
    usage_within(path, RESPONSE_TIMEOUT)
}

fn usage_within(path: &Path, timeout: Duration) -> Result<Option<Usage>> {
    // A thread that waits in statfs could not be stopped, and would keep the mount busy.
    let mut stat = Command::new("stat");
    stat.args(["--file-system", "--format=%S %b %f %a %c %d"]).arg(path);
    let Some(text) = program::run_within(&mut stat, timeout)? else { return Ok(None) };
    let numbers: Vec<u64> = text.split_whitespace().map_while(|word| word.parse().ok()).collect();
    let [block_size, blocks, free, available, inodes, free_inodes] = numbers[..] else {
        bail!("stat has printed {text:?}");
    };
    Ok(Some(Usage {
        bytes: [blocks, blocks.saturating_sub(free), available].map(|count| count.saturating_mul(block_size)),
        inodes: [inodes, inodes.saturating_sub(free_inodes), free_inodes],
    }))
}

/// Mounts a share at `path`, in place of any other mount.
pub fn mount(relay: &Relay, path: &Path, flags: &[String]) -> Result<()> {
    mounts::unmount(path)?;
    std::fs::create_dir_all(path).with_context(|| format!("cannot create {}", path.display()))?;
    let options = [flags, &[relay.mount_options()]].concat().join(",");
    let mut mount = Command::new("mount");
    mount.args(["--internal-only", "-t", "nfs4", "-o", &options, &relay.source()]).arg(path);
    let error = match program::run_within(&mut mount, MOUNT_TIMEOUT) {
        Ok(Some(_)) => return Ok(()),
        Ok(None) => anyhow!("the mount has not completed within {} seconds", MOUNT_TIMEOUT.as_secs()),
        Err(error) => error,
    };
    if TcpStream::connect_timeout(&relay.address, RESPONSE_TIMEOUT).is_err() {
        bail!("the node plugin cannot reach the relay at {}; set node.hostNetwork=true", relay.address);
    }
    Err(error.context("cannot mount the share, which needs the kernel module nfsv4"))
}

/// Sends the cached writes to the share, and unmounts it. Returns false, and leaves it mounted, if a working share needs
/// more time for them. Kubernetes disconnects the host right after the unmount, which would lose those writes.
pub fn flush_and_unmount(volume: &str, mount: &Mount) -> Result<bool> {
    let mut sync = Command::new("sync");
    match program::run_within(sync.arg("--file-system").arg(&mount.path), FLUSH_TIMEOUT) {
        Ok(Some(_)) => {}
        // The share has rejected the writes, so a retry would find nothing to flush.
        Err(error) => tracing::warn!(volume, cause = format!("{error:#}"), "cannot flush the share"),
        // The question may have to wait behind many writes.
        Ok(None) if matches!(usage_within(&mount.path, FLUSH_TIMEOUT), Ok(Some(_))) => return Ok(false),
        Ok(None) => {
            tracing::warn!(volume, "the share does not respond; discarding any writes that are still cached");
            mounts::detach(mount, true)?;
        }
    }
    mounts::unmount(&mount.path).map(|()| true)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_chart_runs_the_node_plugin_in_the_network_of_its_host() {
        let values = include_str!("../../../../../deploy/helm/blockd-csi/values.yaml");
        let node = values.split("\n\n").find(|section| section.starts_with("node:")).unwrap();
        assert!(node.contains("\n  hostNetwork: true\n"));
    }
}
