//! A guest that reconnects continues only if no other guest has had its volume. These tests use NBD.

use anyhow::{Context, Result, ensure};
use client::nbd_client::{Client, Settings};
use client::uri::Uri;
use e2e::qemu::{self, StorageDaemon};
use e2e::{Cluster, Host, eventually, prerequisites, wait_until};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// Runs `guest`, which has the volume `v` open on n1, through a restart of n1 and then through a takeover.
fn check_fencing(cluster: &Cluster, guest: &mut StorageDaemon) -> Result<()> {
    guest.io(&["write -P 1 0 4k"])?;
    cluster.kill("n1")?;
    cluster.start("n1")?;
    guest.io(&["read -P 1 0 4k", "write -P 2 0 4k"]).context("the guest was not overtaken")?;

    cluster.signal("n1", "TERM")?;
    eventually(60, || qemu::io(&cluster.uri("n2", "v"), &["write -P 3 0 4k"]))?;
    cluster.wait("v", "detached")?;
    for _ in 0..2 {
        cluster.kill("n1")?;
        cluster.start("n1")?;
        let error = guest.io(&["write -P 4 0 4k"]).err().context("the overtaken guest has written")?;
        ensure!(format!("{error:#}").contains("Input/output error"), "{error:#}");
    }
    Ok(())
}

/// Makes `guest` close the volume and open it again, after which it is a new guest. `disk` addresses the node.
fn check_reopening(guest: &mut StorageDaemon, mut disk: Value) -> Result<()> {
    guest.monitor.execute("blockdev-del", &json!({"node-name": "disk"}))?;
    (disk["driver"], disk["node-name"], disk["export"]) = (json!("nbd"), json!("disk"), json!("v"));
    guest.monitor.execute("blockdev-add", &disk)?;
    guest.io(&["read -P 3 0 4k", "write -P 5 0 4k"])
}

#[test]
fn local_guest_is_fenced_across_restarts_and_forgotten_when_it_exits() -> Result<()> {
    if !prerequisites::available(&["qemu-storage-daemon", "qemu-io"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "16MiB")?;
    let mut guest = StorageDaemon::start(&cluster, "n1", "v")?;
    check_fencing(&cluster, &mut guest)?;
    qemu::io(&cluster.uri("n1", "v"), &["read -P 3 0 4k"]).context("another process is a new guest")?;
    check_reopening(&mut guest, json!({"server": {"type": "unix", "path": cluster.nbd_socket("n1")}}))?;

    let records = || Ok::<_, anyhow::Error>(std::fs::read_to_string(cluster.dir().join("n1/state/clients"))?);
    assert_eq!(records()?.lines().count(), 1);
    drop(guest);
    wait_until("the killed guest to be forgotten", 60, || Ok(records()?.is_empty()))?;
    cluster.destroy()
}

#[test]
fn fenced_client_starts_over_even_if_its_close_and_open_arrive_together() -> Result<()> {
    // With one shard, the same iteration reads both connections.
    let cluster = Host::shared()?.cluster(3).shards(1).start()?;
    cluster.create_volume("v", "16MiB")?;
    let connect = |node| Client::connect(&Uri::unix(cluster.nbd_socket(node), "v"), Settings::default());
    let mut fenced = connect("n1")?;
    cluster.ctl("volume migrate v --to n2 --force test --yes")?;
    let mut successor = connect("n2")?;
    successor.write(0, &[2; 4096])?;
    ensure!(fenced.write(0, &[1; 4096]).is_err(), "the overtaken guest has written");
    successor.disconnect();
    cluster.wait("v", "detached")?;

    // The handshake is written by hand, so that it can pause after the server's greeting of 18 bytes.
    let mut reopened = UnixStream::connect(cluster.nbd_socket("n1"))?;
    reopened.set_read_timeout(Some(Duration::from_secs(60)))?;
    reopened.read_exact(&mut [0; 18])?;
    cluster.signal("n1", "STOP")?;
    // These are the client's flags and NBD_OPT_EXPORT_NAME. The reply has the export's size and flags.
    reopened.write_all(b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\x01v")?;
    // The shard reads the open first, as it can when another shard has passed the new connection to it.
    fenced.disconnect();
    cluster.start("n1")?;
    reopened.read_exact(&mut [0; 10])?;

    // All connections of this process share one record, so this read fails if `reopened` is fenced.
    assert_eq!(connect("n1")?.read(0, 4096)?, [2; 4096]);
    cluster.destroy()
}

#[test]
fn guest_over_tls_is_fenced_across_restarts() -> Result<()> {
    if !prerequisites::available(&["qemu-storage-daemon", "qemu-io"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "16MiB")?;
    cluster.ctl("user create host1 --role nbd --output host1")?;
    cluster.ctl("volume grant v host1")?;
    let port = cluster.enable_plain_nbd_tcp("n1")?.port().to_string();
    let server = format!("server.type=inet,server.host=127.0.0.1,server.port={port},tls-creds=tls");
    let credentials = "--object tls-creds-x509,id=tls,endpoint=client,dir=host1";
    let mut guest = StorageDaemon::start_with(&cluster, "n1", "v", &server, credentials)?;
    check_fencing(&cluster, &mut guest)?;
    let server = json!({"type": "inet", "host": "127.0.0.1", "port": port});
    check_reopening(&mut guest, json!({"server": server, "tls-creds": "tls"}))?;
    drop(guest);
    cluster.destroy()
}
