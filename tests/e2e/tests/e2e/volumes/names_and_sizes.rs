//! The sizes and names that hypervisors use, renaming, and the recovery of all three from the drives.

use crate::faults::metadata_loss::{enroll_nodes, wipe};
use anyhow::{Result, ensure};
use e2e::prerequisites::available;
use e2e::{Cluster, Host, Json, Run, eventually, qemu};

/// Runs `qemu-io` commands on a volume, and waits until it is detached again.
fn io(cluster: &Cluster, volume: &str, commands: &[&str]) -> Result<()> {
    qemu::io(&cluster.uri("n1", volume), commands)?;
    cluster.wait(volume, "detached")
}

fn size(cluster: &Cluster, volume: &str) -> Result<u64> {
    cluster.show(volume)?.uint("size_bytes")
}

#[test]
fn a_partial_last_block_works_everywhere_and_never_exposes_old_bytes() -> Result<()> {
    if !available(&["qemu-io", "qemu-img"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.refused("volume create v --size 3584B", "E1201")?;
    cluster.create_volume("v", "11776B")?;
    io(
        &cluster,
        "v",
        &["write -P 1 0 11776", "write -z -u 11264 512", "read -P 0 11264 512", "read -P 1 0 11264"],
    )?;
    cluster.ctl("snapshot create v@__base__")?;

    // The first shrink cuts off zeroes, although their block holds data. The second would cut off data.
    cluster.ctl("volume resize v --size 11264B --shrink --wait")?;
    let refused = cluster.command("volume resize v --size 9216B --shrink --wait").outcome()?.exit_code(1)?;
    assert!(refused.text().contains("byte 11263 holds data"), "{refused}");
    cluster.ctl("volume resize v --size 4608B --shrink --discard --yes --wait")?;
    cluster.ctl("snapshot create v@old_")?;
    assert_eq!(cluster.json("volume resize v --size +7K")?.uint("size_bytes")?, 11776);
    let grown = ["read -P 1 0 4608", "read -P 0 4608 7168"];
    io(&cluster, "v", &grown)?;
    cluster.ctl("volume clone v@old_ pre- --size 11776B")?;
    io(&cluster, "pre-", &grown)?;
    cluster.ctl("volume flatten pre- --wait")?;
    io(
        &cluster,
        "pre-",
        &[grown[0], grown[1], "discard 8192 3584", "write -P 2 11264 512", "read -P 2 11264 512"],
    )?;
    cluster.verify("pre-")?;

    let map = cluster
        .program("qemu-img")
        .words("map -f raw --output json")
        .arg(cluster.uri("n2", "v@__base__"))
        .outcome()?;
    let map = map.success()?.json()?;
    assert_eq!((map.uint("0/length")?, &map[0]["data"]), (11776, &true.into()), "{map}");
    cluster.ctl("snapshot export v@__base__ full")?;
    cluster.ctl("snapshot import full copy")?;
    io(&cluster, "copy", &["read -P 1 0 11264", "read -P 0 11264 512"])?;
    cluster.ctl("snapshot export v@old_ --from __base__ increment")?;
    cluster.ctl("volume rollback v@old_")?;
    assert_eq!((size(&cluster, "copy")?, size(&cluster, "v")?), (11776, 4608));

    cluster.ctl("dev down")?;
    let drives =
        cluster.nodes().iter().map(|node| cluster.drive_path(node).display().to_string()).collect::<Vec<_>>();
    let salvage = format!("recovery salvage pre- image --drives {}", drives.join(","));
    cluster.ctl(&format!("--dry-run {salvage}"))?;
    cluster.ctl(&salvage)?;
    assert!(std::fs::read(cluster.path("image"))? == [&[1; 4608][..], &[0; 6656], &[2; 512]].concat());
    cluster.destroy()
}

#[test]
fn renamed_resized_and_deleted_volumes_are_recovered_as_they_were() -> Result<()> {
    if !available(&["qemu-io"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).set("trash=1d").start()?;
    let long = "x".repeat(128);
    cluster.create_volume("web", "1MiB")?;
    let guest = cluster.start_load("n1", "web", "web.log", "--depth 1")?;
    cluster.wait("web", "attached")?;
    cluster.refused(&format!("volume rename web {long}"), "E1203")?;
    guest.stop()?;
    cluster.wait("web", "detached")?;
    for command in [
        "snapshot create web@s",
        "volume clone web@s clone",
        "volume label web guest=site",
        "plan set p --for guest:site --snapshots yearly --keep-snapshots last=1",
        &format!("volume rename web {long}"),
        "volume create web --size 1MiB",
        "volume delete web --yes",
        "volume create web --size 528KiB",
        "volume create shrunk --size 1MiB",
        "volume resize shrunk --size 4608B --shrink --wait",
    ] {
        cluster.ctl(command)?;
    }
    assert_eq!(cluster.show(&long)?.string("plan")?, "p");
    let clone = cluster.show("clone")?;
    assert_eq!((clone.string("parent/name")?, clone.string("parent/snapshot")?), (&*long, "s"));
    io(&cluster, "web", &["write -P 7 0 4096"])?;
    cluster.ctl("volume resize web --size +512B")?;
    // Drives receive their updates in order, so they have all the above once they have confirmed this.
    cluster.ctl("snapshot create clone@last")?;
    eventually(60, || {
        ensure!(cluster.json("snapshot show clone@last")?.uint("unconfirmed_drives")? == 0);
        Ok(())
    })?;

    let id = cluster.json("status")?.string("cluster")?.to_owned();
    cluster.kill("m1 m2 m3")?;
    wipe(&cluster, "m1 m2 m3")?;
    cluster.start("m1 m2 m3")?;
    let recovery = "recovery rebuild-metadata --yes --cluster";
    eventually(60, || cluster.ctl(&format!("--dry-run {recovery} {id}")))?;
    cluster.refused(&format!("{recovery} {}", "1".repeat(32)), "E1784")?.mentions(&[&id])?;
    cluster.ctl(&format!("{recovery} {id}"))?;
    enroll_nodes(&cluster)?;
    eventually(60, || {
        let volumes = cluster.volumes()?;
        ensure!(volumes == ["clone", "shrunk", "web", &long], "{volumes:?}");
        ensure!(cluster.json("volume list --trash")?.strings("volumes", "name")? == ["web"]);
        Ok(())
    })?;
    assert_eq!((size(&cluster, "web")?, size(&cluster, "shrunk")?), ((528 << 10) + 512, 4608));
    io(&cluster, "web", &["read -P 7 0 4096"])?;
    cluster.check("n2", &long, "web.log")?;
    cluster.destroy()
}
