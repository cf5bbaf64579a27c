//! Finds out in which direction a broken path still works.
//!
//! TCP needs both directions, so its failure does not tell. During an examination, all nodes therefore send each other
//! UDP datagrams on their data ports, and record whose arrive. The datagrams are not authenticated: a forged one could
//! only change the wording of a diagnosis. They are never answered, and the port is closed between examinations.

use grpc::v1::LinkProbe;
use os::locked;
use proto::NodeId;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep};

/// A datagram is the id of the order and the id of the sender, both big-endian.
const DATAGRAM_LEN: usize = 12;
const SEND_INTERVAL: Duration = Duration::from_millis(50);
/// The rounds that are sent after all peers are known to be listening, in case one is lost.
const FINAL_ROUNDS: u32 = 3;
/// How long to continue for silent peers if all connections work. They may have received the order later, but more
/// likely a firewall drops UDP.
const HEALTHY_DURATION: Duration = Duration::from_secs(1);
/// The number of datagrams that one round reads, so that a flood cannot prolong it.
const RECEIVE_MAX: usize = 4096;

/// The socket, which concurrent examinations share.
struct Port {
    /// `None` if the port could not be bound.
    socket: Option<UdpSocket>,
    /// Whether a datagram has arrived, for each order and peer that is expected.
    arrived: Mutex<BTreeMap<(u64, u32), bool>>,
}

/// The node's UDP port, which is bound while an [`Exchange`] exists.
pub struct Datagrams {
    node: NodeId,
    address: SocketAddr,
    port: Mutex<Weak<Port>>,
}

/// The datagrams of one examination.
pub struct Exchange {
    port: Arc<Port>,
    order: u64,
    node: NodeId,
    targets: Mutex<Vec<SocketAddr>>,
}

fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

impl Datagrams {
    pub fn new(node: NodeId, address: SocketAddr) -> Datagrams {
        Datagrams { node, address, port: Mutex::default() }
    }

    /// Starts to listen for the datagrams that `peers` send for `order`.
    pub fn begin(&self, order: u64, peers: impl Iterator<Item = NodeId>) -> Arc<Exchange> {
        let mut shared = locked(&self.port);
        let port = shared.upgrade().unwrap_or_else(|| {
            let socket = bind(self.address).inspect_err(|error| {
                tracing::warn!(address = %self.address, %error, "cannot bind the UDP port for testing the links");
            });
            Arc::new(Port { socket: socket.ok(), arrived: Mutex::default() })
        });
        *shared = Arc::downgrade(&port);
        locked(&port.arrived).extend(peers.map(|peer| ((order, peer.0), false)));
        Arc::new(Exchange { port, order, node: self.node, targets: Mutex::default() })
    }
}

impl Exchange {
    /// Adds the address of a peer.
    pub fn send_to(&self, address: SocketAddr) {
        locked(&self.targets).push(address);
    }

    /// Exchanges datagrams while `probes` run, and for as long afterwards as is useful, but not beyond `deadline`.
    /// Returns the probes with `received_datagrams` set.
    pub async fn run_during(
        &self,
        probes: impl Future<Output = Vec<LinkProbe>>,
        deadline: Instant,
    ) -> Vec<LinkProbe> {
        let start = Instant::now();
        let rounds = async {
            loop {
                self.round().await;
            }
        };
        let mut probes = tokio::select! {
            probes = probes => probes,
            never = rounds => never,
        };
        let is_healthy =
            probes.iter().all(|probe| probe.small_error.is_empty() && probe.large_error.is_empty());
        let end = if is_healthy { deadline.min(start + HEALTHY_DURATION) } else { deadline };
        let mut final_rounds = 0;
        while final_rounds < FINAL_ROUNDS {
            self.round().await;
            let arrived = locked(&self.port.arrived);
            probes
                .iter_mut()
                .for_each(|p| p.received_datagrams = arrived.get(&(self.order, p.peer)) == Some(&true));
            final_rounds += u32::from(probes.iter().all(|probe| probe.received_datagrams));
            if Instant::now() >= end {
                break;
            }
        }
        probes
    }

    /// Sends one datagram to each peer, waits, and records those that have arrived.
    async fn round(&self) {
        let datagram = [&self.order.to_be_bytes()[..], &self.node.0.to_be_bytes()].concat();
        if let Some(socket) = &self.port.socket {
            // A datagram that the host refuses to send is as good a result as one that the network drops.
            locked(&self.targets).iter().for_each(|target| drop(socket.try_send_to(&datagram, *target)));
        }
        sleep(SEND_INTERVAL).await;
        let (Some(socket), mut buffer) = (&self.port.socket, [0; DATAGRAM_LEN + 1]) else { return };
        for _ in 0..RECEIVE_MAX {
            let Ok((len, _)) = socket.try_recv_from(&mut buffer) else { return };
            let mut arrived = locked(&self.port.arrived);
            if let Some(arrived) = parse(&buffer[..len]).and_then(|key| arrived.get_mut(&key)) {
                *arrived = true;
            }
        }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        locked(&self.port.arrived).retain(|(order, _), _| *order != self.order);
    }
}

fn parse(datagram: &[u8]) -> Option<(u64, u32)> {
    let (order, node) = datagram.split_first_chunk()?;
    Some((u64::from_be_bytes(*order), u32::from_be_bytes(node.try_into().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_working_direction_and_the_current_order_are_recorded() {
        let nodes = [1, 2].map(|node| Datagrams::new(NodeId(node), ([127, 0, 0, 1], 0).into()));
        let begin = |node: usize, order, peer| nodes[node].begin(order, [NodeId(peer)].into_iter());
        let sender = begin(0, 7, 2);
        let receiver = begin(1, 7, 1);
        let concurrent = begin(1, 8, 1);
        sender.send_to(receiver.port.socket.as_ref().unwrap().local_addr().unwrap());
        let run = async |exchange: &Exchange, peer, limit| {
            let failed = LinkProbe { peer, small_error: "timed out".into(), ..LinkProbe::default() };
            exchange.run_during(async { vec![failed] }, Instant::now() + limit).await[0].received_datagrams
        };
        tokio::select! {
            _ = run(&sender, 2, Duration::from_secs(60)) => panic!("the sender receives nothing"),
            has_arrived = run(&receiver, 1, Duration::from_secs(30)) => assert!(has_arrived),
        }
        assert!(!run(&sender, 2, Duration::ZERO).await && !run(&concurrent, 1, Duration::ZERO).await);
        drop((receiver, concurrent));
        assert!(locked(&nodes[1].port).upgrade().is_none(), "the port is closed");
    }
}
