//! Tests of retention lists that arrive late, twice, out of order or never. The store is compared with
//! metad's true state, and with a model of the views that it should serve.
//!
//! The tests use [`Bench`](super::bench::Bench), a store with one replica on a simulated drive whose I/O
//! completes immediately.

use super::bench::{BRANCH, Bench, CHUNK, INCARNATION, g};
use super::{History, Op, op, resync};
use proptest::prelude::*;
use proto::message::View;
use proto::record::Checksum;
use proto::{CommitIndex, Incarnation, RetentionList, Span};
use std::collections::{BTreeMap, BTreeSet};
use store::{Effect, Event};

#[derive(Clone, Debug)]
enum Step {
    Io(Op),
    Seal,
    Confirm,
    AbortSeal,
    /// The session learns that the seal was aborted.
    LearnAbort,
    Delete(usize),
    Drop,
    Promote,
    /// metad issues the list again.
    IssueList,
    /// An outstanding list is delivered. If the flag is set, it may be delivered again later.
    Deliver(usize, bool),
    Time,
    Crash(bool),
}

fn step() -> impl Strategy<Value = Step> {
    let io = op().prop_filter("seals are separate steps", |op| !matches!(op, Op::Seal(_) | Op::Withdraw(..)));
    prop_oneof![
        10 => io.prop_map(Step::Io),
        3 => Just(Step::Seal),
        4 => Just(Step::Confirm),
        1 => Just(Step::AbortSeal),
        1 => Just(Step::LearnAbort),
        2 => (0usize..4).prop_map(Step::Delete),
        1 => Just(Step::Drop),
        2 => Just(Step::Promote),
        2 => Just(Step::IssueList),
        6 => (0usize..4, any::<bool>()).prop_map(|(i, again)| Step::Deliver(i, again)),
        3 => Just(Step::Time),
        1 => any::<bool>().prop_map(Step::Crash),
    ]
}

/// metad's state and two replicas. `target` receives lists unreliably. `source` is always in-sync and never
/// receives one.
struct World {
    source: Bench,
    target: Bench,
    history: History,
    head: u32,
    open: u32,
    sealing: Option<u32>,
    kept: BTreeSet<u32>,
    in_sync: bool,
    index: u64,
    outstanding: Vec<RetentionList>,
    /// The content of each sealed view when its seal was confirmed.
    contents: BTreeMap<u32, Vec<Option<Checksum>>>,
    /// The views that the target really holds.
    held: BTreeSet<u32>,
    /// The views that the target should serve, by the index of the last list that it applied.
    expected: BTreeMap<u64, BTreeSet<u32>>,
    applied: u64,
    confirmed: u64,
    attempt: u64,
}

impl World {
    fn new() -> World {
        World {
            source: Bench::new(false),
            target: Bench::new(false),
            history: History::new(),
            head: 1,
            open: 1,
            sealing: None,
            kept: BTreeSet::new(),
            in_sync: true,
            index: 1,
            outstanding: Vec::new(),
            contents: BTreeMap::new(),
            held: BTreeSet::new(),
            expected: BTreeMap::from([(0, BTreeSet::new())]),
            applied: 0,
            confirmed: 0,
            attempt: 0,
        }
    }
    fn issue_list(&mut self) {
        self.index += 1;
        let retained: Vec<u32> = self.kept.iter().copied().collect();
        let incomplete = if self.in_sync { vec![] } else { vec![(CHUNK, INCARNATION)] };
        let list = super::list(self.index, self.open, self.head, &retained);
        self.outstanding.push(RetentionList { incomplete, ..list });
    }
    fn step(&mut self, step: &Step) {
        match step {
            Step::Io(op) => {
                let mut both = vec![&mut self.source];
                if self.in_sync {
                    both.push(&mut self.target);
                }
                self.history.apply(op, &mut both);
            }
            Step::Seal if self.sealing.is_none() && self.head < 9 => {
                self.sealing = Some(self.head);
                self.kept.insert(self.head);
                self.head += 1;
                self.issue_list();
            }
            Step::Confirm => {
                let Some(sealed) = self.sealing.take() else { return };
                for replica in [&mut self.source, &mut self.target] {
                    replica.request(proto::message::Request::Flush);
                }
                self.open = self.head;
                self.history.generation = self.head;
                self.contents.insert(sealed, self.source.at(sealed, false));
                if self.in_sync {
                    self.held.insert(sealed);
                }
                self.issue_list();
            }
            Step::AbortSeal => {
                let Some(sealing) = self.sealing.take() else { return };
                self.kept.remove(&sealing);
                self.issue_list();
            }
            Step::LearnAbort if self.sealing.is_none() => self.history.generation = self.head,
            Step::Delete(i) => {
                let sealed: Vec<u32> =
                    self.kept.iter().copied().filter(|n| Some(*n) != self.sealing).collect();
                if let Some(n) = sealed.get(i % sealed.len().max(1)) {
                    self.kept.remove(n);
                    self.issue_list();
                }
            }
            Step::Drop => {
                self.in_sync = false;
                self.issue_list();
            }
            Step::Promote if !self.in_sync => self.promote(),
            Step::IssueList => self.issue_list(),
            Step::Deliver(i, again) if !self.outstanding.is_empty() => {
                let at = i % self.outstanding.len();
                let list = if *again { self.outstanding[at].clone() } else { self.outstanding.remove(at) };
                self.deliver(list);
            }
            Step::Time => self.target.advance(Span::millis(1500)),
            Step::Crash(power) => self.crash(*power),
            _ => {}
        }
    }
    fn promote(&mut self) {
        self.attempt += 1;
        self.history.kept = self.kept.iter().copied().filter(|n| *n < self.open).collect();
        let source = &mut self.source;
        let target = &mut self.target;
        assert!(resync(source, target, &mut self.history, (self.attempt, usize::MAX), 0, &mut Vec::new()));
        target.request(proto::message::Request::ResyncEnd { number: self.attempt });
        target.request(proto::message::Request::Flush);
        self.in_sync = true;
        self.held.extend(self.history.kept.iter().copied());
        self.issue_list();
    }
    fn deliver(&mut self, list: RetentionList) {
        if list.index.0 > self.applied {
            let mut expected = self.expected[&self.applied].clone();
            expected.retain(|n| list.retained.contains(g(*n)));
            if list.incomplete.is_empty() {
                expected.extend(list.retained.below(list.first_unsealed).iter().map(|g| g.0));
            }
            self.applied = list.index.0;
            self.expected.insert(self.applied, expected);
        }
        self.target.apply_list(list);
    }
    fn crash(&mut self, power: bool) {
        self.note_confirmed();
        self.target.restart(power);
        // A confirmed list was flushed, so it must survive.
        let (index, _, _) = self.target.store.retention(BRANCH).unwrap();
        assert!(index.0 >= self.confirmed && index.0 <= self.applied, "{index:?} of {}", self.applied);
        self.applied = index.0;
        // Acknowledged but unflushed writes may be lost, so the session marks the replica stale.
        self.in_sync = false;
        self.issue_list();
    }
    fn note_confirmed(&mut self) {
        for e in self.target.effects() {
            if let Effect::RetentionApplied { index, .. } = e {
                assert!(index.0 <= self.index);
                self.confirmed = self.confirmed.max(index.0);
            }
        }
    }
    fn check(&self) {
        self.target.store.check();
        let expected = &self.expected[&self.applied];
        for n in 1..self.head {
            let serves = self.target.store.serves_snapshot(BRANCH, CHUNK, g(n));
            assert_eq!(serves, expected.contains(&n), "view {n} of {expected:?}");
            assert!(!serves || self.held.contains(&n), "{n} is served but not held");
            let wanted = serves || (self.kept.contains(&n) && self.held.contains(&n));
            if wanted && self.contents.contains_key(&n) {
                assert_eq!(self.target.at(n, false), self.contents[&n], "view {n}");
            }
        }
        if self.in_sync {
            assert_eq!(self.target.head(false), self.source.head(false), "the head");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, ..ProptestConfig::default() })]

    /// The target serves exactly the views that the model predicts, and really holds them. No retained view
    /// ever changes. Once the newest list has arrived, all sealed retained views are served and no
    /// unreferenced extent remains.
    #[test]
    fn unreliable_list_delivery_never_frees_retained_data_or_serves_incomplete_views(
        steps in prop::collection::vec(step(), 10..90),
    ) {
        let mut world = World::new();
        for step in &steps {
            world.step(step);
            world.check();
        }
        world.step(&Step::Confirm);
        if !world.in_sync {
            world.promote();
        }
        world.issue_list();
        let newest = world.outstanding.pop().unwrap();
        world.deliver(newest);
        for late in std::mem::take(&mut world.outstanding) {
            world.deliver(late);
        }
        world.target.make_durable(world.history.seq);
        world.target.advance(Span::secs(40));
        world.check();
        world.note_confirmed();
        prop_assert_eq!(world.confirmed, world.index);
        for n in 1..world.head {
            let due = world.kept.contains(&n) && n < world.open;
            prop_assert_eq!(world.target.store.serves_snapshot(BRANCH, CHUNK, g(n)), due, "view {}", n);
        }
        prop_assert!(world.target.store.is_idle());
        let kept: Vec<u32> = world.kept.iter().copied().collect();
        let unseen = |x: &(u32, proto::Generation)| {
            let views = kept.iter().map(|n| View::At(g(*n))).chain([View::Head]);
            let mut seen = views.flat_map(|v| (x.0 * 16..x.0 * 16 + 16).map(move |block| (v, block)));
            !seen.any(|(v, block)| world.target.store.generation(BRANCH, CHUNK, block, v) == Some(x.1))
        };
        let mut left = world.target.store.extents(BRANCH, CHUNK);
        left.retain(|x| x.1 < g(world.open) && unseen(x));
        prop_assert!(left.is_empty(), "{:?} of {:?}", left, kept);
    }
}

#[test]
fn a_list_does_not_apply_to_a_replica_placed_after_it() {
    let mut bench = Bench::new(false);
    bench.write(1, 1, 0, &[5]);
    let behind = |list: RetentionList| RetentionList { incomplete: vec![(CHUNK, INCARNATION)], ..list };
    bench.apply_list(behind(super::list(4, 2, 2, &[1])));
    assert!(!bench.store.serves_snapshot(BRANCH, CHUNK, g(1)), "the replica is stale");
    let newer = Incarnation(INCARNATION.0 + 1);
    bench.create(false, newer);
    bench.apply_list(super::list(5, 2, 2, &[1]));
    assert!(!bench.store.serves_snapshot(BRANCH, CHUNK, g(1)), "the list predates this replica");
    bench.apply_list(RetentionList { last_incarnation: newer, ..super::list(6, 2, 2, &[1]) });
    assert!(bench.store.serves_snapshot(BRANCH, CHUNK, g(1)));
}

#[test]
fn a_list_is_confirmed_when_flushed_or_when_its_branch_is_absent() {
    let mut bench = Bench::new(false);
    bench.effects();
    let kept = |bench: &mut Bench| -> Vec<u64> {
        bench
            .effects()
            .iter()
            .filter_map(|e| if let Effect::RetentionApplied { index, .. } = e { Some(index.0) } else { None })
            .collect()
    };
    bench
        .event(Event::Retention(RetentionList { branch: proto::BranchId(77), ..super::list(3, 2, 2, &[1]) }));
    assert_eq!(kept(&mut bench), [3]);
    bench.store.handle(bench.now, Event::Retention(super::list(4, 2, 2, &[1])));
    bench.store.handle(bench.now, Event::Retention(super::list(4, 2, 2, &[1])));
    assert!(bench.store.poll().is_none(), "nothing is durable yet");
    bench.event(Event::IterationEnd);
    bench.advance(Span::secs(2));
    assert_eq!(kept(&mut bench), [4]);
    bench.apply_list(super::list(2, 2, 2, &[]));
    assert_eq!(kept(&mut bench), [2], "an older list is confirmed but changes nothing");
    assert!(bench.store.serves_snapshot(BRANCH, CHUNK, g(1)));
}

/// The list has more windows than one batch holds. A crash leaves a prefix of its entries, which must not
/// lose or free anything that is retained.
#[test]
fn a_list_interrupted_by_a_crash_is_applied_when_it_is_resent() {
    let many: Vec<u32> = (0..90).map(|window| window * 1536 + 1).collect();
    let some: Vec<u32> = many.iter().copied().filter(|n| n / 1536 % 3 == 1).collect();
    for cut in 0..3 {
        let mut bench = Bench::sized(64 << 20, false);
        bench.write(1, 1, 0, &[1]);
        bench.write(2, 2, 0, &[2]);
        let open = 90 * 1536;
        bench.make_durable(2);
        if cut != 1 {
            bench.apply_list(super::list(5, open, open, &many));
            bench.advance(Span::secs(2));
        }
        let kept = if cut == 2 { &some } else { &many };
        let list =
            RetentionList { incomplete: vec![(CHUNK, INCARNATION)], ..super::list(6, open, open, kept) };
        bench.store.handle(bench.now, Event::Retention(list.clone()));
        bench.store.handle(bench.now, Event::IterationEnd);
        let mut ios = Vec::new();
        while let Some(e) = bench.store.poll() {
            if let Effect::Io { io, op } = e {
                bench.medium.submit(io, op);
                ios.push(io);
            }
        }
        if cut == 0 {
            assert!(ios.len() == 1 && bench.store.retention(BRANCH).unwrap().0 == CommitIndex(6));
        } else {
            assert!(ios.len() > 1, "several batches");
        }
        // Only the first batch reaches the drive.
        bench.medium.complete(ios[0]);
        bench.restart(false);
        bench.store.check();
        if cut > 0 {
            let (index, _, found) = bench.store.retention(BRANCH).unwrap();
            assert!(index < CommitIndex(6), "{index:?}");
            assert!(found.count() > 0 && found.iter().all(|n| many.contains(&n.0)));
            assert!(
                many.iter()
                    .all(|n| !bench.store.serves_snapshot(BRANCH, CHUNK, g(*n)) || found.contains(g(*n)))
            );
        }
        bench.advance(Span::secs(3));
        // A view that the prefix withdrew may already be freed.
        let withdrawn = cut == 2;
        assert!(
            withdrawn
                || bench.at(1, false)[0]
                    == Some(Checksum::of(crate::common::CLUSTER, &super::bench::page(1))),
            "{cut}"
        );
        assert_eq!(bench.head(false)[0], Some(Checksum::of(crate::common::CLUSTER, &super::bench::page(2))));
        bench.apply_list(list);
        bench.advance(Span::secs(3));
        let (index, _, found) = bench.store.retention(BRANCH).unwrap();
        bench.store.check();
        assert_eq!((index, found.count()), (CommitIndex(6), kept.len() as u64));
        let serves = bench.store.serves_snapshot(BRANCH, CHUNK, g(1537));
        assert_eq!(serves, cut != 1, "views held before stay readable");
        bench.restart(true);
        bench.store.check();
        assert_eq!(bench.store.retention(BRANCH).unwrap().2, found);
    }
}
