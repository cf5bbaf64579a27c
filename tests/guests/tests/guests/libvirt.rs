//! The guide's configuration for libvirt, on two booted hosts with the package and Debian 13's libvirt.
//!
//! One guest has both kinds of disk: the volume `web` over NBD, and the volume `fast` over vhost-user-blk.

use crate::guide::code_block;
use anyhow::{Context, Result, ensure};
use e2e::{Json, Run, eventually, wait_until};
use guests::KERNEL_OPTIONS;
use hosts::{Host, Lab, Release};
use std::time::Instant;

const GUIDE: &str = "guides/attach.md";
const VOLUMES: [&str; 2] = ["web", "fast"];
const INIT: &str = include_str!("../../scripts/verifying-init.sh");
/// The range that the guest discards at boot, as `qemu-io` takes it.
const DISCARDED: &str = "16M 8M";
const CONSOLE: &str = "/var/log/libvirt/qemu/guest-console.log";
/// Emulation on a busy machine is very slow.
const TIMEOUT_SECS: u64 = 600;

/// Adapts libvirt to a container, which may not set the attributes that remember a file's owner, and which has the same
/// hardware ID as the other host. QEMU's user and its sandbox keep Debian's defaults.
const PREPARE_LIBVIRT: &str = r#"
    echo 'remember_owner = 0' >> /etc/libvirt/qemu.conf
    echo 'cgroup_controllers = []' >> /etc/libvirt/qemu.conf
    echo 'host_uuid_source = "machine-id"' >> /etc/libvirt/libvirtd.conf
    echo 'StrictHostKeyChecking no' > /root/.ssh/config
    chmod 600 /root/.ssh/id_ed25519
    systemctl restart libvirtd"#;

fn boot(lab: &Lab, number: u8) -> Result<Host<'_>> {
    let mut host = lab.host(number, Release::Debian13WithLibvirt)?;
    host.add_drive(&host.name())?;
    host.boot()?;
    host.install(&hosts::package()?)?;
    host.upload(&lab.path("key"), "/root/.ssh/id_ed25519")?;
    for file in ["vmlinuz", "initrd"] {
        host.upload(&lab.path(file), &format!("/srv/{file}"))?;
    }
    host.sh(PREPARE_LIBVIRT)?;
    Ok(host)
}

fn create_cluster(first: &Host, second: &Host) -> Result<()> {
    first.sh(&format!("blockctl cluster init --address {}", first.address()))?;
    second.sh(&format!("blockctl cluster join {}", first.sh("blockctl host add")?))?;
    for host in [first, second] {
        host.sh(&format!("blockctl drive add {} --yes", host.drives()[0]))?;
    }

    for volume in VOLUMES {
        first.sh(&format!("blockctl volume create {volume} --size 64MiB --copies 2"))?;
        qemu_io(first, volume, &format!("write -P 7 {DISCARDED}"))?;
    }
    Ok(())
}

fn qemu_io(host: &Host, volume: &str, command: &str) -> Result<()> {
    let uri = format!("nbd+unix:///{volume}?socket=/run/blockd/nbd.sock");
    let output = host.sh(&format!("qemu-io -f raw -c '{command}' '{uri}'"))?;
    ensure!(!output.contains("failed"), "{volume}: {output}");
    host.sh(&format!("blockctl volume wait {volume} --state detached")).map(drop)
}

/// Defines the guest with the disk of the guide, and with the one that `volume attach` prints.
fn define_guest(host: &Host) -> Result<()> {
    let nbd_disk = code_block(GUIDE, "<disk type='network'")?;
    let attached = host.blockctl("volume attach fast --vhost-user")?;
    let vhost_user_disk = attached.string("libvirt")?.replace("'vdb'", "'vdc'");
    let shared_memory = attached.string("libvirt_memory")?;
    let domain = format!(
        "<domain type='qemu'>
          <name>guest</name>
          <memory unit='MiB'>256</memory>
          {shared_memory}
          <os>
            <type arch='x86_64' machine='q35'>hvm</type>
            <kernel>/srv/vmlinuz</kernel>
            <initrd>/srv/initrd</initrd>
            <cmdline>console=ttyS0 quiet {KERNEL_OPTIONS}</cmdline>
          </os>
          <features><acpi/></features>
          <devices>
            {nbd_disk}
            {vhost_user_disk}
            <serial type='file'><source path='{CONSOLE}'/></serial>
          </devices>
        </domain>"
    );
    host.sh(&format!("virsh define --validate /dev/stdin <<'END'\n{domain}\nEND")).map(drop)
}

fn start_guest(host: &Host) -> Result<()> {
    host.shell("virsh start guest").outcome()?.exit_code(1)?.mentions(&["Permission denied"])?;
    host.sh(&code_block(GUIDE, "adduser libvirt-qemu")?)?;
    host.sh("virsh start guest")?;
    assert_eq!(host.sh("stat -c %U /proc/$(cat /run/libvirt/qemu/guest.pid)/task")?, "libvirt-qemu");

    wait_for_rounds(host, 64)?;
    let console = host.sh(&format!("cat {CONSOLE}"))?;
    for volume in VOLUMES {
        ensure!(console.contains(&format!("disk {volume} has physical blocks of 4096")), "{console}");
    }
    Ok(())
}

/// Waits until the guest has overwritten and verified all its data once more, on disks of `size_mib`.
fn wait_for_rounds(host: &Host, size_mib: u64) -> Result<()> {
    let rounds = || {
        let console = host.sh(&format!("cat {CONSOLE}"))?;
        ensure!(!console.contains("Kernel panic") && !console.contains("error"), "the guest has failed");
        Ok(console.matches(&format!("MiB: {size_mib} {size_mib}")).count())
    };
    let target = rounds()? + 5;
    wait_until("the guest to verify its disks", TIMEOUT_SECS, || Ok(rounds()? >= target))
}

fn restart_blockd(host: &Host) -> Result<()> {
    for command in ["systemctl restart blockd", "systemctl kill --signal KILL blockd"] {
        host.sh(command)?;
        wait_for_rounds(host, 64).with_context(|| format!("after `{command}`"))?;
    }
    Ok(())
}

fn grow_disks(host: &Host) -> Result<()> {
    let commands = code_block(GUIDE, "virsh blockresize")?.replace("GUEST", "guest").replace("40G", "128M");
    let (resize, tell_qemu) = commands.split_once('\n').context("expected two commands")?;
    host.sh(resize)?;
    // As the guide says, QEMU refuses until it has reconnected.
    eventually(60, || host.sh(tell_qemu))?;

    host.sh("blockctl volume resize fast --size 128MiB")?;
    wait_for_rounds(host, 128)
}

fn migrate(source: &Host, target: &Host) -> Result<()> {
    target.sh("blockctl volume attach fast --vhost-user")?;
    for volume in VOLUMES {
        source.sh(&format!("blockctl volume migrate {volume} --to {}", target.name()))?;
    }
    let command = code_block(GUIDE, "virsh migrate")?.replace("GUEST", "guest").replace("n2", &target.name());
    source.sh(&format!("timeout {TIMEOUT_SECS} {command}"))?;

    wait_for_rounds(target, 128)?;
    for volume in VOLUMES {
        assert_eq!(target.blockctl(&format!("volume show {volume}"))?.string("session/node")?, target.name());
    }
    Ok(())
}

fn check_volumes(host: &Host) -> Result<()> {
    host.sh("virsh destroy guest")?;
    for volume in VOLUMES {
        qemu_io(host, volume, &format!("read -P 0 {DISCARDED}")).context("the discard did not arrive")?;
        host.sh(&format!("blockctl volume wait {volume} --state healthy; blockctl volume verify {volume}"))?;
    }
    Ok(())
}

fn step(name: &str, action: impl FnOnce() -> Result<()>) -> Result<()> {
    let start = Instant::now();
    action().with_context(|| format!("in the step \"{name}\""))?;
    println!("{name}: {:.1?}", start.elapsed());
    Ok(())
}

fn run(first: &Host, second: &Host) -> Result<()> {
    println!("{}", first.sh("virsh version")?);
    create_cluster(first, second)?;
    define_guest(first)?;
    step("start the guest", || start_guest(first))?;
    step("restart blockd", || restart_blockd(first))?;
    step("grow the disks", || grow_disks(first))?;

    second.sh(&code_block(GUIDE, "adduser libvirt-qemu")?)?;
    step("migrate", || migrate(first, second))?;
    step("migrate back", || migrate(second, first))?;
    step("check the volumes", || check_volumes(first))
}

fn logs(host: &Host) -> String {
    host.logs() + &host.sh("tail -n 25 /var/log/libvirt/qemu/*.log").unwrap_or_default()
}

#[test]
#[ignore = "boots hosts and a guest"]
fn a_guest_keeps_its_disks_through_restarts_growth_and_migrations() -> Result<()> {
    let lab = Lab::new()?;
    guests::write_busybox_guest(&lab.path(""), INIT)?;
    let (first, second) = (boot(&lab, 1)?, boot(&lab, 2)?);
    run(&first, &second).with_context(|| logs(&first) + &logs(&second))
}
