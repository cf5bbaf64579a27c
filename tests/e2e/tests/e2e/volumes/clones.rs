//! Clones and rollbacks: their content, their space, and when they are refused.
//!
//! See `docs/internals/consistency.md#clones`.

use crate::MIB;
use anyhow::{Context, Result};
use e2e::{Cluster, Host, Json, prerequisites, qemu, settled};

/// The log of the writes that the snapshot `template@a` contains.
const TEMPLATE_LOG: &str = "template.log";

/// Starts a cluster with a volume `template` that holds data, and its snapshot `template@a`.
fn cluster_with_template(host: &Host) -> Result<Cluster> {
    let cluster = host.cluster(3).drive_size("1GiB").start()?;
    cluster.create_volume("template", "64MiB")?;
    cluster.write("n1", "template", TEMPLATE_LOG, 2, "--span 32MiB")?;
    cluster.ctl("snapshot create template@a")?;
    Ok(cluster)
}

/// Compares two exports byte for byte, through different nodes.
fn assert_equality(cluster: &Cluster, first: &str, second: &str, expected: bool) -> Result<()> {
    if prerequisites::available(&["qemu-img"])? {
        let equal = qemu::images_equal(&cluster.uri("n1", first), &cluster.uri("n2", second))?;
        assert_eq!(equal, expected, "equality of {first} and {second}");
    }
    Ok(())
}

fn used_bytes(cluster: &Cluster) -> Result<u64> {
    settled(|| cluster.used_bytes())
}

#[test]
fn clones_share_their_parents_data_until_they_are_written() -> Result<()> {
    check_copy_on_write(cluster_with_template(&Host::shared()?)?)
}

#[test]
#[ignore = "takes about a minute"]
fn a_hundred_clones_take_no_space() -> Result<()> {
    create_a_hundred_clones(cluster_with_template(&Host::shared()?)?)
}

#[test]
#[ignore = "needs optimized binaries"]
fn clones_take_no_space_with_release_binaries() -> Result<()> {
    let host = Host::optimized()?;
    check_copy_on_write(cluster_with_template(&host)?)?;
    create_a_hundred_clones(cluster_with_template(&host)?)
}

fn check_copy_on_write(cluster: Cluster) -> Result<()> {
    let used_before = used_bytes(&cluster)?;
    cluster.ctl("volume clone template@a of-snapshot")?;
    cluster.ctl("volume clone template of-volume")?;
    cluster.ctl("volume clone template@a larger --size 96MiB")?;
    for clone in ["of-snapshot", "of-volume", "larger"] {
        cluster.check("n2", clone, TEMPLATE_LOG)?;
        assert_equality(&cluster, "template@a", clone, true)?;
    }
    let larger = cluster.show("larger")?;
    assert_eq!((larger.uint("size_bytes")?, larger.string("parent/name")?), (96 * MIB, "template"));
    assert_eq!(larger.string("parent/snapshot")?, "a");
    assert!(used_bytes(&cluster)? <= used_before, "unwritten clones take space");
    cluster.refused("volume clone template@a smaller --size 32MiB", "E1501")?.mentions(&["template@a"])?;
    cluster.refused("volume clone template@missing orphan", "E1007")?;

    cluster.write("n3", "of-snapshot", "clone.log", 1, "--span 32MiB")?;
    cluster.check("n2", "of-snapshot", "clone.log")?;
    cluster.check("n1", "template", TEMPLATE_LOG)?;
    cluster.check("n3", "template@a", TEMPLATE_LOG)?;
    assert_equality(&cluster, "template@a", "of-snapshot", false)?;
    assert_equality(&cluster, "template@a", "of-volume", true)?;
    assert!(used_bytes(&cluster)? > used_before, "writes to a clone take no space");
    cluster.destroy()
}

fn create_a_hundred_clones(cluster: Cluster) -> Result<()> {
    let used_before = used_bytes(&cluster)?;
    let clones: Vec<String> = (0..100).map(|number| format!("clone{number}")).collect();
    // With `--no-wait`, each clone is requested while the replicas of earlier ones are still being created.
    for clone in &clones {
        cluster.ctl(&format!("volume clone template@a {clone} --no-wait"))?;
    }
    clones.iter().try_for_each(|clone| cluster.wait(clone, "ready"))?;
    assert!(used_bytes(&cluster)? <= used_before, "unwritten clones take space");
    cluster.check("n3", "clone99", TEMPLATE_LOG)?;
    for clone in &clones {
        cluster.ctl(&format!("volume delete {clone} --force=test --yes"))?;
    }
    cluster.destroy()
}

#[test]
fn chain_of_clones_protects_its_parents_and_survives_a_node_failure() -> Result<()> {
    let cluster = cluster_with_template(&Host::shared()?)?;
    cluster.ctl("volume clone template@a level1")?;
    cluster.ctl("volume clone template@a sibling --size 96MiB")?;
    cluster.write("n3", "level1", "level1.log", 1, "--span 32MiB")?;
    cluster.ctl("snapshot create level1@x")?;
    cluster.ctl("volume clone level1@x level2")?;
    cluster.ctl("volume clone level2 level3")?;
    for export in ["level2", "level3", "level1@x"] {
        cluster.check("n1", export, "level1.log")?;
        assert_equality(&cluster, "level1", export, true)?;
    }

    // While a volume is attached, its deletion is refused for that reason instead.
    cluster.wait("level2", "detached")?;
    cluster.wait("template", "detached")?;
    for delete in ["snapshot delete template@a --yes", "volume delete template --with-snapshots --yes"] {
        cluster.refused(delete, "E1408")?.mentions(&["level1", "sibling"])?;
    }
    cluster.refused("volume delete level2 --yes", "E1408")?.mentions(&["level3"])?;
    for clone in ["level3", "level2"] {
        cluster.wait(clone, "detached")?;
        cluster.ctl(&format!("volume delete {clone} --yes"))?;
    }

    cluster.ctl("volume clone level1@x level2")?;
    let victim = cluster.remote_replica("level1")?;
    cluster.kill(&victim)?;
    cluster.check("n1", "level2", "level1.log")?;
    cluster.start(&victim)?;
    cluster.wait("level2", "healthy")?;
    cluster.verify("level2")?;
    cluster.destroy()
}

#[test]
fn rollback_needs_a_detached_volume_and_keeps_a_safety_snapshot() -> Result<()> {
    let cluster = cluster_with_template(&Host::shared()?)?;
    cluster.ctl("volume clone template bystander")?;
    let guest = cluster.start_load("n1", "template", "later.log", "--span 32MiB")?;
    cluster.wait("template", "attached")?;
    cluster.refused("volume rollback template@a", "E1203")?.mentions(&["n1"])?;
    guest.stop()?;
    cluster.wait("template", "detached")?;

    cluster.ctl("snapshot create template@later")?;
    cluster.ctl("volume rollback template@a")?;
    cluster.check("n2", "template", TEMPLATE_LOG)?;
    assert_equality(&cluster, "template@a", "template", true)?;
    cluster.check("n3", "template@later", "later.log")?;
    let snapshots = cluster.snapshots("template")?;
    let safety = snapshots.iter().find(|name| name.starts_with("template@before-rollback-"));
    cluster.check(
        "n1",
        safety.with_context(|| format!("no safety snapshot in {snapshots:?}"))?,
        "later.log",
    )?;

    // Snapshots that are newer than the rollback's target remain valid targets.
    cluster.wait("template", "detached")?;
    cluster.ctl("volume rollback template@later --no-safety-snapshot --yes")?;
    cluster.check("n1", "template", "later.log")?;
    cluster.check("n1", "bystander", TEMPLATE_LOG)?;
    cluster.destroy()
}
