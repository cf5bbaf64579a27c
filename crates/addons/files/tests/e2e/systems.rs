//! The file systems of a real Linux guest, at each kind of point.

use super::linux::Linux;
use super::site::Site;
use anyhow::{Context, Result, ensure};
use e2e::{Json, Run, eventually, wait_until};
use proto::text::format_minute;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

const DISKS: [&str; 2] = ["web-disk-0", "web-disk-1"];
/// The folders that `systems.sh` fills: on ext4, on btrfs, on XFS in a striped logical volume, and on NTFS.
const FOLDERS: [&str; 4] = ["data", "home/data", "srv/data", "web-disk-1-part1:/data"];

/// The files of one folder that the guest has synced, oldest first: the name and the SHA-256 digest of each.
type Synced = Vec<(String, String)>;

fn synced_files(guest: &mut Linux) -> Result<BTreeMap<String, Synced>> {
    let mut folders = BTreeMap::<String, Synced>::new();
    for line in guest.run("cat /tmp/synced")?.lines() {
        let (digest, path) = line.split_once("  ").context("a line lacks its path")?;
        let (folder, name) = path.rsplit_once('/').context("a path lacks its folder")?;
        folders.entry(folder.into()).or_default().push((name.into(), digest.into()));
    }
    Ok(folders)
}

fn digest_of(site: &Site, file: &Path) -> Result<String> {
    let output = site.cluster.program("sha256sum").arg(file).run()?;
    Ok(output.split(' ').next().unwrap_or_default().into())
}

/// Compares all files of a folder with those in its archive, and the first and the last also with their own downloads.
fn check_folder(site: &Site, point: &str, folder: &str, synced: &Synced) -> Result<()> {
    let cluster = &site.cluster;
    let listed = site.api.list("web", point, &format!("/{folder}"))?.entries;
    for (name, _) in synced {
        ensure!(listed.iter().any(|entry| entry.name == *name), "{name} is not listed");
    }

    for (name, digest) in [&synced[0], &synced[synced.len() - 1]] {
        site.try_get("web", point, &format!("/{folder}/{name}"))?.success()?;
        ensure!(digest_of(site, &cluster.path("download"))? == *digest, "{name} differs");
    }

    site.try_get("web", point, &format!("/{folder}"))?.success()?;
    let unpacked = cluster.path("unpacked");
    fs::create_dir(&unpacked)?;
    // The folder is flat, so the members' own names identify them.
    cluster
        .program("tar")
        .words("--extract --file download --directory unpacked --transform s,.*/,,")
        .run()?;
    for (name, digest) in synced {
        ensure!(digest_of(site, &unpacked.join(name))? == *digest, "{name} differs in the archive");
    }
    Ok(fs::remove_dir_all(unpacked)?)
}

fn check_point(site: &Site, point: &str, synced: &BTreeMap<String, Synced>) -> Result<()> {
    for folder in FOLDERS {
        check_folder(site, point, folder, &synced[folder])
            .with_context(|| format!("/{folder} at {point}"))?;
        println!("{point}: {} synced files in /{folder} are identical", synced[folder].len());
    }

    let notes = site.api.list("web", point, "/")?.end.notes;
    let names_luks = |note: &String| note.contains("LUKS") && note.contains("web-disk-1-part2");
    ensure!(notes.iter().any(names_luks), "no note names the encrypted partition: {notes:?}");
    site.try_get("web", point, "/web-disk-1-part2:/file")?.error_code("E2872")?.mentions(&["LUKS"])?;
    site.try_get("web", point, "/data/missing")?.error_code("E2871")?;
    Ok(())
}

#[test]
#[ignore = "needs libguestfs, and takes several minutes"]
fn every_synced_file_of_a_busy_guest_returns_from_a_minute_a_backup_and_the_trash() -> Result<()> {
    let site = Site::start()?;
    let cluster = &site.cluster;
    cluster.ctl("key generate")?;
    cluster.create_volume(DISKS[0], "640MiB --copies 1")?;
    cluster.create_volume(DISKS[1], "640MiB --copies 1 --encrypt")?;

    let mut guest = Linux::start(cluster, &DISKS)?;
    guest.run(include_str!("systems.sh"))?;
    wait_until("ten synced files in each folder", 600, || {
        Ok(synced_files(&mut guest)?.values().all(|files| files.len() >= 10))
    })?;

    // Each point is taken while the guest writes, and must have the files that were synced before.
    cluster.ctl("plan set p --for cluster --rewind 24h")?;
    let before_minute = synced_files(&mut guest)?;
    let minute = format_minute(site.next_minute(&DISKS)?);
    let before_backup = synced_files(&mut guest)?;
    cluster.ctl("backup create web")?;
    let before_power_cut = synced_files(&mut guest)?;
    ensure!(before_power_cut != before_minute, "the guest has stopped writing");
    drop(guest);
    DISKS.iter().try_for_each(|disk| cluster.wait(disk, "detached"))?;

    check_point(&site, &minute, &before_minute)?;
    check_point(&site, "latest-backup", &before_backup)?;
    for disk in DISKS {
        eventually(120, || cluster.ctl(&format!("volume delete {disk} --with-snapshots --yes")))?;
    }
    check_point(&site, "trash", &before_power_cut)?;

    let details = cluster.json("audit list --action GetFile")?.strings("records", "detail")?;
    ensure!(details.iter().any(|detail| detail.ends_with("path /srv/data")), "{details:?}");
    site.destroy()
}
