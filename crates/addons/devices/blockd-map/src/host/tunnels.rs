//! The TLS connections of the relays, which a [worker](kernel_devices::host::worker) without privileges makes and carries.
//!
//! Each connection has a link of its own, whose end closes it:
//!
//! 1. The service sends a [`Dial`] with that link.
//! 2. The worker connects, and replies with the [`Admission`] or with the text of its error.
//! 3. The service sends the connection of the kernel's NFS client, and the worker copies between the two.

use anyhow::{Context, Result, ensure};
use grpc::pki::{Credential, Subject, Tls};
use kernel_devices::host::shares::{Admission, Greeting, receive_line, send_line, tune};
use kernel_devices::host::worker::{Link, Worker};
use os::channel::Channel;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The name of the worker's process.
pub const WORKER: &str = "blockd-relay";
/// The limit for TCP, TLS and the greeting together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The buffer for each direction. An NFS request of 1 MiB passes in four pieces.
const BUFFER_BYTES: usize = 256 << 10;

#[derive(Serialize, Deserialize)]
struct Dial {
    /// The address of a share daemon.
    address: String,
    /// The key and the certificates, in PEM.
    credential: String,
    greeting: Greeting,
}

/// The service's handle of the worker, which starts with the first connection.
#[derive(Default)]
pub struct Tunnels(Mutex<Option<Worker>>);

/// A connection to a share daemon. Dropping it closes the connection.
pub struct Tunnel(Link);

impl Tunnels {
    /// Connects to a share daemon. The tunnel is of use only if the daemon has admitted the host.
    pub async fn dial(&self, address: &str, tls: &Tls, greeting: &Greeting) -> Result<(Admission, Tunnel)> {
        let dial =
            Dial { address: address.into(), credential: tls.credential().pem(), greeting: greeting.clone() };
        let attempt = async {
            let link = self.send(&dial).await.with_context(|| format!("cannot start {WORKER}"))?;
            let reply: Result<Admission, String> =
                link.receive().await.with_context(|| format!("{WORKER} has ended"))?;
            Ok((reply.map_err(anyhow::Error::msg)?, Tunnel(link)))
        };
        let result = timeout(CONNECT_TIMEOUT, attempt).await.context("it does not respond").flatten();
        result.with_context(|| format!("cannot connect to the share daemon at {address}"))
    }

    /// Starts another worker if the previous one has died.
    async fn send(&self, dial: &Dial) -> std::io::Result<Link> {
        let mut worker = self.0.lock().await;
        if let Some(running) = &*worker {
            match running.link.branch(dial).await {
                Err(error) if matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) => {}
                result => return result,
            }
        }
        worker.insert(Worker::start(WORKER, &["--relay"])?).link.branch(dial).await
    }
}

impl Tunnel {
    /// Forwards the client's connection, until either side closes it.
    pub async fn carry(self, client: TcpStream) {
        if self.0.send(&(), Some(client.as_fd())).await.is_ok() {
            // The client sees the end of the connection only once both processes have closed it.
            drop(client);
            self.0.closed().await;
        }
    }
}

/// Runs the worker until the service has ended.
pub fn work(service: Channel) -> Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let service = Link::new(service)?;
        while let Ok((dial, link)) = service.receive_with_descriptor().await {
            // Without a free descriptor, the service sees the end of the link and tries again.
            if let Some(Ok(link)) = link.map(Link::new) {
                tokio::spawn(async move { serve(&dial, &link).await });
            }
        }
        Ok(())
    })
}

async fn serve(dial: &Dial, link: &Link) -> std::io::Result<()> {
    let connected = tokio::select! {
        connected = connect(dial) => connected,
        () = link.closed() => return Ok(()),
    };
    let reply = connected.as_ref().map(|(admission, _)| admission).map_err(|error| format!("{error:#}"));
    link.send(&reply, None).await?;
    let Ok((_, mut server)) = connected else { return Ok(()) };

    let mut client = link.receive_connection().await?;
    tokio::select! {
        result = tokio::io::copy_bidirectional_with_sizes(&mut client, &mut server, BUFFER_BYTES, BUFFER_BYTES) => result.map(drop),
        () = link.closed() => Ok(()),
    }
}

async fn connect(dial: &Dial) -> Result<(Admission, TlsStream<TcpStream>)> {
    let tls = Tls::new(Credential::from_pem(&dial.credential)?)?;
    let tcp = TcpStream::connect(&dial.address).await?;
    tune(&tcp)?;
    let mut stream = TlsConnector::from(tls.client()).connect(grpc::pki::server_name(), tcp).await?;
    let certificate = grpc::pki::peer(stream.get_ref().1);
    let subject = certificate.and_then(|peer| peer.identity().map(|identity| identity.subject.clone()));
    ensure!(matches!(subject, Some(Subject::Node(_))), "its certificate is not that of a storage host");

    send_line(&mut stream, &dial.greeting).await?;
    Ok((receive_line(&mut stream).await?, stream))
}
