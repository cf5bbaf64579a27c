//! metad is lost: what comes back from a backup, and what from the drives alone, end to end.

use crate::build::{self, Profile};
use crate::cluster::{Cluster, replicas};
use crate::{load, power};
use anyhow::{Context, Result, bail};
use serde_json::Value;
use std::fmt::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

const METADS: [&str; 3] = ["m1", "m2", "m3"];

/// All of them, with everything that they knew. Where they listen is in no state: they keep their addresses.
fn lose_metads(c: &Cluster) -> Result<()> {
    c.ctl(&["dev", "kill", "m1", "m2", "m3"])?;
    METADS.into_iter().try_for_each(|m| wipe(c, m))
}

fn wipe(c: &Cluster, metad: &str) -> Result<()> {
    let state = c.dir.join(metad).join("state");
    std::fs::remove_file(state.join("metad.redb"))?;
    std::fs::remove_dir_all(state.join("snapshots"))?;
    Ok(())
}

fn address(c: &Cluster, metad: &str) -> Result<String> {
    let path = c.dir.join(metad).join("state").join("metad.addr");
    Ok(std::fs::read_to_string(path)?.trim().to_owned())
}

/// New metads, and the first one begins with this.
fn begin(c: &Cluster, order: &[&str]) -> Result<()> {
    c.ctl(&["dev", "start", "m1", "m2", "m3"])?;
    let (second, third) = (format!("2={}", address(c, "m2")?), format!("3={}", address(c, "m3")?));
    let mut all = order.to_vec();
    all.extend(["--metad", &second, "--metad", &third, "--yes"]);
    c.ctl(&all).map(drop)
}

fn written(c: &Cluster, node: u32, volume: &str, log: &str) -> Result<()> {
    let report = load::finish(load::start(c, &c.uri(node, volume), log, 1, &["--span", "16MiB"])?)?;
    if report.errors > 0 || report.acknowledged == 0 {
        bail!("writing to {volume}: {report:?}");
    }
    c.wait(volume, "detached", 30)
}

fn create(c: &Cluster, volume: &str) -> Result<()> {
    c.ctl(&["volume", "create", volume, "--size", "64MiB"])?;
    c.wait(volume, "ready", 60)
}

fn snapshots(c: &Cluster, volume: &str) -> Result<Vec<String>> {
    let all = c.json(&["snapshot", "list", volume])?;
    let all = all["snapshots"].as_array().with_context(|| format!("no snapshots in {all}"))?;
    Ok(all.iter().filter_map(|s| s["name"].as_str().map(str::to_owned)).collect())
}

/// What happened to a volume while nobody made another backup.
struct Busy {
    /// Commands that metad has applied meanwhile.
    commands: u64,
    /// Of so many sessions on all nodes in turn, each with writes and a snapshot that is kept.
    sessions: usize,
    /// What each of them wrote.
    logs: Vec<String>,
}

fn applied(c: &Cluster) -> Result<u64> {
    let status = c.json(&["cluster", "status"])?;
    status["metad"]["applied"].as_u64().with_context(|| format!("no metad.applied: {status}"))
}

fn busy(c: &Cluster, volume: &str, commands: u64) -> Result<Busy> {
    let begin = applied(c)?;
    let mut done = Busy { commands: 0, sessions: 0, logs: vec![] };
    while done.commands < commands {
        done.sessions += 1;
        let log = c.dir.join(format!("busy{}", done.sessions)).display().to_string();
        written(c, u32::try_from(done.sessions % 4)? + 1, volume, &log)?;
        done.logs.push(log);
        c.ctl(&["snapshot", "create", &format!("{volume}@kept{}", done.sessions)])?;
        let gone = format!("{volume}@gone");
        for _ in 0..200 {
            c.ctl(&["snapshot", "create", &gone])?;
            c.ctl(&["snapshot", "delete", &gone, "--yes"])?;
        }
        done.commands = applied(c)? - begin;
    }
    Ok(done)
}

/// Since the backup: a failover that left one replica behind, a snapshot, a volume. Then every machine goes down, and the metads
/// are gone for good.
pub fn from_backup(bins: &Path) -> Result<()> {
    backup_older_by(bins, 0).map(drop)
}

fn backup_older_by(bins: &Path, commands: u64) -> Result<Busy> {
    // Each session keeps a snapshot of 16 MiB.
    let c = Cluster::up(bins, 4, if commands > 0 { "2GiB" } else { "512MiB" }, &[])?;
    let path = |name: &str| c.dir.join(name).display().to_string();
    let (before, since, new, file) = (path("before"), path("since"), path("new"), path("backup"));
    for volume in ["w", "v", "busy"] {
        create(&c, volume)?;
    }
    written(&c, 1, "w", &before)?;
    c.ctl(&["snapshot", "create", "v@old"])?;
    c.ctl(&["cluster", "backup", &file])?;
    let busy = busy(&c, "busy", commands)?;
    let victim = replicas(&c, "v")?.into_iter().find(|n| n != "n1").context("no replica but on n1")?;
    let guest = load::start(&c, &c.uri(1, "v"), &since, 4, &["--span", "16MiB"])?;
    std::thread::sleep(Duration::from_secs(1));
    c.kill(&victim)?;
    let report = load::finish(guest)?;
    if report.errors > 0 || report.acknowledged == 0 {
        bail!("{victim} killed under load: {report:?}");
    }
    c.ctl(&["snapshot", "create", "v@new"])?;
    create(&c, "x")?;
    written(&c, 1, "x", &new)?;
    c.kill("all")?;
    METADS.into_iter().try_for_each(|m| wipe(&c, m))?;

    begin(&c, &["cluster", "restore", &file])?;
    if c.json(&["volume", "show", "v"])?["state"] != "frozen" {
        bail!("a volume is served before its drives have told what they have");
    }
    c.start("all")?;
    for volume in ["w", "v", "busy"] {
        c.wait(volume, "healthy", 120)?;
    }
    load::check(&c, &c.uri(2, "w"), &before)?;
    load::check(&c, &c.uri(2, "v"), &since)?;
    c.ctl(&["volume", "verify", "v"])?;
    let made = snapshots(&c, "v")?;
    let found = made.iter().find(|n| n.starts_with("v@found-")).context("the snapshot made since is gone")?;
    if made.len() != 2 || !made.iter().any(|n| n == "v@old") {
        bail!("v has the snapshots {made:?}");
    }
    load::check(&c, &c.uri(3, found), &since)?;
    if busy.sessions > 0 {
        load::check(&c, &c.uri(2, "busy"), busy.logs.last().context("a session's log")?)?;
        let mut kept = snapshots(&c, "busy")?;
        // found-b3-g201: the name is lost, the generation tells which one it was.
        kept.sort_by_key(|n| n.rsplit_once("-g").and_then(|(_, g)| g.parse::<u32>().ok()));
        if kept.len() != busy.sessions {
            bail!("{} snapshots were kept of busy, and these are there: {kept:?}", busy.sessions);
        }
        for (snapshot, log) in kept.iter().zip(&busy.logs) {
            load::check(&c, &c.uri(3, snapshot), log).with_context(|| snapshot.clone())?;
        }
    }
    let orphans = c.json(&["cluster", "orphans"])?;
    let x = orphans["found"].as_array().and_then(|all| all.iter().find(|f| f["name"] == "x"));
    let x = x.and_then(|f| f["found"].as_str()).with_context(|| format!("x is not listed: {orphans}"))?;
    c.ctl(&["cluster", "adopt", x])?;
    c.wait("x", "healthy", 60)?;
    load::check(&c, &c.uri(3, "x"), &new)?;
    replaced(&c)?;
    Ok(busy)
}

/// One of three metads is lost for good, and another one takes its place.
fn replaced(c: &Cluster) -> Result<()> {
    c.kill("m3")?;
    wipe(c, "m3")?;
    c.ctl(&["cluster", "leave", "--id", "3", "--yes"])?;
    c.start("m3")?;
    let token = c.ctl(&["cluster", "token"])?;
    c.ctl(&["cluster", "join", token.trim(), "--id", "3", "--address", &address(c, "m3")?])?;
    let status = c.json(&["cluster", "status"])?;
    let voters = status["metad"]["members"].as_array().context("no members")?;
    if voters.iter().filter(|m| m["voter"] == true).count() != 3 {
        bail!("three metads vote: {status}");
    }
    Ok(())
}

/// There is no backup. First the nodes run on, and a guest with them; then they are killed with the metads.
pub fn from_drives(bins: &Path) -> Result<()> {
    let c = Cluster::up(bins, 3, "512MiB", &[])?;
    let log = c.dir.join("load").display().to_string();
    create(&c, "v")?;
    // Of all kinds: a volume that nobody uses, a snapshot of it that differs, and a clone.
    create(&c, "w")?;
    let path = |name: &str| c.dir.join(name).display().to_string();
    let (first, second, clones) = (path("first"), path("second"), path("clones"));
    written(&c, 2, "w", &first)?;
    c.ctl(&["snapshot", "create", "w@s"])?;
    written(&c, 3, "w", &second)?;
    for clone in ["k", "i"] {
        c.ctl(&["volume", "clone", "w@s", clone])?;
        c.wait(clone, "ready", 60)?;
    }
    written(&c, 2, "k", &clones)?;
    let status = c.json(&["cluster", "status"])?;
    let cluster = status["cluster"].as_str().context("the cluster has an id")?.to_owned();
    let guest = load::start(&c, &c.uri(1, "v"), &log, 25, &["--span", "16MiB"])?;
    std::thread::sleep(Duration::from_secs(2));
    lose_metads(&c)?;
    let recover = ["cluster", "recover-from-drives", "--cluster", &cluster, "--name", "dev"];
    begin(&c, &recover)?;
    listed(&c)?;
    let report = load::finish(guest)?;
    if report.errors > 0 || report.acknowledged == 0 {
        bail!("the guest heard of it: {report:?}");
    }
    let logs = [("v", &*log), ("w", &second), ("k", &clones), ("i", &first)];
    as_written(&c, &logs, &first)?;

    // Nodes that run on know much by heart. Now none does.
    c.kill("all")?;
    METADS.into_iter().try_for_each(|m| wipe(&c, m))?;
    begin(&c, &recover)?;
    c.start("all")?;
    listed(&c).and_then(|()| as_written(&c, &logs, &first)).context("with every blockd started anew")
}

/// Waits until the volumes of `from_drives` are back.
fn listed(c: &Cluster) -> Result<()> {
    let until = Instant::now() + Duration::from_secs(60);
    let missing = || -> Result<Vec<&str>> {
        let all: Value = c.json(&["volume", "list"])?;
        let is_back =
            |name: &str| all["volumes"].as_array().is_some_and(|v| v.iter().any(|v| v["name"] == name));
        Ok(["v", "w", "k", "i"].into_iter().filter(|name| !is_back(name)).collect())
    };
    while !missing()?.is_empty() {
        if Instant::now() > until {
            bail!("{:?} do not come back: {}", missing()?, c.ctl(&["cluster", "status"])?);
        }
        std::thread::sleep(Duration::from_millis(300));
    }
    Ok(())
}

/// These volumes, and the snapshot of w, hold what their logs say.
fn as_written(c: &Cluster, logs: &[(&str, &str)], of_snapshot: &str) -> Result<()> {
    for &(volume, log) in logs {
        c.wait(volume, "healthy", 60)?;
        c.ctl(&["volume", "verify", volume])?;
        load::check(c, &c.uri(2, volume), log).with_context(|| volume.to_owned())?;
    }
    let found = snapshots(c, "w")?;
    let found = found.iter().find(|n| n.starts_with("w@found-")).context("the snapshot of w is gone")?;
    load::check(c, &c.uri(2, found), of_snapshot).with_context(|| found.clone())
}

/// survive-5.
pub fn lost() -> Result<String> {
    let bins = build::daemons(Profile::Release)?;
    from_drives(&bins)?;
    let mut figures =
        "all metads lost under load: the drives alone brought everything back, the guest heard nothing\n\
         all metads lost again, and every blockd killed with them: everything is back, and verified\n"
            .to_owned();
    let busy = backup_older_by(&bins, 10_000)?;
    let _ = writeln!(
        figures,
        "restored from a backup {} commands old: all that {} sessions wrote since, and their snapshots, are there",
        busy.commands, busy.sessions
    );
    figures.push_str(&power::ten(&bins)?);
    Ok(figures)
}
