//! Runs the test in private PID, mount and network namespaces.
//!
//! The test is process 1 of its namespace. However it exits, the kernel then kills all its descendants and
//! removes their networks. The host's network is never modified.

use anyhow::{Context, Result};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};

/// The required commands, each with its Debian package.
const TOOLS: [(&str, &str); 6] = [
    ("ip", "iproute2"),
    ("tc", "iproute2"),
    ("nft", "nftables"),
    ("unshare", "util-linux"),
    ("nsenter", "util-linux"),
    ("setpriv", "util-linux"),
];
const FOLDER: &str = "jepsen-like-";

fn enter() -> Command {
    let mut c = Command::new("setpriv");
    // If this process is killed, `unshare` is killed too, and with it process 1.
    c.args(["--pdeathsig", "KILL", "unshare"]);
    c.args(["--net", "--mount", "--pid", "--fork", "--kill-child=KILL", "--mount-proc"]);
    c
}

/// Returns the reason why the sandbox cannot be created, if there is one.
pub fn missing() -> Option<String> {
    let have = |c: &str| {
        std::env::var_os("PATH").is_some_and(|p| std::env::split_paths(&p).any(|d| d.join(c).is_file()))
    };
    if let Some((tool, package)) = TOOLS.iter().find(|(tool, _)| !have(tool)) {
        return Some(format!("{tool} is not installed; run: apt-get install {package}"));
    }
    // Try the kernel features that the run needs: veth, bridges, nftables and traffic shaping.
    let script = "ip link add v0 type veth peer name v1 && ip link add br0 type bridge && \
                  nft add table inet t && tc qdisc add dev v0 root tbf rate 1mbit burst 16kb latency 1s";
    let tried = enter().args(["sh", "-c", script]).stdin(Stdio::null()).output();
    match tried {
        Ok(o) if o.status.success() => None,
        Ok(o) => {
            let stderr = String::from_utf8_lossy(&o.stderr);
            let stderr = stderr.lines().next().unwrap_or("no error message").trim().to_owned();
            Some(format!("cannot create network namespaces ({stderr}); run as root"))
        }
        Err(e) => Some(format!("setpriv: {e}")),
    }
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
        let until = Instant::now() + Duration::from_secs(10);
        while let Err(e) = std::fs::remove_dir_all(&self.0) {
            if e.kind() == std::io::ErrorKind::NotFound {
                return;
            }
            if Instant::now() > until {
                eprintln!("{} cannot be removed: {e}", self.0.display());
                return;
            }
            std::thread::sleep(Duration::from_millis(50));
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

/// Reruns this program inside the sandbox. SIGINT and SIGTERM kill it immediately.
pub fn run_inside(args: &[String]) -> Result<ExitStatus> {
    let me = std::env::current_exe().context("cannot locate this program")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut child = enter().arg(me).args(args).stdin(Stdio::null()).spawn().context("setpriv")?;
    runtime.block_on(watch(&mut child))
}

async fn watch(child: &mut Child) -> Result<ExitStatus> {
    let (mut interrupt, mut end) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let mut poll = tokio::time::interval(Duration::from_millis(50));
    loop {
        tokio::select! {
            _ = poll.tick() => {
                if let Some(status) = child.try_wait()? {
                    return Ok(status);
                }
            }
            _ = interrupt.recv() => break,
            _ = end.recv() => break,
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
        let (dead, alive) =
            (dir.path().join(format!("{FOLDER}4294967295")), dir.path().join(format!("{FOLDER}1")));
        let other = dir.path().join(format!("{FOLDER}x"));
        for d in [&dead, &alive, &other] {
            std::fs::create_dir(d).unwrap();
        }
        remove_stale_dirs(dir.path());
        assert!(!dead.exists() && alive.exists() && other.exists());
    }
}
