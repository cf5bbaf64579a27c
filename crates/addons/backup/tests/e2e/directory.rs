//! Backups to a directory, with one cluster.

use super::*;
use e2e::{Host, eventually, wait_until};
use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

#[test]
fn a_link_in_a_repository_does_not_lead_a_prune_to_the_files_of_the_host() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.ctl("dev up --backup")?;
    add_repository(&cluster, &cluster.path("repo").display().to_string())?;
    std::fs::create_dir(cluster.path("etc"))?;
    std::fs::write(cluster.path("etc/passwd"), "root")?;
    std::os::unix::fs::symlink(cluster.path("etc"), cluster.path("repo/waits"))?;
    cluster.refused("backup prune", "E2823")?.mentions(&["waits", "symbolic link"])?;
    ensure!(cluster.path("etc/passwd").exists(), "the prune has deleted a file of the host");

    std::fs::remove_file(cluster.path("repo/waits"))?;
    cluster.ctl("backup prune")?;
    cluster.destroy()
}

#[test]
#[ignore = "takes about two minutes"]
fn backups_restore_exactly_and_their_damage_is_found() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    let url = cluster.path("repo").display().to_string();
    cluster.refused(&format!("repository add r {url}"), "E2835")?;
    cluster.ctl("dev up --backup")?;
    add_repository(&cluster, &url)?;
    std::fs::write(cluster.path("wrong"), format!("blockd-key-{}", "0".repeat(64)))?;
    cluster
        .refused(&format!("repository add again {url} --key-file wrong"), "E2822")?
        .mentions(&["wrong key"])?;
    assert_eq!(cluster.json("repository list")?.strings("repositories", "name")?, ["r"]);

    let mut guest = Guest::start(&cluster, "n2", "web", 6, "")?;
    let images = twenty_backups(&cluster, &mut guest)?;
    one_percent_costs_under_three(&cluster, 100)?;
    a_restore_is_held_and_survives_its_daemon(&cluster)?;
    a_plan_runs_its_hooks_and_drills(&cluster)?;
    a_drill_spares_a_volume_that_has_taken_its_name(&cluster)?;
    damage_is_found_and_repaired(&cluster, &mut guest)?;
    guest.client.disconnect();

    super::kit::with_passphrase(&cluster, "kit save kit")?.success()?;
    cluster.ctl("dev down")?;
    let (id, image) = images.first_key_value().context("no backup")?;
    check_file(&cluster, &url, id, image)?;
    without_cluster(&cluster, "backup list --key-file wrong", &url)?.error_code("E2822")?;
    ensure!(
        without_cluster(&cluster, "backup list web --key-file key", &url)?.success()?.text().contains(id)
    );
    without_cluster(&cluster, "backup verify web --key-file key", &url)?.success()?;
    super::kit::with_passphrase(&cluster, "backup restore .metadata --to-file meta --kit kit")?.success()?;
    // The command checks the file before it asks for confirmation.
    cluster.refused("recovery restore-metadata meta", "E1921")?;
    cluster.destroy()
}

#[test]
fn an_operator_backs_up_and_restores_only_the_volumes_of_its_project() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).set("trash=1d").start()?;
    cluster.ctl("dev up --backup")?;
    add_repository(&cluster, &cluster.path("repo").display().to_string())?;
    cluster.ctl("project create lab")?;
    let mut foreign = Vec::new();
    for name in ["secret", "lab/db"] {
        cluster.create_volume(name, "1MiB")?;
        foreign.push(back_up(&cluster, &format!("backup create {name}"))?);
    }
    // The new project and its volume have only their names in common with the old ones.
    eventually(60, || cluster.ctl("volume delete lab/db --now --yes"))?;
    cluster.ctl("project delete lab --yes")?;
    cluster.ctl("project create lab")?;
    cluster.ctl("user create bob --role operator --project lab --output bob")?;
    cluster.ctl("user create ann --role operator --output ann")?;
    let run = |user: &str, args: &str| {
        cluster
            .host()
            .command("blockctl")
            .arg("--config")
            .arg(cluster.path(&format!("{user}/blockctl.toml")))
            .words(args)
            .outcome()
    };
    let json = |args: &str| run("bob", &format!("--yes --format json {args}"))?.success()?.json();
    let guest = Guest::start(&cluster, "n1", "lab/db", 1, "--set iops=54321")?;
    let own = json("backup create lab/db")?.strings("backups", "id")?;
    guest.client.disconnect();
    eventually(60, || json("volume delete lab/db"))?;
    assert_eq!(json("backup list")?.strings("backups", "id")?, own);
    cluster.ctl("project set lab class=standard")?;
    json("backup restore lab/db --as lab/again")?;
    let properties = cluster.ctl("volume show --properties lab/again")?;
    ensure!(
        properties.contains("standard") && !properties.contains("54321"),
        "the old limits are back: {properties}"
    );
    run("bob", "backup create lab/again@missing --no-wait")?.error_code("E1007")?;
    ensure!(read_uri(&cluster.uri("n1", "lab/again"))? == guest.image);

    for id in &foreign {
        run("bob", &format!("backup restore {id} --as lab/stolen"))?
            .exit_code(errors::exit::NOT_FOUND.into())?;
    }
    for (user, command) in [
        ("bob", "backup create secret"),
        ("bob", "backup restore lab/db --as outside"),
        ("bob", "backup restore lab/db --to-file image"),
        ("ann", "backup restore lab/db --as outside"),
        ("ann", "backup restore secret --as lab/stolen"),
    ] {
        run(user, command)?.exit_code(errors::exit::PERMISSION.into())?;
    }
    cluster.ctl("backup restore secret --as lab/gift")?;
    ensure!(!json("job list")?.to_string().contains("secret"));
    cluster.destroy()
}

/// Waits until a job is running and has made progress, and returns the backup daemon that runs it.
pub fn wait_for_progress(cluster: &Cluster, job: &str) -> Result<String> {
    eventually(60, || {
        let shown = cluster.json(&format!("job show {job}"))?;
        ensure!(shown["state"] == "running" && shown.uint("total_bytes")? > 0, "{shown}");
        Ok(shown.string("node")?.replace('n', "b"))
    })
}

fn a_restore_is_held_and_survives_its_daemon(cluster: &Cluster) -> Result<()> {
    cluster.ctl("key generate")?;
    let guest = Guest::start(cluster, "n1", "db", 2, "--encrypt --set iops=5000 --label app=db")?;
    cluster.ctl("backup create db")?;
    // At this rate, the restore never ends.
    cluster.ctl("repository set r --bwlimit 1KB/s")?;
    let start = |name: &str| cluster.json(&format!("backup restore db --as {name} --size 3MiB --no-wait"));
    let kept = start("copy")?;
    let cancelled = start("unwanted")?;
    let kept = kept.string("jobs/0")?;
    let cancelled = cancelled.string("jobs/0")?;
    let daemon = wait_for_progress(cluster, kept)?;
    wait_for_progress(cluster, cancelled)?;
    ensure!(read_uri(&cluster.uri("n1", "copy")).is_err(), "an incomplete volume was attached");
    cluster.refused("backup delete --volume db --yes", "E2827")?;
    cluster.ctl(&format!("job cancel {cancelled}"))?;
    cluster.kill(&daemon)?;
    cluster.ctl("repository set r --bwlimit 0")?;
    cluster.start(&daemon)?;
    ensure!(cluster.json(&format!("job wait {kept}"))?.uint("attempts")? >= 2);
    cluster.command(&format!("job wait {cancelled}")).outcome()?.exit_code(1)?;
    ensure!(!cluster.volumes()?.contains(&"unwanted".into()), "the incomplete volume was not erased");

    ensure!(read_uri(&cluster.uri("n3", "copy"))? == [guest.image, vec![0; CHUNK]].concat());
    let original = cluster.show("db")?;
    let copy = cluster.show("copy")?;
    assert_eq!((&copy["labels"], &copy["encrypted"]), (&original["labels"], &true.into()), "{copy}");
    ensure!(cluster.ctl("volume show --properties copy")?.contains("5000"), "a property was lost");
    guest.client.disconnect();
    Ok(())
}

pub fn install_hook(cluster: &Cluster, name: &str, script: &str) -> Result<()> {
    let dir = cluster.dir().join("hooks");
    let mode = std::fs::Permissions::from_mode(0o755);
    std::fs::create_dir_all(&dir)?;
    std::fs::set_permissions(&dir, mode.clone())?;
    std::fs::write(dir.join(name), format!("#!/bin/sh\n{script}\n"))?;
    Ok(std::fs::set_permissions(dir.join(name), mode)?)
}

/// Sets a plan whose daily backups and drills are first due in about a minute.
fn set_plan_that_runs_soon(cluster: &Cluster, arguments: &str) -> Result<()> {
    wait_until("a plan that has not missed its minute", 120, || {
        let minute = (os::wall_ms() + 10_000) / 60_000 + 1;
        let times = format!("{} {} * * *", minute % 60, minute / 60 % 24);
        let mut set = cluster.command(&format!("plan set {arguments}"));
        set.args(["--backups", &times, "--test-restore", &times]).run()?;
        Ok(os::wall_ms() < minute * 60_000)
    })
}

/// Uses the volumes `db` and `copy`, and `web`, which is attached on n2.
fn a_plan_runs_its_hooks_and_drills(cluster: &Cluster) -> Result<()> {
    let log = cluster.path("hooks.log");
    install_hook(cluster, "log", &format!("echo \"$@\" $BLOCKD_SOURCE_VOLUME >> {}", log.display()))?;
    cluster
        .ctl("plan set local --for guest:web --backups daily --keep-backups daily=30 --hook freeze=log")?;
    let jobs = cluster.json("backup create --plan local --no-wait")?;
    assert_eq!(cluster.json(&format!("job wait {}", jobs.string("jobs/1")?))?["node"], "n2");
    cluster.ctl("plan delete local --yes")?;
    std::fs::remove_file(&log)?;

    for disk in ["db", "copy"] {
        cluster.ctl(&format!("volume label {disk} guest=shop"))?;
    }
    let options = "--hook freeze=log --hook thaw=log --hook test=log";
    set_plan_that_runs_soon(cluster, &format!("db --for guest:shop --keep-backups last=5 {options}"))?;
    cluster.refused("repository remove r --yes", "E2836")?;
    wait_until("the scheduled backups and restore tests have ended", 200, || {
        let listed = cluster.json("backup list")?;
        let backups = listed.list("backups")?.iter().filter(|backup| backup["policy"] == "db.r").count();
        let calls = std::fs::read_to_string(&log).unwrap_or_default();
        let drills = calls.lines().filter(|line| line.starts_with("restore-test-")).count();
        let jobs = cluster.json("job list")?.strings("jobs", "state")?;
        Ok(backups >= 2 && drills >= 2 && !jobs.iter().any(|state| state == "running" || state == "queued"))
    })?;
    let log = std::fs::read_to_string(log)?;
    let (drills, hooks): (Vec<_>, Vec<_>) = log.lines().partition(|line| line.starts_with("restore-test-"));
    assert_eq!(hooks, ["freeze copy db", "thaw copy db"], "the group is backed up once");
    assert_eq!(
        BTreeSet::from_iter(drills.iter().filter_map(|line| line.split(' ').nth(1))),
        ["copy", "db"].into()
    );
    ensure!(
        !cluster.volumes()?.iter().any(|name| name.starts_with("restore-test-")),
        "a scratch volume remains"
    );
    ensure!(cluster.json("backup show db")?["drill"]["failure"].is_null());
    cluster.ctl("plan delete db --yes").map(drop)
}

fn a_drill_spares_a_volume_that_has_taken_its_name(cluster: &Cluster) -> Result<()> {
    let file = cluster.path("scratch-name");
    let script = format!("echo \"$1\" > {0}; while [ -e {0} ]; do sleep 0.1; done", file.display());
    install_hook(cluster, "pause", &script)?;
    let job = cluster.json("backup test db --command pause --no-wait")?;
    let name = eventually(120, || {
        let line = std::fs::read_to_string(&file)?;
        Ok(line.strip_suffix('\n').context("the hook is still writing")?.to_owned())
    })?;
    let erase = format!("volume delete {name} --now --yes");
    eventually(60, || cluster.ctl(&erase))?;
    cluster.create_volume(&name, "4MiB")?;
    std::fs::remove_file(&file)?;
    cluster.ctl(&format!("job wait {}", job.string("jobs/0")?))?;
    ensure!(cluster.volumes()?.contains(&name), "the restore test has erased another volume");
    cluster.ctl(&erase).map(drop)
}

/// Returns all files below `dir`.
pub fn files(dir: &Path) -> Result<BTreeSet<PathBuf>> {
    let mut found = BTreeSet::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        found.extend(if path.is_dir() { files(&path)? } else { [path].into() });
    }
    Ok(found)
}

fn damage_is_found_and_repaired(cluster: &Cluster, guest: &mut Guest) -> Result<()> {
    let data = cluster.path("repo/data");
    let before = files(&data)?;
    guest.write(0, 2 * CHUNK)?;
    let affected =
        BTreeSet::from([back_up(cluster, "backup create web")?, back_up(cluster, "backup create web")?]);
    for problem in ["corrupt", "missing"] {
        let mut packs = Vec::from_iter(files(&data)?.difference(&before).cloned());
        packs.retain(|path| path.metadata().is_ok_and(|metadata| metadata.len() > MIB));
        ensure!(!packs.is_empty(), "the new chunks are in no pack");
        if problem == "corrupt" {
            let mut flipped = std::fs::read(&packs[0])?;
            flipped[12_345] ^= 4;
            std::fs::write(&packs[0], &flipped)?;
        } else {
            packs.iter().try_for_each(std::fs::remove_file)?;
        }
        let named = Vec::from_iter(affected.iter().map(String::as_str).chain([problem]));
        cluster.refused("backup test web", "E2825")?.mentions(&named)?;
        ensure!(
            cluster.json("backup show web")?["drill"]["failure"].is_string(),
            "the failure was not recorded"
        );
        // The volume still has the data.
        let found = cluster.command("backup verify web --format json").outcome()?.exit_code(1)?.json()?;
        assert_eq!((found.uint("repaired")?, found.list("damaged")?.len()), (2, 0), "{found}");
        cluster.ctl("backup verify web")?;
    }
    assert_eq!(cluster.json("repository show r")?.list("damaged")?.len(), 0);
    Ok(())
}
