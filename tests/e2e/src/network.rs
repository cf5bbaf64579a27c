//! The TCP ports of a cluster's nodes, and their encryption.

use crate::{Cluster, files, wait_until};
use anyhow::{Context, Result};
use std::net::SocketAddr;

impl Cluster {
    /// Returns the address of one of a node's ports: `data`, `nbd` or `admin`.
    pub fn address(&self, node: &str, port: &str) -> Result<SocketAddr> {
        let file = self.dir().join(node).join(format!("state/{port}.addr"));
        Ok(std::fs::read_to_string(&file).with_context(|| file.display().to_string())?.trim().parse()?)
    }

    /// Returns the process ID of a running daemon.
    pub fn pid(&self, daemon: &str) -> Result<u64> {
        let status = self.json("dev status")?;
        let mut processes = status["processes"].as_array().into_iter().flatten();
        let pid =
            processes.find(|process| process["name"] == daemon).and_then(|process| process["pid"].as_u64());
        pid.with_context(|| format!("{daemon} is not running"))
    }

    /// Returns a node's integer metric that has no labels.
    pub fn plain_metric(&self, node: &str, name: &str) -> Result<u64> {
        let page = self.page(node, "/metrics")?;
        let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(value.with_context(|| format!("{node} does not export the metric {name}"))?.parse()?)
    }

    /// Stops a node cleanly and starts it again, with `key` set to `value` in its configuration.
    pub fn restart_with(&self, node: &str, key: &str, value: &str) -> Result<()> {
        files::set_key(&self.dir().join(node).join("blockd.toml"), key, value)?;
        self.signal(node, "TERM")?;
        self.start(node)
    }

    /// Restarts a node with NBD over TCP, and returns the address of that port.
    pub fn enable_nbd_tcp(&self, node: &str) -> Result<SocketAddr> {
        self.restart_with(node, "nbd_tcp", "\"127.0.0.1:0\"")?;
        self.address(node, "nbd")
    }

    /// Like [`Cluster::enable_nbd_tcp`], and lets clients without a ticket open volumes.
    pub fn enable_plain_nbd_tcp(&self, node: &str) -> Result<SocketAddr> {
        files::set_key(&self.dir().join(node).join("blockd.toml"), "nbd_tcp_unsafe_reconnect", true)?;
        self.enable_nbd_tcp(node)
    }

    /// Restarts all nodes with `encrypt_replication` set, and waits until all their links are in that state.
    pub fn set_encryption(&self, encrypt: bool) -> Result<()> {
        let nodes = self.nodes();
        nodes
            .iter()
            .try_for_each(|node| self.restart_with(node, "encrypt_replication", &encrypt.to_string()))?;
        let links = 2 * (nodes.len() as u64 - 1);
        nodes.iter().try_for_each(|node| {
            wait_until("the hosts to connect", 60, || {
                let unencrypted = self.plain_metric(node, "blockd_peer_connections_unencrypted")?;
                let all = self.plain_metric(node, "blockd_peer_connections")?;
                Ok((all, unencrypted) == (links, if encrypt { 0 } else { links }))
            })
        })
    }
}
