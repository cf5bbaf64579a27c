//! A drive with several slices, from its addition to its removal.

use crate::MIB;
use anyhow::{Result, ensure};
use e2e::{Cluster, Host, Json, Run, eventually, prerequisites, qemu};
use serde_json::Value;
use std::os::unix::fs::FileExt;

const VOLUMES: [(&str, u8); 2] = [("a", 1), ("b", 2)];

/// Waits until node `n1` is healthy, and has both volumes with their data.
fn check_data(cluster: &Cluster) -> Result<()> {
    eventually(60, || {
        let page = cluster.health_page("n1")?;
        ensure!(page.contains("200 OK"), "{page}");
        Ok(())
    })?;
    for (volume, pattern) in VOLUMES {
        cluster.wait(volume, "healthy")?;
        eventually(30, || qemu::io(&cluster.uri("n1", volume), &[&format!("read -P {pattern} 0 1028k")]))?;
    }
    Ok(())
}

fn only_drive(cluster: &Cluster) -> Result<Value> {
    let list = cluster.json("drive list")?;
    ensure!(list.list("drives")?.len() == 1, "{list}");
    Ok(list["drives"][0].clone())
}

/// Adds the drive at `path` in the work directory, and drains and removes the drive `old`. Returns the new drive's ID.
fn replace(cluster: &Cluster, old: &str, path: &str, slices: u8) -> Result<String> {
    let added = cluster.json(&format!("drive add --host n1 --yes --force=test --slices {slices} {path}"))?;
    cluster.ctl(&format!("drive drain {old} --wait 120"))?;
    cluster.ctl(&format!("drive remove {old} --yes"))?;
    Ok(added.string("id")?.into())
}

/// Recovers the volumes from the drive at `path`, and returns how many images have the right data.
fn salvage(cluster: &Cluster, path: &str) -> Result<usize> {
    let mut intact = 0;
    for (volume, pattern) in VOLUMES {
        let _ = cluster.ctl(&format!("recovery salvage {volume} image --drives {path}"));
        if let Ok(image) = std::fs::read(cluster.path("image")) {
            intact += usize::from(image[..1028 << 10].iter().all(|byte| *byte == pattern));
            std::fs::remove_file(cluster.path("image"))?;
        }
    }
    Ok(intact)
}

#[test]
fn sliced_drive_is_one_drive_from_its_addition_to_its_removal() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(1).drive_size("256MiB").shards(2).start()?;
    let file = std::fs::File::create(cluster.path("sliced"))?;
    file.set_len(512 * MIB)?;
    cluster.refused("drive add --host n1 --yes --slices 3 sliced", "E2911")?;
    let id = replace(&cluster, only_drive(&cluster)?.string("id")?, "sliced", 2)?;
    eventually(30, || {
        ensure!(only_drive(&cluster)?["state"] == "up", "a slice is not confirmed yet");
        Ok(())
    })?;
    for (volume, pattern) in VOLUMES {
        cluster.create_volume(volume, "16MiB")?;
        let writes = [format!("write -P {pattern} 0 1M"), format!("write -P {pattern} 1M 4k")];
        qemu::io(&cluster.uri("n1", volume), &[&writes[0], &writes[1], "flush"])?;
    }
    let drive = only_drive(&cluster)?;
    let replicas = Vec::from_iter(drive.list("slices")?.iter().map(|slice| slice["replicas"].clone()));
    ensure!(drive["id"] == *id && drive["replicas"] == 2 && replicas == [1, 1], "{drive}");
    eventually(30, || {
        let drives = cluster.shard_metric("n1", "blockd_shard_drives")?;
        ensure!(drives == [1.0, 1.0], "the shards have {drives:?} slices");
        Ok(())
    })?;
    assert_eq!(cluster.node_metric("n1", "blockd_drive_capacity_bytes")?, 512 * MIB);

    cluster.kill("n1")?;
    std::fs::rename(cluster.path("sliced"), cluster.path("renamed"))?;
    assert_eq!(salvage(&cluster, "renamed")?, 2);
    let reader = std::fs::File::open(cluster.path("renamed"))?;
    let mut start = vec![0; 128 << 10];
    reader.read_exact_at(&mut start, 0)?;
    file.write_all_at(&vec![0; start.len()], 0)?;
    assert_eq!(salvage(&cluster, "renamed")?, 1, "the second slice is found without the first");
    file.write_all_at(&start, 0)?;
    cluster.start("n1")?;
    check_data(&cluster)?;
    cluster.verify("b")?;

    replace(&cluster, &id, &cluster.drive_path("n1").display().to_string(), 1)?;
    check_data(&cluster)?;
    only_drive(&cluster)?;
    // The last slice to close releases the device.
    eventually(30, || cluster.command("drive add --host n1 --yes --force=test renamed").run())?;
    cluster.destroy()
}
