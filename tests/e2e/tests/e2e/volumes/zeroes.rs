//! Discards after a rollback free their space, and a volume without its hidden layers can still be salvaged.

use crate::{EXTENT_SIZE, MIB, REPLICAS};
use anyhow::Result;
use e2e::{Host, Run, prerequisites, qemu, wait_until};

#[test]
fn a_hidden_layer_is_freed_and_salvage_does_not_miss_it() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "16MiB")?;
    let uri = cluster.uri("n1", "v");
    qemu::io(&uri, &["write -P 1 0 4M"])?;
    cluster.ctl("snapshot create v@a")?;
    cluster.wait("v", "detached")?;
    cluster.ctl("volume rollback v@a --no-safety-snapshot --yes")?;
    cluster.wait("v", "ready")?;
    qemu::io(&uri, &["discard 64k 4M"])?;
    cluster.ctl("snapshot delete v@a --yes")?;
    wait_until("the layer to be freed", 120, || Ok(cluster.used_bytes()? == REPLICAS * EXTENT_SIZE))?;

    cluster.kill("all")?;
    let drives: Vec<String> =
        cluster.nodes().iter().map(|n| cluster.drive_path(n).display().to_string()).collect();
    // The command fails if it misses a parent.
    cluster.command("recovery salvage v v.raw").arg(format!("--drives={}", drives.join(","))).run()?;
    let mut expected = vec![1; usize::try_from(EXTENT_SIZE)?];
    expected.resize(usize::try_from(16 * MIB)?, 0);
    assert!(std::fs::read(cluster.path("v.raw"))? == expected);
    cluster.destroy()
}
