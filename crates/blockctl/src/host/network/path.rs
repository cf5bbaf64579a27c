//! Measures the network path to a peer. This needs no privileges, and nothing has to run on the peer.
//!
//! The round trip is that of a TCP handshake, or of its refusal. The MTU is tested with a UDP datagram of the full size
//! that may not be fragmented. No program listens on the UDP port, so the peer's kernel answers with "port unreachable"
//! if the datagram arrives.

use rustix::net::sockopt;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

/// Longer than the second in which Linux sends one "port unreachable" to a host that has used up its burst.
const TIMEOUT: Duration = Duration::from_millis(1_100);
const HANDSHAKES: usize = 5;
/// The largest IP packet. The loopback interface has a larger MTU.
const PACKET_MAX: u32 = 65_535;

/// The properties of the path to one peer.
pub struct NetworkPath {
    /// The median round trip.
    pub round_trip: Duration,
    /// The MTU of this host's route to the peer, in bytes.
    pub mtu: u32,
    /// Whether packets of that size arrive. `None` if the peer answers no datagram at all, as behind a firewall.
    pub mtu_works: Option<bool>,
}

/// Returns a UDP socket whose route and local address are those for `peer`. Nothing is sent.
pub fn socket_towards(peer: SocketAddr) -> io::Result<UdpSocket> {
    let any = if peer.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(peer)?;
    Ok(socket)
}

/// Measures the path to `peer`. Fails if the peer neither accepts nor refuses a connection.
pub fn measure(peer: SocketAddr) -> io::Result<NetworkPath> {
    let handshake = |_| {
        let start = Instant::now();
        match TcpStream::connect_timeout(&peer, TIMEOUT) {
            Err(error) if error.kind() != ErrorKind::ConnectionRefused => Err(error),
            _ => Ok(start.elapsed()),
        }
    };
    let mut round_trips = (0..HANDSHAKES).map(handshake).collect::<io::Result<Vec<_>>>()?;
    round_trips.sort_unstable();

    let socket = socket_towards(peer)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let route_mtu = || if peer.is_ipv4() { sockopt::ip_mtu(&socket) } else { sockopt::ipv6_mtu(&socket) };
    let headers = if peer.is_ipv4() { 28 } else { 48 };
    // Linux forbids the fragmentation of a datagram that fits the route's MTU.
    let arrives = |packet: u32| {
        let datagram = vec![0; (packet.min(PACKET_MAX).saturating_sub(headers)) as usize];
        let answer = || socket.send(&datagram).and_then(|_| socket.recv(&mut [0]));
        (0..2).any(|_| answer().is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused))
    };
    let mtu_works = if arrives(route_mtu()?) { Some(true) } else { arrives(headers + 1).then_some(false) };
    // A router may have lowered the route's MTU in response to the probe.
    Ok(NetworkPath { round_trip: round_trips[HANDSHAKES / 2], mtu: route_mtu()?, mtu_works })
}
