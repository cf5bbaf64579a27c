//! Reads and damages a drive's file behind blockd's back. The layout is in `docs/internals/disk-format.md`.

use crate::{BLOCK_SIZE, TestRng};
use anyhow::Result;
use e2e::{Cluster, Json, Run, wait_until};
use rand::{Rng, SeedableRng};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// The start of a block that `blockctl load` wrote. The run, the volume offset and the sequence number
/// follow.
const LOAD_MAGIC: &[u8] = b"blkdload";
/// The start of a page of the extent table.
const TABLE_MAGIC: &[u8] = b"BLOCKDTB";
/// Corruption spares this many bytes at the start of a block, so that the block can still be identified.
const HEADER_BYTES: u64 = 64;

/// One on-disk copy of a block or page. Newer copies compare greater.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    pub sequence: u64,
    /// The byte offset in the drive.
    pub position: u64,
}

/// A drive's file, open for reading and writing. Positions are byte offsets in the file.
pub struct DriveFile {
    file: File,
    /// The position of the extent table. The data zone follows it and extends to the end of the file.
    table: Range<u64>,
    rng: TestRng,
}

fn inspect(cluster: &Cluster, node: &str) -> Result<Value> {
    let mut inspect = cluster.host().command("blockd");
    inspect.args(["inspect", "--force"]).arg(cluster.drive_path(node)).outcome()?.success()?.json()
}

/// Waits until the journal of an idle node's drive is empty. Until then, it has a second copy of the latest writes.
pub fn wait_for_writeback(cluster: &Cluster, node: &str) -> Result<()> {
    wait_until("an empty journal", 120, || Ok(inspect(cluster, node)?.uint("journal/batches")? == 0))
}

impl DriveFile {
    pub fn open(cluster: &Cluster, node: &str) -> Result<DriveFile> {
        // The layout never changes, so it is safe to read while blockd is using the drive.
        let drive = inspect(cluster, node)?;
        let position = |key| drive["superblock"]["layout"].uint(key).map(|page| page * BLOCK_SIZE as u64);
        let table = position("table_start")?..position("data_start")?;
        Ok(DriveFile {
            file: File::options().read(true).write(true).open(cluster.drive_path(node))?,
            table,
            rng: TestRng::seed_from_u64(1),
        })
    }

    /// Returns the position of the newest copy of each block that a load wrote at `min_volume_offset` or
    /// above. Older copies are in freed extents or in the journal, where corruption has no effect.
    pub fn load_blocks(&self, min_volume_offset: u64) -> Result<Vec<u64>> {
        let newest = self.newest_versions(self.table.end..self.file.metadata()?.len(), LOAD_MAGIC)?;
        let selected = newest.into_iter().filter(|((_run, offset), _)| *offset >= min_volume_offset);
        Ok(selected.map(|(_, version)| version.position).collect())
    }

    /// Returns the newest copy of each page of the extent table that has been written, by page index.
    pub fn table_pages(&self) -> Result<BTreeMap<u64, Version>> {
        let mut pages = BTreeMap::<u64, Version>::new();
        for ((_, index), version) in self.newest_versions(self.table.clone(), TABLE_MAGIC)? {
            if version.sequence > 0 {
                pages.insert(index, version.max(pages.get(&index).copied().unwrap_or_default()));
            }
        }
        Ok(pages)
    }

    /// Scans `range` for blocks that start with `magic`. Both kinds of blocks continue with two words that
    /// form the key and a third that is the sequence number.
    fn newest_versions(&self, range: Range<u64>, magic: &[u8]) -> Result<BTreeMap<(u64, u64), Version>> {
        let mut newest = BTreeMap::<_, Version>::new();
        let mut buffer = vec![0; 256 * BLOCK_SIZE];
        for start in range.clone().step_by(buffer.len()) {
            let len = buffer.len().min(usize::try_from(range.end - start)?);
            self.file.read_exact_at(&mut buffer[..len], start)?;
            let blocks = (start..).step_by(BLOCK_SIZE).zip(buffer[..len].chunks_exact(BLOCK_SIZE));
            for (position, block) in blocks.filter(|(_, block)| block.starts_with(magic)) {
                let word = |index: usize| u64::from_le_bytes(block.as_chunks().0[index]);
                let entry = newest.entry((word(1), word(2))).or_default();
                *entry = Version { sequence: word(3), position }.max(*entry);
            }
        }
        Ok(newest)
    }

    /// Flips one bit in each of `count` blocks chosen at random from `positions`, or in all if there are
    /// fewer.
    pub fn corrupt(&mut self, mut positions: Vec<u64>, count: usize) -> Result<()> {
        for _ in 0..count.min(positions.len()) {
            let block = positions.swap_remove(self.rng.random_range(0..positions.len()));
            let position = block + self.rng.random_range(HEADER_BYTES..BLOCK_SIZE as u64);
            let mut byte = [0];
            self.file.read_exact_at(&mut byte, position)?;
            byte[0] ^= 1 << self.rng.random_range(0..8);
            self.file.write_all_at(&byte, position)?;
        }
        Ok(self.file.sync_data()?)
    }

    /// Zeroes both copies of every page of the extent table. blockd cannot mount the drive afterwards.
    pub fn erase_table(&self) -> Result<()> {
        let zeroes = vec![0; usize::try_from(self.table.end - self.table.start)?];
        Ok(self.file.write_all_at(&zeroes, self.table.start)?)
    }
}
