//! Deleted volumes are retained in the trash, from where they can be restored until they expire.

use crate::write_and_detach;
use anyhow::Result;
use e2e::{Host, Json, wait_until};

#[test]
fn deleted_volume_can_be_restored_until_it_expires() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).set("trash=20s").start()?;
    cluster.create_volume("v", "64MiB")?;
    let used_before = cluster.used_bytes()?;
    write_and_detach(&cluster, "n1", "v", "v.log")?;
    cluster.ctl("snapshot create v@a")?;
    cluster.refused("volume delete v --yes", "E1407")?;
    cluster.json("volume delete v --with-snapshots --yes")?.uint("retained_until_ms")?;

    // The name is free at once, so restoring may need another one.
    cluster.ctl("volume create v --size 64MiB")?;
    cluster.refused("volume undelete v", "E1504")?;
    cluster.ctl("volume undelete v --as restored")?;
    cluster.check("n2", "restored", "v.log")?;
    cluster.check("n3", "restored@a", "v.log")?;
    cluster.wait("restored", "detached")?;

    // Deleting, purging and expiry do not wait for a node that is down. It frees its space when it returns.
    cluster.kill("n3")?;
    cluster.ctl("volume delete v --with-snapshots --yes")?;
    cluster.ctl("volume delete restored --with-snapshots --yes")?;
    cluster.ctl("volume purge v --yes")?;
    let trash = || cluster.json("volume list --trash")?.strings("volumes", "name");
    assert_eq!(trash()?, ["restored"]);
    wait_until("the trash to be emptied", 60, || Ok(trash()?.is_empty()))?;
    cluster.start("n3")?;
    wait_until("the space to be freed", 60, || Ok(cluster.used_bytes()? <= used_before))?;
    cluster.destroy()
}
