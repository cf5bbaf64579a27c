//! Restores and restore tests when space, time and bandwidth are short.

use super::damage::create_filled;
use super::directory::install_hook;
use super::*;
use crate::faults::metadata_loss::replace_all_metads;
use crate::safety::site;
use e2e::{Host, eventually, settled, wait_until};

/// Returns the contents of MiB `index` of a large disk. Each version has other ones.
fn chunk(index: u64, version: u64) -> Vec<u8> {
    let mut data = vec![0; CHUNK];
    TestRng::seed_from_u64(index << 8 | version).fill_bytes(&mut data);
    data
}

fn write_chunks(cluster: &Cluster, indices: impl IntoIterator<Item = u64>, version: u64) -> Result<()> {
    let mut client = site::open(cluster, "db")?;
    for index in indices {
        client.write(index * MIB, &chunk(index, version))?;
    }
    client.flush()?;
    client.disconnect();
    cluster.wait("db", "detached")
}

fn check_chunks(cluster: &Cluster, export: &str, version_of: impl Fn(u64) -> u64) -> Result<()> {
    let mut client = site::open(cluster, export)?;
    for index in 0..client.size() / MIB {
        ensure!(client.read(index * MIB, CHUNK)? == chunk(index, version_of(index)), "MiB {index} is wrong");
    }
    client.disconnect();
    cluster.wait("db", "detached")
}

fn used_bytes(cluster: &Cluster) -> Result<u64> {
    settled(|| cluster.metric("blockd_drive_used_bytes"))
}

/// Starts to restore `db` slowly, and returns the job once some data has been written.
fn begin_slow_restore(cluster: &Cluster) -> Result<String> {
    cluster.ctl("repository set r --bwlimit 1MB/s")?;
    let job = cluster.json("restore db latest-backup --yes --no-wait")?.string("job")?.to_owned();
    wait_until("the restore to write", 300, || {
        let jobs = cluster.json("job list")?;
        let has_written = |task: &serde_json::Value| {
            task["state"] == "running" && task.uint("done_bytes").is_ok_and(|bytes| bytes > 0)
        };
        Ok(jobs.list("jobs")?.iter().any(has_written))
    })?;
    Ok(job)
}

/// Restores a disk of `mib` MiB that differs from its backup in 16 chunks, and kills the backup daemons meanwhile.
fn restore_the_difference(cluster: &Cluster, mib: u64, options: &str) -> Result<()> {
    cluster.ctl("dev up --backup")?;
    cluster.ctl("key generate")?;
    add_repository(cluster, &cluster.dir().join("repo").display().to_string())?;
    cluster.create_volume("db", &format!("{mib}MiB {options}"))?;
    write_chunks(cluster, 0..mib, 0)?;
    cluster.ctl("backup create db")?;
    let is_changed = |index: u64| index % (mib / 16) == 1;
    write_chunks(cluster, (0..mib).filter(|index| is_changed(*index)), 1)?;
    // Without the snapshot of the backup, the difference must come from the repository.
    for snapshot in cluster.snapshots("db")? {
        cluster.ctl(&format!("snapshot delete {snapshot} --yes"))?;
    }
    wait_until("the snapshot's deletion", 120, || Ok(cluster.snapshots("db")?.is_empty()))?;
    let before = used_bytes(cluster)?;
    let capacity = cluster.json("df")?.uint("raw_bytes")?;
    ensure!(before * 100 >= capacity * 67, "a second copy would fit: {before} of {capacity} bytes are used");

    let job = begin_slow_restore(cluster)?;
    ensure!(read_uri(&cluster.uri("n1", "db")).is_err(), "a guest can attach a mixture");
    let daemons = cluster.nodes().join(" ").replace('n', "b");
    cluster.kill(&daemons)?;
    cluster.ctl("repository set r --bwlimit 0")?;
    cluster.start(&daemons)?;
    let previous = cluster.json(&format!("job wait {job}"))?.string("result/previous")?.to_owned();

    let jobs = cluster.json("job list")?;
    let task =
        jobs.list("jobs")?.iter().find(|job| job["kind"] == "restore").with_context(|| jobs.to_string())?;
    let downloaded =
        cluster.json(&format!("job show {}", task.string("job")?))?.uint("result/downloaded_bytes")?;
    let stored = used_bytes(cluster)?.saturating_sub(before) / cluster.nodes().len() as u64;
    eprintln!(
        "{} % full: the second attempt has downloaded {} MiB, and each copy has grown by {} MiB",
        before * 100 / capacity,
        downloaded / MIB,
        stored / MIB
    );
    // The first attempt has downloaded at most as much as the second.
    ensure!((MIB..=32 * MIB).contains(&downloaded) && stored <= 64 * MIB);
    check_chunks(cluster, "db", |_| 0)?;

    cluster.ctl(&format!("restore db {previous} --yes"))?;
    check_chunks(cluster, "db", |index| is_changed(index).into())
}

#[test]
fn a_disk_that_fills_most_of_the_cluster_is_restored_and_tested() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).drive_size("256MiB").start()?;
    restore_the_difference(&cluster, 160, "")?;

    ensure!(cluster.ctl("backup test db")?.contains("only downloaded and checked"));
    let script = format!("qemu-img convert -f raw \"$BLOCKD_URI\" {}", cluster.path("seen").display());
    install_hook(&cluster, "copy", &script)?;
    cluster.ctl("backup test db --command copy")?;
    let seen = std::fs::read(cluster.path("seen"))?;
    ensure!(seen == Vec::from_iter((0..160).flat_map(|index| chunk(index, 0))), "the hook saw other data");
    assert_eq!(cluster.volumes()?, ["db"]);
    cluster.destroy()
}

#[test]
#[ignore = "stores 16 GiB twice"]
fn a_large_disk_is_restored_at_the_cost_of_its_difference() -> Result<()> {
    for options in ["", "--encrypt"] {
        let parent = e2e::binaries::workspace_root().join("target");
        let cluster = Host::optimized()?.cluster(3).drive_size("5960MiB").stored_in(&parent).start()?;
        restore_the_difference(&cluster, 4096, options)?;
        cluster.destroy()?;
    }
    Ok(())
}

#[test]
fn a_partly_restored_disk_is_on_hold_after_the_loss_of_the_metadata() -> Result<()> {
    let cluster = site::start(1)?;
    cluster.create_volume("db", "32MiB")?;
    write_chunks(&cluster, 0..32, 0)?;
    cluster.ctl("backup create db")?;
    write_chunks(&cluster, 0..32, 1)?;
    for snapshot in cluster.snapshots("db")? {
        cluster.ctl(&format!("snapshot delete {snapshot} --yes"))?;
    }
    cluster.ctl("cluster backup metadata")?;

    begin_slow_restore(&cluster)?;
    replace_all_metads(&cluster, "m1 m2 m3", "recovery restore-metadata metadata")?;
    let is_listed = || Ok(cluster.ctl("recovery review")?.contains("--release db"));
    wait_until("the drives to report the unfinished restore", 120, is_listed)?;
    ensure!(site::open(&cluster, "db").is_err(), "a guest has opened the mixture");

    cluster.ctl("recovery resume --release db --yes")?;
    cluster.ctl("restore db latest-backup --yes")?;
    check_chunks(&cluster, "db", |_| 0)?;

    // The drives learn that a restore has ended, so the next loss leaves the disk usable.
    replace_all_metads(&cluster, "m1 m2 m3", "recovery restore-metadata metadata")?;
    eventually(120, || {
        // The restore has rolled the disk back, which this metadata does not know.
        let orphans = cluster.json("drive list --orphans")?;
        for orphan in orphans.strings("found", "found")? {
            cluster.ctl(&format!("recovery adopt {orphan}"))?;
        }
        ensure!(cluster.show("db")?["state"] == "healthy", "{orphans}");
        Ok(())
    })?;
    check_chunks(&cluster, "db", |_| 0)?;
    cluster.destroy()
}

#[test]
fn a_grown_disk_keeps_its_size_if_a_second_copy_does_not_fit() -> Result<()> {
    let cluster = site::start(1)?;
    cluster.create_volume("db", "144MiB")?;
    write_chunks(&cluster, 0..144, 0)?;
    cluster.ctl("backup create db")?;
    cluster.ctl("volume resize db --size +8MiB --wait")?;
    write_chunks(&cluster, 140..152, 1)?;
    for snapshot in cluster.snapshots("db")? {
        cluster.ctl(&format!("snapshot delete {snapshot} --yes"))?;
    }
    used_bytes(&cluster)?;

    let restored = cluster.ctl("restore db latest-backup --yes")?;
    ensure!(restored.contains("keeps its size of 152 MiB"), "{restored}");
    let mut expected = Vec::from_iter((0..144).flat_map(|index| chunk(index, 0)));
    expected.resize(152 * CHUNK, 0);
    site::check(&cluster, "db", &expected)?;
    cluster.destroy()
}

#[test]
fn a_cancelled_restore_leaves_the_disk_as_it_was() -> Result<()> {
    let cluster = site::start(1)?;
    cluster.create_volume("db", "32MiB")?;
    write_chunks(&cluster, 0..32, 0)?;
    cluster.ctl("backup create db")?;
    write_chunks(&cluster, 0..32, 1)?;
    for snapshot in cluster.snapshots("db")? {
        cluster.ctl(&format!("snapshot delete {snapshot} --yes"))?;
    }

    let job = begin_slow_restore(&cluster)?;
    cluster.ctl(&format!("job cancel {job}"))?;
    assert_eq!(site::ended(&cluster, &job)?["state"], "cancelled");
    check_chunks(&cluster, "db", |_| 1)?;
    cluster.destroy()
}

#[test]
fn a_restore_that_does_not_fit_is_undone_and_one_that_fits_leaves_no_layer() -> Result<()> {
    let cluster = site::start(1)?;
    let delete_snapshots = || {
        for snapshot in cluster.snapshots("db")? {
            cluster.ctl(&format!("snapshot delete {snapshot} --yes"))?;
        }
        wait_until("the snapshots' space", 120, || Ok(cluster.used_bytes()? <= 141 * MIB))
    };
    cluster.create_volume("db", "140MiB")?;
    write_chunks(&cluster, 0..140, 0)?;
    cluster.ctl("backup create db")?;
    write_chunks(&cluster, [7], 1)?;
    eventually(60, || cluster.show("db")?.uint("used_bytes"))?;
    cluster.ctl("restore db latest-backup --yes")?;
    check_chunks(&cluster, "db", |_| 0)?;
    delete_snapshots()?;
    // A hidden layer would keep the old blocks, and this would run out of space.
    write_chunks(&cluster, 0..140, 2)?;

    cluster.command("restore db latest-backup --yes").outcome()?.mentions(&["space"])?;
    check_chunks(&cluster, "db", |_| 2)?;
    wait_until("the space of the mixture", 120, || Ok(cluster.used_bytes()? <= 141 * MIB))?;
    cluster.destroy()
}

#[test]
fn a_project_at_its_quota_restores_its_volume() -> Result<()> {
    let cluster = site::start(1)?;
    cluster.ctl("project create lab quota=8MiB")?;
    let image = create_filled(&cluster, "lab/db", 8, "")?;
    cluster.ctl("backup create lab/db")?;
    for round in 0..3 {
        site::fill(&cluster, "lab/db", &[round; CHUNK])?;
        cluster.ctl("restore lab/db latest-backup --yes")?;
        site::check(&cluster, "lab/db", &image)?;
    }
    // The next backup must not take the restore for a reason to skip the changes that came before it.
    site::fill(&cluster, "lab/db", &[9; CHUNK])?;
    cluster.ctl("backup create lab/db")?;
    cluster.ctl(&format!("restore lab/db {} --yes", backup_ids(&cluster, "lab/db")?[0]))?;
    check_restore(&cluster, &back_up(&cluster, "backup create lab/db")?, &image)?;
    cluster.destroy()
}

#[test]
#[ignore = "takes about a minute"]
fn compressed_data_fits_back_into_the_cluster_that_held_it() -> Result<()> {
    const SIZE_MIB: u64 = 280;
    let compressible = |index: u64| {
        let mut data = chunk(index, 0);
        data.chunks_mut(4096).for_each(|block| block[1024..].fill(b't'));
        data
    };
    let cluster = Host::shared()?.cluster(1).drive_size("256MiB").set("settle_time=1s").start()?;
    cluster.ctl("dev up --backup")?;
    add_repository(&cluster, &cluster.path("repo").display().to_string())?;
    cluster.create_volume("db", &format!("{SIZE_MIB}MiB --set compression=on"))?;
    let mut client = site::open(&cluster, "db")?;
    for index in 0..SIZE_MIB {
        // The write fails until enough of the earlier ones have been compressed.
        eventually(120, || Ok(client.write(index * MIB, &compressible(index))?))?;
    }
    client.flush()?;
    client.disconnect();
    wait_until("the compression", 120, || Ok(used_bytes(&cluster)? < 128 * MIB))?;
    cluster.ctl("backup create db")?;
    eventually(60, || cluster.ctl("volume delete db --now --with-snapshots --yes"))?;
    wait_until("the erasure", 120, || Ok(cluster.used_bytes()? < 16 * MIB))?;

    cluster.ctl("restore db latest-backup --yes")?;
    site::check(&cluster, "db", &Vec::from_iter((0..SIZE_MIB).flat_map(compressible)))?;
    cluster.destroy()
}
