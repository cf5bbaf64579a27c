//! Disaster recovery between two clusters.

use super::directory::wait_for_progress;
use super::*;
use e2e::{Host, eventually};

/// Starts a cluster that uses the repository of `first`.
fn second_site(first: &Cluster, nodes: u32) -> Result<Cluster> {
    let cluster = first.host().cluster(nodes).start()?;
    cluster.ctl("dev up --backup")?;
    let url = first.path("repo");
    let key = first.path("key");
    cluster.ctl(&format!("repository add r {} --key-file {}", url.display(), key.display()))?;
    Ok(cluster)
}

fn read(cluster: &Cluster, export: &str) -> Result<Vec<u8>> {
    read_uri(&cluster.uri("n1", export))
}

/// Runs the plan. Returns the IDs of the backups of `db` and `db-wal`, and the contents of their snapshots.
fn ship(cluster: &Cluster) -> Result<(Vec<String>, [Vec<u8>; 2])> {
    let made = cluster.json("backup create --plan p")?;
    let mut backups = made.list("backups")?.to_vec();
    backups.retain(|backup| backup["policy"] == "p.r");
    let snapshot = backups.first().context("no backup")?.string("snapshot")?;
    let ids = backups.iter().map(|backup| Ok(backup.string("id")?.to_owned())).collect::<Result<_>>()?;
    Ok((ids, [read(cluster, &format!("db@{snapshot}"))?, read(cluster, &format!("db-wal@{snapshot}"))?]))
}

fn wait_for_standbys(cluster: &Cluster, ids: &[String]) -> Result<()> {
    eventually(90, || {
        let listing = cluster.json("standby list")?;
        ensure!(listing.strings("standbys", "backup")? == ids, "{listing}");
        Ok(())
    })
}

fn overwrite(cluster: &Cluster, volume: &str, byte: u8) -> Result<Vec<u8>> {
    let mut client = Client::connect(&cluster.uri("n1", volume).parse()?, Settings::default())?;
    client.write(5 * MIB, &[byte; 8192])?;
    client.flush()?;
    let image = client.read(0, client.size().try_into()?)?;
    client.disconnect();
    cluster.wait(volume, "detached").map(|()| image)
}

#[test]
fn scattered_changes_of_an_encrypted_volume_reach_the_repository_and_a_standby_as_patches() -> Result<()> {
    let first = Host::shared()?.cluster(1).start()?;
    first.ctl("dev up --backup")?;
    first.ctl("key generate")?;
    add_repository(&first, &first.path("repo").display().to_string())?;
    let second = second_site(&first, 1)?;
    second.ctl("key generate")?;
    let mut db = Guest::start(&first, "n1", "db", 16, "--copies 1 --encrypt")?;
    // Most of the volume then has no changes.
    first.ctl("volume resize db --size 8GiB")?;
    first.wait("db", "ready")?;
    first.ctl("backup create db")?;
    second.ctl("standby add db --interval 1s")?;
    for round in 0..2 {
        (0..16).try_for_each(|chunk| db.write(chunk * CHUNK + round * 81920, 8192))?;
        let hole = CHUNK / 2 + round * 4096;
        db.client.call(nbd::client::Command::Trim { offset: hole as u64, len: 4096, fua: true })?;
        db.image[hole..hole + 4096].fill(0);
        let made = first.json("backup create db")?;
        ensure!(made.uint("backups/0/uploaded_bytes")? < MIB / 2, "{made}");
        wait_for_standbys(&second, &made.strings("backups", "id")?)?;
    }
    first.ctl("backup prune db --keep-last 1 --yes")?;
    first.ctl("backup verify db")?;
    first.ctl("backup restore db --as restored")?;
    second.ctl("standby promote db --yes")?;
    for uri in [first.uri("n1", "restored"), first.ctl("backup show --uri db")?, second.uri("n1", "db")] {
        let mut client = Client::connect(&uri.trim().parse()?, Settings::default())?;
        ensure!(client.read(0, db.image.len())? == db.image, "{uri} has other data");
        client.disconnect();
    }
    db.client.disconnect();
    second.destroy()?;
    first.destroy()
}

#[test]
#[ignore = "takes two minutes"]
fn a_standby_holds_the_last_shipped_snapshot_and_the_way_back_is_incremental() -> Result<()> {
    let first = Host::shared()?.cluster(3).start()?;
    first.ctl("dev up --backup")?;
    add_repository(&first, &first.path("repo").display().to_string())?;
    let second = second_site(&first, 3)?;
    second.ctl("standby add db* --interval 1s")?;
    let mut db = Guest::start(&first, "n1", "db", 16, "")?;
    first.create_volume("db-wal", "16MiB")?;
    let mut load = first.start_load("n2", "db-wal", "wal.log", "--depth 1")?;
    for disk in ["db", "db-wal"] {
        first.ctl(&format!("volume label {disk} guest=shop"))?;
    }
    first.ctl("plan set p --for guest:shop --backups yearly --keep-backups last=1")?;
    for _ in 0..2 {
        db.change()?;
        wait_for_standbys(&second, &ship(&first)?.0)?;
    }
    ensure!(read(&second, "db").is_err(), "a standby can be attached");
    first.refused("standby add db-wal --yes", "E2851")?;
    an_interrupted_update_is_undone(&first, &second)?;

    // The last complete group reaches only the repository, and of the next one only the first member does.
    second.kill("b1 b2 b3")?;
    db.change()?;
    let (_, shipped) = ship(&first)?;
    first.ctl("plan delete p --yes")?;
    db.write(0, 4096)?;
    load.wait_for_writes(3000)?;
    let known = backup_ids(&first, "db")?;
    first.ctl("backup create db db-wal --group --bwlimit 300KB/s --no-wait")?;
    e2e::wait_until("the first member", 90, || Ok(backup_ids(&first, "db")? != known))?;
    db.change()?;
    first.kill("all")?;
    load.expect_disconnect()?;
    second.start("b1 b2 b3")?;
    second.ctl("standby promote --all --yes")?;
    ensure!([read(&second, "db")?, read(&second, "db-wal")?] == shipped, "the promoted volumes differ");

    fail_back(&first, &second, &db.image)?;
    second.destroy()?;
    let image = read(&first, "db")?;
    let rebuilt = second_site(&first, 1)?;
    rebuilt.ctl("standby add db")?;
    rebuilt.ctl("standby promote db --yes")?;
    ensure!(read(&rebuilt, "db")? == image, "the rebuilt cluster has other data");
    rebuilt.destroy()?;
    first.destroy()
}

/// Promotes a standby in the middle of an update, while the repository is unreachable.
fn an_interrupted_update_is_undone(first: &Cluster, second: &Cluster) -> Result<()> {
    let mut web = Guest::start(first, "n1", "web", 24, "")?;
    let complete = web.image.clone();
    first.ctl("backup create web")?;
    second.ctl("standby add web")?;
    second.ctl("repository set r --bwlimit 1MB/s")?;
    web.write(0, 24 * CHUNK)?;
    first.ctl("backup create web")?;
    let job = eventually(60, || {
        let jobs = second.json("job list")?;
        let is_update =
            |job: &&serde_json::Value| job["target"] == "standby web" && job["state"] == "running";
        Ok(jobs.list("jobs")?.iter().find(is_update).context("no update")?.string("job")?.to_owned())
    })?;
    wait_for_progress(second, &job)?;
    std::fs::rename(first.path("repo"), first.path("away"))?;
    second.ctl("standby promote web --offline --yes")?;
    ensure!(read(second, "web")? == complete, "a part of the update has remained");
    std::fs::rename(first.path("away"), first.path("repo"))?;
    second.ctl("repository set r --bwlimit 0")?;
    web.client.disconnect();
    second.ctl("backup create web --take-over --yes").map(drop)
}

/// Returns `db` to the first cluster, in which it has the contents `diverged`.
fn fail_back(first: &Cluster, second: &Cluster, diverged: &[u8]) -> Result<()> {
    second.wait("db", "detached")?;
    overwrite(second, "db", 1)?;
    // A standby follows only the backups that have all disks of the guest.
    ensure!(second.json("backup create shop")?.uint("backups/0/read_bytes")? <= MIB);
    second.ctl("backup prune db --keep-last 1 --yes")?;
    first.start("all")?;
    first.wait("db", "healthy")?;
    // This also closes the volume. Otherwise the node would remember this process as a guest that expects these contents.
    ensure!(read(first, "db")? == diverged, "the first cluster has lost writes");
    first.wait("db", "detached")?;
    refuses_as_former_owner(first, "backup create db")?;
    let added = first.json("standby add db --yes")?;
    ensure!(added.uint("standbys/0/downloaded_bytes")? < 3 * MIB, "{added}");
    ensure!(read(first, added.string("safety_snapshots/0")?)? == diverged, "the divergent writes are lost");

    let image = overwrite(second, "db", 2)?;
    second.ctl("backup create shop")?;
    first.ctl("standby promote db --yes")?;
    ensure!(read(first, "db")? == image, "the volume has come back with other data");
    refuses_as_former_owner(second, "backup create db")?;
    first.wait("db", "detached")?;
    overwrite(first, "db", 3)?;
    ensure!(first.json("backup create shop")?.uint("backups/0/read_bytes")? <= MIB);
    Ok(())
}
