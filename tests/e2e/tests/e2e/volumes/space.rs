//! `blockctl volume show --space` is exact to the extent through writes, snapshots, a clone, a rollback and the loss
//! of a node.

use crate::{EXTENT_SIZE, REPLICAS};
use anyhow::{Result, ensure};
use e2e::{Cluster, Host, Json, Run, wait_until};
use serde_json::Value;

/// The space of one replica of a volume, in extents.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Space {
    /// Visible in the head.
    referenced: u64,
    /// Visible in the head and in no snapshot.
    exclusive: u64,
    /// Allocated, not counting garbage that awaits collection.
    used: u64,
    snapshots: Vec<SnapshotSpace>,
}

/// A snapshot's name, and its referenced extents, exclusive extents and the extents that deleting it frees.
type SnapshotSpace = (String, [u64; 3]);

impl Space {
    fn new(referenced: u64, exclusive: u64, used: u64) -> Space {
        Space { referenced, exclusive, used, snapshots: Vec::new() }
    }

    fn snapshot(mut self, name: &str, referenced: u64, exclusive: u64, frees: u64) -> Space {
        self.snapshots.push((name.into(), [referenced, exclusive, frees]));
        self
    }

    /// Queries a volume's space, and checks that the total of all replicas agrees with it.
    fn of(cluster: &Cluster, volume: &str) -> Result<Space> {
        let json = cluster.json(&format!("volume show --space {volume}"))?;
        let used = |all, to_free| anyhow::Ok(extents(&json, all)? - extents(&json, to_free)?);
        let mut space = Space::new(
            extents(&json, "referenced_bytes")?,
            extents(&json, "exclusive_bytes")?,
            used("used_bytes", "to_free_bytes")?,
        );
        for snapshot in json.list("snapshots")? {
            let [referenced, exclusive, frees] =
                ["referenced_bytes", "exclusive_bytes", "frees_bytes"].map(|key| extents(snapshot, key));
            space = space.snapshot(
                &format!("{volume}@{}", snapshot.string("snapshot")?),
                referenced?,
                exclusive?,
                frees?,
            );
        }
        assert_eq!(json["missing_replicas"], 0, "{json}");
        assert_eq!(used("raw_used_bytes", "raw_to_free_bytes")?, space.used * REPLICAS, "{json}");
        Ok(space)
    }
}

/// Converts the byte count at `path` to extents.
fn extents(json: &Value, path: &str) -> Result<u64> {
    let bytes = json.uint(path)?;
    ensure!(bytes % EXTENT_SIZE == 0, "`{path}` is not a multiple of the extent size in {json}");
    Ok(bytes / EXTENT_SIZE)
}

/// Overwrites the first `count` extents. The writes are random, so it takes many to reach every block.
fn overwrite(cluster: &Cluster, volume: &str, count: u64) -> Result<()> {
    let span = count * EXTENT_SIZE;
    let mut written = 0;
    wait_until("every block to be overwritten", 60, || {
        written += cluster.write("n1", volume, "space.log", 1, &format!("--span {span}"))?.bytes;
        Ok(written >= 20 * span)
    })
}

fn wait_for_garbage_collection(cluster: &Cluster) -> Result<()> {
    wait_until("garbage collection", 60, || {
        Ok(cluster.json("volume show --space v")?.uint("to_free_bytes")? == 0)
    })
}

#[test]
fn space_accounting_is_exact() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    let space = || Space::of(&cluster, "v");
    cluster.create_volume("v", "64MiB")?;
    assert_eq!(space()?, Space::new(0, 0, 0));
    overwrite(&cluster, "v", 16)?;
    assert_eq!(space()?, Space::new(16, 16, 16));

    cluster.ctl("snapshot create v@a")?;
    assert_eq!(space()?, Space::new(16, 0, 16).snapshot("v@a", 16, 0, 0));
    overwrite(&cluster, "v", 8)?;
    let one_snapshot = Space::new(16, 8, 24).snapshot("v@a", 16, 8, 8);
    assert_eq!(space()?, one_snapshot);
    cluster.ctl("snapshot create v@b")?;
    overwrite(&cluster, "v", 4)?;
    assert_eq!(space()?, Space::new(16, 4, 28).snapshot("v@a", 16, 8, 8).snapshot("v@b", 16, 4, 4));
    check_snapshot_commands(&cluster)?;

    // The figures are right both before and after the drives have freed the extents.
    cluster.ctl("snapshot delete v@b --yes")?;
    assert_eq!(space()?, one_snapshot);
    wait_for_garbage_collection(&cluster)?;
    assert_eq!(space()?, one_snapshot);

    // Data that a clone inherits counts for the parent, and deleting the snapshot would not free it.
    cluster.ctl("volume clone v@a clone")?;
    assert_eq!(space()?, Space::new(16, 8, 24).snapshot("v@a", 16, 8, 0));
    overwrite(&cluster, "clone", 4)?;
    assert_eq!(Space::of(&cluster, "clone")?, Space::new(4, 4, 4));
    cluster.wait("clone", "detached")?;
    cluster.ctl("volume delete clone --now --yes")?;
    assert_eq!(space()?, one_snapshot);

    // After a rollback the head is an empty branch that inherits from the snapshot, like a clone.
    cluster.wait("v", "detached")?;
    cluster.ctl("volume rollback v@a --no-safety-snapshot --yes")?;
    cluster.wait("v", "ready")?;
    assert_eq!(space()?, Space::new(0, 0, 16).snapshot("v@a", 16, 16, 0));
    overwrite(&cluster, "v", 4)?;
    let rolled_back = Space::new(4, 4, 20).snapshot("v@a", 16, 16, 0);
    assert_eq!(space()?, rolled_back);
    wait_for_garbage_collection(&cluster)?;

    check_with_a_node_down(&cluster, rolled_back.used)?;
    assert_eq!(space()?, rolled_back);
    cluster.destroy()
}

/// `snapshot list` and `snapshot show` agree, and compute the space only if asked to.
fn check_snapshot_commands(cluster: &Cluster) -> Result<()> {
    let listed = &cluster.json("snapshot list v --space")?["snapshots"][1];
    assert_eq!(listed["name"], "v@b");
    assert_eq!(listed["space"], cluster.json("snapshot show v@b --space")?["space"]);
    assert_eq!(extents(listed, "space/frees_bytes")?, 4);
    assert_eq!(cluster.json("snapshot list v")?["snapshots"][1].get("space"), None);
    Ok(())
}

/// The replicas of a dead node are reported as missing, but the space of one replica is still known.
fn check_with_a_node_down(cluster: &Cluster, used: u64) -> Result<()> {
    cluster.wait("v", "detached")?;
    cluster.kill("n3")?;
    let query = || cluster.command("--format json volume show --space v").outcome();
    let outcome = query()?;
    let json = outcome.json()?;
    assert!(!outcome.status.success(), "{outcome}");
    assert!(json.uint("missing_replicas")? > 0, "{json}");

    // Once n3 is marked down, metad asks the other nodes instead.
    cluster.wait_until_degraded("v", "n3")?;
    let json = query()?.json()?;
    assert_eq!(json.uint("missing_chunks")?, 0, "{json}");
    assert_eq!((extents(&json, "used_bytes")?, extents(&json, "raw_used_bytes")?), (used, 2 * used));
    cluster.start("n3")?;
    cluster.wait("v", "healthy")
}
