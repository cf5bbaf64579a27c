//! The model of a power cut: a random part of the unflushed writes is lost.
//!
//! Names, sizes and holes are durable immediately, as on a file system with a metadata journal. Data becomes
//! durable when its file is flushed. Writes go straight to the backing file, and the previous contents of
//! each page are saved until that flush, so that a power cut can put them back.
//!
//! A drive that ignores flushes records its writes in a [`LyingCache`] instead.

use crate::lying_cache::LyingCache;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use rustix::fs::FallocateFlags;
use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::fmt;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Instant;

/// The unit in which previous contents are saved, in bytes. A power cut can tear a page.
pub const PAGE: usize = 4096;
/// The unit of atomic writes, in bytes.
pub const SECTOR: usize = 512;

/// The state of the file system. Files are identified by their inode numbers in the backing directory.
pub struct Drive {
    pub paths: HashMap<u64, PathBuf>,
    open: HashMap<u64, OpenFile>,
    opened: u64,
    /// The contents, as of the last flush, of each (inode, page) that has been written since.
    saved_pages: BTreeMap<(u64, u64), Vec<u8>>,
    /// Replaces `saved_pages` once the drive ignores flushes.
    lying_cache: Option<LyingCache>,
    off: bool,
    rng: Xoshiro256PlusPlus,
}

struct OpenFile {
    inode: u64,
    file: File,
}

/// The effect of a power cut, in pages. Unflushed pages that were neither lost nor torn survived.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct PowerCut {
    pub unflushed: usize,
    pub lost: usize,
    pub torn: usize,
}

impl fmt::Display for PowerCut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.unflushed, self.lost, self.torn)
    }
}

impl Drive {
    pub fn new(root: u64, backing_dir: PathBuf, seed: u64) -> Drive {
        Drive {
            paths: HashMap::from([(root, backing_dir)]),
            open: HashMap::new(),
            opened: 0,
            saved_pages: BTreeMap::new(),
            lying_cache: None,
            off: false,
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
        }
    }

    /// Makes all earlier writes durable, and leaves the later ones to `cache`. This outlasts power cuts.
    pub fn ignore_flushes(&mut self, cache: LyingCache) {
        self.saved_pages.clear();
        self.lying_cache = Some(cache);
    }

    /// Reverts a random part of the unflushed data and closes all files. All I/O fails until `power_on`.
    pub fn power_off(&mut self) -> io::Result<PowerCut> {
        self.open.clear();
        self.power_off_keeping_files()
    }

    /// Like `power_off`, but the open files work again after `power_on`. A loop device cannot reopen its file.
    pub fn power_off_keeping_files(&mut self) -> io::Result<PowerCut> {
        self.off = true;
        if let Some(cache) = &mut self.lying_cache {
            let (cut, patches) = cache.cut_power(Instant::now(), &mut self.rng);
            for patch in patches {
                let file = OpenOptions::new().write(true).open(self.path(patch.inode)?)?;
                file.write_all_at(&patch.bytes, patch.offset)?;
            }
            return Ok(cut);
        }

        let saved_pages = std::mem::take(&mut self.saved_pages);
        let mut cut = PowerCut { unflushed: saved_pages.len(), ..PowerCut::default() };
        for ((inode, page), old) in saved_pages {
            let old_sectors = match self.rng.random_range(0..5) {
                0 | 1 => continue,
                2 => {
                    cut.torn += 1;
                    // One bit per sector: revert some of the eight, but not all.
                    self.rng.random_range(1..u8::MAX)
                }
                _ => {
                    cut.lost += 1;
                    u8::MAX
                }
            };
            let file = OpenOptions::new().write(true).open(self.path(inode)?)?;
            let at = page * PAGE as u64;
            // Do not extend a file whose last page is partial.
            let size = file.metadata()?.len();
            for (i, sector) in old.chunks(SECTOR).enumerate() {
                let at = at + (i * SECTOR) as u64;
                let inside = usize::try_from(size.saturating_sub(at)).map_or(SECTOR, |n| n.min(SECTOR));
                if (old_sectors >> i) & 1 == 1 {
                    file.write_all_at(&sector[..inside], at)?;
                }
            }
        }
        Ok(cut)
    }

    pub fn power_on(&mut self) {
        self.off = false;
    }

    /// Returns the drive, or `EIO` if the power is off.
    pub fn powered(&mut self) -> io::Result<&mut Drive> {
        if self.off { Err(rustix::io::Errno::IO.into()) } else { Ok(self) }
    }

    pub fn path(&self, inode: u64) -> io::Result<&Path> {
        self.paths.get(&inode).map(PathBuf::as_path).ok_or_else(|| rustix::io::Errno::STALE.into())
    }

    pub fn child(&self, parent: u64, name: &OsStr) -> io::Result<PathBuf> {
        Ok(self.path(parent)?.join(name))
    }

    pub fn opened(&mut self, inode: u64, file: File) -> u64 {
        self.opened += 1;
        self.open.insert(self.opened, OpenFile { inode, file });
        self.opened
    }

    pub fn close(&mut self, handle: u64) {
        self.open.remove(&handle);
    }

    fn open(&self, handle: u64) -> io::Result<&OpenFile> {
        self.open.get(&handle).ok_or_else(|| rustix::io::Errno::BADF.into())
    }

    pub fn file(&self, handle: u64) -> io::Result<&File> {
        Ok(&self.open(handle)?.file)
    }

    pub fn write(&mut self, handle: u64, offset: u64, data: &[u8]) -> io::Result<()> {
        if self.lying_cache.is_some() {
            self.record_in_lying_cache(handle, offset, data)?;
        } else {
            self.save_pages(handle, offset, data)?;
        }
        self.file(handle)?.write_all_at(data, offset)
    }

    /// Allocates, zeroes or discards a range of a file.
    pub fn allocate(&mut self, handle: u64, mode: FallocateFlags, offset: u64, len: u64) -> io::Result<()> {
        // A discard that outlasted the writes before it would spoil the state to which the drive returns.
        if self.lying_cache.is_some()
            && mode.intersects(FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE)
        {
            let zeroes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
            self.record_in_lying_cache(handle, offset, &zeroes)?;
        }
        Ok(rustix::fs::fallocate(self.file(handle)?, mode, offset, len)?)
    }

    fn record_in_lying_cache(&mut self, handle: u64, offset: u64, data: &[u8]) -> io::Result<()> {
        let OpenFile { inode, file } = self.open(handle)?;
        let inode = *inode;
        let mut old = read(file, offset, data.len())?;
        old.resize(data.len(), 0);
        if let Some(cache) = &mut self.lying_cache {
            cache.record(Instant::now(), inode, offset, &old, data);
        }
        Ok(())
    }

    /// Saves the pages that a write is about to change, so that even a write that fails halfway can be reverted.
    fn save_pages(&mut self, handle: u64, offset: u64, data: &[u8]) -> io::Result<()> {
        let OpenFile { inode, file } = self.open(handle)?;
        let end = offset + data.len() as u64;
        let pages = offset / PAGE as u64..end.div_ceil(PAGE as u64);
        let mut first = Vec::new();
        for key in pages.map(|p| (*inode, p)).filter(|key| !self.saved_pages.contains_key(key)) {
            let mut old = read(file, key.1 * PAGE as u64, PAGE)?;
            // Data beyond the end of the file reverts to zeroes.
            old.resize(PAGE, 0);
            first.push((key, old));
        }
        self.saved_pages.extend(first);
        Ok(())
    }

    pub fn flush(&mut self, handle: u64) -> io::Result<()> {
        let inode = self.open(handle)?.inode;
        self.drop_saved_pages(inode);
        Ok(())
    }

    fn forget(&mut self, inode: u64) {
        self.drop_saved_pages(inode);
        if let Some(cache) = &mut self.lying_cache {
            cache.forget(inode);
        }
    }

    fn drop_saved_pages(&mut self, inode: u64) {
        let mut rest = self.saved_pages.split_off(&(inode, 0));
        self.saved_pages.append(&mut rest.split_off(&(inode + 1, 0)));
    }

    /// Deletes a file and forgets its saved pages, because its inode number may be reused.
    pub fn remove(&mut self, path: &Path) -> io::Result<()> {
        let inode = std::fs::symlink_metadata(path)?.ino();
        std::fs::remove_file(path)?;
        self.paths.remove(&inode);
        self.forget(inode);
        Ok(())
    }

    /// Renames a file or directory, and forgets the file that it replaces.
    pub fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let replaced = std::fs::symlink_metadata(to).ok().map(|m| m.ino());
        std::fs::rename(from, to)?;
        if let Some(inode) = replaced {
            self.paths.remove(&inode);
            self.forget(inode);
        }
        for path in self.paths.values_mut() {
            if let Ok(rest) = path.strip_prefix(from) {
                *path = if rest.as_os_str().is_empty() { to.to_path_buf() } else { to.join(rest) };
            }
        }
        Ok(())
    }
}

/// Reads `len` bytes, or fewer at the end of the file.
pub fn read(file: &File, offset: u64, len: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    let mut got = 0;
    while got < len {
        match file.read_at(&mut bytes[got..], offset + got as u64)? {
            0 => break,
            n => got += n,
        }
    }
    bytes.truncate(got);
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGES: usize = 400;

    struct Fixture {
        _dir: tempfile::TempDir,
        path: PathBuf,
        drive: Drive,
        inode: u64,
    }

    fn fixture(seed: u64) -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, vec![1; PAGES * PAGE]).unwrap();
        let inode = std::fs::metadata(&path).unwrap().ino();
        let mut drive = Drive::new(1, dir.path().to_path_buf(), seed);
        drive.paths.insert(inode, path.clone());
        Fixture { _dir: dir, path, drive, inode }
    }

    fn open(fixture: &mut Fixture) -> u64 {
        let file = OpenOptions::new().read(true).write(true).open(&fixture.path).unwrap();
        fixture.drive.opened(fixture.inode, file)
    }

    #[test]
    fn power_cut_keeps_loses_and_tears_unflushed_pages() {
        let mut fixture = fixture(7);
        let f = open(&mut fixture);
        fixture.drive.write(f, 0, &vec![2; PAGES * PAGE]).unwrap();
        fixture.drive.write(f, 0, &vec![3; PAGES * PAGE]).unwrap();
        let cut = fixture.drive.power_off().unwrap();
        let bytes = std::fs::read(&fixture.path).unwrap();
        let mut old = 0;
        let mut torn = 0;
        for page in bytes.chunks(PAGE) {
            assert!(page.chunks(SECTOR).all(|s| s == [1; SECTOR] || s == [3; SECTOR]));
            old += usize::from(page == [1; PAGE]);
            torn += usize::from(page.contains(&1) && page.contains(&3));
        }
        assert_eq!(PowerCut { unflushed: PAGES, lost: old, torn }, cut);
        assert!(cut.lost > 100 && cut.torn > 40 && cut.lost + cut.torn < 300, "{cut:?}");
    }

    #[test]
    fn flushed_data_survives() {
        let mut fixture = fixture(7);
        let f = open(&mut fixture);
        fixture.drive.write(f, 0, &vec![2; PAGES * PAGE]).unwrap();
        fixture.drive.flush(f).unwrap();
        assert_eq!(fixture.drive.power_off().unwrap(), PowerCut::default());
        assert_eq!(std::fs::read(&fixture.path).unwrap(), vec![2; PAGES * PAGE]);
    }

    #[test]
    fn a_drive_that_ignores_flushes_loses_flushed_writes_and_discards() {
        let mut fixture = fixture(7);
        let f = open(&mut fixture);
        fixture.drive.ignore_flushes("3600000ms all".parse().unwrap());
        for fill in [2, 3] {
            fixture.drive.write(f, 0, &[fill; 2 * PAGE]).unwrap();
            fixture.drive.flush(f).unwrap();
        }
        let discard = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fixture.drive.allocate(f, discard, PAGE as u64, 2 * PAGE as u64).unwrap();
        assert_eq!(fixture.drive.power_off().unwrap(), PowerCut { unflushed: 6, lost: 6, torn: 0 });
        assert_eq!(std::fs::read(&fixture.path).unwrap(), vec![1; PAGES * PAGE]);
    }

    #[test]
    fn power_cut_fails_io_and_closes_files() {
        let mut fixture = fixture(7);
        let f = open(&mut fixture);
        fixture.drive.power_off().unwrap();
        assert!(fixture.drive.powered().is_err());
        fixture.drive.power_on();
        assert!(fixture.drive.powered().is_ok());
        assert!(fixture.drive.write(f, 0, &[2; 1]).is_err());
    }

    #[test]
    fn removing_a_file_forgets_its_unflushed_pages() {
        let mut fixture = fixture(7);
        let f = open(&mut fixture);
        fixture.drive.write(f, 0, &vec![2; PAGES * PAGE]).unwrap();
        let path = fixture.path.clone();
        fixture.drive.remove(&path).unwrap();
        assert_eq!(fixture.drive.power_off().unwrap(), PowerCut::default());
    }
}
