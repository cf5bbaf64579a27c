//! Errors, exit codes and health checks tell an operator what is wrong and what to do.

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json, Run, eventually, wait_until};
use serde_json::Value;
use std::fs;
use std::path::Path;

fn cluster_with_volume(host: &Host) -> Result<Cluster> {
    let cluster = host.cluster(3).start()?;
    cluster.create_volume("v", "64MiB")?;
    Ok(cluster)
}

/// Finds the health check with the given code in the output of `status`.
fn health_check<'a>(status: &'a Value, code: &str) -> Option<&'a Value> {
    status["checks"].as_array()?.iter().find(|check| check["code"] == code)
}

fn wait_for_status(cluster: &Cluster, expected: &str, matches: impl Fn(&Value) -> bool) -> Result<Value> {
    eventually(30, || {
        let status = cluster.json("status")?;
        ensure!(matches(&status), "expected {expected}: {status}");
        Ok(status)
    })
}

#[test]
fn refusals_have_an_error_code_and_an_exit_code() -> Result<()> {
    let cluster = cluster_with_volume(&Host::shared()?)?;
    cluster
        .refused("volume create w --size 64MiB --copies 300", "E1209")?
        .exit_code(2)?
        .mentions(&["300"])?;
    let remedy = "blockctl config get down_out";
    cluster.refused("config set down_out=1s", "E1005")?.exit_code(2)?.mentions(&["fix: ", remedy])?;
    cluster.refused("dev up --drive-size 1GiB", "E1955")?.exit_code(4)?;
    cluster.refused("recovery accept-loss v --yes", "E1218")?.exit_code(5)?;
    cluster.refused("recovery accept-loss --all --yes", "E1218")?.exit_code(5)?;

    let add_drive = |path: &Path| cluster.command("drive add --host n1 --yes").arg(path).outcome();
    add_drive(Path::new("/nowhere/drive"))?
        .error_code("E1974")?
        .exit_code(3)?
        .mentions(&["/nowhere/drive"])?;
    let in_use = add_drive(&cluster.drive_path("n1"))?.error_code("E1970")?.exit_code(4)?;
    in_use.mentions(&["already in use by this blockd"])?;
    cluster.destroy()
}

/// No commands are issued meanwhile, so the leader has to notice the failure from its heartbeats alone.
#[test]
fn dead_or_hung_metad_follower_is_reported() -> Result<()> {
    // On a loaded machine, slow drives or an election would change the status too.
    let cluster = cluster_with_volume(&Host::exclusive()?)?;
    for signal in ["KILL", "STOP"] {
        let status = wait_for_status(&cluster, "all metadata servers up", |status| {
            health_check(status, "METADATA_SERVER_DOWN").is_none() && status["survives_one_node"] == true
        })?;
        let follower = format!("m{}", status.uint("metad/leader")? % 3 + 1);
        cluster.signal(&follower, signal)?;
        wait_for_status(&cluster, "METADATA_SERVER_DOWN", |status| {
            health_check(status, "METADATA_SERVER_DOWN").is_some() && status["survives_one_node"] == false
        })?;
        cluster.start(&follower)?;
    }
    wait_for_status(&cluster, "HEALTH_OK", |status| status["health"] == "HEALTH_OK")?;
    cluster.destroy()
}

/// With `--config`, blockctl has no access to any node's admin socket.
#[test]
fn verify_works_from_any_machine_with_or_without_a_session() -> Result<()> {
    let cluster = cluster_with_volume(&Host::shared()?)?;
    cluster.ctl("user create ann --output ann")?;
    let verify = || super::certificates::as_user(&cluster, "ann", "volume verify v").run();

    cluster.wait("v", "detached")?;
    verify()?;
    let guest = cluster.start_load("n1", "v", "v.log", "--depth 2")?;
    cluster.wait("v", "attached")?;
    verify()?;
    guest.stop()?;
    cluster.destroy()
}

/// With three replicas on three nodes, the status must not promise that the cluster will heal by itself.
#[test]
fn node_failure_without_a_spare_node_asks_for_action() -> Result<()> {
    let cluster = cluster_with_volume(&Host::shared()?)?;
    let victim = cluster.replicas("v")?.pop().context("the volume has no copies")?;
    cluster.kill(&victim)?;
    let action =
        format!("start {victim}, or add a host: each copy needs its own host, and no suitable host is left");
    wait_for_status(&cluster, &action, |status| {
        health_check(status, "HOST_DOWN").is_some_and(|check| check["action"] == action)
    })?;
    assert_eq!(cluster.show("v")?.string("faults/0/action")?, action);
    cluster.start(&victim)?;
    cluster.wait("v", "healthy")?;
    cluster.destroy()
}

/// This happens when a node's configuration file is copied to another machine.
#[test]
fn second_blockd_with_the_same_node_id_is_rejected() -> Result<()> {
    let cluster = cluster_with_volume(&Host::exclusive()?)?;
    let address = cluster.json("host show n2")?.string("data_address")?.to_owned();

    // The configuration has relative paths, so the copy must be in a sibling of the original's directory.
    let dir = cluster.dir().join("duplicate");
    fs::create_dir_all(dir.join("state"))?;
    fs::write(dir.join("state/join-token"), cluster.ctl("host add --storage-only")?)?;
    let config = dir.join("blockd.toml");
    let log = cluster.path("duplicate.log");
    let original = fs::read_to_string(cluster.dir().join("n2/blockd.toml"))?;
    fs::write(&config, original.replace("drives = [\"drive0\"]", "drives = []"))?;
    let mut blockd = cluster.host().command("blockd");
    let mut duplicate = blockd.arg("--config").arg(&config).stderr(fs::File::create(&log)?).spawn()?;
    let rejected = wait_until("metad to reject the duplicate", 30, || {
        Ok(fs::read_to_string(&log)?.contains("is not host n2"))
    });
    duplicate.kill()?;
    duplicate.wait()?;
    fs::remove_dir_all(dir)?;
    rejected.with_context(|| fs::read_to_string(&log).unwrap_or_default())?;

    let node = cluster.json("host show n2")?;
    assert!(node["data_address"] == address && node["up"] == true, "the real n2 was disturbed: {node}");
    cluster.destroy()
}
