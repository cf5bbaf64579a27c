//! Repositories on the kernel's own NFS and SMB clients. One guest is both the NAS and a cluster of one host.

use anyhow::{Context, Result, ensure};
use e2e::{Json, eventually};
use guests::{Init, Machine, Vm};
use serde_json::Value;

/// The limit for a condition in the guest, in seconds.
const TIMEOUT_SECS: u64 = 400;

/// Starts both servers, and describes the SMB share as Proxmox VE does. The default grace period of NFS would add 90
/// seconds to each start.
const SERVERS: &str = r"mkdir -p /srv/nfs/photos /srv/smb /etc/nfs.conf.d /etc/pve/priv/storage
printf '[nfsd]\ngrace-time=10\nlease-time=10\n' > /etc/nfs.conf.d/test.conf
echo '/srv/nfs 127.0.0.1(rw,sync,no_root_squash,no_subtree_check)' > /etc/exports
systemctl start nfs-server
chmod 777 /srv/smb
printf '[global]\n[backups]\npath = /srv/smb\nread only = no\n' > /etc/ksmbd/ksmbd.conf
ksmbd.adduser -a backup -p hunter,2
modprobe ksmbd
systemctl start ksmbd
printf 'cifs: office\n\tserver 127.0.0.1\n\tshare backups\n\tusername backup\n' > /etc/pve/storage.cfg
echo password=hunter,2 > /etc/pve/priv/storage/office.pw";

fn uri(volume: &str) -> String {
    format!("'nbd+unix:///{volume}?socket=/run/blockd/nbd.sock'")
}

/// Polls slowly, because starting a program takes much of an emulated CPU.
fn wait_for(vm: &mut Vm, script: &str, phrase: &str) -> Result<()> {
    eventually(TIMEOUT_SECS, || {
        let reply = vm.run(&format!("sleep 3; {script}"))?;
        ensure!(reply.stdout.contains(phrase), "expected {phrase:?} from `{script}`: {reply}");
        Ok(())
    })
}

/// Fills the volume `v` and a file with the same random data.
fn fill(vm: &mut Vm, file: &str) -> Result<()> {
    vm.sh(&format!("head -c 4M /dev/urandom > {file}"))?;
    // Under emulation, blockd can run out of time to open a volume after it has started.
    eventually(TIMEOUT_SECS, || vm.sh(&format!("qemu-img convert -n -f raw -O raw {file} {}", uri("v"))))
        .map(drop)
}

fn restore(vm: &mut Vm, repository: &str, file: &str) -> Result<()> {
    vm.sh(&format!("blockctl backup restore v --repository {repository} --as {repository}"))?;
    vm.sh(&format!("qemu-img compare -f raw -F raw {file} {}", uri(repository))).map(drop)
}

fn add_repositories(vm: &mut Vm) -> Result<()> {
    let refused = vm.run("blockctl repository add nfs nfs://127.0.0.1/srv/absent")?;
    ensure!(refused.stderr.contains("exports this path"), "{refused}");
    vm.sh("blockctl repository add nfs nfs://127.0.0.1/srv/nfs; test -f /srv/nfs/blockd/config")?;
    let added = vm.sh("blockctl repository add smb proxmox://office; test -f /srv/smb/blockd/config")?;
    ensure!(added.contains("smb://127.0.0.1/backups"), "{added}");
    // From now on, the cluster must not depend on Proxmox VE's files.
    vm.sh("rm -r /etc/pve").map(drop)
}

fn back_up_through_an_outage(vm: &mut Vm) -> Result<()> {
    fill(vm, "second")?;
    vm.sh("blockctl repository set nfs --bwlimit 1KB/s")?;
    let started: Value =
        serde_json::from_str(&vm.sh("blockctl --format json backup create v --repository nfs --no-wait")?)?;
    let job = started.string("jobs/0")?;
    wait_for(vm, &format!("blockctl job show {job}"), "of 4 MiB")?;
    vm.sh("systemctl stop nfs-server; blockctl repository set nfs --bwlimit 0")?;
    wait_for(vm, "blockctl job list", "it is waiting")?;

    // Each of these would hang on an ordinary hard mount, or wait behind the job that hangs.
    vm.sh("df; sync")?;
    fill(vm, "third")?;
    vm.sh("blockctl backup create v --repository smb")?;
    wait_for(vm, "blockctl status --format json", "cannot use repository nfs")?;
    let listed = vm.sh("blockctl backup list --repository nfs")?;
    ensure!(listed.contains("4 MiB"), "the outage has emptied the list: {listed}");

    vm.sh(&format!("systemctl start nfs-server; blockctl job wait {job} --timeout 8m")).map(drop)
}

fn scenario(vm: &mut Vm) -> Result<()> {
    let package = vm.upload(&hosts::package()?)?;
    let drive = vm.disk("drive")?;
    vm.sh(&format!("dpkg -i {package}"))?;
    vm.sh(&format!("blockctl cluster init --address 127.0.0.1; blockctl drive add {drive} --yes"))?;
    vm.sh("blockctl volume create v --size 4MiB")?;
    fill(vm, "first")?;
    vm.sh(SERVERS)?;
    add_repositories(vm)?;
    vm.sh("blockctl backup create v --repository nfs")?;
    back_up_through_an_outage(vm)?;
    // A new process must mount both shares again by itself.
    vm.sh("systemctl restart blockd-backup")?;
    restore(vm, "nfs", "second")?;
    restore(vm, "smb", "third")?;
    vm.sh("blockctl backup prune --repository nfs --yes; blockctl backup verify --repository nfs").map(drop)
}

#[test]
#[ignore = "boots a guest"]
fn a_backup_outlasts_an_outage_of_its_nas_and_restores() -> Result<()> {
    let machine = Machine::new(Init::Systemd)?.scratch_disk("drive", 3 << 30)?;
    let mut vm = machine.boot(&[])?;
    scenario(&mut vm).with_context(|| vm.sh("journalctl --no-pager --lines=80").unwrap_or_default())?;
    vm.quit()
}
