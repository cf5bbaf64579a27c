//! Runs the test in private PID, mount and network namespaces.
//!
//! The test is process 1 of its namespace. However it exits, the kernel then kills all its descendants and
//! removes their networks. The host's network is never modified.

use anyhow::{Context, Result};
use e2e::namespaces::{TOOLS, sandbox};
use e2e::{Run, eventually, prerequisites};
use signal_hook::consts::{SIGCHLD, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};

const FOLDER: &str = "jepsen-like-";

/// Returns the reason why the sandbox cannot be created, if there is one.
pub fn missing() -> Option<String> {
    if let Some(packages) = prerequisites::missing_packages(&TOOLS) {
        return Some(format!("programs are missing; run: apt-get install {packages}"));
    }
    // Try the kernel features that the run needs: veth, bridges, nftables and traffic shaping.
    let script = "ip link add v0 type veth peer name v1 && ip link add br0 type bridge && \
                  nft add table inet t && tc qdisc add dev v0 root tbf rate 1mbit burst 16kb latency 1s";
    let error = sandbox().args(["sh", "-c", script]).stdin(Stdio::null()).run().err()?;
    Some(format!("cannot create network namespaces; run as root: {error:#}").replace('\n', " "))
}

/// The cluster's temporary directory, which is removed on drop. Its path is short enough for Unix sockets.
pub struct Folder(pub PathBuf);

impl Folder {
    pub fn new() -> Result<Folder> {
        let parent = std::env::temp_dir();
        remove_stale_dirs(&parent);
        let path = parent.join(format!("{FOLDER}{}", std::process::id()));
        std::fs::create_dir_all(&path).with_context(|| path.display().to_string())?;
        Ok(Folder(path))
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        // Retry, because processes that write to the directory may still be exiting.
        let remove = || if self.0.exists() { Ok(std::fs::remove_dir_all(&self.0)?) } else { Ok(()) };
        if let Err(e) = eventually(10, remove) {
            eprintln!("{} cannot be removed: {e:#}", self.0.display());
        }
    }
}

/// Removes the directories of earlier runs that were killed.
fn remove_stale_dirs(parent: &Path) {
    let Ok(entries) = std::fs::read_dir(parent) else { return };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let pid = name.to_str().and_then(|n| n.strip_prefix(FOLDER)).and_then(|n| n.parse::<u32>().ok());
        if pid.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
            // Another run may be removing it too.
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
}

/// Reruns this program inside the sandbox, with some options overridden. SIGINT and SIGTERM kill it immediately.
pub fn run_inside(overrides: &[(&str, &Path)]) -> Result<ExitStatus> {
    let mut command = sandbox();
    command.arg(std::env::current_exe().context("cannot locate this program")?);
    command.args(std::env::args_os().skip(1));
    command.args(overrides.iter().flat_map(|(option, path)| [option.as_ref(), path.as_os_str()]));
    let mut signals = Signals::new([SIGCHLD, SIGINT, SIGTERM])?;
    let mut child = command.stdin(Stdio::null()).spawn().context("setpriv")?;
    while signals.forever().next() == Some(SIGCHLD) {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
    }
    // Killing `unshare` kills process 1, and with it all others.
    child.kill()?;
    Ok(child.wait()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_directories_of_exited_runs_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let dead = dir.path().join(format!("{FOLDER}4294967295"));
        let alive = dir.path().join(format!("{FOLDER}1"));
        let other = dir.path().join(format!("{FOLDER}x"));
        for d in [&dead, &alive, &other] {
            std::fs::create_dir(d).unwrap();
        }
        remove_stale_dirs(dir.path());
        assert!(!dead.exists() && alive.exists() && other.exists());
    }
}
