//! Creates, checks, mounts and grows the file system on a device.
//!
//! A device is formatted only if it is blank, or if it holds the remains of the driver's own interrupted mkfs. To
//! recognize those from any host, the driver writes *markers* to the blank device before mkfs, and removes them before
//! the first mount:
//!
//! | device | action |
//! | --- | --- |
//! | a complete file system | remove any markers, and mount |
//! | a marker, and no complete file system | format |
//! | no signature, and only zeroes (see [`Formatting::created_empty`]) | write the markers, and format |
//! | anything else | refuse |
//!
//! mkfs.ext4 writes its superblock last, and mkfs.xfs clears a flag in its superblock last. If mkfs overwrites all
//! markers and is then interrupted, the device is refused, which loses no data.

use super::program;
use crate::access::{FileSystem, MountOptions};
use anyhow::{Context, Result, bail};
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const BLOCK: usize = 4096;
/// The length of the region at the start of a device that must be zero. It includes the first backup of an ext4
/// superblock, at 128 MiB. Reading all of a large device would delay a pod by minutes.
const HEAD: u64 = 256 << 20;
/// The length of the region at the end that must be zero. Partition tables and RAID superblocks lie within it.
const EDGE: u64 = PIECE as u64;
/// The rest is sampled at this many equal distances. The allocation groups of XFS usually start at some of them.
const SAMPLES: u64 = 256;
/// The largest read, in bytes.
const PIECE: usize = 1 << 20;
/// The offset of `sb_inprogress` in the superblock of XFS.
const XFS_IN_PROGRESS: usize = 126;

/// The error for a device whose contents rule out the request.
#[derive(Debug)]
pub struct Unsuitable(String);

impl std::fmt::Display for Unsuitable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// How to treat a device that has no file system.
#[derive(Clone, Copy)]
pub struct Formatting<'a> {
    pub mkfs_options: &'a str,
    /// Whether the volume can only hold a file system that the driver has created. Samples then suffice to find the
    /// remains of a damaged one. Any other device is read completely before it is formatted.
    pub created_empty: bool,
}

/// A device that no other process of the driver works on.
pub struct LockedDevice<'a> {
    path: &'a Path,
    file: File,
    size: u64,
}

impl<'a> LockedDevice<'a> {
    /// Waits for the programs that a killed driver has left running on the device.
    pub fn open(path: &'a Path) -> Result<LockedDevice<'a>> {
        let mut file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
        file.lock().with_context(|| format!("cannot lock {}", path.display()))?;
        let size = file.seek(SeekFrom::End(0))?;
        Ok(LockedDevice { path, file, size })
    }

    /// Returns a command that inherits the lock as its standard input, and so holds it even if the driver dies.
    fn command(&self, program: &str) -> Result<Command> {
        let mut command = Command::new(program);
        command.stdin(self.file.try_clone()?);
        Ok(command)
    }

    /// Mounts the file system at `target`, after creating it if the device is blank.
    pub fn mount(
        &self,
        target: &Path,
        options: &MountOptions,
        formatting: Formatting,
        read_only: bool,
    ) -> Result<()> {
        let file_system = self.prepare(options.file_system, formatting, read_only)?;
        // A container may still have the file system mounted, and the new mount then shares it.
        if file_system == FileSystem::Ext4 && !read_only && !ext4_status_dir(self.path).exists() {
            self.check_ext4()?;
        }
        let own_flags = match (file_system, read_only) {
            (FileSystem::Ext4, false) => "rw",
            // Never add `noload` or `norecovery`, which would hide files that were flushed.
            (FileSystem::Ext4, true) => "ro",
            // A clone has the UUID of its source.
            (FileSystem::Xfs, false) => "rw,nouuid",
            (FileSystem::Xfs, true) => "ro,nouuid",
        };
        // The last of `rw` and `ro` applies, and a device with an overlay would accept `rw`.
        let requested = options.flags.iter().map(String::as_str).chain(read_only.then_some("ro"));
        let flags = [own_flags].into_iter().chain(requested).collect::<Vec<_>>().join(",");
        program::run(
            self.command("mount")?.args(["-t", file_system.name(), "-o", &flags]).arg(self.path).arg(target),
        )
    }

    /// Replays the journal. If the file system has recorded errors, makes the repairs that need no human decision.
    fn check_ext4(&self) -> Result<()> {
        let output = program::output(self.command("e2fsck")?.arg("-p").arg(self.path))?;
        let text = [output.stdout, output.stderr].concat();
        let report = Vec::from_iter(String::from_utf8_lossy(&text).split_whitespace().take(100)).join(" ");
        // The exit codes are those of e2fsck(8).
        match output.status.code() {
            Some(0) => {}
            Some(1..=3) => tracing::warn!(device = %self.path.display(), report, "repaired the file system"),
            Some(4..=7) => {
                return Err(anyhow::Error::msg(Unsuitable(format!(
                    "its file system has damage that is not safe to repair automatically; take a snapshot, and \
                     run e2fsck by hand ({report})"
                ))));
            }
            _ => bail!("e2fsck failed ({}): {report}", output.status),
        }
        Ok(())
    }

    /// Grows the file system, which is mounted for writing at `path`, to the size of the device. Unlike growing it
    /// offline, this survives a crash.
    pub fn grow(&self, file_system: FileSystem, path: &Path) -> Result<()> {
        match file_system {
            FileSystem::Ext4 => program::run(self.command("resize2fs")?.arg(self.path)),
            FileSystem::Xfs => program::run(self.command("xfs_growfs")?.arg("-d").arg(path)),
        }
    }

    /// Makes sure that the device has a complete file system, and returns its type.
    fn prepare(
        &self,
        wanted: Option<FileSystem>,
        formatting: Formatting,
        read_only: bool,
    ) -> Result<FileSystem> {
        let refuse = |reason: String| anyhow::Error::msg(Unsuitable(reason));
        // Reading comes first, because blkid reports no signature for a device that it cannot read.
        let first = self.read(0, BLOCK)?;
        let is_unfinished_xfs = first.starts_with(b"XFSB") && first[XFS_IN_PROGRESS] != 0;
        let is_marked = !self.markers()?.is_empty();
        let file_system = match self.signature()?.filter(|_| !(is_unfinished_xfs && is_marked)) {
            Some(signature) => FileSystem::parse(&signature)
                .filter(|found| wanted.is_none_or(|wanted| wanted == *found))
                .ok_or_else(|| {
                    let wanted = wanted.map_or("ext4 or xfs", FileSystem::name);
                    refuse(format!(
                        "it contains {signature} instead of {wanted}; correct fsType or volumeMode"
                    ))
                })?,
            None if !is_marked && !self.is_blank(formatting.created_empty)? => {
                let reason = "it contains data but no file system, and is not formatted so as to keep the data; \
                              repair it, or use it with `volumeMode: Block`";
                bail!(refuse(reason.into()));
            }
            None if read_only => bail!(refuse("it is read-only and has no file system yet".into())),
            None => {
                let file_system = wanted.unwrap_or(FileSystem::Ext4);
                self.format(file_system, formatting.mkfs_options)?;
                file_system
            }
        };
        if !read_only {
            // An intact marker is in a place that mkfs has not written, so this restores the zeroes.
            self.write(self.markers()?, |_| vec![0; BLOCK])?;
        }
        Ok(file_system)
    }

    fn format(&self, file_system: FileSystem, options: &str) -> Result<()> {
        tracing::info!(device = %self.path.display(), file_system = file_system.name(), "formatting");
        self.write(self.marker_offsets(), marker)?;
        let mut mkfs = self.command(&format!("mkfs.{}", file_system.name()))?;
        program::run(mkfs.args(mkfs_arguments(file_system, options)).arg(self.path))?;
        self.file.sync_all().context("cannot flush the new file system")
    }

    /// Returns the type of the file system or partition table that blkid finds.
    fn signature(&self) -> Result<Option<String>> {
        const NOTHING_FOUND: i32 = 2;
        let mut blkid = self.command("blkid")?;
        let output = program::output(blkid.args(["--probe", "--output", "export"]).arg(self.path))?;
        if output.status.code() == Some(NOTHING_FOUND) {
            return Ok(None);
        }
        program::check(&blkid, &output)?;
        let text = String::from_utf8_lossy(&output.stdout);
        let value = |key: &str| text.lines().find_map(|line| line.strip_prefix(key));
        let table = || value("PTTYPE=").map(|kind| format!("a {kind} partition table"));
        Ok(value("TYPE=").map(String::from).or_else(table))
    }

    fn is_blank(&self, samples_suffice: bool) -> Result<bool> {
        let head = if samples_suffice { HEAD.min(self.size) } else { self.size };
        let pieces = (0..head).step_by(PIECE).chain([self.size.saturating_sub(EDGE)]);
        let samples = (1..SAMPLES).map(|index| self.size / SAMPLES * index / BLOCK as u64 * BLOCK as u64);
        let samples = samples.filter(|offset| *offset >= head).chain(self.marker_offsets());
        let zeroes = vec![0; PIECE];
        for (offset, length) in
            pieces.map(|offset| (offset, PIECE)).chain(samples.map(|offset| (offset, BLOCK)))
        {
            let length = usize::try_from(self.size - offset).map_or(length, |rest| rest.min(length));
            if self.read(offset, length)? != zeroes[..length] {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns places that mkfs usually leaves alone. The first suits XFS and the second ext4. The third suits both, but
    /// is not found again if the volume grows.
    fn marker_offsets(&self) -> Vec<u64> {
        let offsets = [768 << 10, 25 << 20, (self.size / EDGE * EDGE).saturating_sub(EDGE / 2)];
        offsets.into_iter().filter(|offset| *offset > 0 && offset + BLOCK as u64 <= self.size).collect()
    }

    /// Returns the offsets of the intact markers.
    fn markers(&self) -> Result<Vec<u64>> {
        let mut intact = Vec::new();
        for offset in self.marker_offsets() {
            if self.read(offset, BLOCK)? == marker(offset) {
                intact.push(offset);
            }
        }
        Ok(intact)
    }

    fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        let mut data = vec![0; length];
        // mkfs.xfs bypasses the page cache, which may therefore be outdated.
        rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::DontNeed)?;
        self.file
            .read_exact_at(&mut data, offset)
            .with_context(|| format!("cannot read {}", self.path.display()))?;
        Ok(data)
    }

    /// Writes and flushes one block at each offset.
    fn write(&self, offsets: Vec<u64>, block: fn(u64) -> Vec<u8>) -> Result<()> {
        if offsets.is_empty() {
            return Ok(());
        }
        let write = || {
            let file = File::options().write(true).open(self.path)?;
            offsets.iter().try_for_each(|offset| file.write_all_at(&block(*offset), *offset))?;
            file.sync_all()
        };
        write().with_context(|| format!("cannot write to {}", self.path.display()))
    }
}

/// Returns a directory that exists while the device is mounted as ext4, in any namespace.
pub fn ext4_status_dir(device: &Path) -> PathBuf {
    Path::new("/sys/fs/ext4").join(device.file_name().unwrap_or_default())
}

/// Returns the marker for `offset`. It contains the offset, so that a disk image in a file is not taken for one.
fn marker(offset: u64) -> Vec<u8> {
    format!("blockd-csi is formatting this device ({offset})\n").bytes().cycle().take(BLOCK).collect()
}

/// Returns the arguments for mkfs. It must overwrite its own remains, and must not discard the markers.
fn mkfs_arguments(file_system: FileSystem, options: &str) -> Vec<String> {
    // mkfs.xfs refuses a second sector size, and one that exceeds the block size.
    let sets_sizes =
        |word: &str| word.starts_with("-s") || word.starts_with("-b") || word.contains("sectsize=");
    let mut arguments: Vec<String> = match file_system {
        // A small volume would get blocks of 1 KiB, and keep them when it grows. Pods cannot use reserved blocks.
        FileSystem::Ext4 => "-q -F -b 4096 -m 0 -E nodiscard",
        FileSystem::Xfs if options.split_whitespace().any(sets_sizes) => "-q -f -K",
        // Only ublk can announce 4 KiB physical blocks. With sectors of 512 bytes, the log would write parts of blocks.
        FileSystem::Xfs => "-q -f -K -s size=4096",
    }
    .split(' ')
    .map(String::from)
    .collect();
    for word in options.split_whitespace() {
        // mkfs.ext4 obeys only the last -E.
        let is_extended =
            arguments.last().is_some_and(|last| last == "-E") || word.starts_with("-E") && word != "-E";
        arguments.push(if is_extended { format!("{word},nodiscard") } else { word.into() });
    }
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn xfs_gets_sectors_of_4_kib_unless_the_options_choose_sizes() {
        let arguments = |options| mkfs_arguments(FileSystem::Xfs, options).join(" ");
        assert_eq!(arguments("-L data"), "-q -f -K -s size=4096 -L data");
        for options in ["-s size=512", "-ssize=512", "-b size=1024", "-d agcount=4,sectsize=512"] {
            assert_eq!(arguments(options), format!("-q -f -K {options}"));
        }
    }

    #[test]
    fn extended_options_do_not_enable_discard() {
        let arguments = mkfs_arguments(FileSystem::Ext4, "-L data  -E stride=16").join(" ");
        assert!(arguments.ends_with("-L data -E stride=16,nodiscard"), "{arguments}");
    }
}
