//! Tiers, lifecycle rules and guided recovery.

use super::directory::wait_for_progress;
use super::*;
use crate::faults::metadata_loss::replace_all_metads;
use e2e::{Host, eventually, wait_until};

/// Starts a cluster with the repository `r` as its cold tier.
fn start(nodes: u32) -> Result<Cluster> {
    let cluster = Host::shared()?.cluster(nodes).set("trash=1d").start()?;
    cluster.ctl("dev up --backup")?;
    add_repository(&cluster, &cluster.path("repo").display().to_string())?;
    cluster.ctl("tier set cold --repository r --cost-per-gb 0.01")?;
    Ok(cluster)
}

/// Creates a detached volume that has grown since its snapshot `old`. Returns the contents of both.
fn grown_volume(cluster: &Cluster, name: &str) -> Result<[Vec<u8>; 2]> {
    let mut guest = Guest::start(cluster, "n1", name, 3, "--label team=geo")?;
    cluster.ctl(&format!("snapshot create {name}@old --label release=1"))?;
    let old = guest.image.clone();
    guest.client.disconnect();
    cluster.ctl(&format!("volume resize {name} --size 5MiB"))?;
    guest.client = Client::connect(&cluster.uri("n1", name).parse()?, Settings::default())?;
    guest.image.resize(5 * CHUNK, 0);
    guest.change()?;
    guest.write(4 * CHUNK, 8192)?;
    guest.client.disconnect();
    cluster.wait(name, "detached")?;
    Ok([old, guest.image])
}

fn check(cluster: &Cluster, export: &str, image: &[u8]) -> Result<()> {
    ensure!(read_uri(&cluster.uri("n1", export))? == image, "{export} has other contents");
    cluster.wait(export.split('@').next().unwrap_or_default(), "detached")
}

/// Waits until the volume is in `tier`, and no longer on its way there.
fn wait_for_tier(cluster: &Cluster, name: &str, tier: &str) -> Result<()> {
    eventually(90, || {
        let listing = cluster.json("tier list --volumes")?;
        let volume = listing
            .list("volumes")?
            .iter()
            .find(|volume| volume["volume"] == name)
            .context("no such volume")?;
        ensure!(volume["tier"] == tier && (tier != "cold" || volume["cold_state"] == "cold"), "{volume}");
        Ok(())
    })
}

fn pinned(cluster: &Cluster, volume: &str) -> Result<usize> {
    let listing = cluster.json(&format!("backup list {volume} --refresh"))?;
    Ok(listing.list("backups")?.iter().filter(|backup| backup["pinned"] == true).count())
}

const RULES: &str = "
storage:
  tiers:
    hot: {pool: default, cost_per_gb: 0.10}
    warm: {pool: bulk, max_size: 1GB, cost_per_gb: 0.03}
lifecycle:
  rules:
    - {name: cool, selector: team=geo, from: hot, age: 30d, accesses_per_day: 1, action: move, tier: warm}
    - {name: archive, from: warm, age: 90d, action: move, tier: cold}
    - {name: tmp, pattern: 'tmp*', age: 7d, action: delete}
";

#[test]
fn a_volume_goes_hot_warm_cold_and_back_by_rule() -> Result<()> {
    let cluster = start(1)?;
    let drive = cluster.dir().join("bulk");
    std::fs::File::create(&drive)?.set_len(512 << 20)?;
    cluster.ctl("pool create bulk")?;
    cluster.ctl(&format!("drive add {} --host n1 --pool bulk --yes", drive.display()))?;
    let [old, current] = grown_volume(&cluster, "data")?;
    let attached = Guest::start(&cluster, "n1", "tmp-attached", 1, "")?;
    ["tmp-kept", "tmp-old"].iter().try_for_each(|name| cluster.create_volume(name, "1MiB"))?;
    cluster.ctl("snapshot create tmp-kept@audit --protect-until 1000d")?;
    std::fs::write(cluster.path("rules.yaml"), RULES)?;
    cluster.ctl("apply -f rules.yaml --yes")?;
    assert_eq!(cluster.json("lifecycle run --dry-run")?.list("steps")?.len(), 0);
    let preview = cluster.json("lifecycle run --dry-run --in 31d")?;
    assert_eq!(preview.strings("steps", "object")?, ["data", "tmp-kept", "tmp-old"]);

    // Lets a rule select young volumes.
    let hasten = |name| {
        edit_row(&cluster, name, |rule: &mut schema::rows::Rule| {
            rule.spec.min_age_ms = Some(1);
            rule.spec.max_accesses_per_day = None;
        })
    };
    wait_until("the new drive", 60, || {
        Ok(cluster.json("drive list")?.strings("drives", "state")? == ["up", "up"])
    })?;
    hasten("cool")?;
    hasten("tmp")?;
    cluster.ctl("lifecycle run")?;
    wait_for_tier(&cluster, "data", "warm")?;
    wait_until("the trash", 60, || Ok(cluster.volumes()?.len() == 3))?;
    assert_eq!(cluster.json("volume list --trash")?.strings("volumes", "name")?, ["tmp-old"]);
    wait_until("the move", 90, || Ok(cluster.show("data")?["pool"]["job"].is_null()))?;
    hasten("archive")?;
    cluster.ctl("lifecycle run")?;
    wait_for_tier(&cluster, "data", "cold")?;
    assert_eq!(cluster.show("data")?.string("hold/kind")?, "cold");
    assert_eq!(cluster.json("volume show --space data")?.uint("referenced_bytes")?, 0);
    ensure!(cluster.snapshots("data")?.is_empty() && read_uri(&cluster.uri("n1", "data")).is_err());
    ensure!(cluster.json("df --cost")?.uint("projects/0/cold_bytes")? > 0);

    cluster.refused("backup prune data --keep-last 1 --yes", "E2827")?;
    for id in backup_ids(&cluster, "data")? {
        cluster.refused(&format!("backup delete {id} --yes"), "E2827")?;
    }
    cluster.ctl(&format!("backup delete {} --yes", back_up(&cluster, "backup create tmp-attached")?))?;
    ensure!(cluster.json("backup prune")?.uint("freed_bytes")? > 0);
    let before_recall = std::time::Instant::now();
    cluster.ctl("volume move data --tier hot")?;
    let age_ms = cluster.json("lifecycle run --dry-run --rule cool")?.uint("steps/0/age_ms")?;
    ensure!(u128::from(age_ms) <= before_recall.elapsed().as_millis(), "a recall resets the age");
    check(&cluster, "data@old", &old)?;
    check(&cluster, "data", &current)?;
    assert_eq!(cluster.json("snapshot show data@old")?.string("labels/release")?, "1");
    assert_eq!(cluster.show("data")?.string("pool/name")?, "default");
    ensure!(cluster.ctl("events --lifecycle")?.contains("data to the cold tier by rule archive"));

    cluster.ctl("backup create data@old --full")?;
    ensure!(
        read_uri(&cluster.ctl("backup show --uri data")?)? == current,
        "an old snapshot counts as the newest backup"
    );

    cluster.ctl("snapshot create tmp-attached@s")?;
    cluster.refused("restore tmp-attached latest-snapshot --yes", "E2858")?;
    attached.client.disconnect();
    recovery_keeps_the_current_contents(&cluster, [&old, &current])?;
    cluster.destroy()
}

#[test]
fn a_new_volume_does_not_expire_the_last_backup_of_its_namesake() -> Result<()> {
    let cluster = start(1)?;
    cluster.ctl("plan set p --for guest:v --backups yearly --keep-backups last=1")?;
    cluster.create_volume("v", "1MiB")?;
    let first = back_up(&cluster, "backup create --plan p")?;
    cluster.wait("v", "detached")?;
    // The daemon's own snapshot needs no `--with-snapshots`.
    eventually(60, || cluster.ctl("volume delete v --now --yes"))?;
    cluster.create_volume("v", "1MiB")?;
    back_up(&cluster, "backup create --plan p")?;
    let last = back_up(&cluster, "backup create --plan p")?;
    assert_eq!(backup_ids(&cluster, "v")?, [first, last]);
    cluster.destroy()
}

fn recovery_keeps_the_current_contents(cluster: &Cluster, [old, current]: [&[u8]; 2]) -> Result<()> {
    cluster.ctl("volume quota tmp-kept --snapshots 1")?;
    let all =
        cluster.command("snapshot create --all --name all --format json").outcome()?.exit_code(1)?.json()?;
    assert_eq!(
        (all.list("snapshots")?.len(), all.strings("failed", "volume")?),
        (2, vec!["tmp-kept".into()])
    );
    let recovered = cluster.json("restore data @old --yes")?;
    check(cluster, "data", old)?;
    check(cluster, &format!("data{}", recovered.string("previous")?), current)?;
    let latest = cluster.json("restore data latest-snapshot --as latest")?;
    assert_eq!(latest["point"], "@all", "the latest snapshot must not be the safety snapshot");
    eventually(60, || cluster.ctl("volume delete latest --now --yes"))?;
    let recovered = cluster.json("restore data latest-backup --yes")?;
    check(cluster, "data", current)?;
    cluster.ctl(&format!("restore data {} --yes", recovered.string("previous")?))?;
    check(cluster, "data", old)
}

#[test]
#[ignore = "takes a minute"]
fn cold_volumes_survive_killed_daemons_and_outdated_metadata() -> Result<()> {
    let cluster = start(3)?;
    let [old, current] = grown_volume(&cluster, "data")?;
    let [_, other] = grown_volume(&cluster, "back")?;
    cluster.ctl("volume clone data clone")?;
    cluster.refused("volume move data --tier cold", "E2855")?;
    cluster.wait("clone", "healthy")?;
    cluster.ctl("volume delete clone --now --yes")?;
    cluster.ctl("volume move back --tier cold")?;
    cluster.ctl("cluster backup metadata")?;
    cluster.ctl("volume move --recall back")?;

    cluster.ctl("repository set r --bwlimit 1MB/s")?;
    let interrupt = |command: &str| {
        let job = cluster.json(&format!("{command} --no-wait"))?.string("jobs/0")?.to_owned();
        let daemon = wait_for_progress(&cluster, &job)?;
        cluster.kill(&daemon)?;
        cluster.start(&daemon)?;
        cluster.ctl(&format!("job wait {job} --timeout 180"))
    };
    interrupt("volume move data --tier cold")?;
    interrupt("volume move --recall data")?;
    check(&cluster, "data", &current)?;
    cluster.ctl("repository set r --bwlimit 0")?;
    cluster.ctl("volume move data --tier cold")?;
    wait_until("the pins of the recalled volume to go", 60, || Ok(pinned(&cluster, "back")? == 0))?;

    // This metadata says that `data` is local and that `back` is cold. The opposite is true.
    replace_all_metads(&cluster, "m1 m2 m3", "recovery restore-metadata metadata")?;
    wait_for_tier(&cluster, "data", "cold")?;
    cluster.ctl("volume move --recall data")?;
    check(&cluster, "data@old", &old)?;
    check(&cluster, "data", &current)?;
    cluster.refused("volume move --recall back", "E2857")?;
    cluster.ctl("volume move --recall back --abandon --yes")?;
    check(&cluster, "back", &other)?;

    cluster.ctl("volume move data --tier cold")?;
    cluster.ctl("volume delete data --yes")?;
    eventually(60, || {
        ensure!(pinned(&cluster, "data")? == 2, "a volume in the trash keeps its pins");
        Ok(())
    })?;
    cluster.ctl("volume purge data --yes")?;
    wait_until("the pins of the erased volume to go", 60, || Ok(pinned(&cluster, "data")? == 0))?;
    cluster.destroy()
}

#[test]
#[ignore = "takes a minute"]
fn a_restore_that_old_metadata_revives_releases_its_volume_unchanged() -> Result<()> {
    let cluster = start(3)?;
    let mut guest = Guest::start(&cluster, "n1", "source", 8, "")?;
    cluster.ctl("backup create source")?;
    let restore = cluster.json("backup restore source --as new --bwlimit 1MB/s --no-wait")?;
    let job = restore.string("jobs/0")?;
    wait_for_progress(&cluster, job)?;
    cluster.ctl("cluster backup metadata")?;
    cluster.ctl(&format!("job wait {job} --timeout 180"))?;
    guest.client = Client::connect(&cluster.uri("n1", "new").parse()?, Settings::default())?;
    guest.write(0, 8 * CHUNK)?;
    guest.client.disconnect();
    cluster.wait("new", "detached")?;

    replace_all_metads(&cluster, "m1 m2 m3 n2 n3", "recovery restore-metadata metadata")?;
    wait_until("the job to find the volume frozen", 120, || {
        Ok(cluster.command(&format!("job show {job}")).outcome()?.text().contains("is frozen"))
    })?;
    cluster.start("n2 n3")?;
    wait_until("the release", 120, || Ok(cluster.show("new")?["hold"].is_null()))?;
    check(&cluster, "new", &guest.image)?;
    cluster.destroy()
}
