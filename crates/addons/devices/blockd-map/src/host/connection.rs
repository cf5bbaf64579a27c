//! One connection of the kernel's NFS client through a relay.

use super::tunnels::{Tunnel, Tunnels};
use anyhow::{Result, bail, ensure};
use grpc::pki::Tls;
use kernel_devices::host::shares::{Admission, Greeting};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::sleep;

pub const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The server of a share.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Location {
    /// Changes with each move.
    pub round: u64,
    pub address: String,
}

/// Where the connections of a relay lead.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Route {
    /// The share has no known server, so its clients wait.
    Unknown,
    Server(Location),
    /// The orchestrator has taken the share from this host, as it does when it gives the host up.
    Detached,
}

/// Forwards the client's connection to the share's server, until either closes it or the share moves.
///
/// The connection waits while there is no server. If it were closed instead, the kernel would wait ever longer between
/// its attempts. Only a host that has lost the share gets errors, so that its programs can end.
pub async fn forward(
    tunnels: &Tunnels,
    mut client: TcpStream,
    greeting: &Greeting,
    mut route: watch::Receiver<Route>,
    credential: impl Fn() -> Result<Tls>,
) {
    let mut has_warned = false;
    let tunnel = loop {
        let current = route.borrow_and_update().clone();
        if current == Route::Detached {
            tokio::select! {
                _ = fail_calls(&mut client) => return,
                _ = route.changed() => return,
            }
        }
        let attempt = async {
            let result = connect(tunnels, current, greeting, &credential).await;
            if result.is_err() {
                sleep(RETRY_INTERVAL).await;
            }
            result
        };
        tokio::select! {
            result = attempt => match result {
                Ok(tunnel) => break tunnel,
                Err(error) if !std::mem::replace(&mut has_warned, true) => {
                    tracing::warn!(share = greeting.share, error = format!("{error:#}"), "waiting for a share");
                }
                Err(_) => {}
            },
            changed = route.changed() => if changed.is_err() {
                return;
            },
        }
        if has_closed(&client) {
            return;
        }
    };
    // A server that has died closes no connection, so only the news of the move makes the client reconnect.
    tokio::select! {
        () = tunnel.carry(client) => {}
        _ = route.changed() => {}
    }
}

/// Answers every call with the status `SYSTEM_ERR`, which Linux reports as an I/O error. The format is that of RFC 5531.
async fn fail_calls(client: &mut TcpStream) -> std::io::Result<()> {
    const LAST_FRAGMENT: u32 = 1 << 31;
    const REPLY: u32 = 1;
    const SYSTEM_ERR: u32 = 5;
    loop {
        // Linux sends each call as one fragment, which starts with its transaction ID.
        let length = client.read_u32().await? & !LAST_FRAGMENT;
        let transaction = client.read_u32().await?;
        let mut rest = (&mut *client).take(length.saturating_sub(4).into());
        tokio::io::copy(&mut rest, &mut tokio::io::sink()).await?;
        // The zeroes are `MSG_ACCEPTED` and an empty verifier.
        let reply = [LAST_FRAGMENT | 24, transaction, REPLY, 0, 0, 0, SYSTEM_ERR];
        client.write_all(reply.map(u32::to_be_bytes).as_flattened()).await?;
    }
}

async fn connect(
    tunnels: &Tunnels,
    route: Route,
    greeting: &Greeting,
    credential: &impl Fn() -> Result<Tls>,
) -> Result<Tunnel> {
    let Route::Server(Location { address, .. }) = route else { bail!("it has no server") };
    let (admission, tunnel) = tunnels.dial(&address, &credential()?, greeting).await?;
    ensure!(admission != Admission::Refused, "it is no longer given to this host");
    ensure!(admission == Admission::Admitted, "{address} does not serve it");
    Ok(tunnel)
}

/// Returns whether the client has given the connection up, even if its requests are still unread.
fn has_closed(client: &TcpStream) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    poll(&mut [PollFd::new(client, PollFlags::RDHUP)], Some(&Timespec::default())) == Ok(1)
}
