//! What is done to the cluster, and when: a pure function of the seed.

use crate::chance::Chance;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// metads of a cluster: on its first nodes.
pub const METADS: u32 = 3;
/// Nothing happens at first, milliseconds.
const CALM: u64 = 2_000;
/// When a drive rots first, and how long after that again, milliseconds.
const ROT: (u64, u64) = (40_000, 120_000);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// A node's blockd, by SIGKILL.
    Kill,
    /// All that runs on a node, by SIGKILL.
    Machine,
    /// A node's power, if everything is whole just then; else as `Machine`. One of those whose drives can forget.
    Power,
    /// The metad that leads; who that is turns out when it begins.
    Leader,
    /// Every process of the cluster, at once.
    Everything,
    /// A node's blockd, by SIGSTOP and SIGCONT.
    Stop,
    /// All that runs on a node, as a machine that is paused.
    Pause,
    /// A node hears nobody, and nobody hears it.
    Alone,
    /// The named nodes and the others do not hear each other.
    Halves,
    /// As halves, but the last of the named ones and the others do hear each other.
    Bridge,
    /// The first of the named nodes is heard no more by the other named ones; it hears them.
    OneWay,
    /// What a node sends has to go through a narrow pipe.
    Slow,
    /// Drives call themselves full: nothing new fits on them.
    Full,
    /// Bytes of one drive change under the guests; whose turns out when it begins. The plan waits until they are mended:
    /// another fault could leave a bad copy as the last one.
    Rot,
    /// The guests go to the named node. No fault: they do so in good order, or cling to the old one for a while.
    Move,
}

impl Kind {
    /// Those that come one after the other, in rounds: each has its turn.
    const MAIN: [Kind; 13] = [
        Kind::Kill,
        Kind::Machine,
        Kind::Power,
        Kind::Full,
        Kind::Leader,
        Kind::Everything,
        Kind::Stop,
        Kind::Pause,
        Kind::Alone,
        Kind::Halves,
        Kind::Bridge,
        Kind::OneWay,
        Kind::Slow,
    ];
    /// Those that come on top.
    const SECOND: [Kind; 4] = [Kind::Kill, Kind::Stop, Kind::Slow, Kind::Leader];

    pub fn word(self) -> &'static str {
        match self {
            Kind::Kill => "blockd killed",
            Kind::Machine => "node killed",
            Kind::Power => "power cut",
            Kind::Full => "drives full",
            Kind::Rot => "drive rots",
            Kind::Leader => "metad leader killed",
            Kind::Everything => "all killed",
            Kind::Stop => "blockd stopped",
            Kind::Pause => "node stopped",
            Kind::Alone => "cut off",
            Kind::Halves => "halves",
            Kind::Bridge => "bridge",
            Kind::OneWay => "one way",
            Kind::Slow => "slow link",
            Kind::Move => "guests move",
        }
    }
}

/// One thing that is done to the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fault {
    /// Since the beginning of the run.
    pub at_ms: u64,
    /// Then it is taken back.
    pub length_ms: u64,
    pub kind: Kind,
    /// Whom it hits, as `kind` says.
    pub nodes: Vec<u32>,
}

impl Fault {
    pub fn end_ms(&self) -> u64 {
        self.at_ms + self.length_ms
    }
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.kind.word())?;
        let names: Vec<String> = self.nodes.iter().map(|n| format!("n{n}")).collect();
        if names.is_empty() { Ok(()) } else { write!(f, " ({})", names.join(" ")) }
    }
}

/// All faults of a run of `length_ms`, by their beginning; all are over when it ends.
pub fn plan(seed: u64, nodes: u32, length_ms: u64) -> Vec<Fault> {
    let mut all = lane(&mut Chance::new(seed, 1), nodes, CALM, length_ms, &Kind::MAIN, (1_000, 4_000));
    // The first third has one at a time.
    all.extend(lane(
        &mut Chance::new(seed, 2),
        nodes,
        length_ms / 3,
        length_ms,
        &Kind::SECOND,
        (4_000, 20_000),
    ));
    all.extend(lane(&mut Chance::new(seed, 3), nodes, CALM, length_ms, &[Kind::Move], (5_000, 15_000)));
    all.sort_by_key(|f| f.at_ms);
    all.extend(rots(&all));
    all.sort_by_key(|f| f.at_ms);
    all
}

/// In gaps between the other faults, which are given by their beginning.
fn rots(others: &[Fault]) -> Vec<Fault> {
    let (mut all, mut at_ms) = (Vec::new(), ROT.0);
    for f in others {
        if at_ms < f.at_ms {
            all.push(Fault { at_ms, length_ms: 0, kind: Kind::Rot, nodes: Vec::new() });
            at_ms += ROT.1;
        }
        at_ms = at_ms.max(f.end_ms() + 1);
    }
    all
}

fn lane(
    chance: &mut Chance,
    nodes: u32,
    from_ms: u64,
    until_ms: u64,
    kinds: &[Kind],
    gap: (u64, u64),
) -> Vec<Fault> {
    let mut all = Vec::new();
    let mut round: Vec<Kind> = Vec::new();
    let mut at_ms = from_ms + chance.below(gap.0);
    loop {
        let kind = round.pop().unwrap_or_else(|| {
            round = kinds.to_vec();
            chance.shuffle(&mut round);
            round.pop().expect("a lane has kinds")
        });
        let length_ms = length(chance, kind);
        if at_ms + length_ms > until_ms {
            return all;
        }
        let fault = Fault { at_ms, length_ms, kind, nodes: targets(chance, kind, nodes) };
        at_ms = fault.end_ms() + chance.within(gap.0, gap.1);
        all.push(fault);
    }
}

/// Mostly short ones: beside the limits of the product (0.3 s, 2 s, 3 s) much happens.
fn length(chance: &mut Chance, kind: Kind) -> u64 {
    match kind {
        Kind::Move => 0,
        Kind::Everything => chance.within(0, 1_000),
        _ => match chance.below(10) {
            0..=2 => chance.within(100, 1_500),
            3..=7 => chance.within(1_500, 6_000),
            _ => chance.within(6_000, 12_000),
        },
    }
}

fn targets(chance: &mut Chance, kind: Kind, nodes: u32) -> Vec<u32> {
    let mut all: Vec<u32> = if kind == Kind::Power { forgetful(nodes) } else { 1..=nodes }.collect();
    chance.shuffle(&mut all);
    let some = |n: u64| usize::try_from(n).expect("a few nodes");
    let count = match kind {
        Kind::Leader | Kind::Everything | Kind::Full => 0,
        Kind::Halves | Kind::Bridge => some(chance.within(2, u64::from(nodes) / 2)),
        Kind::OneWay => some(chance.within(2, u64::from(nodes))),
        _ => 1,
    };
    all.truncate(count);
    all
}

/// Nodes whose drives can lose power: those without a metad.
pub fn forgetful(nodes: u32) -> std::ops::RangeInclusive<u32> {
    METADS + 1..=nodes
}

/// A daemon.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Process {
    Metad(u32),
    Blockd(u32),
}

/// What must be so while these faults last.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct World {
    pub dead: BTreeSet<Process>,
    pub stopped: BTreeSet<Process>,
    /// (a, b): b does not hear a.
    pub cut: BTreeSet<(u32, u32)>,
    pub slow: BTreeSet<u32>,
    /// Nodes without power: their drives lose what was not flushed.
    pub dark: BTreeSet<u32>,
    pub full: bool,
}

impl World {
    pub fn of<'a>(active: impl IntoIterator<Item = &'a Fault>, nodes: u32) -> World {
        let mut w = World::default();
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
                self.dark.extend(first);
            }
            Kind::Full => self.full = true,
            Kind::Leader => self.dead.extend(first.map(Process::Metad)),
            Kind::Everything => self.dead.extend((1..=nodes).flat_map(machine)),
            Kind::Stop => self.stopped.extend(first.map(Process::Blockd)),
            Kind::Pause => self.stopped.extend(first.into_iter().flat_map(machine)),
            Kind::Alone | Kind::Halves => self.part(&f.nodes, others()),
            Kind::Bridge => self.part(&f.nodes[..f.nodes.len() - 1], others()),
            Kind::OneWay => self.cut.extend(f.nodes[1..].iter().map(|to| (f.nodes[0], *to))),
            Kind::Slow => self.slow.extend(first),
            Kind::Move | Kind::Rot => {}
        }
    }

    fn part(&mut self, side: &[u32], others: impl Iterator<Item = u32>) {
        for b in others {
            self.cut.extend(side.iter().flat_map(|a| [(*a, b), (b, *a)]));
        }
    }
}

/// What runs on a node.
pub fn machine(node: u32) -> impl Iterator<Item = Process> {
    (node <= METADS).then_some(Process::Metad(node)).into_iter().chain([Process::Blockd(node)])
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTES: u64 = 60_000;

    #[test]
    fn a_plan_follows_from_its_seed_alone() {
        assert_eq!(plan(7, 5, 5 * MINUTES), plan(7, 5, 5 * MINUTES));
        assert_ne!(plan(7, 5, 5 * MINUTES), plan(8, 5, 5 * MINUTES));
        // For ever: a seed that was written down must mean the same.
        let first: Vec<String> = plan(1, 5, 20_000).iter().map(|f| format!("{} {f}", f.at_ms)).collect();
        assert_eq!(first, PLAN_OF_SEED_1);
    }
    const PLAN_OF_SEED_1: [&str; 6] = [
        "2786 all killed",
        "3679 guests move (n4)",
        "6785 slow link (n5)",
        "10243 metad leader killed",
        "11753 node killed (n4)",
        "12132 guests move (n2)",
    ];

    #[test]
    fn every_kind_has_its_turn_and_all_is_over_in_time() {
        for seed in 0..200 {
            let all = plan(seed, 5, 3 * MINUTES);
            let kinds: BTreeSet<Kind> = all.iter().map(|f| f.kind).collect();
            assert_eq!(kinds.len(), Kind::MAIN.len() + 2, "seed {seed}: {kinds:?}");
            for rot in all.iter().filter(|f| f.kind == Kind::Rot) {
                let then = all.iter().filter(|f| (f.at_ms..=f.end_ms()).contains(&rot.at_ms));
                assert_eq!(then.count(), 1, "seed {seed}: rot comes alone");
            }
            assert!(all.iter().all(|f| f.at_ms >= CALM && f.end_ms() <= 3 * MINUTES), "seed {seed}");
            assert!(all.iter().all(|f| f.nodes.iter().all(|n| (1..=5).contains(n))), "seed {seed}");
        }
    }

    fn fault(kind: Kind, nodes: &[u32]) -> Fault {
        Fault { at_ms: 0, length_ms: 1, kind, nodes: nodes.to_vec() }
    }

    #[test]
    fn a_bridge_hears_both_sides_and_the_sides_do_not_hear_each_other() {
        let w = World::of([&fault(Kind::Bridge, &[1, 2])], 4);
        assert_eq!(w.cut, BTreeSet::from([(1, 3), (3, 1), (1, 4), (4, 1)]));
        let w = World::of([&fault(Kind::Halves, &[1, 2])], 3);
        assert_eq!(w.cut, BTreeSet::from([(1, 3), (3, 1), (2, 3), (3, 2)]));
        let w = World::of([&fault(Kind::OneWay, &[3, 1])], 3);
        assert_eq!(w.cut, BTreeSet::from([(3, 1)]));
    }

    #[test]
    fn what_two_faults_want_ends_with_the_second() {
        let (kill, machine) = (fault(Kind::Kill, &[2]), fault(Kind::Machine, &[2]));
        let both = World::of([&kill, &machine], 5);
        assert_eq!(both.dead, BTreeSet::from([Process::Metad(2), Process::Blockd(2)]));
        assert_eq!(World::of([&kill], 5).dead, BTreeSet::from([Process::Blockd(2)]));
        assert_eq!(World::of([&fault(Kind::Machine, &[5])], 5).dead, BTreeSet::from([Process::Blockd(5)]));
        assert_eq!(World::of([&fault(Kind::Everything, &[])], 5).dead.len(), 8);
    }
}
