//! Checks that a machine can run blockd, and names the remedy if it cannot.
//!
//! `cargo xtask` makes these checks before a long build, and `blockctl` before it starts a local cluster. A check
//! tries the operation instead of comparing versions, because distributions backport features and containers
//! forbid them. blockd creates its own rings with [`ring::create`], so that check cannot differ from the real need.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod ring;

use std::fmt;
use std::fs::File;
use std::path::Path;

/// The bytes in a mebibyte.
const MIB: u64 = 1 << 20;
/// The path of a Unix socket has at most 107 bytes, and a temporary cluster adds up to 37 to that of `TMPDIR`.
const TEMP_DIR_LEN_MAX: usize = 70;
/// How the user chooses another temporary directory.
pub const OTHER_TEMP_DIR: &str = "set TMPDIR to another directory, such as /var/tmp";

/// A requirement that this machine does not meet.
#[derive(Debug)]
pub struct Unmet {
    /// The requirement that the machine does not meet.
    pub problem: String,
    /// The steps with which the user can meet it.
    pub remedy: String,
}

impl Unmet {
    /// Returns a problem with its remedy. Neither ends with a full stop.
    pub fn new(problem: impl Into<String>, remedy: impl Into<String>) -> Unmet {
        Unmet { problem: problem.into(), remedy: remedy.into() }
    }
}

impl fmt::Display for Unmet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. Remedy: {}", self.problem, self.remedy)
    }
}

impl std::error::Error for Unmet {}

/// The needs of the clusters that a command runs in the temporary directory.
#[derive(Clone, Copy, Debug)]
pub struct Clusters {
    /// The number of nodes that run at once.
    pub nodes: u32,
    /// The space for their drives and logs, in MiB.
    pub space_mib: u64,
    /// The memory of all their processes, in MiB.
    pub memory_mib: u64,
}

impl Clusters {
    /// The cluster of `blockctl demo`.
    pub const DEMO: Clusters = Clusters { nodes: 7, space_mib: 1536, memory_mib: 900 };

    /// Returns all requirements that are not met, so that the user can correct them in one step.
    pub fn unmet(self) -> Vec<Unmet> {
        let checks = [ring::check(self.nodes), self.check_temp_dir(), memory(self.memory_mib)];
        checks.into_iter().filter_map(Result::err).collect()
    }

    fn check_temp_dir(self) -> Result<(), Unmet> {
        let dir = std::env::temp_dir();
        if dir.as_os_str().len() > TEMP_DIR_LEN_MAX {
            let problem = format!("the path {} is too long for a cluster's Unix sockets", dir.display());
            return Err(Unmet::new(problem, OTHER_TEMP_DIR));
        }
        let file = tempfile::tempfile_in(&dir).map_err(|error| {
            Unmet::new(format!("cannot create a file in {}: {error}", dir.display()), OTHER_TEMP_DIR)
        })?;
        direct_io(&file, &dir, OTHER_TEMP_DIR)?;
        space(&dir, self.space_mib, OTHER_TEMP_DIR)
    }
}

/// Checks that `file`, a scratch file in `dir`, could be a drive. `elsewhere` says how to choose another directory.
///
/// # Errors
///
/// Fails if the file system lacks `O_DIRECT`, as tmpfs does before Linux 6.6.
pub fn direct_io(file: &File, dir: &Path, elsewhere: &str) -> Result<(), Unmet> {
    rustix::fs::fcntl_setfl(file, rustix::fs::OFlags::DIRECT).map_err(|_| {
        let problem = format!("the file system of {} does not support O_DIRECT", dir.display());
        Unmet::new(problem, format!("use ext4 or XFS: {elsewhere}"))
    })
}

/// Returns the bytes that an ordinary user can still write to the file system of `dir`.
///
/// # Errors
///
/// Fails if `dir` is inaccessible.
pub fn free_bytes(dir: &Path) -> std::io::Result<u64> {
    let file_system = rustix::fs::statvfs(dir)?;
    Ok(file_system.f_bavail.saturating_mul(file_system.f_frsize))
}

/// Checks the free space in `dir`. `elsewhere` says how to choose another directory.
///
/// # Errors
///
/// Fails if less than `needed_mib` MiB are free, or if `dir` is inaccessible.
pub fn space(dir: &Path, needed_mib: u64, elsewhere: &str) -> Result<(), Unmet> {
    let inaccessible = |error| Unmet::new(format!("cannot use {}: {error}", dir.display()), elsewhere);
    let free_mib = free_bytes(dir).map_err(inaccessible)? / MIB;
    if free_mib < needed_mib {
        let problem = format!("{} has {free_mib} MiB free, but {needed_mib} MiB are needed", dir.display());
        return Err(Unmet::new(problem, format!("free some space, or {elsewhere}")));
    }
    Ok(())
}

/// Checks the size of the memory, including swap space. An unknown size passes.
///
/// # Errors
///
/// Fails if the machine, or the container that this process runs in, has less than `needed_mib` MiB.
pub fn memory(needed_mib: u64) -> Result<(), Unmet> {
    let size_mib = |field: &str, limit_file: &str| {
        let installed = proc_field("/proc/meminfo", field)? * 1024;
        // A container sees its own control group as the root. Without a limit, the file says `max`.
        let limit = std::fs::read_to_string(Path::new("/sys/fs/cgroup").join(limit_file)).unwrap_or_default();
        Some(installed.min(limit.trim().parse().unwrap_or(u64::MAX)) / MIB)
    };
    let Some(ram_mib) = size_mib("MemTotal:", "memory.max") else { return Ok(()) };
    let total_mib = ram_mib + size_mib("SwapTotal:", "memory.swap.max").unwrap_or(0);
    if total_mib < needed_mib {
        return Err(Unmet::new(
            format!("there are {total_mib} MiB of memory, but {needed_mib} MiB are needed"),
            format!(
                "add memory or swap space, or pass `--memory {needed_mib}m` to `docker run` or `podman run`"
            ),
        ));
    }
    Ok(())
}

/// Returns the number after `name` in a file such as `/proc/meminfo`.
fn proc_field(file: &str, name: &str) -> Option<u64> {
    let text = std::fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}
