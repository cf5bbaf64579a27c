//! Measures a device's throughput, IOPS and flush latency.
//!
//! [`writes`] uses only a device that is not in use and has no signature, and only a region that it has just read as
//! zeroes. It writes the zeroes back at the end. The region lies outside the parts that [`signature`] examines, so the
//! device still counts as empty if the process is killed meanwhile.

use super::{open, open_exclusive, signature};
use proto::PageBuf;
use proto::limits::BLOCK;
use rand::{Rng, RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use rustix::fs::OFlags;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The size of a sequential request, and of the margin that is left out at both ends of the device.
const LARGE: usize = 1 << 20;
/// The largest region that is measured, in sequential requests.
const REGION_MAX: u64 = 256;
/// The numbers of sequential and of random requests in flight.
const SEQUENTIAL_DEPTH: u64 = 4;
const RANDOM_DEPTH: u64 = 32;
/// The duration of the measurements of IOPS and of flush latency.
const DURATION: Duration = Duration::from_millis(750);

/// The speed of a device's reads or writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Speed {
    /// Bytes per second in sequential requests of 1 MiB.
    pub bytes_per_sec: u64,
    /// Random requests of 4 KiB per second, with 32 in flight.
    pub iops: u64,
    /// The median duration of a flush after one write of 4 KiB. `None` for reads.
    pub flush: Option<Duration>,
}

/// Measures reads. The device is opened read-only, and may be in use.
///
/// # Errors
/// Fails if the device is smaller than 3 MiB or cannot be read.
pub fn reads(path: &Path) -> io::Result<Speed> {
    let (file, size) = open(path, OFlags::RDONLY)?;
    let region = Region::new(file, size)?;
    let read = |buffer: &mut [u8], offset| region.file.read_exact_at(buffer, offset);
    let start = Instant::now();
    let bytes_per_sec = per_second(region.sequential(read)?, start);
    let start = Instant::now();
    Ok(Speed { bytes_per_sec, iops: per_second(region.random(read)?, start), flush: None })
}

/// Measures writes and flushes. Returns `None`, without having written, if the device holds data.
///
/// # Errors
/// Fails if the device is in use, is smaller than 3 MiB, or has an I/O error.
pub fn writes(path: &Path) -> io::Result<Option<Speed>> {
    let (file, size) = open_exclusive(path, OFlags::RDWR)?;
    let region = Region::new(file, size)?;
    if signature::find(&region.file, size)?.is_some() || !region.is_zero()? {
        return Ok(None);
    }
    let speed = region.time_writes();
    region.sequential(|buffer, offset| {
        buffer.fill(0);
        region.file.write_all_at(buffer, offset)
    })?;
    region.file.sync_data()?;
    speed.map(Some)
}

fn per_second(count: u64, start: Instant) -> u64 {
    u64::try_from(u128::from(count) * 1_000_000 / start.elapsed().as_micros().max(1)).unwrap_or(u64::MAX)
}

/// Runs `work` on `threads` threads and adds up the results. Each gets an RNG and a buffer of `bytes` random bytes,
/// which a device cannot compress.
fn in_parallel(
    threads: u64,
    bytes: usize,
    work: impl Fn(&mut [u8], &mut Xoshiro256PlusPlus) -> io::Result<u64> + Sync,
) -> io::Result<u64> {
    let run = |seed| {
        let mut buffer = PageBuf::zeroed(bytes / BLOCK);
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        rng.fill_bytes(buffer.bytes_mut());
        work(buffer.bytes_mut(), &mut rng)
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|seed| scope.spawn(move || run(seed))).collect();
        threads.into_iter().map(|thread| thread.join().expect("the measurement does not panic")).sum()
    })
}

/// The measured part of a device: `length` bytes from the offset [`LARGE`].
struct Region {
    file: File,
    length: u64,
}

impl Region {
    fn new(file: File, size: u64) -> io::Result<Region> {
        match (size / LARGE as u64).saturating_sub(2).min(REGION_MAX) {
            0 => Err(io::Error::other("too small to be measured")),
            requests => Ok(Region { file, length: requests * LARGE as u64 }),
        }
    }

    fn is_zero(&self) -> io::Result<bool> {
        let zeroes = vec![0; LARGE];
        let mut buffer = PageBuf::zeroed(LARGE / BLOCK);
        for offset in (0..self.length).step_by(LARGE) {
            self.file.read_exact_at(buffer.bytes_mut(), LARGE as u64 + offset)?;
            if buffer.bytes() != zeroes {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Covers the region once with large requests, and returns their bytes.
    fn sequential(&self, request: impl Fn(&mut [u8], u64) -> io::Result<()> + Sync) -> io::Result<u64> {
        let next = AtomicU64::new(0);
        in_parallel(SEQUENTIAL_DEPTH, LARGE, |buffer, _| {
            let offsets = std::iter::repeat_with(|| next.fetch_add(LARGE as u64, Ordering::Relaxed));
            let within = offsets.take_while(|offset| *offset < self.length);
            within.map(|offset| request(buffer, LARGE as u64 + offset).map(|()| LARGE as u64)).sum()
        })
    }

    /// Sends small requests to random places for [`DURATION`], and returns their number.
    fn random(&self, request: impl Fn(&mut [u8], u64) -> io::Result<()> + Sync) -> io::Result<u64> {
        let start = Instant::now();
        in_parallel(RANDOM_DEPTH, BLOCK, |buffer, rng| {
            let mut count = 0;
            while start.elapsed() < DURATION {
                request(
                    buffer,
                    LARGE as u64 + rng.random_range(0..self.length / BLOCK as u64) * BLOCK as u64,
                )?;
                count += 1;
            }
            Ok(count)
        })
    }

    /// The rates include a final flush, so that they are not those of the device's cache.
    fn time_writes(&self) -> io::Result<Speed> {
        let write = |buffer: &mut [u8], offset| self.file.write_all_at(buffer, offset);
        let flushed_rate = |start, count| self.file.sync_data().map(|()| per_second(count, start));
        let bytes_per_sec = flushed_rate(Instant::now(), self.sequential(write)?)?;
        let iops = flushed_rate(Instant::now(), self.random(write)?)?;

        let mut block = PageBuf::zeroed(1);
        let mut flushes = Vec::new();
        let start = Instant::now();
        block.bytes_mut().fill(0xa5);
        for offset in (0..self.length).step_by(BLOCK) {
            write(block.bytes_mut(), LARGE as u64 + offset)?;
            let before = Instant::now();
            self.file.sync_data()?;
            flushes.push(before.elapsed());
            if start.elapsed() >= DURATION {
                break;
            }
        }
        flushes.sort_unstable();
        Ok(Speed { bytes_per_sec, iops, flush: Some(flushes[flushes.len() / 2]) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file_with(content: &[u8]) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, content).unwrap();
        file
    }

    #[test]
    fn an_empty_device_is_measured_and_is_empty_afterwards() {
        let zeroes = vec![0; 4 << 20];
        let file = file_with(&zeroes);
        let speed = writes(file.path()).unwrap().unwrap();
        assert!(speed.iops > 0 && speed.bytes_per_sec > 0 && speed.flush.is_some(), "{speed:?}");
        assert!(std::fs::read(&file).unwrap() == zeroes);
    }

    #[test]
    fn a_device_with_data_at_its_start_middle_or_end_is_not_written() {
        for offset in [100, 2 << 20, (4 << 20) - 1] {
            let mut content = vec![0; 4 << 20];
            content[offset] = 1;
            let file = file_with(&content);
            assert_eq!(writes(file.path()).unwrap(), None);
            assert!(std::fs::read(&file).unwrap() == content);
        }
    }

    #[test]
    fn a_device_in_use_is_only_read() {
        let file = file_with(&vec![0; 4 << 20]);
        file.as_file().lock().unwrap();
        assert_eq!(writes(file.path()).unwrap_err().kind(), io::ErrorKind::ResourceBusy);
        assert_eq!(reads(file.path()).unwrap().flush, None);
    }
}
