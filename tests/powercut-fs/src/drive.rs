//! The model of a power cut: a random part of the unflushed writes is lost.
//!
//! Names, sizes and holes are durable immediately, as on a file system with a metadata journal. Data becomes
//! durable when its file is flushed. Writes go straight to the backing file, and the previous contents of
//! each page are saved until that flush, so that a power cut can put them back.

use rand::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::fmt;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The unit in which previous contents are saved, in bytes. A power cut can tear a page.
const PAGE: usize = 4096;
/// The unit of atomic writes, in bytes.
const SECTOR: usize = 512;

/// The state of the file system. Files are identified by their inode numbers in the backing directory.
pub struct Drive {
    pub paths: HashMap<u64, PathBuf>,
    open: HashMap<u64, OpenFile>,
    opened: u64,
    /// The contents, as of the last flush, of each (inode, page) that has been written since.
    saved_pages: BTreeMap<(u64, u64), Vec<u8>>,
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
            off: false,
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
        }
    }

    /// Reverts a random part of the unflushed data and closes all files. All I/O fails until `power_on`.
    pub fn power_off(&mut self) -> io::Result<PowerCut> {
        self.off = true;
        self.open.clear();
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
        // Save the old contents first, so that a write that fails halfway can be reverted too.
        self.saved_pages.extend(first);
        self.file(handle)?.write_all_at(data, offset)
    }

    pub fn flush(&mut self, handle: u64) -> io::Result<()> {
        let inode = self.open(handle)?.inode;
        self.forget(inode);
        Ok(())
    }

    fn forget(&mut self, inode: u64) {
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
