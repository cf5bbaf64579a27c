//! Disks whose names and metadata are meant to harm the reader.

use super::linux::Linux;
use super::site::Site;
use crate::safety::site::open;
use crate::{BLOCK_SIZE, TestRng};
use anyhow::{Context, Result, bail, ensure};
use e2e::Run;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;

const NAMES: [&[u8]; 12] = [
    b"<img src=x onerror=alert(1)>",
    b"\"'&amp;",
    b"two\nlines\r",
    b"\x1b[2J\x1b]0;title\x07",
    b"invalid \xff\xc3(",
    b"back\\slash",
    b"\\x41",
    b"$(reboot) `reboot`; *",
    b"--help",
    "\u{202e}txt.exe \u{9b}".as_bytes(),
    "gr\u{fc}n".as_bytes(),
    &[0xfe; 255],
];

const IMAGE_SIZE: usize = 32 << 20;
/// The name of each volume with damaged snapshots, the command that formats it, and the command that mounts it.
const FILE_SYSTEMS: [(&str, &str, &str); 3] = [
    ("ext4", "mkfs.ext4 -q", "mount"),
    // mkfs.xfs makes a file system below 300 MB only if it finds the variables of its own test suite.
    ("xfs", "TEST_DIR=1 TEST_DEV=1 QA_CHECK_FS=1 mkfs.xfs -q", "mount"),
    ("ntfs", "mkfs.ntfs --quiet --fast --force", "ntfs-3g"),
];
/// The number of damaged snapshots of each file system, which makes 201 in all.
const SNAPSHOTS: usize = 67;
const PATH: &str = "/folder/file";

fn unescape(name: &str) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut rest = name.as_bytes();
    loop {
        let (byte, tail) = match rest {
            [] => return Ok(bytes),
            [b'\\', b'\\', tail @ ..] => (b'\\', tail),
            [b'\\', b'x', high, low, tail @ ..] => (hex::decode([*high, *low])?[0], tail),
            [b'\\', ..] => bail!("{name:?} has a lone backslash"),
            [byte, tail @ ..] => (*byte, tail),
        };
        bytes.push(byte);
        rest = tail;
    }
}

/// Returns whether a terminal would act on a character of the line, instead of showing it.
fn is_unsafe(line: &str) -> bool {
    line.chars().any(|character| character.is_control() || character == '\u{202e}')
}

#[test]
#[ignore = "needs libguestfs"]
fn hostile_names_are_listed_escaped_and_can_be_downloaded() -> Result<()> {
    let site = Site::start()?;
    let folder = site.cluster.path("files/names");
    fs::create_dir_all(&folder)?;
    for name in NAMES {
        fs::write(folder.join(OsStr::from_bytes(name)), name)?;
    }
    site.import_ext4("16M")?;

    let entries = site.api.list("v", "@s", "/names")?.entries;
    let listed = entries.iter().map(|entry| unescape(&entry.name)).collect::<Result<Vec<_>>>()?;
    let mut expected = NAMES;
    expected.sort_unstable();
    assert_eq!(listed, expected);

    let printed =
        String::from_utf8(site.cluster.command("file list v @s /names").outcome()?.success()?.stdout)?;
    ensure!(!printed.split('\n').any(is_unsafe), "{printed:?}");
    for (entry, name) in entries.iter().zip(expected) {
        ensure!(!is_unsafe(&entry.name) && printed.contains(&entry.name), "{:?} in {printed}", entry.name);
        assert_eq!(site.get("v", "@s", &format!("/names/{}", entry.name))?, name);
    }
    println!("{} names were listed and downloaded:\n{printed}", NAMES.len());
    site.destroy()
}

/// Overwrites up to 32 bytes with random ones. It picks blocks with a structure, which are nearly all metadata.
fn damage(image: &mut [u8], rng: &mut TestRng) {
    let is_uniform = |block: &[u8]| block[1..] == block[..BLOCK_SIZE - 1];
    let mut blocks = Vec::from_iter(image.chunks_mut(BLOCK_SIZE).filter(|block| !is_uniform(block)));
    for _ in 0..rng.random_range(1..=32) {
        let index = rng.random_range(0..blocks.len());
        let block = &mut blocks[index];
        // Most of the zeroes in a block are unused space.
        let used = Vec::from_iter((0..BLOCK_SIZE).filter(|offset| block[*offset] != 0));
        block[used[rng.random_range(0..used.len())]] = rng.random_range(1..=u8::MAX);
    }
}

/// Gives each file system a volume with the intact snapshot `s0`, followed by damaged ones.
fn make_damaged_snapshots(site: &Site) -> Result<()> {
    let cluster = &site.cluster;
    let images = FILE_SYSTEMS.map(|(volume, ..)| cluster.path(volume).display().to_string());
    for image in &images {
        File::create(image)?.set_len(IMAGE_SIZE as u64)?;
    }
    let mut guest = Linux::start(cluster, &images.each_ref().map(String::as_str))?;
    let mut rng = TestRng::seed_from_u64(1);

    for (index, (volume, format, mount)) in FILE_SYSTEMS.into_iter().enumerate() {
        let disk = format!("$DISK{index}");
        let mounted =
            |script: &str| format!("{mount} {disk} /sysroot; {script}; umount /sysroot; sync {disk}");
        guest.run(&format!("{format} {disk}"))?;
        guest.run(&mounted(&format!("mkdir /sysroot/folder; seq 1000 > /sysroot{PATH}")))?;

        cluster.create_volume(volume, &format!("{IMAGE_SIZE} --copies 1"))?;
        let mut client = open(cluster, volume)?;
        let mut stored = vec![0; IMAGE_SIZE];
        for number in 0..=SNAPSHOTS {
            // The search skips the points between two at which the file is the same.
            guest.run(&mounted(&format!("touch -d @{} /sysroot{PATH}", 1_700_000_000 + number)))?;
            let mut image = fs::read(&images[index])?;
            if number > 0 {
                damage(&mut image, &mut rng);
            }

            let blocks = image.chunks(BLOCK_SIZE).zip(stored.chunks(BLOCK_SIZE));
            for (offset, (new, old)) in (0..).step_by(BLOCK_SIZE).zip(blocks) {
                if new != old {
                    client.write(offset, new)?;
                }
            }
            client.flush()?;
            stored = image;
            cluster.ctl(&format!("snapshot create {volume}@s{number}"))?;
        }
        client.disconnect();
    }
    Ok(())
}

/// Reads each snapshot of the volume. The search for versions does that without booting an appliance for each.
fn read_damaged_snapshots(site: &Site, volume: &str) -> Result<()> {
    let mut versions = Vec::new();
    let mut from = String::new();
    loop {
        let found = site.api.versions(volume, PATH, &from)?;
        versions.extend(found.versions);
        if found.end.next.is_empty() {
            break;
        }
        ensure!(found.end.next != from, "the search makes no progress at {from}");
        from = found.end.next;
    }
    let oldest = versions.last().context("the search has found nothing")?;
    ensure!(oldest.point == "@s0" && oldest.entry.is_some(), "the intact snapshot is unreadable: {oldest:?}");

    // Neighbours that fail in the same way are one version, and the search may have skipped some of them.
    let probed = BTreeSet::from_iter(versions.iter().map(|version| version.point.as_str()));
    let points = (1..=SNAPSHOTS).map(|number| format!("@s{number}"));
    let downloads = Vec::from_iter(points.filter(|point| point == "@s1" || !probed.contains(point.as_str())));
    for point in &downloads {
        let outcome = site.try_get(volume, point, PATH)?;
        let is_explained = ["E2871", "E2872", "E2873"].iter().any(|code| outcome.stderr.contains(code));
        ensure!(outcome.status.success() || is_explained, "{outcome}");
        ensure!(outcome.status.success() == site.cluster.path("download").exists(), "{outcome}");
    }

    let readable = versions.iter().filter(|version| version.entry.is_some()).count() - 1;
    println!(
        "{volume}: the file was found in {readable} of {SNAPSHOTS} damaged snapshots; {} downloads were tried",
        downloads.len()
    );
    Ok(())
}

#[test]
#[ignore = "needs libguestfs, and takes up to an hour without KVM"]
fn each_of_200_damaged_images_ends_in_data_or_an_error() -> Result<()> {
    let mut site = Site::start()?;
    make_damaged_snapshots(&site)?;
    for (volume, ..) in FILE_SYSTEMS {
        read_damaged_snapshots(&site, volume).with_context(|| format!("in the snapshots of {volume}"))?;
    }

    site.daemon.ensure_running()?;
    let expected = site.cluster.program("seq").arg("1000").run()?;
    assert_eq!(site.get("ntfs", "@s0", PATH)?, expected.as_bytes());
    site.destroy()
}
