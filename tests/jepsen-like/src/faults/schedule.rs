//! The fault schedule, a pure function of the seed, and the cluster state that a set of active faults requires.

use crate::rng::Rng;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The number of metads. They run on the first nodes.
pub const METADS: u32 = 3;
/// The fault-free time at the start of a run, in milliseconds.
const WARMUP_MS: u64 = 2_000;
/// The earliest time of the first corruption fault and the minimum interval between two, in milliseconds.
const CORRUPTION_TIMES_MS: (u64, u64) = (40_000, 120_000);
/// The length from which a run must exercise every kind of activity, in milliseconds.
pub const LONG_RUN_MS: u64 = 300_000;
/// The time for which a write waits while a full drive frees space, with a margin, in milliseconds.
pub const SPACE_WAIT_MS: u64 = 12_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// Kills a node's blockd with SIGKILL.
    Kill,
    /// Kills all processes of a node with SIGKILL.
    Machine,
    /// Cuts the power of a node without a metad. Falls back to `Machine` unless the cluster is healthy.
    Power,
    /// Kills the metad that is the leader when the fault starts.
    Leader,
    /// Kills every process of the cluster at once.
    Everything,
    /// Suspends a node's blockd with SIGSTOP.
    Stop,
    /// Suspends all processes of a node, like a paused machine.
    Pause,
    /// Partitions one node from all others.
    Isolate,
    /// Partitions the listed nodes from the others.
    Halves,
    /// Like `Halves`, but the last listed node can reach both sides.
    Bridge,
    /// Drops packets from the first listed node to the other listed nodes, in that direction only.
    OneWay,
    /// Limits a node's outgoing bandwidth.
    Slow,
    /// Lowers the full threshold, so that the drives refuse new allocations.
    Full,
    /// Corrupts one drive, which is chosen when the fault starts. The schedule pauses until the repair is
    /// complete, because another fault could leave a corrupt replica as the last one.
    Corruption,
    /// Moves the guests to the listed node. Some keep using the old node for a while.
    Move,
}

impl Kind {
    /// The kinds that run one at a time, in shuffled rounds that include each kind once.
    const MAIN: [Kind; 13] = [
        Kind::Kill,
        Kind::Machine,
        Kind::Power,
        Kind::Full,
        Kind::Leader,
        Kind::Everything,
        Kind::Stop,
        Kind::Pause,
        Kind::Isolate,
        Kind::Halves,
        Kind::Bridge,
        Kind::OneWay,
        Kind::Slow,
    ];
    /// The kinds that may overlap those of `MAIN`.
    const SECOND: [Kind; 4] = [Kind::Kill, Kind::Stop, Kind::Slow, Kind::Leader];

    pub fn label(self) -> &'static str {
        match self {
            Kind::Kill => "blockd killed",
            Kind::Machine => "node killed",
            Kind::Power => "power cut",
            Kind::Full => "drives full",
            Kind::Corruption => "drive corrupted",
            Kind::Leader => "metad leader killed",
            Kind::Everything => "all killed",
            Kind::Stop => "blockd stopped",
            Kind::Pause => "node stopped",
            Kind::Isolate => "node isolated",
            Kind::Halves => "partition",
            Kind::Bridge => "bridged partition",
            Kind::OneWay => "one-way partition",
            Kind::Slow => "slow link",
            Kind::Move => "guests move",
        }
    }
}

/// One scheduled fault.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fault {
    /// The start time, relative to the start of the run.
    pub at_ms: u64,
    /// The time until the fault is reverted.
    pub length_ms: u64,
    pub kind: Kind,
    /// The affected nodes. Their meaning depends on `kind`.
    pub nodes: Vec<u32>,
}

impl Fault {
    pub fn end_ms(&self) -> u64 {
        self.at_ms + self.length_ms
    }
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.kind.label())?;
        let names: Vec<String> = self.nodes.iter().map(|n| format!("n{n}")).collect();
        if names.is_empty() { Ok(()) } else { write!(f, " ({})", names.join(" ")) }
    }
}

/// Returns the faults of a run, sorted by start time. All of them end within `length_ms`.
pub fn schedule(seed: u64, nodes: u32, length_ms: u64) -> Vec<Fault> {
    let mut all = lane(&mut Rng::new(seed, 1), nodes, WARMUP_MS, length_ms, &Kind::MAIN, (1_000, 4_000));
    // Faults overlap only after the first third of the run.
    all.extend(lane(&mut Rng::new(seed, 2), nodes, length_ms / 3, length_ms, &Kind::SECOND, (4_000, 20_000)));
    all.extend(lane(&mut Rng::new(seed, 3), nodes, WARMUP_MS, length_ms, &[Kind::Move], (5_000, 15_000)));
    all.sort_by_key(|f| f.at_ms);
    all.extend(corruption_faults(&all));
    all.sort_by_key(|f| f.at_ms);
    all
}

/// Places corruption faults in the gaps between `others`, which must be sorted by start time.
fn corruption_faults(others: &[Fault]) -> Vec<Fault> {
    let mut all = Vec::new();
    let mut at_ms = CORRUPTION_TIMES_MS.0;
    for f in others {
        if at_ms < f.at_ms {
            all.push(Fault { at_ms, length_ms: 0, kind: Kind::Corruption, nodes: Vec::new() });
            at_ms += CORRUPTION_TIMES_MS.1;
        }
        at_ms = at_ms.max(f.end_ms() + 1);
    }
    all
}

/// Schedules a sequence of non-overlapping faults of the given kinds, separated by pauses within the range `gap`.
fn lane(
    rng: &mut Rng,
    nodes: u32,
    from_ms: u64,
    until_ms: u64,
    kinds: &[Kind],
    gap: (u64, u64),
) -> Vec<Fault> {
    let mut all = Vec::new();
    let mut round: Vec<Kind> = Vec::new();
    let mut at_ms = from_ms + rng.below(gap.0);
    loop {
        let kind = round.pop().unwrap_or_else(|| {
            round = kinds.to_vec();
            rng.shuffle(&mut round);
            round.pop().expect("the list of kinds is not empty")
        });
        let mut length_ms = length(rng, kind);
        // A long run must see writes fail for lack of space.
        if kind == Kind::Full && until_ms >= LONG_RUN_MS {
            length_ms += SPACE_WAIT_MS;
        }
        if at_ms + length_ms > until_ms {
            return all;
        }
        let fault = Fault { at_ms, length_ms, kind, nodes: targets(rng, kind, nodes) };
        at_ms = fault.end_ms() + rng.within(gap.0, gap.1);
        all.push(fault);
    }
}

/// Draws a fault's duration in milliseconds. Most are close to the system's timeouts (0.3 s, 2 s and 3 s),
/// where races are most likely.
fn length(rng: &mut Rng, kind: Kind) -> u64 {
    match kind {
        Kind::Move => 0,
        Kind::Everything => rng.within(0, 1_000),
        _ => match rng.below(10) {
            0..=2 => rng.within(100, 1_500),
            3..=7 => rng.within(1_500, 6_000),
            _ => rng.within(6_000, 12_000),
        },
    }
}

fn targets(rng: &mut Rng, kind: Kind, nodes: u32) -> Vec<u32> {
    let mut all: Vec<u32> = if kind == Kind::Power { forgetful(nodes) } else { 1..=nodes }.collect();
    rng.shuffle(&mut all);
    let some = |n: u64| usize::try_from(n).expect("the node count fits in usize");
    let count = match kind {
        Kind::Leader | Kind::Everything | Kind::Full => 0,
        Kind::Halves | Kind::Bridge => some(rng.within(2, u64::from(nodes) / 2)),
        Kind::OneWay => some(rng.within(2, u64::from(nodes))),
        _ => 1,
    };
    all.truncate(count);
    all
}

/// Returns the nodes that support power cuts, which are those without a metad.
pub fn forgetful(nodes: u32) -> std::ops::RangeInclusive<u32> {
    METADS + 1..=nodes
}

/// A daemon, identified by its node number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Process {
    Metad(u32),
    Blockd(u32),
}

/// The cluster state that a set of active faults requires.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TargetState {
    pub dead: BTreeSet<Process>,
    pub stopped: BTreeSet<Process>,
    /// The (from, to) directions in which packets are dropped.
    pub cut: BTreeSet<(u32, u32)>,
    pub slow: BTreeSet<u32>,
    /// The nodes without power, whose drives lose unflushed data.
    pub powered_off: BTreeSet<u32>,
    pub full: bool,
}

impl TargetState {
    pub fn of<'a>(active: impl IntoIterator<Item = &'a Fault>, nodes: u32) -> TargetState {
        let mut w = TargetState::default();
        for f in active {
            w.add(f, nodes);
        }
        w
    }

    fn add(&mut self, f: &Fault, nodes: u32) {
        let first = f.nodes.first().copied();
        let others = || (1..=nodes).filter(|n| !f.nodes.contains(n));
        match f.kind {
            Kind::Kill => self.dead.extend(first.map(Process::Blockd)),
            Kind::Machine => self.dead.extend(first.into_iter().flat_map(machine)),
            Kind::Power => {
                self.dead.extend(first.into_iter().flat_map(machine));
                self.powered_off.extend(first);
            }
            Kind::Full => self.full = true,
            Kind::Leader => self.dead.extend(first.map(Process::Metad)),
            Kind::Everything => self.dead.extend((1..=nodes).flat_map(machine)),
            Kind::Stop => self.stopped.extend(first.map(Process::Blockd)),
            Kind::Pause => self.stopped.extend(first.into_iter().flat_map(machine)),
            Kind::Isolate | Kind::Halves => self.partition(&f.nodes, others()),
            Kind::Bridge => self.partition(&f.nodes[..f.nodes.len() - 1], others()),
            Kind::OneWay => self.cut.extend(f.nodes[1..].iter().map(|to| (f.nodes[0], *to))),
            Kind::Slow => self.slow.extend(first),
            Kind::Move | Kind::Corruption => {}
        }
    }

    fn partition(&mut self, side: &[u32], others: impl Iterator<Item = u32>) {
        for b in others {
            self.cut.extend(side.iter().flat_map(|a| [(*a, b), (b, *a)]));
        }
    }
}

/// Returns the daemons that run on a node.
pub fn machine(node: u32) -> impl Iterator<Item = Process> {
    (node <= METADS).then_some(Process::Metad(node)).into_iter().chain([Process::Blockd(node)])
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTES: u64 = 60_000;

    #[test]
    fn schedule_depends_only_on_the_seed() {
        assert_eq!(schedule(7, 5, 5 * MINUTES), schedule(7, 5, 5 * MINUTES));
        assert_ne!(schedule(7, 5, 5 * MINUTES), schedule(8, 5, 5 * MINUTES));
        // A recorded seed must keep producing the same schedule in later versions.
        let first: Vec<String> = schedule(1, 5, 20_000).iter().map(|f| format!("{} {f}", f.at_ms)).collect();
        assert_eq!(first, SCHEDULE_OF_SEED_1);
    }
    const SCHEDULE_OF_SEED_1: [&str; 6] = [
        "2786 all killed",
        "3679 guests move (n4)",
        "6785 slow link (n5)",
        "10243 metad leader killed",
        "11753 node killed (n4)",
        "12132 guests move (n2)",
    ];

    #[test]
    fn schedule_includes_every_kind_and_ends_in_time() {
        for seed in 0..200 {
            let all = schedule(seed, 5, 3 * MINUTES);
            let kinds: BTreeSet<Kind> = all.iter().map(|f| f.kind).collect();
            assert_eq!(kinds.len(), Kind::MAIN.len() + 2, "seed {seed}: {kinds:?}");
            for corrupt in all.iter().filter(|f| f.kind == Kind::Corruption) {
                let then = all.iter().filter(|f| (f.at_ms..=f.end_ms()).contains(&corrupt.at_ms));
                assert_eq!(then.count(), 1, "seed {seed}: corruption must not overlap another fault");
            }
            assert!(all.iter().all(|f| f.at_ms >= WARMUP_MS && f.end_ms() <= 3 * MINUTES), "seed {seed}");
            assert!(all.iter().all(|f| f.nodes.iter().all(|n| (1..=5).contains(n))), "seed {seed}");
        }
    }

    fn fault(kind: Kind, nodes: &[u32]) -> Fault {
        Fault { at_ms: 0, length_ms: 1, kind, nodes: nodes.to_vec() }
    }

    #[test]
    fn partitions_block_the_expected_directions() {
        let w = TargetState::of([&fault(Kind::Bridge, &[1, 2])], 4);
        assert_eq!(w.cut, BTreeSet::from([(1, 3), (3, 1), (1, 4), (4, 1)]));
        let w = TargetState::of([&fault(Kind::Halves, &[1, 2])], 3);
        assert_eq!(w.cut, BTreeSet::from([(1, 3), (3, 1), (2, 3), (3, 2)]));
        let w = TargetState::of([&fault(Kind::OneWay, &[3, 1])], 3);
        assert_eq!(w.cut, BTreeSet::from([(3, 1)]));
    }

    #[test]
    fn overlapping_faults_combine() {
        let kill = fault(Kind::Kill, &[2]);
        let machine = fault(Kind::Machine, &[2]);
        let both = TargetState::of([&kill, &machine], 5);
        assert_eq!(both.dead, BTreeSet::from([Process::Metad(2), Process::Blockd(2)]));
        assert_eq!(TargetState::of([&kill], 5).dead, BTreeSet::from([Process::Blockd(2)]));
        assert_eq!(
            TargetState::of([&fault(Kind::Machine, &[5])], 5).dead,
            BTreeSet::from([Process::Blockd(5)])
        );
        assert_eq!(TargetState::of([&fault(Kind::Everything, &[])], 5).dead.len(), 8);
    }
}
