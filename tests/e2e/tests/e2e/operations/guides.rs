//! The commands of the main guides work in the order in which they appear, and print what the guides show.

use anyhow::Result;
use e2e::{Cluster, Host, guide, prerequisites};

/// Stands in for the alias of the quick start.
const ALIAS: &str = r#"blockctl() { [ "$1" = --dir ] || set -- --dir "$CLUSTER" "$@"; "$BLOCKCTL" "$@"; }"#;

fn follow(cluster: &Cluster, path: &str) -> Result<()> {
    prerequisites::require(&["bwrap", "qemu-io", "qemu-img"])?;
    std::fs::create_dir_all(cluster.path("mnt/nas"))?;
    for mut step in guide::steps(path)? {
        step.replace("/mnt/", cluster.path("mnt/"));
        step.replace("/tmp/c1", cluster.dir());
        step.replace("/run/blockd/", cluster.dir().join("n1/"));
        step.replace("/run/blockd-backup/", cluster.dir().join("b1/"));
        let mut shell = cluster.program("bash");
        shell.env("BLOCKCTL", cluster.host().bin_dir().join("blockctl")).env("CLUSTER", cluster.dir());
        step.check(shell.args(["-o", "pipefail", "-ec", &format!("{ALIAS}\n{}", step.command)]))?;
    }
    Ok(())
}

fn follow_on_an_empty_cluster(path: &str) -> Result<()> {
    let cluster = Host::optimized()?.cluster(3).drive_size("2GiB").set("trash=24h").start()?;
    cluster.ctl("dev up --backup")?;
    follow(&cluster, path)?;
    cluster.destroy()
}

#[test]
#[ignore = "runs a whole guide"]
fn the_quick_start_works_as_written() -> Result<()> {
    // The guide creates and deletes a cluster. It does so in the directory of this one, which cleans up after a
    // failure, and which must exist again at the end.
    let cluster = Host::optimized()?.cluster(1).start()?;
    cluster.ctl("dev down --wipe --yes")?;
    follow(&cluster, "docs/guides/quick-start.md")?;
    assert!(!cluster.dir().exists(), "the guide leaves its cluster behind");
    cluster.ctl("dev up --hosts 1 --drive-size 512MiB")?;
    cluster.destroy()
}

#[test]
#[ignore = "runs a whole guide"]
fn the_guide_to_volumes_works_as_written() -> Result<()> {
    follow_on_an_empty_cluster("docs/guides/volumes.md")
}

#[test]
#[ignore = "runs a whole guide"]
fn the_guide_to_snapshots_works_as_written() -> Result<()> {
    follow_on_an_empty_cluster("docs/guides/snapshots.md")
}

#[test]
#[ignore = "runs a whole guide"]
fn the_guide_to_backups_works_as_written() -> Result<()> {
    follow_on_an_empty_cluster("docs/guides/backups.md")
}
