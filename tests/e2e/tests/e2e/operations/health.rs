//! The health checks that depend on the daemons' shutdown and on their hosts.

use anyhow::{Result, ensure};
use e2e::{Cluster, Host, Json, Run, eventually, prerequisites};
use std::process::Command;

/// Returns the messages of the events that report a node as down.
fn down_events(cluster: &Cluster) -> Result<Vec<String>> {
    let events = cluster.json("events")?;
    let down = events.list("events")?.iter().filter(|event| event["kind"] == "NodeDown");
    down.map(|event| Ok(event.string("text")?.to_owned())).collect()
}

#[test]
fn stopping_the_leader_or_a_node_reports_no_missed_heartbeats() -> Result<()> {
    // On a loaded machine, a node might really miss its heartbeats.
    let cluster = Host::exclusive()?.cluster(3).set("node_dead=2500ms").start()?;
    let leader = cluster.json("status")?.uint("metad/leader")?;
    cluster.signal(&format!("m{leader}"), "TERM")?;
    eventually(60, || {
        let status = cluster.json("status")?;
        ensure!(status.uint("metad/leader")? != leader, "metadata server {leader} still leads");
        ensure!(status.strings("checks", "code")? == ["METADATA_SERVER_DOWN"], "{status}");
        Ok(())
    })?;
    cluster.signal("n2", "TERM")?;
    eventually(60, || {
        let events = down_events(&cluster)?;
        ensure!(events == ["Host n2 was stopped"], "{events:?}");
        Ok(())
    })?;
    cluster.destroy()
}

#[test]
fn a_new_leader_reports_its_dead_predecessor_at_once() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    let leader = cluster.json("status")?.uint("metad/leader")?;
    cluster.kill(&format!("m{leader}"))?;
    let status = eventually(60, || cluster.json("status"))?;
    assert_ne!(status["health"], "HEALTH_OK", "the new leader has had no response from the old one");
    cluster.destroy()
}

/// Runs a cluster on a small file system, fills that up to the last 1 %, and waits for a check per daemon.
const FULL_FILE_SYSTEM: &str = r#"
    set -e
    mount -t tmpfs -o size=1g none "$1"
    ctl() { "$0" --dir "$dir/c" "$@"; }
    dir=$1
    trap 'ctl dev down --wipe --yes' EXIT
    ctl dev up --hosts 1 --drive-size 256MiB
    if ctl status | grep STATE_DIR; then exit 1; fi
    fallocate -l "$(($(df --output=avail -k "$dir" | tail -1) - 10240))KiB" "$dir/ballast"
    for attempt in $(seq 300); do
        # blockd and the first metad share a host, so four daemons have three root causes.
        if [ "$(ctl status --details | grep -c '^ *STATE_DIR_FULL:')" = 3 ] &&
            [ "$(ctl status --format json | grep -o 'STATE_DIR_FULL/[a-z0-9 ]*' | sort -u | wc -l)" = 4 ]; then
            ctl status --details
            exit
        fi
        sleep 0.2
    done
    exit 1
"#;

#[test]
fn full_system_disk_is_reported_for_every_daemon() -> Result<()> {
    let host = Host::shared()?;
    // Root needs no user namespace, and cannot create one inside a chroot.
    let namespaces = if rustix::process::geteuid().is_root() { "-m" } else { "-rm" };
    let dir = tempfile::tempdir()?;
    let probe = r#"mount -t tmpfs none "$0" && dd if=/dev/null of="$0/drive" oflag=direct"#;
    if Command::new("unshare").args([namespaces, "sh", "-c", probe]).arg(dir.path()).run().is_err() {
        return prerequisites::skip("needs root or user namespaces, and Linux 6.6 for O_DIRECT on tmpfs");
    }
    let mut shell = Command::new("unshare");
    shell
        .args([namespaces, "sh", "-c", FULL_FILE_SYSTEM])
        .arg(host.bin_dir().join("blockctl"))
        .arg(dir.path());
    let status = shell.run()?;
    for expected in ["HEALTH_ERR", "host n1", "metadata server 1", "metadata server 2", "metadata server 3"] {
        assert!(status.contains(expected), "{status}");
    }
    Ok(())
}
