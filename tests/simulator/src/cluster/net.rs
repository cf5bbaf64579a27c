//! The simulated data network: TCP-like connections that carry the nodes' real byte streams.
//!
//! Bytes arrive in order within a connection. A partition holds them back, in one or both directions, until
//! it heals. Bytes sent before a connection broke can still arrive until the receiver detects the break, even
//! when a newer connection is already in use. Methods return timed `Transit` events for the caller to
//! schedule.
//!
//! If the bandwidth is limited, all connections of a host share one outgoing queue of unlimited length. The connections
//! between the shards of one host are not limited or slowed down, but they can break.

use crate::rng::Rng;
use node::LinkId;
use proto::{NodeId, Span, Time};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The largest packet, in bytes, that passes through an MTU black hole.
const BLACK_HOLE_MTU: usize = 1400;
/// With limited bandwidth, data arrives in pieces of at most this many bytes.
const SEGMENT: usize = 64 << 10;

/// The index of a host, which is its node ID minus one.
pub type HostIndex = usize;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ConnId(pub u64);

/// One end of a connection: the owning process and its ID for the link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Endpoint {
    pub host: HostIndex,
    pub run_id: u64,
    pub link: LinkId,
}

#[derive(Debug)]
enum Packet {
    Bytes(Vec<u8>),
    Close,
}

#[derive(Debug)]
struct Conn {
    ends: [Endpoint; 2],
    /// Whether each end has closed the connection or been notified of the close.
    closed: [bool; 2],
    /// A broken connection accepts no more data.
    broken: bool,
    /// The latest arrival time at each end, which keeps deliveries in order.
    last: [Time; 2],
    /// Whether delivery to each end is suspended.
    stalled: [bool; 2],
    /// The packets for each end that a partition or stall is holding back.
    held: [VecDeque<Packet>; 2],
}

/// A delivery to one end of a connection.
#[derive(Debug)]
pub enum Transit {
    Bytes { conn: ConnId, end: usize, bytes: Vec<u8> },
    Close { conn: ConnId, end: usize },
}

#[derive(Debug)]
pub struct Net {
    conns: BTreeMap<ConnId, Conn>,
    by_link: BTreeMap<(HostIndex, u64, LinkId), (ConnId, usize)>,
    next: u64,
    /// The (from, to) directions that are partitioned.
    cut: BTreeSet<(HostIndex, HostIndex)>,
    /// The (from, to) directions in which a long packet blocks itself and all data behind it.
    mtu_limited: BTreeSet<(HostIndex, HostIndex)>,
    /// The additional delay of all traffic to and from a host.
    slow: BTreeMap<HostIndex, Span>,
    pub base: Span,
    pub jitter: Span,
    /// The bytes per second that each host can send, if that is limited.
    pub bandwidth: Option<u64>,
    /// When each host will have sent everything in its outgoing queue.
    sent_by: BTreeMap<HostIndex, Time>,
}

impl Net {
    pub fn new(base: Span, jitter: Span, bandwidth: Option<u64>) -> Net {
        Net {
            conns: BTreeMap::new(),
            by_link: BTreeMap::new(),
            next: 1,
            cut: BTreeSet::new(),
            mtu_limited: BTreeSet::new(),
            slow: BTreeMap::new(),
            base,
            jitter,
            bandwidth,
            sent_by: BTreeMap::new(),
        }
    }

    pub fn is_reachable(&self, from: HostIndex, to: HostIndex) -> bool {
        !self.cut.contains(&(from, to))
    }
    pub fn cut(&mut self, from: HostIndex, to: HostIndex) {
        self.cut.insert((from, to));
    }
    /// Blocks long packets in one direction, like a switch with a smaller MTU.
    pub fn limit_mtu(&mut self, from: HostIndex, to: HostIndex) {
        self.mtu_limited.insert((from, to));
    }
    pub fn slow_down(&mut self, host: HostIndex, by: Span) {
        self.slow.insert(host, by);
    }
    pub fn speed_up(&mut self, host: HostIndex) {
        self.slow.remove(&host);
    }

    pub fn delay(&self, from: HostIndex, to: HostIndex, rng: &mut Rng) -> Span {
        let extra = |h| self.slow.get(&h).map_or(0, |s: &Span| s.0);
        let slow = if from == to { 0 } else { extra(from) + extra(to) };
        let jitter = if rng.permille(20) { self.jitter.0 * 20 } else { self.jitter.0 };
        let slow = if slow == 0 { 0 } else { rng.within(slow / 4, slow) };
        Span(self.base.0 + rng.below(jitter + 1) + slow)
    }

    /// Creates a connection. The caller notifies both ends.
    pub fn connect(&mut self, dialler: Endpoint, acceptor: Endpoint) -> ConnId {
        let id = ConnId(self.next);
        self.next += 1;
        for (i, e) in [dialler, acceptor].into_iter().enumerate() {
            self.by_link.insert((e.host, e.run_id, e.link), (id, i));
        }
        let conn = Conn {
            ends: [dialler, acceptor],
            closed: [false; 2],
            broken: false,
            last: [Time::ZERO; 2],
            stalled: [false; 2],
            held: [VecDeque::new(), VecDeque::new()],
        };
        self.conns.insert(id, conn);
        id
    }

    /// Returns the link ID that the accepting node gets for the next connection.
    pub fn accepted_link(&self) -> LinkId {
        LinkId(1 << 63 | self.next)
    }

    pub fn end(&self, conn: ConnId, end: usize) -> Option<Endpoint> {
        self.conns.get(&conn).filter(|c| !c.closed[end]).map(|c| c.ends[end])
    }

    /// Returns the host that sends to this end. Panics if the connection does not exist.
    pub fn sender(&self, conn: ConnId, end: usize) -> HostIndex {
        self.conns[&conn].ends[1 - end].host
    }

    /// Returns whether the connection is broken, so that arriving bytes were sent before the break.
    pub fn is_late(&self, conn: ConnId) -> bool {
        self.conns.get(&conn).is_some_and(|c| c.broken)
    }
    /// Delays all further deliveries to this end until at least `at`.
    pub fn not_before(&mut self, conn: ConnId, end: usize, at: Time) {
        if let Some(c) = self.conns.get_mut(&conn) {
            c.last[end] = c.last[end].max(at);
        }
    }

    pub fn hosts_of(&self, conn: ConnId) -> Vec<HostIndex> {
        self.conns.get(&conn).map(|c| c.ends.iter().map(|e| e.host).collect()).unwrap_or_default()
    }

    /// Returns the connections that are open at both ends.
    pub fn live(&self) -> Vec<ConnId> {
        self.conns
            .iter()
            .filter(|(_, c)| !c.broken && !c.closed[0] && !c.closed[1])
            .map(|(id, _)| *id)
            .collect()
    }

    pub fn send(
        &mut self,
        now: Time,
        from: (HostIndex, u64, LinkId),
        bytes: Vec<u8>,
        rng: &mut Rng,
    ) -> Vec<(Time, Transit)> {
        let is_open =
            |(id, end): &(ConnId, usize)| self.conns.get(id).is_some_and(|c| !c.broken && !c.closed[*end]);
        let Some((id, end)) = self.by_link.get(&from).copied().filter(is_open) else { return vec![] };
        let split = self.bandwidth.is_some() && bytes.len() > SEGMENT;
        let segments = if split { bytes.chunks(SEGMENT).map(<[u8]>::to_vec).collect() } else { vec![bytes] };
        segments
            .into_iter()
            .filter_map(|bytes| self.transmit(now, id, 1 - end, Packet::Bytes(bytes), rng))
            .collect()
    }

    fn transmit(
        &mut self,
        now: Time,
        id: ConnId,
        to: usize,
        parcel: Packet,
        rng: &mut Rng,
    ) -> Option<(Time, Transit)> {
        let (a, b) = {
            let c = &self.conns[&id];
            (c.ends[1 - to].host, c.ends[to].host)
        };
        let delay = self.delay(a, b, rng);
        let long = matches!(&parcel, Packet::Bytes(bytes) if bytes.len() > BLACK_HOLE_MTU);
        let is_reachable = self.is_reachable(a, b) && !(long && self.mtu_limited.contains(&(a, b)));
        let c = self.conns.get_mut(&id)?;
        if !is_reachable || c.stalled[to] || !c.held[to].is_empty() {
            c.held[to].push_back(parcel);
            return None;
        }
        let mut sent = now;
        if let (Some(rate), Packet::Bytes(bytes)) = (self.bandwidth.filter(|_| a != b), &parcel) {
            let sent_by = self.sent_by.entry(a).or_default();
            *sent_by = now.max(*sent_by) + Span(bytes.len() as u64 * Span::secs(1).0 / rate);
            sent = *sent_by;
        }
        let at = (sent + delay).max(c.last[to]);
        c.last[to] = at;
        Some((at, parcel.into_transit(id, to)))
    }

    /// Closes one end. The peer is notified after the bytes in transit have arrived.
    pub fn close(
        &mut self,
        now: Time,
        from: (HostIndex, u64, LinkId),
        rng: &mut Rng,
    ) -> Option<(Time, Transit)> {
        let (id, end) = *self.by_link.get(&from)?;
        self.close_end(now, id, end, rng)
    }

    fn close_end(&mut self, now: Time, id: ConnId, end: usize, rng: &mut Rng) -> Option<(Time, Transit)> {
        let c = self.conns.get_mut(&id)?;
        if c.closed[end] {
            return None;
        }
        c.closed[end] = true;
        let out = if c.broken || c.closed[1 - end] {
            None
        } else {
            self.transmit(now, id, 1 - end, Packet::Close, rng)
        };
        self.forget(id);
        out
    }

    /// Records that an end has been notified of the close, or that its machine is down.
    pub fn mark_closed(&mut self, id: ConnId, end: usize) {
        if let Some(c) = self.conns.get_mut(&id) {
            c.closed[end] = true;
            c.broken = true;
        }
        self.forget(id);
    }

    fn forget(&mut self, id: ConnId) {
        if let Some(c) = self.conns.get(&id).filter(|c| c.closed == [true, true]) {
            for e in c.ends {
                self.by_link.remove(&(e.host, e.run_id, e.link));
            }
            self.conns.remove(&id);
        }
    }

    /// Suspends delivery to one end, in preparation for breaking the connection.
    pub fn stall(&mut self, id: ConnId, end: usize) {
        if let Some(c) = self.conns.get_mut(&id) {
            c.stalled[end] = true;
        }
    }

    /// Breaks a connection. Each end detects it after its own delay, and receives held bytes until then.
    pub fn break_conn(
        &mut self,
        now: Time,
        id: ConnId,
        detect_after: [Span; 2],
        rng: &mut Rng,
    ) -> Vec<(Time, Transit)> {
        let Some(c) = self.conns.get_mut(&id) else { return vec![] };
        c.broken = true;
        let mut out = vec![];
        for end in (0..2).filter(|&e| !c.closed[e]) {
            let held = std::mem::take(&mut c.held[end]);
            let mut times: Vec<u64> = held.iter().map(|_| rng.below(detect_after[end].0 + 1)).collect();
            times.sort_unstable();
            // Held bytes must not overtake those in transit.
            let at = |t| (now + Span(t)).max(c.last[end]);
            out.extend(held.into_iter().zip(times).map(|(p, t)| (at(t), p.into_transit(id, end))));
            out.push((now + detect_after[end], Transit::Close { conn: id, end }));
        }
        out
    }

    /// Closes a host's connections, as its kernel does when the process exits.
    pub fn process_gone(&mut self, now: Time, host: HostIndex, rng: &mut Rng) -> Vec<(Time, Transit)> {
        let own: Vec<(ConnId, usize)> = self.of_host(host);
        own.into_iter().filter_map(|(id, end)| self.close_end(now, id, end, rng)).collect()
    }

    /// Breaks the connections of a host that lost power. Its peers detect that only after a delay.
    pub fn machine_gone(&mut self, now: Time, host: HostIndex, rng: &mut Rng) -> Vec<(Time, Transit)> {
        let own: Vec<(ConnId, usize)> = self.of_host(host);
        let mut out = vec![];
        for (id, end) in own {
            let late = Span::millis(rng.within(200, 15_000));
            out.extend(
                self.break_conn(now, id, [late; 2], rng)
                    .into_iter()
                    .filter(|(_, t)| matches!(t, Transit::Close { end: e, .. } | Transit::Bytes { end: e, .. } if *e != end)),
            );
            self.mark_closed(id, end);
        }
        out
    }

    fn of_host(&self, host: HostIndex) -> Vec<(ConnId, usize)> {
        self.conns
            .iter()
            .flat_map(|(id, c)| (0..2).filter(|&e| c.ends[e].host == host && !c.closed[e]).map(|e| (*id, e)))
            .collect()
    }

    /// Ends a partition in one direction. Each connection delivers its held bytes after its own
    /// retransmission delay.
    pub fn heal(&mut self, now: Time, from: HostIndex, to: HostIndex, rng: &mut Rng) -> Vec<(Time, Transit)> {
        self.cut.remove(&(from, to));
        self.mtu_limited.remove(&(from, to));
        let ids: Vec<ConnId> = self.conns.keys().copied().collect();
        let mut out = vec![];
        for id in ids {
            for end in 0..2 {
                let c = &self.conns[&id];
                if c.ends[1 - end].host == from && c.ends[end].host == to {
                    let c = self.conns.get_mut(&id).expect("the connection was just listed");
                    let held = std::mem::take(&mut c.held[end]);
                    if !held.is_empty() {
                        let retry = Span::millis(rng.pick(&[0, 0, 50, 400, 1500]));
                        c.last[end] = c.last[end].max(now + retry);
                    }
                    out.extend(held.into_iter().filter_map(|p| self.transmit(now, id, end, p, rng)));
                }
            }
        }
        out
    }

    /// Returns the directions that are fully or partly blocked.
    pub fn cuts(&self) -> Vec<(HostIndex, HostIndex)> {
        self.cut.union(&self.mtu_limited).copied().collect()
    }
}

impl Packet {
    fn into_transit(self, conn: ConnId, end: usize) -> Transit {
        match self {
            Packet::Bytes(bytes) => Transit::Bytes { conn, end, bytes },
            Packet::Close => Transit::Close { conn, end },
        }
    }
}

/// Returns the index of a node's host.
pub fn index_of(node: NodeId) -> HostIndex {
    node.0 as usize - 1
}

/// Returns the ID of a host's node.
pub fn node_of(host: HostIndex) -> NodeId {
    NodeId(u32::try_from(host + 1).expect("the host index fits in u32"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Endpoint = Endpoint { host: 0, run_id: 1, link: LinkId(1) };
    const B: Endpoint = Endpoint { host: 1, run_id: 1, link: LinkId(1 << 63 | 1) };

    fn net() -> (Net, ConnId, Rng) {
        let mut n = Net::new(Span(1000), Span(500), None);
        let c = n.connect(A, B);
        (n, c, Rng::new(1))
    }
    fn send(n: &mut Net, rng: &mut Rng, now: u64, byte: u8) -> Option<(Time, Transit)> {
        n.send(Time(now), (A.host, A.run_id, A.link), vec![byte], rng).pop()
    }

    #[test]
    fn connections_of_a_host_share_its_bandwidth() {
        let (mut n, _, mut rng) = net();
        n.bandwidth = Some(SEGMENT as u64);
        let second = Endpoint { link: LinkId(2), ..A };
        n.connect(second, Endpoint { host: 2, ..B });
        let mut seconds = |from: Endpoint| {
            let transits =
                n.send(Time::ZERO, (from.host, from.run_id, from.link), vec![0; 2 * SEGMENT], &mut rng);
            transits.iter().map(|(at, _)| at.0 / Span::secs(1).0).collect::<Vec<_>>()
        };
        assert_eq!([seconds(A), seconds(second), seconds(B)], [[1, 2], [3, 4], [1, 2]]);
    }

    #[test]
    fn bytes_keep_their_order() {
        let (mut n, _, mut rng) = net();
        let mut last = Time::ZERO;
        for i in 0..200 {
            let (at, _) = send(&mut n, &mut rng, i, 0).unwrap();
            assert!(at >= last);
            last = at;
        }
    }

    #[test]
    fn broken_connection_delivers_until_the_receiver_is_notified() {
        let (mut n, c, mut rng) = net();
        assert!(send(&mut n, &mut rng, 0, 1).is_some());
        assert_eq!(n.break_conn(Time(5), c, [Span(1), Span(9000)], &mut rng).len(), 2);
        assert!(send(&mut n, &mut rng, 6, 2).is_none(), "a broken connection must not accept data");
        assert_eq!(n.end(c, 1), Some(B), "the receiver must stay open until notified");
        n.mark_closed(c, 1);
        assert_eq!(n.end(c, 1), None);
    }

    #[test]
    fn one_way_partition_blocks_only_that_direction() {
        let (mut n, _, mut rng) = net();
        n.cut(0, 1);
        assert!(send(&mut n, &mut rng, 0, 1).is_none());
        assert!(n.send(Time(0), (B.host, B.run_id, B.link), vec![2], &mut rng).pop().is_some());
        assert_eq!(n.heal(Time(10_000), 0, 1, &mut rng).len(), 1);
    }

    #[test]
    fn stalled_bytes_arrive_before_the_break_is_detected() {
        let (mut n, c, mut rng) = net();
        n.stall(c, 1);
        assert!(send(&mut n, &mut rng, 0, 1).is_none() && send(&mut n, &mut rng, 1, 2).is_none());
        let out = n.break_conn(Time(5), c, [Span(1), Span(9000)], &mut rng);
        let towards_b: Vec<_> = out
            .iter()
            .filter_map(|(at, t)| match t {
                Transit::Bytes { end: 1, bytes, .. } => Some((*at, bytes[0])),
                _ => None,
            })
            .collect();
        assert!(matches!(towards_b[..], [(a, 1), (b, 2)] if a <= b && b <= Time(9005)), "{towards_b:?}");
    }

    #[test]
    fn close_follows_the_last_bytes_of_an_exited_process() {
        let (mut n, c, mut rng) = net();
        let (sent, _) = send(&mut n, &mut rng, 0, 1).unwrap();
        let closes = n.process_gone(Time(1), 0, &mut rng);
        assert!(matches!(closes[..], [(at, Transit::Close { conn, end: 1 })] if at >= sent && conn == c));
    }
}
