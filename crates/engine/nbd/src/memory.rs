//! An in-memory disk and a [`Server`] backend that exports it, for tests and for benchmarks of the NBD path
//! without a volume behind it.
//!
//! The disk has blocks of 4 KiB, like a volume. To answer queries for the changes since a snapshot, it numbers the
//! intervals between snapshots as *generations*, and remembers the one in which each block last changed.

use crate::export::Export;
use crate::server::{ExportListing, Op, Query, ReadPiece, RefusalKind, Refused, RequestId, Server};
use proto::limits::{BLOCK, SECTOR};
use proto::message::{BlockState, Run};
use proto::{Generation, PageBuf, Payload, Version};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

/// A sparse in-memory disk. Blocks that were never written, or were discarded or zeroed, store no data and
/// read as zeroes.
pub struct MemoryDisk {
    size: u64,
    blocks: BTreeMap<u64, Payload>,
    /// The generation of new writes.
    generation: u32,
    /// The generation in which each block was last written or discarded.
    changed_in: BTreeMap<u64, u32>,
    snapshots: BTreeMap<String, Generation>,
}

/// The result of an operation on a [`MemoryDisk`].
#[derive(Debug)]
pub enum Reply {
    /// The operation returns no data.
    Done,
    /// The data of a read.
    Read(Vec<ReadPiece>),
    /// The block states for a block status request.
    Map(Vec<Run>),
}

const BLOCK_BYTES: u64 = BLOCK as u64;

impl MemoryDisk {
    /// Creates an empty disk of `size` bytes.
    ///
    /// # Panics
    ///
    /// Panics if `size` is not a multiple of 512.
    pub fn new(size: u64) -> MemoryDisk {
        assert!(size.is_multiple_of(SECTOR as u64), "size must be a multiple of 512");
        MemoryDisk {
            size,
            blocks: BTreeMap::new(),
            generation: 1,
            changed_in: BTreeMap::new(),
            snapshots: BTreeMap::new(),
        }
    }

    /// Records a snapshot for change tracking. The disk's content at this point is not preserved.
    pub fn snapshot(&mut self, name: &str) {
        self.snapshots.insert(name.to_owned(), Generation(self.generation));
        self.generation += 1;
    }

    /// Returns the size in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Executes an operation. It must lie within the disk, which [`Server`] has already checked.
    pub fn apply(&mut self, op: Op) -> Reply {
        match op {
            Op::Read { offset, len } => return Reply::Read(self.read(offset, len)),
            Op::Map { offset, len } => return Reply::Map(self.map(offset, len)),
            Op::Changes { offset, len, since } => return Reply::Map(self.changes(offset, len, since)),
            Op::Write { offset, len, data, .. } => self.write(offset, u64::from(len), &data),
            Op::Discard { offset, len, .. } | Op::WriteZeroes { offset, len, .. } => self.zero(offset, len),
            Op::Flush => {}
            Op::MarkLost { .. } => unreachable!("the server of a memory disk does not admit this command"),
        }
        Reply::Done
    }

    fn write(&mut self, offset: u64, len: u64, data: &Payload) {
        self.mark_changed(offset, len);
        let first = offset / BLOCK_BYTES;
        for (i, block) in (first..(offset + len).div_ceil(BLOCK_BYTES)).enumerate() {
            let (from, to) = part_of_block(block, offset..offset + len);
            if to - from == BLOCK_BYTES {
                self.blocks.insert(block, data.slice(i, 1));
            } else {
                self.merge(block, from, &data.block(i)[to_usize(from)..to_usize(to)]);
            }
        }
    }

    fn mark_changed(&mut self, offset: u64, len: u64) {
        let blocks = offset / BLOCK_BYTES..(offset + len).div_ceil(BLOCK_BYTES);
        self.changed_in.extend(blocks.map(|block| (block, self.generation)));
    }

    /// Overwrites a part of a block, from the byte `at`.
    fn merge(&mut self, block: u64, at: u64, bytes: &[u8]) {
        let mut page = self
            .blocks
            .get(&block)
            .map_or_else(|| PageBuf::zeroed(1), |payload| PageBuf::copy_of(payload.bytes()));
        page.bytes_mut()[to_usize(at)..to_usize(at) + bytes.len()].copy_from_slice(bytes);
        self.blocks.insert(block, page.freeze());
    }

    fn zero(&mut self, offset: u64, len: u64) {
        self.mark_changed(offset, len);
        let end = offset + len;
        let written: Vec<u64> = self
            .blocks
            .range(offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES))
            .map(|(&block, _)| block)
            .collect();
        for block in written {
            let (from, to) = part_of_block(block, offset..end);
            if to - from == BLOCK_BYTES {
                self.blocks.remove(&block);
            } else {
                self.merge(block, from, &vec![0; to_usize(to - from)]);
            }
        }
    }

    fn read(&self, offset: u64, len: u32) -> Vec<ReadPiece> {
        let end = offset + u64::from(len);
        (offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES))
            .map(|block| {
                let (from, to) = part_of_block(block, offset..end);
                let len = to_u32(to - from);
                match self.blocks.get(&block) {
                    Some(payload) => ReadPiece::Data { payload: payload.clone(), skip: to_u32(from), len },
                    None => ReadPiece::Zero { bytes: len },
                }
            })
            .collect()
    }

    fn map(&self, offset: u64, len: u64) -> Vec<Run> {
        Self::runs(offset, len, |blocks| self.blocks.range(blocks).map(|(block, _)| *block).collect())
    }

    fn changes(&self, offset: u64, len: u64, since: Generation) -> Vec<Run> {
        let newer = |&(_, generation): &(&u64, &u32)| *generation > since.0;
        Self::runs(offset, len, |blocks| {
            self.changed_in.range(blocks).filter(newer).map(|(block, _)| *block).collect()
        })
    }

    /// Builds runs for a byte range. The blocks that `present` returns are data, and all others are absent.
    fn runs(offset: u64, len: u64, present: impl Fn(Range<u64>) -> Vec<u64>) -> Vec<Run> {
        let run = |count: u64, state| Run {
            count: to_u32(count),
            state,
            version: Version::default(),
            generation: Generation(0),
        };
        let mut at = offset / BLOCK_BYTES;
        let end = (offset + len).div_ceil(BLOCK_BYTES);
        let mut runs = Vec::new();
        for block in present(at..end) {
            if block > at {
                runs.push(run(block - at, BlockState::Absent));
            }
            runs.push(run(1, BlockState::Data));
            at = block + 1;
        }
        if end > at {
            runs.push(run(end - at, BlockState::Absent));
        }
        runs
    }
}

/// Returns the start and end, relative to `block`, of the part of `bytes` that lies in that block.
fn part_of_block(block: u64, bytes: Range<u64>) -> (u64, u64) {
    let start = block * BLOCK_BYTES;
    (bytes.start.max(start) - start, bytes.end.min(start + BLOCK_BYTES) - start)
}

fn unknown(name: &str) -> Refused {
    Refused { kind: RefusalKind::Unknown, message: format!("no volume \"{name}\"") }
}

fn to_usize(value: u64) -> usize {
    usize::try_from(value).expect("within a block")
}

fn to_u32(value: u64) -> u32 {
    u32::try_from(value).expect("a request's blocks fit 32 bits")
}

/// A backend that exports one [`MemoryDisk`].
pub struct MemoryBackend {
    /// The export's name.
    pub name: String,
    /// Whether the export is read-only.
    pub read_only: bool,
    /// The export's content.
    pub disk: MemoryDisk,
}

impl MemoryBackend {
    /// Responds to all pending queries of `server`. If `held` is given, I/O requests are appended to it
    /// instead of being executed, so that a test can complete them in any order.
    pub fn serve(&mut self, server: &mut Server, mut held: Option<&mut VecDeque<(RequestId, Op)>>) {
        while let Some(query) = server.poll() {
            match query {
                Query::List => {
                    let description = "a disk in memory".to_owned();
                    server.respond_list(Ok(vec![ExportListing { name: self.name.clone(), description }]));
                }
                Query::Export { name, .. } if name == self.name => server.respond_export(Ok(Export {
                    size: self.disk.size(),
                    read_only: self.read_only,
                    description: "a disk in memory".to_owned(),
                })),
                Query::Contexts { name, since } if name == self.name => {
                    let found =
                        since.iter().map(|snapshot| self.disk.snapshots.get(snapshot).copied()).collect();
                    server.respond_contexts(Ok(found));
                }
                Query::Contexts { name, .. } => server.respond_contexts(Err(unknown(&name))),
                Query::Export { name, .. } => server.respond_export(Err(unknown(&name))),
                Query::Request { id, op } => match &mut held {
                    Some(held) => held.push_back((id, op)),
                    None => self.complete(server, id, op),
                },
            }
        }
    }

    /// Executes an operation and completes its request.
    pub fn complete(&mut self, server: &mut Server, id: RequestId, op: Op) {
        match self.disk.apply(op) {
            Reply::Done => server.done(id),
            Reply::Read(pieces) => server.read_done(id, pieces),
            Reply::Map(runs) => server.status_done(id, &runs),
        }
    }
}
