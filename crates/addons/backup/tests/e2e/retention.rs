//! No backup is deleted in favour of one that is incomplete, or that was started by hand.

use super::*;
use crate::safety::site;
use e2e::wait_until;
use schema::rows::task_work::Work;
use schema::rows::{BackupWork, ColdState, ColdVolume};
use std::collections::BTreeSet;
use std::path::PathBuf;

fn packs(cluster: &Cluster) -> Result<BTreeSet<PathBuf>> {
    let mut objects = site::data_objects(cluster)?;
    objects.retain(|path| path.to_string_lossy().ends_with("-pack"));
    Ok(objects)
}

/// Runs a command that makes backups, and returns the ID of the last and the packs that were added.
fn back_up_to_packs(cluster: &Cluster, command: &str) -> Result<(String, Vec<PathBuf>)> {
    let before = packs(cluster)?;
    let id = back_up(cluster, command)?;
    Ok((id, packs(cluster)?.difference(&before).cloned().collect()))
}

fn remove(files: &[PathBuf]) -> Result<()> {
    ensure!(!files.is_empty(), "the backup has added no pack");
    Ok(files.iter().try_for_each(std::fs::remove_file)?)
}

fn warns(cluster: &Cluster, code: &str) -> Result<bool> {
    Ok(site::warnings(cluster)?.iter().any(|found| found == code))
}

/// Queues the task that the schedule of plan `p` would, and waits for it.
fn run_scheduled(cluster: &Cluster, volume: &str) -> Result<()> {
    let work = Work::Backup(BackupWork {
        repository: "r".into(),
        volumes: vec![volume.into()],
        policy: Some("p.r".into()),
        ..BackupWork::default()
    });
    let jobs = tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let socket = cluster.dir().join("m1/admin.sock");
        let client = client::Cluster::connect_to(&[&socket.to_string_lossy()]).await?;
        anyhow::Ok(client::backup_rows::Commit::new().submit(client.control(), &work).await?)
    })?;
    cluster.ctl(&format!("job wait j{}", jobs[0])).map(drop)
}

#[test]
fn the_next_backup_stores_again_what_the_repository_has_lost() -> Result<()> {
    let cluster = site::start(1)?;
    let mut guest = Guest::start(&cluster, "n1", "web", 3, "")?;
    cluster.ctl("plan set p --for cluster --backups yearly --keep-backups last=2")?;
    let (_, first_packs) = back_up_to_packs(&cluster, "backup create --plan p")?;
    guest.write(0, CHUNK)?;
    let (unrepairable, second_packs) = back_up_to_packs(&cluster, "backup create --plan p")?;
    remove(&[first_packs, second_packs].concat())?;
    guest.write(0, CHUNK)?;
    let metadata = backup_ids(&cluster, ".metadata")?;
    let id = back_up(&cluster, "backup create --plan p")?;
    check_restore(&cluster, &id, &guest.image)?;
    assert_eq!(backup_ids(&cluster, ".metadata")?.len(), metadata.len() + 1, "its pack was lost too");
    assert_eq!(cluster.json(&format!("backup show {unrepairable}"))?["damaged"], true);
    ensure!(warns(&cluster, "BACKUP_DAMAGED")?);

    // A snapshot that has a backup is otherwise not read again.
    guest.write(0, CHUNK)?;
    cluster.ctl("snapshot create web@s")?;
    remove(&back_up_to_packs(&cluster, "backup create web@s")?.1)?;
    check_restore(&cluster, &back_up(&cluster, "backup create web@s")?, &guest.image)?;
    guest.client.disconnect();
    cluster.destroy()
}

#[test]
fn nothing_of_a_guest_expires_while_the_newest_backup_of_one_disk_is_incomplete() -> Result<()> {
    let cluster = site::start(1)?;
    let idle = Guest::start(&cluster, "n1", "shop-disk-0", 1, "")?;
    let mut busy = Guest::start(&cluster, "n1", "shop-disk-1", 1, "")?;
    let (_, idle_packs) = back_up_to_packs(&cluster, "backup create shop-disk-0")?;
    cluster.ctl("plan set p --for cluster --backups yearly --keep-backups last=1")?;
    cluster.ctl("backup create --plan p")?;

    // The first disk loses its pack while the second is still being uploaded.
    busy.write(0, CHUNK)?;
    cluster.ctl("repository set r --bwlimit 5KB/s")?;
    let jobs = cluster.json("backup create --plan p --no-wait")?;
    wait_until("the backup of the first disk", 60, || Ok(backup_ids(&cluster, "shop-disk-0")?.len() == 3))?;
    remove(&idle_packs)?;
    cluster.ctl("repository set r --bwlimit 0")?;
    let wait = format!("job wait {}", jobs.string("jobs/1")?);
    let report = cluster.command(&wait).outcome()?.exit_code(1)?.text();
    ensure!(report.contains("is missing: no older backup expires"), "{report}");
    ensure!(warns(&cluster, "BACKUP_FAILED")? && warns(&cluster, "BACKUP_DAMAGED")?);
    cluster.refused("backup prune shop-disk-0 --keep-last 1 --yes", "E2825")?;
    assert_eq!(backup_ids(&cluster, "shop-disk-0")?.len(), 3);
    assert_eq!(backup_ids(&cluster, "shop-disk-1")?.len(), 2);

    cluster.ctl("backup create --plan p")?;
    assert_eq!(backup_ids(&cluster, "shop-disk-1")?.len(), 1);
    check_restore(&cluster, "shop-disk-0", &idle.image)?;
    ensure!(!warns(&cluster, "BACKUP_FAILED")?);
    [idle, busy].into_iter().for_each(|guest| guest.client.disconnect());
    cluster.destroy()
}

#[test]
fn an_interrupted_move_to_the_cold_tier_frees_nothing_once_its_copy_is_incomplete() -> Result<()> {
    let cluster = site::start(1)?;
    Guest::start(&cluster, "n1", "v", 1, "")?.client.disconnect();
    cluster.wait("v", "detached")?;
    let id = cluster.show("v")?.uint("id")?;
    cluster.ctl("volume move v --tier cold --yes")?;
    remove(&Vec::from_iter(packs(&cluster)?))?;
    edit_row(&cluster, &id.to_string(), |row: &mut ColdVolume| row.set_state(ColdState::Freeing))?;
    cluster.refused("volume move v --tier cold --yes", "E2825")?.mentions(&["the local data of v stays"])?;
    cluster.destroy()
}

#[test]
fn a_run_by_hand_leaves_the_scheduled_backup_and_shows_its_own_expiry() -> Result<()> {
    const DAY_MS: u64 = 86_400_000;
    let cluster = site::start(1)?;
    cluster.create_volume("v", "1MiB")?;
    cluster
        .command("plan set p --for cluster --keep-backups daily=1 --backups")
        .arg("yearly Asia/Kolkata")
        .run()?;
    let manual = back_up(&cluster, "backup create v")?;
    run_scheduled(&cluster, "v")?;
    let night = backup_ids(&cluster, "v")?.pop().context("no backup was made")?;
    ensure!(cluster.ctl("backup create --plan p")?.contains("this extra backup expires"));
    let ids = backup_ids(&cluster, "v")?;
    assert_eq!((&ids[..2], ids.len()), (&[manual.clone(), night.clone()][..], 3));

    let extra = cluster.json("backup show v")?;
    assert_eq!((&extra["policy"], &extra["extra_run"]), (&"p.r".into(), &true.into()));
    assert_eq!(extra.uint("expires_ms")?, extra.uint("taken_ms")? + DAY_MS);
    for command in ["backup list v", "backup show v", "timeline v"] {
        assert_eq!(cluster.ctl(command)?.matches("expires 2").count(), 1, "{command}");
    }
    let scheduled = cluster.json(&format!("backup show {night}"))?;
    assert_eq!(scheduled.uint("local_ms")?, scheduled.uint("taken_ms")? + 330 * 60_000);

    run_scheduled(&cluster, "v")?;
    let later = backup_ids(&cluster, "v")?;
    assert_eq!((&later[..2], later.len()), (&[manual, ids[2].clone()][..], 3));
    cluster.destroy()
}
