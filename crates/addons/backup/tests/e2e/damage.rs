//! Repositories that corrupt or lose objects, or are rolled back.

use super::directory::files;
use super::*;
use crate::safety::site;
use e2e::clock::Clock;
use e2e::{Host, eventually, process_memory, wait_until};
use schedule::calendar::DAY;
use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

fn flip_bit(path: &Path, offset: u64) -> Result<()> {
    let file = std::fs::File::options().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    Ok(file.write_all_at(&[byte[0] ^ 16], offset)?)
}

/// Damages one chunk in the largest pack of the repository `r`.
fn corrupt_an_object(cluster: &Cluster) -> Result<()> {
    let size = |path: &PathBuf| path.metadata().map_or(0, |metadata| metadata.len());
    let largest = site::data_objects(cluster)?.into_iter().max_by_key(size).context("there is no pack")?;
    flip_bit(&largest, size(&largest) / 2 + 4096)
}

/// Runs a verification that must find damage, and returns its report.
fn verify_damaged(cluster: &Cluster, options: &str) -> Result<String> {
    Ok(cluster.command(&format!("backup verify {options}")).outcome()?.exit_code(1)?.text())
}

fn warns(cluster: &Cluster) -> Result<bool> {
    Ok(site::warnings(cluster)?.iter().any(|code| code == "BACKUP_DAMAGED"))
}

/// Creates a volume of `mib` MiB with random data, detaches it, and returns the data.
pub fn create_filled(cluster: &Cluster, volume: &str, mib: usize, options: &str) -> Result<Vec<u8>> {
    let guest = Guest::start(cluster, "n1", volume, mib, options)?;
    guest.client.disconnect();
    cluster.wait(volume, "detached")?;
    Ok(guest.image)
}

fn erase(cluster: &Cluster, volume: &str) -> Result<()> {
    eventually(60, || cluster.ctl(&format!("volume delete {volume} --now --with-snapshots --yes"))).map(drop)
}

/// Rolls the repository back from three backups to one. `copy` copies between its states `current` and `earlier`.
pub fn a_rollback_is_an_incident(
    cluster: &Cluster,
    mut copy: impl FnMut(&str, &str) -> Result<()>,
) -> Result<()> {
    let old = create_filled(cluster, "db", 1, "")?;
    let first = back_up(cluster, "backup create db")?;
    copy("current", "earlier")?;
    site::fill(cluster, "db", &[2; CHUNK])?;
    let later = [back_up(cluster, "backup create db")?, back_up(cluster, "backup create db")?];
    ensure!(!warns(cluster)?);
    copy("earlier", "current")?;

    let report = verify_damaged(cluster, "")?;
    ensure!(later.iter().all(|id| report.contains(id)) && report.contains("vanished"), "{report}");
    ensure!(cluster.ctl("backup list db --refresh")?.matches("MISSING").count() == 2);
    ensure!(warns(cluster)?);
    ensure!(cluster.ctl("events")?.contains("has lost 2 backups of db"));
    cluster.refused("restore db latest-backup --yes", "E2825")?.mentions(&[&later[1], &first])?;
    cluster.refused("backup restore db --as copy", "E2825")?;
    site::check(cluster, "db", &[2; CHUNK])?;

    // The snapshot of the last backup must not be taken for a base that the repository still has.
    check_restore(cluster, &back_up(cluster, "backup create db")?, &[2; CHUNK])?;
    check_restore(cluster, &first, &old)?;
    ensure!(warns(cluster)?, "a new backup does not end the incident");
    cluster.ctl("backup delete --missing --yes")?;
    ensure!(!warns(cluster)?);
    cluster.ctl("backup verify").map(drop)
}

/// Replaces the directory `to` with a copy of `from`.
pub fn copy_directory(cluster: &Cluster, from: &str, to: &str) -> Result<()> {
    cluster.program("rm").args(["-rf", to]).run()?;
    cluster.program("cp").args(["-a", from, to]).run().map(drop)
}

#[test]
fn backups_that_vanish_from_a_directory_are_an_incident() -> Result<()> {
    let cluster = site::start(1)?;
    a_rollback_is_an_incident(&cluster, |from, to| {
        copy_directory(&cluster, &from.replace("current", "repo"), &to.replace("current", "repo"))
    })?;
    cluster.destroy()
}

#[test]
fn a_rollback_that_undoes_a_takeover_is_an_incident() -> Result<()> {
    let old_site = site::start(1)?;
    create_filled(&old_site, "db", 1, "")?;
    old_site.ctl("backup create db")?;
    let cluster = site::start_second(&old_site)?;
    cluster.ctl("backup restore db --as db")?;
    copy_directory(&old_site, "repo", "earlier")?;
    site::fill(&cluster, "db", &[2; CHUNK])?;
    let own = back_up(&cluster, "backup create db --take-over --yes")?;
    old_site.ctl("backup verify")?;
    copy_directory(&old_site, "earlier", "repo")?;

    // The old site has only seen the backup listed.
    for site in [&cluster, &old_site] {
        ensure!(verify_damaged(site, "")?.contains(&own) && warns(site)?);
    }
    cluster.refused("restore db latest-backup --yes", "E2825")?;
    for site in [&cluster, &old_site] {
        site.ctl("backup delete --missing --yes")?;
        site.ctl("backup verify")?;
    }
    cluster.destroy()?;
    old_site.destroy()
}

#[test]
fn one_bad_bit_costs_one_chunk() -> Result<()> {
    let cluster = site::start(1)?;
    let image = create_filled(&cluster, "shop-disk-0", 8, "")?;
    back_up(&cluster, "backup create shop")?;
    let id = back_up(&cluster, "backup create shop")?;
    erase(&cluster, "shop-disk-0")?;
    corrupt_an_object(&cluster)?;
    // Another guest's copy of the data must not be used, or a restore would reveal that it exists.
    cluster.create_volume("unrelated", "8MiB")?;
    site::fill(&cluster, "unrelated", &image)?;
    cluster.ctl("snapshot create unrelated@s")?;

    let url = cluster.path("repo").display().to_string();
    let to_file = format!("backup restore {id} --to-file raw --key-file key");
    without_cluster(&cluster, &to_file, &url)?.error_code("E2825")?.mentions(&["--skip-damaged"])?;
    let salvage = format!("{to_file} --skip-damaged --format json");
    let salvaged = without_cluster(&cluster, &salvage, &url)?.exit_code(1)?.json()?;
    assert_eq!((salvaged.list("lost")?.len(), salvaged.uint("lost/0/length_bytes")?), (1, MIB), "{salvaged}");
    let start = usize::try_from(salvaged.uint("lost/0/offset_bytes")?)?;
    let mut expected = image;
    expected[start..start + CHUNK].fill(0);
    ensure!(std::fs::read(cluster.path("raw"))? == expected);

    cluster.refused(&format!("restore shop {id} --yes"), "E2825")?.mentions(&["--skip-damaged"])?;
    ensure!(cluster.ctl("timeline shop")?.contains("damaged"));
    let restored = cluster.ctl(&format!("restore shop {id} --skip-damaged --yes"))?;
    ensure!(restored.contains("until they are overwritten"), "{restored}");
    let mut client = site::open(&cluster, "shop-disk-0")?;
    for (offset, chunk) in (0..).step_by(CHUNK).zip(expected.chunks(CHUNK)) {
        match client.read(offset as u64, CHUNK) {
            Ok(found) => ensure!(offset != start && found == chunk, "the chunk at {offset} is wrong"),
            Err(error) => ensure!(offset == start, "the chunk at {offset} is unreadable: {error}"),
        }
    }
    client.write(start as u64, &[0; CHUNK])?;
    site::compare(&mut client, &expected)?;
    client.disconnect();
    cluster.destroy()
}

#[test]
fn another_repository_supplies_a_damaged_chunk() -> Result<()> {
    let cluster = site::start(1)?;
    cluster.ctl(&format!("repository add far {}", cluster.path("far").display()))?;
    let image = create_filled(&cluster, "db", 4, "")?;
    let id = back_up(&cluster, "backup create db --repository r")?;
    back_up(&cluster, "backup create db --repository far")?;
    erase(&cluster, "db")?;
    corrupt_an_object(&cluster)?;

    cluster.refused(&format!("backup test {id} --repository r"), "E2825")?;
    cluster.ctl(&format!("backup restore {id} --repository r --as copy"))?;
    site::check(&cluster, "copy", &image)?;
    erase(&cluster, "copy")?;
    ensure!(verify_damaged(&cluster, "--repository r")?.contains("repaired"));
    ensure!(!warns(&cluster)?);
    check_file(&cluster, &cluster.path("repo").display().to_string(), &id, &image)?;
    cluster.destroy()
}

#[test]
fn the_attached_volume_supplies_a_damaged_chunk() -> Result<()> {
    let cluster = site::start(1)?;
    let guest = Guest::start(&cluster, "n1", "db", 4, "")?;
    let id = back_up(&cluster, "backup create db")?;
    cluster.ctl(&format!("snapshot delete {} --yes", cluster.snapshots("db")?[0]))?;
    corrupt_an_object(&cluster)?;

    check_restore(&cluster, &id, &guest.image)?;
    ensure!(warns(&cluster)?, "the repository is still damaged");
    cluster.ctl("restore db latest-backup --as copy")?;
    site::check(&cluster, "copy", &guest.image)?;
    ensure!(verify_damaged(&cluster, "")?.contains("repaired"));
    check_file(&cluster, &cluster.path("repo").display().to_string(), &id, &guest.image)?;
    ensure!(!warns(&cluster)? && cluster.snapshots("db")?.is_empty());
    guest.client.disconnect();
    cluster.destroy()
}

#[test]
fn the_daily_upkeep_heals_corruption_and_ends_only_the_backups_of_erased_volumes() -> Result<()> {
    let mut host = Host::shared()?;
    let clock = Clock::install(&mut host)?;
    let cluster = host.cluster(1).set("trash=30d").start()?;
    cluster.ctl("dev up --backup")?;
    let url = cluster.path("repo").display().to_string();
    add_repository(&cluster, &url)?;
    cluster.ctl("plan set p --for guest:web --backups yearly --keep-backups last=9")?;
    let image = create_filled(&cluster, "web", 8, "")?;
    let ids = [back_up(&cluster, "backup create --plan p")?, back_up(&cluster, "backup create --plan p")?];
    for volume in ["erased", "trashed"] {
        create_filled(&cluster, volume, 1, "")?;
        back_up(&cluster, &format!("backup create {volume}"))?;
    }
    erase(&cluster, "erased")?;
    eventually(60, || cluster.ctl("volume delete trashed --with-snapshots --yes"))?;
    eventually(120, || cluster.json("backup list --deleted")?.uint("volumes/0/remaining/0/erased_ms"))?;
    assert_eq!(cluster.json("backup list --deleted")?.uint("volumes/0/remaining/0/bytes")?, MIB);
    cluster.ctl("repository set r --keep-deleted 1d --yes")?;
    corrupt_an_object(&cluster)?;

    clock.set_date_offset(3 * DAY as i64);
    clock.catch_up();
    wait_until("the verification and the expiry", 200, || {
        let is_verified = cluster.json("repository show r")?.uint("verified_ms").is_ok();
        Ok(is_verified && !cluster.ctl("backup list")?.contains("erased"))
    })?;
    assert_eq!(backup_ids(&cluster, "trashed")?.len(), 1);
    ensure!(!warns(&cluster)?);
    wait_until("the report", 60, || Ok(cluster.ctl("events")?.contains("2 repaired")))?;
    ids.iter().try_for_each(|id| check_file(&cluster, &url, id, &image))?;
    let plan = cluster.ctl("plan list p")?;
    ensure!(plan.contains("reads all data within 30d") && plan.contains("per month"), "{plan}");
    cluster.ctl("backup verify")?;
    ensure!(cluster.ctl("timeline web")?.contains("verified"));
    cluster.destroy()
}

#[test]
fn huge_objects_are_damage_and_take_no_memory() -> Result<()> {
    let cluster = site::start(1)?;
    create_filled(&cluster, "db", 2, "")?;
    back_up(&cluster, "backup create db")?;
    let daemon = cluster.pids(Some("blockd-backup"))?[0];
    let before = process_memory(daemon, "VmHWM")?;

    for path in files(&cluster.path("repo"))? {
        let file = std::fs::File::options().write(true).open(&path)?;
        let size = file.metadata()?.len();
        file.set_len(600 * MIB)?;
        cluster.command("backup verify --timeout 20s").outcome()?;
        let peak = process_memory(daemon, "VmHWM")?;
        ensure!(peak < before + 100 * MIB, "{} has cost {} MiB", path.display(), (peak - before) / MIB);
        file.set_len(size)?;
    }
    cluster.destroy()
}

#[test]
fn a_backup_does_not_reveal_the_data_of_another_project() -> Result<()> {
    let cluster = site::start(1)?;
    cluster.ctl("project create lab")?;
    cluster.ctl("project create other")?;
    let document = create_filled(&cluster, "other/files", 2, "")?;
    cluster.ctl("backup create other/files")?;
    let upload_copy = |volume: &str| {
        cluster.create_volume(volume, "2MiB")?;
        site::fill(&cluster, volume, &document)?;
        cluster.json(&format!("backup create {volume}"))?.uint("backups/0/uploaded_bytes")
    };
    ensure!(upload_copy("lab/guess")? >= 2 * MIB, "the project has learned that another one has this data");
    // A prune keeps one copy of each chunk. A member must not learn whose that is.
    cluster.ctl("backup prune")?;
    ensure!(upload_copy("lab/second")? >= 2 * MIB);
    ensure!(upload_copy("outside")? < MIB, "the volumes outside projects share all data");
    cluster.destroy()
}

/// Deletes, truncates, changes or reverts one random object of the repository, and describes that.
fn damage_one(cluster: &Cluster, guest: &mut Guest) -> Result<String> {
    let repo = cluster.path("repo");
    // Without its configuration, the directory is no repository, and every command says so.
    let mut objects = Vec::from_iter(files(&repo)?.into_iter().filter(|path| path.parent() != Some(&repo)));
    objects.retain(|path| path.metadata().is_ok_and(|metadata| metadata.len() > 0));
    let path = objects.swap_remove(guest.below(objects.len()));
    let offset = guest.below(path.metadata()?.len().try_into()?) as u64;
    let action = ["delete", "truncate", "flip", "revert"][guest.below(4)];
    match action {
        "truncate" => std::fs::File::options().write(true).open(&path)?.set_len(offset)?,
        "flip" => flip_bit(&path, offset)?,
        _ => std::fs::remove_file(&path)?,
    }
    let earlier = cluster.path("earlier").join(path.strip_prefix(&repo)?);
    if action == "revert" && earlier.exists() {
        std::fs::copy(earlier, &path)?;
    }
    Ok(format!("{action} {}", path.display()))
}

/// Checks that each backup that was not deleted is listed, and restores identically unless it is marked. Returns the
/// marked ones.
fn check_listed(cluster: &Cluster, images: &Images) -> Result<BTreeSet<String>> {
    cluster.command("backup verify").outcome()?;
    let listed = cluster.json("backup list web")?;
    assert_eq!(BTreeSet::from_iter(&listed.strings("backups", "id")?), images.keys().collect());
    let mut marked = BTreeSet::new();
    for backup in listed.list("backups")? {
        let id = backup.string("id")?;
        if backup["damaged"] == true {
            marked.insert(id.to_owned());
        } else {
            // A restore to a file uses nothing but the repository.
            check_file(cluster, &cluster.path("repo").display().to_string(), id, &images[id])?;
        }
    }
    Ok(marked)
}

#[test]
#[ignore = "takes several minutes"]
fn after_random_damage_each_listed_backup_restores_or_is_marked() -> Result<()> {
    let cluster = site::start(1)?;
    let mut guest = Guest::start(&cluster, "n1", "web", 4, "")?;
    let seed = std::env::var("BLOCKD_SEED").map_or(Ok(os::wall_ms()), |seed| seed.parse())?;
    eprintln!("BLOCKD_SEED={seed}");
    guest.rng = TestRng::seed_from_u64(seed);
    let mut images = Images::new();
    let mut marks = 0;
    for round in 0..12 {
        guest.change()?;
        let id = back_up(&cluster, "backup create web")?;
        check_restore(&cluster, &id, &guest.image).context("a new backup must be complete")?;
        images.insert(id, guest.image.clone());
        if round % 4 == 0 {
            copy_directory(&cluster, "repo", "earlier")?;
        }

        if guest.below(8) == 0 {
            eprintln!("Round {round}: roll back");
            copy_directory(&cluster, "earlier", "repo")?;
            // The backups that were deleted since then have returned, and the test no longer knows their contents.
            cluster.ctl("backup list --refresh")?;
            for id in backup_ids(&cluster, "web")?.iter().filter(|id| !images.contains_key(*id)) {
                cluster.ctl(&format!("backup delete {id} --yes"))?;
            }
        }
        for _ in 0..=guest.below(3) {
            eprintln!("Round {round}: {}", damage_one(&cluster, &mut guest)?);
        }
        let marked = check_listed(&cluster, &images)?;
        marks += marked.len();

        while images.len() > 4 {
            let id = images.keys().nth(guest.below(images.len())).context("no backup")?.clone();
            cluster.ctl(&format!("backup delete {id} --yes"))?;
            images.remove(&id);
        }
        // A prune may refuse to work on a damaged repository.
        cluster.command("backup prune").outcome()?;
        ensure!(check_listed(&cluster, &images)?.is_subset(&marked), "a healthy backup was lost");
    }
    eprintln!("A backup was found marked {marks} times");
    guest.client.disconnect();
    cluster.destroy()
}
