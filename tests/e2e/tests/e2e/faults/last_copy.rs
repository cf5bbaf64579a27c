//! `recovery accept-stale` after all in-sync replicas of a volume are lost.

use anyhow::Result;
use e2e::{Host, Json, eventually, prerequisites, qemu};

#[test]
fn stale_replica_is_accepted_on_confirmation_and_the_dead_nodes_are_removed() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "16MiB")?;
    qemu::io(&cluster.uri("n1", "v"), &["write -P 1 0 8k"])?;
    cluster.ctl("snapshot create v@before")?;
    cluster.wait("v", "healthy")?;
    cluster.kill("n3")?;
    eventually(60, || qemu::io(&cluster.uri("n1", "v"), &["write -P 2 0 4k"]))?;
    cluster.ctl("snapshot create v@after")?;
    cluster.refused("recovery accept-stale v --yes", "E1260")?;
    cluster.kill("n1 n2")?;
    cluster.start("n3")?;

    let plan = eventually(60, || cluster.json("recovery accept-stale v --dry-run"))?;
    assert_eq!(plan.strings("ranges", "node")?, ["n3"]);
    plan.uint("ranges/0/stale_since_ms")?;
    eventually(60, || cluster.refused("recovery accept-stale v", "E1921"))?
        .mentions(&["STALE SINCE", "v@after"])?;
    cluster.refused("host remove n1 --yes", "E1101")?.mentions(&["accept-stale"])?;
    eventually(60, || cluster.ctl("recovery accept-stale v --yes --reason fire"))?;

    for export in ["v", "v@before", "v@after.incomplete"] {
        eventually(60, || qemu::io_read_only(&cluster.uri("n3", export), &["read -P 1 0 8k"]))?;
    }
    assert!(cluster.ctl("events")?.contains("Accepted stale copies for 1 chunk of volume v"));
    cluster.ctl("host remove n1 --yes")?;
    cluster.ctl("host remove n2 --yes")?;
    cluster.destroy()
}
