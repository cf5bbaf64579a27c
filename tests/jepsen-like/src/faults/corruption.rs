//! Rot: bytes that change on one drive, in blocks that guests wrote. Each has a good copy elsewhere, so every read must be right.

use crate::chance::Chance;
use anyhow::Result;
use proto::limits::BLOCK;
use rustix::fs::{OFlags, SeekFrom, fcntl_setfl, seek};
use rustix::io::Errno;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Most blocks that rot. Where much was written, most of what lies there is read by nobody any more.
const BLOCKS: usize = 5_000;
/// Looked at together: an extent.
const PIECE: u64 = 64 << 10;
/// How a block of the guests begins (`blockctl::load::Stamp`).
const MARK: &[u8] = b"blkdload";

/// Changes a byte in each of some blocks from `start` on; how many there were.
pub fn rot(drive: &Path, start: u64, chance: &mut Chance) -> Result<u64> {
    let file = File::options().read(true).write(true).open(drive)?;
    let mut places = written(&file, start)?;
    chance.shuffle(&mut places);
    places.truncate(BLOCKS);
    // Past the page cache where that can be done: a dirty page under a direct write of blockd's can fail its next flush.
    let _ = fcntl_setfl(&file, OFlags::DIRECT);
    let mut room = vec![0_u8; 2 * BLOCK];
    let aligned = room.as_ptr().align_offset(BLOCK);
    let block = &mut room[aligned..aligned + BLOCK];
    for place in &places {
        // What blockd writes there in between is a write that the drive lost: that is rot too.
        file.read_exact_at(block, *place)?;
        block[usize::try_from(chance.within(MARK.len() as u64, BLOCK as u64 - 1))?] ^= 0xff;
        file.write_all_at(block, *place)?;
    }
    file.sync_data()?;
    Ok(places.len() as u64)
}

fn written(file: &File, start: u64) -> Result<Vec<u64>> {
    let (mut all, mut at) = (Vec::new(), start);
    let mut piece = vec![0; usize::try_from(PIECE)?];
    loop {
        // Most of the drive is a hole.
        at = match seek(file, SeekFrom::Data(at)) {
            Ok(data) => start + (data - start) / PIECE * PIECE,
            Err(Errno::NXIO) => return Ok(all),
            Err(e) => return Err(e.into()),
        };
        let len = file.read_at(&mut piece, at)?;
        let blocks = piece[..len].chunks_exact(BLOCK).zip((at..).step_by(BLOCK));
        all.extend(blocks.filter(|(b, _)| b.starts_with(MARK)).map(|(_, place)| place));
        at += PIECE;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockctl::load::{Found, Stamp};

    #[test]
    fn only_blocks_of_guests_rot_and_only_from_there_on() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("drive");
        let file = File::create_new(&path).unwrap();
        file.set_len(8 << 20).unwrap();
        let mut block = vec![0; BLOCK];
        Stamp { run: 1, offset: 0, sequence: 1 }.fill(&mut block);
        let (before, inside) = (BLOCK as u64, 3 * PIECE + 2 * BLOCK as u64);
        file.write_all_at(&block, before).unwrap();
        file.write_all_at(&block, inside).unwrap();
        file.write_all_at(&[7; BLOCK], inside + PIECE).unwrap();
        assert_eq!(rot(&path, PIECE, &mut Chance::new(1, 1)).unwrap(), 1);
        let found = |at| {
            let mut bytes = vec![0; BLOCK];
            file.read_exact_at(&mut bytes, at).unwrap();
            (Stamp::read(&bytes, 0), bytes[0])
        };
        assert_eq!(found(inside).0, Found::Torn);
        assert_eq!(found(before).0, Found::Stamped(Stamp { run: 1, offset: 0, sequence: 1 }));
        assert_eq!(found(inside + PIECE), (Found::Foreign, 7));
    }
}
