//! A packet capture during writes holds guest data only if all nodes have switched encryption off.

use super::{tls_uri, write};
use anyhow::Result;
use e2e::{Cluster, Host, Run, prerequisites, wait_until};
use std::io::Write;
use std::net::TcpStream;

const SECRET: &[u8; 16] = b"guest's secret. ";
const END: &[u8] = b"the end of the capture";
const WRITE_BYTES: usize = 256 << 10;

/// Writes through n1's NBD port, and returns whether `SECRET` was visible there or on a data port.
fn is_visible(cluster: &Cluster, file: &str) -> Result<bool> {
    let mut filter = format!("tcp port {}", cluster.address("n1", "nbd")?.port());
    for node in cluster.nodes() {
        filter += &format!(" or tcp port {}", cluster.address(&node, "data")?.port());
    }
    let options = format!("-i lo -Z root -B 32768 --immediate-mode -U -w {file} {filter}");
    let mut tcpdump = cluster.program("tcpdump").words(&options).start()?;
    let captured = || std::fs::read(cluster.path(file)).unwrap_or_default();
    let contains = |text: &[u8]| captured().windows(text.len()).any(|window| window == text);
    // The nodes' pings show that the capture has begun.
    wait_until("the first packet", 60, || tcpdump.ensure_running().map(|()| captured().len() > 100))?;
    write(&tls_uri(cluster, "u", "v")?, &SECRET.repeat(WRITE_BYTES / SECRET.len()))?;
    TcpStream::connect(cluster.address("n1", "data")?)?.write_all(END)?;
    wait_until("the last packet", 60, || Ok(contains(END)))?;
    assert!(captured().len() > 2 * WRITE_BYTES, "the capture holds the write and its replication");
    Ok(contains(SECRET))
}

#[test]
fn capture_holds_guest_data_only_with_encryption_off() -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        return prerequisites::skip("needs root to capture packets");
    }
    if !prerequisites::available(&["tcpdump"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(2).start()?;
    cluster.create_volume("v", "16MiB --copies 2")?;
    cluster.ctl("user create u --role nbd --output u")?;
    cluster.ctl("volume grant v u")?;
    cluster.enable_plain_nbd_tcp("n1")?;
    cluster.wait("v", "healthy")?;
    assert!(!is_visible(&cluster, "on.pcap")?);

    cluster.wait("v", "detached")?;
    cluster.set_encryption(false)?;
    cluster.wait("v", "healthy")?;
    assert!(is_visible(&cluster, "off.pcap")?);
    cluster.destroy()
}
