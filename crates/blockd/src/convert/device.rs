//! The conversion's blocking I/O. Offsets are in bytes from the start of the drive or slice.

use proto::limits::BLOCK;
use proto::{Map, PageBuf, Payload};
use shard::device::slices::Reader;
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt;
use store::event::Failure;

/// The size of a page in bytes.
pub const PAGE: u64 = BLOCK as u64;
/// The most pages in one I/O (1 MiB).
pub const RUN_PAGES: usize = 256;
/// The pages that a [`Writer`] collects (8 MiB).
const QUEUE_PAGES: usize = 2048;
/// How often a page is read before it counts as unreadable.
const READ_ATTEMPTS: usize = 3;
/// The errors that concern a sector and not the whole device.
const MEDIA_ERRORS: [i32; 4] = [libc::EIO, libc::ENODATA, libc::EILSEQ, libc::EREMOTEIO];

/// A drive or slice.
pub trait Device {
    fn read(&self, offset: u64, pages: usize) -> io::Result<Payload>;
    fn write(&self, offset: u64, bytes: Payload) -> io::Result<()>;
    fn flush(&self) -> io::Result<()>;
}

impl Device for Reader {
    fn read(&self, offset: u64, pages: usize) -> io::Result<Payload> {
        self.read_pages(offset, pages).map(PageBuf::freeze)
    }

    fn write(&self, offset: u64, bytes: Payload) -> io::Result<()> {
        self.file.write_all_at(bytes.bytes(), self.start + offset)
    }

    fn flush(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

/// Keeps the writes to another device in memory.
pub struct Overlay<'a> {
    base: &'a dyn Device,
    pages: RefCell<BTreeMap<u64, Payload>>,
    /// Lets equal pages share their memory, because format 8 stores everything twice.
    by_checksum: RefCell<Map<u32, Payload>>,
}

impl<'a> Overlay<'a> {
    pub fn new(base: &'a dyn Device) -> Overlay<'a> {
        Overlay { base, pages: RefCell::default(), by_checksum: RefCell::default() }
    }

    pub fn take_pages(&self) -> BTreeMap<u64, Payload> {
        self.pages.take()
    }
}

impl Device for Overlay<'_> {
    fn read(&self, offset: u64, pages: usize) -> io::Result<Payload> {
        let written = self.pages.borrow();
        let is_covered = written.range(offset..offset + pages as u64 * PAGE).count() == pages;
        let mut buffer = if is_covered {
            PageBuf::zeroed(pages)
        } else {
            PageBuf::copy_of(self.base.read(offset, pages)?.bytes())
        };
        for (at, to) in (offset..).step_by(BLOCK).zip(buffer.bytes_mut().chunks_exact_mut(BLOCK)) {
            if let Some(page) = written.get(&at) {
                to.copy_from_slice(page.bytes());
            }
        }
        Ok(buffer.freeze())
    }

    fn write(&self, offset: u64, bytes: Payload) -> io::Result<()> {
        let mut by_checksum = self.by_checksum.borrow_mut();
        for index in 0..bytes.blocks() {
            let page = bytes.slice(index, 1);
            let known = by_checksum.entry(crc32c::crc32c(page.bytes())).or_insert_with(|| page.clone());
            let shared = if *known == page { known.clone() } else { page };
            self.pages.borrow_mut().insert(offset + index as u64 * PAGE, shared);
        }
        Ok(())
    }

    fn flush(&self) -> io::Result<()> {
        Ok(())
    }
}

fn errno(error: &io::Error) -> i32 {
    error.raw_os_error().unwrap_or(libc::EIO)
}

/// Describes a failed read or write.
pub fn failure_at(offset: u64, error: &io::Error) -> Failure {
    Failure::Io { errno: errno(error), offset }
}

/// Returns a page of zeroes.
pub fn zero_page() -> Payload {
    PageBuf::zeroed(1).freeze()
}

/// A page, or the error of its sector.
pub type Sector = Result<Payload, Failure>;

/// A device, and the reaction to lost metadata.
#[derive(Clone, Copy)]
pub struct Io<'a> {
    pub device: &'a dyn Device,
    /// If this is set, the conversion notes the first loss here and continues, for salvage.
    pub damage: Option<&'a OnceCell<Failure>>,
}

impl Io<'_> {
    /// Reports lost metadata. Returns `Ok` if the conversion continues without it.
    pub fn report(self, failure: Failure) -> Result<(), Failure> {
        let Some(damage) = self.damage else { return Err(failure) };
        damage.get_or_init(|| failure);
        Ok(())
    }

    /// Reads pages so that a bad sector does not hide its neighbors.
    pub fn read(self, offset: u64, pages: usize) -> Result<Vec<Sector>, Failure> {
        match self.device.read(offset, pages) {
            Ok(bytes) => Ok((0..pages).map(|index| Ok(bytes.slice(index, 1))).collect()),
            Err(_) => (offset..).step_by(BLOCK).take(pages).map(|at| self.read_sector(at)).collect(),
        }
    }

    fn read_sector(self, offset: u64) -> Result<Sector, Failure> {
        let read = || self.device.read(offset, 1);
        let result = (1..READ_ATTEMPTS).find_map(|_| read().ok()).map_or_else(read, Ok);
        if let Err(error) = &result
            && !MEDIA_ERRORS.contains(&errno(error))
        {
            self.report(failure_at(offset, error))?;
        }
        Ok(result.map_err(|error| failure_at(offset, &error)))
    }

    /// Reads pages that are all needed. An unreadable one is [reported](Io::report), and reads as zeroes.
    pub fn read_needed(self, offset: u64, pages: usize) -> Result<Vec<Payload>, Failure> {
        let require = |sector: Sector| sector.or_else(|failure| self.report(failure).map(|()| zero_page()));
        self.read(offset, pages)?.into_iter().map(require).collect()
    }

    pub fn write(self, offset: u64, bytes: Payload) -> Result<(), Failure> {
        self.device.write(offset, bytes).map_err(|error| failure_at(offset, &error))
    }

    pub fn flush(self) -> Result<(), Failure> {
        self.device.flush().map_err(|error| Failure::Flush { errno: errno(&error) })
    }
}

/// Writes single pages in any order. Adjacent ones share a write.
pub struct Writer<'a> {
    io: Io<'a>,
    queue: BTreeMap<u64, Vec<u8>>,
}

impl<'a> Writer<'a> {
    pub fn new(io: Io<'a>) -> Writer<'a> {
        Writer { io, queue: BTreeMap::new() }
    }

    pub fn put(&mut self, offset: u64, page: &[u8]) -> Result<(), Failure> {
        self.queue.insert(offset, page.to_vec());
        if self.queue.len() < QUEUE_PAGES { Ok(()) } else { self.drain() }
    }

    /// Writes all queued pages, but does not flush them.
    pub fn drain(&mut self) -> Result<(), Failure> {
        while let Some((offset, mut run)) = self.queue.pop_first() {
            while run.len() < RUN_PAGES * BLOCK
                && let Some(next) = self.queue.remove(&(offset + run.len() as u64))
            {
                run.extend_from_slice(&next);
            }
            self.io.write(offset, Payload::copy_of(&run))?;
        }
        Ok(())
    }
}
