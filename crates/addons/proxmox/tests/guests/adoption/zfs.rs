//! An adoption on one host with real ZFS, and the way back. The disk gets one copy.

use super::{Cluster, START_VM, STOP_VM, with_cluster};
use anyhow::{Result, ensure};
use guests::Machine;

const ZVOL: &str = "tank/data/blockd-adopt-zvol";
const ADOPTED: &str = "scsi0: fast:vm-101-disk-0\nunused0: zfs:vm-101-disk-0";
const STOP_BLOCKD: &str = "systemctl stop blockd.socket blockd";
const IS_SERVING: &str = r#"blockctl --format=json host show --local | grep '"serving"'"#;

/// Returns how much of the pool is used or reserved, according to ZFS itself.
fn used_percent(cluster: &mut Cluster) -> Result<u64> {
    let script =
        "zpool sync; set -- $(zfs list -Hp -o used,available tank/data); echo $((100 * $1 / ($1 + $2)))";
    Ok(cluster.sh(1, script)?.parse()?)
}

fn adopt(cluster: &mut Cluster) -> Result<()> {
    cluster.sh(1, &format!("echo 1 > /etc/pve/copies; {START_VM}"))?;
    cluster.run_command("--guest 101 --keep-source", 0)?;
    let percent = used_percent(cluster)?;
    ensure!(percent < 40, "one guest has taken {percent} % of the pool");

    // The drive grows under the writer, to within one step of 98 % of 85 % of the pool.
    cluster.run_command("", 0)?;
    let percent = used_percent(cluster)?;
    ensure!((79..=83).contains(&percent), "the reservation has filled {percent} % of the pool");
    ensure!(cluster.sh(1, &format!("zfs get -H -o value sync {ZVOL}"))? == "standard", "flushes are ignored");
    cluster.verify_config(1, ADOPTED)
}

/// The drive has grown since its mount, and its device may get another number. It must not be taken for a copy.
fn cut_power(cluster: &mut Cluster) -> Result<()> {
    // Only the ioctl BLKZNAME tells blockd this name.
    cluster.sh(1, &format!("grep ' storage {ZVOL}$' /var/lib/blockd/drive-devices; sync -f /etc"))?;
    cluster.hosts.clear();
    cluster.boot(1)?;
    cluster.retry(1, IS_SERVING)?;
    cluster.sh(1, START_VM)?;
    cluster.verify_config(1, ADOPTED)
}

/// Puts a clone of the serving drive at the drive's path. Only the name of its dataset reveals it.
fn offer_a_clone(cluster: &mut Cluster) -> Result<()> {
    let path = format!("/dev/zvol/{ZVOL}");
    cluster.sh(1, &format!("{STOP_VM}; zfs set refreservation=none {ZVOL}; zfs snapshot {ZVOL}@old"))?;
    cluster.sh(1, &format!("{STOP_BLOCKD}; zfs clone {ZVOL}@old tank/clone; zfs set volmode=none {ZVOL}"))?;
    cluster.retry(1, &format!("udevadm settle; [ -b /dev/zvol/tank/clone ]; ln -s ../clone {path}"))?;
    cluster.sh(1, "systemctl start blockd")?;
    cluster.retry(1, "journalctl -b -u blockd | grep 'was in use on another device'")?;
    cluster.retry(1, "blockctl --dry-run proxmox adopt | grep 'the run will wait'")?;

    cluster.sh(1, &format!("{STOP_BLOCKD}; rm {path}"))?;
    cluster.retry(1, &format!("zfs destroy -R {ZVOL}@old"))?;
    cluster.sh(1, &format!("zfs set volmode=dev refreservation=auto {ZVOL}"))?;
    cluster.retry(1, &format!("[ -b {path} ]; systemctl start blockd; {IS_SERVING}"))?;
    cluster.sh(1, START_VM).map(drop)
}

fn expect_datasets(cluster: &mut Cluster, expected: &str) -> Result<()> {
    let found = cluster.sh(1, "echo $(zfs list -H -r -t volume,snapshot -o name tank | sed s,.*/,,)")?;
    ensure!(found == expected, "the pool has {found} instead of {expected}");
    Ok(())
}

fn adopt_and_return(vdev: &str, disks: u32, disk_mib: u64) -> Result<()> {
    let machine = || -> Result<Machine> {
        (0..disks).try_fold(Machine::with_zfs()?, |it, index| {
            it.scratch_disk(&format!("disk{index}"), disk_mib << 20)
        })
    };
    let layout = format!("zfs_pool {vdev}; vm zfs");
    with_cluster(machine, &[layout.as_str()], |cluster| {
        adopt(cluster)?;
        cut_power(cluster)?;
        offer_a_clone(cluster)?;

        cluster.run_until("--back --headroom 1", 1, "copying")?;
        let sizes = format!("set -- $(zfs list -Hp -o refreservation,volsize {ZVOL})");
        cluster.sh(1, &format!("{sizes}; [ $1 -lt $2 ]; [ $1 -gt $(($2 / 2)) ]; rm /run/hold-copying"))?;
        ensure!(cluster.wait_for_exit()? == 0, "the way back has failed");
        cluster.verify_config(1, "scsi0: zfs:vm-101-disk-1\nunused0: zfs:vm-101-disk-0")?;
        expect_datasets(cluster, "vm-101-disk-0 vm-101-disk-1")?;

        // This time the drive reserves all free space before the move, and the source is deleted.
        cluster.run_command("", 0)?;
        cluster.verify_config(1, ADOPTED)?;
        expect_datasets(cluster, "blockd-adopt-zvol vm-101-disk-0")
    })
}

#[test]
#[ignore = "boots a Linux guest, and builds ZFS for it"]
fn a_mirror_is_adopted_and_returned() -> Result<()> {
    adopt_and_return("mirror", 2, 2048)
}

/// Five disks need a sector of padding for each block of the drive.
#[test]
#[ignore = "boots a Linux guest, and builds ZFS for it"]
fn a_raidz_is_adopted_and_returned() -> Result<()> {
    adopt_and_return("raidz", 5, 640)
}
