//! Upgrades of development clusters from the programs of the previous release's package.
//!
//! The tests on booted hosts cover the packages, and the upgrade of a whole cluster under load.

use crate::operations::growth;
use crate::random_bytes;
use anyhow::{Context, Result, ensure};
use client::nbd_client::{Client, Settings};
use e2e::qemu::{self, StorageDaemon};
use e2e::{Cluster, Host, Json, Outcome, Run, binaries, eventually};
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

/// The size of a template in bytes. Its snapshot and its clone have the same contents.
const TEMPLATE_SIZE: usize = 2 << 20;

#[test]
#[ignore = "needs optimized binaries and the previous release"]
fn an_idle_guest_keeps_its_volume_while_its_node_is_upgraded() -> Result<()> {
    let host = Host::optimized()?;
    let previous = unpack_previous_release()?;
    let mut cluster = host.with_binaries(&previous.path().join("usr/bin")).cluster(3).shards(1).start()?;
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
#[ignore = "needs optimized binaries and the previous release"]
fn a_single_host_is_upgraded_after_a_crash_with_its_only_copies() -> Result<()> {
    let host = Host::optimized()?;
    let previous = unpack_previous_release()?;
    let mut cluster =
        host.with_binaries(&previous.path().join("usr/bin")).cluster(1).drive_size("256MiB").start()?;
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

/// Unpacks the previous release's package, whose programs are then in `usr/bin`. The result is in the target directory,
/// because `/tmp` may forbid running them.
fn unpack_previous_release() -> Result<TempDir> {
    let package = std::env::var_os("BLOCKD_PREVIOUS_PACKAGE")
        .context("BLOCKD_PREVIOUS_PACKAGE is not set; run `cargo xtask verify --suite upgrade`")?;
    let dir = tempfile::tempdir_in(binaries::target_dir())?;
    Command::new("dpkg-deb").arg("--extract").arg(package).arg(dir.path()).run()?;
    Ok(dir)
}

fn inspect(bin_dir: &Path, drive: &Path) -> Result<Outcome> {
    Command::new(bin_dir.join("blockd")).words("inspect --force").arg(drive).outcome()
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
    format!("{volume}.log")
}

fn check_template(cluster: &Cluster, node: &str, export: &str) -> Result<()> {
    let mut client = Client::connect(&cluster.uri(node, export).parse()?, Settings::default())?;
    ensure!(client.read(0, TEMPLATE_SIZE)? == random_bytes(TEMPLATE_SIZE), "{export} has other contents");
    client.disconnect();
    cluster.wait(export.split('@').next().unwrap_or_default(), "detached")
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
