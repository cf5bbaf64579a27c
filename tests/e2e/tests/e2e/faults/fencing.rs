//! A guest that reconnects continues only if no other guest has had its volume. Every kind of export must pass
//! `check_fencing`.

use anyhow::{Context, Result, ensure};
use e2e::qemu::{self, StorageDaemon};
use e2e::{Cluster, Host, eventually, prerequisites, wait_until};
use serde_json::{Value, json};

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

/// Makes `guest` close the volume and open it again, after which it is a new guest.
fn check_reopening(guest: &mut StorageDaemon, server: &Value) -> Result<()> {
    guest.monitor.execute("blockdev-del", &json!({"node-name": "disk"}))?;
    let disk = json!({"driver": "nbd", "node-name": "disk", "server": server, "export": "v"});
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
    check_reopening(&mut guest, &json!({"type": "unix", "path": cluster.nbd_socket("n1")}))?;

    let records = || Ok::<_, anyhow::Error>(std::fs::read_to_string(cluster.dir().join("n1/state/clients"))?);
    assert_eq!(records()?.lines().count(), 1);
    drop(guest);
    wait_until("the killed guest to be forgotten", 60, || Ok(records()?.is_empty()))?;
    cluster.destroy()
}

#[test]
fn guest_over_tcp_is_fenced_across_restarts() -> Result<()> {
    if !prerequisites::available(&["qemu-storage-daemon", "qemu-io"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "16MiB")?;
    let config = cluster.dir().join("n1/blockd.toml");
    std::fs::write(&config, format!("nbd_tcp = \"127.0.0.1:0\"\n{}", std::fs::read_to_string(&config)?))?;
    cluster.kill("n1")?;
    cluster.start("n1")?;
    let address = std::fs::read_to_string(cluster.dir().join("n1/state/nbd.addr"))?;
    let (host, port) = address.trim().split_once(':').context("nbd.addr has no port")?;
    let server = format!("server.type=inet,server.host={host},server.port={port}");
    let mut guest = StorageDaemon::start_with(&cluster, "n1", "v", &server)?;
    check_fencing(&cluster, &mut guest)?;
    check_reopening(&mut guest, &json!({"type": "inet", "host": host, "port": port}))?;
    drop(guest);
    cluster.destroy()
}
