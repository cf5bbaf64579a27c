//! A new cluster restores what version 0.2.0 wrote.
//!
//! `tests/fixtures/restorable/README.md` describes the files.

use super::{back_up, backup_ids, check_restore, read_uri};
use anyhow::{Result, ensure};
use e2e::{Cluster, Host, Json, Run, binaries};
use std::path::PathBuf;

fn fixture(name: &str) -> PathBuf {
    binaries::workspace_root().join("tests/fixtures/restorable/0.2.0").join(name)
}

/// Fails unless `export` has the contents that the volume or snapshot `original` had in the old cluster.
fn check_contents(cluster: &Cluster, export: &str, original: &str) -> Result<()> {
    let digest = grpc::pki::Fingerprint::of(&read_uri(&cluster.uri("n1", export))?);
    let line = format!("{digest}  {original}\n");
    ensure!(
        std::fs::read_to_string(fixture("SHA256SUMS"))?.contains(&line),
        "{export} differs from {original}"
    );
    Ok(())
}

#[test]
fn backups_and_archived_volumes_of_0_2_0_are_restored() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.ctl("dev up --backup")?;
    cluster.ctl("key generate")?;
    fixtures::unpack(&fixture("repository.tar.gz"), &cluster.path(""));
    let mut add = cluster.command("repository add nas");
    add.arg(cluster.path("repository")).arg("--key-file").arg(fixture("nas.key")).run()?;
    // The daily prune may come first, and must spare backups of which this cluster has no record.
    cluster.ctl("backup prune")?;

    for volume in ["plain", "secret", "cold", "cold-secret"] {
        cluster.ctl(&format!("backup restore {volume} --as {volume}"))?;
        check_contents(&cluster, volume, volume)?;
        assert_eq!(cluster.show(volume)?["key"].is_string(), volume.ends_with("secret"), "{volume}");

        let monday = format!("{volume}@monday");
        let older =
            if volume.starts_with("cold") { monday.clone() } else { backup_ids(&cluster, volume)?.remove(0) };
        cluster.ctl(&format!("backup restore {older} --as {volume}-monday"))?;
        check_contents(&cluster, &format!("{volume}-monday"), &monday)?;
    }
    assert_eq!(cluster.show("plain")?.string("labels/app")?, "shop");

    let continued = back_up(&cluster, "backup create plain --take-over --yes")?;
    check_restore(&cluster, &continued, &read_uri(&cluster.uri("n1", "plain"))?)?;

    cluster.ctl("repository upgrade nas --yes")?;
    cluster.ctl("backup restore secret --as upgraded")?;
    check_contents(&cluster, "upgraded", "secret")?;
    cluster.ctl("backup verify")?;
    cluster.destroy()
}

#[test]
fn exports_of_0_2_0_are_imported() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.ctl("key generate")?;
    for (volume, options) in [("plain", ""), ("secret", "--encrypt")] {
        for day in ["monday", "tuesday"] {
            let stream = fixture(&format!("{volume}-{day}.blkd"));
            cluster.command("snapshot import").arg(stream).arg(volume).words(options).run()?;
        }
        let monday = format!("{volume}@monday");
        check_contents(&cluster, &monday, &monday)?;
        check_contents(&cluster, &format!("{volume}@tuesday"), volume)?;
        check_contents(&cluster, volume, volume)?;
    }
    cluster.destroy()
}
