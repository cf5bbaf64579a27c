//! The package `blockd-files` on a booted host. Only this test runs the daemon under the restrictions of its unit.

use crate::{serial, uri, with_logs};
use anyhow::{Context, Result, ensure};
use e2e::eventually;
use hosts::{Host, Lab, Release};

const CONTENT: &str = "the last good version";
/// Prints the processes of the appliances. The host runs no other QEMU. A process name has at most 15 characters.
const FIND_QEMU: &str = "pgrep '^(qemu-system|kvm$)'";

#[test]
#[ignore = "boots hosts"]
fn the_service_reads_a_file_in_a_sandbox_and_leaves_nothing_behind() -> Result<()> {
    let lab = Lab::new()?;
    let mut host = lab.host(1, Release::Debian12WithLibguestfs)?;
    host.add_drive(&serial(&host))?;
    host.boot()?;
    with_logs(vec![host], |hosts| {
        let host = &hosts[0];
        let logs = || {
            host.sh("journalctl --no-pager --lines 60 -u blockd-files -u blockd-backup-helper")
                .unwrap_or_default()
        };
        install(host).with_context(logs)?;
        check_download(host).with_context(logs)?;
        check_sandbox(host).with_context(logs)?;
        check_end(host).with_context(logs)
    })
}

/// Installs the packages, and creates a cluster.
fn install(host: &Host) -> Result<()> {
    // Unlike a machine, a container has a read-only /proc/sys. bubblewrap limits its own user namespace there.
    host.sh("mount --bind /proc/sys/user /proc/sys/user; mount -o remount,bind,rw /proc/sys/user")?;
    host.install(&hosts::package()?)?;

    // The image already has the dependencies. Without these files, mdadm looks as if it had only been unpacked.
    host.sh("rm -f /etc/mdadm/mdadm.conf /etc/default/mdadm")?;
    host.install(&hosts::files_package()?)?;
    host.sh("grep -qs ' : active' /proc/mdstat || grep -x 'AUTO -all' /etc/mdadm/mdadm.conf")?;
    host.sh("systemd-analyze verify --man=no blockd-files.service")?;
    ensure!(main_pid(host)? == "0", "the daemon runs outside a cluster");

    host.sh(&format!("blockctl cluster init --address {}", host.address()))?;
    host.sh(&format!("blockctl drive add {} --yes", host.drives()[0]))?;
    eventually(60, || host.sh("systemctl is-active blockd-files")).map(drop)
}

fn check_download(host: &Host) -> Result<()> {
    host.sh(&format!(
        "mkdir /root/tree
        echo '{CONTENT}' > /root/tree/note
        mkfs.ext4 -q -d /root/tree /root/image 64M
        blockctl volume create data --size 64MiB
        qemu-img convert -n -f raw -O raw /root/image {}
        blockctl volume wait data --state detached
        blockctl snapshot create data@good",
        uri("data")
    ))?;

    // The daemon first builds the appliance, and the container has no KVM.
    eventually(300, || host.sh("timeout 300 blockctl file get data @good /note --output /root/note"))?;
    let content = host.sh("cat /root/note")?;
    ensure!(content == CONTENT, "the file contains {content:?}");
    Ok(())
}

/// Inspects the appliance, which keeps running after a download.
fn check_sandbox(host: &Host) -> Result<()> {
    for pid in host.sh(FIND_QEMU).context("no appliance is running")?.lines() {
        let user = host.sh(&format!("ps -o euser:32= -p {pid}"))?;
        ensure!(user == "blockd-backup", "QEMU runs as {user}");

        let interfaces = host.sh(&format!("sed -n 's/:.*//p' /proc/{pid}/net/dev"))?;
        ensure!(interfaces == "lo", "QEMU has the network interfaces {interfaces}");

        // The first check shows that this test can look into the sandbox at all.
        host.sh(&format!("[ -d /proc/{pid}/root/usr/bin ]"))?;
        for path in ["/run/blockd", "/run/blockd-backup", "/run/blockd-backup-helper.sock", "/etc/blockd"] {
            host.sh(&format!("[ ! -e /proc/{pid}/root{path} ]"))
                .with_context(|| format!("QEMU sees {path}"))?;
        }
    }
    Ok(())
}

/// Ends the daemon by a crash, by a reset of the host, and by a purge.
fn check_end(host: &Host) -> Result<()> {
    let killed = main_pid(host)?;
    host.sh("systemctl kill --kill-whom=main --signal KILL blockd-files")?;
    eventually(30, || host.sh(&format!("! {FIND_QEMU}"))).context("an appliance has outlived the daemon")?;
    eventually(60, || {
        host.sh("systemctl is-active blockd-files")?;
        ensure!(main_pid(host)? != killed, "the daemon has not restarted");
        Ok(())
    })?;

    host.sh("blockctl host reset --yes --abandon")?;
    eventually(30, || {
        ensure!(main_pid(host)? == "0", "the daemon has outlived the reset");
        Ok(())
    })?;

    host.sh("dpkg --purge blockd-files; [ ! -e /var/cache/blockd-files ]").map(drop)
}

fn main_pid(host: &Host) -> Result<String> {
    host.sh("systemctl show --value --property MainPID blockd-files")
}
