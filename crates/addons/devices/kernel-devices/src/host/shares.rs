//! The way from a host's NFS client to a share.
//!
//! ```text
//! kernel's NFS client -> relay on a loopback address -- TLS --> share daemon of the share's current server
//! ```
//!
//! The address of a relay never changes, so the client only sees a lost connection when the share moves. After the TLS
//! handshake, the relay sends a [`Greeting`] and gets an [`Admission`], each as one line of JSON. NFS follows.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

/// The longest greeting or admission in bytes.
const LINE_MAX: usize = 1024;
/// Only root can bind a lower port. NFS trusts the user IDs that a client states, so no other user may connect.
pub const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// The arguments of [`Client::relay`](super::Client::relay).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RelayRequest {
    /// The share's name.
    pub share: String,
    /// The name under which an orchestrator has attached the share to this host. With `None`, the relay connects as
    /// the storage host on which it runs.
    pub host: Option<String>,
}

/// The local end of the way to a share.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Relay {
    /// A loopback address in the network namespace of the mapping service.
    pub address: SocketAddr,
}

impl Relay {
    /// Returns the source for a mount of the type `nfs4`.
    #[must_use]
    pub fn source(&self) -> String {
        format!("{}:/", self.address.ip())
    }

    /// Returns the options for that mount, which the kernel understands without `mount.nfs`.
    ///
    /// Other clients create the files, so none of them may give rights on this host.
    #[must_use]
    pub fn mount_options(&self) -> String {
        let address = self.address.ip();
        let port = self.address.port();
        format!(
            "vers=4.1,proto=tcp,hard,sec=sys,addr={address},port={port},clientaddr=127.0.0.1,nosuid,nodev"
        )
    }
}

/// Returns whether a mount option would replace one of [`Relay::mount_options`]. With `soft`, for example, a long
/// failover would lose writes.
#[must_use]
pub fn is_reserved_option(option: &str) -> bool {
    const RESERVED: &str = "soft softerr softreval vers nfsvers minorversion v2 v3 v4 v4.0 v4.1 v4.2 proto udp rdma \
                            sec addr port clientaddr noresvport xprtsec suid dev";
    let key = option.split('=').next().unwrap_or_default();
    RESERVED.split(' ').any(|reserved| reserved == key)
}

/// The first line from a relay.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Greeting {
    /// The id of the share's volume.
    pub share: u64,
    /// The host's name in its orchestrator. A storage host is known by its certificate.
    pub host: Option<String>,
}

/// The share daemon's response to a [`Greeting`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Admission {
    /// The connection now leads to the NFS server.
    Admitted,
    /// The share is not given to the host.
    Refused,
    /// The daemon does not serve the share, or not yet.
    #[serde(other)]
    NotServed,
}

/// Sends a [`Greeting`] or an [`Admission`].
///
/// # Errors
/// Fails if the connection does.
pub async fn send_line(stream: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> io::Result<()> {
    stream.write_all((serde_json::to_string(message)? + "\n").as_bytes()).await?;
    stream.flush().await
}

/// Receives a [`Greeting`] or an [`Admission`], and reads nothing beyond it.
///
/// # Errors
/// Fails if the connection does, or if the line is invalid or too long.
pub async fn receive_line<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let mut line = Vec::new();
    while line.len() < LINE_MAX {
        match stream.read_u8().await? {
            b'\n' => return Ok(serde_json::from_slice(&line)?),
            byte => line.push(byte),
        }
    }
    Err(io::Error::new(io::ErrorKind::InvalidData, "the first line is too long"))
}

/// Prepares a connection for NFS. It then ends within half a minute of the death of its peer.
///
/// # Errors
/// Fails if the connection has been reset.
pub fn tune(stream: &TcpStream) -> io::Result<()> {
    use rustix::net::sockopt;
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(10))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(5))?;
    Ok(sockopt::set_tcp_user_timeout(stream, 30_000)?)
}
