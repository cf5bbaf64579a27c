//! Drives, reboots, shutdowns and fire drills, each ordered from another host.

use crate::guest::Guest;
use crate::{boot, read, serial, wait_for_cluster, with_logs, write};
use anyhow::{Context, Result, ensure};
use e2e::{Json, Run, eventually};
use hosts::{Host, Lab};

/// Returns the path of the unused device of `owner` that has this serial number.
fn unused_device(from: &Host, owner: &Host, serial: &str) -> Result<String> {
    eventually(60, || {
        let listed = from.blockctl(&format!("drive list --available --host {}", owner.name()))?;
        let found = listed
            .list("devices")?
            .iter()
            .find(|device| device["serial"] == serial && device["available"] == true);
        Ok(found.with_context(|| listed.to_string())?.string("path")?.to_owned())
    })
}

/// Forms a cluster with a volume `data`. The first host adds all drives.
fn form_cluster(hosts: &[Host]) -> Result<()> {
    hosts.iter().try_for_each(|host| host.install(&hosts::package()?))?;
    let first = &hosts[0];
    first.sh(&format!("blockctl cluster init --address {}", first.address()))?;
    for host in &hosts[1..] {
        let printed = first.sh("blockctl host add")?;
        let token = printed.split_whitespace().find(|word| word.starts_with("blockd1-"));
        host.sh(&format!("blockctl cluster join {}", token.context("no token was printed")?))?;
    }
    for host in hosts {
        let path = unused_device(first, host, &serial(host))?;
        first.sh(&format!("blockctl drive add {path} --host {} --yes", host.name()))?;
    }
    wait_for_cluster(first, 3, 3, 3)?;
    first.sh("blockctl volume create data --size 64MiB")?;
    write(first, "data", 1)
}

fn check_that_a_guests_disk_is_refused(host: &Host, path: &str) -> Result<()> {
    let dir = "/etc/pve/local/qemu-server";
    host.sh(&format!("mkdir -p {dir}; echo 'scsi1: {path},backup=0' > {dir}/100.conf"))?;
    host.sh("blockctl drive list --available | grep 'Proxmox VE guest'")?;
    for options in ["", "--force=test", &format!("--host {}", host.name())] {
        host.sh(&format!(
            "(blockctl drive add {path} --yes {options} 2>&1 || true) | grep 'Proxmox VE guest'"
        ))?;
    }
    host.sh("rm -r /etc/pve").map(drop)
}

#[test]
#[ignore = "boots hosts"]
fn hosts_reboot_and_shut_down_and_a_failed_drive_is_named_and_replaced() -> Result<()> {
    let lab = Lab::new()?;
    with_logs(boot(&lab, 3)?, |hosts| {
        form_cluster(hosts)?;
        // The first host is the metad leader, so another one must finish the job.
        let job = hosts[1].blockctl("host reboot node01 --yes --no-wait")?;
        hosts[0].wait_until_off()?;
        ensure!(hosts[0].console().contains("Reboot"), "{}", hosts[0].console());
        eventually(60, || write(&hosts[1], "data", 2))?;
        ensure!(hosts[1].blockctl("host show node01")?["maintenance"] == true);
        hosts[0].boot()?;
        hosts[1].sh(&format!("blockctl job wait {} --timeout 3m", job.string("job")?))?;
        wait_for_cluster(&hosts[0], 3, 3, 3)?;

        let job = eventually(60, || hosts[1].blockctl("cluster shutdown --yes"))?;
        hosts.iter_mut().try_for_each(Host::wait_until_off)?;
        hosts[2].add_drive("SPARE")?;
        hosts.iter_mut().rev().try_for_each(Host::boot)?;
        wait_for_cluster(&hosts[0], 3, 3, 3)?;
        hosts[0].sh(&format!("blockctl job wait {} --timeout 3m", job.string("job")?))?;

        let old = hosts[0].blockctl("host show node03")?.string("drives/0")?.to_owned();
        hosts[2].sh(&format!(
            "systemctl stop blockd.socket blockd.service
            dd if=/dev/zero of={} bs=1M count=4 oflag=direct
            systemctl start blockd",
            hosts[2].drives()[0]
        ))?;
        eventually(60, || hosts[0].sh("blockctl status | grep 'serial SERIAL-node03'"))?;
        let spare = unused_device(&hosts[0], &hosts[2], "SPARE")?;
        check_that_a_guests_disk_is_refused(&hosts[2], &spare)?;
        hosts[0].sh(&format!("blockctl drive replace {old} {spare} --dry-run | grep 'serial SPARE'"))?;
        let report = hosts[0].sh(&format!("timeout 300 blockctl drive replace {old} {spare} --yes"))?;
        ensure!(report.contains("SERIAL-node03"), "{report}");
        wait_for_cluster(&hosts[0], 3, 3, 3)?;
        read(&hosts[2], "data", 2)
    })
}

#[test]
#[ignore = "boots hosts"]
fn a_guest_prevents_a_shutdown_and_survives_a_fire_drill() -> Result<()> {
    let lab = Lab::new()?;
    with_logs(boot(&lab, 3)?, |hosts| {
        form_cluster(hosts)?;
        let guest = Guest::start(&hosts[1])?;
        hosts[0]
            .shell("blockctl cluster shutdown --yes")
            .outcome()?
            .error_code("E3150")?
            .mentions(&["guest-node02"])?;
        let restarts = || -> Result<Vec<u32>> {
            hosts
                .iter()
                .map(|host| Ok(host.sh("systemctl show --value --property NRestarts blockd")?.parse()?))
                .collect()
        };
        let expected = Vec::from_iter(restarts()?.into_iter().map(|count| count + 1));
        let report = hosts[0].sh("timeout 600 blockctl cluster drill --yes")?;
        ensure!(report.contains("Passed: 3 hosts") && restarts()? == expected, "{report}");
        eprintln!("{report}");
        guest.finish()?;
        wait_for_cluster(&hosts[0], 3, 3, 3)?;
        read(&hosts[2], "data", 1)
    })
}
