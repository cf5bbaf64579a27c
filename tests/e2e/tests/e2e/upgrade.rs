//! Upgrades one host at a time and under load (`docs/guides/upgrade.md`).
//!
//! No release promises upgrades yet, so the previous programs are a copy of the current ones. Both report the same
//! version, and the tests tell them apart by the files that the daemons run.

use crate::operations::growth;
use crate::{BLOCK_SIZE, random_bytes};
use anyhow::{Context, Result, ensure};
use client::nbd_client::{Client, Settings};
use e2e::load::Load;
use e2e::qemu::{self, StorageDaemon};
use e2e::{Cluster, Host, Json, Outcome, Run, binaries, eventually};
use proto::compat::SUPPORTED;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

/// The volumes that guests write to during the upgrade, with the guests' nodes and the options of `volume create`.
const BUSY: [(&str, &str, &str); 3] =
    [("plain", "n1", ""), ("secret", "n2", "--encrypt"), ("lab/db", "n3", "")];
/// The size of the volume `template` in bytes. Its snapshot, clone, backups and cold copy have the same contents.
const TEMPLATE_SIZE: usize = 2 << 20;

#[test]
#[ignore = "needs optimized binaries"]
fn a_cluster_is_upgraded_under_load() -> Result<()> {
    let host = Host::optimized()?;
    let previous = copy_programs(&host)?;
    let mut cluster =
        host.with_binaries(previous.path()).cluster(3).shards(1).set("hold_level=on").start()?;
    let backup = populate(&cluster)?;
    let start = |(volume, node, _): (&str, &str, &str)| {
        cluster.start_load(node, volume, &log_of(volume), "--reconnect --depth 2")
    };
    let mut guests = BUSY.into_iter().map(start).collect::<Result<Vec<_>>>()?;
    assert_eq!(daemons_from(&cluster, previous.path())?, 9);
    for (guest, (volume, ..)) in guests.iter_mut().zip(BUSY) {
        guest.wait_for_writes(200)?;
        cluster.ctl(&format!("snapshot create {volume}@before"))?;
    }

    // While the level is held, a host can go back.
    let drives = drive_ids(&cluster)?;
    install(&mut cluster, 1, host.bin_dir(), &mut guests)?;
    assert_eq!(daemons_from(&cluster, host.bin_dir())?, 3);
    install(&mut cluster, 1, previous.path(), &mut guests)?;
    assert_eq!(daemons_from(&cluster, previous.path())?, 9);
    for number in 1..=3 {
        // A host may gain shards in the same restart.
        cluster.set_shards(&format!("n{number}"), 2)?;
        install(&mut cluster, number, host.bin_dir(), &mut guests)?;
        assert_eq!(daemons_from(&cluster, host.bin_dir())?, 3 * number);
        cluster.ctl(&format!("snapshot create plain@after-host-{number}"))?;
        check_template(&cluster, &format!("n{number}"), "clone")?;
    }
    cluster.ctl("config set hold_level=off")?;
    eventually(60, || {
        let versions = cluster.json("host list --versions")?;
        ensure!(versions.uint("level")? == u64::from(SUPPORTED.max.0), "the level has not risen: {versions}");
        Ok(())
    })?;

    double_first_drive(&cluster, &mut guests)?;
    for (guest, (volume, node, _)) in guests.into_iter().zip(BUSY) {
        guest.stop()?;
        cluster.verify(volume)?;
        cluster.check(node, volume, &log_of(volume))?;
    }
    check_objects(&cluster, &backup)?;
    assert_eq!(drive_ids(&cluster)?, drives);
    cluster.destroy()
}

#[test]
#[ignore = "needs optimized binaries"]
fn an_idle_guest_keeps_its_volume_while_its_node_is_upgraded() -> Result<()> {
    let host = Host::optimized()?;
    let previous = copy_programs(&host)?;
    let mut cluster = host.with_binaries(previous.path()).cluster(3).shards(1).start()?;
    cluster.create_volume("v", "4MiB")?;
    let mut guest = StorageDaemon::start(&cluster, "n1", "v")?;
    guest.io(&["write -P 7 0 64k"])?;
    cluster.use_binaries(host.bin_dir());
    cluster.set_shards("n1", 2)?;
    let restart = |signal: &str| -> Result<()> {
        cluster.signal("n1", signal)?;
        cluster.start("n1")?;
        cluster.wait("v", "healthy")?;
        cluster.refused("volume delete v --yes", "E1203")?;
        ensure!(qemu::io(&cluster.uri("n2", "v"), &["write -P 8 0 64k"]).is_err(), "n2 took the volume");
        Ok(())
    };
    restart("TERM")?;
    restart("KILL")?;
    guest.io(&["read -P 7 0 64k"])?;
    restart("TERM")?;
    drop(guest);
    cluster.wait("v", "detached")?;
    cluster.ctl("volume delete v --yes")?;
    cluster.destroy()
}

/// No other replica can hide a loss here.
#[test]
#[ignore = "needs optimized binaries"]
fn a_single_host_is_upgraded_after_a_crash_with_its_only_copies() -> Result<()> {
    let host = Host::optimized()?;
    let previous = copy_programs(&host)?;
    let mut cluster = host.with_binaries(previous.path()).cluster(1).drive_size("256MiB").start()?;
    let sliced = cluster.path("sliced");
    std::fs::File::create(&sliced)?.set_len(512 << 20)?;
    eventually(60, || cluster.command("drive add --host n1 --slices 2 --yes").arg(&sliced).run())?;
    cluster.ctl("key generate")?;
    let busy = [("plain", ""), ("secret", "--encrypt")];
    let mut guests = Vec::new();
    for (volume, options) in busy {
        create_template(&cluster, &format!("{volume}-template"), &format!("--copies 1 {options}"))?;
        cluster.ctl(&format!("snapshot create {volume}-template@s"))?;
        cluster.ctl(&format!("volume clone {volume}-template@s {volume}-clone"))?;
        cluster.create_volume(volume, &format!("16MiB --copies 1 {options}"))?;
        let mut guest = cluster.start_load("n1", volume, &log_of(volume), "--reconnect --depth 2")?;
        guest.wait_for_writes(200)?;
        cluster.ctl(&format!("snapshot create {volume}@before"))?;
        guest.wait_for_writes(200)?;
        guests.push(guest);
    }

    cluster.use_binaries(host.bin_dir());
    for metad in ["m1", "m2", "m3"] {
        cluster.signal(metad, "TERM")?;
        cluster.start(metad)?;
    }
    cluster.kill("n1")?;
    cluster.start("n1")?;

    let id = eventually(60, || {
        Ok(inspect(host.bin_dir(), &sliced)?.success()?.json()?.string("superblock/drive")?.to_owned())
    })?;
    std::fs::File::options().write(true).open(&sliced)?.set_len(1024 << 20)?;
    eventually(150, || cluster.ctl(&format!("drive grow {id} --dry-run")))?;
    growth::kill_while_growing(&cluster, &id)?;
    cluster.start("n1")?;
    eventually(60, || cluster.ctl(&format!("drive grow {id}")))?;
    // Only a slice that has grown can hold this chunk.
    cluster.create_volume("large", "288MiB --chunk-size 512MiB")?;
    growth::exceed_old_size(&cluster, "large", "write", 1)?;
    growth::exceed_old_size(&cluster, "large", "read", 1)?;
    for (mut guest, (volume, _)) in guests.into_iter().zip(busy) {
        guest.wait_for_writes(200)?;
        guest.stop()?;
        cluster.check("n1", volume, &log_of(volume))?;
        for suffix in ["template", "template@s", "clone"] {
            check_template(&cluster, "n1", &format!("{volume}-{suffix}"))?;
        }
    }
    assert_eq!(daemons_from(&cluster, host.bin_dir())?, 4);
    cluster.destroy()
}

/// Doubles the drive of n1, whose blockd is killed before the command has its response.
fn double_first_drive(cluster: &Cluster, guests: &mut [Load]) -> Result<()> {
    let path = cluster.drive_path("n1");
    let drive = inspect(cluster.host().bin_dir(), &path)?.success()?.json()?;
    let id = drive.string("superblock/drive")?;
    let size = 2 * path.metadata()?.len();
    std::fs::File::options().write(true).open(&path)?.set_len(size)?;
    eventually(60, || cluster.ctl(&format!("drive grow {id} --dry-run")))?;
    growth::kill_while_growing(cluster, id)?;
    cluster.start("n1")?;
    growth::grow_to(cluster, id, size)?;
    guests.iter_mut().try_for_each(|guest| guest.wait_for_writes(200))?;
    BUSY.iter().try_for_each(|(volume, ..)| cluster.wait(volume, "healthy"))
}

/// Returns a directory with a copy of the programs. It is in the target directory, because `/tmp` may forbid running them.
fn copy_programs(host: &Host) -> Result<TempDir> {
    let dir = tempfile::tempdir_in(binaries::target_dir())?;
    Command::new("cp").current_dir(host.bin_dir()).args(binaries::PACKAGED).arg(dir.path()).run()?;
    Ok(dir)
}

fn inspect(bin_dir: &Path, drive: &Path) -> Result<Outcome> {
    Command::new(bin_dir.join("blockd")).words("inspect --force").arg(drive).outcome()
}

fn drive_ids(cluster: &Cluster) -> Result<BTreeSet<String>> {
    Ok(cluster.json("drive list")?.strings("drives", "id")?.into_iter().collect())
}

fn create_template(cluster: &Cluster, volume: &str, options: &str) -> Result<()> {
    cluster.create_volume(volume, &format!("2MiB {options}"))?;
    let mut client = Client::connect(&cluster.uri("n1", volume).parse()?, Settings::default())?;
    client.write(0, &random_bytes(TEMPLATE_SIZE))?;
    client.flush()?;
    client.disconnect();
    cluster.wait(volume, "detached")
}

fn log_of(volume: &str) -> String {
    format!("{}.log", volume.replace('/', "-"))
}

/// Creates one object of each kind with the previous programs. Returns the ID of a backup of `template`.
fn populate(cluster: &Cluster) -> Result<String> {
    cluster.ctl("dev up --backup")?;
    cluster.ctl("key generate")?;
    cluster.ctl("project create lab")?;
    for (volume, _, options) in BUSY {
        cluster.create_volume(volume, &format!("32MiB {options}"))?;
    }
    for (volume, options) in [("template", ""), ("cold", ""), ("vault", "--encrypt")] {
        create_template(cluster, volume, options)?;
    }
    cluster.command("repository add r").arg(cluster.path("repo")).run()?;
    for command in [
        "snapshot create template@s",
        "volume clone template@s clone",
        "snapshot create vault@s",
        "volume clone vault@s vault-clone",
        "plan set nightly --for guest:clone --snapshots yearly --keep-snapshots last=2",
        "plan set p --for guest:template --backups yearly --keep-backups last=3",
        "tier set cold --repository r",
        "volume move cold --tier cold",
    ] {
        cluster.ctl(command)?;
    }
    cluster.json("backup create --plan p")?.strings("backups", "id")?.pop().context("no backup was made")
}

/// Checks that what [`populate`] has created is intact and still works.
fn check_objects(cluster: &Cluster, backup: &str) -> Result<()> {
    cluster.ctl(&format!("backup restore {backup} --as restored"))?;
    cluster.ctl("volume move --recall cold")?;
    for export in ["template", "template@s", "clone", "restored", "cold", "vault@s", "vault-clone"] {
        check_template(cluster, "n2", export)?;
    }
    for volume in ["template", "vault"] {
        cluster.verify(volume)?;
    }
    let made = cluster.json("backup create --plan p")?;
    let template = made.list("backups")?.iter().find(|backup| backup["volume"] == "template");
    let uploaded = template.context("the plan has not backed up its volume")?.uint("uploaded_bytes")?;
    ensure!(uploaded < BLOCK_SIZE as u64, "the backup is not incremental: {made}");
    ensure!(cluster.show("clone")?["plan"] == "nightly", "the plan has lost its volume");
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
    eventually(120, || cluster.ctl(&format!("host ok-to-stop n{number}")))?;
    cluster.use_binaries(bin_dir);
    for daemon in ["m", "n", "b"].map(|kind| format!("{kind}{number}")) {
        cluster.signal(&daemon, "TERM")?;
        cluster.start(&daemon)?;
        guests.iter_mut().try_for_each(|guest| guest.wait_for_writes(200))?;
    }
    BUSY.iter().try_for_each(|(volume, ..)| cluster.wait(volume, "healthy"))
}

/// Returns the number of daemons that run a program from `bin_dir`.
fn daemons_from(cluster: &Cluster, bin_dir: &Path) -> Result<usize> {
    let mut count = 0;
    for pid in cluster.pids(None)? {
        let running = std::fs::read_link(format!("/proc/{pid}/exe"))?;
        let name = running.file_name().context("the program has no name")?;
        if running == bin_dir.join(name).canonicalize()? {
            count += 1;
        }
    }
    Ok(count)
}
