//! The members of a project on a real cluster: what they see and open with blockctl, NBD and HTTP, and what the audit
//! log says about it. metad's and the dashboard's own tests try every call and route with every role.

use super::{open, tls_uri, write};
use crate::monitoring::http::Https;
use anyhow::{Result, ensure};
use e2e::{Cluster, Host, Json, Outcome, Run, eventually};
use serde_json::json;

/// Every name outside project `lab` contains this word.
const SECRET: &str = "secret";

/// Runs `blockctl` with the certificate of `user`.
fn as_user(cluster: &Cluster, user: &str, args: &str) -> Result<Outcome> {
    let config = cluster.path(&format!("{user}/blockctl.toml"));
    cluster.host().command("blockctl").arg("--config").arg(config).arg("--yes").words(args).outcome()
}

#[test]
fn members_see_and_open_only_their_project_and_the_audit_log_proves_it() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.enable_plain_nbd_tcp("n1")?;
    for command in [
        "config set trash=1h",
        "project create lab",
        "project create secret",
        "user create bob --role admin --project lab --output bob",
        "user create eve --role viewer --project lab --output eve",
        "user create ann --output ann",
        "volume create secret/base --size 4MiB --class standard",
        "volume create secret/old --size 4MiB",
        "volume delete secret/old --yes",
        "snapshot create secret/base@s",
        "volume clone secret/base@s lab/child",
        "volume clone secret/base@s secret/flat",
        "volume flatten secret/flat",
        "plan set daily --for guest:secret/base --snapshots daily --keep-snapshots last=1",
    ] {
        cluster.ctl(command)?;
    }
    as_user(&cluster, "bob", "volume create lab/db --size 4MiB")?.success()?;
    as_user(&cluster, "bob", "snapshot create lab/db@s")?.success()?;
    cluster.ctl("volume clone lab/db@s secret/copy")?;
    check_commands(&cluster)?;
    check_nbd(&cluster)?;
    check_http(&cluster)?;
    check_audit(&cluster)?;
    check_boundaries(&cluster)?;
    cluster.destroy()
}

fn check_commands(cluster: &Cluster) -> Result<()> {
    let lists =
        ["volume list", "volume list --trash", "snapshot list", "job list", "plan list", "project list"];
    let details = ["volume show lab/child", "volume show --space lab/db", "snapshot show lab/db@s"];
    for command in lists.into_iter().chain(details).map(|command| format!("--format json {command}")) {
        ensure!(cluster.ctl(&command)?.contains(SECRET), "`{command}` has nothing to hide");
        let text = as_user(cluster, "eve", &command)?.success()?.text();
        ensure!(!text.contains(SECRET), "`{command}` reveals another project: {text}");
    }
    // A cluster of one node always has a warning.
    assert_ne!(cluster.command("--format json status").outcome()?.json()?["checks"], json!([]));
    assert_eq!(as_user(cluster, "eve", "--format json status")?.json()?["checks"], json!([]));
    eventually(60, || {
        let status = as_user(cluster, "ann", "status")?;
        ensure!(status.text().contains("Usable:"), "{status}");
        Ok(())
    })?;
    let text = as_user(cluster, "bob", "snapshot delete lab/db@s")?.error_code("E1408")?.text();
    ensure!(!text.contains(SECRET), "{text}");
    for command in [
        "volume undelete v2 --as lab/mine",
        "volume purge v2",
        "job show j1",
        "volume show secret/base",
        "events",
    ] {
        as_user(cluster, "bob", command)?.error_code("E2101")?;
    }
    as_user(cluster, "bob", "volume flatten lab/child")?.success()?;
    let jobs = as_user(cluster, "eve", "--format json job list")?.success()?.json()?;
    assert_eq!(jobs.strings("jobs", "target")?, ["volume lab/child"]);
    as_user(cluster, "eve", "volume delete lab/child")?.error_code("E2101").map(drop)
}

/// Tries the indirect ways in which data or a user could leave a project, or a volume could lose its limits.
fn check_boundaries(cluster: &Cluster) -> Result<()> {
    cluster.ctl("user create op --role operator --output op")?;
    as_user(cluster, "op", "volume clone secret/base@s lab/leak")?.error_code("E2101")?;
    as_user(cluster, "op", "snapshot label lab/db@s blockd.backup.r=forged")?.success()?;
    assert!(cluster.json("snapshot show lab/db@s")?["marks"]["backups"]["r"].is_null());
    cluster.refused("user create bob --role admin --output bob --replace", "E1921")?;
    cluster.refused("token create ci --role operator --replace", "E1921")?;

    cluster.ctl("volume set lab/db iops=1234")?;
    as_user(cluster, "bob", "volume clone lab/db@s lab/fast --class standard")?.success()?;
    ensure!(
        cluster.ctl("volume show --properties lab/fast")?.contains("1234"),
        "the clone has lost its source's limit"
    );
    cluster.ctl("project set lab quota=1GiB")?;
    let file = cluster.path("lab.yaml");
    std::fs::write(&file, "projects:\n  lab:\n    quota: 1GiB\n    class: standard\n")?;
    as_user(cluster, "bob", &format!("apply -f {}", file.display()))?.success()?;

    cluster.ctl("user create k8s --role provisioner --project lab --output k8s")?;
    as_user(cluster, "k8s", "volume create lab/pvc --size 4MiB")?.success()?;
    ensure!(as_user(cluster, "k8s", "volume list")?.success()?.text().contains("lab/pvc"));
    cluster.ctl("volume rename lab/pvc secret/pvc")?;
    as_user(cluster, "k8s", "volume create lab/next --size 4MiB")?.success()?;
    eventually(60, || write(&tls_uri(cluster, "k8s", "lab/next")?, &[7; 4096]))?;
    ensure!(open(&tls_uri(cluster, "k8s", "secret/pvc")?).is_err(), "the grant has left the project");
    Ok(())
}

fn check_nbd(cluster: &Cluster) -> Result<()> {
    eventually(60, || write(&tls_uri(cluster, "bob", "lab/db")?, &[7; 4096]))?;
    for (user, export) in
        [("bob", "secret/base"), ("bob", "secret/base@s"), ("eve", "lab/db"), ("ann", "lab/db")]
    {
        let error = open(&tls_uri(cluster, user, export)?).err().map(|error| format!("{error:#}"));
        ensure!(
            error.as_ref().is_some_and(|error| error.contains("is not granted")),
            "{user} {export}: {error:?}"
        );
    }
    Ok(())
}

fn check_http(cluster: &Cluster) -> Result<()> {
    let token = cluster.json("token create ci --role operator --project lab")?;
    let ci = Https::new(cluster)?.with_token(Some(token.string("token")?));
    let create =
        |name| ci.send("POST", "/api/v1/volumes", &[], Some(&json!({"name": name, "size_bytes": 4 << 20})));
    eventually(60, || create("lab/web")?.expect(200))?;
    create("secret/web")?.expect(403)?;
    for path in
        ["volumes", "trash", "volumes/lab%2Fdb", "volumes/lab%2Fdb/snapshots", "volumes/lab%2Fdb/properties"]
    {
        let body = ci.get(&format!("/api/v1/{path}"))?.expect(200)?.body;
        ensure!(!body.contains(SECRET), "{path} reveals another project: {body}");
    }
    for path in ["", "/snapshots", "/properties"] {
        ci.get(&format!("/api/v1/volumes/secret%2Fbase{path}"))?.expect(403)?;
    }
    for (method, path, body) in [
        ("DELETE", "volumes/secret%2Fbase", None),
        ("DELETE", "volumes/secret%2Fbase/snapshots/s", None),
        ("POST", "volumes/secret%2Fbase/grow", Some(json!({"size_bytes": 8 << 20}))),
        ("POST", "volumes/secret%2Fbase/clone", Some(json!({"name": "lab/stolen"}))),
        ("POST", "volumes/secret%2Fbase/rollback", Some(json!({"snapshot": "s"}))),
        ("POST", "snapshots", Some(json!({"names": [{"volume": "secret/base", "snapshot": "t"}]}))),
        ("POST", "trash/v2/restore", Some(json!({"name": "lab/stolen"}))),
        ("POST", "jobs/j1/cancel", None),
    ] {
        ci.send(method, &format!("/api/v1/{path}"), &[], body.as_ref())?.expect(403)?;
    }
    ci.get("/metrics")?.expect(403)?;
    let node = std::fs::read_to_string(cluster.dir().join("n1/state/metrics.addr"))?;
    ci.get(&format!("https://{}/metrics", node.trim()))?.expect(403).map(drop)
}

fn check_audit(cluster: &Cluster) -> Result<()> {
    for (filter, count) in [
        ("--caller user/bob --action CreateVolume --object lab/db --result ok", 1),
        ("--caller user/bob --action DeleteSnapshot --object lab/db --result E1408", 1),
        ("--caller user/bob --action ShowVolume --object secret/ --result denied", 1),
        ("--caller user/bob --action NbdOpen --object lab/db --result ok", 1),
        ("--caller user/ann --action NbdOpen --result denied", 1),
        ("--caller node/n1 --action AttachVolume --object lab/db", 1),
        ("--caller token/ci --action CreateVolume --object lab/web --result ok", 1),
        ("--caller token/ci --result denied", 14),
        ("--caller user/eve --action Sample", 0),
    ] {
        eventually(60, || {
            let addresses = cluster.json(&format!("audit list {filter}"))?.strings("records", "address")?;
            ensure!(addresses == vec!["127.0.0.1"; count], "{filter}: {addresses:?}");
            Ok(())
        })?;
    }
    let creations = cluster.json("audit list --action CreateVolume --object lab/web --result ok")?;
    ensure!(creations.strings("records", "detail")?.concat().contains("size_bytes=4194304"), "{creations}");
    let head = cluster.json("audit export all.jsonl")?.string("head")?.to_owned();
    cluster.ctl("volume rename lab/web lab/www")?;
    for command in [&format!("--head {head}"), &format!("all.jsonl --head {head}"), "all.jsonl --partial"] {
        cluster.ctl(&format!("audit verify {command}"))?;
    }
    cluster.refused("audit verify all.jsonl", "E2760")?.mentions(&["truncated"])?;
    let text = std::fs::read_to_string(cluster.path("all.jsonl"))?;
    let lines = Vec::from_iter(text.split_inclusive('\n'));
    for (defect, forged) in [
        ("was edited", text.replacen("user/bob", "user/eve", 1)),
        ("record 4 follows record 2", [&lines[..2], &lines[3..]].concat().concat()),
        ("record 3 follows record 1", [&[lines[0], lines[2], lines[1]], &lines[3..]].concat().concat()),
        ("truncated", lines[..lines.len() - 1].concat()),
        ("start was removed", lines[1..].concat()),
    ] {
        std::fs::write(cluster.path("forged.jsonl"), forged)?;
        cluster.refused(&format!("audit verify forged.jsonl --head {head}"), "E2760")?.mentions(&[defect])?;
    }
    Ok(())
}
