//! Hosts that are given up, and devices with unexpected contents.

use crate::harness::{Plugin, Worker, can_mount, check_empty, start_cluster};
use crate::requests::Claim;
use anyhow::{Context, Result};
use e2e::{Host, eventually};
use std::fs::File;
use std::os::unix::fs::FileExt;
use tonic::Code;

/// The checks share a cluster, because starting one takes longer than most of them.
#[test]
fn failures_lose_no_data_and_need_no_cleaning() -> Result<()> {
    if !can_mount()? {
        return Ok(());
    }
    let cluster = start_cluster(&Host::shared()?, "1GiB")?;
    cluster.enable_nbd_tcp("n3")?;
    let controller = Plugin::controller(&cluster)?;
    let node = Worker::start(&cluster, "n1")?;
    let guest = Worker::start(&cluster, "vm")?;
    foreign_data_is_not_formatted(&controller, &node).context("foreign data")?;
    interrupted_mkfs(&controller, &node).context("interrupted mkfs")?;
    forced_move(&controller, &guest, &node).context("forced move")?;
    crate::health::check(&cluster, &controller, &node).context("health")?;
    check_empty(&cluster, &[&node, &guest])?;
    drop((controller, node, guest));
    cluster.destroy()
}

fn forced_move(controller: &Plugin, old: &Worker, new: &Worker) -> Result<()> {
    let claim = Claim::new("moving", "ext4");
    controller.call(claim.create(32))?;
    // metad may not know the restarted node's address yet.
    let first = eventually(60, || claim.on(old)?.start(controller))?;
    old.plugin.restart()?;
    old.restart_mapping_service()?;
    first.write(1)?;

    // Kubernetes detaches the volume without the help of the host, which in truth is still running.
    controller.call(first.detach())?;
    let second = claim.on(new)?.start(controller)?;
    assert!(first.write(9).is_err(), "the old host can still write");
    old.wait_until_fenced("moving")?;
    crate::health::wait_for(old, &first, Some("fenced"))?;
    assert_eq!(second.read()?, 1);
    second.write(2)?;

    // The volume returns before the old host has unstaged it, so its kubelet only publishes it.
    controller.call(second.detach())?;
    controller.call(first.attach())?;
    old.plugin.call(first.publish(false))?;
    assert_eq!(first.read()?, 2);
    first.write(3)?;
    // The other host cleans up its fenced device, which must not affect the current one.
    second.stop(controller)?;
    first.write(4)?;
    first.stop(controller)?;
    controller.call(claim.delete()).map(drop)
}

fn foreign_data_is_not_formatted(controller: &Plugin, worker: &Worker) -> Result<()> {
    const LAST_BYTE: u64 = (320 << 20) - 1;
    const BETWEEN_SAMPLES: u64 = (270 << 20) + 12_345;
    let raw = Claim::new("used", "block").on(worker)?;
    let mounted = Claim::new("used", "ext4").on(worker)?;
    let set = |offset, byte| {
        worker.plugin.call(raw.stage())?;
        let device = File::options().read(true).write(true).open(worker.device("used")?.path)?;
        let mut previous = [0];
        device.read_exact_at(&mut previous, offset)?;
        device.write_all_at(&[byte], offset)?;
        device.sync_all()?;
        anyhow::Ok(previous[0])
    };
    controller.call(raw.claim.create(320))?;
    assert!(controller.call(raw.attach())?.publish_context.contains_key("untouched"));
    for offset in [5000, BETWEEN_SAMPLES, LAST_BYTE] {
        set(offset, 7)?;
        // That the driver has created the volume empty proves nothing once a client has opened it.
        let mut stage = mounted.stage();
        stage.volume_context.insert("createdEmpty".into(), "true".into());
        stage.publish_context = controller.call(mounted.attach())?.publish_context;
        worker.plugin.refuses(stage, Code::FailedPrecondition, "contains data")?;
        assert!(worker.mapped().is_empty(), "a failed call has left a device");
        assert_eq!(set(offset, 0)?, 7);
    }
    worker.plugin.call(mounted.stage())?;
    worker.plugin.call(mounted.unstage())?;
    let as_xfs = Claim::new("used", "xfs").on(worker)?;
    worker.plugin.refuses(as_xfs.stage(), Code::FailedPrecondition, "ext4 instead of xfs")?;
    // A damaged superblock must not pass for an interrupted mkfs.
    const EXT4_MAGIC: u64 = 1080;
    assert_eq!(set(EXT4_MAGIC, 0)?, 0x53);
    worker.plugin.refuses(mounted.stage(), Code::FailedPrecondition, "contains data")?;
    mounted.stop(controller)?;
    controller.call(raw.claim.delete()).map(drop)
}

/// Runs the real mkfs, undoes its last write, and kills the driver.
fn interrupted_mkfs(controller: &Plugin, worker: &Worker) -> Result<()> {
    let erase_superblock = "dd if=/dev/zero bs=1024 seek=1 count=1";
    let set_in_progress = r"printf '\1' | dd bs=1 seek=126";
    for (kind, undo) in [("ext4", erase_superblock), ("xfs", set_in_progress)] {
        let claim = Claim::new(kind, kind);
        controller.call(claim.create(300))?;
        let script = format!(
            r#"mkfs.{kind} "$@"; for device; do :; done; {undo} of="$device" conv=fsync; kill -9 $PPID"#
        );
        worker.intercept_once(&format!("mkfs.{kind}"), &script)?;
        assert!(claim.on(worker)?.start(controller).is_err());
        worker.plugin.restart()?;
        let pod = claim.on(worker)?.start(controller)?;
        pod.write(1)?;
        pod.stop(controller)?;
        controller.call(claim.delete())?;
    }
    Ok(())
}
