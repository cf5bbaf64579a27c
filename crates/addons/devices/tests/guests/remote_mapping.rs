//! The mapping service in a guest without drives, whose kernel NBD device reaches a cluster on the host over TLS.

use anyhow::{Context, Result, ensure};
use client::control::{Control, DEFAULT_TIMEOUT, Rpc, request_id};
use client::discovery::{CONFIG_FILE, CREDENTIAL_FILES};
use e2e::{Cluster, Host, Json, eventually, wait_until};
use guests::{Init, Machine, Vm};
use serde_json::{Map, Value, json};
use std::fs;
use std::time::Instant;

const TIMEOUT_SECS: u64 = 300;
const MAPPING: &str = "/run/blockd/map/v";
const SERVE: &str = "/root/blockd-map serve --socket /run/blockd-map/service.sock";
/// The cluster advertises loopback addresses. Without a loopback device of its own, the guest can route them to QEMU,
/// which connects from the host.
const NETWORK: &str = "modprobe virtio_net; ip link set lo down; sysctl net.ipv4.conf.all.route_localnet=1; \
    ip address add 10.0.2.15/24 dev eth0; ip link set eth0 up; ip route add 127.0.0.1 via 10.0.2.2";
/// Sends its standard input to the service, and prints the response.
const CALL: &str = r#"perl -MIO::Socket::UNIX -e '
    $s = IO::Socket::UNIX->new("/run/blockd-map/service.sock") or die $!; print $s <STDIN>; print <$s>'"#;

fn call(vm: &mut Vm, request: &Value) -> Result<Value> {
    let response: Value = serde_json::from_str(&vm.sh(&format!("{CALL} <<'END'\n{request}\nEND"))?)?;
    response.get("Ok").cloned().with_context(|| format!("the call has failed: {response}"))
}

/// Publishes the volume to the guest, and returns the credential's files.
fn publish(cluster: &Cluster) -> Result<Map<String, Value>> {
    cluster.ctl("user create k8s --role provisioner --output k8s")?;
    cluster.ctl("volume grant v k8s")?;
    let (config, tls) = client::discovery::load(&cluster.path("k8s").join(CONFIG_FILE))?;
    let control = Control::with_tls(config.endpoints, tls, DEFAULT_TIMEOUT)?;
    let name = "v".into();
    let host = "guest".into();
    let request = client::v1::PublishVolumeRequest {
        name,
        host,
        read_only: false,
        migratable: false,
        request_id: request_id(),
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(control.call(request, Rpc::publish_volume))?;
    let read = |name: &str| Ok((name.into(), fs::read_to_string(cluster.path("k8s").join(name))?.into()));
    CREDENTIAL_FILES.into_iter().chain([CONFIG_FILE]).map(read).collect()
}

/// Waits until the device has completed a hundred more writes, and checks that fio still runs.
fn wait_for_writes(vm: &mut Vm) -> Result<()> {
    let script = "[ ! -e fio.exited ] || { cat fio.log >&2; exit 1; }; read -a stat < /sys/block/nbd64/stat; echo ${stat[4]}";
    let before: u64 = vm.sh(script)?.parse()?;
    wait_until("writes to the device", TIMEOUT_SECS, || Ok(vm.sh(script)?.parse::<u64>()? > before + 100))
}

/// Starts the service in a PID namespace, all of whose processes end with the first, as those of a container do.
fn spawn_container(vm: &mut Vm, name: &str, pod: &str) -> Result<()> {
    vm.sh(&format!("unshare --pid --fork {SERVE} --container --pod-lock /run/{pod}.lock &> {name}.log & echo $! > {name}.pid"))?;
    wait_for_log(vm, name, "idle while")
}

/// Starts the first container of the pod `name`.
fn start_container(vm: &mut Vm, name: &str) -> Result<()> {
    spawn_container(vm, name, name)?;
    wait_for_log(vm, name, "has started")
}

fn wait_for_log(vm: &mut Vm, name: &str, text: &str) -> Result<()> {
    eventually(TIMEOUT_SECS, || vm.sh(&format!("grep '{text}' {name}.log"))).map(drop)
}

fn wait_for_exit(vm: &mut Vm, name: &str) -> Result<()> {
    eventually(TIMEOUT_SECS, || vm.sh(&format!("! pgrep --parent $(cat {name}.pid)"))).map(drop)
}

/// Replaces the container in each way that a kubelet does. No call of the CSI driver helps the device to continue.
fn replace_containers(vm: &mut Vm) -> Result<()> {
    // In an upgrade, the new pod starts first.
    start_container(vm, "upgraded")?;
    wait_for_log(vm, "upgraded", "standby=true")?;
    vm.sh("kill $(pgrep --parent $(cat first.pid))")?;
    wait_for_exit(vm, "first")?;
    wait_for_writes(vm)?;

    // A deleted pod serves until its replacement runs.
    spawn_container(vm, "idle", "upgraded")?;
    vm.sh("kill $(pgrep --parent $(cat upgraded.pid))")?;
    wait_for_log(vm, "upgraded", "stopping")?;
    wait_for_writes(vm)?;
    vm.sh("pgrep --parent $(cat upgraded.pid)").context("the idle container has passed for a successor")?;
    vm.sh("kill $(pgrep --parent $(cat idle.pid))")?;
    start_container(vm, "replacement")?;
    wait_for_exit(vm, "upgraded")?;
    wait_for_exit(vm, "idle")?;
    wait_for_writes(vm)?;

    // After a crash, a request waits while the host has no container at all.
    vm.sh("kill -9 $(pgrep --parent $(cat replacement.pid))")?;
    wait_for_exit(vm, "replacement")?;
    vm.sh("dd if=/dev/nbd64 of=/dev/null iflag=direct count=1 &> read.log & echo $! > read.pid")?;
    eventually(TIMEOUT_SECS, || vm.sh("grep 'disk sleep' /proc/$(cat read.pid)/status"))?;
    start_container(vm, "restarted")?;
    wait_for_log(vm, "read", "1+0 records in")?;

    // A container that is killed during a flush can exit only with the help of the pod's other container.
    spawn_container(vm, "second", "restarted")?;
    let enter = "nsenter --pid --target $(pgrep --parent $(cat restarted.pid))";
    vm.sh(&format!("{enter} sh -c 'kill -STOP $(cat {MAPPING}/alive); exec sync -f /mnt' &> sync.log &"))?;
    eventually(TIMEOUT_SECS, || vm.sh("pgrep --runstates D --exact sync"))?;
    vm.sh("kill -9 $(pgrep --parent $(cat restarted.pid))")?;
    wait_for_exit(vm, "restarted")?;
    wait_for_writes(vm)
}

fn scenario(cluster: &Cluster, vm: &mut Vm, in_container: bool) -> Result<()> {
    vm.upload(&cluster.host().bin_dir().join("blockd-map"))?;
    vm.sh(NETWORK)?;
    if in_container {
        start_container(vm, "first")?;
    } else {
        vm.sh(&format!("{SERVE} &"))?;
    }
    eventually(TIMEOUT_SECS, || call(vm, &json!({"call": "info"})))?;
    call(vm, &json!({"call": "set_credential", "files": publish(cluster)?}))?;
    let map = json!({"call": "map", "volume": "v", "host": "guest"});
    assert_eq!(call(vm, &map)?["path"], "/dev/nbd64");
    vm.sh("mkfs.ext4 -q /dev/blockd/v; mount /dev/blockd/v /mnt; cp /usr/bin/bash /mnt/file")?;
    vm.sh("{ fio --name=v --filename=/mnt/fio --size=4m --thread --ioengine=libaio --direct=1 --iodepth=8 --rw=randwrite \
           --bsrange=4k-64k --rate_iops=50 --fsync=50 --time_based --runtime=1h --verify=crc32c --verify_fatal=1 \
           --verify_backlog=32 --verify_state_save=0 & echo $! > fio.pid; wait $! || true; touch fio.exited; } &> fio.log &")?;
    wait_for_writes(vm)?;

    let node = cluster.show("v")?.string("session/node")?.to_owned();
    let start = Instant::now();
    cluster.kill(&node)?;
    wait_for_writes(vm)?;
    eprintln!("a hundred writes have completed {:.1?} after the kill of {node}", start.elapsed());

    if in_container {
        replace_containers(vm)?;
    } else {
        // Without systemd, the next call restarts the mapper.
        vm.sh(&format!(
            "pid=$(cat {MAPPING}/alive); kill -9 $pid; while [ -e /proc/$pid ]; do sleep 0.2; done"
        ))?;
    }
    assert_eq!(call(vm, &map)?["path"], "/dev/nbd64");
    wait_for_writes(vm)?;

    cluster.start(&node)?;
    cluster.ctl("volume resize v --size 48MiB")?;
    call(vm, &json!({"call": "resize", "volume": "v", "size": 48 << 20}))?;
    vm.sh("dd if=/dev/blockd/v iflag=direct bs=1M skip=47 | cmp -n 1M - /dev/zero")?;
    wait_for_writes(vm)?;

    snapshot_with_a_dirty_journal(cluster, vm)?;
    vm.sh("kill -INT $(cat fio.pid); until [ -e fio.exited ]; do sleep 0.2; done; umount /mnt")?;
    vm.sh("e2fsck -fn /dev/blockd/v; mount -r /dev/blockd/v /mnt; cmp /mnt/file /usr/bin/bash; umount /mnt")?;
    let complaints = vm.sh("dmesg | grep -E 'I/O error|WARNING|BUG' || true")?;
    ensure!(complaints.is_empty(), "the kernel has complained:\n{complaints}");
    eprintln!("{}", vm.sh(&format!("cat {MAPPING}/log"))?);
    call(vm, &json!({"call": "unmap", "volume": "v", "force": false}))?;
    cluster.wait("v", "detached")?;

    let device =
        call(vm, &json!({"call": "map_with_overlay", "volume": "v", "host": "guest", "snapshot": "dirty"}))?;
    vm.sh(&format!("mount -r {} /mnt; grep flushed /mnt/last; umount /mnt", device["path"]))?;
    vm.sh("dmesg | grep 'recovery complete'")?;
    call(vm, &json!({"call": "unmap", "volume": "v", "force": false})).map(drop)
}

fn snapshot_with_a_dirty_journal(cluster: &Cluster, vm: &mut Vm) -> Result<()> {
    // A directory in place of the note makes the freeze fail.
    vm.sh(&format!(
        "rm -f {MAPPING}/frozen; mkdir {MAPPING}/frozen; echo flushed > /mnt/last; sync /mnt/last"
    ))?;
    cluster.ctl("snapshot create v@dirty").map(drop)
}

#[test]
#[ignore = "boots a guest"]
fn kernel_nbd_over_tls_survives_the_loss_of_its_node_and_of_its_mapper() -> Result<()> {
    run(false)
}

#[test]
#[ignore = "boots a guest"]
fn a_mounted_volume_survives_the_replacement_of_the_mapping_container() -> Result<()> {
    run(true)
}

fn run(in_container: bool) -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.ctl("config set remote_nbd=on")?;
    cluster.create_volume("v", "32MiB")?;
    let machine = Machine::new(Init::Shell)?.memory_mib(384);
    let mut vm = machine.boot(
        &["-netdev", "user,id=net", "-device", "virtio-net-pci,netdev=net,romfile="].map(String::from),
    )?;
    scenario(&cluster, &mut vm, in_container)
        .with_context(|| vm.sh(&format!("cat {MAPPING}/log; dmesg | tail")).unwrap_or_default())?;
    vm.quit()?;
    cluster.destroy()
}
