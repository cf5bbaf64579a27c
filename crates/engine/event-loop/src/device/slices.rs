//! Drives with several slices: equal ranges of one device, each a complete store that any shard can serve.
//!
//! One NVMe drive is faster than one shard, which is one event loop thread. blockd therefore calls [`split`] when it
//! mounts a device, and treats each slice as a drive. Slice *i* has the drive's id plus *i*. Reports for operators
//! [`fold`] the slices into one drive again.
//!
//! The slices share the device's lock and claim, which are released when the last one is closed. They are mounted
//! together and fail together. See `docs/design/drives.md#slices`.

use super::Drive;
use proto::limits::BLOCK;
use proto::{DriveId, PageBuf};
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use store::event::Failure;
use store::format::superblock::Superblock;

/// By default, a drive gets at most one slice for this many cores.
const CORES_PER_SLICE: usize = 4;
/// By default, no slice is smaller. Slices fill independently, which wastes space if they hold few replicas.
const DEFAULT_SLICE_BYTES_MIN: u64 = 128 << 30;
/// The most slices that a drive gets by default. Each has its own journal, checkpoints and flushes.
const DEFAULT_SLICES_MAX: u8 = 4;

/// Returns the number of slices for a new drive at `path`, if the operator has not chosen one.
#[must_use]
pub fn default_count(path: &Path) -> u8 {
    let is_device = path.metadata().is_ok_and(|meta| meta.file_type().is_block_device());
    if !is_device || os::devices::media::detect(path) != Some("nvme") {
        return 1;
    }
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    nvme_count(super::current_size(path).unwrap_or(0), cores)
}

fn nvme_count(size: u64, cores: usize) -> u8 {
    let count = (size / DEFAULT_SLICE_BYTES_MIN).min((cores / CORES_PER_SLICE) as u64);
    u8::try_from(count).unwrap_or(u8::MAX).clamp(1, DEFAULT_SLICES_MAX)
}

/// Divides an open device into the slices that `superblock` describes, which may be that of any slice. This reads
/// nothing. An ordinary drive is its own only slice.
///
/// # Errors
/// Fails if the descriptor cannot be duplicated.
pub fn split(device: Drive, superblock: &Superblock) -> io::Result<Vec<Drive>> {
    let Some(own) = superblock.slice else { return Ok(vec![Drive { id: superblock.drive, ..device }]) };

    // All slices were formatted with the same size, which growth does not change, and lie side by side.
    let size = superblock.layout.pages * BLOCK as u64;
    let whole = superblock.drive.whole(|_| true);
    let failure_relay = Arc::new(FailureRelay::default());

    let slice = |index: u8| {
        Ok(Drive {
            fd: device.fd.try_clone()?,
            path: device.path.clone(),
            offset: u64::from(index) * size,
            reach: device.size.saturating_sub(u64::from(index) * size),
            size,
            claim: device.claim.clone(),
            failure_relay: Some(failure_relay.clone()),
            slices: own.count,
            id: whole.slice(index),
            ..device
        })
    };
    (0..own.count).map(slice).collect()
}

/// Folds each slice among `items` into the item of its drive with `merge`. The other items keep their order.
pub fn fold<T>(items: Vec<T>, id: impl Fn(&T) -> DriveId, merge: impl Fn(&mut T, T)) -> Vec<T> {
    let all = BTreeSet::from_iter(items.iter().map(&id));
    // An id alone does not show whether it is a slice's. It counts as one only if its drive is among the items.
    let whole = |item: &T| id(item).whole(|whole| all.contains(&whole));
    let (mut drives, slices): (Vec<T>, Vec<T>) = items.into_iter().partition(|item| whole(item) == id(item));
    for slice in slices {
        let drive = drives.iter_mut().find(|drive| id(drive) == whole(&slice));
        merge(drive.expect("`whole` returns only IDs that exist"), slice);
    }
    drives
}

/// Reads from a drive or a slice with blocking I/O. Offsets count from its start.
#[derive(Debug)]
pub struct Reader {
    /// The whole drive.
    pub file: File,
    /// The byte offset of the slice on the device.
    pub start: u64,
}

impl Reader {
    /// Opens a reader for a drive or a slice. Fails if the descriptor cannot be duplicated.
    pub fn new(drive: &Drive) -> io::Result<Reader> {
        Ok(Reader::at(drive.fd.try_clone()?.into(), drive.offset))
    }

    /// Returns a reader for the part of `file` from the byte offset `start` on.
    pub fn at(file: File, start: u64) -> Reader {
        Reader { file, start }
    }

    /// Fills `bytes` with whole pages from the byte `offset` within the slice.
    pub fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(bytes, self.start + offset)
    }

    /// Reads 4 KiB pages from the byte `offset` within the slice.
    pub fn read_pages(&self, offset: u64, pages: usize) -> io::Result<PageBuf> {
        let mut buffer = PageBuf::zeroed(pages);
        self.read_exact_at(buffer.bytes_mut(), offset)?;
        Ok(buffer)
    }
}

/// Passes the failure of one slice on to the others, which may be on other threads.
///
/// A device that fails a write or a flush may have lost its whole cache, and the kernel may report that only once. The
/// other slices must therefore stop too, even if their own operations succeed. That also releases the device, so that
/// it can be added again.
#[derive(Default)]
pub struct FailureRelay(Mutex<Subscribers>);

#[derive(Default)]
struct Subscribers {
    all: Vec<Box<dyn Fn(Failure) + Send>>,
    failure: Option<Failure>,
}

impl std::fmt::Debug for FailureRelay {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FailureRelay").finish_non_exhaustive()
    }
}

impl FailureRelay {
    fn locked(&self) -> MutexGuard<'_, Subscribers> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `stop` when a slice fails, or now if one has failed already. It must not block.
    pub fn subscribe(&self, stop: impl Fn(Failure) + Send + 'static) {
        let mut subscribers = self.locked();
        if let Some(failure) = &subscribers.failure {
            stop(failure.clone());
        }
        subscribers.all.push(Box::new(stop));
    }

    /// Notifies all slices of the first failure, and of a removal that follows it.
    pub fn report(&self, failure: &Failure) {
        let mut subscribers = self.locked();
        // Each slice that is stopped reports that failure again, which must not start another round.
        let is_news = match &subscribers.failure {
            None => true,
            Some(known) => *failure == Failure::Removed && *known != Failure::Removed,
        };
        if !is_news {
            return;
        }

        subscribers.failure = Some(failure.clone());
        for stop in &subscribers.all {
            stop(failure.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_count_follows_the_cores_and_the_size() {
        for (gib, cores, count) in
            [(4000, 2, 1), (4000, 8, 2), (4000, 32, 4), (4000, 256, 4), (300, 32, 2), (200, 32, 1)]
        {
            assert_eq!(nvme_count(gib << 30, cores), count, "{gib} GiB, {cores} cores");
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1 << 40).unwrap();
        assert_eq!(default_count(file.path()), 1);
    }

    #[test]
    fn slices_are_folded_only_into_a_drive_that_exists() {
        let items = [0x7_0001, 5, 0x7_0000, 0x8_0002, 0x7_0003, 6].map(|id| (DriveId(id), 1));
        let folded = fold(items.into(), |item| item.0, |whole, slice| whole.1 += slice.1);
        assert_eq!(folded, [(5, 1), (0x7_0000, 3), (0x8_0002, 1), (6, 1)].map(|(id, n)| (DriveId(id), n)));
    }

    #[test]
    fn every_slice_learns_of_the_first_failure_and_of_the_removal() {
        let failure_relay = FailureRelay::default();
        let (sender, received) = std::sync::mpsc::channel();
        let subscribe = |slice: u8| {
            let sender = sender.clone();
            failure_relay.subscribe(move |failure| sender.send((slice, failure)).unwrap());
        };
        subscribe(0);
        failure_relay.report(&Failure::JournalLost);
        failure_relay.report(&Failure::Inconsistent);
        subscribe(1);
        failure_relay.report(&Failure::Removed);
        failure_relay.report(&Failure::Removed);
        let expected = [Failure::JournalLost, Failure::Removed].map(|f| [(0, f.clone()), (1, f)]).concat();
        assert_eq!(Vec::from_iter(received.try_iter()), expected);
    }
}
