//! The rewind history returns exactly the past contents, and gives way to guests.

use crate::safety::site;
use crate::{MIB, random_bytes};
use anyhow::{Result, ensure};
use e2e::{Cluster, Host, Json, eventually, qemu};
use proto::text::format_minute;
use std::time::UNIX_EPOCH;

/// Waits until the volume has the state of a minute that begins after this call, and returns that minute.
fn next_minute(cluster: &Cluster, volume: &str) -> Result<String> {
    let called_ms = UNIX_EPOCH.elapsed()?.as_millis();
    eventually(200, || {
        let last_ms = cluster
            .show(volume)?
            .list("rewind/ranges")?
            .last()
            .map_or(Ok(0), |range| range.uint("last_ms"))?;
        ensure!(u128::from(last_ms) > called_ms, "{volume} has no new minute");
        Ok(format_minute(last_ms))
    })
}

#[test]
#[ignore = "waits for the start of a minute"]
fn the_disks_of_a_vm_are_cloned_and_rewound_together() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).drive_size("256MiB").start()?;
    let disks = ["vm-1-disk-0", "vm-1-disk-1"];
    let old = random_bytes(1 << 20);
    let new = vec![7; 1 << 20];
    cluster.ctl("plan set p --for guest:vm-1 --rewind 1h")?;
    for disk in disks {
        cluster.ctl(&format!("volume create {disk} --size 1MiB"))?;
        site::fill(&cluster, disk, &old)?;
    }
    let mut guest = site::open(&cluster, disks[0])?;
    let minute = next_minute(&cluster, disks[0])?;
    guest.write(0, &new)?;
    guest.flush()?;
    site::fill(&cluster, disks[1], &new)?;
    assert_eq!(cluster.show(disks[0])?.uint("rewind/used_bytes")?, MIB);
    ensure!(cluster.snapshots(disks[0])?.is_empty());

    let rewind = format!("restore vm-1 {minute} --yes");
    ensure!(cluster.ctl(&rewind).is_err(), "a volume was rewound under its guest");
    cluster.refused("restore vm-1 2020-01-01T00:00Z --copy", "E1421")?;
    cluster.ctl(&format!("{rewind} --as old"))?;
    guest.disconnect();
    let rewound = cluster.json(&rewind)?;
    for (index, disk) in disks.into_iter().enumerate() {
        site::check(&cluster, disk, &old)?;
        site::check(&cluster, &format!("old-disk-{index}"), &old)?;
        site::check(&cluster, &format!("{disk}{}", rewound.string("previous")?), &new)?;
    }
    // A disk's name restores only that disk.
    cluster.ctl(&format!("restore vm-1-disk-1 {} --yes", rewound.string("previous")?))?;
    site::check(&cluster, disks[0], &old)?;
    site::check(&cluster, disks[1], &new)?;
    cluster.destroy()
}

#[test]
#[ignore = "waits for the start of a minute"]
fn history_gives_way_to_a_write_and_the_trash_stays() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).shards(1).drive_size("512MiB").set("trash=1d").start()?;
    cluster.create_volume("deleted", "1MiB")?;
    site::fill(&cluster, "deleted", &random_bytes(1 << 20))?;
    cluster.ctl("volume delete deleted --yes")?;
    cluster.ctl("plan set p --for guest:v --rewind 1h")?;
    cluster.ctl("volume create v --size 270MiB")?;
    let run = |command: &str| qemu::io(&cluster.uri("n1", "v"), &[format!("{command} 0 270M")]);
    run("write -P 1")?;
    let minute = next_minute(&cluster, "v")?;
    run("write -P 2")?;
    run("read -P 2")?;
    cluster.refused(&format!("restore v {minute} --as old"), "E1421")?;
    assert_eq!(cluster.json("volume list --trash")?.strings("volumes", "name")?, ["deleted"]);
    cluster.destroy()
}

#[test]
#[ignore = "waits for the start of a minute"]
fn a_small_history_outlasts_a_neighbour_that_fills_the_drive() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).shards(1).drive_size("256MiB").start()?;
    cluster.ctl("plan set p --for guest:db --rewind 1h")?;
    cluster.ctl("volume create db --size 1MiB")?;
    cluster.create_volume("scratch", "512MiB")?;
    site::fill(&cluster, "db", &random_bytes(1 << 20))?;
    next_minute(&cluster, "db")?;
    let oldest = cluster.show("db")?.uint("rewind/ranges/0/first_ms")?;
    let run = |volume: &str, command: &str| qemu::io(&cluster.uri("n1", volume), &[command.to_owned()]);
    run("db", "write -P 1 0 128k")?;
    ensure!(run("scratch", "write -P 1 0 256M").is_err(), "the drive is not full");
    // A refused request has left up to 32 MiB.
    let rest =
        Vec::from_iter((0..1024).map(|extent| format!("write -q -P 1 {}k 64k", (256 << 10) + 64 * extent)));
    let is_refused = |writes: &[String]| qemu::io(&cluster.uri("n1", "scratch"), writes).is_err();
    ensure!(rest.chunks(16).any(is_refused), "the drive is not full");
    assert_eq!(cluster.show("db")?.uint("rewind/ranges/0/first_ms")?, oldest);

    // Dropping the history would free too little for its own guest as well.
    ensure!(run("db", "write -P 2 0 1M").is_err(), "the overwrite has found space");
    assert_eq!(cluster.show("db")?.uint("rewind/ranges/0/first_ms")?, oldest);
    cluster.ctl("volume delete scratch --now --yes")?;
    run("db", "write -P 2 0 1M")?;
    run("db", "read -P 2 0 1M")?;
    cluster.destroy()
}
