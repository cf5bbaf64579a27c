//! Drives on other hosts, reboots and fire drills. The tests on booted hosts cover systemd's part.

use crate::MIB;
use crate::monitoring::http::Https;
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json, Run, eventually, qemu};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixListener;

fn cluster_with_data() -> Result<Cluster> {
    let cluster = Host::shared()?.cluster(3).drive_size("512MiB").start()?;
    cluster.create_volume("v", "16MiB")?;
    qemu::io(&cluster.uri("n1", "v"), &["write -P 1 0 8M", "flush"])?;
    cluster.wait("v", "detached")?;
    Ok(cluster)
}

fn check_data(cluster: &Cluster) -> Result<()> {
    cluster.wait("v", "healthy")?;
    eventually(30, || qemu::io(&cluster.uri("n2", "v"), &["read -P 1 0 8M"]))
}

/// Waits until the value at `path` of a job is `wanted`, and returns the job.
fn wait_for(cluster: &Cluster, job: &Value, path: &str, wanted: &str) -> Result<Value> {
    eventually(240, || {
        let job = cluster.json(&format!("job show {}", job.string("job")?))?;
        ensure!(job.string(path)? == wanted, "{job}");
        Ok(job)
    })
}

fn wait_for_plan(cluster: &Cluster, nodes: &[&str]) -> Result<Value> {
    eventually(60, || {
        let plan = cluster.json("cluster drill --dry-run")?;
        let planned = plan.list("plan/nodes")?;
        ensure!(
            planned.len() == nodes.len() && nodes.iter().all(|node| planned.contains(&json!(node))),
            "{plan}"
        );
        Ok(plan)
    })
}

fn processes(cluster: &Cluster) -> Result<Vec<u64>> {
    let of = |node: &String| cluster.json(&format!("host show --local --host {node}"))?.uint("process");
    cluster.nodes().iter().map(of).collect()
}

#[test]
fn a_device_is_added_over_http_only_if_it_is_unused_and_the_intended_one() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).drive_size("256MiB").start()?;
    let https = Https::new(&cluster)?;
    let route = "/api/v1/nodes/n1/devices";
    eventually(30, || https.get(route)?.expect(200))?.json()?.list("devices")?;
    let path = cluster.path("new");
    let file = File::create(&path)?;
    file.set_len(256 * MIB)?;
    let refuses = |body: Value| -> Result<()> {
        let reply = https.send("POST", route, &[], Some(&body))?;
        ensure!(reply.body.contains("E3154"), "{reply:?}");
        Ok(())
    };
    refuses(json!({"path": cluster.drive_path("n1"), "force": "test"}))?;
    refuses(json!({"path": "/dev/null", "force": "test"}))?;
    refuses(json!({"path": path, "serial": "another"}))?;
    file.write_all_at(b"XFSB", 0)?;
    refuses(json!({"path": path, "force": "test"}))?;
    file.write_all_at(&[0; 4], 0)?;

    let body = json!({"path": path});
    https.send("POST", &format!("{route}?dry_run=true"), &[], Some(&body))?.expect(204)?;
    let added = https.send("POST", route, &[], Some(&body))?.expect(200)?.json()?;
    eventually(30, || cluster.json(&format!("drive show {}", added.string("id")?)))?;
    refuses(body)
}

#[test]
#[ignore = "rebuilds a drive"]
fn a_missing_drive_is_replaced_although_the_leader_dies() -> Result<()> {
    let cluster = cluster_with_data()?;
    let old = cluster.json("host show n2")?.string("drives/0")?.to_owned();
    cluster.kill("n2")?;
    std::fs::remove_file(cluster.drive_path("n2"))?;
    // `dev start` returns only once all drives of the node are serving.
    let _starting = cluster.command("dev start n2").start()?;
    let new = cluster.drive_path("n2").with_file_name("new");
    File::create(&new)?.set_len(512 * MIB)?;
    let replace = format!("drive replace {old} {}", new.display());
    eventually(30, || cluster.ctl(&format!("{replace} --dry-run")))?;
    for command in [&replace, &format!("drive add {} --host n2", new.display())] {
        cluster.refused(&format!("{command} --serial OTHER --yes"), "E3154")?;
    }
    let job = cluster.json(&format!("{replace} --yes --no-wait"))?;
    cluster.kill("metad-leader")?;
    let _restarting = cluster.command("dev start all").start()?;
    wait_for(&cluster, &job, "state", "done")?;
    let drives = cluster.json("drive list")?.strings("drives", "id")?;
    ensure!(drives.len() == 3 && !drives.contains(&old), "{drives:?}");
    check_data(&cluster)
}

#[test]
#[ignore = "restarts a host twice"]
fn a_reboot_needs_the_other_nodes_and_ends_only_its_own_maintenance() -> Result<()> {
    let cluster = cluster_with_data()?;
    let refused = |cause: &str| {
        eventually(30, || cluster.refused("host reboot n2 --dry-run", "E3150")?.mentions(&[cause]))
    };
    refused("blockd-power.socket")?;
    let power = UnixListener::bind(cluster.admin_socket("n2").with_file_name("power.sock"))?;
    power.set_nonblocking(true)?;
    cluster.ctl("host maintenance on n3")?;
    refused("volume v needs it")?;
    cluster.ctl("host maintenance off n3")?;

    for was_in_maintenance in [false, true] {
        let job = eventually(60, || cluster.json("host reboot n2 --yes --no-wait"))?;
        let (socket, _) = eventually(60, || Ok(power.accept()?))?;
        assert_eq!(BufReader::new(socket).lines().next().context("no request")??, "reboot");
        assert_eq!(cluster.json("host show n2")?["maintenance"], true);
        cluster.refused("cluster drill --yes", "E3151")?;
        cluster.refused("cluster upgrade --yes", "E3151")?;
        cluster.kill("n2")?;
        cluster.start("n2")?;
        wait_for(&cluster, &job, "state", "done")?;
        assert_eq!(cluster.json("host show n2")?["maintenance"], was_in_maintenance);
        cluster.ctl("host maintenance on n2")?;
    }
    check_data(&cluster)
}

#[test]
#[ignore = "crashes every host"]
fn a_drill_from_http_crashes_each_node_once_although_its_leader_dies() -> Result<()> {
    let cluster = cluster_with_data()?;
    wait_for_plan(&cluster, &["n1", "n2", "n3"])?;
    cluster
        .command("cluster drill")
        .outcome()?
        .mentions(&["Guests keep running", "confirmation is required"])?;
    let before = processes(&cluster)?;
    let job = Https::new(&cluster)?.send("POST", "/api/v1/fire-drill", &[], None)?.expect(200)?.json()?;
    wait_for(&cluster, &job, "result/stage", "resync")?;
    cluster.kill("metad-leader")?;
    cluster.start("all")?;
    let job = wait_for(&cluster, &job, "result/stage", "ended")?;
    ensure!(job["state"] == "done" && job.uint("result/rounds/2/writes")? >= 100, "{job}");
    assert_eq!(processes(&cluster)?, Vec::from_iter(before.iter().map(|process| process + 1)));
    assert_eq!(cluster.volumes()?, ["v"]);
    check_data(&cluster)
}

#[test]
#[ignore = "crashes a host"]
fn a_drill_skips_an_only_copy_and_a_client_that_cannot_reconnect() -> Result<()> {
    let cluster = cluster_with_data()?;
    cluster.create_volume("single", "16MiB --copies 1")?;
    let holders = cluster.replicas("single")?;
    let others = Vec::from_iter(cluster.nodes().into_iter().filter(|node| !holders.contains(node)));
    let load = cluster.start_load(&others[0], "v", "log", "--depth 1")?;
    wait_for_plan(&cluster, &[others[1].as_str()])?;
    let report = cluster.ctl("cluster drill --yes")?;
    for phrase in ["volume single needs it", "not known to reconnect", "longest pause", "Passed: 1 host"] {
        ensure!(report.contains(phrase), "{report}");
    }
    assert_eq!(load.stop()?.connections, 1);
    cluster.check(&others[0], "v", "log")
}

#[test]
#[ignore = "runs two drills"]
fn a_drill_cleans_up_after_a_cancellation_and_after_a_surprise() -> Result<()> {
    let cluster = cluster_with_data()?;
    for state in ["cancelled", "failed"] {
        let plan = wait_for_plan(&cluster, &["n1", "n2", "n3"])?;
        let job = cluster.json("cluster drill --yes --no-wait")?;
        wait_for(&cluster, &job, "result/stage", "load")?;
        cluster.ctl(&match state {
            "cancelled" => format!("job cancel {}", job.string("job")?),
            _ => format!("host maintenance on {}", plan.string("plan/nodes/2")?),
        })?;
        wait_for(&cluster, &job, "state", state)?;
        assert_eq!(cluster.volumes()?, ["v"]);
    }
    cluster.refused("cluster drill --yes", "E3150")?;
    check_data(&cluster)
}
