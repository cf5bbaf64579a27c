//! The daemon's side of its [worker](crate::worker), whose messages may be an attacker's.
//!
//! The worker can ask only for commits, for inodes of the reserve, and for sockets that reach nothing but nfs-ganesha.

use super::serving::Serving;
use crate::gate::Client;
use crate::worker::messages::{Command, Need, PULSE_INTERVAL, Peer, Report, Update};
use crate::{Error, Server};
use anyhow::anyhow;
use kernel_devices::host::worker::Link;
use std::convert::Infallible;
use std::io;
use std::os::fd::AsFd;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The number of missing signs of life after which the worker counts as hung. A pause of the whole host costs only one.
const MISSED_PULSES_MAX: u32 = 20;
/// The most requests of one server that wait at once. Each connection has a few hundred at most.
const REQUESTS_MAX: usize = 1 << 16;

/// Waits until the worker has exited or hangs. The shares would otherwise count as served while every client waits.
pub(super) async fn failure(worker: &Link) -> anyhow::Error {
    let mut missed = 0;
    while missed < MISSED_PULSES_MAX {
        match timeout(PULSE_INTERVAL, worker.receive::<()>()).await {
            Ok(Ok(())) => missed = 0,
            Ok(Err(_)) => return anyhow!("the process {} has exited", crate::worker::NAME),
            Err(_) => missed += 1,
        }
    }
    anyhow!("the process {} does not respond", crate::worker::NAME)
}

/// Connects one server with its gate. Dropping it closes the gate.
pub(super) struct Bridge<'a> {
    link: Link,
    serving: &'a Serving,
    server: &'a Server,
}

impl<'a> Bridge<'a> {
    pub async fn open(worker: &Link, serving: &'a Serving, server: &'a Server) -> Result<Bridge<'a>, Error> {
        let link = worker.branch(&Command::Serve(serving.id)).await.map_err(Error::host("open the gate"))?;
        Ok(Bridge { link, serving, server })
    }

    /// Returns whether this is the share's only server, as far as its lease proves.
    pub fn is_open(&self) -> bool {
        self.server.is_open()
    }

    /// Keeps the gate informed and answers its requests, until that fails.
    pub async fn run(&self) -> Error {
        let Err(error) = tokio::try_join!(self.send_permits(), self.send_peers(), self.answer());
        Error::host("reach the gate")(error)
    }

    /// Hands a connection to the gate, and returns a link that ends together with that connection.
    pub async fn forward(&self, stream: TcpStream, client: Client) -> io::Result<Link> {
        let link = self.link.branch(&Update::Connection(client)).await?;
        link.send(&(), Some(stream.as_fd())).await?;
        Ok(link)
    }

    async fn send_permits(&self) -> io::Result<Infallible> {
        let mut sent = None;
        loop {
            let permit = self.server.next_permit(sent).await;
            self.link.send(&Update::Permit(permit), None).await?;
            sent = Some(permit);
        }
    }

    async fn send_peers(&self) -> io::Result<Infallible> {
        let mut order = self.serving.order.subscribe();
        loop {
            let listed = order.borrow_and_update().as_ref().map(|order| order.peers.clone());
            // An order that has ended closes the gate instead, so that no host takes itself for refused.
            if let Some(listed) = listed {
                let peers = listed.into_iter().map(|peer| Peer {
                    key: peer.key,
                    host: peer.host,
                    read_only: peer.read_only,
                });
                self.link.send(&Update::Peers(peers.collect()), None).await?;
            }
            order.changed().await.map_err(io::Error::other)?;
        }
    }

    async fn answer(&self) -> io::Result<Infallible> {
        let mut requests = JoinSet::new();
        let mut connected = Vec::new();
        loop {
            tokio::select! {
                report = self.link.receive(), if requests.len() < REQUESTS_MAX => match report? {
                    Report::Request { number, need: Need::Socket } => {
                        let socket = self.server.socket();
                        requests.spawn(async move { (number, socket.await.ok().and_then(Result::ok).map(Some)) });
                    }
                    Report::Request { number, need: Need::Task(task) } => {
                        let done = self.server.perform(task);
                        requests.spawn(async move { (number, done.await.ok().map(|()| None)) });
                    }
                    Report::Hosts(mut hosts) => {
                        // The names appear in the share's status.
                        let peers = self.serving.order.borrow().as_ref().map(|order| order.peers.clone());
                        hosts.retain(|host| peers.iter().flatten().any(|peer| peer.host == *host));
                        connected.clear();
                        connected.extend(hosts.into_iter().map(|host| self.serving.count_client(host)));
                    }
                },
                Some(Ok((number, outcome))) = requests.join_next() => {
                    let answer = Update::Answer { number, is_done: outcome.is_some() };
                    self.link.send(&answer, outcome.flatten().as_ref().map(AsFd::as_fd)).await?;
                }
            }
        }
    }
}
