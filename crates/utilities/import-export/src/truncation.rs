//! Finds out whether a file of a disk image has lost its end.
//!
//! QEMU reads zeroes beyond the end of a file, and `qemu-img check` notices that only in some cases. The rule here is
//! that everything an image refers to must lie within its file. `qemu-img map` locates the plain data. It shows
//! neither tables nor compressed data, and takes a missing table for an empty one, so this module locates those.

use crate::raw_disk::Ends;
use crate::sandbox::Sandbox;
use serde::Deserialize;
use serde_json::Value;
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;

const SECTOR: u64 = 512;
/// The largest table that QEMU accepts, which is a VMDK's grain directory.
const TABLE_BYTES_MAX: usize = 128 << 20;
/// The bits of a qcow2 table entry that hold an offset.
const QCOW2_OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
const QCOW2_COMPRESSED: u64 = 1 << 62;
const QCOW2_EXTENDED_L2: u64 = 1 << 4;
const VHDX_REGION_TABLE: u64 = 192 << 10;

pub fn big(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte))
}

pub fn little(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| (number << 8) | u64::from(*byte))
}

/// An entry in the output of `qemu-img map`.
#[derive(Deserialize)]
pub struct Mapping {
    /// The position in the backing chain of the image that has this range.
    depth: usize,
    start: u64,
    length: u64,
    data: bool,
    offset: Option<u64>,
}

/// Checks the files of the image at `depth` in a backing chain. `info` is its part of the output of `qemu-img info`.
pub fn check(sandbox: &Sandbox, info: &Value, depth: usize, map: &[Mapping]) -> io::Result<()> {
    let format = info["format"].as_str().unwrap_or_default();
    let specific = &info["format-specific"]["data"];
    let mut end = 0u64;
    // Only a VMDK has several extents, each of which holds the next part of the disk.
    for extent in specific["extents"].as_array().map_or(std::slice::from_ref(info), Vec::as_slice) {
        let start = end;
        end = end.saturating_add(extent["virtual-size"].as_u64().unwrap_or(u64::MAX));
        let part = Part::named(sandbox, &extent["filename"])?;
        match format {
            // A raw backing file may be shorter than its overlay, so the map proves nothing.
            "raw" => return part.check_raw(),
            "qcow2" => part.check_qcow2()?,
            "vhdx" => part.check_vhdx()?,
            "vpc" => part.check_vhd()?,
            "vmdk" if extent.get("cluster-size").is_some() => part.check_sparse_vmdk()?,
            _ => {}
        }
        let part = specific.get("data-file").map_or(Ok(part), |name| Part::named(sandbox, name))?;
        let first = map.partition_point(|range| range.start < start);
        for range in map[first..].iter().take_while(|range| range.start < end) {
            if let Some(offset) = range.offset.filter(|_| range.depth == depth && range.data) {
                part.require(offset, range.length)?;
            }
        }
    }
    Ok(())
}

/// One file of an image.
pub struct Part {
    name: String,
    file: File,
    pub len: u64,
}

impl Part {
    /// Opens the file that a field in the output of `qemu-img info` names.
    pub fn named(sandbox: &Sandbox, name: &Value) -> io::Result<Part> {
        Part::open(sandbox, Path::new(name.as_str().unwrap_or_default()))
    }

    pub fn open(sandbox: &Sandbox, path: &Path) -> io::Result<Part> {
        let name = path.display().to_string();
        let mut file = sandbox.open(path).map_err(|error| io::Error::other(format!("{name}: {error}")))?;
        Ok(Part { len: file.seek(SeekFrom::End(0))?, name, file })
    }

    fn truncated(&self, evidence: &str) -> io::Error {
        io::Error::other(format!("{} is truncated: {evidence}", self.name))
    }

    fn require(&self, offset: u64, len: u64) -> io::Result<()> {
        let end = offset.saturating_add(len);
        if end <= self.len {
            return Ok(());
        }
        Err(self.truncated(&format!("it has {} bytes, but needs at least {end}", self.len)))
    }

    pub fn read(&self, offset: u64, len: u64) -> io::Result<Vec<u8>> {
        self.require(offset, len)?;
        let len = usize::try_from(len).ok().filter(|len| *len <= TABLE_BYTES_MAX);
        let mut bytes = vec![0; len.ok_or(io::ErrorKind::InvalidData)?];
        self.file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    pub fn ends(&self) -> io::Result<Ends> {
        Ends::read(&self.file, self.len)
    }

    /// The layout is in QEMU's "Qcow2 Image File Format".
    fn check_qcow2(&self) -> io::Result<()> {
        let header = self.read(0, 80)?;
        // QEMU has refused any other cluster size.
        let cluster_bits = big(&header[20..24]).clamp(9, 21);
        let is_extended = big(&header[4..8]) >= 3 && big(&header[72..80]) & QCOW2_EXTENDED_L2 != 0;
        let offset_bits = 62 - (cluster_bits - 8);
        let l1 = self.read(big(&header[40..48]), big(&header[36..40]) * 8)?;
        for table in l1.chunks(8).map(|entry| big(entry) & QCOW2_OFFSET).filter(|table| *table != 0) {
            let l2 = self.read(table, 1 << cluster_bits)?;
            let entries = l2.chunks(if is_extended { 16 } else { 8 }).map(|entry| big(&entry[..8]));
            for entry in entries.filter(|entry| entry & QCOW2_COMPRESSED != 0) {
                let offset = entry % (1u64 << offset_bits);
                let sectors = ((entry % QCOW2_COMPRESSED) >> offset_bits) + 1;
                self.require(offset - offset % SECTOR, sectors * SECTOR)?;
            }
        }
        Ok(())
    }

    /// The layout is in Microsoft's MS-VHDX. QEMU checks the data blocks itself, but in whole sectors.
    fn check_vhdx(&self) -> io::Result<()> {
        self.require(0, self.len.next_multiple_of(SECTOR))?;
        let count = little(&self.read(VHDX_REGION_TABLE + 8, 4)?);
        let regions = self.read(VHDX_REGION_TABLE + 16, count * 32)?;
        regions
            .chunks(32)
            .try_for_each(|region| self.require(little(&region[16..24]), little(&region[24..28])))
    }

    fn check_raw(&self) -> io::Result<()> {
        self.ends()?.truncation().map_or(Ok(()), |evidence| Err(self.truncated(&evidence)))
    }

    fn check_vhd(&self) -> io::Result<()> {
        if self.read(self.len.saturating_sub(1) / SECTOR * SECTOR, 8)? == b"conectix" {
            Ok(())
        } else {
            Err(self.truncated("its footer is missing"))
        }
    }

    /// The layout is in VMware's "Virtual Disk Format 5.0". Compressed grains have a checksum, which QEMU verifies.
    fn check_sparse_vmdk(&self) -> io::Result<()> {
        self.require(0, self.len.next_multiple_of(SECTOR))?;
        let header = self.read(0, 64)?;
        let (directory, tables, entries) = match &header[..4] {
            // Otherwise a footer locates the directory, and QEMU refuses a file without that footer.
            b"KDMV" if little(&header[56..64]) != u64::MAX => {
                let entries = little(&header[44..48]);
                let sectors_per_table = little(&header[20..28]).saturating_mul(entries).max(1);
                (little(&header[56..64]), little(&header[12..20]).div_ceil(sectors_per_table), entries)
            }
            b"COWD" => (little(&header[20..24]), little(&header[24..28]), 4096),
            _ => return Ok(()),
        };
        let directory = self.read(directory.saturating_mul(SECTOR), tables.saturating_mul(4))?;
        let mut tables = directory.chunks(4).map(little).filter(|table| *table != 0);
        tables.try_for_each(|table| self.require(table * SECTOR, entries * 4))
    }
}
