//! Disks move from a real Ceph cluster to blockd and back: with the commands of the guide, and under a running guest.

use crate::guide::code_block;
use crate::workload;
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json, Run, eventually, prerequisites, wait_until};
use guests::{Init, Machine, Vm};
use hosts::Ceph;
use serde_json::{Value, json};
use std::fs;

const GUIDE: &str = "guides/volumes.md";
const MIB: u64 = 1 << 20;
const IMAGE_BYTES: u64 = 256 * MIB;
/// The allowance for the metadata of an image's file system, and for the rounding to extents.
const OVERHEAD_BYTES: u64 = 4 * MIB;

/// Creates an image with 16 MiB of files. Its snapshot has a clone, and both the image and the clone then get 4 MiB more.
const CREATE_IMAGES: &str = "
    mkdir files
    head -c 16M /dev/urandom > files/data
    mke2fs -q -t ext4 -b 4096 -d files web.raw 256M
    rbd import --no-progress web.raw vms/web
    rbd snap create vms/web@monday
    rbd snap protect vms/web@monday
    rbd clone vms/web@monday vms/clone
    qemu-io -f raw -c 'write -P 1 200M 4M' rbd:vms/web:conf=ceph.conf
    qemu-io -f raw -c 'write -P 2 220M 4M' rbd:vms/clone:conf=ceph.conf
    rbd info vms/clone | grep 'parent: vms/web@monday'";

/// Runs a script in the cluster's work directory, with `blockctl` and `rbd` set up for the two clusters.
fn sh(cluster: &Cluster, script: &str) -> Result<String> {
    let mut bash = cluster.program("bash");
    bash.words("-e -o pipefail -c")
        .arg(format!(r#"blockctl() {{ "$BLOCKCTL" --dir "$DIR" "$@"; }}; {script}"#));
    bash.env("BLOCKCTL", cluster.host().bin_dir().join("blockctl")).env("DIR", cluster.dir());
    bash.env("CEPH_CONF", cluster.path("ceph.conf")).run()
}

/// Runs the guide's code block that contains `text`, for another image and volume than the guide's.
fn follow_guide(cluster: &Cluster, text: &str, image: &str, volume: &str) -> Result<String> {
    let script = code_block(GUIDE, text)?.replace("32GiB", &IMAGE_BYTES.to_string());
    sh(cluster, &script.replace("vms/web ", &format!("{image} ")).replace(" web ", &format!(" {volume} ")))
}

/// Returns the checksum that the image and the volume have in common.
fn common_checksum(cluster: &Cluster, image: &str, volume: &str) -> Result<String> {
    let output = follow_guide(cluster, "sha256sum", image, volume)?;
    let (in_ceph, in_blockd) = output.trim().split_once('\n').context("expected two checksums")?;
    ensure!(in_ceph == in_blockd, "{image} differs from the volume {volume}");
    Ok(in_ceph.to_owned())
}

/// Returns the bytes that one copy of an image has in Ceph, without those of its snapshots.
fn bytes_in_ceph(cluster: &Cluster, image: &str) -> Result<u64> {
    let extents: Value = serde_json::from_str(&sh(cluster, &format!("rbd diff --format json {image}"))?)?;
    extents.as_array().context("expected a list")?.iter().map(|extent| extent.uint("length")).sum()
}

fn move_stopped_disks(cluster: &Cluster) -> Result<()> {
    sh(cluster, CREATE_IMAGES)?;
    let mut checksums = Vec::new();
    for (image, volume, data_mib) in
        [("vms/web", "web", 20), ("vms/web@monday", "monday", 16), ("vms/clone", "clone", 20)]
    {
        follow_guide(cluster, "rbd export", image, volume)?;
        let checksum = common_checksum(cluster, image, volume)?;
        ensure!(!checksums.contains(&checksum), "{image} has the same contents as another image");
        checksums.push(checksum);

        // The figure reaches metad with the heartbeats.
        let used = eventually(60, || {
            let used = cluster.show(volume)?.uint("used_bytes")?;
            ensure!(
                (data_mib * MIB..=data_mib * MIB + OVERHEAD_BYTES).contains(&used),
                "{volume} uses {used} bytes"
            );
            Ok(used)
        })?;
        println!("{image}: {} bytes in Ceph, {used} in blockd", bytes_in_ceph(cluster, image)?);
    }
    sh(cluster, "blockctl volume export clone clone.raw; e2fsck -fn clone.raw")?;

    follow_guide(cluster, "rbd import", "vms/web", "web")?;
    common_checksum(cluster, "vms/web-returned", "web")?;
    let returned = bytes_in_ceph(cluster, "vms/web-returned")?;
    println!("vms/web-returned: {returned} bytes in Ceph");
    ensure!(returned < IMAGE_BYTES / 4, "the returned image is not sparse");
    Ok(())
}

/// Moves the guest's disk to the block node `target` with a mirror job, as `qm disk move` of Proxmox VE does.
fn mirror(vm: &mut Vm, source: &str, target: &Value) -> Result<()> {
    vm.monitor.execute("blockdev-add", target)?;
    let job = json!({
        "job-id": "move", "device": source, "target": target["node-name"], "sync": "full", "auto-dismiss": false,
    });
    vm.monitor.execute("blockdev-mirror", &job)?;
    for (status, command) in [("ready", "job-complete"), ("concluded", "job-dismiss")] {
        wait_until(&format!("the mirror job to be {status}"), 600, || {
            let job = &vm.monitor.execute("query-jobs", &json!({}))?[0];
            ensure!(job["error"].is_null(), "{job}");
            Ok(job["status"] == status)
        })?;
        vm.monitor.execute(command, &json!({"id": "move"}))?;
    }

    // QEMU refuses this if the guest still uses the source.
    vm.monitor.execute("blockdev-del", &json!({"node-name": source})).map(drop)
}

fn move_running_guest(cluster: &Cluster) -> Result<()> {
    let in_ceph = |image: &str| {
        let conf = cluster.path("ceph.conf");
        json!({"driver": "rbd", "node-name": image, "pool": "vms", "image": image, "conf": conf, "discard": "unmap"})
    };
    let in_blockd = json!({
        "driver": "nbd", "node-name": "volume", "export": "live", "reconnect-delay": 120, "discard": "unmap",
        "server": {"type": "unix", "path": cluster.nbd_socket("n1")},
    });
    cluster.create_volume("live", &IMAGE_BYTES.to_string())?;
    sh(cluster, "rbd clone vms/web@monday vms/live; rbd create vms/live-returned --size 256M")?;

    let machine = Machine::new(Init::Shell)?;
    let arguments =
        ["-blockdev", &in_ceph("live").to_string(), "-device", "virtio-blk-pci,drive=live,serial=live"];
    let mut vm = machine.boot(&arguments.map(String::from))?;
    let disk = vm.disk("live")?;
    vm.sh(&format!("dmesg --clear; mount {disk} /mnt"))?;
    workload::start(&mut vm)?;
    workload::wait_for_progress(&mut vm, &disk)?;

    mirror(&mut vm, "live", &in_blockd).context("on the way to blockd")?;
    workload::wait_for_progress(&mut vm, &disk)?;
    println!("live: {} bytes in blockd", cluster.show("live")?.uint("used_bytes")?);
    mirror(&mut vm, "volume", &in_ceph("live-returned")).context("on the way back")?;
    workload::wait_for_progress(&mut vm, &disk)?;
    workload::stop(&mut vm)?;

    // The guest has never read this file, which came from the parent of its disk.
    assert_eq!(vm.sh("cksum < /mnt/data")?, sh(cluster, "cksum < files/data")?.trim());
    vm.sh(&format!("umount /mnt; e2fsck -fn {disk}"))?;
    workload::check_kernel_log(&mut vm)?;
    cluster.verify("live")
}

#[test]
#[ignore = "starts Ceph and boots a guest"]
fn disks_move_from_ceph_and_back() -> Result<()> {
    guests::require_ceph_clients()?;
    prerequisites::require(&["qemu-io", "mke2fs"])?;
    println!("Ceph {}", Ceph::install()?);
    let host = Host::optimized()?;
    let ceph = Ceph::start(2048)?;
    ceph.tool("ceph osd pool create vms 8")?;
    let cluster = host.cluster(3).start()?;
    fs::write(cluster.path("ceph.conf"), ceph.client_config())?;

    move_stopped_disks(&cluster)?;
    move_running_guest(&cluster)?;
    cluster.destroy()
}
