//! Upgrades from the previous release, one host at a time and under load (`docs/guides/upgrade.md`).

use crate::{BLOCK_SIZE, random_bytes};
use anyhow::{Context, Result, ensure};
use client::nbd_client::{Client, Settings};
use e2e::load::Load;
use e2e::{Cluster, Host, Json, Run, eventually};
use proto::compat::{SUPPORTED, VERSION};
use std::path::{Path, PathBuf};

/// The volumes that guests write to during the upgrade, with the guests' nodes and the options of `volume create`.
const BUSY: [(&str, &str, &str); 3] =
    [("plain", "n1", ""), ("secret", "n2", "--encrypt"), ("lab/db", "n3", "")];
/// The size of the volume `template` in bytes. Its snapshot, clone, backups and cold copy have the same contents.
const TEMPLATE_SIZE: usize = 2 << 20;

#[test]
#[ignore = "needs the previous release"]
fn a_cluster_of_the_previous_release_is_upgraded_under_load() -> Result<()> {
    let previous = std::env::var_os("BLOCKD_PREVIOUS_BIN_DIR").map(PathBuf::from);
    let previous =
        previous.context("run `cargo xtask verify --suite upgrade`, which builds the previous release")?;
    let host = Host::optimized()?;
    let mut cluster = host.with_binaries(&previous).cluster(3).shards(1).set("hold_level=on").start()?;
    let backup = populate(&cluster)?;
    let start = |(volume, node, _): (&str, &str, &str)| {
        cluster.start_load(node, volume, &log_of(volume), "--reconnect --depth 2")
    };
    let mut guests = BUSY.into_iter().map(start).collect::<Result<Vec<_>>>()?;
    assert_eq!(upgraded_daemons(&cluster)?, 0);

    // While the level is held, a host can go back.
    for (bin_dir, upgraded) in [(host.bin_dir(), 2), (&previous, 0)] {
        install(&mut cluster, 1, bin_dir, &mut guests)?;
        wait_for_upgraded_daemons(&cluster, upgraded)?;
    }
    for number in 1..=3 {
        // A host may gain shards in the same restart.
        cluster.set_shards(&format!("n{number}"), 2)?;
        install(&mut cluster, number, host.bin_dir(), &mut guests)?;
        wait_for_upgraded_daemons(&cluster, 2 * number)?;
        cluster.ctl(&format!("snapshot create plain@after-host-{number}"))?;
        check_template(&cluster, &format!("n{number}"), "clone")?;
    }
    cluster.ctl("cluster config set hold_level=off")?;
    eventually(60, || {
        let versions = cluster.json("cluster versions")?;
        ensure!(versions.uint("level")? == u64::from(SUPPORTED.max.0), "the level has not risen: {versions}");
        Ok(())
    })?;

    for (guest, (volume, node, _)) in guests.into_iter().zip(BUSY) {
        guest.stop()?;
        cluster.verify(volume)?;
        cluster.check(node, volume, &log_of(volume))?;
    }
    check_objects(&cluster, &backup)?;
    cluster.destroy()
}

fn log_of(volume: &str) -> String {
    format!("{}.log", volume.replace('/', "-"))
}

/// Creates one object of each kind with the previous release. Returns the ID of a backup of `template`.
fn populate(cluster: &Cluster) -> Result<String> {
    cluster.ctl("dev up --backup")?;
    cluster.ctl("key generate")?;
    cluster.ctl("project create lab")?;
    for (volume, _, options) in BUSY {
        cluster.create_volume(volume, &format!("32MiB {options}"))?;
    }
    for volume in ["template", "cold"] {
        cluster.create_volume(volume, "2MiB")?;
        let mut client = Client::connect(&cluster.uri("n1", volume).parse()?, Settings::default())?;
        client.write(0, &random_bytes(TEMPLATE_SIZE))?;
        client.flush()?;
        client.disconnect();
        cluster.wait(volume, "detached")?;
    }
    cluster.command("repository add r").arg(cluster.path("repo")).run()?;
    for command in [
        "snapshot create template@s",
        "volume clone template@s clone",
        "policy create nightly --schedule yearly --keep-last 2",
        "policy attach nightly clone",
        "backup policy create p --volumes template --schedule yearly --keep-last 3",
        "tier set cold --repository r",
        "tier move cold cold",
    ] {
        cluster.ctl(command)?;
    }
    cluster.json("backup policy run p")?.strings("backups", "id")?.pop().context("no backup was made")
}

/// Checks that what [`populate`] has created is intact and still works.
fn check_objects(cluster: &Cluster, backup: &str) -> Result<()> {
    cluster.ctl(&format!("backup restore {backup} --as restored"))?;
    cluster.ctl("tier recall cold")?;
    for export in ["template", "template@s", "clone", "restored", "cold"] {
        check_template(cluster, "n2", export)?;
    }
    let made = cluster.json("backup policy run p")?;
    ensure!(
        made.uint("backups/0/uploaded_bytes")? < BLOCK_SIZE as u64,
        "the backup is not incremental: {made}"
    );
    ensure!(cluster.ctl("policy show nightly")?.contains("clone"), "the snapshot policy has lost its volume");
    Ok(())
}

fn check_template(cluster: &Cluster, node: &str, export: &str) -> Result<()> {
    let mut client = Client::connect(&cluster.uri(node, export).parse()?, Settings::default())?;
    ensure!(client.read(0, TEMPLATE_SIZE)? == random_bytes(TEMPLATE_SIZE), "{export} has other contents");
    client.disconnect();
    cluster.wait(export.split('@').next().unwrap_or_default(), "detached")
}

/// Restarts the daemons of one host from `bin_dir`, in the order in which the package restarts them.
fn install(cluster: &mut Cluster, number: usize, bin_dir: &Path, guests: &mut [Load]) -> Result<()> {
    eventually(120, || cluster.ctl(&format!("node ok-to-stop n{number}")))?;
    cluster.use_binaries(bin_dir);
    for daemon in ["m", "n", "b"].map(|kind| format!("{kind}{number}")) {
        cluster.signal(&daemon, "TERM")?;
        cluster.start(&daemon)?;
        guests.iter_mut().try_for_each(|guest| guest.wait_for_writes(200))?;
    }
    BUSY.iter().try_for_each(|(volume, ..)| cluster.wait(volume, "healthy"))
}

/// Returns the number of metads and blockds that run the version under test.
fn upgraded_daemons(cluster: &Cluster) -> Result<usize> {
    let versions = cluster.json("cluster versions")?;
    Ok(versions.list("daemons")?.iter().filter(|daemon| daemon["version"] == VERSION).count())
}

/// The leader asks the metads for their versions once a minute.
fn wait_for_upgraded_daemons(cluster: &Cluster, count: usize) -> Result<()> {
    e2e::wait_until(&format!("{count} upgraded daemons"), 150, || Ok(upgraded_daemons(cluster)? == count))
}
