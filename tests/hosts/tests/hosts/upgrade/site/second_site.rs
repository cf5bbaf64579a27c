//! A cluster of one host, which keeps standbys of the changing guests and is upgraded after the first cluster.

use super::history::{CHANGING, DATABASE, History, KnownGuest, check_export};
use super::packages::Packages;
use super::{REPOSITORY, ctl, start_cluster, wait_for_highest_level};
use anyhow::{Context, Result, ensure};
use e2e::{Json, Run, eventually};
use hosts::Host;

pub fn create(source: &Host, host: &Host, packages: &Packages) -> Result<()> {
    source.sh("blockctl backup create shop; blockctl repository show --print-key nas > /mnt/nas/key")?;
    start_cluster(host, "second", packages)?;
    for command in [
        "key generate",
        "project create lab",
        &format!("repository add nas {REPOSITORY} --key-file /mnt/nas/key"),
        "standby add 'shop-disk-*' lab/data lab/wal --interval 10s",
    ] {
        ctl(host, command)?;
    }
    Ok(())
}

/// Waits until each standby has the present version.
pub fn wait_for_update(host: &Host, history: &History) -> Result<()> {
    let present = history.present();
    for (disk, byte) in CHANGING.iter().flat_map(|guest| guest.disks) {
        eventually(180, || {
            let listed = ctl(host, &format!("snapshot list {disk}"))?;
            let newest = listed.list("snapshots")?.iter().max_by_key(|one| one["created_ms"].as_u64());
            check_export(
                host,
                newest.context("the standby has no snapshot")?.string("name")?,
                *byte,
                &present,
            )
        })?;
    }
    Ok(())
}

/// Upgrades the cluster, and checks that it follows the upgraded `source` both before and afterwards.
pub fn upgrade(source: &Host, host: &Host, packages: &Packages, history: &mut History) -> Result<()> {
    history.change_and_capture(source)?;
    wait_for_update(host, history).context("the previous release does not follow the new one")?;

    packages.install_and_wait(host)?;
    wait_for_highest_level(host)?;
    // This guest has no frequent backups, so its point is still the one that the previous release has written.
    // Version 0.3.0 takes a separate snapshot of each disk, and the guest must not be restored from only one.
    host.shell("blockctl restore lab/db latest-snapshot --copy --yes").outcome()?.error_code("E2859")?;
    for disk in DATABASE.disks {
        let alone = KnownGuest { name: disk.0, disks: std::slice::from_ref(disk) };
        alone.check_restored_copy(host, "latest-snapshot", &history.present())?;
    }

    history.change_and_capture(source)?;
    wait_for_update(host, history)?;
    eventually(60, || {
        let standbys = ctl(host, "standby list")?;
        ensure!(standbys.strings("standbys", "state")? == ["current"; 4], "{standbys}");
        Ok(())
    })?;
    DATABASE.check_restored_copy(host, "latest-snapshot", &history.present())?;

    let guests = ctl(host, "timeline")?;
    for guest in CHANGING {
        let listed = guests.list("guests")?.iter().find(|listed| listed["name"] == guest.name);
        let listed = listed.with_context(|| format!("{} is no guest: {guests}", guest.name))?;
        ensure!(listed["state"] == "standby" && listed.list("disks")?.len() == guest.disks.len(), "{listed}");
    }
    Ok(())
}

pub fn promote(host: &Host, history: &History) -> Result<()> {
    ctl(host, "standby promote --all")?;
    CHANGING.iter().try_for_each(|guest| guest.check(host, &history.present()))
}
