//! Tests of the Debian package and the Ansible collection. Nearly all need root and minutes, and are `#[ignore]`d.
//!
//! ```text
//! cargo xtask verify --suite hosts,upgrade           build the packages and run all tests
//! cargo xtask verify --suite hosts --test ansible    the tests whose names contain a word
//! ```

mod ansible;
mod dashboard;
#[path = "../../../../crates/addons/files/tests/hosts/mod.rs"]
mod files;
mod guest;
mod installation;
mod package;
mod privileges;
mod procedures;
mod proxmox_setup;
mod release;
mod samples;
mod soak;
mod upgrade;

use anyhow::{Context, Result, ensure};
use e2e::{Json, eventually};
use hosts::{Host, Lab, Release};

/// Returns the serial number of the drive that [`boot`] gives a host.
fn serial(host: &Host) -> String {
    format!("SERIAL-{}", host.name())
}

/// Prepares a host with one drive. The second host runs Debian 13, and the others Debian 12.
fn prepare(lab: &Lab, number: u8) -> Result<Host<'_>> {
    let mut host = lab.host(number, if number == 2 { Release::Debian13 } else { Release::Debian12 })?;
    host.add_drive(&serial(&host))?;
    Ok(host)
}

/// Prepares and boots hosts.
fn boot(lab: &Lab, count: u8) -> Result<Vec<Host<'_>>> {
    let boot_one = |number| {
        let mut host = prepare(lab, number)?;
        host.boot()?;
        Ok(host)
    };
    (1..=count).map(boot_one).collect()
}

/// Runs `test`, and adds the hosts' logs to its error.
fn with_logs<'lab>(
    mut hosts: Vec<Host<'lab>>,
    test: impl FnOnce(&mut [Host<'lab>]) -> Result<()>,
) -> Result<()> {
    test(&mut hosts).with_context(|| hosts.iter().map(Host::logs).collect::<String>())
}

/// Waits until the cluster is healthy and has this many nodes, drives and voters.
fn wait_for_cluster(host: &Host, nodes: u64, drives: u64, voters: usize) -> Result<()> {
    eventually(120, || {
        let status = host.blockctl("status")?;
        let found = status.list("metad/members")?.iter().filter(|member| member["voter"] == true).count();
        let counts = (status.uint("nodes")?, status.uint("drives")?, found);
        ensure!(status["health"] == "HEALTH_OK" && counts == (nodes, drives, voters), "{status}");
        Ok(())
    })
}

fn uri(volume: &str) -> String {
    format!("'nbd+unix:///{volume}?socket=/run/blockd/nbd.sock'")
}

/// Fills the first 8 MiB of a volume with the byte `pattern`.
fn write(host: &Host, volume: &str, pattern: u8) -> Result<()> {
    qemu_io(host, volume, &format!("write -P {pattern} 0 8M"))
}

/// Fails unless the first 8 MiB of a volume consist of the byte `pattern`.
fn read(host: &Host, volume: &str, pattern: u8) -> Result<()> {
    qemu_io(host, volume, &format!("read -P {pattern} 0 8M"))
}

fn qemu_io(host: &Host, volume: &str, command: &str) -> Result<()> {
    let output = host.sh(&format!("timeout 120 qemu-io -f raw -c '{command}' {}", uri(volume)))?;
    ensure!(output.contains("8388608/8388608 bytes") && !output.contains("failed"), "{output}");
    host.sh(&format!("blockctl volume wait {volume} --state detached")).map(drop)
}
