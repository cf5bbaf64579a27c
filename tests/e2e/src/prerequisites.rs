//! Finds and installs the external programs that tests need, and reports skipped tests.
//!
//! Rust's test harness cannot skip a test at run time. A test with a missing prerequisite therefore prints a
//! notice and passes, unless the environment variable `CI` is `true`.

use crate::Run;
use anyhow::{Result, ensure};
use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

/// The environment variable that names a file to which skip notices are appended. `cargo xtask verify` sets
/// it and repeats the notices at its end.
pub const SKIP_LOG_VARIABLE: &str = "BLOCKD_SKIP_LOG";

/// The third-party NBD clients, `file`, which `nbdinfo` runs, and `bwrap`, in which an import runs QEMU's tools.
pub const CLIENTS: &[&str] =
    &["qemu-img", "qemu-io", "qemu-storage-daemon", "nbdinfo", "nbdcopy", "fio", "file", "bwrap"];
/// The test harness for the Proxmox VE plugin.
pub const PERL: &[&str] = &["prove"];
/// The programs that `jepsen-like` needs for its networks and its file system workload, and the packet capture.
pub const FAULT_INJECTION: &[&str] = &["ip", "tc", "nft", "mke2fs", "tcpdump"];
/// The programs with which the CSI driver formats volumes, and with which tests map and mount them.
pub const FILE_SYSTEMS: &[&str] = &["mke2fs", "mkfs.xfs", "mount", "losetup"];
/// The programs with which `blockd-share` serves a share.
pub const SHARES: &[&str] = &["ganesha.nfsd", "mke2fs", "resize2fs", "losetup", "ip", "setpriv", "arping"];

/// The Debian packages that start a service of the same name.
const SERVERS: &[&str] = &["nfs-ganesha", "nginx", "postgresql", "prometheus", "redis-server"];

/// Returns the Debian 12 package that provides a program.
fn package_of(program: &str) -> &str {
    match program {
        "qemu-img" | "qemu-io" => "qemu-utils",
        "bwrap" => "bubblewrap",
        "qemu-storage-daemon" => "qemu-system-common",
        "qemu-system-x86_64" => "qemu-system-x86",
        "nbdinfo" | "nbdcopy" | "nbdfuse" => "libnbd-bin",
        "ip" | "tc" => "iproute2",
        "losetup" => "mount",
        "unshare" | "nsenter" | "setpriv" => "util-linux",
        "prove" => "perl",
        "nft" => "nftables",
        "mke2fs" | "e2fsck" | "resize2fs" | "debugfs" => "e2fsprogs",
        "mkfs.xfs" => "xfsprogs",
        // This package depends on the server, which is useless without it.
        "ganesha.nfsd" => "nfs-ganesha-vfs",
        "pgbench" => "postgresql",
        "perf" => "linux-perf",
        "aiosmtpd" => "python3-aiosmtpd",
        "promtool" => "prometheus",
        "chromedriver" => "chromium-driver",
        "dpkg-deb" => "dpkg",
        "dpkg-shlibdeps" => "dpkg-dev",
        "apt-ftparchive" => "apt-utils",
        "arping" => "iputils-arping",
        "ping" => "iputils-ping",
        "pkill" => "procps",
        "xz" => "xz-utils",
        "strip" => "binutils",
        "systemd-nspawn" => "systemd-container",
        "ssh" | "ssh-keygen" => "openssh-client",
        same_name => same_name,
    }
}

/// Returns the Debian packages of those `programs` that are not on the `PATH`, separated by spaces.
pub fn missing_packages(programs: &[&str]) -> Option<String> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_installed = |program: &str| std::env::split_paths(&path).any(|dir| dir.join(program).is_file());
    let missing: BTreeSet<&str> =
        programs.iter().filter(|p| !is_installed(p)).map(|p| package_of(p)).collect();
    (!missing.is_empty()).then(|| Vec::from_iter(missing).join(" "))
}

/// Updates apt's package lists, and runs `apt-get install` with `args`, which is split at whitespace. Needs root.
///
/// # Errors
///
/// Fails if the installation does.
pub fn apt_install(args: &str) -> Result<()> {
    // Several suites run at once, and apt fails instead of waiting for another instance.
    let lock = std::fs::File::open("/var/lib/apt")?;
    lock.lock()?;
    let apt = |args: &str| {
        let mut apt = Command::new("apt-get");
        apt.env("DEBIAN_FRONTEND", "noninteractive").stdin(Stdio::null()).words(args).run()
    };
    // This fails if any source is unreachable. The installation shows whether that matters.
    if let Err(e) = apt("update -q") {
        eprintln!("warning: {e:#}");
    }
    apt(&format!("install -q -y --no-install-recommends {args}")).map(drop)
}

/// Installs missing `programs` with `apt-get` if this process runs as root, and announces it. A failed
/// installation is only a warning, because the code that needs a program reports its absence.
pub fn install_if_root(programs: &[&str]) {
    let Some(packages) = missing_packages(programs) else { return };
    if !rustix::process::geteuid().is_root() || missing_packages(&["apt-get"]).is_some() {
        return;
    }
    eprintln!("Running as root: installing the missing packages {packages}");
    if let Err(e) = apt_install(&packages) {
        eprintln!("warning: {e:#}");
    }
    // Debian enables and starts the service of a server, but tests start their own.
    let servers = packages.split(' ').map(|package| package.trim_end_matches("-vfs"));
    let servers = servers.filter(|package| SERVERS.contains(package));
    for server in servers.filter(|_| Path::new("/run/systemd/system").exists()) {
        if let Err(e) = Command::new("systemctl").words("disable --now").arg(server).run() {
            eprintln!("warning: {e:#}");
        }
    }
}

/// Fails unless all `programs` are installed or can be. For long tests and benchmarks, which run only on
/// request and are never skipped.
pub fn require(programs: &[&str]) -> Result<()> {
    install_if_root(programs);
    missing_packages(programs).map_or(Ok(()), |packages| {
        anyhow::bail!("programs are missing; run `apt-get install {packages}` as root")
    })
}

/// Returns whether all `programs` are installed. If not, it calls [`skip`], and the caller leaves out the
/// checks that need them.
pub fn available(programs: &[&str]) -> Result<bool> {
    let Some(packages) = missing_packages(programs) else { return Ok(true) };
    skip(&format!("needs `apt-get install {packages}`")).map(|()| false)
}

/// Reports that the current test is skipped, wholly or in part.
///
/// # Errors
///
/// Fails if `CI` is `true`.
pub fn skip(reason: &str) -> Result<()> {
    ensure!(!std::env::var("CI").is_ok_and(|ci| ci == "true"), "cannot skip with CI=true: {reason}");
    // The test harness names each thread after its test.
    let notice = format!("SKIPPED {}: {reason}\n", std::thread::current().name().unwrap_or("a test"));
    // Unlike `eprintln!`, this is not captured by the harness, so it shows although the test passes.
    std::io::stderr().write_all(notice.as_bytes())?;
    if let Some(log) = std::env::var_os(SKIP_LOG_VARIABLE) {
        std::fs::File::options().create(true).append(true).open(log)?.write_all(notice.as_bytes())?;
    }
    Ok(())
}
