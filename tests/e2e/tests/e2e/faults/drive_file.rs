//! Reads and damages a drive's file behind blockd's back. The layout is in `docs/internals/disk-format.md`.

use crate::{BLOCK_SIZE, TestRng};
use anyhow::Result;
use e2e::{Cluster, Host, Json, Run, qemu, wait_until};
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// The start of a block that `blockctl load` wrote. The run, the volume offset and the sequence number
/// follow.
const LOAD_MAGIC: &[u8] = b"blkdload";
/// The start of a page of the table log. Its fourth word is its position in the log.
const LOG_MAGIC: &[u8] = b"BLOCKDTL";
const PAGE: u64 = BLOCK_SIZE as u64;
/// Corruption spares this many bytes at the start of a block, so that the block can still be identified.
const HEADER_BYTES: u64 = 64;

/// The newest version of a block that a load wrote.
pub struct LoadBlock {
    pub run: u64,
    /// The byte offset in the volume.
    pub offset: u64,
    /// The positions of its copies. The cleaner leaves one behind in a free page when it moves the block.
    pub positions: Vec<u64>,
}

/// The file of a drive that has not grown, open for reading and writing. Positions are byte offsets in the file.
pub struct DriveFile {
    file: File,
    /// The two copies of the table log, and of the checksum pages.
    pub log: [Range<u64>; 2],
    pub checksums: [Range<u64>; 2],
    /// The data zone extends from here to the end of the file.
    pub data_start: u64,
    /// The pages of the log that were in use when the file was opened, by their positions in the log.
    live_log: Range<u64>,
    rng: TestRng,
}

fn inspect(cluster: &Cluster, node: &str) -> Result<Value> {
    let mut inspect = cluster.host().command("blockd");
    inspect.args(["inspect", "--force"]).arg(cluster.drive_path(node)).outcome()?.success()?.json()
}

/// Waits until a node's drive has no checkpoint or cleaning left to do, so that its blocks stay where they are.
pub fn wait_until_idle(cluster: &Cluster, node: &str) -> Result<()> {
    wait_until("an idle drive", 120, || {
        Ok(inspect(cluster, node)?.uint("journal/batches")? == 0
            && cluster.node_metric(node, "blockd_drive_background_busy")? == 0)
    })
}

impl DriveFile {
    pub fn open(cluster: &Cluster, node: &str) -> Result<DriveFile> {
        // Only growth changes the layout, so it is safe to read while blockd is using the drive.
        let drive = inspect(cluster, node)?;
        let position = |key: &str| drive["superblock"]["layout"].uint(key).map(|page| page * PAGE);
        let log = [position("log/0/starts/0")?, position("log/0/starts/1")?];
        let checksums = [position("regions/0/checksums/0")?, position("regions/0/checksums/1")?];
        let data_start = position("regions/0/data_start")?;
        Ok(DriveFile {
            file: File::options().read(true).write(true).open(cluster.drive_path(node))?,
            log: [log[0]..checksums[0], log[1]..checksums[1]],
            checksums: [checksums[0]..log[1], checksums[1]..data_start],
            data_start,
            live_log: drive.uint("superblock/log/tail")?..drive.uint("superblock/log/end")?,
            rng: TestRng::seed_from_u64(1),
        })
    }

    /// Returns the blocks that loads have written. Their older versions are in free pages, where corruption has no effect.
    pub fn load_blocks(&self) -> Result<Vec<LoadBlock>> {
        let mut versions = BTreeMap::<[u64; 3], Vec<u64>>::new();
        for (position, words) in self.scan(self.data_start..self.file.metadata()?.len(), LOAD_MAGIC)? {
            versions.entry(words).or_default().push(position);
        }
        let mut newest = BTreeMap::new();
        for ([run, offset, _sequence], positions) in versions {
            newest.insert((run, offset), LoadBlock { run, offset, positions });
        }
        Ok(newest.into_values().collect())
    }

    /// Returns the positions of both copies of each page of the table log that a mount reads.
    pub fn log_pages(&self) -> Result<Vec<[u64; 2]>> {
        let pages = self.scan(self.log[0].clone(), LOG_MAGIC)?.into_iter();
        let live = pages.filter(|(_, words)| self.live_log.contains(&words[2]));
        Ok(live.map(|(first, _)| [first, first - self.log[0].start + self.log[1].start]).collect())
    }

    /// Returns the position of each block in `range` that starts with `magic`, and the three words that follow.
    pub fn scan(&self, range: Range<u64>, magic: &[u8]) -> Result<Vec<(u64, [u64; 3])>> {
        let mut found = Vec::new();
        let mut buffer = vec![0; 256 * BLOCK_SIZE];
        for start in range.clone().step_by(buffer.len()) {
            let len = buffer.len().min(usize::try_from(range.end - start)?);
            self.file.read_exact_at(&mut buffer[..len], start)?;
            let blocks = (start..).step_by(BLOCK_SIZE).zip(buffer[..len].as_chunks::<BLOCK_SIZE>().0);
            for (position, block) in blocks.filter(|(_, block)| block.starts_with(magic)) {
                let word = |index: usize| u64::from_le_bytes(block.as_chunks().0[index]);
                found.push((position, [1, 2, 3].map(word)));
            }
        }
        Ok(found)
    }

    /// Flips one bit in each of `count` blocks chosen at random, or in all if there are fewer.
    pub fn corrupt(&mut self, mut blocks: Vec<LoadBlock>, count: usize) -> Result<()> {
        for _ in 0..count.min(blocks.len()) {
            for position in blocks.swap_remove(self.rng.random_range(0..blocks.len())).positions {
                let byte = self.rng.random_range(HEADER_BYTES..PAGE);
                self.flip_bit(position + byte)?;
            }
        }
        Ok(())
    }

    /// Flips a bit in every `step`th page of the data zone that is not all zeroes.
    pub fn corrupt_data_pages(&mut self, step: usize) -> Result<()> {
        let pages = self.scan(self.data_start..self.file.metadata()?.len(), &[])?;
        for (position, _) in pages.into_iter().filter(|(_, words)| *words != [0; 3]).step_by(step) {
            let byte = self.rng.random_range(0..PAGE);
            self.flip_bit(position + byte)?;
        }
        Ok(())
    }

    /// Flips the lowest bit of the byte at `position`.
    pub fn flip_bit(&self, position: u64) -> Result<()> {
        let mut byte = [0_u8];
        self.file.read_exact_at(&mut byte, position)?;
        self.file.write_all_at(&[byte[0] ^ 1], position)?;
        Ok(self.file.sync_data()?)
    }

    /// Fills ranges of the file with zeroes.
    pub fn erase(&self, ranges: &[Range<u64>]) -> Result<()> {
        for range in ranges {
            self.file.write_all_at(&vec![0; usize::try_from(range.end - range.start)?], range.start)?;
        }
        Ok(self.file.sync_data()?)
    }

    /// Erases copy 0 or 1 of the superblock, of the table log and of the checksum pages.
    pub fn erase_metadata_copy(&self, copy: usize) -> Result<()> {
        let superblock = copy as u64 * 16 * PAGE;
        self.erase(&[superblock..superblock + PAGE, self.log[copy].clone(), self.checksums[copy].clone()])
    }
}

/// Starts one node with a volume `v`, whose first 1028 KiB are ones. The first MiB is at the start of the data zone, and
/// only the checksum pages have its checksums.
pub fn sole_replica() -> Result<Cluster> {
    let cluster = Host::shared()?.cluster(1).drive_size("256MiB").start()?;
    cluster.create_volume("v", "16MiB")?;
    // The table log keeps new checksums until the following checkpoint.
    for write in ["write -P 1 0 1M", "write -P 1 1M 4k"] {
        qemu::io(&cluster.uri("n1", "v"), &[write, "flush"])?;
        wait_until_idle(&cluster, "n1")?;
    }
    Ok(cluster)
}
