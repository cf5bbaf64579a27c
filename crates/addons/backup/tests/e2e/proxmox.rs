//! VMs of Proxmox VE are frozen, backed up and restored with their configurations. The daemon runs the real helper,
//! with the stand-ins of `crates/addons/proxmox/plugin/t/lib/TestSite.pm`.

use super::kit::with_passphrase;
use super::*;
use e2e::{Host, prerequisites};
use std::fs;

const DISKS: [&str; 2] = ["vm-100-disk-0", "vm-100-disk-1"];
const CONFIGURATION: &str = "agent: 1
cipassword: swordfish
name: web
net0: virtio=BC:24:11:00:00:01,bridge=vmbr0
onboot: 1
scsi0: fast:vm-100-disk-0,size=2M
scsi1: fast:vm-100-disk-1,size=2M
smbios1: uuid=11111111-2222-4333-8444-555555555555
";

/// Starts a cluster whose only host is in the Proxmox VE cluster `owner`.
fn start_site(owner: &str) -> Result<Cluster> {
    prerequisites::require(&["prove"])?;
    let cluster = Host::shared()?.cluster(1).start()?;
    fs::create_dir_all(cluster.path("pve/nodes/pve1/qemu-server"))?;
    fs::write(cluster.path("pve/blockd-owner"), owner)?;
    let script = format!(
        "#!/bin/sh\ncd '{}'\nexport BLOCKD_TEST_SITE='{}'\nexec perl -Ilib -It/lib -MTestSite bin/guest \"$@\"\n",
        e2e::binaries::workspace_root().join("crates/addons/proxmox/plugin").display(),
        cluster.path("pve").display()
    );
    fs::write(cluster.path("script"), script)?;
    cluster.program("install").arg(cluster.path("script")).arg(cluster.dir().join("proxmox-helper")).run()?;
    cluster.ctl("dev up --backup")?;
    Ok(cluster)
}

fn configure(cluster: &Cluster, text: &str) -> Result<()> {
    fs::write(cluster.path("new.conf"), text)?;
    fs::rename(cluster.path("new.conf"), cluster.path("pve/nodes/pve1/qemu-server/100.conf"))?;
    Ok(fs::write(cluster.path("pve/.vmlist"), text)?)
}

fn configuration(cluster: &Cluster, vmid: u32) -> Result<String> {
    Ok(fs::read_to_string(cluster.path(&format!("pve/nodes/pve1/qemu-server/{vmid}.conf")))?)
}

/// Creates and starts VM 100, and waits until the daemon has recorded it and freezes it.
fn start_vm(cluster: &Cluster, options: &str) -> Result<Vec<Guest>> {
    let mut disks = Vec::new();
    for disk in DISKS {
        disks.push(Guest::start(cluster, "n1", disk, 2, &format!("--label pve.owner=old {options}"))?);
    }
    fs::write(cluster.path("pve/100.running"), "1")?;
    configure(cluster, CONFIGURATION)?;
    let mut attempt = 0;
    e2e::eventually(60, || {
        attempt += 1;
        cluster.ctl(&format!("snapshot create vm-100@probe{attempt}"))?;
        let timeline = cluster.json("timeline vm-100")?;
        ensure!(timeline["points"][0]["frozen"] == true, "{timeline}");
        Ok(())
    })?;
    ensure!(fs::read_to_string(cluster.path("pve/100.agent"))?.ends_with("freeze thaw "));
    Ok(disks)
}

/// Returns the contents of the disks.
fn stop_vm(cluster: &Cluster, disks: Vec<Guest>) -> Result<Vec<Vec<u8>>> {
    let mut images = Vec::new();
    for (name, disk) in DISKS.into_iter().zip(disks) {
        disk.client.disconnect();
        cluster.wait(name, "detached")?;
        images.push(disk.image);
    }
    fs::remove_file(cluster.path("pve/100.running"))?;
    Ok(images)
}

fn check_disks(cluster: &Cluster, vmid: u32, images: &[Vec<u8>]) -> Result<()> {
    for (index, image) in images.iter().enumerate() {
        let disk = format!("vm-{vmid}-disk-{index}");
        ensure!(configuration(cluster, vmid)?.contains(&format!("scsi{index}: fast:{disk},")));
        ensure!(read_uri(&cluster.uri("n1", &disk))? == *image, "{disk} has other data");
        cluster.wait(&disk, "detached")?;
    }
    Ok(())
}

#[test]
#[ignore = "needs two clusters"]
fn a_kit_brings_back_an_encrypted_vm_that_is_newer_than_it() -> Result<()> {
    let old = start_site("old")?;
    old.ctl("key generate")?;
    add_repository(&old, &old.path("repo").display().to_string())?;
    old.ctl("plan set all --for cluster --backups yearly --keep-backups last=3")?;
    let kit = old.path("kit").display().to_string();
    with_passphrase(&old, &format!("kit save {kit}"))?.success()?;
    let disks = start_vm(&old, "--encrypt")?;
    let backup = back_up(&old, "backup create --plan all")?;
    for command in [format!("backup show {backup}").as_str(), "timeline vm-100", "audit list", "job list"] {
        ensure!(
            !old.ctl(&format!("--format json {command}"))?.contains("swordfish"),
            "{command} shows a secret"
        );
    }
    let images = stop_vm(&old, disks)?;
    old.ctl("dev down")?;

    let new = start_site("new")?;
    with_passphrase(&new, &format!("kit import {kit}"))?.success()?;
    assert_eq!(new.json("timeline vm-100")?["points"][0]["frozen"], true);
    new.refused("restore vm-100 latest-backup --yes", "E2861")?.mentions(&["net0", "onboot"])?;
    new.ctl("restore vm-100 latest-backup --yes --allow networks --allow onboot")?;
    assert_eq!(configuration(&new, 100)?, CONFIGURATION);
    check_disks(&new, 100, &images)?;
    for disk in DISKS {
        let shown = new.show(disk)?;
        ensure!(shown["key"].is_string() && shown["labels"]["pve.owner"] == "new", "{shown}");
    }
    new.destroy()?;
    old.destroy()
}

#[test]
#[ignore = "needs two clusters"]
fn a_standby_is_rehearsed_without_a_network_and_its_promotion_creates_the_vm() -> Result<()> {
    let old = start_site("old")?;
    let url = old.path("repo").display().to_string();
    add_repository(&old, &url)?;
    let disks = start_vm(&old, "")?;
    old.ctl("backup create vm-100")?;
    let images = stop_vm(&old, disks)?;
    old.ctl("dev down")?;

    let new = start_site("new")?;
    new.ctl(&format!("repository add r {url} --key-file {}", old.path("key").display()))?;
    new.ctl("standby add vm-*")?;
    std::fs::rename(old.path("repo"), old.path("gone"))?;
    new.ctl("restore vm-100 latest-snapshot --copy")?;
    let rehearsal = configuration(&new, 101)?;
    ensure!(rehearsal.contains("link_down=1") && !rehearsal.contains("onboot"), "{rehearsal}");
    check_disks(&new, 101, &images)?;

    // Without an answer about the network, only the disks are promoted.
    let promoted = new.refused("standby promote vm-100 --offline --yes", "E2861")?.stderr;
    let (_, advice) = promoted.rsplit_once("run: blockctl ").with_context(|| promoted.clone())?;
    new.ctl(&format!("{} --yes --allow networks --allow onboot", advice.lines().next().unwrap_or_default()))?;
    assert_eq!(configuration(&new, 100)?, CONFIGURATION);
    check_disks(&new, 100, &images)?;
    assert_eq!(new.show(DISKS[1])?["labels"]["pve.owner"], "new");
    new.destroy()?;
    old.destroy()
}

#[test]
#[ignore = "needs two clusters"]
fn a_promotion_creates_the_vm_even_if_no_client_waits_for_it() -> Result<()> {
    let old = start_site("old")?;
    let url = old.path("repo").display().to_string();
    add_repository(&old, &url)?;
    let disks = start_vm(&old, "")?;
    old.ctl("backup create vm-100")?;
    let images = stop_vm(&old, disks)?;
    old.ctl("dev down")?;

    let new = start_site("new")?;
    new.ctl(&format!("repository add r {url} --key-file {}", old.path("key").display()))?;
    new.ctl("standby add vm-100")?;
    // The command makes the one call that a client of the API would make.
    let started = new.json("standby promote vm-100 --yes --no-wait --allow networks --allow onboot")?;
    let job = started["jobs"][0].to_string().replace('"', "");
    ensure!(new.ctl(&format!("job wait {job}"))?.contains("Created vm-100 in Proxmox VE"));
    assert_eq!(configuration(&new, 100)?, CONFIGURATION);
    check_disks(&new, 100, &images)?;
    new.destroy()?;
    old.destroy()
}

#[test]
#[ignore = "takes many steps"]
fn a_restore_in_place_keeps_the_disks_and_the_configuration_that_it_replaces() -> Result<()> {
    let cluster = start_site("old")?;
    let mut disks = start_vm(&cluster, "")?;
    cluster.ctl("snapshot create vm-100@good")?;
    let good = Vec::from_iter(disks.iter().map(|disk| disk.image.clone()));
    disks.iter_mut().try_for_each(Guest::change)?;
    let changed = stop_vm(&cluster, disks)?;
    configure(&cluster, &format!("args: -S\n{CONFIGURATION}"))?;

    let restored = cluster.json("restore vm-100 @good --yes")?;
    assert_eq!(configuration(&cluster, 100)?, CONFIGURATION);
    check_disks(&cluster, 100, &good)?;

    let copy = format!("restore vm-100 {} --copy --yes", restored.string("previous")?);
    let id = "args:eab6b8b065131cab9718da4fc7c26d8f";
    cluster.refused(&copy, "E2861")?.mentions(&[id])?;
    // blockctl leaves root's consent only in the real /etc/pve.
    cluster.refused(&format!("{copy} --allow {id}"), "E2861")?.mentions(&["Only root can allow it"])?;
    fs::create_dir_all(cluster.path("pve/priv"))?;
    fs::write(cluster.path(&format!("pve/priv/blockd-allowed-{}", id.replace(':', "-"))), "")?;
    cluster.ctl(&format!("{copy} --allow {id}"))?;
    let text = configuration(&cluster, 101)?;
    ensure!(text.contains("args: -S") && !text.contains("onboot") && !text.contains("lock"), "{text}");
    check_disks(&cluster, 101, &changed)?;
    cluster.destroy()
}
