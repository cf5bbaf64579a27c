//! A node is emptied and filled again under load, by jobs; and which nodes may be stopped meanwhile. At last it is removed.

use crate::cluster::{Cluster, replicas};
use crate::load;
use anyhow::{Context, Result, bail};
use serde_json::Value;
use std::path::Path;
use std::time::{Duration, Instant};

const VOLUME: &str = "vol1";

pub fn there_and_back(bins: &Path) -> Result<()> {
    let c = Cluster::up(bins, 4, "512MiB", &[])?;
    c.ctl(&["volume", "create", VOLUME, "--size", "128MiB", "--chunk-size", "16MiB"])?;
    c.wait(VOLUME, "healthy", 60)?;
    let log = c.dir.join("load.log");
    let log = log.to_str().context("temporary folder's name is not UTF-8")?;
    let uri = c.uri(1, VOLUME);
    let guest = load::start(&c, &uri, log, 25, &["--depth", "4"])?;
    let victim = replicas(&c, VOLUME)?.into_iter().find(|n| n != "n1").context("no replica but on n1")?;
    stops(&c, &victim, true)?;
    let job = c.json(&["node", "drain", &victim, "--wait", "120"])?;
    if job["kind"] != "drain" || job["state"] != "done" || held(&c, &victim)? != 0 {
        bail!("{victim} is to be empty: {job}");
    }
    cancelled(&c, "n1")?;
    c.ctl(&["node", "drain", &victim, "--undo"])?;
    let job = c.json(&["cluster", "balance"])?;
    let name = job["job"].as_str().context("cluster balance names no job")?;
    let job = c.json(&["job", "wait", name, "--timeout", "120"])?;
    let back = held(&c, &victim)?;
    if job["state"] != "done" || !(3..=9).contains(&back) {
        bail!("{victim} is to have some of 24 replicas again, and has {back}: {job}");
    }
    let report = load::finish(guest)?;
    if report.errors > 0 {
        bail!("replicas that move disturb a guest: {report:?}");
    }
    load::check(&c, &uri, log)?;
    c.wait(VOLUME, "healthy", 60)?;
    c.ctl(&["volume", "verify", VOLUME])?;
    needed(&c, &victim)?;
    c.start(&victim)?;
    c.wait(VOLUME, "healthy", 60)?;
    replaced(&c, &victim)?;
    removed(&c, &victim)?;
    c.wait(VOLUME, "healthy", 60)?;
    load::check(&c, &uri, log)
}

/// With three nodes in use a drain has nowhere to go: so it still runs when it is cancelled.
fn cancelled(c: &Cluster, node: &str) -> Result<()> {
    let job = c.json(&["node", "drain", node])?;
    let name = job["job"].as_str().context("node drain names no job")?;
    c.ctl(&["job", "cancel", name])?;
    let (job, shown) = (c.json(&["job", "show", name])?, c.json(&["node", "show", node])?);
    if job["state"] != "cancelled" || shown["draining"] != false {
        bail!("the drain is to be cancelled, and {node} in use again: {job} {shown}");
    }
    Ok(())
}

/// A node that is empty and down leaves the cluster, with its drive.
fn removed(c: &Cluster, node: &str) -> Result<()> {
    c.ctl(&["node", "drain", node, "--wait", "120"])?;
    // It may have opened the volume to move replicas, and a node with a session is not removed.
    c.wait(VOLUME, "detached", 60)?;
    c.kill(node)?;
    let start = Instant::now();
    // Refused until metad has missed it.
    while let Err(e) = c.ctl(&["node", "remove", node, "--yes"]) {
        if start.elapsed() > Duration::from_secs(30) {
            return Err(e);
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    let all = c.json(&["node", "list"])?;
    if all["nodes"].as_array().map(Vec::len) != Some(3) || drive_of(c, node)?.is_some() {
        bail!("{node} was removed, and it or its drive is still there: {all}");
    }
    Ok(())
}

/// A drive that is taken out of the cluster stays out when its node starts again, and can be formatted anew at once.
fn replaced(c: &Cluster, node: &str) -> Result<()> {
    let (id, path) = drive_of(c, node)?.with_context(|| format!("{node} has no drive"))?;
    c.ctl(&["drive", "drain", &id, "--wait", "120"])?;
    c.ctl(&["drive", "remove", &id, "--yes"])?;
    c.kill(node)?;
    // It is ready once it has a drive.
    let starting = c.spawn(&["dev", "start", node])?;
    let start = Instant::now();
    let add = ["drive", "add", &path, "--node", node, "--force=it is well", "--yes"];
    // Until metad has said so blockd has it open.
    while let Err(e) = c.ctl(&add) {
        if start.elapsed() > Duration::from_secs(20) {
            return Err(e);
        }
        if drive_of(c, node)?.is_some() {
            bail!("drive {id} was removed and is back");
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    if !starting.wait_with_output()?.status.success() {
        bail!("{node} does not start");
    }
    match drive_of(c, node)? {
        Some((new, _)) if new != id => Ok(()),
        other => bail!("{node} is to have a new drive at {path}, and has {other:?}"),
    }
}

fn drive_of(c: &Cluster, node: &str) -> Result<Option<(String, String)>> {
    let all = c.json(&["drive", "list"])?;
    let all = all["drives"].as_array().context("drive list has no drives")?;
    let one = all.iter().find(|d| d["node"] == node);
    Ok(one.and_then(|d| Some((d["id"].as_str()?.to_owned(), d["path"].as_str()?.to_owned()))))
}

fn held(c: &Cluster, node: &str) -> Result<u64> {
    c.json(&["node", "show", node])?["replicas"].as_u64().context("node show counts no replicas")
}

/// With one node down some other is needed, and is said to be.
fn needed(c: &Cluster, victim: &str) -> Result<()> {
    c.kill(victim)?;
    let start = Instant::now();
    let others = ["n1", "n2", "n3", "n4"].into_iter().filter(|n| *n != victim);
    let other = others.clone().next().context("four nodes")?;
    // Who was heard a moment ago counts still.
    while stops(c, other, false).is_err() {
        if start.elapsed() > Duration::from_secs(10) {
            return stops(c, other, false);
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    stops(c, victim, true)
}

/// `node ok-to-stop` says so, in words and by its exit code.
fn stops(c: &Cluster, node: &str, may: bool) -> Result<()> {
    let output = c.command(&["--format", "json", "node", "ok-to-stop", node]).output()?;
    let said: Value = serde_json::from_slice(&output.stdout)
        .with_context(|| format!("not JSON: {}", String::from_utf8_lossy(&output.stderr)))?;
    let named = said["losses"].as_array().is_some_and(|l| l.iter().any(|l| l["volume"] == VOLUME));
    let code = output.status.code();
    if said["ok"] != may || named == may || code != Some(i32::from(!may)) {
        bail!(
            "{node} may {}be stopped, and it says (exit code {code:?}): {said}",
            if may { "" } else { "not " }
        );
    }
    Ok(())
}
