//! Kernel block devices through FUSE, which needs no special kernel. `tests/guests` covers ublk and kernel NBD.

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json, Run, eventually, prerequisites, send_signal, wait_until};
use rustix::process::Signal;
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

pub(super) fn can_map() -> Result<bool> {
    let has_devices = ["/dev/fuse", "/dev/loop-control"].iter().all(|path| Path::new(path).exists());
    if !rustix::process::geteuid().is_root() || !has_devices {
        return prerequisites::skip("needs root, FUSE and loop devices").map(|()| false);
    }
    prerequisites::available(&["mke2fs", "e2fsck", "fio"])
}

/// Returns the command that maps a volume on `node`, with its link in the work directory `dev-NODE`.
fn map_command(cluster: &Cluster, node: &str, args: &str) -> Command {
    let mut command =
        cluster.command(&format!("--format json volume attach --device --method fuse --host {node} {args}"));
    command.env("BLOCKD_LINK_DIR", cluster.path(&format!("dev-{node}")));
    command
}

/// A device that `volume attach --device` has reported.
#[derive(PartialEq, Debug)]
struct Device(Value);

impl Device {
    fn map(cluster: &Cluster, node: &str, args: &str) -> Result<Device> {
        map_command(cluster, node, args).outcome()?.success()?.json().map(Device)
    }

    fn link(&self) -> Result<&str> {
        self.0.string("link")
    }

    fn sysfs(&self, file: &str) -> Result<String> {
        let directory = self.0.string("device")?.replace("/dev/", "/sys/block/");
        Ok(fs::read_to_string(format!("{directory}/{file}"))?.trim().into())
    }

    /// Waits until the device has completed a hundred more writes.
    fn wait_for_writes(&self) -> Result<()> {
        let writes =
            || -> Result<u64> { Ok(self.sysfs("stat")?.split_whitespace().nth(4).context("stat")?.parse()?) };
        let before = writes()?;
        wait_until("writes to the device", 60, || Ok(writes()? > before + 100))
    }

    /// Returns a check that the kernel has released the loop device, whose number another test may reuse at once.
    fn release_check(&self) -> Result<impl Fn() -> Result<bool>> {
        let backing_file = self.sysfs("loop/backing_file")?;
        Ok(move || Ok(!self.sysfs("loop/backing_file").is_ok_and(|now| now == backing_file)))
    }

    fn write(&self, byte: u8) -> Result<()> {
        let file = File::options().write(true).open(self.link()?)?;
        file.write_all_at(&[byte; 4096], 0)?;
        Ok(file.sync_all()?)
    }

    fn read(&self) -> Result<u8> {
        let mut byte = [0];
        File::open(self.link()?)?.read_exact_at(&mut byte, 0)?;
        Ok(byte[0])
    }
}

/// The volume `v`, mounted on `mnt` in the work directory.
struct Mount<'a>(&'a Cluster);

impl<'a> Mount<'a> {
    fn new(cluster: &'a Cluster, device: &Device) -> Result<Mount<'a>> {
        fs::create_dir_all(cluster.path("mnt"))?;
        cluster.program("mount").args([device.link()?, "mnt"]).run()?;
        Ok(Mount(cluster))
    }
}

impl Drop for Mount<'_> {
    fn drop(&mut self) {
        // After a failure, blockd may be down, and the unmount would wait for it.
        if self.0.start("n1").is_err() {
            let _ = self.0.ctl("volume detach --device v --disconnect");
        }
        let _ = self.0.program("umount").words("--lazy mnt").run();
    }
}

fn states(cluster: &Cluster) -> Result<Vec<String>> {
    cluster.json("volume attach --device --list")?.strings("mappings", "state")
}

fn mapper_pid(cluster: &Cluster) -> Result<u32> {
    Ok(fs::read_to_string(cluster.dir().join("n1/map/v/alive"))?.trim().parse()?)
}

fn keeper_pid(cluster: &Cluster) -> Result<u32> {
    Ok(fs::read_to_string(cluster.dir().join("n1/map/v/keeper.pid"))?.trim().parse()?)
}

/// Kills the mapper or the keeper, and waits until the other has replaced it.
fn kill_and_await_successor(cluster: &Cluster, pid: fn(&Cluster) -> Result<u32>) -> Result<()> {
    let old = pid(cluster)?;
    send_signal(old, Signal::KILL)?;
    wait_until("a successor", 60, || Ok(pid(cluster).is_ok_and(|new| new != old)))
}

/// Waits for a process that is not a child, and that nothing may reap in a container.
fn wait_for_exit(pid: u32) -> Result<()> {
    let program = PathBuf::from(format!("/proc/{pid}/exe"));
    wait_until("blockd-map to exit", 60, || Ok(program.read_link().is_err()))
}

#[test]
fn file_system_survives_a_crash_of_blockd_and_grows() -> Result<()> {
    if !can_map()? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).start()?;
    map_command(&cluster, "n1", "v").outcome()?.error_code("E2400")?;
    cluster.command("volume detach --device v").outcome()?.exit_code(3)?;
    cluster.create_volume("v", "32MiB")?;
    let device = Device::map(&cluster, "n1", "v")?;
    assert_eq!(Device::map(&cluster, "n1", "v")?, device);
    cluster.program("mke2fs").words("-q -t ext4").arg(device.link()?).run()?;

    let mount = Mount::new(&cluster, &device)?;
    let content = "written before the crash\n".repeat(40_000);
    fs::write(cluster.path("mnt/file"), &content)?;
    let job = "--size=8m --rw=randwrite --bsrange=4k-64k --iodepth=4 --time_based --runtime=600 \
               --verify=crc32c --verify_fatal=1 --verify_backlog=32";
    let fio = cluster.fio_on_file("mnt/fio", job)?;
    device.wait_for_writes()?;
    cluster.kill("n1")?;
    wait_until("the mapper to notice", 60, || Ok(states(&cluster)? == ["reconnecting"]))?;
    cluster.start("n1")?;
    device.wait_for_writes()?;
    // A restart of the service must not take the device away.
    send_signal(mapper_pid(&cluster)?, Signal::TERM)?;
    cluster.ctl("volume resize v --size 48MiB")?;
    assert_eq!(device.sysfs("size")?, ((48 << 20) / 512).to_string());
    device.wait_for_writes()?;
    File::open(device.link()?)?.read_exact_at(&mut [0; 512], 46 << 20).context("reading the new part")?;
    fio.stop()?;
    cluster.refused("volume detach --device v", "E2404")?.mentions(&["mounted on", "/mnt"])?;
    drop(mount);

    let open = File::options().write(true).open(device.link()?)?;
    open.write_all_at(b"grown", 47 << 20)?;
    cluster
        .refused("volume detach --device v", "E2404")?
        .mentions(&[&format!("process {}", std::process::id())])?;
    drop(open);
    cluster.ctl("volume detach --device v")?;
    assert!(!Path::new(device.link()?).is_symlink() && states(&cluster)?.is_empty());

    cluster.ctl("snapshot create v@s")?;
    let snapshot = Device::map(&cluster, "n2", "v@s")?;
    assert!(snapshot.0["read_only"] == true && snapshot.write(1).is_err());
    cluster.program("e2fsck").args(["-fn", snapshot.link()?]).run()?;
    assert_eq!(&fs::read(snapshot.link()?)?[47 << 20..][..5], b"grown");
    let mount = Mount::new(&cluster, &snapshot)?;
    assert!(fs::read_to_string(cluster.path("mnt/file"))? == content);
    drop(mount);
    let released = snapshot.release_check()?;
    cluster.destroy()?;
    wait_until("`dev down` to remove the device", 60, released)
}

#[test]
fn device_is_fenced_after_another_node_has_used_its_volume() -> Result<()> {
    if !can_map()? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "16MiB")?;
    let old = Device::map(&cluster, "n1", "v")?;
    old.write(1)?;
    cluster.signal("n1", "TERM")?;
    let mut same_link = map_command(&cluster, "n2", "v");
    same_link.env("BLOCKD_LINK_DIR", cluster.path("dev-n1")).outcome()?.error_code("E2402")?;
    eventually(60, || Device::map(&cluster, "n2", "v"))?.write(2)?;
    cluster.ctl("volume detach --device v --host n2")?;

    cluster.start("n1")?;
    wait_until("the device to be fenced", 60, || Ok(states(&cluster)? == ["fenced"]))?;
    ensure!(old.write(3).is_err(), "the overtaken device has written");
    kill_and_await_successor(&cluster, mapper_pid)?;
    ensure!(old.write(3).is_err(), "a new mapper has lifted the fence");
    map_command(&cluster, "n1", "v").outcome()?.error_code("E2403")?;
    cluster.ctl("volume detach --device v")?;
    assert_eq!(Device::map(&cluster, "n1", "v")?.read()?, 2);
    cluster.destroy()
}

#[test]
fn existing_device_is_not_returned_for_other_options_or_another_snapshot() -> Result<()> {
    if !can_map()? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.create_volume("v", "16MiB")?;
    let device = Device::map(&cluster, "n1", "v")?;
    map_command(&cluster, "n1", "v --read-only").outcome()?.error_code("E2409")?;
    map_command(&cluster, "n1", "v --no-scan").outcome()?.error_code("E2409")?;
    device.write(1)?;
    cluster.ctl("snapshot create v@s")?;
    assert_eq!(Device::map(&cluster, "n1", "v@s")?.read()?, 1);

    cluster.ctl("snapshot rename v@s old")?;
    device.write(2)?;
    cluster.ctl("snapshot create v@s")?;
    map_command(&cluster, "n1", "v@s").outcome()?.error_code("E2403")?;
    cluster.ctl("volume detach --device v@s")?;
    assert_eq!(Device::map(&cluster, "n1", "v@s")?.read()?, 2);
    cluster.ctl("volume detach --device v@s")?;
    project_is_named_like_the_mapped_volume(&cluster)?;
    cluster.destroy()
}

/// Expects that the volume `v` is mapped and begins with a 2, and unmaps it.
fn project_is_named_like_the_mapped_volume(cluster: &Cluster) -> Result<()> {
    let refused = |name| -> Result<()> {
        let outcome = map_command(cluster, "n1", name).outcome()?;
        outcome.error_code("E2402")?.mentions(&["a project of the same name"]).map(drop)
    };
    cluster.ctl("project create v")?;
    cluster.ctl("volume clone v@s v/w")?;
    map_command(cluster, "n1", "v/../w").outcome()?.error_code("E1006")?;
    refused("v/w")?;
    cluster.ctl("volume detach --device v")?;

    let device = Device::map(cluster, "n1", "v/w")?;
    assert_eq!(Path::new(device.link()?), cluster.path("dev-n1/v/w"));
    device.write(3)?;
    cluster.ctl("snapshot create v/w@s")?;
    let snapshot = Device::map(cluster, "n1", "v/w@s")?;
    assert_eq!(cluster.json("volume attach --device --list")?.strings("mappings", "name")?, ["v/w", "v/w@s"]);
    refused("v")?;
    cluster.ctl("volume detach --device v/w")?;
    assert_eq!(snapshot.read()?, 3);
    cluster.ctl("volume detach --device v/w@s")?;
    assert!(!cluster.path("dev-n1/v").exists());
    Ok(())
}

#[test]
fn device_that_another_program_has_detached_can_be_unmapped() -> Result<()> {
    if !can_map()? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.create_volume("v", "16MiB")?;
    let device = Device::map(&cluster, "n1", "v")?;
    let released = device.release_check()?;
    cluster.program("losetup").words(&format!("--detach {}", device.link()?)).run()?;
    wait_until("the device to be released", 60, released)?;
    cluster.ctl("volume detach --device v")?;
    cluster.wait("v", "detached")?;
    cluster.destroy()
}

#[test]
fn unmapping_needs_neither_blockd_nor_the_mapper() -> Result<()> {
    if !can_map()? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.create_volume("v", "16MiB")?;
    let device = Device::map(&cluster, "n1", "v")?;
    let released = device.release_check()?;
    let mapper = mapper_pid(&cluster)?;
    cluster.signal("n1", "STOP")?;
    let write = format!("if=/dev/zero of={} bs=1M count=1 oflag=direct conv=nocreat", device.link()?);
    let writer = cluster.program("dd").words(&write).start()?;
    let blocked = wait_until("the write to block", 60, || Ok(!device.sysfs("inflight")?.ends_with(" 0")));
    cluster.ctl("volume detach --device v --disconnect").and(blocked)?;
    writer.wait()?.exit_code(1)?;
    wait_until("the device to be released", 60, released)?;
    assert!(states(&cluster)?.is_empty());
    // The mapper stays until it has notified blockd, which would otherwise keep the volume attached.
    cluster.start("n1")?;
    wait_for_exit(mapper)?;
    cluster.wait("v", "detached")?;

    let device = Device::map(&cluster, "n1", "v")?;
    let released = device.release_check()?;
    // A stopped mapper cannot replace its keeper.
    send_signal(mapper_pid(&cluster)?, Signal::STOP)?;
    send_signal(keeper_pid(&cluster)?, Signal::KILL)?;
    send_signal(mapper_pid(&cluster)?, Signal::KILL)?;
    wait_until("the mapping to fail", 60, || Ok(states(&cluster)? == ["failed"]))?;
    map_command(&cluster, "n1", "v").outcome()?.error_code("E2403")?;
    cluster.ctl("volume detach --device v")?;
    wait_until("the device to be released", 60, released)?;
    cluster.wait("v", "detached")?;
    cluster.destroy()
}

#[test]
#[ignore = "waits for several restarts; needs root and /dev/fuse"]
fn device_survives_kills_of_its_mapper_and_of_its_keeper() -> Result<()> {
    if !can_map()? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.create_volume("v", "16MiB")?;
    let device = Device::map(&cluster, "n1", "v")?;
    fs::write(cluster.path("sevens"), [7_u8; 4096])?;
    cluster.signal("n1", "STOP")?;
    let write = format!("if=sevens of={} bs=4k oflag=direct conv=nocreat", device.link()?);
    let writer = cluster.program("dd").words(&write).start()?;
    wait_until("the write to block", 60, || Ok(!device.sysfs("inflight")?.ends_with(" 0")))?;
    // The second mapper dies with the request that it has inherited.
    kill_and_await_successor(&cluster, mapper_pid)?;
    kill_and_await_successor(&cluster, mapper_pid)?;
    cluster.start("n1")?;
    writer.wait()?.exit_code(0)?;
    assert_eq!(device.read()?, 7);

    let job = "--size=8m --rw=randwrite --bsrange=4k-64k --iodepth=4 --time_based --runtime=600 \
               --verify=crc32c --verify_fatal=1 --verify_backlog=32";
    let fio = cluster.fio_on_file("dev-n1/v", job)?;
    for victim in [mapper_pid, keeper_pid, mapper_pid] {
        device.wait_for_writes()?;
        kill_and_await_successor(&cluster, victim)?;
    }
    device.wait_for_writes()?;
    fio.stop()?;
    cluster.ctl("volume resize v --size 32MiB")?;
    File::open(device.link()?)?.read_exact_at(&mut [0; 512], 31 << 20).context("reading the new part")?;

    let keeper = keeper_pid(&cluster)?;
    cluster.ctl("volume detach --device v")?;
    wait_for_exit(keeper)?;
    cluster.wait("v", "detached")?;
    cluster.destroy()
}
