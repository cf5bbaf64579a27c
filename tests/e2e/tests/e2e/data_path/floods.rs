//! Hostile connections cost a node little memory, and keep neither guests nor peers out.

use super::{open, tls_uri, write};
use anyhow::{Context, Result, ensure};
use client::nbd_client::{Client, Settings};
use e2e::{Cluster, Host, eventually, wait_until};
use nbd::client::Command;
use rustix::process::{Resource, getrlimit, setrlimit};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

const CONNECTIONS: usize = 3000;
/// The header of a TLS handshake record of 8 KiB, and half of its body.
const HALF_A_RECORD: [u8; 4096] = {
    let mut bytes = [1; 4096];
    bytes[0] = 22;
    bytes[1] = 3;
    bytes[3] = 32;
    bytes[4] = 0;
    bytes
};
/// The client's flags and `NBD_OPT_STARTTLS`.
const STARTTLS: &[u8] = b"\0\0\0\x03IHAVEOPT\0\0\0\x05\0\0\0\0";

/// Returns the most memory that a process has had, in MiB.
fn peak_mib(pid: u64) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no VmHWM")?;
    Ok(line.trim_end_matches("kB").trim().parse::<u64>()? >> 10)
}

/// Opens connections, of which every second one stops in the middle of `start`. The others stay silent.
fn flood(address: SocketAddr, start: &[u8]) -> Result<Vec<TcpStream>> {
    let connect = |index| {
        let mut socket = TcpStream::connect(address)?;
        if index % 2 == 0 {
            // The server may have closed the connection already.
            let _ = socket.write_all(start);
        }
        Ok(socket)
    };
    (0..CONNECTIONS).map(connect).collect()
}

fn start(nodes: u32) -> Result<Cluster> {
    let cluster = Host::shared()?.cluster(nodes).start()?;
    cluster.enable_plain_nbd_tcp("n1")?;
    cluster.create_volume("v", &format!("64MiB --copies {nodes}"))?;
    cluster.ctl("user create u --role nbd --output u")?;
    cluster.ctl("volume grant v u")?;
    Ok(cluster)
}

#[test]
fn thousands_of_idle_and_half_open_connections_cost_little() -> Result<()> {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;
    let cluster = start(2)?;
    write(&cluster.uri("n1", "v"), &[1; 4096])?;
    let pid = cluster.pid("n1")?;
    let metrics = cluster.address("n1", "admin")?;
    let before = peak_mib(pid)?;
    let _floods = [
        flood(cluster.address("n1", "data")?, &HALF_A_RECORD)?,
        flood(cluster.address("n1", "nbd")?, &[STARTTLS, &HALF_A_RECORD].concat())?,
        flood(metrics, b"GET /metrics HTTP/1.1\r\nHost")?,
    ];
    write(&cluster.uri("n1", "v"), &[2; 4096])?;
    // This connection waits behind the flood in the kernel's backlog, which is slow to drain on a busy machine.
    let patient = Settings { handshake_timeout: Duration::from_secs(120), ..Settings::default() };
    let mut client = Client::connect(&tls_uri(&cluster, "u", "v")?.parse()?, patient)?;
    client.write(0, &[3; 4096])?;
    client.disconnect();
    let mut scrape = TcpStream::connect(metrics)?;
    let mut page = String::new();
    scrape.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    scrape.read_to_string(&mut page)?;
    ensure!(page.contains("blockd_handshakes_failed_total"), "{page}");
    let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd"))?.count();
    let growth = peak_mib(pid)? - before;
    println!("{descriptors} descriptors, {growth} MiB more memory");
    assert!(descriptors < 2000 && growth < 50, "{descriptors} descriptors, {growth} MiB more memory");

    // A peer that restarts gets its link although the data port is full.
    cluster.wait("v", "detached")?;
    cluster.kill("n2")?;
    let _flood = flood(cluster.address("n1", "data")?, &HALF_A_RECORD)?;
    cluster.start("n2")?;
    // Its connection waits in the backlog too.
    eventually(60, || write(&cluster.uri("n2", "v"), &[4; 4096]))?;
    cluster.wait("v", "healthy")?;
    cluster.destroy()
}

#[test]
fn clients_that_do_not_read_hold_bounded_memory() -> Result<()> {
    let cluster = start(1)?;
    let local = cluster.uri("n1", "v");
    let pid = cluster.pid("n1")?;
    write(&local, &vec![1; 32 << 20])?;
    let before = peak_mib(pid)?;
    let mut clients = (0..40).map(|_| open(&local)).collect::<Result<Vec<_>>>()?;
    for client in &mut clients {
        for len in [31 << 20, 32 << 20] {
            client.submit(Command::Read { offset: 0, len, dont_fragment: false });
        }
        client.send()?;
    }
    // Neither a small local read nor a large remote one waits for them.
    assert_eq!(open(&local)?.read(0, 4096)?, [1; 4096]);
    assert!(open(&tls_uri(&cluster, "u", "v")?)?.read(0, 8 << 20)? == vec![1; 8 << 20]);
    let dropped = || cluster.plain_metric("n1", "blockd_guest_connections_rejected_total");
    wait_until("stalled clients to be dropped", 60, || Ok(dropped()? >= 8))?;
    let growth = peak_mib(pid)? - before;
    println!("{growth} MiB more memory");
    assert!(growth < 600, "{growth} MiB more memory");
    drop(clients);
    cluster.destroy()
}
