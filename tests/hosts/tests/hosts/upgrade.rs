//! Upgrades of three nodes and a witness, from the previous release to the current package.

mod proxmox;
mod site;

use crate::dashboard::page::Page;
use crate::dashboard::{PASSWORD, accept_invitation};
use crate::guest::Guest;
use crate::{prepare, read, wait_for_cluster, with_logs, write};
use anyhow::{Context, Result, ensure};
use e2e::webdriver::ENTER;
use e2e::{Json, Run, eventually, prerequisites};
use hosts::{Host, Lab};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const NODES: usize = 3;
const SIGNED: &str = "signed-by=/mnt/apt/key.asc";

fn with_cluster(test: impl FnOnce(&Lab, &[Host]) -> Result<()>) -> Result<()> {
    let lab = Lab::new()?;
    fs::create_dir(lab.path("apt"))?;
    let mut all = Vec::new();
    for number in 1..=4 {
        let mut host = prepare(&lab, number)?;
        host.share(&lab.path("apt"), "/mnt/apt");
        host.boot()?;
        host.install(&hosts::previous_package()?)?;
        all.push(host);
    }
    with_logs(all, |hosts| {
        hosts[0].sh(&format!("blockctl cluster init --address {}", hosts[0].address()))?;
        for (host, options) in hosts[1..].iter().zip(["", "", "--witness"]) {
            let printed = hosts[0].sh("blockctl host add")?;
            let token = printed.split_whitespace().find(|word| word.starts_with("blockd1-"));
            host.sh(&format!("blockctl cluster join {} {options}", token.context("no token was printed")?))?;
        }
        for host in &hosts[..NODES] {
            host.sh(&format!("blockctl drive add {} --yes", host.drives()[0]))?;
        }
        wait_for_cluster(&hosts[0], 3, 3, 3)?;
        test(&lab, hosts)
    })
}

/// Makes `package` the only one in the APT repository, and signs that with a new key.
fn publish(lab: &Lab, package: &Path) -> Result<()> {
    let home = tempfile::tempdir()?;
    let script = "rm -f ./*; cp \"$0\" blockd.deb
        gpg --batch --passphrase '' --quick-generate-key test ed25519 sign never
        gpg --armor --export > key.asc
        apt-ftparchive packages . > Packages
        apt-ftparchive release . | gpg --batch --digest-algo SHA512 --clearsign > signed
        mv signed InRelease; chmod -R a+rX .; gpgconf --kill gpg-agent";
    let mut shell = Command::new("sh");
    shell.current_dir(lab.path("apt")).env("GNUPGHOME", home.path());
    shell.args(["-ec", script]).arg(package).run().map(drop)
}

/// Returns the current package with a higher version. Only an upgrade to it runs the current code from start to end.
fn next_package(lab: &Lab) -> Result<PathBuf> {
    let script = "dpkg-deb --raw-extract \"$0\" next
        sed -i 's/^Version: .*/&+next/' next/DEBIAN/control
        dpkg-deb -Znone --build next next.deb";
    Command::new("sh").current_dir(lab.path("")).args(["-ec", script]).arg(hosts::package()?).run()?;
    Ok(lab.path("next.deb"))
}

fn set_source(host: &Host, options: &str) -> Result<()> {
    host.sh(&format!("echo 'deb [{options}] file:/mnt/apt ./' > /etc/apt/sources.list.d/blockd.list"))
        .map(drop)
}

/// Returns each host's package and processes.
fn installations(hosts: &[Host]) -> Result<Vec<String>> {
    hosts
        .iter()
        .map(|host| host.sh("dpkg-query -W blockd; systemctl show --property MainPID metad blockd"))
        .collect()
}

fn wait_until_upgraded(hosts: &[Host], package: &Path) -> Result<()> {
    eventually(900, || {
        hosts[..NODES].iter().try_for_each(|host| host.check_runs(package))?;
        ensure!(hosts[NODES].sh("dpkg-query -W blockd")? == hosts[0].sh("dpkg-query -W blockd")?);
        hosts[NODES].sh("[ /proc/$(systemctl show --value --property MainPID metad)/exe -ef /usr/bin/metad ]")
    })?;
    wait_for_cluster(&hosts[0], 3, 3, 3)
}

fn check_untrusted_sources(lab: &Lab, hosts: &[Host], package: &Path) -> Result<()> {
    let before = installations(hosts)?;
    let fails_with = |reason: &str| {
        hosts[0].shell("blockctl cluster upgrade --yes").outcome()?.error_code("E3152")?.mentions(&[reason])
    };
    publish(lab, package)?;
    // The other hosts may still be fetching when a job fails, and the next job cannot start until they have finished.
    set_source(&hosts[NODES], &format!("{SIGNED} trusted=yes"))?;
    eventually(120, || fails_with("no option trusted"))?;
    set_source(&hosts[NODES], SIGNED)?;
    fs::write(lab.path("apt/blockd.deb"), "forged")?;
    eventually(120, || fails_with("Failed to fetch"))?;
    let signed = lab.path("apt/InRelease");
    fs::write(&signed, fs::read_to_string(&signed)?.replace("Date:", "date:"))?;
    eventually(120, || fails_with("is not signed"))?;
    ensure!(installations(hosts)? == before, "a failed download has changed a host");
    Ok(())
}

#[test]
#[ignore = "boots hosts, and needs Chromium"]
fn the_dashboard_upgrades_under_load_but_only_to_a_signed_and_newer_version() -> Result<()> {
    prerequisites::require(&["apt-ftparchive", "chromedriver", "chromium", "curl", "gpg", "npm"])?;
    with_cluster(|lab, hosts| {
        let guests = hosts[..NODES].iter().map(Guest::start).collect::<Result<Vec<_>>>()?;
        hosts.iter().try_for_each(|host| set_source(host, SIGNED))?;

        // The previous release starts this job, and the current one finishes it.
        publish(lab, &hosts::package()?)?;
        eventually(120, || hosts[0].sh("blockctl cluster upgrade --dry-run"))?;
        hosts[0].sh("timeout 900 blockctl cluster upgrade --yes")?;
        wait_until_upgraded(hosts, &hosts::package()?)?;

        let next = next_package(lab)?;
        check_untrusted_sources(lab, hosts, &next)?;
        publish(lab, &next)?;
        eventually(120, || hosts[0].sh("blockctl cluster upgrade --dry-run"))?;

        let page = Page::start(lab)?;
        let site = format!("https://{}:7443/", hosts[0].address());
        let invitation = hosts[0].blockctl("user invite ann --role admin")?;
        accept_invitation(&page, &format!("{site}{}", invitation.string("path")?.trim_start_matches('/')))?;
        page.browser.visit("hosts")?;
        page.browser.wait_for(&format!(
            "//tr[contains(., 'node04')][contains(., '{}')]",
            env!("CARGO_PKG_VERSION")
        ))?;
        page.press("Upgrade")?;
        page.fill(&[("confirm", "upgrade")])?;
        page.inspect("dialog-upgrade")?;
        page.submit("continues if you close")?;
        wait_until_upgraded(hosts, &next)?;
        eventually(120, || {
            hosts[0].sh("[ $(blockctl events | grep -c 'upgrade cluster) has ended: done') = 2 ]")
        })?;
        guests.into_iter().try_for_each(|guest| guest.finish().map(drop))?;
        page.browser.open(&site)?;
        page.browser.fill("//input[@name='name']", "ann")?;
        page.browser.fill("//input[@name='password']", &format!("{PASSWORD}{ENTER}"))?;
        page.browser.wait_for("//main//section")?;
        page.tour("upgraded", "hosts jobs")?;

        let before = installations(hosts)?;
        // The older package supports the cluster's feature level, so only its version can keep it out.
        publish(lab, &hosts::package()?)?;
        let version = Command::new("dpkg-deb").arg("--field").arg(hosts::package()?).arg("Version").run()?;
        let pin = format!("Package: blockd\nPin: version {}\nPin-Priority: 1001", version.trim());
        for host in hosts {
            host.sh(&format!("echo '{pin}' > /etc/apt/preferences"))?;
        }
        let report = eventually(120, || hosts[0].sh("blockctl cluster upgrade --yes"))?;
        ensure!(report.contains("node01: needs no restart") && installations(hosts)? == before, "{report}");
        page.finish("no request may be denied")
    })
}

#[test]
#[ignore = "boots hosts"]
fn hosts_take_turns_after_apt_and_one_restarts_without_a_quorum() -> Result<()> {
    with_cluster(|_, hosts| {
        let guests = hosts[..NODES].iter().map(Guest::start).collect::<Result<Vec<_>>>()?;
        // This makes all hosts ready at the same instant, however long each installation takes.
        hosts[0].sh("blockctl host maintenance on")?;
        hosts.iter().try_for_each(|host| host.install(&hosts::package()?))?;
        eventually(120, || {
            let status = hosts[0].blockctl("status")?.to_string();
            ensure!(
                status.contains("RESTART_PENDING") && status.contains("host node01 is in maintenance"),
                "{status}"
            );
            Ok(())
        })?;
        ensure!(hosts[..NODES].iter().all(|host| host.check_upgraded().is_err()), "apt has restarted a host");
        hosts[0].sh("blockctl host maintenance off")?;
        wait_until_upgraded(hosts, &hosts::package()?)?;
        eventually(120, || hosts[0].sh("blockctl events | grep 'restart host node04) has ended: done'"))?;
        guests.into_iter().try_for_each(|guest| guest.finish().map(drop))?;

        // The hosts share this machine's monotonic clock.
        let mut outages = Vec::new();
        for host in &hosts[..NODES] {
            let time = |unit: &str, event: &str| -> Result<u64> {
                Ok(host
                    .sh(&format!("systemctl show --value --property {event}TimestampMonotonic {unit}"))?
                    .parse()?)
            };
            outages.push((time("metad", "ActiveExit")?, time("blockd", "ActiveEnter")?));
        }
        outages.sort_unstable();
        ensure!(outages.windows(2).all(|pair| pair[0].1 < pair[1].0), "restarts overlap: {outages:?}");

        hosts[1..].iter().try_for_each(|host| host.sh("systemctl stop metad").map(drop))?;
        hosts[0].upload(&hosts::package()?, "/tmp/same.deb")?;
        hosts[0].sh("dpkg --install /tmp/same.deb; test -e /run/blockd-upgrade/pending-blockd")?;
        hosts[0].sh("systemctl try-restart metad blockd; ! ls /run/blockd-upgrade/pending-*")?;
        hosts[1..].iter().try_for_each(|host| host.sh("systemctl start metad").map(drop))?;
        wait_until_upgraded(hosts, &hosts::package()?)
    })
}

/// Version 0.3.0 runs as root, so each step changes the daemons' users and the owners of their files.
#[test]
#[ignore = "boots hosts"]
fn a_guest_survives_an_interrupted_upgrade_and_the_way_back() -> Result<()> {
    with_cluster(|_, hosts| {
        let host = &hosts[0];
        host.sh("blockctl config set hold_level=on
            blockctl volume create idle --size 64MiB; blockctl volume attach --vhost-user idle")?;
        write(host, "idle", 7)?;
        // The hosts share no directory.
        for other in &hosts[1..] {
            other.sh("systemctl mask --now blockd-backup")?;
        }
        host.sh("mkdir -m 700 /var/private; mkdir -p /var/private/backups/config-copy
            blockctl repository add local /var/private/backups
            echo a long passphrase | blockctl kit save /root/kit")?;
        let guest = Guest::start(host)?;
        host.upload(&hosts::package()?, "/root/new.deb")?;
        host.upload(&hosts::previous_package()?, "/root/old.deb")?;
        let users = || {
            host.sh("for unit in metad blockd blockd-backup; do stat -c %U /proc/$(systemctl show --value -p MainPID $unit); done")
        };
        let own_users = "blockd-meta\nblockd-node\nblockd-backup";
        let restart = |expected_users: &str| {
            host.sh("systemctl restart metad blockd; systemctl start blockd-backup")?;
            ensure!(users()? == expected_users, "the daemons run as {}", users()?);
            host.sh("blockctl volume attach --list | grep -v failed | grep idle.sock")?;
            let groups = host.sh("stat -c %G /run/blockd/nbd.sock /run/blockd/vhost-user/idle.sock")?;
            ensure!(groups == "blockd\nblockd", "the sockets have the groups {groups}");
            wait_for_cluster(host, 3, 3, 3)?;
            // The backup daemon has restarted too, and takes a moment to report to metad.
            eventually(60, || host.sh("blockctl backup create idle"))?;
            host.sh("blockctl backup verify").map(drop)
        };
        // The cluster would otherwise restart the daemons at any time.
        host.sh("systemctl mask --now blockd-upgrade.socket")?;
        // A running daemon must still be able to write its state, as it does for a new client.
        let check_running = |pattern| {
            write(host, "idle", pattern)?;
            host.sh("blockctl backup create idle")?;
            read(host, "idle", pattern)
        };

        // The installation ends before postinst, and the change of the owners after one file.
        host.sh("dpkg --unpack /root/new.deb")?;
        check_running(8)?;
        host.sh("systemctl daemon-reload; systemd-tmpfiles --create blockd.conf
            systemctl stop metad; chown blockd-meta:blockd-meta /var/lib/metad /var/lib/metad/format")?;
        restart(own_users)?;
        host.sh("dpkg --configure -a")?;
        restart(own_users)?;

        host.sh("dpkg --install /root/old.deb")?;
        check_running(9)?;
        restart("root\nroot\nroot")?;
        host.sh("dpkg --install /root/new.deb; ! ls /etc/systemd/system/*/owned-by-root.conf")?;
        check_running(10)?;
        restart(own_users)?;
        restart(own_users)?;
        guest.finish()?;

        host.sh("apt-get remove -y blockd; dpkg --install /root/old.deb")?;
        eventually(120, || read(host, "idle", 10))
    })
}
