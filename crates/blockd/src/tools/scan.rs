//! Reads the superblocks of all devices and files that might be drives.
//!
//! Most of them belong to something else, so they are opened read-only and without a lock. Each is read on its
//! own thread, because a broken device can block a read indefinitely.

use crate::tools::format;
use event_loop::device;
use event_loop::device::claims::Identity;
use os::devices::usage::is_mapped_volume;
use proto::Payload;
use proto::limits::DRIVE_MIN;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use store::format::superblock::Superblock;
use store::inspect::InspectError;

/// How long a scan waits for the reads.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Block devices that are never scanned: removable media and memory.
const SKIPPED_DEVICES: [&str; 4] = ["fd", "sr", "ram", "zram"];

/// The reason why a path has no readable superblock.
#[derive(Clone, Debug)]
pub(crate) struct NoDrive {
    pub reason: String,
    /// True if permission was denied, which is no evidence about the device.
    pub denied: bool,
    /// True if the device exists, but its reads fail or hang.
    pub faulty: bool,
}

/// The result of a scan for one path.
#[derive(Clone, Debug)]
pub(crate) struct Probe {
    pub path: PathBuf,
    pub result: Result<(Identity, Superblock), NoDrive>,
}

/// Runs scans, and remembers the reads that have not returned so that they do not pile up.
#[derive(Default)]
pub(crate) struct Scanner {
    stuck: BTreeMap<PathBuf, JoinHandle<()>>,
}

impl Scanner {
    /// Probes `hints` and the places to which drives at those paths may have moved. The results for `hints` come
    /// first and in the same order, but without duplicates.
    pub fn scan(&mut self, hints: &[PathBuf]) -> Vec<Probe> {
        self.stuck.retain(|_, thread| !thread.is_finished());
        let paths = candidates(hints, Path::new("/sys/class/block"));
        let (results_tx, results) = mpsc::channel();
        let mut reading = BTreeMap::new();
        for path in paths.iter().filter(|path| !self.stuck.contains_key(*path)) {
            let at = path.clone();
            let results_tx = results_tx.clone();
            let read = move || drop(results_tx.send((probe(&at), at)));
            match std::thread::Builder::new().name("scan".into()).spawn(read) {
                Ok(thread) => drop(reading.insert(path.clone(), thread)),
                Err(error) => tracing::warn!(%error, "cannot start a thread to scan for drives"),
            }
        }
        drop(results_tx);
        let mut found = BTreeMap::new();
        let deadline = Instant::now() + READ_TIMEOUT;
        while let Ok((result, path)) =
            results.recv_timeout(deadline.saturating_duration_since(Instant::now()))
        {
            reading.remove(&path);
            found.insert(path, result);
        }
        self.stuck.append(&mut reading);
        let silent =
            || Err(NoDrive { reason: "the device does not respond".into(), denied: false, faulty: true });
        paths
            .into_iter()
            .map(|path| Probe { result: found.remove(&path).unwrap_or_else(silent), path })
            .collect()
    }
}

fn probe(path: &Path) -> Result<(Identity, Superblock), NoDrive> {
    let because = |reason: String| NoDrive { reason, denied: false, faulty: false };
    let failed = |error: io::Error| NoDrive {
        reason: error.to_string(),
        denied: error.kind() == io::ErrorKind::PermissionDenied,
        faulty: error.raw_os_error() == Some(libc::EIO),
    };
    // Opening a FIFO would block.
    let kind = path.metadata().map_err(failed)?.file_type();
    if !kind.is_block_device() && !kind.is_file() {
        return Err(because("not a block device or a regular file".into()));
    }
    if let Some(size) = device::current_size(path).filter(|size| *size < format::SUPERBLOCK_BYTES) {
        return Err(because(format!("not a blockd drive: only {size} bytes")));
    }

    let copies = os::helper::read_superblocks(path).map_err(failed)?;
    let read = &mut |offset: u64, _: u32| match &copies[usize::from(offset > 0)] {
        Ok(page) => Ok(Payload::copy_of(page)),
        Err(errno) => Err(io::Error::from_raw_os_error(*errno)),
    };
    let (_, superblock) = store::inspect::superblock(read).map_err(|error| match error {
        InspectError::Read(source) => failed(source),
        InspectError::Format(failure) => because(failure.to_string()),
    })?;
    Ok((Identity::of(path).map_err(failed)?, superblock))
}

/// Returns `hints`, the large files in their directories, and the block devices unless every hint is a file.
fn candidates(hints: &[PathBuf], sys_block: &Path) -> Vec<PathBuf> {
    let entries = |directory: &Path| std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths = hints.to_vec();
    for directory in hints.iter().filter_map(|hint| hint.parent()).collect::<BTreeSet<_>>() {
        let is_large = |entry: &std::fs::DirEntry| {
            entry.metadata().is_ok_and(|meta| meta.is_file() && meta.len() >= DRIVE_MIN)
        };
        paths.extend(entries(directory).filter(is_large).map(|entry| entry.path()));
    }
    if !hints.iter().all(|hint| hint.is_file()) {
        for device in entries(sys_block) {
            let name = device.file_name().to_string_lossy().replace('!', "/");
            // A part of a multipath or RAID device can show the superblock of the whole.
            let is_part = entries(&device.path().join("holders")).next().is_some();
            let is_skipped = SKIPPED_DEVICES.iter().any(|prefix| name.starts_with(prefix));
            if !is_part && !is_skipped && !is_mapped_volume(&device.path()) {
                paths.push(Path::new("/dev").join(name));
            }
        }
    }
    let mut seen = BTreeSet::new();
    paths.retain(|path| seen.insert(path.clone()));
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapped_volumes_and_the_devices_on_them_are_not_scanned() {
        let dir = tempfile::tempdir().unwrap();
        for path in ["ublkb0", "dm-1/slaves/dm-0/slaves/nbd64p1", "loop0/loop", "loop1/loop"] {
            std::fs::create_dir_all(dir.path().join(path)).unwrap();
        }
        std::fs::write(dir.path().join("loop0/loop/backing_file"), "/blockd-mapping-00000000000000ab\n")
            .unwrap();
        std::fs::write(dir.path().join("loop1/loop/backing_file"), "/srv/drive\n").unwrap();
        assert_eq!(candidates(&["/nowhere/sda".into()], dir.path())[1..], [PathBuf::from("/dev/loop1")]);
    }

    #[test]
    fn block_devices_are_scanned_except_for_parts_of_other_devices() {
        let dir = tempfile::tempdir().unwrap();
        for path in ["sda/holders/dm-0", "dm-0/holders", "nvme1n1p2", "nbd0", "sr0"] {
            std::fs::create_dir_all(dir.path().join(path)).unwrap();
        }
        let mut found = candidates(&["/nowhere/nvme0n1".into()], dir.path());
        found[1..].sort();
        assert_eq!(found, ["/nowhere/nvme0n1", "/dev/dm-0", "/dev/nvme1n1p2"].map(PathBuf::from));
    }
}
