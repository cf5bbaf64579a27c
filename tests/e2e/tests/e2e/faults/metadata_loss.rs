//! All metads lose their state, which is then restored from an outdated backup or from the drives alone.
//!
//! See `docs/internals/consistency.md#metadata-loss`.

use crate::operations::certificates::give_token;
use crate::write_and_detach;
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json, Run, eventually};
use std::os::unix::fs::PermissionsExt;

const METADS: &str = "m1 m2 m3";

#[test]
fn outdated_backup_is_completed_from_the_drives() -> Result<()> {
    restore_from_backup(Host::shared()?.cluster(4).start()?, 0)
}

#[test]
#[ignore = "takes several minutes"]
fn backup_that_is_ten_thousand_commands_old_is_completed_from_the_drives() -> Result<()> {
    // Each snapshot that `age_backup` keeps takes 16 MiB.
    restore_from_backup(Host::optimized()?.cluster(4).drive_size("2GiB").start()?, 10_000)
}

#[test]
#[ignore = "takes about a minute"]
fn metadata_is_recovered_from_the_drives_alone() -> Result<()> {
    recover_from_drives(&Host::shared()?)
}

#[test]
#[ignore = "needs optimized binaries"]
fn metadata_is_recovered_from_the_drives_with_release_binaries() -> Result<()> {
    recover_from_drives(&Host::optimized()?)
}

/// Deletes the state of killed metads. The file with the listen address stays, so they keep their addresses.
pub fn wipe(cluster: &Cluster, metads: &str) -> Result<()> {
    for metad in metads.split(' ') {
        let state = cluster.dir().join(metad).join("state");
        std::fs::remove_file(state.join("metad.redb"))?;
        std::fs::remove_file(state.join("credential.pem"))?;
        std::fs::remove_dir_all(state.join("snapshots"))?;
    }
    Ok(())
}

pub fn address(cluster: &Cluster, metad: &str) -> Result<String> {
    Ok(std::fs::read_to_string(cluster.dir().join(metad).join("state/metad.addr"))?.trim().to_owned())
}

/// Kills `daemons`, which include all metads, and forms a new Raft cluster with the `recovery` command.
pub fn replace_all_metads(cluster: &Cluster, daemons: &str, recovery: &str) -> Result<()> {
    cluster.kill(daemons)?;
    wipe(cluster, METADS)?;
    cluster.start(METADS)?;
    cluster.ctl(&format!("{recovery} --yes"))?;
    join_metad(cluster, 2)?;
    join_metad(cluster, 3)
}

/// Enrolls an empty metad and makes it a voter.
pub fn join_metad(cluster: &Cluster, id: u32) -> Result<()> {
    let token = cluster.ctl("host add")?;
    let socket = cluster.dir().join(format!("m{id}/admin.sock"));
    let mut join = cluster.host().command("blockctl");
    join.arg("--endpoint").arg(socket).words(&format!("cluster join {token} --host-name m{id}")).run()?;
    cluster.ctl(&format!("cluster promote-server {id}")).map(drop)
}

/// Lets the nodes obtain certificates from a new authority.
pub fn enroll_nodes(cluster: &Cluster) -> Result<()> {
    cluster.nodes().iter().try_for_each(|node| give_token(cluster, node))
}

/// Returns the snapshots of a volume that were found on the drives, oldest first. Their names are lost, so
/// they are called `found-b<branch>-g<generation>`.
fn found_snapshots(cluster: &Cluster, volume: &str) -> Result<Vec<String>> {
    let mut snapshots = cluster.snapshots(volume)?;
    snapshots.retain(|name| name.starts_with(&format!("{volume}@found-")));
    snapshots.sort_by_key(|name| name.rsplit_once("-g").and_then(|(_, number)| number.parse::<u32>().ok()));
    Ok(snapshots)
}

/// The backup misses `commands` metad commands, a failover that left a replica stale, a snapshot and a
/// volume.
fn restore_from_backup(cluster: Cluster, commands: u64) -> Result<()> {
    let volumes = ["unchanged", "changed", "busy"];
    for volume in volumes {
        cluster.create_volume(volume, "64MiB")?;
    }
    write_and_detach(&cluster, "n1", "unchanged", "unchanged.log")?;
    cluster.ctl("snapshot create changed@old")?;
    cluster.ctl("cluster backup metadata.backup")?;
    let mode = cluster.path("metadata.backup").metadata()?.permissions().mode();
    assert_eq!(mode & 0o777, 0o600, "the backup contains the authority's key");

    let busy_logs = age_backup(&cluster, commands)?;
    let mut guest = cluster.start_load("n1", "changed", "changed.log", "--span 16MiB")?;
    cluster.kill(&cluster.remote_replica("changed")?)?;
    guest.wait_for_writes(2000)?;
    guest.stop()?;
    cluster.ctl("snapshot create changed@new")?;
    cluster.ctl("volume create new --size 64MiB")?;
    cluster.wait("new", "ready")?;
    write_and_detach(&cluster, "n1", "new", "new.log")?;

    replace_all_metads(&cluster, "all", "recovery restore-metadata metadata.backup")?;
    assert_eq!(cluster.show("changed")?["state"], "frozen", "no drive has reported its inventory yet");
    cluster.start("all")?;
    volumes.iter().try_for_each(|volume| cluster.wait(volume, "healthy"))?;
    cluster.check("n2", "unchanged", "unchanged.log")?;
    cluster.check("n2", "changed", "changed.log")?;
    cluster.verify("changed")?;

    let snapshots = cluster.snapshots("changed")?;
    assert!(snapshots.len() == 2 && snapshots.contains(&"changed@old".into()), "{snapshots:?}");
    let found = found_snapshots(&cluster, "changed")?.pop().context("the new snapshot is missing")?;
    cluster.check("n3", &found, "changed.log")?;

    assert_eq!(cluster.snapshots("busy")?.len(), busy_logs.len());
    let found = found_snapshots(&cluster, "busy")?;
    assert_eq!(found.len(), busy_logs.len());
    found.iter().zip(&busy_logs).try_for_each(|(snapshot, log)| cluster.check("n3", snapshot, log))?;
    if let Some(log) = busy_logs.last() {
        cluster.check("n2", "busy", log)?;
    }

    let orphans = cluster.json("drive list --orphans")?;
    let orphan = orphans.list("found")?.iter().find(|orphan| orphan["name"] == "new");
    let orphan = orphan.with_context(|| format!("the new volume is not an orphan: {orphans}"))?;
    cluster.ctl(&format!("recovery adopt {}", orphan.string("found")?))?;
    cluster.wait("new", "healthy")?;
    cluster.check("n3", "new", "new.log")?;

    replace_one_metad(&cluster)?;
    cluster.destroy()
}

/// Makes metad apply at least `commands` commands. In each round, a guest on the next node writes to the
/// volume `busy` and one snapshot is kept. Returns the load log of each round.
fn age_backup(cluster: &Cluster, commands: u64) -> Result<Vec<String>> {
    let applied = || cluster.json("status")?.uint("metad/applied");
    let target = applied()? + commands;
    let nodes = cluster.nodes();
    let mut logs = Vec::new();
    while applied()? < target {
        let round = logs.len() + 1;
        let log = format!("busy{round}.log");
        write_and_detach(cluster, &nodes[round % nodes.len()], "busy", &log)?;
        logs.push(log);
        cluster.ctl(&format!("snapshot create busy@round{round}"))?;
        for _ in 0..200 {
            cluster.ctl("snapshot create busy@temporary")?;
            cluster.ctl("snapshot delete busy@temporary --yes")?;
        }
    }
    Ok(logs)
}

/// Replaces one metad with an empty one, which shows that membership changes work after a restore.
fn replace_one_metad(cluster: &Cluster) -> Result<()> {
    cluster.kill("m3")?;
    wipe(cluster, "m3")?;
    cluster.ctl("cluster remove-server 3 --yes")?;
    cluster.start("m3")?;
    join_metad(cluster, 3)?;
    let status = cluster.json("status")?;
    let voters = status.list("metad/members")?.iter().filter(|member| member["voter"] == true);
    assert_eq!(voters.count(), 3, "{status}");
    Ok(())
}

/// Recovers twice: first while the nodes and a guest keep running, then after all daemons were killed.
fn recover_from_drives(host: &Host) -> Result<()> {
    let cluster = host.cluster(3).start()?;
    cluster.create_volume("attached", "64MiB")?;
    cluster.create_volume("parent", "64MiB")?;
    write_and_detach(&cluster, "n2", "parent", "snapshot.log")?;
    cluster.ctl("snapshot create parent@s")?;
    write_and_detach(&cluster, "n3", "parent", "parent.log")?;
    for clone in ["written-clone", "idle-clone"] {
        cluster.ctl(&format!("volume clone parent@s {clone}"))?;
        cluster.wait(clone, "ready")?;
    }
    write_and_detach(&cluster, "n2", "written-clone", "clone.log")?;
    let id = cluster.json("status")?.string("cluster")?.to_owned();
    let recovery = format!("recovery rebuild-metadata --cluster {id} --name dev");

    let mut guest = cluster.start_load("n1", "attached", "attached.log", "--span 16MiB")?;
    guest.wait_for_writes(2000)?;
    replace_all_metads(&cluster, METADS, &recovery)?;
    enroll_nodes(&cluster)?;
    wait_for_recovered_volumes(&cluster)?;
    guest.wait_for_writes(2000)?;
    guest.stop()?;
    check_recovered_volumes(&cluster)?;

    // Running nodes still had state in memory. This time only the drives are left.
    replace_all_metads(&cluster, "all", &format!("{recovery} --offline"))?;
    enroll_nodes(&cluster)?;
    cluster.start("all")?;
    wait_for_recovered_volumes(&cluster)?;
    check_recovered_volumes(&cluster).context("after the restart of all hosts")?;
    cluster.destroy()
}

/// The volumes of `recover_from_drives`, each with the log that describes its content.
const RECOVERED: [(&str, &str); 4] = [
    ("attached", "attached.log"),
    ("parent", "parent.log"),
    ("written-clone", "clone.log"),
    ("idle-clone", "snapshot.log"),
];

fn wait_for_recovered_volumes(cluster: &Cluster) -> Result<()> {
    eventually(60, || {
        let volumes = cluster.volumes()?;
        ensure!(
            RECOVERED.iter().all(|(name, _)| volumes.iter().any(|v| v == name)),
            "found only {volumes:?}"
        );
        Ok(())
    })?;
    RECOVERED.iter().try_for_each(|(volume, _)| cluster.wait(volume, "healthy"))
}

fn check_recovered_volumes(cluster: &Cluster) -> Result<()> {
    for (volume, log) in RECOVERED {
        cluster.verify(volume)?;
        cluster.check("n2", volume, log)?;
    }
    let found = found_snapshots(cluster, "parent")?;
    cluster.check("n2", found.first().context("the snapshot is missing")?, "snapshot.log")
}
