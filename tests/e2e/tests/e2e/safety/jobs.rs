//! Backups, recalls and standbys under wrong clocks, reused names, missing objects and restored metadata.

use super::site::{self, check, ended, fill, submit};
use crate::faults::metadata_loss::replace_all_metads;
use crate::random_bytes;
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Json, Run, wait_until};

const SIZE: usize = 1 << 20;

fn backup_ids(cluster: &Cluster, volume: &str) -> Result<Vec<String>> {
    cluster.json(&format!("backup list {volume}"))?.strings("backups", "id")
}

fn wait_for_transfer(cluster: &Cluster, job: &str) -> Result<()> {
    wait_until("the transfer", 60, || {
        Ok(cluster.json(&format!("job show {job}"))?.uint("total_bytes").is_ok_and(|total| total > 0))
    })
}

fn warns(cluster: &Cluster, code: &str) -> Result<bool> {
    Ok(site::warnings(cluster)?.iter().any(|found| found == code))
}

#[test]
#[ignore = "needs faketime"]
fn a_backup_is_overdue_after_a_day_without_a_success() -> Result<()> {
    let cluster = site::start(1)?;
    cluster.create_volume("v", "1MiB")?;
    cluster.ctl("backup create v")?;
    cluster.ctl("plan set p --for guest:v --backups hourly --keep-backups last=1 --hook freeze=missing")?;
    ensure!(!warns(&cluster, "BACKUP_OVERDUE")?);
    site::set_clocks(&cluster, "all", 1)?;
    // metad must warn by itself.
    cluster.kill("b1")?;
    wait_until("the warning", 60, || warns(&cluster, "BACKUP_OVERDUE"))?;
    ensure!(!cluster.json("plan list p")?.list("plans/0/problems")?.is_empty());
    cluster.destroy()
}

#[test]
#[ignore = "needs faketime"]
fn a_wrong_clock_neither_deletes_nor_postpones() -> Result<()> {
    let cluster = site::start(1)?;
    cluster.create_volume("v", "1MiB")?;
    cluster.ctl("snapshot create v@today")?;
    cluster.ctl("lifecycle rule set old --snapshots --age 90d --delete --yes")?;
    cluster.ctl("lifecycle rule set unused --age 90d --delete --yes")?;
    e2e::Run::run(
        cluster.command("plan set p --for guest:v --keep-backups last=50 --backups").arg("* * * * *"),
    )?;
    for daemons in ["b1", "all"] {
        site::set_clocks(&cluster, daemons, 100)?;
        cluster.ctl("backup create --plan p")?;
        ensure!(cluster.json("lifecycle run --dry-run")?.list("steps")?.is_empty());
        cluster.ctl("lifecycle run --yes")?;
        check(&cluster, "v@today", &vec![0; SIZE])?;
    }
    let before = backup_ids(&cluster, "v")?.len();
    site::set_clocks(&cluster, "all", 0)?;
    wait_until("two scheduled backups", 200, || Ok(backup_ids(&cluster, "v")?.len() > before + 1))?;
    fill(&cluster, "v", &vec![7; SIZE])?;
    cluster.ctl("backup create v")?;
    cluster.ctl("backup restore v --as newest")?;
    check(&cluster, "newest", &vec![7; SIZE])?;
    cluster.destroy()
}

#[test]
#[ignore = "takes half a minute"]
fn backups_and_standbys_follow_the_volume_and_not_its_name() -> Result<()> {
    let first = site::start(1)?;
    let second = site::start_second(&first)?;
    first.ctl("plan set p --for guest:vm-1 --for guest:vm-2 --backups yearly --keep-backups last=2")?;
    let run = |volume, byte| {
        fill(&first, volume, &vec![byte; SIZE]).and_then(|()| first.ctl("backup create --plan p"))
    };
    first.create_volume("vm-1", "1MiB")?;
    run("vm-1", 1)?;
    run("vm-1", 2)?;
    second.ctl("standby add vm-1 --interval 1s")?;

    first.ctl("volume rename vm-1 other")?;
    assert_eq!(first.json("timeline other")?.string("guest/plan")?, "p", "a rename changes no protection");
    first.ctl("backup restore other --as copy")?;
    check(&first, "copy", &vec![2; SIZE])?;
    first.ctl("volume rename other vm-2")?;
    run("vm-2", 9)?;
    // The standby pins the backup that it holds, which would outlast the retention.
    second.ctl("standby sync vm-1")?;
    first.ctl("restore vm-2 latest-backup --yes")?;
    run("vm-2", 3)?;
    let old = backup_ids(&first, "vm-2")?;
    assert_eq!((old.len(), backup_ids(&first, "vm-1")?.len()), (2, 0), "one retention covers both names");

    first.ctl("volume delete vm-2 --with-snapshots --yes")?;
    first.create_volume("vm-2", "1MiB")?;
    first.refused("restore vm-2 latest-backup --yes", "E2859")?;
    first.refused(&format!("restore vm-2 {} --yes", old[1]), "E2860")?;
    (4..7).try_for_each(|byte| run("vm-2", byte).map(drop))?;
    let all = backup_ids(&first, "")?;
    ensure!(old.iter().all(|id| all.contains(id)), "the new volume has expired the backups of the old one");
    first.refused("backup delete --volume vm-2 --yes", "E2827")?;
    wait_until("the warning", 60, || warns(&second, "STANDBY_LAGGING"))?;
    ensure!(second.ctl("standby promote vm-1 --yes")?.contains("has renamed to vm-2"));
    check(&second, "vm-1", &vec![3; SIZE])?;

    // The way back leads over an unrelated volume that has the name by now.
    second.ctl("backup create vm-1")?;
    first.create_volume("unrelated", "1MiB")?;
    fill(&first, "unrelated", &vec![8; SIZE])?;
    first.ctl("backup create unrelated")?;
    first.ctl("volume rename unrelated vm-1")?;
    check(&first, first.json("standby add vm-1 --yes")?.string("safety_snapshots/0")?, &vec![8; SIZE])?;
    second.destroy()?;
    first.destroy()
}

#[test]
#[ignore = "takes half a minute"]
fn a_volume_keeps_its_backups_if_its_recovery_is_cancelled_or_interrupted() -> Result<()> {
    let cluster = site::start(1)?;
    let data = random_bytes(8 * SIZE);
    let (good, damaged) = data.split_at(4 * SIZE);
    cluster.create_volume("v", "4MiB")?;
    fill(&cluster, "v", good)?;
    cluster.ctl("backup create v")?;
    let backups = backup_ids(&cluster, "v")?;
    cluster.ctl(&format!("backup restore {} --as w --dry-run", backups[0]))?;
    cluster.command("backup restore unknown --as w --dry-run").outcome()?.mentions(&["lists no backup"])?;
    fill(&cluster, "v", damaged)?;
    // The restore would otherwise begin at the backup's snapshot, and have nothing to download.
    cluster.ctl(&format!("snapshot delete {} --yes", cluster.snapshots("v")?[0]))?;
    cluster.ctl("repository set r --bwlimit 200KB/s")?;
    let start_recovery = || {
        let command = cluster.command("restore v latest-backup --yes").start()?;
        let job = e2e::eventually(60, || {
            let jobs = cluster.json("job list")?;
            let job =
                jobs.list("jobs")?.iter().find(|job| job["kind"] == "restore" && job["state"] == "running");
            Ok(job.with_context(|| format!("no restore is running: {jobs}"))?.string("job")?.to_owned())
        })?;
        wait_for_transfer(&cluster, &job).map(|()| (command, job))
    };

    let (command, job) = start_recovery()?;
    cluster.ctl(&format!("job cancel {job} --yes"))?;
    command.wait()?.mentions(&["the job has not changed v"])?;
    check(&cluster, "v", damaged)?;
    assert_eq!(backup_ids(&cluster, "v")?, backups);

    let (command, job) = start_recovery()?;
    drop(command);
    assert_eq!(ended(&cluster, &job)?["state"], "done");
    // The recovery outlasts its restore, and needs no client to release the volume.
    cluster.ctl("job wait")?;
    check(&cluster, "v", good)?;
    assert_eq!(backup_ids(&cluster, "v")?, backups);
    let previous = cluster.snapshots("v")?.into_iter().rfind(|name| name.starts_with("v@before-"));
    check(&cluster, &previous.context("the previous contents are gone")?, damaged)?;
    cluster.destroy()
}

#[test]
#[ignore = "takes a minute"]
fn a_recall_is_complete_or_fails() -> Result<()> {
    let cluster = site::start(1)?;
    let data = random_bytes(8 * SIZE);
    let (old, new) = data.split_at(4 * SIZE);
    cluster.create_volume("v", "4MiB")?;
    fill(&cluster, "v", old)?;
    cluster.ctl("snapshot create v@keep")?;
    cluster.ctl("backup create v@keep")?;
    let objects = Vec::from_iter(site::data_objects(&cluster)?);
    fill(&cluster, "v", new)?;
    cluster.ctl("volume move v --tier cold")?;
    cluster.ctl("volume resize v --size 6MiB")?;

    let recall = |options| ended(&cluster, &submit(&cluster, &format!("volume move --recall v {options}"))?);
    assert_eq!(site::while_missing(&cluster, &objects, || recall(""))?["state"], "failed");
    cluster.ctl("repository set r --bwlimit 200KB/s")?;
    let job = submit(&cluster, "volume move --recall v")?;
    wait_for_transfer(&cluster, &job)?;
    cluster.ctl(&format!("job cancel {job} --yes"))?;
    assert_eq!(ended(&cluster, &job)?["state"], "cancelled");
    cluster.ctl("repository set r --bwlimit 0")?;
    cluster.ctl("volume move --recall v")?;
    let grown = [new, &vec![0; 2 * SIZE]].concat();
    check(&cluster, "v@keep", old)?;
    check(&cluster, "v", &grown)?;

    cluster.ctl("volume move v --tier cold")?;
    assert_eq!(site::while_missing(&cluster, &objects, || recall("--skip-damaged"))?["state"], "done");
    check(&cluster, "v", &grown)?;
    cluster.destroy()
}

#[test]
#[ignore = "takes a minute"]
fn restored_metadata_revives_no_job_and_pauses_deletions() -> Result<()> {
    let cluster = site::start(3)?;
    for volume in ["v", "idle"] {
        cluster.create_volume(volume, "4MiB")?;
    }
    fill(&cluster, "v", &random_bytes(4 * SIZE))?;
    cluster.ctl("plan set p --for guest:v --backups yearly --keep-backups last=1")?;
    cluster.ctl("backup create --plan p")?;
    cluster.ctl("lifecycle rule set unused --pattern idle --age 1s --delete --yes")?;
    cluster.ctl("repository set r --bwlimit 100KB/s")?;
    let unfinished = submit(&cluster, "backup restore v --as half --bwlimit 10KB/s")?;
    let finished = submit(&cluster, "backup restore v --as whole")?;
    [&unfinished, &finished].iter().try_for_each(|job| wait_for_transfer(&cluster, job))?;
    cluster.ctl("cluster backup metadata")?;
    cluster.ctl("repository set r --bwlimit 0")?;
    assert_eq!(ended(&cluster, &finished)?["state"], "done");
    fill(&cluster, "whole", &vec![7; 4 * SIZE])?;

    replace_all_metads(&cluster, "m1 m2 m3", "recovery restore-metadata metadata")?;
    [&unfinished, &finished].iter().try_for_each(|job| ended(&cluster, job).map(drop))?;
    check(&cluster, "whole", &vec![7; 4 * SIZE])?;
    assert_eq!(cluster.show("half")?.string("hold/kind")?, "restoring");
    ensure!(warns(&cluster, "DELETIONS_PAUSED")?);
    cluster.ctl("backup create --plan p")?;
    cluster.ctl("lifecycle run --yes")?;
    assert_eq!((backup_ids(&cluster, "v")?.len(), cluster.volumes()?.len()), (2, 4));
    let review = cluster.json("recovery review")?.strings("items", "object")?;
    assert_eq!(review[..3], ["volume half", "plan p", "lifecycle rule unused"]);

    cluster.ctl("volume delete half --yes")?;
    cluster.ctl("recovery resume --yes")?;
    ensure!(!warns(&cluster, "DELETIONS_PAUSED")?);
    wait_until("the rule", 60, || {
        cluster.ctl("lifecycle run --yes").and_then(|_| Ok(cluster.volumes()? == ["v", "whole"]))
    })?;
    cluster.destroy()
}
