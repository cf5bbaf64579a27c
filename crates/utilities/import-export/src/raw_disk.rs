//! Judges from its two ends whether a source is a whole raw disk.
//!
//! Any bytes are a valid raw disk, so the absence of a known container proves nothing: the source may be an unknown
//! container, or one piece of a split file. A partition table or a file system is evidence for a disk. It is evidence for
//! a whole disk only if it records how long that disk is.

use crate::image_formats::{container_of, footer_of};
use crate::truncation::{big, little};
use os::devices::signature;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

const SECTOR: u64 = 512;
const HEAD_BYTES: usize = signature::HEAD_BYTES;

/// The first bytes and the last sector of a source. Bytes that have not been seen are zeroes.
pub struct Ends {
    /// The length of the source in bytes.
    pub size: u64,
    head: Vec<u8>,
    tail: [u8; 512],
}

impl Ends {
    pub fn new(size: u64) -> Ends {
        Ends { size, head: vec![0; HEAD_BYTES], tail: [0; 512] }
    }

    /// Reads the ends of a file of `size` bytes.
    pub fn read(file: &File, size: u64) -> io::Result<Ends> {
        let mut ends = Ends::new(size);
        for offset in [0, ends.tail_offset()] {
            let mut bytes = vec![0; usize::try_from(size - offset).unwrap_or(usize::MAX).min(HEAD_BYTES)];
            file.read_exact_at(&mut bytes, offset)?;
            ends.note(offset, &bytes);
        }
        Ok(ends)
    }

    fn tail_offset(&self) -> u64 {
        self.size.saturating_sub(1) / SECTOR * SECTOR
    }

    /// Keeps the part of `data` that belongs to either end. `offset` is its position in the source.
    pub fn note(&mut self, offset: u64, data: &[u8]) {
        let tail_offset = self.tail_offset();
        for (start, kept) in [(0, &mut self.head[..]), (tail_offset, &mut self.tail[..])] {
            let skip = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
            let from = data.get(skip(start.saturating_sub(offset))..).unwrap_or_default();
            let to = kept.get_mut(skip(offset.saturating_sub(start))..).unwrap_or_default();
            let len = from.len().min(to.len());
            to[..len].copy_from_slice(&from[..len]);
        }
    }

    /// Returns whether the first bytes are complete once the source has been noted up to `position`.
    pub fn has_head_at(position: u64) -> bool {
        position >= HEAD_BYTES as u64
    }

    /// Returns the name of the image format or archive format that the source seems to have.
    pub fn container(&self) -> Option<&'static str> {
        container_of(&self.head, &self.tail)
    }

    /// Returns the name of the format that the last sector alone shows.
    pub fn footer(&self) -> Option<&'static str> {
        footer_of(&self.tail)
    }

    /// Describes the partition table, file system or volume header with which the source begins, if it has one.
    pub fn disk_header(&self) -> Option<&'static str> {
        match signature::known(&self.head) {
            // Two bytes match one piece in 65,536 by chance.
            Some(signature::BOOT_SECTOR) if partitioned_size(&self.head).is_none() => None,
            found => found,
        }
    }

    /// Returns whether the source records the length of its disk. Otherwise a first piece looks like the whole disk.
    pub fn records_its_length(&self) -> bool {
        self.recorded_size().is_some_and(|(_, bytes)| bytes > 0)
    }

    /// Returns the structure that records the least size of the disk, and that size in bytes.
    fn recorded_size(&self) -> Option<(&'static str, u64)> {
        // A partition table comes first, because the superblock of an earlier file system may have survived behind it.
        match partitioned_size(&self.head) {
            Some(bytes) => Some(("partition table", bytes)),
            None => Some(("file system or volume header", formatted_size(&self.head)?)),
        }
    }

    /// Returns the evidence that the source is shorter than its disk, if there is any.
    pub fn truncation(&self) -> Option<String> {
        if self.size == 0 {
            return Some("it is empty".into());
        }
        let (owner, needed) = self.recorded_size()?;
        (needed > self.size).then(|| format!("it has {} bytes, but its {owner} needs {needed}", self.size))
    }
}

/// Returns the size in bytes that a raw disk must have according to the GPT or MBR in its first bytes, if it has one.
fn partitioned_size(head: &[u8]) -> Option<u64> {
    let mbr = head.get(446..512).filter(|mbr| mbr.ends_with(&[0x55, 0xaa]))?;
    let partitions = || mbr[..64].chunks(16);
    if partitions().any(|entry| entry[4] == 0xee) {
        return [512usize, 4096].into_iter().find_map(|sector| {
            let gpt = head.get(sector..sector + 40).filter(|gpt| gpt.starts_with(b"EFI PART"))?;
            Some(little(&gpt[32..]).saturating_add(1).saturating_mul(sector as u64))
        });
    }
    // The boot sector of a file system has the same signature, but code or text in place of the boot flags.
    let is_table = partitions().all(|entry| matches!(entry[0], 0 | 0x80));
    let used = partitions().filter(|entry| is_table && entry[4] != 0);
    used.map(|entry| (little(&entry[8..12]) + little(&entry[12..])) * SECTOR).max()
}

/// Returns the size in bytes of a file system or an LVM physical volume that has no partition table before it. The
/// offsets are those that libblkid reads. `head` has [`HEAD_BYTES`].
fn formatted_size(head: &[u8]) -> Option<u64> {
    const EXT4_64BIT: u64 = 0x80;
    let has = |offset: usize, magic: &[u8]| head[offset..].starts_with(magic);
    let number = |offset: usize, len: usize| little(&head[offset..offset + len]);
    // LUKS records no length. A superblock behind its header is a remnant, or key material that matches by chance.
    if has(0, b"LUKS") {
        return None;
    }
    let (units, unit_bytes) = if has(0, b"XFSB") {
        (big(&head[8..16]), big(&head[4..8]))
    } else if has(0, b"hsqs") {
        (number(40, 8), 1)
    } else if has(3, b"NTFS    ") {
        (number(40, 8), number(11, 2))
    } else if has(3, b"EXFAT   ") {
        (number(72, 8), 1 << number(108, 1).min(12))
    } else if has(54, b"FAT1") || has(82, b"FAT32") {
        (number(19, 2).max(number(32, 4)), number(11, 2))
    } else if has(512, b"LABELONE") {
        (number(576, 8), 1)
    } else if has(1024, &[0x10, 0x20, 0xf5, 0xf2]) {
        (number(1060, 8), 4096)
    } else if has(32_769, b"CD001") {
        (number(32_848, 4), number(32_896, 2))
    } else if has(0x1_0040, b"_BHRfS_M") {
        // The size of this device. The file system may have others.
        (number(0x1_00d1, 8), 1)
    } else if has(1080, &[0x53, 0xef]) {
        let high = if number(1120, 4) & EXT4_64BIT == 0 { 0 } else { number(1360, 4) };
        ((high << 32) | number(1028, 4), 1024 << number(1048, 4).min(16))
    } else {
        return None;
    };
    Some(units.saturating_mul(unit_bytes))
}

/// Returns the name of the next piece if `path` is named like a piece of a split file, and that piece lies beside it.
///
/// An MBR records only where its partitions end, so the first piece of a disk can be long enough for it.
pub fn next_piece(path: &Path) -> Option<String> {
    let name = path.file_name()?.to_str()?;
    let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
    let counter = extension.trim_start_matches("part").trim_start_matches(['-', '_']);
    let is_numbered = !counter.is_empty() && counter.bytes().all(|byte| byte.is_ascii_digit());
    // By default, split(1) names its pieces xaa, xab and so on, and with -d, x00 and x01.
    if !(is_numbered || name.ends_with("aa") || name == "x00") {
        return None;
    }
    let mut next = name.to_owned();
    let last = next.pop()?;
    next.push(char::from_u32(u32::from(last) + 1)?);
    path.with_file_name(&next).exists().then_some(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_table_gives_the_least_size_of_its_disk() {
        let mut head = [0u8; 1024];
        head[450] = 0x83;
        head[454] = 8;
        head[458] = 100;
        assert_eq!(partitioned_size(&head), None);
        head[510] = 0x55;
        head[511] = 0xaa;
        assert_eq!(partitioned_size(&head), Some(108 * SECTOR));
        head[512..520].copy_from_slice(b"EFI PART");
        head[450] = 0xee;
        head[544] = 199;
        assert_eq!(partitioned_size(&head), Some(200 * SECTOR));
    }

    #[test]
    fn the_ends_are_collected_from_scattered_parts() {
        let mut ends = Ends::new((1 << 20) + 512);
        ends.note(0x1_0000, &[&[0; 0x40][..], &b"_BHRfS_M"[..]].concat());
        assert!(ends.disk_header().is_some() && ends.container().is_none());
        ends.note((1 << 20) - 4096, &[&[1; 4096][..], &b"conectix"[..]].concat());
        assert_eq!(ends.container(), Some("vhd"));
    }

    #[test]
    fn the_signature_of_a_boot_sector_alone_is_no_evidence() {
        let mut ends = Ends::new(1 << 20);
        ends.note(0, &[&[7; 510][..], &[0x55, 0xaa][..]].concat());
        assert_eq!(ends.disk_header(), None);
    }

    #[test]
    fn a_superblock_behind_a_luks_header_does_not_give_its_length() {
        let mut ends = Ends::new(1 << 20);
        ends.note(0x1_0040, b"_BHRfS_M");
        ends.note(0x1_00d1, &(1u64 << 20).to_le_bytes());
        assert!(ends.records_its_length());
        ends.note(0, b"LUKS\xba\xbe");
        assert!(!ends.records_its_length());
    }
}
