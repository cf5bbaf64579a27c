//! One NBD connection over TLS to a storage node, and the search for a node that opens the volume.

use super::claim::Claimant;
use super::duplex::Duplex;
use anyhow::{Context, Result, bail, ensure};
use client::control::DEFAULT_TIMEOUT;
use grpc::pki::{Subject, Tls};
use grpc::v1::StorageNode;
use kernel_devices::record::Problem;
use nbd::client::{Client, Event, Goal, Options};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The limit for TCP and TLS together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit for opening the export. A node that works gives up before, and says why.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after a failed attempt. It doubles from the first value to the second.
const PAUSES: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(2)];

/// A connection whose export is open.
pub struct Link {
    pub node: StorageNode,
    pub ticket: u64,
    /// The size in bytes at the time of the handshake.
    pub size: u64,
    socket: Duplex<TlsStream<TcpStream>>,
    pub protocol: Client,
}

/// Sends and receives once. Returns whether any bytes have arrived.
pub async fn exchange<S: AsyncRead + AsyncWrite + Unpin>(
    socket: &mut Duplex<S>,
    protocol: &mut Client,
) -> Result<bool> {
    socket.produce(|output| protocol.write_output(output));
    socket.transfer().await?;
    let received = socket.consume(|input| {
        protocol.receive(input);
        input.len()
    });
    Ok(received > 0)
}

/// Continues the handshake up to its next event.
pub async fn negotiate<S: AsyncRead + AsyncWrite + Unpin>(
    socket: &mut Duplex<S>,
    protocol: &mut Client,
) -> Result<Event> {
    loop {
        match protocol.poll() {
            Some(Event::Refused { message, .. }) => bail!(message),
            Some(Event::ProtocolError(error)) => bail!(error),
            Some(event) => return Ok(event),
            None => drop(exchange(socket, protocol).await?),
        }
    }
}

impl Link {
    /// Tries the nodes until one has opened the volume, and passes each failure to `report`. `lost` is the node of the
    /// previous connection. Fails only if the device is fenced.
    pub async fn establish(
        mut claimant: Claimant,
        lost: Option<u32>,
        report: impl Fn(Problem),
    ) -> Result<Link, Problem> {
        let mut failed = Vec::from_iter(lost);
        let mut pause = PAUSES[0];
        loop {
            match Link::attempt(&mut claimant, &mut failed).await {
                Err(problem) if !claimant.is_fenced_by(&problem) => report(problem),
                result => return result,
            }
            tokio::time::sleep(pause).await;
            pause = (2 * pause).min(PAUSES[1]);
        }
    }

    async fn attempt(claimant: &mut Claimant, failed: &mut Vec<u32>) -> Result<Link, Problem> {
        let metad = claimant.metad(DEFAULT_TIMEOUT)?;
        let ticket = os::random_u64().map_err(anyhow::Error::from)?;
        if claimant.resume {
            // A fenced device must learn that even if it can reach no node.
            let standing = claimant.standing(&metad, ticket).await?;
            claimant.follow_rename(standing);
        }
        let node = claimant.choose_node(&metad, failed).await?;
        failed.retain(|id| *id != node.id);
        failed.push(node.id);
        let place = format!("host {} at {}", node.name, node.nbd_address);
        let tls = metad.control.tls().context("a remote mapping needs a credential")?;
        let dial = Link::dial(node, tls, claimant.export_name(ticket), ticket);
        let mut link =
            within(CONNECT_TIMEOUT, dial).await.with_context(|| format!("cannot connect to {place}"))?;
        // Claiming only now spares metad a write for each attempt at a node that is unreachable.
        claimant.claim(&metad, ticket).await?;
        within(OPEN_TIMEOUT, link.open()).await.context(place)?;
        claimant.confirm(&metad, ticket).await.map(|()| link)
    }

    /// Connects and authenticates, but does not ask for the export yet.
    async fn dial(node: StorageNode, tls: &Tls, export: String, ticket: u64) -> Result<Link> {
        let tcp = TcpStream::connect(&node.nbd_address).await?;
        tcp.set_nodelay(true)?;
        // Structured replies describe holes instead of sending their zeroes.
        let options = Options { export, goal: Goal::Go, mode: nbd::Mode::Structured, context: None };
        let mut plain = Duplex::new(tcp);
        let mut protocol = Client::with_tls(options);
        ensure!(negotiate(&mut plain, &mut protocol).await? == Event::StartTls, "it has not started TLS");
        let stream =
            TlsConnector::from(tls.client()).connect(grpc::pki::server_name(), plain.into_stream()).await?;
        let certificate = grpc::pki::peer(stream.get_ref().1);
        let subject = certificate.and_then(|peer| peer.identity().map(|identity| identity.subject.clone()));
        ensure!(matches!(subject, Some(Subject::Node(_))), "its certificate is not that of a storage host");
        Ok(Link { node, ticket, size: 0, socket: Duplex::new(stream), protocol })
    }

    async fn open(&mut self) -> Result<()> {
        let Event::Ready(export) = negotiate(&mut self.socket, &mut self.protocol).await? else {
            bail!("it has not opened the export")
        };
        self.size = export.size;
        Ok(())
    }

    /// Sends and receives once, and returns whether any bytes have arrived. The future may be dropped.
    pub async fn exchange(&mut self) -> Result<bool> {
        exchange(&mut self.socket, &mut self.protocol).await
    }

    /// Closes the export deliberately, so that the node forgets this client.
    pub async fn disconnect(mut self) {
        self.protocol.disconnect();
        let _ = timeout(DISCONNECT_TIMEOUT, async { while self.exchange().await.is_ok() {} }).await;
    }
}

async fn within<T>(limit: Duration, future: impl Future<Output = Result<T>>) -> Result<T> {
    let result = timeout(limit, future).await.ok();
    result.with_context(|| format!("no response within {} seconds", limit.as_secs()))?
}
