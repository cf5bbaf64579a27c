//! The network between each pair of nodes, judged from the tests of both ends.

use crate::doctor::evidence::{Evidence, host_of};
use crate::doctor::report::{Area, Finding, Grade, Rank, Report, Scope, milliseconds};
use api::v1::{LinkProbe, Node};
use errors::health_codes;
use proto::text::{count, list};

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
    /// The ends have different MTUs, which TCP has been able to work around.
    MtuDiffers,
}

impl Kind {
    fn has_direction(self) -> bool {
        matches!(self, Kind::OneWayPackets | Kind::OneWayConnections)
    }
}

/// A faulty link. `from` has made the `probe` that has failed, and has the larger MTU if both have.
#[derive(Clone, Copy)]
struct Fault<'a> {
    kind: Kind,
    from: u32,
    to: u32,
    probe: &'a LinkProbe,
}

impl Fault<'_> {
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
    let nodes: Vec<&Node> = evidence.nodes().filter(|node| node.up || evidence.is_running(node)).collect();
    let pairs = nodes.iter().enumerate().flat_map(|(i, a)| nodes[i + 1..].iter().map(|b| (a.id, b.id)));
    let tested: Vec<_> =
        pairs.filter(|(a, b)| evidence.probe(*a, *b).or(evidence.probe(*b, *a)).is_some()).collect();
    let mut faults: Vec<Fault> = tested.iter().filter_map(|(a, b)| judge(evidence, *a, *b)).collect();
    if evidence.nodes().count() == 1 {
        report.areas.insert(Area::Links, "none, because there is only one node".into());
    } else if !tested.is_empty() {
        let probes = evidence.examinations.iter().flatten().flat_map(|examination| &examination.links);
        let slowest = probes.filter_map(|probe| probe.round_trip_seconds).max_by(f64::total_cmp);
        let slowest = slowest.map(|seconds| format!("; round trip up to {}", milliseconds(seconds)));
        let working = tested.len() - faults.len();
        let all = count(tested.len(), "link");
        report.areas.insert(
            Area::Links,
            format!("{working} of {all} passed with large packets{}", slowest.unwrap_or_default()),
        );
    }
    // One misconfigured host breaks all its links, which should be one finding.
    while let Some((first, node, as_source)) = most_common_end(&faults) {
        let belongs = |fault: &Fault| fault.other_end(node, as_source).filter(|_| fault.kind == first.kind);
        let others: Vec<u32> = faults.iter().filter_map(belongs).collect();
        faults.retain(|fault| belongs(fault).is_none());
        report.findings.push(describe(evidence, first, node, as_source, others));
    }
}

fn judge(evidence: &Evidence, a: u32, b: u32) -> Option<Fault<'_>> {
    let probe = |from, to| evidence.probe(from, to).map(|probe| Fault { kind: Kind::Down, from, to, probe });
    let mut ends: Vec<Fault> = [probe(a, b), probe(b, a)].into_iter().flatten().collect();
    ends.sort_by_key(|end| std::cmp::Reverse(end.probe.mtu));
    let as_kind = |kind, end: &Fault<'_>| Some(Fault { kind, ..probe(end.from, end.to)? });
    let (failed, passed): (Vec<Fault>, Vec<Fault>) =
        ends.iter().partition(|end| !end.probe.small_error.is_empty());
    match (&failed[..], &passed[..]) {
        // The end that has received datagrams is the one whose own packets are lost.
        ([x, y], _) if x.probe.received_datagrams != y.probe.received_datagrams => {
            as_kind(Kind::OneWayPackets, if x.probe.received_datagrams { x } else { y })
        }
        ([end], [_]) => as_kind(Kind::OneWayConnections, end),
        ([end, ..], _) => as_kind(Kind::Down, end),
        ([], _) => match (ends.iter().find(|end| !end.probe.large_error.is_empty()), &ends[..]) {
            (Some(end), _) => as_kind(Kind::LargePacketsLost, end),
            (None, [x, y]) if y.probe.mtu != 0 && x.probe.mtu != y.probe.mtu => as_kind(Kind::MtuDiffers, x),
            (None, _) => None,
        },
    }
}

/// Returns a fault, the end of it that most faults of its kind share, and whether that end is the source.
fn most_common_end<'a>(faults: &[Fault<'a>]) -> Option<(Fault<'a>, u32, bool)> {
    let ends = faults.iter().flat_map(|fault| [(*fault, fault.from, true), (*fault, fault.to, false)]);
    ends.rev().max_by_key(|(one, node, as_source)| {
        faults
            .iter()
            .filter(|fault| fault.kind == one.kind && fault.other_end(*node, *as_source).is_some())
            .count()
    })
}

/// Returns the finding for the links between `node` and `others`, of which `example` is one.
fn describe(evidence: &Evidence, example: Fault, node: u32, as_source: bool, others: Vec<u32>) -> Finding {
    let Fault { kind, probe, .. } = example;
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
            .about(Rank::Network, Scope::Links(node, others.clone()))
    };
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
    match kind {
        Kind::Down => {
            finding(health_codes::LINK_DOWN, format!("The network between {hub} and {rest} is partitioned"))
                .cause(format!("{from} cannot connect to {to} at {address} ({error})"))
                .remedy("check the cables, switches, routes and firewalls between them")
                .next_on(&from, format!("ping -c 3 {host}"))
        }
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
