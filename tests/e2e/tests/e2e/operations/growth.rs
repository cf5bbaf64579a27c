//! Drives that grow while they serve.

use crate::MIB;
use anyhow::{Result, ensure};
use e2e::{Cluster, Host, Json, Run, eventually, qemu};
use serde_json::Value;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

/// Starts one node, so that no other replica can hide a loss. Returns the ID of its drive too.
fn one_node() -> Result<(Cluster, String)> {
    let cluster = Host::shared()?.cluster(1).drive_size("256MiB").shards(2).start()?;
    let id = cluster.json("drive list")?.string("drives/0/id")?.to_owned();
    Ok((cluster, id))
}

/// Grows the drive until it is up and uses all of its device of `size` bytes, and returns its description.
fn grow_to(cluster: &Cluster, id: &str, size: u64) -> Result<Value> {
    eventually(60, || {
        let capacity = cluster.json(&format!("drive grow {id}"))?.uint("capacity_bytes")?;
        let drive = cluster.json(&format!("drive show {id}"))?;
        ensure!(
            drive["state"] == "up" && drive["unused_bytes"] == 0 && drive["capacity_bytes"] == capacity,
            "{drive}"
        );
        let occupied = cluster.node_metric("n1", "blockd_drive_capacity_bytes")?;
        ensure!((size - 16 * MIB..=size).contains(&occupied), "the drive occupies {occupied} bytes");
        Ok(drive)
    })
}

/// Runs the `qemu-io` command `verb` with `pattern` on the first 288 MiB of a volume. That is more than a drive or a
/// slice of these tests holds before it grows.
pub fn exceed_old_size(cluster: &Cluster, volume: &str, verb: &str, pattern: u8) -> Result<()> {
    let mut commands = Vec::from_iter((0..9).map(|part| format!("{verb} -P {pattern} {}M 32M", part * 32)));
    commands.push("flush".into());
    qemu::io(&cluster.uri("n1", volume), &commands)
}

#[test]
#[ignore = "fills the added space"]
fn drive_doubles_under_load_but_not_over_foreign_data() -> Result<()> {
    let (cluster, id) = one_node()?;
    let grow = format!("drive grow {id}");
    cluster.create_volume("v", "16MiB")?;
    let load = cluster.start_load("n1", "v", "log", "")?;
    assert_eq!(eventually(30, || cluster.json(&grow))?.uint("added_bytes")?, 0);

    let path = cluster.drive_path("n1");
    let file = File::options().write(true).open(&path)?;
    file.set_len(512 * MIB)?;
    cluster.ctl(&format!("{grow} --dry-run"))?;
    eventually(30, || {
        ensure!(cluster.ctl("status --details")?.contains(&grow), "the status does not suggest the command");
        Ok(())
    })?;
    file.write_all_at(b"XFSB", 257 * MIB)?;
    file.sync_all()?;
    cluster.refused(&grow, "E1971")?;

    // The size of another file at the drive's path says nothing about the drive.
    std::fs::rename(&path, path.with_extension("moved"))?;
    File::create(&path)?.set_len(1024 * MIB)?;
    cluster.refused(&grow, "E2913")?;
    std::fs::rename(path.with_extension("moved"), &path)?;

    let grown = cluster.json(&format!("{grow} --force=test --yes"))?;
    ensure!(grown.uint("added_bytes")? > 200 * MIB, "{grown}");
    grow_to(&cluster, &id, 512 * MIB)?;
    cluster.create_volume("large", "288MiB")?;
    exceed_old_size(&cluster, "large", "write", 1)?;
    load.stop()?;

    cluster.kill("n1")?;
    cluster.start("n1")?;
    eventually(30, || exceed_old_size(&cluster, "large", "read", 1))?;
    cluster.check("n1", "v", "log")?;
    cluster.destroy()
}

/// Starts a growth, and kills n1 as soon as its log shows that the first slice has grown.
pub fn kill_while_growing(cluster: &Cluster, id: &str) -> Result<()> {
    let pid = cluster.pids(Some("blockd"))?[0];
    // The shell is already waiting, because starting a program can take longer than the whole growth.
    let script = format!("read -r line; kill -KILL {pid}");
    let mut killer =
        cluster.program("sh").args(["-c", &script]).stdin(std::process::Stdio::piped()).spawn()?;
    let _growing = cluster.command(&format!("drive grow {id}")).start()?;
    let deadline = Instant::now() + Duration::from_secs(60);
    while !std::fs::read_to_string(cluster.dir().join("n1/log"))?.contains("drive has grown") {
        ensure!(Instant::now() < deadline, "no slice has grown");
        std::thread::yield_now();
    }
    drop(killer.stdin.take());
    ensure!(killer.wait()?.success(), "blockd was not killed");
    eventually(30, || {
        ensure!(!cluster.pids(Some("blockd"))?.contains(&pid), "blockd is still running");
        Ok(())
    })
}

#[test]
#[ignore = "fills the added space"]
fn sliced_drive_doubles_under_load_although_blockd_is_killed_half_way() -> Result<()> {
    let (cluster, old) = one_node()?;
    let file = File::create(cluster.path("sliced"))?;
    file.set_len(1024 * MIB)?;
    let id = cluster.json("drive add --host n1 --yes --slices 4 sliced")?.string("id")?.to_owned();
    cluster.ctl(&format!("drive drain {old} --wait 120"))?;
    cluster.ctl(&format!("drive remove {old} --yes"))?;
    cluster.ctl("config set block_map=1MiB")?;
    grow_to(&cluster, &id, 1024 * MIB)?;
    cluster.ctl("config set auto_balance=off")?;
    cluster.create_volume("v", "16MiB")?;
    let mut load = cluster.start_load("n1", "v", "log", "--reconnect")?;

    file.set_len(2048 * MIB)?;
    kill_while_growing(&cluster, &id)?;
    cluster.start("n1")?;
    load.wait_for_writes(100)?;
    let drive = grow_to(&cluster, &id, 2048 * MIB)?;
    for slice in drive.list("slices")? {
        ensure!(
            slice.uint("capacity_bytes")?.abs_diff(drive.uint("capacity_bytes")? / 4) < 8 * MIB,
            "{drive}"
        );
    }
    // The slices share the memory, and their maps get three quarters of it.
    assert_eq!(cluster.node_metric("n1", "blockd_drive_map_limit_bytes")?, MIB / 4 * 3);

    // Each volume has one chunk, and so lies on one slice.
    let volumes = [("a", 1), ("b", 2)];
    for (volume, pattern) in volumes {
        cluster.create_volume(volume, "288MiB --chunk-size 512MiB")?;
        exceed_old_size(&cluster, volume, "write", pattern)?;
    }
    load.stop()?;
    cluster.check("n1", "v", "log")?;
    volumes.iter().try_for_each(|(volume, pattern)| exceed_old_size(&cluster, volume, "read", *pattern))?;

    // The volumes are on different slices, so at least one outlives the first slice.
    cluster.kill("n1")?;
    file.set_len(2100 * MIB)?;
    file.write_all_at(&vec![0; 128 << 10], 0)?;
    let is_salvaged = |(volume, pattern): (&str, u8)| {
        let _ = cluster.ctl(&format!("recovery salvage {volume} {volume}.img --drives sliced"));
        std::fs::read(cluster.path(&format!("{volume}.img")))
            .is_ok_and(|image| image == vec![pattern; 288 << 20])
    };
    ensure!(volumes.into_iter().any(is_salvaged), "no volume was salvaged from the grown slices");
    cluster.destroy()
}
