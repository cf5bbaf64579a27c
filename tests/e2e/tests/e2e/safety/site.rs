//! A cluster with backup daemons and a repository, and the faults that tests inject into it.

use anyhow::{Context, Result, ensure};
use client::nbd_client::{Client, Settings};
use e2e::{Cluster, Host, Json, Run, eventually, prerequisites};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

/// Starts a cluster whose repository `r` is the directory `repo`, and is also its cold tier.
pub fn start(nodes: u32) -> Result<Cluster> {
    let cluster = Host::shared()?.cluster(nodes).drive_size("256MiB").set("trash=1d").start()?;
    cluster.ctl("dev up --backup")?;
    let added = cluster.json(&format!("repository add r {}", cluster.path("repo").display()))?;
    std::fs::write(cluster.path("key"), added.string("key")?)?;
    cluster.ctl("tier set cold --repository r")?;
    Ok(cluster)
}

/// Starts a cluster of one node that uses the repository of `first`.
pub fn start_second(first: &Cluster) -> Result<Cluster> {
    let cluster = first.host().cluster(1).drive_size("256MiB").set("trash=1d").start()?;
    cluster.ctl("dev up --backup")?;
    let url = first.path("repo");
    let key = first.path("key");
    cluster.ctl(&format!("repository add r {} --key-file {}", url.display(), key.display()))?;
    Ok(cluster)
}

pub fn open(cluster: &Cluster, export: &str) -> Result<Client> {
    eventually(30, || Ok(Client::connect(&cluster.uri("n1", export).parse()?, Settings::default())?))
        .with_context(|| format!("cannot open {export}"))
}

/// Writes `data` to the start of a volume, and detaches it.
pub fn fill(cluster: &Cluster, volume: &str, data: &[u8]) -> Result<()> {
    let mut client = open(cluster, volume)?;
    client.write(0, data)?;
    client.flush()?;
    client.disconnect();
    cluster.wait(volume, "detached")
}

/// Fails unless the client's export has exactly these contents.
pub fn compare(client: &mut Client, expected: &[u8]) -> Result<()> {
    let found = client.read(0, client.size().try_into()?)?;
    ensure!(found.len() == expected.len(), "it has {} bytes instead of {}", found.len(), expected.len());
    let differs = found.chunks(4096).zip(expected.chunks(4096)).position(|(a, b)| a != b);
    differs.map_or(Ok(()), |block| Err(anyhow::anyhow!("block {block} differs")))
}

/// Fails unless a volume or a snapshot has exactly these contents.
pub fn check(cluster: &Cluster, export: &str, expected: &[u8]) -> Result<()> {
    let mut client = open(cluster, export)?;
    compare(&mut client, expected).with_context(|| format!("{export} is wrong"))?;
    client.disconnect();
    if export.contains('@') { Ok(()) } else { cluster.wait(export, "detached") }
}

/// Starts a job, and returns its ID.
pub fn submit(cluster: &Cluster, command: &str) -> Result<String> {
    Ok(cluster.json(&format!("{command} --no-wait --yes"))?.string("jobs/0")?.into())
}

/// Waits for a job to end, and returns its description.
pub fn ended(cluster: &Cluster, job: &str) -> Result<serde_json::Value> {
    eventually(240, || {
        let shown = cluster.json(&format!("job show {job}"))?;
        ensure!(shown["state"] != "queued" && shown["state"] != "running", "{shown}");
        Ok(shown)
    })
}

/// Restarts daemons with a wall clock that is ahead by `days`.
pub fn set_clocks(cluster: &Cluster, daemons: &str, days: u32) -> Result<()> {
    prerequisites::require(&["faketime"])?;
    let library = Command::new("faketime").words("-m -f +0 printenv LD_PRELOAD").run()?;
    cluster.kill(daemons)?;
    let mut start = cluster.command(&format!("dev start {daemons}"));
    if days > 0 {
        start.env("LD_PRELOAD", library.trim()).env("FAKETIME", format!("+{days}d"));
        start
            .env("DONT_FAKE_MONOTONIC", "1")
            .env("FAKETIME_FORCE_MONOTONIC_FIX", "0")
            .env("NO_FAKE_STAT", "1");
    }
    start.run().map(drop)
}

/// Returns the files that hold the repository's data.
pub fn data_objects(cluster: &Cluster) -> Result<BTreeSet<PathBuf>> {
    let mut objects = BTreeSet::new();
    for folder in std::fs::read_dir(cluster.path("repo/data")).into_iter().flatten() {
        for object in std::fs::read_dir(folder?.path())? {
            objects.insert(object?.path());
        }
    }
    Ok(objects)
}

/// Runs `work` while files or directories are missing.
pub fn while_missing<T>(cluster: &Cluster, paths: &[PathBuf], work: impl FnOnce() -> Result<T>) -> Result<T> {
    let away = |index| cluster.path(&format!("away-{index}"));
    paths.iter().enumerate().try_for_each(|(index, path)| std::fs::rename(path, away(index)))?;
    let result = work();
    paths.iter().enumerate().try_for_each(|(index, path)| std::fs::rename(away(index), path))?;
    result
}

pub fn warnings(cluster: &Cluster) -> Result<Vec<String>> {
    cluster.command("status --format json").outcome()?.json()?.strings("checks", "code")
}
