//! Importing disk images as volumes, and exporting volumes as raw images.

use crate::MIB;
use anyhow::Result;
use e2e::qemu::{self, StorageDaemon};
use e2e::{Cluster, Host, Json, Run, prerequisites, wait_until};
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::process::Stdio;

/// Deliberately not a multiple of 512.
const IMAGE_BYTES: u64 = 24 * MIB + 100;
const VOLUME_BYTES: u64 = 24 * MIB + 512;

/// Writes `disk.img`, which has a partition table, 2 MiB of data, written zeroes, holes and a partial last sector.
fn create_image(cluster: &Cluster) -> Result<()> {
    let file = File::create(cluster.path("disk.img"))?;
    let data: Vec<u8> = (0..=250).cycle().take(2 << 20).collect();
    file.write_all_at(&[0x83, 0, 0, 0, 8, 0, 0, 0, 8], 450)?;
    file.write_all_at(&[0x55, 0xaa], 510)?;
    file.write_all_at(&data, MIB + 5000)?;
    file.write_all_at(&vec![0; 8 << 20], 8 * MIB)?;
    Ok(file.write_all_at(&[7; 100], IMAGE_BYTES - 100)?)
}

/// Fails unless `image`, a file or a URI, has the contents of `disk.img`.
fn compare(cluster: &Cluster, image: &str) -> Result<()> {
    cluster.program("qemu-img").words("compare -f raw -F raw disk.img").arg(image).run().map(drop)
}

fn import(cluster: &Cluster, source: &str, volume: &str) -> Result<()> {
    let imported = cluster.json(&format!("volume import {source} {volume}"))?;
    assert_eq!(imported.uint("size_bytes")?, VOLUME_BYTES, "{imported}");
    assert!(imported.uint("data_bytes")? < 3 * MIB, "zeroes were written: {imported}");
    compare(cluster, &cluster.uri("n1", volume))
}

fn import_from_every_source(cluster: &Cluster) -> Result<()> {
    assert!(cluster.ctl("--dry-run volume import disk.img raw")?.starts_with("Would create volume raw"));
    import(cluster, "disk.img --copies 2", "raw")?;
    assert_eq!(cluster.show("raw")?.uint("copies")?, 2);
    import(cluster, &cluster.uri("n2", "raw"), "nbd")?;
    cluster.program("qemu-img").words("convert -f raw -O qcow2 disk.img base").run()?;
    import(cluster, "base", "qcow2")?;

    // An image can name any file on the host, so other files are read only on request.
    cluster.program("qemu-img").words("create -f qcow2 -F qcow2 -b base overlay").run()?;
    cluster.program("qemu-img").words("create -f qcow2 -o data_file=data external 1M").run()?;
    cluster.program("qemu-img").words("create -f vmdk -o subformat=monolithicFlat flat 1M").run()?;
    for image in ["overlay", "external", "flat"] {
        cluster.refused(&format!("volume import {image} refused"), "E2421")?;
    }
    import(cluster, "overlay --allow-backing-files", "overlay")?;
    assert_eq!(cluster.json("volume import overlay bytes --source-format raw")?["format"], "raw");
    assert!(qemu::images_equal(&cluster.path("overlay").to_string_lossy(), &cluster.uri("n1", "bytes"))?);

    let mut piped = cluster.command(&format!("volume import - piped --size {IMAGE_BYTES}"));
    piped.stdin(File::open(cluster.path("disk.img"))?).run()?;
    compare(cluster, &cluster.uri("n1", "piped"))
}

fn failed_imports_leave_nothing(cluster: &Cluster) -> Result<()> {
    let before = cluster.volumes()?;
    cluster.refused("volume import disk.img small --size 1MiB", "E2422")?;
    cluster.refused("volume import disk.img wrong --source-format qcow2", "E2420")?;
    let qcow2 = std::fs::read(cluster.path("base"))?;
    std::fs::write(cluster.path("truncated"), &qcow2[..qcow2.len() / 2])?;
    cluster.refused("volume import truncated wrong", "E2420")?;
    std::fs::write(cluster.path("disk.xz"), [1; 4096])?;
    cluster.command("volume import disk.xz wrong").outcome()?.exit_code(2)?.mentions(&["unpack"])?;
    cluster.refused("volume export raw disk.qcow2", "E2423")?;
    cluster.command("volume import base raw").outcome()?.mentions(&["exists"])?;
    for size in [IMAGE_BYTES - 1, IMAGE_BYTES + 1] {
        let mut piped = cluster.command(&format!("volume import - wrong --size {size}"));
        piped.stdin(File::open(cluster.path("disk.img"))?).outcome()?.error_code("E2422")?;
    }

    // The pipe stays open, so the import waits for more data when the signal arrives.
    let (reader, mut writer) = std::io::pipe()?;
    let mut import = cluster
        .command("volume import - interrupted --size 8MiB --source-format raw")
        .stdin(reader)
        .start()?;
    writer.write_all(&vec![1; 2 << 20])?;
    import.signal(Signal::TERM)?;
    import.wait()?.exit_code(130)?.mentions(&["was deleted"])?;
    assert_eq!(cluster.volumes()?, before);
    killed_import_leaves_its_name_unused(cluster)
}

fn killed_import_leaves_its_name_unused(cluster: &Cluster) -> Result<()> {
    let (reader, mut writer) = std::io::pipe()?;
    let mut import =
        cluster.command("volume import - killed --size 8MiB --source-format raw").stdin(reader).start()?;
    writer.write_all(&vec![1; 2 << 20])?;
    import.signal(Signal::KILL)?;
    drop(import);
    assert!(!cluster.volumes()?.iter().any(|name| name == "killed"));
    cluster.command("volume import disk.img killed").outcome()?.mentions(&["delete killed.importing"])?;
    cluster.ctl("volume wait killed.importing --state detached")?;
    cluster.ctl("volume delete killed.importing --with-snapshots --yes").map(drop)
}

fn export_while_attached(cluster: &Cluster) -> Result<()> {
    let mut guest = StorageDaemon::start(cluster, "n2", "raw")?;
    cluster.ctl("--dry-run volume export raw out.raw")?;
    cluster.ctl("volume export raw out.raw")?;
    compare(cluster, "out.raw")?;
    let file = fs::metadata(cluster.path("out.raw"))?;
    assert!(file.len() == VOLUME_BYTES && file.blocks() * 512 < 4 * MIB, "not sparse: {file:?}");
    cluster.refused("volume export raw out.raw", "E2423")?;

    // The export stalls on its full pipe while the guest overwrites the end of the volume.
    let mut export =
        cluster.command("volume export raw -").stderr(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let stdout = export.stdout.as_mut().expect("it is piped");
    let mut image = vec![0; 1];
    std::io::Read::read_exact(stdout, &mut image)?;
    guest.io(&["write -P 9 20M 4k", "write -P 9 24M 512"])?;
    std::io::Read::read_to_end(stdout, &mut image)?;
    assert!(export.wait()?.success());
    assert!(image == fs::read(cluster.path("out.raw"))?, "the image on standard output differs");

    let mut stalled = cluster.command("volume export raw -").start()?;
    wait_until("the temporary snapshot", 60, || Ok(!cluster.snapshots("raw")?.is_empty()))?;
    stalled.signal(Signal::TERM)?;
    wait_until("the export to end", 60, || Ok(!stalled.is_running()?))?;
    assert_eq!(cluster.snapshots("raw")?, [""; 0]);

    cluster.ctl("snapshot create raw@s")?;
    cluster.ctl("volume export raw@s out.raw --overwrite")?;
    assert!(qemu::images_equal(&cluster.path("out.raw").to_string_lossy(), &cluster.uri("n2", "raw"))?);
    Ok(())
}

/// A loop device that is detached when dropped.
struct LoopDevice(String);

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = std::process::Command::new("losetup").args(["--detach", &self.0]).run();
    }
}

fn copy_through_block_device(cluster: &Cluster) -> Result<()> {
    fs::write(cluster.path("device"), vec![0xff; usize::try_from(VOLUME_BYTES)?])?;
    let Ok(device) = cluster.program("losetup").words("--find --show device").run() else {
        return prerequisites::skip("block devices need root and a loop device");
    };
    let device = LoopDevice(device.trim().into());
    cluster.refused(&format!("volume export nbd {}", device.0), "E2423")?;
    cluster.ctl(&format!("volume export nbd {} --overwrite", device.0))?;
    compare(cluster, "device")?;
    import(cluster, &device.0, "device")?;

    // A guest controls the first bytes of a device, so they never select a format.
    cluster.ctl(&format!("volume export bytes {} --overwrite", device.0))?;
    let disguised = format!("volume import {} disguised", device.0);
    cluster.command(&disguised).outcome()?.exit_code(2)?.mentions(&["looks like a qcow2"])?;
    assert_eq!(cluster.json(&format!("{disguised} --source-format raw"))?["format"], "raw");
    Ok(())
}

#[test]
fn images_are_imported_and_exported_sparsely_and_failures_leave_nothing() -> Result<()> {
    if !prerequisites::available(&["bwrap", "qemu-img", "qemu-io", "qemu-storage-daemon"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).start()?;
    create_image(&cluster)?;
    import_from_every_source(&cluster)?;
    failed_imports_leave_nothing(&cluster)?;
    export_while_attached(&cluster)?;
    copy_through_block_device(&cluster)?;
    cluster.destroy()
}
