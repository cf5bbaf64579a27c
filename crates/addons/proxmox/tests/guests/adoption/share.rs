//! `blockctl proxmox add-share` on two hosts, with the NFS client of Linux.

use super::{lvm_machine, with_cluster};
use anyhow::Result;

const MOUNT: &str = "/mnt/blockd/isos";

#[test]
#[ignore = "boots two Linux guests"]
fn a_share_becomes_a_storage_that_all_hosts_have_mounted() -> Result<()> {
    with_cluster(lvm_machine, &["true"; 2], |cluster| {
        cluster.sh(1, r#"sed -i '2s/, "pve3".*/}}/' /etc/pve/.members"#)?;
        for host in 1..=2 {
            let package = cluster.hosts[host - 1].upload(&hosts::share_package()?)?;
            cluster.sh(host, &format!("dpkg -i {package}"))?;
            cluster.retry(host, "blockctl --yes drive add /dev/disk/by-id/virtio-disk0")?;
        }
        cluster.retry(1, "blockctl volume show isos || blockctl volume create isos --size 128MiB")?;
        cluster.retry(1, "blockctl share show isos || blockctl share create isos")?;

        // Under emulation, the first mount can take longer than its unit waits. The command then continues where it was.
        let output = cluster.retry(1, "blockctl --yes proxmox add-share isos 2>&1")?;
        cluster.say(&output);
        cluster.sh(1, &format!("pvesh get /storage | grep {MOUNT}/proxmox"))?;
        for host in 1..=2 {
            cluster.sh(host, &format!("findmnt -t nfs4 -O nosuid,nodev,hard {MOUNT}"))?;
        }
        cluster.sh(1, &format!("cp /usr/bin/blockd-map {MOUNT}/proxmox/debian.iso"))?;
        cluster.sh(2, &format!("cmp /usr/bin/blockd-map {MOUNT}/proxmox/debian.iso"))?;

        cluster.sh(1, "blockctl --yes proxmox add-share isos --remove")?;
        cluster.sh(1, "[ $(pvesh get /storage | grep -c isos) = 0 ]")?;
        for host in 1..=2 {
            cluster.sh(host, &format!("[ $(grep -c {MOUNT} /proc/mounts) = 0 ]"))?;
        }
        Ok(())
    })
}
