//! `cargo xtask bench writeback`: how much of its own writeback a Linux guest's commit waits for, on each front end.
//!
//! The guest copies a file to ext4, and meanwhile commits 8 KiB to a log on the same disk. A throttled loopback device
//! makes the network the bottleneck. The bytes that the disk completes during a commit are counted in the guest, so they do
//! not depend on the speed of the emulated CPU.

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json, Run, eventually, namespaces};
use guests::{Init, Machine, Vm};
use std::process::Command;

const COPY_MIB: u32 = 400;
const LINK_MBIT: u32 = 400;
/// The link of a cluster inside the guest. The emulated CPU could not keep a faster one busy.
const EMULATED_LINK_MBIT: u32 = 50;
/// The targets: the most MiB ahead of a commit, and the least speed of the copy relative to that without limits.
const AHEAD_MAX: f64 = 8.0;
const SPEED_MIN: f64 = 0.85;
/// Set in the process that runs in the sandbox.
const INSIDE: &str = "BLOCKD_BENCH_IN_SANDBOX";
const RETRY_SECS: u64 = 300;
const GUIDE: &str = "docs/guides/attach.md";

/// Commits until the file `/run/copied` exists. Prints the number of commits, and the most sectors that the device
/// `$ARGV[0]` has completed during one. 75 is the number of `fdatasync` on x86-64.
const COMMITS: &str = r#"
    sub sectors { open(my $stat, "<", "/sys/class/block/$ARGV[0]/stat") or die; (split " ", <$stat>)[6] }
    open(my $log, "+<", "/mnt/log") or die;
    until (-e "/run/copied") {
        sysseek($log, 8192 * ($count++ % 128), 0);
        syswrite($log, "x" x 8192) or die;
        my $before = sectors();
        syscall(75, fileno($log)) == 0 or die;
        my $ahead = sectors() - $before;
        $most = $ahead if $ahead > $most;
        select(undef, undef, undef, 0.05);
    }
    print "$count $most\n";"#;

#[derive(Clone, Copy)]
struct Figures {
    commits: u32,
    ahead_mib: f64,
    mib_per_sec: f64,
}

/// Linux's writeback throttling. It holds a commit inside the guest, where blockd cannot let it overtake.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Throttling {
    On,
    Off,
}

pub fn run() -> Result<()> {
    let host = Host::optimized()?;
    let machine = Machine::new(Init::Shell)?.memory_mib(3072);
    if std::env::var_os(INSIDE).is_none() {
        let mut again = namespaces::sandbox();
        again.arg(std::env::current_exe()?).words("bench writeback");
        return again.env(INSIDE, "1").env("BLOCKD_BIN_DIR", host.bin_dir()).run_attached();
    }

    Command::new("ip").words("link set lo up").run()?;
    let cluster = host.cluster(3).drive_size("2GiB").set("node_dead=20s").start()?;
    cluster.create_volume("v", "1GiB")?;
    Command::new("sh").args(["-c", &throttle(LINK_MBIT)]).run()?;

    println!("| Front end | Commits | Most MiB ahead of one | Copy, MiB/s |\n| --- | ---: | ---: | ---: |");
    let show = |title: &str, figures: Figures| {
        let Figures { commits, ahead_mib, mib_per_sec } = figures;
        println!("| {title} | {commits} | {ahead_mib:.1} | {mib_per_sec:.1} |");
        figures
    };
    let reference = show("QEMU's NBD client", over_nbd(&machine, &cluster, "", "")?);
    let limits = over_nbd(&machine, &cluster, ",cmd_per_lun=14", ",max_io_size=262144")?;
    let mut all = vec![show("The same with the limits for Proxmox VE", limits)];
    show("vhost-user-blk", over_vhost_user(&machine, &cluster, Throttling::On)?);
    let unthrottled = over_vhost_user(&machine, &cluster, Throttling::Off)?;
    all.push(show("The same without the guest's writeback throttling", unthrottled));
    let slowest = all.iter().map(|figures| figures.mib_per_sec).fold(f64::INFINITY, f64::min);
    cluster.destroy()?;

    let mut vm = start_cluster_in_guest(&machine, &host)?;
    for (title, method) in [("ublk", "ublk"), ("The kernel's NBD client", "nbd")] {
        let title = format!("{title}, {EMULATED_LINK_MBIT} Mbit/s");
        all.push(show(&title, over_kernel_device(&mut vm, method)?));
    }

    ensure!(
        all.iter().all(|figures| figures.ahead_mib <= AHEAD_MAX),
        "a commit waited for over {AHEAD_MAX} MiB"
    );
    ensure!(slowest >= SPEED_MIN * reference.mib_per_sec, "a copy was too slow");
    Ok(())
}

/// Returns the command that limits the loopback device.
fn throttle(mbit: u32) -> String {
    format!("tc qdisc replace dev lo root tbf rate {mbit}mbit burst 128k limit 16m")
}

/// Measures a SCSI disk, whose controller and whose device get these further properties.
fn over_nbd(machine: &Machine, cluster: &Cluster, controller: &str, device: &str) -> Result<Figures> {
    let socket = cluster.nbd_socket("n1");
    let mut vm = boot(
        machine,
        &format!(
            "-blockdev driver=nbd,node-name=v,server.type=unix,server.path={},export=v \
             -device virtio-scsi-pci,id=scsi{controller} -device scsi-hd,bus=scsi.0,drive=v{device}",
            socket.display()
        ),
    )?;
    eventually(RETRY_SECS, || vm.sh("modprobe -a virtio_scsi sd_mod; test -b /dev/sda"))?;
    let figures = measure(&mut vm, "/dev/sda")?;
    vm.quit()?;
    cluster.wait("v", "detached")?;
    Ok(figures)
}

fn over_vhost_user(machine: &Machine, cluster: &Cluster, throttling: Throttling) -> Result<Figures> {
    let attached = cluster.json("volume attach v --vhost-user --serial v --host n1")?;
    let mut vm = boot(machine, attached.string("qemu")?)?;
    let device = vm.disk("v")?;
    if throttling == Throttling::Off {
        apply_rule_of_guide(&mut vm)?;
    }
    let figures = measure(&mut vm, &device)?;
    vm.quit()?;
    cluster.json("volume detach v --host n1")?;
    Ok(figures)
}

/// Turns off writeback throttling with the guide's udev rule, so that the figure is the one that its readers get.
fn apply_rule_of_guide(vm: &mut Vm) -> Result<()> {
    let guide = std::fs::read_to_string(GUIDE)?;
    let rule = guide.lines().find(|line| line.contains("ATTR{queue/wbt_lat_usec}"));
    let rule = rule.with_context(|| format!("{GUIDE} has no udev rule for writeback throttling"))?;
    vm.sh(&format!(
        "echo '{rule}' > /etc/udev/rules.d/60-blockd.rules; /lib/systemd/systemd-udevd --daemon
        udevadm trigger --action=add --subsystem-match=block; udevadm settle"
    ))?;

    let limits = vm.sh("sort -u /sys/block/vd*/queue/wbt_lat_usec")?;
    ensure!(limits.trim() == "0", "the rule in {GUIDE} left writeback throttling on");
    Ok(())
}

fn boot<'a>(machine: &'a Machine, arguments: &str) -> Result<Vm<'a>> {
    machine.boot(&Vec::from_iter(arguments.split_whitespace().map(String::from)))
}

/// A kernel device belongs to the kernel on which blockd runs, so its cluster must run in the guest.
/// The emulated CPU is too slow to start a third host in time.
fn start_cluster_in_guest<'a>(machine: &'a Machine, host: &Host) -> Result<Vm<'a>> {
    let mut vm = machine.boot(&[])?;
    for program in ["blockd", "metad", "blockctl", "blockd-map"] {
        vm.upload(&host.bin_dir().join(program))?;
    }
    vm.sh("ip link set lo up; mkdir -p /dev/shm; mount -t tmpfs -o size=2G shm /dev/shm; modprobe -a nbd ublk_drv")?;
    vm.sh("/root/blockctl --dir /dev/shm/cluster dev up --hosts 2 --drive-size 1GiB --set node_dead=60s")?;
    vm.sh(&format!(
        "/root/blockctl --dir /dev/shm/cluster volume create v --size 512MiB; {}",
        throttle(EMULATED_LINK_MBIT)
    ))?;
    Ok(vm)
}

fn over_kernel_device(vm: &mut Vm, method: &str) -> Result<Figures> {
    let blockctl = "/root/blockctl --dir /dev/shm/cluster --format json --yes";
    let attach = format!("{blockctl} volume attach --device v --method {method} --no-scan --host n1");
    let attached: serde_json::Value = serde_json::from_str(&eventually(RETRY_SECS, || vm.sh(&attach))?)?;
    let figures = measure(vm, attached.string("device")?)?;
    vm.sh(&format!("{blockctl} volume detach --device v --host n1"))?;
    Ok(figures)
}

fn measure(vm: &mut Vm, device: &str) -> Result<Figures> {
    vm.sh(&format!(
        "mkfs.ext4 -qF -E lazy_itable_init=0,lazy_journal_init=0 {device}; mount {device} /mnt
        head -c 1M /dev/zero > /mnt/log; rm -f /run/copied; sync"
    ))?;
    let output = vm.sh(&format!(
        "perl -e '{COMMITS}' $(basename $(readlink -f {device})) > /run/commits & committer=$!
        start=$(date +%s%N); dd if=/dev/zero of=/mnt/copy bs=1M count={COPY_MIB} conv=fsync status=none; end=$(date +%s%N)
        touch /run/copied; wait $committer; umount /mnt; echo $(cat /run/commits) $((end - start))"
    ))?;

    let mut fields = output.split_whitespace();
    let mut next = || fields.next().with_context(|| format!("the guest printed {output:?}"));
    Ok(Figures {
        commits: next()?.parse()?,
        ahead_mib: next()?.parse::<f64>()? / 2048.0,
        mib_per_sec: f64::from(COPY_MIB) * 1e9 / next()?.parse::<f64>()?,
    })
}
