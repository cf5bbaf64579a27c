//! Encrypted volumes survive the loss of all metads, given an export of their keys.

use super::{Contents, ensure_locked, key_file, wait_for_check};
use crate::faults::metadata_loss::{enroll_nodes, replace_all_metads};
use anyhow::Result;
use e2e::{Cluster, Host, Json, Run, eventually};

#[test]
fn encrypted_volumes_are_recovered_and_salvaged_only_with_their_keys() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).drive_size("256MiB").start()?;
    cluster.ctl("key generate")?;
    cluster.ctl("volume create v --size 2MiB --encrypt")?;
    let mut volume = Contents::new();
    volume.write_marker(&cluster, "v", 0)?;
    cluster.ctl("snapshot create v@s")?;
    cluster.ctl("volume clone v@s clone")?;
    let mut clone = volume.clone();
    clone.write_marker(&cluster, "clone", 5 * 512)?;
    cluster.ctl("key export keys.json")?;
    let id = cluster.json("status")?.string("cluster")?.to_owned();
    let recovery = format!("recovery rebuild-metadata --cluster {id}");
    let check = || volume.check(&cluster, "n1", "v").and_then(|()| clone.check(&cluster, "n1", "clone"));

    recover(&cluster, &recovery)?;
    assert!(wait_for_check(&cluster, "KEY_MISSING")?.contains("clone, v"));
    ensure_locked(&cluster, "n1", "v", "blockctl key import")?;
    assert_eq!(cluster.json("key import keys.json")?["added"], 2);
    check()?;

    cluster.refused(&format!("{recovery} --yes --keys {}", key_file(&cluster).display()), "E2802")?;
    recover(&cluster, &format!("{recovery} --offline --keys keys.json"))?;
    check()?;

    cluster.kill("all")?;
    let salvage = format!("recovery salvage clone clone.raw --drives {}", cluster.drive_path("n1").display());
    cluster.command(&salvage).outcome()?.error_code("E1946")?.mentions(&["is encrypted", "--keys"])?;
    assert!(!cluster.path("clone.raw").exists());
    cluster.ctl(&format!("{salvage} --keys keys.json"))?;
    assert!(std::fs::read(cluster.path("clone.raw"))? == clone.0, "the image differs from the clone");
    cluster.destroy()
}

/// Kills the node too, so that it keeps no key in memory.
fn recover(cluster: &Cluster, command: &str) -> Result<()> {
    replace_all_metads(cluster, "all", command)?;
    enroll_nodes(cluster)?;
    cluster.start("all")?;
    ["v", "clone"].into_iter().try_for_each(|volume| eventually(60, || cluster.wait(volume, "healthy")))
}
