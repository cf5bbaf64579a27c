//! The cost of a download for the repository and the cluster leader.

use super::linux::Linux;
use super::site::Site;
use crate::{MIB, TestRng, random_bytes};
use anyhow::{Result, ensure};
use e2e::{Json, Run, io_counter, process_memory};
use rand::{Rng, SeedableRng};
use std::fmt::Write;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

#[test]
#[ignore = "needs libguestfs"]
fn a_small_file_from_a_backup_of_100_gib_downloads_at_most_100_mib() -> Result<()> {
    let site = Site::start()?;
    let cluster = &site.cluster;
    let wanted = random_bytes(50_000);
    fs::create_dir_all(cluster.path("files/etc"))?;
    fs::write(cluster.path("files/etc/app.conf"), &wanted)?;

    // The repository can neither compress nor deduplicate these files.
    let mut ballast = vec![0; 4 << 20];
    for number in 0..100 {
        TestRng::seed_from_u64(100 + number).fill_bytes(&mut ballast);
        fs::write(cluster.path(&format!("files/ballast-{number}")), &ballast)?;
    }
    site.import_ext4("100G")?;
    let made = cluster.json("backup create v")?;
    let stored = made.uint("backups/0/uploaded_bytes")?;
    ensure!(stored >= 400 * MIB, "the backup has only {stored} bytes");

    // A new backup daemon has nothing in its caches.
    cluster.signal("b1", "TERM")?;
    cluster.start("b1")?;
    let backup_daemon = u32::try_from(cluster.pid("b1")?)?;
    let before = io_counter(backup_daemon, "rchar")?;
    ensure!(site.get("v", made.string("backups/0/id")?, "/etc/app.conf")? == wanted, "the file differs");
    let downloaded = io_counter(backup_daemon, "rchar")? - before;

    println!("downloaded {} MiB of a backup of 100 GiB with {} MiB of data", downloaded / MIB, stored / MIB);
    ensure!(downloaded >= wanted.len() as u64, "the counter misses the reads of the repository");
    ensure!(downloaded <= 100 * MIB, "{downloaded} bytes were downloaded");
    site.destroy()
}

#[test]
#[ignore = "needs libguestfs, and takes several minutes"]
fn a_large_file_and_a_large_folder_do_not_burden_the_leader() -> Result<()> {
    const FILE_SIZE: u64 = 2 << 30;
    const ENTRIES: usize = 100_000;
    const MARKER_SIZE: u64 = 16;
    let site = Site::start()?;
    let cluster = &site.cluster;
    cluster.create_volume("v", "256MiB --copies 1")?;

    let mut script = format!(
        "mkfs.ext4 -q -N 120000 $DISK0; mount $DISK0 /sysroot; mkdir /sysroot/many; cd /sysroot/many\n\
         seq -f entry-%06.0f {ENTRIES} | xargs touch\n"
    );
    // The file is sparse. Markers with their own offsets reveal a part that is lost, repeated or out of order.
    let expected = File::create(cluster.path("expected"))?;
    for offset in (0..FILE_SIZE).step_by(50_000_017).chain([FILE_SIZE - MARKER_SIZE]) {
        let marker = format!("{offset:016}");
        expected.write_all_at(marker.as_bytes(), offset)?;
        writeln!(script, "printf {marker} | dd of=../large seek={offset} oflag=seek_bytes status=none")?;
    }
    script.push_str("cd /; umount /sysroot");
    Linux::start(cluster, &["v"])?.run(&script)?;
    cluster.wait("v", "detached")?;
    cluster.ctl("snapshot create v@s")?;

    let term = site.api.raft_term()?;
    let mut metads = Vec::new();
    for pid in cluster.pids(Some("metad"))? {
        // This resets the peak of the resident memory.
        fs::write(format!("/proc/{pid}/clear_refs"), "5")?;
        metads.push((pid, process_memory(pid, "VmRSS")?));
    }

    let listing = site.api.list("v", "@s", "/many")?;
    let names = (1..=ENTRIES).map(|number| format!("entry-{number:06}"));
    ensure!(listing.entries.len() == ENTRIES, "{} entries are listed", listing.entries.len());
    ensure!(listing.entries.into_iter().map(|entry| entry.name).eq(names), "the names differ");
    site.try_get("v", "@s", "/large")?.success()?;
    cluster.program("cmp").words("expected download").run()?;

    for (pid, before) in metads {
        let growth = process_memory(pid, "VmHWM")?.saturating_sub(before);
        println!("the memory of the metad {pid} has grown by at most {} KiB", growth >> 10);
        ensure!(growth < 32 * MIB, "the memory of a metad has grown by {growth} bytes");
    }
    ensure!(site.api.raft_term()? == term, "the metads have held an election");
    site.destroy()
}
