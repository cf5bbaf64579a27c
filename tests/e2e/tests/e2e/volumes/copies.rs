//! Work without all copies, and changes of their number. See `docs/internals/consistency.md#number-of-copies`.

use anyhow::{Result, ensure};
use e2e::{Host, Json, Run, eventually, wait_until};

#[test]
fn volumes_are_provisioned_while_one_of_three_nodes_is_down_and_heal_when_it_returns() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "8MiB")?;
    cluster.write("n1", "v", "v.log", 1, "--depth 2")?;
    cluster.wait("v", "detached")?;
    cluster.ctl("snapshot create v@a")?;
    cluster.ctl("snapshot export v@a a.stream")?;

    cluster.kill("n3")?;
    cluster.ctl("volume create early --size 8MiB")?;
    cluster.wait_until_degraded("v", "n3")?;
    cluster.ctl("volume create late --size 8MiB")?;
    cluster.ctl("volume clone v@a clone")?;
    cluster.ctl("volume rollback v@a")?;
    cluster.ctl("volume resize late --size 300MiB")?;
    cluster.ctl("snapshot import a.stream imported")?;

    cluster.start("n3")?;
    cluster.ctl("volume create refilling --size 8MiB")?;
    for volume in ["v", "early", "late", "clone", "imported", "refilling"] {
        cluster.wait(volume, "healthy")?;
    }
    cluster.verify("imported")?;
    for export in ["v", "clone", "imported@a"] {
        cluster.check("n3", export, "v.log")?;
    }
    cluster.destroy()
}

#[test]
fn two_nodes_continue_on_one_copy_and_the_stale_copy_does_not_serve() -> Result<()> {
    let cluster = Host::shared()?.cluster(2).start()?;
    cluster.create_volume("v", "8MiB --copies 2")?;
    let mut guest = cluster.start_load("n1", "v", "v.log", "--depth 1")?;
    cluster.kill("n2")?;
    guest.wait_for_writes(20)?;
    eventually(30, || {
        let status = cluster.command("status").outcome()?.text();
        ensure!(status.contains("VOLUME_SINGLE_COPY"), "{status}");
        Ok(())
    })?;
    guest.stop()?;
    cluster.wait("v", "detached")?;

    cluster.kill("n1")?;
    cluster.start("n2")?;
    wait_until("the volume to be unavailable", 30, || Ok(cluster.show("v")?["state"] == "unavailable"))?;
    cluster.start("n1")?;
    cluster.wait("v", "healthy")?;
    // This attach finds the other node down, and reads what the resync has copied.
    cluster.kill("n1")?;
    wait_until("n1 to be down", 30, || Ok(cluster.json("host show n1")?["up"] == false))?;
    cluster.check("n2", "v", "v.log")?;
    cluster.destroy()
}

#[test]
fn the_number_of_copies_changes_under_a_guest() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "8MiB --copies 1")?;
    let guest = cluster.start_load("n1", "v", "v.log", "--depth 1")?;
    cluster.ctl("volume set v copies=3")?;
    cluster.wait("v", "healthy")?;
    assert_eq!(cluster.show("v")?.uint("min_in_force")?, 2);
    cluster.refused("volume set v copies=2", "E1921")?;
    cluster.ctl("volume set v copies=2 min-in-sync=1 --yes")?;
    wait_until("the surplus copy to be removed", 60, || Ok(cluster.replicas("v")?.len() == 2))?;
    guest.stop()?;
    cluster.check("n1", "v", "v.log")?;
    cluster.destroy()
}
