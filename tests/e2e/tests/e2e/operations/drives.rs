//! Drives that are renamed, enlarged or replaced, hosts that are reinstalled, and discards on the device.

use crate::MIB;
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json, Run, eventually, prerequisites, qemu};
use serde_json::Value;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Starts three nodes with a volume `v` that holds 8 MiB.
fn cluster_with_data() -> Result<Cluster> {
    let cluster = Host::shared()?.cluster(3).drive_size("256MiB").start()?;
    cluster.create_volume("v", "16MiB")?;
    qemu::io(&cluster.uri("n1", "v"), &["write -P 1 0 8M", "flush"])?;
    cluster.wait("v", "healthy")?;
    Ok(cluster)
}

fn check_data(cluster: &Cluster, node: &str) -> Result<()> {
    cluster.wait("v", "healthy")?;
    cluster.wait("v", "detached")?;
    eventually(30, || qemu::io(&cluster.uri(node, "v"), &["read -P 1 0 8M"]))?;
    cluster.verify("v")?;
    wait_for_health_page(cluster, node, "200 OK")
}

fn wait_for_health_page(cluster: &Cluster, node: &str, text: &str) -> Result<()> {
    eventually(60, || {
        let page = cluster.health_page(node)?;
        ensure!(page.contains(text), "{page}");
        Ok(())
    })
}

/// Returns the node's only drive.
fn drive_of(cluster: &Cluster, node: &str) -> Result<Value> {
    let list = cluster.json("drive list")?;
    let drives: Vec<&Value> = list.list("drives")?.iter().filter(|drive| drive["node"] == node).collect();
    ensure!(drives.len() == 1, "{list}");
    Ok(drives[0].clone())
}

fn resize(path: &Path, size: u64) -> Result<()> {
    Ok(std::fs::File::options().write(true).create(true).truncate(false).open(path)?.set_len(size)?)
}

/// Adds `new` to the node, with further `options` of `drive add`, and drains and removes the drive `old`.
fn replace(cluster: &Cluster, node: &str, old: &str, new: &Path, options: &str) -> Result<()> {
    cluster.command(&format!("drive add --host {node} --yes {options}")).arg(new).run()?;
    cluster.ctl(&format!("drive drain {old} --wait 120"))?;
    cluster.ctl(&format!("drive remove {old} --yes")).map(drop)
}

/// Writes 8 MiB, deletes the volume, and waits until the file has shrunk accordingly.
fn delete_volume_and_wait_for_discards(cluster: &Cluster, file: &Path) -> Result<()> {
    let allocated = || Ok::<_, anyhow::Error>(std::fs::metadata(file)?.blocks() * 512);
    cluster.wait("v", "detached")?;
    qemu::io(&cluster.uri("n1", "v"), &["write -P 2 8M 8M", "flush"])?;
    let before = allocated()?;
    cluster.wait("v", "detached")?;
    cluster.ctl("volume delete v --yes")?;
    eventually(120, || {
        ensure!(allocated()? + 6 * MIB < before, "{} of {before} bytes are still allocated", allocated()?);
        Ok(())
    })
}

#[test]
fn renamed_drive_is_found_and_its_freed_space_is_discarded() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let cluster = cluster_with_data()?;
    let old = cluster.drive_path("n2");
    let new = cluster.drive_path("n2").with_file_name("drive1");
    cluster.kill("n2")?;
    std::fs::rename(&old, &new)?;
    std::fs::write(&old, vec![7; 1 << 20])?;
    cluster.start("n2")?;
    eventually(30, || {
        ensure!(Path::new(drive_of(&cluster, "n2")?.string("path")?) == new, "the old path is listed");
        Ok(())
    })?;
    check_data(&cluster, "n2")?;
    ensure!(std::fs::read(&old)? == vec![7; 1 << 20], "the foreign disk was written");
    delete_volume_and_wait_for_discards(&cluster, &new)?;
    cluster.destroy()
}

/// A loop device, which is detached on drop.
struct LoopDevice(PathBuf);

impl LoopDevice {
    fn attach(cluster: &Cluster, file: &Path) -> Result<LoopDevice> {
        Ok(LoopDevice(cluster.program("losetup").words("--find --show").arg(file).run()?.trim().into()))
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = std::process::Command::new("losetup").arg("--detach").arg(&self.0).status();
    }
}

#[test]
fn renumbered_block_device_is_found_and_its_freed_space_is_discarded() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let cluster = cluster_with_data()?;
    let file = cluster.path("disk");
    let foreign = cluster.path("foreign");
    resize(&file, 256 * MIB)?;
    resize(&foreign, 256 * MIB)?;
    let Ok(first) = LoopDevice::attach(&cluster, &file) else {
        cluster.destroy()?;
        return prerequisites::skip("block devices need root and losetup");
    };
    replace(&cluster, "n2", drive_of(&cluster, "n2")?.string("id")?, &first.0, "")?;
    cluster.kill("n2")?;
    std::fs::remove_file(cluster.drive_path("n2"))?;
    let second = LoopDevice::attach(&cluster, &file)?;
    drop(first);
    let _foreign = LoopDevice::attach(&cluster, &foreign)?;
    cluster.start("n2")?;
    check_data(&cluster, "n2")?;
    assert_eq!(Path::new(drive_of(&cluster, "n2")?.string("path")?), second.0);
    delete_volume_and_wait_for_discards(&cluster, &file)?;
    cluster.destroy()
}

#[test]
fn live_and_dead_drives_are_replaced_in_a_three_node_cluster() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let cluster = cluster_with_data()?;
    let second = cluster.path("second");
    let third = cluster.path("third");
    resize(&second, 256 * MIB)?;
    replace(&cluster, "n2", drive_of(&cluster, "n2")?.string("id")?, &second, "")?;
    check_data(&cluster, "n2")?;

    let dead = drive_of(&cluster, "n2")?;
    cluster.kill("n2")?;
    std::fs::remove_file(&second)?;
    std::fs::remove_file(cluster.drive_path("n2"))?;
    // `dev start` returns only once all drives of the node are serving.
    let starting = cluster.command("dev start n2").start()?;
    wait_for_health_page(&cluster, "n2", "no disk holds this drive")?;
    resize(&third, 256 * MIB)?;
    replace(&cluster, "n2", dead.string("id")?, &third, "")?;
    starting.wait()?.success()?;
    check_data(&cluster, "n2")?;
    cluster.destroy()
}

#[test]
fn grown_drive_is_reported_and_used_after_it_is_reformatted() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let cluster = cluster_with_data()?;
    let path = cluster.drive_path("n2");
    resize(&path, 512 * MIB)?;
    let old = eventually(60, || {
        let drive = drive_of(&cluster, "n2")?;
        ensure!(drive.uint("unused_bytes")? == 256 * MIB, "{drive}");
        Ok(drive)
    })?;
    ensure!(cluster.ctl("drive list")?.contains("(+256 MiB unused)"));
    ensure!(cluster.ctl("status")?.contains("DRIVE_GROWN"));

    cluster.kill("n2")?;
    let info: Value = serde_json::from_slice(&std::fs::read(cluster.dir().join("cluster.json"))?)?;
    let options = format!("--force --host 2 --cluster {}", info.string("cluster")?);
    cluster.host().command("blockd").arg("format").arg(&path).words(&options).run()?;
    let starting = cluster.command("dev start n2").start()?;
    // The drain is refused until the restarted host has reported its new drive.
    eventually(60, || cluster.ctl(&format!("--dry-run drive drain {}", old.string("id")?)))?;
    cluster.ctl(&format!("drive drain {} --wait 120", old.string("id")?))?;
    cluster.ctl(&format!("drive remove {} --yes", old.string("id")?))?;
    starting.wait()?.success()?;
    check_data(&cluster, "n2")?;
    let new = drive_of(&cluster, "n2")?;
    ensure!(new.uint("capacity_bytes")? > 400 * MIB && new.uint("unused_bytes")? == 0, "{new}");
    cluster.destroy()
}

#[test]
fn reinstalled_host_takes_back_its_name_and_its_drive() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let cluster = cluster_with_data()?;
    let drive = drive_of(&cluster, "n3")?;
    cluster.refused("host readmit n3 --yes", "E1168")?;
    cluster.kill("n3")?;
    let (state, old_state) = (cluster.dir().join("n3/state"), cluster.path("old-state"));
    cluster.program("mv").arg(&state).arg(&old_state).run()?;
    // The new host has only the name and a token.
    super::certificates::give_token(&cluster, "n3")?;
    cluster.edit_config("n3", "node_id = 3", "")?;
    cluster.edit_config("n3", "cluster =", "# cluster =")?;
    cluster.edit_config("n3", "drives =", "# drives =")?;
    qemu::io(&cluster.uri("n1", "v"), &["write -P 2 8M 1M", "flush"])?;

    ensure!(cluster.start("n3").is_err(), "a new state directory became the host without permission");
    eventually(30, || cluster.ctl("host readmit n3 --yes"))?;
    cluster.start("n3")?;
    check_data(&cluster, "n3")?;
    assert_eq!(drive_of(&cluster, "n3")?["id"], drive["id"]);
    let written = cluster.node_metric("n3", "blockd_drive_written_bytes_total")?;
    ensure!(written < 6 * MIB, "the drive was refilled with {written} bytes");

    // The old host returns, but stays shut out.
    let config = cluster.path("old.toml");
    let metads = cluster.dir().join("metad.addrs");
    let sockets = "nbd_socket = 'old-nbd.sock'\nadmin_socket = 'old-admin.sock'";
    std::fs::write(&config, format!("state_dir = 'old-state'\nmetad_file = {metads:?}\n{sockets}"))?;
    std::fs::remove_file(old_state.join("drives"))?;
    let address = cluster.json("host show n3")?["data_address"].clone();
    let mut old_host = cluster.host().command("blockd").arg("--config").arg(&config).start()?;
    eventually(60, || {
        old_host.ensure_running()?;
        let mut socket = std::os::unix::net::UnixStream::connect(cluster.path("old-admin.sock"))?;
        std::io::Write::write_all(&mut socket, b"GET /healthz HTTP/1.0\r\n\r\n")?;
        std::io::read_to_string(socket)?.find("is not host n3").context("the old host was not refused")
    })?;
    assert_eq!(cluster.json("host show n3")?["data_address"], address);
    drop(old_host);
    cluster.destroy()
}
