//! Detects existing data on a drive, so that formatting does not destroy it by accident.

use crate::helper::protocol::Superblocks;
use proto::PageBuf;
use proto::limits::BLOCK;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// The description of a drive with a superblock of any format, even a damaged one.
pub const BLOCKD: &str = "a blockd drive";
/// The description of a drive that has only the two bytes with which a boot sector ends.
pub const BOOT_SECTOR: &str = "an MBR partition table or boot sector";

/// All known signatures lie within this many bytes of the start.
pub const HEAD_BYTES: usize = 256 << 10;
/// Any nonzero byte within this many bytes of either end counts as data, even without a known signature. The range
/// covers all four labels of ZFS, and the start of blockd's journal.
const EDGE_BYTES: usize = 1 << 20;

/// The byte offsets of a drive's two superblocks (`docs/internals/disk-format.md`).
pub const SUPERBLOCK_OFFSETS: [usize; 2] = [0, 16 * BLOCK];

/// Known signatures: the name of a format, a byte offset, and the bytes there that identify it.
/// blockd comes first, because a damaged superblock may match a short signature by chance.
/// The MBR signature comes last because several other formats also contain it.
const MAGICS: &[(&str, usize, &[u8])] = &[
    (BLOCKD, SUPERBLOCK_OFFSETS[0], b"BLOCKDSB"),
    (BLOCKD, SUPERBLOCK_OFFSETS[1], b"BLOCKDSB"),
    ("an ext2, ext3 or ext4 file system", 1080, &[0x53, 0xef]),
    ("an xfs file system", 0, b"XFSB"),
    ("a btrfs file system", 0x1_0040, b"_BHRfS_M"),
    ("an f2fs file system", 1024, &[0x10, 0x20, 0xf5, 0xf2]),
    ("a squashfs file system", 0, b"hsqs"),
    ("an ISO 9660 file system", 32_769, b"CD001"),
    ("an NTFS file system", 3, b"NTFS    "),
    ("an exFAT file system", 3, b"EXFAT   "),
    ("a FAT file system", 54, b"FAT1"),
    ("a FAT file system", 82, b"FAT32"),
    ("swap space", 4086, b"SWAPSPACE2"),
    ("an LVM physical volume", 0, b"LABELONE"),
    ("an LVM physical volume", 512, b"LABELONE"),
    ("an LVM physical volume", 1024, b"LABELONE"),
    ("an LVM physical volume", 1536, b"LABELONE"),
    ("a LUKS container", 0, b"LUKS\xba\xbe"),
    ("a LUKS container", 16_384, b"SKUL\xba\xbe"),
    ("a Linux RAID member", 4096, &[0xfc, 0x4e, 0x2b, 0xa9]),
    ("a Linux RAID member", 0, &[0xfc, 0x4e, 0x2b, 0xa9]),
    ("a bcache or bcachefs device", 4096 + 24, &[0xc6, 0x85, 0x73, 0xf6, 0x4e, 0x1a, 0x45, 0xca]),
    ("a ZFS member", 128 << 10, &[0x0c, 0xb1, 0xba, 0]),
    ("a Ceph BlueStore device", 0, b"bluestore block device"),
    ("a qcow2 image", 0, b"QFI\xfb"),
    ("a GPT partition table", 512, b"EFI PART"),
    ("a GPT partition table", 4096, b"EFI PART"),
    (BOOT_SECTOR, 510, &[0x55, 0xaa]),
];

/// Describes the data on the drive, or returns `None` if it looks empty. `size` is in bytes and must be a
/// multiple of the block size.
///
/// # Errors
/// Fails if the drive cannot be read.
pub fn find(file: &File, size: u64) -> io::Result<Option<&'static str>> {
    // Read into aligned pages, because the file may be open with `O_DIRECT`.
    let mut edge = PageBuf::zeroed(EDGE_BYTES.min(usize::try_from(size).unwrap_or(EDGE_BYTES)) / BLOCK);
    file.read_exact_at(edge.bytes_mut(), 0)?;
    if let Some(name) = in_head(edge.bytes()) {
        return Ok(Some(name));
    }
    let from = size - edge.bytes().len() as u64;
    file.read_exact_at(edge.bytes_mut(), from)?;
    Ok(in_tail(edge.bytes()))
}

/// Names the known format that begins at byte `offset`, if any. Unlike [`find`], it ignores unrecognized data.
///
/// # Errors
/// Fails if the 256 KiB at `offset`, which must be a multiple of the block size, cannot be read.
pub fn find_known_at(file: &File, offset: u64) -> io::Result<Option<&'static str>> {
    let mut head = PageBuf::zeroed(HEAD_BYTES / BLOCK);
    file.read_exact_at(head.bytes_mut(), offset)?;
    Ok(known(head.bytes()))
}

/// Reads the pages at [`SUPERBLOCK_OFFSETS`] separately, because a bad sector in one must not hide the other. Bytes beyond the end
/// of `file` are zero.
pub fn read_superblocks(file: &File) -> Superblocks {
    SUPERBLOCK_OFFSETS.map(|offset| {
        let mut page = PageBuf::zeroed(1);
        match file.read_exact_at(page.bytes_mut(), offset as u64).map_err(|error| error.raw_os_error()) {
            Err(Some(errno)) => Err(errno),
            Ok(()) | Err(None) => Ok(page.bytes().to_vec()),
        }
    })
}

/// Names the known format of a drive that begins with the bytes `head`, if any.
#[must_use]
pub fn known(head: &[u8]) -> Option<&'static str> {
    let found = MAGICS.iter().find(|(_, at, bytes)| head.get(*at..at + bytes.len()) == Some(*bytes));
    found.map(|(name, ..)| *name)
}

fn in_tail(tail: &[u8]) -> Option<&'static str> {
    let last = &tail[tail.len() - BLOCK..];
    if [BLOCK - 512, 0].iter().any(|at| last[*at..].starts_with(b"EFI PART")) {
        return Some("the backup of a GPT partition table");
    }
    // Older Linux RAID formats and hardware RAID controllers keep their metadata only at the end of the
    // drive.
    has_data(tail).then_some("unrecognized data at its end (possibly RAID metadata)")
}

fn in_head(head: &[u8]) -> Option<&'static str> {
    known(head).or_else(|| has_data(head).then_some("unrecognized data"))
}

fn has_data(bytes: &[u8]) -> bool {
    bytes.chunks(BLOCK).any(|block| *block != [0; BLOCK][..block.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_known_signature_is_detected() {
        for &(name, at, bytes) in MAGICS {
            let mut head = vec![0; HEAD_BYTES];
            head[at..at + bytes.len()].copy_from_slice(bytes);
            assert_eq!(in_head(&head), Some(name));
        }
        assert_eq!(in_head(&vec![0; HEAD_BYTES]), None);
        assert_eq!(in_head(&[0, 0, 7]), Some("unrecognized data"));
    }

    #[test]
    fn signatures_at_the_end_of_the_drive_are_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("drive");
        let file = File::options().read(true).write(true).create_new(true).open(&path).unwrap();
        file.set_len(2 << 20).unwrap();
        assert_eq!(find(&file, 2 << 20).unwrap(), None);
        file.write_all_at(b"EFI PART", (2 << 20) - 512).unwrap();
        assert_eq!(find(&file, 2 << 20).unwrap(), Some("the backup of a GPT partition table"));
        // Linux RAID metadata 1.0 is located 8 KiB before the end.
        file.write_all_at(&[0; 512], (2 << 20) - 512).unwrap();
        file.write_all_at(&[0xfc, 0x4e, 0x2b, 0xa9], (2 << 20) - 8192).unwrap();
        assert!(find(&file, 2 << 20).unwrap().unwrap().contains("at its end"));
        // The third label of ZFS begins 512 KiB before the end.
        file.write_all_at(&[0; 4], (2 << 20) - 8192).unwrap();
        file.write_all_at(&[0x0c, 0xb1, 0xba], (2 << 20) - (384 << 10)).unwrap();
        assert!(find(&file, 2 << 20).unwrap().unwrap().contains("at its end"));
    }
}
