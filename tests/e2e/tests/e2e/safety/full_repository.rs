//! Freeing space in a repository needs no space.

use crate::{MIB, TestRng};
use anyhow::{Result, ensure};
use client::nbd_client::{Client, Settings};
use e2e::{Host, Json, Run, namespaces, prerequisites};
use rand::{Rng, SeedableRng};
use std::process::Command;

#[test]
#[ignore = "needs user namespaces"]
fn backups_are_deleted_and_pruned_on_a_full_file_system() -> Result<()> {
    let host = Host::shared()?;
    prerequisites::require(&["unshare", "mount"])?;
    if !namespaces::is_inside() {
        return namespaces::rerun_test(&host, Command::new("unshare").arg("-Urm"));
    }
    let cluster = host.cluster(1).start()?;
    cluster.ctl("dev up --backup")?;
    std::fs::create_dir(cluster.path("nas"))?;
    cluster.program("mount").words("-t tmpfs -o size=10m none nas").run()?;
    cluster.ctl(&format!("repository add nas {}", cluster.path("nas/r").display()))?;
    cluster.create_volume("v", "4MiB")?;
    let back_up = |seed: u64| -> Result<String> {
        let mut data = vec![0; 4 << 20];
        TestRng::seed_from_u64(seed).fill_bytes(&mut data);
        let mut client = Client::connect(&cluster.uri("n1", "v").parse()?, Settings::default())?;
        client.write(0, &data)?;
        client.flush()?;
        client.disconnect();
        Ok(cluster.json("backup create v")?.string("backups/0/id")?.to_owned())
    };
    let old = [back_up(1)?, back_up(2)?];
    ensure!(back_up(3).is_err_and(|error| format!("{error:#}").contains("is full")));

    let fill = |name: &str| std::fs::write(cluster.path(name), vec![1; 10 << 20]).is_err();
    for id in &old {
        ensure!(fill(&format!("nas/{id}")));
        cluster.ctl(&format!("backup delete {id} --yes"))?;
    }
    ensure!(fill("nas/rest"));
    ensure!(cluster.json("backup prune")?.uint("freed_bytes")? >= 8 * MIB);
    back_up(4)?;
    cluster.ctl("backup verify")?;
    cluster.program("umount").words("--lazy nas").run()?;
    cluster.destroy()
}
