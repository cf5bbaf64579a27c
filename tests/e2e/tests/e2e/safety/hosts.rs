//! Hosts that are renamed, die, return without their drive, or run out of space on their system disk.

use crate::MIB;
use anyhow::{Result, ensure};
use e2e::{Cluster, Host, Json, Run, eventually, prerequisites, qemu, wait_until};
use std::process::Command;

/// Adopts the drive `moved` in the work directory on `n1`, as soon as its old node is down.
fn adopt(cluster: &Cluster) -> Result<()> {
    eventually(60, || cluster.ctl("drive add moved --host n1 --no-format --dry-run"))?;
    cluster.ctl("drive add moved --host n1 --no-format").map(drop)
}

#[test]
#[ignore = "waits for hosts to be marked down"]
fn sliced_drive_of_a_dead_host_is_adopted_with_the_only_copy() -> Result<()> {
    let cluster = Host::shared()?.cluster(2).drive_size("256MiB").set("auto_balance=off").start()?;
    std::fs::File::create(cluster.path("sliced"))?.set_len(512 * MIB)?;
    cluster.ctl("drive add sliced --host n2 --slices 2 --yes")?;
    eventually(60, || {
        let states = cluster.json("drive list")?.strings("drives", "state")?;
        ensure!(states == ["up"; 3], "{states:?}");
        Ok(())
    })?;
    for drive in cluster.json("drive list")?.list("drives")? {
        if !drive.string("path")?.ends_with("sliced") {
            cluster.ctl(&format!("drive drain {}", drive.string("id")?))?;
        }
    }
    for volume in ["a", "b"] {
        cluster.create_volume(volume, "16MiB --copies 1")?;
        qemu::io(&cluster.uri("n1", volume), &["write -P 7 0 1028k", "flush"])?;
        cluster.wait(volume, "detached")?;
    }
    cluster.program("cp").words("--sparse=always sliced copy").run()?;
    cluster.refused("drive add copy --host n1 --no-format", "E1105")?;
    std::fs::remove_file(cluster.path("copy"))?;

    cluster.kill("n2")?;
    std::fs::rename(cluster.path("sliced"), cluster.path("moved"))?;
    adopt(&cluster)?;
    let read = |node: &str, volume: &str| qemu::io(&cluster.uri(node, volume), &["read -P 7 0 1028k"]);
    eventually(60, || read("n1", "a"))?;

    cluster.kill("n1")?;
    cluster.start("n1 n2")?;
    wait_until("the old host to forget the drive", 60, || Ok(cluster.health_page("n2")?.contains("200 OK")))?;
    eventually(60, || read("n2", "b"))?;
    cluster.destroy()
}

#[test]
#[ignore = "waits for hosts to be marked down"]
fn guest_survives_an_adoption_that_puts_two_replicas_on_one_node() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).drive_size("256MiB").start()?;
    cluster.create_volume("v", "16MiB --copies 2 --near n1")?;
    let mut guest = qemu::StorageDaemon::start(&cluster, "n1", "v")?;
    guest.io(&["write -P 7 0 1M", "flush"])?;
    let dead = cluster.remote_replica("v")?;
    cluster.kill(&dead)?;
    std::fs::rename(cluster.drive_path(&dead), cluster.path("moved"))?;
    adopt(&cluster)?;
    guest.io(&["read -P 7 0 1M", "write -P 8 0 4k", "flush"])?;
    cluster.wait("v", "healthy")?;
    assert_ne!(cluster.remote_replica("v")?, dead);
    cluster.verify("v")?;
    drop(guest);
    cluster.destroy()
}

#[test]
#[ignore = "restarts the cluster"]
fn renamed_node_keeps_its_guest_and_knows_its_name_after_a_restart() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).drive_size("256MiB").start()?;
    cluster.create_volume("v", "16MiB")?;
    let mut guest = qemu::StorageDaemon::start(&cluster, "n1", "v")?;
    cluster.ctl("host rename n1 storage")?;
    guest.io(&["write -P 7 0 4k", "flush"])?;
    drop(guest);
    eventually(30, || {
        let stored = std::fs::read_to_string(cluster.dir().join("n1/state/name"))?;
        ensure!(stored == "storage\n", "{stored}");
        Ok(())
    })?;
    cluster.kill("all")?;
    cluster.start("m1 m2 m3 n1")?;
    assert_eq!(cluster.json("host list")?.strings("nodes", "name")?, ["storage"]);
    eventually(60, || qemu::io(&cluster.uri("n1", "v"), &["read -P 7 0 4k"]))?;
    cluster.destroy()
}

#[test]
#[ignore = "waits for a command to time out"]
fn volume_is_not_healthy_after_its_node_returns_with_an_empty_drive() -> Result<()> {
    // Neither the node nor its drive is marked down during the test.
    let cluster = Host::shared()?.cluster(3).drive_size("256MiB").set("node_dead=60s").start()?;
    cluster.create_volume("v", "16MiB")?;
    cluster.kill("n2")?;
    std::fs::File::create(cluster.drive_path("n2"))?.set_len(256 * MIB)?;
    let starting = cluster.command("dev start n2").start()?;
    cluster.wait_until_degraded("v", "n2")?;
    assert!(cluster.ctl("volume wait v --timeout 1").is_err());
    cluster.command("host ok-to-stop n3").outcome()?.exit_code(1)?;
    drop(starting);
    cluster.destroy()
}

/// Moves all state directories to a small file system, and keeps that full while the cluster works and restarts.
const FULL_SYSTEM_DISK: &str = r#"
set -eu
dir=$1
ctl() { "$0" --dir "$dir/c" "$@"; }
fill() { cat /dev/zero >>"$dir/disk/ballast" 2>/dev/null || true; }
pieces() { find "$dir/disk" -path '*/reserve/*' | wc -l; }
await() { for attempt in $(seq 300); do if eval "$1"; then return; fi; sleep 0.2; done; echo "never: $1"; exit 1; }
mkdir "$dir/disk"
mount -t tmpfs -o size=256m none "$dir/disk"
trap 'ctl dev down --wipe --yes' EXIT
ctl dev up --hosts 1 --drive-size 256MiB
ctl dev kill all
for daemon in m1 m2 m3 n1; do
    rm -rf "$dir/c/$daemon/state/reserve" "$dir/c/$daemon/state/metad.created"
    cp -a --sparse=always "$dir/c/$daemon/state" "$dir/disk/$daemon"
    rm -r "$dir/c/$daemon/state"
    ln -s "$dir/disk/$daemon" "$dir/c/$daemon/state"
done
ctl dev start m1 m2 m3 n1
complete=$(pieces)

for number in $(seq 10); do fill; ctl volume create "v$number" --size 1MiB; done
ctl dev kill all
fill
ctl dev start m1 m2 m3 n1
ctl volume create last --size 1MiB
qemu-io -f raw -c 'write 0 4k' "nbd+unix:///last?socket=$dir/c/n1/nbd.sock"
await 'ctl status | grep STATE_DIR_FULL'
[ "$(pieces)" -lt "$complete" ]

rm "$dir/disk/ballast"
await '[ "$(pieces)" = "$complete" ]'
"#;

#[test]
#[ignore = "restarts the cluster; needs mount namespaces"]
fn daemons_work_and_restart_on_a_full_system_disk() -> Result<()> {
    let host = Host::shared()?;
    // Root needs no user namespace, and cannot create one inside a chroot.
    let namespaces = if rustix::process::geteuid().is_root() { "-m" } else { "-rm" };
    if Command::new("unshare").args([namespaces, "true"]).run().is_err() {
        return prerequisites::skip("mount namespaces are not available");
    }
    let dir = tempfile::tempdir()?;
    let mut shell = Command::new("unshare");
    shell
        .args([namespaces, "sh", "-c", FULL_SYSTEM_DISK])
        .arg(host.bin_dir().join("blockctl"))
        .arg(dir.path());
    shell.run().map(drop)
}
