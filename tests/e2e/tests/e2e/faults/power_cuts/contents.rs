//! Reads and writes volumes that may be recovering, and may have unreadable blocks.

use crate::BLOCK_SIZE;
use anyhow::{Context, Result, ensure};
use client::nbd_client::{Client, Error, Settings};
use e2e::{Cluster, eventually};
use std::time::Duration;

/// The time that a volume may take to serve again, in seconds.
pub const RECOVERY_TIMEOUT_SECS: u64 = 180;
/// The size of the first reads. A range that fails is read again in smaller parts.
const READ_BYTES: usize = 4 << 20;

/// The data of a volume or a snapshot.
#[derive(PartialEq, Eq)]
pub struct Contents {
    /// All bytes, with zeroes in place of the unreadable blocks.
    pub bytes: Vec<u8>,
    /// The offsets of the blocks that read as errors, in ascending order.
    pub unreadable: Vec<usize>,
}

impl Contents {
    /// Reads an export. Fails if it does not open, or if a read waits for longer than `timeout`.
    pub fn try_read(cluster: &Cluster, node: &str, export: &str, timeout: Duration) -> Result<Contents> {
        let settings =
            Settings { handshake_timeout: timeout, request_timeout: timeout, ..Settings::default() };
        let mut client = Client::connect(&cluster.uri(node, export).parse()?, settings)?;
        let size = usize::try_from(client.size())?;

        let mut contents = Contents { bytes: Vec::new(), unreadable: Vec::new() };
        for start in (0..size).step_by(READ_BYTES) {
            contents.append(&mut client, READ_BYTES.min(size - start))?;
        }
        client.disconnect();
        Ok(contents)
    }

    /// Reads an export as soon as it serves. Only waiting is repeated, so a read error stays in the result.
    pub fn read(cluster: &Cluster, node: &str, export: &str) -> Result<Contents> {
        let timeout = Duration::from_secs(30);
        eventually(RECOVERY_TIMEOUT_SECS, || Contents::try_read(cluster, node, export, timeout))
            .with_context(|| format!("{export} does not serve"))
    }

    /// Reads the next `len` bytes.
    fn append(&mut self, client: &mut Client, len: usize) -> Result<()> {
        let offset = self.bytes.len();
        match client.read(offset.try_into()?, len) {
            Ok(data) => self.bytes.extend(data),
            Err(Error::Request(_)) if len == BLOCK_SIZE => {
                self.unreadable.push(offset);
                self.bytes.resize(offset + BLOCK_SIZE, 0);
            }
            Err(Error::Request(_)) => {
                let part = (len / 16).next_multiple_of(BLOCK_SIZE);
                for start in (0..len).step_by(part) {
                    self.append(client, part.min(len - start))?;
                }
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Returns the readable blocks with their offsets.
    pub fn blocks(&self) -> impl Iterator<Item = (usize, &[u8])> {
        let blocks = (0..).step_by(BLOCK_SIZE).zip(self.bytes.chunks(BLOCK_SIZE));
        blocks.filter(|(offset, _)| self.unreadable.binary_search(offset).is_err())
    }

    /// Fails if a block is unreadable.
    pub fn complete(self) -> Result<Contents> {
        let count = self.unreadable.len();
        ensure!(count == 0, "{count} blocks are unreadable, the first at byte {}", self.unreadable[0]);
        Ok(self)
    }

    /// Notes that the guest has overwritten the block at `offset`.
    pub fn replace(&mut self, offset: usize, block: &[u8]) {
        self.bytes[offset..][..BLOCK_SIZE].copy_from_slice(block);
        self.unreadable.retain(|&other| other != offset);
    }
}

/// Writes `data` at each of the byte `offsets`, flushes, and detaches.
pub fn write(cluster: &Cluster, node: &str, volume: &str, offsets: &[usize], data: &[u8]) -> Result<()> {
    let mut client = open(cluster, node, volume)?;
    for &offset in offsets {
        client.write(offset.try_into()?, data).with_context(|| format!("cannot write to {volume}"))?;
    }
    client.flush().with_context(|| format!("cannot flush {volume}"))?;
    client.disconnect();
    Ok(())
}

/// Opens a volume as soon as that is possible.
pub fn open(cluster: &Cluster, node: &str, volume: &str) -> Result<Client> {
    let request_timeout = Duration::from_secs(RECOVERY_TIMEOUT_SECS);
    let settings = Settings { request_timeout, ..Settings::default() };
    eventually(RECOVERY_TIMEOUT_SECS, || Ok(Client::connect(&cluster.uri(node, volume).parse()?, settings)?))
        .with_context(|| format!("cannot open {volume}"))
}
