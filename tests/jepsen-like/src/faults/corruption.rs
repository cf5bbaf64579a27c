//! Corrupts guest data in a drive file. Every block has an intact replica elsewhere, so all reads must stay
//! correct.

use crate::rng::Rng;
use anyhow::Result;
use proto::limits::BLOCK;
use rustix::fs::{OFlags, SeekFrom, fcntl_setfl, seek};
use rustix::io::Errno;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The maximum number of blocks to corrupt. It is large because most blocks on a busy drive are obsolete.
const BLOCKS_MAX: usize = 5_000;
/// The number of bytes scanned at a time: one extent.
const PIECE: u64 = 64 << 10;
/// The magic number at the start of a guest's block (`load_generator::Stamp`).
const MAGIC: &[u8] = b"blkdload";

/// Flips one byte in each of some guest blocks at or after offset `start`, and returns the number of blocks.
pub fn corrupt(drive: &Path, start: u64, rng: &mut Rng) -> Result<u64> {
    let file = File::options().read(true).write(true).open(drive)?;
    let mut offsets = guest_block_offsets(&file, start)?;
    rng.shuffle(&mut offsets);
    offsets.truncate(BLOCKS_MAX);
    // Bypass the page cache if possible. A dirty page under one of blockd's direct writes can fail its next
    // flush.
    let _ = fcntl_setfl(&file, OFlags::DIRECT);
    let mut buffer = vec![0_u8; 2 * BLOCK];
    let aligned = buffer.as_ptr().align_offset(BLOCK);
    let block = &mut buffer[aligned..aligned + BLOCK];
    for offset in &offsets {
        // If blockd writes the block between this read and write, the result is a lost write, which is
        // corruption too.
        file.read_exact_at(block, *offset)?;
        block[usize::try_from(rng.within(MAGIC.len() as u64, BLOCK as u64 - 1))?] ^= 0xff;
        file.write_all_at(block, *offset)?;
    }
    file.sync_data()?;
    Ok(offsets.len() as u64)
}

fn guest_block_offsets(file: &File, start: u64) -> Result<Vec<u64>> {
    let mut all = Vec::new();
    let mut at = start;
    let mut piece = vec![0; usize::try_from(PIECE)?];
    loop {
        // Skip the holes, which make up most of the file.
        at = match seek(file, SeekFrom::Data(at)) {
            Ok(data) => start + (data - start) / PIECE * PIECE,
            Err(Errno::NXIO) => return Ok(all),
            Err(e) => return Err(e.into()),
        };
        let len = file.read_at(&mut piece, at)?;
        let blocks = piece[..len].as_chunks::<BLOCK>().0.iter().zip((at..).step_by(BLOCK));
        all.extend(blocks.filter(|(b, _)| b.starts_with(MAGIC)).map(|(_, offset)| offset));
        at += PIECE;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use load_generator::{BlockContent, Stamp};

    #[test]
    fn corrupts_only_guest_blocks_after_the_start_offset() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("drive");
        let file = File::create_new(&path).unwrap();
        file.set_len(8 << 20).unwrap();
        let mut block = vec![0; BLOCK];
        Stamp { run: 1, offset: 0, sequence: 1 }.fill(&mut block);
        let before = BLOCK as u64;
        let inside = 3 * PIECE + 2 * BLOCK as u64;
        file.write_all_at(&block, before).unwrap();
        file.write_all_at(&block, inside).unwrap();
        file.write_all_at(&[7; BLOCK], inside + PIECE).unwrap();
        assert_eq!(corrupt(&path, PIECE, &mut Rng::new(1, 1)).unwrap(), 1);
        let found = |at| {
            let mut bytes = vec![0; BLOCK];
            file.read_exact_at(&mut bytes, at).unwrap();
            (Stamp::read(&bytes, 0), bytes[0])
        };
        assert_eq!(found(inside).0, BlockContent::Torn);
        assert_eq!(found(before).0, BlockContent::Stamped(Stamp { run: 1, offset: 0, sequence: 1 }));
        assert_eq!(found(inside + PIECE), (BlockContent::Foreign, 7));
    }
}
