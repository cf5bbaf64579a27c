//! Tests the network path to the data port of another node.
//!
//! blockd calls [`probe`] when the cluster is examined. It tries small and large packets separately, because a path
//! with a wrong MTU carries heartbeats but loses the data of writes. The *data port* accepts the *links*, which carry
//! replication traffic between the nodes' *shards* (event loop threads).
//!
//! A probe is a connection like a link, except that it negotiates `blockd-probe/1` with ALPN (RFC 7301). The client
//! sends messages, each with its length as four big-endian bytes, and the server returns each one. The handshake thread
//! is the server, so a probe never reaches the shard.

use super::tls::{Session, Transport};
use crate::sys;
use grpc::pki::{Identity, Subject, Tls};
use grpc::v1::LinkProbe;
use proto::NodeId;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// The ALPN name of the protocol.
pub(super) const PROTOCOL: &[u8] = b"blockd-probe/1";
/// The segment size for small packets, in bytes. Every IPv4 path must carry it (RFC 9293, section 3.7.1). The SYN
/// announces it, so it also limits the peer's packets.
const SMALL_SEGMENT: u16 = 536;
/// The number of small messages, whose shortest round trip is the result.
const PINGS: usize = 8;
/// No further small message is sent after this time, so that a long path does not look broken.
const PINGING_TIME: Duration = Duration::from_millis(300);
/// The size of the largest message in bytes.
const MESSAGE_MAX: u32 = 256 << 10;
/// An upper bound on the bytes that the length and a TLS record add to a message.
const MESSAGE_OVERHEAD: u32 = 32;
/// The most bytes that either end accepts on one connection.
const BYTES_MAX: usize = 512 << 10;
/// How long the server keeps a connection.
const SERVER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the test with large packets waits for the one with small packets, whose round trips it would prolong.
const HEAD_START: Duration = Duration::from_millis(500);
/// The number of connections that must all lose a full-size packet, so that random loss does not look like a wrong MTU.
const MTU_CONNECTIONS: usize = 3;
/// The time limit for opening these connections.
const MTU_CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The time in which TCP retransmits a packet twice on a local network.
const RETRANSMISSION_TIME: Duration = Duration::from_secs(1);

/// Serves a probe whose client is a member of the cluster.
pub(super) async fn serve(mut session: Box<Session>, socket: &mut impl Transport) {
    session.allow(BYTES_MAX);
    let echo = async {
        loop {
            let message = receive(&mut session, socket).await?;
            send(&mut session, socket, &message).await?;
        }
    };
    // The client reports any failure.
    let _: Result<io::Result<()>, _> = timeout(SERVER_TIMEOUT, echo).await;
}

async fn send(session: &mut Session, socket: &mut impl Transport, message: &[u8]) -> io::Result<()> {
    let len = u32::try_from(message.len()).map_err(io::Error::other)?;
    session.send(socket, &[&len.to_be_bytes(), message].concat()).await
}

async fn receive(session: &mut Session, socket: &mut impl Transport) -> io::Result<Vec<u8>> {
    let mut len = [0; 4];
    session.receive(socket, &mut len).await?;
    let len = u32::from_be_bytes(len);
    if len > MESSAGE_MAX {
        return Err(io::Error::other("the peer's message is too long"));
    }
    let mut message = vec![0; len as usize];
    session.receive(socket, &mut message).await?;
    Ok(message)
}

/// Tests the path to `node` with small and with large packets, until `deadline`. If only the large ones fail, it
/// takes up to 1.5 s more to find out why. The result lacks `peer`, `address` and `received_datagrams`.
pub async fn probe(tls: &Tls, node: NodeId, address: SocketAddr, deadline: Instant) -> LinkProbe {
    let attempt = |segment| Attempt {
        tls,
        node,
        address,
        segment,
        stage: "connecting",
        socket: None,
        accepted: false,
        transfer_time: Duration::ZERO,
    };
    let mut with_small_packets = attempt(Some(SMALL_SEGMENT));
    let mut with_large_packets = attempt(None);

    // The test with large packets starts when the other one drops `small_done`, or after `HEAD_START`.
    let (small_done, head_start) = oneshot::channel::<()>();
    let (small, large) = tokio::join!(
        async {
            let _done = small_done;
            with_small_packets.run(deadline).await
        },
        async {
            let _ = timeout(HEAD_START, head_start).await;
            with_large_packets.run(deadline).await
        },
    );

    let large_packets_lost =
        small.is_ok() && large.is_err() && loses_full_packets(address).await.unwrap_or(false);
    LinkProbe {
        accepted: with_small_packets.accepted,
        large_packets_lost,
        // Packets that never arrive say nothing about the link's speed.
        transfer_seconds: if large_packets_lost {
            0.0
        } else {
            with_large_packets.transfer_time.as_secs_f64()
        },
        mtu: route_mtu(address).unwrap_or(0),
        round_trip_seconds: small.as_ref().ok().map(Duration::as_secs_f64),
        small_error: small.err().unwrap_or_default(),
        large_error: large.err().unwrap_or_default(),
        ..LinkProbe::default()
    }
}

/// Returns whether the peer's kernel fails to acknowledge full-size packets. Unlike an exchange that times out, this
/// does not depend on the speed of either process.
async fn loses_full_packets(address: SocketAddr) -> io::Result<bool> {
    let deadline = Instant::now() + MTU_CONNECT_TIMEOUT;
    let mut sockets = Vec::new();
    for _ in 0..MTU_CONNECTIONS {
        let mut socket = timeout_at(deadline, TcpStream::connect(address)).await??;
        let packet = vec![0; sys::tcp_info(&socket)?.segment_size as usize];
        timeout_at(deadline, AsyncWriteExt::write_all(&mut socket, &packet)).await??;
        sockets.push(socket);
    }
    sleep(RETRANSMISSION_TIME).await;
    let is_lost = |info: sys::TcpInfo| info.unacknowledged > 0 && info.retransmitted >= 2;
    Ok(sockets.iter().all(|socket| sys::tcp_info(socket).is_ok_and(is_lost)))
}

fn route_mtu(address: SocketAddr) -> io::Result<u32> {
    let socket = match address {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?,
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?,
    };
    socket.connect(address)?;
    sys::path_mtu(&socket, address.is_ipv6())
}

/// The client of one connection.
struct Attempt<'a> {
    tls: &'a Tls,
    node: NodeId,
    address: SocketAddr,
    /// The limit on the segment size, for small packets.
    segment: Option<u16>,
    /// The current step, for error messages.
    stage: &'static str,
    /// Whether the peer's host has accepted the connection.
    accepted: bool,
    /// The connection. It outlives an exchange that times out, so that its statistics can still be read.
    socket: Option<TcpStream>,
    /// See [`sys::TcpInfo::transfer_time`].
    transfer_time: Duration,
}

impl Attempt<'_> {
    /// Returns the shortest round trip.
    async fn run(&mut self, deadline: Instant) -> Result<Duration, String> {
        let outcome = timeout_at(deadline, self.exchange()).await;
        if let Some(socket) = self.socket.take() {
            self.transfer_time = sys::tcp_info(&socket).unwrap_or_default().transfer_time;
        }
        let cause = match outcome {
            Ok(Ok(round_trip)) => return Ok(round_trip),
            Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                "the peer closed the connection".into()
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "timed out".into(),
        };
        Err(format!("{cause} while {}", self.stage))
    }

    async fn connect(&self) -> io::Result<TcpStream> {
        let socket = if self.address.is_ipv6() { TcpSocket::new_v6()? } else { TcpSocket::new_v4()? };
        if let Some(segment) = self.segment {
            sys::limit_segment_size(&socket, segment)?;
        }
        let socket = socket.connect(self.address).await?;
        socket.set_nodelay(true)?;
        Ok(socket)
    }

    async fn exchange(&mut self) -> io::Result<Duration> {
        let socket = self.connect().await?;
        let socket = self.socket.insert(socket);
        self.accepted = true;

        self.stage = "negotiating TLS";
        let (mut session, certificate) = Session::connect(self.tls, socket, Some(PROTOCOL)).await?;
        let cluster = self.tls.credential().identity().cluster;
        if certificate.identity() != Some(&Identity { cluster, subject: Subject::Node(self.node) }) {
            return Err(io::Error::other("the peer presented the certificate of another host"));
        }
        if session.protocol() != Some(PROTOCOL) {
            return Err(io::Error::other("the peer declined the probe"));
        }

        self.stage = "exchanging data";
        session.allow(BYTES_MAX);
        let sizes = match self.segment {
            Some(_) => vec![1; PINGS],
            // A single full packet comes first. Bridges and virtual devices do not apply their MTU to the batches of
            // packets in which the kernel sends more data.
            None => {
                let full = sys::tcp_info(&*socket)?.segment_size.saturating_sub(MESSAGE_OVERHEAD);
                vec![full.min(MESSAGE_MAX), MESSAGE_MAX]
            }
        };

        let first = Instant::now();
        for size in sizes {
            send(&mut session, socket, &vec![0; size as usize]).await?;
            receive(&mut session, socket).await?;
            if self.segment.is_some() && first.elapsed() >= PINGING_TIME {
                break;
            }
        }
        // The kernel's measurement includes the TCP handshake, for which neither process needs a CPU.
        Ok(sys::tcp_info(&*socket)?.round_trip.unwrap_or_default())
    }
}
