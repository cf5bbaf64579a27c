//! Processes that die during a download.

use super::site::Site;
use crate::{MIB, random_bytes};
use anyhow::{Context, Result, ensure};
use e2e::{Run, eventually, io_counter, send_signal, wait_until};
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::Write;

/// Returns a field of `/proc/PID/status`, unless the process is gone.
fn status_field(pid: u32, name: &str) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.trim().to_owned()))
}

fn is_alive(pid: u32) -> bool {
    status_field(pid, "State").is_some_and(|state| !state.starts_with('Z'))
}

fn descendants(ancestor: u32) -> Result<Vec<u32>> {
    let parent = ancestor.to_string();
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc")?.flatten() {
        if let Ok(pid) = entry.file_name().to_string_lossy().parse()
            && status_field(pid, "PPid").as_ref() == Some(&parent)
        {
            found.push(pid);
            found.extend(descendants(pid)?);
        }
    }
    Ok(found)
}

/// Calls `kill` with the process ID of the appliance's QEMU during a download, and checks what remains afterwards.
fn interrupt_download(kill: impl FnOnce(&Site, u32) -> Result<()>) -> Result<()> {
    let site = Site::start()?;
    let cluster = &site.cluster;
    fs::create_dir(cluster.path("files"))?;
    let mut file = File::create(cluster.path("files/large"))?;
    file.write_all(&random_bytes(16 << 20))?;
    // The hole makes the download outlast the fault.
    file.set_len(4096 * MIB)?;
    site.import_ext4("64M")?;
    site.api.list("v", "@s", "/")?;

    fs::create_dir(cluster.path("output"))?;
    let mut download = cluster.command("file get v @s /large --output output/large").start()?;
    wait_until("the first data to arrive", 600, || {
        download.ensure_running()?;
        Ok(io_counter(download.id(), "wchar")? > 2 * MIB)
    })?;

    let processes = descendants(site.daemon.id())?;
    let is_qemu = |name: String| name.starts_with("qemu") || name == "kvm";
    let qemu = processes.iter().find(|pid| status_field(**pid, "Name").is_some_and(is_qemu));
    kill(&site, *qemu.context("the daemon runs no QEMU")?)?;

    wait_until("the download to end", 300, || Ok(!download.is_running()?))?;
    let outcome = download.wait()?;
    ensure!(!outcome.status.success(), "{outcome}");
    println!("{outcome}");
    ensure!(fs::read_dir(cluster.path("output"))?.next().is_none(), "the failed download has left a file");

    wait_until("the appliance's processes to end", 120, || Ok(!processes.iter().copied().any(is_alive)))?;
    println!("all {} processes of the appliance have ended", processes.len());
    eventually(120, || cluster.ctl("snapshot delete v@s --yes"))?;
    eventually(120, || cluster.ctl("volume delete v --now --yes"))?;
    site.destroy()
}

#[test]
#[ignore = "needs libguestfs"]
fn a_killed_appliance_fails_the_download_and_leaves_nothing() -> Result<()> {
    interrupt_download(|_, qemu| send_signal(qemu, Signal::KILL))
}

#[test]
#[ignore = "needs libguestfs"]
fn a_killed_daemon_fails_the_download_and_leaves_nothing() -> Result<()> {
    interrupt_download(|site, _| send_signal(site.daemon.id(), Signal::KILL))
}

#[test]
#[ignore = "needs libguestfs"]
fn a_killed_leader_fails_the_download_and_leaves_nothing() -> Result<()> {
    interrupt_download(|site, _| site.cluster.kill("metad-leader"))
}
