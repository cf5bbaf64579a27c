//! `blockd-gate`, the [worker](kernel_devices::host::worker) that handles all traffic of a host's shares without privileges.
//!
//! It runs the TLS port and the `Gate` of each server. It decides nothing about devices or addresses, and asks the daemon
//! for commits and for the sockets to nfs-ganesha.

pub(crate) mod messages;
mod port;

use crate::gate::{Client, Gate, Request};
use anyhow::{Context, Result};
use grpc::pki::{Credential, Tls};
use kernel_devices::host::worker::Link;
use messages::{Command, PULSE_INTERVAL, Peer, Permit, Report, Update};
use os::channel::Channel;
use os::locked;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};

/// The name of the process.
pub const NAME: &str = "blockd-gate";

/// The servers of this host, by the ID of their volume.
type Shares = Arc<Mutex<BTreeMap<u64, Arc<Share>>>>;

/// One server, as far as the TLS port needs to know it.
struct Share {
    gate: Gate,
    /// It is `None` until the daemon has sent the list.
    peers: watch::Receiver<Option<Vec<Peer>>>,
    /// The number of connections of each host.
    hosts: watch::Sender<BTreeMap<String, usize>>,
}

/// Runs until the daemon has ended.
///
/// # Errors
///
/// Fails if the daemon has not sent a usable port and credential.
pub async fn run(daemon: Channel) -> Result<()> {
    let daemon = Link::new(daemon)?;
    let pulse = async {
        while daemon.send(&(), None).await.is_ok() {
            tokio::time::sleep(PULSE_INTERVAL).await;
        }
    };
    tokio::select! {
        result = obey(&daemon) => result,
        () = pulse => Ok(()),
    }
}

async fn obey(daemon: &Link) -> Result<()> {
    let shares = Shares::default();
    let mut tls = None;
    while let Ok((command, descriptor)) = daemon.receive_with_descriptor().await {
        match command {
            Command::Listen(credential) => {
                let listener = TcpListener::from_std(descriptor.context("the port is missing")?.into())?;
                let tls = tls.insert(Tls::new(Credential::from_pem(&credential)?)?);
                tokio::spawn(port::serve(shares.clone(), listener, tls.clone()));
            }
            Command::Renew(credential) => {
                tls.as_ref().context("the port is missing")?.replace(Credential::from_pem(&credential)?)?;
            }
            // Without a free descriptor, the daemon sees the end of the link and starts the server again.
            Command::Serve(id) => {
                if let Some(Ok(link)) = descriptor.map(Link::new) {
                    serve(&shares, id, link);
                }
            }
        }
    }
    Ok(())
}

/// Adds a server at once, so that it replaces its predecessor, and removes it when its link ends.
fn serve(shares: &Shares, id: u64, link: Link) {
    let (on_permit, permit) = watch::channel(Permit::default());
    let (on_peers, peers) = watch::channel(None);
    let (requests, inbox) = mpsc::unbounded_channel();
    let share = Arc::new(Share { gate: Gate::new(permit, requests), peers, hosts: watch::Sender::default() });
    locked(shares).insert(id, share.clone());

    let shares = shares.clone();
    tokio::spawn(async move {
        let bridge = Bridge { link, share, on_permit, on_peers, waiting: Mutex::default() };
        // The daemon reports why a server has ended.
        let _ = tokio::try_join!(bridge.receive(), bridge.send(inbox));
        locked(&shares).retain(|_, other| !Arc::ptr_eq(other, &bridge.share));
    });
}

/// The worker's end of a server's link. Dropping it closes the gate, and fails the requests that wait.
struct Bridge {
    link: Link,
    share: Arc<Share>,
    on_permit: watch::Sender<Permit>,
    on_peers: watch::Sender<Option<Vec<Peer>>>,
    /// The requests without an answer, by number.
    waiting: Mutex<BTreeMap<u64, oneshot::Sender<Option<OwnedFd>>>>,
}

impl Bridge {
    async fn receive(&self) -> io::Result<()> {
        loop {
            let (update, descriptor) = self.link.receive_with_descriptor().await?;
            match update {
                Update::Permit(permit) => drop(self.on_permit.send_replace(permit)),
                Update::Peers(peers) => drop(self.on_peers.send_replace(Some(peers))),
                Update::Connection(client) => {
                    tokio::spawn(forward(self.share.gate.clone(), descriptor, client));
                }
                Update::Answer { number, is_done } => {
                    let request = locked(&self.waiting).remove(&number);
                    if is_done && let Some(request) = request {
                        // The client may have disconnected meanwhile.
                        let _ = request.send(descriptor);
                    }
                }
            }
        }
    }

    async fn send(&self, mut inbox: mpsc::UnboundedReceiver<Request>) -> io::Result<()> {
        let mut hosts = self.share.hosts.subscribe();
        let mut number = 0;
        loop {
            let report = tokio::select! {
                Some(Request { need, done }) = inbox.recv() => {
                    number += 1;
                    locked(&self.waiting).insert(number, done);
                    Report::Request { number, need }
                }
                _ = hosts.changed() => Report::Hosts(hosts.borrow().keys().cloned().collect()),
            };
            self.link.send(&report, None).await?;
        }
    }
}

/// Forwards a connection to the floating address, until the daemon closes its link.
async fn forward(gate: Gate, link: Option<OwnedFd>, client: Client) -> io::Result<()> {
    let link = Link::new(link.ok_or(rustix::io::Errno::MFILE)?)?;
    let stream = link.receive_connection().await?;
    tokio::select! {
        result = gate.forward(stream, client) => result.map(drop),
        () = link.closed() => Ok(()),
    }
}
