//! An import copies a whole disk, or refuses its source.

use crate::TestRng;
use anyhow::{Result, ensure};
use e2e::{Cluster, Host, Json, Run, prerequisites, qemu};
use rand::{Rng, SeedableRng};
use std::fs::{self, File};

const DISK_BYTES: usize = 4 << 20;
const ASKS: &str = "--source-format raw";

/// Starts a cluster, and writes the file `disk` with one partition of random data. Returns its contents too.
fn start() -> Result<(Cluster, Vec<u8>)> {
    let cluster = Host::shared()?.cluster(1).start()?;
    let mut disk = vec![0; DISK_BYTES];
    TestRng::seed_from_u64(1).fill_bytes(&mut disk[4096..]);
    disk[450] = 0x83;
    disk[454] = 8;
    disk[458..462].copy_from_slice(&u32::try_from(DISK_BYTES / 512 - 8)?.to_le_bytes());
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    fs::write(cluster.path("disk"), &disk)?;
    Ok((cluster, disk))
}

/// Converts `disk` to the file `image`, and returns its contents.
fn convert(cluster: &Cluster, format: &str) -> Result<Vec<u8>> {
    cluster.program("qemu-img").words(&format!("convert -f raw -O {format} disk image")).run()?;
    Ok(fs::read(cluster.path("image"))?)
}

fn is_imported_whole(cluster: &Cluster, source: &str, volume: &str) -> Result<()> {
    assert_eq!(
        cluster.json(&format!("volume import {source} {volume}"))?.uint("size_bytes")?,
        DISK_BYTES as u64
    );
    let disk = cluster.path("disk");
    ensure!(qemu::images_equal(&disk.to_string_lossy(), &cluster.uri("n1", volume))?, "{volume} differs");
    Ok(())
}

/// Permitting other files must not make an incomplete image acceptable.
fn is_refused(cluster: &Cluster, content: &[u8], phrase: &str) -> Result<()> {
    fs::write(cluster.path("suspect"), content)?;
    let outcome = cluster.command("volume import suspect refused --allow-backing-files").outcome()?;
    outcome.mentions(&["error[E", phrase]).map(drop)
}

/// Changes each footer of a VHD, and corrects its checksum.
fn with_footers(mut vhd: Vec<u8>, change: impl Fn(&mut [u8])) -> Vec<u8> {
    for offset in [0, vhd.len() - 512] {
        let footer = &mut vhd[offset..offset + 512];
        if footer.starts_with(b"conectix") {
            change(footer);
            footer[64..68].fill(0);
            let sum: u32 = footer.iter().map(|byte| u32::from(*byte)).sum();
            footer[64..68].copy_from_slice(&(!sum).to_be_bytes());
        }
    }
    vhd
}

/// Overwrites the first occurrence of `old`, and as many bytes after it as `new` needs.
fn overwritten(image: &[u8], old: &str, new: &str) -> Vec<u8> {
    let at = image.windows(old.len()).position(|bytes| bytes == old.as_bytes()).expect("the text occurs");
    let mut image = image.to_vec();
    image[at..at + new.len()].copy_from_slice(new.as_bytes());
    image
}

fn vhds_are_whole(cluster: &Cluster) -> Result<()> {
    let dynamic = convert(cluster, "vpc -o force_size=on")?;
    let child = with_footers(dynamic.clone(), |footer| footer[63] = 4);
    is_refused(cluster, &child, "differencing")?;
    cluster.program("qemu-img").words("create -f qcow2 -F vpc -b suspect overlay").run()?;
    cluster
        .refused("volume import overlay refused --allow-backing-files", "E2420")?
        .mentions(&["differencing"])?;

    // The geometry of 120 cylinders, 4 heads and 17 sectors is smaller than the disk, and QEMU would prefer it.
    let rounded = with_footers(dynamic, |footer| {
        footer[28..32].copy_from_slice(b"vpc ");
        footer[56..60].copy_from_slice(&[0, 120, 4, 17]);
    });
    fs::write(cluster.path("a,b"), rounded)?;
    is_imported_whole(cluster, "a,b", "rounded")?;

    let fixed = convert(cluster, "vpc -o subformat=fixed,force_size=on")?;
    is_imported_whole(cluster, "image", "fixed")?;
    is_refused(cluster, &fixed[DISK_BYTES / 2..], "its footer describes")
}

fn vmdks_are_whole(cluster: &Cluster) -> Result<()> {
    let sparse = convert(cluster, "vmdk")?;
    is_imported_whole(cluster, "image", "sparse")?;
    is_refused(cluster, &overwritten(&sparse, "parentCID=ffffffff", "parentCID=12345678"), "differencing")?;
    let uuid = "ddb.uuid.parent=\"7d1a\"\n#";
    is_refused(cluster, &overwritten(&sparse, "ddb.virtualHWVersion", uuid), "differencing")?;

    convert(cluster, "vmdk -o subformat=twoGbMaxExtentSparse")?;
    is_imported_whole(cluster, "image --allow-backing-files", "split")?;
    is_refused(cluster, &fs::read(cluster.path("image-s001"))?, "E2420")?;
    let descriptor = fs::read_to_string(cluster.path("image"))?;
    for extent in ["RDONLY 8192 SPARSE \"image-s001\"", "RW 2048 ZERO"] {
        let longer = descriptor.replace("RW 8192", &format!("{extent}\nRW 8192"));
        is_refused(cluster, longer.as_bytes(), "it has 2 extents")?;
    }
    Ok(())
}

#[test]
fn an_image_that_lacks_its_parent_or_an_extent_is_refused() -> Result<()> {
    if !prerequisites::available(&["bwrap", "qemu-img"])? {
        return Ok(());
    }
    let (cluster, disk) = start()?;
    vhds_are_whole(&cluster)?;
    vmdks_are_whole(&cluster)?;

    let mut vdi = convert(&cluster, "vdi")?;
    vdi[76] = 4;
    is_refused(&cluster, &vdi, "differencing")?;

    // The file parameters are the first item of the metadata, and their second flag is "has a parent".
    let mut vhdx = convert(&cluster, "vhdx -o block_size=1M")?;
    is_imported_whole(&cluster, "image", "vhdx")?;
    let metadata = vhdx.windows(8).position(|bytes| bytes == b"metadata").expect("a VHDX has metadata");
    vhdx[metadata + (64 << 10) + 4] |= 2;
    is_refused(&cluster, &vhdx, "merge")?;

    fs::write(cluster.path("base"), &disk)?;
    cluster.program("qemu-img").words("create -f qcow2 -F raw -b base overlay").run()?;
    fs::write(cluster.path("base"), &disk[..DISK_BYTES / 2])?;
    is_refused(&cluster, &fs::read(cluster.path("overlay"))?, "truncated")?;
    assert_eq!(cluster.volumes()?, ["fixed", "rounded", "sparse", "split", "vhdx"]);
    cluster.destroy()
}

#[test]
fn a_vmdk_with_another_parent_is_refused() -> Result<()> {
    if !prerequisites::available(&["bwrap", "qemu-img"])? {
        return Ok(());
    }
    let (cluster, _) = start()?;
    convert(&cluster, "vmdk")?;
    cluster.program("qemu-img").words("create -f vmdk -F vmdk -b image child").run()?;
    is_imported_whole(&cluster, "child --allow-backing-files", "whole")?;

    cluster.program("qemu-img").words("create -f vmdk image 4M").run()?;
    is_refused(&cluster, &fs::read(cluster.path("child"))?, "is not the parent")?;
    assert_eq!(cluster.volumes()?, ["whole"]);
    cluster.destroy()
}

#[test]
fn a_container_is_not_taken_for_a_raw_backing_file() -> Result<()> {
    if !prerequisites::available(&["bwrap", "qemu-img"])? {
        return Ok(());
    }
    let (cluster, _) = start()?;
    convert(&cluster, "qcow2")?;
    cluster.program("qemu-img").words("create -f qcow2 -F raw -b image overlay 4M").run()?;
    is_refused(&cluster, &fs::read(cluster.path("overlay"))?, "looks like a qcow2")?;

    cluster.program("qemu-img").words("rebase -u -F qcow2 -b image overlay").run()?;
    is_imported_whole(&cluster, "overlay --allow-backing-files", "corrected")?;
    cluster.program("qemu-img").words("rebase -u -F raw -b disk overlay").run()?;
    is_imported_whole(&cluster, "overlay --allow-backing-files", "raw")?;
    cluster.destroy()
}

#[test]
fn an_image_of_half_a_disk_is_imported_only_on_request() -> Result<()> {
    if !prerequisites::available(&["bwrap", "qemu-img"])? {
        return Ok(());
    }
    let (cluster, disk) = start()?;
    fs::write(cluster.path("disk"), &disk[..DISK_BYTES / 2])?;
    is_refused(&cluster, &convert(&cluster, "qcow2")?, "its partition table needs")?;
    let requested = cluster.command("volume import image requested --source-format qcow2").outcome()?;
    requested.success()?.mentions(&["warning", "is truncated"])?;
    assert_eq!(cluster.volumes()?, ["requested"]);
    cluster.destroy()
}

#[test]
fn a_header_that_a_guest_wrote_into_a_fixed_vhd_selects_no_format() -> Result<()> {
    if !prerequisites::available(&["bwrap", "qemu-img"])? {
        return Ok(());
    }
    let (cluster, mut disk) = start()?;
    for (format, phrase) in [("vpc -o force_size=on", "another VHD"), ("qcow2", "ends like a vhd")] {
        cluster.program("qemu-img").words(&format!("create -f {format} inner 4M")).run()?;
        let inner = fs::read(cluster.path("inner"))?;
        disk[..inner.len()].copy_from_slice(&inner);
        fs::write(cluster.path("disk"), &disk)?;
        is_refused(&cluster, &convert(&cluster, "vpc -o subformat=fixed,force_size=on")?, phrase)?;
    }
    is_imported_whole(&cluster, "image --source-format vhd", "requested")?;
    assert_eq!(cluster.volumes()?, ["requested"]);
    cluster.destroy()
}

#[test]
fn a_container_or_a_piece_is_taken_for_a_raw_disk_only_on_request() -> Result<()> {
    if !prerequisites::available(&["bwrap", "qemu-img", "mke2fs", "tar", "gzip"])? {
        return Ok(());
    }
    let (cluster, disk) = start()?;
    let pipe = |file: &str, arguments: &str| {
        let size = fs::metadata(cluster.path(file))?.len();
        let mut import = cluster.command(&format!("volume import - {arguments} --size {size}"));
        import.stdin(File::open(cluster.path(file))?).outcome()
    };
    is_imported_whole(&cluster, "disk", "partitioned")?;
    cluster.program("mke2fs").words("-q -t ext4 files 4M").run()?;
    cluster.ctl("volume import files files")?;
    pipe("files", "piped")?.success()?;

    cluster.program("tar").words("-cf archive disk files").run()?;
    cluster.program("gzip").words("--keep disk").run()?;
    let read = |file: &str| fs::read(cluster.path(file));
    let qcow2 = convert(&cluster, "qcow2")?;
    for (content, phrase) in [
        (read("archive")?, "tar or OVA"),
        (read("disk.gz")?, "gzip"),
        (convert(&cluster, "parallels")?, "Parallels"),
        ([&b"an unknown header"[..], &disk[..]].concat(), "no known image format"),
        (qcow2[qcow2.len() / 2..].to_vec(), "no known image format"),
        (disk[..DISK_BYTES / 2].to_vec(), "truncated"),
        (read("files")?[..DISK_BYTES / 2].to_vec(), "truncated"),
        (vec![0; 1 << 20], "no known image format"),
        ([&b"LUKS\xba\xbe"[..], &disk[4096..]].concat(), "a LUKS container"),
    ] {
        is_refused(&cluster, &content, phrase)?;
        pipe("suspect", "refused")?.mentions(&["error[E", phrase, ASKS])?;
    }
    for format in ["qcow2", "vpc -o subformat=fixed,force_size=on"] {
        fs::write(cluster.path("image.raw"), convert(&cluster, format)?)?;
        cluster.command("volume import image.raw refused").outcome()?.exit_code(2)?.mentions(&[ASKS])?;
        pipe("image", "refused")?.exit_code(2)?.mentions(&[ASKS])?;
    }

    // A disk can continue behind its last partition.
    fs::write(cluster.path("disk.001"), &disk)?;
    fs::write(cluster.path("disk.002"), [2; 4096])?;
    cluster.command("volume import disk.001 refused").outcome()?.exit_code(2)?.mentions(&["disk.002"])?;

    pipe("image", &format!("requested {ASKS}"))?.success()?.mentions(&["looks like a vhd"])?;
    let from_nbd = format!("volume import {} refused", cluster.uri("n1", "requested"));
    cluster.command(&from_nbd).outcome()?.exit_code(2)?.mentions(&["looks like a vhd"])?;
    fs::write(cluster.path("random.raw"), &disk[4096..])?;
    cluster.command("volume import random.raw refused").outcome()?.exit_code(2)?.mentions(&[ASKS])?;
    cluster.ctl(&format!("volume import random.raw named {ASKS}"))?;
    assert_eq!(cluster.volumes()?, ["files", "named", "partitioned", "piped", "requested"]);
    cluster.destroy()
}
