//! The package, installed and used by hand as the installation guide describes.

use crate::{boot, read, uri, wait_for_cluster, with_logs, write};
use anyhow::{Context, Result, ensure};
use e2e::{Run, eventually, prerequisites, wait_until};
use hosts::{Host, Lab};
use std::process::Command;

#[test]
#[ignore = "needs a package"]
fn lintian_reports_no_errors() -> Result<()> {
    prerequisites::require(&["lintian"])?;
    let packages = [hosts::package()?, hosts::share_package()?, hosts::files_package()?];
    eprint!("{}", Command::new("lintian").words("--allow-root --fail-on error").args(packages).run()?);
    Ok(())
}

#[test]
#[ignore = "boots hosts"]
fn three_hosts_form_a_cluster_and_a_killed_host_rejoins() -> Result<()> {
    let lab = Lab::new()?;
    with_logs(boot(&lab, 3)?, |hosts| {
        hosts.iter().try_for_each(|host| host.install(&hosts::package()?))?;
        let mut printed = hosts[0].sh(&format!("blockctl cluster init --address {}", hosts[0].address()))?;
        anyhow::ensure!(
            printed.contains("blockctl user invite") && !printed.contains("invitation="),
            "{printed}"
        );
        for host in &hosts[1..] {
            let token = printed.split_whitespace().find(|word| word.starts_with("blockd1-"));
            host.sh(&format!("blockctl cluster join {}", token.context("no token was printed")?))?;
            printed = hosts[0].sh("blockctl host add")?;
        }
        for host in hosts.iter() {
            host.sh(&format!("blockctl drive add {} --yes", host.drives()[0]))?;
        }
        wait_for_cluster(&hosts[2], 3, 3, 3)?;
        hosts[1].sh("blockctl volume create data --size 64MiB")?;
        write(&hosts[0], "data", 1)?;
        read(&hosts[1], "data", 1)?;

        // The first host is the metad leader too.
        hosts[0].kill()?;
        eventually(60, || write(&hosts[1], "data", 2))?;
        hosts[0].boot()?;
        wait_for_cluster(&hosts[0], 3, 3, 3)?;
        read(&hosts[0], "data", 2)?;
        hosts[0].sh("blockctl volume verify data").map(drop)
    })
}

#[test]
#[ignore = "boots hosts"]
fn the_package_keeps_its_promises_on_debian_12_and_13() -> Result<()> {
    let lab = Lab::new()?;
    with_logs(boot(&lab, 2)?, |hosts| {
        for host in hosts {
            host.install(&hosts::package()?)?;
            host.sh("[ $(systemctl is-active metad blockd blockd.socket | grep -c inactive) = 3 ]")?;
            host.sh("systemd-analyze verify --man=no metad.service blockd.service blockd.socket")?;
            host.sh("systemd-analyze verify --man=no blockd-smart.service blockd-smart.timer")?;
            host.sh("systemd-analyze verify --man=no blockd-backup.service blockd-upgrade.socket")?;
            host.sh("systemd-analyze verify --man=no blockd-helper.service blockd-helper.socket")?;
            host.sh(
                "systemd-analyze verify --man=no blockd-backup-helper.service blockd-backup-helper.socket",
            )?;
            host.sh("zgrep -q EXAMPLES /usr/share/man/man1/blockctl-volume-create.1.gz")?;
            host.sh(&format!("blockctl cluster init --address {}", host.address()))?;
            host.sh(&format!("blockctl drive add {} --yes", host.drives()[0]))?;
            host.sh("blockctl volume create data --size 64MiB")?;
            write(host, "data", 1)?;
            check_socket_group(host)?;
            check_fuse_keeper(host)?;
            check_restarts(host)?;
            check_other_format(host)?;
            check_shutdown_order(host)?;
            check_purge(host)?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "boots hosts"]
fn the_share_daemon_follows_the_membership_but_not_the_restarts_of_blockd() -> Result<()> {
    let lab = Lab::new()?;
    with_logs(boot(&lab, 1)?, |hosts| {
        let host = &mut hosts[0];
        host.install(&hosts::package()?)?;
        host.upload(&hosts::share_package()?, "/root/share.deb")?;
        // The lab cannot reach Debian's mirrors. Without nfs-ganesha, the daemon runs and reports that problem.
        let install = "dpkg --install --force-depends /root/share.deb";
        host.sh(install)?;
        host.sh("systemd-analyze verify --man=no blockd-share.service blockd-mapd.service")?;
        ensure!(main_pid(host, "blockd-share")? == "0", "the daemon runs outside a cluster");

        host.sh(&format!("blockctl cluster init --address {}", host.address()))?;
        let is_running = "systemctl is-active blockd-share";
        eventually(60, || host.sh(is_running))?;
        let first = main_pid(host, "blockd-share")?;
        host.sh("systemctl restart blockd")?;
        ensure!(main_pid(host, "blockd-share")? == first, "the daemon has restarted with blockd");
        host.sh(install)?;
        let is_new = "[ /proc/$(systemctl show --value --property MainPID blockd-share)/exe -ef /usr/bin/blockd-share ]";
        eventually(60, || host.sh(&format!("{is_new}; {is_running}")))?;

        host.sh("systemctl start blockd-mapd")?;
        host.shut_down()?;
        host.boot()?;
        let log = host.sh("journalctl --boot -1 --output cat _PID=1 | grep ^Stop | tail -n 100")?;
        for unit in ["blockd-share.service", "blockd-mapd.service"] {
            let (stopping, stopped) = (format!("Stopping {unit}"), format!("Stopped {unit}"));
            check_order(
                &log,
                &["Stopped target remote-fs-pre", &stopping, &stopped, "Stopping blockd.service"],
            )?;
        }

        eventually(60, || host.sh(is_running))?;
        host.sh("blockctl host reset --yes --abandon")?;
        ensure!(main_pid(host, "blockd-share")? == "0", "the daemon has outlived the reset");
        Ok(())
    })
}

/// Fails unless `log` contains the `steps` in this order.
fn check_order(log: &str, steps: &[&str]) -> Result<()> {
    let mut rest = log;
    for step in steps {
        rest = rest.split_once(step).with_context(|| format!("`{step}` is out of order in:\n{log}"))?.1;
    }
    Ok(())
}

fn main_pid(host: &Host, unit: &str) -> Result<String> {
    host.sh(&format!("systemctl show --value --property MainPID {unit}"))
}

fn check_socket_group(host: &Host) -> Result<()> {
    let query = |groups: &str| {
        host.shell(&format!("setpriv --reuid 65534 --regid 65534 {groups} qemu-img info {}", uri("data")))
    };
    query("--clear-groups").outcome()?.exit_code(1)?.mentions(&["Permission denied"])?;
    query("--groups $(getent group blockd | cut -d: -f3)").run().map(drop)
}

/// A FUSE device survives a kill of all processes of its mapper's unit, because the keeper runs outside that unit.
fn check_fuse_keeper(host: &Host) -> Result<()> {
    host.create_fuse_and_loop_nodes()?;
    host.sh("blockctl volume attach --device data --method fuse --no-scan")?;
    eventually(30, || host.sh("grep 'scope$' /proc/$(cat /run/blockd/map/data/keeper.pid)/cgroup"))?;
    let checksum = || {
        host.sh(
            "timeout 60 dd if=/dev/blockd/data of=/tmp/block bs=4k count=1 iflag=direct; cksum /tmp/block",
        )
    };
    let before = checksum()?;
    let old = main_pid(host, "blockd-map@data")?;
    host.sh("systemctl kill --signal KILL blockd-map@data")?;
    wait_until("the next mapper", 60, || {
        let new = main_pid(host, "blockd-map@data")?;
        Ok(new != "0" && new != old)
    })?;
    ensure!(checksum()? == before, "the device returns other data after the kill");
    host.sh("blockctl volume detach --device data; blockctl volume wait data --state detached").map(drop)
}

/// systemd replaces a daemon that hangs, and an upgrade replaces both. The NBD socket stays the same throughout.
fn check_restarts(host: &Host) -> Result<()> {
    let socket = || {
        host.sh(
            "systemctl show --value --property InvocationID blockd.socket; stat -c %i /run/blockd/nbd.sock",
        )
    };
    let pids = || Ok::<_, anyhow::Error>([main_pid(host, "metad")?, main_pid(host, "blockd")?]);
    let wait_for_new = |old: [String; 2]| {
        eventually(90, || {
            let new = pids()?;
            ensure!(new.iter().all(|pid| pid != "0" && !old.contains(pid)), "{old:?} became {new:?}");
            host.sh("for unit in metad blockd blockd-backup; do systemctl is-active $unit || exit; done")
        })?;
        eventually(60, || read(host, "data", 1))
    };
    let first_socket = socket()?;

    let old = pids()?;
    host.sh(&format!("kill -STOP {} {}", old[0], old[1]))?;
    wait_for_new(old)?;

    let old = pids()?;
    host.upload(&hosts::package()?, "/tmp/same.deb")?;
    host.sh("dpkg --install /tmp/same.deb")?;
    wait_for_new(old)?;
    eventually(120, || host.sh("blockctl events | grep 'restart host.*has ended: done'"))?;
    ensure!(socket()? == first_socket, "the NBD socket was closed");
    Ok(())
}

/// The package refuses a state of another format while the daemons keep running. The daemons refuse it and stay down.
fn check_other_format(host: &Host) -> Result<()> {
    let running = || host.sh("systemctl show --property MainPID metad blockd; stat -c %i /usr/bin/blockd");
    let before = running()?;
    host.sh("cp /var/lib/metad/format /root/; echo 200 | tee /var/lib/metad/format /var/lib/blockd/format")?;
    host.upload(&hosts::package()?, "/tmp/same.deb")?;
    host.shell("dpkg --install /tmp/same.deb")
        .outcome()?
        .exit_code(1)?
        .mentions(&["Move to a new cluster"])?;
    ensure!(running()? == before, "the refused package has stopped or replaced a daemon");

    host.sh("! systemctl restart metad blockd")?;
    eventually(60, || {
        host.sh(
            "systemctl is-failed metad && systemctl is-failed blockd && ! systemctl is-active blockd.socket",
        )
    })?;
    host.sh("tee /var/lib/metad/format /var/lib/blockd/format < /root/format; systemctl start metad blockd")?;
    eventually(60, || read(host, "data", 1))
}

/// A unit with the name of Proxmox VE's, and no dependencies, writes to a volume while it is being stopped.
fn check_shutdown_order(host: &mut Host) -> Result<()> {
    host.sh(&format!(
        "cat > /etc/systemd/system/pve-guests.service <<END
[Service]
RemainAfterExit=yes
ExecStart=true
ExecStop=sleep 2
ExecStop=qemu-io -f raw -c 'write -P 3 0 8M' {}
END
        systemctl start pve-guests",
        uri("data")
    ))?;
    host.shut_down()?;
    host.boot()?;
    eventually(60, || read(host, "data", 3))?;
    let log = host.sh("journalctl --boot -1 --output cat _PID=1 | grep ^Stop | tail -n 100")?;
    check_order(&log, &["Stopped pve-guests", "Stopping blockd.service", "Stopped blockd.service"])?;
    check_order(&log, &["Stopped blockd.service", "Stopping metad", "Stopped metad", "Stopping lab-network"])
}

fn check_purge(host: &Host) -> Result<()> {
    let checksum = || host.sh(&format!("cksum {}", host.drives()[0]));
    // blockd writes to the drive when it stops.
    host.sh("systemctl stop blockd.socket blockd")?;
    eventually(60, || host.sh("! systemctl is-active blockd-backup"))?;
    let before = checksum()?;
    host.sh("apt-get purge -y blockd")?;
    host.sh("[ ! -e /usr/bin/blockd ] && [ ! -e /run/metad/admin.sock ] && ! systemctl is-active metad")?;
    ensure!(checksum()? == before, "the purge changed the drive");
    host.install(&hosts::package()?)?;
    eventually(60, || read(host, "data", 3))?;

    host.sh("apt-get remove -y blockd; [ ! -e /run/blockd/nbd.sock ] && ! systemctl is-active blockd")?;
    host.install(&hosts::package()?)?;
    eventually(60, || read(host, "data", 3))
}
