//! Compressed data on full drives, in rebuilds and under corruption.

use super::drive_file::{DriveFile, wait_until_idle};
use super::salvage::salvage;
use crate::safety::site::{check, fill, open};
use crate::volumes::compression::{start, wait_for_ratio};
use crate::{MIB, TestRng, compressible_bytes, nonzero_blocks};
use anyhow::{Context, Result, bail, ensure};
use client::nbd_client::{Client, Error};
use e2e::{Cluster, Json, eventually, wait_until};
use nbd::Errno;
use nbd::client::Command;
use rand::{Rng, SeedableRng};

/// The bytes in each write.
const PIECE: usize = 256 << 10;
/// The refusals after which a guest gives up. Each can take seconds.
const REFUSALS: usize = 10;

/// A guest that knows the contents of its volume, from the start up to its last successful write.
struct Guest {
    client: Client,
    /// For each piece, whether it is random rather than compressible.
    is_random: Vec<bool>,
}

fn piece(index: usize, is_random: bool) -> Vec<u8> {
    let mut bytes = compressible_bytes(PIECE, index as u64);
    if is_random {
        TestRng::seed_from_u64(index as u64).fill_bytes(&mut bytes);
    }
    bytes
}

impl Guest {
    fn new(cluster: &Cluster) -> Result<Guest> {
        cluster.create_volume("v", "1GiB --set chunk_size=16MiB --set compression=on")?;
        Ok(Guest { client: open(cluster, "v")?, is_random: Vec::new() })
    }

    /// Returns false if the write gets ENOSPC, and fails on any other error.
    fn write(&mut self, index: usize, is_random: bool) -> Result<bool> {
        match self.client.write((index * PIECE) as u64, &piece(index, is_random)) {
            Ok(()) if index == self.is_random.len() => self.is_random.push(is_random),
            Ok(()) => self.is_random[index] = is_random,
            Err(Error::Request(Errno::NoSpace)) => return Ok(false),
            Err(error) => bail!("the write of piece {index} failed: {error}"),
        }
        Ok(true)
    }

    fn append(&mut self) -> Result<bool> {
        self.write(self.is_random.len(), false)
    }

    fn mib(&self) -> u64 {
        (self.is_random.len() * PIECE) as u64 / MIB
    }

    fn check(&mut self) -> Result<()> {
        for (index, is_random) in self.is_random.iter().enumerate() {
            ensure!(
                self.client.read((index * PIECE) as u64, PIECE)? == piece(index, *is_random),
                "piece {index} is wrong"
            );
        }
        Ok(())
    }
}

fn ensure_never_stale(cluster: &Cluster) -> Result<()> {
    let events = cluster.json("events --limit 10000")?;
    let kinds = events.strings("events", "kind")?;
    ensure!(!kinds.is_empty() && !kinds.iter().any(|kind| kind == "Stale"), "{events}");
    ensure!(cluster.show("v")?["state"] == "healthy");
    Ok(())
}

#[test]
#[ignore = "takes minutes"]
fn overwriting_a_full_compressed_cluster_gets_only_enospc_until_a_discard() -> Result<()> {
    let cluster = start(3, "256MiB")?;
    let mut guest = Guest::new(&cluster)?;
    for _ in 0..REFUSALS {
        while guest.append()? {}
        cluster.wait_for_idle_drives()?;
    }
    let capacity = cluster.json("df")?.uint("usable_bytes")? / MIB;
    ensure!(guest.mib() > capacity * 3 / 2, "only {} MiB fit into {capacity} MiB", guest.mib());

    let pieces = guest.is_random.len();
    let mut refused = Vec::new();
    for index in 0..pieces {
        if refused.len() < REFUSALS && !guest.write(index, true)? {
            refused.push(index);
        }
    }
    let overwritten = guest.is_random.iter().filter(|is_random| **is_random).count();
    println!(
        "{} MiB fit into {capacity} MiB, and {} KiB were then overwritten",
        guest.mib(),
        (overwritten * PIECE) >> 10
    );
    ensure!(overwritten > 0, "a guest on a full drive must be able to delete files");
    ensure!(refused.len() == REFUSALS, "random data cannot fit");
    guest.client.flush()?;
    guest.check()?;
    ensure_never_stale(&cluster)?;

    let kept = pieces / 3;
    for index in kept..pieces {
        guest.client.call(Command::Trim { offset: (index * PIECE) as u64, len: PIECE as u64, fua: false })?;
    }
    guest.is_random.truncate(kept);
    guest.client.flush()?;
    for index in 0..kept {
        wait_until("a write to succeed", 120, || guest.write(index, true))?;
    }
    guest.check()?;
    guest.client.disconnect();
    ensure_never_stale(&cluster)?;
    cluster.verify("v")?;
    cluster.destroy()
}

/// Returns the usable bytes that `df` expects to be free after a rebuild, once it knows the drives' usage.
fn free_after_loss(cluster: &Cluster) -> Result<i64> {
    eventually(60, || {
        let df = cluster.json("df")?;
        ensure!(df.uint("raw_used_bytes")? == cluster.metric("blockd_drive_used_bytes")?);
        df["free_after_node_loss_bytes"].as_i64().with_context(|| df.to_string())
    })
}

#[test]
#[ignore = "takes minutes"]
fn a_rebuild_of_compressed_data_fits_when_df_says_so() -> Result<()> {
    let cluster = start(4, "256MiB")?;
    cluster.ctl("config set down_out=5s")?;
    let mut guest = Guest::new(&cluster)?;
    // Each round adds data that would still fit if it did not shrink at all.
    let mut free = free_after_loss(&cluster)?;
    while free > 6 << 20 {
        for _ in 0..usize::try_from(free)? / PIECE {
            ensure!(guest.append()?, "the drives are full, although df has promised {free} bytes");
        }
        guest.client.flush()?;
        wait_for_ratio(&cluster, 1.75)?;
        cluster.wait_for_idle_drives()?;
        free = free_after_loss(&cluster)?;
    }

    // Without compression, the same data would not fit.
    cluster.ctl("volume set v compression=off")?;
    wait_until("df to withdraw its promise", 120, || Ok(free_after_loss(&cluster)? < -(100 << 20)))?;
    cluster.ctl("volume set v compression=on")?;
    wait_until("df to renew its promise", 300, || Ok(free_after_loss(&cluster)? >= 0))?;

    println!("{} MiB of data:\n{}", guest.mib(), cluster.ctl("df")?);
    // The hosts are of equal size, so each is the worst case. The idle guest keeps its credits meanwhile.
    cluster.kill("n4")?;
    cluster.wait_until_degraded("v", "n4")?;
    eventually(600, || cluster.wait("v", "healthy"))?;
    println!("{}", cluster.ctl("df")?);
    guest.check()?;
    guest.client.disconnect();
    cluster.verify("v")?;
    cluster.destroy()
}

#[test]
#[ignore = "restarts a cluster of its own"]
fn corrupted_compressed_pages_are_salvaged_and_repaired() -> Result<()> {
    let cluster = start(3, "256MiB")?;
    cluster.create_volume("v", "8MiB --set compression=on")?;
    let data = compressible_bytes(8 << 20, 1);
    let expected = nonzero_blocks(0, &data);
    fill(&cluster, "v", &data)?;
    // No plain block may remain, because only the corruption of packed pages is of interest.
    wait_for_ratio(&cluster, 1.75)?;
    cluster.wait_for_idle_drives()?;
    wait_until_idle(&cluster, "n1")?;
    cluster.kill("n1 n2 n3")?;
    DriveFile::open(&cluster, "n1")?.corrupt_data_pages(20)?;

    let alone = salvage(&cluster, "v", &["n1"])?;
    let lost = alone.ranges("lost")?;
    assert!(!alone.complete && !lost.is_empty(), "{}", alone.report);
    assert!(alone.blocks.len() > expected.len() * 3 / 4, "a bad page must spoil only its own blocks");
    for (offset, block) in &expected {
        match alone.blocks.get(offset) {
            Some(found) => assert!(found == block, "wrong data at {offset}"),
            None => assert!(lost.iter().any(|range| range.contains(offset)), "{offset} is not listed"),
        }
    }
    let together = salvage(&cluster, "v", &["n1", "n2", "n3"])?;
    assert!(together.complete && together.blocks == expected, "{}", together.report);

    cluster.start("n1 n2 n3")?;
    cluster.wait("v", "healthy")?;
    check(&cluster, "v", &data)?;
    let drives = cluster.json("drive list")?;
    let on_n1 = drives.list("drives")?.iter().find(|drive| drive["node"] == "n1");
    cluster.ctl(&format!("drive scrub {} --wait 120s", on_n1.context("n1 has no drive")?.string("id")?))?;
    let spoiled = (expected.len() - alone.blocks.len()) as u64;
    wait_until("the repair of all blocks", 120, || {
        Ok(cluster.node_metric("n1", "blockd_drive_bad_blocks_repaired_total")? >= spoiled
            && cluster.node_metric("n1", "blockd_drive_bad_blocks")? == 0)
    })?;
    println!("{spoiled} of {} blocks were spoiled and repaired", expected.len());
    wait_until_idle(&cluster, "n1")?;
    cluster.kill("all")?;
    assert!(salvage(&cluster, "v", &["n1"])?.blocks == expected, "the repaired drive lacks data");
    cluster.destroy()
}
