//! The upgrade of hosts that the previous release's `blockctl proxmox setup` has prepared.

use crate::guest::Guest;
use crate::proxmox_setup::{SETUP, boot_node, dismiss_incompatibility, form_proxmox_cluster};
use crate::{wait_for_cluster, with_logs};
use anyhow::{Result, ensure};
use e2e::{Json, Run, eventually};
use hosts::{Host, Lab};
use std::path::PathBuf;

/// Copies the packages `blockd` and `blockd-pve` to `/srv`.
fn upload(host: &Host, packages: &[PathBuf; 2]) -> Result<()> {
    host.upload(&packages[0], "/srv/blockd.deb")?;
    host.upload(&packages[1], "/srv/blockd-pve.deb")
}

/// Installs both packages on `chosen` as the guide says, and waits until these hosts have restarted.
fn install(chosen: &[Host], packages: &[PathBuf; 2]) -> Result<()> {
    for host in chosen {
        upload(host, packages)?;
        host.sh("apt-get install -y --allow-downgrades /srv/blockd.deb /srv/blockd-pve.deb")?;
    }
    dismiss_incompatibility(chosen)?;
    eventually(600, || chosen.iter().try_for_each(|host| host.check_runs(&packages[0])))?;
    wait_for_cluster(&chosen[0], 3, 3, 3)
}

#[test]
#[ignore = "boots hosts"]
fn the_plugin_goes_forward_and_back_and_needs_no_second_setup() -> Result<()> {
    let previous = [hosts::previous_package()?, hosts::previous_proxmox_package()?];
    let current = [hosts::package()?, hosts::proxmox_package()?];
    let lab = Lab::new()?;
    with_logs((1..=3).map(|number| boot_node(&lab, number)).collect::<Result<_>>()?, |hosts| {
        let admin = &hosts[0];
        form_proxmox_cluster(hosts)?;
        upload(admin, &previous)?;
        admin.sh("apt-get install -y /srv/blockd.deb")?;
        let drives = hosts.iter().map(|host| format!(" --drive {}:{}", host.name(), host.drives()[0]));
        admin.blockctl(&format!("{SETUP} --yes{}", String::from_iter(drives)))?;
        dismiss_incompatibility(hosts)?;
        wait_for_cluster(admin, 3, 3, 3)?;
        let filter = admin.sh("lvmconfig devices/global_filter")?;
        let guest = Guest::start(admin)?;

        admin.sh("blockctl config set hold_level=on")?;
        install(&hosts[..1], &current)?;
        install(&hosts[..1], &previous)?;
        admin.sh("blockctl config set hold_level=off")?;
        install(hosts, &current)?;
        guest.finish()?;

        // The firewall's rules and the filter that hides guests from LVM are those of the previous release.
        let again = admin.blockctl("proxmox setup --dry-run")?;
        ensure!(again.list("steps")?.is_empty(), "the upgrade has left steps for the setup: {again}");
        ensure!(admin.sh("lvmconfig devices/global_filter")? == filter, "the filter of LVM has changed");
        let report = admin.shell("blockctl doctor --format json").outcome()?.json()?;
        let mut codes = report.strings("findings", "code")?;
        // The lab has only one network.
        codes.retain(|code| code.starts_with("PROXMOX_") && code != "PROXMOX_COROSYNC_LINK");
        ensure!(codes.is_empty(), "{report}");
        Ok(())
    })
}
