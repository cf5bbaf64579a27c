//! End-to-end tests: real daemons, drives that are files opened with `O_DIRECT`, and real NBD clients.
//!
//! ```text
//! cargo test -p e2e                              the default tests, a few minutes
//! cargo test -p e2e volumes::clones              the default tests of one module
//! cargo xtask verify --suite faults              the long tests of one suite
//! ```
//!
//! The long tests are `#[ignore]`d, and `cargo xtask verify --all` runs them. They use optimized binaries, and
//! fail instead of being skipped if a prerequisite is missing.
//!
//! The tests wait for conditions and never assert how long something took; `cargo xtask bench` does
//! that. The `e2e` library documents the helpers and the environment variables.
//!
//! The tests of an add-on are in its folder below `crates/addons`. They are compiled into this program, so that they
//! share its helpers and run in parallel with the others.

#[path = "../../../../crates/addons/backup/tests/e2e/mod.rs"]
mod backups;
mod clean_room;
mod clients;
mod data_path;
mod encryption;
mod faults;
#[path = "../../../../crates/addons/files/tests/e2e/mod.rs"]
mod files;
mod monitoring;
mod operations;
mod partial;
#[path = "../../../../crates/addons/proxmox/tests/e2e/mod.rs"]
mod proxmox;
mod safety;
#[path = "../../../../crates/addons/shares/tests/e2e/mod.rs"]
mod shares;
mod site;
mod upgrade;
mod volumes;

use anyhow::Result;
use e2e::Cluster;
use rand::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus as TestRng;
use std::collections::BTreeMap;

const MIB: u64 = 1 << 20;
/// The unit of checksums, in bytes.
const BLOCK_SIZE: usize = 4096;
/// The unit of space allocation on a drive, in bytes.
const EXTENT_SIZE: u64 = 64 << 10;
/// The default number of replicas of a volume.
const REPLICAS: u64 = 3;

/// The non-zero blocks of a volume, by byte offset.
type Blocks = BTreeMap<u64, Vec<u8>>;

/// Returns incompressible bytes that are the same in every run.
fn random_bytes(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    TestRng::seed_from_u64(1).fill_bytes(&mut bytes);
    bytes
}

/// Returns bytes that shrink to about half, because each has only four random bits. `seed` selects them.
fn compressible_bytes(len: usize, seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; len];
    TestRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes.iter_mut().for_each(|byte| *byte &= 0x0f);
    bytes
}

/// Splits `data`, which starts at `offset` in a volume, into blocks and drops those that are all zeroes.
fn nonzero_blocks(offset: u64, data: &[u8]) -> Blocks {
    let blocks = (offset..).step_by(BLOCK_SIZE).zip(data.chunks(BLOCK_SIZE));
    blocks
        .filter(|(_, block)| *block != [0; BLOCK_SIZE])
        .map(|(offset, block)| (offset, block.to_vec()))
        .collect()
}

/// Exports a snapshot as a stream and returns its content.
fn snapshot_content(cluster: &Cluster, snapshot: &str) -> Result<Blocks> {
    cluster.ctl(&format!("snapshot export {snapshot} --output {snapshot}.stream"))?;
    let bytes = std::fs::read(cluster.path(&format!("{snapshot}.stream")))?;
    let mut reader = import_export::stream::Reader::new();
    let mut input = &bytes[..];
    let mut blocks = Blocks::new();
    while let Some(item) = reader.next(&mut input)? {
        if let import_export::stream::Item::Data { offset, bytes } = item {
            blocks.extend(nonzero_blocks(offset, &bytes));
        }
    }
    reader.finish()?;
    Ok(blocks)
}

/// Writes to the first 16 MiB of a volume for a second, then waits until its session has closed. Many
/// administrative commands are refused before that.
fn write_and_detach(cluster: &Cluster, node: &str, volume: &str, log: &str) -> Result<()> {
    cluster.write(node, volume, log, 1, "--span 16MiB")?;
    cluster.wait(volume, "detached")
}
