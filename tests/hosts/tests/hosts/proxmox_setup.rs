//! `blockctl proxmox setup` with the real packages, SSH, LVM and packet filter, and stand-ins for Proxmox's programs.

use crate::{read, serial, wait_for_cluster, with_logs, write};
use anyhow::{Result, ensure};
use e2e::binaries::workspace_root;
use e2e::{Json, Run, eventually};
use hosts::{Ansible, Host, Lab, Release};
use serde_json::{Value, json};

pub const SETUP: &str = "proxmox setup --packages /srv/blockd.deb /srv/blockd-pve.deb";
const LVM_FILTER: &str = "/usr/libexec/blockd-pve/lvm-filter";

/// Gives a host the files and programs of a Proxmox VE node. The wrapper of ssh records its command lines.
const PREPARE: &str = r#"
    chmod 600 /root/.ssh/id_ed25519
    printf '#!/bin/sh\necho "$*" >> /root/ssh.log\nexec /usr/bin/ssh "$@"\n' > /usr/sbin/ssh
    chmod +x /usr/sbin/pvesh /usr/sbin/ssh
    ln /usr/sbin/pvesh /usr/sbin/pvesm
    ln /usr/sbin/pvesh /usr/sbin/lsblk
    mkdir -p /etc/pve/local/qemu-server /tmp/pve/DEBIAN
    echo "    ring0_addr: $(hostname)" > /etc/pve/corosync.conf
    printf 'devices {\n  global_filter=["r|/dev/zd.*|","r|/dev/rbd.*|"]\n}\n' >> /etc/lvm/lvm.conf
    printf '%s\n' 'Package: pve' 'Version: 9' 'Architecture: all' 'Maintainer: none' 'Description: stand-in' \
        'Provides: libpve-storage-perl (= 9), qemu-server (= 9)' > /tmp/pve/DEBIAN/control
    dpkg-deb --build /tmp/pve
    dpkg --install /tmp/pve.deb"#;

/// Installs a version of the stand-in package that has a Perl module.
const UPGRADE_PROXMOX: &str = "
    mkdir -p /tmp/pve/usr/share/perl5/PVE
    echo '1;' > /tmp/pve/usr/share/perl5/PVE/New.pm
    dpkg-deb --build /tmp/pve
    dpkg --install /tmp/pve.deb";

/// Makes the packages in /srv the only source of apt.
const REPOSITORY: &str = r#"
    cd /srv
    for file in *.deb; do
        dpkg-deb --field $file
        printf 'Filename: ./%s\nSize: %s\nSHA256: %.64s\n\n' $file $(stat -c %s $file) "$(sha256sum $file)"
    done > Packages
    rm -f /etc/apt/sources.list.d/*
    echo 'deb [trusted=yes] file:/srv ./' > /etc/apt/sources.list
    apt-get update"#;

/// Boots a node with an unused disk and a second disk, whose serial number is the same on all nodes but the third.
pub fn boot_node(lab: &Lab, number: u8) -> Result<Host<'_>> {
    let mut host = lab.host(number, if number == 2 { Release::Debian13 } else { Release::Debian12 })?;
    host.add_drive(&serial(&host))?;
    host.add_drive(if number == 3 { "GUEST" } else { "LUN" })?;
    host.boot()?;
    host.upload(&lab.path("key"), "/root/.ssh/id_ed25519")?;
    host.upload(&workspace_root().join("tests/hosts/tests/hosts/proxmox_stand_ins.py"), "/usr/sbin/pvesh")?;
    host.sh(PREPARE)?;
    host.sh(&format!("ip address add 10.78.0.{number}/24 dev host0"))?;
    Ok(host)
}

/// Makes the hosts a Proxmox VE cluster whose firewall is enabled.
pub fn form_proxmox_cluster(hosts: &[Host]) -> Result<()> {
    let nodes =
        Value::from_iter(hosts.iter().map(|host| (host.name(), json!({"online": 1, "ip": host.address()}))));
    for host in hosts {
        let name = host.name();
        let members = json!({"nodename": name, "cluster": {"quorate": 1}, "nodelist": nodes});
        host.sh(&format!("echo '{members}' > /etc/pve/.members"))?;
        let key = host.sh("cat /etc/ssh/ssh_host_rsa_key.pub")?;
        let dir = format!("/etc/pve/nodes/{name}");
        for other in hosts {
            other.sh(&format!("mkdir -p {dir}; echo '{name} {key}' > {dir}/ssh_known_hosts"))?;
        }
    }
    hosts[0].sh("pvesh set /cluster/firewall/options --enable 1").map(drop)
}

fn download_and_install(host: &Host) -> Result<()> {
    host.upload(&hosts::package()?, "/srv/blockd.deb")?;
    host.upload(&hosts::proxmox_package()?, "/srv/blockd-pve.deb")?;
    host.sh("apt-get install -y /srv/blockd.deb").map(drop)
}

fn fails_with(host: &Host, script: &str, phrase: &str) -> Result<()> {
    let outcome = host.shell(script).outcome()?;
    ensure!(!outcome.status.success() && outcome.stderr.contains(phrase), "expected {phrase:?}: {outcome}");
    Ok(())
}

/// The stand-ins have none of Proxmox's modules. Waits until the health says so, and deletes the check's result.
pub fn dismiss_incompatibility(hosts: &[Host]) -> Result<()> {
    let names = Vec::from_iter(hosts.iter().map(Host::name)).join(", ");
    let expected = format!("on {names}, blockd may be unable to provide its storages");
    eventually(120, || {
        let status = hosts[0].shell("blockctl status --format json").outcome()?.json()?;
        ensure!(status.to_string().contains(&expected), "{status}");
        Ok(())
    })?;
    hosts.iter().try_for_each(|host| host.sh("rm /var/lib/blockd-pve/incompatible").map(drop))
}

#[test]
#[ignore = "boots hosts"]
fn one_command_sets_up_a_cluster_behind_the_firewall_and_later_a_new_node() -> Result<()> {
    let lab = Lab::new()?;
    with_logs((1..=4).map(|number| boot_node(&lab, number)).collect::<Result<_>>()?, |hosts| {
        form_proxmox_cluster(&hosts[..3])?;
        download_and_install(&hosts[1])?;
        hosts[2].sh(&format!("ln -s {} /dev/passed", hosts[2].drives()[1]))?;
        hosts[2].sh("echo 'scsi1: /dev/passed,size=2G' > /etc/pve/local/qemu-server/100.conf")?;
        check_refusals(hosts)?;
        check_interrupted_setup(hosts)?;
        check_new_node(hosts)?;
        check_doctor_and_ansible(&lab, hosts)
    })
}

fn check_refusals(hosts: &[Host]) -> Result<()> {
    let admin = &hosts[1];
    let plan = admin.blockctl(&format!("{SETUP} --dry-run"))?;
    ensure!(plan.list("unused_disks")?.len() == 3 && plan.list("other_disks")?.len() == 3, "{plan}");
    fails_with(admin, &format!("blockctl {SETUP}"), "confirmation is required")?;
    for (host, reason) in [(&hosts[0], "several hosts"), (&hosts[2], "belongs to a guest")] {
        fails_with(
            admin,
            &format!("blockctl {SETUP} --yes --drive {}:{}", host.name(), host.drives()[1]),
            reason,
        )?;
    }
    hosts[0].sh("[ ! -e /usr/bin/blockd ]").map(drop)
}

fn check_interrupted_setup(hosts: &[Host]) -> Result<()> {
    let admin = &hosts[1];
    // The third node fails after its metad has joined.
    let dir = "/etc/systemd/system/blockd.service.d";
    hosts[2]
        .sh(&format!("mkdir -p {dir}; printf '[Unit]\nAssertPathExists=/repaired\n' > {dir}/test.conf"))?;
    fails_with(
        admin,
        &format!("blockctl {SETUP} --storage-network 10.78.0.0/24 --yes"),
        "blockd did not start",
    )?;
    hosts[2].sh("touch /repaired")?;
    admin.blockctl("proxmox setup --yes")?;
    ensure!(admin.blockctl("drive list")?.list("drives")?.is_empty(), "--yes alone has erased a disk");
    ensure!(admin.sh("pvesh get /storage")?.contains("blockd"));

    admin.blockctl("proxmox setup --all-drives --yes")?;
    dismiss_incompatibility(&hosts[..3])?;
    wait_for_cluster(admin, 3, 3, 3)?;
    let again = hosts[0].blockctl("proxmox setup --all-drives")?;
    ensure!(again["changed"] == false, "{again}");
    let commands = admin.sh("cat /root/ssh.log")?;
    ensure!(commands.contains("cluster join") && !commands.contains("blockd1-"), "{commands}");
    fails_with(&hosts[0], "flock /run/blockd-proxmox-setup.lock blockctl proxmox setup", "is running")?;
    admin.sh("blockctl volume create data --size 64MiB")?;
    write(admin, "data", 1)
}

/// The command runs on the new node, which knows nothing of the blockd cluster.
fn check_new_node(hosts: &[Host]) -> Result<()> {
    let new = &hosts[3];
    let connect = "timeout 2 bash -c ': < /dev/tcp/10.77.0.1/7400'";
    ensure!(new.sh(connect).is_err(), "the firewall admits a host outside the cluster");
    form_proxmox_cluster(hosts)?;
    download_and_install(new)?;
    new.sh(REPOSITORY)?;
    new.blockctl(&format!("proxmox setup --drive node04:{} --yes", new.drives()[0]))?;
    new.sh(connect)?;
    dismiss_incompatibility(&hosts[3..])?;
    wait_for_cluster(new, 4, 4, 3)?;
    new.sh(UPGRADE_PROXMOX)?;
    dismiss_incompatibility(&hosts[3..])?;
    let addresses = new.blockctl("host list")?.strings("nodes", "data_address")?;
    ensure!(addresses.iter().all(|address| address.starts_with("10.78.0.")), "{addresses:?}");
    for host in hosts {
        host.sh(&format!("cmp -n 1048576 /dev/zero {}", host.drives()[1]))?;
    }
    read(new, "data", 1)
}

fn check_doctor_and_ansible(lab: &Lab, hosts: &[Host]) -> Result<()> {
    let expect = |expected: [usize; 3]| -> Result<()> {
        let report = hosts[0].shell("blockctl doctor --format json").outcome()?.json()?;
        let found = report.strings("findings", "code")?;
        let codes = ["PROXMOX_COROSYNC_LINK", "PROXMOX_FIREWALL", "PROXMOX_LVM_FILTER"];
        ensure!(codes.map(|code| found.iter().filter(|one| *one == code).count()) == expected, "{report}");
        Ok(())
    };
    expect([4, 0, 0])?;
    hosts[0].sh("pvesh delete /cluster/firewall/rules/0")?;
    hosts[1].sh("cp /etc/lvm/lvm.conf.before-blockd /etc/lvm/lvm.conf")?;
    hosts[2].sh("ip link add ring type bridge; ip address add 10.79.0.3/24 dev ring")?;
    hosts[2].sh("echo 'ring1_addr: 10.79.0.3' >> /etc/pve/corosync.conf")?;
    expect([3, 1, 1])?;

    let members = hosts.iter().map(|host| (host.name(), json!({"ansible_host": host.address()})));
    let variables = json!({"blockd_proxmox_package_file": hosts::proxmox_package()?});
    let inventory = json!({"blockd": {"hosts": Value::from_iter(members), "vars": variables}});
    let ansible = Ansible::new(lab)?;
    ansible.play("proxmox", &inventory, "")?.changed_hosts()?;
    ensure!(ansible.play("proxmox", &inventory, "")?.changed_hosts()?.is_empty());
    expect([3, 0, 0])
}

#[test]
#[ignore = "boots hosts"]
fn the_package_hides_guests_from_lvm_and_keeps_the_existing_filter() -> Result<()> {
    let lab = Lab::new()?;
    for number in [1, 2] {
        let host = boot_node(&lab, number)?;
        let drives = host.drives();
        let is_visible = |drive: &str| host.sh(&format!("pvs {drive}")).is_ok();
        host.sh(&format!(
            "pvcreate {0} {1}; mkdir /dev/blockd; ln -s {1} /dev/blockd/guest",
            drives[0], drives[1]
        ))?;
        ensure!(is_visible(drives[1]));
        host.install(&hosts::package()?)?;
        host.install(&hosts::proxmox_package()?)?;
        ensure!(is_visible(drives[0]) && !is_visible(drives[1]));
        let filter = host.sh("lvmconfig devices/global_filter")?;
        ensure!(
            filter.contains("ublkb") && filter.ends_with(r#""r|/dev/zd.*|","r|/dev/rbd.*|"]"#),
            "{filter}"
        );
        ensure!(host.sh(&format!("{LVM_FILTER} add"))?.is_empty());

        host.sh(r#"echo 'devices { global_filter = "a|.*|" }' > /etc/lvm/lvmlocal.conf"#)?;
        fails_with(&host, &format!("{LVM_FILTER} add"), "limit its \"a\" entries")?;
        ensure!(is_visible(drives[1]));
    }
    Ok(())
}
