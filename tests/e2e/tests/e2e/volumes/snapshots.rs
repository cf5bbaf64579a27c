//! Snapshots keep their content, and deleting them frees exactly the expected space.
//!
//! See `docs/internals/consistency.md#snapshots`.

use crate::{BLOCK_SIZE, EXTENT_SIZE, MIB, REPLICAS, TestRng};
use anyhow::{Result, ensure};
use e2e::fio::Fio;
use e2e::{Cluster, Host, Run, eventually, prerequisites, qemu, wait_until};
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

const VOLUME_SIZE: u64 = 256 * MIB;
const BLOCK: u64 = BLOCK_SIZE as u64;
const BLOCKS_PER_EXTENT: u64 = EXTENT_SIZE / BLOCK;

/// Predicts how many blocks one replica holds once garbage collection and merging are done.
///
/// Snapshots are identified by the generation that they seal, which counts from 0.
#[derive(Default)]
struct SpaceModel {
    /// For each extent of the volume: the generations that wrote to it, each with a bit mask of the blocks.
    writes: Vec<Vec<(u64, u16)>>,
    head_generation: u64,
    snapshots: BTreeSet<u64>,
}

impl SpaceModel {
    fn write(&mut self, blocks: Range<u64>) {
        for block in blocks {
            let extent = usize::try_from(block / BLOCKS_PER_EXTENT).expect("the volume is small");
            let bit = 1 << (block % BLOCKS_PER_EXTENT);
            self.writes.resize(self.writes.len().max(extent + 1), Vec::new());
            match self.writes[extent].last_mut() {
                Some((generation, mask)) if *generation == self.head_generation => *mask |= bit,
                _ => self.writes[extent].push((self.head_generation, bit)),
            }
        }
    }

    fn create_snapshot(&mut self) {
        self.snapshots.insert(self.head_generation);
        self.head_generation += 1;
    }

    fn delete_snapshot(&mut self, generation: u64) {
        self.snapshots.remove(&generation);
    }

    fn stored_blocks(&self) -> u64 {
        self.writes.iter().map(|writes| self.stored_blocks_of(writes)).sum()
    }

    fn stored_blocks_of(&self, writes: &[(u64, u16)]) -> u64 {
        // All writes between two neighbouring snapshots are merged into one layer, and so are those after the newest.
        let mut layers = BTreeMap::<Option<&u64>, u16>::new();
        for &(generation, mask) in writes {
            *layers.entry(self.snapshots.range(generation..).next()).or_default() |= mask;
        }
        layers.values().map(|mask| u64::from(mask.count_ones())).sum()
    }
}

#[test]
fn space_model_counts_only_visible_blocks() {
    let mut model = SpaceModel::default();
    model.write(0..32);
    assert_eq!(model.stored_blocks(), 32);
    model.create_snapshot();
    model.write(3..4);
    assert_eq!(model.stored_blocks(), 33, "one block on top of a full extent");
    model.create_snapshot();
    model.write(3..4);
    assert_eq!(model.stored_blocks(), 34);
    model.delete_snapshot(1);
    assert_eq!(model.stored_blocks(), 33, "the head hides the middle version");
    model.write(0..16);
    assert_eq!(model.stored_blocks(), 48);
    model.delete_snapshot(0);
    assert_eq!(model.stored_blocks(), 32, "only the head's data is left");
    for block in 19..22 {
        model.create_snapshot();
        model.write(block..block + 1);
    }
    assert_eq!(model.stored_blocks(), 35);
    model.delete_snapshot(3);
    assert_eq!(model.stored_blocks(), 35, "merging different blocks frees nothing");
    model.delete_snapshot(2);
    model.delete_snapshot(4);
    assert_eq!(model.stored_blocks(), 32, "the head has absorbed the sealed layers");
}

fn start_cluster(settings: &[&str]) -> Result<Cluster> {
    let host = Host::optimized()?;
    prerequisites::require(&["fio", "qemu-img", "qemu-io"])?;
    let builder = host.cluster(7).drive_size("2GiB");
    let cluster = settings.iter().fold(builder, |builder, setting| builder.set(setting)).start()?;
    cluster.create_volume("v", "256MiB")?;
    Ok(cluster)
}

/// Starts a guest that writes at random, from `offset` to the end of the volume, until it is stopped.
///
/// Its rate is limited, because it would otherwise take most of a small machine's CPU time from the test itself.
fn start_writer(cluster: &Cluster, offset: u64) -> Result<Fio> {
    let options =
        "--rw=randwrite --bs=4k --iodepth=16 --rate_iops=1000 --time_based --runtime=3600 --randrepeat=0";
    cluster.fio("n1", "v", &format!("{options} --offset={offset} --size={}", VOLUME_SIZE - offset))
}

/// Overwrites the volume from `offset` to its end.
fn fill(cluster: &Cluster, model: &mut SpaceModel, offset: u64, pattern: u8) -> Result<()> {
    let starts = (offset..VOLUME_SIZE).step_by(32 << 20);
    let writes: Vec<String> = starts.map(|start| format!("write -P {pattern} {start} 32M")).collect();
    model.write(offset / BLOCK..VOLUME_SIZE / BLOCK);
    qemu::io(&cluster.uri("n1", "v"), &writes)
}

/// The test's own writes go to the lower half of the volume. A guest writes to the upper half during the
/// deletions.
#[test]
#[ignore = "takes several minutes"]
fn deleting_a_thousand_snapshots_under_load_frees_the_predicted_space() -> Result<()> {
    const HALF: u64 = VOLUME_SIZE / 2;
    let cluster = start_cluster(&[])?;
    let mut model = SpaceModel::default();
    let mut rng = TestRng::seed_from_u64(7);
    let used_before = cluster.used_bytes()?;
    let wait_for_predicted_space = |model: &SpaceModel| {
        let expected = model.stored_blocks() * REPLICAS;
        eventually(60, || {
            let used = cluster.used_bytes()?.saturating_sub(used_before) / BLOCK;
            ensure!(used == expected, "{used} blocks are in use, expected {expected}");
            Ok(())
        })
    };

    fill(&cluster, &mut model, 0, 1)?;
    for generation in 0..1000 {
        let mut writes = Vec::new();
        for _ in 0..8 {
            let blocks = rng.random_range(1..=24);
            let first = rng.random_range(0..HALF / BLOCK - blocks);
            writes.push(format!("write -P {} {} {}", generation % 250 + 2, first * BLOCK, blocks * BLOCK));
            model.write(first..first + blocks);
        }
        qemu::io(&cluster.uri("n1", "v"), &writes)?;
        cluster.ctl(&format!("snapshot create v@s{generation}"))?;
        model.create_snapshot();
    }
    wait_for_predicted_space(&model)?;

    let mut remaining = Vec::from_iter(model.snapshots.iter().copied());
    for count_to_keep in [500, 0] {
        let writer = start_writer(&cluster, HALF)?;
        while remaining.len() > count_to_keep {
            let generation = remaining.swap_remove(rng.random_range(0..remaining.len()));
            cluster.ctl(&format!("snapshot delete v@s{generation} --yes"))?;
            model.delete_snapshot(generation);
        }
        writer.stop()?;
        // The model does not know which blocks the guest wrote, so overwrite them all.
        fill(&cluster, &mut model, HALF, 9)?;
        wait_for_predicted_space(&model)?;
    }
    cluster.verify("v")?;
    cluster.destroy()
}

#[test]
#[ignore = "takes a minute"]
fn snapshot_stays_equal_to_a_copy_through_writes_and_a_rebuild() -> Result<()> {
    let cluster = start_cluster(&["down_out=10s"])?;
    cluster
        .fio("n1", "v", "--rw=randwrite --bs=4k --iodepth=16 --size=256m --time_based --runtime=5")?
        .finish()?;
    let copy = cluster.path("copy.raw").display().to_string();
    cluster
        .program("qemu-img")
        .words("convert -f raw -O raw")
        .args([&cluster.uri("n1", "v"), &copy])
        .run()?;
    cluster.ctl("snapshot create v@s")?;
    let assert_equal_on = |node: &str| -> Result<()> {
        assert!(qemu::images_equal(&copy, &cluster.uri(node, "v@s"))?, "the snapshot differs on {node}");
        Ok(())
    };

    let writer = start_writer(&cluster, 0)?;
    ["n1", "n3", "n6"].into_iter().try_for_each(assert_equal_on)?;
    let victim = cluster.remote_replica("v")?;
    cluster.kill(&victim)?;
    wait_until("metad to notice the failure", 30, || Ok(cluster.show("v")?["state"] != "healthy"))?;
    cluster.wait("v", "healthy")?;
    cluster.nodes().iter().filter(|node| **node != victim).try_for_each(|node| assert_equal_on(node))?;
    writer.stop()?;

    cluster.start(&victim)?;
    cluster.wait("v", "healthy")?;
    assert_equal_on(&victim)?;
    assert!(!qemu::images_equal(&copy, &cluster.uri("n1", "v"))?, "the volume itself was not rewritten");
    cluster.verify("v")?;
    cluster.destroy()
}
