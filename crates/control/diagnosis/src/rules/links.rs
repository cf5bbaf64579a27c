//! The network between each pair of nodes, judged from TCP's statistics and from the tests of both ends.
//!
//! Only the kernel's observations count against a link: a connection that is not accepted, a retransmission, a round
//! trip. An exchange can also time out because one of the processes is slow.

use super::chain::key;
use crate::evidence::{Evidence, host_of};
use crate::report::{Area, Finding, Grade, Rank, Report, Scope, milliseconds};
use errors::health_codes;
use grpc::v1::{LinkActivity, LinkProbe};
use proto::text::{count, list};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// A link is lossy from this share of retransmissions on, if they are spread over more reports than one outage spans.
const LOSS_RATIO: f64 = 0.01;
const LOSSY_REPORTS: u32 = 4;
/// The number of recent corrupt messages from which a link is faulty.
const CORRUPT_MESSAGES: u64 = 2;
/// A link is slow from this round trip on, if the fastest other link is faster by [`SLOW_FACTOR`].
pub const SLOW_LINK_SECONDS: f64 = 0.010;
const SLOW_SECONDS_BETWEEN_ZONES: f64 = 0.050;
const SLOW_FACTOR: f64 = 5.0;
/// A link is also slow if its test's data needs this long, and more round trips than TCP's slow start explains.
const SLOW_TRANSFER_SECONDS: f64 = 1.0;
const TRANSFER_ROUND_TRIPS: f64 = 20.0;
/// With this much traffic, a node may fill the queues of a sound gigabit port by itself.
const BUSY_BYTES_PER_SECOND: f64 = 50e6;
/// The largest IP packet in bytes. The loopback interface has a larger MTU.
const PACKET_MAX: u32 = 65_535;
/// The MTU that is assumed if a node could not determine its own.
const ETHERNET_MTU: u32 = 1_500;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    /// Neither node can connect to the other.
    Down,
    /// Packets from `from` do not arrive at `to`.
    OneWayPackets,
    /// `from` cannot connect to `to`, but `to` can connect to `from`.
    OneWayConnections,
    LargePacketsLost,
    Corrupting,
    Lossy,
    Slow,
    /// The nodes have no connection, although their hosts accept one.
    Unknown,
    /// The ends have different MTUs, which TCP has been able to work around.
    MtuDiffers,
}

impl Kind {
    fn has_direction(self) -> bool {
        matches!(self, Kind::OneWayPackets | Kind::OneWayConnections)
    }
}

/// A faulty link. `from` has made the test that has failed, and has the larger MTU if both have.
#[derive(Clone, Copy)]
struct Fault {
    kind: Kind,
    from: u32,
    to: u32,
}

impl Fault {
    /// Returns the other end if `node` is the source or, with `as_source` false, the target.
    fn other_end(&self, node: u32, as_source: bool) -> Option<u32> {
        let is_possible = |is_source| is_source == as_source || !self.kind.has_direction();
        let ends = [(self.from, self.to, true), (self.to, self.from, false)];
        ends.into_iter()
            .find(|(end, _, is_source)| *end == node && is_possible(*is_source))
            .map(|(_, other, _)| other)
    }
}

pub fn check(evidence: &Evidence, report: &mut Report) {
    // The links to a dead node fail too, but they are not the problem.
    let running = evidence.nodes().filter(|node| node.up || evidence.is_running(node));
    let running = BTreeSet::from_iter(running.map(|node| node.id));
    let pair =
        |a: u32, b: u32| (running.contains(&a) && running.contains(&b)).then_some((a.min(b), a.max(b)));
    let mut tested = BTreeSet::new();
    for examination in evidence.examinations.iter().flatten() {
        tested.extend(examination.links.iter().filter_map(|probe| pair(examination.node, probe.peer)));
    }
    let mut pairs = tested.clone();
    for sample in &evidence.sample.nodes {
        let suspect = sample.links.iter().filter(|link| is_lossy(link) || link.corrupt_messages > 0);
        pairs.extend(suspect.filter_map(|link| pair(sample.node.as_ref()?.id, link.peer)));
    }

    let mut faults = Vec::new();
    let mut working = 0;
    for (a, b) in pairs {
        if let Some(fault) = judge(evidence, a, b) {
            faults.push(fault);
        } else if let Some(error) = error_between(evidence, a, b) {
            let [a, b] = [a, b].map(|node| evidence.node_name(node));
            report.gaps.push(format!(
                "The link between {a} and {b}: its test has failed for an unknown reason ({error})"
            ));
        } else {
            working += usize::from(tested.contains(&(a, b)));
        }
    }
    if evidence.nodes().count() == 1 {
        report.areas.insert(Area::Links, "none, because there is only one host".into());
    } else if !tested.is_empty() {
        let probes = evidence.examinations.iter().flatten().flat_map(|examination| &examination.links);
        let slowest = probes.filter_map(|probe| probe.round_trip_seconds).max_by(f64::total_cmp);
        let slowest = slowest.map(|seconds| format!("; round trip up to {}", milliseconds(seconds)));
        let all = count(tested.len(), "link");
        report.areas.insert(
            Area::Links,
            format!("{working} of {all} passed with large packets{}", slowest.unwrap_or_default()),
        );
    }
    // One misconfigured host breaks all its links, which should be one finding.
    while let Some((first, node, as_source)) = most_common_end(evidence, &faults) {
        let belongs = |fault: &Fault| fault.other_end(node, as_source).filter(|_| fault.kind == first.kind);
        let others: Vec<u32> = faults.iter().filter_map(belongs).collect();
        faults.retain(|fault| belongs(fault).is_none());
        report.findings.push(describe(evidence, first, node, as_source, &others));
    }
}

/// Reports loss between the nodes and the metad leader. That network may be separate from the one for data.
pub fn check_leader_links(evidence: &Evidence, report: &mut Report) {
    let Some(leader) = evidence.leader() else { return };
    let beside = evidence.node_beside(leader.id).map(|node| node.id);
    if beside.is_some_and(|node| evidence.is_overloaded(node)) {
        return;
    }
    let links =
        evidence.sample.nodes.iter().filter_map(|one| Some((one.node.as_ref()?.id, one.leader_link?)));
    let links =
        Vec::from_iter(links.filter(|(node, _)| Some(*node) != beside && !evidence.is_overloaded(*node)));
    let lossy = Vec::from_iter(links.iter().filter(|(_, link)| is_lossy(link)).map(|(node, _)| *node));
    let Some(&first) = lossy.first() else { return };

    let mut add = |scope: Scope, hub: &str, rest: &str, ports: &str, sender: u32| {
        let summary = format!("Packet loss on the metadata servers' network between {hub} and {rest}");
        let finding = Finding::new(Area::Quorum, health_codes::LINK_LOSSY, summary)
            .about(Rank::Impairment, scope)
            .cause("TCP keeps retransmitting packets to the cluster leader")
            .remedy(format!("check the cable, optic and switch port of {ports} for errors or congestion"))
            .next_on(evidence.node_name(sender), format!("ping -c 100 -i 0.2 {}", host_of(&leader.address)));
        // One port may carry both networks.
        if report.findings.iter().all(|known| key(evidence, known) != key(evidence, &finding)) {
            report.findings.push(finding);
        }
    };
    let leader_name = evidence.metad_name(leader.id);
    // The links of the leader's port reach the threshold one by one, so half of it counts here.
    let affected = links.iter().filter(|(_, link)| link.lossy_reports >= LOSSY_REPORTS / 2).count();
    if affected > 1 && affected * 2 > links.len() {
        let rest = list(&Vec::from_iter(lossy.iter().map(|node| evidence.node_name(*node))));
        let scope = beside.map_or(Scope::Metad(leader.id), |hub| Scope::Links(hub, lossy));
        add(scope, &leader_name, &rest, &leader_name, first);
    } else {
        for node in lossy {
            let name = evidence.node_name(node);
            let ports = format!("{name} and {leader_name}");
            add(Scope::Links(node, Vec::from_iter(beside)), &name, &leader_name, &ports, node);
        }
    }
}

fn is_lossy(link: &LinkActivity) -> bool {
    link.loss_ratio >= LOSS_RATIO && link.lossy_reports >= LOSSY_REPORTS
}

/// Returns why a test between two nodes has failed.
fn error_between(evidence: &Evidence, a: u32, b: u32) -> Option<&String> {
    let probes = [evidence.probe(a, b), evidence.probe(b, a)].into_iter().flatten();
    probes.flat_map(|probe| [&probe.small_error, &probe.large_error]).find(|error| !error.is_empty())
}

fn judge(evidence: &Evidence, a: u32, b: u32) -> Option<Fault> {
    // The peer of a probe is the target of its fault.
    let fault = |kind: Kind, to: u32| Some(Fault { kind, from: if to == b { a } else { b }, to });
    let mut probes = Vec::from_iter([evidence.probe(a, b), evidence.probe(b, a)].into_iter().flatten());
    probes.sort_by_key(|probe| Reverse(probe.mtu));
    if let Some(probe) = probes.iter().find(|probe| probe.large_packets_lost) {
        return fault(Kind::LargePacketsLost, probe.peer);
    }
    if corruption(evidence, a, b) >= CORRUPT_MESSAGES {
        return fault(Kind::Corrupting, b);
    }
    // Loss also makes some connections fail, so it is checked before them.
    let has_cpu = !evidence.is_overloaded(a) && !evidence.is_overloaded(b);
    if has_cpu && [evidence.traffic(a, b), evidence.traffic(b, a)].into_iter().flatten().any(is_lossy) {
        return fault(Kind::Lossy, b);
    }

    let is_disconnected = evidence.is_disconnected(a, b);
    let (failed, passed): (Vec<&LinkProbe>, Vec<&LinkProbe>) =
        probes.iter().copied().partition(|probe| !probe.small_error.is_empty() && !probe.accepted);
    match (&failed[..], &passed[..]) {
        // An overloaded node may begin to connect only when its time is up.
        ([_], [_]) if !has_cpu => None,
        ([_, ..], _) if !has_cpu && !is_disconnected => None,
        // The end that has received datagrams is the one whose own packets are lost.
        ([x, y], _) if x.received_datagrams != y.received_datagrams => {
            fault(Kind::OneWayPackets, if x.received_datagrams { x.peer } else { y.peer })
        }
        ([probe], [_]) => fault(Kind::OneWayConnections, probe.peer),
        ([probe, ..], _) => fault(Kind::Down, probe.peer),
        _ if is_slow(evidence, a, b) || (has_cpu && is_throttled(evidence, a, b)) => fault(Kind::Slow, b),
        _ if has_cpu && is_disconnected && error_between(evidence, a, b).is_some() => fault(Kind::Unknown, b),
        (_, [x, y]) if y.mtu != 0 && x.mtu != y.mtu => fault(Kind::MtuDiffers, x.peer),
        _ => None,
    }
}

/// Returns the shortest round trip of the tests between two nodes, in seconds.
fn round_trip(evidence: &Evidence, a: u32, b: u32) -> Option<f64> {
    let probes = [evidence.probe(a, b), evidence.probe(b, a)];
    probes.into_iter().filter_map(|probe| probe?.round_trip_seconds).min_by(f64::total_cmp)
}

fn is_busy(evidence: &Evidence, node: u32) -> bool {
    let links = evidence.measured(node).into_iter().flat_map(|sample| &sample.links);
    links.map(|link| link.sent_bytes_per_second + link.received_bytes_per_second).sum::<f64>()
        >= BUSY_BYTES_PER_SECOND
}

fn is_throttled(evidence: &Evidence, a: u32, b: u32) -> bool {
    let limit = SLOW_TRANSFER_SECONDS.max(round_trip(evidence, a, b).unwrap_or(0.0) * TRANSFER_ROUND_TRIPS);
    let mut probes = [evidence.probe(a, b), evidence.probe(b, a)].into_iter().flatten();
    probes.any(|probe| probe.transfer_seconds >= limit) && !is_busy(evidence, a) && !is_busy(evidence, b)
}

fn is_slow(evidence: &Evidence, a: u32, b: u32) -> bool {
    let zone = |id: u32| evidence.node(id).map(|node| &node.zone);
    let floor = if zone(a) == zone(b) { SLOW_LINK_SECONDS } else { SLOW_SECONDS_BETWEEN_ZONES };
    let Some(seconds) = round_trip(evidence, a, b).filter(|seconds| *seconds >= floor) else { return false };
    let others = evidence.examinations.iter().flatten().filter(|one| one.node != a && one.node != b);
    let fastest =
        others.flat_map(|one| &one.links).filter_map(|probe| probe.round_trip_seconds).min_by(f64::total_cmp);
    !is_busy(evidence, a)
        && !is_busy(evidence, b)
        && fastest.is_none_or(|fastest| seconds >= fastest * SLOW_FACTOR)
}

/// Returns the share of the packets between two nodes that is lost in the worse direction.
fn loss(evidence: &Evidence, a: u32, b: u32) -> f64 {
    let both = [evidence.traffic(a, b), evidence.traffic(b, a)];
    both.into_iter().flatten().map(|link| link.loss_ratio).fold(0.0, f64::max)
}

/// Returns the number of recent corrupt messages between two nodes.
fn corruption(evidence: &Evidence, a: u32, b: u32) -> u64 {
    let both = [evidence.traffic(a, b), evidence.traffic(b, a)];
    both.into_iter().flatten().map(|link| link.corrupt_messages).fold(0, u64::saturating_add)
}

/// Returns a fault, the end of it that most faults of its kind share, and whether that end is the source.
fn most_common_end(evidence: &Evidence, faults: &[Fault]) -> Option<(Fault, u32, bool)> {
    let ends = faults.iter().flat_map(|fault| [(*fault, fault.from, true), (*fault, fault.to, false)]);
    ends.rev().max_by_key(|(one, node, as_source)| {
        let is_shared =
            |fault: &&Fault| fault.kind == one.kind && fault.other_end(*node, *as_source).is_some();
        let shared = faults.iter().filter(is_shared).count();
        // The links of a bad port reach the threshold one by one. The signs on the others already point to that port.
        if shared == 1 {
            let shows_signs = |peer: u32| match one.kind {
                Kind::Lossy => loss(evidence, *node, peer) > 0.0,
                Kind::Corrupting => corruption(evidence, *node, peer) > 0,
                _ => false,
            };
            return (shared, evidence.nodes().filter(|peer| shows_signs(peer.id)).count());
        }
        (shared, 0)
    })
}

/// Returns the finding for the links between `node` and `others`, of which `example` is one.
fn describe(evidence: &Evidence, example: Fault, node: u32, as_source: bool, others: &[u32]) -> Finding {
    let probe = evidence.probe(example.from, example.to).cloned().unwrap_or_else(|| LinkProbe {
        address: evidence.node(example.to).map(|node| node.data_address.clone()).unwrap_or_default(),
        ..LinkProbe::default()
    });
    let hub = evidence.node_name(node);
    let rest = list(&Vec::from_iter(others.iter().map(|id| evidence.node_name(*id))));
    let (sources, targets) = if as_source { (&hub, &rest) } else { (&rest, &hub) };
    let from = evidence.node_name(example.from);
    let to = evidence.node_name(example.to);
    let address = &probe.address;
    let host = host_of(address);
    let error = &probe.small_error;
    let finding = |code, summary| {
        Finding::new(Area::Links, code, summary)
            .error()
            .about(Rank::Network, Scope::Links(node, others.to_vec()))
    };
    let impairment = |code: &str, problem: &str| {
        Finding::new(Area::Links, code, format!("{problem} between {hub} and {rest}"))
            .about(Rank::Impairment, Scope::Links(node, others.to_vec()))
            .next_on(&from, format!("ping -c 100 -i 0.2 {host}"))
    };
    let ports = if others.len() > 1 { hub.clone() } else { format!("{hub} and {rest}") };
    let one_way = |problem: &str| {
        finding(
            health_codes::LINK_ONE_WAY,
            format!("One-way partition: {problem}, although the opposite direction works"),
        )
        .remedy(format!("check the firewall of {targets}, and the routes and outbound filters of {sources}"))
        .next_on(&to, "nft list ruleset")
    };
    let reverse_mtu = evidence.probe(example.to, example.from).map(|probe| probe.mtu);
    let mtus = match reverse_mtu.filter(|mtu| *mtu != 0 && *mtu != probe.mtu) {
        Some(mtu) => format!("the MTU is {} on {from} and {mtu} on {to}", probe.mtu),
        None => format!(
            "{from} uses an MTU of {}, which a switch, router or interface on the path does not carry",
            probe.mtu
        ),
    };
    let mismatch = || {
        finding(health_codes::LINK_MTU_MISMATCH, format!("MTU mismatch between {hub} and {rest}"))
            .remedy(format!("set the same MTU on {hub}, {rest} and every switch between them"))
            .next_on(&from, ping_command(host, probe.mtu))
    };
    match example.kind {
        Kind::Corrupting => impairment(health_codes::LINK_CORRUPTING, "Packets are corrupted")
            .cause("unknown; the damage passes TCP's checksum, but blockd rejects the messages")
            .remedy(format!("check the network card, offloads, memory and switch port of {ports}"))
            .next("blockctl explain LINK_CORRUPTING"),
        Kind::Lossy => {
            let percent = loss(evidence, example.from, example.to) * 100.0;
            impairment(health_codes::LINK_LOSSY, "Packet loss")
                .cause(format!("TCP retransmits {percent:.0}% of the packets between {from} and {to}"))
                .remedy(format!("check the cable, optic and switch port of {ports} for errors or congestion"))
        }
        Kind::Slow if is_throttled(evidence, example.from, example.to) => {
            impairment(health_codes::LINK_SLOW, "Low network throughput")
                .cause(format!("TCP needs over a second for 256 KiB between {from} and {to}"))
                .remedy(format!("check the port speed, rate limits and other traffic of {ports}"))
        }
        Kind::Slow => {
            let time = milliseconds(round_trip(evidence, example.from, example.to).unwrap_or_default());
            impairment(health_codes::LINK_SLOW, "High network latency")
                .cause(format!("the shortest round trip between {from} and {to} takes {time}"))
                .remedy(format!("check the route, the port speed and the other traffic of {ports}"))
        }
        Kind::Unknown => {
            let error = error_between(evidence, example.from, example.to).unwrap_or(error);
            impairment(health_codes::LINK_DOWN, "Connections fail")
                .cause(format!("unknown; {from} and {to} can connect, but their test fails ({error})"))
                .remedy(format!("check the logs, the load and the network of {ports}"))
        }
        Kind::Down => finding(
            health_codes::LINK_DOWN,
            format!("The network between {hub} and {rest} is partitioned"),
        )
        .cause(format!("{from} cannot connect to {to} at {address} ({error})"))
        .remedy(format!(
            "check the cables, switches and routes between them; if a ping is answered, a firewall blocks \
                     {address}"
        ))
        .next_on(&from, format!("ping -c 3 {host}")),
        Kind::OneWayPackets => one_way(&format!("packets from {sources} do not reach {targets}"))
            .cause(format!("connections fail both ways, and test datagrams arrive only from {to} at {from}")),
        Kind::OneWayConnections => one_way(&format!("{sources} cannot connect to {targets}")).cause(format!(
            "a connection from {from} to {address} fails ({error}), but {to} can connect to {from}"
        )),
        Kind::LargePacketsLost => {
            mismatch().cause(format!("small packets pass, but full-size packets are lost; {mtus}"))
        }
        Kind::MtuDiffers => {
            let finding =
                mismatch().cause(format!("{mtus}; the test has passed because TCP uses the smaller one"));
            Finding { rank: Rank::Independent, ..finding.graded(Grade::Warning) }
        }
    }
}

/// Returns the command that sends packets of `mtu` bytes, which must not be fragmented.
fn ping_command(host: &str, mtu: u32) -> String {
    let headers = if host.contains(':') { 48 } else { 28 };
    let mtu = if mtu > headers { mtu.min(PACKET_MAX) } else { ETHERNET_MTU };
    format!("ping -c 3 -M do -s {} {host}", mtu - headers)
}
